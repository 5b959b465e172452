//! In-process tests of creating and restoring backups, and the fixture that the submodules share.

mod auditors;
mod creation;
mod damage;
mod deliveries;
mod dry_runs;
mod keys;
mod merges;
mod notices;
mod officers;
mod older_builds;
mod resets;
mod restores;
mod schedules;
mod second_factors;
mod site;
mod undecodable_records;
mod unreadable_restrictions;
mod usages;
mod withdrawals;

use super::super::tests::reset::{OfflineAttacker, QUORUM, fixture_with_objects};
use super::super::tests::{
    OFFICER_PIN, TokenFixture, insert_object, label_template, make_aes_key, make_wrapping_key,
    read_write_access,
};
use super::contents;
use super::*;
use crate::audit::{Event, PendingAuditEntry};
use crate::{Access, Login, Token};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::Id;
use strongroom_model::backup::{
    BACKUP_EXTENSION, BackupFile, BackupOrigin, BackupSecret, Recipient, RecoveryKey, generate_recovery_key,
};
use strongroom_model::config::SlotConfig;
use strongroom_model::token::Role;
use strongroom_store::ExportedRow;

pub(crate) const ANONYMOUS_ACCESS: Access<'static> = Access { login: None, write: true, session: 1 };
/// The `CKA_VALUE` of every test key that `make_aes_key` creates.
const TEST_KEY_VALUE: [u8; 32] = [7; 32];

pub(crate) fn ignore_progress() -> impl FnMut(u64, u64) {
    |_, _| {}
}

/// A test token, with a backup directory and a recovery key.
pub(crate) struct BackupFixture {
    pub(crate) token_fixture: TokenFixture,
    pub directory: tempfile::TempDir,
    pub public: RecoveryKey,
    pub secrets: BackupSecret,
    count: std::cell::Cell<u32>,
}

impl BackupFixture {
    pub(crate) fn new() -> BackupFixture {
        BackupFixture::from_token_fixture(TokenFixture::new())
    }

    /// Returns a fixture that `set_up` has filled, and the id that it returned. Ids are random, so it starts again if
    /// damage to that record would also fail a login or a restore.
    pub(crate) fn with_isolated_record(set_up: impl Fn(&BackupFixture) -> Id) -> (BackupFixture, Id) {
        let attempt = |_| {
            let fixture = BackupFixture::new();
            let id = set_up(&fixture);
            let file = rusqlite::Connection::open(&fixture.token_fixture.config.path).unwrap();
            let is_isolated: bool =
                file.query_row(include_str!("../tests/is_isolated.sql"), [id.0], |row| row.get(0)).unwrap();
            is_isolated.then_some((fixture, id))
        };
        (0..100).find_map(attempt).expect("a record that is alone in its bucket")
    }

    pub(crate) fn from_token_fixture(token_fixture: TokenFixture) -> BackupFixture {
        let (public, private) = generate_recovery_key().unwrap();
        BackupFixture {
            token_fixture,
            directory: tempfile::tempdir().unwrap(),
            public,
            secrets: BackupSecret::from_key_file(&private).unwrap(),
            count: Default::default(),
        }
    }

    /// Creates a backup and returns its path.
    pub(crate) fn back_up(&self, token: &Token) -> PathBuf {
        self.count.set(self.count.get() + 1);
        let file = self.directory.path().join(format!("{}.{BACKUP_EXTENSION}", self.count.get()));
        let officer = log_in_officer(token);
        let recipients = [Recipient::Recovery(self.public)];
        let destination = BackupDestination::File(file.clone());
        token
            .back_up(
                read_write_access(&officer),
                &destination,
                &recipients,
                SystemTime::now(),
                &mut ignore_progress(),
            )
            .unwrap();
        file
    }

    /// Restores a backup, and returns the outcome without the details and rights of each object.
    pub(crate) fn restore(
        &self,
        token: &Token,
        file: &Path,
        scope: RestoreScope<'_>,
        force: bool,
    ) -> Result<RestoreOutcome> {
        let restored = self.restore_with_details(token, file, scope, force)?;
        let notices = RestoreNotices { regained: Vec::new(), ..restored.notices };
        Ok(RestoreOutcome { details: details::RestoreDetails::default(), notices, ..restored })
    }

