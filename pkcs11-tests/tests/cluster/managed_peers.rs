//! Tests of the connections between hosts with a managed etcd. The relay's unit tests cover its rules in detail.

use pkcs11_tests::cli::assert_contains;
use pkcs11_tests::host_tls;
use pkcs11_tests::managed::{ManagedHost, start_cluster, wait_until_converged};
use pkcs11_tests::wait::{WAIT_TIMEOUT, wait_until};
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, StreamOwned};
use serde_json::json;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use strongroom_base::codec::{Field, Writer};

/// Sends a host a request with the certificate of an enrolled client. Returns all that the host sends until it closes
/// the connection.
fn request_as_client(host: &ManagedHost, client: &Path, fields: &[(&str, &dyn Field)]) -> String {
    let (mut config, pem) = host_tls::load_client(client);
    config.alpn_protocols = vec![b"strongroom-peer/1".to_vec()];
    let token = pem.lines().find_map(|line| line.strip_prefix("Token:")).expect("the token's ID").trim();
    let name = ServerName::try_from(format!("m0.t{token}")).expect("a name");
    let tcp = TcpStream::connect(&host.address).expect("connect");
    tcp.set_read_timeout(Some(WAIT_TIMEOUT)).expect("set a timeout");
    let mut stream = StreamOwned::new(ClientConnection::new(Arc::new(config), name).expect("TLS"), tcp);
    let mut request = Writer::with_prefix(Vec::new());
    request.fields(fields);
    let (request, mut response) = (request.finish(), Vec::new());
    stream.write_all(&[&(request.len() as u32).to_le_bytes()[..], &request].concat()).expect("send");
    let _ = stream.read_to_end(&mut response);
    String::from_utf8_lossy(&response).into_owned()
}

fn wait_until_signed(host: &ManagedHost, by_all_but: &[&str]) {
    let what = "the running hosts have signed the member list";
    host.wait_for_status(what, |status| status["member_list"]["not_signed_by"] == json!(by_all_but));
}

/// Threat model, "etcd and cluster members": has the network between the hosts
#[test]
fn client_certificate_gets_no_tunnel() {
    let [host] = start_cluster();
    let client = host.enroll_client("web1");
    for socket in ["peer", "client"] {
        let response = request_as_client(
            &host,
            &client,
            &[("tunnel", &socket.to_owned()), ("generation", &(1_u32, 0_u32))],
        );
        assert_contains(&response, "only members of the cluster can reach its etcd");
    }
    assert_eq!(request_as_client(&host, &client, &[("drain", &true)]), "");
    host.create_key("not-drained");
}

/// Threat model, "etcd and cluster members": has a removed host
#[test]
fn host_returns_after_all_others_were_replaced_and_again_after_its_removal() {
    let [a, b, away] = start_cluster();
    wait_until_signed(&a, &[]);
    wait_until_converged(&[&a, &b, &away]);
    away.stop();
    let [d, e] = ["hsm-d", "hsm-e"].map(ManagedHost::new);
    for new in [&d, &e] {
        new.join(&a);
        wait_until_signed(new, &["hsm-c"]);
    }
    for old in [&a, &b] {
        d.run(&["cluster", "remove", &old.name]);
        wait_until_signed(&d, &["hsm-c"]);
        old.kill();
    }
    d.create_key("in-epoch-3");

    away.start();
    away.wait_for_key("in-epoch-3");
    away.wait_until_connected();
    away.create_key("after-return");
    e.wait_for_key("after-return");

    away.stop();
    d.run(&["cluster", "remove", "hsm-c"]);
    // After a restart, the members no longer dial the removed host.
    for member in [&d, &e] {
        member.stop();
        member.start();
    }
    away.start();
    wait_until("the host erases its key", || away.log().contains("erased the key"));
    assert_contains(&away.run_expecting_failure(&["key", "create", "too-late"]), "removed");
}
