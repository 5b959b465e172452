//! The test harness: a PKCS#11 client that loads the built `.so` like any application, and returns the module's
//! results.
//!
//! A process has only one instance of the module, so each top-level module of a test program runs as a separate
//! process with its own token: see [`isolation`] and [`fixture`].

// The `call!` macro evaluates its arguments inside an unsafe block, so that the tests need no unsafe block for each
// PKCS#11 call.
#![allow(clippy::macro_metavars_in_unsafe)]

pub mod all_functions;
pub mod approvers;
pub mod cli;
pub mod clock;
pub mod cloudhsm;
pub mod conversation;
pub mod damage;
pub mod derivation;
pub mod descriptor_reuse;
pub mod etcd;
pub mod exclusive;
pub mod fault_proxy;
pub mod forked;
pub mod formats;
pub mod host_tls;
pub mod ike;
pub mod isolation;
pub mod keys;
pub mod kms;
pub mod links;
pub mod managed;
pub mod markdown_table;
pub mod metrics_endpoint;
pub mod model_based;
pub mod native;
pub mod network;
pub mod officer;
pub mod p11_kit;
pub mod params;
pub mod relay;
pub mod remote_token;
pub mod role;
pub mod seeded_rng;
pub mod service;
pub mod statistics;
pub mod steps;
pub mod system_calls;
pub mod targets;
pub mod tls;
pub mod vectors;
pub mod wait;

use cli::RunCommand;
use cryptoki_sys::*;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::ptr::{addr_of_mut, null_mut};
use std::sync::OnceLock;

pub const SO_PIN: &[u8] = b"officer-1";
pub const PIN: &[u8] = b"user-1234";
/// The flags of a read/write session.
pub const RW: CK_FLAGS = CKF_SERIAL_SESSION | CKF_RW_SESSION;

/// The result of a PKCS#11 call. The error is any return code other than CKR_OK.
pub type Result<T> = std::result::Result<T, CK_RV>;

pub fn check(code: CK_RV) -> Result<()> {
    if code == CKR_OK { Ok(()) } else { Err(code) }
}

fn cargo_target_directory() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR")
        .map_or_else(|| PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../target"), PathBuf::from)
}

/// Returns the path of the PKCS#11 library under test: the value of `STRONGROOM_MODULE`, or else the debug build in
/// Cargo's target directory.
pub fn module_path() -> PathBuf {
    if let Some(path) = std::env::var_os("STRONGROOM_MODULE") {
        return path.into();
    }
    cargo_target_directory().join("debug/libstrongroom.so")
}

/// The builds that `ci/build` makes. A limit on instructions holds for one of them only.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Profile {
    Debug,
    /// Without link-time optimisation.
    Optimised,
    /// The build that is packaged.
    Shipped,
}

/// Returns the profile of the library under test, by the name of its directory. Returns `None` for any other directory.
pub fn module_profile() -> Option<Profile> {
    let module = module_path().canonicalize().expect("the library: build it first");
    match module.parent()?.file_name()?.to_str()? {
        "debug" => Some(Profile::Debug),
        "optimised" => Some(Profile::Optimised),
        "release" => Some(Profile::Shipped),
        _ => None,
    }
}

/// Returns the path of the `strongroom` executable: the one in the library's directory if it exists, or else the debug
/// build.
pub fn tool_path() -> PathBuf {
    let beside = module_path().with_file_name("strongroom");
    if beside.is_file() { beside } else { cargo_target_directory().join("debug/strongroom") }
}

/// Copies the `strongroom` binary to a path where other users can run it. The copy is made by a subprocess: if another
/// thread forked while this process had the file open for writing, executing it would briefly fail with "Text file
/// busy".
pub fn copy_tool(to: &Path) {
    let copied = Command::new("cp").arg(tool_path()).arg(to).status().expect("cp");
    assert!(copied.success(), "a copy of the command");
}

/// The loaded module.
pub struct Module {
    pub list: *mut CK_FUNCTION_LIST_3_2,
    pub library: libloading::Library,
}

// SAFETY: the module may be called from any thread.
unsafe impl Send for Module {}
// SAFETY: the module may be called from several threads at once.
unsafe impl Sync for Module {}

