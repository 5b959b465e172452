//! Tests certificate trust objects (`CKO_TRUST`, PKCS#11 3.2), as NSS creates and finds them. A user's trust object
//! applies to that user only, and an officer's to everybody.

use cryptoki_sys::*;
use pkcs11_tests::keys::{Attribute, bytes, no, number, set, template, yes};
use pkcs11_tests::{Module, PIN, RW, Result, SO_PIN, call, cheap_config, check, create_crypto_user};

const ISSUER: &[u8] = b"\x30\x0d\x31\x0b\x30\x09\x06\x03\x55\x04\x03\x0c\x02CA";
const SERIAL: &[u8] = b"\x02\x01\x07";

/// Redefines the `CKT_` constants with the type `CK_TRUST`.
macro_rules! trusts {
    ($($name:ident)*) => { $(const $name: CK_TRUST = cryptoki_sys::$name as CK_TRUST;)* };
}
trusts! { CKT_TRUST_UNKNOWN CKT_TRUSTED CKT_TRUST_ANCHOR CKT_NOT_TRUSTED CKT_TRUST_MUST_VERIFY_TRUST }

/// Returns the template with which NSS (since 3.114) searches for a certificate's trust object.
fn search_template() -> Vec<Attribute> {
    vec![number(CKA_CLASS, CKO_TRUST), bytes(CKA_ISSUER, ISSUER), bytes(CKA_SERIAL_NUMBER, SERIAL)]
}

/// Returns the template of the trust object that NSS creates for `certutil -t C,,`.
fn trust_anchor_template() -> Vec<Attribute> {
    let mut made = vec![yes(CKA_TOKEN)];
    made.extend(search_template());
    made.extend([
        bytes(CKA_HASH_OF_CERTIFICATE, &[9; 32]),
        number(CKA_NAME_HASH_ALGORITHM, CKM_SHA256),
        number(CKA_TRUST_SERVER_AUTH, CKT_TRUST_ANCHOR),
        number(CKA_TRUST_CLIENT_AUTH, CKT_TRUST_MUST_VERIFY_TRUST),
        number(CKA_TRUST_CODE_SIGNING, CKT_TRUST_MUST_VERIFY_TRUST),
        number(CKA_TRUST_EMAIL_PROTECTION, CKT_NOT_TRUSTED),
    ]);
    made
}

fn with_attribute(mut base: Vec<Attribute>, more: Attribute) -> Vec<Attribute> {
    base.retain(|attribute| attribute.kind != more.kind);
    base.push(more);
    base
}

fn without_attribute(mut base: Vec<Attribute>, kind: CK_ATTRIBUTE_TYPE) -> Vec<Attribute> {
    base.retain(|attribute| attribute.kind != kind);
    base
}

struct TrustSession {
    module: Module,
    session: CK_SESSION_HANDLE,
}

impl TrustSession {
    fn log_in(&self, user: CK_USER_TYPE, pin: &[u8]) {
        call!(self.module, C_Logout, self.session);
        self.module.login(self.session, user, pin).expect("login");
    }

    fn create_object(&self, attributes: &[Attribute]) -> Result<CK_OBJECT_HANDLE> {
        self.module.create(self.session, attributes)
    }

    fn count_trust_objects(&self) -> usize {
        self.module.find(self.session, &search_template()).expect("search").len()
    }

    fn read_trust_value(&self, object: CK_OBJECT_HANDLE, kind: CK_ATTRIBUTE_TYPE) -> CK_TRUST {
        let value = self.module.attribute(self.session, object, kind).expect("an attribute");
        CK_ULONG::from_ne_bytes(value.try_into().expect("a CK_TRUST"))
    }
}

fn check_invalid_templates(at: &TrustSession) {
    let hashless = without_attribute(trust_anchor_template(), CKA_HASH_OF_CERTIFICATE);
    for (attributes, code) in [
        (without_attribute(trust_anchor_template(), CKA_ISSUER), CKR_TEMPLATE_INCOMPLETE),
        (without_attribute(trust_anchor_template(), CKA_SERIAL_NUMBER), CKR_TEMPLATE_INCOMPLETE),
        (hashless.clone(), CKR_TEMPLATE_INCOMPLETE),
        (
            with_attribute(trust_anchor_template(), number(CKA_TRUST_IPSEC_IKE, 5)),
            CKR_ATTRIBUTE_VALUE_INVALID,
        ),
        (
            with_attribute(trust_anchor_template(), number(CKA_TRUST_OCSP_SIGNING, CK_ULONG::MAX)),
            CKR_ATTRIBUTE_VALUE_INVALID,
        ),
        (
            with_attribute(trust_anchor_template(), bytes(CKA_TRUST_SERVER_AUTH, b"x")),
            CKR_ATTRIBUTE_VALUE_INVALID,
        ),
        (
            with_attribute(trust_anchor_template(), bytes(CKA_HASH_OF_CERTIFICATE, &[9; 20])),
            CKR_ATTRIBUTE_VALUE_INVALID,
        ),
        (with_attribute(trust_anchor_template(), bytes(CKA_VALUE, b"x")), CKR_ATTRIBUTE_TYPE_INVALID),
        // Only an officer can create a public trust object.
        (with_attribute(trust_anchor_template(), no(CKA_PRIVATE)), CKR_ATTRIBUTE_READ_ONLY),
    ] {
        assert_eq!(at.create_object(&attributes), Err(code));
    }
    // Distrust needs no hash: it applies to every certificate with that issuer and serial number.
    let mut distrust = hashless;
    distrust.retain(|attribute| attribute.bytes != number(0, CKT_TRUST_ANCHOR).bytes);
    distrust.retain(|attribute| attribute.bytes != number(0, CKT_TRUST_MUST_VERIFY_TRUST).bytes);
    let object = at.create_object(&distrust).expect("distrust");
    // A distrust object without a certificate hash cannot be changed to trusted.
    let raised = set(&at.module, at.session, object, CKA_TRUST_SERVER_AUTH, &CKT_TRUSTED.to_ne_bytes());
    assert_eq!(raised, CKR_TEMPLATE_INCOMPLETE);
    at.module.destroy(at.session, object).expect("destroy");
}

