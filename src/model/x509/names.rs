//! Parses and formats X.509 distinguished names and host names. [`parse_subject`] accepts everything that
//! [`format_rfc4514`] writes.

use crate::ber::{SET, with_minimal_lengths};
use der::asn1::Any;
use der::oid::ObjectIdentifier;
use der::{Decode, Encode, Tag, Tagged};
use std::net::IpAddr;
use std::str::FromStr;
use strongroom_base::format::hex;
use strongroom_base::text::needs_escape;
use strongroom_crypto::der::{DerReader, OID};
use x509_cert::attr::AttributeTypeAndValue;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::name::{Name, RdnSequence, RelativeDistinguishedName};

const COMMON_NAME_OID: &str = "2.5.4.3";
const COUNTRY_OID: &str = "2.5.4.6";
const DOMAIN_COMPONENT_OID: &str = "0.9.2342.19200300.100.1.25";
const ORGANIZATION_OID: &str = "2.5.4.10";
const ORGANIZATIONAL_UNIT_OID: &str = "2.5.4.11";

/// Attribute types that are printed by name: those of RFC 4514 §3, and others that CAs commonly use. If an OID has
/// several names, all are accepted as input and the first is used for output.
const ATTRIBUTE_TYPES: &[(&str, &str)] = &[
    ("CN", COMMON_NAME_OID),
    ("SN", "2.5.4.4"),
    ("serialNumber", "2.5.4.5"),
    ("C", COUNTRY_OID),
    ("L", "2.5.4.7"),
    ("ST", "2.5.4.8"),
    ("STREET", "2.5.4.9"),
    ("O", ORGANIZATION_OID),
    ("OU", ORGANIZATIONAL_UNIT_OID),
    ("title", "2.5.4.12"),
    ("description", "2.5.4.13"),
    ("businessCategory", "2.5.4.15"),
    ("postalCode", "2.5.4.17"),
    ("name", "2.5.4.41"),
    ("givenName", "2.5.4.42"),
    ("initials", "2.5.4.43"),
    ("generationQualifier", "2.5.4.44"),
    ("dnQualifier", "2.5.4.46"),
    ("pseudonym", "2.5.4.65"),
    ("organizationIdentifier", "2.5.4.97"),
    ("UID", "0.9.2342.19200300.100.1.1"),
    ("DC", DOMAIN_COMPONENT_OID),
    ("emailAddress", "1.2.840.113549.1.9.1"),
    ("E", "1.2.840.113549.1.9.1"),
    ("jurisdictionL", "1.3.6.1.4.1.311.60.2.1.1"),
    ("jurisdictionST", "1.3.6.1.4.1.311.60.2.1.2"),
    ("jurisdictionC", "1.3.6.1.4.1.311.60.2.1.3"),
];

/// Formats the DER of a distinguished name as an RFC 4514 string, with the last RDN first. Unknown attribute types and
/// non-text values are written in hex (§2.4). A name that cannot be parsed is written entirely in hex.
pub fn format_rfc4514(der: &[u8]) -> String {
    let minimal = with_minimal_lengths(der);
    let text = || {
        let (mut sequence, mut rdns) = (DerReader::new(&minimal).sequence()?, Vec::new());
        while !sequence.is_empty() {
            let (mut set, mut attributes) = (DerReader::new(sequence.take(SET)?), Vec::new());
            while !set.is_empty() {
                let mut attribute = set.sequence()?;
                let oid = ObjectIdentifier::from_bytes(attribute.take(OID)?).ok()?;
                attributes.push(format_attribute(&oid.to_string(), attribute.rest()));
            }
            rdns.push(attributes.join("+"));
        }
        rdns.reverse();
        Some(rdns.join(","))
    };
    text().unwrap_or_else(|| format!("#{}", hex(der)))
}

/// Formats a parsed distinguished name with [`format_rfc4514`]. Names that differ only in their ASN.1 string types give
/// the same text, so the result can be used to compare names.
pub fn format_name(name: &Name) -> String {
    format_rfc4514(&name.to_der().unwrap_or_default())
}

/// Formats one `TYPE=value`. `value` is DER.
fn format_attribute(oid: &str, value: &[u8]) -> String {
    let name = ATTRIBUTE_TYPES.iter().find(|(_, known)| *known == oid).map(|(name, _)| *name);
    let as_text = name.zip(decode_string(value)).and_then(|(name, text)| {
        // Write the attribute type by name if `parse_attribute` accepts the result, otherwise as a dotted OID. The OID
        // form skips the length checks, so even an overlong common name can be parsed back.
        let forms = [name, oid].map(|kind| format!("{kind}={}", escape_attribute_value(&text)));
        let fits = |parsed: AttributeTypeAndValue| text.is_ascii() || parsed.value.tag() == Tag::Utf8String;
        forms.into_iter().find(|form| parse_attribute(form).is_ok_and(fits))
    });
    as_text.unwrap_or_else(|| format!("{oid}=#{}", hex(value)))
}

