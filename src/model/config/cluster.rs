//! `[slot.cluster]`: the etcd through which a token is replicated, and when a change counts as committed.

use super::ConfigResult;
use super::address::ListenAddress;
use super::file::{validate_metrics_address, validate_range_or_default};
use super::paths::resolve_path;
use serde::Deserialize;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// The default of etcd's `--max-request-bytes`, with which the managed etcd runs.
const MANAGED_MAX_REQUEST_BYTES: u32 = 1536 << 10;
const MIN_REQUEST_BYTES: u32 = 64 << 10;

/// `[slot.cluster]`: the etcd connection settings, and the durability that a change needs before it is acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterConfig {
    pub etcd: EtcdConfig,
    /// `prefix`: the prefix of all etcd keys that this cluster uses. Default `strongroom/`.
    pub prefix: String,
    /// `durability`: when a change counts as committed. With `quorum` (default), a majority of etcd's servers must have
    /// stored it. With `local`, only this host's disk must have it.
    pub durability: Durability,
    /// `quorum_timeout_ms`: how long a call waits for a majority of etcd's servers, 100..=600000. Default 5000.
    pub quorum_timeout_ms: u64,
    /// `metrics`: the address at which the replication daemon, `strongroom agent`, serves OpenMetrics. It must be a
    /// loopback address unless `metrics_from_network` is true. If absent, no metrics are served.
    pub metrics: Option<SocketAddr>,
    /// `background`: whether the PKCS#11 module replicates the token in a background thread when the replication daemon
    /// (`strongroom agent`) is not running. Default true; ignored if the program forbids threads. Always false for a
    /// managed etcd, which can be reached only while the service runs and replicates.
    pub background: bool,
}

/// Who runs a cluster's etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EtcdConfig {
    /// The operator runs etcd.
    External(ExternalEtcd),
    /// `managed = true`: `strongroom serve` runs etcd.
    Managed(ManagedEtcd),
}

/// How this host connects to an etcd that the operator runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExternalEtcd {
    /// `endpoints`: addresses of etcd's servers, `https://host:port`, tried in turn.
    pub endpoints: Vec<String>,
    /// `ca`: the certificate of the CA that issued the etcd servers' certificates (PEM).
    pub ca: PathBuf,
    /// `certificate`, `key`: the certificate that this host shows to etcd, and its private key (PEM).
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// `user`, `password_file`: the user name and password file with which this host authenticates to etcd. If absent,
    /// no password is used.
    pub user: Option<(String, PathBuf)>,
    /// `max_request_bytes`: etcd's `--max-request-bytes`. If absent, no record is refused for its size.
    pub max_request_bytes: Option<u32>,
}

/// How the service runs etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManagedEtcd {
    /// The slot's token file. etcd's data and sockets are in a directory beside it.
    pub token: PathBuf,
    /// `etcd`: the etcd program. If absent, the one that is installed with Strongroom is used.
    pub program: Option<PathBuf>,
    /// `confine_etcd`: whether etcd runs in a Landlock sandbox. Default true.
    pub confine: bool,
}

/// When a change counts as committed: on the local disk, or on a quorum of etcd's servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    Local,
    Quorum,
}

impl ClusterConfig {
    /// Returns the settings of the managed etcd, or `None` if the operator runs etcd.
    pub fn managed(&self) -> Option<&ManagedEtcd> {
        match &self.etcd {
            EtcdConfig::Managed(managed) => Some(managed),
            EtcdConfig::External(_) => None,
        }
    }

    /// Returns the settings of the operator's etcd, or `None` if etcd is managed.
    pub fn external(&self) -> Option<&ExternalEtcd> {
        match &self.etcd {
            EtcdConfig::External(external) => Some(external),
            EtcdConfig::Managed(_) => None,
        }
    }

    /// Returns the size of the largest request that etcd accepts, if it is known.
    pub fn max_request_bytes(&self) -> Option<u32> {
        self.external().map_or(Some(MANAGED_MAX_REQUEST_BYTES), |external| external.max_request_bytes)
    }

