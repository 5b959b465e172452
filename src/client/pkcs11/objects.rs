//! Recovery of the program's session objects.
//!
//! A service keeps session objects only in memory, so it gives the client a sealed (encrypted) copy of each. The client
//! cannot read the copy. It sends it to whichever host needs the object after a restart, a failover or a fork.

use crate::cluster::MAX_HOSTS;
use crate::pkcs11::connection::{CallError, CallOptions, host_index_of_application};
use crate::pkcs11::hosts::Destination;
use crate::pkcs11::recovery::{AttemptResult, build_request, build_request_with_input};
use crate::pkcs11::slot::{Call, ClientSlotState, Slot};
use cryptoki_sys::*;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use strongroom_base::AllocationCheck;
use strongroom_base::error::Error;
use strongroom_base::lock::locked;
use strongroom_model::mechanism::build_zero_iv_error;
use strongroom_protocol::function::{Class, Function};
use strongroom_protocol::native::{MessageWriter, Request};
use strongroom_protocol::response::{Response, TrailerObject};

/// The number of session objects that are restored on a host in one round trip. All their responses must fit into the
/// socket's buffer.
const RESTORE_BATCH_SIZE: usize = 256;

/// Errors from restoring a session object that indicate a temporary problem at the host. The current call fails, and
/// the next call tries the restore again.
const TRANSIENT_ERRORS: [CK_RV; 5] =
    [CKR_HOST_MEMORY, CKR_DEVICE_MEMORY, CKR_FUNCTION_FAILED, CKR_DEVICE_ERROR, CKR_DEVICE_REMOVED];

/// Whether this is the handle of a session object. Handles of token objects have bit 62 set, and are the same at all
/// hosts.
pub fn is_session_object(handle: u64) -> bool {
    const TOKEN_OBJECT_BIT: u64 = 1 << 62;
    handle != CK_INVALID_HANDLE && handle & TOKEN_OBJECT_BIT == 0
}

#[derive(Clone, Default)]
pub(crate) struct SessionObjects {
    /// The objects, keyed by handle. Handles ascend in creation order.
    all: BTreeMap<u64, SessionObject>,
    /// An index of (session, object handle) pairs.
    by_session: BTreeSet<(u64, u64)>,
    /// For each host, the application (this client's state on that host) that is known to hold all the session objects.
    /// `None` if some objects may be missing there.
    complete: [Option<u64>; MAX_HOSTS],
    /// A change counter. It is incremented whenever a host may have stopped having all session objects, so that a
    /// concurrent restore can detect the change.
    version: u64,
    /// Whether any host has refused to restore an object.
    has_refused: bool,
}

#[derive(Clone, Default)]
struct SessionObject {
    session: u64,
    is_private: bool,
    /// The encoded request that restores the object. `None` if it cannot be restored.
    restore: Option<Arc<[u8]>>,
    /// The hosts that have a copy of this object. Each pair holds the application number (this client's state on a
    /// host), and whether that copy's attributes are up to date.
    replicas: Vec<(u64, bool)>,
    has_used_zero_iv: bool,
}

/// An object that a call created or changed.
pub(crate) struct ReportedObject {
    pub handle: u64,
    is_private: bool,
    restore: Option<Arc<[u8]>>,
}

impl ReportedObject {
    pub(crate) fn from_encrypted_copy(
        object: &TrailerObject<'_>,
        check_allocation: AllocationCheck,
    ) -> ReportedObject {
        let mut message = MessageWriter::default();
        // Reserve twice the size, because the message is copied once more.
        let can_restore =
            !object.sealed.is_empty() && message.reserve(2 * object.sealed.len(), check_allocation).is_ok();
        let restore = can_restore.then(|| {
            let request =
                build_request_with_input(Function::RestoreObject, vec![0, object.handle], object.sealed);
            Request { wants_trailer: true, ..request }.write(&mut message);
            message.written().into()
        });
        ReportedObject { handle: object.handle, is_private: object.is_private, restore }
    }

