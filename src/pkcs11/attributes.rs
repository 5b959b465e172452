//! Reads templates from the caller's memory, and writes attribute values into it.

use super::memory::{bytes, output_buffer, read, write};
use super::remote::{declare_in_out, declare_output, declare_output_count, is_recording, is_serving_client};
use super::{trace, trace_format};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::guarded::heap;
use strongroom_model::object::attribute::{self, AttributeShape};
use strongroom_model::object::template::attribute_label;
use strongroom_model::object::{Template, Value};

/// The maximum number of attributes in a template. No object has this many.
const MAX_ATTRIBUTES: CK_ULONG = 256;
const MAX_VALUE_LENGTH: CK_ULONG = attribute::MAX_VALUE_LENGTH as CK_ULONG;
/// The bytes that all templates nested in one template may have together. Their entries can share memory, so a small request
/// could otherwise describe billions of them.
const MAX_NESTED_LENGTH: CK_ULONG = 2 * MAX_VALUE_LENGTH;
/// A longer value is copied only if the caller has the memory, because many values can share the same bytes.
pub(crate) const MAX_UNCHECKED_VALUE_LENGTH: CK_ULONG = 4 << 10;
/// The capacity that a service provides for most attributes with a stale length, in bytes.
const STALE_BUFFER_LENGTH: usize = 64 << 10;

/// The minimum capacity of a template, because the attribute rules add entries. It is small because allocations of 256
/// bytes or more are slower.
const MIN_TEMPLATE_CAPACITY: usize = 6;

/// What a template is for, which determines how strictly it is validated.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TemplatePurpose {
    /// For creating or changing an object: rejects unknown attributes, and attributes with conflicting values.
    Object,
    /// For a search: an unknown attribute is accepted, and matches nothing.
    Search,
}

/// Copies a caller's template into owned values.
///
/// # Safety
/// `list` is NULL or points to `count` attributes. Each `pValue` is NULL or points to `ulValueLen` bytes.
pub(crate) unsafe fn read_template(
    list: *const CK_ATTRIBUTE,
    count: CK_ULONG,
    purpose: TemplatePurpose,
) -> Result<Template> {
    // SAFETY: `read_template_at_depth` has the same requirements as this function.
    unsafe { read_template_at_depth(list, count, purpose, 0, &mut 0) }
}

unsafe fn read_template_at_depth(
    list: *const CK_ATTRIBUTE,
    count: CK_ULONG,
    purpose: TemplatePurpose,
    depth: usize,
    nested_length: &mut CK_ULONG,
) -> Result<Template> {
    if count > MAX_ATTRIBUTES || depth > attribute::MAX_TEMPLATE_DEPTH || (list.is_null() && count > 0) {
        return Err(Error::ArgumentsBad);
    }
    // SAFETY: the caller guarantees that each attribute and its value are valid.
    let mut read_attribute = |index: CK_ULONG| unsafe {
        let raw_attribute = read(list.wrapping_add(index as usize))?;
        let value =
            read_value(&raw_attribute, purpose, depth, nested_length).map_err(|error| match purpose {
                TemplatePurpose::Object
                    if error == Error::AttributeTypeInvalid && raw_attribute.type_ == CKA_SUBPRIME =>
                {
                    error.because(
                        "CKA_SUBPRIME in the template: the key types DSA and X9.42 DH are not supported",
                    )
                }
                TemplatePurpose::Object => {
                    error.because(format_args!("{} in the template", attribute_label(raw_attribute.type_)))
                }
                TemplatePurpose::Search => error.because(format_args!(
                    "{} in the search has a wrong length or form",
                    attribute_label(raw_attribute.type_)
                )),
            });
        // The trace entry is keyed by the address of `list`, so a nested attribute appears under its own template.
        trace::annotate_input(list, || trace_format::format_attribute(raw_attribute.type_, &value));
        Ok((raw_attribute.type_, value?))
    };
    let mut template = Template::with_capacity(MIN_TEMPLATE_CAPACITY.max(count as usize));
    for index in 0..count {
        let (kind, value) = read_attribute(index)?;
        match template.iter().find(|(known, _)| *known == kind) {
            // An attribute that is given twice with the same value counts once (§4.1.2).
            Some((_, known)) if *known == value => {}
            // Conflicting values are an error for an object. In a search they are allowed, and simply match nothing.
            Some(_) if purpose == TemplatePurpose::Object => {
                return Err(Error::TemplateInconsistent
                    .because(format_args!("{} has two values in the template", attribute_label(kind))));
            }
            _ => template.push((kind, value)),
        }
    }
    Ok(template)
}

