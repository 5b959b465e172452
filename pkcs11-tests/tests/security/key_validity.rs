//! Tests key suspension and validity dates: a key cannot be used while suspended or before its start date, and cannot
//! protect new data after its end date. Every operation is tried, and running processes must notice a change.

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::keys::{Attribute, P256, SUSPENDED, bytes, no, number, template, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::role::{self, Role};
use pkcs11_tests::{Fixture, Module, PIN, RW, call, check, create_crypto_user, relaxed_fixture as fixture};
use std::process::Command;
use std::ptr::null_mut;
use std::time::{Duration, Instant};

const SHARED_WITH: CK_ATTRIBUTE_TYPE = CKA_VENDOR_DEFINED | 0x5352_0003;
const AUDIT_USE: CK_ATTRIBUTE_TYPE = CKA_VENDOR_DEFINED | 0x5352_0001;
const BOB_PIN: &[u8] = b"bob:bob-9876";
const NOT_PERMITTED: CK_RV = CKR_KEY_FUNCTION_NOT_PERMITTED;

/// The keys under test, and a helper key for testing them both as wrapping keys and as wrapped keys.
struct TestKeys {
    at: &'static Fixture,
    session: CK_SESSION_HANDLE,
    secret: CK_OBJECT_HANDLE,
    private: CK_OBJECT_HANDLE,
    public: CK_OBJECT_HANDLE,
    other: CK_OBJECT_HANDLE,
    wrapped: Vec<u8>,
}

type InitFn = unsafe extern "C" fn(CK_SESSION_HANDLE, *mut CK_MECHANISM, CK_OBJECT_HANDLE) -> CK_RV;

impl TestKeys {
    /// Generates keys with all usage flags. The tests then set attributes on all of them.
    fn new() -> TestKeys {
        let (at, session) = (fixture(), fixture().open());
        let all =
            [CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN, CKA_VERIFY, CKA_WRAP, CKA_UNWRAP, CKA_EXTRACTABLE].map(yes);
        let secret = [&all[..], &[yes(CKA_TOKEN), no(CKA_SENSITIVE), number(CKA_VALUE_LEN, 32)]].concat();
        let public = [yes(CKA_TOKEN), bytes(CKA_EC_PARAMS, P256)];
        let pair =
            at.module.generate_pair(session, CKM_EC_KEY_PAIR_GEN, &public, &[yes(CKA_TOKEN)]).expect("pair");
        let secret = at.module.generate(session, CKM_AES_KEY_GEN, &secret).expect("AES");
        let other = at.module.aes_with_all_usages(session);
        let mut keys = TestKeys {
            at,
            session,
            secret,
            private: pair.private,
            public: pair.public,
            other,
            wrapped: Vec::new(),
        };
        keys.wrapped = keys.wrap(secret, other).expect("wrap");
        keys
    }

    fn set(&self, attributes: &[Attribute]) {
        for key in [self.secret, self.private, self.public] {
            let mut list = template(attributes);
            let count = list.len() as CK_ULONG;
            let code =
                call!(self.at.module, C_SetAttributeValue, self.session, key, list.as_mut_ptr(), count);
            assert_eq!(code, CKR_OK);
        }
    }

    fn wrap(&self, with: CK_OBJECT_HANDLE, key: CK_OBJECT_HANDLE) -> Result<Vec<u8>, CK_RV> {
        let (mut out, mut length) = (vec![0; 100], 100);
        let mut kwp = mechanism(CKM_AES_KEY_WRAP_KWP);
        let (module, session) = (&self.at.module, self.session);
        check(call!(module, C_WrapKey, session, &mut kwp, with, key, out.as_mut_ptr(), &mut length))?;
        out.truncate(length as usize);
        Ok(out)
    }

    fn unwrap(&self) -> CK_RV {
        let made = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES)];
        let (mut list, mut key, mut kwp) = (template(&made), 0, mechanism(CKM_AES_KEY_WRAP_KWP));
        let (at, length) = (self.wrapped.as_ptr().cast_mut(), self.wrapped.len() as CK_ULONG);
        let (module, session) = (&self.at.module, self.session);
        call!(module, C_UnwrapKey, session, &mut kwp, self.secret, at, length, list.as_mut_ptr(), 2, &mut key)
    }

    fn derive(&self) -> CK_RV {
        let mut point = self.at.module.attribute(self.session, self.public, CKA_EC_POINT).expect("point");
        let mut params = CK_ECDH1_DERIVE_PARAMS {
            kdf: CKD_NULL,
            ulSharedDataLen: 0,
            pSharedData: null_mut(),
            ulPublicDataLen: point.len() as CK_ULONG,
            pPublicData: point.as_mut_ptr(),
        };
        let mut ecdh = CK_MECHANISM {
            mechanism: CKM_ECDH1_DERIVE,
            pParameter: (&raw mut params).cast(),
            ulParameterLen: size_of::<CK_ECDH1_DERIVE_PARAMS>() as CK_ULONG,
        };
        let made = [number(CKA_VALUE_LEN, 32)];
        let (mut list, mut key) = (template(&made), 0);
        let (module, session) = (&self.at.module, self.session);
        call!(module, C_DeriveKey, session, &mut ecdh, self.private, list.as_mut_ptr(), 1, &mut key)
    }

    /// Calls a `C_…Init` function and returns its code. Cancels the operation if it started.
    fn try_init(&self, init: Option<InitFn>, kind: CK_MECHANISM_TYPE, key: CK_OBJECT_HANDLE) -> CK_RV {
        let init = init.expect("function");
        // SAFETY: the function pointer comes from the loaded module, and the mechanism outlives the call.
        let code = unsafe { init(self.session, &mut mechanism(kind), key) };
        if code == CKR_OK {
            // SAFETY: the function pointer comes from the loaded module, and a NULL mechanism is allowed: it cancels
            // the operation.
            assert_eq!(unsafe { init(self.session, null_mut(), 0) }, CKR_OK);
        }
        code
    }

    fn digest_key(&self) -> CK_RV {
        let (module, session) = (&self.at.module, self.session);
        assert_eq!(call!(module, C_DigestInit, session, &mut mechanism(CKM_SHA256)), CKR_OK);
        let code = call!(module, C_DigestKey, session, self.secret);
        let _ = call!(module, C_DigestInit, session, null_mut());
        code
    }

    /// Tries every cryptographic operation. Each result is the operation's name, a flag that is true if it only
    /// decrypts, verifies or unwraps, and its return code.
    fn try_all_operations(&self) -> Vec<(&'static str, bool, CK_RV)> {
        // SAFETY: the function list belongs to the loaded module and stays valid while it is loaded.
        let list = unsafe { &*self.at.module.list };
        let code = |wrapped: Result<Vec<u8>, CK_RV>| wrapped.err().unwrap_or(CKR_OK);
        vec![
            ("sign", false, self.try_init(list.C_SignInit, CKM_ECDSA, self.private)),
            ("sign by secret", false, self.try_init(list.C_SignInit, CKM_AES_CMAC, self.secret)),
            ("encrypt", false, self.try_init(list.C_EncryptInit, CKM_AES_ECB, self.secret)),
            ("wrap", false, code(self.wrap(self.secret, self.other))),
            ("derive", false, self.derive()),
            ("digest", false, self.digest_key()),
            ("verify", true, self.try_init(list.C_VerifyInit, CKM_ECDSA, self.public)),
            ("verify by secret", true, self.try_init(list.C_VerifyInit, CKM_AES_CMAC, self.secret)),
            ("decrypt", true, self.try_init(list.C_DecryptInit, CKM_AES_ECB, self.secret)),
            ("unwrap", true, self.unwrap()),
        ]
    }

    /// Asserts that operations such as sign and encrypt return `protect_code`, and that decrypt, verify and unwrap
    /// return `process_code`. Runs twice, to cover the module's key cache too.
    fn assert_operation_codes(&self, when: &str, protect_code: CK_RV, process_code: CK_RV) {
        for _ in 0..2 {
            for (name, reads, code) in self.try_all_operations() {
                assert_eq!(code, if reads { process_code } else { protect_code }, "{when}: {name}");
            }
        }
    }
}

