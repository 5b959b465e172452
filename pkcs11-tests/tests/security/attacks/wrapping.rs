//! Attacks that extract a key by wrapping it.

use super::{AttackSession, assert_blocked_unless_allowed};
use cryptoki_sys::*;
use pkcs11_tests::Result;
use pkcs11_tests::derivation::{ecdh, leak_copy};
use pkcs11_tests::keys::{Attribute, P521, bytes, no, number, yes};
use pkcs11_tests::params::{mechanism, with};

fn kwp_mechanism() -> CK_MECHANISM {
    mechanism(CKM_AES_KEY_WRAP_KWP)
}

/// Clulow 2003: the attacker wraps the target, and decrypts the result with the same key.
#[test]
fn decrypting_a_wrapped_key_is_blocked() {
    assert_blocked_unless_allowed("wrap_and_decrypt", CKR_KEY_FUNCTION_NOT_PERMITTED, |at| {
        let key = at.generate_aes(32, &[yes(CKA_WRAP), yes(CKA_DECRYPT)])?;
        let target = at.generate_target_key(32);
        let wrapped = at.wrap(kwp_mechanism(), key, target)?;
        at.assert_key_recovered(target, &at.decrypt(kwp_mechanism(), key, &wrapped)?);
        Ok(())
    });
}

/// The attack (Bortolozzo, Centenaro, Focardi, Steel 2010): wrap the target, change the wrapping key's usage to
/// CKA_DECRYPT, and decrypt the result.
#[test]
fn switching_from_wrap_to_decrypt_is_blocked() {
    assert_blocked_unless_allowed("wrap_and_decrypt", CKR_ATTRIBUTE_READ_ONLY, |at| {
        let (key, target) = (at.generate_aes(32, &[yes(CKA_WRAP)])?, at.generate_target_key(32));
        let wrapped = at.wrap(kwp_mechanism(), key, target)?;
        at.set(key, CKA_WRAP, false)?;
        at.set(key, CKA_DECRYPT, true)?;
        at.assert_key_recovered(target, &at.decrypt(kwp_mechanism(), key, &wrapped)?);
        Ok(())
    });
    assert_blocked_unless_allowed("wrap_and_decrypt", CKR_ATTRIBUTE_READ_ONLY, |at| {
        let (key, target) = (at.generate_aes(32, &[yes(CKA_WRAP)])?, at.generate_target_key(32));
        let wrapped = at.wrap(kwp_mechanism(), key, target)?;
        let copy = at.copy(key, &[no(CKA_WRAP), yes(CKA_DECRYPT)])?;
        at.assert_key_recovered(target, &at.decrypt(kwp_mechanism(), copy, &wrapped)?);
        Ok(())
    });
}

/// A key whose template names no usages does not get both wrapping and data usages by default.
#[test]
fn default_usages_never_combine_wrapping_and_encryption() {
    let at = AttackSession::strict();
    let flag = |key, kind| at.attribute(key, kind).expect("flag") == [CK_TRUE];
    for usage in [CKA_WRAP, CKA_UNWRAP] {
        let key = at.generate_aes(32, &[yes(usage)]).expect("a key");
        assert!(!flag(key, CKA_ENCRYPT) && !flag(key, CKA_DECRYPT), "{usage:#x}");
    }
    let key = at.generate_aes(32, &[]).expect("a key");
    assert!(flag(key, CKA_ENCRYPT) && flag(key, CKA_DECRYPT) && !flag(key, CKA_WRAP));
}

/// The attack: encrypt a chosen value, and unwrap the ciphertext with the same key to plant a known key. A variant
/// clears CKA_ENCRYPT before unwrapping.
#[test]
fn encrypt_and_unwrap_is_blocked() {
    let attack = |at: &AttackSession, later: bool| {
        let key = at.generate_aes(32, &[yes(CKA_ENCRYPT), yes(CKA_UNWRAP)])?;
        let chosen = at.encrypt(kwp_mechanism(), key, &[7; 32])?;
        if later {
            at.set(key, CKA_ENCRYPT, false)?;
        }
        let known = at.unwrap_aes(kwp_mechanism(), key, &chosen, &[yes(CKA_ENCRYPT)])?;
        at.assert_key_recovered(known, &[7; 32]);
        Ok(())
    };
    assert_blocked_unless_allowed("wrap_and_decrypt", CKR_KEY_FUNCTION_NOT_PERMITTED, |at| attack(at, false));
    assert_blocked_unless_allowed("wrap_and_decrypt", CKR_ATTRIBUTE_READ_ONLY, |at| attack(at, true));
}

