//! Finds requests for approval, each of which is kept by the host that will carry it out.

use crate::context::{Context, TargetHost};
use crate::output::{Failure, failure, usage};
use strongroom_base::error::printable;
use strongroom_base::hint::Hint;
use strongroom_base::notices::queue_notice;
use strongroom_model::Id;
use strongroom_protocol::admin::requests::approvals::{ListRequests, RequestList, RequestView};
use strongroom_protocol::admin::wording::format_count;
use strongroom_protocol::directory::IdentityKey;

/// The number of characters of a request's ID that must be given.
const MIN_ID_LENGTH: usize = 8;

/// The requests of one host.
pub(crate) struct HostRequests {
    pub(crate) target: TargetHost,
    pub(crate) list: RequestList,
    /// The key that the host proved on the connection over which it sent the list. `None` without TLS.
    pub(crate) key: Option<IdentityKey>,
}

/// A request, and a host that holds it.
pub(crate) type HeldRequest<'a> = (&'a HostRequests, &'a RequestView);

/// Asks every host of the slot, without a login. Warns about hosts that do not answer, and fails if none does.
pub(crate) fn requests_of_all_hosts(context: &mut Context) -> Result<Vec<HostRequests>, Failure> {
    let (mut hosts, mut failures) = (Vec::new(), Vec::new());
    let ask = |context: &mut Context| {
        let list = context.administer(ListRequests {})?;
        let key = context.open_session().and_then(|session| session.connection()?.host_key());
        Ok((list, key))
    };
    for target in TargetHost::all(context)? {
        match target.ask(context, ask) {
            Ok((list, key)) => hosts.push(HostRequests { target, list, key }),
            Err(failure) => failures.push((target.name().unwrap_or_default(), failure)),
        }
    }
    for (label, failure) in failures {
        if hosts.is_empty() {
            return Err(failure);
        }
        failure.log();
        queue_notice(format!("The requests at {label} are left out. {}", failure.message));
    }
    let unreadable: usize = hosts.iter().map(|host| host.list.unreadable).sum();
    if unreadable > 0 {
        let count = format_count(unreadable, "request");
        queue_notice(format!("This version cannot read {count}. Upgrade Strongroom on this machine."));
    }
    Ok(hosts)
}

/// Returns the ID that begins with `prefix`, and its request at each host that holds one. Only the opening of a closed key
/// is requested at several hosts.
pub(crate) fn find_request<'a>(
    hosts: &'a [HostRequests],
    prefix: &str,
) -> Result<(Id, Vec<HeldRequest<'a>>), Failure> {
    const ADVICE: &str = "run `strongroom approval list` to see the requests and their IDs.";
    if prefix.len() < MIN_ID_LENGTH {
        return Err(usage!("Give at least {MIN_ID_LENGTH} characters of the request's ID.").hint(ADVICE));
    }
    let prefix = printable(&prefix.to_ascii_lowercase());
    let all = hosts.iter().flat_map(|host| host.list.requests.iter().map(move |request| (host, request)));
    let found: Vec<_> = all.filter(|(_, request)| request.id().to_string().starts_with(&prefix)).collect();
    match found.first().map(|(_, request)| request.id()) {
        Some(id) if found.iter().all(|(_, request)| request.id() == id) => Ok((id, found)),
        Some(_) => Err(failure!("The IDs of several requests begin with {prefix}.").hint(ADVICE)),
        None => Err(failure!("There is no request {prefix}.")
            .because(
                "a request ends when it expires, is carried out or is cancelled, and when the quorum changes",
            )
            .hint(Hint::from(ADVICE) + " On a host, it shows only that host's.")),
    }
}
