//! Searches files, directories and the members of zip files. Whatever is not searched to its end is named as skipped.

use super::scan::{Scanner, StartFilter};
use flate2::read::DeflateDecoder;
use rawzip::{CompressionMethod, FileReader, ZipArchive, ZipLocator};
use serde::Serialize;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use strongroom_crypto::hash::{Hash, HashContext};
use strongroom_model::audit::{SignatureWindow, hash_line};

const BUFFER_LENGTH: usize = 128 << 10;
const ZIP_MAGIC: &[u8] = b"PK\x03\x04";
/// The last record of a zip file, with the longest comment.
const MAX_ZIP_TRAILER_LENGTH: u64 = 22 + 0xffff;
/// How many archives may be nested.
const MAX_ARCHIVE_DEPTH: usize = 4;
/// The members of one file may have this many times its size in all, or [`MIN_EXPANSION_LIMIT`] bytes if that is more.
const MAX_EXPANSION_RATIO: u64 = 100;
const MIN_EXPANSION_LIMIT: u64 = 256 << 20;
/// What each member counts for beyond its size, so that the limit bounds empty members too.
const MEMBER_OVERHEAD: u64 = 1 << 10;
/// An archive within an archive is copied to a temporary file.
const MAX_INNER_ARCHIVE_LENGTH: u64 = 1 << 30;
/// The functions by which a file can match the digest in an entry of 0.6.0 or earlier.
const CONTENT_HASHES: [Hash; 3] = [Hash::Sha256, Hash::Sha384, Hash::Sha512];

/// What the search looks for: windows of signatures, and whole files, both by their hashes.
#[derive(Default)]
pub(super) struct Wanted {
    starts: Vec<[u8; 4]>,
    content_hash_lengths: BTreeSet<usize>,
    /// For each hash, the number of the last file in which it was found.
    last_file: HashMap<Box<[u8]>, Option<usize>>,
}

impl Wanted {
    pub(super) fn add_window(&mut self, window: &SignatureWindow) {
        self.starts.push(window.start);
        self.last_file.insert(window.hash.into(), None);
    }

    pub(super) fn add_content(&mut self, hash: Vec<u8>) {
        self.content_hash_lengths.insert(hash.len());
        self.last_file.insert(hash.into(), None);
    }

    pub(super) fn was_found(&self, hash: &[u8]) -> bool {
        matches!(self.last_file.get(hash), Some(Some(_)))
    }

    /// Returns whether the hash is wanted, and was not found in this file before.
    fn mark_found(&mut self, hash: &[u8], file: usize) -> bool {
        self.last_file.get_mut(hash).is_some_and(|last| last.replace(file) != Some(file))
    }
}

#[derive(Default, Serialize)]
pub struct SearchReport {
    /// The files that contain signatures.
    pub files: Vec<FileCount>,
    /// The number of files that were searched completely, and their size.
    pub searched_files: u64,
    pub searched_bytes: u64,
    pub skipped: Vec<Skipped>,
}

#[derive(Serialize)]
pub struct FileCount {
    pub path: String,
    /// The number of different signatures in the file, with its members.
    pub signatures: u64,
}

#[derive(Serialize)]
pub struct Skipped {
    pub path: String,
    pub reason: String,
}

impl Skipped {
    fn new(path: &Path, reason: impl ToString) -> Skipped {
        Skipped { path: path.display().to_string(), reason: reason.to_string() }
    }
}

/// Returns the regular files at or below `paths`, with their lengths. Links are followed, and each path is visited once.
#[allow(clippy::disallowed_methods, reason = "on Windows, `real_path` does not resolve links")]
pub fn list_files(paths: &[PathBuf], skipped: &mut Vec<Skipped>) -> Vec<(PathBuf, u64)> {
    let (mut files, mut visited) = (Vec::new(), HashSet::new());
    let mut pending: Vec<_> = paths.iter().rev().cloned().collect();
    while let Some(path) = pending.pop() {
        let mut visit = || {
            let metadata = fs::metadata(&path)?;
            if !metadata.is_file() && !metadata.is_dir() {
                return Err(io::Error::other("it is not a regular file"));
            } else if !visited.insert(fs::canonicalize(&path)?) {
                return Ok(());
            } else if metadata.is_file() {
                files.push((path.clone(), metadata.len()));
            } else {
                let entries = fs::read_dir(&path)?.map(|entry| Ok(entry?.path()));
                pending.extend(entries.collect::<io::Result<BTreeSet<_>>>()?.into_iter().rev());
            }
            Ok(())
        };
        skipped.extend(visit().err().map(|error| Skipped::new(&path, error)));
    }
    files
}

