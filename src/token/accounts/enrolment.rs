//! Client enrolment: inviting, enrolling and revoking remote machines (`records/client.rs`).
//!
//! Client renewal: extends a client's access in the same record, so that its certificate, logins and tickets stay valid.
//!
//! Hosts of every release decide by the date in the record, and ignore the one in the certificate. A renewal is an
//! ordinary new version of the record, so it loses a conflict with a revocation.

use crate::audit::{AuditProcess, Event, PendingAuditEntry, format_audit_timestamp};
use crate::audit_log::WriteAuditLog;
use crate::policy::{Operation, may_manage};
use crate::records::client::{Client, is_marked_as_revoked, mark_as_revoked};
use crate::records::host;
use crate::records::issuer::Issuer;
use crate::records::login::check_login_valid;
use crate::records::marks::Mark;
use crate::records::user::{ReadUsers, User};
use crate::transaction::WriteDurability;
use crate::{Access, Login, Token};
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_base::format::hex;
use strongroom_base::time::{from_unix_seconds, unix_now};
use strongroom_crypto::{Hash, Secret};
use strongroom_model::Id;
use strongroom_model::approval::{Act, acts};
use strongroom_model::token::Enrolment;
use strongroom_protocol::enrolment::EnrolmentCode;
use strongroom_store::{ReadRecords, RecordKind, Store, WriteTransaction};

/// How long an invitation (a remote client's one-time enrolment code) is valid.
const INVITATION_LIFETIME: Duration = Duration::from_secs(60 * 60);

/// The maximum length of a client name, which is the limit for a certificate's common name.
const MAX_CLIENT_NAME_LENGTH: usize = 64;

/// How long a client has access.
#[derive(Clone, Copy, Debug)]
pub struct ClientLifetime {
    pub period: Duration,
    /// Whether hosts renew the client while it is connected.
    pub renews: bool,
}

impl Client {
    /// Returns whether the client's invitation or access has expired.
    pub fn has_expired(&self) -> bool {
        [self.invited_until, self.valid_until].into_iter().flatten().any(|until| until <= unix_now())
    }

    pub(super) fn build_audit_entry(&self, event: Event) -> PendingAuditEntry {
        PendingAuditEntry::of(event).object(self.id).detail("client", &self.name)
    }

    pub fn enrolment(&self) -> Enrolment {
        Enrolment { valid_until: self.valid_until, renewal_period: self.period.filter(|_| self.renews) }
    }

    /// Returns whether the client renews itself, and a third of its period has passed by this host's clock.
    pub fn is_renewal_due(&self) -> bool {
        self.renewed_date(unix_now(), 0).is_some()
    }

    /// Returns the date that an automatic renewal sets at the time `now`, or `None` if none has been due for `delay`
    /// seconds.
    fn renewed_date(&self, now: u64, delay: u64) -> Option<u64> {
        let (until, period) = (self.valid_until?, self.enrolment().renewal_period?);
        let renewed = now.saturating_add(period);
        (renewed > until.saturating_add(period / 3 + delay.min(period / 6))).then_some(renewed)
    }

    fn build_renewal_audit_entry(&self) -> PendingAuditEntry {
        let until = from_unix_seconds(self.valid_until.unwrap_or_default());
        self.build_audit_entry(Event::ClientRenewed)
            .detail("until", format_audit_timestamp(until))
            .detail("renews", self.renews)
    }
}

/// Returns the digest of an invitation code. It includes this host's public key, so only this host accepts the code.
fn hash_invitation_code(store: &Store, code: &EnrolmentCode) -> Result<Vec<u8>> {
    let host = host::load_host_identity(store)?.ok_or(Error::TokenNotRecognized)?;
    Ok(Hash::Sha256.digest(&[&code[..], &host.public].concat()).to_vec())
}

