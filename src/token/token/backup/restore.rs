//! Restores a full backup, either onto a host without a token or over the same token.
//!
//! When restoring over an existing token, its audit log is kept and the restore is appended, so no history is lost. The
//! backup's log replaces it only if nothing but logins and restores would be lost. That happens when the token was
//! previously rolled back to an older file copy or an older backup.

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
    /// The key or other object with this id, including all versions of the key.
    Key(Id),
    /// A single object, without the key's other versions.
    Version(Id),
}

/// How a restore treats cluster membership. The caller must choose if the token or the backup belongs to a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Cluster {
    /// No choice was made.
    #[default]
    Unsaid,
    /// The token stays a member, and the restored records replicate to the other members.
    Merge,
    /// The restored token is in no cluster, so it can found or join a new one.
    New,
}

/// Options for a restore.
#[derive(Clone, Copy, Debug, Default)]
pub struct Terms {
    /// Overwrite newer data too.
    pub force: bool,
    /// The key with which the backup's audit log must be signed. For an existing token, matching token secrets prove
    /// the same.
    pub audit_key: Option<[u8; 32]>,
    pub cluster: Cluster,
    /// In a full merge, also restore records that may have been destroyed before the cluster was founded.
    pub unknown: bool,
}

/// The result of a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restored {
    /// Whether the restore created the token.
    pub new: bool,
    pub users: u64,
    pub objects: u64,
    /// Number of objects not restored because they now have a different owner, or no remaining user could decrypt them.
    /// A merge also counts skipped users: officers, and users whose name is now taken.
    pub left_out: u64,
    pub merged: Merged,
    /// Details of what a single-user or single-key restore brought back into an existing token.
    pub returned: Returned,
    pub notices: Notices,
}

/// Record counts from merging a backup into a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Merged {
    /// Records that were already identical to the backup's.
    pub same: u64,
    /// Records that were older in the cluster, and were updated from the backup.
    pub updated: u64,
    /// Records that are newer in the cluster, and were kept.
    pub newer: u64,
    /// Records that were destroyed in the cluster, and stay destroyed.
    pub destroyed: u64,
    /// Records that no member of this cluster wrote: destroyed before it was founded, or from another cluster.
    pub unknown: u64,
    /// Records that were removed because the backup has a tombstone for them.
    pub removed: u64,
    /// Whether some changes are not yet confirmed by the cluster's majority. They are stored locally and will
    /// replicate.
    pub pending: bool,
}

pub(super) fn note(what: &str, path: &Path, header: &Header, forced: bool) -> Note {
    let note = Note::of(Event::Restore).detail("what", what).detail("file", path.display());
    let note = note.detail("backup_sequence", header.sequence).detail("backup_hash", &header.hash);
    if forced { note.detail("forced", true) } else { note }
}

