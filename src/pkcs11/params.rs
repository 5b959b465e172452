//! Parses mechanism parameters from the caller's memory. The mechanism table specifies which structure each mechanism
//! takes.

mod cloudhsm;
mod ike;
mod kdf;
mod message;
mod tls;

pub use kdf::give_handles;
pub use message::{give_message, give_nonce, give_wrapped, message, message_mechanism, wrapping};
pub use tls::give_derived;

use super::memory::{bytes, read, room};
use super::remote::{expect_also, is_recording};
use super::{describe, trace};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Hash;
use strongroom_crypto::derive::Agreement;
use strongroom_model::mechanism::params::{Input, Iv, Prf};
use strongroom_model::mechanism::{self, Mechanism, Params, Shape};

/// CK_GCM_PARAMS without the field ulIvBits, an older layout that some clients still use.
#[repr(C)]
#[derive(Clone, Copy)]
struct ShortGcmParams {
    pIv: *mut CK_BYTE,
    ulIvLen: CK_ULONG,
    pAAD: *mut CK_BYTE,
    ulAADLen: CK_ULONG,
    ulTagBits: CK_ULONG,
}

/// The PKCS#11 identifiers of a hash: as a mechanism, as an MGF, as an X9.63 KDF, as a one-step KDF, and as an HMAC
/// mechanism.
struct HashRow(
    CK_MECHANISM_TYPE,
    Option<CK_RSA_PKCS_MGF_TYPE>,
    Option<CK_EC_KDF_TYPE>,
    Option<CK_EC_KDF_TYPE>,
    CK_MECHANISM_TYPE,
    Hash,
);

const HASHES: &[HashRow] = &[
    HashRow(
        CKM_SHA_1,
        Some(CKG_MGF1_SHA1),
        Some(CKD_SHA1_KDF),
        Some(CKD_SHA1_KDF_SP800),
        CKM_SHA_1_HMAC,
        Hash::Sha1,
    ),
    HashRow(
        CKM_SHA224,
        Some(CKG_MGF1_SHA224),
        Some(CKD_SHA224_KDF),
        Some(CKD_SHA224_KDF_SP800),
        CKM_SHA224_HMAC,
        Hash::Sha224,
    ),
    HashRow(
        CKM_SHA256,
        Some(CKG_MGF1_SHA256),
        Some(CKD_SHA256_KDF),
        Some(CKD_SHA256_KDF_SP800),
        CKM_SHA256_HMAC,
        Hash::Sha256,
    ),
    HashRow(
        CKM_SHA384,
        Some(CKG_MGF1_SHA384),
        Some(CKD_SHA384_KDF),
        Some(CKD_SHA384_KDF_SP800),
        CKM_SHA384_HMAC,
        Hash::Sha384,
    ),
    HashRow(
        CKM_SHA512,
        Some(CKG_MGF1_SHA512),
        Some(CKD_SHA512_KDF),
        Some(CKD_SHA512_KDF_SP800),
        CKM_SHA512_HMAC,
        Hash::Sha512,
    ),
    HashRow(CKM_SHA512_224, None, None, None, CKM_SHA512_224_HMAC, Hash::Sha512_224),
    HashRow(CKM_SHA512_256, None, None, None, CKM_SHA512_256_HMAC, Hash::Sha512_256),
    HashRow(
        CKM_SHA3_224,
        Some(CKG_MGF1_SHA3_224),
        Some(CKD_SHA3_224_KDF),
        Some(CKD_SHA3_224_KDF_SP800),
        CKM_SHA3_224_HMAC,
        Hash::Sha3_224,
    ),
    HashRow(
        CKM_SHA3_256,
        Some(CKG_MGF1_SHA3_256),
        Some(CKD_SHA3_256_KDF),
        Some(CKD_SHA3_256_KDF_SP800),
        CKM_SHA3_256_HMAC,
        Hash::Sha3_256,
    ),
    HashRow(
        CKM_SHA3_384,
        Some(CKG_MGF1_SHA3_384),
        Some(CKD_SHA3_384_KDF),
        Some(CKD_SHA3_384_KDF_SP800),
        CKM_SHA3_384_HMAC,
        Hash::Sha3_384,
    ),
    HashRow(
        CKM_SHA3_512,
        Some(CKG_MGF1_SHA3_512),
        Some(CKD_SHA3_512_KDF),
        Some(CKD_SHA3_512_KDF_SP800),
        CKM_SHA3_512_HMAC,
        Hash::Sha3_512,
    ),
    HashRow(CKM_BLAKE2B_160, None, None, Some(CKD_BLAKE2B_160_KDF), CKM_BLAKE2B_160_HMAC, Hash::Blake2b160),
    HashRow(CKM_BLAKE2B_256, None, None, Some(CKD_BLAKE2B_256_KDF), CKM_BLAKE2B_256_HMAC, Hash::Blake2b256),
    HashRow(CKM_BLAKE2B_384, None, None, Some(CKD_BLAKE2B_384_KDF), CKM_BLAKE2B_384_HMAC, Hash::Blake2b384),
    HashRow(CKM_BLAKE2B_512, None, None, Some(CKD_BLAKE2B_512_KDF), CKM_BLAKE2B_512_HMAC, Hash::Blake2b512),
];