    /// Extracts the created or changed objects from a successful response to this request.
    pub(crate) fn from_response(
        call: &Call<'_>,
        message: &[u8],
        response: &Response<'_>,
        check_allocation: AllocationCheck,
    ) -> Vec<ReportedObject> {
        if let Some(trailer) = &response.trailer {
            return trailer
                .objects
                .iter()
                .map(|object| ReportedObject::from_encrypted_copy(object, check_allocation))
                .collect();
        }
        // An older service returns no encrypted copy of a new session object. For C_CreateObject and C_CopyObject, keep
        // the request instead: resending it with the same idempotency key recreates the object with the same handle.
        let words = &call.request.words;
        let (handle, restore) = match call.function {
            Function::C_CreateObject | Function::C_CopyObject => {
                (words.last().and_then(|address| response.word_at(*address)), Some(message.into()))
            }
            Function::C_SetAttributeValue => (words.get(1).copied(), None),
            _ => (None, None),
        };
        let handle = handle.filter(|handle| is_session_object(*handle));
        handle.map(|handle| ReportedObject { handle, is_private: true, restore }).into_iter().collect()
    }
}

impl SessionObject {
    fn is_up_to_date_on_host(&self, application: u64) -> bool {
        self.replicas.contains(&(application, true))
    }

    fn set_replica(&mut self, application: u64, is_current: bool) {
        self.replicas
            .retain(|(other, _)| host_index_of_application(*other) != host_index_of_application(application));
        self.replicas.push((application, is_current));
    }
}

impl SessionObjects {
    /// Returns a copy for a forked child, with every object marked as not yet restored on any host.
    pub(crate) fn for_child(&self) -> SessionObjects {
        let mut copy = SessionObjects { complete: Default::default(), ..self.clone() };
        copy.all.values_mut().for_each(|object| object.replicas.clear());
        copy
    }

    pub(crate) fn host_has_all_objects(&self, application: u64) -> bool {
        self.all.is_empty() || self.complete[host_index_of_application(application)] == Some(application)
    }

    /// Records a session object that a call has just created or changed. `application` identifies this client's state
    /// on the host that ran the call. `session` is the owning session for a new object, and `None` for a changed one.
    fn store(&mut self, application: u64, session: Option<u64>, reported: ReportedObject) {
        let ReportedObject { handle, is_private, restore } = reported;
        let was_complete = self.host_has_all_objects(application);
        if let Some(session) = session {
            self.remove(handle);
            self.by_session.insert((session, handle));
            self.all.insert(handle, SessionObject { session, is_private, ..SessionObject::default() });
        }
        let Some(object) = self.all.get_mut(&handle) else { return };
        object.restore = restore;
        object.replicas.iter_mut().for_each(|(_, is_current)| *is_current = false);
        object.set_replica(application, true);
        self.complete = Default::default();
        self.complete[host_index_of_application(application)] = was_complete.then_some(application);
        self.version += 1;
    }

    fn remove(&mut self, handle: u64) -> Option<SessionObject> {
        let object = self.all.remove(&handle)?;
        self.by_session.remove(&(object.session, handle));
        Some(object)
    }

    /// Returns whether any host can restore all objects, as far as the client knows.
    pub(crate) fn can_restore_all(&self) -> bool {
        !self.has_refused && self.all.values().all(|object| object.restore.is_some())
    }

    pub(crate) fn contains(&self, handle: u64) -> bool {
        self.all.contains_key(&handle)
    }

    /// Forgets an object if exactly one host has it, and returns this client's application at that host.
    pub(crate) fn remove_if_on_one_host(&mut self, handle: u64) -> Option<u64> {
        let [(application, _)] = self.all.get(&handle)?.replicas[..] else { return None };
        self.remove(handle).map(|_| application)
    }

    pub(crate) fn has_objects_of_session(&self, session: u64) -> bool {
        self.by_session.range((session, 0)..=(session, u64::MAX)).next().is_some()
    }

