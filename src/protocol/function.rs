//! Lists every request of the remote PKCS#11 protocol, with a table of how the client routes and retries each
//! (docs/specification/protocol.md).

use cryptoki_sys::*;

/// A set of a session's operations: the flags of C_SessionCancel, and [`VERIFY_SIGNATURE`].
pub type OperationSet = CK_FLAGS;

/// The flag for the operation started by C_VerifySignatureInit. It has a separate bit because it can be active at the
/// same time as a C_VerifyInit operation. CKF_VERIFY cancels both.
pub const VERIFY_SIGNATURE: OperationSet = 1 << 31;

/// The flags of the message-based operations (PKCS#11 3.0), each of which processes many messages. In these operations,
/// an error ends only the current message.
pub const MESSAGE_BASED_OPERATION_FLAGS: OperationSet =
    CKF_MESSAGE_ENCRYPT | CKF_MESSAGE_DECRYPT | CKF_MESSAGE_SIGN | CKF_MESSAGE_VERIFY;

/// What a function does to an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationStep {
    Init,
    /// Adds input and returns no output, as C_SignUpdate does. The client can therefore delay the request, and send it
    /// with a later call.
    Absorb,
    /// Changes the operation's state in a way that later calls depend on, as C_EncryptUpdate does. The request must be
    /// sent immediately.
    Update,
    /// Processes one complete message of a message-based operation, and leaves the operation's state unchanged.
    Message,
    /// Returns output and ends the operation, unless the call only queries the output length.
    Output,
    /// Ends the operation, and has no output.
    Final,
}

/// The class of a function, which determines how its calls are routed and recovered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// Executed in the calling process, never by a service.
    Process,
    /// Functions that change no object and need no login.
    Public,
    /// Functions that read or use objects without changing them.
    Read,
    /// Creates objects. The request carries an idempotency key.
    Create,
    /// Changes or destroys an object, or changes a PIN.
    Change,
    /// Logs in or out.
    Login,
    /// Saves, restores or cancels all operations of the session.
    OperationState,
    Operation(OperationSet, OperationStep),
}

/// What the client does if a service may have executed a request, and the response was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// Always resends the request. The client first rebuilds the active operations in a new session, so no input is
    /// processed twice.
    Always,
    /// Resends the request with the same idempotency key.
    WithSameKey,
    /// Resends the request, and treats CKR_OBJECT_HANDLE_INVALID as success, because the first request may have
    /// destroyed the object.
    UnlessGone,
    /// Resends the request once, to another host if there is one. A wrong PIN may then count as two failed login
    /// attempts.
    OnceElsewhere,
    /// Does not resend the request, and returns CKR_DEVICE_ERROR.
    Never,
}

macro_rules! wire_name {
    ($function:ident) => {
        stringify!($function)
    };
    ($function:ident $name:literal) => {
        $name
    };
}

macro_rules! functions {
    ($($class:expr, $retry:ident: $($function:ident $(= $name:literal)?)*;)*) => {
        /// A PKCS#11 3.2 function under its C name, or a request that is specific to Strongroom's protocol.
        #[allow(non_camel_case_types)]
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Function { $($($function,)*)* }

        impl Function {
            #[cfg(test)]
            const ALL: &[Function] = &[$($(Function::$function,)*)*];

            /// The name on the wire.
            pub const fn name(self) -> &'static str {
                match self { $($(Function::$function => wire_name!($function $($name)?),)*)* }
            }

            /// Looks up a function by its wire name.
            pub fn from_name(name: &str) -> Option<Function> {
                match name {
                    $($(wire_name!($function $($name)?) => Some(Function::$function),)*)*
                    _ => None,
                }
            }

            #[inline(always)]
            pub const fn class(self) -> Class {
                use {Class::*, OperationStep::*};
                const ROWS: &[(Function, Class)] = &[$($((Function::$function, $class),)*)*];
                ROWS[self as usize].1
            }

            pub const fn retry(self) -> Retry {
                match self { $($(Function::$function)|* => Retry::$retry,)* }
            }
        }
    };
}

