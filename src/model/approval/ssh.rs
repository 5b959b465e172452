//! SSH public keys as approvers' keys, and the verification of what `ssh-keygen -Y sign` signs (OpenSSH's
//! PROTOCOL.sshsig). The command unpacks the signature's envelope, so the token gets only the raw signature.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use std::fmt::{self, Display};
use std::str::FromStr;
use strongroom_base::error::Result;
use strongroom_base::pasted::JoinedWords;
use strongroom_crypto::{Curve, Hash, RsaPublic, ec, ed25519, rsa};

/// The namespace of approvals, for `ssh-keygen -n`. A signature that was made for another purpose approves nothing.
pub const SSH_NAMESPACE: &str = "strongroom-approval";

const MIN_RSA_BITS: usize = 2048;
const MAX_RSA_EXPONENT_LENGTH: usize = 4;
const DAMAGED: &str = "the SSH key is incomplete or damaged";

/// The ECDSA algorithms, with their curves and hashes (RFC 5656 §6.2.1).
const ECDSA: [(&str, Curve, Hash); 3] = [
    ("ecdsa-sha2-nistp256", Curve::P256, Hash::Sha256),
    ("ecdsa-sha2-nistp384", Curve::P384, Hash::Sha384),
    ("ecdsa-sha2-nistp521", Curve::P521, Hash::Sha512),
];

type Parsed<T> = std::result::Result<T, &'static str>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SshKey {
    /// The wire encoding (RFC 4253 §6.6). A key has only one.
    blob: Vec<u8>,
    algorithm: &'static str,
    material: SshMaterial,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum SshMaterial {
    Ed25519(Vec<u8>),
    Ecdsa(Curve, Hash, Vec<u8>),
    Rsa(RsaPublic),
}

impl SshKey {
    pub(super) fn from_blob(blob: &[u8]) -> Parsed<SshKey> {
        let (algorithm, material) = match split_strings(blob).ok_or(DAMAGED)?[..] {
            [b"ssh-ed25519", point] => {
                ed25519::PublicKey::new(point).map_err(|_| DAMAGED)?;
                ("ssh-ed25519", SshMaterial::Ed25519(point.to_vec()))
            }
            [b"ssh-rsa", exponent, modulus] => ("ssh-rsa", parse_rsa(exponent, modulus)?),
            [name, curve, point] => parse_ecdsa(name, curve, point)?,
            _ => return Err(DAMAGED),
        };
        Ok(SshKey { blob: blob.to_vec(), algorithm, material })
    }

    /// Finds the keys in pasted text. An item is `None` if that key is damaged or not supported.
    pub(super) fn find_all(words: &JoinedWords) -> impl Iterator<Item = Option<SshKey>> {
        /// Every key begins with the length of its algorithm's name.
        const BASE64_START: &str = "AAAA";
        const MAX_BASE64_LENGTH: usize = 4096;
        // The names of FIDO2 keys and of certificates end in `@openssh.com`.
        let names = ["ssh-ed25519", "ssh-rsa", "ssh-dss", "opensshcom"]
            .into_iter()
            .chain(ECDSA.iter().map(|row| row.0));
        let starts =
            names.flat_map(|name| words.joined.match_indices(name)).map(|(at, name)| (at + name.len(), name));
        starts.filter(|(start, _)| words.joined[*start..].starts_with(BASE64_START)).map(|(start, name)| {
            // There is no checksum, so the comment on the same line must not complete a truncated key.
            let mut readings =
                words.wrapped_readings(start).take_while(|text| text.len() <= MAX_BASE64_LENGTH);
            let key = readings.find_map(|text| SshKey::from_blob(&STANDARD_NO_PAD.decode(text).ok()?).ok());
            key.filter(|key| key.algorithm == name)
        })
    }

    pub(super) fn blob(&self) -> &[u8] {
        &self.blob
    }

