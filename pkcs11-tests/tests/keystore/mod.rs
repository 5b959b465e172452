//! Fixture for the AWS KMS tests: a token with an external key store, created with the CLI, and the proxy that serves
//! it.

// Each test uses only a part of this.
#![allow(dead_code)]

#[path = "../vault/mod.rs"]
pub mod vault;

use pkcs11_tests::kms::{Certificates, Proxy, Request, Store};
use std::process::Command;
use vault::Vault;

pub const REGION: &str = "eu-central-1";

/// The key store `pay` of the user `user`, with the key `orders`.
pub struct KeyStore {
    pub vault: Vault,
    pub certificates: Certificates,
    pub pay: Store,
}

impl KeyStore {
    pub fn new() -> KeyStore {
        KeyStore::with(&[])
    }

    /// `options` are extra arguments for `kms create-store`.
    pub fn with(options: &[&str]) -> KeyStore {
        let vault = Vault::new();
        let certificates = Certificates::new(vault.folder());
        let pay = make_store(&vault, "pay", options);
        vault.said(&["kms", "add-key", "pay", "orders"]);
        KeyStore { vault, certificates, pay }
    }

    /// Builds the command `strongroom kms serve`, with extra arguments.
    pub fn command(&self, words: &[&str]) -> Command {
        self.vault.command(&[&["kms", "serve"], words].concat())
    }

    pub fn serve(&self) -> Proxy {
        Proxy::start(self.command(&[]), &self.certificates)
    }

    /// Adds these lines to the configuration.
    pub fn configure(&self, lines: &str) {
        let text = String::from_utf8(self.vault.read("strongroom.toml")).expect("text");
        self.vault.write("strongroom.toml", text + lines);
    }
}

/// Creates a key store owned by the current user.
pub fn make_store(vault: &Vault, name: &str, options: &[&str]) -> Store {
    vault.said(&[&["kms", "create-store", name, "--region", REGION], options].concat());
    Store::read(&vault.path(&format!("{name}.json")), REGION)
}

/// Sets a request's ID, so that its line can be found in the log.
pub fn called(request: Request, id: &str) -> Request {
    request.with(|body| body["requestMetadata"]["kmsRequestId"] = id.into())
}
