//! Builds calls whose arguments contain pointers: the parameters of every mechanism, and nested templates. The memory
//! that they point to is leaked, so it lives as long as the process.

use cryptoki_sys::*;
use pkcs11_tests::derivation::leak_copy;
use pkcs11_tests::params::{any_mechanism, with};
use pkcs11_tests::tls::master_secret_mechanism;
use std::collections::BTreeMap;

/// A function's name and its arguments, the first of which is the session.
pub type Call = (&'static str, Vec<u64>);

const AAD: &[u8] = b"header";

fn leak_address<T: Clone + 'static>(items: &[T]) -> u64 {
    leak_copy(items) as u64
}

/// Returns AES-GCM and AES-CCM key wrapping mechanisms, each once with the caller's nonce and once with a generated
/// one. Also returns an AES-GCM mechanism with an all-zero IV, which the token may fill in.
fn mechanisms_with_nonces() -> Vec<CK_MECHANISM> {
    let (aad, length) = (leak_copy(AAD), AAD.len() as CK_ULONG);
    let mut all = Vec::new();
    for generator in [CKG_NO_GENERATE, CKG_GENERATE] {
        let gcm = CK_GCM_WRAP_PARAMS {
            pIv: leak_copy(&[0; 12]),
            ulIvLen: 12,
            ulIvFixedBits: 0,
            ivGenerator: generator,
            pAAD: aad,
            ulAADLen: length,
            ulTagBits: 128,
        };
        let ccm = CK_CCM_WRAP_PARAMS {
            ulDataLen: 32,
            pNonce: leak_copy(&[0; 12]),
            ulNonceLen: 12,
            ulNonceFixedBits: 0,
            nonceGenerator: generator,
            pAAD: aad,
            ulAADLen: length,
            ulMACLen: 16,
        };
        all.extend([with(CKM_AES_GCM, gcm), with(CKM_AES_CCM, ccm)]);
    }
    let blank = CK_GCM_PARAMS {
        pIv: leak_copy(&[0; 12]),
        ulIvLen: 12,
        ulIvBits: 96,
        pAAD: aad,
        ulAADLen: length,
        ulTagBits: 128,
    };
    all.push(with(CKM_AES_GCM, blank));
    all
}

/// Returns derivation mechanisms that write additional outputs through their parameter, such as a protocol version or
/// more key handles.
fn mechanisms_with_extra_outputs() -> Vec<CK_MECHANISM> {
    let version = || leak_copy(&[CK_VERSION { major: 7, minor: 7 }]);
    let made = |kind| master_secret_mechanism(kind, &[1; 32], &[2; 32], version());
    let key = CK_DERIVED_KEY {
        pTemplate: leak_copy(&[attribute(CKA_LABEL, AAD)]),
        ulAttributeCount: 1,
        phKey: leak_copy(&[7]),
    };
    let several = CK_SP800_108_KDF_PARAMS {
        prfType: CKM_SHA256_HMAC,
        ulNumberOfDataParams: 0,
        pDataParams: std::ptr::null_mut(),
        ulAdditionalDerivedKeys: 2,
        pAdditionalDerivedKeys: leak_copy(&[key, CK_DERIVED_KEY { phKey: leak_copy(&[7]), ..key }]),
    };
    vec![
        made(CKM_TLS12_MASTER_KEY_DERIVE),
        made(CKM_TLS12_EXTENDED_MASTER_KEY_DERIVE),
        with(CKM_SP800_108_COUNTER_KDF, several),
    ]
}

fn attribute<T: Clone + 'static>(kind: CK_ATTRIBUTE_TYPE, value: &[T]) -> CK_ATTRIBUTE {
    CK_ATTRIBUTE { type_: kind, pValue: leak_copy(value).cast(), ulValueLen: size_of_val(value) as CK_ULONG }
}

/// Returns message-based calls, whose per-message parameters are not part of a `CK_MECHANISM`.
fn message_calls() -> Vec<Call> {
    let (data, out, length) = (leak_address(&[7u8; 32]), leak_address(&[0u8; 32]), leak_address(&[32u64]));
    let mut all = Vec::new();
    for generator in [CKG_NO_GENERATE, CKG_GENERATE] {
        let ccm = CK_CCM_MESSAGE_PARAMS {
            ulDataLen: 32,
            pNonce: leak_copy(&[3; 12]),
            ulNonceLen: 12,
            ulNonceFixedBits: 0,
            nonceGenerator: generator,
            pMAC: leak_copy(&[5; 16]),
            ulMACLen: 16,
        };
        let (parameter, size) = (leak_address(&[ccm]), size_of_val(&ccm) as u64);
        for name in ["C_EncryptMessage", "C_DecryptMessage"] {
            all.push((name, vec![0, parameter, size, 0, 0, data, 32, out, length]));
        }
    }
    all
}

/// Returns the PKCS#11 calls whose arguments contain nested pointers. There is one call for each operation that each
/// mechanism with a parameter supports, plus calls with per-message parameters and with nested templates.
pub fn calls(known: &BTreeMap<CK_MECHANISM_TYPE, CK_FLAGS>) -> Vec<Call> {
    let standard = known.keys().map(|kind| any_mechanism(*kind)).filter(|one| !one.pParameter.is_null());
    let (data, length, handle) = (leak_address(&[7u8; 64]), leak_address(&[64u64]), leak_address(&[7u64]));
    let mut all = message_calls();
    for mechanism in standard.chain(mechanisms_with_nonces()).chain(mechanisms_with_extra_outputs()) {
        let by = leak_address(&[mechanism]);
        let calls = [
            (CKF_ENCRYPT, "C_EncryptInit", vec![0, by, 9]),
            (CKF_DECRYPT, "C_DecryptInit", vec![0, by, 9]),
            (CKF_SIGN, "C_SignInit", vec![0, by, 9]),
            (CKF_VERIFY, "C_VerifyInit", vec![0, by, 9]),
            (CKF_WRAP, "C_WrapKey", vec![0, by, 8, 9, data, length]),
            (CKF_UNWRAP, "C_UnwrapKey", vec![0, by, 9, data, 64, 0, 0, handle]),
            (CKF_DERIVE, "C_DeriveKey", vec![0, by, 9, 0, 0, handle]),
        ];
        let can = calls.into_iter().filter(|(flag, ..)| known[&mechanism.mechanism] & flag != 0);
        all.extend(can.map(|(_, name, words)| (name, words)));
    }
    let inner = [attribute(CKA_LABEL, AAD), attribute(CKA_ID, AAD)];
    let outer = [attribute(CKA_WRAP_TEMPLATE, &inner), attribute(CKA_ID, AAD)];
    all.push(("C_GetAttributeValue", vec![0, 9, leak_address(&outer), 2]));
    all.push(("C_SetAttributeValue", vec![0, 9, leak_address(&outer), 2]));
    all
}
