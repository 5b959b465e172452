//! DER of private and public keys: PKCS#8 PrivateKeyInfo (RFC 5958) for wrapping, SubjectPublicKeyInfo
//! (RFC 5280) for CKA_PUBLIC_KEY_INFO, and the older forms in which keys come in files (RFC 8017, RFC 5915).

use super::der;
use super::{Curve, Edwards, Montgomery, RsaParts, RsaPublic, Secret, dh, edwards, ml_dsa, ml_kem, slh_dsa};
use ::der::asn1::{AnyRef, BitStringRef, ObjectIdentifier, OctetStringRef, UintRef};
use ::der::{Decode, Encode, Reader, SliceReader, Tag, TagNumber, Tagged};
use ::pkcs8::PrivateKeyInfoRef;
use pkcs1::{RsaPrivateKeyRef, RsaPublicKeyRef};
use sec1::EcPrivateKey;
use spki::{AlgorithmIdentifierRef, SubjectPublicKeyInfoRef};
use strongroom_base::error::{Error, Result};

/// A private key inside a PrivateKeyInfo.
#[derive(Debug)]
pub enum PrivateKey {
    Rsa(RsaParts),
    /// Curve, private scalar, uncompressed point if it was present.
    Ec(Curve, Secret, Option<Vec<u8>>),
    Edwards(Edwards, Secret),
    Montgomery(Montgomery, Secret),
    /// A Diffie-Hellman group and private value.
    Dh(dh::Group, Secret),
    MlDsa(ml_dsa::Set, SeedAndValue),
    /// The raw key (RFC 9909 §6), not validated.
    SlhDsa(slh_dsa::Set, Secret),
    MlKem(ml_kem::Set, SeedAndValue),
}

/// A private key as its seed, as the expanded key, or as both (RFC 9881, RFC 9935).
#[derive(Debug, Default)]
pub struct SeedAndValue {
    pub seed: Option<Secret>,
    pub value: Option<Secret>,
    /// The public key, if the encoding included one.
    pub public: Option<Vec<u8>>,
}

impl SeedAndValue {
    /// Creates a value from a seed and an expanded key. An empty slice means that the part is absent.
    pub fn of(seed: &[u8], value: &[u8]) -> Self {
        let there = |bytes: &[u8]| (!bytes.is_empty()).then(|| Secret::from(bytes));
        Self { seed: there(seed), value: there(value), public: None }
    }
}

const RSA_OID: &[u8] = &[0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x01];
/// id-ecPublicKey (RFC 5480), DER.
pub(crate) const EC_OID: &[u8] = &[0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01];
/// The OID dhKeyAgreement of PKCS #3, which OpenSSL uses for Diffie-Hellman keys.
const DH_OID: &[u8] = &[0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x03, 0x01];
const NULL: &[u8] = &[5, 0];

const fn context_specific_tag(number: u32, constructed: bool) -> Tag {
    Tag::ContextSpecific { constructed, number: TagNumber(number) }
}

const ATTRIBUTES_TAG: Tag = context_specific_tag(0, true);
const IMPLICIT_PUBLIC_KEY_TAG: Tag = context_specific_tag(1, false);
const EXPLICIT_PUBLIC_KEY_TAG: Tag = context_specific_tag(1, true);
/// The tag of the seed-only form of an ML-DSA or ML-KEM key.
const SEED_ONLY_TAG: Tag = context_specific_tag(0, false);

/// An AlgorithmIdentifier from the DER of its OID and, if there is one, of its parameter.
fn algorithm<'a>(parts: &[&'a [u8]]) -> ::der::Result<AlgorithmIdentifierRef<'a>> {
    let oid = ObjectIdentifier::from_der(parts.first().copied().unwrap_or_default())?;
    Ok(AlgorithmIdentifierRef { oid, parameters: parts.get(1).map(|der| AnyRef::from_der(der)).transpose()? })
}

/// Encodes a private key as a DER PrivateKeyInfo.
pub fn encode(key: &PrivateKey) -> Result<Secret> {
    encode_der(key).map_err(|_| Error::GeneralError)
}

