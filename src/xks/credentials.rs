//! Generates the SigV4 credentials with which AWS KMS signs its requests, and the configuration file that passes them
//! to KMS.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use strongroom_base::error::Result;
use strongroom_crypto::{Secret, random};
use zeroize::Zeroizing;

pub struct SigV4Credentials {
    /// The access key ID: 20 random characters from A-Z and 2-7.
    pub access_key_id: String,
    /// The secret access key: 32 random bytes in Base64.
    pub secret: Secret,
}

impl SigV4Credentials {
    pub fn new() -> Result<SigV4Credentials> {
        const BASE32_ALPHABET: &[u8; 32] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
        let mut id = [0; 20];
        random::fill(&mut id)?;
        let letter = |byte: &u8| char::from(BASE32_ALPHABET[usize::from(byte % 32)]);
        let secret = Zeroizing::new(STANDARD.encode(&*Secret::random(32)?));
        Ok(SigV4Credentials {
            access_key_id: id.iter().map(letter).collect(),
            secret: secret.as_bytes().into(),
        })
    }

    /// Returns the proxy configuration file to upload in the AWS KMS console.
    pub fn to_console_config_json(&self, uri_path: &str) -> Zeroizing<String> {
        Zeroizing::new(
            json!({
                "XksProxyUriPath": uri_path,
                "XksProxyAuthenticationCredential": {
                    "AccessKeyId": self.access_key_id,
                    "RawSecretAccessKey": String::from_utf8_lossy(&self.secret),
                },
            })
            .to_string(),
        )
    }
}
