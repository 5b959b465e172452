//! Tests of the admin protocol: message encoding, streaming, and what an unauthenticated client can access.

use super::serve;
use crate::admin::AdminClient;
use crate::callers::Caller;
use crate::counters::ConnectionCounters;
use crate::gate::RequestGate;
use crate::quota::AccountQuota;
use cryptoki_sys::*;
use std::os::unix::net::UnixListener;
use std::path::Path;
use strongroom_base::codec::{DecodeError, DecodeLimits, DecodeResult, Field, Fields, Reader, Writer};
use strongroom_base::error::{Error, Result};
use strongroom_base::seeded_rng::SeededRng;
use strongroom_client::admin::Session;
use strongroom_crypto::{Hash, Secret};
use strongroom_model::config::{Address, RemoteSlot, SlotConfig};
use strongroom_model::mechanism::{Mechanism, Params, all};
use strongroom_model::object::{Template, Value};
use strongroom_model::token::{Role, SlotSettings, UserListing};
use strongroom_model::{Id, Purpose};
use strongroom_session::Library;
use strongroom_session::application::ApplicationHost;
use strongroom_token::Access;

const PASSWORD: &[u8] = b"pw-of-all";
const MAX_REQUEST_LENGTH: usize = 1 << 20;

fn decode_message<T: Field>(message: &[u8]) -> DecodeResult<T> {
    let limits = DecodeLimits::new(1000, |_| Ok(()));
    let mut reader = Reader::new(message, &limits);
    let value = T::read(&mut reader)?;
    reader.check_fully_consumed().map(|()| value)
}

fn encode(value: &dyn Field) -> Vec<u8> {
    let mut writer = Writer::with_prefix(Vec::new());
    value.write(&mut writer);
    writer.finish()
}

fn assert_round_trips<T: Field + PartialEq + std::fmt::Debug>(value: T) {
    assert_eq!(decode_message(&encode(&value)), Ok(value));
}

#[test]
fn values_round_trip() {
    assert_round_trips((true, vec![Some("text".to_owned()), None]));
    assert_round_trips((u64::MAX, (Secret::from(PASSWORD), Id([7; 16]))));
    assert_round_trips(UserListing { name: "alice".into(), role: Role::Officer });
    assert_round_trips(SlotSettings { max_failures: 5, token_ivs: true });
    assert_round_trips(vec![
        Purpose::Encrypt,
        Purpose::Decrypt,
        Purpose::Digest,
        Purpose::Sign,
        Purpose::Verify,
    ]);
    let template: Template = vec![
        (CKA_TOKEN, Value::Bool(true)),
        (CKA_CLASS, Value::Ulong(CKO_SECRET_KEY)),
        (CKA_LABEL, Value::Bytes(vec![0, 255])),
        (CKA_VALUE, Value::Secret(Secret::from(PASSWORD))),
        (CKA_END_DATE, Value::Date(Some(*b"20991231"))),
        (CKA_START_DATE, Value::Date(None)),
        (CKA_ALLOWED_MECHANISMS, Value::Mechanisms(vec![7, 8])),
        (CKA_WRAP_TEMPLATE, Value::Template(vec![])),
    ];
    assert_round_trips(template);
    assert_round_trips::<Vec<Result<Value>>>(vec![Err(Error::AttributeSensitive), Ok(Value::Bool(false))]);
    let (hash, mgf, label, aad) = (Hash::Sha3_256, Hash::Sha1, vec![1], vec![2]);
    for params in [
        Params::None,
        Params::Iv(vec![3; 16]),
        Params::MacLength(8),
        Params::Pss { hash, mgf, salt_length: 32 },
        Params::Oaep { hash, mgf, label: label.clone() },
        Params::RsaAes { key_bits: 256, hash, mgf, label },
        Params::Ctr { counter_bits: 128, block: [4; 16] },
        Params::Gcm { iv: [5; 12][..].into(), aad: aad.clone(), tag_bits: 128 },
        Params::Ccm { data_length: 9, nonce: vec![6; 12], aad: aad.clone(), tag_length: 16 },
        Params::ChaCha20 { block: 7, nonce: vec![8; 12] },
        Params::ChaCha20Poly1305 { nonce: [9; 12], aad },
        Params::SignContext { deterministic: true, context: vec![10], hash: Some(hash) },
    ] {
        assert_round_trips(params);
    }
}

