//! Tests of multiple seals: each opens the token, none can be forged, and the token can be opened at every point of a
//! rotation, even an interrupted one.

use super::*;
use std::sync::atomic::AtomicBool;
use strongroom_model::config::PassphraseSource;

fn try_open(config: &SlotConfig, seal: &SealConfig) -> Result<()> {
    Store::open(&SlotConfig { seal: seal.clone(), ..config.clone() }).map(drop)
}

fn add_seal_for_config(store: &Store, seal: &SealConfig) -> Result<u32> {
    let wrapping = KeySlotKey::from_config(seal)?;
    store.write(|change| change.add_seal(&wrapping))
}

fn begin_rotation(store: &Store, seal: &SealConfig) -> Result<SealRotation> {
    let opened = store.unlock_key_slot(seal)?.ok_or(Error::TokenNotRecognized)?;
    SealRotation::begin(opened, seal, None)
}

pub(super) fn rotate_seal_key(store: &Store, seal: &SealConfig) -> Result<(u32, Vec<u32>)> {
    let rotation = begin_rotation(store, seal)?;
    let number = store.write(|change| rotation.add_new_key_slot(change))?;
    store.write(|change| rotation.finish(change, seal, Some(number)))
}

fn remove_numbered_seal(store: &Store, seal: &SealConfig, number: u32, force: bool) -> Result<()> {
    let opened = store.unlock_key_slot(seal)?;
    store.write(|change| change.remove_seal(number, opened.as_ref(), seal, force))
}

fn seal_states(store: &Store, seal: &SealConfig) -> Vec<(u32, SealState)> {
    let opened = store.unlock_key_slot(seal).unwrap_or_default();
    store.list_seals(opened.as_ref()).unwrap().iter().map(|seal| (seal.number, seal.state)).collect()
}

fn key_file_config(directory: &tempfile::TempDir, name: &str) -> SealConfig {
    SealConfig::KeyFile(directory.path().join(name))
}

fn write_passphrase_file(directory: &tempfile::TempDir, passphrase: &str) -> SealConfig {
    let file = directory.path().join("words");
    std::fs::write(&file, passphrase).unwrap();
    SealConfig::Passphrase(PassphraseSource::File(file))
}

#[test]
fn every_seal_opens_the_token_until_removed() {
    let (directory, config, store) = create_test_store();
    let (second, passphrase) =
        (key_file_config(&directory, "second"), write_passphrase_file(&directory, "correct horse\n"));
    assert_eq!(try_open(&config, &second), Err(Error::TokenNotRecognized), "no key file is made to open");
    assert_eq!(
        (add_seal_for_config(&store, &second), add_seal_for_config(&store, &passphrase)),
        (Ok(2), Ok(3))
    );
    for seal in [&config.seal, &second, &passphrase] {
        assert_eq!(try_open(&config, seal), Ok(()), "{seal:?}");
    }
    use SealState::*;
    assert_eq!(seal_states(&store, &second), [(1, Intact), (2, InUse), (3, Intact)]);
    assert_eq!(remove_numbered_seal(&store, &second, 2, false), Err(Error::ActionProhibited), "in use");
    assert_eq!(remove_numbered_seal(&store, &second, 9, true), Err(Error::ArgumentsBad));
    remove_numbered_seal(&store, &second, 1, false).unwrap();
    assert_eq!(try_open(&config, &config.seal), Err(Error::TokenNotRecognized));
    remove_numbered_seal(&store, &second, 2, true).unwrap();
    assert_eq!(
        remove_numbered_seal(&store, &passphrase, 3, true),
        Err(Error::ActionProhibited),
        "the last one"
    );
    assert_eq!(try_open(&config, &second), Err(Error::TokenNotRecognized));
    assert_eq!(try_open(&config, &passphrase), Ok(()));
    assert!(store.verify().unwrap().faults.is_empty());
}

/// A systemd credential has the same content as a seal key file, so a token can switch from one to the other without
/// any change to the token file.
#[test]
fn credential_opens_a_key_file_seal() {
    let (directory, config, _store) = create_test_store();
    let held = directory.path().join("credentials");
    std::fs::create_dir(&held).unwrap();
    let credential = |directory| SealConfig::Credential { name: "token".into(), directory: Some(directory) };
    std::fs::copy(directory.path().join("token.seal"), held.join("token")).unwrap();
    let mode = |mode| {
        let mode = std::os::unix::fs::PermissionsExt::from_mode(mode);
        std::fs::set_permissions(held.join("token"), mode).unwrap();
    };
    mode(0o440);
    assert_eq!(
        try_open(&config, &credential(held.clone())),
        Ok(()),
        "as systemd makes it for a service's user"
    );
    mode(0o444);
    assert_eq!(try_open(&config, &credential(held.clone())), Err(Error::TokenNotRecognized));
    let unset = SealConfig::Credential { name: "token".into(), directory: None };
    assert_eq!(try_open(&config, &unset), Err(Error::TokenNotRecognized));
    assert_eq!(try_open(&config, &credential(directory.path().to_owned())), Err(Error::TokenNotRecognized));
}

