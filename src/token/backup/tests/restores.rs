//! Tests of restoring an older backup over a newer token, and of restoring single users and objects.

use super::*;
use strongroom_model::object::attribute::CKA_STRONGROOM_OWNER;
use strongroom_store::ReadRecords;

fn read_restore_audit_entries(token: &Token) -> Vec<crate::audit::AuditEntry> {
    let (mut found, officer) = (Vec::new(), log_in_officer(token));
    token
        .read_audit_log(read_write_access(&officer), 1, |entry, _| {
            if entry.event == "restore" {
                found.push(entry);
            }
            true
        })
        .unwrap();
    found
}

#[test]
fn older_backup_over_newer_token_needs_force_and_is_audited() {
    let fixture = BackupFixture::new();
    let (token, other) = (fixture.token_fixture.open_token(), fixture.token_fixture.open_token());
    let alice = log_in_user(&token, "alice");
    let gone =
        insert_object(&token, read_write_access(&alice), make_aes_key("destroyed later", true)).unwrap();
    let file = fixture.back_up(&token);
    // Logins since the backup do not count as changes, so restoring it needs no `force`.
    let elsewhere = log_in_user(&other, "alice");
    let accepts = |token: &Token| {
        let verified = token.verify_backup(&file, &fixture.secrets, &mut ignore_progress()).unwrap();
        verified.restorable_over_current.unwrap().is_ok()
    };
    assert!(accepts(&token));
    fixture.restore(&token, &file, RestoreScope::Whole, false).unwrap();
    token.destroy(read_write_access(&alice), gone).unwrap();
    insert_object(&token, read_write_access(&alice), make_aes_key("made later", true)).unwrap();
    assert!(!accepts(&token));
    assert_eq!(
        fixture.restore(&token, &file, RestoreScope::Whole, false).err(),
        Some(Error::ActionProhibited)
    );
    assert_eq!(
        (
            count_by_label(&other, &elsewhere, "made later"),
            count_by_label(&other, &elsewhere, "destroyed later")
        ),
        (1, 0)
    );
    let forced = RestoreOptions { force: true, ..RestoreOptions::default() };
    let refused = token.restore_backup(
        read_write_access(&alice),
        &file,
        &fixture.secrets,
        RestoreScope::Whole,
        forced,
        &mut ignore_progress(),
    );
    assert_eq!(refused.err(), Some(Error::UserNotLoggedIn));
    fixture.restore(&token, &file, RestoreScope::Whole, true).unwrap();
    // All processes see the restored state, and their logins remain valid.
    for (token, login) in [(&token, &alice), (&other, &elsewhere)] {
        assert_eq!(
            (count_by_label(token, login, "made later"), count_by_label(token, login, "destroyed later")),
            (0, 1)
        );
        assert_intact(token);
    }
    insert_object(&other, read_write_access(&elsewhere), make_aes_key("after", true)).unwrap();
    assert_eq!(count_by_label(&token, &alice, "after"), 1);
    // The audit log is kept, and records both restores.
    let entries = read_restore_audit_entries(&token);
    assert_eq!(entries.len(), 2);
    assert_eq!((entries[0].details.get("forced"), &*entries[1].details["forced"]), (None, "true"));
    assert_eq!(entries[1].details["over_sequence"], (entries[1].sequence - 1).to_string());
    assert_eq!(entries[1].details["over_hash"], entries[1].previous);
}

#[test]
fn repeating_a_restore_needs_no_force() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let alice = log_in_user(&token, "alice");
    let file = fixture.back_up(&token);
    for _ in 0..2 {
        fixture.restore(&token, &file, RestoreScope::Whole, false).unwrap();
    }
    insert_object(&token, read_write_access(&alice), make_aes_key("made later", true)).unwrap();
    assert_eq!(
        fixture.restore(&token, &file, RestoreScope::Whole, false).err(),
        Some(Error::ActionProhibited)
    );
    fixture.restore(&token, &file, RestoreScope::Whole, true).unwrap();
    fixture.restore(&token, &file, RestoreScope::Whole, false).unwrap();
}

