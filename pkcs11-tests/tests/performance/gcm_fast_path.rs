//! Tests that the fast path for consecutive AES-GCM messages behaves like a session's first message, which never takes
//! it.

use cryptoki_sys::*;
use pkcs11_tests::keys::{SUSPENDED, number, set, yes};
use pkcs11_tests::params::with;
use pkcs11_tests::{Result, call, check, fixture};
use std::ptr::null_mut;

/// How the data is passed.
#[derive(Clone, Copy, Debug)]
enum Calls {
    Single,
    LengthQueryFirst,
    ShortBufferFirst,
    InPlace,
    MultiPart,
}

#[derive(Clone, Copy, Debug)]
struct Message {
    iv: &'static [u8],
    aad: &'static [u8],
    tag_bits: CK_ULONG,
    length: usize,
}

const PLAIN: Message = Message { iv: &[1; 12], aad: b"", tag_bits: 128, length: 1024 };

fn start(session: CK_SESSION_HANDLE, key: CK_OBJECT_HANDLE, message: Message) -> Result<()> {
    let params = CK_GCM_PARAMS {
        pIv: message.iv.as_ptr().cast_mut(),
        ulIvLen: message.iv.len() as CK_ULONG,
        ulIvBits: 0,
        pAAD: message.aad.as_ptr().cast_mut(),
        ulAADLen: message.aad.len() as CK_ULONG,
        ulTagBits: message.tag_bits,
    };
    check(call!(fixture().module, C_EncryptInit, session, &mut with(CKM_AES_GCM, params), key))
}

fn finish(session: CK_SESSION_HANDLE, length: usize, calls: Calls) -> Result<Vec<u8>> {
    let (module, mut plain, mut sealed) = (&fixture().module, vec![5; length], vec![5; length + 16]);
    let (input, out, size) = (plain.as_mut_ptr(), sealed.as_mut_ptr(), length as CK_ULONG);
    let (mut written, mut tag) = (size + 16, 0);
    match calls {
        Calls::LengthQueryFirst => {
            check(call!(module, C_Encrypt, session, input, size, null_mut(), &mut written))?
        }
        Calls::ShortBufferFirst => {
            written = size;
            assert_eq!(
                call!(module, C_Encrypt, session, input, size, out, &mut written),
                CKR_BUFFER_TOO_SMALL
            );
        }
        _ => {}
    }
    match calls {
        Calls::MultiPart => {
            check(call!(module, C_EncryptUpdate, session, input, size, out, &mut written))?;
            tag = 16;
            check(call!(module, C_EncryptFinal, session, out.wrapping_add(length), &mut tag))?;
        }
        Calls::InPlace => check(call!(module, C_Encrypt, session, out, size, out, &mut written))?,
        _ => check(call!(module, C_Encrypt, session, input, size, out, &mut written))?,
    }
    sealed.truncate((written + tag) as usize);
    Ok(sealed)
}

fn encrypt(
    session: CK_SESSION_HANDLE,
    key: CK_OBJECT_HANDLE,
    message: Message,
    calls: Calls,
) -> Result<Vec<u8>> {
    start(session, key, message).and_then(|()| finish(session, message.length, calls))
}

fn generate_token_key(session: CK_SESSION_HANDLE) -> CK_OBJECT_HANDLE {
    let attributes = [number(CKA_VALUE_LEN, 32), yes(CKA_TOKEN), yes(CKA_ENCRYPT)];
    fixture().module.generate(session, CKM_AES_KEY_GEN, &attributes).expect("a key")
}

fn later_messages_equal_first_messages(session: CK_SESSION_HANDLE) {
    let keys = [(); 2].map(|()| generate_token_key(session));
    let messages = [
        PLAIN,
        Message { iv: &[2; 12], aad: b"additional", ..PLAIN },
        Message { iv: &[3; 60], tag_bits: 96, length: 17, ..PLAIN },
        Message { iv: &[4], length: 0, ..PLAIN },
        Message { iv: &[0; 12], ..PLAIN },
        Message { iv: &[], ..PLAIN },
        Message { tag_bits: 8, ..PLAIN },
    ];
    for (key, message) in keys.into_iter().flat_map(|key| messages.map(|message| (key, message))) {
        let expected = encrypt(fixture().open(), key, message, Calls::Single);
        let is_valid = !message.iv.iter().all(|byte| *byte == 0) && message.tag_bits != 8;
        assert_eq!(expected.as_ref().err(), (!is_valid).then_some(&CKR_MECHANISM_PARAM_INVALID));
        for calls in [
            Calls::Single,
            Calls::LengthQueryFirst,
            Calls::ShortBufferFirst,
            Calls::InPlace,
            Calls::MultiPart,
        ] {
            encrypt(session, key, Message { iv: &[9; 12], aad: b"earlier", ..PLAIN }, Calls::Single)
                .expect("a message");
            assert_eq!(encrypt(session, key, message, calls), expected, "{message:?}, {calls:?}");
            assert_eq!(finish(session, 1, Calls::Single), Err(CKR_OPERATION_NOT_INITIALIZED));
        }
    }
}

fn both_calls_check_the_key(session: CK_SESSION_HANDLE) {
    let (module, key) = (&fixture().module, generate_token_key(session));
    for is_started in [false, true] {
        (0..3).for_each(|_| assert!(encrypt(session, key, PLAIN, Calls::Single).is_ok()));
        if is_started {
            start(session, key, PLAIN).expect("an operation");
            assert_eq!(start(session, key, PLAIN), Err(CKR_OPERATION_ACTIVE));
        }
        assert_eq!(set(module, session, key, SUSPENDED, &[CK_TRUE]), CKR_OK);
        let refused =
            if is_started { finish(session, 1, Calls::Single).map(drop) } else { start(session, key, PLAIN) };
        assert_eq!(refused, Err(CKR_KEY_FUNCTION_NOT_PERMITTED));
        assert_eq!(set(module, session, key, SUSPENDED, &[CK_FALSE]), CKR_OK);
    }
}

/// This is one test, because a change to the token by another thread would make the session leave the fast path.
#[test]
fn fast_path_equals_general_path() {
    let session = fixture().open();
    later_messages_equal_first_messages(session);
    both_calls_check_the_key(session);
}
