//! Tests of resumable logins, which clients restore after a service restart.

use super::reset::login;
use super::*;
use std::path::PathBuf;
use std::time::Duration;

/// Returns whether resuming a login fails with `UserNotLoggedIn`.
fn refused(token: &Token, secret: &[u8], most: Option<Duration>) -> bool {
    token.log_in_again(secret, most).is_err_and(|error| error == Error::UserNotLoggedIn)
}

/// Saves a resumable login for this user, and returns its secret and file.
fn kept(token: &Token, name: &str) -> (Vec<u8>, PathBuf) {
    let (secret, file) = token.keep_login(&login(token, Role::User, name)).unwrap();
    (secret.to_vec(), file)
}

#[test]
fn a_kept_login_opens_what_its_user_has() {
    let house = House::new();
    let (before, after) = (house.process(), house.process());
    let user = login(&before, Role::User, "user");
    let key = insert(&before, access(&user), key("mine", true)).unwrap();
    let id = before.resolve(access(&user), key).unwrap().1.id().to_string();
    let (secret, file) = kept(&before, "user");
    drop(before);
    let again = after.log_in_again(&secret, None).unwrap();
    let found = after.find(access(&again), &named("mine")).unwrap();
    assert_eq!(after.resolve(access(&again), found[0]).unwrap().1.id().to_string(), id);
    // The file contains neither the client's secret nor the user's keys in plaintext.
    let content = std::fs::read(&file).unwrap();
    let has = |secret: &[u8]| content.windows(secret.len()).any(|bytes| bytes == secret);
    assert!(!has(&secret) && !has(&again.keys.own) && !has(&again.keys.private));
    let mode = |path: &std::path::Path| {
        std::os::unix::fs::MetadataExt::mode(&std::fs::metadata(path).unwrap()) & 0o777
    };
    assert_eq!((mode(&file), mode(file.parent().unwrap())), (0o600, 0o700));
}

#[test]
fn a_login_that_is_altered_or_over_does_not_come_back() {
    let house = House::new();
    let token = house.process();
    let (secret, file) = kept(&token, "user");
    assert!(refused(&token, &[7; 32], None), "a secret of nobody");
    assert!(refused(&token, &secret, Some(Duration::ZERO)), "a login that is too old");
    assert!(!refused(&token, &secret, Some(Duration::from_secs(60))));
    let content = std::fs::read(&file).unwrap();
    for place in 0..content.len() {
        let mut altered = content.clone();
        altered[place] ^= 1;
        std::fs::write(&file, altered).unwrap();
        assert!(refused(&token, &secret, None), "byte {place}");
    }
    std::fs::write(&file, &content[..20]).unwrap();
    assert!(refused(&token, &secret, None));

    // Another token rejects the secret, even for the same user name and with a copy of the login file.
    std::fs::write(&file, &content).unwrap();
    let other = House::new();
    let other = other.process();
    let (_, theirs) = kept(&other, "user");
    std::fs::copy(&file, theirs.with_file_name(file.file_name().unwrap())).unwrap();
    assert!(refused(&other, &secret, None));
}

#[test]
fn a_kept_login_ends_with_what_ends_the_user() {
    let house = House::new();
    let token = house.process();
    let officer = login(&token, Role::Officer, "so");
    let (secret, file) = kept(&token, "user");
    let content = std::fs::read(&file).unwrap();
    token.admit_only(&["somebody else".into()]);
    assert!(token.log_in_again(&secret, None).is_err(), "this client may not log in as the user");
    token.admit_only(&[]);
    token.lock_user(access(&officer), "user").unwrap();
    assert!(refused(&token, &secret, None));
    token.unlock(access(&officer), "user").unwrap();
    std::fs::write(&file, content).unwrap();
    assert!(refused(&token, &secret, None), "a lock ends it for good, even if its file is put back");
    let (secret, _) = kept(&token, "user");
    let user = login(&token, Role::User, "user");
    token.change_password(access(&user), b"pw-user", b"pw-user", true).unwrap();
    assert!(refused(&token, &secret, None), "the user has new keys");

    let ended = login(&token, Role::User, "user");
    ended.end();
    assert!(token.keep_login(&ended).is_err(), "what an officer ended is not kept");

    let (secret, file) = kept(&token, "user");
    token.tidy_kept(None);
    assert!(file.exists());
    token.tidy_kept(Some(user.user));
    assert!(!file.exists() && refused(&token, &secret, None));
}

/// The service of 02bb76b wrote no logout counter into the file.
#[test]
fn a_login_that_the_previous_release_kept_survives_the_update() {
    let house = House::new();
    let token = house.process();
    let user = login(&token, Role::User, "user");
    token.log_out_everywhere(user.user).unwrap();
    let (secret, file) = kept(&token, "user");
    let head = &std::fs::read(&file).unwrap()[..40];
    let purpose = [b"strongroom kept login", head].concat();
    let key = strongroom_crypto::derive::hkdf_sha256(&user.token.0, &secret, &purpose, 32);
    let content = [head, &user.keys.wrap(&key).unwrap()].concat();
    std::fs::write(&file, &content).unwrap();
    assert!(!refused(&token, &secret, None));
    let officer = login(&token, Role::Officer, "so");
    token.lock_user(access(&officer), "user").unwrap();
    token.unlock(access(&officer), "user").unwrap();
    std::fs::write(&file, &content).unwrap();
    assert!(refused(&token, &secret, None));
}
