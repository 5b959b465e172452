//! The functions that Windows calls. Each reads its arguments by the promises of Microsoft's documentation of its `NCrypt`
//! namesake, and no panic leaves it.
#![allow(unsafe_code, non_snake_case)]

use crate::algorithm::{self, Algorithm};
use crate::handles::{KEYS, PROVIDERS, Provider};
use crate::key::{self, Draft, Key, Pair, State};
use crate::memory::{self, Output, Place, input, name, padding};
use crate::{Result, properties, system};
use std::ffi::c_void;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use strongroom_model::Purpose;
use windows_sys::Win32::Foundation::*;
use windows_sys::Win32::Security::Cryptography::*;
use windows_sys::core::{HRESULT, PCWSTR};

/// What Windows finds the provider by.
///
/// # Safety
/// `table` is NULL, or has room for a pointer.
#[unsafe(no_mangle)]
pub unsafe extern "system" fn GetKeyStorageInterface(
    _name: PCWSTR,
    table: *mut *const NCRYPT_KEY_STORAGE_FUNCTION_TABLE,
    _flags: u32,
) -> NTSTATUS {
    // SAFETY: passed on.
    let Ok(table) = (unsafe { Place::new(table) }) else { return STATUS_INVALID_PARAMETER };
    system::stay_loaded();
    table.put(&TABLE);
    STATUS_SUCCESS
}

fn answer(work: impl FnOnce() -> Result<()>) -> HRESULT {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or(Err(NTE_INTERNAL_ERROR)).err().unwrap_or(S_OK)
}

/// The provider is always silent, so that flag is allowed besides these.
fn allow(flags: u32, allowed: u32) -> Result<()> {
    if flags & !(allowed | NCRYPT_SILENT_FLAG) == 0 { Ok(()) } else { Err(NTE_BAD_FLAGS) }
}

/// Flags of properties: where one is stored, and which parts of a security descriptor are meant.
const OF_PROPERTIES: u32 = NCRYPT_PERSIST_FLAG | NCRYPT_PERSIST_ONLY_FLAG | 0x1f;

macro_rules! table {
    ($(fn $name:ident($($argument:tt: $type:ty),*) $work:block)*) => {
        static TABLE: NCRYPT_KEY_STORAGE_FUNCTION_TABLE = NCRYPT_KEY_STORAGE_FUNCTION_TABLE {
            Version: BCRYPT_INTERFACE_VERSION { MajorVersion: 1, MinorVersion: 0 },
            $($name: Some($name),)*
        };
        $(#[allow(unused_unsafe)]
        unsafe extern "system" fn $name($($argument: $type),*) -> HRESULT {
            // SAFETY: the only unsafe calls are those of `memory`, with the caller's arguments as Windows defines them.
            answer(|| unsafe { $work })
        })*
    };
}

type Handle = usize;
type Parameters = *const BCryptBufferDesc;

