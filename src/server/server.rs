//! The server's connection handling: one thread per connection, for local programs on a Unix socket and for remote
//! clients that have completed the TLS handshake.

use super::administration::Administration;
use super::call_statistics::CallKind;
use super::callers::{Account, Caller, EnrolledClient};
use super::clients::{AdmittedClient, ClientRegistry};
use super::control::CONTROL_REQUEST_BYTE;
use super::counters::{UsageGroup, UsageTotals};
use super::directory::DirectoryCache;
use super::drain::{DrainSwitch, RunningCall};
use super::gate::RequestGate;
use super::host_state::ServingState;
use super::native::Applications;
use super::quota::{self, CallPermit};
use super::readiness::{NotReady, Readiness};
use super::renewals::RenewalQueue;
use super::{admin, p11_kit, peer};
use crate::disk_monitor::DiskMonitor;
use crate::drain::ConnectionActivity;
use crate::host_state::RefusalCheck;
use cryptoki_sys::{CK_RV, CKR_OK};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{RecvFlags, recv};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Shutdown};
use std::os::unix::net::UnixStream;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use strongroom_base::error::{Cause, Error, Result};
use strongroom_client::transport::health::STATUS_REQUEST_BYTE;
use strongroom_client::transport::stream::{Socket, Stream};
use strongroom_crypto::cancellation;
use strongroom_crypto::guarded::heap;
use strongroom_model::config::{Config, ServiceConfig};
use strongroom_pkcs11::intercept_calls;
use strongroom_protocol::admin::ADMIN_PROTOCOL_BYTE;
use strongroom_protocol::native::{LOGOUT_REQUEST_BYTE, negotiate_version};
use strongroom_protocol::notice::{Availability, HostNotice};
use strongroom_session::application::{Application, ApplicationHost};
use strongroom_store::sync_time::boot_clock;
use strongroom_token::audit::AuditProcess;
use strongroom_token::{ClientCache, Token};

/// Serves the tokens to clients for the lifetime of the process.
pub struct Server {
    host: &'static ApplicationHost,
    applications: Applications,
    pub(crate) config: ServiceConfig,
    pub(crate) clients: ClientRegistry,
    pub(crate) drain: Arc<DrainSwitch>,
    is_stopping: AtomicBool,
    /// One for each token.
    host_states: Vec<ServingState>,
    /// One for each token, by slot.
    renewals: BTreeMap<u64, RenewalQueue>,
    pub(crate) directories: DirectoryCache,
    pub(crate) administration: OnceLock<Box<dyn Administration>>,
}

/// Adapts a client's application, quota and counters to the p11-kit protocol handler.
struct P11KitApplication<'a>(&'a Application<'a>, &'a AdmittedClient<'a>, Cell<Option<RunningCall<'a>>>);

impl p11_kit::RpcApplication for P11KitApplication<'_> {
    fn initialize(&self) -> CK_RV {
        self.0.initialize().inspect_err(Error::log).map_or_else(|error| error.rv(), |()| CKR_OK)
    }

    fn finalize(&self) -> CK_RV {
        self.0.finalize().inspect_err(Error::log).map_or_else(|error| error.rv(), |()| CKR_OK)
    }

    fn acquire_call_permit(&self) -> CallPermit<'_> {
        self.2.set(Some(self.1.activity().begin_call(boot_clock())));
        self.1.counts().begin_call();
        self.1.quota().acquire_call_permit()
    }

    fn record_call(&self, name: &str, code: CK_RV) {
        self.2.set(None);
        self.1.counts().record_call(CallKind::of_function(name), code);
    }
}

