//! Tests of conflict resolution when a user's keys and passwords change on partitioned hosts, case by case. Nothing may
//! be lost after the partition heals. (`histories` tests such changes in arbitrary order.)

use super::hosts::{Hosts, access, key, text};
use cryptoki_sys::CKA_LABEL;
use std::sync::Arc;
use strongroom_base::error::Error;
use strongroom_model::config::ResetPolicy;
use strongroom_model::token::Role;
use strongroom_token::audit::{Event, Note};
use strongroom_token::store::{Kind, ReadRecords};
use strongroom_token::{Login, Token};

const QUORUM: ResetPolicy = ResetPolicy::Quorum { threshold: 2 };
const POLICIES: [ResetPolicy; 3] = [ResetPolicy::Keeps, QUORUM, ResetPolicy::Destroys];

fn person(token: &Token, name: &str, password: &str) -> Arc<Login> {
    token.log_in(Role::User, Some(name), password.as_bytes()).unwrap()
}

fn refuses(token: &Token, name: &str, password: &str) {
    let login = token.log_in(Role::User, Some(name), password.as_bytes());
    assert_eq!(login.err(), Some(Error::PinIncorrect), "{password}");
}

fn make(token: &Token, login: &Arc<Login>, label: &str) {
    let made = key("apart", label, true);
    token.insert_all(access(login), vec![made], &|| Note::of(Event::Generate)).unwrap();
}

/// Replaces a user's temporary password with one that they choose. Returns the login with the new keys.
fn own(token: &Token, name: &str, given: &str, password: &str) -> Arc<Login> {
    let login = person(token, name, given);
    token.set_pin(access(&login), given.as_bytes(), password.as_bytes()).unwrap().expect("new keys")
}

/// Asserts that there is exactly one object for each label, and that it can be decrypted.
fn opens(token: &Token, login: &Arc<Login>, labels: &[&str]) {
    for label in labels {
        let found = token.find(access(login), &text(CKA_LABEL, label)).unwrap();
        assert_eq!(found.len(), 1, "{label} of {}", login.name);
        assert_eq!(token.object(access(login), found[0]).unwrap().value(), [7; 32], "{label}");
    }
}

/// Counts the data keys that an earlier login's keys can still decrypt.
fn opened_by(token: &Token, former: &Login) -> usize {
    let store = token.store().unwrap();
    let headers = store.list(Kind::Object).unwrap();
    let wrapped = |id| store.load_key(id, former.user).unwrap();
    headers
        .iter()
        .filter(|header| wrapped(header.id).is_some_and(|key| former.opens(header.id, &key)))
        .count()
}

#[test]
fn what_others_sealed_for_the_keys_of_before_is_his() {
    for policy in POLICIES {
        let hosts = Hosts::new(policy);
        let [here, there, third] = &hosts.tokens[..] else { panic!() };
        let given = person(here, "alice", "pw-0");
        make(here, &given, "old");
        hosts.settle();
        own(here, "alice", "pw-0", "hers");
        // The change has not reached the other host. There, alice still uses the earlier password, and bob shares a key
        // with her.
        let alice = person(there, "alice", "pw-0");
        make(there, &alice, "new");
        let old = there.find(access(&alice), &text(CKA_LABEL, "old")).unwrap()[0];
        for _ in 0..3 {
            there.modify(access(&alice), old, text(CKA_LABEL, "changed")).unwrap();
        }
        let bob = person(there, "bob", "pw-0");
        make(there, &bob, "his");
        let his = there.find(access(&bob), &text(CKA_LABEL, "his")).unwrap()[0];
        there.share(access(&bob), his, &["alice"]).unwrap();
        hosts.settle();
        assert_eq!(opened_by(third, &given), 3, "{policy:?}: they were sealed for the given keys");
        for token in &hosts.tokens {
            refuses(token, "alice", "pw-0");
            opens(token, &person(token, "alice", "hers"), &["new", "changed", "his"]);
        }
        hosts.settle();
        for token in &hosts.tokens {
            assert_eq!(
                opened_by(token, &given),
                0,
                "{policy:?}: who gave the password opens nothing of it any more"
            );
            opens(token, &person(token, "alice", "hers"), &["new", "changed", "his"]);
            assert!(token.verify(&mut |_, _| {}).unwrap().faults.is_empty());
        }
    }
}