/// Java and HashiCorp Vault create keys with all usage attributes. Such a key can encrypt and decrypt data, but may
/// wrap only non-sensitive keys.
#[test]
fn key_with_all_usages_can_process_data() {
    let at = AttackSession::strict();
    let all = [CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN, CKA_VERIFY, CKA_WRAP, CKA_UNWRAP].map(yes);
    let key = at.generate_aes(32, &all).expect("a key with all usages");
    let sealed = at.encrypt(kwp_mechanism(), key, &[7; 32]).expect("encryption should succeed");
    assert_eq!(at.decrypt(kwp_mechanism(), key, &sealed), Ok(vec![7; 32]));
    let open =
        at.import_aes(&[7; 32], &[no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE)]).expect("a non-sensitive key");
    assert_eq!(at.wrap(kwp_mechanism(), key, open), Ok(sealed));
}

/// The attack: wrap the target with an RSA public key, generated or imported, and decrypt the result with the matching
/// private key.
#[test]
fn key_pair_wrap_and_decrypt_is_blocked() {
    let oaep = || mechanism(CKM_RSA_PKCS_OAEP);
    assert_blocked_unless_allowed("foreign_wrapping_keys", CKR_KEY_NOT_WRAPPABLE, |at| {
        let pair = at.generate_rsa_pair(3072, &[yes(CKA_WRAP)], &[yes(CKA_DECRYPT)])?;
        let target = at.generate_target_key(16);
        let wrapped = at.wrap(oaep(), pair.public, target)?;
        at.assert_key_recovered(target, &at.decrypt(oaep(), pair.private, &wrapped)?);
        Ok(())
    });
    assert_blocked_unless_allowed("foreign_wrapping_keys", CKR_KEY_NOT_WRAPPABLE, |at| {
        let pair = at.generate_rsa_pair(3072, &[], &[yes(CKA_DECRYPT)])?;
        let number_of = |kind| bytes(kind, &at.attribute(pair.public, kind).expect("a number"));
        let public = [number(CKA_CLASS, CKO_PUBLIC_KEY), number(CKA_KEY_TYPE, CKK_RSA), yes(CKA_WRAP)];
        let numbers = [number_of(CKA_MODULUS), number_of(CKA_PUBLIC_EXPONENT)];
        let public = at.module.create(at.session, &[&public[..], &numbers].concat())?;
        let target = at.generate_target_key(16);
        let wrapped = at.wrap(oaep(), public, target)?;
        at.assert_key_recovered(target, &at.decrypt(oaep(), pair.private, &wrapped)?);
        Ok(())
    });
}

/// The attack: wrap the target with CKM_ECDH_AES_KEY_WRAP. Then recompute the AES wrapping key by ECDH between the
/// private key and the ephemeral point in the output.
#[test]
fn key_pair_wrap_and_ecdh_is_blocked() {
    let by = || mechanism(CKM_ECDH_AES_KEY_WRAP);
    let pair = |at: &AttackSession, private: &[Attribute]| {
        let public = [bytes(CKA_EC_PARAMS, P521), yes(CKA_WRAP)];
        at.module.generate_pair(at.session, CKM_EC_KEY_PAIR_GEN, &public, private)
    };
    assert_blocked_unless_allowed("foreign_wrapping_keys", CKR_KEY_NOT_WRAPPABLE, |at| {
        let (pair, target) = (pair(at, &[yes(CKA_DERIVE)])?, at.generate_target_key(32));
        let wrapped = at.wrap(by(), pair.public, target)?;
        let agreement = ecdh(CKM_ECDH1_DERIVE, CKD_SHA256_KDF, b"info", &wrapped[..133]);
        let between = at.module.derive_secret_value(at.session, agreement, pair.private, 32)?;
        let opener = at.import_aes(&between, &[yes(CKA_DECRYPT)])?;
        at.assert_key_recovered(target, &at.decrypt(kwp_mechanism(), opener, &wrapped[133..])?);
        Ok(())
    });
    // The private key of a wrapping pair must not gain CKA_DERIVE later, because an officer may have set CKA_TRUSTED on
    // the public key in the meantime.
    assert_blocked_unless_allowed("wrap_and_decrypt", CKR_ATTRIBUTE_READ_ONLY, |at| {
        let pair = pair(at, &[])?;
        assert_eq!(
            at.attribute(pair.private, CKA_DERIVE),
            Ok(vec![CK_FALSE]),
            "the usage should be off by default"
        );
        at.set(pair.private, CKA_DERIVE, true)
    });
}

