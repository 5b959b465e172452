//! A transport key receives RSA-AES, and gives nobody the AES key in the first half of it.

use super::{Program, secret_key};
use cryptoki_sys::*;
use pkcs11_tests::cli::{RunCommand, run_expecting_failure, run_for_json, strongroom, words};
use pkcs11_tests::derivation::leak_copy;
use pkcs11_tests::keys::{Attribute, bytes, no, number, set, yes};
use pkcs11_tests::params::with;
use pkcs11_tests::{Result, fixture};
use std::process::Command;

const CKA_STRONGROOM_AUDIT_USE: CK_ATTRIBUTE_TYPE = CKA_VENDOR_DEFINED | 0x5352_0001;
const CKA_STRONGROOM_TRANSPORT: CK_ATTRIBUTE_TYPE = CKA_VENDOR_DEFINED | 0x5352_0018;

fn oaep_with_sha256() -> CK_RSA_PKCS_OAEP_PARAMS {
    CK_RSA_PKCS_OAEP_PARAMS {
        hashAlg: CKM_SHA256,
        mgf: CKG_MGF1_SHA256,
        source: CKZ_DATA_SPECIFIED,
        pSourceData: leak_copy::<u8>(&[]).cast(),
        ulSourceDataLen: 0,
    }
}

impl Program {
    pub(super) fn find_private_key(&self, label: &str) -> CK_OBJECT_HANDLE {
        let wanted = [number(CKA_CLASS, CKO_PRIVATE_KEY), bytes(CKA_LABEL, label.as_bytes())];
        self.module.find(self.session, &wanted).expect("a search")[0]
    }

    /// Makes a pair as `key transport create` of 0.5.0 does, if it gets the same dates.
    fn generate_unwrapping_pair(&self, label: &str, dates: &[Attribute]) -> CK_OBJECT_HANDLE {
        let both = [&[yes(CKA_TOKEN), bytes(CKA_LABEL, label.as_bytes())], dates].concat();
        let public =
            [&both[..], &[number(CKA_MODULUS_BITS, 3072), yes(CKA_WRAP), no(CKA_ENCRYPT), no(CKA_VERIFY)]]
                .concat();
        let private =
            [&both[..], &[yes(CKA_UNWRAP), no(CKA_DECRYPT), no(CKA_SIGN), no(CKA_EXTRACTABLE)]].concat();
        let pair = self.module.generate_pair(self.session, CKM_RSA_PKCS_KEY_PAIR_GEN, &public, &private);
        pair.expect("a key pair").private
    }

    fn unwrap_first_half(&self, key: CK_OBJECT_HANDLE, wrapped: &[u8]) -> Result<CK_OBJECT_HANDLE> {
        let oaep = oaep_with_sha256();
        let decrypts = [&secret_key(CKK_AES)[..], &[yes(CKA_DECRYPT)]].concat();
        self.module.unwrap(self.session, with(CKM_RSA_PKCS_OAEP, oaep), key, &wrapped[..384], &decrypts)
    }
}

/// Wraps a new EC key for a transport key, imports it, and returns the wrapped file.
fn import_through(label: &str) -> Vec<u8> {
    let directory = tempfile::tempdir().expect("a directory");
    let mut openssl = Command::new("openssl");
    openssl.args(["genpkey", "-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256", "-out", "ca.pem"]);
    openssl.current_dir(&directory).expect_success();
    let import =
        ["key", "import", "wrapped", "ca.wrapped", "--transport", label, "--key-type-class", "ec-private"];
    for arguments in [
        &["key", "transport", "export", label, "--out", "way.pem"][..],
        &["key", "wrap-for", "way.pem", "ca.pem", "--out", "ca.wrapped"],
        &[&import[..], &["--label", &format!("through {label}")]].concat(),
    ] {
        strongroom(&fixture().config, arguments).current_dir(&directory).expect_success();
    }
    std::fs::read(directory.path().join("ca.wrapped")).expect("the wrapped key")
}

#[test]
fn a_new_transport_key_refuses_oaep() {
    let program = Program::new();
    run_for_json(&fixture().config, &["key", "transport", "create", "--label", "new"]);
    let wrapped = import_through("new");
    assert_eq!(
        program.unwrap_first_half(program.find_private_key("new"), &wrapped),
        Err(CKR_MECHANISM_INVALID)
    );
}

