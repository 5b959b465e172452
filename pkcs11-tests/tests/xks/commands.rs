//! Tests that the `strongroom kms` commands accept only what AWS KMS supports: names within the API's limits, and
//! suitable keys.

use cryptoki_sys::*;
use pkcs11_tests::cli::CliFixture;
use pkcs11_tests::keys::{bytes, no, number, yes};
use pkcs11_tests::kms::ExternalKeyStore;
use pkcs11_tests::kms::key_store::{KeyStore, REGION, create_store, with_request_id};
use pkcs11_tests::{Module, RW};

/// The longest `XksProxyUriPath` that KMS takes.
const MAX_URI_PATH_LENGTH: usize = 128;

#[test]
fn maximum_length_prefix_and_key_name_are_accepted() {
    let fixture = KeyStore::new();
    let vault = &fixture.vault;
    let prefix = "a-b/c_".repeat(20)[..MAX_URI_PATH_LENGTH - "//kms/xks/v1".len()].to_owned();
    let long = create_store(vault, "long", &["--prefix", &prefix]);
    assert_eq!(long.path.len(), MAX_URI_PATH_LENGTH);
    let key = "K.e-y_".repeat(22)[..128].to_owned();
    vault.checked_output(&["kms", "add-key", "long", &key]);
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    kms.request(&with_request_id(long.encrypt(&key, b"a data key", None), "long")).expect_ok();
    assert_eq!(proxy.log_line_for("long")["key"], key.as_str());
}

#[test]
fn names_invalid_in_kms_are_rejected() {
    let vault = CliFixture::new();
    let create = ["kms", "create-store", "pay", "--region", REGION];
    let too_long = "p".repeat(MAX_URI_PATH_LENGTH - "//kms/xks/v1".len() + 1);
    for prefix in [&too_long[..], "a b", "a.b", "ä", "a?b", "a%2fb", "a//b"] {
        let ran = vault.run(&[&create[..], &["--prefix", prefix]].concat());
        assert!(!ran.status.success(), "{prefix}");
    }
    for region in ["US East", "EU-CENTRAL-1", "europe", ""] {
        vault.expect_failure(2, &["kms", "create-store", "pay", "--region", region]);
    }
    assert!(!vault.path("pay.json").exists());
    create_store(&vault, "pay", &[]);
    let before = vault.keys();
    for key in ["", ".", "..", "a/b", "a b", "ä", "a?b", &"k".repeat(129)] {
        assert!(!vault.run(&["kms", "add-key", "pay", key]).status.success(), "{key}");
    }
    assert_eq!(vault.keys(), before, "a rejected name still created a key");
}

#[test]
fn unsuitable_keys_are_rejected() {
    let fixture = KeyStore::new();
    let vault = &fixture.vault;
    let make = |label: &str, length: &str, attributes: &[&str]| {
        let words = ["key", "generate-symmetric", "aes", "--label", label, "--key-length-bytes", length];
        vault.checked_output(&[&words[..], attributes].concat());
    };
    make("short", "16", &[]);
    make("leaves", "32", &["--attributes", "extractable=true"]);
    make("encrypts", "32", &["--attributes", "decrypt=false"]);
    make("fits", "32", &[]);
    vault.checked_output(&["key", "create", "pair"]);
    make("cbc", "32", &["--attributes", "allowed-mechanisms=aes-cbc"]);
    for label in ["suspended", "later", "over"] {
        make(label, "32", &[]);
    }
    vault.checked_output(&["key", "suspend", "suspended"]);
    vault.checked_output(&["key", "set-validity", "later", "--from", "2999-01-01"]);
    vault.checked_output(&["key", "set-validity", "over", "--until", "2001-01-01"]);
    for (label, expected_message) in [
        ("short", "AES-256"),
        ("leaves", "CKA_EXTRACTABLE"),
        ("encrypts", "encrypt"),
        ("cbc", "CKA_ALLOWED_MECHANISMS"),
        ("suspended", "key resume suspended"),
        ("later", "not valid yet"),
        ("over", "it has expired"),
        ("pair", "no secret key"),
        ("nothing", "no secret key"),
    ] {
        let output = vault.expect_failure(1, &["kms", "add-key", "pay", "new", "--key", label]);
        assert!(output.contains(expected_message), "{label}: {output}");
    }
    // The key store already has a key named `orders`.
    vault.expect_failure(1, &["kms", "add-key", "pay", "orders", "--key", "fits"]);
    vault.checked_output(&["kms", "add-key", "pay", "new", "--key", "fits"]);
    let proxy = fixture.serve();
    proxy.connect().request(&fixture.pay.encrypt("new", b"a data key", None)).expect_ok();
}

