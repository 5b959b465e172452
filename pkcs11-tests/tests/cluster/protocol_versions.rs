//! Replays what the hosts, clients and commands of each release say to a host with a managed etcd: the join protocol,
//! the peer protocol, the control socket and a cluster's directory. See `conversations/README.md`.

use pkcs11_tests::conversation::pattern::from_bytes;
use pkcs11_tests::conversation::{Player, find_recordings};
use pkcs11_tests::managed::start_cluster;
use pkcs11_tests::wait::WAIT_TIMEOUT;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use strongroom_managed::join::{JoinSecret, NamedHost, RollCall};
use strongroom_model::config::Address;

#[test]
fn managed_host_responds_as_each_release_did() {
    for directory in find_recordings("cluster") {
        let [host] = start_cluster();
        Player::new(&host.config, &host.directory().join("socket"), &host.address).play_directory(&directory);
    }
}

/// The expected values follow from the formulas of docs/specification/join-protocol.md.
#[test]
fn roll_call_and_derived_invitations_are_those_of_release_0_4_0() {
    let first = NamedHost { name: "hsm-a".into(), address: Address::tls("hsm-a:9466").expect("an address") };
    let secret = JoinSecret::new(&[b's'; 32], first).expect("a long secret");
    assert_eq!(
        secret.derive_line("hsm-b").to_string(),
        "join:hsm-a:9466/hsm-b/a22e944e1ca4d92d7f01d9e955498ca2bf01bfd6"
    );

    let listener = TcpListener::bind(pkcs11_tests::network::address()).expect("a port");
    let mut first_host =
        TcpStream::connect(listener.local_addr().expect("its address")).expect("a connection");
    first_host.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a limit");
    first_host.write_all(b"strongroom-roll-call/1a 16-byte nonce.").expect("a challenge");
    std::thread::spawn(move || {
        RollCall { secret: &secret, name: "hsm-b", listener: &listener }.wait(WAIT_TIMEOUT)
    });
    let mut response = Vec::new();
    first_host.read_to_end(&mut response).expect("a response");
    let proof = response.strip_prefix(b"strongroom-roll-call/1").expect("the protocol's name");
    assert_eq!(from_bytes(proof), "0x7a409d9b90011bd077c7fabc06fe23a76b1035e8a8170d714bed4968a026e73b");
}
