//! Brings a host up to date before it gets a call: a remote session, the program's changes, its login, and its session objects.
//! The same steps serve a first call at a host, a restart, a failover and a forked child.

use crate::pkcs11::connection::{Manner, Missed, host_of};
use crate::pkcs11::function::Function;
use crate::pkcs11::hosts::To;
use crate::pkcs11::response::Response;
use crate::pkcs11::sessions::RemoteSession;
use crate::pkcs11::slot::{Slot, State};
use crate::protocol::{Given, Request, Writer};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::locked;

/// The address of the memory of the client's own requests. It is no memory of the program.
pub(crate) const SCRATCH: u64 = 1 << 40;

pub(crate) type Attempt<T> = std::result::Result<T, Missed>;

/// The program's application at one host.
#[derive(Clone, Copy)]
pub(crate) struct Application {
    pub id: u64,
    /// A session that stays open while the program has any. Without it, closing the last other one would end the login there.
    pub anchor: u64,
    /// The number of the login that it has ([`crate::pkcs11::login::Login`]).
    pub login: Option<u64>,
}

/// A request of the client's own, with so many bytes for output at [`SCRATCH`].
pub(crate) fn request(function: Function, words: Vec<u64>, room: usize) -> Request<'static> {
    let memory = (room > 0).then_some(Given { address: SCRATCH, length: room, content: None });
    Request::new(function.name(), words, memory.into_iter().collect())
}

/// A request of the client's own, with this input at [`SCRATCH`].
pub(crate) fn request_with(function: Function, words: Vec<u64>, input: &[u8]) -> Request<'_> {
    let memory = Given { address: SCRATCH, length: input.len(), content: Some(input) };
    Request::new(function.name(), words, vec![memory])
}

impl State {
    /// `None` if the application has been replaced by a later one.
    pub(crate) fn application(&mut self, id: u64) -> Option<&mut Application> {
        self.applications[host_of(id)].as_mut().filter(|application| application.id == id)
    }

    fn is_up_to_date(&mut self, application: u64, needs_objects: bool) -> bool {
        self.changes.has_all(application)
            && self.has_login(application)
            && (!needs_objects || self.objects.are_all_at(application))
    }
}

impl Slot {
    /// Sends one request of the client's own. Returns its return value.
    pub(crate) fn ask(&self, to: To, request: &Request<'_>) -> Attempt<CK_RV> {
        let mut code = CKR_OK;
        self.ask_all(to, std::slice::from_ref(request), |response| code = response.code)?;
        Ok(code)
    }

    /// Sends requests of the client's own in one round trip. Returns the application that answered.
    pub(crate) fn ask_all(
        &self,
        to: To,
        requests: &[Request<'_>],
        mut read: impl FnMut(&Response<'_>),
    ) -> Attempt<u64> {
        let mut messages = Writer::default();
        requests.iter().for_each(|request| request.write(&mut messages));
        let read = |message: Result<&[u8]>| Response::parse(message?).map(|response| read(&response));
        Ok(self.hosts.call(to, Manner::default(), (messages.written(), requests.len()), read)?.application)
    }

    /// The remote session for a session's call, at a host that is up to date.
    pub(crate) fn prepare(&self, number: u64, host: usize, needs_objects: bool) -> Attempt<RemoteSession> {
        {
            let mut state = locked(&self.state);
            if let Some(remote) = self.existing_remote(&mut state, number, host)?
                && state.is_up_to_date(remote.application, needs_objects)
            {
                return Ok(remote);
            }
        }
        let _recovery = locked(&self.recovery);
        let remote = self.remote_session(number, host)?;
        self.catch_up(remote.application)?;
        self.update_login(remote.application)?;
        if needs_objects {
            self.restore_objects(remote.application)?;
        }
        Ok(remote)
    }

    fn existing_remote(&self, state: &mut State, number: u64, host: usize) -> Result<Option<RemoteSession>> {
        let session = state.session(number)?;
        session.retain_remotes(|application| self.hosts.has(application));
        Ok(session.remote(host).copied())
    }

    /// A session's remote session at a host, which is opened if there is none. The caller holds `recovery`.
    pub(crate) fn remote_session(&self, number: u64, host: usize) -> Attempt<RemoteSession> {
        let flags = {
            let mut state = locked(&self.state);
            if let Some(remote) = self.existing_remote(&mut state, number, host)? {
                return Ok(remote);
            }
            state.session(number)?.flags
        };
        // The host failed while this thread waited for the lock.
        if self.hosts.is_resting(host) && self.hosts.has_other(host) {
            return Err(Missed::Ended);
        }
        let remote = self.open_remote(flags, host)?;
        let state = &mut *locked(&self.state);
        let Some(session) = state.sessions.get_mut(&number) else {
            state.spare.push((flags, remote));
            return Err(Error::SessionHandleInvalid.into());
        };
        session.remotes.push(remote);
        Ok(remote)
    }

    /// Opens a session at a host, or takes a spare one. A new application also gets its anchor. The caller holds `recovery`.
    pub(crate) fn open_remote(&self, flags: CK_FLAGS, host: usize) -> Attempt<RemoteSession> {
        let known = {
            let mut state = locked(&self.state);
            state.spare.retain(|(_, remote)| self.hosts.has(remote.application));
            let fits = |(spare, remote): &(CK_FLAGS, RemoteSession)| {
                *spare == flags && host_of(remote.application) == host
            };
            if let Some(index) = state.spare.iter().position(fits) {
                return Ok(state.spare.swap_remove(index).1);
            }
            state.applications[host].map(|application| application.id).filter(|id| self.hosts.has(*id))
        };
        let open = |flags| {
            let words = vec![self.config.theirs, flags, 0, 0, SCRATCH];
            Request { wants_trailer: true, ..request(Function::C_OpenSession, words, 8) }
        };
        // An officer's login allows read-write sessions only.
        let anchor = known.is_none().then(|| open(CKF_SERIAL_SESSION | CKF_RW_SESSION));
        let requests: Vec<_> = anchor.into_iter().chain([open(flags)]).collect();
        let mut handles = Vec::new();
        let application =
            self.ask_all(known.map_or(To::Host(host), To::Application), &requests, |response| {
                if handles.is_empty() {
                    response.log_reasons();
                }
                let handle = response.word_at(SCRATCH).filter(|_| response.code == CKR_OK);
                handles.push(handle.ok_or(Error::of(response.code)));
            })?;
        if let [anchor, _] = handles[..] {
            let new = Application { id: application, anchor: anchor?, login: None };
            locked(&self.state).applications[host] = Some(new);
        }
        Ok(RemoteSession { application, handle: handles.pop().ok_or(Error::GeneralError)??, stale: 0 })
    }
}
