//! Describes a certificate's validity for `certificate list` and `doctor`, and ranks the certificates of one key.

use crate::output::format_timestamp;
use std::cmp::Reverse;
use std::time::SystemTime;
use strongroom_model::object::certificate::{CertificateStatus, parse_validity_period};
use strongroom_model::x509::Certificate;

/// A certificate is reported as "expires soon" when its remaining time is less than this threshold and also less than a
/// third of its lifetime. Automatic renewal tools normally renew it earlier than that.
pub(crate) const EXPIRY_WARNING_SECONDS: i64 = 30 * 24 * 60 * 60;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ValidityState {
    NotYetValid,
    Valid,
    ExpiresSoon,
    Expired,
}

impl ValidityState {
    pub(crate) fn name(self) -> &'static str {
        match self {
            ValidityState::NotYetValid => "not yet valid",
            ValidityState::Valid => "valid",
            ValidityState::ExpiresSoon => "expires soon",
            ValidityState::Expired => "expired",
        }
    }
}

/// Formats a certificate's `not_before` or `not_after` as RFC 3339. Times before 1970 are shown as 1970-01-01.
pub(crate) fn format_time(unix_seconds: i64) -> String {
    format_timestamp(unix_seconds.try_into().unwrap_or_default())
}

pub(crate) fn validity_state(certificate: &Certificate, now: SystemTime) -> ValidityState {
    let now = now.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |now| now.as_secs().cast_signed());
    let (start, end) = (certificate.not_before, certificate.not_after);
    match end - now {
        _ if now < start => ValidityState::NotYetValid,
        ..0 => ValidityState::Expired,
        remaining if remaining < EXPIRY_WARNING_SECONDS.min((end - start) / 3) => ValidityState::ExpiresSoon,
        _ => ValidityState::Valid,
    }
}

/// Returns a sort key for choosing among the certificates of one key; the greatest is preferred. The order of
/// preference is: the valid certificate that expires last, then the future certificate that becomes valid first, then
/// the most recently expired certificate.
pub(crate) fn preference(der: &[u8], now: SystemTime) -> impl Ord + use<> {
    let [start, end] = parse_validity_period(der).unwrap_or_default();
    let status = CertificateStatus::of(der, now);
    let future_start = (status == Some(CertificateStatus::NotYetValid)).then_some(Reverse(start));
    (status == Some(CertificateStatus::Valid), future_start, end)
}
