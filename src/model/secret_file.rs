//! Recognises the files in which Strongroom leaves what may be the only copy of a secret.

use crate::approval::APPROVER_KEY_PREFIX;
use crate::backup::{BACKUP_FILE_MAGIC, RECOVERY_SECRET_PREFIX};
use crate::generated_password;
use std::io::Read;
use std::path::Path;
use zeroize::Zeroizing;

/// The first line of a seal key's file.
pub const SEAL_KEY_HEADER: &str =
    "# Strongroom seal key. Whoever has this and the token's file can try passwords. Keep a copy.\n";

/// How much of a file is examined. Comments may precede a recovery key.
const EXAMINED_BYTES: usize = 4096;

/// Says what the file is, such as "a backup". Returns `None` for any other file, and for one that cannot be read.
pub fn recognize(path: &Path) -> Option<&'static str> {
    // Opening a pipe would wait for its writer.
    if !path.is_file() {
        return None;
    }
    let mut start = Zeroizing::new(Vec::with_capacity(EXAMINED_BYTES));
    std::fs::File::open(path).ok()?.take(EXAMINED_BYTES as u64).read_to_end(&mut start).ok()?;
    recognize_contents(&start)
}

/// Like [`recognize`], for the contents of a file, or their beginning.
pub fn recognize_contents(bytes: &[u8]) -> Option<&'static str> {
    let start = &bytes[..bytes.len().min(EXAMINED_BYTES)];
    start.split(|byte| *byte == b'\n').find_map(|line| recognize_line(line.trim_ascii()))
}

fn recognize_line(line: &[u8]) -> Option<&'static str> {
    let is_followed_by_digit = |prefix: &[u8]| {
        line.strip_prefix(prefix).is_some_and(|rest| rest.first().is_some_and(u8::is_ascii_hexdigit))
    };
    if line.strip_prefix(BACKUP_FILE_MAGIC).is_some_and(|format| matches!(format, [b'0'..=b'9'])) {
        Some("a backup")
    } else if is_followed_by_digit(RECOVERY_SECRET_PREFIX.as_bytes()) {
        Some("a recovery key")
    } else if is_followed_by_digit(APPROVER_KEY_PREFIX.as_bytes()) {
        Some("an approver's key")
    } else if line == SEAL_KEY_HEADER.trim_end().as_bytes() {
        Some("a seal key")
    } else if generated_password::is_generated(line) || generated_password::split_user(line).is_some() {
        Some("a generated password")
    } else {
        None
    }
}
