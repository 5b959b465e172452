//! A service of 0.5.0 accepts an ill-typed value, and writes a restrictions record that no release can read. These tests
//! let it do that, and check what the current build makes of the token and its backups.

use super::Build::{self, Current, Release0_5};
use super::compute_mac;
use cryptoki_sys::*;
use pkcs11_tests::cli::{RunCommand, assert_contains, combined_output, words};
use pkcs11_tests::keys::bytes;
use pkcs11_tests::managed::ManagedHost;
use pkcs11_tests::params::mechanism;
use pkcs11_tests::service::socket;
use pkcs11_tests::wait::poll_until_some;
use pkcs11_tests::{Module, PIN, RW, call, check};
use std::path::Path;
use std::process::Command;
use std::sync::{LazyLock, Mutex};
use strongroom_client::admin::Session;
use strongroom_model::config::Config;
use strongroom_model::object::attribute::{CKA_STRONGROOM_AUDIT_USE, CKA_STRONGROOM_SUSPENDED};
use strongroom_model::object::{Template, Value, text};
use strongroom_model::token::Role;
use strongroom_protocol::admin::calls::TypedCalls;

#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn verification_names_the_keys_and_their_owner_recovers_them() {
    let mut token = OldToken::standalone();
    token.corrupt_and_upgrade();
    for host in [&token.host, &ManagedHost::new("empty")] {
        token.assert_names_keys(&mut token.backup_command(Current, host, "verify", "affected"));
    }
    token.check_recovery(&token.host);
}

#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn the_backup_restores_on_an_empty_host() {
    let mut token = OldToken::standalone();
    token.corrupt_and_upgrade();
    token.check_restore(&ManagedHost::new("empty"), "restore", "affected");
}

#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn the_backup_and_an_earlier_one_restore_over_the_token() {
    for backup in ["affected", "earlier"] {
        let mut token = OldToken::standalone();
        token.corrupt_and_upgrade();
        token.check_restore(&token.host, "restore --force", backup);
    }
}

#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn the_backup_and_an_earlier_one_merge_into_the_cluster() {
    let mut token = OldToken::clustered();
    token.corrupt_and_upgrade();
    token.host.start();
    token.host.wait_until_connected();
    token.assert_names_keys(&mut token.backup_command(Current, &token.host, "restore --merge", "earlier"));
    token.check_restore(&token.host, "restore --merge", "affected");
}

#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn the_backup_of_a_cluster_restores_for_a_new_one() {
    let mut token = OldToken::clustered();
    token.corrupt_and_upgrade();
    token.check_restore(&ManagedHost::new("empty"), "restore --new-cluster", "affected");
    token.check_restore(&token.host, "restore --new-cluster --force", "affected");
}

#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn a_later_backup_names_neither_a_resumed_nor_a_deleted_key() {
    let mut token = OldToken::standalone();
    token.corrupt_and_upgrade();
    token.check_recovery(&token.host);
    token.backup_command(Current, &token.host, "create --out", "later").expect_success();
    let output = token.backup_command(Current, &token.host, "verify", "later").run();
    let text = combined_output(&output);
    assert!(output.status.success(), "{text}");
    assert!(!text.contains(&token.signing), "the resumed key is named: {text}");
    assert!(!text.contains(&token.plain), "the deleted key is named: {text}");
}

/// The current library shares the token file with the service of 0.5.0.
#[test]
#[ignore = "needs TEST_EARLIER_RELEASES"]
fn a_running_operation_ends_when_the_record_becomes_unreadable() {
    let token = OldToken::standalone();
    with_login(&token.host.config, "user", |module, session| {
        let key = find_key(module, session, &token.signing).expect("the key");
        assert_eq!(call!(module, C_MessageSignInit, session, &mut mechanism(CKM_AES_CMAC), key), CKR_OK);
        let sign = || {
            let (mut data, mut mac, mut length) = ([7; 16], [0; 16], 16);
            let (data, mac) = (data.as_mut_ptr(), mac.as_mut_ptr());
            check(call!(module, C_SignMessage, session, std::ptr::null_mut(), 0, data, 16, mac, &mut length))
        };
        assert_eq!(sign(), Ok(()));
        token.corrupt();
        assert_eq!(poll_until_some("the operation ends", || sign().err()), CKR_KEY_FUNCTION_NOT_PERMITTED);
        assert_eq!(sign(), Err(CKR_OPERATION_NOT_INITIALIZED));
    });
}