functions! {
    Process, Always: C_Initialize C_Finalize C_GetFunctionList C_GetInterfaceList C_GetInterface;
    Public, Always: C_GetInfo C_GetSlotList C_GetSlotInfo C_WaitForSlotEvent C_GetTokenInfo C_GetMechanismList
        C_GetMechanismInfo C_OpenSession C_CloseSession C_CloseAllSessions C_GetSessionInfo C_FindObjectsInit
        C_FindObjects C_FindObjectsFinal C_SeedRandom C_GenerateRandom C_GetFunctionStatus C_CancelFunction
        C_GetSessionValidationFlags C_AsyncComplete C_AsyncGetID C_AsyncJoin CatchUp = "catch up";
    Read, Always: C_GetObjectSize C_GetAttributeValue C_WrapKey C_WrapKeyAuthenticated;
    Create, WithSameKey: C_CreateObject C_CopyObject C_GenerateKey C_GenerateKeyPair C_UnwrapKey
        C_UnwrapKeyAuthenticated C_DeriveKey C_DecapsulateKey;
    // A retry would return a ciphertext that does not match the key created by the first request.
    Create, Never: C_EncapsulateKey;
    Change, Always: C_SetAttributeValue RestoreObject = "restore object";
    Change, UnlessGone: C_DestroyObject;
    // A retry would count a wrong PIN twice, or fail because the PIN has already changed.
    Change, Never: C_InitToken C_InitPIN C_SetPIN;
    Login, OnceElsewhere: C_Login C_LoginUser;
    Login, Always: C_Logout KeepLogin = "keep login" RestoreLogin = "log in again";
    OperationState, Always: C_GetOperationState C_SetOperationState C_SessionCancel;

    Operation(CKF_ENCRYPT, Init), Always: C_EncryptInit;
    Operation(CKF_ENCRYPT, Update), Always: C_EncryptUpdate;
    Operation(CKF_ENCRYPT, Output), Always: C_Encrypt C_EncryptFinal;
    Operation(CKF_DECRYPT, Init), Always: C_DecryptInit;
    Operation(CKF_DECRYPT, Update), Always: C_DecryptUpdate;
    Operation(CKF_DECRYPT, Output), Always: C_Decrypt C_DecryptFinal;
    Operation(CKF_DIGEST, Init), Always: C_DigestInit;
    Operation(CKF_DIGEST, Absorb), Always: C_DigestUpdate;
    Operation(CKF_DIGEST, Update), Always: C_DigestKey;
    Operation(CKF_DIGEST, Output), Always: C_Digest C_DigestFinal;
    Operation(CKF_SIGN, Init), Always: C_SignInit;
    Operation(CKF_SIGN, Absorb), Always: C_SignUpdate;
    Operation(CKF_SIGN, Output), Always: C_Sign C_SignFinal;
    Operation(CKF_SIGN_RECOVER, Init), Always: C_SignRecoverInit;
    Operation(CKF_SIGN_RECOVER, Output), Always: C_SignRecover;
    Operation(CKF_VERIFY, Init), Always: C_VerifyInit;
    Operation(CKF_VERIFY, Absorb), Always: C_VerifyUpdate;
    Operation(CKF_VERIFY, Final), Always: C_Verify C_VerifyFinal;
    Operation(CKF_VERIFY_RECOVER, Init), Always: C_VerifyRecoverInit;
    Operation(CKF_VERIFY_RECOVER, Output), Always: C_VerifyRecover;
    Operation(VERIFY_SIGNATURE, Init), Always: C_VerifySignatureInit;
    Operation(VERIFY_SIGNATURE, Update), Always: C_VerifySignatureUpdate;
    Operation(VERIFY_SIGNATURE, Final), Always: C_VerifySignature C_VerifySignatureFinal;

    Operation(CKF_DIGEST | CKF_ENCRYPT, Update), Always: C_DigestEncryptUpdate;
    Operation(CKF_DECRYPT | CKF_DIGEST, Update), Always: C_DecryptDigestUpdate;
    Operation(CKF_SIGN | CKF_ENCRYPT, Update), Always: C_SignEncryptUpdate;
    Operation(CKF_DECRYPT | CKF_VERIFY, Update), Always: C_DecryptVerifyUpdate;

    Operation(CKF_MESSAGE_ENCRYPT, Init), Always: C_MessageEncryptInit;
    Operation(CKF_MESSAGE_ENCRYPT, Message), Always: C_EncryptMessage;
    Operation(CKF_MESSAGE_ENCRYPT, Update), Always: C_EncryptMessageBegin C_EncryptMessageNext;
    Operation(CKF_MESSAGE_ENCRYPT, Final), Always: C_MessageEncryptFinal;
    Operation(CKF_MESSAGE_DECRYPT, Init), Always: C_MessageDecryptInit;
    Operation(CKF_MESSAGE_DECRYPT, Message), Always: C_DecryptMessage;
    Operation(CKF_MESSAGE_DECRYPT, Update), Always: C_DecryptMessageBegin C_DecryptMessageNext;
    Operation(CKF_MESSAGE_DECRYPT, Final), Always: C_MessageDecryptFinal;
    Operation(CKF_MESSAGE_SIGN, Init), Always: C_MessageSignInit;
    Operation(CKF_MESSAGE_SIGN, Message), Always: C_SignMessage;
    Operation(CKF_MESSAGE_SIGN, Update), Always: C_SignMessageBegin C_SignMessageNext;
    Operation(CKF_MESSAGE_SIGN, Final), Always: C_MessageSignFinal;
    Operation(CKF_MESSAGE_VERIFY, Init), Always: C_MessageVerifyInit;
    Operation(CKF_MESSAGE_VERIFY, Message), Always: C_VerifyMessage;
    Operation(CKF_MESSAGE_VERIFY, Update), Always: C_VerifyMessageBegin C_VerifyMessageNext;
    Operation(CKF_MESSAGE_VERIFY, Final), Always: C_MessageVerifyFinal;
}

