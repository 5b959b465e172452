//! Binary encoding of encrypted records, for backups and for replication between hosts.

use super::{Id, Record, RecordHeader, RecordKind, RecordRow, encryption};
use strongroom_base::error::Result;

impl RecordHeader {
    /// Serialises the header into the 65 bytes that are authenticated with the record's body.
    pub fn to_bytes(&self) -> [u8; 65] {
        encryption::encode_record_header(self)
    }

    pub fn from_bytes(bytes: &[u8; 65]) -> Result<RecordHeader> {
        let id = |at: usize| {
            let mut id = [0; 16];
            id.copy_from_slice(&bytes[at..at + 16]);
            Id(id)
        };
        let u32_at = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        let version = u64::from(u32_at(17)) | u64::from(u32_at(21)) << 32;
        let kind = RecordKind::from_row(bytes[0].into())?;
        Ok(RecordHeader {
            kind,
            id: id(1),
            version,
            epoch: u32_at(25),
            author: id(29),
            owner: id(45),
            flags: u32_at(61),
        })
    }
}

impl RecordRow {
    /// Encodes the record: header (65 bytes), length-prefixed body, key count, each grantee id (16) with its
    /// length-prefixed wrapped key, term count, and each term (16). Lengths and counts are little-endian `u32`.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = self.record.header.to_bytes().to_vec();
        append_length_prefixed(&mut out, &self.record.body);
        out.extend_from_slice(&encode_length(self.keys.len()));
        for (holder, wrapped) in &self.keys {
            out.extend_from_slice(&holder.0);
            append_length_prefixed(&mut out, wrapped);
        }
        out.extend_from_slice(&encode_length(self.terms.len()));
        self.terms.iter().for_each(|term| out.extend_from_slice(term));
        out
    }

    /// Decodes a record. Returns `None` unless the input is exactly one record.
    pub fn decode(bytes: &[u8]) -> Option<RecordRow> {
        let mut rest = Cursor(bytes);
        let header = RecordHeader::from_bytes(&rest.read_array()?).ok()?;
        let record = Record { header, body: rest.read_length_prefixed()?.to_vec() };
        let mut keys = Vec::new();
        for _ in 0..rest.read_u32()? {
            keys.push((Id(rest.read_array()?), rest.read_length_prefixed()?.to_vec()));
        }
        let mut terms = Vec::new();
        for _ in 0..rest.read_u32()? {
            terms.push(rest.read_array()?);
        }
        rest.0.is_empty().then_some(RecordRow { record, keys, terms })
    }

    /// Encodes several records, each with a length prefix.
    pub fn encode_all(rows: &[RecordRow]) -> Vec<u8> {
        let mut out = Vec::new();
        rows.iter().for_each(|row| append_length_prefixed(&mut out, &row.encode()));
        out
    }

    pub fn decode_all(bytes: &[u8]) -> Option<Vec<RecordRow>> {
        let (mut rest, mut rows) = (Cursor(bytes), Vec::new());
        while !rest.0.is_empty() {
            rows.push(RecordRow::decode(rest.read_length_prefixed()?)?);
        }
        Some(rows)
    }
}

/// Encodes a length prefix. Four bytes suffice: SQLite stores nothing over 2 GiB.
fn encode_length(bytes: usize) -> [u8; 4] {
    (bytes as u32).to_le_bytes()
}

fn append_length_prefixed(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(&encode_length(bytes.len()));
    out.extend_from_slice(bytes);
}

/// A cursor over the unread input.
struct Cursor<'a>(&'a [u8]);

impl<'a> Cursor<'a> {
    fn read_array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (taken, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*taken)
    }

    fn read_u32(&mut self) -> Option<u32> {
        self.read_array().map(u32::from_le_bytes)
    }

    fn read_length_prefixed(&mut self) -> Option<&'a [u8]> {
        let length = self.read_u32()? as usize;
        let (taken, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(taken)
    }
}
