//! Runs this host's etcd as a confined child process, and keeps etcd's members in line with the cluster's.
//! docs/specification/cluster-design.md explains the rules.
//!
//! | module | purpose |
//! |---|---|
//! | `supervisor` | the loop that observes the cluster, takes one step, and publishes this host's report |
//! | `plan` | pure functions that choose the next change of membership |
//! | `leader` | carries out the plan on the host whose etcd leads |
//! | `healing`, `hashes` | find an etcd that has split or has lost its majority, and a voter with wrong contents |
//! | `progress` | finds a voter that answers, but applies no entries |
//! | `maintenance` | defragmentation and the NOSPACE alarm |
//! | `local` | this host's etcd member: when it starts, restarts and discards its data |
//! | `state` | the state file and the data directory |
//! | `process`, `output`, `sandbox` | the child process, its log, and its confinement |
//! | `program`, `version` | finds the program; the versions that work together |

mod hashes;
mod healing;
mod leader;
mod local;
mod maintenance;
mod output;
mod plan;
#[cfg(test)]
mod plan_tests;
mod process;
mod program;
mod progress;
mod sandbox;
mod state;
mod supervisor;
mod version;

pub use plan::voter_target;
pub use program::{check_program, find_program};
pub use sandbox::check_confinement;
pub use state::{found_offline, read_generation};
pub use supervisor::{Supervisor, SupervisorHandle};
pub use version::{EtcdVersion, cluster_version};

type Result<T> = std::result::Result<T, strongroom_base::failure::Failure>;
