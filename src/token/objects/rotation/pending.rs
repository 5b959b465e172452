//! Finds pending key versions, even for callers that cannot decrypt every version of a key.
//!
//! It combines four sources: a record's header shows whether it is retired, the blind index gives its series, the
//! restrictions record names the active version, and the audit log has the creation time.

use super::undecrypted::{is_retired, version_headers};
use crate::audit::{AuditEntry, Event};
use crate::audit_log::for_each_entry;
use crate::objects::restrictions::{
    active_version, is_restrictions_record, list_restricted_key_ids, restored_marker_term,
};
use crate::{Access, Token};
use cryptoki_sys::CKA_LABEL;
use std::collections::{BTreeMap, BTreeSet};
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_model::object::version;
use strongroom_model::token::Handle;
use strongroom_store::{ReadRecords, RecordHeader, RecordKind, Store};

/// The information about a pending key version that is available without a login.
pub struct PendingVersion {
    pub id: Id,
    pub owner: String,
    /// The label of its public key. Empty for a secret key, whose label is encrypted.
    pub label: String,
    /// When the pending key version was added to this token (RFC 3339). `None` if that predates the oldest audit entry.
    pub since: Option<String>,
}

/// A version's state according to the audit log.
enum LoggedVersionState {
    Pending { since: String, public_key: Option<Id> },
    Activated,
}

impl Token {
    /// Returns whether a key version is pending. This works even if the caller cannot see the active version.
    pub fn is_pending(&self, access: Access<'_>, key: Handle) -> Result<bool> {
        let (found, key) = self.resolve_handle(access, key)?;
        let Some(found) = found.filter(|_| !version::is_retired(key.object())) else { return Ok(false) };
        let Some(series) = Id::parse(&version::series(key.object())) else { return Ok(false) };
        let store = self.store()?;
        let active = active_version(&*store, series)?.unwrap_or(series);
        let has_other_active_version = active != found.header.id
            && store.load(RecordKind::Object, active)?.is_some_and(|record| !is_retired(&record.header));
        Ok(has_other_active_version || self.has_active_predecessor(access, &key)?)
    }

    /// Returns the pending versions of all users' keys. In a cluster, each host reports those that its own audit log records.
    pub fn pending_versions(&self) -> Result<Vec<PendingVersion>> {
        let store = self.refresh_and_get_store()?;
        let candidates = inactive_versions(&store)?;
        if candidates.is_empty() {
            return Ok(Vec::new());
        }
        let mut history = BTreeMap::new();
        for_each_entry(&store, 1, &mut |_, entry| {
            update_history(entry, &candidates, &mut history);
            true
        })?;
        let mut pending = Vec::new();
        for (id, owner) in candidates {
            let (since, public_key) = match history.remove(&id) {
                Some(LoggedVersionState::Pending { since, public_key }) => (Some(since), public_key),
                Some(LoggedVersionState::Activated) => continue,
                None if self.config().cluster.is_some() => continue,
                // Skip a key version that was restored from a backup. It may be an old, retired version, even though
                // its own record does not say so.
                None if store.has_term(id, owner, &restored_marker_term())? => continue,
                None => (None, None),
            };
            let public_key = public_key.map(|id| self.open_record(&store, None, id)).transpose()?.flatten();
            let label =
                public_key.as_ref().map_or(&[][..], |decrypted| decrypted.key.object().bytes(CKA_LABEL));
            let label = String::from_utf8_lossy(label).into_owned();
            pending.push(PendingVersion { id, owner: self.user_name_by_id(owner)?, label, since });
        }
        Ok(pending)
    }
}

/// Returns the private records that are neither retired nor the active version of their key, as a map from record id to
/// owner.
fn inactive_versions(store: &Store) -> Result<BTreeMap<Id, Id>> {
    // Rotating a key rewrites the record of its first version. So a record that was written only once cannot be the
    // first version of a rotated key.
    let may_begin_series = |header: &&RecordHeader| {
        header.version > 1 && header.owner != Id::NONE && !is_restrictions_record(header.id)
    };
    let mut all_series: BTreeSet<Id> =
        store.list(RecordKind::Object)?.iter().filter(may_begin_series).map(|header| header.id).collect();
    all_series.extend(list_restricted_key_ids(store)?);
    let mut inactive = BTreeMap::new();
    for series in all_series {
        let recorded_active = active_version(store, series)?.unwrap_or(series);
        let Some(record) = store.load(RecordKind::Object, recorded_active)? else { continue };
        let others = UnretiredVersions::load(store, series, &record.header)?.others;
        inactive.extend(others.iter().map(|header| (header.id, header.owner)));
    }
    Ok(inactive)
}

/// The versions of a key whose own records do not mark them as retired.
pub(crate) struct UnretiredVersions {
    pub active: Option<Id>,
    /// The others, except for the first version, which is never pending.
    pub others: Vec<RecordHeader>,
}

impl UnretiredVersions {
    /// `recorded_active` is the version that the key's restrictions name as active, or else the first version, `series`.
    pub(crate) fn load(
        store: &Store,
        series: Id,
        recorded_active: &RecordHeader,
    ) -> Result<UnretiredVersions> {
        let mut others = version_headers(store, recorded_active.owner, series)?;
        others.retain(|header| !is_retired(header));
        // Older Strongroom versions do not record which key version is active. In that case pick the record with the
        // highest revision, because creating the pending version rewrote the active one.
        let active = others.iter().max_by_key(|header| (header.id == recorded_active.id, header.version));
        let active = active.map(|header| header.id);
        others.retain(|header| Some(header.id) != active && header.id != series);
        Ok(UnretiredVersions { active, others })
    }
}

/// Records in `history` what an audit entry says about the state of one of the `candidates`.
fn update_history(
    entry: &AuditEntry,
    candidates: &BTreeMap<Id, Id>,
    history: &mut BTreeMap<Id, LoggedVersionState>,
) {
    let object = |index: usize| entry.objects.get(index).and_then(|id| Id::parse(id.as_bytes()));
    let Some(id) = object(0).filter(|id| candidates.contains_key(id)) else { return };
    let pending = || LoggedVersionState::Pending { since: entry.time.clone(), public_key: object(1) };
    if entry.event == Event::Rotate.name() {
        history.insert(
            id,
            if entry.details.contains_key("begins") { pending() } else { LoggedVersionState::Activated },
        );
    } else if entry.event == Event::ReplicatedIn.name() {
        history.entry(id).or_insert_with(pending);
    }
}
