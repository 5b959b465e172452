//! Attacks that create a less protected copy of a key, or extract a key piece by piece.

use super::{AttackSession, assert_blocked_unless_allowed};
use cryptoki_sys::*;
use pkcs11_tests::derivation::{kdf, with_string_data};
use pkcs11_tests::keys::{Attribute, bytes, no, number, template, template_attribute, yes};
use pkcs11_tests::params::{mechanism, with};
use pkcs11_tests::tls::{key_block_mechanism, key_block_output};
use pkcs11_tests::{Result, call, check};
use std::ptr::{null_mut, read};

fn generate_base_key(at: &AttackSession, length: CK_ULONG, more: &[Attribute]) -> CK_OBJECT_HANDLE {
    let attributes = [&[number(CKA_VALUE_LEN, length), yes(CKA_DERIVE)], more].concat();
    at.module.generate(at.session, CKM_GENERIC_SECRET_KEY_GEN, &attributes).expect("a base key")
}

/// The attack (Bortolozzo and others 2010): wrap a sensitive key, and unwrap it as a non-sensitive one.
#[test]
fn unwrapping_as_non_sensitive_is_blocked() {
    assert_blocked_unless_allowed("loosening", CKR_TEMPLATE_INCONSISTENT, |at| {
        let (key, target) =
            (at.generate_aes(32, &[yes(CKA_WRAP), yes(CKA_UNWRAP)])?, at.generate_target_key(32));
        let kwp = || mechanism(CKM_AES_KEY_WRAP_KWP);
        let wrapped = at.wrap(kwp(), key, target)?;
        let open = at.unwrap_aes(kwp(), key, &wrapped, &[no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE)])?;
        at.assert_key_recovered(target, &at.attribute(open, CKA_VALUE)?);
        Ok(())
    });
}

/// Neither C_SetAttributeValue nor C_CopyObject can relax CKA_SENSITIVE, CKA_EXTRACTABLE or CKA_WRAP_WITH_TRUSTED, even
/// if the slot relaxes its key protection rules.
#[test]
fn set_and_copy_cannot_weaken_protection() {
    let kept = [yes(CKA_SENSITIVE), no(CKA_EXTRACTABLE), yes(CKA_WRAP_WITH_TRUSTED)];
    for at in [AttackSession::strict(), AttackSession::with_switch("loosening")] {
        let key = at.generate_aes(32, &kept).expect("a key");
        for (kind, value) in [(CKA_SENSITIVE, false), (CKA_EXTRACTABLE, true), (CKA_WRAP_WITH_TRUSTED, false)]
        {
            assert_eq!(at.set(key, kind, value), Err(CKR_ATTRIBUTE_READ_ONLY), "{kind:#x}");
            let changed = if value { yes(kind) } else { no(kind) };
            assert_eq!(at.copy(key, &[changed]), Err(CKR_ATTRIBUTE_READ_ONLY), "{kind:#x}");
        }
        for computed in [CKA_LOCAL, CKA_ALWAYS_SENSITIVE, CKA_NEVER_EXTRACTABLE] {
            assert_eq!(at.set(key, computed, false), Err(CKR_ATTRIBUTE_READ_ONLY), "{computed:#x}");
        }
    }
}

