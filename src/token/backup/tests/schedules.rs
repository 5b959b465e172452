//! Tests of backup schedules, listing and pruning.

use super::*;
use std::time::Duration;

const ONE_DAY: Duration = Duration::from_secs(24 * 60 * 60);

fn daily_schedule(fixture: &BackupFixture) -> BackupSchedule {
    BackupSchedule {
        every_hours: 24,
        keep_days: 30,
        folder: fixture.directory.path().to_owned(),
        recipients: vec![fixture.public.to_string()],
    }
}

#[test]
fn backup_without_officer_uses_only_scheduled_recipients() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let now = SystemTime::now();
    let none = token.back_up_as_scheduled(ANONYMOUS_ACCESS, now, &mut ignore_progress()).err();
    assert_eq!(none, Some(Error::ArgumentsBad), "nothing is scheduled");
    let (alice, officer) = (log_in_user(&token, "alice"), log_in_officer(&token));
    for caller in [ANONYMOUS_ACCESS, read_write_access(&alice)] {
        assert_eq!(
            token.set_backup_schedule(caller, Some(&daily_schedule(&fixture))),
            Err(Error::UserNotLoggedIn)
        );
    }
    let wrong = |change: fn(&mut BackupSchedule)| {
        let mut schedule = daily_schedule(&fixture);
        change(&mut schedule);
        token.set_backup_schedule(read_write_access(&officer), Some(&schedule)).err()
    };
    let bad = Some(Error::ArgumentsBad);
    assert_eq!(wrong(|schedule| schedule.keep_days = 6), bad);
    assert_eq!(wrong(|schedule| schedule.keep_days = 380), bad);
    assert_eq!(wrong(|schedule| schedule.every_hours = 0), bad);
    assert_eq!(wrong(|schedule| schedule.recipients.clear()), bad);
    assert_eq!(wrong(|schedule| schedule.recipients = vec!["x".into()]), bad);
    assert_eq!(wrong(|schedule| schedule.folder = "backups".into()), bad);
    token.set_backup_schedule(read_write_access(&officer), Some(&daily_schedule(&fixture))).unwrap();
    let other = fixture.token_fixture.open_token();
    assert_eq!(
        other.backup_schedule().unwrap(),
        Some(daily_schedule(&fixture)),
        "it is the token's, not the process's"
    );
    let made = other.back_up_as_scheduled(ANONYMOUS_ACCESS, now, &mut ignore_progress()).unwrap();
    assert_eq!(made.path.parent(), Some(fixture.directory.path()));
    let again = other.back_up_as_scheduled(ANONYMOUS_ACCESS, now, &mut ignore_progress()).unwrap();
    assert!(again.path != made.path && fixture.read(&again.path).is_ok(), "two in one second");
    assert!(fixture.read(&made.path).is_ok());
    let asked = token.back_up(
        ANONYMOUS_ACCESS,
        &BackupDestination::Directory(fixture.directory.path().into()),
        &[Recipient::Recovery(fixture.public)],
        now,
        &mut ignore_progress(),
    );
    assert_eq!(asked.err(), Some(Error::UserNotLoggedIn), "not anywhere else");
    token.set_backup_schedule(read_write_access(&officer), None).unwrap();
    assert_eq!(other.backup_schedule().unwrap(), None);
    assert_intact(&token);
}

