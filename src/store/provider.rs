//! Seal providers: the sources of the secret that unlocks a token file. A source is a key file, a systemd credential or
//! a passphrase. It supplies key *material*, from which a KDF derives the key that wraps the file key. `key_slot.rs`
//! stores the wrapped copies in the token file.
//!
//! A credential has the same content as a key file, and the token file records both as the same provider; only the
//! configuration distinguishes them. To add a provider, add a variant to [`SealProvider`], an arm to
//! [`load_key_material`] and to [`SealProvider::derive_key`], and an option to `config`.

use super::connection::io_error;
use super::new_file::{copy_owner, create_directory, find_unused_set_aside_path, grant_group_access};
use crate::Draft;
use rustix::fs::OFlags;
use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use strongroom_base::directory::{Location, locate, require_regular};
use strongroom_base::error::{Cause, Error, Result};
use strongroom_base::test_mode;
use strongroom_base::text::MAX_SMALL_FILE_BYTES;
use strongroom_crypto::{Secret, argon2id, derive};
use strongroom_model::config::{
    PassphraseSource, SealConfig, parse_password_file, read_small, trim_line_endings,
};
use strongroom_model::secret_file::SEAL_KEY_HEADER;

/// The kind of secret that unlocks a token file: a key or a passphrase. The discriminant is stored in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum SealProvider {
    /// A key of 32 random bytes, read from a key file or a systemd credential.
    Key = 1,
    Passphrase = 2,
    /// The key of a test token. The mode for tests uses nothing else, and nothing else uses it.
    TestKey = 3,
}

impl SealProvider {
    pub fn of(config: &SealConfig) -> SealProvider {
        match config {
            _ if test_mode::is_on() => SealProvider::TestKey,
            SealConfig::KeyFile(_) | SealConfig::DropInKeyFile(_) | SealConfig::Credential { .. } => {
                SealProvider::Key
            }
            SealConfig::Passphrase(_) => SealProvider::Passphrase,
        }
    }

    pub(crate) fn from_number(number: u8) -> Option<SealProvider> {
        [SealProvider::Key, SealProvider::Passphrase, SealProvider::TestKey]
            .into_iter()
            .find(|provider| *provider as u8 == number)
    }

    /// Returns the name of this kind of secret, as used in CLI commands and in the audit log.
    pub fn name(self) -> &'static str {
        match self {
            SealProvider::Key => "key",
            SealProvider::Passphrase => "passphrase",
            SealProvider::TestKey => "test key",
        }
    }

    /// Derives the wrapping key from this material. `memory_kib` and `passes` are Argon2id parameters, used only for
    /// passphrases.
    pub fn derive_key(
        self,
        material: &Secret,
        salt: &[u8; 16],
        memory_kib: u32,
        passes: u32,
    ) -> Result<Secret> {
        match self {
            SealProvider::Key => Ok(derive::hkdf_sha256(salt, material, b"strongroom key file", 32)),
            SealProvider::TestKey => Ok(derive::hkdf_sha256(salt, material, b"strongroom test token", 32)),
            SealProvider::Passphrase => argon2id::derive(material, salt, memory_kib, passes),
        }
    }
}

/// Describes the source of the configured seal key, for messages.
pub(crate) fn describe_source(config: &SealConfig) -> String {
    match config {
        SealConfig::KeyFile(path) | SealConfig::DropInKeyFile(path) => format!("key file {}", path.display()),
        SealConfig::Credential { name, .. } => format!("credential {name}"),
        SealConfig::Passphrase(PassphraseSource::File(path)) => format!("passphrase in {}", path.display()),
        SealConfig::Passphrase(PassphraseSource::Environment) => {
            "passphrase in STRONGROOM_SEAL_PASSPHRASE".into()
        }
    }
}

