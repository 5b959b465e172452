//! Renewal of a user's keys when they replace a temporary password.
//!
//! Someone who set a user's password, and has the token file and the seal key, may have copied the user keys and every
//! data key that those unwrap. So the first password that the user chooses generates new user keys, in the same
//! transaction. The user's own objects get new data keys. Data keys of objects shared with the user are rewrapped for
//! the new keys and flagged, so that the owner's next change to such an object replaces its data key too.
//!
//! With reset policy `keeps`, users do not have the reset key. They escrow their new keys under its public key, which
//! is in the token record.

use crate::audit::Note;
use crate::store::{BodyKey, Change, Header, Kind, ReadRecords};
use crate::token::Login;
use crate::token::objects::sharing::{self, lost_term, moved_term};
use crate::token::objects::trusted;
use crate::token::records::login::open_data_key;
use crate::token::records::resets::Part;
use crate::token::records::user::User;
use crate::token::records::user_keys::{UserKeys, give_data_key};
use crate::token::resets::reset_key::{self, ResetKey};
use crate::token::resets::{approvals, shareholders};
use std::sync::Arc;
use strongroom_base::error::{Error, Result, succeeds};
use strongroom_model::Id;
use strongroom_model::config::ResetPolicy;
use strongroom_model::object::Object;
use strongroom_model::token::Role;

/// Returns whether the user's password is temporary, that is, set by someone else. For an officer under policy
/// `quorum`, this follows from the shareholder status.
pub fn is_given(policy: ResetPolicy, user: &User) -> bool {
    match (policy, user.role) {
        (ResetPolicy::Quorum { .. }, Role::Officer) => user.part == Part::Given,
        _ => user.given,
    }
}

/// Updates a user's keys for a password that the user chose. If the previous password was temporary, or `end_logins` is
/// set, generates and returns new keys, and escrows them as the reset policy requires.
///
/// If escrow is not possible, the keys are unchanged and the password still counts as temporary; with `end_logins` this
/// fails with `ActionProhibited`.
pub fn own_password(
    change: &mut Change<'_>,
    policy: ResetPolicy,
    user: &mut User,
    login: &Login,
    end_logins: bool,
) -> Result<Option<UserKeys>> {
    let given = is_given(policy, user);
    let renews = given || end_logins;
    let keys = if renews { UserKeys::random()? } else { login.keys.clone() };
    let provided = match (policy, user.role) {
        (ResetPolicy::Keeps, _) if renews => keep(change, user, login, &keys)?,
        // The user was restored from a backup whose reset key no longer exists.
        (ResetPolicy::Keeps, Role::User) if user.keys_for_reset.is_empty() => {
            succeeds(|| reset_key::keep_by_public_half(change, user, &keys))
        }
        (ResetPolicy::Quorum { threshold }, Role::User) => {
            match approvals::deal(change, user, &keys, threshold) {
                Ok(()) => true,
                // A shortage of shareholding officers must not block a password change.
                Err(Error::ActionProhibited) if !end_logins => false,
                Err(error) => return Err(error),
            }
        }
        (ResetPolicy::Quorum { threshold }, Role::Officer) if given => {
            user.part = shareholders::part_of_own_password(change, threshold)?;
            true
        }
        _ => true,
    };
    if end_logins && !provided {
        let why = "has no usable reset key; a new password set by another officer ends all logins";
        return Err(approvals::refused(&user.name, why));
    }
    if !(renews && provided) {
        return Ok(None);
    }
    user.given = false;
    user.renew();
    let holds_shares = !given && user.role == Role::Officer && matches!(policy, ResetPolicy::Quorum { .. });
    if change.member_id().is_some() || holds_shares {
        // Another host may encrypt for the old keys until it receives this change. An officer's shares of users' reset
        // keys are encrypted for them until these users get another password.
        let earlier = user.earlier_keys.open(login.user, &login.keys);
        user.earlier_keys.renew(login.user, (&login.keys, &earlier), &keys.public)?;
    }
    Ok(Some(keys))
}

/// Escrows the new keys under reset policy `keeps`. Returns false if an officer's reset key cannot be decrypted.
fn keep(change: &mut Change<'_>, user: &mut User, login: &Login, keys: &UserKeys) -> Result<bool> {
    if user.role == Role::Officer {
        let Some(secret) = login.take_reset_key(user) else {
            log::warn!("{} has no usable reset key, and keeps the previous keys", user.name);
            return Ok(false);
        };
        ResetKey { secret, which: user.reset_which }.give(user, &keys.public)?;
        return Ok(true);
    }
    reset_key::keep_by_public_half(change, user, keys)?;
    Ok(true)
}

/// The numbers of objects re-encrypted for a user's new keys.
#[derive(Clone, Copy, Debug, Default)]
pub struct Moved {
    pub own: usize,
    pub shared: usize,
}

impl Moved {
    /// Adds the key renewal and these counts to an audit entry.
    pub fn noted_in(&self, note: Note) -> Note {
        note.detail("keys", "renewed").detail("objects", self.own).detail("shares", self.shared)
    }
}

/// Re-encrypts everything that a user's old keys protect for the new keys, which must already be in the user record.
/// Fails with `DeviceError` if an object is corrupt; nothing is changed then, because nobody could decrypt it later.
/// With `skip_unreadable`, objects encrypted for keys that this host does not have yet are skipped.
pub fn move_objects(change: &mut Change<'_>, old: &Login, new: &Arc<Login>, may_wait: bool) -> Result<Moved> {
    let mut moved = Moved::default();
    for id in change.held_by(old.user)? {
        match move_object(change, old, new, id, &mut moved) {
            Err(Error::DeviceError) if may_wait => {}
            other => other?,
        }
    }
    Ok(moved)
}

/// Re-encrypts one object from the keys of `old` to those of `new`.
pub fn move_object(
    change: &mut Change<'_>,
    old: &Login,
    new: &Arc<Login>,
    id: Id,
    moved: &mut Moved,
) -> Result<()> {
    let me = old.user;
    let (Some(record), Some(wrapped)) = (change.load(Kind::Object, id)?, change.load_key(id, me)?) else {
        return Ok(());
    };
    let data_key = open_data_key(old, id, &wrapped)?;
    if record.header.owner == me {
        let object = Object::decode(&change.open_body(&record, BodyKey::Data(&data_key))?)?;
        let object = trusted::seen(change, &record.header, object)?;
        let next = Header { version: record.header.version + 1, ..record.header };
        sharing::reseal(change, new, next, &object)?;
        moved.own += 1;
    } else {
        change.remove_key(id, me)?;
        // The object is shared by another user, and must remain recognisable as such.
        change.put_key(id, me, &give_data_key(&new.keys.public, id, me, &data_key)?)?;
        let terms = [lost_term(), moved_term(me, &new.keys.public)];
        change.add_terms(id, record.header.owner, &terms)?;
        moved.shared += 1;
    }
    Ok(())
}
