//! The slots whose tokens are at services, and the calls that go there.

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

/// A session's handle here: the place of its slot from 1 in the highest byte, which no session of this process has, and a
/// number of its own.
const SLOT_BITS: u32 = 56;

/// What a process has from C_Initialize to C_Finalize. A forked child has its parent's sessions and logins.
struct Client {
    /// How many forks led to this process.
    forks: u64,
    slots: Vec<Slot>,
}

/// The forks between the process that loaded the library and this one.
static FORKS: AtomicU64 = AtomicU64::new(0);

/// Called in a forked child.
pub fn forked() {
    FORKS.fetch_add(1, Ordering::Relaxed);
}

/// Never freed: a late call may still use it.
static CLIENT: AtomicPtr<Client> = AtomicPtr::new(null_mut());

impl Client {
    fn new(slots: impl Iterator<Item = RemoteSlot>) -> Client {
        let slots = slots.map(|config| Slot::new(config, heap::room_for)).collect();
        Client { forks: FORKS.load(Ordering::Relaxed), slots }
    }

    /// The client of this process, if it has slots at services.
    fn of_process() -> Option<&'static Client> {
        // SAFETY: NULL, or a client that is never freed.
        let client = unsafe { CLIENT.load(Ordering::Acquire).as_ref() }?;
        if client.forks == FORKS.load(Ordering::Relaxed) {
            return Some(client);
        }
        // A forked child. One of its threads makes the slots that all use, and nobody needs the parent's any more.
        let slots = client.slots.iter().map(Slot::for_child).collect();
        let own = install(Client { forks: FORKS.load(Ordering::Relaxed), slots }, std::ptr::from_ref(client));
        client.slots.iter().for_each(Slot::wipe);
        Some(own)
    }

    /// The slot with this number, after its place from 1.
    fn slot(&self, id: u64) -> Option<(u64, &Slot)> {
        (1..).zip(&self.slots).find(|(_, slot)| slot.config.id == id)
    }
}

/// Puts a client in the place of `before`. If another thread was faster, its client stays.
fn install(client: Client, before: *const Client) -> &'static Client {
    let place = Box::into_raw(Box::new(client));
    let put = CLIENT.compare_exchange(before.cast_mut(), place, Ordering::AcqRel, Ordering::Acquire);
    // SAFETY: from a box that is never freed, as all clients that were put there.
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
    /// What this thread holds during a fork. Without a destructor: other libraries may fork while a thread ends.
    static HELD: RefCell<ManuallyDrop<Vec<MutexGuard<'static, State>>>> = const { RefCell::new(ManuallyDrop::new(Vec::new())) };
}

/// Called before a fork: the child must find its parent's sessions complete.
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

/// C_Initialize: the slots of the configuration whose tokens are at services.
pub fn initialize(slots: Vec<RemoteSlot>) {
    // A forked child may have its parent's.
    CLIENT.store(null_mut(), Ordering::Release);
    if !slots.is_empty() {
        intercept_calls();
        #[cfg(target_env = "gnu")]
        strongroom_client::transport::resolver::set_short_timeout(crate::resolver::with_short_timeout);
        install(Client::new(slots.into_iter()), null_mut());
    }
}

/// C_Finalize: the applications end, with their sessions and logins.
pub fn forget() {
    if let Some(client) = Client::of_process() {
        client.slots.iter().for_each(|slot| slot.forget());
        CLIENT.store(null_mut(), Ordering::Release);
    }
}

/// The numbers of these slots. `present`: only those whose service answers.
pub fn slots(present: bool) -> Vec<u64> {
    let slots = Client::of_process().into_iter().flat_map(|client| &client.slots);
    slots.filter(|slot| !present || slot.is_present()).map(|slot| slot.config.id).collect()
}

/// Tells if the service of this slot answers, as flags of C_GetSlotInfo. `None` if there is no such slot here.
pub fn presence(slot: u64) -> Option<CK_FLAGS> {
    let slot = Client::of_process()?.slot(slot)?.1;
    let present = if slot.is_present() { CKF_TOKEN_PRESENT } else { 0 };
    Some(present | if slot.is_removable() { CKF_REMOVABLE_DEVICE } else { 0 })
}

/// Answers a call that concerns a slot at a service. `None` if it does not: the function's body must run.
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
        // The slot is there, whether its service is or not.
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

/// Makes a call for a slot whose token is at a service. `place`: where the slot is among those at services, from 1.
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
    // The service reports the same errors, with their reasons.
    let (dry_run, mut regions) = record::during(|| quietly(again));
    let rooms = arguments.iter().filter(|argument| argument.room > 0 && argument.word != 0);
    regions.extend(rooms.map(|one| Region { address: one.word, length: one.room, role: one.role() }));
    let words = arguments.iter().map(|argument| argument.word).collect();
    let memory = regions.iter().filter(|region| region.is_sent()).map(Region::given).collect();
    let mut call = Call::new(function, Request::new(function.name(), words, memory), session);
    call.init = init_arguments(function, arguments, &regions);
    // The standard's names of handles begin with an h.
    call.names_session_object = arguments[1..]
        .iter()
        .any(|argument| argument.name.starts_with('h') && is_session_object(argument.word));
    // With valid arguments, the dry run ends when it looks for its session or slot.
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

/// Answers a call about sessions and searches, which are this side's. `None`: the service must be asked.
fn here((place, slot): (u64, &Slot), function: Function, arguments: &[Argument]) -> Option<Result<()>> {
    static LAST: AtomicU64 = AtomicU64::new(0);
    let word = |number: usize| arguments[number].word;
    let answered = match function {
        Function::C_OpenSession
            if word(4) != 0 && word(1) & CKF_SERIAL_SESSION != 0 && word(1) & CKF_ASYNC_SESSION == 0 =>
        {
            let own = place << SLOT_BITS | (LAST.fetch_add(1, Ordering::Relaxed) + 1);
            // SAFETY: the caller's place for the handle.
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
            // SAFETY: the caller's structure.
            unsafe { put(word(1), info) };
        }),
        Function::C_FindObjects if word(1) != 0 && word(3) != 0 => {
            slot.found(word(0), word(2) as usize).map(|found| {
                for (place, handle) in (word(1)..).step_by(size_of::<CK_OBJECT_HANDLE>()).zip(&found) {
                    // SAFETY: the caller's list has room for as many as it asked for.
                    unsafe { put(place, *handle as CK_OBJECT_HANDLE) };
                }
                // SAFETY: the caller's place for the number.
                unsafe { put(word(3), found.len() as CK_ULONG) };
            })
        }
        Function::C_FindObjects if word(3) != 0 => slot.found_count(word(0), word(2) as usize).map(|count| {
            // SAFETY: the caller's place for the number.
            unsafe { put(word(3), count as CK_ULONG) };
        }),
        Function::C_FindObjectsFinal => slot.end_search(word(0)),
        _ => return None,
    };
    Some(answered)
}

/// Writes a result.
///
/// # Safety
/// `place` is an address of the caller with room for the value. It need not be aligned.
unsafe fn put<T>(place: u64, value: T) {
    let place: *mut T = with_exposed_provenance_mut(place as usize);
    // SAFETY: passed on.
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
