//! Tests of limits on officers' power to recover users' keys. Under the `quorum` reset policy, one officer cannot act
//! alone, through the API or offline. Under `keeps` (key escrow), a deleted officer's copied secrets decrypt nothing
//! new.

use super::reset::{
    BOB, OTHER, OfflineAttacker, QUORUM, SO, THIRD, decryptable_with_passwords_of, fixture_with_objects,
    login,
};
use super::*;
use crate::records::user::{ReadUsers, User};
use crate::records::user_keys::UserKeys;
use strongroom_model::config::ResetPolicy;
use strongroom_store::RecordKind;

const ACTION_PROHIBITED_ERROR: Option<Error> = Some(Error::ActionProhibited);

pub(crate) fn log_in_named_officer(token: &Token, name: &str) -> Arc<Login> {
    login(token, Role::Officer, name)
}

/// Creates an officer on behalf of the officer `by`. The new officer then replaces the temporary password with the same
/// text, so `by` still knows the password.
fn create_officer(token: &Token, by: &Arc<Login>, name: &str) -> Arc<Login> {
    let password = format!("pw-{name}");
    token.create_user(read_write_access(by), name, Role::Officer, password.as_bytes()).unwrap();
    replace_temporary_officer_password(token, name)
}

pub(crate) fn replace_temporary_officer_password(token: &Token, name: &str) -> Arc<Login> {
    let password = format!("pw-{name}");
    let first_login = log_in_named_officer(token, name);
    token.set_pin(read_write_access(&first_login), password.as_bytes(), password.as_bytes()).unwrap();
    log_in_named_officer(token, name)
}

pub(crate) fn shareholder_status(token: &Token, name: &str) -> Option<ShareholderStatus> {
    token.user(name).unwrap().unwrap().part
}

/// Changes alice's password. This issues new Shamir shares for recovering her keys to the officers who are currently in
/// the reset quorum.
fn change_alices_password(token: &Token) {
    let alice = login(token, Role::User, "alice");
    token.set_pin(read_write_access(&alice), b"pw-alice", b"pw-alice").unwrap();
}

#[test]
fn single_officer_cannot_form_a_quorum() {
    let fixture = fixture_with_objects(QUORUM, &["other", "third"]);
    let token = fixture.open_token();
    let so = log_in_named_officer(&token, "so");
    // The officer `so` creates two more officers, who choose their own passwords. They can manage users, but need
    // approval before they can take part in quorum password resets.
    let new_officers: Vec<_> = ["eve", "mallory"].map(|name| create_officer(&token, &so, name)).into();
    for name in ["eve", "mallory"] {
        assert_eq!(shareholder_status(&token, name), Some(ShareholderStatus::AwaitingApproval));
        token.request_reset(read_write_access(&so), name).unwrap();
        for by in new_officers.iter().chain([&so]) {
            assert_eq!(
                token.approve_reset(read_write_access(by), name, None).err(),
                ACTION_PROHIBITED_ERROR,
                "{name} by {}",
                by.name
            );
        }
    }
    // The officer `so` and the two new officers try to approve eve for the reset quorum. Only the approval of `so`
    // counts, because the other two are not in the quorum yet.
    token.request_reset(read_write_access(&new_officers[0]), "eve").unwrap();
    token.approve_reset(read_write_access(&so), "eve", None).unwrap();
    assert_eq!(token.approve_reset(read_write_access(&so), "eve", None).err(), ACTION_PROHIBITED_ERROR);
    assert_eq!(
        token.approve_reset(read_write_access(&new_officers[1]), "eve", None).err(),
        ACTION_PROHIBITED_ERROR
    );
    assert_eq!(shareholder_status(&token, "eve"), Some(ShareholderStatus::AwaitingApproval));
    change_alices_password(&token);
    let his = [SO, (Role::Officer, "eve"), (Role::Officer, "mallory"), BOB];
    assert_eq!(decryptable_with_passwords_of(&fixture, &his), (0, 2));
    // `so` resets the password of a quorum officer, which removes that officer's Shamir shares. The last two quorum
    // officers can be neither reset nor deleted.
    token.reset_password(read_write_access(&so), "third", b"pw-third", false).unwrap();
    replace_temporary_officer_password(&token, "third");
    assert_eq!(shareholder_status(&token, "third"), Some(ShareholderStatus::AwaitingApproval));
    assert_eq!(
        token.reset_password(read_write_access(&so), "other", b"pw-other", false).err(),
        ACTION_PROHIBITED_ERROR
    );
    assert_eq!(token.delete_user(read_write_access(&so), "other", true).err(), ACTION_PROHIBITED_ERROR);
    token.delete_user(read_write_access(&so), "eve", true).unwrap();
    change_alices_password(&token);
    assert_eq!(decryptable_with_passwords_of(&fixture, &[SO, THIRD, (Role::Officer, "mallory")]), (0, 2));
    // Resetting alice's password through the API also fails, because no second quorum officer approves it.
    token.request_reset(read_write_access(&so), "alice").unwrap();
    assert_eq!(
        token.approve_reset(read_write_access(&new_officers[1]), "alice", None).err(),
        ACTION_PROHIBITED_ERROR,
        "no share"
    );
    assert_eq!(
        token.reset_password(read_write_access(&so), "alice", b"pw-alice", false).err(),
        ACTION_PROHIBITED_ERROR
    );
    assert_eq!(
        decryptable_with_passwords_of(&fixture, &[SO, OTHER]),
        (2, 2),
        "two are enough, and were all along"
    );
}

