//! Replicates a token between the hosts of a cluster through etcd.
//!
//! Each host reads and writes only its own token file. Changes are replicated as encrypted, signed records, whose
//! meaning this crate does not know. docs/specification/file-format.md describes the layout in etcd, and docs/specification/cluster-design.md the
//! invariants.
//!
//! The agent is the replication daemon: `strongroom agent`, or the service if etcd is managed. The outbox is the token
//! file's queue of unsent changes. An epoch is one generation of the cluster key.
//!
//! | module | purpose |
//! |---|---|
//! | `run` | the replication loop |
//! | `sync_tracker` | finds the time as of which this host is in sync |
//! | `in_process` | replication inside a program that uses tokens in-process, while no agent runs |
//! | `background` | runs the replication loop in a thread of such a program |
//! | `direct_write` | sends one change to etcd from the caller's thread, when no process replicates the token |
//! | `receive`, `send` | apply other members' records; send this host's records |
//! | `replica` | the state that these work on: `membership` (identity and keys), `etcd_view` (progress in etcd) and `report` |
//! | `wire`, `rejection` | the format of keys and values in etcd (`store::merge` resolves conflicts between versions of a record) |
//! | `catch_up`, `pages` | read the changes since this host was last connected, page by page |
//! | `repair` | replaces damaged records by etcd's copies |
//! | `restore_detection` | detects that etcd was restored from an older snapshot |
//! | `join`, `epochs` | admit new hosts; rotate the cluster's keys, which locks out a removed host |
//! | `missed_changes` | tracks what a removed host changed while this one was away |
//! | `reencryption`, `epoch_conflict` | move all records to a new epoch; track an epoch that has begun twice |
//! | `directory` | signs the member lists that remote clients follow; a removed host's last signature |
//! | `member_records` | member records and removals that hosts with a managed etcd send each other directly |
//! | `compaction`, `quota_monitor`, `etcd_space` | discard old values from etcd; warn before it is full; reserve space in a managed one |
//! | `status`, `host_status`, `peer_monitor` | publish, read and evaluate each member's status |
//! | `checkpoint`, `divergence`, `lag` | the digest at a past revision; whether a member differs; how far it lags |
//! | `confirmation` | finds the members that have not applied a revocation yet |
//! | `versions` | finds members that are too old to enforce restrictions |
//! | `recognition` | checks that the other members accept this host |
//! | `report` | log messages and metrics |
//! | `compare` | compares every record with etcd; does a full resync on request |
//! | `salvage` | copies changes from single members of a managed etcd, without a quorum |
//! | `etcd_client` | the etcd client, built on `etcd_messages`, `etcd_errors`, `connection` and `name_lookup` |
//! | `etcd_layout`, `etcd_sockets`, `etcd_admin` | a managed etcd: its paths, the choice of a socket, and the calls that administer it |
//! | `commit_watch` | detects commits by programs on this host |
//! | `canary` | detects that the program has closed a runtime's file descriptors |

#[cfg(test)]
mod auditor_tests;
mod background;
mod canary;
mod catch_up;
mod checkpoint;
mod commit_watch;
mod compaction;
pub mod compare;
mod confirmation;
mod connection;
#[cfg(test)]
mod convergence_tests;
mod direct_write;
mod directory;
mod epoch_conflict;
pub mod epochs;
mod error;
mod etcd_admin;
pub mod etcd_client;
mod etcd_errors;
pub mod etcd_layout;
mod etcd_messages;
mod etcd_sockets;
mod etcd_space;
mod etcd_view;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod host_status;
mod in_process;
pub mod join;
mod lag;
pub mod member_records;
mod membership;
mod missed_changes;
mod name_lookup;
mod pages;
mod peer_monitor;
mod quota_monitor;
mod receive;
mod recognition;
mod reencryption;
mod rejection;
mod repair;
mod replica;
mod report;
mod restore_detection;
#[cfg(test)]
mod returning_host_tests;
mod run;
pub mod salvage;
mod send;
pub mod status;
mod sync_tracker;
#[cfg(test)]
mod test_cluster;
#[cfg(test)]
mod user_key_conflict_tests;
pub mod versions;
mod wire;

pub use checkpoint::Checkpoint;
pub use error::ReplicationError;
pub use host_status::{HostStatus, current_host_status};
pub use report::ReplicationMetrics;
pub use run::{AgentHooks, run, run_with_lock};

/// Enables replication for the tokens that this process opens. Must be called before the process opens any token.
pub fn register() {
    strongroom_token::replica::sync::set_cluster_sync(&in_process::InProcessReplication);
}

/// Builds a single-threaded tokio runtime, which runs on the caller's thread.
fn build_runtime() -> strongroom_base::error::Result<tokio::runtime::Runtime> {
    canary::build(&mut tokio::runtime::Builder::new_current_thread())
}

fn block_on<T>(future: impl Future<Output = T>) -> strongroom_base::error::Result<T> {
    Ok(build_runtime()?.block_on(future))
}
