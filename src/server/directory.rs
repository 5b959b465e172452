//! The service's part in the cluster's directory: it publishes this host's address, caches the directory, and answers
//! directory requests (docs/specification/protocol.md).

use crate::Server;
use crate::host_connections::peer_server_name;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use strongroom_base::error::{Error, Result};
use strongroom_base::time::unix_now;
use strongroom_client::transport::stream::Stream;
use strongroom_model::Id;
use strongroom_model::config::Address;
use strongroom_protocol::admin::frame;
use strongroom_protocol::directory::{DIRECTORY_REQUEST_BYTE, Directory, DirectoryResponse};
use strongroom_protocol::notice::HostNotice;
use strongroom_token::Token;
use strongroom_token::cluster::directory::DirectoryStamp;
use strongroom_token::records::host::HostIdentity;

/// How often the service checks its tokens for a changed directory.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the service leaves a token alone after it could not read or write it.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The number of directory requests after which the service closes a connection.
const MAX_REQUESTS_PER_CONNECTION: usize = 64;
/// How long a connection may stay idle after a directory request. A client keeps it for its first call.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The verified directory of each slot.
#[derive(Default)]
pub(crate) struct DirectoryCache(Mutex<BTreeMap<u64, Arc<SlotDirectory>>>);

impl DirectoryCache {
    fn of_token(&self, token: &Token) -> Arc<SlotDirectory> {
        Arc::clone(self.0.lock().entry(token.config().id).or_default())
    }
}

#[derive(Default)]
struct SlotDirectory {
    /// Every new connection reads this, so it is never locked while the token is read.
    latest: Mutex<Option<Arc<CachedDirectory>>>,
    /// Keeps an older directory from replacing a newer one.
    reload_lock: Mutex<()>,
}

impl SlotDirectory {
    fn find_current(&self, token: &Token) -> Result<Option<Arc<CachedDirectory>>> {
        let Some(latest) = self.latest.lock().clone() else { return Ok(None) };
        Ok(token.is_directory_current(&latest.stamp)?.then_some(latest))
    }
}

struct CachedDirectory {
    stamp: DirectoryStamp,
    directory: Directory,
    digest: u64,
    member: Option<Id>,
    list_number: Option<u64>,
}

/// Returns the address that a member publishes without the option `advertise`: the one on which it listens, or its
/// name if it listens on all interfaces. Returns `None` if that name is no valid host name.
pub fn default_address(listen: SocketAddr, name: &str) -> Option<Address> {
    match listen.ip().is_unspecified() {
        true => Address::tls(&format!("{name}:{}", listen.port())),
        false => Address::tls(&listen.to_string()),
    }
}

/// Publishes this service's address for one token.
///
/// A member has one address. Of several services on one token file, the one that holds a lock file publishes its own,
/// and another one takes over when it exits.
struct AddressPublisher<'a> {
    token: &'a Token,
    listen: SocketAddr,
    advertise: Option<&'a Address>,
    lock_file: Option<File>,
    /// The member for which this service has published its address, or has found that it has none.
    published_for: Option<Id>,
    /// The version of this host's address in the directory, at the last check.
    listed_version: Option<u64>,
    /// When this service started, in Unix seconds, which is also the unit of versions.
    started_at: u64,
}

impl AddressPublisher<'_> {
    /// Publishes the address once. Does so again only if the directory has lost it, or has received one from before this
    /// service started, as after a revert to a snapshot. So two services cannot overwrite each other's address in a loop,
    /// even if the lock does not work.
    fn publish_if_due(&mut self, cached: &CachedDirectory) -> Result<()> {
        let Some(id) = cached.member else { return Ok(()) };
        let listed = cached
            .directory
            .addresses
            .iter()
            .find(|address| HostIdentity::from_public_key(address.host).id == id);
        let version = listed.map(|address| address.version);
        let has_changed = std::mem::replace(&mut self.listed_version, version) != version;
        let was_lost = has_changed && version.is_none_or(|version| version <= self.started_at);
        self.published_for = self.published_for.filter(|_| !was_lost);
        if self.published_for == Some(id) || !self.try_lock() {
            return Ok(());
        }
        // A removed host has no member record.
        if let Some(own) = self.token.members()?.into_iter().find(|member| member.id == id) {
            match self.advertise.cloned().or_else(|| default_address(self.listen, &own.name)) {
                Some(address) => self.token.publish_address(&address, self.advertise.is_some())?,
                None => log::warn!(
                    "clients cannot discover this host, because {} is no valid host name: set `advertise` in [service]",
                    own.name
                ),
            }
        }
        self.published_for = Some(id);
        Ok(())
    }

    /// Returns false if another service holds the lock.
    fn try_lock(&mut self) -> bool {
        if self.lock_file.is_none() {
            self.lock_file = strongroom_session::admin::open_lock_file(self.token, "address-lock").ok();
        }
        !self.lock_file.as_ref().is_some_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
    }
}

