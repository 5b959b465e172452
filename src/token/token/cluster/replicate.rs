//! Copies keys and users to a *clone*: another token with the same id and secrets. Its cluster was made from this one
//! or from a backup, and goes its own way since. The files of both tokens are on this host; the clone's other members
//! get the copies from there.
//!
//! A record is copied as it lies in the file. So a private key stays encrypted, and keeps its id, its owner and its
//! sharers. These users must exist there. If some have other keys there, since a new password, the object's data key is
//! encrypted for these. `store::merge` decides which of two versions stays, as between hosts: nothing newer is
//! overwritten. What was destroyed in another cluster stays destroyed; a token alone does not remember it.

mod belongings;

pub use belongings::{Belonging, BelongingOutcome};

use crate::audit::{Event, Note};
use crate::store::{BodyKey, Change, Kind, ReadRecords, RecordRow, Store, real_path};
use crate::token::cluster::history::{distrusted, rotated};
use crate::token::foreign_records::{ForeignRecords, Origin, Taken, not_wanted};
use crate::token::objects::restrictions;
use crate::token::objects::rotation::undecrypted::series_of;
use crate::token::policy::{self, Operation};
use crate::token::records::login::{open_data_key, still_good};
use crate::token::records::object::{series_term, whose};
use crate::token::records::token::ReadOwnRecord;
use crate::token::records::user::{ReadUsers, User, nobody};
use crate::token::records::{host, user_keys};
use crate::token::resets::reset_key::{ResetKey, reset_key};
use crate::token::transaction::Durable;
use crate::token::{Access, Login, Token};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::Id;
use strongroom_model::config::ResetPolicy;
use strongroom_model::object::Object;
use strongroom_model::token::{Handle, Role};

impl Taken {
    /// The error if nothing else was to be copied.
    fn refusal(self) -> Option<Error> {
        match self {
            Taken::Newer => Some(refused("what is there of it is newer, and stays")),
            Taken::Destroyed => Some(refused(
                "it was destroyed there, and stays so: `strongroom backup restore --merge` there brings it back by name",
            )),
            Taken::Done | Taken::Same | Taken::Refused(_) => None,
        }
    }
}

fn refused(why: impl std::fmt::Display) -> Error {
    Error::ActionProhibited.because(why)
}

fn no_object(id: Id) -> Error {
    Error::ArgumentsBad.because(format_args!("there is no object {id}"))
}

fn holders(row: &RecordRow) -> impl Iterator<Item = Id> {
    row.keys.iter().map(|(holder, _)| *holder)
}

