//! Explains why a connection to a service has failed.

use std::io::ErrorKind;
use strongroom_base::error::Error;
use strongroom_client::admin::ConnectError;
use strongroom_client::transport::tls::TlsAuthError;
use strongroom_model::config::RemoteSlot;
use strongroom_protocol::admin::report::{Failure, failure};
use strongroom_protocol::notice::REFUSAL_CAUSES;

const ENROL_AGAIN_ADVICE: &str =
    "enrol this client again: ask an officer to run `client invite`, on their own client or on a host.";

/// Builds the CLI error for a failed connection to the `strongroom serve` process of a remote slot.
pub fn build_connection_error(slot: &RemoteSlot, cause: &ConnectError) -> Failure {
    let (id, address) = (slot.id, slot.display_addresses());
    match cause {
        _ if cause.tls_auth_error() == Some(TlsAuthError::Revoked) => {
            failure!("This client was revoked, and may no longer use the token of slot {id}.")
                .hint(ENROL_AGAIN_ADVICE)
        }
        ConnectError::TooStale => failure!(
            "The token of slot {id} cannot be used at {address}: the host refuses calls, because {REFUSAL_CAUSES}."
        )
        .hint("run `cluster status` on each host to see the cause."),
        ConnectError::NoService(error) if slot.uses_tls() => {
            // In the advice below, commands to run on the server omit the word `strongroom`. The error printer adds
            // this client's `--config` and `--slot` to every command that starts with that word.
            let next = match (TlsAuthError::from_io_error(error), error.kind()) {
                (Some(TlsAuthError::UnknownHost), _) => {
                    "if the token was restored, or its hosts or their keys were replaced, get that host's line with \
                     `host key`, and run it here; if the host is new in a cluster of an older release, run \
                     `strongroom client update`; otherwise check which machine has this address."
                }
                (Some(TlsAuthError::NoToken), _) => "correct `service` and `service_slot` in the configuration.",
                (Some(TlsAuthError::Expired), _) => "ask an officer to run `client renew NAME --for TIME`, on their own client or on a host.",
                (Some(_), _) => ENROL_AGAIN_ADVICE,
                (None, ErrorKind::InvalidInput) => "give this account read access to the client identity file, or enrol this machine again.",
                (None, _) => "check the network connection, and that the host runs `serve` with `listen` in [service].",
            };
            failure!("The token of slot {id} cannot be reached at {address}: {error}.").hint(next)
        }
        ConnectError::ConnectionRejected if slot.uses_tls() => failure!("The service at {address} closed the connection.")
            .hint("check the service's log for the reason; there may be too many connections."),
        ConnectError::NoService(error) if error.kind() == ErrorKind::PermissionDenied => failure!(
            "This account may not connect to the service {address}, which has the token of slot {id}."
        )
        .hint(
            "add the account to the socket's group (strongroom-clients if installed from a package), and log in \
             to the system again.",
        ),
        ConnectError::NoService(error) if error.kind() == ErrorKind::Other => failure!(
            "The service {address}, which has the token of slot {id}, is not trusted: {error}."
        )
        .hint("check who may write to the socket's directory, or correct service_account."),
        ConnectError::NoService(error) => failure!(
            "There is no service at {address}, which has the token of slot {id}: {error}."
        )
        .hint("start the service: `systemctl enable --now strongroom-serve.socket`, or `strongroom serve`."),
        ConnectError::ConnectionRejected => failure!("The service {address} rejected this account.").hint(
            "check the service's log: either the account is not listed in any [[service.client]], or there are \
             too many connections.",
        ),
        ConnectError::UnsupportedProtocol => failure!("The service {address} is older than this command.")
            .hint("restart the service with the installed version, or run the command as the service's account."),
        ConnectError::Refused(error) if *error == Error::SlotIdInvalid => {
            failure!("The service {address} has no slot {}.", slot.service_slot)
                .caused_by(error.clone()).hint("correct service_slot in the configuration.")
        }
        ConnectError::Refused(error) => error.clone().into(),
    }
}
