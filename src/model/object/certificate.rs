//! Certificate objects: the attributes that follow from their value, and their validity.

use super::{Object, Value};
use crate::x509::{CertificateHead, validity_period};
use cryptoki_sys::*;
use std::time::SystemTime;
use strongroom_base::error::{Error, Result};
use strongroom_base::time::unix_seconds;
use strongroom_crypto::Hash;

/// Fills in a certificate object's omitted attributes from the DER in CKA_VALUE: CKA_SUBJECT, CKA_ISSUER,
/// CKA_SERIAL_NUMBER, CKA_PUBLIC_KEY_INFO and CKA_CHECK_VALUE.
///
/// A check value that the caller set to empty stays empty. If CKA_VALUE is not X.509, only the check value is set. If
/// CKA_VALUE is missing, CKA_URL and both public key hashes are required (PKCS#11 3.2 §4.6.3); otherwise the result is
/// `TemplateIncomplete`.
pub(crate) fn fill_attributes(object: &mut Object) -> Result<()> {
    let value = object.bytes(CKA_VALUE).to_vec();
    if value.is_empty() {
        let instead = [CKA_URL, CKA_HASH_OF_SUBJECT_PUBLIC_KEY, CKA_HASH_OF_ISSUER_PUBLIC_KEY];
        let missing = instead.iter().any(|kind| object.bytes(*kind).is_empty());
        return if missing {
            Err(Error::TemplateIncomplete
                .because("a certificate needs CKA_VALUE, or CKA_URL and both hashes"))
        } else {
            Ok(())
        };
    }
    let x509 = object.number(CKA_CERTIFICATE_TYPE) == Some(CKC_X_509);
    if let Some(head) = CertificateHead::parse(&value).filter(|_| x509) {
        for (kind, bytes) in [
            (CKA_SERIAL_NUMBER, head.serial_number.whole),
            (CKA_ISSUER, head.issuer),
            (CKA_SUBJECT, head.subject),
            (CKA_PUBLIC_KEY_INFO, &head.public_key_info()),
        ] {
            if object.bytes(kind).is_empty() {
                object.set(kind, Value::Bytes(bytes.to_vec()));
            }
        }
    }
    if object.get(CKA_CHECK_VALUE).is_none() {
        object.set(CKA_CHECK_VALUE, Value::Bytes(Hash::Sha1.digest(&value)[..3].to_vec()));
    }
    Ok(())
}

/// The validity status of a certificate at a given time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateStatus {
    NotYetValid,
    Valid,
    Expired,
    /// The value is not an X.509 certificate, or its dates cannot be read.
    Unreadable,
}

impl CertificateStatus {
    /// Returns the status of an encoded certificate at `now`.
    pub fn of(der: &[u8], now: SystemTime) -> CertificateStatus {
        let now = unix_seconds(now).cast_signed();
        match validity_period(der) {
            None => CertificateStatus::Unreadable,
            Some([not_before, _]) if now < not_before => CertificateStatus::NotYetValid,
            Some([_, not_after]) if now > not_after => CertificateStatus::Expired,
            Some(_) => CertificateStatus::Valid,
        }
    }

    /// Returns the suffix for the label of a certificate that is not valid, and is stored alongside a valid one.
    pub fn label_suffix(self) -> &'static str {
        match self {
            CertificateStatus::NotYetValid => ".upcoming",
            CertificateStatus::Valid => "",
            CertificateStatus::Expired => ".expired",
            CertificateStatus::Unreadable => ".unreadable",
        }
    }
}

/// Returns a certificate's label without its [`CertificateStatus::label_suffix`].
pub fn strip_validity_suffix(label: &str) -> &str {
    let mut suffixes =
        [CertificateStatus::NotYetValid, CertificateStatus::Expired, CertificateStatus::Unreadable]
            .into_iter()
            .map(CertificateStatus::label_suffix);
    suffixes.find_map(|suffix| label.strip_suffix(suffix)).unwrap_or(label)
}
