//! The serialisation of the administration protocol: CBOR (RFC 8949) with named fields.
//!
//! The nesting depth of a value is determined by its type, never by the message, so no message can overflow the stack.
//! serde is not used because it would read a value tagged with a `kind` to any depth.

use crate::AllocationCheck;
use crate::error::{Code, Error, Result as Answer};
use minicbor::{Decoder, Encoder};
use std::cell::Cell;

/// The reason why a message cannot be decoded.
#[derive(Debug, PartialEq, Eq)]
pub enum DecodeError {
    Malformed,
    /// The message contains a name, such as a field name, that this version does not know. The peer is probably newer.
    Unknown(String),
    /// There is not enough memory to decode the message.
    TooLarge,
}

pub type DecodeResult<T> = Result<T, DecodeError>;

impl From<minicbor::decode::Error> for DecodeError {
    fn from(_: minicbor::decode::Error) -> DecodeError {
        DecodeError::Malformed
    }
}

/// A value that can be encoded in a request or a response.
pub trait Field {
    fn write(&self, to: &mut Writer);

    fn read(from: &mut Reader<'_>) -> DecodeResult<Self>
    where
        Self: Sized;

    /// The default for a field that the peer did not send. `None` means that the field is required.
    fn missing() -> Option<Self>
    where
        Self: Sized,
    {
        None
    }
}

/// Encodes a message. The allocator zeroizes the buffer when it is freed, like all heap memory.
pub struct Writer(Encoder<Vec<u8>>);

/// Runs an encoder call and discards its result, because writing into memory cannot fail.
macro_rules! put {
    ($($work:tt)*) => { let _ = $($work)*; };
}

impl Writer {
    /// Creates a writer that appends to `start`, such as a frame header.
    pub fn with_prefix(start: Vec<u8>) -> Writer {
        Writer(Encoder::new(start))
    }

    pub fn finish(self) -> Vec<u8> {
        self.0.into_writer()
    }

    pub fn text(&mut self, text: &str) {
        put!(self.0.str(text));
    }

    pub fn bytes(&mut self, bytes: &[u8]) {
        put!(self.0.bytes(bytes));
    }

    pub fn fields(&mut self, fields: &[(&str, &dyn Field)]) {
        put!(self.0.map(fields.len() as u64));
        for (name, value) in fields {
            self.text(name);
            value.write(self);
        }
    }
}

/// Resource limits for decoding one message.
pub struct DecodeLimits {
    /// How many more list items and map fields may be decoded. They are limited separately from the message length,
    /// because a decoded item takes more memory than its encoding.
    items: Cell<usize>,
    check_allocation: AllocationCheck,
}

impl DecodeLimits {
    pub fn new(items: usize, check_allocation: AllocationCheck) -> DecodeLimits {
        DecodeLimits { items: Cell::new(items), check_allocation }
    }
}

/// A cursor over the undecoded part of a message.
#[derive(Clone)]
pub struct Reader<'a> {
    decoder: Decoder<'a>,
    limits: &'a DecodeLimits,
}

impl<'a> Reader<'a> {
    pub fn new(message: &'a [u8], limits: &'a DecodeLimits) -> Reader<'a> {
        Reader { decoder: Decoder::new(message), limits }
    }

    pub fn text(&mut self) -> DecodeResult<&'a str> {
        Ok(self.decoder.str()?)
    }

    pub fn bytes(&mut self) -> DecodeResult<&'a [u8]> {
        let bytes = self.decoder.bytes()?;
        (self.limits.check_allocation)(bytes.len()).map_err(|_| DecodeError::TooLarge)?;
        Ok(bytes)
    }

    /// Validates the item count of a list or a map, and subtracts it from the number of items that may still be
    /// decoded.
    fn charge_item_count(&self, count: Option<u64>) -> DecodeResult<usize> {
        let count = count.and_then(|count| usize::try_from(count).ok()).ok_or(DecodeError::Malformed)?;
        self.limits.items.set(self.limits.items.get().checked_sub(count).ok_or(DecodeError::Malformed)?);
        Ok(count)
    }

    /// Reads a map with exactly one field, and returns the field's name. Its value comes next.
    pub fn read_single_field_name(&mut self) -> DecodeResult<&'a str> {
        if self.decoder.map()? != Some(1) {
            return Err(DecodeError::Malformed);
        }
        self.text()
    }

    /// Fails if there are trailing bytes.
    pub fn check_fully_consumed(&self) -> DecodeResult<()> {
        if self.decoder.position() == self.decoder.input().len() {
            Ok(())
        } else {
            Err(DecodeError::Malformed)
        }
    }
}

