//! RSA mechanisms (PKCS#11 3.2 §6.1). Generated keys have at least 2048 bits. Imported keys may be as small as 1024
//! bits, to support old signatures and archives.

use super::import::{build_rsa_private_attributes, build_rsa_public_attributes};
use super::key::strip_leading_zeros;
use super::operation::{BufferedTransform, BufferedVerifier, HashThenSign, HashThenVerify, run_transform};
use super::{Key, KeyMaterial, Mechanism, ParamShape, Params, Transform, Verifier, row, rsa_aes};
use crate::config::AllowSwitch;
use crate::object::Object;
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Code, Error, Result};
use strongroom_base::test_mode;
use strongroom_crypto::portable::x931;
use strongroom_crypto::{Direction, Hash, RsaParts, Secret, min_rsa_bits, rsa};

const KEY_TYPES: &[u64] = &[CKK_RSA];
const GENERATED_KEY_SIZE_RANGE: (u64, u64) = (2048, 8192);
/// Sizes of generated keys must be multiples of this many bits, as AWS-LC requires.
pub const RSA_KEY_SIZE_STEP: u64 = 128;
pub(super) const ACCEPTED_KEY_SIZE_RANGE: (u64, u64) = (1024, 8192);

type RsaKeyGeneratorFn = fn(usize, &[u8]) -> Result<RsaParts>;

/// Returns a range of key sizes as it applies in this process. Test suites use small keys, because those are quick.
pub(super) fn widen_for_tests((min, max): (u64, u64)) -> (u64, u64) {
    (if test_mode::is_on() { min_rsa_bits() } else { min }, max)
}

fn generate_pair(public: &Object, generator: RsaKeyGeneratorFn) -> Result<(KeyMaterial, KeyMaterial)> {
    let bits = public.number(CKA_MODULUS_BITS).ok_or(Error::TemplateIncomplete)?;
    let (min, max) = widen_for_tests(GENERATED_KEY_SIZE_RANGE);
    if !(min..=max).contains(&bits) || !bits.is_multiple_of(RSA_KEY_SIZE_STEP) {
        return Err(Error::KeySizeRange.because(format_args!(
            "a new RSA key has {min} to {max} bits, in multiples of {RSA_KEY_SIZE_STEP}, not {bits}"
        )));
    }
    let supplied_exponent = public.bytes(CKA_PUBLIC_EXPONENT);
    let exponent =
        if supplied_exponent.is_empty() { &[1, 0, 1] } else { strip_leading_zeros(supplied_exponent) };
    let odd = exponent.last().is_some_and(|b| b & 1 == 1) && exponent != [1];
    if !odd || exponent.len() > 4 {
        return Err(Error::TemplateInconsistent
            .because("CKA_PUBLIC_EXPONENT must be odd, above 1, and have at most 32 bits"));
    }
    let parts = generator(bits as usize, exponent)?;
    Ok((build_rsa_public_attributes(&parts.public), build_rsa_private_attributes(parts)))
}

/// Generates a key pair according to ANSI X9.31. The size must be a multiple of 256 bits, and the exponent at least
/// 65537.
fn generate_x931(bits: usize, exponent: &[u8]) -> Result<RsaParts> {
    if !bits.is_multiple_of(256) || (bits as u64) < GENERATED_KEY_SIZE_RANGE.0 {
        return Err(Error::KeySizeRange);
    }
    if exponent.len() < 3 {
        return Err(Error::TemplateInconsistent);
    }
    x931::generate(bits, exponent)
}

/// Starts a private-key operation (signing or raw RSA) whose output is as long as the modulus.
fn start_private_operation(
    key: Arc<Key>,
    f: impl Fn(&rsa::PrivateKey, &[u8], &mut [u8]) -> Result<()> + Send + 'static,
) -> Result<Box<dyn Transform>> {
    let length = key.rsa_private()?.length();
    Ok(Box::new(BufferedTransform::new(
        move |_| length,
        move |data, out| {
            f(key.rsa_private()?, data, &mut out[..length])?;
            Ok(length)
        },
    )))
}

