//! AWS CloudHSM's vendor-defined mechanisms, for programs written for it (`include/strongroom.h`). Most are aliases of
//! standard mechanisms. Two differ from the standard: AES-GCM prepends a token-generated IV to the ciphertext, and SP
//! 800-108 has a different parameter structure.

use super::aes::{wrap_key_plain, wrap_padded, wrap_pkcs5_cloudhsm, wrap_plain};
use super::kdf::{BASE_KEY_TYPES, SIZES, sp800_108_any_key_type};
use super::operation::{BufferedTransform, run};
use super::{EMPTY_ROW, Key, Mechanism, ParamShape, Params, Transform, edwards, ml_dsa};
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::sp800_108::Mode;
use strongroom_crypto::{Direction, random};

const IV: usize = 12;

pub(super) const KEY_WRAP_NO_PAD: u64 = CKM_VENDOR_DEFINED | 0x2109;

/// Starts CloudHSM's AES-GCM, whose output is IV || ciphertext || tag. The parameter must not contain an IV, because
/// the token generates a random one for each encryption.
fn gcm(key: Arc<Key>, params: Params, direction: Direction) -> Result<Box<dyn Transform>> {
    let Params::Gcm { iv, aad, tag_bits } = params else { return Err(Error::MechanismParamInvalid) };
    if !iv.is_empty() || !matches!(tag_bits, 96 | 104 | 112 | 120 | 128) {
        return Err(Error::MechanismParamInvalid);
    }
    let tag = tag_bits / 8;
    Ok(match direction {
        Direction::Encrypt => Box::new(BufferedTransform::new(
            move |input| IV + input + tag,
            move |input, out| {
                let length = IV + input.len() + tag;
                let (iv, sealed) = out[..length].split_at_mut(IV);
                key.count_nonce()?;
                random::fill(iv)?;
                key.gcm()?.seal(iv, &aad, tag, input, sealed)?;
                Ok(length)
            },
        )),
        Direction::Decrypt => Box::new(BufferedTransform::new(
            move |input| input.saturating_sub(IV + tag),
            move |input, out| {
                let length = input.len().checked_sub(IV + tag).ok_or(Error::EncryptedDataLenRange)?;
                let (iv, sealed) = input.split_at(IV);
                key.gcm()?.open(iv, &aad, tag, sealed, &mut out[..length])?;
                Ok(length)
            },
        )),
    })
}

macro_rules! wrapping {
    ($id:expr, $name:literal, $params:expr, $cipher:ident) => {
        Mechanism {
            id: CKM_VENDOR_DEFINED as u64 | $id,
            name: $name,
            params: $params,
            keys: &[CKK_AES],
            sizes: (16, 32),
            approved: true,
            cipher: Some($cipher),
            wrap: Some(|key, params, plain| {
                run($cipher(Arc::clone(key), params, Direction::Encrypt)?, plain)
            }),
            unwrap: Some(|key, params, wrapped| {
                run($cipher(Arc::clone(key), params, Direction::Decrypt)?, wrapped)
            }),
            ..EMPTY_ROW
        }
    };
}

pub const ROWS: &[Mechanism] = &[
    wrapping!(0x1087, "CKM_CLOUDHSM_AES_GCM", ParamShape::Gcm, gcm),
    Mechanism {
        id: KEY_WRAP_NO_PAD,
        wrap: Some(wrap_key_plain),
        ..wrapping!(0x2109, "CKM_CLOUDHSM_AES_KEY_WRAP_NO_PAD", ParamShape::OptionalIv(8), wrap_plain)
    },
    wrapping!(0x210a, "CKM_CLOUDHSM_AES_KEY_WRAP_PKCS5_PAD", ParamShape::OptionalIv(8), wrap_pkcs5_cloudhsm),
    wrapping!(0x216f, "CKM_CLOUDHSM_AES_KEY_WRAP_ZERO_PAD", ParamShape::OptionalIv(4), wrap_padded),
    Mechanism {
        id: CKM_VENDOR_DEFINED | 0x1057,
        name: "CKM_CLOUDHSM_EDDSA",
        params: ParamShape::Eddsa,
        keys: edwards::KEYS,
        sizes: edwards::SIZES,
        approved: true,
        sign: Some(edwards::sign),
        verify: Some(edwards::verify),
        ..EMPTY_ROW
    },
    Mechanism {
        id: CKM_VENDOR_DEFINED | 0x1c,
        name: "CKM_CLOUDHSM_ML_DSA_KEY_PAIR_GEN",
        keys: ml_dsa::KEYS,
        sizes: ml_dsa::SIZES,
        approved: true,
        generate_pair: Some(ml_dsa::generate_pair),
        ..EMPTY_ROW
    },
    Mechanism {
        id: CKM_VENDOR_DEFINED | 1,
        name: "CKM_CLOUDHSM_SP800_108_COUNTER_KDF",
        params: ParamShape::CloudHsmKdf,
        keys: BASE_KEY_TYPES,
        sizes: SIZES,
        approved: true,
        derive: Some(|key, params, length| sp800_108_any_key_type(key, params, length, |_| Mode::Counter)),
        ..EMPTY_ROW
    },
];
