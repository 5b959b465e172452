//! Tests that `strongroom kms serve` responds to each invalid request with the error that the XKS proxy API specifies.

use pkcs11_tests::kms::key_store::{KeyStore, create_store};
use pkcs11_tests::kms::{Connection, ExternalKeyStore, Request, base64, bytes};
use serde_json::{Value, json};
use std::time::{Duration, SystemTime};

const AUTHENTICATION_FAILED: (u16, &str) = (401, "AuthenticationFailedException");
const VALIDATION_ERROR: (u16, &str) = (400, "ValidationException");
const INVALID_CIPHERTEXT: (u16, &str) = (400, "InvalidCiphertextException");
const INVALID_KEY_USAGE: (u16, &str) = (400, "InvalidKeyUsageException");
const KEY_NOT_FOUND: (u16, &str) = (404, "KeyNotFoundException");
const INVALID_URI_PATH: (u16, &str) = (404, "InvalidUriPathException");
const UNSUPPORTED: (u16, &str) = (501, "UnsupportedOperationException");

fn assert_rejected(kms: &mut Connection, what: &str, request: &Request, expected: (u16, &str)) {
    let response = kms.request(request);
    assert_eq!(response.status, expected.0, "{what}");
    assert_eq!(response.error().1, expected.1, "{what}");
}

/// Returns a valid encrypt request, for tests to corrupt.
fn encrypt_request(store: &ExternalKeyStore) -> Request {
    store.encrypt("orders", b"a data key", Some(b"context"))
}

/// Sets a field of the request's JSON body. `field_path` is a top-level field name, or `requestMetadata/FIELD`. A
/// `value` of `None` removes the field.
fn set_field(request: Request, field_path: &str, value: Option<Value>) -> Request {
    request.edit_body(|body| {
        let (parent, name) = field_path.rsplit_once('/').unwrap_or(("", field_path));
        let parent = if parent.is_empty() { body } else { &mut body[parent] };
        let fields = parent.as_object_mut().expect("fields");
        match value {
            Some(value) => fields.insert(name.into(), value),
            None => Some(fields.remove(name).unwrap_or_else(|| panic!("no {field_path} to remove"))),
        };
    })
}

#[test]
fn invalid_signatures_are_rejected() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let (good, other) = (encrypt_request(&fixture.pay), create_store(&fixture.vault, "other", &[]));
    let (now, minutes) = (SystemTime::now(), |number: u64| Duration::from_secs(60 * number));
    let names = |list: &[&str]| list.iter().map(|&name| name.into()).collect();
    let authorization = |text: &str| Some(text.into());
    let wrong = [
        ("none", Request { authorization: authorization(""), ..good.clone() }),
        ("another scheme", Request { authorization: authorization("Basic dXNlcjpwYXNz"), ..good.clone() }),
        (
            "half of one",
            Request { authorization: authorization("AWS4-HMAC-SHA256 Credential="), ..good.clone() },
        ),
        ("secret", Request { secret: other.secret.clone(), ..good.clone() }),
        ("access key id", Request { access_key_id: "A".repeat(20), ..good.clone() }),
        ("another store's", Request { path: good.path.clone(), ..encrypt_request(&other) }),
        ("region", Request { region: "us-east-1".into(), ..good.clone() }),
        ("service", Request { service: "kms".into(), ..good.clone() }),
        ("6 minutes late", Request { time: Some(now - minutes(6)), ..good.clone() }),
        ("6 minutes early", Request { time: Some(now + minutes(6)), ..good.clone() }),
        ("without the host", Request { signed: names(&["x-amz-date"]), ..good.clone() }),
        ("without the date", Request { signed: names(&["host"]), ..good.clone() }),
        (
            "a header that is not there",
            Request { signed: names(&["host", "x-amz-date", "x-none"]), ..good.clone() },
        ),
    ];
    for (what, request) in wrong {
        assert_rejected(&mut kms, what, &request, AUTHENTICATION_FAILED);
    }
    for time in [now - minutes(4), now + minutes(4)] {
        kms.request(&Request { time: Some(time), ..good.clone() }).expect_ok();
    }
}

