//! Validates imported, unwrapped and derived key material by class and key type, and computes the attributes that
//! depend on it.

use super::key::{bit_length, curve, read_rsa_private_components, rsa_public, strip_leading_zeros};
use super::secret::MAX_SECRET_LENGTH;
use super::{KeyMaterial, Params, dh, edwards, hss, ml_dsa, ml_kem, montgomery, seeded, slh_dsa};
use crate::object::template::ObjectBuilder;
use crate::object::{AttributeType, Object, Value, rules};
use cryptoki_sys::*;
use strongroom_base::error::{Code, Error, Result};
use strongroom_base::test_mode;
use strongroom_crypto::der::{self, DerReader, OCTET_STRING, OID, SEQUENCE};
use strongroom_crypto::pkcs8::{self, PrivateKey};
use strongroom_crypto::{
    self as crypto, Curve, RsaParts, RsaPublic, Secret, ec, power, rsa, triple_des, types,
};

const PRINTABLE_STRING: u8 = 0x13;

/// Validates key material passed to C_CreateObject: lengths, curves, and the consistency of its components. Returns the
/// computed attributes: CKA_MODULUS_BITS, missing CRT values, CKA_VALUE_LEN, CKA_PUBLIC_KEY_INFO, CKA_CHECK_VALUE.
/// Returns none for an object that is not a key.
pub fn validate_import(object: &Object) -> Result<KeyMaterial> {
    let Some(key_type) = object.key_type() else {
        return check_certificate_hash(object).map(|()| Vec::new());
    };
    let material = validate_key_material(object, key_type).or_else(|error| match error.code() {
        // Like a key of a type that we lack, one with another curve or group is stored, and cannot be used.
        Code::CurveNotSupported | Code::DomainParamsInvalid if test_mode::is_on() => Ok(Vec::new()),
        Code::CurveNotSupported | Code::DomainParamsInvalid => Err(error),
        _ if key_type == CKK_DES3 && object.bytes(CKA_VALUE).len() == triple_des::KEY_LENGTH => Err(error),
        _ => Err(error.because(describe_valid_material(object, key_type))),
    })?;
    let supplied = object.bytes(CKA_PUBLIC_KEY_INFO);
    let own = material.iter().find(|(kind, _)| *kind == CKA_PUBLIC_KEY_INFO).and_then(|(_, own)| own.bytes());
    match own {
        Some(own) if !supplied.is_empty() && !public_key_info_matches(supplied, own) => {
            Err(Error::AttributeValueInvalid.because("CKA_PUBLIC_KEY_INFO is not that of this key"))
        }
        _ => Ok(material),
    }
}

/// Names the limits of an imported key. Other tokens store any bytes, and fail only when the key is used.
fn describe_valid_material(object: &Object, key_type: u64) -> String {
    let (min, max) = super::rsa::widen_for_tests(super::rsa::ACCEPTED_KEY_SIZE_RANGE);
    let bits = bit_length(object.bytes(CKA_MODULUS));
    let length = object.bytes(CKA_VALUE).len();
    match (object.class(), key_type) {
        (CKO_SECRET_KEY, _) => match valid_key_lengths(key_type) {
            [] => format!("CKA_VALUE has {length} bytes, but a secret has 1 to {MAX_SECRET_LENGTH}"),
            lengths if lengths.contains(&length) => "the parts of CKA_VALUE must differ".into(),
            lengths => format!("CKA_VALUE has {length} bytes, but a key of this type has one of {lengths:?}"),
        },
        (_, CKK_RSA) if !(min..=max).contains(&bits) => {
            format!("CKA_MODULUS has {bits} bits, but an RSA key has {min} to {max}")
        }
        (_, CKK_RSA) => {
            "the numbers of an RSA key must agree, and CKA_PUBLIC_EXPONENT must be odd and small".into()
        }
        (_, CKK_EC | CKK_EC_EDWARDS | CKK_EC_MONTGOMERY) => {
            "CKA_EC_POINT or CKA_VALUE is not a key on the curve in CKA_EC_PARAMS".into()
        }
        _ => "CKA_VALUE is not a valid key with these parameters".into(),
    }
}

/// Checks that the CKA_PUBLIC_KEY_INFO supplied with a key matches the one computed from the key. The supplied value
/// may encode the algorithm differently, and may use a compressed point.
fn public_key_info_matches(supplied: &[u8], own: &[u8]) -> bool {
    let (Some(supplied), Some(own)) = (pkcs8::public_bits(supplied), pkcs8::public_bits(own)) else {
        return false;
    };
    let compressed = || {
        let ([sign @ (2 | 3), x @ ..], [4, point @ ..]) = (supplied, own) else { return false };
        let last = point.last().copied().unwrap_or_default();
        point.len() == 2 * x.len() && point.starts_with(x) && *sign == 2 + (last & 1)
    };
    supplied == own || compressed()
}