fn found(fits: impl Fn(&HashRow) -> bool) -> Result<Hash> {
    HASHES.iter().find(|row| fits(row)).map(|row| row.5).ok_or(Error::MechanismParamInvalid)
}

fn hash(id: CK_MECHANISM_TYPE) -> Result<Hash> {
    found(|row| row.0 == id)
}

fn mgf(id: CK_RSA_PKCS_MGF_TYPE) -> Result<Hash> {
    found(|row| row.1 == Some(id))
}

/// Maps a MAC mechanism to its pseudo-random function.
fn prf(id: CK_MECHANISM_TYPE) -> Result<Prf> {
    if id == CKM_AES_CMAC { Ok(Prf::AesCmac) } else { found(|row| row.4 == id).map(Prf::Hmac) }
}

fn ecdh_kdf(id: CK_EC_KDF_TYPE) -> Result<Option<Agreement>> {
    if id == CKD_NULL {
        return Ok(None);
    }
    let x963 = found(|row| row.2 == Some(id)).map(Agreement::X963);
    x963.or_else(|_| found(|row| row.3 == Some(id)).map(Agreement::OneStep)).map(Some)
}

/// Reads a CK_MECHANISM. Returns its entry in the mechanism table, and its parameter as an owned value.
///
/// # Safety
/// `input` is NULL or points to a mechanism whose parameter is valid for `ulParameterLen` bytes.
pub unsafe fn mechanism(given: *const CK_MECHANISM) -> Result<(&'static Mechanism, Params)> {
    let mut params = Params::None;
    // SAFETY: `mechanism_into` has the same requirements as this function.
    let row = unsafe { mechanism_into(&mut params, given)? };
    Ok((row, params))
}

/// Like [`mechanism`], but writes the parameter in place, because moving it costs as much as reading it.
///
/// # Safety
/// As for [`mechanism`].
pub unsafe fn mechanism_into(params: &mut Params, given: *const CK_MECHANISM) -> Result<&'static Mechanism> {
    // SAFETY: the caller guarantees that the mechanism and its parameter are valid.
    unsafe {
        let place = given;
        let given = read(place)?;
        let row = mechanism::find(given.mechanism);
        let row = row.and_then(|row| {
            fill(params, row.params, given.pParameter.cast(), given.ulParameterLen).map(|()| row)
        });
        trace::note(place, || describe::mechanism(&given, row.map(|_| &*params)));
        row
    }
}

/// Reads a structure; `MechanismParamInvalid` unless the length is exactly its size.
unsafe fn structure<T: Copy>(pointer: *const u8, length: CK_ULONG) -> Result<T> {
    if pointer.is_null() || length != size_of::<T>() as CK_ULONG {
        return Err(Error::MechanismParamInvalid);
    }
    // SAFETY: it has the size of a `T`, which is plain data.
    unsafe { read(pointer.cast()) }
}

/// Copies the bytes that a field of a parameter points to.
unsafe fn inner(pointer: *const u8, length: CK_ULONG) -> Result<Vec<u8>> {
    const LARGEST: CK_ULONG = 16 << 20;
    if length > LARGEST {
        return Err(Error::MechanismParamInvalid);
    }
    // SAFETY: the caller guarantees that `pointer` is NULL or valid for `length` bytes.
    unsafe { bytes(pointer, length) }.map(<[u8]>::to_vec).map_err(|_| Error::MechanismParamInvalid)
}

