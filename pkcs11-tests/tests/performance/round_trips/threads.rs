//! Round trips for connections and sessions: threads must not wait for each other, and a short program must not pay for
//! more than its calls.

use super::assert_round_trips;
use cryptoki_sys::*;
use pkcs11_tests::fault_proxy::Direction;
use pkcs11_tests::forked::ForkedChild;
use pkcs11_tests::keys::{number, sign, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::remote_token::RemoteToken;
use pkcs11_tests::wait::wait_until;
use pkcs11_tests::{Module, PIN, SO_PIN, call};
use std::mem::ManuallyDrop;
use std::net::TcpStream;
use std::os::fd::FromRawFd;
use std::ptr::null_mut;
use std::sync::Barrier;
use std::time::Duration;

const READ_ONLY: CK_FLAGS = CKF_SERIAL_SESSION;
const READ_WRITE: CK_FLAGS = CKF_SERIAL_SESSION | CKF_RW_SESSION;

/// Runs `work` on this many threads, which start together.
fn run_threads(count: usize, work: impl Fn() + Sync) {
    let start = Barrier::new(count);
    std::thread::scope(|scope| {
        for _ in 0..count {
            scope.spawn(|| {
                start.wait();
                work();
            });
        }
    });
}

/// Checks the sequential round trips of `work`. `prepare` runs before each attempt, without latency. A thread that is
/// scheduled a round trip late lengthens the chain, and nothing shortens it. So an attempt that exceeds the ceiling is
/// repeated with a longer latency.
#[track_caller]
fn assert_sequential_round_trips<T>(
    token: &RemoteToken,
    (name, ceiling): (&str, u64),
    prepare: impl Fn() -> T,
    work: impl Fn(&T),
) {
    let mut best = u64::MAX;
    for milliseconds in [150, 500, 1000, 2000] {
        let prepared = prepare();
        token.relay.set_round_trip_time(Duration::from_millis(milliseconds));
        best = best.min(token.relay.measure(|| work(&prepared)).sequential_round_trips);
        token.relay.heal();
        if best <= ceiling {
            break;
        }
    }
    assert_round_trips(name, best, ceiling);
}

/// Starts the program afresh and logs in. Returns its private key.
fn restart_and_log_in(module: &Module, token: &RemoteToken) -> CK_OBJECT_HANDLE {
    restart(module, token);
    module.find(module.user(), &[number(CKA_CLASS, CKO_PRIVATE_KEY)]).expect("a search")[0]
}

fn restart(module: &Module, token: &RemoteToken) {
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    module.initialize(&token.client).expect("C_Initialize");
}

fn sign_in_new_session(module: &Module, key: CK_OBJECT_HANDLE) {
    assert_eq!(sign(module, module.session(READ_ONLY).expect("C_OpenSession"), key), CKR_OK);
}

fn check_presence(module: &Module) {
    let mut count = 0;
    assert_eq!((call!(module, C_GetSlotList, CK_TRUE, null_mut(), &mut count), count), (CKR_OK, 1));
}

fn generate_random(module: &Module, session: CK_SESSION_HANDLE) {
    assert_eq!(call!(module, C_GenerateRandom, session, [0; 8].as_mut_ptr(), 8), CKR_OK);
}

/// A logged-in program with a wrapped data key.
struct Envelope<'a> {
    module: &'a Module,
    wrapping_key: CK_OBJECT_HANDLE,
    wrapped: Vec<u8>,
}

