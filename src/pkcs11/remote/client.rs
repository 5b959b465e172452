//! Forwards C calls for remote slots, whose tokens are at a service, to `strongroom-client`.

use super::record::{self, Region};
use super::{Argument, results, space};
use crate::{answer, intercept_calls};
use cryptoki_sys::*;
use std::cell::RefCell;
use std::mem::ManuallyDrop;
use std::ptr::{null_mut, with_exposed_provenance_mut};
use std::sync::MutexGuard;
use std::sync::atomic::{AtomicPtr, AtomicU64, Ordering};
use strongroom_base::error::{Error, Result, quietly};
use strongroom_client::pkcs11::function::Function;
use strongroom_client::pkcs11::slot::{Call, Slot, State};
use strongroom_client::pkcs11::{InitArguments, is_session_object};
use strongroom_client::protocol::Request;
use strongroom_crypto::guarded::heap;
use strongroom_model::config::RemoteSlot;

/// The highest byte of a remote session's handle is its slot's 1-based index; in-process handles have 0 there. The
/// lower bits are a counter.
const SLOT_BITS: u32 = 56;

/// The process's remote slots, from C_Initialize to C_Finalize. A forked child inherits its parent's sessions and
/// logins.
struct Client {
    /// The value of `FORK_COUNT` when this was created.
    forks: u64,
    slots: Vec<Slot>,
}

/// The number of forks between the process that loaded the library and this one.
static FORKS: AtomicU64 = AtomicU64::new(0);

/// Called in a forked child.
pub fn forked() {
    FORKS.fetch_add(1, Ordering::Relaxed);
}

/// The current client. It is never freed, because a call in progress may still use it.
static CLIENT: AtomicPtr<Client> = AtomicPtr::new(null_mut());

impl Client {
    fn new(slots: impl Iterator<Item = RemoteSlot>) -> Client {
        let slots = slots.map(|config| Slot::new(config, heap::room_for)).collect();
        Client { forks: FORKS.load(Ordering::Relaxed), slots }
    }

    /// Returns this process's client, if it has remote slots.
    fn of_process() -> Option<&'static Client> {
        // SAFETY: NULL, or a client that is never freed.
        let client = unsafe { CLIENT.load(Ordering::Acquire).as_ref() }?;
        if client.forks == FORKS.load(Ordering::Relaxed) {
            return Some(client);
        }
        // This is a forked child. The first thread to get here installs the slots for all, and the parent's state is
        // wiped.
        let slots = client.slots.iter().map(Slot::for_child).collect();
        let own = install(Client { forks: FORKS.load(Ordering::Relaxed), slots }, std::ptr::from_ref(client));
        client.slots.iter().for_each(Slot::wipe);
        Some(own)
    }

    /// Looks up a slot by ID. Returns its 1-based index, and the slot.
    fn slot(&self, id: u64) -> Option<(u64, &Slot)> {
        (1..).zip(&self.slots).find(|(_, slot)| slot.config.id == id)
    }
}

/// Replaces the client `before`. If another thread has already done so, returns that thread's client.
fn install(client: Client, before: *const Client) -> &'static Client {
    let place = Box::into_raw(Box::new(client));
    let put = CLIENT.compare_exchange(before.cast_mut(), place, Ordering::AcqRel, Ordering::Acquire);
    // SAFETY: installed clients come from boxes that are never freed. Ours is freed only if it was not installed.
    unsafe {
        match put {
            Err(other) if !other.is_null() => {
                drop(Box::from_raw(place));
                &*other
            }
            _ => &*place,
        }
    }
}

thread_local! {
    /// The locks that this thread holds during a fork. It has no destructor, because other libraries may fork while a
    /// thread exits.
    static HELD: RefCell<ManuallyDrop<Vec<MutexGuard<'static, State>>>> = const { RefCell::new(ManuallyDrop::new(Vec::new())) };
}

/// Locks all slots before a fork, so that the child inherits a consistent session state.
pub fn before_fork() {
    // SAFETY: NULL, or a client that is never freed.
    let client = unsafe { CLIENT.load(Ordering::Acquire).as_ref() };
    let held = client.into_iter().flat_map(|client| &client.slots).map(Slot::fork_guard).collect();
    HELD.with_borrow_mut(|place| **place = held);
}

/// Called after a fork, in the parent and in the child.
pub fn after_fork() {
    HELD.with_borrow_mut(|place| place.clear());
}

