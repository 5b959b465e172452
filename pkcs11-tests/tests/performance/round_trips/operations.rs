//! Round trips of signatures, AES-GCM and envelope encryption, and what the calls that save them must not change.

use super::assert_round_trips;
use cryptoki_sys::*;
use pkcs11_tests::cli::RunCommand;
use pkcs11_tests::keys::{self, P256, bytes, number, yes};
use pkcs11_tests::native::{Call, GREETING_LENGTH, encode_response, forward_to, start_mock_service};
use pkcs11_tests::network::load_client_module;
use pkcs11_tests::params::mechanism;
use pkcs11_tests::remote_token::RemoteToken;
use pkcs11_tests::service::{Service, socket};
use pkcs11_tests::wait::wait_until;
use pkcs11_tests::{Module, RW, Result, call, cheap_config, check};
use std::ptr::{from_mut, null_mut};

/// The number of repetitions before the steady state, and the number that are then counted.
const WARM_UP_ROUNDS: u8 = 2;
const MEASURED_ROUNDS: u8 = 6;

/// Checks the ceiling for each repetition of `work` in the steady state. Its argument is the number of the round.
fn assert_steady_state(token: &RemoteToken, name: &str, ceiling: u64, work: impl Fn(u8)) {
    (1..=WARM_UP_ROUNDS).for_each(&work);
    let rounds =
        (1..=MEASURED_ROUNDS).map(|round| token.relay.count_round_trips(|| work(WARM_UP_ROUNDS + round)));
    assert_round_trips(name, rounds.max().expect("a round"), ceiling);
}

/// Asks a function for its output's length, and then for the output.
fn query_then_fetch(function: impl Fn(*mut u8, &mut CK_ULONG) -> CK_RV) -> Result<Vec<u8>> {
    let mut length = 0;
    check(function(null_mut(), &mut length))?;
    let mut output = vec![0; length as usize];
    check(function(output.as_mut_ptr(), &mut length))?;
    assert_eq!(length as usize, output.len());
    Ok(output)
}

fn with_new_session(module: &Module, work: impl FnOnce(CK_SESSION_HANDLE)) {
    let session = module.session(RW).expect("C_OpenSession");
    work(session);
    assert_eq!(call!(module, C_CloseSession, session), CKR_OK);
}

/// Encrypts (CKF_ENCRYPT) or decrypts with AES-GCM. The IV and the additional data depend on `round`.
fn gcm(
    module: &Module,
    (session, key): (CK_SESSION_HANDLE, CK_OBJECT_HANDLE),
    (direction, round): (CK_FLAGS, u8),
    input: &[u8],
) -> Result<Vec<u8>> {
    let (mut iv, mut aad) = ([round; 12], vec![round; round.into()]);
    let mut parameter = CK_GCM_PARAMS {
        pIv: iv.as_mut_ptr(),
        ulIvLen: 12,
        ulIvBits: 96,
        pAAD: aad.as_mut_ptr(),
        ulAADLen: round.into(),
        ulTagBits: 128,
    };
    let mut gcm = CK_MECHANISM { pParameter: from_mut(&mut parameter).cast(), ..mechanism(CKM_AES_GCM) };
    let (data, size) = (input.as_ptr().cast_mut(), input.len() as CK_ULONG);
    if direction == CKF_ENCRYPT {
        check(call!(module, C_EncryptInit, session, &mut gcm, key))?;
        query_then_fetch(|output, length| call!(module, C_Encrypt, session, data, size, output, length))
    } else {
        check(call!(module, C_DecryptInit, session, &mut gcm, key))?;
        query_then_fetch(|output, length| call!(module, C_Decrypt, session, data, size, output, length))
    }
}

/// A wrapped AES key, and the key that unwraps it.
struct Envelope<'a> {
    module: &'a Module,
    unwrapping: CK_OBJECT_HANDLE,
    wrapped: Vec<u8>,
}

impl Envelope<'_> {
    fn new(module: &Module, session: CK_SESSION_HANDLE) -> Envelope<'_> {
        let template = [number(CKA_VALUE_LEN, 32), yes(CKA_WRAP), yes(CKA_UNWRAP), yes(CKA_TOKEN)];
        let unwrapping = module.generate(session, CKM_AES_KEY_GEN, &template).expect("a wrapping key");
        let wrapped =
            module.wrap(session, mechanism(CKM_AES_KEY_WRAP), unwrapping, module.generate_aes_key(session));
        Envelope { module, unwrapping, wrapped: wrapped.expect("C_WrapKey") }
    }

    /// Unwraps the data key, encrypts with it, and destroys it. Returns its handle.
    fn seal(&self, session: CK_SESSION_HANDLE, round: u8) -> CK_OBJECT_HANDLE {
        let Envelope { module, unwrapping, wrapped } = self;
        let template = [
            number(CKA_CLASS, CKO_SECRET_KEY),
            number(CKA_KEY_TYPE, CKK_AES),
            yes(CKA_ENCRYPT),
            bytes(CKA_ID, &[round]),
        ];
        let key = module.unwrap(session, mechanism(CKM_AES_KEY_WRAP), *unwrapping, wrapped, &template);
        let key = key.expect("C_UnwrapKey");
        gcm(module, (session, key), (CKF_ENCRYPT, round), &vec![7; round.into()]).expect("a ciphertext");
        module.destroy(session, key).expect("C_DestroyObject");
        key
    }
}

