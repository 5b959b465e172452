//! ML-DSA and HashML-DSA signatures (PKCS#11 3.2 §6.67, FIPS 204). The input is a message, a digest computed by the
//! caller, or a message that the token hashes first. Signatures may have a context string, and are hedged unless the
//! caller requests deterministic signing. A vendor-defined mechanism signs a message representative (μ) computed by the
//! caller, as AWS CloudHSM does (FIPS 204, Algorithm 7, step 6).

use super::operation::{BufferedTransform, BufferedVerifier};
use super::seeded;
use super::{EMPTY_MECHANISM, Key, KeyMaterial, Mechanism, ParamShape, Params, Transform, Verifier, row};
use crate::object::Object;
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Hash;
use strongroom_crypto::ml_dsa::{self, PrivateKey, PublicKey, Representative, SEED, Set};
use strongroom_crypto::prehash::{PreHash, PreHasher};
use strongroom_crypto::resumable::Resumable;

pub(super) const KEY_TYPES: &[u64] = &[CKK_ML_DSA];
/// The minimum and maximum ML-DSA key size. PKCS#11 measures it as the length of the public key in bytes.
pub(super) const KEY_SIZE_RANGE: (u64, u64) = (1312, 2592);

seeded::parameter_sets!(CKP_ML_DSA_44: MlDsa44, CKP_ML_DSA_65: MlDsa65, CKP_ML_DSA_87: MlDsa87);

pub(super) fn generate_pair(_: Params, public: &Object, _: &Object) -> Result<(KeyMaterial, KeyMaterial)> {
    seeded::generate_pair::<PrivateKey>(parameter_set(public)?, SEED)
}

/// Returns the signing options in a parameter: (deterministic, context, hash).
pub(super) fn signing_options(params: Params) -> Result<(bool, Vec<u8>, Option<Hash>)> {
    match params {
        Params::None => Ok((false, Vec::new(), None)),
        Params::SignContext { deterministic, context, hash }
            if hash.is_none_or(|hash| hash.is_sha2_or_sha3()) =>
        {
            Ok((deterministic, context, hash))
        }
        _ => Err(Error::MechanismParamInvalid),
    }
}

/// The incremental hashing of a message into ML-DSA's message representative (μ). The state is `Finished` after μ has
/// been returned.
enum MessageHashState {
    Pure(ml_dsa::MuHasher),
    Hashed(PreHash, PreHasher),
    Finished,
}

impl MessageHashState {
    fn update(&mut self, data: &[u8]) {
        match self {
            MessageHashState::Pure(message) => message.update(data),
            MessageHashState::Hashed(_, hasher) => hasher.update(data),
            MessageHashState::Finished => {}
        }
    }

    fn resumable(&mut self) -> Option<&mut dyn Resumable> {
        if let MessageHashState::Hashed(_, hasher) = self { hasher.resumable() } else { None }
    }

    /// Returns the message representative (μ). For a pre-hashed message, `of_digest` computes μ from the digest.
    fn finish(
        &mut self,
        of_digest: impl FnOnce(PreHash, &[u8]) -> Result<Representative>,
    ) -> Result<Representative> {
        match std::mem::replace(self, MessageHashState::Finished) {
            MessageHashState::Pure(message) => Ok(message.finish()),
            MessageHashState::Hashed(hash, hasher) => of_digest(hash, &hasher.finish()),
            MessageHashState::Finished => Err(Error::GeneralError),
        }
    }
}

struct SignOperation {
    key: Arc<Key>,
    message: MessageHashState,
    context: Vec<u8>,
    deterministic: bool,
    length: usize,
}

impl Transform for SignOperation {
    fn update(&mut self, input: &[u8], _: &mut [u8]) -> Result<usize> {
        self.message.update(input);
        Ok(0)
    }
    fn finish_length(&self) -> usize {
        self.length
    }
    fn finish(&mut self, out: &mut [u8]) -> Result<usize> {
        let key = self.key.ml_dsa_private()?;
        let representative =
            self.message.finish(|hash, digest| key.of_digest(&self.context, hash, digest))?;
        key.sign(&representative, self.deterministic, &mut out[..self.length])?;
        Ok(self.length)
    }
    fn resumable(&mut self) -> Option<&mut dyn Resumable> {
        self.message.resumable()
    }
}