table! {
    fn OpenProvider(provider: *mut Handle, _: PCWSTR, flags: u32) {
        let provider = Place::new(provider)?;
        allow(flags, NCRYPT_IGNORE_DEVICE_STATE_FLAG)?;
        PROVIDERS.add(Provider::default()).map(|handle| provider.put(handle))
    }

    fn FreeProvider(provider: Handle) {
        PROVIDERS.free(provider)
    }

    fn GetProviderProperty(provider: Handle, property: PCWSTR, to: *mut u8, room: u32, length: *mut u32, flags: u32) {
        PROVIDERS.find(provider).and(allow(flags, OF_PROPERTIES))?;
        Output::new(to, room, length)?.put(&properties::of_provider(&name(property)?, flags)?)
    }

    fn SetProviderProperty(provider: Handle, property: PCWSTR, value: *const u8, length: u32, flags: u32) {
        let provider = PROVIDERS.find(provider)?;
        allow(flags, OF_PROPERTIES)?;
        properties::set_of_provider(&provider, &name(property)?, &input(value, length)?, flags)
    }

    fn IsAlgSupported(provider: Handle, algorithm: PCWSTR, flags: u32) {
        PROVIDERS.find(provider).and(allow(flags, 0))?;
        Algorithm::named(&name(algorithm)?).map(drop)
    }

    fn EnumAlgorithms(provider: Handle, operations: u32, count: *mut u32, list: *mut *mut NCryptAlgorithmName, flags: u32) {
        PROVIDERS.find(provider).and(allow(flags, 0))?;
        let (count, list) = (Place::new(count)?, Place::new(list)?);
        let is_wanted = |algorithm: &&Algorithm| operations == 0 || operations & algorithm.operations() != 0;
        let wanted: Vec<&Algorithm> = algorithm::ALL.iter().filter(is_wanted).collect();
        count.put(wanted.len() as u32);
        list.put(memory::lend_algorithms(&wanted));
        Ok(())
    }

    fn EnumKeys(provider: Handle, _: PCWSTR, key: *mut *mut NCryptKeyName, state: *mut *mut c_void, flags: u32) {
        let provider = PROVIDERS.find(provider)?;
        allow(flags, NCRYPT_MACHINE_KEY_FLAG)?;
        let (key, state) = (Place::new(key)?, Place::new(state)?);
        if state.value().is_null() {
            state.put(memory::lend_enumeration(key::list(&*provider.token()?)?));
        }
        memory::lend_next_key(state.value(), flags & NCRYPT_MACHINE_KEY_FLAG).map(|next| key.put(next))
    }

    fn FreeBuffer(buffer: *mut c_void) {
        memory::take_back(buffer)
    }

    // Any key spec will do: certificates are linked with 0, and old programs say AT_SIGNATURE.
    fn OpenKey(provider: Handle, key: *mut Handle, key_name: PCWSTR, _: u32, flags: u32) {
        let (provider, key, key_name) = (PROVIDERS.find(provider)?, Place::new(key)?, name(key_name)?);
        allow(flags, NCRYPT_MACHINE_KEY_FLAG | NCRYPT_AUTHORITY_KEY_FLAG)?;
        let pair = Arc::new(Pair::open(provider.token()?, &key_name)?);
        KEYS.add(Key::new(key_name, flags, State::Made(pair))).map(|handle| key.put(handle))
    }

    fn CreatePersistedKey(provider: Handle, key: *mut Handle, algorithm: PCWSTR, label: PCWSTR, spec: u32, flags: u32) {
        let (provider, key) = (PROVIDERS.find(provider)?, Place::new(key)?);
        allow(flags, NCRYPT_MACHINE_KEY_FLAG | NCRYPT_OVERWRITE_KEY_FLAG)?;
        let algorithm_name = name(algorithm)?;
        let algorithm = Algorithm::named(&algorithm_name)?;
        // Programs create a key without a name to read its `Lengths`. That needs no token, and FinalizeKey refuses it.
        let label = memory::text(label)?.unwrap_or_default();
        let draft = Draft {
            token: if label.is_empty() { None } else { Some(provider.token()?) },
            algorithm,
            accepts_any_curve: algorithm::is_generic(&algorithm_name),
            bits: algorithm.lengths[3],
            usage: properties::uses(algorithm.is_rsa() && spec != AT_SIGNATURE),
            overwrites: flags & NCRYPT_OVERWRITE_KEY_FLAG != 0,
        };
        if !label.is_empty() {
            draft.namesakes(&label)?;
        }
        KEYS.add(Key::new(label, flags, State::Draft(draft))).map(|handle| key.put(handle))
    }

    fn FinalizeKey(_: Handle, key: Handle, flags: u32) {
        /// NCRYPT_NO_KEY_VALIDATION.
        const UNCHECKED: u32 = 8;
        let key = KEYS.find(key)?;
        allow(flags, UNCHECKED | NCRYPT_WRITE_KEY_TO_LEGACY_STORE_FLAG)?;
        key.finalize()
    }

    fn GetKeyProperty(_: Handle, key: Handle, property: PCWSTR, to: *mut u8, room: u32, length: *mut u32, flags: u32) {
        let key = KEYS.find(key)?;
        allow(flags, OF_PROPERTIES)?;
        Output::new(to, room, length)?.put(&properties::of_key(&key, &name(property)?, flags)?)
    }

    fn SetKeyProperty(_: Handle, key: Handle, property: PCWSTR, value: *const u8, length: u32, flags: u32) {
        let key = KEYS.find(key)?;
        allow(flags, OF_PROPERTIES)?;
        properties::set_of_key(&key, &name(property)?, &input(value, length)?, flags)
    }

    fn ExportKey(
        _: Handle, key: Handle, by: Handle, kind: PCWSTR, _: Parameters, to: *mut u8, room: u32, length: *mut u32, flags: u32
    ) {
        let pair = KEYS.find(key)?.pair()?;
        allow(flags, 0)?;
        let blob = if by == 0 { pair.public.blob(&name(kind)?)? } else { return Err(NTE_NOT_SUPPORTED) };
        Output::new(to, room, length)?.put(&blob)
    }

    fn SignHash(
        _: Handle, key: Handle, info: *const c_void, digest: *const u8, size: u32, to: *mut u8, room: u32, length: *mut u32,
        flags: u32
    ) {
        let pair = KEYS.find(key)?.pair()?;
        let (work, block) = (padding(info, flags)?.signature(pair.public.algorithm, input(digest, size)?)?, pair.public.block());
        Output::new(to, room, length)?.compute((block, block), || pair.use_private(Purpose::Sign, &work))
    }

    fn VerifySignature(
        _: Handle, key: Handle, info: *const c_void, digest: *const u8, size: u32, signature: *const u8, length: u32, flags: u32
    ) {
        let pair = KEYS.find(key)?.pair()?;
        let work = padding(info, flags)?.signature(pair.public.algorithm, input(digest, size)?)?;
        pair.verify(&work, input(signature, length)?)
    }

    fn Encrypt(
        _: Handle, key: Handle, data: *const u8, size: u32, info: *const c_void, to: *mut u8, room: u32, length: *mut u32,
        flags: u32
    ) {
        let pair = KEYS.find(key)?.pair()?;
        let (work, block) = (padding(info, flags)?.cipher(pair.public.algorithm, input(data, size)?)?, pair.public.block());
        Output::new(to, room, length)?.compute((block, block), || pair.encrypt(&work))
    }

    fn Decrypt(
        _: Handle, key: Handle, data: *const u8, size: u32, info: *const c_void, to: *mut u8, room: u32, length: *mut u32,
        flags: u32
    ) {
        let pair = KEYS.find(key)?.pair()?;
        let work = padding(info, flags)?.cipher(pair.public.algorithm, input(data, size)?)?;
        Output::new(to, room, length)?.compute((0, pair.public.block()), || pair.use_private(Purpose::Decrypt, &work))
    }

    // The handle is freed with the key.
    fn DeleteKey(_: Handle, handle: Handle, flags: u32) {
        let key = KEYS.find(handle)?;
        allow(flags, 0)?;
        key.pair().map_or(Ok(()), |pair| pair.delete()).and_then(|()| KEYS.free(handle))
    }

    fn FreeKey(_: Handle, key: Handle) {
        KEYS.free(key)
    }

    // What the provider does not do.
    fn ImportKey(_: Handle, _: Handle, _: PCWSTR, _: Parameters, _: *mut Handle, _: *const u8, _: u32, _: u32) { Err(NTE_NOT_SUPPORTED) }
    fn PromptUser(_: Handle, _: Handle, _: PCWSTR, _: u32) { Err(NTE_NOT_SUPPORTED) }
    fn NotifyChangeKey(_: Handle, _: *mut HANDLE, _: u32) { Err(NTE_NOT_SUPPORTED) }
    fn SecretAgreement(_: Handle, _: Handle, _: Handle, _: *mut Handle, _: u32) { Err(NTE_NOT_SUPPORTED) }
    fn DeriveKey(_: Handle, _: Handle, _: PCWSTR, _: Parameters, _: *mut u8, _: u32, _: *mut u32, _: u32) { Err(NTE_NOT_SUPPORTED) }
    fn FreeSecret(_: Handle, _: Handle) { Err(NTE_NOT_SUPPORTED) }
    fn KeyDerivation(_: Handle, _: Handle, _: Parameters, _: *mut u8, _: u32, _: *mut u32, _: u32) { Err(NTE_NOT_SUPPORTED) }
    fn CreateClaim(_: Handle, _: Handle, _: Handle, _: u32, _: Parameters, _: *mut u8, _: u32, _: *mut u32, _: u32) { Err(NTE_NOT_SUPPORTED) }
    fn VerifyClaim(_: Handle, _: Handle, _: Handle, _: u32, _: Parameters, _: *const u8, _: u32, _: *mut BCryptBufferDesc, _: u32) {
        Err(NTE_NOT_SUPPORTED)
    }
}
