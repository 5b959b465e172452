//! Key-protection rules for key derivation. None of them applies to a base key whose value is readable anyway.

use super::{DATA_USES, KEY_USES, Rule, holds, is_betrayed, leaves, strict, unless};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_model::config::Allowed;
use strongroom_model::mechanism::{self, Key, Mechanism, Shape, tls12};
use strongroom_model::object::{Template, Value};

/// Adds the required protection to a derived key's template. If the secret base key's value is hidden, the new key is
/// sensitive. If the base key is not extractable, or only under trusted keys, the new key can be wrapped only under
/// trusted keys. These rules do not apply to key agreement, which yields a new secret.
pub fn derived(allowed: Allowed, base: &Key, template: Template) -> Result<Template> {
    let from = base.object();
    if from.class() != CKO_SECRET_KEY {
        return Ok(template);
    }
    let mut imposed = Vec::new();
    if from.is_hidden() && holds(allowed, Rule::DerivedHidden) {
        imposed.push((CKA_SENSITIVE, Value::Bool(true)));
    }
    let is_kept = !from.flag(CKA_EXTRACTABLE) || from.flag(CKA_WRAP_WITH_TRUSTED);
    if leaves(&template) && is_kept && holds(allowed, Rule::DerivedTrusted) {
        imposed.push((CKA_WRAP_WITH_TRUSTED, Value::Bool(true)));
    }
    strict(template, &imposed)
}

/// Restricts the template of an intermediate key: the output of HKDF-Extract, or the digest that HMAC substitutes for a
/// long key. Such a key may only derive, because any other usage would reveal what its base key derives in a single
/// call.
pub fn step(allowed: Allowed, base: &Key, template: Template) -> Result<Template> {
    if !base.object().is_hidden() {
        return Ok(template);
    }
    let mut imposed = Vec::new();
    if holds(allowed, Rule::StepOnlyDerives) {
        imposed.extend(DATA_USES.iter().chain(&KEY_USES).map(|usage| (*usage, Value::Bool(false))));
    }
    if leaves(&template) && holds(allowed, Rule::StepTrusted) {
        imposed.push((CKA_WRAP_WITH_TRUSTED, Value::Bool(true)));
    }
    strict(template, &imposed)
}

/// Minimum length in bytes (112 bits). A shorter key can be brute-forced, with CKA_CHECK_VALUE confirming the guess.
const SHORTEST: usize = 14;

/// Checks that a key of `length` bytes may be derived from `source`. The length must be a multiple of `unit`; `None`
/// means the mechanism's full output.
///
/// A short output is a prefix of a long one, so short keys would reveal a long key byte by byte. So would two keys
/// whose lengths differ by one byte: the attacker derives again from the longer key, and compares the result with that
/// from the shorter key plus a guessed byte.
pub fn may_have_length(allowed: Allowed, source: &Key, length: Option<usize>, unit: usize) -> Result<()> {
    let hidden = source.class() == CKO_SECRET_KEY && source.object().is_hidden();
    if !hidden || length.is_none_or(|length| length >= SHORTEST && length.is_multiple_of(unit)) {
        return Ok(());
    }
    let what = format!(
        "what is derived from a hidden key has 112 bits at least, and here whole groups of {unit} bytes"
    );
    unless(allowed, Rule::LongDerived, Error::KeySizeRange, what)
}

/// Checks that this key may key the cipher or HMAC of a derivation. It may not if its other usages would reveal the
/// result.
pub fn may_key(allowed: Allowed, key: &Key, mechanism: &Mechanism) -> Result<()> {
    // TLS uses different labels for derivation and for MACs, so these MACs reveal nothing.
    let apart = |row: &Mechanism| row.params == Shape::TlsMac && tls12::derives(mechanism);
    let tells = |row: &Mechanism| row.cipher.is_some() || row.sign.is_some() && !apart(row);
    let told = || mechanism::all().any(|row| tells(row) && key.allows(row.id));
    if !key.object().is_hidden() || !is_betrayed(key.object()) || !told() {
        return Ok(());
    }
    let what = format_args!(
        "{} derives from a hidden key that does nothing else (or nothing that CKA_ALLOWED_MECHANISMS names)",
        mechanism.name
    )
    .to_string();
    unless(allowed, Rule::RootOnlyDerives, Error::KeyFunctionNotPermitted, what)
}

/// Checks that a data object, whose value is readable, may be derived from this key.
pub fn may_derive_data(allowed: Allowed, source: &Key) -> Result<()> {
    if !source.object().is_hidden() {
        return Ok(());
    }
    let what = "what is derived from a hidden key is not shown";
    unless(allowed, Rule::NoData, Error::KeyFunctionNotPermitted, what)
}

/// Checks that part of this key may be copied into a new key, for a mechanism that is enabled by default.
pub fn may_be_cut(allowed: Allowed, key: &Key, mechanism: &Mechanism) -> Result<()> {
    if !key.object().is_hidden() {
        return Ok(());
    }
    let what =
        format_args!("{} without a seed copies the beginning of a hidden key", mechanism.name).to_string();
    unless(allowed, Rule::NoCopyByCut, Error::KeyFunctionNotPermitted, what)
}