#[test]
fn aes_gcm_takes_one_round_trip() {
    let token = RemoteToken::with_one_key_pair();
    let module = token.load_module();
    let session = module.user();
    let key = (session, module.generate_aes_key(session));
    let plaintext = |round| vec![round; 100 * usize::from(round)];
    let encrypt = |round| gcm(&module, key, (CKF_ENCRYPT, round), &plaintext(round)).expect("a ciphertext");
    assert_steady_state(&token, "AES-GCM encryption", 1, |round| drop(encrypt(round)));
    let ciphertexts: Vec<_> = (1..=WARM_UP_ROUNDS + MEASURED_ROUNDS).map(encrypt).collect();
    assert_steady_state(&token, "AES-GCM decryption", 1, |round| {
        let ciphertext = &ciphertexts[usize::from(round) - 1];
        assert_eq!(gcm(&module, key, (CKF_DECRYPT, round), ciphertext), Ok(plaintext(round)));
    });
}

#[test]
fn signature_takes_one_round_trip() {
    let token = RemoteToken::with_one_key_pair();
    let module = token.load_module();
    let kept = module.user();
    let found = module.find(kept, &[number(CKA_CLASS, CKO_PRIVATE_KEY)]).expect("a search");
    let keys = [found[0], module.generate_ec_pair(kept, P256).private];
    let data = [7; 100].as_ptr().cast_mut();
    let start = |session, round: u8| {
        let key = keys[usize::from(round % 2)];
        assert_eq!(call!(module, C_SignInit, session, &mut mechanism(CKM_ECDSA_SHA256), key), CKR_OK);
    };
    let sign = |session, round: u8| {
        start(session, round);
        query_then_fetch(|output, length| call!(module, C_Sign, session, data, round.into(), output, length))
            .expect("a signature");
    };
    assert_steady_state(&token, "a signature, two keys in turn", 1, |round| sign(kept, round));
    assert_steady_state(&token, "a signature in a new session", 1, |round| {
        with_new_session(&module, |session| sign(session, round));
    });
    assert_steady_state(&token, "a multi-part signature", 1, |round| {
        start(kept, round);
        assert_eq!(call!(module, C_SignUpdate, kept, data, round.into()), CKR_OK);
        query_then_fetch(|output, length| call!(module, C_SignFinal, kept, output, length))
            .expect("a signature");
    });
}

#[test]
fn new_key_costs_only_its_own_round_trips() {
    let token = RemoteToken::with_key_pairs();
    let module = token.load_module();
    let session = module.user();
    let keys = module.find(session, &[number(CKA_CLASS, CKO_PRIVATE_KEY)]).expect("a search");
    let sign = |key| {
        let data = [7; 32].as_ptr().cast_mut();
        assert_eq!(call!(module, C_SignInit, session, &mut mechanism(CKM_ECDSA), key), CKR_OK);
        query_then_fetch(|output, length| call!(module, C_Sign, session, data, 32, output, length))
            .expect("a signature");
    };
    assert_steady_state(&token, "a first signature", 2, |round| sign(keys[usize::from(round)]));
    assert_steady_state(&token, "a new token key, and a signature with an old one", 2, |round| {
        let aes = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES), yes(CKA_TOKEN)];
        let made = match round % 2 {
            0 => {
                module.generate(session, CKM_AES_KEY_GEN, &[&aes[..], &[number(CKA_VALUE_LEN, 32)]].concat())
            }
            _ => module.create(session, &[&aes[..], &[bytes(CKA_VALUE, &[round; 32])]].concat()),
        };
        made.expect("a key");
        sign(keys[0]);
    });
    let wrapping = module.aes_wrapping_key(session);
    assert_steady_state(&token, "generate, wrap, encrypt, destroy", 3, |round| {
        let (key, mut wrapped, by) =
            (module.generate_aes_key(session), [0; 40], &mut mechanism(CKM_AES_KEY_WRAP));
        assert_eq!(
            call!(module, C_WrapKey, session, by, wrapping, key, wrapped.as_mut_ptr(), &mut 40),
            CKR_OK
        );
        gcm(&module, (session, key), (CKF_ENCRYPT, round), b"data").expect("a ciphertext");
        module.destroy(session, key).expect("C_DestroyObject");
    });
}

