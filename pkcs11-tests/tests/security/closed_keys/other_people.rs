//! What an officer or another user controls decides nothing for a closed key's approvers.

use super::{Office, TWO};
use pkcs11_tests::approvers::Approvers;
use pkcs11_tests::cli::{RunCommand, assert_contains, combined_output, words};
use pkcs11_tests::network::{Host, enroll};
use pkcs11_tests::officer::Machine;

#[test]
fn approvers_accept_each_key_file_that_an_officer_has_put_behind_a_name() {
    let office = Office::with_root();
    let substitutes = Approvers::generate(&["alice", "bob"]);
    for name in TWO {
        office.local.run(&["approver", "replace", name, "--public-key", substitutes.public_key(name)]);
    }
    let change = words("key set-approvers root --approvers alice,bob,carol --needs 2 --yes");
    let command = || office.approvers.command(&office.local, &["bob", "carol"], &change);
    let accepted = substitutes.accepting_everybody();
    for incomplete in [&[][..], &accepted[..2], &office.approvers.accepting_everybody()] {
        let refusal = command().args(incomplete).expect_failure();
        assert_contains(&refusal, "you have not accepted them");
        assert_contains(&refusal, "YOUR OWN KEY FILE");
        assert_contains(&refusal, "removed or replaced your key file");
    }
    substitutes.command(&office.local, TWO, &words("key open root -- true")).expect_failure();

    command().args(&accepted).expect_success();
    let open = [&["key", "open", "root"], &accepted[..2], &["--", "true"]].concat();
    let opened = combined_output(&substitutes.command(&office.local, TWO, &open).run());
    assert_contains(&opened, "--accept-approver");
    substitutes.command(&office.local, TWO, &words("key open root -- true")).expect_success();
}

#[test]
fn a_script_sends_no_share_for_a_key_that_has_taken_another_name() {
    let office = Office::with_root();
    office.approvers.run_approved(&office.local, TWO, &words("key rotate root"));
    office.approvers.run_approved(&office.local, TWO, &words("key rotate root --finish"));
    for name in ["root", "root.v1"] {
        office.while_open(TWO, name, &["--version"]).expect_success();
    }
    let id = office.info("root")["id"].as_str().expect("an id").to_owned();
    let rename = ["key", "set-attribute", &id, "--name", "label", "--value", "other"];
    office.approvers.run_approved(&office.local, TWO, &rename);
    assert_contains(&office.while_open(TWO, "other", &["--version"]).expect_failure(), "created as other");
    let hash = office.info("other")["public_key_sha256"].as_str().expect("a hash").to_owned();
    let open = ["key", "open", "other", "--expect-key", &hash, "--", "true"];
    office.approvers.command(&office.local, TWO, &open).expect_success();
}

#[test]
fn an_opening_ends_with_its_approver_its_requester_or_its_client() {
    let office = Office::with_root();
    let host = Host::start(&office.local.config);
    let client = Machine::at(&enroll(&[&host], "desk", &[]));
    let sign = words("crypto sign root --data text");
    for revocations in [&["user lock user", "user unlock user"][..], &["approver remove carol"]] {
        office.approvers.open_key(&client, &["alice", "carol"], &["root"]);
        client.run(&sign);
        revocations.iter().for_each(|line| drop(office.local.run(&words(line))));
        assert_contains(&client.run_expecting_failure(&sign), "key open");
    }

    office.approvers.open_key(&client, TWO, &["root"]);
    office.local.run(&words("approver remove dave"));
    client.run(&sign);
    let config = std::fs::read_to_string(&office.local.config).expect("the configuration");
    std::fs::write(&office.local.config, format!("{config}\n[service]\nsocket = {:?}\n", host.socket()))
        .expect("a socket");
    assert_contains(&combined_output(&office.local.command(&["doctor"]).run()), "is open for");
    office.local.run(&words("client revoke desk"));
    pkcs11_tests::wait::wait_until("the third opening's end", || {
        office.local.run(&words("audit list --event key-closed")).matches("revoked").count() == 3
    });
}

#[test]
fn a_readmission_does_not_cover_later_removals() {
    let office = Office::with_root();
    let id = office.info("root")["id"].as_str().expect("an id").to_owned();
    office.local.run(&words("approver remove alice"));
    office.local.run(&["emergency", "readmit", &id, "--confirm", &id]);
    office.local.run(&words("approver remove carol"));
    office.while_open(&["bob", "carol"], "root", &["--version"]).expect_failure();
    office.assert_signs_only_while_open(TWO, "root");
}

#[test]
fn an_older_row_revives_no_spent_approval() {
    let office = Office::with_root();
    let rotate = words("key rotate root --retire-now");
    office.add_user("erin");
    let share = words("key share root erin");
    let id = pkcs11_tests::approvers::request(&office.local, &share);
    office.approvers.approve(&office.local, &id, TWO);
    let file = rusqlite::Connection::open(office.local.path("token.db")).expect("the token file");
    let row: Vec<u8> = file
        .query_row("SELECT value FROM meta WHERE name = 'requests'", [], |row| row.get(0))
        .expect("the row");
    office.local.run(&share);
    office.local.run(&words("key unshare root erin"));

    file.execute("UPDATE meta SET value = ? WHERE name = 'requests'", [row]).expect("an edit");
    office.assert_needs_approval(&share);
    office.approvers.run_approved(&office.local, TWO, &rotate);
}

#[test]
fn another_user_chooses_neither_the_issuer_nor_the_exported_certificate() {
    let office = Office::new();
    let run = |line: &str| office.local.run(&words(line));
    office.add_user("web");
    run("key create ca --user user");
    run("key export ca --out ca.pub --user user");
    std::fs::write(office.local.path("ca.ext"), "basicConstraints=CA:true\nkeyUsage=keyCertSign\n")
        .expect("a file");
    office.openssl("req -new -newkey ed25519 -nodes -keyout any.key -subj /CN=leaf -out leaf.csr");
    office.openssl("x509 -new -subj /CN=Planted -key any.key -force_pubkey ca.pub -days 9000 -extfile ca.ext -out false.pem");
    run("certificate import false.pem --label ca --user web");
    let sign = "certificate sign ca leaf.csr --out leaf.pem --user user";
    assert_contains(&office.local.run_expecting_failure(&words(sign)), "from you or its owner");

    run("certificate self-sign ca --ca --subject CN=Root --out root.pem --user user");
    run("certificate import root.pem --label genuine --user user");
    assert_contains(&run(sign), "issuer       CN=Root");
    office.openssl("verify -CAfile root.pem leaf.pem");
    let genuine = std::fs::read_to_string(office.local.path("root.pem")).expect("the root");
    assert_eq!(run("certificate export ca --user user"), genuine);
}
