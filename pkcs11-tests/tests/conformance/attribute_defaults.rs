//! Tests a slot's `defaults` setting, which emulates the default key attributes of another token. An attribute that the
//! template omits gets the other token's default; one that it specifies keeps its value. A template that is rejected
//! without the setting is also rejected with it. The values are compared with the real SoftHSM2, and with the tables in
//! the AWS CloudHSM user guide.

mod cloudhsm;
mod programs;
mod softhsm2;

use cryptoki_sys::*;
use pkcs11_tests::keys::{Attribute, bytes, number};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::{Module, PIN, RW, Result, SO_PIN, call, check};
use std::path::{Path, PathBuf};
use std::ptr::null_mut;
use std::sync::OnceLock;

/// A PKCS#11 session in which the normal user is logged in.
#[derive(Clone, Copy)]
struct UserSession {
    module: &'static Module,
    session: CK_SESSION_HANDLE,
}

struct DefaultsFixture {
    /// A session on a Strongroom slot that has no `defaults` setting.
    native: UserSession,
    softhsm2: UserSession,
    cloudhsm: UserSession,
    /// A session on a token of the real SoftHSM2 library, for comparison.
    real_softhsm2: UserSession,
    config: PathBuf,
    _directory: tempfile::TempDir,
}

/// Initialises a token with a user, and logs that user in.
fn init_token_and_log_in(module: &'static Module, slot: CK_SLOT_ID) -> UserSession {
    let (pin, length, mut label) = (SO_PIN.as_ptr().cast_mut(), SO_PIN.len() as CK_ULONG, [b' '; 32]);
    check(call!(module, C_InitToken, slot, pin, length, label.as_mut_ptr())).expect("C_InitToken");
    let mut session = 0;
    check(call!(module, C_OpenSession, slot, RW, null_mut(), None, &mut session)).expect("session");
    module.login(session, CKU_SO, SO_PIN).expect("officer");
    module.init_pin(session, PIN).expect("C_InitPIN");
    check(call!(module, C_Logout, session)).expect("logout");
    module.login(session, CKU_USER, PIN).expect("user");
    UserSession { module, session }
}

fn load_module(library: &Path) -> &'static Module {
    Box::leak(Box::new(Module::load_from(library)))
}

fn shared_fixture() -> &'static DefaultsFixture {
    static FIXTURE: OnceLock<DefaultsFixture> = OnceLock::new();
    FIXTURE.get_or_init(|| {
        let directory = tempfile::tempdir().expect("temporary directory");
        let config = directory.path().join("config.toml");
        let slot = |id: usize, more: &str| {
            format!(
                "[[slot]]\nid = {id}\npath = \"{id}.db\"\n{more}[slot.kdf]\nmemory_kib = 8192\npasses = 1\n"
            )
        };
        let text = ["", "defaults = \"softhsm2\"\n", "defaults = \"cloudhsm\"\n"];
        let text: String = text.iter().enumerate().map(|(id, more)| slot(id, more)).collect();
        std::fs::write(&config, text).expect("configuration");
        let library = pkcs11_tests::set_up_softhsm2(directory.path());
        // SAFETY: no other test reads the environment concurrently, because every test in this file blocks until this
        // fixture is initialised.
        unsafe { std::env::set_var("SOFTHSM2_CONF", directory.path().join("softhsm2.conf")) };
        let (ours, theirs) = (load_module(&pkcs11_tests::module_path()), load_module(library));
        ours.initialize(&config).expect("C_Initialize");
        check(call!(theirs, C_Initialize, null_mut())).expect("C_Initialize of SoftHSM2");
        DefaultsFixture {
            native: init_token_and_log_in(ours, 0),
            softhsm2: init_token_and_log_in(ours, 1),
            cloudhsm: init_token_and_log_in(ours, 2),
            real_softhsm2: init_token_and_log_in(theirs, 0),
            config,
            _directory: directory,
        }
    })
}

/// Returns a template with only the class and the key type.
fn key_template(class: CK_OBJECT_CLASS, key_type: CK_KEY_TYPE) -> Vec<Attribute> {
    vec![number(CKA_CLASS, class), number(CKA_KEY_TYPE, key_type)]
}

impl UserSession {
    fn read_flag(&self, key: CK_OBJECT_HANDLE, kind: CK_ATTRIBUTE_TYPE) -> Option<bool> {
        self.module.attribute(self.session, key, kind).ok().map(|value| value == [CK_TRUE])
    }

    fn read_attributes(&self, key: CK_OBJECT_HANDLE, kinds: &[CK_ATTRIBUTE_TYPE]) -> Vec<Attribute> {
        let value = |kind| self.module.attribute(self.session, key, kind).expect("a value");
        kinds.iter().map(|kind| bytes(*kind, &value(*kind))).collect()
    }

    fn generate_aes(&self, more: &[Attribute]) -> Result<CK_OBJECT_HANDLE> {
        self.generate(CKM_AES_KEY_GEN, more)
    }

    fn generate(&self, kind: CK_MECHANISM_TYPE, more: &[Attribute]) -> Result<CK_OBJECT_HANDLE> {
        self.module.generate(self.session, kind, &[&[number(CKA_VALUE_LEN, 32)], more].concat())
    }

    fn create(&self, parts: &[&[Attribute]]) -> Result<CK_OBJECT_HANDLE> {
        self.module.create(self.session, &parts.concat())
    }

    fn wrap(&self, by: CK_OBJECT_HANDLE, key: CK_OBJECT_HANDLE) -> Result<Vec<u8>> {
        self.module.wrap(self.session, mechanism(CKM_AES_KEY_WRAP_PAD), by, key)
    }

    fn unwrap(
        &self,
        by: CK_OBJECT_HANDLE,
        wrapped: &[u8],
        attributes: &[Attribute],
    ) -> Result<CK_OBJECT_HANDLE> {
        self.module.unwrap(self.session, mechanism(CKM_AES_KEY_WRAP_PAD), by, wrapped, attributes)
    }
}
