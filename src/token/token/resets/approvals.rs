//! Reset policy `quorum`: a user's keys can be recovered once enough officers approve. They approve one at a time, each
//! in a separate process.
//!
//! Each user has a separate reset key. When the user is created, and at each password change, it is split into one
//! Shamir share per current shareholder (`shareholders.rs`). The shares are stored in the user record as HPKE
//! ciphertexts, as is a pending reset request. To approve, an officer decrypts their share and re-encrypts it for the
//! requester, bound to the request. An approval therefore reveals nothing about other users, and fewer shares than the
//! threshold reveal nothing at all.

use crate::audit::{Event, Note};
use crate::store::{Change, Kind, ReadRecords};
use crate::token::policy::{self, Operation};
use crate::token::records::login::still_good;
use crate::token::records::resets::Request;
use crate::token::records::token::ReadOwnRecord;
use crate::token::records::user::{ReadUsers, User, nobody, request_term};
use crate::token::records::user_keys::{self, UserKeys};
use crate::token::resets::shareholders;
use crate::token::transaction::Durable;
use crate::token::{Access, Login, Token};
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::{Secret, random, shamir};
use strongroom_model::Id;
use strongroom_model::config::ResetPolicy;
use strongroom_model::token::Role;

/// A pending request, as officers see it in a list.
#[derive(Clone, Debug)]
pub struct PendingReset {
    pub user: String,
    /// Whether this is a request to make an officer a shareholder, rather than to reset a password.
    pub shareholder: bool,
    pub officer: String,
    /// The officers who have approved, including the requester.
    pub approved: Vec<String>,
    pub needed: u32,
    /// The expiry time, in Unix seconds.
    pub expires: u64,
}

/// Returns the associated data of an officer's stored share.
fn share_purpose(user: Id, officer: Id) -> Vec<u8> {
    [&b"share"[..], &user.0, &officer.0].concat()
}

/// Returns an `ActionProhibited` error that names the user or officer, and the reason.
pub(in crate::token) fn refused(name: &str, why: &str) -> Error {
    Error::ActionProhibited.because(format_args!("{name}: {why}"))
}

/// Generates a new reset key for a user, and encrypts a share of it for each shareholder. Fails with `ActionProhibited`
/// if there are too few shareholders.
pub fn deal(change: &mut Change<'_>, user: &mut User, keys: &UserKeys, threshold: u32) -> Result<()> {
    let officers = change.shareholders()?;
    if officers.len() < threshold as usize {
        return Err(Error::ActionProhibited.because(format_args!(
            "reset policy quorum: a user needs {threshold} officers who hold shares, and there are {}; an officer \
             receives shares after changing the temporary password that another officer set",
            officers.len()
        )));
    }
    let reset = Secret::random(32)?;
    let shares = shamir::split(&reset, threshold as usize, officers.len())?;
    user.keys_for_reset = keys.wrap_for_reset(&reset)?;
    let id = user.header.id;
    let give = |(officer, share): (&User, &Secret)| {
        let to = officer.header.id;
        user_keys::give_reset_share(&officer.public, &share_purpose(id, to), share).map(|sealed| (to, sealed))
    };
    user.reset_shares = officers.iter().zip(&shares).map(give).collect::<Result<_>>()?;
    user.request = None;
    Ok(())
}

/// Decrypts a share with the officer's current or earlier keys.
fn open_share(officer: &Login, purpose: &[u8], sealed: &[u8]) -> Option<Secret> {
    let open = |keys: &UserKeys| keys.take_reset_share(purpose, sealed).ok();
    open(&officer.keys).or_else(|| officer.earlier().iter().find_map(open))
}

/// An officer's own share of a user's reset key, if they have one.
fn own_share(officer: &Login, user: &User) -> Option<Secret> {
    let (_, sealed) = user.reset_shares.iter().find(|(holder, _)| *holder == officer.user)?;
    open_share(officer, &share_purpose(user.header.id, officer.user), sealed)
}

/// Recovers a user's keys from the approved shares and the requesting officer's own. Fails with `ActionProhibited` for
/// any other officer, or if there are too few shares.
pub fn collect(officer: &Login, user: &User, threshold: u32) -> Result<UserKeys> {
    let refused = |why: &str| refused(&format!("reset of {}", user.name), why);
    let request = user.request.as_ref().ok_or_else(|| refused("nobody has requested it"))?;
    if request.officer != officer.user {
        return Err(refused("another officer requested it, and only that officer can finish it"));
    }
    if request.is_void() {
        return Err(refused("the request is more than a day old"));
    }
    let mut shares: Vec<Secret> = own_share(officer, user).into_iter().collect();
    for (from, sealed) in &request.approvals {
        shares.extend(open_share(officer, &request.purpose(user.header.id, *from), sealed));
    }
    if shares.len() < threshold as usize {
        return Err(refused(&format!("{} of {threshold} officers approved it", shares.len())));
    }
    let keys = shamir::combine(&shares)
        .and_then(|reset| UserKeys::unwrap_for_reset(&reset, &user.keys_for_reset, user.public));
    keys.map_err(|_| Error::DeviceError.because("a user's keys cannot be decrypted for the reset"))
}

