//! Handles a fully received request: finds the key store, verifies the signature, and performs the operation. This
//! module does no network I/O.

use crate::accounts::{Account, ServedStore};
use crate::api::{Body, Kind, Operation, Refusal};
use crate::health;
use crate::journal::Entry;
use crate::signature::{self, Claim};
use crate::work::Asked;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::CONTENT_TYPE;
use hyper::http::request::Parts;
use serde_json::json;
use std::sync::Arc;
use std::time::SystemTime;
use strongroom_token::audit;
use zeroize::Zeroizing;

const API: &str = "/kms/xks/v1/";
const NO_PATH: Refusal = Kind::InvalidUriPath.because("no key store has this path");
const REPEATED: Refusal = Kind::AuthenticationFailed.because("the request was accepted before");
const TWO_STORES: Refusal = Kind::InvalidUriPath.because("two users have a key store with this path");

/// A parsed URI path: the key store's prefix, the key ID and the operation.
#[derive(Debug, PartialEq, Eq)]
pub struct Route {
    prefix: String,
    key_id: Option<String>,
    operation: Operation,
}

impl Route {
    pub fn of(path: &str) -> Option<Route> {
        let at = path.rfind(API)?;
        let (prefix, rest) = (path[..at].trim_start_matches('/').to_owned(), &path[at + API.len()..]);
        if rest == "health" {
            return Some(Route { prefix, key_id: None, operation: Operation::Health });
        }
        let (key_id, operation) = rest.strip_prefix("keys/")?.split_once('/')?;
        let operation = match operation {
            "metadata" => Operation::Metadata,
            "encrypt" => Operation::Encrypt,
            "decrypt" => Operation::Decrypt,
            _ => return None,
        };
        Some(Route { prefix, key_id: Some(key_id.to_owned()), operation })
    }
}

pub struct Request {
    head: Parts,
    body: Result<Zeroizing<Vec<u8>>, Refusal>,
    target: Result<Target, Refusal>,
}

/// The key store and route that a request's path resolves to.
struct Target {
    /// The index of the account that serves the key store.
    account: usize,
    store: Arc<ServedStore>,
    route: Route,
}

/// Finds the key store with this prefix, and returns its account's index and the store. Fails if two users have a store
/// with the same prefix.
fn find(accounts: &[Account], prefix: &str) -> Result<(usize, Arc<ServedStore>), Refusal> {
    let (mut failure, mut found) = (NO_PATH, None);
    for (number, account) in accounts.iter().enumerate() {
        match account.stores() {
            Ok(stores) => {
                let mut served = stores.into_iter();
                if let Some(store) = served.find(|served| served.store.settings.prefix == prefix)
                    && found.replace((number, store)).is_some()
                {
                    return Err(TWO_STORES);
                }
            }
            Err(error) => failure = error.into(),
        }
    }
    found.ok_or(failure)
}

impl Request {
    /// Creates a request from its headers and its body, or the error from reading the body. `route` is the parsed path.
    pub fn new(
        accounts: &[Account],
        route: Option<Route>,
        head: Parts,
        body: Result<Zeroizing<Vec<u8>>, Refusal>,
    ) -> Request {
        let route = route.filter(|_| head.uri.query().is_none()).ok_or(NO_PATH);
        let target = route.and_then(|route| {
            let (account, store) = find(accounts, &route.prefix)?;
            Ok(Target { account, store, route })
        });
        Request { head, body, target }
    }

    /// Checks whether handling the request will block on a disk write, because every use of the key is audited.
    pub fn is_slow(&self) -> bool {
        let Ok(Target { store, route, .. }) = &self.target else { return false };
        route.key_id.as_ref().is_some_and(|key_id| store.is_audited(key_id))
    }

    /// Handles the request, and returns its access log entry and the response.
    pub fn answer(self, accounts: &[Account]) -> (Entry, Result<Vec<u8>, Refusal>) {
        let mut entry = Entry::default();
        let answered = self.respond(accounts, &mut entry);
        entry.refusal = answered.as_ref().err().copied();
        (entry, answered)
    }

