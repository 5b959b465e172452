//! Key-protection rules that block known attacks on the PKCS#11 API, such as wrap-then-decrypt. There is one function
//! for each point at which rules apply. docs/specification/attacks.md lists the published attacks. The switches in
//! `[slot.allow]` relax the rules individually.
//!
//! These rules ignore who the caller is: the attacker is assumed to have a valid user's password. To add a rule, add a
//! row in `model/key_rule.rs`, a switch in `model/config/allow.rs` if it needs a new one, and a check in the
//! appropriate function.

mod derivation;
#[cfg(test)]
mod promise_page;
mod rule;
#[cfg(test)]
mod search;
mod sources;
mod wrapping;

pub(crate) use derivation::*;
pub use sources::*;
pub use wrapping::*;

use crate::policy::attacks::rule::Rule;
use cryptoki_sys::*;
use rule::is_enforced;
use strongroom_base::error::{Cause, Error, Result};
use strongroom_model::config::{AllowSwitch, AllowedSwitches};
use strongroom_model::mechanism::approval::{self, ApprovalFailure};
use strongroom_model::mechanism::{Key, Mechanism, rsa_weakness};
use strongroom_model::object::template::merge_templates;
use strongroom_model::object::{AttributeEntry, AttributeType, Object, Template, Value, rules};

/// The usage flags that let a key wrap or unwrap other keys.
const KEY_MANAGEMENT_USAGES: [AttributeType; 2] = [CKA_WRAP, CKA_UNWRAP];
/// The usage flags that let a key process data chosen by the caller. Signing is included, because AES-GMAC with a
/// caller-chosen nonce reveals the encryption of any block.
const DATA_USAGES: [AttributeType; 4] = [CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN, CKA_VERIFY];

/// Fails with an error whose message names the `[slot.allow]` configuration switch that would permit the call.
fn reject_with_switch_hint(switch: AllowSwitch, error: Error, reason: impl std::fmt::Display) -> Result<()> {
    Err(error.because(format_args!("{reason} ({})", switch.advice())))
}

/// Reports a violation of `rule`: fails if this token enforces it, and succeeds otherwise.
fn reject_if_enforced(
    allowed: AllowedSwitches,
    rule: Rule,
    error: Error,
    reason: impl std::fmt::Display,
) -> Result<()> {
    if is_enforced(allowed, rule) { reject_with_switch_hint(rule.switch(), error, reason) } else { Ok(()) }
}

/// The key attributes that the key-protection rules read. Implemented for a new `Object`, and for `Key`, whose lookups
/// are faster.
pub(crate) trait KeyAttributes {
    fn class(&self) -> u64;
    fn key_type(&self) -> Option<u64>;
    fn flag(&self, kind: AttributeType) -> bool;
}

macro_rules! attributes {
    ($($type:ty),+) => {
        $(impl KeyAttributes for $type {
            fn class(&self) -> u64 {
                self.class()
            }
            fn key_type(&self) -> Option<u64> {
                self.key_type()
            }
            fn flag(&self, kind: AttributeType) -> bool {
                self.flag(kind)
            }
        })+
    };
}

attributes!(Object, Key);

fn has_any_usage(object: &impl KeyAttributes, uses: &[AttributeType]) -> bool {
    uses.iter().any(|usage| object.flag(*usage))
}

/// Returns whether any mechanism encrypts or wraps with this key type. This is false for MAC and derivation secrets,
/// whatever their usage flags say (pkcs11-tool requests every usage for an ECDH result).
fn has_cipher_mechanisms(object: &impl KeyAttributes) -> bool {
    !object.key_type().is_some_and(rules::is_without_cipher)
}

/// Returns whether a secret key may both wrap or unwrap keys and process data (encrypt, decrypt, sign or verify). Such
/// keys are allowed, because Java and Vault request every usage at once. They can process data, but can only wrap keys
/// that are readable anyway.
///
/// Key pairs are exempt. Whatever a public key does can also be done outside the token, and it wraps sensitive keys
/// only if it is trusted. OpenSSL's provider and NSS request every usage for a private key.
fn has_mixed_usages(object: &impl KeyAttributes) -> bool {
    object.class() == CKO_SECRET_KEY
        && has_cipher_mechanisms(object)
        && has_any_usage(object, &KEY_MANAGEMENT_USAGES)
        && has_any_usage(object, &DATA_USAGES)
}

