//! Chooses a key's default mechanism when a command has no `--mechanism`. If that mechanism signs a digest, also
//! chooses the hash that the command applies to the input first.

use crate::crypto::input::InputSource;
use crate::parameters::{find_mechanism, hash_in_mechanism_name};
use cryptoki_sys::*;
use std::rc::Rc;
use strongroom_client::admin::Session;
use strongroom_crypto::{Curve, Hash};
use strongroom_model::Purpose;
use strongroom_model::mechanism::{Mechanism, ParamShape, Params};
use strongroom_model::object::Value;
use strongroom_protocol::admin::report::Failure;

/// A PKCS#11 mechanism, and the hash that the CLI must apply to the input first if the mechanism signs only digests.
#[derive(Clone, Copy)]
pub struct MechanismChoice {
    pub mechanism: &'static Mechanism,
    /// The hash that the CLI computes before calling the token. `None` if the mechanism takes the data itself.
    pub hash: Option<Hash>,
}

impl MechanismChoice {
    /// Selects a mechanism that receives the input directly, without the command hashing it first.
    pub fn without_prehash(mechanism: &'static Mechanism) -> MechanismChoice {
        MechanismChoice { mechanism, hash: None }
    }

    /// Returns the mechanism's input: the data itself, or its digest.
    pub fn prehash_input(&self, mut data: InputSource) -> Result<InputSource, Failure> {
        let Some(hash) = self.hash else { return Ok(data) };
        Ok(InputSource::from(self.encode_digest(hash, &data.digest(hash)?)))
    }

    /// PSS parameters name the hash, so the input must be hashed with the same one.
    pub fn with_pss_hash(self, hash: Hash) -> MechanismChoice {
        let is_pss = self.mechanism.params == ParamShape::Pss;
        MechanismChoice { hash: self.hash.map(|own| if is_pss { hash } else { own }), ..self }
    }

    /// Returns the mechanism's input for a digest. PKCS#1 v1.5 signs a DigestInfo, which identifies the hash (RFC 8017
    /// §9.2).
    pub fn encode_digest(&self, hash: Hash, digest: &[u8]) -> Vec<u8> {
        let name = if self.mechanism.id == CKM_RSA_PKCS { hash.digest_info_prefix() } else { &[] };
        [name, digest].concat()
    }

    /// Returns the hash algorithm of the signature, whether the mechanism or the CLI computes the hash.
    pub(crate) fn signed_hash(&self) -> Option<Hash> {
        self.hash.or_else(|| hash_in_mechanism_name(self.mechanism))
    }

    /// Returns the default signature parameters.
    pub fn params(&self) -> Params {
        match (self.mechanism.params, self.signed_hash()) {
            (ParamShape::Pss, Some(hash)) => Params::Pss { hash, mgf: hash, salt_length: hash.length() },
            _ => Params::None,
        }
    }
}

/// Returns a hash function whose security strength matches the curve's.
fn hash_for_curve(curve: Curve) -> Hash {
    match curve.bits() {
        ..384 => Hash::Sha256,
        384..512 => Hash::Sha384,
        _ => Hash::Sha512,
    }
}

/// Returns the candidate mechanisms for a key type, in order of preference.
fn candidate_mechanisms(key_type: u64, curve: Option<Curve>, purpose: Purpose) -> &'static [&'static str] {
    let signs = matches!(purpose, Purpose::Sign | Purpose::Verify);
    match key_type {
        CKK_RSA if signs => &[
            "sha256-rsa-pkcs",
            "sha256-rsa-pkcs-pss",
            "sha384-rsa-pkcs",
            "sha512-rsa-pkcs",
            "sha384-rsa-pkcs-pss",
            "sha512-rsa-pkcs-pss",
        ],
        CKK_RSA => &["rsa-pkcs-oaep", "rsa-pkcs"],
        CKK_EC if signs => match curve.map(hash_for_curve) {
            Some(Hash::Sha384) => &["ecdsa-sha384", "ecdsa-sha512", "ecdsa-sha256"],
            Some(Hash::Sha512) => &["ecdsa-sha512", "ecdsa-sha384", "ecdsa-sha256"],
            _ => &["ecdsa-sha256", "ecdsa-sha384", "ecdsa-sha512"],
        },
        CKK_EC_EDWARDS if signs => &["eddsa"],
        CKK_ML_DSA if signs => &["ml-dsa"],
        CKK_SLH_DSA if signs => &["slh-dsa"],
        CKK_GENERIC_SECRET | CKK_SHA256_HMAC if signs => &["sha256-hmac", "sha384-hmac", "sha512-hmac"],
        CKK_AES if signs => &["aes-cmac"],
        CKK_AES => &["aes-gcm", "aes-ccm", "aes-cbc-pad", "aes-ctr"],
        _ => &[],
    }
}

/// Returns the mechanisms that sign a precomputed digest, each with the hash to use. They are the fallback for keys
/// that allow no hash-and-sign mechanism.
fn prehash_candidates(key_type: u64, curve: Option<Curve>) -> &'static [(&'static str, Hash)] {
    match key_type {
        CKK_RSA => &[("rsa-pkcs", Hash::Sha256), ("rsa-pkcs-pss", Hash::Sha256)],
        CKK_EC => match curve.map(hash_for_curve) {
            Some(Hash::Sha384) => &[("ecdsa", Hash::Sha384)],
            Some(Hash::Sha512) => &[("ecdsa", Hash::Sha512)],
            _ => &[("ecdsa", Hash::Sha256)],
        },
        _ => &[],
    }
}

