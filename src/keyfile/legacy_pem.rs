//! OpenSSL's legacy encryption of PEM keys: a `DEK-Info` header (RFC 1421 §4.6.1.3) names the cipher and its IV, and the
//! key is derived from the password by one round of MD5 (`EVP_BytesToKey`). Such files are read, and never written.

use crate::encryption::remove_padding;
use crate::read::{PasswordSource, import_error, wrong_password_error};
use crate::unsupported_formats;
use md5::{Digest, Md5};
use std::path::Path;
use strongroom_base::error::Error;
use strongroom_base::failure::Failure;
use strongroom_base::format::parse_hex;
use strongroom_crypto::{Direction, Mode, Secret, aes, triple_des};
use strongroom_model::ber;

const AES_BLOCK_SIZE: usize = 16;
/// The length of the salt, in bytes. The salt is a prefix of the IV.
const SALT_LENGTH: usize = 8;

/// Each cipher's name, key length and block length, in bytes.
const SUPPORTED_CIPHERS: [(&str, usize, usize); 6] = [
    ("AES-128-CBC", 16, AES_BLOCK_SIZE),
    ("AES-192-CBC", 24, AES_BLOCK_SIZE),
    ("AES-256-CBC", 32, AES_BLOCK_SIZE),
    ("DES-EDE3-CBC", 24, triple_des::BLOCK),
    ("DES-EDE-CBC", 16, triple_des::BLOCK),
    ("DES-CBC", 8, triple_des::BLOCK),
];

/// Decrypts the contents of a PEM block whose `DEK-Info` header has the value `header`. Returns well-formed DER.
pub(crate) fn decrypt(
    path: &Path,
    header: &str,
    ciphertext: &[u8],
    passwords: &mut PasswordSource<'_>,
) -> Result<Secret, Failure> {
    let (name, iv) = header.split_once(',').unwrap_or((header, ""));
    let name = name.trim();
    let Some(&(_, key_length, block)) =
        SUPPORTED_CIPHERS.iter().find(|(known, ..)| known.eq_ignore_ascii_case(name))
    else {
        let what = format!("it is encrypted with {name}, which is not supported");
        return Err(unsupported_formats::unsupported_encryption_error(path, &what));
    };
    let iv = parse_hex(iv.trim()).filter(|iv| iv.len() == block);
    let iv = iv.ok_or_else(|| import_error(path, "the IV in its DEK-Info header is damaged"))?;
    if ciphertext.is_empty() || !ciphertext.len().is_multiple_of(block) {
        return Err(import_error(path, "its encrypted key is truncated"));
    }
    passwords.unlock(path, |password| {
        let key = derive_key(password, &iv[..SALT_LENGTH], key_length);
        // A wrong password yields valid padding once in 256 tries, so also check that the plaintext is well-formed DER.
        remove_padding(decrypt_cbc(&key, &iv, ciphertext)?, block)
            .filter(|plaintext| ber::is_well_formed(plaintext))
            .ok_or_else(|| wrong_password_error(path))
    })
}

fn derive_key(password: &[u8], salt: &[u8], length: usize) -> Secret {
    let (mut key, mut previous) = (Secret::zeroed(length), Secret::default());
    for part in key.chunks_mut(Md5::output_size()) {
        let hash = Md5::new().chain_update(&previous[..]).chain_update(password).chain_update(salt);
        previous = Secret::from(&hash.finalize()[..]);
        part.copy_from_slice(&previous[..part.len()]);
    }
    key
}

fn decrypt_cbc(key: &[u8], iv: &[u8], ciphertext: &[u8]) -> Result<Secret, Error> {
    let mut plaintext = Secret::zeroed(ciphertext.len());
    if iv.len() == AES_BLOCK_SIZE {
        aes::BlockCipher::new(Mode::Cbc, Direction::Decrypt, key, iv)?.update(ciphertext, &mut plaintext)?;
    } else {
        // Repeat the key to 24 bytes, so that triple DES can also compute single DES (K, K, K) and two-key triple DES
        // (K1, K2, K1).
        let mut keys = Secret::zeroed(triple_des::KEY_LENGTH);
        keys.iter_mut().zip(key.iter().cycle()).for_each(|(to, from)| *to = *from);
        triple_des::BlockCipher::new(Mode::Cbc, Direction::Decrypt, &triple_des::Schedule::new(&keys)?, iv)?
            .update(ciphertext, &mut plaintext)?;
    }
    Ok(plaintext)
}
