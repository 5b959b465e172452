//! Tests of accounts and object access, and the shared fixture. Several `Token` values on one file simulate several
//! processes.

mod administrators;
pub(crate) mod auditors;
mod covered_acts;
mod deletion;
mod directory;
mod end_logins;
mod epochs;
mod formats;
mod host;
mod idempotent_creation;
mod key_versions;
mod resumable_logins;
mod stored_types;
mod tampering;
mod trusted_copies;

use super::*;
use crate::audit::{Event, PendingAuditEntry};
use crate::records::class::RecordClass;
use strongroom_model::config::SealConfig;
use strongroom_model::object::template::{ObjectBuilder, Origin};
use strongroom_model::object::{Object, Value};
use strongroom_store::WorkCounter;

mod key_renewal;
mod logins;
mod members;
mod races;
mod replicate;
pub(crate) mod reset;
pub(crate) mod rotation;
mod seal;
mod second_factor;
mod session_copies;
mod shareholders;
mod sharing;
mod tickets;

pub(crate) struct TokenFixture {
    _directory: tempfile::TempDir,
    pub config: SlotConfig,
}

pub(crate) const OFFICER_PIN: &[u8] = b"officer-1";

impl TokenFixture {
    pub(crate) fn new() -> TokenFixture {
        TokenFixture::with_policy(strongroom_model::config::ResetPolicy::Keeps, &[])
    }

    /// Creates a test token with the given password reset policy and additional officers. Each of these officers has
    /// the password `pw-` followed by the account name.
    pub(crate) fn with_policy(
        reset_policy: strongroom_model::config::ResetPolicy,
        officers: &[&str],
    ) -> TokenFixture {
        let directory = tempfile::tempdir().unwrap();
        let config = SlotConfig { reset_policy, ..SlotConfig::for_test(directory.path()) };
        let fixture = TokenFixture { _directory: directory, config };
        let token = fixture.open_token();
        token.initialize(OFFICER_PIN, "test").unwrap();
        let officer = token.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
        for (earlier, name) in officers.iter().enumerate() {
            token
                .create_user(
                    read_write_access(&officer),
                    name,
                    Role::Officer,
                    format!("pw-{name}").as_bytes(),
                )
                .unwrap();
            shareholders::replace_temporary_officer_password(&token, name);
            if shareholders::shareholder_status(&token, name) == Some(ShareholderStatus::AwaitingApproval) {
                token.request_reset(read_write_access(&officer), name).unwrap();
                let mut others = officers[..earlier].iter();
                while shareholders::shareholder_status(&token, name)
                    == Some(ShareholderStatus::AwaitingApproval)
                {
                    let other = shareholders::log_in_named_officer(&token, others.next().unwrap());
                    token.approve_reset(read_write_access(&other), name, None).unwrap();
                }
            }
        }
        for name in ["user", "alice", "bob"] {
            token
                .create_user(read_write_access(&officer), name, Role::User, format!("pw-{name}").as_bytes())
                .unwrap();
        }
        fixture
    }

    /// Opens the token as a separate process would.
    pub(crate) fn open_token(&self) -> Token {
        Token::new(self.config.clone())
    }
}

pub(crate) fn read_write_access(login: &Arc<Login>) -> Access<'_> {
    Access { login: Some(login), write: true, session: 1 }
}

pub(crate) fn insert_object(token: &Token, access: Access<'_>, object: Object) -> Result<Handle> {
    token
        .insert_all(access, vec![object], &|| PendingAuditEntry::of(Event::Generate))
        .map(|handles| handles[0])
}

/// Returns the headers of all PKCS#11 objects in the store. It excludes internal records, such as enrolled clients and
/// logout counters, that are also stored as `RecordKind::Object`.
fn list_object_headers(store: &Store) -> Vec<strongroom_store::RecordHeader> {
    let all = store.list(strongroom_store::RecordKind::Object).unwrap();
    all.into_iter()
        .filter(|header| {
            !matches!(
                RecordClass::of(header),
                RecordClass::Client
                    | RecordClass::LogoutCounter
                    | RecordClass::Mark
                    | RecordClass::DirectoryEntry
            )
        })
        .collect()
}

