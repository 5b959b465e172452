//! The calls into Windows. Each function takes and returns Rust's values, and no pointer outlives it.
#![allow(unsafe_code)]

use std::ffi::{OsStr, c_void};
use std::fs::File;
use std::io::{Error, Result};
use std::os::windows::ffi::OsStrExt;
use std::os::windows::io::AsRawHandle;
use std::path::Path;
use std::ptr::{null, null_mut};
use windows_sys::Win32::Foundation::{
    E_ACCESSDENIED, ERROR_ACCESS_DENIED, ERROR_INVALID_OWNER, ERROR_NOT_FOUND, LocalFree, NTSTATUS,
    RtlNtStatusToDosError, STATUS_NOT_FOUND, STATUS_OBJECT_NAME_NOT_FOUND, WIN32_ERROR,
};
use windows_sys::Win32::Security::Authorization::*;
use windows_sys::Win32::Security::Credentials::*;
use windows_sys::Win32::Security::Cryptography::*;
use windows_sys::Win32::Security::*;
use windows_sys::Win32::Storage::FileSystem::{
    CreateDirectoryW, FILE_GENERIC_EXECUTE, FILE_GENERIC_READ, FILE_TYPE_DISK, GetFileType, ReplaceFileW,
};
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
            let mut stored = null_mut();
            done(CertAddCertificateContextToStore(store, certificate, inherit, &mut stored))?;
            // The stored certificate may have inherited an older link.
            let relinked =
                done(CertSetCertificateContextProperty(stored, property, 0, (&raw const link).cast()));
            CertFreeCertificateContext(stored);
            relinked
        };
        let certificate = CertCreateCertificateContext(X509_ASN_ENCODING, der.as_ptr(), length);
        let added = done((!certificate.is_null()).into()).and_then(|()| linked(certificate));
        CertFreeCertificateContext(certificate);
        // Windows has stored the change already, and may refuse this call. Wine needs it to store a replaced certificate.
        CertControlStore(store, CERT_STORE_CTRL_COMMIT_FORCE_FLAG, CERT_STORE_CTRL_COMMIT, null());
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
        let name = narrow(name);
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

/// An account or a group.
#[derive(Clone)]
pub struct Account {
    /// As `S-1-5-18`.
    pub sid: String,
    /// As `NT AUTHORITY\SYSTEM`, in the system's language. The SID if the account has no name any more.
    pub name: String,
}

/// The owner of a file or folder, and whom its access control list (ACL) allows what.
pub struct Permissions {
    pub owner: Option<Account>,
    /// The entries that allow access, with their access masks. `None` if there is no ACL, which allows everything to everyone.
    pub allowed: Option<Vec<(Account, u32)>>,
}

/// The account with this name or SID.
pub fn account(name: &str) -> Result<Account> {
    if let Ok(sid) = parse_sid(name) {
        // SAFETY: Windows made this SID.
        return unsafe { describe(sid.0) };
    }
    let (mut sid, mut domain, mut kind) = ([0_u32; MAX_SID_BYTES / 4], [0; MAX_NAME_UNITS], 0);
    let (mut sid_size, mut domain_size) = (MAX_SID_BYTES as u32, MAX_NAME_UNITS as u32);
    let (name, sid, domain) = (wide(name), sid.as_mut_ptr().cast(), domain.as_mut_ptr());
    // SAFETY: the name ends with a zero, and the buffers have these sizes. On success, `sid` holds a SID.
    unsafe {
        done(LookupAccountNameW(
            null(),
            name.as_ptr(),
            sid,
            &mut sid_size,
            domain,
            &mut domain_size,
            &mut kind,
        ))?;
        describe(sid)
    }
}

