//! Compatibility tests with older builds. Those builds store a key's restrictions, such as suspension and validity
//! dates, only in its attributes, and ignore the separate restriction records.

use super::*;
use crate::objects::restrictions;
use crate::records::login::open_data_key;
use crate::records::marks::Mark;
use crate::records::user::ReadUsers;
use cryptoki_sys::{CKA_END_DATE, CKA_LABEL, CKA_START_DATE};
use strongroom_model::object::attribute::{CKA_STRONGROOM_AUDIT_USE, CKA_STRONGROOM_SUSPENDED};
use strongroom_model::object::{AttributeType, Object, Value, search};
use strongroom_model::token::Handle;
use strongroom_store::{BodyKey, ReadRecords, RecordHeader, RecordKind};

/// Returns each attribute that can restrict a key's use, as (attribute type, restrictive value, permissive value).
fn restriction_test_values() -> [(AttributeType, Value, Value); 4] {
    [
        (CKA_STRONGROOM_SUSPENDED, Value::Bool(true), Value::Bool(false)),
        (CKA_STRONGROOM_AUDIT_USE, Value::Bool(true), Value::Bool(false)),
        (CKA_START_DATE, Value::Date(Some(*b"29990101")), Value::Date(Some(*b"20010101"))),
        (CKA_END_DATE, Value::Date(Some(*b"20020101")), Value::Date(Some(*b"29991231"))),
    ]
}

struct KeyOwner {
    token: Token,
    login: Arc<Login>,
}

impl KeyOwner {
    fn of(fixture: &BackupFixture) -> KeyOwner {
        let token = fixture.token_fixture.open_token();
        KeyOwner { login: log_in_user(&token, "alice"), token }
    }

    fn create_key(&self, label: &str) -> Handle {
        insert_object(&self.token, read_write_access(&self.login), make_aes_key(label, true)).unwrap()
    }

    fn set_attribute(&self, key: Handle, kind: AttributeType, value: &Value) {
        self.token.modify(read_write_access(&self.login), key, vec![(kind, value.clone())]).unwrap();
    }

    fn get_attribute(&self, key: Handle, kind: AttributeType) -> Value {
        self.token.attributes(read_write_access(&self.login), key, &[kind]).unwrap().remove(0).unwrap()
    }

    /// Returns the key's header, data key and attributes as stored in its record.
    fn load_stored_key(&self, key: Handle) -> (RecordHeader, Secret, Object) {
        let id = self.token.resolve_handle(read_write_access(&self.login), key).unwrap().0.unwrap().header.id;
        let store = self.token.store().unwrap();
        let record = store.load(RecordKind::Object, id).unwrap().unwrap();
        let wrapped = store.load_key(id, self.login.user).unwrap().unwrap();
        let data_key = open_data_key(&self.login, id, &wrapped).unwrap();
        let object = Object::decode(&store.decrypt_body(&record, BodyKey::Data(&data_key)).unwrap()).unwrap();
        (record.header, data_key, object)
    }

    fn set_attribute_like_older_build(&self, key: Handle, kind: AttributeType, value: &Value) {
        let (header, data_key, mut object) = self.load_stored_key(key);
        object.set(kind, value.clone());
        let (header, terms) =
            (RecordHeader { version: header.version + 1, ..header }, search::index_terms_for_object(&object));
        let store = self.token.store().unwrap();
        store
            .write(|change| {
                change.put(header, BodyKey::Data(&data_key), &object.encode_with_material(), &terms)
            })
            .unwrap();
    }
}

#[test]
fn key_restriction_set_by_older_build_applies_until_removed() {
    let fixture = BackupFixture::new();
    let owner = KeyOwner::of(&fixture);
    for (kind, strict, lax) in restriction_test_values() {
        let retired = owner.create_key("k");
        let active = owner.token.rotate(read_write_access(&owner.login), retired).unwrap().key;
        owner.set_attribute(active, kind, &strict);
        owner.set_attribute_like_older_build(active, kind, &lax);
        assert_eq!(owner.get_attribute(active, kind), strict, "an older build lifts nothing");
        owner.set_attribute(active, kind, &lax);
        for key in [active, retired] {
            assert_eq!(owner.get_attribute(key, kind), lax);
            owner.set_attribute_like_older_build(key, kind, &strict);
            assert_eq!(owner.get_attribute(key, kind), strict);
            owner.set_attribute(key, CKA_LABEL, &Value::Bytes(b"renamed".to_vec()));
            assert_eq!(owner.get_attribute(key, kind), strict, "an unrelated change lifts nothing");
        }
        owner.set_attribute(active, kind, &lax);
        assert_eq!(owner.get_attribute(active, kind), lax);
        assert_eq!(owner.get_attribute(retired, kind), if kind == CKA_END_DATE { strict } else { lax });
    }
}

#[test]
fn restrictions_are_written_to_the_attributes_of_all_versions() {
    let fixture = BackupFixture::new();
    let owner = KeyOwner::of(&fixture);
    for (kind, strict, lax) in restriction_test_values() {
        let retired = owner.create_key("k");
        let active = owner.token.rotate(read_write_access(&owner.login), retired).unwrap().key;
        let pending = owner.token.prepare_rotation(read_write_access(&owner.login), active).unwrap().key;
        for value in [&strict, &lax] {
            owner.set_attribute(active, kind, value);
            for key in [retired, active, pending] {
                assert_eq!(&owner.get_attribute(key, kind), value);
                let is_written = key != retired || kind != CKA_END_DATE;
                assert_eq!(owner.load_stored_key(key).2.get(kind) == Some(value), is_written);
            }
        }
    }
}

