//! Breaks the connection at each point of a change. The change must be made once or not at all, and the command must say
//! which.

use super::{RawClient, failure_message};
use pkcs11_tests::SO_PIN;
use pkcs11_tests::cli::{assert_contains, combined_output};
use pkcs11_tests::fault_proxy::Direction;
use pkcs11_tests::officer::{AdministeredToken, Machine};
use pkcs11_tests::wait::{WAIT_TIMEOUT, wait_until};
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};
use strongroom_model::token::Role;
use strongroom_protocol::admin::envelope::ADMINISTER_CALL;
use strongroom_protocol::admin::requests::users::CreateUser;

/// A proxy for the service's socket. It hands a connection over to the test when the client sends `create_user`. It
/// forwards one response to each request, so it cannot carry a stream.
struct Interceptor {
    client: Machine,
    intercepted: Receiver<Exchange>,
}

/// A request that has left the command and has not reached the service.
struct Exchange {
    request: Vec<u8>,
    client: UnixStream,
    service: UnixStream,
}

/// Reads one message with its length prefix.
fn read_frame(from: &mut UnixStream) -> std::io::Result<Vec<u8>> {
    let mut prefix = [0; 4];
    from.read_exact(&mut prefix)?;
    let mut frame = [&prefix[..], &vec![0; u32::from_le_bytes(prefix) as usize]].concat();
    from.read_exact(&mut frame[4..]).map(|()| frame)
}

fn forward(mut client: UnixStream, socket: &Path, intercepted: &Sender<Exchange>) -> std::io::Result<()> {
    let mut service = UnixStream::connect(socket)?;
    let mut protocol = [0];
    client.read_exact(&mut protocol).and_then(|()| service.write_all(&protocol))?;
    service.read_exact(&mut protocol).and_then(|()| client.write_all(&protocol))?;
    loop {
        let request = read_frame(&mut client)?;
        let text = String::from_utf8_lossy(&request);
        if text.contains(&format!("call\x6a{ADMINISTER_CALL}")) && text.contains("create_user") {
            intercepted.send(Exchange { request, client, service }).expect("the test is waiting");
            return Ok(());
        }
        service.write_all(&request)?;
        client.write_all(&read_frame(&mut service)?)?;
    }
}

impl Interceptor {
    fn start(token: &AdministeredToken) -> Interceptor {
        let (socket, proxy) = (token.local.path(&token.host.address), token.local.path("proxy"));
        let listener = UnixListener::bind(&proxy).expect("a socket");
        let client = Machine::at(&token.local.path("proxied.toml"));
        std::fs::write(&client.config, format!("[[slot]]\nservice = \"unix:{}\"\n", proxy.display()))
            .expect("a configuration");
        let (sender, intercepted) = channel();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let (socket, sender) = (socket.clone(), sender.clone());
                std::thread::spawn(move || forward(client, &socket, &sender));
            }
        });
        Interceptor { client, intercepted }
    }

    /// Starts `user create NAME`, and returns when its request is on the way.
    fn begin(&self, name: &str) -> (Child, Exchange) {
        let mut command = self.client.command(&["user", "create", name]);
        let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("a command");
        (child, self.intercepted.recv_timeout(WAIT_TIMEOUT).expect("the request"))
    }
}

impl Exchange {
    fn deliver(&mut self) {
        self.service.write_all(&self.request).expect("send the request");
    }

    /// Delivers the request, and returns the response.
    fn execute(&mut self) -> Vec<u8> {
        self.deliver();
        read_frame(&mut self.service).expect("a response")
    }
}

/// Waits for the command, and returns whether it succeeded, and its output.
fn finish(command: Child) -> (bool, String) {
    let output = command.wait_with_output().expect("the command's end");
    (output.status.success(), combined_output(&output))
}

fn count_creations(token: &AdministeredToken, name: &str) -> usize {
    token.local.audit_events("user-created").iter().filter(|entry| entry["user"]["name"] == name).count()
}

/// Runs the `audit list` that a message suggests, and returns whether it lists the creation of a user.
fn suggested_command_finds_the_act(machine: &Machine, message: &str) -> bool {
    let command = message.split('`').find(|part| part.contains("audit list")).expect("a suggestion");
    let arguments: Vec<_> = command.split(' ').skip_while(|word| *word != "audit").collect();
    machine.run(&arguments).contains("user-created")
}

