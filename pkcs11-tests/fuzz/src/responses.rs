//! A host's responses, as the library and the command read them.
//!
//! The first byte of an input selects a workload, and the rest are the responses to its requests. Whatever the host
//! says, it must not change a program's inputs, or report more output than fits. Each buffer is an allocation of its
//! own, so that AddressSanitizer sees any write beyond it.

use crate::fixture::{PASSWORD, scratch_directory};
use crate::mock_host::{self, SOCKET, Script};
use crate::{admin, join_messages, split_messages};
use cryptoki_sys::*;
use std::ffi::CString;
use std::ptr::{from_mut, null_mut};
use std::sync::LazyLock;
use strongroom_base::codec::Field;
use strongroom_base::error::{Error, Result};
use strongroom_client::admin::Session;
use strongroom_model::Id;
use strongroom_model::object::Value;
use strongroom_model::token::{ObjectPage, Role, RotatedKey, SlotSettings, TokenDetails, UserListing};
use strongroom_pkcs11::LIST_3_2;
use strongroom_protocol::native::CHANGE_NOTICE;

const WORKLOADS: &[fn(CK_SESSION_HANDLE)] = &[describe, search, read_attributes, sign, encrypt, save_state];

static CONFIGURATION: LazyLock<CString> = LazyLock::new(|| {
    let path = scratch_directory().join("client.toml");
    let text = format!("log_level = \"off\"\n[[slot]]\nid = 0\nservice = \"unix:{}\"\n", SOCKET.display());
    std::fs::write(&path, text).unwrap();
    CString::new(path.to_str().unwrap()).unwrap()
});

macro_rules! call {
    ($function:ident($($argument:expr),*)) => {{
        let function = LIST_3_2.$function.unwrap();
        // SAFETY: every caller passes pointers to live buffers of the lengths that it states.
        unsafe { function($($argument),*) }
    }};
}

pub fn run(input: &[u8]) {
    let Some((&workload, input)) = input.split_first() else { return };
    play(workload.into(), split_messages(input).into_iter().map(<[u8]>::to_vec).collect());
}

fn play(workload: usize, responses: Vec<Vec<u8>>) -> Script {
    mock_host::play(Script { responses: responses.into(), ..Script::default() }, |slot| {
        if let Some(workload) = WORKLOADS.get(workload) {
            with_library(*workload);
        } else if let Some(workload) = admin::WORKLOADS.get(workload - WORKLOADS.len()) {
            workload(&Session::connect(slot).unwrap());
        }
    })
}

fn with_library(workload: fn(CK_SESSION_HANDLE)) {
    let mut arguments =
        CK_C_INITIALIZE_ARGS { pReserved: CONFIGURATION.as_ptr().cast_mut().cast(), ..Default::default() };
    assert_eq!(call!(C_Initialize(from_mut(&mut arguments).cast())), CKR_OK);
    let mut session = Box::new(0);
    if call!(C_OpenSession(0, CKF_SERIAL_SESSION | CKF_RW_SESSION, null_mut(), None, &mut *session)) == CKR_OK
    {
        workload(*session);
        call!(C_CloseSession(*session));
    }
    assert_eq!(call!(C_Finalize(null_mut())), CKR_OK);
}

/// Calls a function that reads these bytes, and checks that they are unchanged.
fn with_input(bytes: &[u8], function: impl FnOnce(*mut u8, CK_ULONG) -> CK_RV) -> CK_RV {
    let mut copy = bytes.to_vec();
    let code = function(copy.as_mut_ptr(), copy.len() as CK_ULONG);
    assert_eq!(copy, bytes, "the host changed an input");
    code
}

/// Calls a function that fills a list, and checks the length that it reports.
fn with_output<T: Clone + Default>(
    capacity: usize,
    function: impl FnOnce(*mut T, *mut CK_ULONG) -> CK_RV,
) -> Vec<T> {
    let (mut list, mut length) = (vec![T::default(); capacity], Box::new(capacity as CK_ULONG));
    if function(list.as_mut_ptr(), &mut *length) != CKR_OK {
        return Vec::new();
    }
    assert!(*length <= capacity as CK_ULONG, "{length} items in a buffer for {capacity}");
    list[..*length as usize].to_vec()
}

fn with_mechanism(
    id: CK_MECHANISM_TYPE,
    parameter: &mut [u8],
    function: impl FnOnce(*mut CK_MECHANISM) -> CK_RV,
) {
    let (pointer, length) = (parameter.as_mut_ptr().cast(), parameter.len() as CK_ULONG);
    let pointer = if length == 0 { null_mut() } else { pointer };
    let mut mechanism = Box::new(CK_MECHANISM { mechanism: id, pParameter: pointer, ulParameterLen: length });
    function(&mut *mechanism);
    assert_eq!((mechanism.mechanism, mechanism.pParameter, mechanism.ulParameterLen), (id, pointer, length));
}

fn describe(session: CK_SESSION_HANDLE) {
    call!(C_GetTokenInfo(0, &mut *Box::default()));
    with_output(4, |list, count| call!(C_GetMechanismList(0, list, count)));
    call!(C_GetMechanismInfo(0, CKM_AES_GCM, &mut *Box::default()));
    call!(C_GetSessionInfo(session, &mut *Box::default()));
    call!(C_GenerateRandom(session, vec![0; 16].as_mut_ptr(), 16));
}

