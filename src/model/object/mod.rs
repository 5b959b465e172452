//! PKCS#11 objects as pure data: attributes, templates, attribute rules and search terms. This module does no I/O and
//! no key operations, and checks only the permissions that the standard ties to an attribute.
//!
//! To add an attribute, add a row to `attribute.rs` (its value type) and to `rules/rows.rs` (the object classes that
//! have it).

pub mod attribute;
pub mod certificate;
pub mod check_value;
pub mod closed;
pub mod defaults;
mod encoding;
pub mod family;
pub mod material;
pub mod restrictions;
pub mod rules;
pub mod search;
pub mod session_copy;
pub mod source;
pub mod template;
pub mod transport;
pub mod trust;
pub mod unique_id;
pub mod validity;
pub mod version;

pub use attribute::{AttributeShape, AttributeType, Value};
pub(crate) use encoding::{decode_template, encode_template};
use material::Material;
use rules::AttributeRule;
use session_copy::Original;

use cryptoki_sys::{
    CKA_CLASS, CKA_EXTRACTABLE, CKA_ID, CKA_KEY_TYPE, CKA_LABEL, CKA_PRIVATE, CKA_SENSITIVE, CKA_TOKEN,
    CKA_UNIQUE_ID,
};
use std::borrow::Cow;

/// A list of attributes supplied by a caller, in the caller's order.
pub type Template = Vec<(AttributeType, Value)>;

/// Returns whether a search asks for a label or an ID.
pub fn is_search_by_name(template: &Template) -> bool {
    template.iter().any(|(kind, _)| matches!(*kind, CKA_LABEL | CKA_ID | CKA_UNIQUE_ID))
}

/// A complete object, with every attribute that its class and key type require.
///
/// Most attributes are CK_BBOOL, and these are stored as bit masks for speed: an application may create and destroy a
/// session key for each message. A key's secret values are not among its attributes: see [`material`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// A bit mask of the CK_BBOOL attributes that are present. [`attribute::bit`] assigns the bits.
    present_flags: u32,
    /// A bit mask of the CK_BBOOL attributes that are true.
    set: u32,
    /// A bit mask of the usages that the key's owner has turned off, whatever `set` says (`restrictions/usages.rs`). It is not
    /// encoded.
    withdrawn: u32,
    /// All other attributes, sorted by type.
    others: Vec<(AttributeType, Value)>,
    /// The raw CKA_UNIQUE_ID of a session object, which is formatted as text only when read. `None` for a token object.
    id_in_memory: Option<[u8; 16]>,
    material: Material,
    /// For a session copy of a token key, that key.
    original: Option<Box<Original>>,
}

impl Object {
    /// Creates an empty object with capacity for `others` non-boolean attributes.
    fn with_capacity(others: usize) -> Self {
        Object {
            present_flags: 0,
            set: 0,
            withdrawn: 0,
            others: Vec::with_capacity(others),
            id_in_memory: None,
            material: Material::NONE,
            original: None,
        }
    }

    /// Creates an object from a list of attributes. If a type occurs twice, the last value wins. Attribute rules are
    /// not checked here, but in `template`.
    pub fn new(attributes: Vec<(AttributeType, Value)>) -> Self {
        let mut object = Object::with_capacity(attributes.len());
        attributes.into_iter().for_each(|(kind, value)| object.set(kind, value));
        object
    }

    /// Clones a validated template. The vector `others` is cleared and reused to hold the clone's non-boolean
    /// attributes, with spare capacity for three more.
    fn clone_into_buffer(&self, mut others: Template) -> Self {
        others.clear();
        others.reserve(self.others.len() + 3);
        others.extend_from_slice(&self.others);
        Object { others, material: Material::NONE, original: None, ..*self }
    }

    /// Returns `Ok` with the index of an attribute, or `Err` with the index at which to insert it. The list is short,
    /// so a linear search is faster than a binary one.
    #[inline]
    fn index_of(&self, kind: AttributeType) -> std::result::Result<usize, usize> {
        let index = self.others.iter().position(|(other, _)| *other >= kind).unwrap_or(self.others.len());
        if self.others.get(index).is_some_and(|(other, _)| *other == kind) { Ok(index) } else { Err(index) }
    }

    #[inline]
    pub fn get(&self, kind: AttributeType) -> Option<&Value> {
        let bit = attribute::bit(kind);
        if self.present_flags & bit != 0 {
            return Some(if self.set & bit != 0 { &Value::Bool(true) } else { &Value::Bool(false) });
        }
        self.get_non_boolean(kind)
    }

    fn get_non_boolean(&self, kind: AttributeType) -> Option<&Value> {
        self.index_of(kind).ok().map(|index| &self.others[index].1)
    }

    pub fn set(&mut self, kind: AttributeType, value: Value) {
        if let Value::Bool(flag) = value
            && let bit @ 1.. = attribute::bit(kind)
        {
            return self.set_flag(bit, flag);
        }
        match self.index_of(kind) {
            Ok(index) => self.others[index].1 = value,
            Err(index) => self.others.insert(index, (kind, value)),
        }
    }

    fn set_flag(&mut self, bit: u32, flag: bool) {
        self.present_flags |= bit;
        if flag { self.set |= bit } else { self.set &= !bit }
    }

    /// Checks whether the object has the attribute that `rule` applies to.
    fn has_attribute(&self, rule: &AttributeRule) -> bool {
        if rule.bit != 0 { self.present_flags & rule.bit != 0 } else { self.index_of(rule.kind).is_ok() }
    }

