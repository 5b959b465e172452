//! Tracks the keys that have versions or restrictions, so that a changed record leads to its key without a search.

use super::InventoryEvent;
use crate::objects::restrictions::{self, is_restrictions_record};
use crate::objects::rotation::pending::{StoredFamily, recorded_active_version};
use crate::records::object::series_term;
use cryptoki_sys::CKA_END_DATE;
use std::collections::HashMap;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_model::object::restrictions::Restrictions;
use strongroom_model::object::{Object, Value};
use strongroom_store::{IndexEntry, ObjectOutline, Store, skip_if_tampered};

/// Maps the ids of a key's records, and the index entry that its versions share, to the id of its first version. Both have
/// 16 bytes, and cannot collide. Entries of deleted keys stay until the next scan, as their restrictions records do.
#[derive(Default)]
pub(super) struct SeriesTracker(HashMap<IndexEntry, Id>);

impl SeriesTracker {
    /// Returns the key whose state may depend on the record `id`. `outline` is `None` if the record was deleted.
    pub(super) fn affected_by(
        &self,
        store: &Store,
        id: Id,
        outline: Option<&ObjectOutline>,
    ) -> Result<Option<Id>> {
        if is_restrictions_record(id) {
            return skip_if_tampered(restrictions::series_of_record(store, id));
        }
        let entries = outline.map_or(&[][..], |outline| &outline.index_entries);
        let known = std::iter::once(&id.0).chain(entries).find_map(|key| self.0.get(key)).copied();
        // The first rotation rewrites the first version, and indexes it under its own series.
        let begins_series = |ObjectOutline { header, .. }: &ObjectOutline| {
            header.version > 1
                && header.owner != Id::NONE
                && entries.contains(&store.index_entry(header.owner, &series_term(id)))
        };
        Ok(known.or_else(|| outline.is_some_and(begins_series).then_some(id)))
    }

    /// Reads the state of the key whose first version is `series`. A damaged key has none.
    pub(super) fn examine(&mut self, store: &Store, series: Id) -> Result<InventoryEvent<'static>> {
        let (has_pending_version, end_date) =
            skip_if_tampered(self.read_state(store, series))?.unwrap_or_default();
        Ok(InventoryEvent::KeyState { series, has_pending_version, end_date })
    }

    fn read_state(&mut self, store: &Store, series: Id) -> Result<Option<(bool, Option<[u8; 8]>)>> {
        let restrictions = restrictions::load_for_series(store, series)?.unwrap_or_default();
        let recorded_active = Id(recorded_active_version(&restrictions, series).id);
        // These two are tracked even if they do not exist, because a restore or replication may bring them later.
        self.0.extend([(series.0, series), (recorded_active.0, series)]);
        let Some(family) = StoredFamily::load(store, series, &restrictions)? else { return Ok(None) };
        self.0.insert(store.index_entry(family.owner, &series_term(series)), series);
        self.0.extend(family.ids.iter().map(|id| (id.0, series)));
        let end_date = family.active.and_then(|id| recorded_end_date(&restrictions, id));
        Ok(Some((!family.pending.is_empty(), end_date)))
    }
}

fn recorded_end_date(restrictions: &Restrictions, version: Id) -> Option<[u8; 8]> {
    let mut object = Object::new(Vec::new());
    restrictions.apply_end_date(&mut object, version.0);
    match object.get(CKA_END_DATE) {
        Some(Value::Date(date)) => *date,
        _ => None,
    }
}
