//! Pairs token files with the WALs of other states and other tokens, as file tools do.

use super::*;
use std::fs;
use std::ops::Range;

const PAGE_SIZE: usize = 4096;

/// A token's files as a killed program leaves them.
#[derive(Clone, PartialEq, Eq)]
struct Files {
    token: Vec<u8>,
    wal: Vec<u8>,
}

/// Older builds do not maintain the row `lineage`.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Build {
    Current,
    Older,
}

struct Site {
    _directory: tempfile::TempDir,
    config: SlotConfig,
    build: Build,
}

impl Site {
    fn new(build: Build) -> Site {
        let (directory, config, _) = create_test_store();
        Site { _directory: directory, config, build }
    }

    fn wal_path(&self) -> std::path::PathBuf {
        reader::sidecar_path(&self.config.path, reader::WAL_SUFFIX)
    }

    fn read(&self) -> Files {
        Files {
            token: fs::read(&self.config.path).unwrap(),
            wal: fs::read(self.wal_path()).unwrap_or_default(),
        }
    }

    fn install(&self, token: &[u8], wal: &[u8]) {
        fs::write(&self.config.path, token).unwrap();
        fs::write(self.wal_path(), wal).unwrap();
    }

    /// Returns the files with these writes in the WAL. Afterwards they are checkpointed.
    fn write(&self, writes: impl FnOnce(&Store)) -> Files {
        let store = Store::open(&self.config).unwrap();
        // A reader keeps the writes in the WAL.
        let reader = open_raw_connection(&self.config);
        reader.execute_batch("BEGIN; SELECT count(*) FROM records").unwrap();
        writes(&store);
        if self.build == Build::Older {
            open_raw_connection(&self.config).execute("DELETE FROM meta WHERE name = 'lineage'", []).unwrap();
        }
        self.read()
    }

    fn add_records(&self, ids: Range<u8>) -> Files {
        self.write(|store| {
            for id in ids {
                let write = |change: &mut WriteTransaction<'_>| {
                    put_text_record_in_transaction(change, id, 1, &"text ".repeat(80))?;
                    change.append_audit_line(format!("created {id}").into_bytes())
                };
                store.write(write).unwrap();
            }
        })
    }

    fn log_in(&self, user: &str) -> Files {
        self.write(|store| store.write(|change| change.append_audit_line(user.into())).unwrap())
    }

    fn count_records(&self) -> u64 {
        let report = Store::open(&self.config).unwrap().verify().unwrap();
        assert_eq!(report.faults, [""; 0]);
        report.records
    }

    fn resolve(&self, remedy: WalRemedy) -> Result<Option<std::path::PathBuf>> {
        Store::resolve_foreign_wal(&self.config, remedy)
    }

    /// Asserts that the pair is refused and stays unchanged, and that the remedy leaves the token file's records.
    fn assert_foreign(&self, token: &[u8], wal: &[u8], records: u64) {
        self.install(token, wal);
        let error = Store::open(&self.config).map(drop).unwrap_err();
        let reason = error.to_line();
        assert_eq!(error, Error::TokenNotRecognized);
        assert!(reason.contains("`strongroom --slot 0 slot resolve-wal`"), "{:?}: {reason}", self.build);
        assert!(Store::create(&self.config, |_| Ok(())).is_err());
        assert!(self.read() == Files { token: token.into(), wal: wal.into() });
        let kept = self.resolve(WalRemedy::SetAside).unwrap().unwrap();
        assert!(fs::read(kept).unwrap() == wal);
        assert_eq!(self.count_records(), records);
    }
}

fn sites() -> impl Iterator<Item = Site> {
    [Build::Current, Build::Older].into_iter().map(Site::new)
}

#[test]
fn wal_of_an_older_or_a_newer_state_is_refused() {
    for site in sites() {
        site.add_records(0..40);
        let older = site.add_records(40..42);
        site.add_records(42..80);
        let newer = site.add_records(80..81);
        let login = site.log_in("alice");
        site.assert_foreign(&newer.token, &older.wal, 80);
        site.assert_foreign(&older.token, &newer.wal, 40);
        site.assert_foreign(&older.token, &login.wal, 40);
    }
}

#[test]
fn wal_of_another_token_is_refused_even_under_the_same_seal_key() {
    for site in sites() {
        let other = Site::new(site.build).add_records(0..2);
        let former = site.add_records(0..2);
        drop(Store::create(&site.config, |_| Ok(())).unwrap());
        site.add_records(0..3);
        let token = site.read().token;
        site.assert_foreign(&token, &other.wal, 3);
        site.assert_foreign(&token, &former.wal, 3);
    }
}

/// In a small token, the WAL of a copy has every page that differs, so the pair passes verification.
#[test]
fn wal_of_a_copy_is_refused_until_it_is_set_aside_or_applied() {
    for site in sites() {
        site.add_records(0..1);
        let at_copy = site.add_records(1..3);
        site.install(&at_copy.token, b"");
        site.add_records(7..8);
        let original = site.read().token;
        site.assert_foreign(&original, &at_copy.wal, 2);
        site.install(&original, &at_copy.wal);
        let kept = site.resolve(WalRemedy::Apply).unwrap().unwrap();
        assert!(fs::read(kept).unwrap() == original);
        assert_eq!(site.count_records(), 3);
    }
}

