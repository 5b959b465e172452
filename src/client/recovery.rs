//! The sessions of a program. The service has only their twins, so they are there again after it ended.

use crate::connection::{Manner, Missed, host_of};
use crate::error::{Error, Result};
use crate::hosts::To;
use crate::lock::locked;
use crate::protocol::{self, Given, Request, Writer};
use crate::sessions::{Session, Twin};
use crate::slot::{Slot, State};
use crate::tries::Tries;
use cryptoki_sys::*;
use std::result::Result as Outcome;

/// Where a request of the client's own has its results: it needs no memory of the program.
pub(crate) const PLACE: u64 = 1 << 40;

/// So many sessions at each service wait for the next one here.
const SPARE: usize = 16;

/// A request of the client's own.
pub(crate) fn request(name: &'static str, words: Vec<u64>, room: usize) -> Request<'static> {
    let memory =
        if room == 0 { Vec::new() } else { vec![Given { address: PLACE, length: room, content: None }] };
    Request::new(name, words, memory)
}

/// The number in the first memory that an answer writes.
fn number(answer: &[u8]) -> Option<u64> {
    let (_, pieces) = protocol::answered(answer).ok()?;
    pieces.first()?.1.first_chunk().map(|bytes| u64::from_le_bytes(*bytes))
}

/// What C_GetSessionInfo and C_GetTokenInfo say of sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionInfo {
    pub state: CK_STATE,
    pub flags: CK_FLAGS,
}

impl State {
    /// Whether somebody is logged in as an officer, who may have read-write sessions only.
    fn is_officers(&self) -> bool {
        self.login.as_ref().is_some_and(|login| login.user_type == CKU_SO)
    }

    /// Whether this application has all that the program expects there.
    fn is_prepared(&self, application: u64) -> bool {
        self.changes.has_all(host_of(application))
            && self.has_login(application)
            && self.has_objects(application)
    }
}

impl Slot {
    /// Makes one request of the client's own. Returns the application, the return value and the answer.
    pub(crate) fn ask(&self, to: To, request: &Request<'_>) -> Outcome<(u64, CK_RV, Vec<u8>), Missed> {
        let (mut message, mut all) = (Writer::default(), Vec::new());
        request.write(&mut message);
        let mut code = CKR_OK;
        let written = (message.written(), 1);
        let answered = self.hosts.call(to, Manner::default(), written, |answer| {
            all = answer?.to_vec();
            code = protocol::answered(&all)?.0;
            Ok(())
        })?;
        Ok((answered.application, code, all))
    }

    /// The session's twin at a host, in an application that has the program's changes, login and objects.
    pub(crate) fn twin(&self, number: u64, host: usize) -> Outcome<Twin, Missed> {
        {
            let mut state = locked(&self.state);
            if let Some(twin) = self.present_twin(&mut state, number, host)?
                && state.is_prepared(twin.application)
            {
                return Ok(twin);
            }
        }
        let _others_wait = locked(&self.coming_back);
        let twin = self.twin_at(number, host)?;
        self.catch_up(twin.application)?;
        self.bring_login(twin)?;
        self.make_all_again(twin.application)?;
        Ok(twin)
    }

    fn present_twin(&self, state: &mut State, number: u64, host: usize) -> Result<Option<Twin>> {
        let session = state.sessions.get_mut(&number).ok_or(Error::SessionHandleInvalid)?;
        session.drop_twins(|application| !self.hosts.has(application));
        Ok(session.twin(host))
    }

    /// The session's twin at a host. Makes one if there is none, or its application ended. The caller holds `coming_back`.
    pub(crate) fn twin_at(&self, number: u64, host: usize) -> Outcome<Twin, Missed> {
        let flags = {
            let mut state = locked(&self.state);
            if let Some(twin) = self.present_twin(&mut state, number, host)? {
                return Ok(twin);
            }
            state.sessions.get(&number).ok_or(Error::SessionHandleInvalid)?.flags
        };
        // The host failed while this thread waited for its turn.
        if self.hosts.is_resting(host) && self.hosts.has_other(host) {
            return Err(Missed::Ended);
        }
        let twin = self.open(flags, host)?;
        let state = &mut *locked(&self.state);
        let Some(session) = state.sessions.get_mut(&number) else {
            state.spare.push((flags, twin));
            return Err(Error::SessionHandleInvalid.into());
        };
        session.twins.push(twin);
        Ok(twin)
    }

    /// Opens a session at a host. The caller holds `coming_back`.
    fn open(&self, flags: CK_FLAGS, host: usize) -> Outcome<Twin, Missed> {
        {
            let mut state = locked(&self.state);
            state.spare.retain(|(_, twin)| self.hosts.has(twin.application));
            let fits =
                |(others, twin): &(CK_FLAGS, Twin)| *others == flags && host_of(twin.application) == host;
            if let Some(place) = state.spare.iter().position(fits) {
                return Ok(state.spare.swap_remove(place).1);
            }
        }
        let open = request("C_OpenSession", vec![self.config.theirs, flags, 0, 0, PLACE], 8);
        let (application, code, answer) = self.ask(To::Host(host), &open)?;
        let handle = number(&answer).filter(|_| code == CKR_OK).ok_or(Error::of(code))?;
        Ok(Twin { application, handle })
    }

