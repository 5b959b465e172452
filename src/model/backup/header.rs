//! The backup file format: the file name, and the plaintext header that identifies the token and lists the recipients.
//!
//! A file consists of a magic line, the header length (u32 LE), the header as JSON, and the encrypted stream. The
//! stream is bound to the hash of everything before it.
//!
//! The age format was not suitable: it has no plaintext metadata, and does not allow a passphrase alongside other
//! recipients.
#![deny(clippy::cast_possible_truncation)]

use super::gaps::BackupGaps;
use super::recipients::{MAX_RECIPIENTS, RecipientSlot};
use crate::Id;
use crate::audit::AuditTip;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{Read, Seek};
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use strongroom_base::error::{Error, Result};
use strongroom_base::path::file_error;
use strongroom_crypto::hash::{Hash, HashContext};

pub(crate) const BACKUP_FILE_MAGIC: &[u8] = b"strongroom backup ";
/// The length of the format version, with the newline after it.
const VERSION_LENGTH: usize = 2;
const MAX_HEADER_LENGTH: usize = 1 << 20;
/// The length in bytes of the SHA-256 checksum at the end of the file.
const CHECKSUM_LENGTH: u64 = 32;
/// The length of CK_TOKEN_INFO.label.
const MAX_LABEL_LENGTH: usize = 32;
pub const BACKUP_EXTENSION: &str = "strongroom-backup";

/// The format version in a backup's first line. All formats have the same layout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BackupFormat {
    #[default]
    V1,
    /// The token uses two-person control, so builds that would ignore it must refuse the backup.
    V2,
    /// The backup lacks what was damaged, so builds that would not say so must refuse it.
    Partial,
}

impl BackupFormat {
    fn encode(self) -> &'static [u8; VERSION_LENGTH] {
        match self {
            BackupFormat::V1 => b"1\n",
            BackupFormat::V2 => b"2\n",
            BackupFormat::Partial => b"3\n",
        }
    }
}

/// The plaintext header of a backup, readable without a secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupHeader {
    #[serde(skip)]
    pub format: BackupFormat,
    /// The token's id.
    pub token: String,
    pub label: String,
    /// Creation time in RFC 3339 format, in UTC, to the second.
    pub made: String,
    /// Sequence number of the last audit entry in the backup. `hash` is that entry's hash in hex.
    pub sequence: u64,
    pub hash: String,
    /// The id of the host that created the backup. Absent in backups written by older Strongroom versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    pub recipients: Vec<RecipientSlot>,
    /// Present exactly in a partial backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lacks: Option<BackupGaps>,
}

/// Formats a time as it appears in backup headers.
pub fn format_timestamp(at: SystemTime) -> String {
    humantime::format_rfc3339_seconds(strongroom_base::time::clamp_to_printable_time(at)).to_string()
}

impl BackupHeader {
    pub fn created_at(&self) -> Option<SystemTime> {
        humantime::parse_rfc3339(&self.made).ok()
    }

    pub fn has_damaged_log(&self) -> bool {
        self.lacks.as_ref().is_some_and(|gaps| !gaps.audit_log.is_empty())
    }

    pub fn is_for_token(&self, token: Id) -> bool {
        self.token == token.to_string()
    }

    pub fn matches_tip(&self, tip: AuditTip) -> bool {
        self.sequence == tip.sequence && self.hash == strongroom_base::format::hex(&tip.hash)
    }

    /// Encodes the plaintext start of a backup file: the magic line, the header length, and the header as JSON.
    pub fn encode(&self) -> Result<Vec<u8>> {
        let json = serde_json::to_vec(self).map_err(|e| Error::GeneralError.because(e))?;
        let length = u32::try_from(json.len()).map_err(|_| Error::ArgumentsBad)?;
        Ok([BACKUP_FILE_MAGIC, self.format.encode(), &length.to_le_bytes(), &json].concat())
    }

    /// Builds a file name from the token's label and the time. The name is safe to use even if the label is untrusted.
    pub fn file_name(label: &str, at: SystemTime) -> String {
        let plain = |c: char| if c.is_ascii_alphanumeric() || "._-".contains(c) { c } else { '_' };
        let label: String = label.trim().chars().take(MAX_LABEL_LENGTH).map(plain).collect();
        let label = if label.is_empty() || label.starts_with('.') { format!("token{label}") } else { label };
        let time: String = format_timestamp(at).chars().filter(|c| !matches!(c, '-' | ':')).collect();
        format!("{label}-{time}.{BACKUP_EXTENSION}")
    }
}

/// An open backup file whose header has been read.
pub struct BackupFile {
    pub header: BackupHeader,
    pub path: PathBuf,
    pub bytes: u64,
    pub stream: EncryptedStream,
}

/// The rest of a backup file, after its header.
pub struct EncryptedStream {
    /// The file, positioned at the first chunk.
    pub file: File,
    /// The hash of everything before the first chunk.
    pub hash: HashContext,
    /// The length of the chunks in bytes. The checksum follows them.
    pub length: u64,
}

fn build_unsupported_file_error(path: &Path, reason: &str) -> Error {
    Error::ArgumentsBad.because(format_args!("{}: {reason}", path.display()))
}

