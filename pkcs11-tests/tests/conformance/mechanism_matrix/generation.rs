//! Checks that run for every advertised key generation, key pair generation and encapsulation mechanism.

use super::MechanismMatrixFixture;
use cryptoki_sys::*;
use pkcs11_tests::cloudhsm::CLOUDHSM_ML_DSA_PAIR;
use pkcs11_tests::keys::{bytes, no, number, yes};
use pkcs11_tests::params::mechanism;

impl MechanismMatrixFixture {
    pub fn check_encapsulation(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session) = (&self.at.module, self.session);
        let open = [no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE)];
        for set in [CKP_ML_KEM_512, CKP_ML_KEM_768, CKP_ML_KEM_1024] {
            let pair = module.pair_with_parameter_set(session, CKM_ML_KEM_KEY_PAIR_GEN, set);
            let (ciphertext, key) = module.encapsulate(session, pair.public, &open).expect("encapsulate");
            let back = module.decapsulate(session, pair.private, &open, &ciphertext).expect("decapsulate");
            let value = |key| module.attribute(session, key, CKA_VALUE).expect("value");
            assert!(value(key).len() == 32 && value(key) == value(back), "{kind:#x}");
            let wrong = module.encapsulate(session, self.aes, &open);
            assert_eq!(wrong.err(), Some(CKR_KEY_TYPE_INCONSISTENT), "{kind:#x}");
            let wrong = module.decapsulate(session, self.aes, &open, &ciphertext);
            assert_eq!(wrong, Err(CKR_UNWRAPPING_KEY_TYPE_INCONSISTENT), "{kind:#x}");
        }
    }

    pub fn check_key_generation(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session) = (&self.at.module, self.session);
        if kind == CKM_PKCS5_PBKD2 {
            return self.check_pbkdf2();
        }
        // The template may leave out the length of a triple DES key.
        let template = if kind == CKM_DES3_KEY_GEN { vec![] } else { vec![number(CKA_VALUE_LEN, 32)] };
        let key = module.generate(session, kind, &template).expect("generate");
        assert_eq!(module.attribute(session, key, CKA_KEY_GEN_MECHANISM), Ok(kind.to_ne_bytes().to_vec()));
        assert_eq!(module.attribute(session, key, CKA_VALUE), Err(CKR_ATTRIBUTE_SENSITIVE));
        if kind == CKM_DES3_KEY_GEN {
            return;
        }
        // The template may leave out the length of a ChaCha20 key.
        if kind != CKM_CHACHA20_KEY_GEN {
            assert_eq!(module.generate(session, kind, &[]), Err(CKR_TEMPLATE_INCOMPLETE));
        }
        assert_eq!(module.generate(session, kind, &[number(CKA_VALUE_LEN, 0)]), Err(CKR_KEY_SIZE_RANGE));
    }

    pub fn check_pair_generation(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session) = (&self.at.module, self.session);
        let refused = module.generate_pair(session, kind, &[], &[]).expect_err("an empty template");
        assert_eq!(refused, CKR_TEMPLATE_INCOMPLETE, "{kind:#x}");
        let (bad, code) = match kind {
            // DH key generation rejects a prime that does not belong to a known group.
            CKM_DH_PKCS_KEY_PAIR_GEN => {
                let group = [bytes(CKA_PRIME, &[0xff; 256]), bytes(CKA_BASE, &[2])];
                let refused = module.generate_pair(session, kind, &group, &[]).err();
                assert_eq!(refused, Some(CKR_DOMAIN_PARAMS_INVALID));
                (bytes(CKA_BASE, &[2]), CKR_TEMPLATE_INCOMPLETE)
            }
            CKM_RSA_PKCS_KEY_PAIR_GEN => (number(CKA_MODULUS_BITS, 512), CKR_KEY_SIZE_RANGE),
            CKM_RSA_X9_31_KEY_PAIR_GEN => {
                self.check_x931_generation(kind);
                (number(CKA_MODULUS_BITS, 2176), CKR_KEY_SIZE_RANGE)
            }
            CKM_ML_DSA_KEY_PAIR_GEN | CKM_ML_KEM_KEY_PAIR_GEN | CLOUDHSM_ML_DSA_PAIR => {
                (number(CKA_PARAMETER_SET, 4), CKR_PARAMETER_SET_NOT_SUPPORTED)
            }
            CKM_SLH_DSA_KEY_PAIR_GEN => (number(CKA_PARAMETER_SET, 13), CKR_PARAMETER_SET_NOT_SUPPORTED),
            _ => (bytes(CKA_EC_PARAMS, b"\x06\x01\x2a"), CKR_CURVE_NOT_SUPPORTED),
        };
        assert_eq!(module.generate_pair(session, kind, &[bad], &[]).err(), Some(code), "{kind:#x}");
    }

    fn check_x931_generation(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session) = (&self.at.module, self.session);
        let public =
            [number(CKA_MODULUS_BITS, 2048), bytes(CKA_PUBLIC_EXPONENT, &[1, 0, 3]), yes(CKA_VERIFY)];
        let pair = module.generate_pair(session, kind, &public, &[yes(CKA_SIGN)]).expect("an RSA pair");
        let made_by = module.attribute(session, pair.private, CKA_KEY_GEN_MECHANISM);
        assert_eq!(made_by, Ok(kind.to_ne_bytes().to_vec()));
        let signature = self.run_single_part("sign", mechanism(CKM_SHA256_RSA_PKCS), pair.private, b"data");
        assert_eq!(self.verify(CKM_SHA256_RSA_PKCS, pair.public, b"data", &signature, false), Ok(()));
        let small = [number(CKA_MODULUS_BITS, 2048), bytes(CKA_PUBLIC_EXPONENT, &[0xff, 0xff])];
        let refused = module.generate_pair(session, kind, &small, &[]).err();
        assert_eq!(refused, Some(CKR_TEMPLATE_INCONSISTENT));
    }
}
