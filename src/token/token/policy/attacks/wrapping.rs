//! Key-protection rules for wrapping and unwrapping.

use super::{
    DATA_USES, KEY_USES, Rule, bound, guards_keys, has_any, has_ciphers, holds, imposed, is_betrayed,
    is_known_to_nobody, leaves, mixes_uses, strict, unless,
};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_model::config::Allowed;
use strongroom_model::mechanism::{Key, Params, strength};
use strongroom_model::object::template::{Asker, Draft, Origin};
use strongroom_model::object::{AttributeType, Object, Template, Value, search};

/// Checks that a key may wrap sensitive keys or unwrap, which requires that it has no data usages as well.
fn may_manage(allowed: Allowed, key: &Key) -> Result<()> {
    if !mixes_uses(key) {
        return Ok(());
    }
    let what = format!(
        "{} works on data (CKA_ENCRYPT, …, CKA_VERIFY), so it neither wraps sensitive keys nor unwraps any",
        key.id()
    );
    unless(allowed, Rule::ManagesOrWorks, Error::KeyFunctionNotPermitted, what)
}

/// Checks that a key can be exported at all.
pub fn may_leave(key: &Key) -> Result<()> {
    if !matches!(key.class(), CKO_SECRET_KEY | CKO_PRIVATE_KEY) {
        return Err(Error::KeyNotWrappable);
    }
    if !key.flag(CKA_EXTRACTABLE) {
        return Err(Error::KeyUnextractable);
    }
    Ok(())
}

/// Returns the maximum security strength of a key's bytes, in bits. An AES-XTS key counts half its length, since it is
/// two keys. But one that was not generated here may hold a single key's bytes, unwrapped or derived a second time.
fn strength_of_bytes(key: &Key) -> u64 {
    let may_be_one = key.key_type() == Some(CKK_AES_XTS) && !key.flag(CKA_LOCAL);
    if may_be_one { strength::of_secret(key.size()) } else { strength::bits(key) }
}

/// Checks that `key` may be wrapped under `wrapping`. `intermediate_bits` is the strength of the intermediate key, if
/// there is one. Few rules apply to a non-sensitive key, since anyone who may wrap it may also read it.
pub fn may_wrap(allowed: Allowed, wrapping: &Key, between: Option<u64>, key: &Key) -> Result<()> {
    let (by, wrapped) = (wrapping, key);
    if wrapped.flag(CKA_WRAP_WITH_TRUSTED) && !by.flag(CKA_TRUSTED) {
        return Err(Error::KeyNotWrappable);
    }
    if imposed(wrapping, CKA_WRAP_TEMPLATE)
        .is_some_and(|template| !search::matches(wrapped.object(), template))
    {
        return Err(Error::KeyHandleInvalid);
    }
    if !wrapped.flag(CKA_SENSITIVE) {
        return Ok(());
    }
    may_manage(allowed, wrapping)?;
    let (under, bits) = (strength::bits(wrapping).min(between.unwrap_or(u64::MAX)), strength_of_bytes(key));
    if under < bits {
        let what = format!("a key of {bits} bits of security under one of {under}");
        unless(allowed, Rule::AsStrong, Error::WrappingKeySizeRange, what)?;
    }
    if by.flag(CKA_TRUSTED) {
        return Ok(());
    }
    // The token cannot know who holds the private key for a public wrapping key. A derived key may be known to the
    // other party of the key agreement.
    if !is_known_to_nobody(by) {
        let what =
            "somebody outside may know what the wrapping key wraps, and no officer made it CKA_TRUSTED";
        unless(allowed, Rule::MadeHere, Error::KeyNotWrappable, what)?;
    }
    if wrapped.is_private() && by.class() == CKO_SECRET_KEY && !by.is_private() {
        let what = "the wrapping key is anybody's, who needs no login (CKA_PRIVATE is false), and the wrapped one is not";
        unless(allowed, Rule::NeedsLogin, Error::KeyNotWrappable, what)?;
    }
    if guards_keys(wrapped) {
        let what = "a key that wraps, unwraps or derives leaves under a CKA_TRUSTED key only";
        unless(allowed, Rule::GuardsStay, Error::KeyNotWrappable, what)?;
    }
    Ok(())
}

