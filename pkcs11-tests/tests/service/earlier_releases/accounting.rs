//! The key exchange with 0.6.0, and `audit reconcile` on the entries that it writes.

use super::Build::*;
use super::Host;
use pkcs11_tests::cli::{RunCommand, assert_contains, combined_output};
use pkcs11_tests::network::RecordingProxy;

/// The start of the `random` field by which a ServerHello asks for another key share (RFC 8446 §4.1.3).
const HELLO_RETRY_REQUEST: [u8; 8] = [0xcf, 0x21, 0xad, 0x74, 0xe5, 0x9a, 0x61, 0x11];

#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn hybrid_key_exchange_costs_an_earlier_release_no_round_trip() {
    for (service, client, group) in
        [(Release0_6, Current, "X25519"), (Current, Release0_6, ""), (Current, Current, "X25519MLKEM768")]
    {
        let mut host = Host::start(service);
        let proxy = RecordingProxy::for_clients_only(&pkcs11_tests::network::address(), &host.address);
        let direct = std::mem::replace(&mut host.address, proxy.address.clone());
        let [_, config] = host.configure_clients(service, client);
        client.command(&config, "key create web").expect_success();
        let captured = proxy.captured();
        assert!(
            captured.windows(6).any(|bytes| matches!(bytes, [22, 3, 3, _, _, 2])),
            "the proxy sees a ServerHello"
        );
        assert!(!captured.windows(8).any(|bytes| bytes == HELLO_RETRY_REQUEST), "{client:?} at {service:?}");
        if client == Current {
            assert_contains(
                &client.command(&config, "client status --json").expect_success(),
                &format!("\"{group}\""),
            );
        } else {
            let text = std::fs::read_to_string(&host.config).expect("the configuration");
            std::fs::write(&host.config, text + "\n[service]\nrequire_hybrid_tls = true\n").expect("a file");
            host.address = direct;
            host.restart(Current);
            assert_contains(&client.command(&config, "key list").expect_failure(), "HandshakeFailure");
        }
    }
}

#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn entries_of_an_earlier_release_match_by_hash() {
    let host = Host::start(Release0_6);
    let config = &host.service.as_ref().expect("a service").client;
    let old = |line: &str| Release0_6.command(config, line).expect_success();
    let reconcile = |arguments: &str| {
        let output = Current.command(&host.config, &format!("audit reconcile release {arguments}")).run();
        (output.status.code(), combined_output(&output))
    };
    std::fs::write(config.with_file_name("message"), "a message").expect("a file");
    old("key create release");
    old("key set-attribute release --name strongroom-audit-use --value true");
    let since = format!("--since {}", humantime::format_rfc3339_micros(std::time::SystemTime::now()));
    old("crypto sign release --data-path message --out first.sig");
    old("key rotate release --retire-now");
    let message = config.with_file_name("message").display().to_string();
    let (code, text) = reconcile(&format!("{message} {since}"));
    assert!(code == Some(1) && text.contains("1  ") && text.contains("may not have been audited"), "{text}");

    old("crypto sign release --data-path message --out second.sig");
    let since = format!("--since {}", humantime::format_rfc3339_micros(std::time::SystemTime::now()));
    old("crypto sign release --data-path message --out third.sig");
    let (code, text) = reconcile(&format!("{message} {since}"));
    assert!(code == Some(0) && text.contains("by the signed data alone"), "{text}");
    old("crypto sign release --data stolen");
    let (code, text) = reconcile(&format!("{message} {since}"));
    assert!(code == Some(1) && text.contains("Not identified"), "{text}");
}
