//! Parses OpenSSH and PuTTY keys, using the `ssh-key` crate.

use crate::diagnosis::{truncated_file_error, unsupported_key_error};
use crate::read::{KeyFileContent, PasswordSource, import_error, wrong_password_error};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ssh_key::private::KeypairData;
use ssh_key::public::KeyData;
use ssh_key::{EcdsaCurve, Mpint};
use std::path::Path;
use strongroom_base::failure::Failure;
use strongroom_crypto::pkcs8::{self, PrivateKey};
use strongroom_crypto::{Curve, Edwards, RsaPublic, Secret, rsa};

/// Parses the contents of an `OPENSSH PRIVATE KEY` block, and decrypts the key if necessary.
pub(crate) fn parse_openssh_private_key(
    path: &Path,
    bytes: &[u8],
    passwords: &mut PasswordSource<'_>,
) -> Result<KeyFileContent, Failure> {
    let key = ssh_key::PrivateKey::from_bytes(bytes).map_err(|_| diagnose_private_key(path, bytes))?;
    let key = match key.is_encrypted() {
        true => passwords
            .unlock(path, |password| key.decrypt(&password[..]).map_err(|_| wrong_password_error(path)))?,
        false => key,
    };
    pair(path, key.key_data())
}

/// Consumes a length-prefixed string from the start of `rest` (RFC 4251 §5). Returns `None` if it is incomplete.
pub(crate) fn take_string<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, after) = rest.split_first_chunk()?;
    let (string, after) = after.split_at_checked(u32::from_be_bytes(*length) as usize)?;
    *rest = after;
    Some(string)
}

/// Explains why a private key in OpenSSH's format (PROTOCOL.key) could not be parsed.
fn diagnose_private_key(path: &Path, bytes: &[u8]) -> Failure {
    let broken = || import_error(path, "its OpenSSH key is damaged");
    let Some(mut rest) = bytes.strip_prefix(b"openssh-key-v1\0") else { return broken() };
    let mut names = || {
        let (cipher, _kdf, _options) =
            (take_string(&mut rest)?, take_string(&mut rest)?, take_string(&mut rest)?);
        // Skip the 4-byte count of keys in the file, which is always 1.
        rest = rest.get(4..)?;
        let (mut public, _private) = (take_string(&mut rest)?, take_string(&mut rest)?);
        Some([cipher, take_string(&mut public)?].map(String::from_utf8_lossy))
    };
    match names() {
        None => truncated_file_error(path, "its OpenSSH key is incomplete"),
        Some([_, algorithm]) if !is_supported_algorithm(&algorithm) => {
            unsupported_algorithm_error(path, &algorithm)
        }
        Some([cipher, _]) if cipher.parse::<ssh_key::Cipher>().is_err() => import_error(
            path,
            &format!("it is encrypted with {cipher}, which is not supported"),
        )
        .hint(
            "run `ssh-keygen -p -Z aes256-ctr -f FILE`, which re-encrypts the key with a supported cipher.",
        ),
        Some(_) => broken(),
    }
}

/// Returns an error that explains why a line in OpenSSH public key format could not be parsed.
fn diagnose_public_key(path: &Path, line: &str) -> Failure {
    let mut fields = line.split_whitespace();
    let (algorithm, text) = (fields.next().unwrap_or_default(), fields.next().unwrap_or_default());
    if !text.is_empty() && !is_supported_algorithm(algorithm) {
        return unsupported_algorithm_error(path, algorithm);
    }
    let strings = if algorithm == "ssh-ed25519" { 2 } else { 3 };
    let is_incomplete = |bytes: Vec<u8>| {
        let mut rest = &bytes[..];
        (0..strings).any(|_| take_string(&mut rest).is_none())
    };
    match !text.len().is_multiple_of(4) || STANDARD.decode(text).is_ok_and(is_incomplete) {
        true => truncated_file_error(path, "the line with its SSH key is incomplete"),
        false => import_error(path, "its key is damaged"),
    }
}

fn is_supported_algorithm(algorithm: &str) -> bool {
    let curve = algorithm.strip_prefix("ecdsa-sha2-nistp");
    matches!(algorithm, "ssh-rsa" | "ssh-ed25519") || matches!(curve, Some("256" | "384" | "521"))
}

/// Parses a PuTTY private key file (`.ppk`).
pub(crate) fn parse_putty_private_key(
    path: &Path,
    text: &str,
    passwords: &mut PasswordSource<'_>,
) -> Result<KeyFileContent, Failure> {
    // The last line holds a MAC in hex: SHA-256 in version 3, and SHA-1 in earlier versions.
    let mac_length = if text.starts_with("PuTTY-User-Key-File-3") { 64 } else { 40 };
    let mac = ["Private-MAC:", "Private-Hash:"].into_iter().find_map(|header| text.split_once(header));
    if mac.is_none_or(|(_, mac)| mac.trim().len() < mac_length) {
        return Err(truncated_file_error(path, "its PuTTY key does not end with a complete MAC"));
    }
    let mut lines = text.lines().map(str::trim);
    let algorithm = lines.next().and_then(|line| Some(line.split_once(": ")?.1)).unwrap_or_default();
    if !is_supported_algorithm(algorithm) {
        return Err(unsupported_algorithm_error(path, algorithm));
    }
    let is_encrypted = !lines.any(|line| line == "Encryption: none");
    let parse = |password| ssh_key::PrivateKey::from_ppk(text, password);
    let key = match is_encrypted {
        true => passwords.unlock(path, |password| {
            parse(Some(String::from_utf8_lossy(password).into_owned()))
                .map_err(|_| wrong_password_error(path))
        }),
        false => parse(None).map_err(|_| import_error(path, "its PuTTY key is damaged")),
    };
    pair(path, key?.key_data())
}

