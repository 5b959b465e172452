//! SLH-DSA and HashSLH-DSA signatures (PKCS#11 3.2 §6.69, FIPS 205). The input is a message, a digest computed by the
//! caller, or a message that the token hashes first. Signatures may have a context string, and are hedged unless the
//! caller requests deterministic signing.

use super::ml_dsa::{required_prehash, signing_options};
use super::operation::{BufferedTransform, BufferedVerifier};
use super::{Key, KeyMaterial, Mechanism, ParamShape, Params, Transform, Verifier, row, seeded};
use crate::object::Object;
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Hash;
use strongroom_crypto::prehash::{PreHash, PreHasher};
use strongroom_crypto::resumable::Resumable;
use strongroom_crypto::slh_dsa::{self, PrivateKey, PublicKey, Set};

const KEY_TYPES: &[u64] = &[CKK_SLH_DSA];
/// The minimum and maximum SLH-DSA key size. PKCS#11 measures it as the length of the public key in bytes.
const KEY_SIZE_RANGE: (u64, u64) = (32, 64);

/// Returns the object's parameter set. Fails with `TemplateIncomplete` if it has none, and with
/// `ParameterSetNotSupported` if the set is unknown.
pub(crate) fn parameter_set(object: &Object) -> Result<Set> {
    let wanted = object.number(CKA_PARAMETER_SET).ok_or(Error::TemplateIncomplete)?;
    Set::ALL
        .into_iter()
        .find(|set| parameter_set_constant(*set) == wanted)
        .ok_or(Error::ParameterSetNotSupported)
}

/// Returns the CKA_PARAMETER_SET value of a parameter set.
pub fn parameter_set_constant(set: Set) -> u64 {
    match set {
        Set::Sha2_128s => CKP_SLH_DSA_SHA2_128S,
        Set::Sha2_128f => CKP_SLH_DSA_SHA2_128F,
        Set::Sha2_192s => CKP_SLH_DSA_SHA2_192S,
        Set::Sha2_192f => CKP_SLH_DSA_SHA2_192F,
        Set::Sha2_256s => CKP_SLH_DSA_SHA2_256S,
        Set::Sha2_256f => CKP_SLH_DSA_SHA2_256F,
        Set::Shake128s => CKP_SLH_DSA_SHAKE_128S,
        Set::Shake128f => CKP_SLH_DSA_SHAKE_128F,
        Set::Shake192s => CKP_SLH_DSA_SHAKE_192S,
        Set::Shake192f => CKP_SLH_DSA_SHAKE_192F,
        Set::Shake256s => CKP_SLH_DSA_SHAKE_256S,
        Set::Shake256f => CKP_SLH_DSA_SHAKE_256F,
    }
}

/// The attributes of a private key.
pub(super) fn build_private_key_attributes(key: PrivateKey) -> KeyMaterial {
    let (set, public) = (key.set(), key.public().to_vec());
    seeded::build_private_key_attributes(
        (parameter_set_constant(set), &set.oid_der()),
        key.into_bytes(),
        &public,
        None,
    )
}

/// Validates an imported key, and returns the attributes that are computed from it.
pub(super) fn validate_import(object: &Object) -> Result<KeyMaterial> {
    let (set, value) = (parameter_set(object)?, object.bytes(CKA_VALUE));
    if object.class() == CKO_PUBLIC_KEY {
        PublicKey::new(set, value)?;
        return Ok(seeded::build_public_key_attributes(&set.oid_der(), value.to_vec()));
    }
    if value.is_empty() {
        return Err(Error::TemplateIncomplete);
    }
    PrivateKey::new(set, value).map(build_private_key_attributes)
}

fn generate_pair(_: Params, public: &Object, _: &Object) -> Result<(KeyMaterial, KeyMaterial)> {
    let key = PrivateKey::generate(parameter_set(public)?)?;
    let public_material = seeded::build_public_key_attributes(&key.set().oid_der(), key.public().to_vec());
    Ok((public_material, build_private_key_attributes(key)))
}

/// Starts an SLH-DSA signature over `prefix` (the encoded context string) followed by the input. If the input must be a
/// digest, `digest` is its required length.
fn sign_with_prefix(
    key: Arc<Key>,
    prefix: Vec<u8>,
    deterministic: bool,
    digest: Option<usize>,
) -> Result<Box<dyn Transform>> {
    let length = key.slh_dsa_private()?.set().signature_length();
    let sign_input = move |data: &[u8], out: &mut [u8]| {
        check_digest_length(data, digest)?;
        key.slh_dsa_private()?.sign((&prefix, data), deterministic, &mut out[..length])?;
        Ok(length)
    };
    Ok(Box::new(BufferedTransform::new(move |_| length, sign_input)))
}

fn verify_with_prefix(key: Arc<Key>, prefix: Vec<u8>, digest: Option<usize>) -> Result<Box<dyn Verifier>> {
    key.slh_dsa_public()?;
    Ok(Box::new(BufferedVerifier::new(move |data, signature| {
        check_digest_length(data, digest)?;
        key.slh_dsa_public()?.verify((&prefix, data), signature)
    })))
}

fn check_digest_length(data: &[u8], digest: Option<usize>) -> Result<()> {
    if digest.is_none_or(|length| length == data.len()) { Ok(()) } else { Err(Error::DataLenRange) }
}

fn sign(key: Arc<Key>, params: Params) -> Result<Box<dyn Transform>> {
    let (deterministic, context, _) = signing_options(params)?;
    sign_with_prefix(key, slh_dsa::pure_prefix(&context)?, deterministic, None)
}

