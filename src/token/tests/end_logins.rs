//! Tests of which logins are ended by a password change or reset, and by an officer locking an account.

use super::reset::{QUORUM, fixture_with_objects, login};
use super::*;
use strongroom_model::config::ResetPolicy;

const ALL_RESET_POLICIES: [ResetPolicy; 3] = [ResetPolicy::Keeps, QUORUM, ResetPolicy::Destroys];

fn log_in_alice(token: &Token) -> Arc<Login> {
    login(token, Role::User, "alice")
}

/// Makes a token pick up other processes' changes.
fn refresh_token_cache(token: &Token) {
    token.refresh_cache(&token.store().unwrap()).unwrap();
}

/// Returns the number of private keys that this login can use.
fn usable_key_count(token: &Token, login: &Arc<Login>) -> usize {
    let found = token.find(read_write_access(login), &vec![(CKA_PRIVATE, Value::Bool(true))]).unwrap();
    found.iter().filter(|handle| token.key(read_write_access(login), **handle).is_ok()).count()
}

/// Logs in an officer who may reset alice's password. Under the `quorum` reset policy, it first obtains another
/// officer's approval.
fn log_in_officer_with_reset_approval(token: &Token, policy: ResetPolicy) -> Arc<Login> {
    let so = login(token, Role::Officer, "so");
    if policy == QUORUM {
        token.request_reset(read_write_access(&so), "alice").unwrap();
        token.approve_reset(read_write_access(&login(token, Role::Officer, "other")), "alice", None).unwrap();
    }
    so
}

#[test]
fn password_change_ends_logins_on_request() {
    for policy in ALL_RESET_POLICIES {
        let fixture = fixture_with_objects(policy, &["other", "third"]);
        let (here, there) = (fixture.open_token(), fixture.open_token());
        // Replace alice's temporary password first, because that change always regenerates her keys and ends her other
        // logins.
        let mine =
            here.set_pin(read_write_access(&log_in_alice(&here)), b"pw-alice", b"pw-alice").unwrap().unwrap();
        let (hers, user) = (log_in_alice(&there), login(&there, Role::User, "user"));
        assert!(here.set_pin(read_write_access(&mine), b"pw-alice", b"pw-alice").unwrap().is_none());
        refresh_token_cache(&there);
        assert!(!hers.has_ended() && usable_key_count(&there, &hers) == 2, "{policy:?}: it goes on");

        let next =
            here.change_password(read_write_access(&mine), b"pw-alice", b"pw-alice", true).unwrap().unwrap();
        refresh_token_cache(&there);
        assert!(hers.has_ended() && !user.has_ended() && !next.has_ended(), "{policy:?}");
        assert_eq!(
            (
                usable_key_count(&there, &hers),
                usable_key_count(&here, &next),
                usable_key_count(&there, &user)
            ),
            (0, 2, 1),
            "{policy:?}"
        );
        // An officer can still reset alice's password. Her objects survive, except under the `destroys` reset policy.
        let so = log_in_officer_with_reset_approval(&here, policy);
        here.reset_password(read_write_access(&so), "alice", b"pw-alice", false).unwrap();
        let left = if policy == ResetPolicy::Destroys { 0 } else { 2 };
        assert_eq!(usable_key_count(&here, &log_in_alice(&here)), left, "{policy:?}");
    }
}

#[test]
fn password_reset_ends_logins_on_request() {
    for policy in ALL_RESET_POLICIES {
        let fixture = fixture_with_objects(policy, &["other", "third"]);
        let (here, there) = (fixture.open_token(), fixture.open_token());
        let (hers, destroys) = (log_in_alice(&there), policy == ResetPolicy::Destroys);
        let so = log_in_officer_with_reset_approval(&here, policy);
        assert_eq!(here.reset_password(read_write_access(&so), "alice", b"pw-alice", false), Ok(destroys));
        refresh_token_cache(&there);
        assert_eq!(hers.has_ended(), destroys, "{policy:?}");

        let (hers, so) = (log_in_alice(&there), log_in_officer_with_reset_approval(&here, policy));
        assert_eq!(here.reset_password(read_write_access(&so), "alice", b"pw-alice", true), Ok(true));
        refresh_token_cache(&there);
        assert!(hers.has_ended(), "{policy:?}");
        let left = if destroys { 0 } else { 2 };
        assert_eq!(
            (usable_key_count(&there, &hers), usable_key_count(&there, &log_in_alice(&there))),
            (0, left),
            "{policy:?}"
        );
        // A later password reset still works, and alice can then replace the temporary password as usual.
        let so = log_in_officer_with_reset_approval(&here, policy);
        here.reset_password(read_write_access(&so), "alice", b"pw-alice", false).unwrap();
        let own =
            here.set_pin(read_write_access(&log_in_alice(&here)), b"pw-alice", b"pw-alice").unwrap().unwrap();
        assert_eq!(usable_key_count(&here, &own), left, "{policy:?}");
    }
}