fn validate_key_material(object: &Object, key_type: u64) -> Result<KeyMaterial> {
    match (object.class(), key_type) {
        (CKO_SECRET_KEY, _) => build_secret_key_attributes(key_type, Secret::from(object.bytes(CKA_VALUE)))
            .map(KeyMaterial::from),
        (CKO_PUBLIC_KEY, CKK_RSA) => {
            let public = rsa_public(object);
            rsa::PublicKey::new(&public)?;
            Ok(build_rsa_public_attributes(&public))
        }
        (CKO_PRIVATE_KEY, CKK_RSA) => {
            let parts = complete_rsa_key(read_rsa_private_components(object, |kind| object.bytes(kind)))?;
            rsa::PrivateKey::new(&parts)?;
            Ok(build_rsa_private_attributes(parts))
        }
        (CKO_PUBLIC_KEY, CKK_EC) => {
            let curve = curve(object)?;
            let key = ec::PublicKey::new(curve, extract_ec_point_bytes(curve, object.bytes(CKA_EC_POINT))?)?;
            Ok(build_ec_public_attributes(curve, &key.point()))
        }
        (CKO_PRIVATE_KEY, CKK_EC) => {
            let curve = curve(object)?;
            let material = build_ec_private_attributes(curve, object.bytes(CKA_VALUE))?;
            let supplied = object.bytes(CKA_EC_POINT);
            if !supplied.is_empty() {
                let public = ec::PublicKey::new(curve, extract_ec_point_bytes(curve, supplied)?)?;
                check_point_matches(&material, &public.point())?;
            }
            Ok(material)
        }
        (CKO_PUBLIC_KEY | CKO_PRIVATE_KEY, CKK_EC_EDWARDS) => edwards::validate_import(object),
        (CKO_PUBLIC_KEY | CKO_PRIVATE_KEY, CKK_EC_MONTGOMERY) => montgomery::validate_import(object),
        (CKO_PUBLIC_KEY | CKO_PRIVATE_KEY, CKK_DH) => dh::validate_import(object),
        (CKO_PUBLIC_KEY | CKO_PRIVATE_KEY, CKK_ML_DSA) => ml_dsa::validate_import(object),
        (CKO_PUBLIC_KEY | CKO_PRIVATE_KEY, CKK_SLH_DSA) => slh_dsa::validate_import(object),
        (CKO_PUBLIC_KEY, CKK_HSS) => hss::validate_import(object),
        (CKO_PUBLIC_KEY | CKO_PRIVATE_KEY, CKK_ML_KEM) => ml_kem::validate_import(object),
        (class, _) if rules::is_stored_only(class, key_type) => Ok(Vec::new()),
        _ => Err(Error::AttributeValueInvalid),
    }
}

/// Fails if the length of CKA_HASH_OF_CERTIFICATE does not match the algorithm in CKA_NAME_HASH_ALGORITHM. The check is
/// skipped for an unsupported algorithm.
fn check_certificate_hash(object: &Object) -> Result<()> {
    let (hash, algorithm) = (object.bytes(CKA_HASH_OF_CERTIFICATE), object.number(CKA_NAME_HASH_ALGORITHM));
    let digest = algorithm.and_then(|id| super::find(id).ok()).and_then(|row| row.digest);
    match digest {
        Some(digest) if !hash.is_empty() && digest(Params::None)?.finish_length() != hash.len() => {
            Err(Error::AttributeValueInvalid)
        }
        _ => Ok(()),
    }
}

/// Completes an imported RSA key by computing missing CRT values from n, e and d. Any primes that the caller supplied
/// must match.
fn complete_rsa_key(mut parts: RsaParts) -> Result<RsaParts> {
    if parts.public.public_exponent.is_empty() {
        parts.public.public_exponent = public_exponent(&parts)?;
    }
    let supplied = [&parts.prime_1, &parts.prime_2];
    let rest = [&parts.exponent_1, &parts.exponent_2, &parts.coefficient];
    if supplied.iter().chain(&rest).all(|part| !part.is_empty()) {
        return Ok(parts);
    }
    let whole = rsa::PrivateKey::complete(&parts.public, &parts.private_exponent)?;
    let stray = |prime: &Secret| !prime.is_empty() && *prime != whole.prime_1 && *prime != whole.prime_2;
    if supplied.into_iter().any(stray) { Err(Error::AttributeValueInvalid) } else { Ok(whole) }
}

