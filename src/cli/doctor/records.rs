//! Checks the token's contents: record integrity, key hygiene, certificates, clients, invitations, and whether there is
//! a recent, undamaged backup.

use super::Finding;
use crate::backup::last::describe_later_client_backup;
use crate::progress::Progress;
use cryptoki_sys::*;
pub(crate) use expiry::abridge_names;
use std::time::{Duration, SystemTime};
use strongroom_base::error::Error;
use strongroom_model::Id;
use strongroom_model::exposure::TrustRisk;
use strongroom_model::object::Value;
use strongroom_operations::certificate::expiry;
use strongroom_token::audit::format_audit_timestamp;
use strongroom_token::{Access, Token};

/// Checks the integrity of every record in the token's file, as `strongroom verify` does.
pub(crate) fn check_record_integrity(check: String, token: &Token) -> Finding {
    let mut progress = Progress::new("records");
    let report = token.verify(&mut |done, all| progress.update(done, all));
    progress.finish();
    let next = "`strongroom verify` lists all faults, and says how to recover.";
    match report {
        Ok(report) if report.faults.is_empty() => Finding::ok(
            check,
            format!(
                "{} records and {} entries of the audit log are intact",
                report.records, report.audit_entries
            ),
        ),
        Ok(report) => {
            let first = report.faults.first().cloned().unwrap_or_default();
            Finding::error(check, format!("{} faults; the first: {first}", report.faults.len()), next)
        }
        Err(error) => {
            error.log();
            Finding::error(check, format!("the records cannot be read ({})", error.name()), next)
        }
    }
}

/// Checks for keys that are usable without a login, unfinished rotations, the transport keys of earlier releases, and
/// trust that may expose keys.
pub(crate) fn check_keys(check: String, token: &Token) -> impl Iterator<Item = Finding> {
    let pending = check_unfinished_rotations(format!("{check} in rotation"), token, SystemTime::now());
    let transport = check_transport_keys(format!("{check} for transport"), token);
    let trusted = check_trusted_keys(format!("{check} with trust"), token);
    check_keys_usable_without_login(check, token).into_iter().chain(pending).chain(transport).chain(trusted)
}

/// Warns once for each risk. That a trusted key is known outside is left out, because exports need such a key.
fn check_trusted_keys(check: String, token: &Token) -> Vec<Finding> {
    let keys = match token.find_trusted_keys().inspect_err(Error::log) {
        Ok(keys) => keys,
        Err(error) => return vec![Finding::error(check, error.meaning(), "Run `strongroom verify`.")],
    };
    let warn = |risk: TrustRisk| {
        let matching = keys.iter().filter(|key| key.risks.contains(&risk));
        let names: Vec<_> =
            matching.map(|key| format!("{} {}", key.label, key.id).trim_start().to_owned()).collect();
        let found = format!(
            "an officer trusts each of these: {}. {}",
            names.join(", "),
            risk.description().trim_end_matches('.')
        );
        (!names.is_empty()).then(|| Finding::warning(check.clone(), found, risk.advice("ID").to_string()))
    };
    [TrustRisk::PrivateKeyInToken, TrustRisk::ChangesUsages, TrustRisk::Unseen]
        .into_iter()
        .filter_map(warn)
        .collect()
}

/// Names each key, however many there are, because each needs a command of its own.
fn check_transport_keys(check: String, token: &Token) -> Vec<Finding> {
    let (keys, unexamined) =
        match (token.find_unmarked_transport_keys(), token.count_private_rsa_public_keys()) {
            (Ok(keys), Ok(unexamined)) => (keys, unexamined),
            (Err(error), _) | (_, Err(error)) => {
                error.log();
                return vec![Finding::error(check, error.meaning(), "Run `strongroom verify`.")];
            }
        };
    if keys.is_empty() {
        let found = "some RSA pairs are visible only to their owners, who check for transport keys of 0.5.0 or earlier: \
                     `strongroom key info` shows those with the use unwrap alone, and no allowed mechanisms";
        return Vec::from_iter((unexamined > 0).then(|| Finding::none(check, found)));
    }
    let kinds = [
        (
            true,
            "0.5.0 or earlier, which reveal a wrapped file's key to whoever has the file and the owner's PIN",
        ),
        (
            false,
            "0.6.0, with which the owner's PIN can import a wrapped file again, also after their end date",
        ),
    ];
    let next = "The owner runs `strongroom key info ID`. If the key only unwraps, and neither a program nor `key create` has made it, \
     they import any file that still waits, and run `strongroom key delete ID --with-public` for all these IDs. `strongroom key transport create` \
     makes a safe key.";
    let warn = |(allows_oaep, kind): (bool, &str)| {
        let matching = keys.iter().filter(|key| key.allows_oaep == allows_oaep);
        let names: Vec<_> = matching.map(|key| format!("{} ({})", key.label, key.id)).collect();
        let found = format!("these look like transport keys of {kind}: {}", names.join(", "));
        (!names.is_empty()).then(|| Finding::warning(check.clone(), found, next))
    };
    kinds.into_iter().filter_map(warn).collect()
}

