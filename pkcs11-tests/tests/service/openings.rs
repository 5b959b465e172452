//! Opening closed keys at a service: for whom, for how long and for what, and what ends an opening.

use cryptoki_sys::*;
use pkcs11_tests::approvers::{Approvers, Terminal, json_data};
use pkcs11_tests::cli::{RunCommand, assert_contains, combined_output, run_expecting_failure, run_for_json};
use pkcs11_tests::keys::{bytes, number, sign};
use pkcs11_tests::network::{Host, enroll, load_client_module};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::wait::{poll_until_some, wait_until};
use pkcs11_tests::{Module, PIN, RW, call, cheap_config, create_crypto_user, tool_path};
use serde_json::Value;
use sha2::{Digest, Sha256};
use std::path::{Path, PathBuf};
use std::ptr::null_mut;

const REFUSED: CK_RV = CKR_KEY_FUNCTION_NOT_PERMITTED;
const TWO: &[&str] = &["alice", "bob"];

/// A token with the P-256 key `root`, which needs two of alice, bob and carol.
struct ClosedKeyToken {
    config: PathBuf,
    approvers: Approvers,
    directory: tempfile::TempDir,
}

impl ClosedKeyToken {
    fn new() -> ClosedKeyToken {
        let (directory, config) = cheap_config();
        run_for_json(&config, &["cluster", "activate"]);
        create_crypto_user(&config, "user", PIN);
        let token = ClosedKeyToken { config, approvers: Approvers::three(), directory };
        token.approvers.register(&token.config);
        token.create_key(&["create", "root", "--type", "P-256"]);
        token
    }

    fn create_key(&self, arguments: &[&str]) {
        run_for_json(
            &self.config,
            &[&["key"], arguments, &["--approvers", "alice,bob,carol", "--needs", "2"]].concat(),
        );
    }

    /// Starts a host, and enrols the client `ca`. Returns its configuration.
    fn serve(&self) -> (Host, PathBuf) {
        let host = Host::start(&self.config);
        let client = enroll(&[&host], "ca", &[]);
        (host, client)
    }

    fn open(&self, at: &Path, arguments: &[&str]) {
        json_data(&mut self.approvers.command(at, TWO, &[&["--json", "key", "open"], arguments].concat()));
    }

    /// Returns the details of the audit log's entries for this event.
    fn audited(&self, event: &str) -> Vec<Value> {
        let log = self.config.build_command(&["audit", "export"]).expect_success();
        let entries = log.lines().map(|line| serde_json::from_str::<Value>(line).expect("an entry"));
        entries.filter(|entry| entry["event"] == event).map(|mut entry| entry["details"].take()).collect()
    }

    /// Waits until the service has wiped its `count`th opening, and returns that entry.
    fn wait_for_closing(&self, count: usize) -> Value {
        poll_until_some("the opening's end is audited", || self.audited("key-closed").get(count - 1).cloned())
    }
}

/// A PKCS#11 program that is logged in, and knows nothing of openings.
struct Program {
    module: Module,
    session: CK_SESSION_HANDLE,
    key: CK_OBJECT_HANDLE,
}

impl Program {
    fn new(config: &Path) -> Program {
        Program::with_key(config, "root", CKO_PRIVATE_KEY)
    }

    fn with_key(config: &Path, label: &str, class: CK_OBJECT_CLASS) -> Program {
        let module = load_client_module(config);
        let session = module.user();
        let found = module.find(session, &[bytes(CKA_LABEL, label.as_bytes()), number(CKA_CLASS, class)]);
        Program { key: found.expect("a search")[0], module, session }
    }

    fn sign(&self) -> CK_RV {
        sign(&self.module, self.session, self.key)
    }

    /// Starts a signature in a new session, and makes sure that the host has started it too.
    fn begin_signature(&self, kind: CK_MECHANISM_TYPE) -> CK_SESSION_HANDLE {
        let session = self.module.session(RW).expect("a session");
        assert_eq!(call!(self.module, C_SignInit, session, &mut mechanism(kind), self.key), CKR_OK);
        let (mut data, mut short) = ([1; 32], [0; 1]);
        let code = call!(self.module, C_Sign, session, data.as_mut_ptr(), 32, short.as_mut_ptr(), &mut 1);
        assert_eq!(code, CKR_BUFFER_TOO_SMALL);
        session
    }

