//! The library's global state between C_Initialize and C_Finalize. It is never freed, so a late call on another thread
//! finds it closed rather than deallocated.

use super::slot::{LocalSlot, SessionCounts};
use super::state::SessionState;
use super::table::SessionTable;
use super::{logger, tracer};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::{Rank, RwLock};
use strongroom_crypto as crypto;
use strongroom_model::config::{Config, RemoteSlot, SlotConfig, SlotPassword};
use strongroom_model::token::TokenDetails;
use strongroom_token::replica::sync::cluster_sync;
use strongroom_token::{Login, Token};

pub struct Library {
    open: AtomicBool,
    /// The process's fork count ([`SessionTable::fork_count`]) at the last C_Initialize. If the current count differs,
    /// this process is a forked child.
    forks_at_initialize: AtomicU64,
    /// The slots whose token files this process opens itself, by ID. C_Finalize empties the list. The exception is a forked
    /// child, which keeps the parent's slot configurations for its own C_Initialize.
    pub(super) slots: RwLock<Vec<&'static LocalSlot>>,
    pub(super) sessions: SessionTable<SessionState>,
    /// The slots whose tokens are reached through a service. The client crate handles their calls.
    remote: RwLock<Vec<RemoteSlot>>,
    passwords: RwLock<BTreeMap<u64, SlotPassword>>,
    /// Whether any slot uses a background replication thread, which starts with the slot's first session.
    threads: AtomicBool,
    /// Number of C_Finalize calls. C_WaitForSlotEvent returns when this increases, even if the library has been
    /// reinitialised by the time the thread wakes.
    finalized: AtomicU64,
    /// The mutex for the condition variable that wakes C_WaitForSlotEvent. It is outside the lock order, because no
    /// thread holds it together with another lock.
    waiting: std::sync::Mutex<()>,
    wake: std::sync::Condvar,
}

static LIBRARY: Library = Library::new_uninitialized(0);

thread_local! {
    /// In the service, the library instance of the client whose call this thread is handling (see `application.rs`).
    static CURRENT_APPLICATION: Cell<Option<&'static Library>> = const { Cell::new(None) };
}

impl Library {
    /// Creates an uninitialised library instance. `first_id` distinguishes it from other instances in this process (see
    /// [`Library::lifetime_id`]).
    pub(super) const fn new_uninitialized(first_id: u64) -> Library {
        Library {
            open: AtomicBool::new(false),
            forks_at_initialize: AtomicU64::new(first_id),
            slots: RwLock::new(Rank::Library, Vec::new()),
            sessions: SessionTable::new(),
            remote: RwLock::new(Rank::Leaf, Vec::new()),
            passwords: RwLock::new(Rank::Leaf, BTreeMap::new()),
            threads: AtomicBool::new(false),
            finalized: AtomicU64::new(0),
            waiting: std::sync::Mutex::new(()),
            wake: std::sync::Condvar::new(),
        }
    }

    /// C_Initialize. `config` is the string in `pReserved`. If the application allows `threads`, each clustered token
    /// gets a replication thread with its first session. It starts no earlier because many programs load every module
    /// they find and use none.
    ///
    /// Returns `CryptokiAlreadyInitialized` if the library is open. A forked child may still call it once, and then
    /// starts afresh. Unless it names a configuration, it keeps its parent's: servers such as nginx clear their
    /// workers' environment, and HAProxy confines its workers to a directory without the file.
    pub fn initialize(config: Option<&str>, threads: bool) -> Result<()> {
        Self::initialize_from(config.is_none(), threads, || Config::load(config))
    }

    /// Like [`Library::initialize`], with the configuration that `load` returns. With `inherits`, a forked child keeps its
    /// parent's instead.
    pub fn initialize_from(
        inherits: bool,
        threads: bool,
        load: impl FnOnce() -> Result<Config>,
    ) -> Result<()> {
        Self::open(inherits, threads, || load().inspect(Self::start_logging))
    }