#[test]
fn tampered_requests_are_rejected() {
    let fixture = KeyStore::new();
    fixture.vault.checked_output(&["kms", "add-key", "pay", "others"]);
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let sent = String::from_utf8(encrypt_request(&fixture.pay).bytes(&kms.host)).expect("text");
    let changes = [
        ("/keys/orders/", "/keys/others/"),
        ("kmsRequestId", "kmsrequestid"),
        (&*kms.host, "another.host"),
        ("AES_GCM", "AES_GCX"),
    ];
    for (from, to) in changes.map(|(from, to)| (from.to_owned(), to.to_owned())) {
        assert!(sent.contains(&from));
        kms.send(sent.replacen(&from, &to, 1).as_bytes()).expect("send the request");
        let (status, name) = kms.read_response().expect("a response").error();
        assert_eq!((status, &*name), AUTHENTICATION_FAILED, "{from} became {to}");
    }
    kms.send(sent.as_bytes()).expect("send the request");
    kms.read_response().expect("a response").expect_ok();
}

#[test]
fn unknown_paths_are_rejected() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    for path in [
        "/",
        "/pay",
        "/pay/kms/xks/v1",
        "/pay/kms/xks/v1/",
        "/pay/kms/xks/v1/keys",
        "/pay/kms/xks/v1/keys/orders",
        "/pay/kms/xks/v1/keys/orders/delete",
        "/pay/kms/xks/v1/keys/orders/encrypt/more",
        "/pay/kms/xks/v2/health",
        "/kms/xks/v1/health",
        "/unknown/kms/xks/v1/health",
        "/pay/pay/kms/xks/v1/health",
        "/PAY/kms/xks/v1/health",
    ] {
        let request = Request { path: path.into(), ..fixture.pay.health() };
        assert_rejected(&mut kms, path, &request, INVALID_URI_PATH);
        // The path is checked before the signature.
        assert_rejected(
            &mut kms,
            path,
            &Request { authorization: Some(String::new()), ..request },
            INVALID_URI_PATH,
        );
    }
}

#[test]
fn missing_or_invalid_fields_are_rejected() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let store = &fixture.pay;
    let encrypted = kms.request(&encrypt_request(store)).expect_ok();
    let decryption = store.decrypt("orders", &encrypted, Some(b"context"));
    let id = ["requestMetadata", "requestMetadata/kmsRequestId", "requestMetadata/kmsOperation"];
    let principal = [&id[..], &["requestMetadata/awsPrincipalArn"]].concat();
    let key = [&principal[..], &["requestMetadata/kmsKeyArn", "encryptionAlgorithm"]].concat();
    for (request, fields) in [
        (store.health(), id.to_vec()),
        (store.metadata("orders"), principal),
        (encrypt_request(store), [&key[..], &["plaintext"]].concat()),
        (decryption, [&key[..], &["ciphertext", "initializationVector", "authenticationTag"]].concat()),
    ] {
        for field in fields {
            let what = format!("{} without {field}", request.path);
            assert_rejected(&mut kms, &what, &set_field(request.clone(), field, None), VALIDATION_ERROR);
            let what = format!("{} with a number as {field}", request.path);
            assert_rejected(
                &mut kms,
                &what,
                &set_field(request.clone(), field, Some(json!(7))),
                VALIDATION_ERROR,
            );
        }
    }
    for (field, value) in [
        ("encryptionAlgorithm", "AES_CBC"),
        ("ciphertextDataIntegrityValueAlgorithm", "MD5"),
        ("plaintext", "no base64!"),
        ("plaintext", "YQ"),
        ("plaintext", "_-8="),
        ("additionalAuthenticatedData", "YQ="),
    ] {
        let request = set_field(encrypt_request(store), field, Some(value.into()));
        assert_rejected(&mut kms, &format!("{field}: {value}"), &request, VALIDATION_ERROR);
    }
}

