//! Regression tests for known problems with other tokens, concerning logins, slots and initialisation. The tests run
//! one at a time, each with exclusive use of the module.

use cryptoki_sys::*;
use pkcs11_tests::exclusive::ExclusiveFixture;
use pkcs11_tests::keys::{bytes, no, number, yes};
use pkcs11_tests::{Module, PIN, RW, SO_PIN, call, check};
use std::os::raw::c_void;
use std::path::{Path, PathBuf};
use std::ptr::null_mut;

/// Returns whether `f` ran the password KDF, which is detected by the 8 MiB that it adds to the peak memory usage.
fn runs_kdf(f: impl FnOnce()) -> bool {
    let status = |name: &str| {
        let status = std::fs::read_to_string("/proc/self/status").expect("status");
        let line = status.lines().find_map(|line| line.strip_prefix(name)).expect("a line").to_owned();
        line.trim().trim_end_matches(" kB").parse::<i64>().expect("a number")
    };
    // Reset the process's peak resident set size (VmHWM).
    std::fs::write("/proc/self/clear_refs", "5").expect("clear_refs");
    let before = status("VmRSS:");
    f();
    status("VmHWM:") - before > 6 * 1024
}

/// Repeated logins must not each run the slow password KDF: p11tool logs in five times just to list one token.
#[test]
fn repeated_logins_run_the_kdf_once() {
    let at = ExclusiveFixture::with_token();
    let login_runs_kdf = |pin: &[u8], wanted| {
        let session = at.module.session(RW).expect("session");
        let login_runs_kdf = runs_kdf(|| assert_eq!(at.module.login(session, CKU_USER, pin), wanted));
        check(call!(at.module, C_CloseSession, session)).expect("close");
        login_runs_kdf
    };
    assert!(login_runs_kdf(b"not-the-pin", Err(CKR_PIN_INCORRECT)));
    assert!(login_runs_kdf(PIN, Ok(())), "the first login should run the KDF");
    assert!((0..4).all(|_| !login_runs_kdf(PIN, Ok(()))), "repeated logins should not run the KDF");
    assert!(
        login_runs_kdf(b"another-guess", Err(CKR_PIN_INCORRECT)),
        "each new wrong PIN should run the KDF"
    );
    assert!(
        !login_runs_kdf(b"not-the-pin", Err(CKR_PIN_INCORRECT)),
        "a repeated wrong PIN should not run the KDF"
    );
}

/// Clients pass a NULL PIN to tokens that report a PIN pad. This token has no PIN pad, so it must reject a NULL PIN
/// without counting a failed login.
#[test]
fn null_pin_is_rejected_and_not_counted() {
    let at = ExclusiveFixture::with_token();
    let session = at.module.session(RW).expect("session");
    assert_eq!(at.flags() & CKF_PROTECTED_AUTHENTICATION_PATH, 0);
    for _ in 0..10 {
        assert_eq!(call!(at.module, C_Login, session, CKU_USER, null_mut(), 0), CKR_ARGUMENTS_BAD);
    }
    assert_eq!(at.flags() & (CKF_USER_PIN_COUNT_LOW | CKF_USER_PIN_LOCKED), 0);
    assert_ne!(at.flags() & CKF_LOGIN_REQUIRED, 0);
    at.module.login(session, CKU_USER, PIN).expect("login");
}

/// Browsers and SSH list certificates and public keys before they ask for a PIN.
#[test]
fn certificate_readable_without_login() {
    let at = ExclusiveFixture::with_token();
    let session = at.module.session(RW).expect("session");
    at.module.login(session, CKU_USER, PIN).expect("login");
    let der = b"\x30\x03\x02\x01\x01";
    let certificate = [
        number(CKA_CLASS, CKO_CERTIFICATE),
        number(CKA_CERTIFICATE_TYPE, CKC_X_509),
        yes(CKA_TOKEN),
        no(CKA_PRIVATE),
        bytes(CKA_SUBJECT, b"\x30\x00"),
        bytes(CKA_ID, b"cert"),
        bytes(CKA_VALUE, der),
    ];
    at.module.create(session, &certificate).expect("certificate");
    check(call!(at.module, C_Logout, session)).expect("logout");
    let session = at.module.session(CKF_SERIAL_SESSION).expect("read-only session");
    let found = at.module.find(session, &[number(CKA_CLASS, CKO_CERTIFICATE)]).expect("find");
    assert_eq!(found.len(), 1);
    assert_eq!(at.module.attribute(session, found[0], CKA_VALUE), Ok(der.to_vec()));
    // SunPKCS11 must be able to read CKA_TRUSTED, and needs CKA_ID to match the certificate with its key.
    assert_eq!(at.module.attribute(session, found[0], CKA_TRUSTED), Ok(vec![CK_FALSE]));
    assert_eq!(at.module.attribute(session, found[0], CKA_ID), Ok(b"cert".to_vec()));
    // This profile tells NSS that it can read certificates without a login (a "friendly" token).
    let friendly = [number(CKA_CLASS, CKO_PROFILE), number(CKA_PROFILE_ID, CKP_PUBLIC_CERTIFICATES_TOKEN)];
    assert_eq!(at.module.find(session, &friendly).map(|found| found.len()), Ok(1));
}

/// Counts the threads that have this thread's name: the test's own, and those that it spawned.
fn thread_count() -> usize {
    let name = |task: PathBuf| std::fs::read_to_string(task.join("comm")).unwrap_or_default();
    let own = name("/proc/thread-self".into());
    let tasks = std::fs::read_dir("/proc/self/task").expect("/proc");
    tasks.filter(|task| name(task.as_ref().expect("task").path()) == own).count()
}

