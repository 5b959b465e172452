//! The calls of one slot at a service, with this program's sessions there.
//!
//! Programs do not recover from the loss of a service, so they must not notice it. Their sessions are here. Each has a twin at
//! the service from the first call that needs one, and gets another one after the service ended (`comeback`). A call without an
//! answer is made again, if it may be.

use crate::address::MOST_HOSTS;
use crate::changes::Changes;
use crate::connection::{Manner, Missed};
use crate::error::{Error, Result};
use crate::function::{Function, Step};
use crate::hosts::{Hosts, To};
use crate::journal;
use crate::lock::locked;
use crate::login::Login;
use crate::numbers::Numbers;
use crate::objects::SessionObject;
use crate::protocol::{self, KEEP_LOGIN, Request, Writer};
use crate::recovery::request;
use crate::saved::SavedOperation;
use crate::sessions::{Beginning, Sessions, Twin, doubt};
use crate::tries::Tries;
use crate::{RemoteSlot, RoomFor};
use cryptoki_sys::*;
use std::collections::VecDeque;
use std::result::Result as Outcome;
use std::sync::{Mutex, MutexGuard};

pub struct Slot {
    pub config: RemoteSlot,
    room_for: RoomFor,
    pub(crate) hosts: Hosts,
    pub(crate) state: Mutex<State>,
    /// Held while a session gets its twin, so that one thread brings back what all need.
    pub(crate) coming_back: Mutex<()>,
    numbers: Numbers,
}

#[derive(Default)]
pub struct State {
    pub(crate) sessions: Sessions,
    /// Sessions at the service that nobody here has. The next one with the same flags takes it.
    pub(crate) spare: Vec<(CK_FLAGS, Twin)>,
    pub(crate) login: Option<Login>,
    /// How many logins the program had.
    pub(crate) logins: u64,
    /// For each host: the application that has a login, and which of them.
    pub(crate) logins_at: [Option<(u64, u64)>; MOST_HOSTS],
    /// The login ended, and the program has not logged in or out since. Without it, a key that is there looks destroyed.
    pub(crate) has_lost_login: bool,
    pub(crate) objects: Vec<SessionObject>,
    /// The application that has them.
    pub(crate) has_objects_in: u64,
    /// The place of the host for session objects (`routes`). `None` while there is no choice to make.
    pub(crate) home: Option<usize>,
    pub(crate) changes: Changes,
    /// Operations that C_GetOperationState saved, the newest last.
    pub(crate) saved: VecDeque<SavedOperation>,
    /// Whether there was a service when the program looked for one first.
    pub(crate) began_with_service: Option<bool>,
}

/// A call of a C function, and what the client knows about it.
pub struct Call<'a> {
    pub request: Request<'a>,
    pub(crate) function: Function,
    /// This side's number of the session, if the call is for one.
    pub session: Option<u64>,
    pub beginning: Option<Beginning>,
    /// It makes an object without a secret.
    pub is_open: bool,
    /// One of its arguments is a session object.
    pub names_session_object: bool,
    /// The place of the host that should get it, as long as that answers.
    pub(crate) host: Option<usize>,
    /// The application that answered it.
    pub(crate) application: u64,
    /// Its whole answer, if `keeps_answer`.
    pub(crate) answer: Vec<u8>,
    pub(crate) keeps_answer: bool,
    /// Requests for the same session that go with it. `answers` are theirs.
    pub(crate) also: Vec<Request<'static>>,
    pub(crate) answers: Vec<Vec<u8>>,
}

impl<'a> Call<'a> {
    pub fn new(request: Request<'a>, session: Option<u64>, beginning: Option<Beginning>) -> Call<'a> {
        Call {
            function: Function::of(request.name),
            request,
            session,
            beginning,
            is_open: false,
            names_session_object: false,
            host: None,
            application: 0,
            answer: Vec::new(),
            keeps_answer: false,
            also: Vec::new(),
            answers: Vec::new(),
        }
    }
}

impl Slot {
    pub fn new(config: RemoteSlot, room_for: RoomFor) -> Slot {
        Slot::with(Hosts::new(config.clone(), room_for), config, room_for, State::default())
    }