/// Warns about key versions that have been pending for more than a week, because their rotation was probably forgotten.
fn check_unfinished_rotations(check: String, token: &Token, now: SystemTime) -> Option<Finding> {
    const WEEK: Duration = Duration::from_secs(7 * 86_400);
    let week_ago = format_audit_timestamp(now.checked_sub(WEEK)?);
    let mut pending = token.pending_versions().inspect_err(Error::log).ok()?;
    pending.retain(|version| version.since.as_ref().is_none_or(|since| *since < week_ago));
    let names = pending.iter().map(|version| {
        let since = version.since.as_deref().and_then(|since| since.get(..10));
        let since = since.unwrap_or("before the audit log begins");
        let name = format!("{} {}", version.label, version.id);
        format!("{} (owned by {}, since {since})", name.trim_start(), version.owner)
    });
    let found = format!("pending for more than a week: {}", abridge_names(names.collect()));
    let next = "The owner can identify the key with `strongroom key versions ID`. `strongroom key rotate KEY --finish` \
     activates the pending version; `strongroom key delete ID` cancels the rotation.";
    (!pending.is_empty()).then(|| Finding::warning(check, found, next))
}

/// Warns about keys that anyone can use without a login. pkcs11-tool creates such keys unless `--private` is passed.
fn check_keys_usable_without_login(check: String, token: &Token) -> Option<Finding> {
    let anonymous = Access { login: None, write: false, session: 0 };
    let of_class = |class| {
        token
            .find(anonymous, &vec![(CKA_CLASS, Value::Ulong(class))])
            .inspect_err(Error::log)
            .map_or(0, |found| found.len())
    };
    let count: usize = [CKO_SECRET_KEY, CKO_PRIVATE_KEY].into_iter().map(of_class).sum();
    let found =
        format!("secret or private keys that anyone can use without a login (CKA_PRIVATE is false): {count}");
    let next = "run `strongroom key info` to check each key, and recreate the keys that should require a login (pkcs11-tool \
     --private).";
    (count > 0).then(|| Finding::warning(check, found, next))
}

/// Reports private keys that Java's KeyStore does not list because they have no certificate. The check runs only if the
/// token has private keys without a public key object, which indicates that Java generated them.
pub(crate) fn check_keys_hidden_from_java(check: String, token: &Token) -> Option<Finding> {
    if token.meets_public_certificates_profile().inspect_err(Error::log).unwrap_or(true) {
        return None;
    }
    let hidden = token.find_keys_without_certificate().inspect_err(Error::log).unwrap_or_default();
    let ids: Vec<String> = hidden.iter().map(ToString::to_string).collect();
    let found = format!(
        "private keys that Java does not show, because no certificate has their CKA_ID: {}",
        ids.join(", ")
    );
    let next = "Their owner can see them with `strongroom key list`; keytool -importcert adds a certificate to a key.";
    (!ids.is_empty()).then(|| Finding::warning(check, found, next))
}

