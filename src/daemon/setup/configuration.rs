//! Finds a host's configuration file, decides what it must say, and writes it.

use super::account::{ServiceAccount, WORLD_WRITABLE};
use super::{HostOptions, check_writable};
use crate::setup::salt_path;
use rustix::process::geteuid;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use strongroom_base::hint::hint;
use strongroom_base::notices::note_change;
use strongroom_base::path::parent_directory;
use strongroom_files::configuration::{self, Changes, encode_replacement};
use strongroom_files::output::replace_content;
use strongroom_files::system::create_readable;
use strongroom_model::config::{Config, SlotConfig, base_directory, read_small, text, variable};
use strongroom_protocol::admin::report::{Failure, failure};
use strongroom_server::tcp::Families;

pub(super) const SYSTEM_CONFIG: &str = "/etc/strongroom/config.toml";
/// Where the packaged units expect their tokens.
pub(super) const SYSTEM_TOKEN_DIRECTORY: &str = "/var/lib/strongroom";
const DEFAULT_LISTEN: SocketAddr = SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 9466);
/// The default of release 0.4.0. A host that has it keeps it, even if a template replaces its configuration.
const LEGACY_LISTEN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 9466);

/// A configuration file as it was read, and the text that it is to get.
pub(super) struct ConfigFile {
    /// An absolute path.
    pub(super) path: PathBuf,
    /// `None` if the file does not exist.
    bytes: Option<Vec<u8>>,
    /// The decoded text, with LF line endings.
    stored_text: String,
    /// The text that the changes apply to: the stored one, or a template.
    text: String,
    new_text: String,
    pub(super) before: Config,
    /// The account that can change the file.
    owner: ServiceAccount,
}

/// Returns the file that the library reads, or else the one to create. An ordinary user gets a file of their own if the
/// system's has no slots, as the packaged one.
fn choose_path(named: Option<&Path>) -> PathBuf {
    let path = named.map(Path::to_owned).unwrap_or_else(strongroom_files::system::default_config_path);
    let is_named = named.is_some() || variable("STRONGROOM_CONFIG").is_some();
    let is_unused = !is_named
        && !geteuid().is_root()
        && path == Path::new(SYSTEM_CONFIG)
        && Config::read(&path).is_ok_and(|config| config.has_default_slot);
    let own = base_directory("XDG_CONFIG_HOME", ".config").filter(|_| is_unused);
    let path = own.map_or(path, |directory| directory.join("strongroom/config.toml"));
    std::path::absolute(&path).unwrap_or(path)
}

/// Returns the token's path in the subdirectory `private` if it is there, or if the token is new and everybody may write
/// to its directory. A container cannot change the mode of such a volume. An existing token is never moved.
fn choose_private_path(token: &Path) -> Result<Option<PathBuf>, Failure> {
    let directory = parent_directory(token);
    let private = directory.join("private").join(token.file_name().unwrap_or_default());
    // Neither a token that cannot be examined nor an interrupted join may be taken for an empty volume.
    let is_used = |path: &Path| [path, &salt_path(path)].iter().any(|file| file.try_exists().unwrap_or(true));
    let is_open = directory.metadata().is_ok_and(|found| found.mode() & WORLD_WRITABLE != 0);
    match (is_used(token), is_used(&private)) {
        (true, true) => Err(failure!(
            "This volume has two tokens, {} and {}, or cannot be read; nothing was changed.",
            token.display(),
            private.display()
        )
        .hint(
            "check the volume's permissions, or move away the files of the token that is no longer a member.",
        )),
        (true, false) => Ok(None),
        (false, is_private) => Ok((is_private || is_open).then_some(private)),
    }
}

fn read_if_present(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match read_small(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => read.map(Some),
    }
}

/// Returns a path as an absolute one for the configuration.
fn format_path(path: &Path) -> Result<String, Failure> {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    absolute.into_os_string().into_string().map_err(|_| {
        failure!("The path {} is not UTF-8, which a configuration cannot hold.", path.display())
            .hint("rename the file or directory, or use a symbolic link to it.")
    })
}

