//! C_DeriveKey: derivation of keys and data objects (PKCS#11 3.2 §5.18.5).

use super::keys::{NewKeyRequest, build_new_key_audit_entry};
use super::library::Library;
use super::state::OpenSession;
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Code, Error, Result};
use strongroom_model::flows::Derivation;
use strongroom_model::mechanism::params::{BytesOrKey, TlsSecretParams};
use strongroom_model::mechanism::{Key, Mechanism, Params, import, tls12};
use strongroom_model::object::attribute::USAGES;
use strongroom_model::object::template::{ObjectBuilder, Origin, merge_templates};
use strongroom_model::object::{Template, Value};
use strongroom_model::token::Handle;
use strongroom_token::audit::Event;
use strongroom_token::policy::attacks::{DerivationSources, inherit_flags, reveals_sources};
use strongroom_token::policy::{self, Operation};
use strongroom_token::{KeyUse, Login, UsableKey};

/// Returns the template of the first key that a call derives, and those of the others in the order of the derived bytes.
fn collect_derived_key_templates(
    params: &mut Params,
    base: &Key,
    template: Template,
) -> Result<(Template, Vec<Template>)> {
    let inherit = |template| inherit_flags(template, base, &[CKA_SENSITIVE, CKA_EXTRACTABLE]);
    match params {
        Params::Kdf(kdf) => Ok((inherit(template), kdf.additional_keys.drain(..).map(inherit).collect())),
        // The mechanism determines a master secret's type, length and permitted uses (§6.40.4).
        Params::TlsSecret(TlsSecretParams { master: true, .. }) => {
            let imposed = [
                (CKA_KEY_TYPE, Value::Ulong(CKK_GENERIC_SECRET)),
                (CKA_VALUE_LEN, Value::Ulong(tls12::MASTER_SECRET_LENGTH as u64)),
                (CKA_ALLOWED_MECHANISMS, Value::Mechanisms(tls12::MASTER_SECRET_MECHANISMS.to_vec())),
            ];
            Ok((merge_templates(template, &imposed)?, Vec::new()))
        }
        // The client and server MAC keys, and the two keys from the template, inherit the master secret's sensitivity
        // and extractability (§6.40.6).
        Params::TlsKeys(keys) => {
            let sensitivity = inherit(Vec::new());
            let of_length = |length: usize| (CKA_VALUE_LEN, Value::Ulong(length as u64));
            let uses = [CKA_SIGN, CKA_VERIFY].map(|usage| (usage, Value::Bool(true)));
            let mac = [&sensitivity[..], &uses, &[of_length(keys.mac)]].concat();
            let key = if keys.key > 0 {
                merge_templates(merge_templates(template, &sensitivity)?, &[of_length(keys.key)])?
            } else {
                Vec::new()
            };
            let pairs = [(keys.mac, mac), (keys.key, key)].into_iter().filter(|(length, _)| *length > 0);
            let mut all = pairs.flat_map(|(_, template)| [template.clone(), template]);
            Ok((all.next().ok_or(Error::MechanismParamInvalid)?, all.collect()))
        }
        _ => Ok((template, Vec::new())),
    }
}

/// To decrypt mail, NSS agrees on an AES session key with only CKA_WRAP and unwraps with it. It then decrypts with the
/// unwrapped key, for which it requested only CKA_UNWRAP. These defaults make both steps work. They grant nothing that
/// the caller could not have requested.
fn apply_mail_key_defaults(params: &Params, base: &Key, mut template: Template) -> Template {
    if !matches!(params, Params::Ecdh { kdf: Some(_), .. })
        || base.object().get(CKA_DERIVE_TEMPLATE).is_some()
    {
        return template;
    }
    let requests = |kind| template.contains(&(kind, Value::Bool(true)));
    let only_wraps = USAGES.into_iter().all(|usage| requests(usage) == (usage == CKA_WRAP));
    let decides = template.iter().any(|(kind, _)| matches!(*kind, CKA_UNWRAP | CKA_UNWRAP_TEMPLATE));
    if only_wraps
        && !decides
        && !requests(CKA_TOKEN)
        && template.contains(&(CKA_KEY_TYPE, Value::Ulong(CKK_AES)))
    {
        template.push((CKA_UNWRAP, Value::Bool(true)));
        template.push((CKA_UNWRAP_TEMPLATE, Value::Template(vec![(CKA_DECRYPT, Value::Bool(true))])));
    }
    template
}