/// Two tokens, and who is logged in at each.
struct Way<'a> {
    to: &'a Token,
    from: (Arc<Store>, &'a Arc<Login>),
    there: (Arc<Store>, &'a Arc<Login>),
}

/// An object on its way, as it will lie in the other file.
struct Copied {
    row: RecordRow,
    /// Who has it, as they are there.
    holders: Vec<User>,
    result: Taken,
}

impl Token {
    /// Copies keys that the caller sees to another token: see [`Token::replicate_records`].
    pub fn replicate(
        &self,
        access: Access<'_>,
        handles: &[Handle],
        to: &Token,
        there: Access<'_>,
    ) -> Result<Vec<Taken>> {
        let id = |handle: &Handle| {
            let (found, _) = self.resolve_for(access, Operation::Replicate, *handle)?;
            let found = found.ok_or_else(|| refused("a session's object lives in its session only"))?;
            Ok(found.header.id)
        };
        let ids = handles.iter().map(id).collect::<Result<Vec<_>>>()?;
        self.replicate_records(access, &ids, to, there)
    }

    /// The versions of a key that an officer names by its id, or the object itself. `ArgumentsBad`: there is none.
    pub fn versions_of_record(&self, access: Access<'_>, id: Id) -> Result<Vec<Id>> {
        policy::may_to_record(access, Operation::Replicate, Id::NONE, true)?;
        let store = self.store()?;
        let row = store.whole(id)?.filter(|row| row.record.header.kind == Kind::Object);
        let row = row.ok_or_else(|| no_object(id))?;
        let owner = row.record.header.owner;
        let is_first = |first: &Id| store.row_has_term(&row, owner, &series_term(*first));
        let first = match series_of(&store, &row)? {
            Some(first) => first,
            None => rotated(&store)?.into_iter().find(is_first).unwrap_or(id),
        };
        let mut versions = store.ids(Kind::Object, &[owner], &[series_term(first)])?;
        if !versions.contains(&id) {
            versions.push(id);
        }
        Ok(versions)
    }

    /// Copies objects to another token, by their ids. What is newer there stays; if nothing else was to be copied, it is an error. Their owner may do so, or an officer; they must be
    /// logged in here (`access`) and there. `ActionProhibited`: the tokens have different root secrets; the owner or a
    /// sharer is missing there, or has other keys there, and the caller cannot open the object for them; or the object
    /// there is newer or was destroyed. `ArgumentsBad`: there is no such object.
    pub fn replicate_records(
        &self,
        access: Access<'_>,
        ids: &[Id],
        to: &Token,
        there: Access<'_>,
    ) -> Result<Vec<Taken>> {
        let way = self.way(access, to, there)?;
        let copies =
            ids.iter().map(|id| self.copy_of(&way, access, there, *id)).collect::<Result<Vec<_>>>()?;
        let new: Vec<_> = copies.iter().filter(|copied| copied.result == Taken::Done).collect();
        if new.is_empty()
            && let Some(refusal) = copies.iter().find_map(|copied| copied.result.refusal())
        {
            return Err(refusal);
        }
        if !new.is_empty() {
            let note = |event, copied: &Copied| Note::of(event).object(copied.row.record.header.id);
            let origin = self.origin_of(&way.from.0)?;
            let (distrusted, said) = (distrusted(&way.there.0)?, restrictions::rows(&*way.from.0)?);
            let users = new.iter().flat_map(|copied| &copied.holders);
            let users = users.map(|user| (user.header.id, user.clone())).collect();
            self.tell(&way, new.iter().map(|copied| note(Event::ReplicatedOut, copied)))?;
            to.write(&way.there.0, Durable::AsConfigured, |change| {
                still_good(change, way.there.1)?;
                restrictions::join_those_of(change, &said, copies.iter().map(|copied| &copied.row))?;
                let mut foreign =
                    ForeignRecords::new(change, way.there.1, Origin::Clone(&users, None), &distrusted)?;
                for copied in &new {
                    if let Taken::Refused(_) = foreign.take(change, &copied.row, false)? {
                        return Err(refused(
                            "somebody who has the key was changed there meanwhile: try again",
                        ));
                    }
                    let came = note(Event::ReplicatedIn, copied).detail("from", &origin);
                    change.audit(Some(way.there.1), came)?;
                }
                Ok(())
            })?;
        }
        Ok(copies.iter().map(|copied| copied.result).collect())
    }

    /// An object as it will lie in the other file, if the caller may copy it.
    fn copy_of(&self, way: &Way<'_>, access: Access<'_>, there: Access<'_>, id: Id) -> Result<Copied> {
        let row = way.from.0.whole(id)?.filter(|row| row.record.header.kind == Kind::Object);
        let row = row.ok_or_else(|| no_object(id))?;
        let owner = whose(&row.record, |record| way.from.0.open_body(record, BodyKey::Seal))?;
        let mut row = way.sealed_there(&row)?;
        let private = row.record.header.owner != Id::NONE;
        for access in [access, there] {
            policy::may_to_record(access, Operation::Replicate, owner, private)?;
        }
        let present = way.there.0.whole(id)?;
        if let Some(present) = present.as_ref().filter(|row| row.record.header.kind == Kind::Object) {
            // By now, the object may belong to somebody else there.
            let owner = whose(&present.record, |record| way.there.0.open_body(record, BodyKey::Seal))?;
            let private = present.record.header.owner != Id::NONE;
            policy::may_to_record(there, Operation::Replicate, owner, private)?;
        }
        let holders = self.holders_there(way, &mut row, owner)?;
        way.opens(&row)?;
        let result = way.verdict(present.as_ref(), &row)?;
        Ok(Copied { row, holders, result })
    }

    /// Copies a user, with the password, to another token. An officer may do so, logged in here and there. The user's
    /// objects are copied separately. `ActionProhibited`: as for objects; or another user has the name there; or the
    /// user has other keys there, for which something is encrypted. `ArgumentsBad`: there is no such user.
    pub fn replicate_user(
        &self,
        access: Access<'_>,
        name: &str,
        to: &Token,
        there: Access<'_>,
    ) -> Result<Taken> {
        let officer = Self::officer(access, Operation::ManageUsers)?;
        Self::officer(there, Operation::ManageUsers)?;
        let way = self.way(access, to, there)?;
        let user = way.from.0.user_named(name)?.ok_or_else(|| nobody(name))?;
        let id = user.header.id;
        let row = way.sealed_there(&way.from.0.whole(id)?.ok_or_else(|| nobody(name))?)?;
        let present = way.there.0.whole(id)?;
        // The record there may differ from this one, because it was adapted when it first came.
        let verdict = way.verdict(present.as_ref(), &row)?;
        if let Some(refusal) = verdict.refusal() {
            return Err(refusal);
        }
        if verdict == Taken::Same {
            return Ok(Taken::Same);
        }
        let policy = way.from.0.reset_policy()?;
        if way.there.0.reset_policy()? != policy {
            return Err(refused("the tokens have different reset policies"));
        }
        let note = |event| Note::of(event).user(user.person());
        let came = note(Event::ReplicatedIn).detail("from", self.origin_of(&way.from.0)?);
        let reset = self.tell_of_user(&way, officer, policy, note(Event::ReplicatedOut))?;
        to.write(&way.there.0, Durable::AsConfigured, |change| {
            still_good(change, way.there.1)?;
            let before = change.user(id)?;
            let (users, distrusted) = (BTreeMap::new(), BTreeSet::new());
            let origin = Origin::Clone(&users, reset);
            match ForeignRecords::new(change, way.there.1, origin, &distrusted)?.take(change, &row, false)? {
                Taken::Done => {
                    before.map_or(Ok(()), |before| opens_all_of(change, &before))?;
                    change.audit(Some(way.there.1), came)
                }
                Taken::Refused(_) => Err(refused(format_args!("there is another user {} there", user.name))),
                Taken::Same | Taken::Newer | Taken::Destroyed => Ok(()),
            }
        })?;
        to.verifiers.write().forget();
        Ok(Taken::Done)
    }

    fn way<'a>(&self, access: Access<'a>, to: &'a Token, there: Access<'a>) -> Result<Way<'a>> {
        let login = |access: Access<'a>| access.login.ok_or(Error::UserNotLoggedIn);
        let (from_store, there_store) = (self.store()?, to.store()?);
        let path = |token: &Token| real_path(token.path()).unwrap_or_else(|_| token.path().to_owned());
        if path(self) == path(to) {
            return Err(refused("from a token to itself nothing is replicated"));
        }
        if !there_store.is_clone_of(&from_store) {
            return Err(refused(
                "the tokens have different root secrets: neither opens what the other encrypted. Only clones of \
                 one token replicate (`strongroom cluster clone`)",
            ));
        }
        Ok(Way { to, from: (from_store, login(access)?), there: (there_store, login(there)?) })
    }

    /// The users who hold a copy of the data key, or own a public object, as they are there. All of them must
    /// exist there. For those who have other keys there, the data key is encrypted anew.
    fn holders_there(&self, way: &Way<'_>, row: &mut RecordRow, owner: Id) -> Result<Vec<User>> {
        let (id, private) = (row.record.header.id, row.record.header.owner != Id::NONE);
        let public_owner = Some(owner).filter(|owner| !private && *owner != Id::NONE);
        let holders: Vec<Id> = row.keys.iter().map(|(holder, _)| *holder).chain(public_owner).collect();
        let (mut there, mut missing, mut data_key) = (Vec::new(), Vec::new(), None);
        for holder in holders {
            // A user who was deleted here can open it neither here nor there.
            let Some(here) = way.from.0.user(holder)? else { continue };
            let Some(now) = way.there.0.user(holder)? else {
                missing.push(here.name);
                continue;
            };
            let public = now.public;
            there.push(now);
            if !private || public == here.public {
                continue;
            }
            if data_key.is_none() {
                data_key = self.data_key(way, row, owner)?;
            }
            let Some(data_key) = &data_key else {
                return Err(refused(format_args!(
                    "{} has other keys there since a new password, and this officer cannot open the object for them: its \
                     owner can take it there",
                    here.name
                )));
            };
            let given = user_keys::give_data_key(&public, id, holder, data_key)?;
            row.keys.iter_mut().filter(|(of, _)| *of == holder).for_each(|(_, key)| key.clone_from(&given));
        }
        match &missing[..] {
            [] => Ok(there),
            [first, ..] => Err(refused(format_args!(
                "{} must be there first, who own or use it: `strongroom user replicate {first} --to-slot NUMBER`",
                missing.join(", ")
            ))),
        }
    }

    /// The data key of a private object, if the person who is logged in here has it. With reset policy `keeps`, an officer
    /// opens it with the owner's keys.
    fn data_key(&self, way: &Way<'_>, row: &RecordRow, owner: Id) -> Result<Option<Secret>> {
        let (id, login) = (row.record.header.id, way.from.1);
        let of = |holder: Id| row.keys.iter().find(|(of, _)| *of == holder).map(|(_, wrapped)| wrapped);
        if let Some(wrapped) = of(login.user) {
            return open_data_key(login, id, wrapped).map(Some);
        }
        let officer = way.from.0.user(login.user)?.filter(|user| !user.reset_key.is_empty());
        let (Some(officer), Some(owner), Some(wrapped)) = (officer, way.from.0.user(owner)?, of(owner))
        else {
            return Ok(None);
        };
        let Some(secret) = login.take_reset_key(&officer) else { return Ok(None) };
        let keys = ResetKey { secret, which: officer.reset_which }.keys_of(&owner)?;
        // Keys that the owner had earlier may be the ones that open it.
        let all = std::iter::once(keys.clone()).chain(owner.earlier_keys.open(owner.header.id, &keys));
        Ok(all.filter_map(|keys| keys.open_data_key(id, owner.header.id, wrapped).ok()).next())
    }

    /// Records on this side that something is copied, before it is there.
    fn tell(&self, way: &Way<'_>, notes: impl Iterator<Item = Note>) -> Result<()> {
        let to = way.to.origin_of(&way.there.0)?;
        self.write(&way.from.0, Durable::AsConfigured, |change| {
            still_good(change, way.from.1)?;
            notes.into_iter().try_for_each(|note| change.audit(Some(way.from.1), note.detail("to", &to)))
        })
    }

    /// Records on this side that a user is copied. With policy `keeps`, returns this token's reset key, under which the
    /// user's keys lie.
    fn tell_of_user(
        &self,
        way: &Way<'_>,
        officer: &Arc<Login>,
        policy: ResetPolicy,
        note: Note,
    ) -> Result<Option<ResetKey>> {
        let note = note.detail("to", way.to.origin_of(&way.there.0)?);
        self.write(&way.from.0, Durable::AsConfigured, |change| {
            still_good(change, officer)?;
            change.audit(Some(officer), note)?;
            match policy {
                ResetPolicy::Keeps => reset_key(change, officer).map(Some),
                _ => Ok(None),
            }
        })
    }

    /// The name of this token in the other one's log: its host's identity, which no clone shares.
    fn origin_of(&self, store: &Store) -> Result<String> {
        let host = host::load(store)?;
        Ok(host.map_or_else(|| self.path().display().to_string(), |host| host.id.to_string()))
    }
}

