//! Validates the transport key of `key import wrapped`, and deletes it after use. A transport key is an expiring RSA
//! key pair that only receives wrapped keys (BYOK).

use crate::key::attributes;
use crate::output::{Failure, failure};
use cryptoki_sys::*;
use strongroom_client::admin::Session;
use strongroom_model::object::Value;
use strongroom_model::token::Handle;
use strongroom_operations::key::find::find_unique_key;
use strongroom_operations::key::state::date_days_from_now;

/// Finds the private transport key. Fails if it has expired.
pub(crate) fn find_unexpired_transport_key(session: &Session, name: &str) -> Result<Handle, Failure> {
    let key = find_unique_key(session, name, &[CKO_PRIVATE_KEY])?;
    let values = session.attributes(key, [CKA_END_DATE])?;
    match values.first() {
        Some(Ok(Value::Date(Some(last)))) if *last < date_days_from_now(0) => {
            let last = attributes::format_value(&Value::Date(Some(*last)));
            Err(failure!("{name} expired after {last}; nothing was imported.").hint(
                "create a new transport key with `strongroom key transport create`, and ask the sender to wrap \
                 the key again.",
            ))
        }
        _ => Ok(key),
    }
}

/// Fails unless `key` looks like a key from `key transport create`: it can only unwrap, and has an end date. This stops
/// `--delete-transport` from deleting any other key.
pub(crate) fn require_transport_key(session: &Session, key: Handle, name: &str) -> Result<(), Failure> {
    let kinds = [CKA_UNWRAP, CKA_END_DATE, CKA_DECRYPT, CKA_SIGN, CKA_SIGN_RECOVER, CKA_DERIVE];
    let values = session.attributes(key, kinds)?;
    let has = |at: usize| values.get(at) == Some(&Ok(Value::Bool(true)));
    let ends = matches!(values.get(1), Some(Ok(Value::Date(Some(_)))));
    match has(0) && ends && !(2..kinds.len()).any(has) {
        true => Ok(()),
        false => Err(failure!(
            "{name} is not a transport key: it allows more than unwrapping, or has no end date; nothing was \
             imported."
        )
        .hint("leave out --delete-transport; `strongroom key delete` deletes other keys.")),
    }
}

/// Deletes the transport key pair after use.
pub(crate) fn delete_transport_pair(session: &Session, private: Handle) -> Result<(), Failure> {
    let mut keys = session.public_keys_of(private)?;
    keys.push(private);
    session.destroy(keys).map_err(|error| {
        Failure::from(error).hint(
            "the key is imported; delete its transport key yourself: `strongroom key delete NAME --with-public`.",
        )
    })
}
