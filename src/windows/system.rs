//! What the provider asks of Windows.
#![allow(unsafe_code)]

use crate::Result;
use crate::memory::{text, wide};
use std::os::windows::ffi::OsStrExt;
use std::path::Path;
use std::ptr::{null, null_mut};
use strongroom_model::config::windows::{self as place, PROVIDER};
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

/// Keeps the provider in its process for good. Programs load and free it for each signature, and its connections stay.
pub fn stay_loaded() {
    let flags = GET_MODULE_HANDLE_EX_FLAG_PIN | GET_MODULE_HANDLE_EX_FLAG_FROM_ADDRESS;
    // SAFETY: the address is one of this library, and is not read.
    unsafe { GetModuleHandleExW(flags, stay_loaded as *const u16, &mut null_mut()) };
}

/// Tells a debugger why a call failed. A code of Windows says little.
pub fn explain(reason: impl std::fmt::Display) {
    let line = wide(&format!("strongroom-ksp: {reason}\n"));
    // SAFETY: a text with its zero.
    unsafe { OutputDebugStringW(line.as_ptr()) };
}

/// The user's name and the password's bytes, from this account's credential store.
pub fn credential(target: &str) -> Option<(String, Vec<u8>)> {
    let mut found = null_mut();
    // SAFETY: a text with its zero, and a place for the result.
    if unsafe { CredReadW(wide(target).as_ptr(), CRED_TYPE_GENERIC, 0, &mut found) } == 0 {
        return None;
    }
    // SAFETY: Windows returned a credential, which is ours until it is freed.
    unsafe {
        let name = text((*found).UserName).ok().flatten().unwrap_or_default();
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

/// A file's security descriptor in self-relative form, with the parts that `flags` names. It never has the audit list, which takes
/// a privilege to read.
pub fn security_descriptor(file: &Path, flags: u32) -> Result<Vec<u8>> {
    const READABLE: u32 = OWNER_SECURITY_INFORMATION | GROUP_SECURITY_INFORMATION | DACL_SECURITY_INFORMATION;
    let parts = if flags & READABLE == 0 { READABLE } else { flags & READABLE };
    let file: Vec<u16> = file.as_os_str().encode_wide().chain([0]).collect();
    // SAFETY: the name ends with a zero, and the buffer is null or has this size.
    let read =
        fetch(|buffer, size| unsafe { GetFileSecurityW(file.as_ptr(), parts, buffer.cast(), *size, size) });
    read.map(|buffer| buffer.bytes())
        .map_err(|error| if place::is_denial(&error) { NTE_PERM } else { NTE_FAIL })
}

/// The SubjectPublicKeyInfo of a certificate that is linked to this key name, from the account's or the machine's store MY.
pub fn linked_public_key(name: &str) -> Option<Vec<u8>> {
    [CERT_SYSTEM_STORE_CURRENT_USER, CERT_SYSTEM_STORE_LOCAL_MACHINE].into_iter().find_map(|location| {
        let flags = location | CERT_STORE_READONLY_FLAG | CERT_STORE_OPEN_EXISTING_FLAG;
        // SAFETY: the name ends with a zero.
        let store =
            unsafe { CertOpenStore(CERT_STORE_PROV_SYSTEM_W, 0, 0, flags, wide("MY").as_ptr().cast()) };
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
/// Windows returned the certificate, and it has not been freed.
unsafe fn public_key_if_linked(certificate: &CERT_CONTEXT, name: &str) -> Option<Vec<u8>> {
    // SAFETY: each buffer is null or has its size. This property is a CRYPT_KEY_PROV_INFO, whose texts are in the same buffer.
    unsafe {
        let buffer = fetch(|buffer, size| {
            CertGetCertificateContextProperty(certificate, CERT_KEY_PROV_INFO_PROP_ID, buffer.cast(), size)
        })
        .ok()?;
        let link = &*buffer.words.as_ptr().cast::<CRYPT_KEY_PROV_INFO>();
        if text(link.pwszProvName).ok()?? != PROVIDER || text(link.pwszContainerName).ok()?? != name {
            return None;
        }
        let info = (&raw const (*certificate.pCertInfo).SubjectPublicKeyInfo).cast();
        let der = fetch(|buffer, size| {
            CryptEncodeObject(X509_ASN_ENCODING, X509_PUBLIC_KEY_INFO, info, buffer, size)
        });
        Some(der.ok()?.bytes())
    }
}

/// A result of Windows, aligned for its structures.
struct Buffer {
    words: Vec<u64>,
    size: usize,
}

impl Buffer {
    fn bytes(&self) -> Vec<u8> {
        self.words.iter().flat_map(|word| word.to_ne_bytes()).take(self.size).collect()
    }
}

/// Calls a function of Windows twice: for the size of its result, and with a buffer of that size.
fn fetch(call: impl Fn(*mut u8, &mut u32) -> BOOL) -> std::io::Result<Buffer> {
    let mut size = 0;
    // Some functions fail when they are asked for the size, and others succeed.
    call(null_mut(), &mut size);
    let mut words = vec![0_u64; (size as usize).div_ceil(size_of::<u64>())];
    if size == 0 || call(words.as_mut_ptr().cast(), &mut size) == 0 {
        return Err(std::io::Error::last_os_error());
    }
    Ok(Buffer { words, size: size as usize })
}
