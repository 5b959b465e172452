//! The registry of connected clients, and admission control for new connections.

use super::callers::{Account, Caller, Enrolled};
use super::numbers::{self, Counts, Group, Numbers};
use super::share::{Share, Shares};
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeMap;
use std::net::Shutdown;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use strongroom_client::transport::stream::Socket;
use strongroom_model::config::ServiceConfig;
use strongroom_token::audit::{Process, time};
use strongroom_token::session::Library;

/// How long shutdown waits for calls in progress.
const LAST_CALLS: Duration = Duration::from_secs(5);

struct Client {
    caller: Arc<Caller>,
    is_of_the_house: bool,
    since: SystemTime,
    socket: Arc<Socket>,
    group: Group,
    counts: Arc<Counts>,
    /// The client's sessions and logins, or `None` if it has none yet.
    library: Option<&'static Library>,
}

#[derive(Default)]
struct Present {
    last: u64,
    clients: BTreeMap<u64, Client>,
    /// Accumulated usage metrics. The calls of open connections are not included yet.
    numbers: BTreeMap<Group, Numbers>,
    shares: Shares,
    /// Set at shutdown, after which no connections are admitted.
    closed: bool,
}

/// The clients of a service.
pub struct Clients {
    most: usize,
    /// The maximum number of connections per account. A quarter of the total is reserved for other accounts, if there
    /// are any.
    share: usize,
    /// How long a login lasts before the PIN is required again. `None` means as long as the client runs.
    login_time: Option<Duration>,
    /// The accounts that may connect to the socket, each with the users that it may log in as. `None` allows any
    /// account and any user.
    accounts: Option<Vec<(u32, Vec<String>)>>,
    present: Mutex<Present>,
    gone: Condvar,
}

/// An admitted connection. Dropping it removes the client from the registry.
pub struct Admitted<'a> {
    clients: &'a Clients,
    number: u64,
    caller: Arc<Caller>,
    counts: Arc<Counts>,
    share: Arc<Share>,
}

impl Clients {
    /// Creates the registry. `accounts` holds the uids of the configured client accounts, in configuration order.
    pub fn new(config: &ServiceConfig, accounts: &[u32]) -> Clients {
        let named = accounts.iter().zip(&config.clients);
        let accounts = named.map(|(uid, client)| (*uid, client.users.clone())).collect();
        let (most, is_alone) =
            (config.connections as usize, config.clients.len() == 1 && config.listen.is_none());
        Clients {
            most,
            share: if is_alone { most } else { (most - most / 4).max(1) },
            login_time: config.login_hours.map(|hours| Duration::from_secs(3600 * u64::from(hours))),
            accounts: (!config.clients.is_empty()).then_some(accounts),
            present: Mutex::default(),
            gone: Condvar::new(),
        }
    }

    /// Returns the caller for a local process. If its account may not connect, logs that and returns `None`.
    pub fn on_this_host(&self, process: Process, uid: u32) -> Option<Caller> {
        let users = match &self.accounts {
            None => Some(Vec::new()),
            Some(accounts) => {
                accounts.iter().find(|(account, _)| *account == uid).map(|(_, users)| users.clone())
            }
        };
        if users.is_none() {
            log::warn!("{process} may not connect: its account {uid} is not listed in any [[service.client]]");
            self.present.lock().numbers(&Account::Unix(uid), &process).1.refused += 1;
        }
        Some(Caller::on_this_host(process, uid, users?))
    }