/// Decodes a DER-encoded ASN.1 string to text.
fn decode_string(der: &[u8]) -> Option<String> {
    let value = Any::from_der(der).ok()?;
    let (bytes, utf8) = (value.value(), String::from_utf8(value.value().to_vec()).ok());
    match value.tag() {
        Tag::Utf8String | Tag::PrintableString | Tag::Ia5String | Tag::VisibleString | Tag::NumericString => {
            utf8
        }
        // In practice a TeletexString holds UTF-8 or Latin-1.
        Tag::TeletexString => utf8.or_else(|| Some(bytes.iter().copied().map(char::from).collect())),
        Tag::BmpString => {
            let (units, []) = bytes.as_chunks() else { return None };
            char::decode_utf16(units.iter().copied().map(u16::from_be_bytes)).collect::<Result<_, _>>().ok()
        }
        _ => None,
    }
}

/// Escapes a value (RFC 4514 §2.4). Invisible and control characters are written in hex.
fn escape_attribute_value(value: &str) -> String {
    let mut text = String::new();
    for (at, c) in value.char_indices() {
        match c {
            '"' | '+' | ',' | ';' | '<' | '>' | '\\' => text.extend(['\\', c]),
            '#' | ' ' if at == 0 => text.extend(['\\', c]),
            // A trailing space is also written in hex. The escape `\ ` would lose its space if the line were trimmed.
            _ if needs_escape(c) || (c.is_whitespace() && at + c.len_utf8() == value.len()) => {
                text.extend(c.to_string().bytes().map(|byte| format!("\\{byte:02X}")));
            }
            _ => text.push(c),
        }
    }
    text
}

/// Returns the first CN attribute of a distinguished name, if there is one.
pub fn common_name(name: &Name) -> Option<String> {
    let attribute = name.iter().find(|attribute| attribute.oid.to_string() == COMMON_NAME_OID)?;
    decode_string(&attribute.value.to_der().ok()?)
}

/// Builds the default subject of a CSR for a host: `CN=HOST,OU=LABEL`, where LABEL is the key's label. The label goes
/// into the OU because CAs require the CN to be a host name. [`extract_label_from_subject`] reads it back when the
/// certificate is imported.
pub fn build_host_subject(host: &str, label: Option<&str>) -> Result<Name, String> {
    let common_name =
        (host.len() <= MAX_COMMON_NAME_LENGTH).then(|| format!("CN={}", escape_attribute_value(host)));
    let unit =
        label.filter(|label| *label != host).map(|label| format!("OU={}", escape_attribute_value(label)));
    let parts: Vec<_> = [common_name, unit].into_iter().flatten().collect();
    if parts.is_empty() { Ok(Name::default()) } else { parse_subject(&parts.join(",")) }
}

/// Extracts the key's label from a DER-encoded subject. Returns `None` unless the subject has a default form:
/// `CN=LABEL`, or the form that [`build_host_subject`] builds.
pub fn extract_label_from_subject(subject: &[u8]) -> Option<String> {
    let name = Name::from_der(subject).ok()?;
    let types: Vec<_> = name.iter().map(|attribute| attribute.oid.to_string()).collect();
    let forms: [&[&str]; 3] =
        [&[ORGANIZATIONAL_UNIT_OID, COMMON_NAME_OID], &[ORGANIZATIONAL_UNIT_OID], &[COMMON_NAME_OID]];
    let first = name.iter().next().filter(|_| forms.iter().any(|form| types == *form))?;
    decode_string(&first.value.to_der().ok()?)
}

/// A subject alternative name as text.
pub fn format_alternative_name(name: &GeneralName) -> String {
    match name {
        GeneralName::DnsName(text)
        | GeneralName::Rfc822Name(text)
        | GeneralName::UniformResourceIdentifier(text) => text.to_string(),
        GeneralName::IpAddress(address) => format_address(address.as_bytes()),
        GeneralName::DirectoryName(name) => format_name(name),
        GeneralName::RegisteredId(oid) => oid.to_string(),
        GeneralName::OtherName(other) => {
            let value = other.value.to_der().unwrap_or_default();
            format!(
                "{}={}",
                other.type_id,
                decode_string(&value).unwrap_or_else(|| format!("#{}", hex(&value)))
            )
        }
        GeneralName::EdiPartyName(_) => format!("#{}", hex(&name.to_der().unwrap_or_default())),
    }
}

