//! Writes the files that make this machine a client of a remote token: its TLS key file, and a `[[slot]]` in the
//! configuration.
//!
//! An invitation is single-use, so [`EnrolmentPlan::prepare`] does everything that can fail before it is redeemed.
//! Existing keys are never lost.
//!
//! Enrolling at the same token again replaces its slot instead of adding another.

use super::service_list;
use crate::context::Context;
use crate::enroll::files;
use crate::hosts::HostsReport;
use crate::output::{Failure, failure};
use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use strongroom_base::hint::hint;
use strongroom_base::notices::queue_notice;
use strongroom_base::path::parent_directory;
use strongroom_base::warning::print_stderr;
use strongroom_client::transport::enrolment::InvitingHost;
use strongroom_client::transport::identity::ClientIdentity;
use strongroom_files::configuration::{encode_like_file, format_slot_section};
use strongroom_files::output::{
    append_and_sync, create_temporary_file, overwrite_and_sync, persist_under_free_name, replace_content,
};
use strongroom_files::system::ADMINISTRATOR;
use strongroom_model::config::{Config, RemoteSlot, read_small};
use strongroom_protocol::enrolment::Invitation;
use tempfile::NamedTempFile;

/// The disk space reserved for the client's identity file. It is enough for the pinned host keys of a large cluster.
const RESERVED_KEY_FILE_BYTES: usize = 8 << 10;

/// The prepared file changes of a client enrolment. Dropping the plan without calling `write` leaves the files
/// unchanged.
pub(crate) struct EnrolmentPlan {
    file: PathBuf,
    pub(crate) slot: RemoteSlot,
    key: NamedTempFile,
    change: ConfigChange,
    _lock: Option<File>,
}

enum ConfigChange {
    AddSlot {
        /// The content of the configuration file before the slot is added.
        before: Vec<u8>,
        /// Whether the implicit default slot must be written out explicitly. A configuration without slots implies one
        /// local slot, which would disappear when the first `[[slot]]` is added.
        keeps_default_slot: bool,
        /// A validated copy of the new configuration, which also reserves disk space for the change.
        trial: NamedTempFile,
    },
    /// The slot is already configured, so its identity file and its hosts are replaced.
    ReplaceKey { configured: RemoteSlot, path: PathBuf, backup: Option<NamedTempFile> },
}

/// The files that an enrolment has written.
pub(crate) struct WrittenFiles {
    /// The slot as it is now configured.
    pub(crate) slot: RemoteSlot,
    pub(crate) key: PathBuf,
    /// The path where the slot's previous client key was saved, if the slot was already enrolled.
    pub(crate) previous_key: Option<PathBuf>,
}

pub(crate) fn map_write_error(path: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| {
        let next = match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => "free some disk space.".into(),
            _ => hint!(
                "run this command as {ADMINISTRATOR}, or specify your own configuration file with --config.",
                ADMINISTRATOR
            ),
        };
        failure!("{} cannot be written: {error}.", path.display()).hint(next)
    }
}

impl EnrolmentPlan {
    /// Checks and prepares everything that the enrolment will write. `wanted` is the slot number on this machine, if
    /// the user chose one.
    pub(crate) fn prepare(
        file: &Path,
        wanted: Option<u64>,
        invitation: &Invitation,
    ) -> Result<EnrolmentPlan, Failure> {
        std::fs::create_dir_all(parent_directory(file)).map_err(map_write_error(file))?;
        let _lock = lock_directory(parent_directory(file));
        let exists = file.try_exists().map_err(map_write_error(file))?;
        let config = if exists { Config::read(file) } else { Config::with_defaults() }.map_err(|error| {
            Failure::new("The configuration cannot be used.")
                .caused_by(error)
                .hint("correct the configuration, or specify another with --config.")
        })?;
        let (slot, change) = match files::find_slot(&config.remote, wanted, invitation) {
            Some(configured @ RemoteSlot { identity: Some(path), .. }) => {
                let (service, service_slot) = (invitation.hosts.clone(), invitation.slot);
                (
                    RemoteSlot { service, service_slot, ..configured.clone() },
                    plan_key_replacement(configured, path)?,
                )
            }
            _ => plan_new_slot(file, &config, wanted, invitation)?,
        };
        let path = slot.identity.as_deref().unwrap_or(file);
        let key =
            create_temporary_file(path, &[b'\n'; RESERVED_KEY_FILE_BYTES]).map_err(map_write_error(path))?;
        Ok(EnrolmentPlan { file: file.to_owned(), slot, key, change, _lock })
    }

