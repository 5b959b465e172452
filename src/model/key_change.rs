//! A change to a key that is made only if the key is still the one that the caller has selected. A rotation moves the label
//! and the CKA_ID to another version, and so changes which versions a handle stands for.

use crate::object::attribute::{AttributeType, CKA_STRONGROOM_RETIRED};
use crate::object::{Object, Template, search};
use crate::token::Handle;
use cryptoki_sys::{CKA_ID, CKA_LABEL};
use strongroom_base::error::{Error, Result};

/// The only attributes that a change may expect. Others could test a value that the caller may not read.
pub const CHANGED_BY_ROTATION: [AttributeType; 3] = [CKA_LABEL, CKA_ID, CKA_STRONGROOM_RETIRED];

#[derive(Clone)]
pub enum KeyChange {
    Modify(Template),
    Share(Vec<String>),
    Unshare(Vec<String>),
    Transfer(String),
    /// Destroys these objects, which must include the key.
    Destroy(Vec<Handle>),
}

pub fn check_expected_attributes(key: &Object, expected: &Template) -> Result<()> {
    if expected.iter().any(|(kind, _)| !CHANGED_BY_ROTATION.contains(kind)) {
        return Err(Error::AttributeTypeInvalid);
    }
    if expected.is_empty() || search::matches(key, expected) { Ok(()) } else { Err(Error::KeyChanged) }
}
