//! An HTTP request signed with AWS Signature Version 4. Tests can make any part of it invalid.

use super::ExternalKeyStore;
use crate::model_based::user::hex;
use hmac::{Hmac, KeyInit, Mac};
use serde_json::Value;
use sha2::{Digest, Sha256};
use std::time::SystemTime;

#[derive(Clone, Debug)]
pub struct Request {
    pub method: String,
    pub path: String,
    pub body: Vec<u8>,
    /// The signing time. `None` means the time of sending.
    pub time: Option<SystemTime>,
    pub access_key_id: String,
    pub secret: String,
    pub region: String,
    pub service: String,
    /// HTTP headers to send in addition to `host` and `x-amz-date`, with lower-case names.
    pub headers: Vec<(String, String)>,
    /// The names of the signed headers, in order.
    pub signed: Vec<String>,
    /// Overrides the correct `authorization` header. An empty string omits the header.
    pub authorization: Option<String>,
}

impl Request {
    pub fn new(store: &ExternalKeyStore, path: &str, body: &Value) -> Request {
        Request {
            method: "POST".into(),
            path: path.into(),
            body: body.to_string().into_bytes(),
            time: None,
            access_key_id: store.access_key_id.clone(),
            secret: store.secret.clone(),
            region: store.region.clone(),
            service: "kms-xks-proxy".into(),
            headers: vec![("content-type".into(), "application/json".into())],
            signed: vec!["host".into(), "x-amz-date".into()],
            authorization: None,
        }
    }

    /// Changes the body's JSON.
    pub fn edit_body(mut self, change: impl FnOnce(&mut Value)) -> Request {
        let mut body = serde_json::from_slice(&self.body).expect("JSON");
        change(&mut body);
        self.body = body.to_string().into_bytes();
        self
    }

    /// Signs and serialises the request for `host`.
    pub fn bytes(&self, host: &str) -> Vec<u8> {
        let date = format_amz_date(self.time.unwrap_or_else(SystemTime::now));
        let mut headers = vec![("host".to_owned(), host.to_owned()), ("x-amz-date".to_owned(), date.clone())];
        headers.extend(self.headers.iter().cloned());
        let authorization =
            self.authorization.clone().unwrap_or_else(|| self.build_authorization_header(&date, &headers));
        if !authorization.is_empty() {
            headers.push(("authorization".into(), authorization));
        }
        headers.push(("content-length".into(), self.body.len().to_string()));
        let lines: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        [format!("{} {} HTTP/1.1\r\n{lines}\r\n", self.method, self.path).as_bytes(), &self.body].concat()
    }

    fn build_authorization_header(&self, date: &str, headers: &[(String, String)]) -> String {
        let scope = format!("{}/{}/{}/aws4_request", &date[..8], self.region, self.service);
        format!(
            "AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={}, Signature={}",
            self.access_key_id,
            self.signed.join(";"),
            self.signature(date, &scope, headers)
        )
    }

    fn signature(&self, date: &str, scope: &str, headers: &[(String, String)]) -> String {
        let value =
            |name: &String| headers.iter().find(|header| header.0 == *name).map_or("", |header| &header.1);
        let lines: String = self.signed.iter().map(|name| format!("{name}:{}\n", value(name))).collect();
        let (path, query) = self.path.split_once('?').unwrap_or((&self.path, ""));
        let (signed, body) = (self.signed.join(";"), hex(&Sha256::digest(&self.body)));
        let canonical = format!("{}\n{path}\n{query}\n{lines}\n{signed}\n{body}", self.method);
        let text = format!("AWS4-HMAC-SHA256\n{date}\n{scope}\n{}", hex(&Sha256::digest(canonical)));
        let first = format!("AWS4{}", self.secret).into_bytes();
        hex(&scope.split('/').chain([&*text]).fold(first, |key, part| hmac_sha256(&key, part)))
    }
}

/// Formats a time for the `x-amz-date` header, such as `20261231T235959Z`.
fn format_amz_date(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string().replace(['-', ':'], "")
}

fn hmac_sha256(key: &[u8], text: &str) -> Vec<u8> {
    let keyed = Hmac::<Sha256>::new_from_slice(key).expect("HMAC accepts keys of any length");
    keyed.chain_update(text).finalize().into_bytes().to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the cases `post-vanilla` and `get-vanilla` of AWS's Signature Version 4 test suite.
    #[test]
    fn signatures_match_aws_test_suite() {
        let store = ExternalKeyStore {
            path: String::new(),
            region: "us-east-1".into(),
            access_key_id: "AKIDEXAMPLE".into(),
            secret: "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY".into(),
        };
        for (method, expected) in [
            ("POST", "5da7c1a2acd57cee7505fc6676e4e544621c30862966e37dddb68e92efbe5d6b"),
            ("GET", "5fa00fa31553b73ebf1942676e86291e8372ff2a2260956d9b8aae1d763fbf31"),
        ] {
            let request = Request {
                method: method.into(),
                body: Vec::new(),
                service: "service".into(),
                time: humantime::parse_rfc3339("2015-08-30T12:36:00Z").ok(),
                ..Request::new(&store, "/", &Value::Null)
            };
            let sent = String::from_utf8(request.bytes("example.amazonaws.com")).expect("text");
            assert!(sent.contains(&format!("Signature={expected}\r\n")), "{sent}");
        }
    }
}
