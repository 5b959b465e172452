//! Tests of failed-login counting, including concurrent logins from many processes and threads.

use super::*;
use crate::records::user::{ReadUsers, User};
use strongroom_base::error::{Code, Error};
use strongroom_crypto::argon2id::probe::{computed, hold_until_shared};
use strongroom_store::{BodyKey, RecordKind};

fn load_user_record(token: &Token, name: &str) -> User {
    token.store().unwrap().user_named(name).unwrap().unwrap()
}

fn make_wrong_password(number: usize) -> Vec<u8> {
    format!("guess {number}").into_bytes()
}

#[test]
fn failures_count_across_processes() {
    let fixture = TokenFixture::new();
    let tokens = [fixture.open_token(), fixture.open_token()];
    tokens[0].log_in(Role::User, Some("bob"), b"pw-bob").unwrap();
    for attempt in 0..5 {
        let wrong = tokens[attempt % 2].log_in(Role::User, Some("bob"), &make_wrong_password(attempt));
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
fn run_concurrent_logins(fixture: &TokenFixture, password: fn(usize) -> Vec<u8>) -> Vec<Option<Error>> {
    let start = std::sync::Barrier::new(12);
    let attempt = |number| {
        let token = fixture.open_token();
        token.check_ready().unwrap();
        start.wait();
        token.log_in(Role::User, Some("bob"), &password(number)).err()
    };
    std::thread::scope(|scope| {
        let all: Vec<_> = (0..12).map(|number| scope.spawn(move || attempt(number))).collect();
        all.into_iter().map(|one| one.join().unwrap()).collect()
    })
}

#[test]
fn concurrent_correct_passwords_cause_no_lockout() {
    let fixture = TokenFixture::new();
    assert_eq!(run_concurrent_logins(&fixture, |_| b"pw-bob".into()), vec![None; 12]);
    let bob = fixture.open_token().users().unwrap().into_iter().find(|user| user.name == "bob").unwrap();
    assert!(!bob.locked && bob.failures == 0);
}

#[test]
fn concurrent_wrong_passwords_cannot_exceed_the_failure_limit() {
    let fixture = TokenFixture::new();
    let results = run_concurrent_logins(&fixture, make_wrong_password);
    let count = |error| results.iter().flatten().filter(|found| **found == error).count();
    assert_eq!((count(Error::PinIncorrect), count(Error::PinLocked)), (5, 7));
}

#[test]
fn repeated_wrong_password_counts_once_and_runs_kdf_once() {
    let fixture = TokenFixture::new();
    assert_eq!(
        run_concurrent_logins(&fixture, |_| make_wrong_password(0)),
        vec![Some(Error::PinIncorrect); 12]
    );
    let token = fixture.open_token();
    let salt = load_user_record(&token, "bob").kdf_params.salt;
    let before = computed(&salt);
    for _ in 0..20 {
        assert_eq!(
            token.log_in(Role::User, Some("bob"), &make_wrong_password(0)).err(),
            Some(Error::PinIncorrect)
        );
    }
    assert_eq!((load_user_record(&token, "bob").failures, computed(&salt) - before), (1, 1));
    token.log_in(Role::User, Some("bob"), b"pw-bob").unwrap();
    assert!(load_user_record(&token, "bob").failure_tags.is_empty());
}

#[test]
fn kdf_failure_does_not_count_as_failed_login() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let store = token.store().unwrap();
    let bob = || store.user_named("bob").unwrap().unwrap();
    // Give bob an invalid Argon2id memory cost. Hashing then fails as it would when memory is short, so the password is
    // never checked.
    let id = bob().header.id;
    store
        .write(|change| {
            let mut bob = change.user(id)?.unwrap();
            bob.kdf_params.memory_kib = 1;
            bob.save(change)
        })
        .unwrap();
    assert!(!matches!(
        Code::of_result(&token.log_in(Role::User, Some("bob"), b"pw-bob")),
        None | Some(Code::PinIncorrect | Code::PinLocked)
    ));
    assert_eq!(bob().failures, 0);
}

#[test]
fn concurrent_logins_share_one_key_derivation() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let salt = load_user_record(&token, "bob").kdf_params.salt;
    let before = computed(&salt);
    hold_until_shared(&salt, 100);
    let log_in = || token.log_in(Role::User, Some("bob"), b"pw-bob").map(drop);
    let results: Vec<_> = std::thread::scope(|scope| {
        let all: Vec<_> = (0..100).map(|_| scope.spawn(log_in)).collect();
        all.into_iter().map(|one| one.join().unwrap()).collect()
    });
    assert_eq!(results, vec![Ok(()); 100]);
    assert_eq!(computed(&salt) - before, 1);
}

