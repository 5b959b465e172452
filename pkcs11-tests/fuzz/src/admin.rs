//! The administration protocol: CBOR requests of the command, which the service executes.
//!
//! Every response must be a well-formed CBOR map.

use crate::fixture::PASSWORD;
use crate::mock_host::{self, Script};
use crate::service::{self, Client, RAW_STREAM, key};
use crate::{frame, join_messages, read_frame};
use cryptoki_sys::*;
use std::io::{Read, Write};
use strongroom_base::codec::{DecodeLimits, Field, Fields, Reader, Writer};
use strongroom_client::admin::{ADMIN_PROTOCOL_BYTE, Session};
use strongroom_crypto::{Hash, Secret};
use strongroom_model::mechanism::{self, Mechanism, Params};
use strongroom_model::object::{Template, Value, text};
use strongroom_model::token::Role;
use strongroom_model::{Id, Purpose};

/// The first byte of an input selects the login: 0 for the officer, 1 for a user, or none.
pub fn run(input: &[u8]) {
    let Some((&login, input)) = input.split_first() else { return };
    service::connect(|client| {
        client.stream.write_all(&[ADMIN_PROTOCOL_BYTE]).unwrap();
        if login == RAW_STREAM {
            return client.send_raw(input);
        }
        client.stream.read_exact(&mut [0]).unwrap();
        assert_eq!(call(client, &open_request()), Some(true));
        if let Some((role, name)) = [(Role::Officer, "so"), (Role::User, "user")].get(usize::from(login)) {
            let (call_name, name, password) = ("login".to_owned(), name.to_string(), Secret::from(PASSWORD));
            let request =
                encode(&[("call", &call_name), ("role", role), ("name", &name), ("password", &password)]);
            assert_eq!(call(client, &request), Some(true));
        }
        client.send_messages(input, call);
    });
}

/// Sends a request, and returns whether it succeeded. Returns `None` if the connection has ended.
fn call(client: &mut Client, message: &[u8]) -> Option<bool> {
    client.stream.write_all(&frame(&client.resolve(message, u64::to_be_bytes))).ok()?;
    let response = read_frame(&client.stream)?;
    let limits = DecodeLimits::new(usize::MAX, |_| Ok(()));
    let mut reader = Reader::new(&response, &limits);
    Fields::read(&mut reader).and_then(|_| reader.check_fully_consumed()).expect("a well-formed response");
    Some(response[1..].starts_with(b"\x65value"))
}

pub(crate) fn encode(fields: &[(&str, &dyn Field)]) -> Vec<u8> {
    let mut writer = Writer::with_prefix(Vec::new());
    writer.fields(fields);
    writer.finish()
}

fn open_request() -> Vec<u8> {
    encode(&[("call", &"open".to_owned()), ("slot", &0_u64)])
}

/// Records the requests that the client sends for each workload.
pub fn seeds() -> Vec<Vec<u8>> {
    let record = |workload: &Workload| {
        let script = mock_host::play(Script::default(), |slot| workload(&Session::connect(slot).unwrap()));
        script.requests
    };
    let conversations: Vec<_> = WORKLOADS.iter().map(record).collect();
    let logins =
        conversations.iter().flat_map(|messages| [0, 1, 2].map(|login| join_messages(login, messages)));
    logins.chain([[vec![RAW_STREAM], frame(&open_request()), frame(&conversations[0][0])].concat()]).collect()
}

fn find(id: CK_MECHANISM_TYPE) -> &'static Mechanism {
    mechanism::find(id).unwrap()
}

fn template() -> Template {
    vec![
        (CKA_TOKEN, Value::Bool(false)),
        (CKA_END_DATE, Value::Date(Some(*b"20991231"))),
        (CKA_ALLOWED_MECHANISMS, Value::Mechanisms(vec![CKM_AES_GCM])),
        text(CKA_LABEL, "new"),
    ]
}

fn secret_key() -> Template {
    let kind = vec![(CKA_CLASS, Value::Ulong(CKO_SECRET_KEY)), (CKA_KEY_TYPE, Value::Ulong(CKK_AES))];
    [template(), kind].concat()
}

fn encrypt(session: &Session, id: CK_MECHANISM_TYPE, params: Params, label: &str) {
    let _ = session.start(Purpose::Encrypt, find(id), params.clone(), key(label));
    let _ = (session.update(Purpose::Encrypt, [1; 32]), session.end(Purpose::Encrypt));
    let _ = session.start(Purpose::Decrypt, find(id), params, key(label));
    let _ = (session.check([1; 16], false), session.one_shot(Purpose::Decrypt, [1; 32]));
}

