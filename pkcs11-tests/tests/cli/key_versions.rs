//! Tests key rotation through the module and the CLI: versions of every key type, rotation under concurrent use, and
//! crashes. A change by one process takes effect in all.

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, CliFixture, RunCommand};
use pkcs11_tests::keys::{Attribute, ED25519, P256, bytes, number, template, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::role::{self, Role};
use pkcs11_tests::{Module, PIN, RW, Result, call, cheap_config, check, create_crypto_user, steps};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::ptr::null_mut;
use std::sync::OnceLock;

const SHARED_WITH: CK_ATTRIBUTE_TYPE = CKA_VENDOR_DEFINED | 0x5352_0003;
const BOB_PIN: &[u8] = b"bob:bob-9876";
const NOT_PERMITTED: CK_RV = CKR_KEY_FUNCTION_NOT_PERMITTED;

struct LifecycleFixture {
    module: Module,
    session: CK_SESSION_HANDLE,
    config: PathBuf,
    _directory: tempfile::TempDir,
}

/// Returns the shared token fixture. The key owner is logged in, and a second user, bob, exists.
fn shared_fixture() -> &'static LifecycleFixture {
    static FIXTURE: OnceLock<LifecycleFixture> = OnceLock::new();
    FIXTURE.get_or_init(|| {
        let (directory, config) = cheap_config();
        let module = Module::load();
        module.initialize(&config).expect("C_Initialize");
        module.create_token();
        create_crypto_user(&config, "bob", b"bob-9876");
        LifecycleFixture { session: module.user(), module, config, _directory: directory }
    })
}

/// Opens a separate session for one test.
fn open_session() -> (&'static Module, CK_SESSION_HANDLE) {
    (&shared_fixture().module, shared_fixture().module.session(RW).expect("session"))
}

fn command(config: &Path, arguments: &[&str]) -> Command {
    let mut command = cli::command(config, arguments);
    command.user_password(PIN);
    command
}

fn run_json(config: &Path, arguments: &[&str]) -> serde_json::Value {
    let output = command(config, arguments).arg("--json").run();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{arguments:?}: {text}");
    serde_json::from_str::<serde_json::Value>(&text).expect("JSON")["data"].clone()
}

type InitFunction = unsafe extern "C" fn(CK_SESSION_HANDLE, *mut CK_MECHANISM, CK_OBJECT_HANDLE) -> CK_RV;
type SinglePartFunction =
    unsafe extern "C" fn(CK_SESSION_HANDLE, *mut CK_BYTE, CK_ULONG, *mut CK_BYTE, *mut CK_ULONG) -> CK_RV;

fn operation_functions(module: &Module, name: &str) -> (Option<InitFunction>, Option<SinglePartFunction>) {
    // SAFETY: `module.list` points to the function list of the loaded module.
    let list = unsafe { &*module.list };
    match name {
        "sign" => (list.C_SignInit, list.C_Sign),
        "encrypt" => (list.C_EncryptInit, list.C_Encrypt),
        "decrypt" => (list.C_DecryptInit, list.C_Decrypt),
        other => panic!("{other}"),
    }
}

/// Runs a single-part sign, encrypt or decrypt operation, and returns its output.
fn run_operation(
    (module, session): (&Module, CK_SESSION_HANDLE),
    operation: &str,
    kind: CK_MECHANISM_TYPE,
    key: CK_OBJECT_HANDLE,
    data: &[u8],
) -> Result<Vec<u8>> {
    let (init, process) = operation_functions(module, operation);
    let (mut out, mut length) = (vec![0; 5000], 5000);
    let (at, size) = (data.as_ptr().cast_mut(), data.len() as CK_ULONG);
    // SAFETY: the function belongs to the loaded module, and the mechanism outlives the call.
    check(unsafe { init.expect("begin")(session, &mut mechanism(kind), key) })?;
    // SAFETY: the function belongs to the loaded module, and both buffers have the lengths that are passed.
    check(unsafe { process.expect("work")(session, at, size, out.as_mut_ptr(), &mut length) })?;
    out.truncate(length as usize);
    Ok(out)
}

fn verify(
    (module, session): (&Module, CK_SESSION_HANDLE),
    kind: CK_MECHANISM_TYPE,
    key: CK_OBJECT_HANDLE,
    signature: &[u8],
) -> CK_RV {
    let begun = call!(module, C_VerifyInit, session, &mut mechanism(kind), key);
    if begun != CKR_OK {
        return begun;
    }
    let (at, length) = (signature.as_ptr().cast_mut(), signature.len() as CK_ULONG);
    call!(module, C_Verify, session, DATA.as_ptr().cast_mut(), DATA.len() as CK_ULONG, at, length)
}

