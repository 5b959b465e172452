//! Closed keys through PKCS#11.

use super::{Office, TWO};
use cryptoki_sys::*;
use pkcs11_tests::approvers::{Approvers, request};
use pkcs11_tests::keys::{Attribute, P256, SUSPENDED, bytes, no, number, set, sign, yes};
use pkcs11_tests::network::load_client_module;
use pkcs11_tests::params::mechanism;
use pkcs11_tests::{SO_PIN, call};
use std::ptr::null_mut;

const APPROVERS: CK_ATTRIBUTE_TYPE = CKA_VENDOR_DEFINED | 0x5352_0020;
const APPROVALS_NEEDED: CK_ATTRIBUTE_TYPE = CKA_VENDOR_DEFINED | 0x5352_0021;

fn public_lines(approvers: &Approvers) -> Vec<u8> {
    format!("{}\n{}", approvers.public_key("alice"), approvers.public_key("bob")).into_bytes()
}

/// Returns the template of a token key that needs alice and bob, with `more` in place of the attributes that it repeats.
fn closed(approvers: &Approvers, more: Vec<Attribute>) -> Vec<Attribute> {
    let base = [yes(CKA_TOKEN), bytes(APPROVERS, &public_lines(approvers)), number(APPROVALS_NEEDED, 2)];
    let mut template: Vec<_> =
        base.into_iter().filter(|one| more.iter().all(|other| other.kind != one.kind)).collect();
    template.extend(more);
    template
}

#[test]
fn a_template_cannot_ask_for_a_weaker_closed_key() {
    let (office, strangers) = (Office::new(), Approvers::generate(TWO));
    let module = load_client_module(&office.local.config);
    let session = module.user();
    let generate = |more| {
        let template = closed(&office.approvers, vec![number(CKA_VALUE_LEN, 32), more]);
        module.generate(session, CKM_AES_KEY_GEN, &template)
    };
    for weaker in [
        no(CKA_TOKEN),
        no(CKA_PRIVATE),
        no(CKA_SENSITIVE),
        yes(CKA_EXTRACTABLE),
        yes(CKA_COPYABLE),
        yes(CKA_DERIVE),
    ] {
        assert_eq!(generate(weaker), Err(CKR_TEMPLATE_INCONSISTENT));
    }
    let unregistered = bytes(APPROVERS, &public_lines(&strangers));
    for invalid in [
        unregistered,
        bytes(APPROVERS, b"alice\nbob"),
        bytes(APPROVERS, b""),
        number(APPROVALS_NEEDED, CK_ULONG::MAX),
    ] {
        assert_eq!(generate(invalid), Err(CKR_ATTRIBUTE_VALUE_INVALID));
    }
    for hidden in 0x5352_0022..=0x5352_0024 {
        assert_eq!(generate(yes(CKA_VENDOR_DEFINED | hidden)), Err(CKR_ATTRIBUTE_TYPE_INVALID));
    }
    let half = [yes(CKA_TOKEN), number(CKA_VALUE_LEN, 32), number(APPROVALS_NEEDED, 2)];
    assert_eq!(module.generate(session, CKM_AES_KEY_GEN, &half), Err(CKR_TEMPLATE_INCOMPLETE));
    assert_eq!(module.find(session, &[number(CKA_CLASS, CKO_SECRET_KEY)]), Ok(vec![]));

    let ordinary = module.generate(session, CKM_AES_KEY_GEN, &half[..2]).unwrap();
    assert_eq!(module.attribute(session, ordinary, APPROVERS), Ok(vec![]));
    assert_eq!(
        set(&module, session, ordinary, APPROVERS, &public_lines(&office.approvers)),
        CKR_ATTRIBUTE_READ_ONLY
    );
}

#[test]
fn a_program_gets_nothing_out_of_a_closed_key() {
    let office = Office::new();
    let module = load_client_module(&office.local.config);
    let session = module.user();
    let public = [yes(CKA_TOKEN), bytes(CKA_EC_PARAMS, P256)];
    let pair = module
        .generate_pair(session, CKM_EC_KEY_PAIR_GEN, &public, &closed(&office.approvers, vec![]))
        .unwrap();
    let template = closed(&office.approvers, vec![number(CKA_VALUE_LEN, 32)]);
    let secret = module.generate(session, CKM_AES_KEY_GEN, &template).unwrap();
    assert_eq!(sign(&module, session, pair.private), CKR_KEY_FUNCTION_NOT_PERMITTED);
    let wrapping = module.aes_wrapping_key(session);
    for key in [pair.private, secret] {
        assert_eq!(module.attribute(session, key, APPROVERS), Ok(public_lines(&office.approvers)));
        assert_eq!(module.attribute(session, key, CKA_VALUE), Err(CKR_ATTRIBUTE_SENSITIVE));
        for hidden in 0x5352_0022..=0x5352_0024 {
            assert_eq!(
                module.attribute(session, key, CKA_VENDOR_DEFINED | hidden),
                Err(CKR_ATTRIBUTE_TYPE_INVALID)
            );
        }
        assert_eq!(call!(module, C_CopyObject, session, key, null_mut(), 0, &mut 0), CKR_ACTION_PROHIBITED);
        assert!(module.wrap(session, mechanism(CKM_AES_KEY_WRAP_KWP), wrapping, key).is_err());
        assert_eq!(module.attribute(session, key, CKA_DERIVE), Ok(vec![0]));
        for kind in [CKA_DERIVE, CKA_EXTRACTABLE, CKA_COPYABLE, CKA_UNWRAP] {
            assert_eq!(set(&module, session, key, kind, &[1]), CKR_ATTRIBUTE_READ_ONLY);
        }
        assert_eq!(
            set(&module, session, key, APPROVALS_NEEDED, &1u64.to_ne_bytes()),
            CKR_ATTRIBUTE_READ_ONLY
        );
    }
}

#[test]
fn an_unchanged_program_changes_and_destroys_a_key_once_that_is_approved() {
    let office = Office::with_root();
    let approve =
        |arguments: &[&str]| office.approvers.approve(&office.local, &request(&office.local, arguments), TWO);
    let module = load_client_module(&office.local.config);
    let session = module.user();
    let key = module.find(session, &[number(CKA_CLASS, CKO_PRIVATE_KEY)]).unwrap()[0];
    assert_eq!(set(&module, session, key, SUSPENDED, &[1]), CKR_OK);
    assert_eq!(set(&module, session, key, SUSPENDED, &[0]), CKR_ACTION_PROHIBITED);
    approve(&["key", "resume", "root"]);
    assert_eq!(set(&module, session, key, CKA_LABEL, b"other"), CKR_ACTION_PROHIBITED);
    assert_eq!(set(&module, session, key, SUSPENDED, &[0]), CKR_OK);
    assert_eq!(module.destroy(session, key), Err(CKR_ACTION_PROHIBITED));
    approve(&["key", "delete", "root"]);
    assert_eq!(module.destroy(session, key), Ok(()));
}

#[test]
fn erasing_the_token_needs_the_approvers_of_its_closed_keys() {
    let office = Office::with_root();
    let module = load_client_module(&office.local.config);
    assert_eq!(module.init_token(SO_PIN), Err(CKR_ACTION_PROHIBITED));
    let id = request(&office.local, &["init", "--label", "test"]);
    office.approvers.approve(&office.local, &id, &["alice"]);
    assert_eq!(module.init_token(SO_PIN), Err(CKR_ACTION_PROHIBITED));
    office.approvers.approve(&office.local, &id, &["carol"]);
    assert_eq!(module.init_token(SO_PIN), Ok(()));
}
