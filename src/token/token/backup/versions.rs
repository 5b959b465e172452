//! Restores one key into the current token. All its versions are restored, because older versions are needed to decrypt
//! older data.

use super::active_versions::{ActiveVersions, RotationLog};
use super::contents::Contents;
use super::partial::is_pending;
use super::public_objects;
use super::recipients::Secrets;
use super::restore::{Restored, What, note};
use super::returned::Returned;
use super::revocations::{Distrusted, raise_logout_counters};
use crate::store::{BodyKey, Change, Check, Kind, ReadRecords, RecordRow, Row};
use crate::token::cluster::history::rotated;
use crate::token::foreign_records::{ForeignRecords, Opens, Origin};
use crate::token::objects::restrictions;
use crate::token::policy::Operation;
use crate::token::records::login::still_good;
use crate::token::records::object::{series_term, whose};
use crate::token::records::user::ReadUsers;
use crate::token::transaction::Durable;
use crate::token::{Access, Login, Token};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;

fn refused(why: impl std::fmt::Display) -> Error {
    Error::ActionProhibited.because(why)
}

pub(super) fn no_object(id: Id) -> Error {
    Error::ArgumentsBad.because(format_args!("the backup has no object {id}"))
}

/// Selects the objects to restore from a backup.
#[derive(Clone, Copy)]
pub(super) enum Wanted {
    /// All versions of the key whose first version has this id.
    Versions(Id),
    One(Id),
}

impl Wanted {
    pub fn has(self, check: &Check, row: &RecordRow) -> bool {
        let id = row.record.header.id;
        match self {
            Wanted::One(wanted) => id == wanted,
            Wanted::Versions(first) => id == first || check.has_term(row, &series_term(first)),
        }
    }
}

/// Finds one object in a backup, and collects all object ids as candidates for its key's first version.
#[derive(Default)]
pub(super) struct Sought {
    id: Id,
    row: Option<RecordRow>,
    all: Vec<Id>,
}

impl Sought {
    pub fn new(id: Id) -> Sought {
        Sought { id, ..Sought::default() }
    }

    /// Processes the backup's next row.
    pub fn take(&mut self, row: &Row) {
        let Row::Record(row) = row else { return };
        if row.record.header.kind == Kind::Object {
            self.all.push(row.record.header.id);
            if row.record.header.id == self.id {
                self.row = Some(row.clone());
            }
        }
    }

    /// Returns the id of the key's first version, and the object's row. `rotated` supplies more candidate ids, from
    /// keys known to have been rotated. Fails with `ArgumentsBad` if the backup has no such object.
    pub fn series(
        self,
        contents: &Contents,
        rotated: impl FnOnce() -> Result<BTreeSet<Id>>,
    ) -> Result<(Id, RecordRow)> {
        let row = self.row.ok_or_else(|| no_object(self.id))?;
        let check = Check::new(&contents.identity)?;
        let is_first = |first: &Id| check.has_term(&row, &series_term(*first));
        let first = match self.all.into_iter().find(is_first) {
            Some(first) => Some(first),
            None => rotated()?.into_iter().find(is_first),
        };
        Ok((first.unwrap_or(self.id), row))
    }
}

impl Token {
    /// Restores a key's missing versions, or a single object for [`What::Version`]. With `force`, also replaces the
    /// named object if it exists.
    pub(super) fn restore_key(
        &self,
        access: Access<'_>,
        (path, secrets): (&Path, &Secrets),
        what: What<'_>,
        force: bool,
        watch: &mut dyn FnMut(u64, u64),
    ) -> Result<Restored> {
        let officer = Self::officer(access, Operation::Backup)?;
        let store = self.store()?;
        let (What::Key(id) | What::Version(id)) = what else { return Err(Error::GeneralError) };
        let mut sought = Sought::new(id);
        let contents = self.looked_through(&store, path, secrets, watch, &mut |_, row| {
            sought.take(row);
            Ok(())
        })?;
        let series = sought.series(&contents, || rotated(&store))?.0;
        let wanted = if let What::Version(id) = what { Wanted::One(id) } else { Wanted::Versions(series) };
        let mut distrusted = Distrusted::read(&store)?;
        let (mut rows, mut said) = (Vec::new(), Vec::new());
        let contents = self.looked_through(&store, path, secrets, watch, &mut |reading, row| {
            distrusted.take(&store, reading, row)?;
            let Row::Record(row) = row else { return Ok(()) };
            let header = row.record.header;
            if header.kind == Kind::Object && restrictions::is_record(header.id) {
                said.push(row.clone());
            } else if header.kind == Kind::Object && Wanted::Versions(series).has(&reading.check, row) {
                rows.push(store.sealed_here(row, |record| reading.check.open(record))?);
            }
            Ok(())
        })?;
        let log = RotationLog::read(&store)?;
        let versions = Versions { contents: &contents, rows, said, wanted, series, id, distrusted, log };
        let mut restored = Restored::default();
        let written = self.write(&store, Durable::AsConfigured, |change| {
            restored = versions.put(change, officer, (path, secrets), force)?;
            Ok(())
        });
        restored.merged.pending = is_pending(written)?;
        let _ = self.look(&store);
        Ok(restored)
    }
}

/// A single-key restore, with the key's versions from the backup.
struct Versions<'a> {
    contents: &'a Contents,
    rows: Vec<RecordRow>,
    /// All restrictions records in the backup.
    said: Vec<RecordRow>,
    wanted: Wanted,
    /// The object that the caller named.
    id: Id,
    /// The id of the first version.
    series: Id,
    distrusted: Distrusted,
    log: RotationLog,
}