fn encode_der(key: &PrivateKey) -> ::der::Result<Secret> {
    let octets = |bytes| der::encode_secret(&AnyRef::new(Tag::OctetString, bytes)?);
    match key {
        PrivateKey::Rsa(parts) => encode_private_key_info(&[RSA_OID, NULL], &encode_rsa_private_key(parts)?),
        PrivateKey::Ec(curve, scalar, point) => {
            let key = EcPrivateKey { private_key: scalar, parameters: None, public_key: point.as_deref() };
            encode_private_key_info(&[EC_OID, curve.oid_der()], &der::encode_secret(&key)?)
        }
        PrivateKey::Edwards(curve, seed) => encode_private_key_info(&[curve.oid_der()], &octets(seed)?),
        PrivateKey::Montgomery(curve, scalar) => {
            encode_private_key_info(&[curve.oid_der()], &octets(scalar)?)
        }
        PrivateKey::Dh(group, private) => encode_private_key_info(
            &[DH_OID, &encode_dh_parameters(group)?],
            &der::encode_secret(&der::number(private)?)?,
        ),
        PrivateKey::MlDsa(set, parts) => {
            encode_private_key_info(&[set.oid_der()], &encode_seed_and_expanded_key(parts)?)
        }
        PrivateKey::SlhDsa(set, bytes) => encode_private_key_info(&[&set.oid_der()], bytes),
        PrivateKey::MlKem(set, parts) => {
            encode_private_key_info(&[set.oid_der()], &encode_seed_and_expanded_key(parts)?)
        }
    }
}

fn encode_private_key_info(algorithm_parts: &[&[u8]], key: &[u8]) -> ::der::Result<Secret> {
    der::encode_secret(&PrivateKeyInfoRef::new(algorithm(algorithm_parts)?, OctetStringRef::new(key)?))
}

/// Encodes an ML-DSA or ML-KEM private key. If both the seed and the expanded key are present, both are written,
/// because other tokens may require either.
fn encode_seed_and_expanded_key(parts: &SeedAndValue) -> ::der::Result<Secret> {
    match (&parts.seed, &parts.value) {
        (Some(seed), Some(value)) => {
            der::encode_secret(&[AnyRef::new(Tag::OctetString, seed)?, AnyRef::new(Tag::OctetString, value)?])
        }
        (Some(seed), None) => der::encode_secret(&AnyRef::new(SEED_ONLY_TAG, seed)?),
        (None, Some(value)) => der::encode_secret(&AnyRef::new(Tag::OctetString, value)?),
        (None, None) => Ok(Secret::default()),
    }
}

fn encode_rsa_private_key(parts: &RsaParts) -> ::der::Result<Secret> {
    der::encode_secret(&RsaPrivateKeyRef {
        modulus: der::number(&parts.public.modulus)?,
        public_exponent: der::number(&parts.public.public_exponent)?,
        private_exponent: der::number(&parts.private_exponent)?,
        prime1: der::number(&parts.prime_1)?,
        prime2: der::number(&parts.prime_2)?,
        exponent1: der::number(&parts.exponent_1)?,
        exponent2: der::number(&parts.exponent_2)?,
        coefficient: der::number(&parts.coefficient)?,
        other_prime_infos: None,
    })
}

/// Parses a PrivateKeyInfo. Returns `WrappedKeyInvalid` for an unsupported key type, malformed DER or trailing bytes.
pub fn decode(der: &[u8]) -> Result<PrivateKey> {
    parse(der).ok_or(Error::WrappedKeyInvalid)
}

/// Parses a PrivateKeyInfo after unwrapping. Up to seven trailing zero bytes are allowed, because SoftHSM2 pads the
/// last block with zeros.
pub fn decode_wrapped(bytes: &[u8]) -> Result<PrivateKey> {
    let mut reader = der::DerReader::new(bytes);
    let key = reader.take_tlv(der::SEQUENCE).ok_or(Error::WrappedKeyInvalid)?;
    let is_filled = reader.rest().len() < 8 && reader.rest().iter().all(|byte| *byte == 0);
    if is_filled { decode(key) } else { Err(Error::WrappedKeyInvalid) }
}

