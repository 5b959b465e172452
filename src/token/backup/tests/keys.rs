//! Tests of restoring a single key from a backup: keys with several versions, keys whose owner has since changed
//! password, and the details that the restore reports.

use super::*;
use crate::records::client::{increment_logout_counter, logout_count};
use cryptoki_sys::*;
use strongroom_model::config::ResetPolicy;
use strongroom_store::ReadRecords;

/// Replaces the user's temporary password with `password`, and returns the new login. This also regenerates the user
/// keys that protect the user's objects.
fn change_password(token: &Token, name: &str, password: &[u8]) -> Arc<Login> {
    let former = format!("pw-{name}").into_bytes();
    token.set_pin(read_write_access(&log_in_user(token, name)), &former, password).unwrap().expect("new keys")
}

fn object_ids_of_handles(token: &Token, login: &Arc<Login>, handles: &[u64]) -> Vec<Id> {
    let id =
        |handle: &u64| token.resolve_handle(read_write_access(login), *handle).unwrap().0.unwrap().header.id;
    handles.iter().map(id).collect()
}

fn record_exists(token: &Token, id: Id) -> bool {
    token.store().unwrap().full_record(id).unwrap().is_some()
}

fn can_decrypt(token: &Token, login: &Arc<Login>, label: &str) -> bool {
    let found = token.find(read_write_access(login), &label_template(label)).unwrap();
    found.first().is_some_and(|found| token.object(read_write_access(login), *found).is_ok())
}

#[test]
fn key_from_before_first_password_change_is_restored_without_loss() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let alice = log_in_user(&token, "alice");
    let alice_key = insert_object(&token, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
    token.share(read_write_access(&alice), alice_key, &["bob", "user"]).unwrap();
    let id = find_object_id(&token, &alice, "hers");
    let file = fixture.back_up(&token);
    let alice = change_password(&token, "alice", b"pw-alice");
    change_password(&token, "bob", b"pw-bob");
    insert_object(&token, read_write_access(&alice), make_aes_key("since", true)).unwrap();
    token.destroy(read_write_access(&alice), alice_key).unwrap();
    let restored = fixture.restore_with_details(&token, &file, RestoreScope::Key(id), false).unwrap();
    assert_eq!((restored.objects, restored.details.needs_former_password), (1, false));
    let details = &restored.details.objects[0];
    assert_eq!((&*details.owner, &details.shared_with.len(), details.trusted), ("alice", &2, false));
    // A user who is already logged in can use the restored key immediately. At the next login, the key is re-encrypted
    // for the user keys that the password change generated.
    assert!(can_decrypt(&token, &alice, "hers"));
    let store = token.store().unwrap();
    let before = store.load_key(id, alice.user).unwrap().unwrap();
    assert!(!alice.can_unwrap_data_key(id, &before));
    for name in ["alice", "bob", "user"] {
        let login = log_in_user(&token, name);
        assert!(can_decrypt(&token, &login, "hers"), "{name}");
        assert!(login.can_unwrap_data_key(id, &store.load_key(id, login.user).unwrap().unwrap()), "{name}");
    }
    assert!(can_decrypt(&token, &alice, "since"));
    assert_intact(&token);
}

