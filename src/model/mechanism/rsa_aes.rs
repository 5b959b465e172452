//! CKM_RSA_AES_KEY_WRAP (PKCS#11 3.2 §6.1.18): wraps a key of any size under an RSA key, as is common for importing
//! keys into HSMs and cloud services. A temporary AES key wraps the target key (RFC 5649), and RSA-OAEP encrypts the
//! AES key. The output is the encrypted AES key followed by the wrapped key. The mechanism table entry is in `rsa`.

use super::{Key, Params};
use std::sync::Arc;
use strongroom_base::error::{Code, Error, Result};
use strongroom_crypto::{Hash, Secret, aes};

/// Returns the AES key length in bytes, the OAEP hash, the MGF1 hash and the label.
fn parse_params(params: Params) -> Result<(usize, Hash, Hash, Vec<u8>)> {
    match params {
        Params::RsaAes { key_bits: bits @ (128 | 192 | 256), hash, mgf, label } => {
            Ok((bits / 8, hash, mgf, label))
        }
        _ => Err(Error::MechanismParamInvalid),
    }
}

pub(crate) fn wrap(key: &Arc<Key>, params: Params, plain: &[u8]) -> Result<Secret> {
    let (length, hash, mgf, label) = parse_params(params)?;
    let (public, aes_key) = (key.rsa_public()?, Secret::random(length)?);
    let mut wrapped = vec![0; public.length()];
    public.encrypt_oaep(hash, mgf, &label, &aes_key, &mut wrapped)?;
    wrapped.extend_from_slice(&aes::key_wrap::wrap(&aes_key, true, plain)?);
    Ok(Secret::from(wrapped))
}

/// Unwraps a key. The AES key size in the parameter is ignored, because clients pass arbitrary values and OAEP
/// decryption reveals the real length.
pub(crate) fn unwrap(key: &Arc<Key>, params: Params, wrapped: &[u8]) -> Result<Secret> {
    let (_, hash, mgf, label) = parse_params(params)?;
    let private = key.rsa_private()?;
    let (first, rest) = wrapped
        .split_at_checked(private.length())
        .filter(|(_, rest)| rest.len() >= 16 && rest.len().is_multiple_of(8))
        .ok_or(Error::EncryptedDataLenRange)?;
    // Every decryption failure returns the same error, to avoid an oracle.
    let aes_key = private.decrypt_oaep(hash, mgf, &label, first).map_err(hide_decryption_failure_cause)?;
    if !matches!(aes_key.len(), 16 | 24 | 32) {
        return Err(Error::EncryptedDataInvalid);
    }
    aes::key_wrap::unwrap(&aes_key, true, rest).map_err(hide_decryption_failure_cause)
}

fn hide_decryption_failure_cause(error: Error) -> Error {
    match error.code() {
        Code::DataInvalid | Code::DataLenRange | Code::EncryptedDataLenRange => {
            error.recode(Code::EncryptedDataInvalid)
        }
        _ => error,
    }
}
