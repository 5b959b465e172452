//! Loads a PKCS#11 library, and wraps the few calls that `key import pkcs11` needs. None of them changes a token object.

#![allow(unsafe_code)]

mod management;

use crate::explain;
use crate::output::{Failure, failure};
use cryptoki_sys::*;
use std::path::Path;
use std::ptr::{from_ref, null_mut};
use strongroom_base::error::Error;
use strongroom_base::real_path::real_path;
use strongroom_crypto::Secret;

/// A call to the PKCS#11 library that did not return `CKR_OK`.
pub(crate) struct ModuleError {
    call: &'static str,
    pub(crate) code: CK_RV,
    /// Only the library that is linked into this command can pass its error.
    error: Option<Error>,
}

impl From<ModuleError> for Failure {
    fn from(module_error: ModuleError) -> Failure {
        let name = match explain::find_error_code(&module_error.code.to_string()) {
            Some(error) => error.name().to_owned(),
            None => format!("{:#x}", module_error.code),
        };
        let failure = failure!("The PKCS#11 library returned {name} from {}.", module_error.call);
        module_error.error.into_iter().fold(failure, Failure::caused_by)
    }
}

type ModuleResult<T> = Result<T, ModuleError>;

/// A loaded PKCS#11 library. It is finalized and unloaded when dropped.
pub(crate) struct Module {
    functions: CK_FUNCTION_LIST,
    _library: Option<Pkcs11>,
}

pub(crate) struct ModuleToken {
    pub(crate) slot: CK_SLOT_ID,
    pub(crate) label: String,
    pub(crate) serial: String,
    pub(crate) is_initialized: bool,
}

macro_rules! call {
    ($module:expr, $name:ident($($argument:expr),*)) => {{
        let (code, error) = match $module.functions.$name {
            // SAFETY: every pointer argument refers to a value that outlives the call, and is passed with its correct
            // length wherever PKCS#11 requires one.
            Some(function) => strongroom_pkcs11::call_with_error(|| unsafe { function($($argument),*) }),
            None => (CKR_FUNCTION_NOT_SUPPORTED, None),
        };
        if code == CKR_OK { Ok(()) } else { Err(ModuleError { call: stringify!($name), code, error }) }
    }};
}
use call;

fn attribute<T: ?Sized>(kind: CK_ATTRIBUTE_TYPE, value: &T) -> CK_ATTRIBUTE {
    let (pointer, length) = (from_ref(value).cast_mut().cast(), size_of_val(value) as CK_ULONG);
    CK_ATTRIBUTE { type_: kind, pValue: pointer, ulValueLen: length }
}

/// Converts a fixed-length, space-padded string.
fn decode_padded_string(padded: &[u8]) -> String {
    String::from_utf8_lossy(padded).trim_end_matches([' ', '\0']).into()
}

impl Module {
    pub(crate) fn load(path: &Path) -> Result<Module, Failure> {
        let display_path = path.display();
        let next = "specify the source token's PKCS#11 library, such as /usr/lib/softhsm/libsofthsm2.so.";
        // Resolve the path first. Given a bare file name, the dynamic linker would search only the system directories.
        let resolved_path = real_path(path).unwrap_or_else(|_| path.into());
        // SAFETY: loading runs the library's initialisers, which we cannot check. The user explicitly asked to load it.
        let library = unsafe { Pkcs11::new(&resolved_path) }
            .map_err(|e| failure!("{display_path} cannot be loaded.").because(e).hint(next))?;
        let mut list = null_mut();
        if let Ok(function) = &library.C_GetFunctionList {
            // SAFETY: the function has this type in every PKCS#11 library.
            unsafe { function(&mut list) };
        }
        // SAFETY: `list` is either NULL or points to the library's function table, which is valid while the library is
        // loaded.
        let functions = unsafe { list.as_ref() }.copied();
        let functions =
            functions.ok_or_else(|| failure!("{display_path} is not a PKCS#11 library.").hint(next))?;
        let module = Module { functions, _library: Some(library) };
        call!(module, C_Initialize(null_mut())).map_err(|module_error| {
            Failure::from(module_error).hint(
                "check that the library can find its configuration (SoftHSM2: SOFTHSM2_CONF), and that you can \
                 read that file.",
            )
        })?;
        Ok(module)
    }

