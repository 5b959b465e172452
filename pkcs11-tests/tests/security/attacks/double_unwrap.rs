//! Attacks that unwrap the same wrapped key twice, giving the second copy a usage that reveals what the first one
//! protects.

use super::key_separation::{HKDF, hkdf_expand_mechanism};
use super::{AttackSession, FIRST_OFFICER_SLOT, assert_blocked_unless_allowed};
use cryptoki_sys::*;
use pkcs11_tests::Result;
use pkcs11_tests::keys::{Attribute, no, number, template, template_attribute, yes};
use pkcs11_tests::params::{mechanism, with};

/// Usage attributes through which a key can leak other keys. The first four can leak keys that it unwraps; all six can
/// leak keys that it derives.
const REVEALING_USAGES: [CK_ATTRIBUTE_TYPE; 6] =
    [CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN, CKA_VERIFY, CKA_WRAP, CKA_UNWRAP];

fn kwp_mechanism() -> CK_MECHANISM {
    mechanism(CKM_AES_KEY_WRAP_KWP)
}

impl AttackSession {
    /// Wraps the raw bytes `key` under the raw AES key `under`, as a party outside the token would.
    fn wrap_externally(&self, under: &[u8], key: &[u8]) -> Result<Vec<u8>> {
        self.encrypt(kwp_mechanism(), self.import_aes(under, &[yes(CKA_ENCRYPT)])?, key)
    }
}

#[test]
fn double_unwrap_of_unwrapping_key_is_blocked() {
    let (first, second, third) = ([1; 32], [2; 32], [3; 32]);
    assert_blocked_unless_allowed("unwrap_wrapping_keys", CKR_TEMPLATE_INCONSISTENT, |at| {
        let (outer, inner) = (at.wrap_externally(&first, &second)?, at.wrap_externally(&second, &third)?);
        let shared = at.import_aes(&first, &[yes(CKA_UNWRAP)])?;
        let unwrapping = at.unwrap_aes(kwp_mechanism(), shared, &outer, &[yes(CKA_UNWRAP)])?;
        let target = at.unwrap_aes(kwp_mechanism(), unwrapping, &inner, &[yes(CKA_ENCRYPT)])?;
        let duplicate = at.unwrap_aes(kwp_mechanism(), shared, &outer, &[yes(CKA_DECRYPT)])?;
        at.assert_key_recovered(target, &at.decrypt(kwp_mechanism(), duplicate, &inner)?);
        Ok(())
    });
    // The legitimate case: an unwrapped key may have CKA_UNWRAP if the outer key's CKA_UNWRAP_TEMPLATE forbids encrypt,
    // decrypt, sign, verify and extraction.
    let (at, ruled_out) = (
        AttackSession::strict(),
        REVEALING_USAGES[..4].iter().copied().chain([CKA_EXTRACTABLE]).map(no).collect::<Vec<_>>(),
    );
    let imposed = template(&ruled_out);
    let own = [yes(CKA_UNWRAP), template_attribute(CKA_UNWRAP_TEMPLATE, &imposed)];
    let shared = at.import_aes(&first, &own).expect("a key");
    let outer = at.wrap_externally(&first, &second).expect("wrapped");
    let unwrapping = at
        .unwrap_aes(kwp_mechanism(), shared, &outer, &[yes(CKA_UNWRAP)])
        .expect("unwrap the unwrapping key");
    let inner = at.wrap_externally(&second, &third).expect("wrapped");
    at.unwrap_aes(kwp_mechanism(), unwrapping, &inner, &[yes(CKA_ENCRYPT)]).expect("unwrap the inner key");
    let duplicate = at.unwrap_aes(kwp_mechanism(), shared, &outer, &[yes(CKA_DECRYPT)]);
    assert_eq!(duplicate, Err(CKR_TEMPLATE_INCONSISTENT));
}

/// The attack: unwrap a KDF base key twice, once with CKA_DERIVE and once with CKA_SIGN. An HMAC with the second copy
/// then reveals keys derived from the first.
#[test]
fn double_unwrap_of_derivation_key_is_blocked() {
    let generic = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_GENERIC_SECRET)];
    let as_one_that = |usage| [&generic[..], &[yes(usage)]].concat();
    let stored = |at: &AttackSession, under| {
        at.wrap(kwp_mechanism(), under, at.generate_secret_with_usages(&[CKA_SIGN], &[yes(CKA_EXTRACTABLE)]))
    };
    assert_blocked_unless_allowed("unwrap_wrapping_keys", CKR_TEMPLATE_INCONSISTENT, |at| {
        let under = at.generate_aes(32, &[yes(CKA_WRAP), yes(CKA_UNWRAP)])?;
        let wrapped = stored(at, under)?;
        let root = at.unwrap(kwp_mechanism(), under, &wrapped, &as_one_that(CKA_DERIVE))?;
        let target = at.derive_aes(hkdf_expand_mechanism(b"text"), root, 32)?;
        let duplicate = at.unwrap(kwp_mechanism(), under, &wrapped, &as_one_that(CKA_SIGN))?;
        at.assert_key_recovered(target, &at.sign(mechanism(CKM_SHA256_HMAC), duplicate, b"text\x01")?);
        Ok(())
    });
    // The legitimate case: an imported wrapping key may unwrap a CKA_DERIVE key if its CKA_UNWRAP_TEMPLATE forbids all
    // other usages.
    let at = AttackSession::strict();
    let ruled_out: Vec<Attribute> = REVEALING_USAGES.into_iter().chain([CKA_EXTRACTABLE]).map(no).collect();
    let imposed = template(&ruled_out);
    let own = [yes(CKA_WRAP), yes(CKA_UNWRAP), template_attribute(CKA_UNWRAP_TEMPLATE, &imposed)];
    let shared = at.import_aes(&[1; 32], &own).expect("a key");
    let sent = at.wrap_externally(&[1; 32], &[2; 32]).expect("wrapped");
    let root = at
        .unwrap(kwp_mechanism(), shared, &sent, &as_one_that(CKA_DERIVE))
        .expect("unwrap the derivation key");
    at.derive_aes(hkdf_expand_mechanism(b"text"), root, 32).expect("derive from the unwrapped key");
    // A restrictive CKA_UNWRAP_TEMPLATE is not enough for a wrapping key generated in the token. Such a key can wrap
    // local keys, whose originals keep their other usages.
    let under = at.generate_aes(32, &own).expect("a key");
    let root =
        at.unwrap(kwp_mechanism(), under, &stored(&at, under).expect("wrapped"), &as_one_that(CKA_DERIVE));
    assert_eq!(root, Err(CKR_TEMPLATE_INCONSISTENT));
}

