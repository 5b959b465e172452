//! The inputs of a batch, and the syntax of its lists. A list to verify is what `report` wrote: each line is a signature,
//! followed by the line that was signed.
//!
//! A list is read line by line, as it arrives and in bounded memory. It is UTF-8 or UTF-16, with or without a
//! byte-order mark, and its lines end with LF, CRLF or CR.

#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;

use crate::ignored;
use crate::output::{Failure, failure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Bytes, IsTerminal};
use std::path::{Path, PathBuf};
use strongroom_base::format::{hex, parse_hex};
use strongroom_base::notices::note_skipped;
use strongroom_base::path::{is_standard_stream, standard_input};
use strongroom_base::warning::print_stderr;
use strongroom_crypto::Hash;
use strongroom_files::output::is_same_file;
use strongroom_files::system::END_OF_INPUT;
use strongroom_model::Purpose;
use strongroom_model::mechanism::ParamShape;
use strongroom_operations::batch::Batch;
use strongroom_operations::batch::digest_line::{check_algorithm, split_first_word};
use strongroom_operations::batch::job::{Job, JobData, MAX_PIPELINED_LENGTH, Subject, unquote};
use strongroom_operations::crypto::input::build_input_read_error;
use strongroom_operations::crypto::signature;
use strongroom_operations::parameters::hash_name;

/// The first word of the line that reports a failed input.
pub(super) const FAILED: &str = "FAILED";

#[derive(Clone)]
pub(in crate::crypto) enum Inputs {
    Files(Vec<PathBuf>),
    /// When they are verified, the files may come with their digests.
    FileList(PathBuf, DigestFormat),
    Digests(PathBuf, DigestFormat),
}

#[derive(Clone, Copy)]
pub(in crate::crypto) struct DigestFormat {
    pub(super) hash: Hash,
    pub(super) is_base64: bool,
}

impl DigestFormat {
    /// Decodes a digest, and normalises its text. Only the length of `--hash` is accepted, so that a truncated line is
    /// not taken for a shorter digest.
    fn decode(self, text: &mut String) -> Result<Vec<u8>, Failure> {
        let digest = match self.is_base64 {
            true => STANDARD.decode(&*text).map_err(|_| Failure::new("The digest is not valid base64.")),
            false => parse_hex(text).ok_or_else(|| {
                let is_base64 = STANDARD
                    .decode(&*text)
                    .is_ok_and(|digest| Hash::ALL.iter().any(|hash| hash.length() == digest.len()));
                Failure::new("The digest is not valid hex.").hint(match is_base64 {
                    true => "for digests in base64, use --base64.",
                    false => "write each line as sha256sum does.",
                })
            }),
        }?;
        let (length, expected) = (digest.len(), self.hash.length());
        if length != expected {
            let hash = hash_name(self.hash);
            return Err(failure!("The digest has {length} bytes, but {hash} has {expected}.")
                .hint("name the digests' algorithm with --hash."));
        }
        if !self.is_base64 {
            *text = hex(&digest);
        }
        Ok(digest)
    }
}

/// A line that `crypto sign --json` printed for a signed input.
#[derive(Deserialize)]
struct JsonLine {
    data: JsonSignature,
}

#[derive(Deserialize)]
struct JsonSignature {
    signature: String,
    #[serde(flatten)]
    subject: Subject,
}

pub(super) struct InputReader {
    inputs: Inputs,
    /// The open list and its name, unless the files are arguments.
    list: Option<(File, String)>,
}

impl Inputs {
    /// Returns whether this file is the list.
    pub(super) fn is_list(&self, file: &Path) -> bool {
        match self {
            Inputs::Files(_) => false,
            Inputs::FileList(list, _) | Inputs::Digests(list, _) => {
                is_same_file(if is_standard_stream(list) { Path::new("/dev/stdin") } else { list }, file)
            }
        }
    }

