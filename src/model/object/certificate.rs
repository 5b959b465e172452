//! Minimal X.509 parsing, to fill in omitted certificate attributes and to check the validity period.

use super::{Object, Value};
use cryptoki_sys::*;
use std::time::{SystemTime, UNIX_EPOCH};
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Hash;
use strongroom_crypto::der::{GENERALIZED_TIME, INTEGER, OCTET_STRING, OID, Reader, SEQUENCE, UTC_TIME};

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
        return if missing { Err(Error::TemplateIncomplete) } else { Ok(()) };
    }
    let x509 = object.number(CKA_CERTIFICATE_TYPE) == Some(CKC_X_509);
    if let Some(parsed) = parse_attributes(&value).filter(|_| x509) {
        for (kind, bytes) in parsed {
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
}

impl CertificateStatus {
    /// Returns the status at `now`, or `None` if this is not an X.509 certificate.
    pub fn of(der: &[u8], now: SystemTime) -> Option<CertificateStatus> {
        let [begins, ends] = parse_validity_period(der)?;
        Some(match format_generalized_time(now) {
            now if now < begins => CertificateStatus::NotYetValid,
            now if now > ends => CertificateStatus::Expired,
            _ => CertificateStatus::Valid,
        })
    }

    /// Returns the suffix for the label of an expired or not yet valid certificate that is stored alongside a valid
    /// one.
    pub fn label_suffix(self) -> &'static str {
        match self {
            CertificateStatus::NotYetValid => ".upcoming",
            CertificateStatus::Valid => "",
            CertificateStatus::Expired => ".expired",
        }
    }
}

/// Returns a certificate's label without the suffix `.expired` or `.upcoming` ([`CertificateStatus::label_suffix`]).
pub fn strip_validity_suffix(label: &str) -> &str {
    let mut suffixes = [CertificateStatus::NotYetValid, CertificateStatus::Expired]
        .into_iter()
        .map(CertificateStatus::label_suffix);
    suffixes.find_map(|suffix| label.strip_suffix(suffix)).unwrap_or(label)
}

/// Formats a time as YYYYMMDDHHMMSSZ, like [`parse_validity_period`], so that times can be compared as strings.
pub fn format_generalized_time(at: SystemTime) -> Vec<u8> {
    // Clamp the time, because RFC 3339 cannot represent years after 9999, and `humantime` cannot format years before
    // 1970.
    let last = UNIX_EPOCH + std::time::Duration::from_secs(253_402_300_799);
    let text = humantime::format_rfc3339_seconds(at.clamp(UNIX_EPOCH, last)).to_string();
    text.bytes().filter(|byte| byte.is_ascii_digit() || *byte == b'Z').collect()
}

/// Parses YYYYMMDDHHMMSS in UTC as a Unix time, and ignores what follows. Times before 1970 count as 1970.
pub fn parse_generalized_time(digits: &[u8]) -> Option<u64> {
    let text = std::str::from_utf8(digits.get(..14)?).ok().filter(|text| text.is_ascii())?;
    let [year, month, day, hour, minute, second] =
        [0..4, 4..6, 6..8, 8..10, 10..12, 12..14].map(|at| &text[at]);
    let time = humantime::parse_rfc3339(&format!("{year}-{month}-{day}T{hour}:{minute}:{second}Z")).ok();
    let unix_time = time.map(|time| time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs());
    unix_time.or((year < "1970").then_some(0))
}

/// Whether the basic constraints of an X.509 certificate say that it is a CA's (RFC 5280 §4.2.1.9).
pub fn is_ca(der: &[u8]) -> bool {
    const BOOLEAN: u8 = 0x01;
    const EXTENSIONS_TAG: u8 = 0xa3;
    const BASIC_CONSTRAINTS_OID: &[u8] = &[0x55, 0x1d, 0x13];
    let ca_flag = || {
        let mut body = Reader::new(der).sequence()?.sequence()?;
        while let Some(tag) = body.peek().filter(|tag| *tag != EXTENSIONS_TAG) {
            body.take(tag)?;
        }
        let mut extensions = Reader::new(body.take(EXTENSIONS_TAG)?).sequence()?;
        loop {
            let mut extension = extensions.sequence()?;
            if extension.take(OID)? == BASIC_CONSTRAINTS_OID {
                if extension.peek() == Some(BOOLEAN) {
                    extension.take(BOOLEAN)?;
                }
                return Reader::new(extension.take(OCTET_STRING)?).sequence()?.take(BOOLEAN);
            }
        }
    };
    ca_flag().is_some_and(|flag| flag != [0])
}

/// Returns notBefore and notAfter as YYYYMMDDHHMMSSZ, or `None` if this is not an X.509 certificate.
pub fn parse_validity_period(der: &[u8]) -> Option<[Vec<u8>; 2]> {
    let mut body = Reader::new(der).sequence()?.sequence()?;
    if body.peek() == Some(0xa0) {
        body.take(0xa0)?;
    }
    body.take_tlv(INTEGER)?;
    body.take(SEQUENCE)?;
    body.take(SEQUENCE)?;
    let mut times = body.sequence()?;
    let mut next = || match times.peek()? {
        UTC_TIME => {
            let text = times.take(UTC_TIME)?;
            // A two-digit UTCTime year means 1950 to 2049 (RFC 5280 §4.1.2.5.1).
            let century: &[u8] = if text.first()? < &b'5' { b"20" } else { b"19" };
            Some([century, text].concat())
        }
        _ => Some(times.take(GENERALIZED_TIME)?.to_vec()),
    };
    Some([next()?, next()?])
}

/// Parses a DER X.509 certificate (RFC 5280 §4.1), and returns the DER of its serial number, issuer, subject and public
/// key, each with its attribute type.
fn parse_attributes(der: &[u8]) -> Option<[(u64, &[u8]); 4]> {
    let mut certificate = Reader::new(der).sequence()?;
    let mut body = certificate.sequence()?;
    if body.peek() == Some(0xa0) {
        body.take(0xa0)?;
    }
    let serial = body.take_tlv(INTEGER)?;
    body.take(SEQUENCE)?;
    let issuer = body.take_tlv(SEQUENCE)?;
    body.take(SEQUENCE)?;
    let subject = body.take_tlv(SEQUENCE)?;
    let key = body.take_tlv(SEQUENCE)?;
    Some([
        (CKA_SERIAL_NUMBER, serial),
        (CKA_ISSUER, issuer),
        (CKA_SUBJECT, subject),
        (CKA_PUBLIC_KEY_INFO, key),
    ])
}
