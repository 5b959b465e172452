//! Builds a complete object from a caller's template, applying the attribute rules in `rules`.
//!
//! An [`ObjectBuilder`] is a validated template with its defaults, but no key material yet. [`ObjectBuilder::complete`]
//! adds the material, which comes from the mechanism or from validating an imported key.

mod recent;
#[cfg(test)]
mod tests;

use super::attribute::{
    CKA_STRONGROOM_AUDIT_USE, CKA_STRONGROOM_RETIRED, CKA_STRONGROOM_SERIES, CKA_STRONGROOM_SUSPENDED,
    CKA_STRONGROOM_VERSION,
};
use super::rules::{self, Default, Rule, Rules};
use super::{
    AttributeType, Object, Template, Value, attribute, certificate, check_value, trust, validity, version,
};
use cryptoki_sys::*;
use recent::{Made, Wanted};
use strongroom_base::error::{Error, Result};
use strongroom_crypto::{Hash, pkcs8};

/// How an object is created. This determines CKA_LOCAL, CKA_ALWAYS_SENSITIVE and CKA_NEVER_EXTRACTABLE, and which
/// attributes the template must and must not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    Created,
    Generated,
    Unwrapped,
    /// Derived from a base key. The fields are that key's CKA_ALWAYS_SENSITIVE and CKA_NEVER_EXTRACTABLE.
    Derived {
        always_sensitive: bool,
        never_extractable: bool,
    },
}

/// The role of the caller that creates or changes an object. Only officers may set some attributes (CKA_TRUSTED).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Asker {
    Public,
    User,
    Officer,
}

/// A checked template without key material.
#[derive(Debug)]
pub struct Draft {
    object: Object,
    origin: Origin,
}

/// Returns a function that adds the attribute's name to an error, for the log and the call trace.
fn about(kind: AttributeType) -> impl Fn(Error) -> Error {
    move |error| error.because(format_args!("{} in the template", named(kind)))
}

/// The class or key type of a new object. The mechanism and the template may both name one, but must agree.
fn agree(made: Option<u64>, template: &Template, kind: AttributeType) -> Result<Option<u64>> {
    let said = match template.iter().find(|(found, _)| *found == kind) {
        Some((_, Value::Ulong(number))) => Some(*number),
        Some(_) => return Err(about(kind)(Error::AttributeValueInvalid)),
        None => None,
    };
    match (made, said) {
        (Some(made), Some(said)) if made != said => Err(about(kind)(Error::TemplateInconsistent)),
        (made, said) => Ok(made.or(said)),
    }
}

fn may_give(rule: &Rule, value: &Value, origin: Origin, asker: Asker) -> Result<()> {
    if rule.has(rules::COMPUTED) {
        return Err(Error::AttributeReadOnly);
    }
    if rule.has(rules::MADE) && origin != Origin::Created {
        return Err(Error::TemplateInconsistent);
    }
    if rule.has(rules::OFFICER) && *value == Value::Bool(true) && asker != Asker::Officer {
        return Err(Error::AttributeReadOnly);
    }
    // The enumerated attributes of certificates (§4.6) have the values 0 to 3. Classes and key types are checked
    // through their rows.
    let enumerated = matches!(rule.kind, CKA_CERTIFICATE_CATEGORY | CKA_JAVA_MIDP_SECURITY_DOMAIN);
    if enumerated && matches!(value, Value::Ulong(4..)) {
        return Err(Error::AttributeValueInvalid);
    }
    Ok(())
}

/// The initial attribute capacity. Most secret keys have no more non-boolean attributes than this, and allocation is
/// slower from 256 bytes on.
const USUAL: usize = 6;

/// Sets the default of each omitted attribute. Returns `TemplateIncomplete` if a required one is missing.
fn fill(object: &mut Object, rows: Rules, origin: Origin) -> Result<()> {
    let needs = match origin {
        Origin::Created => rules::CREATE,
        Origin::Generated => rules::GENERATE,
        Origin::Unwrapped | Origin::Derived { .. } => 0,
    };
    object.add_flags(rows.fixed_flags());
    for rule in rows.other_defaults() {
        let needed = rule.has(needs) && !(origin == Origin::Generated && rule.has(rules::MADE));
        if rule.default == Default::Absent && !needed || object.has(rule) {
            continue;
        }
        let value = match rule.default {
            _ if needed => {
                let missing = format_args!("the template lacks {}", named(rule.kind)).to_string();
                return Err(Error::TemplateIncomplete.because(missing));
            }
            Default::Flag(flag) => Value::Bool(flag),
            Default::Number(number) => Value::Ulong(number),
            Default::Follows(other) => Value::Bool(object.flag(other)),
            Default::Unless(others) => Value::Bool(!others.iter().any(|other| object.flag(*other))),
            Default::Absent => continue,
        };
        object.set(rule.kind, value);
    }
    Ok(())
}

