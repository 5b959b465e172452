//! Damage on a single host costs one record. Everything else keeps working, and the advice of `verify` leads to a sound
//! token that has all that was intact.

use pkcs11_tests::approvers::Approvers;
use pkcs11_tests::cheap_config;
use pkcs11_tests::cli::{RunCommand, assert_contains, combined_output, words};
use pkcs11_tests::damage::*;
use pkcs11_tests::network::{Host, enroll, load_client_module};
use pkcs11_tests::officer::Machine;
use pkcs11_tests::wait::wait_until;
use std::process::Command;

struct Site {
    directory: tempfile::TempDir,
    machine: Machine,
    /// The id of the private key `victim`.
    victim: String,
}

impl Site {
    /// The backup `earlier` has everything but the key `late`.
    fn new() -> Site {
        let (directory, config) = cheap_config();
        let mut site = Site { directory, machine: Machine::at(&config), victim: String::new() };
        ["init"].iter().chain(&SET_UP_COMMANDS).for_each(|line| drop(site.run(line)));
        Approvers::generate(&["ana"]).register(&site.machine);
        enroll(&[&Host::start(&config)], "web", &[]);
        site.run("backup create --out earlier");
        site.run("key create late");
        site.victim =
            site.machine.run_for_json(&words("key info victim"))["id"].as_str().expect("an ID").into();
        count_pages(&site.machine.path("token.db"));
        site
    }

    fn copy(&self) -> Site {
        let (directory, config) = cheap_config();
        for name in ["token.db", "token.seal", "earlier"] {
            std::fs::copy(self.machine.path(name), directory.path().join(name)).expect("a copy");
        }
        Site { directory, machine: Machine::at(&config), victim: self.victim.clone() }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.machine.command(&words(line));
        command.env("STRONGROOM_BACKUP_PASSPHRASE", "a-long-passphrase");
        command
    }

    #[track_caller]
    fn run(&self, line: &str) -> String {
        let output = self.command(line).run();
        assert!(output.status.success(), "{line}: {}", combined_output(&output));
        combined_output(&output)
    }

    #[track_caller]
    fn fail(&self, line: &str) -> String {
        self.command(line).expect_failure()
    }

    fn flip(&self, cell: Cell) {
        cell.flip(&self.machine.path("token.db"), &self.victim);
    }

    fn execute_sql(&self, statements: &str) {
        let file = rusqlite::Connection::open(self.machine.path("token.db")).expect("the token's file");
        file.execute_batch(statements).expect(statements);
    }

    fn signs(&self, key: &str) -> bool {
        self.command(&format!("crypto sign {key} --data text --user user")).run().status.success()
    }

    fn lost_user(&self) -> &'static str {
        let users = combined_output(&self.command("user list").run());
        if users.contains("bob") { "watcher" } else { "bob" }
    }

    /// Runs one command of some advice, with the backup `earlier` and the victim for its placeholders.
    fn try_advised(&self, advised: &str) -> Result<(), String> {
        let output = match advised.strip_prefix("strongroom ") {
            Some(line) => self
                .command(
                    &line
                        .replace("FILE", "earlier")
                        .replace("ID", &self.victim)
                        .replace("NAME", self.lost_user()),
                )
                .run(),
            None => Command::new("sh").args(["-c", advised]).current_dir(self.directory.path()).run(),
        };
        if output.status.success() { Ok(()) } else { Err(format!("{advised}: {}", combined_output(&output))) }
    }

    /// Follows the advice of `verify`, if it finds a fault. Returns whether a restore needed its option.
    fn follow_advice(&self) -> bool {
        let (verified, mut needed_option) = (self.command("verify").run(), false);
        let output = combined_output(&verified);
        for advised in if verified.status.success() { Vec::new() } else { list_advised_commands(&output) } {
            match self.try_advised(advised) {
                Err(refusal) if refusal.contains("--accept-lost-withdrawals") => {
                    assert_eq!(self.try_advised(&format!("{advised} --accept-lost-withdrawals")), Ok(()));
                    needed_option = true;
                }
                result => assert_eq!(result, Ok(()), "{output}"),
            }
        }
        needed_option
    }

    #[track_caller]
    fn assert_nothing_is_lifted(&self, what: impl std::fmt::Debug) {
        assert!(!self.signs("held"), "{what:?}");
        assert!(!self.command("key list --user bob").run().status.success(), "{what:?}");
    }
}

