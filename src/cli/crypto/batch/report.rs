//! Writes one line for each input of a batch as soon as its turn comes, shows the progress, and sums up the failures.

use super::input::{FAILED, Inputs};
use crate::context::Context;
use crate::output::{self, CommandResult, Failure, FailureText, Output, failure};
use crate::progress::Progress;
use crate::protected_files::{build_lost_input_error, open_output};
use crate::wording::format_count;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use std::io::{IsTerminal, Write};
use std::path::Path;
use strongroom_base::notices::queue_notice;
use strongroom_base::text::{escape_json, printable};
use strongroom_files::output::{
    FileSensitivity, PendingFile, build_write_error, is_same_file, overwritten_length,
};
use strongroom_model::Purpose;
use strongroom_operations::batch::Batch;
use strongroom_operations::batch::job::Subject;
use strongroom_operations::batch::queue::{JobOutcome, Next};
use strongroom_operations::crypto::signature::{self, SignatureFormat};

/// The maximum number of failed inputs, and of logged messages, that the summary repeats.
const MAX_SUMMARY_LINES: usize = 5;

pub(super) struct BatchReport<'a> {
    file: Option<ResultFile<'a>>,
    as_json: bool,
    /// What an input is: `file` or `digest`.
    noun: &'static str,
    progress: Progress,
    count: u64,
    failed: u64,
    first_failures: Vec<String>,
    messages: Vec<String>,
}

impl<'a> BatchReport<'a> {
    pub(super) fn new(
        context: &mut Context,
        out: Option<&'a Path>,
        inputs: &Inputs,
    ) -> Result<BatchReport<'a>, Failure> {
        let file = out.map(|path| ResultFile::open(context, path, inputs)).transpose()?;
        let noun = if matches!(inputs, Inputs::Digests(..)) { "digest" } else { "file" };
        let progress = match inputs {
            Inputs::Files(paths) => {
                let mut progress = Progress::new("files");
                progress.update(0, paths.len() as u64);
                progress
            }
            _ => Progress::without_total(format!("{noun}s")),
        };
        let as_json = context.options.json;
        Ok(BatchReport {
            file,
            as_json,
            noun,
            progress,
            count: 0,
            failed: 0,
            first_failures: Vec::new(),
            messages: Vec::new(),
        })
    }

    /// Writes all results, ends the batch, and returns the command's result.
    pub(super) fn write_all(mut self, batch: &Batch) -> CommandResult {
        let written = self.write_results(batch);
        batch.queue.close();
        self.keep_messages(output::take_rendered_notices());
        self.finish(batch.purpose, written)
    }

    /// Returns why the batch stopped early, if it did. Fails if the results cannot be written.
    fn write_results(&mut self, batch: &Batch) -> Result<Option<Failure>, Failure> {
        let shares_terminal = std::io::stdout().is_terminal();
        loop {
            let results = match batch.queue.next() {
                Next::Results(results) => results,
                Next::End(failure) => return Ok(failure),
            };
            if let Some(file) = &self.file {
                results.iter().try_for_each(|(subject, _)| file.check_is_not(subject))?;
            }
            let text: String = results
                .into_iter()
                .map(|(subject, outcome)| self.format_line(batch, &subject, outcome) + "\n")
                .collect();
            match &mut self.file {
                Some(file) => file.write(&text),
                None if shares_terminal => self.progress.suspend(|| output::print_part(text.as_bytes())),
                None => output::print_part(text.as_bytes()),
            }?;
            self.progress.set_done(self.count);
            self.keep_messages(output::take_rendered_notices());
        }
    }

    /// Keeps the first few notices and reasons. There may be one for each input.
    fn keep_messages(&mut self, messages: impl IntoIterator<Item = String>) {
        for message in messages {
            if self.messages.len() < MAX_SUMMARY_LINES && !self.messages.contains(&message) {
                self.messages.push(message);
            }
        }
    }

    fn format_line(&mut self, batch: &Batch, subject: &Subject, outcome: JobOutcome) -> String {
        self.count += 1;
        let signature = match outcome {
            Ok(_) if batch.purpose == Purpose::Verify => None,
            Ok(raw) if batch.format == Some(SignatureFormat::Der) => {
                Some(STANDARD.encode(signature::to_der(&raw)))
            }
            Ok(raw) => Some(STANDARD.encode(raw)),
            Err(failure) => {
                self.keep_messages(output::render_reasons(&failure));
                return self.format_failure(subject, &Failure { errors: Vec::new(), ..failure });
            }
        };
        if !self.as_json {
            return format!("{}  {}", signature.as_deref().unwrap_or("OK"), subject.to_text());
        }
        let mut data = json!(subject);
        data["mechanism"] = batch.method_for(subject.had_digest).usage.mechanism.name.into();
        match signature {
            Some(signature) => data["signature"] = signature.into(),
            None => data["valid"] = true.into(),
        }
        escape_json(&json!({ "error_code": 0, "data": data }).to_string()).into_owned()
    }

    fn format_failure(&mut self, subject: &Subject, failure: &Failure) -> String {
        let ((message, advice), name) = (failure.message_and_advice(), subject.to_text());
        let message = message.strip_prefix(&format!("{name}: ")).unwrap_or(&message);
        let line = subject.line.map(|number| format!("line {number}")).unwrap_or_default();
        let parts = [&*line, &*name, message].into_iter().filter(|part| !part.is_empty());
        let text = printable(&parts.collect::<Vec<_>>().join(": "));
        self.failed += 1;
        if self.first_failures.len() < MAX_SUMMARY_LINES {
            self.first_failures.push(if advice.is_empty() {
                text.clone()
            } else {
                format!("{text}; {advice}")
            });
        }
        if !self.as_json {
            return format!("{FAILED}  {text}");
        }
        let mut object = failure.render_json(&[]);
        object["input"] = json!(subject);
        escape_json(&object.to_string()).into_owned()
    }

    fn finish(self, purpose: Purpose, written: Result<Option<Failure>, Failure>) -> CommandResult {
        self.progress.finish();
        self.messages.into_iter().for_each(queue_notice);
        let (stop_cause, inputs) = (written?, format_count(self.count, self.noun));
        let path = self.file.as_ref().map(|file| file.path.display().to_string());
        // Keep the signatures that were made, but do not replace an existing file with nothing but failures.
        if let Some(file) = self.file
            && self.count > self.failed
        {
            file.commit(self.failed == 0 && stop_cause.is_none())?;
        }
        let failure = match stop_cause {
            Some(cause) if self.count == 0 => return Err(cause),
            Some(cause) => {
                let cause =
                    cause.because(format!("The batch stopped after {inputs}; the others have no result."));
                return Err(self.first_failures.into_iter().fold(cause, Failure::because));
            }
            None if self.count == 0 => {
                return Err(Failure::new("The list is empty."));
            }
            None if self.failed == 0 => {
                let describe = |path| {
                    let sentence = format!("Signed {inputs}, and wrote the result to {path}.");
                    Output::message(sentence, json!({ "file": path, "signatures": self.count }))
                };
                return Ok(path.map_or_else(Output::silent, describe));
            }
            None => {
                let verb = if purpose == Purpose::Verify { "verified" } else { "signed" };
                let summary = failure!("{} of {inputs} could not be {verb}.", self.failed);
                self.first_failures.into_iter().fold(summary, Failure::because)
            }
        };
        // On standard output, each JSON line belongs to one input, and those lines have reported the failures.
        Err(if self.as_json && path.is_none() { Failure::reported() } else { failure })
    }
}

