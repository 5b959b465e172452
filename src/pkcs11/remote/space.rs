//! A service's copies of a client's memory, while a thread answers one call.

use super::{Access, by_name};
use crate::calls_are_intercepted;
use cryptoki_sys::{CK_RV, CKR_FUNCTION_NOT_SUPPORTED};
use std::cell::RefCell;
use std::mem::ManuallyDrop;
use strongroom_base::error::{Error, Result};
use strongroom_client::pkcs11::function::Function;
use strongroom_client::protocol::{Given, Request, Writer};
use strongroom_crypto::guarded::heap;

/// Memory that the client has at `address`. Its copy begins at `start` among the bytes of all.
struct Region {
    address: u64,
    start: usize,
    length: usize,
    is_read: bool,
}

#[derive(Default)]
struct Space {
    /// The heap wipes them, as all memory that is freed.
    bytes: Vec<u8>,
    regions: Vec<Region>,
    /// What the function wrote: where it is at the client, where here, and how much.
    written: Vec<(u64, usize, usize)>,
}

thread_local! {
    // Without a destructor: other libraries may still call this one while a thread ends.
    static SPACE: RefCell<ManuallyDrop<Option<Space>>> = const { RefCell::new(ManuallyDrop::new(None)) };
}

impl Region {
    /// Where the copy of a piece of the client's memory begins, if that is in this region.
    fn place(&self, address: u64, length: usize) -> Option<usize> {
        let offset = usize::try_from(address.checked_sub(self.address)?).ok()?;
        (offset.checked_add(length)? <= self.length).then_some(self.start + offset)
    }
}

impl Space {
    fn new(given: &[Given<'_>]) -> Result<Space> {
        /// Any C structure may begin there.
        const ALIGNED: usize = 16;
        let room = |one: &Given<'_>| one.length.next_multiple_of(ALIGNED);
        let (mut bytes, mut end) = (heap::zeros(given.iter().map(room).sum())?, 0);
        let mut regions = Vec::<Region>::with_capacity(given.len());
        // Memory that is both read and written is one region.
        for one in given.iter().filter(|one| one.content.is_some()).chain(given) {
            if regions.iter().any(|region| region.place(one.address, one.length).is_some()) {
                continue;
            }
            if let Some(content) = one.content {
                bytes[end..end + one.length].copy_from_slice(content);
            }
            let (start, length, is_read) = (end, one.length, one.content.is_some());
            regions.push(Region { address: one.address, start, length, is_read });
            end += room(one);
        }
        Ok(Space { bytes, regions, written: Vec::new() })
    }

    fn find(&mut self, address: u64, length: usize, access: Access) -> Option<*mut u8> {
        let reads = access == Access::Read;
        let place = |region: &Region| region.place(address, length);
        let preferred = self.regions.iter().filter(|region| region.is_read == reads).find_map(place);
        let start = preferred.or_else(|| self.regions.iter().find_map(place))?;
        if access == Access::Write {
            self.written.push((address, start, length));
        }
        // Without a reference to the bytes: the function still has pointers to others of them.
        Some(self.bytes.as_mut_ptr().wrapping_add(start))
    }
}

/// The copy of the client's memory. On a thread that answers no client, the address itself.
pub fn find(pointer: *const u8, length: usize, access: Access) -> Result<*mut u8> {
    SPACE.with_borrow_mut(|space| match space.as_mut() {
        None => Ok(pointer.cast_mut()),
        Some(space) => space.find(pointer as u64, length, access).ok_or(Error::ArgumentsBad),
    })
}

/// Tells if this thread of a service answers a client.
pub fn is_answering() -> bool {
    calls_are_intercepted() && SPACE.with_borrow(|space| space.is_some())
}

/// Runs a client's call over copies of its memory, and writes and returns what it returned. `HostMemory` if there is no
/// memory for the copies or for the results: then the function did not run.
pub fn answer(function: Function, request: &Request<'_>, answer: &mut Writer) -> Result<CK_RV> {
    let space = Space::new(&request.memory)?;
    let results = request.memory.iter().filter(|one| one.content.is_none());
    answer.reserve(results.map(|one| one.length).sum(), heap::room_for)?;
    SPACE.with_borrow_mut(|place| **place = Some(space));
    // SAFETY: this thread has a space.
    let code = unsafe { by_name::call(function, &request.words) };
    let space = SPACE.with_borrow_mut(|space| space.take()).unwrap_or_default();
    let code: CK_RV = code.unwrap_or(CKR_FUNCTION_NOT_SUPPORTED);
    answer.word(code as u64);
    answer.count(space.written.len());
    for (address, start, length) in &space.written {
        answer.word(*address);
        answer.bytes(&space.bytes[*start..start + length]);
    }
    Ok(code)
}
