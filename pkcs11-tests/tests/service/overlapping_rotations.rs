//! Tests commands during which the key is rotated. A relay holds back one of their calls until the rotation has finished.

use pkcs11_tests::cli::{CliFixture, RunCommand};
use pkcs11_tests::service::{Service, socket};
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

/// Relays one connection, and runs `action` before the first request for `call`.
fn relay<T>(listener: &UnixListener, service: &Path, call: &str, action: impl Fn() -> T) -> Option<T> {
    let (client, _) = listener.accept().expect("the command");
    let service = UnixStream::connect(service).expect("the service");
    std::thread::scope(|scope| {
        scope.spawn(|| io::copy(&mut &service, &mut &client));
        let mut result = None;
        let mut part = [0; 4096];
        while let Ok(length @ 1..) = (&client).read(&mut part) {
            if part[..length].windows(call.len()).any(|name| name == call.as_bytes()) {
                result.get_or_insert_with(&action);
            }
            (&service).write_all(&part[..length]).expect("the service");
        }
        service.shutdown(Shutdown::Both).expect("the service");
        result
    })
}

#[test]
fn a_command_that_overlaps_a_rotation_fails_and_changes_nothing() {
    let vault = CliFixture::new();
    let config = vault.path("strongroom.toml");
    let _service = Service::start(&config);
    let listener = UnixListener::bind(vault.path("relay")).expect("a socket");
    vault.write("client.toml", format!("[[slot]]\nservice = \"unix:{}\"\n", vault.path("relay").display()));
    let commands = [
        "key suspend KEY",
        "key unshare KEY bob",
        "key share KEY.next bob",
        "key transfer KEY --to bob",
        "key set-validity KEY --until 2001-01-01",
        "key set-attribute KEY --name extractable --value false",
        "key delete KEY --yes",
        "key delete KEY.next --yes",
        "key delete KEY.next --only --yes",
    ];
    for call in ["meant_versions", "change_key"] {
        for (index, command) in commands.iter().enumerate() {
            let key = format!("{}{index}", &call[..1]);
            vault.checked_output(&["key", "create", &key, "--type", "AES-256", "--share-with", "bob"]);
            vault.checked_output(&["key", "rotate", &key]);
            let read_state = || ["versions", "info"].map(|what| vault.json(&["key", what, &key]));
            let rotate = || {
                vault.checked_output(&["key", "rotate", &key, "--finish"]);
                read_state()
            };
            let line = command.replace("KEY", &key);
            let (ran, rotated) = std::thread::scope(|scope| {
                let relay = scope.spawn(|| relay(&listener, &socket(&config), call, rotate));
                let ran = vault
                    .command(&Vec::from_iter(line.split(' ')))
                    .env("STRONGROOM_CONFIG", "client.toml")
                    .run();
                (ran, relay.join().expect("the relay"))
            });
            let message = String::from_utf8_lossy(&ran.stderr);
            assert!(!ran.status.success() && message.contains("was rotated"), "{line}, at {call}: {ran:?}");
            assert_eq!(rotated, Some(read_state()), "{line}, at {call}");
        }
    }
}
