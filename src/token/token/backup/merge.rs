//! Merges a full backup into a running cluster. Restored records replicate to the other members like any change. Newer
//! records are kept, and destroyed records stay destroyed.
//!
//! The backup is read twice. The first pass selects the records. The second stores them in small transactions, so that
//! other writers are not blocked for long. Each transaction leaves the token consistent, and a merge can be repeated.
//!
//! Destroyed records leave a tombstone (kind `Gone`) only in a cluster. A record that is missing altogether may
//! therefore have been destroyed before the cluster was founded. No member wrote such a record, and it is skipped
//! unless the operator asks for it.

use super::contents::{Contents, Reading, read};
use super::partial::is_pending;
use super::recipients::Secrets;
use super::restore::{Merged, Restored, note};
use super::revocations::raise_logout_counters;
use crate::audit::hash;
use crate::store::{Change, Header, Kind, ReadRecords, RecordRow, Row, Store};
use crate::token::cluster::history::distrusted;
use crate::token::foreign_records::{ForeignRecords, Origin, Taken, not_wanted};
use crate::token::objects::restrictions;
use crate::token::policy::Operation;
use crate::token::records::client;
use crate::token::records::login::still_good;
use crate::token::records::user::ReadUsers;
use crate::token::transaction::Durable;
use crate::token::{Access, Login, Token};
use std::collections::{BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::token::Role;

/// How many records one transaction stores.
const BATCH: usize = 500;

/// The result of the first pass: which records to restore, and counts of those skipped.
struct Plan<'a> {
    store: &'a Store,
    /// All present and former members.
    members: BTreeSet<Id>,
    /// Whether to also restore records that no member wrote.
    unknown: bool,
    /// The selected records with their hashes, which the second pass must match.
    wanted: HashMap<Id, [u8; 32]>,
    merged: Merged,
    /// Records that an earlier merge stored locally, but that have not been replicated yet.
    unsent: Vec<Id>,
    left_out: u64,
}

impl<'a> Plan<'a> {
    fn new(store: &'a Store, unknown: bool) -> Result<Plan<'a>> {
        let present = store.list(Kind::Member)?.into_iter();
        let former = store.list(Kind::Gone)?.into_iter().filter(|header| header.was(Kind::Member));
        Ok(Plan {
            store,
            members: present.chain(former).map(|header| header.id).collect(),
            unknown,
            wanted: HashMap::new(),
            merged: Merged::default(),
            unsent: Vec::new(),
            left_out: 0,
        })
    }

    fn take(&mut self, reading: &Reading, row: &Row) -> Result<()> {
        let Row::Record(row) = row else { return Ok(()) };
        let header = row.record.header;
        // Membership, epochs and clients are never restored: the running cluster is authoritative for them.
        let is_of_members = |kind: &Kind| header.kind == *kind || header.was(*kind);
        if [Kind::Member, Kind::Epoch].iter().any(is_of_members) || client::is_record(&header) {
            return Ok(());
        }
        let here = self.store.sealed_here(row, |record| reading.check.open(record))?;
        let ours = self.store.whole(header.id)?;
        if header.kind == Kind::Object && restrictions::is_record(header.id) {
            if ours.as_ref() != Some(&here) {
                self.wanted.insert(header.id, hash(&row.encode()));
            }
            return Ok(());
        }
        match not_wanted(ours.as_ref(), &here) {
            Some(Taken::Same) => {
                self.merged.same += 1;
                if self.store.is_pending(header.id)? {
                    self.unsent.push(header.id);
                }
            }
            Some(Taken::Destroyed) => self.merged.destroyed += 1,
            Some(Taken::Newer) => self.merged.newer += 1,
            Some(_) => self.left_out += 1,
            None if !self.members.contains(&header.author) && !self.unknown => self.merged.unknown += 1,
            None if !self.fits(reading, row)? => self.left_out += 1,
            None => drop(self.wanted.insert(header.id, hash(&row.encode()))),
        }
        Ok(())
    }

    /// Returns whether this record may be restored. The rules are stricter for records that no member wrote.
    fn fits(&self, reading: &Reading, row: &RecordRow) -> Result<bool> {
        let Header { kind, id, author, .. } = row.record.header;
        let is_members = self.members.contains(&author);
        match kind {
            Kind::User => {
                let Some(user) = reading.people.get(&id) else { return Ok(false) };
                Ok(match self.store.user(id)? {
                    // If the user's keys differ from the backup's, restoring the old keys would make newer objects
                    // undecryptable.
                    Some(present) => is_members || present.public == user.public,
                    // A missing officer is not restored: the account was deleted, or another officer can recreate it.
                    None => user.role == Role::User,
                })
            }
            // A token record from another cluster would bring in that cluster's reset key and schedule.
            Kind::Token => Ok(is_members),
            Kind::Object | Kind::Gone | Kind::Member | Kind::Epoch => Ok(true),
        }
    }
}

/// The second pass, which stores the selected records.
struct Putting<'a> {
    token: &'a Token,
    store: &'a Store,
    officer: &'a Arc<Login>,
    path: &'a Path,
    contents: &'a Contents,
    distrusted: BTreeSet<Id>,
    batch: Vec<RecordRow>,
    restored: Restored,
}

