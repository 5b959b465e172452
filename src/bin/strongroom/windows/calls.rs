//! The calls into Windows. Each function takes and returns Rust's values, and no pointer outlives it.
#![allow(unsafe_code)]

use std::ffi::OsStr;
use std::fs::File;
use std::io::{Error, Result};
use std::os::windows::ffi::OsStrExt;
use std::os::windows::io::AsRawHandle;
use std::path::Path;
use std::ptr::{null, null_mut};
use windows_sys::Win32::Foundation::{
    E_ACCESSDENIED, ERROR_ACCESS_DENIED, ERROR_NOT_FOUND, NTSTATUS, RtlNtStatusToDosError, STATUS_NOT_FOUND,
    STATUS_OBJECT_NAME_NOT_FOUND,
};
use windows_sys::Win32::Security::Credentials::*;
use windows_sys::Win32::Security::Cryptography::*;
use windows_sys::Win32::Storage::FileSystem::{FILE_TYPE_DISK, GetFileType, ReplaceFileW};
use windows_sys::core::BOOL;

/// Registers a key storage provider, in the place of one with the same name. It comes last in Windows' list, so it is nobody's
/// default.
pub fn register(provider: &str, image: &str) -> Result<()> {
    let (provider, mut image) = (wide(provider), wide(image));
    let mut functions = [NCRYPT_KEY_STORAGE_ALGORITHM.cast_mut()];
    let mut interface = CRYPT_INTERFACE_REG {
        dwInterface: NCRYPT_KEY_STORAGE_INTERFACE,
        dwFlags: CRYPT_LOCAL,
        cFunctions: 1,
        rgpszFunctions: functions.as_mut_ptr(),
    };
    let mut interfaces = [&raw mut interface];
    let mut image = CRYPT_IMAGE_REG {
        pszImage: image.as_mut_ptr(),
        cInterfaces: 1,
        rgpInterfaces: interfaces.as_mut_ptr(),
    };
    let registration = CRYPT_PROVIDER_REG { pUM: &raw mut image, ..Default::default() };
    // SAFETY: the texts end with a zero, and each list has the one item that its count says. Windows only reads them.
    unsafe {
        status(BCryptRegisterProvider(provider.as_ptr(), CRYPT_OVERWRITE, &registration))?;
        status(BCryptAddContextFunctionProvider(
            CRYPT_LOCAL,
            null(),
            NCRYPT_KEY_STORAGE_INTERFACE,
            NCRYPT_KEY_STORAGE_ALGORITHM,
            provider.as_ptr(),
            CRYPT_PRIORITY_BOTTOM,
        ))
    }
}

/// False if the provider was not registered.
pub fn unregister(provider: &str) -> Result<bool> {
    let provider = wide(provider);
    let was_there = |code| match code {
        STATUS_NOT_FOUND | STATUS_OBJECT_NAME_NOT_FOUND => Ok(false),
        code => status(code).map(|()| true),
    };
    // SAFETY: the texts end with a zero.
    unsafe {
        was_there(BCryptRemoveContextFunctionProvider(
            CRYPT_LOCAL,
            null(),
            NCRYPT_KEY_STORAGE_INTERFACE,
            NCRYPT_KEY_STORAGE_ALGORITHM,
            provider.as_ptr(),
        ))?;
        was_there(BCryptUnregisterProvider(provider.as_ptr()))
    }
}

/// Opens a key storage provider as programs do, and closes it.
pub fn open_provider(provider: &str) -> Result<()> {
    let mut handle = 0;
    // SAFETY: the text ends with a zero. The handle is freed once, and only if there is one.
    unsafe {
        match NCryptOpenStorageProvider(&mut handle, wide(provider).as_ptr(), 0) {
            0 => NCryptFreeObject(handle),
            code => return Err(Error::from_raw_os_error(code)),
        };
    }
    Ok(())
}