    pub(crate) fn write(self, identity: &ClientIdentity) -> Result<WrittenFiles, Failure> {
        let EnrolmentPlan { file, mut slot, mut key, change, _lock } = self;
        match change {
            ConfigChange::ReplaceKey { configured, path, backup } => {
                // Delete the temporary key file, to release the disk space that it reserved for the real key file.
                drop(key);
                let stem = format!("{}-previous", path.file_stem().unwrap_or_default().to_string_lossy());
                let previous_key =
                    backup.map(|backup| persist_under_free_name(backup, key_file_names(&path, &stem)));
                let previous_key = previous_key.transpose().map_err(map_write_error(&path))?;
                write_identity_file(&path, identity).map_err(map_write_error(&path))?;
                let slot = if service_list::rewrite(&file, &configured, &slot) { slot } else { configured };
                Ok(WrittenFiles { slot, key: path, previous_key })
            }
            ConfigChange::AddSlot { before, keeps_default_slot, trial } => {
                let planned = slot.identity.take().unwrap_or_default();
                overwrite_and_sync(key.as_file_mut(), identity.pem().as_bytes())
                    .map_err(map_write_error(&planned))?;
                let stem = planned.file_stem().unwrap_or_default().to_string_lossy();
                let key = persist_under_free_name(key, key_file_names(&file, &stem))
                    .map_err(map_write_error(&planned))?;
                slot.identity = Some(key.clone());
                let addition = format_slot_section(&slot, keeps_default_slot);
                drop(trial);
                append_and_sync(&file, &encode_like_file(&before, &addition)).map_err(|error| {
                    failure!("This machine is enrolled, but {} cannot be written: {error}.", file.display())
                        .hint(hint!("add these lines to the configuration file:\n{addition}", addition))
                })?;
                Ok(WrittenFiles { slot, key, previous_key: None })
            }
        }
    }
}

/// Keeps other `enroll` commands away until the result is dropped. An update could otherwise write back the key that an
/// enrolment has just replaced.
pub(super) fn lock_configuration(context: &Context) -> Option<File> {
    lock_directory(parent_directory(&super::config_path(context)))
}

/// Locks the configuration directory, so that concurrent `strongroom client join` commands choose different slot numbers.
/// Returns `None` if locking is unsupported.
fn lock_directory(folder: &Path) -> Option<File> {
    let file = match cfg!(windows) {
        // Windows cannot lock directories.
        true => OpenOptions::new().write(true).create(true).truncate(false).open(folder.join("enroll.lock")),
        false => File::open(folder),
    };
    let file = file.ok()?;
    if let Err(TryLockError::WouldBlock) = file.try_lock() {
        print_stderr(format_args!("Waiting for another enrolment in {}.\n", folder.display()));
        file.lock().ok()?;
    }
    Some(file)
}

fn plan_key_replacement(configured: &RemoteSlot, path: &Path) -> Result<ConfigChange, Failure> {
    let backup = match OpenOptions::new().write(true).open(path).and_then(|_| read_small(path)) {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        read => Some(read.and_then(|key| create_temporary_file(path, &key)).map_err(map_write_error(path))?),
    };
    Ok(ConfigChange::ReplaceKey { configured: configured.clone(), path: path.to_owned(), backup })
}

