//! Exercises each operation that an approved mechanism supports.

use cryptoki_sys::*;
use pkcs11_tests::cloudhsm::{CLOUDHSM_EDDSA, CLOUDHSM_ML_DSA_PAIR};
use pkcs11_tests::derivation::leak_copy;
use pkcs11_tests::ike::ike;
use pkcs11_tests::keys::{Attribute, KeyPairHandles, P256, bytes, no, number, template, yes};
use pkcs11_tests::params::{self, any_mechanism, ccm, with};
use pkcs11_tests::{Module, call, vectors};
use std::cell::OnceCell;
use std::ptr::null_mut;

/// The data to sign, encrypt and digest. Its length is a multiple of the AES block size.
const DATA: [u8; 64] = [0x61; 64];

/// Builds a PBKDF2 mechanism with HMAC-SHA-256 and a salt of `salt` bytes.
pub fn pbkdf2(password: &[u8], salt: usize, iterations: CK_ULONG) -> CK_MECHANISM {
    let params = CK_PKCS5_PBKD2_PARAMS2 {
        saltSource: CKZ_SALT_SPECIFIED,
        pSaltSourceData: leak_copy(&vec![5u8; salt]).cast(),
        ulSaltSourceDataLen: salt as CK_ULONG,
        iterations,
        prf: CKP_PKCS5_PBKD2_HMAC_SHA256,
        pPrfData: null_mut(),
        ulPrfDataLen: 0,
        pPassword: leak_copy(password),
        ulPasswordLen: password.len() as CK_ULONG,
    };
    with(CKM_PKCS5_PBKD2, params)
}

/// Returns the mechanism with an approved parameter.
fn approved_mechanism(kind: CK_MECHANISM_TYPE) -> CK_MECHANISM {
    match kind {
        CKM_PKCS5_PBKD2 => pbkdf2(b"a long password", 16, 1000),
        // An all-zero IV makes the token generate the nonce and write it to this buffer.
        CKM_AES_GCM => {
            let iv = leak_copy(&[0u8; 12]);
            with(
                kind,
                CK_GCM_PARAMS { pIv: iv, ulIvLen: 12, ulIvBits: 96, ulTagBits: 128, ..Default::default() },
            )
        }
        CKM_AES_CCM => ccm(DATA.len()),
        // Without a parameter, signing is hedged (randomised), which is how the FIPS module signs.
        CKM_ML_DSA | CKM_SLH_DSA => {
            CK_MECHANISM { mechanism: kind, pParameter: null_mut(), ulParameterLen: 0 }
        }
        _ => any_mechanism(kind),
    }
}

pub struct MechanismTester<'a> {
    module: &'a Module,
    session: CK_SESSION_HANDLE,
    rsa: KeyPairHandles,
    ec: KeyPairHandles,
    aes: KeyPairHandles,
    wrapping: KeyPairHandles,
    secret: KeyPairHandles,
    /// Generated on first use, because some builds do not support SLH-DSA.
    slh_dsa: OnceCell<KeyPairHandles>,
}

fn symmetric_key_as_pair(key: CK_OBJECT_HANDLE) -> KeyPairHandles {
    KeyPairHandles { public: key, private: key }
}

