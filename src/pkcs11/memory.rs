//! Checked access to the C caller's memory. The bodies of all C functions go through this module; `remote` also
//! accesses that memory directly, to forward calls.
//!
//! * NULL with a length of zero is empty. NULL with any other length is `ArgumentsBad`.
//! * A length that exceeds the address space is `ArgumentsBad`.
//! * Nothing needs to be aligned.
//! * In a length query, the length is only written, and its old value is ignored.
//!
//! Small values are copied. Bulk data is borrowed, and copied only if it overlaps the output buffer: copying 16 KiB in
//! and out would cost a third of an AES-GCM call. As a consequence, a program that changes its data during a call may
//! get a result that matches neither version.

use super::remote::{
    MemoryAccess, declare_output, declare_output_count, is_recording, is_serving_client, translate_address,
};
use super::{calls_are_intercepted, require_non_null, trace};
use cryptoki_sys::CK_ULONG;
use std::os::fd::AsRawFd;
use strongroom_base::error::{Code, Error, Result};
use strongroom_crypto::Secret;
use strongroom_crypto::guarded::heap;
use strongroom_session::OperationOutput;

/// Converts a C length to `usize`. Returns `ArgumentsBad` if it exceeds `isize::MAX`, the largest possible allocation.
fn length(length: CK_ULONG) -> Result<usize> {
    usize::try_from(length).ok().filter(|length| *length <= isize::MAX as usize).ok_or(Error::ArgumentsBad)
}

/// Reads a value, aligned or not.
///
/// # Safety
/// `pointer` is NULL or points to a `T`.
#[inline(always)]
pub(crate) unsafe fn read<T: Copy>(pointer: *const T) -> Result<T> {
    if pointer.is_null() {
        return Err(Error::ArgumentsBad);
    }
    let pointer = translate_address(pointer, size_of::<T>(), MemoryAccess::Read)?;
    // SAFETY: the pointer is not NULL, so it points to a `T`; the read needs no alignment.
    Ok(unsafe { pointer.read_unaligned() })
}

/// Like [`read`], but safe for a pointer that may be an arbitrary integer. The value is read through
/// `process_vm_readv`, so unmapped memory yields an error instead of a crash.
///
/// # Safety
/// If the system forbids `process_vm_readv` and has no pipe left, `pointer` must be NULL or point to a `T`, as for [`read`].
pub(crate) unsafe fn read_if_mapped<T: Copy>(pointer: *const T) -> Result<T> {
    /// No system maps memory below this address (`vm.mmap_min_addr`).
    const MIN_MAPPED_ADDRESS: usize = 4096;
    if pointer.addr() < MIN_MAPPED_ADDRESS {
        return Err(Error::ArgumentsBad);
    }
    if is_serving_client() {
        // SAFETY: in the server, `read` accesses a copy of the client's memory, or returns `ArgumentsBad`.
        return unsafe { read(pointer) };
    }
    let mut value = std::mem::MaybeUninit::<T>::uninit();
    let local = libc::iovec { iov_base: value.as_mut_ptr().cast(), iov_len: size_of::<T>() };
    let remote = libc::iovec { iov_base: pointer.cast_mut().cast(), iov_len: size_of::<T>() };
    // SAFETY: this writes at most one `T` into `value`, and the kernel reads only mapped memory.
    let count = unsafe { libc::process_vm_readv(libc::getpid(), &local, 1, &remote, 1, 0) };
    if usize::try_from(count) == Ok(size_of::<T>()) {
        translate_address(pointer, size_of::<T>(), MemoryAccess::Read)?;
        // SAFETY: the kernel has written the whole value.
        return Ok(unsafe { value.assume_init() });
    }
    let os_error = std::io::Error::last_os_error().raw_os_error();
    if count >= 0 || os_error == Some(libc::EFAULT) || is_unmapped(pointer) {
        return Err(Error::ArgumentsBad);
    }
    // SAFETY: the kernel could read the value, or else this function's contract requires a valid pointer.
    unsafe { read(pointer) }
}

/// Has the kernel copy a small value into a pipe, because old containers and qemu-user lack `process_vm_readv`.
fn is_unmapped<T>(pointer: *const T) -> bool {
    std::io::pipe().is_ok_and(|(_reader, writer)| {
        // SAFETY: the kernel reads only mapped memory.
        let count = unsafe { libc::write(writer.as_raw_fd(), pointer.cast(), size_of::<T>()) };
        usize::try_from(count) != Ok(size_of::<T>())
    })
}

