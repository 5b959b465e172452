//! Checks that run for every advertised signature mechanism: single-part and multi-part signing and verification.

use super::MechanismMatrixFixture;
use cryptoki_sys::*;
use pkcs11_tests::keys::{bytes, number};
use pkcs11_tests::params::{ML_DSA_MU, mechanism};
use pkcs11_tests::{call, vectors};

impl MechanismMatrixFixture {
    pub fn check_signing(&self, kind: CK_MECHANISM_TYPE) {
        let (pair, other) = self.keys_for_mechanism(kind);
        let data = sample_data_to_sign(kind);
        let signature = self.run_single_part("sign", mechanism(kind), pair.private, &data);
        let second = self.run_multi_part("sign", mechanism(kind), pair.private, &data);
        for signature in [&signature, &second] {
            for parts in [false, true] {
                assert_eq!(self.verify(kind, pair.public, &data, signature, parts), Ok(()), "{kind:#x}");
                let first = self.verify_signature(kind, pair.public, &data, signature, parts);
                assert_eq!(first, Ok(()), "{kind:#x}");
            }
        }
        let mut forged = signature.clone();
        forged[signature.len() / 2] ^= 1;
        assert_eq!(
            self.verify(kind, pair.public, &data, &forged, false),
            Err(CKR_SIGNATURE_INVALID),
            "{kind:#x}"
        );
        assert_eq!(
            self.verify(kind, pair.public, &data, &signature[1..], true),
            Err(CKR_SIGNATURE_LEN_RANGE),
            "{kind:#x}"
        );
        for parts in [false, true] {
            let first = self.verify_signature(kind, pair.public, &data, &forged, parts);
            assert_eq!(first, Err(CKR_SIGNATURE_INVALID), "{kind:#x}");
        }
        let (module, session) = (&self.at.module, self.session);
        let ended = call!(module, C_VerifySignatureFinal, session);
        assert_eq!(ended, CKR_OPERATION_NOT_INITIALIZED, "{kind:#x}");
        assert_eq!(
            self.verify_signature(kind, other, &data, &signature, false),
            Err(CKR_KEY_TYPE_INCONSISTENT),
            "{kind:#x}"
        );
        self.check_rejections("sign", kind, pair.private, other);
        self.check_rejections("verify", kind, pair.public, other);
    }

    /// Checks a verify-only mechanism (HSS) against published test vectors.
    pub fn check_verify_only(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session) = (&self.at.module, self.session);
        assert_eq!(kind, CKM_HSS, "no test signatures exist for mechanism {kind:#x}");
        for [public, message, mut signature] in vectors::valid_hss_vectors() {
            let class = [number(CKA_CLASS, CKO_PUBLIC_KEY), number(CKA_KEY_TYPE, CKK_HSS)];
            let key = module.create(session, &[&class[..], &[bytes(CKA_VALUE, &public)]].concat());
            let key = key.expect("an HSS key");
            for parts in [false, true] {
                assert_eq!(self.verify(kind, key, &message, &signature, parts), Ok(()));
                assert_eq!(self.verify_signature(kind, key, &message, &signature, parts), Ok(()));
            }
            let cut = self.verify(kind, key, &message, &signature[..signature.len() - 1], false);
            assert_eq!(cut, Err(CKR_SIGNATURE_LEN_RANGE));
            signature[1000] ^= 1;
            assert_eq!(self.verify(kind, key, &message, &signature, true), Err(CKR_SIGNATURE_INVALID));
            self.check_rejections("verify", kind, key, self.aes);
        }
    }
}

/// Data that the mechanism can sign: a digest, or a text.
fn sample_data_to_sign(kind: CK_MECHANISM_TYPE) -> Vec<u8> {
    match kind {
        CKM_RSA_PKCS_PSS | CKM_ECDSA | CKM_HASH_ML_DSA | CKM_HASH_SLH_DSA => vec![3; 32],
        ML_DSA_MU => vec![3; 64],
        CKM_RSA_X_509 => [vec![0], vec![7; 255]].concat(),
        CKM_RSA_PKCS => vec![5; 51],
        _ => (0..777u32).map(|n| n as u8).collect(),
    }
}
