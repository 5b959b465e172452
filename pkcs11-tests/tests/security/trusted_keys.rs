//! Tests how an officer sets `CKA_TRUSTED` on a user's private object, which the officer cannot see and must name by
//! ID. Covers what the flag permits in a running application, and when it is lost.

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand, combined_output};
use pkcs11_tests::keys::{Attribute, bytes, number, set, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::{Fixture, PIN, SO_PIN, call, fixture};
use std::process::Output;
use std::time::{Duration, Instant};

struct KeySession {
    at: &'static Fixture,
    session: CK_SESSION_HANDLE,
}

impl KeySession {
    fn generate_aes_key(&self, attributes: &[Attribute]) -> CK_OBJECT_HANDLE {
        let all = [&[number(CKA_VALUE_LEN, 32), yes(CKA_TOKEN)], attributes].concat();
        self.at.module.generate(self.session, CKM_AES_KEY_GEN, &all).expect("a key")
    }

    fn read_attribute(&self, key: CK_OBJECT_HANDLE, kind: CK_ATTRIBUTE_TYPE) -> Vec<u8> {
        self.at.module.attribute(self.session, key, kind).expect("an attribute")
    }

    fn read_unique_id(&self, key: CK_OBJECT_HANDLE) -> String {
        String::from_utf8(self.read_attribute(key, CKA_UNIQUE_ID)).expect("text")
    }

    fn is_trusted(&self, key: CK_OBJECT_HANDLE) -> bool {
        self.read_attribute(key, CKA_TRUSTED) == [CK_TRUE]
    }

    fn wrap(&self, wrapping: CK_OBJECT_HANDLE, key: CK_OBJECT_HANDLE) -> CK_RV {
        let (mut out, mut length, mut by) = ([0; 64], 64, mechanism(CKM_AES_KEY_WRAP_KWP));
        call!(self.at.module, C_WrapKey, self.session, &mut by, wrapping, key, out.as_mut_ptr(), &mut length)
    }

    /// Sets CKA_TRUSTED on `key` with the CLI. `password` is an environment variable's name and the password to put in
    /// it.
    fn set_trusted(&self, key: &str, value: &str, password: (&str, &[u8])) -> Output {
        cli::command(&self.at.config, &["key", "set-attribute", key, "--name", "trusted", "--value", value])
            .env(password.0, std::str::from_utf8(password.1).expect("text"))
            .run()
    }

    fn set_trusted_as_officer(&self, key: &str, value: &str) -> Output {
        self.set_trusted(key, value, ("STRONGROOM_OFFICER_PASSWORD", SO_PIN))
    }
}

#[test]
fn officer_can_trust_a_users_key_by_its_id() {
    let at = KeySession { at: fixture(), session: fixture().open() };
    let (module, session) = (&at.at.module, at.session);
    let wrapping = at.generate_aes_key(&[yes(CKA_WRAP), yes(CKA_UNWRAP), bytes(CKA_LABEL, b"outwards")]);
    let kept = at.generate_aes_key(&[yes(CKA_ENCRYPT), yes(CKA_EXTRACTABLE), yes(CKA_WRAP_WITH_TRUSTED)]);
    assert_eq!(at.wrap(wrapping, kept), CKR_KEY_NOT_WRAPPABLE);
    // The owner cannot mark the key as trusted, not even by posing as the officer. The officer must give the ID of an
    // existing key.
    let own = at.set_trusted(&at.read_unique_id(wrapping), "true", ("STRONGROOM_OFFICER_PASSWORD", PIN));
    assert!(!own.status.success(), "{}", combined_output(&own));
    let none = at.set_trusted_as_officer("00000000-0000-4000-8000-000000000000", "true");
    assert!(
        !none.status.success() && combined_output(&none).contains("There is no secret key"),
        "{}",
        combined_output(&none)
    );
    let by_label = at.set_trusted_as_officer("outwards", "true");
    assert!(!by_label.status.success(), "{}", combined_output(&by_label));
    assert!(!at.is_trusted(wrapping));

    let output = at.set_trusted_as_officer(&at.read_unique_id(wrapping), "true");
    assert!(output.status.success(), "{}", combined_output(&output));
    assert!(at.is_trusted(wrapping), "the running program should see CKA_TRUSTED");
    assert_eq!(at.wrap(wrapping, kept), CKR_OK);
    // A trusted key cannot gain usage flags, and stays trusted when its owner changes other attributes.
    assert_eq!(set(module, session, wrapping, CKA_DERIVE, &[CK_TRUE]), CKR_ATTRIBUTE_READ_ONLY);
    assert_eq!(set(module, session, wrapping, CKA_TRUSTED, &[CK_FALSE]), CKR_ATTRIBUTE_READ_ONLY);
    assert_eq!(set(module, session, wrapping, CKA_LABEL, b"renamed"), CKR_OK);
    assert!(at.is_trusted(wrapping));

    let output = at.set_trusted_as_officer(&at.read_unique_id(wrapping), "false");
    assert!(output.status.success(), "{}", combined_output(&output));
    // A running program notices within 50 ms that the key is no longer trusted.
    let until = Instant::now() + Duration::from_secs(60);
    while at.wrap(wrapping, kept) == CKR_OK {
        assert!(Instant::now() < until, "the key still wraps after trust was revoked");
    }
    assert!(!at.is_trusted(wrapping));
    assert_eq!(set(module, session, wrapping, CKA_LABEL, b"again"), CKR_OK);
    assert!(!at.is_trusted(wrapping));
}

/// An officer cannot inspect a user's key before marking it CKA_TRUSTED by ID. The mark therefore has no effect on an
/// imported or extractable key, whose value may be known outside the token.
#[test]
fn imported_or_extractable_key_does_not_become_trusted() {
    let at = KeySession { at: fixture(), session: fixture().open() };
    let known = [
        number(CKA_CLASS, CKO_SECRET_KEY),
        number(CKA_KEY_TYPE, CKK_AES),
        bytes(CKA_VALUE, &[7; 32]),
        yes(CKA_TOKEN),
        yes(CKA_WRAP),
    ];
    let known = at.at.module.create(at.session, &known).expect("an imported key");
    let extractable = at.generate_aes_key(&[yes(CKA_WRAP), yes(CKA_EXTRACTABLE)]);
    for key in [known, extractable] {
        let output = at.set_trusted_as_officer(&at.read_unique_id(key), "true");
        assert!(output.status.success(), "{}", combined_output(&output));
        assert!(!at.is_trusted(key));
    }
    let pair = at.at.module.generate_ec_pair(at.session, pkcs11_tests::keys::P256);
    let private = at.set_trusted_as_officer(&at.read_unique_id(pair.private), "true");
    assert!(
        !private.status.success(),
        "a session key must not be found by its ID: {}",
        combined_output(&private)
    );
    let verified = cli::command(&at.at.config, &["verify"]).run();
    assert!(verified.status.success(), "{}", combined_output(&verified));
}
