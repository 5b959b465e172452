//! The reset key R of policy `keeps`. Users' keys lie under it, and each officer can open it, so a forgotten password
//! costs no keys. Officers' own keys lie under no reset key: otherwise a deleted officer could open the next one.
//!
//! Each deletion of an officer brings a new reset key. Hosts that are cut off from each other may each make one, or
//! write a user's record meanwhile. So each record says which reset key it belongs to, and officers keep the earlier
//! ones. When an officer logs in, users' keys under an earlier reset key are moved to the present one
//! (`cluster/reconciliation.rs`). That repair encrypts nothing for the public half of a reset key, and gives no officer
//! a reset key: whoever can write the file may have put that half, or that officer, there.

use crate::store::{Change, Kind, ReadRecords};
use crate::token::Login;
use crate::token::records::earlier_keys::UnlinkedKeys;
use crate::token::records::resets::{RESET_PUBLIC, ResetKeyId};
use crate::token::records::token::ReadOwnRecord;
use crate::token::records::user::{ReadUsers, User};
use crate::token::records::user_keys::{self, UserKeys};
use crate::token::resets::shareholders;
use strongroom_base::error::{Error, Result, succeeds};
use strongroom_crypto::Secret;
use strongroom_model::config::ResetPolicy;
use strongroom_model::object::Value;
use strongroom_model::token::Role;

/// How many earlier reset keys an officer keeps.
const MOST: usize = 16;

pub struct ResetKey {
    pub secret: Secret,
    pub which: ResetKeyId,
}

impl ResetKey {
    /// The first reset key of a token.
    pub fn first() -> Result<ResetKey> {
        Ok(ResetKey { secret: Secret::random(32)?, which: ResetKeyId::default() })
    }

    fn after(which: ResetKeyId) -> Result<ResetKey> {
        let secret = Secret::random(32)?;
        let which = which.next(user_keys::reset_public(&secret));
        Ok(ResetKey { secret, which })
    }

    /// Gives an officer the reset key, encrypted for their public key. An officer's own keys are never under a reset
    /// key: whoever has that key could keep the officer's keys, and open the next reset key with them.
    pub fn give(&self, officer: &mut User, public: &[u8; 32]) -> Result<()> {
        let former =
            std::mem::replace(&mut officer.reset_key, UserKeys::give_reset_key(public, &self.secret)?);
        let which = std::mem::replace(&mut officer.reset_which, self.which);
        officer.keep_former_reset_key(which, former);
        Ok(())
    }

    /// Encrypts a user's keys for this reset key. Keys that somebody encrypted for a public half stay such: nothing proves
    /// that they are the user's.
    pub fn keep(&self, user: &mut User, keys: &UserKeys) -> Result<()> {
        let is_proved = user.keys_for_reset.is_empty() || user_keys::is_under_reset_key(&user.keys_for_reset);
        user.keys_for_reset = match is_proved {
            true => keys.wrap_for_reset(&self.secret)?,
            false => keys.give_for_reset(&user_keys::reset_public(&self.secret))?,
        };
        user.reset_which = self.which;
        Ok(())
    }

    /// Opens a user's keys. `ActionProhibited` when they are under another reset key, `DeviceError` when they do not
    /// open.
    pub fn keys_of(&self, user: &User) -> Result<UserKeys> {
        UserKeys::unwrap_for_reset(&self.secret, &user.keys_for_reset, user.public).map_err(|_| {
            if user.reset_which == self.which {
                return Error::DeviceError.because(format_args!("{}'s keys do not open for reset", user.name));
            }
            Error::ActionProhibited.because(format_args!(
                "{}'s keys lie under another reset key than this officer has: either waits for another host, or another \
                 officer has it, and gives it with a new password",
                user.name
            ))
        })
    }
}

impl Login {
    /// Opens a reset key that was encrypted for this officer.
    fn open_reset_key(&self, record: &User, sealed: &[u8]) -> Option<Secret> {
        let take = |keys: &UserKeys| keys.take_reset_key(sealed).ok();
        // A host that had not received the officer's new keys encrypted it for the old ones.
        take(&self.keys).or_else(|| record.earlier_keys.open(self.user, &self.keys).iter().find_map(take))
    }

    /// The present reset key, from the officer's record.
    pub(in crate::token) fn take_reset_key(&self, record: &User) -> Option<Secret> {
        self.open_reset_key(record, &record.reset_key)
    }

    pub fn former_reset_keys(&self, record: &User) -> Vec<ResetKey> {
        let open = |(which, sealed): &(ResetKeyId, Vec<u8>)| {
            self.open_reset_key(record, sealed).map(|secret| ResetKey { secret, which: *which })
        };
        record.former_reset_keys.iter().filter_map(open).collect()
    }
}

impl User {
    /// Whether one of these reset keys proves that the present keys are the user's.
    pub(in crate::token) fn is_proved_by(&self, reset: &[ResetKey]) -> bool {
        let opens = |reset: &ResetKey| {
            UserKeys::unwrap_for_reset(&reset.secret, &self.keys_for_reset, self.public).is_ok()
        };
        user_keys::is_under_reset_key(&self.keys_for_reset) && reset.iter().any(opens)
    }

    /// As [`User::link_by_reset_key`], if a reset key proves the keys for which the others are encrypted. Otherwise the
    /// user's own login has to.
    pub(in crate::token) fn link_if_proved(&mut self, reset: &[ResetKey]) -> Result<bool> {
        if self.is_proved_by(reset) { self.link_by_reset_key(reset) } else { Ok(false) }
    }

