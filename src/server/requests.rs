//! Executes the requests of one native-protocol connection (docs/specification/protocol.md): PKCS#11 functions, and the extra
//! requests for session recovery and read-your-writes consistency.

use super::callers::Caller;
use super::clients::AdmittedClient;
use super::reasons;
use cryptoki_sys::{CK_RV, CKR_OK};
use std::path::PathBuf;
use strongroom_base::error::{Cause, Error, Result};
use strongroom_crypto::guarded::heap;
use strongroom_pkcs11::enabled_mechanisms;
use strongroom_pkcs11::remote::{ServedCall, reply};
use strongroom_protocol::function::Function;
use strongroom_protocol::native::{MessageWriter, Request};
use strongroom_protocol::prefetch::{MAX_BATCH_LENGTH, encode_mechanisms};
use strongroom_protocol::response::{self, Trailer};
use strongroom_session::Library;
use strongroom_session::application::Application;
use strongroom_token::{SealedObject, Token, boot_id, idempotency};

pub(crate) struct RequestExecutor<'a> {
    application: &'a Application<'static>,
    client: &'a AdmittedClient<'a>,
    /// The caller identity that is bound into encrypted copies of session objects, so that only this caller can restore
    /// them after a restart or failover.
    scope: Vec<u8>,
    /// Whether the previous request logged in or set a new PIN.
    pin_just_verified: bool,
    /// The files in which this connection's logins were saved, so that the client can resume them after a service
    /// restart.
    pub(crate) login_files: Vec<PathBuf>,
}

/// Returns the caller identity that is bound into encrypted copies of the caller's session objects. The identity of a
/// remote client stays valid until the client is revoked, and that of a Unix account until the machine reboots.
fn session_object_owner_identity(caller: &Caller) -> Vec<u8> {
    match &caller.enrolled {
        Some(enrolled) => [b"client ", enrolled.client.ticket_secret()].concat(),
        None => {
            [&b"account "[..], &boot_id().unwrap_or_default(), caller.account.to_string().as_bytes()].concat()
        }
    }
}

impl<'a> RequestExecutor<'a> {
    pub(crate) fn new(
        application: &'a Application<'static>,
        client: &'a AdmittedClient<'a>,
    ) -> RequestExecutor<'a> {
        RequestExecutor {
            application,
            client,
            scope: session_object_owner_identity(client.caller()),
            pin_just_verified: false,
            login_files: Vec::new(),
        }
    }

    /// Executes a request, writes its response, and returns the call's PKCS#11 return code. `Err(HostMemory)` means
    /// that the request was not executed and no response was written.
    pub(crate) fn execute(&mut self, request: &Request<'_>, response: &mut MessageWriter) -> Result<CK_RV> {
        use Function::*;
        let pin_just_verified = std::mem::take(&mut self.pin_just_verified);
        let Some(function) = Function::from_name(request.name) else {
            return Ok(response.write_error(&Error::FunctionNotSupported));
        };
        let (served, created) = match function {
            KeepLogin | RestoreLogin | RestoreObject | CatchUp => {
                let error =
                    self.execute_protocol_request(function, request, pin_just_verified, response).err();
                error.iter().for_each(Error::log);
                let code = error.as_ref().map_or(CKR_OK, |error| response.write_error(error));
                (Ok(ServedCall { code, error }), Vec::new())
            }
            _ => idempotency::with_idempotency_key(request, || {
                self.application.run(|| reply(function, request, response))
            }),
        };
        let ServedCall { code, error } = served?;
        self.pin_just_verified =
            code == CKR_OK && matches!(function, C_Login | C_LoginUser | C_SetPIN | C_InitPIN);
        if request.wants_trailer {
            let session = request.words.first().copied().unwrap_or_default();
            let library = self.application.library();
            let changed = match function {
                _ if code != CKR_OK => Vec::new(),
                C_SetAttributeValue => request.words[1..2].to_vec(),
                // A PIN change may have replaced the keys that encrypt the client's copies of its private session
                // objects, so send it new copies.
                KeepLogin => {
                    library.private_session_objects(session).inspect_err(Error::log).unwrap_or_default()
                }
                _ => created,
            };
            let sealed = self.seal(session, &changed);
            let objects = sealed.iter().map(|one| response::TrailerObject {
                handle: one.handle,
                is_private: one.is_private,
                sealed: &one.bytes,
            });
            let status =
                function.affects_operations(&request.words).then(|| library.operation_status(session));
            let is_privileged = || self.client.caller().account.is_privileged();
            let shown = error.as_ref().map(|error| reasons::filter_for_pkcs11_call(error, is_privileged()));
            let reasons = shown.iter().flatten().map(|(code, text)| (*code, &**text)).collect();
            let is_damage = error.as_ref().is_some_and(Error::is_damage);
            let is_key_closed = error.is_some_and(|error| error.is(Cause::KeyClosed));
            let prefetch = Prefetch::gather(library, function, request);
            Trailer {
                status,
                objects: objects.collect(),
                reasons,
                is_key_closed,
                is_damage,
                ..prefetch.to_trailer()
            }
            .write(response);
        }
        Ok(code)
    }

    /// Returns encrypted copies of the session objects among `handles`. The client keeps them, to restore the objects
    /// after a service restart or failover. If an object cannot be encrypted, its copy is empty and it cannot be
    /// restored.
    fn seal(&self, session: u64, handles: &[u64]) -> Vec<SealedObject> {
        let seal = |&handle| {
            let unsealed = |_| Some(SealedObject { handle, is_private: false, bytes: Vec::new() });
            self.application
                .library()
                .seal_object(session, &self.scope, handle)
                .inspect_err(Error::log)
                .unwrap_or_else(unsealed)
        };
        handles.iter().filter_map(seal).collect()
    }

    /// Writes the response only if the request succeeds.
    fn execute_protocol_request(
        &mut self,
        function: Function,
        request: &Request<'_>,
        pin_just_verified: bool,
        response: &mut MessageWriter,
    ) -> Result<()> {
        let library = self.application.library();
        let word = |index: usize| request.words.get(index).copied().unwrap_or_default();
        let input = request.first_input().unwrap_or_default();
        let client = self.client.caller().enrolled.as_ref().map(|enrolled| &enrolled.client);
        let mut password_version = None;
        let output = match function {
            Function::KeepLogin if !pin_just_verified => Err(Error::UserNotLoggedIn),
            Function::KeepLogin => library.make_login_resumable(word(0), |token, login| {
                password_version = (word(1) != 0).then(|| login.credential_version());
                match client {
                    Some(client) => token.issue_ticket(login, client).map(Some),
                    None => {
                        let (secret, file) = token.save_resumable_login(login)?;
                        self.login_files.push(file);
                        Ok(Some(secret))
                    }
                }
            }),
            Function::RestoreLogin => {
                let (max_age, replaced_version) =
                    (self.client.max_login_age(), request.words.get(2).copied());
                let authenticate = |token: &Token| match client {
                    Some(client) => token.log_in_by_ticket(input, client, max_age, replaced_version),
                    None => token.resume_login(input, max_age, replaced_version),
                };
                library.resume_login(word(0), word(1), authenticate).map(|()| None)
            }
            Function::RestoreObject => {
                library.restore_object(word(0), &self.scope, word(1), input).map(|()| None)
            }
            Function::CatchUp => {
                library.token(word(0)).and_then(|token| token.wait_for_write_tokens(input)).map(|()| None)
            }
            _ => Err(Error::FunctionNotSupported),
        }?;
        response.word(CKR_OK);
        response.count(output.iter().len() + password_version.iter().len());
        if let Some(secret) = output {
            response.word(0);
            response.bytes(&secret);
        }
        if let Some(version) = password_version {
            response.word(word(1));
            response.bytes(&version.to_le_bytes());
        }
        Ok(())
    }
}

