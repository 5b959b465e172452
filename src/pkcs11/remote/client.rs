//! Forwards C calls on remote slots to `strongroom-client`. A remote slot is one whose token is hosted by a Strongroom
//! service.

use super::memory_recording::{self, RecordedRegion};
use super::{Argument, call_arguments, client_memory, prefetched, response_validation};
use crate::{catch_to_rv, intercept_calls, last_error};
use cryptoki_sys::*;
use smallvec::SmallVec;
use std::cell::RefCell;
use std::mem::ManuallyDrop;
use std::ptr::{null_mut, with_exposed_provenance_mut};
use std::sync::MutexGuard;
use std::sync::atomic::{AtomicPtr, AtomicU64, Ordering};
use strongroom_base::error::{Code, Error, Result};
use strongroom_client::pkcs11::is_session_object;
use strongroom_client::pkcs11::slot::{Call, ClientSlotState, Slot};
use strongroom_crypto::guarded::heap;
use strongroom_model::config::{RemoteSlot, SlotPassword};
use strongroom_protocol::function::Function;
use strongroom_protocol::native::Request;
use strongroom_session::{Library, password_file};

/// The bit position of the highest byte of a session handle. For a remote session, that byte is the 1-based index of
/// its remote slot, and the lower bits are a counter. For a local session, the byte is 0.
const SLOT_INDEX_SHIFT: u32 = 56;

/// The process's remote slots, from C_Initialize to C_Finalize. A forked child inherits its parent's sessions and
/// logins.
struct RemoteClient {
    /// The value of `FORK_COUNT` when this client was created. A different value means that the process has forked
    /// since.
    forks: u64,
    /// The value of `FORK_COUNT` at C_Initialize.
    forks_at_initialize: u64,
    slots: Vec<Slot>,
}

/// The number of forks between the process that loaded the library and this one.
static FORK_COUNT: AtomicU64 = AtomicU64::new(0);

/// Increments the fork counter. Called in the child process after a fork.
pub(crate) fn record_fork() {
    FORK_COUNT.fetch_add(1, Ordering::Relaxed);
}

/// The process's `RemoteClient`, or NULL if there are no remote slots. It is never freed, because a call in progress
/// may still use it.
static CLIENT: AtomicPtr<RemoteClient> = AtomicPtr::new(null_mut());

/// The client that a forked child has inherited and finalised, until its own C_Initialize takes the logins from it.
static FINALIZED_CLIENT: AtomicPtr<RemoteClient> = AtomicPtr::new(null_mut());

impl RemoteClient {
    fn new(slots: impl Iterator<Item = RemoteSlot>) -> RemoteClient {
        let slots = slots.map(|config| Slot::new(config, heap::check_allocation)).collect();
        let forks = FORK_COUNT.load(Ordering::Relaxed);
        RemoteClient { forks, forks_at_initialize: forks, slots }
    }

    /// Returns this process's client, if it has remote slots.
    fn current() -> Option<&'static RemoteClient> {
        // SAFETY: `CLIENT` is either NULL or points to a client that is never freed.
        let client = unsafe { CLIENT.load(Ordering::Acquire).as_ref() }?;
        if client.forks == FORK_COUNT.load(Ordering::Relaxed) {
            return Some(client);
        }
        // This is a forked child. The first thread to get here installs a new client for the whole process, and the
        // state inherited from the parent is wiped.
        let slots = client.slots.iter().map(Slot::for_child).collect();
        let own = install_client(
            RemoteClient { forks: FORK_COUNT.load(Ordering::Relaxed), slots, ..*client },
            std::ptr::from_ref(client),
        );
        client.slots.iter().for_each(Slot::wipe);
        Some(own)
    }

    /// Looks up a slot by ID. Returns its 1-based index, and the slot.
    fn slot(&self, id: u64) -> Option<(u64, &Slot)> {
        (1..).zip(&self.slots).find(|(_, slot)| slot.config.id == id)
    }
}

