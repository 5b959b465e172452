//! Whoever can write to the token file gives a record another id. `src/store/tests/disguised_changes.rs` has more ways.

use pkcs11_tests::approvers::Approvers;
use pkcs11_tests::cheap_config;
use pkcs11_tests::officer::Machine;

#[test]
fn hidden_approvers_or_metadata_are_reported_as_tampering() {
    for record in ["id = CAST('approverregistry' AS BLOB)", "kind = 1"] {
        let (_directory, config) = cheap_config();
        let local = Machine::at(&config);
        local.run(&["init"]);
        Approvers::with_two_of_three_quorum(&local);
        let file = rusqlite::Connection::open(local.path("token.db")).expect("the token file");
        assert_eq!(file.execute(&format!("UPDATE records SET id = zeroblob(16) WHERE {record}"), []), Ok(1));
        let message = local.run_expecting_failure(&["user", "create", "web"]);
        assert!(message.contains("were altered") && !message.contains("in sync"), "{record}: {message}");
    }
}
