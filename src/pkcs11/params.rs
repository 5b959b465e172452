//! Parses mechanism parameters from the caller's memory. The mechanism table specifies which structure each mechanism
//! takes.

mod cloudhsm;
mod ike;
mod kdf;
mod message;
mod tls;

pub(crate) use kdf::write_additional_key_handles;
pub(crate) use message::{
    read_message_mechanism, read_message_params, read_wrap_params, write_nonce_and_tag, write_wrap_nonce,
    write_wrap_nonce_and_tag,
};
pub(crate) use tls::write_derivation_outputs;

use super::memory::{bytes, output_buffer, read};
use super::remote::{declare_in_out, is_recording};
use super::{trace, trace_format};
use crate::attributes::MAX_UNCHECKED_VALUE_LENGTH;
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Hash;
use strongroom_crypto::derive::AgreementKdf;
use strongroom_crypto::guarded::heap;
use strongroom_model::mechanism::params::{BytesOrKey, Iv, Prf};
use strongroom_model::mechanism::{self, GcmParams, Mechanism, ParamShape, Params};

/// CK_GCM_PARAMS without the field ulIvBits, an older layout that some clients still use.
#[repr(C)]
#[derive(Clone, Copy)]
struct GcmParamsWithoutIvBits {
    pIv: *mut CK_BYTE,
    ulIvLen: CK_ULONG,
    pAAD: *mut CK_BYTE,
    ulAADLen: CK_ULONG,
    ulTagBits: CK_ULONG,
}

/// The PKCS#11 identifiers of a hash: as a mechanism, as an MGF, as an X9.63 KDF, as a one-step KDF, and as an HMAC
/// mechanism.
struct HashIdentifiers(
    CK_MECHANISM_TYPE,
    Option<CK_RSA_PKCS_MGF_TYPE>,
    Option<CK_EC_KDF_TYPE>,
    Option<CK_EC_KDF_TYPE>,
    CK_MECHANISM_TYPE,
    Hash,
);

const HASHES: &[HashIdentifiers] = &[
    HashIdentifiers(
        CKM_SHA_1,
        Some(CKG_MGF1_SHA1),
        Some(CKD_SHA1_KDF),
        Some(CKD_SHA1_KDF_SP800),
        CKM_SHA_1_HMAC,
        Hash::Sha1,
    ),
    HashIdentifiers(
        CKM_SHA224,
        Some(CKG_MGF1_SHA224),
        Some(CKD_SHA224_KDF),
        Some(CKD_SHA224_KDF_SP800),
        CKM_SHA224_HMAC,
        Hash::Sha224,
    ),
    HashIdentifiers(
        CKM_SHA256,
        Some(CKG_MGF1_SHA256),
        Some(CKD_SHA256_KDF),
        Some(CKD_SHA256_KDF_SP800),
        CKM_SHA256_HMAC,
        Hash::Sha256,
    ),
    HashIdentifiers(
        CKM_SHA384,
        Some(CKG_MGF1_SHA384),
        Some(CKD_SHA384_KDF),
        Some(CKD_SHA384_KDF_SP800),
        CKM_SHA384_HMAC,
        Hash::Sha384,
    ),
    HashIdentifiers(
        CKM_SHA512,
        Some(CKG_MGF1_SHA512),
        Some(CKD_SHA512_KDF),
        Some(CKD_SHA512_KDF_SP800),
        CKM_SHA512_HMAC,
        Hash::Sha512,
    ),
    HashIdentifiers(CKM_SHA512_224, None, None, None, CKM_SHA512_224_HMAC, Hash::Sha512_224),
    HashIdentifiers(CKM_SHA512_256, None, None, None, CKM_SHA512_256_HMAC, Hash::Sha512_256),
    HashIdentifiers(
        CKM_SHA3_224,
        Some(CKG_MGF1_SHA3_224),
        Some(CKD_SHA3_224_KDF),
        Some(CKD_SHA3_224_KDF_SP800),
        CKM_SHA3_224_HMAC,
        Hash::Sha3_224,
    ),
    HashIdentifiers(
        CKM_SHA3_256,
        Some(CKG_MGF1_SHA3_256),
        Some(CKD_SHA3_256_KDF),
        Some(CKD_SHA3_256_KDF_SP800),
        CKM_SHA3_256_HMAC,
        Hash::Sha3_256,
    ),
    HashIdentifiers(
        CKM_SHA3_384,
        Some(CKG_MGF1_SHA3_384),
        Some(CKD_SHA3_384_KDF),
        Some(CKD_SHA3_384_KDF_SP800),
        CKM_SHA3_384_HMAC,
        Hash::Sha3_384,
    ),
    HashIdentifiers(
        CKM_SHA3_512,
        Some(CKG_MGF1_SHA3_512),
        Some(CKD_SHA3_512_KDF),
        Some(CKD_SHA3_512_KDF_SP800),
        CKM_SHA3_512_HMAC,
        Hash::Sha3_512,
    ),
    HashIdentifiers(
        CKM_BLAKE2B_160,
        None,
        None,
        Some(CKD_BLAKE2B_160_KDF),
        CKM_BLAKE2B_160_HMAC,
        Hash::Blake2b160,
    ),
    HashIdentifiers(
        CKM_BLAKE2B_256,
        None,
        None,
        Some(CKD_BLAKE2B_256_KDF),
        CKM_BLAKE2B_256_HMAC,
        Hash::Blake2b256,
    ),
    HashIdentifiers(
        CKM_BLAKE2B_384,
        None,
        None,
        Some(CKD_BLAKE2B_384_KDF),
        CKM_BLAKE2B_384_HMAC,
        Hash::Blake2b384,
    ),
    HashIdentifiers(
        CKM_BLAKE2B_512,
        None,
        None,
        Some(CKD_BLAKE2B_512_KDF),
        CKM_BLAKE2B_512_HMAC,
        Hash::Blake2b512,
    ),
];