#[test]
fn restore_reverts_passwords_in_all_processes() {
    let fixture = BackupFixture::new();
    let (token, other) = (fixture.token_fixture.open_token(), fixture.token_fixture.open_token());
    let file = fixture.back_up(&token);
    let admin = log_in_officer(&token);
    token.reset_password(read_write_access(&admin), "alice", b"changed-later", false).unwrap();
    other.log_in(Role::User, Some("alice"), b"changed-later").unwrap();
    fixture.restore(&token, &file, RestoreScope::Whole, true).unwrap();
    for token in [&token, &other] {
        let later = token.log_in(Role::User, Some("alice"), b"changed-later");
        assert_eq!(later.err(), Some(Error::PinIncorrect));
        log_in_user(token, "alice");
    }
}

#[test]
fn newer_backup_over_rolled_back_file_restores_its_audit_log() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let alice = log_in_user(&token, "alice");
    insert_object(&token, read_write_access(&alice), make_aes_key("first", true)).unwrap();
    let config = &fixture.token_fixture.config;
    let (_directory, copy) = create_empty_host();
    token.store().unwrap().close_for_fork();
    rusqlite::Connection::open(&config.path)
        .unwrap()
        .query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()))
        .unwrap();
    std::fs::copy(&config.path, &copy.path).unwrap();
    std::fs::copy(config.path.with_extension("seal"), copy.path.with_extension("seal")).unwrap();
    insert_object(&token, read_write_access(&alice), make_aes_key("second", true)).unwrap();
    let file = fixture.back_up(&token);
    let tip = fixture.read(&file).unwrap().tip;
    // The only audit entry that this host has and the backup lacks is the officer's login. A restore may discard login
    // entries, so it does not need `force`.
    let other_host = Token::new(copy.clone());
    fixture.restore(&other_host, &file, RestoreScope::Whole, false).unwrap();
    let alice = log_in_user(&other_host, "alice");
    assert_eq!(
        (count_by_label(&other_host, &alice, "first"), count_by_label(&other_host, &alice, "second")),
        (1, 1)
    );
    assert_intact(&other_host);
    let entries = read_restore_audit_entries(&other_host);
    let entry = entries.last().unwrap();
    assert_eq!(entry.details["backup_hash"], strongroom_base::format::hex(&tip.hash));
    assert_eq!(entry.sequence, tip.sequence + 1, "the backup's log goes on");
}

#[test]
fn diverged_token_needs_force_and_keeps_its_audit_log() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let first = fixture.back_up(&token);
    let alice = log_in_user(&token, "alice");
    insert_object(&token, read_write_access(&alice), make_aes_key("here", true)).unwrap();
    let second = fixture.back_up(&token);
    let (_directory, config) = create_empty_host();
    let other_host = Token::new(config);
    fixture.restore(&other_host, &first, RestoreScope::Whole, false).unwrap();
    // The older backup was restored by mistake. Restoring the newer backup needs `force`, and also brings back the
    // newer audit log.
    assert_eq!(
        fixture.restore(&other_host, &second, RestoreScope::Whole, false).err(),
        Some(Error::ActionProhibited)
    );
    fixture.restore(&other_host, &second, RestoreScope::Whole, true).unwrap();
    let tip = fixture.read(&second).unwrap().tip;
    assert_eq!(read_restore_audit_entries(&other_host).last().unwrap().sequence, tip.sequence + 1);
    let (_directory, config) = create_empty_host();
    let other_host = Token::new(config);
    fixture.restore(&other_host, &first, RestoreScope::Whole, false).unwrap();
    insert_object(
        &other_host,
        read_write_access(&log_in_user(&other_host, "alice")),
        make_aes_key("there", true),
    )
    .unwrap();
    assert_eq!(
        fixture.restore(&other_host, &second, RestoreScope::Whole, false).err(),
        Some(Error::ActionProhibited)
    );
    fixture.restore(&other_host, &second, RestoreScope::Whole, true).unwrap();
    assert_eq!(read_restore_audit_entries(&other_host).len(), 2, "its own log has both");
    let alice = log_in_user(&other_host, "alice");
    assert_eq!(
        (count_by_label(&other_host, &alice, "here"), count_by_label(&other_host, &alice, "there")),
        (1, 0)
    );
    assert_intact(&other_host);
}

