//! Tests the option `service_account`: a client sends nothing to a service that runs under a different OS account.

use cryptoki_sys::*;
use pkcs11_tests::cli;
use pkcs11_tests::native::{Call, GREETING_LENGTH, encode_response, start_mock_service};
use pkcs11_tests::{Module, RW, call};
use std::path::Path;
use std::process::Command;
use std::ptr::null_mut;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Returns the UID and name of a non-root OS account for the mock service. This is the current account, or UID 65534 if
/// the test runs as root.
fn choose_non_root_account() -> (u32, String) {
    // SAFETY: `geteuid` has no preconditions.
    let own = unsafe { libc::geteuid() };
    let number = if own == 0 { 65534 } else { own };
    let name = Command::new("id").args(["-un", &number.to_string()]).output().expect("id").stdout;
    (number, String::from_utf8(name).expect("a name").trim().to_owned())
}

/// Starts a mock service under this account, and returns a counter of the messages that it receives.
fn start_service_as(socket: &Path, account: u32) -> Arc<AtomicUsize> {
    let (socket, message_count) = (socket.to_owned(), Arc::new(AtomicUsize::new(0)));
    let counted = Arc::clone(&message_count);
    let started = std::thread::spawn(move || {
        // SAFETY: the raw system call changes the UID of this thread only, and of the threads that it starts later.
        let changed = unsafe { libc::syscall(libc::SYS_setresuid, account, account, account) };
        assert_eq!(changed, 0);
        start_mock_service(&socket, move |message| {
            counted.fetch_add(1, Ordering::Relaxed);
            match message.len() {
                GREETING_LENGTH => vec![0x81; GREETING_LENGTH],
                _ => encode_response(CKR_OK, &[(Call::read(message).words[4], vec![7; 8])]),
            }
        });
    });
    started.join().expect("a service");
    message_count
}

/// Initialises the module with this configuration. Returns whether a token is present, and the result of
/// `C_OpenSession`.
fn probe_slot(module: &Module, config: &Path) -> (bool, CK_RV) {
    module.initialize(config).expect("C_Initialize");
    let mut info = CK_SLOT_INFO::default();
    assert_eq!(call!(module, C_GetSlotInfo, 0, &mut info), CKR_OK);
    let opened = module.session(RW).err().unwrap_or(CKR_OK);
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    (info.flags & CKF_TOKEN_PRESENT != 0, opened)
}

/// Threat model, "The service": write access to the socket's directory
#[test]
fn only_the_configured_service_account_is_trusted() {
    let directory = tempfile::tempdir().expect("a directory");
    std::fs::set_permissions(directory.path(), std::os::unix::fs::PermissionsExt::from_mode(0o777))
        .expect("a mode");
    let [socket, config, log] = ["socket", "config.toml", "log"].map(|name| directory.path().join(name));
    let ((number, name), module) = (choose_non_root_account(), Module::load());
    let message_count = start_service_as(&socket, number);
    let configure = |account: &str| {
        let text = format!(
            "log = {log:?}\n[[slot]]\nservice = \"unix:{}\"\nservice_account = \"{account}\"\n",
            socket.display()
        );
        std::fs::write(&config, text).expect("configuration");
    };
    for other in ["root", "1", "no-such-account"] {
        configure(other);
        assert_eq!(probe_slot(&module, &config), (false, CKR_TOKEN_NOT_PRESENT), "{other}");
        let reason = format!("the socket's listener runs as UID {number}, but service_account is {other:?}");
        assert!(std::fs::read_to_string(&log).expect("a log").contains(&reason), "{other}");
        for args in [&["doctor"][..], &["key", "list"]] {
            let output = cli::program().arg("--config").arg(&config).args(args).output().expect("command");
            let output = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).replace('\n', " ");
            assert!(output.contains("is not trusted") && output.contains(&reason), "{args:?}: {output}");
        }
    }
    assert_eq!(message_count.load(Ordering::Relaxed), 0, "the client sent data to an untrusted service");
    for right in [name, number.to_string()] {
        configure(&right);
        assert_eq!(probe_slot(&module, &config), (true, CKR_OK), "{right}");
    }
}

/// With socket activation, systemd opens the socket as root.
#[test]
#[ignore = "needs root"]
fn as_root_a_listener_is_always_trusted() {
    let directory = tempfile::tempdir().expect("a directory");
    let [socket, config] = ["socket", "config.toml"].map(|name| directory.path().join(name));
    start_service_as(&socket, 0);
    let text =
        format!("[[slot]]\nservice = \"unix:{}\"\nservice_account = \"no-such-account\"\n", socket.display());
    std::fs::write(&config, text).expect("configuration");
    assert_eq!(probe_slot(&Module::load(), &config), (true, CKR_OK));
}