impl Way<'_> {
    /// Which version stays, decided as between hosts.
    fn verdict(&self, there: Option<&RecordRow>, row: &RecordRow) -> Result<Taken> {
        // The copies of the data key may be for other keys of the same users.
        if there.is_some_and(|there| there.record == row.record && holders(there).eq(holders(row))) {
            return Ok(Taken::Same);
        }
        match not_wanted(there, row).unwrap_or(Taken::Done) {
            Taken::Refused(_) => Err(refused("there is another kind of record with this id there")),
            known => Ok(known),
        }
    }

    /// The record, encrypted under the epoch of the other cluster: each cluster has its own.
    fn sealed_there(&self, row: &RecordRow) -> Result<RecordRow> {
        self.there.0.sealed_here(row, |record| self.from.0.open_body(record, BodyKey::Seal))
    }

    /// Checks that the record is undamaged, as far as the person who is logged in there can open it.
    fn opens(&self, row: &RecordRow) -> Result<()> {
        let (id, login) = (row.record.header.id, self.there.1);
        let key = match row.keys.iter().find(|(holder, _)| *holder == login.user) {
            Some((_, wrapped)) => Some(open_data_key(login, id, wrapped)?),
            None if row.record.header.owner == Id::NONE => None,
            None => return Ok(()),
        };
        let key = key.as_ref().map_or(BodyKey::Seal, BodyKey::Data);
        Object::decode(&self.there.0.open_body(&row.record, key)?).map(drop)
    }
}

/// `ActionProhibited` if a user's new keys do not open what is there for those of before.
fn opens_all_of(change: &Change<'_>, before: &User) -> Result<()> {
    let id = before.header.id;
    let Some(user) = change.user(id)?.filter(|user| user.role == Role::User) else { return Ok(()) };
    if user.earlier_keys.opens(&user.public, &before.public) || change.held_by(id)?.is_empty() {
        return Ok(());
    }
    Err(refused(format_args!(
        "{0} has other keys there, and objects that only those open: both stay. `strongroom key replicate` takes further \
         keys there all the same, if {0} does it",
        user.name
    )))
}