#[test]
fn backup_of_different_token_is_rejected() {
    let (fixture, other) = (BackupFixture::new(), BackupFixture::new());
    let token = fixture.token_fixture.open_token();
    let file = other.back_up(&other.token_fixture.open_token());
    let officer = log_in_officer(&token);
    let forced = RestoreOptions { force: true, ..RestoreOptions::default() };
    for scope in [RestoreScope::Whole, RestoreScope::User("alice"), RestoreScope::Key(Id([1; 16]))] {
        let refused = token
            .restore_backup(
                read_write_access(&officer),
                &file,
                &other.secrets,
                scope,
                forced,
                &mut ignore_progress(),
            )
            .err();
        assert_eq!(refused, Some(Error::ArgumentsBad), "{scope:?}");
    }
    let verified = token.verify_backup(&file, &other.secrets, &mut ignore_progress()).unwrap();
    assert!(verified.restorable_over_current.unwrap().unwrap_err().contains("another"));
    assert_intact(&token);
}

#[test]
fn deleted_user_is_restored_with_objects_and_shares() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let (alice, bob) = (log_in_user(&token, "alice"), log_in_user(&token, "bob"));
    let add = |login: &Arc<Login>, label: &str, private| {
        insert_object(&token, read_write_access(login), make_aes_key(label, private)).unwrap()
    };
    let to_bob = add(&alice, "alice to bob", true);
    token.share(read_write_access(&alice), to_bob, &["bob"]).unwrap();
    add(&alice, "public", false);
    let transferred = add(&alice, "given to bob later", true);
    let same = add(&bob, "bob to alice", true);
    token.share(read_write_access(&bob), same, &["alice"]).unwrap();
    let rekeyed = add(&bob, "rekeyed", true);
    token.share(read_write_access(&bob), rekeyed, &["alice", "user"]).unwrap();
    let file = fixture.back_up(&token);
    let refused = fixture.restore(&token, &file, RestoreScope::User("alice"), false).err();
    assert_eq!(refused, Some(Error::ActionProhibited), "she is there");
    assert_eq!(
        fixture.restore(&token, &file, RestoreScope::User("eve"), true).err(),
        Some(Error::ArgumentsBad)
    );
    token.transfer(read_write_access(&alice), transferred, "bob").unwrap();
    token.delete_user(read_write_access(&log_in_officer(&token)), "alice", true).unwrap();
    token.unshare(read_write_access(&bob), rekeyed, &["user"]).unwrap();
    assert!(token.log_in(Role::User, Some("alice"), b"pw-alice").is_err());
    assert_eq!(count_by_label(&token, &bob, "alice to bob"), 0);

    let restored = fixture.restore(&token, &file, RestoreScope::User("alice"), false).unwrap();
    assert_eq!(
        restored,
        RestoreOutcome {
            created_token: false,
            users: 1,
            objects: 2,
            skipped: 2,
            ..RestoreOutcome::default()
        }
    );
    let alice = log_in_user(&token, "alice");
    assert_eq!(
        (count_by_label(&token, &alice, "alice to bob"), count_by_label(&token, &bob, "alice to bob")),
        (1, 1)
    );
    assert_eq!(
        (count_by_label(&token, &alice, "bob to alice"), count_by_label(&token, &alice, "public")),
        (1, 1)
    );
    let shared = token.find(read_write_access(&alice), &label_template("bob to alice")).unwrap()[0];
    token.key(read_write_access(&alice), shared).unwrap();
    assert_eq!(
        (count_by_label(&token, &alice, "rekeyed"), count_by_label(&token, &alice, "given to bob later")),
        (0, 0)
    );
    assert_eq!(count_by_label(&token, &bob, "given to bob later"), 1, "what is bob's now stays his");
    assert_intact(&token);
    let entry = &read_restore_audit_entries(&token)[0];
    assert_eq!((&*entry.user.as_ref().unwrap().name, &*entry.details["what"]), ("alice", "user"));
}

