//! `doctor` checks for remote slots: whether this account can reach the slot's server, and whether any certificates are
//! about to expire.

use super::Finding;
use crate::hosts::{HostDescription, HostHealth, HostsReport};
use crate::output::FailureText;
use std::time::SystemTime;
use strongroom_client::admin::{ConnectError, Session};
use strongroom_model::config::RemoteSlot;
use strongroom_operations::certificate::expiry;
use strongroom_operations::connection::build_connection_error;

pub(crate) fn check_service(slot: &RemoteSlot) -> Vec<Finding> {
    let findings = if slot.uses_tls() { check_hosts(slot) } else { check_socket(slot) };
    #[cfg(unix)]
    let findings = findings.into_iter().chain(check_identity_file(slot)).collect();
    findings
}

/// Warns if every account can read or change this client's private key.
#[cfg(unix)]
fn check_identity_file(slot: &RemoteSlot) -> Option<Finding> {
    use std::os::unix::fs::MetadataExt;
    let path = slot.identity.as_ref()?;
    let mode = path.metadata().ok()?.mode() & 0o777;
    let found = format!("{} is accessible to other users ({mode:o})", path.display());
    let next = format!("Give the programs access through a group, and run chmod o-rwx {}", path.display());
    (mode & 0o006 != 0).then(|| Finding::warning(format!("slot {}: identity", slot.id), found, next))
}

/// Warns if this client's access is about to end. Once it has, the connection check reports an error too.
fn check_enrolment_expiry(slot: &RemoteSlot, session: Option<&Session>) -> Option<Finding> {
    let now = SystemTime::now();
    let found =
        expiry::format_expiry_warning(&[expiry::read_enrolment_expiry(slot, session, now).ok()??], now)?;
    Some(Finding::warning(format!("slot {}: enrolment", slot.id), found, expiry::RENEW_CLIENT_ADVICE))
}

/// Warns about public certificates in the token that have expired or will expire soon.
fn check_certificate_expiry(slot: &RemoteSlot, session: &Session) -> Option<Finding> {
    let now = SystemTime::now();
    let found = expiry::format_expiry_warning(&expiry::list_certificates(session, &[], now).ok()?, now)?;
    Some(Finding::warning(format!("slot {}: certificates", slot.id), found, expiry::RENEW_CERTIFICATE_ADVICE))
}

/// Checks that each host of a remote slot responds. An unreachable host is only a warning if another host responds,
/// because programs fail over.
fn check_hosts(slot: &RemoteSlot) -> Vec<Finding> {
    let report = HostsReport::probe(slot);
    let any_responds = report.responding().next().is_some();
    let session = any_responds.then(|| Session::connect(slot).ok()).flatten();
    let certificates = session.as_ref().and_then(|session| check_certificate_expiry(slot, session));
    let finding = |host: &HostDescription| {
        let name = format!("slot {}: {}", slot.id, host.address);
        match report.problem(host).map(|cause| cause.message_and_advice()) {
            None => {
                let milliseconds = host.health.as_ref().map_or(0.0, HostHealth::milliseconds);
                let source = if host.is_configured { "" } else { ", at an address learned from the cluster" };
                Finding::ok(
                    name,
                    format!("answers in {milliseconds:.2} ms{source}, and is {}", host.condition()),
                )
            }
            Some((found, next)) if any_responds => Finding::warning(name, found, next),
            Some((found, next)) => Finding::error(name, found, next),
        }
    };
    let member_list = report.member_list_warning().map(|warning| {
        let (found, next) = warning.message_and_advice();
        Finding::warning(format!("slot {}: member list", slot.id), found, next)
    });
    report
        .hosts
        .iter()
        .map(finding)
        .chain(member_list)
        .chain(check_enrolment_expiry(slot, session.as_ref()))
        .chain(certificates)
        .collect()
}

fn check_socket(slot: &RemoteSlot) -> Vec<Finding> {
    let name = format!("slot {}: service", slot.id);
    let answers = Finding::ok(&name, format!("answers at {}", slot.display_addresses()));
    match Session::connect(slot) {
        Ok(session) => [answers].into_iter().chain(check_certificate_expiry(slot, &session)).collect(),
        // Report success: a service that is too old for this command's administration protocol still works for PKCS#11
        // applications.
        Err(ConnectError::UnsupportedProtocol) => vec![answers],
        Err(cause) => {
            let failure = build_connection_error(slot, &cause);
            failure.log();
            let (found, next) = failure.message_and_advice();
            vec![Finding::error(name, found, next)]
        }
    }
}

/// Reports an error if an account that may connect to `strongroom serve` can also write to the token files directly,
/// which bypasses the service.
#[cfg(unix)]
pub(crate) fn check_isolation(config: &strongroom_model::config::Config) -> Vec<Finding> {
    use strongroom_server::isolation::{self, IsolationViolation};
    let breaches = isolation::find_violations(config).into_iter();
    let found = |breach: &IsolationViolation| {
        format!("programs that may connect to the service can also write to {}", breach.path)
    };
    breaches
        .map(|breach| Finding::error("service", found(&breach), format!("{}.", breach.remedy())))
        .collect()
}
