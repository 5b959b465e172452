//! A feed of what a host knows about its objects without a login, from which a service keeps its statistics.
//!
//! The feed reports every object once, and from then on follows the change log. Its cost therefore depends on the number
//! of changes, not on the size of the token. It works in short steps, because other threads share the read connection.
//!
//! A private object cannot be decrypted, so only its header, its index entries and its key's restrictions are read.

use crate::Token;
use crate::objects::restrictions::{self};
use crate::objects::rotation::pending::{StoredFamily, recorded_active_version};
use crate::records::class::{RecordClass, is_restrictions_record};
use crate::records::object::series_term;
use cryptoki_sys::CKA_END_DATE;
use cryptoki_sys::*;
use std::collections::{BTreeSet, HashMap};
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_model::object::restrictions::Restrictions;
use strongroom_model::object::{Object, Value, search};
use strongroom_store::{
    BodyKey, IndexEntry, ObjectOutline, ReadRecords, RecordKind, Store, skip_if_tampered,
};

/// The maximum number of records that one step of the feed examines.
const RECORDS_PER_STEP: usize = 256;

/// The classes of objects that the feed distinguishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObjectClass {
    SecretKey,
    PrivateKey,
    PublicKey,
    Certificate,
    Other,
}

const INDEXED_CLASSES: [(ObjectClass, CK_OBJECT_CLASS); 4] = [
    (ObjectClass::SecretKey, CKO_SECRET_KEY),
    (ObjectClass::PrivateKey, CKO_PRIVATE_KEY),
    (ObjectClass::PublicKey, CKO_PUBLIC_KEY),
    (ObjectClass::Certificate, CKO_CERTIFICATE),
];

/// A fact about the token. It replaces any earlier fact about the same subject, and may be reported more than once.
pub enum InventoryEvent<'a> {
    /// All earlier facts are void, and a new scan begins.
    Reset,
    /// A user may have been created, changed or deleted.
    UsersChanged,
    /// An object exists. If it is public and intact, [`InventoryEvent::PublicObject`] follows.
    Object(Id, ObjectClass),
    PublicObject(Id, &'a Object),
    /// No object has this id.
    Removed(Id),
    /// The state of a rotated or restricted key. `series` is the id of its first version, and `end_date` the
    /// CKA_END_DATE that its restrictions record has for the active version.
    KeyState {
        series: Id,
        has_pending_version: bool,
        end_date: Option<[u8; 8]>,
    },
}

/// The position of a feed. Use it with one token only.
#[derive(Default)]
pub struct InventoryFeed {
    /// The instance id of the open token file, and the position in its change log.
    position: Option<(u32, u64)>,
    /// The id after which the scan continues, or `None` if it has queued all objects.
    scan_cursor: Option<Id>,
    is_complete: bool,
    /// The objects that have yet to be examined.
    queue: BTreeSet<Id>,
    /// The index entries of [`INDEXED_CLASSES`], by owner.
    class_entries: HashMap<Id, [Option<IndexEntry>; INDEXED_CLASSES.len()]>,
    series: SeriesTracker,
}