#[test]
fn malformed_json_bodies_are_rejected() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let good = fixture.pay.health();
    let half = good.body[..good.body.len() / 2].to_vec();
    let deep = vec![b'['; 100_000];
    for body in [&b""[..], b"[]", b"null", b"\"\"", b"{", b"{}", b"\xff\xfe", b"{} {}", &half, &deep] {
        let request = Request { body: body.to_vec(), ..good.clone() };
        assert_rejected(
            &mut kms,
            &String::from_utf8_lossy(&body[..body.len().min(20)]),
            &request,
            VALIDATION_ERROR,
        );
    }
    let header = |value: &str| vec![("content-type".to_owned(), value.to_owned())];
    assert_rejected(
        &mut kms,
        "text",
        &Request { headers: header("text/plain"), ..good.clone() },
        VALIDATION_ERROR,
    );
    assert_rejected(&mut kms, "no type", &Request { headers: Vec::new(), ..good.clone() }, VALIDATION_ERROR);
    kms.request(&Request { headers: header("application/json; charset=utf-8"), ..good }).expect_ok();
}

#[test]
fn invalid_ciphertexts_are_rejected() {
    let fixture = KeyStore::new();
    fixture.vault.checked_output(&["kms", "add-key", "pay", "others"]);
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let store = &fixture.pay;
    let encrypted = kms.request(&encrypt_request(store)).expect_ok();
    let decryption = store.decrypt("orders", &encrypted, Some(b"context"));
    for field in ["ciphertext", "initializationVector", "authenticationTag", "additionalAuthenticatedData"] {
        let request = decryption.clone().edit_body(|body| {
            let mut value = bytes(&body[field]);
            value[0] ^= 1;
            body[field] = base64(&value).into();
        });
        assert_rejected(&mut kms, field, &request, INVALID_CIPHERTEXT);
    }
    assert_rejected(&mut kms, "no context", &store.decrypt("orders", &encrypted, None), INVALID_CIPHERTEXT);
    assert_rejected(
        &mut kms,
        "another key",
        &store.decrypt("others", &encrypted, Some(b"context")),
        INVALID_CIPHERTEXT,
    );
    let metadata =
        |bytes: &[u8]| set_field(decryption.clone(), "ciphertextMetadata", Some(base64(bytes).into()));
    assert_rejected(&mut kms, "metadata of somebody else", &metadata(b"key_version=1"), INVALID_CIPHERTEXT);
    assert_rejected(&mut kms, "a version that is not there", &metadata(&[0, 0, 0, 9]), INVALID_CIPHERTEXT);
    assert_rejected(&mut kms, "21 bytes of metadata", &metadata(&[1; 21]), VALIDATION_ERROR);
    // The XKS specification does not say whether a wrong IV or tag length is a `ValidationException` or an
    // `InvalidCiphertextException`, so accept both.
    for (field, length) in
        [("initializationVector", 11), ("initializationVector", 0), ("authenticationTag", 15)]
    {
        let response =
            kms.request(&set_field(decryption.clone(), field, Some(base64(&vec![1; length]).into())));
        let (status, name) = response.error();
        assert!(
            [VALIDATION_ERROR, INVALID_CIPHERTEXT].contains(&(status, &*name)),
            "{field} of {length}: {status} {name}"
        );
    }
    assert_eq!(bytes(&kms.request(&decryption).expect_ok()["plaintext"]), b"a data key");
}

