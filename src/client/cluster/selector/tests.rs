//! Surveys, probes and connections, against mock hosts on loopback.

use super::*;
use crate::cluster::testing::{MockHost, directory, identity, member_address, slot, trusted};
use crate::transport::dial::{AddressChoice, ConnectionTimeouts};
use crate::transport::dns_cache::LookupUrgency;
use crate::transport::tls::TlsAuthError;
use std::io::{Read, Write};
use strongroom_protocol::directory::{Directory, MAX_LISTS_PER_RESPONSE};
use strongroom_protocol::notice::Availability;
use strongroom_protocol::trust::TrustedHosts;

const ALL_REPLACED: [(u64, &str, &str); 3] = [(5, "abd", "ab"), (7, "ade", "ad"), (9, "def", "de")];

/// Starts members of a cluster. Without a directory they would be standalone hosts.
fn start<const COUNT: usize>(names: &[u8; COUNT]) -> [MockHost; COUNT] {
    let hosts = names.map(MockHost::start);
    hosts.iter().for_each(|host| host.behavior().directory = directory(&[(1, "a", "a")]));
    hosts
}

fn slot_of(hosts: &[MockHost]) -> RemoteSlot {
    slot(hosts.iter().map(|host| host.address.as_str()))
}

/// A selector that prefers the hosts in this order.
fn selector(hosts: &[MockHost], list: TrustedHosts) -> HostSelector {
    HostSelector::with_identity(slot_of(hosts), identity(0, list))
}

/// Gives each host these lists, and the addresses of all.
fn publish(hosts: &[MockHost], lists: &[(u64, &str, &str)]) {
    let addresses = hosts.iter().map(|host| member_address(host.behavior().name, 1, &host.address)).collect();
    let directory = Directory { addresses, ..directory(lists) };
    hosts.iter().for_each(|host| host.behavior().directory = directory.clone());
}

/// Connects and sends a greeting. Returns the name of the host that responded.
fn greet(selector: &HostSelector, index: usize) -> io::Result<(char, Stream)> {
    selector.connect(
        index,
        AddressChoice::Any(LookupUrgency::Urgent),
        ConnectionTimeouts::WITH_FAILOVER,
        |mut stream| {
            let mut name = [0];
            stream.write_all(b"G")?;
            stream.read_exact(&mut name)?;
            Ok((name[0].into(), stream))
        },
    )
}

fn call(selector: &HostSelector) -> char {
    greet(selector, selector.choose(HostSet::NONE, |_| 0).unwrap()).unwrap().0
}

fn refusal(selector: &HostSelector, index: usize) -> Option<TlsAuthError> {
    TlsAuthError::from_io_error(&greet(selector, index).err()?)
}

fn list(selector: &HostSelector) -> TrustedHosts {
    selector.membership().unwrap().trusted
}

