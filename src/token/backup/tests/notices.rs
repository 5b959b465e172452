//! Tests of what a restore says about keys that do not work as they did in the backup.

use super::site::Site;
use super::*;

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
