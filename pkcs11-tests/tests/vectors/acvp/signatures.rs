//! ACVP vectors for ML-DSA and SLH-DSA: reproduces signatures from the private key, and verifies valid and invalid
//! ones.

use super::file::{AcvpTestCase, read_test_cases};
use crate::published::calls::{digest, sign, verify};
use crate::published::hashes::NONE;
use crate::wycheproof::sample::VectorCounts;
use cryptoki_sys::*;
use pkcs11_tests::derivation::leak_copy;
use pkcs11_tests::keys::{Attribute, bytes, number, yes};
use pkcs11_tests::params::{ML_DSA_MU, with};
use wycheproof::TestResult;

/// Maps each ACVP hash name to its digest mechanism, and to its pre-hash signature mechanisms for ML-DSA and SLH-DSA.
const HASHES: &[(&str, CK_MECHANISM_TYPE, [CK_MECHANISM_TYPE; 2])] = &[
    ("SHA2-224", CKM_SHA224, [CKM_HASH_ML_DSA_SHA224, CKM_HASH_SLH_DSA_SHA224]),
    ("SHA2-256", CKM_SHA256, [CKM_HASH_ML_DSA_SHA256, CKM_HASH_SLH_DSA_SHA256]),
    ("SHA2-384", CKM_SHA384, [CKM_HASH_ML_DSA_SHA384, CKM_HASH_SLH_DSA_SHA384]),
    ("SHA2-512", CKM_SHA512, [CKM_HASH_ML_DSA_SHA512, CKM_HASH_SLH_DSA_SHA512]),
    ("SHA2-512/224", CKM_SHA512_224, [NONE, NONE]),
    ("SHA2-512/256", CKM_SHA512_256, [NONE, NONE]),
    ("SHA3-224", CKM_SHA3_224, [CKM_HASH_ML_DSA_SHA3_224, CKM_HASH_SLH_DSA_SHA3_224]),
    ("SHA3-256", CKM_SHA3_256, [CKM_HASH_ML_DSA_SHA3_256, CKM_HASH_SLH_DSA_SHA3_256]),
    ("SHA3-384", CKM_SHA3_384, [CKM_HASH_ML_DSA_SHA3_384, CKM_HASH_SLH_DSA_SHA3_384]),
    ("SHA3-512", CKM_SHA3_512, [CKM_HASH_ML_DSA_SHA3_512, CKM_HASH_SLH_DSA_SHA3_512]),
    ("SHAKE-128", NONE, [CKM_HASH_ML_DSA_SHAKE128, CKM_HASH_SLH_DSA_SHAKE128]),
    ("SHAKE-256", NONE, [CKM_HASH_ML_DSA_SHAKE256, CKM_HASH_SLH_DSA_SHAKE256]),
];

/// The key type, parameter set and signature mechanisms for an ML-DSA or SLH-DSA test case.
struct SignatureFamily {
    key_type: CK_KEY_TYPE,
    set: CK_ULONG,
    pure: CK_MECHANISM_TYPE,
    of_digest: CK_MECHANISM_TYPE,
    /// The index into the pair of pre-hash mechanisms in [`HASHES`]: 0 for ML-DSA, 1 for SLH-DSA.
    column: usize,
}

fn signature_family(test: &AcvpTestCase) -> SignatureFamily {
    let set = match test.text("parameterSet") {
        "ML-DSA-44" => CKP_ML_DSA_44,
        "ML-DSA-65" => CKP_ML_DSA_65,
        "ML-DSA-87" => CKP_ML_DSA_87,
        "SLH-DSA-SHA2-128s" => CKP_SLH_DSA_SHA2_128S,
        "SLH-DSA-SHA2-128f" => CKP_SLH_DSA_SHA2_128F,
        "SLH-DSA-SHA2-192s" => CKP_SLH_DSA_SHA2_192S,
        "SLH-DSA-SHAKE-128s" => CKP_SLH_DSA_SHAKE_128S,
        "SLH-DSA-SHAKE-128f" => CKP_SLH_DSA_SHAKE_128F,
        "SLH-DSA-SHAKE-256s" => CKP_SLH_DSA_SHAKE_256S,
        other => panic!("{other}"),
    };
    if test.text("parameterSet").starts_with("ML-DSA") {
        SignatureFamily { key_type: CKK_ML_DSA, set, pure: CKM_ML_DSA, of_digest: CKM_HASH_ML_DSA, column: 0 }
    } else {
        SignatureFamily {
            key_type: CKK_SLH_DSA,
            set,
            pure: CKM_SLH_DSA,
            of_digest: CKM_HASH_SLH_DSA,
            column: 1,
        }
    }
}

