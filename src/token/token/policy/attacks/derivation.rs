//! The rules for keys that are derived. None of them applies to a base key that can be read anyway.

use super::{DATA_USES, KEY_USES, Rule, holds, is_betrayed, leaves, strict, unless};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_model::config::Allowed;
use strongroom_model::mechanism::{self, Key, Mechanism, Shape, tls12};
use strongroom_model::object::{Template, Value};

/// The template of a key to derive. If the value of the secret base key is hidden, so is that of the new one. If the
/// base key never leaves, or only under trusted keys, the new one leaves only under trusted keys. A key that two
/// parties agree on is new, and is under none of these rules.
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

/// The template of a key that is a step on the way to others: the result of HKDF's first half, or the digest that HMAC
/// takes in place of a long key. It may only derive. Any other use would reveal what its base key derives in one call.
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

/// In bytes. A shorter key than this (112 bits) can be guessed, and CKA_CHECK_VALUE confirms the guess.
const SHORTEST: usize = 14;

/// Whether a key of this length, in bytes, may be derived from `source`. It must be a multiple of `unit`; `None` is as
/// long as the mechanism yields.
///
/// A short output is the beginning of a long one, so short keys would reveal a long one byte by byte. Two keys whose
/// lengths differ by one byte would do so, too: a program derives once more from the longer one, and compares that with
/// what the shorter one and a guessed byte give.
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

/// Whether this key's cipher or HMAC may derive keys: not if other uses of the key reveal the result.
pub fn may_key(allowed: Allowed, key: &Key, mechanism: &Mechanism) -> Result<()> {
    // TLS derives with other labels than its MACs have, so these MACs reveal nothing.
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

/// Whether a data object, which is no secret, may be derived from this key.
pub fn may_derive_data(allowed: Allowed, source: &Key) -> Result<()> {
    if !source.object().is_hidden() {
        return Ok(());
    }
    let what = "what is derived from a hidden key is not shown";
    unless(allowed, Rule::NoData, Error::KeyFunctionNotPermitted, what)
}

/// Whether a piece of this key may become a key, by a mechanism that is on even without the switch.
pub fn may_be_cut(allowed: Allowed, key: &Key, mechanism: &Mechanism) -> Result<()> {
    if !key.object().is_hidden() {
        return Ok(());
    }
    let what =
        format_args!("{} without a seed copies the beginning of a hidden key", mechanism.name).to_string();
    unless(allowed, Rule::NoCopyByCut, Error::KeyFunctionNotPermitted, what)
}