/// Defaults CKA_PRIVATE to false for a session key when nobody is logged in, since it could not be private. The
/// standard leaves this default to the token, and OpenSSL's provider imports keys this way to derive from them.
/// Generated keys still need a login, because the program may simply have forgotten to log in.
fn public_unless_said(object: &mut Object, origin: Origin, asker: Asker) {
    let said = object.get(CKA_PRIVATE).is_some() || object.flag(CKA_ALWAYS_AUTHENTICATE);
    if asker == Asker::Public && origin != Origin::Generated && !object.is_token() && !said {
        object.set(CKA_PRIVATE, Value::Bool(false));
    }
}

/// Makes a secret session key that is imported for derivation readable, unless the template protects it. The program
/// knows the value anyway, and could not read keys derived from an unreadable key.
fn open_unless_protected(object: &mut Object) {
    let protects = [(CKA_SENSITIVE, true), (CKA_EXTRACTABLE, false), (CKA_WRAP_WITH_TRUSTED, true)]
        .iter()
        .any(|(kind, protecting)| object.get(*kind) == Some(&Value::Bool(*protecting)));
    if object.flag(CKA_DERIVE) && !object.is_token() && !protects {
        object.set(CKA_SENSITIVE, Value::Bool(false));
        object.set(CKA_EXTRACTABLE, Value::Bool(true));
    }
}

/// Gives a public or private token key a default CKA_ID: the SHA-1 of the public key, as for certificates. Many
/// programs find a certificate's key by that alone.
fn name_pair(object: &mut Object) {
    let is_half = matches!(object.class(), CKO_PUBLIC_KEY | CKO_PRIVATE_KEY) && object.is_token();
    if is_half
        && object.bytes(CKA_ID).is_empty()
        && let Some(bits) = pkcs8::public_bits(object.bytes(CKA_PUBLIC_KEY_INFO))
    {
        object.set(CKA_ID, Value::Bytes(Hash::Sha1.digest(bits)));
    }
}

impl Draft {
    /// Validates a template with [`ObjectBuilder::validate`], or reuses the cached result for a recent identical one.
    pub fn new(
        origin: Origin,
        class: Option<u64>,
        key_type: Option<u64>,
        template: Template,
        asker: Asker,
    ) -> Result<Draft> {
        let made = (origin, class, key_type, asker);
        if !recent::is_plain(&template) {
            return Draft::checked(made, template);
        }
        let wanted = match recent::again(Wanted { made, template }) {
            Ok(draft) => return Ok(draft),
            Err(wanted) => wanted,
        };
        let draft = Draft::checked(made, wanted.template.clone())?;
        recent::keep(wanted, &draft);
        Ok(draft)
    }

    /// `class` and `key_type` are what the mechanism makes. The template may repeat them but not contradict them
    /// (`TemplateInconsistent`). For `Created` both are `None`, and the template names them. Errors:
    /// `TemplateIncomplete`, `TemplateInconsistent`, `AttributeReadOnly`, `AttributeTypeInvalid`,
    /// `AttributeValueInvalid`.
    fn checked((origin, class, key_type, asker): Made, template: Template) -> Result<Draft> {
        let class = agree(class, &template, CKA_CLASS)?
            .ok_or_else(|| Error::TemplateIncomplete.because("the template lacks CKA_CLASS"))?;
        let key_type = agree(key_type, &template, CKA_KEY_TYPE)?;
        if matches!(class, CKO_PROFILE | CKO_VALIDATION) {
            return Err(Error::AttributeValueInvalid);
        }
        let rows = Rules::new(class, key_type).map_err(|error| match error {
            Error::TemplateIncomplete => error.because("the template lacks CKA_KEY_TYPE"),
            other => other.because("unsupported object type: check CKA_CLASS and CKA_KEY_TYPE"),
        })?;
        let mut object = Object::with_room(USUAL);
        object.set(CKA_CLASS, Value::Ulong(class));
        if let Some(key_type) = key_type {
            object.set(CKA_KEY_TYPE, Value::Ulong(key_type));
        }
        for (position, (kind, value)) in template.iter().enumerate() {
            let rule = rows.find(*kind).ok_or_else(|| about(*kind)(Error::AttributeTypeInvalid))?;
            if template[..position].iter().any(|(earlier, _)| earlier == kind) {
                return Err(about(*kind)(Error::TemplateInconsistent));
            }
            may_give(rule, value, origin, asker).map_err(about(*kind))?;
        }
        template.into_iter().for_each(|(kind, value)| object.set(kind, value));
        if matches!(class, CKO_SECRET_KEY | CKO_PRIVATE_KEY) {
            public_unless_said(&mut object, origin, asker);
        }
        if class == CKO_SECRET_KEY && origin == Origin::Created {
            open_unless_protected(&mut object);
        }
        if class == CKO_TRUST {
            trust::fill(&mut object, asker);
        }
        fill(&mut object, rows, origin)?;
        let mut draft = Draft { object, origin };
        draft.set_derived(class)?;
        if class == CKO_TRUST {
            trust::check(&draft.object, asker)?;
        }
        Ok(draft)
    }