fn small(number: CK_ULONG) -> Result<usize> {
    usize::try_from(number).ok().filter(|n| *n <= 1 << 20).ok_or(Error::MechanismParamInvalid)
}

unsafe fn fill(out: &mut Params, shape: Shape, pointer: *const u8, length: CK_ULONG) -> Result<()> {
    // SAFETY: the caller guarantees that the parameter and the pointers in it are valid.
    unsafe {
        match shape {
            // Without a parameter, programs leave both fields uninitialised, so they are ignored.
            Shape::None => *out = Params::None,
            Shape::OptionalIv(_) | Shape::Eddsa | Shape::SignContext if pointer.is_null() => {
                *out = Params::None;
            }
            _ if pointer.is_null() && length > 0 => return Err(Error::ArgumentsBad),
            Shape::Gcm => gcm(out, pointer, length)?,
            _ => *out = params(shape, pointer, length)?,
        }
    }
    Ok(())
}

unsafe fn params(shape: Shape, pointer: *const u8, length: CK_ULONG) -> Result<Params> {
    // SAFETY: the caller guarantees that the parameter and the pointers in it are valid; each structure is copied
    // whole.
    unsafe {
        match shape {
            Shape::OptionalIv(_) | Shape::Eddsa | Shape::SignContext if length == 0 => Ok(Params::None),
            Shape::Iv(size) | Shape::OptionalIv(size) if length == size as CK_ULONG => {
                inner(pointer, length).map(Params::Iv)
            }
            Shape::MacLength => small(structure::<CK_ULONG>(pointer, length)?).map(Params::MacLength),
            Shape::Pss => {
                let given: CK_RSA_PKCS_PSS_PARAMS = structure(pointer, length)?;
                Ok(Params::Pss {
                    hash: hash(given.hashAlg)?,
                    mgf: mgf(given.mgf)?,
                    salt_length: small(given.sLen)?,
                })
            }
            Shape::Oaep => {
                let (hash, mgf, label) = oaep(structure(pointer, length)?)?;
                Ok(Params::Oaep { hash, mgf, label })
            }
            Shape::RsaAes => {
                let given: CK_RSA_AES_KEY_WRAP_PARAMS = structure(pointer, length)?;
                let inner = read(given.pOAEPParams).map_err(|_| Error::MechanismParamInvalid)?;
                let (hash, mgf, label) = oaep(inner)?;
                Ok(Params::RsaAes { key_bits: small(given.ulAESKeyBits)?, hash, mgf, label })
            }
            Shape::Ctr => {
                let given: CK_AES_CTR_PARAMS = structure(pointer, length)?;
                let counter_bits = small(given.ulCounterBits)? as u32;
                if !(1..=128).contains(&counter_bits) {
                    return Err(Error::MechanismParamInvalid);
                }
                Ok(Params::Ctr { counter_bits, block: given.cb })
            }
            Shape::Ecdh => {
                let given: CK_ECDH1_DERIVE_PARAMS = structure(pointer, length)?;
                let kdf = ecdh_kdf(given.kdf)?;
                Ok(Params::Ecdh {
                    kdf,
                    shared: shared(kdf, given.pSharedData, given.ulSharedDataLen)?,
                    public: inner(given.pPublicData, given.ulPublicDataLen)?,
                })
            }
            Shape::EcdhAes => {
                let given: CK_ECDH_AES_KEY_WRAP_PARAMS = structure(pointer, length)?;
                let kdf = ecdh_kdf(given.kdf)?;
                Ok(Params::EcdhAes {
                    key_bits: small(given.ulAESKeyBits)?,
                    kdf,
                    shared: shared(kdf, given.pSharedData, given.ulSharedDataLen)?,
                })
            }
            Shape::Ccm => {
                let given: CK_CCM_PARAMS = structure(pointer, length)?;
                Ok(Params::Ccm {
                    // A length that does not fit is larger than any message, so it is refused when the data turns
                    // out shorter.
                    data_length: usize::try_from(given.ulDataLen).unwrap_or(usize::MAX),
                    nonce: inner(given.pNonce, given.ulNonceLen)?,
                    aad: inner(given.pAAD, given.ulAADLen)?,
                    tag_length: small(given.ulMACLen)?,
                })
            }
            Shape::ChaCha20 => chacha20(structure(pointer, length)?),
            Shape::ChaCha20Poly1305 => {
                let given: CK_SALSA20_CHACHA20_POLY1305_PARAMS = structure(pointer, length)?;
                Ok(Params::ChaCha20Poly1305 {
                    nonce: short_nonce(given.pNonce, given.ulNonceLen)?,
                    aad: inner(given.pAAD, given.ulAADLen)?,
                })
            }
            Shape::Eddsa => {
                let given: CK_EDDSA_PARAMS = structure(pointer, length)?;
                let context = inner(given.pContextData, given.ulContextDataLen)?;
                Ok(Params::Eddsa { prehash: given.phFlag != 0, context })
            }
            Shape::Hkdf => kdf::hkdf(structure(pointer, length)?),
            Shape::Kdf | Shape::FeedbackKdf => kdf::sp800_108(shape, pointer, length),
            Shape::CloudHsmKdf => cloudhsm::kdf(structure(pointer, length)?),
            Shape::KeyHandle => Ok(Params::Other(Input::Key(structure(pointer, length)?))),
            Shape::StringData => {
                let given: CK_KEY_DERIVATION_STRING_DATA = structure(pointer, length)?;
                Ok(Params::Other(Input::Bytes(inner(given.pData, given.ulLen)?)))
            }
            Shape::CbcData => {
                let given: CK_AES_CBC_ENCRYPT_DATA_PARAMS = structure(pointer, length)?;
                Ok(Params::CbcData { iv: given.iv, data: inner(given.pData, given.length)? })
            }
            Shape::PublicValue if length > 0 => Ok(Params::Other(Input::Bytes(inner(pointer, length)?))),
            Shape::BitPosition => small(structure::<CK_ULONG>(pointer, length)?).map(Params::BitPosition),
            Shape::TlsMaster
            | Shape::TlsMasterDh
            | Shape::TlsExtendedMaster
            | Shape::TlsExtendedMasterDh
            | Shape::TlsKeys
            | Shape::TlsSafeKeys
            | Shape::TlsKdf
            | Shape::TlsMac => tls::params(shape, pointer, length),
            Shape::IkePrf | Shape::Ike1Prf | Shape::Ike1Extended | Shape::Ike2PrfPlus => {
                ike::params(shape, pointer, length)
            }
            Shape::Pbkdf2 => kdf::pbkdf2(structure(pointer, length)?),
            Shape::SignContext => {
                let given: CK_SIGN_ADDITIONAL_CONTEXT = structure(pointer, length)?;
                sign_context(given.hedgeVariant, given.pContext, given.ulContextLen, None)
            }
            Shape::HashSignContext => {
                let given: CK_HASH_SIGN_ADDITIONAL_CONTEXT = structure(pointer, length)?;
                let hash = hash(given.hash).ok().filter(|hash| hash.is_nist());
                let hash = hash.ok_or(Error::MechanismParamInvalid)?;
                sign_context(given.hedgeVariant, given.pContext, given.ulContextLen, Some(hash))
            }
            _ => Err(Error::MechanismParamInvalid),
        }
    }
}

