//! AWS CloudHSM's vendor-defined mechanisms, for programs written for it (`include/strongroom.h`). Most are aliases of
//! standard mechanisms. Two differ from the standard: AES-GCM prepends a token-generated IV to the ciphertext, and SP
//! 800-108 has a different parameter structure.

use super::aes::{
    start_cloudhsm_pkcs5_key_wrap, start_padded_key_wrap, start_unpadded_key_wrap, wrap_key_zero_padded,
};
use super::kdf::{BASE_KEY_TYPES, KEY_SIZE_RANGE, derive_sp800_108_with_any_key_type};
use super::operation::{BufferedTransform, run_transform};
use super::{EMPTY_MECHANISM, Key, Mechanism, ParamShape, Params, Transform, edwards, ml_dsa};
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::sp800_108::Mode;
use strongroom_crypto::{Direction, random};

const GCM_IV_LENGTH: usize = 12;

pub(crate) const AES_GCM: u64 = CKM_VENDOR_DEFINED | 0x1087;
pub(crate) const KEY_WRAP_NO_PAD: u64 = CKM_VENDOR_DEFINED | 0x2109;
pub(crate) const KEY_WRAP_PKCS5_PAD: u64 = CKM_VENDOR_DEFINED | 0x210a;
pub(crate) const KEY_WRAP_ZERO_PAD: u64 = CKM_VENDOR_DEFINED | 0x216f;

/// Starts CloudHSM's AES-GCM, whose output is IV || ciphertext || tag. The parameter must not contain an IV, because
/// the token generates a random one for each encryption.
fn start_cloudhsm_gcm(key: Arc<Key>, params: Params, direction: Direction) -> Result<Box<dyn Transform>> {
    let Params::Gcm { iv, aad, tag_bits } = params else { return Err(Error::MechanismParamInvalid) };
    if !iv.is_empty() || !matches!(tag_bits, 96 | 104 | 112 | 120 | 128) {
        return Err(Error::MechanismParamInvalid);
    }
    let tag = tag_bits / 8;
    Ok(match direction {
        Direction::Encrypt => Box::new(BufferedTransform::new(
            move |input| GCM_IV_LENGTH + input + tag,
            move |input, out| {
                let length = GCM_IV_LENGTH + input.len() + tag;
                let (iv, sealed) = out[..length].split_at_mut(GCM_IV_LENGTH);
                key.count_nonce()?;
                random::fill(iv)?;
                key.gcm()?.seal(iv, &aad, tag, input, sealed)?;
                Ok(length)
            },
        )),
        Direction::Decrypt => Box::new(BufferedTransform::new(
            move |input| input.saturating_sub(GCM_IV_LENGTH + tag),
            move |input, out| {
                let length =
                    input.len().checked_sub(GCM_IV_LENGTH + tag).ok_or(Error::EncryptedDataLenRange)?;
                let (iv, sealed) = input.split_at(GCM_IV_LENGTH);
                key.gcm()?.open(iv, &aad, tag, sealed, &mut out[..length])?;
                Ok(length)
            },
        )),
    })
}

macro_rules! wrapping {
    ($id:expr, $name:literal, $params:expr, $cipher:ident) => {
        Mechanism {
            id: $id,
            name: $name,
            params: $params,
            keys: &[CKK_AES],
            sizes: (16, 32),
            approved: true,
            cipher: Some($cipher),
            wrap: Some(|key, params, plain| {
                run_transform($cipher(Arc::clone(key), params, Direction::Encrypt)?, plain)
            }),
            unwrap: Some(|key, params, wrapped| {
                run_transform($cipher(Arc::clone(key), params, Direction::Decrypt)?, wrapped)
            }),
            ..EMPTY_MECHANISM
        }
    };
}

pub(crate) const MECHANISMS: &[Mechanism] = &[
    wrapping!(AES_GCM, "CKM_CLOUDHSM_AES_GCM", ParamShape::Gcm, start_cloudhsm_gcm),
    Mechanism {
        wrap: Some(wrap_key_zero_padded),
        ..wrapping!(
            KEY_WRAP_NO_PAD,
            "CKM_CLOUDHSM_AES_KEY_WRAP_NO_PAD",
            ParamShape::OptionalIv(8),
            start_unpadded_key_wrap
        )
    },
    wrapping!(
        KEY_WRAP_PKCS5_PAD,
        "CKM_CLOUDHSM_AES_KEY_WRAP_PKCS5_PAD",
        ParamShape::OptionalIv(8),
        start_cloudhsm_pkcs5_key_wrap
    ),
    wrapping!(
        KEY_WRAP_ZERO_PAD,
        "CKM_CLOUDHSM_AES_KEY_WRAP_ZERO_PAD",
        ParamShape::OptionalIv(4),
        start_padded_key_wrap
    ),
    Mechanism {
        id: CKM_VENDOR_DEFINED | 0x1057,
        name: "CKM_CLOUDHSM_EDDSA",
        params: ParamShape::Eddsa,
        keys: edwards::KEY_TYPES,
        sizes: edwards::KEY_SIZE_RANGE,
        approved: true,
        sign: Some(edwards::sign),
        verify: Some(edwards::verify),
        ..EMPTY_MECHANISM
    },
    Mechanism {
        id: CKM_VENDOR_DEFINED | 0x1c,
        name: "CKM_CLOUDHSM_ML_DSA_KEY_PAIR_GEN",
        keys: ml_dsa::KEY_TYPES,
        sizes: ml_dsa::KEY_SIZE_RANGE,
        approved: true,
        generate_pair: Some(ml_dsa::generate_pair),
        ..EMPTY_MECHANISM
    },
    Mechanism {
        id: CKM_VENDOR_DEFINED | 1,
        name: "CKM_CLOUDHSM_SP800_108_COUNTER_KDF",
        params: ParamShape::CloudHsmKdf,
        keys: BASE_KEY_TYPES,
        sizes: KEY_SIZE_RANGE,
        approved: true,
        derive: Some(|call| derive_sp800_108_with_any_key_type(call, |_| Mode::Counter)),
        ..EMPTY_MECHANISM
    },
];
