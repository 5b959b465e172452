//! Configuration file and environment, read once into one plain [`Config`].
//!
//! Every option is documented at its field; the example in docs/reference/configuration.md is checked against this file.
//! Order of search: the string given to C_Initialize, `STRONGROOM_CONFIG`,
//! `$XDG_CONFIG_HOME/strongroom/config.toml` (default `~/.config`), `/etc/strongroom/config.toml`,
//! else the defaults below: one slot, number 0, under `$XDG_DATA_HOME/strongroom/`.

mod address;
mod allow;
mod cluster;
mod drop_in;
mod file;
mod host_name;
mod kms;
mod password;
mod paths;
mod remote_slot;
mod service;
#[cfg(test)]
mod tests;
#[cfg(windows)]
pub mod windows;

pub use address::parse_listen_address;
pub use allow::{AllowSwitch, AllowedSwitches};
pub use cluster::{ClusterConfig, Durability, EtcdConfig, ExternalEtcd, ManagedEtcd};
pub use drop_in::{DropInSlot, advise_softhsm2_conf, become_drop_in, describe_setting, is_drop_in};
pub use host_name::{is_same_host, resolve_host_name};
pub use kms::{KmsAccessRule, KmsConfig, KmsUser, principal_may_use_key};
pub use password::{SlotPassword, parse_password_file, passphrase_spellings, trim_line_endings};
pub use paths::{base_directory, distrust_environment, is_environment_distrusted, variable};
pub use remote_slot::{Address, MAX_HOSTS, RemoteSlot};
pub use service::{ClientConfig, ServiceConfig};
pub use strongroom_base::text::{read_small, text};

use file::File;
use paths::{data_directory, find};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use strongroom_base::error::{Error, Result};
use strongroom_base::warning::print_warning;

/// A checked value, or an error message for the person who wrote the configuration.
type ConfigResult<T> = std::result::Result<T, String>;

/// Everything that can be configured.
#[derive(Clone, Debug)]
pub struct Config {
    /// `log`: where log messages go: `stderr`, or a file's path. If absent, nothing is logged.
    pub log: Option<String>,
    /// `trace`, or the variable `STRONGROOM_TRACE`: the file to which each PKCS#11 call is logged, without secrets, or
    /// `stderr`. If absent, calls are not traced.
    pub trace: Option<PathBuf>,
    /// `log_level`: `error`, `warn`, `info`, `debug` or `trace`. Default `warn`.
    pub log_level: log::LevelFilter,
    /// `[[slot]]`: the slots whose tokens are local files.
    pub slots: Vec<SlotConfig>,
    /// Whether the configuration file has no `[[slot]]` table, so that `slots` contains only the default slot.
    pub has_default_slot: bool,
    /// `[[slot]]` tables with the option `service`: the slots whose tokens are accessed through a `strongroom serve`
    /// process.
    pub remote: Vec<RemoteSlot>,
    /// `password_file` or `password_credential`, by the ID of a local or remote slot. They are kept out of the slots, from
    /// which a service builds its tokens.
    pub passwords: BTreeMap<u64, SlotPassword>,
    /// `[service]`: the settings of `strongroom serve`, which serves tokens to other processes and machines.
    pub service: ServiceConfig,
    /// `[kms]`: the settings of `strongroom kms serve`, the proxy for AWS KMS.
    pub kms: KmsConfig,
}

/// One `[[slot]]`: a token file and how it is opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotConfig {
    /// `id`: the slot number that programs see, 0..=2^31-1. Default: the slot's position in the file, from 0.
    pub id: u64,
    /// `path`: the token's SQLite file.
    pub path: PathBuf,
    /// `one_host_only`: confirms that the token file is on a network file system (NFS, SMB, sshfs) but is used by no
    /// other host. Default false: a file on such a file system is rejected, because two hosts would corrupt it.
    pub one_host_only: bool,
    /// `removable`: whether the slot has CKF_REMOVABLE_DEVICE, without which sssd ignores it. Default false.
    pub removable: bool,
    /// `seal`: the source of the seal key, which unlocks the encrypted token file.
    pub seal: SealConfig,
    /// `default_user`: the user name for a CKU_USER login whose PIN has no `name:` prefix. Default `user`.
    pub default_user: String,
    /// `default_officer`: the officer name for a CKU_SO login whose PIN has no `name:` prefix. Default `so`.
    pub default_officer: String,
    /// `max_failures`: the number of distinct wrong PINs after which a user is locked, 1..=1000. Default 5.
    pub max_failures: u32,
    /// `min_pin_length`: the shortest PIN, in bytes, 4..=255. Default 4.
    pub min_pin_length: usize,
    /// `kdf`: the Argon2id cost parameters for new passwords.
    pub kdf: KdfCost,
    /// `reset_policy`: what happens to a user's objects when an officer resets the user's password: `keeps` (default),
    /// `quorum` or `destroys`. The policy is fixed when the token is created. For `quorum`, `reset_threshold` is the
    /// number of officers who must approve, 2..=8. Default 2.
    pub reset_policy: ResetPolicy,
    /// `audit_syslog`: the syslog socket (`/dev/log`) that receives a copy of each audit log entry. If absent, no
    /// copies are sent.
    pub audit_syslog: Option<PathBuf>,
    /// `defaults`: `cloudhsm` or `softhsm2`. Attributes that a template omits then get that product's default values.
    /// If absent, Strongroom's defaults apply.
    pub defaults: Option<Defaults>,
    /// `token_ivs`: if an AES-GCM encryption is given an IV of 12 zero bytes, the token generates an IV and writes it
    /// to the caller's buffer, as AWS CloudHSM does. Default false: an all-zero IV is used as given.
    pub token_ivs: bool,
    /// `[slot.allow]`: the switches that relax this slot's rules against known attacks. All are off by default.
    ///
    /// This field also holds `approved_only` (default false), which rejects mechanisms, parameters and keys that FIPS
    /// 140-3 does not approve, and implies `token_ivs`.
    pub allow: AllowedSwitches,
    /// `[slot.cluster]`: the etcd cluster through which this token is replicated to other hosts. If absent, the token
    /// is not replicated.
    pub cluster: Option<ClusterConfig>,
    /// Set for a token of the drop-in for SoftHSM2. No option sets it.
    pub drop_in: Option<DropInSlot>,
    /// The configuration file that has this slot, for messages that name a command.
    pub source: Option<PathBuf>,
}

