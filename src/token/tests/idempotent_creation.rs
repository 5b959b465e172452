//! Tests that an idempotency key never leads to the restrictions record of another key.

use super::*;
use crate::objects::idempotency::{finalize_record_ids, with_idempotency_key};
use crate::transaction::WriteDurability;
use strongroom_model::object::attribute::CKA_STRONGROOM_SUSPENDED;
use strongroom_protocol::native::Request;

fn as_same_request<T>(run: impl FnOnce() -> T) -> T {
    let request = Request {
        name: "C_GenerateKey",
        words: Vec::new().into(),
        memory: Vec::new().into(),
        idempotency_key: Some([7; 16]),
        was_sent_elsewhere: false,
        wants_trailer: false,
        prefetch: None,
    };
    with_idempotency_key(&request, run).0
}

#[test]
fn request_that_is_repeated_after_a_destruction_creates_a_key() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let alice = token.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
    let access = read_write_access(&alice);
    let create = || as_same_request(|| insert_object(&token, access, make_aes_key("key", true))).unwrap();
    let first = create();
    token.modify(access, first, vec![(CKA_STRONGROOM_SUSPENDED, Value::Bool(true))]).unwrap();
    assert_eq!(create(), first);
    token.destroy(access, first).unwrap();
    assert!(!token.object(access, create()).unwrap().flag(CKA_STRONGROOM_SUSPENDED));
}

#[test]
fn id_that_would_share_a_restrictions_record_is_refused() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let alice = token.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
    let officer = token.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    let access = read_write_access(&alice);
    let key = insert_object(&token, access, make_aes_key("key", true)).unwrap();
    let id = token.resolve_handle(access, key).unwrap().0.unwrap().header.id;
    // Only a member of a cluster takes a derived id as it is.
    token.create_cluster(read_write_access(&officer), "one").unwrap();
    for (differing_byte, expected) in [(11, Ok(())), (12, Err(Error::FunctionFailed))] {
        let mut similar = id;
        similar.0[differing_byte] ^= 1;
        let result = token.write(&token.store().unwrap(), WriteDurability::OnDisk, |change| {
            as_same_request(|| finalize_record_ids(change, &mut [(similar, make_aes_key("new", true), ())]))
        });
        assert_eq!(result, expected);
    }
}
