//! Where `strongroom crypto` reads a single input, and where it writes the result.

use super::OperationOptions;
use crate::context::Context;
use crate::output::{self, CommandResult, Failure, Output, usage};
use crate::protected_files::{build_protected_file_error, open_output};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value as Json, json};
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use strongroom_base::notices::queue_notice;
use strongroom_base::path::{is_standard_stream, read_argument, standard_input};
use strongroom_base::warning::print_stderr;
use strongroom_files::output::{
    FileSensitivity, PendingFile, build_write_error, is_same_file, is_standard_output, overwritten_length,
};
use strongroom_files::system::END_OF_INPUT;
use strongroom_model::secret_file;
use strongroom_operations::crypto::input::{InputSource, build_input_read_error};

#[derive(clap::Args)]
pub(crate) struct InputOptions {
    /// The input file, or - for standard input [default: standard input].
    #[arg(value_name = "FILE", conflicts_with_all = ["data", "data_path"])]
    pub(super) file: Option<PathBuf>,
    /// The data as text.
    #[arg(long, value_name = "TEXT")]
    pub(super) data: Option<String>,
    /// A file with the data, as an option instead of FILE.
    #[arg(long, value_name = "FILE", conflicts_with = "data")]
    data_path: Option<PathBuf>,
    /// Decode the value of --data, or each digest of --digests, from base64.
    #[arg(long, requires = "data")]
    pub(super) base64: bool,
}

pub(crate) fn decode_base64_argument(text: &str) -> Result<Vec<u8>, Failure> {
    STANDARD.decode(text.trim()).map_err(|e| usage!("The input is not valid base64: {e}."))
}

pub(crate) fn read_input_file(path: &Path) -> Result<Vec<u8>, Failure> {
    read_argument(path).map_err(|error| build_input_read_error(&path.display().to_string(), &error))
}

pub(super) const EMPTIED_INPUT: &str = "Standard output leads to an input file, which the shell has emptied.";

/// Returns a name of the file to which `>` has redirected the output, if it has.
pub(super) fn empty_output_file() -> Option<&'static Path> {
    Some(Path::new("/dev/stdout"))
        .filter(|path| path.metadata().is_ok_and(|file| file.is_file() && file.len() == 0))
}

impl InputOptions {
    /// Returns the input's file, or `None` for standard input and for `--data`.
    fn path(&self) -> Option<&Path> {
        self.file.as_deref().or(self.data_path.as_deref()).filter(|path| !is_standard_stream(path))
    }

    /// Returns whether the input comes from this file.
    fn reads(&self, file: &Path) -> bool {
        let input = self.path().unwrap_or(Path::new("/dev/stdin"));
        self.data.is_none() && is_same_file(input, file)
    }

    pub(crate) fn open(&self) -> Result<InputSource, Failure> {
        if empty_output_file().is_some_and(|file| self.reads(file)) {
            return Err(Failure::new(EMPTIED_INPUT).hint("write the result to another file."));
        }
        match (&self.data, self.path()) {
            (Some(text), _) if self.base64 => decode_base64_argument(text).map(InputSource::from),
            (Some(text), _) => Ok(InputSource::from(text.clone().into_bytes())),
            (None, Some(path)) => InputSource::open_file(path),
            (None, None) => {
                if io::stdin().is_terminal() {
                    print_stderr(format!(
                        "Type the data, and end it with {END_OF_INPUT} on a line of its own.\n"
                    ));
                }
                InputSource::new("Standard input".to_owned(), standard_input())
            }
        }
    }
}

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
    pub(super) replaces_input: bool,
    /// The kind of secret that the file holds, until the result has proved to be another of that kind.
    secret: Option<&'static str>,
    pub(super) length: u64,
}

impl<'a> OutputSink<'a> {
    /// `is_reversible` says whether the input can be made from the result again, so that the result may replace it.
    pub(crate) fn new(
        work: &'a OperationOptions,
        contents: FileSensitivity,
        is_reversible: bool,
        context: &mut Context,
    ) -> Result<OutputSink<'a>, Failure> {
        let out = work.out.as_deref();
        let as_json = context.options.json;
        let replaces_input = is_reversible && out.is_some_and(|path| work.data.reads(path));
        let open = |path| open_output(context, path, contents, replaces_input).map(|draft| (path, draft));
        // Print public results (signatures and ciphertexts) in base64, and secret results (plaintexts) as raw bytes.
        let as_text = matches!(contents, FileSensitivity::Public);
        // Do not report overwriting an empty file, such as one created by `mktemp`, because no data is lost.
        let overwrites_file = out.and_then(overwritten_length).is_some();
        // `open_output` lets a public result replace no secret at all.
        let secret = out.filter(|_| !as_text && !replaces_input).and_then(secret_file::recognize);
        let file = out.map(open).transpose()?;
        if !context.omits_report && out.is_some_and(is_standard_output) {
            queue_notice(
                "Warning: the object of --json follows the result. For a pipe, omit --out or --json.".into(),
            );
        }
        Ok(OutputSink {
            file,
            buffer: Vec::new(),
            as_text,
            as_json,
            overwrites_file,
            replaces_input,
            secret,
            length: 0,
        })
    }

    /// A script may decrypt its newest backup to the same file each day, but anything else there is a slip.
    fn check_replaces_own_kind(&mut self, start: &[u8]) -> Result<(), Failure> {
        if let (Some(what), Some((path, _))) = (self.secret, &self.file)
            && secret_file::recognize_contents(start) != Some(what)
        {
            return Err(build_protected_file_error(path, what));
        }
        self.secret = None;
        Ok(())
    }

    pub(crate) fn write(&mut self, part: &[u8]) -> Result<(), Failure> {
        if part.is_empty() {
            return Ok(());
        }
        self.check_replaces_own_kind(part)?;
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
    pub(crate) fn finish(mut self, name: &str, mut fields: Json, remark: &str) -> CommandResult {
        self.check_replaces_own_kind(&[])?;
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
