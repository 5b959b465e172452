//! The `[kms]` table: the listen address, TLS settings and users of `strongroom kms serve`, the proxy for AWS KMS.

use super::ConfigResult;
use super::address::ListenAddress;
use super::file::validate_metrics_address;
use super::paths::resolve_path;
use serde::Deserialize;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// The address, certificates and users of the proxy for AWS KMS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KmsConfig {
    /// `address`: the listen address to which AWS KMS connects. Default `0.0.0.0:443`.
    pub address: SocketAddr,
    /// `certificate`: the server's certificate and any intermediate certificates, as PEM. The file is reloaded when it
    /// changes.
    pub certificate: Option<PathBuf>,
    /// `private_key`: the certificate's key, as PEM.
    pub private_key: Option<PathBuf>,
    /// `client_ca`: the CAs that client certificates are verified against, as PEM. If absent, no client certificate is
    /// requested.
    pub client_ca: Option<PathBuf>,
    /// `client_name`: the accepted names (CN or DNS name) of client certificates, as one name or a list. If absent, any
    /// name is accepted.
    pub client_names: Vec<String>,
    /// `metrics`: the address at which the proxy serves OpenMetrics. It must be a loopback address unless
    /// `metrics_from_network` is true. If absent, no metrics are served.
    pub metrics: Option<SocketAddr>,
    /// `[[kms.user]]`: the users whose key stores are served. If empty, the proxy serves the key stores of the user who
    /// starts it.
    pub users: Vec<KmsUser>,
    /// `[[kms.allow]]`: rules that limit which AWS principals may use a key. If empty, every principal that AWS KMS
    /// authorises is allowed.
    pub allowed: Vec<KmsAccessRule>,
}

/// A crypto user whose key stores the proxy serves: one `[[kms.user]]` table.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KmsUser {
    /// `name`: the name of the crypto user (a token account that owns keys).
    pub name: String,
    /// `password_file`: the file with the user's password, which must be readable only by its owner. If absent, the
    /// systemd credential `kms-NAME` is used.
    pub password_file: Option<PathBuf>,
}

/// A rule that limits which KMS callers may use a key: one `[[kms.allow]]` table.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KmsAccessRule {
    /// `store`: the key store's name.
    pub store: String,
    /// `key`: the ID of a key in that store. If absent, the rule applies to every key of the store.
    key: Option<String>,
    /// `principals`: the ARNs of the permitted callers, as KMS sends them. A trailing `*` matches any suffix.
    principals: Vec<String>,
}

impl KmsAccessRule {
    /// Returns whether this access rule applies to the key with ID `key` in the key store `store`.
    pub fn applies_to_key(&self, store: &str, key: &str) -> bool {
        self.store == store && self.key.as_ref().is_none_or(|own| own == key)
    }

    fn matches_principal(&self, principal: &str) -> bool {
        self.principals.iter().any(|one| match one.strip_suffix('*') {
            Some(start) => principal.starts_with(start),
            None => one == principal,
        })
    }
}

/// Returns whether a KMS principal may use a key. Every rule that applies to the key must list the principal.
pub fn principal_may_use_key(allowed: &[KmsAccessRule], store: &str, key: &str, principal: &str) -> bool {
    allowed.iter().filter(|one| one.applies_to_key(store, key)).all(|one| one.matches_principal(principal))
}

impl Default for KmsConfig {
    fn default() -> KmsConfig {
        KmsConfig {
            address: SocketAddr::from(([0, 0, 0, 0], 443)),
            certificate: None,
            private_key: None,
            client_ca: None,
            client_names: Vec::new(),
            metrics: None,
            users: Vec::new(),
            allowed: Vec::new(),
        }
    }
}

/// The `client_name` option: one certificate name, or a list, because AWS KMS uses a different client certificate name
/// in each region.
#[derive(Deserialize)]
#[serde(untagged)]
enum ClientNames {
    One(String),
    Several(Vec<String>),
}

impl Default for ClientNames {
    fn default() -> ClientNames {
        ClientNames::Several(Vec::new())
    }
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawKmsConfig {
    address: Option<ListenAddress>,
    certificate: Option<PathBuf>,
    private_key: Option<PathBuf>,
    client_ca: Option<PathBuf>,
    #[serde(default)]
    client_name: ClientNames,
    metrics: Option<ListenAddress>,
    #[serde(default)]
    metrics_from_network: bool,
    #[serde(default)]
    user: Vec<KmsUser>,
    #[serde(default)]
    allow: Vec<KmsAccessRule>,
}

impl RawKmsConfig {
    pub(crate) fn validate(self, directory: &Path) -> ConfigResult<KmsConfig> {
        let client_names = match self.client_name {
            ClientNames::One(name) => vec![name],
            ClientNames::Several(names) => names,
        };
        if !client_names.is_empty() && self.client_ca.is_none() {
            return Err("[kms]: the option client_name requires the option client_ca".into());
        }
        let resolve = |path: Option<PathBuf>| path.map(|path| resolve_path(directory, &path));
        let user = |user: KmsUser| KmsUser { password_file: resolve(user.password_file), ..user };
        Ok(KmsConfig {
            address: self.address.map_or(KmsConfig::default().address, |address| address.0),
            certificate: resolve(self.certificate),
            private_key: resolve(self.private_key),
            client_ca: resolve(self.client_ca),
            client_names,
            metrics: validate_metrics_address("kms", self.metrics, self.metrics_from_network)?,
            users: self.user.into_iter().map(user).collect(),
            allowed: self.allow,
        })
    }
}
