//! IKE key derivation (PKCS#11 3.2 §6.64) for IKEv1 (RFC 2409) and IKEv2 (RFC 7296): SKEYID or SKEYSEED, the keys
//! derived from it, and the expanded key material.
//!
//! IKE joins keys to nonces and to other keys, which no flow permits, so hidden keys need the switch `keys_as_data`.
//! Two uses need `joined_keys`: splitting the key material with CKM_EXTRACT_KEY_FROM_KEY, and IKEv1 expansion of a hidden
//! base key without a seed, which only truncates that key.

use super::kdf::{BASE_KEY_TYPES, KEY_SIZE_RANGE};
use super::params::{Ike, Prf};
use super::{Mechanism, ParamShape, Params, row};
use crate::config::AllowSwitch;
use crate::flows::{Derivation, DerivedBytes};
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_crypto::hash::Hmac;
use strongroom_crypto::sp800_108::{IntegerFormat, KeyedPrf, Mode, PrfInputField, derive};
use strongroom_crypto::xcbc::BLOCK;

/// Converts a key of any length to the 16 bytes that AES-CMAC and AES-XCBC need, by running the PRF over it with an
/// all-zero key (RFC 4434 §2, RFC 4615 §3).
fn normalize_aes_key(key: &[u8], zero_key_prf: &KeyedPrf) -> Result<Secret> {
    if key.len() == BLOCK { Ok(key.into()) } else { zero_key_prf.run(key) }
}

/// Calls `f` with the PRF initialised with `key`.
fn with_prf<T>(prf: Prf, key: &[u8], f: impl FnOnce(&KeyedPrf) -> Result<T>) -> Result<T> {
    match prf {
        Prf::Hmac(hash) => f(&KeyedPrf::Hmac(Hmac::new(hash, key))),
        Prf::AesCmac => f(&KeyedPrf::Cmac(&normalize_aes_key(key, &KeyedPrf::Cmac(&[0; BLOCK]))?)),
        Prf::AesXcbc if key.len() < BLOCK => {
            let mut filled = Secret::zeroed(BLOCK);
            filled[..key.len()].copy_from_slice(key);
            f(&KeyedPrf::Xcbc(&filled))
        }
        Prf::AesXcbc => f(&KeyedPrf::Xcbc(&normalize_aes_key(key, &KeyedPrf::Xcbc(&[0; BLOCK]))?)),
    }
}

/// The inputs of an IKE derivation.
struct Inputs<'a> {
    ike: &'a Ike,
    base: &'a [u8],
    /// The values of the parameter's keys, followed by its data.
    seed: Secret,
    length: Option<usize>,
}

fn derive_with(call: &Derivation<'_>, compute: fn(&Inputs<'_>) -> Result<Secret>) -> Result<DerivedBytes> {
    let Params::Ike(ike) = call.params else { return Err(Error::MechanismParamInvalid) };
    let permit = call.permit(call.base, AllowSwitch::KeysAsData)?;
    let keys = ike.keys.iter().map(|key| call.data(key, AllowSwitch::KeysAsData));
    let seed = keys.chain([Ok(&ike.data[..])]).collect::<Result<Vec<_>>>()?.concat().into();
    let inputs = Inputs { ike, base: permit.bytes(), seed, length: call.length };
    Ok(call.result_under(permit, compute(&inputs)?))
}

/// Derives SKEYID or SKEYSEED. The key must be exactly as long as the PRF output.
fn skeyid(Inputs { ike, base, seed, length }: &Inputs<'_>) -> Result<Secret> {
    let (key, data) = if ike.data_as_key { (&seed[..], *base) } else { (*base, &seed[..]) };
    let output = with_prf(ike.prf, key, |prf| prf.run(data))?;
    if length.is_none_or(|length| length == output.len()) { Ok(output) } else { Err(Error::KeySizeRange) }
}

