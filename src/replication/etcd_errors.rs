//! Classifies etcd's errors. They are matched by message text, as in etcd's own client (`rpctypes`), because versions
//! of etcd use different gRPC codes for the same error.
//!
//! To add an error, add a row to `ERROR_CLASSES`. An unlisted error is classified by its gRPC code. It is never blamed
//! on the record being sent, so it never causes that record to be skipped.

use tonic::{Code, Status};

/// The reason why an etcd request failed. It displays as a human-readable sentence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EtcdError {
    /// etcd is unreachable, or has no quorum.
    Unavailable(String),
    /// etcd rejects the request for a reason that an operator must fix, such as missing permissions or a full database.
    Refused(String),
    /// etcd rejects this particular request, because it is too large or invalid.
    InvalidRequest(String),
    /// The response exceeds this host's message size limit. Request fewer keys.
    ResponseTooLarge,
    /// etcd no longer has the requested revision. A full resync is needed.
    Compacted,
}

impl std::fmt::Display for EtcdError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            EtcdError::Unavailable(reason) => write!(f, "etcd cannot be reached: {reason}"),
            EtcdError::Refused(reason) | EtcdError::InvalidRequest(reason) => {
                write!(f, "etcd rejected the request: {reason}")
            }
            EtcdError::ResponseTooLarge => write!(f, "etcd's response is too long"),
            EtcdError::Compacted => write!(
                f,
                "etcd no longer has the changes since the last read: it has compacted that part of its history"
            ),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorClass {
    /// This request's records are too large or too many. Other requests can succeed.
    RequestTooLarge,
    /// The response exceeds this host's message size limit.
    OversizedResponse,
    /// etcd does not have the requested revision.
    RevisionUnavailable,
    /// The auth token is missing or has expired. Log in and retry.
    LoginRequired,
    /// etcd's authentication is disabled.
    AuthDisabled,
    /// A transient error. Another etcd member may work in the meantime.
    Transient,
    /// An operator must fix something, in etcd or in this host's configuration.
    NeedsOperator,
}

const ERROR_CLASSES: [(&str, ErrorClass); 22] = [
    ("request is too large", ErrorClass::RequestTooLarge),
    ("too many operations in txn request", ErrorClass::RequestTooLarge),
    // gRPC's own size limit, which is higher than etcd's.
    ("received message larger than max", ErrorClass::RequestTooLarge),
    ("required revision has been compacted", ErrorClass::RevisionUnavailable),
    ("required revision is a future revision", ErrorClass::RevisionUnavailable),
    ("revision of auth store is old", ErrorClass::LoginRequired),
    ("invalid auth token", ErrorClass::LoginRequired),
    ("user name is empty", ErrorClass::LoginRequired),
    ("authentication is not enabled", ErrorClass::AuthDisabled),
    ("no leader", ErrorClass::Transient),
    ("not leader", ErrorClass::Transient),
    ("leader changed", ErrorClass::Transient),
    ("request timed out", ErrorClass::Transient),
    ("too many requests", ErrorClass::Transient),
    ("server stopped", ErrorClass::Transient),
    ("unhealthy cluster", ErrorClass::Transient),
    ("not capable", ErrorClass::Transient),
    ("rpc not supported for learner", ErrorClass::Transient),
    ("database space exceeded", ErrorClass::NeedsOperator),
    ("authentication failed", ErrorClass::NeedsOperator),
    ("permission denied", ErrorClass::NeedsOperator),
    ("corrupt cluster", ErrorClass::NeedsOperator),
];

pub(crate) fn error_class(status: &Status) -> ErrorClass {
    let row = ERROR_CLASSES.iter().find(|(message, _)| status.message().contains(message));
    row.map_or_else(|| classify_by_code(status.code()), |(_, error_class)| *error_class)
}