/// Formats an IPv4 or IPv6 address. Input of any other length is formatted as hex.
pub(crate) fn format_address(bytes: &[u8]) -> String {
    match (<[u8; 4]>::try_from(bytes), <[u8; 16]>::try_from(bytes)) {
        (Ok(four), _) => IpAddr::from(four).to_string(),
        (_, Ok(sixteen)) => IpAddr::from(sixteen).to_string(),
        _ => hex(bytes),
    }
}

/// Parses a name in RFC 4514 or `openssl req -subj` form. Text without `=` is a common name.
pub fn parse_subject(text: &str) -> Result<Name, String> {
    let text = match text.strip_prefix('/') {
        Some(parts) => convert_openssl_slash_form(parts)?,
        None if !text.contains('=') => format!("CN={}", text.chars().map(escape_char).collect::<String>()),
        None => text.to_owned(),
    };
    let repeated = |_| "an attribute is repeated within one part of the name (RDN)".to_owned();
    let mut sequence = RdnSequence::default();
    for rdn in parts(&text, ',').iter().rev() {
        let attributes: Result<Vec<_>, _> =
            parts(rdn, '+').iter().map(|part| parse_attribute(part)).collect();
        sequence.push(RelativeDistinguishedName::try_from(attributes?).map_err(repeated)?);
    }
    let name = sequence.to_der().and_then(|der| Name::from_der(&der));
    name.map_err(|_| "write a name like CN=www.example.org,O=Example".into())
}

/// Escapes a character if it is special in RFC 4514.
fn escape_char(c: char) -> String {
    match c {
        ',' | '+' | '"' | '\\' | '<' | '>' | ';' | '#' | '=' => format!("\\{c}"),
        _ => c.to_string(),
    }
}

/// Converts a distinguished name from OpenSSL's `/TYPE=value/…` form to RFC 4514. `rest` is the text after the first
/// slash. A backslash escapes the next character. A `+` separates two attributes only if `TYPE=` follows it, so `CN=C++
/// team` needs no escapes.
fn convert_openssl_slash_form(mut rest: &str) -> Result<String, String> {
    let is_attribute = |text: &str| {
        text.split_once('=').is_some_and(|(kind, _)| parse_attribute(&format!("{kind}=XX")).is_ok())
    };
    let (mut rdns, mut rdn) = (Vec::new(), String::new());
    loop {
        rest = rest.trim_start_matches('/');
        let part = rest.split('/').next().unwrap_or_default();
        let kind = match part.split_once('=') {
            Some((kind, _)) => kind,
            None if part.is_empty() => break,
            None => return Err(format!("{part:?} is not TYPE=value; write a slash in a value as \\/")),
        };
        rdn += &format!("{kind}=");
        let mut value = rest[kind.len() + 1..].chars();
        loop {
            match value.next() {
                None | Some('/') => break rdns.push(std::mem::take(&mut rdn)),
                Some('+') if is_attribute(value.as_str()) => break rdn.push('+'),
                Some('\\') => match value.next().ok_or("the name ends with a backslash")? {
                    ' ' => rdn += "\\20",
                    c => rdn += &escape_char(c),
                },
                Some(c) => rdn += &escape_char(c),
            }
        }
        rest = value.as_str();
    }
    rdns.reverse();
    Ok(rdns.join(","))
}

/// Splits a name at unescaped separators and trims the parts. A backslash escapes the next character.
fn parts(text: &str, separator: char) -> Vec<String> {
    let (mut parts, mut escaped) = (vec![String::new()], false);
    // The length of the current part without trailing spaces.
    let mut length = 0;
    for c in text.chars() {
        let last = parts.len() - 1;
        if c == separator && !escaped {
            parts[last].truncate(length);
            (length, escaped) = (0, false);
            parts.push(String::new());
            continue;
        }
        if c != ' ' || escaped || !parts[last].is_empty() {
            parts[last].push(c);
        }
        if c != ' ' || escaped {
            length = parts[last].len();
        }
        escaped = c == '\\' && !escaped;
    }
    if let Some(last) = parts.last_mut() {
        last.truncate(length);
    }
    parts
}

/// The maximum length of a common name, in characters (RFC 5280 §A.1).
pub const MAX_COMMON_NAME_LENGTH: usize = 64;

/// Parses and checks one `TYPE=value`.
fn parse_attribute(part: &str) -> Result<AttributeTypeAndValue, String> {
    let unreadable = || format!("{part:?} cannot be read; write it like CN=www.example.org or O=Example");
    let (kind, value) = part.split_once('=').ok_or_else(unreadable)?;
    // OpenSSL 3.0 prints `CN = name`. A value that begins with a space has that escaped.
    let (kind, value) = (kind.trim_end_matches(' '), value.trim_start_matches(' '));
    let oid = ATTRIBUTE_TYPES.iter().find(|(name, _)| name.eq_ignore_ascii_case(kind)).map(|(_, oid)| *oid);
    let parsed = AttributeTypeAndValue::from_str(&format!("{}={value}", oid.unwrap_or(kind)));
    let parsed = parsed.map_err(|_| unreadable())?;
    let text = String::from_utf8_lossy(parsed.value.value());
    match oid {
        _ if value.is_empty() => Err(format!("{part} has no value")),
        Some(COUNTRY_OID) if text.len() != 2 => {
            Err("C must be a country code of two letters, such as C=DE".into())
        }
        Some(COMMON_NAME_OID) if text.chars().count() > MAX_COMMON_NAME_LENGTH => {
            Err(format!("CN is limited to {MAX_COMMON_NAME_LENGTH} characters; use --host for longer names"))
        }
        _ => Ok(parsed),
    }
}

