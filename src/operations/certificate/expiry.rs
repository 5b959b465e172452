//! Finds out when certificates, keys and client enrolments expire. Used by the commands `expiring`, `doctor` and
//! `certificate list`.

use super::file;
use super::validity::{EXPIRY_WARNING_SECONDS, ValidityState};
use cryptoki_sys::*;
use serde::Serialize;
use std::collections::HashMap;
use std::time::SystemTime;
use strongroom_base::error::Error;
use strongroom_base::time::unix_seconds;
use strongroom_client::admin::{ConnectError, Session};
use strongroom_client::transport::tls::TlsAuthError;
use strongroom_keyfile::pem;
use strongroom_keyfile::x509::can_replace_certificate;
use strongroom_model::config::RemoteSlot;
#[cfg(unix)]
use strongroom_model::config::SlotConfig;
use strongroom_model::object::attribute::{AttributeType, Value};
use strongroom_model::object::source::ObjectSource;
use strongroom_model::object::validity::end_of_day;
use strongroom_model::x509::names::format_rfc4514;
use strongroom_model::x509::{Certificate, CertificateHead};
use strongroom_protocol::admin::report::Failure;
use strongroom_protocol::admin::wording::{format_count, format_timestamp};

const SECONDS_PER_MINUTE: u64 = 60;
const SECONDS_PER_HOUR: u64 = 60 * SECONDS_PER_MINUTE;
const SECONDS_PER_DAY: u64 = 24 * SECONDS_PER_HOUR;

/// The minimum warning period before expiry, however short the lifetime is.
const MIN_WARNING_SECONDS: u64 = 7 * SECONDS_PER_DAY;

/// The maximum number of names listed in an expiry warning.
const MAX_NAMES_IN_WARNING: usize = 10;

pub const RENEW_CERTIFICATE_ADVICE: &str = "Renew the certificates that are in use (`strongroom certificate request KEY`), and delete expired ones \
 (`strongroom certificate delete`), because programs may select an expired certificate instead of its \
 replacement.";
pub const RENEW_CLIENT_ADVICE: &str = "An officer can extend the client's access with `client renew NAME --for TIME`. With --renew, it then renews itself \
 while it is in use.";

/// A validity period in Unix seconds. `start` is 0 if it is unknown.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Lifetime {
    pub start: u64,
    pub end: u64,
}

impl Lifetime {
    /// The lifetime of a certificate whose dates cannot be read. It is never current, and counts as expired.
    pub const UNREADABLE: Lifetime = Lifetime { start: u64::MAX, end: 0 };

    /// Returns `None` if this is not an X.509 certificate.
    pub fn from_certificate(der: &[u8]) -> Option<Lifetime> {
        let Some(period) = CertificateHead::parse(der)?.validity_period() else {
            return Some(Lifetime::UNREADABLE);
        };
        let [start, end] = period.map(|time| time.try_into().unwrap_or_default());
        Some(Lifetime { start, end })
    }

    /// Returns a lifetime that lasts through a key's end date, a `CK_DATE` in UTC.
    pub fn from_end_date(day: &[u8; 8]) -> Option<Lifetime> {
        Some(Lifetime { start: 0, end: end_of_day(day)? })
    }

    pub fn has_expired(self, now: SystemTime) -> bool {
        self.end < unix_seconds(now)
    }

    fn is_current(self, now: SystemTime) -> bool {
        (self.start..=self.end).contains(&unix_seconds(now))
    }

    /// Returns whether expiry is near: within a third of the lifetime, clamped to between 7 and 30 days.
    pub fn expires_soon(self, now: SystemTime) -> bool {
        let warning = (self.end.saturating_sub(self.start) / 3)
            .clamp(MIN_WARNING_SECONDS, EXPIRY_WARNING_SECONDS.unsigned_abs());
        self.is_current(now) && self.end - unix_seconds(now) < warning
    }

