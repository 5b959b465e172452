//! Three hosts with two users and two enrolled clients. The test decides when each host replicates.

use super::wire::{Connection, Credential, Request, is_token_handle};
use crate::support::served::ServedCluster;
use crate::support::{A, B, C};
use cryptoki_sys::*;
use pkcs11_tests::fault_proxy::Direction;
use pkcs11_tests::host_tls;
use pkcs11_tests::wait::wait_until;
use rusqlite::OpenFlags;
use rustls::ClientConfig;
use std::io::{Error, Result};
use std::sync::{Arc, Mutex, PoisonError, Weak};

pub const HOSTS: [usize; 3] = [A, B, C];
/// The name of [`User::Guest`].
pub const GUEST: &str = "guest";
const GUEST_PASSWORD: &str = "guest-1234";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum User {
    /// The default user, who owns the planted keys.
    Owner,
    /// Another user, with whom some of them are shared.
    Guest,
}

impl User {
    pub fn login_request(self, session: u64) -> Request {
        let pin = match self {
            User::Owner => pkcs11_tests::PIN.to_vec(),
            User::Guest => format!("{GUEST}:{GUEST_PASSWORD}").into_bytes(),
        };
        Request::new("C_Login", session).word(CKU_USER).bytes(&pin)
    }
}

pub struct Site {
    /// A read-only connection to each host's token file.
    files: [rusqlite::Connection; 3],
    pub cluster: ServedCluster,
    /// For each user, the identity of the client that they normally use, and a ticket for that client.
    clients: Vec<(Arc<ClientConfig>, Vec<u8>)>,
    is_delayed: [bool; 3],
}

/// An application with two sessions: an ordinary one, and one with CKF_STRONGROOM_LOCAL.
pub struct Application {
    pub connection: Connection,
    pub sessions: [u64; 2],
}

/// Runs a test on a site without objects. Tests that overlap in time take turns on one site, because starting it takes
/// longer than most of them.
pub fn with_site<T>(test: impl FnOnce(&mut Site) -> T) -> T {
    static SHARED: Mutex<Weak<Mutex<Site>>> = Mutex::new(Weak::new());
    let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
    let site = shared.upgrade().unwrap_or_else(|| Arc::new(Mutex::new(Site::start())));
    *shared = Arc::downgrade(&site);
    drop(shared);
    let mut site = site.lock().unwrap_or_else(PoisonError::into_inner);
    site.reset().expect("an empty token");
    test(&mut site)
}

impl Site {
    fn start() -> Site {
        let cluster = ServedCluster::new(3, "");
        cluster.hosts.strongroom(A, &["user", "create", GUEST, "--role", "CU"], GUEST_PASSWORD);
        let enroll = |name| (Arc::new(host_tls::load_client(&cluster.enroll(name)).0), Vec::new());
        let clients = vec![enroll("web"), enroll("other")];
        let open = |host| {
            rusqlite::Connection::open_with_flags(cluster.hosts.file(host), OpenFlags::SQLITE_OPEN_READ_ONLY)
        };
        let files = HOSTS.map(|host| open(host).expect("a token file"));
        let mut site = Site { files, cluster, clients, is_delayed: [false; 3] };
        for user in [User::Owner, User::Guest] {
            site.clients[user as usize].1 = site.request_ticket(user).expect("a ticket");
        }
        // From now on, a quorum write at a delayed host returns CKR_PENDING as early as possible.
        for (host, service) in site.cluster.services.iter_mut().enumerate() {
            let options = "background = false\nquorum_timeout_ms = 100";
            service.config = site.cluster.hosts.single_host_config(host, options);
            service.restart(&[]);
        }
        site
    }

    fn request_ticket(&self, user: User) -> Result<Vec<u8>> {
        let mut connection = self.connect(A, user, Credential::default())?;
        let session = connection.open_session(false)?;
        connection.call(&user.login_request(session))?;
        let kept = connection.call(&Request::new("keep login", session))?;
        kept.output().map(<[u8]>::to_vec).ok_or_else(|| Error::other("the login failed"))
    }

    /// Connects with the identity of the client that `client` normally uses.
    pub fn connect(&self, host: usize, client: User, credential: Credential) -> Result<Connection> {
        Connection::open(&self.cluster.services[host].address, &self.clients[client as usize].0, credential)
    }

    /// Starts an application on the user's client, and logs the user in.
    pub fn log_in(&self, host: usize, user: User) -> Result<Application> {
        let mut connection = self.connect(host, user, Credential::default())?;
        let sessions = [connection.open_session(false)?, connection.open_session(true)?];
        let request = Request::new("log in again", sessions[0]).word(CKU_USER);
        match connection.call(&request.memory(&self.clients[user as usize].1))?.code {
            CKR_OK => Ok(Application { connection, sessions }),
            code => Err(Error::other(format!("`log in again` returned {code:#x}"))),
        }
    }

    /// Stops the replication from and to a host. One host always keeps replicating, because [`Site::settle`] needs one
    /// that has everything in etcd.
    pub fn delay(&mut self, host: usize) {
        if self.replicating_hosts() != [host] {
            self.cluster.hosts.proxies[host].hold(Direction::Request);
            self.cluster.hosts.proxies[host].hold(Direction::Response);
            self.is_delayed[host] = true;
        }
    }

    /// Lets these hosts replicate again, and waits until they have caught up.
    pub fn release(&mut self, hosts: &[usize]) {
        for &host in hosts {
            self.cluster.hosts.proxies[host].heal();
            self.is_delayed[host] = false;
        }
        self.settle();
    }

    pub fn replicating_hosts(&self) -> Vec<usize> {
        HOSTS.into_iter().filter(|host| !self.is_delayed[*host]).collect()
    }

    /// Waits until the replicating hosts have sent all their changes, and hold the same records. A run does this after
    /// each change, so that the steps decide what each host knows, and the scheduler does not.
    pub fn settle(&self) {
        let query = "SELECT (SELECT count(*) FROM outbox), (SELECT group_concat(hex(sum)) FROM digest)";
        let read = |host: usize| -> Option<(i64, String)> {
            self.files[host].query_row(query, [], |row| Ok((row.get(0)?, row.get(1)?))).ok()
        };
        wait_until("the replicating hosts hold the same records", || {
            let states: Vec<_> = self.replicating_hosts().into_iter().map(read).collect();
            matches!(states[0], Some((0, _))) && states.iter().all(|state| *state == states[0])
        });
    }

    /// Lets all hosts replicate, and destroys all token objects.
    pub fn reset(&mut self) -> Result<()> {
        self.release(&HOSTS);
        // While this host is delayed, its agent collects the changes, and then sends them together.
        self.delay(C);
        for user in [User::Owner, User::Guest] {
            let Application { mut connection, sessions: [session, _] } = self.log_in(C, user)?;
            for object in connection.find(session, &[])?.1.into_iter().filter(|one| is_token_handle(*one)) {
                connection.call(&Request::new("C_DestroyObject", session).word(object))?;
            }
        }
        self.release(&HOSTS);
        Ok(())
    }
}
