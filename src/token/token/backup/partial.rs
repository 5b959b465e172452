//! Partial restores: one user into the current token, or all or part of a backup onto a host that has no token.

use super::active_versions::{ActiveVersions, RotationLog};
use super::contents::{self, Contents};
use super::recipients::Secrets;
use super::restore::{Restored, Terms, What, chosen, forget_requests, note, other_key, put_all};
use super::revocations::{Distrusted, LockedSince, keep_locked, locked_users, raise_logout_counters};
use super::versions::{Sought, Wanted};
use super::{notices, public_objects};
use crate::store::{BodyKey, Change, Check, Kind, ReadRecords, RecordRow, Row, Store};
use crate::token::cluster::clone;
use crate::token::foreign_records::{ForeignRecords, Origin, Taken};
use crate::token::objects::restrictions;
use crate::token::objects::sharing::{shared_term, take_all};
use crate::token::policy::Operation;
use crate::token::records::login::still_good;
use crate::token::records::object::whose;
use crate::token::records::token::ReadOwnRecord;
use crate::token::records::user::{ReadUsers, User};
use crate::token::transaction::Durable;
use crate::token::{Access, Token};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::token::Role;

fn no_user(name: &str) -> Error {
    Error::ArgumentsBad.because(format_args!("the backup has no user {name}"))
}

/// One user's records, collected from a backup.
struct Gathered {
    contents: Contents,
    /// The user's own record.
    user: Option<RecordRow>,
    /// The user's objects.
    objects: Vec<RecordRow>,
    /// Other users' objects that are shared with the user.
    shared: Vec<RecordRow>,
    /// The restrictions records of all keys.
    said: Vec<RecordRow>,
    distrusted: Distrusted,
}

impl Token {
    fn gather(
        &self,
        store: &Store,
        (path, secrets): (&Path, &Secrets),
        name: &str,
        watch: &mut dyn FnMut(u64, u64),
    ) -> Result<Gathered> {
        let (mut user, mut objects, mut shared, mut said) = (None, Vec::new(), Vec::new(), Vec::new());
        let mut distrusted = Distrusted::read(store)?;
        let contents = self.looked_through(store, path, secrets, watch, &mut |reading, row| {
            distrusted.take(store, reading, row)?;
            let Row::Record(row) = row else { return Ok(()) };
            let id = row.record.header.id;
            let here = || store.sealed_here(row, |record| reading.check.open(record));
            match row.record.header.kind {
                Kind::User if reading.people.get(&id).is_some_and(|user| user.name == name) => {
                    user = Some(here()?);
                }
                Kind::Object if restrictions::is_record(id) => said.push(row.clone()),
                Kind::Object => {
                    let Some(user) = user.as_ref().map(|user: &RecordRow| user.record.header.id) else {
                        return Ok(());
                    };
                    if whose(&row.record, |record| reading.check.open(record))? == user {
                        objects.push(here()?);
                    } else if row.keys.iter().any(|(holder, _)| *holder == user) {
                        shared.push(row.clone());
                    }
                }
                _ => {}
            }
            Ok(())
        })?;
        Ok(Gathered { contents, user, objects, shared, said, distrusted })
    }