/// The result of C_DeriveKey: the handles of the new objects, and any non-secret output.
pub struct DerivedKeys {
    pub handles: Vec<Handle>,
    /// Non-secret output: a protocol version, or initialisation vectors.
    pub public_output: Vec<u8>,
}

/// Derives the public key of a private key. Anyone who can see the private key may do this, regardless of its usage
/// flags and validity dates.
fn derive_public_key(
    session: &OpenSession,
    login: &Option<Arc<Login>>,
    mechanism: &'static Mechanism,
    base: Handle,
    template: Template,
) -> Result<DerivedKeys> {
    let extract_public = mechanism.derive_public_key.ok_or(Error::MechanismInvalid)?;
    // Pass 0 as the required usage flag, because extracting a public key needs none. This also makes the extraction
    // FIPS-approved, even for a key that is too weak to protect new data.
    let base = session.key_for_use(login, base, &KeyUse::new(mechanism, 0, &Params::None))?;
    if base.class() != CKO_PRIVATE_KEY {
        return Err(Error::KeyTypeInconsistent);
    }
    let (material, inherited_attributes) = extract_public(&base)?;
    let mut template = merge_templates(template, &material)?;
    for (kind, value) in inherited_attributes {
        if !template.iter().any(|(attribute, _)| *attribute == kind) {
            template.push((kind, value));
        }
    }
    let (class, caller_role) = (Some(CKO_PUBLIC_KEY), policy::caller_role(login.as_ref()));
    let builder = ObjectBuilder::new(Origin::Created, class, base.key_type(), template, caller_role)?;
    let mut material = import::validate_import(builder.attributes())?;
    material.extend(
        base.object().get(CKA_KEY_GEN_MECHANISM).map(|made_by| (CKA_KEY_GEN_MECHANISM, made_by.clone())),
    );
    base.record_use()?;
    let audit_entry = || build_new_key_audit_entry(Event::Derive, mechanism).detail("from", base.audit_id());
    let handles = session.insert(login, vec![builder.complete(material)?], &audit_entry)?;
    Ok(DerivedKeys { handles, public_output: Vec::new() })
}

type Sources<'a> = DerivationSources<UsableKey<'a>>;

/// Looks up the base key and the keys in `params`, whose handles it replaces with their indices.
fn look_up_sources<'a>(
    session: &OpenSession,
    login: &'a Option<Arc<Login>>,
    NewKeyRequest { mechanism, params, template }: &mut NewKeyRequest,
    base: Handle,
) -> Result<Sources<'a>> {
    let length = template.iter().find_map(|one| match one {
        (CKA_VALUE_LEN, Value::Ulong(length)) => Some(*length),
        _ => None,
    });
    // Some derivations reveal the base key to anyone who can read the derived key. These amount to a copy, so only the
    // base key's owner may perform them, as with C_CopyObject.
    let copies = reveals_sources(mechanism, params, length);
    let look_up = |params: &Params, handle| -> Result<UsableKey<'a>> {
        let key = session.key_for_use(login, handle, &KeyUse::new(mechanism, CKA_DERIVE, params))?;
        if copies {
            let copy = session.slot.token.authorize(session.access(login), Operation::Copy, handle);
            copy.map_err(|error| error.recode(Code::KeyFunctionNotPermitted))?;
        }
        Ok(key)
    };
    let base = look_up(params, base)?;
    let mut inputs = Vec::new();
    for input in params.key_inputs_mut() {
        let BytesOrKey::Key(handle) = *input else { continue };
        *input = BytesOrKey::Input(inputs.len());
        // The parameter was already checked with the base key.
        inputs.push(look_up(&Params::None, handle)?);
    }
    DerivationSources::new(session.slot.token.relaxed_rules(), mechanism, params, length, base, inputs)
}

