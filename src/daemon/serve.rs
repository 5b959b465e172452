//! Starts the service, runs it until a signal arrives, and stops it.

pub mod managed;
pub mod unit;

use crate::agent::migrate_log_in_background;
use crate::service_log;
use crate::systemd::mark_as_config_error;
use std::io;
use std::net::SocketAddr;
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::time::{Duration, Instant};
use strongroom_base::error::Error;
use strongroom_managed::daemon::{Daemon, FailureCallback, host_connection_hook};
use strongroom_model::config::Config;
use strongroom_protocol::admin::report::{CommandResult, Failure, Output, failure};
use strongroom_server::listeners::{self, build_runtime};
use strongroom_server::{Server, account, isolation, network, socket, undumpable};
use strongroom_store::sync_time::{read_lease_start, revoke_lease};
use strongroom_token::Token;
use strongroom_token::replica::majority::{QuorumReachability, quorum_reachability};
use strongroom_token::replica::sync::cluster_sync;
use tokio::sync::mpsc;

/// How long a starting service waits for an agent that is already connected to renew the lease.
const LEASE_RENEWAL_TIMEOUT: Duration = Duration::from_secs(1);

const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Runs the service until it receives a termination signal.
pub fn run_service(read_config: impl FnOnce() -> Result<Config, Failure>) -> CommandResult {
    crate::signals::allow_termination_of_first_process();
    undumpable::protect_memory()?;
    strongroom_store::become_service();
    // Take over the sockets from systemd's socket activation before starting any child process, which would inherit
    // them.
    let mut sockets = socket::systemd_listeners().map_err(mark_as_config_error)?;
    let config = read_config().map_err(mark_as_config_error);
    let mut config = config.inspect_err(|_| socket::reject_clients(&sockets))?;
    // If a configured Unix account does not exist, exit without rejecting the queued clients. The account may be
    // created soon, and the clients then connect once systemd has restarted the service.
    let accounts = resolve_client_uids(&config)?;
    let is_activated = !sockets.is_empty();
    if !is_activated {
        sockets.push(socket::create_listener(&config.service)?);
    }
    let inherited: &[UnixListener] = if is_activated { &sockets } else { &[] };
    let port =
        config.service.listen.map(|address| network::listen(address, config.service.dual_stack)).transpose();
    let port = port.inspect_err(|_| socket::reject_clients(inherited))?;
    raise_open_file_limit();
    service_log::start_service_log_with(strongroom_server::logging::create_log_formatter(&config));
    for breach in isolation::find_violations(&config) {
        log::warn!(
            "programs that connect can also write to {}, through group {}: {}",
            breach.path,
            breach.group,
            breach.remedy()
        );
    }
    let mut address = config.service.socket.display().to_string();
    if let Some(listen) = port.as_ref().and_then(|port| port.local_addr().ok()) {
        address += &format!(", and other machines to {listen}");
        // With port 0, the system has chosen the port that is to be published.
        config.service.listen = Some(listen);
    }
    let monitor = config.service.metrics;
    let admission = listeners::ConnectionAdmission::new(&mut config.service);
    start_stale(&config);
    let server = Server::new(config.clone(), &accounts)?;
    server.set_administration(strongroom_admin::ServiceHook::new(config));
    let (failed, failure) = mpsc::channel(1);
    let daemons =
        start_daemons(server, monitor, &failed).inspect_err(|_| socket::reject_clients(inherited))?;
    open_tokens(server);
    undumpable::spawn_deleted_wal_watcher(server.tokens());
    for socket in sockets {
        spawn_listener(&failed, move || {
            listeners::run_listener(listeners::serve_unix_socket(server, admission, socket))
        });
    }
    for port in port.iter().flat_map(|port| (0..handshake_thread_count()).map(|_| port.try_clone())) {
        let hook = host_connection_hook(&daemons);
        spawn_listener(&failed, move || {
            listeners::run_listener(network::serve_remote_clients(server, admission, port?, hook))
        });
    }
    serve(server, daemons, failure, &address)
}

/// Resolves the Unix account of each `[[service.client]]` entry to its UID. `@self` is the service's own account.
fn resolve_client_uids(config: &Config) -> Result<Vec<u32>, Failure> {
    let named = config.service.clients.iter().map(|client| {
        let account = &client.account;
        let own = (account == "@self").then(|| rustix::process::geteuid().as_raw());
        own.or_else(|| account::uid(account)).ok_or_else(|| {
            failure!("There is no account {account} on this machine.")
                .hint("correct [[service.client]] in the configuration.")
        })
    });
    named.collect()
}

