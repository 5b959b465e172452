//! The input of an operation. It is read in chunks, so a file may be larger than memory.

use super::base64_text::{self, Base64Decoder};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use strongroom_base::hint::hint;
use strongroom_crypto::hash::{Hash, HashContext};
use strongroom_files::system::{self, FileExt, TEMP_DIR_VARIABLE};
use strongroom_protocol::admin::report::{Failure, failure};

/// The maximum number of bytes of a pipe that are buffered in memory. Longer input can be read only once.
const MAX_BUFFERED_INPUT_BYTES: usize = 8 << 20;

/// The input of a cryptographic operation, without any prefix (such as an IV) that `take_prefix` has removed.
pub struct InputSource {
    from: InputData,
    /// The input's name in error messages.
    name: String,
}

pub enum InputData {
    Memory(Vec<u8>),
    /// A file with the start and end offsets of the input.
    File(File, u64, u64),
    /// Piped input that is too long to buffer: the bytes read so far, and the pipe with the rest.
    Pipe(Vec<u8>, File),
}

pub fn build_input_read_error(name: &str, error: &io::Error) -> Failure {
    failure!("{name}: {error}.").hint("specify a readable file.")
}

pub fn open(mut file: File) -> io::Result<InputData> {
    if let Some(end) = system::length(&file)? {
        let start = file.stream_position()?;
        // Files in kernel pseudo-filesystems report a length of zero although they have content, so a file that appears
        // empty is read like a pipe.
        if end > start {
            return Ok(InputData::File(file, start, end));
        }
    }
    let mut head = Vec::new();
    (&file).take(MAX_BUFFERED_INPUT_BYTES as u64 + 1).read_to_end(&mut head)?;
    Ok(if head.len() > MAX_BUFFERED_INPUT_BYTES {
        InputData::Pipe(head, file)
    } else {
        InputData::Memory(head)
    })
}

impl std::convert::From<Vec<u8>> for InputSource {
    fn from(data: Vec<u8>) -> InputSource {
        InputSource { from: InputData::Memory(data), name: String::new() }
    }
}

impl InputSource {
    pub fn open_file(path: &Path) -> Result<InputSource, Failure> {
        InputSource::new(path.display().to_string(), File::open(path))
    }

    pub fn new(name: String, file: io::Result<File>) -> Result<InputSource, Failure> {
        let from = file.and_then(open).map_err(|error| build_input_read_error(&name, &error))?;
        Ok(InputSource { from, name })
    }

    /// Returns the length in bytes, or `None` for a pipe that has not been read to its end.
    pub fn length(&self) -> Option<u64> {
        match &self.from {
            InputData::Memory(data) => Some(data.len() as u64),
            InputData::File(_, start, end) => Some(end - start),
            InputData::Pipe(..) => None,
        }
    }

    /// Removes and returns the first `length` bytes, or `None` if there are fewer.
    pub fn take_prefix(&mut self, length: usize) -> Result<Option<Vec<u8>>, Failure> {
        let data = match &mut self.from {
            InputData::Memory(data) | InputData::Pipe(data, _) => data,
            InputData::File(file, start, end) => {
                if end.saturating_sub(*start) < length as u64 {
                    return Ok(None);
                }
                let mut taken = vec![0; length];
                file.read_exact_at(&mut taken, *start)
                    .map_err(|error| build_input_read_error(&self.name, &error))?;
                *start += length as u64;
                return Ok(Some(taken));
            }
        };
        Ok((data.len() >= length).then(|| data.drain(..length).collect()))
    }

    /// Returns the entire input, or `None` if it is longer than `limit` bytes or its length is unknown.
    pub fn read_all(&mut self, limit: usize) -> Result<Option<Vec<u8>>, Failure> {
        let Some(length) = self.length().filter(|length| *length <= limit as u64) else { return Ok(None) };
        let mut data = Vec::new();
        self.for_each_chunk(length as usize, u64::MAX, |part| {
            data.extend_from_slice(part);
            Ok::<_, Failure>(())
        })?;
        Ok(Some(data))
    }

    /// Hashes the input in this process.
    pub fn digest(&mut self, hash: Hash) -> Result<Vec<u8>, Failure> {
        let mut context = HashContext::new(hash);
        self.for_each_chunk(1 << 20, u64::MAX, |part| {
            context.update(part);
            Ok::<_, Failure>(())
        })?;
        let mut digest = vec![0; hash.length()];
        context.finish(&mut digest);
        Ok(digest)
    }

