//! Tests of what the audit log records, and that tampering with it is detected.

use super::super::tests::{
    OFFICER_PIN, TokenFixture, insert_object, label_template, make_aes_key, read_write_access,
};
use super::*;
use crate::audit::{AuditEntry, AuditTip, hash_line};
use crate::audit_log::WriteAuditLog;
use std::os::unix::net::UnixDatagram;
use strongroom_base::error::Error;
use strongroom_base::format::hex;
use strongroom_model::token::Role;

mod prune;

impl TokenFixture {
    fn log_in_as_officer(&self, token: &Token) -> Arc<Login> {
        token.log_in(Role::Officer, None, OFFICER_PIN).unwrap()
    }

    /// Reads the whole audit log as an officer in another process.
    fn audit_entries(&self) -> Vec<AuditEntry> {
        let token = self.open_token();
        let (officer, mut all) = (self.log_in_as_officer(&token), Vec::new());
        token
            .read_audit_log(read_write_access(&officer), 1, |entry, _| {
                all.push(entry);
                true
            })
            .unwrap();
        all
    }

    /// Returns the audit entries from index `from` on, each formatted as `event name`. The name is that of the acting
    /// user or, if there is none, of the affected user.
    fn audit_events(&self, from: usize) -> Vec<String> {
        let name = |entry: &AuditEntry| {
            let person = entry.actor.as_ref().or(entry.user.as_ref());
            person.map_or("-".to_owned(), |person| person.name.clone())
        };
        self.audit_entries()[from..].iter().map(|entry| format!("{} {}", entry.event, name(entry))).collect()
    }

    fn execute_sql(&self, statements: &str) {
        rusqlite::Connection::open(&self.config.path).unwrap().execute_batch(statements).unwrap();
    }

    fn find_integrity_faults(&self) -> Vec<String> {
        self.open_token().verify(&mut |_, _| {}).unwrap().faults
    }
}

fn record_wrap_events(token: &Token, login: &Arc<Login>, count: usize) {
    for number in 0..count {
        token
            .record_audit_event(read_write_access(login), PendingAuditEntry::of(Event::Wrap).object(number))
            .unwrap();
    }
}

#[test]
fn new_token_logs_its_initialisation() {
    let fixture = TokenFixture::new();
    let events = fixture.audit_events(0);
    let begun = ["token-initialized -", "user-created so", "login so", "user-created so"];
    assert_eq!((&events[..4], events.len()), (&begun.map(str::to_owned)[..], 7));
    let audit_entries = fixture.audit_entries();
    assert_eq!(audit_entries[3].user.as_ref().unwrap().name, "user");
    assert!(audit_entries.iter().zip(1..).all(|(entry, sequence)| entry.sequence == sequence));
    assert_eq!(audit_entries[6].event, "login", "the officer who reads is in the log himself");
    assert!(fixture.find_integrity_faults().is_empty());
}

#[test]
fn key_life_cycle_is_logged_with_ids_but_no_labels() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let alice = token.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
    let handle =
        insert_object(&token, read_write_access(&alice), make_aes_key("a secret label", true)).unwrap();
    let id = token.object(read_write_access(&alice), handle).unwrap().id().into_owned();
    token.modify(read_write_access(&alice), handle, label_template("renamed")).unwrap();
    let (copy, note) = token.copy(read_write_access(&alice), handle, label_template("a copy")).unwrap();
    token.insert_all(read_write_access(&alice), vec![copy], &|| note.clone()).unwrap();
    let object = token.key(read_write_access(&alice), handle).unwrap();
    token.record_wrap(read_write_access(&alice), &object, &object, "CKM_AES_KEY_WRAP").unwrap();
    token.destroy(read_write_access(&alice), handle).unwrap();
    let events =
        ["login alice", "generate alice", "modify alice", "copy alice", "wrap alice", "destroy alice"];
    assert_eq!(fixture.audit_events(6)[..6], events);
    let audit_entries = fixture.audit_entries();
    for (position, about) in [(7, true), (8, true), (9, false), (10, true), (11, true)] {
        assert_eq!(audit_entries[position].objects == [id.as_str()], about, "{:?}", audit_entries[position]);
    }
    assert_eq!(
        (&*audit_entries[8].details["attributes"], &audit_entries[9].details["from"]),
        ("CKA_LABEL", &id)
    );
    assert_eq!(audit_entries[10].details["mechanism"], "CKM_AES_KEY_WRAP");
    let text = format!("{audit_entries:?}");
    assert!(!text.contains("a secret label") && !text.contains("renamed"));
    let file = std::fs::read(&fixture.config.path).unwrap();
    let log = std::fs::read(fixture.config.path.with_extension("db-wal")).unwrap_or_default();
    for clear in [&b"alice"[..], b"\"generate", b"\"sequence\"", id.as_bytes()] {
        let found = [&file, &log].iter().any(|bytes| bytes.windows(clear.len()).any(|part| part == clear));
        assert!(!found, "{} is readable in the file", String::from_utf8_lossy(clear));
    }
}

