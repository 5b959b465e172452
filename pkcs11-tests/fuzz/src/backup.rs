//! Backups: the file, the decrypted stream of rows, and the decrypted content of a record or an audit entry.

use crate::fixture::{Fixture, PASSWORD, access, scratch_directory};
use std::path::PathBuf;
use std::sync::LazyLock;
use strongroom_model::token::Role;
use strongroom_token::Token;
use strongroom_token::backup::fuzzing;

static FILE: LazyLock<PathBuf> = LazyLock::new(|| scratch_directory().join("backup"));

pub fn run(input: &[u8]) {
    fuzzing::run(&FILE, input);
}

pub fn seeds() -> Vec<Vec<u8>> {
    let token = Token::new(Fixture::new("backup", |_| {}).config);
    let officer = token.log_in(Role::Officer, None, PASSWORD).unwrap();
    token.create_cluster(access(&officer), "one").unwrap();
    fuzzing::seeds(&token, access(&officer), &FILE)
}
