//! `strongroom cluster clone`: creates an independent cluster with the same keys, but separate members and etcd.

use crate::backup::build_unusable_backup_error;
use crate::backup::secrets::BackupSecretOptions;
use crate::cluster::membership::{await_approval, external_etcd_config, require_unused_prefix};
use crate::context::{Context, Run};
use crate::output::{CommandResult, Failure, Output, failure};
use crate::progress::Progress;
use serde_json::json;
use std::path::{Path, PathBuf};
use strongroom_admin::cluster::{build_replication_error, name_or_hostname};
use strongroom_base::error::{Code, Error};
use strongroom_base::hint::hint;
use strongroom_daemon::setup::map_invalid_name_error;
use strongroom_keyfile::pem;
use strongroom_model::backup::{BackupFile, parse_id};
use strongroom_model::config::{ClusterConfig, Config, SlotConfig};
use strongroom_replication::join;
use strongroom_token::backup::BackupInput;
use strongroom_token::{PendingJoin, Token};

/// Create a copy of a cluster, with this host as its first member.
///
/// This host must not have a token yet. The copy uses the etcd in this host's configuration. It has the same users,
/// passwords and keys as the source, but separate members. Later changes are not replicated between the two clusters
/// automatically: use `key replicate` and `user replicate` to copy new keys and users.
#[derive(clap::Args)]
pub(crate) struct Clone {
    /// Clone from a backup of the source cluster. Needs the backup's secret.
    #[arg(long, value_name = "FILE", required_unless_present_any = ["from_config", "from_slot"],
          conflicts_with_all = ["from_config", "from_slot"])]
    from_backup: Option<PathBuf>,
    #[command(flatten)]
    secret: BackupSecretOptions,
    /// Require the backup's audit log to be signed with this public key, a file written by `audit key`.
    #[arg(long, value_name = "FILE", requires = "from_backup")]
    audit_key: Option<PathBuf>,
    /// Clone from a running cluster, whose etcd is configured in this file [default: the current configuration]. An
    /// officer must approve the request on a member of that cluster, with `cluster approve --as-clone`.
    #[arg(long, value_name = "CONFIG")]
    from_config: Option<PathBuf>,
    /// The slot that describes the source cluster in that configuration [default: 0].
    #[arg(long, value_name = "NUMBER")]
    from_slot: Option<u64>,
    /// This host's member name in the new cluster [default: the host name].
    #[arg(long)]
    name: Option<String>,
    /// How long to wait for the officer's approval, in seconds.
    #[arg(long, default_value_t = 900, value_name = "SECONDS")]
    wait: u64,
}

impl Run for Clone {
    fn run(&self, context: &mut Context) -> CommandResult {
        let (slot, etcd) = (
            context.slot()?,
            external_etcd_config(
                context,
                "cluster clone",
                "restore a backup of the source with `strongroom backup restore FILE --new-cluster`, and then run \
                 `strongroom cluster create`.",
            )?,
        );
        if context.token()?.path().exists() {
            return Err(failure!("A token already exists at {}.", slot.path.display())
                .hint("set a different `path` for the clone's slot."));
        }
        let name = name_or_hostname(self.name.clone());
        match &self.from_backup {
            Some(file) => self.clone_from_backup(context, &etcd, file, &name)?,
            None => self.clone_from_cluster(context, &etcd, &slot, &name)?,
        }
        let info = context.require_ready_token()?.info()?;
        let sentence = hint!(
            "{name} is the first member of a clone of token {serial}, under the prefix `{prefix}` in its own etcd.\nNext: run \
             `strongroom agent` as a service on this host, then `strongroom cluster join` on the others; and keep \
             a copy of its seal key in a safe place.",
            name,
            serial = info.serial,
            prefix = etcd.prefix
        );
        Ok(Output::message(sentence, json!({ "name": name, "serial": info.serial })))
    }
}

