//! Gives each attribute a value of each other type, and of extreme lengths, through each protocol. An ill-typed value
//! must be refused and change nothing. Whatever the token accepts must survive a backup and a restore.

mod clients;
mod p11_kit;

use clients::{Call, Client, LibraryClient, TypedClient};
use cryptoki_sys::*;
use p11_kit::P11KitClient;
use pkcs11_tests::cheap_config;
use pkcs11_tests::cli::{RunCommand, combined_output, words};
use pkcs11_tests::keys::ED25519;
use pkcs11_tests::officer::Machine;
use pkcs11_tests::service::{Service, socket};
use strongroom_model::object::attribute::{AttributeShape, KNOWN_ATTRIBUTES, MAX_VALUE_LENGTH};
use strongroom_model::object::{AttributeType, Template, Value};

/// The first length that overflows 16 bits.
const LONG_LENGTH: usize = 1 << 16;
/// The codes that blame the template. Any other would mean that the value got further, or was never looked at.
const REFUSALS: [CK_RV; 6] = [
    CKR_ATTRIBUTE_VALUE_INVALID,
    CKR_ATTRIBUTE_TYPE_INVALID,
    CKR_ATTRIBUTE_READ_ONLY,
    CKR_TEMPLATE_INCONSISTENT,
    CKR_TEMPLATE_INCOMPLETE,
    CKR_CURVE_NOT_SUPPORTED,
];
const INTERNAL_ERRORS: [CK_RV; 4] =
    [CKR_GENERAL_ERROR, CKR_FUNCTION_FAILED, CKR_DEVICE_ERROR, CKR_DEVICE_REMOVED];

#[test]
fn c_calls_on_a_token_file() {
    let token = ServedToken::initialize();
    check_all_values(&token, &LibraryClient::log_in(&token.host.config));
}

#[test]
fn c_calls_at_a_service() {
    let token = ServedToken::initialize();
    check_all_values(&token, &LibraryClient::log_in(&token.service.client));
}

#[test]
fn p11_kit_calls() {
    let token = ServedToken::initialize();
    check_all_values(&token, &P11KitClient::log_in(&socket(&token.host.config)));
}

#[test]
fn typed_calls() {
    let token = ServedToken::initialize();
    check_all_values(&token, &TypedClient::log_in(&token.service.client));
}

#[test]
fn a_value_that_exceeds_its_p11_kit_format_ends_the_connection() {
    let token = ServedToken::initialize();
    let before = token.read_state();
    let value = Value::Bytes(vec![b'9'; 300]);
    for &(kind, name, _) in KNOWN_ATTRIBUTES.iter().filter(|(kind, ..)| !p11_kit::fits_format(*kind, &value))
    {
        let client = P11KitClient::log_in(&socket(&token.host.config));
        let result = client.send(&Call::Create, with_value(secret_key(), kind, &value));
        assert_eq!(result, Err(p11_kit::CONNECTION_CLOSED), "{name}");
    }
    assert!(token.read_state() == before);
}

#[test]
fn the_longest_value_is_restored_and_no_protocol_accepts_a_longer_one() {
    let token = ServedToken::initialize();
    let local = LibraryClient::log_in(&token.host.config);
    let clients: [(&str, &dyn Client); 4] = [
        ("token file", &local),
        ("service", &LibraryClient::log_in(&token.service.client)),
        ("p11-kit", &P11KitClient::log_in(&socket(&token.host.config))),
        ("typed", &TypedClient::log_in(&token.service.client)),
    ];
    let object = |length| with_value(data_object(), CKA_VALUE, &Value::Bytes(vec![7; length]));
    let before = token.read_state();
    for (name, client) in clients {
        let result = client.send(&Call::Create, object(MAX_VALUE_LENGTH + 1));
        assert_eq!(result, Err(CKR_ATTRIBUTE_VALUE_INVALID), "{name}");
    }
    assert!(token.read_state() == before);
    local.send(&Call::Create, object(MAX_VALUE_LENGTH)).expect("the longest value");
    token.assert_restorable();
}

