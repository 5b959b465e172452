//! Background load for the program under test: threads that open one session for each request, and the token setup that
//! they need.

use super::objects::secret_key_template;
use super::step::format_return_code;
use cryptoki_sys::*;
use pkcs11_tests::keys::{bytes, number, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::{Module, PIN, RW, Result, SO_PIN, call, check};
use std::collections::BTreeSet;
use std::path::Path;
use std::ptr::null_mut;
use std::sync::Barrier;

/// The label of the private HMAC token key with which the background threads sign.
const KEY_LABEL: &[u8] = b"requests";

/// Resets the token so that it holds only the background threads' HMAC key, and clears the failed-login counters. Opens
/// the token file directly instead of through a service, so that a bug in the remote client cannot affect the next
/// sequence.
pub fn reset_token(module: &Module, config: &Path) {
    module.initialize(config).expect("C_Initialize");
    let session = module.session(RW).expect("C_OpenSession");
    for (user, pin) in [(CKU_SO, SO_PIN), (CKU_USER, PIN)] {
        call!(module, C_Logout, session);
        module.login(session, user, pin).expect("C_Login");
        for object in module.find(session, &[yes(CKA_TOKEN)]).expect("a search") {
            // Profile objects and the other user's objects cannot be destroyed.
            let _ = module.destroy(session, object);
        }
    }
    let more = [bytes(CKA_VALUE, &[7; 32]), bytes(CKA_LABEL, KEY_LABEL), yes(CKA_TOKEN), yes(CKA_PRIVATE)];
    module
        .create(session, &[secret_key_template("hmac"), more.to_vec()].concat())
        .expect("the key for requests");
    check(call!(module, C_Finalize, null_mut())).expect("C_Finalize");
}

/// Calls `meanwhile` while two background threads each run `count` signing requests. Returns the distinct results of
/// those requests as one string, and the result of `meanwhile`.
pub fn run_with_background_requests<T>(
    module: &Module,
    count: usize,
    meanwhile: impl FnOnce() -> T,
) -> (String, T) {
    let start = Barrier::new(3);
    let worker = || {
        start.wait();
        (0..count).map(|_| handle_one_request(module).unwrap_or_else(format_return_code)).collect::<Vec<_>>()
    };
    std::thread::scope(|scope| {
        let threads = [scope.spawn(worker), scope.spawn(worker)];
        start.wait();
        let result = meanwhile();
        let results: BTreeSet<_> =
            threads.into_iter().flat_map(|one| one.join().expect("a thread")).collect();
        (Vec::from_iter(results).join(", "), result)
    })
}

fn handle_one_request(module: &Module) -> Result<String> {
    let session = module.session(RW)?;
    let result = sign_with_both_keys(module, session);
    check(call!(module, C_CloseSession, session)).and(result)
}

fn sign_with_both_keys(module: &Module, session: CK_SESSION_HANDLE) -> Result<String> {
    let template = [number(CKA_VALUE_LEN, 32), yes(CKA_SIGN), yes(CKA_VERIFY)];
    let own = module.generate(session, CKM_GENERIC_SECRET_KEY_GEN, &template)?;
    let mut mac = compute_hmac(module, session, own)?;
    let Some(&key) = module.find(session, &[bytes(CKA_LABEL, KEY_LABEL)])?.first() else {
        return Ok("no key".to_owned());
    };
    let signature = compute_hmac(module, session, key)?;
    check(call!(module, C_VerifyInit, session, &mut mechanism(CKM_SHA256_HMAC), own))?;
    check(call!(module, C_Verify, session, [1; 8].as_mut_ptr(), 8, mac.as_mut_ptr(), 32))?;
    Ok(format!("signed {}", super::operations::fingerprint(&signature)))
}

fn compute_hmac(module: &Module, session: CK_SESSION_HANDLE, key: CK_OBJECT_HANDLE) -> Result<[u8; 32]> {
    let (mut mac, mut length) = ([0; 32], 32);
    check(call!(module, C_SignInit, session, &mut mechanism(CKM_SHA256_HMAC), key))?;
    check(call!(module, C_Sign, session, [1; 8].as_mut_ptr(), 8, mac.as_mut_ptr(), &mut length))?;
    Ok(mac)
}
