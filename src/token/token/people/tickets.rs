//! Login tickets, which let a remote client restore its login on any host without the PIN.
//!
//! A ticket holds the user's keys, encrypted under a secret in the client's record. All hosts have that record, so any
//! of them can decrypt the ticket, even after they all restarted and without etcd. A ticket is valid only for that
//! client, and only until the client is revoked. Hosts do not store tickets.

use super::enrolment::wall_clock;
use super::login_audit::Proof;
use crate::store::{ReadRecords, Store};
use crate::token::marks::{MARK, mark};
use crate::token::records::client::{self, Client};
use crate::token::records::user::ReadUsers;
use crate::token::records::user_keys::UserKeys;
use crate::token::{Login, Token};
use std::sync::Arc;
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::{Secret, derive};
use strongroom_model::Id;

/// The length of a ticket's plaintext header: the write token of the user record, the login time, and the user's logout
/// counter at that time.
const HEAD: usize = MARK + 8 + 8;

fn key(store: &Store, client: &Client, head: &[u8]) -> Secret {
    derive::hkdf_sha256(&store.token_id().0, &client.tickets, &[b"strongroom ticket", head].concat(), 32)
}

impl Token {
    /// Issues a ticket for a login made by this client.
    pub fn ticket(&self, login: &Login, client: &Client) -> Result<Secret> {
        let store = self.store()?;
        let user = store.user(login.user)?.filter(|_| !login.ended()).ok_or(Error::UserNotLoggedIn)?;
        let since = wall_clock().saturating_sub(login.age().as_secs());
        let head = [&mark(&user.header)[..], &since.to_le_bytes(), &login.logouts.to_le_bytes()].concat();
        let keys = login.keys.wrap(&key(&store, client, &head))?;
        Ok(Secret::from([head, keys].concat()))
    }

    /// Restores a login from a ticket. Fails with `UserNotLoggedIn` if the login is no longer valid, was ended, or is
    /// older than `max_age`. Fails with `Pending` if this host has not yet replicated the version of the user record
    /// that the issuing host had.
    pub fn log_in_by_ticket(
        &self,
        ticket: &[u8],
        client: &Client,
        most: Option<Duration>,
    ) -> Result<Arc<Login>> {
        let store = self.store()?;
        let (head, keys) = ticket.split_first_chunk::<HEAD>().ok_or(Error::UserNotLoggedIn)?;
        let keys = UserKeys::unwrap(&key(&store, client, head), keys).map_err(|_| Error::UserNotLoggedIn)?;
        let (mark, numbers) = head.split_at(MARK);
        let (Some(user), [since, logouts]) = (mark.first_chunk().copied().map(Id), numbers.as_chunks().0)
        else {
            return Err(Error::UserNotLoggedIn);
        };
        let age = Duration::from_secs(wall_clock().saturating_sub(u64::from_le_bytes(*since)));
        let logouts = u64::from_le_bytes(*logouts);
        if most.is_some_and(|most| age >= most) || logouts < client::logouts_of(&*store, user)? {
            return Err(Error::UserNotLoggedIn);
        }
        let come_back = || self.come_back(&store, (user, keys.clone()), (age, Some(logouts)), Proof::Ticket);
        match come_back() {
            Err(Error::UserNotLoggedIn) => self.catch_up(mark).and_then(|()| come_back()),
            login => login,
        }
    }
}
