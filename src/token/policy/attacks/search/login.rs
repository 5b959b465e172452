//! Checks for attacks by callers that are not logged in. They may use keys whose CKA_PRIVATE is false, but must not
//! gain the use of a user's private key through them.
//!
//! Part of a test (`#[cfg(test)]`).

use super::keys::AttributeSetTable;
use super::kinds::{KeyKind, SearchGranularity};
use crate::policy::attacks;
use cryptoki_sys::*;
use strongroom_model::config::AllowedSwitches;
use strongroom_model::object::Value;
use strongroom_model::object::template::{CallerRole, Origin};

/// Returns an attack that reaches a private key through a public wrapping key, if there is one.
pub(crate) fn find_login_bypass(allowed: AllowedSwitches) -> Option<String> {
    let mut shapes = AttributeSetTable::new(allowed, SearchGranularity::Coarse);
    let uses = [CKA_WRAP, CKA_UNWRAP].map(|usage| (usage, Value::Bool(true)));
    let public = (CKA_PRIVATE, Value::Bool(false));
    let wrapping_key = shapes.create_shape(
        KeyKind::Aes256,
        Origin::Generated,
        [&uses[..], std::slice::from_ref(&public)].concat(),
    )?;
    let exported = shapes.creatable_shapes(KeyKind::Aes256, Origin::Generated).iter().find(|shape| {
        let key = &shapes.all[*shape].key;
        key.is_private() && key.is_hidden() && shapes.can_wrap(wrapping_key, *shape)
    })?;
    let (wrapping_key, private) = (&shapes.all[wrapping_key], &shapes.all[exported]);
    let kinds = [(CKA_CLASS, CKO_SECRET_KEY), (CKA_KEY_TYPE, CKK_AES)];
    let template = kinds.map(|(kind, number)| (kind, Value::Ulong(number)));
    let template = [&template[..], &[public]].concat();
    attacks::prepare_unwrapped_key(allowed, &wrapping_key.key, template, CallerRole::Public).ok()?;
    Some(format!(
        "1. C_GenerateKey: K1, {} with CKA_PRIVATE false\n2. C_GenerateKey: K2, {}\n3. C_WrapKey: K2 under K1\n\
         4. Without a login, C_UnwrapKey under K1: K2 with CKA_PRIVATE false\n",
        wrapping_key.describe(),
        private.describe(),
    ))
}
