//! Parses the parameters of the IKE key derivation mechanisms.

use super::{inner, prf, structure};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_model::mechanism::params::{Ike, Input, Prf};
use strongroom_model::mechanism::{self, Params, Shape};
use strongroom_model::object::{Template, Value};

fn function(id: CK_MECHANISM_TYPE) -> Result<Prf> {
    if id == CKM_AES_XCBC_MAC { Ok(Prf::AesXcbc) } else { prf(id) }
}

fn secret() -> Template {
    vec![(CKA_KEY_TYPE, Value::Ulong(CKK_GENERIC_SECRET))]
}

/// Returns the template of a key for the pseudo-random function itself. Only one key type fits it.
fn own_type(id: CK_MECHANISM_TYPE) -> Result<Template> {
    let types = mechanism::find(id)?.keys;
    let own = types.iter().find(|kind| **kind != CKK_GENERIC_SECRET).ok_or(Error::MechanismParamInvalid)?;
    let mut usual = vec![(CKA_KEY_TYPE, Value::Ulong(*own))];
    if *own == CKK_AES {
        usual.push((CKA_VALUE_LEN, Value::Ulong(16)));
    }
    Ok(usual)
}

/// Returns the key with this handle if its presence flag is set.
fn optional(there: CK_BBOOL, handle: CK_OBJECT_HANDLE) -> Vec<Input> {
    if there == CK_FALSE { Vec::new() } else { vec![Input::Key(handle)] }
}

/// Concatenates two values that the IKE peers have exchanged. Neither may be empty.
unsafe fn exchanged(one: (*mut u8, CK_ULONG), other: (*mut u8, CK_ULONG)) -> Result<Vec<u8>> {
    // SAFETY: the caller guarantees that both pointers are valid for their lengths.
    let both = unsafe { [inner(one.0, one.1)?, inner(other.0, other.1)?] };
    if both.iter().any(Vec::is_empty) { Err(Error::MechanismParamInvalid) } else { Ok(both.concat()) }
}

/// Reads the IKE parameter structure that `shape` selects.
///
/// # Safety
/// As for [`super::mechanism`].
pub unsafe fn params(shape: Shape, pointer: *const u8, length: CK_ULONG) -> Result<Params> {
    // SAFETY: the caller guarantees that the parameter and the pointers in it are valid; each structure is copied
    // whole.
    let ike = unsafe {
        match shape {
            Shape::IkePrf => {
                let given: CK_IKE_PRF_DERIVE_PARAMS = structure(pointer, length)?;
                let data_as_key = given.bDataAsKey != CK_FALSE;
                if data_as_key && given.bRekey != CK_FALSE {
                    return Err(Error::ArgumentsBad);
                }
                Ike {
                    prf: function(given.prfMechanism)?,
                    keys: optional(given.bRekey, given.hNewKey),
                    data: exchanged((given.pNi, given.ulNiLen), (given.pNr, given.ulNrLen))?,
                    data_as_key,
                    makes: own_type(given.prfMechanism)?,
                }
            }
            Shape::Ike1Prf => {
                let given: CK_IKE1_PRF_DERIVE_PARAMS = structure(pointer, length)?;
                let mut data = exchanged((given.pCKYi, given.ulCKYiLen), (given.pCKYr, given.ulCKYrLen))?;
                data.push(given.keyNumber);
                let mut keys = optional(given.bHasPrevKey, given.hPrevKey);
                keys.push(Input::Key(given.hKeygxy));
                Ike { prf: function(given.prfMechanism)?, keys, data, data_as_key: false, makes: Vec::new() }
            }
            Shape::Ike1Extended => {
                let given: CK_IKE1_EXTENDED_DERIVE_PARAMS = structure(pointer, length)?;
                Ike {
                    prf: function(given.prfMechanism)?,
                    keys: optional(given.bHasKeygxy, given.hKeygxy),
                    data: inner(given.pExtraData, given.ulExtraDataLen)?,
                    data_as_key: false,
                    makes: secret(),
                }
            }
            _ => {
                let given: CK_IKE2_PRF_PLUS_DERIVE_PARAMS = structure(pointer, length)?;
                Ike {
                    prf: function(given.prfMechanism)?,
                    keys: optional(given.bHasSeedKey, given.hSeedKey),
                    data: inner(given.pSeedData, given.ulSeedDataLen)?,
                    data_as_key: false,
                    makes: secret(),
                }
            }
        }
    };
    Ok(Params::Ike(ike))
}
