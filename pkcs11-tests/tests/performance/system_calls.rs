//! Ceilings for the system calls of a program that opens the token file. They decide the time of its shortest calls.

use cryptoki_sys::*;
use pkcs11_tests::cli::RunCommand;
use pkcs11_tests::keys::{bytes, number, yes};
use pkcs11_tests::system_calls::SystemCallLog;
use pkcs11_tests::{PIN, call, fixture, role};
use std::process::Command;

const ROUNDS: usize = 200;
/// For each round: the checks of a descriptor, and all other system calls. A program that has written has five descriptors.
const CEILINGS: [(&str, usize, usize); 3] =
    [("read an attribute", 3, 0), ("find a label", 5, 2), ("log out and in", 6, 16)];

#[test]
#[ignore = "the role that is counted"]
fn work() {
    let (module, session, label) = (&fixture().module, fixture().session, [bytes(CKA_LABEL, b"key")]);
    let template = [number(CKA_VALUE_LEN, 32), yes(CKA_TOKEN), label[0].clone()];
    let key = module.generate(session, CKM_AES_KEY_GEN, &template).expect("a key");
    let repeat = |round: &dyn Fn()| {
        (0..ROUNDS).for_each(|_| round());
        // This call separates the rows in the log.
        let _ = std::env::set_current_dir(".");
    };
    repeat(&|| {});
    repeat(&|| {
        let mut attribute = CK_ATTRIBUTE { type_: CKA_LABEL, ..CK_ATTRIBUTE::default() };
        assert_eq!(call!(module, C_GetAttributeValue, session, key, &mut attribute, 1), CKR_OK);
    });
    repeat(&|| assert_eq!(module.find(session, &label), Ok(vec![key])));
    repeat(&|| {
        assert_eq!((call!(module, C_Logout, session), module.login(session, CKU_USER, PIN)), (CKR_OK, Ok(())))
    });
}

#[test]
fn descriptors_are_checked_once_for_each_call() {
    let directory = tempfile::tempdir().expect("a directory");
    let log = SystemCallLog::new(directory.path(), &std::env::current_exe().expect("this program"));
    Command::new("sh").arg(&log.program).args(role::arguments("work")).expect_success();
    let calls = log.calls();
    let rows: Vec<_> = calls.split(|call| call == "chdir").skip(1).collect();
    assert_eq!(rows.len(), CEILINGS.len() + 1);
    for (calls, (work, max_checks, max_others)) in rows.iter().zip(CEILINGS) {
        // Every 25 ms, a call also looks for a deleted WAL. The machine's load decides how many calls do.
        let count = |wanted: fn(&str) -> bool| calls.iter().filter(|call| wanted(call)).count() / ROUNDS;
        let (checks, others) =
            (count(|call| call == "lseek"), count(|call| !["lseek", "statx"].contains(&call)));
        println!("{work}: {checks} checks, {others} other system calls");
        assert!((1..=max_checks).contains(&checks) && others <= max_others, "{work}: {checks} and {others}");
    }
}
