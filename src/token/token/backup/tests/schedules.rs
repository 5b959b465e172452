//! Tests of backup schedules, listing and pruning.

use super::*;
use std::time::Duration;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

fn scheduled(site: &Site) -> Schedule {
    Schedule {
        every_hours: 24,
        keep_days: 30,
        folder: site.folder.path().to_owned(),
        recipients: vec![site.public.to_string()],
    }
}

#[test]
fn without_an_officer_backups_go_to_registered_keys_only() {
    let site = Site::new();
    let token = site.house.process();
    let now = SystemTime::now();
    let none = token.back_up_as_scheduled(NOBODY, now, &mut quiet()).err();
    assert_eq!(none, Some(Error::ArgumentsBad), "nothing is scheduled");
    let (alice, officer) = (person(&token, "alice"), officer(&token));
    for asker in [NOBODY, access(&alice)] {
        assert_eq!(token.set_schedule(asker, Some(&scheduled(&site))), Err(Error::UserNotLoggedIn));
    }
    let wrong = |change: fn(&mut Schedule)| {
        let mut schedule = scheduled(&site);
        change(&mut schedule);
        token.set_schedule(access(&officer), Some(&schedule)).err()
    };
    let bad = Some(Error::ArgumentsBad);
    assert_eq!(wrong(|schedule| schedule.keep_days = 6), bad);
    assert_eq!(wrong(|schedule| schedule.keep_days = 380), bad);
    assert_eq!(wrong(|schedule| schedule.every_hours = 0), bad);
    assert_eq!(wrong(|schedule| schedule.recipients.clear()), bad);
    assert_eq!(wrong(|schedule| schedule.recipients = vec!["x".into()]), bad);
    assert_eq!(wrong(|schedule| schedule.folder = "backups".into()), bad);
    token.set_schedule(access(&officer), Some(&scheduled(&site))).unwrap();
    let other = site.house.process();
    assert_eq!(other.schedule().unwrap(), Some(scheduled(&site)), "it is the token's, not the process's");
    let made = other.back_up_as_scheduled(NOBODY, now, &mut quiet()).unwrap();
    assert_eq!(made.path.parent(), Some(site.folder.path()));
    let again = other.back_up_as_scheduled(NOBODY, now, &mut quiet()).unwrap();
    assert!(again.path != made.path && site.read(&again.path).is_ok(), "two in one second");
    assert!(site.read(&made.path).is_ok());
    let asked = token.back_up(
        NOBODY,
        &Place::Folder(site.folder.path().into()),
        &[Recipient::Recovery(site.public)],
        now,
        &mut quiet(),
    );
    assert_eq!(asked.err(), Some(Error::UserNotLoggedIn), "not anywhere else");
    token.set_schedule(access(&officer), None).unwrap();
    assert_eq!(other.schedule().unwrap(), None);
    whole(&token);
}