/// Revokes each token's lease, because the host may have missed changes since an earlier process earned it. An agent
/// that kept running renews it within one read. Waiting for that spares the first clients a failover.
fn start_stale(config: &Config) {
    let paths = || config.slots.iter().map(|slot| slot.path.as_path());
    for path in paths() {
        if let Err(error) = revoke_lease(path).inspect_err(Error::log) {
            log::warn!(
                "cannot tell other processes that {} starts stale: {}",
                path.display(),
                error.meaning()
            );
        }
    }
    let deadline = Instant::now() + LEASE_RENEWAL_TIMEOUT;
    let is_renewing =
        |path| quorum_reachability(path) == QuorumReachability::Reachable && read_lease_start(path).is_none();
    while paths().any(is_renewing) && Instant::now() < deadline {
        std::thread::sleep(LEASE_POLL_INTERVAL);
    }
}

/// Opens the tokens, so that errors are logged at startup, and starts replication for those in a cluster.
fn open_tokens(server: &'static Server) {
    for token in server.tokens() {
        let path = token.path().display();
        match token.file_exists().then(|| token.check_ready().inspect_err(Error::log)) {
            None => log::warn!("there is no token yet at {path}"),
            Some(Err(error)) => log::warn!("the token {path} cannot be used: {error}"),
            Some(Ok(())) if token.config().cluster.is_some() => migrate_log_in_background(token),
            Some(Ok(())) => {}
        }
        crate::damage_check::check_in_background(token);
        if token.config().syncs_in_background() {
            cluster_sync().start(token.config());
        }
    }
}

/// Returns the number of threads that run TLS handshakes. There are at least two, so that health probes are answered
/// while one thread is reading the token.
fn handshake_thread_count() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from).clamp(2, 4)
}

/// Raises the open file limit. Each connection needs a descriptor, and the default limit is 1,024.
pub fn raise_open_file_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let maximum = getrlimit(Resource::Nofile).maximum;
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
}

/// Starts the daemons of the managed slots, and serves the metrics at `monitor`.
fn start_daemons(
    server: &'static Server,
    monitor: Option<SocketAddr>,
    failed: &mpsc::Sender<io::Error>,
) -> Result<Vec<Daemon>, Failure> {
    let failed = failed.clone();
    let on_failure: FailureCallback =
        Arc::new(move || drop(failed.try_send(io::Error::other("a thread of the cluster has panicked"))));
    let daemons = managed::start_daemons(server, &on_failure)?;
    managed::serve_metrics(monitor, server, &daemons)?;
    Ok(daemons)
}

/// Runs `listener`, which accepts connections on one socket until an error occurs, on a new thread.
fn spawn_listener(
    failed: &mpsc::Sender<io::Error>,
    listener: impl FnOnce() -> io::Result<()> + Send + 'static,
) {
    let failed = failed.clone();
    std::thread::spawn(move || {
        if let Err(error) = listener() {
            let _ = failed.blocking_send(error);
        }
    });
}

/// Leaves each token file complete by itself. The tokens are never closed, because other threads use them until the end.
pub(crate) fn checkpoint_before_exit(tokens: &[Token]) {
    for token in tokens.iter().filter(|token| token.is_file_open()) {
        let _ = token.store().inspect(|store| store.checkpoint_before_exit());
    }
}

/// Waits for a signal or a failure, and then stops the service.
pub fn serve(
    server: &Server,
    daemons: Vec<Daemon>,
    mut failure: mpsc::Receiver<io::Error>,
    address: &str,
) -> CommandResult {
    let runtime = build_runtime();
    let runtime = runtime.map_err(|error| Error::GeneralError.because(error))?;
    let announce = || service_log::log_line(&format!("strongroom serve: programs connect to {address}"));
    let failed = async { failure.recv().await.unwrap_or_else(|| io::Error::other("the socket was closed")) };
    let ended = runtime.block_on(crate::signals::run_until_signal(announce, failed));
    // Running calls may be waiting for etcd, so the daemons stop after them.
    server.stop();
    daemons.into_iter().for_each(Daemon::stop);
    cluster_sync().stop();
    checkpoint_before_exit(server.tokens());
    match ended {
        Ok(()) => Ok(Output::silent()),
        Err(error) => Err(failure!("The service cannot continue: {error}.")
            .hint("check the service's log for details, and restart the service.")),
    }
}
