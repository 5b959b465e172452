//! The backup file format: the file name, and the plaintext header that identifies the token and lists the recipients.
//!
//! A file consists of a magic line, the header length (u32 LE), the header as JSON, and the encrypted stream. The
//! stream is bound to the hash of everything before it.
//!
//! The age format was not suitable: it has no plaintext metadata, and does not allow a passphrase alongside other
//! recipients.

use super::recipients::{MOST_SLOTS, Secrets, Slot};
use super::stream::{CHECKSUM, Opener};
use crate::audit::Tip;
use crate::store::file_error;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Hash;
use strongroom_crypto::hash::Context;
use strongroom_model::Id;

const MAGIC: &[u8] = b"strongroom backup ";
const VERSION: &[u8] = b"1\n";
const LONGEST_HEADER: usize = 1 << 20;
pub const SUFFIX: &str = "strongroom-backup";

/// The plaintext header of a backup, readable without a secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The token's id.
    pub token: String,
    pub label: String,
    /// Creation time in RFC 3339 format, in UTC, to the second.
    pub made: String,
    /// Sequence number of the last audit entry in the backup. `hash` is that entry's hash in hex.
    pub sequence: u64,
    pub hash: String,
    /// The id of the host that made it. Absent in backups of older versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    pub recipients: Vec<Slot>,
}

/// Formats a time as it appears in backup headers.
pub fn moment(at: SystemTime) -> String {
    humantime::format_rfc3339_seconds(strongroom_base::format::writable(at)).to_string()
}

impl Header {
    pub fn made_at(&self) -> Option<SystemTime> {
        humantime::parse_rfc3339(&self.made).ok()
    }

    pub fn is_of(&self, token: Id) -> bool {
        self.token == token.to_string()
    }

    pub fn tip_is(&self, tip: Tip) -> bool {
        self.sequence == tip.sequence && self.hash == strongroom_base::format::hex(&tip.hash)
    }

    /// Encodes everything that precedes the encrypted stream.
    pub fn encode(&self) -> Result<Vec<u8>> {
        let json = serde_json::to_vec(self).map_err(|e| Error::GeneralError.because(e))?;
        let length = u32::try_from(json.len()).map_err(|_| Error::ArgumentsBad)?;
        Ok([MAGIC, VERSION, &length.to_le_bytes(), &json].concat())
    }

    /// Builds a file name from the token's label and the time.
    pub fn file_name(label: &str, at: SystemTime) -> String {
        let plain = |c: char| if c.is_ascii_alphanumeric() || "._-".contains(c) { c } else { '_' };
        let label: String = label.trim().chars().map(plain).collect();
        let label = if label.is_empty() || label.starts_with('.') { format!("token{label}") } else { label };
        let time: String = moment(at).chars().filter(|c| !matches!(c, '-' | ':')).collect();
        format!("{label}-{time}.{SUFFIX}")
    }
}

/// An open backup file whose header has been read.
pub struct BackupFile {
    pub header: Header,
    pub path: PathBuf,
    pub bytes: u64,
    file: File,
    hash: Context,
    /// Length of the encrypted stream in bytes.
    left: u64,
}

fn foreign(path: &Path, why: &str) -> Error {
    Error::ArgumentsBad.because(format_args!("{}: {why}", path.display()))
}

fn damaged(path: &Path, why: &str) -> Error {
    Error::EncryptedDataInvalid.because(format_args!("{}: {why}", path.display()))
}

