//! The parameters of key derivation: HKDF, SP 800-108, PBKDF2.

use super::{found, hash, inner, prf, small, structure};
use crate::attributes::{Use, template};
use crate::memory::{bytes, read, read_if_mapped, write};
use crate::remote::expect;
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::sp800_108::Number;
use strongroom_crypto::{Hash, Secret};
use strongroom_model::mechanism::params::{Input, Kdf, KdfField};
use strongroom_model::mechanism::{Params, Shape};

/// The maximum number of data fields, and of additional derived keys, in one call.
const MOST: CK_ULONG = 64;

pub unsafe fn hkdf(given: CK_HKDF_PARAMS) -> Result<Params> {
    // SAFETY: the caller guarantees that the pointers in the parameter are valid.
    unsafe {
        let extract = given.bExtract != 0;
        let salt = match given.ulSaltType {
            // Without extraction, the salt is ignored, as the standard says.
            _ if !extract => None,
            CKF_HKDF_SALT_NULL => None,
            CKF_HKDF_SALT_DATA => Some(Input::Bytes(inner(given.pSalt, given.ulSaltLen)?)),
            CKF_HKDF_SALT_KEY => Some(Input::Key(given.hSaltKey)),
            _ => return Err(Error::MechanismParamInvalid),
        };
        let expand = given.bExpand != 0;
        let info = if expand { inner(given.pInfo, given.ulInfoLen)? } else { Vec::new() };
        // SunPKCS11 names the hash by its HMAC mechanism.
        let by_hmac = |_| found(|row| row.4 == given.prfHashMechanism);
        let hash = hash(given.prfHashMechanism).or_else(by_hmac)?;
        Ok(Params::Hkdf { extract, expand, hash, salt, info })
    }
}

/// Reads a CK_SP800_108_FEEDBACK_KDF_PARAMS. A CK_SP800_108_KDF_PARAMS becomes one without IV.
unsafe fn structure_of(
    shape: Shape,
    pointer: *const u8,
    length: CK_ULONG,
) -> Result<CK_SP800_108_FEEDBACK_KDF_PARAMS> {
    // SAFETY: the caller guarantees that `pointer` is NULL or valid for `length` bytes.
    unsafe {
        if shape == Shape::FeedbackKdf {
            return structure(pointer, length);
        }
        let given: CK_SP800_108_KDF_PARAMS = structure(pointer, length)?;
        Ok(CK_SP800_108_FEEDBACK_KDF_PARAMS {
            prfType: given.prfType,
            ulNumberOfDataParams: given.ulNumberOfDataParams,
            pDataParams: given.pDataParams,
            ulIVLen: 0,
            pIV: std::ptr::null_mut(),
            ulAdditionalDerivedKeys: given.ulAdditionalDerivedKeys,
            pAdditionalDerivedKeys: given.pAdditionalDerivedKeys,
        })
    }
}

/// Copies the items of a caller's list.
pub unsafe fn list<T: Copy>(first: *const T, count: CK_ULONG) -> Result<Vec<T>> {
    if count > MOST || (first.is_null() && count > 0) {
        return Err(Error::MechanismParamInvalid);
    }
    // SAFETY: the caller guarantees that the list has `count` items.
    (0..count as usize).map(|place| unsafe { read(first.wrapping_add(place)) }).collect()
}

pub unsafe fn sp800_108(shape: Shape, pointer: *const u8, length: CK_ULONG) -> Result<Params> {
    // SAFETY: the caller guarantees that the parameter and the pointers in it are valid.
    unsafe {
        let given = structure_of(shape, pointer, length)?;
        let fields = list(given.pDataParams, given.ulNumberOfDataParams)?;
        let keys = list(given.pAdditionalDerivedKeys, given.ulAdditionalDerivedKeys)?;
        let template = |key: CK_DERIVED_KEY| {
            expect(key.phKey, size_of::<CK_OBJECT_HANDLE>());
            if key.phKey.is_null() {
                return Err(Error::MechanismParamInvalid);
            }
            template(key.pTemplate, key.ulAttributeCount, Use::Make)
        };
        Ok(Params::Kdf(Kdf {
            prf: prf(given.prfType)?,
            fields: fields.iter().map(|one| field(one)).collect::<Result<_>>()?,
            initial: inner(given.pIV, given.ulIVLen)?,
            more: keys.into_iter().map(template).collect::<Result<_>>()?,
            lengths: Vec::new(),
        }))
    }
}

unsafe fn field(given: &CK_PRF_DATA_PARAM) -> Result<KdfField> {
    let (pointer, length) = (given.pValue.cast::<u8>().cast_const(), given.ulValueLen);
    // SAFETY: the caller guarantees that the field's value is valid for its length; each structure is copied whole.
    unsafe {
        let counter = || {
            let format: CK_SP800_108_COUNTER_FORMAT = structure(pointer, length)?;
            number(format.bLittleEndian, format.ulWidthInBits, 4)
        };
        Ok(match given.type_ {
            CK_SP800_108_ITERATION_VARIABLE if length == 0 && pointer.is_null() => KdfField::Iteration(None),
            CK_SP800_108_ITERATION_VARIABLE => KdfField::Iteration(Some(counter()?)),
            CK_SP800_108_COUNTER => KdfField::Counter(counter()?),
            CK_SP800_108_DKM_LENGTH => {
                let format: CK_SP800_108_DKM_LENGTH_FORMAT = structure(pointer, length)?;
                let segments = of_segments(format.dkmLengthMethod)?;
                let format = number(format.bLittleEndian, format.ulWidthInBits, 8)?;
                KdfField::Length { format, segments }
            }
            CK_SP800_108_BYTE_ARRAY => KdfField::Data(Input::Bytes(inner(pointer, length)?)),
            CK_SP800_108_KEY_HANDLE => KdfField::Data(Input::Key(structure(pointer, length)?)),
            _ => return Err(Error::MechanismParamInvalid),
        })
    }
}