#[test]
fn failed_and_successful_logins_are_audited() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    assert!(token.log_in(Role::User, Some("mallory"), b"guess").is_err());
    assert!(token.log_in(Role::User, Some("so"), OFFICER_PIN).is_err(), "an officer is no user");
    for guess in 0..6 {
        assert!(token.log_in(Role::User, None, format!("bob:guess {guess}").as_bytes()).is_err());
    }
    // The PIN looks like `NAME:PASSWORD`, but no user is named `hunter`. The whole PIN is therefore a password, and no
    // part of it may appear in the audit log.
    assert!(token.log_in(Role::User, None, b"hunter:2").is_err());
    let officer = fixture.log_in_as_officer(&token);
    token.reset_password(read_write_access(&officer), "bob", b"new-password", false).unwrap();
    let bob = token.log_in(Role::User, Some("bob"), b"new-password").unwrap();
    token.set_pin(read_write_access(&bob), b"new-password", b"his-own-one").unwrap();
    let wrong = ["login-failed bob"; 5];
    let events = fixture.audit_events(6);
    assert_eq!(events[..2], ["login-failed mallory", "login-failed so"]);
    assert_eq!(events[2..7], wrong);
    let rest =
        ["locked bob", "login-failed bob", "login-failed user", "login so", "password-reset so", "login bob"];
    assert_eq!(events[7..13], rest);
    assert_eq!(events[13], "password-changed bob");
    let audit_entries = fixture.audit_entries();
    assert_eq!(audit_entries[6 + 8].details["answer"], "CKR_PIN_LOCKED");
    let text = format!("{audit_entries:?}");
    assert!(["hunter", "guess", "new-password", "his-own"].iter().all(|secret| !text.contains(secret)));
}

#[test]
fn repeated_logins_are_aggregated_into_the_next_write() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let login = || token.log_in(Role::User, None, b"pw-user").unwrap();
    let first = login();
    let began = std::time::Instant::now();
    for _ in 0..3 {
        token.log_out(Some(login()));
    }
    println!("a login and a logout that are counted: {:?}", began.elapsed() / 3);
    assert_eq!(fixture.audit_events(6), ["login user", "login so"]);
    insert_object(&token, read_write_access(&first), make_aes_key("k", true)).unwrap();
    let audit_entries = fixture.audit_entries();
    let (repeats, made) = (&audit_entries[8], &audit_entries[9]);
    assert_eq!((&*repeats.event, &*made.event), ("logins-repeated", "generate"));
    assert_eq!((&*repeats.details["logins"], &*repeats.details["logouts"]), ("3", "3"));
    token.log_out(Some(first));
    token.close();
    assert_eq!(fixture.audit_events(11), ["logout user", "login so"], "once, at the end of the library");
    token.close();
    assert_eq!(fixture.audit_events(13), ["login so"]);
}

