//! Diagnoses why DER or BER input could not be imported: it is truncated, corrupt, or well-formed but unsupported. The
//! parsers call this module after they have failed. It only builds errors, and never accepts a file.

use crate::read::{SUPPORTED_KEYS_ADVICE, import_error};
use crate::unsupported_formats::{
    self, CRL_LABEL, CSR_LABEL, DH_PARAMETERS_LABEL, DSA_PARAMETERS_LABEL, DSA_PRIVATE_KEY_LABEL,
    EC_PARAMETERS_LABEL,
};
use const_oid::ObjectIdentifier;
use const_oid::db::{DB, rfc5911, rfc5912};
use std::path::Path;
use strongroom_base::failure::Failure;
use strongroom_base::hint::hint;
use strongroom_base::path::quoted;
use strongroom_crypto::der::{GENERALIZED_TIME, INTEGER, OCTET_STRING, OID, SEQUENCE, UTC_TIME};
use strongroom_crypto::{Curve, Edwards, Montgomery, Secret, dh, ml_dsa, ml_kem, slh_dsa};
use strongroom_model::ber::{self, BerError, Element};
use strongroom_model::x509::has_unreadable_dates;

const BIT_STRING: u8 = 0x03;
const ENUMERATED: u8 = 0x0a;
const IA5_STRING: u8 = 0x16;
const CONTEXT_TAG_0: u8 = 0xa0;

/// The OID dhKeyAgreement, which identifies a Diffie-Hellman key (PKCS #3).
const DH_KEY_AGREEMENT_OID: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.3.1");
/// The OID of PKCS #5 (RFC 8018 §A.3). Its children numbered up to `LAST_PBES1_OID_ARC` identify the PBES1 ciphers.
const PKCS5_OID: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.5");
const LAST_PBES1_OID_ARC: u32 = 11;
const CERTIFICATE_DEPTH_IN_PKCS7: u8 = 4;
/// The maximum length of `r` or `s` in an ECDSA signature, in bytes (P-521).
const MAX_SIGNATURE_INTEGER_LENGTH: usize = 66;

/// Returns the error for a truncated file. `detail` describes the symptom.
pub(crate) fn truncated_file_error(path: &Path, detail: &str) -> Failure {
    import_error(path, &format!("it is truncated: {detail}"))
        .hint("copy the key file again from its source, completely.")
}

/// Checks that `bytes` hold exactly one complete BER element. Otherwise returns an error that says how the file is
/// damaged.
pub(crate) fn check_single_complete_element(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    match ber::split_first_element(bytes) {
        Ok((_, [])) => Ok(()),
        _ if has_converted_line_ends(bytes) => {
            Err(import_error(path, "it is binary, and was damaged by a conversion to Windows line endings")
                .hint("copy the whole file again, in binary mode."))
        }
        Err(BerError::Truncated) => {
            Err(truncated_file_error(path, &format!("its DER is incomplete after {} bytes", bytes.len())))
        }
        Ok((_, rest)) => Err(import_error(
            path,
            &format!("it is damaged: {} more byte(s) follow the end of its DER", rest.len()),
        )),
        Err(_) => Err(import_error(path, "its DER is damaged")),
    }
}

/// Returns whether binary data looks corrupted by an LF to CRLF conversion: every LF follows a CR, and the data begins
/// with a complete BER element either as it is or with those CRs removed.
fn has_converted_line_ends(bytes: &[u8]) -> bool {
    let is_inserted = |index: usize| bytes[index..].starts_with(b"\r\n");
    let restored: Vec<_> =
        (0..bytes.len()).filter(|index| !is_inserted(*index)).map(|index| bytes[index]).collect();
    let restored = Secret::from(restored);
    let line_feeds = bytes.iter().filter(|byte| **byte == b'\n').count();
    let is_whole = ber::split_first_element(bytes).is_ok() || ber::split_first_element(&restored).is_ok();
    is_whole && line_feeds > 0 && bytes.len() - restored.len() == line_feeds
}

/// Returns the error for DER that no parser accepted. `label` is the label of its PEM block, if any.
pub fn diagnose_rejected_der(path: &Path, der: &[u8], label: Option<&str>) -> Failure {
    if let Err(failure) = check_single_complete_element(path, der) {
        return failure;
    }
    if contains_unreadable_dates(der, CERTIFICATE_DEPTH_IN_PKCS7) {
        return unreadable_dates_error(path);
    }
    let known =
        ber::split_first_element(der).ok().and_then(|(element, _)| diagnose_by_structure(path, element));
    known.unwrap_or_else(|| match label {
        Some(label) => import_error(path, &format!("its {label} is damaged")),
        None if ber::is_well_formed(der) => not_a_key_error(path, "well-formed DER of an unknown structure"),
        None => import_error(path, "its DER is damaged"),
    })
}