    /// Removes all objects of a session. Returns whether there were any.
    pub(crate) fn remove_session_objects(&mut self, session: u64) -> bool {
        let removed = self.by_session.extract_if((session, 0)..=(session, u64::MAX), |_| true);
        removed.filter_map(|(_, handle)| self.all.remove(&handle)).count() > 0
    }

    pub(crate) fn remove_private(&mut self) {
        self.all.retain(|_, object| !object.is_private);
        self.by_session.retain(|(_, handle)| self.all.contains_key(handle));
    }

    /// Records that the login has changed on a host, so the host may now accept session objects that it refused before.
    /// Set `has_dropped_private` if an earlier login ended there, which destroyed that host's private session objects.
    pub(crate) fn record_login_change(&mut self, application: u64, has_dropped_private: bool) {
        for object in self.all.values_mut().filter(|object| has_dropped_private && object.is_private) {
            object.replicas.retain(|(other, _)| *other != application);
        }
        self.complete[host_index_of_application(application)] = None;
        self.version += 1;
    }

    /// Makes the next call try again to restore the session objects that a host refused. A host refuses a copy of a key
    /// that has not been replicated to it yet, so a later attempt can succeed.
    pub(crate) fn retry_refused_objects(&mut self, application: u64) {
        if self.has_refused {
            self.complete[host_index_of_application(application)] = None;
        }
    }

    /// Records that a host has restored a session object from the request `message`. Returns false if the program has
    /// destroyed the object in the meantime.
    fn mark_restored(&mut self, handle: u64, application: u64, message: &Arc<[u8]>) -> bool {
        let Some(object) = self.all.get_mut(&handle) else { return false };
        let is_current = object.restore.as_ref().is_some_and(|latest| Arc::ptr_eq(latest, message));
        object.set_replica(application, is_current);
        true
    }
}

impl ClientSlotState {
    /// Records the session objects that a successful call created or changed. `has_trailer` is true if the response
    /// listed all such objects, which older services do not do.
    pub(crate) fn store_objects(
        &mut self,
        call: &Call<'_>,
        reported: Vec<ReportedObject>,
        has_trailer: bool,
    ) {
        let is_new = call.function.class() == Class::Create;
        let Some(session) = call.session.and_then(|number| self.sessions.get_mut(&number)) else { return };
        if is_new && !has_trailer {
            (session.has_unknown_objects, self.objects_are_pinned) = (true, true);
        }
        for mut object in reported {
            match (object.is_private, &self.login) {
                // Skip this private object, because another thread has logged out in the meantime.
                (true, None) if has_trailer => continue,
                (true, None) => object.is_private = false,
                _ => {}
            }
            self.objects.store(call.application, call.session.filter(|_| is_new), object);
        }
    }
}

impl Slot {
    /// Records that a host has begun an encryption with an all-zero GCM IV, and ends it unless it is the key's first. A
    /// host refuses a second one itself, but not if it has restored the key since the first.
    pub(crate) fn claim_zero_iv(&self, session: u64, key: u64) -> Result<(), Error> {
        let mut state = locked(&self.state);
        if !state
            .objects
            .all
            .get_mut(&key)
            .is_some_and(|key| std::mem::replace(&mut key.has_used_zero_iv, true))
        {
            return Ok(());
        }
        state.session(session)?.end_operations(CKF_ENCRYPT);
        Err(build_zero_iv_error(format_args!("with the handle {key}")))
    }

    /// Handles a session object that the program has destroyed on one host: forgets it, and destroys its copies on the
    /// other hosts.
    pub(crate) fn forget_object(&self, handle: u64, destroyed_in: u64) {
        let replicas = locked(&self.state).objects.remove(handle).map(|object| object.replicas);
        for (application, _) in replicas.into_iter().flatten().filter(|(other, _)| *other != destroyed_in) {
            self.destroy_replica(handle, application);
        }
    }

