//! Parses X.509 certificates (RFC 5280 §4.1).
//!
//! Certificates in use break many rules of DER and of RFC 5280, and a token has to store them anyway. So
//! [`Certificate::parse`] checks only the overall structure, and keeps names, the key and extensions in their original
//! encoding. It accepts any serial number, dates before 1970, every string type, unsorted sets, explicit default values and
//! lengths that are indefinite or not minimal. An extension is decoded when it is requested, and an error in it
//! affects nothing else.

pub mod names;
#[cfg(test)]
mod tests;

use crate::ber::{self, Element, SET};
use der::asn1::OctetString;
use der::oid::db::rfc4519::COMMON_NAME;
use der::oid::{AssociatedOid, ObjectIdentifier};
use der::{DateTime, DecodeOwned, ErrorKind};
use names::{format_address, format_rfc4514};
use strongroom_base::format::hex;
use strongroom_crypto::der::{GENERALIZED_TIME, INTEGER, OCTET_STRING, OID, SEQUENCE, UTC_TIME};
use x509_cert::ext::Extension;
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage, KeyUsage, KeyUsages, SubjectAltName};

const BOOLEAN: u8 = 0x01;
const BIT_STRING: u8 = 0x03;
const BMP_STRING: u8 = 0x1e;
/// The tags of UTF8String, NumericString, PrintableString and IA5String, whose contents are valid UTF-8.
const UTF8_COMPATIBLE_STRINGS: [u8; 4] = [0x0c, 0x12, 0x13, 0x16];

// The context-specific tags of a TBSCertificate.
const VERSION: u8 = 0xa0;
const ISSUER_UNIQUE_ID: u8 = 0x81;
const SUBJECT_UNIQUE_ID: u8 = 0x82;
const EXTENSIONS: u8 = 0xa3;

/// A certificate's fields up to its public key. Reading them copies nothing, and succeeds even if the dates or the later
/// fields are malformed.
pub struct CertificateHead<'a> {
    pub serial_number: Element<'a>,
    /// The encoded Name of the issuer.
    pub issuer: &'a [u8],
    /// The encoded Name of the subject.
    pub subject: &'a [u8],
    whole: &'a [u8],
    validity: &'a [u8],
    algorithm: &'a [u8],
    public_key_info: Element<'a>,
    /// The rest of the TBSCertificate.
    later_fields: &'a [u8],
    /// The signature's algorithm and value.
    signature: &'a [u8],
}