    pub(crate) fn restore_with_details(
        &self,
        token: &Token,
        file: &Path,
        scope: RestoreScope<'_>,
        force: bool,
    ) -> Result<RestoreOutcome> {
        let officer = token.path().exists().then(|| log_in_officer(token));
        let access = officer.as_ref().map_or(ANONYMOUS_ACCESS, read_write_access);
        token.restore_backup(
            access,
            file,
            &self.secrets,
            scope,
            RestoreOptions { force, ..RestoreOptions::default() },
            &mut ignore_progress(),
        )
    }

    pub(crate) fn read(&self, file: &Path) -> Result<contents::BackupContents> {
        contents::read_and_verify_backup(file, &self.secrets, &mut ignore_progress(), &mut |_, _| Ok(()))
    }
}

/// Returns a temporary directory and a slot configuration that simulate a new host, which has no token file or seal key
/// yet.
pub(crate) fn create_empty_host() -> (tempfile::TempDir, SlotConfig) {
    let directory = tempfile::tempdir().unwrap();
    let config = SlotConfig::for_test(directory.path());
    (directory, config)
}

pub(crate) fn log_in_officer(token: &Token) -> Arc<Login> {
    token.log_in(Role::Officer, None, OFFICER_PIN).unwrap()
}

pub(crate) fn log_in_user(token: &Token, name: &str) -> Arc<Login> {
    token.log_in(Role::User, Some(name), format!("pw-{name}").as_bytes()).unwrap()
}

pub(crate) fn count_by_label(token: &Token, login: &Arc<Login>, label: &str) -> usize {
    token.find(read_write_access(login), &label_template(label)).unwrap().len()
}

pub(crate) fn find_object_id(token: &Token, login: &Arc<Login>, label: &str) -> Id {
    let handle = token.find(read_write_access(login), &label_template(label)).unwrap()[0];
    token.resolve_handle(read_write_access(login), handle).unwrap().0.unwrap().header.id
}

pub(crate) fn assert_intact(token: &Token) {
    let report = token.verify(&mut |_, _| {}).unwrap();
    assert_eq!(report.faults, Vec::<String>::new());
}

#[test]
fn full_restore_on_new_host_generates_new_seal_key() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let (alice, bob) = (log_in_user(&token, "alice"), log_in_user(&token, "bob"));
    let alice_key = insert_object(&token, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
    insert_object(&token, read_write_access(&alice), make_aes_key("open", false)).unwrap();
    token.share(read_write_access(&alice), alice_key, &["bob"]).unwrap();
    assert_eq!(count_by_label(&token, &bob, "hers"), 1);
    let file = fixture.back_up(&token);
    let contents = fixture.read(&file).unwrap();
    let counts = &contents.counts;
    assert_eq!((counts.officers, counts.users, counts.secret_keys, counts.shares), (1, 3, 2, 1));
    assert_eq!((counts.objects(), counts.entries), (2, contents.tip.sequence));

    let (_directory, config) = create_empty_host();
    let restored_token = Token::new(config.clone());
    let verified = restored_token.verify_backup(&file, &fixture.secrets, &mut ignore_progress()).unwrap();
    assert!(verified.restorable_over_current.is_none());
    let restored = fixture.restore(&restored_token, &file, RestoreScope::Whole, false).unwrap();
    assert_eq!(
        restored,
        RestoreOutcome { created_token: true, users: 4, objects: 2, skipped: 0, ..RestoreOutcome::default() }
    );
    assert_intact(&restored_token);
    let (alice, bob) = (log_in_user(&restored_token, "alice"), log_in_user(&restored_token, "bob"));
    let found = restored_token.find(read_write_access(&alice), &label_template("hers")).unwrap()[0];
    let value = restored_token.object(read_write_access(&alice), found).unwrap();
    assert_eq!(value.object().material_for_test(cryptoki_sys::CKA_VALUE), TEST_KEY_VALUE);
    assert_eq!(
        (count_by_label(&restored_token, &bob, "hers"), count_by_label(&restored_token, &bob, "open")),
        (1, 1)
    );
    let seal = |config: &SlotConfig| std::fs::read(config.path.with_extension("seal")).unwrap();
    assert_ne!(seal(&config), seal(&fixture.token_fixture.config), "S is wrapped anew");
    // The audit log continues, and records which backup was restored.
    let mut last = None;
    let officer = log_in_officer(&restored_token);
    restored_token
        .read_audit_log(read_write_access(&officer), contents.tip.sequence + 1, |entry, _| {
            last.get_or_insert(entry);
            true
        })
        .unwrap();
    let entry = last.unwrap();
    assert_eq!((&*entry.event, entry.sequence), ("restore", contents.tip.sequence + 1));
    assert_eq!(entry.details["backup_sequence"], contents.tip.sequence.to_string());
}