/// Loads the configured key material: a 32-byte key, or the bytes of a passphrase. Fails with `TokenNotRecognized` if
/// it is missing or invalid.
pub(crate) fn load_key_material(config: &SealConfig) -> Result<Secret> {
    match config {
        SealConfig::KeyFile(path) => read_key_file(path, forbidden_mode_bits),
        SealConfig::DropInKeyFile(path) => read_key_file(path, |_| 0),
        // Allow group permission bits on a systemd credential. systemd grants the service's user access through an ACL,
        // which shows up in those bits.
        SealConfig::Credential { name, directory } => {
            read_key_file(&credential_path(name, directory.as_deref())?, |_| 0o007)
        }
        SealConfig::Passphrase(PassphraseSource::File(path)) => passphrase(parse_password_file(
            read_small(path).map_err(|e| build_unreadable_key_error(path, &e))?,
        )),
        SealConfig::Passphrase(PassphraseSource::Environment) => {
            let unset = || Error::TokenNotRecognized.because("STRONGROOM_SEAL_PASSPHRASE is not set");
            let value = std::env::var_os("STRONGROOM_SEAL_PASSPHRASE").ok_or_else(unset)?;
            passphrase(std::os::unix::ffi::OsStringExt::into_vec(value))
        }
    }
}

/// Returns the raw bytes of a passphrase file if they differ from the decoded passphrase ([`load_key_material`]). Older
/// builds (up to commit 02bb76b) sealed tokens with the raw bytes, including any byte-order mark or UTF-16 encoding.
pub(crate) fn load_raw_passphrase_file(config: &SealConfig) -> Option<Secret> {
    let SealConfig::Passphrase(PassphraseSource::File(path)) = config else { return None };
    let bytes = read_small(path).ok()?;
    let undecoded = trim_line_endings(bytes.clone());
    (undecoded != parse_password_file(bytes)).then(|| Secret::from(undecoded))
}

/// Fails if the configured seal key or passphrase cannot be loaded.
pub fn check_key_material(config: &SealConfig) -> Result<()> {
    load_key_material(config).map(drop)
}

/// Like `load_key_material`, but creates the key file if it is missing.
pub(crate) fn load_or_create_material(config: &SealConfig) -> Result<Secret> {
    if let SealConfig::KeyFile(path) | SealConfig::DropInKeyFile(path) = config
        && !path.exists()
    {
        // If root restores a token of the drop-in, its program must still find it.
        let directory = path.ancestors().find(|directory| directory.is_dir());
        create_key_file(path, directory.filter(|_| matches!(config, SealConfig::DropInKeyFile(_))))?;
    }
    load_key_material(config)
}

fn credential_path(name: &str, directory: Option<&Path>) -> Result<PathBuf> {
    directory.map(|directory| directory.join(name)).ok_or_else(|| {
        Error::TokenNotRecognized.because(format_args!(
            "seal key: there is no credential {name}, because CREDENTIALS_DIRECTORY is not set: systemd sets it \
             for a service with LoadCredentialEncrypted={name}"
        ))
    })
}

/// Turns bytes into a passphrase by stripping trailing newlines. An empty passphrase is rejected.
pub fn passphrase(bytes: Vec<u8>) -> Result<Secret> {
    let secret = Secret::from(trim_line_endings(bytes));
    if secret.is_empty() {
        return Err(Error::TokenNotRecognized.because("the seal passphrase is empty"));
    }
    Ok(secret)
}

fn build_unreadable_key_error(path: &Path, error: &std::io::Error) -> Error {
    let unreadable = Error::TokenNotRecognized.because(format_args!("seal key {}: {error}", path.display()));
    if strongroom_base::path::is_about_opening(error) {
        unreadable.with_cause(Cause::UnopenedFile)
    } else {
        unreadable
    }
}

/// Returns the permission bits that a secret file must not have. As in PostgreSQL, a root-owned file may be
/// group-readable, which is how service groups and Kubernetes provide secrets.
pub fn forbidden_mode_bits(file: &fs::Metadata) -> u32 {
    if file.uid() == 0 { 0o037 } else { 0o077 }
}

