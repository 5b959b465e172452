//! Reconciliation after a network partition, so that conflicting writes never lose a key.
//!
//! When two versions of a user record conflict, one is discarded (`store::merge`). The discarded version may be the
//! only one that has some of the user's keys, or has them escrowed under a new reset key. So on every host that
//! resolves the conflict, the winning version [`inherit`]s those keys. The remaining repairs need secrets that are only
//! available at login:
//!
//! * When an officer logs in (reset policy `keeps`), unlinked keys are linked, and user keys escrowed under an earlier
//!   reset key are re-encrypted under the current one.
//! * When a user logs in, data encrypted for the user's earlier keys is re-encrypted for the current ones. Unlinked
//!   keys are linked using the password that protects them.
//!
//! All repairs can be repeated, on any host. A failed repair never blocks a login, and is retried at the next one.

use crate::audit::{Event, Note};
use crate::store::{BodyKey, Change, Header, Kind, ReadRecords, RecordRow, Store};
use crate::token::objects::restrictions;
use crate::token::people::new_keys::{Moved, move_object};
use crate::token::records::earlier_keys::UnlinkedKeys;
use crate::token::records::login::still_good;
use crate::token::records::resets::ResetKeyId;
use crate::token::records::token::ReadOwnRecord;
use crate::token::records::user::{ReadUsers, User, astray_term};
use crate::token::records::user_keys::UserKeys;
use crate::token::resets::reset_key::reset_key;
use crate::token::transaction::Durable;
use crate::token::{Login, Token};
use std::sync::Arc;
use strongroom_base::error::Result;
use strongroom_crypto::Hash;
use strongroom_model::Id;
use strongroom_model::object::Object;
use strongroom_model::token::Role;

/// Accessors for tests.
impl Login {
    /// Returns whether the user's current keys alone can unwrap a data key.
    #[doc(hidden)]
    pub fn opens(&self, object: Id, wrapped: &[u8]) -> bool {
        self.keys.open_data_key(object, self.user, wrapped).is_ok()
    }

    #[doc(hidden)]
    pub fn opens_nothing_of_before(&self) -> bool {
        self.earlier().is_empty()
    }
}

impl User {
    /// Returns the keys to preserve when this record loses a conflict. Returns `None` for officers, who own no objects.
    pub(in crate::token) fn gives_way(&self) -> Option<UnlinkedKeys> {
        (self.role == Role::User).then(|| UnlinkedKeys {
            public: self.public,
            stretch: self.stretch,
            keys: self.keys.clone(),
            for_reset: self.keys_for_reset.clone(),
        })
    }

    /// Merges in what only the other version has. Returns whether this record changed.
    fn inherit(&mut self, other: &User) -> bool {
        let same = self.public == other.public;
        let known = |user: &User| {
            (user.earlier_keys.clone(), user.reset_which, user.former_reset_keys.clone(), user.last_lock)
        };
        let before = known(self);
        self.inherit_lock(other);
        let gives_way = if same { None } else { other.gives_way() };
        self.earlier_keys.join(&self.public, &other.earlier_keys, gives_way);
        if self.role == Role::Officer {
            // The current keys can decrypt what was encrypted for the officer's earlier ones.
            if self.earlier_keys.leads(&self.public, &other.public) {
                self.inherit_reset_keys(other);
            }
        } else if same && other.reset_which > self.reset_which {
            self.keys_for_reset.clone_from(&other.keys_for_reset);
            self.reset_which = other.reset_which;
        }
        before != known(self)
    }

    fn inherit_reset_keys(&mut self, other: &User) {
        let present = (other.reset_which, &other.reset_key);
        if present.0 > self.reset_which && !present.1.is_empty() {
            let former = std::mem::replace(&mut self.reset_key, present.1.clone());
            let which = std::mem::replace(&mut self.reset_which, present.0);
            self.keep_former_reset_key(which, former);
        } else {
            self.keep_former_reset_key(present.0, present.1.clone());
        }
        for (which, sealed) in &other.former_reset_keys {
            self.keep_former_reset_key(*which, sealed.clone());
        }
    }
}

/// Returns whether a discarded version may hold data that no other version has: a user's keys, or a key's restrictions.
pub fn leaves_something(gives_way: &RecordRow) -> bool {
    let Header { kind, id, .. } = gives_way.record.header;
    matches!(kind, Kind::User | Kind::Token) || kind == Kind::Object && restrictions::is_record(id)
}

/// Merges into the local record what only the other version of a conflict has, and replicates the result.
pub fn inherit(change: &mut Change<'_>, gives_way: &RecordRow) -> Result<()> {
    let other = gives_way.record.header;
    if !leaves_something(gives_way) {
        return Ok(());
    }
    if other.kind == Kind::Object {
        return if restrictions::join(change, gives_way)? { change.send(other.id) } else { Ok(()) };
    }
    let Ok(body) = change.open_body(&gives_way.record, BodyKey::Seal) else {
        log::warn!("cluster: an older version of {} cannot be decrypted, so nothing is carried over from it", other.id);
        return Ok(());
    };
    if other.kind == Kind::Token {
        let (header, mut fields) = change.own_record()?;
        let which = ResetKeyId::of(&Object::decode(&body)?);
        if which <= ResetKeyId::of(&fields) {
            return Ok(());
        }
        which.tell(&mut fields);
        change.put_own_record(header, &fields)?;
    } else {
        let other = User::decode(other, &body)?;
        // A user who was deleted inherits nothing.
        let Some(mut user) = change.user(other.header.id)? else { return Ok(()) };
        if !user.inherit(&other) {
            return Ok(());
        }
        user.save(change)?;
    }
    change.send(other.id)
}

