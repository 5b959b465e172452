//! Tests of what the audit log records, and that tampering with it is detected.

use super::super::tests::{House, OFFICER, access, insert, key, named};
use super::*;
use crate::audit::{Tip, hash};
use std::os::unix::net::UnixDatagram;
use strongroom_base::error::Error;
use strongroom_base::format::hex;
use strongroom_model::token::Role;

mod prune;

impl House {
    fn officer(&self, token: &Token) -> Arc<Login> {
        token.log_in(Role::Officer, None, OFFICER).unwrap()
    }

    /// Reads the whole audit log as an officer in another process.
    fn entries(&self) -> Vec<Entry> {
        let token = self.process();
        let (officer, mut all) = (self.officer(&token), Vec::new());
        token
            .audit_lines(access(&officer), 1, |entry, _| {
                all.push(entry);
                true
            })
            .unwrap();
        all
    }

    /// Returns the events from index `from` on, each with its actor or else its affected user.
    fn told(&self, from: usize) -> Vec<String> {
        let name = |entry: &Entry| {
            let person = entry.actor.as_ref().or(entry.user.as_ref());
            person.map_or("-".to_owned(), |person| person.name.clone())
        };
        self.entries()[from..].iter().map(|entry| format!("{} {}", entry.event, name(entry))).collect()
    }

    fn sql(&self, statements: &str) {
        rusqlite::Connection::open(&self.config.path).unwrap().execute_batch(statements).unwrap();
    }

    fn faults(&self) -> Vec<String> {
        self.process().verify(&mut |_, _| {}).unwrap().faults
    }
}

fn records(token: &Token, login: &Arc<Login>, how_many: usize) {
    for number in 0..how_many {
        token.record(access(login), Note::of(Event::Wrap).object(number)).unwrap();
    }
}

#[test]
fn a_new_token_tells_its_beginning() {
    let house = House::new();
    let told = house.told(0);
    let begun = ["token-initialized -", "user-created so", "login so", "user-created so"];
    assert_eq!((&told[..4], told.len()), (&begun.map(str::to_owned)[..], 7));
    let entries = house.entries();
    assert_eq!(entries[3].user.as_ref().unwrap().name, "user");
    assert!(entries.iter().zip(1..).all(|(entry, sequence)| entry.sequence == sequence));
    assert_eq!(entries[6].event, "login", "the officer who reads is in the log himself");
    assert!(house.faults().is_empty());
}

#[test]
fn the_life_of_a_key_is_recorded_with_ids_and_without_labels() {
    let house = House::new();
    let token = house.process();
    let alice = token.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
    let handle = insert(&token, access(&alice), key("a secret label", true)).unwrap();
    let id = token.object(access(&alice), handle).unwrap().id().into_owned();
    token.modify(access(&alice), handle, named("renamed")).unwrap();
    let (copy, note) = token.copy(access(&alice), handle, named("a copy")).unwrap();
    token.insert_all(access(&alice), vec![copy], &|| note.clone()).unwrap();
    let object = token.key(access(&alice), handle).unwrap();
    token.record_wrap(access(&alice), &object, &object, "CKM_AES_KEY_WRAP").unwrap();
    token.destroy(access(&alice), handle).unwrap();
    let events =
        ["login alice", "generate alice", "modify alice", "copy alice", "wrap alice", "destroy alice"];
    assert_eq!(house.told(6)[..6], events);
    let entries = house.entries();
    for (place, about) in [(7, true), (8, true), (9, false), (10, true), (11, true)] {
        assert_eq!(entries[place].objects == [id.as_str()], about, "{:?}", entries[place]);
    }
    assert_eq!((&*entries[8].details["attributes"], &entries[9].details["from"]), ("CKA_LABEL", &id));
    assert_eq!(entries[10].details["mechanism"], "CKM_AES_KEY_WRAP");
    let text = format!("{entries:?}");
    assert!(!text.contains("a secret label") && !text.contains("renamed"));
    let file = std::fs::read(&house.config.path).unwrap();
    let log = std::fs::read(house.config.path.with_extension("db-wal")).unwrap_or_default();
    for clear in [&b"alice"[..], b"\"generate", b"\"sequence\"", id.as_bytes()] {
        let found = [&file, &log].iter().any(|bytes| bytes.windows(clear.len()).any(|part| part == clear));
        assert!(!found, "{} is readable in the file", String::from_utf8_lossy(clear));
    }
}

