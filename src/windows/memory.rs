//! The caller's memory, and the lists that the provider gives it.
#![allow(unsafe_code)]

use crate::Result;
use crate::algorithm::Algorithm;
use crate::padding::Padding;
use std::collections::BTreeMap;
use std::ffi::c_void;
use std::sync::Mutex;
use strongroom_base::lock::locked;
use windows_sys::Win32::Foundation::*;
use windows_sys::Win32::Security::Cryptography::*;
use windows_sys::core::{PCWSTR, PWSTR};

/// The most characters of a name.
pub const LONGEST_NAME: usize = 512;

/// A text as Windows has it, with its zero.
pub fn wide(text: &str) -> Vec<u16> {
    text.encode_utf16().chain([0]).collect()
}

/// # Safety
/// NULL, or a text that ends with a zero.
pub unsafe fn text(text: PCWSTR) -> Result<Option<String>> {
    if text.is_null() {
        return Ok(None);
    }
    // SAFETY: nothing behind the zero is read.
    let units = (0..=LONGEST_NAME).map(|place| unsafe { text.add(place).read_unaligned() });
    let units: Vec<u16> = units.take_while(|unit| *unit != 0).collect();
    String::from_utf16(&units)
        .ok()
        .filter(|_| units.len() <= LONGEST_NAME)
        .map(Some)
        .ok_or(NTE_INVALID_PARAMETER)
}

/// A text that must be there.
///
/// # Safety
/// As for [`text`].
pub unsafe fn name(name: PCWSTR) -> Result<String> {
    // SAFETY: passed on.
    unsafe { text(name) }?.filter(|name| !name.is_empty()).ok_or(NTE_INVALID_PARAMETER)
}

/// A copy of the caller's bytes.
///
/// # Safety
/// NULL, or so many bytes.
pub unsafe fn input(bytes: *const u8, length: u32) -> Result<Vec<u8>> {
    match length {
        0 => Ok(Vec::new()),
        _ if bytes.is_null() || length > NCRYPT_MAX_PROPERTY_DATA => Err(NTE_INVALID_PARAMETER),
        // SAFETY: by the caller's promise.
        _ => Ok(unsafe { std::slice::from_raw_parts(bytes, length as usize) }.to_vec()),
    }
}

/// The padding that a call's flags name.
///
/// # Safety
/// NULL, or the structure that belongs to the flags.
pub unsafe fn padding(info: *const c_void, flags: u32) -> Result<Padding> {
    // SAFETY: by the caller's promise. Each structure has NULL or a text as its hash.
    unsafe {
        match flags & !NCRYPT_SILENT_FLAG {
            0 | NCRYPT_PAD_PKCS1_FLAG if info.is_null() => Ok(Padding::Unnamed),
            0 => Ok(Padding::None),
            NCRYPT_NO_PADDING_FLAG => Ok(Padding::Raw),
            NCRYPT_PAD_PKCS1_FLAG => Ok(Padding::Pkcs1 {
                hash: text(info.cast::<BCRYPT_PKCS1_PADDING_INFO>().read_unaligned().pszAlgId)?,
            }),
            NCRYPT_PAD_PSS_FLAG | NCRYPT_PAD_OAEP_FLAG if info.is_null() => Err(NTE_INVALID_PARAMETER),
            NCRYPT_PAD_PSS_FLAG => {
                let info = info.cast::<BCRYPT_PSS_PADDING_INFO>().read_unaligned();
                Ok(Padding::Pss { hash: name(info.pszAlgId)?, salt: info.cbSalt })
            }
            NCRYPT_PAD_OAEP_FLAG => {
                let info = info.cast::<BCRYPT_OAEP_PADDING_INFO>().read_unaligned();
                Ok(Padding::Oaep { hash: name(info.pszAlgId)?, label: input(info.pbLabel, info.cbLabel)? })
            }
            _ => Err(NTE_BAD_FLAGS),
        }
    }
}

/// The caller's place for a value.
pub struct Place<T>(*mut T);

impl<T> Place<T> {
    /// # Safety
    /// NULL, or room for the value until the call ends.
    pub unsafe fn new(place: *mut T) -> Result<Place<T>> {
        if place.is_null() { Err(NTE_INVALID_PARAMETER) } else { Ok(Place(place)) }
    }

    pub fn put(&self, value: T) {
        // SAFETY: by the promise of `new`.
        unsafe { self.0.write_unaligned(value) }
    }