impl Envelope<'_> {
    fn new(module: &Module) -> Envelope<'_> {
        let session = module.user();
        let wrapping_key = module.aes_wrapping_key(session);
        let template = [number(CKA_VALUE_LEN, 32), yes(CKA_EXTRACTABLE)];
        let key = module.generate(session, CKM_AES_KEY_GEN, &template).expect("a data key");
        let wrapped =
            module.wrap(session, mechanism(CKM_AES_KEY_WRAP), wrapping_key, key).expect("C_WrapKey");
        Envelope { module, wrapping_key, wrapped }
    }

    fn unwrap_key(&self, session: CK_SESSION_HANDLE) -> CK_OBJECT_HANDLE {
        let template = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES), yes(CKA_ENCRYPT)];
        let by = mechanism(CKM_AES_KEY_WRAP);
        self.module.unwrap(session, by, self.wrapping_key, &self.wrapped, &template).expect("C_UnwrapKey")
    }

    /// Unwraps the data key, encrypts a block and destroys the key.
    fn encrypt(&self, session: CK_SESSION_HANDLE) {
        let (module, key) = (self.module, self.unwrap_key(session));
        let (mut input, mut output, mut length) = ([0; 16], [0; 16], 16);
        assert_eq!(call!(module, C_EncryptInit, session, &mut mechanism(CKM_AES_ECB), key), CKR_OK);
        assert_eq!(
            call!(module, C_Encrypt, session, input.as_mut_ptr(), 16, output.as_mut_ptr(), &mut length),
            CKR_OK
        );
        module.destroy(session, key).expect("C_DestroyObject");
    }

    fn in_new_session(&self, work: impl FnOnce(CK_SESSION_HANDLE)) {
        let session = self.module.session(READ_WRITE).expect("C_OpenSession");
        work(session);
        assert_eq!(call!(self.module, C_CloseSession, session), CKR_OK);
    }
}

#[test]
fn new_threads_connect_and_open_sessions_in_parallel() {
    let token = RemoteToken::with_one_key_pair();
    let module = &token.load_module();
    assert_sequential_round_trips(
        &token,
        ("64 new threads that each sign once", 5),
        || restart_and_log_in(module, &token),
        |key| run_threads(64, || sign_in_new_session(module, *key)),
    );
}

#[test]
fn new_session_for_each_envelope_scales_with_the_threads() {
    let token = RemoteToken::with_one_key_pair();
    let module = &token.load_module();
    // Three round trips for a connection with its session, and at most four for each envelope.
    assert_sequential_round_trips(
        &token,
        ("16 new threads with two envelopes each", 3 + 2 * 4),
        || {
            restart(module, &token);
            Envelope::new(module)
        },
        |envelope| {
            run_threads(16, || (0..2).for_each(|_| envelope.in_new_session(|new| envelope.encrypt(new))))
        },
    );
}

#[test]
fn server_side_sessions_are_reused_or_opened_ahead() {
    let token = RemoteToken::with_one_key_pair();
    let module = &token.load_module();
    let envelope = Envelope::new(module);
    let measure_ten = |work: &dyn Fn()| {
        work();
        token.relay.count_round_trips(|| (0..10).for_each(|_| work()))
    };
    let kept = module.session(READ_WRITE).expect("C_OpenSession");
    envelope.encrypt(kept);
    let in_kept_session = token.relay.count_round_trips(|| (0..10).for_each(|_| envelope.encrypt(kept)));
    let in_new_sessions = measure_ten(&|| envelope.in_new_session(|new| envelope.encrypt(new)));
    assert_round_trips("10 envelopes in new sessions", in_new_sessions, in_kept_session);

    let closed_with_key = measure_ten(&|| {
        let mut key = 0;
        envelope.in_new_session(|new| key = envelope.unwrap_key(new));
        assert_eq!(module.attribute(kept, key, CKA_KEY_TYPE), Err(CKR_OBJECT_HANDLE_INVALID));
    });
    assert_round_trips("10 times unwrap, close the session, look for the key", closed_with_key, 30);

    let use_new_session = |_| generate_random(module, module.session(READ_ONLY).expect("C_OpenSession"));
    let count = token.relay.count_round_trips(|| (0..100).for_each(use_new_session));
    assert_round_trips("one call in each of 100 open sessions", count, 100 + 10);
}

