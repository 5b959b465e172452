//! Running digests and MACs that can be saved as bytes and continued later: C_GetOperationState.

use super::hash::{HashContext, Hmac};
use strongroom_base::error::Result;
use zeroize::Zeroizing;

pub trait Resumable {
    /// Serialises the running state for [`Resumable::load`] with the same algorithm, key and build. The bytes are
    /// sensitive: they depend on the key, and contain up to one block of plaintext input.
    fn save(&mut self) -> Result<Zeroizing<Vec<u8>>>;
    /// Restores a state that [`Resumable::save`] produced. Returns `SavedStateInvalid` if the bytes are malformed. The
    /// caller must ensure that they are authentic.
    fn load(&mut self, saved: &[u8]) -> Result<()>;
}

impl Resumable for HashContext {
    fn save(&mut self) -> Result<Zeroizing<Vec<u8>>> {
        HashContext::save(self)
    }
    fn load(&mut self, saved: &[u8]) -> Result<()> {
        HashContext::load(self, saved)
    }
}

impl Resumable for Hmac {
    fn save(&mut self) -> Result<Zeroizing<Vec<u8>>> {
        Hmac::save(self)
    }
    fn load(&mut self, saved: &[u8]) -> Result<()> {
        Hmac::load(self, saved)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Hash;

    fn finish_with(mut state: Hmac, rest: &[u8]) -> Vec<u8> {
        state.update(rest);
        let mut out = vec![0; state.length()];
        state.finish(&mut out);
        out
    }

    /// Computes HMAC directly from its definition, as a reference for the tests. `block` is the hash's block size in
    /// bytes.
    fn reference_hmac(hash: Hash, block: usize, key: &[u8], data: &[u8]) -> Vec<u8> {
        let key = if key.len() > block { hash.digest(key) } else { key.to_vec() };
        let padded = |mask: u8| (0..block).map(|at| key.get(at).unwrap_or(&0) ^ mask).collect::<Vec<u8>>();
        let inner = hash.digest(&[&padded(0x36), data].concat());
        hash.digest(&[padded(0x5c), inner].concat())
    }

    #[test]
    fn saved_hmac_resumes_only_with_the_same_key() {
        let data: Vec<u8> = (0..300u16).map(|n| n as u8).collect();
        let blocks = [64, 64, 64, 128, 128, 128, 128, 144, 136, 104, 72, 128, 128, 128, 128];
        for ((number, hash), block) in Hash::ALL.into_iter().enumerate().zip(blocks) {
            for length in [0, 3, 64, 65, 72, 73, 104, 105, 128, 129, 136, 137, 144, 145, 200] {
                let key = vec![7; length];
                let expected = reference_hmac(hash, block, &key, &data);
                assert_eq!(finish_with(Hmac::new(hash, &key), &data), expected, "{hash:?}, key of {length}");
                // BLAKE2b states cannot be saved, nor can any state of the FIPS module.
                if number > 10 || cfg!(feature = "fips") {
                    continue;
                }
                for cut in [0, 1, 63, 64, 72, 128, 136, 144, 299] {
                    let (mut first, mut second) = (Hmac::new(hash, &key), Hmac::new(hash, &key));
                    first.update(&data[..cut]);
                    second.update(b"something else");
                    let saved = first.save().unwrap();
                    second.load(&saved).unwrap();
                    assert_eq!(finish_with(second, &data[cut..]), expected, "{hash:?} cut at {cut}");
                    let mut another = Hmac::new(hash, b"another key");
                    another.load(&saved).unwrap();
                    assert_ne!(finish_with(another, &data[cut..]), expected, "{hash:?}");
                }
            }
        }
    }
}
