//! Turns this machine into a host of a managed cluster: the steps that `cluster create`, `join` and `migrate` share.
//!
//! [`HostSetup::prepare`] checks everything and changes nothing. Each later step can be repeated, so a command that was
//! interrupted is simply run again.

mod account;
mod address;
mod configuration;
mod packaged_unit;
mod service;

pub use address::parse_advertised_address;
pub use service::{Started, WaitReason};

use crate::setup::service::{BackgroundService, Listener};
use account::ServiceAccount;
use configuration::ConfigFile;
use packaged_unit::PackagedUnit;
use rustix::fs::{Access, access};
use rustix::process::geteuid;
use std::cell::RefCell;
use std::fs::Permissions;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use strongroom_base::error::{Code, Error};
use strongroom_base::notices::queue_notice;
use strongroom_managed::control::{ControlClient, ControlError};
use strongroom_managed::etcd::{self, EtcdVersion};
use strongroom_managed::layout::EtcdLayout;
use strongroom_model::Id;
use strongroom_model::config::{
    Address, ClusterConfig, Config, PassphraseSource, SealConfig, ServiceConfig, SlotConfig, variable,
};
use strongroom_protocol::admin::report::{Failure, failure, usage};
use strongroom_server::tcp;
use strongroom_store::{check_key_material, sync_lock};
use strongroom_token::{Member, Token};

/// The options of `cluster create`, `join`, `migrate` and `start`, whose help describes them.
#[derive(Clone, Default)]
pub struct HostOptions {
    pub listen: Option<SocketAddr>,
    pub advertise: Option<Address>,
    pub etcd: Option<PathBuf>,
    pub allow_unconfined_etcd: bool,
    pub no_start: bool,
    pub foreground: bool,
    /// The file whose text replaces that of the configuration.
    pub template: Option<PathBuf>,
    /// Whether the password files may be missing until they are needed. They are then read as the service's account.
    pub defers_passwords: bool,
    /// Whether a new token goes into a subdirectory if everybody may write to the directory that the template names.
    pub uses_private_directory: bool,
}

impl HostOptions {
    /// Returns the options of `cluster start`.
    pub fn of_entry_point(advertise: Address, template: Option<PathBuf>) -> HostOptions {
        let advertise = Some(advertise);
        HostOptions {
            advertise,
            // A variable rather than a flag, so that one pod specification also runs the image of 0.4.0.
            uses_private_directory: template.is_some() && variable("STRONGROOM_PRIVATE_DIRECTORY").is_some(),
            template,
            foreground: true,
            defers_passwords: true,
            ..HostOptions::default()
        }
    }
}

/// A host whose setup has been checked.
pub struct HostSetup {
    /// The slot as it will be configured.
    pub slot: SlotConfig,
    pub listen: SocketAddr,
    pub etcd_version: EtcdVersion,
    service: ServiceConfig,
    options: HostOptions,
    file: ConfigFile,
    account: ServiceAccount,
    unit: Option<PackagedUnit>,
    listener: Listener,
    /// Reserves the port until the service starts.
    port: Option<TcpListener>,
    background: RefCell<Option<BackgroundService>>,
}

/// Checks that this process may write a file, or create it in its nearest existing directory.
fn check_writable(path: &Path) -> io::Result<()> {
    let mut checks = path.ancestors().map(|path| access(path, Access::WRITE_OK).map_err(io::Error::from));
    checks
        .find(|check| !check.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound))
        .unwrap_or(Ok(()))
}

/// Takes back the access that Kubernetes' `fsGroup` gives the group to every file of a volume, at every start.
fn undo_group_access(path: &Path, mode: u32) {
    if path
        .metadata()
        .is_ok_and(|file| file.mode() & 0o777 == mode | 0o060 && file.uid() == geteuid().as_raw())
    {
        // If this fails, a seal key is refused with an explanation, and `doctor` reports a configuration.
        let _ = std::fs::set_permissions(path, Permissions::from_mode(mode));
    }
}

