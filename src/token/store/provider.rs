//! Seal providers, which give a token's seal key: from a key file, from a credential of systemd, or as a passphrase.
//! The bytes that they give are called material, and are stretched here into the key that wraps the file key.
//! `wrapping.rs` handles the wrappings in the token's file.
//!
//! A credential has the same content as a key file, and both are one provider in the token's file: only the
//! configuration says which of the two it is. To add a provider: a number in [`Provider`], an arm in [`material`] and
//! in [`Provider::stretch`], an option in `config`.

use super::connection::io;
use super::draft::{draft_of, sync_folder};
use super::new_file::make_folder;
use std::fs;
use std::io::Write;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use strongroom_base::error::{Error, Result};
use strongroom_crypto::{Secret, argon2id, derive};
use strongroom_model::config::{PassphraseSource, SealConfig, password_in, read_small, without_line_ends};

const FIRST_LINE: &str =
    "# Strongroom seal key. Whoever has this and the token's file can try passwords. Keep a copy.\n";

/// The kind of key that a wrapping is under, with its number in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Provider {
    /// 32 random bytes, of a key file or a credential.
    Key = 1,
    Passphrase = 2,
}

impl Provider {
    pub fn of(config: &SealConfig) -> Provider {
        match config {
            SealConfig::KeyFile(_) | SealConfig::Credential { .. } => Provider::Key,
            SealConfig::Passphrase(_) => Provider::Passphrase,
        }
    }

    pub fn from_number(number: u8) -> Option<Provider> {
        [Provider::Key, Provider::Passphrase].into_iter().find(|provider| *provider as u8 == number)
    }

    /// The name in commands and in the audit log.
    pub fn name(self) -> &'static str {
        match self {
            Provider::Key => "key",
            Provider::Passphrase => "passphrase",
        }
    }

    /// The wrapping key for this material. `memory_kib` and `passes` are for Argon2id, which only a passphrase needs.
    pub fn stretch(self, material: &Secret, salt: &[u8; 16], memory_kib: u32, passes: u32) -> Result<Secret> {
        match self {
            Provider::Key => Ok(derive::hkdf_sha256(salt, material, b"strongroom key file", 32)),
            Provider::Passphrase => argon2id::derive(material, salt, memory_kib, passes),
        }
    }
}

/// Where a configuration's seal key lies, for messages.
pub fn described(config: &SealConfig) -> String {
    match config {
        SealConfig::KeyFile(path) => format!("key file {}", path.display()),
        SealConfig::Credential { name, .. } => format!("credential {name}"),
        SealConfig::Passphrase(PassphraseSource::File(path)) => format!("passphrase in {}", path.display()),
        SealConfig::Passphrase(PassphraseSource::Environment) => {
            "passphrase in STRONGROOM_SEAL_PASSPHRASE".into()
        }
    }
}

/// The material of the configured provider: the 32 bytes of a key, or the bytes of a passphrase. `TokenNotRecognized`
/// if it is missing or invalid, with the reason in the log.
pub fn material(config: &SealConfig) -> Result<Secret> {
    match config {
        SealConfig::KeyFile(path) => key_in(path, forbidden_bits),
        // systemd gives the service's user access by an access control list, which shows in the group's bits of the
        // mode.
        SealConfig::Credential { name, folder } => key_in(&credential(name, folder.as_deref())?, |_| 0o007),
        SealConfig::Passphrase(PassphraseSource::File(path)) => {
            passphrase(password_in(read_small(path).map_err(|e| unreadable(path, &e))?))
        }
        SealConfig::Passphrase(PassphraseSource::Environment) => {
            let unset = || Error::TokenNotRecognized.because("STRONGROOM_SEAL_PASSPHRASE is not set");
            let value = std::env::var_os("STRONGROOM_SEAL_PASSPHRASE").ok_or_else(unset)?;
            passphrase(std::os::unix::ffi::OsStringExt::into_vec(value))
        }
    }
}

/// The undecoded bytes of a passphrase file, if they differ from its [`material`]. Builds up to 02bb76b sealed tokens with
/// those, byte-order mark and UTF-16 included.
pub fn undecoded_material(config: &SealConfig) -> Option<Secret> {
    let SealConfig::Passphrase(PassphraseSource::File(path)) = config else { return None };
    let bytes = read_small(path).ok()?;
    let undecoded = without_line_ends(bytes.clone());
    (undecoded != password_in(bytes)).then(|| Secret::from(undecoded))
}

/// As `material`, but makes a missing key file.
pub fn material_or_new(config: &SealConfig) -> Result<Secret> {
    if let SealConfig::KeyFile(path) = config
        && !path.exists()
    {
        make_key_file(path)?;
    }
    material(config)
}

fn credential(name: &str, folder: Option<&Path>) -> Result<PathBuf> {
    folder.map(|folder| folder.join(name)).ok_or_else(|| {
        Error::TokenNotRecognized.because(format_args!(
            "seal key: there is no credential {name}, because CREDENTIALS_DIRECTORY is not set: systemd sets it \
             for a service with LoadCredentialEncrypted={name}"
        ))
    })
}

/// A passphrase: these bytes without the newlines at their end.
pub fn passphrase(bytes: Vec<u8>) -> Result<Secret> {
    let secret = Secret::from(without_line_ends(bytes));
    if secret.is_empty() {
        return Err(Error::TokenNotRecognized.because("the seal passphrase is empty"));
    }
    Ok(secret)
}

fn unreadable(path: &Path, error: &std::io::Error) -> Error {
    Error::TokenNotRecognized.because(format_args!("seal key {}: {error}", path.display()))
}