    fn finish_signature(&self, session: CK_SESSION_HANDLE, data: &[u8]) -> CK_RV {
        let (input, size, mut signature) = (data.as_ptr().cast_mut(), data.len() as CK_ULONG, [0; 64]);
        call!(self.module, C_Sign, session, input, size, signature.as_mut_ptr(), &mut 64)
    }

    fn sign_data(&self, kind: CK_MECHANISM_TYPE, data: &[u8]) -> CK_RV {
        self.finish_signature(self.begin_signature(kind), data)
    }

    fn sign_message(&self, data: &[u8]) -> CK_RV {
        let (input, size, mut out) = (data.as_ptr().cast_mut(), data.len() as CK_ULONG, [0; 64]);
        call!(self.module, C_SignMessage, self.session, null_mut(), 0, input, size, out.as_mut_ptr(), &mut 64)
    }
}

/// Threat model, "Two-person control": An open key serves only the approved client, time, uses and digest.
/// Threat model, "Two-person control": a holder's password on the approved client, during an opening
#[test]
fn key_is_open_for_one_client_from_the_last_approval_until_it_is_closed() {
    let token = ClosedKeyToken::new();
    let (mut host, ca) = token.serve();
    let desk = enroll(&[&host], "desk", &[]);
    let program = Program::new(&ca);
    let others = [&desk, &host.service().client, &token.config].map(|config| Program::new(config));
    assert_eq!(program.sign(), REFUSED);
    let refusal = run_expecting_failure(&ca, &["certificate", "self-sign", "root", "--subject", "CN=x"]);
    assert_contains(&refusal, "key open");

    let request = run_for_json(&desk, &["key", "open", "root", "--client", "ca"]);
    let id = request["request"].as_str().expect("an ID");
    let shown = combined_output(&token.approvers.approve_command(&desk, id, &["carol"]).run());
    for line in
        ["client: client ca (", "time: 30m", "label at its creation: root", "SHA-256 of its public key"]
    {
        assert_contains(&shown, line);
    }
    assert_contains(&token.approvers.approve_command(&desk, id, &["carol"]).expect_failure(), "counts once");
    // The token's file does not have the key that shares are encrypted for.
    let on_file = token.approvers.approve_command(&token.config, id, &["alice"]).expect_failure();
    assert_contains(&on_file, "cannot receive shares");
    assert_eq!(program.sign(), REFUSED);
    token.approvers.approve(&desk, id, &["alice", "bob"]);
    assert_eq!(program.sign(), CKR_OK);
    assert_eq!(others.each_ref().map(Program::sign), [REFUSED; 3]);
    assert_contains(&token.approvers.approve_command(&desk, id, &["bob"]).expect_failure(), "no request");

    let running = program.begin_signature(CKM_ECDSA);
    run_for_json(&desk, &["key", "open", "root"]);
    let closed = run_for_json(&desk, &["key", "close", "root"]);
    assert_eq!((&closed["openings"], &closed["requests"]), (&1.into(), &1.into()));
    assert_eq!(program.finish_signature(running, &[1; 32]), REFUSED);
    assert_eq!(program.sign(), REFUSED);
    assert_eq!(run_for_json(&desk, &["quorum", "list"])["requests"], Value::Array(Vec::new()));
    assert_eq!(token.wait_for_closing(1)["reason"], "closed");
    assert_eq!(token.audited("key-opened").len(), 1);

    token.open(&desk, &["root", "--account", &rustix::process::geteuid().as_raw().to_string()]);
    assert_eq!(others.each_ref().map(Program::sign), [REFUSED, CKR_OK, REFUSED]);

    token.open(&ca, &["root"]);
    let pending = run_for_json(&ca, &["key", "open", "root"]);
    host.restart(&[]);
    assert_eq!(program.sign(), REFUSED);
    let late = token
        .approvers
        .approve_command(&ca, pending["request"].as_str().expect("an ID"), TWO)
        .expect_failure();
    assert_contains(&late, "restarted");
    run_for_json(&token.config, &["audit", "verify"]);
}

#[test]
fn opening_ends_with_its_time_and_with_a_suspension_that_was_lifted_again() {
    let token = ClosedKeyToken::new();
    let (_host, ca) = token.serve();
    let program = Program::new(&ca);
    token.open(&ca, &["root", "--for", "1s"]);
    assert_eq!(token.wait_for_closing(1)["reason"], "expired");
    assert_eq!(program.sign(), REFUSED);

    token.open(&ca, &["root"]);
    assert_eq!(program.sign(), CKR_OK);
    run_for_json(&token.config, &["key", "suspend", "root"]);
    token.approvers.run_approved(&token.config, TWO, &["key", "resume", "root"]);
    wait_until("the key is refused", || program.sign() == REFUSED);
    assert_eq!(token.wait_for_closing(2)["reason"], "key-changed");
}

