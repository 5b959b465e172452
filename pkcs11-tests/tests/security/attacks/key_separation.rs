//! Key separation attacks: a wrapping or derivation key has a second usage, whose MACs, raw signatures or derivations
//! reveal the keys that it protects.

use super::{AttackSession, LOOSENING_AND_KEYS_AS_DATA, assert_blocked_unless_allowed};
use cryptoki_sys::*;
use pkcs11_tests::cloudhsm::CLOUDHSM_AES_GCM;
pub use pkcs11_tests::derivation::HKDF;
use pkcs11_tests::derivation::{
    byte_array_field, field, iteration_variable, kdf, leak_copy, sp800_108, with_string_data,
};
use pkcs11_tests::ike::{ike1_extended, ike2_prf_plus};
use pkcs11_tests::keys::{Attribute, bytes, no, number, template, template_attribute, yes};
use pkcs11_tests::params::{mechanism, with};
use pkcs11_tests::{Result, call, check};
use sha2::{Digest, Sha256};
use std::ptr::null_mut;

impl AttackSession {
    pub fn sign(&self, mut by: CK_MECHANISM, key: CK_OBJECT_HANDLE, data: &[u8]) -> Result<Vec<u8>> {
        let (module, session, mut out, mut length) = (self.module, self.session, vec![0; 512], 512);
        check(call!(module, C_SignInit, session, &mut by, key))?;
        let (data, size) = (data.as_ptr().cast_mut(), data.len() as CK_ULONG);
        check(call!(module, C_Sign, session, data, size, out.as_mut_ptr(), &mut length))?;
        out.truncate(length as usize);
        Ok(out)
    }

    /// Generates a generic secret key that has only the given usages.
    pub fn generate_secret_with_usages(
        &self,
        uses: &[CK_ATTRIBUTE_TYPE],
        more: &[Attribute],
    ) -> CK_OBJECT_HANDLE {
        let uses: Vec<_> = uses.iter().copied().map(yes).collect();
        let length = if more.iter().any(|one| one.kind == CKA_VALUE_LEN) {
            vec![]
        } else {
            vec![number(CKA_VALUE_LEN, 32)]
        };
        let attributes = [&uses[..], &length, more].concat();
        self.module.generate(self.session, CKM_GENERIC_SECRET_KEY_GEN, &attributes).expect("a secret")
    }

    pub fn derive_aes(
        &self,
        by: CK_MECHANISM,
        base: CK_OBJECT_HANDLE,
        length: CK_ULONG,
    ) -> Result<CK_OBJECT_HANDLE> {
        let aes = [number(CKA_KEY_TYPE, CKK_AES), number(CKA_VALUE_LEN, length), yes(CKA_ENCRYPT)];
        self.module.derive(self.session, by, base, &aes)
    }
}

/// Multiplies two elements of GCM's field GF(2^128) (SP 800-38D §6.3).
fn gf128_multiply(one: u128, other: u128) -> u128 {
    let (mut sum, mut shifted) = (0, other);
    for bit in (0..128).rev() {
        if one >> bit & 1 == 1 {
            sum ^= shifted;
        }
        shifted = (shifted >> 1) ^ if shifted & 1 == 1 { 0xe1 << 120 } else { 0 };
    }
    sum
}

/// Returns the inverse in GCM's field, by raising to the power 2^128 - 2.
fn inverse(number: u128) -> u128 {
    let (mut found, mut power) = (1 << 127, number);
    for _ in 1..128 {
        power = gf128_multiply(power, power);
        found = gf128_multiply(found, power);
    }
    found
}

/// An AES encryption oracle built from AES-GMAC: by choosing nonces, the attacker can encrypt any block under the MAC
/// key.
struct GmacEncryptionOracle<'a> {
    at: &'a AttackSession,
    key: CK_OBJECT_HANDLE,
    /// The inverse of the GHASH subkey H.
    inverse: u128,
}

impl<'a> GmacEncryptionOracle<'a> {
    /// Recovers the GHASH subkey H from two MACs with the same nonce.
    fn new(at: &'a AttackSession, key: CK_OBJECT_HANDLE) -> Result<Self> {
        let mut gmac = GmacEncryptionOracle { at, key, inverse: 0 };
        let difference = gmac.mac(&[1; 12], &[])? ^ gmac.mac(&[1; 12], &[0; 16])?;
        gmac.inverse = inverse(gf128_multiply(difference, inverse(128 << 64)));
        Ok(gmac)
    }

