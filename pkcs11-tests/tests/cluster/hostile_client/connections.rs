//! Tests that a client without the library stays within its slot, its enrolment and its quotas.

use super::site::User;
use super::wire::{Connection, Credential, Request};
use crate::support::A;
use crate::support::served::ServedCluster;
use cryptoki_sys::*;
use pkcs11_tests::cli::run_for_json;
use pkcs11_tests::conversation::Player;
use pkcs11_tests::keys::{bytes, no, number};
use pkcs11_tests::network::{Host, create_enrolment_string, enroll};
use pkcs11_tests::wait::wait_until;
use pkcs11_tests::{cheap_config, host_tls};
use std::path::Path;
use std::sync::Arc;
use tempfile::TempDir;

/// Starts a host without a cluster. `options` continue the `[[slot]]` table of slot 0, and may add other tables.
fn start_host(options: &str) -> (TempDir, Host) {
    let (directory, config) = cheap_config();
    let slot = "[[slot]]\nid = 0\npath = \"token.db\"\nkdf = { memory_kib = 8192, passes = 1 }";
    std::fs::write(&config, format!("{slot}\n{options}\n")).expect("the configuration");
    run_for_json(&config, &["init"]);
    (directory, Host::start(&config))
}

fn connect(host: &Host, slot: CK_SLOT_ID, client: &Path, credential: Credential) -> Connection {
    let identity = Arc::new(host_tls::load_client(client).0);
    Connection::open_at_slot(&host.address, slot, &identity, credential).expect("a connection")
}

/// Enrols the client `web`, and opens a session without a login.
fn enroll_and_open_session(host: &Host) -> (Connection, u64) {
    let mut connection = connect(host, 0, &enroll(&[host], "web", &[]), Credential::default());
    let session = connection.open_session(false).expect("a session");
    (connection, session)
}

#[test]
fn namesake_at_another_slot_cannot_join_an_application() {
    let (directory, mut host) =
        start_host("[[slot]]\nid = 1\npath = \"other.db\"\nkdf = { memory_kib = 8192, passes = 1 }");
    run_for_json(&host.config, &["init", "--slot", "1"]);
    host.restart(&[]);
    let client = enroll(&[&host], "web", &[]);
    let namesake = directory.path().join("namesake/config.toml");
    let invitation = create_enrolment_string(&host.config, "web", &[&host.address], &["--slot", "1"]);
    run_for_json(&namesake, &["enroll", &invitation]);

    let first = connect(&host, 0, &client, Credential::default());
    assert_eq!(connect(&host, 0, &client, first.credential).credential, first.credential);
    assert_ne!(connect(&host, 1, &namesake, first.credential).credential, first.credential);
}

#[test]
fn pipelined_request_does_not_start_after_a_revocation() {
    let cluster = ServedCluster::new(1, "");
    let host = &cluster.services[A];
    run_for_json(&host.config, &["key", "create", "site"]);
    let (mut connection, session) = enroll_and_open_session(host);
    assert!(connection.call(&User::Owner.login_request(session)).expect("a response").is_ok());
    let (_, keys) = connection.find(session, &[number(CKA_CLASS, CKO_PRIVATE_KEY)]).expect("a search");

    // Each of these waits two seconds for a change that never arrives.
    let mut requests = vec![Request::new("catch up", 0).memory(&[0x55; 33]); 20];
    requests.push(Request::new("C_DestroyObject", session).word(keys[0]));
    let earlier_calls = host.calls();
    connection.pipeline(&requests).expect("send the requests");
    wait_until("the host has read the requests", || host.calls() > earlier_calls);
    run_for_json(&host.config, &["client", "revoke", "web"]);
    wait_until("the host drops the remaining requests", || {
        host.connections().iter().all(|row| row["account"] != "client web")
    });
    assert_eq!(cluster.count_private_keys(A, "site"), 1);
}

#[test]
fn repeated_attribute_cannot_exceed_the_memory_quota() {
    let (_directory, host) = start_host("[service]\nmemory_mib = 256");
    let (mut connection, session) = enroll_and_open_session(&host);
    let mut call = |request: Request| connection.call(&request).expect("a response");
    let template = [number(CKA_CLASS, CKO_DATA), no(CKA_PRIVATE), bytes(CKA_VALUE, &vec![7; 1_000_000])];
    let created = call(Request::new("C_CreateObject", session).template(&template).output());
    let object = created.handle().expect("an object");
    assert_eq!(call(Request::get_attributes(session, object, &[CKA_VALUE; 256])).code, CKR_HOST_MEMORY);
    assert_eq!(call(Request::get_attributes(session, object, &[CKA_VALUE; 2])).code, CKR_BUFFER_TOO_SMALL);
}

#[test]
fn nested_templates_share_one_size_limit() {
    let (_directory, host) = start_host("");
    let (mut connection, session) = enroll_and_open_session(&host);
    for (width, code) in [(16, CKR_ATTRIBUTE_VALUE_INVALID), (2, CKR_OK)] {
        let request = Request::new("C_FindObjectsInit", session).aliased_template(width, &[b'a'; 4096]);
        assert_eq!(connection.call(&request).expect("a response").code, code, "width {width}");
    }
}

#[test]
fn typed_wrap_refuses_an_iv_that_it_cannot_return() {
    let (_directory, host) = start_host("token_ivs = true");
    let mut player = Player::new(&host.config, &host.socket(), &host.address);
    player.variables.set("refusal", CKR_MECHANISM_PARAM_INVALID);
    // The attributes are CKA_VALUE_LEN (353), CKA_WRAP (262) and CKA_EXTRACTABLE (354).
    player.play(
        r#"connect socket
        > bytes "0x82"
        < bytes "0x82"
        > cbor {"call":"open","slot":0}
        < cbor {"value":"<number>"}
        > cbor {"call":"login","role":{"kind":"user"},"name":"user","password":"0x757365722d31323334"}
        < cbor {"value":null}
        > cbor {"call":"generate_key","mechanism":"CKM_AES_KEY_GEN","template":[[353,{"number":32}],[262,{"flag":true}]]}
        < cbor {"value":"$wrapping"}
        > cbor {"call":"generate_key","mechanism":"CKM_AES_KEY_GEN","template":[[353,{"number":32}],[354,{"flag":true}]]}
        < cbor {"value":"$key"}
        > cbor {"call":"wrap_key","mechanism":"CKM_AES_GCM","params":{"kind":"gcm","iv":"0x000000000000000000000000","aad":"0x","tag_bits":128},"wrapping":"$wrapping","key":"$key"}
        < cbor {"error":"$refusal"}"#,
    );
}
