//! The state of one p11-kit call: its arguments, its output buffers and its response.
#![allow(unsafe_code)]

use super::Client;
use super::calls::Call;
use super::results::Told;
use super::transport::MESSAGE;
use super::wire::{Reader, Result, Stop, Writer};
use cryptoki_sys::*;
use std::ptr::null_mut;
use strongroom_base::error::Error;
use strongroom_crypto::guarded::heap;
use strongroom_pkcs11::LIST_3_2;
use zeroize::Zeroizing;

/// Stands for an empty buffer, because 0 stands for NULL.
const EMPTY: u32 = u32::MAX;

pub struct Exchange<'a, 'b, 'c> {
    pub request: Reader<'a>,
    pub answer: &'b mut Writer,
    /// The negotiated protocol version.
    pub version: u8,
    /// How many more bytes of output buffers the client may request in this call.
    pub left: usize,
    /// Whether the mechanism had a parameter, which the response to C_DeriveKey repeats. `None` if the mechanism never
    /// has one.
    pub has_parameter: Option<bool>,
    pub call: &'static Call,
    /// The first argument of all calls that have a mechanism.
    pub session: CK_SESSION_HANDLE,
    pub client: &'b mut Client<'c>,
}

impl Exchange<'_, '_, '_> {
    pub fn handshake(&mut self) -> Result<()> {
        const TEXT: &[u8] = b"PRIVATE-GNOME-KEYRING-PKCS11-PROTOCOL-V-1";
        let is_right = self.request.data()?.bytes == Some(TEXT);
        if is_right { Ok(()) } else { Err(Error::GeneralError.into()) }
    }

    /// Reads the flags of C_WaitForSlotEvent. Blocking is not supported, because it would hold up all of the client's
    /// other calls.
    pub fn unblocked(&mut self) -> Result<CK_FLAGS> {
        let flags = self.request.number()?;
        if flags & CKF_DONT_BLOCK == 0 { Err(Error::FunctionNotSupported.into()) } else { Ok(flags) }
    }

    /// Reads a token label. Old clients also send the memory that follows it, which is ignored.
    pub fn label(&mut self) -> Result<[CK_UTF8CHAR; 32]> {
        let given = self.request.array()?.ok_or(Error::ArgumentsBad)?;
        let mut label = [b' '; 32];
        label.iter_mut().zip(given).for_each(|(place, byte)| *place = *byte);
        Ok(label)
    }

    /// Allocates a zeroed output buffer, charged to this call's memory budget.
    pub fn memory(&mut self, length: usize) -> Result<Zeroizing<Vec<u8>>> {
        self.left = self.left.checked_sub(length).ok_or(Error::HostMemory)?;
        Ok(Zeroizing::new(heap::zeros(length)?))
    }

    /// Reads the size of a byte buffer and allocates it. The size is capped at the remaining budget, since no result is
    /// larger.
    pub fn room(&mut self) -> Result<Room> {
        let said = self.request.short()?;
        let length = if said == EMPTY { 0 } else { (said as usize).min(self.left) };
        Ok(Room { bytes: self.memory(length)?, is_there: said != 0, length: length as CK_ULONG })
    }

    /// Allocates a buffer that the call fills completely. Fails instead of capping it, because the client would treat a
    /// shorter one as complete.
    pub fn filled_room(&mut self) -> Result<Room> {
        let mut said = self.request;
        let (said, room) = (said.short()?, self.room()?);
        if room.length < said as CK_ULONG && said != EMPTY { Err(Error::HostMemory.into()) } else { Ok(room) }
    }

    /// Allocates the signature buffer, which exists only for the last part of a message.
    pub fn last_room(&mut self) -> Result<LastRoom> {
        let is_last = self.request.byte()? != 0;
        let mut room = self.room()?;
        if !is_last {
            (room.is_there, room.length) = (false, 0);
        }
        Ok(LastRoom { room, is_last })
    }

    /// Reads the size of a buffer of `CK_ULONG` values and allocates it.
    pub fn list(&mut self) -> Result<List> {
        const WIDTH: usize = size_of::<CK_ULONG>();
        let count = (self.request.short()? as usize).min(self.left / WIDTH);
        self.left -= count * WIDTH;
        heap::room_for(count * WIDTH)?;
        Ok(List { numbers: vec![0; count], count: count as CK_ULONG })
    }

    /// Cancels the operation that C_EncryptInit started.
    pub fn end_encryption(&self) {
        if let ("C_EncryptInit", Some(start)) = (self.call.name, LIST_3_2.C_EncryptInit) {
            // SAFETY: NULL in place of the mechanism ends the operation.
            unsafe { start(self.session, null_mut(), 0) };
        }
    }

    /// Writes the results of a call. An error code is sent without results, unless one of them accompanies that code.
    pub fn tell(&mut self, code: CK_RV, results: &[&dyn Told]) -> Result<()> {
        if code != CKR_OK && !results.iter().any(|result| result.comes_with(code)) {
            return Err(Stop::Refused(code));
        }
        begin(self.answer, self.call.number, self.call.answer);
        results.iter().try_for_each(|result| result.tell(code, self))
    }
}

/// Starts a response, discarding anything written so far.
pub fn begin(answer: &mut Writer, number: u32, signature: &str) {
    answer.cut(MESSAGE);
    answer.short(number as usize);
    answer.array(Some(signature.as_bytes()));
}

/// The server's copy of a client's output buffer for bytes.
pub struct Room {
    pub bytes: Zeroizing<Vec<u8>>,
    /// False if the client passed NULL to query the length.
    pub is_there: bool,
    pub length: CK_ULONG,
}

impl Room {
    pub fn pointer(&mut self) -> *mut CK_BYTE {
        if self.is_there { self.bytes.as_mut_ptr() } else { null_mut() }
    }
}

/// An output buffer that is present only in the last call of a multi-part operation.
pub struct LastRoom {
    pub room: Room,
    is_last: bool,
}

impl LastRoom {
    /// Returns the length pointer for the C function. NULL means that more parts follow.
    pub fn length(&mut self) -> *mut CK_ULONG {
        if self.is_last { &raw mut self.room.length } else { null_mut() }
    }
}

/// The server's copy of a client's output buffer for `CK_ULONG` values. An empty one represents NULL.
pub struct List {
    pub numbers: Vec<CK_ULONG>,
    pub count: CK_ULONG,
}

impl List {
    pub fn pointer(&mut self) -> *mut CK_ULONG {
        if self.numbers.is_empty() { null_mut() } else { self.numbers.as_mut_ptr() }
    }
}
