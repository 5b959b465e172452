//! Tests of key renewal when a user replaces a temporary password. The attacker set that password, has the token file
//! and the seal key both before and after, and keeps every secret that they could derive.

use super::reset::{OfflineAttacker, QUORUM, fixture_with_objects, login};
use super::shareholders::log_in_named_officer;
use super::*;
use std::collections::BTreeMap;
use strongroom_model::config::ResetPolicy;
use strongroom_store::RecordKind;

const ALL_RESET_POLICIES: [ResetPolicy; 3] = [ResetPolicy::Keeps, QUORUM, ResetPolicy::Destroys];

fn log_in_crypto_user(token: &Token, name: &str) -> Arc<Login> {
    login(token, Role::User, name)
}

/// Changes a temporary password to the same text, and returns the new login. The change regenerates the user's keys,
/// which is all that these tests need.
fn replace_temporary_password(token: &Token, login: &Arc<Login>, password: &[u8]) -> Arc<Login> {
    token.set_pin(read_write_access(login), password, password).unwrap().expect("new keys")
}

fn has_temporary_password(token: &Token, name: &str) -> bool {
    token.user(name).unwrap().unwrap().has_temporary_password
}

/// Returns the record version of every object. A higher version shows that the object was re-encrypted.
fn object_versions(token: &Token) -> BTreeMap<Id, u64> {
    list_object_headers(&token.store().unwrap())
        .into_iter()
        .map(|header| (header.id, header.version))
        .collect()
}

/// Returns every object's encryption key as stored in the token file, wrapped once for each user who has access.
fn wrapped_data_keys(token: &Token) -> Vec<Vec<u8>> {
    let store = token.store().unwrap();
    let of = |id: Id| store.grantees(id).unwrap().into_iter().map(move |grantee| (id, grantee));
    let pairs = store.list(RecordKind::Object).unwrap().into_iter().flat_map(|header| of(header.id));
    pairs.map(|(id, grantee)| store.load_key(id, grantee).unwrap().unwrap()).collect()
}

/// Counts how many of these byte strings occur anywhere in the token file or in SQLite's write-ahead log.
fn count_occurrences_in_token_files(fixture: &TokenFixture, of: &[Vec<u8>]) -> usize {
    let path = &fixture.config.path;
    let log = path.with_file_name(format!("{}-wal", path.file_name().unwrap().to_str().unwrap()));
    let bytes = [std::fs::read(path).unwrap(), std::fs::read(log).unwrap_or_default()].concat();
    of.iter().filter(|one| bytes.windows(one.len()).any(|at| at == one.as_slice())).count()
}

/// Threat model, "A known password": set a temporary password that the user still uses
/// Threat model, "A known password": set a temporary password that the user has replaced
#[test]
fn replacing_temporary_password_locks_out_whoever_set_it() {
    for policy in ALL_RESET_POLICIES {
        let fixture = fixture_with_objects(policy, &["other", "third"]);
        let token = fixture.open_token();
        let store = token.store().unwrap();
        let (alice, bob, third) = (
            log_in_crypto_user(&token, "alice"),
            log_in_crypto_user(&token, "bob"),
            log_in_named_officer(&token, "third"),
        );
        let his = insert_object(&token, read_write_access(&bob), make_aes_key("his", true)).unwrap();
        token.share(read_write_access(&bob), his, &["alice"]).unwrap();
        // The attacker who set alice's temporary password logs in as her and copies all secrets. An officer helps the
        // attacker, except under the `keeps` reset policy, where any officer can decrypt everything anyway.
        let accomplices = if policy == ResetPolicy::Keeps { vec![&alice] } else { vec![&alice, &third] };
        let mut thief = OfflineAttacker::new(&store, &accomplices);
        thief.save_secrets();
        assert_eq!(thief.decryptable_objects(), (3, 3), "{policy:?}: the thief knows how");
        let before = wrapped_data_keys(&token);
        assert_eq!(count_occurrences_in_token_files(&fixture, &before), before.len());
        let alice = replace_temporary_password(&token, &alice, b"pw-alice");
        assert!(!has_temporary_password(&token, "alice") && has_temporary_password(&token, "bob"));
        let late = insert_object(&token, read_write_access(&alice), make_aes_key("late", true)).unwrap();
        token.share(read_write_access(&alice), late, &["user"]).unwrap();
        thief.reload();
        // The attacker can no longer decrypt any object that alice owns. The object that bob shared with her stays
        // readable to the attacker until bob modifies it.
        assert_eq!(thief.decryptable_objects(), (1, 4), "{policy:?}");
        token.modify(read_write_access(&bob), his, label_template("renamed")).unwrap();
        assert_eq!(thief.decryptable_objects(), (0, 4), "{policy:?}");
        assert_eq!(
            count_occurrences_in_token_files(&fixture, &before),
            0,
            "{policy:?}: no old wrapping is left in the file"
        );
        // The objects' owners, and the users that they are shared with, can still use all of them.
        for (name, labels) in
            [("alice", vec!["hers", "shared", "late", "renamed"]), ("user", vec!["shared", "late"])]
        {
            let there = fixture.open_token();
            let login = log_in_crypto_user(&there, name);
            for label in labels {
                let found = there.find(read_write_access(&login), &label_template(label)).unwrap();
                assert_eq!(found.len(), 1, "{policy:?}: {label} of {name}");
                assert_eq!(
                    there
                        .key(read_write_access(&login), found[0])
                        .unwrap()
                        .object()
                        .material_for_test(CKA_VALUE),
                    [7; 32]
                );
            }
        }
        assert!(token.verify(&mut |_, _| {}).unwrap().faults.is_empty());
    }
}

