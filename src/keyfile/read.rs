//! Reads key and certificate files, detects their format, and validates them as far as possible without a token. If any
//! part of a file is corrupt, nothing in it is imported.

use crate::encryption::PbeScheme;
use crate::validation::parse_rsa_pss_public_key;
use crate::{diagnosis, jwk, legacy_pem, pem, pkcs12, ssh, unsupported_formats};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use std::ffi::OsStr;
use std::io::Read;
use std::path::Path;
use strongroom_base::failure::{Failure, failure};
use strongroom_base::format::parse_hex;
use strongroom_base::notices::note_skipped;
use strongroom_base::path::{is_standard_stream, open_argument};
use strongroom_crypto::Secret;
use strongroom_crypto::der::{DerReader, OCTET_STRING, OID, SEQUENCE};
use strongroom_crypto::pkcs8::{self, PrivateKey};
use strongroom_model::ber;
use strongroom_model::config;
use strongroom_model::x509::Certificate;

/// The maximum file size, in bytes. An RSA-8192 key with a long certificate chain needs about 1% of this.
const MAX_FILE_SIZE: u64 = 4 << 20;

/// id-RSASSA-PSS (RFC 4055).
pub(crate) const PSS_OID: &[u8] = &[0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x0a];
/// The OID prefix of the PKCS#7 content types (RFC 5652). One more arc selects the type.
const PKCS7_OID: &[u8] = &[0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x07];
const SIGNED_DATA: &[u8] = &[2];

/// Advice for error messages that lists the supported private key types.
pub(crate) const SUPPORTED_KEYS_ADVICE: &str = "RSA, the NIST and brainpool curves, secp256k1 (curves by name), Ed25519, X25519, Ed448 and X448 can be imported.";

/// One key or certificate in a file.
pub struct KeyFileItem {
    pub kind: KeyFileContent,
    /// The item's name in the file, if it has one.
    pub name: Option<String>,
}

pub enum KeyFileContent {
    Private(PrivateKey),
    /// An RSA key that is restricted to PSS signatures.
    PssPrivate(PrivateKey),
    /// A DER-encoded SubjectPublicKeyInfo.
    Public(Vec<u8>),
    /// A secret key: its CKA_KEY_TYPE and its value.
    Secret(u64, Secret),
    /// An encoded X.509 certificate.
    Certificate(Vec<u8>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    Binary,
    Hex,
    Base64,
}

/// Returns a file's text without its byte order mark, whitespace, trailing NULs and enclosing quotes, or `None` if it
/// is not a text file.
fn compact_key_text(bytes: &[u8]) -> Option<Secret> {
    let text = Secret::from(config::text(bytes).ok()?.into_bytes());
    let mut compact = String::with_capacity(text.len());
    compact.extend(std::str::from_utf8(&text).ok()?.split_whitespace());
    let compact = Secret::from(compact.into_bytes());
    let text = std::str::from_utf8(&compact).ok()?.trim_end_matches('\0');
    let unquoted = ['"', '\''].into_iter().find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote));
    Some(Secret::from(unquoted.unwrap_or(text).as_bytes().to_vec()))
}

/// Whether the bytes of a file may be a key written as text, in hex or base64.
pub fn looks_like_hex_or_base64(bytes: &[u8]) -> bool {
    /// The minimum number of characters for a file to count as a hex or base64 key. A shorter binary key could look
    /// like text by chance. For a random 16-byte key, that chance is below 2^-31; for 32 bytes, below 2^-55.
    const MIN_TEXT_KEY_LENGTH: usize = 16;
    let Some(text) = compact_key_text(bytes).filter(|text| text.len() >= MIN_TEXT_KEY_LENGTH) else {
        return false;
    };
    let padding = text.iter().rev().take_while(|byte| **byte == b'=').count();
    let is_base64 = |byte: &u8| byte.is_ascii_alphanumeric() || b"+/-_".contains(byte);
    let is_hex = |byte: &u8| byte.is_ascii_hexdigit() || b":,xX".contains(byte);
    text[..text.len() - padding].iter().all(is_base64) || text.iter().all(is_hex)
}