/// `key rotate` must reject the key that holds an external key store's SigV4 credentials. Otherwise a script that
/// rotates all keys would lock AWS KMS out.
#[test]
fn key_rotate_rejects_kms_credentials() {
    let fixture = KeyStore::new();
    let label = format!("AWS KMS pay {}", fixture.pay.access_key_id);
    let output = fixture.vault.expect_failure(1, &["key", "rotate", &label]);
    assert!(output.contains("strongroom kms rotate-credentials pay"), "{output}");
    fixture.serve().connect().request(&fixture.pay.health()).expect_ok();
    // An ordinary key whose label only resembles that of KMS credentials can be rotated.
    fixture.vault.checked_output(&["key", "create", "AWS KMS pay MINE", "--type", "AES-256"]);
    fixture.vault.checked_output(&["key", "rotate", "AWS KMS pay MINE"]);
}

#[test]
fn recreated_store_has_new_credentials() {
    let fixture = KeyStore::new();
    let vault = &fixture.vault;
    vault.checked_output(&["kms", "delete-store", "pay"]);
    std::fs::remove_file(vault.path("pay.json")).expect("a file");
    let again: ExternalKeyStore = create_store(vault, "pay", &[]);
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    kms.request(&again.health()).expect_ok();
    assert_eq!(kms.request(&fixture.pay.health()).error(), (401, "AuthenticationFailedException".into()));
    // The recreated key store must not contain the keys of the deleted one.
    assert_eq!(kms.request(&again.metadata("orders")).error(), (404, "KeyNotFoundException".into()));
}

/// Another user creates objects that imitate a key store's, both public and private, and transfers them to the stores'
/// owner.
/// Threat model, "AWS KMS": a login to the token as a user who does not own the key stores
#[test]
fn objects_forged_by_another_user_are_ignored() {
    const OWNER: CK_ATTRIBUTE_TYPE = CKA_VENDOR_DEFINED | 0x5352_0002;
    let fixture = KeyStore::new();
    let stores = || fixture.vault.json(&["kms", "list"]);
    let (before, encrypted) = (stores(), fixture.pay.encrypt("orders", b"a data key", None));
    // Create two keys that belong to no key store. The user bob will forge objects which claim that they do.
    let rotated = ["letters", "AWS KMS a ABCDEFGHIJKLMNOPQRST"];
    for label in rotated {
        fixture.vault.checked_output(&["key", "create", label, "--type", "AES-256"]);
    }
    let letters = fixture.vault.json(&["key", "info", "letters"])["id"].as_str().expect("an id").to_owned();
    let module = Module::load();
    module.initialize(&fixture.vault.path("strongroom.toml")).expect("C_Initialize");
    let session = module.session(RW).expect("a session");
    module.login(session, CKU_USER, b"bob:battery-staple").expect("bob");
    let known =
        [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES), yes(CKA_TOKEN), no(CKA_PRIVATE)];
    let known = [&known[..], &[bytes(CKA_VALUE, &[7; 32]), bytes(CKA_LABEL, b"known")]].concat();
    let known = module.create(session, &known).expect("a key that bob knows");
    let id = module.attribute(session, known, CKA_UNIQUE_ID).expect("an id");
    let settings = br#"{"region":"eu-central-1","prefix":"pay","credentials":["ABCDEFGHIJKLMNOPQRST"]}"#;
    for (application, label, value) in [
        (&b"AWS KMS key store"[..], &b"a"[..], &settings[..]),
        (b"AWS KMS key", b"pay/orders", &id),
        (b"AWS KMS key", b"pay/more", &id),
        (b"AWS KMS key", b"pay/letters", letters.as_bytes()),
    ] {
        for private in [no(CKA_PRIVATE), yes(CKA_PRIVATE)] {
            let object = [
                number(CKA_CLASS, CKO_DATA),
                yes(CKA_TOKEN),
                private,
                bytes(CKA_APPLICATION, application),
                bytes(CKA_LABEL, label),
                bytes(CKA_VALUE, value),
            ];
            let object = module.create(session, &object).expect("an object");
            let gift = [bytes(OWNER, b"user")];
            let mut gift = pkcs11_tests::keys::template(&gift);
            let code =
                pkcs11_tests::call!(module, C_SetAttributeValue, session, object, gift.as_mut_ptr(), 1);
            assert_eq!(code, CKR_OK);
        }
    }
    assert_eq!(stores(), before);
    let proxy = fixture.serve();
    let response = proxy.connect().request(&encrypted).expect_ok();
    proxy.connect().request(&fixture.pay.decrypt("orders", &response, None)).expect_ok();
    assert_eq!(fixture.vault.json(&["kms", "list"]), before);
    for label in rotated {
        assert_eq!(fixture.vault.json(&["key", "rotate", label])["waits"], true, "{label}");
    }
    assert_eq!(
        fixture.vault.json(&["key", "rotate", "orders"])["waits"],
        false,
        "a key in the user's own key store should rotate immediately"
    );
}
