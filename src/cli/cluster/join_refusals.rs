//! Explains why `strongroom cluster join LINE` was refused, and what to do next.

use crate::output::{Failure, failure};
use strongroom_base::hint::{Hint, hint};
use strongroom_base::text::printable;
use strongroom_managed::etcd::EtcdVersion;
use strongroom_managed::join::{JoinError, JoinRefusal, Joiner};
use strongroom_token::cluster::invitations::InvitationRefusal;

/// Builds the error for a failed request. `may_be_member` says whether this run or an earlier one has asked to join.
pub(super) fn explain_join_error(joiner: &Joiner<'_>, error: &JoinError, may_be_member: bool) -> Failure {
    let (name, (what, next)) = (&joiner.line.name, describe_join_error(joiner, error));
    match may_be_member {
        false => failure!("{what} Nothing was changed.").hint(Hint::from(next)),
        true => failure!("{what} This host may be listed as a member already.").hint(hint!(
            "{next} If you give up instead, and a member lists this host, run \"strongroom cluster remove {name}\" there.",
            next,
            name
        )),
    }
}

/// Returns what has happened, and the advice.
pub(super) fn describe_join_error(joiner: &Joiner<'_>, error: &JoinError) -> (String, String) {
    match error {
        JoinError::Connection(error) => (
            format!("The inviting host does not respond at {}: {error}.", joiner.line.inviter),
            "check that its service is running, and that this host can resolve and reach that address. Then run this \
             command again."
                .into(),
        ),
        JoinError::Refused(refusal) => explain_refusal(joiner, refusal),
    }
}

fn explain_refusal(joiner: &Joiner<'_>, refusal: &JoinRefusal) -> (String, String) {
    let (inviter, address) = (&joiner.line.inviter, joiner.address);
    match refusal {
        JoinRefusal::Invitation(refusal) => explain_invitation_refusal(joiner, *refusal),
        JoinRefusal::EtcdVersion(cluster) => {
            let problem = EtcdVersion::parse(cluster).and_then(|cluster| joiner.etcd_version.check_can_join(cluster).err());
            problem.map(|problem| (problem.message, problem.hint.map(|hint| hint.to_string()).unwrap_or_default())).unwrap_or_else(|| {
                let (own, cluster) = (joiner.etcd_version, printable(cluster));
                (
                    format!("This host has etcd {own}, which cannot join a cluster of etcd {cluster}."),
                    "install the release of Strongroom that the other hosts run, and run this command again.".into(),
                )
            })
        }
        JoinRefusal::NameNotResolved => (
            format!("The inviting host cannot resolve this host's address, {address}."),
            "run this command again with --advertise HOST:PORT, naming an address that the other hosts can use.".into(),
        ),
        JoinRefusal::Unreachable => (
            format!("The inviting host cannot reach this host at {address}."),
            "allow connections to that port in the firewall, or name another address with --advertise HOST:PORT and \
             --listen. Then run this command again."
                .into(),
        ),
        JoinRefusal::NoQuorum(reason) => (
            format!("The cluster cannot add a member now: {}.", printable(reason)),
            format!(
                "run \"strongroom cluster status\" on {inviter}, and start the hosts that are down. Then run this \
                 command again."
            ),
        ),
        JoinRefusal::Failed(reason) => (
            format!("The inviting host could not add this host: {}.", printable(reason)),
            format!("read the service's log on {inviter}, and correct the cause. Then run this command again."),
        ),
    }
}

fn explain_invitation_refusal(joiner: &Joiner<'_>, refusal: InvitationRefusal) -> (String, String) {
    let (name, inviter) = (&joiner.line.name, &joiner.line.inviter);
    // Commands for another host have no backticks, which would add this host's --config to them.
    let invite = format!("get a new line: run \"strongroom cluster invite {name}\" on a member.");
    let replace = format!(
        "get a line for another name: run \"strongroom cluster invite NAME\" on a member. If {name} is gone for good, or \
         was this machine, run \"strongroom cluster invite {name} --replace\"."
    );
    match refusal {
        InvitationRefusal::Unknown => (
            format!(
                "The host at {inviter} does not know this line. A newer line for {name} may have replaced it."
            ),
            invite,
        ),
        InvitationRefusal::Used => (
            "This line was already used.".into(),
            format!(
                "{replace} If you do not know who has used it, remove {name} at once: it has the whole token."
            ),
        ),
        InvitationRefusal::Expired => ("This line has expired.".into(), invite),
        InvitationRefusal::OfficerRevoked => {
            ("The officer who issued this line has since been deleted, locked or logged out, or their client was revoked.".into(), invite)
        }
        InvitationRefusal::WrongName => (format!("This line was not issued for the name {name}."), invite),
        InvitationRefusal::NameInUse => (format!("A member is already called {name}."), replace),
        InvitationRefusal::JoinerRemoved => {
            ("This host has joined with this line before, and was then removed.".into(), invite)
        }
        InvitationRefusal::InviterRemoved => {
            (format!("The host at {inviter} was removed from the cluster after it issued this line."), invite)
        }
        InvitationRefusal::TooManyMembers => (
            "The cluster has the maximum number of members.".into(),
            "remove one with \"strongroom cluster remove NAME\" on a member. Then run this command again."
                .into(),
        ),
    }
}
