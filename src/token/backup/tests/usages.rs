//! Tests of usages that an owner has turned off: in copies, in new versions, beside the key rules, and when they are turned on
//! again. `withdrawals` tries every usage against every restore.

use super::site::Site;
use super::*;
use cryptoki_sys::*;
use strongroom_model::object::Value;

#[test]
fn copies_and_new_versions_of_a_restored_key_lack_its_withdrawn_usage() {
    let fixture = BackupFixture::new();
    let site =
        Site::with_key(&fixture, make_aes_key("k", true)).turn_off_and_roll_back(&fixture, CKA_ENCRYPT);
    assert!(
        site.token.object(site.access(), site.key("k")).unwrap().flag(CKA_ENCRYPT),
        "the rules still see it"
    );
    for is_token in [true, false] {
        let changes = [label_template("copy"), vec![(CKA_TOKEN, Value::Bool(is_token))]].concat();
        let copy = site.copy("k", changes).unwrap();
        assert!(!site.can(copy, CKA_ENCRYPT) && site.can(copy, CKA_DECRYPT), "{is_token}");
    }
    let next = site.token.rotate(site.access(), site.key("k")).unwrap().key;
    assert!(!site.can(next, CKA_ENCRYPT) && site.can(next, CKA_DECRYPT));
}

#[test]
fn a_session_copy_loses_a_usage_that_only_a_statement_takes_from_its_original() {
    let fixture = BackupFixture::new();
    let here = Site::with_key(&fixture, make_aes_key("k", true));
    let (_directory, config) = create_empty_host();
    let there = here.clone_into(config);
    let copy =
        there.copy("k", [label_template("copy"), vec![(CKA_TOKEN, Value::Bool(false))]].concat()).unwrap();
    let here = here.turn_off_and_roll_back(&fixture, CKA_DECRYPT);
    here.set("k", CKA_VERIFY, false).unwrap();
    here.replicate_to(&there).unwrap();
    assert!(!there.can(copy, CKA_DECRYPT));
}

#[test]
fn a_withdrawn_usage_returns_only_where_a_new_one_is_allowed() {
    for (usage, is_allowed) in [(CKA_ENCRYPT, true), (CKA_DERIVE, false)] {
        let fixture = BackupFixture::new();
        let mut key = make_aes_key("k", true);
        key.set(CKA_DERIVE, Value::Bool(true));
        let site = Site::with_key(&fixture, key).turn_off_and_roll_back(&fixture, usage);
        let in_copy = site.copy("k", [label_template("copy"), vec![(usage, Value::Bool(true))]].concat());
        assert_eq!(in_copy.is_ok(), is_allowed);
        assert_eq!(site.set("k", usage, true).is_ok(), is_allowed);
        assert_eq!(site.can(site.key("k"), usage), is_allowed);
        let next = site.token.rotate(site.access(), site.key("k")).unwrap().key;
        assert_eq!(site.can(next, usage), is_allowed);
    }
}

#[test]
fn two_sites_that_each_remove_a_data_usage_make_no_key_that_wraps_sensitive_keys() {
    let fixture = BackupFixture::new();
    let mut key = make_wrapping_key("k");
    [CKA_SIGN, CKA_VERIFY].into_iter().for_each(|usage| key.set(usage, Value::Bool(false)));
    let here = Site::with_key(&fixture, key);
    let (_directory, config) = create_empty_host();
    let there = here.clone_into(config);
    there.set("k", CKA_DECRYPT, false).unwrap();
    (0..2).for_each(|_| here.set("k", CKA_ENCRYPT, false).unwrap());
    here.replicate_to(&there).unwrap();
    assert!(!there.can(there.key("k"), CKA_ENCRYPT) && !there.can(there.key("k"), CKA_DECRYPT));

    let mut sensitive = make_aes_key("sensitive", true);
    sensitive.set(CKA_EXTRACTABLE, Value::Bool(true));
    let sensitive = insert_object(&there.token, there.access(), sensitive).unwrap();
    let wrapping = there.token.key(there.access(), there.key("k")).unwrap();
    assert!(there.token.get_key_to_wrap(there.access(), sensitive, &wrapping, None).is_err());
    assert_eq!(there.copy("k", label_template("copy")).err(), Some(Error::AttributeReadOnly));
}

