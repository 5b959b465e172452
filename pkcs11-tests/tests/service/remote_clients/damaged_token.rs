//! Tests that a damaged record does not prevent a revocation.

use super::{Deployment, identity_path, login_and_find_signing_key};
use cryptoki_sys::CKR_OK;
use pkcs11_tests::cli::run_for_json;
use pkcs11_tests::keys::sign;
use pkcs11_tests::wait::wait_until;
use rusqlite::Connection;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use sha2::{Digest, Sha256};
use std::path::PathBuf;

const CLIENT_OWNER: [u8; 16] = [0xfe; 16];

/// Enrols `web1` at a new token. Returns `None` if its random id shares a bucket with a record that a revocation reads.
fn enroll_isolated_client() -> Option<(Deployment, PathBuf, Connection)> {
    let site = Deployment::new(1);
    let client = site.enroll("web1", &[]);
    let file = Connection::open(site.config.with_file_name("token.db")).expect("the token file");
    let (id, bucket): ([u8; 16], u16) = file
        .query_row("SELECT id, bucket FROM records WHERE owner = ?", [CLIENT_OWNER], |row| row.try_into())
        .expect("the client's record");
    let query = include_str!("../../../../src/token/tests/is_isolated.sql");
    let is_isolated: bool = file.query_row(query, [id], |row| row.get(0)).expect("a result");
    let digest =
        Sha256::digest(CertificateDer::from_pem_file(identity_path(&client)).expect("a certificate"));
    let bucket_of_revocation = !u16::from_be_bytes([digest[0], digest[1]]) % 4096;
    (is_isolated && bucket != bucket_of_revocation).then_some((site, client, file))
}

#[test]
fn client_beside_a_damaged_record_is_revoked_and_disconnected() {
    let (site, client, file) = (0..10).find_map(|_| enroll_isolated_client()).expect("an isolated client");
    let (module, session, key) = login_and_find_signing_key(&client);
    assert_eq!(sign(&module, session, key), CKR_OK);
    let add_neighbour = "INSERT INTO records SELECT 4, id, version, epoch, author, zeroblob(16), flags, bucket, \
                         zeroblob(32), x'' FROM records WHERE owner = ?";
    assert_eq!(file.execute(add_neighbour, [CLIENT_OWNER]), Ok(1));
    run_for_json(&site.config, &["serve", "revoke", "web1"]);
    wait_until("its connections end", || site.hosts[0].connections().is_empty());
}