fn find_hash(fits: impl Fn(&HashIdentifiers) -> bool) -> Result<Hash> {
    HASHES.iter().find(|row| fits(row)).map(|row| row.5).ok_or(Error::MechanismParamInvalid)
}

fn hash_from_mechanism(id: CK_MECHANISM_TYPE) -> Result<Hash> {
    find_hash(|row| row.0 == id)
}

fn hash_from_mgf(id: CK_RSA_PKCS_MGF_TYPE) -> Result<Hash> {
    find_hash(|row| row.1 == Some(id))
}

/// Maps a MAC mechanism to its pseudo-random function.
fn prf_from_mechanism(id: CK_MECHANISM_TYPE) -> Result<Prf> {
    if id == CKM_AES_CMAC { Ok(Prf::AesCmac) } else { find_hash(|row| row.4 == id).map(Prf::Hmac) }
}

fn parse_ecdh_kdf(id: CK_EC_KDF_TYPE) -> Result<Option<AgreementKdf>> {
    if id == CKD_NULL {
        return Ok(None);
    }
    let x963 = find_hash(|row| row.2 == Some(id)).map(AgreementKdf::X963);
    x963.or_else(|_| find_hash(|row| row.3 == Some(id)).map(AgreementKdf::OneStep)).map(Some)
}

/// Reads a CK_MECHANISM. Returns its entry in the mechanism table, and its parameter as an owned value.
///
/// # Safety
/// `input` is NULL or points to a mechanism whose parameter is valid for `ulParameterLen` bytes.
pub(crate) unsafe fn read_mechanism(input: *const CK_MECHANISM) -> Result<(&'static Mechanism, Params)> {
    let mut params = Params::None;
    // SAFETY: `read_mechanism_into` has the same requirements as this function.
    let row = unsafe { read_mechanism_into(&mut params, input)? };
    Ok((row, params))
}

/// Like [`read_mechanism`], but writes the parameter into `params`. This avoids moving a `Params` value, which costs as
/// much as parsing it.
///
/// # Safety
/// As for [`read_mechanism`].
pub(crate) unsafe fn read_mechanism_into(
    params: &mut Params,
    input: *const CK_MECHANISM,
) -> Result<&'static Mechanism> {
    // SAFETY: the caller guarantees that the mechanism and its parameter are valid.
    unsafe {
        let address = input;
        let input = read(address)?;
        let row =
            mechanism::find(input.mechanism).map_err(|_| build_unknown_mechanism_error(input.mechanism));
        let row = row.and_then(|row| {
            read_params_into(params, row.params, input.pParameter.cast(), input.ulParameterLen).map(|()| row)
        });
        trace::annotate_input(address, || {
            trace_format::format_mechanism(&input, row.clone().map(|_| &*params))
        });
        row
    }
}