/// Calls a function in the module's PKCS#11 3.2 function table, and evaluates to its CK_RV.
#[macro_export]
macro_rules! call {
    ($module:expr, $name:ident $(, $argument:expr)* $(,)?) => {
        // SAFETY: the function table belongs to the loaded module. The arguments are either valid, or deliberately
        // invalid in ways that the standard lets a module detect.
        unsafe { ((*$module.list).$name.expect(stringify!($name)))($($argument),*) }
    };
}

/// The function table of PKCS#11 3.2, if the module has one.
fn function_list_3_2(library: &libloading::Library) -> Option<*mut CK_FUNCTION_LIST_3_2> {
    type GetInterface =
        unsafe extern "C" fn(*mut CK_UTF8CHAR, *mut CK_VERSION, *mut *mut CK_INTERFACE, CK_FLAGS) -> CK_RV;
    let (mut interface, mut version) = (null_mut(), CK_VERSION { major: 3, minor: 2 });
    // SAFETY: the symbol has this type in every PKCS#11 3.x module.
    unsafe {
        let get: libloading::Symbol<'_, GetInterface> = library.get(b"C_GetInterface").ok()?;
        let found = get(c"PKCS 11".as_ptr().cast_mut().cast(), &mut version, &mut interface, 0);
        (found == CKR_OK).then(|| (*interface).pFunctionList.cast())
    }
}

/// The function table of PKCS#11 2.40.
fn function_list_2_40(library: &libloading::Library) -> Option<*mut CK_FUNCTION_LIST_3_2> {
    let mut list: *mut CK_FUNCTION_LIST = null_mut();
    // SAFETY: the symbol has this type in every PKCS#11 module.
    unsafe {
        type GetList = unsafe extern "C" fn(*mut *mut CK_FUNCTION_LIST) -> CK_RV;
        let get: libloading::Symbol<'_, GetList> = library.get(b"C_GetFunctionList").ok()?;
        (get(&mut list) == CKR_OK).then(|| list.cast())
    }
}

impl Module {
    /// Loads the module under test.
    pub fn load() -> Module {
        let module = Self::load_from(&module_path());
        assert!(module.has_3_2(), "the module has no 3.2 interface");
        module
    }

    /// Loads any PKCS#11 module.
    pub fn load_from(path: &std::path::Path) -> Module {
        // SAFETY: loading a library runs its initialisers, and the tests trust the PKCS#11 modules that they load.
        let library = unsafe { libloading::Library::new(path) }
            .unwrap_or_else(|e| panic!("{}: {e}; build it first, or set STRONGROOM_MODULE", path.display()));
        let list = function_list_3_2(&library).or_else(|| function_list_2_40(&library));
        Module { list: list.unwrap_or_else(|| panic!("{}: no PKCS#11 module", path.display())), library }
    }

    /// True if the function table has all functions of PKCS#11 3.2. Tables of older versions lack the last ones.
    pub fn has_3_2(&self) -> bool {
        // SAFETY: each table begins with its version.
        let version = unsafe { (*self.list).version };
        (version.major, version.minor) >= (3, 2)
    }

    /// Calls C_Initialize with the path of a configuration file in `pReserved`.
    pub fn initialize(&self, config: &std::path::Path) -> Result<()> {
        let mut text = config.to_str().expect("path").as_bytes().to_vec();
        text.push(0);
        let mut arguments = CK_C_INITIALIZE_ARGS { flags: CKF_OS_LOCKING_OK, ..Default::default() };
        arguments.pReserved = text.as_mut_ptr().cast();
        check(call!(self, C_Initialize, addr_of_mut!(arguments).cast()))
    }

    pub fn session(&self, flags: CK_FLAGS) -> Result<CK_SESSION_HANDLE> {
        let mut session = 0;
        check(call!(self, C_OpenSession, 0, flags, null_mut(), None, &mut session))?;
        Ok(session)
    }

    pub fn login(&self, session: CK_SESSION_HANDLE, user: CK_USER_TYPE, pin: &[u8]) -> Result<()> {
        check(call!(self, C_Login, session, user, pin.as_ptr().cast_mut(), pin.len() as CK_ULONG))
    }