    fn with(hosts: Hosts, config: RemoteSlot, room_for: RoomFor, state: State) -> Slot {
        let (state, coming_back) = (Mutex::new(state), Mutex::default());
        Slot { config, room_for, hosts, state, coming_back, numbers: Numbers::default() }
    }

    /// What a forked child has of its parent's slot: the sessions and the login, with connections of its own.
    pub fn for_child(&self) -> Slot {
        let (parent, hosts) = (locked(&self.state), self.hosts.for_child());
        let sessions = parent.sessions.iter().map(|(number, session)| (*number, session.for_child()));
        let state = State {
            sessions: sessions.collect(),
            login: parent.login.clone(),
            logins: parent.logins,
            has_lost_login: parent.has_lost_login,
            objects: parent.objects.clone(),
            home: hosts.in_order().next(),
            changes: parent.changes.clone(),
            saved: parent.saved.clone(),
            began_with_service: parent.began_with_service,
            ..State::default()
        };
        Slot::with(hosts, self.config.clone(), self.room_for, state)
    }

    /// Held during a fork, so that the child finds the sessions complete and unlocked.
    pub fn fork_guard(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }

    /// Tells if the token is there. It stays there while its service is restarted.
    pub fn is_present(&self) -> bool {
        // Programs ask often, and a host that is away would keep them waiting each time.
        let is_there = self.config.is_at_hosts() && self.hosts.is_expected() || self.hosts.is_there();
        locked(&self.state).began_with_service.get_or_insert(is_there);
        is_there || self.hosts.is_expected()
    }

    /// Whether programs should look for the token again: it was not there when this one began. NSS and Java look again only if
    /// a token can be removed, and forget their keys when it was.
    pub fn is_removable(&self) -> bool {
        locked(&self.state).began_with_service == Some(false)
    }

    /// Ends the application there, with its sessions and logins. Does not wait for the service.
    pub fn forget(&self) {
        let mut last = Writer::default();
        request("C_CloseAllSessions", vec![self.config.theirs], 0).write(&mut last);
        self.hosts.services().for_each(|service| service.forget(last.written()));
        self.wipe();
    }

    /// Forgets the sessions and the login in this process.
    pub fn wipe(&self) {
        *locked(&self.state) = State::default();
    }

    /// Makes a call of a C function. `take` writes the results of the answer, and returns its return value.
    pub fn make(&self, call: &mut Call<'_>, take: &dyn Fn(&[u8]) -> Result<CK_RV>) -> Result<CK_RV> {
        match call.request.name {
            "C_Login" | "C_LoginUser" => self.log_in(call, take),
            "C_Logout" => self.log_out(call, take),
            "C_SetPIN" | "C_InitPIN" => self.change_pin(call, take),
            "C_FindObjectsInit" => self.search(call, take),
            "C_GetOperationState" => self.save(call, take),
            "C_SetOperationState" => self.restore(call, take),
            // The service may not have heard of them.
            "C_InitToken" if self.session_counts().0 > 0 => Err(Error::SessionExists),
            _ => self.call(call, take),
        }
    }

    /// Makes a call. Its first argument is put in here: the slot's number there, or the handle there of the session. `take`
    /// writes the results of the answer, and returns its return value.
    pub fn call(&self, call: &mut Call<'_>, take: &dyn Fn(&[u8]) -> Result<CK_RV>) -> Result<CK_RV> {
        let (name, function) = (call.request.name, call.function);
        call.request.number = if function.makes { self.numbers.next() } else { None };
        // The hosts that may have carried it out, and those that take no changes.
        let (mut cut, mut refused) = (Vec::new(), Vec::new());
        let mut tries = Tries::new(&self.hosts);
        loop {
            if self.put_off(call)? {
                return Ok(CKR_OK);
            }
            let host = self.route(call)?;
            call.request.was_sent_elsewhere = cut.iter().any(|other| *other != host);
            let attempted = self.attempt(call, host, take);
            call.host = None;
            // A program that starts while a host dies should log in all the same. A wrong PIN may then count twice.
            let may_log_in = || is_login(call) && cut.is_empty() && self.hosts.has_other(host);
            match attempted {
                // The service did it before it ended.
                Ok(CKR_OBJECT_HANDLE_INVALID) if !cut.is_empty() && name == "C_DestroyObject" => {
                    return Ok(CKR_OK);
                }
                Ok(CKR_TOKEN_WRITE_PROTECTED) => {
                    refused.push(host);
                    call.host = self.detour(call, &refused);
                    if call.host.is_none() {
                        return Ok(CKR_TOKEN_WRITE_PROTECTED);
                    }
                }
                Ok(code) => return Ok(code),
                Err(Missed::Refused(error)) => return Err(error),
                Err(Missed::Cut(error)) if !function.may_repeat && !may_log_in() => {
                    let why = format_args!("{name} may have been carried out: {}", error.name()).to_string();
                    return Err(Error::DeviceError.because(why));
                }
                Err(Missed::Absent(error) | Missed::Cut(error)) if !tries.wait() => {
                    return Err(self.give_up(call, error));
                }
                Err(Missed::Ended) if !tries.wait() => return Err(self.give_up(call, Error::DeviceRemoved)),
                Err(Missed::Ended | Missed::Absent(_)) => {}
                Err(Missed::Cut(_)) => cut.push(host),
            }
        }
    }

