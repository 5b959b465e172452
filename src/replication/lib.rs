//! Synchronises the token files of a cluster's hosts through etcd. Each host reads and writes only its own file.
//! Changes travel as encrypted, signed records. docs/file-format.md says what lies where in etcd, and
//! docs/cluster-design.md which rules must hold. Nothing here knows what a record means.
//!
//! | file | what it does |
//! |---|---|
//! | `run` | the loop of the process that synchronises this host |
//! | `in_process` | what a program that uses tokens itself does for them while no agent runs |
//! | `background` | runs that loop in a thread of a program that loaded the module, when no agent does |
//! | `direct_write` | sends one change to etcd from the caller's thread, when no process synchronises this host |
//! | `receive`, `send` | apply the records of other members; send this host's own |
//! | `this_host` | what these work on: `membership` (who this host is), `etcd_view` (what it knows of etcd) and `report` |
//! | `wire` | the form of values in etcd (`store::merge` decides which of two versions of a record stays) |
//! | `catch_up`, `pages` | read what changed since this host was connected last, page by page |
//! | `etcd_state` | detects an etcd that was restored from an older snapshot |
//! | `join`, `epochs` | let new hosts in; exchange the cluster's keys, which shuts a removed host out |
//! | `history`, `upkeep` | discards old values from etcd; warns before etcd is full |
//! | `status`, `host_status`, `last_seen` | publish and read how each member does; judge it |
//! | `versions` | which members are too old to enforce restrictions |
//! | `recognition` | checks whether the other members know this host |
//! | `report` | lines for the log, and numbers for monitoring |
//! | `compare` | compares every record with etcd; reads everything again on request |
//! | `engine` | the etcd client, made of `etcd`, `etcd_errors`, `connection` and `name_lookup` |
//! | `commit_watch` | notices what programs on this host commit |
//! | `canary` | notices that the program has closed a runtime's descriptors |

mod background;
mod canary;
mod catch_up;
mod commit_watch;
pub mod compare;
#[cfg(test)]
mod conflicts;
mod connection;
mod direct_write;
pub mod engine;
pub mod epochs;
mod etcd;
mod etcd_errors;
mod etcd_state;
mod etcd_view;
#[cfg(test)]
mod histories;
mod history;
mod host_status;
#[cfg(test)]
mod hosts;
mod in_process;
pub mod join;
mod last_seen;
mod membership;
mod name_lookup;
mod pages;
mod receive;
mod recognition;
mod report;
mod run;
mod send;
pub mod status;
mod stop;
mod this_host;
mod upkeep;
pub mod versions;
mod wire;

pub use engine::Fault;
pub use host_status::{HostStatus, measured};
pub use report::Numbers;
pub use run::{Agent, run};
pub use stop::Stop;

/// Lets the library synchronise the tokens that this process uses. Must be called before it uses one.
pub fn register() {
    strongroom_token::cluster::sync::set_cluster_sync(&in_process::InProcess);
}

/// The runtime for everything here. It runs on the caller's own thread.
fn runtime() -> strongroom_base::error::Result<tokio::runtime::Runtime> {
    canary::build(&mut tokio::runtime::Builder::new_current_thread())
}

fn on_this_thread<T>(work: impl Future<Output = T>) -> strongroom_base::error::Result<T> {
    Ok(runtime()?.block_on(work))
}