/// Threat model, "Backups": the backup
/// Threat model, "Backups": also its passphrase or recovery key
#[test]
fn private_objects_stay_encrypted_inside_backup() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let alice = log_in_user(&token, "alice");
    insert_object(&token, read_write_access(&alice), make_aes_key("private name", true)).unwrap();
    insert_object(&token, read_write_access(&alice), make_aes_key("public name", false)).unwrap();
    let file = fixture.back_up(&token);
    let mut plain = Vec::new();
    let mut decrypted_with_seal = Vec::new();
    contents::read_and_verify_backup(
        &file,
        &fixture.secrets,
        &mut ignore_progress(),
        &mut |read_state, row| {
            if let ExportedRow::Record(row) = row {
                plain.extend_from_slice(&row.record.body);
                row.keys.iter().for_each(|(_, wrapped)| plain.extend_from_slice(wrapped));
                decrypted_with_seal
                    .extend(read_state.check.decrypt_body(&row.record).map(|body| body.to_vec()));
            }
            Ok(())
        },
    )
    .unwrap();
    let contains = |bytes: &[u8], text: &[u8]| bytes.windows(text.len()).any(|window| window == text);
    for text in [&TEST_KEY_VALUE[..], b"private name", b"public name", b"alice"] {
        assert!(!contains(&plain, text));
    }
    let opened = decrypted_with_seal.concat();
    assert!(contains(&opened, b"public name") && contains(&opened, b"alice"), "S opens what S seals");
    assert!(!contains(&opened, b"private name"), "and no private object");
}

/// Threat model, "Backups": also an officer's password and an offline tool, under the policy `keeps`
#[test]
fn officer_password_decrypts_backup_under_key_escrow() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    insert_object(&token, read_write_access(&log_in_user(&token, "alice")), make_aes_key("hers", true))
        .unwrap();
    let file = fixture.back_up(&token);
    let (_directory, config) = create_empty_host();
    let restored_token = Token::new(config);
    fixture.restore(&restored_token, &file, RestoreScope::Whole, false).unwrap();
    let store = restored_token.store().unwrap();
    assert_eq!(OfflineAttacker::new(&store, &[]).decryptable_objects(), (0, 1));
    assert_eq!(
        OfflineAttacker::new(&store, &[&log_in_officer(&restored_token)]).decryptable_objects(),
        (1, 1)
    );
}

/// Threat model, "Backups": `keeps` (default)
/// Threat model, "Backups": `quorum`
/// Threat model, "Backups": `destroys`
#[test]
fn reset_policy_limits_what_officers_gain_from_a_backup() {
    use strongroom_model::config::ResetPolicy::{Destroys, Keeps};
    for (policy, by_one_officer, by_two) in [(Keeps, 2, 2), (QUORUM, 0, 2), (Destroys, 0, 0)] {
        let fixture = BackupFixture::from_token_fixture(fixture_with_objects(policy, &["other"]));
        let file = fixture.back_up(&fixture.token_fixture.open_token());
        let (_directory, config) = create_empty_host();
        let token = Token::new(config);
        fixture.restore(&token, &file, RestoreScope::Whole, false).unwrap();
        let (so, alice) = (log_in_officer(&token), log_in_user(&token, "alice"));
        let other = token.log_in(Role::Officer, Some("other"), b"pw-other").unwrap();
        let store = token.store().unwrap();
        let decryptable = |logins: &[&Arc<Login>]| OfflineAttacker::new(&store, logins).decryptable_objects();
        assert_eq!(decryptable(&[&so]), (by_one_officer, 2), "{policy:?}");
        assert_eq!(decryptable(&[&so, &other]), (by_two, 2), "{policy:?}");
        assert_eq!(decryptable(&[&so, &alice]), (2, 2), "{policy:?}");
    }
}

