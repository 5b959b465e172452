//! The PKCS#11 C interface: it converts the caller's pointers into owned values, calls the token library, and writes
//! the results back.
//!
//! Every C function is one entry of a [`c_functions!`] block, under its standard name. Its body returns a `Result`, and
//! runs inside [`call_with_library`]. The bodies access the caller's memory through `memory`. `remote` also accesses
//! it, to forward calls to a service.
#![allow(unsafe_code, non_snake_case)]

mod asynchronous;
mod attributes;
#[cfg(target_env = "gnu")]
mod dns_timeout;
mod drop_in;
mod fork;
mod general;
mod keys;
mod last_error;
mod memory;
mod messages;
mod objects;
mod operations;
mod params;
pub mod remote;
mod sessions;
mod signals;
mod tables;
mod tokens;
mod trace;
mod trace_format;

use cryptoki_sys::{CK_RV, CK_SESSION_HANDLE, CKR_GENERAL_ERROR, CKR_OK};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};
use strongroom_base::error::{Error, Result};
use strongroom_crypto::guarded::heap;
use strongroom_model::config;
use strongroom_protocol::function::{Class, Function};
use strongroom_session::{Library, tracer};
use strongroom_store::{with_one_busy_timeout, with_one_descriptor_check};

pub use attributes::limit_attribute_buffer;
pub use general::{C_Finalize, C_Initialize, MANUFACTURER};
pub use last_error::call_with_error;
pub use tables::{C_GetFunctionList, C_GetInterface, C_GetInterfaceList, LIST_2_40, LIST_3_2};
pub use tokens::enabled_mechanisms;

/// Runs the body of a C function. Catches panics, which must not unwind into C, and converts errors to CK_RV.
fn catch_to_rv(name: &str, f: impl FnOnce() -> Result<()>) -> CK_RV {
    match catch_unwind(AssertUnwindSafe(f)) {
        Ok(Ok(())) => CKR_OK,
        Ok(Err(error)) => report_error(name, error),
        Err(panic) => {
            // The panic's value is not dropped: its destructor could panic again.
            std::mem::forget(panic);
            log::error!("{name} panicked; this is a bug in Strongroom");
            CKR_GENERAL_ERROR
        }
    }
}

/// Logs the error with which a C function ends, and returns its return value.
#[cold]
fn report_error(name: &str, error: Error) -> CK_RV {
    log::debug!("{name}: {}", error.name());
    let Err(error) = drop_in::adapt_error(name, error) else { return CKR_OK };
    let code = error.rv();
    // A dry run only records the arguments of a call that a service will execute, and refuse with the same reasons.
    if !remote::is_recording() {
        error.log();
        last_error::leave(error);
    }
    code
}

/// The functions that are still allowed when memory is low. They free memory, and need almost none themselves.
const FUNCTIONS_ALLOWED_WHEN_MEMORY_LOW: [&str; 10] = [
    "C_CloseAllSessions",
    "C_CloseSession",
    "C_DecryptFinal",
    "C_DestroyObject",
    "C_DigestFinal",
    "C_EncryptFinal",
    "C_FindObjectsFinal",
    "C_Logout",
    "C_SessionCancel",
    "C_SignFinal",
];

