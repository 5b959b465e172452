//! Parses the parameters of the IKE key derivation mechanisms.

use super::{copy_bytes, prf_from_mechanism, read_struct};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_model::mechanism;
use strongroom_model::mechanism::params::{BytesOrKey, Ike, ParamShape, Params, Prf};
use strongroom_model::object::{Template, Value};

fn ike_prf_from_mechanism(id: CK_MECHANISM_TYPE) -> Result<Prf> {
    if id == CKM_AES_XCBC_MAC { Ok(Prf::AesXcbc) } else { prf_from_mechanism(id) }
}

fn generic_secret_template() -> Template {
    vec![(CKA_KEY_TYPE, Value::Ulong(CKK_GENERIC_SECRET))]
}

/// Returns the default template for a derived key that will be used as the key of the PRF mechanism `id`. It sets the
/// key type that this PRF takes, such as CKK_SHA256_HMAC or CKK_AES.
fn prf_key_template(id: CK_MECHANISM_TYPE) -> Result<Template> {
    let types = mechanism::find(id)?.keys;
    let own = types.iter().find(|kind| **kind != CKK_GENERIC_SECRET).ok_or(Error::MechanismParamInvalid)?;
    let mut defaults = vec![(CKA_KEY_TYPE, Value::Ulong(*own))];
    if *own == CKK_AES {
        defaults.push((CKA_VALUE_LEN, Value::Ulong(16)));
    }
    Ok(defaults)
}

/// Returns a list that contains the key handle if `is_present` is true, and is empty otherwise.
fn optional_key(is_present: CK_BBOOL, handle: CK_OBJECT_HANDLE) -> Vec<BytesOrKey> {
    if is_present == CK_FALSE { Vec::new() } else { vec![BytesOrKey::Key(handle)] }
}

/// Concatenates the IKE initiator's and responder's nonces or cookies. Fails if either is empty.
unsafe fn concat_initiator_and_responder_values(
    one: (*mut u8, CK_ULONG),
    other: (*mut u8, CK_ULONG),
) -> Result<Vec<u8>> {
    // SAFETY: the caller guarantees that both pointers are valid for their lengths.
    let both = unsafe { [copy_bytes(one.0, one.1)?, copy_bytes(other.0, other.1)?] };
    if both.iter().any(Vec::is_empty) { Err(Error::MechanismParamInvalid) } else { Ok(both.concat()) }
}

/// Reads the IKE parameter structure that `shape` selects.
///
/// # Safety
/// `pointer` is NULL or valid for `length` bytes, and the pointers in that structure are valid for their lengths.
pub(crate) unsafe fn read_ike_params(
    shape: ParamShape,
    pointer: *const u8,
    length: CK_ULONG,
) -> Result<Params> {
    // SAFETY: the caller guarantees that the parameter and the pointers in it are valid; each structure is copied
    // whole.
    let ike = unsafe {
        match shape {
            ParamShape::IkePrf => {
                let input: CK_IKE_PRF_DERIVE_PARAMS = read_struct(pointer, length)?;
                let data_as_key = input.bDataAsKey != CK_FALSE;
                if data_as_key && input.bRekey != CK_FALSE {
                    return Err(Error::ArgumentsBad);
                }
                Ike {
                    prf: ike_prf_from_mechanism(input.prfMechanism)?,
                    keys: optional_key(input.bRekey, input.hNewKey),
                    data: concat_initiator_and_responder_values(
                        (input.pNi, input.ulNiLen),
                        (input.pNr, input.ulNrLen),
                    )?,
                    data_as_key,
                    default_template: prf_key_template(input.prfMechanism)?,
                }
            }
            ParamShape::Ike1Prf => {
                let input: CK_IKE1_PRF_DERIVE_PARAMS = read_struct(pointer, length)?;
                let mut data = concat_initiator_and_responder_values(
                    (input.pCKYi, input.ulCKYiLen),
                    (input.pCKYr, input.ulCKYrLen),
                )?;
                data.push(input.keyNumber);
                let mut keys = optional_key(input.bHasPrevKey, input.hPrevKey);
                keys.push(BytesOrKey::Key(input.hKeygxy));
                Ike {
                    prf: ike_prf_from_mechanism(input.prfMechanism)?,
                    keys,
                    data,
                    data_as_key: false,
                    default_template: Vec::new(),
                }
            }
            ParamShape::Ike1Extended => {
                let input: CK_IKE1_EXTENDED_DERIVE_PARAMS = read_struct(pointer, length)?;
                Ike {
                    prf: ike_prf_from_mechanism(input.prfMechanism)?,
                    keys: optional_key(input.bHasKeygxy, input.hKeygxy),
                    data: copy_bytes(input.pExtraData, input.ulExtraDataLen)?,
                    data_as_key: false,
                    default_template: generic_secret_template(),
                }
            }
            _ => {
                let input: CK_IKE2_PRF_PLUS_DERIVE_PARAMS = read_struct(pointer, length)?;
                Ike {
                    prf: ike_prf_from_mechanism(input.prfMechanism)?,
                    keys: optional_key(input.bHasSeedKey, input.hSeedKey),
                    data: copy_bytes(input.pSeedData, input.ulSeedDataLen)?,
                    data_as_key: false,
                    default_template: generic_secret_template(),
                }
            }
        }
    };
    Ok(Params::Ike(ike))
}
