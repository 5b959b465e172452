//! The registry of connected clients, and admission control for new connections.

use super::call_statistics::CallStatistics;
use super::callers::{Account, Caller, EnrolledClient};
use super::counters::{self, ConnectionCounters, UsageGroup, UsageTotals};
use super::drain::ConnectionActivity;
use super::quota::{AccountQuota, AccountQuotas};
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeMap;
use std::net::Shutdown;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use strongroom_client::transport::stream::Socket;
use strongroom_model::config::ServiceConfig;
use strongroom_session::Library;
use strongroom_token::audit::{AuditProcess, format_audit_timestamp};

/// How long shutdown waits for calls in progress.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// How many connections a client or account that names an officer can always have, whatever the others hold.
const RESERVED_CONNECTIONS: usize = 4;

struct ClientEntry {
    caller: Arc<Caller>,
    is_privileged: bool,
    since: SystemTime,
    socket: Arc<Socket>,
    group: UsageGroup,
    counts: Arc<ConnectionCounters>,
    activity: Arc<ConnectionActivity>,
}

#[derive(Default)]
struct RegistryState {
    last_id: u64,
    clients: BTreeMap<u64, ClientEntry>,
    /// Usage totals per account and program. A connection's calls are added only when it closes.
    usage: BTreeMap<UsageGroup, UsageTotals>,
    /// The statistics of the connections that have closed.
    statistics: CallStatistics,
    quotas: AccountQuotas,
    /// Set at shutdown, after which no connections are admitted.
    closed: bool,
}

/// The clients of a service.
pub(crate) struct ClientRegistry {
    max_connections: usize,
    /// The maximum number of connections per account. If several accounts can connect, one account may use only three
    /// quarters of the total limit.
    max_connections_per_account: usize,
    /// How long a login lasts before the PIN is required again. `None` means that it lasts as long as the client runs.
    max_login_age: Option<Duration>,
    /// The UIDs that may connect to the Unix socket, each with the token users that it may log in as. `None` allows any
    /// UID and any user.
    accounts: Option<Vec<(u32, Vec<String>)>>,
    /// Calls are timed only if the service serves metrics.
    times_calls: bool,
    state: Mutex<RegistryState>,
    disconnected: Condvar,
}

/// An admitted connection. Dropping it removes the client from the registry.
pub(crate) struct AdmittedClient<'a> {
    clients: &'a ClientRegistry,
    id: u64,
    caller: Arc<Caller>,
    counts: Arc<ConnectionCounters>,
    quota: Arc<AccountQuota>,
    activity: Arc<ConnectionActivity>,
}

impl ClientRegistry {
    /// Creates the registry of connected clients. `accounts` holds the UID of each `[[service.client]]` entry in
    /// `config`, in the same order.
    pub(crate) fn new(config: &ServiceConfig, accounts: &[u32]) -> ClientRegistry {
        let named = accounts.iter().zip(&config.clients);
        let accounts = named.map(|(uid, client)| (*uid, client.users.clone())).collect();
        let (max_connections, is_alone) =
            (config.connections as usize, config.clients.len() == 1 && config.listen.is_none());
        ClientRegistry {
            max_connections,
            max_connections_per_account: if is_alone {
                max_connections
            } else {
                (max_connections - max_connections / 4).max(1)
            },
            max_login_age: config.login_hours.map(|hours| Duration::from_secs(3600 * u64::from(hours))),
            accounts: (!config.clients.is_empty()).then_some(accounts),
            times_calls: config.metrics.is_some(),
            state: Mutex::default(),
            disconnected: Condvar::new(),
        }
    }

    /// Identifies a local process by its UID. If that UID is not allowed to connect, logs a warning and returns `None`.
    pub(crate) fn identify_local_caller(&self, process: AuditProcess, uid: u32) -> Option<Caller> {
        let users = match &self.accounts {
            None => Some(Vec::new()),
            Some(accounts) => {
                accounts.iter().find(|(account, _)| *account == uid).map(|(_, users)| users.clone())
            }
        };
        if users.is_none() {
            log::warn!(
                "{process} may not connect: its account {uid} is not listed in any [[service.client]]"
            );
            self.state.lock().usage(&Account::Unix(uid), &process).1.refused += 1;
        }
        Some(Caller::local(process, uid, users?))
    }

