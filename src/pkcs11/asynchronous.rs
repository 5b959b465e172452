//! The asynchronous functions (PKCS#11 3.2 §5.21). This token completes every call synchronously, and C_OpenSession
//! rejects CKF_ASYNC_SESSION. These functions therefore never find a pending call.

use super::memory::read_c_string;
use super::{c_functions, require_non_null, trace};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_session::Library;

/// The maximum length of a function name, in bytes.
const MAX_FUNCTION_NAME_LENGTH: usize = 64;

/// Checks that the session exists and that a function name was passed.
unsafe fn check_arguments(
    library: &Library,
    session: CK_SESSION_HANDLE,
    function: *const CK_UTF8CHAR,
) -> Result<()> {
    // Read the function name before any check can fail. For a remote slot, reading an argument is what records it for
    // forwarding to the service.
    // SAFETY: the pointer is NULL or points to a C string.
    let name = unsafe { read_c_string(function, MAX_FUNCTION_NAME_LENGTH) };
    library.session_info(session)?;
    let name = name?.ok_or(Error::ArgumentsBad)?;
    trace::annotate_input(function, || format!("{name:?}"));
    Ok(())
}

c_functions! {
    fn C_AsyncComplete(hSession: CK_SESSION_HANDLE, pFunctionName: *mut CK_UTF8CHAR, _pResult: *mut CK_ASYNC_DATA) |library| {
        check_arguments(library, hSession, pFunctionName)?;
        Err(Error::OperationNotInitialized)
    }

    fn C_AsyncGetID(hSession: CK_SESSION_HANDLE, pFunctionName: *mut CK_UTF8CHAR, pulID: *mut CK_ULONG) |library| {
        check_arguments(library, hSession, pFunctionName)?;
        require_non_null(pulID)?;
        Err(Error::OperationNotInitialized)
    }

    fn C_AsyncJoin(
        hSession: CK_SESSION_HANDLE,
        pFunctionName: *mut CK_UTF8CHAR,
        _ulID: CK_ULONG,
        _pData: *mut CK_BYTE,
        _ulData: CK_ULONG,
    ) |library| {
        check_arguments(library, hSession, pFunctionName)?;
        Err(Error::SavedStateInvalid)
    }
}