/// Threat model, "A known password": knew a password that the user chose and has since changed
#[test]
fn leaked_chosen_password_still_exposes_keys_after_plain_change() {
    let fixture = fixture_with_objects(ResetPolicy::Destroys, &[]);
    let token = fixture.open_token();
    let alice = replace_temporary_password(&token, &log_in_crypto_user(&token, "alice"), b"pw-alice");
    let store = token.store().unwrap();
    let mut thief = OfflineAttacker::new(&store, &[&alice]);
    thief.save_secrets();
    assert!(
        token.set_pin(read_write_access(&alice), b"pw-alice", b"another one").unwrap().is_none(),
        "no new keys"
    );
    insert_object(&token, read_write_access(&alice), make_aes_key("late", true)).unwrap();
    thief.reload();
    assert_eq!(thief.decryptable_objects(), (3, 3));
    // The attacker loses access once an officer resets alice's password and she then chooses a new one.
    let so = log_in_named_officer(&token, "so");
    token.reset_password(read_write_access(&so), "alice", b"pw-alice", false).unwrap();
    let alice = replace_temporary_password(&token, &log_in_crypto_user(&token, "alice"), b"pw-alice");
    insert_object(&token, read_write_access(&alice), make_aes_key("after", true)).unwrap();
    thief.reload();
    assert_eq!(thief.decryptable_objects().0, 0);
}

#[test]
fn key_escrow_still_works_after_key_renewal() {
    let fixture = fixture_with_objects(ResetPolicy::Keeps, &["other"]);
    let token = fixture.open_token();
    replace_temporary_password(&token, &log_in_crypto_user(&token, "alice"), b"pw-alice");
    let store = token.store().unwrap();
    assert_eq!(
        OfflineAttacker::new(&store, &[&log_in_named_officer(&token, "other")]).decryptable_objects(),
        (2, 2)
    );
    // An officer's password reset preserves alice's objects, because her keys are escrowed. The next password that she
    // chooses regenerates her keys.
    let so = log_in_named_officer(&token, "so");
    token.reset_password(read_write_access(&so), "alice", b"pw-alice", false).unwrap();
    assert!(has_temporary_password(&token, "alice"));
    let alice = log_in_crypto_user(&token, "alice");
    assert_eq!(token.find(read_write_access(&alice), &label_template("hers")).unwrap().len(), 1);
    let next = replace_temporary_password(&token, &alice, b"pw-alice");
    assert_ne!(alice.keys.public, next.keys.public);
    // A new officer can still reset passwords after replacing their temporary password. The officer who set that
    // temporary password must not be able to decrypt later escrow keys with it.
    token.create_user(read_write_access(&so), "late", Role::Officer, b"pw-late").unwrap();
    let former = log_in_named_officer(&token, "late");
    let late = replace_temporary_password(&token, &former, b"pw-late");
    token.delete_user(read_write_access(&late), "so", false).unwrap();
    let mut thief = OfflineAttacker::new(&store, &[&so, &former]);
    thief.save_secrets();
    assert_eq!(thief.decryptable_objects(), (0, 2));
    token.reset_password(read_write_access(&late), "alice", b"pw-alice", false).unwrap();
    assert_eq!(
        token
            .find(read_write_access(&log_in_crypto_user(&token, "alice")), &label_template("shared"))
            .unwrap()
            .len(),
        1
    );
}

