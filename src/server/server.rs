//! Answers each connection on a thread of its own: programs at a socket, and clients that have passed their TLS handshake.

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

/// Answers programs until its process ends.
pub struct Server {
    host: Host,
    applications: Applications,
    config: ServiceConfig,
    clients: Clients,
}

/// What a client's C_Initialize and C_Finalize do.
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
    /// `accounts`: the numbers of the accounts that the configuration names, in its order.
    /// It is never freed, because its threads use it to the end.
    pub fn new(config: Config, accounts: &[u32]) -> Result<&'static Server> {
        let clients = Clients::new(&config.service, accounts);
        let (host, applications) = (Host::new(config.slots)?, Applications::default());
        // Calls come with copies of their clients' memory.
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

    /// What its clients did since it began.
    pub fn numbers(&self) -> BTreeMap<Group, Numbers> {
        self.clients.numbers()
    }

    /// Answers a program at a socket, until it hangs up.
    pub fn converse(&'static self, stream: UnixStream) -> io::Result<()> {
        let (process, uid) = peer::process(&stream)?;
        let mut stream = Stream::plain(stream);
        let socket = Arc::clone(stream.socket());
        let admit = || self.clients.admit(self.clients.on_this_host(process.clone(), uid)?, &socket);
        // Root and the service's own account may ask who is connected, even if there is no place for another client. All
        // others take a place before they say anything, so that silent connections count.
        let may_ask = Account::Unix(uid).is_of_the_house();
        let admitted = if may_ask { None } else { admit() };
        if !may_ask && admitted.is_none() {
            // Closing with unread data would reset the connection, and end a program that uses p11-kit's client (SIGPIPE).
            let _ = stream.limit(Some(SILENCE)).and_then(|()| stream.read(&mut [0]));
            return Ok(());
        }
        stream.limit(Some(SILENCE))?;
        // Only looked at: p11-kit's protocol reads it again.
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

    /// Answers a client of a token, until it hangs up or is revoked. The stream's time is limited until its first word.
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

    /// Answers by the protocol that begins with this byte.
    fn answer(&'static self, admitted: &Admitted<'_>, stream: &mut Stream, first: u8) -> io::Result<()> {
        stream.limit(None)?;
        let (most, socket) = ((self.config.request_mib as usize) << 20, Arc::clone(stream.socket()));
        // A service that ends in order reads no more, and still answers.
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

    /// Ends the logins of a user whom the client names, and answers how many there were.
    fn log_out(&self, stream: &mut Stream) -> io::Result<()> {
        /// The longest name has fewer bytes.
        const MOST: u64 = 1024;
        let mut name = String::new();
        stream.take(MOST).read_to_string(&mut name)?;
        let answer =
            self.host.log_out(&name).map_or_else(|error| error.name().to_owned(), |count| count.to_string());
        stream.limit(Some(SILENCE))?;
        stream.write_all(answer.as_bytes())
    }

    /// Ends the connections of clients that were revoked, and logins that were ended, at whatever host. For ever.
    fn follow_clients(&self) -> ! {
        loop {
            // A token that cannot be read now is asked again.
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
        // A host that was removed from its cluster would hear of no revocation.
        let known = if token.was_removed()? { Vec::new() } else { token.client_ids()? };
        let known: BTreeSet<_> = known.into_iter().collect();
        let mut names = BTreeMap::new();
        for (caller, socket) in connected {
            let Some(Enrolled { client, .. }) = &caller.enrolled else { continue };
            if !names.contains_key(&client.users) {
                // Users who cannot be read must not keep a revoked client connected.
                names.insert(client.users.clone(), token.users_of(client).ok());
            }
            let why = if !known.contains(&client.id) || client.has_expired() {
                "it is no client of this host any more"
            } else if names[&client.users].as_ref().is_some_and(|now| *now != caller.users) {
                // A connection knows its users by name, and another user may get that name. Its program comes back by itself.
                "one of its users was renamed or deleted"
            } else {
                continue;
            };
            if socket.shutdown(Shutdown::Both).is_ok() {
                log::warn!("{} was hung up on: {why}", caller.process);
            }
        }
        // Ends the logins of users who were locked or logged out, also in programs that are idle.
        token.ready()
    }

    /// Ends logins that are older than the configuration allows, for ever.
    fn end_old_logins(&self, most: Duration) -> ! {
        loop {
            self.host.end_logins(&|login| login.age() >= most);
            std::thread::sleep(A_MOMENT);
        }
    }

    /// Ends all connections, and waits until what they had is wiped and recorded.
    pub fn stop(&self) {
        self.clients.hang_up();
    }
}

/// What a request has besides its data, in bytes.
const MORE: usize = 1 << 20;

/// How long a connection may say nothing before its first word.
const SILENCE: Duration = Duration::from_secs(10);

/// How often the service looks for logins that are too old.
const A_MOMENT: Duration = Duration::from_secs(10);

/// How often it looks for clients that were revoked.
const FOLLOW: Duration = Duration::from_millis(200);

/// Whether the client closed the connection, or this service did.
fn has_hung_up(socket: &Socket) -> bool {
    let mut asked = [PollFd::new(socket, PollFlags::RDHUP)];
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut asked, Some(&now))
        .is_ok_and(|_| asked[0].revents().intersects(PollFlags::HUP | PollFlags::RDHUP))
}
