//! The CNG key storage function table. Each function relies on the argument contract that Microsoft documents for the
//! corresponding `NCrypt` function. Panics are caught, and never unwind into the caller.
#![allow(unsafe_code, non_snake_case)]

use crate::algorithm::{self, CngAlgorithm};
use crate::handles::{KEYS, PROVIDERS, Provider};
use crate::key::{self, CngKey, CngKeyState, KeyBuilder, KeyPair};
use crate::memory::{self, OutPointer, OutputBuffer, read_bytes, read_name, read_padding};
use crate::{Result, properties, system};
use std::ffi::c_void;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use strongroom_model::Purpose;
use windows_sys::Win32::Foundation::*;
use windows_sys::Win32::Security::Cryptography::*;
use windows_sys::core::{HRESULT, PCWSTR};

/// The DLL's entry point for CNG: returns the function table.
///
/// # Safety
/// `table` is null, or valid for writing a pointer.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "system" fn GetKeyStorageInterface(
    _name: PCWSTR,
    table: *mut *const NCRYPT_KEY_STORAGE_FUNCTION_TABLE,
    _flags: u32,
) -> NTSTATUS {
    // SAFETY: the caller upholds the same contract.
    let Ok(table) = (unsafe { OutPointer::new(table) }) else { return STATUS_INVALID_PARAMETER };
    system::pin_module();
    table.write(&FUNCTION_TABLE);
    STATUS_SUCCESS
}

fn catch_panic(f: impl FnOnce() -> Result<()>) -> HRESULT {
    catch_unwind(AssertUnwindSafe(f)).unwrap_or(Err(NTE_INTERNAL_ERROR)).err().unwrap_or(S_OK)
}

/// Rejects flags other than `allowed`. `NCRYPT_SILENT_FLAG` is always accepted, because the provider never shows a user
/// interface.
fn check_flags(flags: u32, allowed: u32) -> Result<()> {
    if flags & !(allowed | NCRYPT_SILENT_FLAG) == 0 { Ok(()) } else { Err(NTE_BAD_FLAGS) }
}

/// The flags of the property functions: persistence, and the `SECURITY_INFORMATION` bits that select parts of a security
/// descriptor.
const PROPERTY_FLAGS: u32 = NCRYPT_PERSIST_FLAG | NCRYPT_PERSIST_ONLY_FLAG | 0x1f;

macro_rules! table {
    ($(fn $name:ident($($argument:tt: $type:ty),*) $body:block)*) => {
        static FUNCTION_TABLE: NCRYPT_KEY_STORAGE_FUNCTION_TABLE = NCRYPT_KEY_STORAGE_FUNCTION_TABLE {
            Version: BCRYPT_INTERFACE_VERSION { MajorVersion: 1, MinorVersion: 0 },
            $($name: Some($name),)*
        };
        $(#[allow(unused_unsafe)]
        unsafe extern "system" fn $name($($argument: $type),*) -> HRESULT {
            // SAFETY: the only unsafe calls are those of `memory`, with arguments whose validity the CNG contract
            // guarantees.
            catch_panic(|| unsafe { $body })
        })*
    };
}

type CngHandle = usize;
type BufferList = *const BCryptBufferDesc;