/// CKA_ALWAYS_SENSITIVE and CKA_NEVER_EXTRACTABLE are never true for a key whose value has existed outside the token.
#[test]
fn imported_keys_are_never_always_sensitive() {
    let at = AttackSession::strict();
    let kept = [yes(CKA_SENSITIVE), no(CKA_EXTRACTABLE)];
    let imported = at.import_aes(&[7; 32], &kept).expect("imported");
    let key = at.generate_aes(32, &[yes(CKA_WRAP), yes(CKA_UNWRAP)]).expect("a key");
    let kwp = || mechanism(CKM_AES_KEY_WRAP_KWP);
    let wrapped = at.wrap(kwp(), key, at.generate_target_key(32)).expect("wrapped");
    let unwrapped = at.unwrap_aes(kwp(), key, &wrapped, &kept).expect("unwrapped");
    let with = kdf(CKM_HKDF_DERIVE, b"text");
    let secret = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_GENERIC_SECRET)];
    let brought = [&secret[..], &[bytes(CKA_VALUE, &[7; 32]), yes(CKA_DERIVE)], &kept].concat();
    let brought = at.module.create(at.session, &brought).expect("a base key");
    let derive = |from| {
        at.module
            .derive(at.session, with, from, &[&[number(CKA_VALUE_LEN, 32)], &kept[..]].concat())
            .expect("key")
    };
    for kind in [CKA_ALWAYS_SENSITIVE, CKA_NEVER_EXTRACTABLE, CKA_LOCAL] {
        for key in [imported, unwrapped, derive(brought)] {
            assert_eq!(at.attribute(key, kind), Ok(vec![CK_FALSE]), "{kind:#x}");
        }
        let again = at.import_aes(&[7; 32], &[yes(kind)]);
        assert_eq!(again, Err(CKR_ATTRIBUTE_READ_ONLY), "{kind:#x}");
    }
    let own = derive(generate_base_key(&at, 32, &[]));
    assert_eq!(at.attribute(own, CKA_ALWAYS_SENSITIVE), Ok(vec![CK_TRUE]));
}

/// Tests three attacks that repeat a derivation to recover the derived key. The repeat produces a non-sensitive key, a
/// one-byte key whose check value reveals it, or a data object.
#[test]
fn deriving_a_readable_duplicate_is_blocked() {
    let derive = || kdf(CKM_HKDF_DERIVE, b"text");
    assert_blocked_unless_allowed("loosening", CKR_TEMPLATE_INCONSISTENT, |at| {
        let base = generate_base_key(at, 32, &[]);
        let aes = [number(CKA_KEY_TYPE, CKK_AES), number(CKA_VALUE_LEN, 32), yes(CKA_ENCRYPT)];
        let target = at.module.derive(at.session, derive(), base, &aes)?;
        at.assert_key_recovered(target, &at.module.derive_secret_value(at.session, derive(), base, 32)?);
        Ok(())
    });
    assert_blocked_unless_allowed("loosening", CKR_KEY_SIZE_RANGE, |at| {
        let base = generate_base_key(at, 32, &[]);
        let short = at.module.derive(at.session, derive(), base, &[number(CKA_VALUE_LEN, 1)])?;
        let check_value = at.attribute(short, CKA_CHECK_VALUE)?;
        let first = (0..=255u8).find(|byte| sha1(at, &[*byte])[..3] == check_value);
        assert!(first.is_some(), "the check value should reveal the key's first byte");
        Ok(())
    });
    assert_blocked_unless_allowed("loosening", CKR_KEY_FUNCTION_NOT_PERMITTED, |at| {
        let base = generate_base_key(at, 32, &[]);
        let aes = [number(CKA_KEY_TYPE, CKK_AES), number(CKA_VALUE_LEN, 32), yes(CKA_ENCRYPT)];
        let target = at.module.derive(at.session, derive(), base, &aes)?;
        let data = kdf(CKM_HKDF_DATA, b"text");
        let data = at.module.derive(at.session, data, base, &[number(CKA_VALUE_LEN, 32)])?;
        at.assert_key_recovered(target, &at.attribute(data, CKA_VALUE)?);
        Ok(())
    });
    // A derived key may be extractable even if its base key is not, but then only a trusted key can wrap it.
    let at = AttackSession::strict();
    let leaves = [number(CKA_VALUE_LEN, 32), yes(CKA_EXTRACTABLE)];
    let made =
        at.module.derive(at.session, derive(), generate_base_key(&at, 32, &[]), &leaves).expect("a key");
    assert_eq!(at.attribute(made, CKA_WRAP_WITH_TRUSTED), Ok(vec![CK_TRUE]));
    let free = generate_base_key(&at, 32, &[yes(CKA_EXTRACTABLE)]);
    let made = at.module.derive(at.session, derive(), free, &leaves).expect("a key");
    assert_eq!(at.attribute(made, CKA_WRAP_WITH_TRUSTED), Ok(vec![CK_FALSE]));
}

