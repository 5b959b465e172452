//! Runs a cryptographic operation over input of any length, falling back to other versions of the key where needed.

use super::default_mechanism::KeyProfile;
use super::versions;
use crate::crypto::default_mechanism::MechanismChoice;
use crate::crypto::input::InputSource;
use crate::crypto::signature;
use crate::key::names::argument;
use crate::key::state::{self, KeyState};
use crate::parameters::PreparedParams;
use cryptoki_sys::*;
use std::rc::Rc;
use strongroom_base::error::{Cause, Code, Error};
use strongroom_base::hint::hint;
use strongroom_base::notices::queue_notice;
use strongroom_client::admin::{OperationInput, PipelinedOperation, Session};
use strongroom_crypto::Secret;
use strongroom_model::Purpose;
use strongroom_model::mechanism::{Mechanism, ParamShape};
use strongroom_model::object::Value;
use strongroom_protocol::admin::report::Failure;

/// The length in bytes of the AES-GCM tag that `crypto encrypt` appends.
const GCM_TAG_LENGTH: usize = 16;

/// Why an operation ended early: the token refused it, or the data could not be read or written.
pub enum OperationError {
    Refused(Error),
    Failed(Failure),
}

impl From<Error> for OperationError {
    fn from(error: Error) -> OperationError {
        OperationError::Refused(error)
    }
}

impl From<Failure> for OperationError {
    fn from(failure: Failure) -> OperationError {
        OperationError::Failed(failure)
    }
}

impl From<OperationError> for Failure {
    fn from(ended: OperationError) -> Failure {
        match ended {
            OperationError::Refused(error) => error.into(),
            OperationError::Failed(failure) => failure,
        }
    }
}

/// A callback that receives the output in chunks.
pub(crate) type ChunkCallback<'a> = &'a mut dyn FnMut(&[u8]) -> Result<(), Failure>;

/// Builds the failure for an operation that could not start, with advice if the key's state is the cause.
pub fn build_start_error(session: &Session, key: u64, error: Error) -> Failure {
    if error != Error::KeyFunctionNotPermitted {
        return error.into();
    }
    let values = session.attributes(key, state::STATE_ATTRIBUTES).unwrap_or_default();
    let (condition, next) = match state::compute_key_state(&values, state::date_days_from_now(0)) {
        KeyState::Suspended => ("is suspended", state::format_suspension_advice("KEY")),
        KeyState::NotYetValid | KeyState::Expired => (
            "is outside its validity period",
            hint!(
                "the key's owner can change its validity period: `strongroom key set-validity KEY --from DATE --until DATE`."
            ),
        ),
        KeyState::Replaced => (
            "is a retired version",
            hint!(
                "use the newer version: `strongroom key versions KEY`. A closed key's approvers can extend this one, with \
                `key set-validity`."
            ),
        ),
        _ if error.is(Cause::KeyClosed) => {
            ("is closed", hint!("have its approvers open it: see `strongroom key open --help`."))
        }
        _ => ("may not be used for this operation", error.remedy().into()),
    };
    Failure { message: format!("The key {condition}. ({error})"), ..error.into() }.hint(next)
}

/// The logged-in user, who is asked again if a key has `CKA_ALWAYS_AUTHENTICATE`.
pub trait KeyUser {
    fn password(&mut self) -> Result<Secret, Failure>;
}

/// Logs in again for the operation that was just started (`CKU_CONTEXT_SPECIFIC`), if the key has
/// `CKA_ALWAYS_AUTHENTICATE`.
pub(crate) fn reauthenticate(
    user: &mut dyn KeyUser,
    session: &Session,
    key: u64,
    purpose: Purpose,
) -> Result<(), Failure> {
    let read_always_authenticate = || session.attributes(key, [CKA_ALWAYS_AUTHENTICATE]);
    if !matches!(purpose, Purpose::Sign | Purpose::Decrypt)
        || read_always_authenticate()? != [Ok(Value::Bool(true))]
    {
        return Ok(());
    }

    session.confirm(user.password()?).map_err(|error| {
        error.explain(|code| match code {
            Code::FunctionNotSupported => Failure::new(
                "This key requires the password for each use, which the service does not support.",
            )
            .hint("restart the service with the installed version."),
            _ => code.into(),
        })
    })
}