    fn mac(&self, nonce: &[u8], data: &[u8]) -> Result<u128> {
        let params = CK_GCM_PARAMS {
            pIv: leak_copy(nonce),
            ulIvLen: nonce.len() as CK_ULONG,
            ulIvBits: 8 * nonce.len() as CK_ULONG,
            ulTagBits: 128,
            ..Default::default()
        };
        let mac = self.at.sign(with(CKM_AES_GMAC, params), self.key, data)?;
        Ok(u128::from_be_bytes(mac.try_into().expect("16 bytes")))
    }

    /// Encrypts `block`. The GMAC of an empty message is the encrypted initial counter block, which GCM computes from
    /// the nonce. This function solves for the 16-byte nonce that makes the counter block equal to `block`.
    fn encrypt(&self, block: u128) -> Result<u128> {
        let nonce = gf128_multiply(gf128_multiply(block, self.inverse) ^ 128, self.inverse);
        self.mac(&nonce.to_be_bytes(), &[])
    }
}

#[test]
fn gmac_with_wrapping_key_is_blocked() {
    assert_blocked_unless_allowed("wrap_and_decrypt", CKR_KEY_FUNCTION_NOT_PERMITTED, |at| {
        let (key, target) =
            (at.generate_aes(32, &[yes(CKA_WRAP), yes(CKA_SIGN)])?, at.generate_target_key(32));
        let wrapped = at.wrap(mechanism(CLOUDHSM_AES_GCM), key, target)?;
        let gmac = GmacEncryptionOracle::new(at, key)?;
        let number = |bytes: &[u8]| u128::from_be_bytes(bytes.try_into().expect("16 bytes"));
        let mut value = Vec::new();
        for (counter, sealed) in (2u32..).zip(wrapped[12..44].chunks(16)) {
            let stream = gmac.encrypt(number(&[&wrapped[..12], &counter.to_be_bytes()].concat()))?;
            value.extend((number(sealed) ^ stream).to_be_bytes());
        }
        at.assert_key_recovered(target, &value);
        Ok(())
    });
    assert_blocked_unless_allowed("wrap_and_decrypt", CKR_ATTRIBUTE_READ_ONLY, |at| {
        let key = at.generate_aes(32, &[yes(CKA_WRAP)])?;
        assert_eq!(at.attribute(key, CKA_SIGN), Ok(vec![CK_FALSE]), "the usage should be off by default");
        at.set(key, CKA_SIGN, true)
    });
}

/// Removes OAEP padding with SHA-256 (RFC 8017 §7.1.2) and returns the message.
fn oaep_unpad(block: &[u8]) -> Vec<u8> {
    let masked = |data: &[u8], seed: &[u8]| -> Vec<u8> {
        let stream = (0u32..)
            .flat_map(|count| Sha256::new().chain_update(seed).chain_update(count.to_be_bytes()).finalize());
        data.iter().zip(stream).map(|(one, other)| one ^ other).collect()
    };
    let (seed, data) = block[1..].split_at(32);
    let data = masked(data, &masked(seed, data));
    let start = data[32..].iter().position(|byte| *byte == 1).expect("the end of the padding");
    data[33 + start..].to_vec()
}

/// CKM_RSA_X_509 signing is raw RSA decryption, so it recovers what the public key wrapped.
#[test]
fn raw_rsa_signing_with_wrapping_pair_is_blocked() {
    assert_blocked_unless_allowed("foreign_wrapping_keys", CKR_KEY_NOT_WRAPPABLE, |at| {
        let (pair, target) =
            (at.generate_rsa_pair(3072, &[yes(CKA_WRAP)], &[yes(CKA_SIGN)])?, at.generate_target_key(16));
        let oaep = CK_RSA_PKCS_OAEP_PARAMS {
            hashAlg: CKM_SHA256,
            mgf: CKG_MGF1_SHA256,
            source: CKZ_DATA_SPECIFIED,
            pSourceData: null_mut(),
            ulSourceDataLen: 0,
        };
        let wrapped = at.wrap(with(CKM_RSA_PKCS_OAEP, oaep), pair.public, target)?;
        at.assert_key_recovered(
            target,
            &oaep_unpad(&at.sign(mechanism(CKM_RSA_X_509), pair.private, &wrapped)?),
        );
        Ok(())
    });
    // The private key of a wrapping pair must not gain CKA_SIGN later, because an officer may have set CKA_TRUSTED on
    // the public key in the meantime.
    assert_blocked_unless_allowed("wrap_and_decrypt", CKR_ATTRIBUTE_READ_ONLY, |at| {
        let pair = at.generate_rsa_pair(2048, &[yes(CKA_WRAP)], &[])?;
        assert_eq!(
            at.attribute(pair.private, CKA_SIGN),
            Ok(vec![CK_FALSE]),
            "the usage should be off by default"
        );
        at.set(pair.private, CKA_SIGN, true)
    });
}