impl<'a> MechanismTester<'a> {
    pub fn new(module: &'a Module) -> MechanismTester<'a> {
        let session = module.user();
        let uses = [CKA_EXTRACTABLE, CKA_DERIVE, CKA_SIGN, CKA_VERIFY].map(yes);
        let open = [&uses[..], &[no(CKA_SENSITIVE), number(CKA_VALUE_LEN, 48)]].concat();
        let secret = module.generate(session, CKM_GENERIC_SECRET_KEY_GEN, &open).expect("a secret");
        MechanismTester {
            module,
            session,
            rsa: module.generate_rsa_pair(session),
            ec: module.generate_ec_pair(session, P256),
            aes: symmetric_key_as_pair(module.generate_aes_key(session)),
            wrapping: symmetric_key_as_pair(module.aes_wrapping_key(session)),
            secret: symmetric_key_as_pair(secret),
            slh_dsa: OnceCell::new(),
        }
    }

    /// Runs every operation that the mechanism's flags advertise. Returns how many it ran.
    pub fn check_all_operations(&self, kind: CK_MECHANISM_TYPE, flags: CK_FLAGS) -> usize {
        type CheckFn<'a> = fn(&MechanismTester<'a>, CK_MECHANISM_TYPE);
        let all: [(CK_FLAGS, CheckFn<'a>); 8] = [
            (CKF_SIGN, MechanismTester::check_sign),
            (CKF_ENCRYPT, MechanismTester::check_encrypt),
            (CKF_DIGEST, MechanismTester::check_digest),
            (CKF_WRAP, MechanismTester::check_wrap),
            (CKF_DERIVE, MechanismTester::check_derive),
            (CKF_ENCAPSULATE, MechanismTester::check_encapsulate),
            (CKF_GENERATE, MechanismTester::check_generate),
            (CKF_GENERATE_KEY_PAIR, MechanismTester::check_generate_pair),
        ];
        let done = all.iter().filter(|(flag, _)| flags & flag != 0);
        let verifies = flags & (CKF_SIGN | CKF_VERIFY) == CKF_VERIFY;
        if verifies {
            self.check_verify_hss(kind);
        }
        done.map(|(_, run_check)| run_check(self, kind)).count() + usize::from(verifies)
    }

    fn generate_pair_with_parameter_set(&self, kind: CK_MECHANISM_TYPE, set: CK_ULONG) -> KeyPairHandles {
        self.module.pair_with_parameter_set(self.session, kind, set)
    }

    /// Returns signing keys for the mechanism. A pre-hash mechanism needs a key that is no stronger than its hash.
    fn signing_keys(&self, kind: CK_MECHANISM_TYPE) -> KeyPairHandles {
        match kind {
            CKM_EDDSA | CLOUDHSM_EDDSA => self.module.generate_ed25519_pair(self.session),
            CKM_ML_DSA | CKM_HASH_ML_DSA_SHA256 | CKM_HASH_ML_DSA_SHA3_256 | CKM_HASH_ML_DSA_SHAKE128 => {
                self.generate_pair_with_parameter_set(CKM_ML_DSA_KEY_PAIR_GEN, CKP_ML_DSA_44)
            }
            CKM_HASH_ML_DSA_SHA384 | CKM_HASH_ML_DSA_SHA3_384 => {
                self.generate_pair_with_parameter_set(CKM_ML_DSA_KEY_PAIR_GEN, CKP_ML_DSA_65)
            }
            CKM_HASH_ML_DSA_SHA512..=CKM_HASH_ML_DSA_SHAKE256 => {
                self.generate_pair_with_parameter_set(CKM_ML_DSA_KEY_PAIR_GEN, CKP_ML_DSA_87)
            }
            CKM_SLH_DSA | CKM_HASH_SLH_DSA_SHA224..=CKM_HASH_SLH_DSA_SHAKE256 => {
                *self.slh_dsa.get_or_init(|| {
                    self.generate_pair_with_parameter_set(CKM_SLH_DSA_KEY_PAIR_GEN, CKP_SLH_DSA_SHA2_128F)
                })
            }
            CKM_AES_CMAC | CKM_AES_CMAC_GENERAL => self.aes,
            CKM_ECDSA_SHA224..=CKM_ECDSA_SHA3_512 => self.ec,
            kind if kind < 0x80 && !(CKM_SHA512_224..CKM_SHA3_256_RSA_PKCS).contains(&kind) => self.rsa,
            _ => self.secret,
        }
    }

    fn check_sign(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session, pair) = (self.module, self.session, self.signing_keys(kind));
        let (mut with, mut data) = (approved_mechanism(kind), DATA);
        let (mut signature, mut length) = (vec![0; 50_000], 50_000);
        assert_eq!(call!(module, C_SignInit, session, &mut with, pair.private), CKR_OK, "{kind:#x}");
        let (start, size) = (data.as_mut_ptr(), data.len() as CK_ULONG);
        assert_eq!(call!(module, C_Sign, session, start, size, signature.as_mut_ptr(), &mut length), CKR_OK);
        assert_eq!(call!(module, C_VerifyInit, session, &mut with, pair.public), CKR_OK, "{kind:#x}");
        let code = call!(module, C_Verify, session, start, size, signature.as_mut_ptr(), length);
        assert_eq!(code, CKR_OK, "{kind:#x}");
    }

