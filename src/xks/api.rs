//! The request, response and error types of the XKS proxy API, version 1. This module only parses, validates and
//! serialises.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::{self, Deserializer, Visitor};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use strongroom_base::error::{Code, Error};
use strongroom_crypto::Secret;
use zeroize::Zeroize;

/// The maximum size of a request body, in bytes. KMS itself sends at most 4,300 bytes of plaintext and 8,192 bytes of
/// additional authenticated data.
pub(crate) const MAX_BODY_LENGTH: usize = 128 << 10;
const MAX_PLAINTEXT_OR_CIPHERTEXT_LENGTH: usize = 64 << 10;
const MAX_AAD_LENGTH: usize = 32 << 10;
const MAX_METADATA_LENGTH: usize = 20;

/// The error types of the XKS API. Each has a name and an HTTP status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum XksErrorKind {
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

impl XksErrorKind {
    pub(crate) fn status(self) -> u16 {
        match self {
            XksErrorKind::Validation
            | XksErrorKind::InvalidState
            | XksErrorKind::InvalidCiphertext
            | XksErrorKind::InvalidKeyUsage => 400,
            XksErrorKind::AuthenticationFailed => 401,
            XksErrorKind::AccessDenied => 403,
            XksErrorKind::KeyNotFound | XksErrorKind::InvalidUriPath => 404,
            XksErrorKind::Internal => 500,
            XksErrorKind::UnsupportedOperation => 501,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            XksErrorKind::Validation => "ValidationException",
            XksErrorKind::InvalidState => "InvalidStateException",
            XksErrorKind::InvalidCiphertext => "InvalidCiphertextException",
            XksErrorKind::InvalidKeyUsage => "InvalidKeyUsageException",
            XksErrorKind::AuthenticationFailed => "AuthenticationFailedException",
            XksErrorKind::AccessDenied => "AccessDeniedException",
            XksErrorKind::KeyNotFound => "KeyNotFoundException",
            XksErrorKind::InvalidUriPath => "InvalidUriPathException",
            XksErrorKind::Internal => "InternalException",
            XksErrorKind::UnsupportedOperation => "UnsupportedOperationException",
        }
    }

    pub(crate) const fn because(self, reason: &'static str) -> XksError {
        XksError { kind: self, reason }
    }
}

/// An XKS API error response. AWS KMS writes `reason` to the customer's log, so it must not contain any data from the
/// request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct XksError {
    pub kind: XksErrorKind,
    pub reason: &'static str,
}

/// The proxy is not logged in to the token, because its user's password changed or the user was deleted.
pub(crate) const PROXY_NOT_LOGGED_IN_ERROR: XksError =
    XksErrorKind::Internal.because("the proxy cannot log in to its token; its log says what to do");

impl From<Error> for XksError {
    fn from(error: Error) -> XksError {
        error.log();
        match error.code() {
            Code::UserNotLoggedIn => PROXY_NOT_LOGGED_IN_ERROR,
            _ => XksErrorKind::Internal.because(error.meaning()),
        }
    }
}

impl XksError {
    pub(crate) fn body(&self) -> Vec<u8> {
        let (name, reason) = (self.kind.name(), self.reason);
        serde_json::json!({ "errorName": name, "errorMessage": reason }).to_string().into_bytes()
    }
}

/// A string field of a request. It borrows from the body unless it contains JSON escapes, in which case the copy is
/// zeroized on drop.
#[derive(Debug)]
pub(crate) struct SensitiveStr<'a>(Cow<'a, str>);

impl Drop for SensitiveStr<'_> {
    fn drop(&mut self) {
        if let Cow::Owned(text) = &mut self.0 {
            text.zeroize();
        }
    }
}

