//! Reset policy `quorum`: a user's keys can be recovered once enough officers approve. They approve one at a time, each
//! in a separate process.
//!
//! Each user has a separate reset key. When the user is created, and at each password change, it is split into one
//! Shamir share per current shareholder. The shares are stored in the user record as HPKE
//! ciphertexts, as is a pending reset request. To approve, an officer decrypts their share and re-encrypts it for the
//! requester, bound to the request. An approval therefore reveals nothing about other users, and fewer shares than the
//! threshold reveal nothing at all.
//!
//! # Shareholders
//!
//! An officer who could create shareholders alone could form a quorum alone. So a new officer, or one whose password
//! another officer set, can manage users but holds no shares. They must first choose a password, which generates keys
//! that nobody else has had. While there are fewer shareholders than the threshold, they then become one immediately:
//! no quorum exists to approve it, and no user keys are within reach. After that, a quorum of the current shareholders
//! must approve. The number of shareholders may never drop below the threshold again, or officers could once more
//! become shareholders without approval.

use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::policy::{self, Operation};
use crate::records::login::check_login_valid;
use crate::records::resets::{ResetRequest, ShareholderStatus};
use crate::records::token::ReadTokenRecord;
use crate::records::user::{ReadUsers, User, build_no_such_user_error, reset_request_index_term};
use crate::records::user_keys::{self, UserKeys};
use crate::resets::approvals;
use crate::transaction::WriteDurability;
use crate::{Access, Login, Token};
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::{Secret, random, shamir};
use strongroom_model::Id;
use strongroom_model::config::ResetPolicy;
use strongroom_model::token::Role;
use strongroom_store::{ReadRecords, RecordKind, WriteTransaction};

/// A password reset request that awaits approval, as listed for officers.
#[derive(Clone, Debug)]
pub struct PendingReset {
    pub user: String,
    /// Whether this request is to let an officer hold Shamir shares for password resets, rather than to reset a
    /// password.
    pub shareholder: bool,
    pub officer: String,
    /// The officers who have approved, including the requester.
    pub approved: Vec<String>,
    pub needed: u32,
    /// The expiry time, in Unix seconds.
    pub expires: u64,
}

/// Returns the associated data of an officer's stored share.
fn share_aad(user: Id, officer: Id) -> Vec<u8> {
    [&b"share"[..], &user.0, &officer.0].concat()
}

/// Returns an `ActionProhibited` error that names the user or officer, and the reason.
pub(crate) fn build_prohibited_error(name: &str, reason: &str) -> Error {
    Error::ActionProhibited.because(format_args!("{name}: {reason}"))
}

/// Escrows a user's keys under a new random key, and encrypts a Shamir share of that key for each officer who holds
/// shares. Fails with `ActionProhibited` if there are too few such officers.
pub(crate) fn distribute_shares(
    change: &mut WriteTransaction<'_>,
    user: &mut User,
    keys: &UserKeys,
    threshold: u32,
) -> Result<()> {
    let officers = list_shareholders(change)?;
    if officers.len() < threshold as usize {
        return Err(Error::ActionProhibited.because(format_args!(
            "reset policy quorum: a user needs {threshold} officers who hold shares, and there are {}; an officer \
             receives shares after changing the temporary password that another officer set",
            officers.len()
        )));
    }
    let reset = Secret::random(32)?;
    let shares = shamir::split(&reset, threshold as usize, officers.len())?;
    user.escrowed_keys = keys.wrap_for_reset(&reset)?;
    let id = user.header.id;
    let encrypt_for_officer = |(officer, share): (&User, &Secret)| {
        let to = officer.header.id;
        user_keys::encrypt_reset_share(&officer.public, &share_aad(id, to), share).map(|sealed| (to, sealed))
    };
    user.reset_shares = officers.iter().zip(&shares).map(encrypt_for_officer).collect::<Result<_>>()?;
    user.request = None;
    Ok(())
}

/// Decrypts a share with the officer's current or earlier keys.
fn decrypt_share(officer: &Login, purpose: &[u8], sealed: &[u8]) -> Option<Secret> {
    let open = |keys: &UserKeys| keys.decrypt_reset_share(purpose, sealed).ok();
    open(&officer.keys).or_else(|| officer.earlier_keys().iter().find_map(open))
}