    pub(super) fn open(&self) -> Result<InputReader, Failure> {
        let (name, file) = match self {
            Inputs::Files(_) => return Ok(InputReader { inputs: self.clone(), list: None }),
            Inputs::FileList(path, _) | Inputs::Digests(path, _) if is_standard_stream(path) => {
                if io::stdin().is_terminal() {
                    print_stderr(format!(
                        "Type the list, and end it with {END_OF_INPUT} on a line of its own.\n"
                    ));
                }
                ("Standard input".to_owned(), standard_input())
            }
            Inputs::FileList(path, _) | Inputs::Digests(path, _) => {
                (path.display().to_string(), File::open(path))
            }
        };
        let file = file.map_err(|error| build_input_read_error(&name, &error))?;
        Ok(InputReader { inputs: self.clone(), list: Some((file, name)) })
    }
}

impl InputReader {
    /// Adds all inputs to the queue, until they end or the batch stops.
    pub(super) fn feed(self, batch: &Batch) {
        let mut failure = None;
        if let Some((file, name)) = &self.list {
            failure =
                self.feed_list(batch, file, name).err().map(|error| build_input_read_error(name, &error));
        } else if let Inputs::Files(paths) = &self.inputs {
            for path in paths {
                let mut subject = Subject::of_file(path.to_string_lossy());
                let job = match path.to_str() {
                    Some(_) => self.prepare_job(batch, &mut subject, None),
                    None => Err(build_encoding_error()),
                };
                if !batch.queue.push(subject, job, batch.profile.key_type) {
                    break;
                }
            }
        }
        batch.queue.end_input(failure);
    }

    fn feed_list(&self, batch: &Batch, file: &File, name: &str) -> io::Result<()> {
        let mut lines = Lines::new(BufReader::new(file))?;
        // In a list of file names, `#` may begin a name.
        let has_comments = batch.purpose == Purpose::Verify || matches!(self.inputs, Inputs::Digests(..));
        let mut comments = SkippedLines::default();
        let mut malformed = SkippedLines::default();
        for number in 1.. {
            let parsed = match lines.read_line()? {
                None => break,
                Some(Line::TooLong) => Err(failure!("The line is longer than {MAX_LINE_LENGTH} characters.")),
                Some(Line::Text(line))
                    if line.trim().is_empty() && (has_comments || !Path::new(&line).exists()) =>
                {
                    continue;
                }
                Some(Line::Text(line) | Line::Malformed(line))
                    if has_comments && line.trim_start().starts_with('#') =>
                {
                    comments.add(number);
                    continue;
                }
                Some(Line::Malformed(_)) if !matches!(self.inputs, Inputs::Digests(..)) => {
                    Err(build_encoding_error())
                }
                Some(Line::Text(line) | Line::Malformed(line)) if line.contains('\0') => {
                    Err(Failure::new("The line contains a zero byte.")
                        .hint("write one input on each line, without -z or -print0."))
                }
                Some(Line::Text(line)) => self.parse_line(batch.purpose, &line),
                Some(Line::Malformed(line)) => {
                    malformed.add(number);
                    self.parse_line(batch.purpose, &line)
                }
            };
            let (subject, job) = match parsed {
                Ok((mut subject, signature)) => {
                    let job = self.prepare_job(batch, &mut subject, signature.as_deref());
                    (subject, job)
                }
                Err(failure) => (Subject::default(), Err(failure)),
            };
            if !batch.queue.push(Subject { line: Some(number), ..subject }, job, batch.profile.key_type) {
                break;
            }
        }
        comments.report(name, "the comment");
        malformed.report(name, "the invalid characters");
        Ok(())
    }

    /// Returns the subject of a line, and its signature in base64 if the line is to be verified.
    fn parse_line(&self, purpose: Purpose, line: &str) -> Result<(Subject, Option<String>), Failure> {
        let has_digests = matches!(self.inputs, Inputs::Digests(..));
        if purpose == Purpose::Sign {
            return Ok((
                if has_digests { Subject::of_checksum_line(line) } else { Subject::of_file(line) },
                None,
            ));
        }
        let (line, no_signature) =
            (line.trim(), || Failure::new("This line is not a signature followed by its input."));
        if line.starts_with('{') {
            let JsonLine { data } = serde_json::from_str(line).map_err(|_| no_signature())?;
            return Ok((data.subject, Some(data.signature)));
        }
        match split_first_word(line) {
            (FAILED, _) => Err(Failure::new("This input was not signed.")),
            (_, "") => Err(no_signature()),
            (signature, rest) if has_digests => Ok((Subject::of_digest_line(rest), Some(signature.into()))),
            (signature, name) => Ok((Subject::of_file(unquote(name)), Some(signature.into()))),
        }
    }