impl Token {
    /// Runs the repairs that need the keys of the user who just logged in.
    pub(in crate::token) fn mend(&self, store: &Store, login: &Arc<Login>) {
        let mended = match login.role {
            _ if store.read_only() => Ok(()),
            Role::Officer => self.mend_resets(store, login),
            Role::User => self.catch_up_keys(store, login),
            Role::Appliance => Ok(()),
        };
        if let Err(error) = mended {
            log::warn!("{}: data that another host encrypted for earlier keys is still pending: {error:?}", login.name);
        }
    }

    fn mend_resets(&self, store: &Store, officer: &Arc<Login>) -> Result<()> {
        let Some(record) = store.user(officer.user)? else { return Ok(()) };
        // With the other policies, officers have no reset key.
        if record.reset_key.is_empty() {
            return Ok(());
        }
        let earlier = record.former_reset_keys.iter().map(|(which, _)| which.term());
        let mut waits = false;
        for term in earlier.chain([astray_term()]) {
            waits |= !store.find(Kind::User, &[Id::NONE], &[term])?.is_empty();
        }
        if !waits {
            return Ok(());
        }
        let mended = self.write(store, Durable::OnDisk, |change| {
            still_good(change, officer)?;
            let mut resets = vec![reset_key(change, officer)?];
            let Some(record) = change.user(officer.user)? else { return Ok(()) };
            resets.extend(officer.former_reset_keys(&record));
            for header in change.find(Kind::User, &[Id::NONE], &[astray_term()])? {
                let Some(mut user) = change.user(header.id)? else { continue };
                if user.link_if_proved(&resets)? {
                    user.save(change)?;
                }
            }
            for earlier in &resets[1..] {
                for header in change.find(Kind::User, &[Id::NONE], &[earlier.which.term()])? {
                    let Some(mut user) = change.user(header.id)? else { continue };
                    if let Ok(keys) = earlier.keys_of(&user) {
                        resets[0].keep(&mut user, &keys)?;
                        user.save(change)?;
                    }
                }
            }
            Ok(())
        });
        mended.map(drop)
    }

    /// Re-encrypts data from a user's earlier keys to the current ones. Checks only the objects that changed on this
    /// host since the last checkpoint.
    fn catch_up_keys(&self, store: &Store, login: &Arc<Login>) -> Result<()> {
        let earlier = login.earlier();
        if earlier.is_empty() {
            return Ok(());
        }
        let place = Place::of(login, &earlier);
        let since = place.load(store)?;
        let changes = store.changes(since.unwrap_or(0))?;
        let changed: Vec<Id> = match since {
            Some(_) if !changes.reset => {
                let objects = changes.records.iter().filter(|(kind, _)| *kind == Kind::Object);
                objects.map(|(_, id)| *id).collect()
            }
            _ => store.held_by(login.user)?,
        };
        let mut stale = Vec::new();
        for id in changed {
            let wrapped = store.load_key(id, login.user)?;
            let opens = |wrapped: &Vec<u8>| login.keys.open_data_key(id, login.user, wrapped).is_ok();
            if wrapped.is_some_and(|wrapped| !opens(&wrapped)) && !stale.contains(&id) {
                stale.push(id);
            }
        }
        if stale.is_empty() && since.is_some_and(|since| changes.upto < since + SELDOM) {
            return Ok(());
        }
        let moved = self.write(store, Durable::OnDisk, |change| {
            still_good(change, login)?;
            let mut moved = Moved::default();
            for id in stale {
                move_object(change, login, login, id, &mut moved)?;
            }
            place.save(change, changes.upto)?;
            if moved.own + moved.shared == 0 {
                return Ok(());
            }
            let note = Note::of(Event::KeysGathered).user(login.person());
            change.audit(Some(login), note.detail("objects", moved.own).detail("shares", moved.shared))
        });
        moved.map(drop)
    }
}

/// The number of file changes after which the checkpoint is saved even if nothing was re-encrypted. Until then, each
/// login rescans these changes.
const SELDOM: u64 = 1_000;

/// A position in the file's change log up to which nothing remains encrypted for a user's earlier keys. It is stored as
/// a row of `meta`, with a hash of the earlier keys.
struct Place {
    row: String,
    keys: [u8; 32],
}

impl Place {
    fn of(login: &Login, earlier: &[UserKeys]) -> Place {
        let publics: Vec<u8> = earlier.iter().flat_map(|keys| keys.public).collect();
        let mut keys = [0; 32];
        keys.copy_from_slice(&Hash::Sha256.digest(&publics));
        Place { row: format!("gathered-{}", login.user), keys }
    }

    fn load(&self, store: &Store) -> Result<Option<u64>> {
        let row = store.local(&self.row)?.unwrap_or_default();
        let Some((upto, keys)) = row.split_first_chunk::<8>() else { return Ok(None) };
        Ok((keys == self.keys).then(|| u64::from_le_bytes(*upto)))
    }

    fn save(&self, change: &mut Change<'_>, upto: u64) -> Result<()> {
        change.set_local(&self.row, &[&upto.to_le_bytes()[..], &self.keys].concat())
    }
}