    pub fn init_token(&self, pin: &[u8]) -> Result<()> {
        let mut label = [b' '; 32];
        label[..4].copy_from_slice(b"test");
        check(call!(self, C_InitToken, 0, pin.as_ptr().cast_mut(), pin.len() as CK_ULONG, label.as_mut_ptr()))
    }

    /// Initialises a token with an officer ([`SO_PIN`]) and a user ([`PIN`]). Leaves no session open.
    pub fn create_token(&self) {
        self.init_token(SO_PIN).expect("C_InitToken");
        let session = self.session(RW).expect("C_OpenSession");
        self.login(session, CKU_SO, SO_PIN).expect("SO login");
        self.init_pin(session, PIN).expect("C_InitPIN");
        check(call!(self, C_CloseSession, session)).expect("C_CloseSession");
    }

    /// Opens a session and logs the user in.
    pub fn user(&self) -> CK_SESSION_HANDLE {
        let session = self.session(RW).expect("C_OpenSession");
        self.login(session, CKU_USER, PIN).expect("user login");
        session
    }

    /// Logs a named user in with C_LoginUser.
    pub fn login_user(
        &self,
        session: CK_SESSION_HANDLE,
        user: CK_USER_TYPE,
        name: &[u8],
        pin: &[u8],
    ) -> Result<()> {
        let (name, name_length) = (name.as_ptr().cast_mut(), name.len() as CK_ULONG);
        let (pin, length) = (pin.as_ptr().cast_mut(), pin.len() as CK_ULONG);
        check(call!(self, C_LoginUser, session, user, pin, length, name, name_length))
    }

    pub fn set_pin(&self, session: CK_SESSION_HANDLE, old: &[u8], new: &[u8]) -> Result<()> {
        let (from, to) = (old.as_ptr().cast_mut(), new.as_ptr().cast_mut());
        check(call!(self, C_SetPIN, session, from, old.len() as CK_ULONG, to, new.len() as CK_ULONG))
    }

    pub fn init_pin(&self, session: CK_SESSION_HANDLE, pin: &[u8]) -> Result<()> {
        check(call!(self, C_InitPIN, session, pin.as_ptr().cast_mut(), pin.len() as CK_ULONG))
    }
}

/// Returns this process's resident memory, in bytes.
pub fn resident_bytes() -> usize {
    let pages = std::fs::read_to_string("/proc/self/statm").expect("statm");
    pages.split(' ').nth(1).and_then(|pages| pages.parse::<usize>().ok()).expect("a number") * 4096
}

/// Creates a temporary directory with a one-slot configuration whose KDF parameters make password hashing fast.
pub fn cheap_config() -> (tempfile::TempDir, PathBuf) {
    let directory = tempfile::tempdir().expect("temporary directory");
    let config = directory.path().join("config.toml");
    let text = "[[slot]]\nid = 0\npath = \"token.db\"\n[slot.kdf]\nmemory_kib = 8192\npasses = 1\n";
    std::fs::write(&config, text).expect("configuration");
    (directory, config)
}

/// The options of the `[slot.allow]` table that together relax all key protection rules.
pub const ALLOW_SWITCHES: [&str; 12] = [
    "wrap_and_decrypt",
    "wrap_stronger",
    "unauthenticated_wrap",
    "caller_nonce_wrap",
    "foreign_wrapping_keys",
    "wrap_wrapping_keys",
    "loosening",
    "weak_rsa_keys",
    "joined_keys",
    "tls_vectors",
    "triple_des",
    "unwrap_wrapping_keys",
];

/// The options that `joined_keys` includes. Releases before 0.6.0 reject their names.
pub const NARROW_SWITCHES: [&str; 2] = ["keys_as_data", "short_derived_keys"];

/// Relaxes the named key protection rules in a configuration file from [`cheap_config`], by appending a `[slot.allow]`
/// table. Write the slot's other options first.
pub fn allow(config: &std::path::Path, switches: &[&str]) {
    let mut text = std::fs::read_to_string(config).expect("configuration");
    text.push_str("[slot.allow]\n");
    switches.iter().for_each(|switch| text.push_str(&format!("{switch} = true\n")));
    std::fs::write(config, text).expect("configuration");
}

