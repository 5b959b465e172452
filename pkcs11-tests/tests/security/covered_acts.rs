//! Walks the table of acts: under an officers' quorum, one officer achieves none of them, and two approvers allow each once.

use cryptoki_sys::*;
use pkcs11_tests::approvers::{Approvers, json_data, request};
use pkcs11_tests::cli::{RunCommand, assert_contains, words};
use pkcs11_tests::clock::shifted_clock_env;
use pkcs11_tests::keys::{ED25519, bytes, no, number, set, yes};
use pkcs11_tests::officer::{AdministeredToken, Machine};
use pkcs11_tests::{Module, PIN, RW, SO_PIN, call, cheap_config, check};
use std::collections::BTreeSet;
use std::fs;
use std::ptr::null_mut;
use strongroom_model::approval::acts;

/// The acts that `cluster::covered_acts` and the tests of C_InitToken, of the hostage rule, of the quorum itself and of closed
/// keys walk instead.
const WALKED_ELSEWHERE: &str = "member-invite member-approve clone-approve member-remove cluster-recover token-initialize \
    user-lock quorum-set quorum-off key-open key-change key-share key-transfer key-rotate key-delete key-set-approvers";

fn run(at: &Machine, line: &str) -> String {
    at.run(&words(line))
}

fn fail(at: &Machine, line: &str) -> String {
    at.run_expecting_failure(&words(line))
}

fn text_at(at: &Machine, line: &str, field: &str) -> String {
    at.run_for_json(&words(line))[field].as_str().expect("a text").to_owned()
}

fn create_local_token(init: &str) -> (tempfile::TempDir, Machine) {
    let (directory, config) = cheap_config();
    let local = Machine::at(&config);
    run(&local, init);
    (directory, local)
}

struct Walk {
    approvers: Approvers,
    walked: BTreeSet<&'static str>,
}

impl Walk {
    #[track_caller]
    fn step(&mut self, at: &Machine, act: &'static str, line: &str) -> String {
        self.walked.insert(act);
        self.approvers.assert_covered(at, act, &words(line))
    }

    fn accounts_and_clients(&mut self, desk: &Machine) {
        self.step(desk, "user-create", "user create web");
        self.step(desk, "user-rename", "user rename web app");
        self.step(desk, "user-set-password", "user set-password app");
        run(desk, "user lock app");
        self.step(desk, "user-unlock", "user unlock app");
        self.step(desk, "client-enroll", "serve enroll web1 --users app --hosts 127.0.0.1:1 --for 90d");
        self.step(desk, "client-renew", "serve renew desk --for 90d");
        run(desk, "serve revoke web1");
        self.step(desk, "user-delete", "user delete app");
        let others = Approvers::generate(&["old", "new"]);
        for (act, line) in [("approver-add", "add"), ("approver-replace", "replace")] {
            let key = others.key_file(if line == "add" { "old" } else { "new" });
            self.step(desk, act, &format!("approver {line} dave --public-key {key}"));
        }
        self.step(desk, "approver-remove", "approver remove dave");
    }

    fn seals(&mut self, local: &Machine) {
        request(local, &words("seal add --key-file unused.key"));
        fail(local, "seal add --key-file unused.key");
        assert!(!local.path("unused.key").exists());
        self.step(local, "seal-add", "seal add --key-file second.key");
        self.step(local, "seal-remove", "seal remove 2");
        self.step(local, "seal-rotate", "seal rotate");
    }

    fn backups(&mut self, local: &Machine, desk: &Machine) {
        let recipient = text_at(local, "backup recovery-key generate --out recovery.key", "public_key");
        let create = format!("backup create --recipient {recipient}");
        request(desk, &words("backup create --folder unused"));
        assert!(!desk.path("unused").exists());
        self.step(desk, "backup-create", &create);
        self.step(local, "backup-schedule", &format!("backup schedule --recipient {recipient}"));
        // The schedule's recovery keys are approved, but no passphrase beside them is.
        local.command(&words(&create)).envs(shifted_clock_env("-30d")).expect_success();
        run(local, "backup create --scheduled");
        run(local, &format!("{create} --out whole.backup"));
        fs::write(local.path("passphrase"), "a passphrase for a backup").expect("a file");
        self.step(local, "backup-create", &format!("{create} --passphrase-file passphrase --out own.backup"));
        assert_contains(&self.step(local, "backup-prune", "backup prune --keep-days 7"), "Removed 1 backups");
        self.step(local, "backup-schedule-off", "backup schedule off");
    }