impl BackupFile {
    /// Opens a backup and reads its header. Fails with `ArgumentsBad` if the file is not a backup or has a newer
    /// format, and with `EncryptedDataInvalid` if it is damaged or truncated.
    pub fn open(path: &Path) -> Result<BackupFile> {
        let failed = |e: std::io::Error| file_error(path, &e);
        let mut file = File::open(path).map_err(failed)?;
        let bytes = file.metadata().map_err(failed)?.len();
        let mut start = [0; MAGIC.len() + VERSION.len() + 4];
        let got = read_up_to(&mut file, &mut start).map_err(failed)?;
        if !start[..got].starts_with(MAGIC) {
            return Err(foreign(path, "not a Strongroom backup"));
        }
        if got < start.len() {
            return Err(damaged(path, "the backup is truncated"));
        }
        if !start[MAGIC.len()..].starts_with(VERSION) {
            return Err(foreign(path, "made by a newer Strongroom, or damaged in its first line"));
        }
        let length = start.last_chunk().map_or(0, |length| u32::from_le_bytes(*length)) as usize;
        let rest = bytes.saturating_sub((start.len() + length) as u64);
        if length > LONGEST_HEADER || rest < CHECKSUM {
            return Err(damaged(path, "the backup is truncated, or its header is damaged"));
        }
        let mut json = vec![0; length];
        file.read_exact(&mut json).map_err(failed)?;
        let header: Header =
            serde_json::from_slice(&json).map_err(|_| damaged(path, "the backup's header is damaged"))?;
        if header.recipients.len() > MOST_SLOTS {
            return Err(damaged(path, "the backup's header lists too many recipients"));
        }
        let mut hash = Context::new(Hash::Sha256);
        hash.update(&start);
        hash.update(&json);
        Ok(BackupFile { header, path: path.to_owned(), bytes, file, hash, left: rest - CHECKSUM })
    }

    /// Returns whether the file matches its checksum. Nothing more can be checked without a secret.
    pub fn is_intact(self) -> bool {
        let (mut hash, mut file, mut left) = (self.hash, self.file, self.left);
        let mut piece = vec![0; 1 << 16];
        while left > 0 {
            let part = piece.len().min(usize::try_from(left).unwrap_or(usize::MAX));
            if file.read_exact(&mut piece[..part]).is_err() {
                return false;
            }
            hash.update(&piece[..part]);
            left -= part as u64;
        }
        let (mut made, mut said) = ([0; 32], [0; 32]);
        hash.finish(&mut made);
        file.read_exact(&mut said).is_ok() && made == said
    }

    /// Opens the encrypted stream. Fails with `PinIncorrect` if the file is intact but `secrets` opens none of its key
    /// slots, and with `EncryptedDataInvalid` if it is damaged.
    pub fn unlock(self, secrets: &Secrets) -> Result<(Header, Opener)> {
        let token = id_of(&self.header.token).ok_or_else(|| damaged(&self.path, "its header is damaged"))?;
        let opened = self.header.recipients.iter().map(|slot| slot.open(secrets, token));
        let Some(key) = opened.filter_map(Result::transpose).next().transpose()? else {
            let path = self.path.clone();
            let what = match (self.is_intact(), secrets) {
                (false, _) => return Err(damaged(&path, "the backup is damaged or truncated")),
                (true, Secrets::Passphrase(_)) => "passphrase",
                (true, Secrets::Recovery(_)) => "recovery key",
            };
            let why = format_args!("{}: the {what} does not open this backup", path.display());
            return Err(Error::PinIncorrect.because(why));
        };
        let opener = Opener::new(self.file, &self.path, &key, self.hash, self.left)?;
        Ok((self.header, opener))
    }
}

fn read_up_to(file: &mut File, out: &mut [u8]) -> std::io::Result<usize> {
    let mut got = 0;
    while got < out.len() {
        match file.read(&mut out[got..])? {
            0 => break,
            more => got += more,
        }
    }
    Ok(got)
}

/// Parses an id from its display form.
pub fn id_of(text: &str) -> Option<Id> {
    let digits: String = text.chars().filter(|c| *c != '-').collect();
    let id = Id(strongroom_base::format::from_hex(&digits)?.try_into().ok()?);
    (id.to_string() == text).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_plain_and_sort_by_time() {
        let at = humantime::parse_rfc3339("2026-11-28T06:15:00Z").unwrap();
        assert_eq!(Header::file_name("My vault/1", at), "My_vault_1-20261128T061500Z.strongroom-backup");
        assert_eq!(Header::file_name("..", at), "token..-20261128T061500Z.strongroom-backup");
    }

    #[test]
    fn ids_are_read_as_they_are_shown() {
        let id = Id([0xab; 16]);
        assert_eq!(id_of(&id.to_string()), Some(id));
        assert_eq!((id_of("abababab"), id_of(&"ab".repeat(16))), (None, None));
    }
}
