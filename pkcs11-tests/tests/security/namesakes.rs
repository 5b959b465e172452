//! Another user, `mal`, gives objects the names and public keys of the default user's. None decides anything for that user.

use pkcs11_tests::cheap_config;
use pkcs11_tests::cli::{RunCommand, assert_contains, words};
use pkcs11_tests::officer::Machine;
use serde_json::Value;
use std::process::Command;
use tempfile::TempDir;

/// The ways in which `mal` can put the key `k` before another user's eyes, besides storing its public key.
const HANDOVERS: [&str; 2] = ["key share k user", "key transfer k --to user"];

struct Token {
    directory: TempDir,
    local: Machine,
}

impl Token {
    fn new() -> Token {
        let (directory, config) = cheap_config();
        let local = Machine::at(&config);
        local.run(&["init"]);
        local.run(&words("user create mal"));
        Token { directory, local }
    }

    #[track_caller]
    fn owner(&self, line: &str) -> String {
        self.local.run(&words(&format!("{line} --user user")))
    }

    #[track_caller]
    fn refusal(&self, line: &str) -> String {
        self.local.run_expecting_failure(&words(&format!("{line} --user user")))
    }

    #[track_caller]
    fn other(&self, line: &str) {
        self.local.run(&words(&format!("{line} --user mal")));
    }

    #[track_caller]
    fn info(&self, key: &str) -> Value {
        self.local.run_for_json(&words(&format!("key info {key} --user user")))
    }

    #[track_caller]
    fn with_passphrase(&self, line: &str) {
        self.local
            .command(&words(line))
            .env("STRONGROOM_BACKUP_PASSPHRASE", "a-long-passphrase")
            .expect_success();
    }

    fn openssl(&self, line: &str) {
        Command::new("openssl").args(words(line)).current_dir(self.directory.path()).expect_success();
    }

    fn read(&self, file: &str) -> String {
        std::fs::read_to_string(self.local.path(file)).expect("a file")
    }

    /// Writes NAME.key, and its self-signed CA certificate NAME.pem.
    fn make_root(&self, name: &str, days: u32) {
        self.openssl(&format!("req -x509 -newkey ed25519 -nodes -keyout {name}.key -out {name}.pem -subj /CN={name} -days {days}"));
    }
}

#[test]
fn a_name_means_the_callers_own_key() {
    for handover in HANDOVERS {
        let token = Token::new();
        token.other("key create k");
        token.other("crypto sign k --data text --out forged");
        token.other(handover);
        token.owner("key create k");
        token.owner("crypto sign k --data text --out genuine");
        token.owner("crypto verify k --data text --signature-path genuine");
        token.refusal("crypto verify k --data text --signature-path forged");
        token.owner("key suspend k");
        let info = token.info("k");
        assert!(
            info["state"] == "suspended" && info["owner"] == "user" && info["given_by"].is_null(),
            "{info}"
        );
        assert_contains(&token.refusal("key delete k --yes"), "by mal");
    }
}

#[test]
fn a_label_does_not_take_over_an_id() {
    let token = Token::new();
    token.owner("key create mine --id 01");
    let id = token.info("mine")["id"].as_str().expect("an id").to_owned();
    for name in ["0x01", &id] {
        token.other(&format!("key create {name} --share-with user"));
        assert_eq!(token.info(name)["label"], "mine");
        token.owner(&format!("crypto sign {name} --data text --out signature"));
        token.owner("crypto verify mine --data text --signature-path signature");
        token.owner(&format!("crypto verify {name} --data text --signature-path signature"));
    }
}

#[test]
fn another_users_public_key_does_not_stand_in_for_a_missing_one() {
    let token = Token::new();
    token.owner("key create k --type RSA-2048");
    token.owner("key delete k --class public --yes");
    token.other("key create k --type RSA-2048");
    token.other("crypto sign k --data text --out forged");
    for line in ["crypto encrypt k --data text", "crypto verify k --data text --signature-path forged"] {
        assert_contains(&token.refusal(line), "has no public key");
    }
}

#[test]
fn a_transferred_key_counts_as_existing_only_once_it_is_adopted() {
    let token = Token::new();
    token.openssl("rand -out secret 32");
    let import = "key import secret secret --key-type aes --label k --skip-existing";
    token.other(import);
    token.other("key transfer k --to user");
    token.local.run(&words("user delete mal"));
    let lines = [import, "key create k --type AES-256 --skip-existing"];
    for line in lines {
        assert_contains(&token.refusal(line), "key transfer k --to user");
    }
    token.owner("key transfer k --to user");
    for line in lines {
        assert_contains(&token.owner(line), "already");
    }
}

#[test]
fn nobody_else_takes_the_label_of_a_pending_version() {
    let token = Token::new();
    token.owner("key create k");
    token.other("key create k.next --share-with user");
    token.owner("key rotate k");
    assert_eq!(token.info("k.next")["state"], "waits");
}