/// Whether the length field holds the length of all segments (true) or of the keys (false).
pub fn of_segments(method: CK_SP800_108_DKM_LENGTH_METHOD) -> Result<bool> {
    match method {
        CK_SP800_108_DKM_LENGTH_SUM_OF_KEYS => Ok(false),
        CK_SP800_108_DKM_LENGTH_SUM_OF_SEGMENTS => Ok(true),
        _ => Err(Error::MechanismParamInvalid),
    }
}

/// Returns the encoding of an integer field, which must be 1 to `max_bytes` whole bytes wide.
pub fn number(little: CK_BBOOL, bits: CK_ULONG, most: usize) -> Result<Number> {
    let bytes = small(bits)? / 8;
    if bits.is_multiple_of(8) && (1..=most).contains(&bytes) {
        return Ok(Number { little: little != 0, bytes });
    }
    Err(Error::MechanismParamInvalid)
}

/// Writes the handles of the additional derived keys to the caller's pointers. Zero marks the key whose template caused
/// an error.
///
/// # Safety
/// `input` is a mechanism that was read before.
pub unsafe fn give_handles(given: *const CK_MECHANISM, which: impl Fn(usize) -> Option<u64>) -> Result<()> {
    // SAFETY: the caller guarantees that the mechanism is valid; its parameter was checked when it was first read.
    unsafe {
        let given = read(given)?;
        let shape = match strongroom_model::mechanism::find(given.mechanism)?.params {
            shape @ (Shape::Kdf | Shape::FeedbackKdf) => shape,
            _ => return Ok(()),
        };
        let params = structure_of(shape, given.pParameter.cast(), given.ulParameterLen)?;
        let keys = list(params.pAdditionalDerivedKeys, params.ulAdditionalDerivedKeys)?;
        for (place, key) in keys.iter().enumerate() {
            if let Some(handle) = which(place) {
                write(key.phKey, handle as CK_OBJECT_HANDLE)?;
            }
        }
    }
    Ok(())
}

const PBKDF2_PRFS: &[(CK_PKCS5_PBKD2_PSEUDO_RANDOM_FUNCTION_TYPE, Hash)] = &[
    (CKP_PKCS5_PBKD2_HMAC_SHA1, Hash::Sha1),
    (CKP_PKCS5_PBKD2_HMAC_SHA224, Hash::Sha224),
    (CKP_PKCS5_PBKD2_HMAC_SHA256, Hash::Sha256),
    (CKP_PKCS5_PBKD2_HMAC_SHA384, Hash::Sha384),
    (CKP_PKCS5_PBKD2_HMAC_SHA512, Hash::Sha512),
    (CKP_PKCS5_PBKD2_HMAC_SHA512_224, Hash::Sha512_224),
    (CKP_PKCS5_PBKD2_HMAC_SHA512_256, Hash::Sha512_256),
];

/// Reads the newer structure, or the older one of the same size. The older one has a pointer to the password's
/// length where the newer one has the length itself. No password is as long as the lowest address that a system
/// maps, so the number shows which it is.
pub unsafe fn pbkdf2(given: CK_PKCS5_PBKD2_PARAMS2) -> Result<Params> {
    const LOWEST_ADDRESS: CK_ULONG = 1 << 16;
    // SAFETY: the caller guarantees that the pointers in the parameter are valid.
    unsafe {
        let prf = PBKDF2_PRFS.iter().find(|(number, _)| *number == given.prf);
        let (_, hash) = prf.ok_or(Error::MechanismParamInvalid)?;
        let extra = !given.pPrfData.is_null() || given.ulPrfDataLen != 0;
        if given.saltSource != CKZ_SALT_SPECIFIED || extra {
            return Err(Error::MechanismParamInvalid);
        }
        let length = match given.ulPasswordLen {
            length if length < LOWEST_ADDRESS => length,
            // The older structure, or a length that no password has.
            pointer => {
                read_if_mapped(pointer as *const CK_ULONG).map_err(|_| Error::MechanismParamInvalid)?
            }
        };
        if length >= LOWEST_ADDRESS {
            return Err(Error::MechanismParamInvalid);
        }
        let iterations = u32::try_from(given.iterations).ok().filter(|iterations| *iterations > 0);
        let password = bytes(given.pPassword, length).map_err(|_| Error::MechanismParamInvalid)?;
        Ok(Params::Pbkdf2 {
            hash: *hash,
            password: Secret::from(password),
            salt: inner(given.pSaltSourceData.cast(), given.ulSaltSourceDataLen)?,
            iterations: iterations.ok_or(Error::MechanismParamInvalid)?,
        })
    }
}
