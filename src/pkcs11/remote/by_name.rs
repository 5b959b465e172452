//! Dispatches a remote client's request to the PKCS#11 function of that name. Each argument arrives as a 64-bit integer
//! (a "word").

use super::WireWord;
use crate::tables::{LIST_3_2, with_2_40, with_3_0, with_3_2};
use cryptoki_sys::CK_RV;
use strongroom_protocol::function::{Class, Function};

/// A C function of any number of arguments.
trait Callable {
    /// Calls the C function with the 64-bit values in `words` as its arguments. Returns `None` if the number of
    /// arguments is wrong.
    ///
    /// # Safety
    /// The function must access pointer arguments only through this thread's copy of the client's memory.
    unsafe fn call(self, words: &[u64]) -> Option<CK_RV>;
}

macro_rules! callable {
    ($($($argument:ident)*;)*) => {$(
        impl<$($argument: WireWord),*> Callable for unsafe extern "C" fn($($argument),*) -> CK_RV {
            #[allow(non_snake_case)]
            unsafe fn call(self, words: &[u64]) -> Option<CK_RV> {
                let [$($argument),*] = words else { return None };
                // SAFETY: the caller guarantees that pointer arguments resolve only to this thread's copy of the
                // client's memory.
                Some(unsafe { self($($argument::from_word(*$argument)),*) })
            }
        }
    )*};
}

callable! {
    A;
    A B;
    A B C;
    A B C D;
    A B C D E;
    A B C D E F;
    A B C D E F G;
    A B C D E F G H;
    A B C D E F G H I;
    A B C D E F G H I J;
}

macro_rules! by_name {
    ($($name:ident)*) => {
        /// Calls a PKCS#11 function for a remote client. Returns `None` if the function cannot be called remotely, or
        /// if the number of arguments is wrong.
        ///
        /// # Safety
        /// This thread must hold a copy of the client's memory (`CLIENT_MEMORY`), to which pointer arguments resolve.
        pub(crate) unsafe fn call(function: Function, words: &[u64]) -> Option<CK_RV> {
            match function {
                _ if function.class() == Class::Process => None,
                // SAFETY: `Callable::call` has the same requirements as this function.
                $(Function::$name => LIST_3_2.$name.and_then(|function| unsafe { function.call(words) }),)*
                _ => None,
            }
        }
    };
}

with_3_2! { by_name }
