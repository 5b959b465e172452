//! Parses PKCS#12 files (RFC 7292): lists of keys and certificates (SafeContents, or "safes"), with one MAC over all of
//! them. Decryption and MAC verification are in `encryption`.

use crate::diagnosis;
use crate::encryption::{DecryptionError, PbeScheme, verify_mac};
use crate::read::{self, KeyFileContent, KeyFileItem, import_error};
use crate::validation::{extract_public_key_info, validate_private_key, validate_public_key};
use cryptoki_sys::CKK_AES;
use std::path::Path;
use strongroom_base::failure::Failure;
use strongroom_base::hint::{Hint, hint};
use strongroom_base::notices::note_skipped;
use strongroom_base::path::quoted;
use strongroom_crypto::der::{DerReader, INTEGER, OCTET_STRING, OID, SEQUENCE};
use strongroom_crypto::{Secret, pkcs8};
use strongroom_model::ber;
use strongroom_model::x509::{Certificate, has_unreadable_dates};

/// The ASN.1 tag `[0]` of the content field in a ContentInfo or SafeBag.
pub(crate) const CONTENT_TAG: u8 = 0xa0;
const SET: u8 = 0x31;
const BMP_STRING: u8 = 0x1e;

/// The DER-encoded OID id-data (RFC 5652). The next constant is id-encryptedData.
const ID_DATA_OID: &[u8] = &[0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x07, 0x01];
const ID_ENCRYPTED_DATA_OID: &[u8] = &[0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x07, 0x06];
/// The OID prefix bagtypes (RFC 7292 §D). One more arc selects the bag type.
const BAG_TYPE_PREFIX: &[u8] = &[0x06, 0x0b, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x0c, 0x0a, 0x01];
const KEY_BAG: &[u8] = &[1];
const SHROUDED_KEY_BAG: &[u8] = &[2];
const CERTIFICATE_BAG: &[u8] = &[3];
const SECRET_BAG: &[u8] = &[5];
/// The OID x509Certificate, which marks an X.509 certificate in a CertBag.
const X509_CERTIFICATE_OID: &[u8] = &[0x06, 0x0a, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x09, 0x16, 0x01];
/// The DER-encoded OID of the friendlyName attribute (RFC 2985). The next constant is localKeyId.
const FRIENDLY_NAME_OID: &[u8] = &[0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x09, 0x14];
const LOCAL_KEY_ID_OID: &[u8] = &[0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x09, 0x15];
/// The OID prefix of AES in all modes (NIST CSOR): 2.16.840.1.101.3.4.1.
const AES_OID_PREFIX: &[u8] = &[0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x01];

/// Whether the DER looks like a PKCS#12 file (PFX), with or without a MAC.
pub(crate) fn is_pkcs12(der: &[u8]) -> bool {
    let version = || DerReader::new(der).sequence()?.take(INTEGER);
    version() == Some(&[3])
}

/// The reason why a PKCS#12 file could not be read.
enum Pkcs12Error {
    Damaged,
    Decryption(DecryptionError),
}

impl From<DecryptionError> for Pkcs12Error {
    fn from(error: DecryptionError) -> Pkcs12Error {
        Pkcs12Error::Decryption(error)
    }
}

fn require_field<T>(part: Option<T>) -> Result<T, Pkcs12Error> {
    part.ok_or(Pkcs12Error::Damaged)
}

/// A decrypted SafeBag: one key or certificate with its attributes.
struct Bag {
    kind: Vec<u8>,
    /// A PrivateKeyInfo or a certificate.
    value: Secret,
    name: Option<String>,
    /// The localKeyId attribute, which links a key to its certificate.
    key_id: Option<Vec<u8>>,
}

/// Returns advice on converting a PKCS#12 file to PEM with `openssl`. The suggested command writes to a new file,
/// because `openssl` would otherwise overwrite its input while reading it.
fn conversion_advice(path: &Path) -> Hint {
    let command = "openssl pkcs12 -provider legacy -provider default -nodes -in";
    hint!(
        "extract the contents with `{command} {path} -out new.pem`; import new.pem, then delete it.",
        command,
        path = quoted(path)
    )
}

/// Splits a PFX into the authenticated content and its MacData, if any.
fn split_pfx<'a>(der: &'a [u8]) -> Option<(&'a [u8], Option<DerReader<'a>>)> {
    let mut file = DerReader::new(der);
    let mut pfx = file.sequence()?;
    pfx.take(INTEGER)?;
    let mut safes = pfx.sequence()?;
    (file.is_empty() && safes.take_tlv(OID)? == ID_DATA_OID).then_some(())?;
    let content = DerReader::new(safes.take(CONTENT_TAG)?).take(OCTET_STRING)?;
    Some((content, if pfx.is_empty() { None } else { Some(pfx.sequence()?) }))
}

