//! How machines become clients of the token, and cease to be (`records/client.rs`).

use crate::audit::{Event, Note};
use crate::store::{Change, Kind, Store};
use crate::token::policy::{Operation, may_manage};
use crate::token::records::client::Client;
use crate::token::records::host;
use crate::token::records::login::still_good;
use crate::token::records::user::ReadUsers;
use crate::token::transaction::Durable;
use crate::token::{Access, Token};
use std::time::{Duration, SystemTime};
use strongroom_base::error::{Error, Result};
use strongroom_base::format::hex;
use strongroom_client::transport::enrolment::Code;
use strongroom_crypto::{Hash, Secret};
use strongroom_model::Id;

/// How long an invitation is good.
const INVITATION: Duration = Duration::from_secs(60 * 60);

/// A certificate's common name has no more characters.
const LONGEST_NAME: usize = 64;

/// The seconds since 1970. Hosts have no other time in common.
pub fn wall_clock() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

impl Client {
    /// Whether its invitation is too old, or else its certificate.
    pub fn has_expired(&self) -> bool {
        [self.invited_until, self.valid_until].into_iter().flatten().any(|until| until <= wall_clock())
    }

    fn note(&self, event: Event) -> Note {
        Note::of(event).object(self.id).detail("client", &self.name)
    }
}

/// What an invited machine shows. It differs from host to host, so only this one takes the code.
fn proof_of_code(store: &Store, code: &Code) -> Result<Vec<u8>> {
    let host = host::load(store)?.ok_or(Error::TokenNotRecognized)?;
    Ok(Hash::Sha256.digest(&[&code[..], &host.public].concat()).to_vec())
}

impl Token {
    /// An officer invites a machine, which may then log in as these users, or as anybody if there are none. Its certificate
    /// ends after `valid`. An earlier invitation for the name ends. `ArgumentsBad` for a name that no client can have, or a
    /// user who is not there; `ActionProhibited` if a client of this name is enrolled. `code` must be new and unguessable.
    pub fn invite(
        &self,
        access: Access<'_>,
        name: &str,
        users: &[String],
        valid: Option<Duration>,
        code: &Code,
    ) -> Result<()> {
        may_manage(access, Operation::ManageMembers)?;
        let officer = access.login.ok_or(Error::UserNotLoggedIn)?;
        let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
        if !is_plain || !(1..=LONGEST_NAME).contains(&name.len()) {
            return Err(
                Error::ArgumentsBad.because("a client's name has 1 to 64 letters, digits, and any of -._")
            );
        }
        let store = self.store()?;
        let id_of = |name: &String| match store.user_named(name)? {
            Some(user) => Ok(user.header.id),
            None => Err(Error::ArgumentsBad.because(format_args!("there is no user {name}"))),
        };
        let client = Client {
            id: Id::random()?,
            name: name.to_owned(),
            users: users.iter().map(id_of).collect::<Result<_>>()?,
            invited_until: Some(wall_clock() + INVITATION.as_secs()),
            valid_until: valid.map(|valid| wall_clock().saturating_add(valid.as_secs())),
            proof: proof_of_code(&store, code)?,
            tickets: Secret::random(32)?.to_vec(),
        };
        self.write(&store, Durable::AsConfigured, |change| {
            still_good(change, officer)?;
            for earlier in named(change, name)? {
                if earlier.invited_until.is_none() && !earlier.has_expired() {
                    return Err(Error::ActionProhibited);
                }
                change.remove(Kind::Object, earlier.id)?;
            }
            client.save(change)?;
            change.audit(access.login, client.note(Event::ClientInvited).detail("users", users.join(" ")))
        })
    }

    /// A machine shows its code, and gets the certificate that `certify` makes. `PinIncorrect` for a code that this host does
    /// not wait for, and `PinExpired` for one that is too old.
    pub fn enroll(&self, code: &Code, certify: impl FnOnce(&Client) -> Result<Vec<u8>>) -> Result<Vec<u8>> {
        let store = self.store()?;
        let proof = proof_of_code(&store, code)?;
        // Anybody may try a code, so a wrong one takes no turn to write.
        let invited = Client::with_proof(&*store, &proof)?.ok_or(Error::PinIncorrect)?;
        if invited.has_expired() {
            return Err(Error::PinExpired);
        }
        let certificate = certify(&invited)?;
        let client =
            Client { invited_until: None, proof: Hash::Sha256.digest(&certificate).to_vec(), ..invited };
        let written = self.write(&store, Durable::AsConfigured, |change| {
            Client::with_proof(change, &proof)?.ok_or(Error::PinIncorrect)?;
            client.save(change)?;
            change.enter(client.note(Event::ClientEnrolled).detail("certificate", hex(&client.proof)))
        });
        match written {
            // The code is spent, and the other hosts hear of the client later.
            Ok(()) | Err(Error::Pending) => Ok(certificate),
            Err(error) => Err(error),
        }
    }

    /// An officer takes a client away, or its invitation. `ArgumentsBad` if there is none of this name.
    pub fn revoke(&self, access: Access<'_>, name: &str) -> Result<()> {
        may_manage(access, Operation::ManageMembers)?;
        let officer = access.login.ok_or(Error::UserNotLoggedIn)?;
        self.write(&*self.store()?, Durable::AsConfigured, |change| {
            still_good(change, officer)?;
            let clients = named(change, name)?;
            for client in &clients {
                change.remove(Kind::Object, client.id)?;
                change.audit(access.login, client.note(Event::ClientRevoked))?;
            }
            if clients.is_empty() { Err(Error::ArgumentsBad) } else { Ok(()) }
        })
    }

    /// All clients, enrolled or invited.
    pub fn clients(&self) -> Result<Vec<Client>> {
        Client::all(&*self.store()?)
    }

    /// The ids of all clients.
    pub fn client_ids(&self) -> Result<Vec<Id>> {
        Client::ids(&*self.store()?)
    }

    /// The enrolled client that has exactly this certificate.
    pub fn client_with(&self, certificate: &[u8]) -> Result<Option<Client>> {
        let client = Client::with_proof(&*self.store()?, &Hash::Sha256.digest(certificate))?;
        Ok(client.filter(|client| client.invited_until.is_none()))
    }

    /// The names of the users whom a client may log in as. A user who was deleted has a name that nobody can have.
    pub fn users_of(&self, client: &Client) -> Result<Vec<String>> {
        let store = self.store()?;
        let name = |id: &Id| Ok(store.user(*id)?.map_or_else(|| format!("deleted:{id}"), |user| user.name));
        client.users.iter().map(name).collect()
    }
}

/// Two hosts that were apart may both have invited a client of one name.
fn named(change: &Change<'_>, name: &str) -> Result<Vec<Client>> {
    Ok(Client::all(change)?.into_iter().filter(|client| client.name == name).collect())
}