/// Returns this host's member, or `None` if the token is in no cluster. Fails if it was removed from its cluster.
pub fn find_own_member(token: &Token) -> Result<Option<Member>, Failure> {
    let Some(id) = token.member_id()? else { return Ok(None) };
    let own = token.members()?.into_iter().find(|member| member.id == id);
    match own {
        Some(own) if !token.was_removed_from_cluster()? => Ok(Some(own)),
        _ => Err(failure!("The token {} was removed from its cluster; nothing was changed.", token.path().display())
            .hint(
                "set another `path` for the slot. To start a cluster with this token's keys, restore a backup of it \
                 there with `backup restore --new-cluster`.",
            )),
    }
}

impl HostSetup {
    /// Runs all local checks for the slot `id` of the file that `--config` names. `use_config` gets the configuration
    /// that the host will have, and returns that slot. If root has started the command, the process acts as the service's
    /// account from here on.
    pub fn prepare(
        named: Option<&Path>,
        id: u64,
        options: &HostOptions,
        use_config: impl FnOnce(Config) -> Result<SlotConfig, Failure>,
    ) -> Result<HostSetup, Failure> {
        let mut file = ConfigFile::read(named, options.template.as_deref())?;
        let account = file.find_account(id);
        let mut unit =
            (!options.no_start && !options.foreground).then(|| PackagedUnit::find(&file)).flatten();

        account.assume()?;
        let config = file.plan(id, options, &account)?;
        let service = config.service.clone();
        let slot = use_config(config.clone())?;
        unit.iter_mut().try_for_each(|unit| unit.adapt(&config, &slot, &account))?;
        file.check_access(&account)?;
        let listen = service.listen.filter(|listen| listen.port() != 0).ok_or_else(|| {
            let path = file.path.display();
            usage!("The cluster of slot {id} in {path} needs a fixed port, not port 0.")
                .hint("use --listen with a port such as 9466.")
        })?;
        let managed = slot.managed_etcd().ok_or(Error::GeneralError)?;
        let etcd_version =
            etcd::check_program(&etcd::find_program(managed.program.as_deref())?, managed.confine)?;
        let (options, listener, background) = (options.clone(), Listener::Nobody, RefCell::default());
        let mut host = HostSetup {
            slot,
            listen,
            etcd_version,
            service,
            options,
            file,
            account,
            unit,
            listener,
            port: None,
            background,
        };
        host.check_files()?;
        host.check_running_service()?;
        host.reserve_port()?;
        Ok(host)
    }

    /// Checks that the service's account can use the files that the service needs.
    fn check_files(&self) -> Result<(), Failure> {
        let refused = |action: &str, path: &Path, error: io::Error| {
            let (name, path) = (&self.account.name, path.display());
            failure!(
                "The service runs as {name}, which cannot {action} {path}: {error}; nothing was changed."
            )
        };
        let (token, socket) = (&self.slot.path, &self.service.socket);
        [token.clone(), crate::setup::service::log_path(token), crate::setup::service::pid_path(token)]
            .iter()
            .try_for_each(|path| {
                check_writable(path).map_err(|error| {
                    refused("write", path, error)
                        .hint("give that account the token's directory, or set another `path` in the slot.")
                })
            })?;
        if let SealConfig::Passphrase(PassphraseSource::File(path)) = &self.slot.seal {
            access(path, Access::READ_OK).map_err(|error| {
                refused("read", path, error.into())
                    .hint("put the seal passphrase into that file, and let the account read it.")
            })?;
        }
        if let SealConfig::KeyFile(path) = &self.slot.seal {
            let usable = if path.exists() {
                access(path, Access::READ_OK).map_err(io::Error::from)
            } else {
                check_writable(path)
            };
            usable.map_err(|error| {
                refused("use", path, error)
                    .hint("let that account read the seal key, or name another key_file in [slot.seal].")
            })?;
            if path.exists() {
                if self.options.foreground {
                    undo_group_access(path, 0o600);
                }
                check_key_material(&self.slot.seal)?;
            }
        }
        if let Ok(program) = std::env::current_exe() {
            access(&program, Access::EXEC_OK).map_err(|error| {
                refused("run", &program, error.into())
                    .hint("install Strongroom where that account can reach it.")
            })?;
        }
        std::os::unix::net::SocketAddr::from_pathname(socket).map(drop).map_err(|error| {
            refused("listen on", socket, error)
                .hint("set `socket` in [service] to a path of at most 107 bytes.")
        })
    }