#[test]
fn prune_removes_old_backups_but_keeps_newest_intact() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let officer = log_in_officer(&token);
    let now = SystemTime::now();
    let make = |days: u32| {
        let destination = BackupDestination::Directory(fixture.directory.path().into());
        let recipients = [Recipient::Recovery(fixture.public)];
        token
            .back_up(
                read_write_access(&officer),
                &destination,
                &recipients,
                now - ONE_DAY * days,
                &mut ignore_progress(),
            )
            .unwrap()
            .path
    };
    let (old, older, newest_good) = (make(50), make(100), make(40));
    // Add a damaged backup and another token's backup. Both are newer, but pruning must not treat either as the newest
    // intact backup.
    let damaged = make(35);
    let mut bytes = std::fs::read(&damaged).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(&damaged, bytes).unwrap();
    let other_fixture = BackupFixture::new();
    let foreign = fixture.directory.path().join(format!("foreign.{BACKUP_EXTENSION}"));
    std::fs::rename(other_fixture.back_up(&other_fixture.token_fixture.open_token()), &foreign).unwrap();
    std::fs::write(fixture.directory.path().join(format!("text.{BACKUP_EXTENSION}")), "text").unwrap();
    let listed = token.list_backups(fixture.directory.path(), &mut ignore_progress()).unwrap();
    let states: Vec<_> = listed.iter().map(|one| (one.path.clone(), one.intact, one.origin)).collect();
    let text = fixture.directory.path().join(format!("text.{BACKUP_EXTENSION}"));
    assert_eq!(
        states,
        [
            (foreign.clone(), true, Some(BackupOrigin::OtherToken)),
            (damaged.clone(), false, Some(BackupOrigin::Own)),
            (newest_good.clone(), true, Some(BackupOrigin::Own)),
            (old.clone(), true, Some(BackupOrigin::Own)),
            (older.clone(), true, Some(BackupOrigin::Own)),
            (text.clone(), false, None),
        ]
    );
    let prune = |days| token.prune_backups(read_write_access(&officer), fixture.directory.path(), days, now);
    assert_eq!((prune(6).err(), prune(380).err()), (Some(Error::ArgumentsBad), Some(Error::ArgumentsBad)));
    assert_eq!(
        token.prune_backups(ANONYMOUS_ACCESS, fixture.directory.path(), 7, now).err(),
        Some(Error::UserNotLoggedIn)
    );
    assert_eq!(prune(90).unwrap(), std::slice::from_ref(&older));
    assert_eq!(prune(90).unwrap(), [] as [PathBuf; 0]);
    assert_eq!(prune(7).unwrap(), [damaged.clone(), old.clone()]);
    assert_eq!(prune(7).unwrap(), [] as [PathBuf; 0], "the last good one stays");
    for (path, there) in [(&newest_good, true), (&foreign, true), (&text, true), (&damaged, false)] {
        assert_eq!(path.exists(), there, "{}", path.display());
    }
    let mut entries = Vec::new();
    token
        .read_audit_log(read_write_access(&officer), 1, |entry, _| {
            if entry.event == "backup-pruned" {
                entries.push(entry.details["removed"].clone());
            }
            true
        })
        .unwrap();
    assert_eq!(entries, ["1", "2"]);
}

#[test]
fn prune_removes_nothing_without_an_intact_backup() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let file = fixture.back_up(&token);
    let mut bytes = std::fs::read(&file).unwrap();
    bytes.truncate(bytes.len() - 1);
    std::fs::write(&file, bytes).unwrap();
    let officer = log_in_officer(&token);
    let late = SystemTime::now() + ONE_DAY * 400;
    assert_eq!(
        token.prune_backups(read_write_access(&officer), fixture.directory.path(), 7, late).unwrap(),
        [] as [PathBuf; 0]
    );
    assert!(file.exists());
}

#[test]
fn forward_clock_jump_prunes_only_one_backup_per_run() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    token
        .set_backup_schedule(read_write_access(&log_in_officer(&token)), Some(&daily_schedule(&fixture)))
        .unwrap();
    // Use a fixed time in whole seconds, because backup headers store no fractions of a second.
    let now = humantime::parse_rfc3339("2026-12-23T02:00:00Z").unwrap();
    let scheduled_at = |now: SystemTime| {
        let made = token.back_up_as_scheduled(ANONYMOUS_ACCESS, now, &mut ignore_progress()).unwrap().path;
        (made, token.prune_backups_as_scheduled(ANONYMOUS_ACCESS, now).unwrap())
    };
    let all: Vec<_> = (1..32).rev().map(|days| scheduled_at(now - ONE_DAY * days)).collect();
    assert!(all.iter().all(|(_, pruned)| pruned.is_empty()), "kept for 30 days");
    let (last, pruned) = scheduled_at(now);
    assert_eq!(pruned, [all[0].0.clone()]);
    for days in 0..3 {
        let (_, pruned) = scheduled_at(now + ONE_DAY * (5000 + days as u32));
        assert_eq!(pruned, [all[1 + days].0.clone()]);
    }
    // The clock is correct again. Future-dated backups neither cause pruning nor count as the newest.
    let newest = token.find_newest_backups(fixture.directory.path(), now).unwrap();
    assert_eq!(newest.file.map(|file| file.path), Some(last));
    assert!(newest.future_dated.is_some());
    assert_eq!(scheduled_at(now + ONE_DAY).1, [] as [PathBuf; 0]);
    // A one-year gap since the last backup, as after a long shutdown, does not cause any backups to be pruned either.
    assert_eq!(scheduled_at(now + ONE_DAY * 365).1, [] as [PathBuf; 0]);
}

impl BackupFixture {
    /// Creates a backup in the shared directory, dated `days` days ago.
    fn back_up_days_ago(&self, token: &Token, days: u32) -> PathBuf {
        self.back_up_as_officer(token, &log_in_officer(token), days)
    }

    fn back_up_as_officer(&self, token: &Token, officer: &Arc<Login>, days: u32) -> PathBuf {
        let (destination, now) =
            (BackupDestination::Directory(self.directory.path().into()), SystemTime::now() - ONE_DAY * days);
        let recipients = [Recipient::Recovery(self.public)];
        token
            .back_up(read_write_access(officer), &destination, &recipients, now, &mut ignore_progress())
            .unwrap()
            .path
    }

