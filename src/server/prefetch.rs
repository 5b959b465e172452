//! Gathers what a client has asked to prefetch with a request (docs/protocol.md, "Prefetching").

use strongroom_base::error::without_error_logging;
use strongroom_crypto::guarded::heap;
use strongroom_pkcs11::enabled_mechanisms;
use strongroom_protocol::function::Function;
use strongroom_protocol::native::{Request, Writer};
use strongroom_protocol::prefetch::{MAX_BATCH_LENGTH, encode_mechanisms};
use strongroom_protocol::response::Trailer;
use strongroom_session::Library;

/// The prefetched data for the trailer of one response.
#[derive(Default)]
pub(crate) struct Prefetch {
    objects: Vec<(u64, Writer)>,
    mechanisms: Option<Vec<u8>>,
    signature_length: Option<u64>,
}

impl Prefetch {
    /// Gathers the data after the request's function has run. A prefetch is optional: whatever fails, or does not fit
    /// the caller's memory quota, is left out, and the program learns of an error when it asks for that object.
    pub(crate) fn gather(library: &Library, function: Function, request: &Request<'_>) -> Prefetch {
        let (Some(handles), Some(&session_or_slot)) = (&request.prefetch, request.words.first()) else {
            return Prefetch::default();
        };
        let objects = |objects| Prefetch { objects, ..Prefetch::default() };
        let gathered = without_error_logging(|| match function {
            Function::C_GetAttributeValue => {
                // The objects are in memory twice: by themselves, and in the response.
                heap::check_allocation(2 * MAX_BATCH_LENGTH)?;
                library.prefetch(session_or_slot, handles).map(objects)
            }
            Function::C_FindObjectsInit => library.prefetch_next_result(session_or_slot).map(objects),
            Function::C_GetMechanismList | Function::C_GetMechanismInfo => {
                let mechanisms = encode_mechanisms(enabled_mechanisms(library, session_or_slot)?);
                Ok(Prefetch { mechanisms: Some(mechanisms), ..Prefetch::default() })
            }
            Function::C_SignInit => {
                let signature_length = Some(library.signature_length(session_or_slot)? as u64);
                Ok(Prefetch { signature_length, ..Prefetch::default() })
            }
            _ => Ok(Prefetch::default()),
        });
        gathered.unwrap_or_default()
    }

    pub(crate) fn to_trailer(&self) -> Trailer<'_> {
        Trailer {
            prefetched_objects: self
                .objects
                .iter()
                .map(|(handle, encoded)| (*handle, encoded.written()))
                .collect(),
            mechanisms: self.mechanisms.as_deref(),
            signature_length: self.signature_length,
            ..Trailer::default()
        }
    }
}
