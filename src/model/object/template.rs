//! Builds a complete object from a caller's template, applying the attribute rules in `rules`.
//!
//! An [`ObjectBuilder`] is a validated template with its defaults, but no key material yet. [`ObjectBuilder::complete`]
//! adds the material, which comes from the mechanism or from validating an imported key.

mod cache;
#[cfg(test)]
mod tests;

use super::attribute::{
    CKA_STRONGROOM_AUDIT_USE, CKA_STRONGROOM_RETIRED, CKA_STRONGROOM_SERIES, CKA_STRONGROOM_SUSPENDED,
    CKA_STRONGROOM_VERSION,
};
use super::rules::{self, AttributeRule, AttributeRules, Default};
use super::{
    AttributeEntry, AttributeType, Object, Template, Value, attribute, certificate, check_value, closed,
    transport, trust, validity, version,
};
use crate::config::is_drop_in;
use cache::{CacheKey, CreationContext};
use cryptoki_sys::*;
use strongroom_base::error::{Code, Error, Result};
use strongroom_crypto::{Curve, Hash, Secret, pkcs8};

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
pub enum CallerRole {
    Public,
    User,
    Officer,
}

/// A validated template with its defaults filled in. Adding the key material completes the object.
#[derive(Debug)]
pub struct ObjectBuilder {
    object: Object,
    origin: Origin,
}

/// Returns a function that adds the attribute's name to an error, for the log and the call trace.
fn attribute_error_mapper(kind: AttributeType) -> impl Fn(Error) -> Error {
    move |error| error.because(format_args!("{} in the template", attribute_label(kind)))
}

/// The class or key type of a new object. The mechanism and the template may both name one, but must agree.
fn resolve_class_or_type(
    from_mechanism: Option<u64>,
    template: &Template,
    kind: AttributeType,
) -> Result<Option<u64>> {
    let from_template = match template.iter().find(|(found, _)| *found == kind) {
        Some((_, Value::Ulong(number))) => Some(*number),
        Some(_) => return Err(attribute_error_mapper(kind)(Error::AttributeValueInvalid)),
        None => None,
    };
    match (from_mechanism, from_template) {
        (Some(from_mechanism), Some(from_template)) if from_mechanism != from_template => {
            Err(attribute_error_mapper(kind)(Error::TemplateInconsistent))
        }
        (from_mechanism, from_template) => Ok(from_mechanism.or(from_template)),
    }
}

fn check_attribute_allowed_in_template(
    rule: &AttributeRule,
    value: &Value,
    origin: Origin,
    caller: CallerRole,
) -> Result<()> {
    if rule.has(rules::COMPUTED_BY_TOKEN) {
        return Err(Error::AttributeReadOnly);
    }
    if rule.has(rules::SET_BY_MECHANISM) && origin != Origin::Created {
        return Err(Error::TemplateInconsistent);
    }
    if rule.has(rules::OFFICER_ONLY) && *value == Value::Bool(true) && caller != CallerRole::Officer {
        return Err(Error::AttributeReadOnly);
    }
    // CKA_CERTIFICATE_CATEGORY and CKA_JAVA_MIDP_SECURITY_DOMAIN allow only the values 0 to 3 (PKCS#11 3.2 §4.6).
    // CKA_CLASS and CKA_KEY_TYPE were already checked when the rule table was selected.
    let enumerated = matches!(rule.kind, CKA_CERTIFICATE_CATEGORY | CKA_JAVA_MIDP_SECURITY_DOMAIN);
    if enumerated && matches!(value, Value::Ulong(4..)) {
        return Err(Error::AttributeValueInvalid);
    }
    Ok(())
}

/// The initial attribute capacity. Most secret keys have no more non-boolean attributes than this, and allocation is
/// slower from 256 bytes on.
const INITIAL_ATTRIBUTE_CAPACITY: usize = 6;