/// Returns whether this is a certificate with unreadable dates, or has one nested up to `depth` levels deep.
fn contains_unreadable_dates(der: &[u8], depth: u8) -> bool {
    let children =
        ber::split_first_element(der).ok().filter(|_| depth > 0).and_then(|(element, _)| element.children());
    has_unreadable_dates(der)
        || children.iter().flatten().any(|child| contains_unreadable_dates(child.whole, depth - 1))
}

/// Returns the error for a certificate whose notBefore or notAfter is not a time.
pub(crate) fn unreadable_dates_error(path: &Path) -> Failure {
    import_error(path, "its certificate is damaged: the validity dates cannot be read")
        .hint("ask its issuer for a new certificate.")
}

/// Returns the error for a key with an unsupported algorithm or curve.
pub(crate) fn unsupported_key_error(path: &Path, what: &str) -> Failure {
    import_error(path, &format!("it is {what}, which is not supported")).hint(SUPPORTED_KEYS_ADVICE)
}

pub(crate) fn multi_prime_error(path: &Path) -> Failure {
    import_error(path, "its RSA key has more than two primes")
        .hint("generate a new key in Strongroom: multi-prime RSA keys cannot be converted.")
}

/// Returns the name of the algorithm in an AlgorithmIdentifier; for PBES2, the names of its KDF and its cipher.
pub fn algorithm_name(identifier: &[u8]) -> Option<String> {
    let fields = ber::split_first_element(identifier).ok()?.0.children()?;
    let algorithm = parse_oid(fields.first()?)?;
    if algorithm.parent() == Some(PKCS5_OID)
        && algorithm.arcs().last().is_some_and(|arc| arc <= LAST_PBES1_OID_ARC)
    {
        return Some(format!("PBES1 ({algorithm})"));
    }
    let nested = fields.get(1).and_then(Element::children).unwrap_or_default();
    let nested: Vec<_> =
        nested.iter().filter_map(|part| parse_oid(part.children()?.first()?)).map(name).collect();
    Some(if nested.is_empty() { name(algorithm) } else { nested.join(" and ") })
}

fn not_a_key_error(path: &Path, what: &str) -> Failure {
    import_error(path, &format!("it is {what}, not a key or a certificate"))
}

fn damaged_key_error(path: &Path) -> Failure {
    import_error(path, "its key is damaged, or the key's components are inconsistent")
}

fn parse_oid(element: &Element<'_>) -> Option<ObjectIdentifier> {
    ObjectIdentifier::from_bytes(element.contents).ok().filter(|_| element.tag == OID)
}

fn name(oid: ObjectIdentifier) -> String {
    DB.by_oid(&oid).map_or_else(|| oid.to_string(), |name| format!("{name} ({oid})"))
}

