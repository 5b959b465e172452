//! Addresses single hosts of a remote slot: for `--member`, and for commands that ask every member.

use super::{Context, LoggedIn};
use crate::output::Failure;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use strongroom_base::error::printable;
use strongroom_base::hint::hint;
use strongroom_base::warning::print_stderr;
use strongroom_client::admin::{ConnectError, Connection, Placement, Session, retry_while, retry_while_hung};
use strongroom_client::cluster::{Affinity, HostSelector};
use strongroom_model::config::{Address, RemoteSlot, is_same_host, resolve_host_name};
use strongroom_operations::connection::build_connection_error;
use strongroom_protocol::directory::IdentityKey;
use strongroom_protocol::notice::Availability;

/// One host of a remote slot.
pub(crate) struct MemberHost {
    /// Its name in the cluster. `None` if it is in no cluster, or if neither it nor another host could tell.
    pub(crate) name: Option<String>,
    pub(crate) address: Address,
    /// `None` if it has not answered.
    pub(crate) key: Option<IdentityKey>,
    /// Every name that some host gives to this one's key. They differ only if a host lies.
    pub(crate) claimed_names: Vec<String>,
    pub(crate) availability: Availability,
    /// The keys and names of all members, according to the hosts that have answered.
    pub(crate) known_members: BTreeMap<IdentityKey, String>,
    /// A session that stays at this host, whatever its state.
    pub(super) session: Result<Rc<Session>, ConnectError>,
}

impl MemberHost {
    /// The host's name, or else its address.
    pub(crate) fn label(&self) -> String {
        self.name.as_deref().map_or_else(|| self.address.to_string(), printable)
    }

    fn session(&self, slot: &RemoteSlot) -> Result<Rc<Session>, Failure> {
        self.session.as_ref().map(Rc::clone).map_err(|cause| build_host_error(slot, &self.address, cause))
    }
}

/// The host to which a command sends a request. Its connection stays open as long as this value.
pub(crate) struct TargetHost {
    /// `None` for the host that the command uses anyway: that of a local token or a socket, or the one `--member` names.
    pub(crate) member: Option<MemberHost>,
}

impl TargetHost {
    /// Returns every host of the slot, or the one that `--member` names.
    pub(crate) fn all(context: &mut Context) -> Result<Vec<TargetHost>, Failure> {
        if context.options.at_member.is_some() || !context.remote_slot()?.is_some_and(|slot| slot.uses_tls())
        {
            return Ok(vec![TargetHost { member: None }]);
        }
        Ok(context.members()?.into_iter().map(|member| TargetHost { member: Some(member) }).collect())
    }

    /// Returns the host that has the command's session, and keeps the session there.
    pub(crate) fn current(context: &mut Context) -> Result<TargetHost, Failure> {
        if let Some(connection) = context.session()?.connection().filter(|_| !context.interactive) {
            connection.set_placement(Placement::Inspect(connection.host()));
        }
        Ok(TargetHost { member: None })
    }

    /// The host's name, unless the command uses this host anyway.
    pub(crate) fn name(&self) -> Option<String> {
        self.member.as_ref().map(MemberHost::label)
    }

    /// Runs `f` with all administrative requests going to this host.
    pub(crate) fn ask<T>(
        &self,
        context: &mut Context,
        f: impl FnOnce(&mut Context) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        match &self.member {
            Some(member) => context.at_member(member, f),
            None => f(context),
        }
    }
}

impl Context {
    /// Connects to all hosts of the slot, without a login. Returns no host for a local slot.
    pub(crate) fn members(&mut self) -> Result<Vec<MemberHost>, Failure> {
        self.members_awaiting(|_| true)
    }

    /// Like [`Context::members`], for a command that needs one of the wanted hosts.
    pub(crate) fn members_awaiting(
        &mut self,
        is_wanted: impl Fn(&MemberHost) -> bool,
    ) -> Result<Vec<MemberHost>, Failure> {
        Ok(self.remote_slot()?.map(|slot| connect_to_all(&slot, is_wanted)).unwrap_or_default())
    }

    /// Runs `f` with all requests going to one host. If the command has logged in already, the same person is logged in
    /// there.
    pub(crate) fn at_member<T>(
        &mut self,
        member: &MemberHost,
        f: impl FnOnce(&mut Context) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let slot = self.remote_slot()?.ok_or_else(build_misplaced_option_error)?;
        let session = member.session(&slot)?;
        if let Some(LoggedIn { user, password: Some(password), .. }) = self.administrator.clone()
            && session.current_user()?.is_none()
        {
            session.login(user.role, &*user.name, password.clone())?;
            self.administrator =
                Some(LoggedIn { session: Rc::clone(&session), user, password: Some(password) });
        }
        let options = self.options.clone();
        self.options.at_member = Some(member.address.to_string());
        if let Some(login) = &self.administrator {
            self.options.identity.user = Some(login.user.name.clone());
        }
        self.sessions.insert(0, (self.session_key(), Rc::clone(&session)));
        let result = f(self);
        self.sessions.retain(|(_, open)| !Rc::ptr_eq(open, &session));
        self.options = options;
        result
    }

    /// Says on standard error which host has the session, if the slot has several and the command line names none.
    pub(crate) fn name_answering_host(&mut self) -> Result<(), Failure> {
        let Some(session) = self.open_session().filter(|_| self.options.at_member.is_none()) else {
            return Ok(());
        };
        let Some(connection) = session.connection().filter(|host| host.selector().count() > 1) else {
            return Ok(());
        };
        print_stderr(format_args!(
            "strongroom: Answered by {}; --member selects another host.\n",
            connection.address()
        ));
        Ok(())
    }