/// Reads the shared data of an ECDH key derivation function. CKD_NULL takes none, so the pointer is then not read.
unsafe fn shared(kdf: Option<Agreement>, pointer: *const u8, length: CK_ULONG) -> Result<Vec<u8>> {
    if kdf.is_none() && length > 0 {
        return Err(Error::MechanismParamInvalid);
    }
    // SAFETY: the caller guarantees that `pointer` is NULL or valid for `length` bytes.
    unsafe { inner(pointer, length) }
}

/// A little-endian block number of 4 or 8 bytes, and a nonce. Both lengths are given in bits.
unsafe fn chacha20(given: CK_CHACHA20_PARAMS) -> Result<Params> {
    if !matches!(given.blockCounterBits, 32 | 64) || !matches!(given.ulNonceBits, 64 | 96 | 192) {
        return Err(Error::MechanismParamInvalid);
    }
    // SAFETY: the caller guarantees that both pointers are valid for their lengths.
    let (counter, nonce) = unsafe {
        (inner(given.pBlockCounter, given.blockCounterBits / 8)?, inner(given.pNonce, given.ulNonceBits / 8)?)
    };
    let block = counter.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte));
    Ok(Params::ChaCha20 { block, nonce })
}

/// The 12-byte nonce of RFC 8439. The standard gives its length in bits, many clients give it in bytes.
unsafe fn short_nonce(pointer: *const u8, length: CK_ULONG) -> Result<[u8; 12]> {
    if !matches!(length, 12 | 96) {
        return Err(Error::MechanismParamInvalid);
    }
    // SAFETY: the caller guarantees that `pointer` is NULL or points to the nonce.
    let bytes = unsafe { inner(pointer, 12)? };
    bytes[..].try_into().map_err(|_| Error::MechanismParamInvalid)
}