/// Clulow 2003: the attacker wraps the target under an imported key whose value is known. CKA_WRAP_WITH_TRUSTED is
/// enforced even with `foreign_wrapping_keys`.
#[test]
fn wrapping_under_known_key_is_blocked() {
    assert_blocked_unless_allowed("foreign_wrapping_keys", CKR_KEY_NOT_WRAPPABLE, |at| {
        let (own, target) = (at.import_aes(&[9; 32], &[yes(CKA_WRAP)])?, at.generate_target_key(32));
        let wrapped = at.wrap(kwp_mechanism(), own, target)?;
        let opener = at.import_aes(&[9; 32], &[yes(CKA_DECRYPT)])?;
        at.assert_key_recovered(target, &at.decrypt(kwp_mechanism(), opener, &wrapped)?);
        let kept = [yes(CKA_ENCRYPT), yes(CKA_EXTRACTABLE), yes(CKA_WRAP_WITH_TRUSTED)];
        assert_eq!(at.wrap(kwp_mechanism(), own, at.generate_aes(32, &kept)?), Err(CKR_KEY_NOT_WRAPPABLE));
        Ok(())
    });
    // A wrapping key that was once non-sensitive must not wrap sensitive keys, because the attacker may have read its
    // value.
    assert_blocked_unless_allowed("foreign_wrapping_keys", CKR_KEY_NOT_WRAPPABLE, |at| {
        let own = at.generate_aes(32, &[yes(CKA_WRAP), no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE)])?;
        let (value, target) = (at.attribute(own, CKA_VALUE)?, at.generate_target_key(32));
        at.set(own, CKA_SENSITIVE, true)?;
        let wrapped = at.wrap(kwp_mechanism(), own, target)?;
        let opener = at.import_aes(&value, &[yes(CKA_DECRYPT)])?;
        at.assert_key_recovered(target, &at.decrypt(kwp_mechanism(), opener, &wrapped)?);
        Ok(())
    });
}

/// Delaune, Kremer, Steel 2008: a wrapping key is wrapped under another key, and then unwrapped as an encryption key.
#[test]
fn reimporting_wrapping_key_with_other_usage_is_blocked() {
    // An extractable key may not wrap sensitive keys anyway, so this case attacks an unwrapping key.
    assert_blocked_unless_allowed("wrap_wrapping_keys", CKR_KEY_NOT_WRAPPABLE, |at| {
        let inner = at.generate_aes(32, &[yes(CKA_UNWRAP), yes(CKA_EXTRACTABLE)])?;
        let outer = at.generate_aes(32, &[yes(CKA_WRAP), yes(CKA_UNWRAP)])?;
        let again = at.unwrap_aes(
            kwp_mechanism(),
            outer,
            &at.wrap(kwp_mechanism(), outer, inner)?,
            &[yes(CKA_ENCRYPT)],
        )?;
        let known = at.unwrap_aes(
            kwp_mechanism(),
            inner,
            &at.encrypt(kwp_mechanism(), again, &[7; 32])?,
            &[yes(CKA_ENCRYPT)],
        )?;
        at.assert_key_recovered(known, &[7; 32]);
        Ok(())
    });
    assert_blocked_unless_allowed("foreign_wrapping_keys", CKR_KEY_NOT_WRAPPABLE, |at| {
        let inner = at.generate_aes(32, &[yes(CKA_WRAP), yes(CKA_EXTRACTABLE)])?;
        at.wrap(kwp_mechanism(), inner, at.generate_target_key(32)).map(drop)
    });
    // The reverse attack: wrap a decryption key, and unwrap it as a wrapping key.
    assert_blocked_unless_allowed("foreign_wrapping_keys", CKR_KEY_NOT_WRAPPABLE, |at| {
        let target = at.generate_target_key(32);
        let inner = at.generate_aes(32, &[yes(CKA_DECRYPT), yes(CKA_EXTRACTABLE)])?;
        let outer = at.generate_aes(32, &[yes(CKA_WRAP), yes(CKA_UNWRAP)])?;
        let again = at.unwrap_aes(
            kwp_mechanism(),
            outer,
            &at.wrap(kwp_mechanism(), outer, inner)?,
            &[yes(CKA_WRAP)],
        )?;
        at.assert_key_recovered(
            target,
            &at.decrypt(kwp_mechanism(), inner, &at.wrap(kwp_mechanism(), again, target)?)?,
        );
        Ok(())
    });
}