    /// Finds the service that is already running, and fails if it is in the way.
    fn check_running_service(&mut self) -> Result<(), Failure> {
        let (socket, daemon) = (&self.service.socket, service::find_daemon(&self.slot.path));
        if self.unit.as_ref().is_some_and(|unit| unit.is_active) {
            return Ok(());
        }
        self.listener = crate::setup::service::find_listener(socket, daemon, &self.file.path);
        let needs_restart = !self.is_service_current();
        let next = match self.listener {
            _ if self.options.no_start => return Ok(()),
            Listener::Service(_) | Listener::Other if self.options.foreground => {
                "stop it first, or omit --foreground."
            }
            Listener::Other if needs_restart && self.unit.is_none() => {
                "if it serves this token, add --no-start, and then print its units again and restart it. Otherwise set \
                 another `socket` in [service]."
            }
            _ => return Ok(()),
        };
        Err(failure!("A service is already listening on {}; nothing was changed.", socket.display())
            .hint(next))
    }

    fn reserve_port(&mut self) -> Result<(), Failure> {
        let bind = || tcp::bind(self.listen, self.service.dual_stack);
        // systemd lets the service bind a port below 1024.
        let is_by_systemd = self.unit.is_some() || self.options.no_start;
        let bound = if is_by_systemd { self.account.as_invoker(bind)? } else { bind() };
        let is_running =
            self.listener != Listener::Nobody || self.unit.as_ref().is_some_and(|unit| unit.is_active);
        let is_own =
            is_running && self.file.before.service.listen.is_some_and(|old| old.port() == self.listen.port());
        match bound {
            Ok(port) => self.port = Some(port),
            Err(error) if error.kind() == ErrorKind::AddrInUse && is_own => {}
            Err(error) => return Err(address::build_port_error(self.listen, &error)),
        }
        Ok(())
    }

    /// Returns the cluster's settings as they are in the file.
    pub fn cluster_before(&self) -> Option<&ClusterConfig> {
        self.file.slot_before(self.slot.id)?.cluster.as_ref()
    }

    /// Returns whether an earlier run has written the configuration.
    pub fn is_configured(&self) -> bool {
        self.file.has_stored_cluster(self.slot.id)
    }

    fn was_external(&self) -> bool {
        self.cluster_before().is_some_and(|cluster| cluster.external().is_some())
    }

    /// Fails if the slot is configured for an etcd of the operator's own.
    pub fn refuse_external_etcd(&self) -> Result<(), Failure> {
        if !self.was_external() {
            return Ok(());
        }
        Err(failure!("{} names an etcd of your own for this slot; nothing was changed.", self.file.path.display())
            .hint(
                "if this host is a member of that cluster, `strongroom cluster migrate` moves it to the managed etcd. \
                 Otherwise delete [slot.cluster], and run this command again.",
            ))
    }

    /// Validates the host's name, and returns the address that it will publish.
    pub fn check_address(&self, name: &str) -> Result<Address, Failure> {
        let address = address::check(name, self.listen, self.service.advertise.as_ref())?;
        self.check_address_family(&address).map(|()| address)
    }

    /// Fails if the host does not listen in the family of the address that it will publish. An explicit address, or a
    /// member's unchanged one, gets only a warning, because a proxy may translate for it.
    pub fn check_address_family(&self, address: &Address) -> Result<(), Failure> {
        let Err(failure) = address::check_family(address, self.listen, self.service.dual_stack) else {
            return Ok(());
        };
        let (old, new) = (&self.file.before.service, &self.service);
        let is_new =
            self.cluster_before().is_none() || (old.listen, &old.advertise) != (new.listen, &new.advertise);
        if is_new && !self.advertises() {
            return Err(failure);
        }
        queue_notice(format!("Warning: {}", failure.to_line()));
        Ok(())
    }

    /// Returns whether the configuration sets the published address.
    pub fn advertises(&self) -> bool {
        self.service.advertise.is_some()
    }

