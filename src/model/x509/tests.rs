//! Tests the certificate parser with generated certificates that break the rules of DER or of RFC 5280.

use super::*;

const COMMON_NAME_OID: &[u8] = &[0x55, 4, 3];
const ORGANIZATION_OID: &[u8] = &[0x55, 4, 10];
const UTF8_STRING: u8 = 0x0c;
const PRINTABLE_STRING: u8 = 0x13;
const TELETEX_STRING: u8 = 0x14;
const UNIVERSAL_STRING: u8 = 0x1c;

/// Encodes an ASN.1 element. Contents of 128 bytes or more always get a two-byte length, deliberately violating DER's
/// minimal-length rule.
fn encode(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let contents = parts.concat();
    let length = match u16::try_from(contents.len()).unwrap().to_be_bytes() {
        [0, short @ ..0x80] => vec![short],
        [high, low] => vec![0x82, high, low],
    };
    [&[tag], &length[..], &contents].concat()
}

fn attribute(oid: &[u8], tag: u8, value: &[u8]) -> Vec<u8> {
    encode(SEQUENCE, &[&encode(OID, &[oid]), &encode(tag, &[value])])
}

fn common_name(tag: u8, value: &[u8]) -> Vec<u8> {
    encode(SEQUENCE, &[&encode(SET, &[&attribute(COMMON_NAME_OID, tag, value)])])
}

/// Encodes an extension with `critical` set explicitly to its default, which DER forbids.
fn extension(oid: ObjectIdentifier, value: &[u8]) -> Vec<u8> {
    encode(SEQUENCE, &[&encode(OID, &[oid.as_bytes()]), &[BOOLEAN, 1, 0], &encode(OCTET_STRING, &[value])])
}

/// The encoded fields of a test certificate.
struct TestFields {
    version: Vec<u8>,
    serial_number: Vec<u8>,
    not_before: Vec<u8>,
    subject: Vec<u8>,
    /// The encoded TBSCertificate fields that follow the public key: unique IDs and extensions.
    tail: Vec<u8>,
}

impl Default for TestFields {
    fn default() -> TestFields {
        TestFields {
            version: vec![VERSION, 3, INTEGER, 1, 2],
            serial_number: vec![1],
            not_before: encode(UTC_TIME, &[b"200101000000Z"]),
            subject: common_name(UTF8_STRING, b"test"),
            tail: Vec::new(),
        }
    }
}

impl TestFields {
    fn encode(&self) -> Vec<u8> {
        let ed25519 = encode(SEQUENCE, &[&[OID, 3, 0x2b, 0x65, 0x70]]);
        let validity =
            encode(SEQUENCE, &[&self.not_before, &encode(GENERALIZED_TIME, &[b"99991231235959Z"])]);
        let key = encode(SEQUENCE, &[&ed25519, &encode(BIT_STRING, &[&[0], &[7; 32]])]);
        let (serial, name) = (encode(INTEGER, &[&self.serial_number]), &self.subject);
        let body =
            encode(SEQUENCE, &[&self.version, &serial, &ed25519, name, &validity, name, &key, &self.tail]);
        encode(SEQUENCE, &[&body, &ed25519, &encode(BIT_STRING, &[&[0], &[9; 64]])])
    }

    fn parse(&self) -> Certificate {
        Certificate::parse(&self.encode()).unwrap()
    }
}

fn certificate_with_subject(subject: Vec<u8>) -> Certificate {
    TestFields { subject, ..TestFields::default() }.parse()
}

fn certificate_with_extensions(extensions: &[&[u8]]) -> Certificate {
    let tail = encode(EXTENSIONS, &[&encode(SEQUENCE, extensions)]);
    TestFields { tail, ..TestFields::default() }.parse()
}

#[test]
fn version_and_unique_ids_are_optional() {
    let unique_ids = vec![ISSUER_UNIQUE_ID, 2, 0, 1, SUBJECT_UNIQUE_ID, 2, 0, 2];
    for (version, tail) in [(vec![], vec![]), (vec![VERSION, 3, INTEGER, 1, 0], unique_ids)] {
        let certificate = TestFields { version, tail, ..TestFields::default() }.parse();
        assert_eq!(certificate.public_key_bits, [7; 32]);
        assert_eq!(certificate.signature_algorithm, "1.3.101.112");
        assert_eq!((certificate.not_before, certificate.not_after), (1_577_836_800, 253_402_300_799));
    }
}