fn sign_raw(key: &rsa::PrivateKey, data: &[u8], out: &mut [u8]) -> Result<()> {
    key.raw(&pad_left(data, key.length())?, out)
        .map_err(|error| error.because("raw RSA signs a number above 0 and below the modulus"))
}

/// Starts a public-key encryption, whose output is as long as the modulus.
fn start_public_operation(
    key: Arc<Key>,
    f: impl Fn(&rsa::PublicKey, &[u8], &mut [u8]) -> Result<()> + Send + 'static,
) -> Result<Box<dyn Transform>> {
    let length = key.rsa_public()?.length();
    Ok(Box::new(BufferedTransform::new(
        move |_| length,
        move |data, out| {
            f(key.rsa_public()?, data, &mut out[..length])?;
            Ok(length)
        },
    )))
}

/// Starts an RSA decryption with `f`. The plaintext is at least `overhead` bytes (the minimum padding) shorter than the
/// modulus.
fn start_decryption(
    key: Arc<Key>,
    overhead: usize,
    f: impl Fn(&rsa::PrivateKey, &[u8]) -> Result<Secret> + Send + 'static,
) -> Result<Box<dyn Transform>> {
    let length = key.rsa_private()?.length();
    Ok(Box::new(BufferedTransform::with_padding_removal(
        length,
        move |_| length.saturating_sub(overhead),
        move |data, out| {
            if data.len() != length {
                return Err(Error::EncryptedDataLenRange);
            }
            let plain = f(key.rsa_private()?, data).map_err(map_to_encrypted_data_error)?;
            out.get_mut(..plain.len()).ok_or(Error::GeneralError)?.copy_from_slice(&plain);
            Ok(plain.len())
        },
    )))
}

/// Maps `DataInvalid` and `DataLenRange` to `EncryptedDataInvalid` and `EncryptedDataLenRange`. Other errors are
/// unchanged.
fn map_to_encrypted_data_error(error: Error) -> Error {
    match error.code() {
        Code::DataInvalid => error.recode(Code::EncryptedDataInvalid),
        Code::DataLenRange => error.recode(Code::EncryptedDataLenRange),
        _ => error,
    }
}

fn start_verification(
    key: Arc<Key>,
    f: impl Fn(&rsa::PublicKey, &[u8], &[u8]) -> Result<()> + Send + 'static,
) -> Result<Box<dyn Verifier>> {
    key.rsa_public()?;
    Ok(Box::new(BufferedVerifier::new(move |data, signature| f(key.rsa_public()?, data, signature))))
}

/// Left-pads data with zeros to the length of the modulus, as CKM_RSA_X_509 requires.
fn pad_left(data: &[u8], length: usize) -> Result<Vec<u8>> {
    let start = length.checked_sub(data.len()).ok_or(Error::DataLenRange)?;
    let mut block = vec![0; length];
    block[start..].copy_from_slice(data);
    Ok(block)
}

fn start_pkcs1_cipher(key: Arc<Key>, _: Params, direction: Direction) -> Result<Box<dyn Transform>> {
    match direction {
        Direction::Encrypt => start_public_operation(key, |key, data, out| key.encrypt_pkcs1(data, out)),
        Direction::Decrypt => start_decryption(key, 11, |key, data| key.decrypt_pkcs1(data, &[])),
    }
}

fn pkcs1_unwrap(key: &Arc<Key>, wrapped: &[u8], lengths: &[usize]) -> Result<Secret> {
    let private = key.rsa_private()?;
    if wrapped.len() != private.length() {
        return Err(Error::EncryptedDataLenRange);
    }
    private.decrypt_pkcs1(wrapped, lengths).map_err(map_to_encrypted_data_error)
}