/// Returns whether a PKCS#12 file is protected by a signature instead of a MAC (RFC 7292 §3.1), or `None` if it is
/// malformed.
fn is_signed(der: &[u8]) -> Option<bool> {
    let mut pfx = DerReader::new(der).sequence()?;
    pfx.take(INTEGER)?;
    Some(pfx.sequence()?.take(OID)? == const_oid::db::rfc5911::ID_SIGNED_DATA.as_bytes())
}

/// Parses the SafeBags (keys and certificates) in one ContentInfo of a PKCS#12 file, decrypting it if necessary.
fn parse_safe_contents(mut info: DerReader<'_>, password: &[u8]) -> Result<Vec<Bag>, Pkcs12Error> {
    let kind = require_field(info.take_tlv(OID))?;
    let mut content = DerReader::new(require_field(info.take(CONTENT_TAG))?);
    let bags = match kind {
        ID_DATA_OID => Secret::from(require_field(content.take(OCTET_STRING))?),
        ID_ENCRYPTED_DATA_OID => {
            let mut parts = || {
                let mut data = content.sequence()?;
                data.unsigned()?;
                let mut info = data.sequence()?;
                info.take_tlv(OID)?;
                Some((info.take_tlv(SEQUENCE)?, ber::read_implicit_octet_string(info)?))
            };
            let (scheme, ciphertext) = require_field(parts())?;
            PbeScheme::read(scheme)?.decrypt(&ciphertext, password)?
        }
        // Any other content type is unsupported. In practice it is EnvelopedData, which is encrypted to a public key
        // instead of a password.
        _ => return Err(DecryptionError::Unsupported.into()),
    };
    let bags = ber::to_der(&bags);
    let (mut bags, mut parsed_bags) = (require_field(DerReader::new(&bags).sequence())?, Vec::new());
    while !bags.is_empty() {
        parsed_bags.push(parse_bag(require_field(bags.sequence())?, password)?);
    }
    Ok(parsed_bags)
}

fn parse_bag(mut bag: DerReader<'_>, password: &[u8]) -> Result<Bag, Pkcs12Error> {
    let kind = require_field(bag.take_tlv(OID))?.strip_prefix(BAG_TYPE_PREFIX).unwrap_or_default();
    let value = require_field(bag.take(CONTENT_TAG))?;
    let encrypted = |value| -> Result<_, Pkcs12Error> {
        let (scheme, ciphertext) = require_field(read::split_encrypted_key_info(value))?;
        Ok(PbeScheme::read(scheme)?.decrypt(ciphertext, password)?)
    };
    // In a CertBag or SecretBag, the value is an OID that gives its type, followed by an OCTET STRING with the data.
    let inner = |expected_type: Option<&[u8]>| {
        let mut inner = DerReader::new(value).sequence()?;
        let name = inner.take_tlv(OID)?;
        expected_type.is_none_or(|expected_type| expected_type == name).then_some(())?;
        DerReader::new(inner.take(CONTENT_TAG)?).take(OCTET_STRING)
    };
    let value = match kind {
        SHROUDED_KEY_BAG => encrypted(value)?,
        CERTIFICATE_BAG => Secret::from(require_field(inner(Some(X509_CERTIFICATE_OID)))?),
        SECRET_BAG => encrypted(require_field(inner(None))?)?,
        _ => Secret::from(value),
    };
    let (mut name, mut key_id) = (None, None);
    let mut attributes = DerReader::new(if bag.is_empty() { &[] } else { require_field(bag.take(SET))? });
    while !attributes.is_empty() {
        let mut attribute = require_field(attributes.sequence())?;
        let kind = require_field(attribute.take_tlv(OID))?;
        let mut values = DerReader::new(require_field(attribute.take(SET))?);
        match kind {
            FRIENDLY_NAME_OID => name = values.take(BMP_STRING).map(decode_bmp_string),
            LOCAL_KEY_ID_OID => key_id = values.take(OCTET_STRING).map(<[u8]>::to_vec),
            _ => {}
        }
    }
    Ok(Bag { kind: kind.to_vec(), value, name, key_id })
}

/// Decodes an ASN.1 BMPString as UTF-16, which many files use in place of UCS-2. Trailing NULs are removed.
fn decode_bmp_string(bytes: &[u8]) -> String {
    let units: Vec<_> = bytes.as_chunks().0.iter().copied().map(u16::from_be_bytes).collect();
    String::from_utf16_lossy(&units).trim_end_matches('\0').to_owned()
}

