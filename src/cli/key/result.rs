//! Writes a public key, a certificate or a wrapped key to the file named by --out, or to standard output.

use crate::output::{CommandResult, Output};
use crate::output_file::{Contents, write_new};
use serde_json::{Value as Json, json};
use std::path::Path;

/// Writes public data to a new file that follows the umask, or to standard output. `what` describes it, such as "public
/// key".
pub fn write_public(
    what: &str,
    path: Option<&Path>,
    bytes: Vec<u8>,
    to_json: impl Fn(&[u8]) -> Json,
) -> CommandResult {
    write(what, Contents::Public, path, bytes, to_json)
}

/// Like [`write_public`], but only the owner may read the file, because it holds key material.
pub fn write_wrapped_key(
    path: Option<&Path>,
    bytes: Vec<u8>,
    to_json: impl Fn(&[u8]) -> Json,
) -> CommandResult {
    write("wrapped key", Contents::Secret, path, bytes, to_json)
}

fn write(
    what: &str,
    contents: Contents,
    path: Option<&Path>,
    bytes: Vec<u8>,
    to_json: impl Fn(&[u8]) -> Json,
) -> CommandResult {
    let Some(path) = path else {
        let to_json = to_json(&bytes);
        return Ok(Output::bytes(bytes, to_json));
    };
    write_new(path, contents, &bytes)?;
    let (length, path) = (bytes.len(), path.display().to_string());
    Ok(Output::message(
        format!("The {what} was written to {path}."),
        json!({ "file": path, "bytes": length }),
    ))
}
