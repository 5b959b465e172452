//! Multiple PKCS#11 applications in one process, sharing its tokens. The service runs one for each client. An
//! application's sessions, login, session objects and handles are invisible to the others.
//!
//! A program that loads the library uses the single global [`Library`] in `library.rs` instead. A process uses one or
//! the other, never both.

use super::library::Library;
use super::slot::Slot;
use crate::token::cluster::sync::cluster_sync;
use crate::token::{Login, Token};
use std::sync::atomic::{AtomicU64, Ordering};
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::{Mutex, Rank};
use strongroom_model::config::SlotConfig;

/// Owns the tokens that applications share, and creates applications.
pub struct ApplicationHost {
    tokens: Vec<Token>,
    /// The libraries of all applications. They are never freed, because sessions point to them.
    all: Mutex<Vec<&'static Library>>,
    /// Libraries whose application has ended, available for reuse.
    free: Mutex<Vec<&'static Library>>,
}

/// One PKCS#11 application. Dropping it ends the application.
pub struct Application<'a> {
    host: &'a ApplicationHost,
    library: &'static Library,
    /// Slots that this application may not access. They are put back when the library is reused.
    hidden: Vec<&'static Slot>,
}

impl ApplicationHost {
    /// Returns `CryptokiAlreadyInitialized` if this process has initialised the global library, which would then
    /// receive all calls.
    pub fn new(slots: Vec<SlotConfig>) -> Result<ApplicationHost> {
        if Library::global().is_open() {
            return Err(Error::CryptokiAlreadyInitialized);
        }
        let tokens: Vec<_> =
            slots.into_iter().map(|slot| Token::new(slot).with_majority_writer(cluster_sync())).collect();
        tokens.iter().for_each(|token| token.prune_resumable_logins(None));
        let none = || Mutex::new(Rank::Leaf, Vec::new());
        Ok(ApplicationHost { tokens, all: none(), free: none() })
    }

    /// Ends the logins that match the predicate in all applications, and returns their count.
    pub fn end_logins(&self, should_end: &dyn Fn(&Login) -> bool) -> usize {
        let all = self.all.lock().clone();
        all.into_iter().map(|library| library.end_logins(should_end)).sum()
    }

    /// Ends a user's logins in all programs and on all hosts. Returns how many logins were ended in this server
    /// process.
    pub fn log_out(&self, name: &str) -> Result<usize> {
        // End the logins before storing the logout, so that none of them can be made resumable in between.
        let ended = self.end_logins(&|login| login.name == name);
        for token in &self.tokens {
            let Ok(Some(user)) = token.user(name) else { continue };
            match token.log_out_everywhere(user.id) {
                // A token without enrolled clients has issued no login tickets, so no login in this server can be
                // restored. A warning is therefore enough.
                Err(error) if token.client_ids()?.is_empty() => log::warn!(
                    "the logout of {name} cannot be stored ({error}): programs that open the token's file stay logged in"
                ),
                stored => stored?,
            }
        }
        Ok(ended)
    }

    pub fn tokens(&self) -> &[Token] {
        &self.tokens
    }

    /// Creates an application, not yet initialised.
    pub fn create_application(&self) -> Result<Application<'_>> {
        /// The next id for [`Library::lifetime_id`]. It starts far above any fork count, because the global library
        /// uses the fork count as its id.
        static NEXT_LIFETIME_ID: AtomicU64 = AtomicU64::new(1 << 32);
        let free = self.free.lock().pop();
        let library = match free {
            Some(library) => library,
            None => self.library(NEXT_LIFETIME_ID.fetch_add(1, Ordering::Relaxed))?,
        };
        Ok(Application { host: self, library, hidden: Vec::new() })
    }

    fn library(&self, lifetime_id: u64) -> Result<&'static Library> {
        let tokens: Vec<_> = self.tokens.iter().map(Token::for_new_application).collect::<Result<_>>()?;
        let library: &'static Library = Box::leak(Box::new(Library::new_uninitialized(lifetime_id)));
        let slot = |token: Token| &*Box::leak(Box::new(Slot::from_token(token)));
        *library.slots.write() = tokens.into_iter().map(slot).collect();
        self.all.lock().push(library);
        Ok(library)
    }
}

impl Application<'_> {
    /// The application's sessions and login.
    pub fn library(&self) -> &'static Library {
        self.library
    }

    /// Runs `f` in the context of this application.
    pub fn run<T>(&self, f: impl FnOnce() -> T) -> T {
        self.library.run(f)
    }

    /// Restricts this application to one slot.
    pub fn restrict_to_slot(&mut self, id: u64) {
        self.hidden.extend(self.library.slots.write().extract_if(.., |slot| slot.id != id));
    }

    /// Restricts this application to logging in as these users. An empty list allows any user.
    pub fn restrict_to_users(&self, users: &[String]) {
        self.library.slots.read().iter().for_each(|slot| slot.token.set_allowed_users(users));
    }

    /// Marks the client as one that also has direct write access to the token files.
    pub fn mark_privileged(&self) {
        self.library.slots.read().iter().for_each(|slot| slot.token.mark_client_privileged());
    }

    /// Initialises the application, as C_Initialize does.
    pub fn initialize(&self) -> Result<()> {
        if self.library.is_open() {
            return Err(Error::CryptokiAlreadyInitialized);
        }
        self.library.set_open(true);
        Ok(())
    }

    /// Finalises the application, as C_Finalize does: closes its sessions, and wipes the session and login state from
    /// memory.
    pub fn finalize(&self) -> Result<()> {
        if !self.library.is_open() {
            return Err(Error::CryptokiNotInitialized);
        }
        self.reset_library();
        Ok(())
    }

    fn reset_library(&self) {
        self.library.set_open(false);
        self.library.sessions.clear();
        self.library.slots.read().iter().for_each(|slot| slot.reset_for_next_application());
    }
}

impl Drop for Application<'_> {
    fn drop(&mut self) {
        // Reset the library even if the client never called C_Initialize, so that the next application does not inherit
        // this client's rights.
        self.reset_library();
        {
            let mut slots = self.library.slots.write();
            slots.append(&mut self.hidden);
            slots.sort_by_key(|slot| slot.id);
        }
        self.host.free.lock().push(self.library);
    }
}

#[cfg(test)]
mod tests;
