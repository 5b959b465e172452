//! The request, response and error types of the XKS proxy API, version 1. This module only parses, validates and
//! serialises.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::{self, Deserializer, Visitor};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use strongroom_base::error::Error;
use strongroom_crypto::Secret;
use zeroize::Zeroize;

/// Size limits in bytes for a request body and, below, for its fields. KMS sends up to 4,300 bytes of plaintext and
/// 8,192 bytes of additional authenticated data.
pub const LONGEST_BODY: usize = 128 << 10;
const LONGEST_TEXT: usize = 64 << 10;
const LONGEST_AAD: usize = 32 << 10;
const LONGEST_METADATA: usize = 20;

/// The error types of the XKS API. Each has a name and an HTTP status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Validation,
    InvalidState,
    InvalidCiphertext,
    InvalidKeyUsage,
    AuthenticationFailed,
    AccessDenied,
    KeyNotFound,
    InvalidUriPath,
    Internal,
    UnsupportedOperation,
}

impl Kind {
    pub fn status(self) -> u16 {
        match self {
            Kind::Validation | Kind::InvalidState | Kind::InvalidCiphertext | Kind::InvalidKeyUsage => 400,
            Kind::AuthenticationFailed => 401,
            Kind::AccessDenied => 403,
            Kind::KeyNotFound | Kind::InvalidUriPath => 404,
            Kind::Internal => 500,
            Kind::UnsupportedOperation => 501,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Kind::Validation => "ValidationException",
            Kind::InvalidState => "InvalidStateException",
            Kind::InvalidCiphertext => "InvalidCiphertextException",
            Kind::InvalidKeyUsage => "InvalidKeyUsageException",
            Kind::AuthenticationFailed => "AuthenticationFailedException",
            Kind::AccessDenied => "AccessDeniedException",
            Kind::KeyNotFound => "KeyNotFoundException",
            Kind::InvalidUriPath => "InvalidUriPathException",
            Kind::Internal => "InternalException",
            Kind::UnsupportedOperation => "UnsupportedOperationException",
        }
    }
}

/// An error response. KMS shows the reason in its user's log, so it must not contain any data from the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refusal {
    pub kind: Kind,
    pub reason: &'static str,
}

impl Kind {
    pub const fn because(self, reason: &'static str) -> Refusal {
        Refusal { kind: self, reason }
    }
}

/// The proxy is not logged in to the token, because its user's password changed or the user was deleted.
pub const LOGGED_OUT: Refusal =
    Kind::Internal.because("the proxy cannot log in to its token; its log says what to do");

impl From<Error> for Refusal {
    fn from(error: Error) -> Refusal {
        match error {
            Error::UserNotLoggedIn => LOGGED_OUT,
            other => Kind::Internal.because(other.cause()),
        }
    }
}

impl Refusal {
    pub fn body(&self) -> Vec<u8> {
        let (name, reason) = (self.kind.name(), self.reason);
        serde_json::json!({ "errorName": name, "errorMessage": reason }).to_string().into_bytes()
    }
}

/// A string field of a request. It borrows from the body unless it contains JSON escapes, in which case the copy is
/// zeroized on drop.
#[derive(Debug)]
pub struct Text<'a>(Cow<'a, str>);

impl Drop for Text<'_> {
    fn drop(&mut self) {
        if let Cow::Owned(text) = &mut self.0 {
            text.zeroize();
        }
    }
}

impl std::ops::Deref for Text<'_> {
    type Target = str;
    fn deref(&self) -> &str {
        &self.0
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for Text<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Reader;
        impl<'de> Visitor<'de> for Reader {
            type Value = Text<'de>;
            fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                out.write_str("a text")
            }
            fn visit_borrowed_str<E: de::Error>(self, text: &'de str) -> Result<Text<'de>, E> {
                Ok(Text(Cow::Borrowed(text)))
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<Text<'de>, E> {
                Ok(Text(Cow::Owned(text.to_owned())))
            }
        }
        deserializer.deserialize_str(Reader)
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata<'a> {
    #[serde(borrow)]
    kms_request_id: Option<Text<'a>>,
    kms_operation: Option<Text<'a>>,
    aws_principal_arn: Option<Text<'a>>,
    kms_key_arn: Option<Text<'a>>,
}

/// The body of any request. Each operation validates the fields that it needs; unknown fields are ignored.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Body<'a> {
    #[serde(borrow)]
    request_metadata: Option<Metadata<'a>>,
    plaintext: Option<Text<'a>>,
    ciphertext: Option<Text<'a>>,
    encryption_algorithm: Option<Text<'a>>,
    additional_authenticated_data: Option<Text<'a>>,
    ciphertext_data_integrity_value_algorithm: Option<Text<'a>>,
    initialization_vector: Option<Text<'a>>,
    authentication_tag: Option<Text<'a>>,
    ciphertext_metadata: Option<Text<'a>>,
}

