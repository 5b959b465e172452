//! The attribute rules of the standard as rows: which attributes an object of a class and key type has, their
//! defaults, and who may set, change and read them (PKCS#11 3.2 §4, tables of §6).
//!
//! This file defines what a row means and how an attribute is read. The rows are in `rows.rs`, which also says how
//! to add an attribute or a key type. `template.rs` applies them to templates and changes.

mod rows;
mod stored_only;
mod table;
#[cfg(test)]
mod tests;

use super::attribute::{self, AttributeShape};
use super::{AttributeType, Object, Value, check_value, material};
use cryptoki_sys::*;
use std::borrow::Cow;
use strongroom_base::error::{Error, Result};

pub use rows::HMAC_KEY_TYPES;
pub(crate) use stored_only::{describe_stored_only_attribute, is_stored_only};

/// The value of an attribute that the template leaves out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Default {
    /// The attribute is not stored. It reads as an empty value, or as CK_UNAVAILABLE_INFORMATION if it is a number.
    Absent,
    Flag(bool),
    Number(u64),
    /// The attribute defaults to the value of the given boolean attribute. That attribute's type must be numerically
    /// smaller, so that its own default is set first.
    Follows(AttributeType),
    /// The attribute defaults to true, unless the template enables one of the listed usages.
    Unless(&'static [AttributeType]),
}

/// The rule for one attribute of an object class or key type: its default, and when it may be set, changed or read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AttributeRule {
    pub kind: AttributeType,
    pub default: Default,
    flags: u32,
    /// The bit mask that [`attribute::bit`] assigns to `kind`, or 0 if it is not a boolean attribute.
    pub bit: u32,
}

/// The attribute is required in the template of C_CreateObject (footnote 1 of the PKCS#11 attribute tables).
pub(crate) const REQUIRED_ON_CREATE: u32 = 1;
/// The attribute is required in the template of C_GenerateKey or C_GenerateKeyPair (footnote 3).
pub(crate) const REQUIRED_ON_GENERATE: u32 = 2;
/// The mechanism produces the attribute, so a template for generating, unwrapping or deriving a key must not contain it
/// (footnotes 4 and 6 of the PKCS#11 attribute tables).
pub(crate) const SET_BY_MECHANISM: u32 = 4;
/// The token computes the attribute, so no template may contain it (footnotes 2, 4 and 6 of the PKCS#11 attribute
/// tables).
pub(crate) const COMPUTED_BY_TOKEN: u32 = 8;
/// C_SetAttributeValue may change the attribute (footnote 8 of the PKCS#11 attribute tables).
pub(crate) const MODIFIABLE: u32 = 16;
/// C_CopyObject may change the attribute.
pub(crate) const MODIFIABLE_ON_COPY: u32 = 32;
/// The attribute cannot be read if the key is sensitive or non-extractable (footnote 7 of the PKCS#11 attribute
/// tables).
pub(crate) const SECRET_MATERIAL: u32 = 64;
/// The attribute cannot be changed back once it is true (footnote 11 of the PKCS#11 attribute tables).
pub(crate) const READ_ONLY_ONCE_TRUE: u32 = 128;
/// The attribute cannot be changed back once it is false (footnote 12 of the PKCS#11 attribute tables).
pub(crate) const READ_ONLY_ONCE_FALSE: u32 = 256;
/// Only an officer may set or clear the attribute (footnote 10 of the PKCS#11 attribute tables). PKCS#11 lets anyone
/// clear CKA_TRUSTED, but Strongroom does not: a user could then enable decryption on a trusted wrapping key and
/// decrypt the keys that it wrapped.
pub(crate) const OFFICER_ONLY: u32 = 512;
/// C_SetAttributeValue and C_CopyObject may set the attribute to an empty value, but to no other (CKA_CHECK_VALUE,
/// §4.10.2).
pub(crate) const MAY_BE_SET_TO_EMPTY: u32 = 1024;
/// The attribute is a key usage, such as CKA_SIGN. If the key has CKA_TRUSTED, only an officer may enable it.
pub(crate) const IS_KEY_USAGE: u32 = 2048;

