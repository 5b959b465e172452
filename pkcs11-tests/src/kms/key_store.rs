//! Fixture for the AWS KMS tests: a token with an external key store, created with the CLI, and the proxy that serves
//! it.

use crate::cli::CliFixture;
use crate::kms::{Certificates, ExternalKeyStore, Proxy, Request};
use std::process::Command;

pub const REGION: &str = "eu-central-1";

/// A token with an external key store named `pay`, which belongs to the default user and contains the key `orders`.
pub struct KeyStore {
    pub vault: CliFixture,
    pub certificates: Certificates,
    pub pay: ExternalKeyStore,
}

impl Default for KeyStore {
    fn default() -> KeyStore {
        KeyStore::new()
    }
}

impl KeyStore {
    pub fn new() -> KeyStore {
        KeyStore::with_options(&[])
    }

    /// Creates the fixture, passing `options` as extra arguments to `kms create-store`.
    pub fn with_options(options: &[&str]) -> KeyStore {
        let vault = CliFixture::new();
        let certificates = Certificates::new(vault.directory());
        let pay = create_store(&vault, "pay", options);
        vault.checked_output(&["kms", "add-key", "pay", "orders"]);
        KeyStore { vault, certificates, pay }
    }

    /// Builds the command `strongroom kms serve`, with extra arguments.
    pub fn command(&self, arguments: &[&str]) -> Command {
        self.vault.command(&[&["kms", "serve"], arguments].concat())
    }

    pub fn serve(&self) -> Proxy {
        Proxy::start(self.command(&[]), &self.certificates)
    }

    /// Appends these lines to the fixture's `strongroom.toml`.
    pub fn configure(&self, lines: &str) {
        let text = String::from_utf8(self.vault.read("strongroom.toml")).expect("text");
        self.vault.write("strongroom.toml", text + lines);
    }
}

/// Creates a key store owned by the current user.
pub fn create_store(vault: &CliFixture, name: &str, options: &[&str]) -> ExternalKeyStore {
    vault.checked_output(&[&["kms", "create-store", name, "--region", REGION], options].concat());
    ExternalKeyStore::read(&vault.path(&format!("{name}.json")), REGION)
}

/// Sets a request's `kmsRequestId`, so that a test can find the request in the proxy's log.
pub fn with_request_id(request: Request, id: &str) -> Request {
    request.edit_body(|body| body["requestMetadata"]["kmsRequestId"] = id.into())
}
