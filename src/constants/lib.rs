//! The numbers of PKCS#11 as tokens and their protocols have them: with 64 bits. `cryptoki-sys` gives them C's `unsigned long`,
//! which has 32 on Windows. `build.rs` takes them from `include/pkcs11.h`. There are no structures here.
#![allow(non_camel_case_types, non_upper_case_globals)]

pub type CK_BBOOL = u8;
pub const CK_UNAVAILABLE_INFORMATION: u64 = !0;

include!(concat!(env!("OUT_DIR"), "/numbers.rs"));
