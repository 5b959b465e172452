//! Encoding and decoding of attribute templates. p11-kit has a fixed list of attributes with typed values; all others
//! are sent as bytes.

use super::exchange::Exchange;
use super::results::CallResult;
use super::wire::{RequestError, Result};
use cryptoki_sys::*;
use std::ptr::null_mut;
use strongroom_base::error::Error;
use strongroom_model::object::attribute::{self, AttributeShape};
use zeroize::Zeroizing;

/// The maximum number of attributes in a template. It matches the limit in the pkcs11 crate.
const MAX_ATTRIBUTES: usize = 256;
const MAX_TEMPLATE_DEPTH: usize = 3;

/// The wire format of an attribute value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WireFormat {
    Byte,
    Number,
    Template,
    Numbers,
    Bytes,
}

/// IBM's vendor-defined attributes with one-byte values, which p11-kit supports since protocol version 1.
const IBM_BYTE_ATTRIBUTES: [CK_ATTRIBUTE_TYPE; 7] =
    [0x10001, 0x10002, 0x10003, 0x10004, 0x10008, 0x1000c, 0x1000d];
const IBM_ULONG_ATTRIBUTES: [CK_ATTRIBUTE_TYPE; 3] = [0x10005, 0x1000a, 0xd0001];
/// IBM's numeric attributes added in protocol version 2.
const IBM_ULONG_ATTRIBUTES_SINCE_V2: [CK_ATTRIBUTE_TYPE; 2] = [0xd0009, 0xd0101];

/// Returns the wire format of an attribute type. Dates are sent as bytes.
fn wire_format(kind: CK_ATTRIBUTE_TYPE, version: u8) -> WireFormat {
    match kind {
        CKA_TOKEN
        | CKA_PRIVATE
        | CKA_TRUSTED
        | CKA_SENSITIVE
        | CKA_ENCRYPT
        | CKA_DECRYPT
        | CKA_WRAP
        | CKA_UNWRAP
        | CKA_SIGN
        | CKA_SIGN_RECOVER
        | CKA_VERIFY
        | CKA_VERIFY_RECOVER
        | CKA_DERIVE
        | CKA_EXTRACTABLE
        | CKA_LOCAL
        | CKA_NEVER_EXTRACTABLE
        | CKA_ALWAYS_SENSITIVE
        | CKA_MODIFIABLE
        | CKA_COPYABLE
        | CKA_SECONDARY_AUTH
        | CKA_ALWAYS_AUTHENTICATE
        | CKA_WRAP_WITH_TRUSTED
        | CKA_RESET_ON_INIT
        | CKA_HAS_RESET
        | CKA_COLOR => WireFormat::Byte,
        CKA_CLASS
        | CKA_CERTIFICATE_TYPE
        | CKA_CERTIFICATE_CATEGORY
        | CKA_JAVA_MIDP_SECURITY_DOMAIN
        | CKA_KEY_TYPE
        | CKA_MODULUS_BITS
        | CKA_PRIME_BITS
        | CKA_SUBPRIME_BITS
        | CKA_VALUE_BITS
        | CKA_VALUE_LEN
        | CKA_KEY_GEN_MECHANISM
        | CKA_AUTH_PIN_FLAGS
        | CKA_HW_FEATURE_TYPE
        | CKA_PIXEL_X
        | CKA_PIXEL_Y
        | CKA_RESOLUTION
        | CKA_CHAR_ROWS
        | CKA_CHAR_COLUMNS
        | CKA_BITS_PER_PIXEL
        | CKA_MECHANISM_TYPE => WireFormat::Number,
        CKA_WRAP_TEMPLATE | CKA_UNWRAP_TEMPLATE => WireFormat::Template,
        CKA_DERIVE_TEMPLATE if version > 0 => WireFormat::Template,
        CKA_ALLOWED_MECHANISMS => WireFormat::Numbers,
        CKA_VENDOR_DEFINED.. if version > 0 => match kind - CKA_VENDOR_DEFINED {
            ibm if IBM_BYTE_ATTRIBUTES.contains(&ibm) => WireFormat::Byte,
            ibm if IBM_ULONG_ATTRIBUTES.contains(&ibm) => WireFormat::Number,
            ibm if version > 1 && IBM_ULONG_ATTRIBUTES_SINCE_V2.contains(&ibm) => WireFormat::Number,
            _ => WireFormat::Bytes,
        },
        _ => WireFormat::Bytes,
    }
}

