//! Runs the Wycheproof vectors for ciphers, key wrap and MACs.

use super::sample::{VectorCounts, VectorSampler, is_supported};
use crate::published::calls::{encrypt_or_decrypt, parameterless_mechanism, secret_key_template, verify};
use crate::published::hashes;
use cryptoki_sys::*;
use pkcs11_tests::cloudhsm::{CLOUDHSM_AES_GCM, CLOUDHSM_WRAP_NO_PAD, CLOUDHSM_WRAP_ZERO_PAD};
use pkcs11_tests::derivation::leak_copy;
use pkcs11_tests::params::with;
use std::ptr::null_mut;
use wycheproof::{aead, cipher, keywrap, mac, mac_with_nonce};

fn gcm_mechanism(kind: CK_MECHANISM_TYPE, nonce: &[u8], aad: &[u8], tag_bits: usize) -> CK_MECHANISM {
    with(
        kind,
        CK_GCM_PARAMS {
            pIv: if nonce.is_empty() { null_mut() } else { leak_copy(nonce) },
            ulIvLen: nonce.len() as CK_ULONG,
            ulIvBits: 8 * nonce.len() as CK_ULONG,
            pAAD: leak_copy(aad),
            ulAADLen: aad.len() as CK_ULONG,
            ulTagBits: tag_bits as CK_ULONG,
        },
    )
}

fn ccm_mechanism(test: &aead::Test, tag_bits: usize) -> CK_MECHANISM {
    with(
        CKM_AES_CCM,
        CK_CCM_PARAMS {
            ulDataLen: test.pt.len() as CK_ULONG,
            pNonce: leak_copy(&test.nonce),
            ulNonceLen: test.nonce.len() as CK_ULONG,
            pAAD: leak_copy(&test.aad),
            ulAADLen: test.aad.len() as CK_ULONG,
            ulMACLen: tag_bits as CK_ULONG / 8,
        },
    )
}

fn chacha20_poly1305(test: &aead::Test) -> CK_MECHANISM {
    with(
        CKM_CHACHA20_POLY1305,
        CK_SALSA20_CHACHA20_POLY1305_PARAMS {
            pNonce: leak_copy(&test.nonce),
            ulNonceLen: 8 * test.nonce.len() as CK_ULONG,
            pAAD: leak_copy(&test.aad),
            ulAADLen: test.aad.len() as CK_ULONG,
        },
    )
}

pub fn run_aead_vectors(count: &mut VectorCounts) {
    for name in aead::TestName::all() {
        let mut sample = VectorSampler::default();
        for group in aead::TestSet::load(name).expect("vectors").test_groups {
            for test in group.tests.iter().filter(|test| sample.should_run(test.result, &test.flags)) {
                let (key_type, mechanism) = match name {
                    aead::TestName::AesGcm => {
                        (CKK_AES, gcm_mechanism(CKM_AES_GCM, &test.nonce, &test.aad, group.tag_size))
                    }
                    aead::TestName::AesCcm => (CKK_AES, ccm_mechanism(test, group.tag_size)),
                    aead::TestName::ChaCha20Poly1305 => (CKK_CHACHA20, chacha20_poly1305(test)),
                    _ => continue,
                };
                let (key, what) =
                    (secret_key_template(key_type, &test.key), format!("{name:?} {}", test.tc_id));
                let sealed = [&test.ct[..], &test.tag].concat();
                let opened = encrypt_or_decrypt(false, mechanism, &key, &sealed);
                count.check_outcome(test.result, &opened, &what);
                if opened.is_ok() {
                    assert_eq!(opened.as_deref(), Ok(&test.pt[..]), "{what}");
                    assert_eq!(
                        encrypt_or_decrypt(true, mechanism, &key, &test.pt),
                        Ok(sealed.clone()),
                        "{what}"
                    );
                }
                // Also test CloudHSM's AES-GCM mechanism, which takes a 12-byte IV prepended to the ciphertext.
                if name == aead::TestName::AesGcm && test.nonce.len() == 12 {
                    let whole = [&test.nonce[..], &sealed].concat();
                    let again = encrypt_or_decrypt(
                        false,
                        gcm_mechanism(CLOUDHSM_AES_GCM, b"", &test.aad, group.tag_size),
                        &key,
                        &whole,
                    );
                    assert_eq!(again.is_ok(), opened.is_ok(), "{what}");
                }
            }
        }
    }
}

