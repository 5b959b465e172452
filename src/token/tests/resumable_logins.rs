//! Tests of resumable logins, which clients restore after a service restart.

use super::reset::login;
use super::*;
use std::path::PathBuf;
use std::time::Duration;

/// Returns whether resuming a login fails with `UserNotLoggedIn`.
fn is_resume_rejected(token: &Token, secret: &[u8], max_age: Option<Duration>) -> bool {
    token.resume_login(secret, max_age, None).is_err_and(|error| error == Error::UserNotLoggedIn)
}

/// Logs in as this user and saves the login so that it can be resumed after a service restart. Returns the client's
/// secret and the path of the saved file.
fn save_login(token: &Token, name: &str) -> (Vec<u8>, PathBuf) {
    let (secret, file) = token.save_resumable_login(&login(token, Role::User, name)).unwrap();
    (secret.to_vec(), file)
}

#[test]
fn resumed_login_can_access_the_users_objects() {
    let fixture = TokenFixture::new();
    let (before, after) = (fixture.open_token(), fixture.open_token());
    let user = login(&before, Role::User, "user");
    let key = insert_object(&before, read_write_access(&user), make_aes_key("mine", true)).unwrap();
    let id = before.resolve_handle(read_write_access(&user), key).unwrap().1.id().to_string();
    let (secret, file) = save_login(&before, "user");
    drop(before);
    let again = after.resume_login(&secret, None, None).unwrap();
    let found = after.find(read_write_access(&again), &label_template("mine")).unwrap();
    assert_eq!(after.resolve_handle(read_write_access(&again), found[0]).unwrap().1.id().to_string(), id);
    // The saved login file contains neither the client's secret nor the user's keys in plaintext.
    let content = std::fs::read(&file).unwrap();
    let has = |secret: &[u8]| content.windows(secret.len()).any(|bytes| bytes == secret);
    assert!(!has(&secret) && !has(&again.keys.wrapping_key) && !has(&again.keys.private));
    let mode = |path: &std::path::Path| {
        std::os::unix::fs::MetadataExt::mode(&std::fs::metadata(path).unwrap()) & 0o777
    };
    assert_eq!((mode(&file), mode(file.parent().unwrap())), (0o600, 0o700));
}

#[test]
fn tampered_or_expired_login_cannot_be_resumed() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let (secret, file) = save_login(&token, "user");
    assert!(is_resume_rejected(&token, &[7; 32], None), "a secret of nobody");
    assert!(is_resume_rejected(&token, &secret, Some(Duration::ZERO)), "a login that is too old");
    assert!(!is_resume_rejected(&token, &secret, Some(Duration::from_secs(60))));
    let content = std::fs::read(&file).unwrap();
    for place in 0..content.len() {
        let mut altered = content.clone();
        altered[place] ^= 1;
        std::fs::write(&file, altered).unwrap();
        assert!(is_resume_rejected(&token, &secret, None), "byte {place}");
    }
    std::fs::write(&file, &content[..20]).unwrap();
    assert!(is_resume_rejected(&token, &secret, None));

    // A different token refuses to resume the login, even if it has a user of the same name and a copy of the saved
    // login file.
    std::fs::write(&file, &content).unwrap();
    let other = TokenFixture::new();
    let other = other.open_token();
    let (_, other_file) = save_login(&other, "user");
    std::fs::copy(&file, other_file.with_file_name(file.file_name().unwrap())).unwrap();
    assert!(is_resume_rejected(&other, &secret, None));
}

#[test]
fn lock_or_key_renewal_invalidates_resumable_login() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let officer = login(&token, Role::Officer, "so");
    let (secret, file) = save_login(&token, "user");
    let content = std::fs::read(&file).unwrap();
    token.set_allowed_users(&["somebody else".into()]);
    assert!(token.resume_login(&secret, None, None).is_err(), "this client may not log in as the user");
    token.set_allowed_users(&[]);
    token.lock_user(read_write_access(&officer), "user").unwrap();
    assert!(is_resume_rejected(&token, &secret, None));
    token.unlock_user(read_write_access(&officer), "user").unwrap();
    std::fs::write(&file, content).unwrap();
    assert!(
        is_resume_rejected(&token, &secret, None),
        "a lock ends it for good, even if its file is put back"
    );
    let (secret, _) = save_login(&token, "user");
    let user = login(&token, Role::User, "user");
    token.change_password(read_write_access(&user), b"pw-user", b"pw-user", true).unwrap();
    assert!(is_resume_rejected(&token, &secret, None), "the user has new keys");

    let ended = login(&token, Role::User, "user");
    ended.end();
    assert!(token.save_resumable_login(&ended).is_err(), "what an officer ended is not kept");

    let (secret, file) = save_login(&token, "user");
    token.prune_resumable_logins(None);
    assert!(file.exists());
    token.prune_resumable_logins(Some(user.user));
    assert!(!file.exists() && is_resume_rejected(&token, &secret, None));
}

/// An older service (commit 02bb76b) wrote saved logins in a format without a logout counter. Clients must still be
/// able to resume those logins after an upgrade.
#[test]
fn login_saved_by_previous_release_survives_upgrade() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let user = login(&token, Role::User, "user");
    token.log_out_everywhere(user.user).unwrap();
    let (secret, file) = save_login(&token, "user");
    let head = &std::fs::read(&file).unwrap()[..40];
    let purpose = [b"strongroom kept login", head].concat();
    let key = strongroom_crypto::derive::hkdf_sha256(&user.token.0, &secret, &purpose, 32);
    let content = [head, &user.keys.wrap(&key).unwrap()].concat();
    std::fs::write(&file, &content).unwrap();
    assert!(!is_resume_rejected(&token, &secret, None));
    let officer = login(&token, Role::Officer, "so");
    token.lock_user(read_write_access(&officer), "user").unwrap();
    token.unlock_user(read_write_access(&officer), "user").unwrap();
    std::fs::write(&file, &content).unwrap();
    assert!(is_resume_rejected(&token, &secret, None));
}