    pub(crate) fn manufacturer(&self) -> ModuleResult<String> {
        let mut info = CK_INFO::default();
        call!(self, C_GetInfo(&mut info))?;
        Ok(decode_padded_string(&info.manufacturerID))
    }

    pub(crate) fn slots(&self) -> ModuleResult<Vec<CK_SLOT_ID>> {
        let mut count = 0;
        call!(self, C_GetSlotList(CK_TRUE, null_mut(), &mut count))?;
        let mut slots = vec![0; count as usize];
        call!(self, C_GetSlotList(CK_TRUE, slots.as_mut_ptr(), &mut count))?;
        slots.truncate(count as usize);
        Ok(slots)
    }

    /// Returns the slots with their tokens. It skips those that cannot be read, so that the others can still be used.
    pub(crate) fn all_tokens(&self) -> ModuleResult<Vec<ModuleToken>> {
        Ok(self.slots()?.into_iter().filter_map(|slot| self.token(slot).ok()).collect())
    }

    pub(crate) fn token(&self, slot: CK_SLOT_ID) -> ModuleResult<ModuleToken> {
        let mut info = CK_TOKEN_INFO::default();
        call!(self, C_GetTokenInfo(slot, &mut info))?;
        Ok(ModuleToken {
            slot,
            label: decode_padded_string(&info.label),
            serial: decode_padded_string(&info.serialNumber),
            is_initialized: info.flags & CKF_TOKEN_INITIALIZED != 0,
        })
    }

    /// Returns the slot ID and label of each initialised token.
    pub(crate) fn tokens(&self) -> ModuleResult<Vec<(CK_SLOT_ID, String)>> {
        let tokens = self.all_tokens()?.into_iter().filter(|token| token.is_initialized);
        Ok(tokens.map(|token| (token.slot, token.label)).collect())
    }

    /// Opens a read-only session and logs in the user.
    pub(crate) fn log_in(&self, slot: CK_SLOT_ID, pin: &Secret) -> ModuleResult<ModuleSession<'_>> {
        self.log_in_as(slot, 0, CKU_USER, pin)
    }

    pub(crate) fn log_in_as(
        &self,
        slot: CK_SLOT_ID,
        flags: CK_FLAGS,
        user: CK_USER_TYPE,
        pin: &Secret,
    ) -> ModuleResult<ModuleSession<'_>> {
        let mut handle = 0;
        call!(self, C_OpenSession(slot, CKF_SERIAL_SESSION | flags, null_mut(), None, &mut handle))?;
        call!(self, C_Login(handle, user, pin.as_ptr().cast_mut(), pin.len() as CK_ULONG))?;
        Ok(ModuleSession { module: self, slot, handle })
    }
}

impl Drop for Module {
    fn drop(&mut self) {
        let _ = call!(self, C_Finalize(null_mut()));
    }
}

pub(crate) struct ModuleSession<'a> {
    module: &'a Module,
    slot: CK_SLOT_ID,
    handle: CK_SESSION_HANDLE,
}

