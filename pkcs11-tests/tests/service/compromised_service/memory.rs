//! Reads and writes this process's memory by raw address, which is how requests and responses refer to it.

use std::ptr::{with_exposed_provenance, with_exposed_provenance_mut};

/// Reads the value at this address.
pub fn read_value<T: Copy>(address: u64) -> T {
    // SAFETY: the tests pass only addresses in this process that hold a valid `T`. The read needs no alignment.
    unsafe { with_exposed_provenance::<T>(address as usize).read_unaligned() }
}

pub fn read_bytes(address: u64, length: usize) -> Vec<u8> {
    (address..address + length as u64).map(read_value).collect()
}

pub fn write_bytes(address: u64, bytes: &[u8]) {
    let destination = with_exposed_provenance_mut(address as usize);
    // SAFETY: the address is in a buffer of this test process, and the thread that owns the buffer is blocked during
    // the write.
    unsafe { std::ptr::copy(bytes.as_ptr(), destination, bytes.len()) };
}