/// Builds an HKDF-Expand mechanism. Its first output block is the HMAC of `text` followed by the byte 0x01.
pub fn hkdf_expand_mechanism(text: &[u8]) -> CK_MECHANISM {
    let params = CK_HKDF_PARAMS {
        bExtract: CK_FALSE,
        pInfo: leak_copy(text),
        ulInfoLen: text.len() as CK_ULONG,
        ..HKDF
    };
    with(CKM_HKDF_DERIVE, params)
}

/// A key derived with HMAC is a MAC under the base key. If the base key could also sign, before or after the
/// derivation, the attacker could compute the derived key.
#[test]
fn hmac_with_derivation_key_is_blocked() {
    assert_blocked_unless_allowed("loosening", CKR_KEY_FUNCTION_NOT_PERMITTED, |at| {
        let root = at.generate_secret_with_usages(&[CKA_DERIVE, CKA_SIGN], &[]);
        let target = at.derive_aes(hkdf_expand_mechanism(b"text"), root, 32)?;
        at.assert_key_recovered(target, &at.sign(mechanism(CKM_SHA256_HMAC), root, b"text\x01")?);
        Ok(())
    });
    assert_blocked_unless_allowed("loosening", CKR_ATTRIBUTE_READ_ONLY, |at| {
        let root = at.generate_secret_with_usages(&[CKA_DERIVE, CKA_SIGN], &[no(CKA_VERIFY)]);
        let report = at.sign(mechanism(CKM_SHA256_HMAC), root, b"text\x01")?;
        at.set(root, CKA_SIGN, false)?;
        at.assert_key_recovered(at.derive_aes(hkdf_expand_mechanism(b"text"), root, 32)?, &report);
        Ok(())
    });
    let at = AttackSession::strict();
    let root = at.generate_secret_with_usages(&[CKA_DERIVE], &[]);
    at.derive_aes(hkdf_expand_mechanism(b"text"), root, 32)
        .expect("a derive-only key should be usable for derivation");
    let only = [CKM_HKDF_DERIVE].map(CK_ULONG::to_ne_bytes).concat();
    let root =
        at.generate_secret_with_usages(&[CKA_DERIVE, CKA_SIGN], &[bytes(CKA_ALLOWED_MECHANISMS, &only)]);
    at.derive_aes(hkdf_expand_mechanism(b"text"), root, 32)
        .expect("a key limited to HKDF should be usable for derivation");
}

/// No mechanism encrypts or wraps with a generic secret, so such a usage does not stop it from deriving.
#[test]
fn a_root_with_an_idle_usage_cannot_begin_to_sign() {
    for idle in [CKA_ENCRYPT, CKA_DECRYPT, CKA_WRAP, CKA_UNWRAP] {
        assert_blocked_unless_allowed("wrap_and_decrypt", CKR_ATTRIBUTE_READ_ONLY, |at| {
            let root = at.generate_secret_with_usages(&[CKA_DERIVE, idle], &[]);
            let target = at.derive_aes(hkdf_expand_mechanism(b"text"), root, 32)?;
            at.set(root, CKA_DERIVE, false).expect("a restriction");
            at.set(root, CKA_SIGN, true)?;
            at.assert_key_recovered(target, &at.sign(mechanism(CKM_SHA256_HMAC), root, b"text\x01")?);
            Ok(())
        });
    }
}

/// GMAC under an AES base key lets the attacker encrypt any block, which reveals the keys derived from that base key.
#[test]
fn gmac_with_aes_derivation_key_is_blocked() {
    assert_blocked_unless_allowed("loosening", CKR_KEY_FUNCTION_NOT_PERMITTED, |at| {
        let root = at.generate_aes(32, &[yes(CKA_DERIVE), yes(CKA_SIGN)])?;
        let target = at.derive_aes(with_string_data(CKM_AES_ECB_ENCRYPT_DATA, &[5; 16]), root, 16)?;
        let report = GmacEncryptionOracle::new(at, root)?.encrypt(u128::from_be_bytes([5; 16]))?;
        at.assert_key_recovered(target, &report.to_be_bytes());
        Ok(())
    });
}

