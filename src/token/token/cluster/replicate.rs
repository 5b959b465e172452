//! Copies keys and users to a *clone*: a token with the same id and secrets, whose cluster was created from this one or
//! from a backup and has been independent since. Both token files are on this host; the clone replicates the copies to
//! its other members.
//!
//! A record is copied in its stored form, so a private key stays encrypted and keeps its id, owner and grantees. These
//! users must exist at the destination. If a password change gave one of them different keys there, the object's data
//! key is wrapped for those. As between hosts, `store::merge` resolves conflicts: nothing newer is overwritten. An
//! object destroyed in a destination cluster stays destroyed; a standalone token keeps no tombstones.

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
    /// Returns the error to report for this outcome if no other record was copied.
    fn refusal(self) -> Option<Error> {
        match self {
            Taken::Newer => Some(refused("the destination has a newer version, which is kept")),
            Taken::Destroyed => Some(refused(
                "it was destroyed there, and stays destroyed: run `strongroom backup restore --merge` there to \
                 restore it by name",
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

/// The source and destination tokens of a copy, with the login at each.
struct Way<'a> {
    to: &'a Token,
    from: (Arc<Store>, &'a Arc<Login>),
    there: (Arc<Store>, &'a Arc<Login>),
}

/// An object prepared for the destination, in the form in which it will be stored.
struct Copied {
    row: RecordRow,
    /// The object's grantees, as recorded at the destination.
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
            let found = found.ok_or_else(|| refused("a session object exists only in its session"))?;
            Ok(found.header.id)
        };
        let ids = handles.iter().map(id).collect::<Result<Vec<_>>>()?;
        self.replicate_records(access, &ids, to, there)
    }

    /// Returns the ids of all versions of the key with this record id, or just `id` if it has no other versions. For
    /// officers. Fails with `ArgumentsBad` if there is no such object.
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

    /// Copies objects to another token, by id. The caller must be their owner or an officer, and be logged in at both
    /// the source (`access`) and the destination. Newer versions at the destination are kept.
    ///
    /// Fails with `ArgumentsBad` if there is no such object, and with `ActionProhibited` if:
    /// * the tokens have different root secrets;
    /// * the owner or a grantee is missing at the destination, or has different keys there and the caller cannot
    ///   decrypt the object for them;
    /// * nothing was copied because the object is newer or destroyed at the destination.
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
                            "a user with access to the key was changed at the destination in the meantime: try \
                             again",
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

    /// Checks that the caller may copy an object, and converts it to the form stored at the destination.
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
            // The object may have a different owner at the destination by now.
            let owner = whose(&present.record, |record| way.there.0.open_body(record, BodyKey::Seal))?;
            let private = present.record.header.owner != Id::NONE;
            policy::may_to_record(there, Operation::Replicate, owner, private)?;
        }
        let holders = self.holders_there(way, &mut row, owner)?;
        way.opens(&row)?;
        let result = way.verdict(present.as_ref(), &row)?;
        Ok(Copied { row, holders, result })
    }

    /// Copies a user, including the password but not the objects, to another token. The caller must be an officer
    /// logged in at both tokens.
    ///
    /// Fails with `ArgumentsBad` if there is no such user. Fails with `ActionProhibited` as for objects, if the name is
    /// taken at the destination, or if the user has different keys there that still protect objects.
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
        // The destination's record may differ from this one, because it was adapted when it was first copied.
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
                Taken::Refused(_) => Err(refused(format_args!("the destination has another user named {}", user.name))),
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
            return Err(refused("a token cannot replicate to itself"));
        }
        if !there_store.is_clone_of(&from_store) {
            return Err(refused(
                "the tokens have different root secrets: neither can decrypt what the other encrypted. Only \
                 clones of one token can replicate (`strongroom cluster clone`)",
            ));
        }
        Ok(Way { to, from: (from_store, login(access)?), there: (there_store, login(there)?) })
    }

    /// Returns the destination's records of the object's grantees, or of the owner of a public object. All of them must
    /// exist there. Rewraps the data key for those whose keys differ at the destination.
    fn holders_there(&self, way: &Way<'_>, row: &mut RecordRow, owner: Id) -> Result<Vec<User>> {
        let (id, private) = (row.record.header.id, row.record.header.owner != Id::NONE);
        let public_owner = Some(owner).filter(|owner| !private && *owner != Id::NONE);
        let holders: Vec<Id> = row.keys.iter().map(|(holder, _)| *holder).chain(public_owner).collect();
        let (mut there, mut missing, mut data_key) = (Vec::new(), Vec::new(), None);
        for holder in holders {
            // A user deleted at the source cannot decrypt the object at either token.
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
                    "{} has different keys at the destination after a password change, and this officer cannot \
                     decrypt the object for them: its owner can replicate it",
                    here.name
                )));
            };
            let given = user_keys::give_data_key(&public, id, holder, data_key)?;
            row.keys.iter_mut().filter(|(of, _)| *of == holder).for_each(|(_, key)| key.clone_from(&given));
        }
        match &missing[..] {
            [] => Ok(there),
            [first, ..] => Err(refused(format_args!(
                "the destination first needs {}, who own or use it: `strongroom user replicate {first} --to-slot \
                 NUMBER`",
                missing.join(", ")
            ))),
        }
    }

    /// Returns the data key of a private object, if the user logged in at the source can unwrap it. With reset policy
    /// `keeps`, an officer unwraps it with the owner's escrowed keys.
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
        // The data key may be wrapped for the owner's earlier keys.
        let all = std::iter::once(keys.clone()).chain(owner.earlier_keys.open(owner.header.id, &keys));
        Ok(all.filter_map(|keys| keys.open_data_key(id, owner.header.id, wrapped).ok()).next())
    }

    /// Writes the source's audit entries, before the records are stored at the destination.
    fn tell(&self, way: &Way<'_>, notes: impl Iterator<Item = Note>) -> Result<()> {
        let to = way.to.origin_of(&way.there.0)?;
        self.write(&way.from.0, Durable::AsConfigured, |change| {
            still_good(change, way.from.1)?;
            notes.into_iter().try_for_each(|note| change.audit(Some(way.from.1), note.detail("to", &to)))
        })
    }

    /// Writes the source's audit entry for copying a user. With reset policy `keeps`, returns the source's reset key,
    /// under which the user's keys are escrowed.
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

    /// Returns the name of this token for the other token's audit log: its host identity, which no clone shares.
    fn origin_of(&self, store: &Store) -> Result<String> {
        let host = host::load(store)?;
        Ok(host.map_or_else(|| self.path().display().to_string(), |host| host.id.to_string()))
    }
}

