//! The details by which the log identifies key pairs. `audit reconcile` follows a private key through them.

use crate::audit::{PendingAuditEntry, hash_line};
use cryptoki_sys::*;
use std::fmt::Display;
use strongroom_base::format::hex;
use strongroom_model::audit::details;
use strongroom_model::mechanism::Key;
use strongroom_model::object::Object;
use strongroom_model::object::attribute::CKA_STRONGROOM_AUDIT_USE;

impl PendingAuditEntry {
    /// Adds the SHA-256 of the SubjectPublicKeyInfo of each public or private key among these objects. A key pair
    /// yields one hash.
    pub(crate) fn with_public_key_hashes<'a>(
        self,
        objects: impl IntoIterator<Item = &'a Object>,
    ) -> PendingAuditEntry {
        let mut hashes = Vec::new();
        for hash in objects.into_iter().filter_map(public_key_hash) {
            if !hashes.contains(&hash) {
                hashes.push(hash);
            }
        }
        self.with_list(details::PUBLIC_KEY_HASHES, &hashes)
    }

    /// Describes the public and private keys among new objects, which are given with their ids.
    pub(crate) fn with_new_keys<'a>(
        self,
        objects: impl Iterator<Item = (impl Display, &'a Object)> + Clone,
    ) -> PendingAuditEntry {
        if !objects.clone().any(|(_, object)| is_half_of_pair(object)) {
            return self;
        }
        let (mut private_keys, mut audited, mut readable) = (Vec::new(), Vec::new(), Vec::new());
        for (id, key) in objects.clone().filter(|(_, object)| object.class() == CKO_PRIVATE_KEY) {
            private_keys.extend(public_key_hash(key).map(|hash| format!("{id}={hash}")));
            audited.extend(key.flag(CKA_STRONGROOM_AUDIT_USE).then(|| id.to_string()));
            readable.extend(was_readable(key).then(|| id.to_string()));
        }
        self.with_public_key_hashes(objects.map(|(_, object)| object))
            .detail(details::PRIVATE_KEYS, details::format_list(&private_keys))
            .with_list(details::AUDITED, &audited)
            .with_list(details::READABLE, &readable)
    }

    pub(super) fn with_private_key_in_use(self, key: &Key) -> PendingAuditEntry {
        let entry = self.with_public_key_hashes([key.object()]);
        if was_readable(key.object()) { entry.detail(details::READABLE, key.audit_id()) } else { entry }
    }

    fn with_list(self, name: &str, items: &[String]) -> PendingAuditEntry {
        if items.is_empty() { self } else { self.detail(name, details::format_list(items)) }
    }
}

fn is_half_of_pair(object: &Object) -> bool {
    matches!(object.class(), CKO_PUBLIC_KEY | CKO_PRIVATE_KEY)
}

fn public_key_hash(object: &Object) -> Option<String> {
    let info = object.bytes(CKA_PUBLIC_KEY_INFO);
    (is_half_of_pair(object) && !info.is_empty()).then(|| hex(&hash_line(info)))
}

/// Whether a private key's value can be read. For a generated key, its attributes also tell whether it ever could be.
fn was_readable(key: &Object) -> bool {
    match key.flag(CKA_LOCAL) {
        true => !key.flag(CKA_ALWAYS_SENSITIVE) && !key.flag(CKA_NEVER_EXTRACTABLE),
        false => !key.flag(CKA_SENSITIVE) && key.flag(CKA_EXTRACTABLE),
    }
}