/// Writes a value, aligned or not.
///
/// # Safety
/// `pointer` is NULL or valid for writing a `T`.
pub(crate) unsafe fn write<T>(pointer: *mut T, value: T) -> Result<()> {
    let pointer = translate_address(require_non_null(pointer)?, size_of::<T>(), MemoryAccess::Write)?;
    // SAFETY: the pointer is not NULL, so it is valid for a `T`; the write needs no alignment.
    unsafe { pointer.write_unaligned(value) };
    Ok(())
}

/// Borrows the caller's bytes without copying. Use it only in calls that write no output while the slice is in use.
///
/// # Safety
/// `pointer` is NULL or points to `count` bytes that do not change during the call.
#[inline(always)]
pub(crate) unsafe fn bytes<'a>(pointer: *const u8, count: CK_ULONG) -> Result<&'a [u8]> {
    let count = length(count)?;
    if count == 0 {
        return Ok(&[]);
    }
    if pointer.is_null() {
        return Err(Error::ArgumentsBad);
    }
    let pointer = translate_address(pointer, count, MemoryAccess::Read)?;
    // SAFETY: the pointer is not NULL, so the caller guarantees that it points to `count` bytes. Bytes need no
    // alignment.
    Ok(unsafe { std::slice::from_raw_parts(pointer, count) })
}

/// Copies a PIN into guarded memory. Returns `ArgumentsBad` if the pointer is NULL or the PIN is longer than 8192
/// bytes.
///
/// # Safety
/// As for [`bytes`].
pub(crate) unsafe fn read_pin(pointer: *const u8, count: CK_ULONG) -> Result<Secret> {
    const MAX_PIN_LENGTH: CK_ULONG = 8192;
    if pointer.is_null() || count > MAX_PIN_LENGTH {
        return Err(Error::ArgumentsBad);
    }
    // SAFETY: `bytes` has the same requirements as this function.
    unsafe { bytes(pointer, count) }.map(Secret::from)
}

/// Reads a user name, or returns `None` if its length is 0. A name that is not UTF-8 matches no user, so it yields
/// `PinIncorrect`.
///
/// # Safety
/// As for [`bytes`].
pub(crate) unsafe fn read_user_name(pointer: *const u8, count: CK_ULONG) -> Result<Option<String>> {
    const MAX_NAME_LENGTH: CK_ULONG = 4096;
    if count == 0 {
        return Ok(None);
    }
    if count > MAX_NAME_LENGTH {
        return Err(Error::ArgumentsBad);
    }
    // SAFETY: `bytes` has the same requirements as this function.
    let name = unsafe { bytes(pointer, count)? };
    trace::annotate_input(pointer, || format!("{:?}", String::from_utf8_lossy(name)));
    std::str::from_utf8(name).map(|name| Some(name.to_owned())).map_err(|_| Error::PinIncorrect)
}