#[test]
fn a_restored_attribute_does_not_override_a_later_change() {
    let fixture = BackupFixture::new();
    let owner = KeyOwner::of(&fixture);
    let key = owner.create_key("k");
    owner.set_attribute_like_older_build(key, CKA_STRONGROOM_SUSPENDED, &Value::Bool(true));
    let (id, file) = (owner.load_stored_key(key).0.id, fixture.back_up(&owner.token));
    owner.set_attribute(key, CKA_STRONGROOM_SUSPENDED, &Value::Bool(false));
    for what in [RestoreScope::Key(id), RestoreScope::User("alice"), RestoreScope::Whole] {
        fixture.restore_with_details(&owner.token, &file, what, true).unwrap();
        let owner = KeyOwner::of(&fixture);
        let key = owner.token.find(read_write_access(&owner.login), &label_template("k")).unwrap()[0];
        assert_eq!(owner.get_attribute(key, CKA_STRONGROOM_SUSPENDED), Value::Bool(false), "{what:?}");
    }
}

/// Writes what release 0.4.0 leaves of a lock that a new password has ended.
fn lock_like_older_build(token: &Token, name: &str) -> Mark<'static> {
    let user = token.store().unwrap().user_named(name).unwrap().unwrap();
    let entry = PendingAuditEntry::of(Event::Locked).user(user.audit_principal());
    token.record_audit_event(read_write_access(&log_in_officer(token)), entry).unwrap();
    Mark::Lock(user.header.id)
}

#[test]
fn each_lock_by_an_older_build_is_migrated_once() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let (store, mark) = (token.store().unwrap(), lock_like_older_build(&token, "alice"));
    let migrated = || token.migrate_audit_log().and_then(|()| mark.read(&*store)).unwrap();
    let unlock_at_other_host = || store.write(|change| mark.switch(change, false)).unwrap();
    assert_eq!([migrated(), migrated()], [1, 1]);
    unlock_at_other_host();
    assert_eq!(migrated(), 2);
    lock_like_older_build(&token, "alice");
    assert_eq!(migrated(), 3);
    token.lock_user(read_write_access(&log_in_officer(&token)), "alice").unwrap();
    unlock_at_other_host();
    assert_eq!(migrated(), 6, "this build's own entries need no migration");
}

#[test]
fn versions_that_an_older_build_made_are_listed() {
    let fixture = BackupFixture::new();
    let owner = KeyOwner::of(&fixture);
    let (token, first) = (&owner.token, owner.create_key("k"));
    let second = token.rotate(read_write_access(&owner.login), first).unwrap().key;
    token.prepare_rotation(read_write_access(&owner.login), second).unwrap();
    let (store, series) = (token.store().unwrap(), owner.load_stored_key(first).0.id);
    let listed = || restrictions::load_all(&*store).unwrap()[&series].listed_versions().collect::<Vec<_>>();
    let (before, record) =
        (listed(), restrictions::load_restrictions_rows(&*store).unwrap().remove(0).record);
    store.write(|change| change.remove(RecordKind::Object, record.header.id)).unwrap();
    token.migrate_audit_log().unwrap();
    assert_eq!((before.len(), listed()), (2, before));
}

#[test]
fn lock_outlives_restores_at_a_host_whose_marks_differ_from_the_backups() {
    for is_locked_at_first_host in [true, false] {
        let fixture = BackupFixture::new();
        let ((_directory, config), first) = (create_empty_host(), fixture.token_fixture.open_token());
        let lock =
            |token: &Token| token.lock_user(read_write_access(&log_in_officer(token)), "alice").unwrap();
        // As a new password does, this ends the lock but leaves its mark.
        let end_lock = |token: &Token| {
            let mut alice = token.store().unwrap().user_named("alice").unwrap().unwrap();
            alice.unlock();
            token.store().unwrap().write(|change| alice.save(change)).unwrap();
        };
        let early = fixture.back_up(&first);
        lock(&first);
        match is_locked_at_first_host {
            true => end_lock(&first),
            false => first.unlock_user(read_write_access(&log_in_officer(&first)), "alice").unwrap(),
        }
        let (late, other) = (fixture.back_up(&first), Token::new(config));
        let locked_by = |file| {
            fixture.restore_with_details(&other, file, RestoreScope::Whole, true).unwrap().notices.locked
        };
        assert!(locked_by(&early).is_empty() && locked_by(&late).is_empty());
        if !is_locked_at_first_host {
            lock(&other);
            end_lock(&other);
        }
        assert_eq!(locked_by(if is_locked_at_first_host { &early } else { &late }), ["alice"]);
    }
}

#[test]
fn migration_before_a_pruning_fails_on_a_damaged_record() {
    let (fixture, id) = BackupFixture::with_isolated_record(|fixture| {
        let owner = KeyOwner::of(fixture);
        owner.token.rotate(read_write_access(&owner.login), owner.create_key("k")).unwrap();
        let store = owner.token.store().unwrap();
        restrictions::load_restrictions_rows(&*store).unwrap().remove(0).record.header.id
    });
    let file = rusqlite::Connection::open(&fixture.token_fixture.config.path).unwrap();
    assert_eq!(file.execute("UPDATE records SET body = zeroblob(64) WHERE id = ?", [id.0]), Ok(1));
    let token = fixture.token_fixture.open_token();
    assert_eq!(token.migrate_audit_log(), Ok(()));
    let (officer, tip) = (log_in_officer(&token), crate::audit::AuditTip { sequence: 1, hash: [0; 32] });
    let pruned = token.remove_exported_entries(
        read_write_access(&officer),
        &token.store().unwrap(),
        crate::pruning::PruneReason::Older(""),
        tip,
        tip,
    );
    assert_eq!(pruned, Err(Error::DeviceError));
}
