//! The server's connection handling: one thread per connection, for local programs on a Unix socket and for remote
//! clients that have completed the TLS handshake.

use super::callers::{Account, Caller, Enrolled};
use super::clients::{Admitted, Clients};
use super::native::Applications;
use super::numbers::{Group, Numbers};
use super::share::{self, Turn};
use super::{admin, p11_kit, peer};
use cryptoki_sys::{CK_RV, CKR_OK};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{RecvFlags, recv};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::net::{IpAddr, Shutdown};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;
use strongroom_base::error::Result;
use strongroom_client::admin::FIRST;
use strongroom_client::protocol::{LOG_OUT, agreed};
use strongroom_client::transport::alive::STATUS;
use strongroom_client::transport::stream::{Socket, Stream};
use strongroom_crypto::client;
use strongroom_model::config::{Config, ServiceConfig};
use strongroom_pkcs11::intercept_calls;
use strongroom_token::Token;
use strongroom_token::audit::Process;
use strongroom_token::session::application::{Application, Host};

/// Serves the tokens to clients for the lifetime of the process.
pub struct Server {
    host: Host,
    applications: Applications,
    config: ServiceConfig,
    clients: Clients,
}

/// Adapts a client's application, quota and counters to the p11-kit protocol handler.
struct Calls<'a>(&'a Application<'a>, &'a Admitted<'a>);

impl p11_kit::Application for Calls<'_> {
    fn initialize(&self) -> CK_RV {
        self.0.initialize().map_or_else(|error| error.code(), |()| CKR_OK)
    }

    fn finalize(&self) -> CK_RV {
        self.0.finalize().map_or_else(|error| error.code(), |()| CKR_OK)
    }

    fn turn(&self) -> Turn<'_> {
        self.1.share().turn()
    }

    fn answered(&self, name: &str, code: CK_RV) {
        self.1.counts().answered(name, code);
    }
}

