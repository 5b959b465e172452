//! Tests of auditors' accounts: their rights, their life cycle, and the stored form that hides them from older releases.

use super::reset::login;
use super::*;
use crate::records::login::check_login_valid;
use crate::records::user::{ReadUsers, User};
use strongroom_model::Id;
use strongroom_model::config::ResetPolicy;
use strongroom_store::{ReadRecords, RecordKind};

pub(crate) const AUDITOR: &str = "audrey";

pub(crate) fn create_auditor(token: &Token) -> Id {
    let officer = login(token, Role::Officer, "so");
    token.create_user(read_write_access(&officer), AUDITOR, Role::Auditor, b"pw-audrey").unwrap()
}

/// Checks that no lookup of releases up to 02bb76b leads to the auditor, and that they keep the record as it is.
pub(crate) fn assert_hidden_from_older_releases(token: &Token, id: Id) {
    let store = token.store().unwrap();
    assert_eq!(store.user(id).unwrap().map(|user| user.role), Some(Role::Auditor));
    // They find an account only under the kind `User`, whether by id, by name or in a listing.
    let accounts: Vec<Id> = store.list(RecordKind::User).unwrap().iter().map(|header| header.id).collect();
    assert!(!accounts.contains(&id));
    // They refuse an unknown kind, and decrypt an object that is public or has a data key.
    let row = store.full_record(id).unwrap().unwrap();
    let header = row.record.header;
    assert_eq!((header.kind as u8, header.owner, row.keys.len()), (3, Id([0xfc; 16]), 0));
    // They drop the records of clients in a restore or clone, and decode those of restrictions.
    assert!(RecordClass::of(&header) == RecordClass::Auditor && !records::class::is_restrictions_record(id));
    // They do not re-encrypt a private object for a new epoch.
    assert_eq!(header.epoch, 1);
}

#[test]
fn an_auditor_has_the_same_life_cycle_under_every_reset_policy() {
    for policy in [ResetPolicy::Keeps, ResetPolicy::Quorum { threshold: 2 }, ResetPolicy::Destroys] {
        let fixture = TokenFixture::with_policy(policy, &["other"]);
        let token = fixture.open_token();
        let (id, officer) = (create_auditor(&token), login(&token, Role::Officer, "so"));
        let access = read_write_access(&officer);
        let log_in = |name, password: &[u8]| token.log_in(Role::Auditor, Some(name), password);
        let check_record = |is_temporary| {
            assert_hidden_from_older_releases(&token, id);
            let user = token.store().unwrap().user(id).unwrap().unwrap();
            assert!(
                user.escrowed_keys.is_empty() && user.reset_key.is_empty() && user.reset_shares.is_empty()
            );
            assert_eq!(user.has_temporary_password, is_temporary, "{policy:?}");
        };
        check_record(true);

        let first = log_in(AUDITOR, b"pw-audrey").unwrap();
        token.set_pin(read_write_access(&first), b"pw-audrey", b"her-own").unwrap();
        check_record(false);
        for guess in 0..token.config.max_failures {
            assert_eq!(log_in(AUDITOR, format!("guess-{guess}").as_bytes()).err(), Some(Error::PinIncorrect));
        }
        assert_eq!(log_in(AUDITOR, b"her-own").err(), Some(Error::PinLocked));
        token.unlock_user(access, AUDITOR).unwrap();
        log_in(AUDITOR, b"her-own").unwrap();

        assert_eq!(token.request_reset(access, AUDITOR), Err(Error::ActionProhibited));
        assert_eq!(token.reset_password(access, AUDITOR, b"given", false), Ok(true));
        assert_eq!(log_in(AUDITOR, b"her-own").err(), Some(Error::PinIncorrect));
        assert_eq!(token.rename_user(access, AUDITOR, "alice"), Err(Error::ArgumentsBad));
        assert_eq!(token.create_user(access, AUDITOR, Role::User, b"1234"), Err(Error::ArgumentsBad));
        token.rename_user(access, AUDITOR, "ada").unwrap();
        log_in("ada", b"given").unwrap();
        if policy == ResetPolicy::Keeps {
            // This replaces the reset key, and rewrites the record of every officer and crypto user.
            token.delete_user(access, "other", false).unwrap();
        }
        check_record(true);

        assert_eq!(token.delete_user(access, "ada", false), Ok(0));
        assert!(token.store().unwrap().full_record(id).unwrap().is_none());
        assert_eq!(token.verify(&mut |_, _| {}).unwrap().faults, Vec::<String>::new());
    }
}

