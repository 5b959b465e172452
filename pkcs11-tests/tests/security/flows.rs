//! Tests of the promise in docs/specification/promise.md, under the default rules.
//!
//! `pieces` and `confusion` know no attack: they try everything of a kind, and judge the results. The third test of this
//! sort, that of roles, needs to see inside the library, and is a unit test of the `session` crate.

mod confusion;
mod parents;
mod pieces;
mod recipes;
mod transport_keys;

use cryptoki_sys::*;
use pkcs11_tests::keys::{Attribute, bytes, no, number, yes};
use pkcs11_tests::{Module, call, fixture};
use sha2::{Digest, Sha256};
use std::ptr::null_mut;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// A session of the crypto user. The tests take turns, because starting a command closes the fixture's token file.
struct Program {
    module: &'static Module,
    session: CK_SESSION_HANDLE,
    _turn: MutexGuard<'static, ()>,
}

impl Program {
    fn new() -> Program {
        static TURN: Mutex<()> = Mutex::new(());
        let turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
        Program { module: &fixture().module, session: fixture().open(), _turn: turn }
    }

    fn mechanisms_with(&self, flag: CK_FLAGS) -> Vec<CK_MECHANISM_TYPE> {
        let mut count = 0;
        assert_eq!(call!(self.module, C_GetMechanismList, 0, null_mut(), &mut count), CKR_OK);
        let mut kinds = vec![0; count as usize];
        assert_eq!(call!(self.module, C_GetMechanismList, 0, kinds.as_mut_ptr(), &mut count), CKR_OK);
        kinds.retain(|kind| {
            let mut info = CK_MECHANISM_INFO::default();
            assert_eq!(call!(self.module, C_GetMechanismInfo, 0, *kind, &mut info), CKR_OK);
            info.flags & flag != 0
        });
        kinds
    }

    fn import(&self, key_type: CK_KEY_TYPE, value: &[u8], more: &[Attribute]) -> CK_OBJECT_HANDLE {
        let attributes = [&secret_key(key_type)[..], &[bytes(CKA_VALUE, value)], more].concat();
        self.module.create(self.session, &attributes).expect("an imported key")
    }

    fn attribute(&self, key: CK_OBJECT_HANDLE, kind: CK_ATTRIBUTE_TYPE) -> Vec<u8> {
        self.module.attribute(self.session, key, kind).expect("an attribute")
    }

    fn value_length(&self, key: CK_OBJECT_HANDLE) -> usize {
        usize::from_ne_bytes(self.attribute(key, CKA_VALUE_LEN).try_into().expect("a number"))
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        call!(self.module, C_CloseSession, self.session);
    }
}

fn secret_key(key_type: CK_KEY_TYPE) -> [Attribute; 2] {
    [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, key_type)]
}

fn readable(usage: CK_ATTRIBUTE_TYPE) -> [Attribute; 3] {
    [no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE), yes(usage)]
}

/// Returns up to 64 bytes that look random.
fn key_value(length: usize) -> Vec<u8> {
    [Sha256::digest(b"first"), Sha256::digest(b"second")].concat()[..length].to_vec()
}