/// The attack: clear CKA_UNWRAP on an unwrapping key or on its copy, to evade the rule that only a trusted key may wrap
/// it.
#[test]
fn clearing_unwrap_before_export_is_blocked() {
    let attack = |at: &AttackSession, by_copy: bool, kept: &[Attribute]| {
        let inner = at.generate_aes(32, &[yes(CKA_UNWRAP), yes(CKA_EXTRACTABLE)])?;
        let outer = at.generate_aes(32, &[yes(CKA_WRAP), yes(CKA_UNWRAP)])?;
        let left = if by_copy {
            at.copy(inner, &[&[no(CKA_UNWRAP)], kept].concat())?
        } else {
            at.set(inner, CKA_UNWRAP, false)?;
            inner
        };
        at.wrap(kwp_mechanism(), outer, left).map(drop)
    };
    for by_copy in [false, true] {
        assert_blocked_unless_allowed("wrap_wrapping_keys", CKR_ATTRIBUTE_READ_ONLY, |at| {
            attack(at, by_copy, &[])
        });
    }
    let kept = attack(&AttackSession::strict(), true, &[yes(CKA_WRAP_WITH_TRUSTED)]);
    assert_eq!(kept, Err(CKR_KEY_NOT_WRAPPABLE), "the copy should need a trusted wrapping key");
}

/// Clulow 2003: a strong key is wrapped under a weaker one, which reduces its effective strength.
#[test]
fn wrapping_under_weaker_key_is_blocked() {
    assert_blocked_unless_allowed("wrap_stronger", CKR_WRAPPING_KEY_SIZE_RANGE, |at| {
        let weak = at.generate_aes(16, &[yes(CKA_WRAP)])?;
        at.wrap(kwp_mechanism(), weak, at.generate_target_key(32)).map(drop)
    });
    let under_rsa = |at: &AttackSession| {
        let pair = at.generate_rsa_pair(2048, &[yes(CKA_WRAP)], &[]).expect("a pair");
        at.wrap(mechanism(CKM_RSA_PKCS_OAEP), pair.public, at.generate_target_key(16))
    };
    assert_eq!(under_rsa(&AttackSession::strict()), Err(CKR_WRAPPING_KEY_SIZE_RANGE));
    assert_eq!(
        under_rsa(&AttackSession::with_switch("wrap_stronger")),
        Err(CKR_KEY_NOT_WRAPPABLE),
        "the trusted-key rule should reject it instead"
    );
    // P-521 is as strong as AES-256, but the intermediate AES key may be weaker, because the attacker chooses its
    // length.
    let through = |at: &AttackSession, bits| {
        let pair = at.module.generate_wrapping_pair(at.session, CKM_EC_KEY_PAIR_GEN, P521);
        let parameter = CK_ECDH_AES_KEY_WRAP_PARAMS {
            ulAESKeyBits: bits,
            kdf: CKD_SHA256_KDF,
            ulSharedDataLen: 0,
            pSharedData: std::ptr::null_mut(),
        };
        at.wrap(with(CKM_ECDH_AES_KEY_WRAP, parameter), pair.public, at.generate_target_key(32))
    };
    assert_eq!(through(&AttackSession::strict(), 128), Err(CKR_WRAPPING_KEY_SIZE_RANGE));
    assert_eq!(
        through(&AttackSession::strict(), 256),
        Err(CKR_KEY_NOT_WRAPPABLE),
        "the trusted-key rule should reject it instead"
    );
    assert_eq!(
        through(&AttackSession::with_switch("wrap_stronger"), 128),
        Err(CKR_KEY_NOT_WRAPPABLE),
        "the trusted-key rule should reject it instead"
    );
    let at = AttackSession::strict();
    let equal = at.generate_aes(32, &[yes(CKA_WRAP)]).expect("a key");
    at.wrap(kwp_mechanism(), equal, at.generate_target_key(32))
        .expect("a key of equal strength should wrap the target");
}

