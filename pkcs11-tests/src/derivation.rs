//! Builders for the parameters of key derivation mechanisms, and helpers that derive keys. The parameters are leaked,
//! so their pointers stay valid until the process exits.

use crate::cloudhsm::{self, CLOUDHSM_KDF, PrfDataField};
use crate::keys::{Attribute, no, number, template, yes};
use crate::params::{register_buffer, with};
use crate::{Module, Result, call, check};
use cryptoki_sys::*;
use std::ptr::null_mut;

/// Returns a pointer to a leaked copy of `items`, or NULL if `items` is empty.
pub fn leak_copy<T: Clone + 'static>(items: &[T]) -> *mut T {
    if items.is_empty() {
        return null_mut();
    }
    let kept = Box::leak(items.to_vec().into_boxed_slice());
    register_buffer(kept.as_ptr().addr(), size_of_val(kept));
    kept.as_mut_ptr()
}

pub fn ecdh(kind: CK_MECHANISM_TYPE, kdf: CK_EC_KDF_TYPE, shared: &[u8], point: &[u8]) -> CK_MECHANISM {
    with(
        kind,
        CK_ECDH1_DERIVE_PARAMS {
            kdf,
            ulSharedDataLen: shared.len() as CK_ULONG,
            pSharedData: leak_copy(shared),
            ulPublicDataLen: point.len() as CK_ULONG,
            pPublicData: leak_copy(point),
        },
    )
}

/// HKDF-SHA-256 with both extract and expand, and no salt.
pub const HKDF: CK_HKDF_PARAMS = CK_HKDF_PARAMS {
    bExtract: CK_TRUE,
    bExpand: CK_TRUE,
    prfHashMechanism: CKM_SHA256,
    ulSaltType: CKF_HKDF_SALT_NULL,
    pSalt: null_mut(),
    ulSaltLen: 0,
    hSaltKey: 0,
    pInfo: null_mut(),
    ulInfoLen: 0,
};

/// Builds CKM_CONCATENATE_BASE_AND_DATA or a similar mechanism, with `text` as its data.
pub fn with_string_data(kind: CK_MECHANISM_TYPE, text: &[u8]) -> CK_MECHANISM {
    with(kind, CK_KEY_DERIVATION_STRING_DATA { pData: leak_copy(text), ulLen: text.len() as CK_ULONG })
}

/// Builds a KDF mechanism that takes `text` as HKDF's info, SP 800-108's data or PBKDF2's password.
pub fn kdf(kind: CK_MECHANISM_TYPE, text: &[u8]) -> CK_MECHANISM {
    let (pointer, length) = (leak_copy(text), text.len() as CK_ULONG);
    match kind {
        CKM_HKDF_DERIVE | CKM_HKDF_DATA => {
            with(kind, CK_HKDF_PARAMS { pInfo: pointer, ulInfoLen: length, ..HKDF })
        }
        CKM_PKCS5_PBKD2 => with(
            kind,
            CK_PKCS5_PBKD2_PARAMS2 {
                saltSource: CKZ_SALT_SPECIFIED,
                pSaltSourceData: leak_copy(b"salt").cast(),
                ulSaltSourceDataLen: 4,
                iterations: 1000,
                prf: CKP_PKCS5_PBKD2_HMAC_SHA256,
                pPrfData: null_mut(),
                ulPrfDataLen: 0,
                pPassword: pointer,
                ulPasswordLen: length,
            },
        ),
        CKM_SP800_108_COUNTER_KDF => sp800_108(
            kind,
            CKM_SHA256_HMAC,
            &[counter(CK_SP800_108_ITERATION_VARIABLE, 32), byte_array_field(text)],
            b"",
        ),
        CLOUDHSM_KDF => {
            cloudhsm::kdf(CKM_SHA256_HMAC, &[(1, PrfDataField::Counter(32)), (3, PrfDataField::Bytes(text))])
        }
        _ => sp800_108(kind, CKM_SHA256_HMAC, &[iteration_variable(), byte_array_field(text)], b""),
    }
}

/// The iteration variable of feedback and double-pipeline mode.
pub fn iteration_variable() -> CK_PRF_DATA_PARAM {
    CK_PRF_DATA_PARAM { type_: CK_SP800_108_ITERATION_VARIABLE, pValue: null_mut(), ulValueLen: 0 }
}