/// The fields of a PKCS#8 PrivateKeyInfo that this module uses: algorithm, private key and optional public key.
struct PrivateKeyInfoFields<'a> {
    algorithm: AlgorithmIdentifierRef<'a>,
    key: &'a [u8],
    public: Option<&'a [u8]>,
}

/// Parses a PrivateKeyInfo leniently. The `pkcs8` crate is not used, because it rejects two forms that occur in real
/// files: version 1 with a public key, and version 2 without one. An explicitly tagged public key is skipped.
fn parse_private_key_info(der: &[u8]) -> ::der::Result<PrivateKeyInfoFields<'_>> {
    let mut outer = SliceReader::new(der)?;
    let parts = outer.sequence(|info| -> ::der::Result<_> {
        if u8::decode(info)? > 1 {
            return Err(Tag::Integer.value_error().into());
        }
        let (algorithm, key) = (info.decode()?, <&OctetStringRef>::decode(info)?.as_bytes());
        let mut public = None;
        while !info.is_finished() {
            let part = AnyRef::decode(info)?;
            match part.tag() {
                IMPLICIT_PUBLIC_KEY_TAG => {
                    public =
                        Some(part.value().strip_prefix(&[0]).ok_or(IMPLICIT_PUBLIC_KEY_TAG.value_error())?)
                }
                ATTRIBUTES_TAG | EXPLICIT_PUBLIC_KEY_TAG => {}
                other => return Err(other.unexpected_error(None).into()),
            }
        }
        Ok(PrivateKeyInfoFields { algorithm, key, public })
    })?;
    outer.finish()?;
    Ok(parts)
}

fn parse(der: &[u8]) -> Option<PrivateKey> {
    let PrivateKeyInfoFields { algorithm, key: inner, public } = parse_private_key_info(der).ok()?;
    let kind = algorithm.oid.to_der().ok()?;
    match &kind[..] {
        RSA_OID => parse_rsa(inner).map(PrivateKey::Rsa),
        EC_OID => match parse_ec(Some(curve(algorithm)?), inner)? {
            PrivateKey::Ec(curve, scalar, None) => {
                Some(PrivateKey::Ec(curve, scalar, public.map(<[u8]>::to_vec)))
            }
            whole => Some(whole),
        },
        DH_OID => {
            let (group, private) = (parse_dh(algorithm)?, UintRef::from_der(inner).ok()?);
            let private = Secret::from(der::uint_to_bytes(private));
            let fits = public.is_none_or(|public| {
                let own = group.public(&private).map(|own| der::integer(&own));
                own.is_ok_and(|own| own == public)
            });
            fits.then_some(PrivateKey::Dh(group, private))
        }
        kind if Edwards::from_params(kind).is_some() => {
            let curve = Edwards::from_params(kind)?;
            let own = |seed: &[u8]| Some(edwards::PrivateKey::new(curve, seed).ok()?.public());
            parse_rfc8410_private_key(curve.length(), inner, public, own)
                .map(|seed| PrivateKey::Edwards(curve, seed))
        }
        kind if Montgomery::from_params(kind).is_some() => {
            let curve = Montgomery::from_params(kind)?;
            let own = |scalar: &[u8]| curve.public(scalar).ok();
            parse_rfc8410_private_key(curve.length(), inner, public, own)
                .map(|value| PrivateKey::Montgomery(curve, value))
        }
        kind if slh_dsa_set(kind).is_some() => {
            let set = slh_dsa_set(kind)?;
            let half = inner.get(inner.len().checked_sub(set.public_length())?..);
            (inner.len() == set.private_length() && public.is_none_or(|public| half == Some(public)))
                .then(|| PrivateKey::SlhDsa(set, Secret::from(inner)))
        }
        kind => {
            let parts =
                || Some(SeedAndValue { public: public.map(<[u8]>::to_vec), ..parse_seed_and_value(inner)? });
            match (ml_dsa_set(kind), ml_kem_set(kind)) {
                (Some(set), _) => Some(PrivateKey::MlDsa(set, parts()?)),
                (None, Some(set)) => Some(PrivateKey::MlKem(set, parts()?)),
                (None, None) => None,
            }
        }
    }
}

