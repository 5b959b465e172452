//! Password-based decryption and authentication of key files: PBES2 (RFC 8018), the legacy PKCS#12 ciphers, and the
//! PKCS#12 MACs (RFC 7292, RFC 9579).

use crate::read::{import_error, wrong_password_error};
use pkcs5::pbes2::Kdf;
use rc2::Rc2;
use rc2::cipher::BlockCipherDecrypt;
use std::path::Path;
use strongroom_base::failure::Failure;
use strongroom_crypto::der::{DerReader, INTEGER, OCTET_STRING, OID};
use strongroom_crypto::hash::{HashContext, Hmac};
use strongroom_crypto::triple_des::{self, BlockCipher, Schedule};
use strongroom_crypto::{Direction, Hash, Mode, Secret, derive};

/// The maximum KDF iteration count. The count comes from an untrusted file, so it must be limited.
const MAX_KDF_ITERATIONS: u32 = if cfg!(fuzzing) { 8 } else { 10_000_000 };
/// The maximum memory for scrypt, in bytes.
const MAX_SCRYPT_MEMORY: u128 = if cfg!(fuzzing) { 1 << 16 } else { 1 << 30 };

/// The OID prefix pkcs-12PbeIds (RFC 7292 §C). One more arc selects the cipher.
const PKCS12_PBE_OID_PREFIX: &[u8] = &[0x06, 0x0a, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x0c, 0x01];
const PBE_TRIPLE_DES: u8 = 3;
const PBE_RC2_128: u8 = 5;
const PBE_RC2_40: u8 = 6;
/// The DER encoding of the OID id-PBMAC1 (RFC 9579).
const PBMAC1_OID: &[u8] = &[0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x05, 0x0e];
/// The common prefix of the HMAC OIDs (RFC 8018 §B.1). The final arc selects the hash: 7 is SHA-1, and higher numbers
/// follow the order of `SUPPORTED_MAC_HASHES`.
const HMAC_OID_PREFIX: &[u8] = &[0x06, 0x08, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x02];
const SUPPORTED_MAC_HASHES: [Hash; 7] =
    [Hash::Sha1, Hash::Sha224, Hash::Sha256, Hash::Sha384, Hash::Sha512, Hash::Sha512_224, Hash::Sha512_256];

/// The reason why password-based decryption or MAC verification failed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DecryptionError {
    Unsupported,
    /// Deriving a key would take too long or too much memory.
    KdfTooExpensive,
    /// The password is wrong, or the file was altered.
    WrongPassword,
}

impl DecryptionError {
    /// Converts this into a user-facing error for the file at `path`. `unsupported` builds the error for an unsupported
    /// encryption scheme.
    pub(crate) fn into_problem(self, path: &Path, unsupported: impl FnOnce() -> Failure) -> Failure {
        match self {
            DecryptionError::Unsupported => unsupported(),
            DecryptionError::KdfTooExpensive => {
                import_error(path, "the cost parameters of its password KDF are too high")
            }
            DecryptionError::WrongPassword => wrong_password_error(path),
        }
    }
}

/// A password-based encryption scheme, parsed from an AlgorithmIdentifier.
pub(crate) enum PbeScheme<'a> {
    Pbes2(Box<pkcs5::pbes2::Parameters>),
    /// One of the legacy ciphers that PKCS#12 itself defines.
    Pkcs12 {
        cipher: u8,
        salt: &'a [u8],
        iterations: u32,
    },
}

