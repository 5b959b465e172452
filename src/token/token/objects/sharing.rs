//! Who owns an object, with whom a key is shared, and how that changes.
//!
//! A share is the object's data key as an HPKE ciphertext to the public key of the other user, the *sharer*. The
//! object's search terms also go into the sharer's scope, so sharers find and open it like their own objects. A user
//! who loses a key may have kept its data key. So whatever takes a key from someone gives it a new data key.
//!
//! C programs see this as two attributes, CKA_STRONGROOM_OWNER and CKA_STRONGROOM_SHARED_WITH.

use crate::audit::{Event, Note, Person};
use crate::store::{BodyKey, Change, Header, Kind, ReadRecords, Store, Term};
use crate::token::objects::restrictions;
use crate::token::policy::{self, Operation};
use crate::token::records::login::still_good;
use crate::token::records::object::Opened;
use crate::token::records::user::ReadUsers;
use crate::token::records::user_keys;
use crate::token::{Access, Login, Token};
use cryptoki_sys::*;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::Id;
use strongroom_model::mechanism::Key;
use strongroom_model::object::attribute::{
    AttributeType, CKA_STRONGROOM_GIVEN_BY, CKA_STRONGROOM_OWNER, CKA_STRONGROOM_RETIRED,
    CKA_STRONGROOM_SERIES, CKA_STRONGROOM_SHARED_WITH,
};
use strongroom_model::object::{Object, Template, Value, rules, search};
use strongroom_model::token::{Handle, Role};

/// One change of an object's owner or sharers.
pub enum HolderChange {
    Share(Id),
    Unshare(Id),
    /// Shares with these users and nobody else.
    ShareWith(Vec<Id>),
    Give(Id),
}

/// Looks up who holds an object, and the names of users, for the attributes about owner and sharing.
pub(in crate::token) struct People<'a> {
    pub holders: &'a dyn Fn(Id) -> Result<Vec<Id>>,
    pub name: &'a dyn Fn(Id) -> Result<String>,
}

/// Finds everything that is shared with a user, in that user's scope.
pub fn shared_term() -> Term {
    (CKA_STRONGROOM_SHARED_WITH, Vec::new())
}

/// A mark in the owner's scope: somebody who lost the object may have kept its data key, so the next version gets a new
/// one. (Whoever sets the mark, such as an officer, cannot write that version.)
pub fn lost_term() -> Term {
    (CKA_STRONGROOM_SHARED_WITH, b"lost".to_vec())
}

/// A mark in the owner's scope: this sharer's copy of the data key was encrypted again, for these new keys of theirs.
/// Each time adds a term. So if hosts have two copies of one version, all keep the newer one.
pub fn moved_term(sharer: Id, public: &[u8; 32]) -> Term {
    (CKA_STRONGROOM_SHARED_WITH, [&b"moved"[..], &sharer.0, public].concat())
}

/// Splits a template: first the attributes about owner and sharing, then the others.
pub fn split(template: Template) -> (Template, Template) {
    let ours = |kind: AttributeType| matches!(kind, CKA_STRONGROOM_OWNER | CKA_STRONGROOM_SHARED_WITH);
    template.into_iter().partition(|(kind, _)| ours(*kind))
}

impl Token {
    /// Lets users (CU) use a key. `ArgumentsBad` for a name that no user has.
    pub fn share(&self, access: Access<'_>, handle: Handle, names: &[impl AsRef<str>]) -> Result<()> {
        self.change_custody(access, handle, names, HolderChange::Share)
    }

    /// Takes a key away from users. It is no error if one of them does not have it.
    pub fn unshare(&self, access: Access<'_>, handle: Handle, names: &[impl AsRef<str>]) -> Result<()> {
        self.change_custody(access, handle, names, HolderChange::Unshare)
    }

    /// Gives an object to another user. The giver loses it; users with whom it is shared keep it.
    pub fn transfer(&self, access: Access<'_>, handle: Handle, name: &str) -> Result<()> {
        self.change_custody(access, handle, &[name], HolderChange::Give)
    }

