//! Helpers that run one test vector each, in a fresh session with a fresh key. They record the mechanism of every
//! successful call, so that a test can check that each mechanism has a vector. A new runner must therefore use these
//! functions or call [`record_pass`].

use cryptoki_sys::*;
use pkcs11_tests::keys::{Attribute, bytes, number, yes};
use pkcs11_tests::{Module, Result, call, check, relaxed_fixture as fixture};
use std::collections::BTreeSet;
use std::ptr::null_mut;
use std::sync::Mutex;

static PASSED_MECHANISMS: Mutex<BTreeSet<CK_MECHANISM_TYPE>> = Mutex::new(BTreeSet::new());

/// Records the mechanism as covered if the call succeeded, and returns the outcome unchanged.
pub fn record_pass<T>(kind: CK_MECHANISM_TYPE, outcome: Result<T>) -> Result<T> {
    if outcome.is_ok() {
        PASSED_MECHANISMS.lock().expect("the lock is not poisoned").insert(kind);
    }
    outcome
}

/// The mechanisms that have passed a published vector so far.
pub fn passed_mechanisms() -> BTreeSet<CK_MECHANISM_TYPE> {
    PASSED_MECHANISMS.lock().expect("the lock is not poisoned").clone()
}

pub fn parameterless_mechanism(kind: CK_MECHANISM_TYPE) -> CK_MECHANISM {
    CK_MECHANISM { mechanism: kind, pParameter: null_mut(), ulParameterLen: 0 }
}

/// Returns the template of a secret key with all usage flags set.
pub fn secret_key_template(key_type: CK_KEY_TYPE, value: &[u8]) -> Vec<Attribute> {
    let own = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, key_type), bytes(CKA_VALUE, value)];
    let usage = [CKA_ENCRYPT, CKA_DECRYPT, CKA_WRAP, CKA_UNWRAP, CKA_SIGN, CKA_VERIFY, CKA_DERIVE].map(yes);
    [&own[..], &usage].concat()
}

/// Imports a key in a new session and calls `run` with it. Closing the session afterwards destroys the key.
pub fn with_key<T>(
    key: &[Attribute],
    run: impl FnOnce(&Module, CK_SESSION_HANDLE, CK_OBJECT_HANDLE) -> Result<T>,
) -> Result<T> {
    let (module, session) = (&fixture().module, fixture().open());
    let done = module.create(session, key).and_then(|key| run(module, session, key));
    check(call!(module, C_CloseSession, session)).expect("close");
    done
}

pub fn verify(key: &[Attribute], mut with: CK_MECHANISM, data: &[u8], signature: &[u8]) -> Result<()> {
    let (size, length) = (data.len() as CK_ULONG, signature.len() as CK_ULONG);
    let (data, signature) = (data.as_ptr().cast_mut(), signature.as_ptr().cast_mut());
    let outcome = with_key(key, |module, session, key| {
        check(call!(module, C_VerifyInit, session, &mut with, key))?;
        check(call!(module, C_Verify, session, data, size, signature, length))
    });
    record_pass(with.mechanism, outcome)
}

/// Imports `key`, and returns its signature or MAC over `data`. The signature may be up to 50,000 bytes long.
pub fn sign(key: &[Attribute], mut with: CK_MECHANISM, data: &[u8]) -> Result<Vec<u8>> {
    let (mut out, mut length) = (vec![0; 50_000], 50_000);
    let (data, size) = (data.as_ptr().cast_mut(), data.len() as CK_ULONG);
    let outcome = with_key(key, |module, session, key| {
        check(call!(module, C_SignInit, session, &mut with, key))?;
        check(call!(module, C_Sign, session, data, size, out.as_mut_ptr(), &mut length))
    });
    out.truncate(length as usize);
    record_pass(with.mechanism, outcome.map(|()| out))
}

/// Encrypts or decrypts in one call.
pub fn encrypt_or_decrypt(
    encrypt: bool,
    mut with: CK_MECHANISM,
    key: &[Attribute],
    input: &[u8],
) -> Result<Vec<u8>> {
    let (data, size) = (input.as_ptr().cast_mut(), input.len() as CK_ULONG);
    let (mut out, mut length) = (vec![0; input.len() + 64], input.len() as CK_ULONG + 64);
    let (start, capacity) = (out.as_mut_ptr(), &mut length);
    let outcome = with_key(key, |module, session, key| {
        if encrypt {
            check(call!(module, C_EncryptInit, session, &mut with, key))?;
            return check(call!(module, C_Encrypt, session, data, size, start, capacity));
        }
        check(call!(module, C_DecryptInit, session, &mut with, key))?;
        check(call!(module, C_Decrypt, session, data, size, start, capacity))
    });
    out.truncate(length as usize);
    record_pass(with.mechanism, outcome.map(|()| out))
}

/// Derives a key of `length` bytes and returns its value.
pub fn derive(with: CK_MECHANISM, key: &[Attribute], length: usize) -> Result<Vec<u8>> {
    let outcome = with_key(key, |module, session, key| {
        module.derive_secret_value(session, with, key, length as CK_ULONG)
    });
    record_pass(with.mechanism, outcome)
}

pub fn digest(kind: CK_MECHANISM_TYPE, data: &[u8]) -> Vec<u8> {
    digest_with(parameterless_mechanism(kind), data)
}

pub fn digest_with(mut with: CK_MECHANISM, data: &[u8]) -> Vec<u8> {
    let (module, session) = (&fixture().module, fixture().open());
    let (mut out, mut length) = ([0; 64], 64);
    let (data, size) = (data.as_ptr().cast_mut(), data.len() as CK_ULONG);
    let done = check(call!(module, C_DigestInit, session, &mut with))
        .and_then(|()| check(call!(module, C_Digest, session, data, size, out.as_mut_ptr(), &mut length)));
    check(call!(module, C_CloseSession, session)).expect("close");
    record_pass(with.mechanism, done).unwrap_or_else(|code| panic!("{:#x}: {code:#x}", with.mechanism));
    out[..length as usize].to_vec()
}