    /// C_OpenSession. The service hears of the session with the first call that needs it, if it accepted one with the same flags.
    pub fn open_session(&self, number: u64, flags: CK_FLAGS) -> Result<()> {
        let mut tries = Tries::new(&self.hosts);
        loop {
            let opened = {
                let _others_wait = locked(&self.coming_back);
                let is_known = {
                    let state = locked(&self.state);
                    // A host may not have heard of the login.
                    if state.is_officers() && flags & CKF_RW_SESSION == 0 {
                        return Err(Error::SessionReadWriteSoExists);
                    }
                    state.sessions.values().any(|session| session.flags == flags) && !state.is_officers()
                };
                let opened =
                    if is_known { Ok(None) } else { self.open(flags, self.hosts.preferred()).map(Some) };
                // Under the same lock, so that the end of the last session does not end this one, too.
                opened.map(|twin| {
                    locked(&self.state).sessions.insert(number, Session::new(flags, twin));
                })
            };
            match opened {
                Ok(()) => return Ok(()),
                Err(Missed::Refused(error)) => return Err(error),
                Err(Missed::Absent(error) | Missed::Cut(error)) if !tries.wait() => return Err(error),
                Err(Missed::Ended) if !tries.wait() => return Err(Error::DeviceRemoved),
                Err(_) => {}
            }
        }
    }

    /// C_CloseSession. Another session may take the twin.
    pub fn close_session(&self, number: u64) -> Result<()> {
        let _others_wait = {
            let state = locked(&self.state);
            if !state.sessions.contains_key(&number) {
                return Err(Error::SessionHandleInvalid);
            }
            let is_last = state.sessions.len() == 1;
            drop(state);
            is_last.then(|| locked(&self.coming_back))
        };
        let mut state = locked(&self.state);
        if state.sessions.len() == 1 && _others_wait.is_some() && state.sessions.contains_key(&number) {
            drop(state);
            self.end_all_sessions();
            return Ok(());
        }
        let session = state.sessions.remove(&number).ok_or(Error::SessionHandleInvalid)?;
        state.objects.retain(|object| object.session != number);
        let twins = session.twins.iter().filter(|twin| self.hosts.has(twin.application));
        if session.is_clean() && state.spare.len() < SPARE * self.hosts.count() {
            state.spare.extend(twins.map(|twin| (session.flags, *twin)));
            return Ok(());
        }
        drop(state);
        twins.for_each(|twin| self.close(*twin));
        Ok(())
    }

    /// Closes a session at the service. If that ended, there is none.
    pub(crate) fn close(&self, twin: Twin) {
        let _ = self.ask(To::Application(twin.application), &request("C_CloseSession", vec![twin.handle], 0));
    }

    /// C_CloseAllSessions.
    pub fn close_all_sessions(&self) {
        let _others_wait = locked(&self.coming_back);
        self.end_all_sessions();
    }

    /// Ends all sessions, and the login with them. The caller holds `coming_back`, so that nobody opens another one meanwhile.
    fn end_all_sessions(&self) {
        {
            let mut state = locked(&self.state);
            let State { began_with_service, changes, logins, .. } = std::mem::take(&mut *state);
            *state = State { began_with_service, changes, logins, ..State::default() };
        }
        for service in self.hosts.services() {
            if let Some(present) = service.present() {
                let _ = self.ask(
                    To::Application(present),
                    &request("C_CloseAllSessions", vec![self.config.theirs], 0),
                );
            }
            service.forget_login();
        }
    }

    /// C_GetSessionInfo.
    pub fn session_info(&self, number: u64) -> Result<SessionInfo> {
        let state = locked(&self.state);
        let flags = state.sessions.get(&number).ok_or(Error::SessionHandleInvalid)?.flags;
        let can_write = flags & CKF_RW_SESSION != 0;
        let state = match (state.login.as_ref().map(|login| login.user_type), can_write) {
            (None, false) => CKS_RO_PUBLIC_SESSION,
            (None, true) => CKS_RW_PUBLIC_SESSION,
            (Some(CKU_SO), _) => CKS_RW_SO_FUNCTIONS,
            (Some(_), false) => CKS_RO_USER_FUNCTIONS,
            (Some(_), true) => CKS_RW_USER_FUNCTIONS,
        };
        Ok(SessionInfo { state, flags: flags & (CKF_SERIAL_SESSION | CKF_RW_SESSION) })
    }

    /// How many sessions the program has, and how many of them may write.
    pub fn session_counts(&self) -> (usize, usize) {
        let state = locked(&self.state);
        let can_write = state.sessions.values().filter(|session| session.flags & CKF_RW_SESSION != 0);
        (state.sessions.len(), can_write.count())
    }
}
