//! Remembers the content of a trusted public object that was deleted, so that an officer can still end the trust in its copies.

use super::{RawId, RestrictionTarget, Restrictions, StatementAuthor, WILDCARD_ID};
use cryptoki_sys::CKA_TRUSTED;

impl Restrictions {
    /// `fingerprint` is what the object `id` has in common with its copies.
    pub fn record_trusted_content(&mut self, writer: StatementAuthor, id: RawId, fingerprint: &[u8; 32]) {
        self.set_for_version(writer, CKA_TRUSTED, WILDCARD_ID, id, fingerprint);
    }

    pub fn trusted_contents(&self, id: RawId) -> impl Iterator<Item = &[u8; 32]> {
        let subject = RestrictionTarget { kind: CKA_TRUSTED, user: WILDCARD_ID, version: id };
        self.statements_for(subject).filter_map(|one| one.value[..].try_into().ok())
    }
}