    /// Fails if `--member` is given for a slot that has no hosts to choose from.
    pub(crate) fn check_member_option(&mut self) -> Result<(), Failure> {
        if self.options.at_member.is_some() && !self.remote_slot()?.is_some_and(|slot| slot.uses_tls()) {
            return Err(build_misplaced_option_error());
        }
        Ok(())
    }
}

/// Opens a session at the host with this name or address.
pub(super) fn connect_to_member(slot: &RemoteSlot, wanted: &str) -> Result<Rc<Session>, Failure> {
    let typed = Address::from_typed(wanted).map(|address| address.to_string());
    let has_address = |address: &Address| {
        address.host().zip(typed.as_deref()).is_some_and(|(host, typed)| is_same_host(host, typed))
    };
    if let Some(index) = slot.service.iter().position(has_address) {
        let session =
            retry_while_hung(|| Session::connect_with(&new_selector(slot), Placement::Inspect(index)));
        return session.map(Rc::new).map_err(|cause| build_host_error(slot, &slot.service[index], &cause));
    }
    let is_called = |member: &MemberHost, name: &str| {
        member.name.as_deref() == Some(name) || has_address(&member.address)
    };
    let members = connect_to_all(slot, |member| is_called(member, wanted));
    let name = resolve_host_name(
        wanted,
        members.iter().flat_map(|member| member.name.iter().chain(&member.claimed_names)),
    );
    let is_wanted = |member: &&MemberHost| is_called(member, &name);
    let what = match members.iter().filter(is_wanted).collect::<Vec<_>>()[..] {
        [member] => return member.session(slot),
        [] => format!("No host that answers has the name or address {wanted}."),
        _ => format!("Several hosts are called {wanted}."),
    };
    let describe = |member: &MemberHost| match (&member.name, &member.session) {
        (_, Err(_)) => format!("{} (not available)", member.address),
        (Some(name), _) => format!("{} ({name})", member.address),
        (None, _) => member.address.to_string(),
    };
    let hosts: Vec<_> = members.iter().map(describe).collect();
    Err(Failure::new(what)
        .hint(hint!("pass one of these hosts to --member: {hosts}.", hosts = hosts.join(", "))))
}

fn new_selector(slot: &RemoteSlot) -> Arc<HostSelector> {
    Arc::new(HostSelector::new(slot.clone(), Affinity::ConfiguredOrder))
}

/// Connects to all hosts. Waits for those that hang only while no wanted host has answered.
fn connect_to_all(slot: &RemoteSlot, is_wanted: impl Fn(&MemberHost) -> bool) -> Vec<MemberHost> {
    let needs_hung_host = |members: &Vec<MemberHost>| {
        let mut candidates = members.iter().filter(|member| member.name.is_none() || is_wanted(member));
        candidates.any(|member| member.session.as_ref().is_err_and(ConnectError::is_hung))
            && !members.iter().any(|member| member.session.is_ok() && is_wanted(member))
    };
    retry_while(|| try_all_hosts(&new_selector(slot)), needs_hung_host)
}

/// Connects to all hosts in parallel. A host that answers at several addresses is returned once.
fn try_all_hosts(selector: &Arc<HostSelector>) -> Vec<MemberHost> {
    let connected = crate::hosts::visit_all(selector, |index| {
        let session = Session::connect_with(selector, Placement::Inspect(index));
        let described =
            session.and_then(|session| Ok((session.hosts().map_err(ConnectError::Refused)?, session)));
        (selector.address(index), described)
    });
    // The hosts that answer know the names of those that do not.
    let described = connected.iter().filter_map(|(_, described)| Some(&described.as_ref().ok()?.0));
    let mut names: BTreeMap<IdentityKey, Vec<String>> = BTreeMap::new();
    for (key, name) in described.flat_map(|info| info.keys.iter().zip(info.names.iter().flatten())) {
        names.entry(*key).or_default().push(name.clone());
    }
    let known_members: BTreeMap<_, _> =
        names.iter().filter_map(|(key, names)| Some((*key, names.first()?.clone()))).collect();
    let published = selector.membership().map(|membership| membership.addresses).unwrap_or_default();
    let name_at = |address: &Address| {
        let member = published.iter().find(|member| address.host() == Some(&member.address))?;
        known_members.get(&member.host).cloned()
    };
    let mut members: Vec<MemberHost> = Vec::new();
    for (address, described) in connected {
        let info = described.as_ref().ok().map(|(info, _)| info);
        let name =
            info.map(|info| info.name.clone()).or_else(|| name_at(&address)).filter(|name| !name.is_empty());
        let connection = described.as_ref().ok().and_then(|(_, session)| session.connection());
        let key = connection.and_then(Connection::host_key);
        let availability = connection.and_then(Connection::availability).unwrap_or(Availability::Stale);
        let claimed_names =
            key.and_then(|key| names.get(&key)).into_iter().flatten().chain(&name).cloned().collect();
        if key.is_none() || members.iter().all(|member| member.key != key) {
            members.push(MemberHost {
                name,
                address,
                key,
                claimed_names,
                availability,
                known_members: known_members.clone(),
                session: described.map(|(_, session)| Rc::new(session)),
            });
        }
    }
    members
}

fn build_host_error(slot: &RemoteSlot, address: &Address, cause: &ConnectError) -> Failure {
    build_connection_error(&RemoteSlot { service: vec![address.clone()], ..slot.clone() }, cause)
}

fn build_misplaced_option_error() -> Failure {
    Failure::usage("--member applies only to a slot whose token is on other machines.")
        .hint("omit --member to use this host, or run the command on an enrolled client.")
}
