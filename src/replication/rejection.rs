//! Why a host does not accept a value from etcd.

use std::fmt;
use strongroom_base::released_words::ReleasedPhrase;
use strongroom_model::Id;

/// The reason why a value from etcd is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ValueRejection {
    /// The value is corrupt or forged: no member wrote this value under this etcd key.
    Invalid(&'static str),
    /// This host does not know the signer as a member. The signer's member record may still arrive.
    UnknownSigner(Id),
    /// Signed by a host that was removed.
    RemovedSigner(Id),
    /// Signed and encrypted by a member, but in a format that this version does not know.
    NewerFormat,
    /// A member signed the value, but encrypted it under an epoch (cluster key generation) whose secret this host has
    /// not received.
    UnknownEpoch(u32),
    /// This member has signed the value, but has another secret for its epoch than this host.
    ConflictingEpoch { epoch: u32, signer: Id },
}

impl fmt::Display for ValueRejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ValueRejection::Invalid(reason) => write!(f, "{reason}"),
            ValueRejection::UnknownSigner(id) => {
                write!(f, "signed by {id}, {}", ReleasedPhrase::UnknownSigner(&id.to_string()).words())
            }
            ValueRejection::RemovedSigner(id) => {
                write!(f, "signed by {id}, who was removed from this cluster")
            }
            ValueRejection::ConflictingEpoch { epoch, .. } => {
                write!(f, "its author has another secret for epoch {epoch}")
            }
            ValueRejection::NewerFormat => {
                write!(f, "the value is in a format that this version does not support")
            }
            ValueRejection::UnknownEpoch(epoch) => {
                write!(f, "the value is from epoch {epoch}, whose key this host does not have")
            }
        }
    }
}
