//! Tests of isolation between applications that share a token in one process. They affect each other only through the
//! token file.

use super::*;
use crate::OperationOutput;
use cryptoki_sys::*;
use strongroom_base::error::Result;
use strongroom_model::Purpose;
use strongroom_model::mechanism::{Params, find};
use strongroom_model::object::{Template, Value};
use strongroom_model::token::Role;
use strongroom_token::Access;

const OFFICER_PIN: &[u8] = b"officer-1";
const USER_PIN: &[u8] = b"pw-user";

/// Creates an `ApplicationHost` in a temporary directory, with an initialised token and one user.
fn create_initialized_host() -> (tempfile::TempDir, ApplicationHost) {
    let directory = tempfile::tempdir().unwrap();
    let host = ApplicationHost::new(vec![SlotConfig::for_test(directory.path())]).unwrap();
    let initializer = initialized_application(&host);
    let refused = initializer.run(|| Library::current().unwrap().init_token(0, OFFICER_PIN, "a client's"));
    assert_eq!(refused, Err(Error::ActionProhibited));
    initializer.mark_privileged();
    initializer.run(|| {
        let library = Library::current().unwrap();
        library.init_token(0, OFFICER_PIN, "shared").unwrap();
        let session = library.open_session(0, true).unwrap();
        library.login(session, CKU_SO, None, OFFICER_PIN).unwrap();
        library.init_pin(session, USER_PIN).unwrap();
    });
    drop(initializer);
    (directory, host)
}

fn initialized_application(host: &ApplicationHost) -> Application<'_> {
    let application = host.create_application().unwrap();
    application.initialize().unwrap();
    application
}

/// Runs `f` in the context of an application.
fn call_as_application<T>(application: &Application<'_>, f: impl FnOnce(&'static Library) -> T) -> T {
    application.run(|| f(Library::current().unwrap()))
}

fn open_session(application: &Application<'_>) -> u64 {
    call_as_application(application, |library| library.open_session(0, true).unwrap())
}

fn log_in(application: &Application<'_>, session: u64) {
    call_as_application(application, |library| library.login(session, CKU_USER, None, USER_PIN).unwrap());
}

fn generate_aes_key(application: &Application<'_>, session: u64, more: Template) -> Result<u64> {
    let template = [vec![(CKA_VALUE_LEN, Value::Ulong(32))], more].concat();
    let row = find(CKM_AES_KEY_GEN).unwrap();
    call_as_application(application, |library| library.generate_key(session, row, Params::None, template))
}

fn find_secret_keys(application: &Application<'_>, session: u64) -> Vec<u64> {
    let secret = vec![(CKA_CLASS, Value::Ulong(CKO_SECRET_KEY))];
    call_as_application(application, |library| {
        library.find_init(session, secret).unwrap();
        let found = library.find(session, 100).unwrap();
        library.find_final(session).unwrap();
        found
    })
}

fn try_start_encryption(application: &Application<'_>, session: u64, key: u64) -> Result<()> {
    let row = find(CKM_AES_ECB).unwrap();
    call_as_application(application, |library| {
        library.start(session, Purpose::Encrypt, row, &mut Params::None, Some(key))?;
        library.stop(session, Purpose::Encrypt)
    })
}