impl Function {
    /// Splits a dual-function call such as C_SignEncryptUpdate into its two functions: first the encrypt or decrypt
    /// update, then the digest, sign or verify update. Returns `None` for other functions.
    pub const fn dual_function_parts(self) -> Option<[Function; 2]> {
        use Function::*;
        match self {
            C_DigestEncryptUpdate => Some([C_EncryptUpdate, C_DigestUpdate]),
            C_DecryptDigestUpdate => Some([C_DecryptUpdate, C_DigestUpdate]),
            C_SignEncryptUpdate => Some([C_EncryptUpdate, C_SignUpdate]),
            C_DecryptVerifyUpdate => Some([C_DecryptUpdate, C_VerifyUpdate]),
            _ => None,
        }
    }

    /// Returns whether the function takes a part of a multi-part message.
    pub const fn continues_message(self) -> bool {
        use Function::*;
        matches!(self, C_EncryptMessageNext | C_DecryptMessageNext | C_SignMessageNext | C_VerifyMessageNext)
    }

    /// Returns whether a call may change what a key is allowed to do. Creating an object counts, because importing a
    /// certificate can complete a key rotation.
    pub const fn may_invalidate_keys(self) -> bool {
        matches!(self.class(), Class::Create | Class::Change | Class::Login)
    }

    /// Returns whether the client must fail this call if the program's login has ended unexpectedly. Without the login,
    /// the host would give a misleading result, for example that a private key does not exist.
    pub const fn needs_login(self) -> bool {
        match self.class() {
            Class::Read | Class::Create | Class::Change => true,
            Class::Operation(operations, OperationStep::Init) => operations != CKF_DIGEST,
            _ => matches!(self, Function::C_SetOperationState),
        }
    }

    /// Returns whether a call may start, change or end a cryptographic operation in its session. `words` are the call's
    /// C arguments as integers.
    pub fn affects_operations(self, words: &[u64]) -> bool {
        matches!(self.class(), Class::Operation(..) | Class::OperationState) || self.is_context_login(words)
    }

    /// Returns whether a call is a context-specific login, as keys with CKA_ALWAYS_AUTHENTICATE require. `words` are
    /// the call's C arguments as integers.
    pub fn is_context_login(self, words: &[u64]) -> bool {
        matches!(self, Function::C_Login | Function::C_LoginUser)
            && words.get(1) == Some(&CKU_CONTEXT_SPECIFIC)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_functions_are_found_by_wire_name() {
        assert_eq!(Function::ALL.iter().filter(|function| function.name().starts_with("C_")).count(), 104);
        assert!(Function::ALL.iter().all(|function| Function::from_name(function.name()) == Some(*function)));
        assert_eq!(Function::from_name("log in again"), Some(Function::RestoreLogin));
        assert_eq!(Function::from_name("RestoreLogin"), None);
    }

    #[test]
    fn retry_table_matches_the_manual() {
        let page = include_str!("../../docs/specification/protocol.md");
        for retry in [Retry::WithSameKey, Retry::UnlessGone, Retry::OnceElsewhere, Retry::Never] {
            let start = format!("| `{retry:?}` |");
            let row = page.lines().find_map(|line| line.strip_prefix(&start)).expect("a row");
            let cell = row.split('|').next().expect("a cell");
            let documented: Vec<_> = cell.split(',').map(str::trim).collect();
            let functions = Function::ALL.iter().filter(|function| function.retry() == retry);
            assert_eq!(documented, functions.map(|function| function.name()).collect::<Vec<_>>());
        }
    }
}