/// The memory that a `CK_ATTRIBUTE`'s `pValue` points to. `Nothing` if the pointer is NULL or points into the request
/// buffer.
enum AttributeStorage {
    Nothing,
    Bytes(Zeroizing<Vec<u8>>),
    Template(RpcTemplate),
}

/// A `CK_ATTRIBUTE` array, with the memory that its entries point to.
pub(crate) struct RpcTemplate {
    entries: Vec<CK_ATTRIBUTE>,
    memory: Vec<AttributeStorage>,
}

impl RpcTemplate {
    /// Reads a template, using `read_attribute` to decode each entry as a value or as an output buffer.
    fn read_with(
        exchange: &mut Exchange<'_, '_, '_>,
        depth: usize,
        read_attribute: impl Fn(&mut Exchange<'_, '_, '_>, usize) -> Result<(CK_ATTRIBUTE, AttributeStorage)>,
    ) -> Result<RpcTemplate> {
        let count = exchange.request.uint32()? as usize;
        if count > MAX_ATTRIBUTES || depth > MAX_TEMPLATE_DEPTH {
            return Err(Error::ArgumentsBad.into());
        }
        let read = (0..count).map(|_| read_attribute(exchange, depth)).collect::<Result<Vec<_>>>()?;
        let (entries, memory) = read.into_iter().unzip();
        Ok(RpcTemplate { entries, memory })
    }

    /// Reads a template whose attributes have values.
    pub(crate) fn read(exchange: &mut Exchange<'_, '_, '_>) -> Result<RpcTemplate> {
        RpcTemplate::read_with(exchange, 0, read_attribute_with_value)
    }

    /// Reads the template of a C_GetAttributeValue request, which describes output buffers. p11-kit versions encode
    /// nested templates in three ways, so each is tried. The right one consumes the whole request, because the template
    /// is the last argument.
    pub(crate) fn read_output_buffers(exchange: &mut Exchange<'_, '_, '_>) -> Result<RpcTemplate> {
        let (request, left) = (exchange.request, exchange.memory_budget);
        let mut variants = [NestedListEncoding::NonNull, NestedListEncoding::All, NestedListEncoding::None]
            .into_iter()
            .map(|lists| {
                (exchange.request, exchange.memory_budget) = (request, left);
                let template = RpcTemplate::read_with(exchange, 0, |exchange, depth| {
                    read_output_buffer(exchange, depth, lists)
                })?;
                if exchange.request.is_empty() { Ok(template) } else { Err(RequestError::Malformed) }
            });
        variants
            .find(|read| !matches!(read, Err(RequestError::Malformed)))
            .unwrap_or(Err(RequestError::Malformed))
    }

    pub(crate) fn pointer(&mut self) -> *mut CK_ATTRIBUTE {
        self.entries.as_mut_ptr()
    }

    pub(crate) fn count(&self) -> CK_ULONG {
        self.entries.len() as CK_ULONG
    }

    fn write_attributes(&self, count: usize, exchange: &mut Exchange<'_, '_, '_>) -> Result<()> {
        exchange.response.uint32(count);
        self.entries.iter().zip(&self.memory).take(count).try_for_each(|(entry, memory)| {
            exchange.response.uint32(entry.type_ as usize);
            let is_valid = entry.ulValueLen != CK_UNAVAILABLE_INFORMATION;
            exchange.response.byte(is_valid.into());
            if is_valid { write_attribute_value(entry, memory, exchange) } else { Ok(()) }
        })
    }
}

/// Builds an attribute that points into `memory`.
fn build_attribute_pointing_to_storage(
    kind: CK_ATTRIBUTE_TYPE,
    mut memory: AttributeStorage,
) -> (CK_ATTRIBUTE, AttributeStorage) {
    let (pointer, length): (CK_VOID_PTR, usize) = match &mut memory {
        AttributeStorage::Nothing => (null_mut(), 0),
        AttributeStorage::Bytes(bytes) => (bytes.as_mut_ptr().cast(), bytes.len()),
        AttributeStorage::Template(inner) => {
            (inner.entries.as_mut_ptr().cast(), size_of_val(inner.entries.as_slice()))
        }
    };
    (CK_ATTRIBUTE { type_: kind, pValue: pointer, ulValueLen: length as CK_ULONG }, memory)
}

/// Reads an attribute with its value.
fn read_attribute_with_value(
    exchange: &mut Exchange<'_, '_, '_>,
    depth: usize,
) -> Result<(CK_ATTRIBUTE, AttributeStorage)> {
    let version = exchange.version;
    let request = &mut exchange.request;
    let kind = request.uint32()? as CK_ATTRIBUTE_TYPE;
    if request.byte()? == 0 {
        let entry = CK_ATTRIBUTE { type_: kind, pValue: null_mut(), ulValueLen: CK_UNAVAILABLE_INFORMATION };
        return Ok((entry, AttributeStorage::Nothing));
    }
    let length = request.uint32()? as usize;
    // If the client gave a length that is too short for the attribute's type, keep that length, so that the PKCS#11
    // function reports the error.
    let cut = |bytes: &[u8]| {
        bytes.get(..length).map(|bytes| AttributeStorage::Bytes(Zeroizing::new(bytes.to_vec())))
    };
    let memory = match wire_format(kind, version) {
        WireFormat::Byte => cut(&[request.byte()?]).ok_or(RequestError::Malformed)?,
        WireFormat::Number => cut(&request.number()?.to_ne_bytes()).ok_or(RequestError::Malformed)?,
        WireFormat::Numbers => {
            let count = request.uint32()?;
            let numbers = request.numbers(count)?;
            let bytes = numbers.iter().flat_map(|number| number.to_ne_bytes()).collect::<Vec<u8>>();
            cut(&bytes).ok_or(RequestError::Malformed)?
        }
        WireFormat::Template => AttributeStorage::Template(RpcTemplate::read_with(
            exchange,
            depth + 1,
            read_attribute_with_value,
        )?),
        WireFormat::Bytes => {
            let bytes = request.array()?;
            if bytes.is_some_and(|bytes| bytes.len() != length) {
                return Err(RequestError::Malformed);
            }
            // Reject a nested template that arrives as raw bytes, because it would contain pointers into the client's
            // memory.
            if attribute::shape(kind) == Some(AttributeShape::Template) {
                return Err(Error::AttributeValueInvalid.into());
            }
            let pointer = bytes.map_or(null_mut(), |bytes| bytes.as_ptr().cast_mut().cast());
            let entry = CK_ATTRIBUTE { type_: kind, pValue: pointer, ulValueLen: length as CK_ULONG };
            return Ok((entry, AttributeStorage::Nothing));
        }
    };
    Ok(build_attribute_pointing_to_storage(kind, memory))
}

/// How a p11-kit client describes the output buffer for a nested template such as CKA_WRAP_TEMPLATE: with or without a
/// list of the nested attributes. This depends on the p11-kit release, not only on the protocol version.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NestedListEncoding {
    /// The client sends the attribute list only for buffers that are not NULL. p11-kit does this since 0.25.6.
    NonNull,
    /// The client sends the attribute list for every buffer, and the list is empty for a NULL buffer. p11-kit 0.25.4
    /// and 0.25.5 do this.
    All,
    /// The client never sends the attribute list. This applies to older p11-kit versions, which cannot read nested
    /// templates.
    None,
}