/// The named fields of a map, which can be decoded in any order.
pub struct Fields<'a> {
    fields: Vec<(&'a str, &'a [u8])>,
    limits: &'a DecodeLimits,
}

impl<'a> Fields<'a> {
    pub fn read(from: &mut Reader<'a>) -> DecodeResult<Fields<'a>> {
        let count = from.decoder.map()?;
        let mut fields = Vec::new();
        for _ in 0..from.charge_item_count(count)? {
            let name = from.decoder.str()?;
            let start = from.decoder.position();
            from.decoder.skip()?;
            let value =
                from.decoder.input().get(start..from.decoder.position()).ok_or(DecodeError::Malformed)?;
            fields.push((name, value));
        }
        Ok(Fields { fields, limits: from.limits })
    }

    pub fn take<T: Field>(&mut self, name: &str) -> DecodeResult<T> {
        let Some(index) = self.fields.iter().position(|(known, _)| *known == name) else {
            return T::missing().ok_or(DecodeError::Malformed);
        };
        let mut reader = Reader::new(self.fields.swap_remove(index).1, self.limits);
        let value = T::read(&mut reader)?;
        reader.check_fully_consumed().map(|()| value)
    }

    /// Reads a field without taking it. Returns `None` if it is missing or malformed.
    pub fn peek<T: Field>(&self, name: &str) -> Option<T> {
        let (_, value) = self.fields.iter().find(|(known, _)| *known == name)?;
        T::read(&mut Reader::new(value, self.limits)).ok()
    }

    /// Fails if the map has a field that was not read. Unknown fields are rejected because ignoring one could change
    /// the meaning of a request.
    pub fn check_fully_consumed(&self) -> DecodeResult<()> {
        self.fields.first().map_or(Ok(()), |(name, _)| Err(DecodeError::Unknown((*name).to_owned())))
    }
}

macro_rules! plain {
    ($($type:ty: $name:ident as $sent:ty;)*) => {$(
        impl Field for $type {
            fn write(&self, to: &mut Writer) {
                put!(to.0.$name(*self as $sent));
            }
            fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
                from.decoder.$name()?.try_into().map_err(|_| DecodeError::Malformed)
            }
        }
    )*};
}

plain! {
    bool: bool as bool;
    u32: u32 as u32;
    u64: u64 as u64;
    usize: u64 as u64;
}

impl Field for () {
    fn write(&self, to: &mut Writer) {
        put!(to.0.null());
    }
    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        Ok(from.decoder.null()?)
    }
}

impl Field for String {
    fn write(&self, to: &mut Writer) {
        to.text(self);
    }
    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        from.text().map(str::to_owned)
    }
}

impl Field for Vec<u8> {
    fn write(&self, to: &mut Writer) {
        to.bytes(self);
    }
    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        from.bytes().map(<[u8]>::to_vec)
    }
}

impl<const N: usize> Field for [u8; N] {
    fn write(&self, to: &mut Writer) {
        to.bytes(self);
    }
    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        from.bytes()?.try_into().map_err(|_| DecodeError::Malformed)
    }
}

impl<T: Field> Field for Option<T> {
    fn write(&self, to: &mut Writer) {
        match self {
            Some(value) => value.write(to),
            None => ().write(to),
        }
    }
    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        match from.decoder.datatype()? {
            minicbor::data::Type::Null => <()>::read(from).map(|()| None),
            _ => T::read(from).map(Some),
        }
    }
    fn missing() -> Option<Self> {
        Some(None)
    }
}

