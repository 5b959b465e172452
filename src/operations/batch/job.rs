//! One input of a batch, and its name in the results.

use crate::batch::digest_line::{DigestLine, literal_name};
use crate::crypto::input::InputSource;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use std::path::Path;
use strongroom_base::notices::note_skipped;
use strongroom_base::text::{escape_json, needs_escape, printable};
use strongroom_crypto::Hash;
use strongroom_protocol::admin::report::Failure;

/// Files up to this length are read ahead and pipelined. It is less than the smallest request limit of a service.
pub const MAX_PIPELINED_LENGTH: usize = 256 << 10;

/// Identifies an input in the results.
#[derive(Default, Serialize, Deserialize)]
pub struct Subject {
    /// The number of its line in the list.
    #[serde(skip_serializing_if = "Option::is_none", skip_deserializing)]
    pub line: Option<u64>,
    /// The hash that the line names, or nothing.
    #[serde(skip)]
    pub algorithm: String,
    /// Whether the file was checked against a digest on its line.
    #[serde(skip)]
    pub had_digest: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub digest: Option<String>,
    /// The file's name. It is not signed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

/// What the token gets for one input.
pub struct Job {
    pub data: JobData,
    /// The raw signature to verify. It is empty when signing.
    pub signature: Vec<u8>,
    /// Whether `data` is a digest from a list of files.
    pub is_listed_digest: bool,
}

pub enum JobData {
    Bytes(Vec<u8>),
    /// A long file, which is sent in parts.
    Stream(InputSource),
}

impl Subject {
    /// Formats the subject as it follows a signature. A name that a line cannot hold unchanged becomes a JSON string.
    pub fn to_text(&self) -> String {
        let name = self.name.as_deref().map(|name| {
            // After a digest, an asterisk is sha256sum's mark for binary mode.
            let is_ambiguous =
                name.is_empty() || name.starts_with('"') || self.digest.is_some() && name.starts_with('*');
            match is_ambiguous || name.contains(needs_escape) || name.trim() != name {
                true => escape_json(&serde_json::Value::from(name).to_string()).into_owned(),
                false => name.to_owned(),
            }
        });
        [self.digest.as_deref().map(printable), name].into_iter().flatten().collect::<Vec<_>>().join("  ")
    }

    pub fn of_file(name: impl Into<String>) -> Subject {
        Subject { name: Some(name.into()), ..Subject::default() }
    }

    pub fn of_digest_line(line: &str) -> Subject {
        Subject::of_parsed_line(&DigestLine::parse(line))
    }

    fn of_parsed_line(line: &DigestLine) -> Subject {
        Subject {
            line: None,
            had_digest: false,
            algorithm: line.algorithm.to_owned(),
            digest: Some(line.digest.to_owned()),
            name: (!line.name.is_empty()).then(|| unquote(&line.name)),
        }
    }

    /// Reads a line that another tool has written. Spaces and quotes at the ends of a name belong to it if there is
    /// such a file.
    pub fn of_checksum_line(line: &str) -> Subject {
        let parsed = DigestLine::parse(line);
        let mut subject = Subject::of_parsed_line(&parsed);
        let literal = literal_name(line, parsed.digest).unwrap_or(parsed.name);
        match subject.name.as_deref() {
            Some(name) if name == literal => {}
            _ if Path::new(&literal).exists() => subject.name = Some(literal),
            Some(name) => note_skipped(name, "the spaces or quotes around this name"),
            None => {}
        }
        subject
    }

    /// Reads a name as `DIGEST  NAME`, if it has that form, unless only the whole names a file. Returns whether it did.
    pub fn split_digest_from_name(&mut self) -> bool {
        let is_digest =
            |word: &str| STANDARD.decode(word).is_ok_and(|bytes| bytes.len() >= Hash::Sha1.length());
        // A digest in hex is valid base64 too.
        let has_digest = |name: &&str| {
            self.digest.is_none() && name.split_once("  ").is_some_and(|(word, _)| is_digest(word))
        };
        let Some(split) = self.name.as_deref().filter(has_digest).map(Subject::of_digest_line) else {
            return false;
        };
        let exists = |subject: &Subject| subject.name.as_ref().is_some_and(|name| Path::new(name).exists());
        if exists(self) && !exists(&split) {
            return false;
        }
        *self = split;
        true
    }

    pub fn open_file(&self) -> Result<InputSource, Failure> {
        InputSource::open_file(Path::new(
            self.name.as_ref().ok_or_else(|| Failure::new("This line names no file."))?,
        ))
    }
}

/// Reverses the quoting of [`Subject::to_text`].
pub fn unquote(name: &str) -> String {
    name.starts_with('"')
        .then(|| serde_json::from_str(name).ok())
        .flatten()
        .unwrap_or_else(|| name.to_owned())
}