/// Recovers the public exponent of an RSA private key that was imported without one (PKCS#11 requires only n and d).
/// Tries each common exponent, and returns `TemplateIncomplete` if none is the inverse of d.
fn public_exponent(parts: &RsaParts) -> Result<Vec<u8>> {
    const COMMON_EXPONENTS: [&[u8]; 5] = [&[1, 0, 1], &[3], &[17], &[5], &[1, 1]];
    let modulus = &parts.public.modulus;
    let lengths = crypto::min_rsa_bits() as usize / 8..=1024;
    if modulus.last().is_none_or(|last| last & 1 == 0) || !lengths.contains(&modulus.len()) {
        return Err(Error::AttributeValueInvalid);
    }
    let signed = power::power(&[2], &parts.private_exponent, modulus)?;
    let fits = |exponent: &&[u8]| {
        let opened = power::power(&signed, exponent, modulus);
        opened.is_ok_and(|opened| strip_leading_zeros(&opened) == [2])
    };
    COMMON_EXPONENTS.into_iter().find(fits).map(<[u8]>::to_vec).ok_or(Error::TemplateIncomplete)
}

/// Fails if the public point supplied with a private key does not match that key.
fn check_point_matches(material: &KeyMaterial, point: &[u8]) -> Result<()> {
    let own = (CKA_EC_POINT, Value::Bytes(der::element(OCTET_STRING, &[point])));
    if material.contains(&own) { Ok(()) } else { Err(Error::AttributeValueInvalid) }
}

/// Strips the zeros that CKM_AES_KEY_WRAP appended to pad a key to a multiple of 8 bytes. The real length comes from
/// the DER encoding of a private key, or from `declared_length` (from the template) for a secret key. If the trailing
/// bytes are not such padding, they are kept and make the key invalid.
pub fn strip_zero_padding(class: u64, mut bytes: Secret, declared_length: Option<usize>) -> Secret {
    let length = match class {
        CKO_PRIVATE_KEY => DerReader::new(&bytes).take_tlv(SEQUENCE).map(<[u8]>::len),
        _ => declared_length,
    };
    let fill = length.and_then(|length| bytes.get(length..));
    if let (Some(length), true) = (length, fill.is_some_and(|fill| fill.iter().all(|byte| *byte == 0))) {
        // Strip only as many zeros as key wrapping could have added. Otherwise a template with a short length could
        // truncate a longer key that ends in zeros.
        if length.max(9).next_multiple_of(8) == bytes.len() {
            bytes.truncate(length);
        }
    }
    bytes
}

/// Parses unwrapped or derived bytes into the key material attributes for `class` and `key_type`. Returns
/// `WrappedKeyInvalid` if the bytes do not encode a key of that type.
pub fn parse_key_material(class: u64, key_type: u64, bytes: &Secret) -> Result<KeyMaterial> {
    if class == CKO_SECRET_KEY {
        return build_secret_key_attributes(key_type, bytes.clone()).map(KeyMaterial::from);
    }
    if class != CKO_PRIVATE_KEY {
        return Err(Error::TemplateInconsistent);
    }
    let checked = |result: Result<KeyMaterial>| result.map_err(|_| Error::WrappedKeyInvalid);
    match (pkcs8::decode_wrapped(bytes)?, key_type) {
        (PrivateKey::Rsa(parts), CKK_RSA) => {
            rsa::PrivateKey::new(&parts).map_err(|_| Error::WrappedKeyInvalid)?;
            Ok(build_rsa_private_attributes(parts))
        }
        (PrivateKey::Ec(curve, scalar, point), CKK_EC) => {
            let mut material = checked(build_ec_private_attributes(curve, &scalar))?;
            if let Some(point) = point {
                let public = ec::PublicKey::new(curve, &point).map_err(|_| Error::WrappedKeyInvalid)?;
                check_point_matches(&material, &public.point()).map_err(|_| Error::WrappedKeyInvalid)?;
            }
            material.push((CKA_EC_PARAMS, Value::Bytes(curve.oid_der().to_vec())));
            Ok(material)
        }
        (PrivateKey::Edwards(curve, seed), CKK_EC_EDWARDS) => {
            checked(edwards::build_unwrapped_key_attributes(curve, seed))
        }
        (PrivateKey::Montgomery(curve, value), CKK_EC_MONTGOMERY) => {
            checked(montgomery::build_unwrapped_key_attributes(curve, value))
        }
        (PrivateKey::Dh(group, private), CKK_DH) => {
            checked(dh::build_unwrapped_key_attributes(&group, private))
        }
        (PrivateKey::MlDsa(set, parts), CKK_ML_DSA) => {
            checked(seeded::validate_private_key::<crypto::ml_dsa::PrivateKey>(set, parts))
        }
        (PrivateKey::SlhDsa(set, bytes), CKK_SLH_DSA) => {
            checked(crypto::slh_dsa::PrivateKey::new(set, &bytes).map(slh_dsa::build_private_key_attributes))
        }
        (PrivateKey::MlKem(set, parts), CKK_ML_KEM) => {
            checked(seeded::validate_private_key::<crypto::ml_kem::PrivateKey>(set, parts))
        }
        _ => Err(Error::WrappedKeyInvalid),
    }
}

