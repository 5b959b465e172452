//! The audit logs of a reconciliation, from hosts or from exports. Each is verified while it is read.
//!
//! What an entry means can depend on another host's log, so the entries are read several times. They wait in temporary
//! files, because logs can be larger than memory.

use super::{DoubtReason, Doubts};
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Seek, Write};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use strongroom_base::failure::{Failure, failure};
use strongroom_base::format::hex;
use strongroom_base::hint::hint;
use strongroom_files::system::TEMP_DIR_VARIABLE;
use strongroom_model::audit::chain::{ChainVerifier, read_export_line};
use strongroom_model::audit::{AuditEntry, Event, details, hash_line};

/// Consecutive entries of one host's log: one export, or what a host has sent.
pub(super) struct Segment {
    /// The member's name, or the export's file name without its extension.
    pub(super) host: Rc<str>,
    /// The sequence number and time of the first entry, and the time of the last.
    pub(super) first: u64,
    pub(super) begins: String,
    pub(super) ends: String,
    /// The hash of the entry before the first.
    previous: String,
}

pub struct AuditLogs {
    /// The public key that verifies checkpoints.
    key: [u8; 32],
    pub(super) segments: Vec<Segment>,
    /// For the entry that precedes each export, by its hash: the segment that contains it, once one does.
    predecessors: HashMap<String, Option<usize>>,
    uses: Spool,
    /// All other entries, except the checkpoints that list no members.
    history: Spool,

    pub doubts: Doubts,
}

/// Adds the lines of one segment.
pub struct SegmentReader<'a> {
    logs: &'a mut AuditLogs,
    host: Rc<str>,
    chain: ChainVerifier,
    index: usize,
}

impl AuditLogs {
    pub fn new(key: [u8; 32]) -> Result<AuditLogs, Failure> {
        Ok(AuditLogs {
            key,
            segments: Vec::new(),
            predecessors: HashMap::new(),
            uses: Spool::new()?,
            history: Spool::new()?,

            doubts: Doubts::default(),
        })
    }

    /// Reads exports, in any order. They may overlap, or continue each other.
    pub fn read_exports(&mut self, paths: &[PathBuf], progress: &mut dyn FnMut()) -> Result<(), Failure> {
        let mut line = Vec::new();
        for path in paths {
            read_export_line(&mut open(path)?, &mut line).map_err(|error| build_read_error(path, &error))?;
            let first = AuditEntry::parse(&line)
                .ok_or_else(|| failure!("{} is not an export of an audit log.", path.display()))?;
            self.predecessors.insert(first.previous, None);
        }
        for path in paths {
            let mut export = open(path)?;
            let mut segment = self.begin_segment(&path.file_stem().unwrap_or_default().to_string_lossy());
            while read_export_line(&mut export, &mut line).map_err(|error| build_read_error(path, &error))? {
                segment.add_line(&line)?;
                progress();
            }
            segment.finish(Some(path));
        }
        Ok(())
    }

    pub fn begin_segment(&mut self, host: &str) -> SegmentReader<'_> {
        let (chain, index) = (ChainVerifier::for_excerpt(self.key), self.segments.len());
        SegmentReader { logs: self, host: host.into(), chain, index }
    }

    /// Returns the earliest segment that this one continues, directly or through others, or else the segment itself.
    pub(super) fn origin_of(&self, mut index: usize) -> usize {
        while let Some(&Some(earlier)) = self.predecessors.get(&self.segments[index].previous)
            && self.segments[earlier].first < self.segments[index].first
        {
            index = earlier;
        }
        index
    }

    /// Passes each `use` entry to `visit`, with the index of its segment and its line.
    pub(super) fn for_each_use(&self, visit: impl FnMut(usize, &AuditEntry, &[u8])) -> Result<(), Failure> {
        self.uses.for_each(visit).map_err(build_spool_error)
    }

    /// Passes each other entry to `visit`, with the index of its segment.
    pub(super) fn for_each_event(&self, mut visit: impl FnMut(usize, &AuditEntry)) -> Result<(), Failure> {
        self.history.for_each(|segment, entry, _| visit(segment, entry)).map_err(build_spool_error)
    }

    /// Names an entry in a message.
    pub(super) fn cite(&self, segment: usize, entry: &AuditEntry) -> String {
        format!("at {} (entry {} of {})", entry.time, entry.sequence, self.segments[segment].host)
    }
}