    /// The error of a call that no host took. As any error, it ends the call's operation, so that the program can begin another.
    fn give_up(&self, call: &Call<'_>, error: Error) -> Error {
        let Some(number) = call.session else { return error };
        if let Some((_, Step::Continues | Step::Ends)) = call.function.step
            && let Some(session) = locked(&self.state).sessions.get_mut(&number)
        {
            session.end_operations(!0);
        }
        Error::DeviceRemoved
    }

    /// Makes a call once, at the host with this place.
    fn attempt(
        &self,
        call: &mut Call<'_>,
        host: usize,
        take: &dyn Fn(&[u8]) -> Result<CK_RV>,
    ) -> Outcome<CK_RV, Missed> {
        let _busy = self.hosts.busy(host);
        let mut messages = Writer::default();
        messages.reserve(call.request.content(), self.room_for)?;
        let (to, waiting) = self.address(call, host, &mut messages)?;
        let begin = messages.written().len();
        call.request.write(&mut messages);
        let end = messages.written().len();
        for request in &mut call.also {
            request.words[0] = call.request.words[0];
            request.write(&mut messages);
        }
        let manner = Manner {
            once: !call.function.may_repeat
                || call.request.name == "C_DestroyObject"
                || call.function.makes && self.hosts.count() > 1,
            keeps_login: call.also.first().is_some_and(|also| also.name == KEEP_LOGIN),
            ..Manner::default()
        };
        let (mut code, mut answers, mut fingerprint, mut has_failed) = (CKR_OK, 0, 0, false);
        let keeps_answer = call.keeps_answer || call.is_open;
        let (count, others, whole) = (waiting + 1 + call.also.len(), &mut call.answers, &mut call.answer);
        others.clear();
        let answered = self.hosts.call(to, manner, (messages.written(), count), |answer| {
            answers += 1;
            let own = match answer {
                Err(error) => error.code(),
                Ok(answer) if answers <= waiting => self.take_waiting(call.session, answer)?,
                Ok(answer) if answers == waiting + 1 => {
                    fingerprint = journal::fingerprint(answer);
                    if keeps_answer {
                        *whole = answer.to_vec();
                    }
                    take(answer)?
                }
                Ok(answer) => {
                    others.push(answer.to_vec());
                    CKR_OK
                }
            };
            // If a call that waited fails now, that is what this one returns.
            code = if code == CKR_OK { own } else { code };
            has_failed |= answers <= waiting && own != CKR_OK;
            Ok(())
        })?;
        call.application = answered.application;
        if !answered.changed.is_empty() {
            locked(&self.state).changes.add(host, answered.changed);
        }
        if code == CKR_HOST_MEMORY && call.request.content() > 0 {
            // The service may have thrown away a message that was too long, but an error ends an operation. Without its
            // memory, the call fails there before it does anything else.
            let mut again = Writer::default();
            call.request.memory.clear();
            call.request.write(&mut again);
            let _ = self.hosts.call(
                To::Application(call.application),
                Manner::default(),
                (again.written(), 1),
                |_| Ok(()),
            );
        }
        self.follow(call, &messages.written()[begin..end], (code, fingerprint), has_failed);
        if code == CKR_USER_NOT_LOGGED_IN {
            let _ = self.look_for_login(call.session, Some(host));
        }
        Ok(code)
    }

