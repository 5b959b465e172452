//! One call while it is answered: its arguments, the memory for its results, and the answer.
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
    /// The version that both sides speak.
    pub version: u8,
    /// How much memory the client may still ask for in this call.
    pub left: usize,
    /// What the client gets with the mechanism of C_DeriveKey: whether it has a parameter. `None`: it never has one.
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

    /// The flags of C_WaitForSlotEvent. A call that waits would keep the client from all others.
    pub fn unblocked(&mut self) -> Result<CK_FLAGS> {
        let flags = self.request.number()?;
        if flags & CKF_DONT_BLOCK == 0 { Err(Error::FunctionNotSupported.into()) } else { Ok(flags) }
    }

    /// A token's label. Old clients also send what lies behind it in the program's memory.
    pub fn label(&mut self) -> Result<[CK_UTF8CHAR; 32]> {
        let given = self.request.array()?.ok_or(Error::ArgumentsBad)?;
        let mut label = [b' '; 32];
        label.iter_mut().zip(given).for_each(|(place, byte)| *place = *byte);
        Ok(label)
    }

    /// Memory of zeros for a result.
    pub fn memory(&mut self, length: usize) -> Result<Zeroizing<Vec<u8>>> {
        self.left = self.left.checked_sub(length).ok_or(Error::HostMemory)?;
        Ok(Zeroizing::new(heap::zeros(length)?))
    }

    /// A buffer for bytes. More than a client may ask for becomes as much as it may: no result is larger.
    pub fn room(&mut self) -> Result<Room> {
        let said = self.request.short()?;
        let length = if said == EMPTY { 0 } else { (said as usize).min(self.left) };
        Ok(Room { bytes: self.memory(length)?, is_there: said != 0, length: length as CK_ULONG })
    }

    /// A buffer that the call fills to its end. A smaller one will not do: the client would take it for the whole.
    pub fn filled_room(&mut self) -> Result<Room> {
        let mut said = self.request;
        let (said, room) = (said.short()?, self.room()?);
        if room.length < said as CK_ULONG && said != EMPTY { Err(Error::HostMemory.into()) } else { Ok(room) }
    }

    /// A buffer for the signature, if this is the last part of the message.
    pub fn last_room(&mut self) -> Result<LastRoom> {
        let is_last = self.request.byte()? != 0;
        let mut room = self.room()?;
        if !is_last {
            (room.is_there, room.length) = (false, 0);
        }
        Ok(LastRoom { room, is_last })
    }

    /// A buffer for numbers.
    pub fn list(&mut self) -> Result<List> {
        const WIDTH: usize = size_of::<CK_ULONG>();
        let count = (self.request.short()? as usize).min(self.left / WIDTH);
        self.left -= count * WIDTH;
        heap::room_for(count * WIDTH)?;
        Ok(List { numbers: vec![0; count], count: count as CK_ULONG })
    }

    /// Ends what C_EncryptInit has begun.
    pub fn end_encryption(&self) {
        if let ("C_EncryptInit", Some(start)) = (self.call.name, LIST_3_2.C_EncryptInit) {
            // SAFETY: NULL in place of the mechanism ends the operation.
            unsafe { start(self.session, null_mut(), 0) };
        }
    }

    /// Writes what a call returned. A few return values come with results, the others alone.
    pub fn tell(&mut self, code: CK_RV, results: &[&dyn Told]) -> Result<()> {
        if code != CKR_OK && !results.iter().any(|result| result.comes_with(code)) {
            return Err(Stop::Refused(code));
        }
        begin(self.answer, self.call.number, self.call.answer);
        results.iter().try_for_each(|result| result.tell(code, self))
    }
}

/// Begins an answer, anew if something stands there.
pub fn begin(answer: &mut Writer, number: u32, signature: &str) {
    answer.cut(MESSAGE);
    answer.short(number as usize);
    answer.array(Some(signature.as_bytes()));
}

/// A client's buffer for bytes, here.
pub struct Room {
    pub bytes: Zeroizing<Vec<u8>>,
    /// Otherwise the client gave NULL, to ask for the length.
    pub is_there: bool,
    pub length: CK_ULONG,
}

impl Room {
    pub fn pointer(&mut self) -> *mut CK_BYTE {
        if self.is_there { self.bytes.as_mut_ptr() } else { null_mut() }
    }
}

/// A buffer that only the last call of several has.
pub struct LastRoom {
    pub room: Room,
    is_last: bool,
}

impl LastRoom {
    /// Where the function writes the length. NULL says that there is more to come.
    pub fn length(&mut self) -> *mut CK_ULONG {
        if self.is_last { &raw mut self.room.length } else { null_mut() }
    }
}

/// A client's buffer for numbers, here. An empty one stands for NULL.
pub struct List {
    pub numbers: Vec<CK_ULONG>,
    pub count: CK_ULONG,
}

impl List {
    pub fn pointer(&mut self) -> *mut CK_ULONG {
        if self.numbers.is_empty() { null_mut() } else { self.numbers.as_mut_ptr() }
    }
}