#[test]
fn an_auditor_reads_the_log_and_gets_no_key() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let id = create_auditor(&token);
    let (auditor, alice) = (login(&token, Role::Auditor, AUDITOR), login(&token, Role::User, "alice"));
    let (access, owner) = (read_write_access(&auditor), read_write_access(&alice));
    assert_eq!(policy::may_manage(access, policy::Operation::ReadLog), Ok(()));
    assert_eq!(token.create_user(access, "eve", Role::Officer, b"1234"), Err(Error::ActionProhibited));
    assert_eq!(token.unlock_user(access, AUDITOR), Err(Error::ActionProhibited));

    let key = insert_object(&token, owner, make_aes_key("hers", true)).unwrap();
    for name in [AUDITOR.to_owned(), id.to_string()] {
        assert_eq!(token.share(owner, key, &[&name]), Err(Error::ArgumentsBad));
        for role in [Role::User, Role::Officer] {
            assert_eq!(token.log_in(role, Some(&name), b"pw-audrey").err(), Some(Error::PinIncorrect));
        }
    }
    assert_eq!(token.find(access, &label_template("hers")), Ok(Vec::new()));
    for private in [false, true] {
        let created = insert_object(&token, access, make_aes_key("own", private));
        assert_eq!(created, Err(Error::ActionProhibited));
    }
    assert_eq!(
        token.set_pin(ANONYMOUS_ACCESS, b"audrey:pw-audrey", b"other").err(),
        Some(Error::PinIncorrect)
    );
}

#[test]
fn a_lock_reset_or_deletion_ends_an_auditors_logins() {
    let fixture = TokenFixture::new();
    let (here, there) = (fixture.open_token(), fixture.open_token());
    create_auditor(&here);
    let officer = login(&here, Role::Officer, "so");
    let access = read_write_access(&officer);
    let changes: [&dyn Fn() -> Result<()>; 3] = [
        &|| here.lock_user(access, AUDITOR).and_then(|()| here.unlock_user(access, AUDITOR)),
        &|| here.reset_password(access, AUDITOR, b"pw-audrey", false).map(drop),
        &|| here.delete_user(access, AUDITOR, false).map(drop),
    ];
    for change in changes {
        let logins = [&here, &there].map(|token| (token, login(token, Role::Auditor, AUDITOR)));
        let check = |token: &Token, login| token.store()?.write(|change| check_login_valid(change, login));
        // A successful check is cached until an account changes.
        logins.iter().for_each(|(token, login)| check(token, login).unwrap());
        change().unwrap();
        for (token, login) in &logins {
            assert_eq!(check(token, login), Err(Error::UserNotLoggedIn));
            token.refresh_cache(&token.store().unwrap()).unwrap();
            assert!(login.has_ended());
        }
    }
}

#[test]
fn a_name_that_an_older_release_gave_to_a_user_means_that_user() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let (id, officer) = (create_auditor(&token), login(&token, Role::Officer, "so"));
    let (store, access) = (token.store().unwrap(), read_write_access(&officer));
    token.invite_client(access, "desk", &[AUDITOR.to_owned()], None, &[1; _]).unwrap();
    let allowed = || token.allowed_user_names(&token.clients().unwrap()[0]).unwrap();
    assert_eq!(allowed(), [AUDITOR]);

    let bob = store.user_named("bob").unwrap().unwrap();
    store.write(|change| User { name: AUDITOR.to_owned(), ..bob.clone() }.save(change)).unwrap();
    assert_eq!(token.user(AUDITOR).unwrap().map(|user| user.id), Some(bob.header.id));
    assert_eq!(token.users().unwrap().iter().filter(|user| user.name == AUDITOR).count(), 2);
    assert_eq!(token.log_in(Role::User, Some(AUDITOR), b"pw-audrey").err(), Some(Error::PinIncorrect));
    token.log_in(Role::User, Some(AUDITOR), b"pw-bob").unwrap();
    assert_eq!(allowed(), [id.to_string()], "the auditor's client must not log in as the other user");

    token.rename_user(access, &id.to_string(), "ada").unwrap();
    token.log_in(Role::Auditor, Some("ada"), b"pw-audrey").unwrap();
    assert_eq!(allowed(), ["ada"]);
}

#[test]
fn an_auditor_reaches_a_clone_as_a_user_and_never_as_an_object() {
    let fixture = TokenFixture::new();
    let original = fixture.open_token();
    let id = create_auditor(&original);
    let directory = tempfile::tempdir().unwrap();
    let clone = Token::new(SlotConfig::for_test(directory.path()));
    clone.create_as_clone_of(&original, "there").unwrap();
    assert_hidden_from_older_releases(&clone, id);

    let officers = [&original, &clone].map(|token| login(token, Role::Officer, "so"));
    let [here, there] = officers.each_ref().map(read_write_access);
    original.reset_password(here, AUDITOR, b"newer", false).unwrap();
    assert_eq!(original.replicate_records(here, &[id], &clone, there), Err(Error::ArgumentsBad));
    assert_eq!(
        original.replicate_user(here, AUDITOR, &clone, there).unwrap().outcomes,
        [ImportOutcome::Imported]
    );
    clone.log_in(Role::Auditor, Some(AUDITOR), b"newer").unwrap();
    assert_hidden_from_older_releases(&clone, id);
}
