//! Builds a valid sample parameter for each PKCS#11 mechanism. The `mechanism_matrix` tests fail if the module offers a
//! mechanism that is missing here.

use crate::cloudhsm::{
    CLOUDHSM_AES_GCM, CLOUDHSM_EDDSA, CLOUDHSM_KDF, CLOUDHSM_ML_DSA_PAIR, CLOUDHSM_WRAP_NO_PAD,
    CLOUDHSM_WRAP_PKCS5_PAD, CLOUDHSM_WRAP_ZERO_PAD,
};
use crate::derivation::{ecdh, kdf, leak_copy, with_string_data};
use crate::ike::ike;
use crate::tls::tls;
use cryptoki_sys::*;
use std::collections::BTreeMap;
use std::ptr::{from_ref, null_mut};
use std::sync::Mutex;

/// The address and size of every buffer in a mechanism parameter, for tests that follow a parameter's pointers.
static BUFFER_SIZES: Mutex<BTreeMap<usize, usize>> = Mutex::new(BTreeMap::new());

pub fn register_buffer(address: usize, size: usize) {
    BUFFER_SIZES.lock().expect("never poisoned").insert(address, size);
}

/// Returns the size of the parameter buffer at `address`.
pub fn buffer_size_at(address: usize) -> Option<usize> {
    BUFFER_SIZES.lock().expect("never poisoned").get(&address).copied()
}

/// Builds a `CK_MECHANISM` with this parameter. The parameter is leaked, so its pointer stays valid until the process
/// exits.
pub fn with<T: 'static>(kind: CK_MECHANISM_TYPE, parameter: T) -> CK_MECHANISM {
    let parameter: &'static T = Box::leak(Box::new(parameter));
    register_buffer(from_ref(parameter).addr(), size_of::<T>());
    CK_MECHANISM {
        mechanism: kind,
        pParameter: from_ref(parameter).cast_mut().cast(),
        ulParameterLen: size_of::<T>() as CK_ULONG,
    }
}

pub fn without_parameter(kind: CK_MECHANISM_TYPE) -> CK_MECHANISM {
    CK_MECHANISM { mechanism: kind, pParameter: null_mut(), ulParameterLen: 0 }
}

/// ML-DSA over an externally computed message representative, mu (`include/strongroom.h`).
pub const ML_DSA_MU: CK_MECHANISM_TYPE = CKM_VENDOR_DEFINED | 0x5352_0001;

/// Builds an AES-CCM mechanism for `length` bytes of data.
pub fn ccm(length: usize) -> CK_MECHANISM {
    with(
        CKM_AES_CCM,
        CK_CCM_PARAMS {
            ulDataLen: length as CK_ULONG,
            pNonce: leak_copy(&[9u8; 13]),
            ulNonceLen: 13,
            pAAD: b"additional".as_ptr().cast_mut(),
            ulAADLen: 10,
            ulMACLen: 16,
        },
    )
}

/// Builds any mechanism with a valid sample parameter, including the derivations whose parameter holds a key handle or
/// a peer's public value.
pub fn any_mechanism(kind: CK_MECHANISM_TYPE) -> CK_MECHANISM {
    match kind {
        CKM_ECDH1_DERIVE | CKM_ECDH1_COFACTOR_DERIVE => ecdh(kind, CKD_SHA256_KDF, b"info", P256_GENERATOR),
        CKM_CONCATENATE_BASE_AND_DATA | CKM_CONCATENATE_DATA_AND_BASE | CKM_XOR_BASE_AND_DATA => {
            with_string_data(kind, b"some data")
        }
        CKM_CONCATENATE_BASE_AND_KEY | CKM_EXTRACT_KEY_FROM_KEY => with(kind, 9 as CK_ULONG),
        // The peer's Diffie-Hellman public value is 2^8, which is valid in every group.
        CKM_DH_PKCS_DERIVE => {
            let mut value = [0u8; 256];
            value[254] = 1;
            with(kind, value)
        }
        CKM_ML_KEM | CKM_AES_XTS_KEY_GEN | CKM_HKDF_KEY_GEN => without_parameter(kind),
        kind if is_hmac_key_generation(kind) => without_parameter(kind),
        _ => mechanism(kind),
    }
}

