//! Tests that an auditor's account replicates like a user's, although it is stored as an object.

use super::test_cluster::{TestCluster, access_for_login};
use strongroom_base::error::Error;
use strongroom_model::config::ResetPolicy;
use strongroom_model::token::Role;

#[test]
fn an_auditors_lock_and_deletion_win_on_all_hosts() {
    let hosts = TestCluster::new(ResetPolicy::Keeps);
    let (first, second) = (&hosts.tokens[0], &hosts.tokens[1]);
    let officer = hosts.log_in_officer(0);
    let access = access_for_login(&officer);
    let assert_everywhere = |password: &[u8], expected| {
        hosts.replicate_all();
        for token in &hosts.tokens {
            assert_eq!(token.log_in(Role::Auditor, Some("audrey"), password).map(drop), expected);
        }
    };
    first.create_user(access, "audrey", Role::Auditor, b"pw-0").unwrap();
    assert_everywhere(b"pw-0", Ok(()));

    // Two renewals of the keys on another host give that version a higher strictness than the lock.
    first.lock_user(access, "audrey").unwrap();
    for (old, new) in [(b"pw-0", b"pw-1"), (b"pw-1", b"pw-2")] {
        let auditor = second.log_in(Role::Auditor, Some("audrey"), old).unwrap();
        second.change_password(access_for_login(&auditor), old, new, true).unwrap();
    }
    assert_everywhere(b"pw-2", Err(Error::PinLocked));
    first.unlock_user(access, "audrey").unwrap();
    assert_everywhere(b"pw-2", Ok(()));

    first.delete_user(access, "audrey", false).unwrap();
    assert_everywhere(b"pw-2", Err(Error::PinIncorrect));
}