/// The minimum tag length in bits. Shorter tags can be guessed.
const TAG: usize = 96;

/// Checks that these mechanism parameters are safe for wrapping and unwrapping.
pub fn may_wrap_by(allowed: Allowed, params: &Params) -> Result<()> {
    if params.tag_bits().is_none_or(|bits| bits >= TAG) {
        return Ok(());
    }
    let what = format_args!("a wrapped key has a tag of {TAG} bits at least").to_string();
    unless(allowed, Rule::LongTag, Error::MechanismParamInvalid, what)
}

/// Adds the required protection to an unwrapped key's template. Its earlier protection is unknown, so it gets the most
/// that an extractable key can have. A key unwrapped under a trusted key can be wrapped again only under trusted keys.
fn protected(allowed: Allowed, unwrapping: &Key, template: Template) -> Result<Template> {
    let mut imposed = Vec::new();
    if holds(allowed, Rule::UnwrappedHidden) && leaves(&template) {
        imposed.push((CKA_SENSITIVE, Value::Bool(true)));
    }
    if holds(allowed, Rule::UnwrappedTrusted) && unwrapping.flag(CKA_TRUSTED) {
        imposed.push((CKA_WRAP_WITH_TRUSTED, Value::Bool(true)));
    }
    strict(template, &imposed)
}

/// Checks that a key that can itself unwrap or derive may be unwrapped.
///
/// Anyone with the wrapped key can unwrap it twice, the second time with a usage that reveals what the first copy
/// unwraps or derives. The unwrapping key's owner can rule out such usages with CKA_UNWRAP_TEMPLATE. That does not help
/// if this token's keys can be wrapped under the unwrapping key, because they may still exist here with such a usage.
/// For a trusted key, the officer is responsible.
fn may_guard(allowed: Allowed, unwrapping: &Key, new: &Object) -> Result<()> {
    if new.class() != CKO_SECRET_KEY || !new.is_hidden() || unwrapping.flag(CKA_TRUSTED) {
        return Ok(());
    }
    let only_from_outside = !is_known_to_nobody(unwrapping);
    let ruled_out = |usage: &AttributeType| {
        let template = imposed(unwrapping, CKA_UNWRAP_TEMPLATE).filter(|_| only_from_outside);
        template.is_some_and(|template| template.contains(&(*usage, Value::Bool(false))))
    };
    // A key with data usages cannot unwrap, and cannot derive anything that those usages would reveal.
    let unwraps = new.flag(CKA_UNWRAP) && has_ciphers(new) && !has_any(new, &DATA_USES);
    let restricted =
        matches!(new.get(CKA_ALLOWED_MECHANISMS), Some(Value::Mechanisms(list)) if !list.is_empty());
    let derives = new.flag(CKA_DERIVE) && (restricted || !is_betrayed(new));
    // An extractable key can be wrapped under another key, and unwrapped again with any usage.
    let stays_so = ruled_out(&CKA_EXTRACTABLE);
    let tells_unwrapped = unwraps && !(stays_so && DATA_USES.iter().all(ruled_out));
    let tells_derived = derives && !(stays_so && DATA_USES.iter().chain(&KEY_USES).all(ruled_out));
    if !tells_unwrapped && !tells_derived {
        return Ok(());
    }
    let what = "an unwrapped key unwraps or derives only if the key above it is trusted, or came from outside with a CKA_UNWRAP_TEMPLATE that rules out leaving and all other uses";
    unless(allowed, Rule::UnwrapsOnce, Error::TemplateInconsistent, what)
}

/// Checks and completes the template of a key to unwrap.
pub fn unwrapped(allowed: Allowed, unwrapping: &Key, template: Template, asker: Asker) -> Result<Draft> {
    let template = bound(unwrapping, CKA_UNWRAP_TEMPLATE, template)?;
    may_manage(allowed, unwrapping)?;
    let template = protected(allowed, unwrapping, template)?;
    let draft = Draft::new(Origin::Unwrapped, None, None, template, asker)?;
    may_guard(allowed, unwrapping, draft.attributes())?;
    Ok(draft)
}
