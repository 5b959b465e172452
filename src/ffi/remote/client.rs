//! The slots whose tokens are at services, and the calls that go there.

use super::record::{self, Region};
use super::{Argument, results, space};
use crate::config::RemoteSlot;
use crate::crypto::guarded::heap;
use crate::error::{Error, Result};
use crate::ffi::{answer, intercept_calls};
use cryptoki_sys::*;
use std::cell::RefCell;
use std::mem::ManuallyDrop;
use std::ptr::{null_mut, with_exposed_provenance, with_exposed_provenance_mut};
use std::sync::MutexGuard;
use std::sync::atomic::{AtomicPtr, AtomicU64, Ordering};
use strongroom_client::is_of_session;
use strongroom_client::protocol::Request;
use strongroom_client::sessions::{self, Beginning};
use strongroom_client::slot::{Call, Slot, State};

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
pub fn called(name: &'static str, arguments: &[Argument], again: &dyn Fn() -> CK_RV) -> Option<CK_RV> {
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
        "slotID" if name != "C_GetSlotInfo" => Some(client.slot(first.word)?),
        _ => return None,
    };
    let mut code = CKR_OK;
    let refused = answer(name, || {
        code = call(slot.ok_or(Error::SessionHandleInvalid)?, name, arguments, again)?;
        Ok(())
    });
    Some(if refused == CKR_OK { code } else { refused })
}

/// Makes a call for a slot whose token is at a service. `place`: where the slot is among those at services, from 1.
fn call(
    (place, slot): (u64, &Slot),
    name: &'static str,
    arguments: &[Argument],
    again: &dyn Fn() -> CK_RV,
) -> Result<CK_RV> {
    let session = (arguments[0].name == "hSession").then_some(arguments[0].word);
    if let Some(answered) = here((place, slot), name, arguments) {
        return answered.map(|()| CKR_OK);
    }
    let mut regions = record::during(&|| {
        again();
    });
    let rooms = arguments.iter().filter(|argument| argument.room > 0 && argument.word != 0);
    regions.extend(rooms.map(|one| Region { address: one.word, length: one.room, role: one.role() }));
    let beginning = beginning(name, arguments, &regions);
    let words = arguments.iter().map(|argument| argument.word).collect();
    let memory = regions.iter().filter(|region| region.is_sent()).map(Region::given).collect();
    let mut call = Call::new(Request::new(name, words, memory), session, beginning);
    // The standard's names of handles begin with an h.
    call.names_session_object =
        arguments[1..].iter().any(|argument| argument.name.starts_with('h') && is_of_session(argument.word));
    call.is_open = makes_open_object(name, arguments, &regions);
    let code = slot.make(&mut call, &|answer| results::take(name, answer, &regions))?;
    if name == "C_GetTokenInfo" && code == CKR_OK {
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
fn here((place, slot): (u64, &Slot), name: &str, arguments: &[Argument]) -> Option<Result<()>> {
    static LAST: AtomicU64 = AtomicU64::new(0);
    let word = |number: usize| arguments[number].word;
    let answered = match name {
        "C_OpenSession"
            if word(4) != 0 && word(1) & CKF_SERIAL_SESSION != 0 && word(1) & CKF_ASYNC_SESSION == 0 =>
        {
            let own = place << SLOT_BITS | (LAST.fetch_add(1, Ordering::Relaxed) + 1);
            // SAFETY: the caller's place for the handle.
            slot.open_session(own, word(1)).map(|()| unsafe { put(word(4), own as CK_SESSION_HANDLE) })
        }
        "C_CloseSession" => slot.close_session(word(0)),
        "C_CloseAllSessions" => {
            slot.close_all_sessions();
            Ok(())
        }
        "C_GetSessionInfo" if word(1) != 0 => slot.session_info(word(0)).map(|info| {
            let slot = slot.config.id as CK_SLOT_ID;
            let info =
                CK_SESSION_INFO { slotID: slot, state: info.state, flags: info.flags, ulDeviceError: 0 };
            // SAFETY: the caller's structure.
            unsafe { put(word(1), info) };
        }),
        "C_FindObjects" if word(1) != 0 && word(3) != 0 => {
            slot.found(word(0), word(2) as usize).map(|found| {
                for (place, handle) in (word(1)..).step_by(size_of::<CK_OBJECT_HANDLE>()).zip(&found) {
                    // SAFETY: the caller's list has room for as many as it asked for.
                    unsafe { put(place, *handle as CK_OBJECT_HANDLE) };
                }
                // SAFETY: the caller's place for the number.
                unsafe { put(word(3), found.len() as CK_ULONG) };
            })
        }
        "C_FindObjects" if word(3) != 0 => slot.found_count(word(0), word(2) as usize).map(|count| {
            // SAFETY: the caller's place for the number.
            unsafe { put(word(3), count as CK_ULONG) };
        }),
        "C_FindObjectsFinal" => slot.end_search(word(0)),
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

/// Whether a call makes an object without a secret, or copies one that is there.
fn makes_open_object(name: &str, arguments: &[Argument], regions: &[Region]) -> bool {
    if name != "C_CreateObject" {
        return name == "C_CopyObject";
    }
    // What the function has just read can be read again, by the caller's promises.
    let was_read = |address: u64, length: usize| {
        let holds = |region: &&Region| region.is_read() && region.address <= address;
        let ends = |region: &Region| region.address + region.length as u64;
        regions.iter().filter(holds).any(|region| address + length as u64 <= ends(region))
    };
    let class = (0..arguments[2].word).find_map(|place| {
        let attribute = arguments[1].word + place * size_of::<CK_ATTRIBUTE>() as u64;
        if !was_read(attribute, size_of::<CK_ATTRIBUTE>()) {
            return None;
        }
        // SAFETY: read before.
        let attribute =
            unsafe { with_exposed_provenance::<CK_ATTRIBUTE>(attribute as usize).read_unaligned() };
        let value = attribute.pValue as u64;
        let is_class = attribute.type_ == CKA_CLASS && was_read(value, size_of::<CK_OBJECT_CLASS>());
        // SAFETY: read before.
        is_class.then(|| unsafe { attribute.pValue.cast::<CK_OBJECT_CLASS>().read_unaligned() })
    });
    matches!(class, Some(CKO_PUBLIC_KEY | CKO_CERTIFICATE | CKO_DATA | CKO_DOMAIN_PARAMETERS))
}

/// A beginning that can be compared with the next one. `None` if the parameter has pointers, such as to an IV: then it is
/// another one each time.
fn beginning(name: &'static str, arguments: &[Argument], regions: &[Region]) -> Option<Beginning> {
    let given = arguments.get(1).filter(|_| sessions::begins(name))?.word;
    let read: Vec<&Region> = regions.iter().filter(|region| region.is_read()).collect();
    let ([mechanism, rest @ ..], true) = (&read[..], given != 0) else { return None };
    if mechanism.address != given || rest.len() > 1 {
        return None;
    }
    let parameter = rest.first().and_then(|region| region.given().content).unwrap_or_default().to_vec();
    let given: *const CK_MECHANISM = with_exposed_provenance(given as usize);
    let mut words: Vec<u64> = arguments.iter().map(|argument| argument.word).collect();
    // SAFETY: the function has just read the mechanism, by the caller's promises.
    words[1] = unsafe { (&raw const (*given).mechanism).read_unaligned() };
    Some(Beginning { name, words, parameter })
}
