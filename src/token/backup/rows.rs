//! Encodes a token's rows for the backup stream. Each row is a tag (u8), a length (u32 LE), and a payload:
//!
//! | tag | payload |
//! |---|---|
//! | 2, record | header (65 bytes), body, key count (u32), each grantee id (16 bytes) with its wrapped key, index term count (u32), each term (16 bytes) |
//! | 3, audit entry | sequence number (u64), encrypted entry |
//! | 4, identity | token id (16 bytes), the token's secrets, the `state` row |
//!
//! Variable-length values are prefixed with their length (u32 LE), unless they end the payload.
#![deny(clippy::cast_possible_truncation)]

use super::stream::{StreamDecryptor, StreamEncryptor};
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::Id;
use strongroom_store::{ExportedRow, KeyRing, RecordRow, TokenIdentity};

const RECORD_ROW_TAG: u8 = 2;
const AUDIT_ENTRY_TAG: u8 = 3;
const TOKEN_IDENTITY_ROW_TAG: u8 = 4;

fn encode_length(bytes: usize) -> Result<[u8; 4]> {
    u32::try_from(bytes)
        .map(u32::to_le_bytes)
        .map_err(|_| Error::DeviceMemory.because("a backup row is larger than 4 GiB"))
}

/// Encodes a row into the stream.
pub(crate) fn write_row(out: &mut StreamEncryptor, row: &ExportedRow) -> Result<()> {
    let (kind, payload) = match row {
        // Write piece by piece, so that the token's secrets are copied only into the stream's chunk buffer.
        ExportedRow::TokenIdentity(identity) => {
            let ring = identity.ring.encode();
            out.write(&[TOKEN_IDENTITY_ROW_TAG])?;
            out.write(&encode_length(16 + 4 + ring.len() + identity.state.len())?)?;
            out.write(&identity.token.0)?;
            out.write(&encode_length(ring.len())?)?;
            out.write(&ring)?;
            return out.write(&identity.state);
        }
        ExportedRow::Record(row) => (RECORD_ROW_TAG, row.encode()),
        ExportedRow::Line(sequence, body) => (AUDIT_ENTRY_TAG, [&sequence.to_le_bytes()[..], body].concat()),
    };
    out.write(&[kind])?;
    out.write(&encode_length(payload.len())?)?;
    out.write(&payload)
}

/// Reads the next row. Returns `None` at the end of an intact stream.
pub(crate) fn read_row(from: &mut StreamDecryptor) -> Result<Option<ExportedRow>> {
    if from.at_end()? {
        return Ok(None);
    }
    let mut start = [0; 5];
    from.read(&mut start)?;
    let length = u32::from_le_bytes([start[1], start[2], start[3], start[4]]) as usize;
    let unknown = || {
        Error::EncryptedDataInvalid
            .because("the backup contains data that this Strongroom version cannot read")
    };
    // The length is authenticated, but still must not cause an allocation larger than the file.
    if length as u64 > from.total {
        return Err(unknown());
    }
    if start[0] == TOKEN_IDENTITY_ROW_TAG {
        let mut payload = Secret::zeroed(length);
        from.read(&mut payload)?;
        return decode_identity(&payload).map(Some).ok_or_else(unknown);
    }
    let mut payload = vec![0; length];
    from.read(&mut payload)?;
    let row = match start[0] {
        RECORD_ROW_TAG => RecordRow::decode(&payload).map(ExportedRow::Record),
        AUDIT_ENTRY_TAG => payload
            .split_first_chunk()
            .map(|(sequence, line)| ExportedRow::Line(u64::from_le_bytes(*sequence), line.to_vec())),
        _ => None,
    };
    row.map(Some).ok_or_else(unknown)
}

pub(super) fn decode_identity(payload: &[u8]) -> Option<ExportedRow> {
    let (token, rest) = payload.split_first_chunk::<16>()?;
    let (length, rest) = rest.split_first_chunk::<4>()?;
    let (ring, state) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    let ring = KeyRing::decode(ring)?;
    Some(ExportedRow::TokenIdentity(TokenIdentity { token: Id(*token), ring, state: state.to_vec() }))
}
