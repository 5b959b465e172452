//! Tests of managing seals, the keys and passphrases that can open the token file. Changes require an officer, are
//! audited, and do not disturb other processes.

use super::*;
use crate::transaction::WriteDurability;

fn second_seal_config(fixture: &TokenFixture) -> SealConfig {
    SealConfig::KeyFile(fixture.config.path.with_extension("other"))
}

fn seal_audit_events(token: &Token, officer: &Arc<Login>) -> Vec<String> {
    let mut events = Vec::new();
    let take = |entry: crate::audit::AuditEntry, _: &[u8]| {
        if entry.event.starts_with("seal-") {
            let details: Vec<_> =
                entry.details.iter().map(|(name, value)| format!("{name}={value}")).collect();
            events.push(format!("{} {}", entry.event, details.join(" ")));
        }
        true
    };
    token.read_audit_log(read_write_access(officer), 1, take).unwrap();
    events
}

#[test]
fn seal_management_requires_an_officer() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let user = token.log_in(Role::User, None, b"pw-user").unwrap();
    for caller in [ANONYMOUS_ACCESS, read_write_access(&user)] {
        assert_eq!(token.add_seal(caller, &second_seal_config(&fixture)), Err(Error::UserNotLoggedIn));
        assert_eq!(token.remove_seal(caller, 1, true), Err(Error::UserNotLoggedIn));
        assert_eq!(token.rotate_seal(caller, None), Err(Error::UserNotLoggedIn));
    }
    assert!(!fixture.config.path.with_extension("other").exists(), "nothing is made for them");
    let seals = token.seals().unwrap();
    assert_eq!((seals.len(), seals[0].number, seals[0].state), (1, 1, SealState::InUse));
}

#[test]
fn seal_changes_are_audited() {
    let fixture = TokenFixture::new();
    let (token, running) = (fixture.open_token(), fixture.open_token());
    let user = running.log_in(Role::User, None, b"pw-user").unwrap();
    let officer = token.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    let reader = Access { write: false, ..read_write_access(&officer) };
    assert_eq!(token.add_seal(reader, &second_seal_config(&fixture)), Err(Error::SessionReadOnly));
    assert_eq!(token.add_seal(read_write_access(&officer), &second_seal_config(&fixture)), Ok(2));
    assert_eq!(
        token.add_seal(read_write_access(&officer), &second_seal_config(&fixture)),
        Err(Error::ArgumentsBad),
        "twice"
    );
    assert_eq!(token.remove_seal(read_write_access(&officer), 1, false), Err(Error::ActionProhibited));
    token.remove_seal(read_write_access(&officer), 2, false).unwrap();
    let rotated = token.rotate_seal(read_write_access(&officer), None).unwrap();
    assert_eq!((rotated.number, rotated.removed, rotated.set_aside.is_some()), (2, vec![1], true));
    assert_eq!(
        seal_audit_events(&token, &officer),
        [
            "seal-added provider=key seal=2",
            "seal-removed provider=key seal=2",
            "seal-added provider=key replaces=1 seal=2",
            "seal-rotated provider=key removed=1 seal=2",
        ]
    );
    insert_object(&running, read_write_access(&user), make_aes_key("made after it", true)).unwrap();
    assert!(fixture.open_token().verify(&mut |_, _| {}).unwrap().faults.is_empty());
}

