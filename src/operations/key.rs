//! Finds and reads keys.

pub mod approvers;
pub mod find;
pub mod names;
pub mod namesakes;
pub mod state;
pub mod transport;

use cryptoki_sys::*;
use strongroom_model::object::attribute::CKA_STRONGROOM_SHARED_WITH;
use strongroom_model::object::{AttributeEntry, Template, Value, text};

/// Builds the template for a token object. Attributes from the user override those in `base`.
pub fn template(base: Vec<AttributeEntry>, overrides: &[AttributeEntry], share_with: &[String]) -> Template {
    let mut template = base;
    template.push((CKA_TOKEN, Value::Bool(true)));
    if !share_with.is_empty() {
        template.push(text(CKA_STRONGROOM_SHARED_WITH, &share_with.join("\n")));
    }
    template.retain(|(kind, _)| overrides.iter().all(|(other, _)| other != kind));
    template.extend(overrides.iter().cloned());
    template
}