/// Sets the default of each omitted attribute. Returns `TemplateIncomplete` if a required one is missing.
fn fill_defaults(object: &mut Object, rows: AttributeRules, origin: Origin) -> Result<()> {
    let needs = match origin {
        Origin::Created => rules::REQUIRED_ON_CREATE,
        Origin::Generated => rules::REQUIRED_ON_GENERATE,
        Origin::Unwrapped | Origin::Derived { .. } => 0,
    };
    object.add_missing_flags(rows.boolean_default_masks());
    for rule in rows.rules_evaluated_per_object() {
        let needed = rule.has(needs) && !(origin == Origin::Generated && rule.has(rules::SET_BY_MECHANISM));
        if rule.default == Default::Absent && !needed || object.has_attribute(rule) {
            continue;
        }
        let value = match rule.default {
            _ if needed => {
                let missing = format_args!("the template lacks {}", attribute_label(rule.kind)).to_string();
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

/// Defaults CKA_PRIVATE to false for a session key that is created while nobody is logged in, because private objects
/// need a login. PKCS#11 leaves this default to the token, and OpenSSL's provider relies on it to import base keys for
/// derivation.
///
/// Generated keys stay private by default, so a program that forgot to log in gets an error.
fn default_private_to_false_without_login(object: &mut Object, origin: Origin, caller: CallerRole) {
    let is_specified = object.get(CKA_PRIVATE).is_some() || object.flag(CKA_ALWAYS_AUTHENTICATE);
    if caller == CallerRole::Public && origin != Origin::Generated && !object.is_token() && !is_specified {
        object.set(CKA_PRIVATE, Value::Bool(false));
    }
}

/// Makes an imported secret session key with CKA_DERIVE readable (non-sensitive and extractable), unless its template
/// asks for protection. The program already knows the key's value, and keys derived from an unreadable key would be
/// unreadable too.
fn make_imported_derivation_key_readable(object: &mut Object) {
    let protects = [(CKA_SENSITIVE, true), (CKA_EXTRACTABLE, false), (CKA_WRAP_WITH_TRUSTED, true)]
        .iter()
        .any(|(kind, protecting)| object.get(*kind) == Some(&Value::Bool(*protecting)));
    if object.flag(CKA_DERIVE) && !object.is_token() && !protects {
        object.set(CKA_SENSITIVE, Value::Bool(false));
        object.set(CKA_EXTRACTABLE, Value::Bool(true));
    }
}

/// Sets a default CKA_ID on a public or private token key: the SHA-1 hash of the public key, as in certificates. Many
/// programs use only CKA_ID to find the key that belongs to a certificate. Those for SoftHSM2 expect it to stay empty.
fn set_default_key_id(object: &mut Object) {
    let is_asymmetric_token_key =
        matches!(object.class(), CKO_PUBLIC_KEY | CKO_PRIVATE_KEY) && object.is_token();
    if is_asymmetric_token_key
        && object.bytes(CKA_ID).is_empty()
        && !is_drop_in()
        && let Some(bits) = pkcs8::public_bits(object.bytes(CKA_PUBLIC_KEY_INFO))
    {
        object.set(CKA_ID, Value::Bytes(Hash::Sha1.digest(bits)));
    }
}

impl ObjectBuilder {
    /// Validates a template with [`ObjectBuilder::validate`], or reuses the cached result for a recent identical one.
    pub fn new(
        origin: Origin,
        class: Option<u64>,
        key_type: Option<u64>,
        template: Template,
        caller: CallerRole,
    ) -> Result<ObjectBuilder> {
        let creation_context = (origin, class, key_type, caller);
        if !cache::is_cacheable(&template) {
            return ObjectBuilder::validate(creation_context, template);
        }
        let wanted = match cache::lookup(CacheKey { context: creation_context, template }) {
            Ok(builder) => return Ok(builder),
            Err(wanted) => wanted,
        };
        let builder = ObjectBuilder::validate(creation_context, wanted.template.clone())?;
        cache::insert(wanted, &builder);
        Ok(builder)
    }

    /// Validates a template and fills in its defaults. `class` and `key_type` are those that the mechanism produces.
    /// The template may repeat them but not contradict them (`TemplateInconsistent`). For `Origin::Created` both are
    /// `None`, and the template specifies them. Errors: `TemplateIncomplete`, `TemplateInconsistent`,
    /// `AttributeReadOnly`, `AttributeTypeInvalid`, `AttributeValueInvalid`.
    fn validate(
        (origin, class, key_type, caller): CreationContext,
        mut template: Template,
    ) -> Result<ObjectBuilder> {
        attribute::check_values(&mut template)?;
        let class = resolve_class_or_type(class, &template, CKA_CLASS)?
            .ok_or_else(|| Error::TemplateIncomplete.because("the template lacks CKA_CLASS"))?;
        let key_type = resolve_class_or_type(key_type, &template, CKA_KEY_TYPE)?;
        if matches!(class, CKO_PROFILE | CKO_VALIDATION) {
            return Err(Error::AttributeValueInvalid);
        }
        let rows = AttributeRules::new(class, key_type).map_err(|error| match error.code() {
            Code::TemplateIncomplete => error.because("the template lacks CKA_KEY_TYPE"),
            _ => error.because(rules::describe_unsupported_type(class, key_type)),
        })?;
        let mut object = Object::with_capacity(INITIAL_ATTRIBUTE_CAPACITY);
        object.set(CKA_CLASS, Value::Ulong(class));
        if let Some(key_type) = key_type {
            object.set(CKA_KEY_TYPE, Value::Ulong(key_type));
        }
        for (position, (kind, value)) in template.iter().enumerate() {
            let rule =
                rows.find(*kind).ok_or_else(|| attribute_error_mapper(*kind)(Error::AttributeTypeInvalid))?;
            if template[..position].iter().any(|(earlier, _)| earlier == kind) {
                return Err(attribute_error_mapper(*kind)(Error::TemplateInconsistent));
            }
            check_attribute_allowed_in_template(rule, value, origin, caller)
                .map_err(attribute_error_mapper(*kind))?;
        }
        template.into_iter().for_each(|(kind, value)| object.set(kind, value));
        if matches!(class, CKO_SECRET_KEY | CKO_PRIVATE_KEY) {
            closed::mark_if_requested(&mut object)?;
            default_private_to_false_without_login(&mut object, origin, caller);
        }
        if class == CKO_SECRET_KEY && origin == Origin::Created {
            make_imported_derivation_key_readable(&mut object);
        }
        if class == CKO_TRUST {
            trust::apply_trust_defaults(&mut object, caller);
        }
        fill_defaults(&mut object, rows, origin)?;
        let mut builder = ObjectBuilder { object, origin };
        builder.set_computed_attributes(class)?;
        if class == CKO_TRUST {
            trust::validate_trust_object(&builder.object, caller)?;
        }
        Ok(builder)
    }

    /// Sets the computed attributes: those parsed from a certificate, and the flags that the token maintains. The
    /// values of certificates and data objects are converted to non-secret bytes.
    fn set_computed_attributes(&mut self, class: u64) -> Result<()> {
        let object = &mut self.object;
        if (class == CKO_CERTIFICATE || class == CKO_DATA)
            && let Some(Value::Secret(value)) = object.get(CKA_VALUE)
        {
            let plain = value.to_vec();
            object.set(CKA_VALUE, Value::Bytes(plain));
        }
        if class == CKO_CERTIFICATE {
            certificate::fill_attributes(object)?;
        }
        if !matches!(class, CKO_PUBLIC_KEY | CKO_PRIVATE_KEY | CKO_SECRET_KEY) {
            return Ok(());
        }
        validity::validate_dates(object)?;
        // The other hosts of a cluster may have a release that cannot use such a key.
        if object.key_type() == Some(CKK_EC)
            && !is_drop_in()
            && Curve::from_explicit_params(object.bytes(CKA_EC_PARAMS)).is_some()
        {
            return Err(Error::DomainParamsInvalid
                .because("CKA_EC_PARAMS has to name its curve; explicit parameters are not supported"));
        }
        // CKA_ALWAYS_AUTHENTICATE asks for the user's PIN at each use, so it is valid only for private objects, which
        // need a login.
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

    /// Adds the key material and the attributes computed from it (CKA_MODULUS, CKA_VALUE, CKA_EC_POINT,
    /// CKA_KEY_GEN_MECHANISM, …), and returns the finished object. Returns `AttributeValueInvalid` if the caller's
    /// template contradicts one of these values. For an imported key the material may differ from the template, because
    /// importing normalises its encoding.
    pub fn complete(mut self, material: impl IntoIterator<Item = (AttributeType, Value)>) -> Result<Object> {
        for (kind, value) in material {
            let supplied = self.object.get(kind);
            let empty = supplied.and_then(Value::bytes).is_some_and(<[u8]>::is_empty);
            let must_match = self.origin != Origin::Created
                || matches!(kind, CKA_VALUE_LEN | CKA_VALUE_BITS | CKA_MODULUS_BITS);
            if must_match && !empty && supplied.is_some_and(|supplied| !supplied.has_same_value(&value)) {
                return Err(attribute_error_mapper(kind)(Error::AttributeValueInvalid));
            }
            self.object.set(kind, value);
        }
        self.object.enclose_material();
        check_value::validate_or_compute_check_value(&mut self.object)
            .map_err(attribute_error_mapper(CKA_CHECK_VALUE))?;
        set_default_key_id(&mut self.object);
        Ok(self.object)
    }

    /// A faster [`ObjectBuilder::complete`] for an unwrapped or derived secret key, whose value the caller has validated.
    pub(crate) fn complete_secret_key(mut self, value: Secret) -> Result<Object> {
        let length = value.len() as u64;
        match self.object.number(CKA_VALUE_LEN) {
            None => self.object.set(CKA_VALUE_LEN, Value::Ulong(length)),
            Some(declared) if declared == length => {}
            Some(_) => return Err(attribute_error_mapper(CKA_VALUE_LEN)(Error::AttributeValueInvalid)),
        }
        self.object.set_secret_value(value);
        check_value::validate_or_compute_check_value(&mut self.object)
            .map_err(attribute_error_mapper(CKA_CHECK_VALUE))?;
        Ok(self.object)
    }
}

/// Returns whether the object is read-only for this caller. That is so if CKA_MODIFIABLE is false, or if the object is
/// a trusted certificate and the caller is not an officer (PKCS#11 3.2 §4.6.2).
fn is_read_only(object: &Object, caller: CallerRole) -> bool {
    let trusted = object.class() == CKO_CERTIFICATE && object.flag(CKA_TRUSTED);
    !object.flag(CKA_MODIFIABLE) || trusted && caller != CallerRole::Officer
}

/// Checks whether one attribute may be changed to the value `to`. `how` is [`rules::MODIFIABLE`] for
/// C_SetAttributeValue, or [`rules::MODIFIABLE_ON_COPY`] for C_CopyObject.
fn check_attribute_change(
    object: &Object,
    rule: &AttributeRule,
    how: u32,
    to: &Value,
    caller: CallerRole,
) -> Result<()> {
    // Reject changes to key material before comparing values. Otherwise the result would tell a caller whether a guess
    // of the secret value was right.
    if rule.has(rules::SECRET_MATERIAL) {
        return Err(Error::AttributeReadOnly);
    }
    let from = AttributeRules::of(object)?.read_borrowed(object, rule.kind)?;
    if from.has_same_value(to) {
        return Ok(());
    }
    let officer = caller == CallerRole::Officer;
    if officer && rule.kind == CKA_TRUSTED && *to == Value::Bool(false) {
        return Ok(());
    }
    let one_way = rule.has(rules::READ_ONLY_ONCE_TRUE) && *to == Value::Bool(true)
        || rule.has(rules::READ_ONLY_ONCE_FALSE) && *to == Value::Bool(false);
    let reverts_one_way_flag = rule.has(rules::READ_ONLY_ONCE_TRUE | rules::READ_ONLY_ONCE_FALSE) && !one_way;
    let erased = rule.has(rules::MAY_BE_SET_TO_EMPTY) && to.bytes().is_some_and(<[u8]>::is_empty);
    // An officer's CKA_TRUSTED covers only the usages that the key had at that time, so only an officer may add a usage
    // to a trusted key. Nobody may add a usage to a key that rotation has retired.
    let new_use = rule.has(rules::IS_KEY_USAGE) && *to == Value::Bool(true);
    let (trusted, retired) = (object.flag(CKA_TRUSTED), object.flag(CKA_STRONGROOM_RETIRED));
    // A closed key could not use a new usage, because its usages are bound under its encryption.
    let is_frozen = retired || object.is_closed();
    // Copying must not bypass CKA_MODIFIABLE. A copy of an unmodifiable object may differ only in CKA_TOKEN, or by
    // being more strictly protected.
    let bypasses_modifiable =
        is_read_only(object, caller) && rule.has(rules::MODIFIABLE | rules::MAY_BE_SET_TO_EMPTY) && !one_way;
    let needs_officer = rule.has(rules::OFFICER_ONLY) || new_use && trusted;
    let extends_end_date = rule.kind == CKA_END_DATE && !version::can_set_end_date(object, to);
    // Copying a key must not turn off the auditing of its use, and nothing turns off that of a transport key.
    let escapes_audit = rule.kind == CKA_STRONGROOM_AUDIT_USE
        && (how == rules::MODIFIABLE_ON_COPY || transport::is_marked(object))
        && *to == Value::Bool(false);
    let refused = reverts_one_way_flag
        || bypasses_modifiable
        || new_use && is_frozen
        || extends_end_date
        || escapes_audit
        || !officer && needs_officer;
    if refused || !(rule.has(how) || erased) { Err(Error::AttributeReadOnly) } else { Ok(()) }
}

fn apply_changes(object: &Object, mut changes: Template, how: u32, caller: CallerRole) -> Result<Object> {
    attribute::check_values(&mut changes)?;
    let rows = AttributeRules::of(object)?;
    let mut result = object.clone();
    for (position, (kind, value)) in changes.iter().enumerate() {
        let rule =
            rows.find(*kind).ok_or_else(|| attribute_error_mapper(*kind)(Error::AttributeTypeInvalid))?;
        if changes[..position].iter().any(|(earlier, _)| earlier == kind) {
            return Err(attribute_error_mapper(*kind)(Error::TemplateInconsistent));
        }
        check_attribute_change(object, rule, how, value, caller).map_err(attribute_error_mapper(*kind))?;
        // A read-only attribute was only repeated. Storing its default would make it count as set.
        if !rule.has(how | rules::MAY_BE_SET_TO_EMPTY) && *kind != CKA_TRUSTED {
            continue;
        }
        // Store secret values as plain bytes. This is safe because key material is never modifiable: the only such
        // value here is CKA_VALUE of a data object.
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
        validity::validate_dates(&result)?;
    }
    if object.class() == CKO_TRUST {
        trust::validate_trust_object(&result, caller)?;
    }
    Ok(result)
}

/// Returns the object as modified by C_SetAttributeValue, applying either all changes or none. Returns
/// `ActionProhibited` if the object may not be modified (only an officer may modify a trusted certificate). Returns
/// `AttributeReadOnly` for a read-only attribute, or for an attempt to revert a one-way attribute.
pub fn modify(object: &Object, changes: Template, caller: CallerRole) -> Result<Object> {
    // The owner must not be able to make an officer's trust permanent.
    let withdraws_trust = caller == CallerRole::Officer && changes == [(CKA_TRUSTED, Value::Bool(false))];
    if is_read_only(object, caller) && !withdraws_trust {
        return Err(Error::ActionProhibited);
    }
    apply_changes(object, changes, rules::MODIFIABLE, caller)
}

/// Returns the object that C_CopyObject creates. Returns `ActionProhibited` if CKA_COPYABLE is false, or if the key is
/// suspended (another user could otherwise resume the copy).
///
/// The copy is an independent key, not part of the original's rotation series. A copy of a retired key gains no usages.
pub fn copy(object: &Object, changes: Template, caller: CallerRole) -> Result<Object> {
    if !object.flag(CKA_COPYABLE) || object.flag(CKA_STRONGROOM_SUSPENDED) || object.is_closed() {
        return Err(Error::ActionProhibited);
    }
    let mut copy = apply_changes(object, changes, rules::MODIFIABLE_ON_COPY, caller)?;
    copy.take(CKA_STRONGROOM_SERIES);
    copy.take(CKA_STRONGROOM_VERSION);
    if copy.is_token() {
        copy.original = None;
    }
    Ok(copy)
}

/// Merges the caller's template with `imposed`, the template that a wrapping or unwrapping key enforces (such as
/// CKA_UNWRAP_TEMPLATE). Returns `TemplateInconsistent` if they contradict each other.
pub fn merge_templates(mut caller_template: Template, imposed: &[AttributeEntry]) -> Result<Template> {
    for (kind, value) in imposed {
        match caller_template.iter().find(|(found, _)| found == kind) {
            Some((_, existing)) if existing.has_same_value(value) => {}
            Some(_) => return Err(attribute_error_mapper(*kind)(Error::TemplateInconsistent)),
            None => caller_template.push((*kind, value.clone())),
        }
    }
    Ok(caller_template)
}

/// The attribute's name, or its number if it has none: for logs.
pub fn attribute_label(kind: AttributeType) -> String {
    attribute::name(kind).map_or_else(|| format!("{kind:#x}"), str::to_owned)
}