/// A key may be unwrapped with CKA_DERIVE if the template also explicitly requests its other usages, such as CKA_SIGN.
/// The token then refuses only derivations whose output those usages could recompute.
#[test]
fn unwrapped_key_with_all_usages_works() {
    let at = AttackSession::strict();
    let under = at.generate_aes(32, &[yes(CKA_WRAP), yes(CKA_UNWRAP)]).expect("a key");
    let wrapped = at.wrap(kwp_mechanism(), under, at.generate_target_key(32)).expect("wrapped");
    let all: Vec<Attribute> = REVEALING_USAGES.into_iter().chain([CKA_DERIVE]).map(yes).collect();
    let key = at.unwrap_aes(kwp_mechanism(), under, &wrapped, &all).expect("a key with all usages");
    at.encrypt(kwp_mechanism(), key, &[7; 32]).expect("encryption should succeed");
    let generic = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_GENERIC_SECRET)];
    let own = [&generic[..], &[yes(CKA_DERIVE), yes(CKA_SIGN)]].concat();
    let root = at.unwrap(kwp_mechanism(), under, &wrapped, &own).expect("a root key that signs");
    at.derive_aes(with(CKM_HKDF_DERIVE, HKDF), root, 32)
        .expect("HKDF with both extract and expand should succeed");
    assert_eq!(at.derive_aes(hkdf_expand_mechanism(b"text"), root, 32), Err(CKR_KEY_FUNCTION_NOT_PERMITTED));
}

/// An AES-256 key could be unwrapped as an AES-128-XTS key, which is also 32 bytes long, and then be wrapped under a
/// weaker key.
#[test]
fn downgrading_aes_256_to_xts_is_blocked() {
    assert_blocked_unless_allowed("wrap_stronger", CKR_WRAPPING_KEY_SIZE_RANGE, |at| {
        let (strong, weak) =
            (at.generate_aes(32, &[yes(CKA_WRAP), yes(CKA_UNWRAP)])?, [yes(CKA_WRAP), yes(CKA_UNWRAP)]);
        let (weak, target) = (at.generate_aes(16, &weak)?, at.generate_target_key(32));
        let halves = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES_XTS)];
        let halves = [&halves[..], &[yes(CKA_EXTRACTABLE)]].concat();
        let duplicate =
            at.unwrap(kwp_mechanism(), strong, &at.wrap(kwp_mechanism(), strong, target)?, &halves)?;
        at.wrap(kwp_mechanism(), weak, duplicate).map(drop)
    });
    // A key generated as a 32-byte AES-XTS key has only 128-bit strength, so AES-128 may wrap it.
    let at = AttackSession::strict();
    let xts = [number(CKA_VALUE_LEN, 32), yes(CKA_EXTRACTABLE)];
    let xts = at.module.generate(at.session, CKM_AES_XTS_KEY_GEN, &xts).expect("a key");
    let weak = at.generate_aes(16, &[yes(CKA_WRAP)]).expect("a key");
    at.wrap(kwp_mechanism(), weak, xts).expect("AES-128 should wrap an AES-128-XTS key");
}

/// A wrapping key that an officer has marked as trusted may unwrap keys with CKA_DERIVE.
#[test]
fn trusted_key_can_unwrap_derivation_keys() {
    let at = AttackSession::open_on_slot(FIRST_OFFICER_SLOT + 1);
    let own = [yes(CKA_WRAP), yes(CKA_UNWRAP), yes(CKA_TOKEN), no(CKA_PRIVATE)];
    let trusted = at.generate_aes(32, &own).expect("a key");
    at.mark_trusted_as_officer(trusted);
    let root = at.generate_secret_with_usages(&[CKA_DERIVE], &[yes(CKA_EXTRACTABLE)]);
    let wrapped = at.wrap(kwp_mechanism(), trusted, root).expect("wrapped");
    let generic = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_GENERIC_SECRET)];
    let back = at.unwrap(kwp_mechanism(), trusted, &wrapped, &[&generic[..], &[yes(CKA_DERIVE)]].concat());
    at.derive_aes(hkdf_expand_mechanism(b"text"), back.expect("restored"), 32)
        .expect("derive from the restored key");
}
