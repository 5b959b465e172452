//! Tests of single-key restores: all versions, owners whose user keys have changed since, and the reported details.

use super::*;
use crate::store::ReadRecords;
use crate::token::records::client::{count_logout, logouts_of};
use cryptoki_sys::*;
use strongroom_model::config::ResetPolicy;

/// Replaces the user's temporary password with `password`, which gives the user new keys.
fn own(token: &Token, name: &str, password: &[u8]) -> Arc<Login> {
    let former = format!("pw-{name}").into_bytes();
    token.set_pin(access(&person(token, name)), &former, password).unwrap().expect("new keys")
}

fn ids(token: &Token, login: &Arc<Login>, handles: &[u64]) -> Vec<Id> {
    let id = |handle: &u64| token.resolve(access(login), *handle).unwrap().0.unwrap().header.id;
    handles.iter().map(id).collect()
}

fn is_there(token: &Token, id: Id) -> bool {
    token.store().unwrap().whole(id).unwrap().is_some()
}

fn opens(token: &Token, login: &Arc<Login>, label: &str) -> bool {
    let found = token.find(access(login), &named(label)).unwrap();
    found.first().is_some_and(|found| token.object(access(login), *found).is_ok())
}

#[test]
fn a_key_of_before_the_first_own_password_comes_back_and_nothing_is_lost() {
    let site = Site::new();
    let token = site.house.process();
    let alice = person(&token, "alice");
    let hers = insert(&token, access(&alice), key("hers", true)).unwrap();
    token.share(access(&alice), hers, &["bob", "user"]).unwrap();
    let id = id_of_object(&token, &alice, "hers");
    let file = site.back_up(&token);
    let alice = own(&token, "alice", b"pw-alice");
    own(&token, "bob", b"pw-bob");
    insert(&token, access(&alice), key("since", true)).unwrap();
    token.destroy(access(&alice), hers).unwrap();
    let restored = site.bring_back(&token, &file, What::Key(id), false).unwrap();
    assert_eq!((restored.objects, restored.returned.needs_former_password), (1, false));
    let told = &restored.returned.objects[0];
    assert_eq!((&*told.owner, &told.shared_with.len(), told.trusted), ("alice", &2, false));
    // An existing login can decrypt it immediately. The next login rewraps it under the current keys, with a new data
    // key.
    assert!(opens(&token, &alice, "hers"));
    let store = token.store().unwrap();
    let before = store.load_key(id, alice.user).unwrap().unwrap();
    assert!(!alice.opens(id, &before));
    for name in ["alice", "bob", "user"] {
        let login = person(&token, name);
        assert!(opens(&token, &login, "hers"), "{name}");
        assert!(login.opens(id, &store.load_key(id, login.user).unwrap().unwrap()), "{name}");
    }
    assert!(opens(&token, &alice, "since"));
    whole(&token);
}

#[test]
fn without_a_reset_key_the_owner_gives_the_password_of_then() {
    let site = Site::of(House::of(ResetPolicy::Destroys, &[]));
    let token = site.house.process();
    let alice = person(&token, "alice");
    let hers = insert(&token, access(&alice), key("hers", true)).unwrap();
    let id = id_of_object(&token, &alice, "hers");
    let file = site.back_up(&token);
    let alice = own(&token, "alice", b"her-own-one");
    insert(&token, access(&alice), key("since", true)).unwrap();
    token.destroy(access(&alice), hers).unwrap();
    let restored = site.bring_back(&token, &file, What::Key(id), false).unwrap();
    assert!(restored.returned.needs_former_password);
    let log_in = |password: &[u8]| token.log_in(Role::User, Some("alice"), password);
    let alice = log_in(b"her-own-one").unwrap();
    assert_eq!((opens(&token, &alice, "hers"), opens(&token, &alice, "since")), (false, true));
    assert_eq!(log_in(b"pw-alice").err(), Some(Error::PinIncorrect));
    assert_eq!(token.user("alice").unwrap().unwrap().failures, 0);
    token.recall(access(&alice), b"pw-alice").unwrap();
    let alice = log_in(b"her-own-one").unwrap();
    assert_eq!((opens(&token, &alice, "hers"), opens(&token, &alice, "since")), (true, true));
    whole(&token);
}