/// The base point of P-256, uncompressed.
const P256_GENERATOR: &[u8] = b"\x04\
    \x6b\x17\xd1\xf2\xe1\x2c\x42\x47\xf8\xbc\xe6\xe5\x63\xa4\x40\xf2\
    \x77\x03\x7d\x81\x2d\xeb\x33\xa0\xf4\xa1\x39\x45\xd8\x98\xc2\x96\
    \x4f\xe3\x42\xe2\xfe\x1a\x7f\x9b\x8e\xe7\xeb\x4a\x7c\x0f\x9e\x16\
    \x2b\xce\x33\x57\x6b\x31\x5e\xce\xcb\xb6\x40\x68\x37\xbf\x51\xf5";

/// A mechanism with a valid parameter, which lives as long as the process.
pub fn mechanism(kind: CK_MECHANISM_TYPE) -> CK_MECHANISM {
    let none = without_parameter(kind);
    let pss = |hash, mgf, length| with(kind, CK_RSA_PKCS_PSS_PARAMS { hashAlg: hash, mgf, sLen: length });
    match kind {
        CKM_RSA_PKCS_PSS | CKM_SHA256_RSA_PKCS_PSS => pss(CKM_SHA256, CKG_MGF1_SHA256, 32),
        CKM_SHA1_RSA_PKCS_PSS => pss(CKM_SHA_1, CKG_MGF1_SHA1, 20),
        CKM_SHA224_RSA_PKCS_PSS => pss(CKM_SHA224, CKG_MGF1_SHA224, 28),
        CKM_SHA384_RSA_PKCS_PSS => pss(CKM_SHA384, CKG_MGF1_SHA256, 0),
        CKM_SHA512_RSA_PKCS_PSS => pss(CKM_SHA512, CKG_MGF1_SHA512, 64),
        CKM_SHA3_224_RSA_PKCS_PSS => pss(CKM_SHA3_224, CKG_MGF1_SHA3_224, 28),
        CKM_SHA3_256_RSA_PKCS_PSS => pss(CKM_SHA3_256, CKG_MGF1_SHA3_256, 32),
        CKM_SHA3_384_RSA_PKCS_PSS => pss(CKM_SHA3_384, CKG_MGF1_SHA3_384, 48),
        CKM_SHA3_512_RSA_PKCS_PSS => pss(CKM_SHA3_512, CKG_MGF1_SHA3_512, 64),
        CKM_RSA_PKCS_OAEP => with(kind, oaep_parameters()),
        CKM_RSA_AES_KEY_WRAP => with(
            kind,
            CK_RSA_AES_KEY_WRAP_PARAMS { ulAESKeyBits: 256, pOAEPParams: leak_copy(&[oaep_parameters()]) },
        ),
        CKM_AES_CBC | CKM_AES_CBC_PAD | CKM_AES_CFB128 | CKM_AES_CFB8 | CKM_AES_CFB1 | CKM_AES_OFB => {
            with(kind, [7u8; 16])
        }
        CKM_AES_CTS | CKM_AES_XTS => with(kind, [7u8; 16]),
        CKM_SHA512_T | CKM_SHA512_T_HMAC | CKM_SHA512_T_KEY_DERIVATION => with(kind, 320 as CK_ULONG),
        CKM_AES_ECB_ENCRYPT_DATA => with_string_data(kind, &[5; 64]),
        CKM_AES_CBC_ENCRYPT_DATA => with(
            kind,
            CK_AES_CBC_ENCRYPT_DATA_PARAMS { iv: [7; 16], pData: leak_copy(&[5u8; 64]), length: 64 },
        ),
        CKM_CHACHA20 => with(
            kind,
            CK_CHACHA20_PARAMS {
                pBlockCounter: leak_copy(&[1u8, 0, 0, 0]),
                blockCounterBits: 32,
                pNonce: leak_copy(&[9u8; 12]),
                ulNonceBits: 96,
            },
        ),
        CKM_TLS12_EXTENDED_MASTER_KEY_DERIVE
        | CKM_TLS12_EXTENDED_MASTER_KEY_DERIVE_DH
        | CKM_TLS12_MASTER_KEY_DERIVE..=CKM_TLS_KDF
        | CKM_TLS12_MAC
        | CKM_TLS12_KDF => tls(kind),
        CKM_IKE2_PRF_PLUS_DERIVE..=CKM_IKE1_EXTENDED_DERIVE => ike(kind, 9),
        CKM_ECDH_AES_KEY_WRAP | CKM_ECDH_COF_AES_KEY_WRAP | CKM_ECDH_X_AES_KEY_WRAP => with(
            kind,
            CK_ECDH_AES_KEY_WRAP_PARAMS {
                ulAESKeyBits: 256,
                kdf: CKD_SHA256_KDF,
                ulSharedDataLen: 4,
                pSharedData: b"info".as_ptr().cast_mut(),
            },
        ),
        CKM_AES_CTR => with(kind, CK_AES_CTR_PARAMS { ulCounterBits: 32, cb: [1; 16] }),
        CKM_AES_GCM => with(
            kind,
            CK_GCM_PARAMS {
                pIv: leak_copy(&[9u8; 12]),
                ulIvLen: 12,
                ulIvBits: 96,
                pAAD: b"additional".as_ptr().cast_mut(),
                ulAADLen: 10,
                ulTagBits: 128,
            },
        ),
        CLOUDHSM_AES_GCM => with(
            kind,
            CK_GCM_PARAMS {
                pIv: null_mut(),
                ulIvLen: 0,
                ulIvBits: 0,
                pAAD: b"additional".as_ptr().cast_mut(),
                ulAADLen: 10,
                ulTagBits: 128,
            },
        ),
        CKM_AES_GMAC => with(
            kind,
            CK_GCM_PARAMS {
                pIv: leak_copy(&[9u8; 12]),
                ulIvLen: 12,
                ulIvBits: 96,
                pAAD: null_mut(),
                ulAADLen: 0,
                ulTagBits: 128,
            },
        ),
        // CCM needs the data length in advance, and the `mechanism_matrix` tests encrypt 1003 bytes. Key wrapping
        // ignores the length.
        CKM_AES_CCM => ccm(1003),
        CKM_CHACHA20_POLY1305 => with(
            kind,
            CK_SALSA20_CHACHA20_POLY1305_PARAMS {
                pNonce: leak_copy(&[9u8; 12]),
                ulNonceLen: 96,
                pAAD: b"additional".as_ptr().cast_mut(),
                ulAADLen: 10,
            },
        ),
        CKM_HKDF_DERIVE
        | CKM_HKDF_DATA
        | CKM_SP800_108_COUNTER_KDF
        | CKM_SP800_108_FEEDBACK_KDF
        | CKM_SP800_108_DOUBLE_PIPELINE_KDF
        | CLOUDHSM_KDF
        | CKM_PKCS5_PBKD2 => kdf(kind, b"text"),
        CKM_AES_CMAC_GENERAL => with(kind, 8 as CK_ULONG),
        CKM_DES3_CMAC_GENERAL => with(kind, 5 as CK_ULONG),
        CKM_DES3_CBC | CKM_DES3_CBC_PAD => with(kind, [7u8; 8]),
        CKM_ML_DSA | CKM_SLH_DSA => with(
            kind,
            CK_SIGN_ADDITIONAL_CONTEXT {
                hedgeVariant: CKH_DETERMINISTIC_REQUIRED,
                pContext: b"context".as_ptr().cast_mut(),
                ulContextLen: 7,
            },
        ),
        ML_DSA_MU => with(
            kind,
            CK_SIGN_ADDITIONAL_CONTEXT {
                hedgeVariant: CKH_DETERMINISTIC_REQUIRED,
                pContext: null_mut(),
                ulContextLen: 0,
            },
        ),
        CKM_HASH_ML_DSA | CKM_HASH_SLH_DSA => with(
            kind,
            CK_HASH_SIGN_ADDITIONAL_CONTEXT {
                hedgeVariant: CKH_HEDGE_REQUIRED,
                pContext: null_mut(),
                ulContextLen: 0,
                hash: CKM_SHA256,
            },
        ),
        CKM_HASH_ML_DSA_SHA224..=CKM_HASH_ML_DSA_SHAKE256
        | CKM_HASH_SLH_DSA_SHA224..=CKM_HASH_SLH_DSA_SHAKE256 => none,
        kind if is_hash_key_derivation(kind) => none,
        kind if is_general_hmac(kind) => with(kind, 16 as CK_ULONG),
        kind if needs_no_parameter(kind) => none,
        other => panic!("no test parameter is defined for mechanism {other:#x}"),
    }
}