/// Names the setting of Kubernetes that gives a file this mode, as an addition to a message. It is empty if none does.
pub fn explain_kubernetes_mode(file: &fs::Metadata) -> &'static str {
    match (file.uid(), file.mode() & 0o077) {
        (0, 0o044) => "; for a Kubernetes Secret, set defaultMode: 0440 and fsGroup",
        (_, 0o060) => {
            "; if Kubernetes' fsGroup has set this mode, also set fsGroupChangePolicy: OnRootMismatch, or mount the key \
             from a Secret with defaultMode: 0440"
        }
        _ => "",
    }
}

/// Reads the 32-byte key from a key file. Rejects the file if it has any of the `forbidden` permission bits.
fn read_key_file(path: &Path, forbidden: fn(&fs::Metadata) -> u32) -> Result<Secret> {
    let file = fs::metadata(path).map_err(|e| build_unreadable_key_error(path, &e))?;
    if file.mode() & forbidden(&file) != 0 {
        return Err(Error::TokenNotRecognized.because(format_args!(
            "seal key {} may be read by others (mode {:o}): chmod 600 it; a file owned by root may have mode 640{}",
            path.display(),
            file.mode() & 0o777,
            explain_kubernetes_mode(&file)
        )));
    }
    let text = Secret::from(read_small(path).map_err(|e| build_unreadable_key_error(path, &e))?);
    let line = text
        .split(|b| *b == b'\n')
        .map(<[u8]>::trim_ascii)
        .find(|line| !line.is_empty() && line[0] != b'#')
        .unwrap_or_default();
    decode_hex(line).ok_or_else(|| {
        Error::TokenNotRecognized
            .because(format_args!("seal key {}: the key in this file is not 64 hex digits", path.display()))
    })
}

fn decode_hex(line: &[u8]) -> Option<Secret> {
    let digit = |byte: u8| char::from(byte).to_digit(16).map(|d| d as u8);
    let mut key = Secret::zeroed(32);
    if line.len() != 64 {
        return None;
    }
    for (byte, pair) in key.iter_mut().zip(line.as_chunks::<2>().0) {
        *byte = digit(pair[0])? << 4 | digit(pair[1])?;
    }
    Some(key)
}

/// Formats the contents of a key file.
fn format_key_file(key: &Secret) -> Secret {
    let mut text = Secret::zeroed(SEAL_KEY_HEADER.len() + 65);
    let (head, digits) = text.split_at_mut(SEAL_KEY_HEADER.len());
    head.copy_from_slice(SEAL_KEY_HEADER.as_bytes());
    for (pair, byte) in digits.as_chunks_mut::<2>().0.iter_mut().zip(key.iter()) {
        let hex = b"0123456789abcdef";
        pair.copy_from_slice(&[hex[usize::from(byte >> 4)], hex[usize::from(byte & 15)]]);
    }
    digits[64] = b'\n';
    text
}

fn create_key_file(path: &Path, owner_from: Option<&Path>) -> Result<()> {
    if let Some(directory) = path.parent() {
        create_directory(directory, owner_from)?;
    }
    let text = format_key_file(&Secret::random(32)?);
    // Create the file atomically. If another process is creating it too, the first one wins.
    let draft = Draft::beside(path);
    match write_temp_file(&draft.0, &text, owner_from).and_then(|_| draft.link(path)) {
        Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => Ok(()),
        other => other.map_err(|e| io_error(path, &e)),
    }
}

fn write_temp_file(temp_path: &Path, text: &[u8], owner_from: Option<&Path>) -> std::io::Result<fs::File> {
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(temp_path)?;
    copy_owner(&file, owner_from);
    if owner_from.is_some() {
        grant_group_access(&file, temp_path);
    }
    file.write_all(text)?;
    file.sync_all().map(|()| file)
}

/// New seal key material, staged in a temporary file next to the file that it will replace. The temporary file is
/// removed on drop unless it was installed.
pub(crate) struct StagedSealKey {
    pub material: Secret,
    draft: Draft,
    /// A copy of the old file, which is kept because other tokens may use the same file.
    old_copy: Draft,
    set_aside: PathBuf,
    /// Declared after the draft, whose path leads through its descriptor.
    target: Location,
}

