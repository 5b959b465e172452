//! Parses BER (X.690) and converts it to DER. NSS, Firefox, Thunderbird and Bouncy Castle write PKCS#12 and PKCS#7 with
//! indefinite lengths and constructed strings. Elements that need no conversion are copied byte for byte, so that
//! signatures over them remain valid.

use strongroom_crypto::Secret;
use strongroom_crypto::der::{DerReader, OCTET_STRING, SEQUENCE};
use zeroize::Zeroizing;

const CONSTRUCTED_TAG_BIT: u8 = 0x20;
/// The tag of a constructed OCTET STRING, whose contents are split into segments.
const CONSTRUCTED_OCTET_STRING: u8 = OCTET_STRING | CONSTRUCTED_TAG_BIT;
/// The length byte for an indefinite length: the contents run up to an end-of-contents marker.
const INDEFINITE_LENGTH: u8 = 0x80;
const LONG_TAG_MASK: u8 = 0x1f;
const END_OF_CONTENTS: &[u8] = &[0, 0];
/// The maximum nesting depth that is parsed. Certificates in PKCS#7 reach about 15.
const MAX_NESTING_DEPTH: u8 = 40;

pub const SET: u8 = 0x31;

/// A BER element, with a definite or an indefinite length.
#[derive(Clone, Copy)]
pub struct Element<'a> {
    /// The element's tag. Of a multi-byte tag, only the first byte is kept.
    pub tag: u8,
    pub contents: &'a [u8],
    /// The complete encoding, including the tag, the length and any end-of-contents octets.
    pub whole: &'a [u8],
}

impl<'a> Element<'a> {
    /// Returns the nested elements, or `None` if this element is primitive or its contents are malformed.
    pub fn children(&self) -> Option<Vec<Element<'a>>> {
        parse_all_elements(self.contents).filter(|_| self.tag & CONSTRUCTED_TAG_BIT != 0)
    }

    fn encode_minimally(&self, depth: u8) -> Vec<u8> {
        if depth == 0 || self.tag & LONG_TAG_MASK == LONG_TAG_MASK {
            return self.whole.to_vec();
        }
        let contents = match self.children() {
            Some(children) => children.iter().flat_map(|child| child.encode_minimally(depth - 1)).collect(),
            None => self.contents.to_vec(),
        };
        [encode_header(self.tag, contents.len()), contents].concat()
    }

    fn is_well_formed(&self, depth: u8) -> bool {
        let are_well_formed = |all: Vec<Element<'_>>| all.iter().all(|child| child.is_well_formed(depth - 1));
        self.tag & CONSTRUCTED_TAG_BIT == 0 || depth > 0 && self.children().is_some_and(are_well_formed)
    }
}

/// The reason why a BER element could not be parsed.
pub enum BerError {
    Truncated,
    Invalid,
}

/// Parses the first element, and returns it with the remaining bytes.
pub fn split_first_element(bytes: &[u8]) -> Result<(Element<'_>, &[u8]), BerError> {
    split_with_depth_limit(bytes, MAX_NESTING_DEPTH)
}

fn split_with_depth_limit(bytes: &[u8], depth: u8) -> Result<(Element<'_>, &[u8]), BerError> {
    let (&tag, mut after) = bytes.split_first().ok_or(BerError::Truncated)?;
    if tag & LONG_TAG_MASK == LONG_TAG_MASK {
        after = &after[after.iter().position(|byte| *byte < 0x80).ok_or(BerError::Truncated)? + 1..];
    }
    let (&first, after) = after.split_first().ok_or(BerError::Truncated)?;
    let (contents, rest) = match first {
        INDEFINITE_LENGTH if tag & CONSTRUCTED_TAG_BIT != 0 && depth > 0 => {
            let mut rest = after;
            while !rest.starts_with(END_OF_CONTENTS) {
                rest = split_with_depth_limit(rest, depth - 1)?.1;
            }
            (&after[..after.len() - rest.len()], &rest[END_OF_CONTENTS.len()..])
        }
        INDEFINITE_LENGTH | 0x85.. => return Err(BerError::Invalid),
        _ => split_definite_length(first, after).ok_or(BerError::Truncated)?,
    };
    Ok((Element { tag, contents, whole: &bytes[..bytes.len() - rest.len()] }, rest))
}

