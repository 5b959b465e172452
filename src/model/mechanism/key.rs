//! [`Key`]: a decrypted object together with its key material, which is parsed on first use and cached.

use super::nonces::NonceUsage;
use crate::flows::private_key::{self, DecapsulationKey};
use crate::flows::{data_key, wrapping_key};
use crate::mechanism::import::{extract_ec_point_bytes, unknown_curve_error};
use crate::mechanism::{edwards as ed, ml_dsa as dsa, ml_kem as kem, montgomery, slh_dsa as slh};
use crate::object::attribute::{
    CKA_STRONGROOM_AUDIT_USE, CKA_STRONGROOM_CLOSED, CKA_STRONGROOM_SUSPENDED, bit,
};
use crate::object::validity::Validity;
use crate::object::{AttributeType, Object, Value};
use cryptoki_sys::*;
use once_cell::sync::OnceCell;
use std::borrow::Cow;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_base::test_mode;
use strongroom_crypto::hash::Hmac;
use strongroom_crypto::{
    Curve, Hash, RsaParts, RsaPublic, Secret, aes, ec, edwards, ml_dsa, ml_kem, rsa, sha512_t, slh_dsa,
    triple_des,
};

/// A decrypted object and, if it is a key, its parsed key material. A `Key` is immutable and shared through `Arc`;
/// modifying an object creates a new `Key`.
pub struct Key {
    object: Object,
    cached: CachedAttributes,
    parsed: OnceCell<Box<ParsedKey>>,
    gcm: OnceCell<aes::GcmKey>,
    cached_hmac: OnceCell<Box<CachedHmac>>,
    nonces: OnceCell<Arc<NonceUsage>>,
}

/// The attributes that every key operation reads. They are cached because looking them up each time cost more than
/// encrypting a kilobyte.
struct CachedAttributes {
    class: u64,
    key_type: Option<u64>,
    size: u64,
    has_allowed_mechanisms: bool,
    validity: Option<Validity>,
    /// A bit set of the CK_BBOOL attributes that are true. [`bit`] gives the mask for each attribute.
    flags: u32,
    /// The same, without the usages that the owner has turned off.
    usable_flags: u32,
}

impl CachedAttributes {
    fn new(object: &Object) -> CachedAttributes {
        let has_allowed_mechanisms =
            matches!(object.get(CKA_ALLOWED_MECHANISMS), Some(Value::Mechanisms(list)) if !list.is_empty());
        CachedAttributes {
            class: object.class(),
            key_type: object.key_type(),
            size: size(object),
            has_allowed_mechanisms,
            validity: Validity::of(object),
            flags: object.true_flags(),
            usable_flags: object.usable_flags(),
        }
    }
}

/// A keyed HMAC state, cached for the hash that the key was first used with.
enum CachedHmac {
    Named(Hash, Hmac),
    /// An HMAC-SHA-512/t state. The first field is t, in bits.
    Sha512T(usize, sha512_t::Hmac),
}

/// Key material parsed into the key type of the cryptographic library that implements the algorithm.
pub(crate) enum ParsedKey {
    RsaPrivate(rsa::PrivateKey),
    RsaPublic(rsa::PublicKey),
    EcPrivate(ec::PrivateKey),
    EcPublic(ec::PublicKey),
    EdPrivate(edwards::PrivateKey),
    EdPublic(edwards::PublicKey),
    MlDsaPrivate(Box<ml_dsa::PrivateKey>),
    MlDsaPublic(Box<ml_dsa::PublicKey>),
    SlhDsaPrivate(slh_dsa::PrivateKey),
    SlhDsaPublic(slh_dsa::PublicKey),
    MlKemPrivate(DecapsulationKey),
    MlKemPublic(ml_kem::PublicKey),
    TripleDes(Box<triple_des::Schedule>),
    AesWrapping(aes::key_wrap::WrappingKey),
}

/// A big-endian number without its leading zeros.
pub(super) fn strip_leading_zeros(bytes: &[u8]) -> &[u8] {
    &bytes[bytes.iter().take_while(|b| **b == 0).count()..]
}