/// Atomically replaces the process-wide client `before` with `client`, and returns the installed client. If another
/// thread replaced `before` first, drops `client` and returns that thread's client.
fn install_client(client: RemoteClient, before: *const RemoteClient) -> &'static RemoteClient {
    let pointer = Box::into_raw(Box::new(client));
    let put = CLIENT.compare_exchange(before.cast_mut(), pointer, Ordering::AcqRel, Ordering::Acquire);
    // SAFETY: installed clients come from boxes that are never freed. Ours is freed only if it was not installed.
    unsafe {
        match put {
            Err(other) if !other.is_null() => {
                drop(Box::from_raw(pointer));
                &*other
            }
            _ => &*pointer,
        }
    }
}

thread_local! {
    /// The remote slots' locks, which this thread holds from just before a fork until just after it. The variable has
    /// no destructor, because other libraries may fork while a thread exits.
    static FORK_GUARDS: RefCell<ManuallyDrop<Vec<MutexGuard<'static, ClientSlotState>>>> = const { RefCell::new(ManuallyDrop::new(Vec::new())) };
}

/// Locks all slots before a fork, so that the child inherits a consistent session state.
pub(crate) fn before_fork() {
    // SAFETY: `CLIENT` is either NULL or points to a client that is never freed.
    let client = unsafe { CLIENT.load(Ordering::Acquire).as_ref() };
    let held = client.into_iter().flat_map(|client| &client.slots).map(Slot::fork_guard).collect();
    FORK_GUARDS.with_borrow_mut(|guards| **guards = held);
}

/// Releases the locks that `before_fork` took. Called in both the parent and the child.
pub(crate) fn after_fork() {
    FORK_GUARDS.with_borrow_mut(|guards| guards.clear());
}

/// Sets up the configured remote slots, for C_Initialize.
pub fn initialize(slots: Vec<RemoteSlot>) {
    // Discard any existing client, which a forked child may have inherited from its parent.
    let earlier = [&CLIENT, &FINALIZED_CLIENT].map(|client| client.swap(null_mut(), Ordering::AcqRel));
    // SAFETY: each is either NULL or points to a client that is never freed.
    let parents =
        earlier.iter().filter_map(|client| unsafe { client.as_ref() }).flat_map(|client| &client.slots);
    if !slots.is_empty() {
        intercept_calls();
        #[cfg(target_env = "gnu")]
        strongroom_client::transport::dns_cache::set_short_timeout_wrapper(
            crate::dns_timeout::with_short_dns_timeout,
        );
        let client = RemoteClient::new(slots.into_iter());
        client.slots.iter().for_each(|slot| slot.inherit_login(parents.clone()));
        install_client(client, null_mut());
    }
    parents.for_each(Slot::wipe);
}

/// Disconnects from all services, which closes this process's sessions and logins there. Called by C_Finalize.
pub fn finalize() {
    if let Some(client) = RemoteClient::current() {
        if client.forks == client.forks_at_initialize {
            client.slots.iter().for_each(Slot::disconnect);
        } else {
            client.slots.iter().for_each(Slot::disconnect_in_child);
            FINALIZED_CLIENT.store(std::ptr::from_ref(client).cast_mut(), Ordering::Release);
        }
        CLIENT.store(null_mut(), Ordering::Release);
    }
}

/// Returns the IDs of the remote slots. If `present` is true, returns only the slots whose token is present.
pub fn slots(present: bool) -> Vec<u64> {
    let slots = RemoteClient::current().into_iter().flat_map(|client| &client.slots);
    slots.filter(|slot| !present || slot.is_present()).map(|slot| slot.config.id).collect()
}

/// Returns the C_GetSlotInfo flags that say whether a remote slot's token is present and removable. Returns `None` if
/// there is no such remote slot.
pub(crate) fn slot_presence_flags(slot: u64) -> Option<CK_FLAGS> {
    let slot = RemoteClient::current()?.slot(slot)?.1;
    let present = if slot.is_present() { CKF_TOKEN_PRESENT } else { 0 };
    Some(present | if slot.is_removable() { CKF_REMOVABLE_DEVICE } else { 0 })
}