impl AttributeRule {
    pub(crate) const fn has(&self, flag: u32) -> bool {
        self.flags & flag != 0
    }

    /// Returns the value that C_GetAttributeValue reports if the object does not store this attribute.
    fn default_value(&self) -> Value {
        match (self.default, attribute::shape(self.kind)) {
            (Default::Flag(flag), _) => Value::Bool(flag),
            (Default::Number(number), _) => Value::Ulong(number),
            (_, Some(AttributeShape::Bool)) => Value::Bool(false),
            (_, Some(AttributeShape::Ulong)) => Value::Ulong(CK_UNAVAILABLE_INFORMATION),
            (_, Some(AttributeShape::Date)) => Value::Date(None),
            (_, Some(AttributeShape::Mechanisms)) => Value::Mechanisms(Vec::new()),
            (_, Some(AttributeShape::Template)) => Value::Template(Vec::new()),
            _ => Value::Bytes(Vec::new()),
        }
    }
}

const fn rule(kind: AttributeType, default: Default, flags: u32) -> AttributeRule {
    AttributeRule { kind, default, flags, bit: attribute::bit(kind) }
}

const fn bytes(kind: AttributeType, flags: u32) -> AttributeRule {
    rule(kind, Default::Absent, flags)
}

const fn flag(kind: AttributeType, default: bool, flags: u32) -> AttributeRule {
    rule(kind, Default::Flag(default), flags)
}

const fn rule_defaulting_to_attribute(
    kind: AttributeType,
    other: AttributeType,
    flags: u32,
) -> AttributeRule {
    rule(kind, Default::Follows(other), flags)
}

const fn rule_defaulting_to_true_unless(
    kind: AttributeType,
    others: &'static [AttributeType],
    flags: u32,
) -> AttributeRule {
    rule(kind, Default::Unless(others), flags)
}

const fn number(kind: AttributeType, default: u64, flags: u32) -> AttributeRule {
    rule(kind, Default::Number(default), flags)
}

/// The rules for the objects of a class and key type.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AttributeRules(&'static table::RuleTable);

impl AttributeRules {
    /// Returns the rules for a class and key type. Fails with `AttributeValueInvalid` if either is unknown, and with
    /// `TemplateIncomplete` for a key without a key type.
    pub(crate) fn new(class: u64, key_type: Option<u64>) -> Result<AttributeRules> {
        if let Some(table) = rows::table_for_class(class) {
            return Ok(AttributeRules(table));
        }
        let table = match class {
            CKO_PUBLIC_KEY | CKO_PRIVATE_KEY | CKO_SECRET_KEY => {
                rows::table_for_key_type(class, key_type.ok_or(Error::TemplateIncomplete)?)
            }
            _ => None,
        };
        table
            .or_else(|| stored_only::find_table(class, key_type))
            .map(AttributeRules)
            .ok_or(Error::AttributeValueInvalid)
    }

    pub(crate) fn of(object: &Object) -> Result<AttributeRules> {
        AttributeRules::new(object.class(), object.key_type())
    }