impl Server {
    /// Creates the server and starts its background threads. `accounts` holds the UID of each `[[service.client]]`
    /// entry, in the same order. The server is leaked, because its threads use it until the process exits.
    pub fn new(config: Config, accounts: &[u32]) -> Result<&'static Server> {
        let clients = ClientRegistry::new(&config.service, accounts);
        let host: &'static ApplicationHost = Box::leak(Box::new(ApplicationHost::new(config.slots)?));
        let (applications, drain) = (Applications::default(), Arc::<DrainSwitch>::default());
        let host_state = |token| ServingState::new(token, config.service.max_staleness, Arc::clone(&drain));
        let host_states = host.tokens().iter().map(host_state).collect();
        // Calls operate on copies of the client's memory, so they must be intercepted.
        intercept_calls();
        quota::limit_memory(config.service.memory_mib.unwrap_or_else(quota::half_of_memory_mib));
        let max_login_age = clients.max_login_age();
        let (config, directories) = (config.service, DirectoryCache::default());
        let (administration, is_stopping) = (OnceLock::new(), AtomicBool::new(false));
        let server = Server {
            host,
            applications,
            config,
            clients,
            drain,
            is_stopping,
            host_states,
            renewals: host
                .tokens()
                .iter()
                .map(|token| (token.config().id, RenewalQueue::default()))
                .collect(),
            directories,
            administration,
        };
        let server: &'static Server = Box::leak(Box::new(server));
        std::thread::spawn(|| heap::spare_blocks::release_when_idle());
        if let Some(listen) = server.config.listen {
            std::thread::spawn(move || server.watch_directories(listen, server.config.advertise.as_ref()));
            std::thread::spawn(move || server.watch_revocations());
            std::thread::spawn(move || server.watch_stuck_calls());
            for token in server.tokens() {
                std::thread::spawn(move || server.renewals[&token.config().id].run(token));
            }
        }
        if let Some(max_login_age) = max_login_age {
            std::thread::spawn(move || server.expire_logins(max_login_age));
        }
        Ok(server)
    }

    /// Installs the executor of administrative requests. Without one, the service does not know them.
    pub fn set_administration(&self, administration: impl Administration + 'static) {
        self.administration.get_or_init(|| Box::new(administration));
    }

    pub fn disk_monitor(&self, slot: u64) -> Option<Arc<DiskMonitor>> {
        self.host_state(slot).map(|state| Arc::clone(&state.disk))
    }

    /// Installs what a slot's managed cluster knows about better hosts.
    pub fn set_refusal_check(&self, slot: u64, check: RefusalCheck) {
        if let Some(state) = self.host_state(slot) {
            state.refusal_check.get_or_init(|| check);
        }
    }

    pub fn tokens(&self) -> &[Token] {
        self.host.tokens()
    }

    pub(crate) fn host_states(&self) -> &[ServingState] {
        &self.host_states
    }

    pub(crate) fn host_state(&self, slot: u64) -> Option<&ServingState> {
        self.host_states.iter().find(|state| state.slot() == slot)
    }

    /// Returns what this host tells the clients of a slot about its state.
    pub(crate) fn notice(&self, slot: u64) -> HostNotice {
        let unknown =
            HostNotice { availability: Availability::Refusing, directory_digest: 0, progress: None };
        self.host_state(slot).map_or(unknown, |state| state.notice(boot_clock()))
    }

    /// Checks that every token opens and is fresh, and that the service is not draining.
    pub(crate) fn readiness(&self) -> Readiness {
        let is_draining = self.drain.since().is_some() || self.is_stopping.load(Relaxed);
        Readiness::of_tokens(self.tokens()).with_cause_if(is_draining, NotReady::Draining)
    }

    /// Returns the clients' usage metrics since startup.
    pub fn usage(&self) -> BTreeMap<UsageGroup, UsageTotals> {
        self.clients.usage()
    }

    /// Returns the response to a status request: one line for each connection.
    pub fn format_client_list(&self) -> String {
        self.clients.format_client_list()
    }

    /// Serves a local client on a Unix socket until it disconnects.
    pub fn serve_local_client(&'static self, stream: UnixStream) -> io::Result<()> {
        let (process, uid) = peer::peer_process_and_uid(&stream)?;
        let mut stream = Stream::plain(stream);
        let socket = Arc::clone(stream.socket());
        let admit = || {
            let caller = self.clients.identify_local_caller(process.clone(), uid)?;
            let names_officer = self.tokens().iter().any(|token| token.has_officer_among(&caller.users));
            self.clients.admit(caller, names_officer, &socket)
        };
        // Apply the connection limit before reading anything, so that silent connections count towards it. Root and the
        // service's account are checked later, so that they can request the status even at the limit.
        let is_privileged = Account::Unix(uid).is_privileged();
        let admitted = if is_privileged { None } else { admit() };
        if !is_privileged && admitted.is_none() {
            // Read the client's first byte before closing the rejected connection. Unread data would cause a connection
            // reset, and SIGPIPE would then kill a p11-kit client.
            let _ = stream.set_time_limit(Some(FIRST_BYTE_TIMEOUT)).and_then(|()| stream.read(&mut [0]));
            return Ok(());
        }
        stream.set_time_limit(Some(FIRST_BYTE_TIMEOUT))?;
        // Only peek, because the p11-kit handler reads this byte itself.
        let mut first = [0];
        recv(&socket, &mut first, RecvFlags::PEEK)?;
        let is_ours = [STATUS_REQUEST_BYTE, LOGOUT_REQUEST_BYTE, CONTROL_REQUEST_BYTE, ADMIN_PROTOCOL_BYTE]
            .contains(&first[0])
            || negotiate_version(first[0]).is_some();
        if is_ours {
            stream.read_exact(&mut first)?;
        }
        match first[0] {
            STATUS_REQUEST_BYTE if is_privileged => {
                return stream.write_all(self.clients.format_client_list().as_bytes());
            }
            LOGOUT_REQUEST_BYTE if is_privileged => {
                return AuditProcess::on_behalf_of(process.clone(), || self.log_out(&mut stream));
            }
            CONTROL_REQUEST_BYTE if is_privileged => {
                return AuditProcess::on_behalf_of(process.clone(), || {
                    self.serve_control_request(&mut stream, &process)
                });
            }
            STATUS_REQUEST_BYTE | LOGOUT_REQUEST_BYTE | CONTROL_REQUEST_BYTE => return Ok(()),
            _ => {}
        }
        let Some(admitted) = admitted.or_else(admit) else { return Ok(()) };
        self.dispatch_protocol(&admitted, &mut stream, first[0])
    }

    /// Serves an authenticated remote client until it disconnects or is revoked. The caller must have set a timeout on
    /// `stream`; it is removed once the client has sent its first byte.
    pub(crate) fn serve_remote_client(
        &'static self,
        mut stream: Stream,
        enrolled: EnrolledClient,
        from: IpAddr,
    ) -> io::Result<()> {
        let token = self.tokens().iter().find(|token| token.config().id == enrolled.slot);
        let (token, client) = (token.ok_or(io::ErrorKind::NotFound)?, enrolled.client.clone());
        let users = token.allowed_user_names(&client);
        let users = users.map_err(|error| io::Error::other(error.to_line()))?;
        let names_officer = token.has_officer_among(&users);
        let caller = Caller::remote(enrolled, users, from);
        let renewals = &self.renewals[&token.config().id];
        // A short connection may end before `watch_revocations` sees it. Directory requests must not wait, because clients
        // judge a host by them.
        if client.is_renewal_due() {
            renewals.request(client.id, &caller.process);
        }
        let Some(admitted) = self.clients.admit(caller, names_officer, stream.socket()) else {
            return Ok(());
        };
        let Some(first) = self.answer_directory_requests(token, &mut stream)? else { return Ok(()) };
        if first != ADMIN_PROTOCOL_BYTE && negotiate_version(first).is_none() {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the client requested a protocol that this service does not support",
            ));
        }
        renewals.wait_for(client.id, RENEWAL_WAIT);
        self.dispatch_protocol(&admitted, &mut stream, first)
    }

    /// Dispatches a connection to the protocol that its first byte selects.
    fn dispatch_protocol(
        &'static self,
        admitted: &AdmittedClient<'_>,
        stream: &mut Stream,
        first: u8,
    ) -> io::Result<()> {
        stream.set_time_limit(None)?;
        let (max_length, socket) = ((self.config.request_mib as usize) << 20, Arc::clone(stream.socket()));
        // Cancel long computations when the client disconnects. During a graceful shutdown the socket also looks
        // disconnected, but running calls must finish, so they are not cancelled.
        cancellation::set_client(Box::new(move || !is_disconnected(&socket) || self.clients.is_closed()));
        let activity = Arc::clone(admitted.activity());
        let gate = match &admitted.caller().enrolled {
            Some(enrolled) => {
                let host = self.host_state(enrolled.slot).ok_or(io::ErrorKind::NotFound)?;
                RequestGate::remote(activity, host, stream.has_alpn())
            }
            None => RequestGate::local(activity),
        };
        AuditProcess::on_behalf_of(admitted.caller().process.clone(), || match first {
            _ if negotiate_version(first).is_some() => self.applications.serve(
                self.host,
                stream,
                admitted,
                &gate,
                max_length + REQUEST_OVERHEAD_BYTES,
            ),
            ADMIN_PROTOCOL_BYTE => {
                let client = admin::AdminClient {
                    caller: admitted.caller(),
                    counts: admitted.counts(),
                    quota: admitted.quota(),
                };
                admin::serve(
                    self.host,
                    Some(self),
                    stream,
                    client,
                    &gate,
                    max_length + REQUEST_OVERHEAD_BYTES,
                )
            }
            _ => self.serve_p11_kit(admitted, stream.socket(), max_length),
        })
    }

    fn serve_p11_kit(
        &self,
        admitted: &AdmittedClient<'_>,
        socket: &Socket,
        max_length: usize,
    ) -> io::Result<()> {
        let application = admitted.caller().application(self.host);
        let application = application.map_err(|error| io::Error::other(error.to_line()))?;
        admitted.set_library(application.library());
        let adapter = P11KitApplication(&application, admitted, Cell::new(None));
        application.run(|| p11_kit::serve(socket, &adapter, max_length))
    }

    /// Ends a user's logins to one slot, on all hosts. Returns how many of them were at this service.
    pub fn log_out_of_slot(&self, slot: u64, name: &str) -> Result<usize> {
        self.host.log_out(Some(slot), name)
    }

    /// Reads a user name from `stream`, ends all logins of that user, and responds with the number of logins ended.
    fn log_out(&self, stream: &mut Stream) -> io::Result<()> {
        /// The maximum number of bytes read for the user name. Every valid name is shorter.
        const MAX_NAME_BYTES: u64 = 1024;
        let mut name = String::new();
        stream.take(MAX_NAME_BYTES).read_to_string(&mut name)?;
        let response = self
            .host
            .log_out(None, &name)
            .inspect_err(Error::log)
            .map_or_else(|error| error.name().to_owned(), |count| count.to_string());
        stream.set_time_limit(Some(FIRST_BYTE_TIMEOUT))?;
        stream.write_all(response.as_bytes())
    }

    /// Polls the tokens forever for changes made on any host. Disconnects clients that were revoked, and ends the
    /// logins of users who were locked or logged out. Also renews connected clients.
    fn watch_revocations(&self) -> ! {
        let mut caches: Vec<_> = self.tokens().iter().map(|token| (token, ClientCache::default())).collect();
        loop {
            // Ignore errors: a token that cannot be read now is checked again at the next poll.
            for (token, cache) in &mut caches {
                let _ = self.disconnect_revoked_clients(token, cache).inspect_err(Error::log);
                // Ends the logins of users who were locked or logged out, also in programs that are idle, and purges
                // deleted data from the WAL.
                if token.is_file_open() {
                    let _ = token.check_ready();
                }
                // This logs a change of the host's state, also while no client is making calls.
                self.notice(token.config().id);
            }
            std::thread::sleep(REVOCATION_POLL_INTERVAL);
        }
    }

    fn disconnect_revoked_clients(&self, token: &Token, cache: &mut ClientCache) -> Result<()> {
        let connected = self.clients.enrolled_connections_for_slot(token.config().id);
        if connected.is_empty() {
            return Ok(());
        }
        cache.refresh(token)?;
        for (caller, socket, activity) in &connected {
            let Some(EnrolledClient { client, .. }) = &caller.enrolled else { continue };
            // A host removed from its cluster no longer receives revocations, so it must drop all clients.
            let is_removed = cache.is_host_removed();
            // The connection's copy dates from its handshake, and counts only if a record remains and cannot be read.
            let is_deleted =
                || token.client_ids().inspect_err(Error::log).is_ok_and(|ids| !ids.contains(&client.id));
            let current = match cache.client(token, client.id).inspect_err(Error::log) {
                Ok(current) => current,
                // The damage may keep this host from applying a revocation.
                Err(error) if error.is(Cause::DamagedRecord) => None,
                Err(_) => (!is_deleted()).then_some(client),
            };
            let current = current.filter(|current| !is_removed && !current.has_expired());
            if current.is_some_and(|current| current.is_renewal_due()) {
                self.renewals[&token.config().id].request(client.id, &caller.process);
            }
            let reason = if current.is_none() {
                "the client is no longer enrolled with this host"
            } else if cache.has_user_names(token, client, &caller.users).inspect_err(Error::log) == Ok(false)
            {
                // This connection checks logins against the old user names, which a different user could now take.
                // Disconnect the client; it reconnects automatically and gets the current names.
                "one of the client's users was renamed or deleted"
            } else {
                continue;
            };
            if !activity.is_closing() && disconnect(socket, activity).is_ok() {
                log::warn!("{} was disconnected: {reason}", caller.process);
            }
        }
        Ok(())
    }

    /// Runs forever, and disconnects the remote calls that wait for a hung disk. A client does not notice them while its
    /// other threads get responses. This loop must not touch the disk, and so logs nothing.
    fn watch_stuck_calls(&self) -> ! {
        loop {
            std::thread::sleep(STUCK_CALL_POLL_INTERVAL);
            for state in &self.host_states {
                for (_, socket, activity) in self.clients.enrolled_connections_for_slot(state.slot()) {
                    let waited = activity.call_duration(boot_clock());
                    if waited >= STUCK_CALL_POLL_INTERVAL
                        && (state.should_fail_over()
                            || state.disk.hang_duration() >= Some(MAX_WAIT_FOR_HUNG_DISK))
                    {
                        let _ = disconnect(&socket, &activity);
                    }
                }
            }
        }
    }

    /// Runs forever, ending logins that exceed the configured maximum age.
    fn expire_logins(&self, max_age: Duration) -> ! {
        loop {
            self.host.end_logins(None, &|login| login.age() >= max_age);
            std::thread::sleep(LOGIN_EXPIRY_INTERVAL);
        }
    }

    /// Drains the service if its clients may have another host. Then closes all connections, and waits for a limited time
    /// until their threads have wiped the clients' secrets and recorded their usage.
    pub fn stop(&self) {
        self.is_stopping.store(true, Relaxed);
        if self.config.listen.is_some() && self.host_states.iter().any(|state| state.details().1.is_member) {
            self.drain_before_stop();
        }
        self.clients.disconnect_all();
        self.tokens().iter().for_each(Token::end_all_openings);
    }
}