/// Sets up the configured remote slots, for C_Initialize.
pub fn initialize(slots: Vec<RemoteSlot>) {
    // A forked child may still have its parent's client.
    CLIENT.store(null_mut(), Ordering::Release);
    if !slots.is_empty() {
        intercept_calls();
        #[cfg(target_env = "gnu")]
        strongroom_client::transport::resolver::set_short_timeout(crate::resolver::with_short_timeout);
        install(Client::new(slots.into_iter()), null_mut());
    }
}

/// Ends the applications at all services, with their sessions and logins, for C_Finalize.
pub fn forget() {
    if let Some(client) = Client::of_process() {
        client.slots.iter().for_each(|slot| slot.forget());
        CLIENT.store(null_mut(), Ordering::Release);
    }
}

/// Returns the IDs of the remote slots. If `present`, only of those whose token is present.
pub fn slots(present: bool) -> Vec<u64> {
    let slots = Client::of_process().into_iter().flat_map(|client| &client.slots);
    slots.filter(|slot| !present || slot.is_present()).map(|slot| slot.config.id).collect()
}

/// Returns the C_GetSlotInfo flags that say whether a remote slot's token is present and removable. Returns `None` if
/// there is no such remote slot.
pub fn presence(slot: u64) -> Option<CK_FLAGS> {
    let slot = Client::of_process()?.slot(slot)?.1;
    let present = if slot.is_present() { CKF_TOKEN_PRESENT } else { 0 };
    Some(present | if slot.is_removable() { CKF_REMOVABLE_DEVICE } else { 0 })
}

/// Handles a call if it is for a remote slot. Returns `None` if it is not, and the function's body must run locally.
#[cold]
#[inline(never)]
pub fn called(function: Function, arguments: &[Argument], again: &dyn Fn() -> CK_RV) -> Option<CK_RV> {
    if record::is_recording() || space::is_answering() {
        return None;
    }
    let client = Client::of_process()?;
    let first = arguments.first()?;
    let slot = match first.name {
        "hSession" => match first.word >> SLOT_BITS {
            0 => return None,
            place => client.slots.get(place as usize - 1).map(|slot| (place, slot)),
        },
        // C_GetSlotInfo is handled locally: the slot exists even if its service is down.
        "slotID" if function != Function::C_GetSlotInfo => Some(client.slot(first.word)?),
        _ => return None,
    };
    let mut code = CKR_OK;
    let refused = answer(function.name(), || {
        code = call(slot.ok_or(Error::SessionHandleInvalid)?, function, arguments, again)?;
        Ok(())
    });
    Some(if refused == CKR_OK { code } else { refused })
}

/// Forwards a call to a remote slot. `slot_index` is its 1-based index among the remote slots.
fn call(
    (place, slot): (u64, &Slot),
    function: Function,
    arguments: &[Argument],
    again: &dyn Fn() -> CK_RV,
) -> Result<CK_RV> {
    let session = (arguments[0].name == "hSession").then_some(arguments[0].word);
    if let Some(answered) = here((place, slot), function, arguments) {
        return answered.map(|()| CKR_OK);
    }
    // The dry run does not log: the service reports the same errors, with their reasons.
    let (dry_run, mut regions) = record::during(|| quietly(again));
    let rooms = arguments.iter().filter(|argument| argument.room > 0 && argument.word != 0);
    regions.extend(rooms.map(|one| Region { address: one.word, length: one.room, role: one.role() }));
    let words = arguments.iter().map(|argument| argument.word).collect();
    let memory = regions.iter().filter(|region| region.is_sent()).map(Region::given).collect();
    let mut call = Call::new(function, Request::new(function.name(), words, memory), session);
    call.init = init_arguments(function, arguments, &regions);
    // In PKCS#11, the names of handle arguments start with `h`.
    call.names_session_object = arguments[1..]
        .iter()
        .any(|argument| argument.name.starts_with('h') && is_session_object(argument.word));
    // With valid arguments, the dry run fails only when it looks up its session or slot.
    call.argument_error = (!matches!(dry_run, CKR_OK | CKR_SESSION_HANDLE_INVALID | CKR_SLOT_ID_INVALID))
        .then(|| Error::of(dry_run));
    let code = slot.execute(&mut call, &mut |response| results::deliver(function, response, &regions))?;
    if function == Function::C_GetTokenInfo && code == CKR_OK {
        let (all, can_write) = slot.session_counts();
        let info: *mut CK_TOKEN_INFO = with_exposed_provenance_mut(arguments[1].word as usize);
        // SAFETY: the caller's structure, which was just written.
        unsafe {
            (&raw mut (*info).ulSessionCount).write_unaligned(all as CK_ULONG);
            (&raw mut (*info).ulRwSessionCount).write_unaligned(can_write as CK_ULONG);
        }
    }
    Ok(code)
}

