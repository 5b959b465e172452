//! Runs the Wycheproof vectors for signature verification.

use super::sample::{VectorCounts, VectorSampler, is_supported, parse_der_element, parse_ec_public_key};
use crate::nist::asymmetric::ec_public_template;
use crate::published::calls::{digest, parameterless_mechanism, verify};
use crate::published::hashes;
use cryptoki_sys::*;
use pkcs11_tests::cloudhsm::CLOUDHSM_EDDSA;
use pkcs11_tests::keys::{Attribute, bytes, number, yes};
use pkcs11_tests::params::with;
use wycheproof::{ecdsa, eddsa, mldsa_verify, rsa_pkcs1_verify, rsa_pss_verify};

/// Converts a DER signature to fixed-length r || s. Returns `None` if it is malformed.
fn der_to_raw_signature(signature: &[u8], length: usize) -> Option<Vec<u8>> {
    let (0x30, pair, []) = parse_der_element(signature)? else { return None };
    let (2, r, rest) = parse_der_element(pair)? else { return None };
    let (2, s, []) = parse_der_element(rest)? else { return None };
    let half = |number: &[u8]| {
        let number = &number[number.iter().take_while(|byte| **byte == 0).count()..];
        Some([vec![0; length.checked_sub(number.len())?], number.to_vec()].concat())
    };
    Some([half(r)?, half(s)?].concat())
}

pub fn run_ecdsa_vectors(count: &mut VectorCounts) {
    for name in ecdsa::TestName::all() {
        let mut sample = VectorSampler::default();
        for group in ecdsa::TestSet::load(name).expect("vectors").test_groups {
            let Some(hash) = hashes::find(&format!("{:?}", group.hash)) else { continue };
            let (params, point) = parse_ec_public_key(&group.der).expect("a public key");
            let (key, length) = (ec_public_template(params, point), point.len() / 2);
            if group.test_type == ecdsa::TestGroupTypeId::EcdsaBitcoin || !is_supported(hash.ecdsa) {
                continue;
            }
            for test in group.tests {
                let der = group.test_type == ecdsa::TestGroupTypeId::Ecdsa;
                let signature =
                    if der { der_to_raw_signature(&test.sig, length) } else { Some(test.sig.to_vec()) };
                // Skip signatures that cannot be expressed as fixed-length r || s. PKCS#11 uses that raw form, so DER
                // encoding errors do not apply.
                let Some(signature) = signature.filter(|signature| signature.len() == 2 * length) else {
                    continue;
                };
                let encoding = matches!(
                    test.flags[..],
                    [ecdsa::TestFlag::BerEncodedSignature
                        | ecdsa::TestFlag::MissingZero
                        | ecdsa::TestFlag::InvalidEncoding]
                );
                if encoding || !sample.should_run(test.result, &test.flags) {
                    continue;
                }
                let what = format!("{name:?} {}", test.tc_id);
                let whole = verify(&key, parameterless_mechanism(hash.ecdsa), &test.msg, &signature);
                if whole == Err(CKR_CURVE_NOT_SUPPORTED) {
                    break;
                }
                count.check_outcome(test.result, &whole, &what);
                let hashed = verify(
                    &key,
                    parameterless_mechanism(CKM_ECDSA),
                    &digest(hash.digest, &test.msg),
                    &signature,
                );
                count.check_outcome(test.result, &hashed, &what);
            }
        }
    }
}

pub fn run_eddsa_vectors(count: &mut VectorCounts) {
    for name in eddsa::TestName::all() {
        let mut sample = VectorSampler::default();
        for group in eddsa::TestSet::load(name).expect("vectors").test_groups {
            let (_, info, _) = parse_der_element(&group.der).expect("a public key");
            let (_, params, _) = parse_der_element(info).expect("an algorithm");
            let key = [
                number(CKA_CLASS, CKO_PUBLIC_KEY),
                number(CKA_KEY_TYPE, CKK_EC_EDWARDS),
                bytes(CKA_EC_PARAMS, params),
                bytes(CKA_EC_POINT, &group.key.pk),
                yes(CKA_VERIFY),
            ];
            // Ed448 requires CK_EDDSA_PARAMS, even with an empty context.
            let none =
                CK_EDDSA_PARAMS { phFlag: CK_FALSE, ulContextDataLen: 0, pContextData: std::ptr::null_mut() };
            let parameter = |kind| {
                if name == eddsa::TestName::Ed448 { with(kind, none) } else { parameterless_mechanism(kind) }
            };
            for test in group.tests.iter().filter(|test| sample.should_run(test.result, &test.flags)) {
                let outcomes = [CKM_EDDSA, CLOUDHSM_EDDSA]
                    .map(|kind| verify(&key, parameter(kind), &test.msg, &test.sig));
                if outcomes[0] == Err(CKR_CURVE_NOT_SUPPORTED) {
                    break;
                }
                for outcome in outcomes {
                    count.check_outcome(test.result, &outcome, &format!("{name:?} {}", test.tc_id));
                }
            }
        }
    }
}