/// How many bits a big-endian number has.
pub(crate) fn bit_length(number: &[u8]) -> u64 {
    let number = strip_leading_zeros(number);
    8 * number.len() as u64 - number.first().map_or(0, |b| u64::from(b.leading_zeros()))
}

/// Returns the RSA public key of an object.
pub(super) fn rsa_public(object: &Object) -> RsaPublic {
    let plain = |kind| strip_leading_zeros(object.bytes(kind)).to_vec();
    RsaPublic { modulus: plain(CKA_MODULUS), public_exponent: plain(CKA_PUBLIC_EXPONENT) }
}

/// Collects the components of an RSA private key, without validating them. `secret` returns the private ones. Missing
/// components are empty.
pub(crate) fn read_rsa_private_components<'a>(
    object: &Object,
    secret: impl Fn(AttributeType) -> &'a [u8],
) -> RsaParts {
    let part = |kind| Secret::from(strip_leading_zeros(secret(kind)));
    RsaParts {
        public: rsa_public(object),
        private_exponent: part(CKA_PRIVATE_EXPONENT),
        prime_1: part(CKA_PRIME_1),
        prime_2: part(CKA_PRIME_2),
        exponent_1: part(CKA_EXPONENT_1),
        exponent_2: part(CKA_EXPONENT_2),
        coefficient: part(CKA_COEFFICIENT),
    }
}

/// Returns the curve in an EC key's CKA_EC_PARAMS. Fails with `CurveNotSupported` for an unsupported named curve, or
/// `DomainParamsInvalid` if the parameters are not a curve name or OID.
pub(super) fn curve(object: &Object) -> Result<Curve> {
    let params = object.bytes(CKA_EC_PARAMS);
    Curve::from_stored_params(params).ok_or_else(|| unknown_curve_error(params, &Curve::ALL.map(Curve::name)))
}

/// Returns the key size in the unit of `Mechanism::sizes`: bits for RSA and EC, bytes for most other types. For ML-DSA,
/// SLH-DSA and ML-KEM, the size is that of the public key.
pub(super) fn size(object: &Object) -> u64 {
    match object.key_type() {
        Some(CKK_RSA) => bit_length(object.bytes(CKA_MODULUS)),
        Some(CKK_DH) => bit_length(object.bytes(CKA_PRIME)),
        Some(CKK_EC) => curve(object).map_or(0, |curve| u64::from(curve.bits())),
        Some(CKK_EC_EDWARDS) => ed::curve(object).map_or(0, |curve| u64::from(curve.bits())),
        Some(CKK_EC_MONTGOMERY) => montgomery::curve(object).map_or(0, |curve| u64::from(curve.bits())),
        Some(CKK_ML_DSA) => dsa::parameter_set(object).map_or(0, |set| set.public_length() as u64),
        Some(CKK_SLH_DSA) => slh::parameter_set(object).map_or(0, |set| set.public_length() as u64),
        Some(CKK_ML_KEM) => kem::parameter_set(object).map_or(0, |set| set.public_length() as u64),
        _ => match object.value_length() {
            Some(length) => length as u64,
            // Closed keys and session copies are stored without their value.
            None => object.number(CKA_VALUE_LEN).unwrap_or(0),
        },
    }
}

impl Key {
    /// Returns whether the key has a curve or group that we lack. Only the mode for tests stores such a key.
    #[inline]
    pub fn has_unknown_domain(&self) -> bool {
        test_mode::is_on()
            && match self.key_type() {
                Some(CKK_EC | CKK_EC_EDWARDS | CKK_EC_MONTGOMERY) => self.size() == 0,
                Some(CKK_DH) => super::dh::group(&self.object).is_err(),
                _ => false,
            }
    }

    pub fn new(mut object: Object) -> Key {
        object.enclose_material();
        Key {
            cached: CachedAttributes::new(&object),
            object,
            parsed: OnceCell::new(),
            gcm: OnceCell::new(),
            cached_hmac: OnceCell::new(),
            nonces: OnceCell::new(),
        }
    }