#[test]
fn forked_child_does_not_log_parent_logout() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let login = token.log_in(Role::User, None, b"pw-user").unwrap();
    let parents = Login {
        is_without_pin: false.into(),
        replaced_password: Default::default(),
        authenticated_at: login.authenticated_at,
        logouts: 0,
        last_lock: 0,
        earlier: Default::default(),
        user: login.user,
        name: login.name.clone(),
        role: login.role,
        token: login.token,
        process: std::process::id() + 1,
        credential_version: login.credential_version,
        keys: login.keys.clone(),
        ended: Default::default(),
        end_reason_logged: Default::default(),
        validated_at: Default::default(),
        shared_cache: strongroom_base::lock::Mutex::new(strongroom_base::lock::Rank::Leaf, None),
    };
    token.log_out(Some(Arc::new(parents)));
    token.close();
    assert_eq!(fixture.audit_events(6), ["login user", "login so"]);
}

#[test]
fn failed_write_leaves_no_audit_entry() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let alice = token.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
    token.log_out(Some(Arc::clone(&alice)));
    let store = token.store().unwrap();
    let before = store.audit_log_end().unwrap();
    let failed: Result<()> = token.write(&store, WriteDurability::AsConfigured, |change| {
        change.audit(Some(&alice), PendingAuditEntry::of(Event::Destroy))?;
        Err(Error::FunctionCanceled)
    });
    assert_eq!((failed, store.audit_log_end().unwrap()), (Err(Error::FunctionCanceled), before));
    token.write(&store, WriteDurability::AsConfigured, |_| Ok(())).unwrap();
    assert_eq!(fixture.audit_events(7)[0], "logout alice", "what was counted is not lost with it");
}

#[test]
fn only_officers_can_read_the_audit_log() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let alice = token.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
    let nobody = Access { login: None, write: true, session: 0 };
    for caller in [read_write_access(&alice), nobody] {
        assert_eq!(token.read_audit_log(caller, 1, |_, _| true), Err(Error::UserNotLoggedIn));
        assert_eq!(token.create_audit_checkpoint(caller), Err(Error::UserNotLoggedIn));
    }
}

#[test]
fn filters_select_matching_entries() {
    let fixture = TokenFixture::new();
    let count =
        |filter: AuditFilter| fixture.audit_entries().iter().filter(|entry| filter.matches(entry)).count();
    let all = AuditFilter::default();
    assert_eq!(count(AuditFilter { event: Some("user-created".into()), ..all.clone() }), 4);
    let token = fixture.open_token();
    let officer = fixture.log_in_as_officer(&token);
    let alice = token.resolve_audit_user(read_write_access(&officer), "alice").unwrap();
    assert_eq!(count(AuditFilter { user: Some(alice), ..all.clone() }), 1);
    assert_eq!(count(AuditFilter { since: Some("2999-01-01T00:00:00.000000Z".into()), ..all.clone() }), 0);
    assert_eq!(count(AuditFilter { object: Some("none".into()), ..all }), 0);
}

#[test]
fn user_filter_follows_renames() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let officer = fixture.log_in_as_officer(&token);
    let bob = || token.log_in(Role::User, Some("bob"), b"pw-bob").unwrap().user.to_string();
    let first = bob();
    token.rename_user(read_write_access(&officer), "bob", "robert").unwrap();
    token.create_user(read_write_access(&officer), "bob", Role::User, b"pw-bob").unwrap();
    let second = bob();
    let audit_entries = fixture.audit_entries();
    let about = |name: &str| {
        let user = Some(token.resolve_audit_user(read_write_access(&officer), name).unwrap());
        let filter = AuditFilter { user, ..AuditFilter::default() };
        let found = audit_entries.iter().filter(|entry| filter.matches(entry));
        found.map(|entry| entry.event.as_str()).collect::<Vec<_>>()
    };
    assert_eq!(about("robert"), ["user-created", "login", "user-renamed"]);
    assert_eq!(about("bob"), ["user-created", "login"]);
    assert_eq!((about(&first), about(&second)), (about("robert"), about("bob")));
    // After the deletion no user is named `bob`, so the filter matches every user who once had that name.
    token.delete_user(read_write_access(&officer), "bob", false).unwrap();
    assert_eq!(about("bob").len(), 5);
    assert_eq!(about("carol"), Vec::<&str>::new());
}

