//! Tests of copying keys and users between a token and its clone.

use super::*;
use crate::store::RecordRow;
use crate::token::ImportOutcome;
use strongroom_model::Id;
use strongroom_model::config::ResetPolicy;

struct Clones {
    _directory: tempfile::TempDir,
    fixture: TokenFixture,
    here: Token,
    there: Token,
}

impl Clones {
    /// Clones the fixture's token, so that both have the same users.
    fn of(fixture: TokenFixture) -> Clones {
        let here = fixture.open_token();
        let directory = tempfile::tempdir().unwrap();
        let config =
            SlotConfig { reset_policy: here.config.reset_policy, ..SlotConfig::for_test(directory.path()) };
        let there = Token::new(config);
        there.create_as_clone_of(&here, "there").unwrap();
        Clones { _directory: directory, fixture, here, there }
    }

    fn new() -> Clones {
        Clones::of(TokenFixture::new())
    }

    fn copy_user(&self, name: &str) -> Result<ImportOutcome> {
        let (here, there) = (officer(&self.here), officer(&self.there));
        self.here.replicate_user(access(&here), name, &self.there, access(&there))
    }

    /// Copies a key to the clone, logged in as the key's owner.
    fn copy_key(&self, name: &str, label: &str) -> Result<ImportOutcome> {
        let (here, there) = (log_in_user(&self.here, name), log_in_user(&self.there, name));
        let handle = self.here.find(access(&here), &label_template(label)).unwrap()[0];
        single_outcome(self.here.replicate(access(&here), &[handle], &self.there, access(&there)))
    }

    /// Copies an object to the clone by its id, logged in as an officer.
    fn copy_record(&self, id: Id) -> Result<ImportOutcome> {
        let (here, there) = (officer(&self.here), officer(&self.there));
        single_outcome(self.here.replicate_records(access(&here), &[id], &self.there, access(&there)))
    }
}

/// Extracts the outcome of a copy that was requested for a single object.
fn single_outcome(results: Result<Vec<ImportOutcome>>) -> Result<ImportOutcome> {
    results.map(|results| results[0])
}

fn officer(token: &Token) -> Arc<Login> {
    token.log_in(Role::Officer, None, OFFICER_PIN).unwrap()
}

fn log_in_user(token: &Token, name: &str) -> Arc<Login> {
    token.log_in(Role::User, Some(name), format!("pw-{name}").as_bytes()).unwrap()
}

fn create_key(token: &Token, name: &str, label: &str) -> (Handle, Id) {
    let login = log_in_user(token, name);
    let handle = insert(token, access(&login), key(label, true)).unwrap();
    (handle, token.resolve(access(&login), handle).unwrap().0.unwrap().header.id)
}

fn value(token: &Token, login: &Arc<Login>, label: &str) -> Option<Vec<u8>> {
    let handle = *token.find(access(login), &label_template(label)).unwrap().first()?;
    Some(token.object(access(login), handle).unwrap().object().bytes(CKA_VALUE).to_vec())
}

fn row(token: &Token, id: Id) -> Option<RecordRow> {
    token.store().unwrap().full_record(id).unwrap()
}

fn events(token: &Token, wanted: &str) -> usize {
    let (mut count, source_officer) = (0, officer(token));
    token
        .audit_lines(access(&source_officer), 1, |entry, _| {
            count += usize::from(entry.event == wanted);
            true
        })
        .unwrap();
    count
}

#[test]
fn copied_key_keeps_owner_grantees_and_version() {
    let clones = Clones::new();
    let (handle, id) = create_key(&clones.here, "alice", "hers");
    let alice = log_in_user(&clones.here, "alice");
    clones.here.share(access(&alice), handle, &["bob"]).unwrap();
    assert_eq!(
        value(&clones.there, &log_in_user(&clones.there, "alice"), "hers"),
        None,
        "by itself nothing goes"
    );
    assert_eq!(clones.copy_key("alice", "hers"), Ok(ImportOutcome::Imported));
    assert_eq!(row(&clones.there, id), row(&clones.here, id));
    for name in ["alice", "bob"] {
        assert_eq!(value(&clones.there, &log_in_user(&clones.there, name), "hers"), Some(vec![7; 32]));
    }
    assert_eq!(clones.copy_key("alice", "hers"), Ok(ImportOutcome::Unchanged));
    // A later version replaces the copy. An older one does not replace a newer one.
    clones.here.modify(access(&alice), handle, label_template("newer")).unwrap();
    assert_eq!(clones.copy_key("alice", "newer"), Ok(ImportOutcome::Imported));
    let her = log_in_user(&clones.there, "alice");
    let there = clones.there.find(access(&her), &label_template("newer")).unwrap()[0];
    clones.there.modify(access(&her), there, label_template("newest")).unwrap();
    clones.there.modify(access(&her), there, label_template("newest of all")).unwrap();
    assert_eq!(clones.copy_key("alice", "newer"), Err(Error::ActionProhibited));
    assert!(value(&clones.there, &her, "newest of all").is_some());
    // Copying does not restore a key that was destroyed at the clone.
    clones.there.destroy(access(&her), there).unwrap();
    assert_eq!(clones.copy_key("alice", "newer"), Err(Error::ActionProhibited));
    let counts = [events(&clones.here, "replicated-out"), events(&clones.there, "replicated-in")];
    assert_eq!(counts, [2, 2], "what was refused left nothing in either log");
    assert_eq!(clones.there.verify(&mut |_, _| {}).unwrap().faults, Vec::<String>::new());
}