    fn respond(&self, accounts: &[Account], entry: &mut Entry) -> Result<Vec<u8>, Refusal> {
        let Target { account, store, route } = self.target.as_ref().map_err(|refusal| *refusal)?;
        let account = &accounts[*account];
        entry.store = Some(store.store.name.clone());
        entry.operation = Some(route.operation);
        // Truncate to the maximum length of a key ID, because an unauthenticated client can send a longer one.
        entry.key = route.key_id.as_ref().map(|key_id| key_id.chars().take(128).collect());
        let body = self.body.as_ref().map_err(|refusal| *refusal)?;
        authorized(&self.head, account, store, body)?;
        entry.is_signed = true;
        work(route, account, store, &self.head, body, entry)
    }
}

fn authorized(head: &Parts, account: &Account, store: &ServedStore, body: &[u8]) -> Result<(), Refusal> {
    let now = SystemTime::now();
    let claim = Claim::read(&head.headers, &store.store.settings.region, now)?;
    let key = store.signing_key(account, claim.access_key_id, claim.day)?.ok_or_else(signature::unknown)?;
    claim.check(&key, head.uri.path(), &head.headers, body)?;
    if account.accepted.is_repeated(&claim.signature, claim.date, now) { Err(REPEATED) } else { Ok(()) }
}

/// Performs the operation of an authenticated request.
fn work(
    route: &Route,
    account: &Account,
    store: &ServedStore,
    head: &Parts,
    body: &[u8],
    entry: &mut Entry,
) -> Result<Vec<u8>, Refusal> {
    let kind = head.headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    if !kind.split(';').next().is_some_and(|kind| kind.trim().eq_ignore_ascii_case("application/json")) {
        return Err(Kind::Validation.because("Content-Type must be application/json"));
    }
    let body = Body::read(body)?;
    // The specification defines no ValidationException for GetHealthStatus, but AWS's test client requires one.
    entry.caller = body.caller(route.operation)?;
    let Some(key_id) = &route.key_id else {
        return Ok(health::describe(account).to_string().into_bytes());
    };
    if !account.lets_use(&store.store.name, key_id, entry.caller.principal.as_deref()) {
        return Err(Kind::AccessDenied.because("[[kms.allow]] does not name the caller for this key"));
    }
    let run = |asked: &Asked<'_>| match route.operation {
        Operation::Encrypt => {
            let encrypted = asked.encrypt(&body.encryption()?)?;
            serde_json::to_vec(&encrypted).map_err(|_| Kind::Internal.because("the answer cannot be written"))
        }
        Operation::Decrypt => {
            let plaintext = asked.decrypt(&body.decryption()?)?;
            let text = Zeroizing::new(STANDARD.encode(&*plaintext));
            Ok(format!("{{\"plaintext\":\"{}\"}}", *text).into_bytes())
        }
        _ => Ok(json!(asked.describe()?).to_string().into_bytes()),
    };
    // Add the KMS request ID and the principal to the audit log entries.
    let caller = &entry.caller;
    let mut details = vec![("kms_request", caller.request_id.clone())];
    details.extend(caller.principal.clone().map(|principal| ("kms_principal", principal)));
    audit::with_details(&mut details, || Asked::run(account, store, key_id, run))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_names_prefix_key_and_operation() {
        let key = |prefix: &str, key_id: Option<&str>, operation| {
            Some(Route { prefix: prefix.to_owned(), key_id: key_id.map(str::to_owned), operation })
        };
        assert_eq!(Route::of("/kms/xks/v1/health"), key("", None, Operation::Health));
        assert_eq!(
            Route::of("/a/b/kms/xks/v1/keys/k.1/encrypt"),
            key("a/b", Some("k.1"), Operation::Encrypt)
        );
        let wrong = [
            "/",
            "/a/kms/xks/v2/health",
            "/a/kms/xks/v1/",
            "/a/kms/xks/v1/keys/k",
            "/a/kms/xks/v1/keys/k/sign",
        ];
        assert!(wrong.into_iter().all(|path| Route::of(path).is_none()));
    }
}
