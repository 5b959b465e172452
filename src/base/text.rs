//! Handling of external text: reading text files, and escaping untrusted text for terminals, logs and JSON.
//!
//! Files may be UTF-8 with or without a byte-order mark, or UTF-16, which `>` in Windows PowerShell writes.
//! [`needs_escape`] decides which characters are escaped in all output; each output format has its own escape syntax.

use std::borrow::Cow;
use std::fmt::Write;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The maximum length of a log message in bytes, after escaping.
const MAX_LOG_MESSAGE_BYTES: usize = 1024;

/// Whether a character could forge or hide text: controls (C0, DEL, C1), line separators, invisible characters, and
/// bidirectional overrides.
pub fn needs_escape(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{ad}' | '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}')
        || matches!(c, '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{e0000}'..='\u{e007f}')
}

/// Replaces each character for which [`needs_escape`] is true with the text that `escape` writes for it. Characters in
/// `keep` are left unchanged.
pub fn escape_with<'a>(text: &'a str, keep: &[char], escape: impl Fn(char, &mut String)) -> Cow<'a, str> {
    let is_unsafe = |c: char| !matches!(c, ' '..='~') && needs_escape(c) && !keep.contains(&c);
    let Some(first) = text.find(is_unsafe) else { return Cow::Borrowed(text) };
    let mut escaped = text[..first].to_owned();
    for c in text[first..].chars() {
        if is_unsafe(c) { escape(c, &mut escaped) } else { escaped.push(c) }
    }
    Cow::Owned(escaped)
}

/// Makes untrusted text safe to show within one line.
pub fn printable(text: &str) -> String {
    escape_with(text, &[], |c, out| out.extend(c.escape_default())).into_owned()
}

/// Like [`printable`], but keeps newlines and tabs, for multi-line text.
pub fn printable_lines(text: &str) -> Cow<'_, str> {
    escape_with(text, &['\n', '\t'], |c, out| out.extend(c.escape_default()))
}

/// Makes a message safe for a log: one line of bounded length. A truncated message ends with `…`.
pub fn log_message(text: &str) -> String {
    let mut message = printable(text);
    if message.len() > MAX_LOG_MESSAGE_BYTES {
        let end = (0..=MAX_LOG_MESSAGE_BYTES).rfind(|end| message.is_char_boundary(*end));
        message.truncate(end.unwrap_or(0));
        message.push('…');
    }
    message
}

/// Rewrites serialized JSON so that unsafe characters in its strings are `\uXXXX` escapes (RFC 8259 §7). The values do not
/// change. Newlines stay: valid JSON has them only between tokens.
pub fn escape_json(json: &str) -> Cow<'_, str> {
    // Fast path: this function runs for every audit entry, and most entries are plain ASCII. The JSON serializer has
    // already escaped the C0 control characters, so only DEL needs a check.
    if json.is_ascii() && !json.as_bytes().contains(&0x7f) {
        return Cow::Borrowed(json);
    }
    escape_with(json, &['\n'], |c, out| {
        for unit in c.encode_utf16(&mut [0; 2]) {
            // Writing to a string cannot fail.
            let _ = write!(out, "\\u{unit:04x}");
        }
    })
}

/// The limit of [`read_small`].
pub const MAX_SMALL_FILE_BYTES: usize = 1 << 20;

/// Reads a configuration file, or a file that the configuration names. Fails if it exceeds 1 MiB: such a file is not
/// valid, and could exhaust the memory of the program that loads this library.
pub fn read_small(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_SMALL_FILE_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    let is_small = bytes.len() <= MAX_SMALL_FILE_BYTES;
    if is_small {
        Ok(bytes)
    } else {
        Err(io::Error::new(io::ErrorKind::FileTooLarge, "it is longer than 1 MiB"))
    }
}

/// Decodes a text file, and removes any byte-order mark. The error is the number of the first line with an invalid
/// encoding.
pub fn text(bytes: &[u8]) -> std::result::Result<String, usize> {
    let line = |before: &[u8]| 1 + before.iter().filter(|byte| **byte == b'\n').count();
    if let Some(units) = detect_utf16(bytes) {
        return String::from_utf16(&units).map_err(|_| 1);
    }
    let bytes = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes);
    match std::str::from_utf8(bytes) {
        Ok(text) => Ok(text.to_owned()),
        Err(error) => Err(line(&bytes[..error.valid_up_to()])),
    }
}

/// Returns the UTF-16 code units if the bytes are UTF-16, which is detected by a byte-order mark or by the zero bytes
/// of ASCII characters.
fn detect_utf16(bytes: &[u8]) -> Option<Vec<u16>> {
    let (from, rest): (fn([u8; 2]) -> u16, _) = match bytes {
        [0xff, 0xfe, rest @ ..] => (u16::from_le_bytes, rest),
        [0xfe, 0xff, rest @ ..] => (u16::from_be_bytes, rest),
        [(1..), 0, (1..), 0, ..] => (u16::from_le_bytes, bytes),
        [0, (1..), 0, (1..), ..] => (u16::from_be_bytes, bytes),
        _ => return None,
    };
    let (pairs, odd) = rest.as_chunks::<2>();
    odd.is_empty().then(|| pairs.iter().copied().map(from).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_format_escapes_the_same_characters() {
        let hostile = "ü\n\u{1b}\u{9b}\u{202e}\u{e0041}";
        assert_eq!(printable(hostile), r"ü\n\u{1b}\u{9b}\u{202e}\u{e0041}");
        assert_eq!(printable_lines(hostile), "ü\n\\u{1b}\\u{9b}\\u{202e}\\u{e0041}");
        assert_eq!(escape_json("\"ü\u{9b}\u{202e}\u{e0041}\"\n"), "\"ü\\u009b\\u202e\\udb40\\udc41\"\n");
    }

    #[test]
    fn a_log_message_is_truncated_at_a_character_boundary() {
        let message = log_message(&format!("x{}", "ü".repeat(MAX_LOG_MESSAGE_BYTES)));
        assert_eq!(message, format!("x{}…", "ü".repeat(MAX_LOG_MESSAGE_BYTES / 2 - 1)));
    }

    #[test]
    fn endless_file_is_rejected_at_the_size_limit() {
        assert_eq!(read_small("/dev/zero".as_ref()).unwrap_err().to_string(), "it is longer than 1 MiB");
        assert_eq!(read_small("/dev/null".as_ref()).unwrap(), b"");
    }

    #[test]
    fn all_encodings_decode_to_the_same_text() {
        let expected = "log = \"ü\"\n";
        let little: Vec<u8> = expected.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = expected.encode_utf16().flat_map(u16::to_be_bytes).collect();
        let marked = |mark: &[u8], bytes: &[u8]| [mark, bytes].concat();
        for bytes in [
            expected.into(),
            marked(b"\xef\xbb\xbf", expected.as_bytes()),
            marked(b"\xff\xfe", &little),
            marked(b"\xfe\xff", &big),
            little,
            big,
        ] {
            assert_eq!(text(&bytes).as_deref(), Ok(expected), "{bytes:x?}");
        }
        assert_eq!(text(b"a\nb\n\xfc"), Err(3));
        assert_eq!(text(b""), Ok(String::new()));
    }
}