#[test]
fn destroyed_object_is_absent_from_later_backups() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let alice = log_in_user(&token, "alice");
    let alice_key = insert_object(&token, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
    let id = find_object_id(&token, &alice, "hers");
    let traces = |file: &Path| {
        let (mut rows, mut wrapped) = (0, Vec::new());
        contents::read_and_verify_backup(file, &fixture.secrets, &mut ignore_progress(), &mut |_, row| {
            if let ExportedRow::Record(row) = row {
                rows += usize::from(row.record.header.id == id);
                wrapped.extend(row.keys.iter().map(|(_, key)| key.clone()));
            }
            Ok(())
        })
        .unwrap();
        (rows, wrapped)
    };
    let before = traces(&fixture.back_up(&token));
    assert_eq!((before.0, before.1.len()), (1, 1));
    token.destroy(read_write_access(&alice), alice_key).unwrap();
    assert_eq!(traces(&fixture.back_up(&token)), (0, Vec::new()));
}

#[test]
fn backup_requires_officer_and_is_audited() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let alice = log_in_user(&token, "alice");
    let destination = BackupDestination::File(fixture.directory.path().join("x"));
    let recipients = [Recipient::Recovery(fixture.public)];
    for caller in [ANONYMOUS_ACCESS, read_write_access(&alice)] {
        let refused =
            token.back_up(caller, &destination, &recipients, SystemTime::now(), &mut ignore_progress()).err();
        assert_eq!(refused, Some(Error::UserNotLoggedIn));
    }
    let officer = log_in_officer(&token);
    let reader = Access { write: false, ..read_write_access(&officer) };
    let refused =
        token.back_up(reader, &destination, &recipients, SystemTime::now(), &mut ignore_progress()).err();
    assert_eq!(refused, Some(Error::SessionReadOnly));
    let nobody = token
        .back_up(read_write_access(&officer), &destination, &[], SystemTime::now(), &mut ignore_progress())
        .err();
    assert_eq!(nobody, Some(Error::ArgumentsBad));
    assert_eq!(std::fs::read_dir(fixture.directory.path()).unwrap().count(), 0, "nothing is left");
    let passphrase = Recipient::Passphrase(Secret::from(&b"many long words"[..]));
    let both = [passphrase, Recipient::Recovery(fixture.public)];
    let made = token
        .back_up(read_write_access(&officer), &destination, &both, SystemTime::now(), &mut ignore_progress())
        .unwrap();
    let again = token
        .back_up(read_write_access(&officer), &destination, &both, SystemTime::now(), &mut ignore_progress())
        .err();
    assert_eq!(again, Some(Error::ArgumentsBad), "never over a file");
    let mut entry = None;
    token
        .read_audit_log(read_write_access(&officer), made.header.sequence + 1, |line, _| {
            entry.get_or_insert(line);
            true
        })
        .unwrap();
    let entry = entry.unwrap();
    assert_eq!((&*entry.event, entry.actor.unwrap().name.as_str()), ("backup", "so"));
    assert_eq!(entry.details["recipients"], format!("passphrase, {}", fixture.public.fingerprint()));
    assert_eq!(entry.details["records"], made.records.to_string());
    // The backup can be decrypted with either the recovery key or the passphrase.
    let path = &made.path;
    let read = |secrets| {
        contents::read_and_verify_backup(path, &secrets, &mut ignore_progress(), &mut |_, _| Ok(())).is_ok()
    };
    let passphrase = |text: &[u8]| BackupSecret::Passphrase(Secret::from(text));
    assert!(read(fixture.secrets.clone()) && read(passphrase(b"many long words")));
    assert!(!read(passphrase(b"many long word")));
}

#[test]
#[ignore = "a measurement"]
fn measure_backup_and_restore_of_many_keys() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let alice = log_in_user(&token, "alice");
    for batch in 0..20 {
        let keys = (0..500).map(|at| make_aes_key(&format!("key {batch} {at}"), true)).collect();
        token
            .insert_all(read_write_access(&alice), keys, &|| PendingAuditEntry::of(Event::Generate))
            .unwrap();
    }
    let timed = |what: &str, f: &mut dyn FnMut()| {
        let start = std::time::Instant::now();
        f();
        eprintln!("{what}: {:?}", start.elapsed());
    };
    let mut file = PathBuf::new();
    timed("create", &mut || file = fixture.back_up(&token));
    timed("verify", &mut || drop(fixture.read(&file).unwrap()));
    timed("restore over", &mut || assert!(fixture.restore(&token, &file, RestoreScope::Whole, true).is_ok()));
    let (_directory, config) = create_empty_host();
    timed("restore new", &mut || {
        assert!(fixture.restore(&Token::new(config.clone()), &file, RestoreScope::Whole, true).is_ok());
    });
}