    fn restores_and_clones(&mut self, local: &Machine, key: &str) {
        let restore = "backup restore whole.backup --recovery-key recovery.key";
        fs::write(local.path("clone.toml"), "[[slot]]\nid = 0\npath = \"clone.db\"\n")
            .expect("a configuration");
        let clone = Machine::at(&local.path("clone.toml"));
        assert_contains(&fail(&clone, &format!("quorum request {restore}")), "no token yet");
        run(&clone, restore);

        run(local, &format!("key delete {key} --yes"));
        self.step(local, "backup-restore", &format!("{restore} --only-key {key}"));
        self.step(local, "backup-restore", &format!("{restore} --only-user user --force"));
        self.step(local, "backup-restore", &format!("{restore} --force"));

        fs::write(local.path("password"), SO_PIN).expect("a file");
        let to = "--to-config clone.toml --to-password-file password";
        self.step(local, "user-create", "user create later");
        self.step(local, "user-replicate", &format!("user replicate later {to}"));
        run(local, "key generate-symmetric aes --label later --key-length-bytes 32");
        let later = text_at(local, "key info later", "id");
        self.step(local, "key-replicate", &format!("key replicate {later} --user so {to}"));
        run(&clone, "key info later");

        // A key pair is two acts, and the refusal of the second must not deny the first.
        let pair = local.run_for_json(&words("key create pair"));
        let [private, public] = ["private", "public"].map(|half| {
            format!("key replicate {} --user so {to}", pair[half]["id"].as_str().expect("an ID"))
        });
        self.approvers.approve(local, &request(local, &words(&private)), &["alice", "bob"]);
        let refusal = fail(local, &private);
        assert_contains(&refusal, "was replicated, but not all of its public keys");
        assert_contains(&refusal, pair["public"]["id"].as_str().expect("an ID"));
        self.approvers.run_approved(local, &["alice", "bob"], &words(&public));

        self.approvers.set_quorum(&clone, 3, &self.approvers.names());
        self.approvers.run_approved(local, &["alice", "bob"], &words("user create last"));
        assert_contains(&fail(local, &format!("quorum request user replicate last {to}")), "same quorum");
    }
}

/// Threat model, "Two-person control": An officer's act needs approval, and an approval is used once.
/// Threat model, "Two-person control": an officer's client and password, and M−1 approvers' keys
#[test]
fn every_act_needs_two_approvers() {
    let token = AdministeredToken::start();
    let (local, desk) = (&token.local, &token.desk);
    run(local, "key generate-symmetric aes --label wrapper --key-length-bytes 32 --attributes wrap=true");
    let key = text_at(local, "key info wrapper", "id");
    let mut walk = Walk { approvers: Approvers::with_two_of_three_quorum(local), walked: BTreeSet::new() };

    walk.accounts_and_clients(desk);
    walk.step(desk, "key-trust", &format!("key set-attribute {key} --name trusted --value true"));
    run(desk, &format!("key set-attribute {key} --name trusted --value false"));
    walk.seals(local);
    walk.backups(local, desk);
    walk.restores_and_clones(local, &key);
    run(local, "audit export --out all.jsonl");
    walk.step(local, "audit-prune", "audit prune --before 2999-01-01 --exported all.jsonl");
    run(local, "audit verify all.jsonl");
    run(local, "audit verify");

    walk.walked.extend(WALKED_ELSEWHERE.split(' '));
    assert_eq!(walk.walked, acts::all().map(|kind| kind.name).collect());
}

