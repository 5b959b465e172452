//! The C boundary: pointers in, owned values down, results out. The only room with `unsafe` besides the AWS-LC
//! binding.
//!
//! Every C function is one entry of a [`c_functions!`] block, named as in the standard. Its body is a plain
//! `Result` function inside [`call`]. Only `memory` reads and writes raw memory.
#![allow(unsafe_code, non_snake_case)]

mod asynchronous;
mod attributes;
mod describe;
mod fork;
mod general;
mod keys;
mod memory;
mod messages;
mod objects;
mod operations;
mod params;
pub mod remote;
#[cfg(target_env = "gnu")]
mod resolver;
mod sessions;
mod signals;
mod tables;
mod tokens;
mod trace;

use cryptoki_sys::{CK_RV, CK_SESSION_HANDLE, CKR_GENERAL_ERROR, CKR_OK};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};
use strongroom_base::error::{Error, Result};
use strongroom_crypto::guarded::heap;
use strongroom_model::config;
use strongroom_token::session::{Library, tracer};

pub use general::{C_Finalize, C_Initialize, MANUFACTURER};
pub use tables::{C_GetFunctionList, C_GetInterface, C_GetInterfaceList, LIST_3_2};

/// Runs a function's body. A panic does not cross into C, and an error becomes its CK_RV.
fn answer(name: &str, work: impl FnOnce() -> Result<()>) -> CK_RV {
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(Ok(())) => CKR_OK,
        Ok(Err(error)) => {
            log::debug!("{name}: {}", error.name());
            error.code()
        }
        Err(panic) => {
            // The panic's value is not dropped: its destructor could panic again.
            std::mem::forget(panic);
            log::error!("{name} panicked; this is a defect of Strongroom");
            CKR_GENERAL_ERROR
        }
    }
}

/// Functions that a program calls when memory is short. They free some, and need next to none themselves.
const GIVING: [&str; 10] = [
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

/// Runs the body of a function that needs the initialised library. `session` is the session that the call names, if
/// any. If there is no such session, that error replaces every other one (PKCS#11 3.2 §5.1).
fn call(
    name: &str,
    session: Option<CK_SESSION_HANDLE>,
    work: impl FnOnce(&'static Library) -> Result<()>,
) -> CK_RV {
    answer(name, || {
        let library = Library::current()?;
        if !heap::has_reserve() && !GIVING.contains(&name) {
            return Err(Error::HostMemory);
        }
        match (work(library), session) {
            // A dry run for a slot at a service has no session, and tells what is wrong with the arguments.
            (Err(_), Some(session)) if !library.has_session(session) && !remote::is_recording() => {
                Err(Error::SessionHandleInvalid)
            }
            (result, _) => result,
        }
    })
}

/// Finds `hSession` among a function's arguments. The arguments are given twice: first as names to compare, then as
/// values to return.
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
            // SAFETY: a C caller promises what PKCS#11 asks of it: each pointer is NULL or points to
            // what its type and length say. `memory` demands no more than that: no alignment, no
            // absence of overlap.
            $crate::call(
                stringify!($name),
                $crate::session_of!($($argument)*; $($argument)*),
                |$library| unsafe { $body },
            )
        }
    )*};
}
use c_functions;

/// As `c_functions`, for functions that work without the initialised library. A program's first call is one of them, and
/// `src/module` exports them.
macro_rules! early_c_functions {
    ($(fn $name:ident($($argument:ident: $type:ty),* $(,)?) $body:block)*) => {$(
        $crate::c_function! { $name($($argument: $type),*) after { $crate::environment() }
            // SAFETY: as for `c_functions`.
            $crate::answer(stringify!($name), || unsafe { $body })
        }
    )*};
}
use early_c_functions;

static INTERCEPTED: AtomicBool = AtomicBool::new(false);

/// Whether a call may have to take another way: it is traced, leaves this process, or comes from another one. One flag for
/// all, so that a usual call asks once.
#[inline(always)]
fn calls_are_intercepted() -> bool {
    INTERCEPTED.load(Ordering::Relaxed)
}

/// From now on, calls may take another way.
pub fn intercept_calls() {
    INTERCEPTED.store(true, Ordering::Relaxed);
}

/// Defines one C function. While calls are traced, the tracer gets the call first, and calls the function
/// again. So does `remote`, if the call concerns a slot whose token is at a service.
macro_rules! c_function {
    ($(#[$attribute:meta])? $name:ident($($argument:ident: $type:ty),*) after $first:block $work:expr) => {
        // Some bodies only pass numbers on and need no `unsafe`, but one macro serves all.
        #[allow(unused_unsafe)]
        /// # Safety
        /// Each pointer must be NULL or point to what its type and length say, as PKCS#11 asks.
        $(#[$attribute])?
        pub unsafe extern "C" fn $name($($argument: $type),*) -> cryptoki_sys::CK_RV {
            $first;
            if $crate::calls_are_intercepted() {
                // SAFETY: the caller's own arguments.
                let again = || unsafe { $name($($argument),*) };
                if $crate::trace::on() {
                    let arguments = [$($crate::trace::Traced::traced($argument, stringify!($argument))),*];
                    if let Some(code) = $crate::trace::traced(stringify!($name), &arguments, &again) {
                        return code;
                    }
                }
                let arguments = [$($crate::remote::Word::argument($argument, stringify!($argument))),*];
                if let Some(code) = $crate::remote::called(strongroom_client::pkcs11::function::Function::$name, &arguments, &again) {
                    return code;
                }
            }
            $work
        }
    };
}
use c_function;

/// Lets the tracer see all calls from now on, if there is a trace.
fn intercept_traced_calls() {
    if trace::on() {
        intercept_calls();
    }
}

/// Decides, once, whether the environment is trusted, and starts the trace that it asks for.
fn environment() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        // SAFETY: only reads a number that the kernel gave the process.
        if unsafe { libc::getauxval(libc::AT_SECURE) } != 0 {
            config::distrust_environment();
        }
        tracer::from_environment();
        intercept_traced_calls();
    });
}

/// Checks that a pointer for a result is not NULL.
fn wanted<T>(pointer: *mut T) -> Result<*mut T> {
    if pointer.is_null() { Err(Error::ArgumentsBad) } else { Ok(pointer) }
}
