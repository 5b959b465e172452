//! Recognises the keys of `strongroom key transport create`.

use cryptoki_sys::*;
use strongroom_client::admin::Session;
use strongroom_model::object::attribute::CKA_STRONGROOM_TRANSPORT;
use strongroom_model::object::{AttributeType, Object, Value, transport};
use strongroom_model::token::Handle;
use strongroom_protocol::admin::report::Failure;

/// Whether a key comes from `key transport create`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum TransportKeyMatch {
    Marked,
    /// It is a private key that only unwraps, and has an end date. So is a transport key of 0.6.0 or earlier, but also any other
    /// unwrapping pair that was given a date or was rotated.
    Perhaps,
    No,
}

pub fn recognize_transport_key(session: &Session, key: Handle) -> Result<TransportKeyMatch, Failure> {
    const OTHER_USAGES: [AttributeType; 4] = [CKA_DECRYPT, CKA_SIGN, CKA_SIGN_RECOVER, CKA_DERIVE];
    let kinds = [[CKA_CLASS, CKA_UNWRAP, CKA_END_DATE, CKA_STRONGROOM_TRANSPORT], OTHER_USAGES].concat();
    let values = kinds.iter().copied().zip(session.attributes(key, &*kinds)?);
    let key = Object::new(values.filter_map(|(kind, value)| Some((kind, value.ok()?))).collect());
    let only_unwraps = key.flag(CKA_UNWRAP) && !OTHER_USAGES.into_iter().any(|usage| key.flag(usage));
    let has_end = matches!(key.get(CKA_END_DATE), Some(Value::Date(Some(_))));
    Ok(match key.class() == CKO_PRIVATE_KEY && only_unwraps && has_end {
        true if transport::is_marked(&key) => TransportKeyMatch::Marked,
        true => TransportKeyMatch::Perhaps,
        false => TransportKeyMatch::No,
    })
}