fn plan_new_slot(
    file: &Path,
    config: &Config,
    wanted: Option<u64>,
    invitation: &Invitation,
) -> Result<(RemoteSlot, ConfigChange), Failure> {
    let keeps_default_slot =
        cfg!(unix) && config.has_default_slot && config.slots.iter().any(|slot| slot.path.exists());
    let local =
        config.slots.iter().filter(|_| keeps_default_slot || !config.has_default_slot).map(|slot| slot.id);
    let used: Vec<u64> = local.chain(config.remote.iter().map(|slot| slot.id)).collect();
    let id = wanted.or_else(|| (0..).find(|id| !used.contains(id))).unwrap_or_default();
    if used.contains(&id) || id > i32::MAX as u64 {
        return Err(failure!("{}: slot {id} is already in use or out of range.", file.display())
            .hint("omit --slot, or specify another slot number."));
    }
    // Avoid file names that another slot refers to, even if that file is currently missing.
    let is_named = |path: &PathBuf| {
        let mut named = config.remote.iter().filter_map(|slot| slot.identity.as_deref());
        named.any(|named| named.file_name() == path.file_name())
    };
    let identity = key_file_names(file, &format!("client-{id}"))
        .find(|path| !is_named(path) && path.symlink_metadata().is_err());
    let slot = RemoteSlot {
        id,
        service: invitation.hosts.clone(),
        account: None,
        identity,
        service_slot: invitation.slot,
        prefetch: None,
        removable: false,
        discovery: true,
    };
    let before = match OpenOptions::new().append(true).open(file).and_then(|_| read_small(file)) {
        // The configuration file does not exist yet, so check that it can be created. If its path is a dangling
        // symbolic link, check the directory of the link's target.
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let target =
                std::fs::read_link(file).map_or(file.to_owned(), |link| parent_directory(file).join(link));
            create_temporary_file(&target, &[]).map(|_| Vec::new())
        }
        read => read,
    };
    let before = before.map_err(map_write_error(file))?;
    let after =
        [&before[..], &encode_like_file(&before, &format_slot_section(&slot, keeps_default_slot))].concat();
    let trial = create_temporary_file(file, &after).map_err(map_write_error(file))?;
    if Config::read(trial.path()).is_err() {
        return Err(failure!(
            "{} would be invalid if another [[slot]] were appended.",
            file.display()
        )
        .hint("rewrite each slot in that file as a [[slot]] table, or specify another configuration with --config."));
    }
    Ok((slot, ConfigChange::AddSlot { before, keeps_default_slot, trial }))
}

/// Yields `STEM.pem`, `STEM-2.pem` and so on, in the directory of `beside`.
fn key_file_names(beside: &Path, stem: &str) -> impl Iterator<Item = PathBuf> {
    let numbered = (2..u32::MAX).map(move |number| format!("{stem}-{number}.pem"));
    std::iter::once(format!("{stem}.pem"))
        .chain(numbered)
        .map(move |name| parent_directory(beside).join(name))
}

pub(super) fn read_client_identity(path: &Path) -> Result<ClientIdentity, Failure> {
    ClientIdentity::read(path).map_err(|error| failure!("{error}."))
}

/// Overwrites the client's identity file with `identity`, keeping the file's owner and permissions.
pub(super) fn write_identity_file(path: &Path, identity: &ClientIdentity) -> io::Result<()> {
    replace_content(path, identity.pem().as_bytes())
}

/// Returns the slot that the invitation's enrolment replaces. `wanted` is the slot that the user chose, if any.
pub(super) fn find_slot<'a>(
    slots: &'a [RemoteSlot],
    wanted: Option<u64>,
    invitation: &Invitation,
) -> Option<&'a RemoteSlot> {
    let candidates = || slots.iter().filter(|slot| slot.uses_tls() && wanted.is_none_or(|id| id == slot.id));
    let has_same_address = |slot: &&RemoteSlot| {
        slot.service_slot == invitation.slot
            && invitation.hosts.iter().any(|host| slot.service.contains(host))
    };
    if let Some(slot) = candidates().find(has_same_address) {
        return Some(slot);
    }
    let read = |slot: &'a RemoteSlot| Some((slot, ClientIdentity::read(slot.identity.as_deref()?).ok()?));
    let identities: Vec<_> = candidates().filter_map(read).collect();
    if let Some((slot, _)) =
        identities.iter().find(|(_, identity)| identity.hosts.keys.contains(&invitation.host))
    {
        return Some(slot);
    }
    let token = (!identities.is_empty()).then(|| InvitingHost(invitation).identify_token().ok()).flatten();
    let mut undecided = Vec::new();
    for (slot, identity) in identities {
        if identity.token.zip(token).is_some_and(|(own, other)| own != other) {
            continue;
        }
        let report = HostsReport::probe(slot);
        if report
            .membership
            .as_ref()
            .is_some_and(|membership| membership.trusted.keys.contains(&invitation.host))
        {
            return Some(slot);
        }
        // A clone has the ID of its original, so the ID counts only if the slot's own hosts are gone.
        if report.responding().next().is_some() {
            continue;
        }
        let has_same_id = token.is_some() && identity.token == token;
        if has_same_id || wanted.is_some() || InvitingHost(invitation).knows_client(&identity) {
            return Some(slot);
        }
        undecided.push(slot.id);
    }
    for id in undecided {
        queue_notice(format!(
            "Warning: the hosts of slot {id} do not respond, and nothing shows whether it has the same token, so it was \
             kept. To replace such a slot, enrol with --slot {id}."
        ));
    }
    None
}