const DATA: [u8; 32] = [5; 32];

fn set_attribute(kind: CK_ATTRIBUTE_TYPE, value: &[u8], key: CK_OBJECT_HANDLE) -> CK_RV {
    let (at, attributes) = (shared_fixture(), [bytes(kind, value)]);
    call!(at.module, C_SetAttributeValue, at.session, key, template(&attributes).as_mut_ptr(), 1)
}

fn find_by_label(
    (module, session): (&Module, CK_SESSION_HANDLE),
    label: &str,
    class: CK_OBJECT_CLASS,
) -> Vec<CK_OBJECT_HANDLE> {
    module.find(session, &[bytes(CKA_LABEL, label.as_bytes()), number(CKA_CLASS, class)]).expect("find")
}

/// Runs as a child process that is logged in as the user bob, and serves commands from the parent test.
///
/// * `by-label LABEL` repeatedly finds the key and signs with it, until a secret key `LABEL-end` exists. It prints how
///   many attempts returned CKR_KEY_FUNCTION_NOT_PERMITTED, or the first other error.
/// * `signed` prints the number of signatures.
#[test]
#[ignore = "a role of the tests below"]
fn role_bob() {
    let module = Module::load();
    assert_eq!(call!(module, C_Initialize, null_mut()), CKR_OK);
    let session = module.session(RW).expect("session");
    module.login(session, CKU_USER, BOB_PIN).expect("bob");
    let (mut signed, mut held) = (0, 0);
    role::serve_requests(|word, rest| match word {
        "by-label" => {
            let (end, mut refused) = (format!("{rest}-end"), 0);
            signed = 0;
            while find_by_label((&module, session), &end, CKO_SECRET_KEY).is_empty() {
                let found = find_by_label((&module, session), rest, CKO_PRIVATE_KEY);
                let [key] = found[..] else { return format!("found-{}", found.len()) };
                match run_operation((&module, session), "sign", CKM_ECDSA, key, &DATA) {
                    Ok(_) => signed += 1,
                    Err(NOT_PERMITTED) => refused += 1,
                    Err(other) => return format!("{other:#x}"),
                }
            }
            refused.to_string()
        }
        "signed" => signed.to_string(),
        "hold" => {
            held = find_by_label((&module, session), rest, CKO_PRIVATE_KEY)[0];
            held.to_string()
        }
        "sign" => {
            let result = run_operation((&module, session), "sign", CKM_ECDSA, held, &DATA);
            result.err().unwrap_or(CKR_OK).to_string()
        }
        other => panic!("{other:?}"),
    });
}

fn generate_pair(
    label: &str,
    public: &[Attribute],
    private: &[Attribute],
    kind: CK_MECHANISM_TYPE,
) -> CK_OBJECT_HANDLE {
    let own = [yes(CKA_TOKEN), bytes(CKA_LABEL, label.as_bytes()), bytes(CKA_ID, b"\x07")];
    let (public, private) = ([&own[..], public].concat(), [&own[..], private].concat());
    shared_fixture()
        .module
        .generate_pair(shared_fixture().session, kind, &public, &private)
        .expect("pair")
        .private
}

fn generate_ec_key(label: &str, private: &[Attribute]) -> CK_OBJECT_HANDLE {
    generate_pair(label, &[bytes(CKA_EC_PARAMS, P256)], private, CKM_EC_KEY_PAIR_GEN)
}

