//! One opening: a closed key's plaintext, and the limits within which one client may use it.

use super::grounds::OpeningGrounds;
use crate::objects::restrictions;
use cryptoki_sys::CKA_SIGN;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};
use strongroom_base::error::{Cause, Error, Result};
use strongroom_base::lock::{Mutex, Rank};
use strongroom_base::released_words::ReleasedPhrase;
use strongroom_base::time::unix_seconds;
use strongroom_model::Id;
use strongroom_model::approval::Statement;
use strongroom_model::mechanism::Key;
use strongroom_protocol::admin::requests::openings::OpeningView;
use strongroom_store::sync_time::boot_clock;
use strongroom_store::{ReadRecords, RecordKind, Store};

/// The programs that may use an open key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpeningClient {
    /// Those of an enrolled client.
    Enrolled(Id),
    /// Those of a Unix account, by UID, at the service's socket.
    Account(u32),
}

/// What the approvers of an opening agree to.
#[derive(Clone)]
pub struct OpeningTerms {
    pub client: OpeningClient,
    /// The name of the client or account.
    pub client_name: String,
    /// How long the key stays open after the last approval.
    pub duration: Duration,
    pub uses: Option<u32>,
    /// The only digest that the key may sign.
    pub digest: Option<Vec<u8>>,
    /// The program of `key open -- COMMAND`. Such an opening ends with the requester's connection, and replaces no other.
    /// This only narrows the terms, so the approvers do not sign it.
    pub command: Option<String>,
}

impl OpeningTerms {
    /// Returns whether each use is audited.
    pub(super) fn is_audited(&self) -> bool {
        self.is_limited() || self.command.is_some()
    }

    /// Returns whether the approvers have limited the uses, so that none may escape the count.
    pub(super) fn is_limited(&self) -> bool {
        self.uses.is_some() || self.digest.is_some()
    }

    pub(super) fn describe_client(&self) -> String {
        match self.client {
            OpeningClient::Enrolled(id) => format!("client {} ({id})", self.client_name),
            OpeningClient::Account(uid) => format!("account {} (uid {uid}) on the host", self.client_name),
        }
    }
}

/// The versions of the records that decide whether a key may be used. Records count their changes, so this also shows a
/// suspension that has been lifted since.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct KeyRevision {
    file: u32,
    /// The id of the key's record and of its restrictions, each with its version, author and flags if it exists.
    records: [(Id, Option<RecordVersion>); 2],
}

/// A record's version, author and flags.
type RecordVersion = (u64, Id, u32);

impl KeyRevision {
    pub(super) fn read(store: &Store, key: &Key, id: Id) -> Result<KeyRevision> {
        let restrictions = restrictions::record_id_for_key(key.object(), id).ok_or(Error::GeneralError)?;
        KeyRevision::read_records(store, [id, restrictions])
    }

    fn read_records(store: &Store, [key, restrictions]: [Id; 2]) -> Result<KeyRevision> {
        let read = |id| -> Result<_> {
            let header = store.load(RecordKind::Object, id)?.map(|record| record.header);
            Ok((id, header.map(|header| (header.version, header.author, header.flags))))
        };
        Ok(KeyRevision { file: store.instance_id(), records: [read(key)?, read(restrictions)?] })
    }

    pub(super) fn key_id(&self) -> Id {
        self.records[0].0
    }

    pub(super) fn is_current(&self, store: &Store) -> Result<bool> {
        Ok(KeyRevision::read_records(store, self.records.map(|(id, _)| id))? == *self)
    }
}

/// Why an opening has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EndReason {
    Expired,
    UsedUp,
    Closed,
    Replaced,
    KeyChanged,
    Revoked,
    CommandEnded,
    ServiceStopped,
}

impl EndReason {
    /// The name in the audit log.
    pub(super) fn name(self) -> &'static str {
        match self {
            EndReason::Expired => "expired",
            EndReason::UsedUp => "used-up",
            EndReason::Closed => "closed",
            EndReason::Replaced => "replaced",
            EndReason::KeyChanged => "key-changed",
            EndReason::Revoked => "revoked",
            EndReason::CommandEnded => "command-ended",
            EndReason::ServiceStopped => "service-stopped",
        }
    }
}

#[derive(Default)]
struct UseCounts {
    begun: u64,
    /// The uses among `begun` whose operation has not ended. The last permitted use may finish.
    running: u32,
}