#[test]
fn passwords_wrong_and_right_are_recorded() {
    let house = House::new();
    let token = house.process();
    assert!(token.log_in(Role::User, Some("mallory"), b"guess").is_err());
    assert!(token.log_in(Role::User, Some("so"), OFFICER).is_err(), "an officer is no user");
    for guess in 0..6 {
        assert!(token.log_in(Role::User, None, format!("bob:guess {guess}").as_bytes()).is_err());
    }
    // No user has the name before the colon, so the whole PIN is a password and must not be recorded.
    assert!(token.log_in(Role::User, None, b"hunter:2").is_err());
    let officer = house.officer(&token);
    token.reset_password(access(&officer), "bob", b"new-password").unwrap();
    let bob = token.log_in(Role::User, Some("bob"), b"new-password").unwrap();
    token.set_pin(access(&bob), b"new-password", b"his-own-one").unwrap();
    let wrong = ["login-failed bob"; 5];
    let told = house.told(6);
    assert_eq!(told[..2], ["login-failed mallory", "login-failed so"]);
    assert_eq!(told[2..7], wrong);
    let rest =
        ["locked bob", "login-failed bob", "login-failed user", "login so", "password-reset so", "login bob"];
    assert_eq!(told[7..13], rest);
    assert_eq!(told[13], "password-changed bob");
    let entries = house.entries();
    assert_eq!(entries[6 + 8].details["answer"], "CKR_PIN_LOCKED");
    let text = format!("{entries:?}");
    assert!(["hunter", "guess", "new-password", "his-own"].iter().all(|secret| !text.contains(secret)));
}

#[test]
fn repeated_logins_are_counted_and_told_with_the_next_write() {
    let house = House::new();
    let token = house.process();
    let login = || token.log_in(Role::User, None, b"pw-user").unwrap();
    let first = login();
    let began = std::time::Instant::now();
    for _ in 0..3 {
        token.log_out(Some(login()));
    }
    println!("a login and a logout that are counted: {:?}", began.elapsed() / 3);
    assert_eq!(house.told(6), ["login user", "login so"]);
    insert(&token, access(&first), key("k", true)).unwrap();
    let entries = house.entries();
    let (repeats, made) = (&entries[8], &entries[9]);
    assert_eq!((&*repeats.event, &*made.event), ("logins-repeated", "generate"));
    assert_eq!((&*repeats.details["logins"], &*repeats.details["logouts"]), ("3", "3"));
    token.log_out(Some(first));
    token.close();
    assert_eq!(house.told(11), ["logout user", "login so"], "once, at the end of the library");
    token.close();
    assert_eq!(house.told(13), ["login so"]);
}

#[test]
fn a_forked_child_tells_nothing_of_its_parents_logins() {
    let house = House::new();
    let token = house.process();
    let login = token.log_in(Role::User, None, b"pw-user").unwrap();
    let parents = Login {
        since: login.since,
        logouts: 0,
        last_lock: 0,
        earlier: Default::default(),
        user: login.user,
        name: login.name.clone(),
        role: login.role,
        token: login.token,
        process: std::process::id() + 1,
        credential: login.credential,
        keys: login.keys.clone(),
        ended: Default::default(),
        explained: Default::default(),
        compared: Default::default(),
    };
    token.log_out(Some(Arc::new(parents)));
    token.close();
    assert_eq!(house.told(6), ["login user", "login so"]);
}

#[test]
fn a_call_that_fails_leaves_no_entry() {
    let house = House::new();
    let token = house.process();
    let alice = token.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
    token.log_out(Some(Arc::clone(&alice)));
    let store = token.store().unwrap();
    let before = store.log().unwrap();
    let failed: Result<()> = token.write(&store, Durable::AsConfigured, |change| {
        change.audit(Some(&alice), Note::of(Event::Destroy))?;
        Err(Error::FunctionCanceled)
    });
    assert_eq!((failed, store.log().unwrap()), (Err(Error::FunctionCanceled), before));
    token.write(&store, Durable::AsConfigured, |_| Ok(())).unwrap();
    assert_eq!(house.told(7)[0], "logout alice", "what was counted is not lost with it");
}

#[test]
fn only_officers_read() {
    let house = House::new();
    let token = house.process();
    let alice = token.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
    let nobody = Access { login: None, write: true, session: 0 };
    for asker in [access(&alice), nobody] {
        assert_eq!(token.audit_lines(asker, 1, |_, _| true), Err(Error::UserNotLoggedIn));
        assert_eq!(token.audit_checkpoint(asker), Err(Error::UserNotLoggedIn));
    }
}