/// Decrypts this officer's Shamir share of the key that escrows `user`'s keys. Returns `None` if the officer has no
/// usable share.
fn decrypt_own_share(officer: &Login, user: &User) -> Option<Secret> {
    let (_, sealed) = user.reset_shares.iter().find(|(holder, _)| *holder == officer.user)?;
    decrypt_share(officer, &share_aad(user.header.id, officer.user), sealed)
}

/// Recovers a user's keys from the approved shares and the requesting officer's own. Fails with `ActionProhibited` for
/// any other officer, or if there are too few shares.
pub(crate) fn recover_user_keys(officer: &Login, user: &User, threshold: u32) -> Result<UserKeys> {
    let prohibited = |reason: &str| build_prohibited_error(&format!("reset of {}", user.name), reason);
    let request = user.request.as_ref().ok_or_else(|| prohibited("nobody has requested this reset"))?;
    if request.officer != officer.user {
        return Err(prohibited("another officer requested this reset, and only that officer can finish it"));
    }
    if request.is_expired() {
        return Err(prohibited("the password reset request is more than a day old"));
    }
    let mut shares: Vec<Secret> = decrypt_own_share(officer, user).into_iter().collect();
    for (from, sealed) in &request.approvals {
        shares.extend(decrypt_share(officer, &request.approval_aad(user.header.id, *from), sealed));
    }
    if shares.len() < threshold as usize {
        return Err(prohibited(&format!("{} of {threshold} officers approved the reset", shares.len())));
    }
    let keys = shamir::combine(&shares)
        .and_then(|reset| UserKeys::unwrap_for_reset(&reset, &user.escrowed_keys, user.public));
    keys.map_err(|_| {
        Error::DeviceError.because("a user's escrowed keys cannot be decrypted for the password reset")
    })
}

impl Token {
    /// Requests approval to reset a user's password, or to make an officer a shareholder. Replaces any earlier request
    /// for that account. Fails with `ActionProhibited` unless the policy is `quorum`.
    pub fn request_reset(&self, access: Access<'_>, name: &str) -> Result<()> {
        let officer = Self::require_officer(access, Operation::ManageUsers)?;
        let mut nonce = [0; 16];
        random::fill(&mut nonce)?;
        self.update_reset_request(officer, name, Event::ResetRequested, |change, user, _| {
            let request = ResetRequest::new(officer.user, nonce);
            user.request = Some(match user.role {
                Role::Officer => approvals::request_shareholder_status(change, officer, user, request)?,
                Role::User => request,
                Role::Auditor | Role::Appliance => {
                    let reason =
                        "has no keys to protect, so one officer can set a new password without approval";
                    return Err(build_prohibited_error(name, reason));
                }
            });
            Ok(())
        })
    }

    /// Approves a request, by encrypting this officer's share for the requester or by agreeing to a new shareholder.
    /// Fails with `ActionProhibited` if there is no request, if this officer made it, or if this officer has no share.
    /// Any officer can replace a request, so it also fails unless the officer called `requester`, if any, has made it.
    pub fn approve_reset(&self, access: Access<'_>, name: &str, requester: Option<&str>) -> Result<()> {
        let officer = Self::require_officer(access, Operation::ManageUsers)?;
        self.update_reset_request(officer, name, Event::ResetApproved, |change, user, threshold| {
            if let Some((expected, request)) = requester.zip(user.request.as_ref())
                && change.user_named(expected)?.is_none_or(|expected| expected.header.id != request.officer)
            {
                return Err(build_prohibited_error(name, &format!("the request is not from {expected}")));
            }
            if user.role == Role::Officer {
                return approvals::approve_new_shareholder(change, officer, user, threshold);
            }
            let prohibited = |reason| build_prohibited_error(&format!("reset of {name}"), reason);
            let share = decrypt_own_share(officer, user);
            let id = user.header.id;
            let request = user.request.as_mut().filter(|request| !request.is_expired());
            let request = request.ok_or_else(|| prohibited("nobody has requested this reset"))?;
            if request.officer == officer.user {
                return Err(prohibited("the officer who requested the reset already counts as an approver"));
            }
            let share = share.ok_or_else(|| {
                prohibited("this officer was added after the user's last password change, and holds no share of the user's \
                 reset key")
            })?;
            let requester = change.user(request.officer)?.filter(|requester| requester.role == Role::Officer);
            let requester = requester
                .ok_or_else(|| prohibited("the user who requested the reset is no longer an officer"))?;
            let sealed = user_keys::encrypt_reset_share(
                &requester.public,
                &request.approval_aad(id, officer.user),
                &share,
            )?;
            request.approvals.retain(|(from, _)| *from != officer.user);
            request.approvals.push((officer.user, sealed));
            Ok(())
        })
    }

