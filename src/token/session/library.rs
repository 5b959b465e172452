//! The library between C_Initialize and C_Finalize. The process has one, which is never freed: a late call on
//! another thread finds it closed, not freed.

use super::slot::{SessionCounts, Slot};
use super::state::State;
use super::table::Table;
use super::{logger, tracer};
use crate::token::cluster::sync::cluster_sync;
use crate::token::{Login, Token};
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::{Rank, RwLock};
use strongroom_crypto as crypto;
use strongroom_model::config::{Allowed, Config, RemoteSlot};
use strongroom_model::token::Info;

pub struct Library {
    open: AtomicBool,
    /// How many forks there had been when C_Initialize was last called ([`Table::forks`]).
    initialized_in: AtomicU64,
    /// Empty after C_Finalize. The exception is a forked child that finalises its parent's library: it keeps new
    /// slots with the same configuration, for its own C_Initialize.
    pub(super) slots: RwLock<Vec<&'static Slot>>,
    pub(super) sessions: Table<State>,
    /// The slots whose tokens are at services. Calls about them never come here.
    remote: RwLock<Vec<RemoteSlot>>,
    /// Some slot's token gets a thread with its first session, or has it.
    threads: AtomicBool,
    /// How often C_Finalize was called. C_WaitForSlotEvent returns when this rises, even if the library is open
    /// again by the time the thread wakes.
    finalized: AtomicU64,
    /// Wakes C_WaitForSlotEvent. A lock of the standard library, without a rank: nobody locks anything else while
    /// holding it, and a thread that waits holds no other lock.
    waiting: std::sync::Mutex<()>,
    wake: std::sync::Condvar,
}

static LIBRARY: Library = Library::closed(0);

thread_local! {
    /// The application whose calls this thread answers (`application.rs`).
    static APPLICATION: Cell<Option<&'static Library>> = const { Cell::new(None) };
}

impl Library {
    /// `era`: the first part of [`Library::era`].
    pub(super) const fn closed(era: u64) -> Library {
        Library {
            open: AtomicBool::new(false),
            initialized_in: AtomicU64::new(era),
            slots: RwLock::new(Rank::Library, Vec::new()),
            sessions: Table::new(),
            remote: RwLock::new(Rank::Leaf, Vec::new()),
            threads: AtomicBool::new(false),
            finalized: AtomicU64::new(0),
            waiting: std::sync::Mutex::new(()),
            wake: std::sync::Condvar::new(),
        }
    }

    /// C_Initialize. `config` is the reserved string. `threads`: the program allows threads, so each token in a
    /// cluster gets one with its first session. Many programs load every module that they find and use none.
    ///
    /// Fails with `CryptokiAlreadyInitialized` if the library is open. A forked child may still call it once, and
    /// then starts afresh. Unless it names a configuration, it keeps its parent's: servers such as nginx empty the
    /// environment of their workers, and HAProxy confines its workers to a folder without the file.
    pub fn initialize(config: Option<&str>, threads: bool) -> Result<()> {
        Self::open(config.is_none(), threads, || {
            let config = Config::load(config)?;
            logger::install(&config);
            tracer::install(&config);
            Ok(config)
        })
    }

    /// C_Initialize for the command line. The command reads the configuration and sets up its log itself, and does
    /// not live long enough to need a thread.
    pub fn initialize_with(config: Config) -> Result<()> {
        Self::open(false, false, || Ok(config))
    }

    /// `inherits`: a forked child keeps its parent's configuration. `threads`: tokens in a cluster get theirs.
    fn open(inherits: bool, threads: bool, config: impl FnOnce() -> Result<Config>) -> Result<()> {
        if strongroom_crypto::IS_FIPS_BUILD && !crypto::in_fips_mode() {
            return Err(Error::DeviceError.because("AWS-LC is not in FIPS mode"));
        }
        let library = &LIBRARY;
        let mut slots = library.slots.write();
        if library.is_open() && !library.is_of_parent() {
            return Err(Error::CryptokiAlreadyInitialized);
        }
        // It may have slots at services alone.
        let has_slots = !slots.is_empty() || !library.remote.read().is_empty();
        let fresh: Vec<_> = if inherits && library.is_of_parent() && has_slots {
            slots.iter().map(|slot| slot.afresh()).collect()
        } else {
            let config = config()?;
            *library.remote.write() = config.remote;
            config.slots.into_iter().map(Slot::new).collect()
        };
        for slot in fresh.iter().filter(|slot| threads && slot.token.config().syncs_in_background()) {
            slot.waits_for_thread.store(true, Ordering::Relaxed);
            library.threads.store(true, Ordering::Relaxed);
        }
        library.sessions.clear();
        // A slot is never freed: sessions of other threads may still point to it.
        let fresh = fresh.into_iter().map(|slot| &*Box::leak(Box::new(slot))).collect();
        // In a forked child these are the parent's slots. If they stayed open, the parent's login and keys would
        // stay in memory.
        std::mem::replace(&mut *slots, fresh).iter().for_each(|slot| slot.close());
        library.initialized_in.store(library.sessions.forks(), Ordering::Release);
        library.open.store(true, Ordering::Release);
        Ok(())
    }

