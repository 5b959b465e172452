//! Stores the restrictions that an owner places on a key, in a mergeable record that applies to all its versions on all
//! hosts.
//!
//! A key's own record is encrypted for its grantees, so hosts cannot merge concurrent changes to it: one change wins
//! the conflict and the other is discarded, along with any restriction in it. Each key that was ever restricted
//! therefore has a second record (`object/restrictions.rs`), which every host can decrypt and merge, and which is
//! applied whenever the key is read. It outlives the key, so a key restored from a backup is as restricted as before.
//!
//! The record's body is the id of the key's first version, followed by [`Restrictions::encode`].
//!
//! Older builds replicate these records, but enforce only the key's attributes. A stricter attribute written by such a
//! build overrides the record: see [`reconciled_term`].

use crate::store::{BodyKey, Change, Header, Kind, ReadRecords, Record, RecordRow, Store, Term};
use crate::token::records::host;
use crate::token::records::object::is_version;
use crate::token::{Login, Token};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::object::attribute::CKA_STRONGROOM_RETIRED;
use strongroom_model::object::restrictions::{Restrictions, Speaker, has_liftable};
use strongroom_model::object::{Object, version};

/// The placeholder owner of restrictions records. It matches no user, so searches never return them.
const NOBODY: Id = Id([0xff; 16]);

/// The derivation label for the key that encrypts these records. The key is derived from the root secret, so it is
/// independent of epochs.
const KEY: &[u8] = b"restrictions";

/// The number of leading bytes that a restrictions record's id shares with its key's id.
const SAME: usize = 12;

/// Computes the id suffix that identifies a restrictions record. An ordinary id has it by chance once in four billion.
fn mark(start: [u8; SAME]) -> [u8; 4] {
    let words = start.as_chunks::<4>().0.iter().map(|word| u32::from_le_bytes(*word));
    words
        .fold(0x5352_4553_u32, |sum, word| (sum ^ word).wrapping_mul(0x9e37_79b1).rotate_left(13))
        .to_le_bytes()
}

/// Returns the id of a key's restrictions record. `series` is the id of the key's first version.
fn place(series: Id) -> Id {
    let mut id = series;
    if let Some(start) = series.0.first_chunk() {
        id.0[SAME..].copy_from_slice(&mark(*start));
    }
    id
}

/// The index term that marks a key restored from a backup, in each grantee's scope. The version may since have been
/// retired and so renamed, which its record does not show; every search therefore examines it. The owner's next change
/// removes the mark.
pub fn returned_term() -> Term {
    (CKA_STRONGROOM_RETIRED, b"returned".to_vec())
}

/// The index term that marks a key whose attributes contain no restriction unknown to the restrictions record, so that
/// the record is authoritative. Each write replaces a key's terms, so the mark disappears when an older build changes
/// the key.
pub fn reconciled_term() -> Term {
    (CKA_STRONGROOM_RETIRED, b"reconciled".to_vec())
}

/// Returns whether a key that is about to be written should get [`reconciled_term`]. A key with no restrictions in its
/// attributes does not need it.
pub fn is_reconciled(change: &Change<'_>, header: &Header, object: &Object) -> Result<bool> {
    let Some(series) = has_liftable(object).then(|| series(object, header.id)).flatten() else {
        return Ok(false);
    };
    let said = Said::load(change, place(series))?;
    let is_stricter = said.is_some_and(|(_, said)| said.restrictions.is_exceeded_by(object, header.id.0));
    Ok(!is_stricter || change.has_term(header.id, header.owner, &reconciled_term())?)
}

/// Returns whether `id` is that of a restrictions record.
pub fn is_record(id: Id) -> bool {
    id.0.first_chunk().is_some_and(|start| id.0[SAME..] == mark(*start))
}

/// The id of a key's first version, if the object is a private or secret key of the token's file.
fn series(object: &Object, id: Id) -> Option<Id> {
    version::is_versioned(object).then(|| Id::named(&version::series(object)).unwrap_or(id))
}

/// The restrictions of a key, and the id of its first version.
#[derive(Clone, PartialEq, Eq)]
struct Said {
    series: Id,
    restrictions: Restrictions,
}

