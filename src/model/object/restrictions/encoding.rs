//! The stored form of a key's restrictions, and what stands in for a record that cannot be decoded.
#![deny(clippy::cast_possible_truncation)]

use super::{RawId, RestrictionStatement, RestrictionTarget, Restrictions, WILDCARD_ID};
use crate::object::attribute::CKA_STRONGROOM_SUSPENDED;
use strongroom_crypto::Hash;

const FORMAT_VERSION: u8 = 1;

/// A placeholder among the exempt versions of the suspension that stands in for an unreadable record.
pub(super) const UNREADABLE_MARKER: RawId = [0xfe; 16];

impl Restrictions {
    /// Decodes a stored record. Returns `None` for the format of a later release.
    ///
    /// Releases up to 0.5.0 could write a record that cannot be decoded. Dropping it would lift its restrictions, so it
    /// reads as one marked suspension, under which the key is also unshared and unextractable. The statement depends only
    /// on the bytes. It therefore merges like any other, and stays replaced once the owner has resumed the key.
    pub fn decode_stored(bytes: &[u8]) -> Option<Restrictions> {
        if bytes.first() != Some(&FORMAT_VERSION) {
            return None;
        }
        Restrictions::decode(bytes)
            .or_else(|| Some(Restrictions::stand_in(*Hash::Sha256.digest(bytes).first_chunk()?)))
    }

    /// Returns the strictest restrictions, for a record that cannot be read. `author` must be that of no other statement.
    pub fn stand_in(author: RawId) -> Restrictions {
        let subject = RestrictionTarget::for_all_versions(CKA_STRONGROOM_SUSPENDED, WILDCARD_ID);
        let except = vec![UNREADABLE_MARKER];
        let statement = RestrictionStatement { subject, author, number: 1, value: vec![1], except };
        Restrictions { statements: vec![statement], version_vector: [(author, 1)].into() }
    }

    /// Returns whether an unreadable record still restricts this version.
    pub fn is_unreadable_for(&self, version: RawId) -> bool {
        let subject = RestrictionTarget { kind: CKA_STRONGROOM_SUSPENDED, user: WILDCARD_ID, version };
        self.statements_for(subject).any(|one| one.except.contains(&UNREADABLE_MARKER))
    }

    /// Returns whether an unreadable record may still restrict any version.
    pub fn is_unreadable(&self) -> bool {
        self.statements.iter().any(|one| one.except.contains(&UNREADABLE_MARKER))
    }

    /// Encodes the restrictions for storage. Sizes are in bytes:
    ///
    /// * The format version, which is 1 (1), and the number of authors (4).
    /// * For each author: its ID (16) and its last statement number (8).
    /// * For each statement: the attribute (8), user (16), version (16), author (16) and number (8); the value's length
    ///   (1) and bytes; and the count (4) and IDs (16 each) of the exempt versions.
    ///
    /// A value is 1 or 0, a date, or what [`Restrictions::set_active_record`] or `history.rs` writes. Returns `None` if
    /// one does not fit.
    pub fn encode(&self) -> Option<Vec<u8>> {
        let mut out = vec![FORMAT_VERSION];
        out.extend_from_slice(&u32::try_from(self.version_vector.len()).ok()?.to_le_bytes());
        for (author, number) in &self.version_vector {
            out.extend_from_slice(author);
            out.extend_from_slice(&number.to_le_bytes());
        }
        for RestrictionStatement { subject, author, number, value, except } in &self.statements {
            out.extend_from_slice(&subject.kind.to_le_bytes());
            [subject.user, subject.version, *author].iter().for_each(|name| out.extend_from_slice(name));
            out.extend_from_slice(&number.to_le_bytes());
            out.push(u8::try_from(value.len()).ok()?);
            out.extend_from_slice(value);
            out.extend_from_slice(&u32::try_from(except.len()).ok()?.to_le_bytes());
            out.extend(except.iter().flatten());
        }
        Some(out)
    }

    /// Decodes the output of `Restrictions::encode`, or returns `None` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Option<Restrictions> {
        fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
            let (taken, after) = rest.split_first_chunk()?;
            *rest = after;
            Some(*taken)
        }
        let [FORMAT_VERSION, rest @ ..] = bytes else { return None };
        let mut rest = rest;
        let mut read = Restrictions::default();
        for _ in 0..u32::from_le_bytes(take(&mut rest)?) {
            read.version_vector.insert(take(&mut rest)?, u64::from_le_bytes(take(&mut rest)?));
        }
        while !rest.is_empty() {
            let kind = u64::from_le_bytes(take(&mut rest)?);
            let subject = RestrictionTarget { kind, user: take(&mut rest)?, version: take(&mut rest)? };
            let (author, number) = (take(&mut rest)?, u64::from_le_bytes(take(&mut rest)?));
            let [length] = take(&mut rest)?;
            let (value, after) = rest.split_at_checked(usize::from(length))?;
            rest = after;
            let mut except = Vec::new();
            for _ in 0..u32::from_le_bytes(take(&mut rest)?) {
                except.push(take(&mut rest)?);
            }
            read.statements.push(RestrictionStatement {
                subject,
                author,
                number,
                value: value.to_vec(),
                except,
            });
        }
        read.statements.sort_unstable();
        Some(read)
    }
}