impl Server {
    /// Returns a token's directory. It is verified again only if its records have changed.
    fn current_directory(&self, token: &Token) -> Result<Arc<CachedDirectory>> {
        let cache = self.directories.of_token(token);
        if let Some(cached) = cache.find_current(token)? {
            return Ok(cached);
        }
        let _guard = cache.reload_lock.lock();
        if let Some(cached) = cache.find_current(token)? {
            return Ok(cached);
        }
        let (stamp, directory) = (token.directory_stamp()?, token.directory()?);
        let member = token.member_id()?;
        let list_number = member.map(|_| token.member_list()).transpose()?.map(|list| list.number);
        let cached =
            Arc::new(CachedDirectory { stamp, member, list_number, digest: directory.digest(), directory });
        if let Some(state) = self.host_state(token.config().id) {
            state.set_directory_digest(cached.digest);
            *state.standalone_server_name.lock() =
                cached.stamp.standalone_host.map(|own| peer_server_name(cached.directory.token, own));
        }
        *cache.latest.lock() = Some(Arc::clone(&cached));
        Ok(cached)
    }

    /// Runs forever: keeps the digests in the notices up to date, and publishes this service's address.
    pub(crate) fn watch_directories(&self, listen: SocketAddr, advertise: Option<&Address>) -> ! {
        let start = |token| {
            let (lock_file, published_for, listed_version) = (None, None, None);
            let started_at = unix_now();
            (
                Instant::now(),
                AddressPublisher {
                    token,
                    listen,
                    advertise,
                    lock_file,
                    published_for,
                    listed_version,
                    started_at,
                },
            )
        };
        let mut all: Vec<_> = self.tokens().iter().map(start).collect();
        loop {
            for (due, publisher) in &mut all {
                if *due > Instant::now() || !publisher.token.file_exists() {
                    continue;
                }
                // Calls report an unusable token, so this loop need not repeat it.
                let refreshed = self
                    .current_directory(publisher.token)
                    .and_then(|cached| publisher.publish_if_due(&cached));
                if refreshed.is_err() {
                    *due = Instant::now() + RETRY_INTERVAL;
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Answers the directory requests at the start of a remote client's connection. Returns the byte that selects the
    /// protocol, or `None` if the client wanted nothing else.
    pub(crate) fn answer_directory_requests(
        &self,
        token: &Token,
        stream: &mut Stream,
    ) -> io::Result<Option<u8>> {
        let mut first = [0];
        if !stream.has_alpn() {
            return stream.read_exact(&mut first).map(|()| Some(first[0]));
        }
        if self.directories.of_token(token).latest.lock().is_none() {
            // Without its digest, a member that has just started would seem standalone. Calls report an unusable token.
            let _ = self.current_directory(token);
        }
        for _ in 0..MAX_REQUESTS_PER_CONNECTION {
            match stream.read_exact(&mut first) {
                // A client that surveys its hosts keeps only one connection.
                Err(error) if matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::TimedOut) => break,
                read => read?,
            }
            if first != [DIRECTORY_REQUEST_BYTE] {
                return Ok(Some(first[0]));
            }
            let mut number = [0; 8];
            stream.read_exact(&mut number)?;
            let response = self.build_directory_response(token, u64::from_le_bytes(number));
            stream.set_time_limit(Some(IDLE_TIMEOUT))?;
            stream.write_all(&response.map_err(|error| io::Error::other(error.to_line()))?)?;
        }
        Ok(None)
    }

    fn build_directory_response(&self, token: &Token, number: u64) -> Result<Vec<u8>> {
        let cached = self.current_directory(token)?;
        let notice = HostNotice { directory_digest: cached.digest, ..self.notice(token.config().id) };
        let response = DirectoryResponse {
            notice,
            // Outside a cluster, this host has no list. So it is behind for a client that has one.
            list_number: cached.list_number.or((number > 0).then_some(0)),
            directory: cached.directory.after(number),
        };
        frame::end(response.encode(frame::begin())).ok_or(Error::HostMemory)
    }
}