#[test]
fn filters_choose() {
    let house = House::new();
    let count = |filter: Filter| house.entries().iter().filter(|entry| filter.wants(entry)).count();
    let all = Filter::default();
    assert_eq!(count(Filter { event: Some("user-created".into()), ..all.clone() }), 4);
    let token = house.process();
    let officer = house.officer(&token);
    let alice = token.audit_people(access(&officer), "alice").unwrap();
    assert_eq!(count(Filter { user: Some(alice), ..all.clone() }), 1);
    assert_eq!(count(Filter { since: Some("2999-01-01T00:00:00.000000Z".into()), ..all.clone() }), 0);
    assert_eq!(count(Filter { object: Some("none".into()), ..all }), 0);
}

#[test]
fn a_name_means_its_present_user_under_all_names() {
    let house = House::new();
    let token = house.process();
    let officer = house.officer(&token);
    let bob = || token.log_in(Role::User, Some("bob"), b"pw-bob").unwrap().user.to_string();
    let first = bob();
    token.rename_user(access(&officer), "bob", "robert").unwrap();
    token.create_user(access(&officer), "bob", Role::User, b"pw-bob").unwrap();
    let second = bob();
    let entries = house.entries();
    let about = |name: &str| {
        let user = Some(token.audit_people(access(&officer), name).unwrap());
        let filter = Filter { user, ..Filter::default() };
        let found = entries.iter().filter(|entry| filter.wants(entry));
        found.map(|entry| entry.event.as_str()).collect::<Vec<_>>()
    };
    assert_eq!(about("robert"), ["user-created", "login", "user-renamed"]);
    assert_eq!(about("bob"), ["user-created", "login"]);
    assert_eq!((about(&first), about(&second)), (about("robert"), about("bob")));
    // No user has the name any more, so it matches everyone who once had it.
    token.delete_user(access(&officer), "bob", false).unwrap();
    assert_eq!(about("bob").len(), 5);
    assert_eq!(about("carol"), Vec::<&str>::new());
}

/// The attacker has the file, but not the seal key.
/// Threat model, "The audit log": write access to the file
#[test]
fn a_log_cut_edited_reordered_or_added_to_is_noticed() {
    let tricks = [
        ("the end cut off", "DELETE FROM audit WHERE sequence = (SELECT max(sequence) FROM audit)"),
        ("all of it", "DELETE FROM audit"),
        ("one in the middle", "DELETE FROM audit WHERE sequence = 3"),
        ("the first", "DELETE FROM audit WHERE sequence = 1"),
        (
            "a bit",
            "UPDATE audit SET body = CAST(substr(body, 1, 40) || iif(substr(body, 41, 1) = x'00', x'01', x'00') \
             || substr(body, 42) AS BLOB) WHERE sequence = 4",
        ),
        ("shortened", "UPDATE audit SET body = x'0102' WHERE sequence = 4"),
        (
            "two exchanged",
            "UPDATE audit SET sequence = -1 WHERE sequence = 2; UPDATE audit SET sequence = 2 WHERE sequence = 3;
             UPDATE audit SET sequence = 3 WHERE sequence = -1",
        ),
        ("one told twice", "INSERT INTO audit SELECT max(sequence) + 1, body FROM audit"),
        ("one in the place of another", "UPDATE audit SET body = (SELECT body FROM audit WHERE sequence = 2) WHERE sequence = 5"),
        ("the token's memory of it", "UPDATE meta SET value = zeroblob(112) WHERE name = 'state'"),
    ];
    for (what, trick) in tricks {
        let house = House::new();
        let token = house.process();
        records(&token, &house.officer(&token), 3);
        assert!(house.faults().is_empty());
        house.sql(trick);
        let faults = house.process().verify(&mut |_, _| {}).map(|report| report.faults);
        assert!(faults.as_ref().is_err() || !faults.as_ref().unwrap().is_empty(), "{what} is not noticed");
        println!("{what}: {faults:?}");
    }
}

/// An attacker rolls back the log together with the state row. The result is self-consistent, so only a log tip stored
/// elsewhere reveals it.
/// Threat model, "The audit log": also an older copy
/// Threat model, "The audit log": also the seal key
#[test]
fn a_log_put_back_is_noticed_by_an_earlier_export() {
    let house = House::new();
    let token = house.process();
    let officer = house.officer(&token);
    let tip = || house.process().store().unwrap().log().unwrap().tip;
    let holds = |tip| house.process().audit_verify(Some(tip)).unwrap().holds;
    let early = tip();
    house.sql("CREATE TABLE kept AS SELECT value FROM meta WHERE name = 'state'");
    records(&token, &officer, 2);
    let exported = tip();
    assert_eq!((holds(early), holds(exported)), (Some(true), Some(true)));
    house.sql(
        "UPDATE meta SET value = (SELECT value FROM kept) WHERE name = 'state';
         DELETE FROM audit WHERE sequence > (SELECT max(sequence) - 2 FROM audit); DROP TABLE kept",
    );
    assert!(house.faults().is_empty(), "as if the last two entries had never been");
    assert_eq!((holds(early), holds(exported)), (Some(true), Some(false)));
    // An attacker with the seal key continues from there, creating a forked history that is complete and signed.
    let forger = house.process();
    let login = house.officer(&forger);
    records(&forger, &login, 5);
    forger.audit_checkpoint(access(&login)).unwrap();
    assert!(house.faults().is_empty());
    assert_eq!((holds(early), holds(exported)), (Some(true), Some(false)));
    assert_eq!(holds(Tip::default()), Some(true));
}

