//! Propagates protection from the sources of a derivation (the base key, and any keys named in the parameters) to the
//! derived key.

use super::{bound, imposed};
use cryptoki_sys::*;
use std::ops::Deref;
use strongroom_base::error::{Error, Result};
use strongroom_model::config::{Allowed, Switch};
use strongroom_model::mechanism::approval::Service;
use strongroom_model::mechanism::{Key, Mechanism, Params, tls12};
use strongroom_model::object::template::{Asker, Draft, Origin, merge};
use strongroom_model::object::{AttributeType, Object, Template, Value};

/// The input keys of one derivation.
pub struct Sources<K> {
    pub base: K,
    pub inputs: Vec<K>,
    mechanism: &'static Mechanism,
    /// Whether the new key contains its sources verbatim ([`contains_source_bytes`]). It then inherits the restrictions
    /// of each (§6.43).
    joined: bool,
    /// Whether the new key is an intermediate value, from which keys follow that the base key also derives in one call.
    step: bool,
    /// Whether SP 800-108's rules apply (§6.42): the new key is always-sensitive, or never-extractable, if any source
    /// is.
    any: bool,
}

/// Returns whether the new key contains bytes of its sources verbatim, as with the key-joining mechanisms and with
/// IKEv1 without a seed.
fn joins(mechanism: &Mechanism, params: &Params, length: Option<u64>) -> bool {
    mechanism.needs == Some(Switch::JoinedKeys) || is_cut(mechanism, params, length)
}

/// Returns whether IKEv1 just truncates the base key. Keys longer than the PRF's output are computed instead.
fn is_cut(mechanism: &Mechanism, params: &Params, length: Option<u64>) -> bool {
    let Params::Ike(ike) = params else { return false };
    mechanism.id == CKM_IKE1_EXTENDED_DERIVE
        && ike.keys.is_empty()
        && ike.data.is_empty()
        && length.is_none_or(|length| length <= ike.prf.length() as u64)
}

/// Returns whether reading the new key, of `length` bytes, would reveal its sources.
pub fn copies(mechanism: &Mechanism, params: &Params, length: Option<u64>) -> bool {
    joins(mechanism, params, length) || params.runs_over_keys().is_some_and(|over| over.by_cipher)
}

/// The smallest HMAC block size in bytes. HMAC replaces a key longer than a block with its digest.
const BLOCK: usize = 64;

impl<K: Deref<Target = Key>> Sources<K> {
    /// Collects the sources, and checks the rules that do not depend on the new key's template.
    pub fn new(
        allowed: Allowed,
        mechanism: &'static Mechanism,
        params: &Params,
        length: Option<u64>,
        base: K,
        inputs: Vec<K>,
    ) -> Result<Sources<K>> {
        let step = match params {
            Params::Hkdf { extract, expand, .. } => *extract && !expand,
            // These mechanisms compute digests.
            Params::None | Params::MacLength(_) => base.value().len() > BLOCK,
            // An attacker who knows the cipher's key can choose data that cancels out.
            _ => params.runs_over_keys().is_some_and(|over| over.alone || over.by_cipher),
        };
        let (joined, any) = (joins(mechanism, params, length), matches!(params, Params::Kdf(_)));
        let sources = Sources { base, inputs, mechanism, joined, step, any };
        if is_cut(mechanism, params, length) {
            super::may_be_cut(allowed, &sources.base, mechanism)?;
        }
        sources.keying(params).iter().try_for_each(|key| super::may_key(allowed, key, mechanism))?;
        if mechanism.derive_data.is_some() {
            sources.all().try_for_each(|key| super::may_derive_data(allowed, key))?;
        }
        Ok(sources)
    }

    pub fn all(&self) -> impl Iterator<Item = &K> {
        std::iter::once(&self.base).chain(&self.inputs)
    }