impl Versions<'_> {
    fn put(
        &self,
        change: &mut Change<'_>,
        officer: &Arc<Login>,
        from: (&Path, &Secrets),
        force: bool,
    ) -> Result<Restored> {
        still_good(change, officer)?;
        let named = self.rows.iter().find(|row| row.record.header.id == self.id);
        let owner = named.ok_or_else(|| no_object(self.id))?.record.header.owner;
        self.still_belongs_to(change, owner)?;
        let (mut ids, replaced) = self.missing(change, force)?;
        let mut keys = ActiveVersions::read(change, &self.log, Some(self.series))?;
        keys.compare_with(change, &self.said)?;
        keys.set_backup_versions(self.series, &self.rows);
        for id in keys.also_needed(self.series, &ids) {
            let present = change.load(Kind::Object, id)?;
            ids.extend(present.filter(|record| record.header.owner == owner).map(|_| id));
        }
        restrictions::join_those_of(change, &self.said, self.rows.iter())?;
        let origin = Origin::Backup(&self.contents.people);
        let mut foreign = ForeignRecords::new(change, officer, origin, &self.distrusted.0)?;
        let opens = match owner {
            Id::NONE => Opens::Yes,
            owner => foreign.owner_opens(change, owner)?,
        };
        let then = self.contents.people.get(&owner);
        if opens == Opens::No {
            return Err(self.without_owner(change, owner)?);
        }
        let mut returned =
            Returned { needs_former_password: opens == Opens::WithFormerPassword, ..Returned::default() };
        let mut note = note("key", from.0, &self.contents.header, replaced);
        for row in self.rows.iter().filter(|row| ids.contains(&row.record.header.id)) {
            let id = row.record.header.id;
            foreign.take(change, row, true)?;
            let said = foreign.restrictions_of(change, row);
            returned.add(change, (id, said), None)?;
            note = note.object(id);
        }
        change.audit(Some(officer), then.map_or(note.clone(), |then| note.user(then.person())))?;
        let mut restored = Restored { objects: ids.len() as u64, returned, ..Restored::default() };
        let changed = keys.record(change, |id| ids.contains(&id), &mut restored)?;
        public_objects::follow(change, from, self.contents, &changed)?;
        public_objects::add_labels(change, &changed, &mut restored.notices)?;
        restored.notices.untrusted = self.distrusted.among(&ids);
        raise_logout_counters(change, &self.contents.logouts)?;
        Ok(restored)
    }

    fn wanted_rows(&self) -> impl Iterator<Item = &RecordRow> {
        let is_all = matches!(self.wanted, Wanted::Versions(_));
        self.rows.iter().filter(move |row| is_all || row.record.header.id == self.id)
    }

    /// Returns the versions to restore, and whether one of them replaces an existing object. Fails with
    /// `ActionProhibited` if there is nothing to restore.
    fn missing(&self, change: &Change<'_>, force: bool) -> Result<(BTreeSet<Id>, bool)> {
        let (mut missing, mut replaced) = (BTreeSet::new(), false);
        for row in self.wanted_rows() {
            let id = row.record.header.id;
            let is_there = change.load(Kind::Object, id)?.is_some();
            if !is_there || force && id == self.id {
                missing.insert(id);
                replaced |= is_there;
            }
        }
        if missing.is_empty() {
            return Err(refused(format_args!(
                "object {} exists, and no version is missing: --force replaces it with the one in the backup",
                self.id
            )));
        }
        Ok((missing, replaced))
    }

    /// Checks that the key's existing versions have the same owner as in the backup. Fails with `ActionProhibited`.
    fn still_belongs_to(&self, change: &mut Change<'_>, owner: Id) -> Result<()> {
        let mut others = Vec::new();
        for row in self.wanted_rows() {
            let Some(present) = change.load(Kind::Object, row.record.header.id)? else { continue };
            let now = whose(&present, |record| change.open_body(record, BodyKey::Seal))?;
            let then = whose(&row.record, |record| change.open_body(record, BodyKey::Seal))?;
            others.extend((now != then).then_some((present.header.id, now)));
        }
        // Versions created after the backup are indexed in their owner's scope, so search every user's.
        if let (Wanted::Versions(first), true) = (self.wanted, owner != Id::NONE) {
            let users: Vec<Id> = change.list(Kind::User)?.into_iter().map(|user| user.id).collect();
            let later = change.find(Kind::Object, &users, &[series_term(first)])?;
            others.extend(later.iter().filter(|one| one.owner != owner).map(|one| (one.id, one.owner)));
        }
        let Some((id, now)) = others.first() else { return Ok(()) };
        let name = change.user(*now)?.map_or_else(|| "another user".to_owned(), |user| user.name);
        Err(refused(format_args!(
            "the key now belongs to {name} (object {id}), who keeps it: have it transferred back first"
        )))
    }

    /// Builds the error that explains why the owner could not decrypt the restored key.
    fn without_owner(&self, change: &mut Change<'_>, owner: Id) -> Result<Error> {
        let then = self.contents.people.get(&owner).map_or("its owner", |user| user.name.as_str());
        Ok(refused(match change.user(owner)? {
            None => format!(
                "{then}, who owned the key, was deleted: --only-user {then} brings user and keys back"
            ),
            Some(now) => format!(
                "a reset destroyed the keys that {0} had at that time. To recover the key anyway, restore the \
                 backup elsewhere, and have {0} copy it here: `strongroom key replicate`",
                now.name
            ),
        }))
    }
}