/// The CLI and the service may be of different versions, so this encoding must not change.
#[test]
fn request_encoding_is_stable() {
    let mut request = Writer::with_prefix(Vec::new());
    let kinds = vec![CKA_LABEL];
    request.fields(&[("call", &"attributes".to_owned()), ("object", &7u64), ("kinds", &kinds)]);
    assert_eq!(request.finish(), b"\xa3\x64call\x6aattributes\x66object\x07\x65kinds\x81\x03");
}

#[test]
fn unknown_names_are_reported() {
    let unknown = |name: &str| DecodeError::Unknown(name.to_owned());
    let mechanism: DecodeResult<&'static Mechanism> = decode_message(&encode(&"OF_TOMORROW".to_owned()));
    assert_eq!(mechanism.err(), Some(unknown("OF_TOMORROW")));
    assert_eq!(decode_message::<Role>(b"\xa1\x64kind\x65guest"), Err(unknown("guest")));
    assert_eq!(decode_message::<Role>(b"\xa2\x64kind\x64user\x65until\x07"), Err(unknown("until")));
    assert_eq!(decode_message::<Role>(b"\xa0"), Err(DecodeError::Malformed));
}

#[test]
fn list_item_limit_is_enforced() {
    assert_eq!(
        decode_message::<Vec<()>>(b"\x9b\xff\xff\xff\xff\xff\xff\xff\xff"),
        Err(DecodeError::Malformed)
    );
    assert_eq!(decode_message::<Vec<()>>(&encode(&vec![(); 1000])), Ok(vec![(); 1000]));
    assert_eq!(decode_message::<Vec<()>>(&encode(&vec![(); 1001])), Err(DecodeError::Malformed));
    let nested = vec![vec![(); 500]; 2];
    assert_eq!(
        decode_message::<Vec<Vec<()>>>(&encode(&nested)),
        Err(DecodeError::Malformed),
        "1002 items together"
    );
}

/// Starts an admin server, and runs `f` with a client session to it. The client may log in only as one of `users` (any
/// user if empty). The token has the officer `so`, and the users `user` and `bob` with one key each.
fn with_service_session(users: &[&str], f: impl FnOnce(&Session, &Path)) {
    let directory = tempfile::tempdir().unwrap();
    let host = ApplicationHost::new(vec![SlotConfig::for_test(directory.path())]).unwrap();
    initialize_token(&host);
    let socket = directory.path().join("socket");
    let listener = UnixListener::bind(&socket).unwrap();
    let users: Vec<_> = users.iter().map(|name| (*name).to_owned()).collect();
    std::thread::scope(|scope| {
        let served = scope.spawn(|| {
            let counts = ConnectionCounters::for_current_thread();
            let client = listener.accept().unwrap().0;
            // Close the listener, so that the client's health probe (a second connection, made during slow calls) fails
            // at once. An unanswered probe would make the service look hung.
            drop(listener);
            std::io::Read::read_exact(&mut &client, &mut [0]).unwrap();
            let caller = Caller::local(Default::default(), u32::MAX, users);
            serve(
                &host,
                None,
                &mut strongroom_client::transport::stream::Stream::plain(client),
                AdminClient { caller: &caller, counts: &counts, quota: &AccountQuota::privileged() },
                &RequestGate::default(),
                MAX_REQUEST_LENGTH,
            )
        });
        let slot = RemoteSlot {
            id: 0,
            service: vec![Address::Unix(socket.clone())],
            account: None,
            identity: None,
            service_slot: 0,
            prefetch: None,
            removable: false,
            discovery: true,
        };
        let session = Session::connect(&slot).unwrap();
        f(&session, directory.path());
        drop(session);
        served.join().unwrap().unwrap();
    });
}