/// A token of 0.5.0 with its service, and the IDs of three AES keys.
struct OldToken {
    host: ManagedHost,
    /// A public object with the default attributes.
    plain: String,
    /// A public object that can sign, and is extractable.
    signing: String,
    /// Like `signing`, but a private object that is shared with `bob`. Its record stays readable.
    intact: String,
}

impl OldToken {
    fn standalone() -> OldToken {
        OldToken::start(|host| {
            host.run(&["init"]);
            host.start();
        })
    }

    fn clustered() -> OldToken {
        OldToken::start(|host| drop(host.create()))
    }

    fn start(set_up: fn(&ManagedHost)) -> OldToken {
        let mut host = ManagedHost::new("hsm-a");
        let (program, _) = Release0_5.files();
        host.program = Some(program);
        set_up(&host);
        host.run(&words("user create bob"));
        std::fs::write(host.directory().join("passphrase"), "a passphrase for a backup").expect("a file");
        let session = connect(&host);
        let public = vec![(CKA_PRIVATE, Value::Bool(false))];
        let usable = [CKA_SIGN, CKA_EXTRACTABLE].map(|flag| (flag, Value::Bool(true))).to_vec();
        let plain = generate_key(&session, public.clone());
        let signing = generate_key(&session, [public, usable.clone()].concat());
        let intact = generate_key(&session, usable);
        host.run(&["key", "share", &intact, "bob", "--user", "user"]);
        OldToken { host, plain, signing, intact }
    }

    fn corrupt(&self) {
        let session = connect(&self.host);
        let modify = |id: &String| {
            let key = session.find([text(CKA_UNIQUE_ID, id)]).expect("a search")[0];
            let change = [(CKA_STRONGROOM_AUDIT_USE, Value::Bytes(vec![b'9'; 300]))];
            session.modify(key, change).is_ok()
        };
        // For a private object, 0.5.0 reads the record again before it commits. So no shared key is ever affected.
        assert_eq!([&self.plain, &self.signing, &self.intact].map(modify), [true, true, false]);
    }

    /// Creates the backups `earlier` and `affected`, before and after the corruption. Leaves the service stopped.
    fn corrupt_and_upgrade(&mut self) {
        self.backup_command(Release0_5, &self.host, "create --out", "earlier").expect_success();
        self.corrupt();
        self.backup_command(Release0_5, &self.host, "create --out", "affected").expect_success();
        let empty = ManagedHost::new("empty");
        let mut restore = self.backup_command(Release0_5, &empty, "restore --new-cluster", "affected");
        assert_contains(&restore.expect_failure(), "is damaged");
        self.host.stop();
        self.host.program = None;
    }

    fn backup_command(&self, build: Build, host: &ManagedHost, line: &str, backup: &str) -> Command {
        let [backup, passphrase] = [backup, "passphrase"].map(|name| self.host.directory().join(name));
        let line = format!("backup {line} {} --passphrase-file {}", backup.display(), passphrase.display());
        build.command(&host.config, &line)
    }

    #[track_caller]
    fn assert_names_keys(&self, command: &mut Command) {
        let output = command.run();
        assert!(output.status.success(), "{command:?}: {}", combined_output(&output));
        self.assert_text_names_keys(&combined_output(&output));
    }

    #[track_caller]
    fn assert_text_names_keys(&self, text: &str) {
        let is_named = |id| text.contains(&format!("restrictions of key {id} cannot be read"));
        assert_eq!([&self.plain, &self.signing, &self.intact].map(is_named), [true, true, false], "{text}");
    }

    fn check_restore(&self, host: &ManagedHost, line: &str, backup: &str) {
        println!("{}: backup {line} {backup}", host.name);
        self.assert_names_keys(&mut self.backup_command(Current, host, line, backup));
        self.check_recovery(host);
    }