impl ModuleSession<'_> {
    /// Returns the handles of the source token's persistent objects of this class.
    pub(crate) fn find(&self, class: CK_OBJECT_CLASS) -> ModuleResult<Vec<CK_OBJECT_HANDLE>> {
        self.search(&mut [attribute(CKA_CLASS, &class), attribute(CKA_TOKEN, &CK_TRUE)])
    }

    fn search(&self, template: &mut [CK_ATTRIBUTE]) -> ModuleResult<Vec<CK_OBJECT_HANDLE>> {
        let length = template.len() as CK_ULONG;
        call!(self.module, C_FindObjectsInit(self.handle, template.as_mut_ptr(), length))?;
        let (mut found, mut batch, mut count) = (Vec::new(), [0; 64], 1);
        while count > 0 {
            let capacity = batch.len() as CK_ULONG;
            call!(self.module, C_FindObjects(self.handle, batch.as_mut_ptr(), capacity, &mut count))?;
            found.extend(&batch[..count as usize]);
        }
        call!(self.module, C_FindObjectsFinal(self.handle))?;
        Ok(found)
    }

    /// Reads an attribute of an object. Returns `None` if the object has no such attribute, or the attribute is
    /// sensitive.
    pub(crate) fn attribute(
        &self,
        object: CK_OBJECT_HANDLE,
        kind: CK_ATTRIBUTE_TYPE,
    ) -> ModuleResult<Option<Secret>> {
        let mut wanted = CK_ATTRIBUTE { type_: kind, pValue: null_mut(), ulValueLen: 0 };
        match call!(self.module, C_GetAttributeValue(self.handle, object, &mut wanted, 1)) {
            Err(ModuleError { code: CKR_ATTRIBUTE_SENSITIVE | CKR_ATTRIBUTE_TYPE_INVALID, .. }) => {
                return Ok(None);
            }
            result => result?,
        }
        if wanted.ulValueLen == CK_UNAVAILABLE_INFORMATION {
            return Ok(None);
        }
        let mut value = Secret::zeroed(wanted.ulValueLen as usize);
        wanted.pValue = value.as_mut_ptr().cast();
        call!(self.module, C_GetAttributeValue(self.handle, object, &mut wanted, 1))?;
        value.truncate(wanted.ulValueLen as usize);
        Ok(Some(value))
    }

    /// Selects the mechanism under which this library offers AES key wrap with padding (RFC 5649).
    fn select_key_wrap_mechanism(&self) -> ModuleResult<CK_MECHANISM> {
        let wraps = |mechanism: &CK_MECHANISM_TYPE| {
            let mut info = CK_MECHANISM_INFO::default();
            let known = call!(self.module, C_GetMechanismInfo(self.slot, *mechanism, &mut info));
            known.is_ok() && info.flags & CKF_WRAP != 0
        };
        let found = [CKM_AES_KEY_WRAP_KWP, CKM_AES_KEY_WRAP_PAD].into_iter().find(wraps);
        let mechanism = found.ok_or(ModuleError {
            error: None,
            call: "C_GetMechanismInfo of CKM_AES_KEY_WRAP_PAD",
            code: CKR_MECHANISM_INVALID,
        })?;
        Ok(CK_MECHANISM { mechanism, pParameter: null_mut(), ulParameterLen: 0 })
    }

    /// Wraps `key` under the AES key `wrapping_key`. The AES key is created as a session object and destroyed
    /// afterwards.
    pub(crate) fn wrap(&self, key: CK_OBJECT_HANDLE, wrapping_key: &Secret) -> ModuleResult<Vec<u8>> {
        let mut mechanism = self.select_key_wrap_mechanism()?;
        let mut template = [
            attribute(CKA_CLASS, &CKO_SECRET_KEY),
            attribute(CKA_KEY_TYPE, &CKK_AES),
            attribute(CKA_TOKEN, &CK_FALSE),
            attribute(CKA_WRAP, &CK_TRUE),
            attribute(CKA_VALUE, &wrapping_key[..]),
        ];
        let (mut wrapping, length) = (0, template.len() as CK_ULONG);
        call!(self.module, C_CreateObject(self.handle, template.as_mut_ptr(), length, &mut wrapping))?;
        let mut wrap = |buffer: *mut CK_BYTE, length: &mut CK_ULONG| {
            call!(self.module, C_WrapKey(self.handle, &mut mechanism, wrapping, key, buffer, length))
        };
        let mut length = 0;
        let wrapped = wrap(null_mut(), &mut length).and_then(|()| {
            let mut wrapped = vec![0; length as usize];
            wrap(wrapped.as_mut_ptr(), &mut length)?;
            wrapped.truncate(length as usize);
            Ok(wrapped)
        });
        call!(self.module, C_DestroyObject(self.handle, wrapping))?;
        wrapped
    }
}