    fn change_custody(
        &self,
        access: Access<'_>,
        handle: Handle,
        names: &[impl AsRef<str>],
        what: fn(Id) -> HolderChange,
    ) -> Result<()> {
        let store = self.store()?;
        let person = |name| {
            self.person(&store, name).map_err(|error| match error {
                Error::AttributeValueInvalid => Error::ArgumentsBad,
                other => other,
            })
        };
        let names = names.iter().map(AsRef::as_ref);
        let holder_changes = names.map(|name| person(name).map(what)).collect::<Result<Vec<_>>>()?;
        self.change(access, handle, &holder_changes, Vec::new())
    }

    fn person(&self, store: &Store, name: &str) -> Result<Id> {
        let user = store.user_named(name)?.filter(|user| user.role == Role::User);
        let nobody = || Error::AttributeValueInvalid.because(format_args!("there is no user (CU) {name}"));
        user.map(|user| user.header.id).ok_or_else(nobody)
    }

    /// The changes that attributes about owner and sharing ask for. `AttributeValueInvalid` for a name that no user
    /// has.
    pub(in crate::token) fn holder_changes(&self, said: &Template) -> Result<Vec<HolderChange>> {
        let one = |(kind, value): &(AttributeType, Value)| {
            let text = std::str::from_utf8(value.bytes().unwrap_or_default());
            let text = text.map_err(|_| Error::AttributeValueInvalid)?;
            let store = self.store()?;
            if *kind == CKA_STRONGROOM_OWNER {
                return self.person(&store, text).map(HolderChange::Give);
            }
            let names = text.split(['\n', '\0']).filter(|name| !name.is_empty());
            names.map(|name| self.person(&store, name)).collect::<Result<_>>().map(HolderChange::ShareWith)
        };
        said.iter().map(one).collect()
    }

    /// One attribute as the caller may read it: see `rules::read`.
    pub(in crate::token) fn attribute(
        &self,
        access: Access<'_>,
        object: (Option<&Opened>, &Key),
        kind: AttributeType,
    ) -> Result<Value> {
        let people = People { holders: &|id| self.store()?.holders(id), name: &|id| self.name_of(id) };
        self.attribute_by(access, object, kind, &people)
    }

    /// One attribute as the caller may read it. `people` looks up holders and names.
    pub(in crate::token) fn attribute_by(
        &self,
        access: Access<'_>,
        (found, key): (Option<&Opened>, &Key),
        kind: AttributeType,
        people: &People<'_>,
    ) -> Result<Value> {
        let object = key.object();
        let value = rules::read(object, kind)?;
        match (kind, found) {
            (CKA_STRONGROOM_OWNER, Some(found)) => {
                let owner = if found.header.owner == Id::NONE {
                    Id(object.bytes(kind).try_into().unwrap_or_default())
                } else {
                    found.header.owner
                };
                Ok(Value::Bytes((people.name)(owner)?.into_bytes()))
            }
            (CKA_STRONGROOM_GIVEN_BY, _) => {
                let giver = Id(object.bytes(kind).try_into().unwrap_or_default());
                Ok(Value::Bytes((people.name)(giver)?.into_bytes()))
            }
            (CKA_STRONGROOM_OWNER, None) => {
                let owner = access.login.filter(|_| object.is_private()).map(|login| login.name.clone());
                Ok(Value::Bytes(owner.unwrap_or_default().into_bytes()))
            }
            (CKA_STRONGROOM_SHARED_WITH, Some(found)) if found.header.owner != Id::NONE => {
                policy::may(Access { write: true, ..access }, Operation::Share, &found.key, Some(found))
                    .map_err(|_| Error::AttributeSensitive)?;
                let mut names = Vec::new();
                let holders = (people.holders)(found.header.id)?;
                for holder in self.present_holders(object, found.header.id, holders)? {
                    if holder != found.header.owner {
                        names.push((people.name)(holder)?);
                    }
                }
                names.sort();
                Ok(Value::Bytes(names.join("\n").into_bytes()))
            }
            _ if rules::is_hidden(object, kind) => {
                policy::may(access, Operation::Reveal, key, found).map(|()| value)
            }
            _ => Ok(value),
        }
    }

    /// The name of a user; empty for [`Id::NONE`], and for a user who was deleted.
    pub(in crate::token) fn name_of(&self, id: Id) -> Result<String> {
        if id == Id::NONE {
            return Ok(String::new());
        }
        Ok(self.store()?.user(id)?.map_or_else(String::new, |user| user.name))
    }
}

