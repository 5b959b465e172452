//! Parses a password or passphrase from the contents of a file, and lists the encodings of a passphrase.

use super::text;
use strongroom_crypto::Secret;
use unicode_normalization::UnicodeNormalization;
use zeroize::Zeroizing;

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