fn check_all_values(token: &ServedToken, client: &dyn Client) {
    let values = [sample_values(), client.extra_values()].concat();
    let cases = KNOWN_ATTRIBUTES
        .iter()
        .flat_map(|&(kind, name, shape)| values.iter().map(move |value| Case { kind, name, shape, value }));
    let (well_typed, ill_typed): (Vec<_>, Vec<_>) = cases
        .filter(|case| client.can_send(case.kind, case.value))
        .partition(|case| client.is_well_typed(case.shape, case.value));
    check_ill_typed(token, client, &ill_typed);
    store_well_typed(client, &well_typed);
    token.assert_restorable();
}

fn check_ill_typed(token: &ServedToken, client: &dyn Client, cases: &[Case<'_>]) {
    let prepared: Vec<_> =
        operations(client).map(|operation| (operation, operation.prepare(client))).collect();
    let before = token.read_state();
    let mut faults = Vec::new();
    for (operation, (call, template)) in prepared {
        // Long values are slow to send, so one operation has to do for them.
        let takes_long = operation == Operation::ModifyPublicObject;
        for case in cases.iter().filter(|case| takes_long || case.length() < LONG_LENGTH) {
            let result = client.send(&call, with_value(template.clone(), case.kind, case.value));
            if !result.is_err_and(|code| REFUSALS.contains(&code)) {
                faults.push(format!("{operation:?}, {case}: {result:x?}"));
            }
        }
    }
    assert!(faults.is_empty(), "{} ill-typed values were not refused:\n{}", faults.len(), faults.join("\n"));
    assert!(token.read_state() == before, "a refused call has changed the token");
}

/// The token may refuse these values too, but each operation must accept any label.
fn store_well_typed(client: &dyn Client, cases: &[Case<'_>]) {
    for operation in operations(client) {
        let (mut call, template) = operation.prepare(client);
        for case in cases.iter().filter(|case| case.is_extreme()) {
            let result = client.send(&call, with_value(template.clone(), case.kind, case.value));
            let is_fault =
                result.is_err_and(|code| case.kind == CKA_LABEL || INTERNAL_ERRORS.contains(&code));
            assert!(!is_fault, "{operation:?}, {case}: {result:x?}");
            // The next value must not overwrite this one before the backup.
            if result.is_ok() && matches!(call, Call::Modify(_)) {
                (call, _) = operation.prepare(client);
            }
        }
    }
}

/// Returns values that have each type's form in C, and lengths that overflow 8 and 16 bits. The empty one is also a
/// template, and the longest also a list of mechanisms. No length is a positive multiple of the size of CK_ATTRIBUTE,
/// because a C function would follow the pointers in such a template.
fn sample_values() -> Vec<Value> {
    vec![
        Value::Bool(true),
        Value::Ulong(u64::MAX),
        Value::Bytes(Vec::new()),
        Value::Bytes(vec![b'9'; 300]),
        Value::Bytes(vec![0xff; LONG_LENGTH]),
        Value::Date(Some(*b"99991231")),
    ]
}

struct Case<'a> {
    kind: AttributeType,
    name: &'static str,
    shape: AttributeShape,
    value: &'a Value,
}

impl Case<'_> {
    fn length(&self) -> usize {
        self.value.with_c_bytes(<[u8]>::len)
    }

    /// Leaves out flags and byte strings of ordinary lengths, because storing objects takes most of the time.
    fn is_extreme(&self) -> bool {
        match self.shape {
            AttributeShape::Bool => false,
            AttributeShape::Bytes | AttributeShape::Secret => matches!(self.length(), 0 | LONG_LENGTH),
            _ => true,
        }
    }
}

impl std::fmt::Display for Case<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let value = format!("{:?}", self.value);
        write!(f, "{} = {value:.24} ({} bytes)", self.name, self.length())
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Operation {
    CreateKey,
    GenerateKey,
    GeneratePublicKey,
    GeneratePrivateKey,
    Unwrap,
    CopyKey,
    ModifyKey,
    /// Modifies a secret key whose CKA_PRIVATE is false, which is stored differently.
    ModifyPublicObject,
}

fn operations(client: &dyn Client) -> impl Iterator<Item = Operation> {
    use Operation::*;
    [
        CreateKey,
        GenerateKey,
        GeneratePublicKey,
        GeneratePrivateKey,
        Unwrap,
        CopyKey,
        ModifyKey,
        ModifyPublicObject,
    ]
    .into_iter()
    .filter(|operation| *operation != CopyKey || client.can_copy())
}