    /// Withdraws a reset request together with its approvals. Any officer may do this.
    pub fn cancel_reset(&self, access: Access<'_>, name: &str) -> Result<()> {
        let officer = Self::require_officer(access, Operation::ManageUsers)?;
        self.update_reset_request(officer, name, Event::ResetCanceled, |_, user, _| {
            let request = user.request.take();
            let none = || Error::ArgumentsBad.because(format_args!("no reset of {name} has been requested"));
            request.map(drop).ok_or_else(none)
        })
    }

    fn update_reset_request(
        &self,
        officer: &Arc<Login>,
        name: &str,
        event: Event,
        f: impl FnOnce(&mut WriteTransaction<'_>, &mut User, u32) -> Result<()>,
    ) -> Result<()> {
        let store = self.store()?;
        let ResetPolicy::Quorum { threshold } = store.reset_policy()? else {
            return Err(Error::ActionProhibited.because("the token's reset policy is not quorum"));
        };
        self.write(&store, WriteDurability::AsConfigured, |change| {
            check_login_valid(change, officer)?;
            let mut user = change.user_named(name)?.ok_or_else(|| build_no_such_user_error(name))?;
            // Audit the action first, so that its entry precedes those of its consequences.
            change.audit(Some(officer), PendingAuditEntry::of(event).user(user.audit_principal()))?;
            f(change, &mut user, threshold)?;
            user.save(change)
        })
    }

    /// Returns the password reset requests that await approval. Requires an officer.
    pub fn pending_resets(&self, access: Access<'_>) -> Result<Vec<PendingReset>> {
        policy::may_manage(Access { write: true, ..access }, Operation::ReadStatus)?;
        let store = self.store()?;
        let ResetPolicy::Quorum { threshold: needed } = store.reset_policy()? else {
            return Ok(Vec::new());
        };
        let name = |id| store.user(id).map(|user| user.map_or_else(String::new, |user| user.name));
        let mut pending = Vec::new();
        for header in store.find(RecordKind::User, &[Id::NONE], &[reset_request_index_term()])? {
            let Some(user) = store.user(header.id)? else { continue };
            let Some(request) = user.request.filter(|request| !request.is_expired()) else { continue };
            let requester_has_share = user.reset_shares.iter().any(|(holder, _)| *holder == request.officer);
            let requester = requester_has_share.then_some(request.officer);
            let approved = requester.into_iter().chain(request.approvals.iter().map(|(from, _)| *from));
            pending.push(PendingReset {
                user: user.name,
                shareholder: user.role == Role::Officer,
                officer: name(request.officer)?,
                approved: approved.map(name).collect::<Result<_>>()?,
                needed,
                expires: request.expires_at(),
            });
        }
        Ok(pending)
    }
}

/// Cancels an officer's requests and approvals, before the officer is deleted or has their password reset. Fails with
/// `ActionProhibited` if too few shareholders would remain.
pub(crate) fn withdraw_officer(
    change: &mut WriteTransaction<'_>,
    officer: &User,
    threshold: u32,
) -> Result<()> {
    let shareholders = list_shareholders(change)?;
    if officer.shareholder_status == ShareholderStatus::Shareholder
        && shareholders.len() == threshold as usize
    {
        return Err(Error::ActionProhibited.because(format_args!(
            "reset policy quorum: {threshold} officers must hold shares, but without {} there would be only {}; \
             make another officer a shareholder first (`strongroom reset request OFFICER`)",
            officer.name,
            shareholders.len() - 1
        )));
    }
    let officer_id = officer.header.id;
    for header in change.find(RecordKind::User, &[Id::NONE], &[reset_request_index_term()])? {
        let Some(mut user) = change.user(header.id)? else { continue };
        let Some(request) = &mut user.request else { continue };
        let before = request.approvals.len();
        request.approvals.retain(|(from, _)| *from != officer_id);
        let lost_approval = request.approvals.len() < before;
        let involves_officer = request.officer == officer_id || user.header.id == officer_id;
        if involves_officer {
            user.request = None;
        }
        if involves_officer || lost_approval {
            user.save(change)?;
        }
    }
    Ok(())
}

/// Returns an officer's status after they replace a temporary password.
pub(crate) fn status_after_password_change(
    change: &mut WriteTransaction<'_>,
    threshold: u32,
) -> Result<ShareholderStatus> {
    // Concurrent deletions on two hosts can leave too few. Users with shares prove that there were enough.
    let enough = list_shareholders(change)?.len() >= threshold as usize
        || change.salvage_users()?.any(|user| !user.reset_shares.is_empty());
    Ok(if enough { ShareholderStatus::AwaitingApproval } else { ShareholderStatus::Shareholder })
}

/// Builds the request to make an officer a shareholder, who holds Shamir shares for password resets. Fails with
/// `ActionProhibited` if the officer already is one, or still has a temporary password.
pub(crate) fn request_shareholder_status(
    change: &mut WriteTransaction<'_>,
    requester: &Login,
    officer: &User,
    request: ResetRequest,
) -> Result<ResetRequest> {
    match officer.shareholder_status {
        ShareholderStatus::Shareholder => {
            Err(build_prohibited_error(&officer.name, "already holds shares for password resets"))
        }
        ShareholderStatus::TemporaryPassword => Err(build_prohibited_error(
            &officer.name,
            "another officer knows the password; the officer must change it first (`strongroom user \
             change-password`)",
        )),
        ShareholderStatus::AwaitingApproval => {
            let is_shareholder = change
                .user(requester.user)?
                .is_some_and(|requester| requester.shareholder_status == ShareholderStatus::Shareholder);
            let approvals = if is_shareholder { vec![(requester.user, Vec::new())] } else { Vec::new() };
            Ok(ResetRequest { approvals, ..request })
        }
    }
}

/// Records one officer's approval for `officer` to hold Shamir shares for password resets. Once enough officers have
/// approved, `officer` becomes a shareholder.
pub(crate) fn approve_new_shareholder(
    change: &mut WriteTransaction<'_>,
    approving: &Arc<Login>,
    officer: &mut User,
    threshold: u32,
) -> Result<()> {
    let name = officer.name.clone();
    let shareholders: Vec<Id> = list_shareholders(change)?.iter().map(|holder| holder.header.id).collect();
    let request = officer.request.as_mut().filter(|request| !request.is_expired());
    let request = request.ok_or_else(|| {
        build_prohibited_error(&name, "nobody has requested that this officer become a shareholder")
    })?;
    if !shareholders.contains(&approving.user) {
        return Err(build_prohibited_error(&name, "this officer holds no shares for password resets"));
    }
    if request.approvals.iter().any(|(from, _)| *from == approving.user) {
        return Err(build_prohibited_error(&name, "this officer has already approved the request"));
    }
    request.approvals.push((approving.user, Vec::new()));
    let approval_count = request.approvals.iter().filter(|(from, _)| shareholders.contains(from)).count();
    if approval_count >= threshold as usize {
        officer.shareholder_status = ShareholderStatus::Shareholder;
        officer.request = None;
        change.audit(
            Some(approving),
            PendingAuditEntry::of(Event::ShareholderAdded).user(officer.audit_principal()),
        )?;
    }
    Ok(())
}

/// Returns the officers who hold Shamir shares for password resets, as of this transaction.
pub(crate) fn list_shareholders(change: &mut WriteTransaction<'_>) -> Result<Vec<User>> {
    let mut officers = change.officers()?;
    officers.retain(|officer| officer.shareholder_status == ShareholderStatus::Shareholder);
    Ok(officers)
}