impl<'a> CertificateHead<'a> {
    /// Reads the certificate at the start of `bytes`. Returns `None` if they do not have the structure of one.
    pub fn parse(bytes: &'a [u8]) -> Option<CertificateHead<'a>> {
        let whole = ElementReader(bytes).take(SEQUENCE)?;
        let mut signed = ElementReader(whole.contents);
        let mut fields = signed.enter(SEQUENCE)?;
        if let Some(mut version) = fields.enter(VERSION) {
            version.take(INTEGER)?;
        }
        Some(CertificateHead {
            serial_number: fields.take(INTEGER)?,
            algorithm: fields.take(SEQUENCE)?.whole,
            issuer: fields.take(SEQUENCE)?.whole,
            validity: fields.take(SEQUENCE)?.contents,
            subject: fields.take(SEQUENCE)?.whole,
            public_key_info: fields.take(SEQUENCE)?,
            later_fields: fields.0,
            signature: signed.0,
            whole: whole.whole,
        })
    }

    /// Returns notBefore and notAfter in Unix seconds, or `None` if either cannot be read.
    pub fn validity_period(&self) -> Option<[i64; 2]> {
        let mut times = ElementReader(self.validity);
        Some([parse_time(times.take_any()?)?, parse_time(times.take_any()?)?])
    }

    /// Returns the SubjectPublicKeyInfo in DER, so that it equals the key's own.
    pub fn public_key_info(&self) -> Vec<u8> {
        ber::with_minimal_lengths(self.public_key_info.whole)
    }
}

/// Returns a certificate's notBefore and notAfter in Unix seconds, or `None` if they cannot be read.
pub fn validity_period(certificate: &[u8]) -> Option<[i64; 2]> {
    CertificateHead::parse(certificate)?.validity_period()
}

/// Returns whether this is a CA's certificate, or a certificate that is too malformed to tell.
pub fn may_be_ca(certificate: &[u8]) -> bool {
    match Certificate::parse_prefix(certificate) {
        Some(parsed) => match parsed.find_extension(BasicConstraints::OID) {
            Ok(None) => false,
            Ok(Some(constraints)) => !is_end_entity(&constraints.value),
            Err(_) => true,
        },
        None => CertificateHead::parse(certificate).is_some(),
    }
}

/// Returns whether a basicConstraints value is readable, and its `cA` is absent or false.
fn is_end_entity(constraints: &[u8]) -> bool {
    let fields = ElementReader(constraints).take(SEQUENCE).and_then(|sequence| sequence.children());
    let is_harmless =
        |field: &Element<'_>| matches!((field.tag, field.contents), (BOOLEAN, [0]) | (INTEGER, _));
    fields.is_some_and(|fields| fields.iter().all(is_harmless))
}

/// Returns whether this has the structure of a certificate, but dates that cannot be read.
pub fn has_unreadable_dates(certificate: &[u8]) -> bool {
    CertificateHead::parse(certificate).is_some_and(|head| head.validity_period().is_none())
}

/// A parsed certificate. Its signature is not verified.
#[derive(Clone)]
pub struct Certificate {
    /// The encoding of the whole certificate, without any data that followed it.
    pub der: Vec<u8>,
    /// The encoded Name of the issuer.
    pub issuer: Vec<u8>,
    /// The encoded Name of the subject.
    pub subject: Vec<u8>,
    /// The start of the validity period, in Unix seconds. Negative before 1970.
    pub not_before: i64,
    /// The end of the validity period, in Unix seconds. Negative before 1970.
    pub not_after: i64,
    /// The encoded SubjectPublicKeyInfo.
    pub public_key_info: Vec<u8>,
    /// The subjectPublicKey bits of the SubjectPublicKeyInfo.
    pub public_key_bits: Vec<u8>,
    /// The OID of the signature algorithm, in dotted form.
    pub signature_algorithm: String,
    serial_number: Vec<u8>,
    extensions: Vec<RawExtension>,
}

/// An extension whose OID and value are not decoded.
#[derive(Clone)]
struct RawExtension {
    oid: Vec<u8>,
    is_critical: bool,
    value: Vec<u8>,
}

impl Certificate {
    /// Parses a certificate. Returns `None` if it is malformed or followed by other data.
    pub fn parse(der: &[u8]) -> Option<Certificate> {
        Certificate::parse_prefix(der).filter(|certificate| certificate.der.len() == der.len())
    }

    /// Parses the certificate at the start of `bytes`, and ignores any data after it.
    pub fn parse_prefix(bytes: &[u8]) -> Option<Certificate> {
        let head = CertificateHead::parse(bytes)?;
        let [not_before, not_after] = head.validity_period()?;
        ElementReader(head.algorithm).algorithm_oid()?;
        let mut signature = ElementReader(head.signature);
        let signature_algorithm = signature.algorithm_oid()?;
        signature.bit_string()?;
        let mut key = ElementReader(head.public_key_info.contents);
        key.algorithm_oid()?;
        let mut fields = ElementReader(head.later_fields);
        fields.take(ISSUER_UNIQUE_ID);
        fields.take(SUBJECT_UNIQUE_ID);
        Some(Certificate {
            der: head.whole.to_vec(),
            issuer: head.issuer.to_vec(),
            subject: head.subject.to_vec(),
            not_before,
            not_after,
            public_key_info: head.public_key_info(),
            public_key_bits: key.bit_string()?.to_vec(),
            signature_algorithm: format_oid(signature_algorithm),
            serial_number: head.serial_number.contents.to_vec(),
            extensions: if fields.0.is_empty() { Vec::new() } else { parse_extensions(fields)? },
        })
    }

    /// Formats the serial number's bytes in hex, separated by colons.
    pub fn format_serial_number(&self) -> String {
        format_hex_with_colons(&self.serial_number)
    }

    /// Returns each CN attribute of the subject. An item is `None` if its ASN.1 string type is not compatible with
    /// UTF-8, such as BMPString.
    pub fn common_names(&self) -> impl Iterator<Item = Option<&str>> {
        let attributes = parse_name(&self.subject).unwrap_or_default().into_iter().flatten();
        attributes.filter(|(oid, _)| *oid == COMMON_NAME.as_bytes()).map(|(_, value)| {
            str::from_utf8(value.contents).ok().filter(|_| UTF8_COMPATIBLE_STRINGS.contains(&value.tag))
        })
    }

    /// Returns whether both certificates have the same subject. String types are ignored, because programs encode the same
    /// name in different ways.
    pub fn has_same_subject(&self, other: &Certificate) -> bool {
        is_same_name(&self.subject, &other.subject)
    }