/// Returns the valid lengths, in bytes, for a secret key of this type. An empty slice means that any length is valid.
pub fn valid_key_lengths(key_type: u64) -> &'static [usize] {
    match key_type {
        CKK_AES => &[16, 24, 32],
        CKK_AES_XTS => &[32, 64],
        CKK_CHACHA20 => &[32],
        CKK_DES3 => &[triple_des::KEY_LENGTH],
        _ => &[],
    }
}

/// Returns CKA_VALUE_LEN and CKA_VALUE of a secret key. Fails as [`check_secret_key_value`] does.
pub fn build_secret_key_attributes(key_type: u64, value: Secret) -> Result<[(AttributeType, Value); 2]> {
    check_secret_key_value(key_type, &value)?;
    Ok([(CKA_VALUE_LEN, Value::Ulong(value.len() as u64)), (CKA_VALUE, Value::Secret(value))])
}

/// Completes an unwrapped or derived secret key. Fails as [`check_secret_key_value`] does.
pub(crate) fn complete_secret_key(builder: ObjectBuilder, key_type: u64, value: Secret) -> Result<Object> {
    check_secret_key_value(key_type, &value)?;
    builder.complete_secret_key(value)
}

/// Returns `AttributeValueInvalid` if the value is not valid for a secret key of this type.
pub(crate) fn check_secret_key_value(key_type: u64, value: &Secret) -> Result<()> {
    let valid = match key_type {
        CKK_AES => matches!(value.len(), 16 | 24 | 32),
        CKK_DES3 => triple_des::is_valid_key(value),
        CKK_CHACHA20 => value.len() == 32,
        CKK_AES_XTS => types::is_xts_key(value),
        CKK_GENERIC_SECRET | CKK_HKDF => true,
        other => rules::HMAC_KEY_TYPES.contains(&other) || rules::is_stored_only(CKO_SECRET_KEY, other),
    };
    if key_type == CKK_DES3 && !valid && value.len() == triple_des::KEY_LENGTH {
        let reason =
            "a triple DES key whose first two or last two parts are equal is equivalent to single DES";
        return Err(Error::AttributeValueInvalid.because(reason));
    }
    if !valid || !(1..=MAX_SECRET_LENGTH).contains(&(value.len() as u64)) {
        return Err(Error::AttributeValueInvalid);
    }
    Ok(())
}

fn build_public_key_info_attribute(info: Vec<u8>) -> (u64, Value) {
    (CKA_PUBLIC_KEY_INFO, Value::Bytes(info))
}

pub(super) fn build_rsa_public_attributes(public: &RsaPublic) -> KeyMaterial {
    vec![
        (CKA_MODULUS_BITS, Value::Ulong(bit_length(&public.modulus))),
        (CKA_MODULUS, Value::Bytes(public.modulus.clone())),
        (CKA_PUBLIC_EXPONENT, Value::Bytes(public.public_exponent.clone())),
        build_public_key_info_attribute(pkcs8::rsa_public_info(public)),
    ]
}

pub(super) fn build_rsa_private_attributes(parts: RsaParts) -> KeyMaterial {
    let info = build_public_key_info_attribute(pkcs8::rsa_public_info(&parts.public));
    vec![
        (CKA_MODULUS, Value::Bytes(parts.public.modulus)),
        (CKA_PUBLIC_EXPONENT, Value::Bytes(parts.public.public_exponent)),
        (CKA_PRIVATE_EXPONENT, Value::Secret(parts.private_exponent)),
        (CKA_PRIME_1, Value::Secret(parts.prime_1)),
        (CKA_PRIME_2, Value::Secret(parts.prime_2)),
        (CKA_EXPONENT_1, Value::Secret(parts.exponent_1)),
        (CKA_EXPONENT_2, Value::Secret(parts.exponent_2)),
        (CKA_COEFFICIENT, Value::Secret(parts.coefficient)),
        info,
    ]
}