/// The key attributes that determine the default mechanism, and how an operation is run.
#[derive(Clone)]
pub struct KeyProfile {
    pub key_type: u64,
    pub curve: Option<Curve>,
    /// The key's `CKA_ALLOWED_MECHANISMS`. An empty list allows all mechanisms.
    allowed: Vec<u64>,
    /// The key's `CKA_ALWAYS_AUTHENTICATE`.
    pub always_authenticate: bool,
    pub unique_id: Vec<u8>,
}

impl KeyProfile {
    pub fn allows(&self, mechanism: u64) -> bool {
        self.allowed.is_empty() || self.allowed.contains(&mechanism)
    }
}

pub fn read_key_profile(session: &Session, key: u64) -> Result<KeyProfile, Failure> {
    let kinds = [CKA_KEY_TYPE, CKA_EC_PARAMS, CKA_ALLOWED_MECHANISMS, CKA_ALWAYS_AUTHENTICATE, CKA_UNIQUE_ID];
    let mut values = session.attributes(key, kinds)?.into_iter().map(Result::ok);
    let mut next = || values.next().flatten();
    Ok(KeyProfile {
        key_type: match next() {
            Some(Value::Ulong(number)) => number,
            _ => CKK_VENDOR_DEFINED,
        },
        curve: next().and_then(|params| Curve::from_stored_params(params.bytes()?)),
        allowed: match next() {
            Some(Value::Mechanisms(list)) => list,
            _ => Vec::new(),
        },
        always_authenticate: next() == Some(Value::Bool(true)),
        unique_id: next().and_then(|id| id.bytes().map(<[u8]>::to_vec)).unwrap_or_default(),
    })
}

/// Returns the preferred mechanism among those that the key allows.
pub(crate) fn choose_for_key(
    session: &Session,
    key: u64,
    purpose: Purpose,
) -> Result<MechanismChoice, Failure> {
    choose_for_profile(session, key, read_key_profile(session, key)?, purpose, InputKind::Message)
}

/// What the input of a signature is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum InputKind {
    Message,
    Digest,
}

/// Returns whether the user can decrypt what this key encrypts with `mechanism`: with its private half, or with itself.
pub fn can_decrypt(session: &Session, key: u64, mechanism: &Mechanism) -> Result<bool, Failure> {
    let private = crate::key::find::find_paired_key(session, key, CKO_PRIVATE_KEY)?.unwrap_or(key);
    Ok(session.attributes(private, [CKA_DECRYPT])? == [Ok(Value::Bool(true))]
        && read_key_profile(session, private)?.allows(mechanism.id))
}

/// Like [`choose_for_key`], for a key whose profile was read already.
pub(super) fn choose_for_profile(
    session: &Session,
    key: u64,
    mut profile: KeyProfile,
    purpose: Purpose,
    input: InputKind,
) -> Result<MechanismChoice, Failure> {
    let KeyProfile { key_type, curve, .. } = profile;
    if profile.allowed.is_empty() && matches!(purpose, Purpose::Verify | Purpose::Encrypt) {
        // If a public key has no list of allowed mechanisms, use the list of its private key.
        if let Some(private) = crate::key::find::find_paired_key(session, key, CKO_PRIVATE_KEY)? {
            profile.allowed = read_key_profile(session, private)?.allowed;
        }
    }
    let without_prehash = match input {
        InputKind::Message => candidate_mechanisms(key_type, curve, purpose),
        InputKind::Digest => &[],
    };
    let without_prehash = without_prehash.iter().map(|name| (*name, None));
    let with_prehash = match purpose {
        Purpose::Sign | Purpose::Verify => prehash_candidates(key_type, curve),
        _ => &[],
    };
    let with_prehash = with_prehash.iter().map(|(name, hash)| (*name, Some(*hash)));
    let usage = |(name, hash)| Some(MechanismChoice { mechanism: find_mechanism(name).ok()?, hash });
    let fits = |usage: &MechanismChoice| profile.allows(usage.mechanism.id);
    without_prehash.chain(with_prehash).filter_map(usage).find(fits).ok_or_else(|| match input {
        InputKind::Message => Failure::usage("This key has no default mechanism for this operation.")
            .hint("specify a mechanism with --mechanism; `strongroom mechanism list` shows all mechanisms."),
        InputKind::Digest => Failure::usage("This key has no default mechanism for digests.").hint(
            "pass the files instead. To treat each digest as the message, specify a mechanism with --mechanism.",
        ),
    })
}

/// Returns the mechanism that the user named, paired with the hash that the CLI must compute first if that mechanism
/// signs only digests.
pub(crate) fn choose_prehash_for(
    session: &Session,
    key: u64,
    mechanism: &'static Mechanism,
) -> Result<MechanismChoice, Failure> {
    let KeyProfile { key_type, curve, .. } = read_key_profile(session, key)?;
    let mut with_prehash = prehash_candidates(key_type, curve).iter();
    let hash = with_prehash.find(|(name, _)| find_mechanism(name).is_ok_and(|row| row.id == mechanism.id));
    Ok(MechanismChoice { mechanism, hash: hash.map(|(_, hash)| *hash) })
}

/// A key, and the session in which it was found.
pub struct FoundKey {
    pub session: Rc<Session>,
    pub key: u64,
    pub profile: KeyProfile,
}

impl FoundKey {
    pub fn new(session: Rc<Session>, key: u64) -> Result<FoundKey, Failure> {
        Ok(FoundKey { profile: read_key_profile(&session, key)?, session, key })
    }

    pub fn default_mechanism(&self, purpose: Purpose, input: InputKind) -> Result<MechanismChoice, Failure> {
        choose_for_profile(&self.session, self.key, self.profile.clone(), purpose, input)
    }
}
