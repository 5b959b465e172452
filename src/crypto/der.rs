//! Single elements of DER (X.690), read and written by the crate `der`. Whole structures of keys are in `pkcs8`.

use super::Secret;
use der::asn1::{AnyRef, UintRef};
use der::{Decode, Encode, Reader as _, SliceReader, Tag};

pub const INTEGER: u8 = 0x02;
pub const OCTET_STRING: u8 = 0x04;
pub const OID: u8 = 0x06;
pub const UTC_TIME: u8 = 0x17;
pub const GENERALIZED_TIME: u8 = 0x18;
pub const SEQUENCE: u8 = 0x30;

/// Encodes one element as tag, length and contents. Returns an empty vector if the contents exceed 256 MiB, which no
/// key does.
pub fn element(tag: u8, contents: &[&[u8]]) -> Vec<u8> {
    let contents = contents.concat();
    let tag = SliceReader::new(&[tag]).and_then(|mut byte| Tag::decode(&mut byte));
    tag.and_then(|tag| AnyRef::new(tag, &contents)?.to_der()).unwrap_or_default()
}

/// Encodes big-endian bytes as a non-negative DER INTEGER.
pub fn integer(bytes: &[u8]) -> Vec<u8> {
    number(bytes).and_then(|number| number.to_der()).unwrap_or_default()
}

/// Converts big-endian bytes to an unsigned integer. An empty slice is zero.
pub(super) fn number(bytes: &[u8]) -> der::Result<UintRef<'_>> {
    UintRef::new(if bytes.is_empty() { &[0] } else { bytes })
}

/// The big-endian bytes of a number without leading zeros.
pub(super) fn uint_to_bytes(number: UintRef<'_>) -> &[u8] {
    let bytes = number.as_bytes();
    if bytes == [0] { &[] } else { bytes }
}

/// Encodes a value that contains secrets into a buffer that is wiped on drop.
pub(super) fn encode_secret(value: &impl Encode) -> der::Result<Secret> {
    let mut bytes = Secret::zeroed(usize::try_from(value.encoded_len()?)?);
    value.encode_to_slice(&mut bytes)?;
    Ok(bytes)
}

/// Reads elements one after the other; every method returns `None` for anything that is not strict DER.
#[derive(Clone, Copy)]
pub struct DerReader<'a>(&'a [u8]);

impl<'a> DerReader<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the bytes that have not been read yet.
    pub fn rest(&self) -> &'a [u8] {
        self.0
    }

    /// The tag of the next element.
    pub fn peek(&self) -> Option<u8> {
        self.0.first().copied()
    }

    /// Consumes the next element and returns its contents. Returns `None` if it does not have this tag.
    pub fn take(&mut self, tag: u8) -> Option<&'a [u8]> {
        AnyRef::from_der(self.take_tlv(tag)?).ok().map(AnyRef::value)
    }

    /// Consumes the next element and returns it whole, with tag and length. Returns `None` if it does not have this
    /// tag.
    pub fn take_tlv(&mut self, tag: u8) -> Option<&'a [u8]> {
        let next = || SliceReader::new(self.0)?.tlv_bytes();
        let whole = next().ok().filter(|whole| whole.first() == Some(&tag))?;
        self.0 = &self.0[whole.len()..];
        Some(whole)
    }

    /// Consumes a non-negative INTEGER, and returns it as big-endian bytes without leading zeros.
    pub fn unsigned(&mut self) -> Option<Secret> {
        let whole = self.take_tlv(INTEGER)?;
        UintRef::from_der(whole).ok().map(|number| Secret::from(uint_to_bytes(number)))
    }

    /// Consumes a SEQUENCE, and returns a reader over its elements.
    pub fn sequence(&mut self) -> Option<DerReader<'a>> {
        self.take(SEQUENCE).map(DerReader)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_round_trip() {
        for length in [0, 1, 127, 128, 255, 256, 70000] {
            let contents = vec![5; length];
            let written = element(OCTET_STRING, &[&contents]);
            let mut reader = DerReader::new(&written);
            assert_eq!(reader.take(OCTET_STRING), Some(&contents[..]));
            assert!(reader.is_empty());
        }
        for number in [&[0x80u8, 1][..], &[1], &[0x7f, 0xff], &[]] {
            assert_eq!(DerReader::new(&integer(number)).unsigned().unwrap()[..], *number);
        }
        assert_eq!(integer(&[0, 0]), [2, 1, 0]);
        assert_eq!(integer(&[]), [2, 1, 0]);
    }

    #[test]
    fn non_der_encodings_are_rejected() {
        for malformed in
            [&[4u8, 0x81, 0x05, 1, 1, 1, 1, 1][..], &[4, 0x80], &[4, 5, 1], &[4], &[4, 0x85, 1, 1, 1, 1, 1]]
        {
            assert_eq!(DerReader::new(malformed).take(OCTET_STRING), None, "{malformed:?}");
        }
        for malformed in [&[2u8, 0][..], &[2, 2, 0, 1], &[2, 1, 0x80]] {
            assert!(DerReader::new(malformed).unsigned().is_none(), "{malformed:?}");
        }
    }
}
