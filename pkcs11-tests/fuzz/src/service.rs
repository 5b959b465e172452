//! A service in this process, for the targets of the three socket protocols. Each input is one connection.
//!
//! Handles differ from one connection to the next, so inputs contain placeholders, which [`Client`] replaces.

use crate::fixture::{Fixture, KEY_LABELS, PASSWORD, access, scratch_directory};
use crate::restore_check::schedule_backups;
use crate::split_messages;
use cryptoki_sys::CKA_LABEL;
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use strongroom_admin::ServiceHook;
use strongroom_model::config::{Config, ServiceConfig};
use strongroom_model::object::text;
use strongroom_model::token::Role;
use strongroom_server::Server;
use strongroom_server::control::ControlCommand;
use strongroom_token::Token;
use strongroom_token::audit::AuditProcess;

/// The placeholder for the session that is open when the input begins.
pub const SESSION: u64 = u64::from_be_bytes(*b"SESSION!");
/// The placeholder for the object that was created last.
pub const CREATED: u64 = u64::from_be_bytes(*b"CREATED!");
/// The placeholder for the first key of [`KEY_LABELS`]. The other keys follow it.
const FIRST_KEY: u64 = u64::from_be_bytes(*b"KEY-NO-0");

/// The first byte of an input that is sent as it is, without framing, placeholders or a login.
pub const RAW_STREAM: u8 = 0xff;

/// After this time the client disconnects, which cancels the generation of a large RSA key.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The token is reset after this many connections even if no record has changed, because its audit log grows.
const MAX_CONNECTIONS_PER_TOKEN: u32 = 1000;

struct Service {
    fixture: Fixture,
    server: &'static Server,
    keys: Vec<u64>,
    initial_digest: ([u8; 32], u64),
    connections: AtomicU32,
}

static SERVICE: LazyLock<Service> = LazyLock::new(|| {
    // The token is named after the executable, so that the three targets can run at the same time.
    let executable = std::env::current_exe().unwrap();
    let fixture =
        Fixture::new(executable.file_name().unwrap().to_str().unwrap(), |_| {}).with_change(schedule_backups);
    // Nothing listens at this socket. The default would name that of a real service.
    let socket = scratch_directory().join("no-service");
    let service = ServiceConfig { socket, request_mib: 1, memory_mib: Some(64), ..ServiceConfig::default() };
    let config = Config { slots: vec![fixture.config.clone()], service, ..Config::with_defaults().unwrap() };
    let server = Server::new(config.clone(), &[]).unwrap();
    server.set_administration(ServiceHook::new(config));
    let token = server.tokens()[0].for_new_application().unwrap();
    let user = token.log_in(Role::User, None, PASSWORD).unwrap();
    let keys = KEY_LABELS.map(|label| token.find(access(&user), &vec![text(CKA_LABEL, label)]).unwrap()[0]);
    let initial_digest = token.store().unwrap().digest_summary().unwrap();
    Service { fixture, server, keys: keys.to_vec(), initial_digest, connections: AtomicU32::new(0) }
});

/// Returns the placeholder for the key with this label.
pub fn key(label: &str) -> u64 {
    FIRST_KEY + KEY_LABELS.iter().position(|known| *known == label).unwrap() as u64
}

/// Returns the placeholder for a key that is likely to suit a mechanism.
pub fn key_for(mechanism: &str, is_public: bool) -> u64 {
    key(match () {
        () if mechanism.contains("RSA") => ["rsa", "rsa-public"][usize::from(is_public)],
        () if mechanism.starts_with("CKM_EC") => ["ec", "ec-public"][usize::from(is_public)],
        () if mechanism.contains("AES") && !mechanism.ends_with("_DATA") => "aes",
        () => "generic",
    })
}

pub struct Client {
    pub stream: UnixStream,
    pub session: u64,
    pub created: u64,
    /// Whether a request may have changed rows that the digest of the records does not cover.
    pub needs_reset: bool,
}

impl Client {
    /// Replaces the placeholders in a message. `encode` gives the protocol's byte order.
    pub fn resolve(&self, message: &[u8], encode: fn(u64) -> [u8; 8]) -> Vec<u8> {
        let keys = (FIRST_KEY..).zip(SERVICE.keys.iter().copied());
        let mut message = message.to_vec();
        for (placeholder, handle) in keys.chain([(SESSION, self.session), (CREATED, self.created)]) {
            replace(&mut message, encode(placeholder), encode(handle));
        }
        message
    }

    /// Passes each message of an input to `call`, until that returns `None` because the connection has ended.
    pub fn send_messages<T>(&mut self, input: &[u8], call: fn(&mut Client, &[u8]) -> Option<T>) {
        self.stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
        split_messages(input).into_iter().try_for_each(|message| call(self, message).map(drop));
    }

    /// Sends bytes without waiting for responses, and then discards those. Some requests respond without end.
    pub fn send_raw(&mut self, bytes: &[u8]) {
        let _ = self.stream.write_all(bytes).and_then(|()| self.stream.shutdown(Shutdown::Write));
        self.stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        while self.stream.read(&mut [0; 4096]).is_ok_and(|length| length > 0) && Instant::now() < deadline {}
    }
}

fn replace(message: &mut [u8], from: [u8; 8], to: [u8; 8]) {
    for start in 0..message.len().saturating_sub(7) {
        if message[start] == from[0] && message[start..start + 8] == from {
            message[start..start + 8].copy_from_slice(&to);
        }
    }
}

/// Returns the digest of the token's records, and their number.
pub fn digest() -> ([u8; 32], u64) {
    SERVICE.server.tokens()[0].store().unwrap().digest_summary().unwrap()
}

/// Runs one connection. Then checks that the token is intact if it was changed, and resets it.
pub fn connect(converse: impl FnOnce(&mut Client)) {
    connect_and_check(|_| {}, converse);
}

/// Like [`connect`], with a further check of a token that was changed.
pub fn connect_and_check(check: fn(&Token), converse: impl FnOnce(&mut Client)) {
    let Service { fixture, server, initial_digest, connections, .. } = &*SERVICE;
    let (stream, served) = UnixStream::pair().unwrap();
    let thread = std::thread::spawn(|| server.serve_local_client(served));
    let mut client = Client { stream, session: 0, created: 0, needs_reset: false };
    converse(&mut client);
    drop(client.stream);
    // An error only means that the service ended the connection.
    let _ = thread.join().unwrap();
    let token = &server.tokens()[0];
    let is_changed = client.needs_reset || digest() != *initial_digest;
    if is_changed || connections.fetch_add(1, Ordering::Relaxed) >= MAX_CONNECTIONS_PER_TOKEN {
        assert_eq!(token.verify(&mut |_, _| {}).unwrap().faults, Vec::<String>::new());
        check(token);
        server.control(ControlCommand::UndoDrain, &AuditProcess::of(0, 0));
        token.close();
        fixture.reset();
        connections.store(0, Ordering::Relaxed);
    }
}
