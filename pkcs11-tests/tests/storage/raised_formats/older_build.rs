//! What a released build does with a token that uses two-person control.

use super::{CREATE_ROOT, Host, restore};
use cryptoki_sys::*;
use pkcs11_tests::cli::{RunCommand, assert_contains};
use pkcs11_tests::formats::{older_build, with_older_build};
use pkcs11_tests::{Module, RW, call};

#[test]
#[ignore = "needs TEST_OLDER_BUILD"]
fn older_build_works_with_approvers_and_refuses_a_raised_token() {
    let host = Host::new();
    let older = |line: &str| with_older_build(&host.command(line));
    let rules = host.rules("");
    for line in ["key create theirs", "verify", &host.backup_line("theirs"), &restore("theirs", "")] {
        older(line).expect_success();
    }
    assert_eq!(host.rules(""), rules);
    host.back_up("before");
    older("backup verify before --recovery-key recovery").expect_success();

    // This program has the file open while it is raised.
    let module = Module::load_from(&older_build("libstrongroom.so"));
    module.initialize(&host.cli.path("strongroom.toml")).expect("C_Initialize");
    let session = module.session(RW).expect("C_OpenSession");
    module.login(session, CKU_USER, b"battery-staple").expect("C_Login");
    host.json(CREATE_ROOT);
    let keys = host.cli.keys();
    let objects = module.find(session, &[]).expect("a search");
    assert!(!objects.is_empty());
    for object in objects {
        assert_ne!(call!(module, C_DestroyObject, session, object), CKR_OK);
    }
    assert_eq!(call!(module, C_Finalize, std::ptr::null_mut()), CKR_OK);
    assert_eq!(host.cli.keys(), keys);

    host.back_up("after");
    host.cli.write("empty.toml", "[[slot]]\npath = \"empty.db\"\n");
    for line in [
        "key list",
        "user delete user --destroy-objects",
        &restore("before", "--force"),
        &restore("after", "--config empty.toml"),
    ] {
        assert_contains(&older(line).expect_failure(), "newer");
    }
    assert_eq!(host.cli.keys(), keys);
}
