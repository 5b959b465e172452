//! Encoding and decoding of attribute templates. p11-kit has a fixed list of attributes with typed values; all others
//! are sent as bytes.

use super::exchange::Exchange;
use super::results::Told;
use super::wire::{Result, Stop};
use cryptoki_sys::*;
use std::ptr::null_mut;
use strongroom_base::error::Error;
use strongroom_model::object::attribute::{self, Shape};
use zeroize::Zeroizing;

/// The maximum number of attributes in a template. This and `MAX_TEMPLATE_DEPTH` match the limits of the pkcs11 crate.
const MOST: usize = 256;
const DEEPEST: usize = 3;

/// The wire format of an attribute value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Byte,
    Number,
    Template,
    Numbers,
    Bytes,
}

/// IBM's attributes, which p11-kit knows since version 1.
const IBM_BYTES: [CK_ATTRIBUTE_TYPE; 7] = [0x10001, 0x10002, 0x10003, 0x10004, 0x10008, 0x1000c, 0x1000d];
const IBM_NUMBERS: [CK_ATTRIBUTE_TYPE; 3] = [0x10005, 0x1000a, 0xd0001];
/// IBM's numeric attributes added in protocol version 2.
const IBM_NEWER_NUMBERS: [CK_ATTRIBUTE_TYPE; 2] = [0xd0009, 0xd0101];

/// Returns the wire format of an attribute type. Dates are sent as bytes.
fn form(kind: CK_ATTRIBUTE_TYPE, version: u8) -> Form {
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
        | CKA_COLOR => Form::Byte,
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
        | CKA_MECHANISM_TYPE => Form::Number,
        CKA_WRAP_TEMPLATE | CKA_UNWRAP_TEMPLATE => Form::Template,
        CKA_DERIVE_TEMPLATE if version > 0 => Form::Template,
        CKA_ALLOWED_MECHANISMS => Form::Numbers,
        CKA_VENDOR_DEFINED.. if version > 0 => match kind - CKA_VENDOR_DEFINED {
            ibm if IBM_BYTES.contains(&ibm) => Form::Byte,
            ibm if IBM_NUMBERS.contains(&ibm) => Form::Number,
            ibm if version > 1 && IBM_NEWER_NUMBERS.contains(&ibm) => Form::Number,
            _ => Form::Bytes,
        },
        _ => Form::Bytes,
    }
}

/// The owned memory that an attribute's pointer refers to, unless it points into the request.
enum Memory {
    Nothing,
    Bytes(Zeroizing<Vec<u8>>),
    Template(Template),
}

/// A `CK_ATTRIBUTE` array, with the memory that its entries point to.
pub struct Template {
    entries: Vec<CK_ATTRIBUTE>,
    memory: Vec<Memory>,
}

impl Template {
    /// Reads a template, using `read_attribute` to decode each entry as a value or as an output buffer.
    fn read_with(
        exchange: &mut Exchange<'_, '_, '_>,
        depth: usize,
        one: impl Fn(&mut Exchange<'_, '_, '_>, usize) -> Result<(CK_ATTRIBUTE, Memory)>,
    ) -> Result<Template> {
        let count = exchange.request.short()? as usize;
        if count > MOST || depth > DEEPEST {
            return Err(Error::ArgumentsBad.into());
        }
        let read = (0..count).map(|_| one(exchange, depth)).collect::<Result<Vec<_>>>()?;
        let (entries, memory) = read.into_iter().unzip();
        Ok(Template { entries, memory })
    }

    /// A template with values.
    pub fn read(exchange: &mut Exchange<'_, '_, '_>) -> Result<Template> {
        Template::read_with(exchange, 0, value)
    }

    /// Reads a template of output buffers. Its encoding varies between clients, but it is the last argument, so the
    /// correct variant is the one that consumes the whole request.
    pub fn read_room(exchange: &mut Exchange<'_, '_, '_>) -> Result<Template> {
        let (request, left) = (exchange.request, exchange.left);
        let mut ways = [Lists::Filled, Lists::All, Lists::None].into_iter().map(|lists| {
            (exchange.request, exchange.left) = (request, left);
            let template = Template::read_with(exchange, 0, |exchange, depth| room(exchange, depth, lists))?;
            if exchange.request.is_empty() { Ok(template) } else { Err(Stop::Malformed) }
        });
        ways.find(|read| !matches!(read, Err(Stop::Malformed))).unwrap_or(Err(Stop::Malformed))
    }

    pub fn pointer(&mut self) -> *mut CK_ATTRIBUTE {
        self.entries.as_mut_ptr()
    }

    pub fn count(&self) -> CK_ULONG {
        self.entries.len() as CK_ULONG
    }
}

/// Builds an attribute that points into `memory`.
fn owned(kind: CK_ATTRIBUTE_TYPE, mut memory: Memory) -> (CK_ATTRIBUTE, Memory) {
    let (place, length): (CK_VOID_PTR, usize) = match &mut memory {
        Memory::Nothing => (null_mut(), 0),
        Memory::Bytes(bytes) => (bytes.as_mut_ptr().cast(), bytes.len()),
        Memory::Template(inner) => (inner.entries.as_mut_ptr().cast(), size_of_val(inner.entries.as_slice())),
    };
    (CK_ATTRIBUTE { type_: kind, pValue: place, ulValueLen: length as CK_ULONG }, memory)
}

/// Reads an attribute with its value.
fn value(exchange: &mut Exchange<'_, '_, '_>, depth: usize) -> Result<(CK_ATTRIBUTE, Memory)> {
    let version = exchange.version;
    let request = &mut exchange.request;
    let kind = request.short()? as CK_ATTRIBUTE_TYPE;
    if request.byte()? == 0 {
        let given = CK_ATTRIBUTE { type_: kind, pValue: null_mut(), ulValueLen: CK_UNAVAILABLE_INFORMATION };
        return Ok((given, Memory::Nothing));
    }
    let length = request.short()? as usize;
    // A number shorter than its type is passed on unchanged, so that the C function reports the error.
    let cut = |bytes: &[u8]| bytes.get(..length).map(|bytes| Memory::Bytes(Zeroizing::new(bytes.to_vec())));
    let memory = match form(kind, version) {
        Form::Byte => cut(&[request.byte()?]).ok_or(Stop::Malformed)?,
        Form::Number => cut(&request.number()?.to_ne_bytes()).ok_or(Stop::Malformed)?,
        Form::Numbers => {
            let count = request.short()?;
            let numbers = request.numbers(count)?;
            let bytes = numbers.iter().flat_map(|number| number.to_ne_bytes()).collect::<Vec<u8>>();
            cut(&bytes).ok_or(Stop::Malformed)?
        }
        Form::Template => Memory::Template(Template::read_with(exchange, depth + 1, value)?),
        Form::Bytes => {
            let bytes = request.array()?;
            if bytes.is_some_and(|bytes| bytes.len() != length) {
                return Err(Stop::Malformed);
            }
            // These would be structures with pointers into the client's memory.
            if attribute::shape(kind) == Some(Shape::Template) {
                return Err(Error::AttributeValueInvalid.into());
            }
            let place = bytes.map_or(null_mut(), |bytes| bytes.as_ptr().cast_mut().cast());
            let given = CK_ATTRIBUTE { type_: kind, pValue: place, ulValueLen: length as CK_ULONG };
            return Ok((given, Memory::Nothing));
        }
    };
    Ok(owned(kind, memory))
}

/// Which output buffers for nested templates include a list of their attributes. This varies between clients with the
/// same protocol version.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lists {
    /// Buffers that are not NULL: since p11-kit 0.25.6.
    Filled,
    /// All buffers, with an empty list for NULL: p11-kit 0.25.4 and 0.25.5.
    All,
    /// No buffer: older versions, which cannot read templates.
    None,
}