#[test]
fn single_user_restore_uses_new_reset_key_and_rejects_officers() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let admin = log_in_officer(&token);
    token.create_user(read_write_access(&admin), "carol", Role::Officer, b"pw-carol").unwrap();
    insert_object(&token, read_write_access(&log_in_user(&token, "alice")), make_aes_key("hers", true))
        .unwrap();
    let file = fixture.back_up(&token);
    token.delete_user(read_write_access(&admin), "alice", true).unwrap();
    // Deleting an officer rotates the escrow key with which officers reset passwords.
    token.delete_user(read_write_access(&admin), "carol", true).unwrap();
    let refused = fixture.restore(&token, &file, RestoreScope::User("carol"), false).err();
    assert_eq!(refused, Some(Error::ActionProhibited));
    fixture.restore(&token, &file, RestoreScope::User("alice"), false).unwrap();
    log_in_user(&token, "alice");
    token.reset_password(read_write_access(&admin), "alice", b"forgot-the-old", false).unwrap();
    let alice = token.log_in(Role::User, Some("alice"), b"forgot-the-old").unwrap();
    assert_eq!(count_by_label(&token, &alice, "hers"), 1, "the reset keeps the objects");
    assert_intact(&token);
}

#[test]
fn pruned_audit_log_is_backed_up_and_compared() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let alice = log_in_user(&token, "alice");
    let before = fixture.back_up(&token);
    for _ in 0..300 {
        token.record_audit_event(read_write_access(&alice), PendingAuditEntry::of(Event::Use)).unwrap();
    }
    let admin = log_in_officer(&token);
    token.create_audit_checkpoint(read_write_access(&admin)).unwrap();
    let mut export = Vec::new();
    token
        .read_audit_log(read_write_access(&admin), 1, |_, line| {
            export.extend_from_slice(line);
            export.push(b'\n');
            true
        })
        .unwrap();
    let later = crate::audit::format_audit_timestamp(SystemTime::now() + std::time::Duration::from_secs(60));
    let key = token.audit_key().unwrap().unwrap();
    let proof = strongroom_model::audit::ExportProof::from_export(&export[..], key, 1).unwrap();
    let pruned = token.prune_audit_log(read_write_access(&admin), &later, &proof).unwrap();
    assert!(pruned.first > 200, "{pruned:?}");
    let file = fixture.back_up(&token);
    let contents = fixture.read(&file).unwrap();
    assert_eq!(contents.counts.entries, contents.tip.sequence - pruned.first + 1);
    fixture.restore(&token, &file, RestoreScope::Whole, false).unwrap();
    insert_object(&token, read_write_access(&alice), make_aes_key("later", true)).unwrap();
    assert_eq!(
        fixture.restore(&token, &file, RestoreScope::Whole, false).err(),
        Some(Error::ActionProhibited)
    );
    // Restoring the earlier backup needs `force`, because its audit log has no entry in common with the pruned log.
    assert_eq!(
        fixture.restore(&token, &before, RestoreScope::Whole, false).err(),
        Some(Error::ActionProhibited)
    );
    fixture.restore(&token, &before, RestoreScope::Whole, true).unwrap();
    assert_intact(&token);
    let (_directory, config) = create_empty_host();
    let other_host = Token::new(config);
    fixture.restore(&other_host, &file, RestoreScope::Whole, false).unwrap();
    assert_intact(&other_host);
}

#[test]
fn force_replaces_existing_user() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let alice = log_in_user(&token, "alice");
    insert_object(&token, read_write_access(&alice), make_aes_key("then", true)).unwrap();
    let file = fixture.back_up(&token);
    let admin = log_in_officer(&token);
    token.reset_password(read_write_access(&admin), "alice", b"changed-later", false).unwrap();
    let alice = token.log_in(Role::User, Some("alice"), b"changed-later").unwrap();
    insert_object(&token, read_write_access(&alice), make_aes_key("since", true)).unwrap();
    fixture.restore(&token, &file, RestoreScope::User("alice"), true).unwrap();
    let alice = log_in_user(&token, "alice");
    assert_eq!((count_by_label(&token, &alice, "then"), count_by_label(&token, &alice, "since")), (1, 0));
    assert!(token.log_in(Role::User, Some("alice"), b"changed-later").is_err());
    // Even with `force`, a restore does not overwrite a different user who now has the same name.
    token.delete_user(read_write_access(&admin), "alice", true).unwrap();
    token.create_user(read_write_access(&admin), "alice", Role::User, b"another-alice").unwrap();
    assert_eq!(
        fixture.restore(&token, &file, RestoreScope::User("alice"), true).err(),
        Some(Error::ActionProhibited)
    );
    assert_intact(&token);
}

