//! A PKCS#11 module under benchmark, with helpers to set up its token, log in, and reinitialise it.

use cryptoki_sys::*;
use pkcs11_tests::keys::{Attribute, KeyPairHandles as Keys, SHARED_WITH, bytes, number, yes};
use pkcs11_tests::{Module, RW, call};
use std::path::Path;
use std::ptr::{addr_of_mut, null_mut};

pub const SO_PIN: &[u8] = b"12345678";
pub const PIN: &[u8] = b"87654321";
/// The name of a second user.
pub const OTHER_USER: &str = "other";

pub struct BenchmarkedModule {
    pub name: String,
    pub module: Module,
    pub slot: CK_SLOT_ID,
    pub session: CK_SESSION_HANDLE,
}

/// `CK_C_INITIALIZE_ARGS` as NSS defines it. NSS expects its configuration string in the standard's `pReserved`, and
/// adds one field at the end.
#[repr(C)]
struct NssInitializeArgs {
    standard: CK_C_INITIALIZE_ARGS,
    more: *mut std::ffi::c_void,
}

impl BenchmarkedModule {
    /// Loads and initialises a module, creates a token in its first slot, opens a session and logs in. The module's
    /// configuration comes from the environment that `ci/bench` prepared. If the variable `BENCH_PIN` is set, other
    /// vendors' modules log in to their existing token with that PIN instead.
    pub fn load(name: &str, path: &str) -> BenchmarkedModule {
        let own = std::env::var("BENCH_PIN").ok().filter(|_| name != "strongroom");
        let mut subject = Self::load_and_initialize(name, path);
        match &own {
            Some(_) => subject.open_session(),
            None => subject.create_token(),
        }
        subject.log_in(own.as_ref().map_or(PIN, |pin| pin.as_bytes()));
        subject
    }

    /// Loads and initialises the module, and logs in to a token that another process made.
    pub fn load_with_existing_token(name: &str, path: &str) -> BenchmarkedModule {
        let mut subject = Self::load_and_initialize(name, path);
        subject.open_session();
        subject.log_in(PIN);
        subject
    }

    fn load_and_initialize(name: &str, path: &str) -> BenchmarkedModule {
        let module = Module::load_from(Path::new(path));
        let mut subject = BenchmarkedModule { name: name.into(), module, slot: 0, session: 0 };
        subject.initialize();
        subject.slot = subject.first_slot();
        subject
    }

    fn create_token(&mut self) {
        let mut label = [b' '; 32];
        label[..5].copy_from_slice(b"bench");
        // The initial officer PINs. NSS has none, and its token already exists.
        let officer: &[u8] = match &self.name[..] {
            "nss" => b"",
            "opencryptoki" => b"87654321",
            _ => SO_PIN,
        };
        if self.name != "nss" {
            let (pin, length) = (officer.as_ptr().cast_mut(), officer.len() as CK_ULONG);
            let made = call!(self.module, C_InitToken, self.slot, pin, length, label.as_mut_ptr());
            assert_eq!(made, CKR_OK, "{}: C_InitToken", self.name);
            self.slot = self.first_slot();
        }
        self.open_session();
        self.login(CKU_SO, officer);
        let output = |what, done: pkcs11_tests::Result<()>| {
            done.unwrap_or_else(|e| panic!("{}: {what}: {e:#x}", self.name));
        };
        if self.name != "opencryptoki" {
            output("C_InitPIN", self.module.init_pin(self.session, PIN));
            return self.log_out();
        }
        // openCryptoki requires an initial PIN to be changed before use.
        output("C_SetPIN", self.module.set_pin(self.session, officer, SO_PIN));
        output("C_InitPIN", self.module.init_pin(self.session, SO_PIN));
        self.log_out();
        self.login(CKU_USER, SO_PIN);
        output("C_SetPIN", self.module.set_pin(self.session, SO_PIN, PIN));
        self.log_out();
    }

    fn first_slot(&self) -> CK_SLOT_ID {
        let (mut slots, mut count) = ([0; 16], 16);
        assert_eq!(call!(self.module, C_GetSlotList, CK_TRUE, slots.as_mut_ptr(), &mut count), CKR_OK);
        // NSS's first slot has no persistent keys.
        if self.name == "nss" { slots[1] } else { slots[0] }
    }

