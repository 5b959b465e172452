//! Modifies objects: attributes, suspension, ownership and sharing.
//!
//! Restrictions, ownership and sharing apply to all versions of a key. Restrictions are stored in a shared record
//! (`restrictions.rs`) and, for older builds, also in each version's attributes. Ownership and sharing changes rewrite
//! each version's record. Other attributes, such as the label, belong to one version. A session can also limit its
//! changes to one version ([`Token::limit_changes_to_one_version`]).

use super::rotation::{self, rewrite};
use super::sharing::{self, HolderChange};
use super::{names, restrictions};
use crate::audit::{Event, Note};
use crate::store::{BodyKey, Change, Kind, ReadRecords};
use crate::token::policy::{self, Operation, attacks};
use crate::token::records::login::{open_data_key, still_good};
use crate::token::records::object::Opened;
use crate::token::transaction::Durable;
use crate::token::{Access, Login, TRIES, Token};
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::mechanism::Key;
use strongroom_model::object::attribute::{
    AttributeType, CKA_STRONGROOM_GIVEN_BY, CKA_STRONGROOM_OWNER, CKA_STRONGROOM_SUSPENDED,
};
use strongroom_model::object::restrictions::{has_liftable, impose, is_one};
use strongroom_model::object::{Object, Template, Value, rules, template, version};
use strongroom_model::token::Handle;

/// Adds the new value of each boolean or date attribute, under the attribute's name. Other values may be secret.
pub(super) fn with_values(note: Note, changes: &Template) -> Note {
    changes.iter().fold(note, |note, (kind, value)| {
        let text = match value {
            Value::Bool(flag) => flag.to_string(),
            Value::Date(Some(date)) => String::from_utf8_lossy(date).into_owned(),
            Value::Date(None) => "-".to_owned(),
            _ => return note,
        };
        // Restores read this detail (`cluster/history.rs`).
        let note = if *kind == CKA_TRUSTED { note.detail("trusted", &text) } else { note };
        note.detail(&names(&vec![(*kind, value.clone())]), text)
    })
}

/// Builds the audit notes for changed attributes. A key's dates get a separate entry.
fn notes_of(object: &Object, changes: &Template) -> Vec<Note> {
    let is_date = |kind: AttributeType| matches!(kind, CKA_START_DATE | CKA_END_DATE);
    let (dates, rest): (Template, Template) =
        changes.iter().cloned().partition(|(kind, _)| is_date(*kind) && object.key_type().is_some());
    let mut notes = Vec::new();
    if !rest.is_empty() || dates.is_empty() {
        notes.push(with_values(Note::of(Event::Modify).detail("attributes", names(&rest)), &rest));
    }
    if !dates.is_empty() {
        notes.push(rotation::validity(object));
    }
    notes
}

/// A requested change to an object.
struct Wish<'a> {
    holder_changes: &'a [HolderChange],
    suspended: Option<Value>,
    changes: Template,
}

impl Wish<'_> {
    /// The restrictions among the changes.
    fn restrictions(&self) -> Template {
        let suspended = self.suspended.iter().map(|value| (CKA_STRONGROOM_SUSPENDED, value.clone()));
        self.changes.iter().filter(|(kind, _)| is_one(*kind)).cloned().chain(suspended).collect()
    }

    /// Returns whether any part of the request applies to all versions of a key.
    fn is_for_all(&self) -> bool {
        !self.holder_changes.is_empty() || !self.restrictions().is_empty()
    }

    fn may_change_holders(&self, access: Access<'_>, key: &Key, found: Option<&Opened>) -> Result<()> {
        self.holder_changes.iter().try_for_each(|change| {
            let operation = match change {
                HolderChange::Give(_) => Operation::Transfer,
                _ => Operation::Share,
            };
            policy::may(access, operation, key, found)
        })
    }
}

/// Returns the users who gain (true) or lose (false) access through these changes.
fn shares(change: &mut Change<'_>, id: Id, holder_changes: &[HolderChange]) -> Result<Vec<(Id, bool)>> {
    let mut shares = Vec::new();
    for holder_change in holder_changes {
        match holder_change {
            HolderChange::Share(user) => shares.push((*user, true)),
            HolderChange::Unshare(user) => shares.push((*user, false)),
            HolderChange::ShareWith(users) => {
                let before = change.holders(id)?.into_iter().filter(|holder| !users.contains(holder));
                shares.extend(before.map(|holder| (holder, false)));
                shares.extend(users.iter().map(|user| (*user, true)));
            }
            HolderChange::Give(_) => {}
        }
    }
    Ok(shares)
}

