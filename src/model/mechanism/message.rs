//! Per-message parameters of message-based encryption (PKCS#11 3.2 §5.9): a nonce, which the token generates unless the
//! caller supplies one, and a detached tag.

use super::params::Iv;
use crate::mechanism::params::Params;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::random;

/// The C structure type of a per-message parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageParamsType {
    /// CK_GCM_MESSAGE_PARAMS.
    Gcm,
    /// CK_CCM_MESSAGE_PARAMS.
    Ccm,
    /// CK_SALSA20_CHACHA20_POLY1305_MSG_PARAMS.
    ChaCha20Poly1305,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MessageParams {
    pub shape: MessageParamsType,
    pub nonce: Vec<u8>,
    /// If set, the token generates the nonce, but keeps the first `fixed_bits` bits that the caller supplied.
    pub fixed_bits: Option<usize>,
    /// The authentication tag, already sized to the tag length. Encryption writes the tag here; decryption reads the
    /// expected tag from here.
    pub tag: Vec<u8>,
    /// The length of the message in bytes. Only CCM uses it.
    pub data_length: usize,
}

/// The minimum number of random bits in a generated nonce (SP 800-38D §8.2.2).
const MIN_RANDOM_BITS: usize = 96;
/// The minimum number of random bits in a generated CCM nonce, which can be as short as 7 bytes. A nonce below 96 bits
/// must be entirely random, and counts as several nonces against the key's nonce limit.
const MIN_CCM_RANDOM_BITS: usize = 56;

impl MessageParams {
    /// Generates the random part of the nonce. Unlike a stored counter, random nonces stay unique across threads,
    /// processes and cluster members, and after restarts, forks and restores. Returns `MechanismParamInvalid` if there
    /// are fewer random bits than [`MIN_RANDOM_BITS`] (for CCM, [`MIN_CCM_RANDOM_BITS`]).
    ///
    /// The callback `count` charges the nonce against the key's nonce limit. A short nonce collides sooner, so its
    /// charge doubles for every two random bits below 96.
    pub fn generate_nonce(&mut self, count: impl FnOnce(u64) -> Result<()>) -> Result<()> {
        let Some(fixed) = self.fixed_bits else { return Ok(()) };
        let min_bits = if self.shape == MessageParamsType::Ccm && fixed == 0 {
            MIN_CCM_RANDOM_BITS
        } else {
            MIN_RANDOM_BITS
        };
        let random_bits = (8 * self.nonce.len()).checked_sub(fixed).filter(|bits| *bits >= min_bits);
        let missing = MIN_RANDOM_BITS.saturating_sub(random_bits.ok_or(Error::MechanismParamInvalid)?);
        count(1 << missing.div_ceil(2))?;
        let mut fresh = vec![0; self.nonce.len()];
        random::fill(&mut fresh)?;
        for (index, (byte, fresh)) in self.nonce.iter_mut().zip(fresh).enumerate() {
            let kept = match fixed.saturating_sub(8 * index).min(8) {
                0 => 0,
                bits => 0xff_u8 << (8 - bits),
            };
            *byte = *byte & kept | fresh & !kept;
        }
        Ok(())
    }

    /// Converts these per-message parameters and the additional data into the mechanism parameters for the cipher.
    pub fn params(&self, aad: Vec<u8>) -> Result<Params> {
        let (nonce, tag_length) = (&self.nonce, self.tag.len());
        Ok(match self.shape {
            MessageParamsType::Gcm => {
                let mut iv = Iv::from(&nonce[..]);
                if self.fixed_bits.is_some() {
                    iv.set_generated(nonce);
                }
                Params::Gcm { iv, aad, tag_bits: 8 * tag_length }
            }
            MessageParamsType::Ccm => {
                Params::Ccm { data_length: self.data_length, nonce: nonce.clone(), aad, tag_length }
            }
            MessageParamsType::ChaCha20Poly1305 => Params::ChaCha20Poly1305 {
                nonce: nonce[..].try_into().map_err(|_| Error::MechanismParamInvalid)?,
                aad,
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn generated_nonce(length: usize, fixed: usize) -> Result<Vec<u8>> {
        let shape = MessageParamsType::Gcm;
        let mut message = MessageParams {
            shape,
            nonce: vec![0xa5; length],
            fixed_bits: Some(fixed),
            tag: vec![],
            data_length: 0,
        };
        message.generate_nonce(|_| Ok(())).map(|()| message.nonce)
    }

    #[test]
    fn short_nonces_consume_more_of_the_limit() {
        let mut counted = Vec::new();
        for length in [13, 12, 11, 7] {
            let mut message = MessageParams {
                shape: MessageParamsType::Ccm,
                nonce: vec![0; length],
                fixed_bits: Some(0),
                tag: vec![],
                data_length: 0,
            };
            let count = |nonces| {
                counted.push(nonces);
                Ok(())
            };
            message.generate_nonce(count).unwrap();
            assert_ne!(message.nonce, vec![0; length]);
        }
        assert_eq!(counted, [1, 1, 1 << 4, 1 << 20]);
    }

    #[test]
    fn nonce_keeps_fixed_bits_and_randomizes_the_rest() {
        for (length, fixed) in [(12, 0), (16, 32), (16, 29), (20, 3), (256, 0)] {
            let (one, two) =
                (generated_nonce(length, fixed).unwrap(), generated_nonce(length, fixed).unwrap());
            assert_ne!(one, two);
            let bit = |nonce: &[u8], index: usize| nonce[index / 8] >> (7 - index % 8) & 1;
            for index in 0..fixed {
                assert_eq!(bit(&one, index), bit(&[0xa5; 256], index), "{length} {fixed} {index}");
            }
            let tries: Vec<_> = (0..64).map(|_| generated_nonce(length, fixed).unwrap()).collect();
            for index in fixed..8 * length {
                assert!(tries.iter().any(|nonce| bit(nonce, index) == 0), "{length} {fixed} {index}");
                assert!(tries.iter().any(|nonce| bit(nonce, index) == 1), "{length} {fixed} {index}");
            }
        }
        for (length, fixed) in [(12, 1), (11, 0), (16, 33), (0, 0), (12, 97), (12, usize::MAX)] {
            assert_eq!(generated_nonce(length, fixed), Err(Error::MechanismParamInvalid), "{length} {fixed}");
        }
    }
}
