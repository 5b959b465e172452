//! Tests memory use, with up to a million sessions and a million objects, and behaviour when memory runs out: calls
//! that need more fail, nothing is lost, and everything works again once memory is freed.

use cryptoki_sys::*;
use pkcs11_tests::keys::{P256, bytes, number, sign, yes};
use pkcs11_tests::params::{mechanism, with};
use pkcs11_tests::role;
use pkcs11_tests::{Module, RW, Result, call, cheap_config, check, resident_bytes};
use std::path::Path;
use std::ptr::null_mut;

const MILLION: usize = 1_000_000;
const MIB: usize = 1 << 20;

/// Generates an AES key: a token key if it has a label, otherwise a session key.
fn generate_aes(
    module: &Module,
    session: CK_SESSION_HANDLE,
    label: Option<&str>,
) -> Result<CK_OBJECT_HANDLE> {
    let mut attributes = vec![number(CKA_VALUE_LEN, 32), yes(CKA_ENCRYPT)];
    attributes
        .extend(label.into_iter().flat_map(|label| [yes(CKA_TOKEN), bytes(CKA_LABEL, label.as_bytes())]));
    module.generate(session, CKM_AES_KEY_GEN, &attributes)
}

/// Calls `f` until it fails, at most a million times. Returns the number of successful calls, and the last return code.
fn repeat_until_error(mut f: impl FnMut() -> Result<()>) -> (usize, CK_RV) {
    for done in 0..MILLION {
        if let Err(code) = f() {
            return (done, code);
        }
    }
    (MILLION, CKR_OK)
}

fn initialize_and_log_in(module: &Module, config: &Path) -> CK_SESSION_HANDLE {
    module.initialize(config).expect("C_Initialize");
    module.user()
}

fn check_memory_per_key(module: &Module, config: &Path, before: usize) {
    module.initialize(config).expect("C_Initialize");
    module.create_token();
    let session = module.user();
    let pair = module.generate_ec_pair(session, P256);
    assert_eq!(sign(module, session, pair.private), CKR_OK);
    let base = resident_bytes() - before;
    println!("the module, logged in, one key used: {} KiB", base >> 10);
    assert!(base < 20 * MIB, "{base} bytes");
    const KEYS: usize = 1_000;
    let labels: Vec<String> = (0..KEYS).map(|number| format!("key {number}")).collect();
    for label in &labels {
        generate_aes(module, session, Some(label)).expect("a key");
    }
    check(call!(module, C_Finalize, null_mut())).expect("C_Finalize");
    let session = initialize_and_log_in(module, config);
    let before = resident_bytes();
    for label in &labels {
        let key = module.find(session, &[bytes(CKA_LABEL, label.as_bytes())]).expect("a search")[0];
        check(call!(module, C_EncryptInit, session, &mut mechanism(CKM_AES_ECB), key)).expect("a use");
        check(call!(module, C_EncryptInit, session, null_mut(), 0)).expect("cancelling the encryption");
    }
    let each = (resident_bytes() - before) / KEYS;
    println!("a key of the token, once it was used: {each} bytes");
    assert!(each < 4096, "{each} bytes");
}

fn check_million_sessions(module: &Module) {
    let before = resident_bytes();
    let opened = repeat_until_error(|| module.session(RW).map(drop));
    assert_eq!(opened, (MILLION, CKR_OK));
    let each = (resident_bytes() - before) / MILLION;
    println!("a session: {each} bytes");
    assert!(each < 1024, "{each} bytes");
    let more = repeat_until_error(|| module.session(RW).map(drop));
    assert_eq!(more.1, CKR_SESSION_COUNT, "after {} more", more.0);
    check(call!(module, C_CloseAllSessions, 0)).expect("C_CloseAllSessions");
    let full = resident_bytes();
    assert_eq!(repeat_until_error(|| module.session(RW).map(drop)), (MILLION, CKR_OK), "again");
    assert!(resident_bytes() < full + 16 * MIB, "new sessions should reuse the memory of closed ones");
    check(call!(module, C_CloseAllSessions, 0)).expect("C_CloseAllSessions");
}

fn check_million_objects(module: &Module) {
    let keeper = module.user();
    let search = || module.find(keeper, &[number(CKA_CLASS, CKO_SECRET_KEY)]).expect("a search").len();
    // Load the token keys before creating the session keys. If their allocations were interleaved, the token keys would
    // keep memory pages from being freed.
    search();
    let before = resident_bytes();
    let session = module.session(RW).expect("a session");
    assert_eq!(repeat_until_error(|| generate_aes(module, session, None).map(drop)), (MILLION, CKR_OK));
    println!("a session key: {} bytes", (resident_bytes() - before) / MILLION);
    let some = search();
    assert!(some >= MILLION, "{some} found");
    check(call!(module, C_CloseSession, session)).expect("C_CloseSession");
    let left = resident_bytes().saturating_sub(before) / MIB;
    println!("left after their session's end: {left} MiB");
    assert!(left < 100, "{left} MiB were not freed after a million keys were destroyed");
}

