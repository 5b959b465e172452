//! The identity of a connection's peer: a local Unix account, or an enrolled client on another machine.

use std::net::IpAddr;
use strongroom_base::error::Result;
use strongroom_session::application::{Application, ApplicationHost};
use strongroom_token::Client;
use strongroom_token::audit::AuditProcess;

/// The local Unix account or remote client that a connection belongs to. Quotas and metrics are kept per `Account`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Account {
    /// A local Unix account, by uid.
    Unix(u32),
    /// A remote client that is enrolled with this host (it has a client certificate), by name.
    Client(String),
}

impl Account {
    /// Returns whether this account could write the token files directly: root, or the service's own account.
    pub fn is_privileged(&self) -> bool {
        matches!(self, Account::Unix(uid) if *uid == 0 || *uid == rustix::process::geteuid().as_raw())
    }
}

impl std::fmt::Display for Account {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Account::Unix(uid) => uid.fmt(to),
            Account::Client(name) => write!(to, "client {name}"),
        }
    }
}

#[derive(Clone)]
pub struct Caller {
    pub account: Account,
    pub process: AuditProcess,
    /// The token users that this caller may log in as. An empty list allows any user.
    pub users: Vec<String>,
    /// The enrolled remote client, or `None` if the caller is a local Unix account.
    pub enrolled: Option<EnrolledClient>,
}

/// A remote client that has authenticated with its certificate, and the one slot that it may access.
#[derive(Clone)]
pub struct EnrolledClient {
    pub slot: u64,
    pub client: Client,
}

impl Caller {
    pub(crate) fn local(process: AuditProcess, uid: u32, users: Vec<String>) -> Caller {
        Caller { account: Account::Unix(uid), process, users, enrolled: None }
    }

    /// A client's name does not tell: another token can have a client of that name, and users can be renamed.
    pub(crate) fn has_same_rights_as(&self, other: &Caller) -> bool {
        let enrolment =
            |caller: &Caller| caller.enrolled.as_ref().map(|enrolled| (enrolled.slot, enrolled.client.id));
        self.account == other.account && self.users == other.users && enrolment(self) == enrolment(other)
    }

    pub(crate) fn remote(enrolled: EnrolledClient, users: Vec<String>, address: IpAddr) -> Caller {
        let name = enrolled.client.name.clone();
        let process =
            AuditProcess { pid: 0, program: address.to_string(), account: None, client: Some(name.clone()) };
        Caller { account: Account::Client(name), process, users, enrolled: Some(enrolled) }
    }

    /// Creates the caller's server-side PKCS#11 state (sessions and logins), restricted to the slot and users that the
    /// caller may use.
    pub(crate) fn application<'a>(&self, host: &'a ApplicationHost) -> Result<Application<'a>> {
        let mut application = host.create_application()?;
        if let Some(enrolled) = &self.enrolled {
            application.restrict_to_slot(enrolled.slot);
            application.bind_to_client(enrolled.client.id);
        }
        if let Account::Unix(uid) = self.account {
            application.bind_to_account(uid);
        }
        application.restrict_to_users(&self.users);
        if self.account.is_privileged() {
            application.mark_privileged();
        }
        Ok(application)
    }
}