#[test]
fn her_own_password_stays_when_an_officer_gave_one_elsewhere() {
    for policy in [ResetPolicy::Keeps, ResetPolicy::Destroys] {
        let hosts = Hosts::new(policy);
        let [here, there, third] = &hosts.tokens[..] else { panic!() };
        make(here, &person(here, "alice", "pw-0"), "old");
        hosts.settle();
        let alice = own(here, "alice", "pw-0", "hers");
        make(here, &alice, "here");
        let officer = hosts.officer(1);
        // However many resets there are, the password that came with new keys wins.
        for _ in 0..3 {
            there.reset_password(access(&officer), "alice", b"reset").unwrap();
        }
        make(there, &person(there, "alice", "reset"), "there");
        hosts.settle();
        for token in &hosts.tokens {
            refuses(token, "alice", "reset");
            // The first call recovers the objects that were created under the reset password.
            let _ = token.recall(access(&person(token, "alice", "hers")), b"reset");
            hosts.settle();
            let alice = person(token, "alice", "hers");
            opens(token, &alice, &["here", "there"]);
            // With policy `destroys`, the reset made the old object useless.
            let old = token.find(access(&alice), &text(CKA_LABEL, "old")).unwrap();
            assert_eq!(old.len(), usize::from(policy == ResetPolicy::Keeps), "{policy:?}");
        }
        // A reset after that replaces the user's own password.
        third.reset_password(access(&hosts.officer(2)), "alice", b"again").unwrap();
        hosts.settle();
        refuses(here, "alice", "hers");
        let left = if policy == ResetPolicy::Keeps { &["old", "here", "there"][..] } else { &[] };
        opens(here, &person(here, "alice", "again"), left);
    }
}

