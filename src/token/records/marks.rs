//! Marks: small counters that record what no restore and no pruning of the audit log may undo.
//!
//! A mark has the form of a logout counter (`client.rs`), which every release replicates, backs up and never lowers.
//! A counter is raised by counting up, so a mark's value must stay small.

use crate::records::class::mark_subject;
use crate::records::client;
use strongroom_base::error::Result;
use strongroom_crypto::Hash;
use strongroom_model::Id;
use strongroom_store::{ReadRecords, WriteTransaction};

/// What a mark is about. Its value is 0 until it is first written.
#[derive(Clone, Copy)]
pub(crate) enum Mark<'a> {
    /// Odd from an officer's lock of this user until `user unlock`, whatever else ends the lock.
    Lock(Id),
    /// Odd from each new second factor of this user until they turn it off themselves.
    SecondFactor(Id),
    /// Odd while trust in this object is withdrawn.
    Distrust(Id),
    /// 1 if this private object was ever trusted. Its copies obey its `Distrust`.
    TrustedById(Id),
    /// Odd while trust is withdrawn from the objects with this content fingerprint, which copies share.
    DistrustedContent(&'a [u8; 32]),
    /// How many requests with approvals this host has spent or withdrawn.
    EndedRequests(Id),
    /// The number of approvers' keys that were removed.
    ApproverRemovals,
    /// For the fingerprint or a part of a removed approver's key: its position in the order of removals.
    RemovedApprover(&'a [u8]),
    /// How often the approvers of this closed key have changed. It outlives the key.
    KeyGeneration(Id),
    /// 1 more than the generation for which this closed key accepts all its approvers, registered or not.
    Readmitted(Id),
    /// 1 more than the number of removals at the last readmission for this closed key. Later removals count again.
    ReadmittedRemovals(Id),
    /// 1 if the token had this host when the closed key was made.
    OriginalHost { host: Id, key: Id },
    /// 1 if the original hosts of this closed key have their marks.
    HostsRecorded(Id),
    /// How often `strongroom emergency` was used.
    Emergencies,
    /// How often a damaged audit log was pruned.
    AuditGaps,
    /// 1 if the client with this id was revoked by an older release, or as an invitation beside a damaged record.
    RevokedClient(Id),
    /// 1 if the audit entry with this hash has been turned into a mark.
    Migrated(&'a [u8; 32]),
}

impl Mark<'_> {
    /// Returns the id that stands in for a user's. The names are part of the file format.
    pub(crate) fn subject(self) -> Id {
        let (name, parts): (&str, &[&[u8]]) = match &self {
            Mark::Lock(user) => ("lock", &[&user.0]),
            Mark::SecondFactor(user) => ("second factor", &[&user.0]),
            Mark::Distrust(object) => ("distrust", &[&object.0]),
            Mark::TrustedById(key) => ("trusted by id", &[&key.0]),
            Mark::DistrustedContent(fingerprint) => ("distrusted content", &[*fingerprint]),
            Mark::EndedRequests(host) => ("ended requests", &[&host.0]),
            Mark::ApproverRemovals => ("approver removals", &[]),
            Mark::RemovedApprover(key) => ("removed approver", &[key]),
            Mark::KeyGeneration(key) => ("key generation", &[&key.0]),
            Mark::Readmitted(key) => ("readmitted", &[&key.0]),
            Mark::ReadmittedRemovals(key) => ("readmitted removals", &[&key.0]),
            Mark::OriginalHost { host, key } => ("original host", &[&host.0, &key.0]),
            Mark::HostsRecorded(key) => ("hosts recorded", &[&key.0]),
            Mark::Emergencies => ("emergencies", &[]),
            Mark::AuditGaps => ("audit gaps", &[]),
            Mark::RevokedClient(client) => ("revoked client", &[&client.0]),
            Mark::Migrated(entry) => ("migrated", &[*entry]),
        };
        let digest =
            Hash::Sha256.digest(&[b"strongroom mark ", name.as_bytes(), b"\0", &parts.concat()].concat());
        mark_subject(&digest)
    }

    pub(crate) fn read(self, records: &impl ReadRecords) -> Result<u64> {
        client::logout_count(records, self.subject())
    }

    /// Returns the mark's value among the counters of a backup.
    pub(crate) fn find_in(self, counters: &[(Id, u64)]) -> u64 {
        let subject = self.subject();
        counters.iter().find(|(id, _)| *id == subject).map_or(0, |(_, value)| *value)
    }

    /// Sets the mark, unless it is already as high.
    pub(crate) fn raise(self, change: &mut WriteTransaction<'_>, value: u64) -> Result<()> {
        client::raise_logout_counters(change, &[(self.subject(), value)])
    }

    /// Adds 1, and returns the new value.
    pub(crate) fn increment(self, change: &mut WriteTransaction<'_>) -> Result<u64> {
        let value = self.read(change)? + 1;
        self.raise(change, value).map(|()| value)
    }

    /// Returns whether a mark that is switched on and off is on.
    pub(crate) fn is_on(self, records: &impl ReadRecords) -> Result<bool> {
        Ok(self.read(records)? % 2 == 1)
    }

    /// Raises the mark to the next odd value to switch it on, or to the next even one.
    pub(crate) fn switch(self, change: &mut WriteTransaction<'_>, is_on: bool) -> Result<()> {
        let next = self.read(change)? + 1;
        self.raise(change, next + u64::from((next % 2 == 1) != is_on))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use strongroom_base::format::hex;

    /// Python computed the ids from docs/specification/file-format.md.
    #[test]
    fn marks_have_the_documented_ids() {
        let (one, two) = (Id([1; 16]), Id([2; 16]));
        for (mark, id) in [
            (Mark::Lock(one), "6d61726b8835fe787bcef3c1e6555400"),
            (Mark::SecondFactor(one), "6d61726bfb54f5331962d3be9c15d30c"),
            (Mark::TrustedById(one), "6d61726b13010b7ec7f22b61650e0c65"),
            (Mark::Distrust(one), "6d61726b3e3b68fe5ecae6c981598484"),
            (Mark::DistrustedContent(&[2; 32]), "6d61726b9e50b7235cb2fc800cd0fe3e"),
            (Mark::EndedRequests(one), "6d61726bcc2db0b7038c61a5e645d3d5"),
            (Mark::ApproverRemovals, "6d61726bcd27a6fd8789bb154d8ea8eb"),
            (Mark::RemovedApprover(&[2; 32]), "6d61726becbdc7705ab48a8d2d981673"),
            (Mark::KeyGeneration(one), "6d61726b17bd6df45b21b0333befcef1"),
            (Mark::Readmitted(one), "6d61726b65c47fe3565a729ecb99abf4"),
            (Mark::OriginalHost { host: one, key: two }, "6d61726b2bfcac65b731de33f25dfdb1"),
            (Mark::ReadmittedRemovals(one), "6d61726bf58f8967018037cdef226f68"),
            (Mark::HostsRecorded(one), "6d61726b6956a99fa2c8dd12533ca050"),
            (Mark::RevokedClient(one), "6d61726beced1bc7cdc2666ef5529f38"),
            (Mark::Migrated(&[2; 32]), "6d61726bbd3fa1c3e2fdfc234ec1f688"),
            (Mark::AuditGaps, "6d61726bd59147a015e7b9ad225471ec"),
            (Mark::Emergencies, "6d61726bebfc729ffefae63f81bcdd47"),
        ] {
            assert_eq!(hex(&mark.subject().0), id);
        }
    }
}