impl std::ops::Deref for SensitiveStr<'_> {
    type Target = str;
    fn deref(&self) -> &str {
        &self.0
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for SensitiveStr<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Reader;
        impl<'de> Visitor<'de> for Reader {
            type Value = SensitiveStr<'de>;
            fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                out.write_str("a text")
            }
            fn visit_borrowed_str<E: de::Error>(self, text: &'de str) -> Result<SensitiveStr<'de>, E> {
                Ok(SensitiveStr(Cow::Borrowed(text)))
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<SensitiveStr<'de>, E> {
                Ok(SensitiveStr(Cow::Owned(text.to_owned())))
            }
        }
        deserializer.deserialize_str(Reader)
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata<'a> {
    #[serde(borrow)]
    kms_request_id: Option<SensitiveStr<'a>>,
    kms_operation: Option<SensitiveStr<'a>>,
    aws_principal_arn: Option<SensitiveStr<'a>>,
    kms_key_arn: Option<SensitiveStr<'a>>,
}

/// The body of any request. Each operation validates the fields that it needs; unknown fields are ignored.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RequestBody<'a> {
    #[serde(borrow)]
    request_metadata: Option<Metadata<'a>>,
    plaintext: Option<SensitiveStr<'a>>,
    ciphertext: Option<SensitiveStr<'a>>,
    encryption_algorithm: Option<SensitiveStr<'a>>,
    additional_authenticated_data: Option<SensitiveStr<'a>>,
    ciphertext_data_integrity_value_algorithm: Option<SensitiveStr<'a>>,
    initialization_vector: Option<SensitiveStr<'a>>,
    authentication_tag: Option<SensitiveStr<'a>>,
    ciphertext_metadata: Option<SensitiveStr<'a>>,
}

/// The request ID, KMS operation and AWS principal of a request, for logging.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct KmsCaller {
    pub(crate) request_id: String,
    pub operation: String,
    pub(crate) principal: Option<String>,
}

/// The XKS API operation that a URI path selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum XksOperation {
    Health,
    Metadata,
    Encrypt,
    Decrypt,
}

impl XksOperation {
    pub(crate) fn name(self) -> &'static str {
        match self {
            XksOperation::Health => "health",
            XksOperation::Metadata => "metadata",
            XksOperation::Encrypt => "encrypt",
            XksOperation::Decrypt => "decrypt",
        }
    }
}

pub(crate) struct EncryptRequest {
    pub(crate) plaintext: Secret,
    pub aad: Option<Vec<u8>>,
    pub(crate) wants_integrity_value: bool,
}

pub(crate) struct DecryptRequest {
    pub(crate) ciphertext: Vec<u8>,
    pub iv: Vec<u8>,
    pub tag: Vec<u8>,
    pub aad: Option<Vec<u8>>,
    pub metadata: Vec<u8>,
}

fn decode_base64_field(text: &str, max_length: usize) -> Result<Secret, XksError> {
    const FIELD_TOO_LONG_ERROR: XksError =
        XksErrorKind::UnsupportedOperation.because("a field is longer than this proxy supports");
    // Check the length before decoding.
    if text.len() > max_length.div_ceil(3) * 4 {
        return Err(FIELD_TOO_LONG_ERROR);
    }
    let mut decoded = Secret::zeroed(text.len().div_ceil(4) * 3);
    let length = STANDARD
        .decode_slice(text, &mut decoded)
        .map_err(|_| XksErrorKind::Validation.because("a field is not Base64 with padding"))?;
    decoded.truncate(length);
    if length > max_length { Err(FIELD_TOO_LONG_ERROR) } else { Ok(decoded) }
}

fn required_field<'t>(
    field: &'t Option<SensitiveStr<'_>>,
    reason: &'static str,
) -> Result<&'t str, XksError> {
    field.as_deref().ok_or(XksErrorKind::Validation.because(reason))
}