/// Parses consecutive elements. Returns `None` unless they cover the whole input.
pub fn parse_all_elements(mut bytes: &[u8]) -> Option<Vec<Element<'_>>> {
    let mut elements = Vec::new();
    while !bytes.is_empty() {
        let (element, rest) = split_first_element(bytes).ok()?;
        elements.push(element);
        bytes = rest;
    }
    Some(elements)
}

/// Checks that the bytes are exactly one SEQUENCE in which all nested lengths are consistent.
pub fn is_well_formed(bytes: &[u8]) -> bool {
    matches!(split_first_element(bytes), Ok((element, [])) if element.tag == SEQUENCE && element.is_well_formed(MAX_NESTING_DEPTH))
}

/// Encodes one element again with the shortest definite lengths. Other input is returned unchanged.
pub fn with_minimal_lengths(ber: &[u8]) -> Vec<u8> {
    match split_first_element(ber) {
        Ok((element, [])) => element.encode_minimally(MAX_NESTING_DEPTH),
        _ => ber.to_vec(),
    }
}

/// Converts one BER element to DER. Input that is not valid BER is returned unchanged.
pub fn to_der(ber: &[u8]) -> Secret {
    // Reserve twice the input size, because DER headers can be longer. Growing the buffer later would leave a copy of
    // the secret in freed memory.
    let mut der = Zeroizing::new(Vec::with_capacity(2 * ber.len()));
    let mut rest = ber;
    match convert_element(&mut rest, &mut der, MAX_NESTING_DEPTH, false) {
        Some(()) if rest.is_empty() => Secret::from(&der[..]),
        _ => Secret::from(ber),
    }
}

/// Consumes one BER element from `rest`, and appends its DER form to `der`. If `is_segment`, the element is a piece of
/// a constructed OCTET STRING, and only its contents are appended. Returns `None` if it is malformed.
fn convert_element(rest: &mut &[u8], der: &mut Vec<u8>, depth: u8, is_segment: bool) -> Option<()> {
    let (whole, start) = (*rest, der.len());
    let [tag, first, after @ ..] = whole else { return None };
    let is_string = matches!(*tag, OCTET_STRING | CONSTRUCTED_OCTET_STRING);
    let deeper = depth.checked_sub(1).filter(|_| tag & CONSTRUCTED_TAG_BIT != 0);
    if is_segment && !is_string {
        return None;
    }
    if *first == INDEFINITE_LENGTH {
        *rest = after;
        convert_elements(rest, der, deeper?, is_string)?;
        *rest = rest.strip_prefix(END_OF_CONTENTS)?;
    } else {
        let (contents, after) = split_definite_length(*first, after)?;
        *rest = after;
        let mut inside = contents;
        let is_read = deeper
            .is_some_and(|depth| convert_elements(&mut inside, der, depth, is_string).is_some())
            && inside.is_empty();
        if *tag == CONSTRUCTED_OCTET_STRING && !is_read {
            return None;
        }
        if *tag != CONSTRUCTED_OCTET_STRING && (!is_read || der[start..] == *contents) {
            der.truncate(start);
            der.extend_from_slice(if is_segment { contents } else { &whole[..whole.len() - after.len()] });
            return Some(());
        }
    }
    if !is_segment {
        let header = encode_header(
            if *tag == CONSTRUCTED_OCTET_STRING { OCTET_STRING } else { *tag },
            der.len() - start,
        );
        der.splice(start..start, header);
    }
    Some(())
}

/// Converts elements up to an end-of-contents marker or the end of the input.
fn convert_elements(rest: &mut &[u8], der: &mut Vec<u8>, depth: u8, are_segments: bool) -> Option<()> {
    while !rest.is_empty() && !rest.starts_with(END_OF_CONTENTS) {
        convert_element(rest, der, depth, are_segments)?;
    }
    Some(())
}