const ANONYMOUS_ACCESS: Access<'static> = Access { login: None, write: true, session: 1 };

pub(crate) fn make_aes_key(label: &str, private: bool) -> Object {
    let template = vec![
        (CKA_TOKEN, Value::Bool(true)),
        (CKA_PRIVATE, Value::Bool(private)),
        (CKA_LABEL, Value::Bytes(label.as_bytes().to_vec())),
    ];
    let caller = strongroom_model::object::template::CallerRole::User;
    let draft =
        ObjectBuilder::new(Origin::Generated, Some(CKO_SECRET_KEY), Some(CKK_AES), template, caller).unwrap();
    draft.complete(vec![(CKA_VALUE, Value::Secret([7; 32][..].into()))]).unwrap()
}

/// Returns a wrapping key that is eligible to be marked as trusted.
pub(crate) fn make_wrapping_key(label: &str) -> Object {
    let mut key = make_aes_key(label, true);
    for kind in [CKA_WRAP, CKA_LOCAL, CKA_ALWAYS_SENSITIVE, CKA_NEVER_EXTRACTABLE] {
        key.set(kind, Value::Bool(true));
    }
    key
}

pub(crate) fn label_template(label: &str) -> strongroom_model::object::Template {
    vec![(CKA_LABEL, Value::Bytes(label.as_bytes().to_vec()))]
}

#[test]
fn private_keys_are_visible_only_to_their_owner() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let alice = token.log_in(Role::User, None, b"alice:pw-alice").unwrap();
    let bob = token.log_in(Role::User, Some("bob"), b"pw-bob").unwrap();
    let officer = token.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    let hers = insert_object(&token, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
    let open = insert_object(&token, read_write_access(&alice), make_aes_key("open", false)).unwrap();
    assert_eq!(token.find(read_write_access(&alice), &label_template("hers")).unwrap(), [hers]);
    for other in [Some(&bob), Some(&officer), None] {
        let caller = Access { login: other, ..ANONYMOUS_ACCESS };
        assert!(token.find(caller, &label_template("hers")).unwrap().is_empty());
        assert_eq!(token.object(caller, hers).err(), Some(Error::ObjectHandleInvalid));
        assert_eq!(token.key(caller, hers).err(), Some(Error::KeyHandleInvalid));
        assert!(token.destroy(caller, hers).is_err());
        assert_eq!(token.find(caller, &label_template("open")).unwrap(), [open]);
    }
    assert_eq!(token.key(read_write_access(&officer), open).err(), Some(Error::KeyFunctionNotPermitted));
    assert_eq!(
        insert_object(&token, ANONYMOUS_ACCESS, make_aes_key("open", false)).err(),
        Some(Error::UserNotLoggedIn)
    );
    assert_eq!(
        insert_object(&token, read_write_access(&officer), make_aes_key("x", true)).err(),
        Some(Error::UserNotLoggedIn)
    );
    let reader = Access { write: false, ..read_write_access(&alice) };
    assert_eq!(insert_object(&token, reader, make_aes_key("x", true)).err(), Some(Error::SessionReadOnly));
}