    /// Formats the expiry relative to `now`: `in 3 days`, or `5 hours ago`.
    pub fn format_relative_expiry(self, now: SystemTime) -> String {
        if self == Lifetime::UNREADABLE {
            return "dates cannot be read".into();
        }
        let distance = self.end.abs_diff(unix_seconds(now));
        let units = [(SECONDS_PER_DAY, "day"), (SECONDS_PER_HOUR, "hour")];
        let (unit, name) =
            units.into_iter().find(|(unit, _)| distance >= *unit).unwrap_or((SECONDS_PER_MINUTE, "minute"));
        let count = ((distance + unit / 2) / unit).max(1);
        let span = format_count(count, name);
        if self.has_expired(now) { format!("{span} ago") } else { format!("in {span}") }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ExpiringKind {
    Certificate,
    Key,
    /// A remote client machine that is enrolled (registered for mutual TLS access) at this host.
    Client,
    Invitation,
    /// This machine's own client certificate, which it uses to connect to a remote token.
    Enrolment,
    /// A file with this host's certificate for etcd, or with etcd's CA.
    Etcd,
}

/// A certificate, key, client enrolment or client invitation that has an expiry date.
pub struct ExpiringItem {
    pub kind: ExpiringKind,
    pub name: String,
    /// The object's `CKA_UNIQUE_ID`. Empty for client enrolments and invitations, which are not PKCS#11 objects.
    pub id: String,
    pub lifetime: Lifetime,
    /// Whether the item has already been replaced by a newer one, so that its expiry needs no action.
    pub is_replaced: bool,
}

/// The attributes that [`build_certificate_items`] needs.
pub const CERTIFICATE_ATTRIBUTES: [AttributeType; 6] = [
    CKA_LABEL,
    CKA_UNIQUE_ID,
    CKA_VALUE,
    CKA_CERTIFICATE_TYPE,
    ObjectSource::ATTRIBUTES[0],
    ObjectSource::ATTRIBUTES[1],
];

/// Returns the bytes of the attribute at index `at` in a row of an object listing. The result is empty if the object
/// does not have the attribute.
pub fn attribute_bytes_at(row: &[Result<Value, Error>], at: usize) -> &[u8] {
    row.get(at).and_then(|value| value.as_ref().ok()?.bytes()).unwrap_or_default()
}

/// Builds an expiry item for each certificate in `rows`, whose columns are [`CERTIFICATE_ATTRIBUTES`].
///
/// A certificate is marked as replaced in either of two cases:
/// * Its SubjectPublicKeyInfo is in `retired_keys`.
/// * A valid certificate with the same owner, key and subject expires later, and passes [`can_replace_certificate`].
pub fn build_certificate_items(
    rows: &[Vec<Result<Value, Error>>],
    retired_keys: &[Vec<u8>],
    now: SystemTime,
) -> Vec<ExpiringItem> {
    let is_x509 = |row: &&Vec<_>| {
        row.get(3) == Some(&Ok(Value::Ulong(CKC_X_509))) && !attribute_bytes_at(row, 2).is_empty()
    };
    // The subject and the key come from the value, because the attributes may be empty or say something else.
    let dated = rows.iter().filter(is_x509).map(|row| {
        let der = attribute_bytes_at(row, 2);
        let identity =
            CertificateHead::parse(der).map(|head| (format_rfc4514(head.subject), head.public_key_info()));
        (row, identity.unwrap_or_default(), Lifetime::from_certificate(der).unwrap_or(Lifetime::UNREADABLE))
    });
    let dated: Vec<_> = dated.collect();
    let mut current: HashMap<_, Vec<_>> = HashMap::new();
    for (row, identity, lifetime) in dated.iter().filter(|(.., lifetime)| lifetime.is_current(now)) {
        current.entry(identity).or_default().push((row, lifetime.end));
    }
    let items = dated.iter().map(|(row, identity @ (subject, key), lifetime)| {
        let [label, id] = [0, 1].map(|at| String::from_utf8_lossy(attribute_bytes_at(row, at)).into_owned());
        let is_renewed = current.get(identity).into_iter().flatten().any(|(new, end)| {
            *end > lifetime.end
                && ObjectSource::from_row(new).belongs_with(&ObjectSource::from_row(row))
                && can_replace_certificate(attribute_bytes_at(row, 2), attribute_bytes_at(new, 2))
        });
        let is_replaced = is_renewed || retired_keys.iter().any(|retired| retired == key);
        let name = if label.is_empty() { subject.clone() } else { label };
        ExpiringItem { kind: ExpiringKind::Certificate, name, id, lifetime: *lifetime, is_replaced }
    });
    items.collect()
}

/// Returns an expiry item for each certificate that is visible to the session. See [`build_certificate_items`].
pub fn list_certificates(
    session: &Session,
    retired_keys: &[Vec<u8>],
    now: SystemTime,
) -> Result<Vec<ExpiringItem>, Error> {
    let template = [(CKA_CLASS, Value::Ulong(CKO_CERTIFICATE))];
    Ok(build_certificate_items(
        &session.list(template, CERTIFICATE_ATTRIBUTES, usize::MAX)?.0,
        retired_keys,
        now,
    ))
}

pub fn build_item(kind: ExpiringKind, name: String, lifetime: Lifetime) -> ExpiringItem {
    ExpiringItem { kind, name, id: String::new(), lifetime, is_replaced: false }
}

/// Reads the certificate files with which a slot connects to etcd. Returns each file's option name, its path, and the
/// lifetime of the certificate in it that expires first. Unreadable files are left out.
#[cfg(unix)]
pub fn read_etcd_certificates(slot: &SlotConfig) -> Vec<(&'static str, &std::path::Path, Lifetime)> {
    let files = slot
        .cluster
        .iter()
        .flat_map(|cluster| cluster.external())
        .flat_map(|etcd| [("certificate", &etcd.certificate), ("ca", &etcd.ca)]);
    let dated = files.filter_map(|(option, path)| {
        let blocks = pem::blocks(&std::fs::read(path).ok()?)?;
        let lifetimes = blocks.iter().filter_map(|block| Lifetime::from_certificate(block.contents()));
        Some((option, path.as_path(), lifetimes.min_by_key(|lifetime| lifetime.end)?))
    });
    dated.collect()
}

#[cfg(unix)]
pub fn list_etcd_certificates(slot: &SlotConfig) -> Vec<ExpiringItem> {
    let files = read_etcd_certificates(slot).into_iter();
    if slot.cluster.as_ref().is_some_and(|cluster| cluster.external().is_some()) && files.len() < 2 {
        strongroom_base::notices::queue_notice(format!(
            "Warning: a certificate file for etcd in slot {} cannot be read, and was not checked.",
            slot.id
        ));
    }
    files
        .map(|(_, path, lifetime)| build_item(ExpiringKind::Etcd, path.display().to_string(), lifetime))
        .collect()
}

/// Returns when this machine's access to a remote slot ends. Returns `None` if the slot has no identity file, or if no
/// end is known.
///
/// A renewal changes only the hosts' record, so a host is asked. The date in the file counts only if none can tell.
/// `session` saves a connection, if the caller has one.
pub fn read_enrolment_expiry(
    slot: &RemoteSlot,
    session: Option<&Session>,
    now: SystemTime,
) -> Result<Option<ExpiringItem>, Failure> {
    let Some(path) = &slot.identity else { return Ok(None) };
    let der = pem::read_der(path, "CERTIFICATE")?;
    let certificate = Certificate::parse(&der)
        .ok_or_else(|| file::build_malformed_error(path, file::DocumentKind::Certificate))?;
    let in_file: u64 = certificate.not_after.try_into().unwrap_or_default();
    let in_file =
        (in_file != x509_cert::time::Time::INFINITY.to_unix_duration().as_secs()).then_some(in_file);
    let ask = |session: &Session| session.enrolment(der.clone());
    let end = match session.map_or_else(|| Session::connect(slot).map(|own| ask(&own)), |open| Ok(ask(open)))
    {
        Ok(Ok(Some(enrolment))) => enrolment.end_of_access(unix_seconds(now)),
        Err(ConnectError::NoService(error))
            if TlsAuthError::from_io_error(&error) == Some(TlsAuthError::Expired) =>
        {
            in_file
        }
        // Nothing confirms a date that has passed: the client may have been renewed.
        _ => in_file.filter(|end| *end > unix_seconds(now)),
    };
    let name = certificate.common_names().next().flatten().unwrap_or_default().to_owned();
    Ok(end.map(|end| build_item(ExpiringKind::Enrolment, name, Lifetime { start: 0, end })))
}

/// Formats the warning of `strongroom doctor` that lists expired and soon-to-expire items. Returns `None` if there are
/// no such items.
pub fn format_expiry_warning(items: &[ExpiringItem], now: SystemTime) -> Option<String> {
    let group = |state: &str, applies: fn(Lifetime, SystemTime) -> bool| {
        let names = items.iter().filter(|item| applies(item.lifetime, now)).map(
            |ExpiringItem { name, lifetime, .. }| {
                if *lifetime == Lifetime::UNREADABLE {
                    return name.clone();
                }
                format!(
                    "{name} ({:.10}, {})",
                    format_timestamp(lifetime.end),
                    lifetime.format_relative_expiry(now)
                )
            },
        );
        let names = abridge_names(names.collect());
        (!names.is_empty()).then(|| format!("{state}: {names}"))
    };
    let groups = [
        group(ValidityState::Expired.name(), |lifetime, now| {
            lifetime.has_expired(now) && lifetime != Lifetime::UNREADABLE
        }),
        group(ValidityState::ExpiresSoon.name(), Lifetime::expires_soon),
        group(ValidityState::Unreadable.name(), |lifetime, _| lifetime == Lifetime::UNREADABLE),
    ];
    Some(groups.into_iter().flatten().collect::<Vec<_>>().join("; ")).filter(|text| !text.is_empty())
}

/// Sorts and joins names, replacing those beyond [`MAX_NAMES_IN_WARNING`] with a count.
pub fn abridge_names(mut names: Vec<String>) -> String {
    let more = names.len().saturating_sub(MAX_NAMES_IN_WARNING);
    names.sort();
    names.truncate(MAX_NAMES_IN_WARNING);
    names.extend((more > 0).then(|| format!("{more} more")));
    names.join(", ")
}