/// Tampering with the audit log is detected when the attacker can write to the token file but lacks the key that
/// unlocks it.
/// Threat model, "The audit log": write access to the file
#[test]
fn truncated_edited_reordered_or_extended_log_is_detected() {
    let attacks = [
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
    for (what, attack) in attacks {
        let fixture = TokenFixture::new();
        let token = fixture.open_token();
        record_wrap_events(&token, &fixture.log_in_as_officer(&token), 3);
        assert!(fixture.find_integrity_faults().is_empty());
        fixture.execute_sql(attack);
        let faults = fixture.open_token().verify(&mut |_, _| {}).map(|report| report.faults);
        assert!(faults.as_ref().is_err() || !faults.as_ref().unwrap().is_empty(), "{what} is not noticed");
        println!("{what}: {faults:?}");
    }
}

/// An attacker rolls back both the audit log and the token's record of its last entry. The file is then
/// self-consistent, so only comparison with an earlier export reveals the rollback.
/// Threat model, "The audit log": also an older copy
/// Threat model, "The audit log": also the seal key
#[test]
fn log_rollback_is_detected_by_an_earlier_export() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let officer = fixture.log_in_as_officer(&token);
    let tip = || fixture.open_token().store().unwrap().audit_log_end().unwrap().tip;
    let holds = |tip| fixture.open_token().verify_audit_log(Some(tip)).unwrap().contains_remembered;
    let early = tip();
    fixture.execute_sql("CREATE TABLE kept AS SELECT value FROM meta WHERE name = 'state'");
    record_wrap_events(&token, &officer, 2);
    let exported = tip();
    assert_eq!((holds(early), holds(exported)), (Some(true), Some(true)));
    fixture.execute_sql(
        "UPDATE meta SET value = (SELECT value FROM kept) WHERE name = 'state';
         DELETE FROM audit WHERE sequence > (SELECT max(sequence) - 2 FROM audit); DROP TABLE kept",
    );
    assert!(fixture.find_integrity_faults().is_empty(), "as if the last two entries had never been");
    assert_eq!((holds(early), holds(exported)), (Some(true), Some(false)));
    // An attacker who can unlock the token file appends new entries to the rolled-back log. The forged log is complete
    // and signed, but still does not match the earlier export.
    let forger = fixture.open_token();
    let login = fixture.log_in_as_officer(&forger);
    record_wrap_events(&forger, &login, 5);
    forger.create_audit_checkpoint(read_write_access(&login)).unwrap();
    assert!(fixture.find_integrity_faults().is_empty());
    assert_eq!((holds(early), holds(exported)), (Some(true), Some(false)));
    assert_eq!(holds(AuditTip::default()), Some(true));
}

#[test]
fn checkpoints_are_signed_periodically_and_on_request() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let officer = fixture.log_in_as_officer(&token);
    record_wrap_events(&token, &officer, 2 * CHECKPOINT_INTERVAL as usize);
    let found = token.verify_audit_log(None).unwrap().chain_report;
    assert_eq!((found.checkpoints, found.signed), (2, 2 * CHECKPOINT_INTERVAL - 1));
    token.create_audit_checkpoint(read_write_access(&officer)).unwrap();
    let found = token.verify_audit_log(None).unwrap().chain_report;
    assert_eq!((found.checkpoints, found.signed), (3, found.entries - 1));
    assert_eq!(found.faults, Vec::<String>::new());
}

/// Threat model, "The audit log": the default officer's password
#[test]
fn reinitialised_token_records_the_old_log_tip() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let before = token.store().unwrap().audit_log_end().unwrap().tip;
    let id = token.store().unwrap().token_id();
    token.initialize(OFFICER_PIN, "next").unwrap();
    let first = &fixture.audit_entries()[0];
    assert_eq!((&*first.event, &first.details["former_token"]), ("token-initialized", &id.to_string()));
    let tip = (&first.details["former_sequence"], &first.details["former_hash"]);
    // The new token's first audit entry must name the old log's last entry. That is still `before`, because the
    // password check in `initialize` writes no entry.
    assert_eq!(tip, (&before.sequence.to_string(), &hex(&before.hash)));
    assert_eq!(first.actor.as_ref().unwrap().name, "so");
}