    /// C_Finalize: ends the library's threads, wakes C_WaitForSlotEvent, and wipes sessions, keys and the proofs of
    /// passwords. A forked child keeps its parent's configuration for its own C_Initialize: pkcs11-provider calls
    /// both in each worker.
    pub fn finalize() -> Result<()> {
        let library = Library::current()?;
        let slots = {
            let mut slots = library.slots.write();
            library.open.store(false, Ordering::Release);
            let again = |slot: &&Slot| &*Box::leak(Box::new(Slot::new(slot.token.config().clone())));
            let kept = if library.is_of_parent() { slots.iter().map(again).collect() } else { Vec::new() };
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

    /// The initialised library, or `CryptokiNotInitialized`. In a service, that of the application whose call this
    /// thread answers.
    pub fn current() -> Result<&'static Library> {
        if LIBRARY.is_open() { Ok(&LIBRARY) } else { Library::of_application() }
    }

    #[cold]
    fn of_application() -> Result<&'static Library> {
        let library = APPLICATION.try_with(Cell::get).ok().flatten();
        library.filter(|library| library.is_open()).ok_or(Error::CryptokiNotInitialized)
    }

    /// Runs `work` as a call of the application that has this library.
    pub(super) fn run<T>(&'static self, work: impl FnOnce() -> T) -> T {
        let before = APPLICATION.replace(Some(self));
        let done = work();
        APPLICATION.set(before);
        done
    }

    /// The slots of the configuration whose tokens are at services.
    pub fn remote_slots() -> Vec<RemoteSlot> {
        LIBRARY.remote.read().clone()
    }

    /// Opens and closes the library of an application. Its slots stay.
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
    fn is_of_parent(&self) -> bool {
        self.initialized_in.load(Ordering::Acquire) != self.sessions.forks()
    }

    /// The library in any state, open or closed: for the fork handlers.
    pub(super) fn any() -> &'static Library {
        &LIBRARY
    }

    /// Identifies the time between one C_Initialize and its C_Finalize. Handles keep their meaning only within it.
    pub(super) fn era(&self) -> [u64; 2] {
        [self.initialized_in.load(Ordering::Acquire), self.finalized.load(Ordering::Acquire)]
    }

    /// Tells if [`Library::start_thread`] has something to do.
    pub fn waits_for_thread(&self, slot: u64) -> bool {
        self.threads.load(Ordering::Relaxed)
            && self.slot(slot).is_ok_and(|slot| slot.waits_for_thread.load(Ordering::Relaxed))
    }

    /// Starts the thread that synchronises the token in a slot, after its first session.
    pub fn start_thread(&self, slot: u64) {
        // Locked, so that C_Finalize comes first or ends the new thread.
        let slots = self.slots.read();
        for slot in slots.iter().filter(|one| one.id == slot && !self.is_of_parent()) {
            if slot.waits_for_thread.swap(false, Ordering::AcqRel) {
                cluster_sync().start(slot.token.config());
            }
        }
    }

    /// The slot with this number. `SlotIdInvalid` also if another thread finalises the library during the call.
    pub(super) fn slot(&self, id: u64) -> Result<&'static Slot> {
        let slots = self.slots.read();
        let found = slots.iter().find(|slot| slot.id == id && self.open.load(Ordering::Acquire));
        found.copied().ok_or(Error::SlotIdInvalid)
    }

    /// The token in a slot, for the command line, which needs more of it than sessions offer.
    pub fn token(&self, slot: u64) -> Result<&'static Token> {
        Ok(&self.slot(slot)?.token)
    }

    /// The rules against attacks that a slot's configuration loosens. They decide which mechanisms its token
    /// offers.
    pub fn allowed(&self, slot: u64) -> Result<Allowed> {
        Ok(self.slot(slot)?.token.allowed())
    }

    /// Who is logged in on a slot in this process.
    pub fn logged_in(&self, slot: u64) -> Result<Option<Arc<Login>>> {
        Ok(self.slot(slot)?.valid_login())
    }

    /// Slot numbers, sorted. Every slot has a token present.
    pub fn slots(&self) -> Vec<u64> {
        self.slots.read().iter().map(|slot| slot.id).collect()
    }

    pub fn token_info(&self, slot: u64) -> Result<(Info, SessionCounts)> {
        let slot = self.slot(slot)?;
        Ok((slot.token.info()?, *slot.counts.read()))
    }

    /// Without `block`, `NoEvent` at once. With it, waits until C_Finalize and then returns
    /// `CryptokiNotInitialized`. Holds no ranked lock while it waits.
    pub fn wait_for_slot_event(&self, block: bool) -> Result<u64> {
        if !block {
            return Err(Error::NoEvent);
        }
        let Ok(mut guard) = self.waiting.lock() else { return Err(Error::GeneralError) };
        let era = self.finalized.load(Ordering::Acquire);
        while self.open.load(Ordering::Acquire) && self.finalized.load(Ordering::Acquire) == era {
            guard = self.wake.wait(guard).map_err(|_| Error::GeneralError)?;
        }
        Err(Error::CryptokiNotInitialized)
    }

    pub fn init_token(&self, slot: u64, pin: &[u8], label: &str) -> Result<()> {
        let slot = self.slot(slot)?;
        if slot.counts.read().all > 0 {
            return Err(Error::SessionExists);
        }
        if slot.token.is_strangers() {
            return Err(
                Error::ActionProhibited.because("a service's token is made where it is: `strongroom init`")
            );
        }
        slot.token.initialize(pin, label)
    }
}
