//! Tests of restrictions that a replication delivers although it copies nothing.

use super::site::Site;
use super::*;
use crate::ImportOutcome;
use cryptoki_sys::*;
use strongroom_model::object::attribute::CKA_STRONGROOM_SUSPENDED;

/// Returns a token and its clone, whose revision of the key is the newer one after some drills.
fn create_drilled_sites(fixture: &BackupFixture, config: SlotConfig) -> (Site, Site) {
    let here = Site::with_key(fixture, make_aes_key("k", true));
    let there = here.clone_into(config);
    for is_suspended in [true, false].repeat(3) {
        there.set("k", CKA_STRONGROOM_SUSPENDED, is_suspended).unwrap();
    }
    (here, there)
}

fn encrypts(site: &Site, label: &str) -> bool {
    site.try_use(site.key(label), CKA_ENCRYPT).is_ok()
}

#[test]
fn a_suspension_arrives_once_at_a_clone_with_a_newer_revision() {
    let (fixture, (_directory, config)) = (BackupFixture::new(), create_empty_host());
    let (here, there) = create_drilled_sites(&fixture, config);
    here.set("k", CKA_STRONGROOM_SUSPENDED, true).unwrap();
    let replication = here.replicate_to(&there).unwrap();
    assert_eq!(replication.outcomes, [ImportOutcome::LocalIsNewer]);
    assert_eq!(replication.restricted, [find_object_id(&here.token, &here.login, "k")]);
    assert!(!encrypts(&there, "k"));

    there.set("k", CKA_STRONGROOM_SUSPENDED, false).unwrap();
    assert_eq!(here.replicate_to(&there), Err(Error::ActionProhibited));
    assert!(encrypts(&there, "k"), "the owner knew of the suspension, and lifted it");
}

#[test]
fn a_resumption_does_not_arrive_without_the_key() {
    let (fixture, (_directory, config)) = (BackupFixture::new(), create_empty_host());
    let (here, there) = create_drilled_sites(&fixture, config);
    here.set("k", CKA_STRONGROOM_SUSPENDED, true).unwrap();
    here.replicate_to(&there).unwrap();
    here.set("k", CKA_STRONGROOM_SUSPENDED, false).unwrap();
    assert_eq!(here.replicate_to(&there), Err(Error::ActionProhibited));
    assert!(!encrypts(&there, "k"));
}

#[test]
fn a_rotation_without_its_new_version_stops_only_a_stolen_key() {
    for is_stolen in [false, true] {
        let (fixture, (_directory, config)) = (BackupFixture::new(), create_empty_host());
        let here = Site::with_key(&fixture, make_aes_key("k", true));
        let there = here.clone_into(config);
        let before = fixture.back_up(&here.token);
        let rotate = if is_stolen { Token::rotate } else { Token::rotate_routinely };
        rotate(&here.token, here.access(), here.key("k")).unwrap();
        fixture.restore(&here.token, &before, RestoreScope::Whole, true).unwrap();
        let replication = Site::of(here.token).replicate_to(&there).unwrap();
        assert_eq!(replication.outcomes, [ImportOutcome::Unchanged]);
        assert_eq!(encrypts(&there, "k"), !is_stolen);
    }
}

#[test]
fn only_who_may_replace_the_key_at_the_clone_restricts_it_there() {
    let (fixture, (_directory, config)) = (BackupFixture::new(), create_empty_host());
    let (here, there) = create_drilled_sites(&fixture, config);
    there.token.transfer(there.access(), there.key("k"), "bob").unwrap();
    here.set("k", CKA_STRONGROOM_SUSPENDED, true).unwrap();
    assert!(here.replicate_to(&there).is_err());
    let bob = Site { login: log_in_user(&there.token, "bob"), token: there.token };
    assert!(encrypts(&bob, "k"));
}

#[test]
fn routine_rotations_and_their_replication_bring_back_no_right() {
    let (fixture, (_directory, config)) = (BackupFixture::new(), create_empty_host());
    let here = Site::with_key(&fixture, make_aes_key("k", true));
    let there = here.clone_into(config);
    for rotate in [Token::rotate_routinely, Token::rotate_routinely, Token::rotate] {
        rotate(&here.token, here.access(), here.key("k")).unwrap();
        assert_eq!(here.replicate_to(&there).unwrap().regained, []);
    }
}

#[test]
fn a_former_owner_replicates_no_version_into_the_key_of_its_new_owner() {
    let (fixture, (_directory, config)) = (BackupFixture::new(), create_empty_host());
    let here = Site::with_key(&fixture, make_aes_key("k", true));
    let there = here.clone_into(config);
    here.token.transfer(here.access(), here.key("k"), "bob").unwrap();
    let token = fixture.token_fixture.open_token();
    let bob = Site { login: log_in_user(&token, "bob"), token };
    bob.token.rotate_routinely(bob.access(), bob.key("k")).unwrap();
    for _ in 0..2 {
        there.token.rotate_routinely(there.access(), there.key("k")).unwrap();
    }
    there.set("k", CKA_STRONGROOM_SUSPENDED, true).unwrap();
    assert!(there.token.replicate(there.access(), &[there.key("k")], &here.token, here.access()).is_err());
    assert!(encrypts(&bob, "k"));
}

#[test]
fn a_former_owner_gains_nothing_by_repeating_the_transfer_in_the_clone() {
    let (fixture, (_directory, config)) = (BackupFixture::new(), create_empty_host());
    let here = Site::with_key(&fixture, make_aes_key("k", true));
    let there = here.clone_into(config);
    here.token.transfer(here.access(), here.key("k"), "bob").unwrap();
    let first = there.key("k");
    there.token.rotate_routinely(there.access(), first).unwrap();
    there.set("k", CKA_STRONGROOM_SUSPENDED, true).unwrap();
    there.token.transfer(there.access(), first, "bob").unwrap();
    assert!(there.token.replicate(there.access(), &[there.key("k")], &here.token, here.access()).is_err());
    let token = fixture.token_fixture.open_token();
    assert!(encrypts(&Site { login: log_in_user(&token, "bob"), token }, "k"));
}