impl Token {
    /// Invites a client, which may then log in as `users`, or as any user if the list is empty. Its access ends
    /// after `lifetime`. Replaces an earlier invitation for the same name. `code` must be fresh and unguessable.
    ///
    /// Requires an officer. Fails with `ArgumentsBad` for an invalid name or an unknown user, and with
    /// `ActionProhibited` if a client with this name is enrolled.
    pub fn invite_client(
        &self,
        access: Access<'_>,
        name: &str,
        users: &[String],
        lifetime: Option<ClientLifetime>,
        code: &EnrolmentCode,
    ) -> Result<()> {
        may_manage(access, Operation::ManageMembers)?;
        let officer = access.login.ok_or(Error::UserNotLoggedIn)?;
        let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
        if !is_plain || !(1..=MAX_CLIENT_NAME_LENGTH).contains(&name.len()) {
            return Err(Error::ArgumentsBad.because(
                "a client name must be 1 to 64 characters long, and contain only letters, digits and the \
                 characters -._",
            ));
        }
        let store = self.store()?;
        let load_user = |name: &String| {
            store
                .user_named(name)?
                .ok_or_else(|| Error::ArgumentsBad.because(format_args!("there is no user {name}")))
        };
        let allowed = users.iter().map(load_user).collect::<Result<Vec<_>>>()?;
        let (time, period) = (self.cluster_time(), lifetime.map(|lifetime| lifetime.period.as_secs()));
        let client = Client {
            id: Id::random()?,
            name: name.to_owned(),
            users: allowed.iter().map(|user| user.header.id).collect(),
            invited_until: Some(unix_now() + INVITATION_LIFETIME.as_secs()),
            valid_until: period.map(|period| time.agreed().saturating_add(period)),
            period,
            renews: lifetime.is_some_and(|lifetime| lifetime.renews),
            officer_changes: 0,
            invited_by: host::load_host_identity(&store)?.map(|host| host.id),
            issuer: Some(self.issuer(officer)),
            credential_digest: hash_invitation_code(&store, code)?,
            ticket_secret: Secret::random(32)?.to_vec(),
        };
        let act = build_enrolment_act(&client, &allowed);
        self.write_act(&store, WriteDurability::AsConfigured, |change| {
            check_login_valid(change, officer)?;
            for earlier in find_clients_by_name(change, name)? {
                // One clock that is ahead must not delete a client that the other hosts still serve.
                let has_expired =
                    earlier.valid_until.is_some_and(|until| until <= time.own.min(time.earliest));
                if earlier.invited_until.is_none() && !has_expired {
                    return Err(Error::ActionProhibited);
                }
                earlier.discard(change)?;
            }
            self.require_officers_approval(change, access.login, || act)?;
            client.save(change)?;
            change.audit(
                access.login,
                client.build_audit_entry(Event::ClientInvited).detail("users", users.join(" ")),
            )
        })
    }

    /// Redeems an invitation code, and returns the certificate issued by `certify`. Fails with `PinIncorrect` if this
    /// host has no such invitation or it was cancelled, and with `PinExpired` if it has expired.
    pub fn enroll_client(
        &self,
        code: &EnrolmentCode,
        certify: impl FnOnce(&Client) -> Result<Vec<u8>>,
    ) -> Result<Vec<u8>> {
        let store = self.store()?;
        let proof = hash_invitation_code(&store, code)?;
        // Unauthenticated callers can try codes, so reject a wrong one without taking the write lock.
        let invited = match Client::find_by_credential(&*store, &proof)? {
            Some(invited) if !invited.has_expired() && !self.is_invitation_cancelled(&invited)? => invited,
            found => {
                self.record_refused_invitation("enroll", found.as_ref().map(|client| &*client.name));
                let has_expired = found.is_some_and(|client| client.has_expired());
                return Err(if has_expired { Error::PinExpired } else { Error::PinIncorrect });
            }
        };
        let certificate = certify(&invited)?;
        let client = Client {
            invited_until: None,
            issuer: None,
            credential_digest: Hash::Sha256.digest(&certificate).to_vec(),
            ..invited
        };
        let written = self.write(&store, WriteDurability::AsConfigured, |change| {
            Client::find_by_credential(change, &proof)?.ok_or(Error::PinIncorrect)?;
            client.save(change)?;
            change.append_audit_entry(
                client
                    .build_audit_entry(Event::ClientEnrolled)
                    .detail("certificate", hex(&client.credential_digest)),
            )
        });
        match written {
            // `Pending` counts as success: the invitation code is already used up, and the client record will be
            // replicated to the other hosts later.
            Err(error) if error != Error::Pending => Err(error),
            written => {
                written.err().iter().for_each(Error::log);
                Ok(certificate)
            }
        }
    }

    /// Returns whether a client's invitation has ended with its [`Issuer`].
    pub fn is_invitation_cancelled(&self, client: &Client) -> Result<bool> {
        let Some(issuer) = client.issuer else { return Ok(false) };
        Ok(issuer.find_officer(&*self.store()?)?.is_none())
    }