impl Token {
    /// Restores everything in a backup that this cluster lacks.
    pub(super) fn merge_backup(
        &self,
        access: Access<'_>,
        (path, secrets): (&Path, &Secrets),
        unknown: bool,
        watch: &mut dyn FnMut(u64, u64),
    ) -> Result<Restored> {
        let officer = Self::officer(access, Operation::Backup)?;
        let store = self.store()?;
        let mut plan = Plan::new(&store, unknown)?;
        let take = &mut |reading: &Reading, row: &Row| plan.take(reading, row);
        let contents = self.looked_through(&store, path, secrets, watch, take)?;
        let Plan { wanted, merged, unsent, left_out, .. } = plan;
        let mut putting = Putting {
            token: self,
            store: &store,
            officer,
            path,
            contents: &contents,
            distrusted: distrusted(&store)?,
            batch: Vec::new(),
            restored: Restored { merged, left_out, ..Restored::default() },
        };
        let again = read(path, secrets, watch, &mut |reading, row| match row {
            Row::Record(row) if wanted.contains_key(&row.record.header.id) => {
                if wanted[&row.record.header.id] != hash(&row.encode()) {
                    return Err(Error::FunctionFailed.because("the backup was replaced in the meantime"));
                }
                putting.add(store.sealed_here(row, |record| reading.check.open(record))?)
            }
            _ => Ok(()),
        })?;
        again.is_still(&contents)?;
        putting.put(true)?;
        let mut restored = putting.restored;
        for id in unsent {
            restored.merged.pending |= store.is_pending(id)?;
        }
        self.forget_passwords();
        let _ = self.look(&store);
        Ok(restored)
    }
}

impl Putting<'_> {
    fn add(&mut self, row: RecordRow) -> Result<()> {
        self.batch.push(row);
        if self.batch.len() < BATCH { Ok(()) } else { self.put(false) }
    }

    /// Stores the batch in one transaction. The last batch's audit entry also counts the skipped records.
    fn put(&mut self, last: bool) -> Result<()> {
        let (batch, before) = (std::mem::take(&mut self.batch), self.restored.clone());
        let mut restored = before.clone();
        let written = self.token.write(self.store, Durable::AsConfigured, |change| {
            restored = before.clone();
            still_good(change, self.officer)?;
            if change.member_id().is_none() {
                return Err(Error::ActionProhibited.because("this token left its cluster meanwhile"));
            }
            let mut note = note("merge", self.path, &self.contents.header, false);
            let origin = Origin::Backup(&self.contents.people);
            let mut foreign = ForeignRecords::new(change, self.officer, origin, &self.distrusted)?;
            for row in &batch {
                if Self::put_one(change, &mut foreign, row, &mut restored)? {
                    note = note.object(row.record.header.id);
                }
            }
            note = note.detail("users", restored.users - before.users);
            note = note.detail("objects", restored.objects - before.objects);
            note = note.detail("updated", restored.merged.updated - before.merged.updated);
            note = note.detail("removed", restored.merged.removed - before.merged.removed);
            if last {
                raise_logout_counters(change, &self.contents.logouts)?;
                let Merged { newer, destroyed, unknown, .. } = restored.merged;
                note = note.detail("newer_here", newer).detail("destroyed_here", destroyed);
                note = note.detail("unknown", unknown).detail("left_out", restored.left_out);
            }
            change.audit(Some(self.officer), note)
        });
        let pending = is_pending(written)?;
        self.restored = restored;
        self.restored.merged.pending |= pending;
        Ok(())
    }

    /// Stores one record. Returns false if it was skipped, for example because of a concurrent change since the first
    /// pass.
    fn put_one(
        change: &mut Change<'_>,
        foreign: &mut ForeignRecords<'_>,
        row: &RecordRow,
        restored: &mut Restored,
    ) -> Result<bool> {
        let Header { kind, id, .. } = row.record.header;
        if kind == Kind::Object && restrictions::is_record(id) {
            return restrictions::join(change, row);
        }
        let was_here = change.whole(id)?.is_some();
        let count = match (foreign.take(change, row, false)?, was_here, kind) {
            (Taken::Done, true, Kind::Gone) => &mut restored.merged.removed,
            (Taken::Done, true, _) => &mut restored.merged.updated,
            (Taken::Done, false, Kind::User) => &mut restored.users,
            (Taken::Done, false, Kind::Object) => &mut restored.objects,
            (Taken::Done, false, _) => return Ok(true),
            (Taken::Refused(_), ..) => {
                restored.left_out += 1;
                return Ok(false);
            }
            _ => {
                restored.merged.newer += 1;
                return Ok(false);
            }
        };
        *count += 1;
        Ok(true)
    }
}