#[test]
fn a_new_transport_key_logs_its_uses_and_ends_at_its_date_for_every_caller() {
    let program = Program::new();
    let (module, session) = (program.module, program.session);
    let run = |line| run_for_json(&fixture().config, &words(line));
    let id = run("key transport create --label ending")["id"].as_str().expect("an ID").to_owned();
    let (wrapped, key) = (import_through("ending"), program.find_private_key("ending"));
    let unwrap = |key| {
        let by = with(
            CKM_RSA_AES_KEY_WRAP,
            CK_RSA_AES_KEY_WRAP_PARAMS { ulAESKeyBits: 256, pOAEPParams: leak_copy(&[oaep_with_sha256()]) },
        );
        let extractable =
            [number(CKA_CLASS, CKO_PRIVATE_KEY), number(CKA_KEY_TYPE, CKK_EC), yes(CKA_EXTRACTABLE)];
        module.unwrap(session, by, key, &wrapped, &extractable).map(drop)
    };
    let count_uses = || {
        let log =
            strongroom(&fixture().config, &words("audit list --event use --user so --json")).expect_success();
        log.lines().filter(|entry| entry.contains(&id)).count()
    };
    let before = count_uses();
    assert_eq!(unwrap(key), Ok(()));
    assert_eq!(count_uses(), before + 1);

    let copy = |changes: &[Attribute]| module.copy(session, key, changes);
    let session_copy = copy(&[no(CKA_TOKEN)]).expect("a copy");
    run("key set-validity ending --from 2020-01-01 --until 2020-01-02");
    for key in [key, session_copy] {
        assert_eq!(unwrap(key), Err(CKR_KEY_FUNCTION_NOT_PERMITTED));
        for later in [&b"29990101"[..], b""] {
            assert_eq!(set(module, session, key, CKA_END_DATE, later), CKR_ATTRIBUTE_READ_ONLY);
        }
    }
    for kind in [CKA_STRONGROOM_TRANSPORT, CKA_STRONGROOM_AUDIT_USE] {
        assert_eq!(set(module, session, key, kind, &[CK_FALSE]), CKR_ATTRIBUTE_READ_ONLY);
    }
    for change in [bytes(CKA_END_DATE, b"29990101"), no(CKA_STRONGROOM_TRANSPORT)] {
        assert_eq!(copy(&[change]), Err(CKR_ATTRIBUTE_READ_ONLY));
    }
    let refusal = run_expecting_failure(&fixture().config, &words("key rotate ending --retire-now"));
    assert!(refusal.contains("create another"), "{refusal}");
}

#[test]
fn a_pair_without_the_mark_unwraps_after_its_date() {
    let program = Program::new();
    let key = program.generate_unwrapping_pair("rotated", &[]);
    let wrapped = import_through("rotated");
    assert_eq!(set(program.module, program.session, key, CKA_END_DATE, b"20200102"), CKR_OK);
    program.unwrap_first_half(key, &wrapped).expect("a key");
}

/// Returns what `doctor` says about transport keys.
fn doctor_on_transport_keys() -> String {
    let output = strongroom(&fixture().config, &["doctor", "--quick", "--json"]).output().expect("doctor");
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let findings = report["data"]["findings"].as_array().expect("findings").iter();
    findings
        .filter(|finding| finding["check"].to_string().contains("transport"))
        .map(ToString::to_string)
        .collect()
}

#[test]
fn doctor_names_each_earlier_transport_key_until_its_advice_is_followed() {
    let program = Program::new();
    let (module, session) = (program.module, program.session);
    let run = |arguments: &[&str]| run_for_json(&fixture().config, arguments);
    let dates = [bytes(CKA_START_DATE, b"20200101"), bytes(CKA_END_DATE, b"29990101")];
    let key = program.generate_unwrapping_pair("earlier", &dates);
    program.unwrap_first_half(key, &import_through("earlier")).expect("OAEP, as in 0.5.0");

    let changes = [bytes(CKA_LABEL, b"copy"), bytes(CKA_START_DATE, b"")];
    let copy = module.copy(session, key, &changes).expect("a copy");
    run(&["key", "rotate", "earlier", "--retire-now"]);
    let successor = program.find_private_key("earlier");
    let ids = [key, copy, successor]
        .map(|key| String::from_utf8(program.attribute(key, CKA_UNIQUE_ID)).expect("an id"));

    program.generate_unwrapping_pair("undated", &[]);
    run(&["key", "transport", "create", "--label", "limited"]);
    run(&["key", "rotate", "limited", "--retire-now"]);
    let found = doctor_on_transport_keys();
    assert!(ids.iter().all(|id| found.contains(id)), "{found}");
    assert!(!found.contains("undated") && !found.contains("limited"), "{found}");
    assert!(found.contains("key delete ID --with-public"), "{found}");

    for id in &ids {
        run(&["key", "delete", id, "--with-public", "--yes"]);
    }
    assert_eq!(doctor_on_transport_keys(), "");

    program.generate_unwrapping_pair("private", &[&dates[..], &[yes(CKA_PRIVATE)]].concat());
    assert!(doctor_on_transport_keys().contains("visible only to their owners"));
}
