//! The administration protocol: the command's typed calls and administrative requests, which the service executes.
//!
//! Every response must be a well-formed CBOR map, and every report one that the command can read. A request that fails
//! must not change a record. After an input that has changed something, a backup of the token must verify and restore.

use crate::fixture::{APPROVERS, PASSWORD, key_approvers};
use crate::mock_host::{self, Script};
use crate::requests::Sample;
use crate::restore_check::assert_restorable;
use crate::service::{self, Client, RAW_STREAM, key};
use crate::{attribute_calls, frame, join_messages, read_frame};
use cryptoki_sys::*;
use std::io::{Read, Write};
use strongroom_base::codec::{DecodeLimits, Field, Fields, Reader, Writer};
use strongroom_client::admin::Session;
use strongroom_crypto::{Hash, Secret};
use strongroom_model::key_change::KeyChange;
use strongroom_model::mechanism::{self, Mechanism, Params};
use strongroom_model::object::closed::Dealing;
use strongroom_model::object::{Template, Value, text};
use strongroom_model::rotation::RotationMode;
use strongroom_model::token::Role;
use strongroom_model::{Id, Purpose};
use strongroom_protocol::admin::ADMIN_PROTOCOL_BYTE;
use strongroom_protocol::admin::envelope::{ADMINISTER_CALL, CHECK_CALL, OUTCOME_CALL};
use strongroom_protocol::admin::report::Report;
use strongroom_protocol::admin::requests::approvals::{ApproveRequest, ListRequests, RequestList};
use strongroom_protocol::admin::requests::audit::FollowAuditLog;
use strongroom_protocol::admin::requests::openings::encrypt_share;
use strongroom_protocol::admin::requests::users::LockUser;
use strongroom_protocol::admin::requests::{self, AdminRequest, Effect};

/// A message that begins with this byte is an administrative request: its name, a space, and its encoded arguments. The
/// target adds the rest, with a new ticket.
const ADMINISTER: u8 = b'!';
/// This message makes the approvers approve every pending request, because no mutation can sign one.
const APPROVE_ALL: &[u8] = b"approve";

/// Requests with these arguments are not sent. The host would pass the first to `getent`, and wait as long as the second
/// says. The target `command` decodes them.
const WITHHELD_ARGUMENTS: [&str; 2] = ["account", "timeout_seconds"];
/// The calls and requests that check a password. A wrong one is counted in the user's record.
const CHECKS_PASSWORD: [&str; 6] = [
    "login",
    "confirm",
    "change_password",
    "use_former_password",
    "enable_second_factor",
    "disable_second_factor",
];

/// The first byte of an input selects the login: 0 for the officer, 1 for a user, or none.
pub fn run(input: &[u8]) {
    let Some((&login, input)) = input.split_first() else { return };
    if WITHHELD_ARGUMENTS.iter().any(|name| input.windows(name.len()).any(|part| part == name.as_bytes())) {
        return;
    }
    service::connect_and_check(assert_restorable, |client| {
        client.stream.write_all(&[ADMIN_PROTOCOL_BYTE]).unwrap();
        if login == RAW_STREAM {
            return client.send_raw(input);
        }
        log_in(client, login);
        client.send_messages(input, send);
    });
}

fn log_in(client: &mut Client, login: u8) {
    client.stream.read_exact(&mut [0]).unwrap();
    assert!(call(client, &open_request()).is_some_and(|response| response.is_success));
    if let Some((role, name)) = [(Role::Officer, "so"), (Role::User, "user")].get(usize::from(login)) {
        assert!(call(client, &login_request(*role, name)).is_some_and(|response| response.is_success));
    }
}

fn send(client: &mut Client, message: &[u8]) -> Option<()> {
    match message {
        APPROVE_ALL => approve_all(client),
        [ADMINISTER, request @ ..] => {
            let (name, arguments) = request.split_at(request.iter().position(|byte| *byte == b' ')?);
            administer(client, str::from_utf8(name).ok()?, &arguments[1..]).map(drop)
        }
        [attribute_calls::MARKER, ..] => {
            attribute_calls::expand(message).iter().try_for_each(|request| call(client, request).map(drop))
        }
        _ => call(client, message).map(drop),
    }
}

