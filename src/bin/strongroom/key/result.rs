//! Where a public key, a certificate or a wrapped key goes: into the file of --out, or to standard output.

use crate::output::{Answer, Failure, Outcome};
use crate::system;
use serde_json::{Value as Json, json};
use std::io::Write;
use std::path::Path;

/// Writes bytes to a new file that only its owner may read, or to standard output. `what` they are: "public key".
pub fn written(what: &str, path: Option<&Path>, bytes: Vec<u8>, told: impl Fn(&[u8]) -> Json) -> Outcome {
    let Some(path) = path else {
        let told = told(&bytes);
        return Ok(Answer::bytes(bytes, told));
    };
    let file = system::private_file().create_new(true).open(path);
    file.and_then(|mut file| file.write_all(&bytes)).map_err(|e| {
        Failure::new(format!("{}: {e}.", path.display()))
            .next("name a new file, in a folder you can write to.")
    })?;
    let (many, path) = (bytes.len(), path.display().to_string());
    Ok(Answer::done(format!("The {what} is in {path}."), json!({ "file": path, "bytes": many })))
}