impl SegmentReader<'_> {
    /// `line` has no newline.
    pub fn add_line(&mut self, line: &[u8]) -> Result<(), Failure> {
        let Some(entry) = self.chain.verify_line(line) else { return Ok(()) };
        let logs = &mut *self.logs;
        match logs.segments.get_mut(self.index) {
            Some(segment) => segment.ends.clone_from(&entry.time),
            None => logs.segments.push(Segment {
                host: Rc::clone(&self.host),
                first: entry.sequence,
                begins: entry.time.clone(),
                ends: entry.time.clone(),
                previous: entry.previous.clone(),
            }),
        }
        if !logs.predecessors.is_empty()
            && let Some(container) = logs.predecessors.get_mut(&hex(&hash_line(line)))
        {
            *container = Some(self.index);
        }
        let spool = match entry.is(Event::Use) {
            true => &mut logs.uses,
            false if entry.is(Event::Checkpoint) && entry.detail(details::MEMBERS).is_none() => return Ok(()),
            false => &mut logs.history,
        };
        spool.append(self.index, line).map_err(build_spool_error)
    }

    /// Turns the segment's faults into doubts. The end of an `export` must be signed, whereas a host vouches for its own.
    pub fn finish(self, export: Option<&Path>) {
        let mut report = self.chain.finish(None);
        report.faults.extend(export.and_then(|_| report.describe_unsigned_end()));
        let name =
            export.map_or_else(|| format!("The log of {}", self.host), |path| path.display().to_string());
        for fault in report.faults {
            self.logs.doubts.add(DoubtReason::FaultyLog, format!("{name} failed verification: {fault}."));
        }
    }
}

/// A temporary file without a name. Each line is a segment's index, a space and an entry.
struct Spool(std::cell::RefCell<BufWriter<File>>);

impl Spool {
    fn new() -> Result<Spool, Failure> {
        Ok(Spool(BufWriter::new(tempfile::tempfile().map_err(build_spool_error)?).into()))
    }

    fn append(&mut self, segment: usize, line: &[u8]) -> io::Result<()> {
        let file = self.0.get_mut();
        write!(file, "{segment} ")?;
        file.write_all(line)?;
        file.write_all(b"\n")
    }

    fn for_each(&self, mut visit: impl FnMut(usize, &AuditEntry, &[u8])) -> io::Result<()> {
        let mut file = self.0.borrow_mut();
        file.rewind()?;
        for record in BufReader::new(file.get_ref()).lines() {
            let record = record?;
            let (segment, line) = record.split_once(' ').ok_or(io::ErrorKind::InvalidData)?;
            let entry = AuditEntry::parse(line.as_bytes()).ok_or(io::ErrorKind::InvalidData)?;
            visit(segment.parse().map_err(io::Error::other)?, &entry, line.as_bytes());
        }
        Ok(())
    }
}

fn open(path: &Path) -> Result<BufReader<File>, Failure> {
    File::open(path).map(BufReader::new).map_err(|error| build_read_error(path, &error))
}

fn build_read_error(path: &Path, error: &io::Error) -> Failure {
    failure!("{}: {error}.", path.display())
}

fn build_spool_error(error: io::Error) -> Failure {
    failure!("The audit entries cannot be kept in a temporary file: {error}.")
        .hint(hint!("set {TEMP_DIR_VARIABLE} to a directory with space for the logs.", TEMP_DIR_VARIABLE))
}