    fn check_verify_hss(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session) = (self.module, self.session);
        let [public, mut message, mut signature] = vectors::valid_hss_vectors().remove(0);
        let class =
            [number(CKA_CLASS, CKO_PUBLIC_KEY), number(CKA_KEY_TYPE, CKK_HSS), bytes(CKA_VALUE, &public)];
        let key = module.create(session, &class).expect("an HSS key");
        assert_eq!(
            call!(module, C_VerifyInit, session, &mut approved_mechanism(kind), key),
            CKR_OK,
            "{kind:#x}"
        );
        let (data, size) = (message.as_mut_ptr(), message.len() as CK_ULONG);
        let (start, length) = (signature.as_mut_ptr(), signature.len() as CK_ULONG);
        assert_eq!(call!(module, C_Verify, session, data, size, start, length), CKR_OK, "{kind:#x}");
    }

    fn check_encrypt(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session) = (self.module, self.session);
        let pair = match kind {
            CKM_RSA_PKCS_OAEP => self.rsa,
            CKM_AES_XTS => {
                let key = [number(CKA_VALUE_LEN, 64), yes(CKA_ENCRYPT), yes(CKA_DECRYPT)];
                symmetric_key_as_pair(
                    module.generate(session, CKM_AES_XTS_KEY_GEN, &key).expect("an XTS key"),
                )
            }
            _ => self.aes,
        };
        let (mut with, mut data) = (approved_mechanism(kind), DATA);
        let (mut sealed, mut length) = ([0; 512], 512);
        assert_eq!(call!(module, C_EncryptInit, session, &mut with, pair.public), CKR_OK, "{kind:#x}");
        let code = call!(module, C_Encrypt, session, data.as_mut_ptr(), 64, sealed.as_mut_ptr(), &mut length);
        assert_eq!(code, CKR_OK, "{kind:#x}");
        let (mut opened, mut size) = ([0; 512], 512);
        assert_eq!(call!(module, C_DecryptInit, session, &mut with, pair.private), CKR_OK, "{kind:#x}");
        let code =
            call!(module, C_Decrypt, session, sealed.as_mut_ptr(), length, opened.as_mut_ptr(), &mut size);
        assert_eq!((code, &opened[..size as usize]), (CKR_OK, &DATA[..]), "{kind:#x}");
    }

    fn check_digest(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session, mut data) = (self.module, self.session, DATA);
        let (mut digest, mut length) = ([0; 64], 64);
        assert_eq!(call!(module, C_DigestInit, session, &mut approved_mechanism(kind)), CKR_OK, "{kind:#x}");
        let code = call!(module, C_Digest, session, data.as_mut_ptr(), 64, digest.as_mut_ptr(), &mut length);
        assert_eq!(code, CKR_OK, "{kind:#x}");
    }

    fn check_wrap(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session) = (self.module, self.session);
        let pair = match kind {
            CKM_RSA_PKCS_OAEP | CKM_RSA_AES_KEY_WRAP => {
                let public = [number(CKA_MODULUS_BITS, 2048), yes(CKA_WRAP)];
                let made =
                    module.generate_pair(session, CKM_RSA_PKCS_KEY_PAIR_GEN, &public, &[yes(CKA_UNWRAP)]);
                made.expect("a pair that wraps")
            }
            CKM_ECDH_AES_KEY_WRAP | CKM_ECDH_COF_AES_KEY_WRAP => {
                module.generate_wrapping_pair(session, CKM_EC_KEY_PAIR_GEN, P256)
            }
            _ => self.wrapping,
        };
        // Wrap a non-sensitive key, because a wrapping key pair without CKA_TRUSTED may not wrap sensitive ones.
        let open = [no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE), number(CKA_VALUE_LEN, 16)];
        let key = module.generate(session, CKM_AES_KEY_GEN, &open).expect("a key");
        let (mut with, mut wrapped, mut length) = (approved_mechanism(kind), [0; 1024], 1024);
        let code =
            call!(module, C_WrapKey, session, &mut with, pair.public, key, wrapped.as_mut_ptr(), &mut length);
        assert_eq!(code, CKR_OK, "{kind:#x}");
        let attributes = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES)];
        let (mut list, mut back) = (template(&attributes), 0);
        let (start, list) = (wrapped.as_mut_ptr(), list.as_mut_ptr());
        let code =
            call!(module, C_UnwrapKey, session, &mut with, pair.private, start, length, list, 2, &mut back);
        assert_eq!(code, CKR_OK, "{kind:#x}");
        let check_value = |key| module.attribute(session, key, CKA_CHECK_VALUE).expect("check value");
        assert_eq!(check_value(back), check_value(key), "{kind:#x}");
    }

    fn check_derive(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session) = (self.module, self.session);
        let aes = [number(CKA_KEY_TYPE, CKK_AES), number(CKA_VALUE_LEN, 32)];
        let (with, base, template): (_, _, &[Attribute]) = match kind {
            CKM_ECDH1_DERIVE | CKM_ECDH1_COFACTOR_DERIVE => (approved_mechanism(kind), self.ec.private, &aes),
            CKM_PUB_KEY_FROM_PRIV_KEY => (approved_mechanism(kind), self.ec.private, &[]),
            CKM_DH_PKCS_DERIVE => {
                let (own, peer) = (module.generate_dh_pair(session), module.generate_dh_pair(session));
                let value = module.attribute(session, peer.public, CKA_VALUE).expect("a public value");
                let (pointer, length) = (leak_copy(&value).cast(), value.len() as CK_ULONG);
                let with = CK_MECHANISM { mechanism: kind, pParameter: pointer, ulParameterLen: length };
                (with, own.private, &[])
            }
            CKM_HKDF_DATA => (approved_mechanism(kind), self.secret.private, &aes[1..]),
            CKM_TLS12_EXTENDED_MASTER_KEY_DERIVE | CKM_TLS12_EXTENDED_MASTER_KEY_DERIVE_DH => {
                (approved_mechanism(kind), self.secret.private, &[])
            }
            CKM_IKE1_PRF_DERIVE => (ike(kind, self.secret.private), self.secret.private, &aes),
            CKM_TLS12_KEY_SAFE_DERIVE => return self.check_derive_key_block(kind),
            _ => (approved_mechanism(kind), self.secret.private, &aes),
        };
        module.derive(session, with, base, template).unwrap_or_else(|e| panic!("derive {kind:#x}: {e:#x}"));
    }

    /// Checks a TLS key block derivation, which returns its key handles in the mechanism parameter.
    fn check_derive_key_block(&self, kind: CK_MECHANISM_TYPE) {
        let (aes, session) = ([number(CKA_KEY_TYPE, CKK_AES)], self.session);
        let (mut list, base) = (template(&aes), self.secret.private);
        let (list, none) = (list.as_mut_ptr(), null_mut());
        let code =
            call!(self.module, C_DeriveKey, session, &mut params::mechanism(kind), base, list, 1, none);
        assert_eq!(code, CKR_OK, "{kind:#x}");
    }

    fn check_encapsulate(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session) = (self.module, self.session);
        let pair = self.generate_pair_with_parameter_set(CKM_ML_KEM_KEY_PAIR_GEN, CKP_ML_KEM_768);
        let (ciphertext, _) = module.encapsulate(session, pair.public, &[]).expect("encapsulate");
        let back = module.decapsulate(session, pair.private, &[], &ciphertext);
        assert!(back.is_ok(), "{kind:#x}");
    }

    fn check_generate(&self, kind: CK_MECHANISM_TYPE) {
        let length = if kind == CKM_AES_XTS_KEY_GEN { 64 } else { 32 };
        let mut key = vec![number(CKA_VALUE_LEN, length)];
        if kind == CKM_PKCS5_PBKD2 {
            key.push(number(CKA_KEY_TYPE, CKK_AES));
        }
        let with = if kind == CKM_PKCS5_PBKD2 {
            approved_mechanism(kind)
        } else {
            CK_MECHANISM { mechanism: kind, pParameter: null_mut(), ulParameterLen: 0 }
        };
        let made = self.module.generate_with(self.session, with, &key);
        made.unwrap_or_else(|e| panic!("generate {kind:#x}: {e:#x}"));
    }

    fn check_generate_pair(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session) = (self.module, self.session);
        match kind {
            CKM_RSA_PKCS_KEY_PAIR_GEN => module.generate_rsa_pair(session),
            CKM_RSA_X9_31_KEY_PAIR_GEN => {
                let public = [number(CKA_MODULUS_BITS, 2048)];
                module.generate_pair(session, kind, &public, &[]).expect("an RSA pair")
            }
            CKM_EC_KEY_PAIR_GEN => module.generate_ec_pair(session, P256),
            CKM_EC_EDWARDS_KEY_PAIR_GEN | CKM_EDDSA => module.generate_ed25519_pair(session),
            CKM_DH_PKCS_KEY_PAIR_GEN => module.generate_dh_pair(session),
            CKM_ML_DSA_KEY_PAIR_GEN | CLOUDHSM_ML_DSA_PAIR => {
                self.generate_pair_with_parameter_set(kind, CKP_ML_DSA_87)
            }
            CKM_ML_KEM_KEY_PAIR_GEN => self.generate_pair_with_parameter_set(kind, CKP_ML_KEM_1024),
            CKM_SLH_DSA_KEY_PAIR_GEN => self.generate_pair_with_parameter_set(kind, CKP_SLH_DSA_SHA2_128F),
            other => panic!("no pair for mechanism {other:#x}"),
        };
    }
}
