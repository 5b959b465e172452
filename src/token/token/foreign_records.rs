//! Takes records that were written elsewhere: in a backup, or in a clone of this token.
//!
//! Whoever brings records says only which ones. Here it is decided whether a record is stored: the newer version stays,
//! and what was destroyed stays destroyed, unless an officer names the record. What owners and officers restricted here
//! holds for what comes, too.
//!
//! A user may have other keys here than there: their first own password brought new ones. So the present keys get a link
//! to those of then (`records/earlier_keys.rs`), and the user's next login moves what came to the present ones. With
//! reset policy `keeps`, an officer can make the link. Otherwise the keys of then stay unlinked until the user has tried
//! the password of then once.
//!
//! Two ways do not lead through here. A backup that replaces everything or makes a new file meets no other records
//! (`backup/restore.rs`). The members of a cluster have to decide alike, with nobody logged in (`sync/receive.rs`).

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

/// What became of a record from elsewhere.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Taken {
    /// It is here now.
    Done,
    /// This version was here already.
    Same,
    /// What is here is newer, and stays.
    Newer,
    /// It was destroyed here, and stays so.
    Destroyed,
    Refused(Refusal),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// Another kind of record has this id here.
    OtherKind,
    /// Another user has the name here.
    NameTaken,
    /// The object's owner is not here, or could not open it.
    NoOwner,
}

/// Why a record need not be stored; `None` if it is wanted. `ours` is the one with its id that is here.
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

/// Where records come from, and the users as they are known there.
pub enum Origin<'a> {
    Backup(&'a BTreeMap<Id, User>),
    /// A clone, with its reset key if that is known.
    Clone(&'a BTreeMap<Id, User>, Option<ResetKey>),
}

/// Whether a user opens what was encrypted for them elsewhere.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opens {
    Yes,
    /// After the user has tried the password of then once.
    WithFormerPassword,
    No,
}

/// Takes records in one transaction, for an officer or for the owner of the objects.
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
    /// `distrusted`: the keys that an officer distrusts (`cluster/history.rs`). Restrictions that come along are stored
    /// before.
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

    /// Stores a record if it is wanted here. `by_name`: an officer names it, so it takes the place of whatever is here.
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

    /// Only users who open the object get its data key, and none from whom it was taken away.
    fn take_object(
        &mut self,
        change: &mut Change<'_>,
        row: &RecordRow,
        (by_name, comes_back): (bool, bool),
    ) -> Result<Taken> {
        let (id, owner) = (row.record.header.id, row.record.header.owner);
        // Only an officer who names a key learns that its owner has to try a former password.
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

    /// The user comes under the present reset key, and a reset that was requested elsewhere is dropped.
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
            // What hosts remember of later passwords becomes void.
            user.credential += 1;
            is_changed = true;
        }
        let has_part = matches!(self.policy, ResetPolicy::Quorum { .. }) && user.part != Part::Given;
        if !self.from_backup && user.role == Role::Officer && has_part {
            // The officers of this cluster gave this one no shares yet.
            user.part = Part::Given;
            is_changed = true;
        }
        if is_changed {
            user.save(change)?;
        }
        Ok(Taken::Done)
    }

    /// What the owner said of the key of which this is a version.
    pub fn restrictions_of(&self, change: &Change<'_>, row: &RecordRow) -> Option<&Restrictions> {
        self.said.of(|first| is_version(change, row, first))
    }

    /// Whether the owner took this key away from a user.
    pub fn is_ended(&self, change: &Change<'_>, row: &RecordRow, user: Id) -> bool {
        self.restrictions_of(change, row).is_some_and(|said| said.is_ended(user.0, row.record.header.id.0))
    }

    fn opens(&mut self, change: &mut Change<'_>, id: Id) -> Result<bool> {
        self.link(change, id, false).map(|opens| opens != Opens::No)
    }

    /// Whether an owner opens what was encrypted for them elsewhere. They may still have to try the password of then.
    pub fn owner_opens(&mut self, change: &mut Change<'_>, id: Id) -> Result<Opens> {
        self.link(change, id, true)
    }

    /// Makes the link that a user needs to open what comes.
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
