//! The state of one p11-kit call: its arguments, its output buffers and its response.
#![allow(unsafe_code)]

use super::RpcClient;
use super::calls::RpcCall;
use super::results::CallResult;
use super::transport::MESSAGE_OFFSET;
use super::wire::{RequestError, Result, RpcReader, RpcWriter};
use cryptoki_sys::*;
use std::ptr::null_mut;
use strongroom_base::error::Error;
use strongroom_crypto::guarded::heap;
use strongroom_pkcs11::LIST_3_2;
use zeroize::Zeroizing;

/// The length that encodes an empty buffer on the wire. A length of 0 cannot be used, because it encodes NULL.
const EMPTY_BUFFER_LENGTH: u32 = u32::MAX;

pub(crate) struct Exchange<'a, 'b, 'c> {
    pub request: RpcReader<'a>,
    pub response: &'b mut RpcWriter,
    /// The negotiated protocol version.
    pub version: u8,
    /// How many more bytes of output buffers the client may request in this call.
    pub(crate) memory_budget: usize,
    /// Whether the mechanism in the request had a parameter, which the response to C_DeriveKey must echo. `None` if the
    /// request carried no such flag, as for a mechanism that never takes a parameter.
    pub(crate) has_parameter: Option<bool>,
    pub call: &'static RpcCall,
    /// The request's first argument. In every call that takes a mechanism, this is the session handle.
    pub session: CK_SESSION_HANDLE,
    pub client: &'b mut RpcClient<'c>,
}

impl Exchange<'_, '_, '_> {
    pub(crate) fn handshake(&mut self) -> Result<()> {
        const HANDSHAKE_TEXT: &[u8] = b"PRIVATE-GNOME-KEYRING-PKCS11-PROTOCOL-V-1";
        let is_valid = self.request.data()?.bytes == Some(HANDSHAKE_TEXT);
        if is_valid { Ok(()) } else { Err(Error::GeneralError.into()) }
    }

    /// Reads the flags of C_WaitForSlotEvent. Blocking is not supported, because it would hold up all of the client's
    /// other calls.
    pub(crate) fn nonblocking_flags(&mut self) -> Result<CK_FLAGS> {
        let flags = self.request.number()?;
        if flags & CKF_DONT_BLOCK == 0 { Err(Error::FunctionNotSupported.into()) } else { Ok(flags) }
    }

    /// Reads the 32-byte token label of C_InitToken. Old p11-kit clients send extra bytes after the label, which are
    /// ignored.
    pub(crate) fn label(&mut self) -> Result<[CK_UTF8CHAR; 32]> {
        let bytes = self.request.array()?.ok_or(Error::ArgumentsBad)?;
        let mut label = [b' '; 32];
        label.iter_mut().zip(bytes).for_each(|(target, byte)| *target = *byte);
        Ok(label)
    }

    /// Allocates a zeroed output buffer, charged to this call's memory budget.
    pub(crate) fn allocate(&mut self, length: usize) -> Result<Zeroizing<Vec<u8>>> {
        self.memory_budget = self.memory_budget.checked_sub(length).ok_or(Error::HostMemory)?;
        Ok(Zeroizing::new(heap::try_zeroed_vec(length)?))
    }

    /// Reads the size of the client's output buffer, and allocates a buffer of that size. The size is capped at this
    /// call's remaining memory budget, which no result exceeds.
    pub(crate) fn output_buffer(&mut self) -> Result<RpcBuffer> {
        let requested = self.request.uint32()?;
        let length =
            if requested == EMPTY_BUFFER_LENGTH { 0 } else { (requested as usize).min(self.memory_budget) };
        Ok(RpcBuffer {
            bytes: self.allocate(length)?,
            is_present: requested != 0,
            length: length as CK_ULONG,
        })
    }

    /// Allocates an output buffer of exactly the requested size, as C_GenerateRandom needs. Fails with `HostMemory` if
    /// it exceeds the memory budget, because the client would not notice a shorter result.
    pub(crate) fn exact_output_buffer(&mut self) -> Result<RpcBuffer> {
        let mut requested = self.request;
        let (requested, output_buffer) = (requested.uint32()?, self.output_buffer()?);
        if output_buffer.length < requested as CK_ULONG && requested != EMPTY_BUFFER_LENGTH {
            Err(Error::HostMemory.into())
        } else {
            Ok(output_buffer)
        }
    }

    /// Allocates the signature buffer of C_SignMessageNext. The buffer is NULL unless the request is for the last part
    /// of the message.
    pub(crate) fn final_output_buffer(&mut self) -> Result<FinalOutputBuffer> {
        let is_last = self.request.byte()? != 0;
        let mut output_buffer = self.output_buffer()?;
        if !is_last {
            (output_buffer.is_present, output_buffer.length) = (false, 0);
        }
        Ok(FinalOutputBuffer { output_buffer, is_last })
    }

    /// Reads the size of a buffer of `CK_ULONG` values and allocates it.
    pub(crate) fn list(&mut self) -> Result<UlongBuffer> {
        const ULONG_SIZE: usize = size_of::<CK_ULONG>();
        let count = (self.request.uint32()? as usize).min(self.memory_budget / ULONG_SIZE);
        self.memory_budget -= count * ULONG_SIZE;
        heap::check_allocation(count * ULONG_SIZE)?;
        Ok(UlongBuffer { numbers: vec![0; count], count: count as CK_ULONG })
    }

    /// Cancels the encryption that the current call has just started. Does nothing unless the current call is
    /// C_EncryptInit.
    pub(crate) fn cancel_encryption(&self) {
        if let ("C_EncryptInit", Some(start)) = (self.call.name, LIST_3_2.C_EncryptInit) {
            // SAFETY: C_EncryptInit accepts a NULL mechanism, which cancels the operation, and takes no other pointer.
            unsafe { start(self.session, null_mut(), 0) };
        }
    }

    /// Writes the results of a call. On an error only the return code is sent, unless one of the results is also
    /// defined for that error, such as the length for `CKR_BUFFER_TOO_SMALL`.
    pub(crate) fn write_results(&mut self, code: CK_RV, results: &[&dyn CallResult]) -> Result<()> {
        if code != CKR_OK && !results.iter().any(|result| result.is_sent_with_error(code)) {
            return Err(RequestError::Rejected(code));
        }
        begin_response(self.response, self.call.number, self.call.response_signature);
        results.iter().try_for_each(|result| result.write_result(code, self))
    }
}