fn initialize_token(host: &ApplicationHost) {
    let application = host.create_application().unwrap();
    application.initialize().unwrap();
    application.mark_privileged();
    application.run(|| {
        let library = Library::current().unwrap();
        library.init_token(0, PASSWORD, "shared").unwrap();
        let session = library.open_session(0, true).unwrap();
        library.login(session, CKU_SO, None, PASSWORD).unwrap();
        let login = library.current_login(0).unwrap();
        let access = Access { login: login.as_ref(), write: true, session };
        for name in ["user", "bob"] {
            library.token(0).unwrap().create_user(access, name, Role::User, PASSWORD).unwrap();
        }
        library.logout(session).unwrap();
        for name in ["user", "bob"] {
            let local = Session::new(strongroom_session::admin::LocalSession::new(library, 0, usize::MAX));
            local.login(Role::User, name, PASSWORD).unwrap();
            local.generate_key(aes_key_gen_mechanism(), aes_key_template(name)).unwrap();
            local.logout().unwrap();
        }
    });
}

fn mechanism_named(name: &str) -> &'static Mechanism {
    all().find(|row| row.name.trim_start_matches("CKM_") == name).unwrap()
}

fn aes_key_gen_mechanism() -> &'static Mechanism {
    mechanism_named("AES_KEY_GEN")
}

fn aes_key_template(label: &str) -> Template {
    vec![
        (CKA_VALUE_LEN, Value::Ulong(32)),
        (CKA_TOKEN, Value::Bool(true)),
        (CKA_LABEL, Value::Bytes(label.as_bytes().to_vec())),
    ]
}

#[test]
fn unauthenticated_client_sees_only_public_data() {
    with_service_session(&["user"], |session, _| {
        let secret = [(CKA_CLASS, Value::Ulong(CKO_SECRET_KEY))];
        assert_eq!(session.find(secret.clone()), Ok(vec![]));
        assert_eq!(session.list(secret.clone(), [CKA_LABEL], usize::MAX), Ok((vec![], 0)));
        assert_eq!(
            session.generate_key(aes_key_gen_mechanism(), aes_key_template("new")),
            Err(Error::UserNotLoggedIn)
        );
        assert_eq!(session.trust(Id([1; 16]), true), Err(Error::UserNotLoggedIn));
        for handle in 0..100u64 {
            let seen = session.attributes(handle, [CKA_LABEL]);
            assert!(
                seen.is_err()
                    || session.attributes(handle, [CKA_PRIVATE]) == Ok(vec![Ok(Value::Bool(false))])
            );
        }
        let user = UserListing { name: "user".into(), role: Role::User };
        assert_eq!(
            (session.user("user"), session.user("bob"), session.user("so")),
            (Ok(Some(user)), Ok(None), Ok(None))
        );
        assert_eq!(session.has_other_users("user", Role::User), Ok(false));
        assert_eq!(
            (session.default_user(Role::User), session.default_user(Role::Officer)),
            (Ok(Some("user".into())), Ok(None))
        );
        assert_eq!(session.login(Role::User, "bob", PASSWORD), Err(Error::ActionProhibited));
        session.login(Role::User, "user", PASSWORD).unwrap();
        let found = session.find(secret).unwrap();
        assert_eq!(session.attributes(found[0], [CKA_LABEL]), Ok(vec![Ok(Value::Bytes(b"user".to_vec()))]));
        assert_eq!(found.len(), 1, "bob's key is bob's");
    });
}

#[test]
fn long_object_list_is_paginated() {
    with_service_session(&[], |session, _| {
        session.login(Role::User, "user", PASSWORD).unwrap();
        let objects = (0..MAX_REQUEST_LENGTH / 1024 + 5).map(|number| {
            let label = Value::Bytes(number.to_string().into_bytes());
            vec![(CKA_CLASS, Value::Ulong(CKO_DATA)), (CKA_TOKEN, Value::Bool(true)), (CKA_LABEL, label)]
        });
        session.create(objects.collect::<Vec<_>>(), []).unwrap();
        let data = [(CKA_CLASS, Value::Ulong(CKO_DATA))];
        let (mut all, more) = session.list(data.clone(), [CKA_LABEL], usize::MAX).unwrap();
        all.sort_by_key(|row| format!("{row:?}"));
        all.dedup();
        assert_eq!((all.len(), more), (MAX_REQUEST_LENGTH / 1024 + 5, 0));
        let (some, more) = session.list(data, [CKA_LABEL], MAX_REQUEST_LENGTH / 1024 + 1).unwrap();
        assert_eq!((some.len(), more), (MAX_REQUEST_LENGTH / 1024 + 1, 4));
    });
}

