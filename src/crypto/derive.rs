//! Key derivation that is the same in every build: HKDF (RFC 5869), ANSI X9.63, SP 800-56C in one step, PBKDF2
//! (RFC 8018) and SHAKE.

use super::hash::{HashContext, Hmac};
use super::roles::Probe;
use super::{Hash, Secret};
use shake::{ExtendableOutput, Shake128, Shake256};
use strongroom_base::error::{Error, Result};

/// Derives a key with HKDF-SHA-256 (extract and expand). `length` must be at most 8160 bytes, or the output would be
/// all zeros. All callers pass constants far below that limit.
pub fn hkdf_sha256(salt: &[u8], key: &[u8], info: &[u8], length: usize) -> Secret {
    let mut out = Secret::zeroed(length);
    let derived = hkdf::Hkdf::<sha2::Sha256>::new(Some(salt), key).expand(info, &mut out);
    debug_assert!(derived.is_ok(), "HKDF of {length} bytes");
    out
}

/// HKDF extract and expand. An absent salt is a hash-length string of zeros. Returns `KeySizeRange` for more than 255
/// times the hash's length.
pub fn hkdf(hash: Hash, salt: Option<&[u8]>, input: &[u8], info: &[u8], length: usize) -> Result<Secret> {
    #[cfg(feature = "aws-lc")]
    if let Some(derived) = super::aws_lc::kdf::hkdf(hash, salt.unwrap_or_default(), input, info, length) {
        return derived;
    }
    hkdf_expand(&Hmac::new(hash, &hkdf_extract(hash, salt, input)), info, length)
}

/// HKDF-Extract: returns a key as long as the hash. An absent salt is a hash-length string of zeros.
pub fn hkdf_extract(hash: Hash, salt: Option<&[u8]>, input: &[u8]) -> Secret {
    let mut out = Secret::zeroed(hash.length());
    // HMAC fills a short key with zeros by itself.
    let mut state = Hmac::new(hash, salt.unwrap_or_default());
    state.update(input);
    state.finish(&mut out);
    out
}

/// HKDF-Expand, with an HMAC keyed by the extracted key. Returns `KeySizeRange` for more than 255 times the hash's
/// length.
pub fn hkdf_expand(keyed: &Hmac, info: &[u8], length: usize) -> Result<Secret> {
    let mut out = Secret::zeroed(length);
    let mut block = Secret::default();
    for (counter, part) in (1u16..).zip(out.chunks_mut(keyed.length())) {
        let counter = u8::try_from(counter).map_err(|_| Error::KeySizeRange)?;
        let mut state = keyed.clone();
        for piece in [&block[..], info, &[counter]] {
            state.update(piece);
        }
        block = Secret::zeroed(keyed.length());
        state.finish(&mut block);
        part.copy_from_slice(&block[..part.len()]);
    }
    Ok(out)
}

#[cfg(feature = "aws-lc")]
pub use super::aws_lc::kdf::pbkdf2;

/// Derives a key with PBKDF2-HMAC. Returns `MechanismParamInvalid` for a hash that has no PRF identifier in PKCS#11.
#[cfg(not(feature = "aws-lc"))]
pub fn pbkdf2(hash: Hash, password: &[u8], salt: &[u8], iterations: u32, length: usize) -> Result<Secret> {
    let mut out = Secret::zeroed(length);
    match hash {
        Hash::Sha1 => pbkdf2::pbkdf2_hmac::<sha1::Sha1>(password, salt, iterations, &mut out),
        Hash::Sha224 => pbkdf2::pbkdf2_hmac::<sha2::Sha224>(password, salt, iterations, &mut out),
        Hash::Sha256 => pbkdf2::pbkdf2_hmac::<sha2::Sha256>(password, salt, iterations, &mut out),
        Hash::Sha384 => pbkdf2::pbkdf2_hmac::<sha2::Sha384>(password, salt, iterations, &mut out),
        Hash::Sha512 => pbkdf2::pbkdf2_hmac::<sha2::Sha512>(password, salt, iterations, &mut out),
        Hash::Sha512_224 => pbkdf2::pbkdf2_hmac::<sha2::Sha512_224>(password, salt, iterations, &mut out),
        Hash::Sha512_256 => pbkdf2::pbkdf2_hmac::<sha2::Sha512_256>(password, salt, iterations, &mut out),
        _ => return Err(Error::MechanismParamInvalid),
    }
    Ok(out)
}