pub(super) fn build_ec_public_attributes(curve: Curve, point: &[u8]) -> KeyMaterial {
    vec![
        (CKA_EC_POINT, Value::Bytes(der::element(OCTET_STRING, &[point]))),
        build_public_key_info_attribute(pkcs8::ec_public_info(curve, point)),
    ]
}

/// Returns the attributes of an EC private key. The scalar is padded to the length of a field element.
pub(super) fn build_ec_private_attributes(curve: Curve, scalar: &[u8]) -> Result<KeyMaterial> {
    let point = ec::PrivateKey::new(curve, scalar)?.public_point()?;
    let (digits, mut value) = (strip_leading_zeros(scalar), Secret::zeroed(curve.field_length()));
    let start = value.len().checked_sub(digits.len()).ok_or(Error::AttributeValueInvalid)?;
    value[start..].copy_from_slice(digits);
    let mut material = build_ec_public_attributes(curve, &point);
    material.push((CKA_VALUE, Value::Secret(value)));
    Ok(material)
}

/// The public attributes of an Edwards or Montgomery key: its point, and its CKA_PUBLIC_KEY_INFO with the OID of the
/// curve.
pub(super) fn build_raw_point_public_attributes(oid: &[u8], point: &[u8]) -> KeyMaterial {
    vec![
        (CKA_EC_POINT, Value::Bytes(der::element(OCTET_STRING, &[point]))),
        build_public_key_info_attribute(pkcs8::public_info(&[oid], point)),
    ]
}

/// Returns the material of an Edwards or Montgomery private key, after checking that a point in its template matches
/// the key.
pub(super) fn check_supplied_point(
    object: &Object,
    length: usize,
    material: KeyMaterial,
) -> Result<KeyMaterial> {
    let supplied = object.bytes(CKA_EC_POINT);
    if !supplied.is_empty() {
        check_point_matches(&material, extract_fixed_length_point(length, supplied)?)?;
    }
    Ok(material)
}

/// Splits the attributes of a new elliptic curve key into (public key attributes, private key attributes). The private
/// key also gets CKA_EC_PARAMS from the public template.
pub(super) fn split_key_pair_attributes(
    public: &Object,
    mut private: KeyMaterial,
) -> (KeyMaterial, KeyMaterial) {
    let is_public = |kind| matches!(kind, CKA_EC_POINT | CKA_PUBLIC_KEY_INFO);
    let public_material = private.iter().filter(|(kind, _)| is_public(*kind)).cloned().collect();
    private.push((CKA_EC_PARAMS, Value::Bytes(public.bytes(CKA_EC_PARAMS).to_vec())));
    (public_material, private)
}

/// Returns the error for an unsupported CKA_EC_PARAMS: `CurveNotSupported` if it names a curve, otherwise
/// `DomainParamsInvalid`. `known` has the names of the key type's curves.
pub(super) fn unknown_curve_error(params: &[u8], known: &[&str]) -> Error {
    let named = [OID, PRINTABLE_STRING].iter().any(|tag| {
        let mut reader = DerReader::new(params);
        reader.take(*tag).is_some() && reader.is_empty()
    });
    if named {
        Error::CurveNotSupported.because(format_args!(
            "CKA_EC_PARAMS {:.64} names a curve that this key type does not have; it has {}",
            strongroom_base::format::hex(params),
            known.join(", ")
        ))
    } else {
        Error::DomainParamsInvalid
            .because("CKA_EC_PARAMS has to name its curve; explicit parameters are not supported")
    }
}

/// Returns the `length` bytes of an Edwards or Montgomery point. The input may be a DER OCTET STRING, as PKCS#11
/// specifies, or raw bytes.
pub(super) fn extract_fixed_length_point(length: usize, bytes: &[u8]) -> Result<&[u8]> {
    let inner = bytes.strip_prefix(&[OCTET_STRING, length as u8]).filter(|rest| rest.len() == length);
    Some(inner.unwrap_or(bytes)).filter(|point| point.len() == length).ok_or(Error::AttributeValueInvalid)
}

/// Returns the bytes of an EC point. The input may be a DER OCTET STRING, as PKCS#11 specifies, or raw bytes.
pub(super) fn extract_ec_point_bytes(curve: Curve, bytes: &[u8]) -> Result<&[u8]> {
    let length = curve.field_length();
    let plausible = |point: &&[u8]| point.len() == 1 + 2 * length || point.len() == 1 + length;
    let mut reader = DerReader::new(bytes);
    let inner = reader.take(OCTET_STRING).filter(|_| reader.is_empty());
    inner.filter(plausible).or(Some(bytes).filter(plausible)).ok_or(Error::AttributeValueInvalid)
}
