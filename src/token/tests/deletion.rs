//! Tests of deleting users who are logged in from other processes.

use super::*;

/// Creates a session key.
fn create_session_key(token: &Token, login: &Arc<Login>) -> Handle {
    let mut object = make_aes_key("in memory", true);
    object.set(CKA_TOKEN, Value::Bool(false));
    insert_object(token, read_write_access(login), object).unwrap()
}

#[test]
fn deleted_user_is_logged_out_in_every_process() {
    let fixture = TokenFixture::new();
    let (here, there) = (fixture.open_token(), fixture.open_token());
    let officer = here.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    let alice = there.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
    let bob = there.log_in(Role::User, Some("bob"), b"pw-bob").unwrap();
    let stored = insert_object(&there, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
    let kept = create_session_key(&there, &alice);
    assert!(
        there.key(read_write_access(&alice), kept).is_ok()
            && there.key(read_write_access(&alice), stored).is_ok()
    );

    // Alice owns objects, so she can only be deleted together with them.
    assert_eq!(here.delete_user(read_write_access(&officer), "alice", false), Err(Error::ActionProhibited));
    assert!(there.key(read_write_access(&alice), stored).is_ok());
    assert_eq!(here.delete_user(read_write_access(&officer), "alice", true), Ok(1));

    std::thread::sleep(std::time::Duration::from_millis(100));
    assert_eq!(there.key(read_write_access(&alice), kept).err(), Some(Error::UserNotLoggedIn));
    assert_eq!(there.key(read_write_access(&alice), stored).err(), Some(Error::UserNotLoggedIn));
    assert!(there.find(read_write_access(&alice), &label_template("hers")).unwrap().is_empty());
    assert!(alice.has_ended() && !bob.has_ended());
    assert_eq!(
        insert_object(&there, read_write_access(&alice), make_aes_key("late", true)),
        Err(Error::UserNotLoggedIn)
    );
    assert_eq!(
        insert_object(&there, read_write_access(&alice), make_aes_key("late", false)),
        Err(Error::UserNotLoggedIn)
    );
    let again = there.log_in(Role::User, Some("alice"), b"pw-alice");
    assert_eq!(again.err(), Some(Error::PinIncorrect));
    assert!(insert_object(&there, read_write_access(&bob), make_aes_key("his", true)).is_ok());

    // A new user with the same name is a different account.
    here.create_user(read_write_access(&officer), "alice", Role::User, b"pw-alice").unwrap();
    let other = there.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
    assert!(there.find(read_write_access(&other), &label_template("hers")).unwrap().is_empty());
    assert!(here.verify(&mut |_, _| {}).unwrap().faults.is_empty());
}

/// A user is deleted while logged in from another process, which has not yet noticed. The write transaction itself must
/// reject that user's write.
#[test]
fn write_by_just_deleted_user_is_rejected() {
    let fixture = TokenFixture::new();
    let (here, there) = (fixture.open_token(), fixture.open_token());
    let officer = here.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    let alice = there.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
    here.delete_user(read_write_access(&officer), "alice", false).unwrap();
    assert!(!alice.has_ended());
    assert_eq!(
        insert_object(&there, read_write_access(&alice), make_aes_key("late", true)),
        Err(Error::UserNotLoggedIn)
    );
}

#[test]
fn last_officer_cannot_be_deleted() {
    let fixture = TokenFixture::new();
    let (here, there) = (fixture.open_token(), fixture.open_token());
    let first = here.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    assert_eq!(here.delete_user(read_write_access(&first), "so", true), Err(Error::ActionProhibited));
    here.create_user(read_write_access(&first), "second", Role::Officer, b"pw-second").unwrap();
    let second = there.log_in(Role::Officer, Some("second"), b"pw-second").unwrap();
    assert_eq!(there.delete_user(read_write_access(&second), "so", false), Ok(0));
    // This process is still logged in as the deleted officer and has not noticed the deletion. Its writes must fail
    // anyway.
    assert_eq!(here.delete_user(read_write_access(&first), "second", false), Err(Error::UserNotLoggedIn));
    assert_eq!(
        here.create_user(read_write_access(&first), "x", Role::User, b"pw-x"),
        Err(Error::UserNotLoggedIn)
    );
    let user = there.log_in(Role::User, Some("bob"), b"pw-bob").unwrap();
    assert_eq!(there.delete_user(read_write_access(&user), "alice", false), Err(Error::UserNotLoggedIn));
    assert_eq!(there.delete_user(ANONYMOUS_ACCESS, "alice", false), Err(Error::UserNotLoggedIn));
    assert_eq!(there.delete_user(read_write_access(&second), "nobody", false), Err(Error::ArgumentsBad));
    assert_eq!(there.users().unwrap().len(), 4);
}
