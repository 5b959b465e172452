//! Tests of the signed member lists and addresses. They simulate the network by passing records between the members.

use super::epochs::{deliver_records, join_new_host};
use super::members::{drain_outbox, found_test_cluster};
use super::*;
use crate::cluster::members::is_replicable;
use crate::records::directory::{self, DirectoryEntry, PublishedAddress};
use crate::records::host;
use strongroom_crypto::ed25519::PrivateKey;
use strongroom_model::config::Address;
use strongroom_protocol::directory::{MemberAddress, MemberList, SignedMemberList};
use strongroom_protocol::trust::TrustedHosts;
use strongroom_store::{BodyKey, RecordHeader, RecordKind};

/// Lets these hosts exchange their changes, sign the member list, and exchange their signatures.
fn replicate_and_sign(hosts: &[&Token]) {
    for _ in 0..2 {
        for from in hosts {
            let sent = drain_outbox(from);
            hosts.iter().for_each(|to| deliver_records(to, &sent));
        }
        hosts.iter().for_each(|host| host.sign_member_list().unwrap());
    }
}

fn present_hosts(token: &Token) -> TrustedHosts {
    let list = token.member_list().unwrap();
    TrustedHosts { number: list.number, keys: list.hosts }
}

fn remove(at: &Token, other: &Token) {
    let officer = at.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    at.remove_member(read_write_access(&officer), other.member_id().unwrap().unwrap()).unwrap();
}

fn key_of(token: &Token) -> PrivateKey {
    host::signing_key(&token.store().unwrap()).unwrap().unwrap()
}

fn sign(key: &PrivateKey, list: MemberList) -> SignedMemberList {
    let mut signature = [0; 64];
    key.sign(&list.signed_bytes(), &mut signature).unwrap();
    SignedMemberList { list, signatures: vec![(key.public(), signature)] }
}

#[test]
fn concurrent_changes_converge_on_a_list_that_clients_accept() {
    let fixture = TokenFixture::new();
    let one = found_test_cluster(&fixture);
    let ((_two, two), (_three, three)) = (join_new_host(&one, "two"), join_new_host(&one, "three"));
    replicate_and_sign(&[&one, &two, &three]);
    let client = present_hosts(&one);
    assert_eq!(client.number, 3);

    let (_four, four) = join_new_host(&one, "four");
    one.sign_member_list().unwrap();
    remove(&two, &three);
    assert_eq!(client.follow([&one.directory().unwrap(), &two.directory().unwrap()]), client);
    replicate_and_sign(&[&one, &two, &four]);
    let directory = one.directory().unwrap();
    assert_eq!([two.directory().unwrap(), four.directory().unwrap()], [directory.clone(), directory.clone()]);
    assert_eq!(client.follow([&directory]), present_hosts(&four));
    assert_eq!(present_hosts(&four).number, 5);
    one.sign_member_list().unwrap();
    assert_eq!(drain_outbox(&one), [], "a host signs each list once");
}

#[test]
fn leaving_host_adds_one_signature_and_erases_its_key() {
    let fixture = TokenFixture::new();
    let one = found_test_cluster(&fixture);
    let (_two, two) = join_new_host(&one, "two");
    replicate_and_sign(&[&one, &two]);
    let (client, old_key) = (present_hosts(&one), key_of(&two));
    assert_eq!(two.sign_list_of_remaining_members(), Ok(None));
    remove(&one, &two);
    deliver_records(&two, &drain_outbox(&one));
    assert_eq!(client.follow([&one.directory().unwrap()]), client);

    let remaining = one.member_list().unwrap();
    for forged in [MemberList { number: 2, ..remaining.clone() }, MemberList { number: 9, ..remaining }] {
        one.accept_leaving_signature(&sign(&old_key, forged)).unwrap();
    }
    assert_eq!(drain_outbox(&one), []);
    let signed = two.sign_list_of_remaining_members().unwrap().unwrap();
    for expected_records in [1, 0] {
        one.accept_leaving_signature(&signed).unwrap();
        assert_eq!(drain_outbox(&one).len(), expected_records);
    }
    assert_eq!(client.follow([&one.directory().unwrap()]), present_hosts(&one));

    let sealed_seed = two.store().unwrap().local_value("appliance").unwrap().unwrap();
    two.erase_member_key().unwrap();
    assert_ne!(key_of(&two).public(), old_key.public());
    assert_eq!((two.was_removed_from_cluster(), two.is_leaving_cluster()), (Ok(true), Ok(false)));
    for file in std::fs::read_dir(two.path().parent().unwrap()).unwrap() {
        let path = file.unwrap().path();
        let content = std::fs::read(&path).unwrap_or_default();
        assert!(!content.windows(sealed_seed.len()).any(|part| part == sealed_seed), "{path:?}");
    }
}