    /// Hands over the bound port. Fails if this host's service has it.
    pub fn take_listener(&mut self) -> Result<TcpListener, Failure> {
        self.port.take().ok_or_else(|| {
            failure!("This host's service is using {}; nothing was changed.", self.listen)
                .hint("stop the service, and run this command again: it starts the service at the end.")
        })
    }

    pub fn metrics_address(&self) -> Option<SocketAddr> {
        self.service.metrics
    }

    pub fn config_path(&self) -> &Path {
        &self.file.path
    }

    /// Sets the prefix of the cluster's keys in etcd. It must be called before the configuration is written.
    pub fn set_prefix(&mut self, prefix: &str) -> Result<(), Failure> {
        let Some(cluster) = self.slot.cluster.as_mut().filter(|cluster| cluster.prefix != prefix) else {
            return Ok(());
        };
        prefix.clone_into(&mut cluster.prefix);
        self.file.set_prefix(self.slot.id, prefix)
    }

    pub fn write_configuration(&self) -> Result<(), Failure> {
        if self.was_external() {
            self.discard_etcd_state()?;
        }
        if self.options.template.is_some() {
            undo_group_access(&self.file.path, 0o644);
        }
        self.file.write(&self.account)
    }

    /// Deletes what is left of a migration that was undone. Its generation could supersede the new one.
    fn discard_etcd_state(&self) -> Result<(), Failure> {
        let layout = EtcdLayout::of_token(&self.slot.path);
        let removed = [std::fs::remove_file(layout.state_file()), std::fs::remove_dir_all(layout.work())];
        match removed.into_iter().filter_map(Result::err).find(|error| error.kind() != ErrorKind::NotFound) {
            None => Ok(()),
            Some(error) => Err(failure!("{} cannot be emptied: {error}.", layout.directory().display())
                .hint(
                    "delete that directory, which belongs to an earlier cluster, and run this command again.",
                )),
        }
    }

    /// Returns whether this host has founded a generation of etcd, or has learned of one.
    pub fn has_generation(&self, own: Id) -> Result<bool, Failure> {
        Ok(etcd::read_generation(&EtcdLayout::of_token(&self.slot.path), own)?.is_some())
    }

    /// Makes this host the only member of a new, empty etcd, to which it then sends all records.
    pub fn found(&self, own: Id) -> Result<(), Failure> {
        sync_lock::request_resync(&self.slot.path)?;
        match ControlClient::of_token(&self.slot.path).found() {
            Ok(_) => Ok(()),
            Err(ControlError::NotRunning) => {
                Ok(etcd::found_offline(&EtcdLayout::of_token(&self.slot.path), own).map(drop)?)
            }
            Err(error) => Err(Failure::new("The service could not start a new etcd.")
                .because(error)
                .hint("stop the service, and run this command again.")),
        }
    }

    /// Stops the agent that has replicated the token through an external etcd.
    pub fn stop_agent(&self) -> Result<(), Failure> {
        if self.unit.is_some() {
            self.account.as_invoker(|| PackagedUnit::disable_agent(&self.file, self.slot.id))??;
        }
        // An agent with --standby takes over from the one that was stopped.
        while service::find_daemon(&self.slot.path).is_none()
            && let Some(pid) =
                sync_lock::agent_pid(&self.slot.path).filter(|pid| self.listener != Listener::Service(*pid))
        {
            crate::setup::service::stop(pid, "agent")?;
            queue_notice(format!(
                "Stopped the agent (process {pid}). If a unit or a script starts it, disable that."
            ));
        }
        Ok(())
    }
}

pub fn map_invalid_name_error(error: Error) -> Failure {
    error.explain(|code| match code {
        Code::ArgumentsBad => {
            Failure::new("A host name must have 1 to 64 visible ASCII characters and no spaces.")
                .hint("choose a valid name with --name.")
        }
        _ => code.into(),
    })
}

pub fn salt_path(token: &Path) -> PathBuf {
    token.with_extension("join")
}

/// Returns the GID of the Unix group with this name or number, or `None` if there is no such group.
pub fn lookup_group_id(group: &str) -> Option<u32> {
    let found = Command::new("getent").args(["group", group]).output().ok()?;
    String::from_utf8(found.stdout).ok()?.split(':').nth(2)?.trim().parse().ok()
}