#[test]
fn only_owners_and_officers_can_copy_keys() {
    let clones = Clones::new();
    let (handle, id) = create_key(&clones.here, "alice", "hers");
    let alice = log_in_user(&clones.here, "alice");
    clones.here.share(access(&alice), handle, &["bob"]).unwrap();
    let (bob, his) = (log_in_user(&clones.here, "bob"), log_in_user(&clones.there, "bob"));
    let shared = clones.here.find(access(&bob), &label_template("hers")).unwrap()[0];
    let refused = clones.here.replicate(access(&bob), &[shared], &clones.there, access(&his));
    assert_eq!(refused, Err(Error::ActionProhibited), "a sharer");
    // A grantee cannot copy the key by id either. The caller must be the owner or an officer on both tokens.
    let hers = log_in_user(&clones.there, "alice");
    let (source_officer, destination_officer) = (officer(&clones.here), officer(&clones.there));
    for (login, there) in
        [(&bob, &his), (&bob, &hers), (&bob, &destination_officer), (&alice, &his), (&source_officer, &his)]
    {
        let refused = clones.here.replicate_records(access(login), &[id], &clones.there, access(there));
        assert_eq!(refused, Err(Error::ObjectHandleInvalid));
    }
    let nobody = clones.here.replicate_records(ANONYMOUS, &[id], &clones.there, access(&destination_officer));
    assert_eq!(nobody, Err(Error::UserNotLoggedIn));
    let reader = Access { write: false, ..access(&alice) };
    let refused = clones.here.replicate(reader, &[handle], &clones.there, access(&hers));
    assert_eq!(refused, Err(Error::SessionReadOnly));
    assert_eq!(row(&clones.there, id), None);
    assert_eq!(clones.copy_record(id), Ok(ImportOutcome::Imported), "an officer, who never sees it");
    assert!(value(&clones.there, &hers, "hers").is_some());
    for name in ["alice", "nobody"] {
        let by_user = clones.here.replicate_user(access(&alice), name, &clones.there, access(&hers));
        assert_eq!(by_user, Err(Error::UserNotLoggedIn));
    }
}

#[test]
fn key_copy_requires_owner_and_grantees_at_the_clone() {
    let clones = Clones::new();
    let source_officer = officer(&clones.here);
    for name in ["carol", "dave"] {
        clones
            .here
            .create_user(access(&source_officer), name, Role::User, format!("pw-{name}").as_bytes())
            .unwrap();
    }
    let (handle, id) = create_key(&clones.here, "carol", "hers");
    let carol = log_in_user(&clones.here, "carol");
    clones.here.share(access(&carol), handle, &["dave"]).unwrap();
    let take = || clones.copy_record(id);
    assert_eq!(take(), Err(Error::ActionProhibited), "no owner");
    assert_eq!(clones.copy_user("carol"), Ok(ImportOutcome::Imported));
    assert_eq!(take(), Err(Error::ActionProhibited), "no sharer");
    assert_eq!(clones.copy_user("dave"), Ok(ImportOutcome::Imported));
    assert_eq!(clones.copy_user("dave"), Ok(ImportOutcome::Unchanged));
    assert_eq!(take(), Ok(ImportOutcome::Imported));
    for name in ["carol", "dave"] {
        assert_eq!(value(&clones.there, &log_in_user(&clones.there, name), "hers"), Some(vec![7; 32]));
    }
    // A password reset keeps the user's keys, and the new password can be copied.
    clones.here.reset_password(access(&source_officer), "carol", b"pw-later").unwrap();
    assert_eq!(clones.copy_user("carol"), Ok(ImportOutcome::Imported));
    assert!(clones.there.log_in(Role::User, Some("carol"), b"pw-carol").is_err());
    let hers = clones.there.log_in(Role::User, Some("carol"), b"pw-later").unwrap();
    assert!(value(&clones.there, &hers, "hers").is_some());
}

/// Replaces a temporary password with the same text, which renews the user's keys.
fn choose_password(token: &Token, name: &str) {
    let (login, password) = (log_in_user(token, name), format!("pw-{name}").into_bytes());
    token.set_pin(access(&login), &password, &password).unwrap().expect("new keys");
}

