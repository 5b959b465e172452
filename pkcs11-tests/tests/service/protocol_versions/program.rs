//! A client that calls many PKCS#11 functions on a token. Requests to the service contain the addresses of the caller's
//! buffers, so all buffers are allocated at fixed addresses. That makes the requests of different runs comparable.

use cryptoki_sys::*;
use pkcs11_tests::{Module, PIN, RW, SO_PIN, call, check};
use std::ptr::null_mut;

/// The fixed address of the memory mapping that holds all call arguments. The OS does not place other mappings there.
const ARENA_ADDRESS: usize = 0x20_0000_0000;
const ARENA_LENGTH: usize = 1 << 16;

struct FixedAddressArena {
    used: usize,
}

impl FixedAddressArena {
    fn new() -> FixedAddressArena {
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE;
        let (address, access) =
            (std::ptr::without_provenance_mut(ARENA_ADDRESS), libc::PROT_READ | libc::PROT_WRITE);
        // SAFETY: this creates a new anonymous mapping, and `MAP_FIXED_NOREPLACE` keeps it from replacing an existing
        // one.
        let start = unsafe { libc::mmap(address, ARENA_LENGTH, access, flags, -1, 0) };
        assert_eq!(start.addr(), ARENA_ADDRESS, "the arena's fixed address range is already in use");
        FixedAddressArena { used: 0 }
    }

    /// Copies the values into a fresh part of the mapping, which is never reused.
    fn allocate_copy<T: Copy>(&mut self, values: &[T]) -> &'static mut [T] {
        let start = ARENA_ADDRESS + self.used;
        self.used = (self.used + size_of_val(values)).next_multiple_of(16);
        assert!(self.used <= ARENA_LENGTH);
        // SAFETY: this part of the mapping is aligned and long enough, and no other reference to it exists.
        let slice = unsafe {
            std::slice::from_raw_parts_mut(std::ptr::with_exposed_provenance_mut::<T>(start), values.len())
        };
        slice.copy_from_slice(values);
        slice
    }

    /// Allocates a `CK_ULONG` with this value.
    fn number(&mut self, number: CK_ULONG) -> &'static mut CK_ULONG {
        &mut self.allocate_copy(&[number])[0]
    }

    fn template(&mut self, attributes: &[(CK_ATTRIBUTE_TYPE, &[u8])]) -> (*mut CK_ATTRIBUTE, CK_ULONG) {
        let attribute = |(kind, value): &(CK_ATTRIBUTE_TYPE, &[u8])| CK_ATTRIBUTE {
            type_: *kind,
            pValue: self.allocate_copy(value).as_mut_ptr().cast(),
            ulValueLen: value.len() as CK_ULONG,
        };
        let entries: Vec<CK_ATTRIBUTE> = attributes.iter().map(attribute).collect();
        (self.allocate_copy(&entries).as_mut_ptr(), entries.len() as CK_ULONG)
    }

    fn mechanism(&mut self, mechanism: CK_MECHANISM_TYPE, parameter: &[u8]) -> *mut CK_MECHANISM {
        let copy = self.allocate_copy(parameter);
        let (start, length) = (copy.as_mut_ptr().cast(), parameter.len() as CK_ULONG);
        let start = if parameter.is_empty() { null_mut() } else { start };
        self.allocate_copy(&[CK_MECHANISM { mechanism, pParameter: start, ulParameterLen: length }])
            .as_mut_ptr()
    }
}

const TRUE_VALUE: &[u8] = &[CK_TRUE];
const FALSE_VALUE: &[u8] = &[CK_FALSE];

/// The HMAC key of the first test case in RFC 4231.
const HMAC_KEY: &[u8] = &[0x0b; 20];
const EXPECTED_HMAC: [u8; 32] = [
    0xb0, 0x34, 0x4c, 0x61, 0xd8, 0xdb, 0x38, 0x53, 0x5c, 0xa8, 0xaf, 0xce, 0xaf, 0x0b, 0xf1, 0x2b, 0x88,
    0x1d, 0xc2, 0x00, 0xc9, 0x83, 0x3d, 0xa7, 0x26, 0xe9, 0x37, 0x6c, 0x2e, 0x32, 0xcf, 0xf7,
];

/// Initialises the module, and returns the code of `C_OpenSession`.
pub fn try_open_session(module: &Module) -> CK_RV {
    check(call!(module, C_Initialize, null_mut())).expect("C_Initialize");
    let mut session = 0;
    call!(module, C_OpenSession, 0, RW, null_mut(), None, &mut session)
}

