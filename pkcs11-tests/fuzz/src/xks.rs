//! Requests from AWS KMS, after HTTP parsing: the path, the SigV4 headers and the JSON body, executed on a key store.
//!
//! An input is a path, header lines, an empty line and a body. It gets a valid signature if its first byte is odd.

use crate::fixture::{Fixture, PASSWORD};
use std::sync::LazyLock;
use strongroom_xks::fuzzing::KeyStoreFixture;

static KEY_STORE: LazyLock<KeyStoreFixture> =
    LazyLock::new(|| KeyStoreFixture::new(Fixture::new("xks", |_| {}).config, PASSWORD, "aes"));

pub fn run(input: &[u8]) {
    let Some((&mode, input)) = input.split_first() else { return };
    KEY_STORE.check(input, mode % 2 == 1);
}

pub fn seeds() -> Vec<Vec<u8>> {
    let with_mode = |request: String| [0, 1].map(|mode| [&[mode], request.as_bytes()].concat());
    KEY_STORE.sample_requests().into_iter().flat_map(with_mode).collect()
}