/// Returns the named curve in the parameters of an AlgorithmIdentifier, or `None` if it is missing or unsupported.
fn curve(algorithm: AlgorithmIdentifierRef<'_>) -> Option<Curve> {
    Curve::from_params(&algorithm.parameters?.to_der().ok()?)
}

/// Parses an RFC 8410 §7 private key: an OCTET STRING of `length` bytes. If `public` is given, it must equal the public
/// key that `own` computes from those bytes.
fn parse_rfc8410_private_key(
    length: usize,
    der: &[u8],
    public: Option<&[u8]>,
    own: impl Fn(&[u8]) -> Option<Vec<u8>>,
) -> Option<Secret> {
    let bytes = <&OctetStringRef>::from_der(der).ok()?.as_bytes();
    let fits = public.is_none_or(|public| own(bytes).is_some_and(|own| own == public));
    (bytes.len() == length && fits).then(|| Secret::from(bytes))
}

/// Parses an RSAPrivateKey (RFC 8017 §A.1.2), as found in `BEGIN RSA PRIVATE KEY` files. Fails like [`decode`].
pub fn decode_pkcs1(der: &[u8]) -> Result<PrivateKey> {
    parse_rsa(der).map(PrivateKey::Rsa).ok_or(Error::WrappedKeyInvalid)
}

/// Parses an ECPrivateKey (RFC 5915) with a named curve, as found in `BEGIN EC PRIVATE KEY` files. Fails like
/// [`decode`].
pub fn decode_sec1(der: &[u8]) -> Result<PrivateKey> {
    parse_ec(None, der).ok_or(Error::WrappedKeyInvalid)
}

/// A public key inside a SubjectPublicKeyInfo. Its point or number is not checked.
#[derive(Debug, PartialEq, Eq)]
pub enum PublicKey {
    Rsa(RsaPublic),
    Ec(Curve, Vec<u8>),
    Edwards(Edwards, Vec<u8>),
    Montgomery(Montgomery, Vec<u8>),
    Dh(dh::Group, Vec<u8>),
    MlDsa(ml_dsa::Set, Vec<u8>),
    SlhDsa(slh_dsa::Set, Vec<u8>),
    MlKem(ml_kem::Set, Vec<u8>),
}

/// Parses a SubjectPublicKeyInfo. Returns `None` for an unsupported key type, malformed DER or trailing bytes.
pub fn decode_public(der: &[u8]) -> Option<PublicKey> {
    let info = SubjectPublicKeyInfoRef::from_der(der).ok()?;
    let (algorithm, key) = (info.algorithm, info.subject_public_key.as_bytes()?);
    let kind = algorithm.oid.to_der().ok()?;
    match &kind[..] {
        RSA_OID => decode_pkcs1_public(key).map(PublicKey::Rsa),
        DH_OID => {
            let (group, value) = (parse_dh(algorithm)?, UintRef::from_der(key).ok()?);
            Some(PublicKey::Dh(group, der::uint_to_bytes(value).to_vec()))
        }
        EC_OID => Some(PublicKey::Ec(curve(algorithm)?, key.to_vec())),
        kind => {
            let edwards = || Edwards::from_params(kind).filter(|curve| curve.length() == key.len());
            let montgomery = || Montgomery::from_params(kind).filter(|curve| curve.length() == key.len());
            let plain = || edwards().map(|curve| PublicKey::Edwards(curve, key.to_vec()));
            let agreeing = || montgomery().map(|curve| PublicKey::Montgomery(curve, key.to_vec()));
            let ml_dsa = || ml_dsa_set(kind).map(|set| PublicKey::MlDsa(set, key.to_vec()));
            let slh_dsa = || slh_dsa_set(kind).map(|set| PublicKey::SlhDsa(set, key.to_vec()));
            let ml_kem = || ml_kem_set(kind).map(|set| PublicKey::MlKem(set, key.to_vec()));
            plain().or_else(agreeing).or_else(ml_dsa).or_else(slh_dsa).or_else(ml_kem)
        }
    }
}