fn start_raw_cipher(key: Arc<Key>, _: Params, direction: Direction) -> Result<Box<dyn Transform>> {
    match direction {
        Direction::Encrypt => {
            start_public_operation(key, |key, data, out| key.raw(&pad_left(data, key.length())?, out))
        }
        Direction::Decrypt => start_decryption(key, 0, |key, data| {
            let mut plain = Secret::zeroed(key.length());
            key.raw(data, &mut plain)?;
            Ok(plain)
        }),
    }
}

fn start_oaep_cipher(key: Arc<Key>, params: Params, direction: Direction) -> Result<Box<dyn Transform>> {
    let Params::Oaep { hash, mgf, label } = params else { return Err(Error::MechanismParamInvalid) };
    match direction {
        Direction::Encrypt => {
            start_public_operation(key, move |key, data, out| key.encrypt_oaep(hash, mgf, &label, data, out))
        }
        Direction::Decrypt => start_decryption(key, 2 * hash.length() + 2, move |key, data| {
            key.decrypt_oaep(hash, mgf, &label, data)
        }),
    }
}

fn start_pkcs1_verify(key: Arc<Key>, _: Params) -> Result<Box<dyn Verifier>> {
    start_verification(key, |key, data, signature| {
        if data.len() + 11 > key.length() {
            return Err(Error::DataLenRange);
        }
        key.verify_pkcs1(data, signature)
    })
}

/// Recovers the signed block from a raw RSA signature.
fn recover_raw_signature_data(key: &rsa::PublicKey, signature: &[u8]) -> Result<Vec<u8>> {
    if signature.len() != key.length() {
        return Err(Error::SignatureLenRange);
    }
    let mut opened = vec![0; key.length()];
    key.raw(signature, &mut opened).map_err(|_| Error::SignatureInvalid)?;
    Ok(opened)
}

fn start_raw_verify(key: Arc<Key>, _: Params) -> Result<Box<dyn Verifier>> {
    start_verification(key, |key, data, signature| {
        let opened = recover_raw_signature_data(key, signature)?;
        if opened == pad_left(data, key.length())? { Ok(()) } else { Err(Error::SignatureInvalid) }
    })
}

/// Starts an RSA verify-recover operation with `f`. The recovered data is at least `overhead` bytes (the minimum
/// padding) shorter than the modulus.
fn start_verify_recover(
    key: Arc<Key>,
    overhead: usize,
    f: fn(&rsa::PublicKey, &[u8]) -> Result<Vec<u8>>,
) -> Result<Box<dyn Transform>> {
    let length = key.rsa_public()?.length();
    Ok(Box::new(BufferedTransform::with_padding_removal(
        length,
        move |_| length - overhead,
        move |signature, out| {
            let data = f(key.rsa_public()?, signature)?;
            out.get_mut(..data.len()).ok_or(Error::GeneralError)?.copy_from_slice(&data);
            Ok(data.len())
        },
    )))
}

/// Validates the PSS parameters, and returns the hash, the MGF1 hash and the salt length. If the mechanism prescribes a
/// hash (`fixed`), the parameters must name the same one. The salt must fit within the key's modulus.
fn validate_pss_params(key: &Key, params: Params, fixed: Option<Hash>) -> Result<(Hash, Hash, usize)> {
    let Params::Pss { hash, mgf, salt_length } = params else { return Err(Error::MechanismParamInvalid) };
    let encoded_length = key.size().saturating_sub(1).div_ceil(8) as usize;
    let fits = salt_length.saturating_add(hash.length() + 2) <= encoded_length;
    if fits && fixed.is_none_or(|fixed| fixed == hash) {
        Ok((hash, mgf, salt_length))
    } else {
        Err(Error::MechanismParamInvalid)
    }
}

fn start_pss_sign(key: Arc<Key>, params: Params) -> Result<Box<dyn Transform>> {
    let (hash, mgf, salt) = validate_pss_params(&key, params, None)?;
    start_private_operation(key, move |key, digest, out| key.sign_pss(hash, mgf, salt, digest, out))
}

