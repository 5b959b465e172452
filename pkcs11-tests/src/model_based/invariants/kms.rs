//! Encrypts and decrypts as AWS KMS does, through a real `strongroom kms serve`.

use crate::kms::{Certificates, Connection, ExternalKeyStore, Proxy, Request, bytes};
use serde_json::Value;
use std::process::Command;

/// A running `kms serve` proxy and a connection to it. Each check starts a new proxy, because a running one caches a
/// key's versions for a second.
pub struct Kms<'a> {
    connection: Connection,
    store: &'a ExternalKeyStore,
    key: &'a str,
    _proxy: Proxy,
}

impl<'a> Kms<'a> {
    /// Starts the XKS proxy by running the `kms serve` command in `serve`, and connects to it. If the proxy fails to
    /// start, returns its output as the error.
    pub fn start(
        serve: Command,
        certificates: &Certificates,
        store: &'a ExternalKeyStore,
        key: &'a str,
    ) -> Result<Kms<'a>, String> {
        let proxy = Proxy::try_start(serve, certificates)?;
        Ok(Kms { connection: proxy.connect(), store, key, _proxy: proxy })
    }

    /// Encrypts through the XKS proxy. Returns the proxy's JSON response, which can be passed to [`Kms::decrypt`].
    pub fn encrypt(&mut self, plaintext: &str) -> Result<Value, String> {
        self.send(&self.store.encrypt(self.key, plaintext.as_bytes(), None))
    }

    pub fn decrypt(&mut self, encrypted: &Value) -> Result<String, String> {
        let response = self.send(&self.store.decrypt(self.key, encrypted, None))?;
        Ok(String::from_utf8_lossy(&bytes(&response["plaintext"])).into_owned())
    }

    fn send(&mut self, request: &Request) -> Result<Value, String> {
        let response = self.connection.request(request);
        match response.status {
            200 => Ok(response.json()),
            status => Err(format!("{status} {}", response.json())),
        }
    }
}