/// Returns the date `days` days from today, as YYYYMMDD.
fn date_from_today(days: i32) -> Vec<u8> {
    let wanted = format!("{days} days");
    let output = Command::new("date").args(["-u", "+%Y%m%d", "-d", &wanted]).output().expect("date");
    assert!(output.status.success());
    output.stdout.trim_ascii().to_vec()
}

#[test]
fn start_and_end_dates_are_enforced() {
    for audited in [false, true] {
        let keys = TestKeys::new();
        if audited {
            keys.set(&[yes(AUDIT_USE)]);
        }
        let dates =
            |start: &[u8], end: &[u8]| keys.set(&[bytes(CKA_START_DATE, start), bytes(CKA_END_DATE, end)]);
        keys.assert_operation_codes("no dates", CKR_OK, CKR_OK);
        dates(&date_from_today(-2), &date_from_today(2));
        keys.assert_operation_codes("between", CKR_OK, CKR_OK);
        dates(&date_from_today(2), &date_from_today(3));
        keys.assert_operation_codes("before", NOT_PERMITTED, NOT_PERMITTED);
        dates(&date_from_today(-3), &date_from_today(-2));
        keys.assert_operation_codes("after", NOT_PERMITTED, CKR_OK);
        // The expired key can still be exported, because being wrapped does not count as using the key.
        assert!(keys.wrap(keys.other, keys.secret).is_ok());
        dates(b"", &date_from_today(-2));
        keys.assert_operation_codes("after, without a start", NOT_PERMITTED, CKR_OK);
        dates(b"", b"");
        keys.assert_operation_codes("no dates again", CKR_OK, CKR_OK);
    }
}

