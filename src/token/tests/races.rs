//! Tests of races between a check and a concurrent change: of a password, of a user, or of the key under an id.

use super::session_copies::{READABLE, make_key, replace_by_other_key};
use super::*;
use crate::objects::rotation::rewrite_object;
use crate::records::user::ReadUsers;
use strongroom_model::config::ResetPolicy;
use strongroom_model::second_factor::Credential;

/// An officer resets the password or deletes the user while the user's C_SetPIN call is still running the KDF on the
/// new password.
#[test]
fn reset_or_deletion_wins_over_concurrent_password_change() {
    for policy in [ResetPolicy::Keeps, ResetPolicy::Destroys] {
        let fixture = TokenFixture::with_policy(policy, &[]);
        let (here, there) = (fixture.open_token(), fixture.open_token());
        let so = there.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
        for deleted in [false, true] {
            let name = if deleted { "bob" } else { "alice" };
            let old = format!("pw-{name}");
            let alice = here.log_in(Role::User, Some(name), old.as_bytes()).unwrap();
            insert_object(&here, read_write_access(&alice), make_aes_key(name, true)).unwrap();
            let named = [format!("{name}:{old}"), format!("{name}:her-own")];
            // Run the password change both in a session where the user is logged in, and in a session without a login.
            for session in [read_write_access(&alice), ANONYMOUS_ACCESS] {
                let proved = here.verify_old_password(session, named[0].as_bytes(), named[1].as_bytes());
                let Ok((login, new)) = proved else { continue };
                assert_eq!(new, b"her-own");
                match deleted {
                    true => drop(there.delete_user(read_write_access(&so), name, true)),
                    false => {
                        there.reset_password(read_write_access(&so), name, b"the officer's", false).unwrap();
                    }
                }
                assert_eq!(
                    here.change_own_password(&login, Credential::parse(new), false).err(),
                    Some(Error::PinIncorrect),
                    "{policy:?} {name}"
                );
            }
            let log_in = |password: &[u8]| fixture.open_token().log_in(Role::User, Some(name), password);
            assert!(log_in(b"her-own").is_err() && log_in(old.as_bytes()).is_err());
            assert_eq!(log_in(b"the officer's").is_ok(), !deleted);
        }
        // In the reverse order, the user changes the password first, and the officer's later reset wins.
        let user = here.log_in(Role::User, Some("user"), b"pw-user").unwrap();
        here.set_pin(read_write_access(&user), b"pw-user", b"her-own").unwrap();
        there.reset_password(read_write_access(&so), "user", b"the officer's", false).unwrap();
        assert!(here.log_in(Role::User, Some("user"), b"the officer's").is_ok());
        assert!(here.verify(&mut |_, _| {}).unwrap().faults.is_empty());
    }
}

#[test]
fn user_deleted_during_login_is_rejected() {
    let fixture = TokenFixture::with_policy(ResetPolicy::Destroys, &["other"]);
    let (here, there) = (fixture.open_token(), fixture.open_token());
    let so = there.log_in(Role::Officer, Some("other"), b"pw-other").unwrap();
    let store = here.store().unwrap();
    for (name, role) in [("alice", Role::User), ("bob", Role::User), ("so", Role::Officer)] {
        let user = store.user_named(name).unwrap().unwrap();
        let password = if name == "so" { OFFICER_PIN.to_vec() } else { format!("pw-{name}").into_bytes() };
        let keys = here.verify_password(&store, &user, &password, None).unwrap();
        match name {
            // Under this reset policy, resetting bob's password replaces his keys and destroys his objects.
            "bob" => {
                there.reset_password(read_write_access(&so), name, b"the officer's", false).unwrap();
            }
            _ => drop(there.delete_user(read_write_access(&so), name, true).unwrap()),
        }
        let login = Arc::new(Login::new(store.token_id(), user, keys));
        assert_eq!(here.register_login(&store, login).err(), Some(Error::PinIncorrect), "{name}");
        assert!(here.log_in(role, Some(name), &password).is_err());
    }
    let other = here.log_in(Role::Officer, Some("other"), b"pw-other").unwrap();
    assert!(!other.has_ended());
}

/// Two callers change a password at the same time. Exactly one new password takes effect, and the user is not locked
/// out.
#[test]
fn exactly_one_concurrent_password_change_succeeds() {
    let fixture = TokenFixture::new();
    let new_passwords = [b"the first one", b"another one!!"];
    let change = |new: &[u8]| {
        let token = fixture.open_token();
        let alice = token.log_in(Role::User, Some("alice"), b"pw-alice")?;
        token.set_pin(read_write_access(&alice), b"pw-alice", new).map(drop)
    };
    let results: Vec<_> = std::thread::scope(|scope| {
        let both: Vec<_> = new_passwords.iter().map(|new| scope.spawn(|| change(*new))).collect();
        both.into_iter().map(|one| one.join().unwrap()).collect()
    });
    let token = fixture.open_token();
    let opens = new_passwords.map(|new| token.log_in(Role::User, Some("alice"), new).is_ok());
    assert_eq!(opens.iter().filter(|opens| **opens).count(), 1, "{results:?}");
    // Exactly one password change reported success, and its new password is the one that works.
    let succeeded = results.iter().zip(opens).filter(|(results, _)| results.is_ok());
    assert!(succeeded.clone().count() == 1 && succeeded.clone().all(|(_, opens)| opens), "{results:?}");
}

#[test]
fn decision_about_one_key_is_not_applied_to_another_under_the_same_id() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let alice = token.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
    let access = read_write_access(&alice);
    let handle = insert_object(&token, access, make_key(1, READABLE)).unwrap();
    let seen = token.resolve_handle(access, handle).unwrap().0.unwrap();
    replace_by_other_key(&token, &alice, handle, make_key(2, &[(CKA_TOKEN, true), (CKA_DESTROYABLE, false)]));
    let rewritten =
        token.store().unwrap().write(|change| rewrite_object(change, &alice, &seen, seen.key.object(), &[]));
    assert_eq!(rewritten.err(), Some(Error::FunctionFailed));
    assert_eq!(token.destroy_records(access, &[seen]), Err(Error::FunctionFailed));
    assert!(token.object(access, handle).unwrap().flag(CKA_SENSITIVE));
}