pub(crate) type Workload = fn(&Session);

/// Short sequences that together make every call of the protocol.
pub(crate) const WORKLOADS: &[Workload] = &[
    |session| _ = (session.info(), session.rules(), session.hosts(), session.checks_certificate_dates()),
    |session| _ = (session.user("bob"), session.logged_in(), session.default_user(Role::User)),
    |session| _ = (session.has_other_users("bob", Role::User), session.logout()),
    |session| _ = (session.login(Role::User, "bob", PASSWORD), session.confirm(PASSWORD)),
    |session| _ = (session.find([text(CKA_LABEL, "aes")]), session.is_own(key("aes"))),
    |session| _ = session.attributes(key("rsa"), [CKA_MODULUS, CKA_SIGN, CKA_PRIME_1, CKA_END_DATE]),
    |session| _ = session.list([], [CKA_LABEL, CKA_CLASS], 100),
    |session| _ = (session.modify(key("aes"), &template()[1..]), session.destroy([key("ec")])),
    |session| {
        let value = vec![(CKA_VALUE, Value::Secret([7; 32][..].into()))];
        let _ = session.create([[secret_key(), value].concat()], [vec![text(CKA_LABEL, "new")]]);
    },
    |session| {
        let length = vec![(CKA_VALUE_LEN, Value::Ulong(32))];
        let _ = session.generate_key(find(CKM_AES_KEY_GEN), [template(), length].concat());
        let curve = [(CKA_EC_PARAMS, Value::Bytes(b"\x06\x03\x2b\x65\x70".to_vec()))];
        let _ = session.generate_key_pair(find(CKM_EC_EDWARDS_KEY_PAIR_GEN), curve, template());
    },
    |session| {
        let params = Params::RsaAes { key_bits: 256, hash: Hash::Sha256, mgf: Hash::Sha256, label: vec![] };
        let _ = session.wrap_key(find(CKM_RSA_AES_KEY_WRAP), params, key("rsa-public"), key("generic"));
        let _ =
            session.unwrap_key(find(CKM_AES_KEY_WRAP), Params::None, key("aes"), [1; 40], secret_key(), []);
    },
    |session| _ = (session.share(key("ec"), ["bob".into()]), session.unshare(key("aes"), ["bob".into()])),
    |session| _ = (session.transfer(key("aes"), "bob"), session.trust(Id([1; 16]), true)),
    |session| _ = (session.rotate(key("aes")), session.versions(key("aes")), session.successor(key("aes"))),
    |session| _ = (session.prepare_rotation(key("ec")), session.finish_rotation(key("ec"))),
    |session| _ = (session.rotate_routinely(key("generic")), session.affected_versions(key("generic"))),
    |session| _ = (session.public_keys_of(key("ec")), session.predecessor(key("ec"))),
    |session| _ = (session.change_one_version(), session.is_certified(key("ec"))),
    |session| encrypt(session, CKM_AES_CBC_PAD, Params::Iv(vec![3; 16]), "aes"),
    |session| encrypt(session, CKM_AES_CTR, Params::Ctr { counter_bits: 32, block: [3; 16] }, "aes"),
    |session| {
        encrypt(
            session,
            CKM_AES_GCM,
            Params::Gcm { iv: [3; 12][..].into(), aad: vec![2], tag_bits: 128 },
            "aes",
        );
    },
    |session| {
        let params = Params::Ccm { data_length: 32, nonce: vec![3; 12], aad: vec![2], tag_length: 16 };
        encrypt(session, CKM_AES_CCM, params, "aes");
    },
    |session| {
        let params = Params::Oaep { hash: Hash::Sha256, mgf: Hash::Sha256, label: vec![1] };
        encrypt(session, CKM_RSA_PKCS_OAEP, params, "rsa-public");
    },
    |session| {
        let params = Params::Pss { hash: Hash::Sha256, mgf: Hash::Sha256, salt_length: 32 };
        let _ = session.start(Purpose::Verify, find(CKM_SHA256_RSA_PKCS_PSS), params, key("rsa-public"));
        let _ = (session.verify_update([1; 8]), session.verify_end([1; 256]));
    },
    |session| {
        let _ = session.start(
            Purpose::Verify,
            find(CKM_SHA256_HMAC_GENERAL),
            Params::MacLength(16),
            key("generic"),
        );
        let _ = session.verify_whole([1; 8], [1; 16]);
    },
];
