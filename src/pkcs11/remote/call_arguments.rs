//! Copies the arguments that decide whether the service accepts a call. The client compares them with those of earlier
//! calls, to save round trips.

use super::Argument;
use crate::attributes::{TemplatePurpose, read_template};
use crate::params::read_mechanism;
use crate::trace;
use cryptoki_sys::*;
use std::ptr::with_exposed_provenance;
use strongroom_client::pkcs11::prefetch::is_search_for_issuer;
use strongroom_client::pkcs11::slot::Call;
use strongroom_client::pkcs11::{DataKeyArguments, InitArguments};
use strongroom_model::mechanism::{Mechanism, ParamShape, Params};
use strongroom_model::object::{Template, Value};
use strongroom_protocol::function::{Class, Function};

/// The maximum size in bytes of the input that the client remembers of a call.
const MAX_REMEMBERED_INPUT: usize = 2048;
/// A longer template is not copied to find out whether it describes a key.
const MAX_KEY_TEMPLATE_LENGTH: usize = 16 << 10;

/// Tells the client about the `arguments` of a call, if its dry run has found no error in them.
pub(super) fn describe_call(call: &mut Call<'_>, function: Function, arguments: &[Argument]) {
    use Function::*;
    let is_small = |call: &Call<'_>| call.input_length() <= MAX_REMEMBERED_INPUT;
    let template = |at: usize, purpose| {
        let (list, count) = (with_exposed_provenance(arguments[at].word as usize), arguments[at + 1].word);
        // SAFETY: this is the caller's template, which the dry run has read in the same way.
        trace::without_annotations(|| unsafe { read_template(list, count, purpose) }.ok())
    };
    call.leaves_keys_unchanged =
        function.class() == Class::Create && !matches!(function, C_CreateObject | C_CopyObject);
    match function {
        _ if call.argument_error.is_some() => {}
        C_EncryptInit | C_DecryptInit | C_SignInit | C_VerifyInit | C_DigestInit => {
            call.init = extract_init_arguments(call, function, arguments);
        }
        // What other keys than AES keys can do depends on their size or curve, which only the service sees.
        C_UnwrapKey if is_small(call) => {
            let is_aes = |template: &Template| template.contains(&(CKA_KEY_TYPE, Value::Ulong(CKK_AES)));
            let template = template(5, TemplatePurpose::Object).filter(is_aes);
            call.data_key = template.map(|template| describe_data_key(arguments[2].word, template));
        }
        C_GenerateKey
            if is_small(call)
                && mechanism_of(arguments).is_some_and(|(row, _)| row.id == CKM_AES_KEY_GEN) =>
        {
            let template = template(2, TemplatePurpose::Object);
            call.data_key = template.map(|template| describe_data_key(CK_INVALID_HANDLE, template));
        }
        C_CreateObject if call.input_length() <= MAX_KEY_TEMPLATE_LENGTH => {
            let is_key = |template: Template| template.iter().any(|(kind, _)| *kind == CKA_KEY_TYPE);
            call.leaves_keys_unchanged = template(1, TemplatePurpose::Object).is_some_and(is_key);
        }
        C_FindObjectsInit if is_small(call) => {
            call.issuer_search = template(1, TemplatePurpose::Search).filter(is_search_for_issuer);
        }
        _ => {}
    }
}

fn mechanism_of(arguments: &[Argument]) -> Option<(&'static Mechanism, Params)> {
    let mechanism = with_exposed_provenance(arguments[1].word as usize);
    // SAFETY: this is the caller's CK_MECHANISM pointer, which the dry run has read in the same way.
    trace::without_annotations(|| unsafe { read_mechanism(mechanism) }.ok())
}

/// Returns `None` if the call cancels an operation, or if the client must not assume that a repetition succeeds.
fn extract_init_arguments(
    call: &mut Call<'_>,
    function: Function,
    arguments: &[Argument],
) -> Option<InitArguments> {
    let ((row, mut parameter), input) = (mechanism_of(arguments)?, call.input_length());
    call.has_zero_iv =
        function == Function::C_EncryptInit && row.id == CKM_AES_GCM && parameter.has_zero_iv();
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

fn describe_data_key(unwrapping_key: CK_OBJECT_HANDLE, mut template: Template) -> DataKeyArguments {
    template.retain(|(kind, _)| !matches!(*kind, CKA_LABEL | CKA_ID));
    DataKeyArguments { unwrapping_key, template }
}