pub fn build_damaged_file_error(path: &Path, reason: &str) -> Error {
    Error::EncryptedDataInvalid.because(format_args!("{}: {reason}", path.display()))
}

impl BackupFile {
    /// Opens a backup and reads its header. Fails with `ArgumentsBad` if the file is not a backup or has a newer
    /// format, and with `EncryptedDataInvalid` if it is damaged or truncated.
    pub fn open(path: &Path) -> Result<BackupFile> {
        BackupFile::from_file(File::open(path).map_err(|e| file_error(path, &e))?, path)
    }

    /// Like [`BackupFile::open`], for a file that is open already. `path` is its name in messages.
    pub fn from_file(mut file: File, path: &Path) -> Result<BackupFile> {
        let failed = |e: std::io::Error| file_error(path, &e);
        file.rewind().map_err(failed)?;
        let bytes = file.metadata().map_err(failed)?.len();
        let mut start = [0; BACKUP_FILE_MAGIC.len() + VERSION_LENGTH + 4];
        let bytes_read = read_up_to(&mut file, &mut start).map_err(failed)?;
        if !start[..bytes_read].starts_with(BACKUP_FILE_MAGIC) {
            return Err(build_unsupported_file_error(path, "not a Strongroom backup"));
        }
        if bytes_read < start.len() {
            return Err(build_damaged_file_error(path, "the backup is truncated"));
        }
        let is_named = |format: &BackupFormat| start[BACKUP_FILE_MAGIC.len()..].starts_with(format.encode());
        let Some(format) =
            [BackupFormat::V1, BackupFormat::V2, BackupFormat::Partial].into_iter().find(is_named)
        else {
            return Err(build_unsupported_file_error(
                path,
                "the backup was made by a newer Strongroom version, or its first line is damaged",
            ));
        };
        let length = start.last_chunk().map_or(0, |length| u32::from_le_bytes(*length)) as usize;
        let rest = bytes.saturating_sub((start.len() + length) as u64);
        if length > MAX_HEADER_LENGTH || rest < CHECKSUM_LENGTH {
            return Err(build_damaged_file_error(path, "the backup is truncated, or its header is damaged"));
        }
        let mut json = vec![0; length];
        file.read_exact(&mut json).map_err(failed)?;
        let header: BackupHeader = serde_json::from_slice(&json)
            .map_err(|_| build_damaged_file_error(path, "the backup's header is damaged"))?;
        if header.lacks.is_some() != (format == BackupFormat::Partial) {
            return Err(build_damaged_file_error(path, "the backup's first line or header is damaged"));
        }
        if header.recipients.len() > MAX_RECIPIENTS {
            return Err(build_damaged_file_error(path, "the backup's header lists too many recipients"));
        }
        let mut hash = HashContext::new(Hash::Sha256);
        hash.update(&start);
        hash.update(&json);
        let stream = EncryptedStream { file, hash, length: rest - CHECKSUM_LENGTH };
        Ok(BackupFile { header: BackupHeader { format, ..header }, path: path.to_owned(), bytes, stream })
    }

    /// Returns whether the backup file matches its checksum. Nothing more can be checked without the passphrase or a
    /// recovery key.
    pub fn is_intact(self) -> bool {
        let EncryptedStream { mut file, mut hash, length: mut remaining } = self.stream;
        let mut piece = vec![0; 1 << 16];
        while remaining > 0 {
            let part = piece.len().min(usize::try_from(remaining).unwrap_or(usize::MAX));
            if file.read_exact(&mut piece[..part]).is_err() {
                return false;
            }
            hash.update(&piece[..part]);
            remaining -= part as u64;
        }
        let (mut computed, mut stored) = ([0; 32], [0; 32]);
        hash.finish(&mut computed);
        file.read_exact(&mut stored).is_ok() && computed == stored
    }
}

fn read_up_to(file: &mut File, out: &mut [u8]) -> std::io::Result<usize> {
    let mut bytes_read = 0;
    while bytes_read < out.len() {
        match file.read(&mut out[bytes_read..])? {
            0 => break,
            more => bytes_read += more,
        }
    }
    Ok(bytes_read)
}

/// Parses an id from its display form.
pub fn parse_id(text: &str) -> Option<Id> {
    let digits: String = text.chars().filter(|c| *c != '-').collect();
    let id = Id(strongroom_base::format::from_hex(&digits)?.try_into().ok()?);
    (id.to_string() == text).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_name_has_sanitized_label_and_timestamp() {
        let at = humantime::parse_rfc3339("2026-11-28T06:15:00Z").unwrap();
        assert_eq!(
            BackupHeader::file_name("My vault/1", at),
            "My_vault_1-20261128T061500Z.strongroom-backup"
        );
        assert_eq!(BackupHeader::file_name("..", at), "token..-20261128T061500Z.strongroom-backup");
        assert_eq!(
            BackupHeader::file_name(&"C:\\x/../\u{1b}".repeat(1000), at),
            format!("{}C__x_-20261128T061500Z.strongroom-backup", "C__x_..__".repeat(3))
        );
    }

    #[test]
    fn parse_id_accepts_only_display_form() {
        let id = Id([0xab; 16]);
        assert_eq!(parse_id(&id.to_string()), Some(id));
        assert_eq!((parse_id("abababab"), parse_id(&"ab".repeat(16))), (None, None));
    }
}
