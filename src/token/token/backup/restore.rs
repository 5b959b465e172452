//! Restores everything: to a host without a token, or over the same token.
//!
//! Over a present token, that token's audit log stays and goes on with the restore, so nothing that happened is
//! forgotten. The backup's log takes its place only where it would lose nothing but logins and restores: when an older
//! copy of the file, or an older backup, was put back before.

use super::active_versions::{ActiveVersions, RotationLog};
use super::compare::Comparing;
use super::contents::{self, Contents};
use super::header::Header;
use super::notices::{self, Notices};
use super::public_objects;
use super::recipients::Secrets;
use super::returned::Returned;
use super::revocations::{Distrusted, LockedSince, keep_locked, locked_users, raise_logout_counters};
use crate::audit::{Event, Note};
use crate::store::{Change, Kind, ReadRecords, RecordRow, Row, Store};
use crate::token::cluster::{clone, members};
use crate::token::objects::restrictions;
use crate::token::policy::Operation;
use crate::token::records::client;
use crate::token::records::login::still_good;
use crate::token::records::user::{ReadUsers, User, request_term};
use crate::token::transaction::Durable;
use crate::token::{Access, TRIES, Token};
use serde::Serialize;
use std::path::Path;
use strongroom_base::error::{Error, Result};
use strongroom_base::format::hex;
use strongroom_model::Id;

/// What to restore.
#[derive(Clone, Copy, Debug)]
pub enum What<'a> {
    Whole,
    /// The user with this name: their keys, what they own and what others share with them.
    User(&'a str),
    /// The key with this id, or any other object. All versions of the key come along.
    Key(Id),
    /// One object alone.
    Version(Id),
}

/// What becomes of a cluster. If one is concerned, somebody has to choose.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Cluster {
    /// Nobody chose.
    #[default]
    Unsaid,
    /// The present token stays a member, and the other members get what is restored.
    Merge,
    /// The restored token is in no cluster, so it can found or join a new one.
    New,
}

/// What a restore may do, and what it demands.
#[derive(Clone, Copy, Debug, Default)]
pub struct Terms {
    /// Also replace what is newer.
    pub force: bool,
    /// The key that the log inside must be signed with. If there is a present token, its own secrets prove as much.
    pub audit_key: Option<[u8; 32]>,
    pub cluster: Cluster,
    /// When everything is merged: also restore what this cluster may have destroyed before it was founded.
    pub unknown: bool,
}

/// What was restored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restored {
    /// A token was made where none was.
    pub new: bool,
    pub users: u64,
    pub objects: u64,
    /// Objects of the backup that were not restored: others own them now, or nobody is left who could open them. In a
    /// merge also users: officers, and those whose name somebody else has.
    pub left_out: u64,
    pub merged: Merged,
    /// What one user or one key got back in the present token.
    pub returned: Returned,
    pub notices: Notices,
}

/// What a merge into a cluster left as it is there, and what else it did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Merged {
    /// Records that are there as the backup has them.
    pub same: u64,
    /// Records that were older there, and are now as the backup has them.
    pub updated: u64,
    /// Records that are newer there.
    pub newer: u64,
    /// Records that were destroyed there, and stay so.
    pub destroyed: u64,
    /// Records that no member of this cluster wrote: destroyed before it was founded, or from another cluster.
    pub unknown: u64,
    /// Records that were there, and were removed because the backup knows that they were destroyed.
    pub removed: u64,
    /// The cluster's majority did not confirm everything yet. This host has it, and the others will get it.
    pub pending: bool,
}

pub(super) fn note(what: &str, path: &Path, header: &Header, forced: bool) -> Note {
    let note = Note::of(Event::Restore).detail("what", what).detail("file", path.display());
    let note = note.detail("backup_sequence", header.sequence).detail("backup_hash", &header.hash);
    if forced { note.detail("forced", true) } else { note }
}

impl Token {
    /// Restores what a backup holds. Where there is no token, this needs no login. Over a present one, which must be
    /// the same, it needs an officer. It restores all or nothing: after an error, the token is as before. Only a merge
    /// of everything goes in steps, and can be repeated. Errors as for [`contents::read`]; `ActionProhibited` for what
    /// needs `force`, or for another audit key; `ArgumentsBad` when the present token is another one, or when the
    /// backup has no such user or object.
    pub fn restore_backup(
        &self,
        access: Access<'_>,
        path: &Path,
        secrets: &Secrets,
        what: What<'_>,
        terms: Terms,
        watch: &mut dyn FnMut(u64, u64),
    ) -> Result<Restored> {
        let Terms { force, audit_key, cluster, unknown } = terms;
        let from = (path, secrets);
        if !self.is_made() {
            return self.restore_new(from, what, terms, None, watch);
        }
        if audit_key.is_some() && self.audit_key()? != audit_key {
            return Err(other_key());
        }
        let member = self.member_id()?.is_some();
        chosen(cluster, member, member)?;
        match what {
            What::Whole if cluster == Cluster::Merge => self.merge_backup(access, from, unknown, watch),
            // Another program may change the token while the backup is compared with it.
            What::Whole => (0..TRIES)
                .find_map(|_| self.restore_over(access, from, terms, watch).transpose())
                .unwrap_or_else(|| {
                    Err(Error::FunctionFailed.because("the token was changed meanwhile: try again"))
                }),
            _ if cluster == Cluster::New => Err(Error::ArgumentsBad
                .because("a new cluster is made of a whole backup, or on a host without a token")),
            What::User(name) => self.restore_user(access, from, name, force, watch),
            What::Key(_) | What::Version(_) => self.restore_key(access, from, what, force, watch),
        }
    }