/// Writes a version of a record. Whoever opens the token's file can read a public object. A private one is encrypted
/// under a data key, which its owner and the users it is shared with can open. A new object belongs to the user who is
/// logged in.
pub fn write(
    change: &mut Change<'_>,
    login: &Arc<Login>,
    header: Header,
    object: &Object,
    holder_changes: &[HolderChange],
) -> Result<()> {
    write_under(change, login, header, object, holder_changes, false)
}

/// As `write`, under a data key that nobody had before. Owner and sharers stay.
pub fn reseal(change: &mut Change<'_>, login: &Arc<Login>, header: Header, object: &Object) -> Result<()> {
    write_under(change, login, header, object, &[], true)
}

fn write_under(
    change: &mut Change<'_>,
    login: &Arc<Login>,
    mut header: Header,
    object: &Object,
    holder_changes: &[HolderChange],
    fresh: bool,
) -> Result<()> {
    still_good(change, login)?;
    let mut terms = search::terms(object);
    terms.extend(restrictions::is_reconciled(change, &header, object)?.then(restrictions::reconciled_term));
    let id = header.id;
    header.set_strictness(strictness(object));
    if !object.is_private() {
        if let Some(HolderChange::Give(owner)) = holder_changes.last() {
            change.user(*owner)?.ok_or(Error::AttributeValueInvalid)?;
            record(change, login, Event::Transfer, id, *owner)?;
        }
        return change.put(header, BodyKey::Seal, &object.encode(), &terms);
    }
    let before: BTreeSet<Id> = change.holders(id)?.into_iter().collect();
    let is_new = before.is_empty();
    let (owner, mut wanted) = wanted(login, &header, &before, holder_changes);
    // A new key has no restrictions yet, unless it is the next version of another one.
    if !(is_new && object.bytes(CKA_STRONGROOM_SERIES).is_empty()) {
        wanted = restrictions::not_ended(change, (object, id), wanted)?;
    }
    wanted.insert(owner);
    let holders = public_keys(change, login, &before, wanted)?;
    // A new key has no data key yet, and nobody lost it.
    let wrapped = if is_new { None } else { change.load_key(id, login.user)? };
    // What somebody gave the user stays such, whatever becomes of it.
    let was_given = wrapped.as_ref().is_some_and(|wrapped| !user_keys::is_own(wrapped));
    // A data key that only opens with this user's earlier keys is replaced.
    let present =
        wrapped.filter(|_| !fresh).map(|wrapped| login.keys.open_data_key(id, login.user, &wrapped));
    let lost = fresh
        || matches!(present, Some(Err(_)))
        || before.iter().any(|holder| !holders.contains_key(holder))
        || !is_new && change.has_term(id, header.owner, &lost_term())?;
    let data_key = match present {
        Some(Ok(data_key)) if !lost => data_key,
        _ => Secret::random(32)?,
    };
    let anew = lost || is_new;
    if header.owner != Id::NONE && header.owner != owner {
        record(change, login, Event::Transfer, id, owner)?;
    }
    for holder in holders.keys().filter(|holder| **holder != owner && !before.contains(holder)) {
        record(change, login, Event::Share, id, *holder)?;
    }
    for gone in before.iter().filter(|gone| !holders.contains_key(gone) && **gone != header.owner) {
        record(change, login, Event::Unshare, id, *gone)?;
    }
    header.owner = owner;
    change.put(header, BodyKey::Data(&data_key), &object.encode(), &terms)?;
    // The old copies of a data key are removed like those of former holders, so that no bytes of them stay.
    for gone in before.iter().filter(|holder| lost || !holders.contains_key(holder)) {
        change.remove_key(id, *gone)?;
    }
    for (holder, public) in holders {
        if anew || !before.contains(&holder) {
            let wrapped = if holder == login.user && !was_given {
                login.keys.wrap_data_key(id, holder, &data_key)?
            } else {
                user_keys::give_data_key(&public, id, holder, &data_key)?
            };
            change.put_key(id, holder, &wrapped)?;
        }
        if holder != owner {
            change.add_terms(id, holder, &terms)?;
            change.add_terms(id, holder, &[shared_term()])?;
        }
    }
    Ok(())
}

