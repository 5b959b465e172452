//! Tests of races between a password check and a concurrent password reset, password change or deletion.

use super::*;
use crate::token::records::user::ReadUsers;
use strongroom_model::config::ResetPolicy;

/// The officer acts while the user's C_SetPIN is running the KDF on the new password.
#[test]
fn an_officers_reset_or_deletion_is_the_later_word() {
    for policy in [ResetPolicy::Keeps, ResetPolicy::Destroys] {
        let house = House::of(policy, &[]);
        let (here, there) = (house.process(), house.process());
        let so = there.log_in(Role::Officer, None, OFFICER).unwrap();
        for deleted in [false, true] {
            let name = if deleted { "bob" } else { "alice" };
            let old = format!("pw-{name}");
            let alice = here.log_in(Role::User, Some(name), old.as_bytes()).unwrap();
            insert(&here, access(&alice), key(name, true)).unwrap();
            let named = [format!("{name}:{old}"), format!("{name}:her-own")];
            // In a session of the user, and in a public one.
            for session in [access(&alice), NOBODY] {
                let proved = here.prove_present(session, named[0].as_bytes(), named[1].as_bytes());
                let Ok((login, new)) = proved else { continue };
                assert_eq!(new, b"her-own");
                match deleted {
                    true => drop(there.delete_user(access(&so), name, true)),
                    false => there.reset_password(access(&so), name, b"the officer's").unwrap(),
                }
                assert_eq!(
                    here.change_own(&login, new, false).err(),
                    Some(Error::PinIncorrect),
                    "{policy:?} {name}"
                );
            }
            let log_in = |password: &[u8]| house.process().log_in(Role::User, Some(name), password);
            assert!(log_in(b"her-own").is_err() && log_in(old.as_bytes()).is_err());
            assert_eq!(log_in(b"the officer's").is_ok(), !deleted);
        }
        // In the reverse order the user changes it first, and the officer's later password wins.
        let user = here.log_in(Role::User, Some("user"), b"pw-user").unwrap();
        here.set_pin(access(&user), b"pw-user", b"her-own").unwrap();
        there.reset_password(access(&so), "user", b"the officer's").unwrap();
        assert!(here.log_in(Role::User, Some("user"), b"the officer's").is_ok());
        assert!(here.verify(&mut |_, _| {}).unwrap().faults.is_empty());
    }
}

#[test]
fn who_is_deleted_while_he_logs_in_is_not_let_in() {
    let house = House::of(ResetPolicy::Destroys, &["other"]);
    let (here, there) = (house.process(), house.process());
    let so = there.log_in(Role::Officer, Some("other"), b"pw-other").unwrap();
    let store = here.store().unwrap();
    for (name, role) in [("alice", Role::User), ("bob", Role::User), ("so", Role::Officer)] {
        let user = store.user_named(name).unwrap().unwrap();
        let password = if name == "so" { OFFICER.to_vec() } else { format!("pw-{name}").into_bytes() };
        let keys = here.prove(&store, &user, &password, None).unwrap();
        match name {
            // The reset gives the user new keys, and destroys the objects that the old ones protected.
            "bob" => there.reset_password(access(&so), name, b"the officer's").unwrap(),
            _ => drop(there.delete_user(access(&so), name, true).unwrap()),
        }
        let login = Arc::new(Login::new(store.token_id(), user, keys));
        assert_eq!(here.let_in(&store, login).err(), Some(Error::PinIncorrect), "{name}");
        assert!(here.log_in(role, Some(name), &password).is_err());
    }
    let other = here.log_in(Role::Officer, Some("other"), b"pw-other").unwrap();
    assert!(!other.ended());
}

/// Two callers change a password at the same time. Exactly one new password takes effect, and the user is not locked
/// out.
#[test]
fn of_two_new_passwords_at_once_one_holds() {
    let house = House::new();
    let news = [b"the first one", b"another one!!"];
    let change = |new: &[u8]| {
        let token = house.process();
        let alice = token.log_in(Role::User, Some("alice"), b"pw-alice")?;
        token.set_pin(access(&alice), b"pw-alice", new).map(drop)
    };
    let done: Vec<_> = std::thread::scope(|scope| {
        let both: Vec<_> = news.iter().map(|new| scope.spawn(|| change(*new))).collect();
        both.into_iter().map(|one| one.join().unwrap()).collect()
    });
    let token = house.process();
    let opens = news.map(|new| token.log_in(Role::User, Some("alice"), new).is_ok());
    assert_eq!(opens.iter().filter(|opens| **opens).count(), 1, "{done:?}");
    // The caller that got a success result has the working password.
    let believed = done.iter().zip(opens).filter(|(done, _)| done.is_ok());
    assert!(believed.clone().count() == 1 && believed.clone().all(|(_, opens)| opens), "{done:?}");
}