/// Writes the next revision of a record. A public object stores its owner as an attribute.
fn write_next(
    change: &mut Change<'_>,
    login: &Arc<Login>,
    (found, mut object): (&Opened, Object),
    holder_changes: &[HolderChange],
) -> Result<()> {
    if let [.., HolderChange::Give(owner)] = holder_changes {
        object.set(CKA_STRONGROOM_GIVEN_BY, Value::Bytes(login.user.0.to_vec()));
        if found.header.owner == Id::NONE {
            object.set(CKA_STRONGROOM_OWNER, Value::Bytes(owner.0.to_vec()));
        }
    }
    rewrite(change, login, found, &object, holder_changes)
}

fn is_retired_version(object: &Object) -> bool {
    version::is_versioned(object) && version::is_retired(object)
}

/// Returns the object as stored in its record, without applying the restrictions record.
fn stored(change: &Change<'_>, login: &Login, found: &Opened) -> Result<Object> {
    let changed = || Error::FunctionFailed.because("the key was changed meanwhile");
    let id = found.header.id;
    let record = change.load(Kind::Object, id)?.filter(|now| now.header.version == found.header.version);
    let record = record.ok_or_else(changed)?;
    if record.header.owner == Id::NONE {
        return Object::decode(&change.open_body(&record, BodyKey::Seal)?);
    }
    let data_key = open_data_key(login, id, &change.load_key(id, login.user)?.ok_or_else(changed)?)?;
    Object::decode(&change.open_body(&record, BodyKey::Data(&data_key))?)
}

/// Keeps the stored end date. A retired version's end date can never be extended, so it must not receive a date that
/// was set for the whole key.
fn keep_last_day(stored: &Object, object: &mut Object) {
    match stored.get(CKA_END_DATE) {
        Some(date) => object.set(CKA_END_DATE, date.clone()),
        None => drop(object.take(CKA_END_DATE)),
    }
}

/// Writes a change to another version of the key, or to one of its public keys or certificates.
fn write_other(change: &mut Change<'_>, login: &Arc<Login>, other: &Opened, wish: &Wish<'_>) -> Result<()> {
    let mut object = other.key.object().clone();
    if version::is_versioned(&object) {
        let stored = stored(change, login, other)?;
        impose(&wish.restrictions(), &mut object);
        let is_pending = !version::is_retired(&object);
        if !is_pending {
            keep_last_day(&stored, &mut object);
        }
        // Another host may be activating the pending version. If this write won that conflict, no version would have the
        // key's name.
        let may_conflict = is_pending && change.member_id().is_some() && !has_liftable(&stored);
        if wish.holder_changes.is_empty() && (object == stored || may_conflict) {
            return Ok(());
        }
    }
    write_next(change, login, (other, object), wish.holder_changes)
}

impl Token {
    /// C_SetAttributeValue. Owner and sharing change together with the other attributes, or not at all.
    pub fn modify(&self, access: Access<'_>, handle: Handle, changes: Template) -> Result<()> {
        let (holder_changes, changes) = sharing::split(changes);
        let (_, key) = self.resolve(access, handle)?;
        holder_changes.iter().try_for_each(|(kind, _)| rules::read(key.object(), *kind).map(drop))?;
        self.change(access, handle, &self.holder_changes(&holder_changes)?, changes)
    }

    /// Makes this session's later changes apply only to the key version that they name.
    pub fn change_one_version(&self, session: u64) {
        self.index.write().set_single(session);
    }