#[test]
fn the_token_signs_every_so_often_and_when_asked() {
    let house = House::new();
    let token = house.process();
    let officer = house.officer(&token);
    records(&token, &officer, 2 * EVERY as usize);
    let found = token.audit_verify(None).unwrap().found;
    assert_eq!((found.checkpoints, found.signed), (2, 2 * EVERY - 1));
    token.audit_checkpoint(access(&officer)).unwrap();
    let found = token.audit_verify(None).unwrap().found;
    assert_eq!((found.checkpoints, found.signed), (3, found.entries - 1));
    assert_eq!(found.faults, Vec::<String>::new());
}

/// Threat model, "The audit log": the default officer's password
#[test]
fn a_token_made_anew_names_the_end_of_the_old_log() {
    let house = House::new();
    let token = house.process();
    let before = token.store().unwrap().log().unwrap().tip;
    let id = token.store().unwrap().token_id();
    token.initialize(OFFICER, "anew").unwrap();
    let first = &house.entries()[0];
    assert_eq!((&*first.event, &first.details["former_token"]), ("token-initialized", &id.to_string()));
    let tip = (&first.details["former_sequence"], &first.details["former_hash"]);
    // Checking the officer's password for this does not create a separate entry.
    assert_eq!(tip, (&before.sequence.to_string(), &hex(&before.hash)));
    assert_eq!(first.actor.as_ref().unwrap().name, "so");
}

#[test]
fn the_systems_logger_gets_each_line_after_the_commit() {
    let mut house = House::new();
    let socket = house.config.path.with_extension("socket");
    let logger = UnixDatagram::bind(&socket).unwrap();
    logger.set_read_timeout(Some(std::time::Duration::from_secs(5))).unwrap();
    house.config.audit_syslog = Some(socket.clone());
    let token = house.process();
    let officer = house.officer(&token);
    records(&token, &officer, 1);
    let mut bytes = [0; 2048];
    let mut told = || {
        let length = logger.recv(&mut bytes).unwrap();
        String::from_utf8(bytes[..length].to_vec()).unwrap()
    };
    for event in ["login", "wrap"] {
        let message = told();
        let start = format!("<85>strongroom[{}]: ", std::process::id());
        let line = message.strip_prefix(&start).unwrap_or_else(|| panic!("{message}"));
        assert_eq!(Entry::parse(line.as_bytes()).unwrap().event, event);
        assert_eq!(line.len(), line.trim_end().len());
        let _ = hash(line.as_bytes());
    }
    // A full or missing syslog socket causes no error and does not block indefinitely.
    records(&token, &officer, 40);
    drop(logger);
    std::fs::remove_file(socket).unwrap();
    records(&token, &officer, 1);
    assert!(house.faults().is_empty());
}

/// Benchmark with a long log. Run it manually: `cargo test --lib -- --ignored --nocapture long_log`.
#[test]
#[ignore = "a measurement"]
fn measure_a_long_log() {
    let house = House::new();
    let token = house.process();
    let (store, officer) = (token.store().unwrap(), house.officer(&token));
    let mut entries = 0;
    for _ in 0..100 {
        let began = std::time::Instant::now();
        token
            .write(&store, Durable::AsConfigured, |change| {
                (0..1000)
                    .try_for_each(|number| change.audit(Some(&officer), Note::of(Event::Wrap).object(number)))
            })
            .unwrap();
        entries += 1000;
        if entries % 50_000 == 0 {
            println!("{entries}: {:?} an entry", began.elapsed() / 1000);
        }
    }
    let began = std::time::Instant::now();
    house.process().ready().unwrap();
    println!("open: {:?}", began.elapsed());
    let began = std::time::Instant::now();
    let found = house.process().audit_verify(None).unwrap().found;
    println!("verify {} entries: {:?}", found.entries, began.elapsed());
    println!("file: {} bytes", std::fs::metadata(&house.config.path).unwrap().len());
}