    fn prepare_job(
        &self,
        batch: &Batch,
        subject: &mut Subject,
        signature: Option<&str>,
    ) -> Result<Job, Failure> {
        let mechanism = batch.method.usage.mechanism;
        let signature = match signature.map(|text| STANDARD.decode(text)) {
            Some(Ok(supplied)) => {
                signature::decode(&supplied, batch.format, mechanism, batch.profile.curve)?.raw
            }
            Some(Err(_)) => return Err(Failure::new("The signature is not valid base64.")),
            None => Vec::new(),
        };
        if let Inputs::Digests(_, format) = self.inputs {
            let text = subject.digest.as_mut().ok_or_else(|| {
                Failure::new("This line has no digest.")
                    .hint("verify the signatures of files with --files-from.")
            })?;
            check_algorithm(&subject.algorithm, format.hash)?;
            let data = batch.method.usage.encode_digest(format.hash, &format.decode(text)?);
            return Ok(Job { data: JobData::Bytes(data), signature, is_listed_digest: false });
        }
        if let (Inputs::FileList(_, format), Purpose::Verify) = (&self.inputs, batch.purpose)
            && let Some(data) = check_listed_digest(batch, subject, *format)?
        {
            return Ok(Job { data: JobData::Bytes(data), signature, is_listed_digest: true });
        }
        let mut source = batch.method.usage.prehash_input(subject.open_file()?)?;
        signature::check_digest_input(mechanism, batch.purpose, &mut source)?;
        // Another host may have to read the input again.
        source.spool_to_temporary_file()?;
        let data = source.read_all(MAX_PIPELINED_LENGTH)?.map_or(JobData::Stream(source), JobData::Bytes);
        Ok(Job { data, signature, is_listed_digest: false })
    }
}

fn build_encoding_error() -> Failure {
    Failure::new("The file's name is not UTF-8.").hint("rename it, or sign it by itself.")
}

/// Counts lines, because a list may be endless.
#[derive(Default)]
struct SkippedLines {
    first: Option<u64>,
    count: u64,
}

impl SkippedLines {
    fn add(&mut self, number: u64) {
        self.first.get_or_insert(number);
        self.count += 1;
    }

    fn report(self, list: &str, what: &str) {
        match self.first {
            Some(first) if self.count == 1 => note_skipped(list, format_args!("{what} on line {first}")),
            Some(first) => {
                note_skipped(list, format_args!("{what} on each of {} lines, from line {first}", self.count))
            }
            None => {}
        }
    }
}

/// Checks a file against the digest on its line, and returns that digest as the mechanism's input. Returns `None` if the
/// signature is to be verified over the file itself.
fn check_listed_digest(
    batch: &Batch,
    subject: &mut Subject,
    format: DigestFormat,
) -> Result<Option<Vec<u8>>, Failure> {
    let is_text = subject.split_digest_from_name();
    ignored::warn_unless_used(subject.digest.is_some(), "--base64", "the list has no digests");
    // The result names only the file, as `sha256sum --check` does.
    let Some(mut text) = subject.digest.take() else {
        return match batch.listed_digest_method.is_some() && !batch.method.hashes_input {
            true => Err(Failure::new("This line has no digest.")
                .hint("if the files themselves were signed, omit --hash.")),
            false => Ok(None),
        };
    };
    let (method, digest) = match (&batch.listed_digest_method, format.decode(&mut text)) {
        (Some(method), Ok(digest)) => (method, digest),
        (Some(_), Err(failure)) if is_text => return Err(failure),
        _ if batch.method.hashes_input => return Ok(None),
        _ if matches!(batch.method.usage.mechanism.params, ParamShape::Pss | ParamShape::HashSignContext) => {
            return Err(Failure::new("This line is the signature of a digest.")
                .hint("name the hash in --mechanism: sha256-rsa-pkcs-pss, or hash-ml-dsa-sha256."));
        }
        _ => {
            return Err(Failure::new("This line is the signature of a digest.")
                .hint("give the --mechanism and the --hash with which it was signed."));
        }
    };
    subject.had_digest = true;
    ignored::warn_unless_used(true, "--hash", "");
    if subject.open_file()?.digest(format.hash)? != digest {
        return Err(failure!("The file's {} digest is not the one in the list.", hash_name(format.hash)));
    }
    Ok(Some(method.usage.encode_digest(format.hash, &digest)))
}