fn classify_by_code(code: Code) -> ErrorClass {
    match code {
        // tonic returns this code when a response exceeds this host's message size limit.
        Code::OutOfRange => ErrorClass::OversizedResponse,
        Code::Unauthenticated => ErrorClass::LoginRequired,
        Code::InvalidArgument | Code::FailedPrecondition | Code::PermissionDenied => {
            ErrorClass::NeedsOperator
        }
        Code::ResourceExhausted | Code::DataLoss | Code::Unimplemented => ErrorClass::NeedsOperator,
        _ => ErrorClass::Transient,
    }
}

/// Converts a gRPC status from etcd into an [`EtcdError`]. Authentication errors count as permanent here, because the
/// caller has already tried to authenticate again.
pub(crate) fn to_etcd_error(status: &Status) -> EtcdError {
    let reason = || status.message().to_owned();
    match error_class(status) {
        ErrorClass::RequestTooLarge => EtcdError::InvalidRequest(reason()),
        ErrorClass::OversizedResponse => EtcdError::ResponseTooLarge,
        ErrorClass::RevisionUnavailable => EtcdError::Compacted,
        ErrorClass::Transient => EtcdError::Unavailable(format!("{} ({})", status.message(), status.code())),
        ErrorClass::LoginRequired | ErrorClass::AuthDisabled | ErrorClass::NeedsOperator => {
            EtcdError::Refused(reason())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The codes and messages are those that etcd sends. Some codes differ between its versions.
    #[test]
    fn etcd_errors_are_classified_by_message_then_by_code() {
        let error_class = |code, message: &str| error_class(&Status::new(code, message));
        for (code, message, expected) in [
            (Code::InvalidArgument, "etcdserver: request is too large", ErrorClass::RequestTooLarge),
            (
                Code::InvalidArgument,
                "etcdserver: too many operations in txn request",
                ErrorClass::RequestTooLarge,
            ),
            (
                Code::ResourceExhausted,
                "grpc: received message larger than max (3 vs. 2)",
                ErrorClass::RequestTooLarge,
            ),
            (Code::InvalidArgument, "etcdserver: revision of auth store is old", ErrorClass::LoginRequired),
            (Code::Unauthenticated, "etcdserver: invalid auth token", ErrorClass::LoginRequired),
            (Code::InvalidArgument, "etcdserver: user name is empty", ErrorClass::LoginRequired),
            (Code::FailedPrecondition, "etcdserver: authentication is not enabled", ErrorClass::AuthDisabled),
            (Code::Unavailable, "etcdserver: no leader", ErrorClass::Transient),
            (Code::FailedPrecondition, "etcdserver: not leader", ErrorClass::Transient),
            (Code::Unavailable, "etcdserver: leader changed", ErrorClass::Transient),
            (Code::Unavailable, "etcdserver: server stopped", ErrorClass::Transient),
            (Code::Unavailable, "etcdserver: request timed out", ErrorClass::Transient),
            (
                Code::Unavailable,
                "etcdserver: request timed out, possibly due to previous leader failure",
                ErrorClass::Transient,
            ),
            (Code::ResourceExhausted, "etcdserver: too many requests", ErrorClass::Transient),
            (Code::Unknown, "etcdserver: too many requests", ErrorClass::Transient),
            (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded", ErrorClass::NeedsOperator),
            (Code::PermissionDenied, "etcdserver: permission denied", ErrorClass::NeedsOperator),
            (
                Code::InvalidArgument,
                "etcdserver: authentication failed, invalid user ID or password",
                ErrorClass::NeedsOperator,
            ),
            (
                Code::OutOfRange,
                "etcdserver: mvcc: required revision has been compacted",
                ErrorClass::RevisionUnavailable,
            ),
            (Code::OutOfRange, "Error, decoded message length too large", ErrorClass::OversizedResponse),
            (
                Code::InvalidArgument,
                "etcdserver: something that a later version says",
                ErrorClass::NeedsOperator,
            ),
            (Code::Unavailable, "connection closed", ErrorClass::Transient),
        ] {
            assert_eq!(error_class(code, message), expected, "{message}");
        }
    }
}
