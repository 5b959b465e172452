//! Tests that a session copy of a token key stays tied to that key, also when it is sealed and restored.

use super::*;
use crate::objects::sharing::write_object;
use strongroom_model::mechanism::Key;
use strongroom_model::object::attribute::CKA_STRONGROOM_SUSPENDED;
use strongroom_model::object::{AttributeType, Template};
use strongroom_store::{RecordHeader, RecordKind};

const CLIENT: &[u8] = b"a client";

fn flags(flags: &[(AttributeType, bool)]) -> Template {
    flags.iter().map(|(kind, flag)| (*kind, Value::Bool(*flag))).collect()
}

/// Returns an AES key with these attributes, every byte of whose value is `byte`.
pub(super) fn make_key(byte: u8, attributes: &[(AttributeType, bool)]) -> Object {
    let caller = strongroom_model::object::template::CallerRole::User;
    let draft =
        ObjectBuilder::new(Origin::Generated, Some(CKO_SECRET_KEY), Some(CKK_AES), flags(attributes), caller);
    draft.unwrap().complete([(CKA_VALUE, Value::Secret([byte; 32][..].into()))]).unwrap()
}

pub(super) const READABLE: &[(AttributeType, bool)] =
    &[(CKA_TOKEN, true), (CKA_SENSITIVE, false), (CKA_EXTRACTABLE, true)];

/// Stores `other` as the first version of the record that `handle` names, as replication does if another host has created
/// it under the same id.
pub(super) fn replace_by_other_key(token: &Token, owner: &Arc<Login>, handle: Handle, mut other: Object) {
    let header = token.resolve_handle(read_write_access(owner), handle).unwrap().0.unwrap().header;
    other.set_unique_id(header.id.0);
    let store = token.store().unwrap();
    store.write(|change| change.remove(RecordKind::Object, header.id)).unwrap();
    store
        .write(|change| write_object(change, owner, RecordHeader { version: 1, ..header }, &other, &[]))
        .unwrap();
    token.refresh_cache(&store).unwrap();
}

struct CopiedKey {
    token: Token,
    alice: Arc<Login>,
    original: Handle,
    copy: Handle,
    _fixture: TokenFixture,
}

impl CopiedKey {
    fn new(key: Object, changes: &[(AttributeType, bool)]) -> CopiedKey {
        let fixture = TokenFixture::new();
        let token = fixture.open_token();
        let alice = token.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
        let access = read_write_access(&alice);
        let original = insert_object(&token, access, key).unwrap();
        let (copy, _) =
            token.copy(access, original, flags(&[&[(CKA_TOKEN, false)], changes].concat())).unwrap();
        let copy = insert_object(&token, access, copy).unwrap();
        CopiedKey { token, alice, original, copy, _fixture: fixture }
    }

    fn access(&self) -> Access<'_> {
        read_write_access(&self.alice)
    }

    fn change_original(&self, changes: &[(AttributeType, bool)]) {
        self.token.modify(self.access(), self.original, flags(changes)).unwrap();
    }

    fn seal(&self, handle: Handle) -> Vec<u8> {
        self.token.seal_object(self.access(), CLIENT, handle).unwrap().unwrap().bytes
    }

    fn restore(&self, handle: Handle, sealed: &[u8]) -> Result<()> {
        self.token.restore_object(self.access(), CLIENT, handle, sealed)
    }

    fn use_key(&self, handle: Handle) -> Result<()> {
        self.token.key(self.access(), handle).map(drop)
    }

    fn read_value(&self) -> Result<Vec<u8>> {
        let value = self.token.attributes(self.access(), self.copy, &[CKA_VALUE])?.remove(0)?;
        Ok(value.to_c().to_vec())
    }

    fn is_found_by_value(&self, byte: u8) -> bool {
        let found = self.token.find(self.access(), &vec![(CKA_VALUE, Value::Bytes(vec![byte; 32]))]);
        found.unwrap().contains(&self.copy)
    }
}