#[test]
fn invalid_dates_are_rejected() {
    let keys = TestKeys::new();
    let module = &keys.at.module;
    let aes = |more: &[Attribute]| {
        module.generate(keys.session, CKM_AES_KEY_GEN, &[&[number(CKA_VALUE_LEN, 16)], more].concat()).err()
    };
    for no_day in [&b"20301301"[..], b"20300230", b"00000000", b"2030010", b"2030010x"] {
        assert_eq!(aes(&[bytes(CKA_END_DATE, no_day)]), Some(CKR_ATTRIBUTE_VALUE_INVALID), "{no_day:?}");
    }
    let turned = [bytes(CKA_START_DATE, b"20300102"), bytes(CKA_END_DATE, b"20300101")];
    assert_eq!(aes(&turned), Some(CKR_TEMPLATE_INCONSISTENT));
    let mut list = template(&turned);
    let code = call!(module, C_SetAttributeValue, keys.session, keys.secret, list.as_mut_ptr(), 2);
    assert_eq!(code, CKR_TEMPLATE_INCONSISTENT);
    assert_eq!(module.attribute(keys.session, keys.secret, CKA_START_DATE), Ok(Vec::new()));
    assert_eq!(aes(&[bytes(CKA_START_DATE, b"20240229"), bytes(CKA_END_DATE, b"99991231")]), None);
}

