//! Binary encoding of encrypted records, for backups and for replication between hosts.
#![deny(clippy::cast_possible_truncation)]

use super::{Id, Record, RecordHeader, RecordKind, RecordRow, encryption};
use strongroom_base::error::Result;
use strongroom_base::format::length_prefix;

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
        // Growing after a large body would double it.
        let keys: usize = self.keys.iter().map(|(holder, wrapped)| holder.0.len() + 4 + wrapped.len()).sum();
        out.reserve_exact(3 * 4 + self.record.body.len() + keys + size_of_val(&self.terms[..]));
        append_length_prefixed(&mut out, &self.record.body);
        out.extend_from_slice(&length_prefix(self.keys.len()));
        for (holder, wrapped) in &self.keys {
            out.extend_from_slice(&holder.0);
            append_length_prefixed(&mut out, wrapped);
        }
        out.extend_from_slice(&length_prefix(self.terms.len()));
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

fn append_length_prefixed(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(&length_prefix(bytes.len()));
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KeyRing;
    use proptest::prelude::*;

    prop_compose! {
        fn any_row()(
            kind in prop::sample::select(&RecordKind::ALL[..]),
            ids in any::<[[u8; 16]; 3]>(),
            (version, epoch, flags) in any::<(u64, u32, u32)>(),
            body in prop::collection::vec(any::<u8>(), 0..600),
            keys in prop::collection::vec((any::<[u8; 16]>().prop_map(Id), any::<Vec<u8>>()), 0..3),
            terms in prop::collection::vec(any::<[u8; 16]>(), 0..300),
        ) -> RecordRow {
            let [id, author, owner] = ids.map(Id);
            let header = RecordHeader { kind, id, version, epoch, author, owner, flags };
            RecordRow { record: Record { header, body }, keys, terms }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn rows_round_trip(rows in prop::collection::vec(any_row(), 0..3)) {
            prop_assert_eq!(RecordRow::decode_all(&RecordRow::encode_all(&rows)), Some(rows));
        }

        #[test]
        fn key_rings_round_trip(epochs: Vec<(u32, [u8; 32])>) {
            let mut ring = KeyRing::random().unwrap();
            ring.epochs.extend(epochs.iter().map(|(number, secret)| (*number, secret[..].into())));
            prop_assert!(KeyRing::decode(&ring.encode()) == Some(ring));
        }
    }
}
