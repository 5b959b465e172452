//! Large backups and slow readers.

use super::{backup_status, count_files, generate_recovery_key};
use cryptoki_sys::*;
use pkcs11_tests::cli::{RunCommand, assert_contains, combined_output};
use pkcs11_tests::keys::{bytes, number, yes};
use pkcs11_tests::network::load_client_module;
use pkcs11_tests::officer::{AdministeredToken, Machine};
use pkcs11_tests::targets::resource_usage_of;
use pkcs11_tests::wait::wait_until;
use pkcs11_tests::{call, check};
use std::io::{Read, Write, copy};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::{Child, Stdio};

/// Adds this many MiB to the token.
fn grow(token: &AdministeredToken, mebibytes: usize) {
    let module = load_client_module(&token.local.config);
    let session = module.user();
    let object =
        [number(CKA_CLASS, CKO_DATA), yes(CKA_TOKEN), yes(CKA_PRIVATE), bytes(CKA_VALUE, &vec![7; 1 << 19])];
    for _ in 0..2 * mebibytes {
        module.create(session, &object).expect("an object");
    }
    check(call!(module, C_Finalize, std::ptr::null_mut())).expect("C_Finalize");
}

/// Downloads a backup, and returns the peak memory of the command and of the service, in MiB.
fn measure_peak_memory(token: &AdministeredToken, recipient: &str, name: &str) -> [f64; 2] {
    // The command's output goes to a full socket, so the process still exists when it has done its work.
    let (mut output, mut full) = UnixStream::pair().expect("a socket pair");
    full.set_nonblocking(true).expect("a flag");
    while full.write(&[0; 4096]).is_ok() {}
    full.set_nonblocking(false).expect("a flag");
    let create = ["backup", "create", "--recipient", recipient, "--out", name];
    let mut running = token.desk.command(&create).stdout(OwnedFd::from(full)).spawn().expect("strongroom");
    wait_until("the backup is stored", || {
        token.desk.path(name).exists() || running.try_wait().expect("a status").is_some()
    });
    let peaks = [running.id(), token.host.service().pid()]
        .map(|pid| resource_usage_of(pid).expect("a process").memory);
    copy(&mut output, &mut std::io::sink()).expect("the output");
    assert!(running.wait().expect("a status").success());
    peaks
}

#[test]
fn memory_does_not_grow_with_the_backup() {
    let token = AdministeredToken::start();
    let recipient = generate_recovery_key(&token.desk);
    grow(&token, 2);
    let small = measure_peak_memory(&token, &recipient, "small");
    grow(&token, 32);
    let large = measure_peak_memory(&token, &recipient, "large");
    assert!(token.desk.path("large").metadata().expect("the backup").len() > 34 << 20);
    println!("peak MiB of command and service: {small:?} for 2 MiB, {large:?} for 34 MiB");
    assert!(large[0] - small[0] < 8.0 && large[1] - small[1] < 8.0, "{small:?} grew to {large:?}");
}

/// A `backup create` at the host's Unix socket, behind a proxy that has stopped reading in the middle of the backup.
struct StalledDownload {
    command: Child,
    client: UnixStream,
    service: UnixStream,
}

impl StalledDownload {
    /// Starts a download into the folder `safe` of the host's directory.
    fn start(token: &AdministeredToken, name: &str, recipient: &str) -> StalledDownload {
        let (socket, proxy) = (token.local.path(&token.host.address), token.local.path(name));
        let listener = UnixListener::bind(&proxy).expect("a socket");
        let config = proxy.with_extension("toml");
        std::fs::write(&config, format!("[[slot]]\nservice = \"unix:{}\"\n", proxy.display()))
            .expect("a configuration");
        let mut command =
            Machine::at(&config).command(&["backup", "create", "--recipient", recipient, "--folder", "safe"]);
        let command = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("strongroom");
        listener.set_nonblocking(true).expect("a flag");
        let (mut client, _) =
            pkcs11_tests::wait::poll_until_some("the command connects", || listener.accept().ok());
        let service = UnixStream::connect(socket).expect("the service");
        let mut ends = [&client, &service].map(|end| end.try_clone().expect("a descriptor"));
        std::thread::spawn(move || {
            let [from, to] = &mut ends;
            let _ = forward(from, to, u64::MAX);
            to.shutdown(Shutdown::Both)
        });
        assert_eq!(forward(&service, &mut client, 1 << 19).expect("half a MiB"), 1 << 19);
        StalledDownload { command, client, service }
    }

    /// Lets the data flow again. Returns the command's output as `Ok` if it succeeds, and otherwise as `Err`.
    fn resume(self) -> Result<String, String> {
        let StalledDownload { command, mut client, service } = self;
        std::thread::spawn(move || {
            let _ = forward(&service, &mut client, u64::MAX);
            client.shutdown(Shutdown::Both)
        });
        let output = command.wait_with_output().expect("strongroom");
        if output.status.success() { Ok(combined_output(&output)) } else { Err(combined_output(&output)) }
    }
}

fn forward(from: &UnixStream, to: &mut UnixStream, limit: u64) -> std::io::Result<u64> {
    copy(&mut from.take(limit), to)
}

#[test]
fn stalled_reader_holds_nothing_and_an_interrupted_one_keeps_nothing() {
    let token = AdministeredToken::start();
    let (recipient, safe) = (generate_recovery_key(&token.local), token.local.path("safe"));
    grow(&token, 4);

    let mut killed = StalledDownload::start(&token, "killed", &recipient);
    killed.command.kill().expect("kill");
    killed.resume().expect_err("a killed command");
    let cut = StalledDownload::start(&token, "cut", &recipient);
    cut.service.shutdown(Shutdown::Both).expect("shutdown");
    assert_contains(&cut.resume().expect_err("a broken connection"), "No backup file was created");
    let logged_out = StalledDownload::start(&token, "logged-out", &recipient);
    token.host.run_serve_command(&["logout", "so"]);
    logged_out.resume().expect_err("an ended login");
    assert_eq!(count_files(&safe), 0);
    assert_contains(&backup_status(&token), "none in");
    // Each of them has received the token's secrets.
    assert_eq!(token.local.audit_events("backup").len(), 3);

    let stalled = StalledDownload::start(&token, "stalled", &recipient);
    token.desk.run(&["user", "create", "alice"]);
    token.desk.command(&["backup", "create", "--recipient", &recipient]).expect_success();
    // SQLite can empty its WAL only if no reader has an older snapshot.
    let file = rusqlite::Connection::open(token.local.path("token.db")).expect("the token's file");
    let is_blocked = || file.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get::<_, bool>(0));
    wait_until("the WAL is empty", || is_blocked() == Ok(false));
    let output = stalled.resume().expect("a complete backup");
    let name = output.lines().next().expect("a file name");
    let contents = token.local.run_for_json(&["backup", "verify", name, "--recovery-key", "recovery.key"]);
    assert_eq!((&contents["users"], &contents["other_objects"]), (&1.into(), &8.into()));
}
