//! Calls a C function by its name, with its arguments as words.

use super::Word;
use crate::tables::{LIST_3_2, with_2_40, with_3_0, with_3_2};
use cryptoki_sys::CK_RV;
use strongroom_client::pkcs11::function::{Class, Function};

/// A C function of any number of arguments.
trait Callable {
    /// `None` for a wrong number of words.
    ///
    /// # Safety
    /// The function reads and writes what `space` has for its pointers, and no other memory.
    unsafe fn call(self, words: &[u64]) -> Option<CK_RV>;
}

macro_rules! callable {
    ($($($argument:ident)*;)*) => {$(
        impl<$($argument: Word),*> Callable for unsafe extern "C" fn($($argument),*) -> CK_RV {
            #[allow(non_snake_case)]
            unsafe fn call(self, words: &[u64]) -> Option<CK_RV> {
                let [$($argument),*] = words else { return None };
                // SAFETY: passed on.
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
        /// `None` if it is no C function that a service executes, or has another number of arguments.
        ///
        /// # Safety
        /// This thread has a `space`, so that the words that are pointers lead into copies.
        pub unsafe fn call(function: Function, words: &[u64]) -> Option<CK_RV> {
            match function {
                _ if function.class() == Class::Process => None,
                // SAFETY: passed on.
                $(Function::$name => LIST_3_2.$name.and_then(|function| unsafe { function.call(words) }),)*
                _ => None,
            }
        }
    };
}

with_3_2! { by_name }