#[test]
fn data_keys_are_rewrapped_for_users_with_different_keys() {
    for policy in [ResetPolicy::Keeps, ResetPolicy::Destroys] {
        let clones = Clones::of(TokenFixture::with_policy(policy, &[]));
        let alice = log_in_user(&clones.here, "alice");
        for label in ["before", "by her", "by an officer"] {
            let (handle, _) = create_key(&clones.here, "alice", label);
            clones.here.share(access(&alice), handle, &["bob"]).unwrap();
        }
        assert_eq!(clones.copy_key("alice", "before"), Ok(ImportOutcome::Imported));
        choose_password(&clones.here, "alice");
        choose_password(&clones.there, "bob");
        let opens = |label: &str| {
            ["alice", "bob"]
                .map(|name| value(&clones.there, &log_in_user(&clones.there, name), label).is_some())
        };
        assert_eq!(clones.copy_key("alice", "by her"), Ok(ImportOutcome::Imported), "{policy:?}");
        assert_eq!(clones.copy_key("alice", "by her"), Ok(ImportOutcome::Unchanged), "{policy:?}");
        assert_eq!((opens("before"), opens("by her")), ([true; 2], [true; 2]), "{policy:?}");
        // With reset policy `keeps`, an officer can rewrap the data key for users whose keys differ between the two
        // tokens.
        let alice = log_in_user(&clones.here, "alice");
        let handle = clones.here.find(access(&alice), &label_template("by an officer")).unwrap()[0];
        let id = clones.here.resolve(access(&alice), handle).unwrap().0.unwrap().header.id;
        let keeps = policy == ResetPolicy::Keeps;
        let taken = if keeps { Ok(ImportOutcome::Imported) } else { Err(Error::ActionProhibited) };
        assert_eq!((clones.copy_record(id), opens("by an officer")), (taken, [keeps; 2]));
        // Alice's user record, which has new keys, is copied only if all her objects at the clone remain decryptable.
        assert_eq!(clones.copy_user("alice"), taken, "{policy:?}");
        assert_eq!((opens("before"), opens("by her")), ([true; 2], [true; 2]), "{policy:?}");
        assert_eq!(clones.there.verify(&mut |_, _| {}).unwrap().faults, Vec::<String>::new());
    }
}

#[test]
fn officer_finds_all_versions_from_any_version_id() {
    let clones = Clones::new();
    let alice = log_in_user(&clones.here, "alice");
    let (first, id) = create_key(&clones.here, "alice", "orders");
    let second = clones.here.rotate(access(&alice), first).unwrap().key;
    let third = clones.here.rotate(access(&alice), second).unwrap().key;
    let ids = [first, second, third]
        .map(|handle| clones.here.resolve(access(&alice), handle).unwrap().0.unwrap().header.id);
    assert_eq!(ids[0], id);
    let versions = |id| {
        let mut versions = clones.here.versions_of_record(access(&officer(&clones.here)), id).unwrap();
        versions.sort_unstable();
        versions
    };
    let mut all = ids.to_vec();
    all.sort_unstable();
    assert!(ids.iter().all(|id| versions(*id) == all));
    clones.here.destroy(access(&alice), first).unwrap();
    all.retain(|one| *one != id);
    assert_eq!(versions(ids[1]), all, "the first one is known from the log");
    assert_eq!(clones.here.versions_of_record(access(&alice), id).err(), Some(Error::ObjectHandleInvalid));
}

#[test]
fn copy_does_not_restore_trust_revoked_at_the_clone() {
    let clones = Clones::new();
    let alice = log_in_user(&clones.here, "alice");
    let mut wrapping = key("wrapping", true);
    for (kind, value) in
        [(CKA_WRAP, true), (CKA_LOCAL, true), (CKA_ALWAYS_SENSITIVE, true), (CKA_NEVER_EXTRACTABLE, true)]
    {
        wrapping.set(kind, Value::Bool(value));
    }
    let handle = insert(&clones.here, access(&alice), wrapping).unwrap();
    let id = clones.here.resolve(access(&alice), handle).unwrap().0.unwrap().header.id;
    clones.here.trust(access(&officer(&clones.here)), id, true).unwrap();
    assert_eq!(clones.copy_key("alice", "wrapping"), Ok(ImportOutcome::Imported));
    let trusted = |token: &Token| {
        let login = log_in_user(token, "alice");
        let found = token.find(access(&login), &label_template("wrapping")).unwrap()[0];
        token.object(access(&login), found).unwrap().object().flag(CKA_TRUSTED)
    };
    assert!(trusted(&clones.there));
    clones.there.trust(access(&officer(&clones.there)), id, false).unwrap();
    for value in [b"a", b"b", b"c"] {
        clones.here.modify(access(&alice), handle, vec![(CKA_ID, Value::Bytes(value.to_vec()))]).unwrap();
    }
    assert_eq!(clones.copy_key("alice", "wrapping"), Ok(ImportOutcome::Imported));
    assert_eq!((trusted(&clones.here), trusted(&clones.there)), (true, false));
}