    /// Returns the keys that key the cipher or HMAC of the derivation.
    fn keying(&self, params: &Params) -> &[K] {
        match params {
            _ if self.joined => &[],
            // The salt, if it is a key.
            Params::Hkdf { extract: true, .. } => &self.inputs,
            Params::Ike(ike) if ike.data_as_key => &[],
            // These mechanisms compute digests. That matters only for a long key, which HMAC replaces with the same
            // digest.
            Params::None | Params::MacLength(_) if !self.step => &[],
            _ => std::slice::from_ref(&self.base),
        }
    }

    pub fn origin(&self) -> Origin {
        let is = |kind| {
            let (base, mut inputs) =
                (self.base.object().flag(kind), self.inputs.iter().map(|key| key.object().flag(kind)));
            if self.joined {
                base && inputs.all(|flag| flag)
            } else {
                base || self.any && inputs.any(|flag| flag)
            }
        };
        Origin::Derived {
            always_sensitive: is(CKA_ALWAYS_SENSITIVE),
            never_extractable: is(CKA_NEVER_EXTRACTABLE),
        }
    }

    /// Adds everything that the sources impose to a new key's template. CKA_DERIVE_TEMPLATE is merged first, because
    /// the rules examine the complete template.
    pub fn protect(&self, allowed: Allowed, template: Template) -> Result<Template> {
        let said = self.all().try_fold(template, |made, from| bound(from, CKA_DERIVE_TEMPLATE, made))?;
        self.all().try_fold(said, |made, from| {
            let made = if self.joined { joined(made, from)? } else { super::derived(allowed, from, made)? };
            if self.step { super::step(allowed, from, made) } else { Ok(made) }
        })
    }

    /// Checks that the new key may have this length. `key_count` is the number of keys that the call derives.
    pub fn may_have_length(
        &self,
        allowed: Allowed,
        new: &Object,
        length: Option<usize>,
        many: usize,
    ) -> Result<()> {
        if self.mechanism.needs == Some(Switch::JoinedKeys) {
            return Ok(());
        }
        let unit = match many {
            // Further keys can be derived from it, either directly or after it is exported and unwrapped again.
            _ if new.flag(CKA_DERIVE) || new.flag(CKA_EXTRACTABLE) => 8,
            1 => 1,
            // Its length determines where the next key starts. TLS derives two keys of each length.
            _ if tls12::derives(self.mechanism) => 4,
            _ => 8,
        };
        self.all().try_for_each(|key| super::may_have_length(allowed, key, length, unit))
    }

    /// Returns whether all sources are readable without a login.
    pub fn are_public(&self) -> bool {
        self.all().all(|key| !key.is_private() && !key.object().is_hidden())
    }

    /// Returns whether any source has a non-empty CKA_DERIVE_TEMPLATE, which a data object cannot satisfy.
    pub fn demand_keys(&self) -> bool {
        self.all().any(|key| imposed(key, CKA_DERIVE_TEMPLATE).is_some_and(|imposed| !imposed.is_empty()))
    }

    /// Describes the derivation as a service for FIPS approval, using an unapproved source if there is one.
    pub fn service<'a>(&'a self, params: &'a Params, makes: Option<u64>) -> Service<'a> {
        let service =
            |key| Service { mechanism: self.mechanism, usage: CKA_DERIVE, params, key: Some(key), makes };
        let worst = self.inputs.iter().find(|key| service(key).check().is_err());
        service(worst.unwrap_or(&self.base))
    }

    /// Checks and completes the template of a derived key. Also returns its length in bytes, if the template or key
    /// type determines it. `key_count` is the number of keys that the call derives.
    pub fn key(
        &self,
        allowed: Allowed,
        asker: Asker,
        params: &Params,
        template: Template,
        many: usize,
    ) -> Result<(Draft, Option<usize>)> {
        let mut template = of_usual_type(self.protect(allowed, template)?, params)?;
        if self.are_public() && !template.contains(&(CKA_TOKEN, Value::Bool(true))) {
            template = completed(template, &self.base, &[CKA_PRIVATE]);
        }
        let draft = Draft::new(self.origin(), Some(CKO_SECRET_KEY), None, template, asker)?;
        let key_type = draft.attributes().key_type();
        let length = match length(draft.attributes().number(CKA_VALUE_LEN))? {
            None if matches!(key_type, Some(CKK_AES | CKK_AES_XTS)) => return Err(Error::TemplateIncomplete),
            None if key_type == Some(CKK_CHACHA20) => Some(32),
            length => length,
        };
        self.may_have_length(allowed, draft.attributes(), length, many)?;
        Ok((draft, length))
    }

