//! Safe wrappers for the Win32 functions that the command calls. They take and return Rust values, and no raw pointer
//! escapes.
#![allow(unsafe_code)]

use std::ffi::{OsStr, c_void};
use std::io::{Error, Result};
use std::os::windows::ffi::OsStrExt;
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
use windows_sys::Win32::Storage::FileSystem::{CreateDirectoryW, FILE_GENERIC_EXECUTE, FILE_GENERIC_READ};
use windows_sys::core::BOOL;

/// Registers a key storage provider, replacing any of the same name. It gets the lowest priority, so it never becomes the
/// default provider.
pub(crate) fn register(provider: &str, image: &str) -> Result<()> {
    let (provider, mut image) = (to_wide(provider), to_wide(image));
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
    // SAFETY: the strings are null-terminated, and each array has one element, as its count states. Windows only reads them.
    unsafe {
        check_ntstatus(BCryptRegisterProvider(provider.as_ptr(), CRYPT_OVERWRITE, &registration))?;
        check_ntstatus(BCryptAddContextFunctionProvider(
            CRYPT_LOCAL,
            null(),
            NCRYPT_KEY_STORAGE_INTERFACE,
            NCRYPT_KEY_STORAGE_ALGORITHM,
            provider.as_ptr(),
            CRYPT_PRIORITY_BOTTOM,
        ))
    }
}

/// Unregisters a key storage provider. Returns false if it was not registered.
pub(crate) fn unregister(provider: &str) -> Result<bool> {
    let provider = to_wide(provider);
    let was_registered = |code| match code {
        STATUS_NOT_FOUND | STATUS_OBJECT_NAME_NOT_FOUND => Ok(false),
        code => check_ntstatus(code).map(|()| true),
    };
    // SAFETY: the strings are null-terminated.
    unsafe {
        was_registered(BCryptRemoveContextFunctionProvider(
            CRYPT_LOCAL,
            null(),
            NCRYPT_KEY_STORAGE_INTERFACE,
            NCRYPT_KEY_STORAGE_ALGORITHM,
            provider.as_ptr(),
        ))?;
        was_registered(BCryptUnregisterProvider(provider.as_ptr()))
    }
}

/// Checks that applications can open a key storage provider, by opening and closing it.
pub(crate) fn open_provider(provider: &str) -> Result<()> {
    let mut handle = 0;
    // SAFETY: the name is null-terminated. The handle is freed once, and only if it was opened.
    unsafe {
        match NCryptOpenStorageProvider(&mut handle, to_wide(provider).as_ptr(), 0) {
            0 => NCryptFreeObject(handle),
            code => return Err(Error::from_raw_os_error(code)),
        };
    }
    Ok(())
}

/// Adds a certificate to the personal (`MY`) store, linked to a provider and a key name. A certificate that is already in
/// the store keeps its other properties.
pub(crate) fn add_certificate(
    der: &[u8],
    (provider, key): (&str, &str),
    is_machine_store: bool,
) -> Result<()> {
    let (mut provider, mut key, name) = (to_wide(provider), to_wide(key), to_wide("MY"));
    let (location, flags) = match is_machine_store {
        true => (CERT_SYSTEM_STORE_LOCAL_MACHINE, CRYPT_MACHINE_KEYSET),
        false => (CERT_SYSTEM_STORE_CURRENT_USER, 0),
    };
    // The provider type and the key spec are 0, which selects CNG.
    let link = CRYPT_KEY_PROV_INFO {
        pwszContainerName: key.as_mut_ptr(),
        pwszProvName: provider.as_mut_ptr(),
        dwFlags: flags,
        ..Default::default()
    };
    let length = u32::try_from(der.len()).map_err(Error::other)?;
    // SAFETY: the string is null-terminated.
    let store = unsafe { CertOpenStore(CERT_STORE_PROV_SYSTEM_W, 0, 0, location, name.as_ptr().cast()) };
    check_bool((!store.is_null()).into())?;
    // SAFETY: `der` has this length, and the strings in `link` are null-terminated. The certificate context is used only if
    // it is not null. The context and the store are each released once.
    unsafe {
        let add_linked = |certificate: *mut CERT_CONTEXT| {
            let (property, inherit) =
                (CERT_KEY_PROV_INFO_PROP_ID, CERT_STORE_ADD_REPLACE_EXISTING_INHERIT_PROPERTIES);
            check_bool(CertSetCertificateContextProperty(
                certificate,
                property,
                0,
                (&raw const link).cast(),
            ))?;
            let mut stored = null_mut();
            check_bool(CertAddCertificateContextToStore(store, certificate, inherit, &mut stored))?;
            // Set the link to the private key again, because the stored certificate may have inherited the link of the
            // certificate that it replaced.
            let relinked =
                check_bool(CertSetCertificateContextProperty(stored, property, 0, (&raw const link).cast()));
            CertFreeCertificateContext(stored);
            relinked
        };
        let certificate = CertCreateCertificateContext(X509_ASN_ENCODING, der.as_ptr(), length);
        let added = check_bool((!certificate.is_null()).into()).and_then(|()| add_linked(certificate));
        CertFreeCertificateContext(certificate);
        // Commit the store and ignore the result. Windows has already persisted the change and may reject this call,
        // but Wine needs it to persist a replaced certificate.
        CertControlStore(store, CERT_STORE_CTRL_COMMIT_FORCE_FLAG, CERT_STORE_CTRL_COMMIT, null());
        CertCloseStore(store, 0);
        added
    }
}