/// Destroys a user's private objects, and takes away what others share with the user: the owners' next changes of those
/// objects come under a data key that this user never had. Answers which objects were destroyed.
pub fn take_all(change: &mut Change<'_>, user: Id) -> Result<Vec<Id>> {
    let owned: Vec<Id> = change.owned(user)?.into_iter().map(|header| header.id).collect();
    owned.iter().try_for_each(|id| change.remove(Kind::Object, *id))?;
    for object in change.held_by(user)? {
        change.remove_key(object, user)?;
        if let Some(record) = change.load(Kind::Object, object)? {
            change.add_terms(object, record.header.owner, &[lost_term()])?;
        }
    }
    Ok(owned)
}

/// How well an object is protected, as a number. These attributes can only get stricter, so the number never falls. If
/// two hosts changed an object independently, the stricter version stays.
fn strictness(object: &Object) -> u32 {
    let rules = [
        (CKA_SENSITIVE, true),
        (CKA_EXTRACTABLE, false),
        (CKA_WRAP_WITH_TRUSTED, true),
        (CKA_MODIFIABLE, false),
        (CKA_COPYABLE, false),
        (CKA_DESTROYABLE, false),
        // A version that a rotation replaced stays replaced, whatever was done to it on another host meanwhile.
        (CKA_STRONGROOM_RETIRED, true),
    ];
    rules.iter().rev().fold(0, |bits, (kind, strict)| bits << 1 | u32::from(object.flag(*kind) == *strict))
}

/// Whether an object's own record is retired, which the highest bit of its [`strictness`] shows without decrypting it.
pub fn is_retired(header: &Header) -> bool {
    header.strictness() & 1 << 6 != 0
}

/// Writes the next version of a public object on behalf of an officer. In a cluster it wins over the present version even if
/// it is less strict.
pub fn rewrite_public(change: &mut Change<'_>, id: Id, object: &Object) -> Result<()> {
    let before = change.load(Kind::Object, id)?.ok_or(Error::GeneralError)?.header;
    let mut header = Header { version: before.version + 1, ..before };
    header.set_strictness(strictness(object));
    change.put(header, BodyKey::Seal, &object.encode(), &search::terms(object))?;
    match change.whole(id)? {
        Some(row) if header.strictness() < before.strictness() => change.bring_back(&row),
        _ => Ok(()),
    }
}

/// Records that a user gets or loses an object.
fn record(change: &mut Change<'_>, login: &Arc<Login>, event: Event, object: Id, user: Id) -> Result<()> {
    let person = change.user(user)?.map(|user| user.person());
    let gone = || Person { id: user.to_string(), ..Person::default() };
    change.audit(Some(login), Note::of(event).object(object).user(person.unwrap_or_else(gone)))
}

/// The owner and the holders after the changes.
fn wanted(
    login: &Login,
    header: &Header,
    before: &BTreeSet<Id>,
    holder_changes: &[HolderChange],
) -> (Id, BTreeSet<Id>) {
    let mut owner = if header.owner == Id::NONE { login.user } else { header.owner };
    let mut wanted = before.clone();
    for change in holder_changes {
        match change {
            HolderChange::Share(user) => drop(wanted.insert(*user)),
            HolderChange::Unshare(user) => drop(wanted.remove(user)),
            HolderChange::ShareWith(users) => wanted = users.iter().copied().collect(),
            HolderChange::Give(user) => {
                wanted.remove(&owner);
                owner = *user;
            }
        }
    }
    (owner, wanted)
}

/// The holders with their public keys. `AttributeValueInvalid` when someone who is to get the key was deleted
/// meanwhile. Deleted users who had the key are left out.
fn public_keys(
    change: &mut Change<'_>,
    login: &Login,
    before: &BTreeSet<Id>,
    wanted: BTreeSet<Id>,
) -> Result<BTreeMap<Id, [u8; 32]>> {
    let mut holders = BTreeMap::new();
    for holder in wanted {
        // The record of the user who writes was checked already: see `still_good`.
        let public = match holder == login.user {
            true => Some(login.keys.public),
            false => change.user(holder)?.map(|user| user.public),
        };
        match public {
            Some(public) => drop(holders.insert(holder, public)),
            None if before.contains(&holder) => {}
            None => return Err(Error::AttributeValueInvalid),
        }
    }
    Ok(holders)
}
