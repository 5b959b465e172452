//! Coverage-guided fuzz targets for Strongroom's parsers. `ci/fuzz` builds and runs them with cargo-fuzz.
//!
//! Each target is a module with two functions: `run` executes one input and panics on a finding, and `seeds` returns
//! the initial corpus. The executables in `fuzz_targets/` only connect them to libFuzzer. Most inputs begin with a byte
//! that selects a layer: the outer framing, or the content, which the target then frames, encrypts or signs correctly.
//!
//! With `--cfg fuzzing` the product uses the system's allocator, which AddressSanitizer watches, and accepts only cheap
//! password derivations in key files.

pub mod admin;
pub mod approvals;
mod attribute_calls;
pub mod backup;
pub mod cluster;
pub mod command;
pub mod enrolment;
pub mod etcd;
mod fixture;
mod mock_host;
mod mock_majority;
pub mod native;
pub mod p11_kit;
pub mod pkcs12;
mod requests;
pub mod responses;
mod restore_check;
pub mod sealed;
mod service;
pub mod softhsm2;
pub mod xks;

use std::fs;
use std::path::PathBuf;
use strongroom_base::text::needs_escape;

/// Separates the messages of one input. Unlike a length prefix, it survives a mutation that inserts or removes bytes.
const SEPARATOR: &[u8; 4] = b"\n~~\n";

/// Writes a target's seeds into its corpus, unless an earlier run has filled that.
pub fn write_seeds(target: &str, seeds: fn() -> Vec<Vec<u8>>) {
    let corpus = state_directory().join("corpus").join(target);
    fs::create_dir_all(&corpus).unwrap();
    if fs::read_dir(&corpus).unwrap().next().is_none() {
        for (number, seed) in seeds().iter().enumerate() {
            fs::write(corpus.join(format!("seed-{number}")), seed).unwrap();
        }
    }
}

/// The directory for what is kept between runs: the corpora, and the tokens whose keys and ids they refer to.
fn state_directory() -> PathBuf {
    std::env::var_os("STRONGROOM_FUZZ_STATE").expect("ci/fuzz sets STRONGROOM_FUZZ_STATE").into()
}

fn split_messages(input: &[u8]) -> Vec<&[u8]> {
    let (mut messages, mut rest) = (Vec::new(), input);
    while let Some(end) = rest.windows(SEPARATOR.len()).position(|window| window == SEPARATOR) {
        messages.push(&rest[..end]);
        rest = &rest[end + SEPARATOR.len()..];
    }
    messages.push(rest);
    messages
}

/// Builds an input from its first byte and its messages.
fn join_messages(first: u8, messages: &[Vec<u8>]) -> Vec<u8> {
    [vec![first], messages.join(&SEPARATOR[..])].concat()
}

/// Panics if a text has a character that could forge or hide something on a terminal.
fn assert_printable(text: &str) {
    assert!(!text.contains(|c| needs_escape(c) && !"\n\t".contains(c)), "{text:?} is not safe to print");
}

/// Prefixes a message with its length, as the native and the administration protocol do.
fn frame(message: &[u8]) -> Vec<u8> {
    [&(message.len() as u32).to_le_bytes(), message].concat()
}

/// Reads a message that [`frame`] wrote. Returns `None` when the connection ends or times out.
fn read_frame(mut from: impl std::io::Read) -> Option<Vec<u8>> {
    let mut length = [0; 4];
    from.read_exact(&mut length).ok()?;
    let mut message = vec![0; u32::from_le_bytes(length) as usize];
    from.read_exact(&mut message).ok().map(|()| message)
}
