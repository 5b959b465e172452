//! The state file, which says what the data directory belongs to, and the operations on that directory.
//!
//! The data is always deleted before the state file names a new generation or member, so that etcd never starts on the
//! data of an earlier one.

use super::Result;
use crate::json_file;
use crate::layout::EtcdLayout;
use crate::report::Generation;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;
use strongroom_base::failure::{Failure, failure};
use strongroom_model::Id;

/// The contents of `state.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct StateFile {
    /// The member ID of the host. A state that an earlier token has left behind is ignored.
    pub(super) host: String,
    pub(super) generation: Option<Generation>,
    /// Set from the founding of a generation until its etcd first responds.
    pub(super) is_founding: bool,
    pub(super) etcd_member: Option<u64>,
    /// The version of the etcd that last responded as `etcd_member`. It is stored before the host reports a role, so it
    /// is set for every member that may have voted.
    pub(super) etcd_version: Option<String>,
    /// Whether `etcd_member` must never run again, because its history is not that of the other members.
    pub(super) is_distrusted: bool,
    #[serde(flatten)]
    pub(super) backlog: Backlog,
}

/// What a host may lack although it has all that etcd has. It outlasts the host's etcd member and the generation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Backlog {
    /// The members that have yet to send their records to etcd.
    pub(super) awaited: BTreeSet<String>,
    /// Whether some of them are awaited because this host was reverted.
    pub(super) is_reverted: bool,
}

impl StateFile {
    /// Returns the state of a host that has no etcd member.
    pub(super) fn without_member(host: Id, generation: Option<Generation>) -> StateFile {
        StateFile { host: host.to_string(), generation, ..StateFile::default() }
    }

    /// Returns the state of a host that founds a generation after `previous`.
    pub(super) fn founding(host: Id, previous: Option<Generation>) -> Result<StateFile> {
        let number = previous.map_or(0, |generation| generation.number).checked_add(1).ok_or_else(|| {
            Failure::new("A member has reported the last possible generation of etcd.").hint(
                "Remove that member. Then stop the service on all hosts, delete the directory that ends in .etcd \
                 beside each token file, start the services, and run `strongroom cluster recover`.",
            )
        })?;
        let mut nonce = [0; 4];
        strongroom_crypto::random::fill(&mut nonce)?;
        let generation = Generation { number, nonce: u32::from_be_bytes(nonce) };
        Ok(StateFile { is_founding: true, ..StateFile::without_member(host, Some(generation)) })
    }

    /// Reads the file. A missing or malformed file means that the host has no etcd member; an unreadable one is an error.
    pub(super) fn load(layout: &EtcdLayout, host: Id) -> Result<StateFile> {
        let path = layout.state_file();
        let stored = json_file::load::<StateFile>(&path).map_err(|error| file_problem(&path, &error))?;
        let own = stored.filter(|state| state.host == host.to_string());
        Ok(own.unwrap_or_else(|| StateFile::without_member(host, None)))
    }

    /// Replaces the file atomically and durably.
    pub(super) fn save(&self, layout: &EtcdLayout) -> Result<()> {
        layout.create_directories()?;
        let path = layout.state_file();
        json_file::save(&path, self).map_err(|error| file_problem(&path, &error))
    }
}

/// Makes the next service of the member `host` start an empty etcd with itself as the only member. Deletes etcd's
/// data. No service may be running.
pub fn found_offline(layout: &EtcdLayout, host: Id) -> Result<Generation> {
    let state = StateFile::founding(host, read_generation(layout, host)?)?;
    delete_data(layout)?;
    state.save(layout)?;
    state.generation.ok_or_else(|| Failure::new("No generation was founded."))
}

/// Returns the generation that the member `host` has founded or adopted.
pub fn read_generation(layout: &EtcdLayout, host: Id) -> Result<Option<Generation>> {
    Ok(StateFile::load(layout, host)?.generation)
}

/// Returns whether etcd has a write-ahead log, which is how etcd itself decides whether it is a new member.
pub(super) fn has_data(layout: &EtcdLayout) -> Result<bool> {
    let directory = layout.data().join("member/wal");
    let search = || {
        for entry in std::fs::read_dir(&directory)? {
            if entry?.path().extension().is_some_and(|extension| extension == "wal") {
                return Ok(true);
            }
        }
        Ok(false)
    };
    or_if_missing(search(), false).map_err(|error| file_problem(&directory, &error))
}

/// Deletes etcd's data. It is renamed first, so that an interruption cannot leave a part of it in use.
pub(super) fn delete_data(layout: &EtcdLayout) -> Result<()> {
    let discarded = layout.data().with_extension("discarded");
    let remove = || match std::fs::remove_dir_all(&discarded) {
        Err(error) if error.kind() == ErrorKind::NotADirectory => std::fs::remove_file(&discarded),
        removed => or_if_missing(removed, ()),
    };
    let delete = || {
        remove()?;
        let renamed = std::fs::rename(layout.data(), &discarded);
        or_if_missing(renamed.and_then(|()| File::open(layout.work())?.sync_all()), ())?;
        remove()
    };
    delete().map_err(|error| file_problem(&layout.data(), &error))
}

/// Checks that the file system of etcd's data has this much free space, if it tells.
pub(super) fn check_free_space(layout: &EtcdLayout, bytes: u64) -> Result<()> {
    match rustix::fs::statvfs(layout.work()) {
        Ok(disk) if disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < bytes => {
            let message =
                format!("etcd needs {} MiB of free space in {}.", bytes >> 20, layout.work().display());
            Err(Failure::new(message).hint("Free some space on that file system."))
        }
        _ => Ok(()),
    }
}

fn or_if_missing<T>(result: io::Result<T>, default: T) -> io::Result<T> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(default),
        other => other,
    }
}

fn file_problem(path: &Path, error: &io::Error) -> Failure {
    failure!("{}: {error}.", path.display())
        .hint("Check the free space there, and that the service's account owns the directory.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn founding_deletes_the_data_and_counts_only_for_its_host() {
        let directory = tempfile::tempdir().unwrap();
        let layout = EtcdLayout::of_token(&directory.path().join("token.db"));
        let (host, other) = (Id([1; 16]), Id([2; 16]));
        let first = found_offline(&layout, host).unwrap();
        std::fs::create_dir_all(layout.data().join("member/wal")).unwrap();
        std::fs::write(layout.data().join("member/wal/0.wal"), "").unwrap();
        assert!(has_data(&layout).unwrap());
        let second = found_offline(&layout, host).unwrap();
        assert!(second > first && !has_data(&layout).unwrap());
        assert_eq!(read_generation(&layout, host).unwrap(), Some(second));
        assert_eq!(StateFile::load(&layout, other).unwrap(), StateFile::without_member(other, None));
        std::fs::write(layout.state_file(), "{").unwrap();
        assert_eq!(StateFile::load(&layout, host).unwrap(), StateFile::without_member(host, None));
    }
}