/// If two keys are wrapped with the same key and nonce, the XOR of the ciphertexts equals the XOR of the keys.
#[test]
fn nonce_reuse_in_wrapping_is_blocked() {
    for kind in [CKM_AES_GCM, CKM_AES_CCM] {
        assert_blocked_unless_allowed("caller_nonce_wrap", CKR_MECHANISM_INVALID, |at| {
            let (key, target) = (at.generate_aes(32, &[yes(CKA_WRAP)])?, at.generate_target_key(32));
            let known = at.import_aes(&[5; 32], &[yes(CKA_EXTRACTABLE)])?;
            let (one, two) = (at.wrap(mechanism(kind), key, target)?, at.wrap(mechanism(kind), key, known)?);
            let value: Vec<u8> = one.iter().zip(&two).take(32).map(|(one, two)| one ^ two ^ 5).collect();
            at.assert_key_recovered(target, &value);
            Ok(())
        });
    }
}

/// A 32-bit GCM tag can be guessed, which would let an attacker unwrap a forged ciphertext as a key.
#[test]
fn unwrapping_with_short_tag_is_blocked() {
    let gcm = CK_GCM_PARAMS {
        pIv: leak_copy(&[1; 12]),
        ulIvLen: 12,
        ulIvBits: 96,
        ulTagBits: 32,
        ..Default::default()
    };
    assert_blocked_unless_allowed("unauthenticated_wrap", CKR_MECHANISM_PARAM_INVALID, |at| {
        let outside = at.import_aes(&[9; 32], &[yes(CKA_ENCRYPT)])?;
        let wrapped = at.encrypt(with(CKM_AES_GCM, gcm), outside, &[7; 32])?;
        let inside = at.import_aes(&[9; 32], &[yes(CKA_UNWRAP)])?;
        at.unwrap_aes(with(CKM_AES_GCM, gcm), inside, &wrapped, &[yes(CKA_ENCRYPT)]).map(drop)
    });
}

/// Key conjuring (Bond and Anderson 2001; Clulow 2003): without authentication, arbitrary bytes or a fragment of a
/// wrapped key unwrap as a valid key. Authenticated mechanisms reject both.
#[test]
fn key_conjuring_is_blocked() {
    let cbc = || mechanism(CKM_AES_CBC);
    assert_blocked_unless_allowed("unauthenticated_wrap", CKR_MECHANISM_INVALID, |at| {
        let key = at.generate_aes(32, &[yes(CKA_UNWRAP)])?;
        for byte in 0..16 {
            at.unwrap_aes(cbc(), key, &[byte; 16], &[yes(CKA_ENCRYPT)])?;
        }
        Ok(())
    });
    assert_blocked_unless_allowed("unauthenticated_wrap", CKR_MECHANISM_INVALID, |at| {
        let key = at.generate_aes(32, &[yes(CKA_WRAP), yes(CKA_UNWRAP)])?;
        let wrapped = at.wrap(cbc(), key, at.generate_target_key(32))?;
        at.unwrap_aes(cbc(), key, &wrapped[..16], &[yes(CKA_ENCRYPT)]).map(drop)
    });
    let at = AttackSession::strict();
    let key = at.generate_aes(32, &[yes(CKA_WRAP), yes(CKA_UNWRAP)]).expect("a key");
    let wrapped = at.wrap(mechanism(CKM_AES_KEY_WRAP), key, at.generate_target_key(32)).expect("wrapped");
    for piece in [&wrapped[..24], &wrapped[16..], &[3; 24]] {
        let taken = at.unwrap_aes(mechanism(CKM_AES_KEY_WRAP), key, piece, &[]);
        assert_eq!(taken, Err(CKR_WRAPPED_KEY_INVALID));
    }
}

/// pkcs11-tool sets CKA_SENSITIVE to false on all keys that it generates or unwraps. A non-extractable key is still
/// unreadable, so such keys wrap and unwrap like sensitive ones.
#[test]
fn non_extractable_key_is_unreadable_even_if_not_sensitive() {
    let at = AttackSession::strict();
    let wrapping = at.generate_aes(32, &[yes(CKA_WRAP), yes(CKA_UNWRAP), no(CKA_SENSITIVE)]).expect("a key");
    let wrapped = at.wrap(kwp_mechanism(), wrapping, at.generate_target_key(32)).expect("wrapped");
    let anybodys = at.generate_aes(32, &[yes(CKA_WRAP), no(CKA_PRIVATE)]).expect("a key");
    assert_eq!(
        at.wrap(kwp_mechanism(), anybodys, at.generate_target_key(32)),
        Err(CKR_KEY_NOT_WRAPPABLE),
        "a key usable without a login must not wrap sensitive keys"
    );
    for more in [&[no(CKA_SENSITIVE)][..], &[no(CKA_SENSITIVE), no(CKA_EXTRACTABLE)]] {
        let back = at.unwrap_aes(kwp_mechanism(), wrapping, &wrapped, more).expect("unwrapped");
        assert_eq!(at.attribute(back, CKA_VALUE), Err(CKR_ATTRIBUTE_SENSITIVE));
        assert_eq!(at.set(back, CKA_EXTRACTABLE, true), Err(CKR_ATTRIBUTE_READ_ONLY));
        assert!(at.copy(back, &[yes(CKA_EXTRACTABLE)]).is_err());
    }
    let open = at.unwrap_aes(kwp_mechanism(), wrapping, &wrapped, &[no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE)]);
    assert_eq!(open, Err(CKR_TEMPLATE_INCONSISTENT));
}