/// The request ID, KMS operation and AWS principal of a request, for logging.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    pub request_id: String,
    pub operation: String,
    pub principal: Option<String>,
}

/// The XKS API operation that a URI path selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Health,
    Metadata,
    Encrypt,
    Decrypt,
}

impl Operation {
    pub fn name(self) -> &'static str {
        match self {
            Operation::Health => "health",
            Operation::Metadata => "metadata",
            Operation::Encrypt => "encrypt",
            Operation::Decrypt => "decrypt",
        }
    }
}

pub struct Encryption {
    pub plaintext: Secret,
    pub aad: Option<Vec<u8>>,
    pub wants_integrity_value: bool,
}

pub struct Decryption {
    pub ciphertext: Vec<u8>,
    pub iv: Vec<u8>,
    pub tag: Vec<u8>,
    pub aad: Option<Vec<u8>>,
    pub metadata: Vec<u8>,
}

fn bytes(text: &str, most: usize) -> Result<Secret, Refusal> {
    const TOO_LONG: Refusal =
        Kind::UnsupportedOperation.because("a field is longer than this proxy supports");
    // Check the length before decoding.
    if text.len() > most.div_ceil(3) * 4 {
        return Err(TOO_LONG);
    }
    let mut decoded = Secret::zeroed(text.len().div_ceil(4) * 3);
    let length = STANDARD
        .decode_slice(text, &mut decoded)
        .map_err(|_| Kind::Validation.because("a field is not Base64 with padding"))?;
    decoded.truncate(length);
    if length > most { Err(TOO_LONG) } else { Ok(decoded) }
}

fn needed<'t>(field: &'t Option<Text<'_>>, reason: &'static str) -> Result<&'t str, Refusal> {
    field.as_deref().ok_or(Kind::Validation.because(reason))
}

impl<'a> Body<'a> {
    pub fn read(json: &'a [u8]) -> Result<Body<'a>, Refusal> {
        // Discard the parser's error message, which may quote the body.
        serde_json::from_slice(json)
            .map_err(|_| Kind::Validation.because("the body is not the JSON that the API has"))
    }

    /// Validates `requestMetadata`, and returns the caller's details from it.
    pub fn caller(&self, operation: Operation) -> Result<Caller, Refusal> {
        let metadata =
            self.request_metadata.as_ref().ok_or(Kind::Validation.because("requestMetadata is missing"))?;
        let request_id = needed(&metadata.kms_request_id, "kmsRequestId is missing")?;
        let kms_operation = needed(&metadata.kms_operation, "kmsOperation is missing")?;
        if operation != Operation::Health {
            needed(&metadata.aws_principal_arn, "awsPrincipalArn is missing")?;
        }
        if matches!(operation, Operation::Encrypt | Operation::Decrypt) {
            needed(&metadata.kms_key_arn, "kmsKeyArn is missing")?;
        }
        let principal = metadata.aws_principal_arn.as_deref();
        if request_id.len() > 256
            || kms_operation.len() > 256
            || principal.is_some_and(|arn| arn.len() > 2048)
        {
            return Err(Kind::Validation.because("a field of requestMetadata is too long"));
        }
        Ok(Caller {
            request_id: request_id.to_owned(),
            operation: kms_operation.to_owned(),
            principal: principal.map(str::to_owned),
        })
    }

    fn check_algorithm(&self) -> Result<(), Refusal> {
        match self.encryption_algorithm.as_deref() {
            Some("AES_GCM") => Ok(()),
            _ => Err(Kind::Validation.because("encryptionAlgorithm must be AES_GCM")),
        }
    }

    fn aad(&self) -> Result<Option<Vec<u8>>, Refusal> {
        let aad = self.additional_authenticated_data.as_deref();
        aad.map(|aad| Ok(bytes(aad, LONGEST_AAD)?.to_vec())).transpose()
    }

    pub fn encryption(&self) -> Result<Encryption, Refusal> {
        let plaintext = needed(&self.plaintext, "plaintext is missing")?;
        self.check_algorithm()?;
        let wants_integrity_value = match self.ciphertext_data_integrity_value_algorithm.as_deref() {
            None => false,
            Some("SHA_256") => true,
            Some(_) => {
                return Err(Kind::Validation.because("ciphertextDataIntegrityValueAlgorithm must be SHA_256"));
            }
        };
        Ok(Encryption { plaintext: bytes(plaintext, LONGEST_TEXT)?, aad: self.aad()?, wants_integrity_value })
    }

    pub fn decryption(&self) -> Result<Decryption, Refusal> {
        let ciphertext = needed(&self.ciphertext, "ciphertext is missing")?;
        let iv = needed(&self.initialization_vector, "initializationVector is missing")?;
        let tag = needed(&self.authentication_tag, "authenticationTag is missing")?;
        self.check_algorithm()?;
        let exact = |text: &str, lengths: &[usize], reason| {
            let decoded = bytes(text, LONGEST_TEXT)?.to_vec();
            if lengths.contains(&decoded.len()) { Ok(decoded) } else { Err(Kind::Validation.because(reason)) }
        };
        let metadata = match self.ciphertext_metadata.as_deref() {
            None => Vec::new(),
            Some(text) => bytes(text, LONGEST_TEXT)?.to_vec(),
        };
        if metadata.len() > LONGEST_METADATA {
            return Err(Kind::Validation.because("ciphertextMetadata is longer than 20 bytes"));
        }
        Ok(Decryption {
            ciphertext: bytes(ciphertext, LONGEST_TEXT)?.to_vec(),
            iv: exact(iv, &[12, 16], "initializationVector has 12 or 16 bytes")?,
            tag: exact(tag, &[16], "authenticationTag has 16 bytes")?,
            aad: self.aad()?,
            metadata,
        })
    }
}

fn base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// The response to an Encrypt request.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Encrypted {
    authentication_tag: String,
    ciphertext: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    ciphertext_data_integrity_value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ciphertext_metadata: Option<String>,
    initialization_vector: String,
}