fn verify_and_decrypt_bags(path: &Path, der: &[u8], password: &[u8]) -> Result<Vec<Bag>, Failure> {
    let to_problem = |error| {
        match error {
        Pkcs12Error::Damaged => import_error(path, "its PKCS#12 structure is damaged").hint(conversion_advice(path)),
        Pkcs12Error::Decryption(error) => error.into_problem(path, || {
            import_error(path, "it is protected in a way that is not supported")
                .because("supported: PBES2 (AES, triple DES), and PKCS#12's own triple DES and RC2; MACs by SHA-1 or SHA-2")
                .hint(conversion_advice(path))
        }),
    }
    };
    let (content, mac) = split_pfx(der).ok_or_else(|| match is_signed(der) {
        Some(true) => to_problem(DecryptionError::Unsupported.into()),
        _ => to_problem(Pkcs12Error::Damaged),
    })?;
    // Without a MAC, tampering cannot be detected, so the whole file is rejected.
    let mac = mac.ok_or_else(|| {
        import_error(path, "it has no MAC (PKCS#12 integrity check)").hint(conversion_advice(path))
    })?;
    let read = || -> Result<_, Pkcs12Error> {
        verify_mac(mac, content, password)?;
        let content = ber::to_der(content);
        let (mut safes, mut found) = (require_field(DerReader::new(&content).sequence())?, Vec::new());
        while !safes.is_empty() {
            found.extend(parse_safe_contents(require_field(safes.sequence())?, password)?);
        }
        Ok(found)
    };
    read().map_err(to_problem)
}

/// Parses a secret key, which Java stores as a PrivateKeyInfo.
fn parse_secret_key(path: &Path, info: &[u8]) -> Result<KeyFileContent, Failure> {
    let read = || {
        let mut info = DerReader::new(info).sequence()?;
        info.unsigned()?;
        let algorithm = info.sequence()?.take(OID)?;
        Some((algorithm, info.take(OCTET_STRING)?))
    };
    match read() {
        Some((algorithm, key)) if algorithm.starts_with(AES_OID_PREFIX) => {
            Ok(KeyFileContent::Secret(CKK_AES, Secret::from(key)))
        }
        _ => Err(import_error(path, "it holds a secret key that is not an AES key")),
    }
}

/// Checks that each certificate with the same localKeyId as the private key `key` contains the matching public key.
fn check_certificate_matches_key(path: &Path, key: &Bag, bags: &[Bag]) -> Result<(), Failure> {
    // Skip the check if the key has no localKeyId or cannot be parsed. The caller rejects an unparsable key afterwards.
    let (Some(id), Ok(private)) = (&key.key_id, pkcs8::decode(&key.value)) else { return Ok(()) };
    let info = extract_public_key_info(
        &validate_private_key(&private).map_err(|failure| failure.about(&path.display().to_string()))?,
    );
    for bag in bags.iter().filter(|bag| bag.kind == CERTIFICATE_BAG && bag.key_id.as_ref() == Some(id)) {
        if has_unreadable_dates(&bag.value) {
            return Err(diagnosis::unreadable_dates_error(path));
        }
        let certificate = Certificate::parse_prefix(&bag.value);
        let certified_key =
            certificate.and_then(|certificate| validate_public_key(&certificate.public_key_info).ok());
        if certified_key.is_none_or(|certified_key| certified_key.info != info) {
            return Err(import_error(
                path,
                "the certificate stored with its private key belongs to another key",
            ));
        }
    }
    Ok(())
}

/// Reads the keys and certificates in a PKCS#12 file.
pub(crate) fn items(path: &Path, file: &[u8], password: &Secret) -> Result<Vec<KeyFileItem>, Failure> {
    let bags = verify_and_decrypt_bags(path, &ber::to_der(file), password)?;
    let mut items = Vec::new();
    for bag in &bags {
        let kind = match &bag.kind[..] {
            KEY_BAG | SHROUDED_KEY_BAG => {
                check_certificate_matches_key(path, bag, &bags)?;
                read::parse_pkcs8_private_key(&bag.value)
                    .ok_or_else(|| diagnosis::diagnose_rejected_der(path, &bag.value, Some("key")))?
            }
            CERTIFICATE_BAG => KeyFileContent::Certificate(bag.value.to_vec()),
            SECRET_BAG => parse_secret_key(path, &bag.value)?,
            _ => {
                note_skipped(
                    path.display(),
                    "a bag that is neither a key nor a certificate, such as a revocation list",
                );
                continue;
            }
        };
        items.push(KeyFileItem { kind, name: bag.name.clone() });
    }
    match items.is_empty() {
        true => Err(import_error(path, "there is no key and no certificate in it")),
        false => Ok(items),
    }
}
