//! Whoever can write to the token file hides a record, or puts older rows back.
//! `src/store/tests/disguised_changes.rs` has more ways.

use pkcs11_tests::approvers::Approvers;
use pkcs11_tests::cheap_config;
use pkcs11_tests::cli::{RunCommand, assert_contains, words};
use pkcs11_tests::network::{Host, enroll};
use pkcs11_tests::officer::Machine;
use rusqlite::Connection;

#[test]
fn hidden_approvers_or_metadata_are_reported_as_tampering() {
    for record in ["id = CAST('approverregistry' AS BLOB)", "kind = 1"] {
        let (_directory, config) = cheap_config();
        let local = Machine::at(&config);
        local.run(&["init"]);
        Approvers::with_two_of_three_quorum(&local);
        let file = Connection::open(local.path("token.db")).expect("the token file");
        assert_eq!(file.execute(&format!("UPDATE records SET id = zeroblob(16) WHERE {record}"), []), Ok(1));
        let message = local.run_expecting_failure(&["user", "create", "web"]);
        assert!(message.contains("was altered") && !message.contains("in sync"), "{record}: {message}");
    }
}

/// Adds to each bucket a row whose element makes the stored elements add up to the bucket's sum.
fn repair_sums(file: &Connection) {
    let mut sums = file.prepare("SELECT bucket, sum FROM digest").unwrap();
    let mut elements = file.prepare("SELECT element FROM records WHERE bucket = ?").unwrap();
    for row in sums.query_map([], |row| <(u16, [u8; 32])>::try_from(row)).unwrap() {
        let (bucket, mut rest) = row.unwrap();
        for element in elements.query_map([bucket], |row| row.get::<_, [u8; 32]>(0)).unwrap() {
            let mut borrow = false;
            for (byte, other) in rest.iter_mut().zip(element.unwrap()) {
                let difference = i16::from(*byte) - i16::from(other) - i16::from(borrow);
                borrow = difference < 0;
                *byte = difference.to_le_bytes()[0];
            }
        }
        if rest != [0; 32] {
            let id = [&bucket.to_be_bytes()[..], &[7; 14]].concat();
            let insert = "INSERT INTO records VALUES (3, ?1, 1, 1, ?1, ?1, 0, ?2, ?3, x'00')";
            file.execute(insert, (id, bucket, rest)).unwrap();
        }
    }
}

/// Threat model, "Tampering with the token file": nothing else
#[test]
fn older_rows_revive_no_key() {
    let withdrawals = ["suspend k", "unshare k bob", "delete k --yes", "set-validity k --until 2020-01-01"];
    // The restrictions of a rotated key are in the bucket of its first version.
    for (withdrawal, is_rotated) in withdrawals.into_iter().flat_map(|one| [(one, false), (one, true)]) {
        let (_directory, config) = cheap_config();
        let local = Machine::at(&config);
        for line in ["init", "user create bob", "key create k --share-with bob --user user"] {
            local.run(&words(line));
        }
        if is_rotated {
            local.run(&words("key rotate k --retire-now --user user"));
        }
        let host = Host::start(&config);
        let client = Machine::at(&enroll(&[&host], "web", &[]));
        let sign = words("crypto sign k --data text --user bob");
        client.run(&sign);

        let file = Connection::open(local.path("token.db")).unwrap();
        let tables = [("records", "kind = 3"), ("keys", "true"), ("terms", "true")];
        for (table, rows) in tables {
            file.execute(&format!("CREATE TEMP TABLE old_{table} AS SELECT * FROM {table} WHERE {rows}"), [])
                .unwrap();
        }
        local.run(&words(&format!("key {withdrawal} --user user")));
        for (table, rows) in tables {
            let put_back =
                format!("DELETE FROM {table} WHERE {rows}; INSERT INTO {table} SELECT * FROM old_{table}");
            file.execute_batch(&put_back).unwrap();
        }
        repair_sums(&file);
        assert_contains(&local.run_expecting_failure(&sign), "altered");
        client.run_expecting_failure(&sign);
    }
}

#[test]
fn an_officer_frees_the_keys_beside_a_damaged_record() {
    let (_directory, config) = cheap_config();
    let local = Machine::at(&config);
    let run = |line: &str| {
        local.command(&words(line)).env("STRONGROOM_BACKUP_PASSPHRASE", "a-long-passphrase").expect_success()
    };
    for line in ["init", "key create k", "backup create --out backup"] {
        run(line);
    }
    // The halves of a pair share a bucket.
    let public = local.run_for_json(&words("key info k --class public"));
    let id = public["id"].as_str().unwrap();
    let private = local.run_for_json(&words("key info k"))["id"].as_str().unwrap().to_owned();
    let discard = format!("emergency destroy-key {id} --damaged --confirm {id}");
    assert_contains(&local.run_expecting_failure(&words(&discard)), "nothing was changed");
    let file = Connection::open(local.path("token.db")).unwrap();
    assert_eq!(file.execute("UPDATE records SET body = x'00' WHERE id = unhex(?, '-')", [id]), Ok(1));

    let sign = &format!("crypto sign {private} --data text --out signature");
    run(sign);
    std::fs::remove_file(local.path("signature")).unwrap();
    // A file of an earlier release has no lists, so there the damage stops its whole bucket.
    file.execute_batch("DROP TABLE lists").unwrap();
    local.run_expecting_failure(&words(sign));
    assert_contains(&local.run_expecting_failure(&["verify"]), "emergency destroy-key");
    let restore = format!("backup restore backup --only-version {id}");
    for line in [&discard, sign, &restore, "verify", "crypto verify k --data text --signature-path signature"]
    {
        run(line);
    }
}
