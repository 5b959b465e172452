//! Tests of raising the formats in a cluster. The tests simulate the other members.

use super::members::{drain_outbox, found_test_cluster};
use super::*;
use crate::replica::feature_levels::{REVOCATION_LEVEL, TWO_PERSON_CONTROL_LEVEL, save_cached};
use crate::replica::formats::{are_raised, raise_formats};
use strongroom_store::FORMAT_MARKER_ID;

fn file_format(token: &Token) -> i64 {
    let file = rusqlite::Connection::open(token.path()).unwrap();
    file.pragma_query_value(None, "user_version", |row| row.get(0)).unwrap()
}

/// Approves a new member, and creates its token.
fn join(token: &Token, name: &str) -> (tempfile::TempDir, Token) {
    let (joining, directory) = (PendingJoin::new(name).unwrap(), tempfile::tempdir().unwrap());
    let officer = token.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    let response = token.approve_join(read_write_access(&officer), &joining.request).unwrap().sealed;
    let config = SlotConfig::for_test(directory.path());
    joining.decrypt_approval(&response).unwrap().create_token(&config).unwrap();
    (directory, Token::new(config))
}

#[test]
fn formats_are_raised_only_when_every_member_has_reported_the_level() {
    let fixture = TokenFixture::new();
    let token = found_test_cluster(&fixture);
    let ((_directory, second), store) = (join(&token, "two"), token.store().unwrap());
    let second_id = second.member_id().unwrap().unwrap();
    let report = |level| store.write(|change| save_cached(change, &[(second_id.to_string(), level)].into()));
    assert_eq!(store.write(raise_formats), Err(Error::ActionProhibited), "no level is known");
    for level in [0, REVOCATION_LEVEL] {
        report(level).unwrap();
        assert_eq!(store.write(raise_formats), Err(Error::ActionProhibited), "level {level}");
    }
    report(TWO_PERSON_CONTROL_LEVEL).unwrap();
    let failed = store.write(|change| raise_formats(change).and(Err::<(), _>(Error::FunctionCanceled)));
    assert_eq!(failed, Err(Error::FunctionCanceled));
    assert_eq!(
        (file_format(&token), are_raised(&*store), token.level_required_to_join()),
        (4, Ok(false), Ok(0))
    );

    drain_outbox(&token);
    store.write(raise_formats).unwrap();
    let sent = drain_outbox(&token);
    assert_eq!(sent.iter().map(|row| row.record.header.id).collect::<Vec<_>>(), [FORMAT_MARKER_ID]);
    assert_eq!([file_format(&token), file_format(&second)], [5, 4]);
    let receive =
        |change: &mut strongroom_store::WriteTransaction<'_>| change.insert_new_remote_records(&sent);
    second.write_replicated_changes(&second.store().unwrap(), second_id, receive).unwrap();
    assert_eq!(file_format(&second), 5);

    // A host that joins later has the marker before its first sync, and blocks nothing while its level is unknown.
    let (_directory, third) = join(&token, "three");
    assert_eq!((file_format(&third), token.level_required_to_join()), (5, Ok(TWO_PERSON_CONTROL_LEVEL)));
    drain_outbox(&token);
    store.write(raise_formats).unwrap();
    assert!(drain_outbox(&token).is_empty());
}
