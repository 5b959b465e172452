//! Tests that `strongroom kms serve` conforms to the AWS KMS external key store (XKS) proxy API, version 1: every path,
//! every field and the required sizes.

use pkcs11_tests::cli;
use pkcs11_tests::kms::key_store;
use pkcs11_tests::kms::key_store::{KeyStore, REGION};
use pkcs11_tests::kms::{
    Certificates, Connection, ExternalKeyStore, KmsConnector, Request, base64, bytes, compute_integrity_value,
};
use pkcs11_tests::vectors::hex;
use pkcs11_tests::wait::poll_until_some;
use serde_json::{Value, json};
use std::collections::HashSet;
use std::process::Command;

/// Encrypts through the XKS proxy, checks the response against the API specification, and checks that the ciphertext
/// decrypts. Returns the encrypt response.
fn assert_round_trip(
    kms: &mut Connection,
    store: &ExternalKeyStore,
    plaintext: &[u8],
    additional: Option<&[u8]>,
) -> Value {
    let what = format!("{} bytes with {:?}", plaintext.len(), additional.map(<[u8]>::len));
    let encrypted = kms.request(&store.encrypt("orders", plaintext, additional)).expect_ok();
    let [ciphertext, iv, tag, metadata, value] = [
        "ciphertext",
        "initializationVector",
        "authenticationTag",
        "ciphertextMetadata",
        "ciphertextDataIntegrityValue",
    ]
    .map(|name| bytes(&encrypted[name]));
    assert_eq!((ciphertext.len(), tag.len()), (plaintext.len(), 16), "{what}");
    assert!([12, 16].contains(&iv.len()) && metadata.len() <= 20, "{what}: {encrypted}");
    let expected = compute_integrity_value(additional.unwrap_or_default(), &metadata, &iv, &ciphertext, &tag);
    assert_eq!(value, expected, "{what}");
    assert!(encrypted.as_object().expect("fields").values().all(Value::is_string), "{what}: {encrypted}");
    let decrypted = kms.request(&store.decrypt("orders", &encrypted, additional)).expect_ok();
    assert_eq!(bytes(&decrypted["plaintext"]), plaintext, "{what}");
    encrypted
}

#[test]
fn integrity_value_matches_the_published_example() {
    let value = compute_integrity_value(
        b"project=nile,department=marketing",
        b"key_version=1",
        &hex("1ccae5470f39700254779031"),
        &hex("821c642b5b71783367deaf18"),
        &hex("bc1c4dda7707d6812447c5955e99b261"),
    );
    assert_eq!(base64(&value), "qHA/ImC9h5HsLRXqCyPmWgYx7tzyoTplzILbP0fPXsc=");
}

#[test]
fn encrypt_and_decrypt_round_trip() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let data: Vec<u8> = (0..65_536_u32).map(|number| (number % 251) as u8).collect();
    // The XKS API requires a proxy to accept 4300 bytes of plaintext with 8192 bytes of additional data. Strongroom
    // accepts larger sizes for both.
    let sizes =
        [(0, None), (1, Some(0)), (32, Some(33)), (4300, Some(8192)), (65_536, None), (32, Some(32_768))];
    let mut ivs = HashSet::new();
    for (plaintext, additional) in sizes {
        let additional = additional.map(|length| &data[..length]);
        let encrypted = assert_round_trip(&mut kms, &fixture.pay, &data[..plaintext], additional);
        assert!(ivs.insert(bytes(&encrypted["initializationVector"])), "an IV was repeated");
    }
}