#[test]
fn command_says_whether_its_change_was_made() {
    const NOT_DONE: (bool, &str, usize) = (false, "was not executed", 0);
    const REPORTED: (bool, &str, usize) = (true, "can log in now", 1);
    const DONE: (bool, &str, usize) = (false, "was executed", 1);
    type Fault = fn(&mut Exchange, &mut AdministeredToken);
    let faults: [(&str, Fault, _); 6] = [
        ("before-request", |_, _| {}, NOT_DONE),
        (
            "inside-request",
            |exchange, _| exchange.service.write_all(&exchange.request[..20]).expect("a part"),
            NOT_DONE,
        ),
        ("before-response", |exchange, _| drop(exchange.execute()), REPORTED),
        (
            "inside-response",
            |exchange, _| {
                let response = exchange.execute();
                exchange.client.write_all(&response[..response.len() / 2]).expect("a part");
            },
            REPORTED,
        ),
        ("restart-before-act", |_, token| token.host.restart(&[]), NOT_DONE),
        (
            "restart-after-act",
            |exchange, token| {
                exchange.execute();
                token.host.restart(&[]);
            },
            DONE,
        ),
    ];
    let mut token = AdministeredToken::start();
    let interceptor = Interceptor::start(&token);
    for (name, fault, (succeeds, text, creations)) in faults {
        let (command, mut exchange) = interceptor.begin(name);
        fault(&mut exchange, &mut token);
        drop(exchange);
        let (succeeded, output) = finish(command);
        assert_eq!((succeeded, count_creations(&token, name)), (succeeds, creations), "{name}: {output}");
        assert_contains(&output, text);
        if text == DONE.1 {
            assert!(suggested_command_finds_the_act(&token.socket_client(), &output), "{output}");
        }
    }
}

/// Here the outcome depends on timing. Whatever it is, the command must report it.
#[test]
fn command_is_right_when_the_break_races_with_the_act() {
    let mut token = AdministeredToken::start();
    let interceptor = Interceptor::start(&token);
    for round in 0..6 {
        let name = format!("race-{round}");
        let (command, mut exchange) = interceptor.begin(&name);
        exchange.deliver();
        if round % 2 == 1 {
            token.host.restart(&[]);
        }
        drop(exchange);
        let (succeeded, output) = finish(command);
        let is_done = succeeded || output.contains("was executed");
        assert!(is_done || output.contains("was not executed"), "{output}");
        assert_eq!(count_creations(&token, &name), usize::from(is_done), "{output}");
    }
}

#[test]
fn request_that_arrives_late_or_twice_is_not_executed() {
    let token = AdministeredToken::start();
    let interceptor = Interceptor::start(&token);
    let (command, mut exchange) = interceptor.begin("late");
    exchange.client.shutdown(Shutdown::Both).expect("cut the client off");
    assert_contains(&finish(command).1, "was not executed");
    exchange.execute();
    assert_eq!(count_creations(&token, "late"), 0);

    let (command, mut exchange) = interceptor.begin("twice");
    let response = exchange.execute();
    exchange.client.write_all(&response).expect("send the response");
    exchange.client.shutdown(Shutdown::Both).expect("close the connection");
    assert!(finish(command).0);
    token.local.run(&["user", "delete", "twice"]);
    exchange.execute();
    assert_eq!(count_creations(&token, "twice"), 1);
}

/// The commands wait ten seconds for the host, without using the processor.
#[test]
fn unknown_outcome_comes_with_a_command_that_tells_it_later() {
    let mut token = AdministeredToken::start();
    let interceptor = Interceptor::start(&token);
    let (mut done, lost) = (interceptor.begin("done"), interceptor.begin("lost"));
    done.1.execute();
    token.host.kill();
    let outputs = [done, lost].map(|(command, _)| command).map(finish);
    token.host.restart(&[]);
    for ((succeeded, output), is_done) in outputs.into_iter().zip([true, false]) {
        assert!(!succeeded && output.contains("is unknown"), "{output}");
        assert_eq!(suggested_command_finds_the_act(&token.socket_client(), &output), is_done, "{output}");
    }
}

#[test]
fn outcome_is_recovered_over_tls() {
    let mut token = AdministeredToken::start();
    for (name, held, restarts, expected) in [
        ("request-lost", Direction::Request, false, Some("was not executed")),
        ("response-lost", Direction::Response, false, None),
        ("restarted", Direction::Response, true, Some("was executed")),
    ] {
        let client = RawClient::log_in(&token.desk, Role::Officer, "so", SO_PIN);
        let sent = token.relay.traffic().request_bytes;
        token.relay.hold(held);
        let request = CreateUser { name: name.into(), role: Role::User, password: SO_PIN.into() };
        let sender = std::thread::spawn(move || client.send(request));
        let creations = usize::from(matches!(held, Direction::Response));
        wait_until("the request is on its way", || token.relay.traffic().request_bytes > sent);
        wait_until("the act is done", || count_creations(&token, name) == creations);
        token.relay.cut();
        if restarts {
            token.host.restart(&[]);
        }
        token.relay.heal();
        let result = sender.join().expect("the client's thread");
        match expected {
            Some(text) => assert_contains(&failure_message(result), text),
            None => assert!(result.is_ok(), "{name}"),
        }
        assert_eq!(count_creations(&token, name), creations, "{name}");
    }
}