pub(super) fn search(
    paths: &[PathBuf],
    wanted: &mut Wanted,
    progress: &mut dyn FnMut(u64, u64),
) -> SearchReport {
    let mut report = SearchReport::default();
    let files = list_files(paths, &mut report.skipped);
    let (filter, mut buffer) = (StartFilter::new(&wanted.starts), vec![0; BUFFER_LENGTH]);
    let (mut done, total) = (0, files.iter().map(|(_, length)| length).sum());
    for (number, (path, length)) in files.into_iter().enumerate() {
        let mut search = FileSearch {
            filter: &filter,
            wanted,
            buffer: &mut buffer,
            number,
            signatures: 0,
            allowance: length.saturating_mul(MAX_EXPANSION_RATIO).max(MIN_EXPANSION_LIMIT),
            first_skipped_member: None,
            skipped_members: 0,
        };
        let searched = search.search_file(&path, length, &mut |bytes| progress(done + bytes, total));
        done += length;
        if search.signatures > 0 {
            report.files.push(FileCount { path: path.display().to_string(), signatures: search.signatures });
        }
        match searched {
            Ok(()) => {
                report.searched_files += 1;
                report.searched_bytes += length;
            }
            Err(error) => report.skipped.push(Skipped::new(&path, error)),
        }
    }
    report
}

/// The search of one file, with all that it contains.
struct FileSearch<'a> {
    filter: &'a StartFilter,
    wanted: &'a mut Wanted,
    buffer: &'a mut [u8],
    number: usize,
    signatures: u64,
    /// How many more bytes its members may have.
    allowance: u64,
    first_skipped_member: Option<String>,
    skipped_members: u64,
}