/// Each officer holds Shamir shares for resetting users' passwords, encrypted under that officer's own keys. The shares
/// must remain usable after a password change replaces those keys.
#[test]
fn officer_keeps_reset_shares_after_ending_own_logins() {
    let fixture = fixture_with_objects(QUORUM, &["other"]);
    let (here, there) = (fixture.open_token(), fixture.open_token());
    let elsewhere = login(&there, Role::Officer, "other");
    for _ in 0..2 {
        let other = login(&here, Role::Officer, "other");
        here.change_password(read_write_access(&other), b"pw-other", b"pw-other", true).unwrap().unwrap();
    }
    refresh_token_cache(&there);
    assert!(elsewhere.has_ended());
    let so = log_in_officer_with_reset_approval(&here, QUORUM);
    here.reset_password(read_write_access(&so), "alice", b"pw-alice", false).unwrap();
    assert_eq!(usable_key_count(&here, &log_in_alice(&here)), 2);
}

#[test]
fn officer_lock_takes_effect_immediately_and_loses_no_keys() {
    for policy in ALL_RESET_POLICIES {
        let fixture = fixture_with_objects(policy, &["other", "third"]);
        let (here, there) = (fixture.open_token(), fixture.open_token());
        let (hers, so) = (log_in_alice(&there), login(&here, Role::Officer, "so"));
        assert_eq!(here.lock_user(read_write_access(&hers), "user"), Err(Error::UserNotLoggedIn));
        assert_eq!(here.lock_user(read_write_access(&so), "so"), Err(Error::ActionProhibited));
        here.lock_user(read_write_access(&so), "alice").unwrap();
        // Alice's writes are rejected even before her process has noticed that her account is locked.
        assert_eq!(
            insert_object(&there, read_write_access(&hers), make_aes_key("late", true)),
            Err(Error::UserNotLoggedIn)
        );
        refresh_token_cache(&there);
        assert!(hers.has_ended() && usable_key_count(&there, &hers) == 0, "{policy:?}");
        let again = || there.log_in(Role::User, Some("alice"), b"pw-alice").err();
        assert_eq!(again(), Some(Error::PinLocked));
        let seen = here.user("alice").unwrap().unwrap();
        assert!(seen.locked && seen.failures == fixture.config.max_failures);
        here.unlock_user(read_write_access(&so), "alice").unwrap();
        assert_eq!((again(), usable_key_count(&there, &log_in_alice(&there))), (None, 2), "{policy:?}");
        assert!(hers.has_ended(), "the old login stays ended");
    }
}

/// Simulates a replication conflict: one host locks alice's account while another changes her password, and the
/// password change wins. The account must still end up locked.
#[test]
fn officer_lock_survives_conflicting_password_change() {
    use crate::accounts::reconciliation::merge_discarded_version;
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let (store, so) = (token.store().unwrap(), login(&token, Role::Officer, "so"));
    let id = log_in_alice(&token).user;
    let before = store.full_record(id).unwrap().unwrap();
    token.lock_user(read_write_access(&so), "alice").unwrap();
    let locked = store.full_record(id).unwrap().unwrap();
    store.write(|change| change.apply_remote(&before)).unwrap();
    for _ in 0..3 {
        token
            .change_password(read_write_access(&log_in_alice(&token)), b"pw-alice", b"pw-alice", true)
            .unwrap();
    }
    let (thief, is_locked) = (log_in_alice(&token), || token.user("alice").unwrap().unwrap().locked);
    store.write(|change| merge_discarded_version(change, &locked)).unwrap();
    assert!(is_locked());
    token.unlock_user(read_write_access(&so), "alice").unwrap();
    refresh_token_cache(&token);
    assert!(thief.has_ended());
    store.write(|change| merge_discarded_version(change, &locked)).unwrap();
    assert!(!is_locked(), "the officer knew of that lock");
}

#[test]
fn a_blocked_change_to_a_damaged_user_ends_only_that_users_logins() {
    let fixture = fixture_with_objects(ResetPolicy::Keeps, &["other", "third"]);
    let token = fixture.open_token();
    let (hers, user) = (log_in_alice(&token), login(&token, Role::User, "user"));
    let file = rusqlite::Connection::open(&fixture.config.path).unwrap();
    assert_eq!(file.execute("UPDATE records SET body = x'00' WHERE id = ?", [hers.user.0]), Ok(1));
    token.store().unwrap().write(|change| change.invalidate_cached_record(hers.user)).unwrap();
    refresh_token_cache(&token);
    assert!(hers.has_ended());
    assert_eq!(usable_key_count(&token, &user), 1);
}
