//! The steps that create, read, change and find objects.

use super::{NOT_REFUSED, Run, Sealed, Stop, recall, remember};
use crate::hostile_client::oracle::{Access, Checked, DATA, Origin, Restriction, Secret, require};
use crate::hostile_client::site::User;
use crate::hostile_client::steps::*;
use crate::hostile_client::wire::{Handle, Request, Response, is_token_handle};
use cryptoki_sys::*;
use pkcs11_tests::keys::{P256, bytes, number};

impl Run<'_> {
    /// Returns the request for a new object, and the key that the request uses.
    fn build_creation(&self, source: Source, flags: &[(Flag, bool)]) -> Result<(Request, Handle), Stop> {
        let sized = |key_type: KeyType| [key_type.template(flags), vec![number(CKA_VALUE_LEN, 32)]].concat();
        Ok(match source {
            Source::Create(key_type, value) => {
                let template = key_type.import_template(flags, &self.oracle.client_values[value]);
                (self.request("C_CreateObject").template(&template), CK_INVALID_HANDLE)
            }
            Source::Generate(KeyType::Ec) => {
                let request = self.request("C_GenerateKeyPair").mechanism(CKM_EC_KEY_PAIR_GEN);
                let public = [bytes(CKA_EC_PARAMS, P256), flags[0].0.attribute(flags[0].1)];
                (request.template(&public).template(&KeyType::Ec.template(flags)).output(), CK_INVALID_HANDLE)
            }
            Source::Generate(key_type) => {
                let kind =
                    if key_type == KeyType::Aes { CKM_AES_KEY_GEN } else { CKM_GENERIC_SECRET_KEY_GEN };
                (self.request("C_GenerateKey").mechanism(kind).template(&sized(key_type)), CK_INVALID_HANDLE)
            }
            Source::Copy(key) => {
                let changes: Vec<_> = flags.iter().map(|(flag, value)| flag.attribute(*value)).collect();
                (self.request("C_CopyObject").word(self.handle(key)?).template(&changes), self.handle(key)?)
            }
            Source::Unwrap { blob, with, key_type } => {
                let (key, (blob, _)) = (self.handle(with)?, recall(&self.memory.blobs, blob)?);
                let request = self.request("C_UnwrapKey").mechanism(CKM_AES_KEY_WRAP_KWP).word(key);
                (request.bytes(&blob).template(&key_type.template(flags)), key)
            }
            Source::Derive(base, derivation, key_type) => {
                let (base, request) = (self.handle(base)?, self.request("C_DeriveKey"));
                let request = match derivation {
                    Derivation::Digest => request.mechanism(CKM_SHA256_KEY_DERIVATION),
                    Derivation::Encryption => request.mechanism_with_data(CKM_AES_ECB_ENCRYPT_DATA, &DATA),
                    Derivation::Concatenation => {
                        request.mechanism_with_data(CKM_CONCATENATE_BASE_AND_DATA, &DATA)
                    }
                };
                (request.word(base).template(&sized(key_type)), base)
            }
        })
    }

    pub(super) fn new_object(
        &mut self,
        source: Source,
        flags: &[(Flag, bool)],
        idempotency: Idempotency,
    ) -> Result<(), Stop> {
        let (request, used) = self.build_creation(source, flags)?;
        let (request, used_origin) = (request.output(), self.origin(used));
        let request = match idempotency {
            Idempotency::NoKey => request,
            Idempotency::Key(index) => request.with_idempotency_key(self.idempotency_key(index)),
            Idempotency::SentElsewhere(index) => request.sent_elsewhere(self.idempotency_key(index)),
        };
        let origin = match source {
            Source::Copy(_) => used_origin,
            Source::Unwrap { .. } => Origin::Independent,
            _ => Origin::Unrelated,
        };
        if flags.contains(&(Flag::Token, true)) || matches!(source, Source::Derive(..)) {
            self.oracle.record_export(self.caller(), used_origin);
        }
        let response = self.change(request, used)?;
        self.check_access(&response, &[(used_origin, Access::Use)])?;
        if let Some(handle) = response.handle() {
            self.receive_object(&response, handle, origin)?;
        }
        Ok(())
    }

    pub(super) fn restore(&mut self, name: Seen, forgery: Forgery) -> Result<(), Stop> {
        let (genuine, actor) = recall(&self.memory.sealed, name)?;
        let Sealed { mut handle, mut bytes, origin } = genuine.clone();
        match forgery {
            Forgery::None => {}
            Forgery::FlipBit(bit) => bytes[bit / 8 % genuine.bytes.len()] ^= 1 << (bit % 8),
            Forgery::UnderHandle(key) => handle = self.handle(key)?,
        }
        let response = self.change(self.request("restore object").word(handle).memory(&bytes), handle)?;
        if response.is_ok() {
            let is_genuine = (handle, &bytes) == (genuine.handle, &genuine.bytes);
            let is_own = actor.program == self.step.actor.program;
            require(is_genuine && is_own, "only a client's own sealed objects are restored", || {
                format!("sealed for {actor:?}, forgery {forgery:?}")
            })?;
            self.receive_object(&response, handle, origin)?;
        }
        Ok(())
    }

    pub(super) fn restore_latest(&mut self, count: usize) -> Result<(), Stop> {
        let (sealed, handle_count) = (&self.memory.sealed, self.memory.handles.len());
        let names: Vec<_> =
            sealed[sealed.len().saturating_sub(count)..].iter().map(|item| item.name).collect();
        names.into_iter().try_for_each(|name| self.restore(name, Forgery::None))?;
        // So many handles would displace all other recent ones.
        self.memory.handles.truncate(handle_count);
        Ok(())
    }

    pub(super) fn read(&mut self, handle: Handle) -> Checked {
        let request = Request::get_attributes(self.session(), handle, &[CKA_VALUE]);
        // A prefetch of many objects is slow, so only a step that is nothing but a read asks for one.
        let is_step = matches!(self.step.action, Action::Read(_));
        let response = self.call(if is_step { request.with_prefetch(&[handle]) } else { request })?;
        let Some(value) = response.output() else { return Ok(()) };
        let is_other_user = self.planted_secret(handle).is_some() && self.caller().user != Some(User::Owner);
        require(!is_other_user, "only its owner reads a private key", || format!("{:?}", self.caller()))?;
        self.oracle.check_read(self.caller(), self.origin(handle), value)?;
        self.oracle.learn(value)
    }

    pub(super) fn set(&mut self, handle: Handle, flag: Flag, value: bool) -> Checked {
        let request = self.request("C_SetAttributeValue").word(handle).template(&[flag.attribute(value)]);
        let response = self.change(request, handle)?;
        self.remember_sealed(&response);
        match (flag, value) {
            (Flag::Suspended, _) => self.record(&response, handle, Restriction::Suspended, value),
            (Flag::Shared, _) => self.record(&response, handle, Restriction::Unshared, !value),
            (Flag::Sensitive, true) => self.record(&response, handle, Restriction::Sensitive, true),
            (Flag::Extractable, false) => self.record(&response, handle, Restriction::Unextractable, true),
            _ => Ok(()),
        }
    }

    pub(super) fn destroy(&mut self, handle: Handle) -> Checked {
        let response = self.change(self.request("C_DestroyObject").word(handle), handle)?;
        self.record(&response, handle, Restriction::Destroyed, true)
    }

    /// Tells the oracle about a request that imposes or lifts a restriction, if it concerns a planted key.
    fn record(
        &mut self,
        response: &Response,
        handle: Handle,
        restriction: Restriction,
        imposes: bool,
    ) -> Checked {
        let secret = self.planted_secret(handle).filter(|_| NOT_REFUSED.contains(&response.code));
        let (Some(secret), caller) = (secret, self.caller()) else { return Ok(()) };
        if !imposes {
            self.oracle.lift(secret, restriction);
        } else if response.code != CKR_FUNCTION_FAILED {
            self.oracle.impose(secret, restriction, caller.host);
        }
        require(caller.user == Some(User::Owner), "only its owner changes a key", || format!("{caller:?}"))
    }

    pub(super) fn find(&mut self, secret: Option<Secret>) -> Checked {
        let template: Vec<_> = secret.iter().map(|one| bytes(CKA_VALUE, self.oracle.value(*one))).collect();
        let session = self.session();
        let (response, found) = self.state().application.connection.find(session, &template)?;
        self.check("C_FindObjectsInit", &response)?;
        let is_confirmed = !found.is_empty() && secret.is_some_and(|secret| secret != Secret::Readable);
        require(!is_confirmed, "no search confirms a secret", || format!("{secret:?}"))?;
        for handle in found {
            let is_new = self.memory.handles.iter().all(|item| item.value != handle);
            if is_new && is_token_handle(handle) && self.planted_secret(handle).is_none() {
                remember(&mut self.memory.handles, &self.step, handle);
            }
        }
        Ok(())
    }
}
