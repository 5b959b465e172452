//! Tests that an owner's changes to a key, such as sharing or suspension, apply to all of its current and future
//! versions.

use super::*;
use strongroom_model::key_change::KeyChange;
use strongroom_model::object::Template;
use strongroom_model::object::attribute::*;

fn log_in_user(token: &Token, name: &str) -> Arc<Login> {
    token.log_in(Role::User, Some(name), format!("pw-{name}").as_bytes()).unwrap()
}

fn single_attribute_template(kind: u64, value: Value) -> Template {
    vec![(kind, value)]
}

fn suspension_template(value: bool) -> Template {
    single_attribute_template(CKA_STRONGROOM_SUSPENDED, Value::Bool(value))
}

/// A test fixture with one key that alice owns and has rotated twice. `versions` holds the three versions, oldest
/// first.
struct VersionedKey {
    token: Token,
    alice: Arc<Login>,
    bob: Arc<Login>,
    versions: Vec<Handle>,
    _fixture: TokenFixture,
}

impl VersionedKey {
    fn new() -> VersionedKey {
        let fixture = TokenFixture::new();
        let token = fixture.open_token();
        let (alice, bob) = (log_in_user(&token, "alice"), log_in_user(&token, "bob"));
        let first = insert_object(&token, read_write_access(&alice), make_aes_key("k", true)).unwrap();
        let second = token.rotate(read_write_access(&alice), first).unwrap().key;
        let third = token.rotate(read_write_access(&alice), second).unwrap().key;
        VersionedKey { token, alice, bob, versions: vec![first, second, third], _fixture: fixture }
    }

    fn active_version(&self) -> Handle {
        self.versions[2]
    }

    /// Returns the positions in `versions` of the key versions that this login can use.
    fn versions_usable_by(&self, login: &Arc<Login>) -> Vec<usize> {
        let uses = |at: &usize| self.token.key(read_write_access(login), self.versions[*at]).is_ok();
        (0..self.versions.len()).filter(uses).collect()
    }

    /// Returns an `Access` for a session of alice in which a change affects only one key version.
    fn single_version_access(&self) -> Access<'_> {
        self.token.limit_changes_to_one_version(2);
        Access { session: 2, ..read_write_access(&self.alice) }
    }
}

#[test]
fn share_and_unshare_apply_to_all_versions() {
    let family = VersionedKey::new();
    let (token, alice, bob) = (&family.token, read_write_access(&family.alice), &family.bob);
    token.share(alice, family.active_version(), &["bob"]).unwrap();
    assert_eq!(family.versions_usable_by(bob), [0, 1, 2]);
    token.unshare(alice, family.versions[1], &["bob"]).unwrap();
    assert_eq!(family.versions_usable_by(bob), [0, 2], "another version is meant alone");
    token.unshare(alice, family.active_version(), &["bob"]).unwrap();
    assert!(family.versions_usable_by(bob).is_empty());
    token.share(family.single_version_access(), family.active_version(), &["bob"]).unwrap();
    assert_eq!(family.versions_usable_by(bob), [2]);
    token.share(alice, family.active_version(), &["bob"]).unwrap();
    assert_eq!(family.versions_usable_by(bob), [0, 1, 2]);
    assert!(token.verify(&mut |_, _| {}).unwrap().faults.is_empty());
}

#[test]
fn suspension_survives_rotation() {
    let mut family = VersionedKey::new();
    family
        .token
        .modify(read_write_access(&family.alice), family.active_version(), suspension_template(true))
        .unwrap();
    assert!(family.versions_usable_by(&family.alice).is_empty());
    let next = family.token.rotate(read_write_access(&family.alice), family.active_version()).unwrap();
    family.versions.push(next.key);
    assert!(family.versions_usable_by(&family.alice).is_empty(), "a timer that rotates keys resumes none");
    let (token, alice) = (&family.token, read_write_access(&family.alice));
    token.modify(alice, family.versions[0], suspension_template(false)).unwrap();
    assert_eq!(family.versions_usable_by(&family.alice), [0]);
    token.modify(alice, next.key, suspension_template(false)).unwrap();
    assert_eq!(family.versions_usable_by(&family.alice), [0, 1, 2, 3]);
}

#[test]
fn new_version_inherits_only_a_future_end_date() {
    let family = VersionedKey::new();
    let (token, alice) = (&family.token, read_write_access(&family.alice));
    let end = |handle| token.attributes(alice, handle, &[CKA_END_DATE]).unwrap().remove(0).unwrap();
    let day = |text: &[u8; 8]| Value::Date(Some(*text));
    token
        .modify(alice, family.active_version(), single_attribute_template(CKA_END_DATE, day(b"29990101")))
        .unwrap();
    let next = token.rotate(alice, family.active_version()).unwrap().key;
    assert_eq!(end(next), day(b"29990101"), "a day to come is that of the next version, too");
    token.modify(alice, next, single_attribute_template(CKA_END_DATE, day(b"20000101"))).unwrap();
    let last = token.rotate(alice, next).unwrap().key;
    assert_eq!((end(last), end(next)), (Value::Date(None), day(b"20000101")));
    let later = token.modify(alice, next, single_attribute_template(CKA_END_DATE, day(b"29990101")));
    assert_eq!(later, Err(Error::AttributeReadOnly), "a replaced version gets no time back");
}

#[test]
fn transfer_moves_all_versions() {
    let family = VersionedKey::new();
    let (token, alice) = (&family.token, read_write_access(&family.alice));
    token.transfer(alice, family.active_version(), "bob").unwrap();
    assert!(family.versions_usable_by(&family.alice).is_empty());
    assert_eq!(family.versions_usable_by(&family.bob), [0, 1, 2]);
    let versions =
        token.key_version_handles(read_write_access(&family.bob), family.active_version()).unwrap();
    assert_eq!(versions, family.versions);
}

