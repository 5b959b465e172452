//! Formats bytes and lists as text.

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

/// Joins the first ten names with commas, and counts the others.
pub fn format_names(names: &[impl std::borrow::Borrow<str>]) -> String {
    const MAX_LISTED: usize = 10;
    match names.split_at_checked(MAX_LISTED) {
        Some((first, more @ [_, ..])) => format!("{} and {} more", first.join(", "), more.len()),
        _ => names.join(", "),
    }
}

/// Encodes a length or a count as a little-endian `u32`.
///
/// A greater number becomes `u32::MAX`, which no decoder takes for a shorter value. Nothing that long is ever stored,
/// because SQLite refuses a value of 2 GiB.
pub fn length_prefix(length: usize) -> [u8; 4] {
    u32::try_from(length).unwrap_or(u32::MAX).to_le_bytes()
}