impl<'a> RequestBody<'a> {
    pub(crate) fn read(json: &'a [u8]) -> Result<RequestBody<'a>, XksError> {
        // Discard the parser's error message, which may quote the body.
        serde_json::from_slice(json)
            .map_err(|_| XksErrorKind::Validation.because("the request body is not valid JSON for this API"))
    }

    /// Validates `requestMetadata`, and returns the caller's details from it.
    pub(crate) fn caller(&self, operation: XksOperation) -> Result<KmsCaller, XksError> {
        let metadata = self
            .request_metadata
            .as_ref()
            .ok_or(XksErrorKind::Validation.because("requestMetadata is missing"))?;
        let request_id = required_field(&metadata.kms_request_id, "kmsRequestId is missing")?;
        let kms_operation = required_field(&metadata.kms_operation, "kmsOperation is missing")?;
        if operation != XksOperation::Health {
            required_field(&metadata.aws_principal_arn, "awsPrincipalArn is missing")?;
        }
        if matches!(operation, XksOperation::Encrypt | XksOperation::Decrypt) {
            required_field(&metadata.kms_key_arn, "kmsKeyArn is missing")?;
        }
        let principal = metadata.aws_principal_arn.as_deref();
        if request_id.len() > 256
            || kms_operation.len() > 256
            || principal.is_some_and(|arn| arn.len() > 2048)
        {
            return Err(XksErrorKind::Validation.because("a field of requestMetadata is too long"));
        }
        Ok(KmsCaller {
            request_id: request_id.to_owned(),
            operation: kms_operation.to_owned(),
            principal: principal.map(str::to_owned),
        })
    }

    fn check_algorithm(&self) -> Result<(), XksError> {
        match self.encryption_algorithm.as_deref() {
            Some("AES_GCM") => Ok(()),
            _ => Err(XksErrorKind::Validation.because("encryptionAlgorithm must be AES_GCM")),
        }
    }

    fn decode_aad(&self) -> Result<Option<Vec<u8>>, XksError> {
        let aad = self.additional_authenticated_data.as_deref();
        aad.map(|aad| Ok(decode_base64_field(aad, MAX_AAD_LENGTH)?.to_vec())).transpose()
    }

    pub(crate) fn to_encrypt_request(&self) -> Result<EncryptRequest, XksError> {
        let plaintext = required_field(&self.plaintext, "plaintext is missing")?;
        self.check_algorithm()?;
        let wants_integrity_value = match self.ciphertext_data_integrity_value_algorithm.as_deref() {
            None => false,
            Some("SHA_256") => true,
            Some(_) => {
                return Err(
                    XksErrorKind::Validation.because("ciphertextDataIntegrityValueAlgorithm must be SHA_256")
                );
            }
        };
        Ok(EncryptRequest {
            plaintext: decode_base64_field(plaintext, MAX_PLAINTEXT_OR_CIPHERTEXT_LENGTH)?,
            aad: self.decode_aad()?,
            wants_integrity_value,
        })
    }

    pub(crate) fn to_decrypt_request(&self) -> Result<DecryptRequest, XksError> {
        let ciphertext = required_field(&self.ciphertext, "ciphertext is missing")?;
        let iv = required_field(&self.initialization_vector, "initializationVector is missing")?;
        let tag = required_field(&self.authentication_tag, "authenticationTag is missing")?;
        self.check_algorithm()?;
        let decode_with_length = |text: &str, lengths: &[usize], reason| {
            let decoded = decode_base64_field(text, MAX_PLAINTEXT_OR_CIPHERTEXT_LENGTH)?.to_vec();
            if lengths.contains(&decoded.len()) {
                Ok(decoded)
            } else {
                Err(XksErrorKind::Validation.because(reason))
            }
        };
        let metadata = match self.ciphertext_metadata.as_deref() {
            None => Vec::new(),
            Some(text) => decode_base64_field(text, MAX_PLAINTEXT_OR_CIPHERTEXT_LENGTH)?.to_vec(),
        };
        if metadata.len() > MAX_METADATA_LENGTH {
            return Err(XksErrorKind::Validation.because("ciphertextMetadata is longer than 20 bytes"));
        }
        Ok(DecryptRequest {
            ciphertext: decode_base64_field(ciphertext, MAX_PLAINTEXT_OR_CIPHERTEXT_LENGTH)?.to_vec(),
            iv: decode_with_length(iv, &[12, 16], "initializationVector must be 12 or 16 bytes long")?,
            tag: decode_with_length(tag, &[16], "authenticationTag must be 16 bytes long")?,
            aad: self.decode_aad()?,
            metadata,
        })
    }
}

fn encode_base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// The response to an Encrypt request.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct EncryptResponse {
    authentication_tag: String,
    ciphertext: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    ciphertext_data_integrity_value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ciphertext_metadata: Option<String>,
    initialization_vector: String,
}