#[test]
fn copied_user_is_escrowed_under_the_clones_reset_key() {
    let clones = Clones::new();
    // Deleting one of the clone's officers rotates the clone's reset key, so the two tokens have different reset keys.
    let destination_officer = officer(&clones.there);
    clones.there.create_user(access(&destination_officer), "leaving", Role::Officer, b"pw-leaving").unwrap();
    clones.there.delete_user(access(&destination_officer), "leaving", false).unwrap();
    let source_officer = officer(&clones.here);
    clones.here.create_user(access(&source_officer), "carol", Role::User, b"pw-carol").unwrap();
    create_key(&clones.here, "carol", "hers");
    assert_eq!(clones.copy_user("carol"), Ok(ImportOutcome::Imported));
    assert_eq!(clones.copy_key("carol", "hers"), Ok(ImportOutcome::Imported));
    clones.there.reset_password(access(&officer(&clones.there)), "carol", b"pw-there").unwrap();
    let carol = clones.there.log_in(Role::User, Some("carol"), b"pw-there").unwrap();
    assert_eq!(value(&clones.there, &carol, "hers"), Some(vec![7; 32]));
    // Copying must not replace a newer password with an older one, nor replace a different user who has the same name.
    assert_eq!(clones.copy_user("carol"), Err(Error::ActionProhibited));
    clones.there.log_in(Role::User, Some("carol"), b"pw-there").unwrap();
    for token in [&clones.here, &clones.there] {
        token.create_user(access(&officer(token)), "twice", Role::User, b"pw-twice").unwrap();
    }
    assert_eq!(clones.copy_user("twice"), Err(Error::ActionProhibited));
    assert_eq!(clones.copy_user("nobody"), Err(Error::ArgumentsBad));
    // A user who was deleted at the clone is not restored by copying.
    clones.there.delete_user(access(&officer(&clones.there)), "bob", true).unwrap();
    assert_eq!(clones.copy_user("bob"), Err(Error::ActionProhibited));
    // A copied officer can reset passwords at the clone immediately.
    clones.here.create_user(access(&source_officer), "second", Role::Officer, b"pw-second").unwrap();
    assert_eq!(clones.copy_user("second"), Ok(ImportOutcome::Imported));
    let second = clones.there.log_in(Role::Officer, Some("second"), b"pw-second").unwrap();
    clones.there.reset_password(access(&second), "carol", b"pw-third").unwrap();
    assert_eq!(clones.there.verify(&mut |_, _| {}).unwrap().faults, Vec::<String>::new());
}

#[test]
fn copied_officer_is_not_a_shareholder_at_the_clone() {
    let policy = strongroom_model::config::ResetPolicy::Quorum { threshold: 2 };
    let clones = Clones::of(TokenFixture::with_policy(policy, &["first", "second"]));
    let source_officer = officer(&clones.here);
    let first = shareholders::officer(&clones.here, "first");
    clones.here.create_user(access(&source_officer), "third", Role::Officer, b"pw-third").unwrap();
    shareholders::choose_password(&clones.here, "third");
    clones.here.request_reset(access(&source_officer), "third").unwrap();
    clones.here.approve_reset(access(&first), "third").unwrap();
    assert_eq!(shareholders::shareholder_status(&clones.here, "third"), Some(ShareholderStatus::Shareholder));
    assert_eq!(clones.copy_user("third"), Ok(ImportOutcome::Imported));
    assert_eq!(
        shareholders::shareholder_status(&clones.there, "third"),
        Some(ShareholderStatus::TemporaryPassword),
        "the officers there say so, or not"
    );
}

#[test]
fn copying_requires_a_clone_as_destination() {
    let (clones, other) = (Clones::new(), TokenFixture::new());
    let (_, id) = create_key(&clones.here, "alice", "hers");
    let unrelated = other.open_token();
    let (source_officer, destination_officer) = (officer(&clones.here), officer(&unrelated));
    let take = clones.here.replicate_records(
        access(&source_officer),
        &[id],
        &unrelated,
        access(&destination_officer),
    );
    assert_eq!(take, Err(Error::ActionProhibited), "another seal key");
    let user = clones.here.replicate_user(
        access(&source_officer),
        "alice",
        &unrelated,
        access(&destination_officer),
    );
    assert_eq!(user, Err(Error::ActionProhibited));
    let same = clones.fixture.open_token();
    let itself = officer(&same);
    let take = clones.here.replicate_records(access(&source_officer), &[id], &same, access(&itself));
    assert_eq!(take, Err(Error::ActionProhibited));
}
