//! The shared library `libstrongroom.so`: the C functions, and nothing else. It is a package of its own because Cargo
//! optimises a library as a whole only if nobody links it from Rust, too.
#![allow(unsafe_code, non_snake_case)]

use cryptoki_sys::*;
pub use strongroom_pkcs11::*;

/// A program's first call is one of these. Each makes sure that the library can synchronise its tokens, and then calls the
/// library's function of the same name.
macro_rules! first_calls {
    ($(fn $name:ident($($argument:ident: $type:ty),*);)*) => {$(
        /// # Safety
        /// As for the library's function.
        #[unsafe(no_mangle)]
        pub unsafe extern "C" fn $name($($argument: $type),*) -> CK_RV {
            strongroom_replication::register();
            // SAFETY: the caller's own arguments.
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
