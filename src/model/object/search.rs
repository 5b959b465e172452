//! Search terms: which attributes are indexed, and whether an object matches a template.

use super::attribute::{CKA_STRONGROOM_SERIES, normalize_big_integer, trim_leading_zeros};
use super::rules::AttributeRules;
use super::{AttributeType, Object, Template, Value};
use cryptoki_sys::*;
use std::borrow::Cow;
use strongroom_crypto::der::{self, DerReader, OCTET_STRING};
use strongroom_crypto::{Curve, Edwards, Montgomery};

/// An indexed attribute's type and value. The token's database stores a keyed hash of each term, and looks objects up
/// by that hash.
pub(crate) type SearchTerm = (AttributeType, Vec<u8>);

/// The attributes that are indexed for C_FindObjects, the most selective first. CKA_UNIQUE_ID needs no index, because
/// it is the database record's ID.
const INDEXED_ATTRIBUTES: &[AttributeType] = &[
    CKA_ID,
    CKA_LABEL,
    CKA_SUBJECT,
    CKA_SERIAL_NUMBER,
    CKA_OBJECT_ID,
    CKA_MODULUS,
    CKA_EC_POINT,
    CKA_STRONGROOM_SERIES,
    CKA_ISSUER,
    CKA_APPLICATION,
    CKA_KEY_TYPE,
    CKA_CLASS,
];

/// Converts an EC point to the form in which keys store it: a DER OCTET STRING. A search template may contain the raw
/// point instead.
fn canonical_point(bytes: &[u8]) -> Cow<'_, [u8]> {
    let mut reader = DerReader::new(bytes);
    let inner = reader.take(OCTET_STRING).filter(|_| reader.is_empty());
    // A leading tag is not enough to recognise DER: a raw uncompressed point also begins with 4, the OCTET STRING tag,
    // and its second byte may look like a length. So the point length is checked too.
    let is_point = |length: usize| {
        Edwards::ALL.iter().any(|curve| curve.length() == length)
            || Montgomery::ALL.iter().any(|curve| curve.length() == length)
            || Curve::ALL.iter().any(|curve| length == 1 + 2 * curve.field_length())
    };
    if inner.is_some_and(|inner| is_point(inner.len())) || !is_point(bytes.len()) {
        Cow::Borrowed(bytes)
    } else {
        Cow::Owned(der::element(OCTET_STRING, &[bytes]))
    }
}

/// Converts the bytes of an attribute to the canonical form in which keys store them.
fn canonicalize_value(kind: AttributeType, bytes: &[u8]) -> Cow<'_, [u8]> {
    if kind == CKA_EC_POINT {
        canonical_point(bytes)
    } else {
        Cow::Borrowed(normalize_big_integer(kind, bytes))
    }
}

fn build_search_term(kind: AttributeType, value: &Value) -> Option<SearchTerm> {
    match value {
        Value::Ulong(number) => Some((kind, number.to_le_bytes().to_vec())),
        Value::Bytes(bytes) if !bytes.is_empty() => {
            Some((kind, canonicalize_value(kind, bytes).into_owned()))
        }
        _ => None,
    }
}

/// Returns the search terms under which an object is indexed.
pub fn index_terms_for_object(object: &Object) -> Vec<SearchTerm> {
    INDEXED_ATTRIBUTES.iter().filter_map(|kind| build_search_term(*kind, object.get(*kind)?)).collect()
}

/// Returns the search terms of a template, the most selective first. The terms only select candidates; [`matches()`]
/// makes the final decision.
pub fn search_terms_for_template(template: &Template) -> Vec<SearchTerm> {
    let in_template = |wanted: &AttributeType| template.iter().find(|(kind, _)| kind == wanted);
    INDEXED_ATTRIBUTES
        .iter()
        .filter_map(|kind| in_template(kind).and_then(|(kind, value)| build_search_term(*kind, value)))
        .collect()
}

/// Returns whether `value` and `wanted` encode the same big integer or EC point, ignoring leading zeros and DER
/// wrapping.
fn encodes_same_value(object: &Object, kind: AttributeType, value: &[u8], wanted: &[u8]) -> bool {
    // CKA_VALUE is a number in Diffie-Hellman and elliptic curve keys, and in no others.
    if kind == CKA_VALUE && matches!(object.key_type(), Some(CKK_DH | CKK_EC)) {
        return trim_leading_zeros(value) == trim_leading_zeros(wanted);
    }
    canonicalize_value(kind, value) == canonicalize_value(kind, wanted)
}

