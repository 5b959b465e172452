//! Classifies etcd's errors. They are matched by message text, as in etcd's own client (`rpctypes`), because versions
//! of etcd use different gRPC codes for the same error.
//!
//! To add an error, add a row to `ERROR_CLASSES`. An error without a row is classified by its code, and is never
//! attributed to the record that was sent.

use tonic::{Code, Status};

/// The reason why an etcd request failed. It displays as a human-readable sentence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// etcd is unreachable, or has no quorum.
    CutOff(String),
    /// etcd rejects all such requests: this host lacks permission, or etcd is out of space.
    Refused(String),
    /// etcd rejects this particular request, because it is too large or invalid.
    Unfit(String),
    /// The response exceeds this host's message size limit. Request fewer keys.
    TooMuch,
    /// etcd no longer has the requested revision. A full resync is needed.
    Compacted,
}

impl std::fmt::Display for Fault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Fault::CutOff(why) => write!(f, "etcd cannot be reached: {why}"),
            Fault::Refused(why) | Fault::Unfit(why) => write!(f, "etcd refuses: {why}"),
            Fault::TooMuch => write!(f, "etcd's response is too long"),
            Fault::Compacted => write!(f, "etcd no longer has the changes since the last read"),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Meaning {
    /// This request's records are too large or too many. Other requests can succeed.
    Record,
    /// The response exceeds this host's message size limit.
    LongAnswer,
    /// etcd does not have the requested revision.
    Revision,
    /// The auth token is missing or has expired. Log in and retry.
    LogIn,
    /// etcd's authentication is disabled.
    NoLogin,
    /// A transient error. Another etcd member may work in the meantime.
    Passes,
    /// An operator must fix something, in etcd or in this host's configuration.
    Operator,
}

const MEANINGS: [(&str, Meaning); 22] = [
    ("request is too large", Meaning::Record),
    ("too many operations in txn request", Meaning::Record),
    // gRPC's own size limit, which is higher than etcd's.
    ("received message larger than max", Meaning::Record),
    ("required revision has been compacted", Meaning::Revision),
    ("required revision is a future revision", Meaning::Revision),
    ("revision of auth store is old", Meaning::LogIn),
    ("invalid auth token", Meaning::LogIn),
    ("user name is empty", Meaning::LogIn),
    ("authentication is not enabled", Meaning::NoLogin),
    ("no leader", Meaning::Passes),
    ("not leader", Meaning::Passes),
    ("leader changed", Meaning::Passes),
    ("request timed out", Meaning::Passes),
    ("too many requests", Meaning::Passes),
    ("server stopped", Meaning::Passes),
    ("unhealthy cluster", Meaning::Passes),
    ("not capable", Meaning::Passes),
    ("rpc not supported for learner", Meaning::Passes),
    ("database space exceeded", Meaning::Operator),
    ("authentication failed", Meaning::Operator),
    ("permission denied", Meaning::Operator),
    ("corrupt cluster", Meaning::Operator),
];

pub fn meaning(status: &Status) -> Meaning {
    let row = MEANINGS.iter().find(|(words, _)| status.message().contains(words));
    row.map_or_else(|| of_code(status.code()), |(_, meaning)| *meaning)
}

fn of_code(code: Code) -> Meaning {
    match code {
        // The limit that this host sets for a message.
        Code::OutOfRange => Meaning::LongAnswer,
        Code::Unauthenticated => Meaning::LogIn,
        Code::InvalidArgument | Code::FailedPrecondition | Code::PermissionDenied => Meaning::Operator,
        Code::ResourceExhausted | Code::DataLoss | Code::Unimplemented => Meaning::Operator,
        _ => Meaning::Passes,
    }
}

/// Converts a gRPC status into the error for callers, after any re-login has failed to help.
pub fn fault(status: &Status) -> Fault {
    let why = || status.message().to_owned();
    match meaning(status) {
        Meaning::Record => Fault::Unfit(why()),
        Meaning::LongAnswer => Fault::TooMuch,
        Meaning::Revision => Fault::Compacted,
        Meaning::Passes => Fault::CutOff(format!("{} ({})", status.message(), status.code())),
        Meaning::LogIn | Meaning::NoLogin | Meaning::Operator => Fault::Refused(why()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The codes and messages are those that etcd sends. Some codes differ between its versions.
    #[test]
    fn only_what_is_about_a_record_is_blamed_on_it() {
        let meaning = |code, words: &str| meaning(&Status::new(code, words));
        for (code, words, expected) in [
            (Code::InvalidArgument, "etcdserver: request is too large", Meaning::Record),
            (Code::InvalidArgument, "etcdserver: too many operations in txn request", Meaning::Record),
            (Code::ResourceExhausted, "grpc: received message larger than max (3 vs. 2)", Meaning::Record),
            (Code::InvalidArgument, "etcdserver: revision of auth store is old", Meaning::LogIn),
            (Code::Unauthenticated, "etcdserver: invalid auth token", Meaning::LogIn),
            (Code::InvalidArgument, "etcdserver: user name is empty", Meaning::LogIn),
            (Code::FailedPrecondition, "etcdserver: authentication is not enabled", Meaning::NoLogin),
            (Code::Unavailable, "etcdserver: no leader", Meaning::Passes),
            (Code::FailedPrecondition, "etcdserver: not leader", Meaning::Passes),
            (Code::Unavailable, "etcdserver: leader changed", Meaning::Passes),
            (Code::Unavailable, "etcdserver: server stopped", Meaning::Passes),
            (Code::Unavailable, "etcdserver: request timed out", Meaning::Passes),
            (
                Code::Unavailable,
                "etcdserver: request timed out, possibly due to previous leader failure",
                Meaning::Passes,
            ),
            (Code::ResourceExhausted, "etcdserver: too many requests", Meaning::Passes),
            (Code::Unknown, "etcdserver: too many requests", Meaning::Passes),
            (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded", Meaning::Operator),
            (Code::PermissionDenied, "etcdserver: permission denied", Meaning::Operator),
            (
                Code::InvalidArgument,
                "etcdserver: authentication failed, invalid user ID or password",
                Meaning::Operator,
            ),
            (Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted", Meaning::Revision),
            (Code::OutOfRange, "Error, decoded message length too large", Meaning::LongAnswer),
            (Code::InvalidArgument, "etcdserver: something that a later version says", Meaning::Operator),
            (Code::Unavailable, "connection closed", Meaning::Passes),
        ] {
            assert_eq!(meaning(code, words), expected, "{words}");
        }
    }
}