fn sha1(at: &AttackSession, data: &[u8]) -> Vec<u8> {
    let (module, session, mut out, mut length) = (at.module, at.session, vec![0; 20], 20);
    assert_eq!(call!(module, C_DigestInit, session, &mut mechanism(CKM_SHA_1)), CKR_OK);
    let (data, size) = (data.as_ptr().cast_mut(), data.len() as CK_ULONG);
    assert_eq!(call!(module, C_Digest, session, data, size, out.as_mut_ptr(), &mut length), CKR_OK);
    out
}

/// The attack (Clulow 2003): derive one-byte keys from the target, and identify each byte by its CKA_CHECK_VALUE.
#[test]
fn bytewise_key_extraction_is_blocked() {
    assert_blocked_unless_allowed("joined_keys", CKR_MECHANISM_INVALID, |at| {
        let target = generate_base_key(at, 16, &[]);
        let table: Vec<Vec<u8>> = (0..=255u8).map(|byte| sha1(at, &[byte])[..3].to_vec()).collect();
        let byte = |index: usize| -> Result<u8> {
            let from = with(CKM_EXTRACT_KEY_FROM_KEY, 8 * index as CK_ULONG);
            let piece = at.module.derive(at.session, from, target, &[number(CKA_VALUE_LEN, 1)])?;
            let check_value = at.attribute(piece, CKA_CHECK_VALUE)?;
            Ok(table.iter().position(|one| *one == check_value).expect("a byte that matches the check value")
                as u8)
        };
        let value = (0..16).map(byte).collect::<Result<Vec<_>>>()?;
        assert_eq!(sha1(at, &value)[..3], at.attribute(target, CKA_CHECK_VALUE)?[..]);
        Ok(())
    });
}

/// Related-key attacks (Clulow 2003; Biham 1994): XOR derivation creates keys with known differences. Concatenating a
/// key with known bytes creates a key of which only a short part is unknown.
#[test]
fn related_key_derivation_is_blocked() {
    assert_blocked_unless_allowed("joined_keys", CKR_MECHANISM_INVALID, |at| {
        let target = generate_base_key(at, 32, &[]);
        let xor = |from, data: &[u8]| {
            let aes = [number(CKA_KEY_TYPE, CKK_GENERIC_SECRET), yes(CKA_DERIVE)];
            at.module.derive(at.session, with_string_data(CKM_XOR_BASE_AND_DATA, data), from, &aes)
        };
        let related = xor(target, &[1; 32])?;
        let check_value = |key| at.attribute(key, CKA_CHECK_VALUE);
        assert_ne!(check_value(related)?, check_value(target)?);
        assert_eq!(
            check_value(xor(related, &[1; 32])?)?,
            check_value(target)?,
            "a second XOR should restore the original key"
        );
        Ok(())
    });
    for kind in [CKM_CONCATENATE_BASE_AND_DATA, CKM_CONCATENATE_DATA_AND_BASE] {
        assert_blocked_unless_allowed("joined_keys", CKR_MECHANISM_INVALID, |at| {
            let target = generate_base_key(at, 32, &[]);
            at.module.derive(at.session, with_string_data(kind, &[0; 32]), target, &[]).map(drop)
        });
    }
    assert_blocked_unless_allowed("joined_keys", CKR_MECHANISM_INVALID, |at| {
        let (target, other) = (generate_base_key(at, 32, &[]), generate_base_key(at, 32, &[]));
        at.module.derive(at.session, with(CKM_CONCATENATE_BASE_AND_KEY, other), target, &[]).map(drop)
    });
}