unsafe fn read_value(
    raw_attribute: &CK_ATTRIBUTE,
    purpose: TemplatePurpose,
    depth: usize,
    nested_length: &mut CK_ULONG,
) -> Result<Value> {
    const ATTRIBUTE_STRUCT_SIZE: CK_ULONG = size_of::<CK_ATTRIBUTE>() as CK_ULONG;
    if raw_attribute.ulValueLen > MAX_VALUE_LENGTH
        || (raw_attribute.pValue.is_null() && raw_attribute.ulValueLen > 0)
    {
        return Err(Error::AttributeValueInvalid);
    }
    if depth > 0 || raw_attribute.ulValueLen > MAX_UNCHECKED_VALUE_LENGTH {
        heap::check_allocation(raw_attribute.ulValueLen as usize)?;
    }
    if depth > 0 {
        *nested_length += raw_attribute.ulValueLen;
        if *nested_length > MAX_NESTED_LENGTH {
            return Err(Error::AttributeValueInvalid);
        }
    }
    // SAFETY: the caller guarantees that `pValue` points to `ulValueLen` bytes.
    unsafe {
        match attribute::shape(raw_attribute.type_) {
            Some(AttributeShape::Template)
                if !raw_attribute.ulValueLen.is_multiple_of(ATTRIBUTE_STRUCT_SIZE) =>
            {
                Err(Error::AttributeValueInvalid)
            }
            Some(AttributeShape::Template) => read_template_at_depth(
                raw_attribute.pValue.cast(),
                raw_attribute.ulValueLen / ATTRIBUTE_STRUCT_SIZE,
                purpose,
                depth + 1,
                nested_length,
            )
            .map(Value::Template),
            None if purpose == TemplatePurpose::Search => Ok(Value::Bytes(Vec::new())),
            _ => Value::from_c(
                raw_attribute.type_,
                bytes(raw_attribute.pValue.cast(), raw_attribute.ulValueLen)?,
            ),
        }
    }
}

/// Reads the attribute types that C_GetAttributeValue requests.
///
/// # Safety
/// `list` is NULL or points to `count` attributes. Each `pValue` is NULL or points to `ulValueLen` bytes.
pub(crate) unsafe fn read_requested_types(list: *const CK_ATTRIBUTE, count: CK_ULONG) -> Result<Vec<u64>> {
    if list.is_null() || count > MAX_ATTRIBUTES {
        return Err(Error::ArgumentsBad);
    }
    let read_type = |index| {
        // SAFETY: the caller guarantees that `list` has `count` attributes.
        let raw_attribute = unsafe { read(list.wrapping_add(index)) }?;
        trace::annotate_input(list, || trace_format::format_attribute_request(&raw_attribute));
        if is_recording() {
            // SAFETY: the caller guarantees that the attribute and its value are valid.
            unsafe { declare_value_outputs(list.wrapping_add(index), &raw_attribute, 0)? };
        }
        Ok(raw_attribute.type_)
    };
    (0..count as usize).map(read_type).collect()
}

/// Like [`read_requested_types`], but leaves no entry in the call trace. Returns `None` if the arguments are invalid.
///
/// # Safety
/// `list` is NULL or points to `count` attributes.
pub(crate) unsafe fn peek_requested_types(list: *const CK_ATTRIBUTE, count: CK_ULONG) -> Option<Vec<u64>> {
    if list.is_null() || count > MAX_ATTRIBUTES {
        return None;
    }
    // SAFETY: the caller guarantees that `list` has `count` attributes.
    (0..count as usize).map(|index| Some(unsafe { read(list.wrapping_add(index)) }.ok()?.type_)).collect()
}

/// Returns how much of an attribute's buffer a service provides, and may fill. A template that is used again can claim
/// more than any value has, such as the CK_UNAVAILABLE_INFORMATION of an earlier call, and a local token accepts that.
pub fn limit_attribute_buffer(kind: CK_ATTRIBUTE_TYPE, claimed: CK_ULONG) -> usize {
    match attribute::shape(kind) {
        _ if claimed <= MAX_VALUE_LENGTH => claimed as usize,
        Some(AttributeShape::Bool) => size_of::<CK_BBOOL>(),
        Some(AttributeShape::Ulong) => size_of::<CK_ULONG>(),
        _ if kind == CKA_VALUE => MAX_VALUE_LENGTH as usize,
        _ => STALE_BUFFER_LENGTH,
    }
}

