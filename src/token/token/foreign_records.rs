//! Imports records from a backup or from a clone of this token.
//!
//! Callers only select the records. This module decides whether each is stored: the newer version wins, and a destroyed
//! record stays destroyed unless an officer restores it by name. Restrictions that owners and officers set on this
//! token also apply to imported records.
//!
//! A user's keys may differ between the two tokens, because replacing a temporary password generates new ones. The
//! current keys are then linked to the former ones (`records/earlier_keys.rs`), and the user's next login re-encrypts
//! the imported objects for the current keys. With reset policy `keeps`, an officer can create the link. Otherwise the
//! former keys stay unlinked until the user has entered the former password once.
//!
//! Two paths bypass this module. A full restore, or a restore into a new file, has no existing records to conflict with
//! (`backup/restore.rs`). Cluster members must all reach the same decision with nobody logged in (`receive.rs` in the
//! replication crate).

use crate::store::merge::{Verdict, decide};
use crate::store::{Change, Kind, ReadRecords, RecordRow};
use crate::token::Login;
use crate::token::cluster::reconciliation::inherit;
use crate::token::objects::restrictions::{AllSaid, returned_term};
use crate::token::objects::trusted;
use crate::token::records::object::is_version;
use crate::token::records::resets::Part;
use crate::token::records::token::ReadOwnRecord;
use crate::token::records::user::{ReadUsers, User};
use crate::token::records::user_keys::UserKeys;
use crate::token::resets::reset_key::{ResetKey, rejoin};
use std::collections::{BTreeMap, BTreeSet};
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::config::ResetPolicy;
use strongroom_model::object::restrictions::Restrictions;
use strongroom_model::token::Role;

/// The outcome of importing one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Taken {
    /// The record was stored.
    Done,
    /// This version was already present.
    Same,
    /// The local version is newer, and was kept.
    Newer,
    /// The record was destroyed locally, and stays destroyed.
    Destroyed,
    Refused(Refusal),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// A local record of another kind has the same id.
    OtherKind,
    /// Another local user has the same name.
    NameTaken,
    /// The object's owner does not exist locally, or could not decrypt it.
    NoOwner,
}

/// Returns the reason to skip an incoming record, or `None` if it should be stored. `local` is the existing record with
/// the same id.
pub fn not_wanted(ours: Option<&RecordRow>, theirs: &RecordRow) -> Option<Taken> {
    let is_gone = |row: &RecordRow| row.record.header.kind == Kind::Gone;
    match decide(ours, theirs) {
        Verdict::Theirs => None,
        Verdict::Ours if ours.is_some_and(is_gone) && !is_gone(theirs) => Some(Taken::Destroyed),
        Verdict::Ours if !ours.is_some_and(is_gone) => Some(Taken::Newer),
        Verdict::Same | Verdict::Ours => Some(Taken::Same),
        Verdict::Foreign => Some(Taken::Refused(Refusal::OtherKind)),
    }
}

/// The source of imported records, with the users as recorded at that source.
pub enum Origin<'a> {
    Backup(&'a BTreeMap<Id, User>),
    /// A clone, with its reset key if that is known.
    Clone(&'a BTreeMap<Id, User>, Option<ResetKey>),
}

/// Whether a user can decrypt what was encrypted for them at the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opens {
    Yes,
    /// Only after the user has entered their former password once.
    WithFormerPassword,
    No,
}

/// Imports records within one transaction, on behalf of an officer or the objects' owner.
pub struct ForeignRecords<'a> {
    login: &'a Login,
    policy: ResetPolicy,
    users: &'a BTreeMap<Id, User>,
    from_backup: bool,
    reset_keys: Vec<ResetKey>,
    opens: BTreeMap<Id, Opens>,
    said: AllSaid,
    distrusted: &'a BTreeSet<Id>,
}

