//! Encoding of call results in the p11-kit protocol.
#![allow(unsafe_code)]

use super::exchange::{Exchange, FinalOutputBuffer, RpcBuffer, UlongBuffer};
use super::wire::{Result, RpcWriter};
use cryptoki_sys::*;
use strongroom_base::error::Error;

/// An output of a call that can be encoded into the response.
pub(crate) trait CallResult {
    /// Returns whether this result is sent even with the error `code`.
    fn is_sent_with_error(&self, _code: CK_RV) -> bool {
        false
    }

    fn write_result(&self, code: CK_RV, exchange: &mut Exchange<'_, '_, '_>) -> Result<()>;
}

impl CallResult for CK_ULONG {
    fn write_result(&self, _code: CK_RV, exchange: &mut Exchange<'_, '_, '_>) -> Result<()> {
        exchange.response.number(*self);
        Ok(())
    }
}

/// Sends the output bytes. For a length query or `CKR_BUFFER_TOO_SMALL`, sends only the required length.
impl CallResult for RpcBuffer {
    fn is_sent_with_error(&self, code: CK_RV) -> bool {
        code == CKR_BUFFER_TOO_SMALL
    }

    fn write_result(&self, code: CK_RV, exchange: &mut Exchange<'_, '_, '_>) -> Result<()> {
        let response = &mut exchange.response;
        if code == CKR_BUFFER_TOO_SMALL || (!self.is_present && self.length > 0) {
            response.byte(0);
            response.uint32(self.length as usize);
        } else {
            let bytes = self.bytes.get(..self.length as usize).ok_or(Error::GeneralError)?;
            response.byte(1);
            response.array(self.is_present.then_some(bytes));
        }
        Ok(())
    }
}

impl CallResult for FinalOutputBuffer {
    fn is_sent_with_error(&self, code: CK_RV) -> bool {
        self.output_buffer.is_sent_with_error(code)
    }

    fn write_result(&self, code: CK_RV, exchange: &mut Exchange<'_, '_, '_>) -> Result<()> {
        self.output_buffer.write_result(code, exchange)
    }
}

/// The result of C_DeriveKey in p11-kit protocol version 2: the return code, the mechanism parameter, and the new key's
/// handle. The parameter is part of it because IBM's mechanisms modify theirs; Strongroom's do not.
pub(crate) struct DerivedKeyResult(pub CK_OBJECT_HANDLE);

impl CallResult for DerivedKeyResult {
    fn is_sent_with_error(&self, code: CK_RV) -> bool {
        code == CKR_BUFFER_TOO_SMALL
    }

    fn write_result(&self, code: CK_RV, exchange: &mut Exchange<'_, '_, '_>) -> Result<()> {
        exchange.response.number(code);
        if let Some(has_parameter) = exchange.has_parameter {
            exchange.response.byte(has_parameter.into());
        }
        if code == CKR_OK { self.0.write_result(code, exchange) } else { Ok(()) }
    }
}

impl CallResult for UlongBuffer {
    fn is_sent_with_error(&self, code: CK_RV) -> bool {
        code == CKR_BUFFER_TOO_SMALL
    }

    fn write_result(&self, code: CK_RV, exchange: &mut Exchange<'_, '_, '_>) -> Result<()> {
        let is_present = code == CKR_OK && !self.numbers.is_empty();
        exchange.response.byte(is_present.into());
        exchange.response.uint32(self.count as usize);
        if is_present {
            let numbers = self.numbers.get(..self.count as usize).ok_or(Error::GeneralError)?;
            numbers.iter().for_each(|number| exchange.response.number(*number));
        }
        Ok(())
    }
}

/// A C structure that a call fills in.
pub(crate) trait OutputStructure: CallResult {
    fn zeroed() -> Self;
}

/// A field of a structure that a call fills in.
trait ResultField {
    fn write(&self, response: &mut RpcWriter);
}

impl ResultField for CK_ULONG {
    fn write(&self, response: &mut RpcWriter) {
        response.number(*self);
    }
}

impl ResultField for CK_VERSION {
    fn write(&self, response: &mut RpcWriter) {
        response.raw(&[self.major, self.minor]);
    }
}

/// Encodes a fixed-length text field that is padded with blanks.
impl<const N: usize> ResultField for [CK_UTF8CHAR; N] {
    fn write(&self, response: &mut RpcWriter) {
        response.array(Some(self));
    }
}

/// Implements result encoding for C structures, with the fields in the listed order.
macro_rules! structures {
    ($($type:ident: $($field:ident)*;)*) => {$(
        impl CallResult for $type {
            fn write_result(&self, _code: CK_RV, exchange: &mut Exchange<'_, '_, '_>) -> Result<()> {
                $(self.$field.write(exchange.response);)*
                Ok(())
            }
        }

        impl OutputStructure for $type {
            fn zeroed() -> Self {
                // SAFETY: these C structures hold only numbers and bytes, for which zeros are valid.
                unsafe { std::mem::zeroed() }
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