/// If a key is derived by encrypting data, anyone who may encrypt with the base key can compute the derived key.
#[test]
fn recomputing_derived_key_by_encryption_is_blocked() {
    assert_blocked_unless_allowed("loosening", CKR_KEY_FUNCTION_NOT_PERMITTED, |at| {
        let uses = [number(CKA_VALUE_LEN, 32), yes(CKA_DERIVE), yes(CKA_ENCRYPT)];
        let base = at.module.generate(at.session, CKM_AES_KEY_GEN, &uses)?;
        let aes = [number(CKA_KEY_TYPE, CKK_AES), number(CKA_VALUE_LEN, 32), yes(CKA_ENCRYPT)];
        let derive = with_string_data(CKM_AES_ECB_ENCRYPT_DATA, &[5; 32]);
        let target = at.module.derive(at.session, derive, base, &aes)?;
        at.assert_key_recovered(target, &at.encrypt(mechanism(CKM_AES_ECB), base, &[5; 32])?);
        Ok(())
    });
    let at = AttackSession::strict();
    let only = [number(CKA_VALUE_LEN, 32), yes(CKA_DERIVE), no(CKA_ENCRYPT), no(CKA_DECRYPT)];
    let base = at.module.generate(at.session, CKM_AES_KEY_GEN, &only).expect("a key that only derives");
    let derive = with_string_data(CKM_AES_ECB_ENCRYPT_DATA, &[5; 32]);
    at.module.derive(at.session, derive, base, &[number(CKA_VALUE_LEN, 32)]).expect("a key");
}

/// PKCS#11 §6.40.6 warns of this attack: deriving the same TLS key block again with shorter keys returns bytes of the
/// earlier keys as IVs.
#[test]
fn leaking_tls_keys_as_ivs_is_blocked() {
    assert_blocked_unless_allowed("tls_vectors", CKR_MECHANISM_INVALID, |at| {
        let (randoms, master, out) =
            ((&[1; 32], &[2; 32]), generate_base_key(at, 48, &[]), key_block_output());
        let derive = |kind, sizes, attributes: &[Attribute]| -> Result<CK_SSL3_KEY_MAT_OUT> {
            let (mut with, mut list) = (key_block_mechanism(kind, randoms, sizes, out), template(attributes));
            let (list, count) = (list.as_mut_ptr(), list.len() as CK_ULONG);
            check(call!(at.module, C_DeriveKey, at.session, &mut with, master, list, count, null_mut()))?;
            // SAFETY: `out` points to a valid structure, into which the module has written the key handles.
            Ok(unsafe { read(out) })
        };
        // The key block starts with two 32-byte MAC keys, so the client's key is bytes 64 to 80.
        let aes = [number(CKA_KEY_TYPE, CKK_AES), yes(CKA_ENCRYPT)];
        let target = derive(CKM_TLS12_KEY_SAFE_DERIVE, [256, 128, 0], &aes)?.hClientKey;
        // Now the key block starts with two 16-byte keys, so the client's IV starts at byte 32 and covers the target
        // key.
        let report = derive(CKM_TLS12_KEY_AND_MAC_DERIVE, [0, 128, 512], &[])?.pIVClient;
        // SAFETY: the IV buffers are 64 bytes long.
        let vector = unsafe { read(report.cast::<[u8; 64]>()) };
        at.assert_key_recovered(target, &vector[64 - 32..80 - 32]);
        Ok(())
    });
}

