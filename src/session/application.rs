//! Multiple PKCS#11 applications in one process, sharing its tokens. The service runs one for each client. An
//! application's sessions, login, session objects and handles are invisible to the others.
//!
//! A program that loads the library uses the single global [`Library`] in `library.rs` instead. A process uses one or
//! the other, never both.

use super::library::Library;
use super::slot::LocalSlot;
use std::sync::atomic::{AtomicU64, Ordering};
use strongroom_base::error::{Code, Error, Result};
use strongroom_base::lock::{Mutex, Rank};
use strongroom_model::Id;
use strongroom_model::config::SlotConfig;
use strongroom_token::replica::sync::cluster_sync;
use strongroom_token::{Login, Token};

/// Owns the service's tokens, and creates one PKCS#11 application (a separate set of sessions and logins) for each
/// client.
pub struct ApplicationHost {
    tokens: Vec<Token>,
    /// Every `Library` instance created for a client so far. They are never freed, because sessions point to them.
    all: Mutex<Vec<&'static Library>>,
    /// `Library` instances whose client has disconnected, and which can be reused for a new client.
    free: Mutex<Vec<&'static Library>>,
}

/// The server-side PKCS#11 state of one client: its sessions, logins and handles. Dropping it closes the sessions and
/// logs out.
pub struct Application<'a> {
    host: &'a ApplicationHost,
    library: &'static Library,
    /// The slots that were removed from `library` because this client may not access them. They are put back before
    /// `library` is reused for another client.
    hidden: Vec<&'static LocalSlot>,
}

impl ApplicationHost {
    /// Creates the host with one token for each slot configuration. Returns `CryptokiAlreadyInitialized` if this
    /// process has called C_Initialize, because the global library would then receive every client's calls.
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

    /// Ends every client's logins that match `should_end`, in one slot or in all, and returns how many were ended.
    pub fn end_logins(&self, only_slot: Option<u64>, should_end: &dyn Fn(&Login) -> bool) -> usize {
        let all = self.all.lock().clone();
        all.into_iter().map(|library| library.end_logins(only_slot, should_end)).sum()
    }

    /// Ends a user's logins in all programs and on all hosts, in one slot or in all. Returns how many logins were ended
    /// in this server process.
    pub fn log_out(&self, only_slot: Option<u64>, name: &str) -> Result<usize> {
        // End the in-memory logins before storing the logout. Otherwise a client could save its login in between and
        // resume it later.
        let mut ended = Ok(self.end_logins(only_slot, &|login| login.name == name));
        for token in self.tokens.iter().filter(|token| only_slot.is_none_or(|id| id == token.config().id)) {
            let user = token.user(name).inspect_err(Error::log);
            // The packages probe the service with an empty name. A host that is still joining has no users yet.
            if Code::of_result(&user) == Some(Code::DeviceError)
                && !name.is_empty()
                && !token.awaits_first_sync()
            {
                ended = Err(Error::DeviceError);
            }
            let Ok(Some(user)) = user else { continue };
            match token.log_out_everywhere(user.id) {
                // The logout is stored, but only on a host that is being removed.
                Err(error) if error == Error::Pending => ended = ended.and(Err(error)),
                // If the logout cannot be stored but the token has no enrolled remote clients, only warn. Such a token
                // has issued no login tickets, so no client can resume its login.
                Err(error) if token.client_ids()?.is_empty() => log::warn!(
                    "the logout of {name} cannot be stored ({}): programs that open the token's file stay logged in",
                    error.to_line()
                ),
                stored => stored?,
            }
        }
        ended
    }

    pub fn tokens(&self) -> &[Token] {
        &self.tokens
    }

    /// Creates the server-side PKCS#11 state for a new client. The client must still call C_Initialize.
    pub fn create_application(&self) -> Result<Application<'_>> {
        /// The next value for [`Library::lifetime_id`], which identifies a library instance. Values start at 2^32 to
        /// avoid colliding with the global library's ID, which is the process's fork count.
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
        let slot = |token: Token| &*Box::leak(Box::new(LocalSlot::from_token(token)));
        *library.slots.write() = tokens.into_iter().map(slot).collect();
        self.all.lock().push(library);
        Ok(library)
    }
}

impl Application<'_> {
    /// Returns the `Library` instance that holds this client's sessions and logins.
    pub fn library(&self) -> &'static Library {
        self.library
    }

    /// Runs `f` on behalf of this client: during `f`, `Library::current` returns the client's library instance.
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

    /// Binds this application to an enrolled client, whose record then decides who may administer through it.
    pub fn bind_to_client(&self, client: Id) {
        self.library.slots.read().iter().for_each(|slot| slot.token.set_enrolled_client(Some(client)));
    }

    /// Binds this application to a Unix account at the socket, for which closed keys can be opened.
    pub fn bind_to_account(&self, uid: u32) {
        self.library.slots.read().iter().for_each(|slot| slot.token.set_served_account(Some(uid)));
    }

    /// Marks this client as privileged, meaning that it also has direct write access to the token files.
    pub fn mark_privileged(&self) {
        self.library.slots.read().iter().for_each(|slot| slot.token.set_client_privileged(true));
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
    /// memory. Its restrictions stay, because the same client may initialise it again.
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
        self.library.slots.read().iter().for_each(|slot| slot.finalize_application());
    }
}

impl Drop for Application<'_> {
    fn drop(&mut self) {
        // Reset the library instance even if the client never called C_Initialize. The instance is reused, and the next
        // client must not inherit this client's privileges.
        self.reset_library();
        {
            let mut slots = self.library.slots.write();
            slots.append(&mut self.hidden);
            slots.sort_by_key(|slot| slot.id);
        }
        for LocalSlot { token, .. } in self.library.slots.read().iter() {
            token.set_allowed_users(&[]);
            token.set_enrolled_client(None);
            token.set_served_account(None);
            token.set_client_privileged(false);
        }
        self.host.free.lock().push(self.library);
    }
}

#[cfg(test)]
mod tests;
