//! Key derivation by concatenation, XOR and extraction (PKCS#11 3.2 §6.43). It needs the switch `joined_keys`, because
//! these mechanisms let a caller read the base key piece by piece.

use super::kdf::BASE_KEY_TYPES;
use super::secret::MAX_SECRET_LENGTH;
use super::{Mechanism, ParamShape, Params, row};
use crate::config::AllowSwitch;
use crate::flows::{Derivation, DerivedBytes};
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;

/// Computes a key from the base key and the second operand, which is data or another key's value.
fn combine(call: &Derivation<'_>, compute: fn(&[u8], &[u8]) -> Secret) -> Result<DerivedBytes> {
    let Params::Other(input) = call.params else { return Err(Error::MechanismParamInvalid) };
    let permit = call.permit(call.base, AllowSwitch::JoinedKeys)?;
    Ok(call.result_under(permit, compute(permit.bytes(), call.data(input, AllowSwitch::JoinedKeys)?)))
}

fn append(key: &[u8], data: &[u8]) -> Secret {
    [key, data].concat().into()
}

fn xor(key: &[u8], data: &[u8]) -> Secret {
    Secret::from(key.iter().zip(data).map(|(key, data)| key ^ data).collect::<Vec<u8>>())
}

fn extract(call: &Derivation<'_>) -> Result<DerivedBytes> {
    let Params::BitPosition(first) = *call.params else { return Err(Error::MechanismParamInvalid) };
    let length = call.length.ok_or(Error::TemplateIncomplete)?;
    let permit = call.permit(call.base, AllowSwitch::JoinedKeys)?;
    Ok(call.result_under(permit, extract_bits(permit.bytes(), first, length)?))
}

/// Extracts `length` bytes, starting at the bit `first`. Bits are read most significant first, wrapping around at the
/// end of the value.
fn extract_bits(value: &[u8], first: usize, length: usize) -> Result<Secret> {
    if first >= 8 * value.len() {
        return Err(Error::MechanismParamInvalid);
    }
    if length > value.len() {
        return Err(Error::KeySizeRange);
    }
    let (start, shift) = (first / 8, first % 8);
    let byte = |index: usize| u16::from(value[(start + index) % value.len()]);
    let shifted = |index| ((byte(index) << 8 | byte(index + 1)) << shift >> 8) as u8;
    Ok(Secret::from((0..length).map(shifted).collect::<Vec<u8>>()))
}

macro_rules! of_switch {
    ($id:ident, $shape:expr, $derive:expr) => {
        row!($id, $shape, BASE_KEY_TYPES, (1, MAX_SECRET_LENGTH), false, derive: $derive, needs: AllowSwitch::JoinedKeys)
    };
}

pub(crate) const MECHANISMS: &[Mechanism] = &[
    of_switch!(CKM_CONCATENATE_BASE_AND_KEY, ParamShape::KeyHandle, |call| combine(call, append)),
    of_switch!(CKM_CONCATENATE_BASE_AND_DATA, ParamShape::StringData, |call| combine(call, append)),
    of_switch!(CKM_CONCATENATE_DATA_AND_BASE, ParamShape::StringData, |call| {
        combine(call, |key, data| append(data, key))
    }),
    of_switch!(CKM_XOR_BASE_AND_DATA, ParamShape::StringData, |call| combine(call, xor)),
    of_switch!(CKM_EXTRACT_KEY_FROM_KEY, ParamShape::BitPosition, extract),
];

#[cfg(test)]
mod tests {
    use super::*;

    /// The example of PKCS#11 3.2 §6.43.7.
    #[test]
    fn bit_extraction_wraps_around_end_of_key() {
        let from = |first, length| extract_bits(&[0x32, 0x9f, 0x84, 0xa9], first, length);
        assert_eq!(from(21, 2).unwrap()[..], [0x95, 0x26]);
        assert_eq!(from(0, 4).unwrap()[..], [0x32, 0x9f, 0x84, 0xa9]);
        assert_eq!(from(8, 4).unwrap()[..], [0x9f, 0x84, 0xa9, 0x32]);
        assert_eq!(from(32, 1), Err(Error::MechanismParamInvalid));
        assert_eq!(from(0, 5), Err(Error::KeySizeRange));
    }
}