/// Without a seed, the IKEv1 extended derivation only truncates its base key. It would therefore create a copy of the
/// key with usages that the attacker chooses.
#[test]
fn copying_a_key_via_ike_is_blocked() {
    let cut = || ike1_extended(CKM_SHA256_HMAC, None, b"");
    assert_blocked_unless_allowed("joined_keys", CKR_KEY_FUNCTION_NOT_PERMITTED, |at| {
        let root = at.generate_secret_with_usages(&[CKA_DERIVE], &[]);
        let copy = [number(CKA_KEY_TYPE, CKK_GENERIC_SECRET), number(CKA_VALUE_LEN, 32), yes(CKA_SIGN)];
        let copy = at.module.derive(at.session, cut(), root, &copy)?;
        let target = at.derive_aes(hkdf_expand_mechanism(b"text"), root, 32)?;
        at.assert_key_recovered(target, &at.sign(mechanism(CKM_SHA256_HMAC), copy, b"text\x01")?);
        Ok(())
    });
}

/// HKDF derives a key in one call, but the same key can be computed from an intermediate key: the result of
/// HKDF-Extract, or the digest to which HMAC reduces a long key. The intermediate key must not sign.
#[test]
fn signing_with_intermediate_key_is_blocked() {
    let signs = [number(CKA_KEY_TYPE, CKK_GENERIC_SECRET), number(CKA_VALUE_LEN, 32), yes(CKA_SIGN)];
    let attack = |at: &AttackSession, root, whole, (from, first)| {
        let target = at.derive_aes(whole, root, 32)?;
        let between = at.module.derive(at.session, first, from, &signs)?;
        at.assert_key_recovered(target, &at.sign(mechanism(CKM_SHA256_HMAC), between, b"text\x01")?);
        Ok(())
    };
    assert_blocked_unless_allowed("loosening", CKR_TEMPLATE_INCONSISTENT, |at| {
        let extract = with(CKM_HKDF_DERIVE, CK_HKDF_PARAMS { bExpand: CK_FALSE, ..HKDF });
        let root = at.generate_secret_with_usages(&[CKA_DERIVE], &[]);
        attack(at, root, kdf(CKM_HKDF_DERIVE, b"text"), (root, extract))
    });
    assert_blocked_unless_allowed("loosening", CKR_TEMPLATE_INCONSISTENT, |at| {
        let root = at.generate_secret_with_usages(&[CKA_DERIVE], &[number(CKA_VALUE_LEN, 100)]);
        attack(at, root, hkdf_expand_mechanism(b"text"), (root, mechanism(CKM_SHA256_KEY_DERIVATION)))
    });
    // The IKE and SP 800-108 KDFs can also reproduce HKDF-Extract, if the attacker passes the HKDF salt as their base
    // key.
    let by_ike = |root| ike1_extended(CKM_SHA256_HMAC, Some(root), b"");
    let by_kdf = |root: CK_OBJECT_HANDLE| {
        let fields = [iteration_variable(), byte_array_field(b""), field(CK_SP800_108_KEY_HANDLE, root)];
        sp800_108(CKM_SP800_108_FEEDBACK_KDF, CKM_SHA256_HMAC, &fields, b"")
    };
    for first in [by_ike as fn(_) -> _, by_kdf] {
        assert_blocked_unless_allowed(LOOSENING_AND_KEYS_AS_DATA, CKR_TEMPLATE_INCONSISTENT, |at| {
            let root = at.generate_secret_with_usages(&[CKA_DERIVE], &[]);
            let salt = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_GENERIC_SECRET)];
            let salt = [&salt[..], &[bytes(CKA_VALUE, &[0; 32]), yes(CKA_DERIVE)]].concat();
            let salt = at.module.create(at.session, &salt)?;
            attack(at, root, kdf(CKM_HKDF_DERIVE, b"text"), (salt, first(root)))
        });
    }
}

