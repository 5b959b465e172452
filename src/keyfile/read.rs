//! Reads key and certificate files, detects their format, and validates them as far as possible without a token. If any
//! part of a file is corrupt, nothing in it is imported.

use crate::encryption::Scheme;
use crate::sound::pss_public;
use crate::{ber, diagnosis, jwk, legacy_pem, other_forms, pem, pkcs12, ssh};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use std::ffi::OsStr;
use std::io::Read;
use std::path::Path;
use strongroom_base::format::parse_hex;
use strongroom_base::problem::Problem;
use strongroom_crypto::Secret;
use strongroom_crypto::der::{OCTET_STRING, OID, Reader, SEQUENCE};
use strongroom_crypto::pkcs8::{self, PrivateKey};
use strongroom_model::config;

/// The maximum file size, in bytes. An RSA-8192 key with a long certificate chain needs about 1% of this.
const LARGEST: u64 = 4 << 20;

/// id-RSASSA-PSS (RFC 4055).
pub const PSS_OID: &[u8] = &[0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x0a];
/// The OID prefix of the PKCS#7 content types (RFC 5652). One more arc selects the type.
const PKCS7_OID: &[u8] = &[0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x07];
const SIGNED_DATA: &[u8] = &[2];

/// Advice for error messages that lists the supported private key types.
pub const IMPORTABLE: &str = "RSA, the NIST and brainpool curves, secp256k1 (curves by name), Ed25519, X25519, Ed448 and X448 can be imported.";

/// One key or certificate in a file.
pub struct Item {
    pub kind: Kind,
    /// The item's name in the file, if it has one.
    pub name: Option<String>,
}

pub enum Kind {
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
fn bare_text(bytes: &[u8]) -> Option<Secret> {
    let text = Secret::from(config::text(bytes).ok()?.into_bytes());
    let mut packed = String::with_capacity(text.len());
    packed.extend(std::str::from_utf8(&text).ok()?.split_whitespace());
    let packed = Secret::from(packed.into_bytes());
    let text = std::str::from_utf8(&packed).ok()?.trim_end_matches('\0');
    let unquoted = ['"', '\''].into_iter().find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote));
    Some(Secret::from(unquoted.unwrap_or(text).as_bytes().to_vec()))
}

/// Whether the bytes of a file may be a key written as text, in hex or base64.
pub fn is_text(bytes: &[u8]) -> bool {
    /// Shorter input could be a random binary key that happens to look like text. The probability of that is below
    /// 2^-31 for 16 bytes, and below 2^-55 for 32.
    const MIN_CHARACTERS: usize = 16;
    let Some(text) = bare_text(bytes).filter(|text| text.len() >= MIN_CHARACTERS) else { return false };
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
pub struct Passwords<'a>(Box<PasswordCallback<'a>>);

type PasswordCallback<'a> = dyn FnMut(&Path) -> Result<Secret, Problem> + 'a;