fn unsupported_algorithm_error(path: &Path, algorithm: &str) -> Failure {
    let failure = match algorithm {
        "ssh-dss" => unsupported_key_error(path, "a DSA key (ssh-dss)"),
        other => unsupported_key_error(path, &format!("a key for {other}")),
    };
    match algorithm.starts_with("sk-") {
        true => {
            failure.hint("the private key is stored in a FIDO security key, and cannot be exported from it.")
        }
        false => failure,
    }
}

fn curve(curve: EcdsaCurve) -> Curve {
    match curve {
        EcdsaCurve::NistP256 => Curve::P256,
        EcdsaCurve::NistP384 => Curve::P384,
        EcdsaCurve::NistP521 => Curve::P521,
    }
}

fn number(number: &Mpint) -> Vec<u8> {
    number.as_bytes().iter().copied().skip_while(|byte| *byte == 0).collect()
}

fn pair(path: &Path, pair: &KeypairData) -> Result<KeyFileContent, Failure> {
    let key = match pair {
        KeypairData::Ed25519(pair) => {
            PrivateKey::Edwards(Edwards::Ed25519, Secret::from(&pair.private.to_bytes()[..]))
        }
        KeypairData::Ecdsa(pair) => {
            let scalar = Secret::from(pair.private_key_bytes());
            PrivateKey::Ec(curve(pair.curve()), scalar, Some(pair.public_key_bytes().to_vec()))
        }
        KeypairData::Rsa(pair) => {
            let public =
                RsaPublic { modulus: number(pair.public().n()), public_exponent: number(pair.public().e()) };
            let exponent = Secret::from(number(pair.private().d()));
            let whole = rsa::PrivateKey::complete(&public, &exponent);
            PrivateKey::Rsa(
                whole.map_err(|_| import_error(path, "the components of its RSA key are inconsistent"))?,
            )
        }
        other => {
            let algorithm = other.algorithm().map(|algorithm| algorithm.to_string());
            return Err(unsupported_algorithm_error(
                path,
                algorithm.as_deref().unwrap_or("an unknown algorithm"),
            ));
        }
    };
    Ok(KeyFileContent::Private(key))
}

/// Parses the public keys in a `.pub` file, an `authorized_keys` file or an RFC 4716 file. Returns `None` if there are
/// none.
pub(crate) fn parse_public_keys(path: &Path, text: &str) -> Option<Result<Vec<KeyFileContent>, Failure>> {
    let lines: Vec<_> = text.lines().map(str::trim).collect();
    if lines.first()?.starts_with("---- BEGIN SSH2 PUBLIC KEY") {
        return Some(
            parse_rfc_4716(&lines)
                .ok_or_else(|| match text.contains("---- END") {
                    true => import_error(path, "its key is damaged"),
                    false => truncated_file_error(path, "its SSH key has no END line"),
                })
                .and_then(|key| convert_public_key(path, &key).map(|kind| vec![kind])),
        );
    }
    let keys: Vec<_> = lines.into_iter().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    let keys: Option<Vec<_>> = keys.into_iter().map(strip_authorized_keys_options).collect();
    let read = |line| {
        let key = ssh_key::PublicKey::from_openssh(line).map_err(|_| diagnose_public_key(path, line))?;
        convert_public_key(path, &key)
    };
    Some(keys.filter(|keys| !keys.is_empty())?.into_iter().map(read).collect())
}

/// Strips the leading options from a line of `authorized_keys` (sshd(8)). Relies on the base64 of every key starting
/// with `AAAA`.
fn strip_authorized_keys_options(line: &str) -> Option<&str> {
    let is_key = |key: &str| ["ssh-", "ecdsa-", "sk-"].iter().any(|start| key.starts_with(start));
    let kind = line.find(" AAAA").and_then(|end| line[..end].rfind([' ', '\t'])).map_or(0, |space| space + 1);
    [line, &line[kind..]].into_iter().find(|key| is_key(key))
}

/// Parses an RFC 4716 public key: the base64 after the headers. A header that ends with a backslash continues on the
/// next line.
fn parse_rfc_4716(lines: &[&str]) -> Option<ssh_key::PublicKey> {
    let (mut text, mut is_continuation) = (String::new(), false);
    for line in lines.iter().skip(1).take_while(|line| !line.starts_with("----")) {
        let is_header = is_continuation || line.contains(':');
        is_continuation = is_header && line.ends_with('\\');
        if !is_header {
            text += line;
        }
    }
    let bytes = STANDARD.decode(text).ok()?;
    ssh_key::PublicKey::from_bytes(&bytes).ok()
}

fn convert_public_key(path: &Path, key: &ssh_key::PublicKey) -> Result<KeyFileContent, Failure> {
    match key.key_data() {
        KeyData::Ed25519(key) => Ok(pkcs8::ed25519_public_info(&key.0)),
        KeyData::Ecdsa(key) => Ok(pkcs8::ec_public_info(curve(key.curve()), key.as_sec1_bytes())),
        KeyData::Rsa(key) => Ok(pkcs8::rsa_public_info(&RsaPublic {
            modulus: number(key.n()),
            public_exponent: number(key.e()),
        })),
        other => Err(unsupported_algorithm_error(path, other.algorithm().as_ref())),
    }
    .map(KeyFileContent::Public)
}