#[test]
fn wrong_password_of_each_thread_is_counted() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let attempt = |number| token.log_in(Role::User, Some("bob"), &make_wrong_password(number)).err();
    let results: Vec<_> = std::thread::scope(|scope| {
        let all: Vec<_> = (0..12).map(|number| scope.spawn(move || attempt(number))).collect();
        all.into_iter().map(|one| one.join().unwrap()).collect()
    });
    let count = |error| results.iter().flatten().filter(|found| **found == error).count();
    assert_eq!((count(Error::PinIncorrect), count(Error::PinLocked)), (5, 7));
}

#[test]
fn login_retries_if_password_changes_during_key_derivation() {
    let fixture = TokenFixture::new();
    let (here, there) = (fixture.open_token(), fixture.open_token());
    let before = load_user_record(&here, "alice");
    let alice = there.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
    there.set_pin(read_write_access(&alice), b"pw-alice", b"her-own").unwrap();
    let store = here.store().unwrap();
    assert!(here.verify_password(&store, &before, b"her-own", None).is_ok(), "it is right now");
    assert_eq!(load_user_record(&here, "alice").failures, 0);
    assert_eq!(here.verify_password(&store, &before, b"pw-alice", None).err(), Some(Error::PinIncorrect));
    assert_eq!(load_user_record(&here, "alice").failures, 1, "it counts once");
}

/// Earlier builds counted each login attempt in field 14 of the user record, and a killed process could leave that
/// count behind. Such a leftover count must not contribute to a lockout.
#[test]
fn legacy_attempt_counter_is_ignored() {
    const LEGACY_ATTEMPT_COUNTER_FIELD: u64 = 14;
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let (store, id) = (token.store().unwrap(), load_user_record(&token, "bob").header.id);
    let with_attempts = |change: &mut strongroom_store::WriteTransaction<'_>| {
        let record = change.load(RecordKind::User, id)?.unwrap();
        let mut fields = Object::decode(&change.decrypt_body(&record, BodyKey::Seal)?)?;
        fields.set(LEGACY_ATTEMPT_COUNTER_FIELD, Value::Ulong(5));
        let next = strongroom_store::RecordHeader { version: record.header.version + 1, ..record.header };
        change.put(next, BodyKey::Seal, &fields.encode(), &[])
    };
    store.write(with_attempts).unwrap();
    // The record was written without index terms, so the user can be found only by id, not by name.
    let log_in = |password: &[u8]| token.log_in(Role::User, Some(&id.to_string()), password).err();
    for number in 0..4 {
        assert_eq!(log_in(&make_wrong_password(number)), Some(Error::PinIncorrect));
    }
    assert_eq!(log_in(b"pw-bob"), None);
}

/// Failed logins must still be counted when they cannot be stored at once. Here another connection holds the token
/// file's write lock, like a process stopped in the middle of a transaction.
#[test]
fn failures_are_counted_later_if_the_file_is_busy() {
    let fixture = TokenFixture::new();
    let token = Token::new(SlotConfig { max_failures: 2, ..fixture.config.clone() });
    let file = rusqlite::Connection::open(&fixture.config.path).unwrap();
    let try_login = |password: &[u8]| {
        strongroom_store::with_short_busy_timeout(|| token.log_in(Role::User, Some("bob"), password).err())
    };
    file.execute_batch("BEGIN IMMEDIATE").unwrap();
    assert_eq!(try_login(b"guess 0"), Some(Error::FunctionFailed));
    assert_eq!(try_login(b"pw-bob"), None, "a right one has nothing to write");
    for guess in [b"guess 1", b"guess 2"] {
        assert_eq!(try_login(guess), Some(Error::FunctionFailed));
    }
    assert_eq!(
        try_login(b"pw-bob"),
        Some(Error::FunctionFailed),
        "no further guess is told from a right one"
    );
    file.execute_batch("ROLLBACK").unwrap();
    assert_eq!(try_login(b"pw-bob"), Some(Error::PinLocked));
    assert_eq!(load_user_record(&token, "bob").failures, 2);
}
