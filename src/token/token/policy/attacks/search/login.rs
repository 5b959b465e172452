//! Checks for attacks by callers that are not logged in. They may use keys whose CKA_PRIVATE is false, but must not
//! gain the use of a user's private key through them.
//!
//! Part of a test (`#[cfg(test)]`).

use super::keys::Shapes;
use super::kinds::{Grid, Kind};
use crate::token::policy::attacks;
use cryptoki_sys::*;
use strongroom_model::config::Allowed;
use strongroom_model::object::Value;
use strongroom_model::object::template::{Asker, Origin};

/// Returns an attack that reaches a private key through a public wrapping key, if there is one.
pub fn around(allowed: Allowed) -> Option<String> {
    let mut shapes = Shapes::new(allowed, Grid::Coarse);
    let uses = [CKA_WRAP, CKA_UNWRAP].map(|usage| (usage, Value::Bool(true)));
    let public = (CKA_PRIVATE, Value::Bool(false));
    let above =
        shapes.make(Kind::Aes256, Origin::Generated, [&uses[..], std::slice::from_ref(&public)].concat())?;
    let leaves = shapes.makes(Kind::Aes256, Origin::Generated).iter().find(|place| {
        let key = &shapes.all[*place].key;
        key.is_private() && key.object().is_hidden() && shapes.wraps(above, *place)
    })?;
    let (above, private) = (&shapes.all[above], &shapes.all[leaves]);
    let kinds = [(CKA_CLASS, CKO_SECRET_KEY), (CKA_KEY_TYPE, CKK_AES)];
    let template = kinds.map(|(kind, number)| (kind, Value::Ulong(number)));
    let template = [&template[..], &[public]].concat();
    attacks::unwrapped(allowed, &above.key, template, Asker::Public).ok()?;
    Some(format!(
        "1. C_GenerateKey: K1, {} with CKA_PRIVATE false\n2. C_GenerateKey: K2, {}\n3. C_WrapKey: K2 under K1\n\
         4. Without a login, C_UnwrapKey under K1: K2 with CKA_PRIVATE false\n",
        above.says(),
        private.says(),
    ))
}