    /// Describes the officer who is logged in at this application, as the issuer of an invitation.
    pub(crate) fn issuer(&self, officer: &Login) -> Issuer {
        Issuer::new(officer, *self.enrolled_client.read())
    }

    /// Revokes a client or its invitation. Requires an officer. Fails with `ArgumentsBad` if no client has this name.
    pub fn revoke_client(&self, access: Access<'_>, name: &str) -> Result<()> {
        may_manage(access, Operation::ManageMembers)?;
        let officer = access.login.ok_or(Error::UserNotLoggedIn)?;
        self.write(&*self.store()?, WriteDurability::Revocation(access.session), |change| {
            check_login_valid(change, officer)?;
            // Another client's damaged record must not block a revocation.
            let mut clients = Client::all_intact(change)?;
            clients.retain(|client| client.name == name);
            if clients.is_empty() {
                clients = find_clients_by_name(change, name)?;
            }
            for client in &clients {
                if client.invited_until.is_none() {
                    mark_as_revoked(change, &client.credential_digest)?;
                } else if change.load_current(client.id).inspect_err(Error::log).is_err() {
                    // It may be an older version of an enrolled client, whose certificate is then unknown.
                    Mark::RevokedClient(client.id).raise(change, 1)?;
                }
                change.remove(RecordKind::Object, client.id)?;
                change.audit(access.login, client.build_audit_entry(Event::ClientRevoked).marked())?;
            }
            if clients.is_empty() { Err(Error::ArgumentsBad) } else { Ok(()) }
        })
    }

    /// All clients, enrolled or invited.
    pub fn clients(&self) -> Result<Vec<Client>> {
        Client::all(&*self.store()?)
    }

    /// Like [`Token::clients`], for a listing. A damaged client is logged and skipped.
    pub fn intact_clients(&self) -> Result<Vec<Client>> {
        Client::all_intact(&*self.store()?)
    }

    /// The client with this id, unless it was revoked.
    pub fn client(&self, id: Id) -> Result<Option<Client>> {
        Client::load(&*self.store()?, id)
    }

    /// The ids of all clients.
    pub fn client_ids(&self) -> Result<Vec<Id>> {
        Client::ids(&*self.store()?)
    }

    /// The enrolled client that has exactly this certificate.
    pub fn client_by_certificate(&self, certificate: &[u8]) -> Result<Option<Client>> {
        let client = Client::find_by_credential(&*self.store()?, &Hash::Sha256.digest(certificate))?;
        Ok(client.filter(|client| client.invited_until.is_none()))
    }

    /// Returns whether an officer revoked the client with this certificate. After a revocation by an older build, or
    /// one that marked only the client's id, the certificate is merely unknown.
    pub fn is_certificate_revoked(&self, certificate: &[u8]) -> Result<bool> {
        is_marked_as_revoked(&*self.store()?, &Hash::Sha256.digest(certificate))
    }

    /// Returns the names of the users that a client may log in as. A deleted user is listed as `deleted:<id>`, which
    /// cannot match a real user name. An auditor whose name an older release gave to somebody else is listed by id, so
    /// that the client cannot log in as that other user.
    pub fn allowed_user_names(&self, client: &Client) -> Result<Vec<String>> {
        let store = self.store()?;
        let name = |id: &Id| {
            let Some(user) = store.user(*id)? else { return Ok(format!("deleted:{id}")) };
            let has_lost_name = user.header.is_auditor()
                && store.user_named(&user.name)?.is_some_and(|named| named.header.id != *id);
            Ok(if has_lost_name { id.to_string() } else { user.name })
        };
        client.users.iter().map(name).collect()
    }