#[test]
fn logins_sessions_and_session_objects_are_isolated() {
    let (_directory, host) = create_initialized_host();
    let (first, second) = (initialized_application(&host), initialized_application(&host));
    let (one, other) = (open_session(&first), open_session(&second));
    log_in(&first, one);
    let logged_in =
        |application| call_as_application(application, |library| library.current_login(0).unwrap().is_some());
    assert!(logged_in(&first) && !logged_in(&second));

    let key = generate_aes_key(&first, one, vec![]).unwrap();
    assert_eq!(find_secret_keys(&first, one), [key]);
    assert_eq!(generate_aes_key(&second, other, vec![]).err(), Some(Error::UserNotLoggedIn));
    log_in(&second, other);
    assert!(find_secret_keys(&second, other).is_empty(), "the same user, and still another's session object");
    assert_eq!(try_start_encryption(&second, other, key).err(), Some(Error::KeyHandleInvalid));
    // Open another session, whose handle is valid only in the first application.
    let more = open_session(&first);
    assert_eq!(try_start_encryption(&second, more, key).err(), Some(Error::SessionHandleInvalid));

    let own = generate_aes_key(&second, other, vec![]).unwrap();
    let generation = || second.library.slots.read()[0].token.key_cache_generation();
    let before = generation();
    call_as_application(&first, |library| library.logout(one).unwrap());
    assert_eq!(try_start_encryption(&first, one, key).err(), Some(Error::KeyHandleInvalid));
    assert_eq!((try_start_encryption(&second, other, own), generation()), (Ok(()), before));

    call_as_application(&first, |library| library.close_all_sessions(0).unwrap());
    assert_eq!(try_start_encryption(&second, other, own), Ok(()));
    drop(first);
    assert_eq!(try_start_encryption(&second, other, own), Ok(()));
}

#[test]
fn token_objects_are_shared_between_applications() {
    let (_directory, host) = create_initialized_host();
    let (first, second) = (initialized_application(&host), initialized_application(&host));
    let (one, other) = (open_session(&first), open_session(&second));
    log_in(&first, one);
    log_in(&second, other);
    let key = generate_aes_key(&first, one, vec![(CKA_TOKEN, Value::Bool(true))]).unwrap();
    let seen = find_secret_keys(&second, other);
    assert_eq!((seen.len(), try_start_encryption(&second, other, seen[0])), (1, Ok(())));
    call_as_application(&first, |library| library.destroy_object(one, key).unwrap());
    assert!(find_secret_keys(&second, other).is_empty());
    assert_eq!(try_start_encryption(&second, other, seen[0]).err(), Some(Error::KeyHandleInvalid));

    // The token is reinitialised while the second application is using it.
    first.mark_privileged();
    generate_aes_key(&first, one, vec![(CKA_TOKEN, Value::Bool(true))]).unwrap();
    let old = find_secret_keys(&second, other)[0];
    call_as_application(&first, |library| {
        library.close_all_sessions(0).unwrap();
        library.init_token(0, OFFICER_PIN, "new").unwrap();
    });
    assert!(find_secret_keys(&second, other).is_empty());
    assert!(try_start_encryption(&second, other, old).is_err());
    assert!(
        call_as_application(&second, |library| library.current_login(0).unwrap()).is_none(),
        "the user is gone"
    );
}

#[test]
fn saved_state_is_bound_to_its_application() {
    let (_directory, host) = create_initialized_host();
    let (first, second) = (initialized_application(&host), initialized_application(&host));
    let (one, other) = (open_session(&first), open_session(&second));
    let mut state_bytes = [0; 1024];
    let saved = call_as_application(&first, |library| {
        let digest = find(CKM_SHA256).unwrap();
        library.start(one, Purpose::Digest, digest, &mut Params::None, None).unwrap();
        let mut output = OperationOutput { buffer: Some(&mut state_bytes), length: 0 };
        library.save_state(one, &mut output).unwrap();
        output.length
    });
    let restore = |application, session| {
        call_as_application(application, |library: &Library| {
            library.restore_state(session, &state_bytes[..saved], 0, 0)
        })
    };
    assert_eq!(restore(&second, other).err(), Some(Error::SavedStateInvalid));
    assert_eq!(restore(&first, one), Ok(()));
}