/// The bytes that a request may take beyond the configured `request_mib`, to allow for its headers and other arguments.
const REQUEST_OVERHEAD_BYTES: usize = 1 << 20;

/// How long a new connection may wait before sending its first byte.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a new connection waits for its client's renewal, so that its first request shows the new date.
const RENEWAL_WAIT: Duration = Duration::from_secs(1);

const STUCK_CALL_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// It equals the time that a client gives a paused host, if it has no other.
const MAX_WAIT_FOR_HUNG_DISK: Duration = Duration::from_secs(20);
/// How often the service checks for expired logins.
const LOGIN_EXPIRY_INTERVAL: Duration = Duration::from_secs(10);

/// How often the service checks for revoked clients.
const REVOCATION_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Also drops the requests that have arrived but not begun, which a client could otherwise delay at will.
fn disconnect(socket: &Socket, activity: &ConnectionActivity) -> io::Result<()> {
    activity.close_after_response();
    socket.shutdown(Shutdown::Both)
}

/// Whether the client closed the connection, or this service did.
fn is_disconnected(socket: &Socket) -> bool {
    let mut poll_fds = [PollFd::new(socket, PollFlags::RDHUP)];
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut poll_fds, Some(&now))
        .is_ok_and(|_| poll_fds[0].revents().intersects(PollFlags::HUP | PollFlags::RDHUP))
}