#[test]
fn old_backups_go_and_the_last_good_one_never() {
    let site = Site::new();
    let token = site.house.process();
    let officer = officer(&token);
    let now = SystemTime::now();
    let make = |days: u32| {
        let place = Place::Folder(site.folder.path().into());
        let recipients = [Recipient::Recovery(site.public)];
        token.back_up(access(&officer), &place, &recipients, now - DAY * days, &mut quiet()).unwrap().path
    };
    let (old, older, newest_good) = (make(50), make(100), make(40));
    // Neither a newer but damaged backup nor another token's backup counts as the newest good one.
    let damaged = make(35);
    let mut bytes = std::fs::read(&damaged).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(&damaged, bytes).unwrap();
    let stranger = Site::new();
    let foreign = site.folder.path().join(format!("foreign.{SUFFIX}"));
    std::fs::rename(stranger.back_up(&stranger.house.process()), &foreign).unwrap();
    std::fs::write(site.folder.path().join(format!("text.{SUFFIX}")), "text").unwrap();
    let listed = token.list_backups(site.folder.path(), &mut quiet()).unwrap();
    let states: Vec<_> = listed.iter().map(|one| (one.path.clone(), one.intact, one.maker)).collect();
    let text = site.folder.path().join(format!("text.{SUFFIX}"));
    assert_eq!(
        states,
        [
            (foreign.clone(), true, Some(Maker::Stranger)),
            (damaged.clone(), false, Some(Maker::Own)),
            (newest_good.clone(), true, Some(Maker::Own)),
            (old.clone(), true, Some(Maker::Own)),
            (older.clone(), true, Some(Maker::Own)),
            (text.clone(), false, None),
        ]
    );
    let prune = |days| token.prune(access(&officer), site.folder.path(), days, now);
    assert_eq!((prune(6).err(), prune(380).err()), (Some(Error::ArgumentsBad), Some(Error::ArgumentsBad)));
    assert_eq!(token.prune(NOBODY, site.folder.path(), 7, now).err(), Some(Error::UserNotLoggedIn));
    assert_eq!(prune(90).unwrap(), std::slice::from_ref(&older));
    assert_eq!(prune(90).unwrap(), [] as [PathBuf; 0]);
    assert_eq!(prune(7).unwrap(), [damaged.clone(), old.clone()]);
    assert_eq!(prune(7).unwrap(), [] as [PathBuf; 0], "the last good one stays");
    for (path, there) in [(&newest_good, true), (&foreign, true), (&text, true), (&damaged, false)] {
        assert_eq!(path.exists(), there, "{}", path.display());
    }
    let mut entries = Vec::new();
    token
        .audit_lines(access(&officer), 1, |entry, _| {
            if entry.event == "backup-pruned" {
                entries.push(entry.details["removed"].clone());
            }
            true
        })
        .unwrap();
    assert_eq!(entries, ["1", "2"]);
}

#[test]
fn without_a_good_one_nothing_goes() {
    let site = Site::new();
    let token = site.house.process();
    let file = site.back_up(&token);
    let mut bytes = std::fs::read(&file).unwrap();
    bytes.truncate(bytes.len() - 1);
    std::fs::write(&file, bytes).unwrap();
    let officer = officer(&token);
    let late = SystemTime::now() + DAY * 400;
    assert_eq!(token.prune(access(&officer), site.folder.path(), 7, late).unwrap(), [] as [PathBuf; 0]);
    assert!(file.exists());
}

#[test]
fn a_clock_that_leaps_takes_no_more_than_a_day_does() {
    let site = Site::new();
    let token = site.house.process();
    token.set_schedule(access(&officer(&token)), Some(&scheduled(&site))).unwrap();
    // Header timestamps have a resolution of one second.
    let now = humantime::parse_rfc3339("2026-12-23T02:00:00Z").unwrap();
    let scheduled_at = |now: SystemTime| {
        let made = token.back_up_as_scheduled(NOBODY, now, &mut quiet()).unwrap().path;
        (made, token.prune_as_scheduled(NOBODY, now).unwrap())
    };
    let all: Vec<_> = (1..32).rev().map(|days| scheduled_at(now - DAY * days)).collect();
    assert!(all.iter().all(|(_, gone)| gone.is_empty()), "kept for 30 days");
    let (last, gone) = scheduled_at(now);
    assert_eq!(gone, [all[0].0.clone()]);
    for days in 0..3 {
        let (_, gone) = scheduled_at(now + DAY * (5000 + days as u32));
        assert_eq!(gone, [all[1 + days].0.clone()]);
    }
    // The clock is correct again. Future-dated backups neither cause pruning nor count as the newest.
    let newest = token.newest_backup(site.folder.path(), now).unwrap();
    assert_eq!(newest.file.map(|file| file.path), Some(last));
    assert!(newest.ahead.is_some());
    assert_eq!(scheduled_at(now + DAY).1, [] as [PathBuf; 0]);
    // A host that was off for a year keeps its backups too.
    assert_eq!(scheduled_at(now + DAY * 365).1, [] as [PathBuf; 0]);
}

impl Site {
    /// Creates a backup in the shared directory, dated `days` days ago.
    fn back_up_before(&self, token: &Token, days: u32) -> PathBuf {
        self.back_up_by(token, &officer(token), days)
    }

