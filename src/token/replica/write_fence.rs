//! The write fence, behind which a host refuses changes while another member drains it for its removal.
//!
//! The fence is a row of the token file, and each transaction reads it under the write lock. So it holds for all
//! processes, and a change is either committed before it or refused. It expires by itself.

use crate::Token;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_base::time::since_epoch;
use strongroom_crypto::hash::{Hash, HashContext};
use strongroom_model::Id;
use strongroom_store::sync_time::{boot_clock, boot_id};
use strongroom_store::{ReadRecords, RecordKind, Store, WriteTransaction};

/// How long a host refuses changes after a request. This is part of the peer protocol.
pub const FENCE_DURATION: Duration = Duration::from_secs(20);
const ROW_NAME: &str = "write-fence";

#[derive(Clone, Copy, Serialize, Deserialize)]
struct ClockReading {
    boot_id: Option<[u8; 16]>,
    uptime: Duration,
    system_time: Duration,
}

#[derive(Serialize, Deserialize)]
struct WriteFence {
    requester: [u8; 16],
    since: ClockReading,
}

impl ClockReading {
    fn now() -> ClockReading {
        let system_time = since_epoch();
        ClockReading { boot_id: boot_id().ok(), uptime: boot_clock(), system_time }
    }

    /// Uses the system time, which can be set, only after a reboot or where a sandbox hides the boot id.
    fn distance(self, other: ClockReading) -> Duration {
        match self.boot_id.is_some() && self.boot_id == other.boot_id {
            true => self.uptime.abs_diff(other.uptime),
            false => self.system_time.abs_diff(other.system_time),
        }
    }
}

impl Token {
    /// Makes this host refuse changes for [`FENCE_DURATION`], or until the member `requester` is removed.
    pub fn fence_writes(&self, requester: Id) -> Result<()> {
        self.store()?.write(|change| {
            let row = serde_json::to_vec(&WriteFence { requester: requester.0, since: ClockReading::now() });
            change.set_local_value(ROW_NAME, &row.map_err(|error| Error::GeneralError.because(error))?)
        })
    }

    /// Hashes the versions of the records and tombstones that this member wrote last. Another host that gets the same
    /// digest as the member itself has all of them.
    pub fn digest_records_by(&self, author: Id) -> Result<[u8; 32]> {
        let (store, mut versions) = (self.store()?, Vec::new());
        for kind in RecordKind::ALL {
            let authored = store.list(kind)?.into_iter().filter(|header| header.author == author);
            versions.extend(authored.map(|header| (header.id, header.version, header.flags)));
        }
        versions.sort_unstable();
        let (mut hash, mut digest) = (HashContext::new(Hash::Sha256), [0; 32]);
        for (id, version, flags) in versions {
            hash.update(&id.0);
            hash.update(&version.to_le_bytes());
            hash.update(&flags.to_le_bytes());
        }
        hash.finish(&mut digest);
        Ok(digest)
    }

    /// Fails with `Pending` if a revocation that was just committed may be lost with this host.
    pub(crate) fn check_revocation_precedes_fence(&self, store: &Store) -> Result<()> {
        if find_requester(store)?.is_none() {
            return Ok(());
        }
        // If this fails, the next poll of the token file applies the change to this process.
        let _ = self.refresh_cache(store).inspect_err(Error::log);
        Err(Error::Pending.because(
            "the change is in effect on this host, which is being removed from its cluster: repeat it on another",
        ))
    }
}

/// Fails with `TokenWriteProtected`, at which remote clients fail over, if the fence forbids this transaction.
pub(crate) fn check_not_fenced(change: &WriteTransaction<'_>) -> Result<()> {
    if change.has_outgoing_changes()
        && let Some(requester) = find_requester(change)?
    {
        return Err(Error::TokenWriteProtected.because(format_args!(
            "this host is being removed from its cluster by the member {requester}; nothing was changed"
        )));
    }
    Ok(())
}

/// Returns the member that has fenced this host, while the fence holds.
fn find_requester(records: &impl ReadRecords) -> Result<Option<Id>> {
    match records.local_value(ROW_NAME)?.and_then(|row| serde_json::from_slice(&row).ok()) {
        Some(WriteFence { requester, since }) if since.distance(ClockReading::now()) < FENCE_DURATION => {
            Ok(records.load(RecordKind::Member, Id(requester))?.map(|_| Id(requester)))
        }
        _ => Ok(None),
    }
}
