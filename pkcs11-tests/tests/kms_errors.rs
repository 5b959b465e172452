//! Tests that `strongroom kms serve` responds to each invalid request with the error that the XKS proxy API specifies.

mod keystore;

use keystore::{KeyStore, make_store};
use pkcs11_tests::kms::{Connection, Request, Store, base64, bytes};
use serde_json::{Value, json};
use std::time::{Duration, SystemTime};

const AUTHENTICATION: (u16, &str) = (401, "AuthenticationFailedException");
const VALIDATION: (u16, &str) = (400, "ValidationException");
const CIPHERTEXT: (u16, &str) = (400, "InvalidCiphertextException");
const USAGE: (u16, &str) = (400, "InvalidKeyUsageException");
const NO_KEY: (u16, &str) = (404, "KeyNotFoundException");
const NO_PATH: (u16, &str) = (404, "InvalidUriPathException");
const UNSUPPORTED: (u16, &str) = (501, "UnsupportedOperationException");

fn refused(kms: &mut Connection, what: &str, request: &Request, expected: (u16, &str)) {
    let answer = kms.ask(request);
    assert_eq!(answer.status, expected.0, "{what}");
    assert_eq!(answer.error().1, expected.1, "{what}");
}

/// Returns a valid encrypt request, for tests to corrupt.
fn encryption(store: &Store) -> Request {
    store.encrypt("orders", b"a data key", Some(b"context"))
}

/// Puts a value into the body, at a field or at `requestMetadata/FIELD`. `None` removes the field.
fn put(request: Request, place: &str, value: Option<Value>) -> Request {
    request.with(|body| {
        let (parent, name) = place.rsplit_once('/').unwrap_or(("", place));
        let parent = if parent.is_empty() { body } else { &mut body[parent] };
        let fields = parent.as_object_mut().expect("fields");
        match value {
            Some(value) => fields.insert(name.into(), value),
            None => Some(fields.remove(name).unwrap_or_else(|| panic!("no {place} to remove"))),
        };
    })
}

#[test]
fn signatures_that_do_not_fit() {
    let house = KeyStore::new();
    let proxy = house.serve();
    let mut kms = proxy.connect();
    let (good, other) = (encryption(&house.pay), make_store(&house.vault, "other", &[]));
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
        ("another store's", Request { path: good.path.clone(), ..encryption(&other) }),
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
        refused(&mut kms, what, &request, AUTHENTICATION);
    }
    for time in [now - minutes(4), now + minutes(4)] {
        kms.ask(&Request { time: Some(time), ..good.clone() }).fine();
    }
}

#[test]
fn requests_that_changed_on_their_way() {
    let house = KeyStore::new();
    house.vault.said(&["kms", "add-key", "pay", "others"]);
    let proxy = house.serve();
    let mut kms = proxy.connect();
    let sent = String::from_utf8(encryption(&house.pay).bytes(&kms.host)).expect("text");
    let changes = [
        ("/keys/orders/", "/keys/others/"),
        ("kmsRequestId", "kmsrequestid"),
        (&*kms.host, "another.host"),
        ("AES_GCM", "AES_GCX"),
    ];
    for (from, to) in changes.map(|(from, to)| (from.to_owned(), to.to_owned())) {
        assert!(sent.contains(&from));
        kms.send(sent.replacen(&from, &to, 1).as_bytes()).expect("to send");
        let (status, name) = kms.answer().expect("an answer").error();
        assert_eq!((status, &*name), AUTHENTICATION, "{from} became {to}");
    }
    kms.send(sent.as_bytes()).expect("to send");
    kms.answer().expect("an answer").fine();
}

#[test]
fn paths_that_are_not_there() {
    let house = KeyStore::new();
    let proxy = house.serve();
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
        let request = Request { path: path.into(), ..house.pay.health() };
        refused(&mut kms, path, &request, NO_PATH);
        // The path is checked before the signature.
        refused(&mut kms, path, &Request { authorization: Some(String::new()), ..request }, NO_PATH);
    }
}

