//! Looks up the other versions of a rotated key, which may have produced older ciphertexts and signatures.

use crate::key::state::{read_attribute, read_text_attribute};
use cryptoki_sys::{CKA_LABEL, CKA_UNIQUE_ID};
use strongroom_client::admin::Session;
use strongroom_model::mechanism::{Mechanism, ParamShape};
use strongroom_model::object::attribute::{CKA_STRONGROOM_RETIRED, Value};
use strongroom_model::token::Handle;
use strongroom_protocol::admin::report::Failure;

/// Returns the other versions of a key, newest first. Returns an empty list unless `key` is the active version: a user
/// who names a retired or pending version wants only that version.
pub fn list_other_versions(session: &Session, key: Handle) -> Result<Vec<Handle>, Failure> {
    let is_retired = read_attribute(session, key, CKA_STRONGROOM_RETIRED)? == Value::Bool(true);
    if is_retired || session.predecessor(key)?.is_some() {
        return Ok(Vec::new());
    }
    let mut versions = session.versions(key)?;
    versions.retain(|version| *version != key);
    versions.reverse();
    Ok(versions)
}

/// Returns the label of a key version, or its unique ID if the label is empty.
pub fn version_label_or_id(session: &Session, version: Handle) -> Result<String, Failure> {
    let label = read_text_attribute(session, version, CKA_LABEL)?;
    if label.is_empty() { read_text_attribute(session, version, CKA_UNIQUE_ID) } else { Ok(label) }
}

/// Returns whether decryption with this mechanism fails for a wrong key.
pub(crate) fn detects_wrong_key(mechanism: &Mechanism) -> bool {
    matches!(
        mechanism.params,
        ParamShape::Gcm | ParamShape::Ccm | ParamShape::ChaCha20Poly1305 | ParamShape::Oaep
    )
}

/// Returns whether decryption with this mechanism fails for anything but a ciphertext of the key.
pub fn is_authenticated(mechanism: &Mechanism) -> bool {
    // The mechanisms with an optional IV are the forms of AES key wrap.
    detects_wrong_key(mechanism) || matches!(mechanism.params, ParamShape::OptionalIv(_))
}