#[test]
fn library_is_reset_and_reused_after_application_ends() {
    let (_directory, host) = create_initialized_host();
    let first = initialized_application(&host);
    let one = open_session(&first);
    log_in(&first, one);
    let key = generate_aes_key(&first, one, vec![]).unwrap();
    let library = std::ptr::from_ref(first.library);
    drop(first);
    let second = host.create_application().unwrap();
    assert!(std::ptr::eq(second.library, library));
    assert_eq!(second.run(|| Library::current().err()), Some(Error::CryptokiNotInitialized));
    second.initialize().unwrap();
    assert_eq!(second.initialize().err(), Some(Error::CryptokiAlreadyInitialized));
    assert_eq!(try_start_encryption(&second, one, key).err(), Some(Error::SessionHandleInvalid));
    let other = open_session(&second);
    assert!(find_secret_keys(&second, other).is_empty());
    assert!(call_as_application(&second, |library| library.current_login(0).unwrap()).is_none());
    log_in(&second, other);
    assert_ne!(generate_aes_key(&second, other, vec![]), Ok(key), "an old handle never becomes another key");
    assert!(size_of::<Library>() < 1024, "a thousand clients have one each");
}

/// Threat model, "The service": the program's account, without a PIN
#[test]
fn application_can_log_in_only_as_permitted_users() {
    let (_directory, host) = create_initialized_host();
    let officer = initialized_application(&host);
    let here = open_session(&officer);
    call_as_application(&officer, |library| library.login(here, CKU_SO, None, OFFICER_PIN).unwrap());
    officer.run(|| {
        let library = Library::current().unwrap();
        let (token, login) = (library.token(0).unwrap(), library.current_login(0).unwrap());
        let access = Access { login: login.as_ref(), write: true, session: here };
        token.create_user(access, "web", Role::User, b"pw-web").unwrap();
    });
    let client = initialized_application(&host);
    client.restrict_to_users(&["web".into()]);
    let there = open_session(&client);
    let log_in =
        |name, pin: &[u8]| call_as_application(&client, |library| library.login(there, CKU_USER, name, pin));
    for _ in 0..6 {
        assert_eq!(log_in(None, b"user:wrong"), Err(Error::PinIncorrect));
        assert_eq!(log_in(Some("user"), b"wrong"), Err(Error::ActionProhibited));
        assert_eq!(log_in(Some("user"), USER_PIN), Err(Error::ActionProhibited));
    }
    assert_eq!(
        log_in(None, USER_PIN),
        Err(Error::PinIncorrect),
        "a PIN without a name is the client's own user's"
    );
    assert_eq!(log_in(None, b"pw-web"), Ok(()));
    // The rejected logins did not lock out the user, and the next client does not inherit the restriction to the user
    // `web`.
    drop(client);
    let next = initialized_application(&host);
    let session = open_session(&next);
    call_as_application(&next, |library| library.login(session, CKU_USER, None, USER_PIN).unwrap());
}

/// A privileged client that connects and never initialises must not pass its privileges to the next application.
#[test]
fn reused_library_does_not_inherit_privileges() {
    let (_directory, host) = create_initialized_host();
    let privileged = host.create_application().unwrap();
    privileged.mark_privileged();
    drop(privileged);
    let next = initialized_application(&host);
    let made = call_as_application(&next, |library| library.init_token(0, OFFICER_PIN, "mine"));
    assert_eq!(made, Err(Error::ActionProhibited));
}

#[test]
fn a_client_keeps_its_rights_through_finalize_and_the_next_one_inherits_none() {
    let (_directory, host) = create_initialized_host();
    let client = initialized_application(&host);
    let is_privileged =
        |application: &Application<'_>| !application.library.slots.read()[0].token.is_unprivileged_client();
    client.restrict_to_users(&["web".into()]);
    client.mark_privileged();
    client.finalize().unwrap();
    client.initialize().unwrap();
    let session = open_session(&client);
    let login =
        call_as_application(&client, |library| library.login(session, CKU_USER, Some("user"), USER_PIN));
    assert_eq!(login, Err(Error::ActionProhibited));
    assert!(is_privileged(&client));
    let reused = client.library;
    drop(client);
    let next = initialized_application(&host);
    assert!(std::ptr::eq(next.library, reused) && !is_privileged(&next));
}

#[test]
fn a_client_cannot_wait_for_a_slot_event() {
    let (_directory, host) = create_initialized_host();
    let client = initialized_application(&host);
    assert_eq!(
        call_as_application(&client, |library| library.wait_for_slot_event(true)),
        Err(Error::NoEvent)
    );
}