/// Starts a response, discarding anything written so far.
pub(crate) fn begin_response(response: &mut RpcWriter, number: u32, signature: &str) {
    response.truncate(MESSAGE_OFFSET);
    response.uint32(number as usize);
    response.array(Some(signature.as_bytes()));
}

/// The server's copy of a client's output buffer for bytes.
pub(crate) struct RpcBuffer {
    pub bytes: Zeroizing<Vec<u8>>,
    /// False if the client passed NULL to query the length.
    pub(crate) is_present: bool,
    pub length: CK_ULONG,
}

impl RpcBuffer {
    pub(crate) fn pointer(&mut self) -> *mut CK_BYTE {
        if self.is_present { self.bytes.as_mut_ptr() } else { null_mut() }
    }
}

/// An output buffer that is present only in the last call of a multi-part operation.
pub(crate) struct FinalOutputBuffer {
    pub(crate) output_buffer: RpcBuffer,
    is_last: bool,
}

impl FinalOutputBuffer {
    /// Returns the length pointer for the C function. NULL means that more parts follow.
    pub(crate) fn length(&mut self) -> *mut CK_ULONG {
        if self.is_last { &raw mut self.output_buffer.length } else { null_mut() }
    }
}

/// The server's copy of a client's output buffer for `CK_ULONG` values. An empty one represents NULL.
pub(crate) struct UlongBuffer {
    pub numbers: Vec<CK_ULONG>,
    pub count: CK_ULONG,
}

impl UlongBuffer {
    pub(crate) fn pointer(&mut self) -> *mut CK_ULONG {
        if self.numbers.is_empty() { null_mut() } else { self.numbers.as_mut_ptr() }
    }
}