struct Response {
    is_success: bool,
    /// The encoded report, if an administrative request was executed.
    report: Option<Vec<u8>>,
}

/// Sends a request, and checks the response. Returns `None` if the connection has ended, or must end.
fn call(client: &mut Client, message: &[u8]) -> Option<Response> {
    let (message, before) = (client.resolve(message, u64::to_be_bytes), service::digest());
    let is_administrative = field::<String>(&message, "call").is_some_and(|name| name == ADMINISTER_CALL);
    let name: String =
        field(&message, if is_administrative { "request" } else { "call" }).unwrap_or_default();
    let kind = requests::find(&name).filter(|_| is_administrative);
    client.needs_reset |= kind.is_some_and(|kind| kind.effect == Effect::Changes);
    client.stream.write_all(&frame(&message)).ok()?;
    let mut response = read_frame(&client.stream)?;
    while field::<Vec<u8>>(&response, "chunk").is_some() {
        // This stream never ends.
        (kind != Some(FollowAuditLog::KIND)).then_some(())?;
        response = read_frame(&client.stream)?;
    }
    let limits = DecodeLimits::new(usize::MAX, |_| Ok(()));
    let mut reader = Reader::new(&response, &limits);
    Fields::read(&mut reader).and_then(|_| reader.check_fully_consumed()).expect("a well-formed response");
    let (report, mut is_success) =
        (kind.and(field::<Vec<u8>>(&response, "value")), response[1..].starts_with(b"\x65value"));
    if let Some((kind, report)) = kind.zip(report.as_ref()) {
        is_success = (Sample::of(kind).check_report)(report).expect("a report that the command can read");
    }
    let may_change = is_success || CHECKS_PASSWORD.contains(&&*name);
    assert!(may_change || service::digest() == before, "{name} failed, but changed a record");
    Some(Response { is_success, report })
}

fn field<T: Field>(message: &[u8], name: &str) -> Option<T> {
    Fields::read(&mut Reader::new(message, &DecodeLimits::new(usize::MAX, |_| Ok(())))).ok()?.peek(name)
}

fn administer(client: &mut Client, name: &str, arguments: &[u8]) -> Option<Response> {
    call(client, &administer_request(name, arguments, Id::random().unwrap()))
}

fn administer_request(name: &str, arguments: &[u8], ticket: Id) -> Vec<u8> {
    let (call, name, arguments) = (ADMINISTER_CALL.to_owned(), name.to_owned(), arguments.to_vec());
    encode(&[("call", &call), ("request", &name), ("arguments", &arguments), ("ticket", &ticket)])
}

fn approve_all(client: &mut Client) -> Option<()> {
    let report = administer(client, ListRequests::KIND.name, &requests::encode(&ListRequests {}))?.report?;
    let pending = requests::decode::<Report<RequestList>>(&report, usize::MAX).unwrap().result.ok()?;
    for request in &pending.requests {
        for approver in &*APPROVERS {
            let share =
                Dealing::decode(&request.attachment).and_then(|dealing| dealing.decrypt_share(approver));
            let encrypt = |(share, recipient)| encrypt_share(&recipient, &request.statement, &share).unwrap();
            let attachment = share.ok().zip(request.share_recipient).map(encrypt).unwrap_or_default();
            let approval = approver.sign(&request.statement).unwrap();
            let arguments = requests::encode(&ApproveRequest { id: request.id(), approval, attachment });
            administer(client, ApproveRequest::KIND.name, &arguments)?;
        }
    }
    Some(())
}