fn verify(key: Arc<Key>, params: Params) -> Result<Box<dyn Verifier>> {
    verify_with_prefix(key, slh_dsa::pure_prefix(&signing_options(params)?.1)?, None)
}

/// Starts signing with CKM_HASH_SLH_DSA, whose input is a digest that the caller has computed.
fn sign_digest(key: Arc<Key>, params: Params) -> Result<Box<dyn Transform>> {
    let (deterministic, context, hash) = signing_options(params)?;
    let hash = required_prehash(hash)?;
    sign_with_prefix(key, slh_dsa::prehash_prefix(&context, hash)?, deterministic, Some(hash.length()))
}

fn verify_digest(key: Arc<Key>, params: Params) -> Result<Box<dyn Verifier>> {
    let (_, context, hash) = signing_options(params)?;
    let hash = required_prehash(hash)?;
    verify_with_prefix(key, slh_dsa::prehash_prefix(&context, hash)?, Some(hash.length()))
}

/// An operation that hashes the message, and passes the digest to the signing or verification operation in `then`.
struct PreHashOperation<T> {
    hasher: Option<PreHasher>,
    then: T,
}

impl<T> PreHashOperation<T> {
    fn update(&mut self, data: &[u8]) {
        self.hasher.iter_mut().for_each(|hasher| hasher.update(data));
    }
    fn digest(&mut self) -> Result<Vec<u8>> {
        self.hasher.take().map(PreHasher::finish).ok_or(Error::GeneralError)
    }
    fn resumable_state(&mut self) -> Option<&mut dyn Resumable> {
        self.hasher.as_mut()?.resumable()
    }
}

impl Transform for PreHashOperation<Box<dyn Transform>> {
    fn update(&mut self, input: &[u8], _: &mut [u8]) -> Result<usize> {
        self.update(input);
        Ok(0)
    }
    fn finish_length(&self) -> usize {
        self.then.finish_length()
    }
    fn finish(&mut self, out: &mut [u8]) -> Result<usize> {
        let digest = self.digest()?;
        self.then.one_shot(&digest, out)
    }
    fn resumable(&mut self) -> Option<&mut dyn Resumable> {
        self.resumable_state()
    }
}

impl Verifier for PreHashOperation<Box<dyn Verifier>> {
    fn update(&mut self, data: &[u8]) -> Result<()> {
        self.update(data);
        Ok(())
    }
    fn finish(&mut self, signature: &[u8]) -> Result<()> {
        let digest = self.digest()?;
        self.then.one_shot(&digest, signature)
    }
    fn resumable(&mut self) -> Option<&mut dyn Resumable> {
        self.resumable_state()
    }
}

fn sign_hashed(key: Arc<Key>, params: Params, hash: PreHash) -> Result<Box<dyn Transform>> {
    let (deterministic, context, _) = signing_options(params)?;
    let then = sign_with_prefix(key, slh_dsa::prehash_prefix(&context, hash)?, deterministic, None)?;
    Ok(Box::new(PreHashOperation { hasher: Some(hash.start()), then }))
}

fn verify_hashed(key: Arc<Key>, params: Params, hash: PreHash) -> Result<Box<dyn Verifier>> {
    let then = verify_with_prefix(key, slh_dsa::prehash_prefix(&signing_options(params)?.1, hash)?, None)?;
    Ok(Box::new(PreHashOperation { hasher: Some(hash.start()), then }))
}

macro_rules! hashed {
    ($id:ident, $hash:expr, $approved:expr) => {
        row!($id, ParamShape::SignContext, KEY_TYPES, KEY_SIZE_RANGE, $approved,
            sign: |key, params| sign_hashed(key, params, $hash),
            verify: |key, params| verify_hashed(key, params, $hash))
    };
}

pub(crate) const MECHANISMS: &[Mechanism] = &[
    row!(CKM_SLH_DSA_KEY_PAIR_GEN, ParamShape::None, KEY_TYPES, KEY_SIZE_RANGE, true, generate_pair: generate_pair),
    row!(CKM_SLH_DSA, ParamShape::SignContext, KEY_TYPES, KEY_SIZE_RANGE, true, sign: sign, verify: verify),
    row!(CKM_HASH_SLH_DSA, ParamShape::HashSignContext, KEY_TYPES, KEY_SIZE_RANGE, false, sign: sign_digest, verify: verify_digest),
    hashed!(CKM_HASH_SLH_DSA_SHA224, PreHash::Plain(Hash::Sha224), false),
    hashed!(CKM_HASH_SLH_DSA_SHA256, PreHash::Plain(Hash::Sha256), true),
    hashed!(CKM_HASH_SLH_DSA_SHA384, PreHash::Plain(Hash::Sha384), true),
    hashed!(CKM_HASH_SLH_DSA_SHA512, PreHash::Plain(Hash::Sha512), true),
    hashed!(CKM_HASH_SLH_DSA_SHA3_224, PreHash::Plain(Hash::Sha3_224), false),
    hashed!(CKM_HASH_SLH_DSA_SHA3_256, PreHash::Plain(Hash::Sha3_256), true),
    hashed!(CKM_HASH_SLH_DSA_SHA3_384, PreHash::Plain(Hash::Sha3_384), true),
    hashed!(CKM_HASH_SLH_DSA_SHA3_512, PreHash::Plain(Hash::Sha3_512), true),
    hashed!(CKM_HASH_SLH_DSA_SHAKE128, PreHash::Shake128, true),
    hashed!(CKM_HASH_SLH_DSA_SHAKE256, PreHash::Shake256, true),
];
