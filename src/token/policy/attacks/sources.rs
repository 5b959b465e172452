//! Propagates protection from the sources of a derivation (the base key, and any keys named in the parameters) to the
//! derived key.

use super::{apply_key_template, get_template_attribute};
use cryptoki_sys::*;
use std::ops::Deref;
use strongroom_base::error::{Error, Result};
use strongroom_model::config::{AllowSwitch, AllowedSwitches};
use strongroom_model::mechanism::approval::FipsService;
use strongroom_model::mechanism::{Key, Mechanism, Params, tls12};
use strongroom_model::object::template::{CallerRole, ObjectBuilder, Origin, merge_templates};
use strongroom_model::object::{AttributeType, Object, Template, Value};
use strongroom_model::recipe::MIN_HMAC_BLOCK_SIZE;

/// The input keys of one derivation.
pub struct DerivationSources<K> {
    pub base: K,
    pub inputs: Vec<K>,
    mechanism: &'static Mechanism,
    /// Whether the new key contains bytes of its source keys verbatim ([`contains_source_bytes`]). If so, it inherits
    /// the restrictions of every source key (§6.43).
    contains_sources: bool,
    /// Whether the new key is an intermediate value, such as the output of HKDF-Extract. Its holder could compute keys
    /// that are otherwise derived directly from the base key.
    is_intermediate: bool,
    /// Whether SP 800-108's rules apply (§6.42): the new key is always-sensitive, or never-extractable, if any source
    /// is.
    inherits_from_any: bool,
}

/// Returns whether the new key contains bytes of its sources verbatim, as with the key-joining mechanisms and with
/// IKEv1 without a seed.
fn contains_source_bytes(mechanism: &Mechanism, params: &Params, length: Option<u64>) -> bool {
    mechanism.needs == Some(AllowSwitch::JoinedKeys) || is_ike_truncation(mechanism, params, length)
}

/// Returns whether IKEv1 just truncates the base key. Keys longer than the PRF's output are computed instead.
fn is_ike_truncation(mechanism: &Mechanism, params: &Params, length: Option<u64>) -> bool {
    let Params::Ike(ike) = params else { return false };
    mechanism.id == CKM_IKE1_EXTENDED_DERIVE
        && ike.keys.is_empty()
        && ike.data.is_empty()
        && length.is_none_or(|length| length <= ike.prf.length() as u64)
}

/// Returns whether reading the new key, of `length` bytes, would reveal its sources.
pub fn reveals_sources(mechanism: &Mechanism, params: &Params, length: Option<u64>) -> bool {
    contains_source_bytes(mechanism, params, length)
        || params.prf_key_input().is_some_and(|over| over.is_cipher_mac)
}

impl<K: Deref<Target = Key>> DerivationSources<K> {
    /// Collects the input keys of a derivation, and checks the key-protection rules that do not depend on the new key's
    /// template.
    pub fn new(
        allowed: AllowedSwitches,
        mechanism: &'static Mechanism,
        params: &Params,
        length: Option<u64>,
        base: K,
        inputs: Vec<K>,
    ) -> Result<DerivationSources<K>> {
        let is_intermediate = match params {
            Params::Hkdf { extract, expand, .. } => *extract && !expand,
            // These mechanisms hash the base key. For a long key, that digest is what HMAC uses in its place.
            Params::None | Params::MacLength(_) => {
                base.class() == CKO_SECRET_KEY && base.size() > MIN_HMAC_BLOCK_SIZE
            }
            // With a cipher-based MAC, an attacker who knows the cipher key can choose data that cancels out, leaving a
            // value that depends on the source key alone.
            _ => params.prf_key_input().is_some_and(|over| over.keys_only || over.is_cipher_mac),
        };
        let (contains_sources, inherits_from_any) =
            (contains_source_bytes(mechanism, params, length), matches!(params, Params::Kdf(_)));
        let sources = DerivationSources {
            base,
            inputs,
            mechanism,
            contains_sources,
            is_intermediate,
            inherits_from_any,
        };
        if is_ike_truncation(mechanism, params, length) {
            super::check_key_truncation(allowed, &sources.base, mechanism)?;
        }
        sources.prf_keys(params).iter().try_for_each(|key| super::check_prf_key(allowed, key, mechanism))?;
        if mechanism.derive_data.is_some() {
            sources.all().try_for_each(|key| super::check_data_derivation(allowed, key))?;
        }
        Ok(sources)
    }

    pub fn all(&self) -> impl Iterator<Item = &K> {
        std::iter::once(&self.base).chain(&self.inputs)
    }