    pub(in crate::token) fn change(
        &self,
        access: Access<'_>,
        handle: Handle,
        holder_changes: &[HolderChange],
        changes: Template,
    ) -> Result<()> {
        let (suspended, changes) = rotation::split(changes)?;
        let wish = Wish { holder_changes, suspended, changes };
        let mut means_all = None;
        for _ in 0..TRIES {
            let (found, key) = self.resolve(access, handle)?;
            let (object, notes) = self.changed(access, (found.as_ref(), &key), &wish)?;
            let Some(found) = found else {
                self.index_for_change().set_session(handle, Arc::new(key.changed(object)));
                return Ok(());
            };
            // Decide this once: if a concurrent rotation activates another version, the change applies to that one too.
            let means_all = match means_all {
                Some(means_all) => means_all,
                None if !wish.is_for_all() => false,
                None => *means_all.insert(self.means_all(access, &found)?),
            };
            match self.write_changes(access, found, (object, notes), (&wish, means_all)) {
                Err(Error::FunctionFailed) => {}
                done => return done,
            }
        }
        Err(Error::FunctionFailed)
    }

    /// Checks permissions, and returns the changed object with its audit notes.
    fn changed(
        &self,
        access: Access<'_>,
        (found, key): (Option<&Opened>, &Key),
        wish: &Wish<'_>,
    ) -> Result<(Object, Vec<Note>)> {
        wish.may_change_holders(access, key, found)?;
        let (mut object, mut notes) = (key.object().clone(), Vec::new());
        // Owner, sharing and suspension may change even if an object is not CKA_MODIFIABLE.
        if wish.holder_changes.is_empty() && wish.suspended.is_none() || !wish.changes.is_empty() {
            policy::may(access, Operation::Change, key, found)?;
            let after = template::modify(&object, wish.changes.clone(), policy::asker(access.login))?;
            attacks::may_become(self.allowed(), &object, &after)?;
            object = after;
            notes.extend(notes_of(&object, &wish.changes));
        }
        if let Some(value) = &wish.suspended {
            rules::read(&object, CKA_STRONGROOM_SUSPENDED)?;
            policy::may(access, Operation::Suspend, key, found)?;
            notes.extend(rotation::suspend(&mut object, value)?);
        }
        Ok((object, notes))
    }

    /// Writes the change to the object, and where it applies to the key's other versions, in one transaction.
    fn write_changes(
        &self,
        access: Access<'_>,
        found: Opened,
        (object, notes): (Object, Vec<Note>),
        (wish, means_all): (&Wish<'_>, bool),
    ) -> Result<()> {
        let login = access.login.ok_or(Error::UserNotLoggedIn)?;
        let said = wish.restrictions();
        let id = found.header.id;
        let mut others = if wish.is_for_all() { self.other_versions(access, &found)? } else { Vec::new() };
        let left: Vec<_> = others.iter().map(|other| other.header.id.0).collect();
        let alone = (!means_all).then_some(id.0);
        if !means_all {
            others.clear();
        }
        match wish.holder_changes {
            [] if said.is_empty() => others.clear(),
            [.., HolderChange::Give(_)] => {
                others.extend(self.belongings(access, others.iter().chain([&found]))?);
            }
            _ => {}
        }
        self.write(&*self.store()?, Durable::ForSession(access.session), |change| {
            still_good(change, login)?;
            let shares = shares(change, id, wish.holder_changes)?;
            if !(said.is_empty() && shares.is_empty()) {
                restrictions::say(change, (&object, id), |restrictions, speaker| {
                    restrictions.change(speaker, &said, alone);
                    for (user, shared) in &shares {
                        restrictions.share(speaker, user.0, *shared, alone);
                    }
                })?;
            }
            for note in notes {
                let all = if means_all && !said.is_empty() { &left[..] } else { &[] };
                let note = all.iter().fold(note.object(id), |note, other| note.object(Id(*other)));
                change.audit(access.login, note)?;
            }
            // An older build may have resumed the key only in its attributes, so always rewrite a key's record.
            let only_suspends = wish.holder_changes.is_empty() && wish.changes.is_empty();
            if !only_suspends || object != *found.key.object() || version::is_versioned(&object) {
                let mut object = object;
                if wish.changes.iter().all(|(kind, _)| *kind != CKA_END_DATE) && is_retired_version(&object) {
                    keep_last_day(&stored(change, login, &found)?, &mut object);
                }
                write_next(change, login, (&found, object), wish.holder_changes)?;
            }
            others.iter().try_for_each(|other| write_other(change, login, other, wish))
        })?;
        let mut index = self.index_for_change();
        if !said.is_empty() || !wish.holder_changes.is_empty() {
            index.forget_restrictions();
        }
        others.iter().chain([&found]).for_each(|one| index.forget(one.header.id));
        Ok(())
    }
}