#[test]
fn all_missing_versions_come_back_whichever_is_named() {
    let site = Site::new();
    let token = site.house.process();
    let alice = person(&token, "alice");
    let first = insert(&token, access(&alice), key("orders", true)).unwrap();
    insert(&token, access(&alice), key("another", true)).unwrap();
    let before = site.back_up(&token);
    let second = token.rotate(access(&alice), first).unwrap().key;
    let third = token.rotate(access(&alice), second).unwrap().key;
    let ids = ids(&token, &alice, &[first, second, third]);
    let there = || ids.iter().map(|id| is_there(&token, *id)).collect::<Vec<_>>();
    let file = site.back_up(&token);
    let restore =
        |file: &Path, what| site.restore(&token, file, what, false).map(|restored| restored.objects);
    let destroy = |label: &str| {
        let found = token.find(access(&alice), &named(label)).unwrap()[0];
        token.destroy(access(&alice), found).unwrap();
    };
    for id in &ids {
        ["orders.v1", "orders.v2"].iter().for_each(|label| destroy(label));
        assert_eq!(restore(&file, What::Key(*id)), Ok(2));
        assert_eq!(there(), [true; 3]);
        assert_eq!(restore(&file, What::Key(*id)), Err(Error::ActionProhibited), "none is missing");
    }
    ["orders.v1", "orders.v2"].iter().for_each(|label| destroy(label));
    assert_eq!(restore(&file, What::Version(ids[1])), Ok(1));
    assert_eq!(there(), [false, true, true]);
    assert_eq!(restore(&before, What::Key(ids[0])), Ok(1), "of before the rotation");
    // Without the first version in the backup, the audit log still identifies the other versions as one key.
    destroy("orders.v1");
    let later = site.back_up(&token);
    destroy("orders.v2");
    assert_eq!(restore(&later, What::Key(ids[2])), Ok(1));
    assert_eq!(there(), [false, true, true]);
    let (_folder, config) = elsewhere();
    let new = Token::new(config);
    assert_eq!(site.restore(&new, &file, What::Key(ids[1]), false).unwrap().objects, 3);
    whole(&token);
}

/// The restored record still has the label from the time of the backup.
#[test]
fn an_earlier_version_is_found_by_the_label_that_it_has_now() {
    let site = Site::new();
    let token = site.house.process();
    let alice = person(&token, "alice");
    let first = insert(&token, access(&alice), key("orders", true)).unwrap();
    let id = id_of_object(&token, &alice, "orders");
    let file = site.back_up(&token);
    token.rotate(access(&alice), first).unwrap();
    token.destroy(access(&alice), first).unwrap();
    site.bring_back(&token, &file, What::Key(id), false).unwrap();
    let found = |login, label| token.find(access(login), &named(label)).unwrap().len();
    assert_eq!((found(&alice, "orders.v1"), found(&alice, "orders")), (1, 1));
    // New user keys cause all objects to be re-encrypted.
    let alice = own(&token, "alice", b"pw-alice");
    assert_eq!((found(&alice, "orders.v1"), found(&alice, "orders")), (1, 1));
}

#[test]
fn a_version_does_not_go_back_to_who_gave_the_key_away() {
    let site = Site::new();
    let token = site.house.process();
    let (alice, bob) = (person(&token, "alice"), person(&token, "bob"));
    let first = insert(&token, access(&alice), key("orders", true)).unwrap();
    let id = id_of_object(&token, &alice, "orders");
    let file = site.back_up(&token);
    let second = token.rotate(access(&alice), first).unwrap().key;
    for handle in [first, second] {
        let _ = token.transfer(access(&alice), handle, "bob");
    }
    token.destroy(access(&bob), first).unwrap();
    assert_eq!(site.restore(&token, &file, What::Key(id), false).err(), Some(Error::ActionProhibited));
    assert!(!is_there(&token, id));
}