    /// Returns a `Key` for `object`, which is this key with changed attributes. The old and new `Key` share one nonce
    /// counter.
    pub fn with_attributes(&self, object: Object) -> Key {
        Key { nonces: OnceCell::with_value(Arc::clone(self.shared_nonces())), ..Key::new(object) }
    }

    fn shared_nonces(&self) -> &Arc<NonceUsage> {
        self.nonces.get_or_init(Arc::default)
    }

    pub(super) fn nonces(&self) -> &NonceUsage {
        self.shared_nonces()
    }

    pub fn object(&self) -> &Object {
        &self.object
    }

    /// The key's id in the audit log. For a session copy it is that of its original, since the log has no other.
    pub fn audit_id(&self) -> Cow<'_, str> {
        self.object
            .original()
            .and_then(|original| original.id())
            .map_or_else(|| self.id(), String::from_utf8_lossy)
    }

    /// CKA_UNIQUE_ID.
    pub fn id(&self) -> Cow<'_, str> {
        match self.object.unique_id() {
            Cow::Borrowed(id) => String::from_utf8_lossy(id),
            Cow::Owned(id) => Cow::Owned(String::from_utf8_lossy(&id).into_owned()),
        }
    }

    /// Whether CKA_STRONGROOM_AUDIT_USE is set, so that each operation with this key is written to the audit log before
    /// it begins.
    pub fn audits_use(&self) -> bool {
        self.flag(CKA_STRONGROOM_AUDIT_USE)
    }

    /// Whether a use is audited, or counted by an opening. This is one test of two bits.
    #[inline]
    pub fn records_use(&self) -> bool {
        self.audits_use() | self.is_closed()
    }

    /// Whether the key is suspended (CKA_STRONGROOM_SUSPENDED).
    pub fn is_suspended(&self) -> bool {
        self.flag(CKA_STRONGROOM_SUSPENDED)
    }

    /// Whether the key needs approvers. It has its secret values only if it came from
    /// [`reconstruct`](crate::object::closed::reconstruct).
    #[inline]
    pub fn is_closed(&self) -> bool {
        self.flag(CKA_STRONGROOM_CLOSED)
    }

    /// The key's start and end dates, if it has any.
    pub fn validity(&self) -> Option<Validity> {
        self.cached.validity
    }

    /// Whether the key is sensitive or unextractable, so that no caller may learn its value.
    #[inline]
    pub fn is_hidden(&self) -> bool {
        self.flag(CKA_SENSITIVE) || !self.flag(CKA_EXTRACTABLE)
    }

    pub fn class(&self) -> u64 {
        self.cached.class
    }

    pub fn key_type(&self) -> Option<u64> {
        self.cached.key_type
    }

    /// Returns the key size, in the same unit (bits or bytes) as `Mechanism::sizes`.
    pub fn size(&self) -> u64 {
        self.cached.size
    }

    /// Returns whether this is a private object (CKA_PRIVATE), which requires a login.
    pub fn is_private(&self) -> bool {
        self.flag(CKA_PRIVATE)
    }

    /// Returns whether this is a token object (CKA_TOKEN) rather than a session object.
    pub fn is_token(&self) -> bool {
        self.flag(CKA_TOKEN)
    }

    /// Returns whether this is a session copy of a token key.
    #[inline]
    pub fn is_session_copy(&self) -> bool {
        self.object.original().is_some()
    }

    /// Returns whether another process can end this key's use, by changing a token key or by ending a login.
    #[inline(always)]
    pub fn depends_on_token_file(&self) -> bool {
        self.is_token() || self.is_private() || self.is_session_copy()
    }

    /// Returns whether each use of the key requires the password again (CKA_ALWAYS_AUTHENTICATE).
    pub fn always_authenticate(&self) -> bool {
        self.flag(CKA_ALWAYS_AUTHENTICATE)
    }

    /// Returns the value of a CK_BBOOL attribute, or false if it is absent.
    #[inline]
    pub fn flag(&self, kind: u64) -> bool {
        self.cached.flags & bit(kind) != 0
    }

    /// Returns whether the usage attribute `usage`, such as CKA_SIGN, is true, and not withdrawn.
    pub fn has_usage(&self, usage: u64) -> bool {
        self.cached.usable_flags & bit(usage) != 0
    }

    /// Whether CKA_ALLOWED_MECHANISMS lets a mechanism use this key.
    pub fn allows_mechanism(&self, mechanism: u64) -> bool {
        !self.cached.has_allowed_mechanisms
            || matches!(self.object.get(CKA_ALLOWED_MECHANISMS), Some(Value::Mechanisms(list)) if list.contains(&mechanism))
    }

    fn parsed(&self) -> Result<&ParsedKey> {
        self.parsed.get_or_try_init(|| parse_key_material(self).map(Box::new)).map(|parsed| &**parsed)
    }

    pub(crate) fn rsa_private(&self) -> Result<&rsa::PrivateKey> {
        match self.parsed()? {
            ParsedKey::RsaPrivate(key) => Ok(key),
            _ => Err(Error::KeyTypeInconsistent),
        }
    }

    pub(crate) fn rsa_public(&self) -> Result<&rsa::PublicKey> {
        match self.parsed()? {
            ParsedKey::RsaPublic(key) => Ok(key),
            _ => Err(Error::KeyTypeInconsistent),
        }
    }

    pub(crate) fn ec_private(&self) -> Result<&ec::PrivateKey> {
        match self.parsed()? {
            ParsedKey::EcPrivate(key) => Ok(key),
            _ => Err(Error::KeyTypeInconsistent),
        }
    }

    pub(crate) fn ec_public(&self) -> Result<&ec::PublicKey> {
        match self.parsed()? {
            ParsedKey::EcPublic(key) => Ok(key),
            _ => Err(Error::KeyTypeInconsistent),
        }
    }

    pub(crate) fn ed_private(&self) -> Result<&edwards::PrivateKey> {
        match self.parsed()? {
            ParsedKey::EdPrivate(key) => Ok(key),
            _ => Err(Error::KeyTypeInconsistent),
        }
    }

    pub(crate) fn ed_public(&self) -> Result<&edwards::PublicKey> {
        match self.parsed()? {
            ParsedKey::EdPublic(key) => Ok(key),
            _ => Err(Error::KeyTypeInconsistent),
        }
    }

    pub(crate) fn ml_dsa_private(&self) -> Result<&ml_dsa::PrivateKey> {
        match self.parsed()? {
            ParsedKey::MlDsaPrivate(key) => Ok(key),
            _ => Err(Error::KeyTypeInconsistent),
        }
    }

    pub(crate) fn ml_dsa_public(&self) -> Result<&ml_dsa::PublicKey> {
        match self.parsed()? {
            ParsedKey::MlDsaPublic(key) => Ok(key),
            _ => Err(Error::KeyTypeInconsistent),
        }
    }

    pub(crate) fn slh_dsa_private(&self) -> Result<&slh_dsa::PrivateKey> {
        match self.parsed()? {
            ParsedKey::SlhDsaPrivate(key) => Ok(key),
            _ => Err(Error::KeyTypeInconsistent),
        }
    }

    pub(crate) fn slh_dsa_public(&self) -> Result<&slh_dsa::PublicKey> {
        match self.parsed()? {
            ParsedKey::SlhDsaPublic(key) => Ok(key),
            _ => Err(Error::KeyTypeInconsistent),
        }
    }

    pub(crate) fn ml_kem_private(&self) -> Result<&DecapsulationKey> {
        match self.parsed()? {
            ParsedKey::MlKemPrivate(key) => Ok(key),
            _ => Err(Error::KeyTypeInconsistent),
        }
    }

    pub(crate) fn ml_kem_public(&self) -> Result<&ml_kem::PublicKey> {
        match self.parsed()? {
            ParsedKey::MlKemPublic(key) => Ok(key),
            _ => Err(Error::KeyTypeInconsistent),
        }
    }

    pub fn curve(&self) -> Result<Curve> {
        curve(&self.object)
    }

    /// Returns the AES-GCM key schedule, which is computed on first use and cached.
    #[inline(always)]
    pub fn gcm(&self) -> Result<&aes::GcmKey> {
        self.gcm.get_or_try_init(|| data_key::gcm(self))
    }

    /// Returns the AES key schedules for key wrapping, which are computed on first use and cached.
    pub(crate) fn aes_key_wrap(&self) -> Result<&aes::key_wrap::WrappingKey> {
        match self.parsed()? {
            ParsedKey::AesWrapping(key) => Ok(key),
            _ => Err(Error::KeyTypeInconsistent),
        }
    }

    pub fn triple_des(&self) -> Result<&triple_des::Schedule> {
        match self.parsed()? {
            ParsedKey::TripleDes(key) => Ok(key),
            _ => Err(Error::KeyTypeInconsistent),
        }
    }

    /// Returns an HMAC state initialised with this key.
    pub fn hmac(&self, hash: Hash) -> Hmac {
        let make = || data_key::hmac(self, hash);
        match &**self.cached_hmac.get_or_init(|| Box::new(CachedHmac::Named(hash, make()))) {
            CachedHmac::Named(kept, state) if *kept == hash => state.clone(),
            _ => make(),
        }
    }

    /// Returns an HMAC-SHA-512/t state initialised with this key. `bits` is t.
    pub(crate) fn sha512_t_hmac(&self, bits: usize) -> Result<sha512_t::Hmac> {
        let make = || data_key::sha512_t_hmac(self, bits);
        let keyed = || make().map(|state| Box::new(CachedHmac::Sha512T(bits, state)));
        match &**self.cached_hmac.get_or_try_init(keyed)? {
            CachedHmac::Sha512T(kept, state) if *kept == bits => Ok(state.clone()),
            _ => make(),
        }
    }
}