impl EncryptResponse {
    pub(crate) fn new(
        ciphertext: &[u8],
        iv: &[u8],
        tag: &[u8],
        metadata: &[u8],
        integrity: Option<&[u8]>,
    ) -> EncryptResponse {
        EncryptResponse {
            authentication_tag: encode_base64(tag),
            ciphertext: encode_base64(ciphertext),
            ciphertext_data_integrity_value: integrity.map(encode_base64),
            ciphertext_metadata: Some(metadata).filter(|metadata| !metadata.is_empty()).map(encode_base64),
            initialization_vector: encode_base64(iv),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUEST_METADATA: &str = r#""requestMetadata":{"kmsRequestId":"r","kmsOperation":"Encrypt","awsPrincipalArn":"arn:a","kmsKeyArn":"arn:k","new":[1]}"#;

    fn to_encrypt_request(fields: &str) -> Result<EncryptRequest, XksError> {
        let text = format!("{{{REQUEST_METADATA},{fields}}}");
        let body = RequestBody::read(text.as_bytes())?;
        body.caller(XksOperation::Encrypt)?;
        body.to_encrypt_request()
    }

    #[test]
    fn encrypt_request_allows_escapes_and_unknown_fields() {
        let read =
            to_encrypt_request(r#""plaintext":"\/\/8=","encryptionAlgorithm":"AES_GCM","other":{}"#).unwrap();
        assert_eq!((&*read.plaintext, read.aad, read.wants_integrity_value), (&[255, 255][..], None, false));
    }

    #[test]
    fn invalid_fields_return_the_matching_error() {
        let long = "A".repeat(4 * MAX_PLAINTEXT_OR_CIPHERTEXT_LENGTH);
        let cases = [
            (r#""encryptionAlgorithm":"AES_GCM""#, XksErrorKind::Validation),
            (r#""plaintext":"AAAA""#, XksErrorKind::Validation),
            (r#""plaintext":"AAAA","encryptionAlgorithm":"RSA""#, XksErrorKind::Validation),
            (r#""plaintext":7,"encryptionAlgorithm":"AES_GCM""#, XksErrorKind::Validation),
            (r#""plaintext":"AA","encryptionAlgorithm":"AES_GCM""#, XksErrorKind::Validation),
            (
                &format!(r#""plaintext":"{long}","encryptionAlgorithm":"AES_GCM""#),
                XksErrorKind::UnsupportedOperation,
            ),
        ];
        for (fields, kind) in cases {
            assert_eq!(
                to_encrypt_request(fields).err().map(|refusal| refusal.kind),
                Some(kind),
                "{fields:.60}"
            );
        }
    }

    #[test]
    fn required_request_metadata_depends_on_operation() {
        let is_valid =
            |json: &str, operation| RequestBody::read(json.as_bytes()).unwrap().caller(operation).is_ok();
        let short = r#"{"requestMetadata":{"kmsRequestId":"r","kmsOperation":"New"}}"#;
        assert!(
            is_valid(short, XksOperation::Health)
                && !is_valid(short, XksOperation::Metadata)
                && !is_valid("{}", XksOperation::Health)
        );
        let longer = r#"{"requestMetadata":{"kmsRequestId":"r","kmsOperation":"New","awsPrincipalArn":"a"}}"#;
        assert!(is_valid(longer, XksOperation::Metadata) && !is_valid(longer, XksOperation::Decrypt));
    }
}