/// Runs the whole scenario, starting with `C_InitToken`. Panics on any unexpected result.
pub fn run_scenario(module: &Module) -> String {
    let memory = &mut FixedAddressArena::new();
    check(call!(module, C_Initialize, null_mut())).expect("C_Initialize");
    let session = initialize_token_and_login(module, memory);
    exercise_objects(module, memory, session);
    exercise_signatures(module, memory, session);
    exercise_encryption(module, memory, session);
    assert_eq!(call!(module, C_Logout, session), CKR_OK);
    assert_eq!(call!(module, C_CloseSession, session), CKR_OK);
    assert_eq!(call!(module, C_CloseSession, session), CKR_SESSION_HANDLE_INVALID);
    "done".into()
}

fn initialize_token_and_login(module: &Module, memory: &mut FixedAddressArena) -> CK_SESSION_HANDLE {
    let pin = |memory: &mut FixedAddressArena, pin: &[u8]| {
        (memory.allocate_copy(pin).as_mut_ptr(), pin.len() as CK_ULONG)
    };
    let ((so, so_length), (user, length)) = (pin(memory, SO_PIN), pin(memory, PIN));
    let label = memory.allocate_copy(&[b' '; 32]).as_mut_ptr();
    assert_eq!(call!(module, C_InitToken, 0, so, so_length, label), CKR_OK);
    let session = memory.number(0);
    assert_eq!(call!(module, C_OpenSession, 0, RW, null_mut(), None, session), CKR_OK);
    let session = *session;
    assert_eq!(call!(module, C_Login, session, CKU_SO, so, so_length), CKR_OK);
    assert_eq!(call!(module, C_InitPIN, session, user, length), CKR_OK);
    assert_eq!(call!(module, C_Logout, session), CKR_OK);
    assert_eq!(call!(module, C_Login, session, CKU_USER, so, so_length), CKR_PIN_INCORRECT);
    assert_eq!(call!(module, C_Login, session, CKU_USER, user, length), CKR_OK);
    assert_eq!(call!(module, C_Login, session, CKU_USER, user, length), CKR_USER_ALREADY_LOGGED_IN);
    let info = memory.allocate_copy(&[CK_SESSION_INFO { slotID: 9, state: 9, flags: 9, ulDeviceError: 9 }]);
    assert_eq!(call!(module, C_GetSessionInfo, session, info.as_mut_ptr()), CKR_OK);
    assert_eq!((info[0].slotID, info[0].state), (0, CKS_RW_USER_FUNCTIONS));
    let random = memory.allocate_copy(&[0u8; 32]);
    assert_eq!(call!(module, C_GenerateRandom, session, random.as_mut_ptr(), 32), CKR_OK);
    assert_ne!(random, [0; 32]);
    session
}

/// Imports a secret key with a known value.
fn import_secret_key(
    module: &Module,
    memory: &mut FixedAddressArena,
    session: CK_SESSION_HANDLE,
    (kind, label, value): (CK_KEY_TYPE, &[u8], &[u8]),
    uses: &[CK_ATTRIBUTE_TYPE],
) -> CK_OBJECT_HANDLE {
    let (class, kind) = (CKO_SECRET_KEY.to_ne_bytes(), kind.to_ne_bytes());
    let mut attributes: Vec<(CK_ATTRIBUTE_TYPE, &[u8])> = vec![
        (CKA_CLASS, &class),
        (CKA_KEY_TYPE, &kind),
        (CKA_LABEL, label),
        (CKA_VALUE, value),
        (CKA_TOKEN, FALSE_VALUE),
        (CKA_SENSITIVE, TRUE_VALUE),
    ];
    attributes.extend(uses.iter().map(|name| (*name, TRUE_VALUE)));
    let ((template, count), key) = (memory.template(&attributes), memory.number(0));
    assert_eq!(call!(module, C_CreateObject, session, template, count, key), CKR_OK);
    *key
}

fn exercise_objects(module: &Module, memory: &mut FixedAddressArena, session: CK_SESSION_HANDLE) {
    let made =
        import_secret_key(module, memory, session, (CKK_GENERIC_SECRET, b"made", &[1; 16]), &[CKA_SIGN]);
    let length = (32 as CK_ULONG).to_ne_bytes();
    let (template, count) =
        memory.template(&[(CKA_VALUE_LEN, &length), (CKA_LABEL, b"new"), (CKA_ENCRYPT, TRUE_VALUE)]);
    let (mechanism, key) = (memory.mechanism(CKM_AES_KEY_GEN, &[]), memory.number(0));
    assert_eq!(call!(module, C_GenerateKey, session, mechanism, template, count, key), CKR_OK);
    let new = *key;

    let (template, count) = memory.template(&[(CKA_LABEL, b"new")]);
    assert_eq!(call!(module, C_FindObjectsInit, session, template, count), CKR_OK);
    let (found, count) = (memory.allocate_copy(&[0 as CK_ULONG; 4]), memory.number(9));
    assert_eq!(call!(module, C_FindObjects, session, found.as_mut_ptr(), 4, count), CKR_OK);
    assert_eq!((*count, found[0]), (1, new));
    assert_eq!(call!(module, C_FindObjectsFinal, session), CKR_OK);

    let (label, capacity) =
        (memory.template(&[(CKA_LABEL, &[0; 3])]).0, memory.template(&[(CKA_LABEL, &[0; 2])]).0);
    assert_eq!(call!(module, C_GetAttributeValue, session, new, label, 1), CKR_OK);
    // SAFETY: `label` points to the template allocated above, whose value buffer is three bytes long.
    assert_eq!(unsafe { std::slice::from_raw_parts((*label).pValue.cast::<u8>(), 3) }, b"new");
    assert_eq!(call!(module, C_GetAttributeValue, session, new, capacity, 1), CKR_BUFFER_TOO_SMALL);
    let value = memory.template(&[(CKA_VALUE, &[0; 32])]).0;
    assert_eq!(call!(module, C_GetAttributeValue, session, new, value, 1), CKR_ATTRIBUTE_SENSITIVE);
    assert_eq!(call!(module, C_DestroyObject, session, made), CKR_OK);
    assert_eq!(call!(module, C_DestroyObject, session, made), CKR_OBJECT_HANDLE_INVALID);
}