/// Returns whether the secrecy of other keys depends on this key. If such a key were exported and imported again with a
/// different usage, it could reveal the keys that it wrapped or derived.
fn protects_other_keys(object: &impl KeyAttributes) -> bool {
    has_cipher_mechanisms(object) && has_any_usage(object, &KEY_MANAGEMENT_USAGES)
        || object.class() == CKO_SECRET_KEY && object.flag(CKA_DERIVE)
}

/// Returns whether a secret key's usage flags let the caller compute the key's cipher or HMAC on chosen data (an
/// oracle). CKA_VERIFY alone is enough, because the caller can guess a one-byte MAC and have the token confirm it.
fn exposes_oracle(object: &impl KeyAttributes) -> bool {
    object.class() == CKO_SECRET_KEY
        && (has_any_usage(object, &[CKA_SIGN, CKA_VERIFY])
            || has_cipher_mechanisms(object)
                && (has_any_usage(object, &KEY_MANAGEMENT_USAGES) || has_any_usage(object, &DATA_USAGES)))
}

/// Returns whether a key was generated in the token and was never extractable, so that nobody can know its value. A
/// non-extractable key is unreadable whatever CKA_SENSITIVE says (pkcs11-tool sets it to false).
pub(crate) fn is_confined_to_token(object: &impl KeyAttributes) -> bool {
    object.flag(CKA_LOCAL) && object.flag(CKA_NEVER_EXTRACTABLE)
}

/// Checks the key-protection rules that apply to every new object, however it is created.
pub fn check_new_object(allowed: AllowedSwitches, object: &Object) -> Result<()> {
    if allowed.is_approved_only() {
        approval::object(object).map_err(ApprovalFailure::into_error)?;
    }
    strongroom_model::flows::check_key_type(object, allowed)?;
    check_rsa_key(allowed, object)
}

fn check_rsa_key(allowed: AllowedSwitches, object: &Object) -> Result<()> {
    // Weak public keys are allowed, because old signatures must remain verifiable.
    let verifies_only = object.class() == CKO_PUBLIC_KEY && !object.flag(CKA_WRAP);
    match rsa_weakness::find_rsa_key_weakness(object)
        .filter(|_| !verifies_only && !allowed.has(AllowSwitch::WeakRsaKeys))
    {
        Some(reason) => reject_with_switch_hint(
            AllowSwitch::WeakRsaKeys,
            Error::AttributeValueInvalid.with_cause(Cause::WeakRsaKey),
            reason,
        ),
        None => Ok(()),
    }
}

/// Returns whether a private key has a condition that binds only some usages, and that a new one would therefore escape.
fn has_conditions_on_usages(key: &Object) -> bool {
    let is_set = |kind| matches!(key.get(kind), Some(Value::Template(template)) if !template.is_empty());
    key.flag(CKA_ALWAYS_AUTHENTICATE)
        || [CKA_DERIVE_TEMPLATE, CKA_DECAPSULATE_TEMPLATE].into_iter().any(is_set)
}