#[test]
fn junk_from_a_member_does_not_enter_the_directory() {
    let fixture = TokenFixture::new();
    let one = found_test_cluster(&fixture);
    let (_two, two) = join_new_host(&one, "two");
    one.publish_address(&Address::tls("one:1").unwrap(), false).unwrap();
    replicate_and_sign(&[&one, &two]);
    let (before, present) = (one.directory().unwrap(), one.member_list().unwrap());
    let (member, stranger) = (key_of(&two), PrivateKey::new(&[7; 32]).unwrap());
    let earlier = |hosts| MemberList { number: 1, hosts, ..present.clone() };
    let mut altered = sign(&member, earlier(vec![member.public()]));
    altered.signatures[0].1[0] ^= 1;
    let lists = [
        altered,
        sign(&stranger, present.clone()),
        sign(&member, MemberList { number: u64::MAX, ..present.clone() }),
        sign(&member, MemberList { token: Id([1; 16]), ..earlier(vec![member.public()]) }),
        sign(&member, earlier(vec![stranger.public()])),
        sign(&member, earlier(vec![key_of(&one).public()])),
        sign(&member, earlier(Vec::new())),
    ];
    let signed = MemberAddress { version: u64::MAX, address: "two:1".into(), ..before.addresses[0].clone() };
    let address = DirectoryEntry::Address(PublishedAddress { signed, is_configured: true });
    let entries = lists.into_iter().map(DirectoryEntry::List).chain([address]).map(|entry| entry.encode());
    let store = two.store().unwrap();
    for junk in entries.chain([Vec::new(), vec![0xff; 99]]) {
        store.write(|change| directory::save(change, &junk, None)).unwrap();
    }
    // A member record with an empty body, and one that is encrypted under another key.
    for (byte, key) in [(1, BodyKey::Seal), (2, BodyKey::Data(&store.derived_secret(b"other")))] {
        let header = RecordHeader { id: Id([byte; 16]), ..store.list(RecordKind::Member).unwrap()[0] };
        store.write(|change| change.put(header, key, &[], &[])).unwrap();
        assert!(!is_replicable(&*store, &store.load(RecordKind::Member, header.id).unwrap().unwrap()));
    }
    replicate_and_sign(&[&one, &two]);
    assert_eq!(one.directory().unwrap(), before);

    // A host signs again if its record was overwritten.
    for header in directory::list_headers(&*store).unwrap() {
        store.write(|change| directory::save(change, &[], Some(header))).unwrap();
    }
    replicate_and_sign(&[&one, &two]);
    assert_eq!(one.directory().unwrap().lists, before.lists);
}

#[test]
fn address_is_written_only_when_it_changes_and_a_clone_starts_without_a_directory() {
    let fixture = TokenFixture::new();
    let one = found_test_cluster(&fixture);
    replicate_and_sign(&[&one]);
    let mut versions = Vec::new();
    for (address, expected_records) in [("one:1", 1), ("one:1", 0), ("one:2", 1)] {
        let stamp = one.directory_stamp().unwrap();
        assert!(one.is_directory_current(&stamp).unwrap());
        one.publish_address(&Address::tls(address).unwrap(), false).unwrap();
        assert_eq!(drain_outbox(&one).len(), expected_records);
        assert_eq!(one.is_directory_current(&stamp).unwrap(), expected_records == 0);
        let [published] = <[_; 1]>::try_from(one.directory().unwrap().addresses).unwrap();
        assert_eq!(published.verified(), Address::tls(address));
        versions.push(published.version);
    }
    assert!(versions[1] < versions[2]);

    let folder = tempfile::tempdir().unwrap();
    let clone = Token::new(SlotConfig::for_test(folder.path()));
    clone.create_as_clone_of(&one, "clone").unwrap();
    assert_eq!(directory::list_headers(&*clone.store().unwrap()), Ok(Vec::new()));
}