fn parse_key_material(key: &Key) -> Result<ParsedKey> {
    match (key.class(), key.key_type()) {
        (CKO_PRIVATE_KEY, _) => private_key::parse(key),
        (CKO_PUBLIC_KEY, _) => parse_public_key(key.object()),
        (CKO_SECRET_KEY, Some(CKK_AES)) => Ok(ParsedKey::AesWrapping(wrapping_key::aes_key_wrap(key)?)),
        (CKO_SECRET_KEY, Some(CKK_DES3)) => Ok(ParsedKey::TripleDes(Box::new(data_key::triple_des(key)?))),
        _ => Err(Error::KeyTypeInconsistent),
    }
}

fn parse_public_key(object: &Object) -> Result<ParsedKey> {
    let value = object.bytes(CKA_VALUE);
    Ok(match object.key_type() {
        Some(CKK_RSA) => ParsedKey::RsaPublic(rsa::PublicKey::new(&rsa_public(object))?),
        Some(CKK_EC) => {
            let curve = curve(object)?;
            let point = extract_ec_point_bytes(curve, object.bytes(CKA_EC_POINT))?;
            ParsedKey::EcPublic(ec::PublicKey::new(curve, point)?)
        }
        Some(CKK_EC_EDWARDS) => ParsedKey::EdPublic(ed::public_key(object)?),
        Some(CKK_ML_DSA) => {
            ParsedKey::MlDsaPublic(Box::new(ml_dsa::PublicKey::new(dsa::parameter_set(object)?, value)?))
        }
        Some(CKK_SLH_DSA) => {
            ParsedKey::SlhDsaPublic(slh_dsa::PublicKey::new(slh::parameter_set(object)?, value)?)
        }
        Some(CKK_ML_KEM) => {
            ParsedKey::MlKemPublic(ml_kem::PublicKey::new(kem::parameter_set(object)?, value)?)
        }
        _ => return Err(Error::KeyTypeInconsistent),
    })
}