#[test]
fn a_flipped_bit_costs_one_record_and_the_advice_saves_the_rest() {
    let original = Site::new();
    for cell in CELLS {
        println!("{cell:?}");
        let site = original.copy();
        site.flip(cell);
        assert!(site.signs("good") && site.signs("late"), "{cell:?}");
        for line in ["key create new --user user", "status", "user list", "client list"] {
            site.run(line);
        }
        site.assert_nothing_is_lifted(cell);
        if cell.condition == APPROVERS.condition {
            // It is unknown whether a backup needs approval.
            assert_contains(&site.fail("verify"), "emergency quorum-off");
        }
        assert_eq!(site.follow_advice(), cell.condition == CLIENT.condition, "{cell:?}");
        if cell.condition == RESTRICTIONS.condition {
            assert_contains(&site.fail("verify"), "no restore is needed");
            site.assert_nothing_is_lifted(cell);
            site.run("key resume held --user user");
            site.run("key suspend held --user user");
        }
        site.run("verify");
        site.run("backup create --out sound");
        assert_eq!(site.run("client list").contains("web"), cell.condition != CLIENT.condition, "{cell:?}");
        assert!(["good", "victim", "late", "new"].iter().all(|key| site.signs(key)), "{cell:?}");
        site.assert_nothing_is_lifted(cell);
    }
}

/// A partial backup may be impossible here. The advice is then to restore the last complete one.
fn restore_after_heavy_damage(site: &Site, what: &dyn std::fmt::Debug) {
    let first_error = combined_output(&site.command("crypto sign good --data text --user user").run());
    let leads_on = [" verify`", " doctor`", " backup restore"].iter().any(|step| first_error.contains(step));
    assert!(site.signs("good") || leads_on, "{what:?}: {first_error}");
    site.assert_nothing_is_lifted(what);
    if let Some(output) = diagnose(|name| site.command(name).run()) {
        let advised = list_advised_commands(&output);
        assert!(advised.iter().any(|command| command.contains("backup restore")), "{what:?}: {output}");
        let mut steps = advised.iter().filter(|command| !command.contains("--only-"));
        let failure = steps.find_map(|command| site.try_advised(command).err());
        if failure.is_some() {
            let move_aside = advised.iter().find(|command| command.starts_with("mkdir")).expect(&output);
            let _ = site.try_advised(move_aside);
            site.run("backup restore earlier");
        }
        assert!(site.signs("good"), "{what:?}: {output} {failure:?}");
    }
    site.assert_nothing_is_lifted(what);
}

#[test]
fn after_fatal_damage_or_a_lost_page_the_first_error_leads_to_a_restore() {
    let original = Site::new();
    for cell in FATAL_CELLS {
        let site = original.copy();
        site.flip(cell);
        restore_after_heavy_damage(&site, &cell);
    }
    for page in 0..count_pages(&original.machine.path("token.db")) {
        let site = original.copy();
        overwrite_page(&site.machine.path("token.db"), page);
        restore_after_heavy_damage(&site, &format_args!("page {page}"));
    }
}