impl<'a> PbeScheme<'a> {
    pub(crate) fn read(der: &'a [u8]) -> Result<PbeScheme<'a>, DecryptionError> {
        let parse_pkcs12 = || {
            let mut scheme = DerReader::new(der).sequence()?;
            let &[cipher] = scheme.take_tlv(OID)?.strip_prefix(PKCS12_PBE_OID_PREFIX)? else { return None };
            let mut parameters = scheme.sequence()?;
            let salt = parameters.take(OCTET_STRING)?;
            Some(PbeScheme::Pkcs12 { cipher, salt, iterations: read_u32(&mut parameters)? })
        };
        let scheme = match pkcs5::EncryptionScheme::try_from(der) {
            Ok(pkcs5::EncryptionScheme::Pbes2(parameters)) => PbeScheme::Pbes2(Box::new(parameters)),
            _ => parse_pkcs12().ok_or(DecryptionError::Unsupported)?,
        };
        let is_affordable = match &scheme {
            PbeScheme::Pkcs12 { iterations, .. } => *iterations <= MAX_KDF_ITERATIONS,
            PbeScheme::Pbes2(parameters) => match &parameters.kdf {
                Kdf::Pbkdf2(kdf) => kdf.iteration_count <= MAX_KDF_ITERATIONS,
                Kdf::Scrypt(kdf) => {
                    let memory = u128::from(kdf.cost_parameter) * u128::from(kdf.block_size) * 128;
                    memory <= MAX_SCRYPT_MEMORY && kdf.parallelization <= 16
                }
                _ => true,
            },
        };
        if is_affordable { Ok(scheme) } else { Err(DecryptionError::KdfTooExpensive) }
    }

    pub(crate) fn decrypt(&self, ciphertext: &[u8], password: &[u8]) -> Result<Secret, DecryptionError> {
        match self {
            PbeScheme::Pbes2(parameters) => parameters
                .decrypt(password, ciphertext)
                .map(Secret::from)
                .map_err(|_| DecryptionError::WrongPassword),
            PbeScheme::Pkcs12 { cipher, salt, iterations } => {
                let derive =
                    |purpose, length| pkcs12_kdf(Hash::Sha1, purpose, password, salt, *iterations, length);
                let iv = derive(KdfPurpose::Iv, triple_des::BLOCK);
                let mut plain = Secret::from(ciphertext);
                match *cipher {
                    PBE_TRIPLE_DES => {
                        let key = Schedule::new(&derive(KdfPurpose::Key, triple_des::KEY_LENGTH));
                        key.and_then(|key| BlockCipher::new(Mode::Cbc, Direction::Decrypt, &key, &iv))
                            .and_then(|mut cipher| cipher.update(ciphertext, &mut plain))
                            .map_err(|_| DecryptionError::WrongPassword)?;
                    }
                    PBE_RC2_128 => decrypt_rc2_cbc(&derive(KdfPurpose::Key, 16), &iv, &mut plain),
                    PBE_RC2_40 => decrypt_rc2_cbc(&derive(KdfPurpose::Key, 5), &iv, &mut plain),
                    _ => return Err(DecryptionError::Unsupported),
                }
                remove_padding(plain, triple_des::BLOCK).ok_or(DecryptionError::WrongPassword)
            }
        }
    }
}

fn decrypt_rc2_cbc(key: &[u8], iv: &[u8], text: &mut [u8]) {
    let cipher = Rc2::new_with_eff_key_len(key, 8 * key.len());
    let mut previous = iv.to_vec();
    for block in text.as_chunks_mut::<8>().0 {
        let encrypted = block.to_vec();
        cipher.decrypt_block(block.into());
        block.iter_mut().zip(&previous).for_each(|(byte, previous)| *byte ^= previous);
        previous = encrypted;
    }
}

/// Removes PKCS#7 padding (RFC 8018 §6.1.1) for the given block size. Returns `None` if the padding is invalid.
pub(crate) fn remove_padding(mut text: Secret, block: usize) -> Option<Secret> {
    let padding = usize::from(*text.last()?);
    let length = text.len().checked_sub(padding)?;
    let is_padding =
        (1..=block).contains(&padding) && text[length..].iter().all(|byte| usize::from(*byte) == padding);
    text.truncate(length);
    (is_padding && (length + padding).is_multiple_of(block)).then_some(text)
}

/// Reads an unsigned INTEGER. Returns `None` if it does not fit into a `u32`.
fn read_u32(reader: &mut DerReader<'_>) -> Option<u32> {
    let digits = reader.unsigned()?;
    (digits.len() <= 4).then(|| digits.iter().fold(0, |bytes, digit| bytes << 8 | u32::from(*digit)))
}

/// What the PKCS#12 KDF derives. The values are the ID bytes of RFC 7292 §B.3.
#[derive(Clone, Copy)]
enum KdfPurpose {
    Key = 1,
    Iv = 2,
    Mac = 3,
}

/// Derives `length` bytes with the PKCS#12 KDF (RFC 7292 §B.2). Supports SHA-1 and SHA-2.
fn pkcs12_kdf(
    hash: Hash,
    purpose: KdfPurpose,
    password: &[u8],
    salt: &[u8],
    iterations: u32,
    length: usize,
) -> Secret {
    // The block size of the hash function, in bytes.
    let block = if matches!(hash, Hash::Sha1 | Hash::Sha224 | Hash::Sha256) { 64 } else { 128 };
    let password = String::from_utf8_lossy(password);
    let password: Vec<_> = password.encode_utf16().chain([0]).flat_map(u16::to_be_bytes).collect();
    let password = Secret::from(password);
    let repeat_to_block_size = |bytes: &[u8]| {
        Secret::from(
            bytes.iter().copied().cycle().take(bytes.len().next_multiple_of(block)).collect::<Vec<_>>(),
        )
    };
    let mut input =
        Secret::from([&repeat_to_block_size(salt)[..], &repeat_to_block_size(&password)].concat());
    let (mut context, mut digest) = (HashContext::new(hash), Secret::zeroed(hash.length()));
    let mut out = Secret::zeroed(length);
    for part in out.chunks_mut(hash.length()) {
        context.update(&vec![purpose as u8; block]);
        context.update(&input);
        context.finish(&mut digest);
        for _ in 1..iterations {
            context.update(&digest);
            context.finish(&mut digest);
        }
        part.copy_from_slice(&digest[..part.len()]);
        for block in input.chunks_mut(block) {
            let mut carry = 1;
            for (at, byte) in block.iter_mut().enumerate().rev() {
                carry += u16::from(*byte) + u16::from(digest[at % digest.len()]);
                *byte = carry as u8;
                carry >>= 8;
            }
        }
    }
    out
}

/// Verifies the MAC of a PKCS#12 file. `mac` holds the fields of its MacData.
pub(crate) fn verify_mac(
    mut mac: DerReader<'_>,
    content: &[u8],
    password: &[u8],
) -> Result<(), DecryptionError> {
    let mut read = || {
        let mut info = mac.sequence()?;
        let (algorithm, expected) = (info.sequence()?, info.take(OCTET_STRING)?);
        let salt = mac.take(OCTET_STRING)?;
        Some((algorithm, expected, salt, if mac.is_empty() { 1 } else { read_u32(&mut mac)? }))
    };
    let (mut algorithm, expected, salt, iterations) = read().ok_or(DecryptionError::Unsupported)?;
    let name = algorithm.take_tlv(OID).ok_or(DecryptionError::Unsupported)?;
    let (hash, key) = if name == PBMAC1_OID {
        derive_pbmac1_key(algorithm, password)?
    } else {
        let hash =
            SUPPORTED_MAC_HASHES.into_iter().find(|hash| hash.digest_info_prefix()[4..].starts_with(name));
        let hash = hash.ok_or(DecryptionError::Unsupported)?;
        if iterations > MAX_KDF_ITERATIONS {
            return Err(DecryptionError::KdfTooExpensive);
        }
        (hash, pkcs12_kdf(hash, KdfPurpose::Mac, password, salt, iterations, hash.length()))
    };
    let (mut state, mut found) = (Hmac::new(hash, &key), Secret::zeroed(hash.length()));
    state.update(content);
    state.finish(&mut found);
    if found == Secret::from(expected) { Ok(()) } else { Err(DecryptionError::WrongPassword) }
}

/// Parses PBMAC1 parameters (RFC 9579 §4), and returns the HMAC's hash function and the derived key.
fn derive_pbmac1_key(
    mut algorithm: DerReader<'_>,
    password: &[u8],
) -> Result<(Hash, Secret), DecryptionError> {
    fn parse_hmac_hash(mut algorithm: DerReader<'_>) -> Option<Hash> {
        let &[number] = algorithm.take_tlv(OID)?.strip_prefix(HMAC_OID_PREFIX)? else { return None };
        SUPPORTED_MAC_HASHES.get(usize::from(number).checked_sub(7)?).copied()
    }
    let mut read = || {
        let mut parameters = algorithm.sequence()?;
        let mut derivation = parameters.sequence()?;
        derivation.take_tlv(OID)?;
        let mut derivation = derivation.sequence()?;
        let (salt, iterations) = (derivation.take(OCTET_STRING)?, read_u32(&mut derivation)?);
        let length = if derivation.peek() == Some(INTEGER) { read_u32(&mut derivation) } else { None };
        let inner = if derivation.is_empty() { Hash::Sha1 } else { parse_hmac_hash(derivation.sequence()?)? };
        let hash = parse_hmac_hash(parameters.sequence()?)?;
        let length = length.map_or(hash.length(), |length| length as usize);
        (length <= 1024).then_some((hash, inner, salt, iterations, length))
    };
    let (hash, inner, salt, iterations, length) = read().ok_or(DecryptionError::Unsupported)?;
    if iterations > MAX_KDF_ITERATIONS {
        return Err(DecryptionError::KdfTooExpensive);
    }
    let key = derive::pbkdf2(inner, password, salt, iterations, length)
        .map_err(|_| DecryptionError::Unsupported)?;
    Ok((hash, key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use strongroom_crypto::der::{SEQUENCE, element, integer};

    /// Verifies a MacData with PBMAC1: HMAC-SHA-256, with a 32-byte key from PBKDF2-HMAC-SHA-512. The expected value
    /// was computed with Python.
    #[test]
    fn pbmac1_matches_reference_value() {
        let hmac = |number| element(SEQUENCE, &[HMAC_OID_PREFIX, &[number], &[5, 0]]);
        let salt = element(OCTET_STRING, &[&[0, 1, 2, 3, 4, 5, 6, 7]]);
        let pbkdf2 = [0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x05, 0x0c];
        let derivation = element(SEQUENCE, &[&salt, &integer(&[3, 0xe8]), &integer(&[32]), &hmac(11)]);
        let derivation = element(SEQUENCE, &[&pbkdf2, &derivation]);
        let algorithm = element(SEQUENCE, &[PBMAC1_OID, &element(SEQUENCE, &[&derivation, &hmac(9)])]);
        let expected = strongroom_base::format::from_hex(
            "bfe7ef3c59394fdbac67b7e19038b872ac8b54c7ca8a7f6563c0ba58fc3af782",
        );
        let info = element(SEQUENCE, &[&algorithm, &element(OCTET_STRING, &[&expected.unwrap()])]);
        let mac = [info, element(OCTET_STRING, &[b"unused"]), integer(&[1])].concat();
        assert_eq!(verify_mac(DerReader::new(&mac), b"content", b"secret"), Ok(()));
        for (content, password) in [(b"CONTENT", b"secret"), (b"content", b"SECRET")] {
            assert_eq!(
                verify_mac(DerReader::new(&mac), content, password),
                Err(DecryptionError::WrongPassword)
            );
        }
        assert_eq!(
            verify_mac(DerReader::new(&mac[..9]), b"content", b"secret"),
            Err(DecryptionError::Unsupported)
        );
    }
}
