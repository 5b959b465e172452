//! Streaming authenticated encryption for backups, in 64 KiB chunks of AES-256-GCM.
//!
//! The nonce encodes the chunk's index and a last-chunk flag (STREAM, Hoang and others 2015), and the header's hash is
//! the associated data. Decryption therefore detects truncation, extension, modification, reordered or substituted
//! chunks, and a different header.
//!
//! The last chunk is followed by the SHA-256 of everything before it, which can be checked without the key.

use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use strongroom_base::error::{Error, Result};
use strongroom_base::path::file_error;
use strongroom_crypto::aes::GcmKey;
use strongroom_crypto::hash::HashContext;
use strongroom_crypto::{Hash, Secret, derive};
use strongroom_model::backup::EncryptedStream;
use strongroom_store::free_disk_space;

const CHUNK_SIZE: usize = 64 * 1024;
const GCM_TAG_LENGTH: usize = 16;
/// Bytes written between syncs. Many small syncs delay other writers to the disk less than one large sync.
const SYNC_INTERVAL_BYTES: usize = 1 << 20;

fn build_chunk_nonce(chunk_index: u64, last: bool) -> [u8; 12] {
    let mut chunk_nonce = [0; 12];
    chunk_nonce[3..11].copy_from_slice(&chunk_index.to_be_bytes());
    chunk_nonce[11] = last.into();
    chunk_nonce
}

/// The stream's key, derived from the backup key and the header's hash.
fn derive_stream_key(backup_key: &Secret, header: &[u8]) -> Result<GcmKey> {
    GcmKey::new(&derive::hkdf_sha256(header, backup_key, b"strongroom backup stream", 32))
}

/// A file that is hashed as it is written.
pub(crate) struct HashingFile {
    file: File,
    path: PathBuf,
    hash: HashContext,
    unsynced: usize,
    /// The number of bytes that must stay free on the file system of `path`.
    free_space_margin: Option<u64>,
    pub written: u64,
}

impl HashingFile {
    /// Wraps `file`, so that everything written to it is hashed. `path` is used only in error messages.
    pub(super) fn new(file: File, path: &Path) -> HashingFile {
        HashingFile {
            file,
            path: path.to_owned(),
            hash: HashContext::new(Hash::Sha256),
            unsynced: 0,
            free_space_margin: None,
            written: 0,
        }
    }

    /// Makes writes fail once fewer than `margin` bytes are free on the file system of `path`, which must exist.
    pub(crate) fn leaving_free(self, margin: u64) -> HashingFile {
        HashingFile { free_space_margin: Some(margin), ..self }
    }

    /// Writes and hashes `bytes`. Fails with `DeviceMemory` if the disk is full.
    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<()> {
        if let Some(margin) = self.free_space_margin
            && free_disk_space(&self.path).is_some_and(|free| free < margin)
        {
            return Err(Error::DeviceMemory.because(format_args!(
                "{}: less than {} MiB of disk space is left",
                self.path.display(),
                margin >> 20
            )));
        }
        let failed = |e| file_error(&self.path, &e);
        self.file.write_all(bytes).map_err(failed)?;
        self.hash.update(bytes);
        self.written += bytes.len() as u64;
        self.unsynced += bytes.len();
        if self.unsynced >= SYNC_INTERVAL_BYTES {
            self.unsynced = 0;
            self.file.sync_data().map_err(failed)?;
        }
        Ok(())
    }

    /// Returns the hash of everything written so far.
    pub(crate) fn current_hash(&self) -> [u8; 32] {
        let mut hash = [0; 32];
        self.hash.clone().finish(&mut hash);
        hash
    }

    fn finish(mut self) -> Result<u64> {
        let checksum = self.current_hash();
        self.write(&checksum)?;
        self.file.sync_all().map_err(|e| file_error(&self.path, &e))?;
        Ok(self.written)
    }
}

/// Encrypts a stream of bytes in chunks, and writes it to a backup file.
pub(crate) struct StreamEncryptor {
    out: HashingFile,
    key: GcmKey,
    header: [u8; 32],
    /// Plaintext of the chunk that is being filled.
    chunk: Secret,
    chunk_length: usize,
    ciphertext: Vec<u8>,
    chunk_index: u64,
}

impl StreamEncryptor {
    /// Starts the encrypted stream. The header, and nothing else, must already have been written to `out`.
    pub(super) fn new(out: HashingFile, backup_key: &Secret) -> Result<StreamEncryptor> {
        let header = out.current_hash();
        let key = derive_stream_key(backup_key, &header)?;
        let (chunk, ciphertext) = (Secret::zeroed(CHUNK_SIZE), vec![0; CHUNK_SIZE + GCM_TAG_LENGTH]);
        Ok(StreamEncryptor { out, key, header, chunk, chunk_length: 0, ciphertext, chunk_index: 0 })
    }

    pub(super) fn write(&mut self, mut bytes: &[u8]) -> Result<()> {
        while !bytes.is_empty() {
            if self.chunk_length == CHUNK_SIZE {
                self.encrypt_and_write_chunk(false)?;
            }
            let part = bytes.len().min(CHUNK_SIZE - self.chunk_length);
            self.chunk[self.chunk_length..self.chunk_length + part].copy_from_slice(&bytes[..part]);
            self.chunk_length += part;
            bytes = &bytes[part..];
        }
        Ok(())
    }