pub struct Opening {
    /// The id of the request that the approvers signed.
    pub(in crate::objects) id: Id,
    /// The name of this host in that request.
    host: String,
    /// The key with its secret values.
    pub(in crate::objects) key: Arc<Key>,
    pub(super) terms: OpeningTerms,
    pub(super) revision: KeyRevision,
    grounds: OpeningGrounds,
    /// The end of the opening, for messages.
    pub(super) until: SystemTime,
    /// The end of the opening on the boot clock, which cannot be set and runs while the host sleeps.
    deadline: Duration,
    /// The change log position at which `revision` was last confirmed.
    confirmed_position: AtomicU64,
    counts: Mutex<UseCounts>,
    ended: OnceLock<EndReason>,
}

/// One counted use. It is running until it is dropped.
pub(crate) struct RunningUse(Arc<Opening>);

impl Drop for RunningUse {
    fn drop(&mut self) {
        let mut counts = self.0.counts.lock();
        counts.running -= 1;
        if counts.running == 0 && Some(counts.begun) == self.0.terms.uses.map(u64::from) {
            self.0.end(EndReason::UsedUp);
        }
    }
}

/// Builds the error for a key that the caller cannot use at this host.
pub(super) fn build_closed_error(key: &Key) -> Error {
    Error::KeyFunctionNotPermitted.caused_by(
        Cause::KeyClosed,
        format_args!(
            "{} for this program: ask its approvers to open it, with `strongroom key open {}`",
            ReleasedPhrase::ClosedKey.words(),
            key.id()
        ),
    )
}

impl Opening {
    pub(super) fn new(
        request: &Statement,
        key: Key,
        terms: OpeningTerms,
        revision: KeyRevision,
        grounds: OpeningGrounds,
    ) -> Opening {
        Opening {
            id: request.nonce,
            host: request.host.name.clone(),
            key: Arc::new(key),
            revision,
            grounds,
            until: SystemTime::now() + terms.duration,
            deadline: boot_clock() + terms.duration,
            terms,
            confirmed_position: AtomicU64::new(u64::MAX),
            counts: Mutex::new(Rank::Leaf, UseCounts::default()),
            ended: OnceLock::new(),
        }
    }

    /// Ends the opening, unless it has ended already.
    pub(super) fn end(&self, reason: EndReason) {
        let _ = self.ended.set(reason);
    }

    /// Returns why the opening has ended, or `None` while it lasts.
    pub(super) fn end_reason(&self) -> Option<EndReason> {
        if boot_clock() >= self.deadline {
            self.end(EndReason::Expired);
        }
        self.ended.get().copied()
    }

    pub(super) fn check_open(&self) -> Result<()> {
        self.end_reason().map_or(Ok(()), |_| Err(build_closed_error(&self.key)))
    }

    /// Fails if the terms rule out this CKA_ usage.
    pub(in crate::objects) fn check_usage(&self, usage: u64) -> Result<()> {
        if self.terms.digest.is_some() && usage != CKA_SIGN {
            return Err(Error::KeyFunctionNotPermitted.because("the key is open only to sign one digest"));
        }
        Ok(())
    }

    /// Returns whether the key is known to be unchanged for a caller that has read this `file` up to `position`.
    pub(super) fn is_confirmed_at(&self, file: Option<u32>, position: u64) -> bool {
        file == Some(self.revision.file) && self.confirmed_position.load(Ordering::Relaxed) == position
    }

    /// Ends the opening if the key has changed, or its grounds. The file's change log has reached at least `position`.
    pub(super) fn confirm_revision(&self, store: &Store, position: Option<u64>) -> Result<()> {
        if !self.revision.is_current(store)? {
            self.end(EndReason::KeyChanged);
        } else if !self.grounds.still_hold(store)? {
            self.end(EndReason::Revoked);
        } else if let Some(position) = position {
            self.confirmed_position.store(position, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Counts one use. Fails if none is left.
    pub(in crate::objects) fn begin_use(self: &Arc<Opening>) -> Result<RunningUse> {
        self.check_open()?;
        let mut counts = self.counts.lock();
        if Some(counts.begun) == self.terms.uses.map(u64::from) {
            drop(counts);
            return Err(build_closed_error(&self.key));
        }
        (counts.begun, counts.running) = (counts.begun.saturating_add(1), counts.running + 1);
        Ok(RunningUse(Arc::clone(self)))
    }

    pub(super) fn counted_uses(&self) -> u64 {
        self.counts.lock().begun
    }

    pub(super) fn describe(&self) -> OpeningView {
        let uses = self.counted_uses();
        OpeningView {
            id: self.id,
            host: self.host.clone(),
            client: self.terms.describe_client(),
            until: unix_seconds(self.until),
            uses,
            remaining_uses: self.terms.uses.map(|limit| u64::from(limit).saturating_sub(uses)),
            command: self.terms.command.clone(),
        }
    }
}