/// Writes a generic credential, as `cmdkey /generic` does. It does not roam to other machines.
pub(crate) fn write_credential(target: &str, user: &str, password: &str) -> Result<()> {
    let (mut target, mut user) = (to_wide(target), to_wide(user));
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
    // SAFETY: the strings are null-terminated, and the blob has the stated length.
    check_bool(unsafe { CredWriteW(&credential, 0) })
}

/// Deletes a generic credential. Returns false if it did not exist.
pub(crate) fn delete_credential(target: &str) -> Result<bool> {
    let target = to_wide(target);
    // SAFETY: the string is null-terminated.
    match check_bool(unsafe { CredDeleteW(target.as_ptr(), CRED_TYPE_GENERIC, 0) }) {
        Err(error) if error.raw_os_error() == Some(ERROR_NOT_FOUND as i32) => Ok(false),
        deleted => deleted.map(|()| true),
    }
}

/// Returns the user name of a generic credential, or `None` if the credential cannot be read.
pub(crate) fn credential_user(target: &str) -> Option<String> {
    let mut found = null_mut();
    // SAFETY: the target is null-terminated. In the returned credential, the user name is null or null-terminated, and the
    // blob is null or has the stated length. It is exclusively ours until `CredFree`.
    unsafe {
        check_bool(CredReadW(to_wide(target).as_ptr(), CRED_TYPE_GENERIC, 0, &mut found)).ok()?;
        let CREDENTIALW { UserName: name, CredentialBlob: blob, CredentialBlobSize: length, .. } = *found;
        let name = from_wide(name);
        if !blob.is_null() {
            blob.write_bytes(0, length as usize);
        }
        CredFree(found.cast());
        Some(name)
    }
}

/// An account or a group.
#[derive(Clone)]
pub(crate) struct Trustee {
    /// The SID in string form, such as `S-1-5-18`.
    pub(crate) sid: String,
    /// The localised name, such as `NT AUTHORITY\SYSTEM`, or the SID if it no longer resolves to a name.
    pub(crate) name: String,
}

/// The owner and the access control list (ACL) of a file or directory.
pub(crate) struct Permissions {
    pub(crate) owner: Option<Trustee>,
    /// The entries that allow access, with their access masks. `None` if there is no ACL, which allows everything to everyone.
    pub(crate) allowed: Option<Vec<(Trustee, u32)>>,
}

/// Looks up an account by name or SID.
pub(crate) fn lookup_account(name: &str) -> Result<Trustee> {
    if let Ok(sid) = parse_sid(name) {
        // SAFETY: `parse_sid` returns a valid SID.
        return unsafe { account_from_sid(sid.0) };
    }
    let (mut sid, mut domain, mut kind) = ([0_u32; MAX_SID_BYTES / 4], [0; MAX_NAME_LENGTH], 0);
    let (mut sid_size, mut domain_size) = (MAX_SID_BYTES as u32, MAX_NAME_LENGTH as u32);
    let (name, sid, domain) = (to_wide(name), sid.as_mut_ptr().cast(), domain.as_mut_ptr());
    // SAFETY: the name is null-terminated, and the buffers have the stated sizes. On success, `sid` holds a valid SID.
    unsafe {
        check_bool(LookupAccountNameW(
            null(),
            name.as_ptr(),
            sid,
            &mut sid_size,
            domain,
            &mut domain_size,
            &mut kind,
        ))?;
        account_from_sid(sid)
    }
}

