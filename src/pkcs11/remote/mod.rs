//! Calls that one process makes and another one answers: a slot whose token is at a service (`strongroom serve`).
//!
//! The client does not know what a function does with its arguments. It runs the function once without a token, and
//! `record` notes which memory the function reads, and where it would write. The function's name, its arguments and
//! that memory go to the service (`strongroom-client`). There the same function runs over the copies (`space`), checks everything as for a
//! program of its own, and what it writes goes back. So each function and mechanism works through a service by itself.
//!
//! Only `memory` touches the caller's memory. It asks here where that is, if [`calls_are_intercepted`].
//!
//! A function announces with [`expect`] where it writes, besides the places that its arguments name as results and the
//! buffers of `memory::with_output`. Nothing else of the caller's memory takes an answer. With [`expect_count`] it announces
//! where it says how much it wrote, so that no answer can say more.

mod by_name;
mod client;
mod record;
mod results;
mod space;

pub use client::{after_fork, before_fork, called, forget, forked, initialize, presence, slots};
pub use record::is_recording;
pub use space::{answer, is_answering};

use crate::calls_are_intercepted;
use cryptoki_sys::{CK_BYTE, CK_NOTIFY, CK_ULONG};
use record::{Items, Role};
use std::os::raw::c_void;
use strongroom_base::error::Result;

/// What a function does with memory of its caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    /// All of it is written.
    Write,
    /// Some of it may be written. The part that is gets a [`Access::Write`].
    Room,
    /// As [`Access::Room`], for a part of what the function reads.
    Also,
}

/// Where the caller's memory is: at the caller's address, or in a service's copy.
#[inline(always)]
pub fn at<T>(pointer: *const T, length: usize, access: Access) -> Result<*mut T> {
    if !calls_are_intercepted() {
        return Ok(pointer.cast_mut());
    }
    elsewhere(pointer.cast(), length, access).map(<*mut u8>::cast)
}

#[cold]
#[inline(never)]
fn elsewhere(pointer: *const u8, length: usize, access: Access) -> Result<*mut u8> {
    record::note(pointer as u64, length, access);
    space::find(pointer, length, access)
}

/// Announces that the function may write here.
#[inline(always)]
pub fn expect<T>(pointer: *const T, length: usize) {
    if calls_are_intercepted() && !pointer.is_null() {
        record::note(pointer as u64, length, Access::Room);
    }
}

/// As [`expect`], for memory that the function reads, too.
#[inline(always)]
pub fn expect_also<T>(pointer: *const T, length: usize) {
    if calls_are_intercepted() && !pointer.is_null() {
        record::note(pointer as u64, length, Access::Also);
    }
}

/// Announces that the function writes at `count` how many items it returns in `list`, which has room for `most` items of
/// this size. An answer may not say that there are more than it has. Size 0: the items are there before the call, and may
/// stay as they are.
#[inline(always)]
pub fn expect_count<T>(count: *const CK_ULONG, list: *const T, most: CK_ULONG, size: usize) {
    if calls_are_intercepted() && !list.is_null() {
        record::note_count(count as u64, Items { address: list as u64, most, size });
    }
}

/// An argument of a C function: its name, its value, and how long the value is that it points to.
#[derive(Clone, Copy, Debug)]
pub struct Argument {
    pub name: &'static str,
    pub word: u64,
    pub room: usize,
}

impl Argument {
    /// What the function does with the value that it points to. The standard's names say so.
    fn role(&self) -> Role {
        let names = ["ph", "pul", "pInfo", "pSlot", "pFlags"];
        match self.name {
            // A good call may make no key, or put its handle elsewhere, and find no object.
            "phKey" | "phObject" => Role::Result,
            name if names.iter().any(|result| name.starts_with(result)) => Role::Whole,
            _ => Role::Argument,
        }
    }
}

/// The types of arguments, as words.
pub trait Word: Copy {
    fn argument(self, name: &'static str) -> Argument;
    fn from_word(word: u64) -> Self;
}

impl Word for CK_ULONG {
    fn argument(self, name: &'static str) -> Argument {
        Argument { name, word: self, room: 0 }
    }
    fn from_word(word: u64) -> Self {
        word as CK_ULONG
    }
}

impl Word for CK_BYTE {
    fn argument(self, name: &'static str) -> Argument {
        Argument { name, word: self.into(), room: 0 }
    }
    fn from_word(word: u64) -> Self {
        word as CK_BYTE
    }
}

impl<T: 'static> Word for *mut T {
    fn argument(self, name: &'static str) -> Argument {
        let is_typed = std::any::TypeId::of::<T>() != std::any::TypeId::of::<c_void>();
        Argument { name, word: self as u64, room: if is_typed { size_of::<T>() } else { 0 } }
    }
    fn from_word(word: u64) -> Self {
        // No address of this process: `space` finds the copy.
        std::ptr::without_provenance_mut(word as usize)
    }
}

/// No function of the client can be called from the service.
impl Word for CK_NOTIFY {
    fn argument(self, name: &'static str) -> Argument {
        Argument { name, word: 0, room: 0 }
    }
    fn from_word(_word: u64) -> Self {
        None
    }
}