/// Another product whose default attribute values a slot emulates, for programs that were written for that product.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Defaults {
    CloudHsm,
    SoftHsm2,
}

impl Defaults {
    pub const ALL: [Defaults; 2] = [Defaults::CloudHsm, Defaults::SoftHsm2];

    /// Returns the value of the `defaults` configuration option that selects this product.
    pub const fn name(self) -> &'static str {
        match self {
            Defaults::CloudHsm => "cloudhsm",
            Defaults::SoftHsm2 => "softhsm2",
        }
    }

    /// The product name, for messages.
    pub const fn product_name(self) -> &'static str {
        match self {
            Defaults::CloudHsm => "CloudHSM",
            Defaults::SoftHsm2 => "SoftHSM2",
        }
    }
}

/// The password reset policy: how many officers must approve a reset, and whether the user's objects survive it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResetPolicy {
    /// Any officer can reset a password, and the user's objects are kept.
    Keeps,
    /// `threshold` officers must approve a password reset, and the user's objects are kept.
    Quorum { threshold: u32 },
    /// Any officer can reset a password, and the user's private objects are destroyed.
    Destroys,
}

impl ResetPolicy {
    /// The valid range for the number of officers that the `quorum` reset policy requires.
    pub const QUORUM_THRESHOLD_RANGE: std::ops::RangeInclusive<u32> = 2..=8;
}

impl SlotConfig {
    /// Returns whether a program that uses this token replicates it in a background thread when the replication daemon
    /// (`strongroom agent`) is not running.
    pub fn syncs_in_background(&self) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| cluster.background)
    }

    /// Returns whether successful logins and logouts are audited.
    pub fn audits_logins(&self) -> bool {
        self.drop_in.as_ref().is_none_or(|slot| !slot.omits_logins)
    }

    pub fn disables_mechanism(&self, mechanism: u64) -> bool {
        self.drop_in.as_ref().is_some_and(|slot| slot.disabled_mechanisms.contains(&mechanism))
    }

    /// Returns the settings of the slot's managed etcd, if it has one.
    pub fn managed_etcd(&self) -> Option<&ManagedEtcd> {
        self.cluster.as_ref()?.managed()
    }

    /// For tests: slot 0, with its files in `directory` and cheap KDF parameters.
    #[cfg(any(test, feature = "testing"))]
    pub fn for_test(directory: &Path) -> SlotConfig {
        SlotConfig {
            id: 0,
            path: directory.join("token.db"),
            one_host_only: false,
            removable: false,
            seal: SealConfig::KeyFile(directory.join("token.seal")),
            default_user: "user".into(),
            default_officer: "so".into(),
            max_failures: 5,
            min_pin_length: 4,
            kdf: KdfCost { memory_kib: 8192, passes: 1 },
            reset_policy: ResetPolicy::Keeps,
            audit_syslog: None,
            defaults: None,
            token_ivs: false,
            allow: AllowedSwitches::default(),
            cluster: None,
            drop_in: None,
            source: None,
        }
    }
}

/// `[slot.kdf]`: the Argon2id cost parameters for new passwords other than generated ones. Existing passwords keep the
/// parameters that they were hashed with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KdfCost {
    /// `memory_kib`: the Argon2id memory cost in KiB, 8192..=4194304. Default 65536 (64 MiB).
    pub memory_kib: u32,
    /// `passes`: the number of Argon2id iterations, 1..=64. Default 3.
    pub passes: u32,
}