/// A rotation of the key that unlocks the token file changes nothing if the new key cannot be installed, for example
/// because its path is a mount point.
#[test]
fn failed_seal_rotation_is_rolled_back() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let officer = token.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    let credential = SealConfig::Credential {
        name: "token".into(),
        directory: fixture.config.path.parent().map(Into::into),
    };
    std::fs::copy(fixture.config.path.with_extension("seal"), fixture.config.path.with_file_name("token"))
        .unwrap();
    let service = Token::new(SlotConfig { seal: credential, ..fixture.config.clone() });
    let there = service.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    assert_eq!(
        service.rotate_seal(read_write_access(&there), None),
        Err(Error::ActionProhibited),
        "not ours to write"
    );
    // Simulate a rotation that fails after adding the new key's slot to the token file. The rollback must remove that
    // slot.
    let store = token.store().unwrap();
    let opened = store.unlock_key_slot(&fixture.config.seal).unwrap().unwrap();
    let rotation = strongroom_store::SealRotation::begin(opened, &fixture.config.seal, None).unwrap();
    let number = token.add_replacement_seal(&officer, &store, &rotation).unwrap().unwrap();
    token.roll_back_replacement_seal(&officer, &store, &rotation, number);
    assert_eq!(token.seals().unwrap().len(), 1);
    assert_eq!(seal_audit_events(&token, &officer).last().unwrap(), "seal-removed provider=key seal=2");
}

/// A seal key rotation fails after installing the new key file, which then cannot be read. The rollback must keep the
/// new key's slot, because the old key is gone and nothing else can unlock the token.
#[test]
fn rollback_keeps_key_slot_of_installed_but_unreadable_seal_key() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let officer = token.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    let (store, seal) = (token.store().unwrap(), &fixture.config.seal);
    let opened = store.unlock_key_slot(seal).unwrap().unwrap();
    let rotation = strongroom_store::SealRotation::begin(opened, seal, None).unwrap();
    let number = token.add_replacement_seal(&officer, &store, &rotation).unwrap();
    let broken: Result<()> = token.write(&store, WriteDurability::AsConfigured, |change| {
        rotation.finish(change, seal, number)?;
        Err(Error::FunctionFailed)
    });
    assert_eq!(broken, Err(Error::FunctionFailed));
    let file = fixture.config.path.with_extension("seal");
    let mode = |mode| {
        let mode = std::os::unix::fs::PermissionsExt::from_mode(mode);
        std::fs::set_permissions(&file, mode).unwrap();
    };
    mode(0o644);
    assert_eq!(store.unlock_key_slot(seal).err(), Some(Error::TokenNotRecognized), "nobody can read it");
    token.roll_back_replacement_seal(&officer, &store, &rotation, number.unwrap());
    mode(0o600);
    let states: Vec<_> =
        fixture.open_token().seals().unwrap().iter().map(|seal| (seal.number, seal.state)).collect();
    assert_eq!(states, [(1, SealState::LeftOver), (2, SealState::InUse)]);
    assert_eq!(token.rotate_seal(read_write_access(&officer), None).unwrap().removed, [1, 2]);
}

/// A successful seal key rotation removes the key slots left by interrupted rotations. Only the new slot and explicitly
/// added slots remain.
#[test]
fn next_rotation_cleans_up_interrupted_rotations() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let officer = token.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    let added = token.add_seal(read_write_access(&officer), &second_seal_config(&fixture)).unwrap();
    let (store, seal) = (token.store().unwrap(), &fixture.config.seal);
    for is_in_place in [false, true, true, false] {
        let opened = store.unlock_key_slot(seal).unwrap().unwrap();
        let rotation = strongroom_store::SealRotation::begin(opened, seal, None).unwrap();
        let number = token.add_replacement_seal(&officer, &store, &rotation).unwrap();
        if is_in_place {
            let _: Result<()> = token.write(&store, WriteDurability::AsConfigured, |change| {
                rotation.finish(change, seal, number)?;
                Err(Error::FunctionFailed)
            });
        }
    }
    let seals = || token.seals().unwrap().into_iter().map(|seal| (seal.number, seal.state));
    let intact: Vec<_> = seals().filter(|(_, state)| *state == SealState::Intact).collect();
    assert_eq!(intact, [(added, SealState::Intact)]);
    let rotated = token.rotate_seal(read_write_access(&officer), None).unwrap();
    let left: Vec<_> = seals().collect();
    assert_eq!(left, [(added, SealState::Intact), (rotated.number, SealState::InUse)]);
}
