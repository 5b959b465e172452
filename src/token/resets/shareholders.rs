//! Reset policy `quorum`: which officers hold shares of users' reset keys.
//!
//! An officer who could create shareholders alone could form a quorum alone. So a new officer, or one whose password
//! another officer set, can manage users but holds no shares. They must first choose a password, which generates keys
//! that nobody else has had. While there are fewer shareholders than the threshold, they then become one immediately:
//! no quorum exists to approve it, and no user keys are within reach. After that, a quorum of the current shareholders
//! must approve. The number of shareholders may never drop below the threshold again, or officers could once more
//! become shareholders without approval.

use crate::Login;
use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::records::resets::{ResetRequest, ShareholderStatus};
use crate::records::user::{ReadUsers, User, reset_request_index_term};
use crate::resets::approvals::build_prohibited_error;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_store::{ReadRecords, RecordKind, WriteTransaction};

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
    let enough = list_shareholders(change)?.len() >= threshold as usize;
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
