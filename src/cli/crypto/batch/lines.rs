//! Reads a text file line by line, as it arrives and in bounded memory. The text is UTF-8 or UTF-16, with or without a
//! byte-order mark, and its lines end with LF, CRLF or CR.

use std::io::{self, BufRead, Bytes};

/// The maximum length of a line, in code units. The longest signature, of SLH-DSA, takes 66,000 in base64.
pub(super) const MAX_LINE_LENGTH: usize = 128 << 10;

#[derive(Clone, Copy)]
enum Encoding {
    Utf8,
    Utf16(fn([u8; 2]) -> u16),
}

pub(super) struct Lines<R> {
    bytes: Bytes<R>,
    encoding: Encoding,
    follows_carriage_return: bool,
}

impl<R: BufRead> Lines<R> {
    /// Waits for the first bytes, which determine the encoding.
    pub(super) fn new(mut reader: R) -> io::Result<Lines<R>> {
        let encoding = match reader.fill_buf()? {
            [0xff, ..] | [(1..), 0, (1..), 0, ..] => Encoding::Utf16(u16::from_le_bytes),
            [0xfe, ..] | [0, (1..), 0, (1..), ..] => Encoding::Utf16(u16::from_be_bytes),
            _ => Encoding::Utf8,
        };
        Ok(Lines { bytes: reader.bytes(), encoding, follows_carriage_return: false })
    }

    fn read_unit(&mut self) -> io::Result<Option<u16>> {
        let Some(first) = self.bytes.next().transpose()? else { return Ok(None) };
        match self.encoding {
            Encoding::Utf8 => Ok(Some(first.into())),
            Encoding::Utf16(decode) => {
                let second = self.bytes.next().transpose()?.ok_or(io::ErrorKind::UnexpectedEof)?;
                Ok(Some(decode([first, second])))
            }
        }
    }

    /// Returns the next line, or `None` at the end. Invalid characters become U+FFFD.
    pub(super) fn read_line(&mut self) -> io::Result<Option<Line>> {
        let mut units = Vec::new();
        loop {
            let unit = self.read_unit()?;
            let follows_carriage_return =
                std::mem::replace(&mut self.follows_carriage_return, unit == Some(0x0d));
            match unit {
                None if units.is_empty() => return Ok(None),
                Some(0x0a) if follows_carriage_return => {}
                None | Some(0x0a | 0x0d) => break,
                Some(unit) if units.len() <= MAX_LINE_LENGTH => units.push(unit),
                Some(_) => {}
            }
        }
        if units.len() > MAX_LINE_LENGTH {
            return Ok(Some(Line::TooLong));
        }
        let text = match self.encoding {
            Encoding::Utf8 => {
                String::from_utf8_lossy(&Vec::from_iter(units.iter().map(|unit| *unit as u8))).into_owned()
            }
            Encoding::Utf16(_) => String::from_utf16_lossy(&units),
        };
        // Any line may begin with a byte-order mark, because lists are often concatenated.
        Ok(Some(Line::Text(text.trim_start_matches('\u{feff}').to_owned())))
    }
}

pub(super) enum Line {
    Text(String),
    TooLong,
}
