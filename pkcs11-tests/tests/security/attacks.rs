//! Regression tests for the published attacks on PKCS#11 (listed in docs/specification/attacks.md), run by an application
//! with a valid user password. Each attack fails on a token with all key rules enabled. It succeeds on a token where
//! only the corresponding rule is relaxed, which shows that the test can fail.
//!
//! The module has one slot for each switch: slot 0 is strict, slot n has the n-th switch on.

mod double_unwrap;
mod key_separation;
mod keys_as_data;
mod oracles;
mod points;
mod short_pieces;
mod templates;
mod wrapping;

use cryptoki_sys::*;
use pkcs11_tests::keys::{Attribute, KeyPairHandles, bytes, number, set, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::{ALLOW_SWITCHES, Module, NARROW_SWITCHES, PIN, RW, Result, SO_PIN, call, check};
use std::path::PathBuf;
use std::ptr::null_mut;
use std::sync::{Mutex, OnceLock, PoisonError};

/// The first of two slots reserved for the tests that log in as security officer. Each of those tests needs its own
/// token.
const FIRST_OFFICER_SLOT: usize = ALLOW_SWITCHES.len() + NARROW_SWITCHES.len() + 2;

/// Some attacks need both of these switches.
const LOOSENING_AND_KEYS_AS_DATA: &str = "loosening keys_as_data";

/// Returns the switches of the slots after the first, separated by spaces.
fn switches() -> impl Iterator<Item = &'static str> {
    ALLOW_SWITCHES.into_iter().chain(NARROW_SWITCHES).chain([LOOSENING_AND_KEYS_AS_DATA])
}

struct AttackFixture {
    module: Module,
    initialized_slots: Mutex<[bool; FIRST_OFFICER_SLOT + 2]>,
    _directory: tempfile::TempDir,
}

fn attack_fixture() -> &'static AttackFixture {
    static FIXTURE: OnceLock<AttackFixture> = OnceLock::new();
    FIXTURE.get_or_init(|| {
        let directory = tempfile::tempdir().expect("temporary directory");
        let config: PathBuf = directory.path().join("config.toml");
        let mut text = String::new();
        for slot in 0..=FIRST_OFFICER_SLOT + 1 {
            text += &format!("[[slot]]\nid = {slot}\npath = \"{slot}.db\"\n");
            text += "[slot.kdf]\nmemory_kib = 8192\npasses = 1\n";
            if let Some(names) = slot.checked_sub(1).and_then(|index| switches().nth(index)) {
                text += "[slot.allow]\n";
                text.extend(names.split(' ').map(|switch| format!("{switch} = true\n")));
            }
        }
        std::fs::write(&config, text).expect("configuration");
        let module = Module::load();
        module.initialize(&config).expect("C_Initialize");
        AttackFixture { module, initialized_slots: Mutex::default(), _directory: directory }
    })
}

/// A session in which the crypto user is logged in.
struct AttackSession {
    module: &'static Module,
    session: CK_SESSION_HANDLE,
}

impl AttackSession {
    /// Logs in as an officer, sets CKA_TRUSTED on the key, and logs the user in again.
    fn mark_trusted_as_officer(&self, key: CK_OBJECT_HANDLE) {
        let log_in = |user, pin: &[u8]| {
            assert_eq!(call!(self.module, C_Logout, self.session), CKR_OK);
            self.module.login(self.session, user, pin).expect("login");
        };
        log_in(CKU_SO, pkcs11_tests::SO_PIN);
        self.set(key, CKA_TRUSTED, true).expect("the officer should be able to set CKA_TRUSTED");
        log_in(CKU_USER, pkcs11_tests::PIN);
    }

    fn open_on_slot(opened: usize) -> AttackSession {
        let AttackFixture { module, initialized_slots, .. } = attack_fixture();
        let mut initialized_slots = initialized_slots.lock().unwrap_or_else(PoisonError::into_inner);
        let slot_id = opened as CK_SLOT_ID;
        let open = || {
            let mut session = 0;
            check(call!(module, C_OpenSession, slot_id, RW, null_mut(), None, &mut session))
                .expect("session");
            session
        };
        if !std::mem::replace(&mut initialized_slots[opened], true) {
            let (pin, mut label) = (SO_PIN.as_ptr().cast_mut(), [b' '; 32]);
            check(call!(module, C_InitToken, slot_id, pin, SO_PIN.len() as CK_ULONG, label.as_mut_ptr()))
                .expect("C_InitToken");
            let session = open();
            module.login(session, CKU_SO, SO_PIN).expect("officer");
            module.init_pin(session, PIN).expect("C_InitPIN");
            check(call!(module, C_Logout, session)).expect("logout");
            module.login(session, CKU_USER, PIN).expect("user");
        }
        AttackSession { module, session: open() }
    }