#[cold]
fn build_unknown_mechanism_error(mechanism: CK_MECHANISM_TYPE) -> Error {
    Error::MechanismInvalid.because(format_args!(
        "the mechanism {mechanism:#x} is not supported; in particular, none uses MD5, DSA, GOST or single DES, \
         or derives with triple DES"
    ))
}

/// Reads a parameter structure. Returns `MechanismParamInvalid` unless `length` is exactly the structure's size.
#[inline(always)]
unsafe fn read_struct<T: Copy>(pointer: *const u8, length: CK_ULONG) -> Result<T> {
    if pointer.is_null() || length != size_of::<T>() as CK_ULONG {
        return Err(Error::MechanismParamInvalid);
    }
    // SAFETY: the caller's buffer has exactly the size of a `T`, and `T` is plain data.
    unsafe { read(pointer.cast()) }
}

/// Copies the bytes that a field of a parameter points to.
unsafe fn copy_bytes(pointer: *const u8, length: CK_ULONG) -> Result<Vec<u8>> {
    // SAFETY: the caller guarantees that `pointer` is NULL or valid for `length` bytes.
    let field = unsafe { borrow_bytes(pointer, length)? };
    // Many fields of one request can name the same bytes.
    if length > MAX_UNCHECKED_VALUE_LENGTH {
        heap::check_allocation(field.len())?;
    }
    Ok(field.to_vec())
}

/// Borrows the bytes that a field of a parameter points to.
#[inline(always)]
unsafe fn borrow_bytes<'a>(pointer: *const u8, length: CK_ULONG) -> Result<&'a [u8]> {
    const MAX_FIELD_LENGTH: CK_ULONG = 16 << 20;
    if length > MAX_FIELD_LENGTH {
        return Err(Error::MechanismParamInvalid);
    }
    // SAFETY: the caller guarantees that `pointer` is NULL or valid for `length` bytes.
    unsafe { bytes(pointer, length) }.map_err(|_| Error::MechanismParamInvalid)
}

fn to_usize_within_param_limit(number: CK_ULONG) -> Result<usize> {
    usize::try_from(number).ok().filter(|n| *n <= 1 << 20).ok_or(Error::MechanismParamInvalid)
}

unsafe fn read_params_into(
    out: &mut Params,
    shape: ParamShape,
    pointer: *const u8,
    length: CK_ULONG,
) -> Result<()> {
    // SAFETY: the caller guarantees that the parameter and the pointers in it are valid.
    unsafe {
        match shape {
            // For a mechanism without a parameter, programs may leave `pParameter` and `ulParameterLen` uninitialised,
            // so both are ignored.
            ParamShape::None => *out = Params::None,
            ParamShape::OptionalIv(_) | ParamShape::Eddsa | ParamShape::SignContext if pointer.is_null() => {
                *out = Params::None;
            }
            _ if pointer.is_null() && length > 0 => return Err(Error::ArgumentsBad),
            ParamShape::Gcm => read_gcm_params_into(out, pointer, length)?,
            _ => *out = read_params(shape, pointer, length)?,
        }
    }
    Ok(())
}