#[test]
fn uses_are_counted_when_they_have_a_result() {
    let token = ClosedKeyToken::new();
    let (_host, ca) = token.serve();
    let program = Program::new(&ca);
    token.open(&ca, &["root"]);
    let begun_without_a_limit = program.begin_signature(CKM_ECDSA);

    token.open(&ca, &["root", "--uses", "3"]);
    assert_eq!(program.finish_signature(begun_without_a_limit, &[1; 32]), REFUSED);
    let begun = [(); 4].map(|()| program.begin_signature(CKM_ECDSA_SHA256));
    assert_eq!(
        call!(program.module, C_GetOperationState, begun[0], null_mut(), &mut 0),
        CKR_STATE_UNSAVEABLE
    );
    let init =
        call!(program.module, C_MessageSignInit, program.session, &mut mechanism(CKM_ECDSA), program.key);
    assert_eq!((init, program.sign_message(&[1; 32])), (CKR_OK, CKR_OK));
    let mut codes = std::thread::scope(|scope| {
        let program = &program;
        let threads = begun.map(|session| scope.spawn(move || program.finish_signature(session, b"data")));
        threads.map(|thread| thread.join().expect("a thread"))
    });
    codes.sort_unstable();
    assert_eq!(codes, [CKR_OK, CKR_OK, REFUSED, REFUSED]);
    assert_eq!((program.sign_message(&[1; 32]), program.sign()), (REFUSED, REFUSED));

    let closed = token.wait_for_closing(2);
    assert_eq!((&closed["reason"], &closed["uses"]), (&"used-up".into(), &"3".into()));
    let uses = token.audited("use");
    assert_eq!(uses.iter().filter(|entry| entry["opening"] == closed["opening"]).count(), 3, "{uses:?}");
}

#[test]
fn cipher_finishes_its_last_use_and_unwrapping_counts_too() {
    let token = ClosedKeyToken::new();
    token.create_key(&["create", "data", "--type", "AES-256"]);
    let wrapping =
        ["--label", "wrapping", "--key-length-bytes", "32", "--attributes", "wrap=true", "unwrap=true"];
    token.create_key(&[&["generate-symmetric", "aes"], &wrapping[..]].concat());
    let (_host, ca) = token.serve();

    let Program { module, session, key } = Program::with_key(&ca, "data", CKO_SECRET_KEY);
    let encrypt_part = |session| {
        let (mut input, mut output) = ([1; 16], [0; 16]);
        call!(module, C_EncryptUpdate, session, input.as_mut_ptr(), 16, output.as_mut_ptr(), &mut 16)
    };
    token.open(&ca, &["data", "--uses", "1"]);
    let second = module.session(RW).expect("a session");
    for session in [session, second] {
        assert_eq!(call!(module, C_EncryptInit, session, &mut mechanism(CKM_AES_CBC), key), CKR_OK);
    }
    assert_eq!([session, second, session].map(encrypt_part), [CKR_OK, REFUSED, CKR_OK]);
    assert_eq!(call!(module, C_EncryptFinal, session, [0; 16].as_mut_ptr(), &mut 16), CKR_OK);
    assert_eq!(token.wait_for_closing(1)["reason"], "used-up");

    let Program { module, session, key } = Program::with_key(&ca, "wrapping", CKO_SECRET_KEY);
    let (payload, by) = (module.aes_with_usages(session, &[CKA_EXTRACTABLE]), || mechanism(CKM_AES_KEY_WRAP));
    token.open(&ca, &["wrapping", "--uses", "2"]);
    let wrapped = module.wrap(session, by(), key, payload).expect("the first use");
    let template = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES)];
    module.unwrap(session, by(), key, &wrapped, &template).expect("the second use");
    assert_eq!(module.unwrap(session, by(), key, &wrapped, &template), Err(REFUSED));
}