#[test]
fn clone_without_the_quorum_passes_on_no_trust() {
    let (_directory, config) = cheap_config();
    let local = Machine::at(&config);
    run(&local, "init");
    fs::write(local.path("secret"), "a passphrase for a backup").expect("a file");
    run(&local, "backup create --passphrase-file secret --out early.backup");
    fs::write(local.path("clone.toml"), "[[slot]]\nid = 0\npath = \"clone.db\"\n").expect("a configuration");
    let clone = Machine::at(&local.path("clone.toml"));
    run(&clone, "backup restore early.backup --passphrase-file secret");
    let _approvers = Approvers::with_two_of_three_quorum(&local);

    run(
        &clone,
        "key generate-symmetric aes --label wrapper --key-length-bytes 32 --attributes wrap=true encrypt=false decrypt=false extractable=false",
    );
    run(&clone, "key create pair");
    let key = text_at(&clone, "key info wrapper", "id");
    run(&clone, &format!("key set-attribute {key} --name trusted --value true"));
    fs::write(local.path("officer"), SO_PIN).expect("a file");
    fs::write(local.path("owner"), PIN).expect("a file");
    let replicate = |what: &str, password: &str| {
        format!("key replicate {what} --to-config {} --to-password-file {password}", config.display())
    };
    assert_contains(&fail(&clone, &replicate(&format!("{key} --user so"), "officer")), "same quorum");
    assert_contains(&fail(&clone, &replicate("wrapper", "owner")), "same quorum");
    // A change by the owner moves the trust into the key's record.
    run(&clone, "key set-attribute wrapper --name label --value renamed");
    assert_contains(&fail(&clone, &replicate("renamed", "owner")), "same quorum");
    fail(&local, &format!("key info {key}"));
    run(&clone, &replicate("pair", "owner"));
}

#[test]
fn one_officer_cannot_delete_a_user_with_an_indestructible_key() {
    let (_directory, local) = create_local_token("init --reset-policy quorum");
    run(&local, "user create second --role CO");
    fs::write(local.path("own"), "the second officer's own").expect("a file");
    let mut change = local.command(&words("user change-password --user second --new-password-file own"));
    change.officer_password(PIN).expect_success();
    run(&local, "user create ca");
    run(
        &local,
        "key generate-symmetric aes --user ca --label root --key-length-bytes 32 --attributes destroyable=false",
    );
    let approvers = Approvers::with_two_of_three_quorum(&local);

    let delete = "user delete ca --destroy-objects";
    assert_contains(&fail(&local, delete), &format!("approval request {delete}"));
    let id = request(&local, &words(delete));
    let approved = approvers.approve(&local, &id, &["alice"]);
    assert_contains(approved["description"].as_str().expect("a text"), "objects destroyed 1");
    fail(&local, delete);
    approvers.approve(&local, &id, &["carol"]);
    // The approval is for this officer, and for the objects that the approvers were told of.
    let mut other_officer = local.command(&words(&format!("{delete} --user second")));
    assert_contains(
        &other_officer.officer_password(b"the second officer's own").expect_failure(),
        "only so can",
    );
    run(&local, "key generate-symmetric aes --user ca --label more --key-length-bytes 32");
    assert_contains(&fail(&local, delete), "other arguments");
    run(&local, "key info root --user ca");
    run(&local, "key delete more --user ca --yes");
    run(&local, delete);
    assert_eq!(local.audit_events("user-deleted").len(), 1);
}

