//! Counts the store's work for tests of how an operation scales. Unlike time, the counts do not depend on the machine or its
//! load.

use rusqlite::ffi;
use std::cell::Cell;
use std::ffi::{c_char, c_int, c_void};
use std::ptr;

thread_local! {
    static WORK: Cell<StoreWork> = const { Cell::new(StoreWork { sql_steps: 0, cipher_calls: 0 }) };
}

/// The work that one thread did in the store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreWork {
    /// Steps of SQLite's virtual machine.
    pub(crate) sql_steps: u64,
    /// Encryptions and decryptions of records and audit entries.
    pub cipher_calls: u64,
}

impl StoreWork {
    /// Returns whether both counts are nonzero in `baseline`, and at most `factor` times as high in `self`.
    pub fn is_within(self, factor: u64, baseline: StoreWork) -> bool {
        let counts = [(self.sql_steps, baseline.sql_steps), (self.cipher_calls, baseline.cipher_calls)];
        counts.into_iter().all(|(count, baseline)| baseline > 0 && count <= factor * baseline)
    }
}

/// Measures [`StoreWork`]. Install it before the token is opened, because only later connections are counted.
pub struct WorkCounter(());

impl WorkCounter {
    pub fn install() -> WorkCounter {
        // SAFETY: the callback has the signature of an extension's entry point. SQLite ignores a repeated registration.
        assert_eq!(unsafe { ffi::sqlite3_auto_extension(Some(install_step_counter)) }, ffi::SQLITE_OK);
        WorkCounter(())
    }

    /// Runs `f`, and returns the work that it did on this thread.
    pub fn measure(&self, f: impl FnOnce()) -> StoreWork {
        WORK.take();
        f();
        WORK.take()
    }
}

pub(crate) fn count_cipher_call() {
    WORK.with(|work| work.update(|work| StoreWork { cipher_calls: work.cipher_calls + 1, ..work }));
}

extern "C" fn count_sql_step(_: *mut c_void) -> c_int {
    WORK.with(|work| work.update(|work| StoreWork { sql_steps: work.sql_steps + 1, ..work }));
    0
}

unsafe extern "C" fn install_step_counter(
    connection: *mut ffi::sqlite3,
    _: *mut *mut c_char,
    _: *const ffi::sqlite3_api_routines,
) -> c_int {
    // SAFETY: SQLite passes the connection that it is opening, and the handler does not use its argument.
    unsafe { ffi::sqlite3_progress_handler(connection, 1, Some(count_sql_step), ptr::null_mut()) };
    ffi::SQLITE_OK
}
