//! Key derivation checks that run for every advertised mechanism: the same input gives the same key, a different input
//! gives a different key, and invalid inputs are rejected.

use super::MechanismMatrixFixture;
use cryptoki_sys::*;
use pkcs11_tests::cloudhsm::CLOUDHSM_KDF;
use pkcs11_tests::derivation::{ecdh, kdf, with_string_data};
use pkcs11_tests::keys::{Attribute, BP384, KeyPairHandles, P256, X448, bytes, no, number, yes};
use pkcs11_tests::params::{self, ignores_parameter, mechanism, with, with_invalid_parameter};
use pkcs11_tests::vectors;

/// The KDFs that CKM_ECDH1_DERIVE accepts.
const ECDH_KDFS: [CK_EC_KDF_TYPE; 23] = [
    CKD_NULL,
    CKD_SHA1_KDF,
    CKD_SHA224_KDF,
    CKD_SHA256_KDF,
    CKD_SHA384_KDF,
    CKD_SHA512_KDF,
    CKD_SHA3_224_KDF,
    CKD_SHA3_256_KDF,
    CKD_SHA3_384_KDF,
    CKD_SHA3_512_KDF,
    CKD_SHA1_KDF_SP800,
    CKD_SHA224_KDF_SP800,
    CKD_SHA256_KDF_SP800,
    CKD_SHA384_KDF_SP800,
    CKD_SHA512_KDF_SP800,
    CKD_SHA3_224_KDF_SP800,
    CKD_SHA3_256_KDF_SP800,
    CKD_SHA3_384_KDF_SP800,
    CKD_SHA3_512_KDF_SP800,
    CKD_BLAKE2B_160_KDF,
    CKD_BLAKE2B_256_KDF,
    CKD_BLAKE2B_384_KDF,
    CKD_BLAKE2B_512_KDF,
];

impl MechanismMatrixFixture {
    pub fn check_derivation(&self, kind: CK_MECHANISM_TYPE) {
        match kind {
            CKM_ECDH1_DERIVE | CKM_ECDH1_COFACTOR_DERIVE => self.check_ecdh(kind),
            CKM_DH_PKCS_DERIVE => self.check_dh(kind),
            CKM_PUB_KEY_FROM_PRIV_KEY => self.check_public_key_derivation(kind),
            CKM_HKDF_DERIVE | CLOUDHSM_KDF => self.check_kdf(kind),
            CKM_HKDF_DATA => self.check_hkdf_data(kind),
            CKM_SP800_108_COUNTER_KDF | CKM_SP800_108_FEEDBACK_KDF | CKM_SP800_108_DOUBLE_PIPELINE_KDF => {
                self.check_kdf(kind)
            }
            CKM_CONCATENATE_BASE_AND_DATA | CKM_CONCATENATE_DATA_AND_BASE | CKM_XOR_BASE_AND_DATA => {
                self.check_key_combination(kind, with_string_data(kind, b"some data"));
            }
            CKM_CONCATENATE_BASE_AND_KEY => self.check_key_combination(kind, with(kind, self.secret)),
            CKM_EXTRACT_KEY_FROM_KEY => self.check_key_combination(kind, with(kind, 9 as CK_ULONG)),
            kind if params::is_hash_key_derivation(kind) || kind == CKM_SHA512_T_KEY_DERIVATION => {
                self.check_hash_derivation(kind)
            }
            CKM_AES_ECB_ENCRYPT_DATA | CKM_AES_CBC_ENCRYPT_DATA => self.check_encrypt_data_derivation(kind),
            CKM_TLS12_KEY_AND_MAC_DERIVE | CKM_TLS12_KEY_SAFE_DERIVE => self.check_key_block(kind),
            CKM_TLS_KDF | CKM_TLS12_KDF => self.check_exporter(kind),
            CKM_TLS12_MASTER_KEY_DERIVE
            | CKM_TLS12_MASTER_KEY_DERIVE_DH
            | CKM_TLS12_EXTENDED_MASTER_KEY_DERIVE
            | CKM_TLS12_EXTENDED_MASTER_KEY_DERIVE_DH => self.check_master_secret_derivation(kind),
            CKM_IKE2_PRF_PLUS_DERIVE..=CKM_IKE1_EXTENDED_DERIVE => self.check_ike_derivation(kind),
            other => panic!("no derivation check exists for mechanism {other:#x}"),
        }
    }