fn oaep_parameters() -> CK_RSA_PKCS_OAEP_PARAMS {
    CK_RSA_PKCS_OAEP_PARAMS {
        hashAlg: CKM_SHA256,
        mgf: CKG_MGF1_SHA1,
        source: CKZ_DATA_SPECIFIED,
        pSourceData: b"label".as_ptr().cast_mut().cast(),
        ulSourceDataLen: 5,
    }
}

/// True for mechanisms that derive a key as the digest of another key.
pub fn is_hash_key_derivation(kind: CK_MECHANISM_TYPE) -> bool {
    matches!(
        kind,
        CKM_SHA512_224_KEY_DERIVATION | CKM_SHA512_256_KEY_DERIVATION | CKM_SHA1_KEY_DERIVATION
            ..=CKM_SHAKE_256_KEY_DERIVATION
                | CKM_BLAKE2B_160_KEY_DERIVE
                | CKM_BLAKE2B_256_KEY_DERIVE
                | CKM_BLAKE2B_384_KEY_DERIVE
                | CKM_BLAKE2B_512_KEY_DERIVE
    )
}

fn is_hmac_key_generation(kind: CK_MECHANISM_TYPE) -> bool {
    matches!(
        kind,
        CKM_SHA3_224_KEY_GEN
            | CKM_SHA3_256_KEY_GEN
            | CKM_SHA3_384_KEY_GEN
            | CKM_SHA3_512_KEY_GEN
            | CKM_SHA_1_KEY_GEN
            ..=CKM_SHA512_T_KEY_GEN
                | CKM_BLAKE2B_160_KEY_GEN
                | CKM_BLAKE2B_256_KEY_GEN
                | CKM_BLAKE2B_384_KEY_GEN
                | CKM_BLAKE2B_512_KEY_GEN
    )
}