/// Returns the subjectPublicKey bytes of any SubjectPublicKeyInfo, ignoring trailing data. Key identifiers are computed
/// from them (RFC 5280 §4.2.1.2).
pub fn public_bits(der: &[u8]) -> Option<&[u8]> {
    let info = der::DerReader::new(der).take_tlv(der::SEQUENCE)?;
    SubjectPublicKeyInfoRef::from_der(info).ok()?.subject_public_key.as_bytes()
}

/// RSAPublicKey (RFC 8017 §A.1.1), as in `BEGIN RSA PUBLIC KEY`.
pub fn decode_pkcs1_public(der: &[u8]) -> Option<RsaPublic> {
    RsaPublicKeyRef::from_der(der).ok().map(|key| rsa_public(key.modulus, key.public_exponent))
}

fn rsa_public(modulus: UintRef<'_>, exponent: UintRef<'_>) -> RsaPublic {
    RsaPublic {
        modulus: der::uint_to_bytes(modulus).to_vec(),
        public_exponent: der::uint_to_bytes(exponent).to_vec(),
    }
}

fn parse_rsa(der: &[u8]) -> Option<RsaParts> {
    let key = RsaPrivateKeyRef::from_der(der).ok().filter(|key| key.other_prime_infos.is_none())?;
    let secret = |number| Secret::from(der::uint_to_bytes(number));
    Some(RsaParts {
        public: rsa_public(key.modulus, key.public_exponent),
        private_exponent: secret(key.private_exponent),
        prime_1: secret(key.prime1),
        prime_2: secret(key.prime2),
        exponent_1: secret(key.exponent1),
        exponent_2: secret(key.exponent2),
        coefficient: secret(key.coefficient),
    })
}

/// Parses an ECPrivateKey. `curve` is the curve that the enclosing structure names, if any.
fn parse_ec(curve: Option<Curve>, der: &[u8]) -> Option<PrivateKey> {
    let key = EcPrivateKey::from_der(der).ok()?;
    let named_curve = match key.parameters.and_then(|parameters| parameters.named_curve()) {
        Some(oid) => Some(Curve::from_params(&oid.to_der().ok()?)?),
        None => None,
    };
    let curve =
        curve.or(named_curve).filter(|curve| named_curve.is_none_or(|named_curve| named_curve == *curve))?;
    Some(PrivateKey::Ec(curve, Secret::from(key.private_key), key.public_key.map(<[u8]>::to_vec)))
}

fn ml_dsa_set(oid: &[u8]) -> Option<ml_dsa::Set> {
    ml_dsa::Set::ALL.into_iter().find(|set| set.oid_der() == oid)
}

fn slh_dsa_set(oid: &[u8]) -> Option<slh_dsa::Set> {
    slh_dsa::Set::ALL.into_iter().find(|set| set.oid_der() == oid)
}

fn ml_kem_set(oid: &[u8]) -> Option<ml_kem::Set> {
    ml_kem::Set::ALL.into_iter().find(|set| set.oid_der() == oid)
}

fn parse_seed_and_value(der: &[u8]) -> Option<SeedAndValue> {
    let whole = AnyRef::from_der(der).ok()?;
    match whole.tag() {
        SEED_ONLY_TAG => Some(SeedAndValue::of(whole.value(), &[])),
        Tag::OctetString => Some(SeedAndValue::of(&[], whole.value())),
        _ => {
            let both = whole.sequence(|both| -> ::der::Result<(&OctetStringRef, &OctetStringRef)> {
                Ok((both.decode()?, both.decode()?))
            });
            both.ok().map(|(seed, value)| SeedAndValue::of(seed.as_bytes(), value.as_bytes()))
        }
    }
}

/// Parses a DHParameter (PKCS #3 §9). The optional private value length is ignored, because it matters only for key
/// generation.
fn parse_dh(algorithm: AlgorithmIdentifierRef<'_>) -> Option<dh::Group> {
    let parameters = algorithm.parameters?.sequence(|parameters| -> ::der::Result<_> {
        let (prime, base) = (UintRef::decode(parameters)?, UintRef::decode(parameters)?);
        let _bits: Option<UintRef<'_>> = parameters.decode()?;
        Ok((prime, base))
    });
    let (prime, base) = parameters.ok()?;
    dh::Group::new(der::uint_to_bytes(prime), der::uint_to_bytes(base)).ok()
}