#[test]
fn suspended_key_cannot_be_used() {
    let keys = TestKeys::new();
    let module = &keys.at.module;
    keys.assert_operation_codes("at first", CKR_OK, CKR_OK);
    keys.set(&[yes(SUSPENDED)]);
    keys.assert_operation_codes("suspended", NOT_PERMITTED, NOT_PERMITTED);
    assert_eq!(keys.wrap(keys.other, keys.secret), Err(NOT_PERMITTED), "a suspended key must not be wrapped");
    assert_eq!(module.attribute(keys.session, keys.secret, SUSPENDED), Ok(vec![1]));
    assert!(module.find(keys.session, &[yes(SUSPENDED)]).expect("find").contains(&keys.secret));
    keys.set(&[no(SUSPENDED)]);
    keys.assert_operation_codes("resumed", CKR_OK, CKR_OK);
}

/// Runs as a child process, logged in as the user bob. Signs with the requested key until that fails or a timeout
/// expires, and prints the last return code.
#[test]
#[ignore = "a role of the tests below"]
fn role_bob() {
    let module = Module::load();
    assert_eq!(call!(module, C_Initialize, null_mut()), CKR_OK);
    let session = module.session(RW).expect("session");
    module.login(session, CKU_USER, BOB_PIN).expect("bob");
    role::serve_requests(|label, milliseconds| {
        let wanted = [bytes(CKA_LABEL, label.as_bytes()), number(CKA_CLASS, CKO_PRIVATE_KEY)];
        let key = module.find(session, &wanted).expect("find")[0];
        let (begun, timeout) = (Instant::now(), Duration::from_millis(milliseconds.parse().expect("number")));
        loop {
            let code = call!(module, C_SignInit, session, &mut mechanism(CKM_ECDSA), key);
            if code != CKR_OK {
                return code.to_string();
            }
            let (mut data, mut out, mut length) = ([1; 32], [0; 64], 64);
            let at = (data.as_mut_ptr(), out.as_mut_ptr());
            // C_Sign may fail even though C_SignInit succeeded, if the key is suspended between the two calls.
            let code = call!(module, C_Sign, session, at.0, 32, at.1, &mut length);
            if code != CKR_OK {
                return code.to_string();
            }
            if begun.elapsed() > timeout {
                return CKR_OK.to_string();
            }
        }
    });
}

/// `strongroom key suspend` must stop another user's process that is signing with the key. After `key resume`, signing
/// works again.
#[test]
fn suspension_by_cli_takes_effect_in_other_processes() {
    let at = fixture();
    create_crypto_user(&at.config, "bob", b"bob-9876");
    let session = at.open();
    let own = [yes(CKA_TOKEN), bytes(CKA_LABEL, b"shared"), bytes(SHARED_WITH, b"bob")];
    let public = [yes(CKA_TOKEN), bytes(CKA_EC_PARAMS, P256)];
    at.module.generate_pair(session, CKM_EC_KEY_PAIR_GEN, &public, &own).expect("pair");
    let strongroom = |arguments: &[&str], pin: &[u8]| {
        cli::command(&at.config, arguments)
            .env("STRONGROOM_PIN", std::str::from_utf8(pin).expect("text"))
            .run()
    };
    let mut bob = Role::start(&at.config, "role_bob");
    assert_eq!(bob.request_number("shared 0"), CKR_OK);
    bob.send("shared 60000");
    std::thread::sleep(Duration::from_millis(200));
    assert!(
        !strongroom(&["key", "suspend", "shared"], BOB_PIN).status.success(),
        "only the owner may suspend a shared key"
    );
    let suspended = strongroom(&["key", "suspend", "shared"], PIN);
    assert!(suspended.status.success(), "{}", String::from_utf8_lossy(&suspended.stderr));
    // Both signing requests must report the suspension: the one that was already running, and a new one. Otherwise the
    // first would run until its timeout and return `CKR_OK`.
    assert_eq!(bob.request_number("shared 0"), NOT_PERMITTED);
    assert_eq!(bob.read_response(), NOT_PERMITTED.to_string());
    assert!(strongroom(&["key", "resume", "shared"], PIN).status.success());
    std::thread::sleep(Duration::from_millis(100));
    assert_eq!(bob.request_number("shared 0"), CKR_OK);
    bob.finish();
}
