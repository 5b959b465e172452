//! `doctor` checks for expired or expiring certificates and client enrolments, and for certificates whose `CKA_ID` or
//! label matches the wrong key.

use super::Finding;
use cryptoki_sys::*;
use std::time::SystemTime;
use strongroom_model::Id;
use strongroom_model::object::Value;
use strongroom_operations::certificate::expiry;
use strongroom_token::{Access, Token};

pub(crate) use expiry::abridge_names;

/// Checks for certificates that have expired, will expire soon, or do not match their key.
pub(crate) fn check_certificates(
    check: String,
    token: &Token,
    now: SystemTime,
) -> impl Iterator<Item = Finding> {
    let mismatched = check_mismatched_certificates(format!("{check} and keys"), token);
    check_expiry(check, token, now).into_iter().chain(mismatched)
}

fn check_mismatched_certificates(check: String, token: &Token) -> Option<Finding> {
    let names = token.mismatched_certificates().ok()?.into_iter().map(|certificate| {
        let shared = if certificate.shared_attribute == CKA_ID { "CKA_ID" } else { "label" };
        format!("{} ({}, by {shared})", certificate.label, certificate.id)
    });
    let names = abridge_names(names.collect());
    let found = format!("these certificates do not match the key that programs will pair them with: {names}");
    let next = "Import the certificate that matches the key, or on a clone replicate the key again. Delete the wrong \
     certificate with `strongroom certificate delete ID`.";
    (!names.is_empty()).then(|| Finding::warning(check, found, next))
}

fn check_expiry(check: String, token: &Token, now: SystemTime) -> Option<Finding> {
    let anonymous = Access { login: None, write: false, session: 0 };
    let template = vec![(CKA_CLASS, Value::Ulong(CKO_CERTIFICATE))];
    let found = token
        .list_objects(anonymous, &template, &expiry::CERTIFICATE_ATTRIBUTES, Id::NONE, usize::MAX)
        .ok()?;
    let found = expiry::format_expiry_warning(&expiry::build_certificate_items(&found.rows, &[], now), now)?;
    Some(Finding::warning(check, found, expiry::RENEW_CERTIFICATE_ADVICE))
}

/// Warns about enrolled clients whose access has ended or will end soon. Pending invitations to enrol
/// are skipped, because they are valid for only an hour.
pub(crate) fn check_client_expiry(check: String, token: &Token, now: SystemTime) -> Option<Finding> {
    let mut clients = crate::expiring::list_expiring_clients(token, now).ok()?;
    clients.retain(|client| client.kind == expiry::ExpiringKind::Client);
    Some(Finding::warning(check, expiry::format_expiry_warning(&clients, now)?, expiry::RENEW_CLIENT_ADVICE))
}