/// Reads the permissions of a file or folder.
pub fn permissions(path: &Path) -> Result<Permissions> {
    const ACCESS_ALLOWED_ACE_TYPE: u8 = 0;
    let security = Security::read(path)?;
    let entry = |index| {
        let mut entry = null_mut();
        // SAFETY: the index is within the ACL. Each entry begins with a header, whose type says what follows.
        unsafe {
            done(GetAce(security.acl, index, &mut entry))?;
            if (*entry.cast::<ACE_HEADER>()).AceType != ACCESS_ALLOWED_ACE_TYPE {
                return Ok(None);
            }
            let entry = entry.cast::<ACCESS_ALLOWED_ACE>();
            Ok(Some((describe((&raw mut (*entry).SidStart).cast())?, (*entry).Mask)))
        }
    };
    let entries = |acl: &ACL| {
        (0..acl.AceCount.into()).filter_map(|index| entry(index).transpose()).collect::<Result<_>>()
    };
    // SAFETY: each pointer is null, or points into the descriptor.
    unsafe {
        Ok(Permissions {
            owner: (!security.owner.is_null()).then(|| describe(security.owner)).transpose()?,
            allowed: security.acl.as_ref().map(entries).transpose()?,
        })
    }
}

/// Lets an account read a folder and the files in it, or removes the account's own entries from the folder's ACL.
pub fn set_read_access(folder: &Path, account: &Account, is_allowed: bool) -> Result<()> {
    let (security, sid, folder) = (Security::read(folder)?, parse_sid(&account.sid)?, wide(folder));
    let entry = EXPLICIT_ACCESS_W {
        grfAccessPermissions: FILE_GENERIC_READ | FILE_GENERIC_EXECUTE,
        grfAccessMode: if is_allowed { GRANT_ACCESS } else { REVOKE_ACCESS },
        grfInheritance: SUB_CONTAINERS_AND_OBJECTS_INHERIT,
        Trustee: TRUSTEE_W { TrusteeForm: TRUSTEE_IS_SID, ptstrName: sid.0.cast(), ..Default::default() },
    };
    let (mut acl, mut control, mut revision) = (null_mut(), 0, 0);
    // SAFETY: the descriptor, its ACL and the SID live until the function returns. Windows allocates the new ACL.
    unsafe {
        done(GetSecurityDescriptorControl(security.descriptor.0, &mut control, &mut revision))?;
        win32(SetEntriesInAclW(1, &entry, security.acl, &mut acl))?;
    }
    let acl = LocalMemory(acl.cast());
    // Without this flag the folder could inherit from ProgramData again, which all users can read.
    let protected = if control & SE_DACL_PROTECTED == 0 { 0 } else { PROTECTED_DACL_SECURITY_INFORMATION };
    let (parts, none) = (DACL_SECURITY_INFORMATION | protected, null_mut());
    // SAFETY: the name ends with a zero, and `parts` names only the ACL.
    win32(unsafe {
        SetNamedSecurityInfoW(folder.as_ptr(), SE_FILE_OBJECT, parts, none, none, acl.0.cast(), null())
    })
}

/// Creates a folder with a security descriptor in SDDL.
pub fn create_folder(folder: &Path, sddl: &str) -> Result<()> {
    let (sddl, mut descriptor) = (wide(sddl), LocalMemory(null_mut()));
    // SAFETY: the text ends with a zero. Windows allocates the descriptor.
    done(unsafe {
        ConvertStringSecurityDescriptorToSecurityDescriptorW(
            sddl.as_ptr(),
            SDDL_REVISION_1,
            &mut descriptor.0,
            null_mut(),
        )
    })?;
    let attributes = SECURITY_ATTRIBUTES {
        nLength: size_of::<SECURITY_ATTRIBUTES>() as u32,
        lpSecurityDescriptor: descriptor.0,
        bInheritHandle: 0,
    };
    // SAFETY: the name ends with a zero, and the descriptor lives until the function returns.
    match done(unsafe { CreateDirectoryW(wide(folder).as_ptr(), &attributes) }) {
        // The caller is not a member of the group that is to own the folder.
        Err(error) if error.raw_os_error() == Some(ERROR_INVALID_OWNER as i32) => win32(ERROR_ACCESS_DENIED),
        created => created,
    }
}

