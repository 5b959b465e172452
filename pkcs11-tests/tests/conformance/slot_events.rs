//! Tests `C_WaitForSlotEvent` as strongSwan and NSS use it: many threads wait, and `C_Finalize` wakes them all, even if
//! `C_Initialize` follows immediately.

use cryptoki_sys::*;
use pkcs11_tests::{Module, call, cheap_config};
use std::ptr::null_mut;
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Returns whether `/proc` shows the thread with this ID as sleeping.
fn is_sleeping(thread: libc::pid_t) -> bool {
    let state =
        std::fs::read_to_string(format!("/proc/self/task/{thread}/stat")).expect("the thread's stat file");
    state.rsplit(") ").next().is_some_and(|rest| rest.starts_with('S'))
}

#[test]
fn finalize_wakes_threads_waiting_for_a_slot_event() {
    const WAITERS: usize = 64;
    let (_directory, config) = cheap_config();
    let module: &'static Module = Box::leak(Box::new(Module::load()));
    module.initialize(&config).expect("C_Initialize");
    let (here, threads) = mpsc::channel();
    let (freed, codes) = mpsc::channel();
    for _ in 0..WAITERS {
        let (here, freed) = (here.clone(), freed.clone());
        std::thread::spawn(move || {
            // SAFETY: `gettid` takes no arguments and has no preconditions.
            here.send(unsafe { libc::gettid() }).expect("send");
            freed.send(call!(module, C_WaitForSlotEvent, 0, &mut 0, null_mut())).expect("send");
        });
    }
    let limit = Instant::now() + Duration::from_secs(60);
    for thread in threads.iter().take(WAITERS) {
        while !is_sleeping(thread) {
            assert!(Instant::now() < limit, "timed out waiting for a thread to block");
            std::thread::yield_now();
        }
    }
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    module.initialize(&config).expect("C_Initialize");
    for freed in 0..WAITERS {
        let code = codes.recv_timeout(Duration::from_secs(60));
        assert_eq!(code, Ok(CKR_CRYPTOKI_NOT_INITIALIZED), "only {freed} threads were woken");
    }
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
}
