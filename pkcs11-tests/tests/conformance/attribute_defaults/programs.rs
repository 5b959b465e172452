//! Tests that applications with minimal key templates work under each `defaults` setting.

use super::{UserSession, key_template, shared_fixture};
use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::derivation::{HKDF, with_string_data};
use pkcs11_tests::keys::{Attribute, bytes, no, number, yes};
use pkcs11_tests::params::with;

fn sessions_by_defaults_setting() -> [(&'static str, UserSession); 3] {
    [
        ("none", shared_fixture().native),
        ("softhsm2", shared_fixture().softhsm2),
        ("cloudhsm", shared_fixture().cloudhsm),
    ]
}

#[test]
fn template_values_override_defaults() {
    let flags = [
        CKA_SENSITIVE,
        CKA_EXTRACTABLE,
        CKA_ENCRYPT,
        CKA_DECRYPT,
        CKA_SIGN,
        CKA_VERIFY,
        CKA_WRAP,
        CKA_UNWRAP,
        CKA_DERIVE,
        CKA_TOKEN,
        CKA_PRIVATE,
    ];
    for (defaults, at) in sessions_by_defaults_setting() {
        for kind in flags {
            for value in [true, false] {
                let key = at.generate_aes(&[bytes(kind, &[u8::from(value)])]).expect("a key");
                assert_eq!(at.read_flag(key, kind), Some(value), "{defaults}: {kind:#x}");
            }
        }
    }
}

/// Keys created with CKA_WRAP and CKA_UNWRAP, or with CKA_DERIVE, must work for that purpose under every `defaults`
/// setting (emulation of another token's default attributes).
#[test]
fn keys_allow_the_requested_usage() {
    for (defaults, at) in sessions_by_defaults_setting() {
        let wrapping = at.generate_aes(&[yes(CKA_WRAP), yes(CKA_UNWRAP)]).expect("a wrapping key");
        let exportable = [yes(CKA_EXTRACTABLE), yes(CKA_SENSITIVE)];
        let private = [number(CKA_MODULUS_BITS, 2048), bytes(CKA_PUBLIC_EXPONENT, &[1, 0, 1])];
        let pair = at.module.generate_pair(at.session, CKM_RSA_PKCS_KEY_PAIR_GEN, &private, &exportable);
        let keys = [
            (at.generate_aes(&exportable).expect("a key"), key_template(CKO_SECRET_KEY, CKK_AES)),
            (pair.expect("a pair").private, key_template(CKO_PRIVATE_KEY, CKK_RSA)),
        ];
        for (key, kind) in keys {
            let wrapped = at.wrap(wrapping, key).unwrap_or_else(|code| panic!("{defaults}: {code:#x}"));
            for more in [&[][..], &[yes(CKA_EXTRACTABLE)]] {
                let back = at.unwrap(wrapping, &wrapped, &[&kind, more].concat()).expect("unwrapped");
                let again = at.read_flag(back, CKA_EXTRACTABLE).expect("a flag");
                assert_eq!(
                    at.wrap(wrapping, back).is_ok(),
                    again,
                    "{defaults}: wrapping again should follow CKA_EXTRACTABLE"
                );
            }
        }
        let length = [number(CKA_VALUE_LEN, 32)];
        let derive = |by, base, more: &[Attribute]| {
            let template = [&key_template(CKO_SECRET_KEY, CKK_AES)[..], &length, more].concat();
            at.module.derive(at.session, by, base, &template).unwrap_or_else(|c| panic!("{defaults}: {c:#x}"))
        };
        let root = at.generate_aes(&[yes(CKA_DERIVE)]).expect("a root key");
        derive(with_string_data(CKM_AES_ECB_ENCRYPT_DATA, &[5; 32]), root, &[]);
        // OpenSSL's PKCS#11 provider imports a secret and derives a readable key from it with HKDF, as done here.
        let secret =
            [&key_template(CKO_SECRET_KEY, CKK_GENERIC_SECRET)[..], &[bytes(CKA_VALUE, &[7; 32])]].concat();
        let imported = at.create(&[&secret, &[yes(CKA_DERIVE)]]).expect("a secret");
        let open = derive(with(CKM_HKDF_DERIVE, HKDF), imported, &[no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE)]);
        at.read_attributes(open, &[CKA_VALUE]);
    }
}

