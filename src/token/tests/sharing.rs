//! Tests of object ownership, sharing and transfer: which users can access an object, and when.

use super::*;
use std::time::Duration;
use strongroom_model::object::attribute::{CKA_STRONGROOM_OWNER, CKA_STRONGROOM_SHARED_WITH};
use strongroom_model::object::rules;
use strongroom_store::{BodyKey, RecordKind};

fn log_in_user(token: &Token, name: &str) -> Arc<Login> {
    token.log_in(Role::User, Some(name), format!("pw-{name}").as_bytes()).unwrap()
}

fn shared_with_template(list: &str) -> strongroom_model::object::Template {
    vec![(CKA_STRONGROOM_SHARED_WITH, Value::Bytes(list.as_bytes().to_vec()))]
}

fn read_text_attribute(token: &Token, access: Access<'_>, handle: Handle, kind: u64) -> Result<String> {
    let value = token.attributes(access, handle, &[kind])?.remove(0)?;
    Ok(String::from_utf8(value.bytes().unwrap().to_vec()).unwrap())
}

#[test]
fn grantee_can_only_find_and_use_a_shared_key() {
    let fixture = TokenFixture::new();
    let (here, there) = (fixture.open_token(), fixture.open_token());
    let (alice, bob) = (log_in_user(&here, "alice"), log_in_user(&there, "bob"));
    let mut object = make_aes_key("hers", true);
    object.set(CKA_SENSITIVE, Value::Bool(false));
    object.set(CKA_EXTRACTABLE, Value::Bool(true));
    let hers = insert_object(&here, read_write_access(&alice), object).unwrap();
    insert_object(&here, read_write_access(&alice), make_aes_key("unshared", true)).unwrap();
    assert!(there.find(read_write_access(&bob), &label_template("hers")).unwrap().is_empty());
    here.share(read_write_access(&alice), hers, &["bob"]).unwrap();
    // Bob, with whom the key is shared, can find it by its label, by its class, and with an empty template.
    let found = there.find(read_write_access(&bob), &label_template("hers")).unwrap();
    assert_eq!(found.len(), 1);
    let class = vec![(CKA_CLASS, Value::Ulong(CKO_SECRET_KEY))];
    assert_eq!(there.find(read_write_access(&bob), &class).unwrap(), found);
    let all = there.find(read_write_access(&bob), &Vec::new()).unwrap();
    assert!(all.contains(&found[0]));
    assert_eq!(
        there.key(read_write_access(&bob), found[0]).unwrap().object().material_for_test(CKA_VALUE),
        [7; 32]
    );
    let refused = Some(Error::ActionProhibited);
    assert_eq!(there.modify(read_write_access(&bob), found[0], label_template("his")).err(), refused);
    assert_eq!(there.destroy(read_write_access(&bob), found[0]).err(), refused);
    assert_eq!(there.copy(read_write_access(&bob), found[0], Vec::new()).err(), refused);
    assert_eq!(there.share(read_write_access(&bob), found[0], &["user"]).err(), refused);
    assert_eq!(there.unshare(read_write_access(&bob), found[0], &["bob"]).err(), refused);
    assert_eq!(there.transfer(read_write_access(&bob), found[0], "bob").err(), refused);
    let export = there.authorize(read_write_access(&bob), policy::Operation::Export, found[0]);
    assert_eq!(export.err(), Some(Error::KeyNotWrappable));
    // Only the owner may read an extractable key's value. A user with shared access cannot even confirm a guessed value
    // by searching for it.
    let secret = Some(Error::AttributeSensitive);
    assert_eq!(read_text_attribute(&there, read_write_access(&bob), found[0], CKA_VALUE).err(), secret);
    let guess = vec![(CKA_VALUE, Value::Secret([7; 32][..].into()))];
    assert!(there.find(read_write_access(&bob), &guess).unwrap().is_empty());
    assert_eq!(here.find(read_write_access(&alice), &guess).unwrap(), [hers]);
    assert_eq!(
        read_text_attribute(&there, read_write_access(&bob), found[0], CKA_STRONGROOM_SHARED_WITH).err(),
        secret
    );
    assert_eq!(
        read_text_attribute(&there, read_write_access(&bob), found[0], CKA_STRONGROOM_OWNER).unwrap(),
        "alice"
    );
    assert_eq!(
        read_text_attribute(&here, read_write_access(&alice), hers, CKA_STRONGROOM_SHARED_WITH).unwrap(),
        "bob"
    );
    let from_alice = vec![(CKA_STRONGROOM_OWNER, Value::Bytes(b"alice".to_vec()))];
    assert!(there.find(read_write_access(&bob), &from_alice).unwrap().contains(&found[0]));
    assert!(!there.find(read_write_access(&bob), &from_alice).unwrap().is_empty());
    // After the owner renames the shared key, bob finds it under the new label only.
    here.modify(read_write_access(&alice), hers, label_template("renamed")).unwrap();
    assert_eq!(there.find(read_write_access(&bob), &label_template("renamed")).unwrap(), found);
    assert!(there.find(read_write_access(&bob), &label_template("hers")).unwrap().is_empty());
    here.destroy(read_write_access(&alice), hers).unwrap();
    assert!(there.find(read_write_access(&bob), &label_template("renamed")).unwrap().is_empty());
    assert!(there.verify(&mut |_, _| {}).unwrap().faults.is_empty());
}