    /// Returns the last `length` bytes. The input must be at least that long, and not a pipe.
    pub fn last(&self, length: usize) -> Result<Vec<u8>, Failure> {
        let mut last = vec![0; length];
        match &self.from {
            InputData::File(file, _, end) => file
                .read_exact_at(&mut last, end.saturating_sub(length as u64))
                .map_err(|error| build_input_read_error(&self.name, &error))?,
            InputData::Memory(data) | InputData::Pipe(data, _) => {
                last.copy_from_slice(&data[data.len().saturating_sub(length)..]);
            }
        }
        Ok(last)
    }

    /// Spools a pipe to an anonymous temporary file, so that it can be read more than once.
    pub fn spool_to_temporary_file(&mut self) -> Result<(), Failure> {
        if !matches!(self.from, InputData::Pipe(..)) {
            return Ok(());
        }
        self.from = self.copy_to_temporary_file(<[u8]>::to_vec)?;
        Ok(())
    }

    /// Returns whether the input begins like base64. It consumes nothing.
    pub fn looks_like_base64(&self) -> bool {
        self.head_matches(base64_text::may_begin)
    }

    fn head_matches(&self, test: fn(&[u8]) -> bool) -> bool {
        const HEAD_LENGTH: usize = 256;
        match &self.from {
            InputData::Memory(data) | InputData::Pipe(data, _) => test(&data[..data.len().min(HEAD_LENGTH)]),
            InputData::File(file, start, end) => {
                let mut head = vec![0; (end - start).min(HEAD_LENGTH as u64) as usize];
                file.read_exact_at(&mut head, *start).is_ok() && test(&head)
            }
        }
    }

    /// Returns the decoded input, or `None` if it is not base64. This input can still be read afterwards.
    pub fn decode_base64(&mut self) -> Result<Option<InputSource>, Failure> {
        self.spool_to_temporary_file()?;
        // The output of `--json` is read as it was written: whole, in memory.
        let is_json = self.head_matches(|head| head.starts_with(b"{"));
        if let Some(text) = self.read_all(if is_json { usize::MAX } else { MAX_BUFFERED_INPUT_BYTES })? {
            return Ok(base64_text::decode(&text).map(InputSource::from));
        }
        let mut decoder = Base64Decoder::default();
        let mut is_valid = true;
        let from = self.copy_to_temporary_file(|part| {
            let bytes = decoder.decode(part);
            is_valid &= bytes.is_some();
            bytes.unwrap_or_default()
        })?;
        Ok((is_valid && decoder.is_complete()).then(|| InputSource { from, name: self.name.clone() }))
    }

    fn copy_to_temporary_file(
        &mut self,
        mut convert: impl FnMut(&[u8]) -> Vec<u8>,
    ) -> Result<InputData, Failure> {
        let directory = std::env::temp_dir();
        let failed = |error: io::Error| {
            failure!("{}: {error}.", directory.display())
                .hint(hint!("give the data as a binary file (--data-path), or set {TEMP_DIR_VARIABLE} to a directory with enough free \
                 space.", TEMP_DIR_VARIABLE))
        };
        let copy = tempfile::tempfile_in(&directory).map_err(failed)?;
        let mut length = 0;
        self.for_each_chunk(1 << 20, u64::MAX, |part| {
            let part = convert(part);
            copy.write_all_at(&part, length).map_err(failed)?;
            length += part.len() as u64;
            Ok::<_, Failure>(())
        })?;
        Ok(InputData::File(copy, 0, length))
    }

    /// Passes the first `until` bytes of the input to `each`, in chunks of `limit` bytes; only the last chunk may be
    /// shorter. Piped input can be read only once unless it was spooled: a second call sees no data.
    pub(crate) fn for_each_chunk<E: std::convert::From<Failure>>(
        &mut self,
        limit: usize,
        until: u64,
        mut each: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let once;
        let all: Box<dyn Read + '_> = match &mut self.from {
            InputData::Memory(data) => Box::new(&data[..]),
            InputData::File(file, start, end) => {
                file.seek(SeekFrom::Start(*start))
                    .map_err(|error| build_input_read_error(&self.name, &error))?;
                Box::new(file.take(*end - *start))
            }
            pipe => {
                once = std::mem::replace(pipe, InputData::Memory(Vec::new()));
                let InputData::Pipe(head, rest) = &once else { return Ok(()) };
                Box::new(head.chain(rest))
            }
        };
        let (mut all, mut part) = (all.take(until), Vec::with_capacity(limit));
        loop {
            part.clear();
            (&mut all)
                .take(limit as u64)
                .read_to_end(&mut part)
                .map_err(|error| build_input_read_error(&self.name, &error))?;
            if part.is_empty() {
                return Ok(());
            }
            each(&part)?;
        }
    }
}
