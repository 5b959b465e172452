//! Tests of copying keys and users from a token to its clone, which is a separate cluster created as a copy of that
//! token.

use super::*;
use crate::ImportOutcome;
use strongroom_model::Id;
use strongroom_model::config::ResetPolicy;
use strongroom_store::RecordRow;

struct TokenAndClone {
    _directory: tempfile::TempDir,
    fixture: TokenFixture,
    original: Token,
    clone_token: Token,
}

impl TokenAndClone {
    /// Clones the fixture's token, so that both have the same users.
    fn of(fixture: TokenFixture) -> TokenAndClone {
        let here = fixture.open_token();
        let directory = tempfile::tempdir().unwrap();
        let config =
            SlotConfig { reset_policy: here.config.reset_policy, ..SlotConfig::for_test(directory.path()) };
        let there = Token::new(config);
        there.create_as_clone_of(&here, "there").unwrap();
        TokenAndClone { _directory: directory, fixture, original: here, clone_token: there }
    }

    fn new() -> TokenAndClone {
        TokenAndClone::of(TokenFixture::new())
    }

    fn copy_user(&self, name: &str) -> Result<ImportOutcome> {
        let (here, there) = (log_in_officer(&self.original), log_in_officer(&self.clone_token));
        first_import_outcome(self.original.replicate_user(
            read_write_access(&here),
            name,
            &self.clone_token,
            read_write_access(&there),
        ))
    }

    /// Copies a key to the clone, logged in as the key's owner.
    fn copy_key(&self, name: &str, label: &str) -> Result<ImportOutcome> {
        let (here, there) = (log_in_user(&self.original, name), log_in_user(&self.clone_token, name));
        let handle = self.original.find(read_write_access(&here), &label_template(label)).unwrap()[0];
        first_import_outcome(self.original.replicate(
            read_write_access(&here),
            &[handle],
            &self.clone_token,
            read_write_access(&there),
        ))
    }

    /// Copies an object to the clone by its id, logged in as an officer.
    fn copy_object_as_officer(&self, id: Id) -> Result<ImportOutcome> {
        let (here, there) = (log_in_officer(&self.original), log_in_officer(&self.clone_token));
        first_import_outcome(self.original.replicate_records(
            read_write_access(&here),
            &[id],
            &self.clone_token,
            read_write_access(&there),
        ))
    }
}

/// Extracts the outcome of a copy that was requested for a single object.
fn first_import_outcome(results: Result<crate::cluster::replicate::Replication>) -> Result<ImportOutcome> {
    results.map(|results| results.outcomes[0])
}

fn log_in_officer(token: &Token) -> Arc<Login> {
    token.log_in(Role::Officer, None, OFFICER_PIN).unwrap()
}

fn log_in_user(token: &Token, name: &str) -> Arc<Login> {
    token.log_in(Role::User, Some(name), format!("pw-{name}").as_bytes()).unwrap()
}

fn create_key(token: &Token, name: &str, label: &str) -> (Handle, Id) {
    let login = log_in_user(token, name);
    let handle = insert_object(token, read_write_access(&login), make_aes_key(label, true)).unwrap();
    (handle, token.resolve_handle(read_write_access(&login), handle).unwrap().0.unwrap().header.id)
}

fn read_key_value(token: &Token, login: &Arc<Login>, label: &str) -> Option<Vec<u8>> {
    let handle = *token.find(read_write_access(login), &label_template(label)).unwrap().first()?;
    Some(
        token
            .object(read_write_access(login), handle)
            .unwrap()
            .object()
            .material_for_test(CKA_VALUE)
            .to_vec(),
    )
}

fn load_record_row(token: &Token, id: Id) -> Option<RecordRow> {
    token.store().unwrap().full_record(id).unwrap()
}

fn count_audit_events(token: &Token, wanted: &str) -> usize {
    let (mut count, source_officer) = (0, log_in_officer(token));
    token
        .read_audit_log(read_write_access(&source_officer), 1, |entry, _| {
            count += usize::from(entry.event == wanted);
            true
        })
        .unwrap();
    count
}

