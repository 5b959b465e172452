//! Writes an operation's result to the `--out` file or to standard output, streaming it if it is long.

use crate::context::Context;
use crate::draft::{Contents, Draft, unwritable};
use crate::output::{self, Answer, Failure, Outcome};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value as Json, json};
use std::io::Write;
use std::path::Path;

/// The maximum number of bytes buffered before output is streamed.
const KEPT: usize = 12 << 20;

pub struct Sink<'a> {
    file: Option<(&'a Path, Draft)>,
    /// Buffered output, or the remainder that did not fill a base64 group.
    kept: Vec<u8>,
    /// Whether standard output is base64-encoded.
    as_text: bool,
    /// Whether the whole result is returned in JSON.
    as_json: bool,
    /// Whether a non-empty file is being overwritten.
    replaces: bool,
    length: u64,
}

impl<'a> Sink<'a> {
    pub fn new(
        out: Option<&'a Path>,
        contents: Contents,
        context: &mut Context,
    ) -> Result<Sink<'a>, Failure> {
        let as_json = context.options.json;
        let open = |path| Draft::for_output(context, path, contents).map(|draft| (path, draft));
        // Plaintexts are printed as they are, signatures and ciphertexts in base64.
        let as_text = matches!(contents, Contents::Public);
        // An empty file is what `mktemp` leaves: nothing is lost with it.
        let before = out.and_then(|path| path.metadata().ok());
        let replaces = before.is_some_and(|before| before.is_file() && before.len() > 0);
        let file = out.map(open).transpose()?;
        Ok(Sink { file, kept: Vec::new(), as_text, as_json, replaces, length: 0 })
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
        // Chunks can be base64-encoded separately if each is a multiple of 3 bytes.
        let rest = if self.as_text { self.kept.len() / 3 * 3 } else { self.kept.len() };
        let rest = self.kept.split_off(rest);
        let ready = std::mem::replace(&mut self.kept, rest);
        output::print_part(&if self.as_text { STANDARD.encode(ready).into_bytes() } else { ready })
    }

    /// Completes the output. `name` describes the result and is its key in the JSON `fields`. `remark` is appended to
    /// the message about the file.
    pub fn answer(self, name: &str, mut told: Json, remark: &str) -> Outcome {
        let many = self.length;
        if let Some((path, file)) = self.file {
            file.keep().map_err(|error| unwritable(path, &error))?;
            let path = path.display().to_string();
            let sentence = format!("The {name} is in {path}{remark}.");
            let answer = Answer::done(sentence, json!({ "file": path, "bytes": many }));
            return Ok(match self.replaces {
                true => answer.and("The existing file was overwritten.").with("overwritten", true.into()),
                false => answer,
            });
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