/// The file of `--out`. A list names its inputs only as it is read, so this may turn out to be one of them.
struct ResultFile<'a> {
    path: &'a Path,
    file: PendingFile,
    /// The length of what the file held, if anything.
    former_length: Option<u64>,
    is_list: bool,
    /// The results so far, if writing them would destroy the file's contents at once.
    withheld: String,
}

impl<'a> ResultFile<'a> {
    fn open(context: &mut Context, path: &'a Path, inputs: &Inputs) -> Result<ResultFile<'a>, Failure> {
        let is_list = inputs.is_list(path);
        let former_length = overwritten_length(path);
        let file = open_output(context, path, FileSensitivity::Public, is_list)?;
        Ok(ResultFile { path, file, former_length, is_list, withheld: String::new() })
    }

    fn check_is_not(&self, input: &Subject) -> Result<(), Failure> {
        if let (Some(length), Some(name)) = (self.former_length, input.name.as_ref().map(Path::new))
            && name.metadata().is_ok_and(|file| file.len() == length)
            && is_same_file(name, self.path)
        {
            return Err(build_lost_input_error(self.path));
        }
        Ok(())
    }

    fn write(&mut self, text: &str) -> Result<(), Failure> {
        if self.former_length.is_some() && matches!(self.file, PendingFile::InPlace { .. }) {
            self.withheld += text;
            return Ok(());
        }
        self.file.write_all(text.as_bytes()).map_err(|error| build_write_error(self.path, &error))
    }

    /// Only a complete result repeats every input of the list, and may replace it.
    fn commit(mut self, is_complete: bool) -> Result<(), Failure> {
        if self.is_list && !is_complete {
            queue_notice(format!("{} is also the list, and was not overwritten.", self.path.display()));
            return Ok(());
        }
        let written = self.file.write_all(self.withheld.as_bytes()).and_then(|()| self.file.commit());
        written.map_err(|error| build_write_error(self.path, &error))
    }
}