#[test]
fn first_session_is_opened_with_the_greeting() {
    let token = RemoteToken::with_one_key_pair();
    let module = &token.load_module();
    // The sessions of a presence check are used only within a second, which a loaded machine can miss.
    let attempt = |_| {
        let module = token.load_module();
        token.relay.count_round_trips(|| {
            check_presence(&module);
            module.login(module.session(READ_ONLY).expect("C_OpenSession"), CKU_USER, PIN).expect("C_Login");
        })
    };
    assert_round_trips("presence check, session and login", (0..2).map(attempt).min().expect("a count"), 4);
    restart(module, &token);
    assert_round_trips("session and login", token.relay.count_round_trips(|| _ = module.user()), 4);
}

#[test]
fn sessions_opened_ahead_are_invisible_to_the_program() {
    let token = RemoteToken::with_one_key_pair();
    let module = &token.load_module();
    check_presence(module);
    assert_eq!(module.login(module.session(READ_WRITE).expect("C_OpenSession"), CKU_SO, SO_PIN), Ok(()));
    let module = &token.load_module();
    check_presence(module);
    assert_eq!(module.init_token(SO_PIN), Err(CKR_ACTION_PROHIBITED));
}

#[test]
fn closing_the_last_session_does_not_wait_but_ends_the_login() {
    let token = RemoteToken::with_one_key_pair();
    let module = &token.load_module();
    let session = module.user();
    assert!(token.host.has_login());
    token.relay.hold(Direction::Request);
    // Waiting would end only with a health check, which needs another connection.
    let traffic = token.relay.measure(|| assert_eq!(call!(module, C_CloseSession, session), CKR_OK));
    assert_eq!((traffic.connections, token.host.has_login()), (0, true));
    token.relay.heal();
    wait_until("the host ends the login", || !token.host.has_login());
    run_threads(8, || {
        let session = module.session(READ_ONLY).expect("C_OpenSession");
        assert_eq!(module.find(session, &[number(CKA_CLASS, CKO_PRIVATE_KEY)]), Ok(Vec::new()));
    });
}

#[test]
fn parallel_connections_to_a_restarted_host_join_one_application() {
    let mut token = RemoteToken::with_one_key_pair();
    let module = &token.load_module();
    let key = restart_and_log_in(module, &token);
    token.host.restart(&[]);
    token.relay.set_round_trip_time(Duration::from_millis(20));
    run_threads(16, || sign_in_new_session(module, key));
    assert_eq!(call!(module, C_CloseAllSessions, 0), CKR_OK);
    wait_until("no connection has a login", || !token.host.has_login());
}

#[test]
fn child_closes_a_connection_that_another_thread_is_opening() {
    let token = RemoteToken::with_one_key_pair();
    let module = &token.load_module();
    let is_connected = || {
        (0..4096).any(|number| {
            // SAFETY: the descriptor is only queried and never closed. The query fails unless it is a connected socket.
            let stream = ManuallyDrop::new(unsafe { TcpStream::from_raw_fd(number) });
            stream.peer_addr().is_ok_and(|peer| peer.to_string() == token.relay.address)
        })
    };
    let before = token.relay.traffic().request_bytes;
    token.relay.hold(Direction::Response);
    std::thread::scope(|scope| {
        scope.spawn(|| module.session(READ_ONLY).expect("C_OpenSession"));
        wait_until("the TLS handshake begins", || token.relay.traffic().request_bytes > before);
        let (in_parent, child) = (is_connected(), ForkedChild::start(|| !is_connected()));
        token.relay.heal();
        assert!(in_parent && child.wait_for_success());
    });
}

#[test]
fn threads_share_the_health_checks_of_a_slow_host() {
    let token = RemoteToken::with_one_key_pair();
    let module = token.load_module();
    let connections = |_| {
        let key = restart_and_log_in(&module, &token);
        // Each response then takes longer than a call waits before a health check.
        token.relay.set_round_trip_time(Duration::from_millis(500));
        let traffic = token.relay.measure(|| run_threads(64, || sign_in_new_session(&module, key)));
        token.relay.heal();
        println!("{} connections", traffic.connections);
        traffic.connections
    };
    // Each stall of a busy machine adds a check.
    assert!((0..4).map(connections).any(|count| count <= 70));
}