    pub(crate) fn find(&self, kind: AttributeType) -> Option<&'static AttributeRule> {
        self.0.rows.binary_search_by_key(&kind, |rule| rule.kind).ok().map(|index| &self.0.rows[index])
    }

    #[cfg(test)]
    pub(crate) fn iter(&self) -> impl Iterator<Item = &'static AttributeRule> + use<> {
        self.0.rows.iter()
    }

    /// Returns two bit masks (see [`attribute::bit`]): the CK_BBOOL attributes that have a fixed default, and those
    /// whose default is true.
    pub(crate) fn boolean_default_masks(&self) -> (u32, u32) {
        self.0.flags
    }

    /// Returns the rules that must be evaluated for each new object: required attributes, numeric defaults, and
    /// defaults that depend on other attributes.
    pub(crate) fn rules_evaluated_per_object(&self) -> impl Iterator<Item = &'static AttributeRule> + use<> {
        self.0.evaluated_rows.iter()
    }

    /// Reads an attribute like [`read`], but borrows the value where possible. `self` must be the rules for the
    /// object's class and key type.
    pub(crate) fn read_borrowed<'a>(
        &self,
        object: &'a Object,
        kind: AttributeType,
    ) -> Result<Cow<'a, Value>> {
        let rule = self.find(kind).ok_or(Error::AttributeTypeInvalid)?;
        if rule.has(SECRET_MATERIAL) {
            return Ok(Cow::Owned(material::reveal(object, kind)?.unwrap_or_else(|| rule.default_value())));
        }
        if object.withdrawn & rule.bit != 0 {
            return Ok(Cow::Borrowed(&Value::Bool(false)));
        }
        let default_value = || match kind {
            CKA_CHECK_VALUE => check_value::default_check_value(object),
            CKA_UNIQUE_ID => Value::Bytes(object.unique_id().into_owned()),
            _ => rule.default_value(),
        };
        Ok(object.get(kind).map_or_else(|| Cow::Owned(default_value()), Cow::Borrowed))
    }
}

/// Returns the attributes that objects of this class and key type have. The result is empty if the combination is not
/// supported.
#[cfg(test)]
pub(crate) fn valid_attributes(class: u64, key_type: Option<u64>) -> impl Iterator<Item = AttributeType> {
    AttributeRules::new(class, key_type).into_iter().flat_map(|rules| rules.iter()).map(|rule| rule.kind)
}

/// Returns whether the token can store objects of this class and key type.
pub fn is_supported_type(class: u64, key_type: Option<u64>) -> bool {
    AttributeRules::new(class, key_type).is_ok()
}

pub fn describe_unsupported_type(class: u64, key_type: Option<u64>) -> String {
    let what = match (class, key_type) {
        (CKO_DOMAIN_PARAMETERS, _) => "domain parameters",
        (_, Some(CKK_DSA)) => "DSA keys",
        (_, Some(CKK_DES | CKK_DES2)) => "single DES and two-key triple DES keys",
        (_, Some(CKK_MD5_HMAC)) => "HMAC-MD5 keys",
        (_, Some(CKK_GOSTR3410 | CKK_GOSTR3411 | CKK_GOST28147)) => "GOST keys",
        _ => return "unsupported object type: check CKA_CLASS and CKA_KEY_TYPE".into(),
    };
    format!("unsupported object type: {what} are not supported")
}

/// Reads one attribute with the semantics of C_GetAttributeValue. An attribute that was never set reads as its default,
/// or as empty. Fails with `AttributeSensitive` for protected key material, and with `AttributeTypeInvalid` if the
/// object's class has no such attribute.
pub fn read(object: &Object, kind: AttributeType) -> Result<Value> {
    AttributeRules::of(object)?.read_borrowed(object, kind).map(Cow::into_owned)
}

/// Fails like [`read`], without copying or computing the value.
pub fn check_readable(object: &Object, kind: AttributeType) -> Result<()> {
    let rule = AttributeRules::of(object)?.find(kind).ok_or(Error::AttributeTypeInvalid)?;
    if rule.has(SECRET_MATERIAL) { material::check_revealable(object) } else { Ok(()) }
}

/// Returns whether a key type is that of a MAC or derivation secret, with which no mechanism encrypts or wraps.
pub fn is_without_cipher(key_type: u64) -> bool {
    matches!(key_type, CKK_GENERIC_SECRET | CKK_HKDF) || HMAC_KEY_TYPES.contains(&key_type)
}

/// Returns whether an attribute of this object is secret key material, whether or not the key is currently sensitive or
/// non-extractable.
pub fn is_key_material(object: &Object, kind: AttributeType) -> bool {
    AttributeRules::of(object)
        .is_ok_and(|rules| rules.find(kind).is_some_and(|rule| rule.has(SECRET_MATERIAL)))
}