/// Feeds the input to an operation that has been started, and finishes it.
pub fn run(
    session: &Session,
    purpose: Purpose,
    source: &mut InputSource,
    emit: ChunkCallback<'_>,
) -> Result<(), OperationError> {
    let chunk_size = session.max_part_length();
    if let Some(data) = source.read_all(chunk_size)? {
        return Ok(emit(&session.one_shot(purpose, data)?)?);
    }
    source.for_each_chunk(chunk_size, u64::MAX, |part| {
        Ok::<_, OperationError>(emit(&session.update(purpose, part)?)?)
    })?;
    Ok(emit(&session.end(purpose)?)?)
}

/// Feeds the input to a verification that has been started, and finishes it.
pub(crate) fn run_verification(
    session: &Session,
    source: &mut InputSource,
    signature: &[u8],
) -> Result<(), OperationError> {
    let chunk_size = session.max_part_length();
    if let Some(data) = source.read_all(chunk_size)? {
        return Ok(session.verify_whole(data, signature)?);
    }
    source
        .for_each_chunk(chunk_size, u64::MAX, |part| Ok::<_, OperationError>(session.verify_update(part)?))?;
    Ok(session.verify_end(signature)?)
}

/// Decrypts a long AES-GCM ciphertext in two passes: the first verifies the tag, and the second produces the plaintext.
/// No unauthenticated plaintext is released, and the data does not have to fit in memory.
fn decrypt_in_two_passes(
    session: &Session,
    source: &mut InputSource,
    emit: ChunkCallback<'_>,
) -> Result<(), OperationError> {
    let (chunk_size, length) = (session.max_part_length(), source.length().unwrap_or_default());
    let body = length.checked_sub(GCM_TAG_LENGTH as u64).ok_or(Error::EncryptedDataLenRange)?;
    let tag = source.last(GCM_TAG_LENGTH)?;
    source.for_each_chunk(chunk_size, body, |part| Ok::<_, OperationError>(session.check(part, false)?))?;
    session.check(tag, true)?;
    source.for_each_chunk(chunk_size, body, |part| {
        Ok::<_, OperationError>(emit(&session.update(Purpose::Decrypt, part)?)?)
    })?;
    session.end(Purpose::Decrypt)?;
    Ok(())
}

/// A prepared operation: its key, mechanism, parameters and input.
pub struct CryptoTask {
    pub purpose: Purpose,
    pub mechanism: &'static Mechanism,
    pub session: Rc<Session>,
    pub key: u64,
    pub profile: KeyProfile,
    pub source: InputSource,
    pub started: PreparedParams,
}

impl CryptoTask {
    /// Starts the operation with a version of the key. Returns the IV to prepend to the ciphertext.
    fn start(&self, user: &mut dyn KeyUser, key: u64) -> Result<Vec<u8>, Failure> {
        let (session, started) = (&self.session, &self.started);
        let iv = session
            .start(self.purpose, self.mechanism, started.params.clone(), Some(key))
            .map_err(|error| build_start_error(session, key, error))?;
        if key != self.key || self.profile.always_authenticate {
            reauthenticate(user, session, key, self.purpose)?;
        }
        Ok(iv.unwrap_or_else(|| started.fresh_iv.clone()))
    }

    /// Runs the signing or encryption operation, and passes its output to `emit`.
    pub fn run(mut self, user: &mut dyn KeyUser, emit: ChunkCallback<'_>) -> Result<(), Failure> {
        if self.purpose == Purpose::Sign
            && !self.profile.always_authenticate
            && let Some(data) = self.source.read_all(self.session.max_part_length())?
        {
            let Self { purpose, mechanism, key, .. } = self;
            let operation = PipelinedOperation { purpose, mechanism, params: self.started.params, key };
            let signed =
                self.session.run_each(&operation, &[OperationInput { data: &data, signature: &[] }]).pop();
            let signed = signed.unwrap_or(Err(Error::GeneralError));
            return emit(&signed.map_err(|error| build_start_error(&self.session, key, error))?);
        }
        emit(&self.start(user, self.key)?)?;
        Ok(run(&self.session, self.purpose, &mut self.source, emit)?)
    }

    /// Runs a decryption that has been started.
    fn decrypt(&mut self, emit: ChunkCallback<'_>) -> Result<(), OperationError> {
        let (session, source) = (&self.session, &mut self.source);
        if self.mechanism.params == ParamShape::Gcm
            && source.length() > Some(session.max_part_length() as u64)
        {
            match decrypt_in_two_passes(session, source, emit) {
                // An older `strongroom serve` does not support two-pass decryption. The decryption is still active
                // after this error, so finish it in a single pass.
                Err(OperationError::Refused(error)) if error == Error::FunctionNotSupported => {}
                done => return done,
            }
        }
        run(session, self.purpose, source, emit)
    }