#[test]
fn quorum_reset_still_works_after_key_renewal() {
    let fixture = fixture_with_objects(QUORUM, &["other", "third"]);
    let token = fixture.open_token();
    replace_temporary_password(&token, &log_in_crypto_user(&token, "alice"), b"pw-alice");
    let (so, other) = (log_in_named_officer(&token, "so"), log_in_named_officer(&token, "other"));
    token.request_reset(read_write_access(&so), "alice").unwrap();
    token.approve_reset(read_write_access(&other), "alice", None).unwrap();
    token.reset_password(read_write_access(&so), "alice", b"pw-alice", false).unwrap();
    let alice = log_in_crypto_user(&token, "alice");
    assert_eq!(token.find(read_write_access(&alice), &label_template("hers")).unwrap().len(), 1);
    // The officer who completed the reset copied alice's keys. Her next password change replaces them.
    let store = token.store().unwrap();
    let mut thief = OfflineAttacker::new(&store, &[&so, &alice]);
    thief.save_secrets();
    assert_eq!(thief.decryptable_objects(), (2, 2));
    replace_temporary_password(&token, &alice, b"pw-alice");
    thief.reload();
    assert_eq!(thief.decryptable_objects(), (0, 2));
}

#[test]
fn keys_are_renewed_once_and_other_logins_end() {
    for policy in ALL_RESET_POLICIES {
        let fixture = fixture_with_objects(policy, &["other"]);
        let (here, there) = (fixture.open_token(), fixture.open_token());
        let (alice, other_login) = (log_in_crypto_user(&here, "alice"), log_in_crypto_user(&there, "alice"));
        let hers = there.find(read_write_access(&other_login), &label_template("hers")).unwrap()[0];
        let before = object_versions(&here);
        let next = replace_temporary_password(&here, &alice, b"pw-alice");
        assert!(alice.has_ended() && !next.has_ended());
        let renewed = object_versions(&here);
        assert!(before.iter().all(|(id, version)| renewed[id] == version + 1), "{policy:?}");
        assert_eq!(
            there.object(read_write_access(&other_login), hers).err(),
            Some(Error::ObjectHandleInvalid),
            "{policy:?}"
        );
        assert!(other_login.has_ended());
        assert_eq!(
            insert_object(&there, read_write_access(&other_login), make_aes_key("x", true)).err(),
            Some(Error::UserNotLoggedIn)
        );
        let other_login = log_in_crypto_user(&there, "alice");
        assert!(there.object(read_write_access(&other_login), hers).is_ok(), "the handle stays");
        // Alice's password is no longer temporary, so changing it again does not regenerate her keys.
        assert!(here.set_pin(read_write_access(&next), b"pw-alice", b"hers-alone").unwrap().is_none());
        assert_eq!(object_versions(&here), renewed, "{policy:?}");
        assert!(!other_login.has_ended() && there.object(read_write_access(&other_login), hers).is_ok());
        let mut changed = Vec::new();
        let reading =
            here.read_audit_log(read_write_access(&log_in_named_officer(&here, "so")), 1, |entry, _| {
                changed.extend(Some(entry).filter(|entry| entry.event == Event::PasswordChanged.name()));
                true
            });
        reading.unwrap();
        let details: Vec<_> = changed.iter().rev().take(2).map(|entry| &entry.details).collect();
        assert!(details[0].is_empty(), "{details:?}");
        assert_eq!(
            (&*details[1]["keys"], &*details[1]["objects"], &*details[1]["shares"]),
            ("renewed", "2", "0")
        );
    }
}

#[test]
fn failed_key_renewal_changes_nothing() {
    let fixture = fixture_with_objects(ResetPolicy::Destroys, &[]);
    let token = fixture.open_token();
    let alice = log_in_crypto_user(&token, "alice");
    let store = token.store().unwrap();
    // Corrupt the wrapped encryption key of one of alice's objects, so that the password change fails to re-encrypt it.
    let id = *object_versions(&token).keys().next_back().unwrap();
    store.write(|change| change.put_key(id, alice.user, &[7; 60])).unwrap();
    let before = (object_versions(&token), wrapped_data_keys(&token));
    assert_eq!(
        token.set_pin(read_write_access(&alice), b"pw-alice", b"her-own").err(),
        Some(Error::DeviceError)
    );
    assert_eq!((object_versions(&token), wrapped_data_keys(&token)), before);
    assert!(has_temporary_password(&token, "alice") && !alice.has_ended());
    assert!(fixture.open_token().log_in(Role::User, Some("alice"), b"pw-alice").is_ok());
}

#[test]
fn key_renewal_is_linear_in_object_count() {
    let counter = WorkCounter::install();
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let measure_renewal = |name: &str, many: usize| {
        let login = log_in_crypto_user(&token, name);
        let objects = (0..many).map(|number| make_aes_key(&format!("key-{number}"), true)).collect();
        token
            .insert_all(read_write_access(&login), objects, &|| PendingAuditEntry::of(Event::Generate))
            .unwrap();
        counter.measure(|| drop(replace_temporary_password(&token, &login, format!("pw-{name}").as_bytes())))
    };
    let (few, many) = (measure_renewal("bob", 250), measure_renewal("alice", 1000));
    assert!(many.is_within(5, few), "{many:?} with 1,000 objects, {few:?} with 250");
}
