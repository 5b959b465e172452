//! The objects in which a token keeps its external key stores for AWS KMS.

use serde::{Deserialize, Serialize};

/// CKA_APPLICATION of a store.
pub const STORE: &str = crate::token::KMS_STORE;
/// CKA_APPLICATION of an entry in a store's list of keys.
pub const KEY: &str = "AWS KMS key";

/// What a store's data object says.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub struct Settings {
    pub prefix: String,
    pub region: String,
    #[serde(default)]
    pub opens_sample_proxy: bool,
    /// The access key ids that are valid, newest first.
    pub credentials: Vec<String>,
}

impl Settings {
    /// The path that KMS gets.
    pub fn uri_path(&self) -> String {
        format!("/{}/kms/xks/v1", self.prefix)
    }
}

pub fn label_of_credentials(store: &str, access_key_id: &str) -> String {
    format!("AWS KMS {store} {access_key_id}")
}
