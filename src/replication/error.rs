//! The errors that interrupt replication, with their human-readable messages.

use super::etcd_client::EtcdError;
use strongroom_base::error::Error;

/// The reason why replication stopped: a local error, an etcd error, or a membership problem.
#[derive(Debug)]
pub enum ReplicationError {
    Local(Error),
    Etcd(EtcdError),
    /// An officer on another member removed this host from the cluster.
    Removed,
    /// Some other members do not recognise this host as a member, and reject its writes. The string lists their names.
    NotRecognised(String),
    /// This host lacks the secret of the cluster's current epoch (key generation). The fields are the cluster's epoch
    /// number, and the latest epoch whose secret this host has.
    WrongEpoch(u32, u32),
    /// The etcd cluster at this endpoint contains no data for this token.
    WrongCluster(String),
}

impl ReplicationError {
    /// Logs the reasons of a local error, which its text omits because other members and clients read that.
    pub fn log(&self) {
        if let ReplicationError::Local(error) = self {
            error.log();
        }
    }
}

impl std::fmt::Display for ReplicationError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ReplicationError::Local(error) if error.is_damage() => {
                write!(f, "its token file is damaged; `strongroom verify` on that host says what to do")
            }
            ReplicationError::Local(error) => write!(f, "{}", error.meaning()),
            ReplicationError::Etcd(fault) => write!(f, "{fault}"),
            ReplicationError::Removed => write!(
                f,
                "this host was removed from the cluster: it continues to serve standalone, and nothing it writes \
                 reaches the others"
            ),
            ReplicationError::NotRecognised(names) => write!(
                f,
                "this host is not known as a member by {names}, so its writes are rejected there; to fix this, \
                 start the service or the agent of a member that knows this host"
            ),
            ReplicationError::WrongEpoch(cluster_epoch, local_epoch) => write!(
                f,
                "wrong epoch: the cluster is at epoch {cluster_epoch}, and its key did not reach this host, which has \
                 epoch {local_epoch}; an officer on another member must run `strongroom cluster rotate`"
            ),
            ReplicationError::WrongCluster(endpoint) => write!(
                f,
                "wrong cluster: etcd at {endpoint} has no member of this token at the configured location; if it \
                 replaces an etcd that was lost, `strongroom cluster resync` repopulates it"
            ),
        }
    }
}

impl From<Error> for ReplicationError {
    fn from(error: Error) -> ReplicationError {
        ReplicationError::Local(error)
    }
}

impl From<EtcdError> for ReplicationError {
    fn from(fault: EtcdError) -> ReplicationError {
        ReplicationError::Etcd(fault)
    }
}

pub(crate) type ReplicationResult<T> = std::result::Result<T, ReplicationError>;
