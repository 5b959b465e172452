//! Encoding of a mechanism parameter in a saved operation state (`saved_state.rs`).

use strongroom_crypto::Hash;
use strongroom_model::mechanism::Params;

/// Encodes a mechanism parameter for C_GetOperationState, or returns `None` if this kind of parameter cannot be saved.
/// It runs for every operation with a key, so `Params::None` must not allocate.
pub(crate) fn encode(params: &Params) -> Option<Box<[u8]>> {
    let number = |hash: &Hash| Hash::ALL.iter().position(|known| known == hash).map(|index| index as u8);
    Some(match params {
        Params::None => Box::default(),
        Params::MacLength(length) => [1, u8::try_from(*length).ok()?].into(),
        Params::Pss { hash, mgf, salt_length } => {
            let salt = u16::try_from(*salt_length).ok()?.to_le_bytes();
            [2, number(hash)?, number(mgf)?, salt[0], salt[1]].into()
        }
        Params::SignContext { deterministic, context, hash: None } => {
            [&[3, u8::from(*deterministic)][..], context].concat().into()
        }
        _ => return None,
    })
}

/// Decodes a mechanism parameter that [`encode`] wrote into a saved operation state. Returns `None` if the bytes are
/// malformed.
pub(crate) fn decode(bytes: &[u8]) -> Option<Params> {
    let hash = |number: u8| Hash::ALL.get(usize::from(number)).copied();
    Some(match bytes {
        [] => Params::None,
        [1, length] => Params::MacLength(usize::from(*length)),
        [2, first, second, salt @ ..] => {
            let salt_length = usize::from(u16::from_le_bytes(salt.try_into().ok()?));
            Params::Pss { hash: hash(*first)?, mgf: hash(*second)?, salt_length }
        }
        [3, deterministic, context @ ..] => {
            Params::SignContext { deterministic: *deterministic == 1, context: context.to_vec(), hash: None }
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_round_trip() {
        let pss = Params::Pss { hash: Hash::Sha384, mgf: Hash::Sha1, salt_length: 300 };
        let context = |context: &[u8], deterministic| Params::SignContext {
            deterministic,
            context: context.to_vec(),
            hash: None,
        };
        for original in
            [Params::None, Params::MacLength(64), pss, context(b"", true), context(&[7; 255], false)]
        {
            assert_eq!(decode(&encode(&original).unwrap()), Some(original));
        }
        // Encoding fails for a MAC length that does not fit in one byte, and for unsupported kinds of parameter.
        assert_eq!(encode(&Params::MacLength(300)), None);
        assert_eq!(encode(&Params::Iv(vec![1])), None);
        for wrong in [&[0][..], &[1], &[2, 0, 0, 1], &[2, 99, 0, 1, 1], &[9, 9]] {
            assert_eq!(decode(wrong), None, "{wrong:?}");
        }
    }
}