impl ConfigFile {
    /// Reads the configuration. With a `template`, that text takes its place, and only the cluster's prefix is kept.
    pub(super) fn read(named: Option<&Path>, template: Option<&Path>) -> Result<ConfigFile, Failure> {
        let path = choose_path(named);
        let unusable = |file: &Path, reason: String| {
            let option = if Some(file) == template { "--config-template" } else { "--config" };
            failure!("The configuration {} cannot be used; nothing was changed.", file.display())
                .because(reason)
                .hint(hint!("correct the configuration, or specify another with {option}.", option))
        };
        let decode = |file: &Path, bytes: &[u8]| {
            let decoded =
                text(bytes).map_err(|line| unusable(file, format!("line {line} is not valid UTF-8")));
            decoded.map(|text| text.replace("\r\n", "\n"))
        };
        let owner = ServiceAccount::for_path(&path);
        owner.assume()?;
        let (bytes, template_bytes) = (read_if_present(&path), template.map(read_small).transpose());
        owner.release()?;
        let bytes = bytes.map_err(|error| unusable(&path, error.to_string()))?;
        let stored_text = decode(&path, bytes.as_deref().unwrap_or_default())?;
        let source = template.unwrap_or(&path);
        let text = match template_bytes.map_err(|error| unusable(source, error.to_string()))? {
            Some(bytes) => decode(source, &bytes)?,
            None => stored_text.clone(),
        };
        let before = Config::parse(&text, &path).map_err(|reason| unusable(source, reason))?;
        Ok(ConfigFile { path, bytes, stored_text, new_text: text.clone(), text, before, owner })
    }

    /// Returns the account that the service of this slot runs as. A configuration names paths and a program, so one that
    /// another account can change is used only with that account's rights.
    pub(super) fn find_account(&self, id: u64) -> ServiceAccount {
        if self.owner.is_assumed {
            self.owner.clone()
        } else {
            ServiceAccount::for_path(&self.token_path(id).0)
        }
    }

    pub(super) fn is_for_all_accounts(&self) -> bool {
        self.path == Path::new(SYSTEM_CONFIG)
    }

    pub(super) fn has_changes(&self) -> bool {
        self.new_text != self.stored_text
    }

    pub(super) fn slot_before(&self, id: u64) -> Option<&SlotConfig> {
        self.before.slots.iter().find(|slot| slot.id == id)
    }

    /// Returns the path of the slot's token, and whether it must be written into the file.
    ///
    /// A slot without `path` means another file for each account. It must mean one if root sets up the service
    /// for another account.
    pub(super) fn token_path(&self, id: u64) -> (PathBuf, bool) {
        let name = format!("token-{id}.db");
        let own = self.slot_before(id).map(|slot| slot.path.clone());
        let own = own.unwrap_or_else(|| Config::default_token_path().with_file_name(&name));
        let shared = match self.owner.uid {
            _ if configuration::has_token_path(&self.text, id) => return (own, false),
            0 if self.is_for_all_accounts() => Path::new(SYSTEM_TOKEN_DIRECTORY).join(name),
            _ if self.owner.is_assumed => self.path.with_file_name(name),
            _ => return (own, false),
        };
        let exists = |path: &Path| path.symlink_metadata().is_ok();
        (if exists(&own) && !exists(&shared) { own } else { shared }, true)
    }

    /// Returns whether the service can use the default socket, which only root and systemd can create.
    fn keeps_default_socket(&self, token: &Path, account: &ServiceAccount) -> bool {
        let is_owned = |path: &Path| path.symlink_metadata().is_ok_and(|found| found.uid() == account.uid);
        let is_set_up = self.before.slots.iter().any(|slot| slot.managed_etcd().is_some());
        let is_by_root = account.is_assumed || account.uid == 0;
        let socket = &self.before.service.socket;
        is_by_root && (self.is_for_all_accounts() || is_set_up)
            || token.exists() && (is_owned(socket) || account.uid != 0 && is_owned(parent_directory(socket)))
    }

    /// Decides on the file's new text, and returns the configuration that it describes.
    pub(super) fn plan(
        &mut self,
        id: u64,
        options: &HostOptions,
        account: &ServiceAccount,
    ) -> Result<Config, Failure> {
        if self.before.remote.iter().any(|slot| slot.id == id) {
            return Err(failure!(
                "In {}, slot {id} is a client of a service, and cannot hold a token; nothing was changed.",
                self.path.display()
            )
            .hint("choose an unused slot number with --slot, or another configuration with --config."));
        }
        let ((token, is_new_path), service) =
            (account.as_invoker(|| self.token_path(id))?, &self.before.service);
        let private = if options.uses_private_directory { choose_private_path(&token)? } else { None };
        let (is_new_path, token) = (is_new_path || private.is_some(), private.unwrap_or(token));
        let has_template = options.template.is_some();
        let needs_socket = !configuration::has_socket(&self.text)
            && (has_template || !self.keeps_default_socket(&token, account));
        let listen =
            options.listen.filter(|listen| Some(*listen) != service.listen).map(|listen| listen.to_string());
        let uses_default = options.listen.or(service.listen).is_none();
        let stored =
            Config::parse(&self.stored_text, &self.path).ok().and_then(|config| config.service.listen);
        let default_listen = if stored == Some(LEGACY_LISTEN) { LEGACY_LISTEN } else { DEFAULT_LISTEN };
        let changes = Changes {
            slot: id,
            keeps_default_slot: id != 0
                && self.before.has_default_slot
                && account.as_invoker(|| self.token_path(0).0.symlink_metadata().is_ok())?,
            path: is_new_path.then(|| format_path(&token)).transpose()?,
            socket: needs_socket.then(|| format_path(&token.with_extension("socket"))).transpose()?,
            listen: listen.or_else(|| uses_default.then(|| default_listen.to_string())),
            // Older releases reject the option, so it is written only where it has an effect.
            sets_dual_stack: uses_default && Families::of_listener(default_listen, false) == Families::Ipv6,
            advertise: options.advertise.as_ref().map(ToString::to_string),
            etcd: options.etcd.as_deref().map(format_path).transpose()?,
            // A host that has joined got the prefix from its cluster.
            prefix: configuration::find_prefix(&self.stored_text, id).filter(|_| has_template),
            allows_unconfined_etcd: options.allow_unconfined_etcd,
        };
        self.apply(&changes)
    }