    fn destroy_replica(&self, handle: u64, id: u64) {
        let Some(anchor) = locked(&self.state).application(id).map(|application| application.anchor_session)
        else {
            return;
        };
        // Ignore errors: a failure means that the host has already discarded this client's state, including the object.
        let _ = self
            .send_cleanup(id, &[build_request(Function::C_DestroyObject, vec![anchor, handle], 0)], |_| {})
            .inspect_err(CallError::log);
    }

    /// Restores on a host all session objects that are missing or outdated there. `application` identifies this
    /// client's state on that host. The caller must hold the `recovery` lock.
    pub(crate) fn restore_objects(&self, application: u64) -> AttemptResult<()> {
        let mut missing = BTreeMap::<u64, Vec<(u64, Arc<[u8]>)>>::new();
        let version = {
            let objects = &locked(&self.state).objects;
            if objects.host_has_all_objects(application) {
                return Ok(());
            }
            for (handle, object) in
                objects.all.iter().filter(|(_, object)| !object.is_up_to_date_on_host(application))
            {
                let restore = object.restore.clone().map(|message| (*handle, message));
                missing.entry(object.session).or_default().extend(restore);
            }
            objects.version
        };
        for (session, objects) in missing {
            // Restore each object in the server-side session that corresponds to its owning session, so that closing
            // the session destroys the object.
            match self.get_or_open_remote_session(session, host_index_of_application(application)) {
                Ok(remote) if remote.application == application => {
                    let restore = |batch| self.restore_batch(application, remote.handle, batch);
                    objects.chunks(RESTORE_BATCH_SIZE).try_for_each(restore)?;
                }
                Ok(_) => return Err(CallError::ApplicationEnded),
                // Another thread closed the session.
                Err(CallError::Refused(error)) if error == Error::SessionHandleInvalid => {}
                Err(missed) => return Err(missed),
            }
        }
        let objects = &mut locked(&self.state).objects;
        if objects.version == version {
            objects.complete[host_index_of_application(application)] = Some(application);
        }
        Ok(())
    }

    /// Restores a batch of session objects on a host in one round trip.
    ///
    /// The host may refuse an object, such as the copy of a key that was since destroyed. The client keeps a refused
    /// object, because the cause may just be that the host runs an older release.
    fn restore_batch(&self, application: u64, session: u64, batch: &[(u64, Arc<[u8]>)]) -> AttemptResult<()> {
        let mut messages = MessageWriter::default();
        messages.reserve(batch.iter().map(|(_, message)| message.len()).sum(), self.check_allocation)?;
        batch.iter().for_each(|(_, message)| messages.raw(message));
        messages.set_first_argument(session);
        let (mut codes, mut transient) = (Vec::new(), None);
        self.hosts.call(
            Destination::Application(application),
            CallOptions::default(),
            messages.written(),
            batch.len(),
            |message| {
                let response = Response::parse(message?)?;
                codes.push(response.code);
                // The service omits the trailer (appended metadata) when it discards a request as too long. A retry
                // would fail again, so only errors with a trailer count as transient.
                if response.trailer.is_some() && TRANSIENT_ERRORS.contains(&response.code) {
                    transient = Some(Error::of(response.code));
                }
                Ok(())
            },
        )?;
        for ((handle, message), code) in batch.iter().zip(&codes) {
            if *code != CKR_OK {
                log::warn!("the service could not restore session object {handle}: {}", Error::of(*code));
                locked(&self.state).objects.has_refused = true;
                continue;
            }
            let is_wanted = locked(&self.state).objects.mark_restored(*handle, application, message);
            if !is_wanted {
                self.destroy_replica(*handle, application);
            }
        }
        // This host runs an older release that cannot restore objects. From now on, route calls that need session
        // objects to the host that has them.
        if codes.contains(&CKR_FUNCTION_NOT_SUPPORTED)
            && !std::mem::replace(&mut locked(&self.state).objects_are_pinned, true)
        {
            return Err(CallError::ApplicationEnded);
        }
        transient.map_or(Ok(()), |error| Err(error.into()))
    }
}