/// SECURITY_MAX_SID_SIZE.
const MAX_SID_BYTES: usize = 68;
/// Room for the name of an account or a domain, which has at most 256 characters.
const MAX_NAME_UNITS: usize = 512;

/// Null, or memory that Windows allocated for the caller to free with LocalFree.
struct LocalMemory(*mut c_void);

impl Drop for LocalMemory {
    fn drop(&mut self) {
        // SAFETY: see the type. LocalFree ignores null.
        unsafe { LocalFree(self.0) };
    }
}

/// A file's security descriptor. `owner` and `acl` are null, or point into it.
struct Security {
    descriptor: LocalMemory,
    owner: PSID,
    acl: *mut ACL,
}

impl Security {
    fn read(path: &Path) -> Result<Security> {
        let mut security =
            Security { descriptor: LocalMemory(null_mut()), owner: null_mut(), acl: null_mut() };
        let Security { descriptor: LocalMemory(descriptor), owner, acl } = &mut security;
        let (path, parts) = (wide(path), OWNER_SECURITY_INFORMATION | DACL_SECURITY_INFORMATION);
        // SAFETY: the name ends with a zero, and there is a place for each part that is requested.
        win32(unsafe {
            GetNamedSecurityInfoW(
                path.as_ptr(),
                SE_FILE_OBJECT,
                parts,
                owner,
                null_mut(),
                acl,
                null_mut(),
                descriptor,
            )
        })?;
        Ok(security)
    }
}

fn parse_sid(text: &str) -> Result<LocalMemory> {
    // Windows would also take the two-letter aliases of SDDL, which may be the names of accounts.
    if !text.starts_with("S-1-") {
        return Err(std::io::ErrorKind::InvalidInput.into());
    }
    let mut sid = LocalMemory(null_mut());
    // SAFETY: the text ends with a zero. Windows allocates the SID.
    done(unsafe { ConvertStringSidToSidW(wide(text).as_ptr(), &mut sid.0) })?;
    Ok(sid)
}

/// # Safety
/// `sid` points to a valid SID.
unsafe fn describe(sid: PSID) -> Result<Account> {
    let (mut name, mut domain, mut text) = ([0; MAX_NAME_UNITS], [0; MAX_NAME_UNITS], null_mut());
    let (mut name_size, mut domain_size, mut kind) = (MAX_NAME_UNITS as u32, MAX_NAME_UNITS as u32, 0);
    let (name, domain) = (name.as_mut_ptr(), domain.as_mut_ptr());
    // SAFETY: the buffers have these sizes, and Windows ends each text with a zero. It allocates the SID's text.
    unsafe {
        done(ConvertSidToStringSidW(sid, &mut text))?;
        let text = LocalMemory(text.cast());
        let is_known =
            LookupAccountSidW(null(), sid, name, &mut name_size, domain, &mut domain_size, &mut kind) != 0;
        let sid = narrow(text.0.cast());
        let name = match (is_known, narrow(domain)) {
            (false, _) => sid.clone(),
            (true, domain) if domain.is_empty() => narrow(name),
            (true, domain) => format!(r"{domain}\{}", narrow(name)),
        };
        Ok(Account { sid, name })
    }
}

/// # Safety
/// `text` is null, or ends with a zero.
unsafe fn narrow(text: *const u16) -> String {
    // SAFETY: nothing after the zero is read.
    let units =
        (0..).map_while(|at| (!text.is_null()).then(|| unsafe { *text.add(at) }).filter(|unit| *unit != 0));
    String::from_utf16_lossy(&units.collect::<Vec<_>>())
}

fn win32(code: WIN32_ERROR) -> Result<()> {
    if code == 0 { Ok(()) } else { Err(Error::from_raw_os_error(code as i32)) }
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
