//! Handles a fully received request: finds the key store, verifies the signature, and performs the operation. This
//! module does no network I/O.

use crate::access_log::AccessLogEntry;
use crate::accounts::{ServedStore, XksAccount};
use crate::api::{RequestBody, XksError, XksErrorKind, XksOperation};
use crate::health;
use crate::operations::RequestedKey;
use crate::signature::{self, SignatureHeaders};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::CONTENT_TYPE;
use hyper::http::request::Parts;
use serde_json::json;
use std::sync::Arc;
use std::time::SystemTime;
use strongroom_token::audit;
use zeroize::Zeroizing;

const API_PATH: &str = "/kms/xks/v1/";
const UNKNOWN_PATH_ERROR: XksError = XksErrorKind::InvalidUriPath.because("no key store has this path");
const REPLAYED_REQUEST_ERROR: XksError =
    XksErrorKind::AuthenticationFailed.because("the request is a replay of one that was already accepted");
const AMBIGUOUS_PATH_ERROR: XksError =
    XksErrorKind::InvalidUriPath.because("two users have a key store with this path");

/// A parsed URI path: the key store's prefix, the key ID and the operation.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RequestPath {
    prefix: String,
    key_id: Option<String>,
    operation: XksOperation,
}

impl RequestPath {
    pub(crate) fn parse(path: &str) -> Option<RequestPath> {
        let at = path.rfind(API_PATH)?;
        let (prefix, rest) = (path[..at].trim_start_matches('/').to_owned(), &path[at + API_PATH.len()..]);
        if rest == "health" {
            return Some(RequestPath { prefix, key_id: None, operation: XksOperation::Health });
        }
        let (key_id, operation) = rest.strip_prefix("keys/")?.split_once('/')?;
        let operation = match operation {
            "metadata" => XksOperation::Metadata,
            "encrypt" => XksOperation::Encrypt,
            "decrypt" => XksOperation::Decrypt,
            _ => return None,
        };
        Some(RequestPath { prefix, key_id: Some(key_id.to_owned()), operation })
    }
}

pub(crate) struct XksRequest {
    head: Parts,
    body: Result<Zeroizing<Vec<u8>>, XksError>,
    target: Result<RequestTarget, XksError>,
}

/// The key store and route that a request's path resolves to.
struct RequestTarget {
    /// The index of the account that serves the key store.
    account: usize,
    store: Arc<ServedStore>,
    route: RequestPath,
}

/// Finds the key store with this URI path prefix. Returns the index in `accounts` of the user that owns it, and the key
/// store. Fails if no user or more than one has such a key store.
fn find_key_store(accounts: &[XksAccount], prefix: &str) -> Result<(usize, Arc<ServedStore>), XksError> {
    let (mut failure, mut found) = (UNKNOWN_PATH_ERROR, None);
    for (index, account) in accounts.iter().enumerate() {
        match account.stores() {
            Ok(stores) => {
                let mut served = stores.into_iter();
                if let Some(store) = served.find(|served| served.store.settings.prefix == prefix)
                    && found.replace((index, store)).is_some()
                {
                    return Err(AMBIGUOUS_PATH_ERROR);
                }
            }
            Err(error) => failure = error.into(),
        }
    }
    found.ok_or(failure)
}

impl XksRequest {
    /// Creates a request from its headers and its body, or the error from reading the body. `route` is the parsed path.
    pub(crate) fn new(
        accounts: &[XksAccount],
        route: Option<RequestPath>,
        head: Parts,
        body: Result<Zeroizing<Vec<u8>>, XksError>,
    ) -> XksRequest {
        let route = route.filter(|_| head.uri.query().is_none()).ok_or(UNKNOWN_PATH_ERROR);
        let target = route.and_then(|route| {
            let (account, store) = find_key_store(accounts, &route.prefix)?;
            Ok(RequestTarget { account, store, route })
        });
        XksRequest { head, body, target }
    }

    /// Checks whether handling the request will block on a disk write, because every use of the key is audited.
    pub(crate) fn blocks_on_disk(&self) -> bool {
        let Ok(RequestTarget { store, route, .. }) = &self.target else { return false };
        route.key_id.as_ref().is_some_and(|key_id| store.is_audited(key_id))
    }

    /// Handles the request, and returns its access log entry and the response.
    pub(crate) fn handle(self, accounts: &[XksAccount]) -> (AccessLogEntry, Result<Vec<u8>, XksError>) {
        let mut entry = AccessLogEntry::default();
        let result = self.respond(accounts, &mut entry);
        entry.refusal = result.as_ref().err().copied();
        (entry, result)
    }

