//! Tests races between threads: one runs an operation while another logs in, logs out, closes a session or forks. Also
//! tests active operations while the token's files are missing.

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::exclusive::ExclusiveFixture;
use pkcs11_tests::forked::ForkedChild;
use pkcs11_tests::keys::{bytes, number, yes};
use pkcs11_tests::{PIN, RW, call, session_state};
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Barrier, Mutex};
use std::time::{Duration, Instant};

/// The last session is closed while a login on it is still running the password KDF. The next session must not be
/// logged in.
#[test]
fn no_login_outlives_the_last_session() {
    let exclusive = ExclusiveFixture::new();
    // Make the KDF take much longer than the pause before the session is closed.
    let config = std::fs::read_to_string(&exclusive.config).expect("configuration");
    std::fs::write(&exclusive.config, config.replace("passes = 1", "passes = 60")).expect("configuration");
    let module = &exclusive.module;
    module.initialize(&exclusive.config).expect("C_Initialize");
    module.create_token();
    // On a busy machine the login can win, and such a round does not count.
    let mut interrupted_logins = 0;
    pkcs11_tests::wait::wait_until("three logins have been interrupted", || {
        // Reinitialise to clear the cached PIN check; otherwise the login would be instant.
        exclusive.reinitialize();
        let session = module.session(RW).expect("session");
        let begins = Barrier::new(2);
        std::thread::scope(|scope| {
            let login = scope.spawn(|| {
                begins.wait();
                module.login(session, CKU_USER, PIN)
            });
            begins.wait();
            std::thread::sleep(Duration::from_millis(20));
            assert_eq!(call!(module, C_CloseSession, session), CKR_OK);
            interrupted_logins += u32::from(login.join().expect("login").is_err());
        });
        let next = module.session(RW).expect("session");
        assert_eq!(session_state(module, next), CKS_RW_PUBLIC_SESSION);
        interrupted_logins == 3
    });
}

/// One thread repeatedly calls C_SignInit while another logs out. After the logout, no signing operation is active.
#[test]
fn no_signing_operation_starts_after_logout() {
    let exclusive = ExclusiveFixture::with_token();
    let module = &exclusive.module;
    let keeper = module.session(RW).expect("session");
    let session = module.session(RW).expect("session");
    let over = AtomicBool::new(false);
    let keys = Mutex::new([0; 2]);
    let begin = || {
        // Alternate between two keys, so that C_SignInit cannot reuse its cached key lookup.
        for round in 0.. {
            if over.load(Ordering::Relaxed) {
                break;
            }
            let mut mechanism =
                CK_MECHANISM { mechanism: CKM_SHA256_HMAC, pParameter: null_mut(), ulParameterLen: 0 };
            let key = keys.lock().expect("keys")[round % 2];
            let _ = call!(module, C_SignInit, session, null_mut(), 0);
            let _ = call!(module, C_SignInit, session, &mut mechanism, key);
        }
    };
    // This thread contends for the session's lock, so that the other calls are often delayed.
    let digest = || {
        let mut data = vec![7; 1 << 16];
        while !over.load(Ordering::Relaxed) {
            let mut sha256 =
                CK_MECHANISM { mechanism: CKM_SHA256, pParameter: null_mut(), ulParameterLen: 0 };
            let (mut out, mut length) = ([0; 32], 32);
            let _ = call!(module, C_DigestInit, session, &mut sha256);
            let _ =
                call!(module, C_Digest, session, data.as_mut_ptr(), 1 << 16, out.as_mut_ptr(), &mut length);
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(begin);
        scope.spawn(digest);
        for round in 0..50 {
            module.login(keeper, CKU_USER, PIN).expect("login");
            let key = || module.generate(keeper, CKM_GENERIC_SECRET_KEY_GEN, &[number(CKA_VALUE_LEN, 32)]);
            *keys.lock().expect("keys") = [key().expect("key"), key().expect("key")];
            std::thread::sleep(Duration::from_micros(200 + round % 7 * 30));
            assert_eq!(call!(module, C_Logout, keeper), CKR_OK);
            let end = Instant::now() + Duration::from_millis(1);
            while Instant::now() < end {
                let (mut data, mut out, mut length) = ([7; 16], [0; 64], 64);
                let code =
                    call!(module, C_Sign, session, data.as_mut_ptr(), 16, out.as_mut_ptr(), &mut length);
                if code == CKR_OK {
                    over.store(true, Ordering::Relaxed);
                }
                assert_eq!(code, CKR_OPERATION_NOT_INITIALIZED, "round {round}");
            }
        }
        over.store(true, Ordering::Relaxed);
    });
}

