//! Tests of what a restore says about keys that do not work as they did in the backup.

use super::site::Site;
use super::*;
use strongroom_model::object::attribute::CKA_STRONGROOM_SUSPENDED;

#[test]
fn a_version_that_an_earlier_rollback_has_suspended_is_named() {
    let fixture = BackupFixture::new();
    let site = Site::with_key(&fixture, make_aes_key("k", true));
    let (first, older) = (find_object_id(&site.token, &site.login, "k"), fixture.back_up(&site.token));
    site.token.rotate(site.access(), site.key("k")).unwrap();
    let newer = fixture.back_up(&site.token);
    let rollback = fixture.restore(&site.token, &older, RestoreScope::Whole, true).unwrap().notices;
    assert_eq!((&rollback.keys[0].suspended, rollback.suspended), (&vec![first.to_string()], Vec::new()));
    let forward = fixture.restore(&site.token, &newer, RestoreScope::Whole, true).unwrap().notices;
    assert_eq!(forward.suspended, [first.to_string()]);
}

#[test]
fn a_key_that_has_taken_the_name_of_a_restored_one_is_named() {
    for (label, is_private) in [("k", true), ("k", false), ("other", true), ("other", false)] {
        let fixture = BackupFixture::new();
        let site = Site::of(fixture.token_fixture.open_token());
        // Both keys get the index entries of a share and of a restriction.
        let create = |label| {
            let key = insert_object(&site.token, site.access(), make_aes_key(label, is_private)).unwrap();
            site.set(label, CKA_STRONGROOM_SUSPENDED, true).unwrap();
            assert_eq!(site.token.share(site.access(), key, &["bob"]).is_ok(), is_private);
            find_object_id(&site.token, &site.login, label)
        };
        let (id, file) = (create("k"), fixture.back_up(&site.token));
        site.token.destroy(site.access(), site.key("k")).unwrap();
        let other = create(label).to_string();
        let found =
            fixture.restore(&site.token, &file, RestoreScope::Key(id), false).unwrap().notices.namesakes;
        assert_eq!(
            found,
            Vec::from_iter((label == "k").then(|| Namesake { restored: id.to_string(), other }))
        );
    }
}