#[test]
fn destroyed_object_is_restored_with_its_shares() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let (alice, bob) = (log_in_user(&token, "alice"), log_in_user(&token, "bob"));
    let alice_key = insert_object(&token, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
    insert_object(&token, read_write_access(&alice), make_aes_key("other", true)).unwrap();
    token.share(read_write_access(&alice), alice_key, &["bob", "user"]).unwrap();
    let id = find_object_id(&token, &alice, "hers");
    let file = fixture.back_up(&token);
    assert_eq!(
        fixture.restore(&token, &file, RestoreScope::Key(id), false).err(),
        Some(Error::ActionProhibited)
    );
    let unknown = fixture.restore(&token, &file, RestoreScope::Key(Id([9; 16])), true).err();
    assert_eq!(unknown, Some(Error::ArgumentsBad));
    token.destroy(read_write_access(&alice), alice_key).unwrap();
    token.delete_user(read_write_access(&log_in_officer(&token)), "user", true).unwrap();
    fixture.restore(&token, &file, RestoreScope::Key(id), false).unwrap();
    for login in [&alice, &bob] {
        let handle = token.find(read_write_access(login), &label_template("hers")).unwrap()[0];
        token.key(read_write_access(login), handle).unwrap();
    }
    assert_eq!(token.store().unwrap().grantees(id).unwrap().len(), 2, "not the deleted one");
    assert_intact(&token);
    // The restore fails once the owner is deleted, because nobody could decrypt the object.
    token.delete_user(read_write_access(&log_in_officer(&token)), "alice", true).unwrap();
    assert_eq!(
        fixture.restore(&token, &file, RestoreScope::Key(id), true).err(),
        Some(Error::ActionProhibited)
    );
}

#[test]
fn single_user_or_object_restores_to_new_host() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let (alice, bob) = (log_in_user(&token, "alice"), log_in_user(&token, "bob"));
    let alice_key = insert_object(&token, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
    insert_object(&token, read_write_access(&alice), make_aes_key("second", true)).unwrap();
    insert_object(&token, read_write_access(&bob), make_aes_key("his", true)).unwrap();
    token.share(read_write_access(&alice), alice_key, &["bob"]).unwrap();
    let id = find_object_id(&token, &alice, "hers");
    let file = fixture.back_up(&token);
    for (scope, objects) in [(RestoreScope::User("alice"), 2), (RestoreScope::Key(id), 1)] {
        let (_directory, config) = create_empty_host();
        let other_host = Token::new(config);
        let restored = fixture.restore(&other_host, &file, scope, false).unwrap();
        assert_eq!(
            restored,
            RestoreOutcome { created_token: true, users: 2, objects, ..RestoreOutcome::default() },
            "{scope:?}"
        );
        let names: Vec<_> = other_host.users().unwrap().into_iter().map(|user| user.name).collect();
        assert_eq!(names, ["alice", "so"]);
        let alice = log_in_user(&other_host, "alice");
        assert_eq!(
            (count_by_label(&other_host, &alice, "hers"), count_by_label(&other_host, &alice, "his")),
            (1, 0)
        );
        assert_eq!(count_by_label(&other_host, &alice, "second") as u64, objects - 1);
        assert_eq!(other_host.store().unwrap().grantees(id).unwrap().len(), 1);
        assert_intact(&other_host);
        insert_object(&other_host, read_write_access(&alice), make_aes_key("new", true)).unwrap();
    }
    for scope in [RestoreScope::User("eve"), RestoreScope::Key(Id([9; 16]))] {
        let (directory, config) = create_empty_host();
        let other_host = Token::new(config);
        assert_eq!(
            fixture.restore(&other_host, &file, scope, true).err(),
            Some(Error::ArgumentsBad),
            "{scope:?}"
        );
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
    }
}

