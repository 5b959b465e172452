//! Tests the hashes in audit entries, which let an auditor match the entries to public keys and certificates.

use super::{AUDIT_USE, entries_during, event_names, generate_aes_token_key, serial_guard, sign_with_cmac};
use cryptoki_sys::*;
use pkcs11_tests::cli::CliFixture;
use pkcs11_tests::keys::{P256, bytes, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::{Fixture, call, check, fixture};
use serde_json::Value;
use sha2::{Digest, Sha256};
use std::ptr::null_mut;

fn sha256_hex(data: &[u8]) -> String {
    Sha256::digest(data).iter().map(|byte| format!("{byte:02x}")).collect()
}

fn generate_audited_key(fixture: &Fixture) -> CK_OBJECT_HANDLE {
    let (public, private) = ([bytes(CKA_EC_PARAMS, P256)], [yes(CKA_TOKEN), yes(CKA_SIGN), yes(AUDIT_USE)]);
    fixture
        .module
        .generate_pair(fixture.session, CKM_EC_KEY_PAIR_GEN, &public, &private)
        .expect("a pair")
        .private
}

#[test]
fn each_signature_has_one_entry_with_the_hash_of_its_data() {
    let (_guard, fixture) = (serial_guard(), fixture());
    let (module, session, key) = (&fixture.module, fixture.open(), generate_audited_key(fixture));
    let ok = |code| check(code).expect("a call");
    let data = |text: &'static str| text.as_ptr().cast_mut();
    let (mut signature, mut length) = ([0; 64], 0);
    let (out, ecdsa) = (signature.as_mut_ptr(), &mut mechanism(CKM_ECDSA_SHA256));
    let entries = entries_during(fixture, || {
        ok(call!(module, C_SignInit, session, ecdsa, key));
        ok(call!(module, C_Sign, session, data("query"), 5, null_mut(), &mut length));
        assert_eq!(call!(module, C_Sign, session, data("short"), 5, out, &mut 1), CKR_BUFFER_TOO_SMALL);
        ok(call!(module, C_Sign, session, data("whole"), 5, out, &mut length));

        ok(call!(module, C_SignInit, session, ecdsa, key));
        ok(call!(module, C_SignUpdate, session, data("in "), 3));
        let (mut state, mut saved) = ([0; 4096], 4096);
        ok(call!(module, C_GetOperationState, session, state.as_mut_ptr(), &mut saved));
        ok(call!(module, C_SignUpdate, session, data("parts"), 5));
        ok(call!(module, C_SignFinal, session, out, &mut length));
        ok(call!(module, C_SetOperationState, session, state.as_mut_ptr(), saved, 0, key));
        ok(call!(module, C_SignUpdate, session, data("copy"), 4));
        ok(call!(module, C_SignFinal, session, out, &mut length));

        ok(call!(module, C_MessageSignInit, session, ecdsa, key));
        ok(call!(module, C_SignMessage, session, null_mut(), 0, data("query"), 5, null_mut(), &mut length));
        ok(call!(module, C_SignMessage, session, null_mut(), 0, data("message"), 7, out, &mut length));
        ok(call!(module, C_SignMessageBegin, session, null_mut(), 0));
        ok(call!(
            module,
            C_SignMessageNext,
            session,
            null_mut(),
            0,
            data("first "),
            6,
            null_mut(),
            null_mut()
        ));
        ok(call!(
            module,
            C_SignMessageNext,
            session,
            null_mut(),
            0,
            data("last"),
            4,
            null_mut(),
            &mut length
        ));
        ok(call!(module, C_SignMessageNext, session, null_mut(), 0, data("last"), 4, out, &mut length));
        ok(call!(module, C_MessageSignFinal, session));
    });
    ok(call!(module, C_CloseSession, session));
    let hashes: Vec<_> = entries.iter().map(|entry| entry["details"]["data_sha256"].clone()).collect();
    assert_eq!(
        hashes,
        ["whole", "in parts", "in copy", "message", "first last"].map(|data| sha256_hex(data.as_bytes()))
    );
    assert!(
        entries.iter().all(|entry| entry["actor"]["name"] == "user" && entry["details"]["digest"].is_null())
    );
}

#[test]
fn state_saved_before_auditing_began_is_refused_without_an_entry() {
    let (_guard, fixture) = (serial_guard(), fixture());
    let (module, session, key) = (&fixture.module, fixture.open(), generate_audited_key(fixture));
    let ok = |code| check(code).expect("a call");
    let set_auditing = |mut value: CK_BBOOL| {
        let mut attribute = CK_ATTRIBUTE { type_: AUDIT_USE, pValue: (&raw mut value).cast(), ulValueLen: 1 };
        ok(call!(module, C_SetAttributeValue, session, key, &mut attribute, 1));
    };
    set_auditing(CK_FALSE);
    ok(call!(module, C_SignInit, session, &mut mechanism(CKM_ECDSA_SHA256), key));
    ok(call!(module, C_SignUpdate, session, [1; 3].as_mut_ptr(), 3));
    let (mut state, mut saved) = ([0; 4096], 4096);
    ok(call!(module, C_GetOperationState, session, state.as_mut_ptr(), &mut saved));
    set_auditing(CK_TRUE);
    let entries = entries_during(fixture, || {
        let code = call!(module, C_SetOperationState, session, state.as_mut_ptr(), saved, 0, key);
        assert_eq!(code, CKR_SAVED_STATE_INVALID);
    });
    ok(call!(module, C_CloseSession, session));
    assert!(entries.is_empty(), "{entries:?}");
}

#[test]
fn the_input_of_a_mac_is_not_hashed_into_the_log() {
    let (_guard, fixture) = (serial_guard(), fixture());
    let key = generate_aes_token_key(fixture, &[yes(AUDIT_USE)]);
    let entries = entries_during(fixture, || assert_eq!(sign_with_cmac(fixture, key), CKR_OK));
    assert_eq!((event_names(&entries), &entries[0]["details"]["data_sha256"]), (vec!["use"], &Value::Null));
}

/// A Python script that signs under a zero file size limit, which makes every write to the token fail.
const SIGN_ON_A_FULL_DISK: &str = r#"
import ctypes as C, os, resource, sys
os.environ["STRONGROOM_CONFIG"] = "strongroom.toml"
module, U = C.CDLL(sys.argv[1]), C.c_ulong
session, key, found, private = U(), U(), U(), U(3)
assert module.C_Initialize(None) == 0 and module.C_OpenSession(U(0), U(6), None, None, C.byref(session)) == 0
assert module.C_Login(session, U(1), b"battery-staple", U(14)) == 0
assert module.C_FindObjectsInit(session, (U * 3)(0, C.addressof(private), 8), U(1)) == 0
assert module.C_FindObjects(session, C.byref(key), U(1), C.byref(found)) == 0 and found.value == 1
assert module.C_SignInit(session, (U * 3)(0x1044, 0, 0), key) == 0
resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0))
signature = C.create_string_buffer(64)
assert module.C_Sign(session, b"data", U(4), signature, C.byref(U(64))) != 0
assert signature.raw == bytes(64)
"#;