fn is_general_hmac(kind: CK_MECHANISM_TYPE) -> bool {
    matches!(
        kind,
        CKM_SHA_1_HMAC_GENERAL
            | CKM_SHA224_HMAC_GENERAL
            | CKM_SHA256_HMAC_GENERAL
            | CKM_SHA384_HMAC_GENERAL
            | CKM_SHA512_HMAC_GENERAL
            | CKM_SHA512_224_HMAC_GENERAL
            | CKM_SHA512_256_HMAC_GENERAL
            | CKM_SHA3_224_HMAC_GENERAL
            | CKM_SHA3_256_HMAC_GENERAL
            | CKM_SHA3_384_HMAC_GENERAL
            | CKM_SHA3_512_HMAC_GENERAL
            | CKM_BLAKE2B_160_HMAC_GENERAL
            | CKM_BLAKE2B_256_HMAC_GENERAL
            | CKM_BLAKE2B_384_HMAC_GENERAL
            | CKM_BLAKE2B_512_HMAC_GENERAL
    )
}

fn needs_no_parameter(kind: CK_MECHANISM_TYPE) -> bool {
    matches!(
        kind,
        CKM_RSA_PKCS
            | CKM_RSA_X_509
            | CKM_SHA1_RSA_PKCS
            | CKM_SHA224_RSA_PKCS
            | CKM_SHA256_RSA_PKCS
            | CKM_SHA384_RSA_PKCS
            | CKM_SHA512_RSA_PKCS
            | CKM_SHA3_224_RSA_PKCS
            | CKM_SHA3_256_RSA_PKCS
            | CKM_SHA3_384_RSA_PKCS
            | CKM_SHA3_512_RSA_PKCS
            | CKM_ECDSA
            | CKM_ECDSA_SHA1
            | CKM_ECDSA_SHA224
            | CKM_ECDSA_SHA256
            | CKM_ECDSA_SHA384
            | CKM_ECDSA_SHA512
            | CKM_ECDSA_SHA3_224
            | CKM_ECDSA_SHA3_256
            | CKM_ECDSA_SHA3_384
            | CKM_ECDSA_SHA3_512
            | CKM_EDDSA
            | CKM_AES_ECB
            | CKM_AES_CMAC
            | CKM_AES_KEY_WRAP
            | CLOUDHSM_EDDSA
            | CLOUDHSM_ML_DSA_PAIR
            | CLOUDHSM_WRAP_NO_PAD
            | CLOUDHSM_WRAP_PKCS5_PAD
            | CLOUDHSM_WRAP_ZERO_PAD
            | CKM_AES_KEY_WRAP_PKCS7
            | CKM_AES_XCBC_MAC
            | CKM_AES_XCBC_MAC_96
            | CKM_AES_KEY_WRAP_KWP
            | CKM_AES_KEY_WRAP_PAD
            | CKM_SHA_1_HMAC
            | CKM_SHA224_HMAC
            | CKM_SHA256_HMAC
            | CKM_SHA384_HMAC
            | CKM_SHA512_HMAC
            | CKM_SHA512_224_HMAC
            | CKM_SHA512_256_HMAC
            | CKM_SHA3_224_HMAC
            | CKM_SHA3_256_HMAC
            | CKM_SHA3_384_HMAC
            | CKM_BLAKE2B_160_HMAC
            | CKM_BLAKE2B_160
            | CKM_BLAKE2B_256_HMAC
            | CKM_BLAKE2B_256
            | CKM_BLAKE2B_384_HMAC
            | CKM_BLAKE2B_384
            | CKM_BLAKE2B_512_HMAC
            | CKM_BLAKE2B_512
            | CKM_SHA3_512_HMAC
            | CKM_SHA_1
            | CKM_SHA224
            | CKM_SHA256
            | CKM_SHA384
            | CKM_SHA512
            | CKM_SHA512_224
            | CKM_SHA512_256
            | CKM_SHA3_224
            | CKM_SHA3_256
            | CKM_SHA3_384
            | CKM_SHA3_512
            | CKM_RSA_PKCS_KEY_PAIR_GEN
            | CKM_RSA_X9_31_KEY_PAIR_GEN
            | CKM_EC_KEY_PAIR_GEN
            | CKM_EC_EDWARDS_KEY_PAIR_GEN
            | CKM_EC_MONTGOMERY_KEY_PAIR_GEN
            | CKM_DH_PKCS_KEY_PAIR_GEN
            | CKM_PUB_KEY_FROM_PRIV_KEY
            | CKM_HSS
            | CKM_ML_DSA_KEY_PAIR_GEN
            | CKM_SLH_DSA_KEY_PAIR_GEN
            | CKM_ML_KEM_KEY_PAIR_GEN
            | CKM_AES_KEY_GEN
            | CKM_CHACHA20_KEY_GEN
            | CKM_DES3_KEY_GEN
            | CKM_DES3_ECB
            | CKM_DES3_CMAC
            | CKM_GENERIC_SECRET_KEY_GEN
    )
}