    /// Lets an enrolled client's access end `period` from now, even if it has expired. `renews` switches the automatic
    /// renewal on or off. Where an argument is `None`, the client's present setting stays. Returns the client.
    ///
    /// Requires an officer. Fails with `ArgumentsBad` if no enrolled client has this name, with `ActionProhibited` if
    /// several have, and with `TemplateIncomplete` if no period is known.
    pub fn renew_client(
        &self,
        access: Access<'_>,
        name: &str,
        period: Option<Duration>,
        renews: Option<bool>,
    ) -> Result<Client> {
        let officer = Self::require_officer(access, Operation::ManageMembers)?;
        let now = self.cluster_time().agreed();
        self.write_act(&*self.store()?, WriteDurability::AsConfigured, |change| {
            check_login_valid(change, officer)?;
            let mut clients = find_clients_by_name(change, name)?;
            clients.retain(|client| client.invited_until.is_none());
            let mut client = clients.pop().ok_or(Error::ArgumentsBad)?;
            if !clients.is_empty() {
                return Err(Error::ActionProhibited);
            }
            let period = period.map(|period| period.as_secs()).or(client.period);
            let period = period.ok_or(Error::TemplateIncomplete)?;
            (client.period, client.valid_until) = (Some(period), Some(now.saturating_add(period)));
            client.renews = renews.unwrap_or(client.renews);
            client.officer_changes += 1;
            self.require_officers_approval(change, access.login, || {
                let (period, renews) = (acts::format_seconds(period), acts::yes_or_no(client.renews));
                acts::CLIENT_RENEW.with(&[&acts::name_and_id(&client.name, client.id), &period, &renews])
            })?;
            client.save(change)?;
            change.audit(access.login, client.build_renewal_audit_entry())?;
            Ok(client)
        })
    }

    /// Renews a client that is connected to this host, if its automatic renewal is due. Never waits for etcd.
    ///
    /// Does nothing if the client has expired, or if this host is cut off from its cluster and might have missed a
    /// revocation. Where the members' clocks disagree, the expiry counts by the later one, and the new date by the
    /// earlier one.
    pub fn renew_client_in_use(&self, id: Id) -> Result<()> {
        let (store, time) = (self.store()?, self.cluster_time());
        let Some(delay) = self.renewal_delay(&store, time.is_connected && !time.is_provisional)? else {
            return Ok(());
        };
        let renewed = |client: Option<Client>| {
            let client = client.filter(|client| client.valid_until > Some(time.own.max(time.latest)))?;
            Some(Client { valid_until: Some(client.renewed_date(time.earliest, delay)?), ..client })
        };
        // Do not take the write lock unless there is something to write.
        if renewed(Client::load(&*store, id)?).is_none() {
            return Ok(());
        }
        self.write(&store, WriteDurability::OnDisk, |change| {
            let Some(client) = renewed(Client::load(change, id)?) else { return Ok(()) };
            client.save(change)?;
            change.append_audit_entry(client.build_renewal_audit_entry())
        })
    }

    /// Returns how many seconds this host leaves a renewal to other members, or `None` if it must not renew now.
    fn renewal_delay(&self, store: &Store, knows_cluster: bool) -> Result<Option<u64>> {
        let Some(own) = store.member_id()? else { return Ok(Some(0)) };
        let rank = self.members()?.iter().filter(|member| member.id < own).count() as u64;
        Ok(knows_cluster.then_some(rank * RENEWAL_STAGGER_SECONDS))
    }

    /// Returns the dates of the calling client, which has this certificate. Fails with `ArgumentsBad` for any other
    /// certificate.
    pub fn enrolment_of_caller(&self, certificate: &[u8]) -> Result<Enrolment> {
        let (client, caller) = (self.client_by_certificate(certificate)?, AuditProcess::caller().client);
        let own = client.filter(|client| caller.as_ref() == Some(&client.name));
        own.map(|client| client.enrolment()).ok_or(Error::ArgumentsBad)
    }
}

fn build_enrolment_act(client: &Client, allowed: &[User]) -> Act {
    let users = allowed.iter().map(|user| format!("{}, {}", user.name_and_id(), user.role_name()));
    let period = client.period.map_or_else(|| "until it is revoked".to_owned(), acts::format_seconds);
    Act::new(&acts::CLIENT_ENROLL)
        .with("client", &client.name)
        .with_each("may log in as", users.chain(allowed.is_empty().then(|| "any user".to_owned())))
        .with("valid for", period)
        .with("renews itself", acts::yes_or_no(client.renews))
}

/// Returns all clients with this name. There can be several if partitioned hosts each invited one.
pub(super) fn find_clients_by_name(change: &WriteTransaction<'_>, name: &str) -> Result<Vec<Client>> {
    Ok(Client::all(change)?.into_iter().filter(|client| client.name == name).collect())
}

/// The delay between the renewals by successive members, in seconds. It keeps the hosts that a client is connected to
/// from all writing the same record at once.
const RENEWAL_STAGGER_SECONDS: u64 = 2;
