//! Decides who may administer the token through a service, and audits the refusals.
//!
//! On the host, access to the token file is the first factor and a password is the second. Through a service, the first
//! factor is a client whose allowlist names the person. A client that may log in as any user names nobody.

use crate::audit::request::AuditedRequest;
use crate::audit::{AuditPrincipal, PendingAuditEntry};
use crate::policy::{Operation, may_role_manage};
use crate::records::client::{self, Client};
use crate::records::login::is_login_valid;
use crate::records::user::{ReadUsers, User};
use crate::{Login, Token};
use std::sync::Arc;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_model::token::Role;
use strongroom_store::{ReadRecords, Store};

/// What an administrative request demands of its caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requirement {
    /// An officer or auditor whom the policy allows this operation, at a client that names them.
    Administrator(Operation),
    /// Any login, for a request about that user's own account.
    OwnAccount,
    /// Only a valid client, for what approvers do. They have no account.
    Connection,
}

/// Why a service refuses a client or one of its administrative requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    Revoked,
    Expired,
    /// The client's allowlist does not name the person.
    NotNamed,
    /// Nobody is logged in, or the login has ended.
    NoLogin,
    /// The person's role does not allow the request.
    Role,
}

impl Refusal {
    /// The name in audit entries.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Refusal::Revoked => "revoked",
            Refusal::Expired => "expired",
            Refusal::NotNamed => "not-named",
            Refusal::NoLogin => "no-login",
            Refusal::Role => "role",
        }
    }
}

/// The decision about a request.
pub type Admission = std::result::Result<(), Refusal>;

/// The people whom the calling application may administer as.
enum NamedPeople {
    /// The caller could open the token file itself.
    Everybody,
    /// An enrolled client names users by id, so it follows a rename, and never names a new user with an old name.
    Ids(Vec<Id>),
    /// `[[service.client]]` names whoever has the name now.
    Names(Vec<String>),
}

impl NamedPeople {
    fn contains(&self, user: &User) -> bool {
        match self {
            NamedPeople::Everybody => true,
            NamedPeople::Ids(ids) => ids.contains(&user.header.id),
            NamedPeople::Names(names) => names.contains(&user.name),
        }
    }
}

impl Token {
    /// Decides whether this application may make the request named `request` with `login`, and audits a refusal. It
    /// reads the current records, so a stream can call it again to notice a revocation or a lock.
    pub fn admit_request(
        &self,
        login: Option<&Arc<Login>>,
        request: &'static str,
        requirement: Requirement,
    ) -> Result<Admission> {
        let store = self.store()?;
        let person = login.map(|login| load_logged_in_user(&store, login)).transpose()?.flatten();
        let admission = self.named_people(&store)?.and_then(|named| {
            if requirement == Requirement::Connection {
                return Ok(());
            }
            let person = person.ok_or(Refusal::NoLogin)?;
            check_role(&person, requirement)?;
            let is_named = requirement == Requirement::OwnAccount || named.contains(&person);
            if is_named { Ok(()) } else { Err(Refusal::NotNamed) }
        });
        if let Err(refusal) = admission {
            let actor = login.map(|login| login.audit_principal());
            let subject = actor.as_ref().map(|actor| actor.id.clone()).unwrap_or_default();
            self.record_refusal(&subject, Some(request), refusal.name(), |entry| entry.with_actor(actor));
        }
        Ok(admission)
    }

    /// Like [`Token::admit_request`], before the person called `name` has sent a password. The answer does not show
    /// whether a user outside the allowlist exists.
    pub fn admit_person(
        &self,
        name: Option<&str>,
        request: &'static str,
        requirement: Requirement,
    ) -> Result<Admission> {
        let store = self.store()?;
        let person = name.map(|name| store.user_named(name)).transpose()?.flatten();
        let admission = self.named_people(&store)?.and_then(|named| match (&person, requirement) {
            (_, Requirement::Connection) => Ok(()),
            (_, Requirement::OwnAccount) if name.is_none_or(|name| self.is_user_allowed(name)) => Ok(()),
            (Some(person), _) if named.contains(person) => check_role(person, requirement),
            (None, _) if matches!(named, NamedPeople::Everybody) => Ok(()),
            _ => Err(Refusal::NotNamed),
        });
        if let Err(refusal) = admission {
            let typed =
                name.map(|name| AuditPrincipal { name: name.to_owned(), ..AuditPrincipal::default() });
            let person = person.as_ref().map(User::audit_principal).or(typed);
            // The caller chooses the name freely, so it must not select the rate limit.
            self.record_refusal("", Some(request), refusal.name(), |entry| {
                person.into_iter().fold(entry, PendingAuditEntry::user)
            });
        }
        Ok(admission)
    }

    /// Returns whether one of these names is an officer's.
    pub fn has_officer_among(&self, names: &[String]) -> bool {
        let is_officer = |name: &String| {
            let user = self.store().and_then(|store| store.user_named(name));
            user.is_ok_and(|user| user.is_some_and(|user| user.role == Role::Officer))
        };
        names.iter().any(is_officer)
    }

    /// Audits that the service refused a connection from the client that this thread acts for.
    pub fn record_refused_connection(&self, refusal: Refusal) {
        self.record_refusal("", None, refusal.name(), |entry| entry);
    }

    /// Runs `act`, and attributes its audit entries to `login` and to the request with this id.
    pub fn attribute_to_request<T>(login: Option<&Arc<Login>>, id: Id, act: impl FnOnce() -> T) -> T {
        AuditedRequest { id, actor: login.map(|login| login.audit_principal()) }.run(act)
    }

    fn named_people(&self, store: &Store) -> Result<std::result::Result<NamedPeople, Refusal>> {
        let enrolled = *self.enrolled_client.read();
        Ok(match enrolled {
            Some(id) => match Client::load(store, id)? {
                None => Err(Refusal::Revoked),
                Some(client) if client.has_expired() => Err(Refusal::Expired),
                Some(client) => Ok(NamedPeople::Ids(client.users)),
            },
            None if self.is_unprivileged_client() => {
                Ok(NamedPeople::Names(self.allowed_users.read().clone()))
            }
            None => Ok(NamedPeople::Everybody),
        })
    }

    /// Audits that a machine has presented an invitation that is unknown, used or no longer valid. `asked` is `join` or
    /// `enroll`.
    pub(crate) fn record_refused_invitation(&self, asked: &str, name: Option<&str>) {
        self.record_refusal(name.unwrap_or_default(), Some(asked), "invalid-invitation", |entry| {
            name.into_iter().fold(entry, |entry, name| entry.detail("name", name))
        });
    }
}

fn check_role(person: &User, requirement: Requirement) -> Admission {
    match requirement {
        Requirement::OwnAccount | Requirement::Connection => Ok(()),
        Requirement::Administrator(operation)
            if person.role != Role::User && may_role_manage(person.role, operation) =>
        {
            Ok(())
        }
        Requirement::Administrator(_) => Err(Refusal::Role),
    }
}

/// Returns the current record of a login's user, or `None` if the login is no longer valid.
fn load_logged_in_user(store: &Store, login: &Login) -> Result<Option<User>> {
    if login.has_ended() || login.token != store.token_id() {
        return Ok(None);
    }
    let logouts = client::logout_count(store, login.user)?;
    Ok(store.user(login.user)?.filter(|user| is_login_valid(user, logouts, login)))
}