fn search(session: CK_SESSION_HANDLE) {
    call!(C_FindObjectsInit(session, null_mut(), 0));
    for _ in 0..2 {
        with_output(2, |list, count| call!(C_FindObjects(session, list, 2, count)));
    }
    call!(C_FindObjectsFinal(session));
}

fn read_attributes(session: CK_SESSION_HANDLE) {
    let attribute = |kind, pointer, length| CK_ATTRIBUTE { type_: kind, pValue: pointer, ulValueLen: length };
    let (mut label, mut inner_label) = (vec![0_u8; 16], vec![0_u8; 16]);
    let mut inner = Box::new(attribute(CKA_LABEL, inner_label.as_mut_ptr().cast(), 16));
    let before = [
        attribute(CKA_LABEL, label.as_mut_ptr().cast(), 16),
        attribute(CKA_ID, null_mut(), 0),
        attribute(CKA_WRAP_TEMPLATE, from_mut(&mut *inner).cast(), size_of::<CK_ATTRIBUTE>() as CK_ULONG),
    ];
    let mut template = before.to_vec();
    let code = call!(C_GetAttributeValue(session, 1, template.as_mut_ptr(), 3));
    assert_eq!(inner.pValue, inner_label.as_mut_ptr().cast(), "the host changed a pointer");
    for (before, after) in before.iter().zip(&template) {
        assert_eq!((before.type_, before.pValue), (after.type_, after.pValue));
        assert!(code != CKR_OK || before.pValue.is_null() || after.ulValueLen <= before.ulValueLen);
    }
}

fn sign(session: CK_SESSION_HANDLE) {
    with_input(PASSWORD, |pin, length| call!(C_Login(session, CKU_USER, pin, length)));
    // The client defers an Init call that repeats the previous one.
    for _ in 0..2 {
        with_mechanism(CKM_ECDSA, &mut [], |mechanism| call!(C_SignInit(session, mechanism, 1)));
        with_output(64, |out, size| {
            with_input(&[1; 32], |data, length| call!(C_Sign(session, data, length, out, size)))
        });
    }
    call!(C_Logout(session));
}

fn encrypt(session: CK_SESSION_HANDLE) {
    let mut key = Box::new(0);
    with_mechanism(CKM_AES_KEY_GEN, &mut [], |mechanism| {
        call!(C_GenerateKey(session, mechanism, null_mut(), 0, &mut *key))
    });
    with_mechanism(CKM_AES_CBC, &mut [3; 16], |mechanism| call!(C_EncryptInit(session, mechanism, *key)));
    with_output(32, |out, size| {
        with_input(&[1; 32], |data, length| call!(C_EncryptUpdate(session, data, length, out, size)))
    });
    with_output(16, |out, size| call!(C_EncryptFinal(session, out, size)));
    call!(C_DestroyObject(session, *key));
}

fn save_state(session: CK_SESSION_HANDLE) {
    with_mechanism(CKM_SHA256, &mut [], |mechanism| call!(C_DigestInit(session, mechanism)));
    with_input(&[1; 32], |data, length| call!(C_DigestUpdate(session, data, length)));
    let state = with_output(128, |out, size| call!(C_GetOperationState(session, out, size)));
    with_input(&state, |state, length| call!(C_SetOperationState(session, state, length, 0, 0)));
    with_output(32, |out, size| call!(C_DigestFinal(session, out, size)));
}

pub fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for workload in 0..WORKLOADS.len() {
        let mut responses = play(workload, Vec::new()).sent;
        seeds.push(join_messages(workload as u8, &responses));
        responses.insert(1, [&CHANGE_NOTICE[..], &[1; 24]].concat());
        seeds.push(join_messages(workload as u8, &responses));
    }
    for workload in WORKLOADS.len()..WORKLOADS.len() + admin::WORKLOADS.len() {
        seeds.push(join_messages(workload as u8, &play(workload, Vec::new()).sent));
        for value in admin_results() {
            seeds.push(join_messages(workload as u8, &vec![admin::encode(&[("value", &*value)]); 3]));
        }
    }
    seeds
}

/// Returns a value of most types that administration calls return.
fn admin_results() -> Vec<Box<dyn Field>> {
    let attributes: Vec<Result<Value>> =
        vec![Ok(Value::Bytes(vec![1])), Ok(Value::Date(Some(*b"20991231"))), Err(Error::AttributeSensitive)];
    let (label, serial) = ("fuzz".to_owned(), "1".to_owned());
    vec![
        Box::new(true),
        Box::new(vec![1_u64, 2]),
        Box::new(vec![1_u8, 2]),
        Box::new((1_u64, 2_u64)),
        Box::new(attributes.clone()),
        Box::new(UserListing { name: "bob".into(), role: Role::User }),
        Box::new(SlotSettings { max_failures: 5, token_ivs: true }),
        Box::new(RotatedKey { key: 1, public: Default::default(), version: 2 }),
        Box::new(TokenDetails { label, serial, flags: 1, min_pin_length: 4, max_pin_length: 64 }),
        Box::new(ObjectPage { rows: vec![attributes], scanned: 1, last: Id([1; 16]), remaining: 1 }),
    ]
}
