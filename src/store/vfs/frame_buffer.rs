//! Joins the headers and pages that SQLite writes to a WAL into whole frames, and consecutive frames into one write.
//!
//! SQLite writes the two halves of a frame one after the other. Up to 3.54 the header comes first, and from 3.55 on the
//! page. The buffer accepts both orders, and is empty whenever both halves of a commit's last frame have been written.

use std::ffi::c_int;

/// The lengths of the WAL's own header and of a frame's header (SQLite file format, 4.1).
const WAL_HEADER_LENGTH: i64 = 32;
const FRAME_HEADER_LENGTH: i64 = 24;
const MIN_PAGE_SIZE: usize = 512;
/// The most bytes in one write. SQLite's "unix" VFS accepts less than 128 KiB, and the largest frame has just over 64 KiB.
const MAX_WRITE_LENGTH: usize = 100 << 10;

/// A failure has SQLite's error code.
pub(super) type WriteResult = Result<(), c_int>;

/// The file that receives the buffered bytes.
pub(super) trait WalFile {
    fn write_at(&mut self, offset: i64, bytes: &[u8]) -> WriteResult;
}

/// Bytes that are not yet in the file.
#[derive(Default)]
struct Pending {
    offset: i64,
    bytes: Vec<u8>,
}

impl Pending {
    fn end(&self) -> i64 {
        self.offset + self.bytes.len() as i64
    }

    /// Forgets the bytes even if the write fails, because SQLite then abandons the transaction.
    fn flush(&mut self, file: &mut impl WalFile) -> WriteResult {
        if self.bytes.is_empty() {
            return Ok(());
        }
        let result = file.write_at(self.offset, &self.bytes);
        self.bytes.clear();
        result
    }
}

#[derive(Default)]
pub(super) struct FrameBuffer {
    /// Whole frames that are consecutive in the WAL.
    frames: Pending,
    /// The half of a frame that the last write has brought.
    first_half: Pending,
    /// The offset of the other half. It remains set if `first_half` is flushed.
    second_half_offset: Option<i64>,
}

impl FrameBuffer {
    pub(super) fn write(&mut self, file: &mut impl WalFile, offset: i64, bytes: &[u8]) -> WriteResult {
        if self.second_half_offset.take() == Some(offset) {
            return self.complete_frame(file, offset, bytes);
        }
        let other_half = locate_other_half(offset, bytes.len());
        if other_half.is_none() || !self.first_half.bytes.is_empty() {
            self.flush(file)?;
        }
        if other_half.is_none() {
            return file.write_at(offset, bytes);
        }
        self.second_half_offset = other_half;
        self.first_half.offset = offset;
        self.first_half.bytes.extend_from_slice(bytes);
        Ok(())
    }

    /// Writes everything that is buffered. The buffer is empty afterwards, also after a failure.
    pub(super) fn flush(&mut self, file: &mut impl WalFile) -> WriteResult {
        let result = self.frames.flush(file).and_then(|()| self.first_half.flush(file));
        if result.is_err() {
            *self = FrameBuffer::default();
        }
        result
    }

    fn complete_frame(&mut self, file: &mut impl WalFile, offset: i64, second_half: &[u8]) -> WriteResult {
        if self.first_half.bytes.is_empty() {
            return file.write_at(offset, second_half);
        }
        let frame_offset = offset.min(self.first_half.offset);
        let joined_length = self.frames.bytes.len() + self.first_half.bytes.len() + second_half.len();
        if self.frames.end() != frame_offset || joined_length > MAX_WRITE_LENGTH {
            self.frames.flush(file).inspect_err(|_| self.first_half.bytes.clear())?;
        }
        if self.frames.bytes.is_empty() {
            self.frames.offset = frame_offset;
        }
        let first_half = self.first_half.bytes.as_slice();
        let (header, page) =
            if offset == frame_offset { (second_half, first_half) } else { (first_half, second_half) };
        // Bytes 4 to 7 of the header hold the database's size after the commit. They are zero in all other frames.
        let ends_commit = header.get(4..8) != Some(&[0; 4]);
        self.frames.bytes.extend_from_slice(header);
        self.frames.bytes.extend_from_slice(page);
        self.first_half.bytes.clear();
        if ends_commit {
            self.frames.flush(file)?;
        }
        Ok(())
    }
}

