//! C_DeriveKey: derivation of keys and data objects (PKCS#11 3.2 §5.18.5).

use super::keys::{NewKeyRequest, build_new_key_audit_entry};
use super::library::Library;
use super::state::OpenSession;
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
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
use strongroom_token::{KeyUse, Login};

/// Returns the templates of all keys that a call derives, in the order of the derived bytes.
fn collect_derived_key_templates(
    params: &mut Params,
    base: &Key,
    template: Template,
) -> Result<Vec<Template>> {
    let inherited = [CKA_SENSITIVE, CKA_EXTRACTABLE];
    Ok(match params {
        Params::Kdf(kdf) => {
            let all = std::iter::once(template).chain(kdf.additional_keys.drain(..));
            all.map(|one| inherit_flags(one, base, &inherited)).collect()
        }
        // The mechanism determines a master secret's type, length and permitted uses (§6.40.4).
        Params::TlsSecret(TlsSecretParams { master: true, .. }) => vec![merge_templates(
            template,
            &vec![
                (CKA_KEY_TYPE, Value::Ulong(CKK_GENERIC_SECRET)),
                (CKA_VALUE_LEN, Value::Ulong(tls12::MASTER_SECRET_LENGTH as u64)),
                (CKA_ALLOWED_MECHANISMS, Value::Mechanisms(tls12::MASTER_SECRET_MECHANISMS.to_vec())),
            ],
        )?],
        // The client and server MAC keys, and the two keys from the template, inherit the master secret's sensitivity
        // and extractability (§6.40.6).
        Params::TlsKeys(keys) => {
            let sensitivity = inherit_flags(Vec::new(), base, &inherited);
            let of_length = |length: usize| (CKA_VALUE_LEN, Value::Ulong(length as u64));
            let uses = [CKA_SIGN, CKA_VERIFY].map(|usage| (usage, Value::Bool(true)));
            let mac = [&sensitivity[..], &uses, &[of_length(keys.mac)]].concat();
            let key = if keys.key > 0 {
                merge_templates(merge_templates(template, &sensitivity)?, &vec![of_length(keys.key)])?
            } else {
                Vec::new()
            };
            let pairs = [(keys.mac, mac), (keys.key, key)].into_iter().filter(|(length, _)| *length > 0);
            pairs.flat_map(|(_, template)| [template.clone(), template]).collect()
        }
        _ => vec![template],
    })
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

impl Library {
    /// Implements C_DeriveKey. The first returned handle is the derived key or data object. It is followed by one key
    /// for each additional template in the mechanism parameter. If an additional template is invalid, `offending` is
    /// set to its index.
    pub fn derive_key(
        &self,
        session: u64,
        new: NewKeyRequest,
        base: Handle,
        offending: &mut Option<usize>,
    ) -> Result<DerivedKeys> {
        let NewKeyRequest { mechanism, mut params, template } = new;
        let session = self.session(session)?;
        let login = session.slot.login.read().clone();
        if mechanism.derive_public_key.is_some() {
            return derive_public_key(&session, &login, mechanism, base, template);
        }
        let (access, caller_role) = (session.access(&login), policy::caller_role(login.as_ref()));
        let derive = mechanism.derive.or(mechanism.derive_data).ok_or(Error::MechanismInvalid)?;
        let allowed = session.slot.token.relaxed_rules();
        let requested_length = template.iter().find_map(|one| match one {
            (CKA_VALUE_LEN, Value::Ulong(length)) => Some(*length),
            _ => None,
        });
        // Some derivations reveal the base key to anyone who can read the derived key. These amount to a copy, so only
        // the base key's owner may perform them, as with C_CopyObject.
        let copies = reveals_sources(mechanism, &params, requested_length);
        let look_up = |params: &Params, handle| {
            let key = session.key_for_use(&login, handle, &KeyUse::new(mechanism, CKA_DERIVE, params))?;
            if copies {
                let copy = session.slot.token.authorize(access, Operation::Copy, handle);
                copy.map_err(|_| Error::KeyFunctionNotPermitted)?;
            }
            Ok(key)
        };
        let base = look_up(&params, base)?;
        let mut inputs = Vec::new();
        for input in params.key_handle_inputs_mut() {
            let BytesOrKey::Key(handle) = *input else { continue };
            // Look up an additional input key. Pass no mechanism parameter, because the parameter was already checked
            // with the base key.
            let key = look_up(&Params::None, handle)?;
            *input = BytesOrKey::Input(inputs.len());
            inputs.push(key);
        }
        let sources = DerivationSources::new(allowed, mechanism, &params, requested_length, base, inputs)?;
        let mut builders = Vec::new();
        let templates = collect_derived_key_templates(&mut params, &sources.base, template)?;
        let key_count = templates.len();
        for (index, template) in templates.into_iter().enumerate() {
            *offending = index.checked_sub(1);
            let made = if mechanism.derive_data.is_some() {
                sources.prepare_derived_data_object(caller_role, template)?
            } else {
                let made = |template| {
                    let made =
                        sources.prepare_derived_key(allowed, caller_role, &params, template, key_count)?;
                    policy::may_create(access, made.0.attributes())?;
                    Ok(made)
                };
                let (class, key_type) = (Some(CKO_SECRET_KEY), Some(CKK_GENERIC_SECRET));
                let template =
                    session.slot.token.apply_slot_defaults(sources.origin(), class, key_type, template, made);
                made(apply_mail_key_defaults(&params, &sources.base, template))?
            };
            if let (1.., Params::Kdf(kdf)) = (index, &mut params) {
                kdf.lengths.push(made.1.ok_or(Error::TemplateIncomplete)?);
            }
            builders.push(made);
        }
        *offending = None;
        let output_key_type = builders.first().and_then(|(builder, _)| builder.attributes().key_type());
        session.check_fips_approval(&sources.as_fips_service(&params, output_key_type))?;
        for key in sources.all() {
            key.record_use()?;
        }
        let mut derived = derive(&Derivation {
            mechanism,
            base: &sources.base,
            inputs: &sources.inputs.iter().map(|key| &**key).collect::<Vec<_>>(),
            params: &params,
            length: builders.first().and_then(|(_, length)| *length),
            allowed,
        })?;
        let mut objects = Vec::new();
        for (index, (builder, length)) in builders.into_iter().enumerate() {
            *offending = index.checked_sub(1);
            objects.push(derived.complete(builder, length, allowed)?);
        }
        *offending = None;
        let audit_entry =
            || build_new_key_audit_entry(Event::Derive, mechanism).detail("from", sources.base.audit_id());
        Ok(DerivedKeys {
            public_output: derived.into_public_output(),
            handles: session.insert(&login, objects, &audit_entry)?,
        })
    }
}
