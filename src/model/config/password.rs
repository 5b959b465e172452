//! Parses a password or passphrase from the contents of a file.

use super::text;

/// The password in a file, without the line ends after it. Like every text file it may have a byte-order mark, or be in UTF-16.
/// Bytes that are not text are the password as they are.
pub fn parse_password_file(bytes: Vec<u8>) -> Vec<u8> {
    // UTF-16 has a zero in each ASCII character.
    let is_encoded = bytes.starts_with(b"\xef\xbb\xbf") || bytes.contains(&0);
    let decoded = text(&bytes).ok().filter(|_| is_encoded);
    trim_line_endings(decoded.map_or(bytes, String::into_bytes))
}

pub fn trim_line_endings(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.truncate(bytes.iter().rposition(|byte| !matches!(byte, b'\n' | b'\r')).map_or(0, |last| last + 1));
    bytes
}
