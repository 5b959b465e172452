//! Where the result of an operation goes: into the file of --out, or to standard output, as it comes if it is long.

use crate::draft::Draft;
use crate::output::{self, Answer, Failure, Outcome};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value as Json, json};
use std::io::{self, Write};
use std::path::Path;

/// How much of a result waits for the end of its operation.
const KEPT: usize = 12 << 20;

pub struct Sink<'a> {
    file: Option<(&'a Path, Draft)>,
    /// What waits, or what is left over from the base64 of the last part.
    kept: Vec<u8>,
    /// Standard output gets base64, for people.
    as_text: bool,
    /// Programs get the result whole, in JSON.
    as_json: bool,
    length: u64,
}

fn unwritable(path: &Path, error: &io::Error) -> Failure {
    Failure::new(format!("{}: {error}.", path.display())).next("name a file you can write.")
}

impl<'a> Sink<'a> {
    pub fn new(out: Option<&'a Path>, as_text: bool, as_json: bool) -> Result<Sink<'a>, Failure> {
        let open =
            |path| Draft::new(path).map(|draft| (path, draft)).map_err(|error| unwritable(path, &error));
        let file = out.map(open).transpose()?;
        Ok(Sink { file, kept: Vec::new(), as_text, as_json, length: 0 })
    }

    pub fn write(&mut self, part: &[u8]) -> Result<(), Failure> {
        self.length += part.len() as u64;
        if let Some((path, file)) = &mut self.file {
            return file.write_all(part).map_err(|error| unwritable(path, &error));
        }
        self.kept.extend_from_slice(part);
        if self.as_json || self.kept.len() <= KEPT {
            return Ok(());
        }
        // The base64 of parts is that of the whole if each part is a multiple of 3 bytes.
        let rest = if self.as_text { self.kept.len() / 3 * 3 } else { self.kept.len() };
        let rest = self.kept.split_off(rest);
        let ready = std::mem::replace(&mut self.kept, rest);
        output::print_part(&if self.as_text { STANDARD.encode(ready).into_bytes() } else { ready })
    }

    /// The answer. `name` says what the result is, and is its field in `told`, for programs. `remark`
    /// is added to the sentence about a file.
    pub fn answer(self, name: &str, mut told: Json, remark: &str) -> Outcome {
        let many = self.length;
        if let Some((path, file)) = self.file {
            file.keep().map_err(|error| unwritable(path, &error))?;
            let path = path.display().to_string();
            let sentence = format!("The {name} is in {path}{remark}.");
            return Ok(Answer::done(sentence, json!({ "file": path, "bytes": many })));
        }
        if self.as_json {
            told[name] = STANDARD.encode(&self.kept).into();
        }
        Ok(match self.as_text {
            true => Answer::done(STANDARD.encode(self.kept), told),
            false => Answer::bytes(self.kept, told),
        })
    }
}
