//! Key-protection rules for wrapping and unwrapping.

use super::{
    DATA_USAGES, KEY_MANAGEMENT_USAGES, Rule, apply_key_template, exposes_oracle, get_template_attribute,
    has_any_usage, has_cipher_mechanisms, has_mixed_usages, is_confined_to_token, is_enforced,
    merge_required_attributes, protects_other_keys, reject_if_enforced, requests_extractable,
};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_model::config::AllowedSwitches;
use strongroom_model::mechanism::{Key, Params, strength};
use strongroom_model::object::template::{CallerRole, ObjectBuilder, Origin};
use strongroom_model::object::{AttributeType, Object, Template, Value, search};

/// Checks that a key may unwrap, or wrap sensitive keys. A key may do so only if it cannot also encrypt, decrypt, sign
/// or verify.
fn check_key_management_only(allowed: AllowedSwitches, key: &Key) -> Result<()> {
    if !has_mixed_usages(key) {
        return Ok(());
    }
    let reason = format!(
        "key {} has a data usage (CKA_ENCRYPT, …, CKA_VERIFY), so it cannot wrap sensitive keys or unwrap any key",
        key.id()
    );
    reject_if_enforced(allowed, Rule::ManagesOrWorks, Error::KeyFunctionNotPermitted, reason)
}

/// Checks that a key can be exported at all.
pub(crate) fn check_extractable(key: &Key) -> Result<()> {
    if !matches!(key.class(), CKO_SECRET_KEY | CKO_PRIVATE_KEY) {
        return Err(Error::KeyNotWrappable);
    }
    if !key.flag(CKA_EXTRACTABLE) {
        return Err(Error::KeyUnextractable);
    }
    Ok(())
}

/// Returns the maximum security strength of a key's bytes, in bits. An AES-XTS key normally counts half its length,
/// since it consists of two keys. If it was not generated in the token, it counts in full: its bytes may be those of an
/// ordinary key that was unwrapped or derived again as AES-XTS.
fn max_strength_bits(key: &Key) -> u64 {
    let may_be_one = key.key_type() == Some(CKK_AES_XTS) && !key.flag(CKA_LOCAL);
    if may_be_one { strength::secret_key_strength(key.size()) } else { strength::key_strength(key) }
}

/// Checks that `key` may be wrapped under `wrapping`. `intermediate_bits` is the strength of the intermediate key, if
/// there is one. Few rules apply to a non-sensitive key, since anyone who may wrap it may also read it.
pub(crate) fn check_wrap_allowed(
    allowed: AllowedSwitches,
    wrapping: &Key,
    intermediate_bits: Option<u64>,
    key: &Key,
) -> Result<()> {
    let (by, wrapped) = (wrapping, key);
    if wrapped.flag(CKA_WRAP_WITH_TRUSTED) && !by.flag(CKA_TRUSTED) {
        return Err(Error::KeyNotWrappable);
    }
    // A withdrawn usage reads as false, although the key may have had it when it was last changed. Both views must match.
    let matches = |template| {
        search::matches(wrapped.object(), template) && search::matches(&wrapped.object().unmasked(), template)
    };
    if !get_template_attribute(wrapping, CKA_WRAP_TEMPLATE).is_none_or(matches) {
        return Err(Error::KeyHandleInvalid.because(format_args!(
            "key {} does not match the CKA_WRAP_TEMPLATE of the wrapping key",
            key.id()
        )));
    }
    if !wrapped.flag(CKA_SENSITIVE) {
        return Ok(());
    }
    check_key_management_only(allowed, wrapping)?;
    // A public key can gain CKA_WRAP after its creation.
    if by.class() == CKO_PUBLIC_KEY {
        super::check_rsa_key(allowed, wrapping.object())
            .map_err(|error| Error::KeyNotWrappable.after(error))?;
    }
    let (under, bits) =
        (strength::key_strength(wrapping).min(intermediate_bits.unwrap_or(u64::MAX)), max_strength_bits(key));
    if under < bits {
        let reason = format!(
            "a key with {bits} bits of security cannot be wrapped under a key with only {under} bits"
        );
        reject_if_enforced(allowed, Rule::AsStrong, Error::WrappingKeySizeRange, reason)?;
    }
    if by.flag(CKA_TRUSTED) {
        return Ok(());
    }
    // The token cannot know who holds the private key for a public wrapping key. A derived key may be known to the
    // other party of the key agreement.
    if !is_confined_to_token(by) {
        let reason =
            "the wrapping key may be known outside the token, and no officer has marked it CKA_TRUSTED";
        reject_if_enforced(allowed, Rule::MadeHere, Error::KeyNotWrappable, reason)?;
    }
    if wrapped.is_private() && by.class() == CKO_SECRET_KEY && !by.is_private() {
        let reason = "a key that requires a login cannot be wrapped under a key that anyone can use (CKA_PRIVATE is false)";
        reject_if_enforced(allowed, Rule::NeedsLogin, Error::KeyNotWrappable, reason)?;
    }
    if protects_other_keys(wrapped) {
        let reason = "a key that can wrap, unwrap or derive can only be wrapped under a CKA_TRUSTED key";
        reject_if_enforced(allowed, Rule::GuardsStay, Error::KeyNotWrappable, reason)?;
    }
    Ok(())
}

