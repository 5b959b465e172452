//! Tests the OpenMetrics HTTP endpoint of `strongroom serve`.

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::metrics_endpoint::send_request;
use pkcs11_tests::params::mechanism;
use pkcs11_tests::service::Service;
use pkcs11_tests::{Module, call, cheap_config, check};
use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::ptr::null_mut;
use std::time::Instant;

/// Fetches the service's metrics, and returns a map from each metric's name and labels to its value.
pub fn scrape_metrics(address: &str) -> BTreeMap<String, f64> {
    let (head, text) = send_request(address, "GET /metrics", &[]);
    assert!(head.starts_with("HTTP/1.1 200") && head.contains("application/openmetrics-text"), "{head}");
    assert!(text.ends_with("# EOF\n"), "{text}");
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let number = |line: &str| {
        let (name, value) = line.rsplit_once(' ').expect("a number");
        (name.strip_prefix("strongroom_").expect(name).to_owned(), value.parse().expect(line))
    };
    lines.map(number).collect()
}

fn build_serve_command(config: &Path, args: &[&str]) -> Command {
    let mut serve = cli::program();
    serve
        .arg("--config")
        .arg(config)
        .args(["serve", "--socket"])
        .arg(config.with_file_name("other"))
        .args(args);
    serve
}

#[test]
fn metrics_count_calls_and_connections_per_client() {
    let (_directory, config) = cheap_config();
    let port = TcpListener::bind("127.0.0.1:0").and_then(|port| port.local_addr()).expect("a port");
    let address = port.to_string();
    let mut text = std::fs::read_to_string(&config).expect("the configuration");
    text.insert_str(0, &format!("[service]\nmetrics = \"{address}\"\n"));
    std::fs::write(&config, text).expect("the configuration");
    let service = Service::start(&config);

    let module = Module::load();
    module.initialize(&service.client).expect("C_Initialize");
    module.create_token();
    let session = module.user();
    let calls = |name: &str| {
        let all = scrape_metrics(&address);
        let own = format!("service_{name}{{account=");
        let found = all.iter().find(|(key, _)| key.starts_with(&own) && key.contains("program=\"service"));
        *found.unwrap_or_else(|| panic!("{name}: {all:?}")).1
    };
    let (answered, failed, logins) =
        (calls("calls_total"), calls("failed_calls_total"), calls("logins_total"));
    assert!(answered > 0.0 && logins > 0.0);
    let mut random = [0; 16];
    for _ in 0..1000 {
        check(call!(module, C_GenerateRandom, session, random.as_mut_ptr(), 16)).expect("C_GenerateRandom");
    }
    let no_key = call!(module, C_SignInit, session, &mut mechanism(CKM_SHA256_HMAC), 12345);
    assert_eq!(no_key, CKR_KEY_HANDLE_INVALID);
    assert_eq!(calls("calls_total"), answered + 1001.0);
    assert_eq!((calls("failed_calls_total"), calls("logins_total")), (failed + 1.0, logins));
    assert!(calls("processor_seconds_total") > 0.0);
    let are_connected = |wanted: f64| {
        let start = Instant::now();
        while calls("connections") != wanted {
            assert!(start.elapsed().as_secs() < 30, "the connection count did not reach {wanted}");
        }
    };
    are_connected(1.0);
    check(call!(module, C_Finalize, null_mut())).expect("C_Finalize");
    are_connected(0.0);
    // `C_Finalize` sent one more call, which closed the sessions.
    assert_eq!(
        calls("calls_total"),
        answered + 1002.0,
        "the calls of a closed connection must remain counted"
    );
    assert!(calls("accepted_connections_total") >= 1.0 && calls("refused_connections_total") == 0.0);
    assert!(
        scrape_metrics(&address)
            .contains_key(&format!("build_info{{version=\"{}\"}}", env!("CARGO_PKG_VERSION")))
    );

    for (request, code) in [("GET /", "404"), ("POST /metrics", "405")] {
        assert!(send_request(&address, request, &[]).0.starts_with(&format!("HTTP/1.1 {code}")), "{request}");
    }
    let public = build_serve_command(&config, &["--metrics", "0.0.0.0:9465"]).run();
    assert_eq!(public.status.code(), Some(2), "a public metrics address must require an explicit opt-in");
    let taken = build_serve_command(&config, &["--metrics", &address]).run();
    assert!(String::from_utf8_lossy(&taken.stderr).contains("Metrics cannot be served"), "{taken:?}");
}