fn rsa_public_template(key: &wycheproof::RsaPublic) -> Vec<Attribute> {
    let unsigned = |number: &[u8]| number[number.iter().take_while(|byte| **byte == 0).count()..].to_vec();
    vec![
        number(CKA_CLASS, CKO_PUBLIC_KEY),
        number(CKA_KEY_TYPE, CKK_RSA),
        bytes(CKA_MODULUS, &unsigned(&key.n)),
        bytes(CKA_PUBLIC_EXPONENT, &unsigned(&key.e)),
        yes(CKA_VERIFY),
    ]
}

pub fn run_rsa_pkcs1_vectors(count: &mut VectorCounts) {
    for name in rsa_pkcs1_verify::TestName::all() {
        let mut sample = VectorSampler::default();
        for group in rsa_pkcs1_verify::TestSet::load(name).expect("vectors").test_groups {
            let Some(hash) =
                hashes::find(&format!("{:?}", group.hash)).filter(|hash| is_supported(hash.pkcs1))
            else {
                continue;
            };
            for test in group.tests.iter().filter(|test| sample.should_run(test.result, &test.flags)) {
                let outcome = verify(
                    &rsa_public_template(&group.key),
                    parameterless_mechanism(hash.pkcs1),
                    &test.msg,
                    &test.sig,
                );
                count.check_outcome(test.result, &outcome, &format!("{name:?} {}", test.tc_id));
            }
        }
    }
}

pub fn run_rsa_pss_vectors(count: &mut VectorCounts) {
    for name in rsa_pss_verify::TestName::all() {
        let mut sample = VectorSampler::default();
        for group in rsa_pss_verify::TestSet::load(name).expect("vectors").test_groups {
            let hash = hashes::find(&format!("{:?}", group.hash));
            let mgf = group.mgf_hash.and_then(|hash| hashes::find(&format!("{hash:?}")));
            let Some((hash, mgf)) =
                hash.zip(mgf).filter(|(hash, mgf)| is_supported(hash.pss) && mgf.mgf != hashes::NONE)
            else {
                continue;
            };
            let parameter = CK_RSA_PKCS_PSS_PARAMS {
                hashAlg: hash.digest,
                mgf: mgf.mgf,
                sLen: group.salt_size as CK_ULONG,
            };
            for test in group.tests.iter().filter(|test| sample.should_run(test.result, &test.flags)) {
                let (key, what) = (rsa_public_template(&group.key), format!("{name:?} {}", test.tc_id));
                count.check_outcome(
                    test.result,
                    &verify(&key, with(hash.pss, parameter), &test.msg, &test.sig),
                    &what,
                );
                let text = digest(hash.digest, &test.msg);
                let hashed = verify(&key, with(CKM_RSA_PKCS_PSS, parameter), &text, &test.sig);
                count.check_outcome(test.result, &hashed, &what);
            }
        }
    }
}

pub fn run_ml_dsa_vectors(count: &mut VectorCounts) {
    for (name, set) in
        mldsa_verify::TestName::all().into_iter().zip([CKP_ML_DSA_44, CKP_ML_DSA_65, CKP_ML_DSA_87])
    {
        let mut sample = VectorSampler::default();
        for group in mldsa_verify::TestSet::load(name).expect("vectors").test_groups {
            let key = [
                number(CKA_CLASS, CKO_PUBLIC_KEY),
                number(CKA_KEY_TYPE, CKK_ML_DSA),
                number(CKA_PARAMETER_SET, set),
                bytes(CKA_VALUE, &group.pubkey),
                yes(CKA_VERIFY),
            ];
            for test in group.tests.iter().filter(|test| sample.should_run(test.result, &test.flags)) {
                let context = test.ctx.as_ref().map_or(&[][..], |context| context);
                let parameter = CK_SIGN_ADDITIONAL_CONTEXT {
                    hedgeVariant: CKH_HEDGE_PREFERRED,
                    pContext: context.as_ptr().cast_mut(),
                    ulContextLen: context.len() as CK_ULONG,
                };
                let outcome = verify(&key, with(CKM_ML_DSA, parameter), &test.msg, &test.sig);
                count.check_outcome(test.result, &outcome, &format!("{name:?} {}", test.tc_id));
            }
        }
    }
}