/// Builds a mechanism with a three-byte parameter, a length that no mechanism accepts.
pub fn with_invalid_parameter(kind: CK_MECHANISM_TYPE) -> CK_MECHANISM {
    CK_MECHANISM { mechanism: kind, pParameter: b"xyz".as_ptr().cast_mut().cast(), ulParameterLen: 3 }
}

/// True for mechanisms that take no parameter and ignore any. Mechanisms with an optional parameter are not among them.
pub fn ignores_parameter(kind: CK_MECHANISM_TYPE) -> bool {
    let optional = matches!(
        kind,
        CKM_EDDSA
            | CLOUDHSM_EDDSA
            | CKM_AES_KEY_WRAP
            | CKM_AES_KEY_WRAP_PAD
            | CKM_AES_KEY_WRAP_KWP
            | CKM_AES_KEY_WRAP_PKCS7
            | CLOUDHSM_WRAP_NO_PAD
            | CLOUDHSM_WRAP_PKCS5_PAD
            | CLOUDHSM_WRAP_ZERO_PAD
            | CKM_HASH_ML_DSA_SHA224
            ..=CKM_HASH_ML_DSA_SHAKE256 | CKM_HASH_SLH_DSA_SHA224
            ..=CKM_HASH_SLH_DSA_SHAKE256
    );
    !optional && any_mechanism(kind).pParameter.is_null()
}