#[test]
fn key_recovery_needs_the_full_threshold() {
    let fixture = fixture_with_objects(ResetPolicy::Quorum { threshold: 3 }, &["other", "third"]);
    let token = fixture.open_token();
    let (so, other, third) = (
        log_in_named_officer(&token, "so"),
        log_in_named_officer(&token, "other"),
        log_in_named_officer(&token, "third"),
    );
    let eve = create_officer(&token, &other, "eve");
    token.request_reset(read_write_access(&so), "eve").unwrap();
    token.approve_reset(read_write_access(&other), "eve", None).unwrap();
    assert_eq!(shareholder_status(&token, "eve"), Some(ShareholderStatus::AwaitingApproval), "two of three");
    let pending = token.pending_resets(read_write_access(&third)).unwrap().remove(0);
    assert!(pending.shareholder && pending.user == "eve" && pending.approved == ["so", "other"]);
    change_alices_password(&token);
    assert_eq!(decryptable_with_passwords_of(&fixture, &[SO, OTHER, (Role::Officer, "eve")]), (0, 2));
    // The third approval adds eve to the reset quorum. Her own keys do not change, and from now on she receives a
    // Shamir share whenever a user's password is set.
    token.approve_reset(read_write_access(&third), "eve", None).unwrap();
    assert_eq!(shareholder_status(&token, "eve"), Some(ShareholderStatus::Shareholder));
    assert!(eve.keys.public == log_in_named_officer(&token, "eve").keys.public);
    change_alices_password(&token);
    assert_eq!(decryptable_with_passwords_of(&fixture, &[SO, OTHER, (Role::Officer, "eve")]), (2, 2));
    let log = token.verify_audit_log(None).unwrap().chain_report;
    assert!(log.faults.is_empty());
}