/// The context of a signature, and whether the signature is hedged.
unsafe fn sign_context(
    hedge: CK_HEDGE_TYPE,
    context: *const u8,
    length: CK_ULONG,
    hash: Option<Hash>,
) -> Result<Params> {
    if hedge > CKH_DETERMINISTIC_REQUIRED {
        return Err(Error::MechanismParamInvalid);
    }
    // SAFETY: the caller guarantees that `context` is NULL or valid for `length` bytes.
    let context = unsafe { inner(context, length)? };
    Ok(Params::SignContext { deterministic: hedge == CKH_DETERMINISTIC_REQUIRED, context, hash })
}

/// Returns the hash, the hash of MGF1, and the label.
unsafe fn oaep(given: CK_RSA_PKCS_OAEP_PARAMS) -> Result<(Hash, Hash, Vec<u8>)> {
    // Source 0 with no data is how several clients say "no label".
    let labelled = given.source == CKZ_DATA_SPECIFIED;
    if !labelled && (given.source != 0 || given.ulSourceDataLen != 0) {
        return Err(Error::MechanismParamInvalid);
    }
    // SAFETY: the caller guarantees that the source data is valid for its length.
    let label = unsafe { inner(given.pSourceData.cast(), given.ulSourceDataLen)? };
    Ok((hash(given.hashAlg)?, mgf(given.mgf)?, label))
}

/// Returns the pointer to the caller's AES-GCM IV.
///
/// # Safety
/// `input` is a mechanism that was read before, with a GCM parameter.
unsafe fn iv_place(given: *const CK_MECHANISM) -> Result<*mut CK_BYTE> {
    // SAFETY: the mechanism has a GCM parameter, and the IV pointer is the first field of both layouts.
    unsafe { read(read(given)?.pParameter.cast::<*mut CK_BYTE>().cast_const()) }
}

/// Declares, for a remote call, the IV that [`write_iv`] will write for an encryption with this parameter.
///
/// # Safety
/// `input` is a mechanism that was read before.
pub unsafe fn expect_iv(given: *const CK_MECHANISM, params: &Params) -> Result<()> {
    if let Params::Gcm { iv, .. } = params
        && is_recording()
        && params.has_blank_iv()
    {
        // SAFETY: the mechanism was read before, and has a GCM parameter.
        expect_also(unsafe { iv_place(given)? }, iv.len());
    }
    Ok(())
}

/// Writes the IV that the token generated into the caller's IV buffer.
///
/// # Safety
/// `input` is a mechanism that was read before, with a GCM parameter whose IV is as long as `generated`.
pub unsafe fn give_iv(given: *const CK_MECHANISM, made: &[u8]) -> Result<()> {
    // SAFETY: the caller guarantees that the IV buffer has this length.
    unsafe { room(iv_place(given)?, made.len() as CK_ULONG)?.copy_from_slice(made) };
    Ok(())
}

unsafe fn gcm(out: &mut Params, pointer: *const u8, length: CK_ULONG) -> Result<()> {
    // SAFETY: the caller guarantees that the parameter is valid; its length identifies the layout.
    unsafe {
        let (iv, iv_length, aad, aad_length, tag_bits) = if length == size_of::<ShortGcmParams>() as CK_ULONG
        {
            let given: ShortGcmParams = structure(pointer, length)?;
            (given.pIv, given.ulIvLen, given.pAAD, given.ulAADLen, given.ulTagBits)
        } else {
            let given: CK_GCM_PARAMS = structure(pointer, length)?;
            (given.pIv, given.ulIvLen, given.pAAD, given.ulAADLen, given.ulTagBits)
        };
        small(iv_length)?;
        let given = bytes(iv, iv_length).map_err(|_| Error::MechanismParamInvalid)?;
        let (aad, tag_bits) = (inner(aad, aad_length)?, small(tag_bits)?);
        *out = Params::Gcm { iv: Iv::default(), aad, tag_bits };
        if let Params::Gcm { iv, .. } = out {
            iv.set(given);
        }
        Ok(())
    }
}