    /// Decrypts the input, trying the other versions of a rotated key if the requested version fails. Returns the name
    /// of the version that worked, or `None` if it was the requested version.
    pub fn decrypt_with_any_version(
        mut self,
        user: &mut dyn KeyUser,
        emit: ChunkCallback<'_>,
    ) -> Result<Option<String>, Failure> {
        let detects_wrong_key = versions::detects_wrong_key(self.mechanism);
        if detects_wrong_key {
            self.source.spool_to_temporary_file()?;
        }
        self.start(user, self.key)?;
        let error = match self.decrypt(emit) {
            Ok(()) if detects_wrong_key => return Ok(None),
            Ok(()) => {
                if let Some(earlier) = versions::list_other_versions(&self.session, self.key)?.first() {
                    let (mechanism, earlier) =
                        (self.mechanism.name, versions::version_label_or_id(&self.session, *earlier)?);
                    queue_notice(format!(
                        "{mechanism} cannot detect a wrong key. If the output looks wrong, the data was encrypted \
                         with an earlier key version: `strongroom crypto decrypt {} FILE`.",
                        argument(&earlier)
                    ));
                }
                return Ok(None);
            }
            Err(OperationError::Refused(error))
                if matches!(error.code(), Code::EncryptedDataInvalid | Code::EncryptedDataLenRange) =>
            {
                error
            }
            Err(ended) => return Err(ended.into()),
        };
        let (mut untried, mut failure) = (Vec::new(), Failure::from(error));
        for other in versions::list_other_versions(&self.session, self.key)? {
            let name = versions::version_label_or_id(&self.session, other)?;
            if !detects_wrong_key {
                untried.push(name);
                continue;
            }
            if let Err(refusal) = self.start(user, other) {
                failure = failure.after(refusal);
                untried.push(name);
                continue;
            }
            match self.decrypt(emit) {
                Ok(()) => {
                    queue_notice(format!("The data was decrypted with {name}, another version of this key."));
                    return Ok(Some(name));
                }
                Err(OperationError::Refused(_)) => {}
                Err(OperationError::Failed(failure)) => return Err(failure),
            }
        }
        Err(match untried.is_empty() {
            true => failure,
            false => failure.hint(hint!(
                "the data may have been encrypted with one of these key versions, which were not tried: {untried}.",
                untried = untried.join(", ")
            )),
        })
    }

    /// Verifies a signature with the key version `key`. `Ok(Ok(()))` means valid, and `Ok(Err(_))` means that the token
    /// rejected the signature. `Err(_)` means that the key or the input could not be used.
    pub fn verify(
        &mut self,
        user: &mut dyn KeyUser,
        key: u64,
        signature: &[u8],
    ) -> Result<Result<(), Error>, Failure> {
        self.start(user, key)?;
        match run_verification(&self.session, &mut self.source, signature) {
            Ok(()) => Ok(Ok(())),
            Err(OperationError::Refused(error)) => Ok(Err(error)),
            Err(OperationError::Failed(failure)) => Err(failure),
        }
    }
}

/// Signs a document with a key. An ECDSA signature is returned in DER, the format that certificates use.
pub(crate) fn sign_document(
    user: &mut dyn KeyUser,
    session: &Session,
    key: u64,
    usage: MechanismChoice,
    document: &[u8],
) -> Result<Vec<u8>, Failure> {
    let started = session.start(Purpose::Sign, usage.mechanism, usage.params(), Some(key));
    started.map_err(|error| build_start_error(session, key, error))?;
    reauthenticate(user, session, key, Purpose::Sign)?;
    let (mut raw, mut document) = (Vec::new(), usage.prehash_input(InputSource::from(document.to_vec()))?);
    run(session, Purpose::Sign, &mut document, &mut append_to_buffer(&mut raw))?;
    Ok(if signature::is_ecdsa(usage.mechanism) { signature::to_der(&raw) } else { raw })
}

/// Returns a callback that appends output chunks to a buffer.
pub fn append_to_buffer(all: &mut Vec<u8>) -> impl FnMut(&[u8]) -> Result<(), Failure> {
    |part| {
        all.extend_from_slice(part);
        Ok(())
    }
}