fn start_pss_verify(key: Arc<Key>, params: Params) -> Result<Box<dyn Verifier>> {
    let (hash, mgf, salt) = validate_pss_params(&key, params, None)?;
    start_verification(key, move |key, digest, signature| key.verify_pss(hash, mgf, salt, digest, signature))
}

/// Encodes a digest as a DigestInfo, and returns a stack buffer and the length used.
fn encode_digest_info(hash: Hash, digest: &[u8]) -> ([u8; 96], usize) {
    let (prefix, mut info) = (hash.digest_info_prefix(), [0; 96]);
    info[..prefix.len()].copy_from_slice(prefix);
    info[prefix.len()..prefix.len() + digest.len()].copy_from_slice(digest);
    (info, prefix.len() + digest.len())
}

fn start_pkcs1_hash_and_sign(key: Arc<Key>, hash: Hash) -> Result<Box<dyn Transform>> {
    let length = key.rsa_private()?.length();
    Ok(Box::new(HashThenSign::new(hash, length, move |digest, out| {
        let (info, size) = encode_digest_info(hash, digest);
        key.rsa_private()?.sign_pkcs1(&info[..size], out)
    })))
}

fn start_pkcs1_hash_and_verify(key: Arc<Key>, hash: Hash) -> Result<Box<dyn Verifier>> {
    key.rsa_public()?;
    Ok(Box::new(HashThenVerify::new(hash, move |digest, signature| {
        let (info, size) = encode_digest_info(hash, digest);
        key.rsa_public()?.verify_pkcs1(&info[..size], signature)
    })))
}

fn start_pss_hash_and_sign(key: Arc<Key>, params: Params, hash: Hash) -> Result<Box<dyn Transform>> {
    let (_, mgf, salt) = validate_pss_params(&key, params, Some(hash))?;
    let length = key.rsa_private()?.length();
    Ok(Box::new(HashThenSign::new(hash, length, move |digest, out| {
        key.rsa_private()?.sign_pss(hash, mgf, salt, digest, out)
    })))
}

fn start_pss_hash_and_verify(key: Arc<Key>, params: Params, hash: Hash) -> Result<Box<dyn Verifier>> {
    let (_, mgf, salt) = validate_pss_params(&key, params, Some(hash))?;
    key.rsa_public()?;
    Ok(Box::new(HashThenVerify::new(hash, move |digest, signature| {
        key.rsa_public()?.verify_pss(hash, mgf, salt, digest, signature)
    })))
}

macro_rules! hashed {
    ($pkcs1:ident, $pss:ident, $hash:ident, $approved:expr) => {
        [
            row!($pkcs1, ParamShape::None, KEY_TYPES, ACCEPTED_KEY_SIZE_RANGE, $approved,
                sign: |key, _| start_pkcs1_hash_and_sign(key, Hash::$hash),
                verify: |key, _| start_pkcs1_hash_and_verify(key, Hash::$hash)),
            row!($pss, ParamShape::Pss, KEY_TYPES, ACCEPTED_KEY_SIZE_RANGE, $approved,
                sign: |key, params| start_pss_hash_and_sign(key, params, Hash::$hash),
                verify: |key, params| start_pss_hash_and_verify(key, params, Hash::$hash)),
        ]
    };
}

