//! End-to-end tests of the audit log: calls through the `.so`, the `strongroom` command, and an external auditor who
//! has only an export, the public key and openssl.

mod hashes;
mod output;
mod reconcile;
mod reconcile_files;
mod reset_policy;

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::keys::{Attribute, P256, bytes, no, number, template, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::{Fixture, RW, SO_PIN, call, check, fixture};
use serde_json::Value;
use std::path::Path;
use std::process::{Command, Output};
use std::ptr::null_mut;
use std::sync::{Mutex, MutexGuard, PoisonError};

const AUDIT_USE: CK_ATTRIBUTE_TYPE = CKA_VENDOR_DEFINED | 0x5352_0001;

/// Serialises the tests, because they share one audit log. Tests that use `CliFixture` need the lock too: they fork,
/// and a fork closes the shared fixture's token file.
fn serial_guard() -> MutexGuard<'static, ()> {
    static LOCK: Mutex<()> = Mutex::new(());
    LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

fn run_audit_command(fixture: &Fixture, args: &[&str]) -> Output {
    let mut command = cli::program();
    command.arg("--config").arg(&fixture.config).arg("audit").args(args);
    command.officer_password(pkcs11_tests::SO_PIN).run()
}

fn to_lossy_string(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Runs a command that must succeed, and returns its output.
fn run_audit_successfully(fixture: &Fixture, words: &[&str]) -> String {
    let ran = run_audit_command(fixture, words);
    assert!(
        ran.status.success(),
        "{words:?}: {}{}",
        to_lossy_string(&ran.stdout),
        to_lossy_string(&ran.stderr)
    );
    to_lossy_string(&ran.stdout)
}

fn list_audit_entries(fixture: &Fixture, words: &[&str]) -> Vec<Value> {
    let all = run_audit_successfully(fixture, &[&["list", "--json"], words].concat());
    all.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

fn event_names(entries: &[Value]) -> Vec<&str> {
    entries.iter().map(|entry| entry["event"].as_str().expect("event")).collect()
}

/// Returns the audit entries that this process caused while `f` ran.
fn entries_during(fixture: &Fixture, f: impl FnOnce()) -> Vec<Value> {
    let before = list_audit_entries(fixture, &[]).len();
    f();
    let here = |entry: &Value| entry["process"]["pid"] == std::process::id();
    list_audit_entries(fixture, &[]).into_iter().skip(before).filter(here).collect()
}

fn generate_aes_token_key(fixture: &Fixture, more: &[Attribute]) -> CK_OBJECT_HANDLE {
    let own = [number(CKA_VALUE_LEN, 32), yes(CKA_TOKEN), bytes(CKA_LABEL, b"label that is not told")];
    fixture.module.generate(fixture.session, CKM_AES_KEY_GEN, &[&own, more].concat()).expect("key")
}

fn read_unique_id(fixture: &Fixture, object: CK_OBJECT_HANDLE) -> String {
    to_lossy_string(&fixture.module.attribute(fixture.session, object, CKA_UNIQUE_ID).expect("CKA_UNIQUE_ID"))
}

fn set_attribute(fixture: &Fixture, object: CK_OBJECT_HANDLE, attribute: &Attribute) {
    let mut list = template(std::slice::from_ref(attribute));
    let code = call!(fixture.module, C_SetAttributeValue, fixture.session, object, list.as_mut_ptr(), 1);
    assert_eq!(code, CKR_OK);
}

fn wrap(fixture: &Fixture, under: CK_OBJECT_HANDLE, key: CK_OBJECT_HANDLE) -> Vec<u8> {
    let (mut kind, mut length) = (mechanism(CKM_AES_KEY_WRAP), 0);
    let (module, session) = (&fixture.module, fixture.session);
    assert_eq!(call!(module, C_WrapKey, session, &mut kind, under, key, null_mut(), &mut length), CKR_OK);
    let mut wrapped = vec![0; length as usize];
    let code = call!(module, C_WrapKey, session, &mut kind, under, key, wrapped.as_mut_ptr(), &mut length);
    assert_eq!(code, CKR_OK);
    wrapped
}

fn unwrap(fixture: &Fixture, under: CK_OBJECT_HANDLE, wrapped: &mut [u8]) -> CK_OBJECT_HANDLE {
    let made = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES), yes(CKA_TOKEN)];
    let (mut list, mut kind, mut key) = (template(&made), mechanism(CKM_AES_KEY_WRAP), 0);
    let code = call!(
        fixture.module,
        C_UnwrapKey,
        fixture.session,
        &mut kind,
        under,
        wrapped.as_mut_ptr(),
        wrapped.len() as CK_ULONG,
        list.as_mut_ptr(),
        list.len() as CK_ULONG,
        &mut key
    );
    assert_eq!(code, CKR_OK);
    key
}

fn sign_with_cmac(fixture: &Fixture, key: CK_OBJECT_HANDLE) -> CK_RV {
    let (mut data, mut out, mut length) = (*b"text", [0; 16], 16);
    let (module, session) = (&fixture.module, fixture.session);
    match call!(module, C_SignInit, session, &mut mechanism(CKM_AES_CMAC), key) {
        CKR_OK => call!(module, C_Sign, session, data.as_mut_ptr(), 4, out.as_mut_ptr(), &mut length),
        refused => refused,
    }
}

#[test]
fn key_lifecycle_and_wrapping_are_recorded() {
    let (_guard, fixture) = (serial_guard(), fixture());
    let (module, session) = (&fixture.module, fixture.session);
    let mut named = Vec::new();
    let report = entries_during(fixture, || {
        let under = generate_aes_token_key(fixture, &[yes(CKA_WRAP), yes(CKA_UNWRAP)]);
        let key = generate_aes_token_key(fixture, &[yes(CKA_EXTRACTABLE)]);
        let (public, private) =
            ([bytes(CKA_EC_PARAMS, P256), yes(CKA_TOKEN)], [yes(CKA_TOKEN), yes(CKA_PRIVATE)]);
        let pair =
            module.generate_pair(session, CKM_EC_KEY_PAIR_GEN, &public, &private).expect("C_GenerateKeyPair");
        let mut wrapped = wrap(fixture, under, key);
        let again = unwrap(fixture, under, &mut wrapped);
        let note = [number(CKA_CLASS, CKO_DATA), yes(CKA_TOKEN), yes(CKA_PRIVATE), bytes(CKA_VALUE, b"v")];
        let note = module.create(session, &note).expect("C_CreateObject");
        set_attribute(fixture, note, &bytes(CKA_LABEL, b"another"));
        named = [under, key, pair.public, pair.private, again, note]
            .map(|object| read_unique_id(fixture, object))
            .to_vec();
        module.destroy(session, again).expect("C_DestroyObject");
    });
    let expected = ["generate", "generate", "generate-pair", "wrap", "unwrap", "create", "modify", "destroy"];
    assert_eq!(event_names(&report), expected);
    let objects: Vec<_> = report.iter().map(|entry| entry["objects"].clone()).collect();
    let (under, key, public, private) = (&named[0], &named[1], &named[2], &named[3]);
    let about = |ids: &[&String]| serde_json::json!(ids);
    assert_eq!(objects[..4], [about(&[under]), about(&[key]), about(&[public, private]), about(&[key])]);
    assert_eq!(objects[4..], [&named[4], &named[5], &named[5], &named[4]].map(|id| about(&[id])));
    assert_eq!(
        (&report[3]["details"]["under"], &report[4]["details"]["under"]),
        (&about(&[under])[0], &about(&[under])[0])
    );
    assert_eq!(report[2]["details"]["mechanism"], "CKM_EC_KEY_PAIR_GEN");
    assert!(report.iter().all(|entry| entry["actor"]["name"] == "user" && entry["actor"]["role"] == "CU"));
    let all = format!("{report:?}");
    assert!(!all.contains("label that") && !all.contains("another"), "{all}");
    let of_key = list_audit_entries(fixture, &["--object", key]);
    assert_eq!(event_names(&of_key), ["generate", "wrap"]);
}

#[test]
fn a_session_copy_is_recorded_under_the_id_of_its_original() {
    let (_guard, fixture) = (serial_guard(), fixture());
    let copy = |key| {
        let (changes, mut copy) = ([no(CKA_TOKEN)], 0);
        let mut changes = template(&changes);
        assert_eq!(
            call!(fixture.module, C_CopyObject, fixture.session, key, changes.as_mut_ptr(), 1, &mut copy),
            CKR_OK
        );
        copy
    };
    let under = generate_aes_token_key(fixture, &[yes(CKA_WRAP), yes(CKA_UNWRAP)]);
    let key = generate_aes_token_key(fixture, &[yes(CKA_EXTRACTABLE)]);
    let audited = generate_aes_token_key(fixture, &[yes(AUDIT_USE)]);
    let report = entries_during(fixture, || {
        let mut wrapped = wrap(fixture, copy(under), copy(copy(key)));
        unwrap(fixture, copy(under), &mut wrapped);
        assert_eq!(sign_with_cmac(fixture, copy(audited)), CKR_OK);
    });
    assert_eq!(event_names(&report), ["wrap", "unwrap", "use"]);
    assert_eq!(report[0]["objects"][0], read_unique_id(fixture, key));
    assert_eq!(report[0]["details"]["under"], read_unique_id(fixture, under));
    assert_eq!(report[1]["details"]["under"], read_unique_id(fixture, under));
    assert_eq!(report[2]["objects"][0], read_unique_id(fixture, audited));
}

#[test]
fn session_objects_ordinary_uses_and_failed_calls_are_not_recorded() {
    let (_guard, fixture) = (serial_guard(), fixture());
    let (module, session) = (&fixture.module, fixture.session);
    let key = generate_aes_token_key(fixture, &[]);
    let report = entries_during(fixture, || {
        let own = [number(CKA_VALUE_LEN, 32), no(CKA_TOKEN), yes(CKA_WRAP)];
        let passing = module.generate(session, CKM_AES_KEY_GEN, &own).expect("session key");
        let other = [number(CKA_VALUE_LEN, 32), yes(CKA_EXTRACTABLE)];
        let other = module.generate(session, CKM_AES_KEY_GEN, &other).expect("session key");
        wrap(fixture, passing, other);
        module.destroy(session, passing).expect("destroy");
        assert_eq!((0..20).map(|_| sign_with_cmac(fixture, key)).max(), Some(CKR_OK));
        let bad = module.generate(session, CKM_AES_KEY_GEN, &[number(CKA_VALUE_LEN, 33), yes(CKA_TOKEN)]);
        assert!(bad.is_err());
    });
    assert_eq!(
        report,
        Vec::<Value>::new(),
        "session objects, ordinary key uses and failed calls must not be logged"
    );
}

#[test]
fn audit_use_attribute_records_each_use() {
    let (_guard, fixture) = (serial_guard(), fixture());
    let (module, session) = (&fixture.module, fixture.session);
    let key = generate_aes_token_key(fixture, &[yes(AUDIT_USE)]);
    assert_eq!(module.attribute(session, key, AUDIT_USE), Ok(vec![CK_TRUE]));
    let report = entries_during(fixture, || {
        assert_eq!((0..3).map(|_| sign_with_cmac(fixture, key)).max(), Some(CKR_OK));
        let mut wrong = mechanism(CKM_ECDSA);
        assert_eq!(call!(module, C_SignInit, session, &mut wrong, key), CKR_KEY_TYPE_INCONSISTENT);
    });
    assert_eq!(
        event_names(&report),
        ["use", "use", "use"],
        "expected one entry for each operation that started"
    );
    let details = (&report[0]["details"]["purpose"], &report[0]["details"]["mechanism"]);
    assert_eq!(details, (&"sign".into(), &"CKM_AES_CMAC".into()));
    assert_eq!(report[0]["objects"][0], read_unique_id(fixture, key).as_str());
    // The owner may turn off usage auditing, and that change is itself audited.
    let report = entries_during(fixture, || {
        set_attribute(fixture, key, &no(AUDIT_USE));
        assert_eq!(sign_with_cmac(fixture, key), CKR_OK);
    });
    assert_eq!(event_names(&report), ["modify"]);
    assert_eq!(report[0]["details"]["attributes"], "CKA_STRONGROOM_AUDIT_USE");
    let plain = generate_aes_token_key(fixture, &[]);
    assert_eq!(
        module.attribute(session, plain, AUDIT_USE),
        Ok(vec![CK_FALSE]),
        "the attribute should default to false"
    );
}

#[test]
fn unauthenticated_caller_cannot_flood_log_with_session_keys() {
    let (_guard, fixture) = (serial_guard(), fixture());
    let (module, session) = (&fixture.module, fixture.session);
    let stored = generate_aes_token_key(fixture, &[yes(AUDIT_USE), no(CKA_PRIVATE)]);
    let uses = |key: &dyn Fn() -> CK_OBJECT_HANDLE| {
        let entries = entries_during(fixture, || {
            (0..30).for_each(|_| assert_eq!(sign_with_cmac(fixture, key()), CKR_OK))
        });
        event_names(&entries).iter().filter(|event| **event == "use").count()
    };
    check(call!(module, C_Logout, session)).expect("logout");
    let own = [number(CKA_VALUE_LEN, 32), yes(AUDIT_USE), no(CKA_PRIVATE)];
    let (in_session, mut copy) = ([no(CKA_TOKEN)], 0);
    let mut changes = template(&in_session);
    check(call!(module, C_CopyObject, session, stored, changes.as_mut_ptr(), 1, &mut copy)).expect("a copy");
    let of_own = uses(&|| module.generate(session, CKM_AES_KEY_GEN, &own).expect("a session key"));
    let counts = [of_own, uses(&|| stored), uses(&|| copy)];
    module.login(session, CKU_USER, pkcs11_tests::PIN).expect("login");
    assert_eq!(counts, [4, 30, 30]);
}

#[test]
fn module_logins_are_recorded() {
    let (_guard, fixture) = (serial_guard(), fixture());
    let (module, session) = (&fixture.module, fixture.open());
    let report = entries_during(fixture, || {
        check(call!(module, C_Logout, session)).expect("logout");
        let (mut name, mut pin) = (*b"mallory", *b"guess");
        let code = call!(module, C_LoginUser, session, CKU_USER, pin.as_mut_ptr(), 5, name.as_mut_ptr(), 7);
        assert_eq!(code, CKR_PIN_INCORRECT);
        module.login(session, CKU_SO, SO_PIN).expect("SO login");
        module.init_pin(session, pkcs11_tests::PIN).expect("C_InitPIN");
        check(call!(module, C_Logout, session)).expect("logout");
        module.login(session, CKU_USER, pkcs11_tests::PIN).expect("login");
    });
    let about = |entry: &Value| {
        let person = if entry["actor"].is_null() { &entry["user"] } else { &entry["actor"] };
        format!("{} {}", entry["event"].as_str().expect("event"), person["name"].as_str().expect("name"))
    };
    let report: Vec<_> = report.iter().map(about).collect();
    // The officer's login appears as `logins-repeated`, not `login`, because this process already logged in as the
    // officer to create the token.
    assert_eq!(report[..2], ["logout user", "login-failed mallory"]);
    assert_eq!(report[2..4], ["logins-repeated so", "password-reset so"], "{report:?}");
    assert!(report[4..].contains(&"login user".to_owned()), "{report:?}");
    check(call!(module, C_CloseSession, session)).expect("close");
}

fn run_openssl(words: &[&str], directory: &Path) -> Output {
    Command::new("openssl").args(words).current_dir(directory).output().expect("openssl must be installed")
}

/// Returns the SHA-256 hash of a line, computed by openssl.
fn sha256(line: &str, directory: &Path) -> String {
    std::fs::write(directory.join("line"), line).expect("line");
    let ran = run_openssl(&["dgst", "-sha256", "-r", "line"], directory);
    to_lossy_string(&ran.stdout)[..64].to_owned()
}

#[test]
fn export_is_verifiable_with_openssl() {
    let (_guard, fixture) = (serial_guard(), fixture());
    generate_aes_token_key(fixture, &[]);
    let directory = tempfile::tempdir().expect("temporary directory");
    let path_of = |name: &str| directory.path().join(name).display().to_string();
    run_audit_successfully(fixture, &["export", "--output", &path_of("log.jsonl")]);
    assert!(
        !run_audit_command(fixture, &["export", "--output", &path_of("log.jsonl")]).status.success(),
        "an export must not overwrite a file"
    );
    std::fs::write(path_of("key.pem"), run_audit_successfully(fixture, &["key"])).expect("key");
    let export = std::fs::read_to_string(path_of("log.jsonl")).expect("export");
    let lines: Vec<&str> = export.lines().collect();
    let mut previous = "0".repeat(64);
    for line in &lines {
        let entry: Value = serde_json::from_str(line).expect("JSON");
        assert_eq!(entry["previous"], previous.as_str());
        previous = sha256(line, directory.path());
    }
    let last: Value = serde_json::from_str(lines.last().expect("a line")).expect("JSON");
    assert_eq!(last["event"], "checkpoint");
    let detail = |name: &str| last["details"][name].as_str().expect("detail").to_owned();
    let (sequence, hash) = (lines.len() - 1, last["previous"].as_str().expect("hash"));
    let statement = format!("strongroom audit checkpoint 1\n{}\n{sequence}\n{hash}\n", detail("token"));
    std::fs::write(path_of("statement"), statement).expect("statement");
    let signature: Vec<u8> = (0..64)
        .map(|at| u8::from_str_radix(&detail("signature")[2 * at..2 * at + 2], 16).expect("hex"))
        .collect();
    std::fs::write(path_of("signature"), signature).expect("signature");
    let check = [
        "pkeyutl",
        "-verify",
        "-pubin",
        "-inkey",
        "key.pem",
        "-rawin",
        "-in",
        "statement",
        "-sigfile",
        "signature",
    ];
    let ran = run_openssl(&check, directory.path());
    assert!(ran.status.success(), "{}{}", to_lossy_string(&ran.stdout), to_lossy_string(&ran.stderr));
}

#[test]
fn verify_reports_tampered_export() {
    let (_guard, fixture) = (serial_guard(), fixture());
    let directory = tempfile::tempdir().expect("temporary directory");
    let path_of = |name: &str| directory.path().join(name).display().to_string();
    run_audit_successfully(fixture, &["export", "--output", &path_of("log.jsonl")]);
    std::fs::write(path_of("key.pem"), run_audit_successfully(fixture, &["key"])).expect("key");
    let whole = std::fs::read_to_string(path_of("log.jsonl")).expect("export");
    let fine =
        run_audit_successfully(fixture, &["verify", &path_of("log.jsonl"), "--key", &path_of("key.pem")]);
    assert!(fine.contains("; 0 faults"), "{fine}");
    let output: Value =
        serde_json::from_str(&run_audit_successfully(fixture, &["verify", "--json", &path_of("log.jsonl")]))
            .expect("JSON");
    let found = &output["data"];
    assert_eq!((&found["first"], &found["faults"]), (&1.into(), &serde_json::json!([])));
    assert_eq!(found["signed"].as_u64().expect("signed") + 1, found["last"].as_u64().expect("last"));
    let without = |gone: usize| {
        let lines =
            whole.lines().enumerate().filter(|(at, _)| *at != gone).map(|(_, line)| format!("{line}\n"));
        lines.collect::<String>()
    };
    for (what, changed, word) in [
        ("edited", whole.replacen("user-created", "user-creaTed", 1), "altered, or the log was forked"),
        ("cut", without(2), "missing"),
        ("a bit", whole.replacen("\"sequence\":3", "\"sequence\":7", 1), "missing"),
        ("not one", "what is this\n".to_owned(), "not an audit log entry"),
        ("empty", String::new(), "no entries"),
    ] {
        std::fs::write(path_of("changed"), &changed).expect("write");
        let ran = run_audit_command(fixture, &["verify", &path_of("changed"), "--key", &path_of("key.pem")]);
        let words = to_lossy_string(&ran.stdout) + &to_lossy_string(&ran.stderr);
        assert!(!ran.status.success() && words.contains(word), "{what}: {words}");
    }
}

#[test]
fn token_log_must_extend_earlier_export() {
    let (_guard, fixture) = (serial_guard(), fixture());
    let directory = tempfile::tempdir().expect("temporary directory");
    let export = directory.path().join("log.jsonl").display().to_string();
    run_audit_successfully(fixture, &["export", "--output", &export]);
    generate_aes_token_key(fixture, &[]);
    run_audit_successfully(fixture, &["verify", "--against", &export]);
    // Copy the token, and let the copy and the original diverge. Each audit log is valid by itself, but the original
    // must not verify against the copy's export.
    for name in ["config.toml", "token.db", "token.db-wal", "token.seal"] {
        std::fs::copy(fixture.directory().join(name), directory.path().join(name)).expect("copy");
    }
    let copy = |words: &[&str]| {
        let mut command = cli::program();
        command.arg("--config").arg(directory.path().join("config.toml")).arg("audit").args(words);
        command.officer_password(pkcs11_tests::SO_PIN).run()
    };
    assert!(
        copy(&["verify", "--against", &export]).status.success(),
        "a current copy should contain the whole export"
    );
    let others = directory.path().join("other.jsonl").display().to_string();
    let ran = copy(&["export", "--output", &others]);
    assert!(ran.status.success(), "{}", to_lossy_string(&ran.stderr));
    run_audit_successfully(fixture, &["verify", &others]);
    generate_aes_token_key(fixture, &[]);
    let ran = run_audit_command(fixture, &["verify", "--against", &others]);
    let words = to_lossy_string(&ran.stderr);
    assert!(!ran.status.success() && words.contains("truncated, forked or"), "{words}");
}

#[test]
fn reading_the_audit_log_requires_an_officer() {
    let (_guard, fixture) = (serial_guard(), fixture());
    for words in [&["list"][..], &["export"], &["follow"]] {
        let mut command = cli::program();
        command.arg("--config").arg(&fixture.config).arg("audit").args(words);
        let ran = command.env("STRONGROOM_OFFICER_PASSWORD", "no-officer").run();
        assert!(
            !ran.status.success() && ran.stdout.is_empty(),
            "{words:?}: {}",
            to_lossy_string(&ran.stdout)
        );
        let user = [words, &["--officer", "user"]].concat();
        let ran = run_audit_command(fixture, &user);
        assert!(!ran.status.success() && ran.stdout.is_empty(), "{user:?}: {}", to_lossy_string(&ran.stdout));
        // A successful login resets the officer's failure count, which would otherwise soon lock the account.
        run_audit_successfully(fixture, &["list", "--last", "1"]);
    }
    let session = fixture.module.session(RW).expect("session");
    check(call!(fixture.module, C_CloseSession, session)).expect("close");
}

#[test]
fn follow_prints_new_entries() {
    use std::io::{BufRead, BufReader};
    let (_guard, fixture) = (serial_guard(), fixture());
    let mut command = cli::command(&fixture.config, &["audit", "follow", "--json", "--event", "generate"]);
    command.officer_password(pkcs11_tests::SO_PIN).stdout(std::process::Stdio::piped());
    let mut follower = command.spawn().expect("strongroom");
    let report = BufReader::new(follower.stdout.take().expect("output"));
    let before = list_audit_entries(fixture, &["--event", "generate"]).len();
    // `follow` may skip entries written before it logs in, so wait until its login appears in the log.
    let by = |pid: u32| list_audit_entries(fixture, &[]).iter().any(|entry| entry["process"]["pid"] == pid);
    while !by(follower.id()) {}
    let maker = std::thread::spawn(move || report.lines().next().expect("a line").expect("text"));
    let mut made = before;
    while !maker.is_finished() {
        generate_aes_token_key(fixture, &[]);
        made += 1;
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
    let line: Value = serde_json::from_str(&maker.join().expect("reader")).expect("JSON");
    assert_eq!((&line["event"], &line["actor"]["name"]), (&"generate".into(), &"user".into()));
    assert!(made > before);
    follower.kill().expect("kill");
    follower.wait().expect("wait");
}