#[test]
fn signature_is_withheld_if_audit_entry_cannot_be_written() {
    let (_guard, vault) = (serial_guard(), CliFixture::new());
    vault.run_shell(
        "strongroom key create ca; strongroom key set-attribute ca --name strongroom-audit-use --value true",
    );
    let module = pkcs11_tests::module_path().canonicalize().expect("the module");
    vault.ran("python3", &["-c", SIGN_ON_A_FULL_DISK, module.to_str().expect("text")]);
    assert_eq!(vault.audit_events("use"), Vec::<Value>::new());
}

#[test]
fn an_auditor_matches_public_keys_and_certificates_with_openssl() {
    let (_guard, vault) = (serial_guard(), CliFixture::new());
    vault.run_shell(
        "strongroom key create ec
        openssl genpkey -algorithm RSA -out rsa.key; strongroom key import rsa.key
        openssl genpkey -algorithm ed25519 | openssl pkey -pubout -out ed.pem; strongroom key import ed.pem
        for key in ec rsa; do
            strongroom key export $key --out $key.pem
            strongroom key set-attribute $key --name strongroom-audit-use --value true
        done
        strongroom certificate self-sign ec --out certificate.pem
        openssl asn1parse -in certificate.pem -strparse 4 -noout -out tbs.der
        openssl dgst -sha256 -binary -out digest tbs.der",
    );
    let public = |name: &str| {
        Value::from(sha256_hex(&vault.openssl(&format!("pkey -pubin -in {name}.pem -outform DER"))))
    };
    let hashes = |event: &str| -> Vec<Value> {
        vault.audit_events(event).iter().map(|entry| entry["details"]["public_key_sha256"].clone()).collect()
    };
    assert_eq!(
        (hashes("generate-pair"), hashes("create")),
        (vec![public("ec")], vec![public("rsa"), public("ed")])
    );

    let digest_info = b"\x30\x31\x30\x0d\x06\x09\x60\x86\x48\x01\x65\x03\x04\x02\x01\x05\x00\x04\x20";
    vault.write("info", [&digest_info[..], &vault.read("digest")].concat());
    for (key, mechanism, input) in
        [("ec", "ECDSA", "digest"), ("rsa", "RSA-PKCS", "info"), ("rsa", "RSA-PKCS", "digest")]
    {
        let id = vault.pkcs11_tool(&["--list-objects", "--type", "privkey"]);
        let of_key = id
            .split("Private Key Object")
            .find(|object| object.contains(&format!(" {key}\n")))
            .expect("the key");
        let id =
            of_key.lines().find_map(|line| line.trim().strip_prefix("ID:")).expect("the key's ID").trim();
        vault.pkcs11_tool(&["--sign", "--id", id, "-m", mechanism, "-i", input, "-o", "signature"]);
    }
    let (tbs, uses) = (Value::from(sha256_hex(&vault.read("tbs.der"))), vault.audit_events("use"));
    let detail = |entry: usize, name: &str| &uses[entry]["details"][name];
    assert_eq!((uses.len(), detail(0, "data_sha256")), (4, &tbs), "{uses:?}");
    assert_eq!([1, 2, 3].map(|entry| detail(entry, "digest")), [&tbs, &tbs, &Value::Null]);
    assert_eq!(*detail(2, "data_sha256"), sha256_hex(&vault.read("info")));
}
