//! What a partial backup lacks. It is a part of the backup's header, so its field names never change.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupGaps {
    /// The damaged records that are left out, or replaced by a stand-in.
    pub records: Vec<LostRecord>,
    /// The ids of the records that the backup has, but that cannot be proved to be current.
    pub unproven: Vec<String>,
    /// The number of further ids that did not fit into the two lists.
    pub unlisted: u64,
    /// Whether a lock, revocation, deletion or rule of approval may be missing.
    pub withdrawals: bool,
    /// The faults of the audit log.
    pub audit_log: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostRecord {
    pub id: String,
    /// What the record was, such as `object`, `user` or `restrictions`.
    pub class: String,
}

impl BackupGaps {
    pub const RESTRICTIONS_CLASS: &str = "restrictions";

    pub fn lacks_records(&self) -> bool {
        !self.records.is_empty() || self.withdrawals
    }

    /// Returns one sentence for each gap.
    pub fn describe(&self) -> Vec<String> {
        let records = self.records.iter().map(|LostRecord { id, class }| match &**class {
            BackupGaps::RESTRICTIONS_CLASS => format!(
                "It lacks the restrictions {id}, so a restore makes their key suspended, unshared and unextractable."
            ),
            _ => format!("It lacks the {class} {id}."),
        });
        let unproven = (!self.unproven.is_empty())
            .then(|| format!("These records may be older versions: {}.", self.unproven.join(", ")));
        let unlisted = (self.unlisted > 0).then(|| format!("{} more records are affected.", self.unlisted));
        let withdrawals = self.withdrawals.then(|| {
            "A lock, suspension, revocation, deletion or the officers' quorum may be missing from it."
                .to_owned()
        });
        let log = (!self.audit_log.is_empty()).then(|| {
            format!(
                "Its audit log cannot be verified up to the last of these faults: {}.",
                self.audit_log.join("; ")
            )
        });
        records.chain(unproven).chain(unlisted).chain(withdrawals).chain(log).collect()
    }
}
