//! A PKCS#11 module under benchmark, with helpers to set up its token, log in, and reinitialise it.

use cryptoki_sys::*;
use pkcs11_tests::keys::{Attribute, KeyPairHandles as Keys, SHARED_WITH, bytes, number, yes};
use pkcs11_tests::service::{self, Service};
use pkcs11_tests::{Module, RW, call};
use std::ffi::CString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::ptr::{addr_of_mut, null_mut};
use tempfile::TempDir;

pub const SO_PIN: &[u8] = b"12345678";
pub const PIN: &[u8] = b"87654321";
/// The name of a second user.
pub const OTHER_USER: &str = "other";
/// Options for a token on which the cost of a login does not matter.
pub const CHEAP_PASSWORDS: &str = "[slot.kdf]\nmemory_kib = 8192\npasses = 1\n";

pub struct BenchmarkedModule {
    pub name: String,
    pub module: Module,
    pub slot: CK_SLOT_ID,
    pub session: CK_SESSION_HANDLE,
    pub path: PathBuf,
    /// Holds the configuration and the token of a Strongroom module that does not take them from the environment.
    directory: Option<TempDir>,
}

/// `CK_C_INITIALIZE_ARGS` as NSS defines it. NSS expects its configuration string in the standard's `pReserved`, and
/// adds one field at the end.
#[repr(C)]
struct NssInitializeArgs {
    standard: CK_C_INITIALIZE_ARGS,
    more: *mut std::ffi::c_void,
}

impl BenchmarkedModule {
    /// Loads a private copy of a Strongroom library, creates a temporary token for it, and logs in. `options` are
    /// appended to the slot's configuration. Any number of copies can be loaded side by side.
    pub fn load_strongroom(path: &Path, options: &str) -> BenchmarkedModule {
        let directory = tempfile::tempdir().expect("temporary directory");
        let text = format!("[[slot]]\nid = 0\npath = \"token.db\"\n{options}");
        std::fs::write(directory.path().join("config.toml"), text).expect("configuration");
        let copy = directory.path().join("library.so");
        std::fs::copy(path, &copy).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        let mut subject = Self::start("strongroom", Module::load_from(&copy), path, Some(directory));
        subject.create_token();
        subject.log_in(PIN);
        subject
    }

    /// Loads another vendor's module, creates a token in its first slot, and logs in. The module's configuration comes
    /// from the environment that `ci/bench` prepared. If the variable `BENCH_PIN` is set, it logs in to the existing
    /// token with that PIN instead.
    pub fn load_peer(name: &str, path: &Path) -> BenchmarkedModule {
        let existing_pin = std::env::var("BENCH_PIN").ok();
        let mut subject = Self::start(name, Module::load_from(path), path, None);
        match &existing_pin {
            Some(_) => subject.open_session(),
            None => subject.create_token(),
        }
        subject.log_in(existing_pin.as_ref().map_or(PIN, |pin| pin.as_bytes()));
        subject
    }

    /// Loads a module that the environment configures, and logs in to a token that another process made.
    pub fn load_with_existing_token(path: &Path) -> BenchmarkedModule {
        let mut subject = Self::start("strongroom", Module::load_from(path), path, None);
        subject.open_session();
        subject.log_in(PIN);
        subject
    }

    fn start(name: &str, module: Module, path: &Path, directory: Option<TempDir>) -> BenchmarkedModule {
        let mut subject = BenchmarkedModule {
            name: name.into(),
            module,
            slot: 0,
            session: 0,
            path: path.into(),
            directory,
        };
        subject.initialize();
        subject.slot = subject.first_slot();
        subject
    }

    /// Returns the configuration file of a module from `load_strongroom`.
    pub fn config(&self) -> PathBuf {
        self.directory.as_ref().expect("a Strongroom module").path().join("config.toml")
    }

    /// Starts the `strongroom serve` of this module's build, for its token.
    pub fn start_service(&self) -> Service {
        let (command, config) = (Command::new(self.path.with_file_name("strongroom")), self.config());
        Service::start_with_command(command, &config, &service::socket(&config), &[])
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
        let text = match &self.directory {
            Some(_) => Some(self.config().display().to_string()),
            None => std::env::var("BENCH_NSS").ok().filter(|_| self.name == "nss").map(|directory| {
                format!("configdir='sql:{directory}' certPrefix='' keyPrefix='' secmod='secmod.db' flags=")
            }),
        };
        let text = text.map(|text| CString::new(text).expect("a path"));
        arguments.standard.pReserved =
            text.as_ref().map_or(null_mut(), |text| text.as_ptr().cast_mut().cast());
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

    pub fn close_session(&self, session: CK_SESSION_HANDLE) {
        assert_eq!(call!(self.module, C_CloseSession, session), CKR_OK, "{}: C_CloseSession", self.name);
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

impl Drop for BenchmarkedModule {
    fn drop(&mut self) {
        // The library is about to be unloaded. The call fails if it is finalised already.
        let _ = call!(self.module, C_Finalize, null_mut());
    }
}