    fn strict() -> AttackSession {
        AttackSession::open_on_slot(0)
    }

    fn with_switch(switch: &str) -> AttackSession {
        let position = switches().position(|name| name == switch);
        AttackSession::open_on_slot(1 + position.unwrap_or_else(|| panic!("there is no switch {switch}")))
    }

    /// Generates an AES key of `length` bytes with the given usage attributes.
    fn generate_aes(&self, length: CK_ULONG, uses: &[Attribute]) -> Result<CK_OBJECT_HANDLE> {
        self.module.generate(
            self.session,
            CKM_AES_KEY_GEN,
            &[&[number(CKA_VALUE_LEN, length)], uses].concat(),
        )
    }

    /// Generates the attack's target: a sensitive but extractable key.
    fn generate_target_key(&self, length: CK_ULONG) -> CK_OBJECT_HANDLE {
        self.generate_aes(length, &[yes(CKA_ENCRYPT), yes(CKA_EXTRACTABLE)]).expect("a target")
    }

    /// Imports an AES key with a known value.
    fn import_aes(&self, value: &[u8], uses: &[Attribute]) -> Result<CK_OBJECT_HANDLE> {
        let key = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES), bytes(CKA_VALUE, value)];
        self.module.create(self.session, &[&key, uses].concat())
    }

    fn wrap(&self, by: CK_MECHANISM, wrapping: CK_OBJECT_HANDLE, key: CK_OBJECT_HANDLE) -> Result<Vec<u8>> {
        self.module.wrap(self.session, by, wrapping, key)
    }

    fn unwrap(
        &self,
        by: CK_MECHANISM,
        unwrapping: CK_OBJECT_HANDLE,
        wrapped: &[u8],
        attributes: &[Attribute],
    ) -> Result<CK_OBJECT_HANDLE> {
        self.module.unwrap(self.session, by, unwrapping, wrapped, attributes)
    }

    /// Unwraps `wrapped` as an AES key, adding the attributes in `more` to the template.
    fn unwrap_aes(
        &self,
        by: CK_MECHANISM,
        unwrapping: CK_OBJECT_HANDLE,
        wrapped: &[u8],
        more: &[Attribute],
    ) -> Result<CK_OBJECT_HANDLE> {
        let aes = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES)];
        self.unwrap(by, unwrapping, wrapped, &[&aes, more].concat())
    }

    fn encrypt(&self, mut by: CK_MECHANISM, key: CK_OBJECT_HANDLE, data: &[u8]) -> Result<Vec<u8>> {
        let (module, session, mut out, mut length) = (self.module, self.session, vec![0; 4096], 4096);
        check(call!(module, C_EncryptInit, session, &mut by, key))?;
        let (data, size) = (data.as_ptr().cast_mut(), data.len() as CK_ULONG);
        check(call!(module, C_Encrypt, session, data, size, out.as_mut_ptr(), &mut length))?;
        out.truncate(length as usize);
        Ok(out)
    }

    fn decrypt(&self, mut by: CK_MECHANISM, key: CK_OBJECT_HANDLE, data: &[u8]) -> Result<Vec<u8>> {
        let (module, session, mut out, mut length) = (self.module, self.session, vec![0; 4096], 4096);
        check(call!(module, C_DecryptInit, session, &mut by, key))?;
        let (data, size) = (data.as_ptr().cast_mut(), data.len() as CK_ULONG);
        check(call!(module, C_Decrypt, session, data, size, out.as_mut_ptr(), &mut length))?;
        out.truncate(length as usize);
        Ok(out)
    }

    fn set(&self, key: CK_OBJECT_HANDLE, kind: CK_ATTRIBUTE_TYPE, value: bool) -> Result<()> {
        check(set(self.module, self.session, key, kind, &[u8::from(value)]))
    }

    fn copy(&self, key: CK_OBJECT_HANDLE, attributes: &[Attribute]) -> Result<CK_OBJECT_HANDLE> {
        self.module.copy(self.session, key, attributes)
    }

    fn attribute(&self, key: CK_OBJECT_HANDLE, kind: CK_ATTRIBUTE_TYPE) -> Result<Vec<u8>> {
        self.module.attribute(self.session, key, kind)
    }

    fn generate_rsa_pair(
        &self,
        bits: CK_ULONG,
        public: &[Attribute],
        private: &[Attribute],
    ) -> Result<KeyPairHandles> {
        let public = [&[number(CKA_MODULUS_BITS, bits)], public].concat();
        self.module.generate_pair(self.session, CKM_RSA_PKCS_KEY_PAIR_GEN, &public, private)
    }

    /// Asserts that the attack succeeded, that is, that `value` is the value of the target key.
    fn assert_key_recovered(&self, target: CK_OBJECT_HANDLE, value: &[u8]) {
        let own = self.import_aes(value, &[yes(CKA_ENCRYPT)]).expect("import the recovered key value");
        let of = |key| self.encrypt(mechanism(CKM_AES_ECB), key, &[0; 16]).expect("encryption");
        assert_eq!(of(own), of(target), "the recovered bytes are not the target key's value");
    }
}