#[test]
fn copy_gets_nothing_from_another_key_under_the_id_of_its_original() {
    let copied = CopiedKey::new(make_key(1, READABLE), &[]);
    let sealed = copied.seal(copied.copy);
    assert_eq!((copied.read_value(), copied.is_found_by_value(1)), (Ok(vec![1; 32]), true));
    replace_by_other_key(&copied.token, &copied.alice, copied.original, make_key(2, &[(CKA_TOKEN, true)]));
    assert_eq!(copied.use_key(copied.original), Ok(()));
    assert_eq!(copied.use_key(copied.copy), Err(Error::KeyHandleInvalid));
    assert_eq!(copied.restore(copied.copy, &sealed), Err(Error::ObjectHandleInvalid));
    assert_eq!(copied.read_value(), Err(Error::AttributeSensitive));
    assert!(!copied.is_found_by_value(1) && !copied.is_found_by_value(2));
    assert_eq!(copied.token.destroy(copied.access(), copied.copy), Ok(()));
}

#[test]
fn restored_copy_has_the_present_restrictions_of_its_original() {
    let copied = CopiedKey::new(make_key(1, READABLE), &[]);
    let sealed = copied.seal(copied.copy);
    copied.change_original(&[(CKA_SENSITIVE, true), (CKA_SIGN, false), (CKA_STRONGROOM_SUSPENDED, true)]);
    assert_eq!(copied.restore(copied.copy, &sealed), Ok(()));
    assert_eq!(copied.read_value(), Err(Error::AttributeSensitive));
    assert_eq!(copied.use_key(copied.copy), Err(Error::KeyFunctionNotPermitted));
    copied.change_original(&[(CKA_STRONGROOM_SUSPENDED, false)]);
    let key = copied.token.key(copied.access(), copied.copy).unwrap();
    assert!(key.has_usage(CKA_ENCRYPT) && !key.has_usage(CKA_SIGN));
}

#[test]
fn object_restored_over_a_copy_gets_nothing_from_its_original() {
    let copied = CopiedKey::new(make_key(1, &[(CKA_TOKEN, true)]), &[]);
    let (token, access) = (&copied.token, copied.access());
    let mut readable = make_key(2, &[(CKA_SENSITIVE, false), (CKA_EXTRACTABLE, true)]);
    readable.set_unique_id([2; 16]);
    let sealed_copy = copied.seal(copied.copy);
    token.index.write().replace_session_object(copied.copy, Arc::new(Key::new(readable)));
    let sealed_readable = copied.seal(copied.copy);
    for sealed in [sealed_copy, sealed_readable] {
        copied.restore(copied.copy, &sealed).unwrap();
    }
    token.modify(access, copied.copy, label_template("sealed again")).unwrap();
    copied.restore(copied.copy, &copied.seal(copied.copy)).unwrap();
    assert_eq!(copied.read_value(), Ok(vec![2; 32]));
}

#[test]
fn changed_copies_and_copies_of_copies_end_with_the_original() {
    let copied = CopiedKey::new(make_key(1, READABLE), &[]);
    let (token, access) = (&copied.token, copied.access());
    token.modify(access, copied.copy, label_template("changed")).unwrap();
    let second =
        insert_object(token, access, token.copy(access, copied.copy, Vec::new()).unwrap().0).unwrap();
    let (stored, _) = token.copy(access, second, flags(&[(CKA_TOKEN, true)])).unwrap();
    let (stored, sealed) = (insert_object(token, access, stored).unwrap(), copied.seal(second));
    token.destroy(access, copied.original).unwrap();
    assert_eq!(
        [copied.copy, second].map(|copy| copied.use_key(copy)),
        [const { Err(Error::KeyHandleInvalid) }; 2]
    );
    assert_eq!(token.copy(access, second, Vec::new()).err(), Some(Error::ObjectHandleInvalid));
    assert_eq!(copied.restore(second, &sealed), Err(Error::ObjectHandleInvalid));
    let value = token.attributes(access, stored, &[CKA_VALUE]).unwrap().remove(0).unwrap();
    assert_eq!(value.bytes(), Some(&[1; 32][..]), "a token object is an independent key");
}

