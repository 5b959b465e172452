//! Passwords and passphrases in files: where a slot has one, how it is parsed, and the encodings of a passphrase.

use super::{ConfigResult, credential_directory, paths::resolve_path, text};
use std::path::{Path, PathBuf};
use strongroom_crypto::Secret;
use unicode_normalization::UnicodeNormalization;
use zeroize::Zeroizing;

/// Where the library finds the user's PIN if a program gives none. Services and commands never read it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SlotPassword {
    /// `password_file`
    File(PathBuf),
    /// `password_credential`. `directory` is `$CREDENTIALS_DIRECTORY`, if that is set.
    Credential { name: String, directory: Option<PathBuf> },
}

impl SlotPassword {
    pub(super) fn new(
        file: Option<&Path>,
        credential: Option<&str>,
        directory: &Path,
    ) -> ConfigResult<Option<SlotPassword>> {
        Ok(match (file, credential) {
            (None, None) => None,
            (Some(file), None) => {
                // The program may have changed its working directory when it logs in.
                let path = std::path::absolute(resolve_path(directory, file));
                Some(SlotPassword::File(path.map_err(|error| format!("password_file: {error}"))?))
            }
            (None, Some(name)) => {
                Some(SlotPassword::Credential { name: name.into(), directory: credential_directory(name)? })
            }
            (Some(_), Some(_)) => {
                return Err("a slot accepts only one of password_file and password_credential".into());
            }
        })
    }
}

impl std::fmt::Display for SlotPassword {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            SlotPassword::File(path) => write!(to, "password_file {}", path.display()),
            SlotPassword::Credential { name, .. } => write!(to, "password_credential {name}"),
        }
    }
}

/// Extracts the password from a file's contents, and strips trailing line endings. The file may have a byte-order mark
/// or be in UTF-16. Contents that are not valid text are used as raw bytes.
pub fn parse_password_file(bytes: Vec<u8>) -> Vec<u8> {
    // A zero byte indicates UTF-16, in which every ASCII character contains one.
    let is_encoded = bytes.starts_with(b"\xef\xbb\xbf") || bytes.contains(&0);
    let decoded = text(&bytes).ok().filter(|_| is_encoded);
    trim_line_endings(decoded.map_or(bytes, String::into_bytes))
}

pub fn trim_line_endings(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.truncate(bytes.iter().rposition(|byte| !matches!(byte, b'\n' | b'\r')).map_or(0, |last| last + 1));
    bytes
}

/// Returns the byte strings to try for the passphrase of a file, beginning with the given one.
///
/// The same passphrase has different bytes on different systems: composed or decomposed accents, Latin-1, or a byte-order
/// mark and a CR from a file that a shell has read. A new file always uses the given bytes, so that every release opens it.
/// This is not for PINs, of which each wrong one counts.
pub fn passphrase_spellings(given: &[u8]) -> Vec<Secret> {
    let decoded =
        Zeroizing::new(text(given).unwrap_or_else(|_| given.iter().copied().map(char::from).collect()));
    let plain = decoded.trim_end_matches(['\r', '\n']);
    let forms = [plain.to_owned(), plain.nfc().collect(), plain.nfd().collect(), format!("{plain}\r")];
    let latin1: Option<Vec<u8>> = plain.nfc().map(|c| u8::try_from(c).ok()).collect();
    let mut spellings = vec![Secret::from(given)];
    for spelling in forms.into_iter().map(String::into_bytes).chain(latin1).map(Secret::from) {
        if !spellings.contains(&spelling) {
            spellings.push(spelling);
        }
    }
    spellings
}