fn wait_until(mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !condition() {
        assert!(Instant::now() < deadline, "the condition did not become true");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn first_call_uses_the_connection_of_the_survey() {
    let hosts = start(b"abc");
    hosts[0].behavior().availability = Some(Availability::Stale);
    let chosen = call(&selector(&hosts, trusted(3, "abc")));
    assert_ne!(chosen, 'a');
    let host = hosts[usize::from(chosen as u8 - b'a')].behavior();
    assert_eq!((host.handshakes, host.directory_requests, host.greetings), (1, 1, 1));
}

#[test]
fn single_host_is_not_surveyed() {
    let hosts = start(b"a");
    assert_eq!(call(&selector(&hosts, trusted(1, "a"))), 'a');
    assert_eq!(hosts[0].behavior().directory_requests, 0);
}

#[test]
fn older_host_answers_with_its_handshake_and_ranks_above_a_stale_one() {
    let hosts = start(b"ab");
    (hosts[0].behavior().availability, hosts[1].behavior().availability) = (Some(Availability::Stale), None);
    let selector = selector(&hosts, trusted(0, "ab"));
    assert_eq!(call(&selector), 'b');
    assert_eq!(
        selector.probe(HostSet(0b11), LookupUrgency::Optional, Duration::from_secs(10)),
        HostSet(0b11)
    );
    assert_eq!([0, 1].map(|index| selector.standing(index)), [Standing::Stale, Standing::Legacy]);
    assert_eq!(hosts[1].behavior().handshakes, 1);
}

#[test]
fn hung_host_does_not_hold_up_a_majority() {
    let hosts = start(b"abc");
    hosts[0].behavior().hangs = true;
    let selector = selector(&hosts, trusted(3, "abc"));
    assert_ne!(call(&selector), 'a');
    assert_eq!(selector.ranking().last(), Some(&0));
}

#[test]
fn survey_measures_the_distance() {
    let hosts = start(b"ab");
    hosts[0].behavior().round_trip_time = Duration::from_millis(200);
    let selector = selector(&hosts, trusted(2, "ab"));
    selector.refresh();
    assert_eq!([0, 1].map(|index| selector.is_among_best(index)), [false, true]);
}

#[test]
fn removed_host_with_its_old_key_gets_no_greeting() {
    let hosts = start(b"cab");
    publish(&hosts[1..], &[(4, "ab", "ab")]);
    // It claims to be fresh, and offers a list that only it has signed.
    hosts[0].behavior().directory = directory(&[(3, "abc", "abc"), (9, "cx", "cx")]);
    let selector = selector(&hosts, trusted(3, "abc"));
    assert_ne!(call(&selector), 'c');
    assert_eq!(list(&selector), trusted(4, "ab"));
    assert_eq!(refusal(&selector, 0), Some(TlsAuthError::UnknownHost));
    assert_eq!(hosts[0].behavior().greetings, 0);
}

#[test]
fn forged_older_and_forked_lists_change_nothing() {
    let hosts = start(b"abx");
    hosts[0].behavior().directory = directory(&[(2, "ax", "abc"), (4, "abcx", "ab")]);
    hosts[1].behavior().directory = directory(&[(4, "abcy", "bc")]);
    hosts[2].behavior().directory = directory(&[(5, "x", "ax")]);
    let selector = selector(&hosts, trusted(3, "abc"));
    let report = selector.survey_all();
    assert_eq!((list(&selector), report.highest_number), (trusted(3, "abc"), 5));
    assert_eq!(report.hosts.iter().map(|host| host.outcome.is_ok()).collect::<Vec<_>>(), [true, true, false]);
    assert_eq!(refusal(&selector, 2), Some(TlsAuthError::UnknownHost));
    assert_eq!(hosts[2].behavior().greetings, 0);
}

#[test]
fn client_finds_a_wholly_replaced_cluster_from_one_address() {
    let hosts = start(b"def");
    publish(&hosts, &ALL_REPLACED);
    hosts[0].behavior().availability = Some(Availability::Stale);
    let discovering = selector(&hosts[..1], trusted(3, "abc"));
    assert_ne!(call(&discovering), 'd');
    assert_eq!((list(&discovering), discovering.count()), (trusted(9, "def"), 3));

    let slot = RemoteSlot { discovery: false, ..slot_of(&hosts[..1]) };
    let fixed = HostSelector::with_identity(slot, identity(0, trusted(3, "abc")));
    assert_eq!((call(&fixed), fixed.count()), ('d', 1));
}

#[test]
fn unknown_key_of_a_single_host_leads_to_its_directory() {
    let hosts = start(b"b");
    publish(&hosts, &[(2, "ab", "a"), (3, "b", "ab")]);
    assert_eq!(call(&selector(&hosts, trusted(1, "a"))), 'b');
    assert_eq!(hosts[0].behavior().greetings, 1);
}

#[test]
fn long_chain_is_read_in_several_responses() {
    let hosts = start(b"b");
    let mut lists: Vec<_> = (2..MAX_LISTS_PER_RESPONSE as u64 + 9).map(|number| (number, "a", "a")).collect();
    lists.push((999, "b", "a"));
    publish(&hosts, &lists);
    let selector = selector(&hosts, trusted(1, "a"));
    assert_eq!((call(&selector), list(&selector)), ('b', trusted(999, "b")));
}

#[test]
fn notice_brings_a_new_list_and_ends_connections_to_a_removed_host() {
    let hosts = start(b"abcd");
    let selector = selector(&hosts[..3], trusted(3, "abc"));
    let [to_a, to_b] = [0, 1].map(|index| greet(&selector, index).unwrap().1);
    publish(&hosts[1..], &[(5, "bcd", "bc")]);
    assert!(selector.may_use(0, &to_a));
    wait_until(|| {
        selector.record_response(1, &to_b, hosts[1].behavior().notice());
        selector.refresh();
        list(&selector) == trusted(5, "bcd")
    });
    assert!(!selector.may_use(0, &to_a) && selector.may_use(1, &to_b));
    assert_eq!(greet(&selector, 3).unwrap().0, 'd');
}

#[test]
fn host_that_conceals_its_removal_loses_its_clients_after_a_minute() {
    let hosts = start(b"cab");
    let selector = selector(&hosts, trusted(3, "abc"));
    selector.survey_all();
    let (_, to_c) = greet(&selector, 0).unwrap();
    publish(&hosts[1..], &[(4, "ab", "ab")]);
    selector.refresh();
    assert!(selector.may_use(0, &to_c));
    wait_until(|| {
        selector.update(|table, now| table.last_confirmation = now - Duration::from_secs(60));
        selector.refresh();
        !selector.may_use(0, &to_c)
    });
}

#[test]
fn host_with_an_older_list_is_stale_until_it_has_caught_up() {
    let hosts = start(b"ab");
    publish(&hosts[1..], &[(4, "ab", "ab")]);
    hosts[0].behavior().list_number = Some(2);
    let selector = selector(&hosts, trusted(2, "ab"));
    selector.survey_all();
    assert_eq!(
        selector.probe(HostSet(0b01), LookupUrgency::Optional, Duration::from_secs(10)),
        HostSet(0b01)
    );
    assert_eq!((call(&selector), selector.is_behind(0)), ('b', true));
    assert_eq!(selector.choose(HostSet(0b10), |_| 0), Some(0), "it remains the last resort");
    hosts[0].behavior().list_number = Some(4);
    wait_until(|| selector.choose(HostSet::NONE, |_| 0) == Some(0));
}

#[test]
fn host_with_an_older_list_ranks_below_a_stale_one() {
    let hosts = start(b"ab");
    publish(&hosts[1..], &[(4, "ab", "ab")]);
    hosts[0].behavior().list_number = Some(2);
    hosts[1].behavior().availability = Some(Availability::Stale);
    let selector = selector(&hosts, trusted(2, "ab"));
    selector.survey_all();
    assert_eq!((selector.ranking(), selector.hosts_behind()), (vec![1, 0], HostSet(0b01)));
    wait_until(|| selector.has_better_host(0));
}

#[test]
fn running_client_leaves_a_host_that_returns_to_a_directory_it_has_read() {
    let hosts = start(b"ab");
    let selector = selector(&hosts, trusted(2, "ab"));
    for number in [2, 4] {
        publish(&hosts, &[(number, "ab", "ab")]);
        selector.survey_all();
    }
    let (_, to_a) = greet(&selector, 0).unwrap();
    publish(&hosts, &[(2, "ab", "ab")]);
    publish(&hosts[1..], &[(4, "ab", "ab")]);
    hosts[0].behavior().list_number = Some(2);
    wait_until(|| {
        selector.record_response(0, &to_a, hosts[0].behavior().notice());
        selector.has_better_host(0)
    });
}

#[test]
fn host_that_becomes_fresh_is_found_while_all_are_stale() {
    let hosts = start(b"abc");
    hosts.iter().for_each(|host| host.behavior().availability = Some(Availability::Stale));
    let selector = selector(&hosts, trusted(3, "abc"));
    assert!(!selector.has_better_host(0));
    (hosts[1].behavior().hangs, hosts[2].behavior().availability) = (true, Some(Availability::Fresh));
    wait_until(|| selector.has_better_host(0));
    assert_eq!(call(&selector), 'c');
}

#[test]
fn name_with_several_addresses_leads_to_the_fresh_one() {
    let hosts = start(b"abc");
    let addresses = hosts.iter().map(|host| host.address.parse().unwrap()).collect();
    dns_cache::insert("several.invalid:1", addresses);
    hosts[..2].iter().for_each(|host| host.behavior().availability = Some(Availability::Stale));
    let selector = HostSelector::with_identity(slot(["several.invalid:1"]), identity(0, trusted(3, "abc")));
    let (name, stream) = greet(&selector, 0).unwrap();
    assert_eq!(name, 'c');

    hosts[0].behavior().availability = Some(Availability::Fresh);
    hosts[2].behavior().availability = Some(Availability::Stale);
    wait_until(|| {
        selector.record_response(0, &stream, hosts[2].behavior().notice());
        selector.has_better_host(0)
    });
    assert!(!selector.may_use(0, &stream));
    assert_eq!(call(&selector), 'a');
}

#[test]
fn malformed_directory_fails_only_its_host() {
    let hosts = start(b"ab");
    for response in [&[0xff; 4][..], &[2, 0, 0, 0, 7, 7], &[0, 0, 0, 0, 7]] {
        hosts[0].behavior().raw_response = Some(response.to_vec());
        let selector = selector(&hosts, trusted(2, "ab"));
        let report = selector.survey_all();
        assert_eq!(report.hosts[0].outcome.as_ref().unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert_eq!(call(&selector), 'b');
    }
}

#[test]
fn revocation_by_a_trusted_host_is_final_until_the_file_changes() {
    let (hosts, folder) = (start(b"ab"), tempfile::tempdir().unwrap());
    let path = folder.path().join("client.pem");
    std::fs::write(&path, identity(0, trusted(2, "ab")).pem()).unwrap();
    let slot = RemoteSlot { identity: Some(path.clone()), ..slot_of(&hosts) };
    let selector = HostSelector::new(slot, Affinity::Process);
    selector.survey_all();
    // These greetings use up the survey's connections, so the later ones need a TLS handshake.
    let [_, (_, to_b)] = [0, 1].map(|index| greet(&selector, index).unwrap());

    hosts[0].behavior().is_client_revoked = true;
    assert_eq!([0, 1].map(|index| refusal(&selector, index)), [Some(TlsAuthError::Revoked); 2]);
    assert!(selector.is_revoked() && !selector.may_use(1, &to_b));
    assert!(selector.refusal().unwrap().contains("revoked"));
    assert_eq!(hosts[1].behavior().greetings, 1);

    std::fs::write(&path, identity(1, trusted(2, "ab")).pem()).unwrap();
    assert!(!selector.is_revoked());
    assert_eq!(greet(&selector, 1).unwrap().0, 'b');
}

#[test]
fn survey_believes_a_revocation_only_from_an_authenticated_member() {
    let hosts = start(b"axb");
    // The alert certificate_revoked, before any key is known.
    hosts[0].behavior().raw_handshake = Some(vec![21, 3, 3, 0, 2, 2, 44]);
    hosts[1].behavior().is_client_revoked = true;
    let selector = selector(&hosts, trusted(2, "ab"));
    selector.survey_all();
    assert_eq!([0, 1].map(|index| refusal(&selector, index)), [None, Some(TlsAuthError::UnknownHost)]);
    assert!(!selector.is_revoked());
    hosts[2].behavior().is_client_revoked = true;
    selector.survey_all();
    assert!(selector.is_revoked());
}

#[test]
fn what_a_process_has_learned_outlives_its_selector_and_its_file() {
    let (hosts, folder) = (start(b"def"), tempfile::tempdir().unwrap());
    publish(&hosts, &ALL_REPLACED);
    let path = folder.path().join("client.pem");
    std::fs::write(&path, identity(0, trusted(3, "abc")).pem()).unwrap();
    let slot = RemoteSlot { identity: Some(path.clone()), ..slot_of(&hosts[..1]) };
    HostSelector::new(slot.clone(), Affinity::Process).survey_all();
    std::fs::remove_file(path).unwrap();

    let worker = HostSelector::new(RemoteSlot { id: 7, ..slot }, Affinity::Process).for_child();
    call(&worker);
    assert_eq!((list(&worker), worker.count()), (trusted(9, "def"), 3));
    assert!(hosts.iter().all(|host| host.behavior().directory_requests == 1));
}