#[test]
fn copied_key_keeps_owner_grantees_and_version() {
    let clones = TokenAndClone::new();
    let (handle, id) = create_key(&clones.original, "alice", "hers");
    let alice = log_in_user(&clones.original, "alice");
    clones.original.share(read_write_access(&alice), handle, &["bob"]).unwrap();
    assert_eq!(
        read_key_value(&clones.clone_token, &log_in_user(&clones.clone_token, "alice"), "hers"),
        None,
        "by itself nothing goes"
    );
    assert_eq!(clones.copy_key("alice", "hers"), Ok(ImportOutcome::Imported));
    assert_eq!(load_record_row(&clones.clone_token, id), load_record_row(&clones.original, id));
    for name in ["alice", "bob"] {
        assert_eq!(
            read_key_value(&clones.clone_token, &log_in_user(&clones.clone_token, name), "hers"),
            Some(vec![7; 32])
        );
    }
    assert_eq!(clones.copy_key("alice", "hers"), Ok(ImportOutcome::Unchanged));
    // Copying a newer version of the key replaces the earlier copy. Copying an older version over a newer one is
    // rejected.
    clones.original.modify(read_write_access(&alice), handle, label_template("newer")).unwrap();
    assert_eq!(clones.copy_key("alice", "newer"), Ok(ImportOutcome::Imported));
    let her = log_in_user(&clones.clone_token, "alice");
    let there = clones.clone_token.find(read_write_access(&her), &label_template("newer")).unwrap()[0];
    clones.clone_token.modify(read_write_access(&her), there, label_template("newest")).unwrap();
    clones.clone_token.modify(read_write_access(&her), there, label_template("newest of all")).unwrap();
    assert_eq!(clones.copy_key("alice", "newer"), Err(Error::ActionProhibited));
    assert!(read_key_value(&clones.clone_token, &her, "newest of all").is_some());
    // Copying a key again does not bring it back if it was destroyed on the destination token.
    clones.clone_token.destroy(read_write_access(&her), there).unwrap();
    assert_eq!(clones.copy_key("alice", "newer"), Err(Error::ActionProhibited));
    let counts = [
        count_audit_events(&clones.original, "replicated-out"),
        count_audit_events(&clones.clone_token, "replicated-in"),
    ];
    assert_eq!(counts, [2, 2], "what was refused left nothing in either log");
    assert_eq!(clones.clone_token.verify(&mut |_, _| {}).unwrap().faults, Vec::<String>::new());
}

#[test]
fn only_owners_and_officers_can_copy_keys() {
    let clones = TokenAndClone::new();
    let (handle, id) = create_key(&clones.original, "alice", "hers");
    let alice = log_in_user(&clones.original, "alice");
    clones.original.share(read_write_access(&alice), handle, &["bob"]).unwrap();
    let (bob, his) = (log_in_user(&clones.original, "bob"), log_in_user(&clones.clone_token, "bob"));
    let shared = clones.original.find(read_write_access(&bob), &label_template("hers")).unwrap()[0];
    let refused = clones.original.replicate(
        read_write_access(&bob),
        &[shared],
        &clones.clone_token,
        read_write_access(&his),
    );
    assert_eq!(refused, Err(Error::ActionProhibited), "a sharer");
    // A user with whom the key is merely shared cannot copy it by ID either. The caller must be the owner or an officer
    // on both tokens.
    let hers = log_in_user(&clones.clone_token, "alice");
    let (source_officer, destination_officer) =
        (log_in_officer(&clones.original), log_in_officer(&clones.clone_token));
    for (login, there) in
        [(&bob, &his), (&bob, &hers), (&bob, &destination_officer), (&alice, &his), (&source_officer, &his)]
    {
        let refused = clones.original.replicate_records(
            read_write_access(login),
            &[id],
            &clones.clone_token,
            read_write_access(there),
        );
        assert_eq!(refused, Err(Error::ObjectHandleInvalid));
    }
    let nobody = clones.original.replicate_records(
        ANONYMOUS_ACCESS,
        &[id],
        &clones.clone_token,
        read_write_access(&destination_officer),
    );
    assert_eq!(nobody, Err(Error::UserNotLoggedIn));
    let reader = Access { write: false, ..read_write_access(&alice) };
    let refused = clones.original.replicate(reader, &[handle], &clones.clone_token, read_write_access(&hers));
    assert_eq!(refused, Err(Error::SessionReadOnly));
    assert_eq!(load_record_row(&clones.clone_token, id), None);
    assert_eq!(
        clones.copy_object_as_officer(id),
        Ok(ImportOutcome::Imported),
        "an officer, who never sees it"
    );
    assert!(read_key_value(&clones.clone_token, &hers, "hers").is_some());
    for name in ["alice", "nobody"] {
        let by_user = clones.original.replicate_user(
            read_write_access(&alice),
            name,
            &clones.clone_token,
            read_write_access(&hers),
        );
        assert_eq!(by_user, Err(Error::UserNotLoggedIn));
    }
}