/// Parses a definite length whose first byte is `first`. Returns the element's contents and the remaining bytes.
fn split_definite_length(first: u8, after: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, after) = match usize::from(first) {
        short @ ..0x80 => (short, after),
        long => {
            let (digits, after) = after.split_at_checked(long - 0x80).filter(|_| long <= 0x84)?;
            (digits.iter().fold(0, |length, digit| length << 8 | usize::from(*digit)), after)
        }
    };
    after.split_at_checked(length)
}

fn encode_header(tag: u8, length: usize) -> Vec<u8> {
    match length {
        ..0x80 => vec![tag, length as u8],
        _ => {
            let digits = length.to_be_bytes();
            let digits = &digits[length.leading_zeros() as usize / 8..];
            [&[tag, 0x80 | digits.len() as u8], digits].concat()
        }
    }
}

/// Returns the contents of an OCTET STRING with the implicit tag `[0]`, joining the segments if it is constructed.
pub fn read_implicit_octet_string(mut from: DerReader<'_>) -> Option<Vec<u8>> {
    if let Some(whole) = from.take(0x80) {
        return Some(whole.to_vec());
    }
    let (mut pieces, mut whole) = (DerReader::new(from.take(0x80 | CONSTRUCTED_TAG_BIT)?), Vec::new());
    while !pieces.is_empty() {
        whole.extend_from_slice(pieces.take(OCTET_STRING)?);
    }
    Some(whole)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indefinite_lengths_and_constructed_strings_convert_to_der() {
        for (ber, der) in [
            (&[0x30, 0x80, 2, 1, 5, 0, 0][..], &[0x30, 3, 2, 1, 5][..]),
            (&[0x30, 0x80, 0x30, 0x80, 0, 0, 0, 0], &[0x30, 2, 0x30, 0]),
            (&[0x24, 0x80, 4, 1, 7, 4, 2, 8, 9, 0, 0], &[4, 3, 7, 8, 9]),
            (&[0x24, 7, 4, 1, 7, 4, 2, 8, 9], &[4, 3, 7, 8, 9]),
            (&[0x24, 0], &[4, 0]),
            (&[0x30, 8, 0xa0, 0x80, 0x24, 0x80, 0, 0, 0, 0], &[0x30, 4, 0xa0, 2, 4, 0]),
        ] {
            assert_eq!(to_der(ber)[..], *der, "{ber:x?}");
        }
        let long = [&[0x24, 0x80, 4, 0x82, 1, 0][..], &[3; 256], &[4, 1, 3, 0, 0]].concat();
        assert_eq!(to_der(&long)[..], [&[4, 0x82, 1, 1][..], &[3; 257]].concat());
    }

    #[test]
    fn der_and_invalid_ber_are_unchanged() {
        let deep = [0x30, 0x80].repeat(100_000);
        for same in [
            &[0x30, 3, 2, 1, 5][..],
            // A non-minimal length must be preserved, because it can occur in the signed part of a certificate.
            &[0x30, 0x81, 3, 2, 1, 5],
            // The contents of an OCTET STRING must not be converted, even if they look like BER.
            &[4, 4, 0x30, 0x80, 0, 0],
            // Invalid inputs, in order: truncated data, a missing end-of-contents marker, trailing data, a primitive
            // element with an indefinite length, and a huge length.
            &[0x30, 0x80, 2, 1],
            &[0x30, 0x80, 2, 1, 5],
            &[0x30, 0x80, 0, 0, 0],
            &[4, 0x80, 0, 0],
            &[0x30, 0x84, 0xff, 0xff, 0xff, 0xff, 0],
            &[0x30, 0xff],
            &[0x30],
            &[],
            &deep,
        ] {
            assert_eq!(to_der(same)[..], *same, "{:x?}", &same[..same.len().min(9)]);
        }
    }
}