pub fn run_cipher_vectors(count: &mut VectorCounts) {
    for name in cipher::TestName::all() {
        let mut sample = VectorSampler::default();
        let (kind, key_type) = match name {
            cipher::TestName::AesCbcPkcs5 => (CKM_AES_CBC_PAD, CKK_AES),
            cipher::TestName::AesXts => (CKM_AES_XTS, CKK_AES_XTS),
            _ => continue,
        };
        if !is_supported(kind) {
            continue;
        }
        for group in cipher::TestSet::load(name).expect("vectors").test_groups {
            for test in group.tests.iter().filter(|test| sample.should_run(test.result, &test.flags)) {
                // There is no XTS with AES-192.
                if key_type == CKK_AES_XTS && test.key.len() == 48 {
                    continue;
                }
                // The vectors give the XTS data unit number as 8 little-endian bytes.
                let mut iv = [0; 16];
                iv[..test.nonce.len()].copy_from_slice(&test.nonce);
                let (key, what) =
                    (secret_key_template(key_type, &test.key), format!("{name:?} {}", test.tc_id));
                let opened = encrypt_or_decrypt(false, with(kind, iv), &key, &test.ct);
                count.check_outcome(test.result, &opened, &what);
                if opened.is_ok() {
                    assert_eq!(opened.as_deref(), Ok(&test.pt[..]), "{what}");
                    assert_eq!(
                        encrypt_or_decrypt(true, with(kind, iv), &key, &test.pt).as_deref(),
                        Ok(&test.ct[..]),
                        "{what}"
                    );
                }
            }
        }
    }
}

pub fn run_key_wrap_vectors(count: &mut VectorCounts) {
    for name in keywrap::TestName::all() {
        let kinds: &[CK_MECHANISM_TYPE] = match name {
            keywrap::TestName::AesKeyWrap => &[CKM_AES_KEY_WRAP, CLOUDHSM_WRAP_NO_PAD],
            keywrap::TestName::AesKeyWrapWithPadding => {
                &[CKM_AES_KEY_WRAP_KWP, CKM_AES_KEY_WRAP_PAD, CLOUDHSM_WRAP_ZERO_PAD]
            }
            _ => continue,
        };
        let mut sample = VectorSampler::default();
        for group in keywrap::TestSet::load(name).expect("vectors").test_groups {
            for test in group.tests.iter().filter(|test| sample.should_run(test.result, &test.flags)) {
                for kind in kinds {
                    let (key, what) =
                        (secret_key_template(CKK_AES, &test.key), format!("{name:?} {}", test.tc_id));
                    let opened = encrypt_or_decrypt(false, parameterless_mechanism(*kind), &key, &test.ct);
                    count.check_outcome(test.result, &opened, &what);
                    if opened.is_ok() {
                        assert_eq!(opened.as_deref(), Ok(&test.pt[..]), "{what}");
                        let sealed = encrypt_or_decrypt(true, parameterless_mechanism(*kind), &key, &test.pt);
                        assert_eq!(sealed.as_deref(), Ok(&test.ct[..]), "{what}");
                    }
                }
            }
        }
    }
}

pub fn run_mac_vectors(count: &mut VectorCounts) {
    for name in mac::TestName::all() {
        let set = mac::TestSet::load(name).expect("vectors");
        let algorithm = format!("{:?}", set.algorithm);
        let (key_type, whole, cut) = match hashes::find(&algorithm) {
            Some(hash) => (CKK_GENERIC_SECRET, hash.hmac, hash.hmac_general),
            None if name == mac::TestName::AesCmac => (CKK_AES, CKM_AES_CMAC, CKM_AES_CMAC_GENERAL),
            None => continue,
        };
        let mut sample = VectorSampler::default();
        for group in set.test_groups {
            for test in group.tests.iter().filter(|test| sample.should_run(test.result, &test.flags)) {
                let (key, what) =
                    (secret_key_template(key_type, &test.key), format!("{name:?} {}", test.tc_id));
                let length = group.tag_size as CK_ULONG / 8;
                let outcome = verify(&key, with(cut, length), &test.msg, &test.tag);
                count.check_outcome(test.result, &outcome, &what);
                // SHA-512/224 and SHA-512/256 are also tested through CKM_SHA512_T_HMAC, which takes the digest length
                // as a parameter.
                if let CKM_SHA512_224_HMAC | CKM_SHA512_256_HMAC = whole {
                    let bits = if whole == CKM_SHA512_224_HMAC { 224 } else { 256 };
                    let outcome =
                        verify(&key, with(CKM_SHA512_T_HMAC, bits as CK_ULONG), &test.msg, &test.tag);
                    if length == bits / 8 {
                        count.check_outcome(test.result, &outcome, &what);
                    }
                }
                let outcome = verify(&key, parameterless_mechanism(whole), &test.msg, &test.tag);
                // The fixed-length mechanism rejects a truncated MAC, so that outcome is not compared.
                if outcome != Err(CKR_SIGNATURE_LEN_RANGE) {
                    count.check_outcome(test.result, &outcome, &what);
                }
            }
        }
    }
}

pub fn run_gmac_vectors(count: &mut VectorCounts) {
    let mut sample = VectorSampler::default();
    for group in mac_with_nonce::TestSet::load(mac_with_nonce::TestName::Gmac).expect("vectors").test_groups {
        for test in group.tests.iter().filter(|test| sample.should_run(test.result, &test.flags)) {
            let mechanism = gcm_mechanism(CKM_AES_GMAC, &test.nonce, b"", group.tag_size);
            let outcome = verify(&secret_key_template(CKK_AES, &test.key), mechanism, &test.msg, &test.tag);
            count.check_outcome(test.result, &outcome, &format!("GMAC {}", test.tc_id));
        }
    }
}