/// Whether the object has every attribute of the template with the same value. An attribute that may not be
/// revealed (sensitive) never matches.
pub fn matches(object: &Object, template: &Template) -> bool {
    let Ok(rows) = AttributeRules::of(object) else { return template.is_empty() };
    template.iter().all(|(kind, wanted)| {
        let Ok(value) = rows.read_borrowed(object, *kind) else { return false };
        match (value.bytes(), wanted.bytes()) {
            (Some(value), Some(wanted)) => {
                value == wanted || encodes_same_value(object, *kind, value, wanted)
            }
            _ => *value == *wanted,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn template_matches_by_value_and_default() {
        let object = Object::new(vec![
            (CKA_CLASS, Value::Ulong(CKO_DATA)),
            (CKA_LABEL, Value::Bytes(b"name".to_vec())),
            (CKA_VALUE, Value::Bytes(b"text".to_vec())),
        ]);
        let matching = |kind, value| matches(&object, &vec![(kind, value)]);
        assert!(matches(&object, &vec![]));
        assert!(matching(CKA_LABEL, Value::Bytes(b"name".to_vec())));
        assert!(matching(CKA_VALUE, Value::Secret(b"text"[..].into())));
        assert!(matching(CKA_TOKEN, Value::Bool(false)));
        assert!(matching(CKA_APPLICATION, Value::Bytes(vec![])));
        assert!(!matching(CKA_LABEL, Value::Bytes(b"nam".to_vec())));
        assert!(!matching(CKA_MODULUS, Value::Bytes(vec![])));
        assert_eq!(index_terms_for_object(&object).len(), 2);
        let search = vec![(CKA_CLASS, Value::Ulong(CKO_DATA)), (CKA_LABEL, Value::Bytes(b"name".to_vec()))];
        assert_eq!(search_terms_for_template(&search)[0].0, CKA_LABEL);
        assert!(search_terms_for_template(&vec![(CKA_LABEL, Value::Bytes(vec![]))]).is_empty());
    }

    #[test]
    fn modulus_matches_despite_leading_zeros() {
        let key = Object::new(vec![
            (CKA_CLASS, Value::Ulong(CKO_PUBLIC_KEY)),
            (CKA_KEY_TYPE, Value::Ulong(CKK_RSA)),
            (CKA_MODULUS, Value::Bytes(vec![0xc3, 1])),
            (CKA_ID, Value::Bytes(vec![0, 1])),
        ]);
        let search = |kind, bytes: &[u8]| vec![(kind, Value::Bytes(bytes.to_vec()))];
        assert!(matches(&key, &search(CKA_MODULUS, &[0, 0xc3, 1])));
        assert!(
            index_terms_for_object(&key)
                .contains(&search_terms_for_template(&search(CKA_MODULUS, &[0, 0xc3, 1]))[0])
        );
        assert!(!matches(&key, &search(CKA_MODULUS, &[1, 0xc3, 1])));
        assert!(!matches(&key, &search(CKA_ID, &[1])), "an ID is not");
    }

    #[test]
    fn ec_point_matches_raw_and_der() {
        // The last point starts like a 63-byte OCTET STRING, but is a raw P-256 point.
        for raw in [
            vec![7; 32],
            vec![7; 57],
            vec![7; 56],
            [&[4][..], &[7; 96]].concat(),
            [&[4, 63][..], &[7; 63]].concat(),
        ] {
            let canonical = der::element(OCTET_STRING, &[&raw]);
            let key = Object::new(vec![
                (CKA_CLASS, Value::Ulong(CKO_PUBLIC_KEY)),
                (CKA_KEY_TYPE, Value::Ulong(CKK_EC)),
                (CKA_EC_POINT, Value::Bytes(canonical.clone())),
            ]);
            for wanted in [&raw, &canonical] {
                let search = vec![(CKA_EC_POINT, Value::Bytes(wanted.clone()))];
                assert!(matches(&key, &search), "{wanted:?}");
                assert!(
                    index_terms_for_object(&key).contains(&search_terms_for_template(&search)[0]),
                    "{wanted:?}"
                );
            }
            let other = vec![(CKA_EC_POINT, Value::Bytes(vec![8; raw.len()]))];
            assert!(!matches(&key, &other));
        }
    }

    #[test]
    fn search_does_not_leak_sensitive_values() {
        let key = |sensitive| {
            Object::new(vec![
                (CKA_CLASS, Value::Ulong(CKO_SECRET_KEY)),
                (CKA_KEY_TYPE, Value::Ulong(CKK_AES)),
                (CKA_VALUE, Value::Secret([7; 16][..].into())),
                (CKA_EXTRACTABLE, Value::Bool(true)),
                (CKA_SENSITIVE, Value::Bool(sensitive)),
            ])
        };
        let guess = vec![(CKA_VALUE, Value::Secret([7; 16][..].into()))];
        assert!(matches(&key(false), &guess));
        assert!(!matches(&key(true), &guess));
        assert!(search_terms_for_template(&guess).is_empty(), "key material is in no index");
        assert!(index_terms_for_object(&key(false)).iter().all(|(kind, _)| *kind != CKA_VALUE));
    }
}
