//! Deterministic tests of race conditions: the slot's state changes while a login is checking the password.

use super::*;
use crate::application::ApplicationHost;
use strongroom_model::config::SlotConfig;
use strongroom_token::{Access, AuditFilter, Token};

const OFFICER_PIN: &[u8] = b"officer-1";
const USER_PIN: &[u8] = b"pw-user";

/// Counts the user's logins and logouts in the audit log, including aggregated ones.
fn count_audited_logins_and_logouts(token: &Token) -> (u64, u64) {
    // Repeated logins are counted in memory until the next audit entry is written. Log in as the officer and write a
    // checkpoint to flush the counts.
    let officer = token.log_in(Role::Officer, None, OFFICER_PIN).expect("officer");
    let access = Access { login: Some(&officer), write: true, session: 0 };
    token.create_audit_checkpoint(access).expect("checkpoint");
    let user = token.resolve_audit_user(access, "user").expect("the user");
    let wanted = AuditFilter { user: Some(user), ..AuditFilter::default() };
    let (mut logins, mut logouts) = (0, 0);
    let visit = |entry: strongroom_token::audit::AuditEntry, _: &[u8]| {
        let counted = |name: &str| entry.details.get(name).map_or(0, |count| count.parse().expect("count"));
        if wanted.matches(&entry) {
            logins += u64::from(entry.event == "login") + counted("logins");
            logouts += u64::from(entry.event == "logout") + counted("logouts");
        }
        true
    };
    token.read_audit_log(access, 1, visit).expect("log");
    (logins, logouts)
}

#[test]
fn login_fails_if_state_changes_during_password_check() {
    let directory = tempfile::tempdir().unwrap();
    // Use a private library instance. Initialising the global one would capture the calls of other tests that run in
    // parallel.
    let host = ApplicationHost::new(vec![SlotConfig::for_test(directory.path())]).unwrap();
    let application = host.create_application().unwrap();
    application.initialize().unwrap();
    let library = application.library();
    let token = library.token(0).unwrap();
    token.initialize(OFFICER_PIN, "test").unwrap();
    let session = library.open_session(0, true).unwrap();
    library.login(session, CKU_SO, None, OFFICER_PIN).unwrap();
    library.init_pin(session, USER_PIN).unwrap();
    library.logout(session).unwrap();
    let now = |handle| library.session(handle).unwrap();
    let logged_in = || library.current_login(0).unwrap();

    // Another login completes during the password check: first a login with the same role, then one with a different
    // role.
    let authenticate = || token.log_in(Role::User, None, USER_PIN);
    let late = library.authenticate_and_set_login(now(session), Role::User, || {
        library.login(session, CKU_USER, None, USER_PIN).unwrap();
        authenticate()
    });
    assert_eq!(late.err(), Some(Error::UserAlreadyLoggedIn));
    assert!(logged_in().is_some());
    library.logout(session).unwrap();
    let late = library.authenticate_and_set_login(now(session), Role::User, || {
        let login = authenticate();
        library.login(session, CKU_SO, None, OFFICER_PIN).unwrap();
        login
    });
    assert_eq!(late.err(), Some(Error::UserAnotherAlreadyLoggedIn));
    library.logout(session).unwrap();

    // The session is closed during the password check. This is tested for the slot's only session, and for one of
    // several sessions.
    library.close_session(session).unwrap();
    for others in 0..2 {
        let closing = library.open_session(0, true).unwrap();
        (0..others).for_each(|_| assert!(library.open_session(0, true).is_ok()));
        let late = library.authenticate_and_set_login(now(closing), Role::User, || {
            let login = authenticate();
            library.close_session(closing).unwrap();
            login
        });
        assert_eq!(late.err(), Some(Error::SessionHandleInvalid));
        assert!(logged_in().is_none(), "nobody is logged in");
    }
    library.close_all_sessions(0).unwrap();

    // A read-only session is opened while an officer's password is checked.
    let session = library.open_session(0, true).unwrap();
    let mut reader = None;
    let late = library.authenticate_and_set_login(now(session), Role::Officer, || {
        reader = Some(library.open_session(0, false).unwrap());
        token.log_in(Role::Officer, None, OFFICER_PIN)
    });
    assert_eq!(late.err(), Some(Error::SessionReadOnlyExists));
    assert!(logged_in().is_none());
    library.close_session(reader.unwrap()).unwrap();

    // After a logged-in user is deleted, the stale login must not block a new login. The cleanup of stale logins must
    // not end a valid login.
    library.login(session, CKU_USER, None, USER_PIN).unwrap();
    assert!(!library.log_out_if(now(session), Login::has_ended), "the user still exists");
    assert!(logged_in().is_some());
    let officer = token.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    let access = Access { login: Some(&officer), write: true, session: 0 };
    token.delete_user(access, "user", true).unwrap();
    assert!(logged_in().is_none());
    library.login(session, CKU_SO, None, OFFICER_PIN).unwrap();
    assert_eq!(logged_in().unwrap().role, Role::Officer);
    library.logout(session).unwrap();
    assert_eq!(library.logout(session).err(), Some(Error::UserNotLoggedIn));

    let (logins, logouts) = count_audited_logins_and_logouts(token);
    assert_eq!((logins, logouts), (6, 6), "each one that the log tells of ends in it");
}
