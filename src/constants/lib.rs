//! The PKCS#11 constants as 64-bit integers, the width that tokens and their protocols use on every platform.
//! `cryptoki-sys` declares them as C's `unsigned long`, which has 32 bits on Windows. `build.rs` generates them from
//! `include/pkcs11.h`. This crate defines no structs.
#![allow(non_camel_case_types, non_upper_case_globals)]

pub type CK_BBOOL = u8;
pub const CK_UNAVAILABLE_INFORMATION: u64 = !0;

include!(concat!(env!("OUT_DIR"), "/numbers.rs"));
