//! Reset policy `quorum`: which officers hold shares of users' reset keys.
//!
//! An officer who could create shareholders alone could form a quorum alone. So a new officer, or one whose password
//! another officer set, can manage users but holds no shares. They must first choose a password, which generates keys
//! that nobody else has had. While there are fewer shareholders than the threshold, they then become one immediately:
//! no quorum exists to approve it, and no user keys are within reach. After that, a quorum of the current shareholders
//! must approve. The number of shareholders may never drop below the threshold again, or officers could once more
//! become shareholders without approval.

use crate::audit::{Event, Note};
use crate::store::{Change, Kind, ReadRecords};
use crate::token::Login;
use crate::token::records::resets::{Part, Request};
use crate::token::records::user::{ReadUsers, User, request_term};
use crate::token::resets::approvals::refused;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;

impl Change<'_> {
    /// The officers who hold shares, as this transaction sees them.
    pub(in crate::token) fn shareholders(&mut self) -> Result<Vec<User>> {
        let mut officers = self.officers()?;
        officers.retain(|officer| officer.part == Part::Holds);
        Ok(officers)
    }
}

/// Cancels an officer's requests and approvals, before the officer is deleted or has their password reset. Fails with
/// `ActionProhibited` if too few shareholders would remain.
pub fn leave(change: &mut Change<'_>, officer: &User, threshold: u32) -> Result<()> {
    let holders = change.shareholders()?;
    if officer.part == Part::Holds && holders.len() == threshold as usize {
        return Err(Error::ActionProhibited.because(format_args!(
            "reset policy quorum: {threshold} officers must hold shares, and without {} it would be {}; \
             another one must take part first (`strongroom reset request OFFICER`)",
            officer.name,
            holders.len() - 1
        )));
    }
    let gone = officer.header.id;
    for header in change.find(Kind::User, &[Id::NONE], &[request_term()])? {
        let Some(mut user) = change.user(header.id)? else { continue };
        let Some(request) = &mut user.request else { continue };
        let before = request.approvals.len();
        request.approvals.retain(|(from, _)| *from != gone);
        let fewer = request.approvals.len() < before;
        let his = request.officer == gone || user.header.id == gone;
        if his {
            user.request = None;
        }
        if his || fewer {
            user.save(change)?;
        }
    }
    Ok(())
}

/// Returns an officer's status after they replace a temporary password.
pub fn part_of_own_password(change: &mut Change<'_>, threshold: u32) -> Result<Part> {
    let enough = change.shareholders()?.len() >= threshold as usize;
    Ok(if enough { Part::Waits } else { Part::Holds })
}

/// Builds the request to make an officer a shareholder. Fails with `ActionProhibited` if they already are one, or still
/// have a temporary password.
pub fn ask(change: &mut Change<'_>, asking: &Login, officer: &User, request: Request) -> Result<Request> {
    match officer.part {
        Part::Holds => Err(refused(&officer.name, "takes part in resets already")),
        Part::Given => Err(refused(
            &officer.name,
            "another officer knows the password; the officer must change it first (`strongroom user \
             change-password`)",
        )),
        Part::Waits => {
            let yes = change.user(asking.user)?.is_some_and(|asking| asking.part == Part::Holds);
            let approvals = if yes { vec![(asking.user, Vec::new())] } else { Vec::new() };
            Ok(Request { approvals, ..request })
        }
    }
}

/// Adds an approval. The last one that is needed makes the officer a shareholder.
pub fn approve(
    change: &mut Change<'_>,
    approving: &Arc<Login>,
    officer: &mut User,
    threshold: u32,
) -> Result<()> {
    let name = officer.name.clone();
    let holders: Vec<Id> = change.shareholders()?.iter().map(|holder| holder.header.id).collect();
    let request = officer.request.as_mut().filter(|request| !request.is_void());
    let request = request.ok_or_else(|| refused(&name, "nobody has requested it"))?;
    if !holders.contains(&approving.user) {
        return Err(refused(&name, "this officer holds no shares"));
    }
    if request.approvals.iter().any(|(from, _)| *from == approving.user) {
        return Err(refused(&name, "this officer has already approved it"));
    }
    request.approvals.push((approving.user, Vec::new()));
    let yes = request.approvals.iter().filter(|(from, _)| holders.contains(from)).count();
    if yes >= threshold as usize {
        officer.part = Part::Holds;
        officer.request = None;
        change.audit(Some(approving), Note::of(Event::ShareholderAdded).user(officer.person()))?;
    }
    Ok(())
}
