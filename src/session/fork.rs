//! Fork handlers. The child inherits sessions, login state and handles, but not locks held by other threads,
//! connections to the token file or etcd, or background threads.

use super::library::Library;
use super::slot::{LocalSlot, SessionCounts};
use super::table::FreeList;
use std::any::Any;
use std::cell::RefCell;
use std::mem::ManuallyDrop;
use std::sync::Arc;
use strongroom_base::descriptors::{self, Descriptor};
use strongroom_base::lock::LocksForkGuard;
use strongroom_crypto::{argon2id, guarded};
use strongroom_model::Id;
use strongroom_store::{FORK_LOCK, library_claim, process_lock};
use strongroom_token::replica::sync::cluster_sync;
use strongroom_token::{ForkGuards, Login};

/// Guards for every lock on shared state, which the forking thread holds across `fork()`. The fields are declared in
/// the order in which the locks must be released.
struct ForkLocks {
    _memory: guarded::ForkGuard,
    _passwords: argon2id::ForkGuard,
    _claims: library_claim::ClaimsForkGuard,
    _locks: process_lock::FilesForkGuard,
    _client: Box<dyn Any>,
    _gate: LocksForkGuard<'static, ()>,
    _tokens: Vec<ForkGuards<'static>>,
    _counts: Vec<LocksForkGuard<'static, SessionCounts>>,
    _sessions: LocksForkGuard<'static, FreeList>,
    _logins: Vec<LocksForkGuard<'static, Option<Arc<Login>>>>,
    _threads: Box<dyn Any>,
    _slots: LocksForkGuard<'static, Vec<&'static LocalSlot>>,
}

thread_local! {
    // The locks that this thread holds during a fork. The variable has no destructor, because other libraries may still
    // call into this library during thread exit.
    static FORK_LOCKS: RefCell<ManuallyDrop<Option<ForkLocks>>> = const { RefCell::new(ManuallyDrop::new(None)) };
}

impl Library {
    /// Prepares for `fork()`: takes every lock on shared state, which waits for running calls, and closes the tokens'
    /// database connections. `lock_client` takes the locks of the network client, at their place in the order.
    pub fn before_fork(lock_client: fn() -> Box<dyn Any>) {
        let library = Library::global();
        let slots = library.slots.write_for_fork();
        let logins = slots.iter().map(|slot| slot.login.write_for_fork()).collect();
        let sessions = library.sessions.fork_guard();
        let counts = slots.iter().map(|slot| slot.counts.write_for_fork()).collect();
        let (tokens_of_threads, threads) = cluster_sync().before_fork();
        let tokens = slots.iter().map(|slot| &slot.token).chain(tokens_of_threads);
        let tokens: Vec<_> = tokens.map(|token| token.lock_for_fork()).collect();
        let gate = FORK_LOCK.write_for_fork();
        tokens.iter().for_each(ForkGuards::close_database_connections);
        let (copies, locks) = (library_claim::fork_guard(), process_lock::fork_guard());
        let (client, passwords) = (lock_client(), argon2id::fork_guard());
        let held = ForkLocks {
            // This locks the allocator for secret memory, so nothing may allocate after this line.
            _memory: guarded::fork_guard(),
            _passwords: passwords,
            _claims: copies,
            _locks: locks,
            _client: client,
            _gate: gate,
            _tokens: tokens,
            _counts: counts,
            _sessions: sessions,
            _logins: logins,
            _threads: threads,
            _slots: slots,
        };
        FORK_LOCKS.with(|cell| **cell.borrow_mut() = Some(held));
    }

    pub fn after_fork_in_parent() {
        drop(FORK_LOCKS.with(|cell| cell.borrow_mut().take()));
    }

    /// Releases the locks and resets per-process state in the child after `fork()`. Returns the inherited file
    /// descriptors that the caller must still close.
    pub fn after_fork_in_child() -> Vec<Descriptor> {
        Library::global().sessions.after_fork();
        drop(FORK_LOCKS.with(|cell| cell.borrow_mut().take()));
        guarded::relock_after_fork();
        Id::reset_prefix_after_fork();
        cluster_sync().after_fork_in_child();
        process_lock::close_inherited_locks();
        descriptors::take_inherited()
    }
}
