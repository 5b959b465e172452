//! The days on which a key may be used: CKA_START_DATE and CKA_END_DATE of keys.
//!
//! Days are in UTC, and both dates are included. A missing date is no limit. Before the first day a key cannot be
//! used at all. After the last day it protects nothing new (sign, encrypt, wrap, derive), but what it protected
//! before can still be verified, decrypted and unwrapped. NIST SP 800-57 part 1 §5.3.5 calls this the originator's
//! and the recipient's usage period. A retired version also keeps deriving, and a transport key keeps nothing.
//! The dates of certificates are for information only (PKCS#11 3.2 §4.6.2).

use super::{AttributeType, Object, Value, transport, version};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};

/// A date, as the number of days since 1970-01-01.
pub type Day = i64;

/// A key's validity period: the first and the last day on which it may be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    from: Day,
    until: Day,
    /// A retired version's end date cannot be extended, and its old data may need derived keys, so it keeps deriving.
    is_retired: bool,
    is_transport_key: bool,
}

/// The usages that remain allowed after a key's end date.
const USAGES_ALLOWED_AFTER_EXPIRY: [AttributeType; 5] =
    [CKA_VERIFY, CKA_VERIFY_RECOVER, CKA_DECRYPT, CKA_UNWRAP, CKA_DECAPSULATE];

/// Why a key cannot be used today.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValidityError {
    NotYetValid,
    Expired,
    TransportKeyExpired,
}

impl Validity {
    /// Returns a key's validity period, or `None` if the object is not a key or has no dates. An invalid date (which
    /// only another software version can have stored) makes the key not yet valid if it is the start date, and expired
    /// if it is the end date.
    pub fn of(object: &Object) -> Option<Validity> {
        let date = |kind| match object.get(kind) {
            Some(Value::Date(date)) if object.key_type().is_some() => *date,
            _ => None,
        };
        match (date(CKA_START_DATE), date(CKA_END_DATE)) {
            (None, None) => None,
            (start, end) => Some(Validity {
                from: start.map_or(Day::MIN, |date| day(&date).unwrap_or(Day::MAX)),
                until: end.map_or(Day::MAX, |date| day(&date).unwrap_or(Day::MIN)),
                is_retired: version::is_retired(object),
                is_transport_key: transport::is_marked(object),
            }),
        }
    }

    /// Checks that the validity period permits `usage` on the day `today`. `usage` is an attribute such as CKA_SIGN, or
    /// 0 for any other use.
    pub fn check_usage_on(&self, usage: AttributeType, today: Day) -> std::result::Result<(), ValidityError> {
        if today < self.from {
            Err(ValidityError::NotYetValid)
        } else if today > self.until && self.is_transport_key {
            Err(ValidityError::TransportKeyExpired)
        } else if today > self.until
            && !USAGES_ALLOWED_AFTER_EXPIRY.contains(&usage)
            && !(self.is_retired && usage == CKA_DERIVE)
        {
            Err(ValidityError::Expired)
        } else {
            Ok(())
        }
    }
}

/// Returns the Unix time of the last second of a `CK_DATE`. Days before 1970 give 0.
pub fn end_of_day(date: &[u8; 8]) -> Option<u64> {
    day(date).map(|day| ((day + 1) * 86_400 - 1).try_into().unwrap_or_default())
}

/// Validates an object's dates: `AttributeValueInvalid` if one is invalid, `TemplateInconsistent` if the start is after
/// the end, and `TemplateIncomplete` for a transport key without an end.
pub(crate) fn validate_dates(object: &Object) -> Result<()> {
    let date = |kind| match object.get(kind) {
        Some(Value::Date(Some(date))) => day(date).map(Some).ok_or_else(|| {
            Error::AttributeValueInvalid.because("CKA_START_DATE or CKA_END_DATE is no day of the calendar")
        }),
        _ => Ok(None),
    };
    match (date(CKA_START_DATE)?, date(CKA_END_DATE)?) {
        (Some(start), Some(end)) if start > end => {
            Err(Error::TemplateInconsistent.because("CKA_START_DATE is after CKA_END_DATE"))
        }
        (_, None) if transport::is_marked(object) => Err(Error::TemplateIncomplete.because(
            "a transport key needs CKA_END_DATE, so one that has expired gets no new version: create another",
        )),
        _ => Ok(()),
    }
}