/// If a write is a frame's header or its page, returns the offset of the frame's other half.
fn locate_other_half(offset: i64, length: usize) -> Option<i64> {
    if length as i64 == FRAME_HEADER_LENGTH {
        return Some(offset + FRAME_HEADER_LENGTH);
    }
    let header_offset = offset - FRAME_HEADER_LENGTH;
    let is_page = length >= MIN_PAGE_SIZE
        && length.is_power_of_two()
        && (header_offset - WAL_HEADER_LENGTH) % (FRAME_HEADER_LENGTH + length as i64) == 0;
    is_page.then_some(header_offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DISK_FULL: c_int = 13;

    #[derive(Default)]
    struct MemoryFile {
        bytes: Vec<u8>,
        writes: usize,
        is_full: bool,
    }

    impl WalFile for MemoryFile {
        fn write_at(&mut self, offset: i64, bytes: &[u8]) -> WriteResult {
            assert!(bytes.len() < 128 << 10);
            if self.is_full {
                return Err(DISK_FULL);
            }
            let range = offset as usize..offset as usize + bytes.len();
            self.bytes.resize(self.bytes.len().max(range.end), 0);
            self.bytes[range].copy_from_slice(bytes);
            self.writes += 1;
            Ok(())
        }
    }

    /// Returns SQLite's writes for a commit of the frames with these numbers.
    fn list_writes(frames: &[u8], page_size: usize, is_page_first: bool) -> Vec<(i64, Vec<u8>)> {
        let mut writes = Vec::new();
        for frame in frames {
            let offset = WAL_HEADER_LENGTH + i64::from(*frame) * (FRAME_HEADER_LENGTH + page_size as i64);
            let mut header = vec![frame + 1; FRAME_HEADER_LENGTH as usize];
            if Some(frame) != frames.last() {
                header[4..8].fill(0);
            }
            let mut halves = [(offset, header), (offset + FRAME_HEADER_LENGTH, vec![!frame; page_size])];
            if is_page_first {
                halves.reverse();
            }
            writes.extend(halves);
        }
        writes
    }

    #[test]
    fn a_commit_is_in_the_file_after_its_last_write_in_either_order() {
        let many: Vec<u8> = (0..60).collect();
        for is_page_first in [false, true] {
            for (frames, page_size, calls) in [
                (&[0][..], 4096, 1),
                (&[3, 4, 5], 512, 1),
                (&[7, 8, 2], 4096, 2),
                (&many, 4096, 3),
                (&[0, 1, 2, 3], 32 << 10, 2),
                (&[0, 1], 64 << 10, 2),
            ] {
                let mut writes = vec![(0, vec![9; WAL_HEADER_LENGTH as usize])];
                writes.extend(list_writes(frames, page_size, is_page_first));
                // Any other operation on the file flushes the buffer, even between the halves of a frame.
                for flush_before in 0..writes.len() {
                    let mut buffer = FrameBuffer::default();
                    let mut file = MemoryFile::default();
                    let mut expected = MemoryFile::default();
                    for (index, (offset, bytes)) in writes.iter().enumerate() {
                        if index == flush_before {
                            buffer.flush(&mut file).unwrap();
                            assert!(file.bytes == expected.bytes);
                        }
                        buffer.write(&mut file, *offset, bytes).unwrap();
                        expected.write_at(*offset, bytes).unwrap();
                    }
                    assert!(file.bytes == expected.bytes, "{frames:?}, {is_page_first}, {flush_before}");
                    if flush_before == 0 {
                        assert_eq!(file.writes, 1 + calls);
                    }
                }
            }
        }
    }

    #[test]
    fn nothing_of_a_failed_commit_is_written_later() {
        for is_page_first in [false, true] {
            for frames in [[0, 1, 2], [0, 5, 6]] {
                let mut buffer = FrameBuffer::default();
                let mut file = MemoryFile { is_full: true, ..MemoryFile::default() };
                let result = list_writes(&frames, 4096, is_page_first)
                    .iter()
                    .try_for_each(|(offset, bytes)| buffer.write(&mut file, *offset, bytes));
                assert_eq!(result, Err(DISK_FULL));
                file.is_full = false;
                buffer.flush(&mut file).unwrap();
                assert_eq!(file.writes, 0);
            }
        }
    }
}