    /// Puts in a call's first argument, and writes the calls that wait for it. Returns where they go, and how many waited.
    fn address(
        &self,
        call: &mut Call<'_>,
        host: usize,
        messages: &mut Writer,
    ) -> Outcome<(To, usize), Missed> {
        call.request.words[0] = self.config.theirs;
        let Some(number) = call.session else { return Ok((To::Host(host), 0)) };
        // What is cut here is not the call itself.
        let twin = self.twin(number, host).map_err(|missed| match missed {
            Missed::Cut(error) => Missed::Absent(error),
            missed => missed,
        })?;
        let mut state = locked(&self.state);
        let has_lost_login = state.has_lost_login;
        let session = state.sessions.get_mut(&number).ok_or(Error::SessionHandleInvalid)?;
        session.goes_on(call.function)?;
        if has_lost_login && (call.function.may_need_login || session.begins_with_key()) {
            session.end_operations(!0);
            return Err(Missed::Refused(Error::UserNotLoggedIn));
        }
        let (unsent, waiting) = if session.host == host { session.journal.unsent() } else { (&[][..], 0) };
        messages.messages(unsent);
        messages.address(twin.handle);
        call.request.words[0] = twin.handle;
        Ok((To::Application(twin.application), waiting))
    }

    /// Keeps a call for the next one, if the service will accept it. Returns whether it did.
    fn put_off(&self, call: &Call<'_>) -> Result<bool> {
        let Some(number) = call.session else { return Ok(false) };
        let (name, words, given) = (call.request.name, &call.request.words, call.request.content());
        let mut state = locked(&self.state);
        let session = state.sessions.get_mut(&number).ok_or(Error::SessionHandleInvalid)?;
        session.hear_of(call.function);
        session.journal.needs_home |= call.names_session_object && call.function.step.is_some();
        let is_known = call.beginning.as_ref().is_some_and(|beginning| session.knows(beginning));
        if !is_known && !session.can_wait(name, call.function, words, given)
            || !session.journal.has_room(given)
        {
            return Ok(false);
        }
        let mut message = Writer::default();
        message.reserve(given, self.room_for)?;
        call.request.write(&mut message);
        session.put_off(call.function, message.written());
        Ok(true)
    }

    /// Takes the answer to a call that waited.
    fn take_waiting(&self, number: Option<u64>, answer: &[u8]) -> Result<CK_RV> {
        let (code, results) = protocol::answered(answer)?;
        let mut state = locked(&self.state);
        let Some(session) = number.and_then(|number| state.sessions.get_mut(&number)) else {
            return Ok(code);
        };
        if !results.is_empty() && !session.journal.is_repeated() {
            return Err(Error::DataInvalid);
        }
        let is_same = session.journal.take(journal::fingerprint(answer));
        Ok(if code == CKR_OK && !is_same { CKR_DEVICE_ERROR } else { code })
    }

    /// Follows what a call did to the sessions. `has_failed`: a call that waited did.
    fn follow(&self, call: &mut Call<'_>, message: &[u8], returned: (CK_RV, u64), has_failed: bool) {
        let (name, words) = (call.request.name, &call.request.words);
        let mut state = locked(&self.state);
        if returned.0 == CKR_OK && call.function.step.is_none() {
            let session = call.session.filter(|_| call.is_open);
            let is_of_login = state.login.is_some();
            let made =
                session.and_then(|session| SessionObject::of(session, is_of_login, message, &call.answer));
            state.follow_objects(call.application, &call.request, made);
        }
        doubt(call.function, &mut state.sessions);
        let Some(session) = call.session.and_then(|number| state.sessions.get_mut(&number)) else { return };
        if has_failed {
            session.end_operations(!0);
        }
        session.follow((name, call.function), words, message, returned);
        if call.function.begins() {
            session.began(call.beginning.take().filter(|_| returned.0 == CKR_OK));
        }
    }
}

/// Whether a call logs a user in, and confirms no operation.
fn is_login(call: &Call<'_>) -> bool {
    matches!(call.request.name, "C_Login" | "C_LoginUser") && !call.function.is_of_operation
}