impl Operation {
    /// Creates the key that the operation needs. Returns its call, and a template with which that succeeds.
    fn prepare(self, client: &dyn Client) -> (Call, Template) {
        let create = |template| client.send(&Call::Create, template).expect("a key");
        let public = token_object([(CKA_EC_PARAMS, Value::Bytes(ED25519.to_vec()))]);
        match self {
            Operation::CreateKey => (Call::Create, secret_key()),
            Operation::GenerateKey => (Call::Generate, token_object([(CKA_VALUE_LEN, Value::Ulong(16))])),
            Operation::GeneratePublicKey => (Call::GeneratePublic { private: Vec::new() }, public),
            Operation::GeneratePrivateKey => (Call::GeneratePrivate { public }, token_object([])),
            Operation::Unwrap => {
                (Call::Unwrap(create(with_value(secret_key(), CKA_UNWRAP, &Value::Bool(true)))), aes_class())
            }
            Operation::CopyKey => (Call::Copy(create(secret_key())), Vec::new()),
            Operation::ModifyPublicObject => {
                (Call::Modify(create(with_value(secret_key(), CKA_PRIVATE, &Value::Bool(false)))), Vec::new())
            }
            Operation::ModifyKey => (Call::Modify(create(secret_key())), Vec::new()),
        }
    }
}

fn token_object(attributes: impl Into<Template>) -> Template {
    with_value(attributes.into(), CKA_TOKEN, &Value::Bool(true))
}

fn data_object() -> Template {
    token_object([(CKA_CLASS, Value::Ulong(CKO_DATA))])
}

fn aes_class() -> Template {
    token_object([(CKA_CLASS, Value::Ulong(CKO_SECRET_KEY)), (CKA_KEY_TYPE, Value::Ulong(CKK_AES))])
}

/// The key that unwraps [`clients::WRAPPED_KEY`].
fn secret_key() -> Template {
    with_value(aes_class(), CKA_VALUE, &Value::Secret(Vec::from_iter(0..16).into()))
}

fn with_value(mut template: Template, kind: AttributeType, value: &Value) -> Template {
    template.retain(|(other, _)| *other != kind);
    template.push((kind, value.clone()));
    template
}

struct ServedToken {
    host: Machine,
    service: Service,
    _directory: tempfile::TempDir,
}

impl ServedToken {
    fn initialize() -> ServedToken {
        ServedToken::start(|host| drop(host.run(&["init"])))
    }

    fn start(create_token: impl FnOnce(&Machine)) -> ServedToken {
        let (directory, config) = cheap_config();
        // With the default size of a request, the longest values would never reach the token.
        let text = std::fs::read_to_string(&config).expect("the configuration");
        std::fs::write(&config, text + "[service]\nsocket = \"socket\"\nrequest_mib = 40\n")
            .expect("the configuration");
        let host = Machine::at(&config);
        create_token(&host);
        ServedToken { host, service: Service::start(&config), _directory: directory }
    }

    /// Runs `verify`, which must find no fault. Returns the number of records, and the attributes of each object.
    fn read_state(&self) -> (u64, Vec<Template>) {
        let records = self.host.run_for_json(&["verify"])["records"].as_u64().expect("a number");
        (records, TypedClient::log_in(&self.service.client).read_objects())
    }

    fn assert_restorable(&self) {
        let (backup, passphrase) = (self.host.path("all.backup"), self.host.path("passphrase"));
        std::fs::write(&passphrase, "a passphrase for a backup").expect("a file");
        let run = |host: &Machine, line| {
            let arguments = [words(line), vec![backup.to_str().expect("a path")]].concat();
            let output = host.command(&arguments).arg("--passphrase-file").arg(&passphrase).run();
            let text = combined_output(&output);
            assert!(output.status.success() && !text.contains("cannot be read"), "{line}: {text}");
        };
        run(&self.host, "backup create --out");
        run(&self.host, "backup verify");
        let restored = ServedToken::start(|host| run(host, "backup restore"));
        assert!(restored.read_state() == self.read_state(), "the restored token differs");
    }
}