pub fn byte_array_field(bytes: &[u8]) -> CK_PRF_DATA_PARAM {
    CK_PRF_DATA_PARAM {
        type_: CK_SP800_108_BYTE_ARRAY,
        pValue: leak_copy(bytes).cast(),
        ulValueLen: bytes.len() as CK_ULONG,
    }
}

/// Builds an SP 800-108 data parameter whose value is a structure.
pub fn field<T: Clone + 'static>(kind: CK_PRF_DATA_TYPE, value: T) -> CK_PRF_DATA_PARAM {
    CK_PRF_DATA_PARAM {
        type_: kind,
        pValue: leak_copy(&[value]).cast(),
        ulValueLen: size_of::<T>() as CK_ULONG,
    }
}

/// Builds a big-endian counter that is `bits` wide: the iteration variable in counter mode, or an additional counter in
/// the other modes.
pub fn counter(kind: CK_PRF_DATA_TYPE, bits: CK_ULONG) -> CK_PRF_DATA_PARAM {
    field(kind, CK_SP800_108_COUNTER_FORMAT { bLittleEndian: CK_FALSE, ulWidthInBits: bits })
}

/// Builds the field for the total length of the derived keys (DKM length), `bits` wide. `method` selects how PKCS#11
/// computes that length.
pub fn dkm_length_field(method: CK_SP800_108_DKM_LENGTH_METHOD, bits: CK_ULONG) -> CK_PRF_DATA_PARAM {
    let format = CK_SP800_108_DKM_LENGTH_FORMAT {
        dkmLengthMethod: method,
        bLittleEndian: CK_FALSE,
        ulWidthInBits: bits,
    };
    field(CK_SP800_108_DKM_LENGTH, format)
}

pub fn sp800_108(
    kind: CK_MECHANISM_TYPE,
    prf: CK_SP800_108_PRF_TYPE,
    fields: &[CK_PRF_DATA_PARAM],
    initial: &[u8],
) -> CK_MECHANISM {
    let (count, first) = (fields.len() as CK_ULONG, leak_copy(fields));
    if kind == CKM_SP800_108_FEEDBACK_KDF {
        let parameter = CK_SP800_108_FEEDBACK_KDF_PARAMS {
            prfType: prf,
            ulNumberOfDataParams: count,
            pDataParams: first,
            ulIVLen: initial.len() as CK_ULONG,
            pIV: leak_copy(initial),
            ulAdditionalDerivedKeys: 0,
            pAdditionalDerivedKeys: null_mut(),
        };
        return with(kind, parameter);
    }
    with(
        kind,
        CK_SP800_108_KDF_PARAMS {
            prfType: prf,
            ulNumberOfDataParams: count,
            pDataParams: first,
            ulAdditionalDerivedKeys: 0,
            pAdditionalDerivedKeys: null_mut(),
        },
    )
}

impl Module {
    pub fn derive(
        &self,
        session: CK_SESSION_HANDLE,
        mut with: CK_MECHANISM,
        base: CK_OBJECT_HANDLE,
        attributes: &[Attribute],
    ) -> Result<CK_OBJECT_HANDLE> {
        let (mut list, mut key) = (template(attributes), 0);
        let count = list.len() as CK_ULONG;
        check(call!(self, C_DeriveKey, session, &mut with, base, list.as_mut_ptr(), count, &mut key))?;
        Ok(key)
    }

    /// Derives a generic secret of `length` bytes, and returns its value.
    pub fn derive_secret_value(
        &self,
        session: CK_SESSION_HANDLE,
        with: CK_MECHANISM,
        base: CK_OBJECT_HANDLE,
        length: CK_ULONG,
    ) -> Result<Vec<u8>> {
        let attributes = [
            number(CKA_KEY_TYPE, CKK_GENERIC_SECRET),
            number(CKA_VALUE_LEN, length),
            no(CKA_SENSITIVE),
            yes(CKA_EXTRACTABLE),
        ];
        let key = self.derive(session, with, base, &attributes)?;
        self.attribute(session, key, CKA_VALUE)
    }
}