/// The bits that a secret's file may not have in its mode. As PostgreSQL takes keys: a file of root's may be read by
/// its group, which is how service groups and Kubernetes lay them out.
pub fn forbidden_bits(file: &fs::Metadata) -> u32 {
    if file.uid() == 0 { 0o037 } else { 0o077 }
}

/// The 32 bytes of a key file that has none of the bits in its mode that `forbidden` names.
fn key_in(path: &Path, forbidden: fn(&fs::Metadata) -> u32) -> Result<Secret> {
    let file = fs::metadata(path).map_err(|e| unreadable(path, &e))?;
    if file.mode() & forbidden(&file) != 0 {
        return Err(Error::TokenNotRecognized.because(format_args!(
            "seal key {} may be read by others (mode {:o}): chmod 600 it; one of root's may have mode 640",
            path.display(),
            file.mode() & 0o777
        )));
    }
    let text = Secret::from(read_small(path).map_err(|e| unreadable(path, &e))?);
    let line =
        text.split(|b| *b == b'\n').find(|line| !line.is_empty() && line[0] != b'#').unwrap_or_default();
    decode_hex(line).ok_or_else(|| {
        Error::TokenNotRecognized.because(format_args!("seal key {}: not 64 hex digits", path.display()))
    })
}

fn decode_hex(line: &[u8]) -> Option<Secret> {
    let digit = |byte: u8| char::from(byte).to_digit(16).map(|d| d as u8);
    let mut key = Secret::zeroed(32);
    if line.len() != 64 {
        return None;
    }
    for (byte, pair) in key.iter_mut().zip(line.chunks_exact(2)) {
        *byte = digit(pair[0])? << 4 | digit(pair[1])?;
    }
    Some(key)
}

/// The text of a key file with this key.
fn key_text(key: &Secret) -> Secret {
    let mut text = Secret::zeroed(FIRST_LINE.len() + 65);
    let (head, digits) = text.split_at_mut(FIRST_LINE.len());
    head.copy_from_slice(FIRST_LINE.as_bytes());
    for (pair, byte) in digits.chunks_exact_mut(2).zip(key.iter()) {
        let hex = b"0123456789abcdef";
        pair.copy_from_slice(&[hex[usize::from(byte >> 4)], hex[usize::from(byte & 15)]]);
    }
    digits[64] = b'\n';
    text
}

fn make_key_file(path: &Path) -> Result<()> {
    if let Some(folder) = path.parent() {
        make_folder(folder, None)?;
    }
    let text = key_text(&Secret::random(32)?);
    // The file appears whole or not at all. Another process may be making it too: the first one wins.
    let draft = draft_of(path);
    let linked = write_draft(&draft, &text).and_then(|()| fs::hard_link(&draft, path));
    let _ = fs::remove_file(&draft);
    match linked {
        Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => Ok(()),
        // If a loss of power removed the name of the key file, the token would be lost too.
        other => other.and_then(|()| sync_folder(path)).map_err(|e| io(path, &e)),
    }
}

fn write_draft(draft: &Path, text: &[u8]) -> std::io::Result<()> {
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(draft)?;
    file.write_all(text)?;
    file.sync_all()
}

/// New material in a file beside the one that it is to replace. The file is removed unless it was put in place.
pub struct Successor {
    pub material: Secret,
    draft: PathBuf,
    place: PathBuf,
}

impl Successor {
    /// Writes a new key for a key file, or this passphrase for a passphrase file. Owner and mode stay as they are.
    /// `ActionProhibited` for an environment variable or a credential, which cannot be written from here.
    pub fn write(config: &SealConfig, new_passphrase: Option<Secret>) -> Result<Successor> {
        let (path, material, text) = match (config, new_passphrase) {
            (SealConfig::KeyFile(path), None) => {
                let key = Secret::random(32)?;
                let text = key_text(&key);
                (path, key, text)
            }
            (SealConfig::Passphrase(PassphraseSource::File(path)), Some(words)) => {
                let text = Secret::from([&words[..], b"\n"].concat());
                (path, words, text)
            }
            _ => {
                return Err(Error::ActionProhibited.because(format_args!(
                    "the {} cannot be exchanged from here: add a seal, tell the configuration, remove this one",
                    described(config)
                )));
            }
        };
        // If the path is a symbolic link, the file that it leads to is exchanged.
        let place = super::real_path(path).map_err(|e| unreadable(path, &e))?;
        let successor = Successor { material, draft: draft_of(&place), place };
        successor.fill(&text).map_err(|e| io(&successor.place, &e))?;
        Ok(successor)
    }

    /// Writes the new file. The users who could read the old one can read it, and nobody else.
    fn fill(&self, text: &[u8]) -> std::io::Result<()> {
        let present = fs::metadata(&self.place)?;
        write_draft(&self.draft, text)?;
        let made = fs::metadata(&self.draft)?;
        if (made.uid(), made.gid()) != (present.uid(), present.gid()) {
            chown(&self.draft, Some(present.uid()), Some(present.gid()))?;
        }
        fs::set_permissions(&self.draft, fs::Permissions::from_mode(present.mode() & 0o777))?;
        fs::File::open(&self.draft)?.sync_all()
    }

    /// Puts the new file in the old one's place, durably. A reader sees either the old file or the new one.
    pub fn put_in_place(&self) -> Result<()> {
        let moved = fs::rename(&self.draft, &self.place);
        moved.and_then(|()| sync_folder(&self.place)).map_err(|e| io(&self.place, &e))
    }
}

impl Drop for Successor {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.draft);
    }
}
