//! Tests that a host which has missed joins, removals and epochs accepts etcd's values in any order, without an alarm.

use super::etcd_client::EtcdChange;
use super::replica::Replica;
use super::test_cluster::{TestCluster, access_for_login};
use strongroom_model::Id;
use strongroom_model::config::{ResetPolicy, SlotConfig};
use strongroom_model::token::Role;
use strongroom_store::ReadRecords;
use strongroom_token::{PendingJoin, Token};

fn open_replica(token: &Token) -> Replica<'_> {
    Replica::new(token, "here/").unwrap()
}

/// Returns a record as this host would now write it to etcd.
fn encode(token: &Token, id: Id) -> EtcdChange {
    let host = open_replica(token);
    let (key, value) = host.encode_record(&host.member.store.full_record(id).unwrap().unwrap()).unwrap();
    EtcdChange { key, value: Some(value), revision: 1 }
}

/// Begins an epoch on the first host, and returns the id of its record.
fn begin_epoch(hosts: &TestCluster) -> Id {
    let (token, officer) = (&hosts.tokens[0], hosts.log_in_officer(0));
    let epoch = token.propose_epoch(access_for_login(&officer)).unwrap();
    token.store_epoch(access_for_login(&officer), &token.store().unwrap(), &epoch).unwrap();
    epoch.row.record.header.id
}

#[test]
fn epochs_may_arrive_in_any_order_and_altered_values_still_count() {
    let hosts = TestCluster::new(ResetPolicy::Keeps);
    let (first, mut returning) = (&hosts.tokens[0], open_replica(&hosts.tokens[2]));
    let second_epoch = begin_epoch(&hosts);
    first.create_user(access_for_login(&hosts.log_in_officer(0)), "carol", Role::User, b"pw-0").unwrap();
    let unsent = first.store().unwrap().list_unreplicated_records(100, |id| id != second_epoch).unwrap();
    let mut ids = unsent.iter().map(|row| row.record.header.id);
    let user = ids.find(|id| !returning.member.store.contains(*id).unwrap()).unwrap();
    let [early, value, mut altered] = [user; 3].map(|id| encode(first, id));
    let third_epoch = begin_epoch(&hosts);

    returning.apply_changes(vec![early]).unwrap();
    assert!(returning.check_still_member_with_current_key().is_err());
    returning.apply_changes(vec![encode(first, third_epoch), encode(first, second_epoch), value]).unwrap();
    assert!(returning.member.store.contains(user).unwrap());
    assert!(returning.check_still_member_with_current_key().is_ok());
    assert_eq!(returning.report.metrics.refused, 0);

    *altered.value.as_mut().unwrap().last_mut().unwrap() ^= 1;
    returning.apply_changes(vec![EtcdChange { revision: 2, ..altered }]).unwrap();
    assert_eq!(returning.report.metrics.refused, 1);
}

#[test]
fn epoch_begins_when_it_is_read_again_after_a_local_error() {
    let hosts = TestCluster::new(ResetPolicy::Keeps);
    let (epoch, mut failing) = (begin_epoch(&hosts), open_replica(&hosts.tokens[1]));
    let store = hosts.tokens[1].store().unwrap();
    let identity = store.local_value("appliance").unwrap().unwrap();
    let set_identity =
        |value: &[u8]| store.write(|change| change.set_local_value("appliance", value)).unwrap();

    // The epoch's record is stored, but its secret cannot be imported.
    set_identity(b"unreadable");
    assert!(failing.apply_changes(vec![encode(&hosts.tokens[0], epoch)]).is_err());
    assert!(store.contains(epoch).unwrap());

    set_identity(&identity);
    failing.apply_changes(vec![encode(&hosts.tokens[0], epoch)]).unwrap();
    assert_eq!(failing.member.store.ring().current_epoch(), 2);
}

#[test]
fn value_may_precede_the_member_record_of_its_signer() {
    let (hosts, directory) = (TestCluster::new(ResetPolicy::Keeps), tempfile::tempdir().unwrap());
    let (first, config) = (&hosts.tokens[0], SlotConfig::for_test(directory.path()));
    let joining = PendingJoin::new("new").unwrap();
    let welcome = first.approve_join(access_for_login(&hosts.log_in_officer(0)), &joining.request).unwrap();
    joining.decrypt_approval(&welcome.sealed).unwrap().create_token(&config).unwrap();
    let new = Token::new(config);
    let [first_id, new_id] = [first, &new].map(|token| token.member_id().unwrap().unwrap());
    let [mut uninformed, mut returning] = [1, 2].map(|host| open_replica(&hosts.tokens[host]));
    returning.apply_changes(vec![encode(&new, first_id), encode(first, new_id)]).unwrap();
    uninformed.apply_changes(vec![encode(&new, first_id)]).unwrap();
    assert_eq!([returning, uninformed].map(|host| host.report.metrics.refused), [0, 1]);
}

#[test]
fn epoch_that_a_removed_host_began_is_signed_again() {
    let hosts = TestCluster::new(ResetPolicy::Keeps);
    let (epoch, mut remaining) = (begin_epoch(&hosts), open_replica(&hosts.tokens[1]));
    remaining.apply_changes(vec![encode(&hosts.tokens[0], epoch)]).unwrap();
    assert!(!remaining.member.store.is_awaiting_replication(epoch).unwrap());
    remaining.revoke_member(hosts.tokens[0].member_id().unwrap().unwrap()).unwrap();
    assert!(remaining.member.store.is_awaiting_replication(epoch).unwrap());
}

#[test]
fn logout_on_a_host_that_missed_an_earlier_one_ends_the_logins_between_them() {
    let hosts = TestCluster::new(ResetPolicy::Keeps);
    let (first, returning) = (&hosts.tokens[0], &hosts.tokens[2]);
    let log_in = || first.log_in(Role::User, Some("alice"), b"pw-0").unwrap();
    let user = log_in().user;
    first.log_out_everywhere(user).unwrap();
    let between = log_in();
    returning.log_out_everywhere(user).unwrap();
    let unsent = first.store().unwrap().list_unreplicated_records(100, |_| true).unwrap();
    let missed = unsent.iter().map(|row| encode(first, row.record.header.id));
    open_replica(returning).apply_changes(missed.collect()).unwrap();
    hosts.replicate_all();
    // A search makes the token end invalid logins.
    let _ = first.find(access_for_login(&between), &Vec::new());
    assert!(between.has_ended());
}

#[test]
fn host_is_in_doubt_until_a_removed_hosts_missed_change_is_signed_again() {
    let hosts = TestCluster::new(ResetPolicy::Keeps);
    let (first, removed) = (&hosts.tokens[0], &hosts.tokens[1]);
    let officer = hosts.log_in_officer(0);
    let missed = EtcdChange { revision: 5, ..encode(removed, officer.user) };
    let member = removed.member_id().unwrap().unwrap();
    first.remove_member(access_for_login(&officer), member).unwrap();
    let mut returning = open_replica(&hosts.tokens[2]);
    returning.apply_changes(vec![EtcdChange { revision: 6, ..encode(first, member) }]).unwrap();
    returning.apply_changes(vec![missed]).unwrap();
    for (last_read, is_in_doubt) in [(5, false), (4, true)] {
        returning.record_missed_changes(last_read).unwrap();
        assert_eq!(returning.find_doubt().is_some(), is_in_doubt, "{last_read}");
    }
    assert!(open_replica(&hosts.tokens[2]).find_doubt().is_some(), "after a restart");
    returning.apply_changes(vec![EtcdChange { revision: 7, ..encode(first, officer.user) }]).unwrap();
    assert_eq!(returning.find_doubt(), None);
}
