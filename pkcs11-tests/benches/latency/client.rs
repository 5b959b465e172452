//! The two remote clients of one token: Strongroom's library over TLS, and p11-kit's client over a Unix socket.

use cryptoki_sys::*;
use pkcs11_tests::relay::Relay;
use pkcs11_tests::remote_token::RemoteToken;
use pkcs11_tests::{Module, PIN, RW, call, check, module_path, p11_kit};
use std::ffi::OsString;
use std::path::PathBuf;
use std::ptr::{addr_of_mut, null_mut};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

pub struct Client<'a> {
    pub name: &'static str,
    pub module: Module,
    pub module_path: PathBuf,
    relay: &'a Relay,
    slot: AtomicU64,
}

/// Serves the token's file with `p11-kit server`, behind a relay of its own.
pub fn start_p11_kit(token: &RemoteToken) -> (p11_kit::Server, Relay) {
    let socket = token.directory().join("p11-kit");
    (p11_kit::Server::start(&module_path(), &token.host.config, &socket), Relay::unix(&socket))
}

impl<'a> Client<'a> {
    pub fn strongroom(token: &'a RemoteToken) -> Client<'a> {
        let variable = ("STRONGROOM_CONFIG", token.client.clone().into());
        Client::load("Strongroom over TLS", module_path(), variable, &token.relay)
    }

    pub fn p11_kit(relay: &'a Relay) -> Client<'a> {
        let variable = (p11_kit::ADDRESS_VARIABLE, p11_kit::address(relay.address.as_ref()).into());
        Client::load("p11-kit's remoting, without encryption", p11_kit::client_module(), variable, relay)
    }

    /// `variable` points the module to the relay, in this process and in its children.
    fn load(
        name: &'static str,
        module_path: PathBuf,
        variable: (&'static str, OsString),
        relay: &'a Relay,
    ) -> Client<'a> {
        // SAFETY: the only other threads are those of the relays, which do not read the environment.
        unsafe { std::env::set_var(variable.0, &variable.1) };
        Client { name, module: Module::load_from(&module_path), module_path, relay, slot: AtomicU64::new(0) }
    }

    /// Initialises the module and logs in, without latency, and then runs `work` with the session.
    pub fn with_login<T>(&self, work: impl FnOnce(CK_SESSION_HANDLE) -> T) -> T {
        let mut arguments = CK_C_INITIALIZE_ARGS { flags: CKF_OS_LOCKING_OK, ..Default::default() };
        check(call!(self.module, C_Initialize, addr_of_mut!(arguments).cast())).expect("C_Initialize");
        // p11-kit gives the slot another ID.
        let (mut slots, mut count) = ([0; 4], 4);
        check(call!(self.module, C_GetSlotList, CK_TRUE, slots.as_mut_ptr(), &mut count))
            .expect("C_GetSlotList");
        self.slot.store(slots[0], Ordering::Relaxed);
        let session = self.open_session();
        self.module.login(session, CKU_USER, PIN).expect("C_Login");
        let result = work(session);
        check(call!(self.module, C_Finalize, null_mut())).expect("C_Finalize");
        result
    }

    pub fn open_session(&self) -> CK_SESSION_HANDLE {
        let (slot, mut session) = (self.slot.load(Ordering::Relaxed), 0);
        check(call!(self.module, C_OpenSession, slot, RW, null_mut(), None, &mut session))
            .expect("C_OpenSession");
        session
    }

    /// Runs `work` over a link with this round-trip time. Returns its result, and the number of round trips.
    pub fn with_latency<T>(&self, latency: Duration, work: impl FnOnce() -> T) -> (T, u64) {
        self.relay.set_round_trip_time(latency);
        let before = self.relay.traffic();
        let result = work();
        let traffic = self.relay.traffic() - before;
        self.relay.set_round_trip_time(Duration::ZERO);
        (result, traffic.round_trips)
    }
}