#[test]
fn envelope_takes_two_round_trips() {
    let token = RemoteToken::with_one_key_pair();
    let module = token.load_module();
    let kept = module.user();
    let envelope = Envelope::new(&module, kept);
    assert_steady_state(&token, "an envelope", 2, |round| _ = envelope.seal(kept, round));
    assert_steady_state(&token, "an envelope in a new session", 2, |round| {
        with_new_session(&module, |session| _ = envelope.seal(session, round));
    });
}

/// Another thread's request may carry the destruction, and arrive later than the question about the key.
#[test]
fn envelopes_of_other_threads_cost_no_round_trips_and_revive_no_key() {
    const THREADS: u64 = 4;
    const ROUNDS: u8 = 40;
    let token = RemoteToken::with_one_key_pair();
    let module = token.load_module();
    let envelope = Envelope::new(&module, module.user());
    let work = || {
        with_new_session(&module, |session| {
            for round in 1..=ROUNDS {
                let key = envelope.seal(session, round);
                std::thread::yield_now();
                assert_eq!(call!(module, C_GetObjectSize, session, key, &mut 0), CKR_OBJECT_HANDLE_INVALID);
            }
        })
    };
    work();
    let count = token
        .relay
        .count_round_trips(|| std::thread::scope(|scope| (0..THREADS).for_each(|_| drop(scope.spawn(work)))));
    // Each round has an envelope and a question. Each thread may also open a connection and a session.
    assert_round_trips("envelopes in 4 threads", count, THREADS * (3 * u64::from(ROUNDS) + 5));
}

#[test]
fn key_stays_destroyed_if_the_service_refuses_a_deferred_destruction() {
    let (directory, config) = cheap_config();
    let _service = Service::start(&config);
    let (mut pass, mut destructions) = (forward_to(socket(&config)), 0);
    let (proxy, client) = (directory.path().join("proxy"), directory.path().join("client.toml"));
    start_mock_service(&proxy, move |message| {
        let destroys = message.len() != GREETING_LENGTH && Call::read(message).name == "C_DestroyObject";
        destructions += u32::from(destroys);
        if destroys && destructions > 1 { encode_response(CKR_HOST_MEMORY, &[]) } else { pass(message) }
    });
    std::fs::write(&client, format!("[[slot]]\nservice = \"unix:{}\"\n", proxy.display())).expect("a file");
    let module = load_client_module(&client);
    module.create_token();
    let session = module.user();
    let envelope = Envelope::new(&module, session);
    let key = [1, 2].map(|round| envelope.seal(session, round))[1];
    let encrypt = || gcm(&module, (session, key), (CKF_ENCRYPT, 3), b"data");
    assert_eq!([encrypt(), encrypt()], [Err(CKR_DEVICE_REMOVED), Err(CKR_KEY_HANDLE_INVALID)]);
}

#[test]
fn init_call_notices_the_size_of_an_unwrapped_key() {
    let token = RemoteToken::with_one_key_pair();
    let module = token.load_module();
    let session = module.user();
    let (wrapping, key_wrap) = (module.aes_wrapping_key(session), mechanism(CKM_AES_KEY_WRAP));
    let template = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES), yes(CKA_SIGN)];
    let codes = [16, 32].map(|size| {
        let attributes = [number(CKA_VALUE_LEN, size), yes(CKA_EXTRACTABLE)];
        let key = module.generate(session, CKM_AES_KEY_GEN, &attributes).expect("a key");
        let wrapped = module.wrap(session, key_wrap, wrapping, key).expect("C_WrapKey");
        let key = module.unwrap(session, key_wrap, wrapping, &wrapped, &template).expect("C_UnwrapKey");
        let signing = module.session(RW).expect("C_OpenSession");
        call!(module, C_SignInit, signing, &mut mechanism(CKM_AES_XCBC_MAC), key)
    });
    assert_eq!(codes, [CKR_OK, CKR_KEY_SIZE_RANGE]);
}

#[test]
fn suspension_reaches_a_new_session_and_ends_the_deferral() {
    let token = RemoteToken::with_one_key_pair();
    let module = token.load_module();
    let kept = module.user();
    let key = module.find(kept, &[number(CKA_CLASS, CKO_PRIVATE_KEY)]).expect("a search")[0];
    assert_eq!(keys::sign(&module, kept, key), CKR_OK);
    token.strongroom(&["key", "suspend", "key-0"]).expect_success();
    with_new_session(&module, |session| {
        wait_until("the key is suspended", || {
            keys::sign(&module, session, key) == CKR_KEY_FUNCTION_NOT_PERMITTED
        });
    });
    let code = call!(module, C_SignInit, kept, &mut mechanism(CKM_ECDSA), key);
    assert_eq!(code, CKR_KEY_FUNCTION_NOT_PERMITTED);
}
