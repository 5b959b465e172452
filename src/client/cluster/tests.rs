//! Tests which member lists a client accepts.

use crate::cluster::testing::{directory, trusted};
use strongroom_protocol::directory::DirectoryResponse;
use strongroom_protocol::notice::{Availability, HostNotice};

const ALL_REPLACED: [(u64, &str, &str); 7] = [
    (3, "abc", "abc"),
    (4, "ab", "ab"),
    (5, "abd", "abd"),
    (6, "ad", "ad"),
    (7, "ade", "ade"),
    (8, "de", "de"),
    (9, "def", "def"),
];

#[test]
fn client_follows_the_replacement_of_all_hosts() {
    for start in [trusted(3, "abc"), trusted(0, "abc"), trusted(6, "ad"), trusted(0, "ade")] {
        assert_eq!(start.follow([&directory(&ALL_REPLACED)]), trusted(9, "def"), "{start:?}");
    }
}

/// Threat model, "Remote clients": the key of one member of three, without access to etcd
#[test]
fn one_host_of_three_can_neither_add_nor_drop_a_host() {
    let start = trusted(3, "abc");
    let mut altered = directory(&[(4, "abcd", "abc")]);
    altered.lists[0].list.hosts = trusted(4, "abcx").keys;
    for forged in [directory(&[(4, "abcx", "ax"), (5, "a", "aaa"), (6, "axy", "axy")]), altered] {
        assert_eq!(start.follow([&forged]), start);
    }
}

#[test]
fn older_list_is_ignored() {
    assert_eq!(trusted(5, "abd").follow([&directory(&ALL_REPLACED[..2])]), trusted(5, "abd"));
}

#[test]
fn removed_hosts_lose_their_votes() {
    let forged = directory(&[(u64::MAX, "x", "abc")]);
    assert_eq!(trusted(3, "abc").follow([&forged, &directory(&ALL_REPLACED)]), trusted(9, "def"));
}

#[test]
fn concurrent_changes_converge() {
    let concurrent = [(4, "abcd", "a"), (4, "abce", "b"), (5, "abcde", "ab")];
    assert_eq!(trusted(3, "abc").follow([&directory(&concurrent[..2])]), trusted(3, "abc"));
    assert_eq!(trusted(3, "abc").follow([&directory(&concurrent)]), trusted(5, "abcde"));
}

#[test]
fn fork_is_skipped() {
    let fork = directory(&[(4, "abcd", "ab"), (4, "abce", "bc")]);
    assert_eq!(trusted(3, "abc").follow([&fork]), trusted(3, "abc"));
}

#[test]
fn signatures_from_several_directories_add_up() {
    let (at_a, at_b) = (directory(&[(3, "b", "a")]), directory(&[(3, "b", "b")]));
    assert_eq!(trusted(2, "ab").follow([&at_b]), trusted(2, "ab"));
    assert_eq!(trusted(2, "ab").follow([&at_a, &at_b]), trusted(3, "b"));
}

#[test]
fn response_round_trips_and_truncation_is_rejected() {
    let whole = directory(&ALL_REPLACED);
    let notice =
        HostNotice { availability: Availability::Stale, directory_digest: whole.digest(), progress: None };
    let response = DirectoryResponse { notice, list_number: Some(9), directory: whole.after(7) };
    assert_eq!(response.directory, directory(&ALL_REPLACED[5..]));
    assert_ne!(response.directory.digest(), whole.digest());
    let encoded = response.encode(Vec::new());
    assert_eq!(DirectoryResponse::decode(&encoded), Ok(response));
    assert!((0..encoded.len()).all(|end| DirectoryResponse::decode(&encoded[..end]).is_err()));
}