/// The prefetched data for the trailer of one response.
#[derive(Default)]
pub(crate) struct Prefetch {
    objects: Vec<(u64, MessageWriter)>,
    mechanisms: Option<Vec<u8>>,
    signature_length: Option<u64>,
}

impl Prefetch {
    /// Gathers the data after the request's function has run. A prefetch is optional: whatever fails, or does not fit
    /// the caller's memory quota, is left out, and the program learns of an error when it asks for that object.
    pub(crate) fn gather(library: &Library, function: Function, request: &Request<'_>) -> Prefetch {
        let (Some(handles), Some(&session_or_slot)) = (&request.prefetch, request.words.first()) else {
            return Prefetch::default();
        };
        let objects = |objects| Prefetch { objects, ..Prefetch::default() };
        let gather = || match function {
            Function::C_GetAttributeValue => {
                // The objects are in memory twice: by themselves, and in the response.
                heap::check_allocation(2 * MAX_BATCH_LENGTH)?;
                library.prefetch(session_or_slot, handles).map(objects)
            }
            Function::C_FindObjectsInit => library.prefetch_next_result(session_or_slot).map(objects),
            Function::C_GetMechanismList | Function::C_GetMechanismInfo => {
                let mechanisms = encode_mechanisms(enabled_mechanisms(library, session_or_slot)?);
                Ok(Prefetch { mechanisms: Some(mechanisms), ..Prefetch::default() })
            }
            Function::C_SignInit => {
                let signature_length = Some(library.signature_length(session_or_slot)? as u64);
                Ok(Prefetch { signature_length, ..Prefetch::default() })
            }
            _ => Ok(Prefetch::default()),
        };
        gather().unwrap_or_default()
    }

    pub(crate) fn to_trailer(&self) -> Trailer<'_> {
        Trailer {
            prefetched_objects: self
                .objects
                .iter()
                .map(|(handle, encoded)| (*handle, encoded.written()))
                .collect(),
            mechanisms: self.mechanisms.as_deref(),
            signature_length: self.signature_length,
            ..Trailer::default()
        }
    }
}
