//! Parser for NIST's response files: `[section]` lines, then vectors of `NAME = value` lines separated by blank lines.

use std::collections::BTreeMap;
use std::path::Path;

/// One test vector, with the section headers and shared key fields that precede it.
pub struct Vector {
    /// The file, section and block number, for failure messages.
    pub location: String,
    file: String,
    pub sections: String,
    /// Whether this is a negative test vector, which the module must reject.
    pub must_fail: bool,
    fields: BTreeMap<String, String>,
}

impl Vector {
    /// The file's name without its extension.
    pub fn file(&self) -> &str {
        &self.file
    }

    pub fn has(&self, name: &str) -> bool {
        self.fields.contains_key(name)
    }

    pub fn text(&self, name: &str) -> &str {
        self.fields.get(name).unwrap_or_else(|| panic!("{}: no {name}", self.location))
    }

    pub fn number(&self, name: &str) -> usize {
        self.text(name).parse().unwrap_or_else(|e| panic!("{}: {name}: {e}", self.location))
    }

    /// Decodes a hex field. An odd number of digits is padded with a leading zero.
    pub fn bytes(&self, name: &str) -> Vec<u8> {
        let text = self.text(name);
        let digits = if text.len() % 2 == 1 { format!("0{text}") } else { text.to_owned() };
        let pair = |at: usize| u8::from_str_radix(&digits[at..at + 2], 16);
        let bytes: Result<Vec<u8>, _> = (0..digits.len()).step_by(2).map(pair).collect();
        bytes.unwrap_or_else(|e| panic!("{}: {name}: {e}", self.location))
    }

    /// Decodes a big-endian integer field, without leading zeros.
    pub fn unsigned(&self, name: &str) -> Vec<u8> {
        let bytes = self.bytes(name);
        bytes[bytes.iter().take_while(|byte| **byte == 0).count()..].to_vec()
    }

    /// Decodes an integer field, left-padded to `length` bytes. Returns `None` if it does not fit.
    pub fn padded(&self, name: &str, length: usize) -> Option<Vec<u8>> {
        let number = self.unsigned(name);
        let zeros = length.checked_sub(number.len())?;
        Some([vec![0; zeros], number].concat())
    }

    /// Returns the number from the section header `[NAME = number]` that applies to this vector.
    pub fn section_number(&self, name: &str) -> usize {
        let found = self.sections.lines().find_map(|line| line.strip_prefix(name)?.trim().strip_prefix('='));
        found.and_then(|n| n.trim().parse().ok()).unwrap_or_else(|| panic!("{}: no {name}", self.location))
    }
}

/// Parses a NIST response file into its test vectors.
pub fn read_vector_file(path: &Path) -> Vec<Vector> {
    let text = std::fs::read_to_string(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    let (mut vectors, mut sections, mut above) = (Vec::new(), String::new(), BTreeMap::new());
    let mut section_open = false;
    for (number, block) in text.split("\n\n").enumerate() {
        let (mut fields, mut must_fail) = (BTreeMap::new(), false);
        for line in block.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
            if let Some(section) = line.strip_prefix('[').and_then(|l| l.strip_suffix(']')) {
                if !std::mem::replace(&mut section_open, true) {
                    sections.clear();
                }
                sections = sections + section + "\n";
                continue;
            }
            let (name, value) = line.split_once('=').map_or((line, ""), |(n, v)| (n.trim(), v.trim()));
            must_fail |=
                name == "FAIL" || (name == "Result" && (value.starts_with('F') || value.ends_with("_ERROR")));
            fields.insert(name.to_owned(), value.to_owned());
        }
        if fields.is_empty() {
            continue;
        }
        section_open = false;
        // A block that has only the fields `n`, `e` or `N` is not a test vector. Its fields apply to the vectors that
        // follow it.
        if fields.keys().all(|name| matches!(name.as_str(), "n" | "e" | "N")) {
            above = fields;
            continue;
        }
        for (name, value) in &above {
            fields.entry(name.clone()).or_insert_with(|| value.clone());
        }
        let location =
            format!("{} [{}] block {number}", path.display(), sections.trim().replace('\n', "] ["));
        let file = path.file_stem().expect("a name").to_string_lossy().into_owned();
        vectors.push(Vector { location, file, sections: sections.clone(), must_fail, fields });
    }
    vectors
}