unsafe fn read_params(shape: ParamShape, pointer: *const u8, length: CK_ULONG) -> Result<Params> {
    // SAFETY: the caller guarantees that the parameter and the pointers in it are valid; each structure is copied
    // whole.
    unsafe {
        match shape {
            ParamShape::OptionalIv(_) | ParamShape::Eddsa | ParamShape::SignContext if length == 0 => {
                Ok(Params::None)
            }
            ParamShape::Iv(size) | ParamShape::OptionalIv(size) if length == size as CK_ULONG => {
                copy_bytes(pointer, length).map(Params::Iv)
            }
            ParamShape::MacLength => {
                to_usize_within_param_limit(read_struct::<CK_ULONG>(pointer, length)?).map(Params::MacLength)
            }
            ParamShape::Pss => {
                let input: CK_RSA_PKCS_PSS_PARAMS = read_struct(pointer, length)?;
                Ok(Params::Pss {
                    hash: hash_from_mechanism(input.hashAlg)?,
                    mgf: hash_from_mgf(input.mgf)?,
                    salt_length: to_usize_within_param_limit(input.sLen)?,
                })
            }
            ParamShape::Oaep => {
                let (hash, mgf, label) = read_oaep_params(read_struct(pointer, length)?)?;
                Ok(Params::Oaep { hash, mgf, label })
            }
            ParamShape::RsaAes => {
                let input: CK_RSA_AES_KEY_WRAP_PARAMS = read_struct(pointer, length)?;
                let inner = read(input.pOAEPParams).map_err(|_| Error::MechanismParamInvalid)?;
                let (hash, mgf, label) = read_oaep_params(inner)?;
                Ok(Params::RsaAes {
                    key_bits: to_usize_within_param_limit(input.ulAESKeyBits)?,
                    hash,
                    mgf,
                    label,
                })
            }
            ParamShape::Ctr => {
                let input: CK_AES_CTR_PARAMS = read_struct(pointer, length)?;
                let counter_bits = to_usize_within_param_limit(input.ulCounterBits)? as u32;
                Ok(Params::Ctr { counter_bits, block: input.cb })
            }
            ParamShape::Ecdh => {
                let input: CK_ECDH1_DERIVE_PARAMS = read_struct(pointer, length)?;
                let kdf = parse_ecdh_kdf(input.kdf)?;
                Ok(Params::Ecdh {
                    kdf,
                    shared: read_shared_data(kdf, input.pSharedData, input.ulSharedDataLen)?,
                    public: copy_bytes(input.pPublicData, input.ulPublicDataLen)?,
                })
            }
            ParamShape::EcdhAes => {
                let input: CK_ECDH_AES_KEY_WRAP_PARAMS = read_struct(pointer, length)?;
                let kdf = parse_ecdh_kdf(input.kdf)?;
                Ok(Params::EcdhAes {
                    key_bits: to_usize_within_param_limit(input.ulAESKeyBits)?,
                    kdf,
                    shared: read_shared_data(kdf, input.pSharedData, input.ulSharedDataLen)?,
                })
            }
            ParamShape::Ccm => {
                let input: CK_CCM_PARAMS = read_struct(pointer, length)?;
                Ok(Params::Ccm {
                    // A length that overflows `usize` is clamped. No message is that long, so the operation later fails
                    // because the data is shorter than declared.
                    data_length: usize::try_from(input.ulDataLen).unwrap_or(usize::MAX),
                    nonce: copy_bytes(input.pNonce, input.ulNonceLen)?,
                    aad: copy_bytes(input.pAAD, input.ulAADLen)?,
                    tag_length: to_usize_within_param_limit(input.ulMACLen)?,
                })
            }
            ParamShape::ChaCha20 => read_chacha20_params(read_struct(pointer, length)?),
            ParamShape::ChaCha20Poly1305 => {
                let input: CK_SALSA20_CHACHA20_POLY1305_PARAMS = read_struct(pointer, length)?;
                Ok(Params::ChaCha20Poly1305 {
                    nonce: read_chacha20_nonce(input.pNonce, input.ulNonceLen)?,
                    aad: copy_bytes(input.pAAD, input.ulAADLen)?,
                })
            }
            ParamShape::Eddsa => {
                let input: CK_EDDSA_PARAMS = read_struct(pointer, length)?;
                let context = copy_bytes(input.pContextData, input.ulContextDataLen)?;
                Ok(Params::Eddsa { prehash: input.phFlag != 0, context })
            }
            ParamShape::Hkdf => kdf::read_hkdf_params(read_struct(pointer, length)?),
            ParamShape::Kdf | ParamShape::FeedbackKdf => kdf::read_sp800_108_params(shape, pointer, length),
            ParamShape::CloudHsmKdf => cloudhsm::read_kdf_params(read_struct(pointer, length)?),
            ParamShape::KeyHandle => Ok(Params::Other(BytesOrKey::Key(read_struct(pointer, length)?))),
            ParamShape::StringData => {
                let input: CK_KEY_DERIVATION_STRING_DATA = read_struct(pointer, length)?;
                Ok(Params::Other(BytesOrKey::Bytes(copy_bytes(input.pData, input.ulLen)?)))
            }
            ParamShape::CbcData => {
                let input: CK_AES_CBC_ENCRYPT_DATA_PARAMS = read_struct(pointer, length)?;
                Ok(Params::CbcData { iv: input.iv, data: copy_bytes(input.pData, input.length)? })
            }
            ParamShape::PublicValue if length > 0 => {
                Ok(Params::Other(BytesOrKey::Bytes(copy_bytes(pointer, length)?)))
            }
            ParamShape::BitPosition => to_usize_within_param_limit(read_struct::<CK_ULONG>(pointer, length)?)
                .map(Params::BitPosition),
            ParamShape::TlsMaster
            | ParamShape::TlsMasterDh
            | ParamShape::TlsExtendedMaster
            | ParamShape::TlsExtendedMasterDh
            | ParamShape::TlsKeys
            | ParamShape::TlsSafeKeys
            | ParamShape::TlsKdf
            | ParamShape::TlsMac => tls::read_tls_params(shape, pointer, length),
            ParamShape::IkePrf | ParamShape::Ike1Prf | ParamShape::Ike1Extended | ParamShape::Ike2PrfPlus => {
                ike::read_ike_params(shape, pointer, length)
            }
            ParamShape::Pbkdf2 => kdf::read_pbkdf2_params(read_struct(pointer, length)?),
            ParamShape::SignContext => {
                let input: CK_SIGN_ADDITIONAL_CONTEXT = read_struct(pointer, length)?;
                read_sign_context(input.hedgeVariant, input.pContext, input.ulContextLen, None)
            }
            ParamShape::HashSignContext => {
                let input: CK_HASH_SIGN_ADDITIONAL_CONTEXT = read_struct(pointer, length)?;
                let hash = hash_from_mechanism(input.hash).map_err(|_| Error::MechanismParamInvalid)?;
                read_sign_context(input.hedgeVariant, input.pContext, input.ulContextLen, Some(hash))
            }
            _ => Err(Error::MechanismParamInvalid),
        }
    }
}

