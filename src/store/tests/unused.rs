//! Finds nonzero bytes in the unused parts of a token file, by parsing SQLite's page format directly from the schema's
//! root pages.

use super::*;

const PAGE_SIZE: usize = 4096;
const ZERO_PAGE: [u8; PAGE_SIZE] = [0; PAGE_SIZE];

#[test]
fn auto_vacuum_file_is_rejected() {
    let (_directory, config, store) = create_test_store();
    put_text_record(&store, 1, 1, "text").unwrap();
    drop(store);
    for (setting, opens) in [("1", Err(Error::TokenNotRecognized)), ("0", Ok(()))] {
        open_raw_connection(&config)
            .execute_batch(&format!("PRAGMA auto_vacuum = {setting}; VACUUM;"))
            .unwrap();
        assert_eq!(Store::open(&config).map(|_| ()), opens);
    }
}

struct PageWalker {
    file: Vec<u8>,
    /// The pages visited so far.
    pages: Vec<usize>,
    /// The locations of nonzero unused bytes.
    found: Vec<String>,
}

/// Returns the locations of nonzero unused bytes in a checkpointed file. Panics unless every page occurs exactly once
/// in the B-trees, overflow chains and free list.
pub(crate) fn find_nonzero_unused_bytes(
    config: &SlotConfig,
    connection: &rusqlite::Connection,
) -> Vec<String> {
    let mut statement =
        connection.prepare_cached("SELECT rootpage FROM sqlite_schema WHERE rootpage > 0").unwrap();
    let roots =
        statement.query_map([], |row| row.get::<_, u32>(0)).unwrap().map(|root| root.unwrap() as usize);
    let file = std::fs::read(&config.path).unwrap();
    let mut walk = PageWalker { file, pages: Vec::new(), found: Vec::new() };
    walk.visit_btree(1);
    roots.for_each(|root| walk.visit_btree(root));
    walk.visit_free_list();
    walk.pages.sort_unstable();
    assert_eq!(walk.pages, (1..=walk.file.len() / PAGE_SIZE).collect::<Vec<_>>(), "each page once");
    walk.found
}

impl PageWalker {
    fn big_endian_number(&self, at: usize, length: usize) -> usize {
        self.file[at..at + length].iter().fold(0, |number, byte| number << 8 | usize::from(*byte))
    }

    /// Reads a SQLite varint, and returns its value and end offset.
    fn read_varint(&self, at: usize) -> (usize, usize) {
        let mut number = 0;
        for (position, byte) in self.file[at..at + 9].iter().enumerate() {
            if position == 8 {
                return (number << 8 | usize::from(*byte), at + 9);
            }
            number = number << 7 | usize::from(byte & 0x7f);
            if byte & 0x80 == 0 {
                return (number, at + position + 1);
            }
        }
        unreachable!()
    }

    fn check_zeroed(&mut self, what: &str, from: usize, to: usize) {
        if self.file[from..to] != ZERO_PAGE[..to - from] {
            let (page, at) = (from / PAGE_SIZE + 1, from % PAGE_SIZE);
            self.found.push(format!("{what} of page {page}, {} bytes from {at}", to - from));
        }
    }

    fn visit_btree(&mut self, page: usize) {
        self.pages.push(page);
        let start = (page - 1) * PAGE_SIZE;
        let head = if page == 1 { start + 100 } else { start };
        let (kind, cells, content) =
            (self.file[head], self.big_endian_number(head + 3, 2), self.big_endian_number(head + 5, 2));
        assert!(matches!(kind, 2 | 5 | 10 | 13), "page {page} of kind {kind}");
        let leaf = kind & 8 != 0;
        let pointers = head + if leaf { 8 } else { 12 };
        self.check_zeroed("the gap", pointers + 2 * cells, start + content);
        let mut used: Vec<(usize, usize)> = (0..cells)
            .map(|cell| {
                let at = start + self.big_endian_number(pointers + 2 * cell, 2);
                (at, self.visit_cell(kind, at))
            })
            .collect();
        let mut block = self.big_endian_number(head + 1, 2);
        while block != 0 {
            used.push((start + block, start + block + 4));
            block = self.big_endian_number(start + block, 2);
        }
        used.sort_unstable();
        let mut end = start + content;
        for (from, to) in used {
            assert!(from >= end, "page {page} has things in each other");
            self.check_zeroed("a free block", end, from);
            end = to;
        }
        self.check_zeroed("the end", end, start + PAGE_SIZE);
        if !leaf {
            self.visit_btree(self.big_endian_number(head + 8, 4));
        }
    }

    /// Returns a cell's end offset, and visits its child and overflow pages.
    fn visit_cell(&mut self, kind: u8, start: usize) -> usize {
        let mut at = start;
        if kind & 8 == 0 {
            self.visit_btree(self.big_endian_number(at, 4));
            at += 4;
        }
        if kind == 5 {
            return self.read_varint(at).1;
        }
        let (length, after) = self.read_varint(at);
        at = if kind == 13 { self.read_varint(after).1 } else { after };
        let (min_local, max_local) = ((PAGE_SIZE - 12) * 32 / 255 - 23, (PAGE_SIZE - 12) * 64 / 255 - 23);
        let max_local = if kind == 13 { PAGE_SIZE - 35 } else { max_local };
        if length <= max_local {
            return (at + length).max(start + 4);
        }
        let local_length = min_local + (length - min_local) % (PAGE_SIZE - 4);
        let local_length = if local_length <= max_local { local_length } else { min_local };
        let (mut next, mut rest) = (self.big_endian_number(at + local_length, 4), length - local_length);
        while rest > 0 {
            self.pages.push(next);
            let page = (next - 1) * PAGE_SIZE;
            let part = rest.min(PAGE_SIZE - 4);
            self.check_zeroed("the end of a chain", page + 4 + part, page + PAGE_SIZE);
            (next, rest) = (self.big_endian_number(page, 4), rest - part);
        }
        assert_eq!(next, 0);
        at + local_length + 4
    }

    fn visit_free_list(&mut self) {
        let mut trunk = self.big_endian_number(32, 4);
        while trunk != 0 {
            self.pages.push(trunk);
            let start = (trunk - 1) * PAGE_SIZE;
            let leaves = self.big_endian_number(start + 4, 4);
            for leaf in 0..leaves {
                let leaf = self.big_endian_number(start + 8 + 4 * leaf, 4);
                self.pages.push(leaf);
                self.check_zeroed("a free page", (leaf - 1) * PAGE_SIZE, leaf * PAGE_SIZE);
            }
            // A free-list trunk page may have stale entries after the end of its list. Check that they hold nothing but
            // page numbers.
            let numbers = self.file[start + 8 + 4 * leaves..start + PAGE_SIZE].chunks(4);
            assert!(
                numbers
                    .map(|number| u32::from_be_bytes(number.try_into().unwrap()))
                    .all(|page| page as usize <= self.file.len() / PAGE_SIZE)
            );
            trunk = self.big_endian_number(start, 4);
        }
    }
}