    /// Sets the computed attributes: those parsed from a certificate, and the flags that the token maintains. The
    /// values of certificates and data objects are converted to non-secret bytes.
    fn set_derived(&mut self, class: u64) -> Result<()> {
        let object = &mut self.object;
        if (class == CKO_CERTIFICATE || class == CKO_DATA)
            && let Some(Value::Secret(value)) = object.get(CKA_VALUE)
        {
            let plain = value.to_vec();
            object.set(CKA_VALUE, Value::Bytes(plain));
        }
        if class == CKO_CERTIFICATE {
            certificate::fill(object)?;
        }
        if !matches!(class, CKO_PUBLIC_KEY | CKO_PRIVATE_KEY | CKO_SECRET_KEY) {
            return Ok(());
        }
        validity::check(object)?;
        // CKA_ALWAYS_AUTHENTICATE requires the user's PIN at each use, but a public object has no such user.
        if object.flag(CKA_ALWAYS_AUTHENTICATE) && !object.is_private() {
            return Err(Error::TemplateInconsistent);
        }
        object.set(CKA_LOCAL, Value::Bool(self.origin == Origin::Generated));
        if class != CKO_PUBLIC_KEY {
            let (always, never) = match self.origin {
                Origin::Generated => (true, true),
                Origin::Derived { always_sensitive, never_extractable } => {
                    (always_sensitive, never_extractable)
                }
                _ => (false, false),
            };
            let (sensitive, extractable) = (object.flag(CKA_SENSITIVE), object.flag(CKA_EXTRACTABLE));
            object.set(CKA_ALWAYS_SENSITIVE, Value::Bool(always && sensitive));
            object.set(CKA_NEVER_EXTRACTABLE, Value::Bool(never && !extractable));
        }
        Ok(())
    }

    /// The attributes so far, defaults included.
    pub fn attributes(&self) -> &Object {
        &self.object
    }

    /// Adds key material and what follows from it (CKA_MODULUS, CKA_VALUE, CKA_EC_POINT,
    /// CKA_KEY_GEN_MECHANISM, …). `AttributeValueInvalid` if a value from the caller contradicts it. Only the
    /// material of an imported key may differ, because it is put in normal form.
    pub fn complete(mut self, material: impl IntoIterator<Item = (AttributeType, Value)>) -> Result<Object> {
        for (kind, value) in material {
            let given = self.object.get(kind);
            let empty = given.and_then(Value::bytes).is_some_and(<[u8]>::is_empty);
            let bound = self.origin != Origin::Created
                || matches!(kind, CKA_VALUE_LEN | CKA_VALUE_BITS | CKA_MODULUS_BITS);
            if bound && !empty && given.is_some_and(|given| !given.same(&value)) {
                return Err(about(kind)(Error::AttributeValueInvalid));
            }
            self.object.set(kind, value);
        }
        check_value::complete(&mut self.object).map_err(about(CKA_CHECK_VALUE))?;
        name_pair(&mut self.object);
        Ok(self.object)
    }
}

/// Whether the caller cannot modify an object: CKA_MODIFIABLE is false, or it is a trusted certificate and the caller
/// is not an officer (§4.6.2).
fn fixed(object: &Object, asker: Asker) -> bool {
    let trusted = object.class() == CKO_CERTIFICATE && object.flag(CKA_TRUSTED);
    !object.flag(CKA_MODIFIABLE) || trusted && asker != Asker::Officer
}

