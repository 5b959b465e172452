//! C_DeriveKey: derivation of keys and data objects (PKCS#11 3.2 §5.18.5).

use super::keys::{NewKey, made_of, note};
use super::library::Library;
use super::state::Session;
use crate::audit::Event;
use crate::token::policy::attacks::{Sources, completed, copies};
use crate::token::policy::{self, Operation};
use crate::token::{KeyUse, Login};
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_model::mechanism::params::{Input, TlsSecret};
use strongroom_model::mechanism::{Key, Mechanism, Params, import, tls12};
use strongroom_model::object::template::{Draft, Origin, merge};
use strongroom_model::object::{Object, Template, Value};
use strongroom_model::token::Handle;

/// Returns the templates of all keys that a call derives, in the order of the derived bytes.
fn templates(params: &mut Params, base: &Key, template: Template) -> Result<Vec<Template>> {
    let inherited = [CKA_SENSITIVE, CKA_EXTRACTABLE];
    Ok(match params {
        Params::Kdf(kdf) => {
            let all = std::iter::once(template).chain(kdf.more.drain(..));
            all.map(|one| completed(one, base, &inherited)).collect()
        }
        // The mechanism determines a master secret's type, length and permitted uses (§6.40.4).
        Params::TlsSecret(TlsSecret { master: true, .. }) => vec![merge(
            template,
            &vec![
                (CKA_KEY_TYPE, Value::Ulong(CKK_GENERIC_SECRET)),
                (CKA_VALUE_LEN, Value::Ulong(tls12::MASTER as u64)),
                (CKA_ALLOWED_MECHANISMS, Value::Mechanisms(tls12::MASTER_USES.to_vec())),
            ],
        )?],
        // The client and server MAC keys, and the two keys from the template, inherit the master secret's sensitivity
        // and extractability (§6.40.6).
        Params::TlsKeys(keys) => {
            let hidden = completed(Vec::new(), base, &inherited);
            let of_length = |length: usize| (CKA_VALUE_LEN, Value::Ulong(length as u64));
            let uses = [CKA_SIGN, CKA_VERIFY].map(|usage| (usage, Value::Bool(true)));
            let mac = [&hidden[..], &uses, &[of_length(keys.mac)]].concat();
            let key = if keys.key > 0 {
                merge(merge(template, &hidden)?, &vec![of_length(keys.key)])?
            } else {
                Vec::new()
            };
            let pairs = [(keys.mac, mac), (keys.key, key)].into_iter().filter(|(length, _)| *length > 0);
            pairs.flat_map(|(_, template)| [template.clone(), template]).collect()
        }
        _ => vec![template],
    })
}

/// The result of a derivation.
pub struct Derived {
    pub handles: Vec<Handle>,
    /// Non-secret output: a protocol version, or initialisation vectors.
    pub told: Vec<u8>,
}

/// Derives the public key of a private key. Anyone who can see the private key may do this, regardless of its usage
/// flags and validity dates.
fn public_half(
    session: &Session,
    login: &Option<Arc<Login>>,
    mechanism: &'static Mechanism,
    base: Handle,
    template: Template,
) -> Result<Derived> {
    let half = mechanism.public_half.ok_or(Error::MechanismInvalid)?;
    // Usage 0 also means that extracting the public key is approved even if the key is too weak to protect new data.
    let base = session.key_for_use(login, base, &KeyUse::new(mechanism, 0, &Params::None))?;
    if base.class() != CKO_PRIVATE_KEY {
        return Err(Error::KeyTypeInconsistent);
    }
    let (material, follows) = half(&base)?;
    let mut template = merge(template, &material)?;
    for (kind, value) in follows {
        if !template.iter().any(|(said, _)| *said == kind) {
            template.push((kind, value));
        }
    }
    let (class, asker) = (Some(CKO_PUBLIC_KEY), policy::asker(login.as_ref()));
    let draft = Draft::new(Origin::Created, class, base.key_type(), template, asker)?;
    let mut material = import::examine(draft.attributes())?;
    material.extend(
        base.object().get(CKA_KEY_GEN_MECHANISM).map(|made_by| (CKA_KEY_GEN_MECHANISM, made_by.clone())),
    );
    base.record()?;
    let note = || note(Event::Derive, mechanism).detail("from", base.id());
    let handles = session.insert(login, vec![draft.complete(material)?], &note)?;
    Ok(Derived { handles, told: Vec::new() })
}