#[test]
fn key_copy_requires_owner_and_grantees_at_the_clone() {
    let clones = TokenAndClone::new();
    let source_officer = log_in_officer(&clones.original);
    for name in ["carol", "dave"] {
        clones
            .original
            .create_user(
                read_write_access(&source_officer),
                name,
                Role::User,
                format!("pw-{name}").as_bytes(),
            )
            .unwrap();
    }
    let (handle, id) = create_key(&clones.original, "carol", "hers");
    let carol = log_in_user(&clones.original, "carol");
    clones.original.share(read_write_access(&carol), handle, &["dave"]).unwrap();
    let take = || clones.copy_object_as_officer(id);
    assert_eq!(take(), Err(Error::ActionProhibited), "no owner");
    assert_eq!(clones.copy_user("carol"), Ok(ImportOutcome::Imported));
    assert_eq!(take(), Err(Error::ActionProhibited), "no sharer");
    assert_eq!(clones.copy_user("dave"), Ok(ImportOutcome::Imported));
    assert_eq!(clones.copy_user("dave"), Ok(ImportOutcome::Unchanged));
    assert_eq!(take(), Ok(ImportOutcome::Imported));
    for name in ["carol", "dave"] {
        assert_eq!(
            read_key_value(&clones.clone_token, &log_in_user(&clones.clone_token, name), "hers"),
            Some(vec![7; 32])
        );
    }
    // After a password reset, copying the user again transfers the new password, and her objects on the destination
    // stay readable.
    clones.original.reset_password(read_write_access(&source_officer), "carol", b"pw-later", false).unwrap();
    assert_eq!(clones.copy_user("carol"), Ok(ImportOutcome::Imported));
    assert!(clones.clone_token.log_in(Role::User, Some("carol"), b"pw-carol").is_err());
    let hers = clones.clone_token.log_in(Role::User, Some("carol"), b"pw-later").unwrap();
    assert!(read_key_value(&clones.clone_token, &hers, "hers").is_some());
}

/// Replaces a temporary password with the same text, which renews the user's keys.
fn replace_temporary_password(token: &Token, name: &str) {
    let (login, password) = (log_in_user(token, name), format!("pw-{name}").into_bytes());
    token.set_pin(read_write_access(&login), &password, &password).unwrap().expect("new keys");
}

#[test]
fn data_keys_are_rewrapped_for_users_with_different_keys() {
    for policy in [ResetPolicy::Keeps, ResetPolicy::Destroys] {
        let clones = TokenAndClone::of(TokenFixture::with_policy(policy, &[]));
        let alice = log_in_user(&clones.original, "alice");
        for label in ["before", "by her", "by an officer"] {
            let (handle, _) = create_key(&clones.original, "alice", label);
            clones.original.share(read_write_access(&alice), handle, &["bob"]).unwrap();
        }
        assert_eq!(clones.copy_key("alice", "before"), Ok(ImportOutcome::Imported));
        replace_temporary_password(&clones.original, "alice");
        replace_temporary_password(&clones.clone_token, "bob");
        let opens = |label: &str| {
            ["alice", "bob"].map(|name| {
                read_key_value(&clones.clone_token, &log_in_user(&clones.clone_token, name), label).is_some()
            })
        };
        assert_eq!(clones.copy_key("alice", "by her"), Ok(ImportOutcome::Imported), "{policy:?}");
        assert_eq!(clones.copy_key("alice", "by her"), Ok(ImportOutcome::Unchanged), "{policy:?}");
        assert_eq!((opens("before"), opens("by her")), ([true; 2], [true; 2]), "{policy:?}");
        // An officer can copy a key whose owner has different user keys on the two tokens, but only under the `keeps`
        // (key escrow) reset policy.
        let alice = log_in_user(&clones.original, "alice");
        let handle =
            clones.original.find(read_write_access(&alice), &label_template("by an officer")).unwrap()[0];
        let id =
            clones.original.resolve_handle(read_write_access(&alice), handle).unwrap().0.unwrap().header.id;
        let keeps = policy == ResetPolicy::Keeps;
        let taken = if keeps { Ok(ImportOutcome::Imported) } else { Err(Error::ActionProhibited) };
        assert_eq!((clones.copy_object_as_officer(id), opens("by an officer")), (taken.clone(), [keeps; 2]));
        // Copying alice's account, whose keys have changed, succeeds only if her objects on the destination token
        // remain decryptable.
        assert_eq!(clones.copy_user("alice"), taken, "{policy:?}");
        assert_eq!((opens("before"), opens("by her")), ([true; 2], [true; 2]), "{policy:?}");
        assert_eq!(clones.clone_token.verify(&mut |_, _| {}).unwrap().faults, Vec::<String>::new());
    }
}