/// Checks whether one attribute may change to a new value. `how`: [`rules::CHANGE`] or [`rules::COPY`].
fn may_change(object: &Object, rule: &Rule, how: u32, to: &Value, asker: Asker) -> Result<()> {
    // Refused before any comparison, so that nobody can find out a hidden value by guessing.
    if rule.has(rules::HIDDEN) {
        return Err(Error::AttributeReadOnly);
    }
    let from = Rules::of(object)?.look(object, rule.kind)?;
    if from.same(to) {
        return Ok(());
    }
    let officer = asker == Asker::Officer;
    let one_way = rule.has(rules::STAYS_TRUE) && *to == Value::Bool(true)
        || rule.has(rules::STAYS_FALSE) && *to == Value::Bool(false);
    let back = rule.has(rules::STAYS_TRUE | rules::STAYS_FALSE) && !one_way;
    let erased = rule.has(rules::ERASE) && to.bytes().is_some_and(<[u8]>::is_empty);
    // An officer's trust covers only the usages that the key had at the time. A retired key can gain no usages at all.
    let new_use = rule.has(rules::USE) && *to == Value::Bool(true);
    let (trusted, retired) = (object.flag(CKA_TRUSTED), object.flag(CKA_STRONGROOM_RETIRED));
    // Copying must not bypass CKA_MODIFIABLE. A copy of an unmodifiable object may only be stored elsewhere or be more
    // strictly protected.
    let around = fixed(object, asker) && rule.has(rules::CHANGE | rules::ERASE) && !one_way;
    let officers = rule.has(rules::OFFICER) || new_use && trusted;
    let longer = rule.kind == CKA_END_DATE && !version::may_end(object, to);
    // A copy must not escape the auditing of the original.
    let unseen = rule.kind == CKA_STRONGROOM_AUDIT_USE && how == rules::COPY && *to == Value::Bool(false);
    let refused = back || around || new_use && retired || longer || unseen || !officer && officers;
    if refused || !(rule.has(how) || erased) { Err(Error::AttributeReadOnly) } else { Ok(()) }
}

fn changed(object: &Object, changes: Template, how: u32, asker: Asker) -> Result<Object> {
    let rows = Rules::of(object)?;
    let mut result = object.clone();
    for (position, (kind, value)) in changes.iter().enumerate() {
        let rule = rows.find(*kind).ok_or_else(|| about(*kind)(Error::AttributeTypeInvalid))?;
        if changes[..position].iter().any(|(earlier, _)| earlier == kind) {
            return Err(about(*kind)(Error::TemplateInconsistent));
        }
        may_change(object, rule, how, value, asker).map_err(about(*kind))?;
        // A modifiable attribute is never key material. CKA_VALUE of a data object arrives as a secret, and is stored
        // as plain bytes.
        result.set(
            *kind,
            match value {
                Value::Secret(bytes) => Value::Bytes(bytes.to_vec()),
                other => other.clone(),
            },
        );
    }
    let dates = changes.iter().any(|(kind, _)| matches!(*kind, CKA_START_DATE | CKA_END_DATE));
    if dates && object.key_type().is_some() {
        validity::check(&result)?;
    }
    if object.class() == CKO_TRUST {
        trust::check(&result, asker)?;
    }
    Ok(result)
}

/// The object after C_SetAttributeValue: all changes or none. `ActionProhibited` if it may not be modified (only an
/// officer may modify a trusted certificate). `AttributeReadOnly` for an attribute that never changes, or only in
/// the other direction.
pub fn modify(object: &Object, changes: Template, asker: Asker) -> Result<Object> {
    if fixed(object, asker) {
        return Err(Error::ActionProhibited);
    }
    changed(object, changes, rules::CHANGE, asker)
}

/// Returns the object that C_CopyObject creates. Returns `ActionProhibited` if CKA_COPYABLE is false, and for a
/// suspended key, because another user could resume the copy. A copy is not a version of the key. A copy of a retired
/// key can do no more than the original.
pub fn copy(object: &Object, changes: Template, asker: Asker) -> Result<Object> {
    if !object.flag(CKA_COPYABLE) || object.flag(CKA_STRONGROOM_SUSPENDED) {
        return Err(Error::ActionProhibited);
    }
    let mut copy = changed(object, changes, rules::COPY, asker)?;
    copy.take(CKA_STRONGROOM_SERIES);
    copy.take(CKA_STRONGROOM_VERSION);
    Ok(copy)
}

/// Joins the caller's template with one that a wrapping or unwrapping key imposes. `TemplateInconsistent` if they
/// contradict each other.
pub fn merge(mut given: Template, imposed: &Template) -> Result<Template> {
    for (kind, value) in imposed {
        match given.iter().find(|(found, _)| found == kind) {
            Some((_, said)) if said.same(value) => {}
            Some(_) => return Err(about(*kind)(Error::TemplateInconsistent)),
            None => given.push((*kind, value.clone())),
        }
    }
    Ok(given)
}

/// The attribute's name, or its number if it has none: for logs.
pub fn named(kind: AttributeType) -> String {
    attribute::name(kind).map_or_else(|| format!("{kind:#x}"), str::to_owned)
}
