//! `strongroom backup restore`: restores a whole token, one user or one key, or merges a backup into a cluster.

mod report;

use super::build_unusable_backup_error;
use super::create::describe_gaps;
use super::local::{ANONYMOUS_ACCESS, resolve_backup_path};
use super::secrets::BackupSecretOptions;
use crate::context::{Context, Run};
use crate::output::{CommandResult, Failure, failure, quoted, usage};
use crate::progress::Progress;
use std::path::{Path, PathBuf};
use strongroom_admin::wording::{advise_on_damaged_token, format_move_aside};
use strongroom_base::error::{Cause, Code, Error};
use strongroom_base::hint::{Hint, hint};
use strongroom_base::notices::queue_notice;
use strongroom_keyfile::pem;
use strongroom_model::backup::{BackupFile, BackupSecret, parse_id};
use strongroom_model::config::SealConfig;
use strongroom_token::Token;
use strongroom_token::backup::{ClusterRestoreMode, RestoreOptions, RestoreScope, verify_backup_file};

#[derive(clap::Args)]
pub(crate) struct Restore {
    /// The backup's file, or its name in `backup list`.
    file: PathBuf,
    #[command(flatten)]
    secret: BackupSecretOptions,
    /// Restore only this user, with their keys and the objects shared with them.
    #[arg(long, value_name = "NAME", conflicts_with = "only_key")]
    only_user: Option<String>,
    /// Restore only the object with this CKA_UNIQUE_ID. For a key, all missing versions are restored.
    #[arg(long, value_name = "ID")]
    only_key: Option<String>,
    /// Restore only the key version, or other object, with this CKA_UNIQUE_ID.
    #[arg(long, value_name = "ID", conflicts_with_all = ["only_user", "only_key"])]
    only_version: Option<String>,
    /// Overwrite data even if it is newer than the backup.
    #[arg(long)]
    force: bool,
    /// Change nothing, but report which rights the restore would bring back, and what it would drop.
    #[arg(long)]
    dry_run: bool,
    /// Merge into this host's running cluster: missing records are replicated to all members. Newer records are kept,
    /// and destroyed ones stay destroyed unless --only-user or --only-key names them. What the backup's cluster had deleted
    /// is deleted here too.
    #[arg(long, conflicts_with = "new_cluster")]
    merge: bool,
    /// Restore as a standalone token. `cluster create` can then start a new cluster from it.
    #[arg(long)]
    new_cluster: bool,
    /// With --new-cluster, after all hosts were lost: keep the backup's enrolled clients, and print the line that makes
    /// them trust this host.
    #[arg(long, requires = "new_cluster", conflicts_with_all = ["merge", "only_user", "only_key", "only_version"])]
    with_clients: bool,
    /// With --merge: also take the records and deletions that no member of this cluster wrote, such as a clone's. Those
    /// records may have been destroyed before the cluster was formed.
    #[arg(long, requires = "merge", conflicts_with_all = ["only_user", "only_key", "only_version"])]
    with_unknown: bool,
    /// Restore a partial backup although it may lack a lock, suspension, revocation, deletion or the officers' quorum.
    #[arg(long)]
    accept_lost_withdrawals: bool,
    /// Require the backup's audit log to be signed with this public key, a file written by `audit key`.
    #[arg(long, value_name = "FILE")]
    audit_key: Option<PathBuf>,
}