#[test]
fn oversized_requests_are_unsupported() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let store = &fixture.pay;
    assert_rejected(&mut kms, "plaintext", &store.encrypt("orders", &[7; 65_537], None), UNSUPPORTED);
    assert_rejected(
        &mut kms,
        "additional data",
        &store.encrypt("orders", b"", Some(&[7; 32_769])),
        UNSUPPORTED,
    );
    // The proxy rejects an oversized body without reading all of it, and must then close the connection.
    assert_rejected(&mut kms, "body", &store.encrypt("orders", &[7; 100_000], None), UNSUPPORTED);
    assert!(kms.try_request(&store.health()).is_err());
    proxy.connect().request(&store.health()).expect_ok();
}

#[test]
fn errors_are_reported_in_order_of_precedence() {
    let fixture = KeyStore::new();
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let store = &fixture.pay;
    let unknown = store.encrypt("unknown", b"a data key", None);
    let unsigned = Request { authorization: Some(String::new()), ..unknown.clone() };
    let malformed = |request: &Request| Request { body: b"{".to_vec(), ..request.clone() };
    assert_rejected(&mut kms, "signature before JSON", &malformed(&unsigned), AUTHENTICATION_FAILED);
    assert_rejected(&mut kms, "JSON before the key", &malformed(&unknown), VALIDATION_ERROR);
    let request = set_field(unknown.clone(), "plaintext", Some("no base64!".into()));
    assert_rejected(&mut kms, "the key before base64", &request, KEY_NOT_FOUND);
    assert_rejected(&mut kms, "an unknown key", &store.metadata("unknown"), KEY_NOT_FOUND);
}

/// A key that may only encrypt cannot return the ciphertext integrity value that KMS asks for, because the proxy
/// verifies that value by decrypting the new ciphertext.
#[test]
fn encrypt_only_key_cannot_decrypt_or_give_an_integrity_value() {
    let fixture = KeyStore::new();
    fixture.vault.checked_output(&[
        "key",
        "set-attribute",
        "orders",
        "--name",
        "decrypt",
        "--value",
        "false",
    ]);
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let asks_for_value = encrypt_request(&fixture.pay);
    assert_rejected(&mut kms, "with an integrity value", &asks_for_value, INVALID_KEY_USAGE);
    let encrypted =
        kms.request(&set_field(asks_for_value, "ciphertextDataIntegrityValueAlgorithm", None)).expect_ok();
    assert_rejected(
        &mut kms,
        "to decrypt",
        &fixture.pay.decrypt("orders", &encrypted, Some(b"context")),
        INVALID_KEY_USAGE,
    );
    let usage = kms.request(&fixture.pay.metadata("orders")).expect_ok()["keyUsage"].clone();
    let usage = usage.as_array().expect("usage");
    assert!(usage.contains(&"ENCRYPT".into()) && !usage.contains(&"DECRYPT".into()), "{usage:?}");
}

#[test]
fn unlisted_principal_is_denied() {
    const DENIED: (u16, &str) = (403, "AccessDeniedException");
    let fixture = KeyStore::new();
    fixture.configure(
        "[[kms.allow]]\nstore = \"pay\"\nkey = \"orders\"\nprincipals = [\"arn:aws:iam::1:role/*\"]\n",
    );
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let by = |request: Request, principal: &str| {
        set_field(request, "requestMetadata/awsPrincipalArn", Some(principal.into()))
    };
    let (one, other) = ("arn:aws:iam::1:role/orders", "arn:aws:iam::1:user/eve");
    let sealed = kms.request(&by(encrypt_request(&fixture.pay), one)).expect_ok();
    assert_rejected(&mut kms, "to encrypt", &by(encrypt_request(&fixture.pay), other), DENIED);
    let decryption = fixture.pay.decrypt("orders", &sealed, Some(b"context"));
    assert_rejected(&mut kms, "to decrypt", &by(decryption.clone(), other), DENIED);
    kms.request(&by(decryption, one)).expect_ok();
    assert_rejected(&mut kms, "to describe", &by(fixture.pay.metadata("orders"), other), DENIED);
}