/// Starts a signing operation. If `hash` is set, the message is pre-hashed with it (HashML-DSA).
fn sign(key: Arc<Key>, params: Params, hash: Option<PreHash>) -> Result<Box<dyn Transform>> {
    let (deterministic, context, _) = signing_options(params)?;
    let private = key.ml_dsa_private()?;
    let pure = private.message(&context)?;
    let message =
        hash.map_or(MessageHashState::Pure(pure), |hash| MessageHashState::Hashed(hash, hash.start()));
    let length = private.set().signature_length();
    Ok(Box::new(SignOperation { key, message, context, deterministic, length }))
}

struct VerifyOperation {
    key: Arc<Key>,
    message: MessageHashState,
    context: Vec<u8>,
}

impl Verifier for VerifyOperation {
    fn update(&mut self, data: &[u8]) -> Result<()> {
        self.message.update(data);
        Ok(())
    }
    fn finish(&mut self, signature: &[u8]) -> Result<()> {
        let key = self.key.ml_dsa_public()?;
        let representative =
            self.message.finish(|hash, digest| key.of_digest(&self.context, hash, digest))?;
        key.verify(&representative, signature)
    }
    fn resumable(&mut self) -> Option<&mut dyn Resumable> {
        self.message.resumable()
    }
}

fn verify(key: Arc<Key>, params: Params, hash: Option<PreHash>) -> Result<Box<dyn Verifier>> {
    let (_, context, _) = signing_options(params)?;
    let pure = key.ml_dsa_public()?.message(&context)?;
    let message =
        hash.map_or(MessageHashState::Pure(pure), |hash| MessageHashState::Hashed(hash, hash.start()));
    Ok(Box::new(VerifyOperation { key, message, context }))
}

/// Converts the hash algorithm from the mechanism parameter into a `PreHash`. Returns `MechanismParamInvalid` if `hash`
/// is `None`.
pub(super) fn required_prehash(hash: Option<Hash>) -> Result<PreHash> {
    hash.map(PreHash::Plain).ok_or(Error::MechanismParamInvalid)
}

/// Starts a signing operation whose input is precomputed: a digest, or the message representative (μ) itself. The
/// `representative` callback converts the input to μ.
fn sign_precomputed(
    key: Arc<Key>,
    deterministic: bool,
    representative: impl Fn(&PrivateKey, &[u8]) -> Result<Representative> + Send + 'static,
) -> Result<Box<dyn Transform>> {
    let length = key.ml_dsa_private()?.set().signature_length();
    let sign_input = move |data: &[u8], out: &mut [u8]| {
        let key = key.ml_dsa_private()?;
        key.sign(&representative(key, data)?, deterministic, &mut out[..length])?;
        Ok(length)
    };
    Ok(Box::new(BufferedTransform::new(move |_| length, sign_input)))
}

fn verify_precomputed(
    key: Arc<Key>,
    representative: impl Fn(&PublicKey, &[u8]) -> Result<Representative> + Send + 'static,
) -> Result<Box<dyn Verifier>> {
    key.ml_dsa_public()?;
    Ok(Box::new(BufferedVerifier::new(move |data, signature| {
        let key = key.ml_dsa_public()?;
        key.verify(&representative(key, data)?, signature)
    })))
}

fn check_digest(hash: PreHash, digest: &[u8]) -> Result<()> {
    if digest.len() == hash.length() { Ok(()) } else { Err(Error::DataLenRange) }
}

/// Starts signing with CKM_HASH_ML_DSA, whose input is a digest that the caller has computed.
fn sign_digest(key: Arc<Key>, params: Params) -> Result<Box<dyn Transform>> {
    let (deterministic, context, hash) = signing_options(params)?;
    let hash = required_prehash(hash)?;
    key.ml_dsa_private()?.message(&context)?;
    sign_precomputed(key, deterministic, move |key, digest| {
        check_digest(hash, digest)?;
        key.of_digest(&context, hash, digest)
    })
}

