//! Executes a remote client's PKCS#11 call in the service, on a per-thread copy of the client memory that the call
//! accesses.

use super::{MemoryAccess, by_name};
use crate::calls_are_intercepted;
use cryptoki_sys::{CK_RV, CKR_FUNCTION_NOT_SUPPORTED};
use std::cell::RefCell;
use std::mem::ManuallyDrop;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::guarded::heap;
use strongroom_protocol::function::Function;
use strongroom_protocol::native::{MemoryRegion, MessageWriter, Request};

/// A response of up to this many bytes needs no reservation before its call, because the heap's emergency reserve covers it.
const MAX_UNRESERVED_RESPONSE: usize = 4 << 20;

/// A region of the client's memory at `address`. Its copy starts at offset `start` in the shared buffer.
struct CopiedRegion {
    address: u64,
    start: usize,
    length: usize,
    is_read: bool,
}

#[derive(Default)]
struct ClientMemory {
    /// The copies of all regions. The allocator zeroizes them when they are freed, like all heap memory.
    bytes: Vec<u8>,
    regions: Vec<CopiedRegion>,
    /// The ranges that the function has written: client address, offset in `bytes`, and length.
    written: Vec<(u64, usize, usize)>,
}

thread_local! {
    // The client memory of the call that this thread is executing. The variable has no destructor, because other
    // libraries may still call into this library while a thread exits.
    static CLIENT_MEMORY: RefCell<ManuallyDrop<Option<ClientMemory>>> = const { RefCell::new(ManuallyDrop::new(None)) };
}

impl CopiedRegion {
    /// Returns the offset of the copy of a client's address range, if this region contains it.
    fn offset_of(&self, address: u64, length: usize) -> Option<usize> {
        let offset = usize::try_from(address.checked_sub(self.address)?).ok()?;
        (offset.checked_add(length)? <= self.length).then(|| self.start + offset)
    }
}

impl ClientMemory {
    fn new(inputs: &[MemoryRegion<'_>]) -> Result<ClientMemory> {
        /// An alignment that suits every C structure.
        const ALIGNMENT: usize = 16;
        let padded_length = |one: &MemoryRegion<'_>| one.length.next_multiple_of(ALIGNMENT);
        let (mut bytes, mut end) = (heap::try_zeroed_vec(inputs.iter().map(padded_length).sum())?, 0);
        let mut regions = Vec::<CopiedRegion>::with_capacity(inputs.len());
        // Copy the inputs first, so that an output that lies inside an input shares the input's copy.
        for one in inputs.iter().filter(|one| one.content.is_some()).chain(inputs) {
            if regions.iter().any(|region| region.offset_of(one.address, one.length).is_some()) {
                continue;
            }
            if let Some(content) = one.content {
                bytes[end..end + one.length].copy_from_slice(content);
            }
            let (start, length, is_read) = (end, one.length, one.content.is_some());
            regions.push(CopiedRegion { address: one.address, start, length, is_read });
            end += padded_length(one);
        }
        Ok(ClientMemory { bytes, regions, written: Vec::new() })
    }

    fn translate_client_address(
        &mut self,
        address: u64,
        length: usize,
        access: MemoryAccess,
    ) -> Option<*mut u8> {
        let reads = access == MemoryAccess::Read;
        let locate = |region: &CopiedRegion| region.offset_of(address, length);
        let preferred = self.regions.iter().filter(|region| region.is_read == reads).find_map(locate);
        let start = preferred.or_else(|| self.regions.iter().find_map(locate))?;
        if access == MemoryAccess::Write {
            self.written.push((address, start, length));
        }
        // Use a raw pointer rather than a slice reference, because the running PKCS#11 function still holds pointers
        // into other parts of this buffer.
        Some(self.bytes.as_mut_ptr().wrapping_add(start))
    }
}

/// Translates an address in the client process to the matching address in the server's copy of its memory. On a thread
/// that is not serving a client, returns the address unchanged.
pub(crate) fn translate_client_address(
    pointer: *const u8,
    length: usize,
    access: MemoryAccess,
) -> Result<*mut u8> {
    CLIENT_MEMORY.with_borrow_mut(|space| match space.as_mut() {
        None => Ok(pointer.cast_mut()),
        Some(space) => {
            space.translate_client_address(pointer as u64, length, access).ok_or(Error::ArgumentsBad)
        }
    })
}

/// Whether this is a server thread that is executing a remote client's call.
pub(crate) fn is_serving_client() -> bool {
    calls_are_intercepted() && CLIENT_MEMORY.with_borrow(|space| space.is_some())
}

/// How a client's call has ended.
pub struct ServedCall {
    pub code: CK_RV,
    /// The error behind the code, which has been logged.
    pub error: Option<Error>,
}

/// Executes a client's call on copies of its memory, writes the response, and returns the call's return value. Returns
/// `HostMemory`, without running the function, if there is no memory for the copies or the response.
pub fn reply(function: Function, request: &Request<'_>, reply: &mut MessageWriter) -> Result<ServedCall> {
    let space = ClientMemory::new(&request.memory)?;
    let capacity = request.memory.iter().filter(|one| one.content.is_none()).map(|one| one.length).sum();
    // Programs often pass a far larger buffer than they need, and reserved memory must be wiped even if it was not used.
    if capacity > MAX_UNRESERVED_RESPONSE {
        reply.reserve(capacity, heap::check_allocation)?;
    } else {
        heap::check_large_allocation(capacity)?;
    }
    CLIENT_MEMORY.with_borrow_mut(|current| **current = Some(space));
    // SAFETY: this thread's `CLIENT_MEMORY` was set above, so pointer arguments resolve to its copies.
    let call = || unsafe { by_name::call(function, &request.words) }.unwrap_or(CKR_FUNCTION_NOT_SUPPORTED);
    let (code, error) = crate::call_with_error(call);
    let space = CLIENT_MEMORY.with_borrow_mut(|space| space.take()).unwrap_or_default();
    reply.grow(space.written.iter().map(|(_, _, length)| length).sum());
    reply.word(code);
    reply.count(space.written.len());
    for (address, start, length) in &space.written {
        reply.word(*address);
        reply.bytes(&space.bytes[*start..start + length]);
    }
    Ok(ServedCall { code, error })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn region_near_the_end_of_the_address_space_does_not_overflow() {
        let regions = [(0x1000, 16), (0, 1), (u64::MAX - 1, 0)].map(|(address, length)| MemoryRegion {
            address,
            length,
            content: None,
        });
        assert_eq!(ClientMemory::new(&regions).expect("the copies").regions.len(), 3);
    }
}