/// Streams `data` through an already started operation, and returns its output.
fn process_in_parts(session: &Session, purpose: Purpose, data: &[u8]) -> Result<Vec<u8>> {
    let mut all = Vec::new();
    for part in data.chunks(session.max_part_length()) {
        all.extend(session.update(purpose, part)?);
    }
    all.extend(session.end(purpose)?);
    Ok(all)
}

#[test]
fn long_ciphertext_is_verified_before_plaintext_is_released() {
    with_service_session(&[], |session, _| {
        session.login(Role::User, "user", PASSWORD).unwrap();
        let key = session.find([(CKA_LABEL, Value::Bytes(b"user".to_vec()))]).unwrap()[0];
        let gcm = Params::Gcm { iv: [5; 12][..].into(), aad: vec![2], tag_bits: 128 };
        let start = |purpose| session.start(purpose, mechanism_named("AES_GCM"), gcm.clone(), key).unwrap();
        let data: Vec<u8> = (0..3 * MAX_REQUEST_LENGTH + 5).map(|number| number as u8).collect();
        start(Purpose::Encrypt);
        let sealed = process_in_parts(session, Purpose::Encrypt, &data).unwrap();
        let (body, tag) = sealed.split_at(data.len());
        let check = |body: &[u8], tag: &[u8]| {
            start(Purpose::Decrypt);
            body.chunks(session.max_part_length()).try_for_each(|part| session.check(part, false))?;
            session.check(tag, true)
        };
        check(body, tag).unwrap();
        assert_eq!(process_in_parts(session, Purpose::Decrypt, body).unwrap(), data);
        // Verification fails if the tag is wrong, or if one byte of the ciphertext is altered.
        let mut wrong = body.to_vec();
        wrong[MAX_REQUEST_LENGTH] ^= 1;
        assert_eq!(check(body, &[0; 16]), Err(Error::EncryptedDataInvalid));
        assert_eq!(check(&wrong, tag), Err(Error::EncryptedDataInvalid));
        // No plaintext is released before the tag is verified, or for data other than what was verified.
        start(Purpose::Decrypt);
        session.check(&body[..9], false).unwrap();
        assert_eq!(session.update(Purpose::Decrypt, &body[..9]), Err(Error::EncryptedDataInvalid));
        check(body, tag).unwrap();
        assert_eq!(process_in_parts(session, Purpose::Decrypt, &wrong), Err(Error::EncryptedDataInvalid));
        check(body, tag).unwrap();
        session.update(Purpose::Decrypt, &body[..session.max_part_length()]).unwrap();
        assert_eq!(session.end(Purpose::Decrypt), Err(Error::EncryptedDataLenRange));
    });
}

#[test]
fn oversized_request_is_not_sent() {
    with_service_session(&[], |session, _| {
        let label = [(CKA_LABEL, Value::Bytes(vec![0; MAX_REQUEST_LENGTH]))];
        assert_eq!((session.find(label), session.is_closed()), (Err(Error::DataLenRange), false));
        assert_eq!(session.find([(CKA_LABEL, Value::Bytes(vec![0; 1000]))]), Ok(vec![]));
    });
}

/// Parsing a randomly corrupted request always terminates and stays within its limits.
#[test]
fn corrupted_requests_are_parsed_or_rejected() {
    let mut request = Writer::with_prefix(Vec::new());
    let (template, params) = (aes_key_template("label"), Params::MacLength(8));
    request.fields(&[("template", &template), ("params", &params), ("names", &vec!["alice".to_owned()])]);
    let (request, mut rng) = (request.finish(), SeededRng(24));
    for _ in 0..20_000 {
        let mut message = request.clone();
        for _ in 0..=rng.next_below(3) {
            let index = rng.next_below(message.len());
            message[index] = rng.next_below(256) as u8;
        }
        let limits = DecodeLimits::new(100, |_| Ok(()));
        if let Ok(mut fields) = Fields::read(&mut Reader::new(&message, &limits)) {
            let _: DecodeResult<Template> = fields.take("template");
            let _: DecodeResult<Params> = fields.take("params");
            let _: DecodeResult<Vec<String>> = fields.take("names");
        }
    }
}