/// Runs the body of a C function that needs the initialised library. `session` is the call's session handle, if any. If
/// the call fails and that handle is invalid, CKR_SESSION_HANDLE_INVALID replaces any other error (PKCS#11 3.2 §5.1).
fn call_with_library(
    name: &str,
    session: Option<CK_SESSION_HANDLE>,
    f: impl FnOnce(&'static Library) -> Result<()>,
) -> CK_RV {
    catch_to_rv(name, || {
        let library = Library::current()?;
        if !heap::has_reserve() && !FUNCTIONS_ALLOWED_WHEN_MEMORY_LOW.contains(&name) {
            return Err(Error::HostMemory);
        }
        match (f(library), session) {
            // Report an invalid session in preference to other errors, except while a call to a remote slot is run
            // locally to record its arguments. That recording run never has a local session.
            (Err(error), Some(session)) if !library.has_session(session) && !remote::is_recording() => {
                Err(Error::SessionHandleInvalid.after(error))
            }
            (result, _) => result,
        }
    })
}

/// Returns whether a function is too short to pay for `with_one_descriptor_check` on every call. Such a function rarely
/// reads the file, and arranges the check when it does.
const fn rarely_reads_file(function: Function) -> bool {
    matches!(function.class(), Class::Operation(..))
        || matches!(function, Function::C_OpenSession | Function::C_GetSessionInfo)
}

#[inline(always)]
fn run_body(rarely_reads_file: bool, body: impl FnOnce() -> Result<()>) -> Result<()> {
    if rarely_reads_file { body() } else { with_one_descriptor_check(|| with_one_busy_timeout(body)) }
}

/// Expands to `Some(hSession)` if that is a function's first argument, and to `None` otherwise. The arguments are
/// passed twice: first as names to match, then as the values to return.
macro_rules! session_of {
    (hSession $($name:ident)*; $session:ident $($other:ident)*) => {
        Some($session)
    };
    ($($name:ident)*; $($other:ident)*) => {
        None
    };
}
use session_of;

/// Defines exported C functions: `fn C_Name(arguments) |library| { body }`.
macro_rules! c_functions {
    ($(fn $name:ident($($argument:ident: $type:ty),* $(,)?) |$library:pat_param| $body:block)*) => {$(
        $crate::c_function! { #[unsafe(no_mangle)] $name($($argument: $type),*) after {}
            $crate::call_with_library(
                stringify!($name),
                $crate::session_of!($($argument)*; $($argument)*),
                |$library| $crate::run_body(
                    const { $crate::rarely_reads_file(strongroom_protocol::function::Function::$name) },
                    // SAFETY: PKCS#11 requires of a C caller that each pointer is NULL or valid for its type and length.
                    // `memory` requires no more than that: pointers may be unaligned, and buffers may overlap.
                    || unsafe { $body },
                ),
            )
        }
    )*};
}
use c_functions;

/// Like `c_functions`, for functions that work before the library is initialised. A program's first call is always one
/// of these. The `src/module` crate exports them.
macro_rules! early_c_functions {
    ($(fn $name:ident($($argument:ident: $type:ty),* $(,)?) $body:block)*) => {$(
        $crate::c_function! { $name($($argument: $type),*) after { $crate::init_from_environment() }
            // SAFETY: PKCS#11 requires the C caller to pass pointers that are NULL or valid for their type and length.
            $crate::catch_to_rv(stringify!($name), || unsafe { $body })
        }
    )*};
}
use early_c_functions;

static CALLS_ARE_INTERCEPTED: AtomicBool = AtomicBool::new(false);

/// Returns whether PKCS#11 calls may need special handling, because they are traced, forwarded to a service, or
/// received from a client. One flag covers all three, so an ordinary call needs only one check.
#[inline(always)]
fn calls_are_intercepted() -> bool {
    CALLS_ARE_INTERCEPTED.load(Ordering::Relaxed)
}

/// Enables the interception of calls, for tracing or forwarding, from now on.
pub fn intercept_calls() {
    CALLS_ARE_INTERCEPTED.store(true, Ordering::Relaxed);
}

/// Defines one `extern "C"` PKCS#11 function. If tracing is on, the function hands the call to the tracer, which logs
/// it and calls the function again to do the work. A call for a remote slot is handed to `remote` in the same way.
macro_rules! c_function {
    ($(#[$attribute:meta])? $name:ident($($argument:ident: $type:ty),*) after $first:block $work:expr) => {
        // Some function bodies only pass integers along and need no `unsafe`, but all are defined by this one macro.
        #[allow(unused_unsafe)]
        /// # Safety
        /// Each pointer must be NULL or valid for its type and length, as PKCS#11 requires.
        $(#[$attribute])?
        // Only some of these functions are exported by name; programs reach the others through the function lists.
        #[allow(unreachable_pub)]
        pub unsafe extern "C" fn $name($($argument: $type),*) -> cryptoki_sys::CK_RV {
            $first;
            if $crate::calls_are_intercepted() {
                // SAFETY: these are the caller's unchanged arguments.
                let again = move || unsafe { $name($($argument),*) };
                if $crate::trace::on() {
                    let arguments = [$($crate::trace::Traced::traced($argument, stringify!($argument))),*];
                    if let Some(code) = $crate::trace::traced(stringify!($name), &arguments, &again) {
                        return code;
                    }
                }
                let arguments = [$($crate::remote::WireWord::argument($argument, stringify!($argument))),*];
                if let Some(code) = $crate::remote::forward_if_remote(strongroom_protocol::function::Function::$name, &arguments, &again) {
                    return code;
                }
            }
            $work
        }
    };
}
use c_function;

/// Enables the interception of calls if tracing is on.
fn intercept_traced_calls() {
    if trace::on() {
        intercept_calls();
    }
}

/// On the first call only: disables the use of environment variables in a privileged (set-user-ID) process, and starts
/// call tracing if the environment requests it.
fn init_from_environment() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        // SAFETY: `getauxval` has no preconditions; it only reads the auxiliary vector that the kernel gave the
        // process.
        if unsafe { libc::getauxval(libc::AT_SECURE) } != 0 {
            config::distrust_environment();
        }
        tracer::start_from_environment();
        intercept_traced_calls();
    });
}

/// Checks that an output pointer is not NULL.
fn require_non_null<T>(pointer: *mut T) -> Result<*mut T> {
    if pointer.is_null() { Err(Error::ArgumentsBad) } else { Ok(pointer) }
}