impl InventoryFeed {
    /// Returns whether every object has been reported since the last [`InventoryEvent::Reset`].
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Takes one step, and passes what it finds to `report`. Returns whether the feed has caught up with the token.
    /// After an error, the next step repeats the work.
    pub fn advance(&mut self, token: &Token, report: &mut dyn FnMut(InventoryEvent<'_>)) -> Result<bool> {
        let store = token.store()?;
        self.read_change_log(&store, report)?;
        if let Some(after) = self.scan_cursor.filter(|_| self.queue.len() < RECORDS_PER_STEP) {
            let ids = store.object_ids_after(after, RECORDS_PER_STEP)?;
            self.scan_cursor = ids.last().copied().filter(|_| ids.len() == RECORDS_PER_STEP);
            self.queue.extend(ids);
        }
        let batch: Vec<Id> = self.queue.iter().take(RECORDS_PER_STEP).copied().collect();
        if !batch.is_empty() {
            self.examine(&store, &batch, report)?;
        }
        for id in &batch {
            self.queue.remove(id);
        }
        let has_caught_up = self.queue.is_empty() && self.scan_cursor.is_none();
        self.is_complete |= has_caught_up;
        Ok(has_caught_up)
    }

    /// Queues the objects that have changed. Starts a scan if the file is another one, or the log has a gap.
    fn read_change_log(&mut self, store: &Store, report: &mut dyn FnMut(InventoryEvent<'_>)) -> Result<()> {
        let since = self.position.filter(|(file, _)| *file == store.instance_id()).map(|(_, since)| since);
        let changes = store.changes_since(since.unwrap_or(u64::MAX))?;
        if since.is_none() || changes.reset {
            *self = InventoryFeed { scan_cursor: Some(Id::NONE), ..InventoryFeed::default() };
            report(InventoryEvent::Reset);
        }
        self.position = Some((store.instance_id(), changes.upto));
        for (kind, id) in changes.records {
            match kind {
                RecordKind::Object => self.queue.extend([id]),
                RecordKind::User => report(InventoryEvent::UsersChanged),
                _ => {}
            }
        }
        Ok(())
    }

    fn examine(
        &mut self,
        store: &Store,
        ids: &[Id],
        report: &mut dyn FnMut(InventoryEvent<'_>),
    ) -> Result<()> {
        let (mut public, mut changed_series) = (Vec::new(), BTreeSet::new());
        for (id, outline) in ids.iter().copied().zip(store.object_outlines(ids)?) {
            changed_series.extend(self.series.affected_by(store, id, outline.as_ref())?);
            let Some(outline) = outline else {
                report(InventoryEvent::Removed(id));
                continue;
            };
            match RecordClass::of(&outline.header) {
                RecordClass::User | RecordClass::Auditor => report(InventoryEvent::UsersChanged),
                RecordClass::Object => {
                    report(InventoryEvent::Object(id, self.class_of(store, &outline)));
                    public.extend((outline.header.owner == Id::NONE).then_some(id));
                }
                RecordClass::Token
                | RecordClass::Restrictions
                | RecordClass::Registry
                | RecordClass::Client
                | RecordClass::LogoutCounter
                | RecordClass::Mark
                | RecordClass::DirectoryEntry
                | RecordClass::Member
                | RecordClass::Epoch
                | RecordClass::Tombstone => {}
            }
        }
        store.load_many(RecordKind::Object, public, &mut |id, row| {
            let object = row.and_then(|row| {
                row.map(|(row, _)| Object::decode(&store.decrypt_body(&row.record, BodyKey::Seal)?))
                    .transpose()
            });
            skip_if_tampered(object)?.inspect(|object| report(InventoryEvent::PublicObject(id, object)));
            Ok(())
        })?;
        changed_series.into_iter().try_for_each(|series| self.series.examine(store, series).map(&mut *report))
    }

    fn class_of(&mut self, store: &Store, outline: &ObjectOutline) -> ObjectClass {
        let owner = outline.header.owner;
        let entries = self.class_entries.entry(owner).or_insert_with(|| {
            INDEXED_CLASSES.map(|(_, class)| {
                let terms = search::search_terms_for_template(&vec![(CKA_CLASS, Value::Ulong(class))]);
                terms.first().map(|term| store.index_entry(owner, term))
            })
        });
        let is_indexed =
            |entry: &Option<IndexEntry>| entry.is_some_and(|entry| outline.index_entries.contains(&entry));
        entries.iter().position(is_indexed).map_or(ObjectClass::Other, |found| INDEXED_CLASSES[found].0)
    }
}

/// Maps the ids of a key's records, and the index entry that its versions share, to the id of its first version. Both have
/// 16 bytes, and cannot collide. Entries of deleted keys stay until the next scan, as their restrictions records do.
#[derive(Default)]
struct SeriesTracker(HashMap<IndexEntry, Id>);

impl SeriesTracker {
    /// Returns the key whose state may depend on the record `id`. `outline` is `None` if the record was deleted.
    fn affected_by(&self, store: &Store, id: Id, outline: Option<&ObjectOutline>) -> Result<Option<Id>> {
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
    fn examine(&mut self, store: &Store, series: Id) -> Result<InventoryEvent<'static>> {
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