/// The minimum tag length in bits. Shorter tags can be guessed.
const MIN_WRAP_TAG_BITS: usize = 96;

/// Checks that these mechanism parameters are safe for wrapping and unwrapping.
pub(crate) fn check_wrap_params(allowed: AllowedSwitches, params: &Params) -> Result<()> {
    if params.tag_bits().is_none_or(|bits| bits >= MIN_WRAP_TAG_BITS) {
        return Ok(());
    }
    let reason =
        format_args!("key wrapping requires an authentication tag of at least {MIN_WRAP_TAG_BITS} bits")
            .to_string();
    reject_if_enforced(allowed, Rule::LongTag, Error::MechanismParamInvalid, reason)
}

/// Adds the required protection to an unwrapped key's template. The token cannot tell how the key was protected before
/// it was wrapped, so an extractable key is made sensitive. A key unwrapped under a trusted key can be wrapped again
/// only under trusted keys.
fn protect_unwrapped_template(
    allowed: AllowedSwitches,
    unwrapping: &Key,
    template: Template,
) -> Result<Template> {
    let mut imposed = Vec::new();
    if is_enforced(allowed, Rule::UnwrappedHidden) && requests_extractable(&template) {
        imposed.push((CKA_SENSITIVE, Value::Bool(true)));
    }
    if is_enforced(allowed, Rule::UnwrappedTrusted) && unwrapping.flag(CKA_TRUSTED) {
        imposed.push((CKA_WRAP_WITH_TRUSTED, Value::Bool(true)));
    }
    merge_required_attributes(template, &imposed)
}

/// Checks that a key that can itself unwrap or derive may be unwrapped.
///
/// Anyone with the wrapped key can unwrap it twice, the second time with a usage that reveals what the first copy
/// unwraps or derives. The unwrapping key's owner can rule out such usages with CKA_UNWRAP_TEMPLATE. That does not help
/// if this token's keys can be wrapped under the unwrapping key, because they may still exist here with such a usage.
/// For a trusted key, the officer is responsible.
fn check_unwrapped_key_usages(allowed: AllowedSwitches, unwrapping: &Key, new: &Object) -> Result<()> {
    if new.class() != CKO_SECRET_KEY || !new.is_hidden() || unwrapping.flag(CKA_TRUSTED) {
        return Ok(());
    }
    let wraps_only_external_keys = !is_confined_to_token(unwrapping);
    let ruled_out = |usage: &AttributeType| {
        let template =
            get_template_attribute(unwrapping, CKA_UNWRAP_TEMPLATE).filter(|_| wraps_only_external_keys);
        template.is_some_and(|template| template.contains(&(*usage, Value::Bool(false))))
    };
    // A key that can also encrypt, decrypt, sign or verify needs no protection here: other rules already stop it from
    // unwrapping, and from deriving values that those operations would reveal.
    let unwraps = new.flag(CKA_UNWRAP) && has_cipher_mechanisms(new) && !has_any_usage(new, &DATA_USAGES);
    let restricted =
        matches!(new.get(CKA_ALLOWED_MECHANISMS), Some(Value::Mechanisms(list)) if !list.is_empty());
    let derives = new.flag(CKA_DERIVE) && (restricted || !exposes_oracle(new));
    // An extractable key can be wrapped under another key, and unwrapped again with any usage.
    let is_never_exported = ruled_out(&CKA_EXTRACTABLE);
    let exposes_unwrapped_keys = unwraps && !(is_never_exported && DATA_USAGES.iter().all(ruled_out));
    let exposes_derived_keys =
        derives && !(is_never_exported && DATA_USAGES.iter().chain(&KEY_MANAGEMENT_USAGES).all(ruled_out));
    if !exposes_unwrapped_keys && !exposes_derived_keys {
        return Ok(());
    }
    let reason = "an unwrapped key may unwrap or derive only if the unwrapping key is trusted, or was imported with a \
     CKA_UNWRAP_TEMPLATE that forbids export and all other usages";
    reject_if_enforced(allowed, Rule::UnwrapsOnce, Error::TemplateInconsistent, reason)
}

/// Checks and completes the template of a key to unwrap.
pub fn prepare_unwrapped_key(
    allowed: AllowedSwitches,
    unwrapping: &Key,
    template: Template,
    caller_role: CallerRole,
) -> Result<ObjectBuilder> {
    let template = apply_key_template(unwrapping, CKA_UNWRAP_TEMPLATE, template)?;
    check_key_management_only(allowed, unwrapping)?;
    let template = protect_unwrapped_template(allowed, unwrapping, template)?;
    let draft = ObjectBuilder::new(Origin::Unwrapped, None, None, template, caller_role)?;
    check_unwrapped_key_usages(allowed, unwrapping, draft.attributes())?;
    Ok(draft)
}