impl KdfCost {
    /// The lowest cost that Argon2id has. It does not slow guessing down, so no configuration may ask for it.
    pub const MIN: KdfCost = KdfCost { memory_kib: 8, passes: 1 };

    /// The highest cost that a configuration or a stored record may have. It is low when fuzzing, to keep inputs fast.
    pub const MAX: KdfCost = if cfg!(fuzzing) {
        KdfCost { memory_kib: 65536, passes: 3 }
    } else {
        KdfCost { memory_kib: 4 << 20, passes: 64 }
    };
}

/// `[slot.seal]`: the source of the seal key, which unlocks the token file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SealConfig {
    /// `key_file`: a file of mode 0600 that contains 32 random bytes. C_InitToken creates it if it does not exist.
    KeyFile(PathBuf),
    /// The key file of a token of the drop-in. It may have any mode, because scripts run `chmod -R` on its directory.
    DropInKeyFile(PathBuf),
    /// `credential`: a systemd credential with the same contents as a key file (`LoadCredentialEncrypted=`). It is read
    /// from the file of this name in `$CREDENTIALS_DIRECTORY`.
    Credential {
        name: String,
        /// The value of `$CREDENTIALS_DIRECTORY`; `None` if it is not set.
        directory: Option<PathBuf>,
    },
    /// `passphrase_file`, or the variable `STRONGROOM_SEAL_PASSPHRASE`: the seal key is derived from a passphrase with
    /// Argon2id.
    Passphrase(PassphraseSource),
}

impl SealConfig {
    /// Creates the configuration for a systemd credential. Fails if systemd would reject the name.
    pub fn credential(name: &str) -> ConfigResult<SealConfig> {
        let directory = credential_directory(name)?;
        Ok(SealConfig::Credential { name: name.to_owned(), directory })
    }

    /// Returns the path of the key file or passphrase file, or `None` if the secret comes from a systemd credential or
    /// an environment variable.
    pub fn file(&self) -> Option<&Path> {
        match self {
            SealConfig::KeyFile(path)
            | SealConfig::DropInKeyFile(path)
            | SealConfig::Passphrase(PassphraseSource::File(path)) => Some(path),
            _ => None,
        }
    }
}

/// Returns the directory in which systemd has put the credential `name`. Fails if systemd would reject that name.
fn credential_directory(name: &str) -> ConfigResult<Option<PathBuf>> {
    let plain = |c: char| matches!(c, ' '..='~') && !matches!(c, '/' | ':');
    if !(1..=255).contains(&name.len()) || [".", ".."].contains(&name) || !name.chars().all(plain) {
        return Err(format!("{name:?} is not a valid credential name"));
    }
    Ok(variable("CREDENTIALS_DIRECTORY").map(PathBuf::from))
}

/// Where a seal passphrase is read from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PassphraseSource {
    File(PathBuf),
    Environment,
}

impl Config {
    /// Finds and reads the configuration. `argument` is C_Initialize's reserved string: a path, or `config=PATH`. Any
    /// other string is ignored, because NSS passes its own parameters to every module. Returns `ArgumentsBad` on any
    /// error, and writes the reason to the log, or to standard error if no log is open yet.
    pub fn load(argument: Option<&str>) -> Result<Config> {
        match find(argument) {
            Some(path) => Config::read(&path),
            None => Config::with_defaults(),
        }
    }

    /// Returns the default configuration, used when there is no file.
    pub fn with_defaults() -> Result<Config> {
        Config::from_file(File::default(), Path::new(".")).map_err(|e| Error::ArgumentsBad.because(e))
    }

    /// Reads a configuration file. Relative paths in it are resolved against its directory.
    pub fn read(path: &Path) -> Result<Config> {
        let wrong = |reason: &dyn std::fmt::Display| {
            let text = format!("configuration {}: {reason}", path.display());
            print_if_no_log(&text);
            Error::ArgumentsBad.because(text)
        };
        let bytes = read_small(path).map_err(|e| wrong(&e))?;
        let text = text(&bytes).map_err(|line| wrong(&format!("line {line} is not valid UTF-8")))?;
        let mut config = Config::parse(&text, path).map_err(|e| wrong(&e))?;
        config.slots.iter_mut().for_each(|slot| slot.source = std::path::absolute(path).ok());
        Ok(config)
    }

    /// Parses the text that the configuration file at `path` has, or is about to get.
    pub fn parse(text: &str, path: &Path) -> ConfigResult<Config> {
        Config::from_file(File::parse(text)?, path.parent().unwrap_or(Path::new(".")))
    }

    /// Returns the path of the token file that is used when there is no configuration.
    pub fn default_token_path() -> PathBuf {
        data_directory().join("token-0.db")
    }

    /// Returns the path of the configuration file that is used if C_Initialize does not specify one.
    pub fn default_path() -> Option<PathBuf> {
        find(None)
    }
}

/// Prints a message to standard error if logging is not enabled yet.
fn print_if_no_log(text: &str) {
    if log::max_level() == log::LevelFilter::Off {
        print_warning(text);
    }
}