/// IKE shortens a long key by computing its AES-CMAC under an all-zero key. An attacker could reproduce that with the
/// SP 800-108 KDF and an imported all-zero key. That KDF needs a data prefix, so the test uses a block that encrypts to
/// zeros and leaves the CMAC state unchanged.
#[test]
fn reproducing_ike_key_shortening_is_blocked() {
    const ZERO_BLOCK_PREIMAGE: [u8; 16] =
        [0x14, 0x0f, 0x0f, 0x10, 0x11, 0xb5, 0x22, 0x3d, 0x79, 0x58, 0x77, 0x17, 0xff, 0xd9, 0xec, 0x3a];
    let attack = |at: &AttackSession| {
        let root = at.generate_secret_with_usages(&[CKA_DERIVE], &[]);
        let target = at.derive_aes(ike2_prf_plus(CKM_AES_CMAC, None, b"text"), root, 16)?;
        let zeros = at.import_aes(&[0; 16], &[yes(CKA_DERIVE)])?;
        let fields = [
            iteration_variable(),
            byte_array_field(&ZERO_BLOCK_PREIMAGE),
            field(CK_SP800_108_KEY_HANDLE, root),
        ];
        let first = sp800_108(CKM_SP800_108_FEEDBACK_KDF, CKM_AES_CMAC, &fields, b"");
        let signs = [
            number(CKA_KEY_TYPE, CKK_AES),
            number(CKA_VALUE_LEN, 16),
            yes(CKA_SIGN),
            yes(CKA_SENSITIVE),
            no(CKA_EXTRACTABLE),
        ];
        let between = at.module.derive(at.session, first, zeros, &signs)?;
        at.assert_key_recovered(target, &at.sign(mechanism(CKM_AES_CMAC), between, b"text\x01")?);
        Ok(())
    };
    assert_blocked_unless_allowed(LOOSENING_AND_KEYS_AS_DATA, CKR_KEY_FUNCTION_NOT_PERMITTED, attack);
    assert_eq!(attack(&AttackSession::with_switch("loosening")), Err(CKR_KEY_FUNCTION_NOT_PERMITTED));
    assert_eq!(attack(&AttackSession::with_switch("keys_as_data")), Err(CKR_TEMPLATE_INCONSISTENT));
}

/// The attacker derives two keys from the same KDF output, one a byte longer than the other. Each is then fed into a
/// further derivation, the shorter one with a guessed byte appended. Equal results confirm the guess.
#[test]
fn guessing_bytes_via_longer_derived_key_is_blocked() {
    assert_blocked_unless_allowed(LOOSENING_AND_KEYS_AS_DATA, CKR_KEY_SIZE_RANGE, |at| {
        let root = at.generate_secret_with_usages(&[CKA_DERIVE], &[]);
        let stream = || kdf(CKM_HKDF_DERIVE, b"text");
        let derive = |by, from, length, more: &[Attribute]| {
            let own =
                [number(CKA_KEY_TYPE, CKK_GENERIC_SECRET), number(CKA_VALUE_LEN, length), yes(CKA_DERIVE)];
            at.module.derive(at.session, by, from, &[&own[..], more].concat())
        };
        let (short, long) = (derive(stream(), root, 16, &[])?, derive(stream(), root, 17, &[])?);
        let own = at.generate_secret_with_usages(&[CKA_DERIVE], &[no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE)]);
        let report = |seed, guess: &[u8]| {
            let made = derive(ike2_prf_plus(CKM_SHA256_HMAC, Some(seed), guess), own, 32, &[])?;
            at.attribute(made, CKA_CHECK_VALUE)
        };
        let whole = report(long, b"")?;
        let found = (0..=255).find(|guess| report(short, &[*guess]).as_ref() == Ok(&whole));
        let value = at.module.derive_secret_value(at.session, stream(), root, 17)?;
        assert_eq!(found, value.last().copied());
        Ok(())
    });
}

