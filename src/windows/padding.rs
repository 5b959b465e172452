//! Maps CNG padding schemes to PKCS#11 mechanisms and their parameters.

use crate::Result;
use crate::algorithm::CngAlgorithm;
use cryptoki_sys::{CKM_ECDSA, CKM_RSA_PKCS, CKM_RSA_PKCS_OAEP, CKM_RSA_PKCS_PSS, CKM_RSA_X_509};
use strongroom_crypto::Hash;
use strongroom_model::mechanism::Params;
use windows_sys::Win32::Foundation::{NTE_BAD_FLAGS, NTE_INVALID_PARAMETER, NTE_NOT_SUPPORTED};

pub(crate) enum Padding {
    /// The caller passed no padding info. For RSA signatures this means PKCS#1 v1.5 with the hash inferred from the
    /// digest length. Microsoft's signtool relies on that default.
    Unspecified,
    None,
    /// `NCRYPT_NO_PADDING_FLAG`: raw RSA on data that the caller has padded.
    Raw,
    /// PKCS#1 v1.5. Without a hash, the data is signed without a DigestInfo, as TLS 1.0 and Java require.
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

/// The mechanism, parameters and input of one cryptographic operation on the token.
pub(crate) struct TokenOperation {
    pub mechanism: u64,
    pub parameters: Params,
    pub data: Vec<u8>,
}

impl TokenOperation {
    fn without_params(mechanism: u64, data: Vec<u8>) -> Result<TokenOperation> {
        Ok(TokenOperation { mechanism, parameters: Params::None, data })
    }
}

impl Padding {
    /// Returns the operation that signs `digest`, or verifies a signature over it.
    pub(crate) fn signature_operation(
        self,
        algorithm: &CngAlgorithm,
        digest: Vec<u8>,
    ) -> Result<TokenOperation> {
        let with_digest_info = |hash: Hash| {
            TokenOperation::without_params(CKM_RSA_PKCS, [hash.digest_info_prefix(), &digest].concat())
        };
        match self {
            _ if digest.is_empty() => Err(NTE_INVALID_PARAMETER),
            Padding::Oaep { .. } => Err(NTE_BAD_FLAGS),
            Padding::Pss { .. } if !algorithm.is_rsa() => Err(NTE_BAD_FLAGS),
            _ if !algorithm.is_rsa() => TokenOperation::without_params(CKM_ECDSA, digest),
            Padding::None | Padding::Raw => Err(NTE_BAD_FLAGS),
            Padding::Unspecified => with_digest_info(hash_by_length(digest.len())?),
            Padding::Pkcs1 { hash: Some(name) } => with_digest_info(hash_for_digest(&name, &digest)?),
            Padding::Pkcs1 { hash: None } => TokenOperation::without_params(CKM_RSA_PKCS, digest),
            Padding::Pss { hash, salt } => {
                let hash = hash_for_digest(&hash, &digest)?;
                let parameters = Params::Pss { hash, mgf: hash, salt_length: salt as usize };
                Ok(TokenOperation { mechanism: CKM_RSA_PKCS_PSS, parameters, data: digest })
            }
        }
    }

    /// Returns the operation that encrypts or decrypts `data`.
    pub(crate) fn cipher_operation(self, algorithm: &CngAlgorithm, data: Vec<u8>) -> Result<TokenOperation> {
        match self {
            _ if !algorithm.is_rsa() => Err(NTE_NOT_SUPPORTED),
            Padding::Unspecified | Padding::Pkcs1 { .. } => {
                TokenOperation::without_params(CKM_RSA_PKCS, data)
            }
            Padding::Raw => TokenOperation::without_params(CKM_RSA_X_509, data),
            Padding::Oaep { hash, label } => {
                let hash = hash_by_name(&hash)?;
                let parameters = Params::Oaep { hash, mgf: hash, label };
                Ok(TokenOperation { mechanism: CKM_RSA_PKCS_OAEP, parameters, data })
            }
            Padding::None | Padding::Pss { .. } => Err(NTE_BAD_FLAGS),
        }
    }
}