#[test]
fn session_copy_follows_the_state_of_its_original() {
    let family = VersionedKey::new();
    let (token, alice) = (&family.token, read_write_access(&family.alice));
    let audited = single_attribute_template(CKA_STRONGROOM_AUDIT_USE, Value::Bool(true));
    token.modify(alice, family.active_version(), audited).unwrap();
    let unseen = [
        single_attribute_template(CKA_TOKEN, Value::Bool(false)),
        single_attribute_template(CKA_STRONGROOM_AUDIT_USE, Value::Bool(false)),
    ];
    assert_eq!(
        token.copy(alice, family.active_version(), unseen.concat()).err(),
        Some(Error::AttributeReadOnly)
    );
    let (copy, _) = token.copy(alice, family.active_version(), unseen[0].clone()).unwrap();
    let copy = insert_object(token, alice, copy).unwrap();
    assert!(token.key(alice, copy).unwrap().audits_use());
    token.modify(alice, family.active_version(), suspension_template(true)).unwrap();
    assert_eq!(token.key(alice, copy).err(), Some(Error::KeyFunctionNotPermitted));
    token.modify(alice, family.active_version(), suspension_template(false)).unwrap();
    assert!(token.key(alice, copy).unwrap().has_usage(CKA_ENCRYPT));
    token.rotate(alice, family.active_version()).unwrap();
    assert!(!token.key(alice, copy).unwrap().has_usage(CKA_ENCRYPT), "a replaced key makes nothing new");
    token.destroy(alice, family.active_version()).unwrap();
    assert_eq!(token.key(alice, copy).err(), Some(Error::KeyHandleInvalid));
}

/// Alice keeps version 1 of a key, and gives the pending version 2 to bob.
fn divide_key(token: &Token, alice: &Arc<Login>) -> [Handle; 2] {
    let access = read_write_access(alice);
    let first = insert_object(token, access, make_aes_key("k", true)).unwrap();
    let second = token.prepare_rotation(access, first).unwrap().key;
    token.transfer(access, second, "bob").unwrap();
    [first, second]
}

#[test]
fn the_owner_of_one_version_changes_no_version_of_another_owner() {
    let end = |date: Option<&[u8; 8]>| single_attribute_template(CKA_END_DATE, Value::Date(date.copied()));
    let changes = [suspension_template(true), suspension_template(false), end(Some(b"29990101")), end(None)];
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let users = ["alice", "bob"].map(|name| log_in_user(&token, name));
    for (actor, other) in [(0, 1), (1, 0)] {
        for earlier in &changes {
            let versions = divide_key(&token, &users[0]);
            let (access, own) = (read_write_access(&users[actor]), read_write_access(&users[other]));
            token.modify(own, versions[other], earlier.clone()).unwrap();
            let read = || token.object(own, versions[other]).unwrap().object().clone();
            let before = read();
            for change in &changes {
                token.modify(access, versions[actor], change.clone()).unwrap();
                assert_eq!(read(), before, "{change:?}");
            }
            let next = token.rotate(access, versions[actor]).unwrap().key;
            assert_eq!(read(), before, "a rotation");

            let last = token.rotate(own, versions[other]).unwrap().key;
            for (access, retired, active) in [(access, versions[actor], next), (own, versions[other], last)] {
                let is_retired = |key| token.object(access, key).unwrap().flag(CKA_STRONGROOM_RETIRED);
                assert!(is_retired(retired) && !is_retired(active));
            }
        }
    }
}

#[test]
fn another_owners_rotation_does_not_end_a_grace_period() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let (alice, bob) = (log_in_user(&token, "alice"), log_in_user(&token, "bob"));
    let ([first, second], access) = (divide_key(&token, &alice), read_write_access(&alice));
    token.rotate(read_write_access(&bob), second).unwrap();
    token.prepare_rotation(access, first).unwrap();
    token.finish_rotation(access, first).unwrap();
    let old = token.object(access, first).unwrap();
    assert!(old.flag(CKA_STRONGROOM_RETIRED) && old.flag(CKA_ENCRYPT));
}

#[test]
fn pending_version_cannot_be_rotated() {
    let family = VersionedKey::new();
    let (token, alice) = (&family.token, read_write_access(&family.alice));
    let pending = token.prepare_rotation(alice, family.active_version()).unwrap().key;
    assert_eq!(token.rotate(alice, pending).err(), Some(Error::ActionProhibited));
    assert_eq!(token.rotate_routinely(alice, pending).err(), Some(Error::ActionProhibited));
    assert_eq!(token.find(alice, &label_template("k")).unwrap(), [family.active_version()]);
}

#[test]
fn rotation_cannot_finish_twice() {
    let family = VersionedKey::new();
    let (token, alice, old) = (&family.token, read_write_access(&family.alice), family.active_version());
    token.prepare_rotation(alice, old).unwrap();
    token.finish_rotation(alice, old).unwrap();
    assert_eq!(token.finish_rotation(alice, old).err(), Some(Error::ActionProhibited));
}

#[test]
fn a_change_cannot_expect_a_value_or_name_another_key() {
    let family = VersionedKey::new();
    let (token, alice, key) = (&family.token, read_write_access(&family.alice), family.active_version());
    let guess = single_attribute_template(CKA_VALUE, Value::Bytes(vec![0; 32]));
    assert_eq!(
        token.change_key(alice, key, &guess, KeyChange::Destroy(vec![key])),
        Err(Error::AttributeTypeInvalid)
    );
    let other = KeyChange::Destroy(vec![family.versions[0]]);
    assert_eq!(token.change_key(alice, key, &Template::new(), other), Err(Error::ArgumentsBad));
}