table! {
    fn OpenProvider(provider: *mut CngHandle, _: PCWSTR, flags: u32) {
        let provider = OutPointer::new(provider)?;
        check_flags(flags, NCRYPT_IGNORE_DEVICE_STATE_FLAG)?;
        PROVIDERS.add(Provider::default()).map(|handle| provider.write(handle))
    }

    fn FreeProvider(provider: CngHandle) {
        PROVIDERS.free(provider)
    }

    fn GetProviderProperty(provider: CngHandle, property: PCWSTR, output: *mut u8, capacity: u32, length: *mut u32, flags: u32) {
        PROVIDERS.find(provider).and(check_flags(flags, PROPERTY_FLAGS))?;
        OutputBuffer::new(output, capacity, length)?.write(&properties::get_provider_property(&read_name(property)?, flags)?)
    }

    fn SetProviderProperty(provider: CngHandle, property: PCWSTR, value: *const u8, length: u32, flags: u32) {
        let provider = PROVIDERS.find(provider)?;
        check_flags(flags, PROPERTY_FLAGS)?;
        properties::set_provider_property(&provider, &read_name(property)?, &read_bytes(value, length)?, flags)
    }

    fn IsAlgSupported(provider: CngHandle, algorithm: PCWSTR, flags: u32) {
        PROVIDERS.find(provider).and(check_flags(flags, 0))?;
        CngAlgorithm::from_name(&read_name(algorithm)?).map(drop)
    }

    fn EnumAlgorithms(provider: CngHandle, operations: u32, count: *mut u32, list: *mut *mut NCryptAlgorithmName, flags: u32) {
        PROVIDERS.find(provider).and(check_flags(flags, 0))?;
        let (count, list) = (OutPointer::new(count)?, OutPointer::new(list)?);
        let is_wanted = |algorithm: &&CngAlgorithm| operations == 0 || operations & algorithm.operations() != 0;
        let wanted: Vec<&CngAlgorithm> = algorithm::ALGORITHMS.iter().filter(is_wanted).collect();
        count.write(wanted.len() as u32);
        list.write(memory::allocate_algorithm_list(&wanted));
        Ok(())
    }

    fn EnumKeys(provider: CngHandle, _: PCWSTR, key: *mut *mut NCryptKeyName, state: *mut *mut c_void, flags: u32) {
        let provider = PROVIDERS.find(provider)?;
        check_flags(flags, NCRYPT_MACHINE_KEY_FLAG)?;
        let (key, state) = (OutPointer::new(key)?, OutPointer::new(state)?);
        if state.read().is_null() {
            state.write(memory::allocate_enumeration(key::list(&*provider.token()?)?));
        }
        memory::allocate_next_key(state.read(), flags & NCRYPT_MACHINE_KEY_FLAG).map(|next| key.write(next))
    }

    fn FreeBuffer(buffer: *mut c_void) {
        memory::free_buffer(buffer)
    }

    // The legacy key spec argument is ignored, because callers pass either 0 or AT_SIGNATURE for the same key.
    fn OpenKey(provider: CngHandle, key: *mut CngHandle, key_name: PCWSTR, _: u32, flags: u32) {
        let (provider, key, key_name) = (PROVIDERS.find(provider)?, OutPointer::new(key)?, read_name(key_name)?);
        check_flags(flags, NCRYPT_MACHINE_KEY_FLAG | NCRYPT_AUTHORITY_KEY_FLAG)?;
        let pair = Arc::new(KeyPair::open(provider.token()?, &key_name)?);
        KEYS.add(CngKey::new(key_name, flags, CngKeyState::Finalized(pair))).map(|handle| key.write(handle))
    }

    fn CreatePersistedKey(provider: CngHandle, key: *mut CngHandle, algorithm: PCWSTR, label: PCWSTR, spec: u32, flags: u32) {
        let (provider, key) = (PROVIDERS.find(provider)?, OutPointer::new(key)?);
        check_flags(flags, NCRYPT_MACHINE_KEY_FLAG | NCRYPT_OVERWRITE_KEY_FLAG)?;
        let algorithm_name = read_name(algorithm)?;
        let algorithm = CngAlgorithm::from_name(&algorithm_name)?;
        // Applications create an unnamed key to read its `Lengths` property. That needs no token, and `FinalizeKey` rejects
        // such a key.
        let label = memory::read_string(label)?.unwrap_or_default();
        let builder = KeyBuilder {
            token: if label.is_empty() { None } else { Some(provider.token()?) },
            algorithm,
            accepts_any_curve: algorithm::is_generic(&algorithm_name),
            bits: algorithm.lengths[3],
            usage: properties::supported_usage(algorithm.is_rsa() && spec != AT_SIGNATURE),
            overwrites: flags & NCRYPT_OVERWRITE_KEY_FLAG != 0,
        };
        if !label.is_empty() {
            builder.conflicting_keys(&label)?;
        }
        KEYS.add(CngKey::new(label, flags, CngKeyState::Unfinalized(builder))).map(|handle| key.write(handle))
    }

    fn FinalizeKey(_: CngHandle, key: CngHandle, flags: u32) {
        /// The value of the Windows flag `NCRYPT_NO_KEY_VALIDATION`.
        const NO_KEY_VALIDATION: u32 = 8;
        let key = KEYS.find(key)?;
        check_flags(flags, NO_KEY_VALIDATION | NCRYPT_WRITE_KEY_TO_LEGACY_STORE_FLAG)?;
        key.finalize()
    }

    fn GetKeyProperty(_: CngHandle, key: CngHandle, property: PCWSTR, output: *mut u8, capacity: u32, length: *mut u32, flags: u32) {
        let key = KEYS.find(key)?;
        check_flags(flags, PROPERTY_FLAGS)?;
        OutputBuffer::new(output, capacity, length)?.write(&properties::get_key_property(&key, &read_name(property)?, flags)?)
    }

    fn SetKeyProperty(_: CngHandle, key: CngHandle, property: PCWSTR, value: *const u8, length: u32, flags: u32) {
        let key = KEYS.find(key)?;
        check_flags(flags, PROPERTY_FLAGS)?;
        properties::set_key_property(&key, &read_name(property)?, &read_bytes(value, length)?, flags)
    }

    fn ExportKey(
        _: CngHandle, key: CngHandle, export_key: CngHandle, blob_type: PCWSTR, _: BufferList, output: *mut u8, capacity: u32,
        length: *mut u32, flags: u32
    ) {
        let pair = KEYS.find(key)?.pair()?;
        check_flags(flags, 0)?;
        let blob = if export_key == 0 { pair.public.to_blob(&read_name(blob_type)?)? } else { return Err(NTE_NOT_SUPPORTED) };
        OutputBuffer::new(output, capacity, length)?.write(&blob)
    }

    fn SignHash(
        _: CngHandle, key: CngHandle, info: *const c_void, digest: *const u8, size: u32, output: *mut u8, capacity: u32, length: *mut u32,
        flags: u32
    ) {
        let pair = KEYS.find(key)?.pair()?;
        let operation = read_padding(info, flags)?.signature_operation(pair.public.algorithm, read_bytes(digest, size)?)?;
        let block = pair.public.output_length();
        OutputBuffer::new(output, capacity, length)?
            .write_with((block, block), || pair.run_private_operation(Purpose::Sign, &operation))
    }

    fn VerifySignature(
        _: CngHandle, key: CngHandle, info: *const c_void, digest: *const u8, size: u32, signature: *const u8, length: u32, flags: u32
    ) {
        let pair = KEYS.find(key)?.pair()?;
        let operation = read_padding(info, flags)?.signature_operation(pair.public.algorithm, read_bytes(digest, size)?)?;
        pair.verify(&operation, read_bytes(signature, length)?)
    }

    fn Encrypt(
        _: CngHandle, key: CngHandle, data: *const u8, size: u32, info: *const c_void, output: *mut u8, capacity: u32, length: *mut u32,
        flags: u32
    ) {
        let pair = KEYS.find(key)?.pair()?;
        let operation = read_padding(info, flags)?.cipher_operation(pair.public.algorithm, read_bytes(data, size)?)?;
        let block = pair.public.output_length();
        OutputBuffer::new(output, capacity, length)?.write_with((block, block), || pair.encrypt(&operation))
    }

    fn Decrypt(
        _: CngHandle, key: CngHandle, data: *const u8, size: u32, info: *const c_void, output: *mut u8, capacity: u32, length: *mut u32,
        flags: u32
    ) {
        let pair = KEYS.find(key)?.pair()?;
        let operation = read_padding(info, flags)?.cipher_operation(pair.public.algorithm, read_bytes(data, size)?)?;
        OutputBuffer::new(output, capacity, length)?
            .write_with((0, pair.public.output_length()), || pair.run_private_operation(Purpose::Decrypt, &operation))
    }

    // Deleting a key also frees its handle.
    fn DeleteKey(_: CngHandle, handle: CngHandle, flags: u32) {
        let key = KEYS.find(handle)?;
        check_flags(flags, 0)?;
        key.pair().map_or(Ok(()), |pair| pair.delete()).and_then(|()| KEYS.free(handle))
    }

    fn FreeKey(_: CngHandle, key: CngHandle) {
        KEYS.free(key)
    }

    // Unsupported functions.
    fn ImportKey(_: CngHandle, _: CngHandle, _: PCWSTR, _: BufferList, _: *mut CngHandle, _: *const u8, _: u32, _: u32) { Err(NTE_NOT_SUPPORTED) }
    fn PromptUser(_: CngHandle, _: CngHandle, _: PCWSTR, _: u32) { Err(NTE_NOT_SUPPORTED) }
    fn NotifyChangeKey(_: CngHandle, _: *mut HANDLE, _: u32) { Err(NTE_NOT_SUPPORTED) }
    fn SecretAgreement(_: CngHandle, _: CngHandle, _: CngHandle, _: *mut CngHandle, _: u32) { Err(NTE_NOT_SUPPORTED) }
    fn DeriveKey(_: CngHandle, _: CngHandle, _: PCWSTR, _: BufferList, _: *mut u8, _: u32, _: *mut u32, _: u32) { Err(NTE_NOT_SUPPORTED) }
    fn FreeSecret(_: CngHandle, _: CngHandle) { Err(NTE_NOT_SUPPORTED) }
    fn KeyDerivation(_: CngHandle, _: CngHandle, _: BufferList, _: *mut u8, _: u32, _: *mut u32, _: u32) { Err(NTE_NOT_SUPPORTED) }
    fn CreateClaim(_: CngHandle, _: CngHandle, _: CngHandle, _: u32, _: BufferList, _: *mut u8, _: u32, _: *mut u32, _: u32) { Err(NTE_NOT_SUPPORTED) }
    fn VerifyClaim(_: CngHandle, _: CngHandle, _: CngHandle, _: u32, _: BufferList, _: *const u8, _: u32, _: *mut BCryptBufferDesc, _: u32) {
        Err(NTE_NOT_SUPPORTED)
    }
}