/// Reads the shared data for the KDF of an ECDH derivation. Without a KDF (CKD_NULL), the length must be 0.
unsafe fn read_shared_data(
    kdf: Option<AgreementKdf>,
    pointer: *const u8,
    length: CK_ULONG,
) -> Result<Vec<u8>> {
    if kdf.is_none() && length > 0 {
        return Err(Error::MechanismParamInvalid);
    }
    // SAFETY: the caller guarantees that `pointer` is NULL or valid for `length` bytes.
    unsafe { copy_bytes(pointer, length) }
}

/// Reads CK_CHACHA20_PARAMS: a little-endian block counter of 4 or 8 bytes, and a nonce. The structure gives both
/// lengths in bits.
unsafe fn read_chacha20_params(input: CK_CHACHA20_PARAMS) -> Result<Params> {
    if !matches!(input.blockCounterBits, 32 | 64) || !matches!(input.ulNonceBits, 64 | 96 | 192) {
        return Err(Error::MechanismParamInvalid);
    }
    // SAFETY: the caller guarantees that both pointers are valid for their lengths.
    let (counter, nonce) = unsafe {
        (
            copy_bytes(input.pBlockCounter, input.blockCounterBits / 8)?,
            copy_bytes(input.pNonce, input.ulNonceBits / 8)?,
        )
    };
    let block = counter.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte));
    Ok(Params::ChaCha20 { block, nonce })
}

/// Reads the 12-byte nonce of RFC 8439. PKCS#11 specifies its length in bits, but many clients pass bytes, so both 96
/// and 12 are accepted.
unsafe fn read_chacha20_nonce(pointer: *const u8, length: CK_ULONG) -> Result<[u8; 12]> {
    if !matches!(length, 12 | 96) {
        return Err(Error::MechanismParamInvalid);
    }
    // SAFETY: the caller guarantees that `pointer` is NULL or points to the nonce.
    let bytes = unsafe { copy_bytes(pointer, 12)? };
    bytes[..].try_into().map_err(|_| Error::MechanismParamInvalid)
}

/// Builds the signing parameters from the caller's context string and hedging preference.
unsafe fn read_sign_context(
    hedge: CK_HEDGE_TYPE,
    context: *const u8,
    length: CK_ULONG,
    hash: Option<Hash>,
) -> Result<Params> {
    if hedge > CKH_DETERMINISTIC_REQUIRED {
        return Err(Error::MechanismParamInvalid);
    }
    // SAFETY: the caller guarantees that `context` is NULL or valid for `length` bytes.
    let context = unsafe { copy_bytes(context, length)? };
    Ok(Params::SignContext { deterministic: hedge == CKH_DETERMINISTIC_REQUIRED, context, hash })
}

