//! How Windows asks for a signature or a decryption, and which mechanism of the token that is.

use crate::Result;
use crate::algorithm::Algorithm;
use crate::fields::{Variant, Word};
use strongroom_base::codec::Field;
use windows_sys::Win32::Foundation::{NTE_BAD_FLAGS, NTE_INVALID_PARAMETER, NTE_NOT_SUPPORTED};

pub enum Padding {
    /// The caller gave no structure. For RSA that means PKCS#1 v1.5, and signtool leaves the hash to its length.
    Unnamed,
    None,
    /// NCRYPT_NO_PADDING_FLAG: the caller pads.
    Raw,
    /// Without a hash, the data is signed as it is: TLS 1.0 and Java ask for that.
    Pkcs1 {
        hash: Option<String>,
    },
    Pss {
        hash: String,
        salt: u32,
    },
    Oaep {
        hash: String,
        label: Vec<u8>,
    },
}

/// A hash: its name in Windows and at the token, its length, and what stands before it in a DigestInfo (RFC 8017 §9.2).
struct Hash(&'static str, &'static str, usize, &'static [u8]);

static HASHES: [Hash; 4] = [
    Hash("SHA1", "Sha1", 20, b"\x30\x21\x30\x09\x06\x05\x2b\x0e\x03\x02\x1a\x05\x00\x04\x14"),
    Hash(
        "SHA256",
        "Sha256",
        32,
        b"\x30\x31\x30\x0d\x06\x09\x60\x86\x48\x01\x65\x03\x04\x02\x01\x05\x00\x04\x20",
    ),
    Hash(
        "SHA384",
        "Sha384",
        48,
        b"\x30\x41\x30\x0d\x06\x09\x60\x86\x48\x01\x65\x03\x04\x02\x02\x05\x00\x04\x30",
    ),
    Hash(
        "SHA512",
        "Sha512",
        64,
        b"\x30\x51\x30\x0d\x06\x09\x60\x86\x48\x01\x65\x03\x04\x02\x03\x05\x00\x04\x40",
    ),
];

impl Hash {
    fn named(name: &str) -> Result<&'static Hash> {
        HASHES.iter().find(|hash| hash.0.eq_ignore_ascii_case(name)).ok_or(NTE_NOT_SUPPORTED)
    }

    /// The same, for a digest that must be one of it.
    fn of(name: &str, digest: &[u8]) -> Result<&'static Hash> {
        Some(Hash::named(name)?).filter(|hash| hash.2 == digest.len()).ok_or(NTE_INVALID_PARAMETER)
    }

    /// Parameters with this hash, also for the mask, and one more field.
    fn parameters(&self, kind: &'static str, name: &'static str, value: impl Field + 'static) -> Variant {
        Variant(
            kind,
            vec![("hash", Box::new(Word(self.1))), ("mgf", Box::new(Word(self.1))), (name, Box::new(value))],
        )
    }
}

/// What the token is asked to do.
pub struct Work {
    pub mechanism: Word,
    pub parameters: Variant,
    pub data: Vec<u8>,
}

impl Work {
    fn plain(mechanism: &'static str, data: Vec<u8>) -> Result<Work> {
        Ok(Work { mechanism: Word(mechanism), parameters: Variant::plain("none"), data })
    }
}

impl Padding {
    /// For a signature over this digest.
    pub fn signature(self, algorithm: &Algorithm, digest: Vec<u8>) -> Result<Work> {
        let with_info = |hash: &Hash| Work::plain("CKM_RSA_PKCS", [hash.3, &digest].concat());
        match self {
            _ if digest.is_empty() => Err(NTE_INVALID_PARAMETER),
            Padding::Oaep { .. } => Err(NTE_BAD_FLAGS),
            Padding::Pss { .. } if !algorithm.is_rsa() => Err(NTE_BAD_FLAGS),
            _ if !algorithm.is_rsa() => Work::plain("CKM_ECDSA", digest),
            Padding::None | Padding::Raw => Err(NTE_BAD_FLAGS),
            Padding::Unnamed => {
                with_info(HASHES.iter().find(|hash| hash.2 == digest.len()).ok_or(NTE_INVALID_PARAMETER)?)
            }
            Padding::Pkcs1 { hash: Some(name) } => with_info(Hash::of(&name, &digest)?),
            Padding::Pkcs1 { hash: None } => Work::plain("CKM_RSA_PKCS", digest),
            Padding::Pss { hash, salt } => {
                let parameters = Hash::of(&hash, &digest)?.parameters("pss", "salt_length", salt);
                Ok(Work { mechanism: Word("CKM_RSA_PKCS_PSS"), parameters, data: digest })
            }
        }
    }

    /// For an encryption or a decryption of this data.
    pub fn cipher(self, algorithm: &Algorithm, data: Vec<u8>) -> Result<Work> {
        match self {
            _ if !algorithm.is_rsa() => Err(NTE_NOT_SUPPORTED),
            Padding::Unnamed | Padding::Pkcs1 { .. } => Work::plain("CKM_RSA_PKCS", data),
            Padding::Raw => Work::plain("CKM_RSA_X_509", data),
            Padding::Oaep { hash, label } => {
                let parameters = Hash::named(&hash)?.parameters("oaep", "label", label);
                Ok(Work { mechanism: Word("CKM_RSA_PKCS_OAEP"), parameters, data })
            }
            Padding::None | Padding::Pss { .. } => Err(NTE_BAD_FLAGS),
        }
    }
}