const BASIC_MECHANISM_GROUPS: [[Mechanism; 1]; 7] = [
    [row!(CKM_RSA_PKCS_KEY_PAIR_GEN, ParamShape::None, KEY_TYPES, GENERATED_KEY_SIZE_RANGE, true,
        generate_pair: |_, public, _| generate_pair(public, rsa::PrivateKey::generate))],
    [row!(CKM_RSA_X9_31_KEY_PAIR_GEN, ParamShape::None, KEY_TYPES, GENERATED_KEY_SIZE_RANGE, true,
        generate_pair: |_, public, _| generate_pair(public, generate_x931))],
    [row!(CKM_RSA_PKCS, ParamShape::None, KEY_TYPES, ACCEPTED_KEY_SIZE_RANGE, false,
        sign: |key, _| start_private_operation(key, |key, data, out| key.sign_pkcs1(data, out)),
        verify: start_pkcs1_verify,
        recover: |key, _| start_verify_recover(key, 11, rsa::PublicKey::recover_pkcs1),
        cipher: start_pkcs1_cipher,
        wrap: |key, params, plain| run_transform(start_pkcs1_cipher(Arc::clone(key), params, Direction::Encrypt)?, plain),
        unwrap_implicit_reject: pkcs1_unwrap,
        wrap_needs: AllowSwitch::UnauthenticatedWrap,
        unwrap_needs: AllowSwitch::UnauthenticatedWrap)],
    [row!(CKM_RSA_X_509, ParamShape::None, KEY_TYPES, ACCEPTED_KEY_SIZE_RANGE, false,
        sign: |key, _| start_private_operation(key, sign_raw),
        verify: start_raw_verify,
        recover: |key, _| start_verify_recover(key, 0, recover_raw_signature_data),
        cipher: start_raw_cipher)],
    [row!(CKM_RSA_PKCS_OAEP, ParamShape::Oaep, KEY_TYPES, ACCEPTED_KEY_SIZE_RANGE, true,
        cipher: start_oaep_cipher,
        wrap: |key, params, plain| run_transform(start_oaep_cipher(Arc::clone(key), params, Direction::Encrypt)?, plain),
        unwrap: |key, params, wrapped| run_transform(start_oaep_cipher(Arc::clone(key), params, Direction::Decrypt)?, wrapped))],
    [
        row!(CKM_RSA_AES_KEY_WRAP, ParamShape::RsaAes, KEY_TYPES, ACCEPTED_KEY_SIZE_RANGE, true, wrap: rsa_aes::wrap, unwrap: rsa_aes::unwrap),
    ],
    [
        row!(CKM_RSA_PKCS_PSS, ParamShape::Pss, KEY_TYPES, ACCEPTED_KEY_SIZE_RANGE, false, sign: start_pss_sign, verify: start_pss_verify),
    ],
];

const HASH_AND_SIGN_MECHANISM_GROUPS: [[Mechanism; 2]; 9] = [
    hashed!(CKM_SHA1_RSA_PKCS, CKM_SHA1_RSA_PKCS_PSS, Sha1, false),
    hashed!(CKM_SHA224_RSA_PKCS, CKM_SHA224_RSA_PKCS_PSS, Sha224, true),
    hashed!(CKM_SHA256_RSA_PKCS, CKM_SHA256_RSA_PKCS_PSS, Sha256, true),
    hashed!(CKM_SHA384_RSA_PKCS, CKM_SHA384_RSA_PKCS_PSS, Sha384, true),
    hashed!(CKM_SHA512_RSA_PKCS, CKM_SHA512_RSA_PKCS_PSS, Sha512, true),
    hashed!(CKM_SHA3_224_RSA_PKCS, CKM_SHA3_224_RSA_PKCS_PSS, Sha3_224, true),
    hashed!(CKM_SHA3_256_RSA_PKCS, CKM_SHA3_256_RSA_PKCS_PSS, Sha3_256, true),
    hashed!(CKM_SHA3_384_RSA_PKCS, CKM_SHA3_384_RSA_PKCS_PSS, Sha3_384, true),
    hashed!(CKM_SHA3_512_RSA_PKCS, CKM_SHA3_512_RSA_PKCS_PSS, Sha3_512, true),
];

pub(crate) const BASIC_MECHANISMS: &[Mechanism] = BASIC_MECHANISM_GROUPS.as_flattened();
pub(crate) const HASH_AND_SIGN_MECHANISMS: &[Mechanism] = HASH_AND_SIGN_MECHANISM_GROUPS.as_flattened();
