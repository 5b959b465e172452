//! Tests of ECDH AES key wrap: the format of the wrapped key, and invalid input. Round trips are tested in `matrix`.

use super::*;
use strongroom_crypto::der::{self, OCTET_STRING};
use strongroom_crypto::derive::{self, AgreementKdf};
use strongroom_crypto::{Curve, Hash, Montgomery};

fn build_ecdh_aes_params(key_bits: usize, kdf: Option<Hash>) -> Params {
    Params::EcdhAes {
        key_bits,
        kdf: kdf.map(AgreementKdf::X963),
        shared: if kdf.is_some() { b"info".to_vec() } else { vec![] },
    }
}

/// Unwraps a key without the mechanism under test: performs ECDH with the ephemeral point, derives the AES key, and
/// unwraps with it.
fn unwrap_manually(private: &Arc<Key>, point: &[u8], wrapped: &[u8]) -> Secret {
    let ecdh = Params::Ecdh { kdf: None, shared: vec![], public: point.to_vec() };
    let secret = derive_bytes(find(CKM_ECDH1_DERIVE).unwrap(), private, &ecdh, None).unwrap();
    strongroom_crypto::aes::key_wrap::unwrap(&derive::x963(Hash::Sha256, &secret, b"info", 16), true, wrapped)
        .unwrap()
}

#[test]
fn ephemeral_point_precedes_the_wrapped_key() {
    let wrap = |id, key: &Arc<Key>| {
        find(id).unwrap().wrap.unwrap()(key, build_ecdh_aes_params(128, Some(Hash::Sha256)), b"a key")
            .unwrap()
    };
    let (public, private) = generate_ec_pair(Curve::P384);
    let wrapped = wrap(CKM_ECDH_AES_KEY_WRAP, &public);
    assert_eq!(unwrap_manually(&private, &wrapped[..97], &wrapped[97..])[..], *b"a key");
    let wrapped = wrap(CKM_ECDH_COF_AES_KEY_WRAP, &public);
    assert_eq!(wrapped[..2], [OCTET_STRING, 97]);
    assert_eq!(unwrap_manually(&private, &wrapped[2..99], &wrapped[99..])[..], *b"a key");
    let (public, private) = generate_montgomery_pair(Montgomery::X448);
    for id in [CKM_ECDH_AES_KEY_WRAP, CKM_ECDH_X_AES_KEY_WRAP] {
        let wrapped = wrap(id, &public);
        assert_eq!(unwrap_manually(&private, &wrapped[..56], &wrapped[56..])[..], *b"a key");
    }
}

#[test]
fn null_kdf_uses_the_shared_secret_as_aes_key() {
    let row = find(CKM_ECDH_AES_KEY_WRAP).unwrap();
    let (wrap, unwrap) = (row.wrap.unwrap(), row.unwrap.unwrap());
    let (public, private) = generate_ec_pair(Curve::P256);
    let wrapped = wrap(&public, build_ecdh_aes_params(256, None), b"a key").unwrap();
    assert_eq!(unwrap(&private, build_ecdh_aes_params(256, None), &wrapped).unwrap()[..], *b"a key");
    let (longer, _) = generate_ec_pair(Curve::P384);
    for (key, with) in [
        (&public, build_ecdh_aes_params(128, None)),
        (&longer, build_ecdh_aes_params(256, None)),
        (&public, build_ecdh_aes_params(512, None)),
    ] {
        assert_eq!(wrap(key, with, b"a key").err(), Some(Error::MechanismParamInvalid));
    }
}

#[test]
fn all_decryption_failures_return_the_same_error() {
    let row = find(CKM_ECDH_COF_AES_KEY_WRAP).unwrap();
    let (public, private) = generate_ec_pair(Curve::P256);
    let with = || build_ecdh_aes_params(256, Some(Hash::Sha256));
    let wrapped = row.wrap.unwrap()(&public, with(), &[7; 32]).unwrap();
    let unwrap = |wrapped: &[u8]| row.unwrap.unwrap()(&private, with(), wrapped).err();
    // Three corruptions must give the same error: a point off the curve, a different valid point, and a modified
    // wrapped key.
    let mut other = wrapped.to_vec();
    other.splice(
        ..67,
        der::element(OCTET_STRING, &[&generate_ec_pair(Curve::P256).0.object().bytes(CKA_EC_POINT)[2..]]),
    );
    assert_eq!(unwrap(&other), Some(Error::EncryptedDataInvalid));
    for position in [0, 2, 40, 66, 67, wrapped.len() - 1] {
        let mut changed = wrapped.to_vec();
        changed[position] ^= 1;
        assert_eq!(unwrap(&changed), Some(Error::EncryptedDataInvalid), "{position}");
    }
    assert_eq!(unwrap(&wrapped[..wrapped.len() - 1]), Some(Error::EncryptedDataLenRange));
    assert_eq!(unwrap(&wrapped[..67]), Some(Error::EncryptedDataLenRange));
    assert_eq!(unwrap(&[]), Some(Error::EncryptedDataInvalid));
    let wrong_half = row.wrap.unwrap()(&private, with(), &[7; 32]);
    assert_eq!(wrong_half.err(), Some(Error::KeyTypeInconsistent));
    assert_eq!(row.unwrap.unwrap()(&public, with(), &wrapped).err(), Some(Error::KeyTypeInconsistent));
}
