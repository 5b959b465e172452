//! Formats bytes as text.

/// Encodes bytes as lower-case hex.
pub fn hex(bytes: &[u8]) -> String {
    base16ct::lower::encode_string(bytes)
}

/// Decodes hex in either case. Returns `None` if the text is not valid hex.
pub fn from_hex(text: &str) -> Option<Vec<u8>> {
    base16ct::mixed::decode_vec(text).ok()
}

/// Like [`from_hex`], but also accepts a `0x` prefix and colons.
pub fn parse_hex(text: &str) -> Option<Vec<u8>> {
    from_hex(&text.strip_prefix("0x").unwrap_or(text).replace(':', ""))
}
