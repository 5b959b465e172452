//! Plans the import of a wrapped key.

use super::{ImportPlanner, already_exists_error, find_stored, label_of, search_template};
use crate::import::ImportSettings;
use crate::key::namesakes::{require_own, select_own};
use crate::key::state::AttributeReader;
use crate::key::template;
use crate::parameters::Bytes;
use cryptoki_sys::*;
use strongroom_client::admin::Session;
use strongroom_keyfile::validation::validate_public_key;
use strongroom_model::object::{Template, Value, text};
use strongroom_model::token::Handle;
use strongroom_protocol::admin::report::Failure;

/// The import plan for a wrapped key, derived from a temporary session copy of it.
pub struct UnwrapPlan {
    pub label: String,
    pub id: Option<Vec<u8>>,
    pub description: String,
    pub present: bool,
    /// Search templates that would detect a concurrent import of the same key.
    pub absent: Vec<Template>,
    /// The template for creating the unwrapped key's public key. `None` for a secret key, or if the token already has
    /// the public key.
    pub public: Option<Template>,
}

pub fn plan_unwrap(
    session: &Session,
    placing: &ImportSettings<'_>,
    session_key: Handle,
    fallback: &str,
) -> Result<UnwrapPlan, Failure> {
    let planner = ImportPlanner::new(session, placing, fallback);
    let info = AttributeReader { session, key: session_key }.bytes(CKA_PUBLIC_KEY_INFO);
    let label = planner.choose_label(None);
    let found = match info.is_empty() {
        true => {
            let kinds = [CKA_KEY_TYPE, CKA_CHECK_VALUE, CKA_VALUE_LEN];
            let values = session.attributes(session_key, kinds)?;
            let bits = values.get(2).and_then(|value| match value {
                Ok(Value::Ulong(length)) => Some(length * 8),
                _ => None,
            });
            let mut same: Vec<_> =
                kinds.into_iter().zip(values).filter_map(|(kind, value)| Some((kind, value.ok()?))).collect();
            same.push(text(CKA_LABEL, &label));
            let id = placing
                .id
                .as_ref()
                .map(|Bytes(id)| planner.stored_id_or(id, CKO_SECRET_KEY, &same))
                .transpose()?;
            let existing = find_stored(session, CKO_SECRET_KEY, &same)?;
            if let Some(key) = existing.first() {
                require_own(session, &label, *key)?;
            }
            let present = !existing.is_empty();
            UnwrapPlan {
                absent: vec![search_template(CKO_SECRET_KEY, &same)],
                label,
                id,
                description: format!("secret {} bits", bits.unwrap_or_default()),
                present,
                public: None,
            }
        }
        false => {
            let validated_key = validate_public_key(&info)?;
            let (id, term) = (
                planner.choose_key_id(CKO_PRIVATE_KEY, &validated_key)?,
                std::slice::from_ref(&validated_key.search_attribute),
            );
            let existing = find_stored(session, CKO_PRIVATE_KEY, term)?;
            let public_keys = find_stored(session, CKO_PUBLIC_KEY, term)?;
            let lacking = public_keys.is_empty()
                || existing.is_empty() && select_own(session, &public_keys)?.is_empty();
            let base = [
                ImportPlanner::base_template(CKO_PUBLIC_KEY, validated_key.key_type, &label, &id),
                validated_key.attributes,
            ]
            .concat();
            let public = lacking.then(|| template(base, &[], &[]));
            let label = existing.first().map_or(label, |existing| label_of(session, *existing));
            if let Some(key) = select_own(session, &existing)?.first().or(existing.first()) {
                require_own(session, &label, *key)?;
            }
            UnwrapPlan {
                absent: vec![search_template(CKO_PRIVATE_KEY, term)],
                label,
                id: Some(id),
                description: format!("private {}", validated_key.description),
                present: !existing.is_empty(),
                public,
            }
        }
    };
    if found.present {
        for option in ["--attributes", "--share-with"] {
            (placing.note_option)(false, option, "the key is there already, and was not changed");
        }

        placing.closing.check_existing_key(session, &found.label)?;
    }
    match found.present && !placing.skip_existing {
        true => Err(already_exists_error(&found.label)),
        false => Ok(found),
    }
}