/// Converts a CK_DATE (YYYYMMDD, Gregorian calendar) to a day number, or returns `None` if the date is invalid.
pub fn day(date: &[u8; 8]) -> Option<Day> {
    if !date.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let number = |digits: &[u8]| std::str::from_utf8(digits).ok()?.parse::<Day>().ok();
    let (year, month, day) = (number(&date[..4])?, number(&date[4..6])?, number(&date[6..])?);
    let leap = year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
    let lengths = [31, if leap { 29 } else { 28 }, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];
    let length = *lengths.get(usize::try_from(month).ok()?.checked_sub(1)?)?;
    if year == 0 || !(1..=length).contains(&day) {
        return None;
    }
    let before: Day = lengths[..month as usize - 1].iter().sum();
    let past = year - 1;
    // 719,162 days lie between 0001-01-01 and 1970-01-01.
    Some(past * 365 + past / 4 - past / 100 + past / 400 + before + day - 1 - 719_162)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(start: Option<&[u8; 8]>, end: Option<&[u8; 8]>) -> Object {
        Object::new(vec![
            (CKA_CLASS, Value::Ulong(CKO_SECRET_KEY)),
            (CKA_KEY_TYPE, Value::Ulong(CKK_AES)),
            (CKA_START_DATE, Value::Date(start.copied())),
            (CKA_END_DATE, Value::Date(end.copied())),
        ])
    }

    #[test]
    fn day_numbers_match_unix_time() {
        for (date, seconds) in [
            (b"19700101", 0),
            (b"19691231", -86_400),
            (b"20000229", 951_782_400),
            (b"20240229", 1_709_164_800),
            (b"20261128", 1_795_824_000),
            (b"99991231", 253_402_214_400),
        ] {
            assert_eq!(day(date), Some(seconds / 86_400), "{}", String::from_utf8_lossy(date));
        }
        let days =
            [b"20230229", b"21000229", b"20241301", b"20240001", b"20240100", b"20240431", b"00000101"];
        for no_day in days.into_iter().chain([b"2024+1+1", b"20 40101"]) {
            assert_eq!(day(no_day), None, "{}", String::from_utf8_lossy(no_day));
        }
    }

    #[test]
    fn dates_are_inclusive_and_expired_key_still_verifies_and_decrypts() {
        let validity = Validity::of(&key(Some(b"20300101"), Some(b"20300131"))).unwrap();
        let on = |date| day(date).unwrap();
        for usage in [CKA_SIGN, CKA_ENCRYPT, CKA_WRAP, CKA_DERIVE, CKA_SIGN_RECOVER, 0] {
            assert_eq!(validity.check_usage_on(usage, on(b"20291231")), Err(ValidityError::NotYetValid));
            assert_eq!(validity.check_usage_on(usage, on(b"20300101")), Ok(()));
            assert_eq!(validity.check_usage_on(usage, on(b"20300131")), Ok(()));
            assert_eq!(validity.check_usage_on(usage, on(b"20300201")), Err(ValidityError::Expired));
        }
        for usage in USAGES_ALLOWED_AFTER_EXPIRY {
            assert_eq!(validity.check_usage_on(usage, on(b"20291231")), Err(ValidityError::NotYetValid));
            assert_eq!(validity.check_usage_on(usage, on(b"20300201")), Ok(()));
        }
        let open_ended = Validity::of(&key(Some(b"20300101"), None)).unwrap();
        assert_eq!(open_ended.check_usage_on(CKA_SIGN, on(b"99991231")), Ok(()));
        let no_start = Validity::of(&key(None, Some(b"20300101"))).unwrap();
        assert_eq!(no_start.check_usage_on(CKA_SIGN, on(b"19700101")), Ok(()));
        assert_eq!(Validity::of(&key(None, None)), None);
    }

    #[test]
    fn invalid_date_blocks_use_and_is_rejected() {
        for broken in [key(Some(b"20301301"), None), key(None, Some(b"00000000"))] {
            let validity = Validity::of(&broken).unwrap();
            assert!(validity.check_usage_on(CKA_SIGN, day(b"20300101").unwrap()).is_err());
            assert_eq!(validate_dates(&broken), Err(Error::AttributeValueInvalid));
        }
        assert_eq!(
            validate_dates(&key(Some(b"20300102"), Some(b"20300101"))),
            Err(Error::TemplateInconsistent)
        );
        assert_eq!(validate_dates(&key(Some(b"20300101"), Some(b"20300101"))), Ok(()));
        let mut certificate = key(Some(b"20300101"), None);
        certificate.take(CKA_KEY_TYPE);
        assert_eq!(Validity::of(&certificate), None);
    }
}