/// Runs `f` to produce a variable-length output, and returns the output and its length to the C caller as PKCS#11 3.2
/// §5.2 specifies.
///
/// If `buffer` is NULL, the call is a length query, and the old value of `*buffer_length` is ignored. If the buffer is
/// too small, the required length is written. `f` also receives the input, which is copied first if it overlaps the
/// output buffer.
///
/// # Safety
/// `input` and `buffer` are NULL or valid for their lengths.
#[inline(always)]
pub(crate) unsafe fn with_output(
    (input, input_length): (*const u8, CK_ULONG),
    buffer: *mut u8,
    buffer_length: *mut CK_ULONG,
    f: impl FnOnce(&[u8], &mut OperationOutput<'_>) -> Result<()>,
) -> Result<()> {
    // SAFETY: the caller guarantees that the pointers are valid. The slices are made only from pointers that are not
    // NULL, with lengths of at most `isize::MAX`, and only if they do not overlap.
    unsafe {
        // The usual call has separate buffers in this process, and needs neither translation nor tracing.
        if !(calls_are_intercepted() || input.is_null() || buffer.is_null() || buffer_length.is_null()) {
            let (count, capacity) = (input_length as usize, buffer_length.read_unaligned() as usize);
            let distance = buffer.addr().wrapping_sub(input.addr());
            if count | capacity <= isize::MAX as usize
                && distance >= count
                && distance.wrapping_neg() >= capacity
            {
                let slice = std::slice::from_raw_parts_mut(buffer, capacity);
                let mut output = OperationOutput { buffer: Some(slice), length: 0 };
                let result = f(std::slice::from_raw_parts(input, count), &mut output);
                if matches!(Code::of_result(&result), None | Some(Code::BufferTooSmall)) {
                    buffer_length.write_unaligned(output.length as CK_ULONG);
                }
                return result;
            }
        }
        with_any_output((input, input_length), buffer, buffer_length, f)
    }
}

/// Implements [`with_output`] for all combinations of arguments.
#[inline(never)]
unsafe fn with_any_output(
    (input, input_length): (*const u8, CK_ULONG),
    buffer: *mut u8,
    buffer_length: *mut CK_ULONG,
    f: impl FnOnce(&[u8], &mut OperationOutput<'_>) -> Result<()>,
) -> Result<()> {
    // SAFETY: the caller guarantees that the pointers are valid. The mutable slice aliases no other slice, because
    // overlapping input is copied first.
    unsafe {
        let buffer_size = read(buffer_length)?;
        // In a length query the buffer size is meaningless, so the trace shows `*` instead.
        trace::annotate_input(buffer_length, || {
            if buffer.is_null() { "*".into() } else { buffer_size.to_string() }
        });
        let capacity = if buffer.is_null() { 0 } else { length(buffer_size)? };
        declare_output_count(buffer_length, buffer, buffer_size, 1);
        let data = bytes(input, input_length)?;
        let target =
            if capacity == 0 { buffer } else { translate_address(buffer, capacity, MemoryAccess::Output)? };
        let copy;
        let data = if input_overlaps_output_buffer(data, target, capacity) {
            heap::check_allocation(data.len())?;
            copy = Secret::from(data);
            &copy
        } else {
            data
        };
        let slice =
            if buffer.is_null() { None } else { Some(std::slice::from_raw_parts_mut(target, capacity)) };
        let mut output = OperationOutput { buffer: slice, length: 0 };
        let result = f(data, &mut output);
        if matches!(Code::of_result(&result), None | Some(Code::BufferTooSmall)) {
            write(buffer_length, output.length as CK_ULONG)?;
        }
        if result.is_ok() && !buffer.is_null() && output.length > 0 {
            translate_address(buffer, output.length, MemoryAccess::Write)?;
        }
        result
    }
}

fn input_overlaps_output_buffer(data: &[u8], buffer: *const u8, capacity: usize) -> bool {
    let (data_start, start) = (data.as_ptr() as usize, buffer as usize);
    !buffer.is_null()
        && !data.is_empty()
        && data_start < start.saturating_add(capacity)
        && start < data_start.saturating_add(data.len())
}

/// Borrows the caller's output buffer of `count` bytes.
///
/// # Safety
/// `pointer` is NULL or valid for writing `count` bytes.
pub(crate) unsafe fn output_buffer<'a>(pointer: *mut u8, count: CK_ULONG) -> Result<&'a mut [u8]> {
    let count = length(count)?;
    if count == 0 {
        return Ok(&mut []);
    }
    let pointer = translate_address(require_non_null(pointer)?, count, MemoryAccess::Write)?;
    // SAFETY: the pointer is not NULL, so it is valid for writing `count` bytes.
    Ok(unsafe { std::slice::from_raw_parts_mut(pointer, count) })
}

/// Writes a list and its item count to the C caller. As in [`with_output`], a NULL `list` is a length query.
///
/// The whole list is copied at once, so that it forms a single memory segment when the server responds to a remote
/// client. Released clients accept at most 10,000 segments in a response.
///
/// # Safety
/// `list` is NULL or valid for writing `*count` items.
pub(crate) unsafe fn write_list<T: Copy>(list: *mut T, count: *mut CK_ULONG, items: &[T]) -> Result<()> {
    // SAFETY: the caller guarantees that the pointers are valid, and the list's capacity is checked before writing.
    unsafe {
        let capacity = read(count)?;
        write(count, items.len() as CK_ULONG)?;
        if list.is_null() {
            return Ok(());
        }
        if capacity < items.len() as CK_ULONG {
            return Err(Error::BufferTooSmall);
        }
        if !items.is_empty() {
            let list = translate_address(list, size_of_val(items), MemoryAccess::Write)?;
            // Copy the items as bytes, because the caller's list may be unaligned.
            std::ptr::copy_nonoverlapping(items.as_ptr().cast::<u8>(), list.cast(), size_of_val(items));
        }
        Ok(())
    }
}

/// Marks the list and count that [`write_list`] will write as outputs of a call that is forwarded to a remote service.
///
/// # Safety
/// As for [`write_list`].
pub(crate) unsafe fn declare_list_output<T>(list: *const T, count: *const CK_ULONG) -> Result<()> {
    if is_recording() && !list.is_null() {
        // SAFETY: the caller guarantees that `count` is NULL or valid.
        let capacity = unsafe { read(count)? };
        declare_output(list, length(capacity)?.saturating_mul(size_of::<T>()));
        declare_output_count(count, list, capacity, size_of::<T>());
    }
    Ok(())
}

/// Reads a C string of at most `max_length` bytes. Returns `None` for NULL, for a longer string, or if it is not UTF-8.
/// Some programs pass an arbitrary integer as the pointer, so unmapped memory yields `ArgumentsBad`.
///
/// # Safety
/// `pointer` is NULL or points to a NUL-terminated string. It may also be an arbitrary integer, as for
/// [`read_if_mapped`].
pub(crate) unsafe fn read_c_string(pointer: *const u8, max_length: usize) -> Result<Option<String>> {
    const MIN_PAGE_SIZE: usize = 4096;
    if pointer.is_null() {
        return Ok(None);
    }
    let mut text = Vec::new();
    while text.len() < max_length {
        let address = pointer.wrapping_add(text.len());
        if text.is_empty() || address.addr().is_multiple_of(MIN_PAGE_SIZE) {
            // SAFETY: `read_if_mapped` has the same requirements as this function.
            unsafe { read_if_mapped(address)? };
        }
        // SAFETY: `read_if_mapped` has checked that this page is mapped. If it could not check, the caller
        // guarantees that the byte is part of the string.
        let byte = unsafe { read(address)? };
        if byte == 0 {
            return Ok(String::from_utf8(text).ok());
        }
        text.push(byte);
    }
    Ok(None)
}

/// Reads the text in a fixed-width field of `width` bytes. Reading stops at the first zero byte.
///
/// # Safety
/// `pointer` is NULL or points to `width` bytes, or to fewer that end in a zero byte.
pub(crate) unsafe fn read_text_field(pointer: *const u8, width: usize) -> Result<Vec<u8>> {
    let pointer = require_non_null(pointer.cast_mut())?;
    // SAFETY: the caller guarantees `width` readable bytes or an earlier zero byte, and reading stops at the first zero
    // byte.
    let bytes = (0..width).map(|index| unsafe { read(pointer.wrapping_add(index).cast_const()) });
    bytes.take_while(|byte| *byte != Ok(0)).collect()
}

/// Fits text into a fixed-width field: pads it with spaces, or truncates it at a character boundary.
pub(crate) fn pad_with_spaces<const N: usize>(text: &str) -> [u8; N] {
    let mut field = [b' '; N];
    let end = (0..=text.len().min(N)).rev().find(|end| text.is_char_boundary(*end)).unwrap_or(0);
    field[..end].copy_from_slice(&text.as_bytes()[..end]);
    field
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_buffers_are_detected_but_adjacent_ones_are_not() {
        let memory = [0u8; 10];
        let base = memory.as_ptr();
        assert!(input_overlaps_output_buffer(&memory[..5], base, 5));
        assert!(input_overlaps_output_buffer(&memory[4..], base, 5));
        assert!(!input_overlaps_output_buffer(&memory[5..], base, 5));
        assert!(!input_overlaps_output_buffer(&[], base, 5));
    }

    #[test]
    fn padded_fields_are_truncated_at_character_boundaries() {
        assert_eq!(&pad_with_spaces::<4>("ab"), b"ab  ");
        assert_eq!(&pad_with_spaces::<4>("abcdef"), b"abcd");
        assert_eq!(&pad_with_spaces::<4>("abc\u{e9}"), b"abc ");
    }
}