fn collect_tags(elements: &[Element<'_>]) -> Vec<u8> {
    elements.iter().map(|element| element.tag).collect()
}

/// Identifies an ASN.1 structure by the tags of its fields, and returns the matching error.
fn diagnose_by_structure(path: &Path, element: Element<'_>) -> Option<Failure> {
    if element.tag == OID {
        return Some(unsupported_formats::unsupported_pem_block_error(path, EC_PARAMETERS_LABEL));
    }
    let fields = element.children()?;
    let inner = |index: usize| fields[index].children().map(|inner| collect_tags(&inner));
    Some(match collect_tags(&fields)[..] {
        // The next three patterns match, in order: PrivateKeyInfo (RFC 5958), SubjectPublicKeyInfo (RFC 5280) and
        // ECPrivateKey (RFC 5915).
        [INTEGER, SEQUENCE, OCTET_STRING, ..] => diagnose_key(path, &fields[1], Some(fields[2].contents))?,
        [SEQUENCE, BIT_STRING] => diagnose_key(path, &fields[0], None)?,
        [INTEGER, OCTET_STRING, CONTEXT_TAG_0, ..] => {
            diagnose_curve(path, fields[2].children()?.first(), true)
        }
        [INTEGER, OCTET_STRING, ..] => diagnose_curve(path, None, true),
        // This tag sequence is a SpecifiedECDomain: explicit curve parameters (SEC 1 §C.2).
        [INTEGER, SEQUENCE, SEQUENCE, OCTET_STRING, INTEGER, ..] => {
            unsupported_formats::unsupported_pem_block_error(path, EC_PARAMETERS_LABEL)
        }
        [INTEGER, INTEGER, ..] => diagnose_integer_sequence(path, &fields)?,
        [OID] | [OID, CONTEXT_TAG_0] => diagnose_content_info(path, parse_oid(&fields[0])?, fields.get(1)),
        [SEQUENCE, SEQUENCE, BIT_STRING, ..] => diagnose_signed_structure(path, &inner(0)?)?,
        [ENUMERATED, ..] => not_a_key_error(path, "an OCSP response"),
        [SEQUENCE] | [SEQUENCE, CONTEXT_TAG_0] if inner(0)?.contains(&SEQUENCE) => {
            not_a_key_error(path, "an OCSP request")
        }
        [INTEGER, SEQUENCE, ..] if inner(1)? == [SEQUENCE, OCTET_STRING] => {
            not_a_key_error(path, "a time-stamp request")
        }
        [SEQUENCE, SEQUENCE] if inner(0)?.starts_with(&[INTEGER]) && inner(1)? == [OID, CONTEXT_TAG_0] => {
            not_a_key_error(path, "a time-stamp response")
        }
        _ => return None,
    })
}

/// Explains why a key with this AlgorithmIdentifier could not be imported. `private` is the privateKey field of a
/// PrivateKeyInfo, or `None` for a public key. Returns `None` if the identifier is malformed.
fn diagnose_key(path: &Path, algorithm: &Element<'_>, private: Option<&[u8]>) -> Option<Failure> {
    let algorithm = algorithm.children()?;
    let (identifier, parameters) = (algorithm.first()?, algorithm.get(1));
    Some(match parse_oid(identifier)? {
        rfc5912::ID_DSA => unsupported_formats::unsupported_pem_block_error(path, DSA_PRIVATE_KEY_LABEL),
        rfc5912::ID_EC_PUBLIC_KEY => diagnose_curve(path, parameters, private.is_some()),
        rfc5912::RSA_ENCRYPTION | rfc5912::ID_RSASSA_PSS => {
            let fields = private.and_then(|encoded| ber::split_first_element(encoded).ok()?.0.children());
            if fields.is_some_and(|fields| is_multi_prime(&fields)) {
                multi_prime_error(path)
            } else {
                damaged_key_error(path)
            }
        }
        DH_KEY_AGREEMENT_OID => match parameters?.children()?[..] {
            [prime, base, ..]
                if dh::Group::new(significant_bytes(&prime), significant_bytes(&base)).is_ok() =>
            {
                damaged_key_error(path)
            }
            _ => unsupported_key_error(path, "a Diffie-Hellman key in a custom group"),
        },
        rfc5912::DHPUBLICNUMBER => unsupported_key_error(path, "a Diffie-Hellman key in X9.42 format"),
        _ if is_supported_algorithm_oid(identifier.whole) => damaged_key_error(path),
        other => unsupported_key_error(path, &format!("a key for the algorithm {}", name(other))),
    })
}

/// Whether this OID names a supported algorithm that has no parameters.
fn is_supported_algorithm_oid(oid: &[u8]) -> bool {
    Edwards::from_params(oid).is_some()
        || Montgomery::from_params(oid).is_some()
        || ml_dsa::Set::ALL.iter().any(|set| set.oid_der() == oid)
        || ml_kem::Set::ALL.iter().any(|set| set.oid_der() == oid)
        || slh_dsa::Set::ALL.iter().any(|set| set.oid_der() == oid)
}

fn diagnose_curve(path: &Path, parameters: Option<&Element<'_>>, is_private: bool) -> Failure {
    match parameters.map(|parameters| (parameters, parse_oid(parameters))) {
        Some((named, Some(_))) if Curve::from_params(named.whole).is_some() => damaged_key_error(path),
        Some((_, Some(oid))) => unsupported_key_error(path, &format!("a key on the curve {}", name(oid))),
        Some((Element { tag: SEQUENCE, .. }, _)) => {
            let (what, options) = if is_private { ("key", "") } else { ("public key", "-pubin -pubout ") };
            let file = quoted(path);
            import_error(path, &format!("its {what} has explicit curve parameters instead of a named curve")).hint(hint!(
                "`openssl pkey {options}-in {file} -ec_param_enc named_curve -out new.pem` converts it to a named \
                 curve.",
                options,
                file
            ))
        }
        _ => import_error(path, "its EC key does not name its curve")
            .hint("export the key again in PKCS#8 format."),
    }
}

/// Returns the bytes of an INTEGER without leading zeros.
fn significant_bytes<'a>(number: &Element<'a>) -> &'a [u8] {
    &number.contents[number.contents.iter().take_while(|byte| **byte == 0).count()..]
}