/// Decodes hex with or without colons. A `0x` prefix may precede the whole string, or each byte of a list.
fn decode_hex(text: &str) -> Option<Vec<u8>> {
    let text = Secret::from(text.to_ascii_lowercase().into_bytes());
    let text = std::str::from_utf8(&text).ok()?;
    let Some(rest) = text.strip_prefix("0x") else { return parse_hex(text) };
    if !rest.contains("0x") {
        return parse_hex(rest);
    }
    let byte = |digits: &str| match parse_hex(digits.trim_end_matches(','))?[..] {
        [byte] => Some(byte),
        _ => None,
    };
    rest.split("0x").map(byte).collect()
}

/// Supplies the password of an encrypted file when it is needed.
pub struct PasswordSource<'a>(Box<PasswordCallback<'a>>);

type PasswordCallback<'a> = dyn FnMut(&Path) -> Result<Secret, Failure> + 'a;

impl<'a> PasswordSource<'a> {
    pub fn new(callback: impl FnMut(&Path) -> Result<Secret, Failure> + 'a) -> PasswordSource<'a> {
        PasswordSource(Box::new(callback))
    }

    /// Calls `open` with each spelling of the file's password until it succeeds. Otherwise returns its first error.
    pub(crate) fn unlock<T>(
        &mut self,
        path: &Path,
        open: impl Fn(&Secret) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let given = self.0(path)?;
        open(&given).or_else(|error| {
            config::passphrase_spellings(&given)
                .iter()
                .skip(1)
                .find_map(|other| open(other).ok())
                .ok_or(error)
        })
    }
}

pub fn import_error(path: &Path, what: &str) -> Failure {
    failure!("{}: {what}; nothing was imported from it.", path.display())
}

pub(crate) fn wrong_password_error(path: &Path) -> Failure {
    import_error(path, "the password is wrong").hint(
        "type it again, or pass it with --key-password-file. If it is the right one, the file was altered.",
    )
}

/// Reads a whole file. Rejects it if it is empty or larger than `MAX_FILE_SIZE`.
pub fn file(path: &Path) -> Result<Secret, Failure> {
    let read_error =
        |e: std::io::Error| failure!("{}: {e}.", path.display()).hint("name a file you can read.");
    let file = open_argument(path).map_err(read_error)?;
    if file.metadata().is_ok_and(|file| file.is_dir()) {
        return Err(failure!("{}: this is a directory.", path.display()));
    }
    let mut bytes = Vec::new();
    file.take(MAX_FILE_SIZE + 1).read_to_end(&mut bytes).map_err(read_error)?;
    match bytes.len() as u64 {
        0 => Err(import_error(path, "the file is empty")),
        length if length > MAX_FILE_SIZE => {
            Err(import_error(path, "the file is larger than 4 MiB, too large for a key file"))
        }
        _ => Ok(Secret::from(bytes)),
    }
}

/// Returns the file name without its extension. This is the default label if the file contains no name.
pub fn default_label_from_path(path: &Path) -> String {
    if is_standard_stream(path) {
        return "stdin".into();
    }
    path.file_stem().map(OsStr::to_string_lossy).unwrap_or_default().into_owned()
}

/// Reads a raw secret key from a file. `encoding` is `None` if the user did not specify one; a file that looks like hex
/// or base64 is then rejected as ambiguous.
pub fn read_raw_secret_key(path: &Path, encoding: Option<Encoding>) -> Result<Secret, Failure> {
    let bytes = file(path)?;
    let compact = compact_key_text(&bytes);
    let text = || std::str::from_utf8(compact.as_ref()?).ok();
    let (read, what) = match encoding {
        None if looks_like_hex_or_base64(&bytes) => {
            return Err(import_error(
                path,
                "the file contains text; importing those characters as raw bytes would not give the key that they \
                 encode",
            )
            .hint("specify --encoding hex or base64; use --encoding binary only if the characters themselves are the \
             key."));
        }
        None | Some(Encoding::Binary) => return Ok(bytes),
        Some(Encoding::Hex) => (text().and_then(decode_hex), "this is not hex"),
        Some(Encoding::Base64) => {
            let plain = text().map(|text| text.replace('-', "+").replace('_', "/"));
            let read = plain.and_then(|text| STANDARD_NO_PAD.decode(text.trim_end_matches('=')).ok());
            (read, "this is not base64")
        }
    };
    read.filter(|read| !read.is_empty()).map(Secret::from).ok_or_else(|| import_error(path, what))
}

/// Reads the keys and certificates in a file of any supported format. The format is detected from the content.
pub fn keys(path: &Path, passwords: &mut PasswordSource<'_>) -> Result<Vec<KeyFileItem>, Failure> {
    let bytes = file(path)?;
    // If the file starts like a long DER SEQUENCE, treat it as binary and do not search it for PEM. Any PEM inside
    // would only be the payload of a signed message.
    let is_binary = matches!(bytes[..], [SEQUENCE, 0x80..=0x84, ..]);
    let items = if !is_binary && pem::text(&bytes).is_some() {
        parse_pem(path, &bytes, passwords)?
    } else if is_der(&bytes) {
        parse_der(path, &bytes, passwords)?
    } else {
        parse_text(path, &bytes, passwords)?
    };
    match items.is_empty() {
        true => Err(import_error(path, "there is no key and no certificate in it")),
        false => Ok(items),
    }
}

/// Returns whether a file looks like DER rather than text. The SEQUENCE tag 0x30 is also the character `0`, so a short
/// SEQUENCE must also contain a byte of at most 0x06, which text never does.
fn is_der(bytes: &[u8]) -> bool {
    match bytes {
        [SEQUENCE] | [SEQUENCE, 0x80..=0x84, ..] => true,
        [SEQUENCE, rest @ ..] => rest.iter().any(|byte| *byte <= OID),
        // A bare curve OID, as written by `openssl ecparam`.
        [OID, length @ ..=10, name @ ..] => name.len() == usize::from(*length),
        _ => false,
    }
}

fn unnamed_item(kind: KeyFileContent) -> Vec<KeyFileItem> {
    vec![KeyFileItem { kind, name: None }]
}

fn parse_pem(
    path: &Path,
    bytes: &[u8],
    passwords: &mut PasswordSource<'_>,
) -> Result<Vec<KeyFileItem>, Failure> {
    let blocks = pem::blocks(bytes).ok_or_else(|| unsupported_formats::invalid_pem_error(path, bytes))?;
    pem::note_keys_outside_blocks(path, bytes);
    let mut items = Vec::new();
    // `openssl ecparam -genkey` writes an EC PARAMETERS block before the key. Skip it, because the key also names its
    // curve.
    for block in blocks
        .iter()
        .filter(|block| block.tag() != unsupported_formats::EC_PARAMETERS_LABEL || blocks.len() == 1)
    {
        let der = match block.headers().get("DEK-Info") {
            Some(header) if block.tag() != unsupported_formats::DSA_PRIVATE_KEY_LABEL => {
                legacy_pem::decrypt(path, header, block.contents(), passwords)?
            }
            _ => Secret::from(block.contents()),
        };
        items.extend(parse_pem_block(path, block.tag(), &der, passwords)?);
    }
    Ok(items)
}

fn parse_pem_block(
    path: &Path,
    tag: &str,
    der: &[u8],
    passwords: &mut PasswordSource<'_>,
) -> Result<Vec<KeyFileItem>, Failure> {
    let items = match tag {
        // Some programs write the wrong private key label, so ignore the label and detect PKCS#8, PKCS#1 or SEC 1 from
        // the content.
        "PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY" => parse_any_private_key(der).map(unnamed_item),
        "PUBLIC KEY" | "RSA PUBLIC KEY" => {
            parse_public_key_info(der).or_else(|| parse_pkcs1_public(der)).map(unnamed_item)
        }
        "ENCRYPTED PRIVATE KEY" => Some(unnamed_item(decrypt_private_key(path, der, passwords)?)),
        "OPENSSH PRIVATE KEY" => Some(unnamed_item(ssh::parse_openssh_private_key(path, der, passwords)?)),
        // Also try PKCS#7, because some CAs deliver it with the label CERTIFICATE (RFC 7468 §8).
        "CERTIFICATE" | "X509 CERTIFICATE" => {
            parse_certificate(der).map(unnamed_item).or_else(|| parse_pkcs7(path, der))
        }
        // OpenSSL appends trust settings to the certificate.
        "TRUSTED CERTIFICATE" => {
            note_skipped(path.display(), "the certificate's trust settings");
            Certificate::parse_prefix(der).map(|found| unnamed_item(KeyFileContent::Certificate(found.der)))
        }
        "PKCS7" | "CMS" | "PKCS #7 SIGNED DATA" => parse_pkcs7(path, der),
        "PKCS12" => return parse_pkcs12(path, der, passwords),
        other => return Err(unsupported_formats::unsupported_pem_block_error(path, other)),
    };
    items.ok_or_else(|| diagnosis::diagnose_rejected_der(path, der, Some(tag)))
}

/// Parses a private key in PKCS#8, PKCS#1 or SEC 1 format.
fn parse_any_private_key(der: &[u8]) -> Option<KeyFileContent> {
    parse_pkcs8_private_key(der).or_else(|| {
        pkcs8::decode_pkcs1(der).or_else(|_| pkcs8::decode_sec1(der)).ok().map(KeyFileContent::Private)
    })
}

/// Parses a SubjectPublicKeyInfo of a supported algorithm.
fn parse_public_key_info(der: &[u8]) -> Option<KeyFileContent> {
    (pkcs8::decode_public(der).is_some() || parse_rsa_pss_public_key(der).is_some())
        .then(|| KeyFileContent::Public(der.to_vec()))
}

fn parse_certificate(der: &[u8]) -> Option<KeyFileContent> {
    Certificate::parse(der).map(|certificate| KeyFileContent::Certificate(certificate.der))
}

/// Parses a PrivateKeyInfo, which may restrict an RSA key to PSS signatures (RFC 4055 §1.2).
pub fn parse_pkcs8_private_key(der: &[u8]) -> Option<KeyFileContent> {
    let parse_pss = || {
        let mut info = DerReader::new(der).sequence()?;
        info.unsigned()?;
        let algorithm = info.sequence()?.take_tlv(OID)?;
        let key = info.take(OCTET_STRING)?;
        (algorithm == PSS_OID).then(|| pkcs8::decode_pkcs1(key).ok().map(KeyFileContent::PssPrivate))?
    };
    pkcs8::decode(der).ok().map(KeyFileContent::Private).or_else(parse_pss)
}

fn parse_pkcs1_public(der: &[u8]) -> Option<KeyFileContent> {
    pkcs8::decode_pkcs1_public(der).map(|key| KeyFileContent::Public(pkcs8::rsa_public_info(&key)))
}

/// Parses raw DER (without a PEM label) as a PKCS#1 RSAPublicKey. Diffie-Hellman parameters and ECDSA signatures are
/// also two INTEGERs. To exclude them, the exponent must be greater than 5 and at most 8 bytes long.
fn parse_unlabelled_pkcs1_public(der: &[u8]) -> Option<KeyFileContent> {
    const MAX_EXPONENT_LENGTH: usize = 8;
    let exponent = pkcs8::decode_pkcs1_public(der)?.public_exponent;
    let is_exponent = !matches!(exponent[..], [..=5]) && exponent.len() <= MAX_EXPONENT_LENGTH;
    parse_pkcs1_public(der).filter(|_| is_exponent)
}

/// Extracts the certificates from PKCS#7 signed data (RFC 5652 §5.1) in BER or DER. Returns `None` if it has none.
fn parse_pkcs7(path: &Path, bytes: &[u8]) -> Option<Vec<KeyFileItem>> {
    const CERTIFICATES: u8 = 0xa0;
    let [kind, content] = ber::split_first_element(bytes).ok()?.0.children()?[..] else { return None };
    if kind.whole.strip_prefix(PKCS7_OID)? != SIGNED_DATA {
        return None;
    }
    let fields = content.children()?.first()?.children()?;
    let [_version, _digests, _content, certificates, ref revocation_lists @ .., signers] = fields[..] else {
        return None;
    };
    if certificates.tag != CERTIFICATES || signers.tag != ber::SET {
        return None;
    }
    if revocation_lists.iter().any(|lists| !lists.contents.is_empty()) {
        note_skipped(path.display(), "its revocation lists");
    }
    if certificates.children()?.iter().any(|choice| choice.tag != SEQUENCE) {
        note_skipped(path.display(), "its attribute certificates");
    }
    // Keep only X.509 certificates, which are tagged SEQUENCE. The other CertificateChoices are attribute certificates,
    // which contain no key.
    let certificates = certificates.children()?.into_iter().filter(|choice| choice.tag == SEQUENCE);
    certificates
        .map(|found| Some(KeyFileItem { kind: parse_certificate(&ber::to_der(found.whole))?, name: None }))
        .collect()
}

/// Parses concatenated DER certificates.
fn parse_certificate_chain(bytes: &[u8]) -> Option<Vec<KeyFileItem>> {
    ber::parse_all_elements(bytes)?
        .iter()
        .map(|found| Some(KeyFileItem { kind: parse_certificate(found.whole)?, name: None }))
        .collect()
}

/// Tries to read DER as one kind of key or certificate.
type DerParser = fn(&[u8]) -> Option<KeyFileContent>;

pub fn parse_der(
    path: &Path,
    bytes: &[u8],
    passwords: &mut PasswordSource<'_>,
) -> Result<Vec<KeyFileItem>, Failure> {
    // A certificate keeps its bytes, as it does in PEM.
    if let Some(certificate) = parse_certificate(bytes) {
        return Ok(unnamed_item(certificate));
    }
    let der = &ber::to_der(bytes)[..];
    let parsers: [DerParser; 4] =
        [parse_any_private_key, parse_public_key_info, parse_unlabelled_pkcs1_public, parse_certificate];
    if let Some(kind) = parsers.iter().find_map(|parse| parse(der)) {
        return Ok(unnamed_item(kind));
    }
    if split_encrypted_key_info(der).is_some() {
        return Ok(unnamed_item(decrypt_private_key(path, der, passwords)?));
    }
    if pkcs12::is_pkcs12(der) {
        return parse_pkcs12(path, der, passwords);
    }
    parse_pkcs7(path, bytes)
        .or_else(|| parse_certificate_chain(bytes))
        .ok_or_else(|| diagnosis::diagnose_rejected_der(path, bytes, None))
}

fn parse_pkcs12(
    path: &Path,
    bytes: &[u8],
    passwords: &mut PasswordSource<'_>,
) -> Result<Vec<KeyFileItem>, Failure> {
    diagnosis::check_single_complete_element(path, bytes)?;
    if !pkcs12::is_pkcs12(&ber::to_der(bytes)) {
        return Err(not_pkcs12_error(path));
    }
    passwords.unlock(path, |password| pkcs12::items(path, bytes, password))
}

fn not_pkcs12_error(path: &Path) -> Failure {
    import_error(path, "this is not a PKCS#12 file")
        .hint("run `strongroom key import FILE`, which detects the file's format.")
}

/// Parses JSON Web Keys, SSH keys, and base64-encoded DER without PEM's BEGIN and END lines.
fn parse_text(
    path: &Path,
    bytes: &[u8],
    passwords: &mut PasswordSource<'_>,
) -> Result<Vec<KeyFileItem>, Failure> {
    if bytes.starts_with(b"openssh-key-v1\0") {
        return ssh::parse_openssh_private_key(path, bytes, passwords).map(unnamed_item);
    }
    let text = Secret::from(config::text(bytes).unwrap_or_default().into_bytes());
    let text = std::str::from_utf8(&text).unwrap_or_default().trim();
    if let Some(items) = jwk::parse_jwk_file(path, text) {
        return items;
    }
    if let Some(failure) = unsupported_formats::detect_format(path, bytes, text) {
        return Err(failure);
    }
    if text.starts_with("PuTTY-User-Key-File-") {
        return ssh::parse_putty_private_key(path, text, passwords).map(unnamed_item);
    }
    if let Some(keys) = ssh::parse_public_keys(path, text) {
        return Ok(keys?.into_iter().flat_map(unnamed_item).collect());
    }
    let compact = Secret::from(text.split_whitespace().collect::<String>().into_bytes());
    match STANDARD.decode(&compact[..]).map(Secret::from) {
        Ok(der) if der.first() == Some(&SEQUENCE) => parse_der(path, &der, passwords),
        // In base64, a SEQUENCE of more than 127 bytes starts with `MI`.
        Err(_) if compact.starts_with(b"MI") && compact.len() % 4 != 0 && looks_like_hex_or_base64(bytes) => {
            Err(diagnosis::truncated_file_error(path, "its base64 is incomplete"))
        }
        _ => Err(unsupported_formats::unknown_format_error(path, bytes)),
    }
}

/// Splits an EncryptedPrivateKeyInfo (RFC 5958 §3) into its AlgorithmIdentifier and its ciphertext.
pub(crate) fn split_encrypted_key_info(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut outer = DerReader::new(der);
    let mut info = outer.sequence()?;
    let (scheme, ciphertext) = (info.take_tlv(SEQUENCE)?, info.take(OCTET_STRING)?);
    (info.is_empty() && outer.is_empty()).then_some((scheme, ciphertext))
}

fn decrypt_private_key(
    path: &Path,
    der: &[u8],
    passwords: &mut PasswordSource<'_>,
) -> Result<KeyFileContent, Failure> {
    decrypt_pkcs8(path, der, passwords, parse_pkcs8_private_key)
}

/// Decrypts an EncryptedPrivateKeyInfo, and returns what `parse` makes of its PrivateKeyInfo.
pub fn decrypt_pkcs8<T>(
    path: &Path,
    der: &[u8],
    passwords: &mut PasswordSource<'_>,
    parse: fn(&[u8]) -> Option<T>,
) -> Result<T, Failure> {
    let (scheme, ciphertext) = split_encrypted_key_info(der)
        .ok_or_else(|| diagnosis::diagnose_rejected_der(path, der, Some("ENCRYPTED PRIVATE KEY")))?;
    let unsupported = || match diagnosis::algorithm_name(scheme) {
        Some(name) => unsupported_formats::unsupported_encryption_error(
            path,
            &format!("it is encrypted in a way that is not supported: {name}"),
        )
        .because("supported: PBES2 with PBKDF2 or scrypt, and AES or triple DES"),
        None => diagnosis::diagnose_rejected_der(path, der, None),
    };
    let scheme = PbeScheme::read(scheme).map_err(|error| error.into_problem(path, unsupported))?;
    passwords.unlock(path, |password| {
        let plaintext =
            scheme.decrypt(ciphertext, password).map_err(|error| error.into_problem(path, unsupported))?;
        parse(&plaintext).ok_or_else(|| match ber::is_well_formed(&plaintext) {
            true => diagnosis::diagnose_rejected_der(path, &plaintext, Some("key")),
            false => wrong_password_error(path),
        })
    })
}

/// Reads the keys and certificates in a PKCS#12 file. Rejects any other format.
pub fn read_pkcs12_file(
    path: &Path,
    passwords: &mut PasswordSource<'_>,
) -> Result<Vec<KeyFileItem>, Failure> {
    let bytes = file(path)?;
    if is_der(&bytes) { parse_pkcs12(path, &bytes, passwords) } else { Err(not_pkcs12_error(path)) }
}
