//! Session management functions: opening, closing and querying sessions.

use super::library::Library;
use super::state::{OpenSession, SessionState};
use cryptoki_sys::*;
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::MutexGuard;
use strongroom_crypto as crypto;
use strongroom_model::token::Role;
use strongroom_token::profile::VALIDATION_FLAG;

/// What C_GetSessionInfo returns.
#[derive(Clone, Copy, Debug)]
pub struct SessionInfo {
    pub slot: u64,
    /// The session state, as a PKCS#11 CKS_ constant such as CKS_RW_USER_FUNCTIONS.
    pub state: u64,
    /// The CKF_SERIAL_SESSION flag, plus CKF_RW_SESSION for a read-write session.
    pub flags: u64,
}

impl Library {
    /// Locks a session's state. Blocks while another call is using the same session.
    #[inline(always)]
    pub(super) fn lock_session_state(&self, handle: u64) -> Result<MutexGuard<'_, SessionState>> {
        self.sessions.lock(handle)
    }

    /// Counts the sessions that are in the middle of a multi-part operation. A call may hold its session for minutes, so
    /// this waits only briefly, and counts a session that stays busy.
    pub fn count_multi_part_operations(&self) -> usize {
        const POLL_INTERVAL: Duration = Duration::from_millis(1);
        const MAX_POLLS: usize = 20;
        let (mut busy, mut count) = (self.sessions.handles(None), 0);
        for _ in 0..MAX_POLLS {
            busy.retain(|handle| {
                let Some(mut state) = self.sessions.try_lock(*handle) else { return true };
                count += usize::from(state.operations.active_operations().any(|one| one.has_partial_input()));
                false
            });
            if busy.is_empty() {
                break;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        count + busy.len()
    }

    pub(super) fn session(&self, handle: u64) -> Result<OpenSession> {
        self.lock_session_state(handle)?.session()
    }

    /// Returns whether this session exists. Takes no lock.
    pub fn has_session(&self, handle: u64) -> bool {
        self.sessions.is_open(handle)
    }

    pub fn open_session(&'static self, slot: u64, read_write: bool) -> Result<u64> {
        self.add_session(slot, read_write, false)
    }

    pub(crate) fn open_typed_session(&'static self, slot: u64) -> Result<u64> {
        self.add_session(slot, true, true)
    }

    fn add_session(&'static self, slot: u64, read_write: bool, is_typed: bool) -> Result<u64> {
        let slot = self.slot(slot)?;
        slot.token.check_ready()?;
        // Hold the login lock until the new session is counted. Otherwise an officer could log in concurrently without
        // noticing a new read-only session.
        let login = slot.login.read();
        if !read_write && login.as_ref().is_some_and(|login| login.role == Role::Officer) {
            return Err(Error::SessionReadWriteSoExists);
        }
        let table = &self.sessions;
        let handle = table.insert(slot.id, read_write, |handle| {
            let session = Some(OpenSession { handle, slot, write: read_write, is_typed, table });
            SessionState { session, ..SessionState::default() }
        })?;
        let mut counts = slot.counts.write();
        counts.all += 1;
        counts.read_write += u64::from(read_write);
        Ok(handle)
    }

    /// Makes this session's changes to token objects complete as soon as they are stored locally, without waiting for
    /// replication.
    pub fn use_local_durability(&self, session: u64) -> Result<()> {
        self.session(session)?.slot.token.use_local_durability(session);
        Ok(())
    }

    pub fn close_session(&self, session: u64) -> Result<()> {
        let ended = self.sessions.remove(session)?;
        let slot = self.slot(ended.slot)?;
        slot.token.close_session(session);
        let last = {
            let mut counts = slot.counts.write();
            counts.all = counts.all.saturating_sub(1);
            counts.read_write = counts.read_write.saturating_sub(u64::from(ended.write));
            counts.all == 0
        };
        if last {
            // Log out only if the slot still has no sessions, because another thread may have opened one in the
            // meantime.
            slot.log_out_if(|_, counts| counts.all == 0);
            self.save_descriptors(slot);
        }
        Ok(())
    }

    pub fn close_all_sessions(&self, slot: u64) -> Result<()> {
        let slot = self.slot(slot)?;
        for handle in self.sessions.handles(Some(slot.id)) {
            // Ignore the error, which only means that another thread closed the session first.
            let _ = self.close_session(handle);
        }
        Ok(())
    }

    /// Implements C_GetSessionValidationFlags. Normally returns 0, because Strongroom itself is not FIPS-validated. In
    /// the `fips` build, if the cryptographic module is in FIPS mode and the last operation was an approved service,
    /// returns the flag of that module's validation object.
    pub fn validation_flags(&self, session: u64, kind: u64) -> Result<u64> {
        let approved = self.lock_session_state(session)?.approved;
        let last = kind == CKS_LAST_VALIDATION_OK;
        Ok(if last && approved && crypto::in_fips_mode() { VALIDATION_FLAG } else { 0 })
    }

    pub fn session_info(&self, session: u64) -> Result<SessionInfo> {
        let session = self.session(session)?;
        let role = session.slot.valid_login().map(|login| login.role);
        let state = match (session.write, role) {
            (false, Some(Role::User)) => CKS_RO_USER_FUNCTIONS,
            (false, _) => CKS_RO_PUBLIC_SESSION,
            // PKCS#11 has no session state for these two roles, and they have no right to any private object.
            (true, None | Some(Role::Auditor | Role::Appliance)) => CKS_RW_PUBLIC_SESSION,
            (true, Some(Role::User)) => CKS_RW_USER_FUNCTIONS,
            (true, Some(Role::Officer)) => CKS_RW_SO_FUNCTIONS,
        };
        let flags = CKF_SERIAL_SESSION | if session.write { CKF_RW_SESSION } else { 0 };
        Ok(SessionInfo { slot: session.slot.id, state, flags })
    }
}