    /// Returns the source keys that the derivation uses as its cipher or HMAC key.
    fn prf_keys(&self, params: &Params) -> &[K] {
        match params {
            _ if self.contains_sources => &[],
            // HKDF-Extract uses the salt as its HMAC key, and `inputs` holds the salt if it is a key object.
            Params::Hkdf { extract: true, .. } => &self.inputs,
            Params::Ike(ike) if ike.data_as_key => &[],
            // These mechanisms only hash the base key. That matters only for a long key, because HMAC replaces such a
            // key with the same digest.
            Params::None | Params::MacLength(_) if !self.is_intermediate => &[],
            _ => std::slice::from_ref(&self.base),
        }
    }

    pub fn origin(&self) -> Origin {
        let is = |kind| {
            let (base, mut inputs) =
                (self.base.object().flag(kind), self.inputs.iter().map(|key| key.object().flag(kind)));
            if self.contains_sources {
                base && inputs.all(|flag| flag)
            } else {
                base || self.inherits_from_any && inputs.any(|flag| flag)
            }
        };
        Origin::Derived {
            always_sensitive: is(CKA_ALWAYS_SENSITIVE),
            never_extractable: is(CKA_NEVER_EXTRACTABLE),
        }
    }

    /// Adds the protection that the derivation's input keys impose to the new key's template. CKA_DERIVE_TEMPLATE is
    /// merged first, because the key-protection rules examine the complete template.
    pub(crate) fn apply_inherited_protection(
        &self,
        allowed: AllowedSwitches,
        template: Template,
    ) -> Result<Template> {
        let requested = self
            .all()
            .try_fold(template, |merged, from| apply_key_template(from, CKA_DERIVE_TEMPLATE, merged))?;
        self.all().try_fold(requested, |merged, from| {
            let merged = if self.contains_sources {
                inherit_protection(merged, from)?
            } else {
                super::restrict_derived_key_template(allowed, from, merged)?
            };
            if self.is_intermediate {
                super::restrict_intermediate_key_template(allowed, from, merged)
            } else {
                Ok(merged)
            }
        })
    }

    /// Checks that the new key may have this length. `key_count` is the number of keys that the call derives.
    pub(crate) fn check_length(
        &self,
        allowed: AllowedSwitches,
        new: &Object,
        length: Option<usize>,
        key_count: usize,
    ) -> Result<()> {
        if self.mechanism.needs == Some(AllowSwitch::JoinedKeys) {
            return Ok(());
        }
        let unit = match key_count {
            // The new key can be the base of further derivations, either directly or after it is wrapped and unwrapped
            // again.
            _ if new.flag(CKA_DERIVE) || new.flag(CKA_EXTRACTABLE) => 8,
            1 => 1,
            // When one call derives several keys, each key's length determines where the next starts in the output. TLS
            // derives two keys of each length, so a unit of 4 shifts the later keys by 8 bytes.
            _ if tls12::is_tls_derivation(self.mechanism) => 4,
            _ => 8,
        };
        self.all().try_for_each(|key| super::check_derived_length(allowed, key, length, unit))
    }

    /// Returns whether all input keys of the derivation are readable without a login.
    pub(crate) fn are_all_readable_without_login(&self) -> bool {
        self.all().all(|key| !key.is_private() && !key.is_hidden())
    }

    /// Returns whether any source has a non-empty CKA_DERIVE_TEMPLATE, which a data object cannot satisfy.
    pub(crate) fn has_derive_template(&self) -> bool {
        self.all().any(|key| {
            get_template_attribute(key, CKA_DERIVE_TEMPLATE).is_some_and(|imposed| !imposed.is_empty())
        })
    }

    /// Describes the derivation for the FIPS approval check. If one of the source keys is not approved, the description
    /// names that key.
    pub fn as_fips_service<'a>(&'a self, params: &'a Params, makes: Option<u64>) -> FipsService<'a> {
        let as_fips_service = |key| FipsService {
            mechanism: self.mechanism,
            usage: CKA_DERIVE,
            params,
            key: Some(key),
            derived_key_type: makes,
        };
        let unapproved_input = self.inputs.iter().find(|key| as_fips_service(key).check().is_err());
        as_fips_service(unapproved_input.unwrap_or(&self.base))
    }