/// Reads the permissions of a file or directory.
pub(crate) fn read_permissions(path: &Path) -> Result<Permissions> {
    const ACCESS_ALLOWED_ACE_TYPE: u8 = 0;
    let security = SecurityDescriptor::read(path)?;
    let entry = |index| {
        let mut entry = null_mut();
        // SAFETY: the index is within the ACL. Each entry begins with a header, whose type determines the entry's layout.
        unsafe {
            check_bool(GetAce(security.acl, index, &mut entry))?;
            if (*entry.cast::<ACE_HEADER>()).AceType != ACCESS_ALLOWED_ACE_TYPE {
                return Ok(None);
            }
            let entry = entry.cast::<ACCESS_ALLOWED_ACE>();
            Ok(Some((account_from_sid((&raw mut (*entry).SidStart).cast())?, (*entry).Mask)))
        }
    };
    let entries = |acl: &ACL| {
        (0..acl.AceCount.into()).filter_map(|index| entry(index).transpose()).collect::<Result<_>>()
    };
    // SAFETY: each pointer is null, or points into the descriptor.
    unsafe {
        Ok(Permissions {
            owner: (!security.owner.is_null()).then(|| account_from_sid(security.owner)).transpose()?,
            allowed: security.acl.as_ref().map(entries).transpose()?,
        })
    }
}

/// Grants an account read access to a directory and its files, or removes the account's explicit entries from the
/// directory's ACL.
pub(crate) fn set_read_access(directory: &Path, account: &Trustee, is_allowed: bool) -> Result<()> {
    let (security, sid, directory) =
        (SecurityDescriptor::read(directory)?, parse_sid(&account.sid)?, to_wide(directory));
    let entry = EXPLICIT_ACCESS_W {
        grfAccessPermissions: FILE_GENERIC_READ | FILE_GENERIC_EXECUTE,
        grfAccessMode: if is_allowed { GRANT_ACCESS } else { REVOKE_ACCESS },
        grfInheritance: SUB_CONTAINERS_AND_OBJECTS_INHERIT,
        Trustee: TRUSTEE_W { TrusteeForm: TRUSTEE_IS_SID, ptstrName: sid.0.cast(), ..Default::default() },
    };
    let (mut acl, mut control, mut revision) = (null_mut(), 0, 0);
    // SAFETY: the descriptor, its ACL and the SID live until the function returns. Windows allocates the new ACL.
    unsafe {
        check_bool(GetSecurityDescriptorControl(security.descriptor.0, &mut control, &mut revision))?;
        check_error_code(SetEntriesInAclW(1, &entry, security.acl, &mut acl))?;
    }
    let acl = LocalMemory(acl.cast());
    // If the ACL had inheritance disabled, keep it disabled. Otherwise the directory would inherit from ProgramData,
    // which all users can read.
    let protected = if control & SE_DACL_PROTECTED == 0 { 0 } else { PROTECTED_DACL_SECURITY_INFORMATION };
    let (parts, none) = (DACL_SECURITY_INFORMATION | protected, null_mut());
    // SAFETY: the path is null-terminated, and `parts` selects only the DACL.
    check_error_code(unsafe {
        SetNamedSecurityInfoW(directory.as_ptr(), SE_FILE_OBJECT, parts, none, none, acl.0.cast(), null())
    })
}