    fn back_up_by(&self, token: &Token, officer: &Arc<Login>, days: u32) -> PathBuf {
        let (place, now) = (Place::Folder(self.folder.path().into()), SystemTime::now() - DAY * days);
        let recipients = [Recipient::Recovery(self.public)];
        token.back_up(access(officer), &place, &recipients, now, &mut quiet()).unwrap().path
    }

    /// Creates a backup that names no host, as older versions did, by temporarily hiding the host's identity.
    fn back_up_without_host(&self, token: &Token, days: u32) -> PathBuf {
        let officer = officer(token);
        let store = token.store().unwrap();
        let rename = |from: &str, to: &str| {
            store.suspend();
            let file = rusqlite::Connection::open(token.path()).unwrap();
            file.execute("UPDATE meta SET name = ? WHERE name = ?", [to, from]).unwrap();
        };
        rename("appliance", "away");
        let made = self.back_up_by(token, &officer, days);
        rename("away", "appliance");
        assert_eq!(BackupFile::open(&made).unwrap().header.host, None);
        made
    }

    fn prune(&self, token: &Token) -> Vec<PathBuf> {
        token.prune(access(&officer(token)), self.folder.path(), 7, SystemTime::now()).unwrap()
    }

    fn newest(&self, token: &Token) -> Option<PathBuf> {
        token.newest_backup(self.folder.path(), SystemTime::now()).unwrap().file.map(|file| file.path)
    }

    /// Returns the origin of each backup in the directory, relative to `token`, newest first.
    fn makers(&self, token: &Token) -> Vec<Maker> {
        let listed = token.list_backups(self.folder.path(), &mut quiet()).unwrap();
        listed.into_iter().filter_map(|one| one.maker).collect()
    }
}

#[test]
fn clones_and_their_origin_leave_each_others_backups() {
    let site = Site::new();
    let token = site.house.process();
    let first = site.back_up_before(&token, 40);
    let (_folder, config) = elsewhere();
    let clone = Token::new(config);
    site.restore(&clone, &first, What::Whole, false).unwrap();
    assert_eq!((site.makers(&token), site.makers(&clone)), (vec![Maker::Own], vec![Maker::Earlier]));
    assert_eq!(site.newest(&clone).as_ref(), Some(&first), "it was restored from this one");
    // This is the only backup that contains the key.
    insert(&token, access(&person(&token, "alice")), key("precious", true)).unwrap();
    let precious = site.back_up_before(&token, 20);
    let own = site.back_up_before(&clone, 0);
    assert_eq!(site.makers(&token), [Maker::Clone, Maker::Own, Maker::Own]);
    assert_eq!(site.makers(&clone), [Maker::Own, Maker::Clone, Maker::Earlier]);
    assert_eq!((site.newest(&token).as_ref(), site.newest(&clone).as_ref()), (Some(&precious), Some(&own)));
    assert_eq!(site.prune(&clone), [] as [PathBuf; 0]);
    assert_eq!(site.prune(&token), [first]);
    assert!(precious.exists() && own.exists());
}

#[test]
fn a_backup_without_a_host_is_removed_by_the_file_that_made_it_alone() {
    let site = Site::new();
    let token = site.house.process();
    let [older, old] = [40, 30].map(|days| site.back_up_without_host(&token, days));
    let (_folder, config) = elsewhere();
    let clone = Token::new(config);
    site.restore(&clone, &old, What::Whole, false).unwrap();
    insert(&token, access(&person(&token, "alice")), key("precious", true)).unwrap();
    let precious = site.back_up_without_host(&token, 20);
    site.back_up_before(&clone, 0);
    assert_eq!(site.makers(&clone), [Maker::Own, Maker::Clone, Maker::Earlier, Maker::Earlier]);
    assert_eq!(site.prune(&clone), [] as [PathBuf; 0]);
    assert_eq!(site.prune(&token), [old, older]);
    assert!(precious.exists());
}
