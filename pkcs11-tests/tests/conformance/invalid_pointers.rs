//! Calls every PKCS#11 function with NULL, garbage and misaligned pointers, in every state. Nothing may crash or return
//! CKR_GENERAL_ERROR (a caught panic), and the session must stay usable.

use cryptoki_sys::*;
use pkcs11_tests::keys::{KeyPairHandles, number, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::{Module, PIN, RW, call, cheap_config};
use std::os::raw::c_void;
use std::ptr::null_mut;

/// Generates the arguments for a sweep over all functions. The first integer argument is always the session handle.
struct ArgumentGenerator {
    session: CK_ULONG,
    first: bool,
    number: CK_ULONG,
    /// The byte that fills the memory behind pointers. `None` passes NULL.
    byte: Option<u8>,
    /// The misalignment of pointers, in bytes.
    offset: usize,
    regions: Vec<Vec<u64>>,
}

impl ArgumentGenerator {
    fn new(number: CK_ULONG, byte: Option<u8>, offset: usize) -> ArgumentGenerator {
        ArgumentGenerator { session: 0, first: true, number, byte, offset, regions: Vec::new() }
    }

    fn start(&mut self, session: CK_ULONG) {
        (self.session, self.first) = (session, true);
        self.regions.clear();
    }

    fn number(&mut self) -> CK_ULONG {
        if std::mem::replace(&mut self.first, false) { self.session } else { self.number }
    }

    fn pointer(&mut self) -> *mut c_void {
        let Some(byte) = self.byte else { return null_mut() };
        self.regions.push(vec![u64::from_ne_bytes([byte; 8]); 1024]);
        let region = self.regions.last_mut().expect("just pushed");
        region.as_mut_ptr().cast::<u8>().wrapping_add(self.offset).cast()
    }
}

trait Argument {
    fn generate(filler: &mut ArgumentGenerator) -> Self;
}

impl Argument for CK_ULONG {
    fn generate(filler: &mut ArgumentGenerator) -> Self {
        filler.number()
    }
}

impl Argument for CK_BYTE {
    fn generate(_: &mut ArgumentGenerator) -> Self {
        CK_TRUE
    }
}

impl<T> Argument for *mut T {
    fn generate(filler: &mut ArgumentGenerator) -> Self {
        filler.pointer().cast()
    }
}

impl Argument for CK_NOTIFY {
    fn generate(_: &mut ArgumentGenerator) -> Self {
        None
    }
}

trait Function {
    fn run(self, filler: &mut ArgumentGenerator) -> CK_RV;
}

macro_rules! arity {
    ($($type:ident)*) => {
        impl<$($type: Argument),*> Function for unsafe extern "C" fn($($type),*) -> CK_RV {
            fn run(self, filler: &mut ArgumentGenerator) -> CK_RV {
                // SAFETY: pointers are NULL or point to 8 KiB that only this call uses. The lengths are either within
                // that, or so large that a module must reject them.
                unsafe { self($($type::generate(filler)),*) }
            }
        }
    };
}

arity!(A);
arity!(A B);
arity!(A B C);
arity!(A B C D);
arity!(A B C D E);
arity!(A B C D E F);
arity!(A B C D E F G);
arity!(A B C D E F G H);
arity!(A B C D E F G H I);
arity!(A B C D E F G H I J);

type FunctionEntry = (&'static str, fn(&Module, &mut ArgumentGenerator) -> CK_RV);

macro_rules! entries {
    ($($name:ident)*) => { [$((stringify!($name), |module, filler| {
        // SAFETY: `list` points to the loaded module's function table.
        let function = unsafe { (*module.list).$name }.expect(stringify!($name));
        function.run(filler)
    })),*] };
}

const ALL_FUNCTIONS: [FunctionEntry; 104] = entries! {
    C_Initialize C_Finalize C_GetInfo C_GetFunctionList C_GetSlotList C_GetSlotInfo C_GetTokenInfo
    C_GetMechanismList C_GetMechanismInfo C_InitToken C_InitPIN C_SetPIN C_OpenSession C_CloseSession
    C_CloseAllSessions C_GetSessionInfo C_GetOperationState C_SetOperationState C_Login C_Logout
    C_CreateObject C_CopyObject C_DestroyObject C_GetObjectSize C_GetAttributeValue C_SetAttributeValue
    C_FindObjectsInit C_FindObjects C_FindObjectsFinal C_EncryptInit C_Encrypt C_EncryptUpdate
    C_EncryptFinal C_DecryptInit C_Decrypt C_DecryptUpdate C_DecryptFinal C_DigestInit C_Digest
    C_DigestUpdate C_DigestKey C_DigestFinal C_SignInit C_Sign C_SignUpdate C_SignFinal C_SignRecoverInit
    C_SignRecover C_VerifyInit C_Verify C_VerifyUpdate C_VerifyFinal C_VerifyRecoverInit C_VerifyRecover
    C_DigestEncryptUpdate C_DecryptDigestUpdate C_SignEncryptUpdate C_DecryptVerifyUpdate C_GenerateKey
    C_GenerateKeyPair C_WrapKey C_UnwrapKey C_DeriveKey C_SeedRandom C_GenerateRandom C_GetFunctionStatus
    C_CancelFunction C_WaitForSlotEvent C_GetInterfaceList C_GetInterface C_LoginUser C_SessionCancel
    C_MessageEncryptInit C_EncryptMessage C_EncryptMessageBegin C_EncryptMessageNext C_MessageEncryptFinal
    C_MessageDecryptInit C_DecryptMessage C_DecryptMessageBegin C_DecryptMessageNext C_MessageDecryptFinal
    C_MessageSignInit C_SignMessage C_SignMessageBegin C_SignMessageNext C_MessageSignFinal
    C_MessageVerifyInit C_VerifyMessage C_VerifyMessageBegin C_VerifyMessageNext C_MessageVerifyFinal
    C_EncapsulateKey C_DecapsulateKey C_VerifySignatureInit C_VerifySignature C_VerifySignatureUpdate
    C_VerifySignatureFinal C_GetSessionValidationFlags C_AsyncComplete C_AsyncGetID C_AsyncJoin
    C_WrapKeyAuthenticated C_UnwrapKeyAuthenticated
};

/// The functions that need no initialised library.
const CALLABLE_BEFORE_INITIALIZE: [&str; 4] =
    ["C_Initialize", "C_GetFunctionList", "C_GetInterfaceList", "C_GetInterface"];

fn assert_all_report_not_initialized(module: &Module) {
    for (name, run) in ALL_FUNCTIONS.iter().filter(|(name, _)| !CALLABLE_BEFORE_INITIALIZE.contains(name)) {
        let mut filler = ArgumentGenerator::new(0, None, 0);
        filler.start(1);
        assert_eq!(run(module, &mut filler), CKR_CRYPTOKI_NOT_INITIALIZED, "{name}");
    }
}

/// A logged-in session that has every kind of cryptographic operation and an object search active at once.
struct BusySession<'a> {
    module: &'a Module,
    /// A second session that stays open. It owns the session keys, and keeps the user logged in when the session under
    /// test is closed.
    keeper: CK_SESSION_HANDLE,
    key: CK_OBJECT_HANDLE,
    rsa: KeyPairHandles,
    session: CK_SESSION_HANDLE,
}

impl<'a> BusySession<'a> {
    fn new(module: &'a Module) -> BusySession<'a> {
        let (keeper, session) = (module.session(RW).expect("session"), module.session(RW).expect("session"));
        let rsa = KeyPairHandles { public: 0, private: 0 };
        let mut busy = BusySession { module, keeper, key: 0, rsa, session };
        busy.restart_operations("nothing");
        busy
    }

    /// Restarts all operations after a call to the function named `after`. Panics if the session no longer exists,
    /// unless that function was C_CloseSession.
    fn restart_operations(&mut self, after: &str) {
        let module = self.module;
        if call!(module, C_GetSessionInfo, self.session, &mut CK_SESSION_INFO::default()) != CKR_OK {
            assert_eq!(after, "C_CloseSession", "the session is gone");
            self.session = module.session(RW).expect("session");
        }
        match module.login(self.keeper, CKU_USER, PIN) {
            Err(code) => assert_eq!(code, CKR_USER_ALREADY_LOGGED_IN, "after {after}"),
            Ok(()) => {
                assert!(matches!(after, "nothing" | "C_Logout"), "{after} ended the login");
                let usage = [CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN, CKA_VERIFY].map(yes);
                let template = [&usage[..], &[number(CKA_VALUE_LEN, 32)]].concat();
                self.key = module.generate(self.keeper, CKM_AES_KEY_GEN, &template).expect("key");
                self.rsa = module.generate_rsa_pair(self.keeper);
            }
        }
        let recover = CKF_SIGN_RECOVER | CKF_VERIFY_RECOVER;
        let messages = CKF_MESSAGE_ENCRYPT | CKF_MESSAGE_DECRYPT | CKF_MESSAGE_SIGN | CKF_MESSAGE_VERIFY;
        let everything = messages
            | CKF_ENCRYPT
            | CKF_DECRYPT
            | CKF_DIGEST
            | CKF_SIGN
            | CKF_VERIFY
            | recover
            | CKF_FIND_OBJECTS;
        assert_eq!(call!(module, C_SessionCancel, self.session, everything), CKR_OK, "after {after}");
        self.start_all_operations(after);
    }

    fn start_all_operations(&self, after: &str) {
        let (module, session, key) = (self.module, self.session, self.key);
        let mut signature = [7; 16];
        let codes = [
            call!(module, C_EncryptInit, session, &mut mechanism(CKM_AES_CTR), key),
            call!(module, C_DecryptInit, session, &mut mechanism(CKM_AES_GCM), key),
            call!(module, C_DigestInit, session, &mut mechanism(CKM_SHA256)),
            call!(module, C_SignInit, session, &mut mechanism(CKM_AES_CMAC), key),
            call!(module, C_VerifyInit, session, &mut mechanism(CKM_AES_CMAC), key),
            call!(
                module,
                C_VerifySignatureInit,
                session,
                &mut mechanism(CKM_AES_CMAC),
                key,
                signature.as_mut_ptr(),
                16
            ),
            call!(module, C_SignRecoverInit, session, &mut mechanism(CKM_RSA_PKCS), self.rsa.private),
            call!(module, C_VerifyRecoverInit, session, &mut mechanism(CKM_RSA_PKCS), self.rsa.public),
            call!(module, C_MessageEncryptInit, session, &mut mechanism(CKM_AES_CCM), key),
            call!(module, C_MessageDecryptInit, session, &mut mechanism(CKM_AES_GCM), key),
            call!(module, C_MessageSignInit, session, &mut mechanism(CKM_AES_CMAC), key),
            call!(module, C_MessageVerifyInit, session, &mut mechanism(CKM_AES_CMAC), key),
            call!(module, C_FindObjectsInit, session, null_mut(), 0),
        ];
        assert_eq!(codes, [CKR_OK; 13], "after {after}");
    }
}

/// Calls every PKCS#11 function once with generated arguments, and returns each function's return code.
fn call_all_functions(
    busy: &mut BusySession<'_>,
    filler: &mut ArgumentGenerator,
    session: Option<CK_ULONG>,
) -> Vec<(&'static str, CK_RV)> {
    let mut codes = Vec::new();
    for (name, run) in &ALL_FUNCTIONS {
        // Skip two cases. C_Finalize(NULL) would succeed and end the test. C_Initialize with garbage would dereference
        // `pReserved`, which no module can validate.
        let skip = match *name {
            "C_Finalize" => filler.byte.is_none(),
            "C_Initialize" => filler.byte.is_some_and(|byte| byte != 0),
            _ => false,
        };
        if skip {
            continue;
        }
        filler.start(session.unwrap_or(busy.session));
        let code = run(busy.module, filler);
        assert_ne!(code, CKR_GENERAL_ERROR, "{name} panicked with {:?} {}", filler.byte, filler.number);
        assert_ne!(code, CKR_CRYPTOKI_NOT_INITIALIZED, "{name}");
        busy.restart_operations(name);
        codes.push((*name, code));
    }
    codes
}

/// Checks that exactly the functions in `fine` return CKR_OK, and that all others return one of the expected errors.
fn assert_only_succeed(codes: &[(&str, CK_RV)], fine: &[&str], refusals: &[CK_RV]) {
    for (name, code) in codes {
        let expected = if fine.contains(name) { *code == CKR_OK } else { refusals.contains(code) };
        assert!(expected, "{name}: {code:#x}");
    }
}

#[test]
fn every_function_survives_null_and_garbage_arguments() {
    let module = Module::load();
    assert_all_report_not_initialized(&module);
    let (_directory, config) = cheap_config();
    module.initialize(&config).expect("C_Initialize");
    module.create_token();
    let mut busy = BusySession::new(&module);
    // Pass NULL for every pointer. For the Init functions, a NULL mechanism is valid and cancels the active operation.
    let refusals = [
        CKR_ARGUMENTS_BAD,
        CKR_CRYPTOKI_ALREADY_INITIALIZED,
        CKR_FUNCTION_FAILED,
        CKR_FUNCTION_NOT_PARALLEL,
        CKR_KEY_HANDLE_INVALID,
        CKR_MECHANISM_PARAM_INVALID,
        CKR_OBJECT_HANDLE_INVALID,
        CKR_SESSION_HANDLE_INVALID,
        // C_VerifySignatureFinal takes no pointer, so it runs and rejects the signature.
        CKR_SIGNATURE_INVALID,
        CKR_SLOT_ID_INVALID,
    ];
    let fine = [
        "C_CloseSession",
        "C_Logout",
        "C_SessionCancel",
        "C_FindObjectsFinal",
        "C_EncryptInit",
        "C_DecryptInit",
        "C_DigestInit",
        "C_SignInit",
        "C_VerifyInit",
        "C_SignRecoverInit",
        "C_VerifyRecoverInit",
        "C_MessageEncryptInit",
        "C_MessageEncryptFinal",
        "C_MessageDecryptInit",
        "C_MessageDecryptFinal",
        "C_MessageSignInit",
        "C_MessageSignFinal",
        // The active signature mechanism takes no parameter, so these functions ignore the parameter length.
        "C_SignMessageBegin",
        "C_VerifyMessageBegin",
        "C_MessageVerifyInit",
        "C_MessageVerifyFinal",
        "C_VerifySignatureInit",
    ];
    assert_only_succeed(
        &call_all_functions(&mut busy, &mut ArgumentGenerator::new(7777, None, 0), None),
        &fine,
        &refusals,
    );
    assert_only_succeed(
        &call_all_functions(&mut busy, &mut ArgumentGenerator::new(7777, None, 0), Some(0xdead)),
        &[],
        &refusals,
    );
    // Garbage input: memory filled with zeros or ones, valid and absurd lengths, misaligned pointers.
    let zeros = call_all_functions(&mut busy, &mut ArgumentGenerator::new(3, Some(0), 0), None);
    assert_eq!(
        zeros,
        call_all_functions(&mut busy, &mut ArgumentGenerator::new(3, Some(0), 1), None),
        "alignment changes nothing"
    );
    for (number, byte, offset) in [(3, 0xff, 0), (3, 1, 5), (1, 1, 1), (300, 0x30, 2), (CK_ULONG::MAX, 0, 0)]
    {
        call_all_functions(&mut busy, &mut ArgumentGenerator::new(number, Some(byte), offset), None);
    }
    let absurd =
        call_all_functions(&mut busy, &mut ArgumentGenerator::new(CK_ULONG::MAX, Some(0xff), 3), None);
    assert!(absurd.iter().filter(|(_, code)| *code == CKR_ARGUMENTS_BAD).count() > 20);
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    assert_all_report_not_initialized(&module);
}
