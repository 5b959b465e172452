//! Finds the restrictions of a key version without decrypting it. An officer can tell a version's key only by an index term.

use crate::records::object::series_term;
use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use strongroom_model::Id;
use strongroom_model::object::restrictions::Restrictions;
use strongroom_store::{IndexEntry, ReadRecords, RecordRow};

/// The restrictions of all keys.
pub(crate) type AllRestrictions = SeriesIndex<Restrictions>;

/// A value for each of some keys, by the id of the key's first version.
pub(crate) struct SeriesIndex<T> {
    values: BTreeMap<Id, T>,
    /// For each owner who was asked about: the first version that each of their series terms stands for.
    terms: RefCell<HashMap<Id, HashMap<IndexEntry, Id>>>,
}

impl<T> SeriesIndex<T> {
    pub(crate) fn new(values: BTreeMap<Id, T>) -> SeriesIndex<T> {
        SeriesIndex { values, terms: RefCell::default() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Returns the first version and the value of the key that `row` is a version of.
    pub(crate) fn find(&self, records: &impl ReadRecords, row: &RecordRow) -> Option<(Id, &T)> {
        let header = row.record.header;
        if let Some(value) = self.values.get(&header.id) {
            return Some((header.id, value));
        }
        let with_term = |series: &Id| (records.index_entry(header.owner, &series_term(*series)), *series);
        let mut terms = self.terms.borrow_mut();
        let terms = terms.entry(header.owner).or_insert_with(|| self.values.keys().map(with_term).collect());
        let series = *row.terms.iter().find_map(|term| terms.get(term))?;
        Some((series, self.values.get(&series)?))
    }
}