#[test]
fn leftover_wal_file_blocks_restore_and_initialization() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let file = fixture.back_up(&token);
    let alice = log_in_user(&token, "alice");
    // Only a run of writes stays in the WAL.
    for _ in 0..12 {
        insert_object(&token, read_write_access(&alice), make_aes_key("since", true)).unwrap();
    }
    let log = PathBuf::from(format!("{}-wal", fixture.token_fixture.config.path.display()));
    let (_directory, config) = create_empty_host();
    let leftover_wal = PathBuf::from(format!("{}-wal", config.path.display()));
    std::fs::copy(&log, &leftover_wal).unwrap();
    assert!(std::fs::metadata(&leftover_wal).unwrap().len() > 0);
    let other_host = Token::new(config.clone());
    assert_eq!(
        fixture.restore(&other_host, &file, RestoreScope::Whole, false).err(),
        Some(Error::DeviceError)
    );
    assert_eq!(other_host.initialize(OFFICER_PIN, "new").err(), Some(Error::DeviceError));
    assert!(!config.path.exists());
    std::fs::remove_file(&leftover_wal).unwrap();
    fixture.restore(&other_host, &file, RestoreScope::Whole, false).unwrap();
    assert_eq!(count_by_label(&other_host, &log_in_user(&other_host, "alice"), "since"), 0);
    assert_intact(&other_host);
}

#[test]
fn restore_does_not_undo_ownership_transfer() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let (alice, bob) = (log_in_user(&token, "alice"), log_in_user(&token, "bob"));
    let sealed = insert_object(&token, read_write_access(&alice), make_aes_key("sealed", true)).unwrap();
    let open = insert_object(&token, read_write_access(&alice), make_aes_key("open", false)).unwrap();
    let ids = ["sealed", "open"].map(|label| find_object_id(&token, &alice, label));
    let file = fixture.back_up(&token);
    for id in ids {
        fixture.restore(&token, &file, RestoreScope::Key(id), true).unwrap();
    }
    for handle in [sealed, open] {
        token.transfer(read_write_access(&alice), handle, "bob").unwrap();
    }
    for id in ids {
        let refused = fixture.restore(&token, &file, RestoreScope::Key(id), true).err();
        assert_eq!(refused, Some(Error::ActionProhibited));
    }
    // Restoring alice, the keys' former owner, does not undo their transfer to bob either.
    let restored = fixture.restore(&token, &file, RestoreScope::User("alice"), true).unwrap();
    assert_eq!(restored, RestoreOutcome { users: 1, skipped: 2, ..RestoreOutcome::default() });
    assert_eq!(
        (
            count_by_label(&token, &bob, "sealed"),
            count_by_label(&token, &log_in_user(&token, "alice"), "sealed")
        ),
        (1, 0)
    );
    let handle = token.find(read_write_access(&bob), &label_template("open")).unwrap()[0];
    let record = token.resolve_handle(read_write_access(&bob), handle).unwrap().0.unwrap();
    assert_eq!(record.key.object().bytes(CKA_STRONGROOM_OWNER), bob.user.0);
    assert_intact(&token);
}

#[test]
fn restore_keeps_audit_log_that_has_non_login_events() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let first = fixture.back_up(&token);
    insert_object(&token, read_write_access(&log_in_user(&token, "alice")), make_aes_key("here", true))
        .unwrap();
    let second = fixture.back_up(&token);
    for event in [Event::Use, Event::Wrap, Event::LoginFailed, Event::SealAdded] {
        let (_directory, config) = create_empty_host();
        let other_host = Token::new(config);
        fixture.restore(&other_host, &first, RestoreScope::Whole, false).unwrap();
        other_host
            .record_audit_event(
                read_write_access(&log_in_user(&other_host, "alice")),
                PendingAuditEntry::of(event),
            )
            .unwrap();
        fixture.restore(&other_host, &second, RestoreScope::Whole, true).unwrap();
        assert_eq!(read_restore_audit_entries(&other_host).len(), 2, "{event:?}");
        assert_eq!(count_by_label(&other_host, &log_in_user(&other_host, "alice"), "here"), 1);
        assert_intact(&other_host);
    }
}

