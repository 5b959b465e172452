//! Tests of which logins a password change ends, and of locks by an officer.

use super::reset::{QUORUM, login, with_objects};
use super::*;
use strongroom_model::config::ResetPolicy;

const POLICIES: [ResetPolicy; 3] = [ResetPolicy::Keeps, QUORUM, ResetPolicy::Destroys];

fn alice(token: &Token) -> Arc<Login> {
    login(token, Role::User, "alice")
}

/// Makes a token pick up other processes' changes.
fn looks(token: &Token) {
    token.look(&token.store().unwrap()).unwrap();
}

/// Returns the number of private keys that this login can use.
fn opens(token: &Token, login: &Arc<Login>) -> usize {
    let found = token.find(access(login), &vec![(CKA_PRIVATE, Value::Bool(true))]).unwrap();
    found.iter().filter(|handle| token.key(access(login), **handle).is_ok()).count()
}

/// Returns an officer who may reset alice's password, after obtaining approval if the policy requires it.
fn approved(token: &Token, policy: ResetPolicy) -> Arc<Login> {
    let so = login(token, Role::Officer, "so");
    if policy == QUORUM {
        token.request_reset(access(&so), "alice").unwrap();
        token.approve_reset(access(&login(token, Role::Officer, "other")), "alice").unwrap();
    }
    so
}

#[test]
fn ones_own_new_password_ends_logins_when_it_is_told_to() {
    for policy in POLICIES {
        let house = with_objects(policy, &["other", "third"]);
        let (here, there) = (house.process(), house.process());
        // Replacing the temporary password always renews the keys.
        let mine = here.set_pin(access(&alice(&here)), b"pw-alice", b"pw-alice").unwrap().unwrap();
        let (hers, user) = (alice(&there), login(&there, Role::User, "user"));
        assert!(here.set_pin(access(&mine), b"pw-alice", b"pw-alice").unwrap().is_none());
        looks(&there);
        assert!(!hers.ended() && opens(&there, &hers) == 2, "{policy:?}: it goes on");

        let next = here.change_password(access(&mine), b"pw-alice", b"pw-alice", true).unwrap().unwrap();
        looks(&there);
        assert!(hers.ended() && !user.ended() && !next.ended(), "{policy:?}");
        assert_eq!(
            (opens(&there, &hers), opens(&here, &next), opens(&there, &user)),
            (0, 2, 1),
            "{policy:?}"
        );
        // Officers can still reset the password, and the objects survive as the policy specifies.
        let so = approved(&here, policy);
        here.reset_password(access(&so), "alice", b"pw-alice").unwrap();
        let left = if policy == ResetPolicy::Destroys { 0 } else { 2 };
        assert_eq!(opens(&here, &alice(&here)), left, "{policy:?}");
    }
}

#[test]
fn an_officers_new_password_ends_logins_when_it_is_told_to() {
    for policy in POLICIES {
        let house = with_objects(policy, &["other", "third"]);
        let (here, there) = (house.process(), house.process());
        let (hers, destroys) = (alice(&there), policy == ResetPolicy::Destroys);
        let so = approved(&here, policy);
        assert_eq!(here.give_password(access(&so), "alice", b"pw-alice", false), Ok(destroys));
        looks(&there);
        assert_eq!(hers.ended(), destroys, "{policy:?}");

        let (hers, so) = (alice(&there), approved(&here, policy));
        assert_eq!(here.give_password(access(&so), "alice", b"pw-alice", true), Ok(true));
        looks(&there);
        assert!(hers.ended(), "{policy:?}");
        let left = if destroys { 0 } else { 2 };
        assert_eq!((opens(&there, &hers), opens(&there, &alice(&there))), (0, left), "{policy:?}");
        // A later reset still works, and so does replacing its temporary password.
        let so = approved(&here, policy);
        here.reset_password(access(&so), "alice", b"pw-alice").unwrap();
        let own = here.set_pin(access(&alice(&here)), b"pw-alice", b"pw-alice").unwrap().unwrap();
        assert_eq!(opens(&here, &own), left, "{policy:?}");
    }
}

/// An officer holds shares of users' reset keys, which are encrypted for the officer's keys.
#[test]
fn an_officer_who_ends_their_logins_still_takes_part_in_resets() {
    let house = with_objects(QUORUM, &["other"]);
    let (here, there) = (house.process(), house.process());
    let elsewhere = login(&there, Role::Officer, "other");
    for _ in 0..2 {
        let other = login(&here, Role::Officer, "other");
        here.change_password(access(&other), b"pw-other", b"pw-other", true).unwrap().unwrap();
    }
    looks(&there);
    assert!(elsewhere.ended());
    let so = approved(&here, QUORUM);
    here.reset_password(access(&so), "alice", b"pw-alice").unwrap();
    assert_eq!(opens(&here, &alice(&here)), 2);
}

#[test]
fn an_officer_stops_a_user_at_once_and_nothing_is_lost() {
    for policy in POLICIES {
        let house = with_objects(policy, &["other", "third"]);
        let (here, there) = (house.process(), house.process());
        let (hers, so) = (alice(&there), login(&here, Role::Officer, "so"));
        assert_eq!(here.lock_user(access(&hers), "user"), Err(Error::UserNotLoggedIn));
        assert_eq!(here.lock_user(access(&so), "so"), Err(Error::ActionProhibited));
        here.lock_user(access(&so), "alice").unwrap();
        // Her writes are rejected even before her process polls the file.
        assert_eq!(insert(&there, access(&hers), key("late", true)), Err(Error::UserNotLoggedIn));
        looks(&there);
        assert!(hers.ended() && opens(&there, &hers) == 0, "{policy:?}");
        let again = || there.log_in(Role::User, Some("alice"), b"pw-alice").err();
        assert_eq!(again(), Some(Error::PinLocked));
        let seen = here.user("alice").unwrap().unwrap();
        assert!(seen.locked && seen.failures == house.config.max_failures);
        here.unlock(access(&so), "alice").unwrap();
        assert_eq!((again(), opens(&there, &alice(&there))), (None, 2), "{policy:?}");
        assert!(hers.ended(), "the old login stays ended");
    }
}

/// Two hosts changed alice's record independently, and the version without the lock won.
#[test]
fn a_lock_outlives_a_password_that_was_chosen_on_another_host() {
    use crate::token::cluster::reconciliation::inherit;
    let house = House::new();
    let token = house.process();
    let (store, so) = (token.store().unwrap(), login(&token, Role::Officer, "so"));
    let id = alice(&token).user;
    let before = store.whole(id).unwrap().unwrap();
    token.lock_user(access(&so), "alice").unwrap();
    let locked = store.whole(id).unwrap().unwrap();
    store.write(|change| change.adopt(&before)).unwrap();
    for _ in 0..3 {
        token.change_password(access(&alice(&token)), b"pw-alice", b"pw-alice", true).unwrap();
    }
    let (thief, is_locked) = (alice(&token), || token.user("alice").unwrap().unwrap().locked);
    store.write(|change| inherit(change, &locked)).unwrap();
    assert!(is_locked());
    token.unlock(access(&so), "alice").unwrap();
    looks(&token);
    assert!(thief.ended());
    store.write(|change| inherit(change, &locked)).unwrap();
    assert!(!is_locked(), "the officer knew of that lock");
}
