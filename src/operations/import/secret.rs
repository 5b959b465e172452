//! Plans the import of a secret key. The token does not reveal stored key values, so duplicates are detected by
//! comparing check values.

use super::{ImportPlanner, find_stored, label_of, search_template};
use crate::key::namesakes::require_own;
use crate::key::state::AttributeReader;
use crate::parameters::Bytes;
use cryptoki_sys::*;
use strongroom_base::format::hex;
use strongroom_crypto::Secret;
use strongroom_model::mechanism::import;
use strongroom_model::object::{Object, Value, check_value, text};
use strongroom_protocol::admin::report::{Failure, failure};

impl ImportPlanner<'_> {
    pub(super) fn plan_secret_key(
        &mut self,
        kind: u64,
        value: &Secret,
        name: Option<&String>,
    ) -> Result<(), Failure> {
        let material = import::parse_key_material(CKO_SECRET_KEY, kind, value).map_err(|error| {
            failure!("{} bytes is not a valid length for that key type.", value.len())
                .caused_by(error)
                .hint("an AES key must have 16, 24 or 32 bytes; a file of hex digits needs --encoding hex.")
        })?;
        let label = self.choose_label(name);
        let mut id = self.options.id.as_ref().map(|Bytes(id)| id.clone()).unwrap_or_default();
        let attributes = [Self::base_template(CKO_SECRET_KEY, kind, &label, &id), material].concat();
        let check_value = check_value::default_check_value(&Object::new(attributes.clone()));
        match self.find_existing_secret(&label, &id, value.len(), check_value.bytes().unwrap_or_default())? {
            Some(existing) => {
                if !id.is_empty() {
                    id = self.stored_id_or(&id, CKO_SECRET_KEY, &[text(CKA_LABEL, &existing)])?;
                }
                self.existing_key_labels.push(existing);
            }
            None => {
                self.new_objects.push(self.options.key_template(self.session, attributes)?);
                self.has_new_key = true;
                self.created.push(format!("secret {} bits", value.len() * 8));
                self.report_if_first(&label, &id, None);
            }
        }
        self.first_object.get_or_insert((label, id));
        Ok(())
    }

    /// Returns the stored key's label if the token already has this secret key, and `None` if the key is new. Fails if
    /// a different key has the same label and length, unless the new key's `CKA_ID` distinguishes them.
    fn find_existing_secret(
        &mut self,
        label: &str,
        id: &[u8],
        length: usize,
        check_value: &[u8],
    ) -> Result<Option<String>, Failure> {
        let session = self.session;
        let check_value_of = |key| AttributeReader { session, key }.bytes(CKA_CHECK_VALUE);
        let mut terms = vec![(CKA_VALUE_LEN, Value::Ulong(length as u64)), text(CKA_LABEL, label)];
        for key in find_stored(session, CKO_SECRET_KEY, &terms)? {
            // Compare with all versions of the key. If the key was rotated since an earlier import, the imported value
            // matches an earlier version.
            let versions = session.versions(key).unwrap_or_default();
            let mut candidates = std::iter::once(key).chain(versions);
            if let Some(same) = candidates.find(|key| check_value_of(*key) == check_value) {
                // A check value has only 24 bits, so another user can make a key that matches.
                require_own(session, label, key)?;
                return Ok(Some(label_of(session, same)));
            }
        }
        if !id.is_empty() {
            terms.push((CKA_ID, Value::Bytes(id.to_vec())));
        }
        let Some(key) = find_stored(session, CKO_SECRET_KEY, &terms)?.first().copied() else {
            self.absent_templates.push(search_template(CKO_SECRET_KEY, &terms));
            return Ok(None);
        };
        require_own(session, label, key)?;
        let other = check_value_of(key);
        if other.is_empty() {
            self.notes
                .push(format!("{label} has no check value, so only its label and length were compared."));
            return Ok(Some(label.into()));
        } else if other == check_value {
            // A concurrent import created the same key between the two searches.
            return Ok(Some(label.into()));
        }
        Err(failure!("A different key already has the label {label}; nothing was imported.")
            .because(format!(
                "the existing key's check value is {}, but the new key's is {}",
                hex(&other),
                hex(check_value)
            ))
            .hint("check the file, its encoding and its key type; or import it with another --label."))
    }
}
