//! Tests that the reason for a denied call reaches the client's log and trace, and that the service's log names the
//! client.

use cryptoki_sys::*;
use pkcs11_tests::cli::run_for_json;
use pkcs11_tests::keys::{P256, bytes, no, sign};
use pkcs11_tests::network::{Host, enroll, load_client_module};
use pkcs11_tests::{PIN, RW, SO_PIN, call, cheap_config, create_crypto_user};
use std::path::Path;

fn prepend_config_options(config: &Path, options: &str) {
    let text = std::fs::read_to_string(config).expect("a configuration");
    std::fs::write(config, format!("{options}{text}")).expect("a configuration");
}

#[test]
fn client_logs_only_non_sensitive_denial_reasons() {
    let (directory, config) = cheap_config();
    run_for_json(&config, &["cluster", "activate"]);
    create_crypto_user(&config, "user", PIN);
    create_crypto_user(&config, "other", b"of-the-other");
    let file = |name: &str| directory.path().join(name);
    let read = |name: &str| std::fs::read_to_string(file(name)).expect("a file");
    prepend_config_options(&config, &format!("log = {:?}\n", file("host.log")));
    let host = Host::start(&config);
    let client = enroll(&[&host], "web1", &[]);
    prepend_config_options(
        &client,
        &format!("log = {:?}\ntrace = {:?}\n", file("client.log"), file("client.trace")),
    );
    let module = load_client_module(&client);

    assert_eq!(module.init_token(SO_PIN), Err(CKR_ACTION_PROHIBITED));
    assert!(read("client.log").contains("`strongroom init`"));

    let session = module.session(RW).expect("a session");
    assert_eq!(module.login(session, CKU_USER, b"nobody:guess"), Err(CKR_PIN_INCORRECT));
    assert!(read("host.log").contains("NAME:PASSWORD"));
    assert!(
        !read("client.log").contains("NAME:PASSWORD"),
        "the client's log reveals that the user does not exist"
    );

    assert_eq!(module.login(session, CKU_USER, PIN), Ok(()));
    let pair =
        module.generate_pair(session, CKM_EC_KEY_PAIR_GEN, &[bytes(CKA_EC_PARAMS, P256)], &[no(CKA_SIGN)]);
    assert_eq!(sign(&module, session, pair.expect("a key pair").private), CKR_KEY_FUNCTION_NOT_PERMITTED);
    assert!(read("client.trace").contains("= CKR_KEY_FUNCTION_NOT_PERMITTED (attribute CKA_SIGN of key "));
    assert_eq!(read("client.log").matches("CKA_SIGN of key ").count(), 1);
    let host_log = read("host.log");
    let line = host_log
        .lines()
        .find(|line| line.contains("CKA_SIGN of key "))
        .expect("the denial in the host's log");
    assert!(line.contains("client web1 at 127."), "{line}");

    let mut large = vec![0; 18 << 20];
    assert_eq!(call!(module, C_SeedRandom, session, large.as_mut_ptr(), 18 << 20), CKR_HOST_MEMORY);
    assert!(read("client.log").contains("request_mib"));
    assert_eq!(call!(module, C_Finalize, std::ptr::null_mut()), CKR_OK);
}