#[test]
fn opening_for_a_digest_signs_nothing_else() {
    let token = ClosedKeyToken::new();
    let (_host, ca) = token.serve();
    let program = Program::new(&ca);
    let message = b"the certificate that the approvers have read";
    let digest = Sha256::digest(message);
    let hex: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
    token.open(&ca, &["root", "--digest", &hex, "--uses", "2"]);

    let longer = [&digest[..], &[0; 200]].concat();
    for (kind, data) in [
        (CKM_ECDSA, &[1; 32][..]),
        (CKM_ECDSA, message),
        (CKM_ECDSA, &longer),
        (CKM_ECDSA_SHA256, b"another"),
        (CKM_ECDSA_SHA256, &digest),
    ] {
        assert_eq!(program.sign_data(kind, data), REFUSED, "{kind:#x} {data:?}");
    }
    let weak =
        call!(program.module, C_SignInit, program.session, &mut mechanism(CKM_ECDSA_SHA1), program.key);
    assert_eq!(weak, CKR_MECHANISM_INVALID);
    // The refusals were not counted.
    assert_eq!(program.sign_data(CKM_ECDSA, &digest), CKR_OK);
    assert_eq!(program.sign_data(CKM_ECDSA_SHA256, message), CKR_OK);
    assert_eq!(program.sign(), REFUSED);
}

#[test]
fn clients_find_the_host_at_which_the_key_is_open() {
    let token = ClosedKeyToken::new();
    let hosts = [(); 2].map(|()| Host::start(&token.config));
    let ca = enroll(&hosts.each_ref(), "ca", &[]);
    let program = Program::new(&ca);
    for host in &hosts {
        token.open(&ca, &["root", "--uses", "7", "--member", &host.address]);
        // All but the first of these Init calls are deferred, and travel with their C_Sign.
        for _ in 0..6 {
            assert_eq!(
                sign(&program.module, program.module.session(RW).expect("a session"), program.key),
                CKR_OK
            );
        }
        let signed = ca.build_command(&["certificate", "self-sign", "root", "--subject", "CN=x"]).run();
        assert!(signed.status.success() && !combined_output(&signed).contains("closed"), "{signed:?}");
        assert_eq!(program.sign(), REFUSED);
    }
}

#[test]
fn command_runs_with_the_key_open_and_passes_its_exit_code_on() {
    let token = ClosedKeyToken::new();
    let (tool, temporary) =
        (tool_path().canonicalize().expect("the command"), token.directory.path().join("tmp"));
    std::fs::create_dir(&temporary).expect("a directory");
    let run = |at: &Path, people: &[&str], script: &str| {
        let arguments = ["key", "open", "root", "--", "sh", "-c", script, tool.to_str().expect("a path")];
        let mut command = token.approvers.command(at, people, &arguments);
        command.env("TMPDIR", &temporary).env("STRONGROOM_CONFIG", at).run()
    };
    let script = r#"test -z "$STRONGROOM_APPROVER_PASSPHRASE" && "$0" certificate self-sign root --subject CN=x && exit 7"#;
    let (_host, ca) = token.serve();
    for at in [&token.config, &ca] {
        let ran = run(at, TWO, script);
        assert_eq!(ran.status.code(), Some(7), "{}", combined_output(&ran));
        assert!(ran.stdout.starts_with(b"-----BEGIN CERTIFICATE-----"));
        assert_eq!(Program::new(at).sign(), REFUSED);
        let alone = run(at, &["alice"], "echo the command ran");
        assert!(!alone.status.success() && alone.stdout.is_empty());
        assert_contains(&combined_output(&alone), "was not opened");
    }
    let terminated = run(&token.config, TWO, "kill -TERM $PPID; exec sleep 60");
    assert_eq!(terminated.status.code(), Some(128 + libc::SIGTERM));
    assert_eq!((token.audited("key-opened").len(), token.audited("key-closed").len()), (3, 3));
    assert_eq!(run_for_json(&ca, &["quorum", "list"])["requests"], Value::Array(Vec::new()));
    assert_eq!(std::fs::read_dir(&temporary).expect("the directory").count(), 0);
}

