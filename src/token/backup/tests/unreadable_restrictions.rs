//! Tests of the restrictions record that an ill-typed value has corrupted in 0.5.0.

use super::*;
use crate::objects::restrictions::load_restrictions_rows;
use cryptoki_sys::CKA_EXTRACTABLE;
use strongroom_model::object::Value;
use strongroom_model::object::attribute::{CKA_STRONGROOM_AUDIT_USE, CKA_STRONGROOM_SUSPENDED};
use strongroom_store::{BodyKey, ReadRecords, RecordHeader};

/// Appends to the token's only restrictions record what a truncated length has left behind.
fn corrupt_restrictions(token: &Token) {
    let corrupt = |change: &mut strongroom_store::WriteTransaction<'_>| {
        let (record, key) =
            (load_restrictions_rows(change)?.remove(0).record, change.derived_secret(b"restrictions"));
        let body = [&change.decrypt_body(&record, BodyKey::Data(&key))?[..], &[b'9'; 256]].concat();
        change.put(
            RecordHeader { version: record.header.version + 1, ..record.header },
            BodyKey::Data(&key),
            &body,
            &[],
        )
    };
    token.store().unwrap().write(corrupt).unwrap();
}

#[test]
fn an_ill_typed_value_is_refused() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let alice = log_in_user(&token, "alice");
    let key = insert_object(&token, read_write_access(&alice), make_aes_key("k", true)).unwrap();
    let change = vec![(CKA_STRONGROOM_AUDIT_USE, Value::Bytes(vec![b'9'; 300]))];
    assert_eq!(token.modify(read_write_access(&alice), key, change), Err(Error::AttributeValueInvalid));
}

#[test]
fn an_affected_backup_restores_with_its_key_under_the_strictest_restrictions() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let alice = log_in_user(&token, "alice");
    let mut object = make_aes_key("k", true);
    object.set(CKA_EXTRACTABLE, Value::Bool(true));
    let key = insert_object(&token, read_write_access(&alice), object).unwrap();
    let id = token.object(read_write_access(&alice), key).unwrap().id().into_owned();
    token.share(read_write_access(&alice), key, &["bob"]).unwrap();
    token
        .modify(read_write_access(&alice), key, vec![(CKA_STRONGROOM_AUDIT_USE, Value::Bool(true))])
        .unwrap();
    let sound = fixture.back_up(&token);
    corrupt_restrictions(&token);
    let affected = fixture.back_up(&token);
    let verified = token.verify_backup(&affected, &fixture.secrets, &mut ignore_progress()).unwrap();
    assert_eq!(verified.contents.unreadable, [Id::parse(id.as_bytes()).unwrap()]);

    let directory = tempfile::tempdir().unwrap();
    let empty = Token::new(SlotConfig::for_test(directory.path()));
    for (token, file) in [(&empty, &affected), (&token, &sound)] {
        let restored = fixture.restore(token, file, RestoreScope::Whole, true).unwrap();
        assert_eq!(restored.notices.unreadable, [id.as_str()]);
        let faults = token.verify(&mut ignore_progress()).unwrap().faults;
        assert!(matches!(&faults[..], [fault] if fault.contains(&id)), "{faults:?}");
        let (alice, bob) = (log_in_user(token, "alice"), log_in_user(token, "bob"));
        let access = read_write_access(&alice);
        let key = token.find(access, &label_template("k")).unwrap()[0];
        let state = || {
            let object = token.object(access, key).unwrap();
            (object.is_suspended(), object.flag(CKA_EXTRACTABLE), count_by_label(token, &bob, "k"))
        };
        assert_eq!(state(), (true, false, 0));
        token.modify(access, key, vec![(CKA_STRONGROOM_SUSPENDED, Value::Bool(false))]).unwrap();
        assert_eq!(state(), (false, true, 1));
        assert_eq!(token.verify(&mut ignore_progress()).unwrap().faults, Vec::<String>::new());
    }
    let again = fixture.restore(&token, &affected, RestoreScope::Whole, true).unwrap();
    assert!(again.notices.unreadable.is_empty(), "the owner has decided");
}