/// The attack: use a salt key's CKA_DERIVE_TEMPLATE to make the output of HKDF-Extract extractable. Then wrap that
/// output, and unwrap it as an HMAC key to recompute the derived key.
#[test]
fn wrapping_intermediate_key_is_blocked() {
    assert_blocked_unless_allowed("loosening", CKR_KEY_NOT_WRAPPABLE, |at| {
        let root = at.generate_secret_with_usages(&[CKA_DERIVE], &[]);
        let target = at.derive_aes(kdf(CKM_HKDF_DERIVE, b"text"), root, 32)?;
        let imposed = [yes(CKA_EXTRACTABLE)];
        let inner = template(&imposed);
        let generic = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_GENERIC_SECRET)];
        let own =
            [bytes(CKA_VALUE, &[0; 32]), yes(CKA_DERIVE), template_attribute(CKA_DERIVE_TEMPLATE, &inner)];
        let salt = at.module.create(at.session, &[&generic[..], &own].concat())?;
        let first =
            CK_HKDF_PARAMS { bExpand: CK_FALSE, ulSaltType: CKF_HKDF_SALT_KEY, hSaltKey: salt, ..HKDF };
        let between = at.module.derive(at.session, with(CKM_HKDF_DERIVE, first), root, &generic)?;
        let outer = at.generate_aes(32, &[yes(CKA_WRAP), yes(CKA_UNWRAP)])?;
        let wrapped = at.wrap(mechanism(CKM_AES_KEY_WRAP_KWP), outer, between)?;
        let signs = [&generic[..], &[yes(CKA_SIGN)]].concat();
        let again = at.unwrap(mechanism(CKM_AES_KEY_WRAP_KWP), outer, &wrapped, &signs)?;
        at.assert_key_recovered(target, &at.sign(mechanism(CKM_SHA256_HMAC), again, b"text\x01")?);
        Ok(())
    });
}

/// The attack: wrap a KDF base key and unwrap it as an HMAC key, which can recompute the keys derived from it.
#[test]
fn unwrapping_derivation_key_as_signing_key_is_blocked() {
    let kwp = || mechanism(CKM_AES_KEY_WRAP_KWP);
    assert_blocked_unless_allowed("wrap_wrapping_keys", CKR_KEY_NOT_WRAPPABLE, |at| {
        let root = at.generate_secret_with_usages(&[CKA_DERIVE], &[yes(CKA_EXTRACTABLE)]);
        let target = at.derive_aes(hkdf_expand_mechanism(b"text"), root, 32)?;
        let outer = at.generate_aes(32, &[yes(CKA_WRAP), yes(CKA_UNWRAP)])?;
        let wrapped = at.wrap(kwp(), outer, root)?;
        let class = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_GENERIC_SECRET)];
        let again = at.unwrap(kwp(), outer, &wrapped, &[&class[..], &[yes(CKA_SIGN)]].concat())?;
        at.assert_key_recovered(target, &at.sign(mechanism(CKM_SHA256_HMAC), again, b"text\x01")?);
        Ok(())
    });
}

/// The attack: pass a sensitive key in the mechanism parameter of a derivation whose output is readable.
#[test]
fn leaking_key_via_derivation_parameter_is_blocked() {
    let own = |at: &AttackSession| {
        at.generate_secret_with_usages(&[CKA_DERIVE], &[no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE)])
    };
    assert_blocked_unless_allowed(LOOSENING_AND_KEYS_AS_DATA, CKR_KEY_SIZE_RANGE, |at| {
        let target = at.generate_secret_with_usages(&[CKA_DERIVE], &[]);
        let short = [number(CKA_KEY_TYPE, CKK_GENERIC_SECRET), number(CKA_VALUE_LEN, 1)];
        at.module
            .derive(at.session, ike2_prf_plus(CKM_SHA256_HMAC, Some(target), b""), own(at), &short)
            .map(drop)
    });
    // If a sensitive key is passed as the HKDF salt, the output is an HMAC under that key over data that the attacker
    // knows.
    assert_blocked_unless_allowed("loosening", CKR_KEY_FUNCTION_NOT_PERMITTED, |at| {
        let salt = at.generate_secret_with_usages(&[CKA_DERIVE], &[]);
        let params =
            CK_HKDF_PARAMS { bExpand: CK_FALSE, ulSaltType: CKF_HKDF_SALT_KEY, hSaltKey: salt, ..HKDF };
        at.module.derive(at.session, with(CKM_HKDF_DATA, params), own(at), &[]).map(drop)
    });
    // A key's CKA_DERIVE_TEMPLATE also applies when the key is passed in the mechanism parameter.
    let at = AttackSession::strict();
    let imposed = [no(CKA_EXTRACTABLE)];
    let inner = template(&imposed);
    let seed =
        at.generate_secret_with_usages(&[CKA_DERIVE], &[template_attribute(CKA_DERIVE_TEMPLATE, &inner)]);
    let leaves = [number(CKA_VALUE_LEN, 32), yes(CKA_EXTRACTABLE)];
    let made =
        at.module.derive(at.session, ike2_prf_plus(CKM_SHA256_HMAC, Some(seed), b""), own(&at), &leaves);
    assert_eq!(made, Err(CKR_TEMPLATE_INCONSISTENT));
}