/// Threat model, "Two-person control": M approvers' keys, and nothing else
#[test]
fn bad_requests_are_refused_with_the_reason() {
    let token = ClosedKeyToken::new();
    run_for_json(&token.config, &["key", "create", "plain", "--type", "P-256"]);
    let (_host, ca) = token.serve();
    for (arguments, reason) in [
        (&["plain"][..], "has no approvers"),
        (&["root", "--client", "nobody"], "no enrolled client nobody"),
        (&["root", "--account", "no-such-account"], "no account no-such-account"),
        (&["root", "--for", "0s"], "at least a second"),
        (&["root", "--for", "2years"], "at most a year"),
        (&["root", "--uses", "0"], "--uses"),
        (&["root", "--digest", "0011"], "SHA-256"),
        (&["root", "--", "true"], "--approver-key"),
    ] {
        assert_contains(&ca.build_command(&[&["key", "open"], arguments].concat()).expect_failure(), reason);
    }
    for command in ["open", "close"] {
        assert_contains(&run_expecting_failure(&token.config, &["key", command, "root"]), "Only a service");
    }
    let mut without_holder = token.approvers.command(&ca, TWO, &["key", "open", "root"]);
    assert_contains(&without_holder.user_password(b"not the password").expect_failure(), "is wrong");

    let request = run_for_json(&ca, &["key", "open", "root"]);
    let id = request["request"].as_str().expect("an ID");
    let stranger = Approvers::generate(&["mallory"]).approve_command(&ca, id, &["mallory"]).expect_failure();
    assert_contains(&stranger, "not among the approvers");
    run_for_json(&ca, &["key", "suspend", "root"]);
    assert_contains(&token.approvers.approve_command(&ca, id, TWO).expect_failure(), "has changed since");
    assert_contains(&run_expecting_failure(&ca, &["key", "open", "root"]), "suspended");
    assert_eq!(token.audited("key-opened"), [] as [Value; 0]);
}

/// The host resolves the name, so only the share can say which key it opens.
#[test]
fn share_names_its_key_by_the_hash_of_its_public_key() {
    let token = ClosedKeyToken::new();
    token.create_key(&["create", "other", "--type", "P-256"]);
    let rename =
        ["key", "set-attribute", "root", "--class", "private", "--name", "label", "--value", "renamed"];
    token.approvers.run_approved(&token.config, TWO, &rename);
    let (_host, client) = token.serve();
    let [own, other] = ["renamed", "other"]
        .map(|key| run_for_json(&client, &["key", "info", key])["public_key_sha256"].take());
    let open = |hash: &Value| {
        token.approvers.command(
            &client,
            TWO,
            &["key", "open", "renamed", "--expect-key", hash.as_str().expect("a hash")],
        )
    };
    let program = Program::with_key(&client, "renamed", CKO_PRIVATE_KEY);
    assert_contains(&open(&other).expect_failure(), "belong to another key");
    assert_eq!(program.sign(), REFUSED);
    open(&own).expect_success();
    assert_eq!(program.sign(), CKR_OK);
}

