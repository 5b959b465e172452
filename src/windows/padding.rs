//! How Windows asks for a signature or a decryption, and which mechanism of the token that is.

use crate::Result;
use crate::algorithm::Algorithm;
use cryptoki_sys::{CKM_ECDSA, CKM_RSA_PKCS, CKM_RSA_PKCS_OAEP, CKM_RSA_PKCS_PSS, CKM_RSA_X_509};
use strongroom_crypto::Hash;
use strongroom_model::mechanism::Params;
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

/// The supported hash algorithms, by their CNG names.
const HASHES: [(&str, Hash); 4] =
    [("SHA1", Hash::Sha1), ("SHA256", Hash::Sha256), ("SHA384", Hash::Sha384), ("SHA512", Hash::Sha512)];

fn hash_by_name(name: &str) -> Result<Hash> {
    let found = HASHES.into_iter().find(|(known, _)| known.eq_ignore_ascii_case(name));
    found.map(|(_, hash)| hash).ok_or(NTE_NOT_SUPPORTED)
}

fn hash_by_length(length: usize) -> Result<Hash> {
    HASHES.into_iter().map(|(_, hash)| hash).find(|hash| hash.length() == length).ok_or(NTE_INVALID_PARAMETER)
}

/// Like [`hash_by_name`], and checks that `digest` has the output length of that hash.
fn hash_for_digest(name: &str, digest: &[u8]) -> Result<Hash> {
    Some(hash_by_name(name)?).filter(|hash| hash.length() == digest.len()).ok_or(NTE_INVALID_PARAMETER)
}

/// What the token is asked to do.
pub struct Work {
    pub mechanism: u64,
    pub parameters: Params,
    pub data: Vec<u8>,
}

impl Work {
    fn plain(mechanism: u64, data: Vec<u8>) -> Result<Work> {
        Ok(Work { mechanism, parameters: Params::None, data })
    }
}

impl Padding {
    /// For a signature over this digest.
    pub fn signature(self, algorithm: &Algorithm, digest: Vec<u8>) -> Result<Work> {
        let with_info = |hash: Hash| Work::plain(CKM_RSA_PKCS, [hash.digest_info_prefix(), &digest].concat());
        match self {
            _ if digest.is_empty() => Err(NTE_INVALID_PARAMETER),
            Padding::Oaep { .. } => Err(NTE_BAD_FLAGS),
            Padding::Pss { .. } if !algorithm.is_rsa() => Err(NTE_BAD_FLAGS),
            _ if !algorithm.is_rsa() => Work::plain(CKM_ECDSA, digest),
            Padding::None | Padding::Raw => Err(NTE_BAD_FLAGS),
            Padding::Unnamed => with_info(hash_by_length(digest.len())?),
            Padding::Pkcs1 { hash: Some(name) } => with_info(hash_for_digest(&name, &digest)?),
            Padding::Pkcs1 { hash: None } => Work::plain(CKM_RSA_PKCS, digest),
            Padding::Pss { hash, salt } => {
                let hash = hash_for_digest(&hash, &digest)?;
                let parameters = Params::Pss { hash, mgf: hash, salt_length: salt as usize };
                Ok(Work { mechanism: CKM_RSA_PKCS_PSS, parameters, data: digest })
            }
        }
    }

    /// For an encryption or a decryption of this data.
    pub fn cipher(self, algorithm: &Algorithm, data: Vec<u8>) -> Result<Work> {
        match self {
            _ if !algorithm.is_rsa() => Err(NTE_NOT_SUPPORTED),
            Padding::Unnamed | Padding::Pkcs1 { .. } => Work::plain(CKM_RSA_PKCS, data),
            Padding::Raw => Work::plain(CKM_RSA_X_509, data),
            Padding::Oaep { hash, label } => {
                let hash = hash_by_name(&hash)?;
                let parameters = Params::Oaep { hash, mgf: hash, label };
                Ok(Work { mechanism: CKM_RSA_PKCS_OAEP, parameters, data })
            }
            Padding::None | Padding::Pss { .. } => Err(NTE_BAD_FLAGS),
        }
    }
}
