//! The data objects in which a token stores the configuration of its AWS KMS external key stores (XKS).

use serde::{Deserialize, Serialize};

/// The CKA_APPLICATION value of the data object that holds the settings of an AWS KMS external key store.
pub const STORE_APPLICATION: &str = crate::token::KMS_STORE_APPLICATION;
/// The CKA_APPLICATION value of a data object that adds one key to an AWS KMS external key store.
pub const KEY_APPLICATION: &str = "AWS KMS key";

/// The settings of a key store, as stored in its data object.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub struct KeyStoreSettings {
    pub prefix: String,
    pub region: String,
    #[serde(default)]
    pub opens_sample_proxy: bool,
    /// The access key IDs with which AWS KMS may authenticate to this key store, newest first.
    pub credentials: Vec<String>,
}

impl KeyStoreSettings {
    /// Returns the URI path at which AWS KMS reaches this key store.
    pub fn uri_path(&self) -> String {
        format!("/{}/kms/xks/v1", self.prefix)
    }
}

pub fn credentials_label(store: &str, access_key_id: &str) -> String {
    format!("AWS KMS {store} {access_key_id}")
}
