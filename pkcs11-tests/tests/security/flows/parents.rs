//! The parents of `key create --for` do their work, and refuse the calls that read keys below ordinary parents.

use super::{Program, readable, secret_key};
use cryptoki_sys::*;
use pkcs11_tests::cli::{RunCommand, run_for_json, strongroom, words};
use pkcs11_tests::derivation::{HKDF, ecdh, kdf};
use pkcs11_tests::keys::{Attribute, P256, bytes, no, number, yes};
use pkcs11_tests::params::{mechanism, with};
use pkcs11_tests::{Result, fixture};

const INCONSISTENT: Result<CK_OBJECT_HANDLE> = Err(CKR_TEMPLATE_INCONSISTENT);

fn run(line: &str) -> serde_json::Value {
    run_for_json(&fixture().config, &words(line))
}

fn of_32_bytes(key_type: CK_KEY_TYPE, more: &[Attribute]) -> Vec<Attribute> {
    [&secret_key(key_type)[..], &[number(CKA_VALUE_LEN, 32)], more].concat()
}

impl Program {
    fn find_key(&self, label: &str, class: CK_OBJECT_CLASS) -> CK_OBJECT_HANDLE {
        let wanted = [number(CKA_CLASS, class), bytes(CKA_LABEL, label.as_bytes())];
        self.module.find(self.session, &wanted).expect("a search")[0]
    }

    fn has(&self, key: CK_OBJECT_HANDLE, flag: CK_ATTRIBUTE_TYPE) -> bool {
        self.attribute(key, flag) == [CK_TRUE]
    }

    fn trust(&self, label: &str) -> CK_OBJECT_HANDLE {
        let id = run(&format!("key info {label}"))["id"].as_str().expect("an ID").to_owned();
        run(&format!("key set-attribute {id} --name trusted --value true"));
        self.find_key(label, CKO_SECRET_KEY)
    }

    /// Returns the key of HKDF-Extract, which can compute each key that HKDF derives from `root`.
    fn extract_from(&self, root: CK_OBJECT_HANDLE) -> Result<CK_OBJECT_HANDLE> {
        let extract = with(CKM_HKDF_DERIVE, CK_HKDF_PARAMS { bExpand: CK_FALSE, ..HKDF });
        self.module.derive(
            self.session,
            extract,
            root,
            &of_32_bytes(CKK_GENERIC_SECRET, &[yes(CKA_EXTRACTABLE)]),
        )
    }
}

#[test]
fn a_root_of_three_levels_binds_each_level_also_after_a_rotation() {
    let program = Program::new();
    run("key create tenants --for derive --children derive,encrypt");
    for _ in 0..2 {
        let root = program.find_key("tenants", CKO_SECRET_KEY);
        let derive = |parent, kind, key_type, more: &[Attribute]| {
            program.module.derive(program.session, kdf(kind, b"name"), parent, &of_32_bytes(key_type, more))
        };
        let tenant =
            derive(root, CKM_SP800_108_COUNTER_KDF, CKK_GENERIC_SECRET, &[]).expect("a tenant's key");
        for kind in [CKM_SP800_108_COUNTER_KDF, CKM_HKDF_DERIVE] {
            let data_key = derive(tenant, kind, CKK_AES, &[]).expect("a data key");
            assert!(program.has(data_key, CKA_ENCRYPT) && !program.has(data_key, CKA_EXTRACTABLE));
            assert_eq!(derive(tenant, kind, CKK_AES, &[yes(CKA_EXTRACTABLE)]), INCONSISTENT);
        }
        assert_eq!(
            derive(root, CKM_SP800_108_COUNTER_KDF, CKK_GENERIC_SECRET, &[yes(CKA_SIGN)]),
            INCONSISTENT
        );
        assert_eq!(program.extract_from(root), Err(CKR_MECHANISM_INVALID));
        assert_eq!(program.extract_from(tenant), INCONSISTENT);
        run("key rotate tenants --retire-now");
    }
}

#[test]
fn an_agreed_or_decapsulated_secret_cannot_be_made_readable() {
    let program = Program::new();
    let (module, session) = (program.module, program.session);
    run("key create exchange --for agree --children derive,sign");
    run("key create kem --for agree --type ML-KEM-768");
    let point = program.attribute(module.generate_ec_pair(session, P256).public, CKA_EC_POINT);
    let agree = |more: &[Attribute]| {
        let (by, key) =
            (ecdh(CKM_ECDH1_DERIVE, CKD_NULL, &[], &point), program.find_key("exchange", CKO_PRIVATE_KEY));
        module.derive(session, by, key, &[&secret_key(CKK_GENERIC_SECRET)[..], more].concat())
    };
    let secret = agree(&[]).expect("a shared secret");
    let mac_key =
        module.derive(session, kdf(CKM_HKDF_DERIVE, b"mac"), secret, &of_32_bytes(CKK_GENERIC_SECRET, &[]));
    assert!(program.has(mac_key.expect("a key"), CKA_SIGN));
    for more in [&readable(CKA_DERIVE)[..], &[yes(CKA_SIGN)], &[number(CKA_VALUE_LEN, 16)]] {
        assert_eq!(agree(more), INCONSISTENT);
    }

    let aes = of_32_bytes(CKK_AES, &[]);
    let (ciphertext, sent) =
        module.encapsulate(session, program.find_key("kem", CKO_PUBLIC_KEY), &aes).expect("a secret");
    let decapsulate = |template: &[Attribute]| {
        module.decapsulate(session, program.find_key("kem", CKO_PRIVATE_KEY), template, &ciphertext)
    };
    let received = decapsulate(&aes).expect("the same secret");
    assert_eq!(program.attribute(received, CKA_CHECK_VALUE), program.attribute(sent, CKA_CHECK_VALUE));
    assert_eq!(decapsulate(&of_32_bytes(CKK_AES, &readable(CKA_ENCRYPT))), INCONSISTENT);
}