/// Returns each mechanism that can run this ACVP test case, with the input that it takes (the message, its digest, or
/// mu).
fn applicable_mechanisms(test: &AcvpTestCase) -> Vec<(CK_MECHANISM, Vec<u8>)> {
    let (family, message, context) = (signature_family(test), test.bytes("message"), test.bytes("context"));
    let (hedge, length) = (CKH_DETERMINISTIC_REQUIRED, context.len() as CK_ULONG);
    let parameter = CK_SIGN_ADDITIONAL_CONTEXT {
        hedgeVariant: hedge,
        pContext: leak_copy(&context),
        ulContextLen: length,
    };
    if test.is_true("externalMu") {
        return vec![(with(ML_DSA_MU, parameter), test.bytes("mu"))];
    }
    if test.text("preHash") == "pure" {
        return vec![(with(family.pure, parameter), message)];
    }
    let name = test.text("hashAlg");
    let (_, hash, hashed) = HASHES.iter().find(|hash| hash.0 == name).unwrap_or_else(|| panic!("{name}"));
    let mut mechanisms = Vec::new();
    if *hash != NONE {
        let parameter = CK_HASH_SIGN_ADDITIONAL_CONTEXT {
            hedgeVariant: hedge,
            pContext: parameter.pContext,
            ulContextLen: length,
            hash: *hash,
        };
        mechanisms.push((with(family.of_digest, parameter), digest(*hash, &message)));
    }
    if hashed[family.column] != NONE {
        mechanisms.push((with(hashed[family.column], parameter), message));
    }
    mechanisms
}

fn build_key_template(
    test: &AcvpTestCase,
    class: CK_OBJECT_CLASS,
    value: &[u8],
    usage: CK_ATTRIBUTE_TYPE,
) -> [Attribute; 5] {
    let family = signature_family(test);
    [
        number(CKA_CLASS, class),
        number(CKA_KEY_TYPE, family.key_type),
        number(CKA_PARAMETER_SET, family.set),
        bytes(CKA_VALUE, value),
        yes(usage),
    ]
}

pub fn run_ml_dsa_vectors(count: &mut VectorCounts) {
    for test in &read_test_cases("ml-dsa.json", "sigGen") {
        check_signing(test);
        check_verification(count, test, &test.bytes("pk"), TestResult::Valid);
    }
    for test in &read_test_cases("ml-dsa.json", "sigVer") {
        check_verification(count, test, &test.bytes("pk"), expected_result(test));
    }
}

pub fn run_slh_dsa_vectors(count: &mut VectorCounts) {
    for test in &read_test_cases("slh-dsa.json", "sigGen") {
        // Sign only with the fast (`f`) parameter sets, because the others take a minute in an unoptimised build.
        if test.is_true("deterministic") && test.text("parameterSet").ends_with('f') {
            check_signing(test);
        }
        let private = test.bytes("sk");
        check_verification(count, test, &private[private.len() / 2..], TestResult::Valid);
    }
    for test in &read_test_cases("slh-dsa.json", "sigVer") {
        check_verification(count, test, &test.bytes("pk"), expected_result(test));
    }
}

fn expected_result(test: &AcvpTestCase) -> TestResult {
    if test.is_true("testPassed") { TestResult::Valid } else { TestResult::Invalid }
}

fn check_signing(test: &AcvpTestCase) {
    let private = build_key_template(test, CKO_PRIVATE_KEY, &test.bytes("sk"), CKA_SIGN);
    for (mechanism, data) in applicable_mechanisms(test) {
        assert_eq!(sign(&private, mechanism, &data), Ok(test.bytes("signature")), "{}", test.description());
    }
}

fn check_verification(count: &mut VectorCounts, test: &AcvpTestCase, public: &[u8], result: TestResult) {
    let public = build_key_template(test, CKO_PUBLIC_KEY, public, CKA_VERIFY);
    for (mechanism, data) in applicable_mechanisms(test) {
        let outcome = verify(&public, mechanism, &data, &test.bytes("signature"));
        assert!(
            matches!(outcome, Ok(()) | Err(CKR_SIGNATURE_INVALID)),
            "{}: {outcome:x?}",
            test.description()
        );
        count.check_outcome(result, &outcome, &test.description());
    }
}