#[test]
fn without_key_escrow_restored_key_needs_former_password() {
    let fixture = BackupFixture::from_token_fixture(TokenFixture::with_policy(ResetPolicy::Destroys, &[]));
    let token = fixture.token_fixture.open_token();
    let alice = log_in_user(&token, "alice");
    let alice_key = insert_object(&token, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
    let id = find_object_id(&token, &alice, "hers");
    let file = fixture.back_up(&token);
    let alice = change_password(&token, "alice", b"her-own-one");
    insert_object(&token, read_write_access(&alice), make_aes_key("since", true)).unwrap();
    token.destroy(read_write_access(&alice), alice_key).unwrap();
    let restored = fixture.restore_with_details(&token, &file, RestoreScope::Key(id), false).unwrap();
    assert!(restored.details.needs_former_password);
    let log_in = |password: &[u8]| token.log_in(Role::User, Some("alice"), password);
    let alice = log_in(b"her-own-one").unwrap();
    assert_eq!((can_decrypt(&token, &alice, "hers"), can_decrypt(&token, &alice, "since")), (false, true));
    assert_eq!(log_in(b"pw-alice").err(), Some(Error::PinIncorrect));
    assert_eq!(token.user("alice").unwrap().unwrap().failures, 0);
    token.link_keys_by_former_password(read_write_access(&alice), b"pw-alice").unwrap();
    let alice = log_in(b"her-own-one").unwrap();
    assert_eq!((can_decrypt(&token, &alice, "hers"), can_decrypt(&token, &alice, "since")), (true, true));
    assert_intact(&token);
}

#[test]
fn restoring_any_version_restores_all_missing_versions() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let alice = log_in_user(&token, "alice");
    let first = insert_object(&token, read_write_access(&alice), make_aes_key("orders", true)).unwrap();
    insert_object(&token, read_write_access(&alice), make_aes_key("another", true)).unwrap();
    let before = fixture.back_up(&token);
    let second = token.rotate(read_write_access(&alice), first).unwrap().key;
    let third = token.rotate(read_write_access(&alice), second).unwrap().key;
    let ids = object_ids_of_handles(&token, &alice, &[first, second, third]);
    let versions_exist = || ids.iter().map(|id| record_exists(&token, *id)).collect::<Vec<_>>();
    let file = fixture.back_up(&token);
    let restore =
        |file: &Path, scope| fixture.restore(&token, file, scope, false).map(|restored| restored.objects);
    let destroy = |label: &str| {
        let found = token.find(read_write_access(&alice), &label_template(label)).unwrap()[0];
        token.destroy(read_write_access(&alice), found).unwrap();
    };
    for id in &ids {
        ["orders.v1", "orders.v2"].iter().for_each(|label| destroy(label));
        assert_eq!(restore(&file, RestoreScope::Key(*id)), Ok(2));
        assert_eq!(versions_exist(), [true; 3]);
        assert_eq!(restore(&file, RestoreScope::Key(*id)), Err(Error::ActionProhibited), "none is missing");
    }
    ["orders.v1", "orders.v2"].iter().for_each(|label| destroy(label));
    assert_eq!(restore(&file, RestoreScope::Version(ids[1])), Ok(1));
    assert_eq!(versions_exist(), [false, true, true]);
    assert_eq!(restore(&before, RestoreScope::Key(ids[0])), Ok(1), "of before the rotation");
    // Even if a key's first version is missing from the backup, the restore uses the audit log to find which other
    // versions belong to that key.
    destroy("orders.v1");
    let later = fixture.back_up(&token);
    destroy("orders.v2");
    assert_eq!(restore(&later, RestoreScope::Key(ids[2])), Ok(1));
    assert_eq!(versions_exist(), [false, true, true]);
    let (_directory, config) = create_empty_host();
    let new = Token::new(config);
    assert_eq!(fixture.restore(&new, &file, RestoreScope::Key(ids[1]), false).unwrap().objects, 3);
    assert_intact(&token);
}

/// A key was labelled `orders` when it was backed up, and has since been rotated. After it is restored, a search must
/// find it under its retired label, `orders.v1`.
#[test]
fn restored_retired_version_is_found_by_current_label() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let alice = log_in_user(&token, "alice");
    let first = insert_object(&token, read_write_access(&alice), make_aes_key("orders", true)).unwrap();
    let id = find_object_id(&token, &alice, "orders");
    let file = fixture.back_up(&token);
    token.rotate(read_write_access(&alice), first).unwrap();
    token.destroy(read_write_access(&alice), first).unwrap();
    fixture.restore_with_details(&token, &file, RestoreScope::Key(id), false).unwrap();
    let found = |login, label| token.find(read_write_access(login), &label_template(label)).unwrap().len();
    assert_eq!((found(&alice, "orders.v1"), found(&alice, "orders")), (1, 1));
    // Change alice's password, which re-encrypts all her objects. Both key versions must keep their labels.
    let alice = change_password(&token, "alice", b"pw-alice");
    assert_eq!((found(&alice, "orders.v1"), found(&alice, "orders")), (1, 1));
}

#[test]
fn version_of_transferred_key_is_not_restored_to_former_owner() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let (alice, bob) = (log_in_user(&token, "alice"), log_in_user(&token, "bob"));
    let first = insert_object(&token, read_write_access(&alice), make_aes_key("orders", true)).unwrap();
    let id = find_object_id(&token, &alice, "orders");
    let file = fixture.back_up(&token);
    let second = token.rotate(read_write_access(&alice), first).unwrap().key;
    for handle in [first, second] {
        let _ = token.transfer(read_write_access(&alice), handle, "bob");
    }
    token.destroy(read_write_access(&bob), first).unwrap();
    assert_eq!(
        fixture.restore(&token, &file, RestoreScope::Key(id), false).err(),
        Some(Error::ActionProhibited)
    );
    assert!(!record_exists(&token, id));
}

