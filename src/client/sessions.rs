//! What a client knows of its sessions at a service.
//!
//! Programs begin the same operation again and again: C_SignInit with the same key, C_Sign. The second time, the first
//! call is answered here, and goes to the service together with the next one. So a signature takes one trip. If the key
//! cannot be used any more, that next call says so.

use crate::connection::host_of;
use crate::error::{Error, Result};
use crate::function::{Function, Step, asks_length};
use crate::journal::Journal;
use cryptoki_sys::*;
use std::collections::HashMap;

/// The beginning of an operation, so that it can be compared with the next one.
#[derive(Clone, PartialEq, Eq)]
pub struct Beginning {
    pub name: &'static str,
    /// The function's arguments, with the mechanism's number in the place of its address.
    pub words: Vec<u64>,
    /// The mechanism's parameter.
    pub parameter: Vec<u8>,
}

/// Tells if a function begins an operation with a mechanism.
pub fn begins(name: &str) -> bool {
    matches!(name, "C_EncryptInit" | "C_DecryptInit" | "C_SignInit" | "C_VerifyInit" | "C_DigestInit")
}

/// A session at the service.
#[derive(Clone, Copy)]
pub struct Twin {
    pub application: u64,
    pub handle: u64,
}

pub struct Session {
    /// The flags of C_OpenSession.
    pub flags: CK_FLAGS,
    /// One at each host where a call needed one.
    pub twins: Vec<Twin>,
    /// The place of the host where its operations run.
    pub host: usize,
    /// Operations that failed, and may go on at this host all the same: one that waits for its key's PIN, one of two that run
    /// together, or one for messages after a forged message.
    may_go_on: CK_FLAGS,
    /// Why an operation could not go on at another service. Its next call returns this.
    lost: Option<Error>,
    /// The last beginning that went well.
    last: Option<Beginning>,
    /// The operations that run, or may, as flags of C_SessionCancel.
    active: CK_FLAGS,
    pub journal: Journal,
    /// They were restored and not continued yet, so the next beginning of the same kind replaces them.
    gives_way: bool,
    /// A PIN was given for the operation that runs.
    is_confirmed: bool,
    /// What a search found and the program has not fetched, the next one last.
    pub found: Option<Vec<u64>>,
    /// Something may be left in the twin: objects that end with it, or an operation.
    is_used: bool,
    /// Keys may have changed since the operation began, so each of its calls must be answered by the service.
    is_in_doubt: bool,
}

/// An operation from C_SetOperationState. Only the service knows which one.
const RESTORED: CK_FLAGS = 1 << 63;

pub type Sessions = HashMap<u64, Session>;

impl Session {
    pub fn new(flags: CK_FLAGS, twin: Option<Twin>) -> Session {
        Session {
            flags,
            twins: twin.into_iter().collect(),
            host: twin.map_or(0, |twin| host_of(twin.application)),
            may_go_on: 0,
            lost: None,
            last: None,
            active: 0,
            journal: Journal::default(),
            gives_way: false,
            is_confirmed: false,
            found: None,
            is_used: false,
            is_in_doubt: false,
        }
    }

    /// The same session in a forked child.
    pub fn for_child(&self) -> Session {
        let mut journal = self.journal.clone();
        let active = if journal.begin_again() { self.active } else { 0 };
        Session { active, journal, found: self.found.clone(), ..Session::new(self.flags, None) }
    }

    /// Tells if the service will accept this beginning: it accepted the same one before, and nothing happened since.
    pub fn knows(&self, beginning: &Beginning) -> bool {
        self.active == 0 && self.last.as_ref() == Some(beginning)
    }

    /// Tells if a call can wait for the next one: it gives data to an operation and has no result.
    /// `given`: how many bytes it has.
    pub fn can_wait(&self, name: &str, function: Function, words: &[u64], given: usize) -> bool {
        let Some((operation, Step::Continues)) = function.step else { return false };
        let has_no_result = matches!(name, "C_SignUpdate" | "C_VerifyUpdate" | "C_DigestUpdate");
        let is_given = matches!(words, [_, _, length] if *length == given as u64);
        has_no_result && is_given && self.active == operation && !self.is_in_doubt
    }

    /// Keeps a call for the next one.
    pub fn put_off(&mut self, function: Function, message: &[u8]) {
        if let Some((operation, Step::Begins)) = function.step {
            (self.active, self.lost) = (operation, None);
        }
        self.journal.add(message, None);
    }

    pub fn twin(&self, host: usize) -> Option<Twin> {
        self.twins.iter().find(|twin| host_of(twin.application) == host).copied()
    }

    /// Forgets the twins whose applications have ended.
    pub fn drop_twins(&mut self, has_ended: impl Fn(u64) -> bool) {
        let had_own = self.twin(self.host).is_some();
        self.twins.retain(|twin| !has_ended(twin.application));
        if had_own && self.twin(self.host).is_none() {
            self.leave_host();
        }
    }

    /// The host that has this session's operations, if one has.
    pub fn bound_to(&self) -> Option<usize> {
        (self.active != 0 && self.journal.is_known() || self.may_go_on != 0).then_some(self.host)
    }

