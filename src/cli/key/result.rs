//! Writes a public key, a certificate or a wrapped key to the file named by --out, or to standard output.

use crate::draft::{Contents, write_new};
use crate::output::{Answer, Outcome};
use serde_json::{Value as Json, json};
use std::path::Path;

/// Writes public data to a new file that follows the umask, or to standard output. `what` describes it, such as "public
/// key".
pub fn written(what: &str, path: Option<&Path>, bytes: Vec<u8>, told: impl Fn(&[u8]) -> Json) -> Outcome {
    write(what, Contents::Public, path, bytes, told)
}

/// Like [`write_public`], but only the owner may read the file, because it holds key material.
pub fn write_wrapped_key(path: Option<&Path>, bytes: Vec<u8>, told: impl Fn(&[u8]) -> Json) -> Outcome {
    write("wrapped key", Contents::Secret, path, bytes, told)
}

fn write(
    what: &str,
    contents: Contents,
    path: Option<&Path>,
    bytes: Vec<u8>,
    told: impl Fn(&[u8]) -> Json,
) -> Outcome {
    let Some(path) = path else {
        let told = told(&bytes);
        return Ok(Answer::bytes(bytes, told));
    };
    write_new(path, contents, &bytes)?;
    let (many, path) = (bytes.len(), path.display().to_string());
    Ok(Answer::done(format!("The {what} is in {path}."), json!({ "file": path, "bytes": many })))
}
