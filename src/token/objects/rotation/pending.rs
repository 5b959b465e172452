//! Finds pending key versions, even for callers that cannot decrypt every version of a key.
//!
//! A record's header shows whether it is retired, the blind index gives its series, and the restrictions record has the
//! numbers. The audit log only adds a date and a label to the report.

use super::undecrypted::{is_retired, version_headers};
use crate::audit::Event;
use crate::audit_log::for_each_entry;
use crate::objects::restrictions::{list_restricted_key_ids, load_for_series, restored_marker_term};
use crate::records::class::RecordClass;
use crate::{Access, Token};
use cryptoki_sys::CKA_LABEL;
use std::collections::{BTreeMap, BTreeSet};
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_model::object::family::{ActiveVersion, KeyFamily, KeyVersion};
use strongroom_model::object::restrictions::Restrictions;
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

impl Token {
    /// Returns whether a key version is pending. This works even if the caller cannot see the active version.
    pub fn is_pending(&self, access: Access<'_>, key: Handle) -> Result<bool> {
        let (found, key) = self.resolve_handle(access, key)?;
        let Some(series) = found.and(Id::parse(&version::series(key.object()))) else { return Ok(false) };
        let store = self.store()?;
        let id = KeyVersion::of(key.object()).id;
        let recorded = load_for_series(&*store, series)?.and_then(|restrictions| restrictions.active_for(id));
        let active = recorded.unwrap_or(ActiveVersion { number: 1, id: series.0 });
        if active.id == id {
            return Ok(false);
        }
        let is_in_use =
            store.load(RecordKind::Object, Id(active.id))?.is_some_and(|record| !is_retired(&record.header));
        let family = KeyFamily { active: Some(active) };
        Ok(is_in_use && family.is_pending(KeyVersion::of(key.object()))
            || self.has_active_predecessor(access, &key)?)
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
            let object = |index: usize| Id::parse(entry.objects.get(index)?.as_bytes());
            if let Some(id) = object(0).filter(|id| candidates.contains_key(id))
                && [Event::Rotate.name(), Event::ReplicatedIn.name()].contains(&&*entry.event)
            {
                history.entry(id).or_insert_with(|| (entry.time.clone(), object(1)));
            }
            true
        })?;
        let mut pending = Vec::new();
        for (id, owner) in candidates {
            let (since, public_key) = match history.remove(&id) {
                Some((since, public_key)) => (Some(since), public_key),
                None if self.config().cluster.is_some() => continue,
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
        header.version > 1 && header.owner != Id::NONE && RecordClass::of(header) == RecordClass::Object
    };
    let mut all_series: BTreeSet<Id> =
        store.list(RecordKind::Object)?.iter().filter(may_begin_series).map(|header| header.id).collect();
    all_series.extend(list_restricted_key_ids(store)?);
    let mut inactive = BTreeMap::new();
    for series in all_series {
        let restrictions = load_for_series(store, series)?.unwrap_or_default();
        let pending =
            StoredFamily::load(store, series, &restrictions)?.into_iter().flat_map(|family| family.pending);
        inactive.extend(pending.map(|header| (header.id, header.owner)));
    }
    Ok(inactive)
}

/// Until a rotation finishes, the first version is the active one.
pub(crate) fn recorded_active_version(restrictions: &Restrictions, series: Id) -> ActiveVersion {
    restrictions.active().unwrap_or(ActiveVersion { number: 1, id: series.0 })
}

/// A key's versions as a host sees them, without a login.
pub(crate) struct StoredFamily {
    pub owner: Id,
    pub ids: Vec<Id>,
    pub active: Option<Id>,
    pub pending: Vec<RecordHeader>,
}

impl StoredFamily {
    /// Returns `None` if the version that is recorded as active is gone.
    pub(crate) fn load(
        store: &Store,
        series: Id,
        restrictions: &Restrictions,
    ) -> Result<Option<StoredFamily>> {
        let recorded = recorded_active_version(restrictions, series);
        let Some(record) = store.load(RecordKind::Object, Id(recorded.id))? else { return Ok(None) };
        let mut headers = version_headers(store, record.header.owner, series)?;
        headers.retain(|header| !is_retired(header));
        // Older Strongroom versions do not record which key version is active. In that case pick the record with the
        // highest revision, because creating the pending version rewrote the active one.
        let active = headers
            .iter()
            .max_by_key(|header| (header.id.0 == recorded.id, header.version))
            .map(|header| header.id);
        let family = KeyFamily { active: active.map(|id| ActiveVersion { id: id.0, ..recorded }) };
        let mut pending = Vec::new();
        for header in headers.iter().filter(|header| header.id != series && Some(header.id) != active) {
            let (id, number) =
                (header.id.0, restrictions.listed_version(header.id.0).map(|listed| listed.number));
            // A restored version may have been retired after its backup, though its own record does not say so.
            let is_marked_retired = restrictions.is_marked_retired(id)
                || number.is_none() && store.has_term(header.id, header.owner, &restored_marker_term())?;
            pending
                .extend(family.is_pending(KeyVersion { id, number, is_marked_retired }).then_some(*header));
        }
        let ids = headers.iter().map(|header| header.id).collect();
        Ok(Some(StoredFamily { owner: record.header.owner, ids, active, pending }))
    }
}