/// Reads CK_RSA_PKCS_OAEP_PARAMS. Returns the OAEP hash, the MGF1 hash and the label.
unsafe fn read_oaep_params(input: CK_RSA_PKCS_OAEP_PARAMS) -> Result<(Hash, Hash, Vec<u8>)> {
    // Several clients express "no label" as a source of 0 with no data, so that is accepted too.
    let labelled = input.source == CKZ_DATA_SPECIFIED;
    if !labelled && (input.source != 0 || input.ulSourceDataLen != 0) {
        return Err(Error::MechanismParamInvalid);
    }
    // SAFETY: the caller guarantees that the source data is valid for its length.
    let label = unsafe { copy_bytes(input.pSourceData.cast(), input.ulSourceDataLen)? };
    Ok((hash_from_mechanism(input.hashAlg)?, hash_from_mgf(input.mgf)?, label))
}

/// Returns the pointer to the caller's AES-GCM IV.
///
/// # Safety
/// `input` points to a CK_MECHANISM with a GCM parameter that `read_mechanism` has already parsed successfully.
unsafe fn iv_pointer(input: *const CK_MECHANISM) -> Result<*mut CK_BYTE> {
    // SAFETY: the mechanism has a GCM parameter, and the IV pointer is the first field of both layouts.
    unsafe { read(read(input)?.pParameter.cast::<*mut CK_BYTE>().cast_const()) }
}

/// Marks the caller's AES-GCM IV buffer as an output of a call that is forwarded to a remote service, if the token may
/// generate the IV. This allows [`write_iv`] to write it.
///
/// # Safety
/// `input` points to a CK_MECHANISM that `read_mechanism` has already parsed successfully.
pub(crate) unsafe fn declare_iv_output(input: *const CK_MECHANISM, params: &Params) -> Result<()> {
    if let Params::Gcm { iv, .. } = params
        && is_recording()
        && params.has_zero_iv()
    {
        // SAFETY: `input` was already parsed successfully, and its parameter is a GCM structure.
        declare_in_out(unsafe { iv_pointer(input)? }, iv.len());
    }
    Ok(())
}

/// Writes the IV that the token generated into the caller's IV buffer.
///
/// # Safety
/// `input` points to a CK_MECHANISM that was already parsed successfully, with a GCM parameter whose IV is as long as
/// `generated`.
pub(crate) unsafe fn write_iv(input: *const CK_MECHANISM, generated: &[u8]) -> Result<()> {
    // SAFETY: the caller guarantees that the IV buffer has this length.
    unsafe { output_buffer(iv_pointer(input)?, generated.len() as CK_ULONG)?.copy_from_slice(generated) };
    Ok(())
}

unsafe fn read_gcm_params_into(out: &mut Params, pointer: *const u8, length: CK_ULONG) -> Result<()> {
    // SAFETY: the caller guarantees that the parameter is valid.
    let params = unsafe { borrow_gcm_params(pointer, length)? };
    *out = Params::Gcm { iv: Iv::default(), aad: params.aad.to_vec(), tag_bits: params.tag_bits };
    if let Params::Gcm { iv, .. } = out {
        iv.set(params.iv);
    }
    Ok(())
}

/// Borrows a CK_GCM_PARAMS of either layout.
///
/// # Safety
/// `pointer` is NULL or valid for `length` bytes, and so are the pointers in it. The result must not outlive the call.
#[inline(always)]
pub(crate) unsafe fn borrow_gcm_params<'a>(pointer: *const u8, length: CK_ULONG) -> Result<GcmParams<'a>> {
    // SAFETY: the caller guarantees that the parameter is valid; its length identifies the layout.
    unsafe {
        let (iv, iv_length, aad, aad_length, tag_bits) =
            if length == size_of::<GcmParamsWithoutIvBits>() as CK_ULONG {
                let input: GcmParamsWithoutIvBits = read_struct(pointer, length)?;
                (input.pIv, input.ulIvLen, input.pAAD, input.ulAADLen, input.ulTagBits)
            } else {
                let input: CK_GCM_PARAMS = read_struct(pointer, length)?;
                (input.pIv, input.ulIvLen, input.pAAD, input.ulAADLen, input.ulTagBits)
            };
        to_usize_within_param_limit(iv_length)?;
        Ok(GcmParams {
            iv: borrow_bytes(iv, iv_length)?,
            aad: borrow_bytes(aad, aad_length)?,
            tag_bits: to_usize_within_param_limit(tag_bits)?,
        })
    }
}