    /// Links the unlinked keys that one of these reset keys opens. Answers whether there were any. Only for what an
    /// officer asks for: whoever can write the file may have put other present keys there.
    pub(in crate::token) fn link_by_reset_key(&mut self, reset: &[ResetKey]) -> Result<bool> {
        let open = |one: &UnlinkedKeys| {
            let with =
                |reset: &ResetKey| UserKeys::unwrap_for_reset(&reset.secret, &one.for_reset, one.public).ok();
            reset.iter().find_map(with)
        };
        let found: Vec<UserKeys> = self.earlier_keys.unlinked.iter().filter_map(open).collect();
        found.iter().try_for_each(|keys| self.earlier_keys.link(self.header.id, &self.public, keys))?;
        Ok(!found.is_empty())
    }

    /// Keeps an earlier reset key beside an officer's present one.
    pub fn keep_former_reset_key(&mut self, which: ResetKeyId, sealed: Vec<u8>) {
        let known = which == self.reset_which || self.former_reset_keys.iter().any(|(one, _)| *one == which);
        if !known && !sealed.is_empty() {
            self.former_reset_keys.push((which, sealed));
            self.former_reset_keys.sort_by_key(|(which, _)| std::cmp::Reverse(*which));
            self.former_reset_keys.truncate(MOST);
        }
    }
}

/// The reset key, from the officer's record. `UserNotLoggedIn` when the officer's keys do not open it.
pub fn reset_key(change: &mut Change<'_>, officer: &Login) -> Result<ResetKey> {
    let user = change.user(officer.user)?.ok_or(Error::UserNotLoggedIn)?;
    let secret = officer.take_reset_key(&user).ok_or(Error::UserNotLoggedIn)?;
    Ok(ResetKey { secret, which: user.reset_which })
}

/// Encrypts a user's keys for the reset key, with only its public half from the token's own record.
pub fn keep_by_public_half(change: &mut Change<'_>, user: &mut User, keys: &UserKeys) -> Result<()> {
    let (_, fields) = change.own_record()?;
    let public = fields.bytes(RESET_PUBLIC).try_into();
    let public = public.map_err(|_| Error::DeviceError.because("the token does not tell its reset key"))?;
    user.keys_for_reset = keys.give_for_reset(public)?;
    user.reset_which = ResetKeyId::of(&fields);
    Ok(())
}

/// Writes the public half of the first reset key into the token's own record.
pub fn tell(change: &mut Change<'_>, reset: &Secret) -> Result<()> {
    change.set_own_field(RESET_PUBLIC, Some(Value::Bytes(user_keys::reset_public(reset).to_vec())))
}

/// Prepares the deletion of an officer, so that nothing they may have kept opens what comes later. With policy `keeps`,
/// the token gets a new reset key, and each user's keys are encrypted under it. With ten thousand users that takes
/// seconds.
pub fn part_with(change: &mut Change<'_>, acting: &Login, leaving: &User, policy: ResetPolicy) -> Result<()> {
    match policy {
        ResetPolicy::Quorum { threshold } => shareholders::leave(change, leaving, threshold),
        ResetPolicy::Destroys => Ok(()),
        ResetPolicy::Keeps => {
            let old = reset_key(change, acting)?;
            let (header, mut fields) = change.own_record()?;
            if old.which < ResetKeyId::of(&fields) {
                return Err(Error::ActionProhibited.because(format_args!(
                    "{} has an earlier reset key than the token: another officer gives the right one with a new password",
                    acting.name
                )));
            }
            let new = ResetKey::after(old.which)?;
            new.which.tell(&mut fields);
            change.put_own_record(header, &fields)?;
            for header in change.list(Kind::User)? {
                match change.user(header.id)?.filter(|user| user.header.id != leaving.header.id) {
                    Some(user) => exchange(change, user, (&old, &new))?,
                    None => continue,
                }
            }
            Ok(())
        }
    }
}

fn exchange(change: &mut Change<'_>, mut user: User, (old, new): (&ResetKey, &ResetKey)) -> Result<()> {
    if user.role == Role::Officer {
        let public = user.public;
        new.give(&mut user, &public)?;
    } else {
        user.link_if_proved(std::slice::from_ref(old))?;
        match old.keys_of(&user) {
            Ok(keys) => new.keep(&mut user, &keys)?,
            Err(_) => log::warn!("{}'s keys did not open for reset before, and do not now", user.name),
        }
    }
    user.save(change)
}

/// Fits in a user's record from a backup or another cluster, where the token may have had another reset key (policy
/// `keeps`). A user's keys are encrypted under the present reset key. If they do not open, they lie under none: a
/// former officer may have kept the old reset key. An officer gets the present reset key. `old` is the reset key of the
/// backup or the other cluster, if it is known. Answers whether the record changed; the caller writes it.
pub fn rejoin(
    change: &mut Change<'_>,
    acting: &Login,
    policy: ResetPolicy,
    old: Option<&Secret>,
    user: &mut User,
) -> Result<bool> {
    if policy != ResetPolicy::Keeps {
        return Ok(false);
    }
    let new = reset_key(change, acting)?;
    let other = user.reset_which != new.which;
    if user.role == Role::Officer {
        let other = other || old.is_none_or(|old| *old != new.secret);
        if other {
            let public = user.public;
            new.give(user, &public)?;
        }
        return Ok(other);
    }
    if user.keys_for_reset.is_empty() {
        return Ok(false);
    }
    if succeeds(|| new.keys_of(user)) {
        user.reset_which = new.which;
        return Ok(other);
    }
    match old.and_then(|old| UserKeys::unwrap_for_reset(old, &user.keys_for_reset, user.public).ok()) {
        Some(keys) => new.keep(user, &keys)?,
        None => {
            log::warn!(
                "{}: {} does not have the reset key of then, so no officer can reset this password until {0} changes it",
                user.name,
                acting.name
            );
            user.keys_for_reset.clear();
        }
    }
    Ok(true)
}
