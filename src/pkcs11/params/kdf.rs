//! The parameters of key derivation: HKDF, SP 800-108, PBKDF2.

use super::{
    copy_bytes, find_hash, hash_from_mechanism, prf_from_mechanism, read_struct, to_usize_within_param_limit,
};
use crate::attributes::{TemplatePurpose, read_template};
use crate::memory::{bytes, read, read_if_mapped, write};
use crate::remote::declare_output;
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::sp800_108::IntegerFormat;
use strongroom_crypto::{Hash, Secret};
use strongroom_model::mechanism::params::{BytesOrKey, Kdf, KdfField, ParamShape, Params};

/// The maximum number of data fields, and of additional derived keys, in one call.
const MAX_LIST_ITEMS: CK_ULONG = 64;

pub(crate) unsafe fn read_hkdf_params(input: CK_HKDF_PARAMS) -> Result<Params> {
    // SAFETY: the caller guarantees that the pointers in the parameter are valid.
    unsafe {
        let extract = input.bExtract != 0;
        let salt = match input.ulSaltType {
            // PKCS#11 says that the salt is ignored if HKDF's extract step is not requested.
            _ if !extract => None,
            CKF_HKDF_SALT_NULL => None,
            CKF_HKDF_SALT_DATA => Some(BytesOrKey::Bytes(copy_bytes(input.pSalt, input.ulSaltLen)?)),
            CKF_HKDF_SALT_KEY => Some(BytesOrKey::Key(input.hSaltKey)),
            _ => return Err(Error::MechanismParamInvalid),
        };
        let expand = input.bExpand != 0;
        let info = if expand { copy_bytes(input.pInfo, input.ulInfoLen)? } else { Vec::new() };
        // SunPKCS11 identifies the hash by its HMAC mechanism instead of its digest mechanism, so accept both.
        let by_hmac = |_| find_hash(|row| row.4 == input.prfHashMechanism);
        let hash = hash_from_mechanism(input.prfHashMechanism).or_else(by_hmac)?;
        Ok(Params::Hkdf { extract, expand, hash, salt, info })
    }
}

/// Reads a CK_SP800_108_FEEDBACK_KDF_PARAMS. A CK_SP800_108_KDF_PARAMS is converted to that structure, with an empty
/// IV.
unsafe fn read_sp800_108_struct(
    shape: ParamShape,
    pointer: *const u8,
    length: CK_ULONG,
) -> Result<CK_SP800_108_FEEDBACK_KDF_PARAMS> {
    // SAFETY: the caller guarantees that `pointer` is NULL or valid for `length` bytes.
    unsafe {
        if shape == ParamShape::FeedbackKdf {
            return read_struct(pointer, length);
        }
        let input: CK_SP800_108_KDF_PARAMS = read_struct(pointer, length)?;
        Ok(CK_SP800_108_FEEDBACK_KDF_PARAMS {
            prfType: input.prfType,
            ulNumberOfDataParams: input.ulNumberOfDataParams,
            pDataParams: input.pDataParams,
            ulIVLen: 0,
            pIV: std::ptr::null_mut(),
            ulAdditionalDerivedKeys: input.ulAdditionalDerivedKeys,
            pAdditionalDerivedKeys: input.pAdditionalDerivedKeys,
        })
    }
}

/// Copies the items of a caller's list.
pub(crate) unsafe fn read_list<T: Copy>(first: *const T, count: CK_ULONG) -> Result<Vec<T>> {
    if count > MAX_LIST_ITEMS || (first.is_null() && count > 0) {
        return Err(Error::MechanismParamInvalid);
    }
    // SAFETY: the caller guarantees that the list has `count` items.
    (0..count as usize).map(|index| unsafe { read(first.wrapping_add(index)) }).collect()
}

pub(crate) unsafe fn read_sp800_108_params(
    shape: ParamShape,
    pointer: *const u8,
    length: CK_ULONG,
) -> Result<Params> {
    // SAFETY: the caller guarantees that the parameter and the pointers in it are valid.
    unsafe {
        let input = read_sp800_108_struct(shape, pointer, length)?;
        let fields = read_list(input.pDataParams, input.ulNumberOfDataParams)?;
        let keys = read_list(input.pAdditionalDerivedKeys, input.ulAdditionalDerivedKeys)?;
        let template = |key: CK_DERIVED_KEY| {
            declare_output(key.phKey, size_of::<CK_OBJECT_HANDLE>());
            if key.phKey.is_null() {
                return Err(Error::MechanismParamInvalid);
            }
            read_template(key.pTemplate, key.ulAttributeCount, TemplatePurpose::Object)
        };
        Ok(Params::Kdf(Kdf {
            prf: prf_from_mechanism(input.prfType)?,
            fields: fields.iter().map(|one| read_kdf_field(one)).collect::<Result<_>>()?,
            initial: copy_bytes(input.pIV, input.ulIVLen)?,
            additional_keys: keys.into_iter().map(template).collect::<Result<_>>()?,
            lengths: Vec::new(),
        }))
    }
}

