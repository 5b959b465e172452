//! The TOML schema of the configuration file, and its validation into a [`super::Config`].

use super::address::ListenAddress;
use super::allow::RawAllowTable;
use super::cluster::RawClusterConfig;
use super::kms::RawKmsConfig;
use super::paths::{data_directory, resolve_path, variable};
use super::service::{RawServiceAddresses, RawServiceConfig};
use super::{
    Address, Config, ConfigResult, Defaults, KdfCost, PassphraseSource, RemoteSlot, ResetPolicy, SealConfig,
    SlotConfig, SlotPassword,
};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use toml::Value;

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct File {
    log: Option<String>,
    trace: Option<PathBuf>,
    log_level: Option<log::LevelFilter>,
    #[serde(default)]
    slot: Vec<RawSlotConfig>,
    #[serde(default)]
    service: RawServiceConfig,
    #[serde(default)]
    kms: RawKmsConfig,
}

impl File {
    pub(crate) fn parse(text: &str) -> ConfigResult<File> {
        toml::from_str(text).map_err(|error| {
            let mut message = error.to_string().trim_end().to_owned();
            let file = text.parse::<toml::Table>().unwrap_or_default();
            if file.get("slot").is_some_and(Value::is_table) {
                message += "\nWrite `[[slot]]` above the tables of a slot, and not [slot].";
            }
            message
        })
    }
}

impl Config {
    /// Builds the configuration from a parsed file. Relative paths are resolved against `directory`.
    pub(super) fn from_file(file: File, directory: &Path) -> ConfigResult<Config> {
        let (mut slots, mut remote) = (Vec::new(), Vec::new());
        let mut passwords = BTreeMap::new();
        let has_no_slots = file.slot.is_empty();
        let file_slots = if has_no_slots { vec![RawSlotConfig::default()] } else { file.slot };
        for (position, slot) in file_slots.into_iter().enumerate() {
            let password = SlotPassword::new(
                slot.password_file.as_deref(),
                slot.password_credential.as_deref(),
                directory,
            )?;
            passwords.extend(password.map(|source| (slot.id.unwrap_or(position as u64), source)));
            match slot.to_remote_slot(position, directory)? {
                Some(slot) => remote.push(slot),
                None => slots.push(slot.validate(position, directory)?),
            }
        }
        slots.sort_by_key(|slot: &SlotConfig| slot.id);
        if slots.windows(2).any(|pair| pair[0].id == pair[1].id || pair[0].path == pair[1].path) {
            return Err("two [[slot]] tables have the same `id` or the same `path`".into());
        }
        let ids: BTreeSet<u64> = remote.iter().map(|slot: &RemoteSlot| slot.id).collect();
        if ids.len() < remote.len() || slots.iter().any(|slot| ids.contains(&slot.id)) {
            return Err("two slots have the same id".into());
        }
        if remote.len() > MAX_REMOTE_SLOTS {
            return Err(format!("more than {MAX_REMOTE_SLOTS} remote slots are configured"));
        }
        Ok(Config {
            log: file
                .log
                .map(|path| resolve_path(Path::new(""), Path::new(&path)).to_string_lossy().into_owned()),
            // A relative trace path is resolved against the configuration file's directory. The value `stderr` is kept
            // unchanged.
            trace: file
                .trace
                .map(|path| if path == Path::new("stderr") { path } else { resolve_path(directory, &path) }),
            log_level: file.log_level.unwrap_or(log::LevelFilter::Warn),
            slots,
            has_default_slot: has_no_slots,
            remote,
            passwords,
            service: file.service.validate(directory)?,
            kms: file.kms.validate(directory)?,
        })
    }
}

#[derive(Default, Deserialize, PartialEq)]
#[serde(deny_unknown_fields)]
struct RawSlotConfig {
    id: Option<u64>,
    path: Option<PathBuf>,
    service: Option<RawServiceAddresses>,
    service_slot: Option<u64>,
    service_prefetch: Option<bool>,
    service_discovery: Option<bool>,
    service_account: Option<String>,
    service_identity: Option<PathBuf>,
    #[serde(default)]
    one_host_only: bool,
    #[serde(default)]
    removable: bool,
    default_user: Option<String>,
    password_file: Option<PathBuf>,
    password_credential: Option<String>,
    default_officer: Option<String>,
    max_failures: Option<u32>,
    min_pin_length: Option<usize>,
    reset_policy: Option<ResetPolicyName>,
    reset_threshold: Option<u32>,
    audit_syslog: Option<PathBuf>,
    defaults: Option<Defaults>,
    #[serde(default)]
    token_ivs: bool,
    #[serde(default)]
    approved_only: bool,
    #[serde(default)]
    allow: RawAllowTable,
    #[serde(default)]
    seal: RawSealConfig,
    #[serde(default)]
    kdf: RawKdfConfig,
    cluster: Option<RawClusterConfig>,
}