#[test]
fn deleting_or_resetting_an_officer_cancels_their_approvals() {
    let fixture = fixture_with_objects(ResetPolicy::Quorum { threshold: 2 }, &["other", "third", "fourth"]);
    let token = fixture.open_token();
    let so = log_in_named_officer(&token, "so");
    let approve = |by: &str, whom: &str| {
        token.approve_reset(read_write_access(&log_in_named_officer(&token, by)), whom, None)
    };
    create_officer(&token, &so, "eve");
    for leaving in ["third", "fourth"] {
        token.request_reset(read_write_access(&log_in_named_officer(&token, leaving)), "eve").unwrap();
        token.request_reset(read_write_access(&so), "alice").unwrap();
        approve(leaving, "alice").unwrap();
        // The officer `so` deletes the approving officer in the first round, and resets the approving officer's
        // password in the second.
        if leaving == "third" {
            token.delete_user(read_write_access(&so), leaving, false).unwrap();
        } else {
            token.reset_password(read_write_access(&so), leaving, b"pw-fourth", false).unwrap();
        }
        assert_eq!(approve("other", "eve").err(), ACTION_PROHIBITED_ERROR, "who asked is gone");
        assert_eq!(
            token.reset_password(read_write_access(&so), "alice", b"pw-new", false).err(),
            ACTION_PROHIBITED_ERROR
        );
        assert_eq!(token.pending_resets(read_write_access(&so)).unwrap()[0].approved, ["so"]);
    }
    // Resetting an officer's password also cancels a pending request to add that officer to the quorum.
    token.request_reset(read_write_access(&so), "eve").unwrap();
    token.reset_password(read_write_access(&so), "eve", b"pw-eve", false).unwrap();
    replace_temporary_officer_password(&token, "eve");
    assert_eq!(approve("other", "eve").err(), ACTION_PROHIBITED_ERROR);
    assert_eq!(shareholder_status(&token, "eve"), Some(ShareholderStatus::AwaitingApproval));
}

#[test]
fn initial_quorum_officers_need_no_approval() {
    let fixture = TokenFixture::with_policy(QUORUM, &["other"]);
    let config = SlotConfig { path: fixture.config.path.with_file_name("new.db"), ..fixture.config.clone() };
    let token = Token::new(config);
    token.initialize(OFFICER_PIN, "new").unwrap();
    let so = log_in_named_officer(&token, "so");
    token.create_user(read_write_access(&so), "other", Role::Officer, b"pw-other").unwrap();
    assert_eq!(shareholder_status(&token, "other"), Some(ShareholderStatus::TemporaryPassword));
    let user = |name| token.create_user(read_write_access(&so), name, Role::User, b"pw-user").err();
    assert_eq!(user("user"), ACTION_PROHIBITED_ERROR, "so knows other's password");
    assert_eq!(token.request_reset(read_write_access(&so), "other").err(), ACTION_PROHIBITED_ERROR);
    let first_login = log_in_named_officer(&token, "other");
    let other = replace_temporary_officer_password(&token, "other");
    assert_ne!(first_login.keys.public, other.keys.public, "what so may have kept opens nothing");
    assert_eq!(shareholder_status(&token, "other"), Some(ShareholderStatus::Shareholder));
    assert_eq!(user("user"), None);
    create_officer(&token, &so, "third");
    assert_eq!(shareholder_status(&token, "third"), Some(ShareholderStatus::AwaitingApproval));
    assert_eq!(
        token.request_reset(read_write_access(&so), "other").err(),
        ACTION_PROHIBITED_ERROR,
        "takes part already"
    );
}

#[test]
fn deleting_an_officer_rotates_the_reset_key() {
    let fixture = fixture_with_objects(ResetPolicy::Keeps, &["other", "third"]);
    let token = fixture.open_token();
    let (so, third) = (log_in_named_officer(&token, "so"), log_in_named_officer(&token, "third"));
    let store = token.store().unwrap();
    let kept = store.user_named("third").unwrap().unwrap();
    let reset = third.keys.decrypt_reset_key(&kept.reset_key).unwrap();
    let user = |name: &str| store.user_named(name).unwrap().unwrap();
    let opens = |user: &User| UserKeys::unwrap_for_reset(&reset, &user.escrowed_keys, user.public).is_ok();
    assert!(opens(&user("alice")), "the thief knows how");
    token.delete_user(read_write_access(&so), "third", false).unwrap();
    for name in ["alice", "bob", "user", "so", "other"] {
        assert!(!opens(&user(name)), "{name}");
        assert!(third.keys.decrypt_reset_key(&user(name).reset_key).is_err());
    }
    // The remaining officers can still reset passwords, and existing logins stay valid.
    let other = log_in_named_officer(&fixture.open_token(), "other");
    token.create_user(read_write_access(&so), "late", Role::User, b"pw-late").unwrap();
    token.create_user(read_write_access(&other), "new", Role::Officer, b"pw-new").unwrap();
    let new = log_in_named_officer(&token, "new");
    for name in ["alice", "late", "so"] {
        token.reset_password(read_write_access(&new), name, b"another-one", false).unwrap();
    }
    let alice = token.log_in(Role::User, Some("alice"), b"another-one").unwrap();
    assert_eq!(token.find(read_write_access(&alice), &label_template("hers")).unwrap().len(), 1);
    assert!(token.verify(&mut |_, _| {}).unwrap().faults.is_empty());
}

