//! Tests of failed-login counting, including concurrent logins from many processes and threads.

use super::*;
use crate::store::{BodyKey, Kind};
use crate::token::records::user::{ReadUsers, User};
use strongroom_crypto::argon2id::probe::computed;

fn record(token: &Token, name: &str) -> User {
    token.store().unwrap().user_named(name).unwrap().unwrap()
}

fn guess(number: usize) -> Vec<u8> {
    format!("guess {number}").into_bytes()
}

#[test]
fn failures_count_across_processes() {
    let house = House::new();
    let tokens = [house.process(), house.process()];
    tokens[0].log_in(Role::User, Some("bob"), b"pw-bob").unwrap();
    for attempt in 0..5 {
        let wrong = tokens[attempt % 2].log_in(Role::User, Some("bob"), &guess(attempt));
        assert_eq!(wrong.err(), Some(Error::PinIncorrect), "attempt {attempt}");
    }
    for token in &tokens {
        assert_eq!(token.log_in(Role::User, Some("bob"), b"pw-bob").err(), Some(Error::PinLocked));
        assert!(token.log_in(Role::User, Some("alice"), b"pw-alice").is_ok(), "others are not locked");
    }
    let bob = tokens[1].users().unwrap().into_iter().find(|user| user.name == "bob").unwrap();
    assert!(bob.locked && bob.failures == 5);
}

/// Logs in as bob from 12 simulated processes at once, and returns their errors.
fn logins_at_once(house: &House, password: fn(usize) -> Vec<u8>) -> Vec<Option<Error>> {
    let start = std::sync::Barrier::new(12);
    let attempt = |number| {
        let token = house.process();
        token.ready().unwrap();
        start.wait();
        token.log_in(Role::User, Some("bob"), &password(number)).err()
    };
    std::thread::scope(|scope| {
        let all: Vec<_> = (0..12).map(|number| scope.spawn(move || attempt(number))).collect();
        all.into_iter().map(|one| one.join().unwrap()).collect()
    })
}

#[test]
fn right_passwords_at_once_lock_nobody() {
    let house = House::new();
    assert_eq!(logins_at_once(&house, |_| b"pw-bob".into()), vec![None; 12]);
    let bob = house.process().users().unwrap().into_iter().find(|user| user.name == "bob").unwrap();
    assert!(!bob.locked && bob.failures == 0);
}

#[test]
fn wrong_passwords_at_once_are_tried_no_more_often_than_one_after_another() {
    let house = House::new();
    let answers = logins_at_once(&house, guess);
    let count = |error| answers.iter().filter(|answer| **answer == Some(error)).count();
    assert_eq!((count(Error::PinIncorrect), count(Error::PinLocked)), (5, 7));
}

#[test]
fn one_wrong_password_counts_once_and_is_stretched_once() {
    let house = House::new();
    assert_eq!(logins_at_once(&house, |_| guess(0)), vec![Some(Error::PinIncorrect); 12]);
    let token = house.process();
    let salt = record(&token, "bob").stretch.salt;
    let before = computed(&salt);
    for _ in 0..20 {
        assert_eq!(token.log_in(Role::User, Some("bob"), &guess(0)).err(), Some(Error::PinIncorrect));
    }
    assert_eq!((record(&token, "bob").failures, computed(&salt) - before), (1, 1));
    token.log_in(Role::User, Some("bob"), b"pw-bob").unwrap();
    assert!(record(&token, "bob").failure_tags.is_empty());
}

#[test]
fn a_login_without_the_memory_to_try_is_no_wrong_guess() {
    let house = House::new();
    let token = house.process();
    let store = token.store().unwrap();
    let bob = || store.user_named("bob").unwrap().unwrap();
    // Argon2id rejects this cost, as it does when memory is short, so the password is never checked.
    let id = bob().header.id;
    store
        .write(|change| {
            let mut bob = change.user(id)?.unwrap();
            bob.stretch.memory_kib = 1;
            bob.save(change)
        })
        .unwrap();
    assert!(!matches!(
        token.log_in(Role::User, Some("bob"), b"pw-bob").err(),
        None | Some(Error::PinIncorrect | Error::PinLocked)
    ));
    assert_eq!(bob().failures, 0);
}

