//! The general-purpose functions, such as C_Initialize and C_Finalize (PKCS#11 3.2 §5.4).

use super::memory::{pad_with_spaces, read_c_string, read_if_mapped, write};
use super::{c_functions, drop_in, early_c_functions, fork, intercept_traced_calls, remote, trace};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_model::config::is_drop_in;
use strongroom_session::Library;
use strongroom_softhsm2::slots;

pub const MANUFACTURER: &str = "Strongroom";
/// The hardware and firmware version reported for slots and tokens. It never changes, so that hosts running different
/// releases report the same information for a token.
pub(crate) const HARDWARE_VERSION: CK_VERSION = CK_VERSION { major: 0, minor: 1 };
/// The maximum length of C_Initialize's configuration string, in bytes.
const MAX_CONFIG_LENGTH: usize = 4096;

/// Reads C_Initialize's arguments. Returns the configuration string, and whether the library may create threads. The
/// library always uses its own locks, regardless of the flags and callbacks.
unsafe fn read_initialize_args(pointer: *const CK_C_INITIALIZE_ARGS) -> Result<(Option<String>, bool)> {
    if pointer.is_null() {
        return Ok((None, true));
    }
    // SAFETY: the pointer is not NULL, so it points to the caller's structure.
    let args = unsafe { read_if_mapped(pointer)? };
    let callbacks = [
        args.CreateMutex.is_some(),
        args.DestroyMutex.is_some(),
        args.LockMutex.is_some(),
        args.UnlockMutex.is_some(),
    ];
    if callbacks.contains(&true) && callbacks.contains(&false) {
        return Err(Error::ArgumentsBad);
    }
    // SAFETY: callers pass either NULL or a NUL-terminated configuration string in `pReserved`.
    let text = unsafe { read_c_string(args.pReserved.cast(), MAX_CONFIG_LENGTH)? };
    trace::annotate_input(pointer, || {
        let mutexes = if callbacks[0] { ", mutex functions" } else { "" };
        format!("flags {:#x}{mutexes}, {text:?}", args.flags)
    });
    Ok((text, args.flags & CKF_LIBRARY_CANT_CREATE_OS_THREADS == 0))
}

early_c_functions! {
    fn C_Initialize(pInitArgs: CK_VOID_PTR) {
        let (config, threads) = read_initialize_args(pInitArgs.cast())?;
        strongroom_base::warning::notice_closed_stderr();
        fork::register_fork_handlers();
        let initialized = match is_drop_in() {
            true => slots::initialize(),
            false => Library::initialize(config.as_deref(), threads),
        };
        intercept_traced_calls();
        initialized?;
        remote::initialize(Library::remote_slots());
        Ok(())
    }

    fn C_Finalize(pReserved: CK_VOID_PTR) {
        if !pReserved.is_null() {
            return Err(Error::ArgumentsBad);
        }
        Library::finalize()?;
        remote::finalize();
        strongroom_crypto::guarded::heap::spare_blocks::release();
        Ok(())
    }
}

c_functions! {
    fn C_GetInfo(pInfo: *mut CK_INFO) |_| {
        let mut info = CK_INFO {
            cryptokiVersion: CK_VERSION { major: 3, minor: 2 },
            manufacturerID: pad_with_spaces(MANUFACTURER),
            flags: 0,
            libraryDescription: pad_with_spaces("Strongroom software HSM"),
            libraryVersion: CK_VERSION {
                major: env!("CARGO_PKG_VERSION_MAJOR").parse().unwrap_or_default(),
                minor: env!("CARGO_PKG_VERSION_MINOR").parse().unwrap_or_default(),
            },
        };
        if is_drop_in() {
            drop_in::adapt_library_info(&mut info);
        }
        write(pInfo, info)
    }

    fn C_WaitForSlotEvent(flags: CK_FLAGS, pSlot: *mut CK_SLOT_ID, pReserved: CK_VOID_PTR) |library| {
        if flags & CKF_DONT_BLOCK == 0 {
            drop_in::refuse_as_softhsm2_does("wait for a slot event")?;
        }
        if !pReserved.is_null() || pSlot.is_null() {
            return Err(Error::ArgumentsBad);
        }
        write(pSlot, library.wait_for_slot_event(flags & CKF_DONT_BLOCK == 0)?)
    }
}