    pub(super) fn algorithm(&self) -> &'static str {
        self.algorithm
    }

    /// The part of the key that determines who can sign: the point, or the modulus.
    pub(super) fn identity(&self) -> &[u8] {
        match &self.material {
            SshMaterial::Ed25519(point) | SshMaterial::Ecdsa(_, _, point) => point,
            SshMaterial::Rsa(key) => &key.modulus,
        }
    }

    pub(super) fn verify(&self, message: &[u8], signature: &[u8]) -> Result<()> {
        let mut signed = b"SSHSIG".to_vec();
        for string in [SSH_NAMESPACE.as_bytes(), b"", b"sha512", &Hash::Sha512.digest(message)] {
            signed.extend((string.len() as u32).to_be_bytes());
            signed.extend(string);
        }
        match &self.material {
            SshMaterial::Ed25519(point) => ed25519::PublicKey::new(point)?.verify(&signed, signature),
            SshMaterial::Ecdsa(curve, hash, point) => {
                ec::PublicKey::new(*curve, point)?.verify(&hash.digest(&signed), signature)
            }
            SshMaterial::Rsa(key) => {
                let digest_info = [Hash::Sha512.digest_info_prefix(), &Hash::Sha512.digest(&signed)].concat();
                rsa::PublicKey::new(key)?.verify_pkcs1(&digest_info, signature)
            }
        }
    }
}

/// The line of a `.pub` file, without a comment.
impl Display for SshKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.algorithm, STANDARD.encode(&self.blob))
    }
}

impl FromStr for SshKey {
    type Err = &'static str;

    fn from_str(line: &str) -> Parsed<SshKey> {
        let mut words = line.split_whitespace();
        let algorithm = words.next().unwrap_or_default();
        if algorithm.starts_with("sk-") {
            return Err("FIDO2 keys are not supported");
        } else if algorithm.ends_with("-cert-v01@openssh.com") {
            return Err("it is an SSH certificate, not a key");
        } else if !["ssh-ed25519", "ssh-rsa"].contains(&algorithm)
            && ECDSA.iter().all(|row| row.0 != algorithm)
        {
            return Err(
                "it is neither an approver's public line nor an Ed25519, ECDSA or RSA key of OpenSSH",
            );
        }
        let blob = words.next().and_then(|text| STANDARD.decode(text).ok()).ok_or(DAMAGED)?;
        Some(SshKey::from_blob(&blob)?).filter(|key| key.algorithm == algorithm).ok_or(DAMAGED)
    }
}

/// Splits a key into its length-prefixed strings (RFC 4251 §5), of which no supported key has more than three.
fn split_strings(mut rest: &[u8]) -> Option<Vec<&[u8]>> {
    let mut strings = Vec::new();
    while !rest.is_empty() && strings.len() < 3 {
        let (length, after) = rest.split_first_chunk()?;
        let (string, after) = after.split_at_checked(u32::from_be_bytes(*length) as usize)?;
        strings.push(string);
        rest = after;
    }
    rest.is_empty().then_some(strings)
}

fn parse_ecdsa(name: &[u8], curve_name: &[u8], point: &[u8]) -> Parsed<(&'static str, SshMaterial)> {
    let (algorithm, curve, hash) = ECDSA.into_iter().find(|row| row.0.as_bytes() == name).ok_or(DAMAGED)?;
    let is_canonical = name.strip_prefix(b"ecdsa-sha2-") == Some(curve_name)
        && point.len() == 1 + 2 * curve.field_length()
        && point.starts_with(&[4]);
    if !is_canonical || ec::PublicKey::new(curve, point).is_err() {
        return Err(DAMAGED);
    }
    Ok((algorithm, SshMaterial::Ecdsa(curve, hash, point.to_vec())))
}

fn parse_rsa(exponent: &[u8], modulus: &[u8]) -> Parsed<SshMaterial> {
    let magnitude = |mpint: &[u8]| match mpint {
        [0, 0x80..=0xff, ..] => Ok(mpint[1..].to_vec()),
        [1..0x80, ..] => Ok(mpint.to_vec()),
        _ => Err(DAMAGED),
    };
    let key = RsaPublic { modulus: magnitude(modulus)?, public_exponent: magnitude(exponent)? };
    if key.modulus.len() * 8 - (key.modulus[0].leading_zeros() as usize) < MIN_RSA_BITS {
        return Err("an RSA key needs at least 2048 bits");
    } else if key.public_exponent.len() > MAX_RSA_EXPONENT_LENGTH || rsa::PublicKey::new(&key).is_err() {
        return Err("the RSA key is invalid, or has more than 8192 bits");
    }
    Ok(SshMaterial::Rsa(key))
}