    pub fn value(&self) -> T {
        // SAFETY: by the promise of `new`. Only pointers are read, of which any bytes are one.
        unsafe { self.0.read_unaligned() }
    }
}

/// The caller's buffer for a result, and its place for the length. Without a buffer, it asks for the length.
pub struct Output {
    buffer: *mut u8,
    room: usize,
    length: Place<u32>,
}

impl Output {
    /// # Safety
    /// NULL or so many bytes, and NULL or a number, until the call ends.
    pub unsafe fn new(buffer: *mut u8, room: u32, length: *mut u32) -> Result<Output> {
        // SAFETY: passed on.
        Ok(Output { buffer, room: room as usize, length: unsafe { Place::new(length) }? })
    }

    pub fn put(&self, result: &[u8]) -> Result<()> {
        self.length.put(result.len() as u32);
        if self.buffer.is_null() {
            return Ok(());
        }
        if result.len() > self.room {
            return Err(NTE_BUFFER_TOO_SMALL);
        }
        // SAFETY: the buffer has room, and the result is the provider's own memory.
        unsafe { self.buffer.copy_from_nonoverlapping(result.as_ptr(), result.len()) };
        Ok(())
    }

    /// Computes the result only if it is wanted. It has at least and at most so many bytes.
    pub fn compute(
        &self,
        (least, most): (usize, usize),
        result: impl FnOnce() -> Result<Vec<u8>>,
    ) -> Result<()> {
        if self.buffer.is_null() || self.room < least {
            self.put(&vec![0; most])
        } else {
            self.put(&result()?)
        }
    }
}

/// What a program has until it calls FreeBuffer.
#[derive(Default)]
struct Lent {
    /// The structures, and the texts that they point to.
    memory: Vec<Vec<usize>>,
    /// For an enumeration: the keys that are still to come, the next one last.
    keys: Vec<(String, &'static Algorithm)>,
}

/// By address.
static LENT: Mutex<BTreeMap<usize, Lent>> = Mutex::new(BTreeMap::new());

impl Lent {
    fn keep<T>(&mut self, values: &[T]) -> *mut T {
        let mut memory = vec![0_usize; size_of_val(values) / size_of::<usize>() + 1];
        let place = memory.as_mut_ptr().cast::<T>();
        // SAFETY: the memory is long enough, and aligned for pointers. The values are plain C data.
        unsafe { place.copy_from_nonoverlapping(values.as_ptr(), values.len()) };
        self.memory.push(memory);
        place
    }

    fn text(&mut self, text: &str) -> PWSTR {
        self.keep(&wide(text))
    }

    fn lend<T>(mut self, values: &[T]) -> *mut T {
        let place = self.keep(values);
        locked(&LENT).insert(place.addr(), self);
        place
    }
}

pub fn lend_algorithms(algorithms: &[&Algorithm]) -> *mut NCryptAlgorithmName {
    let mut lent = Lent::default();
    let name = |algorithm: &&Algorithm| NCryptAlgorithmName {
        pszName: lent.text(algorithm.name),
        dwClass: if algorithm.is_rsa() {
            NCRYPT_ASYMMETRIC_ENCRYPTION_INTERFACE
        } else {
            NCRYPT_SIGNATURE_INTERFACE
        },
        dwAlgOperations: algorithm.operations(),
        dwFlags: 0,
    };
    let names: Vec<_> = algorithms.iter().map(name).collect();
    lent.lend(&names)
}

/// The state of a new enumeration of these keys.
pub fn lend_enumeration(mut keys: Vec<(String, &'static Algorithm)>) -> *mut c_void {
    keys.reverse();
    Lent { keys, ..Lent::default() }.lend::<u8>(&[]).cast()
}

/// The next key of an enumeration.
pub fn lend_next_key(state: *mut c_void, flags: u32) -> Result<*mut NCryptKeyName> {
    let next = locked(&LENT).get_mut(&state.addr()).ok_or(NTE_INVALID_PARAMETER)?.keys.pop();
    let ((name, algorithm), mut lent) = (next.ok_or(NTE_NO_MORE_ITEMS)?, Lent::default());
    let (name, algorithm) = (lent.text(&name), lent.text(algorithm.name));
    Ok(lent.lend(&[NCryptKeyName { pszName: name, pszAlgid: algorithm, dwLegacyKeySpec: 0, dwFlags: flags }]))
}

pub fn take_back(buffer: *mut c_void) -> Result<()> {
    locked(&LENT).remove(&buffer.addr()).map(drop).ok_or(NTE_INVALID_PARAMETER)
}
