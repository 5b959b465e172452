//! Holds the tables of typed calls and administrative requests, and the types that they carry, to the samples in
//! `conversations/VERSION/samples.txt`.
//!
//! Each sample passes through the decoder and the encoder of the current build, and must come out with all that it had.
//! So a name that is changed or removed fails, and so does a changed type or a new field that is required. A new call,
//! request or optional field passes.

use pkcs11_tests::conversation::pattern::Variables;
use pkcs11_tests::conversation::{cbor, find_recordings};
use pkcs11_tests::native::{receive, send};
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::{Arc, Mutex};
use strongroom_base::codec::{DecodeLimits, Field, Fields, Reader};
use strongroom_client::admin::Session;
use strongroom_managed::control::ClusterView;
use strongroom_managed::join::JoinRefusal;
use strongroom_managed::report::HostReport;
use strongroom_model::approval::Statement;
use strongroom_model::config::Config;
use strongroom_protocol::admin::calls::dispatch;
use strongroom_protocol::admin::envelope::Outcome;
use strongroom_protocol::admin::report::{Failure, Output, Report};
use strongroom_protocol::admin::requests::{self, AdminRequest, Effect, Execute};
use strongroom_protocol::directory::{MemberAddress, SignedMemberList};
use strongroom_server::control::ServiceState;

const MAX_ITEMS: usize = 1000;

/// A line `KIND NAME VALUE…` of a file of samples.
struct Sample<'a> {
    kind: &'a str,
    name: &'a str,
    values: Vec<Value>,
}

fn parse_sample(line: &str) -> Sample<'_> {
    let [kind, name, values] = line.splitn(3, ' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
    let values = serde_json::Deserializer::from_str(values).into_iter().collect::<Result<_, _>>();
    Sample { kind, name, values: values.unwrap_or_else(|error| panic!("{line}: {error}")) }
}

fn to_json(value: &dyn Field) -> Value {
    cbor::decode(&requests::encode(value)).expect("CBOR")
}

/// A connection to a mock service, which remembers the last request and responds with a given value.
struct MockService {
    session: Session,
    /// The value of the next response, which the service replaces with the request.
    exchanged: Arc<Mutex<Value>>,
    _directory: tempfile::TempDir,
}

impl MockService {
    fn start() -> MockService {
        let directory = tempfile::tempdir().expect("a directory");
        let (socket, config) = (directory.path().join("socket"), directory.path().join("config.toml"));
        std::fs::write(&config, format!("[[slot]]\nservice = \"unix:{}\"\n", socket.display()))
            .expect("a file");
        // The first request is `open`, whose value is the maximum length of a request.
        let (listener, exchanged) =
            (UnixListener::bind(socket).expect("a socket"), Arc::new(Mutex::new(json!(1 << 20))));
        let shared = Arc::clone(&exchanged);
        std::thread::spawn(move || {
            listener.incoming().flatten().for_each(|client| drop(serve(client, &shared)))
        });
        let config = Config::read(&config).expect("the configuration");
        MockService {
            session: Session::connect(&config.remote[0]).expect("a session"),
            exchanged,
            _directory: directory,
        }
    }

    /// Decodes the arguments as a service does, and makes the call as a client does. Returns the arguments that the
    /// client has sent, and its result as a service would send it.
    fn pass_call(&self, name: &str, arguments: &Value, result: &Value) -> Result<Vec<Value>, String> {
        *self.exchanged.lock().expect("the lock") = result.clone();
        let (arguments, limits) = (cbor::encode(arguments), DecodeLimits::new(MAX_ITEMS, |_| Ok(())));
        let mut fields = Fields::read(&mut Reader::new(&arguments, &limits)).expect("a map");
        let result = dispatch(self.session.connection().expect("a connection"), name, &mut fields)
            .map_err(|error| format!("a service cannot decode the call: {error:?}"))?
            .map_err(|error| format!("a client cannot decode the result: {error:?}"))?;
        let request = self.exchanged.lock().expect("the lock").take();
        if request["call"] != name {
            return Err(format!("a client sends {request}"));
        }
        Ok(vec![request, to_json(&*result)])
    }
}

fn serve(mut client: UnixStream, exchanged: &Mutex<Value>) -> std::io::Result<()> {
    let mut protocol = [0];
    client.read_exact(&mut protocol)?;
    client.write_all(&protocol)?;
    loop {
        let request = cbor::decode(&receive(&client)?).expect("CBOR");
        let value = std::mem::replace(&mut *exchanged.lock().expect("the lock"), request);
        send(&client, &cbor::encode(&json!({ "value": value })))?;
    }
}

/// A host that encodes each request again, and decodes its reply from a sample.
struct MockHost {
    arguments: Value,
    reply: Vec<u8>,
}

impl<R: AdminRequest> Execute<R> for MockHost {
    fn execute(&mut self, request: R) -> Result<R::Reply, Failure> {
        self.arguments = to_json(&request);
        requests::decode(&self.reply, MAX_ITEMS).map_err(|error| Failure::new(format!("{error:?}")))
    }
}

fn pass_request(name: &str, effect: Effect, arguments: &Value, reply: &Value) -> Result<Vec<Value>, String> {
    let kind = requests::find(name).ok_or("there is no such request")?;
    if kind.effect != effect {
        return Err(format!("its effect is now {:?}", kind.effect));
    }
    let mut host = MockHost { arguments: Value::Null, reply: cbor::encode(reply) };
    let reply = requests::dispatch(&mut host, kind, &cbor::encode(arguments))
        .map_err(|error| format!("a host cannot decode the request: {error:?}"))?
        .map_err(|failure| format!("a client cannot decode the reply: {}", failure.message))?;
    Ok(vec![host.arguments, to_json(&reply)])
}