/// Asserts that the attack fails with the code `refused` under the default key protection rules, and succeeds once the
/// `[slot.allow]` option named `switch` is enabled.
fn assert_blocked_unless_allowed(
    switch: &str,
    refused: CK_RV,
    attack: impl Fn(&AttackSession) -> Result<()>,
) {
    assert_eq!(
        attack(&AttackSession::strict()),
        Err(refused),
        "the default key rules should block the attack"
    );
    assert_eq!(attack(&AttackSession::with_switch(switch)), Ok(()), "with {switch}");
}

/// Unsafe mechanisms are advertised only on a slot whose `[slot.allow]` option enables them.
#[test]
fn mechanism_list_reflects_enabled_switches() {
    let module = &attack_fixture().module;
    let flags = |slot: usize, kind| {
        let mut info = CK_MECHANISM_INFO::default();
        match call!(module, C_GetMechanismInfo, slot as CK_SLOT_ID, kind, &mut info) {
            CKR_OK => info.flags,
            code => {
                assert_eq!(code, CKR_MECHANISM_INVALID);
                0
            }
        }
    };
    let listed = |slot: usize, kind| {
        let mut count = 0;
        assert_eq!(call!(module, C_GetMechanismList, slot as CK_SLOT_ID, null_mut(), &mut count), CKR_OK);
        let mut kinds = vec![0; count as usize];
        let start = kinds.as_mut_ptr();
        assert_eq!(call!(module, C_GetMechanismList, slot as CK_SLOT_ID, start, &mut count), CKR_OK);
        kinds.contains(&kind)
    };
    let slot = |switch: &str| 1 + ALLOW_SWITCHES.iter().position(|name| *name == switch).expect("a switch");
    for (switch, kind, flag) in [
        ("unauthenticated_wrap", CKM_AES_CBC, CKF_WRAP | CKF_UNWRAP),
        ("unauthenticated_wrap", CKM_AES_CBC_PAD, CKF_WRAP | CKF_UNWRAP),
        ("unauthenticated_wrap", CKM_RSA_PKCS, CKF_WRAP | CKF_UNWRAP),
        ("caller_nonce_wrap", CKM_AES_GCM, CKF_WRAP),
        ("caller_nonce_wrap", CKM_AES_CCM, CKF_WRAP),
        ("joined_keys", CKM_XOR_BASE_AND_DATA, CKF_DERIVE),
        ("triple_des", CKM_DES3_CBC, CKF_ENCRYPT),
    ] {
        assert_eq!(flags(0, kind) & flag, 0, "{kind:#x}");
        assert_eq!(flags(slot(switch), kind) & flag, flag, "{kind:#x}");
        assert_eq!(listed(0, kind), flags(0, kind) != 0, "{kind:#x}");
        assert!(listed(slot(switch), kind), "{kind:#x}");
    }
}