impl Encrypted {
    pub fn new(
        ciphertext: &[u8],
        iv: &[u8],
        tag: &[u8],
        metadata: &[u8],
        integrity: Option<&[u8]>,
    ) -> Encrypted {
        Encrypted {
            authentication_tag: base64(tag),
            ciphertext: base64(ciphertext),
            ciphertext_data_integrity_value: integrity.map(base64),
            ciphertext_metadata: Some(metadata).filter(|metadata| !metadata.is_empty()).map(base64),
            initialization_vector: base64(iv),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WHO: &str = r#""requestMetadata":{"kmsRequestId":"r","kmsOperation":"Encrypt","awsPrincipalArn":"arn:a","kmsKeyArn":"arn:k","new":[1]}"#;

    fn encryption(fields: &str) -> Result<Encryption, Refusal> {
        let text = format!("{{{WHO},{fields}}}");
        let body = Body::read(text.as_bytes())?;
        body.caller(Operation::Encrypt)?;
        body.encryption()
    }

    #[test]
    fn an_encryption_is_read_with_escapes_and_unknown_fields() {
        let read = encryption(r#""plaintext":"\/\/8=","encryptionAlgorithm":"AES_GCM","other":{}"#).unwrap();
        assert_eq!((&*read.plaintext, read.aad, read.wants_integrity_value), (&[255, 255][..], None, false));
    }

    #[test]
    fn each_wrong_field_has_its_error() {
        let long = "A".repeat(4 * LONGEST_TEXT);
        let cases = [
            (r#""encryptionAlgorithm":"AES_GCM""#, Kind::Validation),
            (r#""plaintext":"AAAA""#, Kind::Validation),
            (r#""plaintext":"AAAA","encryptionAlgorithm":"RSA""#, Kind::Validation),
            (r#""plaintext":7,"encryptionAlgorithm":"AES_GCM""#, Kind::Validation),
            (r#""plaintext":"AA","encryptionAlgorithm":"AES_GCM""#, Kind::Validation),
            (&format!(r#""plaintext":"{long}","encryptionAlgorithm":"AES_GCM""#), Kind::UnsupportedOperation),
        ];
        for (fields, kind) in cases {
            assert_eq!(encryption(fields).err().map(|refusal| refusal.kind), Some(kind), "{fields:.60}");
        }
    }

    #[test]
    fn who_asks_must_be_said_as_each_operation_wants_it() {
        let who = |json: &str, operation| Body::read(json.as_bytes()).unwrap().caller(operation).is_ok();
        let short = r#"{"requestMetadata":{"kmsRequestId":"r","kmsOperation":"New"}}"#;
        assert!(
            who(short, Operation::Health)
                && !who(short, Operation::Metadata)
                && !who("{}", Operation::Health)
        );
        let longer = r#"{"requestMetadata":{"kmsRequestId":"r","kmsOperation":"New","awsPrincipalArn":"a"}}"#;
        assert!(who(longer, Operation::Metadata) && !who(longer, Operation::Decrypt));
    }
}