impl StagedSealKey {
    /// Stages a new random key for a key file, or `new_passphrase` for a passphrase file, preserving owner and mode.
    /// Returns `ActionProhibited` for an environment variable or a credential, which this code cannot write.
    pub(crate) fn stage(config: &SealConfig, new_passphrase: Option<Secret>) -> Result<StagedSealKey> {
        let (path, material, text) = match (config, new_passphrase) {
            (SealConfig::KeyFile(path) | SealConfig::DropInKeyFile(path), None) => {
                let key = Secret::random(32)?;
                let text = format_key_file(&key);
                (path, key, text)
            }
            (SealConfig::Passphrase(PassphraseSource::File(path)), Some(passphrase_bytes)) => {
                let text = Secret::from([&passphrase_bytes[..], b"\n"].concat());
                (path, passphrase_bytes, text)
            }
            _ => {
                return Err(Error::ActionProhibited.because(format_args!(
                    "the {} cannot be replaced by this command: add a new seal, update the configuration, then \
                     remove the old seal",
                    describe_source(config)
                )));
            }
        };
        // Resolve symlinks, so that the key file itself is replaced rather than a link to it.
        let target = locate(path).map_err(|e| build_unreadable_key_error(path, &e))?;
        let path = target.pinned_path();
        let (draft, old_copy) = (Draft::beside(&path), Draft::beside(&path));
        let successor =
            StagedSealKey { material, draft, old_copy, set_aside: choose_set_aside_path(&path), target };
        successor.write_drafts(&text).map_err(|e| io_error(&successor.target.path(), &e))?;
        Ok(successor)
    }

    /// Root may be doing this in another account's directory, so all files are held open.
    fn write_drafts(&self, text: &[u8]) -> std::io::Result<()> {
        let old = require_regular(self.target.open(OFlags::RDONLY | OFlags::NONBLOCK, 0)?)?;
        let mut old_text = Secret::zeroed(old.metadata()?.len().min(MAX_SMALL_FILE_BYTES as u64) as usize);
        (&old).read_exact(&mut old_text)?;
        StagedSealKey::write_like(&old, &self.old_copy, &old_text)?;
        StagedSealKey::write_like(&old, &self.draft, text)
    }

    /// Writes a draft with the same owner, group and mode as `old`.
    fn write_like(old: &fs::File, draft: &Draft, text: &[u8]) -> std::io::Result<()> {
        let new = write_temp_file(&draft.0, text, None)?;
        let (existing, made) = (old.metadata()?, new.metadata()?);
        if (made.uid(), made.gid()) != (existing.uid(), existing.gid()) {
            fchown(&new, Some(existing.uid()), Some(existing.gid()))?;
        }
        crate::copy_acl(old, &new)?;
        new.set_permissions(fs::Permissions::from_mode(existing.mode() & 0o777))?;
        new.sync_all()
    }

    /// Keeps the old file's copy, and then atomically and durably replaces that file with the staged one.
    pub(crate) fn install(&self) -> Result<()> {
        self.old_copy
            .link(&self.set_aside)
            .and_then(|()| self.draft.replace(&self.target.pinned_path()))
            .map_err(|e| io_error(&self.target.path(), &e))
    }

    /// Returns where [`StagedSealKey::install`] keeps the old file.
    pub(crate) fn set_aside_path(&self) -> PathBuf {
        self.target.path().with_file_name(self.set_aside.file_name().unwrap_or_default())
    }
}

/// Returns an unused name with the same extension, so that rules which exclude `*.seal` from copies apply to it too.
fn choose_set_aside_path(path: &Path) -> PathBuf {
    let extension = path.extension().unwrap_or_default();
    find_unused_set_aside_path(|suffix| path.with_extension(suffix).with_added_extension(extension))
}