#[test]
fn syslog_receives_each_line_after_the_commit() {
    let mut fixture = TokenFixture::new();
    let socket = fixture.config.path.with_extension("socket");
    let logger = UnixDatagram::bind(&socket).unwrap();
    logger.set_read_timeout(Some(std::time::Duration::from_secs(5))).unwrap();
    fixture.config.audit_syslog = Some(socket.clone());
    let token = fixture.open_token();
    let officer = fixture.log_in_as_officer(&token);
    record_wrap_events(&token, &officer, 1);
    let mut bytes = [0; 2048];
    let mut receive = || {
        let length = logger.recv(&mut bytes).unwrap();
        String::from_utf8(bytes[..length].to_vec()).unwrap()
    };
    for event in ["login", "wrap"] {
        let message = receive();
        let start = format!("<85>strongroom[{}]: ", std::process::id());
        let line = message.strip_prefix(&start).unwrap_or_else(|| panic!("{message}"));
        assert_eq!(AuditEntry::parse(line.as_bytes()).unwrap().event, event);
        assert_eq!(line.len(), line.trim_end().len());
        let _ = hash_line(line.as_bytes());
    }
    // A full or missing syslog socket causes no error and does not block indefinitely.
    record_wrap_events(&token, &officer, 40);
    drop(logger);
    std::fs::remove_file(socket).unwrap();
    record_wrap_events(&token, &officer, 1);
    assert!(fixture.find_integrity_faults().is_empty());
}

#[test]
fn syslog_receives_the_initialisation_of_a_token() {
    let mut fixture = TokenFixture::new();
    let socket = fixture.config.path.with_extension("socket");
    let logger = UnixDatagram::bind(&socket).unwrap();
    logger.set_nonblocking(true).unwrap();
    fixture.config.audit_syslog = Some(socket);
    fixture.open_token().initialize(OFFICER_PIN, "next").unwrap();
    let mut bytes = [0; 2048];
    while !String::from_utf8_lossy(&bytes).contains("token-initialized") {
        logger.recv(&mut bytes).expect("the entry token-initialized");
    }
}

#[test]
fn entry_with_sequence_zero_is_a_fault_in_an_export() {
    let mut entry = TokenFixture::new().audit_entries().remove(0);
    entry.sequence = 0;
    let export = serde_json::to_string(&entry).unwrap() + "\n";
    let report =
        strongroom_model::audit::chain::verify_exported_audit_log(export.as_bytes(), [0; 32]).unwrap();
    assert!(report.faults.iter().any(|fault| fault == "the first line is not an audit log entry"));
}

/// Measures the speed of writing and verifying a long audit log. Run it manually: `cargo test --lib -- --ignored
/// --nocapture long_log`.
#[test]
#[ignore = "a measurement"]
fn measure_a_long_log() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let (store, officer) = (token.store().unwrap(), fixture.log_in_as_officer(&token));
    let mut audit_entries = 0;
    for _ in 0..100 {
        let began = std::time::Instant::now();
        token
            .write(&store, WriteDurability::AsConfigured, |change| {
                (0..1000).try_for_each(|number| {
                    change.audit(Some(&officer), PendingAuditEntry::of(Event::Wrap).object(number))
                })
            })
            .unwrap();
        audit_entries += 1000;
        if audit_entries % 50_000 == 0 {
            println!("{audit_entries}: {:?} an entry", began.elapsed() / 1000);
        }
    }
    let began = std::time::Instant::now();
    fixture.open_token().check_ready().unwrap();
    println!("open: {:?}", began.elapsed());
    let began = std::time::Instant::now();
    let found = fixture.open_token().verify_audit_log(None).unwrap().chain_report;
    println!("verify {} entries: {:?}", found.entries, began.elapsed());
    println!("file: {} bytes", std::fs::metadata(&fixture.config.path).unwrap().len());
}