#[test]
fn any_serial_number_is_accepted() {
    let long = ["ab"; 40].join(":");
    for (bytes, text) in
        [(&[0][..], "00"), (&[0xff, 1], "ff:01"), (&[0, 0, 1], "00:00:01"), (&[0xab; 40], &long)]
    {
        let certificate = TestFields { serial_number: bytes.to_vec(), ..TestFields::default() }.parse();
        assert_eq!(certificate.format_serial_number(), text);
    }
}

#[test]
fn times_outside_the_rfc_5280_profile_are_parsed() {
    for (tag, text, seconds) in [
        (UTC_TIME, "500101000000Z", Some(-631_152_000)),
        (UTC_TIME, "691231235959Z", Some(-1)),
        (UTC_TIME, "491231235959Z", Some(2_524_607_999)),
        (UTC_TIME, "2001010000Z", Some(1_577_836_800)),
        (UTC_TIME, "200101013000+0130", Some(1_577_836_800)),
        (UTC_TIME, "191231223000-0130", Some(1_577_836_800)),
        (GENERALIZED_TIME, "20200101000000Z", Some(1_577_836_800)),
        (GENERALIZED_TIME, "20200101000000.5Z", Some(1_577_836_800)),
        (GENERALIZED_TIME, "00010101000000Z", Some(-62_135_596_800)),
        (GENERALIZED_TIME, "19000229000000Z", None),
        (GENERALIZED_TIME, "20200101000000", None),
        (UTC_TIME, "201301000000Z", None),
        (UTC_TIME, "20010100000000Z", None),
        (UTC_TIME, "200101000000Z00", None),
        (UTC_TIME, "2001010000éZ", None),
        (OCTET_STRING, "200101000000Z", None),
    ] {
        let der =
            TestFields { not_before: encode(tag, &[text.as_bytes()]), ..TestFields::default() }.encode();
        assert_eq!(Certificate::parse(&der).map(|certificate| certificate.not_before), seconds, "{text}");
    }
}

#[test]
fn names_keep_their_original_encoding() {
    let unsorted =
        [attribute(ORGANIZATION_OID, UTF8_STRING, b"Example"), attribute(COMMON_NAME_OID, UTF8_STRING, b"a")];
    for (subject, text) in [
        (common_name(PRINTABLE_STRING, b"*_@"), Some("*_@")),
        (common_name(TELETEX_STRING, b"M\xfcller"), None),
        (common_name(BMP_STRING, b"\0a"), None),
        (common_name(UNIVERSAL_STRING, b"\0\0\0a"), None),
        (encode(SEQUENCE, &[&encode(SET, &[&unsorted[0], &unsorted[1]])]), Some("a")),
    ] {
        let certificate = certificate_with_subject(subject.clone());
        assert_eq!((&certificate.subject, &certificate.issuer), (&subject, &subject));
        assert_eq!(certificate.common_names().collect::<Vec<_>>(), [text]);
    }
}

#[test]
fn subjects_are_compared_without_their_string_types() {
    let named = |tag, value: &[u8]| certificate_with_subject(common_name(tag, value));
    for (tag, value) in [(PRINTABLE_STRING, &b"ab"[..]), (TELETEX_STRING, b"ab"), (BMP_STRING, b"\0a\0b")] {
        assert!(named(UTF8_STRING, b"ab").has_same_subject(&named(tag, value)));
        assert!(!named(UTF8_STRING, b"aB").has_same_subject(&named(tag, value)));
    }
    assert!(!named(TELETEX_STRING, b"M\xfcller").has_same_subject(&named(TELETEX_STRING, b"M\xf6ller")));
}

#[test]
fn malformed_or_repeated_extension_does_not_affect_the_others() {
    let ca = extension(BasicConstraints::OID, &[SEQUENCE, 7, BOOLEAN, 1, 0xff, INTEGER, 2, 1, 0]);
    let usage = extension(KeyUsage::OID, &[BIT_STRING, 3, 7, 0x04, 0x80]);
    let certificate =
        certificate_with_extensions(&[&extension(SubjectAltName::OID, &[SEQUENCE, 9]), &ca, &usage]);
    assert!(certificate.is_ca() && certificate.format_alternative_names().is_empty());
    assert!(certificate.decode_extension::<SubjectAltName>().is_err());
    assert!(certificate.has_key_usage(KeyUsages::KeyCertSign));
    assert!(certificate.has_key_usage(KeyUsages::DecipherOnly));
    assert!(!certificate.has_key_usage(KeyUsages::DigitalSignature));
    assert!(
        certificate_with_extensions(&[&extension(BasicConstraints::OID, &[SEQUENCE, 3, BOOLEAN, 1, 1])])
            .is_ca()
    );
    let repeated = certificate_with_extensions(&[&ca, &ca, &usage]);
    assert!(!repeated.is_ca() && repeated.has_key_usage(KeyUsages::KeyCertSign));
    assert!(
        !certificate_with_extensions(&[&extension(BasicConstraints::OID, &[SEQUENCE, 3, BOOLEAN, 1, 0])])
            .is_ca()
    );
}

