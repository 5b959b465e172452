//! Operations that a program saves and restores (C_GetOperationState). pkcs11-provider does so for each signature. The state opens
//! at one service only, so the client keeps the calls that led to it.

use crate::error::{Error, Result};
use crate::journal::{Journal, fingerprint};
use crate::lock::locked;
use crate::protocol;
use crate::slot::{Call, Slot};
use cryptoki_sys::*;

/// So many are kept.
const MOST: usize = 16;

#[derive(Clone)]
pub struct SavedOperation {
    /// The state's [`fingerprint`].
    state: u64,
    /// The place of the host that made it.
    host: usize,
    /// `None`: they were too long.
    calls: Option<(CK_FLAGS, Journal)>,
}

impl Slot {
    /// C_GetOperationState.
    pub fn save(&self, call: &mut Call<'_>, take: &dyn Fn(&[u8]) -> Result<CK_RV>) -> Result<CK_RV> {
        call.keeps_answer = true;
        let code = self.call(call, take)?;
        let (_, pieces) = protocol::answered(&call.answer)?;
        let room = call.request.words.get(1).copied().unwrap_or_default();
        let written = pieces.iter().find(|(address, _)| *address == room && room != 0);
        let mut state = locked(&self.state);
        let session = call.session.and_then(|number| state.sessions.get(&number));
        if let (CKR_OK, Some((_, written)), Some((host, calls))) =
            (code, written, session.map(|session| (session.host, session.save())))
        {
            if state.saved.len() >= MOST {
                state.saved.pop_front();
            }
            state.saved.push_back(SavedOperation { state: fingerprint(written), host, calls });
        }
        Ok(code)
    }

    /// C_SetOperationState. A state of a service that ended is restored with its calls.
    pub fn restore(&self, call: &mut Call<'_>, take: &dyn Fn(&[u8]) -> Result<CK_RV>) -> Result<CK_RV> {
        let number = call.session.ok_or(Error::SessionHandleInvalid)?;
        let given = call.request.first_content().map(fingerprint);
        let saved = locked(&self.state).saved.iter().find(|saved| Some(saved.state) == given).cloned();
        call.host = saved.as_ref().map(|saved| saved.host).filter(|host| !self.hosts.is_resting(*host));
        let code = self.call(call, take)?;
        let mut state = locked(&self.state);
        let session = state.sessions.get_mut(&number).ok_or(Error::SessionHandleInvalid)?;
        match (code, saved.and_then(|saved| saved.calls)) {
            (CKR_OK | CKR_SAVED_STATE_INVALID, Some(saved)) => {
                session.restore(saved, code == CKR_OK);
                Ok(CKR_OK)
            }
            _ => Ok(code),
        }
    }
}