#[test]
fn a_damaged_log_is_backed_up_restored_and_accepted_without_hiding_an_entry() {
    let site = Site::new();
    site.flip(AUDIT_ENTRY);
    assert_contains(&site.fail("backup create --out complete"), "backup create --partial");
    assert!(site.machine.path("token.damage").exists());
    assert_contains(&site.run("backup create --partial --out partial"), "entry 4 was altered");
    assert!(std::fs::read(site.machine.path("partial")).unwrap().starts_with(b"strongroom backup 3\n"));

    let restored = site.copy();
    std::fs::remove_file(restored.machine.path("token.db")).unwrap();
    restored.run(&format!("backup restore {}", site.machine.path("partial").display()));
    assert!(restored.signs("late"));
    assert_contains(&restored.fail("verify"), "entries 4 to 4 are missing");

    let approvers = Approvers::generate(&["ben", "cy"]);
    approvers.register(&site.machine);
    approvers.set_quorum(&site.machine, 2, &approvers.names());
    site.fail("audit export --out refused");
    site.run("audit export --partial --out log");
    let log = std::fs::read_to_string(site.machine.path("log")).unwrap();
    let (first_line, rest) = log.split_once('\n').unwrap();
    std::fs::write(site.machine.path("shortened"), rest).unwrap();
    assert_contains(&site.fail("audit prune --damaged --exported shortened"), "all readable entries");
    assert!(first_line.contains(r#""sequence":1,"#) && !log.contains(r#""sequence":4,"#));
    let prune = words("audit prune --damaged --exported log");
    assert_contains(&site.machine.run_expecting_failure(&prune), "needs approval");
    let request = pkcs11_tests::approvers::request(&site.machine, &prune);
    assert_contains(&site.run("approval list --json"), "entry 4 was altered");
    approvers.approve(&site.machine, &request, &approvers.names());
    site.machine.run(&prune);
    site.run("verify");
    assert_contains(&site.machine.audit_events("audit-pruned")[0].to_string(), "entry 4 was altered");
    assert_contains(&combined_output(&site.command("doctor").run()), "a damaged audit log was pruned");
}

#[test]
fn the_newest_entries_are_listed_without_reading_older_ones() {
    let site = Site::new();
    site.flip(AUDIT_ENTRY);
    assert_eq!(site.run("audit list --json --last 2").lines().count(), 2);
    assert_contains(&site.fail("audit list --last 100"), "entry 4");
}

#[test]
fn a_backup_is_refused_if_its_restore_would_be() {
    let site = Site::new();
    site.execute_sql("DELETE FROM audit WHERE sequence <= 3");
    assert_contains(&site.fail("backup create --out complete"), "entries 1 to 3 are missing");
    assert!(!site.follow_advice());
    site.run("backup create --partial --out complete");
    let format = |name| std::fs::read(site.machine.path(name)).unwrap()[..20].to_vec();
    assert_eq!(format("complete"), format("earlier"));
}

#[test]
fn a_damaged_key_is_not_taken_for_an_absent_one() {
    let original = Site::new();
    for cell in [KEY_BODY, cell("records", "id", "id = ID"), cell("keys", "object", "object = ID")] {
        let site = original.copy();
        site.flip(cell);
        assert_contains(&site.fail("key create victim --skip-existing --user user"), "was altered");
        assert_contains(&site.run("key list --user user"), "good");
    }
    // Only a check of the whole file finds a damaged search term.
    let site = original.copy();
    site.execute_sql(&format!(
        "UPDATE terms SET term = randomblob(16) WHERE object = unhex('{}', '-')",
        site.victim
    ));
    site.fail("verify");
    assert_contains(&site.fail("key create victim --skip-existing --user user"), "was altered");
    site.run("key create other --skip-existing --user user");

    let site = original.copy();
    site.flip(RESTRICTIONS);
    assert_contains(&site.fail("key create held --skip-existing --user user"), "was altered");
    site.flip(cell("records", "id", LOCKED_USER.condition));
    assert_contains(&site.fail("user create bob"), "was altered");
}

#[test]
fn commands_beside_a_damaged_key_say_what_they_have_done_and_lead_to_verify() {
    let site = Site::new();
    let public = site.machine.run_for_json(&words("key info good --class public"));
    KEY_BODY.flip(&site.machine.path("token.db"), public["id"].as_str().unwrap());
    assert!(site.signs("good"));
    site.flip(KEY_BODY);
    assert_contains(&site.run("key create victim --user user"), "another key may be named victim too");
    let refusal = site.fail(&format!("backup restore earlier --only-key {}", site.victim));
    assert!(refusal.contains(" verify`") && !refusal.contains("aside"), "{refusal}");
}

#[test]
fn a_damaged_search_term_leads_to_no_other_users_key() {
    let original = Site::new();
    original.run("user create eve");
    original.run("key create victim --share-with user --user eve");
    count_pages(&original.machine.path("token.db"));
    for number in 0..5 {
        let site = original.copy();
        let terms =
            format!("SELECT term FROM terms WHERE object = unhex('{}', '-') ORDER BY term", site.victim);
        site.execute_sql(&format!("UPDATE terms SET term = randomblob(16) WHERE term = ({terms} LIMIT 1 OFFSET {number}) AND object = unhex('{}', '-')", site.victim));
        site.fail("verify");
        assert!(!site.signs("victim"), "term {number}");
    }
}

#[test]
fn a_damaged_client_loses_its_connection_and_blocks_no_other_revocation() {
    let site = Site::new();
    let host = Host::start(&site.machine.config);
    let program = load_client_module(&enroll(&[&host], "api", &[]));
    let session = program.user();
    assert!(program.find(session, &[]).is_ok());
    // A member logs a change that damage keeps it from applying.
    let newest = format!("rowid = (SELECT max(rowid) FROM records WHERE {})", CLIENT.condition);
    site.execute_sql(&format!(
        "UPDATE records SET body = x'00' WHERE {newest}; \
         INSERT INTO changes (kind, id) SELECT kind, id FROM records WHERE {newest}"
    ));
    site.run("client revoke web");
    assert_contains(&site.fail("client revoke api"), "was altered");
    wait_until("the host has closed the connection", || !host.has_login());
}

#[test]
fn a_rebuilt_sum_is_audited() {
    let site = Site::new();
    site.execute_sql("UPDATE digest SET sum = zeroblob(32) WHERE bucket = (SELECT min(bucket) FROM digest)");
    assert_contains(&site.fail("verify"), "nothing was lost");
    assert_eq!(site.machine.audit_events("repaired").len(), 1);
}

#[test]
fn without_a_list_a_partial_backup_names_what_it_cannot_prove() {
    let site = Site::new();
    site.execute_sql("DROP TABLE lists");
    site.flip(KEY_BODY);
    assert_contains(&site.run("backup create --partial --out partial"), "may be older versions");
    assert_contains(&site.fail("backup restore partial --force"), "--accept-lost-withdrawals");
}

#[test]
fn a_schedule_makes_partial_backups_fails_and_keeps_its_complete_ones() {
    let site = Site::new();
    let key = site.machine.run_for_json(&words("backup recovery-key generate --out recovery"));
    site.run(&format!(
        "backup schedule --keep-days 7 --recipient {}",
        key["public_key"].as_str().expect("a key")
    ));
    site.run("backup create --scheduled");
    site.flip(KEY_BODY);
    for day in 1..=9 {
        let mut scheduled = site.command("backup create --scheduled");
        scheduled.envs(pkcs11_tests::clock::shifted_clock_env(&format!("+{day}d")));
        assert_contains(&scheduled.expect_failure(), &format!("It lacks the object {}", site.victim));
    }
    let mut prune = site.command("backup prune --keep-days 7");
    prune.envs(pkcs11_tests::clock::shifted_clock_env("+20d")).expect_success();
    let listed = site.machine.run_for_json(&words("backup list"));
    let count =
        |state| listed["backups"].as_array().unwrap().iter().filter(|row| row["state"] == state).count();
    assert_eq!((count("good"), count("partial")), (1, 9), "{listed}");
}

#[test]
fn a_service_finds_damage_that_nobody_reads_and_builds_missing_lists() {
    let site = Site::new();
    site.flip(cell("terms", "term", "object = ID"));
    site.flip(AUDIT_ENTRY);
    site.execute_sql("DELETE FROM lists WHERE bucket IN (SELECT bucket FROM records WHERE kind = 1)");
    let _host = Host::start(&site.machine.config);
    wait_until("the service has checked its file", || {
        std::fs::read_to_string(site.machine.path("token.damage"))
            .is_ok_and(|text| text.contains(r#""audit_log":true"#) && !text.contains("[]"))
    });
    let file = rusqlite::Connection::open(site.machine.path("token.db")).unwrap();
    let unlisted = "SELECT count(*) FROM records WHERE bucket NOT IN (SELECT bucket FROM lists)";
    assert_eq!(file.query_row(unlisted, [], |row| row.get::<_, i64>(0)), Ok(0));
}