unsafe fn read_kdf_field(input: &CK_PRF_DATA_PARAM) -> Result<KdfField> {
    let (pointer, length) = (input.pValue.cast::<u8>().cast_const(), input.ulValueLen);
    // SAFETY: the caller guarantees that the field's value is valid for its length; each structure is copied whole.
    unsafe {
        let counter = || {
            let format: CK_SP800_108_COUNTER_FORMAT = read_struct(pointer, length)?;
            parse_integer_format(format.bLittleEndian, format.ulWidthInBits, 4)
        };
        Ok(match input.type_ {
            CK_SP800_108_ITERATION_VARIABLE if length == 0 && pointer.is_null() => KdfField::Iteration(None),
            CK_SP800_108_ITERATION_VARIABLE => KdfField::Iteration(Some(counter()?)),
            CK_SP800_108_COUNTER => KdfField::Counter(counter()?),
            CK_SP800_108_DKM_LENGTH => {
                let format: CK_SP800_108_DKM_LENGTH_FORMAT = read_struct(pointer, length)?;
                let segments = is_sum_of_segments(format.dkmLengthMethod)?;
                let format = parse_integer_format(format.bLittleEndian, format.ulWidthInBits, 8)?;
                KdfField::Length { format, segments }
            }
            CK_SP800_108_BYTE_ARRAY => KdfField::Data(BytesOrKey::Bytes(copy_bytes(pointer, length)?)),
            CK_SP800_108_KEY_HANDLE => KdfField::Data(BytesOrKey::Key(read_struct(pointer, length)?)),
            _ => return Err(Error::MechanismParamInvalid),
        })
    }
}

/// Parses an SP 800-108 DKM length method. Returns true if the encoded length is the sum of all PRF output segments,
/// and false if it is the sum of the derived keys' lengths.
pub(crate) fn is_sum_of_segments(method: CK_SP800_108_DKM_LENGTH_METHOD) -> Result<bool> {
    match method {
        CK_SP800_108_DKM_LENGTH_SUM_OF_KEYS => Ok(false),
        CK_SP800_108_DKM_LENGTH_SUM_OF_SEGMENTS => Ok(true),
        _ => Err(Error::MechanismParamInvalid),
    }
}

/// Returns the encoding of an integer field, which must be 1 to `max_bytes` whole bytes wide.
pub(crate) fn parse_integer_format(
    little: CK_BBOOL,
    bits: CK_ULONG,
    max_bytes: usize,
) -> Result<IntegerFormat> {
    let bytes = to_usize_within_param_limit(bits)? / 8;
    if bits.is_multiple_of(8) && (1..=max_bytes).contains(&bytes) {
        return Ok(IntegerFormat { little_endian: little != 0, bytes });
    }
    Err(Error::MechanismParamInvalid)
}

/// Writes the handles of the additional keys of an SP 800-108 derivation to the caller's CK_DERIVED_KEY entries.
/// `handle_at` returns the handle for each index, or `None` to leave that entry unchanged. After a failure, a handle of
/// 0 marks the key whose template was invalid.
///
/// # Safety
/// `input` points to a CK_MECHANISM that `read_mechanism` has already parsed successfully.
pub(crate) unsafe fn write_additional_key_handles(
    input: *const CK_MECHANISM,
    handle_at: impl Fn(usize) -> Option<u64>,
) -> Result<()> {
    // SAFETY: the caller guarantees that the mechanism is valid; its parameter was checked when it was first read.
    unsafe {
        let input = read(input)?;
        let shape = match strongroom_model::mechanism::find(input.mechanism)?.params {
            shape @ (ParamShape::Kdf | ParamShape::FeedbackKdf) => shape,
            _ => return Ok(()),
        };
        let params = read_sp800_108_struct(shape, input.pParameter.cast(), input.ulParameterLen)?;
        let keys = read_list(params.pAdditionalDerivedKeys, params.ulAdditionalDerivedKeys)?;
        for (index, key) in keys.iter().enumerate() {
            if let Some(handle) = handle_at(index) {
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

/// Reads CK_PKCS5_PBKD2_PARAMS2, or the older CK_PKCS5_PBKD2_PARAMS, which has the same size. The older structure has a
/// pointer to the password length where the newer one has the length itself. A value below the lowest mappable address
/// is taken as a length, and any other value as a pointer.
pub(crate) unsafe fn read_pbkdf2_params(input: CK_PKCS5_PBKD2_PARAMS2) -> Result<Params> {
    const MIN_MAPPED_ADDRESS: CK_ULONG = 1 << 16;
    // SAFETY: the caller guarantees that the pointers in the parameter are valid.
    unsafe {
        let prf = PBKDF2_PRFS.iter().find(|(number, _)| *number == input.prf);
        let (_, hash) = prf.ok_or(Error::MechanismParamInvalid)?;
        let extra = !input.pPrfData.is_null() || input.ulPrfDataLen != 0;
        if input.saltSource != CKZ_SALT_SPECIFIED || extra {
            return Err(Error::MechanismParamInvalid);
        }
        let length = match input.ulPasswordLen {
            length if length < MIN_MAPPED_ADDRESS => length,
            // The value is too large for a password length, so treat it as the length pointer of the older structure.
            pointer => {
                read_if_mapped(pointer as *const CK_ULONG).map_err(|_| Error::MechanismParamInvalid)?
            }
        };
        if length >= MIN_MAPPED_ADDRESS {
            return Err(Error::MechanismParamInvalid);
        }
        let iterations = u32::try_from(input.iterations).ok().filter(|iterations| *iterations > 0);
        let password = bytes(input.pPassword, length).map_err(|_| Error::MechanismParamInvalid)?;
        Ok(Params::Pbkdf2 {
            hash: *hash,
            password: Secret::from(password),
            salt: copy_bytes(input.pSaltSourceData.cast(), input.ulSaltSourceDataLen)?,
            iterations: iterations.ok_or(Error::MechanismParamInvalid)?,
        })
    }
}