    /// Restores a deleted user. With `force`, replaces an existing user and all their objects with those in the backup.
    pub(super) fn restore_user(
        &self,
        access: Access<'_>,
        from: (&Path, &Secrets),
        name: &str,
        force: bool,
        watch: &mut dyn FnMut(u64, u64),
    ) -> Result<Restored> {
        let officer = Self::officer(access, Operation::Backup)?;
        let store = self.store()?;
        let gathered = self.gather(&store, from, name, watch)?;
        let row = gathered.user.as_ref().ok_or_else(|| no_user(name))?;
        let user = gathered.contents.people.get(&row.record.header.id).ok_or_else(|| no_user(name))?;
        let (policy, log) = (store.reset_policy()?, RotationLog::read(&store)?);
        let mut restored = Restored::default();
        let locked_since = LockedSince::read(&store, gathered.contents.header.sequence)?;
        let written = self.write(&store, Durable::AsConfigured, |change| {
            still_good(change, officer)?;
            let id = user.header.id;
            if user.role != Role::User {
                return Err(Error::ActionProhibited.because(format_args!(
                    "{name} is an officer, who owns no objects, and whose shares for other users' resets are out \
                     of date: create the officer again"
                )));
            }
            let present = change.user(id)?.is_some();
            if present && !force {
                return Err(Error::ActionProhibited.because(format_args!(
                    "{name} already exists: force replaces the user and all their objects with those in the \
                     backup"
                )));
            }
            let locked = locked_users(change)?;
            let mut keys = ActiveVersions::read(change, &log, None)?;
            keys.compare_with(change, &gathered.said)?;
            let gone = if present { take_all(change, id)? } else { Vec::new() };
            restrictions::join_those_of(change, &gathered.said, gathered.objects.iter())?;
            let origin = Origin::Backup(&gathered.contents.people);
            let mut foreign = ForeignRecords::new(change, officer, origin, &gathered.distrusted.0)?;
            if let Taken::Refused(_) = foreign.take(change, row, true)? {
                return Err(Error::ActionProhibited
                    .because(format_args!("another user named {name} now exists: delete that one first")));
            }
            let own;
            (restored, own) = gathered.put_objects(change, &mut foreign, user, force)?;
            let changed = keys.record(change, |id| own.contains(&id), &mut restored)?;
            public_objects::follow(change, from, &gathered.contents, &changed)?;
            public_objects::add_labels(change, &changed, &mut restored.notices)?;
            restored.notices.untrusted = gathered.distrusted.among(&own);
            restored.notices.dropped = notices::dropped(&gone, own);
            keep_locked(change, &locked)?;
            locked_since.apply(change, |user| user == id)?;
            restored.notices.locked.extend(change.user(id)?.filter(User::is_barred).map(|user| user.name));
            raise_logout_counters(change, &gathered.contents.logouts)?;
            restored.returned.add_user(change, id, policy)?;
            let note = note("user", from.0, &gathered.contents.header, present).user(user.person());
            let note = gathered.objects.iter().fold(note, |note, row| note.object(row.record.header.id));
            let note = if gone.is_empty() { note } else { note.detail("replaced", gone.len()) };
            change.audit(Some(officer), note)
        });
        restored.merged.pending = is_pending(written)?;
        self.forget_passwords();
        let _ = self.look(&store);
        Ok(restored)
    }

    /// Creates a token on a host that has none. It gets the whole backup, or only the officers plus one user, or the
    /// officers plus one object and its owner. With `name`, this host becomes the first member of a new cluster under
    /// that name.
    pub(super) fn restore_new(
        &self,
        (path, secrets): (&Path, &Secrets),
        what: What<'_>,
        Terms { audit_key, cluster, .. }: Terms,
        name: Option<&str>,
        watch: &mut dyn FnMut(u64, u64),
    ) -> Result<Restored> {
        let mut sought = match what {
            What::Key(id) | What::Version(id) => Some(Sought::new(id)),
            What::Whole | What::User(_) => None,
        };
        let contents = contents::read(path, secrets, watch, &mut |_, row| {
            sought.iter_mut().for_each(|sought| sought.take(row));
            Ok(())
        })?;
        chosen(cluster, false, contents.counts.members > 0)?;
        // This check also covers the second pass, which must find the same state digest, and so the same key.
        if audit_key.is_some() && contents.audit_key != audit_key {
            return Err(other_key());
        }
        let part = |owner, objects| Part { people: kept_people(&contents, owner), owner, objects };
        let (word, part) = match (what, sought) {
            (What::User(name), _) => {
                let owner = contents.named(name).ok_or_else(|| no_user(name))?.header.id;
                ("user", Some(part(owner, None)))
            }
            (_, Some(sought)) => {
                // There is no audit log yet in which to look up a first version that is missing from the backup.
                let (series, row) = sought.series(&contents, || Ok(BTreeSet::new()))?;
                let check = Check::new(&contents.identity)?;
                let owner = whose(&row.record, |record| check.open(record))?;
                let objects =
                    if let What::Version(id) = what { Wanted::One(id) } else { Wanted::Versions(series) };
                ("key", Some(part(owner, Some(objects))))
            }
            (_, None) => ("whole", None),
        };
        let mut restored = Restored::default();
        let note = note(word, path, &contents.header, false);
        let store = Store::restore(&self.config, &contents.identity, |change| {
            restored = match &part {
                None => put_all(change, (path, secrets), &contents, true, watch)?,
                Some(part) => {
                    let (put, again) = put_some(change, (path, secrets), part, watch)?;
                    again.is_still(&contents)?;
                    forget_requests(change)?;
                    put
                }
            };
            change.enter(note)?;
            clone::leave(change)?;
            raise_logout_counters(change, &contents.logouts)?;
            // No active version changes here, but a key may have none.
            let log = RotationLog::default();
            let mut keys = ActiveVersions::read(change, &log, None)?;
            keys.compare_with(change, &restrictions::rows(change)?)?;
            keys.record(change, |_| true, &mut restored)?;
            restored.notices.locked = locked_users(change)?.into_iter().map(|user| user.name).collect();
            name.map_or(Ok(()), |name| clone::founded(change, name))
        })?;
        self.replace_store(Some(Arc::new(store)));
        Ok(Restored { new: true, ..restored })
    }
}