/// Creates a FIFO at the log file's path and fills it. Returns its read end.
fn create_full_fifo(path: &Path) -> File {
    let name = std::ffi::CString::new(path.to_str().expect("path")).expect("path");
    // SAFETY: `name` is a valid NUL-terminated string.
    assert_eq!(unsafe { libc::mkfifo(name.as_ptr(), 0o600) }, 0);
    let reader = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path).expect("reader");
    let mut writer =
        OpenOptions::new().write(true).custom_flags(libc::O_NONBLOCK).open(path).expect("writer");
    while writer.write(&[b'\n'; 4096]).is_ok() {}
    while writer.write(b"\n").is_ok() {}
    reader
}

/// Returns whether C_Initialize succeeds in a forked child without hanging.
fn can_initialize_in_child(exclusive: &ExclusiveFixture) -> bool {
    ForkedChild::start(|| exclusive.module.initialize(&exclusive.config).is_ok()).wait_for_success()
}

/// Forks while another thread is blocked writing a log line. C_Initialize in the child must not wait for that write.
#[test]
fn forked_child_does_not_block_on_the_parents_log() {
    let exclusive = ExclusiveFixture::with_token();
    let module = &exclusive.module;
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    let pipe = exclusive.config.with_extension("pipe");
    let text = std::fs::read_to_string(&exclusive.config).expect("configuration");
    std::fs::write(&exclusive.config, format!("log = \"{}\"\nlog_level = \"trace\"\n{text}", pipe.display()))
        .expect("configuration");
    let reader = create_full_fifo(&pipe);
    module.initialize(&exclusive.config).expect("C_Initialize");
    let session = module.session(RW).expect("session");
    std::thread::scope(|scope| {
        let wrong = scope.spawn(|| module.login(session, CKU_USER, b"wrong-pin"));
        let failed = || {
            let mut info = CK_TOKEN_INFO::default();
            assert_eq!(call!(module, C_GetTokenInfo, 0, &mut info), CKR_OK);
            info.flags & CKF_USER_PIN_COUNT_LOW != 0
        };
        let end = Instant::now() + Duration::from_secs(20);
        while !failed() && Instant::now() < end {
            std::thread::yield_now();
        }
        // Wait for the login thread to reach its log write, which comes shortly after it counts the failed login.
        std::thread::sleep(Duration::from_millis(100));
        assert!(!wrong.is_finished(), "writing the log line should have blocked");
        let begins = can_initialize_in_child(&exclusive);
        // Drain the pipe, so that the parent can write its log line.
        let mut emptied = reader;
        let _ = std::io::Read::read(&mut emptied, &mut [0; 1 << 16]);
        assert_eq!(wrong.join().expect("login"), Err(CKR_PIN_INCORRECT));
        assert!(begins, "the child's C_Initialize");
        drop(emptied);
    });
}

/// Forks while other threads contend for the module's locks. No child process may deadlock on an inherited lock.
#[test]
fn forked_child_does_not_deadlock_on_contended_locks() {
    let exclusive = ExclusiveFixture::with_token();
    let module = &exclusive.module;
    let done = AtomicBool::new(false);
    let stuck = std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    let session = module.session(RW).expect("session");
                    assert_eq!(call!(module, C_CloseSession, session), CKR_OK);
                }
            });
        }
        let stuck = (0..100).filter(|_| !can_initialize_in_child(&exclusive)).count();
        done.store(true, Ordering::Relaxed);
        stuck
    });
    assert_eq!(stuck, 0);
}