/// Validates the `metrics` address in the TOML table named `table`. It must be a loopback address unless `from_network`
/// is set.
pub(super) fn validate_metrics_address(
    table: &str,
    metrics: Option<ListenAddress>,
    from_network: bool,
) -> ConfigResult<Option<SocketAddr>> {
    let metrics = metrics.map(|address| address.0);
    if metrics.is_some_and(|at| !at.ip().is_loopback()) && !from_network {
        return Err(format!(
            "{table}: metrics must be a loopback address, unless metrics_from_network = true"
        ));
    }
    Ok(metrics)
}

#[derive(Clone, Copy, Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
enum ResetPolicyName {
    Keeps,
    Quorum,
    Destroys,
}

fn parse_reset_policy(name: Option<ResetPolicyName>, threshold: Option<u32>) -> ConfigResult<ResetPolicy> {
    match (name, threshold) {
        (Some(ResetPolicyName::Quorum), threshold) => {
            let (min, max) =
                (*ResetPolicy::QUORUM_THRESHOLD_RANGE.start(), *ResetPolicy::QUORUM_THRESHOLD_RANGE.end());
            Ok(ResetPolicy::Quorum {
                threshold: validate_range_or_default("reset_threshold", threshold, min, min, max)?,
            })
        }
        (_, Some(_)) => Err("reset_threshold needs reset_policy = \"quorum\"".into()),
        (Some(ResetPolicyName::Destroys), None) => Ok(ResetPolicy::Destroys),
        (Some(ResetPolicyName::Keeps) | None, None) => Ok(ResetPolicy::Keeps),
    }
}

#[derive(Default, Deserialize, PartialEq)]
#[serde(deny_unknown_fields)]
struct RawSealConfig {
    key_file: Option<PathBuf>,
    credential: Option<String>,
    passphrase_file: Option<PathBuf>,
}

#[derive(Default, Deserialize, PartialEq)]
#[serde(deny_unknown_fields)]
struct RawKdfConfig {
    memory_kib: Option<u32>,
    passes: Option<u32>,
}

/// Returns the value, or the default if absent. Fails if it is outside `min..=max`.
pub(super) fn validate_range_or_default<T: PartialOrd + std::fmt::Display>(
    name: &str,
    value: Option<T>,
    default: T,
    min: T,
    max: T,
) -> ConfigResult<T> {
    let value = value.unwrap_or(default);
    if value < min || value > max {
        return Err(format!("{name} is {value}, but must be between {min} and {max}"));
    }
    Ok(value)
}

impl RawSealConfig {
    fn validate(self, token: &Path, directory: &Path) -> ConfigResult<SealConfig> {
        match (self.key_file, self.credential, self.passphrase_file) {
            (Some(key), None, None) => Ok(SealConfig::KeyFile(resolve_path(directory, &key))),
            (None, Some(name), None) => SealConfig::credential(&name),
            (None, None, Some(file)) => {
                Ok(SealConfig::Passphrase(PassphraseSource::File(resolve_path(directory, &file))))
            }
            (None, None, None) if variable("STRONGROOM_SEAL_PASSPHRASE").is_some() => {
                Ok(SealConfig::Passphrase(PassphraseSource::Environment))
            }
            (None, None, None) => Ok(SealConfig::KeyFile(token.with_extension("seal"))),
            _ => Err("[slot.seal] accepts only one of key_file, credential and passphrase_file".into()),
        }
    }
}

/// The maximum number of remote slots. The limit exists because each session handle encodes the slot that it belongs
/// to.
const MAX_REMOTE_SLOTS: usize = 100;

