//! Answers calls on a remote slot from the client's cache of prefetched data. The results are written by the same
//! functions as for a local slot. Calls with invalid arguments are left to the service.

use super::Argument;
use crate::attributes::{peek_requested_types, read_requested_types, write_attributes};
use crate::memory::{write, write_list};
use cryptoki_sys::*;
use std::ptr::with_exposed_provenance_mut;
use strongroom_base::error::Result;
use strongroom_client::pkcs11::prefetch::EncodedTokenInfo;
use strongroom_client::pkcs11::slot::Slot;
use strongroom_protocol::function::Function;

/// Executes a call from the cache. Returns `None` if the call must go to the service.
///
/// # Safety
/// `arguments` are those of a call of `function`, whose pointers are NULL or valid as PKCS#11 requires.
pub(super) unsafe fn answer_from_cache(
    slot: &Slot,
    function: Function,
    arguments: &[Argument],
) -> Option<Result<()>> {
    if !slot.config.uses_prefetch() {
        return None;
    }
    let word = |number: usize| arguments[number].word;
    // SAFETY: each pointer is used with the type and length that PKCS#11 defines for that argument.
    unsafe {
        match function {
            Function::C_GetAttributeValue => {
                let (template, count) = (pointer(word(2)), word(3));
                let values =
                    slot.cached_attributes(word(0), word(1), &peek_requested_types(template, count)?)?;
                // Reading the template adds it to the call trace.
                Some(read_requested_types(template, count).and_then(|_| write_attributes(template, values)))
            }
            Function::C_GetMechanismList if word(2) != 0 => {
                let kinds: Vec<_> = slot.cached_mechanisms()?.iter().map(|(kind, _)| *kind).collect();
                Some(write_list(pointer(word(1)), pointer(word(2)), &kinds))
            }
            Function::C_GetMechanismInfo if word(2) != 0 => {
                let (_, info) = *slot.cached_mechanisms()?.iter().find(|(kind, _)| *kind == word(1))?;
                Some(write(pointer::<CK_MECHANISM_INFO>(word(2)), info))
            }
            Function::C_GetTokenInfo if word(1) != 0 => {
                Some(write(pointer::<EncodedTokenInfo>(word(1)), slot.take_cached_token_info()?))
            }
            _ => None,
        }
    }
}

fn pointer<T>(address: u64) -> *mut T {
    with_exposed_provenance_mut(address as usize)
}