/// Checks and completes the template of one of `key_count` derived keys. Also returns the key's length, if it has one.
fn prepare_key(
    session: &OpenSession,
    login: &Option<Arc<Login>>,
    sources: &Sources<'_>,
    params: &Params,
    template: Template,
    key_count: usize,
) -> Result<(ObjectBuilder, Option<usize>)> {
    let (token, caller_role) = (&session.slot.token, policy::caller_role(login.as_ref()));
    let prepare = |template| {
        let (builder, length) =
            sources.prepare_derived_key(token.relaxed_rules(), caller_role, params, template, key_count)?;
        session.slot.token.may_create(session.access(login), builder.attributes())?;
        Ok((builder, length))
    };
    let (class, key_type) = (Some(CKO_SECRET_KEY), Some(CKK_GENERIC_SECRET));
    let template = token.apply_slot_defaults(sources.origin(), class, key_type, template, prepare);
    prepare(apply_mail_key_defaults(params, &sources.base, template))
}

impl Library {
    /// Implements C_DeriveKey. The first returned handle is the derived key or data object. It is followed by one key
    /// for each additional template in the mechanism parameter. If an additional template is invalid, `offending` is
    /// set to its index.
    pub fn derive_key(
        &self,
        session: u64,
        mut new: NewKeyRequest,
        base: Handle,
        offending: &mut Option<usize>,
    ) -> Result<DerivedKeys> {
        let (session, mechanism) = (self.session(session)?, new.mechanism);
        let login = session.slot.login.read().clone();
        if mechanism.derive_public_key.is_some() {
            return derive_public_key(&session, &login, mechanism, base, new.template);
        }
        let derive = mechanism.derive.or(mechanism.derive_data).ok_or(Error::MechanismInvalid)?;
        let sources = look_up_sources(&session, &login, &mut new, base)?;
        let (params, allowed) = (&mut new.params, session.slot.token.relaxed_rules());
        let (template, additional_templates) =
            collect_derived_key_templates(params, &sources.base, new.template)?;
        let key_count = 1 + additional_templates.len();
        let (builder, length) = match mechanism.derive_data {
            Some(_) => sources.prepare_derived_data_object(policy::caller_role(login.as_ref()), template)?,
            None => prepare_key(&session, &login, &sources, params, template, key_count)?,
        };
        let mut additional = Vec::new();
        for (index, template) in additional_templates.into_iter().enumerate() {
            *offending = Some(index);
            let (builder, length) = prepare_key(&session, &login, &sources, params, template, key_count)?;
            if let Params::Kdf(kdf) = params {
                kdf.lengths.push(length.ok_or(Error::TemplateIncomplete)?);
            }
            additional.push((builder, length));
        }
        *offending = None;
        session.check_fips_approval(&sources.as_fips_service(params, builder.attributes().key_type()))?;
        sources.all().try_for_each(|key| key.record_use().map(drop))?;
        let inputs: Vec<&Key> = sources.inputs.iter().map(|key| &**key).collect();
        let mut derived =
            derive(&Derivation { mechanism, base: &sources.base, inputs: &inputs, params, length, allowed })?;
        let first = derived.complete(builder, length, allowed)?;
        let audit_entry =
            || build_new_key_audit_entry(Event::Derive, mechanism).detail("from", sources.base.audit_id());
        let handles = if additional.is_empty() {
            vec![session.insert_one(&login, first, &audit_entry)?]
        } else {
            let mut objects = vec![first];
            for (index, (builder, length)) in additional.into_iter().enumerate() {
                *offending = Some(index);
                objects.push(derived.complete(builder, length, allowed)?);
            }
            *offending = None;
            session.insert(&login, objects, &audit_entry)?
        };
        Ok(DerivedKeys { handles, public_output: derived.into_public_output() })
    }
}