    /// Creates a backup whose header has no host ID, as older versions did, by temporarily hiding the host's identity
    /// in the token file.
    fn back_up_without_host(&self, token: &Token, days: u32) -> PathBuf {
        let officer = log_in_officer(token);
        let store = token.store().unwrap();
        let rename = |from: &str, to: &str| {
            store.close_for_fork();
            let file = rusqlite::Connection::open(token.path()).unwrap();
            file.execute("UPDATE meta SET name = ? WHERE name = ?", [to, from]).unwrap();
        };
        rename("appliance", "away");
        let made = self.back_up_as_officer(token, &officer, days);
        rename("away", "appliance");
        assert_eq!(BackupFile::open(&made).unwrap().header.host, None);
        made
    }

    fn prune_backups(&self, token: &Token) -> Vec<PathBuf> {
        token
            .prune_backups(
                read_write_access(&log_in_officer(token)),
                self.directory.path(),
                7,
                SystemTime::now(),
            )
            .unwrap()
    }

    fn newest_backup_path(&self, token: &Token) -> Option<PathBuf> {
        token
            .find_newest_backups(self.directory.path(), SystemTime::now())
            .unwrap()
            .file
            .map(|file| file.path)
    }

    /// Returns, for each backup in the directory, whether it came from `token` itself, an ancestor, a clone or another
    /// token. The newest is first.
    fn list_backup_origins(&self, token: &Token) -> Vec<BackupOrigin> {
        let listed = token.list_backups(self.directory.path(), &mut ignore_progress()).unwrap();
        listed.into_iter().filter_map(|one| one.origin).collect()
    }
}

#[test]
fn clone_and_original_do_not_prune_each_others_backups() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let first = fixture.back_up_days_ago(&token, 40);
    let (_directory, config) = create_empty_host();
    let clone = Token::new(config);
    fixture.restore(&clone, &first, RestoreScope::Whole, false).unwrap();
    assert_eq!(
        (fixture.list_backup_origins(&token), fixture.list_backup_origins(&clone)),
        (vec![BackupOrigin::Own], vec![BackupOrigin::Ancestor])
    );
    assert_eq!(fixture.newest_backup_path(&clone).as_ref(), Some(&first), "it was restored from this one");
    // The next backup, `precious`, is the only one that contains this key, so it must not be pruned.
    insert_object(&token, read_write_access(&log_in_user(&token, "alice")), make_aes_key("precious", true))
        .unwrap();
    let precious = fixture.back_up_days_ago(&token, 20);
    let own = fixture.back_up_days_ago(&clone, 0);
    assert_eq!(
        fixture.list_backup_origins(&token),
        [BackupOrigin::Clone, BackupOrigin::Own, BackupOrigin::Own]
    );
    assert_eq!(
        fixture.list_backup_origins(&clone),
        [BackupOrigin::Own, BackupOrigin::Clone, BackupOrigin::Ancestor]
    );
    assert_eq!(
        (fixture.newest_backup_path(&token).as_ref(), fixture.newest_backup_path(&clone).as_ref()),
        (Some(&precious), Some(&own))
    );
    assert_eq!(fixture.prune_backups(&clone), [] as [PathBuf; 0]);
    assert_eq!(fixture.prune_backups(&token), [first]);
    assert!(precious.exists() && own.exists());
}

#[test]
fn backup_without_host_id_is_pruned_only_by_its_creator() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let [older, old] = [40, 30].map(|days| fixture.back_up_without_host(&token, days));
    let (_directory, config) = create_empty_host();
    let clone = Token::new(config);
    fixture.restore(&clone, &old, RestoreScope::Whole, false).unwrap();
    insert_object(&token, read_write_access(&log_in_user(&token, "alice")), make_aes_key("precious", true))
        .unwrap();
    let precious = fixture.back_up_without_host(&token, 20);
    fixture.back_up_days_ago(&clone, 0);
    assert_eq!(
        fixture.list_backup_origins(&clone),
        [BackupOrigin::Own, BackupOrigin::Clone, BackupOrigin::Ancestor, BackupOrigin::Ancestor]
    );
    assert_eq!(fixture.prune_backups(&clone), [] as [PathBuf; 0]);
    assert_eq!(fixture.prune_backups(&token), [old, older]);
    assert!(precious.exists());
}

#[test]
fn a_restore_brings_back_no_withdrawn_recovery_key() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let set = |schedule: Option<&BackupSchedule>| {
        token.set_backup_schedule(read_write_access(&log_in_officer(&token)), schedule).unwrap()
    };
    set(Some(&daily_schedule(&fixture)));
    let file = fixture.back_up(&token);
    let recipients = vec![generate_recovery_key().unwrap().0.to_string()];
    for later in [Some(BackupSchedule { recipients, ..daily_schedule(&fixture) }), None] {
        set(later.as_ref());
        fixture.restore(&token, &file, RestoreScope::Whole, true).unwrap();
        assert_eq!(token.backup_schedule(), Ok(later));
    }
}