/// Adds a certificate to the store MY, with the provider and the name of its key. One that is there already keeps its other
/// properties.
pub fn add_certificate(der: &[u8], (provider, key): (&str, &str), of_machine: bool) -> Result<()> {
    let (mut provider, mut key, name) = (wide(provider), wide(key), wide("MY"));
    let (place, flags) = match of_machine {
        true => (CERT_SYSTEM_STORE_LOCAL_MACHINE, CRYPT_MACHINE_KEYSET),
        false => (CERT_SYSTEM_STORE_CURRENT_USER, 0),
    };
    // The provider's type and the key's spec are 0, which means CNG.
    let link = CRYPT_KEY_PROV_INFO {
        pwszContainerName: key.as_mut_ptr(),
        pwszProvName: provider.as_mut_ptr(),
        dwFlags: flags,
        ..Default::default()
    };
    let length = u32::try_from(der.len()).map_err(Error::other)?;
    // SAFETY: the text ends with a zero.
    let store = unsafe { CertOpenStore(CERT_STORE_PROV_SYSTEM_W, 0, 0, place, name.as_ptr().cast()) };
    done((!store.is_null()).into())?;
    // SAFETY: `der` has this length, and the texts of `link` end with a zero. The certificate is used only if there is one. It
    // and the open store are given back once.
    unsafe {
        let linked = |certificate: *mut CERT_CONTEXT| {
            let (property, inherit) =
                (CERT_KEY_PROV_INFO_PROP_ID, CERT_STORE_ADD_REPLACE_EXISTING_INHERIT_PROPERTIES);
            done(CertSetCertificateContextProperty(certificate, property, 0, (&raw const link).cast()))?;
            done(CertAddCertificateContextToStore(store, certificate, inherit, null_mut()))
        };
        let certificate = CertCreateCertificateContext(X509_ASN_ENCODING, der.as_ptr(), length);
        let added = done((!certificate.is_null()).into()).and_then(|()| linked(certificate));
        CertFreeCertificateContext(certificate);
        CertCloseStore(store, 0);
        added
    }
}

/// Writes a generic credential as `cmdkey /generic` does. It stays on this machine.
pub fn write_credential(target: &str, user: &str, password: &str) -> Result<()> {
    let (mut target, mut user) = (wide(target), wide(user));
    let mut blob: Vec<u8> = password.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let credential = CREDENTIALW {
        Type: CRED_TYPE_GENERIC,
        TargetName: target.as_mut_ptr(),
        UserName: user.as_mut_ptr(),
        CredentialBlobSize: u32::try_from(blob.len()).map_err(Error::other)?,
        CredentialBlob: blob.as_mut_ptr(),
        Persist: CRED_PERSIST_LOCAL_MACHINE,
        ..Default::default()
    };
    // SAFETY: the texts end with a zero, and the blob has this length.
    done(unsafe { CredWriteW(&credential, 0) })
}

/// False if there was none.
pub fn delete_credential(target: &str) -> Result<bool> {
    let target = wide(target);
    // SAFETY: the text ends with a zero.
    match done(unsafe { CredDeleteW(target.as_ptr(), CRED_TYPE_GENERIC, 0) }) {
        Err(error) if error.raw_os_error() == Some(ERROR_NOT_FOUND as i32) => Ok(false),
        deleted => deleted.map(|()| true),
    }
}

/// The user's name in a generic credential, if there is one.
pub fn credential_user(target: &str) -> Option<String> {
    let mut found = null_mut();
    // SAFETY: the text ends with a zero. Windows gives a credential whose name is null or ends with a zero, and whose blob is
    // null or has the length that it says. It is ours until it is freed.
    unsafe {
        done(CredReadW(wide(target).as_ptr(), CRED_TYPE_GENERIC, 0, &mut found)).ok()?;
        let CREDENTIALW { UserName: name, CredentialBlob: blob, CredentialBlobSize: length, .. } = *found;
        let units = (0..).map_while(|at| (!name.is_null()).then(|| *name.add(at)).filter(|unit| *unit != 0));
        let name = String::from_utf16_lossy(&units.collect::<Vec<_>>());
        if !blob.is_null() {
            blob.write_bytes(0, length as usize);
        }
        CredFree(found.cast());
        Some(name)
    }
}

/// Replaces a file by another one, which gets its rights.
pub fn replace_file(old: &Path, new: &Path) -> Result<()> {
    let (old, new) = (wide(old), wide(new));
    // SAFETY: the texts end with a zero, and the other pointers may be null.
    done(unsafe { ReplaceFileW(old.as_ptr(), new.as_ptr(), null(), 0, null(), null()) })
}

/// False for a pipe, a console or a device.
pub fn is_on_disk(file: &File) -> bool {
    // SAFETY: the handle is open.
    unsafe { GetFileType(file.as_raw_handle()) == FILE_TYPE_DISK }
}

/// UTF-16 with a zero at its end.
fn wide(text: impl AsRef<OsStr>) -> Vec<u16> {
    text.as_ref().encode_wide().chain([0]).collect()
}

fn done(result: BOOL) -> Result<()> {
    if result != 0 {
        return Ok(());
    }
    let error = Error::last_os_error();
    // Stores of certificates have a code of their own for this.
    let is_denied = error.raw_os_error() == Some(E_ACCESSDENIED);
    Err(if is_denied { Error::from_raw_os_error(ERROR_ACCESS_DENIED as i32) } else { error })
}

fn status(code: NTSTATUS) -> Result<()> {
    // SAFETY: it only translates a number.
    if code >= 0 {
        Ok(())
    } else {
        Err(Error::from_raw_os_error(unsafe { RtlNtStatusToDosError(code) } as i32))
    }
}