/// Creates a directory with a security descriptor that is given in SDDL.
pub(crate) fn create_directory(directory: &Path, sddl: &str) -> Result<()> {
    let (sddl, mut descriptor) = (to_wide(sddl), LocalMemory(null_mut()));
    // SAFETY: the string is null-terminated. Windows allocates the descriptor.
    check_bool(unsafe {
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
    // SAFETY: the path is null-terminated, and the descriptor lives until the function returns.
    match check_bool(unsafe { CreateDirectoryW(to_wide(directory).as_ptr(), &attributes) }) {
        // `ERROR_INVALID_OWNER` means that the caller is not in the group that would own the directory. Report it as
        // access denied.
        Err(error) if error.raw_os_error() == Some(ERROR_INVALID_OWNER as i32) => {
            check_error_code(ERROR_ACCESS_DENIED)
        }
        created => created,
    }
}

/// The maximum size of a SID in bytes (`SECURITY_MAX_SID_SIZE`).
const MAX_SID_BYTES: usize = 68;
/// The buffer size for an account or domain name, in UTF-16 code units. Such names have at most 256 characters.
const MAX_NAME_LENGTH: usize = 512;

/// Owns memory that Windows allocated and that must be freed with `LocalFree`. The pointer may be null.
struct LocalMemory(*mut c_void);

impl Drop for LocalMemory {
    fn drop(&mut self) {
        // SAFETY: the pointer is null, which `LocalFree` ignores, or points to memory that this value owns and that
        // must be freed with `LocalFree`.
        unsafe { LocalFree(self.0) };
    }
}

/// A file's security descriptor. `owner` and `acl` are null, or point into it.
struct SecurityDescriptor {
    descriptor: LocalMemory,
    owner: PSID,
    acl: *mut ACL,
}

impl SecurityDescriptor {
    fn read(path: &Path) -> Result<SecurityDescriptor> {
        let mut security =
            SecurityDescriptor { descriptor: LocalMemory(null_mut()), owner: null_mut(), acl: null_mut() };
        let SecurityDescriptor { descriptor: LocalMemory(descriptor), owner, acl } = &mut security;
        let (path, parts) = (to_wide(path), OWNER_SECURITY_INFORMATION | DACL_SECURITY_INFORMATION);
        // SAFETY: the path is null-terminated, and each requested part has a valid output pointer.
        check_error_code(unsafe {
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
    // Accept only the `S-1-…` form. Windows would also parse two-letter SDDL aliases as SIDs, but such text could be an
    // account name.
    if !text.starts_with("S-1-") {
        return Err(std::io::ErrorKind::InvalidInput.into());
    }
    let mut sid = LocalMemory(null_mut());
    // SAFETY: the string is null-terminated. Windows allocates the SID.
    check_bool(unsafe { ConvertStringSidToSidW(to_wide(text).as_ptr(), &mut sid.0) })?;
    Ok(sid)
}

/// # Safety
/// `sid` points to a valid SID.
unsafe fn account_from_sid(sid: PSID) -> Result<Trustee> {
    let (mut name, mut domain, mut text) = ([0; MAX_NAME_LENGTH], [0; MAX_NAME_LENGTH], null_mut());
    let (mut name_size, mut domain_size, mut kind) = (MAX_NAME_LENGTH as u32, MAX_NAME_LENGTH as u32, 0);
    let (name, domain) = (name.as_mut_ptr(), domain.as_mut_ptr());
    // SAFETY: the buffers have the stated sizes, and Windows null-terminates each string. It allocates the SID string.
    unsafe {
        check_bool(ConvertSidToStringSidW(sid, &mut text))?;
        let text = LocalMemory(text.cast());
        let is_known =
            LookupAccountSidW(null(), sid, name, &mut name_size, domain, &mut domain_size, &mut kind) != 0;
        let sid = from_wide(text.0.cast());
        let name = match (is_known, from_wide(domain)) {
            (false, _) => sid.clone(),
            (true, domain) if domain.is_empty() => from_wide(name),
            (true, domain) => format!(r"{domain}\{}", from_wide(name)),
        };
        Ok(Trustee { sid, name })
    }
}

/// # Safety
/// `text` is null, or points to a null-terminated string.
unsafe fn from_wide(text: *const u16) -> String {
    // SAFETY: reading stops at the terminator.
    let units =
        (0..).map_while(|at| (!text.is_null()).then(|| unsafe { *text.add(at) }).filter(|unit| *unit != 0));
    String::from_utf16_lossy(&units.collect::<Vec<_>>())
}

fn check_error_code(code: WIN32_ERROR) -> Result<()> {
    if code == 0 { Ok(()) } else { Err(Error::from_raw_os_error(code as i32)) }
}

/// Encodes a string as null-terminated UTF-16.
fn to_wide(text: impl AsRef<OsStr>) -> Vec<u16> {
    text.as_ref().encode_wide().chain([0]).collect()
}

fn check_bool(result: BOOL) -> Result<()> {
    if result != 0 {
        return Ok(());
    }
    let error = Error::last_os_error();
    // Certificate stores report a denial as an HRESULT instead of a Win32 error code.
    let is_denied = error.raw_os_error() == Some(E_ACCESSDENIED);
    Err(if is_denied { Error::from_raw_os_error(ERROR_ACCESS_DENIED as i32) } else { error })
}

fn check_ntstatus(code: NTSTATUS) -> Result<()> {
    if code >= 0 {
        Ok(())
    } else {
        // SAFETY: `RtlNtStatusToDosError` takes no pointers.
        Err(Error::from_raw_os_error(unsafe { RtlNtStatusToDosError(code) } as i32))
    }
}