#[test]
fn another_users_copies_neither_name_nor_replace_what_is_imported() {
    let token = Token::new();
    token.make_root("ca", 900);
    token.openssl("pkey -in ca.key -pubout -out ca.pub");
    token.other("key import ca.pub --label planted --id 66");
    token.other("certificate import ca.pem --label planted");
    token.owner("key import ca.key --label ca");
    token.owner("certificate import ca.pem --label ca");
    assert_ne!(token.info("ca")["key_id"], token.info("planted --class public")["key_id"]);
    assert_eq!(token.info("ca --class public")["owner"], "user");
    token.local.run(&words("certificate delete planted --user mal"));
    assert_eq!(token.owner("certificate export ca"), token.read("ca.pem"));
}

#[test]
fn another_users_certificate_neither_extends_a_chain_nor_hides_an_expiry() {
    let token = Token::new();
    token.make_root("root", 5);
    token.make_root("rival", 900);
    token.openssl("req -x509 -newkey ed25519 -nodes -keyout leaf.key -out leaf.pem -subj /CN=leaf -CA root.pem -CAkey root.key -days 900");
    token.openssl("x509 -in root.pem -CA rival.pem -CAkey rival.key -days 900 -out cross.pem");
    token.openssl("x509 -in root.pem -key root.key -days 900 -out later.pem");
    for name in ["root", "leaf"] {
        token.owner(&format!("certificate import {name}.pem"));
    }
    for name in ["rival", "cross"] {
        token.other(&format!("certificate import {name}.pem --label {name}"));
    }
    assert_eq!(
        token.owner("certificate export leaf --chain"),
        token.read("leaf.pem") + &token.read("root.pem")
    );
    token.other("certificate import later.pem --label later --beside");
    assert_contains(&token.refusal("expiring"), "root");
    token.owner("certificate import later.pem");
    token.owner("expiring");
}

#[test]
fn a_certificate_is_ambiguous_if_several_users_have_a_key_of_its_name() {
    let token = Token::new();
    token.owner("key create root");
    token.other("key create root");
    token.other("certificate self-sign root --ca --subject CN=Planted --out planted.pem");
    token.other("certificate import planted.pem --label root");
    assert_contains(
        &token.local.run_expecting_failure(&words("certificate export root --user so")),
        "2 keys are named",
    );
}

#[test]
fn the_giver_of_a_key_does_not_supply_its_next_version() {
    let token = Token::new();
    for line in ["key create k", "key rotate k", "key transfer k --only --to user"] {
        token.other(line);
    }
    token.owner("key rotate k --retire-now");
    for line in ["key rotate k.next --retire-now", "key transfer k.next --to user"] {
        token.other(line);
    }
    token.owner("key rotate k");
    token.owner("key rotate k --finish");
    assert!(token.info("k")["given_by"].is_null());
}

#[test]
fn the_owner_of_another_version_does_not_resume_a_deleted_one() {
    assert_stays_suspended_after("key delete k --yes --user user");
    assert_stays_suspended_after("user delete user --destroy-objects");
}

fn assert_stays_suspended_after(deletion: &str) {
    let token = Token::new();
    for line in ["key create k", "key rotate k", "key transfer k.next --to mal"] {
        token.owner(line);
    }
    token.with_passphrase("backup create --out backup");
    token.owner("key suspend k");
    token.local.run(&words(deletion));
    token.other("key suspend k.next");
    token.other("key resume k.next");
    token.with_passphrase("backup restore backup --force");
    assert_eq!(token.info("k")["state"], "suspended");
}

#[test]
fn the_giver_of_a_version_does_not_resume_it_while_it_is_deleted() {
    let token = Token::new();
    token.local.run(&words("user create third"));
    for line in ["key create k", "key rotate k --retire-now", "key rotate k", "key transfer k.v1 --to third"]
    {
        token.other(line);
    }
    token.other("key suspend k");
    token.other("key transfer k --only --to user");
    token.with_passphrase("backup create --out backup");
    token.local.run(&words("user delete user --destroy-objects"));
    token.other("key resume k.next");
    token.with_passphrase("backup restore backup --force");
    assert_eq!(token.info("k")["state"], "suspended");
}

#[test]
fn the_recipient_of_a_version_does_not_resume_those_of_a_deleted_giver() {
    for last_change in ["key info k", "key rotate k --retire-now"] {
        let token = Token::new();
        for line in
            ["key create k", "key rotate k", "key suspend k", "key transfer k.next --to mal", last_change]
        {
            token.owner(line);
        }
        token.with_passphrase("backup create --out backup");
        token.local.run(&words("user delete user --destroy-objects"));
        token.other("key resume k.next");
        token.with_passphrase("backup restore backup --only-user user");
        assert_eq!(token.info("k")["state"], "suspended", "{last_change}");
    }
}