/// Forwards a PKCS#11 call if it is for a remote slot, and returns its return code. Returns `None` if the call must run
/// locally instead.
#[cold]
#[inline(never)]
pub(crate) fn forward_if_remote(
    function: Function,
    arguments: &[Argument],
    run_locally: &dyn Fn() -> CK_RV,
) -> Option<CK_RV> {
    if memory_recording::is_recording() || client_memory::is_serving_client() {
        return None;
    }
    let client = RemoteClient::current()?;
    let first = arguments.first()?;
    let slot = match first.name {
        "hSession" => match first.word >> SLOT_INDEX_SHIFT {
            0 => return None,
            slot_index => client.slots.get(slot_index as usize - 1).map(|slot| (slot_index, slot)),
        },
        // C_GetSlotInfo is handled locally: the slot exists even if its service is down.
        "slotID" if function != Function::C_GetSlotInfo => Some(client.slot(first.word)?),
        _ => return None,
    };
    let mut code = CKR_OK;
    let refused = catch_to_rv(function.name(), || {
        code = call(slot.ok_or(Error::SessionHandleInvalid)?, function, arguments, run_locally)?;
        Ok(())
    });
    Some(if refused == CKR_OK { code } else { refused })
}

/// Forwards a call to a remote slot. `slot_index` is its 1-based index among the remote slots.
fn call(
    (slot_index, slot): (u64, &Slot),
    function: Function,
    arguments: &[Argument],
    run_locally: &dyn Fn() -> CK_RV,
) -> Result<CK_RV> {
    if let Some(result) = handle_from_client_state(slot_index, slot, function, arguments) {
        return result.map(|()| CKR_OK);
    }
    // SAFETY: these are the caller's unchanged arguments.
    let code = match unsafe { prefetched::answer_from_cache(slot, function, arguments) } {
        Some(result) => result.map(|()| CKR_OK)?,
        None => forward_to_service(slot, function, arguments, run_locally)?,
    };
    if function == Function::C_GetTokenInfo && code == CKR_OK {
        let (all, can_write) = slot.session_counts();
        let info: *mut CK_TOKEN_INFO = with_exposed_provenance_mut(arguments[1].word as usize);
        // SAFETY: `info` points to the caller's CK_TOKEN_INFO, into which the response was just copied.
        unsafe {
            (&raw mut (*info).ulSessionCount).write_unaligned(all as CK_ULONG);
            (&raw mut (*info).ulRwSessionCount).write_unaligned(can_write as CK_ULONG);
            if find_password_source(slot).is_some() {
                let flags = &raw mut (*info).flags;
                flags.write_unaligned(flags.read_unaligned() | CKF_PROTECTED_AUTHENTICATION_PATH);
            }
        }
    }
    Ok(code)
}

fn find_password_source(slot: &Slot) -> Option<SlotPassword> {
    Library::current().ok()?.password_source(slot.config.id)
}