/// Rotates a key while another process signs by label. That process always finds exactly one key. If the rotation falls
/// between its search and its C_SignInit, it may get CKR_KEY_FUNCTION_NOT_PERMITTED, as documented, but no other error.
#[test]
fn rotation_is_atomic_for_a_concurrent_signer() {
    let at = shared_fixture();
    let (owner_session, label) = (open_session(), "under-use");
    let first = generate_ec_key(label, &[bytes(SHARED_WITH, b"bob")]);
    let old = run_operation(owner_session, "sign", CKM_ECDSA, first, &DATA).expect("sign");
    let mut bob = Role::start(&at.config, "role_bob");
    bob.send("by-label under-use");
    for version in 2..8 {
        assert_eq!(run_json(&at.config, &["key", "rotate", label, "--retire-now"])["version"], version);
    }
    let end = bytes(CKA_LABEL, b"under-use-end");
    let end = [yes(CKA_TOKEN), end, number(CKA_VALUE_LEN, 32), bytes(SHARED_WITH, b"bob")];
    at.module.generate(at.session, CKM_AES_KEY_GEN, &end).expect("generate the key that signals the end");
    let refused = bob.read_response();
    println!("refused {refused} times, signed {} times", bob.request("signed now"));
    assert!(refused.parse::<u32>().is_ok(), "{refused}");
    assert!(bob.request_number("signed now") > 0);
    let versions = run_json(&at.config, &["key", "versions", label])["versions"].clone();
    let report: Vec<_> =
        versions.as_array().expect("list").iter().map(|row| (&row["version"], &row["state"])).collect();
    assert_eq!(report.len(), 7);
    for (index, (version, state)) in report.into_iter().enumerate() {
        assert_eq!(*version, index + 1);
        assert_eq!(*state, if index == 6 { "in use" } else { "replaced" });
    }
    // The first version still verifies, but no process can sign with it.
    let public = find_by_label(owner_session, "under-use.v1", CKO_PUBLIC_KEY);
    assert_eq!(verify(owner_session, CKM_ECDSA, public[0], &old), CKR_OK);
    assert_eq!(run_operation(owner_session, "sign", CKM_ECDSA, first, &DATA), Err(NOT_PERMITTED));
    bob.request("hold under-use.v3");
    assert_eq!(bob.request_number("sign now"), NOT_PERMITTED);
    let newest = find_by_label(owner_session, label, CKO_PUBLIC_KEY);
    let private = find_by_label(owner_session, label, CKO_PRIVATE_KEY);
    let new = run_operation(owner_session, "sign", CKM_ECDSA, private[0], &DATA).expect("sign");
    assert_eq!(verify(owner_session, CKM_ECDSA, newest[0], &new), CKR_OK);
    assert_eq!(verify(owner_session, CKM_ECDSA, public[0], &new), CKR_SIGNATURE_INVALID);
    bob.finish();
}