    /// From now on, the operations run at this host. Returns the twin in which they must be ended, if there is one.
    pub fn move_to(&mut self, host: usize) -> Option<Twin> {
        let left = self.bound_to().filter(|before| *before != host);
        if left.is_some() {
            self.leave_host();
        }
        self.host = host;
        self.twin(left?)
    }

    /// The operations begin again with the next call, or cannot go on.
    fn leave_host(&mut self) {
        self.may_go_on = 0;
        if self.journal.begin_again() && !self.is_confirmed || self.active == 0 {
            return;
        }
        self.lost = Some(if self.is_confirmed { Error::UserNotLoggedIn } else { Error::DeviceError });
        self.end_operations(!0);
    }

    /// Fails once, for the next call of an operation that could not go on.
    pub fn goes_on(&mut self, function: Function) -> Result<()> {
        let Some((_, step)) = function.step else { return Ok(()) };
        self.lost.take().filter(|_| step != Step::Begins).map_or(Ok(()), Err)
    }

    pub fn end_operations(&mut self, which: CK_FLAGS) {
        self.active &= !which;
        if which & CKF_FIND_OBJECTS != 0 {
            self.found = None;
        }
        if self.active == 0 {
            (self.journal, self.is_confirmed, self.is_in_doubt) = (Journal::default(), false, false);
        }
    }

    /// The operations that run, so that they can go on in another session. `None` if the calls were too long.
    pub fn save(&self) -> Option<(CK_FLAGS, Journal)> {
        let mut journal = self.journal.clone();
        (journal.begin_again() && !self.is_confirmed && self.active != 0).then_some((self.active, journal))
    }

    /// Goes on with what another session saved. `is_known`: the service does, too.
    pub fn restore(&mut self, (active, mut journal): (CK_FLAGS, Journal), is_known: bool) {
        if is_known {
            journal.is_all_sent();
        }
        (self.active, self.journal, self.gives_way) = (active, journal, true);
        (self.is_in_doubt, self.is_used, self.lost) = (true, true, None);
    }

    /// Called before each call: it may end what was restored.
    pub fn hear_of(&mut self, function: Function) {
        if let Some((operation, step)) = function.step.filter(|_| self.gives_way) {
            self.gives_way = false;
            if step == Step::Begins && operation & self.active != 0 {
                self.end_operations(!0);
            }
        }
    }

    /// Whether the service has yet to hear of an operation with a key.
    pub fn begins_with_key(&self) -> bool {
        self.active & !CKF_DIGEST != 0 && !self.journal.is_known()
    }

    /// Whether another session may take the one at the service: nothing is left in that.
    pub fn is_clean(&self) -> bool {
        !self.is_used && (self.active == 0 || !self.journal.is_known())
    }

    /// Follows what a call returned.
    pub fn follow(
        &mut self,
        (name, function): (&str, Function),
        words: &[u64],
        message: &[u8],
        (code, answer): (CK_RV, u64),
    ) {
        let ended = match function.step {
            _ if code == CKR_BUFFER_TOO_SMALL => 0,
            // Without a mechanism, it ends the operation.
            Some((operation, Step::Begins)) if code == CKR_OK && words.get(1) == Some(&0) => operation,
            Some((operation, Step::Begins | Step::Continues)) if code == CKR_OK => {
                self.active |= operation;
                self.journal.add(message, Some(answer));
                0
            }
            // The standard ends an operation with its first error.
            Some((operation, Step::Continues)) => operation,
            Some((operation, Step::Ends)) if code != CKR_OK || !asks_length(name, words) => operation,
            _ => 0,
        };
        if ended != 0 {
            self.end_operations(ended | RESTORED);
            // The others go on after what ended this one.
            match self.active {
                0 => {}
                _ if code == CKR_OK => self.journal.add(message, Some(answer)),
                _ => self.journal.lose(),
            }
        }
        match name {
            "C_Login" | "C_LoginUser" if code == CKR_OK && words.get(1) == Some(&CKU_CONTEXT_SPECIFIC) => {
                self.is_confirmed = true;
            }
            "C_SessionCancel" if code == CKR_OK => {
                let cancelled = words.get(1).copied().unwrap_or(!0);
                self.may_go_on &= !cancelled;
                self.end_operations(cancelled);
                if self.active != 0 {
                    self.journal.add(message, Some(answer));
                }
            }
            "C_SetOperationState" if code == CKR_OK => {
                self.active = RESTORED;
                self.journal.lose();
            }
            _ => self.is_used |= function.makes && code == CKR_OK,
        }
        let has_failed = code != CKR_OK && code != CKR_BUFFER_TOO_SMALL;
        match function.step {
            Some((operation, _)) if has_failed => self.may_go_on |= operation,
            _ => self.may_go_on &= !ended,
        }
        if has_failed {
            self.last = None;
            // Of two operations, the error may have ended one.
            self.is_used |= function.step.is_some();
        }
    }

    /// Remembers a beginning that went well.
    pub fn began(&mut self, beginning: Option<Beginning>) {
        self.last = beginning;
    }
}

/// Forgets what is known of all sessions, if a call may have changed what keys may do.
pub fn doubt(function: Function, sessions: &mut Sessions) {
    if !function.is_harmless {
        sessions.values_mut().for_each(|session| (session.last, session.is_in_doubt) = (None, true));
    }
}