    /// Registers a new connection, which the current thread will serve. Returns `None` if the service is shutting down,
    /// or if a connection limit is reached (which is logged). `names_officer` gives the caller a reserve.
    pub(crate) fn admit(
        &self,
        caller: Caller,
        names_officer: bool,
        socket: &Arc<Socket>,
    ) -> Option<AdmittedClient<'_>> {
        let caller = Arc::new(caller);
        let Caller { account, process, .. } = &*caller;
        let is_privileged = account.is_privileged();
        let counts = Arc::new(ConnectionCounters::for_current_thread().with_timing(self.times_calls));
        let mut state = self.state.lock();
        if state.closed {
            return None;
        }
        // Root and the service's account have a separate connection limit, so that they can always administer the
        // service.
        let same_class = state.clients.values().filter(|one| one.is_privileged == is_privileged);
        let (all, own) = same_class
            .fold((0, 0), |(all, own), one| (all + 1, own + usize::from(one.caller.account == *account)));
        let is_full =
            all >= self.max_connections || own >= self.max_connections_per_account && !is_privileged;
        if is_full && !(names_officer && own < RESERVED_CONNECTIONS) {
            log::warn!(
                "{process} was rejected: the connection limit is reached, with {all} connections open in total, \
                 {own} of them from the same account as this process"
            );
            state.usage(account, process).1.refused += 1;
            return None;
        }
        state.last_id += 1;
        let id = state.last_id;
        let (group, usage) = state.usage(account, process);
        usage.accepted += 1;
        let activity = Arc::<ConnectionActivity>::default();
        let client = ClientEntry {
            caller: Arc::clone(&caller),
            is_privileged,
            since: SystemTime::now(),
            socket: Arc::clone(socket),
            group,
            counts: Arc::clone(&counts),
            activity: Arc::clone(&activity),
        };
        state.clients.insert(id, client);
        let quota = if is_privileged {
            Arc::new(AccountQuota::privileged())
        } else {
            state.quotas.of(account, names_officer)
        };
        quota.charge_current_thread();
        Some(AdmittedClient { clients: self, id, caller, counts, quota, activity })
    }

    pub(crate) fn max_login_age(&self) -> Option<Duration> {
        self.max_login_age
    }

    /// Returns one tab-separated line per client: connection time, account, pid, program, number of calls, and
    /// logged-in users.
    pub(crate) fn format_client_list(&self) -> String {
        let line = |client: &ClientEntry| {
            let (Caller { account, process, .. }, calls) = (&*client.caller, client.counts.calls());
            let program = process.program.replace(char::is_control, " ");
            let users = client.activity.library().map(Library::logged_in_users).unwrap_or_default().join(" ");
            let since = format_audit_timestamp(client.since);
            format!("{since}\t{account}\t{}\t{program}\t{calls}\t{users}\n", process.pid)
        };
        self.state.lock().clients.values().map(line).collect()
    }

    /// Returns the usage metrics so far, including open connections.
    pub(crate) fn usage(&self) -> BTreeMap<UsageGroup, UsageTotals> {
        let state = self.state.lock();
        let mut all = state.usage.clone();
        for client in state.clients.values() {
            let usage = all.entry(client.group.clone()).or_default();
            usage.connected += 1;
            usage.add(&client.counts, client.counts.cpu_time());
        }
        all
    }

    /// Returns the statistics of all calls so far, including those of open connections.
    pub(crate) fn call_statistics(&self) -> CallStatistics {
        let (state, all) = (self.state.lock(), CallStatistics::default());
        all.add(&state.statistics);
        state.clients.values().for_each(|client| all.add(&client.counts.statistics));
        all
    }

    /// Returns the caller, socket and activity of each remote client that is connected to `slot`.
    pub(crate) fn enrolled_connections_for_slot(
        &self,
        slot: u64,
    ) -> Vec<(Arc<Caller>, Arc<Socket>, Arc<ConnectionActivity>)> {
        let state = self.state.lock();
        let is_at_slot = |enrolled: &EnrolledClient| enrolled.slot == slot;
        let all =
            state.clients.values().filter(|client| client.caller.enrolled.as_ref().is_some_and(is_at_slot));
        all.map(|client| {
            (Arc::clone(&client.caller), Arc::clone(&client.socket), Arc::clone(&client.activity))
        })
        .collect()
    }

    /// Returns the caller and the activity of each connection.
    pub(crate) fn activities(&self) -> Vec<(Arc<Caller>, Arc<ConnectionActivity>)> {
        let state = self.state.lock();
        state
            .clients
            .values()
            .map(|client| (Arc::clone(&client.caller), Arc::clone(&client.activity)))
            .collect()
    }

    /// Returns whether the service is shutting down.
    pub(crate) fn is_closed(&self) -> bool {
        self.state.lock().closed
    }

    /// Closes all connections, and waits up to `SHUTDOWN_TIMEOUT` for calls in progress.
    pub(crate) fn disconnect_all(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        for client in state.clients.values() {
            // Shut down only the read side, so that calls in progress still get their responses.
            let _ = client.socket.shutdown(Shutdown::Read);
        }
        let has_clients = |state: &mut RegistryState| !state.clients.is_empty();
        self.disconnected.wait_while_for(&mut state, has_clients, SHUTDOWN_TIMEOUT);
    }
}

impl RegistryState {
    /// Returns the metrics group (account and program) under which a process is counted, and that group's usage totals.
    fn usage(&mut self, account: &Account, process: &AuditProcess) -> (UsageGroup, &mut UsageTotals) {
        let group = counters::select_usage_group(&self.usage, account, &process.program);
        (group.clone(), self.usage.entry(group).or_default())
    }
}

impl AdmittedClient<'_> {
    pub(crate) fn caller(&self) -> &Caller {
        &self.caller
    }

    pub(crate) fn counts(&self) -> &ConnectionCounters {
        &self.counts
    }

    pub(crate) fn activity(&self) -> &Arc<ConnectionActivity> {
        &self.activity
    }

    pub(crate) fn quota(&self) -> &AccountQuota {
        &self.quota
    }

    pub(crate) fn max_login_age(&self) -> Option<Duration> {
        self.clients.max_login_age()
    }

    /// Records which `Library` holds this client's sessions and logins, so that the client list can show its logged-in
    /// users.
    pub(crate) fn set_library(&self, library: &'static Library) {
        self.activity.set_library(library);
    }

    /// Returns whether the connection is closing because the service is shutting down.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.clients.is_closed()
    }
}

impl Drop for AdmittedClient<'_> {
    fn drop(&mut self) {
        let mut state = self.clients.state.lock();
        if let Some(client) = state.clients.remove(&self.id) {
            state.statistics.add(&client.counts.statistics);
            state
                .usage
                .entry(client.group)
                .or_default()
                .add(&client.counts, counters::current_thread_cpu_time());
        }
        drop(state);
        self.clients.disconnected.notify_all();
    }
}
