//! Describes a certificate's validity for `certificate list` and `doctor`, and ranks the certificates of one key.

use std::cmp::Reverse;
use std::time::SystemTime;
use strongroom_base::time::unix_seconds;
use strongroom_model::object::certificate::CertificateStatus;
use strongroom_model::x509::validity_period;
use strongroom_protocol::admin::wording::format_timestamp;

/// A certificate is reported as "expires soon" when its remaining time is less than this threshold and also less than a
/// third of its lifetime. Automatic renewal tools normally renew it earlier than that.
pub(crate) const EXPIRY_WARNING_SECONDS: i64 = 30 * 24 * 60 * 60;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ValidityState {
    NotYetValid,
    Valid,
    ExpiresSoon,
    Expired,
    Unreadable,
}

impl ValidityState {
    pub fn name(self) -> &'static str {
        match self {
            ValidityState::NotYetValid => "not yet valid",
            ValidityState::Valid => "valid",
            ValidityState::ExpiresSoon => "expires soon",
            ValidityState::Expired => "expired",
            ValidityState::Unreadable => "unreadable",
        }
    }
}

/// Formats a certificate's `not_before` or `not_after` as RFC 3339. Times before 1970 are shown as 1970-01-01.
pub fn format_time(unix_seconds: i64) -> String {
    format_timestamp(unix_seconds.try_into().unwrap_or_default())
}

/// Returns the certificate's expiry date as YYYY-MM-DD, or nothing if it cannot be read.
pub fn expiry_date(der: &[u8]) -> String {
    validity_period(der).map(|[_, end]| format!("{:.10}", format_time(end))).unwrap_or_default()
}

pub fn validity_state(der: &[u8], now: SystemTime) -> ValidityState {
    let ends_soon = |[start, end]: [i64; 2]| {
        end - unix_seconds(now).cast_signed() < EXPIRY_WARNING_SECONDS.min((end - start) / 3)
    };
    match CertificateStatus::of(der, now) {
        CertificateStatus::NotYetValid => ValidityState::NotYetValid,
        CertificateStatus::Valid if validity_period(der).is_some_and(ends_soon) => ValidityState::ExpiresSoon,
        CertificateStatus::Valid => ValidityState::Valid,
        CertificateStatus::Expired => ValidityState::Expired,
        CertificateStatus::Unreadable => ValidityState::Unreadable,
    }
}

/// Returns a sort key for choosing among the certificates of one key; the greatest is preferred. The order of
/// preference is: the valid certificate that expires last, then the future certificate that becomes valid first, then
/// the most recently expired certificate.
pub fn preference(der: &[u8], now: SystemTime) -> impl Ord + use<> {
    let [start, end] = validity_period(der).unwrap_or([i64::MIN; 2]);
    let status = CertificateStatus::of(der, now);
    let future_start = (status == CertificateStatus::NotYetValid).then_some(Reverse(start));
    (status == CertificateStatus::Valid, future_start, end)
}