#[test]
fn missing_optional_fields_and_unknown_fields_are_accepted() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let bare = fixture.pay.encrypt("orders", b"a data key", None);
    let without = |name: &'static str| {
        move |body: &mut Value| drop(body.as_object_mut().expect("fields").remove(name).expect(name))
    };
    let encrypted =
        kms.request(&bare.clone().edit_body(without("ciphertextDataIntegrityValueAlgorithm"))).expect_ok();
    assert_eq!(encrypted.get("ciphertextDataIntegrityValue"), None);
    let changes: [fn(&mut Value); 5] = [
        |body| drop(body["requestMetadata"].as_object_mut().expect("fields").remove("kmsViaService")),
        |body| body["requestMetadata"]["awsSourceVpc"] = "vpc-1234567890abcdefg".into(),
        |body| body["requestMetadata"]["awsSourceVpce"] = "vpce-1a2b3c4d5e6f".into(),
        |body| body["requestMetadata"]["kmsOperation"] = "AnOperationOfTheFuture".into(),
        |body| body["fieldOfTheFuture"] = json!({"deep": [1, 2.5, null]}),
    ];
    for change in changes {
        kms.request(&bare.clone().edit_body(change)).expect_ok();
    }
    let long = format!("arn:aws:iam::123456789012:user/{}", "a".repeat(2017));
    let long = bare.edit_body(|body| body["requestMetadata"]["awsPrincipalArn"] = long.into());
    kms.request(&long).expect_ok();
}

#[test]
fn health_and_metadata_have_all_fields() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    for operation in
        ["KmsHealthCheck", "CreateCustomKeyStore", "ConnectCustomKeyStore", "UpdateCustomKeyStore"]
    {
        let health = kms.request(&fixture.pay.request("health", operation, json!({}))).expect_ok();
        assert!(health["xksProxyFleetSize"].as_u64().is_some_and(|size| size > 0), "{health}");
        for name in ["xksProxyVendor", "xksProxyModel", "ekmVendor"] {
            assert!(health[name].as_str().is_some_and(|text| !text.is_empty()), "{name}: {health}");
        }
        let fleet = health["ekmFleetDetails"].as_array().expect("a fleet");
        assert!((1..=10).contains(&fleet.len()), "{health}");
        for one in fleet {
            assert!(one["id"].is_string() && one["model"].is_string(), "{one}");
            assert_eq!(one["healthStatus"], "ACTIVE");
        }
    }
    let metadata = kms.request(&fixture.pay.metadata("orders")).expect_ok();
    assert_eq!((&metadata["keySpec"], &metadata["keyStatus"]), (&"AES_256".into(), &"ENABLED".into()));
    let usage = metadata["keyUsage"].as_array().expect("usage");
    assert!(["ENCRYPT", "DECRYPT"].iter().all(|wanted| usage.contains(&(*wanted).into())), "{metadata}");
}

#[test]
fn load_balancer_ping_needs_no_signature() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let unsigned = fixture.pay.ping();
    assert_eq!(kms.request(&unsigned).status, 200);
    for path in ["health", "keys/orders/metadata", "keys/orders/encrypt", "keys/orders/decrypt"] {
        let path = format!("{}/{path}", fixture.pay.path);
        assert_eq!(kms.request(&Request { path, ..unsigned.clone() }).status, 405);
    }
    kms.request(&fixture.pay.health()).expect_ok();
}

#[test]
fn all_tls_versions_and_signed_header_lists_are_accepted() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    for version in rustls::ALL_VERSIONS {
        let caller = KmsConnector::new(proxy.address, &fixture.certificates, None, &[*version]);
        let mut kms = caller.connect().unwrap_or_else(|error| panic!("{version:?}: {error}"));
        let suite = format!("{:?}", kms.stream.conn.negotiated_cipher_suite().expect("a suite").suite());
        // These are the only cipher suites that KMS offers.
        assert!(suite.contains("AES_256_GCM_SHA384") || suite.contains("CHACHA20"), "{suite}");
        assert_round_trip(&mut kms, &fixture.pay, b"a data key", None);
    }
    let mut kms = proxy.connect();
    for list in
        [&["content-type", "host", "x-amz-date"][..], &["content-type", "host", "x-amz-date", "x-more"]]
    {
        let mut request = fixture.pay.encrypt("orders", b"a data key", None);
        request.headers.push(("x-more".into(), "and more".into()));
        request.signed = list.iter().map(|&name| name.into()).collect();
        kms.request(&request).expect_ok();
    }
}