#[test]
fn unsharing_revokes_access_in_every_process() {
    let fixture = TokenFixture::new();
    let (here, there) = (fixture.open_token(), fixture.open_token());
    let (alice, bob) = (log_in_user(&here, "alice"), log_in_user(&there, "bob"));
    let hers = insert_object(&here, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
    here.modify(read_write_access(&alice), hers, shared_with_template("bob\nuser\n")).unwrap();
    assert_eq!(
        read_text_attribute(&here, read_write_access(&alice), hers, CKA_STRONGROOM_SHARED_WITH).unwrap(),
        "bob\nuser"
    );
    let his = there.find(read_write_access(&bob), &label_template("hers")).unwrap()[0];
    let generation = there.key_cache_generation();
    let used = there.key(read_write_access(&bob), his).unwrap();
    assert!(there.is_cached_key_valid(&used, generation));
    here.unshare(read_write_access(&alice), hers, &["bob"]).unwrap();
    std::thread::sleep(Duration::from_millis(100));
    assert!(!there.is_cached_key_valid(&used, generation), "an open key is looked up again");
    assert_eq!(there.key(read_write_access(&bob), his).err(), Some(Error::KeyHandleInvalid));
    assert_eq!(there.object(read_write_access(&bob), his).err(), Some(Error::ObjectHandleInvalid));
    assert!(there.find(read_write_access(&bob), &label_template("hers")).unwrap().is_empty());
    assert!(there.find(read_write_access(&bob), &Vec::new()).unwrap().iter().all(|found| *found != his));
    let user = log_in_user(&there, "user");
    assert_eq!(
        there.find(read_write_access(&user), &label_template("hers")).unwrap().len(),
        1,
        "the others keep it"
    );
    here.unshare(read_write_access(&alice), hers, &["bob", "user"]).unwrap();
    assert!(there.find(read_write_access(&user), &label_template("hers")).unwrap().is_empty());
    assert!(there.key(read_write_access(&user), his).is_err());
}

#[test]
fn unshare_and_transfer_replace_the_data_key() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let (alice, bob) = (log_in_user(&token, "alice"), log_in_user(&token, "bob"));
    let hers = insert_object(&token, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
    token.share(read_write_access(&alice), hers, &["bob", "user"]).unwrap();
    let store = token.store().unwrap();
    let id = token.resolve_handle(read_write_access(&alice), hers).unwrap().0.unwrap().header.id;
    let kept = bob.keys.open_data_key(id, bob.user, &store.load_key(id, bob.user).unwrap().unwrap()).unwrap();
    let hers_kept =
        alice.keys.open_data_key(id, alice.user, &store.load_key(id, alice.user).unwrap().unwrap()).unwrap();
    let opens = |data_key| {
        let record = store.load(RecordKind::Object, id).unwrap().unwrap();
        store.decrypt_body(&record, BodyKey::Data(data_key)).is_ok()
    };
    assert!(opens(&kept) && opens(&hers_kept));
    token.unshare(read_write_access(&alice), hers, &["bob"]).unwrap();
    assert!(!opens(&kept) && !opens(&hers_kept), "a new data key");
    let hers_kept =
        alice.keys.open_data_key(id, alice.user, &store.load_key(id, alice.user).unwrap().unwrap()).unwrap();
    token.transfer(read_write_access(&alice), hers, "bob").unwrap();
    assert!(!opens(&hers_kept) && store.load_key(id, alice.user).unwrap().is_none());
}

#[test]
fn transfer_gives_control_to_the_new_owner() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let (alice, bob, user) =
        (log_in_user(&token, "alice"), log_in_user(&token, "bob"), log_in_user(&token, "user"));
    let handle = insert_object(&token, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
    token.share(read_write_access(&alice), handle, &["user"]).unwrap();
    let to_bob = vec![(CKA_STRONGROOM_OWNER, Value::Bytes(b"bob".to_vec()))];
    token.modify(read_write_access(&alice), handle, to_bob).unwrap();
    assert_eq!(token.object(read_write_access(&alice), handle).err(), Some(Error::ObjectHandleInvalid));
    assert!(token.find(read_write_access(&alice), &label_template("hers")).unwrap().is_empty());
    assert_eq!(
        token.find(read_write_access(&user), &label_template("hers")).unwrap(),
        [handle],
        "the sharer keeps it"
    );
    assert_eq!(
        read_text_attribute(&token, read_write_access(&user), handle, CKA_STRONGROOM_OWNER).unwrap(),
        "bob"
    );
    token.modify(read_write_access(&bob), handle, label_template("his")).unwrap();
    token.share(read_write_access(&bob), handle, &["alice"]).unwrap();
    assert_eq!(
        token.modify(read_write_access(&alice), handle, label_template("hers")).err(),
        Some(Error::ActionProhibited)
    );
    // Transfer the key again, this time to a user with whom it is already shared.
    token.transfer(read_write_access(&bob), handle, "user").unwrap();
    assert!(token.find(read_write_access(&bob), &label_template("his")).unwrap().is_empty());
    assert_eq!(
        read_text_attribute(&token, read_write_access(&user), handle, CKA_STRONGROOM_SHARED_WITH).unwrap(),
        "alice"
    );
    token.destroy(read_write_access(&user), handle).unwrap();
    assert!(token.find(read_write_access(&alice), &label_template("his")).unwrap().is_empty());
    assert!(token.verify(&mut |_, _| {}).unwrap().faults.is_empty());
}

#[test]
fn invalid_sharing_requests_are_rejected() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let alice = log_in_user(&token, "alice");
    let hers = insert_object(&token, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
    for nobody in ["so", "eve", "Bob", ""] {
        let shared = token.share(read_write_access(&alice), hers, &[nobody]);
        assert_eq!(shared.err(), Some(Error::ArgumentsBad), "{nobody}");
    }
    let value = Some(Error::AttributeValueInvalid);
    assert_eq!(token.modify(read_write_access(&alice), hers, shared_with_template("bob\neve")).err(), value);
    let both = [shared_with_template("bob"), label_template("new")].concat();
    let reader = Access { write: false, ..read_write_access(&alice) };
    assert_eq!(token.modify(reader, hers, both.clone()).err(), Some(Error::SessionReadOnly));
    assert_eq!(
        read_text_attribute(&token, read_write_access(&alice), hers, CKA_STRONGROOM_SHARED_WITH).unwrap(),
        ""
    );
    // Sharing with oneself changes nothing.
    token.share(read_write_access(&alice), hers, &["alice"]).unwrap();
    assert_eq!(
        read_text_attribute(&token, read_write_access(&alice), hers, CKA_STRONGROOM_SHARED_WITH).unwrap(),
        ""
    );
    token.modify(read_write_access(&alice), hers, both).unwrap();
    let bob = log_in_user(&token, "bob");
    assert_eq!(
        token.find(read_write_access(&bob), &label_template("new")).unwrap(),
        [hers],
        "both changes in one"
    );
    // A public object is visible to everyone, but only its owner can change it.
    let open = insert_object(&token, read_write_access(&alice), make_aes_key("open", false)).unwrap();
    assert_eq!(token.share(read_write_access(&alice), open, &["bob"]).err(), Some(Error::ActionProhibited));
    assert_eq!(token.destroy(read_write_access(&bob), open).err(), Some(Error::ActionProhibited));
    assert_eq!(
        token.modify(read_write_access(&bob), open, label_template("his")).err(),
        Some(Error::ActionProhibited)
    );
    assert_eq!(
        read_text_attribute(&token, read_write_access(&bob), open, CKA_STRONGROOM_OWNER).unwrap(),
        "alice"
    );
    token.transfer(read_write_access(&alice), open, "bob").unwrap();
    token.destroy(read_write_access(&bob), open).unwrap();
    // A key can also be shared at creation, through an attribute in its template.
    let mut object = make_aes_key("made shared", true);
    object.set(CKA_STRONGROOM_SHARED_WITH, Value::Bytes(b"bob".to_vec()));
    let made = insert_object(&token, read_write_access(&alice), object).unwrap();
    assert_eq!(token.find(read_write_access(&bob), &label_template("made shared")).unwrap(), [made]);
    let mut object = make_aes_key("public and shared", false);
    object.set(CKA_STRONGROOM_SHARED_WITH, Value::Bytes(b"bob".to_vec()));
    assert_eq!(
        insert_object(&token, read_write_access(&alice), object).err(),
        Some(Error::TemplateInconsistent)
    );
    let stored = token.resolve_handle(read_write_access(&alice), made).unwrap().1;
    assert!(
        rules::read(stored.object(), CKA_STRONGROOM_SHARED_WITH)
            .unwrap()
            .has_same_value(&Value::Bytes(vec![]))
    );
}

#[test]
fn sharing_and_transfers_are_audited() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let (alice, officer) =
        (log_in_user(&token, "alice"), token.log_in(Role::Officer, None, OFFICER_PIN).unwrap());
    let hers = insert_object(&token, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
    token.share(read_write_access(&alice), hers, &["bob", "user"]).unwrap();
    token.unshare(read_write_access(&alice), hers, &["user"]).unwrap();
    token
        .modify(
            read_write_access(&alice),
            hers,
            [shared_with_template(""), label_template("renamed")].concat(),
        )
        .unwrap();
    let open = insert_object(&token, read_write_access(&alice), make_aes_key("open", false)).unwrap();
    token.transfer(read_write_access(&alice), open, "user").unwrap();
    token.transfer(read_write_access(&alice), hers, "bob").unwrap();
    token.unlock_user(read_write_access(&officer), "alice").unwrap();
    let mut entries = Vec::new();
    let take = |entry, _: &[u8]| {
        entries.push(entry);
        true
    };
    token.read_audit_log(read_write_access(&officer), 1, take).unwrap();
    let events: Vec<String> = entries
        .into_iter()
        .filter(|entry: &crate::audit::AuditEntry| {
            ["share", "unshare", "transfer", "modify", "unlocked"].contains(&entry.event.as_str())
        })
        .map(|entry| {
            let user = entry.user.map_or_else(String::new, |user| user.name);
            format!("{} {} {user}", entry.actor.unwrap().name, entry.event)
        })
        .collect();
    let mut shares = events[..2].to_vec();
    shares.sort();
    assert_eq!(shares, ["alice share bob", "alice share user"]);
    let rest = [
        "alice unshare user",
        "alice modify ",
        "alice unshare bob",
        "alice transfer user",
        "alice transfer bob",
        "so unlocked alice",
    ];
    assert_eq!(events[2..], rest);
    assert!(token.verify(&mut |_, _| {}).unwrap().faults.is_empty());
}

#[test]
fn concurrently_transferred_key_is_not_destroyed() {
    let fixture = TokenFixture::new();
    let (here, there) = (fixture.open_token(), fixture.open_token());
    let (alice, again, bob) =
        (log_in_user(&here, "alice"), log_in_user(&there, "alice"), log_in_user(&there, "bob"));
    let hers = insert_object(&here, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
    let seen = here.resolve_handle(read_write_access(&alice), hers).unwrap().0.unwrap();
    let other_handle = there.find(read_write_access(&again), &label_template("hers")).unwrap()[0];
    there.transfer(read_write_access(&again), other_handle, "bob").unwrap();
    assert_eq!(here.destroy_records(read_write_access(&alice), &[seen]), Err(Error::FunctionFailed));
    assert_eq!(here.destroy(read_write_access(&alice), hers), Err(Error::ObjectHandleInvalid));
    assert_eq!(there.find(read_write_access(&bob), &label_template("hers")).unwrap().len(), 1);
}

#[test]
fn sharing_without_a_login_does_not_tell_which_users_exist() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let alice = token.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
    let key = insert_object(&token, read_write_access(&alice), make_aes_key("open", false)).unwrap();
    for name in ["bob", "nobody"] {
        assert_eq!(token.share(ANONYMOUS_ACCESS, key, &[name]), Err(Error::UserNotLoggedIn));
        let transfer = vec![(CKA_STRONGROOM_OWNER, Value::Bytes(name.as_bytes().to_vec()))];
        assert_eq!(token.modify(ANONYMOUS_ACCESS, key, transfer), Err(Error::UserNotLoggedIn));
    }
}
