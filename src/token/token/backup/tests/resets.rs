//! Tests that officers can, or cannot, reset a user's password after a restore.

use super::*;
use crate::token::records::user::ReadUsers;
use strongroom_model::config::ResetPolicy;

fn quorum() -> Site {
    Site::of(House::of(ResetPolicy::Quorum { threshold: 2 }, &["carol"]))
}

fn second_officer(token: &Token) -> Arc<Login> {
    token.log_in(Role::Officer, Some("carol"), b"pw-carol").unwrap()
}

#[test]
fn with_a_quorum_a_present_user_is_replaced_and_can_be_reset() {
    let site = quorum();
    let token = site.house.process();
    insert(&token, access(&person(&token, "alice")), key("hers", true)).unwrap();
    let file = site.back_up(&token);
    site.restore(&token, &file, What::User("alice"), true).unwrap();
    person(&token, "alice");
    let (boss, carol) = (officer(&token), second_officer(&token));
    token.request_reset(access(&boss), "alice").unwrap();
    token.approve_reset(access(&carol), "alice").unwrap();
    token.reset_password(access(&boss), "alice", b"forgot-the-old").unwrap();
    let alice = token.log_in(Role::User, Some("alice"), b"forgot-the-old").unwrap();
    assert_eq!(sees(&token, &alice, "hers"), 1);
    whole(&token);
}

#[test]
fn a_request_of_another_time_does_not_come_back() {
    let site = quorum();
    let token = site.house.process();
    let (boss, carol) = (officer(&token), second_officer(&token));
    token.request_reset(access(&boss), "alice").unwrap();
    token.approve_reset(access(&carol), "alice").unwrap();
    let file = site.back_up(&token);
    token.cancel_reset(access(&carol), "alice").unwrap();
    let refuses = |token: &Token| {
        let boss = officer(token);
        assert_eq!(token.pending_resets(access(&boss)).unwrap().len(), 0);
        let refused = token.reset_password(access(&boss), "alice", b"by one alone").err();
        assert_eq!(refused, Some(Error::ActionProhibited));
        whole(token);
    };
    for what in [What::Whole, What::User("alice")] {
        site.restore(&token, &file, what, true).unwrap();
        refuses(&token);
        let (_folder, config) = elsewhere();
        let there = Token::new(config);
        site.restore(&there, &file, what, false).unwrap();
        refuses(&there);
    }
}

/// The backup's officer was later deleted by another officer, who still holds the reset key from that time.
#[test]
fn an_officer_who_had_the_reset_key_of_then_provides_for_resets() {
    let site = Site::new();
    let token = site.house.process();
    token.create_user(access(&officer(&token)), "carol", Role::Officer, b"pw-carol").unwrap();
    let file = site.back_up(&token);
    let carol = second_officer(&token);
    let carol = token.set_pin(access(&carol), b"pw-carol", b"pw-carol").unwrap().expect("new keys");
    token.delete_user(access(&carol), "so", true).unwrap();
    token.delete_user(access(&carol), "alice", true).unwrap();
    let restored = restore(&site, &token, &carol, &file).unwrap();
    assert!(!restored.returned.without_reset);
    token.reset_password(access(&carol), "alice", b"forgot-the-old").unwrap();
    token.log_in(Role::User, Some("alice"), b"forgot-the-old").unwrap();
}

fn restore(site: &Site, token: &Token, officer: &Arc<Login>, file: &Path) -> Result<Restored> {
    let alice = What::User("alice");
    token.restore_backup(access(officer), file, &site.secrets, alice, Terms::default(), &mut quiet())
}

#[test]
fn keys_under_a_reset_key_that_nobody_here_knows_lie_under_none_until_the_user_changes_the_password() {
    let site = Site::new();
    let token = site.house.process();
    let first = person(&token, "alice");
    token.set_pin(access(&first), b"pw-alice", b"pw-alice").unwrap().expect("new keys");
    let file = site.back_up(&token);
    token.create_user(access(&officer(&token)), "dave", Role::Officer, b"pw-dave").unwrap();
    let dave = token.log_in(Role::Officer, Some("dave"), b"pw-dave").unwrap();
    token.delete_user(access(&dave), "so", true).unwrap();
    // Carol is created after the reset key was rotated, and ends up as the only officer.
    token.create_user(access(&dave), "carol", Role::Officer, b"pw-carol").unwrap();
    let carol = second_officer(&token);
    token.delete_user(access(&carol), "dave", true).unwrap();
    token.delete_user(access(&carol), "alice", true).unwrap();
    assert!(restore(&site, &token, &carol, &file).unwrap().returned.without_reset);
    let alice = person(&token, "alice");
    let record = token.store().unwrap().user(alice.user).unwrap().unwrap();
    assert_eq!(record.keys_for_reset, b"", "who left may have kept what opens them");
    let refused = token.reset_password(access(&carol), "alice", b"forgot-the-old").err();
    assert_eq!(refused, Some(Error::ActionProhibited));
    token.set_pin(access(&alice), b"pw-alice", b"her-next-one").unwrap();
    token.reset_password(access(&carol), "alice", b"forgot-the-old").unwrap();
    token.log_in(Role::User, Some("alice"), b"forgot-the-old").unwrap();
    whole(&token);
}