/// Reads an attribute type and a buffer length from a C_GetAttributeValue request, and allocates that buffer. A length
/// of 0 means a NULL buffer.
fn read_output_buffer(
    exchange: &mut Exchange<'_, '_, '_>,
    depth: usize,
    lists: NestedListEncoding,
) -> Result<(CK_ATTRIBUTE, AttributeStorage)> {
    let kind = exchange.request.uint32()? as CK_ATTRIBUTE_TYPE;
    let length = exchange.request.uint32()? as usize;
    let has_list = wire_format(kind, exchange.version) == WireFormat::Template
        && (lists == NestedListEncoding::All || (lists == NestedListEncoding::NonNull && length > 0));
    let memory = if has_list {
        let inner = RpcTemplate::read_with(exchange, depth + 1, |exchange, depth| {
            read_output_buffer(exchange, depth, lists)
        })?;
        if inner.entries.is_empty() { AttributeStorage::Nothing } else { AttributeStorage::Template(inner) }
    } else if length > 0 {
        // A stale length must leave memory for the other attributes.
        let limited = strongroom_pkcs11::limit_attribute_buffer(kind, length as CK_ULONG);
        let length = if length > exchange.memory_budget.max(limited) {
            limited.min(exchange.memory_budget / 2)
        } else {
            length
        };
        AttributeStorage::Bytes(exchange.allocate(length)?)
    } else {
        AttributeStorage::Nothing
    };
    Ok(build_attribute_pointing_to_storage(kind, memory))
}