/// Sends a call to the slot's service, and copies the response into the caller's memory.
fn forward_to_service(
    slot: &Slot,
    function: Function,
    arguments: &[Argument],
    run_locally: &dyn Fn() -> CK_RV,
) -> Result<CK_RV> {
    let session = (arguments[0].name == "hSession").then_some(arguments[0].word);
    // Run the function locally as a dry run, to record which memory it accesses.
    let (dry_run, mut regions) = memory_recording::record_dry_run(run_locally);
    let pointers = arguments.iter().filter(|argument| argument.pointee_size > 0 && argument.word != 0);
    regions.extend(pointers.map(|one| RecordedRegion {
        address: one.word,
        length: one.pointee_size,
        role: one.role(),
    }));
    let (mut words, mut memory) = (SmallVec::<_, 10>::new(), SmallVec::<_, 10>::new());
    words.extend(arguments.iter().map(|argument| argument.word));
    memory.extend(
        regions.iter().filter(|one| one.must_be_sent_to_service()).map(RecordedRegion::as_wire_region),
    );
    let mut call = Call::new(function, Request::new(function.name(), &words[..], &memory[..]), session);
    // In PKCS#11, the names of handle arguments start with `h`.
    call.uses_session_object = arguments[1..]
        .iter()
        .any(|argument| argument.name.starts_with('h') && is_session_object(argument.word));
    // The dry run has no token, so a valid call succeeds or fails at the session or slot lookup. Any other error means
    // that an argument is invalid.
    call.argument_error = (!matches!(dry_run, CKR_OK | CKR_SESSION_HANDLE_INVALID | CKR_SLOT_ID_INVALID))
        .then(|| Code::of(dry_run));
    call_arguments::describe_call(&mut call, function, arguments);
    let result = slot.execute_with_prefetch(&mut call, &mut |response| {
        response_validation::copy_response_to_caller(function, response, &regions)
    });
    match (result, call.refusal) {
        (Ok(code), Some(refusal)) if code != CKR_OK => {
            refusal.log();
            last_error::leave(refusal);
            Ok(code)
        }
        (Err(error), Some(refusal)) => Err(error.after(refusal)),
        (result, _) => result,
    }
}

/// Handles the session and search calls that the client can answer from its own state, without contacting the service,
/// and a login from the password file. Returns `None` if the call must go to the service as it is.
fn handle_from_client_state(
    position: u64,
    slot: &Slot,
    function: Function,
    arguments: &[Argument],
) -> Option<Result<()>> {
    static LAST_SESSION_NUMBER: AtomicU64 = AtomicU64::new(0);
    let word = |number: usize| arguments[number].word;
    let result = match function {
        Function::C_OpenSession
            if word(4) != 0 && word(1) & CKF_SERIAL_SESSION != 0 && word(1) & CKF_ASYNC_SESSION == 0 =>
        {
            let own =
                position << SLOT_INDEX_SHIFT | (LAST_SESSION_NUMBER.fetch_add(1, Ordering::Relaxed) + 1);
            // SAFETY: this is the caller's output pointer for the handle, which is not NULL.
            slot.open_session(own, word(1))
                .map(|()| unsafe { write_output(word(4), own as CK_SESSION_HANDLE) })
        }
        Function::C_Login | Function::C_LoginUser
            if word(3) == 0 && word(1) == CKU_USER && (function == Function::C_Login || word(5) == 0) =>
        {
            let source = find_password_source(slot)?;
            password_file::log_in_with(
                &source,
                |pin| slot.log_in_from_file(word(0), pin),
                || Ok(slot.resume_without_pin(word(0))?.then_some(())),
            )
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
            unsafe { write_output(word(1), info) };
        }),
        Function::C_FindObjects if word(1) != 0 && word(3) != 0 => {
            slot.take_search_results(word(0), word(2) as usize).map(|found| {
                for (position, handle) in (word(1)..).step_by(size_of::<CK_OBJECT_HANDLE>()).zip(&found) {
                    // SAFETY: the caller's list has space for as many handles as it requested.
                    unsafe { write_output(position, *handle as CK_OBJECT_HANDLE) };
                }
                // SAFETY: this is the caller's output pointer for the count, which is not NULL.
                unsafe { write_output(word(3), found.len() as CK_ULONG) };
            })
        }
        Function::C_FindObjects if word(3) != 0 => {
            slot.search_result_count(word(0), word(2) as usize).map(|count| {
                // SAFETY: this is the caller's output pointer for the count, which is not NULL.
                unsafe { write_output(word(3), count as CK_ULONG) };
            })
        }
        Function::C_FindObjectsFinal => slot.end_search(word(0)),
        _ => return None,
    };
    Some(result)
}

/// Writes an output value into the caller's memory.
///
/// # Safety
/// `address` must be valid for writing a `T`. It need not be aligned.
unsafe fn write_output<T>(address: u64, value: T) {
    let address: *mut T = with_exposed_provenance_mut(address as usize);
    // SAFETY: the caller guarantees that the address is valid for a `T`.
    unsafe { address.write_unaligned(value) }
}