#[test]
fn officer_finds_all_versions_from_any_version_id() {
    let clones = TokenAndClone::new();
    let alice = log_in_user(&clones.original, "alice");
    let (first, id) = create_key(&clones.original, "alice", "orders");
    let second = clones.original.rotate(read_write_access(&alice), first).unwrap().key;
    let third = clones.original.rotate(read_write_access(&alice), second).unwrap().key;
    let ids = [first, second, third].map(|handle| {
        clones.original.resolve_handle(read_write_access(&alice), handle).unwrap().0.unwrap().header.id
    });
    assert_eq!(ids[0], id);
    let versions = |id| {
        let mut versions = clones
            .original
            .list_key_version_ids(read_write_access(&log_in_officer(&clones.original)), id)
            .unwrap();
        versions.sort_unstable();
        versions
    };
    let mut all = ids.to_vec();
    all.sort_unstable();
    assert!(ids.iter().all(|id| versions(*id) == all));
    clones.original.destroy(read_write_access(&alice), first).unwrap();
    all.retain(|one| *one != id);
    assert_eq!(versions(ids[1]), all, "the first one is known from the log");
    assert_eq!(
        clones.original.list_key_version_ids(read_write_access(&alice), id).err(),
        Some(Error::ObjectHandleInvalid)
    );
}

#[test]
fn copy_does_not_restore_trust_revoked_at_the_clone() {
    let clones = TokenAndClone::new();
    let alice = log_in_user(&clones.original, "alice");
    let mut wrapping = make_aes_key("wrapping", true);
    for (kind, value) in
        [(CKA_WRAP, true), (CKA_LOCAL, true), (CKA_ALWAYS_SENSITIVE, true), (CKA_NEVER_EXTRACTABLE, true)]
    {
        wrapping.set(kind, Value::Bool(value));
    }
    let handle = insert_object(&clones.original, read_write_access(&alice), wrapping).unwrap();
    let id = clones.original.resolve_handle(read_write_access(&alice), handle).unwrap().0.unwrap().header.id;
    clones.original.set_key_trust(read_write_access(&log_in_officer(&clones.original)), id, true).unwrap();
    assert_eq!(clones.copy_key("alice", "wrapping"), Ok(ImportOutcome::Imported));
    let trusted = |token: &Token| {
        let login = log_in_user(token, "alice");
        let found = token.find(read_write_access(&login), &label_template("wrapping")).unwrap()[0];
        token.object(read_write_access(&login), found).unwrap().object().flag(CKA_TRUSTED)
    };
    assert!(trusted(&clones.clone_token));
    clones
        .clone_token
        .set_key_trust(read_write_access(&log_in_officer(&clones.clone_token)), id, false)
        .unwrap();
    for value in [b"a", b"b", b"c"] {
        clones
            .original
            .modify(read_write_access(&alice), handle, vec![(CKA_ID, Value::Bytes(value.to_vec()))])
            .unwrap();
    }
    assert_eq!(clones.copy_key("alice", "wrapping"), Ok(ImportOutcome::Imported));
    assert_eq!((trusted(&clones.original), trusted(&clones.clone_token)), (true, false));
}

