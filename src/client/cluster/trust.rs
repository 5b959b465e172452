//! The hosts that a client trusts, and the rule by which it accepts a newer member list: more than half of the hosts
//! that it trusts now must have signed that list. So one stolen host of three can neither add a host nor drop one.

use super::directory::{Directory, MemberList, Signature};
use crate::transport::tls::PublicKey;
use std::collections::BTreeMap;

/// The member list that a client has accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrustedHosts {
    /// The list's number, or 0 if only its keys are known, as in an identity file of an older release.
    pub number: u64,
    pub keys: Vec<PublicKey>,
}

/// Member lists in ascending order, each with the unverified signatures that all directories together have for it.
type Candidates<'a> = BTreeMap<&'a MemberList, Vec<&'a (PublicKey, Signature)>>;

impl TrustedHosts {
    /// Returns the newest member list that these directories prove, or this one if they prove none.
    ///
    /// Lists are accepted in ascending order, so a host loses its vote as soon as a list drops it. A list that too few
    /// hosts have signed is skipped. So are two different lists with one number if both have a majority, because then a
    /// host has signed both.
    pub fn follow<'a>(&self, directories: impl IntoIterator<Item = &'a Directory>) -> TrustedHosts {
        let mut candidates = Candidates::new();
        for signed in directories.into_iter().flat_map(|directory| &directory.lists) {
            // Take one signature from each signer, so that repetitions cannot multiply the cost of verifying.
            let by_signer: BTreeMap<_, _> =
                signed.signatures.iter().map(|signed| (&signed.0, signed)).collect();
            candidates.entry(&signed.list).or_default().extend(by_signer.into_values());
        }
        let candidates: Vec<_> = candidates.into_iter().collect();
        let by_number = || candidates.chunk_by(|(one, _), (next, _)| one.number == next.number);
        let mut trusted = self.clone();
        if self.number == 0 {
            // The keys may be newer than the first lists, so start at the newest list that they have signed.
            trusted = by_number().rev().find_map(|lists| self.accept_one_of(lists)).unwrap_or(trusted);
        }
        by_number().fold(trusted, |trusted, lists| trusted.accept_one_of(lists).unwrap_or(trusted))
    }

    fn accept_one_of(&self, lists: &[(&MemberList, Vec<&(PublicKey, Signature)>)]) -> Option<TrustedHosts> {
        let mut valid = lists.iter().filter(|(list, signatures)| self.accepts(list, signatures));
        match (valid.next()?, valid.next()) {
            ((list, _), None) => Some(TrustedHosts { number: list.number, keys: list.hosts.clone() }),
            ((list, _), Some(_)) => {
                log::warn!("the hosts have signed different member lists with the number {}", list.number);
                None
            }
        }
    }

    fn accepts(&self, list: &MemberList, signatures: &[&(PublicKey, Signature)]) -> bool {
        let has_signed = |key: &&PublicKey| {
            signatures.iter().any(|(signer, signature)| signer == *key && list.is_signed_by(key, signature))
        };
        list.number > self.number && self.keys.iter().filter(has_signed).nth(self.keys.len() / 2).is_some()
    }
}

#[cfg(test)]
mod tests {
    use crate::cluster::directory::DirectoryResponse;
    use crate::cluster::testing::{directory, trusted};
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
        let notice = HostNotice { availability: Availability::Stale, directory_digest: whole.digest() };
        let response = DirectoryResponse { notice, list_number: Some(9), directory: whole.after(7) };
        assert_eq!(response.directory, directory(&ALL_REPLACED[5..]));
        assert_ne!(response.directory.digest(), whole.digest());
        let encoded = response.encode(Vec::new());
        assert_eq!(DirectoryResponse::decode(&encoded), Ok(response));
        assert!((0..encoded.len()).all(|end| DirectoryResponse::decode(&encoded[..end]).is_err()));
    }
}