    /// Opens the log and the trace. Only a `load` of [`Library::initialize_from`] that wants to log needs to call it.
    pub fn start_logging(config: &Config) {
        logger::install(config);
        tracer::install(config);
    }

    /// Initialises the library for the CLI, with a configuration that is already loaded. Unlike C_Initialize, it sets
    /// up no logging, starts no replication threads, and ignores the slots' password files.
    pub fn initialize_with_config(config: Config) -> Result<()> {
        Self::open(false, false, || Ok(Config { passwords: BTreeMap::new(), ..config }))
    }

    /// Initialises the library. With `inherits`, a forked child keeps its parent's configuration. With `threads`,
    /// clustered tokens get replication threads.
    fn open(inherits: bool, threads: bool, config: impl FnOnce() -> Result<Config>) -> Result<()> {
        if strongroom_crypto::IS_FIPS_BUILD && !crypto::in_fips_mode() {
            return Err(Error::DeviceError.because("AWS-LC is not in FIPS mode"));
        }
        let library = &LIBRARY;
        let mut slots = library.slots.write();
        if library.is_open() && !library.is_inherited_from_parent() {
            return Err(Error::CryptokiAlreadyInitialized);
        }
        // Check the remote slots too, because a configuration may have no local slots.
        let has_slots = !slots.is_empty() || !library.remote.read().is_empty();
        let mut fresh: Vec<_> = if inherits && library.is_inherited_from_parent() && has_slots {
            slots.iter().map(|slot| LocalSlot::new(slot.token.config().clone())).collect()
        } else {
            let config = config()?;
            *library.remote.write() = config.remote;
            *library.passwords.write() = config.passwords;
            config.slots.into_iter().map(LocalSlot::new).collect()
        };
        // There are old slots only in a forked child.
        let parents: BTreeMap<_, _> = slots.iter().map(|slot| (slot.token.path(), *slot)).collect();
        for slot in &mut fresh {
            slot.password = library.passwords.read().get(&slot.id).cloned();
            if let Some(parent) = parents.get(slot.token.path()) {
                slot.inherit(parent);
            }
        }
        for slot in fresh.iter().filter(|slot| threads && slot.token.config().syncs_in_background()) {
            slot.needs_replication_thread.store(true, Ordering::Relaxed);
            library.threads.store(true, Ordering::Relaxed);
        }
        library.sessions.clear();
        // A slot is never freed: sessions of other threads may still point to it.
        let fresh = fresh.into_iter().map(|slot| &*Box::leak(Box::new(slot))).collect();
        // Close the old slots. In a forked child they are copies of the parent's, and would otherwise keep the parent's
        // login and keys in memory.
        std::mem::replace(&mut *slots, fresh).iter().for_each(|slot| slot.close());
        library.forks_at_initialize.store(library.sessions.fork_count(), Ordering::Release);
        library.open.store(true, Ordering::Release);
        Ok(())
    }

    /// Implements C_Finalize: stops the library's threads, wakes C_WaitForSlotEvent, and wipes sessions, keys and
    /// cached password checks. A forked child keeps its parent's configuration and the means to resume its login,
    /// because pkcs11-provider calls C_Finalize and then C_Initialize in each worker process.
    pub fn finalize() -> Result<()> {
        let library = Library::current()?;
        let slots = {
            let mut slots = library.slots.write();
            library.open.store(false, Ordering::Release);
            let again = |parent: &&LocalSlot| {
                let mut slot = LocalSlot::new(parent.token.config().clone());
                if parent.login_for_child().is_some() {
                    slot.inherit(parent);
                }
                &*Box::leak(Box::new(slot))
            };
            let kept = if library.is_inherited_from_parent() {
                slots.iter().map(again).collect()
            } else {
                Vec::new()
            };
            std::mem::replace(&mut *slots, kept)
        };
        cluster_sync().stop();
        library.sessions.clear();
        slots.iter().for_each(|slot| slot.close());
        library.finalized.fetch_add(1, Ordering::AcqRel);
        drop(library.waiting.lock());
        library.wake.notify_all();
        Ok(())
    }

