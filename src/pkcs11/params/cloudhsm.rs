//! The parameter of AWS CloudHSM's SP 800-108 mechanism, as in its cloudhsm_pkcs11_vendor_defs.h. Its structures
//! and numbers have the same names as the standard's, but differ from them.

use super::kdf::{is_sum_of_segments, parse_integer_format, read_list};
use super::{copy_bytes, prf_from_mechanism, read_struct};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_model::mechanism::params::{BytesOrKey, Kdf, KdfField, Params};

/// CloudHSM's version of the CK_SP800_108_KDF_PARAMS structure.
#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct CloudHsmKdfParams {
    prftype: CK_MECHANISM_TYPE,
    ulNumberOfDataParams: CK_ULONG,
    pDataParams: *const CK_PRF_DATA_PARAM,
}

/// CloudHSM's version of the CK_SP800_108_DKM_LENGTH_FORMAT structure.
#[repr(C)]
#[derive(Clone, Copy)]
struct DkmLengthFormat {
    dkmLengthMethod: CK_ULONG,
    ulWidthInBits: CK_ULONG,
}

/// The first of CloudHSM's ordered data parameter types. The KDF concatenates parameters of these types in the order in
/// which the caller lists them.
const ITERATION_VARIABLE: CK_ULONG = 1;
const DKM_LENGTH: CK_ULONG = 2;
const BYTE_ARRAY: CK_ULONG = 3;
/// The first of CloudHSM's four unordered data parameter types. The caller may list them in any order, but each must
/// occur exactly once.
const COUNTER_FORMAT: CK_ULONG = 4;
const PRF_LABEL: CK_ULONG = 5;
const PRF_CONTEXT: CK_ULONG = 6;
const DKM_FORMAT: CK_ULONG = 7;

pub(crate) unsafe fn read_kdf_params(input: CloudHsmKdfParams) -> Result<Params> {
    // SAFETY: the caller guarantees that the pointers in the parameter are valid.
    unsafe {
        let listed = read_list(input.pDataParams, input.ulNumberOfDataParams)?;
        let one = |kind| {
            let found = listed.iter().find(|one| one.type_ == kind);
            read_kdf_field(found.ok_or(Error::MechanismParamInvalid)?)
        };
        let fields = if listed.iter().all(|one| one.type_ < COUNTER_FORMAT) {
            listed.iter().map(|one| read_kdf_field(one)).collect::<Result<_>>()?
        } else if listed.len() == 4 {
            // SP 800-108 §4: [i] || Label || 0x00 || Context || [L].
            let zero = KdfField::Data(BytesOrKey::Bytes(vec![0]));
            vec![one(COUNTER_FORMAT)?, one(PRF_LABEL)?, zero, one(PRF_CONTEXT)?, one(DKM_FORMAT)?]
        } else {
            return Err(Error::MechanismParamInvalid);
        };
        let (initial, additional, lengths) = Default::default();
        Ok(Params::Kdf(Kdf {
            prf: prf_from_mechanism(input.prftype)?,
            fields,
            initial,
            additional_keys: additional,
            lengths,
        }))
    }
}

unsafe fn read_kdf_field(input: &CK_PRF_DATA_PARAM) -> Result<KdfField> {
    let (pointer, length) = (input.pValue.cast::<u8>().cast_const(), input.ulValueLen);
    // SAFETY: the caller guarantees that the field's value is valid for its length; each structure is copied whole.
    unsafe {
        Ok(match input.type_ {
            ITERATION_VARIABLE | COUNTER_FORMAT => {
                KdfField::Iteration(Some(parse_integer_format(CK_FALSE, read_struct(pointer, length)?, 4)?))
            }
            DKM_LENGTH | DKM_FORMAT => {
                let format: DkmLengthFormat = read_struct(pointer, length)?;
                let segments = is_sum_of_segments(format.dkmLengthMethod)?;
                KdfField::Length {
                    format: parse_integer_format(CK_FALSE, format.ulWidthInBits, 8)?,
                    segments,
                }
            }
            BYTE_ARRAY | PRF_LABEL | PRF_CONTEXT => {
                KdfField::Data(BytesOrKey::Bytes(copy_bytes(pointer, length)?))
            }
            _ => return Err(Error::MechanismParamInvalid),
        })
    }
}
