//! The two encodings of an ECDSA signature: raw `r || s` (PKCS#11), and DER (almost everything else).

use super::input::InputSource;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use cryptoki_sys::{CKK_EC, CKM_ECDSA};
use strongroom_base::notices::queue_notice;
use strongroom_crypto::der::{DerReader, SEQUENCE, element, integer};
use strongroom_crypto::{Curve, Hash};
use strongroom_model::Purpose;
use strongroom_model::mechanism::Mechanism;
use strongroom_model::mechanism::prehashed::{SignedInput, signed_input};
use strongroom_protocol::admin::report::{Failure, usage};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SignatureFormat {
    Raw,
    Der,
}

/// Returns whether this is an ECDSA mechanism. Only ECDSA signatures have both a raw and a DER encoding.
pub fn is_ecdsa(mechanism: &Mechanism) -> bool {
    mechanism.sign.is_some() && mechanism.keys == [CKK_EC]
}

const DIGEST_ADVICE: &str = "give the file itself, and omit --mechanism. For a large file, run \
    `sha256sum FILE | strongroom crypto sign KEY --digests -`.";

/// The longest digest in hex, with a line ending.
const MAX_DIGEST_TEXT_LENGTH: usize = 130;

/// Checks the input of a mechanism that does not hash it. `CKM_ECDSA` silently truncates its input, so it takes nothing
/// but a digest, and signs no digest that is written as text. The other mechanisms only warn of that.
pub fn check_digest_input(
    mechanism: &Mechanism,
    purpose: Purpose,
    source: &mut InputSource,
) -> Result<(), Failure> {
    if signed_input(mechanism) != Some(SignedInput::Digest)
        || !matches!(purpose, Purpose::Sign | Purpose::Verify)
    {
        return Ok(());
    }
    let truncates = mechanism.id == CKM_ECDSA;
    let length = source.length().unwrap_or(u64::MAX);
    if truncates && !is_digest_length(length) {
        return Err(usage!("CKM_ECDSA takes a hash, and {length} bytes is not a valid hash length.")
            .hint(DIGEST_ADVICE));
    }
    if !source.read_all(MAX_DIGEST_TEXT_LENGTH)?.is_some_and(|input| is_digest_as_text(&input)) {
        return Ok(());
    }
    let problem =
        format!("{} takes a digest's bytes, but the input is a digest in hex or base64", mechanism.name);
    if truncates && purpose == Purpose::Sign {
        return Err(usage!("{problem}; nothing was signed.").hint(DIGEST_ADVICE));
    }
    queue_notice(format!("Warning: {problem}. Its characters were used. The option --digests decodes them."));
    Ok(())
}

fn is_digest_length(length: u64) -> bool {
    Hash::ALL.iter().any(|hash| hash.length() as u64 == length)
}

fn is_digest_as_text(input: &[u8]) -> bool {
    let text = input.trim_ascii();
    let is_hex = text.iter().all(u8::is_ascii_hexdigit) && text.len().is_multiple_of(2);
    let length = if is_hex { text.len() / 2 } else { STANDARD.decode(text).map_or(0, |bytes| bytes.len()) };
    is_digest_length(length as u64)
}

impl SignatureFormat {
    /// Rejects `--signature-format der` unless the mechanism is ECDSA. Other signatures have only one encoding.
    pub fn check_applies_to(self, mechanism: &Mechanism) -> Result<(), Failure> {
        match self == SignatureFormat::Der && !is_ecdsa(mechanism) {
            true => Err(usage!(
                "--signature-format der applies only to ECDSA; {} has only one format.",
                mechanism.name
            )
            .hint("omit --signature-format.")),
            false => Ok(()),
        }
    }
}

/// A signature to verify, in the raw format that the token takes.
pub struct DecodedSignature {
    pub raw: Vec<u8>,
    /// Whether the signature is valid DER, but was taken as raw.
    pub may_be_der: bool,
}

/// Decodes a signature that is in `format`, or else detects its format. An unknown curve counts as the largest, P-521.
pub fn decode(
    supplied: &[u8],
    format: Option<SignatureFormat>,
    mechanism: &Mechanism,
    curve: Option<Curve>,
) -> Result<DecodedSignature, Failure> {
    let as_der = is_ecdsa(mechanism).then(|| from_der(supplied, curve.unwrap_or(Curve::P521))).flatten();
    match (format, as_der) {
        (Some(SignatureFormat::Der), Some(raw)) => Ok(DecodedSignature { raw, may_be_der: false }),
        (Some(SignatureFormat::Der), None) => {
            Err(Failure::new("This is not a DER-encoded ECDSA signature for the key's curve.")
                .hint("omit --signature-format if the signature is in the raw PKCS#11 format."))
        }
        // A raw signature may happen to be valid DER, so a signature with the exact length of a raw one counts as raw.
        (None, Some(raw)) if raw.len() != supplied.len() => Ok(DecodedSignature { raw, may_be_der: false }),
        (_, as_der) => Ok(DecodedSignature { raw: supplied.to_vec(), may_be_der: as_der.is_some() }),
    }
}

/// Converts a raw `r || s` signature to DER (RFC 3279 §2.2.3).
pub fn to_der(raw: &[u8]) -> Vec<u8> {
    let (r, s) = raw.split_at(raw.len() / 2);
    element(SEQUENCE, &[&integer(r), &integer(s)])
}

/// Converts a DER signature to raw `r || s`. Returns `None` if the input is not a SEQUENCE of two integers, or if an
/// integer is too long for the curve.
pub fn from_der(der: &[u8], curve: Curve) -> Option<Vec<u8>> {
    let mut outer = DerReader::new(der);
    let mut inner = outer.sequence()?;
    let numbers = [inner.unsigned()?, inner.unsigned()?];
    if !(inner.is_empty() && outer.is_empty()) {
        return None;
    }
    let mut raw = Vec::new();
    for number in numbers {
        raw.resize(raw.len() + curve.field_length().checked_sub(number.len())?, 0);
        raw.extend_from_slice(&number);
    }
    Some(raw)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raw_and_der_signatures_round_trip() {
        // Leading zeros are stripped, and a zero is prepended if the high bit is set.
        let raw = [&[0; 31][..], &[7], &[0x80; 32]].concat();
        let der = to_der(&raw);
        assert_eq!(der[..5], [0x30, 38, 2, 1, 7]);
        assert_eq!(der[5..9], [2, 33, 0, 0x80]);
        assert_eq!(from_der(&der, Curve::P256), Some(raw.clone()));
        assert_eq!(from_der(&der, Curve::P224), None, "too long for it");
        for wrong in [&der[..der.len() - 1], &raw, &[], &[&der[..], &[0]].concat()] {
            assert_eq!(from_der(wrong, Curve::P256), None);
        }
    }
}