    /// Initialises with OS locking, because SoftHSM2 takes no locks at all if it is given no arguments.
    fn initialize(&self) {
        let standard = CK_C_INITIALIZE_ARGS { flags: CKF_OS_LOCKING_OK, ..Default::default() };
        let mut arguments = NssInitializeArgs { standard, more: null_mut() };
        let directory = std::env::var("BENCH_NSS").unwrap_or_default();
        let text =
            format!("configdir='sql:{directory}' certPrefix='' keyPrefix='' secmod='secmod.db' flags=\0");
        if self.name == "nss" {
            arguments.standard.pReserved = text.as_ptr().cast_mut().cast();
        }
        let code = call!(self.module, C_Initialize, addr_of_mut!(arguments).cast());
        assert_eq!(code, CKR_OK, "{}: C_Initialize", self.name);
    }

    fn open_session(&mut self) {
        self.session = self.new_session();
    }

    /// Opens another session on the same slot.
    pub fn new_session(&self) -> CK_SESSION_HANDLE {
        let mut session = 0;
        let code = call!(self.module, C_OpenSession, self.slot, RW, null_mut(), None, &mut session);
        assert_eq!(code, CKR_OK, "{}: C_OpenSession", self.name);
        session
    }

    fn login(&self, user: CK_USER_TYPE, pin: &[u8]) {
        let done = self.module.login(self.session, user, pin);
        done.unwrap_or_else(|e| panic!("{}: C_Login: {e:#x}", self.name));
    }

    pub fn log_in(&self, pin: &[u8]) {
        self.login(CKU_USER, pin);
    }

    pub fn log_out(&self) {
        assert_eq!(call!(self.module, C_Logout, self.session), CKR_OK, "{}: C_Logout", self.name);
    }

    /// Finalises and reinitialises the module, opens a session and optionally logs in, to simulate a new process.
    pub fn restart(&mut self, log_in: bool) {
        self.finalize();
        self.initialize_and_open();
        if log_in {
            self.log_in(PIN);
        }
    }

    pub fn finalize(&self) {
        assert_eq!(call!(self.module, C_Finalize, null_mut()), CKR_OK, "{}: C_Finalize", self.name);
    }

    pub fn initialize_and_open(&mut self) {
        self.initialize();
        // Looks the slot up again, because SoftHSM2's slot IDs can change on reinitialisation.
        self.slot = self.first_slot();
        self.open_session();
    }

    /// Generates an AES token key.
    pub fn generate_token_key(&self, session: CK_SESSION_HANDLE, label: &str) {
        let attributes =
            [number(CKA_VALUE_LEN, 32), yes(CKA_ENCRYPT), yes(CKA_TOKEN), bytes(CKA_LABEL, label.as_bytes())];
        let made = self.module.generate(session, CKM_AES_KEY_GEN, &attributes);
        made.unwrap_or_else(|e| panic!("{}: token key: {e:#x}", self.name));
    }

    /// Generates a P-256 signing pair. The private key is a token object, optionally shared with another user (our
    /// module only).
    pub fn generate_signing_key(&self, with: Option<&str>, label: &str) -> Keys {
        let mut private = vec![yes(CKA_TOKEN), yes(CKA_SIGN), bytes(CKA_LABEL, label.as_bytes())];
        private.extend(with.map(|name| bytes(SHARED_WITH, name.as_bytes())));
        let public: [Attribute; 1] = [bytes(CKA_EC_PARAMS, pkcs11_tests::keys::P256)];
        self.module.generate_pair(self.session, CKM_EC_KEY_PAIR_GEN, &public, &private).expect(label)
    }

    /// Finds the objects with this label and class.
    pub fn find_by_label(&self, label: &str, class: CK_OBJECT_CLASS) -> Vec<CK_OBJECT_HANDLE> {
        let template = [bytes(CKA_LABEL, label.as_bytes()), number(CKA_CLASS, class)];
        self.module.find(self.session, &template).expect("a search")
    }
}
