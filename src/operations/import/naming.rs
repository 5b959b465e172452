//! Chooses the labels and `CKA_ID`s of imported objects.

use super::{ImportPlanner, find_stored};
use crate::key::namesakes::select_own;
use crate::key::state::AttributeReader;
use crate::parameters::Bytes;
use cryptoki_sys::*;
use std::collections::HashSet;
use strongroom_keyfile::validation::ValidatedPublicKey;
use strongroom_model::object::AttributeEntry;
use strongroom_protocol::admin::report::Failure;

impl ImportPlanner<'_> {
    /// Chooses the label: `--label`, else the name that comes with the key, else the fallback label.
    pub(super) fn choose_label(&self, name: Option<&String>) -> String {
        self.options
            .label
            .as_ref()
            .or(name)
            .filter(|name| !name.is_empty())
            .map_or(self.fallback_label, |name| name)
            .into()
    }

    /// Appends a number to the label if another key from the same source has it, because duplicate labels are
    /// ambiguous.
    pub(super) fn unique_label(&self, label: String) -> String {
        let used: HashSet<&String> = self.processed_keys.iter().map(|(_, label, _)| label).collect();
        let is_free = |label: &String| !used.contains(label);
        let numbered = (2..).map(|number| format!("{label}-{number}"));
        std::iter::once(label.clone()).chain(numbered).find(is_free).unwrap_or_default()
    }

    /// Chooses the `CKA_ID` for a key pair. Uses `--id` for a new key, then the ID of the same key pair if it is already
    /// in the token, and otherwise an ID computed from the public key.
    pub(super) fn choose_key_id(
        &self,
        class: u64,
        validated_key: &ValidatedPublicKey,
    ) -> Result<Vec<u8>, Failure> {
        if let Some(Bytes(id)) = &self.options.id {
            return self.stored_id_or(id, class, std::slice::from_ref(&validated_key.search_attribute));
        }
        self.default_key_id(class, validated_key)
    }

    /// A new object of `new_class` joins its key pair's `CKA_ID`. Another user's public key names no private key.
    pub(super) fn default_key_id(
        &self,
        new_class: u64,
        validated_key: &ValidatedPublicKey,
    ) -> Result<Vec<u8>, Failure> {
        for class in [CKO_PRIVATE_KEY, CKO_PUBLIC_KEY] {
            let mut stored =
                find_stored(self.session, class, std::slice::from_ref(&validated_key.search_attribute))?;
            if class == CKO_PUBLIC_KEY && new_class == CKO_PRIVATE_KEY {
                stored = select_own(self.session, &stored)?;
            }
            for found in stored {
                let id = AttributeReader { session: self.session, key: found }.bytes(CKA_ID);
                if !id.is_empty() {
                    return Ok(id);
                }
            }
        }
        Ok(validated_key.id.clone())
    }

    /// Returns `requested`, unless a key with these attributes is stored under another `CKA_ID`, which it keeps.
    pub(super) fn stored_id_or(
        &self,
        requested: &[u8],
        class: u64,
        terms: &[AttributeEntry],
    ) -> Result<Vec<u8>, Failure> {
        let read = |key| AttributeReader { session: self.session, key }.bytes(CKA_ID);
        let ids: Vec<_> = find_stored(self.session, class, terms)?.into_iter().map(read).collect();
        let other = ids.first().filter(|_| ids.iter().all(|id| id != requested));
        (self.options.note_option)(other.is_none(), "--id", "the key is there already, and keeps its CKA_ID");
        Ok(other.map_or(requested, Vec::as_slice).to_vec())
    }
}