impl RawSlotConfig {
    /// Returns the slot's configuration if it is a remote slot, or `None` if it is local. A remote slot accepts no
    /// token options, because the server configures the token.
    fn to_remote_slot(&self, position: usize, directory: &Path) -> ConfigResult<Option<RemoteSlot>> {
        let Some(service) = &self.service else {
            return match (self.service_slot, &self.service_account, &self.service_identity) {
                (None, None, None) if self.service_discovery.is_some() => {
                    Err("service_discovery requires the `service` option".into())
                }
                (None, None, None) if self.service_prefetch.is_none() => Ok(None),
                (None, None, None) => Err("service_prefetch requires the `service` option".into()),
                _ => {
                    Err("service_slot, service_account and service_identity require the `service` option"
                        .into())
                }
            };
        };
        let only = RawSlotConfig {
            id: self.id,
            removable: self.removable,
            password_file: self.password_file.clone(),
            password_credential: self.password_credential.clone(),
            service: self.service.clone(),
            service_slot: self.service_slot,
            service_prefetch: self.service_prefetch,
            service_discovery: self.service_discovery,
            service_account: self.service_account.clone(),
            service_identity: self.service_identity.clone(),
            ..RawSlotConfig::default()
        };
        if *self != only {
            return Err(
                "a remote slot accepts only `id`, `removable` and the options that begin with `service` or `password`"
                    .into(),
            );
        }
        let service = service.validate(directory)?;
        match (&service[..], &self.service_identity, &self.service_account) {
            ([Address::Unix(_)], ..) if self.service_discovery.is_some() => {
                return Err("service_discovery applies only to TLS hosts, not to a Unix socket".into());
            }
            ([Address::Unix(_)], None, _) | ([Address::Tls(_), ..], Some(_), None) => {}
            ([Address::Unix(_)], ..) => {
                return Err("service_identity applies only to TLS hosts, not to a Unix socket".into());
            }
            (_, None, _) => {
                return Err("a slot with TLS hosts requires service_identity, the file that `strongroom client join` writes".into());
            }
            _ => return Err("service_account applies only to a Unix socket, not to TLS hosts".into()),
        }
        Ok(Some(RemoteSlot {
            removable: self.removable,
            id: validate_range_or_default("slot id", self.id, position as u64, 0, i32::MAX as u64)?,
            service,
            identity: self.service_identity.as_ref().map(|file| resolve_path(directory, file)),
            account: self.service_account.clone(),
            prefetch: self.service_prefetch,
            discovery: self.service_discovery.unwrap_or(true),
            service_slot: validate_range_or_default(
                "service_slot",
                self.service_slot,
                0,
                0,
                i32::MAX as u64,
            )?,
        }))
    }

    fn validate(self, position: usize, directory: &Path) -> ConfigResult<SlotConfig> {
        let id = validate_range_or_default("slot id", self.id, position as u64, 0, i32::MAX as u64)?;
        let path = match self.path {
            Some(path) => resolve_path(directory, &path),
            None => data_directory().join(format!("token-{id}.db")),
        };
        let seal = self.seal.validate(&path, directory)?;
        let allow = self.allow.validate()?;
        let cluster = self.cluster.map(|cluster| cluster.validate(&path, directory)).transpose()?;
        Ok(SlotConfig {
            id,
            path,
            one_host_only: self.one_host_only,
            removable: self.removable,
            seal,
            default_user: self.default_user.unwrap_or_else(|| "user".into()),
            default_officer: self.default_officer.unwrap_or_else(|| "so".into()),
            max_failures: validate_range_or_default("max_failures", self.max_failures, 5, 1, 1000)?,
            cluster,
            defaults: self.defaults,
            drop_in: None,
            source: None,
            // `approved_only` implies `token_ivs`: FIPS 140-3 requires the token to generate AES-GCM IVs, so C_Encrypt
            // would otherwise always fail.
            token_ivs: self.token_ivs || self.approved_only,
            allow: if self.approved_only { allow.approved_only()? } else { allow },
            audit_syslog: self.audit_syslog.map(|socket| resolve_path(directory, &socket)),
            min_pin_length: validate_range_or_default("min_pin_length", self.min_pin_length, 4, 4, 255)?,
            kdf: KdfCost {
                memory_kib: validate_range_or_default(
                    "kdf.memory_kib",
                    self.kdf.memory_kib,
                    65536,
                    8192,
                    KdfCost::MAX.memory_kib,
                )?,
                passes: validate_range_or_default("kdf.passes", self.kdf.passes, 3, 1, KdfCost::MAX.passes)?,
            },
            reset_policy: parse_reset_policy(self.reset_policy, self.reset_threshold)?,
        })
    }
}
