//! Tests the `token_ivs` setting: given an all-zero IV, CKM_AES_GCM generates an IV and writes it into the caller's
//! buffer, as AWS CloudHSM does. It is off by default, because other applications may use an all-zero IV, though only
//! once per key.

use cryptoki_sys::*;
use pkcs11_tests::exclusive::ExclusiveFixture;
use pkcs11_tests::keys::{no, number, template, yes};
use pkcs11_tests::{Module, Result, call, check};
use std::ptr::null_mut;

/// Encrypts or decrypts with single-part AES-GCM. If `old` is set, it uses the legacy CK_GCM_PARAMS layout, which has
/// no `ulIvBits`.
fn run_aes_gcm(
    module: &Module,
    session: CK_SESSION_HANDLE,
    encrypt: bool,
    (key, old): (CK_OBJECT_HANDLE, bool),
    iv: &mut [u8; 12],
    input: &[u8],
) -> Result<Vec<u8>> {
    let mut whole = CK_GCM_PARAMS {
        pIv: iv.as_mut_ptr(),
        ulIvLen: 12,
        ulIvBits: 96,
        ulTagBits: 128,
        ..Default::default()
    };
    let mut short = [iv.as_mut_ptr() as CK_ULONG, 12, 0, 0, 128];
    let (pointer, length) = if old {
        ((&raw mut short).cast(), size_of_val(&short))
    } else {
        ((&raw mut whole).cast(), size_of_val(&whole))
    };
    let mut with =
        CK_MECHANISM { mechanism: CKM_AES_GCM, pParameter: pointer, ulParameterLen: length as CK_ULONG };
    let (data, size) = (input.as_ptr().cast_mut(), input.len() as CK_ULONG);
    let (mut out, mut length) = (vec![0; input.len() + 16], input.len() as CK_ULONG + 16);
    if encrypt {
        check(call!(module, C_EncryptInit, session, &mut with, key))?;
        check(call!(module, C_Encrypt, session, data, size, out.as_mut_ptr(), &mut length))?;
    } else {
        check(call!(module, C_DecryptInit, session, &mut with, key))?;
        check(call!(module, C_Decrypt, session, data, size, out.as_mut_ptr(), &mut length))?;
    }
    out.truncate(length as usize);
    Ok(out)
}

/// Creates a token and logs in the user. `token_ivs` sets whether the token generates AES-GCM IVs.
fn create_token_and_log_in(at: &ExclusiveFixture, token_ivs: bool) -> CK_SESSION_HANDLE {
    let text = std::fs::read_to_string(&at.config).expect("configuration");
    let text = text.replace("[slot.kdf]", &format!("token_ivs = {token_ivs}\n[slot.kdf]"));
    std::fs::write(&at.config, text).expect("configuration");
    at.module.initialize(&at.config).expect("C_Initialize");
    at.module.create_token();
    at.module.user()
}

#[test]
fn zero_iv_is_replaced_by_a_generated_one() {
    let at = ExclusiveFixture::new();
    let (session, module) = (create_token_and_log_in(&at, true), &at.module);
    let key = module.generate_aes_key(session);
    let mut made = Vec::new();
    for old in [false, true, false] {
        let mut iv = [0; 12];
        let sealed = run_aes_gcm(module, session, true, (key, old), &mut iv, b"data").expect("encrypt");
        assert_ne!(iv, [0; 12]);
        assert_eq!(run_aes_gcm(module, session, false, (key, old), &mut iv, &sealed), Ok(b"data".to_vec()));
        made.push(iv);
    }
    assert!(made[0] != made[1] && made[1] != made[2]);
    // A non-zero IV from the caller is not replaced.
    let mut own = [1; 12];
    run_aes_gcm(module, session, true, (key, false), &mut own, b"data").expect("encrypt");
    assert_eq!(own, [1; 12]);
}

