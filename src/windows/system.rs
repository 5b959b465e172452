//! Safe wrappers for the Win32 functions that the provider calls.
#![allow(unsafe_code)]

use crate::Result;
use crate::memory::{read_string, to_wide};
use std::os::windows::ffi::OsStrExt;
use std::path::Path;
use std::ptr::{null, null_mut};
use strongroom_model::config::windows::{self as windows_config, PROVIDER};
use windows_sys::Win32::Foundation::{NTE_FAIL, NTE_PERM};
use windows_sys::Win32::Security::Credentials::{CRED_TYPE_GENERIC, CredFree, CredReadW};
use windows_sys::Win32::Security::Cryptography::*;
use windows_sys::Win32::Security::{
    DACL_SECURITY_INFORMATION, GROUP_SECURITY_INFORMATION, GetFileSecurityW, OWNER_SECURITY_INFORMATION,
};
use windows_sys::Win32::System::Diagnostics::Debug::OutputDebugStringW;
use windows_sys::Win32::System::LibraryLoader::{
    GET_MODULE_HANDLE_EX_FLAG_FROM_ADDRESS, GET_MODULE_HANDLE_EX_FLAG_PIN, GetModuleHandleExW,
};
use windows_sys::core::BOOL;
use zeroize::Zeroize;

/// Pins the DLL until the process exits. Applications may load and unload it for each signature, and its connections must
/// survive that.
pub(crate) fn pin_module() {
    let flags = GET_MODULE_HANDLE_EX_FLAG_PIN | GET_MODULE_HANDLE_EX_FLAG_FROM_ADDRESS;
    // SAFETY: the address lies within this DLL, and is not dereferenced.
    unsafe { GetModuleHandleExW(flags, pin_module as *const u16, &mut null_mut()) };
}

/// Writes the reason for a failure to the debugger output, because the `NTE_` codes carry little detail.
pub(crate) fn debug_log(reason: impl std::fmt::Display) {
    let line = to_wide(&format!("strongroom-ksp: {reason}\n"));
    // SAFETY: `line` is null-terminated.
    unsafe { OutputDebugStringW(line.as_ptr()) };
}

/// Reads a user name and the raw password from this account's Credential Manager.
pub(crate) fn read_credential(target: &str) -> Option<(String, Vec<u8>)> {
    let mut found = null_mut();
    // SAFETY: the target is null-terminated, and `found` is a valid output pointer.
    if unsafe { CredReadW(to_wide(target).as_ptr(), CRED_TYPE_GENERIC, 0, &mut found) } == 0 {
        return None;
    }
    // SAFETY: `CredReadW` succeeded, so the credential is valid and exclusively ours until `CredFree`.
    unsafe {
        let name = read_string((*found).UserName).ok().flatten().unwrap_or_default();
        let blob = match (*found).CredentialBlobSize as usize {
            0 => &mut [],
            length => std::slice::from_raw_parts_mut((*found).CredentialBlob, length),
        };
        let password = blob.to_vec();
        blob.zeroize();
        CredFree(found.cast());
        Some((name, password))
    }
}

/// Returns a file's security descriptor in self-relative form, with the parts that `flags` selects. The SACL is never
/// included, because reading it requires a privilege.
pub(crate) fn security_descriptor(file: &Path, flags: u32) -> Result<Vec<u8>> {
    const READABLE: u32 = OWNER_SECURITY_INFORMATION | GROUP_SECURITY_INFORMATION | DACL_SECURITY_INFORMATION;
    let parts = if flags & READABLE == 0 { READABLE } else { flags & READABLE };
    let file: Vec<u16> = file.as_os_str().encode_wide().chain([0]).collect();
    // SAFETY: the path is null-terminated, and the buffer is null or has the given size.
    let read = call_with_buffer(|buffer, size| unsafe {
        GetFileSecurityW(file.as_ptr(), parts, buffer.cast(), *size, size)
    });
    read.map(|buffer| buffer.bytes())
        .map_err(|error| if windows_config::is_access_denied(&error) { NTE_PERM } else { NTE_FAIL })
}

/// Returns the SubjectPublicKeyInfo of a certificate whose private key is this provider's key `name`. Searches the
/// personal (`MY`) certificate stores of the current user and the machine.
pub(crate) fn linked_public_key(name: &str) -> Option<Vec<u8>> {
    [CERT_SYSTEM_STORE_CURRENT_USER, CERT_SYSTEM_STORE_LOCAL_MACHINE].into_iter().find_map(|location| {
        let flags = location | CERT_STORE_READONLY_FLAG | CERT_STORE_OPEN_EXISTING_FLAG;
        // SAFETY: the store name is null-terminated.
        let store =
            unsafe { CertOpenStore(CERT_STORE_PROV_SYSTEM_W, 0, 0, flags, to_wide("MY").as_ptr().cast()) };
        if store.is_null() {
            return None;
        }
        let (mut certificate, mut found) = (null(), None);
        // SAFETY: the store is open. Each step of the enumeration frees the previous certificate, and the last one is freed here.
        unsafe {
            while found.is_none() {
                certificate = CertEnumCertificatesInStore(store, certificate);
                let Some(current) = certificate.as_ref() else { break };
                found = public_key_if_linked(current, name);
            }
            CertFreeCertificateContext(certificate);
            CertCloseStore(store, 0);
        }
        found
    })
}

/// # Safety
/// `certificate` was returned by Windows, and has not been freed.
unsafe fn public_key_if_linked(certificate: &CERT_CONTEXT, name: &str) -> Option<Vec<u8>> {
    // SAFETY: each buffer is null or has the given size. The property is a `CRYPT_KEY_PROV_INFO`, whose strings lie in the
    // same buffer.
    unsafe {
        let buffer = call_with_buffer(|buffer, size| {
            CertGetCertificateContextProperty(certificate, CERT_KEY_PROV_INFO_PROP_ID, buffer.cast(), size)
        })
        .ok()?;
        let link = &*buffer.words.as_ptr().cast::<CRYPT_KEY_PROV_INFO>();
        if read_string(link.pwszProvName).ok()?? != PROVIDER
            || read_string(link.pwszContainerName).ok()?? != name
        {
            return None;
        }
        let info = (&raw const (*certificate.pCertInfo).SubjectPublicKeyInfo).cast();
        let der = call_with_buffer(|buffer, size| {
            CryptEncodeObject(X509_ASN_ENCODING, X509_PUBLIC_KEY_INFO, info, buffer, size)
        });
        Some(der.ok()?.bytes())
    }
}

/// The output of a Win32 function, aligned for any structure that it may contain.
struct AlignedBuffer {
    words: Vec<u64>,
    size: usize,
}

impl AlignedBuffer {
    fn bytes(&self) -> Vec<u8> {
        self.words.iter().flat_map(|word| word.to_ne_bytes()).take(self.size).collect()
    }
}

/// Calls a Win32 function twice: first to query the output size, then with a buffer of that size.
fn call_with_buffer(call: impl Fn(*mut u8, &mut u32) -> BOOL) -> std::io::Result<AlignedBuffer> {
    let mut size = 0;
    // The result is ignored: some functions report a size query as a failure, and others as a success.
    call(null_mut(), &mut size);
    let mut words = vec![0_u64; (size as usize).div_ceil(size_of::<u64>())];
    if size == 0 || call(words.as_mut_ptr().cast(), &mut size) == 0 {
        return Err(std::io::Error::last_os_error());
    }
    Ok(AlignedBuffer { words, size: size as usize })
}
