//! Tests changes that meet another writer of the token's file.

use cryptoki_sys::*;
use pkcs11_tests::call;
use pkcs11_tests::cli::{RunCommand, assert_contains, combined_output, words};
use pkcs11_tests::keys::{SUSPENDED, bytes, number, set, yes};
use pkcs11_tests::network::load_client_module;
use pkcs11_tests::officer::{AdministeredToken, Machine};
use std::time::{Duration, Instant, SystemTime};

#[track_caller]
fn assert_takes_ten_seconds<T: std::fmt::Debug>(what: &str, change: impl FnOnce() -> T) -> T {
    let start = Instant::now();
    let result = change();
    let seconds = start.elapsed().as_secs_f64();
    assert!((9.9..18.0).contains(&seconds), "{what}: {seconds} s: {result:?}");
    result
}

fn check_command_times_out(machine: &Machine, line: &str) {
    let output = assert_takes_ten_seconds(line, || machine.run_expecting_failure(&words(line)));
    assert_contains(&output, "CKR_FUNCTION_FAILED");
}

/// They run at the same time, so the service's threads also queue behind each other.
#[test]
fn commands_and_calls_wait_ten_seconds_in_all_for_a_stuck_writer() {
    let token = AdministeredToken::start();
    token.local.run(&words("key create k"));
    token.local.run(&words("user create other"));
    let (socket, local) = (token.socket_client(), &token.local);
    let module = load_client_module(&socket.config);
    let session = module.user();
    let key = module.find(session, &[number(CKA_CLASS, CKO_PRIVATE_KEY), bytes(CKA_LABEL, b"k")]);
    let key = key.expect("a search")[0];

    let writer = rusqlite::Connection::open(local.path("token.db")).expect("the token's file");
    writer.execute_batch("BEGIN IMMEDIATE").expect("the write lock");
    std::thread::scope(|scope| {
        for line in ["key suspend k", "key rotate k", "key create another", "user lock other"] {
            scope.spawn(move || check_command_times_out(local, line));
            scope.spawn(|| check_command_times_out(&socket, line));
        }
        // The writer's last sign of life comes when the commands are already waiting.
        scope.spawn(|| {
            std::thread::sleep(Duration::from_secs(2));
            let wal = std::fs::File::open(local.path("token.db-wal")).expect("the WAL");
            wal.set_modified(SystemTime::now()).expect("a new time");
        });
        let suspended =
            assert_takes_ten_seconds("a suspension", || set(&module, session, key, SUSPENDED, &[1]));
        assert_eq!(suspended, CKR_FUNCTION_FAILED);
    });
    // The next call has ten seconds of its own.
    let destroyed = assert_takes_ten_seconds("a deletion", || module.destroy(session, key));
    assert_eq!(destroyed, Err(CKR_FUNCTION_FAILED));
    drop(writer);
    assert_eq!(module.destroy(session, key), Ok(()));
    assert_eq!(call!(module, C_Finalize, std::ptr::null_mut()), CKR_OK);
}

#[test]
fn a_thread_that_retries_does_not_prolong_the_wait_of_those_that_have_queued() {
    let token = AdministeredToken::start();
    let module = load_client_module(&token.socket_client().config);
    module.user();
    let sessions = [(); 4].map(|()| module.session(pkcs11_tests::RW).expect("a session"));
    let writer = rusqlite::Connection::open(token.local.path("token.db")).expect("the token's file");
    writer.execute_batch("BEGIN IMMEDIATE").expect("the write lock");
    std::thread::scope(|scope| {
        for (position, session) in (0..).zip(sessions) {
            let module = &module;
            scope.spawn(move || {
                std::thread::sleep(Duration::from_millis(300) * position);
                for _ in 0..2 {
                    let create = || module.create(session, &[number(CKA_CLASS, CKO_DATA), yes(CKA_TOKEN)]);
                    assert_eq!(assert_takes_ten_seconds("a creation", create), Err(CKR_FUNCTION_FAILED));
                }
            });
        }
    });
    drop(writer);
    assert_eq!(call!(module, C_Finalize, std::ptr::null_mut()), CKR_OK);
}

#[test]
fn command_that_succeeds_after_a_conflict_prints_no_error() {
    let token = AdministeredToken::start();
    token.local.run(&words("key create k"));
    let change_repeatedly = |machine: &Machine, year: u32| {
        for day in 11..=25 {
            let output =
                machine.command(&words(&format!("key set-validity k --until {year}-01-{day}"))).run();
            let text = combined_output(&output);
            assert!(output.status.success() && !text.contains("CKR_"), "{text}");
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(|| change_repeatedly(&token.local, 2131));
        scope.spawn(|| change_repeatedly(&token.local, 2132));
        change_repeatedly(&token.socket_client(), 2133);
    });
}