#[test]
fn a_pair_for_unwrapping_receives_only_keys_that_stay() {
    let program = Program::new();
    let (module, session) = (program.module, program.session);
    let known = program.import(CKK_AES, &[7; 16], &readable(CKA_ENCRYPT));
    for (label, key_type, kind) in
        [("rsa-inbox", "RSA-2048", CKM_RSA_AES_KEY_WRAP), ("ec-inbox", "P-256", CKM_ECDH_AES_KEY_WRAP)]
    {
        run(&format!("key create {label} --for unwrap --type {key_type}"));
        let wrapped = module
            .wrap(session, mechanism(kind), program.find_key(label, CKO_PUBLIC_KEY), known)
            .expect("wrapped");
        let unwrap = |more: &[Attribute]| {
            let template = [&secret_key(CKK_AES)[..], more].concat();
            module.unwrap(
                session,
                mechanism(kind),
                program.find_key(label, CKO_PRIVATE_KEY),
                &wrapped,
                &template,
            )
        };
        assert_eq!(
            program.attribute(unwrap(&[]).expect("a key"), CKA_CHECK_VALUE),
            program.attribute(known, CKA_CHECK_VALUE)
        );
        assert_eq!(unwrap(&[yes(CKA_EXTRACTABLE)]), INCONSISTENT);
    }
}

#[test]
fn a_derived_key_that_wraps_receives_only_keys_that_stay() {
    let program = Program::new();
    let (module, session, by) = (program.module, program.session, || mechanism(CKM_AES_KEY_WRAP));
    run("key create sites --for derive --children wrap");
    let root = program.find_key("sites", CKO_SECRET_KEY);
    let site = module
        .derive(session, kdf(CKM_HKDF_DERIVE, b"site"), root, &of_32_bytes(CKK_AES, &[]))
        .expect("a key");
    let wrapped = module
        .wrap(session, by(), site, program.import(CKK_AES, &[7; 16], &readable(CKA_ENCRYPT)))
        .expect("wrapped");
    let unwrap = |more: &[Attribute]| {
        module.unwrap(session, by(), site, &wrapped, &[&secret_key(CKK_AES)[..], more].concat())
    };
    assert!(unwrap(&[]).is_ok());
    assert_eq!(unwrap(&[yes(CKA_EXTRACTABLE)]), INCONSISTENT);
}

#[test]
fn only_a_trusted_key_of_the_command_keeps_a_roots_intermediate_key_from_signing() {
    let program = Program::new();
    let (module, session) = (program.module, program.session);
    run("key create fit --for wrap");
    run("key generate-symmetric aes --key-length-bytes 32 --label unfit --attributes wrap=true unwrap=true");
    let (fit, unfit) = (program.trust("fit"), program.trust("unfit"));
    let wrap_and_unwrap = |under, key, key_type, more: &[Attribute]| {
        let wrapped = module.wrap(session, mechanism(CKM_AES_KEY_WRAP), under, key)?;
        module.unwrap(
            session,
            mechanism(CKM_AES_KEY_WRAP),
            under,
            &wrapped,
            &[&secret_key(key_type)[..], more].concat(),
        )
    };
    let intermediate =
        program.extract_from(module.generate_derivation_key(session)).expect("an intermediate key");
    assert!(wrap_and_unwrap(unfit, intermediate, CKK_GENERIC_SECRET, &[yes(CKA_SIGN)]).is_ok());
    assert_eq!(
        wrap_and_unwrap(fit, intermediate, CKK_GENERIC_SECRET, &[yes(CKA_SIGN)]),
        Err(CKR_KEY_HANDLE_INVALID)
    );

    let data_key = [number(CKA_VALUE_LEN, 32), yes(CKA_EXTRACTABLE), yes(CKA_WRAP_WITH_TRUSTED)];
    let data_key = module.generate(session, CKM_AES_KEY_GEN, &data_key).expect("a data key");
    assert!(program.has(wrap_and_unwrap(fit, data_key, CKK_AES, &[]).expect("the same key"), CKA_DECRYPT));
    assert_eq!(wrap_and_unwrap(fit, data_key, CKK_AES, &[yes(CKA_DERIVE), no(CKA_SIGN)]), INCONSISTENT);

    // Only the derived key is logged, because the data key was generated.
    let log =
        strongroom(&fixture().config, &words("audit list --event wrap --user so --json")).expect_success();
    let is_logged =
        |key| log.contains(&String::from_utf8(program.attribute(key, CKA_UNIQUE_ID)).expect("an ID"));
    assert!(is_logged(intermediate) && !is_logged(data_key), "{log}");
}