/// Marks an attribute's length and value buffer as outputs of a call that is forwarded to a remote service. For a
/// nested template, also marks the type, length and buffer of each inner attribute.
unsafe fn declare_value_outputs(
    entry: *const CK_ATTRIBUTE,
    raw_attribute: &CK_ATTRIBUTE,
    depth: usize,
) -> Result<()> {
    let length = entry.wrapping_byte_add(std::mem::offset_of!(CK_ATTRIBUTE, ulValueLen)).cast::<CK_ULONG>();
    declare_in_out(length, size_of::<CK_ULONG>());
    let is_template = attribute::shape(raw_attribute.type_) == Some(AttributeShape::Template);
    // The client checks that a response fills an output buffer up to the reported length. An item size of 0 disables
    // that check. It must be disabled for nested templates, which may have fewer attributes than the caller's array
    // holds.
    let size = usize::from(depth == 0 && !is_template);
    declare_output_count(length, raw_attribute.pValue, raw_attribute.ulValueLen, size);
    if !is_template {
        declare_output(
            raw_attribute.pValue,
            limit_attribute_buffer(raw_attribute.type_, raw_attribute.ulValueLen),
        );
        return Ok(());
    }
    if raw_attribute.pValue.is_null()
        || raw_attribute.ulValueLen > MAX_VALUE_LENGTH
        || depth > attribute::MAX_TEMPLATE_DEPTH
    {
        return Ok(());
    }
    let inner: *const CK_ATTRIBUTE = raw_attribute.pValue.cast();
    for index in 0..raw_attribute.ulValueLen as usize / size_of::<CK_ATTRIBUTE>() {
        let entry = inner.wrapping_add(index);
        declare_in_out(entry, size_of::<CK_ATTRIBUTE_TYPE>());
        // SAFETY: `entry` lies within the caller's nested attribute array, which `write_template` also accesses.
        unsafe { declare_value_outputs(entry, &read(entry)?, depth + 1)? };
    }
    Ok(())
}

/// Writes values into the caller's attributes. Every entry is filled, or marked as CK_UNAVAILABLE_INFORMATION. Returns
/// the first error (§5.7.5).
///
/// # Safety
/// `list` points to one attribute per value, and each `pValue` is NULL or has space for `ulValueLen` bytes.
pub(crate) unsafe fn write_attributes(list: *mut CK_ATTRIBUTE, values: Vec<Result<Value>>) -> Result<()> {
    let mut result = Ok(());
    for (index, value) in values.into_iter().enumerate() {
        let entry = list.wrapping_add(index);
        // SAFETY: the caller guarantees that the entry and its buffer are valid.
        let written = unsafe {
            match &value {
                Ok(value) => write_attribute(entry, value),
                Err(error) => {
                    write(&raw mut (*entry).ulValueLen, CK_UNAVAILABLE_INFORMATION).and(Err(error.clone()))
                }
            }
        };
        // SAFETY: the caller guarantees that `entry` is a valid attribute, and its type has already been read once.
        trace::annotate_output(list, || unsafe { describe_result(entry, &written.clone().and(value)) });
        result = result.and(written);
    }
    result
}

/// Describes an attribute that was returned, for the trace.
unsafe fn describe_result(entry: *const CK_ATTRIBUTE, value: &Result<Value>) -> String {
    // SAFETY: the caller guarantees that `entry` points to an attribute.
    unsafe { read(entry) }.map_or_else(
        |e| e.to_string(),
        |raw_attribute| trace_format::format_attribute(raw_attribute.type_, value),
    )
}

unsafe fn write_attribute(entry: *mut CK_ATTRIBUTE, value: &Value) -> Result<()> {
    // SAFETY: the entry is the caller's attribute, and no more than `ulValueLen` bytes are written to its buffer.
    unsafe {
        let raw_attribute = read(entry)?;
        let length = |length: usize| write(&raw mut (*entry).ulValueLen, length as CK_ULONG);
        let buffer_too_small = || length(CK_UNAVAILABLE_INFORMATION as usize).and(Err(Error::BufferTooSmall));
        if let Value::Template(inner) = value {
            let needed = size_of_val(&raw_attribute) * inner.len();
            // With a stale length, a client cannot know how many inner attributes to send.
            let is_unsent = raw_attribute.ulValueLen > MAX_VALUE_LENGTH && is_serving_client();
            return if raw_attribute.pValue.is_null() {
                length(needed)
            } else if raw_attribute.ulValueLen < needed as CK_ULONG || is_unsent {
                buffer_too_small()
            } else {
                length(needed)?;
                write_template(raw_attribute.pValue.cast(), inner)
            };
        }
        value.with_c_bytes(|bytes| {
            if raw_attribute.pValue.is_null() {
                return length(bytes.len());
            }
            if raw_attribute.ulValueLen < bytes.len() as CK_ULONG {
                return buffer_too_small();
            }
            output_buffer(raw_attribute.pValue.cast(), bytes.len() as CK_ULONG)?.copy_from_slice(bytes);
            length(bytes.len())
        })
    }
}

unsafe fn write_template(list: *mut CK_ATTRIBUTE, inner: &Template) -> Result<()> {
    let mut result = Ok(());
    for (index, (kind, value)) in inner.iter().enumerate() {
        let entry = list.wrapping_add(index);
        // SAFETY: `write_attribute` has checked that the caller's buffer holds all entries.
        let written = unsafe {
            write(&raw mut (*entry).type_, *kind)?;
            write_attribute(entry, value)
        };
        result = result.and(written);
    }
    result
}