    /// Checks and completes the template of a derived data object. CKA_PRIVATE defaults to the base key's value.
    pub fn data(&self, asker: Asker, mut template: Template) -> Result<(Draft, Option<usize>)> {
        if self.demand_keys() {
            return Err(Error::TemplateInconsistent);
        }
        let place = template.iter().position(|(kind, _)| *kind == CKA_VALUE_LEN);
        let said = place.map(|place| template.remove(place).1);
        let said = if let Some(Value::Ulong(said)) = said { Some(said) } else { None };
        // OpenSSL's provider passes a key type even for a data object.
        template.retain(|(kind, _)| *kind != CKA_KEY_TYPE);
        let template = completed(template, &self.base, &[CKA_PRIVATE]);
        Ok((Draft::new(self.origin(), Some(CKO_DATA), None, template, asker)?, length(said)?))
    }
}

/// Adds the protection of `part`, a key that becomes part of the new one, to the template (§6.43). The new key is at
/// least as sensitive, and no more extractable.
fn joined(template: Template, part: &Key) -> Result<Template> {
    let flag = |kind: AttributeType| part.object().flag(kind);
    let mut imposed = Vec::new();
    if flag(CKA_SENSITIVE) {
        imposed.push((CKA_SENSITIVE, Value::Bool(true)));
    }
    if !flag(CKA_EXTRACTABLE) {
        imposed.push((CKA_EXTRACTABLE, Value::Bool(false)));
    }
    if flag(CKA_WRAP_WITH_TRUSTED) {
        imposed.push((CKA_WRAP_WITH_TRUSTED, Value::Bool(true)));
    }
    merge(template, &imposed)
}

/// The maximum length of a derived key, in bytes.
const LONGEST: usize = 1 << 16;

fn length(said: Option<u64>) -> Result<Option<usize>> {
    let length = said.map(|length| usize::try_from(length).unwrap_or(usize::MAX));
    if length.is_some_and(|length| length == 0 || length > LONGEST) {
        return Err(Error::AttributeValueInvalid);
    }
    Ok(length)
}

/// Copies the base key's values for the flags in `kinds` into the template, unless the template or CKA_DERIVE_TEMPLATE
/// already sets them.
pub fn completed(mut template: Template, base: &Key, kinds: &[u64]) -> Template {
    let imposed = imposed(base, CKA_DERIVE_TEMPLATE);
    for kind in kinds {
        let mut said = template.iter().chain(imposed.into_iter().flatten());
        if !said.any(|(said, _)| said == kind) {
            // A non-extractable key is unreadable, whatever CKA_SENSITIVE says.
            let hidden = *kind == CKA_SENSITIVE && base.object().is_hidden();
            template.push((*kind, Value::Bool(hidden || base.object().flag(*kind))));
        }
    }
    template
}

/// Defaults the key type to generic secret.
pub fn secret_unless_said(mut template: Template) -> Template {
    if !template.iter().any(|(kind, _)| *kind == CKA_KEY_TYPE) {
        template.push((CKA_KEY_TYPE, Value::Ulong(CKK_GENERIC_SECRET)));
    }
    template
}

/// Adds the mechanism's default key type to the template. IKEv1 may have no default.
fn of_usual_type(template: Template, params: &Params) -> Result<Template> {
    let Params::Ike(ike) = params else { return Ok(secret_unless_said(template)) };
    let said = |kind| template.iter().any(|(said, _)| *said == kind);
    if !said(CKA_KEY_TYPE) && ike.makes.is_empty() {
        return Err(Error::TemplateIncomplete);
    }
    let usual: Template = ike.makes.iter().filter(|(kind, _)| !said(*kind)).cloned().collect();
    Ok([template, usual].concat())
}