/// Alice sets a different password on each of two partitioned hosts. Returns the winning password, then the losing one.
fn two_of_her_own(hosts: &Hosts, passwords: [&'static str; 2]) -> [&'static str; 2] {
    for (token, password) in hosts.tokens.iter().zip(passwords) {
        let alice = own(token, "alice", "pw-0", password);
        make(token, &alice, password);
    }
    hosts.settle();
    let good =
        |password: &&str| hosts.tokens[2].log_in(Role::User, Some("alice"), password.as_bytes()).is_ok();
    let stays = passwords.iter().position(good).expect("one of them is good");
    [passwords[stays], passwords[1 - stays]]
}

#[test]
fn of_two_own_passwords_one_stays_and_no_key_is_lost() {
    for policy in POLICIES {
        let hosts = Hosts::new(policy);
        let [stays, other] = two_of_her_own(&hosts, ["first", "second"]);
        // Only the user can link the keys, with both passwords.
        let third = &hosts.tokens[2];
        refuses(third, "alice", other);
        third.recall(access(&person(third, "alice", stays)), other.as_bytes()).unwrap();
        hosts.settle();
        for token in &hosts.tokens {
            refuses(token, "alice", other);
            opens(token, &person(token, "alice", stays), &["first", "second"]);
        }
    }
}

#[test]
fn the_same_password_on_two_hosts_opens_what_was_made_on_both() {
    let hosts = Hosts::new(ResetPolicy::Destroys);
    two_of_her_own(&hosts, ["the same", "the same"]);
    for token in &hosts.tokens {
        let alice = person(token, "alice", "the same");
        let found = token.find(access(&alice), &text(CKA_LABEL, "the same")).unwrap();
        assert_eq!(found.len(), 2);
        for handle in found {
            assert_eq!(token.object(access(&alice), handle).unwrap().value(), [7; 32]);
        }
    }
}

#[test]
fn who_gives_a_password_does_not_come_by_keys_that_are_astray() {
    let hosts = Hosts::new(ResetPolicy::Destroys);
    let [stays, other] = two_of_her_own(&hosts, ["first", "second"]);
    let officer = hosts.officer(0);
    hosts.tokens[0].reset_password(access(&officer), "alice", b"given").unwrap();
    hosts.settle();
    for token in &hosts.tokens {
        for password in [other, stays] {
            refuses(token, "alice", password);
        }
        let given = person(token, "alice", "given");
        assert!(given.opens_nothing_of_before());
    }
}

/// Creates and deletes an officer, which rotates the reset key.
fn new_reset_key(hosts: &Hosts, host: usize) {
    let (token, officer) = (&hosts.tokens[host], hosts.officer(host));
    token.create_user(access(&officer), "late", Role::Officer, b"pw-0").unwrap();
    token.delete_user(access(&officer), "late", false).unwrap();
}

#[test]
fn every_password_can_be_reset_whatever_was_written_while_the_reset_key_changed() {
    for both in [false, true] {
        let hosts = Hosts::new(ResetPolicy::Keeps);
        let [here, there, _] = &hosts.tokens[..] else { panic!() };
        make(here, &person(here, "alice", "pw-0"), "hers");
        hosts.settle();
        new_reset_key(&hosts, 0);
        if both {
            new_reset_key(&hosts, 1);
        }
        // Many logins make the users' and the token's records there the newer ones.
        for _ in 0..3 {
            refuses(there, "alice", "wrong");
            person(there, "alice", "pw-0");
            assert!(there.log_in(Role::Officer, None, b"wrong").is_err());
            hosts.officer(1);
        }
        let bob = own(there, "bob", "pw-0", "his-own");
        make(there, &bob, "his");
        hosts.settle();
        // Bob's own keys are wrapped under the earlier reset key. Officers still have that one, too.
        for (host, token) in hosts.tokens.iter().enumerate() {
            for (name, label) in [("alice", "hers"), ("bob", "his")] {
                let password = format!("reset-{host}");
                token.reset_password(access(&hosts.officer(host)), name, password.as_bytes()).unwrap();
                opens(token, &person(token, name, &password), &[label]);
            }
            hosts.settle();
        }
    }
}

#[test]
fn copies_of_a_data_key_that_were_wrapped_anew_apart_all_open() {
    let hosts = Hosts::new(ResetPolicy::Destroys);
    let [here, there, _] = &hosts.tokens[..] else { panic!() };
    here.create_user(access(&hosts.officer(0)), "carol", Role::User, b"pw-0").unwrap();
    let carol = person(here, "carol", "pw-0");
    make(here, &carol, "hers");
    let hers = here.find(access(&carol), &text(CKA_LABEL, "hers")).unwrap()[0];
    here.share(access(&carol), hers, &["alice", "bob"]).unwrap();
    hosts.settle();
    let given = [person(here, "alice", "pw-0"), person(here, "bob", "pw-0")];
    // Neither change creates a new version of carol's key, so one of the two conflicting records is kept unchanged.
    own(here, "alice", "pw-0", "their-own");
    own(there, "bob", "pw-0", "their-own");
    for _ in 0..2 {
        hosts.settle();
        for token in &hosts.tokens {
            for name in ["alice", "bob"] {
                opens(token, &person(token, name, "their-own"), &["hers"]);
            }
        }
    }
    hosts.settle();
    for token in &hosts.tokens {
        assert!(given.iter().all(|given| opened_by(token, given) == 0));
    }
}

#[test]
fn two_users_of_one_name_are_told_apart() {
    let hosts = Hosts::new(ResetPolicy::Keeps);
    for (host, token) in hosts.tokens[..2].iter().enumerate() {
        let password = format!("pw-{host}");
        token.create_user(access(&hosts.officer(host)), "dave", Role::User, password.as_bytes()).unwrap();
        make(token, &person(token, "dave", &password), &password);
    }
    hosts.settle();
    let third = &hosts.tokens[2];
    let officer = hosts.officer(2);
    let twins: Vec<_> = third.users().unwrap().into_iter().filter(|user| user.name == "dave").collect();
    assert_eq!(twins.len(), 2);
    let hidden = twins.iter().map(|user| user.id).max().unwrap();
    assert_eq!(third.rename_user(access(&officer), &hidden.to_string(), "dave"), Err(Error::ArgumentsBad));
    third.rename_user(access(&officer), &hidden.to_string(), "david").unwrap();
    hosts.settle();
    for token in &hosts.tokens {
        let mut made = Vec::new();
        for name in ["dave", "david"] {
            let password = ["pw-0", "pw-1"]
                .into_iter()
                .find(|password| token.log_in(Role::User, Some(name), password.as_bytes()).is_ok());
            let password = password.expect("his password is what it was");
            opens(token, &person(token, name, password), &[password]);
            made.push(password);
        }
        made.sort_unstable();
        assert_eq!(made, ["pw-0", "pw-1"]);
    }
    // An officer may also delete one of the two, by id.
    third.delete_user(access(&officer), &hidden.to_string(), true).unwrap();
    assert!(third.user("david").unwrap().is_none() && third.user("dave").unwrap().is_some());
}