impl<'a> ForeignRecords<'a> {
    /// Creates an importer. `distrusted` lists the keys that an officer marked as distrusted (`cluster/history.rs`).
    /// The caller must store any imported restrictions first.
    pub fn new(
        change: &Change<'_>,
        login: &'a Login,
        origin: Origin<'a>,
        distrusted: &'a BTreeSet<Id>,
    ) -> Result<ForeignRecords<'a>> {
        let (users, from_backup, of_clone) = match origin {
            Origin::Backup(users) => (users, true, None),
            Origin::Clone(users, reset_key) => (users, false, reset_key),
        };
        let now = change.user(login.user)?;
        let of_record = |record: &User| {
            let secret = login.take_reset_key(record)?;
            Some(ResetKey { secret, which: record.reset_which })
        };
        let records = now.iter().chain(users.get(&login.user)).filter(|record| !record.reset_key.is_empty());
        let mut reset_keys: Vec<_> = records.filter_map(of_record).chain(of_clone).collect();
        reset_keys.extend(now.iter().flat_map(|now| login.former_reset_keys(now)));
        Ok(ForeignRecords {
            login,
            policy: change.reset_policy()?,
            users,
            from_backup,
            reset_keys,
            opens: BTreeMap::new(),
            said: AllSaid::load(change)?,
            distrusted,
        })
    }

    /// Stores a record unless the local version wins. With `by_name`, an officer requested it explicitly, so it
    /// replaces any local version.
    pub fn take(&mut self, change: &mut Change<'_>, row: &RecordRow, by_name: bool) -> Result<Taken> {
        let ours = change.whole(row.record.header.id)?;
        if let Some(known) = not_wanted(ours.as_ref(), row).filter(|_| !by_name) {
            return Ok(known);
        }
        let comes_back = self.from_backup && (by_name || ours.is_none());
        match row.record.header.kind {
            Kind::Object => self.take_object(change, row, (by_name, comes_back)),
            Kind::User => self.take_user(change, row, ours.as_ref(), (by_name, comes_back)),
            _ => change.adopt(row).map(|()| Taken::Done),
        }
    }

    /// Imports an object. Its data key is kept only for users who can decrypt it and whose access was not revoked.
    fn take_object(
        &mut self,
        change: &mut Change<'_>,
        row: &RecordRow,
        (by_name, comes_back): (bool, bool),
    ) -> Result<Taken> {
        let (id, owner) = (row.record.header.id, row.record.header.owner);
        // Only a restore by name accepts, and reports, a key whose owner must first enter a former password.
        let is_of_use = match owner {
            Id::NONE => true,
            _ if by_name => self.owner_opens(change, owner)? != Opens::No,
            _ => self.opens(change, owner)?,
        };
        if !is_of_use {
            return Ok(Taken::Refused(Refusal::NoOwner));
        }
        let mut keys = Vec::new();
        for (holder, wrapped) in &row.keys {
            if *holder == owner || self.opens(change, *holder)? && !self.is_ended(change, row, *holder) {
                keys.push((*holder, wrapped.clone()));
            }
        }
        let holders: Vec<Id> = keys.iter().map(|(holder, _)| *holder).collect();
        store(change, &RecordRow { keys, ..row.clone() }, by_name)?;
        for holder in holders.into_iter().filter(|_| comes_back) {
            change.add_terms(id, holder, &[returned_term()])?;
        }
        if self.distrusted.contains(&id) {
            trusted::distrust(change, id, owner)?;
        }
        Ok(Taken::Done)
    }

    /// Imports a user. The user is moved to the current reset key, and any reset request from the source is dropped.
    fn take_user(
        &mut self,
        change: &mut Change<'_>,
        row: &RecordRow,
        ours: Option<&RecordRow>,
        (by_name, comes_back): (bool, bool),
    ) -> Result<Taken> {
        let id = row.record.header.id;
        let name = change.opened_user(&row.record)?.name;
        if change.user_named(&name)?.is_some_and(|other| other.header.id != id) {
            return Ok(Taken::Refused(Refusal::NameTaken));
        }
        store(change, row, by_name)?;
        ours.filter(|_| !by_name).map_or(Ok(()), |ours| inherit(change, ours))?;
        let mut user = change.user(id)?.ok_or(Error::GeneralError)?;
        let opens = |reset: &&ResetKey| match user.role {
            Role::User => {
                UserKeys::unwrap_for_reset(&reset.secret, &user.keys_for_reset, user.public).is_ok()
            }
            // An officer of a backup gets the present reset key in any case.
            _ => !self.from_backup && reset.which == user.reset_which,
        };
        let of_then = self.reset_keys.iter().find(opens).map(|reset| &reset.secret);
        let mut is_changed = user.link_by_reset_key(&self.reset_keys)?;
        is_changed |= rejoin(change, self.login, self.policy, of_then, &mut user)?;
        is_changed |= user.request.take().is_some();
        if comes_back {
            // Invalidate the hosts' cached verifiers of later passwords.
            user.credential += 1;
            is_changed = true;
        }
        let has_part = matches!(self.policy, ResetPolicy::Quorum { .. }) && user.part != Part::Given;
        if !self.from_backup && user.role == Role::Officer && has_part {
            // This officer has not yet received any shares from this cluster's officers.
            user.part = Part::Given;
            is_changed = true;
        }
        if is_changed {
            user.save(change)?;
        }
        Ok(Taken::Done)
    }

    /// Returns the owner's restrictions on the key of which this record is a version.
    pub fn restrictions_of(&self, change: &Change<'_>, row: &RecordRow) -> Option<&Restrictions> {
        self.said.of(|first| is_version(change, row, first))
    }

    /// Returns whether the owner revoked a user's access to this key.
    pub fn is_ended(&self, change: &Change<'_>, row: &RecordRow, user: Id) -> bool {
        self.restrictions_of(change, row).is_some_and(|said| said.is_ended(user.0, row.record.header.id.0))
    }

    fn opens(&mut self, change: &mut Change<'_>, id: Id) -> Result<bool> {
        self.link(change, id, false).map(|opens| opens != Opens::No)
    }

    /// Returns whether an owner can decrypt what was encrypted for them at the source, possibly only with a former
    /// password.
    pub fn owner_opens(&mut self, change: &mut Change<'_>, id: Id) -> Result<Opens> {
        self.link(change, id, true)
    }

    /// Links a user's current keys to their keys at the source, so that they can decrypt imported objects.
    fn link(&mut self, change: &mut Change<'_>, id: Id, is_owner: bool) -> Result<Opens> {
        if let Some(known) = self.opens.get(&id) {
            return Ok(*known);
        }
        let opens = match (self.users.get(&id), change.user(id)?) {
            (Some(then), Some(mut now)) if !now.earlier_keys.opens(&now.public, &then.public) => {
                now.earlier_keys.join(&now.public, &then.earlier_keys, then.gives_way());
                now.link_by_reset_key(&self.reset_keys)?;
                let waits = now.earlier_keys.unlinked.iter().any(|keys| keys.public == then.public);
                let opens = match now.earlier_keys.opens(&now.public, &then.public) {
                    true => Opens::Yes,
                    false if waits && is_owner => Opens::WithFormerPassword,
                    false => Opens::No,
                };
                if opens != Opens::No {
                    now.save(change)?;
                }
                opens
            }
            (Some(_), Some(_)) => Opens::Yes,
            _ => Opens::No,
        };
        self.opens.insert(id, opens);
        Ok(opens)
    }
}

fn store(change: &mut Change<'_>, row: &RecordRow, by_name: bool) -> Result<()> {
    if by_name { change.bring_back(row) } else { change.adopt(row) }
}
