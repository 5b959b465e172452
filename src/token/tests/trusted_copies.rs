//! Tests that a stored copy of a trusted key loses the trust with its original.

use super::*;

#[test]
fn a_stored_copy_loses_its_trust_with_its_original() {
    for is_private in [false, true] {
        let fixture = TokenFixture::new();
        let (token, elsewhere) = (fixture.open_token(), fixture.open_token());
        let officer = elsewhere.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
        let alice = token.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
        let (access, officer) = (read_write_access(&alice), read_write_access(&officer));
        let mut key = make_wrapping_key("w");
        key.set(CKA_PRIVATE, Value::Bool(is_private));
        let original = insert_object(&token, access, key).unwrap();
        let id = token.resolve_handle(access, original).unwrap().0.unwrap().header.id;
        let trust = |is_trusted| match elsewhere.find(officer, &label_template("w")).unwrap()[..] {
            [visible] => elsewhere.modify(officer, visible, vec![(CKA_TRUSTED, Value::Bool(is_trusted))]),
            _ => elsewhere.set_key_trust(officer, id, is_trusted),
        };
        let copy_of = |key| {
            let (copy, _) = token.copy(access, key, vec![(CKA_PRIVATE, Value::Bool(true))]).unwrap();
            insert_object(&token, access, copy).unwrap()
        };
        trust(true).unwrap();
        let copy = copy_of(original);
        let keys = [original, copy, copy_of(copy)];
        let are_trusted = || keys.map(|key| token.object(access, key).unwrap().flag(CKA_TRUSTED));
        assert_eq!(are_trusted(), [true; 3]);
        trust(false).unwrap();
        assert_eq!(are_trusted(), [false; 3]);
        trust(true).unwrap();
        assert_eq!(are_trusted(), [true; 3]);
        token.destroy(access, original).unwrap();
        assert!(token.object(access, copy).unwrap().flag(CKA_TRUSTED), "a deletion withdraws nothing");
    }
}