    fn respond(&self, accounts: &[XksAccount], entry: &mut AccessLogEntry) -> Result<Vec<u8>, XksError> {
        let RequestTarget { account, store, route } = self.target.as_ref().map_err(|refusal| *refusal)?;
        let account = &accounts[*account];
        entry.store = Some(store.store.name.clone());
        entry.operation = Some(route.operation);
        // Log at most 128 characters, the maximum length of a key ID. The request is not authenticated yet, so its key
        // ID may be arbitrarily long.
        entry.key = route.key_id.as_ref().map(|key_id| key_id.chars().take(128).collect());
        let body = self.body.as_ref().map_err(|refusal| *refusal)?;
        authenticate(&self.head, account, store, body)?;
        entry.is_signed = true;
        dispatch_operation(route, account, store, &self.head, body, entry)
    }
}

fn authenticate(
    head: &Parts,
    account: &XksAccount,
    store: &ServedStore,
    body: &[u8],
) -> Result<(), XksError> {
    let now = SystemTime::now();
    let claim = SignatureHeaders::read(&head.headers, &store.store.settings.region, now)?;
    let key = store
        .signing_key(account, claim.access_key_id, claim.day)?
        .ok_or_else(signature::unknown_credentials_error)?;
    claim.verify(&key, head.uri.path(), &head.headers, body)?;
    if account.replay_cache.is_replay(&claim.signature, claim.date, now) {
        Err(REPLAYED_REQUEST_ERROR)
    } else {
        Ok(())
    }
}

/// Performs the operation of an authenticated request.
fn dispatch_operation(
    route: &RequestPath,
    account: &XksAccount,
    store: &ServedStore,
    head: &Parts,
    body: &[u8],
    entry: &mut AccessLogEntry,
) -> Result<Vec<u8>, XksError> {
    let kind = head.headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    if !kind.split(';').next().is_some_and(|kind| kind.trim().eq_ignore_ascii_case("application/json")) {
        return Err(XksErrorKind::Validation.because("Content-Type must be application/json"));
    }
    let body = RequestBody::read(body)?;
    // Validate the request metadata even for GetHealthStatus. The XKS specification defines no ValidationException for
    // that operation, but AWS's test client expects one.
    entry.caller = body.caller(route.operation)?;
    let Some(key_id) = &route.key_id else {
        return Ok(health::build_health_status_response(account).to_string().into_bytes());
    };
    if !account.is_key_use_allowed(&store.store.name, key_id, entry.caller.principal.as_deref()) {
        return Err(
            XksErrorKind::AccessDenied.because("[[kms.allow]] does not permit this caller to use this key")
        );
    }
    let run = |key: &RequestedKey<'_>| match route.operation {
        XksOperation::Encrypt => {
            let encrypted = key.encrypt(&body.to_encrypt_request()?)?;
            serde_json::to_vec(&encrypted)
                .map_err(|_| XksErrorKind::Internal.because("the response cannot be serialised"))
        }
        XksOperation::Decrypt => {
            let plaintext = key.decrypt(&body.to_decrypt_request()?)?;
            let text = Zeroizing::new(STANDARD.encode(&*plaintext));
            Ok(format!("{{\"plaintext\":\"{}\"}}", *text).into_bytes())
        }
        _ => Ok(json!(key.describe_key()?).to_string().into_bytes()),
    };
    // Add the KMS request ID and the principal to the audit log entries.
    let caller = &entry.caller;
    let mut details = vec![("kms_request", caller.request_id.clone())];
    details.extend(caller.principal.clone().map(|principal| ("kms_principal", principal)));
    audit::with_audit_details(&mut details, || RequestedKey::with_key_and_retry(account, store, key_id, run))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_is_parsed_into_prefix_key_and_operation() {
        let key = |prefix: &str, key_id: Option<&str>, operation| {
            Some(RequestPath { prefix: prefix.to_owned(), key_id: key_id.map(str::to_owned), operation })
        };
        assert_eq!(RequestPath::parse("/kms/xks/v1/health"), key("", None, XksOperation::Health));
        assert_eq!(
            RequestPath::parse("/a/b/kms/xks/v1/keys/k.1/encrypt"),
            key("a/b", Some("k.1"), XksOperation::Encrypt)
        );
        let wrong = [
            "/",
            "/a/kms/xks/v2/health",
            "/a/kms/xks/v1/",
            "/a/kms/xks/v1/keys/k",
            "/a/kms/xks/v1/keys/k/sign",
        ];
        assert!(wrong.into_iter().all(|path| RequestPath::parse(path).is_none()));
    }
}
