//! Tests of SLH-DSA: contexts, hedging, pre-hashed input, and import validation. In pkcs11-tests, `slh_dsa.rs` covers
//! all parameter sets and `vectors/` the vectors.

use super::*;
use strongroom_crypto::Hash;

/// Imports a key with the same validation as C_CreateObject.
fn import_slh_dsa_key(class: u64, set: u64, parts: &[(u64, &[u8])]) -> Result<Arc<Key>> {
    let mut object = object(class, CKK_SLH_DSA, parts);
    object.set(CKA_PARAMETER_SET, Value::Ulong(set));
    let material = validate_import(&object)?;
    Ok(key_with_material(object, material))
}

/// Generates a key pair with this parameter set.
pub(super) fn generate_slh_dsa_pair(set: u64) -> (Arc<Key>, Arc<Key>) {
    let mut template = object(CKO_PUBLIC_KEY, CKK_SLH_DSA, &[]);
    template.set(CKA_PARAMETER_SET, Value::Ulong(set));
    generate_pair(CKM_SLH_DSA_KEY_PAIR_GEN, template).unwrap()
}

fn context(context: &[u8], deterministic: bool, hash: Option<Hash>) -> Params {
    Params::SignContext { deterministic, context: context.to_vec(), hash }
}

#[test]
fn context_is_bound_and_hedging_is_selectable() {
    let (public, private) = generate_slh_dsa_pair(CKP_SLH_DSA_SHA2_128F);
    let signed =
        |deterministic| sign(CKM_SLH_DSA, &private, context(b"a", deterministic, None), b"message").unwrap();
    assert_ne!(signed(false), signed(false));
    assert_eq!(signed(true), signed(true));
    let signature = signed(false);
    let check = |signing_params: Params| verify(CKM_SLH_DSA, &public, signing_params, b"message", &signature);
    assert_eq!(check(context(b"a", true, None)), Ok(()));
    assert_eq!(check(context(b"b", false, None)), Err(Error::SignatureInvalid));
    assert_eq!(check(Params::None), Err(Error::SignatureInvalid));
    let short = verify(CKM_SLH_DSA, &public, context(b"a", true, None), b"message", &signature[1..]);
    assert_eq!(short, Err(Error::SignatureLenRange));
    for id in [CKM_SLH_DSA, CKM_HASH_SLH_DSA_SHA256] {
        let long = sign(id, &private, context(&[1; 256], false, None), b"");
        assert_eq!(long.err(), Some(Error::MechanismParamInvalid));
    }
}

#[test]
fn prehashed_input_gives_the_same_signature() {
    let (public, private) = generate_slh_dsa_pair(CKP_SLH_DSA_SHA2_128F);
    for (id, hash) in [(CKM_HASH_SLH_DSA_SHA256, Hash::Sha256), (CKM_HASH_SLH_DSA_SHA3_512, Hash::Sha3_512)] {
        let whole = sign(id, &private, context(b"c", true, None), b"message").unwrap();
        let (signing_params, digest) = (|| context(b"c", true, Some(hash)), hash.digest(b"message"));
        assert_eq!(sign(CKM_HASH_SLH_DSA, &private, signing_params(), &digest).unwrap(), whole);
        assert_eq!(verify(CKM_HASH_SLH_DSA, &public, signing_params(), &digest, &whole), Ok(()));
        let short = sign(CKM_HASH_SLH_DSA, &private, signing_params(), &digest[1..]);
        assert_eq!(short.err(), Some(Error::DataLenRange));
        // A pre-hash signature must not verify as a pure signature of the same message.
        let pure = verify(CKM_SLH_DSA, &public, context(b"c", true, None), b"message", &whole);
        assert_eq!(pure, Err(Error::SignatureInvalid));
    }
}

#[test]
fn invalid_imported_keys_are_rejected() {
    let bad = Some(Error::AttributeValueInvalid);
    let (public, private) = generate_slh_dsa_pair(CKP_SLH_DSA_SHA2_128F);
    let private_key = |set, value: &[u8]| import_slh_dsa_key(CKO_PRIVATE_KEY, set, &[(CKA_VALUE, value)]);
    let (set, value) = (CKP_SLH_DSA_SHA2_128F, private.value());
    let again = private_key(set, value).unwrap();
    assert_eq!(again.object().get(CKA_PUBLIC_KEY_INFO), public.object().get(CKA_PUBLIC_KEY_INFO));
    assert_eq!(import_slh_dsa_key(CKO_PRIVATE_KEY, set, &[]).err(), Some(Error::TemplateIncomplete));
    // Corrupt SK.seed, PK.seed and the root in turn: the two seeds determine the root. SK.prf is skipped, because any
    // value is valid.
    for at in [0, 32, 63] {
        let mut wrong = value.to_vec();
        wrong[at] ^= 1;
        assert_eq!(private_key(set, &wrong).err(), bad, "{at}");
    }
    assert_eq!(private_key(set, &value[1..]).err(), bad);
    assert_eq!(private_key(CKP_SLH_DSA_SHA2_192F, value).err(), bad);
    assert_eq!(private_key(CKP_SLH_DSA_SHAKE_128F, value).err(), bad, "the root of another hash");
    assert_eq!(import_slh_dsa_key(CKO_PUBLIC_KEY, set, &[(CKA_VALUE, &public.value()[1..])]).err(), bad);
    for unknown in [0, 13, u64::MAX] {
        let key = import_slh_dsa_key(CKO_PUBLIC_KEY, unknown, &[(CKA_VALUE, public.value())]);
        assert_eq!(key.err(), Some(Error::ParameterSetNotSupported));
    }
}