#[test]
fn copied_user_is_escrowed_under_destination_escrow_key() {
    let clones = TokenAndClone::new();
    // Delete an officer on the destination token. That rotates its escrow key for password resets, so the two tokens
    // now have different escrow keys.
    let destination_officer = log_in_officer(&clones.clone_token);
    clones
        .clone_token
        .create_user(read_write_access(&destination_officer), "leaving", Role::Officer, b"pw-leaving")
        .unwrap();
    clones.clone_token.delete_user(read_write_access(&destination_officer), "leaving", false).unwrap();
    let source_officer = log_in_officer(&clones.original);
    clones
        .original
        .create_user(read_write_access(&source_officer), "carol", Role::User, b"pw-carol")
        .unwrap();
    create_key(&clones.original, "carol", "hers");
    assert_eq!(clones.copy_user("carol"), Ok(ImportOutcome::Imported));
    assert_eq!(clones.copy_key("carol", "hers"), Ok(ImportOutcome::Imported));
    clones
        .clone_token
        .reset_password(read_write_access(&log_in_officer(&clones.clone_token)), "carol", b"pw-there", false)
        .unwrap();
    let carol = clones.clone_token.log_in(Role::User, Some("carol"), b"pw-there").unwrap();
    assert_eq!(read_key_value(&clones.clone_token, &carol, "hers"), Some(vec![7; 32]));
    // Copying must not replace a newer password with an older one, nor replace a different user who has the same name.
    assert_eq!(clones.copy_user("carol"), Err(Error::ActionProhibited));
    clones.clone_token.log_in(Role::User, Some("carol"), b"pw-there").unwrap();
    for token in [&clones.original, &clones.clone_token] {
        token
            .create_user(read_write_access(&log_in_officer(token)), "twice", Role::User, b"pw-twice")
            .unwrap();
    }
    assert_eq!(clones.copy_user("twice"), Err(Error::ActionProhibited));
    assert_eq!(clones.copy_user("nobody"), Err(Error::ArgumentsBad));
    // Copying a user again does not bring the user back if they were deleted on the destination token.
    clones
        .clone_token
        .delete_user(read_write_access(&log_in_officer(&clones.clone_token)), "bob", true)
        .unwrap();
    assert_eq!(clones.copy_user("bob"), Err(Error::ActionProhibited));
    // An officer who was copied to the destination token can reset passwords there immediately.
    clones
        .original
        .create_user(read_write_access(&source_officer), "second", Role::Officer, b"pw-second")
        .unwrap();
    assert_eq!(clones.copy_user("second"), Ok(ImportOutcome::Imported));
    let second = clones.clone_token.log_in(Role::Officer, Some("second"), b"pw-second").unwrap();
    clones.clone_token.reset_password(read_write_access(&second), "carol", b"pw-third", false).unwrap();
    assert_eq!(clones.clone_token.verify(&mut |_, _| {}).unwrap().faults, Vec::<String>::new());
}

#[test]
fn copied_officer_does_not_join_destination_reset_quorum() {
    let policy = strongroom_model::config::ResetPolicy::Quorum { threshold: 2 };
    let clones = TokenAndClone::of(TokenFixture::with_policy(policy, &["first", "second"]));
    let source_officer = log_in_officer(&clones.original);
    let first = shareholders::log_in_named_officer(&clones.original, "first");
    clones
        .original
        .create_user(read_write_access(&source_officer), "third", Role::Officer, b"pw-third")
        .unwrap();
    shareholders::replace_temporary_officer_password(&clones.original, "third");
    clones.original.request_reset(read_write_access(&source_officer), "third").unwrap();
    clones.original.approve_reset(read_write_access(&first), "third", None).unwrap();
    assert_eq!(
        shareholders::shareholder_status(&clones.original, "third"),
        Some(ShareholderStatus::Shareholder)
    );
    assert_eq!(clones.copy_user("third"), Ok(ImportOutcome::Imported));
    assert_eq!(
        shareholders::shareholder_status(&clones.clone_token, "third"),
        Some(ShareholderStatus::TemporaryPassword),
        "the officers there say so, or not"
    );
}

#[test]
fn copying_requires_a_clone_as_destination() {
    let (clones, other) = (TokenAndClone::new(), TokenFixture::new());
    let (_, id) = create_key(&clones.original, "alice", "hers");
    let unrelated = other.open_token();
    let (source_officer, destination_officer) =
        (log_in_officer(&clones.original), log_in_officer(&unrelated));
    let take = clones.original.replicate_records(
        read_write_access(&source_officer),
        &[id],
        &unrelated,
        read_write_access(&destination_officer),
    );
    assert_eq!(take, Err(Error::ActionProhibited), "another seal key");
    let user = clones.original.replicate_user(
        read_write_access(&source_officer),
        "alice",
        &unrelated,
        read_write_access(&destination_officer),
    );
    assert_eq!(user, Err(Error::ActionProhibited));
    let same = clones.fixture.open_token();
    let itself = log_in_officer(&same);
    let take = clones.original.replicate_records(
        read_write_access(&source_officer),
        &[id],
        &same,
        read_write_access(&itself),
    );
    assert_eq!(take, Err(Error::ActionProhibited));
}