#[test]
fn wal_that_would_damage_the_token_cannot_be_applied() {
    let site = Site::new(Build::Current);
    let older = site.log_in("alice");
    site.add_records(0..40);
    let files = Files { token: site.read().token, wal: older.wal };
    site.install(&files.token, &files.wal);
    assert_eq!(site.resolve(WalRemedy::Apply), Err(Error::FunctionFailed));
    assert!(site.read() == files);
}

/// Returns the last version of each page in a WAL, in the order in which a checkpoint writes them.
fn list_pages(wal: &[u8]) -> std::collections::BTreeMap<usize, &[u8]> {
    let frames = wal[32..].as_chunks::<{ 24 + PAGE_SIZE }>().0.iter();
    frames
        .map(|frame| (u32::from_be_bytes(frame[..4].try_into().unwrap()) as usize - 1, &frame[24..]))
        .collect()
}

#[test]
fn own_wal_is_applied_wherever_a_checkpoint_was_interrupted() {
    for site in sites() {
        site.add_records(0..30);
        let files = site.add_records(30..36);
        let pages = Vec::from_iter(list_pages(&files.wal));
        // After a power failure, the disk may have any of the pages.
        let subsets = (0..=pages.len()).flat_map(|count| [&pages[..count], &pages[count..]]);
        for written in subsets {
            let mut token = files.token.clone();
            for (number, page) in written {
                token.resize(token.len().max((number + 1) * PAGE_SIZE), 0);
                token[number * PAGE_SIZE..][..PAGE_SIZE].copy_from_slice(page);
            }
            site.install(&token, &files.wal);
            assert_eq!(site.resolve(WalRemedy::SetAside), Ok(None));
            assert_eq!(site.count_records(), 36);
        }
    }
}

#[test]
fn own_wal_is_applied_although_it_prunes_the_log_or_reinitialises_the_token() {
    for site in sites() {
        site.add_records(0..5);
        let pruned = site.write(|store| {
            store.write(|change| change.append_audit_line(b"pruned".into())).unwrap();
            store.write(|change| change.remove_audit_lines(5)).unwrap();
        });
        site.install(&pruned.token, &pruned.wal);
        assert_eq!(Store::open(&site.config).unwrap().audit_lines(0, 9).unwrap().len(), 1);
        let populate =
            |change: &mut WriteTransaction<'_>| put_text_record_in_transaction(change, 1, 1, "new");
        let new = site.write(|_| drop(Store::create(&site.config, populate).unwrap()));
        site.install(&new.token, &new.wal);
        assert_eq!(site.count_records(), 1);
    }
}

/// The full check takes as long as `verify`, which a large token cannot afford after each crash.
#[test]
fn own_wal_of_this_build_needs_no_verification() {
    for site in sites() {
        site.add_records(0..3);
        let files = site.add_records(3..6);
        site.install(&files.token, &files.wal);
        assert_eq!(
            crate::leftover_wal::is_known_to_continue(&site.config.path),
            site.build == Build::Current
        );
    }
}

#[test]
fn wrong_seal_key_leaves_an_unchecked_wal_alone() {
    let site = Site::new(Build::Older);
    let older = site.add_records(0..2);
    site.add_records(2..40);
    let files = Files { token: site.read().token, wal: older.wal };
    site.install(&files.token, &files.wal);
    let other = Site::new(Build::Older);
    let config = SlotConfig { seal: other.config.seal.clone(), ..site.config.clone() };
    assert_eq!(Store::open(&config).err(), Some(Error::TokenNotRecognized));
    assert!(site.read() == files);
}

#[test]
fn foreign_wal_is_refused_although_its_seal_key_came_with_it() {
    for site in sites() {
        let seal = site.config.seal.file().unwrap();
        let other_site = Site::new(site.build);
        let other =
            (other_site.add_records(0..2).wal, fs::read(other_site.config.seal.file().unwrap()).unwrap());
        let older = (site.add_records(0..2).wal, fs::read(seal).unwrap());
        let rotated =
            site.write(|store| drop(super::seals::rotate_seal_key(store, &site.config.seal).unwrap()));
        site.install(&rotated.token, &rotated.wal);
        assert_eq!(site.count_records(), 2);
        site.log_in("officer");
        let token = site.read().token;
        for (wal, key) in [other, older] {
            site.install(&token, &wal);
            fs::write(seal, key).unwrap();
            let reason = Store::open(&site.config).map(drop).unwrap_err().to_line();
            assert!(reason.contains("belongs to another state"), "{reason}");
            assert!(site.resolve(WalRemedy::SetAside).is_err());
            assert!(site.read() == Files { token: token.clone(), wal });
        }
    }
}
