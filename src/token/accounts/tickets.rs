//! Login tickets, which let a remote client restore its login on any host without the PIN.
//!
//! A ticket holds the user's keys, encrypted under a secret in the client's record. All hosts have that record, so any
//! of them can decrypt the ticket, even after they all restarted and without etcd. A ticket is valid only for that
//! client, and only until the client is revoked. Hosts do not store tickets.

use crate::accounts::resumable_logins::check_password_replaced;
use crate::audit_log::logins::AuthenticationMethod;
use crate::records::client::{self, Client};
use crate::records::user::ReadUsers;
use crate::records::user_keys::UserKeys;
use crate::write_tokens::{WRITE_TOKEN_LENGTH, encode_write_token};
use crate::{Login, Token};
use std::sync::Arc;
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::{Secret, derive};
use strongroom_model::Id;
use strongroom_store::{ReadRecords, Store};

/// The length of a login ticket's plaintext header. It holds the write token (record id and version, for
/// read-your-writes) of the user record, the login time, and the user's logout counter at that time.
const TICKET_HEADER_LENGTH: usize = WRITE_TOKEN_LENGTH + 8 + 8;

fn derive_ticket_key(store: &Store, client: &Client, header: &[u8]) -> Secret {
    derive::hkdf_sha256(
        &store.token_id().0,
        &client.ticket_secret,
        &[b"strongroom ticket", header].concat(),
        32,
    )
}

impl Token {
    /// Issues a login ticket, with which this remote client can restore `login` on any host without the PIN.
    pub fn issue_ticket(&self, login: &Login, client: &Client) -> Result<Secret> {
        let store = self.store()?;
        let user = store.user(login.user)?.filter(|_| !login.has_ended()).ok_or(Error::UserNotLoggedIn)?;
        let since = self.cluster_time().agreed().saturating_sub(login.age().as_secs());
        let header =
            [&encode_write_token(&user.header)[..], &since.to_le_bytes(), &login.logouts.to_le_bytes()]
                .concat();
        let keys = login.keys.wrap(&derive_ticket_key(&store, client, &header))?;
        Ok(Secret::from([header, keys].concat()))
    }

    /// Restores a login from a ticket. Fails with `UserNotLoggedIn` if the login is no longer valid, was ended, or is
    /// older than `max_age`. Fails with `Pending` if this host has not yet replicated the version of the user record
    /// that the issuing host had. Fails with `FunctionFailed`, so that the client keeps its login and tries another
    /// host, if the login is too old by this host's clock but not by those of most members.
    pub fn log_in_by_ticket(
        &self,
        ticket: &[u8],
        client: &Client,
        max_age: Option<Duration>,
        replaced_version: Option<u64>,
    ) -> Result<Arc<Login>> {
        let store = self.store()?;
        let (header, keys) =
            ticket.split_first_chunk::<TICKET_HEADER_LENGTH>().ok_or(Error::UserNotLoggedIn)?;
        let keys = UserKeys::unwrap(&derive_ticket_key(&store, client, header), keys)
            .map_err(|_| Error::UserNotLoggedIn)?;
        let (user_write_token, time_and_counter) = header.split_at(WRITE_TOKEN_LENGTH);
        let (Some(user), [since, logouts]) =
            (user_write_token.first_chunk().copied().map(Id), time_and_counter.as_chunks().0)
        else {
            return Err(Error::UserNotLoggedIn);
        };
        check_password_replaced(&store, user, replaced_version)?;
        let time = self.cluster_time();
        let age_at = |now: u64| Duration::from_secs(now.saturating_sub(u64::from_le_bytes(*since)));
        let is_too_old = |age| max_age.is_some_and(|max_age| age >= max_age);
        let age = age_at(time.own.max(time.earliest));
        let logouts = u64::from_le_bytes(*logouts);
        let has_expired = !time.is_provisional && is_too_old(age_at(time.earliest));
        if has_expired || logouts < client::logout_count(&*store, user)? {
            return Err(Error::UserNotLoggedIn);
        }
        if is_too_old(age) {
            return Err(Error::FunctionFailed
                .because("a login is older than login_hours by this host's clock, which the other members do not confirm"));
        }
        let restore = || {
            self.restore_login(&store, user, keys.clone(), age, Some(logouts), AuthenticationMethod::Ticket)
        };
        match restore() {
            Err(error) if error == Error::UserNotLoggedIn => {
                self.wait_for_write_tokens(user_write_token).and_then(|()| restore())
            }
            login => login,
        }
    }
}