impl FileSearch<'_> {
    /// An archive is searched raw too, because an APK has its signature between the members and the directory.
    fn search_file(&mut self, path: &Path, length: u64, progress: &mut dyn FnMut(u64)) -> io::Result<()> {
        let (file, mut done, mut is_archive) = (File::open(path)?, 0, false);
        // The length ends the search of a file that keeps growing.
        self.search_stream(&mut (&file).take(length), &mut |part| {
            is_archive |= done == 0 && part.starts_with(ZIP_MAGIC);
            done += part.len() as u64;
            progress(done);
            Ok(())
        })?;
        // An executable JAR has a script in front, so the end of any file is examined.
        match locate_archive(file, self.buffer) {
            Ok(archive) => self.search_archive(&archive, &[])?,
            Err(error) if is_archive => return Err(error),
            Err(_) => {}
        }
        match (&self.first_skipped_member, self.skipped_members) {
            (None, _) => Ok(()),
            (Some(first), 1) => Err(io::Error::other(format!("its member {first}"))),
            (Some(first), count) => Err(io::Error::other(format!("{count} members, first of all {first}"))),
        }
    }

    /// Passes each part to `observe` before it is searched. Each but the last fills the buffer.
    fn search_stream(
        &mut self,
        stream: &mut dyn Read,
        observe: &mut dyn FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut scanner = Scanner::new(self.filter);
        let hashes = CONTENT_HASHES
            .into_iter()
            .filter(|hash| self.wanted.content_hash_lengths.contains(&hash.length()));
        let mut hashes: Vec<_> = hashes.map(HashContext::new).collect();
        loop {
            let length = fill(stream, self.buffer)?;
            let part = &self.buffer[..length];
            observe(part)?;
            scanner.update(part, &mut |window| {
                self.signatures += u64::from(self.wanted.mark_found(&hash_line(window), self.number));
            });
            hashes.iter_mut().for_each(|hash| hash.update(part));
            if length < self.buffer.len() {
                break;
            }
        }
        for mut hash in hashes {
            let mut digest = vec![0; hash.length()];
            hash.finish(&mut digest);
            self.signatures += u64::from(self.wanted.mark_found(&digest, self.number));
        }
        Ok(())
    }

    /// `outer` has the names of the members that contain this archive.
    fn search_archive(&mut self, archive: &ZipArchive<FileReader>, outer: &[&str]) -> io::Result<()> {
        let mut directory = vec![0; rawzip::RECOMMENDED_BUFFER_SIZE];
        let mut entries = archive.entries(&mut directory);
        while let Some(header) = entries.next_entry().map_err(build_zip_error)? {
            self.allowance = spend(self.allowance, MEMBER_OVERHEAD)?;
            let name = String::from_utf8_lossy(header.file_path().as_ref()).into_owned();
            let names = [outer, &[&name]].concat();
            let searched =
                archive.get_entry(header.wayfinder()).map_err(io::Error::other).and_then(|member| {
                    // Many members can share the same compressed bytes, which need not yield any output.
                    self.allowance = spend(self.allowance, header.compressed_size_hint())?;
                    match header.compression_method() {
                        _ if header.flags().is_encrypted() => Err(io::Error::other("it is encrypted")),
                        CompressionMethod::STORE => self.search_member(&mut member.reader(), &names),
                        CompressionMethod::DEFLATE => {
                            self.search_member(&mut DeflateDecoder::new(member.reader()), &names)
                        }
                        _ => Err(io::Error::other("its compression method is not Deflate")),
                    }
                });
            if let Err(error) = searched {
                self.first_skipped_member.get_or_insert_with(|| format!("{}: {error}", names.join(" > ")));
                self.skipped_members += 1;
            }
        }
        Ok(())
    }

    fn search_member(&mut self, content: &mut dyn Read, names: &[&str]) -> io::Result<()> {
        let (mut allowance, mut length, mut inner) = (self.allowance, 0, None);
        let searched = self.search_stream(content, &mut |part| {
            let remaining = spend(allowance, part.len() as u64);
            allowance = *remaining.as_ref().unwrap_or(&0);
            remaining?;
            if length == 0 && part.starts_with(ZIP_MAGIC) {
                inner = Some(tempfile::tempfile()?);
            }
            length += part.len() as u64;
            match &mut inner {
                Some(_) if length > MAX_INNER_ARCHIVE_LENGTH => {
                    Err(io::Error::other("it is an archive of over 1 GiB"))
                }
                Some(copy) => copy.write_all(part),
                None => Ok(()),
            }
        });
        self.allowance = allowance;
        match searched.map(|()| inner)? {
            Some(_) if names.len() >= MAX_ARCHIVE_DEPTH => {
                Err(io::Error::other(format!("it is an archive within {MAX_ARCHIVE_DEPTH} others")))
            }
            Some(copy) => {
                let archive = locate_archive(copy, self.buffer)?;
                self.search_archive(&archive, names)
            }
            None => Ok(()),
        }
    }
}

fn locate_archive(file: File, buffer: &mut [u8]) -> io::Result<ZipArchive<FileReader>> {
    let locator = ZipLocator::new().max_search_space(MAX_ZIP_TRAILER_LENGTH);
    locator.locate_in_file(file, buffer).map_err(|(_, error)| build_zip_error(error))
}

fn build_zip_error(error: rawzip::Error) -> io::Error {
    io::Error::other(format!("it looks like a zip file, but cannot be read as one: {error}"))
}

fn spend(allowance: u64, bytes: u64) -> io::Result<u64> {
    allowance.checked_sub(bytes).ok_or_else(|| {
        io::Error::other(format!(
            "the members have more than {MAX_EXPANSION_RATIO} times the size of the file"
        ))
    })
}

/// Reads until the buffer is full or the stream ends, and returns the length.
fn fill(stream: &mut dyn Read, buffer: &mut [u8]) -> io::Result<usize> {
    let mut length = 0;
    while length < buffer.len() {
        match stream.read(&mut buffer[length..]) {
            Ok(0) => break,
            Ok(more) => length += more,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(length)
}