fn pass_cbor<T: Field>(value: &Value) -> Result<Value, String> {
    let decoded = requests::decode::<T>(&cbor::encode(value), MAX_ITEMS);
    decoded.map(|decoded| to_json(&decoded)).map_err(|error| format!("it cannot be decoded: {error:?}"))
}

macro_rules! pass_json {
    ($type:ty, $value:expr) => {
        serde_json::from_value::<$type>($value.clone())
            .map(|decoded| json!(decoded))
            .map_err(|error| error.to_string())
    };
}

fn pass_value(name: &str, value: &Value) -> Result<Value, String> {
    match name {
        "report" => pass_cbor::<Report<Output>>(value),
        "outcome" => pass_cbor::<Outcome>(value),
        "chunk" => pass_cbor::<requests::backup::Chunk>(value),
        "statement" => pass_cbor::<Statement>(value),
        "member-list" => pass_cbor::<SignedMemberList>(value),
        "member-address" => pass_cbor::<MemberAddress>(value),
        "service-state" => pass_json!(ServiceState, value),
        "join-refusal" => pass_json!(JoinRefusal, value),
        "host-report" => pass_json!(HostReport, value),
        "cluster-view" => pass_json!(ClusterView, value),
        _ => panic!("unknown type: {name}"),
    }
}

fn check_sample(service: &MockService, line: &str) -> Result<(), String> {
    let (Sample { kind, name, values }, mut variables) = (parse_sample(line), Variables::default());
    let passed = match (kind, &values.iter().map(|value| variables.expand(value)).collect::<Vec<_>>()[..]) {
        ("call", [arguments, result]) => service.pass_call(name, arguments, result)?,
        ("read", [arguments, reply]) => pass_request(name, Effect::Reads, arguments, reply)?,
        ("change", [arguments, reply]) => pass_request(name, Effect::Changes, arguments, reply)?,
        ("value", [value]) => vec![pass_value(name, value)?],
        _ => panic!("unknown notation: {line}"),
    };
    variables.compare(&values.into(), &passed.into())
}

fn sample_lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
}

#[test]
fn released_calls_and_requests_keep_their_names_and_types() {
    let (service, mut faults) = (MockService::start(), Vec::new());
    for file in find_recordings("samples.txt") {
        let text = std::fs::read_to_string(&file).expect("samples");
        let check = |line| check_sample(&service, line).err().map(|error| format!("{line}\n    {error}"));
        faults.extend(sample_lines(&text).filter_map(check));
    }
    assert!(faults.is_empty(), "these released messages have changed:\n{}", faults.join("\n"));
}

/// A sample with a name that the build lacks is what a rename looks like to the test above.
#[test]
fn changed_names_and_types_are_detected() {
    let service = MockService::start();
    for line in [
        r#"call trust {"key":"0x01010101010101010101010101010101","trusted":true} null"#,
        r#"call user {"name":"a"} {"name":"a","role":{"kind":"user"}}"#,
        r#"change close_key {"key":1} {"openings":1,"requests":2}"#,
        r#"value host-report {"has_leader":true}"#,
    ] {
        assert_eq!(check_sample(&service, line), Ok(()));
    }
    for line in [
        r#"call former_name {} null"#,
        r#"call user {"former_name":"a"} null"#,
        r#"call user {"name":1} null"#,
        r#"call user {"name":"a"} {"name":"a","role":{"kind":"former_name"}}"#,
        r#"call user {"name":"a"} {"name":"a","role":{"kind":"user"},"former_name":null}"#,
        r#"change former_name {} null"#,
        r#"change close_key {"key":1,"former_name":1} {"openings":1,"requests":2}"#,
        r#"change close_key {"key":1} {"openings":1}"#,
        r#"read close_key {"key":1} {"openings":1,"requests":2}"#,
        r#"value host-report {"former_name":true}"#,
    ] {
        assert!(check_sample(&service, line).is_err(), "{line}");
    }
}

/// New calls and requests may change until they are released. Then they need samples too.
#[test]
fn release_has_a_sample_of_each_call_and_request() {
    let read =
        |path| std::fs::read_to_string(format!("{}/../{path}", env!("CARGO_MANIFEST_DIR"))).expect(path);
    let table = read("src/protocol/admin/calls.rs");
    let pattern = regex::Regex::new(r#"(?m)^ +\w+ fn \w+ as "(\w+)""#).expect("a pattern");
    let calls: Vec<_> = pattern.captures_iter(&table).map(|row| row.extract::<1>().1[0]).collect();
    assert!(calls.len() > 50, "only {} calls found: the scan is broken", calls.len());
    if read("CHANGELOG.md").contains(concat!("## ", env!("CARGO_PKG_VERSION"), " (unreleased)")) {
        return;
    }
    let files = find_recordings("samples.txt");
    let text: String = files.iter().map(|file| std::fs::read_to_string(file).expect("samples")).collect();
    let samples: Vec<_> = sample_lines(&text).map(parse_sample).collect();
    let has = |kinds: &[&str], name| samples.iter().any(|one| kinds.contains(&one.kind) && one.name == name);
    let mut missing: Vec<_> = calls.into_iter().filter(|name| !has(&["call"], *name)).collect();
    missing.extend(requests::all().map(|kind| kind.name).filter(|name| !has(&["read", "change"], *name)));
    assert!(missing.is_empty(), "add samples of {missing:?} to conversations/{}", env!("CARGO_PKG_VERSION"));
}