fn encode_dh_parameters(group: &dh::Group) -> ::der::Result<Vec<u8>> {
    [der::number(group.prime())?, der::number(&[2])?].to_der()
}

/// SubjectPublicKeyInfo of a Diffie-Hellman key.
pub fn dh_public_info(group: &dh::Group, public: &[u8]) -> Vec<u8> {
    public_info(&[DH_OID, &encode_dh_parameters(group).unwrap_or_default()], &der::integer(public))
}

/// Encodes a SubjectPublicKeyInfo. `algorithm_parts` holds the DER of the algorithm's OID and of its optional
/// parameter. Returns an empty vector for a key of more than 256 MiB.
pub fn public_info(algorithm_parts: &[&[u8]], key: &[u8]) -> Vec<u8> {
    let info = || {
        let subject_public_key = BitStringRef::from_bytes(key)?;
        SubjectPublicKeyInfoRef { algorithm: algorithm(algorithm_parts)?, subject_public_key }.to_der()
    };
    info().unwrap_or_default()
}

/// SubjectPublicKeyInfo of an RSA key.
pub fn rsa_public_info(key: &RsaPublic) -> Vec<u8> {
    let (modulus, public_exponent) = (der::number(&key.modulus), der::number(&key.public_exponent));
    let numbers =
        modulus.and_then(|modulus| RsaPublicKeyRef { modulus, public_exponent: public_exponent? }.to_der());
    public_info(&[RSA_OID, NULL], &numbers.unwrap_or_default())
}

/// SubjectPublicKeyInfo of an EC key; `point` is uncompressed, without an OCTET STRING.
pub fn ec_public_info(curve: Curve, point: &[u8]) -> Vec<u8> {
    public_info(&[EC_OID, curve.oid_der()], point)
}

/// SubjectPublicKeyInfo of an Ed25519 key.
pub fn ed25519_public_info(public: &[u8; 32]) -> Vec<u8> {
    public_info(&[Edwards::Ed25519.oid_der()], public)
}

#[cfg(test)]
mod tests {
    use super::der::{OCTET_STRING, SEQUENCE};
    use super::*;

    #[test]
    fn ed25519_is_rfc8410() {
        // RFC 8410 §10.3: the example private key.
        let seed = [
            0xd4, 0xee, 0x72, 0xdb, 0xf9, 0x13, 0x58, 0x4a, 0xd5, 0xb6, 0xd8, 0xf1, 0xf7, 0x69, 0xf8, 0xad,
            0x3a, 0xfe, 0x7c, 0x28, 0xcb, 0xf1, 0xd4, 0xfb, 0xe0, 0x97, 0xa8, 0x8f, 0x44, 0x75, 0x58, 0x42,
        ];
        let encoded = encode(&PrivateKey::Edwards(Edwards::Ed25519, Secret::from(&seed[..]))).unwrap();
        assert_eq!(encoded[..16], [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20]);
        let PrivateKey::Edwards(Edwards::Ed25519, back) = decode(&encoded).unwrap() else {
            panic!("another kind")
        };
        assert_eq!(back[..], seed);
    }

    #[test]
    fn keys_round_trip_and_truncation_is_rejected() {
        let scalar = crate::ec::PrivateKey::generate(Curve::P384).unwrap();
        let point = crate::ec::PrivateKey::new(Curve::P384, &scalar).unwrap().public_point().unwrap();
        let encoded = encode(&PrivateKey::Ec(Curve::P384, scalar.clone(), Some(point.clone()))).unwrap();
        let PrivateKey::Ec(Curve::P384, back, Some(back_point)) = decode(&encoded).unwrap() else { panic!() };
        assert_eq!((back, back_point), (scalar, point));
        let parts = crate::rsa::PrivateKey::generate(2048, &[1, 0, 1]).unwrap();
        let encoded = encode(&PrivateKey::Rsa(parts.clone())).unwrap();
        let PrivateKey::Rsa(back) = decode(&encoded).unwrap() else { panic!() };
        assert_eq!((back.public, back.coefficient), (parts.public, parts.coefficient));
        for end in 0..encoded.len() {
            assert!(decode(&encoded[..end]).is_err());
        }
        assert!(decode(&[&encoded[..], &[0]].concat()).is_err());
    }