    /// Checks that the strictest restrictions hold until the owner resumes one key, and deletes the other.
    fn check_recovery(&self, host: &ManagedHost) {
        self.assert_text_names_keys(&host.run_expecting_failure(&["verify"]));
        for id in [&self.plain, &self.signing] {
            host.run_expecting_failure(&["key", "resume", id, "--user", "bob"]);
        }
        assert!(KeyState::read(host, &self.plain).is_suspended);
        assert_eq!(KeyState::read(host, &self.signing), KeyState::STRICTEST);
        assert_eq!(KeyState::read(host, &self.intact), KeyState::UNRESTRICTED);

        host.run(&["key", "resume", &self.signing, "--user", "user"]);
        assert_eq!(KeyState::read(host, &self.signing), KeyState::UNRESTRICTED);
        host.run(&["key", "delete", &self.plain, "--yes", "--user", "user"]);
        with_login(&host.config, "user", |module, session| {
            assert_eq!(find_key(module, session, &self.plain), None)
        });
        host.run(&["verify"]);
    }
}

#[derive(Debug, PartialEq)]
struct KeyState {
    is_suspended: bool,
    can_sign: bool,
    can_be_wrapped: bool,
    is_extractable: bool,
    can_bob_sign: bool,
}

impl KeyState {
    const STRICTEST: KeyState = KeyState {
        is_suspended: true,
        can_sign: false,
        can_be_wrapped: false,
        is_extractable: false,
        can_bob_sign: false,
    };
    const UNRESTRICTED: KeyState = KeyState {
        is_suspended: false,
        can_sign: true,
        can_be_wrapped: true,
        is_extractable: true,
        can_bob_sign: true,
    };

    fn read(host: &ManagedHost, id: &str) -> KeyState {
        let can_bob_sign = with_login(&host.config, "bob", |module, session| {
            find_key(module, session, id).is_some_and(|key| compute_mac(module, session, key).is_ok())
        });
        with_login(&host.config, "user", |module, session| {
            let key = find_key(module, session, id).expect("the key");
            let flag = |kind| module.attribute(session, key, kind).expect("a flag") == [CK_TRUE];
            let wrapping = module.aes_wrapping_key(session);
            KeyState {
                is_suspended: flag(CKA_STRONGROOM_SUSPENDED),
                can_sign: compute_mac(module, session, key).is_ok(),
                can_be_wrapped: module.wrap(session, mechanism(CKM_AES_KEY_WRAP), wrapping, key).is_ok(),
                is_extractable: flag(CKA_EXTRACTABLE),
                can_bob_sign,
            }
        })
    }
}

/// Opens the token file with the current library. The tests take turns, because they share its state.
fn with_login<T>(config: &Path, user: &str, run: impl FnOnce(&Module, CK_SESSION_HANDLE) -> T) -> T {
    static MODULE: LazyLock<Mutex<Module>> = LazyLock::new(|| Mutex::new(Module::load()));
    let module = MODULE.lock().expect("no other test has failed with the library");
    module.initialize(config).expect("C_Initialize");
    let session = module.session(RW).expect("C_OpenSession");
    module.login_user(session, CKU_USER, user.as_bytes(), PIN).expect("C_LoginUser");
    let result = run(&module, session);
    assert_eq!(call!(module, C_Finalize, std::ptr::null_mut()), CKR_OK);
    result
}

fn find_key(module: &Module, session: CK_SESSION_HANDLE, id: &str) -> Option<CK_OBJECT_HANDLE> {
    module.find(session, &[bytes(CKA_UNIQUE_ID, id.as_bytes())]).expect("a search").pop()
}

/// Logs the user in at the host's service, for typed calls.
fn connect(host: &ManagedHost) -> Session {
    let config = host.directory().join("client.toml");
    let slot = format!("[[slot]]\nservice = \"unix:{}\"\n", socket(&host.config).display());
    std::fs::write(&config, slot).expect("a file");
    let session =
        Session::connect(&Config::read(&config).expect("a configuration").remote[0]).expect("a session");
    session.login(Role::User, "user", PIN).expect("a login");
    session
}

/// Returns the new key's ID.
fn generate_key(calls: &TypedCalls, mut template: Template) -> String {
    template.extend([
        (CKA_TOKEN, Value::Bool(true)),
        (CKA_VALUE_LEN, Value::Ulong(16)),
        (CKA_STRONGROOM_AUDIT_USE, Value::Bool(false)),
    ]);
    let generation = strongroom_model::mechanism::find(CKM_AES_KEY_GEN).expect("a mechanism");
    let key = calls.generate_key(generation, template).expect("a key");
    let id = calls.attributes(key, [CKA_UNIQUE_ID]).expect("the key").remove(0).expect("an ID");
    id.with_c_bytes(|id| String::from_utf8_lossy(id).into_owned())
}