/// An inconsistent or insecure template gets the same error code whichever token's default attributes the slot
/// emulates.
#[test]
fn invalid_templates_are_rejected_under_all_defaults() {
    for (defaults, at) in sessions_by_defaults_setting() {
        let aes = key_template(CKO_SECRET_KEY, CKK_AES);
        let value = [bytes(CKA_VALUE, &[7; 32])];
        let refused = |what, made: pkcs11_tests::Result<CK_OBJECT_HANDLE>, code| {
            assert_eq!(made, Err(code), "{defaults}: {what}");
        };
        refused("no length", at.module.generate(at.session, CKM_AES_KEY_GEN, &[]), CKR_TEMPLATE_INCOMPLETE);
        refused("no value", at.create(&[&aes]), CKR_TEMPLATE_INCOMPLETE);
        refused("no class", at.create(&[&value]), CKR_TEMPLATE_INCOMPLETE);
        refused("trust", at.generate_aes(&[yes(CKA_WRAP), yes(CKA_TRUSTED)]), CKR_ATTRIBUTE_READ_ONLY);
        refused("another class", at.generate_aes(&[number(CKA_CLASS, CKO_DATA)]), CKR_TEMPLATE_INCONSISTENT);
        refused("twice", at.generate_aes(&[yes(CKA_SIGN), no(CKA_SIGN)]), CKR_TEMPLATE_INCONSISTENT);
        let wrapping = at.generate_aes(&[yes(CKA_WRAP), yes(CKA_UNWRAP)]).expect("a wrapping key");
        let key =
            at.generate_aes(&[yes(CKA_EXTRACTABLE), yes(CKA_SENSITIVE), yes(CKA_ENCRYPT)]).expect("a key");
        let wrapped = at.wrap(wrapping, key).expect("wrapped");
        let open = [&aes[..], &[yes(CKA_EXTRACTABLE), no(CKA_SENSITIVE)]].concat();
        refused("an open key", at.unwrap(wrapping, &wrapped, &open), CKR_TEMPLATE_INCONSISTENT);
        let unwrapping = [&aes[..], &[yes(CKA_UNWRAP), no(CKA_ENCRYPT), no(CKA_DECRYPT)]].concat();
        let unwrapping = [&unwrapping[..], &[no(CKA_SIGN), no(CKA_VERIFY)]].concat();
        refused(
            "another that unwraps",
            at.unwrap(wrapping, &wrapped, &unwrapping),
            CKR_TEMPLATE_INCONSISTENT,
        );
        let both =
            at.generate_aes(&[yes(CKA_WRAP), yes(CKA_DECRYPT)]).expect("a key with CKA_WRAP and CKA_DECRYPT");
        assert_eq!(at.wrap(both, key), Err(CKR_KEY_FUNCTION_NOT_PERMITTED), "{defaults}");
    }
}

fn command_output(words: &[&str]) -> String {
    cli::combined_output(&cli::command(&shared_fixture().config, words).run())
}

#[test]
fn doctor_and_status_report_the_defaults_setting() {
    let doctor = command_output(&["doctor", "--quick"]);
    let has_line =
        |start: &str, words: &str| doctor.lines().any(|line| line.starts_with(start) && line.contains(words));
    assert!(!has_line("slot 0: defaults", "") && !has_line("slot 0: left out", ""), "{doctor}");
    assert!(has_line("slot 1: defaults", "softhsm2"), "{doctor}");
    assert!(has_line("slot 1: left out", "CKA_UNWRAP of an AES key with a data usage"), "{doctor}");
    assert!(
        has_line("slot 2: left out", "CKA_EXTRACTABLE of an AES key whose template sets CKA_WRAP"),
        "{doctor}"
    );
    let status = |slot| command_output(&["status", "--json", "--slot", slot]);
    assert!(status("1").contains("\"defaults\":\"softhsm2\""), "{}", status("1"));
    assert!(!status("0").contains("defaults"), "{}", status("0"));
}
