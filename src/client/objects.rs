//! Session objects that a program has back after its service ended: those without a secret, and copies. Programs put public keys
//! there to verify with them.

use crate::connection::{Missed, host_of};
use crate::error::Error;
use crate::hosts::To;
use crate::lock::locked;
use crate::protocol::{self, Request, Writer};
use crate::sessions::Twin;
use crate::slot::{Slot, State};
use cryptoki_sys::*;
use std::collections::BTreeSet;
use std::result::Result as Outcome;

/// So many are remembered, and so long may their calls be.
const MOST: usize = 256;
const LONGEST: usize = 16 << 10;

/// Whether this is the handle of a session object. Handles of records have a bit of their own, and are the same at all hosts.
pub fn is_of_session(handle: u64) -> bool {
    const OF_RECORD: u64 = 1 << 62;
    handle != CK_INVALID_HANDLE && handle & OF_RECORD == 0
}

/// A session object, with the call that made it. The call has a number, from which the handle follows.
#[derive(Clone)]
pub struct SessionObject {
    pub session: u64,
    /// It was made while somebody was logged in, so it may be private.
    pub is_of_login: bool,
    handle: u64,
    message: Vec<u8>,
}

/// The handle in an answer that writes one.
fn handle(answer: &[u8]) -> Option<u64> {
    let (code, pieces) = protocol::answered(answer).ok()?;
    let [(_, handle)] = pieces[..] else { return None };
    handle.try_into().ok().map(u64::from_le_bytes).filter(|_| code == CKR_OK)
}

impl SessionObject {
    /// What a call made for a session, if that is a session object.
    pub fn of(session: u64, is_of_login: bool, message: &[u8], answer: &[u8]) -> Option<SessionObject> {
        let handle = handle(answer).filter(|handle| is_of_session(*handle) && message.len() <= LONGEST)?;
        Some(SessionObject { session, is_of_login, handle, message: message.to_vec() })
    }
}

impl State {
    /// Whether this application has the objects that it should have.
    pub(crate) fn has_objects(&self, application: u64) -> bool {
        let is_home = self.home.is_none_or(|home| home == host_of(application));
        self.objects.is_empty() || !is_home || self.has_objects_in == application
    }

    /// Follows a call that succeeded in this application. `made`: the session object that it made.
    pub(crate) fn follow_objects(
        &mut self,
        application: u64,
        request: &Request<'_>,
        made: Option<SessionObject>,
    ) {
        let (name, words) = (request.name, &request.words);
        if made.is_some() && self.objects.is_empty() {
            self.has_objects_in = application;
        }
        if matches!(name, "C_DestroyObject" | "C_SetAttributeValue") {
            // One that was altered is another one than its call makes.
            self.objects.retain(|object| words.get(1) != Some(&object.handle));
        }
        self.objects.extend(made.filter(|_| self.objects.len() < MOST));
    }
}

impl Slot {
    /// Makes the objects of all sessions again, if this application should have them. The caller holds `coming_back`.
    pub(crate) fn make_all_again(&self, application: u64) -> Outcome<(), Missed> {
        let sessions: BTreeSet<u64> = {
            let state = locked(&self.state);
            if state.has_objects(application) {
                return Ok(());
            }
            state.objects.iter().map(|object| object.session).collect()
        };
        for number in sessions {
            match self.twin_at(number, host_of(application)) {
                Ok(twin) if twin.application == application => self.make_again(number, twin)?,
                Ok(_) => return Err(Missed::Ended),
                // Another thread closed the session.
                Err(Missed::Refused(Error::SessionHandleInvalid)) => {}
                Err(missed) => return Err(missed),
            }
        }
        locked(&self.state).has_objects_in = application;
        Ok(())
    }

    /// Makes the objects of one session again. One that gets another handle is lost.
    fn make_again(&self, number: u64, twin: Twin) -> Outcome<(), Missed> {
        let mut messages = Writer::default();
        let all = locked(&self.state).objects.clone();
        let own: Vec<SessionObject> = all.into_iter().filter(|object| object.session == number).collect();
        own.iter().for_each(|object| messages.messages(&object.message));
        messages.address(twin.handle);
        let mut lost = Vec::new();
        let mut expected = own.iter().map(|object| object.handle);
        let written = (messages.written(), own.len());
        self.hosts.call(To::Application(twin.application), Default::default(), written, |answer| {
            let expected = expected.next();
            if answer.ok().and_then(handle) != expected {
                lost.extend(expected);
            }
            Ok(())
        })?;
        locked(&self.state).objects.retain(|object| !lost.contains(&object.handle));
        Ok(())
    }
}