/// Only an officer can set CKA_TRUSTED. Keys with CKA_WRAP_WITH_TRUSTED can be wrapped only by trusted keys, and keep
/// the attribute when unwrapped.
#[test]
fn only_officer_can_mark_key_trusted() {
    let at = AttackSession::open_on_slot(super::FIRST_OFFICER_SLOT);
    let own = [yes(CKA_WRAP), yes(CKA_UNWRAP), yes(CKA_TOKEN), no(CKA_PRIVATE)];
    let trusted = at.generate_aes(32, &own).expect("a key");
    assert_eq!(at.set(trusted, CKA_TRUSTED, true), Err(CKR_ATTRIBUTE_READ_ONLY));
    assert_eq!(at.generate_aes(32, &[yes(CKA_WRAP), yes(CKA_TRUSTED)]), Err(CKR_ATTRIBUTE_READ_ONLY));
    let kept = [yes(CKA_ENCRYPT), yes(CKA_EXTRACTABLE), yes(CKA_WRAP_WITH_TRUSTED), yes(CKA_TOKEN)];
    let (target, other) = (
        at.generate_aes(32, &kept).expect("a target"),
        at.generate_aes(32, &[yes(CKA_WRAP)]).expect("a key"),
    );
    assert_eq!(
        at.set(target, CKA_WRAP_WITH_TRUSTED, false),
        Err(CKR_ATTRIBUTE_READ_ONLY),
        "CKA_WRAP_WITH_TRUSTED must not be cleared"
    );
    assert_eq!(
        at.copy(target, &[no(CKA_WRAP_WITH_TRUSTED)]),
        Err(CKR_ATTRIBUTE_READ_ONLY),
        "a copy must keep CKA_WRAP_WITH_TRUSTED"
    );
    for wrapping in [trusted, other] {
        assert_eq!(at.wrap(kwp_mechanism(), wrapping, target), Err(CKR_KEY_NOT_WRAPPABLE));
    }
    at.mark_trusted_as_officer(trusted);
    let wrapped = at.wrap(kwp_mechanism(), trusted, target).expect("under a trusted key");
    let back = |more: &[_]| -> Result<_> { at.unwrap_aes(kwp_mechanism(), trusted, &wrapped, more) };
    assert_eq!(back(&[no(CKA_WRAP_WITH_TRUSTED)]), Err(CKR_TEMPLATE_INCONSISTENT));
    let again = back(&[yes(CKA_EXTRACTABLE)]).expect("unwrapped");
    assert_eq!(at.attribute(again, CKA_WRAP_WITH_TRUSTED), Ok(vec![CK_TRUE]));
    let other = at.generate_aes(32, &[yes(CKA_WRAP)]).expect("a key");
    assert_eq!(at.wrap(kwp_mechanism(), other, again), Err(CKR_KEY_NOT_WRAPPABLE));
    // A key without CKA_WRAP_WITH_TRUSTED can be wrapped by an untrusted key.
    let free = at.generate_aes(32, &[yes(CKA_ENCRYPT), yes(CKA_EXTRACTABLE)]).expect("a key");
    at.wrap(kwp_mechanism(), other, free).expect("a key without CKA_WRAP_WITH_TRUSTED should be wrapped");
    // A wrapping key can be wrapped only by a trusted key.
    let inner = at.generate_aes(32, &[yes(CKA_WRAP), yes(CKA_EXTRACTABLE)]).expect("a key");
    assert_eq!(at.wrap(kwp_mechanism(), other, inner), Err(CKR_KEY_NOT_WRAPPABLE));
    at.wrap(kwp_mechanism(), trusted, inner).expect("under a trusted key");
}