impl<T: Field> Field for Vec<T> {
    fn write(&self, to: &mut Writer) {
        put!(to.0.array(self.len() as u64));
        self.iter().for_each(|item| item.write(to));
    }
    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        let count = from.decoder.array()?;
        let count = from.charge_item_count(count)?;
        (0..count).map(|_| T::read(from)).collect()
    }
}

impl<A: Field, B: Field> Field for (A, B) {
    fn write(&self, to: &mut Writer) {
        put!(to.0.array(2));
        self.0.write(to);
        self.1.write(to);
    }
    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        match from.decoder.array()? {
            Some(2) => Ok((A::read(from)?, B::read(from)?)),
            _ => Err(DecodeError::Malformed),
        }
    }
}

impl Field for Code {
    fn write(&self, to: &mut Writer) {
        self.rv().write(to);
    }
    /// An unknown code is decoded as `GeneralError`.
    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        u64::read(from).map(Code::of)
    }
}

/// A successful result is encoded as its value. An error is encoded as a map with the single field `error`.
impl<T: Field> Field for Answer<T> {
    fn write(&self, to: &mut Writer) {
        match self {
            Ok(value) => value.write(to),
            Err(error) => to.fields(&[("error", &error.code())]),
        }
    }
    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        let mut ahead = from.clone();
        if ahead.read_single_field_name() != Ok("error") {
            return T::read(from).map(Ok);
        }
        let error = Error::new(Code::read(&mut ahead)?);
        *from = ahead;
        Ok(Err(error))
    }
}

/// Implements [`Field`] for structs, as named fields in the order given, and defines the structs too if their fields have
/// types. Fields that a newer peer adds are ignored, so no such field may change what a request does.
///
/// * `field as "name" or VALUE` gives a value to a field that older peers do not send.
/// * `deny_unknown_fields Name { … }` refuses newer fields instead. Fields after a `;` are not sent.
/// * `Name(_)` encodes a newtype as its content.
#[macro_export]
macro_rules! records {
    ($name:ident(_)) => {
        impl $crate::codec::Field for $name {
            fn write(&self, to: &mut $crate::codec::Writer) {
                $crate::codec::Field::write(&self.0, to);
            }
            fn read(from: &mut $crate::codec::Reader<'_>) -> $crate::codec::DecodeResult<Self> {
                $crate::codec::Field::read(from).map($name)
            }
        }
    };
    ($(deny_unknown_fields $name:ident { $($field:ident as $wire:literal),+ $(; $unsent:ident: $value:expr)* })+) => {$(
        impl $crate::codec::Field for $name {
            fn write(&self, to: &mut $crate::codec::Writer) {
                to.fields(&[$(($wire, &self.$field)),+]);
            }
            fn read(from: &mut $crate::codec::Reader<'_>) -> $crate::codec::DecodeResult<Self> {
                let mut fields = $crate::codec::Fields::read(from)?;
                let record = $name { $($field: fields.take($wire)?),+ $(, $unsent: $value)* };
                fields.check_fully_consumed().map(|()| record)
            }
        }
    )+};
    ($($name:ident { $($field:ident as $wire:literal $(or $default:expr)?),+ $(,)? })+) => {$(
        impl $crate::codec::Field for $name {
            fn write(&self, to: &mut $crate::codec::Writer) {
                to.fields(&[$(($wire, &self.$field)),+]);
            }
            fn read(from: &mut $crate::codec::Reader<'_>) -> $crate::codec::DecodeResult<Self> {
                let mut fields = $crate::codec::Fields::read(from)?;
                Ok($name { $($field: fields.take($wire)$(.map(|sent: Option<_>| sent.unwrap_or($default)))??),+ })
            }
        }
    )+};
    ($(
        $(#[$meta:meta])*
        $name:ident { $($(#[$field_meta:meta])* $field:ident as $wire:literal: $type:ty),+ $(,)? }
    )+) => {$(
        $(#[$meta])*
        pub struct $name { $($(#[$field_meta])* pub $field: $type,)+ }
        $crate::records! { $name { $($field as $wire),+ } }
    )+};
}