/// With `token_ivs` (token-generated IVs) off, an all-zero GCM IV is used as given, but only once per key. A second use
/// is rejected, because the caller evidently expects the token to generate the IV.
#[test]
fn zero_iv_is_accepted_once_per_key_by_default() {
    let at = ExclusiveFixture::new();
    let (session, module) = (create_token_and_log_in(&at, false), &at.module);
    let (key, another) = (module.generate_aes_key(session), module.generate_aes_key(session));
    let (mut iv, data) = ([0; 12], b"data".to_vec());
    for key in [key, another] {
        let sealed = run_aes_gcm(module, session, true, (key, false), &mut iv, &data).expect("encrypt");
        assert_eq!(iv, [0; 12]);
        let again = run_aes_gcm(module, session, true, (key, false), &mut iv, &data);
        assert_eq!(again, Err(CKR_MECHANISM_PARAM_INVALID));
        for _ in 0..2 {
            assert_eq!(run_aes_gcm(module, session, false, (key, false), &mut iv, &sealed), Ok(data.clone()));
        }
        run_aes_gcm(module, session, true, (key, false), &mut [1; 12], &data).expect("another IV");
    }
}

#[test]
fn session_copy_of_a_token_key_refuses_the_zero_iv() {
    let at = ExclusiveFixture::new();
    let (session, module) = (create_token_and_log_in(&at, false), &at.module);
    let attributes = [number(CKA_VALUE_LEN, 32), yes(CKA_TOKEN), yes(CKA_ENCRYPT)];
    let mut key = module.generate(session, CKM_AES_KEY_GEN, &attributes).expect("a token key");
    let changes = [no(CKA_TOKEN)];
    for _ in 0..2 {
        let original = key;
        assert_eq!(
            call!(module, C_CopyObject, session, original, template(&changes).as_mut_ptr(), 1, &mut key),
            CKR_OK
        );
        let encrypt = |mut iv| run_aes_gcm(module, session, true, (key, false), &mut iv, b"data").map(drop);
        assert_eq!([encrypt([0; 12]), encrypt([1; 12])], [Err(CKR_MECHANISM_PARAM_INVALID), Ok(())]);
    }
}

/// C_WrapKey with AES-GCM replaces an all-zero IV with a generated one, whatever the `token_ivs` setting. The length
/// query and the actual call pass the same zeroed IV buffer.
#[test]
fn key_wrapping_generates_ivs() {
    let at = ExclusiveFixture::new();
    let (session, module) = (create_token_and_log_in(&at, true), &at.module);
    let wrapping = module.aes_wrapping_key(session);
    let mut made = Vec::new();
    for _ in 0..2 {
        let (key, mut iv, mut length) = (module.generate_aes_key(session), [0; 12], 0);
        let mut params = CK_GCM_PARAMS {
            pIv: iv.as_mut_ptr(),
            ulIvLen: 12,
            ulIvBits: 96,
            ulTagBits: 128,
            ..Default::default()
        };
        let mut with = CK_MECHANISM {
            mechanism: CKM_AES_GCM,
            pParameter: (&raw mut params).cast(),
            ulParameterLen: size_of_val(&params) as CK_ULONG,
        };
        let mut wrap = |out: *mut u8, length: &mut CK_ULONG| {
            check(call!(module, C_WrapKey, session, &mut with, wrapping, key, out, length))
        };
        wrap(null_mut(), &mut length).expect("the length");
        assert_eq!(length, 32 + 16);
        let mut wrapped = vec![0; length as usize];
        wrap(wrapped.as_mut_ptr(), &mut length).expect("a wrapped key");
        assert_ne!(iv, [0; 12]);
        let aes = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES)];
        let (mut list, mut back) = (template(&aes), 0);
        let (start, wrapped) = (list.as_mut_ptr(), wrapped.as_mut_ptr());
        let code =
            call!(module, C_UnwrapKey, session, &mut with, wrapping, wrapped, length, start, 2, &mut back);
        check(code).expect("unwrapped under the IV that was written");
        let check_value = |key| module.attribute(session, key, CKA_CHECK_VALUE);
        assert_eq!(check_value(back), check_value(key));
        made.push(iv);
    }
    assert_ne!(made[0], made[1]);
}