impl Library {
    /// C_DeriveKey. Returns the new key or data object first, then the keys for any templates in the mechanism
    /// parameter. If one of those templates is invalid, `offending` is set to its index.
    pub fn derive_key(
        &self,
        session: u64,
        new: NewKey,
        base: Handle,
        offending: &mut Option<usize>,
    ) -> Result<Derived> {
        let NewKey { mechanism, mut params, template } = new;
        let session = self.session(session)?;
        let login = session.slot.login.read().clone();
        if mechanism.public_half.is_some() {
            return public_half(&session, &login, mechanism, base, template);
        }
        let (access, asker) = (session.access(&login), policy::asker(login.as_ref()));
        let derive = mechanism.derive.or(mechanism.derive_data).ok_or(Error::MechanismInvalid)?;
        let allowed = session.slot.token.allowed();
        let long = template.iter().find_map(|one| match one {
            (CKA_VALUE_LEN, Value::Ulong(length)) => Some(*length),
            _ => None,
        });
        // Anyone who can read such a derived key also knows the base key. So only the base key's owner may derive it,
        // as with C_CopyObject.
        let copies = copies(mechanism, &params, long);
        let look_up = |params: &Params, handle| {
            let key = session.key_for_use(&login, handle, &KeyUse::new(mechanism, CKA_DERIVE, params))?;
            if copies {
                let copy = session.slot.token.may(access, Operation::Copy, handle);
                copy.map_err(|_| Error::KeyFunctionNotPermitted)?;
            }
            Ok(key)
        };
        let base = look_up(&params, base)?;
        let mut inputs = Vec::new();
        for input in params.inputs() {
            let Input::Key(handle) = *input else { continue };
            // The parameter was checked with the base key.
            let key = look_up(&Params::None, handle)?;
            *input = Input::Value(key.value().into());
            inputs.push(key);
        }
        let sources = Sources::new(allowed, mechanism, &params, long, base, inputs)?;
        let mut drafts = Vec::new();
        let templates = templates(&mut params, &sources.base, template)?;
        let many = templates.len();
        for (place, template) in templates.into_iter().enumerate() {
            *offending = place.checked_sub(1);
            let made = if mechanism.derive_data.is_some() {
                sources.data(asker, template)?
            } else {
                let made = |template| {
                    let made = sources.key(allowed, asker, &params, template, many)?;
                    policy::may_make(access, made.0.attributes())?;
                    Ok(made)
                };
                let usual = (Some(CKO_SECRET_KEY), Some(CKK_GENERIC_SECRET));
                made(session.slot.token.with_defaults(sources.origin(), usual, template, made))?
            };
            if let (1.., Params::Kdf(kdf)) = (place, &mut params) {
                kdf.lengths.push(made.1.ok_or(Error::TemplateIncomplete)?);
            }
            drafts.push(made);
        }
        *offending = None;
        let makes = drafts.first().and_then(|(draft, _)| draft.attributes().key_type());
        session.judge(&sources.service(&params, makes))?;
        for key in sources.all() {
            key.record()?;
        }
        let first = drafts.first().and_then(|(_, length)| *length);
        let derived = derive(sources.base.unrecorded(), params, first)?;
        let mut rest = &derived[..];
        let mut objects = Vec::new();
        for (place, (draft, length)) in drafts.into_iter().enumerate() {
            *offending = place.checked_sub(1);
            let cut = rest.split_at_checked(length.unwrap_or(rest.len())).ok_or(Error::GeneralError)?;
            objects.push(made(draft, cut.0)?);
            rest = cut.1;
        }
        *offending = None;
        let note = || note(Event::Derive, mechanism).detail("from", sources.base.id());
        Ok(Derived { told: rest.to_vec(), handles: session.insert(&login, objects, &note)? })
    }
}

/// Completes a new object with its derived bytes.
fn made(draft: Draft, bytes: &[u8]) -> Result<Object> {
    match draft.attributes().key_type() {
        Some(_) => made_of(draft, bytes.into()),
        None => draft.complete(vec![(CKA_VALUE, Value::Bytes(bytes.to_vec()))]),
    }
}
