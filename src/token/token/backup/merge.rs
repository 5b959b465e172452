//! Merges a whole backup into a running cluster. The members get from this host what they lack, like any change. What
//! is newer there stays, and what was destroyed there stays destroyed.
//!
//! The backup is read twice. The first reading decides what is wanted. The second one stores it, in transactions small
//! enough that nobody waits for long. Each of them leaves the token complete, and a merge may be repeated.
//!
//! Destroyed records leave a trace (kind `Gone`) only in a cluster. So a record that is not here at all may have been
//! destroyed before the cluster was founded. In that case no member wrote it, and it stays out unless somebody asks for
//! it.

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

/// Which records of a backup are wanted, and why the others are not.
struct Plan<'a> {
    store: &'a Store,
    /// All present and former members.
    members: BTreeSet<Id>,
    /// Whether records that none of them wrote are wanted, too.
    unknown: bool,
    /// The wanted records, with the hash of their bytes: the second reading must find the same.
    wanted: HashMap<Id, [u8; 32]>,
    merged: Merged,
    /// Records that are as in the backup, but that the other members do not have yet: an earlier merge stored them.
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
        // The members decide who is a member and what an epoch is, not a backup. So it is with clients.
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

    /// Whether the backup may bring this record. It may bring more of what a member wrote than of other hosts.
    fn fits(&self, reading: &Reading, row: &RecordRow) -> Result<bool> {
        let Header { kind, id, author, .. } = row.record.header;
        let is_members = self.members.contains(&author);
        match kind {
            Kind::User => {
                let Some(user) = reading.people.get(&id) else { return Ok(false) };
                Ok(match self.store.user(id)? {
                    // The user may have objects here from a time that the backup does not know. They would not open
                    // any more.
                    Some(present) => is_members || present.public == user.public,
                    // An officer who is not here was deleted, or another officer makes them anew.
                    None => user.role == Role::User,
                })
            }
            // The token's own record from another cluster would bring that one's reset key and schedule.
            Kind::Token => Ok(is_members),
            Kind::Object | Kind::Gone | Kind::Member | Kind::Epoch => Ok(true),
        }
    }
}

/// The second reading, which stores what is wanted.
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
                    return Err(Error::FunctionFailed.because("the backup was exchanged meanwhile"));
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

    /// Stores a batch in one transaction. The last one also records in the audit log what was left out.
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

    /// Stores one record. Answers false if it is not wanted any more: somebody may have been faster since the first
    /// reading.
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