#[test]
fn trust_objects_are_private_unless_created_by_an_officer() {
    let (_directory, config) = cheap_config();
    let module = Module::load();
    module.initialize(&config).expect("C_Initialize");
    module.create_token();
    create_crypto_user(&config, "bob", b"bobs-pin");
    let session = module.session(RW).expect("C_OpenSession");
    let at = TrustSession { module, session };
    let module = &at.module;
    assert_eq!(at.create_object(&trust_anchor_template()), Err(CKR_USER_NOT_LOGGED_IN));

    at.log_in(CKU_USER, PIN);
    check_invalid_templates(&at);
    let own =
        at.create_object(&trust_anchor_template()).expect("creating a trust object with NSS's template");
    assert_eq!(module.find(session, &search_template()), Ok(vec![own]));
    assert_eq!(at.read_trust_value(own, CKA_TRUST_SERVER_AUTH), CKT_TRUST_ANCHOR);
    assert_eq!(at.read_trust_value(own, CKA_TRUST_EMAIL_PROTECTION), CKT_NOT_TRUSTED);
    assert_eq!(
        at.read_trust_value(own, CKA_TRUST_TIME_STAMPING),
        CKT_TRUST_UNKNOWN,
        "an omitted trust value should be CKT_TRUST_UNKNOWN"
    );
    assert_eq!(module.attribute(session, own, CKA_PRIVATE), Ok(vec![CK_TRUE]));
    // The trust values may change, but not the attributes that identify the certificate.
    assert_eq!(set(module, session, own, CKA_TRUST_SERVER_AUTH, &CKT_NOT_TRUSTED.to_ne_bytes()), CKR_OK);
    assert_eq!(at.read_trust_value(own, CKA_TRUST_SERVER_AUTH), CKT_NOT_TRUSTED);
    for kind in [CKA_ISSUER, CKA_SERIAL_NUMBER, CKA_HASH_OF_CERTIFICATE] {
        assert_eq!(set(module, session, own, kind, b"x"), CKR_ATTRIBUTE_READ_ONLY);
    }
    // A session trust object may be public, because only this application sees it. A copy on the token must be private.
    let here = at
        .create_object(&without_attribute(trust_anchor_template(), CKA_TOKEN))
        .expect("a session trust object");
    assert_eq!(module.attribute(session, here, CKA_PRIVATE), Ok(vec![CK_FALSE]));
    let copied = |attributes: &[Attribute]| {
        let (mut list, mut copy) = (template(attributes), 0);
        let count = list.len() as CK_ULONG;
        check(call!(module, C_CopyObject, session, here, list.as_mut_ptr(), count, &mut copy)).map(|()| copy)
    };
    assert_eq!(copied(&[yes(CKA_TOKEN)]), Err(CKR_ATTRIBUTE_READ_ONLY));
    let kept = copied(&[yes(CKA_TOKEN), yes(CKA_PRIVATE)]).expect("a private copy");
    for object in [here, kept] {
        module.destroy(session, object).expect("destroy");
    }

    // A user's trust object is invisible to everyone else. An officer's trust object is visible to all, even without a
    // login, and only an officer can change it.
    at.log_in(CKU_USER, b"bob:bobs-pin");
    assert_eq!(at.count_trust_objects(), 0);
    at.log_in(CKU_SO, SO_PIN);
    assert_eq!(at.count_trust_objects(), 0);
    let common = at.create_object(&trust_anchor_template()).expect("the officer's trust object");
    assert_eq!(module.attribute(session, common, CKA_PRIVATE), Ok(vec![CK_FALSE]));
    at.log_in(CKU_USER, b"bob:bobs-pin");
    let common = module.find(session, &search_template()).expect("search");
    assert_eq!(common.len(), 1);
    let raised = set(module, session, common[0], CKA_TRUST_EMAIL_PROTECTION, &CKT_TRUSTED.to_ne_bytes());
    assert_eq!(raised, CKR_ACTION_PROHIBITED);
    check(call!(module, C_Logout, session)).expect("logout");
    assert_eq!(at.count_trust_objects(), 1, "readable before the login");
    at.log_in(CKU_USER, PIN);
    assert_eq!(at.count_trust_objects(), 2);
}