/// A deleted officer attacks the token file offline, using every secret that they could copy before being deleted.
#[test]
fn deleted_officer_cannot_decrypt_later_objects() {
    let fixture = fixture_with_objects(ResetPolicy::Keeps, &["other", "third"]);
    let token = fixture.open_token();
    let so = log_in_named_officer(&token, "so");
    let store = token.store().unwrap();
    let mut attacker = OfflineAttacker::new(&store, &[&log_in_named_officer(&token, "third")]);
    attacker.save_secrets();
    assert_eq!(attacker.decryptable_objects(), (2, 2), "he knows how");
    token.delete_user(read_write_access(&so), "third", false).unwrap();
    token.create_user(read_write_access(&so), "late", Role::User, b"pw-late").unwrap();
    let late = login(&token, Role::User, "late");
    insert_object(&token, read_write_access(&late), make_aes_key("late's", true)).unwrap();
    attacker.reload();
    assert_eq!(attacker.decryptable_objects(), (2, 3), "what he could open before");
    // The users whose keys the deleted officer copied change their passwords, which gives them new keys. A later
    // password reset must not expose the new keys to that officer.
    for name in ["alice", "user"] {
        let password = format!("pw-{name}");
        token
            .set_pin(read_write_access(&login(&token, Role::User, name)), password.as_bytes(), b"her-own")
            .unwrap();
        token.reset_password(read_write_access(&so), name, password.as_bytes(), false).unwrap();
    }
    let alice = login(&token, Role::User, "alice");
    let shared = token.find(read_write_access(&alice), &label_template("shared")).unwrap()[0];
    token.modify(read_write_access(&alice), shared, label_template("renamed")).unwrap();
    attacker.reload();
    assert_eq!(attacker.decryptable_objects(), (0, 3));
}

#[test]
fn officer_deletion_is_linear_in_user_count() {
    let counter = WorkCounter::install();
    let fixture = TokenFixture::with_policy(ResetPolicy::Keeps, &["other", "third"]);
    let token = fixture.open_token();
    let store = token.store().unwrap();
    let so = log_in_named_officer(&token, "so");
    let create_users = |numbers: std::ops::Range<u32>| {
        let bob = store.user_named("bob").unwrap().unwrap();
        let written = store.write(|change| {
            for number in numbers {
                let name = format!("user-{number}");
                let mut user = User::new(&name, Role::User, bob.header.author, bob.kdf_params)?;
                (user.public, user.escrowed_keys) = (bob.public, bob.escrowed_keys.clone());
                user.save(change)?;
            }
            Ok(())
        });
        written.unwrap();
    };
    let delete = |name: &str| {
        counter.measure(|| assert_eq!(token.delete_user(read_write_access(&so), name, false), Ok(0)))
    };
    create_users(0..500);
    let few = delete("third");
    create_users(500..2000);
    let many = delete("other");
    assert_eq!(store.list(RecordKind::User).unwrap().len(), 2004);
    assert!(many.is_within(5, few), "{many:?} among 2,000 users, {few:?} among 500");
}

#[test]
fn new_officer_needs_approval_although_too_few_shareholders_remain() {
    let fixture = TokenFixture::with_policy(QUORUM, &["other"]);
    let token = fixture.open_token();
    let other = log_in_named_officer(&token, "other").user;
    // A deletion that is replicated from another host bypasses the count of shareholders.
    token.store().unwrap().write(|change| change.remove(RecordKind::User, other)).unwrap();
    create_officer(&token, &log_in_named_officer(&token, "so"), "eve");
    assert_eq!(shareholder_status(&token, "eve"), Some(ShareholderStatus::AwaitingApproval));
}