/// Triple DES has 64-bit blocks, which exposes it to Sweet32 (Bhargavan and Leurent 2016).
#[test]
fn triple_des_is_disabled_by_default() {
    assert_blocked_unless_allowed("triple_des", CKR_MECHANISM_INVALID, |at| {
        let key = at.module.generate(at.session, CKM_DES3_KEY_GEN, &[])?;
        let sealed = at.encrypt(mechanism(CKM_DES3_CBC_PAD), key, b"text")?;
        assert_eq!(at.decrypt(mechanism(CKM_DES3_CBC_PAD), key, &sealed)?, b"text");
        Ok(())
    });
    assert_blocked_unless_allowed("triple_des", CKR_ATTRIBUTE_VALUE_INVALID, |at| {
        let value: Vec<u8> = (1..=24).collect();
        let key =
            [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_DES3), bytes(CKA_VALUE, &value)];
        at.module.create(at.session, &key).map(drop)
    });
    let at = AttackSession::with_switch("triple_des");
    let single =
        [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_DES3), bytes(CKA_VALUE, &[1; 24])];
    assert_eq!(at.module.create(at.session, &single), Err(CKR_ATTRIBUTE_VALUE_INVALID), "single DES");
}

/// The owner's templates restrict a wrapping key. It wraps only keys that match CKA_WRAP_TEMPLATE, and unwrapped keys
/// get CKA_UNWRAP_TEMPLATE. A contradicting template is rejected.
#[test]
fn wrap_and_unwrap_templates_are_enforced() {
    let at = AttackSession::strict();
    let (fits, gets) =
        ([bytes(CKA_LABEL, b"moves"), yes(CKA_ENCRYPT)], [bytes(CKA_ID, b"came"), no(CKA_SIGN)]);
    let (fits, gets) = (template(&fits), template(&gets));
    let own = [
        yes(CKA_WRAP),
        yes(CKA_UNWRAP),
        template_attribute(CKA_WRAP_TEMPLATE, &fits),
        template_attribute(CKA_UNWRAP_TEMPLATE, &gets),
    ];
    let by = || mechanism(CKM_AES_KEY_WRAP_KWP);
    let wrapping = at.generate_aes(32, &own).expect("a wrapping key");
    let key =
        |more: &[Attribute]| at.generate_aes(32, &[&[yes(CKA_EXTRACTABLE)], more].concat()).expect("a key");
    for other in [
        key(&[yes(CKA_ENCRYPT)]),
        key(&[bytes(CKA_LABEL, b"moves"), no(CKA_ENCRYPT)]),
        key(&[bytes(CKA_LABEL, b"moves on"), yes(CKA_ENCRYPT)]),
    ] {
        assert_eq!(at.wrap(by(), wrapping, other), Err(CKR_KEY_HANDLE_INVALID));
    }
    let target = key(&[bytes(CKA_LABEL, b"moves"), yes(CKA_ENCRYPT)]);
    let wrapped = at.wrap(by(), wrapping, target).expect("a key that matches the template should be wrapped");
    for against in [bytes(CKA_ID, b"stayed"), bytes(CKA_ID, b""), yes(CKA_SIGN)] {
        let back = at.unwrap_aes(by(), wrapping, &wrapped, &[against]);
        assert_eq!(back, Err(CKR_TEMPLATE_INCONSISTENT));
    }
    for more in [&[][..], &[bytes(CKA_ID, b"came")]] {
        let back = at.unwrap_aes(by(), wrapping, &wrapped, more).expect("unwrap");
        assert_eq!(at.attribute(back, CKA_ID), Ok(b"came".to_vec()));
        assert_eq!(at.attribute(back, CKA_SIGN), Ok(vec![CK_FALSE]));
    }
    // Neither C_SetAttributeValue nor C_CopyObject can relax these templates later.
    let empty = template(&[]);
    for kind in [CKA_WRAP_TEMPLATE, CKA_UNWRAP_TEMPLATE] {
        let looser = [template_attribute(kind, &empty)];
        assert_eq!(at.copy(wrapping, &looser), Err(CKR_ATTRIBUTE_READ_ONLY));
        let changed = pkcs11_tests::keys::set(at.module, at.session, wrapping, kind, &[]);
        assert_eq!(changed, CKR_ATTRIBUTE_READ_ONLY);
    }
}