fn exercise_signatures(module: &Module, memory: &mut FixedAddressArena, session: CK_SESSION_HANDLE) {
    let uses = [CKA_SIGN, CKA_VERIFY];
    let key = import_secret_key(module, memory, session, (CKK_GENERIC_SECRET, b"mac", HMAC_KEY), &uses);
    let data = memory.allocate_copy(b"Hi There").as_mut_ptr();
    let mechanism = memory.mechanism(CKM_SHA256_HMAC, &[]);
    let (mac, length) = (memory.allocate_copy(&[0u8; 32]), memory.number(0));
    assert_eq!(
        call!(module, C_Sign, session, data, 8, mac.as_mut_ptr(), length),
        CKR_OPERATION_NOT_INITIALIZED
    );
    assert_eq!(call!(module, C_SignInit, session, mechanism, 0x7777), CKR_KEY_HANDLE_INVALID);
    // Sign twice. The second `C_SignInit` repeats the first, so the library sends it later, together with `C_Sign`.
    for _ in 0..2 {
        mac.fill(0);
        *length = 0;
        assert_eq!(call!(module, C_SignInit, session, mechanism, key), CKR_OK);
        assert_eq!(call!(module, C_Sign, session, data, 8, null_mut(), length), CKR_OK);
        assert_eq!(*length, 32);
        *length = 31;
        assert_eq!(call!(module, C_Sign, session, data, 8, mac.as_mut_ptr(), length), CKR_BUFFER_TOO_SMALL);
        *length = 32;
        assert_eq!(call!(module, C_Sign, session, data, 8, mac.as_mut_ptr(), length), CKR_OK);
        assert_eq!(mac, EXPECTED_HMAC);
    }
    for code in [CKR_OK, CKR_SIGNATURE_INVALID] {
        assert_eq!(call!(module, C_VerifyInit, session, mechanism, key), CKR_OK);
        assert_eq!(call!(module, C_Verify, session, data, 8, mac.as_mut_ptr(), 32), code);
        mac[0] ^= 1;
    }
}

/// Encrypts in parts, and decrypts in one call.
fn exercise_encryption(module: &Module, memory: &mut FixedAddressArena, session: CK_SESSION_HANDLE) {
    let key =
        import_secret_key(module, memory, session, (CKK_AES, b"aes", &[7; 32]), &[CKA_ENCRYPT, CKA_DECRYPT]);
    let mechanism = memory.mechanism(CKM_AES_CBC_PAD, &[3; 16]);
    let (text, sealed, length) =
        (memory.allocate_copy(&[5u8; 40]), memory.allocate_copy(&[0u8; 48]), memory.number(48));
    let (plain, to) = (text.as_mut_ptr(), sealed.as_mut_ptr());
    assert_eq!(call!(module, C_EncryptInit, session, mechanism, key), CKR_OK);
    assert_eq!(call!(module, C_EncryptInit, session, mechanism, key), CKR_OPERATION_ACTIVE);
    assert_eq!(call!(module, C_EncryptUpdate, session, plain, 40, to, length), CKR_OK);
    let written = *length as usize;
    *length = 48 - *length;
    assert_eq!(call!(module, C_EncryptFinal, session, sealed[written..].as_mut_ptr(), length), CKR_OK);
    assert_eq!(written + *length as usize, 48);
    let opened = memory.allocate_copy(&[0u8; 48]);
    *length = 48;
    assert_eq!(call!(module, C_DecryptInit, session, mechanism, key), CKR_OK);
    assert_eq!(call!(module, C_Decrypt, session, to, 48, opened.as_mut_ptr(), length), CKR_OK);
    assert_eq!((&opened[..40], *length), (&text[..], 40));
}