    /// Returns whether the basic constraints mark this as a CA certificate.
    pub fn is_ca(&self) -> bool {
        let is_true = |flag: &Element<'_>| flag.tag == BOOLEAN && matches!(flag.contents, [1..=0xff]);
        match &self.extension_elements(BasicConstraints::OID)[..] {
            [flag] => is_true(flag),
            [flag, path_length] => is_true(flag) && path_length.tag == INTEGER,
            _ => false,
        }
    }

    /// Returns whether the certificate has a well-formed key usage extension in which this bit is set.
    pub fn has_key_usage(&self, usage: KeyUsages) -> bool {
        let extension = self.find_extension(KeyUsage::OID).ok().flatten();
        let bits = extension.and_then(|extension| ElementReader(&extension.value).bit_string());
        // Reverse the bits of each byte: ASN.1 numbers the key usage bits from the most significant bit, and `KeyUsage`
        // from the least significant.
        let byte = |index| bits.and_then(|bits| bits.get(index)).map_or(0, |byte: &u8| byte.reverse_bits());
        u16::from_le_bytes([byte(0), byte(1)]) & KeyUsage(usage.into()).0.bits() != 0
    }

    /// Returns the OIDs of the extended key usages in dotted form, without duplicates. Empty if the extension is malformed.
    pub fn extended_key_usages(&self) -> Vec<String> {
        let mut usages = Vec::new();
        for element in self.extension_elements(ExtendedKeyUsage::OID) {
            if element.tag != OID {
                return Vec::new();
            }
            let usage = format_oid(element.contents);
            if !usages.contains(&usage) {
                usages.push(usage);
            }
        }
        usages
    }

    /// Formats the subject alternative names. Empty if the extension is malformed.
    pub fn format_alternative_names(&self) -> Vec<String> {
        self.alternative_names().map(|(choice, contents)| format_general_name(choice, contents)).collect()
    }

    /// Returns the DNS names among the subject alternative names.
    pub fn dns_names(&self) -> impl Iterator<Item = &str> {
        let names = self.alternative_names().filter(|(choice, _)| *choice == DNS_NAME);
        names.filter_map(|(_, contents)| str::from_utf8(contents).ok())
    }

    /// Decodes an extension as strict DER. Fails if it is malformed or occurs more than once.
    pub fn decode_extension<T>(&self) -> der::Result<Option<T>>
    where
        T: AssociatedOid + DecodeOwned<Error = der::Error>,
    {
        self.find_extension(T::OID)?.map(|extension| T::from_der(&extension.value)).transpose()
    }

    /// Returns the first extension with this OID unchanged, for use in a new certificate or request.
    pub fn copy_extension(&self, oid: ObjectIdentifier) -> Option<Extension> {
        let extension = self.extensions.iter().find(|extension| extension.oid == oid.as_bytes())?;
        let extn_value = OctetString::new(&*extension.value).ok()?;
        Some(Extension { extn_id: oid, critical: extension.is_critical, extn_value })
    }

    /// Finds an extension. Fails if it occurs more than once, because its meaning is then ambiguous.
    fn find_extension(&self, oid: ObjectIdentifier) -> der::Result<Option<&RawExtension>> {
        let mut found = self.extensions.iter().filter(|extension| extension.oid == oid.as_bytes());
        match (found.next(), found.next()) {
            (first, None) => Ok(first),
            _ => Err(ErrorKind::Failed.into()),
        }
    }

    /// Returns the elements of an extension whose value is a SEQUENCE. Empty if it is absent, repeated or malformed.
    fn extension_elements(&self, oid: ObjectIdentifier) -> Vec<Element<'_>> {
        let extension = self.find_extension(oid).ok().flatten();
        extension.and_then(|found| ElementReader(&found.value).take(SEQUENCE)?.children()).unwrap_or_default()
    }

    /// Returns each subject alternative name as a pair: its GeneralName tag number (such as 2 for dNSName), and its
    /// undecoded contents.
    fn alternative_names(&self) -> impl Iterator<Item = (u8, &[u8])> {
        const CLASS_BITS: u8 = 0xc0;
        const CONTEXT_SPECIFIC: u8 = 0x80;
        const NUMBER_BITS: u8 = 0x1f;
        let mut names = self.extension_elements(SubjectAltName::OID);
        if names.iter().any(|name| name.tag & CLASS_BITS != CONTEXT_SPECIFIC) {
            names.clear();
        }
        names.into_iter().map(|name| (name.tag & NUMBER_BITS, name.contents))
    }
}

/// Reads consecutive elements. Unlike a DER reader, it accepts any tag and any form of length.
struct ElementReader<'a>(&'a [u8]);