#[test]
fn former_owner_can_only_use_a_copy() {
    let copied = CopiedKey::new(make_key(1, &[READABLE, &[(CKA_DECRYPT, false)]].concat()), &[]);
    let (token, access) = (&copied.token, copied.access());
    let bob = token.log_in(Role::User, Some("bob"), b"pw-bob").unwrap();
    token.transfer(access, copied.original, "bob").unwrap();
    assert_eq!(copied.use_key(copied.copy), Err(Error::KeyHandleInvalid));
    token.share(read_write_access(&bob), copied.original, &["alice"]).unwrap();
    token.modify(access, copied.copy, flags(&[(CKA_DECRYPT, true)])).unwrap();
    let key = token.key(access, copied.copy).unwrap();
    assert_eq!([CKA_ENCRYPT, CKA_DECRYPT, CKA_EXTRACTABLE].map(|kind| key.flag(kind)), [true, false, false]);
    assert_eq!(copied.read_value(), Err(Error::AttributeSensitive));
    let stored = token.copy(access, copied.copy, flags(&[(CKA_TOKEN, true)]));
    assert_eq!(stored.err(), Some(Error::ActionProhibited));
}

#[test]
fn copy_is_not_left_to_wrap_what_its_original_decrypts() {
    let usages = [(CKA_TOKEN, true), (CKA_WRAP, true), (CKA_ENCRYPT, true), (CKA_DECRYPT, true)];
    let copied = CopiedKey::new(make_key(1, &usages), &[(CKA_DECRYPT, false)]);
    assert_eq!(copied.use_key(copied.copy), Ok(()));
    copied.change_original(&[(CKA_ENCRYPT, false)]);
    assert_eq!(copied.use_key(copied.copy), Err(Error::KeyHandleInvalid));
}

#[test]
fn sealed_copy_is_not_accepted_as_an_ordinary_object() {
    let copied = CopiedKey::new(make_key(1, READABLE), &[]);
    let mut sealed = copied.seal(copied.copy);
    for kind in (0..=u8::MAX).filter(|kind| *kind != 3) {
        sealed[0] = kind;
        assert_eq!(copied.restore(copied.copy, &sealed), Err(Error::ObjectHandleInvalid), "{kind}");
    }
    sealed[0] = 3;
    assert_eq!(copied.restore(copied.copy, &sealed), Ok(()));
}

#[test]
fn copy_from_before_a_rotation_does_not_revive_the_retired_version() {
    let copied = CopiedKey::new(make_aes_key("k", true), &[]);
    let (token, access) = (&copied.token, copied.access());
    let copy_to_encrypt =
        || token.copy(access, copied.copy, flags(&[(CKA_TOKEN, true), (CKA_ENCRYPT, true)]));
    assert_eq!(copy_to_encrypt().err(), None);
    token.rotate(access, copied.original).unwrap();
    assert_eq!(copy_to_encrypt().err(), Some(Error::AttributeReadOnly));
}

#[test]
fn copy_of_a_private_key_gains_no_usage_that_escapes_its_conditions() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let alice = token.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
    let access = read_write_access(&alice);
    let (_, private) = super::rotation::generate_key_pair(&token, &alice, "pair");
    token.modify(access, private, flags(&[(CKA_UNWRAP, false), (CKA_DECAPSULATE, false)])).unwrap();
    let imposed = Value::Template(flags(&[(CKA_SENSITIVE, true)]));
    for (kind, condition) in [
        (CKA_DERIVE_TEMPLATE, imposed.clone()),
        (CKA_DECAPSULATE_TEMPLATE, imposed),
        (CKA_ALWAYS_AUTHENTICATE, Value::Bool(true)),
    ] {
        let (mut restricted, _) = token.copy(access, private, Vec::new()).unwrap();
        restricted.set(kind, condition);
        let restricted = insert_object(&token, access, restricted).unwrap();
        for usage in [CKA_UNWRAP, CKA_DECAPSULATE] {
            let refusal = |key| token.copy(access, key, flags(&[(CKA_TOKEN, false), (usage, true)])).err();
            assert_eq!(refusal(private), None);
            assert_eq!(refusal(restricted), Some(Error::AttributeReadOnly), "{kind:#x}, {usage:#x}");
        }
    }
}