/// Returns the ids of all officers, plus `user_id`.
fn kept_people(contents: &Contents, one: Id) -> BTreeSet<Id> {
    let people = contents.people.values();
    let kept = people.filter(|user| user.role == Role::Officer || user.header.id == one);
    kept.map(|user| user.header.id).collect()
}

/// The accounts and objects selected for a partial restore.
struct Part {
    people: BTreeSet<Id>,
    /// The selected crypto user. All other selected accounts are officers.
    owner: Id,
    /// The selected objects, or `None` for all of the owner's.
    objects: Option<Wanted>,
}

/// Stores the selected part of a backup, along with the token record and the audit log.
fn put_some(
    change: &mut Change<'_>,
    (path, secrets): (&Path, &Secrets),
    Part { people, owner, objects }: &Part,
    watch: &mut dyn FnMut(u64, u64),
) -> Result<(Restored, Contents)> {
    let mut restored = Restored::default();
    let contents = contents::read(path, secrets, watch, &mut |reading, row| {
        let row = match row {
            Row::Identity(_) => return Ok(()),
            Row::Line(sequence, body) => return change.put_line_back(*sequence, body),
            Row::Record(row) => row,
        };
        let id = row.record.header.id;
        match row.record.header.kind {
            Kind::Token => change.put_back(row),
            Kind::Object if restrictions::is_record(id) => change.put_back(row),
            Kind::User if people.contains(&id) => {
                restored.users += 1;
                change.put_back(row)
            }
            Kind::Object
                if match objects {
                    Some(wanted) => wanted.has(&reading.check, row),
                    None => whose(&row.record, |record| reading.check.open(record))? == *owner,
                } =>
            {
                restored.objects += 1;
                let keys = row.keys.iter().filter(|(holder, _)| people.contains(holder));
                change.put_back(&RecordRow { keys: keys.cloned().collect(), ..row.clone() })
            }
            Kind::User | Kind::Object | Kind::Gone | Kind::Member | Kind::Epoch => Ok(()),
        }
    })?;
    Ok((restored, contents))
}

/// Returns whether the write committed locally but was not confirmed by the cluster's majority in time. A restore does
/// not treat this as a failure.
pub(super) fn is_pending(written: Result<()>) -> Result<bool> {
    match written {
        Err(Error::Pending) => Ok(true),
        other => other.map(|()| false),
    }
}

impl Gathered {
    /// Restores a user's objects, except those that now have a different owner. Also restores the user's access to
    /// shared objects whose data key has not changed since the backup. Returns the totals, and the ids of the restored
    /// objects that the user owns.
    fn put_objects(
        &self,
        change: &mut Change<'_>,
        foreign: &mut ForeignRecords<'_>,
        user: &User,
        force: bool,
    ) -> Result<(Restored, BTreeSet<Id>)> {
        let (mut restored, mut own) = (Restored { users: 1, ..Restored::default() }, BTreeSet::new());
        for row in &self.objects {
            let id = row.record.header.id;
            if let Some(present) = change.load(Kind::Object, id)? {
                let public = row.record.header.owner == Id::NONE && present.header.owner == Id::NONE;
                let his = public
                    && whose(&present, |record| change.open_body(record, BodyKey::Seal))? == user.header.id;
                if !(his && force) {
                    // A public object of this user that still exists is not missing.
                    restored.left_out += u64::from(!his);
                    continue;
                }
            }
            foreign.take(change, row, true)?;
            own.insert(id);
            let said = foreign.restrictions_of(change, row);
            restored.returned.add(change, (id, said), None)?;
            restored.objects += 1;
        }
        let me = user.header.id;
        for row in &self.shared {
            let (id, owner) = (row.record.header.id, row.record.header.owner);
            let now = change.load(Kind::Object, id)?;
            let same_owner = now.as_ref().is_some_and(|now| now.header.owner == owner);
            let wrapped =
                |holder: Id| row.keys.iter().find(|(of, _)| *of == holder).map(|(_, key)| key.clone());
            let same_key = same_owner && change.load_key(id, owner)? == wrapped(owner);
            match wrapped(me).filter(|_| same_key && !foreign.is_ended(change, row, me)) {
                Some(key) => {
                    change.put_key(id, me, &key)?;
                    // The backup's index terms would be stale if the owner has changed the object since. Until the
                    // owner next writes it, the grantee can find it by listing shared objects, but not by attribute.
                    if now.as_ref() == Some(&row.record) {
                        change.put_terms_back(id, &row.terms)?;
                    } else {
                        change.add_terms(id, me, &[shared_term()])?;
                    }
                    if change.member_id().is_some() {
                        change.next_version(id)?;
                    }
                    let said = foreign.restrictions_of(change, row);
                    restored.returned.add(change, (id, said), Some(&[me]))?;
                    restored.objects += 1;
                }
                None => restored.left_out += 1,
            }
        }
        Ok((restored, own))
    }
}