#[test]
fn restore_after_seal_rotation_needs_no_force() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let file = fixture.back_up(&token);
    token.rotate_seal(read_write_access(&log_in_officer(&token)), None).unwrap();
    fixture.restore(&token, &file, RestoreScope::Whole, false).unwrap();
    assert_intact(&token);
}

#[test]
fn restored_share_omits_stale_index_terms() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let alice = log_in_user(&token, "alice");
    let handles = ["then", "same"]
        .map(|label| insert_object(&token, read_write_access(&alice), make_aes_key(label, true)).unwrap());
    for handle in handles {
        token.share(read_write_access(&alice), handle, &["bob"]).unwrap();
    }
    let file = fixture.back_up(&token);
    token.modify(read_write_access(&alice), handles[0], label_template("now")).unwrap();
    token.delete_user(read_write_access(&log_in_officer(&token)), "bob", true).unwrap();
    fixture.restore(&token, &file, RestoreScope::User("bob"), false).unwrap();
    let bob = log_in_user(&token, "bob");
    let all = |access| token.find(access, &Vec::new()).unwrap().len();
    assert_eq!(all(read_write_access(&bob)), all(ANONYMOUS_ACCESS) + 2, "all that is shared with him");
    assert_eq!(count_by_label(&token, &bob, "same"), 1);
    let id = find_object_id(&token, &alice, "now");
    let then = &strongroom_model::object::search::index_terms_for_object(&make_aes_key("then", true));
    let left = token.store().unwrap().write(|change| {
        let mut left = 0;
        for term in then.iter().filter(|(_, value)| value == b"then") {
            left += usize::from(change.has_term(id, bob.user, term)?);
        }
        Ok(left)
    });
    assert_eq!(left.unwrap(), 0, "nothing says the old name");
    token.modify(read_write_access(&alice), handles[0], label_template("later")).unwrap();
    assert_eq!(count_by_label(&token, &bob, "later"), 1);
    assert_intact(&token);
}

/// Threat model, "Backups": a public recovery key, and write access to the backup directory
#[test]
fn forged_backup_is_rejected_by_audit_key() {
    let (fixture, forger) = (BackupFixture::new(), BackupFixture::new());
    let token = fixture.token_fixture.open_token();
    let audit_key = token.audit_key().unwrap();
    let terms = RestoreOptions { audit_key, force: true, ..RestoreOptions::default() };
    let (real, forged) = (fixture.back_up(&token), forger.back_up(&forger.token_fixture.open_token()));
    assert_ne!(fixture.read(&real).unwrap().fingerprint(), forger.read(&forged).unwrap().fingerprint());
    let (_directory, config) = create_empty_host();
    let other_host = Token::new(config.clone());
    let restore = |file, secrets, scope| {
        other_host.restore_backup(ANONYMOUS_ACCESS, file, secrets, scope, terms, &mut ignore_progress())
    };
    for scope in [RestoreScope::Whole, RestoreScope::User("alice")] {
        assert_eq!(restore(&forged, &forger.secrets, scope).err(), Some(Error::ActionProhibited));
        assert!(!config.path.exists());
    }
    restore(&real, &fixture.secrets, RestoreScope::Whole).unwrap();
    assert_eq!(other_host.audit_key().unwrap(), audit_key);
}

#[test]
fn syslog_receives_the_restore_of_a_new_host() {
    let fixture = BackupFixture::new();
    let file = fixture.back_up(&fixture.token_fixture.open_token());
    let (directory, mut config) = create_empty_host();
    let socket = directory.path().join("syslog");
    let logger = std::os::unix::net::UnixDatagram::bind(&socket).unwrap();
    logger.set_nonblocking(true).unwrap();
    config.audit_syslog = Some(socket);
    fixture.restore(&Token::new(config), &file, RestoreScope::Whole, false).unwrap();
    let mut bytes = [0; 2048];
    while !String::from_utf8_lossy(&bytes).contains(r#""event":"restore""#) {
        logger.recv(&mut bytes).expect("the entry restore");
    }
}