/// Returns each attribute whose value contains another `TYPE=`, as happens when the separators of two notations are mixed.
pub fn find_merged_attributes(name: &Name) -> Vec<String> {
    let ends_with_type = |text: &str| {
        let word = text.trim_end().rsplit(|c: char| !c.is_ascii_alphanumeric()).next().unwrap_or_default();
        ATTRIBUTE_TYPES.iter().any(|(name, _)| name.eq_ignore_ascii_case(word))
    };
    let describe = |attribute: &AttributeTypeAndValue| {
        let der = attribute.value.to_der().ok()?;
        let value = decode_string(&der)?;
        let is_merged = value.match_indices('=').any(|(at, _)| ends_with_type(&value[..at]));
        is_merged.then(|| format_attribute(&attribute.oid.to_string(), &der))
    };
    name.iter().filter_map(describe).collect()
}

/// Returns whether a country, organisation or domain is encoded after the common name. That results from reading a name
/// in OpenSSL's order as RFC 4514, whose order is the opposite.
pub fn is_reversed(name: &Name) -> bool {
    let types = name.iter_rdn().filter_map(|rdn| Some(rdn.iter().next()?.oid.to_string()));
    let mut later = types.skip_while(|oid| oid != COMMON_NAME_OID);
    later.any(|oid| [COUNTRY_OID, ORGANIZATION_OID, DOMAIN_COMPONENT_OID].contains(&oid.as_str()))
}

/// Returns whether a host's last label is a number (RFC 1123 §2.1), although the host is no IP address.
pub fn is_mistyped_address(host: &str) -> bool {
    let last = host.rsplit('.').next().unwrap_or_default();
    !last.is_empty() && last.bytes().all(|byte| byte.is_ascii_digit()) && IpAddr::from_str(host).is_err()
}

/// Validates a DNS name or IP address. A wildcard must be the entire leftmost label (RFC 9525 §6.3).
pub fn validate_host(text: &str) -> Result<String, String> {
    let is_part = |part: &str| {
        !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'))
    };
    // A name in a certificate has no final dot.
    let text = text.trim().strip_suffix('.').unwrap_or(text.trim());
    let plain = text.strip_prefix("*.").unwrap_or(text);
    if is_mistyped_address(text) {
        Err("this is no IP address, and a DNS name cannot end with a number".into())
    } else if text.is_ascii() && (plain.split('.').all(is_part) || IpAddr::from_str(text).is_ok()) {
        Ok(text.to_owned())
    } else if text.is_ascii() {
        Err("expected a host such as www.example.org, *.example.org or 192.0.2.7".into())
    } else {
        Err("write non-ASCII names in Punycode, as xn--…".into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subject_accepts_common_notations() {
        for (text, name) in [
            ("CN=a, O=b", "CN=a,O=b"),
            ("/O=b/CN=a", "CN=a,O=b"),
            ("www.example.org", "CN=www.example.org"),
            ("C=DE+O=Example,CN=a", "C=DE+O=Example,CN=a"),
            (r"O=Foo\, CN=a", r"O=Foo\, CN=a"),
            (r"O=Foo\ ,CN=a", r"O=Foo\ ,CN=a"),
        ] {
            assert_eq!(parse_subject(text), Ok(Name::from_str(name).unwrap()), "{text}");
        }
        let long = "n".repeat(MAX_COMMON_NAME_LENGTH);
        assert!(parse_subject(&long).is_ok());
        for wrong in ["", "CN=", "C=Germany", "O=Example+C=Germany", "CN=a,foo=b", "CN=a,,O=b", &(long + "n")]
        {
            assert!(parse_subject(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn wildcard_must_be_entire_leftmost_label() {
        for good in
            ["localhost", "www.example.org", "*.example.org", "192.0.2.7", "2001:db8::1", "_a.example"]
        {
            assert!(validate_host(good).is_ok(), "{good}");
        }
        for wrong in
            ["*", "f*o.example", "www.*.example", "*.*.example", "*.192.0.2.7:1", "a..b", "", "*.", "ü"]
        {
            assert!(validate_host(wrong).is_err(), "{wrong}");
        }
    }
}