impl<'a> Passwords<'a> {
    pub fn new(callback: impl FnMut(&Path) -> Result<Secret, Problem> + 'a) -> Passwords<'a> {
        Passwords(Box::new(callback))
    }

    pub fn of(&mut self, path: &Path) -> Result<Secret, Problem> {
        self.0(path)
    }
}

pub fn damaged(path: &Path, what: &str) -> Problem {
    Problem::new(format!("{}: {what}; nothing was imported from it.", path.display()))
}

pub fn wrong_password(path: &Path) -> Problem {
    damaged(path, "the password is wrong").next(
        "type it again, or pass it with --key-password-file. If it is the right one, the file was altered.",
    )
}

/// Reads a whole file. Rejects it if it is empty or larger than `MAX_FILE_SIZE`.
pub fn file(path: &Path) -> Result<Secret, Problem> {
    let unreadable = |e: std::io::Error| {
        Problem::new(format!("{}: {e}.", path.display())).next("name a file you can read.")
    };
    let open = std::fs::File::open(path).map_err(unreadable)?;
    if open.metadata().map_err(unreadable)?.is_dir() {
        return Err(Problem::new(format!("{}: this is a folder.", path.display())));
    }
    let mut bytes = Vec::new();
    open.take(LARGEST + 1).read_to_end(&mut bytes).map_err(unreadable)?;
    match bytes.len() as u64 {
        0 => Err(damaged(path, "the file is empty")),
        length if length > LARGEST => {
            Err(damaged(path, "the file is larger than 4 MiB, too large for a key file"))
        }
        _ => Ok(Secret::from(bytes)),
    }
}

/// Returns the file name without its extension. This is the default label if the file contains no name.
pub fn stem(path: &Path) -> String {
    path.file_stem().map(OsStr::to_string_lossy).unwrap_or_default().into_owned()
}

/// Reads a raw secret key from a file. `encoding` is `None` if the user did not specify one; a file that looks like hex
/// or base64 is then rejected as ambiguous.
pub fn secret(path: &Path, encoding: Option<Encoding>) -> Result<Secret, Problem> {
    let bytes = file(path)?;
    let packed = bare_text(&bytes);
    let text = || std::str::from_utf8(packed.as_ref()?).ok();
    let (read, what) = match encoding {
        None if is_text(&bytes) => {
            return Err(damaged(
                path,
                "this is text, and importing it as raw bytes would give a different key from the one it encodes",
            )
            .next("specify --encoding hex or base64; or binary, if these characters are the key."));
        }
        None | Some(Encoding::Binary) => return Ok(bytes),
        Some(Encoding::Hex) => (text().and_then(decode_hex), "this is not hex"),
        Some(Encoding::Base64) => {
            let plain = text().map(|text| text.replace('-', "+").replace('_', "/"));
            let read = plain.and_then(|text| STANDARD_NO_PAD.decode(text.trim_end_matches('=')).ok());
            (read, "this is not base64")
        }
    };
    read.filter(|read| !read.is_empty()).map(Secret::from).ok_or_else(|| damaged(path, what))
}

/// Reads the keys and certificates in a file of any supported format. The format is detected from the content.
pub fn keys(path: &Path, passwords: &mut Passwords<'_>) -> Result<Vec<Item>, Problem> {
    let bytes = file(path)?;
    // A SEQUENCE tag with a long or indefinite length cannot be the start of a text. Any PEM inside such a file is the
    // payload of a signed message.
    let is_binary = matches!(bytes[..], [SEQUENCE, 0x80..=0x84, ..]);
    let items = if !is_binary && pem::text(&bytes).is_some() {
        of_pem(path, &bytes, passwords)?
    } else if is_der(&bytes) {
        of_der(path, &bytes, passwords)?
    } else {
        of_text(path, &bytes, passwords)?
    };
    match items.is_empty() {
        true => Err(damaged(path, "there is no key and no certificate in it")),
        false => Ok(items),
    }
}

/// Checks whether a file looks like DER. Text can also start with 0x30 (the digit 0), but contains no byte as low as
/// the OID tag.
fn is_der(bytes: &[u8]) -> bool {
    match bytes {
        [SEQUENCE] | [SEQUENCE, 0x80..=0x84, ..] => true,
        [SEQUENCE, rest @ ..] => rest.iter().any(|byte| *byte <= OID),
        // A bare curve OID, as written by `openssl ecparam`.
        [OID, length @ ..=10, name @ ..] => name.len() == usize::from(*length),
        _ => false,
    }
}

fn unnamed(kind: Kind) -> Vec<Item> {
    vec![Item { kind, name: None }]
}

fn of_pem(path: &Path, bytes: &[u8], passwords: &mut Passwords<'_>) -> Result<Vec<Item>, Problem> {
    let blocks = pem::blocks(bytes).ok_or_else(|| other_forms::blocks(path, bytes))?;
    let mut items = Vec::new();
    // `openssl ecparam -genkey` writes an EC PARAMETERS block before the key. Skip it, because the key also names its
    // curve.
    for block in blocks.iter().filter(|block| block.tag() != other_forms::EC_PARAMETERS || blocks.len() == 1)
    {
        let der = match block.headers().get("DEK-Info") {
            Some(header) if block.tag() != other_forms::DSA => {
                legacy_pem::decrypt(path, header, block.contents(), passwords)?
            }
            _ => Secret::from(block.contents()),
        };
        items.extend(of_block(path, block.tag(), &der, passwords)?);
    }
    Ok(items)
}

fn of_block(path: &Path, tag: &str, der: &[u8], passwords: &mut Passwords<'_>) -> Result<Vec<Item>, Problem> {
    let items = match tag {
        // Some programs use the wrong one of these labels, so detect the format from the content.
        "PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY" => any_private(der).map(unnamed),
        "PUBLIC KEY" | "RSA PUBLIC KEY" => public(der).or_else(|| pkcs1_public(der)).map(unnamed),
        "ENCRYPTED PRIVATE KEY" => Some(unnamed(encrypted(path, der, passwords)?)),
        "OPENSSH PRIVATE KEY" => Some(unnamed(ssh::private(path, der, passwords)?)),
        // Some CAs deliver PKCS#7 under this label (RFC 7468 §8).
        "CERTIFICATE" | "X509 CERTIFICATE" => certificate(der).map(unnamed).or_else(|| pkcs7(der)),
        // OpenSSL appends trust settings to the certificate. They are ignored.
        "TRUSTED CERTIFICATE" => Reader::new(der).take_whole(SEQUENCE).and_then(certificate).map(unnamed),
        "PKCS7" | "CMS" | "PKCS #7 SIGNED DATA" => pkcs7(der),
        "PKCS12" => return of_pkcs12(path, der, passwords),
        other => return Err(other_forms::block(path, other)),
    };
    items.ok_or_else(|| diagnosis::explain(path, der, Some(tag)))
}

/// Parses a private key in PKCS#8, PKCS#1 or SEC 1 format.
fn any_private(der: &[u8]) -> Option<Kind> {
    private(der)
        .or_else(|| pkcs8::decode_pkcs1(der).or_else(|_| pkcs8::decode_sec1(der)).ok().map(Kind::Private))
}

/// Parses a SubjectPublicKeyInfo of a supported algorithm.
fn public(der: &[u8]) -> Option<Kind> {
    (pkcs8::decode_public(der).is_some() || pss_public(der).is_some()).then(|| Kind::Public(der.to_vec()))
}

fn certificate(der: &[u8]) -> Option<Kind> {
    matches!(x509_parser::parse_x509_certificate(der), Ok(([], _))).then(|| Kind::Certificate(der.to_vec()))
}

/// Parses a PrivateKeyInfo, which may restrict an RSA key to PSS signatures (RFC 4055 §1.2).
pub fn private(der: &[u8]) -> Option<Kind> {
    let of_pss = || {
        let mut info = Reader::new(der).sequence()?;
        info.unsigned()?;
        let algorithm = info.sequence()?.take_whole(OID)?;
        let key = info.take(OCTET_STRING)?;
        (algorithm == PSS_OID).then(|| pkcs8::decode_pkcs1(key).ok().map(Kind::PssPrivate))?
    };
    pkcs8::decode(der).ok().map(Kind::Private).or_else(of_pss)
}

fn pkcs1_public(der: &[u8]) -> Option<Kind> {
    pkcs8::decode_pkcs1_public(der).map(|key| Kind::Public(pkcs8::rsa_public_info(&key)))
}

/// Parses an RSAPublicKey that has no PEM label. Diffie-Hellman parameters and ECDSA signatures are also pairs of
/// integers, so the second integer must look like an exponent: neither one of OpenSSL's generators (2, 3, 5) nor a
/// large number.
fn unlabelled_pkcs1_public(der: &[u8]) -> Option<Kind> {
    const MAX_EXPONENT_LENGTH: usize = 8;
    let exponent = pkcs8::decode_pkcs1_public(der)?.public_exponent;
    let is_exponent = !matches!(exponent[..], [..=5]) && exponent.len() <= MAX_EXPONENT_LENGTH;
    pkcs1_public(der).filter(|_| is_exponent)
}

/// Extracts the certificates from PKCS#7 signed data (RFC 5652 §5.1) in BER or DER. Returns `None` if it has none.
fn pkcs7(bytes: &[u8]) -> Option<Vec<Item>> {
    const CERTIFICATES: u8 = 0xa0;
    let [kind, content] = ber::split(bytes).ok()?.0.children()?[..] else { return None };
    if kind.whole.strip_prefix(PKCS7_OID)? != SIGNED_DATA {
        return None;
    }
    let fields = content.children()?.first()?.children()?;
    let [_version, _digests, _content, certificates, .., signers] = fields[..] else { return None };
    if certificates.tag != CERTIFICATES || signers.tag != ber::SET {
        return None;
    }
    // The other choices are attribute certificates, which have no key.
    let certificates = certificates.children()?.into_iter().filter(|choice| choice.tag == SEQUENCE);
    certificates
        .map(|found| Some(Item { kind: certificate(&ber::to_der(found.whole))?, name: None }))
        .collect()
}

/// Parses concatenated DER certificates.
fn certificate_chain(bytes: &[u8]) -> Option<Vec<Item>> {
    ber::series(bytes)?
        .iter()
        .map(|found| Some(Item { kind: certificate(found.whole)?, name: None }))
        .collect()
}

/// Tries to read DER as one kind of key or certificate.
type Shape = fn(&[u8]) -> Option<Kind>;

fn of_der(path: &Path, bytes: &[u8], passwords: &mut Passwords<'_>) -> Result<Vec<Item>, Problem> {
    let der = &ber::to_der(bytes)[..];
    let shapes: [Shape; 4] = [any_private, public, unlabelled_pkcs1_public, certificate];
    if let Some(kind) = shapes.iter().find_map(|shape| shape(der)) {
        return Ok(unnamed(kind));
    }
    if encrypted_parts(der).is_some() {
        return Ok(unnamed(encrypted(path, der, passwords)?));
    }
    if pkcs12::is_one(der) {
        return of_pkcs12(path, der, passwords);
    }
    pkcs7(bytes).or_else(|| certificate_chain(bytes)).ok_or_else(|| diagnosis::explain(path, bytes, None))
}

fn of_pkcs12(path: &Path, bytes: &[u8], passwords: &mut Passwords<'_>) -> Result<Vec<Item>, Problem> {
    diagnosis::check_complete(path, bytes)?;
    if !pkcs12::is_one(&ber::to_der(bytes)) {
        return Err(not_pkcs12(path));
    }
    pkcs12::items(path, bytes, &passwords.of(path)?)
}

fn not_pkcs12(path: &Path) -> Problem {
    damaged(path, "this is not a PKCS#12 file").next("`strongroom key import FILE` detects the file's format.")
}

/// Parses JSON Web Keys, SSH keys, and base64-encoded DER without PEM's BEGIN and END lines.
fn of_text(path: &Path, bytes: &[u8], passwords: &mut Passwords<'_>) -> Result<Vec<Item>, Problem> {
    if bytes.starts_with(b"openssh-key-v1\0") {
        return ssh::private(path, bytes, passwords).map(unnamed);
    }
    let text = Secret::from(config::text(bytes).unwrap_or_default().into_bytes());
    let text = std::str::from_utf8(&text).unwrap_or_default().trim();
    if let Some(items) = jwk::items(path, text) {
        return items;
    }
    if let Some(failure) = other_forms::file(path, bytes, text) {
        return Err(failure);
    }
    if text.starts_with("PuTTY-User-Key-File-") {
        return ssh::putty(path, text, passwords).map(unnamed);
    }
    if let Some(keys) = ssh::public(path, text) {
        return Ok(keys?.into_iter().flat_map(unnamed).collect());
    }
    let packed = Secret::from(text.split_whitespace().collect::<String>().into_bytes());
    match STANDARD.decode(&packed[..]).map(Secret::from) {
        Ok(der) if der.first() == Some(&SEQUENCE) => of_der(path, &der, passwords),
        // In base64, a SEQUENCE of more than 127 bytes starts with `MI`.
        Err(_) if packed.starts_with(b"MI") && packed.len() % 4 != 0 && is_text(bytes) => {
            Err(diagnosis::truncated(path, "its base64 is incomplete"))
        }
        _ => Err(other_forms::unknown(path, bytes)),
    }
}

/// Splits an EncryptedPrivateKeyInfo (RFC 5958 §3) into its AlgorithmIdentifier and its ciphertext.
pub fn encrypted_parts(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut outer = Reader::new(der);
    let mut info = outer.sequence()?;
    let (scheme, ciphertext) = (info.take_whole(SEQUENCE)?, info.take(OCTET_STRING)?);
    (info.is_empty() && outer.is_empty()).then_some((scheme, ciphertext))
}

fn encrypted(path: &Path, der: &[u8], passwords: &mut Passwords<'_>) -> Result<Kind, Problem> {
    let (scheme, ciphertext) =
        encrypted_parts(der).ok_or_else(|| diagnosis::explain(path, der, Some("ENCRYPTED PRIVATE KEY")))?;
    let unsupported = || match diagnosis::algorithm_name(scheme) {
        Some(name) => other_forms::old_encryption(
            path,
            &format!("it is encrypted in a way that is not supported: {name}"),
        )
        .because("supported: PBES2 with PBKDF2 or scrypt, and AES or triple DES"),
        None => diagnosis::explain(path, der, None),
    };
    let scheme = Scheme::read(scheme).map_err(|fault| fault.of(path, unsupported))?;
    let opened =
        scheme.open(ciphertext, &passwords.of(path)?).map_err(|fault| fault.of(path, unsupported))?;
    private(&opened).ok_or_else(|| match ber::is_well_formed(&opened) {
        true => diagnosis::explain(path, &opened, Some("key")),
        false => wrong_password(path),
    })
}

/// Reads the keys and certificates in a PKCS#12 file. Rejects any other format.
pub fn container(path: &Path, passwords: &mut Passwords<'_>) -> Result<Vec<Item>, Problem> {
    let bytes = file(path)?;
    if is_der(&bytes) { of_pkcs12(path, &bytes, passwords) } else { Err(not_pkcs12(path)) }
}
