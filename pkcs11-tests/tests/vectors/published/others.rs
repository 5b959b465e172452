//! Runs the HSS and Diffie-Hellman test vectors, which are shared with other tests (`pkcs11_tests::vectors`).

use super::calls::{derive, parameterless_mechanism, verify};
use crate::wycheproof::sample::VectorCounts;
use cryptoki_sys::*;
use pkcs11_tests::derivation::leak_copy;
use pkcs11_tests::keys::{bytes, number, yes};
use pkcs11_tests::vectors;
use wycheproof::TestResult;

pub fn run_hss_vectors(count: &mut VectorCounts) {
    let good = vectors::valid_hss_vectors().into_iter().map(|test| (test, TestResult::Valid));
    let bad = vectors::invalid_hss_vectors().into_iter().map(|test| (test, TestResult::Invalid));
    for ([public, message, signature], result) in good.chain(bad) {
        let key = [
            number(CKA_CLASS, CKO_PUBLIC_KEY),
            number(CKA_KEY_TYPE, CKK_HSS),
            bytes(CKA_VALUE, &public),
            yes(CKA_VERIFY),
        ];
        let outcome = verify(&key, parameterless_mechanism(CKM_HSS), &message, &signature);
        let refused = matches!(outcome, Err(CKR_SIGNATURE_INVALID | CKR_SIGNATURE_LEN_RANGE));
        assert!(outcome.is_ok() || refused, "HSS: {outcome:x?}");
        count.check_outcome(result, &outcome, "HSS");
    }
}

pub fn run_dh_vectors(count: &mut VectorCounts) {
    for [private, peer, secret] in vectors::ffdhe2048_agreements() {
        let key = [
            number(CKA_CLASS, CKO_PRIVATE_KEY),
            number(CKA_KEY_TYPE, CKK_DH),
            bytes(CKA_PRIME, &vectors::ffdhe2048()),
            bytes(CKA_BASE, &[2]),
            bytes(CKA_VALUE, &private),
            yes(CKA_DERIVE),
        ];
        let with = CK_MECHANISM {
            mechanism: CKM_DH_PKCS_DERIVE,
            pParameter: leak_copy(&peer).cast(),
            ulParameterLen: peer.len() as CK_ULONG,
        };
        let outcome = derive(with, &key, secret.len());
        assert_eq!(outcome.as_ref(), Ok(&secret));
        count.check_outcome(TestResult::Valid, &outcome, "Diffie-Hellman");
    }
}