#[test]
fn request_changes_nothing_even_if_the_act_needs_no_approval() {
    let token = AdministeredToken::start();
    let (local, anywhere) = (&token.local, token.enroll("anywhere", &["so", "user"]));
    run(local, "key create ordinary");
    let state = || [run(local, "user list"), run(local, "key list"), run(local, "seal status")];
    let before = state();
    for at in [local, &anywhere] {
        for line in ["user create web", "user lock user", "user change-password", "key delete ordinary --yes"]
        {
            assert_contains(&fail(at, &format!("quorum request {line}")), "needs no approval");
        }
        assert_contains(&fail(at, "quorum request user delete nobody"), "nobody");
        assert_contains(&fail(at, "quorum request key suspend ordinary"), "never needs approval");
        assert_contains(&fail(at, "quorum request quorum request user list"), "never needs approval");
    }
    assert_contains(&fail(local, "quorum request seal add --key-file new.key"), "needs no approval");
    assert_contains(&fail(local, "quorum request backup create --out new.backup"), "needs no approval");
    assert_eq!(state(), before);
    assert!(!local.path("new.key").exists() && !local.path("new.backup").exists());

    // Requesting a command that is approved does not carry it out, and the mode ends with the command.
    let approvers = Approvers::with_two_of_three_quorum(local);
    let id = request(&anywhere, &words("--for 1h user create web"));
    approvers.approve(local, &id, &["alice", "bob"]);
    assert_eq!(request(&anywhere, &words("user create web")), id);
    assert_eq!(state(), before);
    fs::write(anywhere.path("script"), "quorum request user create db\nuser create web\n").expect("a file");
    let script = fs::File::open(anywhere.path("script")).expect("the file");
    let output = anywhere.command(&["interactive", "--no-history"]).stdin(script).expect_success();
    assert_contains(&output, "web can log in now");
}

/// Threat model, "Two-person control": One person cannot interrupt the service.
/// Threat model, "Two-person control": M approvers' keys, and any client
#[test]
fn approvers_overrule_an_officer_who_locks_the_others() {
    let token = AdministeredToken::start();
    let (local, web) = (&token.local, token.enroll("web", &["user"]));
    run(local, "user create rogue --role CO");
    let as_rogue = |line: &str| {
        let mut command = local.command(&words(&format!("{line} --user rogue")));
        command.officer_password(PIN);
        command
    };
    assert_contains(&fail(&web, "user lock rogue --by-approvers"), "no officers' quorum");
    let approvers = Approvers::with_two_of_three_quorum(local);
    as_rogue("user lock so").expect_success();
    as_rogue("serve revoke desk").expect_success();

    let without_passwords = |arguments: &[&str]| {
        let mut command = web.command(&[]);
        command.args(arguments).env_remove("STRONGROOM_PASSWORD").env_remove("STRONGROOM_OFFICER_PASSWORD");
        command
    };
    for name in ["user", "nobody"] {
        assert_contains(
            &fail(&web, &format!("quorum request user lock {name} --by-approvers")),
            "no officer",
        );
    }
    let lock = words("user lock rogue --by-approvers");
    as_rogue(&format!("quorum cancel {}", request(&without_passwords, &lock))).expect_failure();
    approvers.assert_covered(&without_passwords, "user-lock", &lock);
    approvers.assert_covered(&without_passwords, "user-unlock", &words("user unlock so --by-approvers"));
    assert_contains(&as_rogue("user lock so").expect_failure(), "locked");
    assert_eq!(local.audit_events("unlocked")[0]["details"]["by"], "approvers");
}

#[test]
fn unchanged_program_succeeds_once_its_call_is_approved() {
    let (_directory, local) = create_local_token("init");
    let approvers = Approvers::with_two_of_three_quorum(&local);
    let approve = |line: &str| approvers.approve(&local, &request(&local, &words(line)), &["alice", "bob"]);
    let module = Module::load();
    module.initialize(&local.config).expect("C_Initialize");
    let session = module.session(RW).expect("a session");
    module.login(session, CKU_SO, SO_PIN).expect("a login");

    assert_eq!(module.init_pin(session, b"a new password"), Err(CKR_ACTION_PROHIBITED));
    approve("user set-password user");
    assert_eq!(module.init_pin(session, b"a new password"), Ok(()));
    assert_eq!(module.init_pin(session, b"yet another one"), Err(CKR_ACTION_PROHIBITED));

    check_trust(&module, session, &|line| drop(approve(line)));

    check(call!(module, C_CloseSession, session)).expect("C_CloseSession");
    assert_eq!(module.init_token(SO_PIN), Err(CKR_ACTION_PROHIBITED));
    approve("init --label other");
    assert_eq!(module.init_token(SO_PIN), Err(CKR_ACTION_PROHIBITED));
    approve("init --label test");
    assert_eq!(module.init_token(SO_PIN), Ok(()));
    check(call!(module, C_Finalize, null_mut())).expect("C_Finalize");
    assert_eq!(json_data(&mut local.command(&words("quorum show --json")))["enabled"], false);
    assert_eq!(local.audit_events("approval-used").len(), 1);
    run(&local, "audit verify");
}

