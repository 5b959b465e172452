//! The entry point of the fuzz target for KMS requests. A panic is a finding.
#![allow(clippy::unwrap_used)]

use crate::access_log::AccessLogEntry;
use crate::accounts::{LoginPasswordSource, XksAccount};
use crate::api::XksError;
use crate::credentials::SigV4Credentials;
use crate::request::{RequestPath, XksRequest};
use crate::signature::derive_signing_key;
use crate::store::XksKeyStore;
use hyper::http::request::Parts;
use serde_json::{Value, json};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;
use strongroom_base::failure::Failure;
use strongroom_base::format::hex;
use strongroom_crypto::hash::Hmac;
use strongroom_crypto::{Hash, Secret};
use strongroom_model::config::SlotConfig;
use strongroom_model::key_store::KeyStoreSettings;
use strongroom_session::application::ApplicationHost;

const ACCESS_KEY_ID: &str = "AAAABBBBCCCCDDDDEEEE";
const REGION: &str = "eu-west-1";
const SECRET: &str = "the secret access key of the fuzz target";
/// A placeholder in fuzzed headers that is replaced by the current timestamp. `DAY` is likewise replaced by the current
/// date.
const TIME: &str = "@TIME";
const DAY: &str = "@DAY";

struct FixedPassword(Secret);

impl LoginPasswordSource for FixedPassword {
    fn read(&self) -> Result<Secret, Failure> {
        Ok(self.0.clone())
    }

    fn remedy(&self) -> String {
        String::new()
    }
}

/// The fuzz target's XKS key store. Its URI prefix is `fuzz`, and it has one key, whose XKS key ID is `key`.
pub struct KeyStoreFixture {
    accounts: [XksAccount; 1],
    /// A request counter that is added to the signed headers, so that a repeated input gets a new signature and is not
    /// rejected as a replay.
    requests: AtomicU64,
}

impl KeyStoreFixture {
    /// Creates the key store as the token's default user, and adds the existing secret key named `label` to it.
    pub fn new(slot: SlotConfig, password: &[u8], label: &str) -> KeyStoreFixture {
        let login = (slot.default_user.clone(), Box::new(FixedPassword(password.into())) as Box<_>);
        let host = Box::leak(Box::new(ApplicationHost::new(vec![slot]).unwrap()));
        let account = XksAccount::new(host, 0, login.0, login.1, Vec::new()).unwrap();
        let created = account.with_user_view(|view| {
            let (prefix, region) = ("fuzz".into(), REGION.into());
            let settings =
                KeyStoreSettings { prefix, region, opens_sample_proxy: true, credentials: Vec::new() };
            let mut store = XksKeyStore { name: "fuzz".into(), settings, object: 0 };
            let credentials =
                SigV4Credentials { access_key_id: ACCESS_KEY_ID.into(), secret: SECRET.as_bytes().into() };
            view.add_credentials(&mut store, &credentials)?;
            view.add_key(&store, "key", view.find_secret_key(label).unwrap())
        });
        created.unwrap();
        KeyStoreFixture { accounts: [account], requests: AtomicU64::new(0) }
    }

    /// Runs one fuzz input, which consists of a path, header lines, an empty line and a body. Asserts that the request
    /// is authenticated only if `is_signed`, and that any ciphertext in the response decrypts correctly.
    pub fn check(&self, input: &[u8], is_signed: bool) {
        let end = input.windows(2).position(|pair| pair == b"\n\n").unwrap_or(input.len());
        let (head, body) = (String::from_utf8_lossy(&input[..end]), input.get(end + 2..).unwrap_or_default());
        let Some((entry, response)) = self.send(&head, body, is_signed) else { return };
        assert_eq!(entry.is_signed, is_signed && entry.store.is_some(), "{:?}", entry.refusal);
        let response = response.unwrap_or_else(|error| error.body());
        let response: Value = serde_json::from_slice(&response).unwrap();
        if response.get("ciphertext").is_some()
            && let Ok(request @ Value::Object(_)) = serde_json::from_slice(body)
        {
            let decryption = build_decrypt_request_body(&request, &response).to_string();
            let (_, decrypted) =
                self.send(&build_request_head("keys/key/decrypt"), decryption.as_bytes(), true).unwrap();
            let decrypted: Value = serde_json::from_slice(&decrypted.unwrap()).unwrap();
            assert_eq!(decrypted["plaintext"], request["plaintext"]);
        }
    }