#[test]
fn keys_of_every_type_get_new_versions() {
    let (at, owner_session) = (shared_fixture(), open_session());
    let secret = |label: &str, kind, more: &[Attribute]| {
        let own = [yes(CKA_TOKEN), bytes(CKA_LABEL, label.as_bytes())];
        at.module.generate(at.session, kind, &[&own[..], more].concat()).expect("secret")
    };
    let rsa = [number(CKA_MODULUS_BITS, 2048), bytes(CKA_PUBLIC_EXPONENT, &[1, 0, 1])];
    generate_pair("t-rsa", &rsa, &[], CKM_RSA_PKCS_KEY_PAIR_GEN);
    generate_pair("t-ed", &[bytes(CKA_EC_PARAMS, ED25519)], &[], CKM_EC_EDWARDS_KEY_PAIR_GEN);
    generate_pair("t-ml-dsa", &[number(CKA_PARAMETER_SET, CKP_ML_DSA_65)], &[], CKM_ML_DSA_KEY_PAIR_GEN);
    secret("t-generic", CKM_GENERIC_SECRET_KEY_GEN, &[number(CKA_VALUE_LEN, 48)]);
    secret("t-hmac", CKM_SHA256_KEY_GEN, &[number(CKA_VALUE_LEN, 32)]);
    let imported = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES), yes(CKA_TOKEN)];
    let value = [bytes(CKA_LABEL, b"t-imported"), bytes(CKA_VALUE, &[3; 24])];
    at.module
        .create(at.session, &[imported, [value[0].clone(), value[1].clone(), yes(CKA_ENCRYPT)]].concat())
        .expect("AES");
    for (label, class, kind) in [
        ("t-rsa", CKO_PRIVATE_KEY, CKM_SHA256_RSA_PKCS),
        ("t-ed", CKO_PRIVATE_KEY, CKM_EDDSA),
        ("t-ml-dsa", CKO_PRIVATE_KEY, CKM_ML_DSA),
        ("t-generic", CKO_SECRET_KEY, CKM_SHA256_HMAC),
        ("t-hmac", CKO_SECRET_KEY, CKM_SHA256_HMAC),
        ("t-imported", CKO_SECRET_KEY, CKM_AES_CMAC),
    ] {
        let old = find_by_label(owner_session, label, class)[0];
        let signature = run_operation(owner_session, "sign", kind, old, &DATA)
            .unwrap_or_else(|code| panic!("{label}: {code:#x}"));
        run_json(&at.config, &["key", "rotate", label, "--retire-now"]);
        let new = find_by_label(owner_session, label, class);
        assert!(new.len() == 1 && new[0] != old, "{label}");
        assert_eq!(run_operation(owner_session, "sign", kind, old, &DATA), Err(NOT_PERMITTED), "{label}");
        let public = if class == CKO_SECRET_KEY {
            old
        } else {
            find_by_label(owner_session, &format!("{label}.v1"), CKO_PUBLIC_KEY)[0]
        };
        assert_eq!(verify(owner_session, kind, public, &signature), CKR_OK, "{label}");
        let next = run_operation(owner_session, "sign", kind, new[0], &DATA)
            .unwrap_or_else(|code| panic!("{label}: {code:#x}"));
        assert_eq!(verify(owner_session, kind, public, &next), CKR_SIGNATURE_INVALID, "{label}");
        for back in [CKA_SIGN, CKA_ENCRYPT, CKA_WRAP] {
            let refused = set_attribute(back, &[1], old);
            assert!(
                [CKR_ATTRIBUTE_READ_ONLY, CKR_ATTRIBUTE_TYPE_INVALID].contains(&refused),
                "{label}: {back:#x}"
            );
        }
        for same in [CKA_KEY_TYPE, CKA_SENSITIVE, CKA_EXTRACTABLE, CKA_PRIVATE] {
            let read = |key| at.module.attribute(at.session, key, same);
            assert_eq!(read(old), read(new[0]), "{label}");
        }
        assert_eq!(
            at.module.attribute(at.session, new[0], CKA_LOCAL),
            Ok(vec![1]),
            "{label}: the new version should have CKA_LOCAL set"
        );
        // The new key version inherits the CKA_ID. In this test, only the key pairs have one.
        let id = at.module.attribute(at.session, new[0], CKA_ID).expect("id");
        assert_eq!(id == [7], class == CKO_PRIVATE_KEY, "{label}");
    }
    // After an AES key is rotated, the old version must still decrypt existing data.
    let old = secret("t-aes", CKM_AES_KEY_GEN, &[number(CKA_VALUE_LEN, 32)]);
    let sealed = run_operation(owner_session, "encrypt", CKM_AES_ECB, old, &DATA).expect("encrypt");
    // Applications that decrypt by label keep working until the owner finishes the rotation.
    assert_eq!(run_json(&at.config, &["key", "rotate", "t-aes"])["key"], "t-aes.next");
    assert_eq!(find_by_label(owner_session, "t-aes", CKO_SECRET_KEY), [old]);
    assert_eq!(run_operation(owner_session, "encrypt", CKM_AES_ECB, old, &DATA), Ok(sealed.clone()));
    run_json(&at.config, &["key", "rotate", "t-aes", "--finish"]);
    // A search re-reads the token file. Without one, this process may not see the rotation for 50 ms.
    let new = find_by_label(owner_session, "t-aes", CKO_SECRET_KEY)[0];
    assert_eq!(run_operation(owner_session, "decrypt", CKM_AES_ECB, old, &sealed), Ok(DATA.to_vec()));
    assert_eq!(
        run_operation(owner_session, "encrypt", CKM_AES_ECB, old, &DATA),
        Ok(sealed.clone()),
        "the old version should still encrypt until the end of tomorrow"
    );
    assert_ne!(run_operation(owner_session, "decrypt", CKM_AES_ECB, new, &sealed), Ok(DATA.to_vec()));
}

/// Runs `strongroom` with the I/O fault injection library (`c/steps.c`) preloaded. Returns whether the command
/// succeeded, and the names of its I/O calls.
fn run_with_fault_injection(
    config: &Path,
    preloaded: &Path,
    words: &[&str],
    mode: &str,
    step: usize,
) -> (bool, Vec<String>) {
    let directory = config.parent().expect("the parent directory");
    let log = directory.with_extension("steps");
    let mut command = command(config, words);
    command.env("LD_PRELOAD", preloaded).env("STEPS_FOLDER", directory).env("STEPS_LOG", &log);
    let output = command.env("STEPS_MODE", mode).env("STEPS_AT", step.to_string()).output();
    let output = output.expect("strongroom");
    let text = std::fs::read_to_string(&log).unwrap_or_default();
    let _ = std::fs::remove_file(log);
    (output.status.success(), text.lines().map(str::to_owned).collect())
}