/// Handles the calls for sessions and searches, whose state the client owns. Returns `None` if the call must go to the
/// service.
fn here((place, slot): (u64, &Slot), function: Function, arguments: &[Argument]) -> Option<Result<()>> {
    static LAST: AtomicU64 = AtomicU64::new(0);
    let word = |number: usize| arguments[number].word;
    let answered = match function {
        Function::C_OpenSession
            if word(4) != 0 && word(1) & CKF_SERIAL_SESSION != 0 && word(1) & CKF_ASYNC_SESSION == 0 =>
        {
            let own = place << SLOT_BITS | (LAST.fetch_add(1, Ordering::Relaxed) + 1);
            // SAFETY: this is the caller's output pointer for the handle, which is not NULL.
            slot.open_session(own, word(1)).map(|()| unsafe { put(word(4), own as CK_SESSION_HANDLE) })
        }
        Function::C_CloseSession => slot.close_session(word(0)),
        Function::C_CloseAllSessions => {
            slot.close_all_sessions();
            Ok(())
        }
        Function::C_GetSessionInfo if word(1) != 0 => slot.session_info(word(0)).map(|info| {
            let slot = slot.config.id as CK_SLOT_ID;
            let info =
                CK_SESSION_INFO { slotID: slot, state: info.state, flags: info.flags, ulDeviceError: 0 };
            // SAFETY: this is the caller's output pointer for the structure, which is not NULL.
            unsafe { put(word(1), info) };
        }),
        Function::C_FindObjects if word(1) != 0 && word(3) != 0 => {
            slot.found(word(0), word(2) as usize).map(|found| {
                for (place, handle) in (word(1)..).step_by(size_of::<CK_OBJECT_HANDLE>()).zip(&found) {
                    // SAFETY: the caller's list has space for as many handles as it requested.
                    unsafe { put(place, *handle as CK_OBJECT_HANDLE) };
                }
                // SAFETY: this is the caller's output pointer for the count, which is not NULL.
                unsafe { put(word(3), found.len() as CK_ULONG) };
            })
        }
        Function::C_FindObjects if word(3) != 0 => slot.found_count(word(0), word(2) as usize).map(|count| {
            // SAFETY: this is the caller's output pointer for the count, which is not NULL.
            unsafe { put(word(3), count as CK_ULONG) };
        }),
        Function::C_FindObjectsFinal => slot.end_search(word(0)),
        _ => return None,
    };
    Some(answered)
}

/// Writes an output value into the caller's memory.
///
/// # Safety
/// `address` must be valid for writing a `T`. It need not be aligned.
unsafe fn put<T>(place: u64, value: T) {
    let place: *mut T = with_exposed_provenance_mut(place as usize);
    // SAFETY: the caller guarantees that the address is valid for a `T`.
    unsafe { place.write_unaligned(value) }
}

/// The arguments of an Init call that may be deferred the next time. `None` if its parameter has pointers, such as to an IV.
fn init_arguments(function: Function, arguments: &[Argument], regions: &[Region]) -> Option<InitArguments> {
    use Function::*;
    if !matches!(function, C_EncryptInit | C_DecryptInit | C_SignInit | C_VerifyInit | C_DigestInit) {
        return None;
    }
    let address = arguments[1].word;
    let mut read = regions.iter().filter(|region| region.is_read());
    let (mechanism, parameter, None) = (read.next()?, read.next(), read.next()) else { return None };
    if mechanism.address != address || regions.iter().any(Region::takes_results) {
        return None;
    }
    // A parameter that follows its CK_MECHANISM in memory is part of the same region.
    let (structure, adjacent) = mechanism.given().content?.split_at_checked(size_of::<CK_MECHANISM>())?;
    let parameter = parameter.and_then(|region| region.given().content).unwrap_or_default();
    let mechanism = CK_MECHANISM_TYPE::from_ne_bytes(*structure.first_chunk()?);
    let key = arguments.get(2).map_or(CK_INVALID_HANDLE, |key| key.word);
    Some(InitArguments { function, mechanism, parameter: [adjacent, parameter].concat(), key })
}
