//! AWS CloudHSM's mechanism numbers (`include/strongroom.h`), and the parameter of its SP 800-108 derivation, which
//! differs from the standard's.

use crate::derivation::leak_copy;
use crate::params::with;
use cryptoki_sys::*;

pub const CLOUDHSM_KDF: CK_MECHANISM_TYPE = CKM_VENDOR_DEFINED | 1;
pub const CLOUDHSM_ML_DSA_PAIR: CK_MECHANISM_TYPE = CKM_VENDOR_DEFINED | 0x1c;
pub const CLOUDHSM_EDDSA: CK_MECHANISM_TYPE = CKM_VENDOR_DEFINED | 0x1057;
pub const CLOUDHSM_AES_GCM: CK_MECHANISM_TYPE = CKM_VENDOR_DEFINED | 0x1087;
pub const CLOUDHSM_WRAP_NO_PAD: CK_MECHANISM_TYPE = CKM_VENDOR_DEFINED | 0x2109;
pub const CLOUDHSM_WRAP_PKCS5_PAD: CK_MECHANISM_TYPE = CKM_VENDOR_DEFINED | 0x210a;
pub const CLOUDHSM_WRAP_ZERO_PAD: CK_MECHANISM_TYPE = CKM_VENDOR_DEFINED | 0x216f;

/// A field of the PRF's input data: a counter, a byte string, or the total length of the derived keys. The numbers are
/// widths in bits.
#[derive(Clone, Copy)]
pub enum PrfDataField<'a> {
    Counter(CK_ULONG),
    Bytes(&'a [u8]),
    Length(CK_ULONG),
}

/// CK_SP800_108_KDF_PARAMS of `cloudhsm_pkcs11_vendor_defs.h`.
#[repr(C)]
struct KdfParams {
    prf: CK_MECHANISM_TYPE,
    count: CK_ULONG,
    first: *mut CK_PRF_DATA_PARAM,
}

/// Builds CloudHSM's SP 800-108 mechanism. Each entry of `fields` pairs a `CK_PRF_DATA_PARAM` type code with its value.
pub fn kdf(prf: CK_MECHANISM_TYPE, fields: &[(CK_ULONG, PrfDataField)]) -> CK_MECHANISM {
    let one = |(kind, field): &(CK_ULONG, PrfDataField)| {
        let bytes = match field {
            PrfDataField::Counter(bits) => bits.to_ne_bytes().to_vec(),
            PrfDataField::Bytes(bytes) => bytes.to_vec(),
            PrfDataField::Length(bits) => [1, *bits].map(CK_ULONG::to_ne_bytes).concat(),
        };
        CK_PRF_DATA_PARAM {
            type_: *kind,
            pValue: leak_copy(&bytes).cast(),
            ulValueLen: bytes.len() as CK_ULONG,
        }
    };
    let listed: Vec<CK_PRF_DATA_PARAM> = fields.iter().map(one).collect();
    with(CLOUDHSM_KDF, KdfParams { prf, count: listed.len() as CK_ULONG, first: leak_copy(&listed) })
}
