//! Certificates that have expired or soon will, and certificates that programs pair with the wrong key.

use super::Finding;
use crate::certificate::last_day;
use crate::certificate::validity::{EXPIRED, EXPIRES_SOON, state};
use cryptoki_sys::*;
use std::time::SystemTime;
use strongroom::object::Value;
use strongroom::store::Id;
use strongroom::token::{Access, Token};
use x509_parser::parse_x509_certificate;

/// How many certificates a finding names.
const MOST: usize = 10;

/// All findings about certificates.
pub fn expiring(check: String, token: &Token, now: SystemTime) -> impl Iterator<Item = Finding> {
    let mismatched = mismatched(format!("{check} and keys"), token);
    near_expiry(check, token, now).into_iter().chain(mismatched)
}

/// Sorted names for a finding; those beyond [`MOST`] are counted.
pub fn abridged(mut names: Vec<String>) -> String {
    let more = names.len().saturating_sub(MOST);
    names.sort();
    names.truncate(MOST);
    names.extend((more > 0).then(|| format!("{more} more")));
    names.join(", ")
}

fn mismatched(check: String, token: &Token) -> Option<Finding> {
    let names = token.mismatched_certificates().ok()?.into_iter().map(|certificate| {
        let shared = if certificate.shared == CKA_ID { "CKA_ID" } else { "label" };
        format!("{} ({}, by {shared})", certificate.label, certificate.id)
    });
    let names = abridged(names.collect());
    let found = format!("certificates that programs pair with a key that they do not match: {names}");
    let next = "Import the key's own certificate, or on a clone replicate the key again. `strongroom certificate delete \
                ID` deletes the wrong one.";
    (!names.is_empty()).then(|| Finding::look(check, found, next))
}

fn near_expiry(check: String, token: &Token, now: SystemTime) -> Option<Finding> {
    let nobody = Access { login: None, write: false, session: 0 };
    let template = vec![(CKA_CLASS, Value::Ulong(CKO_CERTIFICATE))];
    let found = token.list(nobody, &template, &[CKA_LABEL, CKA_VALUE], (Id::NONE, usize::MAX)).ok()?;
    let (mut ended, mut ending) = (Vec::new(), Vec::new());
    for row in &found.rows {
        let [Ok(label), Ok(value)] = &row[..] else { continue };
        let Ok((_, certificate)) = parse_x509_certificate(value.bytes().unwrap_or_default()) else {
            continue;
        };
        let label = String::from_utf8_lossy(label.bytes().unwrap_or_default());
        let name = if label.is_empty() { certificate.subject().to_string() } else { label.into_owned() };
        let named = format!("{name} ({})", last_day(&certificate));
        match state(&certificate, now) {
            EXPIRED => ended.push(named),
            EXPIRES_SOON => ending.push(named),
            _ => {}
        }
    }
    let listed = [(EXPIRED, ended), (EXPIRES_SOON, ending)]
        .map(|(state, names)| (!names.is_empty()).then(|| format!("{state}: {}", abridged(names))));
    let found = listed.into_iter().flatten().collect::<Vec<_>>().join("; ");
    let next = "Renew those in use (`strongroom certificate request`), and take out what has expired (`strongroom \
                certificate delete`): programs may find it first.";
    (!found.is_empty()).then(|| Finding::look(check, found, next))
}
