//! Access to the caller's pointers, and the buffers that the provider allocates for the caller.
#![allow(unsafe_code)]

use crate::Result;
use crate::algorithm::CngAlgorithm;
use crate::padding::Padding;
use std::collections::BTreeMap;
use std::ffi::c_void;
use std::sync::Mutex;
use strongroom_base::lock::locked;
use windows_sys::Win32::Foundation::*;
use windows_sys::Win32::Security::Cryptography::*;
use windows_sys::core::{PCWSTR, PWSTR};

/// The maximum length of a name, in UTF-16 code units.
pub(crate) const MAX_NAME_LENGTH: usize = 512;

/// Encodes a string as null-terminated UTF-16.
pub(crate) fn to_wide(text: &str) -> Vec<u16> {
    text.encode_utf16().chain([0]).collect()
}

/// Reads an optional string. Fails if it is not valid UTF-16, or longer than [`MAX_NAME_LENGTH`].
///
/// # Safety
/// `text` is null, or points to a null-terminated string.
pub(crate) unsafe fn read_string(text: PCWSTR) -> Result<Option<String>> {
    if text.is_null() {
        return Ok(None);
    }
    // SAFETY: the caller guarantees that the string is null-terminated, and reading stops at the terminator.
    let units = (0..=MAX_NAME_LENGTH).map(|index| unsafe { text.add(index).read_unaligned() });
    let units: Vec<u16> = units.take_while(|unit| *unit != 0).collect();
    String::from_utf16(&units)
        .ok()
        .filter(|_| units.len() <= MAX_NAME_LENGTH)
        .map(Some)
        .ok_or(NTE_INVALID_PARAMETER)
}

/// Reads a string that must not be null or empty.
///
/// # Safety
/// As for [`read_string`].
pub(crate) unsafe fn read_name(name: PCWSTR) -> Result<String> {
    // SAFETY: the caller guarantees that `name` is null or a null-terminated string.
    unsafe { read_string(name) }?.filter(|name| !name.is_empty()).ok_or(NTE_INVALID_PARAMETER)
}

/// Copies an input buffer.
///
/// # Safety
/// `bytes` is null, or valid for reading `length` bytes.
pub(crate) unsafe fn read_bytes(bytes: *const u8, length: u32) -> Result<Vec<u8>> {
    match length {
        0 => Ok(Vec::new()),
        _ if bytes.is_null() || length > NCRYPT_MAX_PROPERTY_DATA => Err(NTE_INVALID_PARAMETER),
        // SAFETY: `bytes` is not null, so the caller guarantees that it is valid for reading `length` bytes.
        _ => Ok(unsafe { std::slice::from_raw_parts(bytes, length as usize) }.to_vec()),
    }
}

/// Reads the padding scheme that `flags` selects.
///
/// # Safety
/// `info` is null, or points to the padding info structure that matches `flags`.
pub(crate) unsafe fn read_padding(info: *const c_void, flags: u32) -> Result<Padding> {
    // SAFETY: the caller guarantees that `info` points to the structure that matches `flags`. In each structure,
    // `pszAlgId` is null or a null-terminated string.
    unsafe {
        match flags & !NCRYPT_SILENT_FLAG {
            0 | NCRYPT_PAD_PKCS1_FLAG if info.is_null() => Ok(Padding::Unspecified),
            0 => Ok(Padding::None),
            NCRYPT_NO_PADDING_FLAG => Ok(Padding::Raw),
            NCRYPT_PAD_PKCS1_FLAG => Ok(Padding::Pkcs1 {
                hash: read_string(info.cast::<BCRYPT_PKCS1_PADDING_INFO>().read_unaligned().pszAlgId)?,
            }),
            NCRYPT_PAD_PSS_FLAG | NCRYPT_PAD_OAEP_FLAG if info.is_null() => Err(NTE_INVALID_PARAMETER),
            NCRYPT_PAD_PSS_FLAG => {
                let info = info.cast::<BCRYPT_PSS_PADDING_INFO>().read_unaligned();
                Ok(Padding::Pss { hash: read_name(info.pszAlgId)?, salt: info.cbSalt })
            }
            NCRYPT_PAD_OAEP_FLAG => {
                let info = info.cast::<BCRYPT_OAEP_PADDING_INFO>().read_unaligned();
                Ok(Padding::Oaep {
                    hash: read_name(info.pszAlgId)?,
                    label: read_bytes(info.pbLabel, info.cbLabel)?,
                })
            }
            _ => Err(NTE_BAD_FLAGS),
        }
    }
}

/// A non-null output parameter.
pub(crate) struct OutPointer<T>(*mut T);

impl<T> OutPointer<T> {
    /// # Safety
    /// `pointer` is null, or valid for reading and writing a `T` until the call returns.
    pub(crate) unsafe fn new(pointer: *mut T) -> Result<OutPointer<T>> {
        if pointer.is_null() { Err(NTE_INVALID_PARAMETER) } else { Ok(OutPointer(pointer)) }
    }

    pub(crate) fn write(&self, value: T) {
        // SAFETY: `new` checked that the pointer is not null, and its caller guarantees that it is writable.
        unsafe { self.0.write_unaligned(value) }
    }