impl<'a> ElementReader<'a> {
    fn take_any(&mut self) -> Option<Element<'a>> {
        let (element, rest) = ber::split_first_element(self.0).ok()?;
        self.0 = rest;
        Some(element)
    }

    /// Reads the next element if it has this tag.
    fn take(&mut self, tag: u8) -> Option<Element<'a>> {
        if self.0.first() == Some(&tag) { self.take_any() } else { None }
    }

    /// Reads the next element if it has this tag, and returns a reader for its contents.
    fn enter(&mut self, tag: u8) -> Option<ElementReader<'a>> {
        self.take(tag).map(|element| ElementReader(element.contents))
    }

    /// Reads an AlgorithmIdentifier, and returns the contents of its OID.
    fn algorithm_oid(&mut self) -> Option<&'a [u8]> {
        Some(self.enter(SEQUENCE)?.take(OID)?.contents)
    }

    /// Reads a BIT STRING, and returns its bytes. The unused bits of the last byte must be zero.
    fn bit_string(&mut self) -> Option<&'a [u8]> {
        let (&unused, bytes) = self.take(BIT_STRING)?.contents.split_first()?;
        let is_padded = bytes.last().is_none_or(|last| last.trailing_zeros() >= u32::from(unused));
        (unused < 8 && is_padded).then_some(bytes)
    }
}

/// Parses the `extensions` field, which is the last field of a TBSCertificate. Returns `None` if it is malformed or
/// followed by other data.
fn parse_extensions(mut fields: ElementReader<'_>) -> Option<Vec<RawExtension>> {
    let (mut list, mut extensions) = (fields.enter(EXTENSIONS)?.enter(SEQUENCE)?, Vec::new());
    while !list.0.is_empty() {
        let mut extension = list.enter(SEQUENCE)?;
        extensions.push(RawExtension {
            oid: extension.take(OID)?.contents.to_vec(),
            is_critical: extension.take(BOOLEAN).is_some_and(|flag| flag.contents != [0]),
            value: extension.take(OCTET_STRING)?.contents.to_vec(),
        });
    }
    fields.0.is_empty().then_some(extensions)
}

/// Parses a UTCTime or GeneralizedTime into Unix seconds. Beyond RFC 5280 §4.1.2.5, it accepts times without seconds, with
/// fractions of a second, and with a UTC offset.
fn parse_time(time: Element<'_>) -> Option<i64> {
    /// The Gregorian calendar repeats every 400 years, which have 146,097 days.
    const SECONDS_IN_2000_YEARS: i64 = 5 * 146_097 * 86_400;
    let text = str::from_utf8(time.contents).ok()?;
    let (local, zone) = text.split_at(text.find(['Z', '+', '-'])?);
    let offset = match (zone.split_at(1), parse_digit_pairs(&zone[1..])?.as_slice()) {
        (("Z", ""), _) => 0,
        (("+", _), &[hours, minutes]) => i64::from(hours) * 3600 + i64::from(minutes) * 60,
        (("-", _), &[hours, minutes]) => -(i64::from(hours) * 3600 + i64::from(minutes) * 60),
        _ => return None,
    };
    let (digits, fraction) = local.split_once('.').unwrap_or((local, ""));
    let pairs = parse_digit_pairs(digits).filter(|_| fraction.bytes().all(|byte| byte.is_ascii_digit()))?;
    let (century, year, rest) = match (time.tag, &pairs[..]) {
        (UTC_TIME, [year, rest @ ..]) => (if *year < 50 { 20 } else { 19 }, *year, rest),
        (GENERALIZED_TIME, [century, year, rest @ ..]) => (*century, *year, rest),
        _ => return None,
    };
    let [month, day, hour, minute, second] = match *rest {
        [month, day, hour, minute] => [month, day, hour, minute, 0],
        _ => rest.try_into().ok()?,
    };
    // `DateTime` cannot represent years before 1970. For those, add 2000 years (whole leap-year cycles), convert, and
    // subtract them again.
    let year = u16::from(century) * 100 + u16::from(year);
    let (year, shift) = if year < 1970 { (year + 2000, SECONDS_IN_2000_YEARS) } else { (year, 0) };
    let date = DateTime::new(year, month, day, hour, minute, second).ok()?;
    Some(date.unix_duration().as_secs().cast_signed() - shift - offset)
}

/// Splits a string of decimal digits into two-digit numbers: `"2612"` gives `[26, 12]`. Returns `None` for an odd
/// length or a non-digit.
fn parse_digit_pairs(digits: &str) -> Option<Vec<u8>> {
    let (pairs, []) = digits.as_bytes().as_chunks() else { return None };
    let parse = |pair: &[u8; 2]| {
        pair.iter().all(u8::is_ascii_digit).then(|| (pair[0] - b'0') * 10 + (pair[1] - b'0'))
    };
    pairs.iter().map(parse).collect()
}