impl Run for Restore {
    fn run(&self, context: &mut Context) -> CommandResult {
        let token = context.token()?;
        let file = &resolve_backup_path(token, &self.file);
        let id = |id: &String| {
            let wrong = || {
                usage!("{id} is not a valid object ID.").hint("specify the ID that `key delete` printed. `strongroom audit list --event destroy` has it too, and a pair has two.")
            };
            parse_id(id).ok_or_else(wrong)
        };
        let scope = match (&self.only_user, &self.only_key, &self.only_version) {
            (Some(name), ..) => RestoreScope::User(name),
            (_, Some(key), _) => RestoreScope::Key(id(key)?),
            (.., Some(version)) => RestoreScope::Version(id(version)?),
            (None, None, None) => RestoreScope::Whole,
        };
        let outcome = "nothing was restored, and nothing changed.";
        let refused = || failure!("{}: {outcome}", file.display());
        let unusable = |error| build_unusable_backup_error(file, error, outcome);
        let failed = |error: Error| {
            error.explain(|code| match (code, scope) {
                (Code::UserNotLoggedIn, _) => code.into(),
                // The token gives the cause and the remedy. Do not suggest `--force`, which may not help here.
                (
                    Code::ActionProhibited | Code::ArgumentsBad,
                    RestoreScope::User(_) | RestoreScope::Key(_) | RestoreScope::Version(_),
                ) => refused(),
                (Code::ActionProhibited, _) if self.force || self.merge || !token.file_exists() => refused(),
                _ => unusable(Error::new(code)),
            })
        };

        let audit_key = self.audit_key.as_deref().map(pem::read_ed25519_public_key).transpose()?;
        let cluster = match (self.merge, self.new_cluster) {
            (true, _) => ClusterRestoreMode::Merge,
            (_, true) => ClusterRestoreMode::New,
            _ => ClusterRestoreMode::Unspecified,
        };
        let options = RestoreOptions {
            force: self.force,
            audit_key,
            cluster,
            include_unknown: self.with_unknown,
            with_clients: self.with_clients,
            dry_run: self.dry_run,
            accepts_lost_withdrawals: self.accept_lost_withdrawals,
        };
        let header = BackupFile::open(file).map_err(unusable)?.header;
        // Reject a backup of a different token before prompting for a password. Otherwise the user would probably enter
        // that other token's officer password, which counts as a failed login on this token.
        if is_backup_of_another_token(token, &header.token) {
            return Err(build_token_mismatch_error(file, token.path()));
        }
        let made = header.made.clone();
        let secret = self.secret.read()?;
        let officer = match token.file_exists() {
            true => {
                token
                    .check_ready()
                    .and_then(|()| token.check_users())
                    .map_err(|error| build_unusable_token_error(token, error))?;
                Some(context.log_in_officer(false)?)
            }
            false => None,
        };
        let access = officer.as_ref().map_or(ANONYMOUS_ACCESS, |officer| officer.access());
        let leaves_cluster = self.new_cluster && officer.is_some() && token.member_id()?.is_some();
        let mut progress = Progress::new("bytes");
        let on_progress = &mut |done, all| progress.update(done, all);
        let restored = token.restore_backup(access, file, &secret, scope, options, on_progress);
        progress.finish();
        let restored = restored.map_err(|error| {
            if officer.is_some() && error.is(Cause::DamagedRecord) && is_restorable(file, &secret) {
                return build_unusable_token_error(token, error).because("The backup is intact.");
            }
            error.explain(|code| match code {
                Code::DeviceMemory | Code::TokenWriteProtected | Code::FunctionFailed | Code::Pending
                    if self.merge && !self.dry_run && matches!(scope, RestoreScope::Whole) =>
                {
                    failure!(
                        "{}: the merge has not finished, but may have stored some records.",
                        file.display()
                    )
                    .hint("correct the cause above, and repeat the merge.")
                }
                // Either of the two may be the damaged one.
                Code::DeviceError | Code::EncryptedDataInvalid if is_restorable(file, &secret) => {
                    match officer {
                        Some(_) => build_unusable_token_error(token, Error::DeviceError)
                            .because("The backup is intact."),
                        None => {
                            refused().hint("the backup is intact: check the token's directory and its disk.")
                        }
                    }
                }
                Code::TokenNotRecognized if officer.is_none() => {
                    refused().hint(advise_on_unusable_seal(token))
                }
                _ => failed(Error::new(code)),
            })
        })?;
        let report = match scope {
            RestoreScope::Whole if self.merge => report::report_merge(&restored),
            RestoreScope::Whole => report::report_whole_restore(&restored, token.path()),
            _ if restored.created_token => report::report_whole_restore(&restored, token.path()),
            _ => report::report_partial_restore(&restored, scope, &made, token.path()),
        };
        if self.dry_run {
            return Ok(describe_gaps(report.into_dry_run_output(&restored, leaves_cluster), &header));
        }
        if leaves_cluster {
            queue_notice(
                "This host has left its cluster. Restart its service or agent. If other members remain, run `strongroom cluster remove NAME` on one of them.".into(),
            );
        }
        let output = describe_gaps(report.into_output(&restored), &header);
        if self.with_clients {
            return report::add_restored_clients(output, token, &context.config()?.service, &made);
        }
        Ok(output)
    }
}

/// Returns whether the slot already has a token, and it is not the token with the backup's token ID `id`. The check
/// uses the token's serial number, which is a prefix of its ID.
fn is_backup_of_another_token(token: &Token, id: &str) -> bool {
    token.file_exists() && token.info().is_ok_and(|info| !id.replace('-', "").starts_with(&info.serial))
}

fn build_token_mismatch_error(backup: &Path, token: &Path) -> Failure {
    failure!(
        "{} is a backup of a different token than {}, and an existing token is never overwritten by another; \
         nothing was restored.",
        backup.display(),
        token.display()
    )
    .hint(hint!(
        "a restore creates the token itself, and needs no `init`. If no program uses the existing token, move it \
         aside and run this command again: `{shell}`. To keep both tokens, restore \
         into another [[slot]].",
        shell = format_move_aside(token)
    ))
}

/// Builds the error for an existing token that cannot be read, so that nothing can be restored over it.
fn build_unusable_token_error(token: &Token, error: Error) -> Failure {
    let next = match error.code() {
        // The token may have intact keys that the backup lacks.
        code if error.is(Cause::DamagedRecord) => code.remedy().into(),
        Code::DeviceError => advise_on_damaged_token(token),
        _ => {
            Hint::from("correct the cause above. If that is not possible: ") + advise_on_damaged_token(token)
        }
    };
    failure!("The existing token {} cannot be used; nothing was restored.", token.path().display())
        .hint(next)
        .caused_by(error)
}

fn advise_on_unusable_seal(token: &Token) -> Hint {
    match &token.config().seal {
        SealConfig::KeyFile(file) | SealConfig::DropInKeyFile(file) => hint!(
            "correct the cause above. If the seal key is damaged and no other slot uses it, move it aside: `mv -n {file} \
             {file}.damaged`. Then `strongroom backup restore FILE` makes a new one.",
            file = quoted(file)
        ),
        _ => "correct the cause above, or the slot's `seal` in the configuration.".into(),
    }
}

fn is_restorable(backup: &Path, secret: &BackupSecret) -> bool {
    let contents = verify_backup_file(backup, secret, &mut |_, _| {});
    contents.is_ok_and(|contents| !contents.undecodable.iter().any(|record| record.may_stop_restore()))
}
