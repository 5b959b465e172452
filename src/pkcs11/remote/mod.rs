//! Remote calls: forwards C calls for a slot whose token is at a service (`strongroom serve`), and executes them there.
//!
//! The client has no per-function marshalling code. It does a dry run of the function without a token, during which
//! `memory_recording` notes which memory the function reads, and where it would write. The function's name, its
//! arguments and that memory are sent to the service (by `strongroom-client`). The service runs the same function on
//! the copies (`client_memory`), with the same checks as for a local program, and returns what it writes. So every
//! function and mechanism works remotely without extra code.
//!
//! The function bodies access the caller's memory through `memory`, which has this module translate each address if
//! [`calls_are_intercepted`]. `client`, `memory_recording` and `response_validation` also access the caller's memory,
//! directly.
//!
//! A function declares its outputs with [`declare_output`], except for output arguments and the buffers of
//! `memory::with_output`. A response may write nowhere else in the caller's memory. With [`declare_output_count`] a
//! function declares where it reports an output's length, so that a response cannot claim more than it contains.

mod by_name;
mod call_arguments;
mod client;
mod client_memory;
mod memory_recording;
mod prefetched;
mod response_validation;

pub(crate) use client::{after_fork, before_fork, forward_if_remote, record_fork, slot_presence_flags};
pub use client::{finalize, initialize, slots};
pub(crate) use client_memory::is_serving_client;
pub use client_memory::{ServedCall, reply};
pub(crate) use memory_recording::is_recording;

use crate::calls_are_intercepted;
use cryptoki_sys::{CK_BYTE, CK_NOTIFY, CK_ULONG};
use memory_recording::{OutputList, RegionRole};
use std::os::raw::c_void;
use strongroom_base::error::Result;

/// How a function accesses a region of its caller's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemoryAccess {
    Read,
    /// The function writes the whole region.
    Write,
    /// The region is an output buffer that the function may fill only in part. The part that it fills is then accessed
    /// with [`MemoryAccess::Write`].
    Output,
    /// The region is an output, like [`MemoryAccess::Output`], but lies within memory that the function also reads.
    InOut,
}

/// Translates an address that the caller passed. For a local call the address is returned unchanged. In the server, the
/// result points into the server's copy of the client's memory.
#[inline(always)]
pub(crate) fn translate_address<T>(pointer: *const T, length: usize, access: MemoryAccess) -> Result<*mut T> {
    if !calls_are_intercepted() {
        return Ok(pointer.cast_mut());
    }
    record_and_translate_address(pointer.cast(), length, access).map(<*mut u8>::cast)
}

#[cold]
#[inline(never)]
fn record_and_translate_address(pointer: *const u8, length: usize, access: MemoryAccess) -> Result<*mut u8> {
    memory_recording::record_memory_access(pointer as u64, length, access);
    client_memory::translate_client_address(pointer, length, access)
}

/// Marks `length` bytes at `pointer` as an output of the current PKCS#11 call, so that a remote service's response may
/// write to them.
#[inline(always)]
pub(crate) fn declare_output<T>(pointer: *const T, length: usize) {
    if calls_are_intercepted() && !pointer.is_null() {
        memory_recording::record_memory_access(pointer as u64, length, MemoryAccess::Output);
    }
}

/// Like [`declare_output`], for memory that the function also reads.
#[inline(always)]
pub(crate) fn declare_in_out<T>(pointer: *const T, length: usize) {
    if calls_are_intercepted() && !pointer.is_null() {
        memory_recording::record_memory_access(pointer as u64, length, MemoryAccess::InOut);
    }
}

/// Marks `count` as the location where the current PKCS#11 call reports how many items it wrote to `list`. The list has
/// space for `capacity` items of `size` bytes each. The client uses this to reject a response whose count exceeds the
/// items actually sent. A `size` of 0 skips that comparison, for items that may stay unchanged.
#[inline(always)]
pub(crate) fn declare_output_count<T>(
    count: *const CK_ULONG,
    list: *const T,
    capacity: CK_ULONG,
    size: usize,
) {
    if calls_are_intercepted() && !list.is_null() {
        memory_recording::record_output_count_location(
            count as u64,
            OutputList { address: list as u64, capacity, size },
        );
    }
}

/// An argument of a C function: its name, its value, and the size of the value that it points to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Argument {
    pub name: &'static str,
    pub word: u64,
    pub(crate) pointee_size: usize,
}

impl Argument {
    /// Infers from the argument's PKCS#11 name (such as `phKey` or `pulCount`) whether the value that it points to is
    /// an output.
    fn role(&self) -> RegionRole {
        let names = ["ph", "pul", "pInfo", "pSlot", "pFlags"];
        match self.name {
            // A successful call need not write `phKey` or `phObject`: it may create no key, return the handle in the
            // mechanism parameter, or find no object.
            "phKey" | "phObject" => RegionRole::Output,
            name if names.iter().any(|result| name.starts_with(result)) => RegionRole::FullOutput,
            _ => RegionRole::Argument,
        }
    }
}

/// Converts the argument types of PKCS#11 functions to and from the 64-bit integers ("words") in which a remote call
/// carries them.
pub(crate) trait WireWord: Copy {
    fn argument(self, name: &'static str) -> Argument;
    fn from_word(word: u64) -> Self;
}

impl WireWord for CK_ULONG {
    fn argument(self, name: &'static str) -> Argument {
        Argument { name, word: self, pointee_size: 0 }
    }
    fn from_word(word: u64) -> Self {
        word as CK_ULONG
    }
}

impl WireWord for CK_BYTE {
    fn argument(self, name: &'static str) -> Argument {
        Argument { name, word: self.into(), pointee_size: 0 }
    }
    fn from_word(word: u64) -> Self {
        word as CK_BYTE
    }
}

impl<T: 'static> WireWord for *mut T {
    fn argument(self, name: &'static str) -> Argument {
        let is_typed = std::any::TypeId::of::<T>() != std::any::TypeId::of::<c_void>();
        Argument { name, word: self as u64, pointee_size: if is_typed { size_of::<T>() } else { 0 } }
    }
    fn from_word(word: u64) -> Self {
        // The value is an address in the client process. It is never dereferenced, but translated to the server's copy
        // of that memory.
        std::ptr::without_provenance_mut(word as usize)
    }
}

/// A service cannot call back into the client, so the callback is always NULL.
impl WireWord for CK_NOTIFY {
    fn argument(self, name: &'static str) -> Argument {
        Argument { name, word: 0, pointee_size: 0 }
    }
    fn from_word(_word: u64) -> Self {
        None
    }
}