#[test]
fn request_signed_by_curl_is_accepted() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let (store, port) = (&fixture.pay, proxy.address.port());
    let body = String::from_utf8(store.metadata("orders").body).expect("text");
    let ran = Command::new("curl")
        .args(["--silent", "--show-error", "--fail-with-body", "--max-time", "30", "--cacert"])
        .arg(fixture.certificates.path("ca.pem"))
        .args(["--connect-to", &format!("{}:{port}:127.0.0.1:{port}", Certificates::HOST)])
        .args(["--aws-sigv4", &format!("aws:amz:{REGION}:kms-xks-proxy")])
        .args(["--user", &format!("{}:{}", store.access_key_id, store.secret)])
        .args(["--header", "content-type: application/json", "--data", &body])
        .arg(format!("https://{}:{port}{}/keys/orders/metadata", Certificates::HOST, store.path))
        .output()
        .expect("curl; ci/install curl");
    let output = cli::combined_output(&ran);
    assert!(ran.status.success() && output.contains("AES_256"), "{output}");
}

/// Threat model, "AWS KMS": a key store's credentials (the file for the KMS console)
#[test]
fn key_stores_of_different_users_are_isolated() {
    let fixture = KeyStore::new();
    let vault = &fixture.vault;
    vault.checked_output(&[
        "kms",
        "create-store",
        "mail",
        "--region",
        REGION,
        "--prefix",
        "of/alice",
        "--user",
        "alice",
    ]);
    vault.checked_output(&["kms", "add-key", "mail", "letters", "--user", "alice"]);
    let mail = ExternalKeyStore::read(&vault.path("mail.json"), REGION);
    assert_eq!(mail.path, "/of/alice/kms/xks/v1");
    vault.write("password", "battery-staple");
    std::fs::set_permissions(vault.path("password"), std::os::unix::fs::PermissionsExt::from_mode(0o600))
        .expect("a mode");
    let user = |name| format!("[[kms.user]]\nname = \"{name}\"\npassword_file = \"password\"\n");
    fixture.configure(&[user("user"), user("alice")].concat());
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    kms.request(&fixture.pay.metadata("orders")).expect_ok();
    kms.request(&mail.metadata("letters")).expect_ok();
    for (store, key) in [(&fixture.pay, "letters"), (&mail, "orders")] {
        let refused = kms.request(&store.encrypt(key, b"a data key", None)).error();
        assert_eq!(refused, (404, "KeyNotFoundException".into()));
    }
    let foreign = Request { path: fixture.pay.health().path, ..mail.health() };
    assert_eq!(kms.request(&foreign).error(), (401, "AuthenticationFailedException".into()));
}

#[test]
fn each_request_is_logged_without_secrets() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let plaintext = b"This is a data key, and secret.";
    let encrypted = kms
        .request(&key_store::with_request_id(fixture.pay.encrypt("orders", plaintext, None), "one"))
        .expect_ok();
    let line = proxy.log_line_for("one");
    for (name, expected) in [
        ("store", json!("pay")),
        ("key", json!("orders")),
        ("operation", json!("encrypt")),
        ("kms_operation", json!("Encrypt")),
        ("status", json!(200)),
        ("principal", json!("arn:aws:iam::123456789012:user/Alice")),
    ] {
        assert_eq!(line[name], expected, "{name}: {line}");
    }
    assert!(
        line["time"].is_string() && line["microseconds"].is_u64() && line.get("error").is_none(),
        "{line}"
    );
    kms.request(&key_store::with_request_id(fixture.pay.decrypt("orders", &encrypted, None), "two"))
        .expect_ok();
    kms.request(&key_store::with_request_id(fixture.pay.metadata("other"), "three")).error();
    let line = proxy.log_line_for("three");
    assert_eq!((&line["status"], &line["error"]), (&json!(404), &json!("KeyNotFoundException")));
    poll_until_some("three lines", || (proxy.lines().len() >= 3).then_some(()));
    let all = format!("{:?}", proxy.lines());
    for secret in [&base64(plaintext)[..20], &fixture.pay.secret, "This is a data key"] {
        assert!(!all.contains(secret), "{all}");
    }
}
