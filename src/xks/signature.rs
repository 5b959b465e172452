//! Verifies AWS Signature Version 4 (SigV4). The credentials belong to a key store, and are unrelated to IAM.

use crate::api::{XksError, XksErrorKind};
use hyper::HeaderMap;
use hyper::header::AUTHORIZATION;
use std::time::{Duration, SystemTime};
use strongroom_base::format::{from_hex, hex};
use strongroom_crypto::hash::Hmac;
use strongroom_crypto::{Hash, Secret};

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const SERVICE: &str = "kms-xks-proxy";
/// The maximum difference between a request's timestamp and the local clock.
pub(crate) const MAX_CLOCK_SKEW: Duration = Duration::from_secs(300);

const INVALID_SIGNATURE_ERROR: XksError =
    XksErrorKind::AuthenticationFailed.because("the signature or its credentials are wrong");

/// The signature fields parsed from a request's headers, not yet verified.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SignatureHeaders<'a> {
    pub access_key_id: &'a str,
    /// The day for which the signing key is derived: YYYYMMDD.
    pub day: &'a str,
    region: &'a str,
    time: &'a str,
    /// The request's `X-Amz-Date` timestamp, parsed.
    pub date: SystemTime,
    headers: &'a str,
    pub signature: Secret,
}

/// Parses an `X-Amz-Date` timestamp (YYYYMMDDTHHMMSSZ).
fn parse_amz_date(text: &str) -> Option<SystemTime> {
    if text.len() != 16 || !text.is_ascii() {
        return None;
    }
    let (day, time) = (&text[..8], &text[9..15]);
    let readable =
        format!("{}-{}-{}T{}:{}:{}Z", &day[..4], &day[4..6], &day[6..], &time[..2], &time[2..4], &time[4..]);
    (text[8..].starts_with('T') && text.ends_with('Z')).then_some(())?;
    humantime::parse_rfc3339(&readable).ok()
}

impl<'a> SignatureHeaders<'a> {
    /// Parses the signature headers. Fails if the region differs or the timestamp is outside the allowed clock skew.
    pub(crate) fn read(
        headers: &'a HeaderMap,
        region: &str,
        now: SystemTime,
    ) -> Result<SignatureHeaders<'a>, XksError> {
        let claim = SignatureHeaders::parse(headers).ok_or(INVALID_SIGNATURE_ERROR)?;
        if claim.region != region {
            return Err(XksErrorKind::AuthenticationFailed
                .because("the request is signed for a different region than this key store's"));
        }
        let date = claim.date;
        let skew = now.duration_since(date).or_else(|_| date.duration_since(now)).unwrap_or(Duration::MAX);
        if skew > MAX_CLOCK_SKEW {
            let reason = "the request's date differs from this host's clock by more than 5 minutes";
            return Err(XksErrorKind::AuthenticationFailed.because(reason));
        }
        Ok(claim)
    }

    fn parse(headers: &'a HeaderMap) -> Option<SignatureHeaders<'a>> {
        let time = headers.get("x-amz-date")?.to_str().ok()?;
        let text = headers.get(AUTHORIZATION)?.to_str().ok()?.strip_prefix(ALGORITHM)?;
        let (mut credential, mut signed, mut signature) = (None, None, None);
        for part in text.split(',') {
            match part.trim().split_once('=')? {
                ("Credential", value) => credential = Some(value),
                ("SignedHeaders", value) => signed = Some(value),
                ("Signature", value) => signature = from_hex(value),
                _ => return None,
            }
        }
        let mut scope = credential?.split('/');
        let [access_key_id, day, region, SERVICE, "aws4_request"] =
            std::array::from_fn(|_| scope.next().unwrap_or(""))
        else {
            return None;
        };
        let headers = signed?;
        let has = |wanted| headers.split(';').any(|name| name == wanted);
        let is_valid = scope.next().is_none()
            && time.starts_with(day)
            && day.len() == 8
            && has("host")
            && has("x-amz-date");
        is_valid.then_some(())?;
        let (date, signature) = (parse_amz_date(time)?, Secret::from(signature?));
        Some(SignatureHeaders { access_key_id, day, region, time, date, headers, signature })
    }

    /// Verifies the signature of a POST request without a query string. `key` comes from [`derive_signing_key`].
    pub(crate) fn verify(
        &self,
        key: &[u8],
        path: &str,
        headers: &HeaderMap,
        body: &[u8],
    ) -> Result<(), XksError> {
        let mut request = format!("POST\n{path}\n\n");
        for name in self.headers.split(';') {
            if !headers.contains_key(name) {
                return Err(INVALID_SIGNATURE_ERROR);
            }
            request += name;
            request += ":";
            for (index, value) in headers.get_all(name).iter().enumerate() {
                let words = value.to_str().map_err(|_| INVALID_SIGNATURE_ERROR)?.split_ascii_whitespace();
                for (count, word) in words.enumerate() {
                    request += if count > 0 {
                        " "
                    } else if index > 0 {
                        ","
                    } else {
                        ""
                    };
                    request += word;
                }
            }
            request += "\n";
        }
        request += &format!("\n{}\n{}", self.headers, hex(&Hash::Sha256.digest(body)));
        let digest = hex(&Hash::Sha256.digest(request.as_bytes()));
        let (time, day, region) = (self.time, self.day, self.region);
        let signed = format!("{ALGORITHM}\n{time}\n{day}/{region}/{SERVICE}/aws4_request\n{digest}");
        let expected = Hmac::sha256(key, &[signed.as_bytes()]);
        // `Secret` compares in constant time.
        if self.signature == Secret::from(&expected[..]) { Ok(()) } else { Err(INVALID_SIGNATURE_ERROR) }
    }
}