impl Server {
    /// Creates the server and starts its background threads. `accounts` holds the uids of the configured client
    /// accounts, in configuration order. The server is leaked, because its threads use it until the process exits.
    pub fn new(config: Config, accounts: &[u32]) -> Result<&'static Server> {
        let clients = Clients::new(&config.service, accounts);
        let (host, applications) = (Host::new(config.slots)?, Applications::default());
        // Calls operate on copies of the client's memory, so they must be intercepted.
        intercept_calls();
        share::limit_memory(config.service.memory_mib.unwrap_or_else(share::half_of_memory));
        let most = clients.login_time();
        let server = Server { host, applications, config: config.service, clients };
        let server: &'static Server = Box::leak(Box::new(server));
        if server.config.listen.is_some() {
            std::thread::spawn(move || server.follow_clients());
        }
        if let Some(most) = most {
            std::thread::spawn(move || server.end_old_logins(most));
        }
        Ok(server)
    }

    pub fn tokens(&self) -> &[Token] {
        self.host.tokens()
    }

    /// Returns the clients' usage metrics since startup.
    pub fn numbers(&self) -> BTreeMap<Group, Numbers> {
        self.clients.numbers()
    }

    /// Serves a local client on a Unix socket until it disconnects.
    pub fn converse(&'static self, stream: UnixStream) -> io::Result<()> {
        let (process, uid) = peer::process(&stream)?;
        let mut stream = Stream::plain(stream);
        let socket = Arc::clone(stream.socket());
        let admit = || self.clients.admit(self.clients.on_this_host(process.clone(), uid)?, &socket);
        // Root and the service's account may request the status even when the connection limit is reached. All others
        // are admitted before their first byte, so that silent connections count towards the limit.
        let may_ask = Account::Unix(uid).is_of_the_house();
        let admitted = if may_ask { None } else { admit() };
        if !may_ask && admitted.is_none() {
            // Closing with unread data would reset the connection, and end a program that uses p11-kit's client (SIGPIPE).
            let _ = stream.limit(Some(SILENCE)).and_then(|()| stream.read(&mut [0]));
            return Ok(());
        }
        stream.limit(Some(SILENCE))?;
        // Only peek, because the p11-kit handler reads this byte itself.
        let mut first = [0];
        recv(&socket, &mut first, RecvFlags::PEEK)?;
        let is_ours = [STATUS, LOG_OUT, FIRST].contains(&first[0]) || agreed(first[0]).is_some();
        if is_ours {
            stream.read_exact(&mut first)?;
        }
        match first[0] {
            STATUS if may_ask => return stream.write_all(self.clients.list().as_bytes()),
            LOG_OUT if may_ask => return Process::answered(process.clone(), || self.log_out(&mut stream)),
            STATUS | LOG_OUT => return Ok(()),
            _ => {}
        }
        let Some(admitted) = admitted.or_else(admit) else { return Ok(()) };
        self.answer(&admitted, &mut stream, first[0])
    }

    /// Serves an enrolled client until it disconnects or is revoked. The stream must have a timeout, which is lifted
    /// after the first byte.
    pub fn answer_client(
        &'static self,
        mut stream: Stream,
        enrolled: Enrolled,
        from: IpAddr,
    ) -> io::Result<()> {
        let token = self.tokens().iter().find(|token| token.config().id == enrolled.slot);
        let users = token.ok_or(io::ErrorKind::NotFound)?.users_of(&enrolled.client);
        let users = users.map_err(|error| io::Error::other(error.name()))?;
        let caller = Caller::on_another_machine(enrolled, users, from);
        let Some(admitted) = self.clients.admit(caller, stream.socket()) else { return Ok(()) };
        let mut first = [0];
        stream.read_exact(&mut first)?;
        if first[0] != FIRST && agreed(first[0]).is_none() {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "a protocol that this service does not know",
            ));
        }
        self.answer(&admitted, &mut stream, first[0])
    }

    /// Dispatches a connection to the protocol that its first byte selects.
    fn answer(&'static self, admitted: &Admitted<'_>, stream: &mut Stream, first: u8) -> io::Result<()> {
        stream.limit(None)?;
        let (most, socket) = ((self.config.request_mib as usize) << 20, Arc::clone(stream.socket()));
        // During a graceful shutdown the read side is closed, but calls in progress must still complete.
        client::compute_for(Box::new(move || !has_hung_up(&socket) || self.clients.is_closed()));
        Process::answered(admitted.caller().process.clone(), || match first {
            _ if agreed(first).is_some() => {
                self.applications.serve(&self.host, stream, admitted, most + MORE)
            }
            FIRST => {
                let client = (admitted.caller(), admitted.counts(), admitted.share());
                admin::serve(&self.host, stream, client, most + MORE)
            }
            _ => self.answer_p11_kit(admitted, stream.socket(), most),
        })
    }

    fn answer_p11_kit(&self, admitted: &Admitted<'_>, socket: &Socket, most: usize) -> io::Result<()> {
        let application = admitted.caller().application(&self.host);
        let application = application.map_err(|error| io::Error::other(error.name()))?;
        admitted.is_answered_by(application.library());
        application.run(|| p11_kit::serve(socket, &Calls(&application, admitted), most))
    }

    /// Ends the logins of the user named by the client, and responds with their number.
    fn log_out(&self, stream: &mut Stream) -> io::Result<()> {
        /// Exceeds the length of any valid name.
        const MOST: u64 = 1024;
        let mut name = String::new();
        stream.take(MOST).read_to_string(&mut name)?;
        let answer =
            self.host.log_out(&name).map_or_else(|error| error.name().to_owned(), |count| count.to_string());
        stream.limit(Some(SILENCE))?;
        stream.write_all(answer.as_bytes())
    }

    /// Runs forever, closing the connections of revoked clients and ending invalidated logins, whichever host made the
    /// change.
    fn follow_clients(&self) -> ! {
        loop {
            // A token that is unreadable now is checked again in the next round.
            for token in self.tokens() {
                let _ = self.follow_clients_of(token);
            }
            std::thread::sleep(FOLLOW);
        }
    }

    fn follow_clients_of(&self, token: &Token) -> Result<()> {
        let connected = self.clients.enrolled_at(token.config().id);
        if connected.is_empty() {
            return Ok(());
        }
        // A host removed from its cluster no longer receives revocations, so it must drop all clients.
        let known = if token.was_removed()? { Vec::new() } else { token.client_ids()? };
        let known: BTreeSet<_> = known.into_iter().collect();
        let mut names = BTreeMap::new();
        for (caller, socket) in connected {
            let Some(Enrolled { client, .. }) = &caller.enrolled else { continue };
            if !names.contains_key(&client.users) {
                // A failure to read the users must not keep a revoked client connected.
                names.insert(client.users.clone(), token.users_of(client).ok());
            }
            let why = if !known.contains(&client.id) || client.has_expired() {
                "it is no longer a client of this host"
            } else if names[&client.users].as_ref().is_some_and(|now| *now != caller.users) {
                // A connection's allowlist holds user names, which another user could take over. The client reconnects
                // automatically.
                "one of its users was renamed or deleted"
            } else {
                continue;
            };
            if socket.shutdown(Shutdown::Both).is_ok() {
                log::warn!("{} was disconnected: {why}", caller.process);
            }
        }
        // Ends the logins of users who were locked or logged out, also in programs that are idle.
        token.ready()
    }

    /// Runs forever, ending logins that exceed the configured maximum age.
    fn end_old_logins(&self, most: Duration) -> ! {
        loop {
            self.host.end_logins(&|login| login.age() >= most);
            std::thread::sleep(A_MOMENT);
        }
    }

    /// Closes all connections, and waits until their state is wiped and recorded.
    pub fn stop(&self) {
        self.clients.hang_up();
    }
}

/// The allowance for a request's overhead beyond its data, in bytes.
const MORE: usize = 1 << 20;

/// How long a new connection may wait before sending its first byte.
const SILENCE: Duration = Duration::from_secs(10);

/// How often the service checks for expired logins.
const A_MOMENT: Duration = Duration::from_secs(10);

/// How often the service checks for revoked clients.
const FOLLOW: Duration = Duration::from_millis(200);

/// Whether the client closed the connection, or this service did.
fn has_hung_up(socket: &Socket) -> bool {
    let mut asked = [PollFd::new(socket, PollFlags::RDHUP)];
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut asked, Some(&now))
        .is_ok_and(|_| asked[0].revents().intersects(PollFlags::HUP | PollFlags::RDHUP))
}