impl Said {
    fn decode(id: Id, body: &[u8]) -> Result<Said> {
        let split = body.split_first_chunk();
        let read = split.and_then(|(series, rest)| Some((Id(*series), Restrictions::decode(rest)?)));
        let read = read.filter(|(series, _)| place(*series) == id);
        let (series, restrictions) = read.ok_or_else(|| {
            Error::DeviceError
                .because(format_args!("the restrictions {id} are of a newer Strongroom, or damaged"))
        })?;
        Ok(Said { series, restrictions })
    }

    fn open(records: &impl ReadRecords, record: &Record) -> Result<Said> {
        let key = records.derived_secret(KEY);
        Said::decode(record.header.id, &records.open_body(record, BodyKey::Data(&key))?)
    }

    fn load(records: &impl ReadRecords, id: Id) -> Result<Option<(Header, Said)>> {
        let Some(record) = records.load(Kind::Object, id)? else { return Ok(None) };
        let said = Said::open(records, &record)?;
        Ok(Some((record.header, said)))
    }

    fn save(&self, change: &mut Change<'_>, before: Option<Header>) -> Result<()> {
        let (kind, id, author) = (Kind::Object, place(self.series), change.token_id());
        let new = Header { kind, id, version: 1, epoch: 1, author, owner: NOBODY, flags: 0 };
        let header = before.map_or(new, |before| Header { version: before.version + 1, ..before });
        let (key, series) = (change.derived_secret(KEY), self.series.0);
        change.put(header, BodyKey::Data(&key), &[&series[..], &self.restrictions.encode()].concat(), &[])
    }
}

/// Updates the restrictions of the key that `object` is a version of. Does nothing for objects that have no versions.
pub fn say(
    change: &mut Change<'_>,
    (object, id): (&Object, Id),
    say: impl FnOnce(&mut Restrictions, Speaker),
) -> Result<()> {
    series(object, id).map_or(Ok(()), |series| update(change, series, say))
}

/// Changes the restrictions of the key whose first version has this id.
pub fn update(
    change: &mut Change<'_>,
    series: Id,
    say: impl FnOnce(&mut Restrictions, Speaker),
) -> Result<()> {
    let (before, mut said) = match Said::load(change, place(series))? {
        Some((header, said)) => (Some(header), said),
        None => (None, Said { series, restrictions: Restrictions::default() }),
    };
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    let known = said.clone();
    say(&mut said.restrictions, Speaker { host: host::own(change)?.id.0, now });
    if said == known { Ok(()) } else { said.save(change, before) }
}

/// Filters out the users whose access to this key version was revoked.
pub fn not_ended(
    change: &mut Change<'_>,
    (object, id): (&Object, Id),
    users: BTreeSet<Id>,
) -> Result<BTreeSet<Id>> {
    let restrictions = match series(object, id) {
        Some(series) => Said::load(change, place(series))?.map(|(_, said)| said.restrictions),
        None => None,
    };
    let ended = |user: &Id| restrictions.as_ref().is_some_and(|said| said.is_ended(user.0, id.0));
    Ok(users.into_iter().filter(|user| !ended(user)).collect())
}

/// Merges another copy of a restrictions record into the local one: a copy that lost a conflict, or one from another
/// host or a backup. Returns whether the local record changed.
pub fn join(change: &mut Change<'_>, other: &RecordRow) -> Result<bool> {
    let id = other.record.header.id;
    let theirs = Said::open(change, &other.record)?;
    let Some((header, ours)) = Said::load(change, id)? else {
        change.adopt(other)?;
        return Ok(true);
    };
    let mut both = ours.clone();
    both.restrictions.join(&theirs.restrictions);
    if both == ours {
        return Ok(false);
    }
    both.save(change, Some(header))?;
    Ok(true)
}

/// The version that the last rotation made active, if one is recorded. `series`: the id of the key's first version.
pub fn active_version(records: &impl ReadRecords, series: Id) -> Result<Option<Id>> {
    Ok(Said::load(records, place(series))?.and_then(|(_, said)| said.restrictions.in_place()).map(Id))
}

/// The ids of the first versions of all keys that have restrictions.
pub fn recorded_series(records: &impl ReadRecords) -> Result<Vec<Id>> {
    rows(records)?.iter().map(|row| Ok(Said::open(records, &row.record)?.series)).collect()
}

/// Returns all restrictions records in the file.
pub fn rows(records: &impl ReadRecords) -> Result<Vec<RecordRow>> {
    let headers = records.find(Kind::Object, &[NOBODY], &[])?;
    let rows = headers.into_iter().map(|header| records.whole(header.id));
    rows.filter_map(Result::transpose).collect()
}