    fn encrypt_and_write_chunk(&mut self, last: bool) -> Result<()> {
        let ciphertext = &mut self.ciphertext[..self.chunk_length + GCM_TAG_LENGTH];
        self.key.seal(
            &build_chunk_nonce(self.chunk_index, last),
            &self.header,
            GCM_TAG_LENGTH,
            &self.chunk[..self.chunk_length],
            ciphertext,
        )?;
        self.out.write(ciphertext)?;
        self.chunk_index += 1;
        self.chunk_length = 0;
        Ok(())
    }

    /// Writes the last chunk and the checksum, and syncs the file. Returns the file's length.
    pub(super) fn finish(mut self) -> Result<u64> {
        self.encrypt_and_write_chunk(true)?;
        self.out.finish()
    }
}

/// Reads the encrypted stream of a backup file, and decrypts it chunk by chunk.
pub(crate) struct StreamDecryptor {
    file: File,
    path: PathBuf,
    key: GcmKey,
    header: [u8; 32],
    /// Bytes of ciphertext not yet read, out of `total`.
    remaining: u64,
    pub total: u64,
    hash: HashContext,
    chunk: Secret,
    /// The decrypted range of `chunk` that has not been consumed yet.
    ready: std::ops::Range<usize>,
    ciphertext: Vec<u8>,
    chunk_index: u64,
}

impl StreamDecryptor {
    /// Creates a decryptor. `path` is used only in error messages.
    pub(super) fn new(stream: EncryptedStream, path: &Path, backup_key: &Secret) -> Result<StreamDecryptor> {
        let EncryptedStream { file, hash, length: remaining } = stream;
        let mut header = [0; 32];
        hash.clone().finish(&mut header);
        Ok(StreamDecryptor {
            file,
            path: path.to_owned(),
            key: derive_stream_key(backup_key, &header)?,
            header,
            remaining,
            total: remaining,
            hash,
            chunk: Secret::zeroed(CHUNK_SIZE),
            ready: 0..0,
            ciphertext: vec![0; CHUNK_SIZE + GCM_TAG_LENGTH],
            chunk_index: 0,
        })
    }

    fn build_corruption_error(&self, reason: impl std::fmt::Display) -> Error {
        Error::EncryptedDataInvalid.because(format_args!("{}: {reason}", self.path.display()))
    }

    /// Decrypts the next chunk. Returns false at the end of the stream.
    fn decrypt_next_chunk(&mut self) -> Result<bool> {
        if self.remaining == 0 {
            return if self.chunk_index == 0 {
                Err(self.build_corruption_error("the backup is truncated"))
            } else {
                Ok(false)
            };
        }
        let length = (CHUNK_SIZE + GCM_TAG_LENGTH).min(usize::try_from(self.remaining).unwrap_or(usize::MAX));
        if length < GCM_TAG_LENGTH {
            return Err(self.build_corruption_error("the backup is truncated"));
        }
        self.remaining -= length as u64;
        let last = self.remaining == 0;
        self.file.read_exact(&mut self.ciphertext[..length]).map_err(|e| self.build_corruption_error(e))?;
        self.hash.update(&self.ciphertext[..length]);
        let (ciphertext, plain) = (&self.ciphertext[..length], length - GCM_TAG_LENGTH);
        let mut open = |last| {
            self.key.open(
                &build_chunk_nonce(self.chunk_index, last),
                &self.header,
                GCM_TAG_LENGTH,
                ciphertext,
                &mut self.chunk[..plain],
            )
        };
        if open(last).is_err() {
            let reason = match open(!last) {
                Ok(()) if last => "the backup is truncated".to_owned(),
                Ok(()) => "there is extra data after the end of the backup".to_owned(),
                Err(_) if last => "the backup is damaged at its end, or truncated".to_owned(),
                Err(_) => format!("the backup is damaged in chunk {}", self.chunk_index),
            };
            return Err(self.build_corruption_error(reason));
        }
        self.chunk_index += 1;
        self.ready = 0..plain;
        Ok(true)
    }

    /// Returns whether the stream is exhausted, and if so verifies the checksum.
    pub(crate) fn at_end(&mut self) -> Result<bool> {
        if !self.ready.is_empty() || self.decrypt_next_chunk()? && !self.ready.is_empty() {
            return Ok(false);
        }
        let (mut computed, mut stored) = ([0; 32], [0; 32]);
        self.hash.clone().finish(&mut computed);
        self.file.read_exact(&mut stored).map_err(|e| self.build_corruption_error(e))?;
        if computed == stored {
            Ok(true)
        } else {
            Err(self.build_corruption_error("the checksum at the end of the backup is damaged"))
        }
    }

    pub(super) fn read(&mut self, mut out: &mut [u8]) -> Result<()> {
        while !out.is_empty() {
            if self.ready.is_empty() && !self.decrypt_next_chunk()? {
                return Err(self.build_corruption_error("the backup ends in the middle of a row"));
            }
            let part = out.len().min(self.ready.len());
            out[..part].copy_from_slice(&self.chunk[self.ready.start..self.ready.start + part]);
            self.ready.start += part;
            out = &mut out[part..];
        }
        Ok(())
    }

    /// Returns the number of ciphertext bytes read so far.
    pub(crate) fn bytes_read(&self) -> u64 {
        self.total - self.remaining
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_leaves_its_margin_of_disk_space_free() {
        let directory = tempfile::tempdir().unwrap();
        let write = |margin| {
            let file = tempfile::tempfile_in(directory.path()).unwrap();
            HashingFile::new(file, directory.path()).leaving_free(margin).write(b"chunk")
        };
        assert_eq!((write(1), write(u64::MAX)), (Ok(()), Err(Error::DeviceMemory)));
    }
}