/// A key rotation is atomic: if the process is killed at any I/O call, the rotation is either complete or absent.
#[test]
fn killed_rotation_leaves_exactly_one_active_key() {
    let (at, label) = (shared_fixture(), "killed");
    generate_ec_key(label, &[]);
    let directory = tempfile::tempdir().expect("a temporary directory");
    let preloaded = steps::build_fault_injection_library(directory.path());
    let words = ["key", "rotate", label, "--retire-now"];
    let (whole, names) = run_with_fault_injection(&at.config, &preloaded, &words, "count", 0);
    assert!(whole, "{names:?}");
    let writes = |name: &String| name.starts_with("write") || name.starts_with("sync");
    let writing: Vec<_> = (1..=names.len()).filter(|step| writes(&names[step - 1])).collect();
    let (mut rotated, mut killed) = (2, 0);
    for step in steps::select_faults(writing) {
        // If other tests write concurrently, the rotation may need fewer I/O calls and finish before it is killed.
        killed += u32::from(!run_with_fault_injection(&at.config, &preloaded, &words, "kill", step).0);
        let found =
            [CKO_PRIVATE_KEY, CKO_PUBLIC_KEY].map(|class| find_by_label(open_session(), label, class).len());
        assert_eq!(found, [1, 1], "step {step}: {}", names[step - 1]);
        let versions = run_json(&at.config, &["key", "versions", label])["versions"].clone();
        let versions = versions.as_array().expect("list");
        assert!([rotated, rotated + 1].contains(&versions.len()), "step {step}");
        rotated = versions.len();
        for (index, row) in versions.iter().enumerate() {
            assert_eq!(row["version"], index + 1);
            assert_eq!(row["state"], if index == rotated - 1 { "in use" } else { "replaced" }, "step {step}");
        }
    }
    assert!(killed > 0, "no rotation was killed");
    assert!(command(&at.config, &["verify"]).run().status.success());
}

#[test]
fn restoring_an_old_version_keeps_the_active_one_after_others_were_given_away_and_returned() {
    let fixture = CliFixture::new();
    fixture.run_shell(
        "strongroom key create site --type AES-256; strongroom key rotate site --retire-now
        strongroom key transfer site.v1 --only --to bob; strongroom key rotate site --retire-now
        STRONGROOM_BACKUP_PASSPHRASE=a-long-passphrase strongroom backup create --out backup
        strongroom key transfer site.v2 --only --to bob; strongroom key rotate site --retire-now
        for key in site.v1 site.v2; do strongroom key transfer $key --only --to user --user bob; done",
    );
    let read = |field: &str| {
        let versions = fixture.json(&["key", "versions", "site"]);
        [2, 3].map(|index| versions["versions"][index][field].as_str().expect("a version").to_owned())
    };
    let [third, _] = read("id");
    fixture.run_shell(&format!(
        "STRONGROOM_BACKUP_PASSPHRASE=a-long-passphrase strongroom backup restore backup --force --only-version {third}"
    ));
    assert_eq!(read("state"), ["replaced", "in use"]);
}

#[test]
fn finishing_names_the_users_who_lose_the_key_and_a_restore_does_not_give_it_back() {
    let fixture = CliFixture::new();
    let output = fixture.run_shell(
        "strongroom key create site --type AES-256 --share-with bob; strongroom key unshare site bob --only
        strongroom key rotate site; strongroom key share site bob --only; strongroom key share site.next alice
        STRONGROOM_BACKUP_PASSPHRASE=a-long-passphrase strongroom backup create --out backup
        strongroom key rotate site --finish 2>&1",
    );
    for name in ["alice", "bob"] {
        cli::assert_contains(&output, &format!("key share KEY {name} --only"));
    }
    let list_users = |key: &str| fixture.json(&["key", "info", key])["shared_with"].to_string();
    assert_eq!(list_users("site"), "[]");
    fixture
        .run_shell("STRONGROOM_BACKUP_PASSPHRASE=a-long-passphrase strongroom backup restore backup --force");
    assert_eq!(list_users("site.next"), "[]");
    fixture.run_shell("strongroom key rotate site --finish; strongroom key share site bob --only");
    assert_eq!(list_users("site"), r#"["bob"]"#);
}

#[test]
fn rotating_a_retired_version_keeps_the_end_date_that_its_grace_period_hid() {
    let fixture = CliFixture::new();
    fixture.run_shell(
        "strongroom key create site --type AES-256; strongroom key set-validity site --only --until 2099-01-01
        strongroom key rotate site --retire-now; strongroom key rotate site; strongroom key rotate site --finish
        strongroom key delete site --only --yes; strongroom key rotate site.v2",
    );
    assert_eq!(fixture.json(&["key", "info", "site"])["end_date"], "2099-01-01");
}