    /// Adds boolean attributes that the object does not have yet. `all` is the bit mask of the attributes to add, and
    /// `set` is the mask of those whose value is true.
    fn add_missing_flags(&mut self, (all, set): (u32, u32)) {
        self.set |= set & !self.present_flags;
        self.present_flags |= all;
    }

    /// Removes an attribute and returns its value.
    pub fn take(&mut self, kind: AttributeType) -> Option<Value> {
        let bit = attribute::bit(kind);
        if self.present_flags & bit != 0 {
            let value = Value::Bool(self.set & bit != 0);
            (self.present_flags, self.set) = (self.present_flags & !bit, self.set & !bit);
            return Some(value);
        }
        self.index_of(kind).ok().map(|index| self.others.remove(index).1)
    }

    /// Returns the value of a CK_BBOOL attribute, or false if it is absent.
    #[inline]
    pub fn flag(&self, kind: AttributeType) -> bool {
        self.set & attribute::bit(kind) != 0
    }

    /// Returns whether a key may be used in this way. The key rules ask [`Object::flag`] instead, which ignores withdrawals.
    pub fn has_usage(&self, usage: AttributeType) -> bool {
        self.usable_flags() & attribute::bit(usage) != 0
    }

    /// Returns whether the key's restrictions say that its owner has turned this usage off.
    pub fn is_withdrawn(&self, usage: AttributeType) -> bool {
        self.withdrawn & attribute::bit(usage) != 0
    }

    fn set_withdrawn(&mut self, usage: AttributeType, is_withdrawn: bool) {
        let bit = attribute::bit(usage);
        if is_withdrawn { self.withdrawn |= bit } else { self.withdrawn &= !bit }
    }

    /// Returns the key with its withdrawn usages set to false. The key rules must approve that change like any other.
    pub fn without_withdrawn_usages(&self) -> Cow<'_, Object> {
        match self.withdrawn {
            0 => Cow::Borrowed(self),
            _ => Cow::Owned(Object { set: self.usable_flags(), withdrawn: 0, ..self.clone() }),
        }
    }

    /// Returns the key as it is stored, without the mask of its withdrawn usages.
    pub fn unmasked(&self) -> Cow<'_, Object> {
        match self.withdrawn {
            0 => Cow::Borrowed(self),
            _ => Cow::Owned(Object { withdrawn: 0, ..self.clone() }),
        }
    }

    /// Like [`Object::true_flags`], without the withdrawn usages.
    #[inline(always)]
    pub(crate) fn usable_flags(&self) -> u32 {
        self.set & !self.withdrawn
    }

    /// Returns a bit mask of the CK_BBOOL attributes that are true. [`attribute::bit`] assigns the bits.
    pub(crate) fn true_flags(&self) -> u32 {
        self.set
    }

    pub fn number(&self, kind: AttributeType) -> Option<u64> {
        match self.get(kind) {
            Some(Value::Ulong(number)) => Some(*number),
            _ => None,
        }
    }

    /// The bytes of a byte-string attribute, empty when absent.
    pub fn bytes(&self, kind: AttributeType) -> &[u8] {
        self.get(kind).and_then(Value::bytes).unwrap_or_default()
    }

    /// Returns CKA_CLASS. Every valid object has one; if it is missing, returns `u64::MAX`, which matches no class.
    pub fn class(&self) -> u64 {
        self.number(CKA_CLASS).unwrap_or(u64::MAX)
    }

    /// Returns CKA_KEY_TYPE, or `None` if the object is not a key.
    pub fn key_type(&self) -> Option<u64> {
        self.number(CKA_KEY_TYPE)
    }

    /// Whether this is a token object (CKA_TOKEN) rather than a session object.
    pub fn is_token(&self) -> bool {
        self.flag(CKA_TOKEN)
    }

    /// Whether this is a private object (CKA_PRIVATE).
    pub fn is_private(&self) -> bool {
        self.flag(CKA_PRIVATE)
    }

    /// Whether CKA_SENSITIVE or CKA_EXTRACTABLE keep a key's value from being read.
    pub fn is_hidden(&self) -> bool {
        self.flag(CKA_SENSITIVE) || !self.flag(CKA_EXTRACTABLE)
    }

    /// Whether a template attribute, such as CKA_DERIVE_TEMPLATE, gives the flag `kind` this value.
    pub fn template_fixes(&self, template: AttributeType, kind: AttributeType, flag: bool) -> bool {
        matches!(self.get(template), Some(Value::Template(imposed)) if imposed.contains(&(kind, Value::Bool(flag))))
    }

    /// All attributes, sorted by type. A key's secret values are not among them.
    pub fn attributes(&self) -> Vec<(AttributeType, &Value)> {
        let flags = attribute::FLAGS.iter().filter_map(|kind| self.get(*kind).map(|value| (*kind, value)));
        let others = self.others.iter().map(|(kind, value)| (*kind, value));
        let mut all = Vec::with_capacity(attribute::FLAGS.len() + self.others.len());
        all.extend(flags.chain(others));
        all.sort_unstable_by_key(|(kind, _)| *kind);
        all
    }
}

/// An attribute with its value.
pub type AttributeEntry = (AttributeType, Value);

/// Builds an attribute with a UTF-8 string value.
pub fn text(kind: AttributeType, text: &str) -> (AttributeType, Value) {
    (kind, Value::Bytes(text.as_bytes().to_vec()))
}
