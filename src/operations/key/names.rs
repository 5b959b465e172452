//! Display names for keys whose label is missing or cannot be typed. Java gives its keys only a CKA_ID, and puts the
//! label on the matching certificate. Go programs may pad a label with zero bytes.

use super::find::for_each_class;
use super::namesakes::select_own;
use cryptoki_sys::*;
use std::collections::HashMap;
use std::path::Path;
use strongroom_base::error;
use strongroom_base::path::quoted;
use strongroom_client::admin::Session;
use strongroom_model::object::attribute::AttributeType;
use strongroom_model::object::certificate::strip_validity_suffix;
use strongroom_model::object::{Template, Value};
use strongroom_model::token::Handle;
use strongroom_protocol::admin::attributes::key_id_as_text;
use strongroom_protocol::admin::report::Failure;

/// Reads an attribute as bytes. The result is empty if the object does not have the attribute.
fn read_bytes(session: &Session, object: Handle, attribute: AttributeType) -> Vec<u8> {
    match session.attributes(object, [attribute]).as_deref() {
        Ok([Ok(value)]) => value.bytes().unwrap_or_default().to_vec(),
        _ => Vec::new(),
    }
}

fn find_certificates(session: &Session, attribute: (u64, &[u8])) -> Result<Vec<Handle>, Failure> {
    let template: Template =
        vec![(CKA_CLASS, Value::Ulong(CKO_CERTIFICATE)), (attribute.0, Value::Bytes(attribute.1.to_vec()))];
    Ok(session.find(template)?)
}

/// Returns the name that a key will have once it is active. For a pending version of a rotated key, that is the name of
/// the version it will replace.
pub fn display_name_when_active(session: &Session, key: Handle) -> Result<String, Failure> {
    Ok(session.display_name(session.predecessor(key)?.unwrap_or(key))?)
}

/// Finds unlabelled keys by display name: first by the label of their certificate, then by their `CKA_ID` as text.
/// Another user's certificate counts only if the caller has none of that name, and hides no key.
pub(crate) fn find_unlabelled(
    session: &Session,
    name: &str,
    classes: &[u64],
) -> Result<Vec<Handle>, Failure> {
    let certificates = find_certificates(session, (CKA_LABEL, name.as_bytes()))?;
    let id_of = |certificate: &Handle| read_bytes(session, *certificate, CKA_ID);
    let own = select_own(session, &certificates)?;
    let found = find_unlabelled_by_ids(session, own.iter().map(id_of).collect(), classes)?;
    if !found.is_empty() {
        return Ok(found);
    }
    let others = certificates.iter().filter(|one| !own.contains(one)).map(id_of);
    find_unlabelled_by_ids(session, others.chain([name.into()]).collect(), classes)
}

/// Finds the keys with one of these CKA_IDs that have no label.
fn find_unlabelled_by_ids(
    session: &Session,
    mut ids: Vec<Vec<u8>>,
    classes: &[u64],
) -> Result<Vec<Handle>, Failure> {
    ids.retain(|id| !id.is_empty());
    ids.sort();
    ids.dedup();
    let templates = ids.into_iter().flat_map(|id| for_each_class(&[(CKA_ID, Value::Bytes(id))], classes));
    let mut found = session.find_each(templates)?.concat();
    found.retain(|key| read_bytes(session, *key, CKA_LABEL).is_empty());
    Ok(found)
}

/// Escapes unprintable characters in a label, as in table output. A leading dash is escaped too, so that it is not read as an option in a suggested
/// command.
fn escape_label(label: &str) -> String {
    format!("{}{}", if label.starts_with('-') { "\\" } else { "" }, error::printable(label))
}

/// Quotes a key name as one shell argument, for a suggested command.
pub fn argument(name: &str) -> String {
    quoted(Path::new(&escape_label(name)))
}

/// Returns the stored labels that print as `name` but are not byte-for-byte equal to it. Such labels
/// contain trailing zero bytes, escaped characters or invalid UTF-8.
pub fn labels_printed_as(session: &Session, name: &str) -> Result<Vec<Value>, Failure> {
    if !name.contains(['\\', char::REPLACEMENT_CHARACTER])
        && let Some(labels) = session.padded_labels(name)?
    {
        return Ok(labels.into_iter().map(Value::Bytes).collect());
    }
    let is_printed_as_name = |label: &[u8]| {
        let text = String::from_utf8_lossy(label);
        let is_padded = text.strip_prefix(name).is_some_and(|rest| rest.bytes().all(|byte| byte == 0));
        label != name.as_bytes()
            && (is_padded || error::printable(&text) == name || escape_label(&text) == name)
    };
    let labels = session.list(Template::new(), [CKA_LABEL], usize::MAX)?.0;
    let mut labels: Vec<_> = labels.into_iter().flatten().flatten().collect();
    labels.retain(|label| label.bytes().is_some_and(is_printed_as_name));
    labels.sort_by(|a, b| a.bytes().cmp(&b.bytes()));
    labels.dedup();
    Ok(labels)
}

/// Finds the keys whose label is displayed as `name`; see [`labels_printed_as`].
pub(crate) fn find_by_printed_label(
    session: &Session,
    name: &str,
    classes: &[u64],
) -> Result<Vec<Handle>, Failure> {
    let labels = labels_printed_as(session, name)?;
    let templates = labels.into_iter().flat_map(|label| for_each_class(&[(CKA_LABEL, label)], classes));
    Ok(session.find_each(templates)?.concat())
}

/// A map from `CKA_ID` to label for all certificates visible to the user. It is read once and reused for a whole key
/// listing.
pub struct CertificateLabels(HashMap<Vec<u8>, String>);

impl CertificateLabels {
    pub fn of(session: &Session) -> Result<CertificateLabels, Failure> {
        let mut labels = HashMap::new();
        let template = vec![(CKA_CLASS, Value::Ulong(CKO_CERTIFICATE))];
        for values in session.list(template, [CKA_ID, CKA_LABEL], usize::MAX)?.0 {
            let [Ok(Value::Bytes(id)), label] = &values[..] else { continue };
            let label = label.as_ref().ok().and_then(Value::bytes).unwrap_or_default();
            let known: &mut String = labels.entry(id.clone()).or_default();
            // Use the label of an expired or not yet valid certificate only if the key has no other certificate.
            let has_status_suffix = strip_validity_suffix(known) != known.as_str();
            if known.is_empty() || (has_status_suffix && !label.is_empty()) {
                *known = String::from_utf8_lossy(label).into_owned();
            }
        }
        Ok(CertificateLabels(labels))
    }

    /// Returns whether a certificate has this `CKA_ID`. Java lists a private key only if it has such a certificate.
    pub fn has(&self, id: &[u8]) -> bool {
        !id.is_empty() && self.0.contains_key(id)
    }

    /// Returns the [`Session::display_name`] of an unlabelled key with this `CKA_ID`.
    pub fn name(&self, id: &[u8]) -> String {
        let label = self.0.get(id).filter(|label| !id.is_empty() && !label.is_empty());
        label.cloned().unwrap_or_else(|| key_id_as_text(id).unwrap_or_default().to_owned())
    }
}