#[test]
fn fields_that_are_missing_or_wrong() {
    let house = KeyStore::new();
    let proxy = house.serve();
    let mut kms = proxy.connect();
    let store = &house.pay;
    let encrypted = kms.ask(&encryption(store)).fine();
    let decryption = store.decrypt("orders", &encrypted, Some(b"context"));
    let id = ["requestMetadata", "requestMetadata/kmsRequestId", "requestMetadata/kmsOperation"];
    let principal = [&id[..], &["requestMetadata/awsPrincipalArn"]].concat();
    let key = [&principal[..], &["requestMetadata/kmsKeyArn", "encryptionAlgorithm"]].concat();
    for (request, fields) in [
        (store.health(), id.to_vec()),
        (store.metadata("orders"), principal),
        (encryption(store), [&key[..], &["plaintext"]].concat()),
        (decryption, [&key[..], &["ciphertext", "initializationVector", "authenticationTag"]].concat()),
    ] {
        for field in fields {
            let what = format!("{} without {field}", request.path);
            refused(&mut kms, &what, &put(request.clone(), field, None), VALIDATION);
            let what = format!("{} with a number as {field}", request.path);
            refused(&mut kms, &what, &put(request.clone(), field, Some(json!(7))), VALIDATION);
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
        let request = put(encryption(store), field, Some(value.into()));
        refused(&mut kms, &format!("{field}: {value}"), &request, VALIDATION);
    }
}

#[test]
fn bodies_that_are_no_json() {
    let house = KeyStore::new();
    let proxy = house.serve();
    let mut kms = proxy.connect();
    let good = house.pay.health();
    let half = good.body[..good.body.len() / 2].to_vec();
    let deep = vec![b'['; 100_000];
    for body in [&b""[..], b"[]", b"null", b"\"\"", b"{", b"{}", b"\xff\xfe", b"{} {}", &half, &deep] {
        let request = Request { body: body.to_vec(), ..good.clone() };
        refused(&mut kms, &String::from_utf8_lossy(&body[..body.len().min(20)]), &request, VALIDATION);
    }
    let header = |value: &str| vec![("content-type".to_owned(), value.to_owned())];
    refused(&mut kms, "text", &Request { headers: header("text/plain"), ..good.clone() }, VALIDATION);
    refused(&mut kms, "no type", &Request { headers: Vec::new(), ..good.clone() }, VALIDATION);
    kms.ask(&Request { headers: header("application/json; charset=utf-8"), ..good }).fine();
}

#[test]
fn ciphertexts_that_do_not_open() {
    let house = KeyStore::new();
    house.vault.said(&["kms", "add-key", "pay", "others"]);
    let proxy = house.serve();
    let mut kms = proxy.connect();
    let store = &house.pay;
    let encrypted = kms.ask(&encryption(store)).fine();
    let decryption = store.decrypt("orders", &encrypted, Some(b"context"));
    for field in ["ciphertext", "initializationVector", "authenticationTag", "additionalAuthenticatedData"] {
        let request = decryption.clone().with(|body| {
            let mut value = bytes(&body[field]);
            value[0] ^= 1;
            body[field] = base64(&value).into();
        });
        refused(&mut kms, field, &request, CIPHERTEXT);
    }
    refused(&mut kms, "no context", &store.decrypt("orders", &encrypted, None), CIPHERTEXT);
    refused(&mut kms, "another key", &store.decrypt("others", &encrypted, Some(b"context")), CIPHERTEXT);
    let metadata = |bytes: &[u8]| put(decryption.clone(), "ciphertextMetadata", Some(base64(bytes).into()));
    refused(&mut kms, "metadata of somebody else", &metadata(b"key_version=1"), CIPHERTEXT);
    refused(&mut kms, "a version that is not there", &metadata(&[0, 0, 0, 9]), CIPHERTEXT);
    refused(&mut kms, "21 bytes of metadata", &metadata(&[1; 21]), VALIDATION);
    // The specification does not say which of the two errors a wrong length causes.
    for (field, length) in
        [("initializationVector", 11), ("initializationVector", 0), ("authenticationTag", 15)]
    {
        let answer = kms.ask(&put(decryption.clone(), field, Some(base64(&vec![1; length]).into())));
        let (status, name) = answer.error();
        assert!([VALIDATION, CIPHERTEXT].contains(&(status, &*name)), "{field} of {length}: {status} {name}");
    }
    assert_eq!(bytes(&kms.ask(&decryption).fine()["plaintext"]), b"a data key");
}

#[test]
fn what_is_too_long_is_not_supported() {
    let house = KeyStore::new();
    let proxy = house.serve();
    let mut kms = proxy.connect();
    let store = &house.pay;
    refused(&mut kms, "plaintext", &store.encrypt("orders", &[7; 65_537], None), UNSUPPORTED);
    refused(&mut kms, "additional data", &store.encrypt("orders", b"", Some(&[7; 32_769])), UNSUPPORTED);
    // The service does not read this body to its end, so it closes the connection.
    refused(&mut kms, "body", &store.encrypt("orders", &[7; 100_000], None), UNSUPPORTED);
    assert!(kms.try_ask(&store.health()).is_err());
    proxy.connect().ask(&store.health()).fine();
}

#[test]
fn the_first_mistake_is_the_one_that_is_named() {
    let house = KeyStore::new();
    let proxy = house.serve();
    let mut kms = proxy.connect();
    let store = &house.pay;
    let unknown = store.encrypt("unknown", b"a data key", None);
    let unsigned = Request { authorization: Some(String::new()), ..unknown.clone() };
    let spoiled = |request: &Request| Request { body: b"{".to_vec(), ..request.clone() };
    refused(&mut kms, "signature before JSON", &spoiled(&unsigned), AUTHENTICATION);
    refused(&mut kms, "JSON before the key", &spoiled(&unknown), VALIDATION);
    let request = put(unknown.clone(), "plaintext", Some("no base64!".into()));
    refused(&mut kms, "the key before base64", &request, NO_KEY);
    refused(&mut kms, "an unknown key", &store.metadata("unknown"), NO_KEY);
}

/// The integrity value is checked by decrypting what was encrypted, so a key that only encrypts cannot have one.
#[test]
fn a_key_that_only_encrypts() {
    let house = KeyStore::new();
    house.vault.said(&["key", "set-attribute", "orders", "--name", "decrypt", "--value", "false"]);
    let proxy = house.serve();
    let mut kms = proxy.connect();
    let asks_for_value = encryption(&house.pay);
    refused(&mut kms, "with an integrity value", &asks_for_value, USAGE);
    let encrypted = kms.ask(&put(asks_for_value, "ciphertextDataIntegrityValueAlgorithm", None)).fine();
    refused(&mut kms, "to decrypt", &house.pay.decrypt("orders", &encrypted, Some(b"context")), USAGE);
    let usage = kms.ask(&house.pay.metadata("orders")).fine()["keyUsage"].clone();
    let usage = usage.as_array().expect("usage");
    assert!(usage.contains(&"ENCRYPT".into()) && !usage.contains(&"DECRYPT".into()), "{usage:?}");
}

#[test]
fn a_caller_whom_the_configuration_does_not_name() {
    const DENIED: (u16, &str) = (403, "AccessDeniedException");
    let house = KeyStore::new();
    house.configure(
        "[[kms.allow]]\nstore = \"pay\"\nkey = \"orders\"\nprincipals = [\"arn:aws:iam::1:role/*\"]\n",
    );
    let proxy = house.serve();
    let mut kms = proxy.connect();
    let by = |request: Request, who: &str| put(request, "requestMetadata/awsPrincipalArn", Some(who.into()));
    let (one, other) = ("arn:aws:iam::1:role/orders", "arn:aws:iam::1:user/eve");
    let sealed = kms.ask(&by(encryption(&house.pay), one)).fine();
    refused(&mut kms, "to encrypt", &by(encryption(&house.pay), other), DENIED);
    let decryption = house.pay.decrypt("orders", &sealed, Some(b"context"));
    refused(&mut kms, "to decrypt", &by(decryption.clone(), other), DENIED);
    kms.ask(&by(decryption, one)).fine();
    refused(&mut kms, "to describe", &by(house.pay.metadata("orders"), other), DENIED);
}