/// Creates a crypto user (CU) with the `strongroom` command, as the default officer with [`SO_PIN`].
pub fn create_crypto_user(config: &std::path::Path, name: &str, pin: &[u8]) {
    let file = config.with_file_name(format!("{name}.pin"));
    std::fs::write(&file, pin).expect("password file");
    cli::program()
        .args(["user", "create", name, "--role", "CU", "--password-file"])
        .arg(&file)
        .arg("--config")
        .arg(config)
        .officer_password(SO_PIN)
        .expect_success();
}

/// A test fixture: the loaded module with a fresh token that has an officer and a logged-in user.
pub struct Fixture {
    pub module: Module,
    pub config: PathBuf,
    directory: tempfile::TempDir,
    /// Keeps the user logged in while tests open and close other sessions.
    pub session: CK_SESSION_HANDLE,
}

impl Fixture {
    fn new(switches: &[&str]) -> Fixture {
        let (directory, config) = cheap_config();
        allow(&config, switches);
        let module = Module::load();
        let client_config = service::is_requested().then(|| service::start(&config));
        module.initialize(client_config.as_deref().unwrap_or(&config)).expect("C_Initialize");
        module.create_token();
        if service::is_over_tls() {
            check(call!(module, C_Finalize, null_mut())).expect("C_Finalize");
            module.initialize(&service::start_hosts(&config)).expect("C_Initialize");
        }
        let session = module.user();
        Fixture { module, config, directory, session }
    }

    pub fn directory(&self) -> &std::path::Path {
        self.directory.path()
    }

    pub fn open(&self) -> CK_SESSION_HANDLE {
        self.module.session(RW).expect("C_OpenSession")
    }
}

static FIXTURE: OnceLock<Fixture> = OnceLock::new();

/// Returns the process-wide fixture.
pub fn fixture() -> &'static Fixture {
    FIXTURE.get_or_init(|| Fixture::new(&[]))
}

/// Returns the process-wide fixture with all key protection rules relaxed. For tests of the mechanisms themselves, and
/// of applications that need relaxed rules.
pub fn relaxed_fixture() -> &'static Fixture {
    FIXTURE.get_or_init(|| Fixture::new(&ALLOW_SWITCHES))
}

/// Returns the path of SoftHSM2's library. Writes its configuration to `softhsm2.conf` in the directory, which also
/// stores its tokens.
pub fn set_up_softhsm2(directory: &std::path::Path) -> &'static std::path::Path {
    let tokens = directory.join("softhsm");
    std::fs::create_dir(&tokens).expect("create the token directory");
    let text = format!("directories.tokendir = {}\nlog.level = ERROR\n", tokens.display());
    std::fs::write(directory.join("softhsm2.conf"), text).expect("configuration of SoftHSM2");
    let library = std::path::Path::new("/usr/lib/softhsm/libsofthsm2.so");
    assert!(library.exists(), "package softhsm2 is not installed");
    library
}

/// Compiles a program from `pkcs11-tests/c` against `include/pkcs11.h`, into the given directory.
pub fn compile_c_program(name: &str, directory: &std::path::Path) -> PathBuf {
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let program = directory.join(name);
    let built = std::process::Command::new("cc")
        .args(["-std=gnu11", "-Wall", "-Wextra", "-Werror", "-O1", "-pthread", "-rdynamic", "-I"])
        .arg(root.join("include"))
        .arg("-o")
        .arg(&program)
        .arg(root.join("pkcs11-tests/c").join(name).with_extension("c"))
        .arg("-ldl")
        .status()
        .expect("a C compiler");
    assert!(built.success(), "{name}.c does not compile against include/pkcs11.h");
    program
}

pub fn session_state(module: &Module, session: CK_SESSION_HANDLE) -> CK_STATE {
    let mut info = CK_SESSION_INFO::default();
    assert_eq!(call!(module, C_GetSessionInfo, session, &mut info), CKR_OK);
    info.state
}

pub fn token_flags(module: &Module) -> CK_FLAGS {
    let mut info = CK_TOKEN_INFO::default();
    assert_eq!(call!(module, C_GetTokenInfo, 0, &mut info), CKR_OK);
    info.flags
}
