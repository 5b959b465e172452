//! Per-client login allowlists. A service checks the allowlist before it verifies a password, so that a client cannot
//! lock out other clients' users by guessing.
//!
//! A service caches its enrolled clients. It follows the token's change log, so that an unchanged client costs no read.

use crate::audit::AuditProcess;
use crate::audit::failure_source::FailureSource;
use crate::records::user::{ReadUsers, User};
use crate::{Client, Token};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::atomic::Ordering;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::token::Role;
use strongroom_store::{RecordKind, Store};

impl Token {
    /// Restricts this application (the program or service client that uses this `Token`) to logging in as the given
    /// users. An empty list allows any user.
    pub fn set_allowed_users(&self, users: &[String]) {
        *self.allowed_users.write() = users.to_vec();
    }

    pub fn set_enrolled_client(&self, client: Option<Id>) {
        *self.enrolled_client.write() = client;
    }

    /// Returns whether the caller is a client of the service that has no access rights to the token file. Such a client
    /// may not initialise the token, even if none exists yet, because it would become the security officer.
    pub fn is_unprivileged_client(&self) -> bool {
        self.unprivileged_client.load(Ordering::Relaxed)
    }

    /// Sets whether the service's client is privileged: it runs as the service's Unix account or as root, so it could create
    /// the token file itself.
    pub fn set_client_privileged(&self, is_privileged: bool) {
        self.unprivileged_client.store(!is_privileged, Ordering::Relaxed);
    }

    /// Returns whether the calling client's allowlist permits logging in as the user `name`.
    pub fn is_user_allowed(&self, name: &str) -> bool {
        let allowed = self.allowed_users.read();
        allowed.is_empty() || allowed.iter().any(|one| one == name)
    }

    /// Returns the caller to which failed logins for this user are charged, or `None` if they count against the user's
    /// account.
    ///
    /// Failures for an officer or auditor are charged to the calling service client, unless that person is on the
    /// client's allowlist. Otherwise a client could lock out those who are about to detect and revoke it.
    pub(crate) fn failure_source(&self, user: &User) -> Option<FailureSource> {
        if user.role == Role::User { None } else { self.officer_failure_source(&user.name) }
    }

    pub(crate) fn officer_failure_source(&self, name: &str) -> Option<FailureSource> {
        FailureSource::for_current_caller()
            .filter(|_| !self.allowed_users.read().iter().any(|one| one == name))
    }

    /// Fails with `ActionProhibited` if the calling client's allowlist does not permit logging in as the user `name`.
    pub(crate) fn check_user_allowed(&self, name: &str) -> Result<()> {
        if self.is_user_allowed(name) {
            return Ok(());
        }
        let process = AuditProcess::caller();
        let list = if process.client.is_some() { "`strongroom serve clients`" } else { "[[service.client]]" };
        Err(Error::ActionProhibited.because(format_args!("{process} may not log in as {name}: see {list}")))
    }

    /// Returns the user that a PIN without a user name refers to: the slot's default user or default officer. If that
    /// user is not on the client's login allowlist, returns the first allowed user with this role.
    pub(crate) fn default_user(&self, store: &Store, role: Role) -> Result<Option<User>> {
        let default = match role {
            Role::User => &self.config.default_user,
            _ => &self.config.default_officer,
        };
        let allowed = self.allowed_users.read().clone();
        if allowed.is_empty() || allowed.contains(default) {
            return store.user_named(default);
        }
        for name in &allowed {
            if let Some(user) = store.user_named(name)?.filter(|user| user.role == role) {
                return Ok(Some(user));
            }
        }
        Ok(None)
    }
}

#[derive(Default)]
pub struct ClientCache {
    /// The store's instance, its data version and the position in its change log, at the last refresh.
    seen: Option<(u32, i64, u64)>,
    /// `None` for a client that is no longer enrolled.
    clients: HashMap<Id, Option<Client>>,
    user_names: HashMap<Vec<Id>, Vec<String>>,
    is_host_removed: bool,
}

impl ClientCache {
    /// Forgets what has changed in the token.
    pub fn refresh(&mut self, token: &Token) -> Result<()> {
        let (store, version) = token.store_with_version()?;
        let seen = self.seen.filter(|(instance, ..)| *instance == store.instance_id());
        if seen.is_some_and(|(_, known, _)| known == version) {
            return Ok(());
        }
        let changes = store.changes_since(seen.map_or(u64::MAX, |(.., position)| position))?;
        if seen.is_none() || changes.reset {
            *self = ClientCache::default();
        }
        for (kind, id) in &changes.records {
            self.clients.remove(id);
            // An auditor's record is an object, and any user can take an auditor's name.
            self.user_names.retain(|users, _| *kind == RecordKind::Object && !users.contains(id));
        }
        // Damage beside the host's record must not keep revoked clients connected.
        self.is_host_removed = token.was_removed_from_cluster().or_else(|error| {
            let Some(member) = store.member_id()? else { return Err(error) };
            let header = store.header(member)?;
            let Some(header) = header else { return Err(error) };
            error.log();
            Ok(header.kind == RecordKind::Gone)
        })?;
        self.seen = Some((store.instance_id(), version, changes.upto));
        Ok(())
    }

    pub fn is_host_removed(&self) -> bool {
        self.is_host_removed
    }

    /// Like [`Token::client`], as of the last refresh or later.
    pub fn client(&mut self, token: &Token, id: Id) -> Result<Option<&Client>> {
        Ok(match self.clients.entry(id) {
            Entry::Occupied(known) => known.into_mut().as_ref(),
            Entry::Vacant(unknown) => unknown.insert(token.client(id)?).as_ref(),
        })
    }

    /// Returns whether [`Token::allowed_user_names`] still returns `names`.
    pub fn has_user_names(&mut self, token: &Token, client: &Client, names: &[String]) -> Result<bool> {
        if self.user_names.get(&client.users).is_some_and(|known| known == names) {
            return Ok(true);
        }
        let current = token.allowed_user_names(client)?;
        let is_same = current == names;
        self.user_names.insert(client.users.clone(), current);
        Ok(is_same)
    }
}
