//! The entry points of the fuzz target for sealed objects. A panic is a finding.
//!
//! An unsealed object is the first byte of a sealed one, followed by its plaintext.
#![allow(clippy::unwrap_used)]

use super::{
    PRIVATE_BIT, SESSION_COPY_BIT, associated_data, decode_plaintext, derive_sealing_key, encode_plaintext,
};
use crate::objects::handles::IDEMPOTENT_HANDLE_BIT;
use crate::records::user_keys;
use crate::{Login, SealedObject, Token};
use strongroom_crypto::Secret;
use strongroom_model::token::Handle;

/// The client for which objects are sealed, and a handle under which one can be restored.
pub const SCOPE: &[u8] = b"fuzz";
pub const HANDLE: Handle = IDEMPOTENT_HANDLE_BIT | 1;

/// Returns whether the plaintext is well-formed. If it is, it must survive a round trip.
pub fn check_plaintext(kind: u8, plain: &[u8]) -> bool {
    let is_session_copy = kind & SESSION_COPY_BIT != 0;
    let Ok(object) = decode_plaintext(plain, is_session_copy) else { return false };
    assert!(!object.is_token() && object.original().is_some() == is_session_copy);
    assert!(!(is_session_copy && object.has_material()), "a session copy has key material of its own");
    let encoded = encode_plaintext(&object).unwrap();
    // `Object::attributes` lists the type of a boolean attribute twice if it has another kind of value.
    assert!(encoded.len() <= 2 * plain.len());
    assert_eq!(encode_plaintext(&decode_plaintext(&encoded, is_session_copy).unwrap()), Ok(encoded));
    true
}

/// Seals any plaintext for [`HANDLE`].
pub fn seal(token: &Token, login: &Login, kind: u8, plain: &[u8]) -> Vec<u8> {
    let associated = associated_data(HANDLE, kind & SESSION_COPY_BIT != 0);
    [&[kind][..], &user_keys::wrap(&sealing_key(token, login, kind), &associated, plain).unwrap()].concat()
}

/// Decrypts an object that the token has sealed for [`SCOPE`].
pub fn unseal(token: &Token, login: &Login, object: &SealedObject) -> Vec<u8> {
    let (&kind, encrypted) = object.bytes.split_first().unwrap();
    let associated = associated_data(object.handle, kind & SESSION_COPY_BIT != 0);
    [&[kind][..], &user_keys::unwrap(&sealing_key(token, login, kind), &associated, encrypted).unwrap()]
        .concat()
}

fn sealing_key(token: &Token, login: &Login, kind: u8) -> Secret {
    derive_sealing_key(&token.store().unwrap(), SCOPE, (kind & PRIVATE_BIT != 0).then_some(login))
}