/// An attribute of a distinguished name: the contents of its OID, and its value.
type NameAttribute<'a> = (&'a [u8], Element<'a>);

/// Parses a distinguished name into the attributes of each RDN.
fn parse_name(name: &[u8]) -> Option<Vec<Vec<NameAttribute<'_>>>> {
    let (mut sequence, mut rdns) = (ElementReader(name).enter(SEQUENCE)?, Vec::new());
    while !sequence.0.is_empty() {
        let (mut set, mut attributes) = (sequence.enter(SET)?, Vec::new());
        while !set.0.is_empty() {
            let mut attribute = set.enter(SEQUENCE)?;
            attributes.push((attribute.take(OID)?.contents, attribute.take_any()?));
        }
        rdns.push(attributes);
    }
    Some(rdns)
}

/// Compares two encoded names attribute by attribute, ignoring the string types.
fn is_same_name(first: &[u8], second: &[u8]) -> bool {
    let normalize_attribute = |(oid, value): NameAttribute<'_>| {
        let units: Vec<_> = value.contents.as_chunks().0.iter().copied().map(u16::from_be_bytes).collect();
        let text = String::from_utf16(&units).ok().filter(|_| value.tag == BMP_STRING);
        (oid.to_vec(), text.map_or_else(|| value.contents.to_vec(), String::into_bytes))
    };
    let normalize = |name| -> Option<Vec<Vec<_>>> {
        let rdns = parse_name(name)?.into_iter();
        Some(rdns.map(|rdn| rdn.into_iter().map(normalize_attribute).collect()).collect())
    };
    first == second || normalize(first).is_some_and(|first| Some(first) == normalize(second))
}

// The choices of a GeneralName (RFC 5280 §4.2.1.6).
const OTHER_NAME: u8 = 0;
const RFC822_NAME: u8 = 1;
const DNS_NAME: u8 = 2;
const X400_ADDRESS: u8 = 3;
const DIRECTORY_NAME: u8 = 4;
const EDI_PARTY_NAME: u8 = 5;
const URI: u8 = 6;
const IP_ADDRESS: u8 = 7;
const REGISTERED_ID: u8 = 8;

/// Formats a GeneralName, given its tag number and contents. Scripts depend on this text, because it appears in the
/// JSON output of `strongroom certificate show`.
fn format_general_name(choice: u8, contents: &[u8]) -> String {
    let text = match choice {
        OTHER_NAME => ElementReader(contents)
            .take(OID)
            .map(|oid| format!("OtherName({}, [...])", format_oid(oid.contents))),
        RFC822_NAME | DNS_NAME | URI => str::from_utf8(contents).ok().map(str::to_owned),
        X400_ADDRESS => Some("X400Address(<unparsed>)".to_owned()),
        DIRECTORY_NAME => Some(format_rfc4514(contents)),
        EDI_PARTY_NAME => Some("EDIPartyName(<unparsed>)".to_owned()),
        IP_ADDRESS => Some(format_address(contents)),
        REGISTERED_ID => Some(format!("RegisteredID({})", format_oid(contents))),
        _ => None,
    };
    text.unwrap_or_else(|| format!("Invalid(tag={choice}, data={})", format_hex_with_colons(contents)))
}

/// Formats the contents of an OID in dotted form, or in hex if they are malformed. Unlike `ObjectIdentifier`, this supports
/// any length, and arcs of 128 bits such as UUIDs.
fn format_oid(contents: &[u8]) -> String {
    let decode_arc = |bytes: &[u8]| {
        let arc =
            bytes.iter().try_fold(0u128, |arc, byte| Some(arc.checked_mul(128)? | u128::from(byte & 0x7f)));
        arc.filter(|_| bytes.last().is_some_and(|last| *last < 0x80))
    };
    let arcs: Option<Vec<_>> = contents.split_inclusive(|byte| *byte < 0x80).map(decode_arc).collect();
    let Some([combined, rest @ ..]) = arcs.as_deref() else { return format!("#{}", hex(contents)) };
    // The first encoded number combines the OID's first two arcs as 40 * first + second (X.690 §8.19.4).
    let first = (combined / 40).min(2);
    [first, combined - first * 40].iter().chain(rest).map(u128::to_string).collect::<Vec<_>>().join(".")
}

fn format_hex_with_colons(bytes: &[u8]) -> String {
    bytes.chunks(1).map(hex).collect::<Vec<_>>().join(":")
}