/// For per-attribute errors such as CKR_ATTRIBUTE_SENSITIVE, the response still carries the template, followed by the
/// return code.
impl CallResult for RpcTemplate {
    fn is_sent_with_error(&self, code: CK_RV) -> bool {
        matches!(code, CKR_ATTRIBUTE_SENSITIVE | CKR_ATTRIBUTE_TYPE_INVALID | CKR_BUFFER_TOO_SMALL)
    }

    fn write_result(&self, code: CK_RV, exchange: &mut Exchange<'_, '_, '_>) -> Result<()> {
        self.write_attributes(self.entries.len(), exchange)?;
        exchange.response.number(code);
        Ok(())
    }
}

/// Writes an attribute's length and value. For a length query, the value is empty.
fn write_attribute_value(
    entry: &CK_ATTRIBUTE,
    memory: &AttributeStorage,
    exchange: &mut Exchange<'_, '_, '_>,
) -> Result<()> {
    const ATTRIBUTE_STRUCT_SIZE: usize = size_of::<CK_ATTRIBUTE>();
    const ULONG_SIZE: usize = size_of::<CK_ULONG>();
    let length = entry.ulValueLen as usize;
    let version = exchange.version;
    exchange.response.uint32(length);
    let bytes = match memory {
        AttributeStorage::Template(inner) => {
            return inner.write_attributes(length / ATTRIBUTE_STRUCT_SIZE, exchange);
        }
        AttributeStorage::Bytes(bytes) => Some(bytes.get(..length).ok_or(Error::GeneralError)?),
        AttributeStorage::Nothing => None,
    };
    let value = bytes.unwrap_or_default();
    let number = |bytes: &[u8]| bytes.try_into().map_or(0, CK_ULONG::from_ne_bytes);
    match wire_format(entry.type_, version) {
        WireFormat::Byte => exchange.response.byte(value.first().copied().unwrap_or_default()),
        WireFormat::Number => exchange.response.number(number(value)),
        WireFormat::Numbers => {
            exchange.response.uint32(value.len() / ULONG_SIZE);
            value
                .as_chunks::<ULONG_SIZE>()
                .0
                .iter()
                .for_each(|bytes| exchange.response.number(number(bytes)));
        }
        WireFormat::Template => exchange.response.uint32(0),
        WireFormat::Bytes => exchange.response.array(bytes),
    }
    Ok(())
}
