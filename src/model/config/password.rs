//! Parses a password or passphrase from the contents of a file.

use super::text;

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