/// Corrupts each byte of one key slot (a wrapped copy of the file key) in turn. The slot must be reported as altered,
/// and the token's other key slot must keep working.
#[test]
fn tampered_seal_is_reported_and_others_still_open() {
    let (directory, config, store) = create_test_store();
    let second = key_file_config(&directory, "second");
    add_seal_for_config(&store, &second).unwrap();
    let read = |name: &str| {
        super::super::connection::read_meta(&open_raw_connection(&config), name).unwrap().unwrap()
    };
    let write = |name: &str, row: &[u8]| {
        let query = "INSERT OR REPLACE INTO meta (name, value) VALUES (?, ?)";
        open_raw_connection(&config).execute(query, rusqlite::params![name, row]).unwrap();
    };
    let good = read("seal-1");
    for position in 0..good.len() {
        let mut altered = good.clone();
        altered[position] ^= 1 << (position % 8);
        write("seal-1", &altered);
        let store = Store::open(&SlotConfig { seal: second.clone(), ..config.clone() }).unwrap();
        assert_eq!(seal_states(&store, &second)[0], (1, SealState::Altered), "byte {position}");
        assert_eq!(store.verify().unwrap().faults, ["seal 1 was altered"], "byte {position}");
        let opened = try_open(&config, &config.seal);
        assert_eq!(
            opened.is_ok(),
            position >= 102,
            "byte {position}: only the last field is no part of its key"
        );
    }
    write("seal-1", &good[..40]);
    assert_eq!(try_open(&config, &second), Ok(()));
    assert_eq!(
        remove_numbered_seal(&store, &second, 2, true),
        Err(Error::ActionProhibited),
        "the altered one opens nothing"
    );
    // Forge slots by copying a valid one under another number, under another name, or from another token.
    write("seal-1", &good);
    write("seal-7", &good);
    write("seal-x", &good);
    let (_elsewhere, foreign, _) = create_test_store();
    write(
        "seal-8",
        &super::super::connection::read_meta(&open_raw_connection(&foreign), "seal-1").unwrap().unwrap(),
    );
    let altered = |(number, state)| (state == SealState::Altered).then_some(number);
    let named: Vec<u32> = seal_states(&store, &second).into_iter().filter_map(altered).collect();
    assert_eq!(named, [0, 7, 8]);
    assert_eq!(try_open(&config, &foreign.seal), Err(Error::TokenNotRecognized));
    remove_numbered_seal(&store, &second, 7, false).unwrap();
    assert_eq!(try_open(&config, &second), Ok(()));
}

#[test]
fn reinitialised_token_has_one_seal() {
    let (directory, config, store) = create_test_store();
    let second = key_file_config(&directory, "second");
    add_seal_for_config(&store, &second).unwrap();
    let again = Store::create(&config, |_| Ok(())).unwrap();
    assert_eq!(seal_states(&again, &config.seal), [(1, SealState::InUse)]);
    assert_eq!(try_open(&config, &second), Err(Error::TokenNotRecognized));
}

#[test]
fn removed_seal_is_erased_from_disk() {
    let (directory, config, store) = create_test_store();
    add_seal_for_config(&store, &key_file_config(&directory, "second")).unwrap();
    let row = super::super::connection::read_meta(&open_raw_connection(&config), "seal-2").unwrap().unwrap();
    let traces = || {
        let files = std::fs::read_dir(directory.path()).unwrap();
        let bytes = files.map(|entry| std::fs::read(entry.unwrap().path()).unwrap());
        bytes
            .filter(|bytes| bytes.windows(16).any(|part| part == &row[18..34] || part == &row[60..76]))
            .count()
    };
    assert!(traces() > 0);
    remove_numbered_seal(&store, &config.seal, 2, false).unwrap();
    assert_eq!(traces(), 0);
}

#[test]
fn seal_count_is_limited() {
    let (directory, config, store) = create_test_store();
    for number in 2..=8 {
        assert_eq!(
            add_seal_for_config(&store, &key_file_config(&directory, &format!("key{number}"))),
            Ok(number)
        );
    }
    assert_eq!(
        add_seal_for_config(&store, &key_file_config(&directory, "one more")),
        Err(Error::ActionProhibited)
    );
    assert_eq!(rotate_seal_key(&store, &config.seal), Ok((9, vec![1])), "an exchange adds none");
    remove_numbered_seal(&store, &config.seal, 8, false).unwrap();
    assert_eq!(add_seal_for_config(&store, &key_file_config(&directory, "one more")), Ok(10));
}