#[test]
fn alternative_names_of_every_kind_are_formatted() {
    let names: [(u8, &[u8], &str); 8] = [
        (0xa0, &[OID, 2, 0x2a, 3, 0xa0, 0], "OtherName(1.2.3, [...])"),
        (0x81, b"a@example.org", "a@example.org"),
        (0x82, "bücher.example".as_bytes(), "bücher.example"),
        (0x82, &[0xff, 0], "Invalid(tag=2, data=ff:00)"),
        (0xa4, &common_name(UTF8_STRING, b"a"), "CN=a"),
        (0x86, b"https://example.org", "https://example.org"),
        (0x87, &[192, 0, 2, 7], "192.0.2.7"),
        (0x88, &[0x88, 0x37, 1], "RegisteredID(2.999.1)"),
    ];
    let encoded = names.map(|(tag, contents, _)| encode(tag, &[contents])).concat();
    let certificate =
        certificate_with_extensions(&[&extension(SubjectAltName::OID, &encode(SEQUENCE, &[&encoded]))]);
    assert_eq!(certificate.format_alternative_names(), names.map(|(.., text)| text));
    assert_eq!(certificate.dns_names().collect::<Vec<_>>(), ["bücher.example"]);
}

#[test]
fn extended_key_usages_may_be_uuids() {
    let (uuid, short) = (encode(OID, &[&[0x69, 0x83], &[0xff; 17], &[0x7f]]), encode(OID, &[&[0x2a, 3]]));
    let usages = extension(ExtendedKeyUsage::OID, &encode(SEQUENCE, &[&uuid, &short, &uuid]));
    assert_eq!(
        certificate_with_extensions(&[&usages]).extended_key_usages(),
        [&format!("2.25.{}", u128::MAX), "1.2.3"]
    );
}

#[test]
fn truncated_input_is_rejected_and_trailing_data_is_split_off() {
    let der = TestFields::default().encode();
    assert!((0..der.len()).all(|length| Certificate::parse_prefix(&der[..length]).is_none()));
    let padded = [&der[..], &[0, 0]].concat();
    assert!(Certificate::parse(&padded).is_none());
    assert_eq!(Certificate::parse_prefix(&padded).unwrap().der, der);
}

#[test]
fn every_form_of_length_gives_the_same_dates_and_key() {
    fn encode_loosely(element: Element<'_>, is_indefinite: bool) -> Vec<u8> {
        let children = element.children().map(|all| {
            all.into_iter().flat_map(|child| encode_loosely(child, is_indefinite)).collect::<Vec<_>>()
        });
        let contents = children.as_deref().unwrap_or(element.contents);
        match children.is_some() && is_indefinite {
            true => [&[element.tag, 0x80], contents, &[0, 0]].concat(),
            false => [&[element.tag, 0x84][..], &(contents.len() as u32).to_be_bytes(), contents].concat(),
        }
    }
    let plain = TestFields::default().parse();
    for is_indefinite in [false, true] {
        let ber = encode_loosely(ElementReader(&plain.der).take_any().unwrap(), is_indefinite);
        assert_eq!(validity_period(&ber), Some([plain.not_before, plain.not_after]));
        assert_eq!(Certificate::parse(&ber).unwrap().public_key_info, plain.public_key_info);
    }
}

#[test]
fn unreadable_basic_constraints_may_be_those_of_a_ca() {
    let verdict = |value: &[u8]| {
        let list = encode(SEQUENCE, &[&extension(BasicConstraints::OID, value)]);
        may_be_ca(&TestFields { tail: encode(EXTENSIONS, &[&list]), ..TestFields::default() }.encode())
    };
    assert!(!may_be_ca(&TestFields::default().encode()));
    for leaf in [&[SEQUENCE, 0][..], &[SEQUENCE, 3, BOOLEAN, 1, 0], &[SEQUENCE, 3, INTEGER, 1, 0]] {
        assert!(!verdict(leaf), "{leaf:x?}");
    }
    for other in [
        &[SEQUENCE, 3, BOOLEAN, 1, 1][..],
        &[SEQUENCE, 6, INTEGER, 1, 0, BOOLEAN, 1, 0xff],
        &[SEQUENCE, 2, BOOLEAN, 1],
        &[SET, 3, BOOLEAN, 1, 0xff],
        &[],
    ] {
        assert!(verdict(other), "{other:x?}");
    }
}
