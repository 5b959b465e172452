//! Writes a public key, a certificate or a wrapped key to the file named by --out, or to standard output.

use crate::output::{CommandResult, Output};
use serde_json::{Value as Json, json};
use std::path::Path;
use strongroom_base::path::is_standard_stream;
use strongroom_files::output::{FileSensitivity, write_new};

/// Writes non-secret data to a new file with default (umask) permissions, or to standard output if `path` is `None`.
/// `what` names the data in messages, such as "public key".
pub(crate) fn write_public_data(
    what: &str,
    path: Option<&Path>,
    bytes: Vec<u8>,
    json: Json,
) -> CommandResult {
    write_to_file_or_stdout(what, FileSensitivity::Public, path, bytes, |_| json)
}

/// Like [`write_public_data`], but only the owner may read the file, because it holds key material.
pub(crate) fn write_wrapped_key(
    path: Option<&Path>,
    bytes: Vec<u8>,
    to_json: impl Fn(&[u8]) -> Json,
) -> CommandResult {
    write_to_file_or_stdout("wrapped key", FileSensitivity::Secret, path, bytes, to_json)
}

fn write_to_file_or_stdout(
    what: &str,
    contents: FileSensitivity,
    path: Option<&Path>,
    bytes: Vec<u8>,
    to_json: impl FnOnce(&[u8]) -> Json,
) -> CommandResult {
    let Some(path) = path.filter(|path| !is_standard_stream(path)) else {
        let json = to_json(&bytes);
        return Ok(Output::bytes(bytes, json));
    };
    write_new(path, contents, &bytes)?;
    let (length, path) = (bytes.len(), path.display().to_string());
    Ok(Output::message(
        format!("The {what} was written to {path}."),
        json!({ "file": path, "bytes": length }),
    ))
}
