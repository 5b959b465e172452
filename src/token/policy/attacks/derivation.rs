//! Key-protection rules for key derivation. None of them applies to a base key whose value is readable anyway.

use super::{
    DATA_USAGES, KEY_MANAGEMENT_USAGES, Rule, exposes_oracle, is_enforced, merge_required_attributes,
    reject_if_enforced, requests_extractable,
};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_model::config::AllowedSwitches;
use strongroom_model::flows::MIN_HIDDEN_LENGTH;
use strongroom_model::mechanism::{self, Key, Mechanism, ParamShape, tls12};
use strongroom_model::object::{Template, Value};

/// Adds the required protection to a derived key's template. If the base key is a sensitive or non-extractable secret
/// key, the new key is made sensitive. If the base key is non-extractable or has CKA_WRAP_WITH_TRUSTED, the new key can
/// be wrapped only under trusted keys. These rules do not apply to key agreement, which yields a new secret.
pub(crate) fn restrict_derived_key_template(
    allowed: AllowedSwitches,
    base: &Key,
    mut template: Template,
) -> Result<Template> {
    if base.class() != CKO_SECRET_KEY {
        return Ok(template);
    }
    if base.is_hidden() && is_enforced(allowed, Rule::DerivedHidden) {
        template = merge_required_attributes(template, &[(CKA_SENSITIVE, Value::Bool(true))])?;
    }
    let is_export_restricted = !base.flag(CKA_EXTRACTABLE) || base.flag(CKA_WRAP_WITH_TRUSTED);
    if is_export_restricted && requests_extractable(&template) && is_enforced(allowed, Rule::DerivedTrusted) {
        template = merge_required_attributes(template, &[(CKA_WRAP_WITH_TRUSTED, Value::Bool(true))])?;
    }
    Ok(template)
}

/// Restricts the template of an intermediate key: the output of HKDF-Extract, or the digest that HMAC substitutes for a
/// long key. Such a key may only be used for derivation. With any other usage, an attacker could use it to compute the
/// keys that are derived directly from the base key.
pub(crate) fn restrict_intermediate_key_template(
    allowed: AllowedSwitches,
    base: &Key,
    template: Template,
) -> Result<Template> {
    if !base.is_hidden() {
        return Ok(template);
    }
    let mut imposed = Vec::new();
    if is_enforced(allowed, Rule::StepOnlyDerives) {
        imposed.extend(
            DATA_USAGES.iter().chain(&KEY_MANAGEMENT_USAGES).map(|usage| (*usage, Value::Bool(false))),
        );
    }
    if requests_extractable(&template) && is_enforced(allowed, Rule::StepTrusted) {
        imposed.push((CKA_WRAP_WITH_TRUSTED, Value::Bool(true)));
    }
    merge_required_attributes(template, &imposed)
}

/// The minimum length of a derived key under the switch `short_derived_keys`, in bytes (112 bits). Without the switch,
/// `flows` demands more.
const MIN_DERIVED_KEY_LENGTH: usize = 14;

/// Checks that a key of `length` bytes may be derived from `source`. The length must be a multiple of `unit`; `None`
/// means the mechanism's full output.
///
/// A short derived key is a prefix of a longer one. If the new key can be data of another derivation (`keys_as_data`),
/// an attacker appends a guessed byte to it, and compares the result with that of a key which is one byte longer.
pub(crate) fn check_derived_length(
    allowed: AllowedSwitches,
    source: &Key,
    length: Option<usize>,
    unit: usize,
) -> Result<()> {
    let hidden = source.class() == CKO_SECRET_KEY && source.is_hidden();
    if !hidden || length.is_none_or(|length| length >= MIN_DERIVED_KEY_LENGTH && length.is_multiple_of(unit))
    {
        return Ok(());
    }
    let step = if unit > 1 { format!(", and in this case a multiple of {unit}") } else { String::new() };
    let reason = format!(
        "a key derived from a sensitive or non-extractable key must have at least {MIN_HIDDEN_LENGTH} bytes \
         ({MIN_DERIVED_KEY_LENGTH} with `short_derived_keys`){step}"
    );
    reject_if_enforced(allowed, Rule::LongDerived, Error::KeySizeRange, reason)
}

/// Checks that a key may be used as the cipher or HMAC key of a derivation. This is rejected if the key's other usages
/// would let the caller compute the derived value.
pub(crate) fn check_prf_key(allowed: AllowedSwitches, key: &Key, mechanism: &Mechanism) -> Result<()> {
    // TLS uses different labels for derivation and for MACs, so these MACs reveal nothing.
    let is_domain_separated =
        |row: &Mechanism| row.params == ParamShape::TlsMac && tls12::is_tls_derivation(mechanism);
    let is_oracle = |row: &Mechanism| row.cipher.is_some() || row.sign.is_some() && !is_domain_separated(row);
    let has_oracle_mechanism = || mechanism::all().any(|row| is_oracle(row) && key.allows_mechanism(row.id));
    if !key.is_hidden() || !exposes_oracle(key.object()) || !has_oracle_mechanism() {
        return Ok(());
    }
    let reason = format_args!(
        "{} can derive from a sensitive or non-extractable key only if that key has no other usage (or \
         CKA_ALLOWED_MECHANISMS rules out the others)",
        mechanism.name
    )
    .to_string();
    reject_if_enforced(allowed, Rule::RootOnlyDerives, Error::KeyFunctionNotPermitted, reason)
}

/// Checks that a data object, whose value is readable, may be derived from this key.
pub(crate) fn check_data_derivation(allowed: AllowedSwitches, source: &Key) -> Result<()> {
    if !source.is_hidden() {
        return Ok(());
    }
    let reason = "data derived from a sensitive or non-extractable key cannot be revealed";
    reject_if_enforced(allowed, Rule::NoData, Error::KeyFunctionNotPermitted, reason)
}

/// Checks that part of this key may be copied into a new key, for a mechanism that is enabled by default.
pub(crate) fn check_key_truncation(allowed: AllowedSwitches, key: &Key, mechanism: &Mechanism) -> Result<()> {
    if !key.is_hidden() {
        return Ok(());
    }
    let reason = format_args!(
        "{} without a seed would copy the first bytes of a sensitive or non-extractable key",
        mechanism.name
    )
    .to_string();
    reject_if_enforced(allowed, Rule::NoCopyByCut, Error::KeyFunctionNotPermitted, reason)
}
