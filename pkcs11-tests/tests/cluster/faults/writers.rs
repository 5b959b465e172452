//! Applications that write keys on host A during the cluster fault tests: twenty parallel processes, a process that
//! forks, and a process that is killed or finds the disk full at a chosen file operation.

use crate::support::{A, C, Pkcs11Client, TestCluster};
use cryptoki_sys::*;
use pkcs11_tests::role::{Role, serve_requests};
use pkcs11_tests::wait::poll_until_some;
use pkcs11_tests::{PIN, RW, Result, call, check, steps};
use std::ptr::null_mut;

const PROCESS_COUNT: usize = 20;
const PAIRS_PER_PROCESS: usize = 2;

/// Initialises the module in this process, and logs the default user in on host A.
fn initialize_and_log_in() -> (Pkcs11Client, CK_SESSION_HANDLE) {
    let programs = Pkcs11Client::load();
    assert_eq!(call!(programs.module, C_Initialize, null_mut()), CKR_OK);
    let session = programs.module.session(RW).expect("session");
    programs.module.login(session, CKU_USER, PIN).expect("login");
    (programs, session)
}

/// Subprocess entry point for a writer on host A. The requests `make LABEL` and `fork LABEL` generate key pairs, and
/// the response is the return code.
#[test]
#[ignore = "a role of the cluster's tests"]
fn role_writer() {
    let (programs, session) = initialize_and_log_in();
    let several = |label: &str| {
        let made: Result<Vec<()>> = (0..PAIRS_PER_PROCESS)
            .map(|n| programs.try_generate_pair(session, &format!("{label}-{n}")))
            .collect();
        made.err().unwrap_or(CKR_OK)
    };
    serve_requests(|word, label| {
        if word == "make" {
            return several(label).to_string();
        }
        // SAFETY: the child only generates keys through the module, which is fork-safe, and then exits.
        match unsafe { libc::fork() } {
            0 => {
                let code = several(&format!("{label}-child"));
                // SAFETY: exits this process without running the parent's exit handlers.
                unsafe { libc::_exit(i32::from(code != CKR_OK)) }
            }
            child => {
                let mine = several(&format!("{label}-parent"));
                let mut ended = 0;
                // SAFETY: waits for the child that was just forked.
                assert_eq!(unsafe { libc::waitpid(child, &mut ended, 0) }, child);
                if ended == 0 { mine.to_string() } else { format!("child:{ended}") }
            }
        }
    });
}

/// The main function of a subprocess that generates a key pair on host A under fault injection. The environment
/// variables `LABEL`, `MODE` and `STEP` give the key's label, the kind of fault, and the file operation that fails.
/// Prints `result`, the return code, and the number of file operations.
#[test]
#[ignore = "a role of the cluster's tests"]
fn role_struck() {
    let output = |name: &str| std::env::var(name).expect("the environment");
    let (programs, session) = initialize_and_log_in();
    steps::arm(&output("MODE"), output("STEP").parse().expect("a number"));
    let made = programs.try_generate_pair(session, &output("LABEL"));
    let steps = steps::disarm();
    println!("result {} {steps}", made.err().unwrap_or(CKR_OK));
    check(call!(programs.module, C_Finalize, null_mut())).expect("C_Finalize");
}

pub fn check_parallel_and_forking_writers(hosts: &mut TestCluster) {
    let mut roles: Vec<Role> =
        (0..PROCESS_COUNT).map(|_| Role::start(&hosts.config, "writers::role_writer")).collect();
    for (number, role) in roles.iter_mut().enumerate() {
        role.send(&format!("make process-{number}"));
    }
    for role in &mut roles {
        assert_eq!(role.read_response(), "0");
    }
    assert_eq!(roles[0].request("fork forked"), "0");
    roles.into_iter().for_each(Role::finish);
    let session_c = hosts.user(C);
    let labels = (0..PROCESS_COUNT).map(|number| format!("process-{number}"));
    for label in labels.chain(["forked-child".into(), "forked-parent".into()]) {
        for n in 0..PAIRS_PER_PROCESS {
            let label = format!("{label}-{n}");
            poll_until_some(&label, || hosts.find(session_c, &label).first().copied());
        }
    }
    assert_eq!(hosts.replicator_status(A).expect("a keeper")["connected"], true);
}