impl Token {
    /// Requests approval to reset a user's password, or to make an officer a shareholder. Replaces any earlier request
    /// for that account. Fails with `ActionProhibited` unless the policy is `quorum`.
    pub fn request_reset(&self, access: Access<'_>, name: &str) -> Result<()> {
        let officer = Self::officer(access, Operation::ManageUsers)?;
        let mut nonce = [0; 16];
        random::fill(&mut nonce)?;
        self.change_request(officer, name, Event::ResetRequested, |change, user, _| {
            let request = Request::new(officer.user, nonce);
            user.request = Some(match user.role {
                Role::Officer => shareholders::ask(change, officer, user, request)?,
                _ => request,
            });
            Ok(())
        })
    }

    /// Approves a request, by encrypting this officer's share for the requester or by agreeing to a new shareholder.
    /// Fails with `ActionProhibited` if there is no request, if this officer made it, or if this officer has no share.
    pub fn approve_reset(&self, access: Access<'_>, name: &str) -> Result<()> {
        let officer = Self::officer(access, Operation::ManageUsers)?;
        self.change_request(officer, name, Event::ResetApproved, |change, user, threshold| {
            if user.role == Role::Officer {
                return shareholders::approve(change, officer, user, threshold);
            }
            let refused = |why| refused(&format!("reset of {name}"), why);
            let share = own_share(officer, user);
            let id = user.header.id;
            let request = user.request.as_mut().filter(|request| !request.is_void());
            let request = request.ok_or_else(|| refused("nobody has requested it"))?;
            if request.officer == officer.user {
                return Err(refused("the officer who requested it has already approved it"));
            }
            let share =
                share.ok_or_else(|| refused("this officer was added after the user's last password change, and holds no share"))?;
            let asking = change.user(request.officer)?.filter(|asking| asking.role == Role::Officer);
            let asking = asking.ok_or_else(|| refused("the user who requested it is no longer an officer"))?;
            let sealed =
                user_keys::give_reset_share(&asking.public, &request.purpose(id, officer.user), &share)?;
            request.approvals.retain(|(from, _)| *from != officer.user);
            request.approvals.push((officer.user, sealed));
            Ok(())
        })
    }

    /// Withdraws a request, with its approvals. Any officer may.
    pub fn cancel_reset(&self, access: Access<'_>, name: &str) -> Result<()> {
        let officer = Self::officer(access, Operation::ManageUsers)?;
        self.change_request(officer, name, Event::ResetCanceled, |_, user, _| {
            let request = user.request.take();
            let none = || Error::ArgumentsBad.because(format_args!("no reset of {name} has been requested"));
            request.map(drop).ok_or_else(none)
        })
    }

    fn change_request(
        &self,
        officer: &Arc<Login>,
        name: &str,
        event: Event,
        work: impl FnOnce(&mut Change<'_>, &mut User, u32) -> Result<()>,
    ) -> Result<()> {
        let store = self.store()?;
        let ResetPolicy::Quorum { threshold } = store.reset_policy()? else {
            return Err(Error::ActionProhibited.because("the token's reset policy is not quorum"));
        };
        self.write(&store, Durable::AsConfigured, |change| {
            still_good(change, officer)?;
            let mut user = change.user_named(name)?.ok_or_else(|| nobody(name))?;
            // Audit the action first, so that its entry precedes those of its consequences.
            change.audit(Some(officer), Note::of(event).user(user.person()))?;
            work(change, &mut user, threshold)?;
            user.save(change)
        })
    }

    /// The pending requests. Only officers may see them.
    pub fn pending_resets(&self, access: Access<'_>) -> Result<Vec<PendingReset>> {
        policy::may_manage(Access { write: true, ..access }, Operation::ManageUsers)?;
        let store = self.store()?;
        let ResetPolicy::Quorum { threshold: needed } = store.reset_policy()? else {
            return Ok(Vec::new());
        };
        let name = |id| store.user(id).map(|user| user.map_or_else(String::new, |user| user.name));
        let mut pending = Vec::new();
        for header in store.find(Kind::User, &[Id::NONE], &[request_term()])? {
            let Some(user) = store.user(header.id)? else { continue };
            let Some(request) = user.request.filter(|request| !request.is_void()) else { continue };
            let own = user.reset_shares.iter().any(|(holder, _)| *holder == request.officer);
            let asking = own.then_some(request.officer);
            let approved = asking.into_iter().chain(request.approvals.iter().map(|(from, _)| *from));
            pending.push(PendingReset {
                user: user.name,
                shareholder: user.role == Role::Officer,
                officer: name(request.officer)?,
                approved: approved.map(name).collect::<Result<_>>()?,
                needed,
                expires: request.expires(),
            });
        }
        Ok(pending)
    }
}