/// Checks that the newest backup is intact and as recent as the schedule requires. A backup on a client counts,
/// but does not stand in for a scheduled one.
pub(crate) fn check_backups(check: String, token: &Token, now: SystemTime) -> Finding {
    let folder = token.backup_directory();
    let (schedule, newest) = match (token.backup_schedule(), token.find_newest_backups(&folder, now)) {
        (Ok(schedule), Ok(newest)) => (schedule, newest),
        (Err(error), _) | (_, Err(error)) => {
            return report_unreadable_directory(check, &folder.display().to_string(), error);
        }
    };
    let on_client = describe_later_client_backup(token, newest.file.as_ref(), now);
    let ahead = newest.future_dated.map(|file| file.path.display().to_string());
    let Some(newest) = newest.file else {
        if let Some(ahead) = ahead {
            return Finding::warning(
                check,
                format!("all backups are dated in the future, such as {ahead}"),
                WRONG_CLOCK_ADVICE,
            );
        }
        return report_empty_directory(check, &folder.display().to_string(), schedule.is_some(), on_client);
    };
    let made = format!("last backup {}", newest.header.made);
    let age = newest.header.created_at().and_then(|made| now.duration_since(made).ok()).unwrap_or_default();
    if !newest.is_intact() {
        return Finding::error(
            check,
            format!("{made} is damaged"),
            "Create a new one with `strongroom backup create`.",
        );
    }
    match schedule {
        Some(schedule) if schedule.is_overdue(age) => Finding::error(
            check,
            format!("overdue: scheduled every {} hours, {made}", schedule.every_hours),
            "Check the timer (`systemctl status strongroom-backup.timer`); `strongroom backup create --scheduled` \
             creates a backup now.",
        ),
        schedule => {
            let every = schedule.map(|schedule| format!("every {} hours", schedule.every_hours));
            let found =
                format!("{}, {}", every.as_deref().unwrap_or("not scheduled"), on_client.unwrap_or(made));
            match ahead {
                Some(ahead) => Finding::warning(
                    check,
                    format!("{found}; dated in the future: {ahead}"),
                    WRONG_CLOCK_ADVICE,
                ),
                None => Finding::ok(check, found),
            }
        }
    }
}

/// Reports on a host whose backup directory has no backup of its token. `on_client` describes the last one on a client.
fn report_empty_directory(
    check: String,
    folder: &str,
    is_scheduled: bool,
    on_client: Option<String>,
) -> Finding {
    let next = match (is_scheduled, on_client) {
        (false, Some(on_client)) => return Finding::ok(check, format!("not scheduled, {on_client}")),
        (false, None) => {
            "Create a backup with `strongroom backup create`, or schedule regular backups with `strongroom backup \
             schedule`."
        }
        (true, _) => {
            "Create the first backup with `strongroom backup create --scheduled`, and install a timer that runs this \
             command."
        }
    };
    Finding::warning(check, format!("none in {folder}"), next)
}

/// The remedy for a backup dated in the future.
const WRONG_CLOCK_ADVICE: &str = "The system clock was wrong when the backup was created, or is wrong now (check `timedatectl`). A future-dated \
 backup is never removed automatically.";

fn report_unreadable_directory(check: String, folder: &str, error: Error) -> Finding {
    error.log();
    let next = "Run this as the user who creates the backups.";
    Finding::warning(check, format!("{folder} cannot be read ({})", error.name()), next)
}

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
    let names =
        token.mismatched_certificates().inspect_err(Error::log).ok()?.into_iter().map(|certificate| {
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

/// Warns about clients that were enrolled without `--users`, and can therefore attempt to log in as any user.
pub(crate) fn unrestricted(check: String, token: &Token) -> Option<Finding> {
    let clients = token.clients().inspect_err(Error::log).unwrap_or_default().into_iter();
    let unrestricted = clients.filter(|client| client.users.is_empty() && !client.has_expired());
    let mut names: Vec<_> = unrestricted.map(|client| client.name).collect();
    names.sort();
    let found = format!(
        "these clients may try the password of any user, and so lock any crypto user: {}",
        names.join(", ")
    );
    let next = "Revoke each client (`strongroom client revoke NAME`), and enrol it again with --users.";
    (!names.is_empty()).then(|| Finding::warning(check, found, next))
}

/// Names the clients at which an officer can administer the token.
pub(crate) fn administering(check: String, token: &Token) -> Option<Finding> {
    let mut names = Vec::new();
    for client in token.clients().inspect_err(Error::log).ok()?.iter().filter(|client| !client.has_expired())
    {
        let users = token.allowed_user_names(client).inspect_err(Error::log).ok()?;
        if token.has_officer_among(&users) && !token.is_invitation_cancelled(client).ok()? {
            let state = if client.invited_until.is_some() { "invited; " } else { "" };
            names.push(format!("{} ({state}{})", client.name, users.join(", ")));
        }
    }
    names.sort();
    (!names.is_empty())
        .then(|| Finding::ok(check, format!("these can administer the token: {}", names.join(", "))))
}

pub(crate) fn invited_hosts(check: String, token: &Token) -> Option<Finding> {
    let invitations = token.open_invitations().inspect_err(Error::log).ok()?;
    let names: Vec<_> = invitations.iter().map(|one| format!("{} (by {})", one.name, one.officer)).collect();
    let found = format!("these hosts can join, and then receive the whole token: {}", names.join(", "));
    let next = "If one is unexpected, lock its officer, or run `strongroom user logout` for them.";
    (!names.is_empty()).then(|| Finding::warning(check, found, next))
}
