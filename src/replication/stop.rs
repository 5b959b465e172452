//! The errors that interrupt replication, with their human-readable messages.

use super::engine::Fault;
use strongroom_base::error::Error;

/// The reason why replication stopped: a local error, an etcd error, or a membership problem.
#[derive(Debug)]
pub enum Stop {
    Host(Error),
    Engine(Fault),
    /// An officer on another member removed this host from the cluster.
    Removed,
    /// These members do not recognise this host, and reject its writes.
    Stranger(String),
    /// The cluster's epoch, and the latest epoch whose secret this host has.
    WrongEpoch(u32, u32),
    /// The etcd at this endpoint has no data of this token.
    WrongCluster(String),
}

impl std::fmt::Display for Stop {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Stop::Host(error) => write!(f, "{}", error.cause()),
            Stop::Engine(fault) => write!(f, "{fault}"),
            Stop::Removed => write!(
                f,
                "this host was removed from the cluster: it continues to serve standalone, and nothing it writes \
                 reaches the others"
            ),
            Stop::Stranger(names) => write!(
                f,
                "not known as a member by {names}: this host's writes are refused there; the agent of a member \
                 that knows this host fixes that as soon as it runs"
            ),
            Stop::WrongEpoch(theirs, ours) => write!(
                f,
                "wrong epoch: the cluster is at epoch {theirs}, and its key did not reach this host, which has \
                 epoch {ours}; an officer on another member must run `strongroom cluster rotate`"
            ),
            Stop::WrongCluster(endpoint) => write!(
                f,
                "wrong cluster: etcd at {endpoint} has no member of this token at the configured location; if it \
                 replaces an etcd that was lost, `strongroom cluster resync` repopulates it"
            ),
        }
    }
}

impl From<Error> for Stop {
    fn from(error: Error) -> Stop {
        Stop::Host(error)
    }
}

impl From<Fault> for Stop {
    fn from(fault: Fault) -> Stop {
        Stop::Engine(fault)
    }
}
