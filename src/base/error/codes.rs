//! The PKCS#11 return values that this library uses, with what each means here and what to do about it, which `strongroom
//! explain` shows. To add one, add a row to the table.

use super::Error;
use cryptoki_sys::*;

macro_rules! codes {
    ($($name:ident = $rv:ident: $meaning:literal, $remedy:literal;)*) => {
        /// Why a call failed, as its PKCS#11 return value (PKCS#11 3.2 §5.1).
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Code {
            $(#[doc = concat!("`", stringify!($rv), "`")] $name,)*
        }

        #[allow(non_upper_case_globals, reason = "each is used like the variant of `Code` that it is named after")]
        impl Error {
            $(#[doc = concat!("`", stringify!($rv), "`, without a reason.")]
            pub const $name: Error = Error::new(Code::$name);)*
        }

        impl Code {
            /// Every code, in the order of the table.
            pub const ALL: &[Code] = &[$(Code::$name,)*];

            /// The CK_RV that is returned to C callers.
            pub const fn rv(self) -> CK_RV {
                match self {
                    $(Code::$name => $rv,)*
                }
            }

            /// Converts a PKCS#11 return value. One that this library never returns becomes `GeneralError`.
            pub const fn of(rv: CK_RV) -> Code {
                match rv {
                    $($rv => Code::$name,)*
                    _ => Code::GeneralError,
                }
            }

            /// The standard's name of a return value; `None` if this library never returns it.
            pub const fn name_of(rv: CK_RV) -> Option<&'static str> {
                match rv {
                    CKR_OK => Some("CKR_OK"),
                    $($rv => Some(stringify!($rv)),)*
                    _ => None,
                }
            }

            /// A sentence that explains what the code means.
            pub const fn meaning(self) -> &'static str {
                match self {
                    $(Code::$name => $meaning,)*
                }
            }

            /// A sentence that says what to do about the error.
            pub const fn remedy(self) -> &'static str {
                match self {
                    $(Code::$name => $remedy,)*
                }
            }

            /// The `log` target of the reasons with this code, by which a logger knows the code.
            pub(super) const fn log_target(self) -> &'static str {
                match self {
                    $(Code::$name => concat!("strongroom::", stringify!($rv)),)*
                }
            }

            /// The code's name in the standard, such as `CKR_PIN_INCORRECT`.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Code::$name => stringify!($rv),)*
                }
            }
        }
    };
}