    pub(super) fn set_prefix(&mut self, slot: u64, prefix: &str) -> Result<(), Failure> {
        self.apply(&Changes { slot, prefix: Some(prefix.to_owned()), ..Changes::default() }).map(drop)
    }

    /// Returns whether an earlier run has written the slot's `[slot.cluster]`.
    pub(super) fn has_stored_cluster(&self, id: u64) -> bool {
        configuration::has_cluster(&self.stored_text, id)
    }

    fn apply(&mut self, changes: &Changes) -> Result<Config, Failure> {
        let id = changes.slot;
        let refused = |reason: String| {
            failure!("Slot {id} cannot be added to {}; nothing was changed.", self.path.display())
                .because(reason)
                .hint(
                    "write the slot as a [[slot]] table with a `path`, or choose another --slot or --config.",
                )
        };
        let new_text = configuration::apply(&self.new_text, changes);
        let new_text = new_text.ok_or_else(|| refused("its slots are a list of inline tables".into()))?;
        let config = Config::parse(&new_text, &self.path).map_err(refused)?;
        self.new_text = new_text;
        Ok(config)
    }

    /// Runs `work` as root if root has started the command, unless the service's account could redirect the path.
    fn as_writer<T>(
        &self,
        account: &ServiceAccount,
        work: impl FnOnce() -> io::Result<T>,
    ) -> Result<T, Failure> {
        let is_controlled = account.as_invoker(|| account.controls(&self.path))?;
        let result = if is_controlled { work() } else { account.as_invoker(work)? };
        result.map_err(|error| {
            let added = self.new_text.lines().filter(|line| !self.text.lines().any(|old| old == *line));
            let added: Vec<_> = added.filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
            let next = match (account.is_assumed, account.uid) {
                (true, _) if is_controlled => {
                    format!(
                        "let {} write the file, or move it to a directory that only root can write",
                        account.name
                    )
                }
                (true, _) | (_, 0) => "make it writable, or specify another file with --config".to_owned(),
                _ => "run this command as root, or specify your own file with --config".to_owned(),
            };
            failure!("{} cannot be written: {error}.", self.path.display())
                .because(format!("It needs these lines:\n{}", added.join("\n")))
                .hint(hint!("{next}.", next))
        })
    }

    /// Checks that the file can be written if it has to be, and that the service can read it.
    pub(super) fn check_access(&self, account: &ServiceAccount) -> Result<(), Failure> {
        if self.has_changes() {
            self.as_writer(account, || check_writable(&self.path))?;
        }
        read_if_present(&self.path).map(drop).map_err(|error| {
            failure!(
                "The service runs as {}, which cannot read {}: {error}; nothing was changed.",
                account.name,
                self.path.display()
            )
            .hint(
                "let that account read the file and enter its directories, or specify another with --config.",
            )
        })
    }

    /// Writes the new text atomically, in the file's own encoding.
    pub(super) fn write(&self, account: &ServiceAccount) -> Result<(), Failure> {
        if !self.has_changes() {
            return Ok(());
        }
        self.as_writer(account, || {
            if read_if_present(&self.path)? != self.bytes {
                return Err(io::Error::other("another program has just changed it; run this command again"));
            }
            let Some(bytes) = &self.bytes else { return create_readable(&self.path, &self.new_text) };
            replace_content(&self.path, &encode_replacement(bytes, &self.new_text))
        })?;
        self.note_replaced_addresses();
        Ok(())
    }

    fn note_replaced_addresses(&self) {
        let read_addresses = |text: &str| {
            let service = Config::parse(text, &self.path).map(|config| config.service).ok();
            let listen = service.as_ref().and_then(|service| Some(service.listen?.to_string()));
            [listen, service.and_then(|service| Some(service.advertise?.to_string()))]
        };
        let values = read_addresses(&self.stored_text).into_iter().zip(read_addresses(&self.new_text));
        for (option, (before, after)) in ["listen", "advertise"].into_iter().zip(values) {
            if let Some(before) = before {
                note_change(option, before, after.unwrap_or_default());
            }
        }
    }
}