/// Threat model, "Two-person control": An opening for a command ends with it.
#[test]
fn opening_for_a_command_is_audited_and_ends_with_it_alone() {
    let token = ClosedKeyToken::new();
    let (_host, ca) = token.serve();
    let (program, tool) = (Program::new(&ca), tool_path().canonicalize().expect("the command"));
    let run = |people: &[&str], script: &str| {
        let arguments = ["key", "open", "root", "--", "sh", "-c", script, tool.to_str().expect("a path")];
        token.approvers.command(&ca, people, &arguments).env("STRONGROOM_CONFIG", &ca).run()
    };
    let openings = || run_for_json(&ca, &["key", "info", "root"])["openings"].take();
    let sign = r#""$0" crypto sign root --data text --out /dev/null"#;

    let killed = run(TWO, &format!(r#"{sign} && {sign} && "$0" key info root && kill -KILL $PPID"#));
    assert_contains(&combined_output(&killed), "while sh runs (uses: 2, no limit)");
    let closed = token.wait_for_closing(1);
    assert_eq!((&closed["reason"], &closed["uses"]), (&"command-ended".into(), &"2".into()));
    assert_eq!((program.sign(), openings()), (REFUSED, Value::Array(Vec::new())));
    assert_eq!(token.audited("key-opened")[0]["command"], "sh");
    assert_eq!(token.audited("use").iter().filter(|entry| entry["opening"] == closed["opening"]).count(), 2);

    token.open(&ca, &["root", "--for", "300d"]);
    let pending = run_for_json(&ca, &["key", "open", "root"])["request"].take();
    assert!(!run(&["alice"], "true").status.success() && run(TWO, sign).status.success());
    assert_eq!([(); 3].map(|()| program.sign()), [CKR_OK; 3]);
    let requests = run_for_json(&ca, &["quorum", "list"])["requests"].take();
    assert_eq!(
        Vec::from_iter(requests.as_array().expect("requests").iter().map(|one| &one["id"])),
        [&pending]
    );

    token.open(&ca, &["root", "--uses", "5"]);
    assert_eq!((program.sign(), &token.wait_for_closing(3)["uses"]), (CKR_OK, &"3".into()));
    let opening = openings()[0].take();
    assert_eq!((&opening["uses"], &opening["remaining_uses"]), (&1.into(), &4.into()), "{opening}");
    assert!(opening["client"].as_str().is_some_and(|client| client.starts_with("client ca (")), "{opening}");
    let end = humantime::parse_rfc3339(opening["until"].as_str().expect("an end")).expect("a time");
    assert!(end > std::time::SystemTime::now(), "{opening}");
    assert_eq!(token.audited("use").len(), 4);
}

#[test]
fn host_that_has_renewed_its_key_or_was_restored_must_be_accepted() {
    let token = ClosedKeyToken::new();
    let [passphrase, backup] =
        ["passphrase", "backup"].map(|name| token.directory.path().join(name).display().to_string());
    std::fs::write(&passphrase, "a passphrase for a backup").expect("a file");
    run_for_json(&token.config, &["backup", "create", "--passphrase-file", &passphrase, "--out", &backup]);
    let (_directory, restored) = cheap_config();
    run_for_json(&restored, &["backup", "restore", &backup, "--passphrase-file", &passphrase]);
    run_for_json(&token.config, &["serve", "host-key", "--renew"]);

    for config in [&token.config, &restored] {
        let host = Host::start(config);
        let ca = enroll(&[&host], "ca", &[]);
        let request = run_for_json(&ca, &["key", "open", "root"]);
        let approve =
            || token.approvers.approve_command(&ca, request["request"].as_str().expect("an ID"), TWO);
        let fingerprint = run_for_json(config, &["serve", "host-key"])["fingerprint"].take();
        let fingerprint = fingerprint.as_str().expect("a fingerprint");
        assert_contains(&approve().expect_failure(), fingerprint);
        assert_eq!(
            run_for_json(&ca, &["quorum", "list"])["requests"][0]["approved_by"],
            Value::Array(Vec::new())
        );
        approve().args(["--accept-host", fingerprint]).expect_success();
        assert_eq!(Program::new(&ca).sign(), CKR_OK);
    }
}

/// A host that one officer has added can say anything, so its word counts only at an approver's first use of a key.
#[test]
fn remembered_hosts_count_and_not_what_a_host_says() {
    let token = ClosedKeyToken::new();
    let (_host, ca) = token.serve();
    token.open(&ca, &["root"]);
    let file = ca.with_extension("data").join("strongroom/accepted-hosts");
    let (remembered, other) =
        (std::fs::read_to_string(&file).expect("the file"), "01010101-0101-0101-0101-010101010101");
    let host = remembered.split_whitespace().last().expect("a host");
    for (text, reason) in
        [(remembered.replace(host, other), "--accept-host"), ("damaged".into(), "line 1 is malformed")]
    {
        std::fs::write(&file, text).expect("the file");
        assert_contains(
            &token.approvers.command(&ca, TWO, &["key", "open", "root"]).expect_failure(),
            reason,
        );
    }
}

#[test]
fn closing_a_key_closes_its_retired_and_pending_versions() {
    let token = ClosedKeyToken::new();
    for options in [&[][..], &["--finish"], &[]] {
        token.approvers.run_approved(&token.config, TWO, &[&["key", "rotate", "root"], options].concat());
    }
    let (_host, ca) = token.serve();
    let labels = ["root", "root.v1", "root.next"];
    for label in labels {
        token.open(&ca, &[label]);
    }
    assert_eq!(run_for_json(&ca, &["key", "close", "root"])["openings"], 3);
    for label in labels {
        assert_contains(
            &run_expecting_failure(&ca, &["crypto", "sign", label, "--data", "text"]),
            "key open",
        );
    }
}

#[test]
fn pending_opening_ends_with_its_requesters_lock() {
    let token = ClosedKeyToken::new();
    let (_host, ca) = token.serve();
    let request = run_for_json(&ca, &["key", "open", "root"]);
    for command in ["lock", "unlock"] {
        run_for_json(&token.config, &["user", command, "user"]);
    }
    let mut approval = token.approvers.approve_command(&ca, request["request"].as_str().expect("an ID"), TWO);
    assert_contains(&approval.expect_failure(), "locked or logged out");
}