/// The KDF that is applied to the shared secret of a key agreement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AgreementKdf {
    /// The ANSI X9.63 KDF; see [`x963`].
    X963(Hash),
    /// The one-step KDF of SP 800-56C; see [`one_step`].
    OneStep(Hash),
}

impl AgreementKdf {
    /// Derives `length` bytes from the shared secret. If `length` is `None`, the result is as long as the hash's
    /// output.
    pub fn derive(self, shared: &[u8], info: &[u8], length: Option<usize>) -> Secret {
        match self {
            AgreementKdf::X963(hash) => x963(hash, shared, info, length.unwrap_or(hash.length())),
            AgreementKdf::OneStep(hash) => one_step(hash, shared, info, length.unwrap_or(hash.length())),
        }
    }
}

/// ANSI X9.63 KDF (SEC 1 §3.6.1): counter from 1, 32 bit, big-endian.
pub fn x963(hash: Hash, shared: &[u8], info: &[u8], length: usize) -> Secret {
    counter_kdf(hash, length, [Some(shared), None, Some(info)])
}

/// Derives a key with the hash-based one-step KDF (SP 800-56Cr2 §4.1, formerly SP 800-56A §5.8.1.1). It differs from
/// X9.63 only in hashing the counter first.
pub(crate) fn one_step(hash: Hash, shared: &[u8], info: &[u8], length: usize) -> Secret {
    counter_kdf(hash, length, [None, Some(shared), Some(info)])
}

/// Concatenates digests of `pieces` with an increasing counter, which is inserted in place of `None`.
fn counter_kdf(hash: Hash, length: usize, pieces: [Option<&[u8]>; 3]) -> Secret {
    let mut out = Secret::zeroed(length);
    let mut block = Secret::zeroed(hash.length());
    let mut context = HashContext::new(hash);
    for (counter, part) in (1u32..).zip(out.chunks_mut(hash.length())) {
        let counter = counter.to_be_bytes();
        pieces.iter().for_each(|piece| context.update(piece.unwrap_or(&counter)));
        context.finish(&mut block);
        part.copy_from_slice(&block[..part.len()]);
    }
    out
}

/// SHAKE-128 of a secret.
pub fn shake128(input: &[u8], length: usize) -> Secret {
    squeeze(Shake128::default(), input, length)
}

/// SHAKE-256 of a secret.
pub fn shake256(input: &[u8], length: usize) -> Secret {
    squeeze(Shake256::default(), input, length)
}