/// The old key opens a copy of the file made before the rotation, but not a copy made after it.
/// Threat model, "An old seal key": a copy of the file from after the rotation
/// Threat model, "An old seal key": a copy of the file from before the rotation
#[test]
fn old_seal_key_opens_only_copies_from_before_rotation() {
    let (directory, config, store) = create_test_store();
    put_text_record(&store, 1, 1, "kept").unwrap();
    let old = key_file_config(&directory, "old");
    std::fs::copy(directory.path().join("token.seal"), directory.path().join("old")).unwrap();
    store.close_for_fork();
    let past = SlotConfig { path: directory.path().join("past.db"), ..config.clone() };
    std::fs::copy(&config.path, &past.path).unwrap();
    assert_eq!(rotate_seal_key(&store, &config.seal), Ok((2, vec![1])));
    assert_eq!(try_open(&config, &config.seal), Ok(()));
    assert_eq!(try_open(&config, &old), Err(Error::TokenNotRecognized));
    assert_eq!(try_open(&past, &old), Ok(()));
    assert_eq!(try_open(&past, &config.seal), Err(Error::TokenNotRecognized));
    assert_eq!(read_text(&store, 1).unwrap().as_deref(), Some("kept"), "who had it open goes on");
    let mode = std::os::unix::fs::MetadataExt::mode(
        &std::fs::metadata(directory.path().join("token.seal")).unwrap(),
    );
    assert_eq!(mode & 0o777, 0o600);
}

#[test]
fn passphrase_can_be_rotated() {
    let (directory, mut config, _) = create_test_store();
    config.path = directory.path().join("other.db");
    config.seal = write_passphrase_file(&directory, "correct horse\n");
    let store = Store::create(&config, |_| Ok(())).unwrap();
    let begin = |passphrase: Option<&[u8]>| {
        let opened = store.unlock_key_slot(&config.seal).unwrap().unwrap();
        SealRotation::begin(opened, &config.seal, passphrase.map(Secret::from))
    };
    assert_eq!(begin(Some(b"correct horse")).err(), Some(Error::ActionProhibited), "the same");
    let salt = begin(None).unwrap();
    assert_eq!(store.write(|change| salt.finish(change, &config.seal, None)), Ok((2, vec![1])));
    let passphrase = begin(Some(b"battery staple")).unwrap();
    let number = store.write(|change| passphrase.add_new_key_slot(change)).unwrap();
    assert_eq!(store.write(|change| passphrase.finish(change, &config.seal, Some(number))), Ok((3, vec![2])));
    assert_eq!(std::fs::read(directory.path().join("words")).unwrap(), b"battery staple\n");
    assert_eq!(try_open(&config, &config.seal), Ok(()));
    write_passphrase_file(&directory, "correct horse");
    assert_eq!(try_open(&config, &config.seal), Err(Error::TokenNotRecognized));
}

/// Interrupts a seal key rotation twice: before, and after, the new key file is installed. In both cases the next
/// rotation removes the leftover key slot.
#[test]
fn next_seal_rotation_cleans_up_interrupted_rotation() {
    use SealState::*;
    let (directory, config, store) = create_test_store();
    let rotation = begin_rotation(&store, &config.seal).unwrap();
    assert_eq!(store.write(|change| rotation.add_new_key_slot(change)), Ok(2));
    assert_eq!(seal_states(&store, &config.seal), [(1, InUse), (2, LeftOver)]);
    assert_eq!(
        remove_numbered_seal(&store, &config.seal, 1, true),
        Err(Error::ActionProhibited),
        "its key never came"
    );
    drop(rotation);
    assert_eq!(try_open(&config, &config.seal), Ok(()));
    assert_eq!(rotate_seal_key(&store, &config.seal), Ok((3, vec![1, 2])));
    assert_eq!(seal_states(&store, &config.seal), [(3, InUse)]);
    // The new key file was installed, but the transaction was not committed.
    let rotation = begin_rotation(&store, &config.seal).unwrap();
    store.write(|change| rotation.add_new_key_slot(change)).unwrap();
    let broken: Result<()> = store.write(|change| {
        rotation.finish(change, &config.seal, Some(4))?;
        Err(Error::FunctionCanceled)
    });
    assert_eq!(broken, Err(Error::FunctionCanceled));
    assert!(rotation.may_have_installed_new_key(&config.seal));
    assert_eq!(seal_states(&store, &config.seal), [(3, LeftOver), (4, InUse)]);
    assert_eq!(try_open(&config, &config.seal), Ok(()));
    assert_eq!(rotate_seal_key(&store, &config.seal), Ok((5, vec![3, 4])));
    let file_names = std::fs::read_dir(directory.path()).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(file_names.filter(|name| name.to_string_lossy().contains("draft")).count(), 0);
}