/// An officer's public key becomes trusted only by a request, and only for the usages that it has.
fn check_trust(module: &Module, session: CK_SESSION_HANDLE, approve: &dyn Fn(&str)) {
    let base_point = [&b"\x04\x20\x58"[..], &[0x66; 31]].concat();
    let create = |more: &[_]| {
        let kind = [number(CKA_CLASS, CKO_PUBLIC_KEY), number(CKA_KEY_TYPE, CKK_EC_EDWARDS), no(CKA_VERIFY)];
        let key =
            [bytes(CKA_EC_PARAMS, ED25519), bytes(CKA_EC_POINT, &base_point), bytes(CKA_LABEL, b"outwards")];
        module.create(session, &[&kind[..], &key, more].concat())
    };
    let enable = |key, kind| set(module, session, key, kind, &[CK_TRUE]);
    assert_eq!(create(&[yes(CKA_TRUSTED)]), Err(CKR_ACTION_PROHIBITED));
    assert_eq!(create(&[yes(CKA_TRUSTED), yes(CKA_TOKEN)]), Err(CKR_ACTION_PROHIBITED));
    assert_eq!(enable(create(&[]).expect("a session key"), CKA_TRUSTED), CKR_ACTION_PROHIBITED);

    let key = create(&[yes(CKA_TOKEN)]).expect("a token key");
    assert_eq!(enable(key, CKA_TRUSTED), CKR_ACTION_PROHIBITED);
    approve("key set-attribute outwards --name trusted --value true");
    assert_eq!(enable(key, CKA_TRUSTED), CKR_OK);
    assert_eq!(enable(key, CKA_VERIFY), CKR_ACTION_PROHIBITED);
    assert_eq!(set(module, session, key, CKA_TRUSTED, &[CK_FALSE]), CKR_OK);
    assert_eq!(enable(key, CKA_TRUSTED), CKR_ACTION_PROHIBITED);

    let certificate = [
        number(CKA_CLASS, CKO_CERTIFICATE),
        number(CKA_CERTIFICATE_TYPE, CKC_X_509),
        bytes(CKA_SUBJECT, b"\x30\x00"),
        bytes(CKA_VALUE, b"\x30\x00"),
        yes(CKA_TOKEN),
    ];
    let certificate = module.create(session, &certificate).expect("a certificate");
    let id = String::from_utf8(module.attribute(session, certificate, CKA_UNIQUE_ID).expect("an ID"))
        .expect("text");
    assert_eq!(enable(certificate, CKA_TRUSTED), CKR_ACTION_PROHIBITED);
    approve(&format!("key set-attribute {id} --name trusted --value true"));
    assert_eq!(enable(certificate, CKA_TRUSTED), CKR_OK);

    let trust_object = |level| {
        let names = [bytes(CKA_ISSUER, b"\x30\x00"), bytes(CKA_SERIAL_NUMBER, b"\x02\x01\x01")];
        let hash = [bytes(CKA_HASH_OF_CERTIFICATE, &[1; 32]), number(CKA_NAME_HASH_ALGORITHM, CKM_SHA256)];
        let rest = [number(CKA_CLASS, CKO_TRUST), yes(CKA_TOKEN), number(CKA_TRUST_SERVER_AUTH, level)];
        module.create(session, &[&names[..], &hash, &rest].concat()).map(drop)
    };
    assert_eq!(trust_object(CKT_TRUST_ANCHOR as CK_ULONG), Err(CKR_ACTION_PROHIBITED));
    assert_eq!(trust_object(CKT_NOT_TRUSTED as CK_ULONG), Ok(()));
}
