//! Reads templates from the caller's memory, and writes attribute values into it.

use super::memory::{bytes, read, room, write};
use super::remote::{expect, expect_also, expect_count, is_recording};
use super::{describe, trace};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_model::object::attribute::{self, Shape};
use strongroom_model::object::template::named;
use strongroom_model::object::{Template, Value};

/// The maximum number of attributes in a template. No object has this many.
const MOST: CK_ULONG = 256;
/// The maximum length of an attribute value, in bytes. No certificate or data object that belongs in a token is larger.
const LARGEST: CK_ULONG = 16 << 20;
/// The maximum nesting depth of templates.
const DEEPEST: usize = 3;

/// The minimum capacity of a template, because the attribute rules add entries. It is small because allocations of 256
/// bytes or more are slower.
const USUAL: usize = 6;

/// What a template is for, which determines how strictly it is validated.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Use {
    /// For creating or changing an object: rejects unknown attributes, and attributes with conflicting values.
    Make,
    /// For a search: an unknown attribute is accepted, and matches nothing.
    Search,
}

/// Copies a caller's template into owned values.
///
/// # Safety
/// `list` is NULL or points to `count` attributes. Each `pValue` is NULL or points to `ulValueLen` bytes.
pub unsafe fn template(list: *const CK_ATTRIBUTE, count: CK_ULONG, purpose: Use) -> Result<Template> {
    // SAFETY: `nested` has the same requirements as this function.
    unsafe { nested(list, count, purpose, 0) }
}

unsafe fn nested(list: *const CK_ATTRIBUTE, count: CK_ULONG, purpose: Use, depth: usize) -> Result<Template> {
    if count > MOST || depth > DEEPEST || (list.is_null() && count > 0) {
        return Err(Error::ArgumentsBad);
    }
    // SAFETY: the caller guarantees that each attribute and its value are valid.
    let one = |place: CK_ULONG| unsafe {
        let given = read(list.wrapping_add(place as usize))?;
        let value = value(&given, purpose, depth).map_err(|error| match purpose {
            Use::Make => error.because(format_args!("{} in the template", named(given.type_))),
            Use::Search => error,
        });
        // A nested attribute is recorded at its own template's address, so the trace shows it there.
        trace::note(list, || describe::attribute(given.type_, &value));
        Ok((given.type_, value?))
    };
    let mut template = Template::with_capacity(USUAL.max(count as usize));
    for place in 0..count {
        let (kind, value) = one(place)?;
        match template.iter().find(|(known, _)| *known == kind) {
            // An attribute that is given twice with the same value counts once (§4.1.2).
            Some((_, known)) if *known == value => {}
            // A search for two values finds nothing. An object cannot have two.
            Some(_) if purpose == Use::Make => {
                return Err(
                    Error::TemplateInconsistent.because(format_args!("{} has two values", named(kind)))
                );
            }
            _ => template.push((kind, value)),
        }
    }
    Ok(template)
}

unsafe fn value(given: &CK_ATTRIBUTE, purpose: Use, depth: usize) -> Result<Value> {
    const ENTRY: CK_ULONG = size_of::<CK_ATTRIBUTE>() as CK_ULONG;
    if given.ulValueLen > LARGEST || (given.pValue.is_null() && given.ulValueLen > 0) {
        return Err(Error::AttributeValueInvalid);
    }
    // SAFETY: the caller guarantees that `pValue` points to `ulValueLen` bytes.
    unsafe {
        match attribute::shape(given.type_) {
            Some(Shape::Template) if !given.ulValueLen.is_multiple_of(ENTRY) => {
                Err(Error::AttributeValueInvalid)
            }
            Some(Shape::Template) => {
                nested(given.pValue.cast(), given.ulValueLen / ENTRY, purpose, depth + 1).map(Value::Template)
            }
            None if purpose == Use::Search => Ok(Value::Bytes(Vec::new())),
            _ => Value::from_c(given.type_, bytes(given.pValue.cast(), given.ulValueLen)?),
        }
    }
}

/// Reads the attribute types that C_GetAttributeValue requests.
///
/// # Safety
/// As for [`template`].
pub unsafe fn kinds(list: *const CK_ATTRIBUTE, count: CK_ULONG) -> Result<Vec<u64>> {
    if list.is_null() || count > MOST {
        return Err(Error::ArgumentsBad);
    }
    let one = |place| {
        // SAFETY: the caller guarantees that `list` has `count` attributes.
        let given = unsafe { read(list.wrapping_add(place)) }?;
        trace::note(list, || describe::wish(&given));
        if is_recording() {
            // SAFETY: the caller guarantees that the attribute and its value are valid.
            unsafe { expect_value(list.wrapping_add(place), &given, 0)? };
        }
        Ok(given.type_)
    };
    (0..count as usize).map(one).collect()
}

