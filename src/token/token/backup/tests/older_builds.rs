//! Compatibility tests with older builds, which have no restrictions records and read and write only a key's
//! attributes.

use super::*;
use crate::store::{BodyKey, ReadRecords, RecordHeader, RecordKind};
use crate::token::records::login::open_data_key;
use cryptoki_sys::{CKA_END_DATE, CKA_LABEL, CKA_START_DATE};
use strongroom_model::object::attribute::{CKA_STRONGROOM_AUDIT_USE, CKA_STRONGROOM_SUSPENDED};
use strongroom_model::object::{AttributeType, Object, Value, search};
use strongroom_model::token::Handle;

/// Returns each restriction attribute, with a strict value and a permissive value for it.
fn restrictions() -> [(AttributeType, Value, Value); 4] {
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

    fn create(&self, label: &str) -> Handle {
        insert(&self.token, access(&self.login), key(label, true)).unwrap()
    }

    fn set(&self, key: Handle, kind: AttributeType, value: &Value) {
        self.token.modify(access(&self.login), key, vec![(kind, value.clone())]).unwrap();
    }

    fn get(&self, key: Handle, kind: AttributeType) -> Value {
        self.token.attributes(access(&self.login), key, &[kind]).unwrap().remove(0).unwrap()
    }

    /// Returns the key's header, data key and attributes as stored in its record.
    fn stored(&self, key: Handle) -> (RecordHeader, Secret, Object) {
        let id = self.token.resolve(access(&self.login), key).unwrap().0.unwrap().header.id;
        let store = self.token.store().unwrap();
        let record = store.load(RecordKind::Object, id).unwrap().unwrap();
        let wrapped = store.load_key(id, self.login.user).unwrap().unwrap();
        let data_key = open_data_key(&self.login, id, &wrapped).unwrap();
        let object = Object::decode(&store.decrypt_body(&record, BodyKey::Data(&data_key)).unwrap()).unwrap();
        (record.header, data_key, object)
    }

    fn set_as_older_build(&self, key: Handle, kind: AttributeType, value: &Value) {
        let (header, data_key, mut object) = self.stored(key);
        object.set(kind, value.clone());
        let (header, terms) =
            (RecordHeader { version: header.version + 1, ..header }, search::terms(&object));
        let store = self.token.store().unwrap();
        store.write(|change| change.put(header, BodyKey::Data(&data_key), &object.encode(), &terms)).unwrap();
    }
}

#[test]
fn stricter_attribute_from_older_build_applies_until_lifted() {
    let fixture = BackupFixture::new();
    let owner = KeyOwner::of(&fixture);
    for (kind, strict, lax) in restrictions() {
        let retired = owner.create("k");
        let active = owner.token.rotate(access(&owner.login), retired).unwrap().key;
        owner.set(active, kind, &strict);
        owner.set_as_older_build(active, kind, &lax);
        assert_eq!(owner.get(active, kind), strict, "an older build lifts nothing");
        owner.set(active, kind, &lax);
        for key in [active, retired] {
            assert_eq!(owner.get(key, kind), lax);
            owner.set_as_older_build(key, kind, &strict);
            assert_eq!(owner.get(key, kind), strict);
            owner.set(key, CKA_LABEL, &Value::Bytes(b"renamed".to_vec()));
            assert_eq!(owner.get(key, kind), strict, "an unrelated change lifts nothing");
        }
        owner.set(active, kind, &lax);
        assert_eq!(owner.get(active, kind), lax);
        assert_eq!(owner.get(retired, kind), if kind == CKA_END_DATE { strict } else { lax });
    }
}

#[test]
fn restrictions_are_written_to_the_attributes_of_all_versions() {
    let fixture = BackupFixture::new();
    let owner = KeyOwner::of(&fixture);
    for (kind, strict, lax) in restrictions() {
        let retired = owner.create("k");
        let active = owner.token.rotate(access(&owner.login), retired).unwrap().key;
        let pending = owner.token.prepare_rotation(access(&owner.login), active).unwrap().key;
        for value in [&strict, &lax] {
            owner.set(active, kind, value);
            for key in [retired, active, pending] {
                assert_eq!(&owner.get(key, kind), value);
                let is_written = key != retired || kind != CKA_END_DATE;
                assert_eq!(owner.stored(key).2.get(kind) == Some(value), is_written);
            }
        }
    }
}

#[test]
fn a_restored_attribute_does_not_override_a_later_change() {
    let fixture = BackupFixture::new();
    let owner = KeyOwner::of(&fixture);
    let key = owner.create("k");
    owner.set_as_older_build(key, CKA_STRONGROOM_SUSPENDED, &Value::Bool(true));
    let (id, file) = (owner.stored(key).0.id, fixture.back_up(&owner.token));
    owner.set(key, CKA_STRONGROOM_SUSPENDED, &Value::Bool(false));
    for what in [RestoreScope::Key(id), RestoreScope::User("alice"), RestoreScope::Whole] {
        fixture.restore_with_details(&owner.token, &file, what, true).unwrap();
        let owner = KeyOwner::of(&fixture);
        let key = owner.token.find(access(&owner.login), &label_template("k")).unwrap()[0];
        assert_eq!(owner.get(key, CKA_STRONGROOM_SUSPENDED), Value::Bool(false), "{what:?}");
    }
}