/// Rotating or removing a seal (a key that opens the token file) fails safely if another process changes the seals at
/// the same time.
#[test]
fn concurrent_seal_changes_are_safe() {
    let (directory, config, store) = create_test_store();
    let late = begin_rotation(&store, &config.seal).unwrap();
    let number = store.write(|change| late.add_new_key_slot(change)).unwrap();
    let seen = store.unlock_key_slot(&config.seal).unwrap();
    rotate_seal_key(&store, &config.seal).unwrap();
    let finished = store.write(|change| late.finish(change, &config.seal, Some(number)));
    assert_eq!(finished, Err(Error::FunctionFailed));
    assert!(!late.may_have_installed_new_key(&config.seal));
    let later = store.write(|change| late.add_new_key_slot(change));
    assert_eq!(
        later,
        Err(Error::FunctionFailed),
        "the wrapping under a key that never comes would look good"
    );
    add_seal_for_config(&store, &key_file_config(&directory, "second")).unwrap();
    let removed = store.write(|change| change.remove_seal(3, seen.as_ref(), &config.seal, false));
    assert_eq!(removed, Err(Error::FunctionFailed));
    assert_eq!(try_open(&config, &config.seal), Ok(()));
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                let store = Store::open(&config).unwrap();
                for _ in 0..15 {
                    if let Err(error) = rotate_seal_key(&store, &config.seal) {
                        assert_eq!(error, Error::FunctionFailed);
                    }
                }
            });
        }
    });
    assert_eq!(try_open(&config, &config.seal), Ok(()));
    rotate_seal_key(&store, &config.seal).unwrap();
    let used = seal_states(&store, &config.seal).into_iter().filter(|(_, state)| *state == SealState::InUse);
    assert_eq!(used.count(), 1);
}

#[test]
fn token_opens_throughout_repeated_rotations() {
    let (_directory, config, store) = create_test_store();
    let (done, openings) = (AtomicBool::new(false), AtomicU32::new(0));
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    assert_eq!(try_open(&config, &config.seal), Ok(()));
                    openings.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        for _ in 0..100 {
            rotate_seal_key(&store, &config.seal).unwrap();
        }
        done.store(true, Ordering::Relaxed);
    });
    let openings = openings.into_inner();
    assert!(openings > 50, "only {openings} openings");
}

/// A rotation is interrupted after the new key file was installed. The old key slot still exists but no key opens it,
/// so it must not count as a valid seal.
#[test]
fn leftover_seal_does_not_allow_removing_last_valid_seal() {
    use SealState::*;
    let (directory, config, store) = create_test_store();
    let rotation = begin_rotation(&store, &config.seal).unwrap();
    let number = store.write(|change| rotation.add_new_key_slot(change)).unwrap();
    let broken: Result<()> = store.write(|change| {
        rotation.finish(change, &config.seal, Some(number))?;
        Err(Error::FunctionCanceled)
    });
    assert_eq!(broken, Err(Error::FunctionCanceled));
    assert_eq!(seal_states(&store, &config.seal), [(1, LeftOver), (2, InUse)]);
    assert_eq!(
        remove_numbered_seal(&store, &config.seal, 2, true),
        Err(Error::ActionProhibited),
        "the last good one"
    );
    let second = key_file_config(&directory, "second");
    assert_eq!(add_seal_for_config(&store, &second), Ok(3));
    assert_eq!(remove_numbered_seal(&store, &config.seal, 2, true), Ok(()), "seal 3 is good");
    assert_eq!(
        (try_open(&config, &second), remove_numbered_seal(&store, &second, 1, false)),
        (Ok(()), Ok(()))
    );
    assert_eq!(seal_states(&store, &second), [(3, InUse)]);
}

/// Simulates another process rotating the seal key after this process has read the key, but before it gets the write
/// lock.
#[test]
fn reinitialisation_fails_if_seal_key_was_rotated() {
    let (_directory, config, store) = create_test_store();
    put_text_record(&store, 1, 1, "kept").unwrap();
    let read = super::super::provider::load_key_material(&config.seal).unwrap();
    rotate_seal_key(&store, &config.seal).unwrap();
    let again = |material: &Secret| {
        Store::create_with_seal_material(&config, StoreKeys::random().unwrap(), material, |_| Ok(()))
            .map(drop)
    };
    assert_eq!(again(&read), Err(Error::FunctionFailed));
    let present = Store::open(&config).unwrap();
    assert_eq!(present.token_id(), store.token_id());
    assert_eq!(read_text(&present, 1).unwrap().as_deref(), Some("kept"));
    assert_eq!(again(&super::super::provider::load_key_material(&config.seal).unwrap()), Ok(()));
    assert_ne!(Store::open(&config).unwrap().token_id(), store.token_id());
}
