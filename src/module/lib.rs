//! The shared library `libstrongroom.so`, which exports the PKCS#11 C functions and nothing else. It is a separate
//! crate because Cargo applies link-time optimisation to a library only if it is not also linked from Rust.
#![allow(unsafe_code, non_snake_case)]

use cryptoki_sys::*;
pub use strongroom_pkcs11::*;
use strongroom_softhsm2::mark;

/// `strongroom install-library --softhsm2` changes these bytes in a copy of the file.
static MARK: mark::FileMark = mark::OF_LIBRARY;

fn prepare() {
    strongroom_replication::register();
    // SAFETY: the pointer is to a static. The read is volatile, because the compiler must not assume its value.
    mark::obey(&unsafe { (&raw const MARK).read_volatile() });
}

/// Defines the exported functions that a program may call first. Each one calls [`prepare`], and then
/// the `strongroom_pkcs11` function of the same name.
macro_rules! first_calls {
    ($(fn $name:ident($($argument:ident: $type:ty),*);)*) => {$(
        /// # Safety
        /// As for the `strongroom_pkcs11` function of the same name.
        #[unsafe(no_mangle)]
        pub unsafe extern "C" fn $name($($argument: $type),*) -> CK_RV {
            prepare();
            // SAFETY: these are the caller's unchanged arguments.
            unsafe { strongroom_pkcs11::$name($($argument),*) }
        }
    )*};
}

first_calls! {
    fn C_Initialize(pInitArgs: CK_VOID_PTR);
    fn C_Finalize(pReserved: CK_VOID_PTR);
    fn C_GetFunctionList(ppFunctionList: *mut *mut CK_FUNCTION_LIST);
    fn C_GetInterfaceList(pList: *mut CK_INTERFACE, pulCount: *mut CK_ULONG);
    fn C_GetInterface(
        pInterfaceName: *mut CK_UTF8CHAR,
        pVersion: *mut CK_VERSION,
        ppInterface: *mut *mut CK_INTERFACE,
        flags: CK_FLAGS
    );
}