    /// Returns one well-formed request per XKS operation, as seeds for the fuzzer. Their signatures are all zeros.
    pub fn sample_requests(&self) -> Vec<String> {
        let encryption = json!({
            "requestMetadata": { "kmsRequestId": "r", "kmsOperation": "o", "awsPrincipalArn": "a", "kmsKeyArn": "k" },
            "plaintext": "AAECAwQFBgc=",
            "additionalAuthenticatedData": "AAEC",
            "encryptionAlgorithm": "AES_GCM",
            "ciphertextDataIntegrityValueAlgorithm": "SHA_256",
        });
        let encrypted =
            self.send(&build_request_head("keys/key/encrypt"), encryption.to_string().as_bytes(), true);
        let encrypted = serde_json::from_slice(&encrypted.unwrap().1.unwrap()).unwrap();
        let body = build_decrypt_request_body(&encryption, &encrypted);
        let authorization = authorization(DAY, "host;x-amz-date", &[0; 32]);
        let request = |operation| {
            format!(
                "{}\nx-amz-date:{TIME}\nauthorization:{authorization}\n\n{body}",
                build_request_head(operation)
            )
        };
        ["health", "keys/key/metadata", "keys/key/encrypt", "keys/key/decrypt"].map(request).to_vec()
    }

    /// Passes a request to the proxy, and returns the access log entry and the response. Returns `None` if the path or
    /// headers in `head` are not valid HTTP.
    fn send(
        &self,
        head: &str,
        body: &[u8],
        is_signed: bool,
    ) -> Option<(AccessLogEntry, Result<Vec<u8>, XksError>)> {
        let time = humantime::format_rfc3339_seconds(SystemTime::now()).to_string().replace(['-', ':'], "");
        let head = head.replace(TIME, &time).replace(DAY, &time[..8]);
        let mut lines = head.split('\n');
        let mut request = hyper::Request::post(lines.next()?);
        for (name, value) in lines.filter_map(|line| line.split_once(':')) {
            request = request.header(name, value);
        }
        let (mut head, ()) = request.body(()).ok()?.into_parts();
        if is_signed {
            self.sign(&mut head, body, &time);
        }
        let route = RequestPath::parse(head.uri.path());
        let request = XksRequest::new(&self.accounts, route, head, Ok(body.to_vec().into()));
        let _ = request.blocks_on_disk();
        Some(request.handle(&self.accounts))
    }

    /// Adds a SigV4 signature to the request. It covers the body, and each header that occurs once and has a plain-text
    /// value.
    fn sign(&self, head: &mut Parts, body: &[u8], time: &str) {
        let headers = &mut head.headers;
        headers.remove("authorization");
        headers.insert("host", "localhost".parse().unwrap());
        headers.insert("x-amz-date", time.parse().unwrap());
        headers.insert("x-request", self.requests.fetch_add(1, Ordering::Relaxed).into());
        let single = headers.iter().filter(|(name, _)| headers.get_all(*name).iter().count() == 1);
        let mut signed: Vec<_> =
            single.filter_map(|(name, value)| Some((name.as_str(), value.to_str().ok()?))).collect();
        signed.sort();
        let line = |(name, value): &(&str, &str)| {
            format!("{name}:{}\n", value.split_whitespace().collect::<Vec<_>>().join(" "))
        };
        let lines: String = signed.iter().map(line).collect();
        let names = signed.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(";");
        let digest = |bytes: &[u8]| hex(&Hash::Sha256.digest(bytes));
        let canonical = format!("POST\n{}\n\n{lines}\n{names}\n{}", head.uri.path(), digest(body));
        let day = &time[..8];
        let statement = format!("AWS4-HMAC-SHA256\n{time}\n{}\n{}", scope(day), digest(canonical.as_bytes()));
        let key =
            derive_signing_key(&Hmac::sha256(format!("AWS4{SECRET}").as_bytes(), &[day.as_bytes()]), REGION);
        let signature = Hmac::sha256(&key, &[statement.as_bytes()]);
        headers.insert("authorization", authorization(day, &names, &signature).parse().unwrap());
    }
}

fn build_request_head(operation: &str) -> String {
    format!("/fuzz/kms/xks/v1/{operation}\nhost:localhost\ncontent-type:application/json")
}

fn scope(day: &str) -> String {
    format!("{day}/{REGION}/kms-xks-proxy/aws4_request")
}

fn authorization(day: &str, names: &str, signature: &[u8]) -> String {
    let (scope, signature) = (scope(day), hex(signature));
    format!(
        "AWS4-HMAC-SHA256 Credential={ACCESS_KEY_ID}/{scope}, SignedHeaders={names}, Signature={signature}"
    )
}

/// Combines an Encrypt request and its response into the body of a Decrypt request.
fn build_decrypt_request_body(request: &Value, response: &Value) -> Value {
    let mut body = request.clone();
    for field in ["ciphertext", "initializationVector", "authenticationTag", "ciphertextMetadata"] {
        body[field] = response[field].clone();
    }
    body
}