impl Clone {
    fn clone_from_backup(
        &self,
        context: &mut Context,
        etcd: &ClusterConfig,
        file: &Path,
        name: &str,
    ) -> Result<(), Failure> {
        let failed = |error: Error| {
            error.explain(|code| match code {
                Code::ArgumentsBad => map_invalid_name_error(Error::new(code)),
                Code::ActionProhibited => failure!("{}: no clone was created.", file.display()),
                _ => build_unusable_backup_error(file, Error::new(code), "no clone was created."),
            })
        };
        let no_backup = |error| build_unusable_backup_error(file, error, "no clone was created.");
        let audit_key = self.audit_key.as_deref().map(pem::read_ed25519_public_key).transpose()?;
        let header = BackupFile::open(file).map_err(no_backup)?.header;
        // The token ID comes from the backup's header, which is not authenticated until the backup is decrypted below.
        let id = parse_id(&header.token).ok_or_else(|| no_backup(Error::EncryptedDataInvalid))?;
        require_unused_prefix(etcd, id)?;
        let secret = self.secret.read()?;
        let token = context.token()?;
        let mut progress = Progress::new("bytes");
        let on_progress = &mut |done, all| progress.update(done, all);
        let made = token.clone_from_backup(
            BackupInput { path: file, secrets: &secret },
            name,
            audit_key,
            on_progress,
        );
        progress.finish();
        made.map(drop).map_err(failed)
    }

    fn clone_from_cluster(
        &self,
        context: &mut Context,
        etcd: &ClusterConfig,
        slot: &SlotConfig,
        name: &str,
    ) -> Result<(), Failure> {
        let source_config = self.source_config(context)?;
        let joining = PendingJoin::new(name).map_err(map_invalid_name_error)?;
        let joined = await_approval(&joining, &source_config, self.wait, " --as-clone")?;
        if joined.is_member() {
            return Err(Failure::new(
                "The officer approved this host as a member, but it requested a clone; nothing was created.",
            )
            .hint("try again, and ask the officer to approve with --as-clone; `cluster list` on the source cluster now \
             shows a member that does not exist."));
        }
        require_unused_prefix(etcd, joined.token())?;
        // Download the source cluster's records into a temporary token file. The slot's real token file is created only
        // after the download is complete.
        let temporary = TemporaryToken(slot.path.with_extension("clone-draft"));
        temporary.remove();
        let config = SlotConfig { path: temporary.0.clone(), cluster: None, ..slot.clone() };
        joined.create_token(&config)?;
        let reading = Token::new(config);
        let mut progress = Progress::new("records");
        let read = join::run_initial_sync(
            &reading,
            &source_config,
            &mut |done, all| progress.update(done, all),
            &|message| strongroom_base::warning::print_stderr(format_args!("{message}\n")),
        );
        progress.finish();
        read.map_err(|stop| {
            build_replication_error("The cluster could not be read; no clone was created.", stop)
        })?;
        context.token()?.create_as_clone_of(&reading, name)?;
        reading.close();
        Ok(())
    }

    /// Returns the etcd configuration of the source cluster.
    fn source_config(&self, context: &mut Context) -> Result<ClusterConfig, Failure> {
        let number = self.from_slot.unwrap_or(0);
        let slots = match &self.from_config {
            Some(path) => Config::read(path)?.slots,
            None => context.config()?.slots.clone(),
        };
        let slot = slots.into_iter().find(|slot| slot.id == number);
        let source = slot.and_then(|slot| slot.cluster);
        if source.as_ref().is_some_and(|source| source.managed().is_some()) {
            return Err(Failure::new(
                "The source cluster has a managed etcd, which only its members can reach.",
            )
            .hint("run `strongroom backup create` on one of its members, and clone with --from-backup."));
        }
        source.ok_or_else(|| {
            failure!("Slot {number} has no etcd configured to clone from.").hint(
                "specify the source cluster's configuration with --from-config, and the slot that has its \
                 [slot.cluster] section with --from-slot.",
            )
        })
    }
}

/// A temporary token file, removed when dropped.
struct TemporaryToken(PathBuf);

impl TemporaryToken {
    fn remove(&self) {
        for suffix in ["", "-wal", "-shm", "-reserve"] {
            let mut name = self.0.clone().into_os_string();
            name.push(suffix);
            let _ = std::fs::remove_file(name);
        }
    }
}

impl Drop for TemporaryToken {
    fn drop(&mut self) {
        self.remove();
    }
}