/// Reads an attribute with a buffer for its value. A length of 0 stands for NULL.
fn room(exchange: &mut Exchange<'_, '_, '_>, depth: usize, lists: Lists) -> Result<(CK_ATTRIBUTE, Memory)> {
    let kind = exchange.request.short()? as CK_ATTRIBUTE_TYPE;
    let length = exchange.request.short()? as usize;
    let has_list = form(kind, exchange.version) == Form::Template
        && (lists == Lists::All || (lists == Lists::Filled && length > 0));
    let memory = if has_list {
        let inner = Template::read_with(exchange, depth + 1, |exchange, depth| room(exchange, depth, lists))?;
        if inner.entries.is_empty() { Memory::Nothing } else { Memory::Template(inner) }
    } else if length > 0 {
        Memory::Bytes(exchange.memory(length)?)
    } else {
        Memory::Nothing
    };
    Ok(owned(kind, memory))
}

/// Per-attribute errors are sent together with the template, followed by the return code.
impl Told for Template {
    fn comes_with(&self, code: CK_RV) -> bool {
        matches!(code, CKR_ATTRIBUTE_SENSITIVE | CKR_ATTRIBUTE_TYPE_INVALID | CKR_BUFFER_TOO_SMALL)
    }

    fn tell(&self, code: CK_RV, exchange: &mut Exchange<'_, '_, '_>) -> Result<()> {
        self.tell_attributes(self.entries.len(), exchange)?;
        exchange.answer.number(code);
        Ok(())
    }
}

impl Template {
    fn tell_attributes(&self, count: usize, exchange: &mut Exchange<'_, '_, '_>) -> Result<()> {
        exchange.answer.short(count);
        self.entries.iter().zip(&self.memory).take(count).try_for_each(|(entry, memory)| {
            exchange.answer.short(entry.type_ as usize);
            let is_valid = entry.ulValueLen != CK_UNAVAILABLE_INFORMATION;
            exchange.answer.byte(is_valid.into());
            if is_valid { tell_value(entry, memory, exchange) } else { Ok(()) }
        })
    }
}

/// Writes an attribute's length and value. For a length query, the value is empty.
fn tell_value(entry: &CK_ATTRIBUTE, memory: &Memory, exchange: &mut Exchange<'_, '_, '_>) -> Result<()> {
    const ENTRY: usize = size_of::<CK_ATTRIBUTE>();
    const WIDTH: usize = size_of::<CK_ULONG>();
    let length = entry.ulValueLen as usize;
    let version = exchange.version;
    exchange.answer.short(length);
    let bytes = match memory {
        Memory::Template(inner) => return inner.tell_attributes(length / ENTRY, exchange),
        Memory::Bytes(bytes) => Some(bytes.get(..length).ok_or(Error::GeneralError)?),
        Memory::Nothing => None,
    };
    let value = bytes.unwrap_or_default();
    let number = |bytes: &[u8]| bytes.try_into().map_or(0, CK_ULONG::from_ne_bytes);
    match form(entry.type_, version) {
        Form::Byte => exchange.answer.byte(value.first().copied().unwrap_or_default()),
        Form::Number => exchange.answer.number(number(value)),
        Form::Numbers => {
            exchange.answer.short(value.len() / WIDTH);
            value.chunks_exact(WIDTH).for_each(|bytes| exchange.answer.number(number(bytes)));
        }
        Form::Template => exchange.answer.short(0),
        Form::Bytes => exchange.answer.array(bytes),
    }
    Ok(())
}