impl Token {
    /// Restores a backup. On a host without a token this needs no login. An existing token must be the backup's token,
    /// and an officer must be logged in.
    ///
    /// The restore is atomic, except for a full merge, which runs in batches and can be repeated.
    ///
    /// Fails as [`contents::read`] does; with `ActionProhibited` if `force` is needed or the audit key differs; and
    /// with `ArgumentsBad` if the existing token is a different one, or the backup has no such user or object.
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
            // Retry, because another process may change the token while the backup is being compared with it.
            What::Whole => (0..TRIES)
                .find_map(|_| self.restore_over(access, from, terms, watch).transpose())
                .unwrap_or_else(|| {
                    Err(Error::FunctionFailed.because("the token was changed meanwhile: try again"))
                }),
            _ if cluster == Cluster::New => Err(Error::ArgumentsBad
                .because("a new cluster can only be created from a whole backup, or on a host without a token")),
            What::User(name) => self.restore_user(access, from, name, force, watch),
            What::Key(_) | What::Version(_) => self.restore_key(access, from, what, force, watch),
        }
    }

    /// Creates a token from a full backup, as the first member of a new cluster. `name` is this host's member name, as
    /// for [`Token::found_cluster`]. Requires no login. Fails like `restore_backup`, and with `ActionProhibited` if a
    /// token already exists.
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

    /// Restores a full backup over the existing token. Returns `None`, with nothing restored, if the token changed
    /// concurrently.
    fn restore_over(
        &self,
        access: Access<'_>,
        (path, secrets): (&Path, &Secrets),
        Terms { force, cluster, .. }: Terms,
        watch: &mut dyn FnMut(u64, u64),
    ) -> Result<Option<Restored>> {
        let officer = Self::officer(access, Operation::Backup)?;
        let store = self.store()?;
        // Flush aggregated audit events now, so that this process appends nothing after the comparison.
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
            // Leave the cluster first: otherwise removing the records would destroy them on every member.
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
        // The restore has committed, so ignore errors: the next check for changes picks it up.
        let _ = self.look(&store);
        Ok(restored)
    }

    /// Reads and verifies an entire backup, and checks that it belongs to this token.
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
                "this backup is of token {}, but the current token is {}: it is never overwritten. Move its file \
                 away to restore the other one, or configure another slot",
                contents.identity.token,
                store.token_id()
            )));
        }
        Ok(contents)
    }

    /// Clears the cached password verifiers, since the restore may have brought back older passwords.
    pub(super) fn forget_passwords(&self) {
        self.verifiers.write().forget();
        *self.info.write() = None;
    }
}

/// The state of the existing token that a full restore preserves or compares against.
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

    /// Reapplies the preserved state. Call this when the file holds exactly the backup's records.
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
    Error::ActionProhibited.because("the audit log is signed with a different key than the one required")
}

/// Checks that the cluster mode is valid, and was chosen if a cluster is involved: the token's (`member`), or the one
/// in which the backup was made. Fails with `ActionProhibited` and a message that lists the choices.
pub(super) fn chosen(cluster: Cluster, member: bool, concerned: bool) -> Result<()> {
    match cluster {
        Cluster::Unsaid if member => Err(Error::ActionProhibited.because(
            "this token is a member of a cluster. With --merge, it stays a member, and the others receive what \
             they are missing; with --new-cluster, it leaves, and the whole backup replaces it here, to start a \
             cluster of its own",
        )),
        Cluster::Unsaid if concerned => Err(Error::ActionProhibited.because(
            "this backup was made in a cluster. If that cluster still exists, `strongroom cluster join` it and \
             restore with --merge; --new-cluster creates a standalone token, to start a cluster of its own",
        )),
        Cluster::Merge if !member => {
            Err(Error::ActionProhibited.because("there is no member of a cluster here to merge a backup into"))
        }
        _ => Ok(()),
    }
}

/// Drops officers' requests that were pending at the time of the backup. They may have been withdrawn since, or come
/// from a deleted officer.
pub(super) fn forget_requests(change: &mut Change<'_>) -> Result<()> {
    for header in change.find(Kind::User, &[Id::NONE], &[request_term()])? {
        if let Some(user) = change.user(header.id)? {
            User { request: None, ..user }.save(change)?;
        }
    }
    Ok(())
}

/// Objects are inserted in batches of this size, so that each database page is updated for many objects at once.
const AT_ONCE: usize = 4096;

/// Stores all of a backup's records in an empty token, and its audit log if `with_log` is set. `before` is the result
/// of the first pass.
pub(super) fn put_all(
    change: &mut Change<'_>,
    (path, secrets): (&Path, &Secrets),
    before: &Contents,
    with_log: bool,
    watch: &mut dyn FnMut(u64, u64),
) -> Result<Restored> {
    let mut objects: Vec<RecordRow> = Vec::new();
    let contents = contents::read(path, secrets, watch, &mut |_, row| match row {
        // Restore the backup's epochs, so that data encrypted under them can be decrypted even if a new epoch has begun
        // since.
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
        return Err(Error::DeviceError.because("the restored data does not match the backup"));
    }
    forget_requests(change)?;
    let counts = &contents.counts;
    let (users, objects) = (counts.officers + counts.users, counts.objects());
    Ok(Restored { users, objects, ..Restored::default() })
}