#[test]
fn restore_does_not_reinstate_withdrawn_trust() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let (alice, admin) = (log_in_user(&token, "alice"), log_in_officer(&token));
    let handle = insert_object(&token, read_write_access(&alice), make_wrapping_key("wrapping")).unwrap();
    let id = find_object_id(&token, &alice, "wrapping");
    let trusted = || token.object(read_write_access(&alice), handle).unwrap().object().flag(CKA_TRUSTED);
    token.set_key_trust(read_write_access(&admin), id, true).unwrap();
    assert!(trusted());
    let file = fixture.back_up(&token);
    token.destroy(read_write_access(&alice), handle).unwrap();
    let restored = fixture.restore_with_details(&token, &file, RestoreScope::Key(id), false).unwrap();
    assert!(is_trusted(&token, &alice) && restored.details.objects[0].trusted, "nobody ended it");
    token.set_key_trust(read_write_access(&admin), id, false).unwrap();
    for scope in [RestoreScope::Key(id), RestoreScope::User("alice"), RestoreScope::Whole] {
        let restored = fixture.restore_with_details(&token, &file, scope, true).unwrap();
        assert_eq!(restored.notices.untrusted, [id.to_string()], "{scope:?}");
        assert!(!is_trusted(&token, &log_in_user(&token, "alice")), "{scope:?}");
        assert!(restored.details.objects.iter().all(|object| !object.trusted), "{scope:?}");
    }
    assert_intact(&token);
}

fn is_trusted(token: &Token, login: &Arc<Login>) -> bool {
    let found = token.find(read_write_access(login), &label_template("wrapping")).unwrap()[0];
    token.object(read_write_access(login), found).unwrap().object().flag(CKA_TRUSTED)
}

#[test]
fn restore_never_lowers_logout_counters() {
    let fixture = BackupFixture::new();
    let token = &fixture.token_fixture.open_token();
    let alice = log_in_user(token, "alice");
    insert_object(token, read_write_access(&alice), make_aes_key("k", true)).unwrap();
    let (user, id) = (alice.user, find_object_id(token, &alice, "k"));
    let count = |token: &Token| logout_count(&*token.store().unwrap(), user).unwrap();
    let early = fixture.back_up(token);
    token.store().unwrap().write(|change| increment_logout_counter(change, user)).unwrap();
    let late = fixture.back_up(token);
    for scope in [RestoreScope::Whole, RestoreScope::User("alice"), RestoreScope::Key(id)] {
        // Set up a second host from the earlier backup, in which alice has never been logged out everywhere, so her
        // logout counter is 0.
        let (_directory, config) = create_empty_host();
        let behind = Token::new(config);
        fixture.restore(&behind, &early, RestoreScope::Whole, false).unwrap();
        assert_eq!(count(&behind), 0);
        fixture.restore_with_details(&behind, &late, scope, true).unwrap();
        assert_eq!(count(&behind), 1, "{scope:?}");
        let (_directory, config) = create_empty_host();
        let new = Token::new(config);
        fixture.restore(&new, &late, scope, false).unwrap();
        assert_eq!(count(&new), 1, "{scope:?}");
    }
    token.delete_user(read_write_access(&log_in_officer(token)), "alice", true).unwrap();
    let after_deletion = count(token);
    assert!(after_deletion > 1);
    for scope in [RestoreScope::Whole, RestoreScope::User("alice"), RestoreScope::Key(id)] {
        fixture.restore_with_details(token, &early, scope, true).unwrap();
        assert_eq!(count(token), after_deletion, "{scope:?}");
    }
}

#[test]
fn a_damaged_first_version_does_not_prevent_a_restore() {
    let (fixture, id) = BackupFixture::with_isolated_record(|fixture| {
        let token = fixture.token_fixture.open_token();
        let alice = log_in_user(&token, "alice");
        let first = insert_object(&token, read_write_access(&alice), make_aes_key("orders", true)).unwrap();
        let id = find_object_id(&token, &alice, "orders");
        token.rotate(read_write_access(&alice), first).unwrap();
        id
    });
    let token = fixture.token_fixture.open_token();
    let file = fixture.back_up(&token);
    let database = rusqlite::Connection::open(token.path()).unwrap();
    database.execute("UPDATE records SET body = zeroblob(length(body)) WHERE id = ?", [id.0]).unwrap();
    fixture.restore(&token, &file, RestoreScope::Whole, true).unwrap();
    assert!(can_decrypt(&token, &log_in_user(&token, "alice"), "orders.v1"));
}