/// Checks for an RSAPrivateKey with `otherPrimeInfos` (RFC 8017 §A.1.2).
fn is_multi_prime(fields: &[Element<'_>]) -> bool {
    fields.len() == 10 && fields[0].contents == [1]
}

/// Diagnoses a SEQUENCE of INTEGERs: an RSA or DSA key, a signature, or domain parameters.
fn diagnose_integer_sequence(path: &Path, fields: &[Element<'_>]) -> Option<Failure> {
    let lengths: Vec<_> = fields.iter().map(|field| significant_bytes(field).len()).collect();
    Some(match lengths[..] {
        _ if is_multi_prime(fields) => multi_prime_error(path),
        [0, _, _, _, _, _, _, _, _] => damaged_key_error(path),
        // OpenSSL's DSA formats: a private key is (version, p, q, g, y, x), and a public key is (y, p, q, g).
        [0, _, _, _, _, _] => unsupported_formats::unsupported_pem_block_error(path, DSA_PRIVATE_KEY_LABEL),
        [y, p, q, _] if q < y.min(p) && fields[3].tag == INTEGER && lengths[3] > q => {
            unsupported_formats::unsupported_pem_block_error(path, DSA_PRIVATE_KEY_LABEL)
        }
        [r, s] if r.max(s) <= MAX_SIGNATURE_INTEGER_LENGTH && s > 1 => {
            not_a_key_error(path, "an ECDSA or DSA signature")
        }
        // DSA parameters are (p, q, g). Diffie-Hellman parameters are (p, g), optionally followed by q or the private
        // key length.
        [_, q, g] if 1 < q && q < g => {
            unsupported_formats::unsupported_pem_block_error(path, DSA_PARAMETERS_LABEL)
        }
        [_, 1] if significant_bytes(&fields[1])[0] % 2 == 1 => {
            let what = "it is Diffie-Hellman parameters, or an RSA public key with a tiny exponent: the two look the same in \
             DER";
            import_error(path, what).hint(hint!(
                "if it is an RSA public key, convert it with `openssl rsa -RSAPublicKey_in -inform DER -in {path} \
                 -pubout -out new.pem`.",
                path = quoted(path)
            ))
        }
        [p, ..] if p >= 32 && fields.len() <= 5 => {
            unsupported_formats::unsupported_pem_block_error(path, DH_PARAMETERS_LABEL)
        }
        _ => return None,
    })
}

/// Diagnoses a ContentInfo (RFC 5652 §3) from which no certificate could be read.
fn diagnose_content_info(path: &Path, kind: ObjectIdentifier, content: Option<&Element<'_>>) -> Failure {
    let fields = || Some(collect_tags(&content?.children()?.first()?.children()?));
    match kind {
        rfc5911::ID_SIGNED_DATA => match fields() {
            Some(fields) if fields.ends_with(&[ber::SET]) && !fields.contains(&CONTEXT_TAG_0) => {
                import_error(path, "it is PKCS#7 (CMS) signed data without certificates")
            }
            _ => import_error(path, "its PKCS#7 (CMS) signed data is damaged"),
        },
        rfc5911::ID_ENVELOPED_DATA | rfc5911::ID_CT_AUTH_ENVELOPED_DATA => {
            not_a_key_error(path, "an encrypted message (PKCS#7 or CMS enveloped data)")
                .hint("run `openssl cms -decrypt`, which decrypts the message with the recipient's key.")
        }
        other => not_a_key_error(path, &format!("a PKCS#7 or CMS message of the type {}", name(other))),
    }
}

/// Diagnoses a signed structure, such as a certificate, CSR or CRL, from the tags of its signed fields.
fn diagnose_signed_structure(path: &Path, tags: &[u8]) -> Option<Failure> {
    Some(match tags {
        [CONTEXT_TAG_0, INTEGER, ..] | [INTEGER, SEQUENCE, SEQUENCE, SEQUENCE, SEQUENCE, SEQUENCE] => {
            import_error(path, "its certificate is damaged")
        }
        [INTEGER, SEQUENCE, SEQUENCE] | [INTEGER, SEQUENCE, SEQUENCE, CONTEXT_TAG_0] => {
            unsupported_formats::unsupported_pem_block_error(path, CSR_LABEL)
        }
        [INTEGER, SEQUENCE, SEQUENCE, UTC_TIME | GENERALIZED_TIME, ..]
        | [SEQUENCE, SEQUENCE, UTC_TIME | GENERALIZED_TIME, ..] => {
            unsupported_formats::unsupported_pem_block_error(path, CRL_LABEL)
        }
        [INTEGER, SEQUENCE, _, SEQUENCE, INTEGER, ..] => {
            import_error(path, "it is an attribute certificate, which has no public key")
        }
        [SEQUENCE, IA5_STRING] => not_a_key_error(path, "a Netscape certificate request (SPKAC)"),
        _ if tags.contains(&GENERALIZED_TIME) => not_a_key_error(path, "an OCSP response"),
        _ => return None,
    })
}
