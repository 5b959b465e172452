//! Tests what an error allocates. This is a program of its own, because it replaces the allocator.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use strongroom_base::error::{Cause, Code, Error};

thread_local! {
    /// How many more allocations succeed on this thread, if they are limited.
    static ALLOCATIONS_LEFT: Cell<Option<usize>> = const { Cell::new(None) };
    static HAS_REFUSED: Cell<bool> = const { Cell::new(false) };
}

struct LimitedAllocator;

// SAFETY: every allocation is the system's, or fails.
unsafe impl GlobalAlloc for LimitedAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if ALLOCATIONS_LEFT.get() == Some(0) {
            HAS_REFUSED.set(true);
            return std::ptr::null_mut();
        }
        ALLOCATIONS_LEFT.set(ALLOCATIONS_LEFT.get().map(|left| left - 1));
        // SAFETY: the caller's guarantees are those that `System` needs.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: as above.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: LimitedAllocator = LimitedAllocator;

/// Returns the error, and whether it has asked for more than `count` allocations.
fn build_with_allocations(count: usize, build: impl FnOnce() -> Error) -> (Error, bool) {
    ALLOCATIONS_LEFT.set(Some(count));
    let error = build();
    ALLOCATIONS_LEFT.set(None);
    (error, HAS_REFUSED.take())
}

#[test]
fn error_without_a_reason_allocates_nothing() {
    let (error, has_asked) = build_with_allocations(0, || {
        let error = Error::DeviceError.after(Error::PinIncorrect).with_cause(Cause::Busy);
        error.log();
        error.clone().recode(Code::FunctionFailed)
    });
    assert!(!has_asked && error == Error::FunctionFailed && error.is(Cause::Busy));
    assert_eq!(size_of::<Result<usize, Error>>(), 16);
}

#[test]
fn code_and_cause_survive_without_their_text_if_memory_is_short() {
    for count in 0.. {
        let (error, was_short) = build_with_allocations(count, || {
            let first = Error::DeviceError.because(format_args!("record {count} was altered"));
            Error::FunctionFailed.caused_by(Cause::Conflict, "a second reason").after(first.clone())
        });
        assert!(error == Error::FunctionFailed && error.is(Cause::Conflict));
        let whole = [&format!("record {count} was altered"), "a second reason"];
        assert!(error.reasons().iter().all(|reason| whole.contains(&reason.text())), "{error:?}");
        if !was_short {
            assert!(count > 0 && error.reasons().len() == 2, "{error:?}");
            break;
        }
    }
}
