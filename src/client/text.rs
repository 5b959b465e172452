//! Text files as people save them: UTF-8 with or without a byte-order mark, and UTF-16, which `>` in Windows
//! PowerShell writes.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The bytes of a file that a configuration names, or of the configuration itself. One of more than a MiB is none, and would
/// take the memory of the program that loads this library.
pub fn read_small(path: &Path) -> io::Result<Vec<u8>> {
    const MOST: usize = 1 << 20;
    let mut bytes = Vec::new();
    File::open(path)?.take(MOST as u64 + 1).read_to_end(&mut bytes)?;
    let is_small = bytes.len() <= MOST;
    if is_small {
        Ok(bytes)
    } else {
        Err(io::Error::new(io::ErrorKind::FileTooLarge, "it is longer than 1 MiB"))
    }
}

/// The text of a file, without a byte-order mark. Error: the number of the first line that is no text.
pub fn text(bytes: &[u8]) -> std::result::Result<String, usize> {
    let line = |before: &[u8]| 1 + before.iter().filter(|byte| **byte == b'\n').count();
    if let Some(units) = utf16(bytes) {
        return String::from_utf16(&units).map_err(|_| 1);
    }
    let bytes = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes);
    match std::str::from_utf8(bytes) {
        Ok(text) => Ok(text.to_owned()),
        Err(error) => Err(line(&bytes[..error.valid_up_to()])),
    }
}

/// The units of UTF-16, which a mark tells, or a zero in every ASCII character.
fn utf16(bytes: &[u8]) -> Option<Vec<u16>> {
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
    use super::{read_small, text};

    #[test]
    fn a_file_without_end_takes_no_memory() {
        assert_eq!(read_small("/dev/zero".as_ref()).unwrap_err().to_string(), "it is longer than 1 MiB");
        assert_eq!(read_small("/dev/null".as_ref()).unwrap(), b"");
    }

    #[test]
    fn every_encoding_is_the_same_text() {
        let said = "log = \"ü\"\n";
        let little: Vec<u8> = said.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = said.encode_utf16().flat_map(u16::to_be_bytes).collect();
        let marked = |mark: &[u8], bytes: &[u8]| [mark, bytes].concat();
        for bytes in [
            said.into(),
            marked(b"\xef\xbb\xbf", said.as_bytes()),
            marked(b"\xff\xfe", &little),
            marked(b"\xfe\xff", &big),
            little,
            big,
        ] {
            assert_eq!(text(&bytes).as_deref(), Ok(said), "{bytes:x?}");
        }
        assert_eq!(text(b"a\nb\n\xfc"), Err(3));
        assert_eq!(text(b""), Ok(String::new()));
    }
}