fn verify_digest(key: Arc<Key>, params: Params) -> Result<Box<dyn Verifier>> {
    let (_, context, hash) = signing_options(params)?;
    let hash = required_prehash(hash)?;
    key.ml_dsa_public()?.message(&context)?;
    verify_precomputed(key, move |key, digest| {
        check_digest(hash, digest)?;
        key.of_digest(&context, hash, digest)
    })
}

/// Checks the parameter for signing a caller-computed message representative ("external mu"), and returns whether
/// signing is deterministic. The context string must be empty, because the caller has already hashed it into the
/// representative.
fn check_external_mu_params(params: Params) -> Result<bool> {
    match signing_options(params)? {
        (deterministic, context, _) if context.is_empty() => Ok(deterministic),
        _ => Err(Error::MechanismParamInvalid),
    }
}

fn parse_mu(data: &[u8]) -> Result<Representative> {
    data.try_into().map_err(|_| Error::DataLenRange)
}

macro_rules! hashed {
    ($id:ident, $hash:expr, $approved:expr) => {
        row!($id, ParamShape::SignContext, KEY_TYPES, KEY_SIZE_RANGE, $approved,
            sign: |key, params| sign(key, params, Some($hash)),
            verify: |key, params| verify(key, params, Some($hash)))
    };
}

pub(crate) const MECHANISMS: &[Mechanism] = &[
    row!(CKM_ML_DSA_KEY_PAIR_GEN, ParamShape::None, KEY_TYPES, KEY_SIZE_RANGE, true, generate_pair: generate_pair),
    row!(CKM_ML_DSA, ParamShape::SignContext, KEY_TYPES, KEY_SIZE_RANGE, true,
        sign: |key, params| sign(key, params, None),
        verify: |key, params| verify(key, params, None)),
    row!(CKM_HASH_ML_DSA, ParamShape::HashSignContext, KEY_TYPES, KEY_SIZE_RANGE, false, sign: sign_digest, verify: verify_digest),
    Mechanism {
        id: CKM_VENDOR_DEFINED | 0x5352_0001,
        name: "CKM_STRONGROOM_ML_DSA_MU",
        params: ParamShape::SignContext,
        keys: KEY_TYPES,
        sizes: KEY_SIZE_RANGE,
        sign: Some(|key, params| {
            sign_precomputed(key, check_external_mu_params(params)?, |_, data| parse_mu(data))
        }),
        verify: Some(|key, params| {
            check_external_mu_params(params)?;
            verify_precomputed(key, |_, data| parse_mu(data))
        }),
        ..EMPTY_MECHANISM
    },
    hashed!(CKM_HASH_ML_DSA_SHA224, PreHash::Plain(Hash::Sha224), false),
    hashed!(CKM_HASH_ML_DSA_SHA256, PreHash::Plain(Hash::Sha256), true),
    hashed!(CKM_HASH_ML_DSA_SHA384, PreHash::Plain(Hash::Sha384), true),
    hashed!(CKM_HASH_ML_DSA_SHA512, PreHash::Plain(Hash::Sha512), true),
    hashed!(CKM_HASH_ML_DSA_SHA3_224, PreHash::Plain(Hash::Sha3_224), false),
    hashed!(CKM_HASH_ML_DSA_SHA3_256, PreHash::Plain(Hash::Sha3_256), true),
    hashed!(CKM_HASH_ML_DSA_SHA3_384, PreHash::Plain(Hash::Sha3_384), true),
    hashed!(CKM_HASH_ML_DSA_SHA3_512, PreHash::Plain(Hash::Sha3_512), true),
    hashed!(CKM_HASH_ML_DSA_SHAKE128, PreHash::Shake128, true),
    hashed!(CKM_HASH_ML_DSA_SHAKE256, PreHash::Shake256, true),
];