/// Firefox forbids the module to create threads, passes both mutex callbacks and CKF_OS_LOCKING_OK, and puts NSS's
/// configuration string in `pReserved`.
#[test]
fn nss_initialize_arguments_are_accepted() {
    unsafe extern "C" fn noop_create_mutex(_: *mut *mut c_void) -> CK_RV {
        CKR_OK
    }
    unsafe extern "C" fn noop_mutex_callback(_: *mut c_void) -> CK_RV {
        CKR_OK
    }
    let at = ExclusiveFixture::new();
    // SAFETY: the tests of this file run one at a time.
    unsafe { std::env::set_var("STRONGROOM_CONFIG", &at.config) };
    // Give this thread a unique name, which new threads inherit. The default names are not unique, because the kernel
    // truncates them.
    std::fs::write("/proc/thread-self/comm", "nss-flags").expect("a thread name");
    let mut text =
        b"configdir='sql:/nowhere' certPrefix='' keyPrefix='' secmod='secmod.db' flags=readOnly \0".to_vec();
    let mut arguments = CK_C_INITIALIZE_ARGS {
        CreateMutex: Some(noop_create_mutex),
        DestroyMutex: Some(noop_mutex_callback),
        LockMutex: Some(noop_mutex_callback),
        UnlockMutex: Some(noop_mutex_callback),
        flags: CKF_LIBRARY_CANT_CREATE_OS_THREADS | CKF_OS_LOCKING_OK,
        pReserved: text.as_mut_ptr().cast(),
    };
    assert_eq!(
        std::thread::scope(|scope| scope.spawn(thread_count).join()).expect("thread"),
        2,
        "a spawned thread should be counted"
    );
    assert_eq!(call!(at.module, C_Initialize, (&raw mut arguments).cast()), CKR_OK);
    at.module.init_token(SO_PIN).expect("C_InitToken");
    at.module.session(RW).expect("session");
    assert_eq!(thread_count(), 1, "the module created a thread");
}

fn list_slots(module: &Module) -> Vec<CK_SLOT_ID> {
    let (mut list, mut count) = ([0; 8], 8);
    assert_eq!(call!(module, C_GetSlotList, CK_TRUE, list.as_mut_ptr(), &mut count), CKR_OK);
    list[..count as usize].to_vec()
}

fn write_two_slot_config(directory: &Path) -> PathBuf {
    let slot = |id: u32| {
        format!("[[slot]]\nid = {id}\npath = \"{id}.db\"\n[slot.kdf]\nmemory_kib = 8192\npasses = 1\n")
    };
    let path = directory.join("two.toml");
    std::fs::write(&path, slot(900) + &slot(5)).expect("configuration");
    path
}

/// Slot IDs stay the same after C_InitToken. SoftHSM2, in contrast, moves the token to a new slot and adds an empty
/// one.
#[test]
fn slot_ids_are_stable() {
    let at = ExclusiveFixture::new();
    let config = write_two_slot_config(at.directory());
    at.module.initialize(&config).expect("C_Initialize");
    assert_eq!(list_slots(&at.module), [5, 900]);
    let (pin, mut label) = (SO_PIN.as_ptr().cast_mut(), [b'x'; 32]);
    assert_eq!(call!(at.module, C_InitToken, 900, pin, SO_PIN.len() as CK_ULONG, label.as_mut_ptr()), CKR_OK);
    assert_eq!(list_slots(&at.module), [5, 900]);
    assert_eq!(call!(at.module, C_Finalize, null_mut()), CKR_OK);
    at.module.initialize(&config).expect("C_Initialize");
    assert_eq!(list_slots(&at.module), [5, 900]);
    let mut info = CK_TOKEN_INFO::default();
    assert_eq!(call!(at.module, C_GetTokenInfo, 900, &mut info), CKR_OK);
    assert_eq!(info.label, label);
}

/// An unreadable configuration causes an error, not a fallback to another token.
#[test]
fn unreadable_configuration_is_an_error() {
    let at = ExclusiveFixture::new();
    assert_eq!(at.module.initialize(Path::new("config=/no/such/file.toml")), Err(CKR_ARGUMENTS_BAD));
    std::fs::write(at.directory().join("bad.toml"), "slots = 3").expect("file");
    assert_eq!(at.module.initialize(&at.directory().join("bad.toml")), Err(CKR_ARGUMENTS_BAD));
    at.module.initialize(&at.config).expect("a valid configuration should still be accepted");
}

/// When two libraries in one process share the module, the second C_Initialize fails, and so does any call after
/// C_Finalize.
#[test]
fn double_initialize_and_calls_after_finalize_fail() {
    let at = ExclusiveFixture::with_token();
    let session = at.module.session(RW).expect("session");
    assert_eq!(at.module.initialize(&at.config), Err(CKR_CRYPTOKI_ALREADY_INITIALIZED));
    assert_eq!(call!(at.module, C_Finalize, null_mut()), CKR_OK);
    assert_eq!(call!(at.module, C_CloseSession, session), CKR_CRYPTOKI_NOT_INITIALIZED);
    assert_eq!(call!(at.module, C_Logout, session), CKR_CRYPTOKI_NOT_INITIALIZED);
    assert_eq!(call!(at.module, C_Finalize, null_mut()), CKR_CRYPTOKI_NOT_INITIALIZED);
    at.module.initialize(&at.config).expect("again");
    assert_eq!(call!(at.module, C_CloseSession, session), CKR_SESSION_HANDLE_INVALID);
}