#[test]
fn password_reset_keeps_objects_and_invalidates_old_password() {
    let fixture = TokenFixture::new();
    let (here, there) = (fixture.open_token(), fixture.open_token());
    let alice = here.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
    insert_object(&here, read_write_access(&alice), make_aes_key("kept", true)).unwrap();
    there.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
    let officer = there.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    there.init_pin(read_write_access(&officer), b"alice:new-password").unwrap();
    assert_eq!(here.log_in(Role::User, Some("alice"), b"pw-alice").err(), Some(Error::PinIncorrect));
    let alice = here.log_in(Role::User, Some("alice"), b"new-password").unwrap();
    assert_eq!(here.find(read_write_access(&alice), &label_template("kept")).unwrap().len(), 1);
    assert_eq!(
        here.create_user(read_write_access(&alice), "eve", Role::User, b"password").err(),
        Some(Error::UserNotLoggedIn)
    );
    assert_eq!(
        there.create_user(read_write_access(&officer), "e e", Role::User, b"password").err(),
        Some(Error::ArgumentsBad)
    );
    assert_eq!(
        there.create_user(read_write_access(&officer), "bob", Role::User, b"password").err(),
        Some(Error::ArgumentsBad)
    );
}

#[test]
fn changes_by_other_processes_are_visible() {
    let fixture = TokenFixture::new();
    let (here, there) = (fixture.open_token(), fixture.open_token());
    let mine = here.log_in(Role::User, None, b"pw-user").unwrap();
    let other_login = there.log_in(Role::User, None, b"pw-user").unwrap();
    let handle = insert_object(&here, read_write_access(&mine), make_aes_key("shared", true)).unwrap();
    let other_handle = there.find(read_write_access(&other_login), &label_template("shared")).unwrap()[0];
    there.modify(read_write_access(&other_login), other_handle, label_template("renamed")).unwrap();
    assert_eq!(here.object(read_write_access(&mine), handle).unwrap().object().bytes(CKA_LABEL), b"renamed");
    assert_eq!(
        here.find(read_write_access(&mine), &label_template("renamed")).unwrap(),
        [handle],
        "the handle stays"
    );
    there.destroy(read_write_access(&other_login), other_handle).unwrap();
    assert_eq!(here.object(read_write_access(&mine), handle).err(), Some(Error::ObjectHandleInvalid));
    assert!(here.find(read_write_access(&mine), &label_template("renamed")).unwrap().is_empty());
    // Another process reinitialises the token, which invalidates the old login.
    there.initialize(OFFICER_PIN, "anew").unwrap();
    assert!(insert_object(&here, read_write_access(&mine), make_aes_key("late", true)).is_err());
    assert!(here.log_in(Role::User, None, b"pw-user").is_err());
    assert_eq!(here.info().unwrap().label, "anew");
}

/// Threat model, "A stolen token file": the file
#[test]
fn token_file_is_unreadable_without_seal_key() {
    let fixture = TokenFixture::new();
    let mut thief = fixture.config.clone();
    thief.seal = SealConfig::KeyFile(fixture.config.path.with_extension("other"));
    let token = Token::new(thief);
    assert_eq!(token.check_ready().err(), Some(Error::TokenNotRecognized));
    assert!(token.users().is_err());
    assert!(token.log_in(Role::User, Some("alice"), b"pw-alice").is_err());
}

#[test]
fn closing_an_empty_session_does_not_invalidate_cached_keys() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let user = token.log_in(Role::User, None, b"pw-user").unwrap();
    let mine = Access { session: 7, ..read_write_access(&user) };
    let template = vec![(CKA_TOKEN, Value::Bool(false))];
    let caller = strongroom_model::object::template::CallerRole::User;
    let draft =
        ObjectBuilder::new(Origin::Generated, Some(CKO_SECRET_KEY), Some(CKK_AES), template, caller).unwrap();
    let object = draft.complete(vec![(CKA_VALUE, Value::Secret([7; 32][..].into()))]).unwrap();
    let handle = insert_object(&token, mine, object).unwrap();
    let before = token.key_cache_generation();
    token.close_session(8);
    assert_eq!(token.key_cache_generation(), before, "others' keys stay looked up");
    assert!(token.object(mine, handle).is_ok());
    token.close_session(7);
    assert!(token.key_cache_generation() > before);
    assert_eq!(token.object(mine, handle).err(), Some(Error::ObjectHandleInvalid));
    assert!(token.find(mine, &Vec::new()).unwrap().iter().all(|found| *found != handle));
}
