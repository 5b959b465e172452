//! What happens to a mechanism that is added without a flow, and without a switch in its row.

use super::payload::WrappableKey;
use super::*;
use crate::mechanism::sample_params::sample_params_for;
use crate::mechanism::{self, Mechanism};
use crate::object::Value;
use crate::object::template::{CallerRole, Origin};
use std::sync::Arc;

fn aes_key(is_sensitive: bool) -> Arc<Key> {
    Arc::new(Key::new(Object::new(vec![
        (CKA_CLASS, Value::Ulong(CKO_SECRET_KEY)),
        (CKA_KEY_TYPE, Value::Ulong(CKK_AES)),
        (CKA_VALUE, Value::Bytes(vec![7; 32])),
        (CKA_SENSITIVE, Value::Bool(is_sensitive)),
        (CKA_EXTRACTABLE, Value::Bool(true)),
    ])))
}

fn without_switches(id: u64) -> Mechanism {
    Mechanism { needs: None, wrap_needs: None, unwrap_needs: None, ..*mechanism::find(id).unwrap() }
}

fn new_key(flags: &[(u64, bool)]) -> ObjectBuilder {
    let template = flags.iter().map(|(kind, flag)| (*kind, Value::Bool(*flag))).collect();
    let (class, key_type) = (Some(CKO_SECRET_KEY), Some(CKK_GENERIC_SECRET));
    ObjectBuilder::new(Origin::Unwrapped, class, key_type, template, CallerRole::User).unwrap()
}

fn derive(mechanism: &Mechanism, base: &Key) -> Result<DerivedBytes> {
    let (params, allowed) = (&sample_params_for(mechanism, 0), AllowedSwitches::default());
    mechanism.derive.unwrap()(&Derivation { mechanism, base, inputs: &[], params, length: Some(16), allowed })
}

#[test]
fn a_derivation_that_needs_bytes_refuses_a_hidden_key() {
    for id in [CKM_CONCATENATE_BASE_AND_DATA, CKM_EXTRACT_KEY_FROM_KEY, CKM_TLS12_KEY_AND_MAC_DERIVE] {
        assert_eq!(derive(&without_switches(id), &aes_key(true)), Err(Error::KeyFunctionNotPermitted));
        derive(&without_switches(id), &aes_key(false)).unwrap();
    }
}

#[test]
fn bytes_from_a_hidden_key_never_become_a_readable_one() {
    let complete = |is_sensitive| {
        let mut derived = derive(mechanism::find(CKM_SHA256_KEY_DERIVATION)?, &aes_key(is_sensitive))?;
        let readable = new_key(&[(CKA_SENSITIVE, false), (CKA_EXTRACTABLE, true)]);
        derived.complete(readable, None, AllowedSwitches::default()).map(drop)
    };
    assert_eq!([complete(true), complete(false)], [Err(Error::TemplateInconsistent), Ok(())]);
}

#[test]
fn an_unlisted_mechanism_neither_wraps_a_hidden_key_nor_unwraps() {
    let (cbc, iv) = (without_switches(CKM_AES_CBC), Params::Iv(vec![0; 16]));
    let strict = AllowedSwitches::default();
    for (allowed, expected) in [
        (strict, Err(Error::MechanismInvalid)),
        (strict.with_switch(AllowSwitch::UnauthenticatedWrap), Ok(())),
    ] {
        assert_eq!(WrappableKey::new(&aes_key(true), &cbc, &iv, false, allowed).map(drop), expected);
        let unwrapped =
            wrapping_key::unwrap(new_key(&[]), &cbc, iv.clone(), &aes_key(true), &[0; 32], allowed);
        assert_eq!(unwrapped.map(drop), expected);
    }
}

#[test]
fn a_short_nonce_wraps_a_hidden_key_only_under_its_switch() {
    let ccm = mechanism::find(CKM_AES_CCM).unwrap();
    let params = Params::Ccm { data_length: 0, nonce: vec![0; 11], aad: Vec::new(), tag_length: 16 };
    let prepare = |allowed| WrappableKey::new(&aes_key(true), ccm, &params, true, allowed).map(drop);
    let strict = AllowedSwitches::default();
    assert_eq!(prepare(strict), Err(Error::MechanismParamInvalid));
    assert_eq!(prepare(strict.with_switch(AllowSwitch::CallerNonceWrap)), Ok(()));
}

#[test]
fn derived_bytes_become_a_triple_des_key_only_under_its_switch() {
    let complete = |allowed| {
        let (mechanism, base) = (mechanism::find(CKM_SHA256_KEY_DERIVATION)?, aes_key(false));
        let derivation = Derivation {
            mechanism,
            base: &base,
            inputs: &[],
            params: &Params::None,
            length: Some(24),
            allowed,
        };
        let mut derived = mechanism.derive.unwrap()(&derivation)?;
        let (class, key_type) = (Some(CKO_SECRET_KEY), Some(CKK_DES3));
        let builder = ObjectBuilder::new(Origin::Unwrapped, class, key_type, Vec::new(), CallerRole::User)?;
        derived.complete(builder, Some(24), allowed).map(drop)
    };
    let strict = AllowedSwitches::default();
    assert_eq!(complete(strict), Err(Error::AttributeValueInvalid));
    assert_eq!(complete(strict.with_switch(AllowSwitch::TripleDes)), Ok(()));
}