/// Declares, for a remote call, that an attribute's length and value buffer are outputs. For a nested template, the
/// types and lengths of the inner attributes are outputs too, as are the buffers that they point to.
unsafe fn expect_value(entry: *const CK_ATTRIBUTE, given: &CK_ATTRIBUTE, depth: usize) -> Result<()> {
    let length = entry.wrapping_byte_add(std::mem::offset_of!(CK_ATTRIBUTE, ulValueLen)).cast::<CK_ULONG>();
    expect_also(length, size_of::<CK_ULONG>());
    let is_template = attribute::shape(given.type_) == Some(Shape::Template);
    // The stored template may have fewer attributes than the buffer holds. The remaining entries stay unchanged.
    let size = usize::from(depth == 0 && !is_template);
    expect_count(length, given.pValue, given.ulValueLen, size);
    if given.pValue.is_null() || given.ulValueLen > LARGEST || depth > DEEPEST {
        return Ok(());
    }
    if !is_template {
        expect(given.pValue, given.ulValueLen as usize);
        return Ok(());
    }
    let inner: *const CK_ATTRIBUTE = given.pValue.cast();
    for place in 0..given.ulValueLen as usize / size_of::<CK_ATTRIBUTE>() {
        let entry = inner.wrapping_add(place);
        expect_also(entry, size_of::<CK_ATTRIBUTE_TYPE>());
        // SAFETY: these are the caller's nested attributes, as in `write_template`.
        unsafe { expect_value(entry, &read(entry)?, depth + 1)? };
    }
    Ok(())
}

/// Writes values into the caller's attributes. Every entry is filled, or marked as CK_UNAVAILABLE_INFORMATION. Returns
/// the first error (§5.7.5).
///
/// # Safety
/// `list` points to one attribute per value, and each `pValue` is NULL or has space for `ulValueLen` bytes.
pub unsafe fn give(list: *mut CK_ATTRIBUTE, values: Vec<Result<Value>>) -> Result<()> {
    let mut answer = Ok(());
    for (place, value) in values.into_iter().enumerate() {
        let entry = list.wrapping_add(place);
        // SAFETY: the caller guarantees that the entry and its buffer are valid.
        let given = unsafe {
            match &value {
                Ok(value) => give_one(entry, value),
                Err(error) => {
                    write(&raw mut (*entry).ulValueLen, CK_UNAVAILABLE_INFORMATION).and(Err(*error))
                }
            }
        };
        // SAFETY: as above; the attribute's type was read before.
        trace::note_result(list, || unsafe { described(entry, &given.and(value)) });
        answer = answer.and(given);
    }
    answer
}

/// Describes an attribute that was returned, for the trace.
unsafe fn described(entry: *const CK_ATTRIBUTE, value: &Result<Value>) -> String {
    // SAFETY: the caller guarantees that `entry` points to an attribute.
    unsafe { read(entry) }.map_or_else(|e| e.to_string(), |given| describe::attribute(given.type_, value))
}

unsafe fn give_one(entry: *mut CK_ATTRIBUTE, value: &Value) -> Result<()> {
    // SAFETY: the entry is the caller's attribute, and no more than `ulValueLen` bytes are written to its buffer.
    unsafe {
        let given = read(entry)?;
        let length = |length: usize| write(&raw mut (*entry).ulValueLen, length as CK_ULONG);
        let small = || length(CK_UNAVAILABLE_INFORMATION as usize).and(Err(Error::BufferTooSmall));
        if let Value::Template(inner) = value {
            let needed = size_of_val(&given) * inner.len();
            return if given.pValue.is_null() {
                length(needed)
            } else if given.ulValueLen < needed as CK_ULONG {
                small()
            } else {
                length(needed)?;
                give_template(given.pValue.cast(), inner)
            };
        }
        let bytes = value.to_c();
        if given.pValue.is_null() {
            return length(bytes.len());
        }
        if given.ulValueLen < bytes.len() as CK_ULONG {
            return small();
        }
        room(given.pValue.cast(), bytes.len() as CK_ULONG)?.copy_from_slice(&bytes);
        length(bytes.len())
    }
}

unsafe fn give_template(list: *mut CK_ATTRIBUTE, inner: &Template) -> Result<()> {
    let mut answer = Ok(());
    for (place, (kind, value)) in inner.iter().enumerate() {
        let entry = list.wrapping_add(place);
        // SAFETY: `write_attribute` has checked that the caller's buffer holds all entries.
        let given = unsafe {
            write(&raw mut (*entry).type_, *kind)?;
            give_one(entry, value)
        };
        answer = answer.and(given);
    }
    answer
}