    fn check_ecdh(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session) = (&self.at.module, self.session);
        self.check_ecdh_with_pairs(kind, self.ec, module.generate_ec_pair(session, P256));
        self.check_ecdh_with_pairs(
            kind,
            module.generate_x25519_pair(session),
            module.generate_x25519_pair(session),
        );
        self.check_ecdh_with_pairs(
            kind,
            module.generate_ec_pair(session, BP384),
            module.generate_ec_pair(session, BP384),
        );
        let x448 = || {
            let public = [bytes(CKA_EC_PARAMS, X448)];
            module.generate_pair(session, CKM_EC_MONTGOMERY_KEY_PAIR_GEN, &public, &[]).expect("X448 pair")
        };
        self.check_ecdh_with_pairs(kind, x448(), x448());
        // RFC 7748 §6.1: with a point of small order, the shared secret is always zero.
        for small in [[0; 32], std::array::from_fn(|place| u8::from(place == 0))] {
            let with = ecdh(kind, CKD_NULL, b"", &small);
            let made =
                module.derive_secret_value(session, with, module.generate_x25519_pair(session).private, 32);
            assert_eq!(made, Err(CKR_MECHANISM_PARAM_INVALID), "{kind:#x}");
        }
    }

    fn check_ecdh_with_pairs(&self, kind: CK_MECHANISM_TYPE, own: KeyPairHandles, peer: KeyPairHandles) {
        let (module, session) = (&self.at.module, self.session);
        for kdf in ECDH_KDFS {
            let derive = |private, public, length| {
                let point = module.attribute(session, public, CKA_EC_POINT).expect("point");
                let shared: &[u8] = if kdf == CKD_NULL { b"" } else { b"info" };
                module.derive_secret_value(session, ecdh(kind, kdf, shared, &point), private, length)
            };
            let one = derive(own.private, peer.public, 32).expect("derive");
            assert_eq!(derive(peer.private, own.public, 32), Ok(one.clone()), "{kind:#x} {kdf}");
            let short = derive(own.private, peer.public, 16).expect("derive");
            assert!(if kdf == CKD_NULL { one.ends_with(&short) } else { one.starts_with(&short) });
            assert_eq!(derive(self.aes, peer.public, 32), Err(CKR_KEY_TYPE_INCONSISTENT));
        }
    }

    fn check_dh(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session) = (&self.at.module, self.session);
        let (own, peer) = (module.generate_dh_pair(session), module.generate_dh_pair(session));
        let with = |value: &[u8]| CK_MECHANISM {
            mechanism: kind,
            pParameter: value.to_vec().leak().as_mut_ptr().cast(),
            ulParameterLen: value.len() as CK_ULONG,
        };
        let value =
            |pair: KeyPairHandles| module.attribute(session, pair.public, CKA_VALUE).expect("a public value");
        let derive = |with, key, length| module.derive_secret_value(session, with, key, length);
        let one = derive(with(&value(peer)), own.private, 256).expect("derive");
        assert_eq!(derive(with(&value(own)), peer.private, 256), Ok(one.clone()));
        assert_eq!(derive(with(&value(own)), peer.private, 32), Ok(one[224..].to_vec()));
        for bad in [&[1][..], &[0; 256], &[0xff; 256], &[0xff; 5000]] {
            assert_eq!(derive(with(bad), own.private, 32), Err(CKR_MECHANISM_PARAM_INVALID));
        }
        assert_eq!(derive(with(&value(peer)), self.ec.private, 32), Err(CKR_KEY_TYPE_INCONSISTENT));
        for [private, public, secret] in vectors::ffdhe2048_agreements() {
            let key = [
                number(CKA_CLASS, CKO_PRIVATE_KEY),
                number(CKA_KEY_TYPE, CKK_DH),
                bytes(CKA_PRIME, &vectors::ffdhe2048()),
                bytes(CKA_BASE, &[2]),
                bytes(CKA_VALUE, &private),
            ];
            let key = module.create(session, &key).expect("a private key");
            assert_eq!(derive(with(&public), key, 256), Ok(secret));
        }
    }

    /// Checks that the public key derived from a private key equals the pair's public key.
    fn check_public_key_derivation(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session) = (&self.at.module, self.session);
        let ml_kem = module.pair_with_parameter_set(session, CKM_ML_KEM_KEY_PAIR_GEN, CKP_ML_KEM_512);
        let x25519 = module.generate_x25519_pair(session);
        let pairs = [
            self.rsa,
            self.ec,
            self.ed,
            x25519,
            module.generate_dh_pair(session),
            self.ml_dsa,
            self.slh_dsa,
            ml_kem,
        ];
        for pair in pairs {
            let made = module.derive(session, mechanism(kind), pair.private, &[]).expect("a public key");
            for same in [CKA_CLASS, CKA_KEY_TYPE, CKA_PUBLIC_KEY_INFO, CKA_KEY_GEN_MECHANISM] {
                let of = |key| module.attribute(session, key, same).expect("an attribute");
                assert_eq!(of(made), of(pair.public), "{same:#x}");
            }
            assert_eq!(module.attribute(session, made, CKA_LOCAL), Ok(vec![CK_FALSE]));
            assert_eq!(module.attribute(session, made, CKA_TOKEN), Ok(vec![CK_FALSE]));
            let refused = module.derive(session, mechanism(kind), pair.public, &[]);
            assert_eq!(refused, Err(CKR_KEY_TYPE_INCONSISTENT));
        }
        let made =
            |attributes: &[Attribute]| module.derive(session, mechanism(kind), self.ec.private, attributes);
        let named = made(&[bytes(CKA_LABEL, b"half"), no(CKA_VERIFY)]).expect("a public key");
        assert_eq!(module.attribute(session, named, CKA_LABEL), Ok(b"half".to_vec()));
        assert_eq!(module.attribute(session, named, CKA_VERIFY), Ok(vec![CK_FALSE]));
        let point = module.attribute(session, x25519.public, CKA_EC_POINT).expect("another point");
        assert_eq!(made(&[bytes(CKA_EC_POINT, &point)]), Err(CKR_TEMPLATE_INCONSISTENT));
        assert_eq!(made(&[number(CKA_CLASS, CKO_SECRET_KEY)]), Err(CKR_TEMPLATE_INCONSISTENT));
        let secret = module.derive(session, mechanism(kind), self.aes, &[]);
        assert_eq!(secret, Err(CKR_KEY_TYPE_INCONSISTENT));
        let ignored = module.derive(session, with_invalid_parameter(kind), self.ec.private, &[]);
        assert!(ignored.is_ok(), "the parameter should be ignored");
    }

    fn check_kdf(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session, base) = (&self.at.module, self.session, self.secret);
        let derive = |with, base, length| module.derive_secret_value(session, with, base, length);
        let one = derive(mechanism(kind), base, 40).unwrap_or_else(|e| panic!("{kind:#x}: {e:#x}"));
        assert_eq!(derive(mechanism(kind), base, 40), Ok(one.clone()), "{kind:#x}");
        assert_ne!(derive(kdf(kind, b"other"), base, 40), Ok(one.clone()), "{kind:#x}");
        let another = module.generate_generic_secret(session);
        assert_ne!(derive(mechanism(kind), another, 40), Ok(one), "{kind:#x}");
        let aes = [number(CKA_KEY_TYPE, CKK_AES), number(CKA_VALUE_LEN, 32), yes(CKA_ENCRYPT)];
        let key = module.derive(session, mechanism(kind), base, &aes).expect("an AES key");
        assert_eq!(module.attribute(session, key, CKA_VALUE), Err(CKR_ATTRIBUTE_SENSITIVE), "{kind:#x}");
        assert_eq!(module.attribute(session, key, CKA_LOCAL), Ok(vec![CK_FALSE]), "{kind:#x}");
        let no_length = module.derive(session, mechanism(kind), base, &[]);
        assert_eq!(no_length, Err(CKR_TEMPLATE_INCOMPLETE), "{kind:#x}");
        let sixteen = [number(CKA_KEY_TYPE, CKK_AES), number(CKA_VALUE_LEN, 17)];
        let odd = module.derive(session, mechanism(kind), base, &sixteen);
        assert_eq!(odd, Err(CKR_ATTRIBUTE_VALUE_INVALID), "{kind:#x}");
        self.check_derivation_rejections(kind);
    }

    /// Checks concatenation, XOR and extraction: the derived key has the value that the standard specifies, and is no
    /// less protected than its inputs.
    fn check_key_combination(&self, kind: CK_MECHANISM_TYPE, with: CK_MECHANISM) {
        let (module, session) = (&self.at.module, self.session);
        let value: Vec<u8> = (0..32u8).map(|n| n.wrapping_mul(37) + 1).collect();
        let base = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_GENERIC_SECRET)];
        let open = [no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE), yes(CKA_DERIVE), bytes(CKA_VALUE, &value)];
        let base = module.create(session, &[&base[..], &open].concat()).expect("a base key");
        let whole = match kind {
            CKM_CONCATENATE_BASE_AND_DATA => [&value[..], b"some data"].concat(),
            CKM_CONCATENATE_DATA_AND_BASE => [b"some data", &value[..]].concat(),
            CKM_XOR_BASE_AND_DATA => value.iter().zip(b"some data").map(|(key, data)| key ^ data).collect(),
            CKM_EXTRACT_KEY_FROM_KEY => {
                (0..32).map(|n| value[(n + 1) % 32] << 1 | value[(n + 2) % 32] >> 7).collect()
            }
            _ => value.clone(),
        };
        let with = if kind == CKM_CONCATENATE_BASE_AND_KEY { params::with(kind, base) } else { with };
        let whole = if kind == CKM_CONCATENATE_BASE_AND_KEY { whole.repeat(2) } else { whole };
        for length in [whole.len(), 7] {
            let made = module.derive_secret_value(session, with, base, length as CK_ULONG);
            assert_eq!(made, Ok(whole[..length].to_vec()), "{kind:#x}");
        }
        let too_long = module.derive_secret_value(session, with, base, whole.len() as CK_ULONG + 1);
        assert_eq!(too_long, Err(CKR_KEY_SIZE_RANGE), "{kind:#x}");
        let hidden = module.derive_secret_value(session, with, self.secret, 7);
        assert_eq!(hidden, Err(CKR_TEMPLATE_INCONSISTENT), "{kind:#x}");
        let made = module.derive(session, with, self.secret, &[number(CKA_VALUE_LEN, 7)]).expect("a key");
        assert_eq!(module.attribute(session, made, CKA_VALUE), Err(CKR_ATTRIBUTE_SENSITIVE), "{kind:#x}");
        let with_wrong =
            module.derive(session, with_invalid_parameter(kind), base, &[number(CKA_VALUE_LEN, 7)]).err();
        let refused = (!ignores_parameter(kind)).then_some(CKR_MECHANISM_PARAM_INVALID);
        assert_eq!(with_wrong, refused, "{kind:#x}");
    }

    /// Checks derivation by hashing the base key, with the full digest and a truncated one.
    fn check_hash_derivation(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session, base) = (&self.at.module, self.session, self.secret);
        let derive = |base, length| module.derive_secret_value(session, mechanism(kind), base, length);
        let one = derive(base, 20).unwrap_or_else(|e| panic!("{kind:#x}: {e:#x}"));
        assert_eq!(derive(base, 14), Ok(one[..14].to_vec()), "{kind:#x}");
        assert_ne!(derive(module.generate_generic_secret(session), 20), Ok(one), "{kind:#x}");
        // SHAKE has no maximum output length.
        let endless = matches!(kind, CKM_SHAKE_128_KEY_DERIVATION | CKM_SHAKE_256_KEY_DERIVATION);
        let long = derive(base, 65);
        assert!(if endless { long.is_ok() } else { long == Err(CKR_KEY_SIZE_RANGE) }, "{kind:#x}");
        let whole = module.derive(session, mechanism(kind), base, &[]).expect("a key as long as the digest");
        assert_eq!(module.attribute(session, whole, CKA_VALUE), Err(CKR_ATTRIBUTE_SENSITIVE), "{kind:#x}");
        self.check_derivation_rejections(kind);
    }

    fn check_encrypt_data_derivation(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session) = (&self.at.module, self.session);
        let cipher = if kind == CKM_AES_ECB_ENCRYPT_DATA { CKM_AES_ECB } else { CKM_AES_CBC };
        let base = module.aes_with_usages(session, &[CKA_ENCRYPT, CKA_DERIVE]);
        let sealed = self.run_single_part("encrypt", mechanism(cipher), base, &[5; 64]);
        for length in [14, 32, 64] {
            let made = module.derive_secret_value(session, mechanism(kind), base, length);
            assert_eq!(made, Ok(sealed[..length as usize].to_vec()), "{kind:#x}");
        }
        let made = module.derive_secret_value(session, mechanism(kind), base, 65);
        assert_eq!(made, Err(CKR_DATA_LEN_RANGE), "{kind:#x}");
        let length = [number(CKA_VALUE_LEN, 16)];
        let refused = module.derive(session, with_invalid_parameter(kind), base, &length);
        assert_eq!(refused, Err(CKR_MECHANISM_PARAM_INVALID), "{kind:#x}");
        let refused = module.derive(session, mechanism(kind), self.secret, &length);
        assert_eq!(refused, Err(CKR_KEY_TYPE_INCONSISTENT), "{kind:#x}");
    }

    fn check_hkdf_data(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session, base) = (&self.at.module, self.session, self.secret);
        let length = [number(CKA_VALUE_LEN, 40)];
        let data = module.derive(session, mechanism(kind), base, &length).expect("data");
        let key = module.derive_secret_value(session, mechanism(CKM_HKDF_DERIVE), base, 40);
        assert_eq!(module.attribute(session, data, CKA_VALUE), key);
        assert_eq!(module.attribute(session, data, CKA_CLASS), Ok(CKO_DATA.to_ne_bytes().to_vec()));
        self.check_derivation_rejections(kind);
    }

    pub fn check_derivation_rejections(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session) = (&self.at.module, self.session);
        let length = [number(CKA_VALUE_LEN, 16)];
        let derive = |with, base| module.derive(session, with, base, &length);
        let refused = (!ignores_parameter(kind)).then_some(CKR_MECHANISM_PARAM_INVALID);
        assert_eq!(derive(with_invalid_parameter(kind), self.secret).err(), refused, "{kind:#x}");
        assert_eq!(derive(mechanism(kind), 0xffff), Err(CKR_KEY_HANDLE_INVALID), "{kind:#x}");
        assert_eq!(derive(mechanism(kind), self.ec.private), Err(CKR_KEY_TYPE_INCONSISTENT), "{kind:#x}");
        let idle = module.generate(session, CKM_GENERIC_SECRET_KEY_GEN, &length).expect("a key");
        assert_eq!(derive(mechanism(kind), idle), Err(CKR_KEY_FUNCTION_NOT_PERMITTED), "{kind:#x}");
    }

    /// Checks CKM_PKCS5_PBKD2: the same password gives the same key, which is never marked local, always sensitive or
    /// never extractable.
    pub fn check_pbkdf2(&self) {
        let (module, session, kind) = (&self.at.module, self.session, CKM_PKCS5_PBKD2);
        let make = |with, key_type, length| {
            let attributes = [number(CKA_KEY_TYPE, key_type), number(CKA_VALUE_LEN, length)];
            module.generate_with(session, with, &attributes)
        };
        let check_value = |key| module.attribute(session, key, CKA_CHECK_VALUE).expect("check value");
        let key = make(mechanism(kind), CKK_AES, 32).expect("an AES key");
        let again = make(mechanism(kind), CKK_AES, 32).expect("a key from the same password");
        let other = make(kdf(kind, b"another password"), CKK_AES, 32).expect("another");
        assert_eq!(check_value(key), check_value(again));
        assert_ne!(check_value(key), check_value(other));
        for never in [CKA_LOCAL, CKA_ALWAYS_SENSITIVE, CKA_NEVER_EXTRACTABLE] {
            assert_eq!(module.attribute(session, key, never), Ok(vec![CK_FALSE]), "{never:#x}");
        }
        assert_eq!(make(mechanism(kind), CKK_AES, 17), Err(CKR_KEY_SIZE_RANGE));
        assert_eq!(make(mechanism(kind), CKK_GENERIC_SECRET, 0), Err(CKR_KEY_SIZE_RANGE));
        assert_eq!(make(mechanism(kind), CKK_RSA, 32), Err(CKR_ATTRIBUTE_VALUE_INVALID));
        assert_eq!(make(with_invalid_parameter(kind), CKK_AES, 32), Err(CKR_MECHANISM_PARAM_INVALID));
        let bare = [number(CKA_VALUE_LEN, 32)];
        assert_eq!(module.generate_with(session, mechanism(kind), &bare), Err(CKR_TEMPLATE_INCOMPLETE));
    }
}
