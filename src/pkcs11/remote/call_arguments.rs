//! Copies the arguments that decide whether the service accepts a call. The client compares them with those of earlier
//! calls, to save round trips.

use super::Argument;
use crate::attributes::{TemplatePurpose, read_template};
use crate::params::read_mechanism;
use crate::trace;
use cryptoki_sys::*;
use std::ptr::with_exposed_provenance;
use strongroom_client::pkcs11::function::Function;
use strongroom_client::pkcs11::slot::Call;
use strongroom_client::pkcs11::{InitArguments, UnwrapArguments};
use strongroom_model::mechanism::{Mechanism, ParamShape, Params};
use strongroom_model::object::Value;

/// The maximum size in bytes of the input that the client remembers of a call.
const MAX_REMEMBERED_INPUT: usize = 2048;

/// Sets the `init` or `unwrap` of a call whose dry run has found no error in `arguments`.
pub(super) fn describe_call(call: &mut Call<'_>, function: Function, arguments: &[Argument]) {
    use Function::*;
    let input = call.input_length();
    match function {
        _ if call.argument_error.is_some() => {}
        C_EncryptInit | C_DecryptInit | C_SignInit | C_VerifyInit | C_DigestInit => {
            call.init = trace::without_annotations(|| extract_init_arguments(function, arguments, input));
        }
        C_UnwrapKey if input <= MAX_REMEMBERED_INPUT => {
            call.unwrap = trace::without_annotations(|| extract_unwrap_arguments(arguments));
        }
        _ => {}
    }
}

/// Returns `None` if the call cancels an operation, or if the client must not assume that a repetition succeeds.
fn extract_init_arguments(function: Function, arguments: &[Argument], input: usize) -> Option<InitArguments> {
    // SAFETY: this is the caller's CK_MECHANISM pointer, which the dry run has read in the same way.
    let (row, mut parameter) =
        unsafe { read_mechanism(with_exposed_provenance(arguments[1].word as usize)) }.ok()?;
    // The token either replaces an all-zero IV, or accepts it only once.
    if parameter.has_zero_iv() || !erase_iv_and_aad(row, &mut parameter) && input > MAX_REMEMBERED_INPUT {
        return None;
    }
    let key = arguments.get(2).map_or(CK_INVALID_HANDLE, |key| key.word);
    Some(InitArguments { function, mechanism: row.id, parameter, key })
}

/// Erases the additional data and the content of the IV, if the mechanism accepts any and its output length does not
/// depend on them. Returns whether it did.
fn erase_iv_and_aad(row: &Mechanism, parameter: &mut Params) -> bool {
    match parameter {
        Params::Gcm { iv, aad, .. } if row.id == CKM_AES_GCM && iv.len() <= MAX_REMEMBERED_INPUT => {
            iv.set(&vec![1; iv.len()]);
            *aad = Vec::new();
        }
        Params::ChaCha20Poly1305 { nonce, aad } => (*nonce, *aad) = Default::default(),
        // The key wrap modes, whose IV is optional, accept only the standard one.
        Params::Iv(iv) if matches!(row.params, ParamShape::Iv(_)) => iv.fill(0),
        _ => return false,
    }
    true
}

/// Returns `None` unless the template asks for an AES key. What other keys can do depends on their size or curve, which
/// only the service sees.
fn extract_unwrap_arguments(arguments: &[Argument]) -> Option<UnwrapArguments> {
    let [_, _, unwrapping_key, _, _, list, count, _] = arguments else { return None };
    let list = with_exposed_provenance(list.word as usize);
    // SAFETY: this is the caller's template, which the dry run has read in the same way.
    let mut template = unsafe { read_template(list, count.word, TemplatePurpose::Object) }.ok()?;
    template.retain(|(kind, _)| !matches!(*kind, CKA_LABEL | CKA_ID));
    let is_aes = template.contains(&(CKA_KEY_TYPE, Value::Ulong(CKK_AES)));
    is_aes.then_some(UnwrapArguments { unwrapping_key: unwrapping_key.word, template })
}