/// The maximum length of a line, in code units. The longest signature, of SLH-DSA, takes 66,000 in base64.
pub(super) const MAX_LINE_LENGTH: usize = 128 << 10;

#[derive(Clone, Copy)]
enum TextEncoding {
    Utf8,
    Utf16(fn([u8; 2]) -> u16),
}

pub(super) struct Lines<R> {
    bytes: Bytes<R>,
    encoding: TextEncoding,
    follows_carriage_return: bool,
}

impl<R: BufRead> Lines<R> {
    /// Waits for the first bytes, which determine the encoding.
    pub(super) fn new(mut reader: R) -> io::Result<Lines<R>> {
        let encoding = match reader.fill_buf()? {
            [0xff, ..] | [(1..), 0, (1..), 0, ..] => TextEncoding::Utf16(u16::from_le_bytes),
            [0xfe, ..] | [0, (1..), 0, (1..), ..] => TextEncoding::Utf16(u16::from_be_bytes),
            _ => TextEncoding::Utf8,
        };
        Ok(Lines { bytes: reader.bytes(), encoding, follows_carriage_return: false })
    }

    fn read_unit(&mut self) -> io::Result<Option<u16>> {
        let Some(first) = self.bytes.next().transpose()? else { return Ok(None) };
        match self.encoding {
            TextEncoding::Utf8 => Ok(Some(first.into())),
            TextEncoding::Utf16(decode) => {
                let second = self.bytes.next().transpose()?.ok_or(io::ErrorKind::UnexpectedEof)?;
                Ok(Some(decode([first, second])))
            }
        }
    }

    /// Returns the next line, or `None` at the end.
    pub(super) fn read_line(&mut self) -> io::Result<Option<Line>> {
        let mut units = Vec::new();
        loop {
            let unit = self.read_unit()?;
            let follows_carriage_return =
                std::mem::replace(&mut self.follows_carriage_return, unit == Some(0x0d));
            match unit {
                None if units.is_empty() => return Ok(None),
                Some(0x0a) if follows_carriage_return => {}
                None | Some(0x0a | 0x0d) => break,
                Some(unit) if units.len() <= MAX_LINE_LENGTH => units.push(unit),
                Some(_) => {}
            }
        }
        if units.len() > MAX_LINE_LENGTH {
            return Ok(Some(Line::TooLong));
        }
        let decoded = match self.encoding {
            TextEncoding::Utf8 => String::from_utf8(units.iter().map(|unit| *unit as u8).collect())
                .map_err(|error| String::from_utf8_lossy(error.as_bytes()).into_owned()),
            TextEncoding::Utf16(_) => {
                String::from_utf16(&units).map_err(|_| String::from_utf16_lossy(&units))
            }
        };
        // Any line may begin with a byte-order mark, because lists are often concatenated.
        let unmarked = |text: String| text.trim_start_matches('\u{feff}').to_owned();
        Ok(Some(decoded.map(unmarked).map_err(unmarked).map_or_else(Line::Malformed, Line::Text)))
    }
}

pub(super) enum Line {
    Text(String),
    /// Its invalid characters have become U+FFFD.
    Malformed(String),
    TooLong,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_after_a_digest_is_read_back_as_it_was_signed() {
        for (line, name) in [("00 **star", "*star"), ("00 \"\"", ""), ("00 *a b", "a b")] {
            let signed = Subject::of_digest_line(line).to_text();
            assert_eq!(Subject::of_digest_line(&signed).name.as_deref(), Some(name), "{signed}");
        }
    }

    #[test]
    fn control_character_in_a_digest_is_escaped() {
        let subject = Subject { digest: Some("ab\u{1b}cd".into()), ..Subject::of_file("file") };
        assert_eq!(subject.to_text(), r"ab\u{1b}cd  file");
    }
}