/// Returns the error for an unknown access key ID, which is the same as for a wrong signature.
pub(crate) fn unknown_credentials_error() -> XksError {
    INVALID_SIGNATURE_ERROR
}

/// Derives the SigV4 signing key. `date_key` is the HMAC of the date, keyed with `AWS4` followed by the secret access
/// key.
pub(crate) fn derive_signing_key(date_key: &[u8], region: &str) -> Secret {
    let region_key = Secret::from(&Hmac::sha256(date_key, &[region.as_bytes()])[..]);
    let service_key = Secret::from(&Hmac::sha256(&region_key, &[SERVICE.as_bytes()])[..]);
    Secret::from(&Hmac::sha256(&service_key, &[b"aws4_request"])[..])
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEST_REQUEST_PATH: &str = "/nile/kms/xks/v1/health";

    /// The SigV4 signature of the test request, computed independently with Python's hmac and hashlib.
    const EXPECTED_SIGNATURE: &str = "735ad0095914283a1dbb8ce5501828ad75ab74d4133963a9ab1c00b023db7934";

    fn headers(region: &str, signature: &str) -> HeaderMap {
        let credential = format!("AAAABBBBCCCCDDDDEEEE/20261222/{region}/kms-xks-proxy/aws4_request");
        let authorization = format!(
            "{ALGORITHM} Credential={credential}, SignedHeaders=host;x-amz-date, Signature={signature}"
        );
        let mut headers = HeaderMap::new();
        headers.insert("host", "nile.example:8443".parse().unwrap());
        headers.insert("x-amz-date", "20261222T041500Z".parse().unwrap());
        headers.insert("authorization", authorization.parse().unwrap());
        headers
    }

    fn now() -> SystemTime {
        humantime::parse_rfc3339("2026-12-22T04:15:00Z").unwrap()
    }

    #[test]
    fn valid_signature_is_accepted_and_tampering_is_rejected() {
        let headers = headers("eu-central-1", EXPECTED_SIGNATURE);
        let claim = SignatureHeaders::read(&headers, "eu-central-1", now()).unwrap();
        let key = derive_signing_key(&Hmac::sha256(b"AWS4secret", &[claim.day.as_bytes()]), "eu-central-1");
        assert_eq!(claim.verify(&key, TEST_REQUEST_PATH, &headers, b"{}"), Ok(()));
        assert!(claim.verify(&key, TEST_REQUEST_PATH, &headers, b"{ }").is_err());
        assert!(claim.verify(&key, "/other", &headers, b"{}").is_err());
        assert!(claim.verify(&key[1..], TEST_REQUEST_PATH, &headers, b"{}").is_err());
    }

    #[test]
    fn wrong_region_date_or_headers_are_rejected() {
        let good = headers("eu-central-1", EXPECTED_SIGNATURE);
        let minutes = |minutes: u64| Duration::from_secs(60 * minutes);
        assert!(SignatureHeaders::read(&good, "eu-west-1", now()).is_err());
        assert!(SignatureHeaders::read(&good, "eu-central-1", now() + minutes(4)).is_ok());
        assert!(SignatureHeaders::read(&good, "eu-central-1", now() - minutes(6)).is_err());
        for (from, to) in
            [("host;", ""), ("aws4_request", "aws4"), ("20261222/", "20261221/"), ("Signature", "S")]
        {
            let mut malformed = good.clone();
            let text = good["authorization"].to_str().unwrap().replace(from, to);
            malformed.insert("authorization", text.parse().unwrap());
            assert_eq!(
                SignatureHeaders::read(&malformed, "eu-central-1", now()),
                Err(INVALID_SIGNATURE_ERROR),
                "{from}"
            );
        }
    }
}