    /// Checks and completes the template of a derived key. Also returns its length in bytes, if the template or key
    /// type determines it. `key_count` is the number of keys that the call derives.
    pub fn prepare_derived_key(
        &self,
        allowed: AllowedSwitches,
        caller_role: CallerRole,
        params: &Params,
        template: Template,
        key_count: usize,
    ) -> Result<(ObjectBuilder, Option<usize>)> {
        let mut template =
            with_default_key_type(self.apply_inherited_protection(allowed, template)?, params)?;
        if self.are_all_readable_without_login() && !template.contains(&(CKA_TOKEN, Value::Bool(true))) {
            template = inherit_flags(template, &self.base, &[CKA_PRIVATE]);
        }
        let draft = ObjectBuilder::new(self.origin(), Some(CKO_SECRET_KEY), None, template, caller_role)?;
        let key_type = draft.attributes().key_type();
        let length = match validate_requested_length(draft.attributes().number(CKA_VALUE_LEN))? {
            None if matches!(key_type, Some(CKK_AES | CKK_AES_XTS)) => {
                return Err(Error::TemplateIncomplete.because("a derived AES key needs CKA_VALUE_LEN"));
            }
            None if key_type == Some(CKK_DES3) && strongroom_model::config::is_drop_in() => {
                return Err(Error::TemplateIncomplete.because("a derived triple DES key needs CKA_VALUE_LEN"));
            }
            None if key_type == Some(CKK_CHACHA20) => Some(32),
            length => length,
        };
        self.check_length(allowed, draft.attributes(), length, key_count)?;
        Ok((draft, length))
    }

    /// Checks and completes the template of a derived data object. CKA_PRIVATE defaults to the base key's value.
    pub fn prepare_derived_data_object(
        &self,
        caller_role: CallerRole,
        mut template: Template,
    ) -> Result<(ObjectBuilder, Option<usize>)> {
        if self.has_derive_template() {
            return Err(Error::TemplateInconsistent);
        }
        let position = template.iter().position(|(kind, _)| *kind == CKA_VALUE_LEN);
        let requested = position.map(|position| template.remove(position).1);
        let requested = if let Some(Value::Ulong(requested)) = requested { Some(requested) } else { None };
        // OpenSSL's provider passes a key type even for a data object.
        template.retain(|(kind, _)| *kind != CKA_KEY_TYPE);
        let template = inherit_flags(template, &self.base, &[CKA_PRIVATE]);
        Ok((
            ObjectBuilder::new(self.origin(), Some(CKO_DATA), None, template, caller_role)?,
            validate_requested_length(requested)?,
        ))
    }
}

/// Adds the protection of `part`, a key that becomes part of the new one, to the template (§6.43). The new key is at
/// least as sensitive, and no more extractable.
fn inherit_protection(template: Template, part: &Key) -> Result<Template> {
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
    merge_templates(template, &imposed)
}

/// The maximum length of a derived key, in bytes.
const MAX_DERIVED_KEY_LENGTH: usize = 1 << 16;

fn validate_requested_length(requested: Option<u64>) -> Result<Option<usize>> {
    let length = requested.map(|length| usize::try_from(length).unwrap_or(usize::MAX));
    if length.is_some_and(|length| length == 0 || length > MAX_DERIVED_KEY_LENGTH) {
        return Err(Error::AttributeValueInvalid
            .because(format_args!("CKA_VALUE_LEN of a derived key is from 1 to {MAX_DERIVED_KEY_LENGTH}")));
    }
    Ok(length)
}

/// Copies the base key's values for the flags in `kinds` into the template, unless the template or CKA_DERIVE_TEMPLATE
/// already sets them.
pub fn inherit_flags(mut template: Template, base: &Key, kinds: &[u64]) -> Template {
    let imposed = get_template_attribute(base, CKA_DERIVE_TEMPLATE);
    for kind in kinds {
        let mut requested = template.iter().chain(imposed.into_iter().flatten());
        if !requested.any(|(requested, _)| requested == kind) {
            // A non-extractable key is unreadable, whatever CKA_SENSITIVE says.
            let hidden = *kind == CKA_SENSITIVE && base.is_hidden();
            template.push((*kind, Value::Bool(hidden || base.object().flag(*kind))));
        }
    }
    template
}

/// Defaults the key type to generic secret.
pub fn default_to_generic_secret(mut template: Template) -> Template {
    if !template.iter().any(|(kind, _)| *kind == CKA_KEY_TYPE) {
        template.push((CKA_KEY_TYPE, Value::Ulong(CKK_GENERIC_SECRET)));
    }
    template
}

/// Adds the mechanism's default key type to the template. IKEv1 may have no default.
fn with_default_key_type(template: Template, params: &Params) -> Result<Template> {
    let Params::Ike(ike) = params else { return Ok(default_to_generic_secret(template)) };
    let requested = |kind| template.iter().any(|(requested, _)| *requested == kind);
    if !requested(CKA_KEY_TYPE) && ike.default_template.is_empty() {
        return Err(Error::TemplateIncomplete);
    }
    let defaults: Template =
        ike.default_template.iter().filter(|(kind, _)| !requested(*kind)).cloned().collect();
    Ok([template, defaults].concat())
}
