//! Client renewal: extends a client's access in the same record, so that its certificate, logins and tickets stay valid.
//!
//! Hosts of every release decide by the date in the record, and ignore the one in the certificate. A renewal is an
//! ordinary new version of the record, so it loses a conflict with a revocation.

use super::enrolment::find_clients_by_name;
use crate::audit::{AuditProcess, Event, PendingAuditEntry, format_audit_timestamp};
use crate::audit_log::WriteAuditLog;
use crate::policy::Operation;
use crate::records::client::Client;
use crate::records::login::check_login_valid;
use crate::transaction::WriteDurability;
use crate::{Access, Token};
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_base::time::{from_unix_seconds, unix_now};
use strongroom_model::Id;
use strongroom_model::approval::acts;
use strongroom_model::token::Enrolment;
use strongroom_store::Store;

/// The delay between the renewals by successive members, in seconds. It keeps the hosts that a client is connected to
/// from all writing the same record at once.
const RENEWAL_STAGGER_SECONDS: u64 = 2;

impl Client {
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

impl Token {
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