codes! {
    ActionProhibited = CKR_ACTION_PROHIBITED:
        "The action is not permitted for this object or user: CKA_DESTROYABLE, CKA_COPYABLE or CKA_MODIFIABLE is \
         false, a rule of the token forbids it, or a service does not let this program log in as the user or call \
         C_InitToken.",
        "The log or a trace has the reason. These attributes can only become stricter: create a new object with \
         the attributes you need. A service's token is initialised with `strongroom init` (on a host).";
    AeadDecryptFailed = CKR_AEAD_DECRYPT_FAILED:
        "The message failed authentication: the key, nonce, tag or additional data is wrong, or the message was \
         altered.",
        "Check the key and the parameters. If they are correct, treat the message as forged.";
    ArgumentsBad = CKR_ARGUMENTS_BAD:
        "An argument is invalid: a NULL pointer, a wrong length, an unknown name, or a configuration that cannot \
         be read.",
        "The log says which one (`log` in the configuration); STRONGROOM_TRACE=file shows what the program passed.";
    AttributeReadOnly = CKR_ATTRIBUTE_READ_ONLY:
        "The attribute cannot be set: the token computes it, or it never changes after the object is created.",
        "Leave it out of the template; to get a different value, copy the object or create a new one.";
    AttributeSensitive = CKR_ATTRIBUTE_SENSITIVE:
        "The attribute holds key material of a sensitive or unextractable key, which is never shown.",
        "Use the key inside the token, or wrap it if CKA_EXTRACTABLE is true.";
    AttributeTypeInvalid = CKR_ATTRIBUTE_TYPE_INVALID:
        "The object's class or key type has no such attribute.",
        "Check CKA_CLASS and CKA_KEY_TYPE; a program that queries all attributes can ignore this error.";
    AttributeValueInvalid = CKR_ATTRIBUTE_VALUE_INVALID:
        "An attribute has a value that is not allowed or cannot be decoded.",
        "Check the attribute values in a trace for wrong lengths, invalid DER encodings and sizes out of range.";
    BufferTooSmall = CKR_BUFFER_TOO_SMALL:
        "The output buffer is too small; nothing was lost and the operation is still active.",
        "Call again with a buffer of the length that was returned.";
    CantLock = CKR_CANT_LOCK:
        "The program requested a locking model that this library does not support.",
        "Set CKF_OS_LOCKING_OK in C_Initialize.";
    CryptokiAlreadyInitialized = CKR_CRYPTOKI_ALREADY_INITIALIZED:
        "C_Initialize has already been called in this process.",
        "Harmless: several libraries in one process share the module. Treat it as success.";
    CryptokiNotInitialized = CKR_CRYPTOKI_NOT_INITIALIZED:
        "The library is not initialised: C_Initialize was not called, or C_Finalize has been called since, \
         perhaps by another thread or library in the process.",
        "Call C_Initialize first. After a fork, call it again in the child process.";
    CurveNotSupported = CKR_CURVE_NOT_SUPPORTED:
        "The elliptic curve is not supported, or belongs to a different mechanism.",
        "Set CKA_EC_PARAMS to a supported curve: P-224 to P-521, secp256k1, a brainpool curve (r1), Ed25519, \
         Ed448, X25519 or X448.";
    DataInvalid = CKR_DATA_INVALID:
        "The data is not valid for the mechanism.",
        "Raw RSA and pre-hashed input need a specific format; if you have a whole message, use a mechanism that \
         hashes it.";
    DataLenRange = CKR_DATA_LEN_RANGE:
        "The data is too long or too short for the mechanism and the key, or is not a whole number of blocks.",
        "Use a mechanism that hashes or pads, or a larger key.";
    DeviceError = CKR_DEVICE_ERROR:
        "The token's file is damaged, was altered, or cannot be read.",
        "Run `strongroom verify` with its host's configuration, which says what is damaged and how to recover.";
    DeviceMemory = CKR_DEVICE_MEMORY:
        "The disk, the memory or the cluster's etcd is full, or the object is too large for the cluster. Nothing \
         was changed.",
        "Free some space on the token's disk or make the object smaller, then try again. In a cluster, \
         `strongroom cluster status` shows whether etcd is full.";
    DeviceRemoved = CKR_DEVICE_REMOVED:
        "The token's file is gone, or the service that hosts the token has stopped.",
        "Put the file back, or start the service again. `strongroom doctor` shows which file or service is \
         configured.";
    DomainParamsInvalid = CKR_DOMAIN_PARAMS_INVALID:
        "The curve or domain parameters cannot be decoded or are not supported.",
        "CKA_EC_PARAMS takes a DER object identifier or a curve's name. Diffie-Hellman takes the primes of RFC \
         7919 and RFC 3526 with at least 2048 bits, and generator 2.";
    EncryptedDataInvalid = CKR_ENCRYPTED_DATA_INVALID:
        "The ciphertext cannot be decrypted: the key, IV or additional data is wrong, or the ciphertext was \
         altered.",
        "Check the key, mechanism and parameters. If they are correct, treat the data as forged.";
    EncryptedDataLenRange = CKR_ENCRYPTED_DATA_LEN_RANGE:
        "The ciphertext's length is impossible for this mechanism and key.",
        "Check that the ciphertext is complete and is raw bytes, not base64 or hex.";
    FunctionCanceled = CKR_FUNCTION_CANCELED:
        "The call was cancelled by another call.",
        "Start the operation again.";
    FunctionFailed = CKR_FUNCTION_FAILED:
        "The call failed: another process changed the same object first, or held the lock on the token's file for \
         too long.",
        "Try again; if the error persists, the log says why.";
    FunctionNotParallel = CKR_FUNCTION_NOT_PARALLEL:
        "Parallel functions are not part of PKCS#11 any more.",
        "Nothing to do: the standard requires C_GetFunctionStatus and C_CancelFunction to return this code.";
    FunctionNotSupported = CKR_FUNCTION_NOT_SUPPORTED:
        "The function is not built into this version.",
        "If a service is too old for the call, upgrade it. Otherwise, most programs can fall back to another function.";
    GeneralError = CKR_GENERAL_ERROR:
        "An internal error occurred in the library. The session stays usable.",
        "Check the log, and include the error line in a bug report.";
    HostMemory = CKR_HOST_MEMORY:
        "The process is out of memory, or the call exceeds a service's memory_mib or request_mib.",
        "Give the process more memory, raise that limit, or delete very large objects. If a login fails, lower the cost \
         of password hashing ([slot.kdf] memory_kib, 64 MiB by default) and set the password again.";
    KeyChanged = CKR_KEY_CHANGED:
        "The supplied key is not the one that the operation state was saved with.",
        "Pass C_SetOperationState the key that the state was saved with.";
    KeyFunctionNotPermitted = CKR_KEY_FUNCTION_NOT_PERMITTED:
        "The key may not be used for this operation: the usage attribute is false, its owner suspended it, today \
         is outside its validity period, a newer version has replaced it, its approvers have not opened it, or an \
         officer tried to use a private key.",
        "Log in as the crypto user (CU) who owns the key; check CKA_SIGN, CKA_DECRYPT, CKA_WRAP and the other \
         usage flags, and `strongroom key info`. For a key with approvers, see `strongroom key open --help`.";
    KeyHandleInvalid = CKR_KEY_HANDLE_INVALID:
        "There is no such key, or you cannot access it: handles are valid in one process only, and private keys \
         are visible only after their owner logs in. Or the key does not match a CKA_WRAP_TEMPLATE.",
        "Log in, search for the key again, and use the handle that this process gets.";
    KeyIndigestible = CKR_KEY_INDIGESTIBLE:
        "The key's value may not be digested.",
        "Only secret keys whose value may be read can be digested.";
    KeyNeeded = CKR_KEY_NEEDED:
        "A key is required to restore the saved operation state.",
        "Pass C_SetOperationState the key that the saved operation used.";
    KeyNotNeeded = CKR_KEY_NOT_NEEDED:
        "A key was supplied, but the saved operation state does not use one.",
        "Pass 0 for both key handles of C_SetOperationState.";
    KeyNotWrappable = CKR_KEY_NOT_WRAPPABLE:
        "The key may not be wrapped with this wrapping key: it is of the wrong class, CKA_WRAP_WITH_TRUSTED is \
         true and the wrapping key is not trusted, or a key protection rule forbids it.",
        "Wrap with a trusted key, or have an officer trust this one, whose holder can then read every extractable key; \
         the log names the rule and its switch.";
    KeySizeRange = CKR_KEY_SIZE_RANGE:
        "The key is too small or too large for the mechanism.",
        "`strongroom mechanism info NAME` shows the supported key sizes.";
    KeyTypeInconsistent = CKR_KEY_TYPE_INCONSISTENT:
        "The mechanism does not support this key type.",
        "`strongroom mechanism info NAME` shows the supported key types.";
    KeyUnextractable = CKR_KEY_UNEXTRACTABLE:
        "CKA_EXTRACTABLE is false: the key never leaves the token, and that cannot be changed.",
        "This key cannot be exported. If you need a key that can be wrapped, generate a new key with \
         CKA_EXTRACTABLE true.";
    MechanismInvalid = CKR_MECHANISM_INVALID:
        "The mechanism is unknown, does not support this operation, is not enabled in [slot.allow], or is not in \
         the key's CKA_ALLOWED_MECHANISMS.",
        "`strongroom mechanism list` shows each mechanism's operations and the switch that it requires.";
    MechanismParamInvalid = CKR_MECHANISM_PARAM_INVALID:
        "The mechanism's parameter is missing, has the wrong size, or has invalid values.",
        "A trace shows what was passed; check IVs, tag lengths and hash names first.";
    NeedToCreateThreads = CKR_NEED_TO_CREATE_THREADS:
        "The program does not allow the library to create the threads that it needs.",
        "This library does not need to create threads; report a bug if you see this code.";
    NoEvent = CKR_NO_EVENT:
        "No slot event happened.",
        "Nothing to do: slots are never added or removed while the library is loaded.";
    ObjectHandleInvalid = CKR_OBJECT_HANDLE_INVALID:
        "There is no such object, or you cannot access it: it was deleted, or it is private and its owner is not \
         logged in.",
        "Log in and search for the object again.";
    OperationActive = CKR_OPERATION_ACTIVE:
        "An operation of this kind is running in the session.",
        "Finish the operation, cancel it (with C_SessionCancel, or its Init function with a NULL mechanism), or \
         use another session.";
    OperationNotInitialized = CKR_OPERATION_NOT_INITIALIZED:
        "No operation is active: its Init function was not called, or an error ended it.",
        "Call the Init function again; do not continue an operation after an error.";
    ParameterSetNotSupported = CKR_PARAMETER_SET_NOT_SUPPORTED:
        "The parameter set does not belong to the algorithm.",
        "Set CKA_PARAMETER_SET to a CKP_ constant that matches the key type, for example CKP_ML_DSA_65.";
    Pending = CKR_PENDING:
        "The change is stored on this host, but the cluster's majority did not confirm it in time.",
        "Do not repeat the change: it is replicated when the cluster is reachable again. `strongroom cluster \
         status` counts the pending changes.";
    PinExpired = CKR_PIN_EXPIRED:
        "The PIN has expired.",
        "Set a new password with `strongroom user change-password`.";
    PinIncorrect = CKR_PIN_INCORRECT:
        "The name or the password is wrong. The attempt was counted, if the token's file can be written.",
        "A PIN is `name:password`, or the default user's plain password. `strongroom user list` shows the users \
         and whether they are locked.";
    PinInvalid = CKR_PIN_INVALID:
        "The PIN has bytes that are not allowed.",
        "Choose a PIN without control characters.";
    PinLenRange = CKR_PIN_LEN_RANGE:
        "The password is too short or too long.",
        "`strongroom status` shows the allowed lengths; min_pin_length in the configuration sets the \
         minimum.";
    PinLocked = CKR_PIN_LOCKED:
        "The user is locked, after too many wrong passwords or by an officer. The lock applies to every process \
         and persists across restarts.",
        "An officer can unlock the user with `strongroom user unlock NAME`, or by setting a new password: \
         `strongroom user set-password NAME`.";
    PublicKeyInvalid = CKR_PUBLIC_KEY_INVALID:
        "The public key is not a point on its curve, or is otherwise unusable.",
        "Do not use this public key; ask the sender to send it again.";
    RandomNoRng = CKR_RANDOM_NO_RNG:
        "There is no random generator.",
        "This library never returns this code; report it if you see it.";
    RandomSeedNotSupported = CKR_RANDOM_SEED_NOT_SUPPORTED:
        "The random number generator does not accept a seed.",
        "Harmless: the generator is seeded by the operating system.";
    SavedStateInvalid = CKR_SAVED_STATE_INVALID:
        "The saved operation state is invalid, or is from another version, token or login.",
        "Save it again with C_GetOperationState.";
    SessionAsyncNotSupported = CKR_SESSION_ASYNC_NOT_SUPPORTED:
        "Asynchronous sessions are not supported.",
        "Open the session without CKF_ASYNC_SESSION.";
    SessionClosed = CKR_SESSION_CLOSED:
        "The session was closed while the call ran.",
        "Open a new session.";
    SessionCount = CKR_SESSION_COUNT:
        "Too many sessions are open.",
        "Close the sessions that you no longer need.";
    SessionExists = CKR_SESSION_EXISTS:
        "Sessions are open, so the token cannot be initialised.",
        "Close all sessions of this slot in this program.";
    SessionHandleInvalid = CKR_SESSION_HANDLE_INVALID:
        "There is no such session: it was closed, belongs to another process, or was opened before C_Finalize.",
        "Open a new session with C_OpenSession.";
    SessionParallelNotSupported = CKR_SESSION_PARALLEL_NOT_SUPPORTED:
        "The CKF_SERIAL_SESSION flag was not set.",
        "Always set CKF_SERIAL_SESSION: the standard requires it for backward compatibility.";
    SessionReadOnly = CKR_SESSION_READ_ONLY:
        "The session is read-only.",
        "Open the session with CKF_RW_SESSION.";
    SessionReadOnlyExists = CKR_SESSION_READ_ONLY_EXISTS:
        "An officer cannot log in while read-only sessions are open.",
        "Close the read-only sessions, or open them read-write.";
    SessionReadWriteSoExists = CKR_SESSION_READ_WRITE_SO_EXISTS:
        "A read-only session cannot be opened while an officer is logged in.",
        "Open the session with CKF_RW_SESSION, or log the officer out.";
    SignatureInvalid = CKR_SIGNATURE_INVALID:
        "The signature does not match the data and the key.",
        "Check the mechanism, hash and salt length. If they are correct, treat the signature as forged.";
    SignatureLenRange = CKR_SIGNATURE_LEN_RANGE:
        "The signature has the wrong length for the key.",
        "PKCS#11 ECDSA signatures are r and s concatenated; `strongroom crypto verify --signature-format der` \
         accepts one in DER.";
    SlotIdInvalid = CKR_SLOT_ID_INVALID:
        "There is no slot with this number.",
        "`strongroom slot list` shows the slots; the `id` option in the configuration sets a slot's number.";
    StateUnsaveable = CKR_STATE_UNSAVEABLE:
        "This operation's state cannot be saved.",
        "Only digests and signatures that hash first can be saved; other operations must be restarted.";
    TemplateIncomplete = CKR_TEMPLATE_INCOMPLETE:
        "The template lacks an attribute that this kind of object needs.",
        "The log names the missing attribute; it is usually CKA_CLASS, CKA_KEY_TYPE, CKA_EC_PARAMS or \
         CKA_MODULUS_BITS.";
    TemplateInconsistent = CKR_TEMPLATE_INCONSISTENT:
        "The template has attributes that conflict with each other, with the kind of object, with the template that a \
         parent key imposes, or with a key protection rule.",
        "The log names the conflicting attributes and the switch that relaxes the rule. Remove attributes that \
         the class does not have, and create a separate key for each use.";
    TokenNotPresent = CKR_TOKEN_NOT_PRESENT:
        "The slot has no token now: its service is unreachable.",
        "`strongroom doctor` says what is wrong with the service. This error does not occur with a local token \
         file.";
    TokenNotRecognized = CKR_TOKEN_NOT_RECOGNIZED:
        "There is no token yet, or its file cannot be opened: the seal key is missing, unreadable or belongs to \
         another token.",
        "For a new token, run `strongroom cluster activate`. Otherwise `strongroom doctor` says what is wrong \
         with the file and the seal key.";
    TokenWriteProtected = CKR_TOKEN_WRITE_PROTECTED:
        "The token's file or directory cannot be written by this user, or this host is cut off from its cluster.",
        "In a cluster, try again when `strongroom cluster status` shows the host in sync. Otherwise run `strongroom \
         doctor` where the token's file is, as the account that opens it. Reading and signing still work.";
    UnwrappingKeyHandleInvalid = CKR_UNWRAPPING_KEY_HANDLE_INVALID:
        "There is no such unwrapping key, or you cannot access it.",
        "Log in and search for the object again.";
    UnwrappingKeySizeRange = CKR_UNWRAPPING_KEY_SIZE_RANGE:
        "The unwrapping key's size does not fit the mechanism.",
        "`strongroom mechanism info NAME` shows the supported key sizes.";
    UnwrappingKeyTypeInconsistent = CKR_UNWRAPPING_KEY_TYPE_INCONSISTENT:
        "The unwrapping key's type does not fit the mechanism.",
        "`strongroom mechanism info NAME` shows the supported key types.";
    UserAlreadyLoggedIn = CKR_USER_ALREADY_LOGGED_IN:
        "A user with this role is already logged in: a login applies to all sessions of a process.",
        "Continue with the existing login, or log out first.";
    UserAnotherAlreadyLoggedIn = CKR_USER_ANOTHER_ALREADY_LOGGED_IN:
        "A user with the other role is logged in: an officer and a crypto user cannot both be logged in within \
         one process.",
        "Log out first.";
    UserNotLoggedIn = CKR_USER_NOT_LOGGED_IN:
        "Nobody is logged in, or the login has the wrong role: users own and use keys, officers manage users.",
        "Log in with the right role; a login ends when its user is deleted.";
    UserPinNotInitialized = CKR_USER_PIN_NOT_INITIALIZED:
        "The slot's default user does not exist yet.",
        "An officer must create that user, with `strongroom user create user` or C_InitPIN. Other users log in as \
         `name:password`.";
    UserTooManyTypes = CKR_USER_TOO_MANY_TYPES:
        "Too many different users are logged in at once.",
        "A process can have one login per slot: log out first.";
    UserTypeInvalid = CKR_USER_TYPE_INVALID:
        "The user type is not CKU_SO, CKU_USER or CKU_CONTEXT_SPECIFIC.",
        "Use CKU_USER for crypto users, CKU_SO for officers.";
    WrappedKeyInvalid = CKR_WRAPPED_KEY_INVALID:
        "The wrapped key cannot be decrypted or is not of the expected type: the wrapping key or mechanism is \
         wrong, or the wrapped key was altered.",
        "Check wrapping key, mechanism, parameters, and CKA_KEY_TYPE of the template.";
    WrappedKeyLenRange = CKR_WRAPPED_KEY_LEN_RANGE:
        "The wrapped key's length is impossible for the mechanism.",
        "Check that the wrapped key is complete and is raw bytes, not base64 or hex.";
    WrappingKeyHandleInvalid = CKR_WRAPPING_KEY_HANDLE_INVALID:
        "There is no such wrapping key, or you cannot access it.",
        "Log in and search for the object again.";
    WrappingKeySizeRange = CKR_WRAPPING_KEY_SIZE_RANGE:
        "The wrapping key's size does not fit the mechanism, or it is weaker than the key that it is to wrap.",
        "`strongroom mechanism info NAME` shows the supported key sizes; use a wrapping key at least as strong as \
         the key to be wrapped (SP 800-57).";
    WrappingKeyTypeInconsistent = CKR_WRAPPING_KEY_TYPE_INCONSISTENT:
        "The wrapping key's type does not fit the mechanism.",
        "`strongroom mechanism info NAME` shows the supported key types.";
}