#[test]
fn a_version_that_another_site_has_made_loses_the_usage_until_its_owner_turns_it_on() {
    let fixture = BackupFixture::new();
    let mut key = make_aes_key("k", true);
    key.set(CKA_DERIVE, Value::Bool(true));
    let here = Site::with_key(&fixture, key);
    let (_directory, config) = create_empty_host();
    let there = here.clone_into(config);
    here.set("k", CKA_DERIVE, false).unwrap();
    there.token.rotate_routinely(there.access(), there.key("k")).unwrap();
    there.replicate_to(&here).unwrap();
    assert!(!here.can(here.key("k"), CKA_DERIVE) && !here.can(here.key("k.v1"), CKA_DERIVE));
    // The other site may have derived keys from its version.
    here.set("k", CKA_DERIVE, true).unwrap();
    assert!(here.can(here.key("k"), CKA_DERIVE) && !here.can(here.key("k.v1"), CKA_DERIVE));
    let next = here.token.rotate_routinely(here.access(), here.key("k")).unwrap().key;
    assert!(here.can(next, CKA_DERIVE));
}

#[test]
fn the_usage_ends_at_both_sites_whichever_of_their_rotations_wins() {
    let fixture = BackupFixture::new();
    let here = Site::with_key(&fixture, make_aes_key("k", true));
    let (_directory, config) = create_empty_host();
    let there = here.clone_into(config);
    let [_, theirs] =
        [&here, &there].map(|site| site.token.rotate_routinely(site.access(), site.key("k")).unwrap().key);
    here.set("k", CKA_DECRYPT, false).unwrap();
    here.replicate_to(&there).unwrap();
    assert!(!there.can(theirs, CKA_DECRYPT) && !there.can(there.key("k"), CKA_DECRYPT));
    assert!(there.can(there.key("k.v1"), CKA_DECRYPT));
}

#[test]
fn a_retired_version_of_the_same_number_keeps_the_usage() {
    let fixture = BackupFixture::new();
    let here = Site::with_key(&fixture, make_aes_key("k", true));
    let (_directory, config) = create_empty_host();
    let there = here.clone_into(config);
    for site in [&here, &there] {
        site.token.rotate_routinely(site.access(), site.key("k")).unwrap();
    }
    there.replicate_to(&here).unwrap();
    here.set("k", CKA_DECRYPT, false).unwrap();
    assert!(!here.can(here.key("k"), CKA_DECRYPT) && here.can(here.key("k.v2"), CKA_DECRYPT));
}

#[test]
fn a_usage_of_one_version_is_not_taken_from_the_others_that_exist() {
    let fixture = BackupFixture::new();
    let site = Site::with_key(&fixture, make_aes_key("k", true));
    site.token.rotate_routinely(site.access(), site.key("k")).unwrap();
    let pending = site.token.prepare_rotation(site.access(), site.key("k")).unwrap().key;
    site.set("k", CKA_ENCRYPT, false).unwrap();
    site.set("k.v1", CKA_DECRYPT, false).unwrap();
    site.token.finish_rotation(site.access(), site.key("k")).unwrap();
    assert!(site.can(pending, CKA_ENCRYPT) && site.can(pending, CKA_DECRYPT));
    site.set("k", CKA_DECRYPT, false).unwrap();
    assert!(site.can(site.key("k.v2"), CKA_DECRYPT));
}

#[test]
fn a_restore_does_not_let_one_withdrawn_usage_justify_another() {
    let fixture = BackupFixture::new();
    let mut key = make_aes_key("k", true);
    [CKA_SIGN, CKA_VERIFY].into_iter().for_each(|usage| key.set(usage, Value::Bool(false)));
    let site = Site::with_key(&fixture, key);
    let file = fixture.back_up(&site.token);
    [CKA_ENCRYPT, CKA_DECRYPT].into_iter().for_each(|usage| site.set("k", usage, false).unwrap());
    let try_all = |site: &Site| [CKA_DECRYPT, CKA_SIGN].map(|usage| site.set("k", usage, true));
    assert_eq!(try_all(&site), [Err(Error::AttributeReadOnly), Err(Error::AttributeReadOnly)]);
    fixture.restore(&site.token, &file, RestoreScope::Whole, true).unwrap();
    assert_eq!(
        try_all(&Site::of(site.token)),
        [Err(Error::AttributeReadOnly), Err(Error::AttributeReadOnly)]
    );
}

#[test]
fn a_change_that_is_limited_to_one_version_spares_those_of_another_site() {
    let fixture = BackupFixture::new();
    let here = Site::with_key(&fixture, make_aes_key("k", true));
    let (_directory, config) = create_empty_host();
    let there = here.clone_into(config);
    there.token.rotate_routinely(there.access(), there.key("k")).unwrap();
    here.token.limit_changes_to_one_version(here.access().session);
    here.set("k", CKA_DECRYPT, false).unwrap();
    here.replicate_to(&there).unwrap();
    assert!(there.can(there.key("k"), CKA_DECRYPT) && !there.can(there.key("k.v1"), CKA_DECRYPT));
}
