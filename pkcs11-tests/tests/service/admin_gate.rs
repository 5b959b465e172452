//! Tests who may administer a token through its service, and what becomes of a change whose connection breaks.

mod broken_connections;
mod people;
mod refusals;

use pkcs11_tests::officer::Machine;
use serde_json::Value;
use strongroom_client::admin::Session;
use strongroom_model::config::Config;
use strongroom_model::token::Role;
use strongroom_protocol::admin::report::{Failure, Output, Report};
use strongroom_protocol::admin::requests::{self, AdminRequest};

/// A client that sends requests without the command's own checks.
struct RawClient(Session);

impl RawClient {
    fn connect(machine: &Machine) -> RawClient {
        let config = Config::read(&machine.config).expect("the client's configuration");
        RawClient(Session::connect(&config.remote[0]).unwrap_or_else(|_| panic!("no connection")))
    }

    fn log_in(machine: &Machine, role: Role, name: &str, password: &[u8]) -> RawClient {
        let client = RawClient::connect(machine);
        client.0.login(role, name, password).expect("a login");
        client
    }

    fn send<R: AdminRequest>(&self, request: R) -> Result<(), Failure> {
        self.send_encoded(R::KIND, requests::encode(&request))
    }

    fn send_encoded(&self, kind: &requests::RequestKind, arguments: Vec<u8>) -> Result<(), Failure> {
        let connection = self.0.connection().expect("a remote token");
        let report: Report<Output> = connection.administer(kind, arguments, &mut |_| Ok(()));
        report.result.map(drop)
    }
}

#[track_caller]
fn failure_message(result: Result<(), Failure>) -> String {
    result.expect_err("the request must fail").message.clone()
}

/// Reads the host's whole audit log.
fn read_log(host: &Machine) -> Vec<Value> {
    let log = host.run(&["audit", "list", "--json"]);
    log.lines().map(|line| serde_json::from_str(line).expect("an audit entry")).collect()
}

/// Returns the `access-refused` entries of one client.
fn refusals_of<'a>(log: &'a [Value], client: &'a str) -> impl Iterator<Item = &'a Value> {
    log.iter().filter(move |entry| entry["event"] == "access-refused" && entry["process"]["client"] == client)
}