    /// Returns a test configuration whose etcd endpoint is unreachable.
    #[cfg(any(test, feature = "testing"))]
    pub fn for_test() -> ClusterConfig {
        ClusterConfig {
            etcd: EtcdConfig::External(ExternalEtcd {
                endpoints: vec!["https://127.0.0.1:1".into()],
                ca: "ca".into(),
                certificate: "certificate".into(),
                key: "key".into(),
                user: None,
                max_request_bytes: None,
            }),
            prefix: "strongroom/".into(),
            durability: Durability::Quorum,
            quorum_timeout_ms: 100,
            metrics: None,
            background: false,
        }
    }
}

#[derive(Deserialize, PartialEq)]
#[serde(deny_unknown_fields)]
pub(super) struct RawClusterConfig {
    #[serde(default)]
    managed: bool,
    etcd: Option<PathBuf>,
    confine_etcd: Option<bool>,
    endpoints: Option<Vec<String>>,
    ca: Option<PathBuf>,
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
    user: Option<String>,
    password_file: Option<PathBuf>,
    max_request_bytes: Option<u32>,
    prefix: Option<String>,
    durability: Option<Durability>,
    quorum_timeout_ms: Option<u64>,
    metrics: Option<ListenAddress>,
    #[serde(default)]
    metrics_from_network: bool,
    background: Option<bool>,
}

impl RawClusterConfig {
    pub(super) fn validate(self, token: &Path, directory: &Path) -> ConfigResult<ClusterConfig> {
        let etcd = match self.managed {
            true => self.to_managed(token, directory).map(EtcdConfig::Managed),
            false => self.to_external(directory).map(EtcdConfig::External),
        };
        Ok(ClusterConfig {
            etcd: etcd.map_err(|reason| format!("cluster: {reason}"))?,
            prefix: self.prefix.unwrap_or_else(|| "strongroom/".into()),
            durability: self.durability.unwrap_or(Durability::Quorum),
            quorum_timeout_ms: validate_range_or_default(
                "quorum_timeout_ms",
                self.quorum_timeout_ms,
                5000,
                100,
                600_000,
            )?,
            metrics: validate_metrics_address("cluster", self.metrics, self.metrics_from_network)?,
            background: !self.managed && self.background.unwrap_or(true),
        })
    }

    fn to_managed(&self, token: &Path, directory: &Path) -> ConfigResult<ManagedEtcd> {
        let external_options = [
            ("endpoints", self.endpoints.is_some()),
            ("ca", self.ca.is_some()),
            ("certificate", self.certificate.is_some()),
            ("key", self.key.is_some()),
            ("user", self.user.is_some()),
            ("password_file", self.password_file.is_some()),
            ("max_request_bytes", self.max_request_bytes.is_some()),
        ];
        if let Some((option, _)) = external_options.into_iter().find(|(_, is_set)| *is_set) {
            return Err(format!(
                "`{option}` applies only to an external etcd: remove it, or `managed = true`"
            ));
        }
        Ok(ManagedEtcd {
            token: token.to_owned(),
            program: self.etcd.as_ref().map(|program| resolve_path(directory, program)),
            confine: self.confine_etcd.unwrap_or(true),
        })
    }

    fn to_external(&self, directory: &Path) -> ConfigResult<ExternalEtcd> {
        if self.etcd.is_some() || self.confine_etcd.is_some() {
            return Err("`etcd` and `confine_etcd` require `managed = true`".into());
        }
        let endpoints =
            self.endpoints.clone().ok_or("set `managed = true`, or `endpoints` for an external etcd")?;
        if endpoints.is_empty() || !endpoints.iter().all(|at| at.starts_with("https://")) {
            return Err("each etcd address in `endpoints` must begin with https://".into());
        }
        let user = match (&self.user, &self.password_file) {
            (Some(user), Some(file)) => Some((user.clone(), resolve_path(directory, file))),
            (None, None) => None,
            _ => return Err("the etcd options `user` and `password_file` must be set together".into()),
        };
        if self.max_request_bytes.is_some_and(|bytes| bytes < MIN_REQUEST_BYTES) {
            return Err(format!("`max_request_bytes` must be at least {MIN_REQUEST_BYTES}"));
        }
        let required = |option: &str, path: &Option<PathBuf>| match path {
            Some(path) => Ok(resolve_path(directory, path)),
            None => Err(format!("an external etcd requires the option `{option}`")),
        };
        Ok(ExternalEtcd {
            endpoints,
            ca: required("ca", &self.ca)?,
            certificate: required("certificate", &self.certificate)?,
            key: required("key", &self.key)?,
            user,
            max_request_bytes: self.max_request_bytes,
        })
    }
}