#[test]
fn threads_that_log_in_together_stretch_the_password_once() {
    let house = House::new();
    let token = house.process();
    let salt = record(&token, "bob").stretch.salt;
    let before = computed(&salt);
    let start = std::sync::Barrier::new(100);
    let log_in = || {
        start.wait();
        token.log_in(Role::User, Some("bob"), b"pw-bob").map(drop)
    };
    let answers: Vec<_> = std::thread::scope(|scope| {
        let all: Vec<_> = (0..100).map(|_| scope.spawn(log_in)).collect();
        all.into_iter().map(|one| one.join().unwrap()).collect()
    });
    assert_eq!(answers, vec![Ok(()); 100]);
    // One derivation is enough. A thread that came a moment too late may have made another.
    let derivations = computed(&salt) - before;
    assert!((1..=4).contains(&derivations), "{derivations}");
}

#[test]
fn each_thread_with_a_wrong_password_counts() {
    let house = House::new();
    let token = house.process();
    let attempt = |number| token.log_in(Role::User, Some("bob"), &guess(number)).err();
    let answers: Vec<_> = std::thread::scope(|scope| {
        let all: Vec<_> = (0..12).map(|number| scope.spawn(move || attempt(number))).collect();
        all.into_iter().map(|one| one.join().unwrap()).collect()
    });
    let count = |error| answers.iter().filter(|answer| **answer == Some(error)).count();
    assert_eq!((count(Error::PinIncorrect), count(Error::PinLocked)), (5, 7));
}

#[test]
fn a_password_that_is_changed_while_the_old_one_is_stretched_is_tried_again() {
    let house = House::new();
    let (here, there) = (house.process(), house.process());
    let before = record(&here, "alice");
    let alice = there.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
    there.set_pin(access(&alice), b"pw-alice", b"her-own").unwrap();
    let store = here.store().unwrap();
    assert!(here.prove(&store, &before, b"her-own", None).is_ok(), "it is right now");
    assert_eq!(record(&here, "alice").failures, 0);
    assert_eq!(here.prove(&store, &before, b"pw-alice", None).err(), Some(Error::PinIncorrect));
    assert_eq!(record(&here, "alice").failures, 1, "it counts once");
}

/// Earlier builds counted an attempt in field 14 before checking it, and left the count behind if they were killed.
#[test]
fn attempts_that_an_earlier_build_left_are_nothing() {
    const ATTEMPTS: u64 = 14;
    let house = House::new();
    let token = house.process();
    let (store, id) = (token.store().unwrap(), record(&token, "bob").header.id);
    let with_attempts = |change: &mut crate::store::Change<'_>| {
        let record = change.load(Kind::User, id)?.unwrap();
        let mut fields = Object::decode(&change.open_body(&record, BodyKey::Seal)?)?;
        fields.set(ATTEMPTS, Value::Ulong(5));
        let next = crate::store::Header { version: record.header.version + 1, ..record.header };
        change.put(next, BodyKey::Seal, &fields.encode(), &[])
    };
    store.write(with_attempts).unwrap();
    // The record was written without its terms, so it is found only by its id.
    let log_in = |password: &[u8]| token.log_in(Role::User, Some(&id.to_string()), password).err();
    for number in 0..4 {
        assert_eq!(log_in(&guess(number)), Some(Error::PinIncorrect));
    }
    assert_eq!(log_in(b"pw-bob"), None);
}

/// Another connection holds the file, like a process that was stopped in the middle of a change.
#[test]
fn wrong_passwords_that_cannot_be_written_count_later() {
    let house = House::new();
    let token = Token::new(SlotConfig { max_failures: 2, ..house.config.clone() });
    let file = rusqlite::Connection::open(&house.config.path).unwrap();
    let briefly =
        |password: &[u8]| crate::store::briefly(|| token.log_in(Role::User, Some("bob"), password).err());
    file.execute_batch("BEGIN IMMEDIATE").unwrap();
    assert_eq!(briefly(b"guess 0"), Some(Error::FunctionFailed));
    assert_eq!(briefly(b"pw-bob"), None, "a right one has nothing to write");
    for guess in [b"guess 1", b"guess 2"] {
        assert_eq!(briefly(guess), Some(Error::FunctionFailed));
    }
    assert_eq!(briefly(b"pw-bob"), Some(Error::FunctionFailed), "no further guess is told from a right one");
    file.execute_batch("ROLLBACK").unwrap();
    assert_eq!(briefly(b"pw-bob"), Some(Error::PinLocked));
    assert_eq!(record(&token, "bob").failures, 2);
}