    /// Builds an Ed25519 PrivateKeyInfo with the given version. `more` is the DER of any optional fields after the key.
    fn ed25519(version: u8, seed: &[u8; 32], more: &[u8]) -> Vec<u8> {
        let (version, algorithm) =
            (der::integer(&[version]), der::element(SEQUENCE, &[Edwards::Ed25519.oid_der()]));
        let inner = der::element(OCTET_STRING, &[&der::element(OCTET_STRING, &[seed])]);
        der::element(SEQUENCE, &[&version, &algorithm, &inner, more])
    }

    #[test]
    fn both_versions_are_accepted_with_or_without_public_key() {
        let seed = [7; 32];
        let public = crate::ed25519::PrivateKey::new(&seed).unwrap().public();
        let (bits, attributes) = ([&[0], &public[..]].concat(), der::element(0xa0, &[&[0x30, 0]]));
        let own_element = der::element(0xa1, &[&der::element(3, &[&bits])]);
        for version in [0, 1] {
            for more in [&[][..], &der::element(0x81, &[&bits]), &own_element, &attributes] {
                let taken = decode(&ed25519(version, &seed, more));
                assert!(matches!(taken, Ok(PrivateKey::Edwards(_, back)) if back[..] == seed), "{more:x?}");
            }
        }
        assert!(decode(&ed25519(2, &seed, &[])).is_err());
        assert!(decode(&ed25519(1, &seed, &[4, 0])).is_err());
    }

    #[test]
    fn embedded_public_key_must_match() {
        // As in RFC 8410 §10.3: first with the matching public key, then with a different one.
        let seed = [7; 32];
        let public = crate::ed25519::PrivateKey::new(&seed).unwrap().public();
        let version_2 = |public: &[u8; 32]| ed25519(1, &seed, &der::element(0x81, &[&[0], public]));
        assert!(
            matches!(decode(&version_2(&public)), Ok(PrivateKey::Edwards(Edwards::Ed25519, back)) if back[..] == seed)
        );
        assert!(decode(&version_2(&[9; 32])).is_err());
    }

    #[test]
    fn sec1_and_spki_encodings_decode() {
        let curve = Curve::Secp256k1;
        let scalar = crate::ec::PrivateKey::generate(curve).unwrap();
        let number = der::element(OCTET_STRING, &[&scalar]);
        let named = der::element(0xa0, &[curve.oid_der()]);
        let sec1 = der::element(SEQUENCE, &[&der::integer(&[1]), &number, &named]);
        let PrivateKey::Ec(named_curve, back, None) = decode_sec1(&sec1).unwrap() else { panic!() };
        assert_eq!((named_curve, back), (curve, scalar.clone()));
        assert!(decode_sec1(&der::element(SEQUENCE, &[&der::integer(&[1]), &number])).is_err(), "no curve");
        let point = crate::ec::PrivateKey::new(curve, &scalar).unwrap().public_point().unwrap();
        let info = ec_public_info(curve, &point);
        assert_eq!(decode_public(&info), Some(PublicKey::Ec(curve, point.clone())));
        assert_eq!(public_bits(&info), Some(&point[..]));
        let rsa = RsaPublic { modulus: vec![0xc1; 256], public_exponent: vec![1, 0, 1] };
        assert_eq!(decode_public(&rsa_public_info(&rsa)), Some(PublicKey::Rsa(rsa.clone())));
        let info = ed25519_public_info(&[4; 32]);
        assert_eq!(decode_public(&info), Some(PublicKey::Edwards(Edwards::Ed25519, vec![4; 32])));
        for end in 0..info.len() {
            assert_eq!(decode_public(&info[..end]), None);
        }
        assert_eq!(decode_public(&[&info[..], &[0]].concat()), None);
    }
}