impl Way<'_> {
    /// Decides which version wins, by the same rules as between hosts.
    fn verdict(&self, there: Option<&RecordRow>, row: &RecordRow) -> Result<Taken> {
        // The copies of the data key may be for other keys of the same users.
        if there.is_some_and(|there| there.record == row.record && holders(there).eq(holders(row))) {
            return Ok(Taken::Same);
        }
        match not_wanted(there, row).unwrap_or(Taken::Done) {
            Taken::Refused(_) => Err(refused("the destination has a different kind of record with this id")),
            known => Ok(known),
        }
    }

    /// Re-encrypts the record under the destination's epoch secret. Each cluster has separate epochs.
    fn sealed_there(&self, row: &RecordRow) -> Result<RecordRow> {
        self.there.0.sealed_here(row, |record| self.from.0.open_body(record, BodyKey::Seal))
    }

    /// Verifies the record's integrity, if the user logged in at the destination can decrypt it.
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

/// Fails with `ActionProhibited` if the user's new keys cannot decrypt the objects encrypted for the previous keys.
fn opens_all_of(change: &Change<'_>, before: &User) -> Result<()> {
    let id = before.header.id;
    let Some(user) = change.user(id)?.filter(|user| user.role == Role::User) else { return Ok(()) };
    if user.earlier_keys.opens(&user.public, &before.public) || change.held_by(id)?.is_empty() {
        return Ok(());
    }
    Err(refused(format_args!(
        "{0} has different keys at the destination, and objects that only those keys decrypt: both are kept. {0} \
         can still copy more keys there with `strongroom key replicate`",
        user.name
    )))
}