fn squeeze(state: impl ExtendableOutput, input: &[u8], length: usize) -> Secret {
    Probe::new("hash", &[]).message(input);
    let mut out = Secret::zeroed(length);
    state.chain(input).finalize_xof_into(&mut out);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hkdf_rfc5869_case_1() {
        let salt: Vec<u8> = (0..13).collect();
        let info: Vec<u8> = (0xf0..0xfa).collect();
        let okm = hkdf_sha256(&salt, &[0x0b; 22], &info, 42);
        assert_eq!(okm[..8], [0x3c, 0xb2, 0x5f, 0x25, 0xfa, 0xac, 0xd5, 0x7a]);
        assert_eq!(okm[38..], [0x87, 0x18, 0x58, 0x65]);
    }

    /// Our HKDF-Extract and HKDF-Expand must match the `hkdf` crate, which derives the keys that encrypt the token
    /// store.
    #[test]
    fn extract_then_expand_equals_hkdf() {
        for length in [0, 1, 31, 32, 33, 100, 255 * 32] {
            let prk = hkdf_extract(Hash::Sha256, Some(b"salt"), b"input");
            let halves = hkdf_expand(&Hmac::new(Hash::Sha256, &prk), b"info", length).unwrap();
            assert_eq!(halves, hkdf_sha256(b"salt", b"input", b"info", length));
        }
        for hash in Hash::ALL {
            for (salt, length) in [(None, 0), (None, 33), (Some(&b"salt"[..]), 255 * hash.length())] {
                let keyed = Hmac::new(hash, &hkdf_extract(hash, salt, b"input"));
                let whole = |length| hkdf(hash, salt, b"input", b"info", length);
                assert_eq!(whole(length), hkdf_expand(&keyed, b"info", length), "{hash:?}");
                assert_eq!(whole(255 * hash.length() + 1).err(), Some(Error::KeySizeRange), "{hash:?}");
            }
        }
        let keyed = Hmac::new(Hash::Sha256, b"key");
        assert_eq!(hkdf_expand(&keyed, b"", 255 * 32 + 1).err(), Some(Error::KeySizeRange));
    }

    #[test]
    fn x963_is_hash_of_shared_counter_info() {
        let out = x963(Hash::Sha256, b"shared", b"info", 40);
        assert_eq!(out[..32], Hash::Sha256.digest(b"shared\0\0\0\x01info"));
        assert_eq!(out[32..], Hash::Sha256.digest(b"shared\0\0\0\x02info")[..8]);
    }

    /// RFC 7518, appendix C: a 128-bit key from the secret on which Alice and Bob agree by ECDH.
    #[test]
    fn one_step_rfc7518() {
        let shared = [
            158, 86, 217, 29, 129, 113, 53, 211, 114, 131, 66, 131, 191, 132, 38, 156, 251, 49, 110, 163,
            218, 128, 106, 72, 246, 218, 167, 121, 140, 254, 144, 196,
        ];
        let text = |text: &[u8]| [&(text.len() as u32).to_be_bytes(), text].concat();
        let info = [text(b"A128GCM"), text(b"Alice"), text(b"Bob"), 128u32.to_be_bytes().to_vec()].concat();
        let key = [86, 170, 141, 234, 248, 35, 109, 32, 92, 34, 40, 205, 113, 167, 16, 26];
        assert_eq!(one_step(Hash::Sha256, &shared, &info, 16)[..], key);
        let long = one_step(Hash::Sha256, b"shared", b"info", 40);
        assert_eq!(long[32..], Hash::Sha256.digest(b"\0\0\0\x02sharedinfo")[..8]);
    }

    /// FIPS 202 with an empty message (NIST's ShortMsg vectors).
    #[test]
    fn shake_matches_empty_message_vectors() {
        assert_eq!(shake128(b"", 32)[..4], [0x7f, 0x9c, 0x2b, 0xa4]);
        assert_eq!(shake256(b"", 64)[..4], [0x46, 0xb9, 0xdd, 0x2b]);
        assert_eq!(shake256(b"abc", 64)[..20], shake256(b"abc", 20)[..]);
    }

    /// NIST's vectors of ANS X9.63-2001.
    #[test]
    fn x963_nist() {
        let bytes = |text: &str| -> Vec<u8> {
            (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
        };
        let path =
            concat!(env!("CARGO_MANIFEST_DIR"), "/../../pkcs11-tests/vectors/nist/KDF/ansx963_2001.txt");
        let (mut hash, mut z, mut info, mut cases) = (Hash::Sha256, vec![], vec![], 0);
        for line in std::fs::read_to_string(path).unwrap().lines() {
            if let Some(name) = line.strip_prefix("[SHA-").and_then(|rest| rest.strip_suffix(']')) {
                hash = match name {
                    "1" => Hash::Sha1,
                    "224" => Hash::Sha224,
                    "256" => Hash::Sha256,
                    "384" => Hash::Sha384,
                    "512" => Hash::Sha512,
                    other => panic!("{other}"),
                };
            }
            match line.split_once('=').map(|(name, value)| (name.trim(), value.trim())) {
                Some(("Z", value)) => z = bytes(value),
                Some(("SharedInfo", value)) => info = bytes(value),
                Some(("key_data", value)) => {
                    let expected = bytes(value);
                    assert_eq!(x963(hash, &z, &info, expected.len())[..], expected[..], "{hash:?} {cases}");
                    cases += 1;
                }
                _ => {}
            }
        }
        assert!(cases >= 20, "{cases}");
    }
}
