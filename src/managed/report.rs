//! What a host reports about its etcd, to the other hosts and to `strongroom cluster status`.
//!
//! These types are sent between hosts as JSON. Their field names never change, and unknown fields are ignored.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// Identifies one etcd cluster. `cluster create` starts the first generation, and each recovery starts another. The
/// greatest generation wins, and etcd members of different generations are never connected to each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Generation {
    pub number: u32,
    /// Distinguishes recoveries that were started concurrently on different hosts.
    pub nonce: u32,
}

/// The state of a host's etcd process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EtcdState {
    /// The host has no etcd data. It is not a member of etcd, or has lost its data.
    #[default]
    Absent,
    /// The host has etcd data, but its etcd does not respond.
    Down,
    Learner,
    Follower,
    Leader,
    /// A state of a later release.
    #[serde(other)]
    Unknown,
}

/// A host's report. A member may lie, so a report never grants a right.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostReport {
    /// `None` until the host has founded a generation, or has learned one from another host.
    pub generation: Option<Generation>,
    pub etcd: EtcdState,
    /// The ID of the etcd member whose data the host has.
    pub etcd_member: Option<u64>,
    /// An etcd member of this host whose data is missing, damaged or reverted. The leader replaces it.
    pub lost_member: Option<u64>,
    /// Whether the host's etcd knows a leader.
    pub has_leader: bool,
    /// The version of the host's etcd program, such as `3.5.16`.
    pub etcd_version: String,
    pub is_confined: bool,
    pub wants_defragmentation: bool,
    /// In the leader's report, the etcd member whose turn it is to defragment.
    pub defragmenting_member: Option<u64>,
    /// Why the host's etcd does not run as it should.
    pub problem: Option<String>,
    /// Whether the host's disk has too little free space to start a new etcd member.
    pub lacks_space: bool,
    /// Whether the host was reverted to a snapshot, and has not received the newer state yet.
    pub is_reverted: bool,
    /// Whether the host has not been fresh since it found that it was reverted.
    pub has_forgotten: bool,
    pub has_hung_disk: bool,
    /// Whether the host's etcd runs, but has not responded yet. It does so once it has a leader.
    pub is_starting: bool,
    /// Whether the host has long been unable to compare its etcd with the other voters.
    pub is_unverified: bool,
    /// The members whose records the host must receive before it is fresh.
    pub awaited: Vec<String>,
    /// Whether this generation's etcd has received the host's records. Release 0.4.0 does not report it.
    pub has_sent_records: Option<bool>,
    /// Whether two hosts have reported to be the leader for longer than an election explains.
    pub sees_two_leaders: bool,
    /// The number of the member list that the host's records give.
    pub list_number: u64,
    /// The members with which the host has no connection. Release 0.4.0 does not report them.
    pub silent: Option<Vec<String>>,
    /// The members that connect to the host, but do not answer it at their published addresses.
    pub inbound_only: Vec<String>,
    /// The members that run twice, with the addresses of the older and of the newer process.
    pub copies: BTreeMap<String, [IpAddr; 2]>,
}

impl HostReport {
    /// Returns whether the host's etcd responds, and has a vote.
    pub(crate) fn is_voter(&self) -> bool {
        matches!(self.etcd, EtcdState::Follower | EtcdState::Leader)
    }

    /// Reports an etcd as down that may still answer from memory.
    pub(crate) fn mark_stalled(&mut self, problem: &str) {
        if self.etcd != EtcdState::Absent {
            self.etcd = EtcdState::Down;
        }
        self.has_leader = false;
        self.is_starting = false;
        self.problem = Some(problem.into());
    }

    /// Returns why clients are better served by another host, as a clause.
    pub(crate) fn find_impairment(&self) -> Option<&'static str> {
        if self.is_reverted || self.has_forgotten {
            Some("it was reverted, and another member was not")
        } else {
            self.has_hung_disk.then_some("its disk hangs")
        }
    }

    /// Returns whether etcd may be waiting for a member that this host can no longer run.
    pub fn has_lost_member(&self) -> bool {
        self.lost_member.is_some() || self.is_reverted && self.etcd_member.is_none()
    }
}
