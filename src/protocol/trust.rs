//! The hosts that a client trusts, and the rule by which it accepts a newer member list: more than half of the hosts
//! that it trusts now must have signed that list. So one stolen host of three can neither add a host nor drop one.

use super::directory::{Directory, MemberList, Signature};
use crate::directory::IdentityKey;
use std::collections::BTreeMap;

/// The member list that a client has accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrustedHosts {
    /// The list's number, or 0 if only its keys are known, as in an identity file of an older release.
    pub number: u64,
    pub keys: Vec<IdentityKey>,
}

/// Member lists in ascending order, each with the unverified signatures that all directories together have for it.
type Candidates<'a> = BTreeMap<&'a MemberList, Vec<&'a (IdentityKey, Signature)>>;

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

    fn accept_one_of(&self, lists: &[(&MemberList, Vec<&(IdentityKey, Signature)>)]) -> Option<TrustedHosts> {
        let mut valid = lists.iter().filter(|(list, signatures)| self.accepts(list, signatures));
        match (valid.next()?, valid.next()) {
            ((list, _), None) => Some(TrustedHosts { number: list.number, keys: list.hosts.clone() }),
            ((list, _), Some(_)) => {
                log::warn!("the hosts have signed different member lists with the number {}", list.number);
                None
            }
        }
    }

    fn accepts(&self, list: &MemberList, signatures: &[&(IdentityKey, Signature)]) -> bool {
        let has_signed = |key: &&IdentityKey| {
            signatures.iter().any(|(signer, signature)| signer == *key && list.is_signed_by(key, signature))
        };
        list.number > self.number && self.keys.iter().filter(has_signed).nth(self.keys.len() / 2).is_some()
    }
}