#[test]
fn trust_that_ended_stays_ended() {
    let site = Site::new();
    let token = site.house.process();
    let (alice, boss) = (person(&token, "alice"), officer(&token));
    let handle = insert(&token, access(&alice), wrapping_key("wrapping")).unwrap();
    let id = id_of_object(&token, &alice, "wrapping");
    let trusted = || token.object(access(&alice), handle).unwrap().object().flag(CKA_TRUSTED);
    token.trust(access(&boss), id, true).unwrap();
    assert!(trusted());
    let file = site.back_up(&token);
    token.destroy(access(&alice), handle).unwrap();
    let restored = site.bring_back(&token, &file, What::Key(id), false).unwrap();
    assert!(trusted_again(&token, &alice) && restored.returned.objects[0].trusted, "nobody ended it");
    token.trust(access(&boss), id, false).unwrap();
    for what in [What::Key(id), What::User("alice"), What::Whole] {
        let restored = site.bring_back(&token, &file, what, true).unwrap();
        assert_eq!(restored.notices.untrusted, [id.to_string()], "{what:?}");
        assert!(!trusted_again(&token, &person(&token, "alice")), "{what:?}");
        assert!(restored.returned.objects.iter().all(|object| !object.trusted), "{what:?}");
    }
    whole(&token);
}

fn trusted_again(token: &Token, login: &Arc<Login>) -> bool {
    let found = token.find(access(login), &named("wrapping")).unwrap()[0];
    token.object(access(login), found).unwrap().object().flag(CKA_TRUSTED)
}

#[test]
fn logout_counters_never_fall() {
    let site = Site::new();
    let token = &site.house.process();
    let alice = person(token, "alice");
    insert(token, access(&alice), key("k", true)).unwrap();
    let (user, id) = (alice.user, id_of_object(token, &alice, "k"));
    let count = |token: &Token| logouts_of(&*token.store().unwrap(), user).unwrap();
    let early = site.back_up(token);
    token.store().unwrap().write(|change| count_logout(change, user)).unwrap();
    let late = site.back_up(token);
    for what in [What::Whole, What::User("alice"), What::Key(id)] {
        // A host restored from the earlier backup.
        let (_folder, config) = elsewhere();
        let behind = Token::new(config);
        site.restore(&behind, &early, What::Whole, false).unwrap();
        assert_eq!(count(&behind), 0);
        site.bring_back(&behind, &late, what, true).unwrap();
        assert_eq!(count(&behind), 1, "{what:?}");
        let (_folder, config) = elsewhere();
        let new = Token::new(config);
        site.restore(&new, &late, what, false).unwrap();
        assert_eq!(count(&new), 1, "{what:?}");
    }
    token.delete_user(access(&officer(token)), "alice", true).unwrap();
    let after_deletion = count(token);
    assert!(after_deletion > 1);
    for what in [What::Whole, What::User("alice"), What::Key(id)] {
        site.bring_back(token, &early, what, true).unwrap();
        assert_eq!(count(token), after_deletion, "{what:?}");
    }
}

#[test]
fn a_damaged_first_version_does_not_prevent_a_restore() {
    let site = Site::new();
    let token = site.house.process();
    let alice = person(&token, "alice");
    let first = insert(&token, access(&alice), key("orders", true)).unwrap();
    let id = id_of_object(&token, &alice, "orders");
    token.rotate(access(&alice), first).unwrap();
    let file = site.back_up(&token);
    let database = rusqlite::Connection::open(token.path()).unwrap();
    database.execute("UPDATE records SET body = zeroblob(length(body)) WHERE id = ?", [id.0]).unwrap();
    site.restore(&token, &file, What::Whole, true).unwrap();
    assert!(opens(&token, &person(&token, "alice"), "orders.v1"));
}
