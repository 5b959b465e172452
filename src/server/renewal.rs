//! Keeps the service's view of its connected clients current, and renews those that renew themselves.

use crate::callers::Caller;
use std::collections::BTreeMap;
use strongroom_base::error::without_error_logging;
use strongroom_model::Id;
use strongroom_token::audit::AuditProcess;
use strongroom_token::{Client, Token};

/// The current records of connected clients. A connection's own copy dates from its handshake.
pub(crate) struct CurrentClients<'a> {
    token: &'a Token,
    /// `None` for a client that is no longer enrolled.
    records: BTreeMap<Id, Option<(Client, AuditProcess)>>,
}

impl<'a> CurrentClients<'a> {
    pub(crate) fn new(token: &'a Token) -> CurrentClients<'a> {
        CurrentClients { token, records: BTreeMap::new() }
    }

    /// Returns whether `client`, which `caller` connected as, has been neither revoked nor expired. If its record cannot
    /// be read, the connection's copy counts.
    pub(crate) fn is_enrolled(&mut self, caller: &Caller, client: &Client) -> bool {
        let current = self.records.entry(client.id).or_insert_with(|| {
            let record = self.token.client(client.id).unwrap_or_else(|_| Some(client.clone()));
            record.filter(|record| !record.has_expired()).map(|record| (record, caller.process.clone()))
        });
        current.is_some()
    }

    /// Renews the enrolled clients among those that were looked up.
    pub(crate) fn renew(self) {
        for (client, process) in self.records.into_values().flatten() {
            renew_if_due(self.token, &client, &process);
        }
    }
}

/// Renews a client that `process` is connected as. A failure is not logged, because the attempt is repeated several times
/// a second. `doctor` reports a renewal that is overdue.
pub(crate) fn renew_if_due(token: &Token, client: &Client, process: &AuditProcess) {
    if client.is_renewal_due() {
        let renew = || without_error_logging(|| token.renew_client_in_use(client.id));
        let _ = AuditProcess::on_behalf_of(process.clone(), renew);
    }
}