    /// Returns the initialised library, or `CryptokiNotInitialized`. In the service, each client has its own library
    /// instance, and this returns the instance of the client that this thread is serving.
    pub fn current() -> Result<&'static Library> {
        if LIBRARY.is_open() { Ok(&LIBRARY) } else { Library::for_current_application() }
    }

    #[cold]
    fn for_current_application() -> Result<&'static Library> {
        let library = CURRENT_APPLICATION.try_with(Cell::get).ok().flatten();
        library.filter(|library| library.is_open()).ok_or(Error::CryptokiNotInitialized)
    }

    /// Runs `f`. During `f`, `Library::current` returns this library instance on the calling thread.
    pub(super) fn run<T>(&'static self, f: impl FnOnce() -> T) -> T {
        let before = CURRENT_APPLICATION.replace(Some(self));
        let result = f();
        CURRENT_APPLICATION.set(before);
        result
    }

    /// Returns the configured slots whose tokens are served remotely.
    pub fn remote_slots() -> Vec<RemoteSlot> {
        LIBRARY.remote.read().clone()
    }

    /// Returns where the program's own slot, local or remote, has its user's PIN.
    pub fn password_source(&self, slot: u64) -> Option<SlotPassword> {
        // No fork happens while this lock is held.
        let _slots = self.slots.read();
        self.passwords.read().get(&slot).cloned()
    }

    /// Returns the configuration of a local slot, and whether a login needs no PIN.
    pub fn slot_config(&self, slot: u64) -> Result<(&'static SlotConfig, bool)> {
        let slot = self.slot(slot)?;
        Ok((slot.token.config(), slot.password.is_some()))
    }

    /// Marks a service client's library instance as initialised (`true`) or finalised (`false`). Its slots are kept in
    /// both cases.
    pub(super) fn set_open(&self, open: bool) {
        self.open.store(open, Ordering::Release);
        if !open {
            self.finalized.fetch_add(1, Ordering::AcqRel);
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.open.load(Ordering::Acquire)
    }

    /// Whether C_Initialize was last called in a parent process.
    fn is_inherited_from_parent(&self) -> bool {
        self.forks_at_initialize.load(Ordering::Acquire) != self.sessions.fork_count()
    }

    /// Returns the global library whether or not it is initialised, for the fork handlers.
    pub(super) fn global() -> &'static Library {
        &LIBRARY
    }

    /// Identifies the period between one C_Initialize and its C_Finalize. Handles are valid only within it.
    pub(super) fn lifetime_id(&self) -> [u64; 2] {
        [self.forks_at_initialize.load(Ordering::Acquire), self.finalized.load(Ordering::Acquire)]
    }

    /// Returns whether this slot's token needs a background replication thread that has not been started yet.
    pub fn needs_replication_thread(&self, slot: u64) -> bool {
        self.threads.load(Ordering::Relaxed)
            && self.slot(slot).is_ok_and(|slot| slot.needs_replication_thread.load(Ordering::Relaxed))
    }

    /// Starts the replication thread for a slot's token, after its first session is opened.
    pub fn start_replication_thread(&self, slot: u64) {
        // Hold the slot list's lock, so that a concurrent C_Finalize either finishes first or sees and stops the new
        // thread.
        let slots = self.slots.read();
        for slot in slots.iter().filter(|one| one.id == slot && !self.is_inherited_from_parent()) {
            if slot.needs_replication_thread.swap(false, Ordering::AcqRel) {
                cluster_sync().start(slot.token.config());
            }
        }
    }

    /// Returns the slot with this ID. Returns `SlotIdInvalid` if there is none, or if another thread finalises the
    /// library during the call.
    pub(super) fn slot(&self, id: u64) -> Result<&'static LocalSlot> {
        let slots = self.slots.read();
        match slots[..] {
            _ if !self.is_open() => Err(Error::SlotIdInvalid),
            [first, ..] if first.id == id => Ok(first),
            _ => slots
                .binary_search_by_key(&id, |slot| slot.id)
                .map(|index| slots[index])
                .or(Err(Error::SlotIdInvalid)),
        }
    }

    /// Returns a slot's token, for the CLI, which needs more than the session API offers.
    pub fn token(&self, slot: u64) -> Result<&'static Token> {
        Ok(&self.slot(slot)?.token)
    }

    /// Returns this process's login on a slot, if any.
    pub fn current_login(&self, slot: u64) -> Result<Option<Arc<Login>>> {
        Ok(self.slot(slot)?.valid_login())
    }

    /// Returns whether a slot is configured as removable, or `None` if it is not a local slot.
    pub fn is_removable(&self, id: u64) -> Option<bool> {
        self.slot(id).ok().map(|slot| slot.token.config().removable)
    }

    /// Returns the IDs of the local slots, sorted. Every slot has a token present.
    pub fn slots(&self) -> Vec<u64> {
        self.slots.read().iter().map(|slot| slot.id).collect()
    }

    pub fn token_info(&self, slot: u64) -> Result<(TokenDetails, SessionCounts)> {
        let slot = self.slot(slot)?;
        let info = slot
            .token
            .info()
            .inspect_err(|error| strongroom_store::report_why_unusable(slot.token.path(), error));
        self.save_descriptors(slot);
        Ok((info?, *slot.counts.read()))
    }

    /// Closes a token's file that no session needs, if the drop-in has too many tokens to keep all of them open.
    pub(super) fn save_descriptors(&self, slot: &LocalSlot) {
        const MAX_OPEN_TOKENS: usize = 32;
        if slot.token.config().drop_in.is_some() && self.slots.read().len() > MAX_OPEN_TOKENS {
            slot.close_file_if_idle();
        }
    }

    /// Adds the slot that `choose` returns for the present ones, atomically. It replaces one with its ID, which must
    /// have no token. Returns whether there was a slot to add.
    pub fn add_slot(&self, choose: impl FnOnce(&[&SlotConfig]) -> Option<SlotConfig>) -> bool {
        let mut slots = self.slots.write();
        let present: Vec<_> = slots.iter().map(|slot| slot.token.config()).collect();
        let Some(config) = choose(&present) else { return false };
        let new = &*Box::leak(Box::new(LocalSlot::new(config)));
        match slots.binary_search_by_key(&new.id, |slot| slot.id) {
            Ok(index) => slots[index] = new,
            Err(index) => slots.insert(index, new),
        }
        true
    }

    /// Implements C_WaitForSlotEvent. No slot event ever occurs, so a non-blocking call returns `NoEvent`. A blocking
    /// call waits for C_Finalize without blocking other calls, and then returns `CryptokiNotInitialized`.
    pub fn wait_for_slot_event(&self, block: bool) -> Result<u64> {
        // Nothing would wake a service's thread after its client has gone.
        if !block || CURRENT_APPLICATION.get().is_some() {
            return Err(Error::NoEvent);
        }
        let Ok(mut guard) = self.waiting.lock() else { return Err(Error::GeneralError) };
        let finalize_count = self.finalized.load(Ordering::Acquire);
        while self.open.load(Ordering::Acquire) && self.finalized.load(Ordering::Acquire) == finalize_count {
            guard = self.wake.wait(guard).map_err(|_| Error::GeneralError)?;
        }
        Err(Error::CryptokiNotInitialized)
    }

    pub fn init_token(&self, slot: u64, pin: &[u8], label: &str) -> Result<()> {
        let slot = self.slot(slot)?;
        if slot.counts.read().all > 0 {
            return Err(Error::SessionExists);
        }
        if slot.token.is_unprivileged_client() {
            return Err(Error::ActionProhibited
                .because("a service's token cannot be initialised by a client: run `strongroom init` on the service's host"));
        }
        slot.token.initialize(pin, label)
    }
}
