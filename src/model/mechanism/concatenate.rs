//! Key derivation by concatenation, XOR and extraction (PKCS#11 3.2 §6.43). It needs the switch `joined_keys`, because
//! these mechanisms let a caller read the base key piece by piece.

use super::kdf::BASE_KEY_TYPES;
use super::secret::MAX_SECRET_LENGTH;
use super::{Key, Mechanism, ParamShape, Params, row};
use crate::config::AllowSwitch;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;

/// Returns the second operand: data, or another key's value.
fn second_operand(params: &Params) -> Result<&[u8]> {
    let Params::Other(input) = params else { return Err(Error::MechanismParamInvalid) };
    input.bytes()
}

/// Truncates derived bytes to the length of the new key.
pub(super) fn truncate_to_key_length(mut whole: Secret, length: Option<usize>) -> Result<Secret> {
    let length = length.unwrap_or(whole.len());
    if length > whole.len() {
        return Err(Error::KeySizeRange);
    }
    whole.truncate(length);
    Ok(whole)
}

fn xor(key: &[u8], data: &[u8]) -> Secret {
    Secret::from(key.iter().zip(data).map(|(key, data)| key ^ data).collect::<Vec<u8>>())
}

/// Extracts `length` bytes from the key, starting at the bit position in `params`. Bits are read most significant
/// first, wrapping around at the end of the key.
fn extract_bits(key: &Key, params: &Params, length: Option<usize>) -> Result<Secret> {
    let Params::BitPosition(first) = params else { return Err(Error::MechanismParamInvalid) };
    let (value, length) = (key.value(), length.ok_or(Error::TemplateIncomplete)?);
    if *first >= 8 * value.len() {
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
    of_switch!(CKM_CONCATENATE_BASE_AND_KEY, ParamShape::KeyHandle, |key, params, length| {
        truncate_to_key_length(Secret::from([key.value(), second_operand(&params)?].concat()), length)
    }),
    of_switch!(CKM_CONCATENATE_BASE_AND_DATA, ParamShape::StringData, |key, params, length| {
        truncate_to_key_length(Secret::from([key.value(), second_operand(&params)?].concat()), length)
    }),
    of_switch!(CKM_CONCATENATE_DATA_AND_BASE, ParamShape::StringData, |key, params, length| {
        truncate_to_key_length(Secret::from([second_operand(&params)?, key.value()].concat()), length)
    }),
    of_switch!(CKM_XOR_BASE_AND_DATA, ParamShape::StringData, |key, params, length| {
        truncate_to_key_length(xor(key.value(), second_operand(&params)?), length)
    }),
    of_switch!(CKM_EXTRACT_KEY_FROM_KEY, ParamShape::BitPosition, |key, params, length| {
        extract_bits(key, &params, length)
    }),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::{Object, Value};
    use cryptoki_sys::*;

    /// The example of PKCS#11 3.2 §6.43.7.
    #[test]
    fn bit_extraction_wraps_around_end_of_key() {
        let value = (CKA_VALUE, Value::Bytes(vec![0x32, 0x9f, 0x84, 0xa9]));
        let key = Key::new(Object::new(vec![(CKA_CLASS, Value::Ulong(CKO_SECRET_KEY)), value]));
        let from = |first, length| extract_bits(&key, &Params::BitPosition(first), Some(length));
        assert_eq!(from(21, 2).unwrap()[..], [0x95, 0x26]);
        assert_eq!(from(0, 4).unwrap()[..], [0x32, 0x9f, 0x84, 0xa9]);
        assert_eq!(from(8, 4).unwrap()[..], [0x9f, 0x84, 0xa9, 0x32]);
        assert_eq!(from(32, 1), Err(Error::MechanismParamInvalid));
        assert_eq!(from(0, 5), Err(Error::KeySizeRange));
    }
}