    /// Makes a token where there is none, from everything in a backup, as the first member of a cluster of its own.
    /// `name` is this host's, as [`Token::found_cluster`] takes it. This needs no login. Errors as above, and
    /// `ActionProhibited` when there is a token.
    pub fn clone_from_backup(
        &self,
        (path, secrets): (&Path, &Secrets),
        name: &str,
        audit_key: Option<[u8; 32]>,
        watch: &mut dyn FnMut(u64, u64),
    ) -> Result<Restored> {
        members::check_name(name)?;
        if self.is_made() {
            return Err(Error::ActionProhibited.because("there is a token already"));
        }
        let terms = Terms { audit_key, cluster: Cluster::New, ..Terms::default() };
        self.restore_new((path, secrets), What::Whole, terms, Some(name), watch)
    }

    /// Restores everything over the present token. `None` if the token changed meanwhile, and nothing was restored.
    fn restore_over(
        &self,
        access: Access<'_>,
        (path, secrets): (&Path, &Secrets),
        Terms { force, cluster, .. }: Terms,
        watch: &mut dyn FnMut(u64, u64),
    ) -> Result<Option<Restored>> {
        let officer = Self::officer(access, Operation::Backup)?;
        let store = self.store()?;
        // So this process adds nothing to the log after it was compared.
        self.write_repeats();
        let mut comparing = Comparing::new(&store)?;
        let (mut distrusted, log) = (Distrusted::read(&store)?, RotationLog::read(&store)?);
        let take = &mut |reading: &contents::Reading, row: &Row| {
            distrusted.take(&store, reading, row)?;
            comparing.take(reading, row)
        };
        let contents = self.looked_through(&store, path, secrets, watch, take)?;
        chosen(cluster, false, contents.counts.members > 0)?;
        let comparison = comparing.finish(contents.tip)?;
        let objection = comparison.objection();
        let forced = objection.is_some();
        if let Some(why) = objection.filter(|_| !force) {
            return Err(Error::ActionProhibited.because(why));
        }
        let with_log = comparison.takes_backups_log();
        let note = note("whole", path, &contents.header, forced).by(Some(officer.person()));
        let locked_since = LockedSince::read(&store, contents.header.sequence)?;
        let restored = self.write(&store, Durable::AsConfigured, |change| {
            still_good(change, officer)?;
            let member = change.member_id().is_some();
            chosen(cluster, member, member)?;
            let tip = change.tip();
            if !comparison.holds_in(change)? {
                return Ok(None);
            }
            let note = note.detail("over_sequence", tip.sequence).detail("over_hash", hex(&tip.hash));
            let before = Before::read(change, &log)?;
            // This comes before the records are removed: a member's records would be destroyed in the whole cluster.
            change.disband()?;
            change.empty()?;
            if with_log {
                change.empty_lines()?;
            }
            let mut restored = put_all(change, (path, secrets), &contents, with_log, watch)?;
            restored.notices.untrusted = distrusted.apply(change)?;
            locked_since.apply(change, |_| true)?;
            before.reapply(change, cluster, &mut restored)?;
            raise_logout_counters(change, &contents.logouts)?;
            change.enter(note)?;
            Ok(Some(restored))
        })?;
        self.forget_passwords();
        // The restore is done, whatever this returns: the next look at the file sees it, too.
        let _ = self.look(&store);
        Ok(restored)
    }

    /// Reads a backup to its end, and checks that it is of the present token.
    pub(super) fn looked_through(
        &self,
        store: &Store,
        path: &Path,
        secrets: &Secrets,
        watch: &mut dyn FnMut(u64, u64),
        take: &mut dyn FnMut(&contents::Reading, &Row) -> Result<()>,
    ) -> Result<Contents> {
        let contents = contents::read(path, secrets, watch, take)?;
        if !store.is(&contents.identity) {
            return Err(Error::ArgumentsBad.because(format_args!(
                "this backup is of token {}, and the present one is {}: it is never overwritten. Move its file away to \
                 restore the other one, or configure another slot",
                contents.identity.token,
                store.token_id()
            )));
        }
        Ok(contents)
    }

    /// Forgets the passwords that were proved: those of another time may count now.
    pub(super) fn forget_passwords(&self) {
        self.verifiers.write().forget();
        *self.info.write() = None;
    }
}

