//! A mock of AWS KMS as a client of the external key store (XKS) proxy. It starts the proxy and sends it signed
//! requests over TLS.
//!
//! Nothing here uses the code under test. The signatures, the integrity value and the additional data of AES-GCM are
//! computed from the published specification of the API.

mod certificates;
mod connection;
pub mod key_store;
mod proxy;
mod request;

pub use certificates::Certificates;
pub use connection::{Connection, HttpResponse, KmsConnector};
pub use proxy::Proxy;
pub use request::Request;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::path::Path;

pub fn base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// Decodes a base64 field. A missing field yields no bytes.
pub fn bytes(field: &Value) -> Vec<u8> {
    field.as_str().map_or_else(Vec::new, |text| STANDARD.decode(text).expect("base64"))
}

/// Computes the ciphertext data integrity value of the AWS XKS API: SHA-256 over the AAD, metadata, IV, ciphertext and
/// tag.
pub fn compute_integrity_value(
    additional: &[u8],
    metadata: &[u8],
    iv: &[u8],
    ciphertext: &[u8],
    tag: &[u8],
) -> Vec<u8> {
    Sha256::digest([additional, metadata, iv, ciphertext, tag].concat()).to_vec()
}

/// Builds the AAD for AES-GCM: the additional data and the ciphertext metadata, each prefixed by its length. With
/// `digested`, the additional data is replaced by its SHA-256, as in AWS's sample proxy.
pub fn gcm_aad(additional: Option<&[u8]>, metadata: &[u8], digested: bool) -> Vec<u8> {
    let supplied_aad = additional.unwrap_or_default();
    let inner = match additional {
        Some(data) if digested => Sha256::digest(data).to_vec(),
        _ => supplied_aad.to_vec(),
    };
    let lengths = ((supplied_aad.len() as u16).to_be_bytes(), [metadata.len() as u8]);
    [&lengths.0[..], &inner, &lengths.1, metadata].concat()
}

/// KMS's view of an external key store: its URI path and credentials.
#[derive(Clone, Debug)]
pub struct ExternalKeyStore {
    /// The key store's URI path, such as `/pay/kms/xks/v1`.
    pub path: String,
    pub region: String,
    pub access_key_id: String,
    pub secret: String,
}

impl ExternalKeyStore {
    /// Reads the configuration file that is meant for upload to the KMS console.
    pub fn read(file: &Path, region: &str) -> ExternalKeyStore {
        let file: Value =
            serde_json::from_slice(&std::fs::read(file).expect("the console's file")).expect("JSON");
        let text = |value: &Value| value.as_str().expect("a text").to_owned();
        let credential = &file["XksProxyAuthenticationCredential"];
        ExternalKeyStore {
            path: text(&file["XksProxyUriPath"]),
            region: region.to_owned(),
            access_key_id: text(&credential["AccessKeyId"]),
            secret: text(&credential["RawSecretAccessKey"]),
        }
    }

    /// Builds an XKS API request. `path` is relative to the key store's URI path. The body has the request metadata
    /// that AWS KMS sends, plus `fields`.
    pub fn request(&self, path: &str, operation: &str, fields: Value) -> Request {
        let mut body = json!({"requestMetadata": {
            "awsPrincipalArn": "arn:aws:iam::123456789012:user/Alice",
            "kmsKeyArn": "arn:aws:kms:eu-central-1:123456789012:key/1234abcd-12ab-34cd-56ef-1234567890ab",
            "kmsOperation": operation,
            "kmsRequestId": "4112f4d6-db54-4af4-ae30-c55a22a8dfae",
            "kmsViaService": "ebs"}});
        let fields = fields.as_object().expect("fields").clone();
        body.as_object_mut().expect("fields").extend(fields);
        Request::new(self, &format!("{}/{path}", self.path), &body)
    }

    /// Builds a load balancer's health check, which carries no credentials.
    pub fn ping(&self) -> Request {
        Request {
            method: "GET".into(),
            path: "/ping".into(),
            body: Vec::new(),
            authorization: Some(String::new()),
            ..self.health()
        }
    }

    pub fn health(&self) -> Request {
        self.request("health", "KmsHealthCheck", json!({}))
    }

    pub fn metadata(&self, key: &str) -> Request {
        self.request(&format!("keys/{key}/metadata"), "CreateKey", json!({}))
    }

    /// Builds an encrypt request that also requests an integrity value, as KMS does.
    pub fn encrypt(&self, key: &str, plaintext: &[u8], additional: Option<&[u8]>) -> Request {
        let mut fields = json!({"plaintext": base64(plaintext), "encryptionAlgorithm": "AES_GCM",
            "ciphertextDataIntegrityValueAlgorithm": "SHA_256"});
        if let Some(additional) = additional {
            fields["additionalAuthenticatedData"] = base64(additional).into();
        }
        self.request(&format!("keys/{key}/encrypt"), "Encrypt", fields)
    }

    /// Builds a decrypt request from an encrypt response, as KMS does.
    pub fn decrypt(&self, key: &str, encrypted: &Value, additional: Option<&[u8]>) -> Request {
        let mut fields = json!({"encryptionAlgorithm": "AES_GCM"});
        for name in ["ciphertext", "initializationVector", "authenticationTag", "ciphertextMetadata"] {
            if let Some(value) = encrypted.get(name) {
                fields[name] = value.clone();
            }
        }
        if let Some(additional) = additional {
            fields["additionalAuthenticatedData"] = base64(additional).into();
        }
        self.request(&format!("keys/{key}/decrypt"), "Decrypt", fields)
    }
}
