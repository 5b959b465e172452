//! Writes an operation's result to the `--out` file or to standard output, streaming it if it is long.

use super::OperationOptions;
use crate::context::Context;
use crate::output::{self, CommandResult, Failure, Output};
use crate::protected_files::open_output;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value as Json, json};
use std::io::Write;
use std::path::Path;
use strongroom_files::output::{FileSensitivity, PendingFile, build_write_error};

/// The maximum number of bytes buffered before output is streamed.
const MAX_BUFFERED_OUTPUT_BYTES: usize = 12 << 20;

pub(crate) struct OutputSink<'a> {
    file: Option<(&'a Path, PendingFile)>,
    /// Output that has not been printed yet. When base64 is streamed, it starts with the bytes that did not fill a
    /// 3-byte group.
    buffer: Vec<u8>,
    /// Whether standard output is base64-encoded.
    as_text: bool,
    /// Whether `--json` is set. The result is then buffered completely instead of streamed.
    as_json: bool,
    /// Whether a non-empty file is being overwritten.
    overwrites_file: bool,
    length: u64,
}

impl<'a> OutputSink<'a> {
    pub(crate) fn new(
        work: &'a OperationOptions,
        contents: FileSensitivity,
        context: &mut Context,
    ) -> Result<OutputSink<'a>, Failure> {
        let (out, as_json) = (work.out.as_deref(), context.options.json);
        let open =
            |path| open_output(context, path, contents, work.data.reads(path)).map(|draft| (path, draft));
        // Print public results (signatures and ciphertexts) in base64, and secret results (plaintexts) as raw bytes.
        let as_text = matches!(contents, FileSensitivity::Public);
        // Do not report overwriting an empty file, such as one created by `mktemp`, because no data is lost.
        let before = out.and_then(|path| path.metadata().ok());
        let overwrites_file = before.is_some_and(|before| before.is_file() && before.len() > 0);
        let file = out.map(open).transpose()?;
        Ok(OutputSink { file, buffer: Vec::new(), as_text, as_json, overwrites_file, length: 0 })
    }

    pub(crate) fn write(&mut self, part: &[u8]) -> Result<(), Failure> {
        self.length += part.len() as u64;
        if let Some((path, file)) = &mut self.file {
            return file.write_all(part).map_err(|error| build_write_error(path, &error));
        }
        self.buffer.extend_from_slice(part);
        if self.as_json || self.buffer.len() <= MAX_BUFFERED_OUTPUT_BYTES {
            return Ok(());
        }
        // Chunks can be base64-encoded separately if each is a multiple of 3 bytes.
        let rest = if self.as_text { self.buffer.len() / 3 * 3 } else { self.buffer.len() };
        let rest = self.buffer.split_off(rest);
        let ready = std::mem::replace(&mut self.buffer, rest);
        output::print_part(&if self.as_text { STANDARD.encode(ready).into_bytes() } else { ready })
    }

    /// Finishes writing the result and returns the command's output. `name` is the kind of result, such as `signature`;
    /// it is also the result's key in the JSON `fields`. `remark` is appended to the message "… was written to FILE".
    pub(crate) fn finish(self, name: &str, mut fields: Json, remark: &str) -> CommandResult {
        let length = self.length;
        if let Some((path, file)) = self.file {
            file.commit().map_err(|error| build_write_error(path, &error))?;
            let path = path.display().to_string();
            let sentence = format!("The {name} was written to {path}{remark}.");
            let finish = Output::message(sentence, json!({ "file": path, "bytes": length }));
            return Ok(match self.overwrites_file {
                true => {
                    finish.append_line("The existing file was overwritten.").with("overwritten", true.into())
                }
                false => finish,
            });
        }
        if self.as_json {
            fields[name] = STANDARD.encode(&self.buffer).into();
        }
        Ok(match self.as_text {
            true => Output::message(STANDARD.encode(self.buffer), fields),
            false => Output::bytes(self.buffer, fields),
        })
    }
}