/// Checks that an object may be changed or copied from `before` to `after`. If two usages are unsafe together, a key
/// must not have first one and then the other either.
pub(crate) fn check_attribute_change(
    allowed: AllowedSwitches,
    before: &Object,
    after: &Object,
) -> Result<()> {
    let reject_if_enforced =
        |rule, reason| reject_if_enforced(allowed, rule, Error::AttributeReadOnly, reason);
    let gains = |usage: &AttributeType| after.flag(*usage) && !before.flag(*usage);
    let signs = |object: &Object| has_any_usage(object, &[CKA_SIGN, CKA_SIGN_RECOVER]);
    let new = match before.class() {
        // CKM_RSA_X_509 signing is raw decryption, and key agreement can decrypt what was wrapped under the public key.
        CKO_PRIVATE_KEY => {
            gains(&CKA_DERIVE)
                || gains(&CKA_DECRYPT)
                || signs(after) && !signs(before)
                || (gains(&CKA_UNWRAP) || gains(&CKA_DECAPSULATE)) && has_conditions_on_usages(before)
        }
        CKO_SECRET_KEY => {
            let gains_data_usage = !has_any_usage(before, &DATA_USAGES) && has_any_usage(after, &DATA_USAGES);
            // CKA_ENCRYPT does nothing for a generic secret, so one that has it may have derived keys by HMAC.
            let gains_oracle = before.is_hidden() && !exposes_oracle(before) && exposes_oracle(after);
            gains_data_usage || gains_oracle || KEY_MANAGEMENT_USAGES.iter().chain(&[CKA_DERIVE]).any(gains)
        }
        _ => false,
    };
    if new {
        let reason =
            "a usage that could reveal the key's earlier results can only be enabled when the key is created";
        reject_if_enforced(Rule::NoNewUse, reason)?;
    }
    if has_mixed_usages(before) && !has_mixed_usages(after) && has_any_usage(after, &KEY_MANAGEMENT_USAGES) {
        let reason =
            "a key that could be used on data cannot be changed into a key that only wraps or unwraps";
        reject_if_enforced(Rule::StaysMixed, reason)?;
    }
    if after.flag(CKA_DERIVE) && before.is_hidden() && exposes_oracle(before) && !exposes_oracle(after) {
        let reason = "a derivation key cannot have all its other usages disabled: they may already have revealed the \
             values that it derives";
        reject_if_enforced(Rule::RootStaysTold, reason)?;
    }
    let is_freely_exportable = after.flag(CKA_EXTRACTABLE) && !after.flag(CKA_WRAP_WITH_TRUSTED);
    if before.flag(CKA_SENSITIVE)
        && protects_other_keys(before)
        && !protects_other_keys(after)
        && is_freely_exportable
    {
        let reason = "a key that could wrap, unwrap or derive must remain exportable only under CKA_TRUSTED keys: also set \
         CKA_WRAP_WITH_TRUSTED";
        reject_if_enforced(Rule::GuardsStayLater, reason)?;
    }
    Ok(())
}

/// Returns a template attribute of a key, such as CKA_WRAP_TEMPLATE. The key's owner uses these to constrain the keys
/// that it wraps, unwraps or derives.
pub(crate) fn get_template_attribute(key: &Key, kind: AttributeType) -> Option<&Template> {
    match key.object().get(kind) {
        Some(Value::Template(template)) => Some(template),
        _ => None,
    }
}

/// Merges the template attribute `kind` of `key`, if set, into the template for a new key.
pub fn apply_key_template(key: &Key, kind: AttributeType, template: Template) -> Result<Template> {
    match get_template_attribute(key, kind) {
        Some(imposed) => merge_templates(template, imposed),
        None => Ok(template),
    }
}

/// Checks that a key's type, usage flag and allowed mechanisms permit this use. `usage` is a CKA_ flag, or 0 if none is
/// needed.
pub(crate) fn check_key_permits_use(key: &Key, mechanism: &Mechanism, usage: AttributeType) -> Result<()> {
    if !key.key_type().is_some_and(|key_type| mechanism.keys.contains(&key_type)) {
        return Err(Error::KeyTypeInconsistent);
    }
    if usage != 0 && !key.has_usage(usage) {
        return Err(Error::KeyFunctionNotPermitted);
    }
    if !key.allows_mechanism(mechanism.id) {
        return Err(Error::MechanismInvalid);
    }
    Ok(())
}

fn requests_extractable(template: &Template) -> bool {
    template.contains(&(CKA_EXTRACTABLE, Value::Bool(true)))
}

fn merge_required_attributes(template: Template, imposed: &[AttributeEntry]) -> Result<Template> {
    merge_templates(template, imposed).map_err(|error| {
        let advice = AllowSwitch::Loosening.advice();
        error.because(format_args!(
            "the template makes the new key less protected than the old one ({advice})"
        ))
    })
}