    /// Admits a connection that the current thread will serve. If a connection limit is reached, logs that and returns
    /// `None`.
    pub fn admit(&self, caller: Caller, socket: &Arc<Socket>) -> Option<Admitted<'_>> {
        let caller = Arc::new(caller);
        let Caller { account, process, .. } = &*caller;
        let (is_of_the_house, counts) = (account.is_of_the_house(), Arc::new(Counts::of_this_thread()));
        let mut present = self.present.lock();
        if present.closed {
            return None;
        }
        // Root and the service's account have a separate connection limit, so that they can always administer the
        // service.
        let alike = present.clients.values().filter(|one| one.is_of_the_house == is_of_the_house);
        let (all, own) = alike
            .fold((0, 0), |(all, own), one| (all + 1, own + usize::from(one.caller.account == *account)));
        if all >= self.most || own >= self.share && !is_of_the_house {
            log::warn!(
                "{process} was rejected: there are {all} connections already, and {own} of them belong to its \
                 account"
            );
            present.numbers(account, process).1.refused += 1;
            return None;
        }
        present.last += 1;
        let number = present.last;
        let (group, numbers) = present.numbers(account, process);
        numbers.accepted += 1;
        let client = Client {
            caller: Arc::clone(&caller),
            is_of_the_house,
            since: SystemTime::now(),
            socket: Arc::clone(socket),
            group,
            counts: Arc::clone(&counts),
            library: None,
        };
        present.clients.insert(number, client);
        let share =
            if is_of_the_house { Arc::new(Share::of_the_house()) } else { present.shares.of(account) };
        share.take_memory();
        Some(Admitted { clients: self, number, caller, counts, share })
    }

    pub fn login_time(&self) -> Option<Duration> {
        self.login_time
    }

    /// Returns one tab-separated line per client: connection time, account, pid, program, number of calls, and
    /// logged-in users.
    pub fn list(&self) -> String {
        let line = |client: &Client| {
            let (Caller { account, process, .. }, calls) = (&*client.caller, client.counts.calls());
            let program = process.program.replace(char::is_control, " ");
            let users = client.library.map(Library::logged_in_users).unwrap_or_default().join(" ");
            let since = time(client.since);
            format!("{since}\t{account}\t{}\t{program}\t{calls}\t{users}\n", process.pid)
        };
        self.present.lock().clients.values().map(line).collect()
    }

    /// Returns the usage metrics so far, including open connections.
    pub fn numbers(&self) -> BTreeMap<Group, Numbers> {
        let present = self.present.lock();
        let mut all = present.numbers.clone();
        for client in present.clients.values() {
            let numbers = all.entry(client.group.clone()).or_default();
            numbers.connected += 1;
            numbers.add(&client.counts, client.counts.busy());
        }
        all
    }

    /// Returns the connections of a slot's enrolled clients.
    pub fn enrolled_at(&self, slot: u64) -> Vec<(Arc<Caller>, Arc<Socket>)> {
        let present = self.present.lock();
        let is_there = |enrolled: &Enrolled| enrolled.slot == slot;
        let all =
            present.clients.values().filter(|client| client.caller.enrolled.as_ref().is_some_and(is_there));
        all.map(|client| (Arc::clone(&client.caller), Arc::clone(&client.socket))).collect()
    }

    /// Returns whether the service is shutting down.
    pub fn is_closed(&self) -> bool {
        self.present.lock().closed
    }

    /// Closes all connections, and waits up to `SHUTDOWN_TIMEOUT` for calls in progress.
    pub fn hang_up(&self) {
        let mut present = self.present.lock();
        present.closed = true;
        for client in present.clients.values() {
            // Shut down only the read side, so that calls in progress still get their responses.
            let _ = client.socket.shutdown(Shutdown::Read);
        }
        let waits = |present: &mut Present| !present.clients.is_empty();
        self.gone.wait_while_for(&mut present, waits, LAST_CALLS);
    }
}

impl Present {
    /// Returns the metrics group of a program, and that group's totals.
    fn numbers(&mut self, account: &Account, process: &Process) -> (Group, &mut Numbers) {
        let group = numbers::group(&self.numbers, account, &process.program);
        (group.clone(), self.numbers.entry(group).or_default())
    }
}

impl Admitted<'_> {
    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    pub fn counts(&self) -> &Counts {
        &self.counts
    }

    pub fn share(&self) -> &Share {
        &self.share
    }

    pub fn login_time(&self) -> Option<Duration> {
        self.clients.login_time()
    }

    /// Registers the library instance that serves this client.
    pub fn is_answered_by(&self, library: &'static Library) {
        if let Some(client) = self.clients.present.lock().clients.get_mut(&self.number) {
            client.library = Some(library);
        }
    }

    /// Returns whether the connection is closing because the service is shutting down.
    pub fn is_sent_away(&self) -> bool {
        self.clients.is_closed()
    }
}

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        let mut present = self.clients.present.lock();
        if let Some(client) = present.clients.remove(&self.number) {
            present.numbers.entry(client.group).or_default().add(&client.counts, numbers::busy_here());
        }
        drop(present);
        self.clients.gone.notify_all();
    }
}