/// Moves the token's files away after a fork, which makes the module reopen them. New operations must fail, but an
/// active one continues. Once the files are back, `key suspend` must stop the active operation too.
#[test]
fn active_operation_continues_while_token_files_are_missing() {
    let exclusive = ExclusiveFixture::with_token();
    let (module, session, other) =
        (&exclusive.module, exclusive.module.user(), exclusive.module.session(RW).expect("session"));
    let own = [yes(CKA_TOKEN), bytes(CKA_LABEL, b"mac"), number(CKA_VALUE_LEN, 32)];
    let key = module.generate(session, CKM_AES_KEY_GEN, &own).expect("key");
    let begin = |session| {
        let mut cmac = CK_MECHANISM { mechanism: CKM_AES_CMAC, pParameter: null_mut(), ulParameterLen: 0 };
        call!(module, C_SignInit, session, &mut cmac, key)
    };
    let part = || call!(module, C_SignUpdate, session, [7; 16].as_mut_ptr(), 16);
    assert_eq!((begin(session), part()), (CKR_OK, CKR_OK));
    assert!(ForkedChild::start(|| true).wait_for_success());
    let names = ["token.db", "token.db-wal", "token.db-shm"];
    let away = exclusive.directory().join("away");
    std::fs::create_dir(&away).expect("creating the directory");
    for name in names {
        std::fs::rename(exclusive.directory().join(name), away.join(name)).expect(name);
    }
    let until = Instant::now() + Duration::from_secs(20);
    while begin(other) == CKR_OK {
        assert!(Instant::now() < until, "timed out waiting for the module to notice the missing files");
        assert_eq!(call!(module, C_SignInit, other, null_mut(), 0), CKR_OK);
    }
    for _ in 0..100 {
        assert_eq!(part(), CKR_OK);
    }
    for name in names {
        std::fs::rename(away.join(name), exclusive.directory().join(name)).expect(name);
    }
    cli::command(&exclusive.config, &["key", "suspend", "mac"]).user_password(PIN).expect_success();
    let refusal = std::iter::repeat_with(part).find(|code| *code != CKR_OK || Instant::now() > until);
    assert_eq!(refusal, Some(CKR_KEY_FUNCTION_NOT_PERMITTED));
}

/// GnuTLS before 3.8 (p11tool, and Knot DNS on Debian 12) passes the signing mechanism CKM_EDDSA to generate Ed25519
/// keys.
#[test]
fn gnutls_makes_ed25519_keys_with_ckm_eddsa() {
    let exclusive = ExclusiveFixture::with_token();
    let module = &exclusive.module;
    let session = module.user();
    let mut info = CK_MECHANISM_INFO::default();
    assert_eq!(call!(module, C_GetMechanismInfo, 0, CKM_EDDSA, &mut info), CKR_OK);
    assert_eq!(info.flags & CKF_GENERATE_KEY_PAIR, CKF_GENERATE_KEY_PAIR);
    let public = [bytes(CKA_EC_PARAMS, pkcs11_tests::keys::ED25519)];
    let pair = module.generate_pair(session, CKM_EDDSA, &public, &[]).expect("pair");
    let (mut data, mut signature, mut length) = (*b"data", [0; 64], 64);
    let mut eddsa = CK_MECHANISM { mechanism: CKM_EDDSA, pParameter: null_mut(), ulParameterLen: 0 };
    assert_eq!(call!(module, C_SignInit, session, &mut eddsa, pair.private), CKR_OK);
    let code = call!(module, C_Sign, session, data.as_mut_ptr(), 4, signature.as_mut_ptr(), &mut length);
    assert_eq!((code, length), (CKR_OK, 64));
    assert_eq!(call!(module, C_VerifyInit, session, &mut eddsa, pair.public), CKR_OK);
    assert_eq!(call!(module, C_Verify, session, data.as_mut_ptr(), 4, signature.as_mut_ptr(), 64), CKR_OK);
    let p256 = [bytes(CKA_EC_PARAMS, pkcs11_tests::keys::P256)];
    assert!(module.generate_pair(session, CKM_EDDSA, &p256, &[]).is_err());
}