/// What a restore of the whole token keeps of the present one, or compares with.
struct Before<'a> {
    restrictions: Vec<RecordRow>,
    keys: ActiveVersions<'a>,
    /// Clients and logout counters.
    clients: Vec<RecordRow>,
    locked: Vec<User>,
    objects: Vec<Id>,
}

impl<'a> Before<'a> {
    fn read(change: &Change<'_>, log: &'a RotationLog) -> Result<Before<'a>> {
        Ok(Before {
            restrictions: restrictions::rows(change)?,
            keys: ActiveVersions::read(change, log, None)?,
            clients: client::rows(change)?,
            locked: locked_users(change)?,
            objects: notices::all_objects(change)?,
        })
    }

    /// Call this when the file holds exactly the backup's records.
    fn reapply(mut self, change: &mut Change<'_>, cluster: Cluster, restored: &mut Restored) -> Result<()> {
        self.keys.compare_with(change, &restrictions::rows(change)?)?;
        for row in &self.restrictions {
            restrictions::join(change, row)?;
        }
        let changed = self.keys.record(change, |_| true, restored)?;
        public_objects::add_labels(change, &changed, &mut restored.notices)?;
        restored.notices.dropped = notices::dropped(&self.objects, notices::all_objects(change)?);
        keep_locked(change, &self.locked)?;
        restored.notices.locked = locked_users(change)?.into_iter().map(|user| user.name).collect();
        client::replace(change, &self.clients)?;
        if cluster == Cluster::New {
            clone::leave(change)?;
        }
        let counters = self.clients.iter().filter_map(|row| client::logout_counter(&row.record.header));
        raise_logout_counters(change, &counters.collect::<Vec<_>>())
    }
}

pub(super) fn other_key() -> Error {
    Error::ActionProhibited.because("the audit log is signed with another key than the one that was demanded")
}

/// Checks that somebody chose what becomes of a cluster, if one is concerned: the present token's (`member`), or the
/// one in which the backup was made. `ActionProhibited`, with the choices that there are.
pub(super) fn chosen(cluster: Cluster, member: bool, concerned: bool) -> Result<()> {
    match cluster {
        Cluster::Unsaid if member => Err(Error::ActionProhibited.because(
            "this token is a member of a cluster. --merge: it stays one, and the others get what is missing there; \
             --new-cluster: it leaves, and all of the backup takes its place here, for a cluster of its own",
        )),
        Cluster::Unsaid if concerned => Err(Error::ActionProhibited.because(
            "this backup was made in a cluster. If that goes on, `strongroom cluster join` it and restore with \
             --merge; --new-cluster makes a token that is in none, for a cluster of its own",
        )),
        Cluster::Merge if !member => {
            Err(Error::ActionProhibited.because("there is no member of a cluster here to merge a backup into"))
        }
        _ => Ok(()),
    }
}

/// Drops the requests that officers made at the time of the backup. They may have been withdrawn since, or come from an
/// officer who is gone.
pub(super) fn forget_requests(change: &mut Change<'_>) -> Result<()> {
    for header in change.find(Kind::User, &[Id::NONE], &[request_term()])? {
        if let Some(user) = change.user(header.id)? {
            User { request: None, ..user }.save(change)?;
        }
    }
    Ok(())
}

/// So many objects are stored at once: each page of the file then changes for many of them.
const AT_ONCE: usize = 4096;

/// Stores all records of a backup in an empty token, and with `with_log` its log. `before` is what the first reading of
/// the file found.
pub(super) fn put_all(
    change: &mut Change<'_>,
    (path, secrets): (&Path, &Secrets),
    before: &Contents,
    with_log: bool,
    watch: &mut dyn FnMut(u64, u64),
) -> Result<Restored> {
    let mut objects: Vec<RecordRow> = Vec::new();
    let contents = contents::read(path, secrets, watch, &mut |_, row| match row {
        // The backup's epochs come back, so what was encrypted under them opens, even if another epoch began since.
        Row::Identity(identity) => change.replace_epochs(&identity.ring.epochs),
        Row::Record(row) if row.record.header.kind == Kind::Object => {
            objects.push(row.clone());
            match objects.len() {
                AT_ONCE => change.insert_whole(&std::mem::take(&mut objects).iter().collect::<Vec<_>>()),
                _ => Ok(()),
            }
        }
        Row::Record(row) => change.put_back(row),
        Row::Line(sequence, body) if with_log => change.put_line_back(*sequence, body),
        Row::Line(..) => Ok(()),
    })?;
    change.insert_whole(&objects.iter().collect::<Vec<_>>())?;
    contents.is_still(before)?;
    if !change.is_whole(&contents.identity)? {
        return Err(Error::DeviceError.because("what was restored is not what the backup says"));
    }
    forget_requests(change)?;
    let counts = &contents.counts;
    let (users, objects) = (counts.officers + counts.users, counts.objects());
    Ok(Restored { users, objects, ..Restored::default() })
}
