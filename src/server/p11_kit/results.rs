//! Encoding of call results in the p11-kit protocol.
#![allow(unsafe_code)]

use super::exchange::{Exchange, LastRoom, List, Room};
use super::wire::{Result, Writer};
use cryptoki_sys::*;
use strongroom_base::error::Error;

/// An output of a call that can be encoded into the response.
pub trait Told {
    /// Returns whether this result is sent even with the error `code`.
    fn comes_with(&self, _code: CK_RV) -> bool {
        false
    }

    fn tell(&self, code: CK_RV, exchange: &mut Exchange<'_, '_, '_>) -> Result<()>;
}

impl Told for CK_ULONG {
    fn tell(&self, _code: CK_RV, exchange: &mut Exchange<'_, '_, '_>) -> Result<()> {
        exchange.answer.number(*self);
        Ok(())
    }
}

/// If no data is returned, the response carries the required length.
impl Told for Room {
    fn comes_with(&self, code: CK_RV) -> bool {
        code == CKR_BUFFER_TOO_SMALL
    }

    fn tell(&self, code: CK_RV, exchange: &mut Exchange<'_, '_, '_>) -> Result<()> {
        let answer = &mut exchange.answer;
        if code == CKR_BUFFER_TOO_SMALL || (!self.is_there && self.length > 0) {
            answer.byte(0);
            answer.short(self.length as usize);
        } else {
            let bytes = self.bytes.get(..self.length as usize).ok_or(Error::GeneralError)?;
            answer.byte(1);
            answer.array(self.is_there.then_some(bytes));
        }
        Ok(())
    }
}

impl Told for LastRoom {
    fn comes_with(&self, code: CK_RV) -> bool {
        self.room.comes_with(code)
    }

    fn tell(&self, code: CK_RV, exchange: &mut Exchange<'_, '_, '_>) -> Result<()> {
        self.room.tell(code, exchange)
    }
}

/// The key of C_DeriveKey since version 2. The return value comes first, and then the mechanism's parameter, which
/// IBM's mechanisms change. No mechanism of ours does.
pub struct Derived(pub CK_OBJECT_HANDLE);

impl Told for Derived {
    fn comes_with(&self, code: CK_RV) -> bool {
        code == CKR_BUFFER_TOO_SMALL
    }

    fn tell(&self, code: CK_RV, exchange: &mut Exchange<'_, '_, '_>) -> Result<()> {
        exchange.answer.number(code);
        if let Some(has_parameter) = exchange.has_parameter {
            exchange.answer.byte(has_parameter.into());
        }
        if code == CKR_OK { self.0.tell(code, exchange) } else { Ok(()) }
    }
}

impl Told for List {
    fn comes_with(&self, code: CK_RV) -> bool {
        code == CKR_BUFFER_TOO_SMALL
    }

    fn tell(&self, code: CK_RV, exchange: &mut Exchange<'_, '_, '_>) -> Result<()> {
        let is_there = code == CKR_OK && !self.numbers.is_empty();
        exchange.answer.byte(is_there.into());
        exchange.answer.short(self.count as usize);
        if is_there {
            let numbers = self.numbers.get(..self.count as usize).ok_or(Error::GeneralError)?;
            numbers.iter().for_each(|number| exchange.answer.number(*number));
        }
        Ok(())
    }
}

/// Returns a zeroed output structure for a call to fill in.
pub fn blank<T: Told>() -> T {
    // SAFETY: `run!` calls this only for C structures of numbers and bytes, for which zeros are valid. Other
    // implementors of `CallResult` contain a `Vec`, and must not be used here.
    unsafe { std::mem::zeroed() }
}

/// A field of a structure that a call fills in.
trait Field {
    fn write(&self, answer: &mut Writer);
}

impl Field for CK_ULONG {
    fn write(&self, answer: &mut Writer) {
        answer.number(*self);
    }
}

impl Field for CK_VERSION {
    fn write(&self, answer: &mut Writer) {
        answer.raw(&[self.major, self.minor]);
    }
}

/// Text that is padded with blanks.
impl<const N: usize> Field for [CK_UTF8CHAR; N] {
    fn write(&self, answer: &mut Writer) {
        answer.array(Some(self));
    }
}

/// Implements result encoding for C structures, with the fields in the listed order.
macro_rules! structures {
    ($($type:ident: $($field:ident)*;)*) => {$(
        impl Told for $type {
            fn tell(&self, _code: CK_RV, exchange: &mut Exchange<'_, '_, '_>) -> Result<()> {
                $(self.$field.write(exchange.answer);)*
                Ok(())
            }
        }
    )*};
}

structures! {
    CK_INFO: cryptokiVersion manufacturerID flags libraryDescription libraryVersion;
    CK_SLOT_INFO: slotDescription manufacturerID flags hardwareVersion firmwareVersion;
    CK_TOKEN_INFO: label manufacturerID model serialNumber flags ulMaxSessionCount ulSessionCount ulMaxRwSessionCount
        ulRwSessionCount ulMaxPinLen ulMinPinLen ulTotalPublicMemory ulFreePublicMemory ulTotalPrivateMemory
        ulFreePrivateMemory hardwareVersion firmwareVersion utcTime;
    CK_MECHANISM_INFO: ulMinKeySize ulMaxKeySize flags;
    CK_SESSION_INFO: slotID state flags ulDeviceError;
}
