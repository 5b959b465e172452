//! What the provider asks of Windows, and its heap.
#![allow(unsafe_code)]

use crate::memory::{text, wide};
use std::alloc::{GlobalAlloc, Layout, System};
use std::ptr::null_mut;
use windows_sys::Win32::Security::Credentials::{CRED_TYPE_GENERIC, CredFree, CredReadW};
use windows_sys::Win32::System::Diagnostics::Debug::OutputDebugStringW;
use windows_sys::Win32::System::LibraryLoader::{
    GET_MODULE_HANDLE_EX_FLAG_FROM_ADDRESS, GET_MODULE_HANDLE_EX_FLAG_PIN, GetModuleHandleExW,
};
use zeroize::Zeroize;

/// Wipes what it takes back: passwords, plaintexts and the client's key pass through many buffers.
struct Wiping;

#[global_allocator]
static HEAP: Wiping = Wiping;

// SAFETY: all blocks are the system's, and a block is written only before it is given back.
unsafe impl GlobalAlloc for Wiping {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: passed on.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the block has this size, and nobody uses it any more.
        unsafe {
            block.write_bytes(0, layout.size());
            // Otherwise the compiler leaves out a write to memory that is freed.
            System.dealloc(std::hint::black_box(block), layout);
        }
    }
}

/// Keeps the provider in its process for good. Programs load and free it for each signature, and its connections stay.
pub fn stay_loaded() {
    let flags = GET_MODULE_HANDLE_EX_FLAG_PIN | GET_MODULE_HANDLE_EX_FLAG_FROM_ADDRESS;
    // SAFETY: the address is one of this library, and is not read.
    unsafe { GetModuleHandleExW(flags, stay_loaded as *const u16, &mut null_mut()) };
}

/// Tells a debugger why a call failed. A code of Windows says little.
pub fn explain(reason: impl std::fmt::Display) {
    let line = wide(&format!("strongroom-ksp: {reason}\n"));
    // SAFETY: a text with its zero.
    unsafe { OutputDebugStringW(line.as_ptr()) };
}

/// The user's name and the password's bytes, from this account's credential store.
pub fn credential(target: &str) -> Option<(String, Vec<u8>)> {
    let mut found = null_mut();
    // SAFETY: a text with its zero, and a place for the result.
    if unsafe { CredReadW(wide(target).as_ptr(), CRED_TYPE_GENERIC, 0, &mut found) } == 0 {
        return None;
    }
    // SAFETY: Windows returned a credential, which is ours until it is freed.
    unsafe {
        let name = text((*found).UserName).ok().flatten().unwrap_or_default();
        let blob = match (*found).CredentialBlobSize as usize {
            0 => &mut [],
            length => std::slice::from_raw_parts_mut((*found).CredentialBlob, length),
        };
        let password = blob.to_vec();
        blob.zeroize();
        CredFree(found.cast());
        Some((name, password))
    }
}
