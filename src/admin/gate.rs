//! The check before every request that comes through a service, and the link between a request and the audit log. The
//! token decides and records; this file maps the table's rights to its policy, and its refusals to messages.

use crate::Failure;
use strongroom_base::error::{Code, Error};
use strongroom_base::hint::Hint;
use strongroom_model::Id;
use strongroom_protocol::admin::requests::{RequestKind, Right};
use strongroom_protocol::notice::REFUSAL_CAUSES;
use strongroom_server::administration::ServiceConnection;
use strongroom_token::policy::Operation;
use strongroom_token::{RecentRequests, Refusal, RequestTrace, Requirement, Token};

/// Fails, and audits the refusal, unless the connection's client and login may make this request now.
pub(crate) fn admit(connection: &ServiceConnection<'_>, kind: &RequestKind) -> Result<(), Failure> {
    // The service declines new requests by itself. This ends a stream, whose client may have been revoked elsewhere.
    if connection.is_host_too_stale() {
        return Err(Failure::new(format!("The host refuses calls, because {REFUSAL_CAUSES}."))
            .hint("run `cluster status` on that host to see the cause."));
    }
    let login = connection.session.current_login()?;
    let admission = connection.token.admit_request(login.as_ref(), kind.name, requirement(kind.right))?;
    let person = login.as_ref().map(|login| login.name.as_str());
    admission.map_err(|refusal| explain(connection, kind, person, refusal))
}

/// Tells a command, before it reads a password, whether its client could make this request as `user`. `None` means that
/// the client has no user with the needed role. This is a courtesy: only [`admit`] grants anything.
pub(crate) fn check_before_login(
    connection: &ServiceConnection<'_>,
    kind: &RequestKind,
    user: Option<&str>,
) -> Result<(), Failure> {
    match connection.token.admit_person(user, kind.name, requirement(kind.right))? {
        // A wrong role is audited here, but the command reports it, in the same words as on a host.
        Ok(()) | Err(Refusal::Role) => Ok(()),
        Err(refusal) => Err(explain(connection, kind, user, refusal)),
    }
}

/// Runs a request's act, whose audit entries then name the request and the person who is logged in.
pub(crate) fn with_request_id<T>(connection: &ServiceConnection<'_>, id: Id, act: impl FnOnce() -> T) -> T {
    let login = connection.session.current_login().ok().flatten();
    Token::attribute_to_request(login.as_ref(), id, act)
}

/// Returns whether the audit log has the act of this client's recent request, or `None` if the log cannot tell.
pub(crate) fn was_executed(
    connection: &ServiceConnection<'_>,
    id: Id,
    recent: &mut RecentRequests,
) -> Option<bool> {
    match connection.token.trace_request(id, recent).inspect_err(Error::log) {
        Ok(RequestTrace::Found) => Some(true),
        Ok(RequestTrace::Absent) => Some(false),
        Ok(RequestTrace::Inconclusive) | Err(_) => None,
    }
}

fn requirement(right: Right) -> Requirement {
    Requirement::Administrator(match right {
        Right::Anybody => return Requirement::Connection,
        Right::OwnAccount => return Requirement::OwnAccount,
        Right::ReadStatus => Operation::ReadStatus,
        Right::ReadLog => Operation::ReadLog,
        Right::PruneLog => Operation::PruneLog,
        Right::ManageUsers => Operation::ManageUsers,
        Right::ManageMembers => Operation::ManageMembers,
        Right::ControlService => Operation::ControlService,
        Right::Backup => Operation::Backup,
    })
}

fn explain(
    connection: &ServiceConnection<'_>,
    kind: &RequestKind,
    person: Option<&str>,
    refusal: Refusal,
) -> Failure {
    let command = kind.command;
    let needed = match kind.right {
        Right::OwnAccount => "user",
        Right::ReadStatus | Right::ReadLog => "officer or auditor",
        _ => "officer",
    };
    // Commands for another machine omit the word `strongroom`, so that they do not get this client's options.
    let (message, advice) = match (refusal, connection.caller.enrolled.is_some()) {
        (Refusal::Revoked, _) => (
            "This client was revoked.".to_owned(),
            "ask an officer to enrol it again, with `serve enroll`.".to_owned(),
        ),
        (Refusal::Expired, _) => (
            "This client's access has expired.".to_owned(),
            "ask an officer to extend it, with `serve renew NAME --for TIME`.".to_owned(),
        ),
        (Refusal::NoLogin, _) => (
            format!("Through a service, `{command}` needs a login. There is none, or it has ended."),
            "run the command again, and log in.".to_owned(),
        ),
        (Refusal::Role, _) => (
            format!("`{command}` needs an {needed}, and {} is not one.", person.unwrap_or("this user")),
            format!("name an {needed} with --user."),
        ),
        (Refusal::NotNamed, is_enrolled) => {
            let whom = person.map_or_else(|| format!("any {needed}"), str::to_owned);
            let name = person.unwrap_or("USER");
            let (caller, list, remedy) = match is_enrolled {
                true => ("client", "--users", format!("enrol one, with `serve enroll NAME --users {name}`")),
                false => ("account", "[[service.client]]", format!("add {name} to its `users` on the host")),
            };
            (
                format!("This {caller} may not run `{command}`: its {list} does not name {whom}."),
                format!(
                    "use another --user, or another {caller} that names this person. An officer can {remedy}."
                ),
            )
        }
    };
    let code = if refusal == Refusal::NoLogin { Code::UserNotLoggedIn } else { Code::ActionProhibited };
    let mut problem = Failure::new(message).hint(Hint::from(advice));
    problem.pkcs11_error = Some(code);
    problem
}
