//! Reads a ciphertext or a signature in base64, as the command prints it and as shells, editors and mail save that.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// Decodes base64 in parts. It may be wrapped, and be UTF-8 or UTF-16 with a byte-order mark.
#[derive(Default)]
pub(super) struct Base64Decoder {
    has_begun: bool,
    is_utf16: bool,
    is_padded: bool,
    /// The digits that do not fill a group of four.
    digits: Vec<u8>,
}

impl Base64Decoder {
    /// Returns `None` if this is not base64.
    pub(super) fn decode(&mut self, mut text: &[u8]) -> Option<Vec<u8>> {
        if !std::mem::replace(&mut self.has_begun, true) {
            self.is_utf16 = matches!(text, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]);
            text =
                if self.is_utf16 { &text[2..] } else { text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text) };
        }
        let is_filler = |byte: u8| byte.is_ascii_whitespace() || self.is_utf16 && byte == 0;
        self.digits.extend(text.iter().filter(|byte| !is_filler(**byte)));
        if self.is_padded && !self.digits.is_empty() {
            return None;
        }
        let groups: Vec<u8> = self.digits.drain(..self.digits.len() / 4 * 4).collect();
        self.is_padded |= groups.ends_with(b"=");
        STANDARD.decode(groups).ok()
    }

    pub(super) fn is_complete(&self) -> bool {
        self.digits.is_empty()
    }
}

/// Returns `None` if this is neither base64 nor the output of `--json`.
pub fn decode(text: &[u8]) -> Option<Vec<u8>> {
    if text.starts_with(b"{") {
        let data = &serde_json::from_slice::<serde_json::Value>(text).ok()?["data"];
        return STANDARD.decode(data["signature"].as_str().or(data["ciphertext"].as_str())?).ok();
    }
    let mut decoder = Base64Decoder::default();
    let bytes = decoder.decode(text)?;
    decoder.is_complete().then_some(bytes)
}

/// Returns whether these first bytes of an input are printable text, as base64 is even if it is damaged.
pub(super) fn may_begin(head: &[u8]) -> bool {
    /// Random bytes are this many printable ones less than once in a million times.
    const MIN_TEXT_LENGTH: usize = 16;
    const DIGITS_PER_BLOCK: usize = 22;
    let is_text = head
        .iter()
        .take(2 * MIN_TEXT_LENGTH)
        .all(|byte| byte.is_ascii_graphic() || byte.is_ascii_whitespace());
    // Other bytes may have been pasted before it.
    let is_digit = |byte: &u8| byte.is_ascii_alphanumeric() || b"+/".contains(byte);
    let has_block = head.windows(DIGITS_PER_BLOCK).any(|run| run.iter().all(is_digit));
    match head.len() {
        0 => false,
        1..MIN_TEXT_LENGTH => match head.trim_ascii() {
            [b'"', quoted @ .., b'"'] => decode(quoted).is_some(),
            _ => decode(head).is_some(),
        },
        _ => is_text || has_block || Base64Decoder::default().decode(head).is_some(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_decode_like_the_whole() {
        for (text, expected) in
            [("YWJj\r\nZA==\n", Some(&b"abcd"[..])), ("YQ==YQ==", None), ("YWJjZ", None), ("YW!j", None)]
        {
            for length in 1..=text.len() {
                let mut decoder = Base64Decoder::default();
                let parts: Option<Vec<_>> =
                    text.as_bytes().chunks(length).map(|part| decoder.decode(part)).collect();
                let decoded = if decoder.is_complete() { parts.map(|parts| parts.concat()) } else { None };
                assert_eq!(decoded.as_deref(), expected, "{text} in parts of {length}");
            }
        }
    }
}