/// Limits the process's address space to its current size plus `more` bytes.
fn limit_address_space(more: usize) {
    let pages = std::fs::read_to_string("/proc/self/statm").expect("statm");
    let used =
        pages.split(' ').next().and_then(|pages| pages.parse::<usize>().ok()).expect("a number") * 4096;
    let limit = libc::rlimit { rlim_cur: (used + more) as u64, rlim_max: libc::RLIM_INFINITY };
    // SAFETY: only sets a resource limit of this process.
    assert_eq!(unsafe { libc::setrlimit(libc::RLIMIT_AS, &limit) }, 0);
}

/// Child process with a limited address space.
#[test]
#[ignore = "a role of the test below"]
fn role_of_a_small_process() {
    let (_directory, config) = cheap_config();
    let module = Module::load();
    module.initialize(&config).expect("C_Initialize");
    module.create_token();
    let session = module.user();
    generate_aes(&module, session, Some("kept")).expect("a key");
    let mut text = vec![7u8; 64 * MIB];
    limit_address_space(96 * MIB);
    for _ in 0..3 {
        let (opened, refused) = repeat_until_error(|| module.session(RW).map(drop));
        println!("{opened} sessions, then {refused:#x}");
        assert!(opened > 10_000 && refused == CKR_HOST_MEMORY, "{opened}: {refused:#x}");
        check(call!(module, C_CloseAllSessions, 0)).expect("C_CloseAllSessions");
        let session = module.user();
        let (made, refused) = repeat_until_error(|| generate_aes(&module, session, None).map(drop));
        println!("{made} session keys, then {refused:#x}");
        assert!(made > 1_000 && refused == CKR_HOST_MEMORY, "{made}: {refused:#x}");
        check(call!(module, C_CloseAllSessions, 0)).expect("C_CloseAllSessions");
    }
    let session = module.user();
    let found = module.find(session, &[bytes(CKA_LABEL, b"kept")]).expect("a search");
    assert_eq!(found.len(), 1, "the stored key should still exist");
    check_in_place_encryption(&module, session, found[0], &mut text);
    check_repeated_parameter_fields(&module, session, found[0], &mut text[..8 * MIB]);
}

/// Each field of a parameter is copied, even if all of them point to the same bytes.
fn check_repeated_parameter_fields(
    module: &Module,
    session: CK_SESSION_HANDLE,
    key: CK_OBJECT_HANDLE,
    text: &mut [u8],
) {
    let field = CK_PRF_DATA_PARAM {
        type_: CK_SP800_108_BYTE_ARRAY,
        pValue: text.as_mut_ptr().cast(),
        ulValueLen: text.len() as CK_ULONG,
    };
    let mut fields = [field; 64];
    let parameter = CK_SP800_108_KDF_PARAMS {
        prfType: CKM_SHA256_HMAC,
        ulNumberOfDataParams: fields.len() as CK_ULONG,
        pDataParams: fields.as_mut_ptr(),
        ulAdditionalDerivedKeys: 0,
        pAdditionalDerivedKeys: null_mut(),
    };
    let mut kdf = with(CKM_SP800_108_COUNTER_KDF, parameter);
    assert_eq!(call!(module, C_DeriveKey, session, &mut kdf, key, null_mut(), 0, &mut 0), CKR_HOST_MEMORY);
}

/// Encrypts in place, which needs a copy of the input. If that cannot be allocated, the call fails and the operation
/// stays active.
fn check_in_place_encryption(
    module: &Module,
    session: CK_SESSION_HANDLE,
    key: CK_OBJECT_HANDLE,
    text: &mut [u8],
) {
    check(call!(module, C_EncryptInit, session, &mut mechanism(CKM_AES_ECB), key)).expect("a key");
    for (length, code) in [(text.len(), CKR_HOST_MEMORY), (MIB, CKR_OK)] {
        let (start, mut written) = (text.as_mut_ptr(), length as CK_ULONG);
        assert_eq!(call!(module, C_Encrypt, session, start, length as CK_ULONG, start, &mut written), code);
    }
}

#[test]
fn memory_use_is_bounded_and_exhaustion_is_recoverable() {
    let before = resident_bytes();
    let (_directory, config) = cheap_config();
    let module = Module::load();
    check_memory_per_key(&module, &config, before);
    check(call!(module, C_CloseAllSessions, 0)).expect("C_CloseAllSessions");
    check_million_sessions(&module);
    check_million_objects(&module);
    let small = role::command("role_of_a_small_process").output().expect("a process");
    let output = String::from_utf8_lossy(&small.stdout);
    println!("{output}");
    assert!(small.status.success(), "{output}{}", String::from_utf8_lossy(&small.stderr));
    check(call!(module, C_CloseAllSessions, 0)).expect("C_CloseAllSessions");
    module.user();
}