    pub(crate) fn read(&self) -> T {
        // SAFETY: guaranteed by the contract of `new`. This is used only for raw pointers, for which any bit pattern is
        // valid.
        unsafe { self.0.read_unaligned() }
    }
}

/// An output buffer, with the output parameter for the result's length. A null buffer is a length query.
pub(crate) struct OutputBuffer {
    buffer: *mut u8,
    capacity: usize,
    length: OutPointer<u32>,
}

impl OutputBuffer {
    /// # Safety
    /// Until the call returns, `buffer` is null or valid for writing `capacity` bytes, and `length` is null or writable.
    pub(crate) unsafe fn new(buffer: *mut u8, capacity: u32, length: *mut u32) -> Result<OutputBuffer> {
        // SAFETY: the caller guarantees that `length` is null or writable.
        Ok(OutputBuffer { buffer, capacity: capacity as usize, length: unsafe { OutPointer::new(length) }? })
    }

    pub(crate) fn write(&self, result: &[u8]) -> Result<()> {
        self.length.write(result.len() as u32);
        if self.buffer.is_null() {
            return Ok(());
        }
        if result.len() > self.capacity {
            return Err(NTE_BUFFER_TOO_SMALL);
        }
        // SAFETY: the buffer is large enough. `result` is the provider's memory, so the two do not overlap.
        unsafe { self.buffer.copy_from_nonoverlapping(result.as_ptr(), result.len()) };
        Ok(())
    }

    /// Runs `result` and writes its output, which is between `min` and `max` bytes long. If the buffer is null or
    /// shorter than `min`, only reports `max` as the required length, without running `result`.
    pub(crate) fn write_with(
        &self,
        (min, max): (usize, usize),
        result: impl FnOnce() -> Result<Vec<u8>>,
    ) -> Result<()> {
        if self.buffer.is_null() || self.capacity < min {
            self.write(&vec![0; max])
        } else {
            self.write(&result()?)
        }
    }
}

/// Memory that the application holds until it calls `FreeBuffer`.
#[derive(Default)]
struct Allocation {
    /// The returned structures, and the strings that they point to.
    memory: Vec<Vec<usize>>,
    /// For an `NCryptEnumKeys` enumeration: the names and algorithms of the keys not yet returned, in reverse order.
    keys: Vec<(String, &'static CngAlgorithm)>,
}

/// The outstanding allocations, by the address that was returned to the application.
static ALLOCATIONS: Mutex<BTreeMap<usize, Allocation>> = Mutex::new(BTreeMap::new());

impl Allocation {
    fn store<T>(&mut self, values: &[T]) -> *mut T {
        let mut memory = vec![0_usize; size_of_val(values) / size_of::<usize>() + 1];
        let pointer = memory.as_mut_ptr().cast::<T>();
        // SAFETY: `memory` is large enough, and aligned for pointers. The values are plain C data.
        unsafe { pointer.copy_from_nonoverlapping(values.as_ptr(), values.len()) };
        self.memory.push(memory);
        pointer
    }

    fn store_string(&mut self, text: &str) -> PWSTR {
        self.store(&to_wide(text))
    }

    fn register<T>(mut self, values: &[T]) -> *mut T {
        let pointer = self.store(values);
        locked(&ALLOCATIONS).insert(pointer.addr(), self);
        pointer
    }
}

pub(crate) fn allocate_algorithm_list(algorithms: &[&CngAlgorithm]) -> *mut NCryptAlgorithmName {
    let mut allocation = Allocation::default();
    let name = |algorithm: &&CngAlgorithm| NCryptAlgorithmName {
        pszName: allocation.store_string(algorithm.name),
        dwClass: if algorithm.is_rsa() {
            NCRYPT_ASYMMETRIC_ENCRYPTION_INTERFACE
        } else {
            NCRYPT_SIGNATURE_INTERFACE
        },
        dwAlgOperations: algorithm.operations(),
        dwFlags: 0,
    };
    let names: Vec<_> = algorithms.iter().map(name).collect();
    allocation.register(&names)
}

/// Allocates the state of a new enumeration of `keys`.
pub(crate) fn allocate_enumeration(mut keys: Vec<(String, &'static CngAlgorithm)>) -> *mut c_void {
    keys.reverse();
    Allocation { keys, ..Allocation::default() }.register::<u8>(&[]).cast()
}

/// Allocates the entry for the next key of an enumeration. Fails with `NTE_NO_MORE_ITEMS` at the end.
pub(crate) fn allocate_next_key(state: *mut c_void, flags: u32) -> Result<*mut NCryptKeyName> {
    let next = locked(&ALLOCATIONS).get_mut(&state.addr()).ok_or(NTE_INVALID_PARAMETER)?.keys.pop();
    let ((name, algorithm), mut allocation) = (next.ok_or(NTE_NO_MORE_ITEMS)?, Allocation::default());
    let (name, algorithm) = (allocation.store_string(&name), allocation.store_string(algorithm.name));
    Ok(allocation.register(&[NCryptKeyName {
        pszName: name,
        pszAlgid: algorithm,
        dwLegacyKeySpec: 0,
        dwFlags: flags,
    }]))
}

pub(crate) fn free_buffer(buffer: *mut c_void) -> Result<()> {
    locked(&ALLOCATIONS).remove(&buffer.addr()).map(drop).ok_or(NTE_INVALID_PARAMETER)
}
