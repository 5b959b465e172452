//! Valid sample parameters for every mechanism, used by this crate's tests and by the tests of the key management
//! rules.

use super::params::{BytesOrKey, Ike, Kdf, KdfField, Prf, TlsKeys, TlsSecretParams};
use super::{Key, Mechanism, ParamShape, Params};
use crate::config::{AllowSwitch, AllowedSwitches};
use crate::flows::Derivation;
use cryptoki_sys::CKM_AES_GMAC;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::derive::AgreementKdf;
use strongroom_crypto::{Hash, Secret};

/// Returns valid parameters for the mechanism `row`, for an input of `length` bytes.
pub fn sample_params_for(row: &Mechanism, length: usize) -> Params {
    match row.params {
        // GMAC passes its input as the additional authenticated data, so the parameter must not contain any.
        ParamShape::Gcm if row.id == CKM_AES_GMAC => gcm(&[3; 12], b"", 120),
        ParamShape::Gcm if row.name == "CKM_CLOUDHSM_AES_GCM" => gcm(&[], b"seen", 120),
        ParamShape::None | ParamShape::OptionalIv(_) | ParamShape::Eddsa => Params::None,
        ParamShape::Iv(length) => Params::Iv((1..=u8::MAX).cycle().take(length).collect()),
        // For SHA-512/t, the parameter is the output length t, in bits.
        ParamShape::MacLength if row.name.starts_with("CKM_SHA512_T") => Params::MacLength(200),
        ParamShape::MacLength => Params::MacLength(7),
        ParamShape::CbcData => Params::CbcData { iv: [7; 16], data: vec![3; 48] },
        ParamShape::ChaCha20 => Params::ChaCha20 { block: 1, nonce: vec![3; 12] },
        ParamShape::TlsKeys | ParamShape::TlsSafeKeys => {
            Params::TlsKeys(TlsKeys { hash: Hash::Sha256, seed: vec![3; 77], mac: 20, key: 16, iv: 16 })
        }
        ParamShape::TlsMac => Params::TlsMac { hash: Hash::Sha256, length: 12, server: true },
        ParamShape::TlsMaster
        | ParamShape::TlsMasterDh
        | ParamShape::TlsExtendedMaster
        | ParamShape::TlsExtendedMasterDh
        | ParamShape::TlsKdf => Params::TlsSecret(TlsSecretParams {
            hash: Hash::Sha256,
            seed: vec![3; 77],
            master: row.params != ParamShape::TlsKdf,
        }),
        ParamShape::IkePrf | ParamShape::Ike1Prf | ParamShape::Ike1Extended | ParamShape::Ike2PrfPlus => {
            Params::Ike(Ike {
                prf: Prf::Hmac(Hash::Sha256),
                keys: vec![],
                data: b"data".to_vec(),
                data_as_key: false,
                default_template: Vec::new(),
            })
        }
        ParamShape::KeyHandle | ParamShape::StringData => Params::Other(BytesOrKey::Bytes(b"data".to_vec())),
        ParamShape::BitPosition => Params::BitPosition(9),
        ParamShape::Pss => {
            // CKM_SHA256_RSA_PKCS_PSS takes only SHA-256, and so on; CKM_RSA_PKCS_PSS takes any hash.
            let matches_name = |hash: &Hash| {
                let named = format!("{hash:?}").to_uppercase();
                row.name.starts_with(&format!("CKM_{named}_RSA"))
            };
            let hash = Hash::ALL.into_iter().find(matches_name).unwrap_or(Hash::Sha256);
            Params::Pss { hash, mgf: Hash::Sha1, salt_length: 11 }
        }
        ParamShape::Oaep => Params::Oaep { hash: Hash::Sha256, mgf: Hash::Sha1, label: b"label".to_vec() },
        ParamShape::RsaAes => {
            let label = b"label".to_vec();
            Params::RsaAes { key_bits: 192, hash: Hash::Sha256, mgf: Hash::Sha1, label }
        }
        ParamShape::Ctr => Params::Ctr { counter_bits: 32, block: [7; 16] },
        ParamShape::Gcm => gcm(&[3; 12], b"seen", 120),
        ParamShape::Ccm => {
            let (nonce, aad) = (vec![3; 13], b"seen".to_vec());
            Params::Ccm { data_length: length, nonce, aad, tag_length: 10 }
        }
        ParamShape::ChaCha20Poly1305 => Params::ChaCha20Poly1305 { nonce: [3; 12], aad: b"seen".to_vec() },
        ParamShape::SignContext if row.name == "CKM_STRONGROOM_ML_DSA_MU" => {
            Params::SignContext { deterministic: true, context: vec![], hash: None }
        }
        ParamShape::SignContext | ParamShape::HashSignContext => {
            let hash = (row.params == ParamShape::HashSignContext).then_some(Hash::Sha256);
            Params::SignContext { deterministic: true, context: b"context".to_vec(), hash }
        }
        ParamShape::Ecdh => Params::Ecdh { kdf: None, shared: vec![], public: vec![] },
        ParamShape::EcdhAes => Params::EcdhAes {
            key_bits: 256,
            kdf: Some(AgreementKdf::X963(Hash::Sha384)),
            shared: b"info".to_vec(),
        },
        ParamShape::PublicValue => Params::Other(BytesOrKey::Bytes(vec![])),
        ParamShape::Hkdf => {
            let (hash, info) = (Hash::Sha256, b"info".to_vec());
            Params::Hkdf { extract: true, expand: true, hash, salt: None, info }
        }
        ParamShape::Kdf | ParamShape::FeedbackKdf | ParamShape::CloudHsmKdf => Params::Kdf(Kdf {
            prf: Prf::Hmac(Hash::Sha256),
            fields: vec![KdfField::Iteration(None)],
            initial: vec![],
            additional_keys: vec![],
            lengths: vec![],
        }),
        ParamShape::Pbkdf2 => Params::Pbkdf2 {
            hash: Hash::Sha256,
            password: Secret::from(&b"password"[..]),
            salt: b"salt".to_vec(),
            iterations: 2,
        },
    }
}

/// Runs a derivation with all switches on. Returns `length` derived bytes or all, followed by the public output.
pub fn derive_bytes(
    mechanism: &Mechanism,
    base: &Key,
    params: &Params,
    length: Option<usize>,
) -> Result<Secret> {
    let allowed =
        AllowSwitch::ALL.iter().fold(AllowedSwitches::default(), |all, switch| all.with_switch(*switch));
    let call = Derivation { mechanism, base, inputs: &[], params, length, allowed };
    let derived = mechanism.derive.ok_or(Error::MechanismInvalid)?(&call)?;
    Ok([&derived.bytes_for_test(length)?[..], &derived.into_public_output()].concat().into())
}

pub fn gcm(iv: &[u8], aad: &[u8], tag_bits: usize) -> Params {
    Params::Gcm { iv: iv.into(), aad: aad.to_vec(), tag_bits }
}
