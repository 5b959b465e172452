//! Drives the module from C_Initialize to C_Finalize, and records each function's return code.

mod messages;
mod operations;

use crate::{Module, PIN, RW, SO_PIN, call};
use cryptoki_sys::*;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::ptr::{addr_of_mut, null_mut};

pub struct CallRecorder {
    pub module: Module,
    pub session: Cell<CK_SESSION_HANDLE>,
    return_codes: RefCell<BTreeMap<&'static str, CK_RV>>,
    config: PathBuf,
    _directory: tempfile::TempDir,
}

/// Calls a PKCS#11 function and records its return code.
#[macro_export]
macro_rules! shown {
    ($life:expr, $name:ident $(, $argument:expr)* $(,)?) => {{
        let code = $crate::call!($life.module, $name $(, $argument)*);
        $life.record(stringify!($name), code);
    }};
}

/// Returns a slice's pointer and length, in the types that PKCS#11 functions take.
pub fn pointer_and_length(data: &[u8]) -> (*mut u8, CK_ULONG) {
    (data.as_ptr().cast_mut(), data.len() as CK_ULONG)
}

impl CallRecorder {
    /// Calls each object, key management and cryptographic function. Must run between `initialize_and_log_in` and
    /// `close_and_finalize`.
    pub fn call_token_functions(&self) {
        operations::call_object_functions(self);
        let keys = operations::call_key_functions(self);
        operations::call_cipher_functions(self, &keys);
        operations::call_digest_functions(self, &keys);
        operations::call_signature_functions(self, &keys);
        operations::call_recover_functions(self, &keys);
        operations::call_dual_functions(self, &keys);
        messages::call_cipher_functions(self, &keys);
        messages::call_signature_functions(self, &keys);
    }

    /// Creates a recorder from a temporary directory and the path of the configuration file in it. The directory is
    /// removed on drop.
    pub fn new((directory, config): (tempfile::TempDir, PathBuf)) -> CallRecorder {
        let (session, return_codes) = (Cell::new(0), RefCell::default());
        CallRecorder { module: Module::load(), session, return_codes, config, _directory: directory }
    }

    pub fn record(&self, function: &'static str, code: CK_RV) {
        assert_eq!(
            self.return_codes.borrow_mut().insert(function, code),
            None,
            "{function} was recorded twice"
        );
    }

    /// The recorded return code of each function.
    pub fn return_codes(&self) -> BTreeMap<&'static str, CK_RV> {
        self.return_codes.borrow().clone()
    }

    /// Calls the functions from C_Initialize up to the user's login, and stores the session in
    /// [`CallRecorder::session`].
    pub fn initialize_and_log_in(&self) {
        let mut text = self.config.to_str().expect("path").as_bytes().to_vec();
        text.push(0);
        let mut arguments = CK_C_INITIALIZE_ARGS { flags: CKF_OS_LOCKING_OK, ..Default::default() };
        arguments.pReserved = text.as_mut_ptr().cast();
        shown!(self, C_Initialize, addr_of_mut!(arguments).cast());
        self.call_library_functions();
        let (mut label, (pin, length)) = ([b' '; 32], pointer_and_length(SO_PIN));
        shown!(self, C_InitToken, 0, pin, length, label.as_mut_ptr());
        shown!(self, C_GetTokenInfo, 0, &mut CK_TOKEN_INFO::default());
        let mut session = 0;
        shown!(self, C_OpenSession, 0, RW, null_mut(), None, &mut session);
        self.session.set(session);
        shown!(self, C_Login, session, CKU_SO, pin, length);
        let (pin, length) = pointer_and_length(b"first-pin");
        shown!(self, C_InitPIN, session, pin, length);
        shown!(self, C_Logout, session);
        self.module.login(session, CKU_USER, b"first-pin").expect("user");
        let (new, new_length) = pointer_and_length(PIN);
        shown!(self, C_SetPIN, session, pin, length, new, new_length);
        assert_eq!(call!(self.module, C_Logout, session), CKR_OK);
        let (name, name_length) = pointer_and_length(b"user");
        shown!(self, C_LoginUser, session, CKU_USER, new, new_length, name, name_length);
        self.call_session_functions(session);
    }

    fn call_library_functions(&self) {
        shown!(self, C_GetInfo, &mut CK_INFO::default());
        shown!(self, C_GetFunctionList, &mut null_mut());
        let (mut interfaces, mut count) = ([CK_INTERFACE::default(); 3], 3);
        shown!(self, C_GetInterfaceList, interfaces.as_mut_ptr(), &mut count);
        shown!(self, C_GetInterface, null_mut(), null_mut(), &mut null_mut(), 0);
        let (mut slot, mut count) = (9, 1);
        shown!(self, C_GetSlotList, CK_TRUE, &mut slot, &mut count);
        assert_eq!((slot, count), (0, 1));
        shown!(self, C_GetSlotInfo, 0, &mut CK_SLOT_INFO::default());
        shown!(self, C_WaitForSlotEvent, CKF_DONT_BLOCK, &mut slot, null_mut());
        let (mut kinds, mut count) = ([0; 1000], 1000);
        shown!(self, C_GetMechanismList, 0, kinds.as_mut_ptr(), &mut count);
        shown!(self, C_GetMechanismInfo, 0, kinds[0], &mut CK_MECHANISM_INFO::default());
    }

    fn call_session_functions(&self, session: CK_SESSION_HANDLE) {
        shown!(self, C_GetSessionInfo, session, &mut CK_SESSION_INFO::default());
        let mut flags = 7;
        shown!(self, C_GetSessionValidationFlags, session, CKS_LAST_VALIDATION_OK, &mut flags);
        assert_eq!(flags, 0, "no validation flag should be set");
        shown!(self, C_GetFunctionStatus, session);
        shown!(self, C_CancelFunction, session);
        let mut random = [0; 32];
        shown!(self, C_SeedRandom, session, random.as_mut_ptr(), 32);
        shown!(self, C_GenerateRandom, session, random.as_mut_ptr(), 32);
        assert_ne!(random, [0; 32]);
        let function = c"C_Sign".as_ptr().cast_mut().cast();
        shown!(self, C_AsyncComplete, session, function, &mut CK_ASYNC_DATA::default());
        shown!(self, C_AsyncGetID, session, function, &mut 0);
        shown!(self, C_AsyncJoin, session, function, 1, random.as_mut_ptr(), 32);
    }

    pub fn close_and_finalize(&self) {
        let session = self.session.get();
        shown!(self, C_SessionCancel, session, CKF_SIGN | CKF_FIND_OBJECTS);
        shown!(self, C_CloseSession, session);
        shown!(self, C_CloseAllSessions, 0);
        shown!(self, C_Finalize, null_mut());
    }
}