/// Sends requests on one connection, and returns the reports of the administrative ones.
pub(crate) fn collect_reports(login: u8, samples: &[&Sample]) -> Vec<Option<Vec<u8>>> {
    let mut reports = Vec::new();
    service::connect(|client| {
        client.stream.write_all(&[ADMIN_PROTOCOL_BYTE]).unwrap();
        log_in(client, login);
        reports.extend(samples.iter().map(|one| administer(client, one.kind.name, &one.arguments)?.report));
    });
    reports
}

pub(crate) fn encode(fields: &[(&str, &dyn Field)]) -> Vec<u8> {
    let mut writer = Writer::with_prefix(Vec::new());
    writer.fields(fields);
    writer.finish()
}

fn open_request() -> Vec<u8> {
    encode(&[("call", &"open".to_owned()), ("slot", &0_u64)])
}

fn login_request(role: Role, name: &str) -> Vec<u8> {
    let (call, name, password) = ("login".to_owned(), name.to_owned(), Secret::from(PASSWORD));
    encode(&[("call", &call), ("role", &role), ("name", &name), ("password", &password)])
}

/// Records the requests that the client sends for each workload, and adds the administrative ones and those
/// for each attribute.
pub fn seeds() -> Vec<Vec<u8>> {
    let record = |workload: &Workload| {
        let script = mock_host::play(Script::default(), |slot| workload(&Session::connect(slot).unwrap()));
        script.requests
    };
    let mut conversations: Vec<_> = WORKLOADS.iter().map(record).collect();
    conversations.extend(administrative_conversations());
    let logins =
        conversations.iter().flat_map(|messages| [0, 1, 2].map(|login| join_messages(login, messages)));
    let attributes = attribute_calls::seeds().into_iter().map(|messages| join_messages(1, &messages));
    let raw = [vec![RAW_STREAM], frame(&open_request()), frame(&conversations[0][0])].concat();
    logins.chain(attributes).chain([raw]).collect()
}

/// Returns each request by itself, and sequences in which one request prepares the next.
fn administrative_conversations() -> Vec<Vec<Vec<u8>>> {
    let message = |name: &str| match requests::find(name) {
        Some(kind) => [&[ADMINISTER], name.as_bytes(), b" ", &Sample::of(kind).arguments].concat(),
        None => APPROVE_ALL.to_vec(),
    };
    let sequences = [
        "invite_client list_clients renew_client revoke_client",
        "set_quorum list_requests approve set_quorum begin_request create_user finish_request approve create_user",
        "request_opening approve_request approve close_key",
        "request_opening cancel_request",
        "lock_user unlock_user request_reset list_resets approve_reset cancel_reset",
        "enable_second_factor disable_second_factor",
        "drain undo_drain",
    ];
    let sequences = requests::all().map(|kind| kind.name).chain(sequences);
    let mut conversations: Vec<Vec<_>> =
        sequences.map(|names| names.split(' ').map(message).collect()).collect();
    let (lock, ticket) = (Sample::of(LockUser::KIND), Id([1; 16]));
    let (check, outcome, name) = (CHECK_CALL.to_owned(), OUTCOME_CALL.to_owned(), lock.kind.name.to_owned());
    conversations.push(vec![
        encode(&[("call", &check), ("request", &name), ("user", &"so".to_owned())]),
        administer_request(&name, &lock.arguments, ticket),
        encode(&[("call", &outcome), ("ticket", &ticket)]),
    ]);
    conversations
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
        let _ = session.generate_key_pair(find(CKM_EC_EDWARDS_KEY_PAIR_GEN), curve.into(), template());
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
    |session| _ = (session.change_all_versions(), session.padded_labels("aes".to_owned())),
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
    |session| _ = (session.approvers(), session.second_factor("bob"), session.unconfirmed_members()),
    |session| _ = session.set_key_approvers(key("closed"), 3_usize, key_approvers().keys()),
    |session| _ = session.rotate_key(key("ec"), RotationMode::Routine { is_public_key_in_use: Some(true) }),
    |session| _ = session.change_key(key("ec"), [text(CKA_LABEL, "ec")], KeyChange::Destroy(vec![key("ec")])),
];