/// Derives SKEYID_d, SKEYID_a or SKEYID_e. The key may be at most as long as the PRF output.
fn skeyid_subkey(Inputs { ike, base, seed, .. }: &Inputs<'_>) -> Result<Secret> {
    with_prf(ike.prf, base, |prf| prf.run(seed))
}

/// Expands key material with the IKEv2 function prf+ (RFC 7296 §2.13).
fn prf_plus(Inputs { ike, base, seed, length }: &Inputs<'_>) -> Result<Secret> {
    let length = length.ok_or(Error::TemplateIncomplete)?;
    let counter = IntegerFormat { little_endian: false, bytes: 1 };
    let fields = [PrfInputField::Chain, PrfInputField::Data(seed), PrfInputField::Counter(counter)];
    with_prf(ike.prf, base, |prf| derive(prf, &Mode::Feedback(&[]), &fields, &[length]))
}

/// Expands IKEv1 key material (RFC 2409 §5.5 and appendix B). If there is no seed and the base key is long enough, the
/// base key is truncated. If there is no seed and it is too short, the PRF chain starts from a single zero byte.
fn ike1_extended(Inputs { ike, base, seed, length }: &Inputs<'_>) -> Result<Secret> {
    let length = length.ok_or(Error::TemplateIncomplete)?;
    with_prf(ike.prf, base, |prf| {
        if length > 255 * prf.length() {
            return Err(Error::KeySizeRange);
        }
        match base.get(..length) {
            Some(beginning) if seed.is_empty() && length <= prf.length() => Ok(beginning.into()),
            _ => {
                let initial: &[u8] = if seed.is_empty() { &[0] } else { &[] };
                let fields = [PrfInputField::Chain, PrfInputField::Data(seed)];
                derive(prf, &Mode::Feedback(initial), &fields, &[length])
            }
        }
    })
}

pub(crate) const MECHANISMS: &[Mechanism] = &[
    row!(CKM_IKE_PRF_DERIVE, ParamShape::IkePrf, BASE_KEY_TYPES, KEY_SIZE_RANGE, true, derive: |call| derive_with(call, skeyid)),
    row!(CKM_IKE1_PRF_DERIVE, ParamShape::Ike1Prf, BASE_KEY_TYPES, KEY_SIZE_RANGE, true, derive: |call| derive_with(call, skeyid_subkey)),
    row!(CKM_IKE1_EXTENDED_DERIVE, ParamShape::Ike1Extended, BASE_KEY_TYPES, KEY_SIZE_RANGE, true, derive: |call| derive_with(call, ike1_extended)),
    row!(CKM_IKE2_PRF_PLUS_DERIVE, ParamShape::Ike2PrfPlus, BASE_KEY_TYPES, KEY_SIZE_RANGE, true, derive: |call| derive_with(call, prf_plus)),
];

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the vectors of RFC 4434 §4.1 and RFC 4615 §4, which use one message with keys of three lengths.
    #[test]
    fn aes_prfs_accept_any_key_length() {
        let key = [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 0xed, 0xcb];
        let message: Vec<u8> = (0..20).collect();
        for (length, by_xcbc, by_cmac) in [
            (10, 0x0fa0_87af_7d86_6e76_5343_4e60_2fdd_e835, 0x290d_9e11_2edb_09ee_141f_cf64_c0b7_2f3d),
            (16, 0x47f5_1b45_6496_6215_b898_5c63_055e_d308, 0x980a_e87b_5f4c_9c52_14f5_b6a8_455e_4c2d),
            (18, 0x8cd3_c93a_e598_a980_3006_ffb6_7c40_e9e4, 0x84a3_48a4_a45d_235b_abff_fc0d_2b4d_a09a),
        ] {
            for (prf, expected) in [(Prf::AesXcbc, by_xcbc), (Prf::AesCmac, by_cmac)] {
                let output = with_prf(prf, &key[..length], |prf| prf.run(&message)).unwrap();
                assert_eq!(output[..], u128::to_be_bytes(expected), "{prf:?} {length}");
            }
        }
    }
}