/// Opens restrictions records of this token, and returns them by the id of each key's first version.
pub fn by_series(records: &impl ReadRecords, rows: &[RecordRow]) -> Result<BTreeMap<Id, Restrictions>> {
    rows.iter()
        .map(|row| Said::open(records, &row.record).map(|said| (said.series, said.restrictions)))
        .collect()
}

/// Merges those of the records in `others` that belong to one of `keys`.
pub fn join_those_of<'a>(
    change: &mut Change<'_>,
    others: &[RecordRow],
    keys: impl Iterator<Item = &'a RecordRow> + Clone,
) -> Result<()> {
    for other in others {
        let first = Said::open(change, &other.record)?.series;
        if keys.clone().any(|key| is_version(change, key, first)) {
            join(change, other)?;
        }
    }
    Ok(())
}

/// The restrictions of all keys. This is for officers, who cannot decrypt a key but can match it by its index terms.
pub struct AllSaid(Vec<Said>);

impl AllSaid {
    pub fn load(change: &Change<'_>) -> Result<AllSaid> {
        let mut all = Vec::new();
        for header in change.find(Kind::Object, &[NOBODY], &[])? {
            all.extend(Said::load(change, header.id)?.map(|(_, said)| said));
        }
        Ok(AllSaid(all))
    }

    /// Returns a key's restrictions. `is_series` tests whether the key belongs to the series with the given
    /// first-version id.
    pub fn of(&self, is_series: impl Fn(Id) -> bool) -> Option<&Restrictions> {
        self.0.iter().find(|said| is_series(said.series)).map(|said| &said.restrictions)
    }
}

impl Token {
    /// Returns the ids of all restrictions records. The result is cached until restrictions change.
    pub(super) fn all_restrictions(&self, store: &Store) -> Result<Arc<HashSet<Id>>> {
        if let Some(known) = &self.index.read().restricted {
            return Ok(Arc::clone(known));
        }
        let (before, all): (_, Arc<HashSet<Id>>) =
            (self.generation(), Arc::new(store.ids(Kind::Object, &[NOBODY], &[])?.into_iter().collect()));
        let mut index = self.index.write();
        if self.generation() == before {
            index.restricted = Some(Arc::clone(&all));
        }
        Ok(all)
    }

    /// Returns a key's restrictions, if it has any.
    pub(super) fn restrictions(
        &self,
        store: &Store,
        object: &Object,
        id: Id,
    ) -> Result<Option<Restrictions>> {
        let Some(series) = series(object, id) else { return Ok(None) };
        let id = place(series);
        if !self.all_restrictions(store)?.contains(&id) {
            return Ok(None);
        }
        Ok(Said::load(store, id)?.map(|(_, said)| said.restrictions))
    }

    /// Applies the key's restrictions record to an object. Returns `None` if the owner has revoked this user's access.
    pub(in crate::token) fn restricted(
        &self,
        store: &Store,
        login: Option<&Arc<Login>>,
        (header, mut object): (&Header, Object),
    ) -> Result<Option<Object>> {
        let Some(said) = self.restrictions(store, &object, header.id)? else { return Ok(Some(object)) };
        let is_shared = |login: &&Arc<Login>| header.owner != Id::NONE && header.owner != login.user;
        if login.filter(is_shared).is_some_and(|login| said.is_ended(login.user.0, header.id.0)) {
            return Ok(None);
        }
        let id = header.id;
        if said.is_exceeded_by(&object, id.0) && !store.has_term(id, header.owner, &reconciled_term())? {
            said.apply_keeping_stricter(&mut object, id.0);
        } else {
            said.apply(&mut object, id.0);
        }
        Ok(Some(object))
    }

    /// Filters out the grantees whose access to the key was revoked.
    pub(in crate::token) fn present_holders(
        &self,
        object: &Object,
        id: Id,
        holders: Vec<Id>,
    ) -> Result<Vec<Id>> {
        let Some(said) = self.restrictions(&*self.store()?, object, id)? else { return Ok(holders) };
        Ok(holders.into_iter().filter(|holder| !said.is_ended(holder.0, id.0)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_tells_whether_it_is_of_restrictions() {
        for _ in 0..100 {
            let key = Id::random().unwrap();
            assert!(is_record(place(key)) && !is_record(key) && place(key) != key);
            assert_eq!(place(key), place(key));
        }
    }
}
