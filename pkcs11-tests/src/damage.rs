//! Damages a token file as a failing disk would: one bit of a row, or a whole page.

use crate::cli::combined_output;
use rusqlite::Connection;
use rusqlite::types::Value;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Output;

const PAGE_SIZE: u64 = 4096;

/// One value in the file: the first row of `table` that meets `condition`, in which `ID` stands for a key's id.
#[derive(Clone, Copy, Debug)]
pub struct Cell {
    pub table: &'static str,
    pub column: &'static str,
    pub condition: &'static str,
}

pub const fn cell(table: &'static str, column: &'static str, condition: &'static str) -> Cell {
    Cell { table, column, condition }
}

pub const fn body(condition: &'static str) -> Cell {
    cell("records", "body", condition)
}

pub const KEY_BODY: Cell = body("id = ID");
pub const RESTRICTIONS: Cell = body("owner = x'ffffffffffffffffffffffffffffffff'");
pub const LOCKED_USER: Cell = body("kind = 2 AND flags % 2 = 1");
pub const CLIENT: Cell = body("owner = x'fefefefefefefefefefefefefefefefe'");
pub const APPROVERS: Cell = body("owner = x'fbfbfbfbfbfbfbfbfbfbfbfbfbfbfbfb'");
pub const AUDIT_ENTRY: Cell = cell("audit", "body", "sequence = 4");

/// Each column of a key's rows, each class of record that a single host has, and a row of each other table. None is fatal.
pub const CELLS: [Cell; 32] = [
    KEY_BODY,
    cell("records", "kind", "id = ID"),
    cell("records", "id", "id = ID"),
    cell("records", "version", "id = ID"),
    cell("records", "epoch", "id = ID"),
    cell("records", "author", "id = ID"),
    cell("records", "owner", "id = ID"),
    cell("records", "flags", "id = ID"),
    cell("records", "bucket", "id = ID"),
    cell("records", "element", "id = ID"),
    cell("keys", "wrapped", "object = ID"),
    cell("keys", "object", "object = ID"),
    cell("terms", "term", "object = ID"),
    cell("terms", "object", "object = ID AND term = (SELECT min(term) FROM terms WHERE object = ID)"),
    RESTRICTIONS,
    cell("records", "id", "owner = x'ffffffffffffffffffffffffffffffff'"),
    LOCKED_USER,
    body("owner = x'fcfcfcfcfcfcfcfcfcfcfcfcfcfcfcfc'"),
    CLIENT,
    APPROVERS,
    // A mark, and a logout counter.
    body("substr(id, 1, 4) = x'929e8d94'"),
    body(
        "substr(owner, 1, 4) = x'fdfdfdfd' AND hex(id) NOT LIKE '929E8D94%' AND CAST(id AS TEXT) NOT LIKE 'director%'",
    ),
    cell("digest", "sum", "bucket = (SELECT bucket FROM records WHERE id = ID)"),
    cell("digest", "bucket", "bucket = (SELECT bucket FROM records WHERE id = ID)"),
    cell("lists", "list", "bucket = (SELECT bucket FROM records WHERE id = ID)"),
    cell("changes", "kind", "seq = (SELECT max(seq) FROM changes)"),
    cell("changes", "id", "seq = (SELECT max(seq) FROM changes)"),
    AUDIT_ENTRY,
    cell("audit", "body", "sequence = (SELECT max(sequence) FROM audit)"),
    cell("audit", "sequence", "sequence = 4"),
    cell("audit", "sequence", "sequence = (SELECT max(sequence) FROM audit)"),
    cell("meta", "value", "name = 'lineage'"),
];

/// What everything depends on.
pub const FATAL_CELLS: [Cell; 5] = [
    body("kind = 1"),
    cell("meta", "value", "name = 'state'"),
    cell("meta", "value", "name = 'ring'"),
    cell("meta", "value", "name = 'token'"),
    cell("meta", "value", "name = 'seal-1'"),
];

/// Gives a token, which has the default officer and user, a record of each class in [`CELLS`] but a client. `victim` and `good`
/// share a bucket with their public keys, `held` is suspended, and `bob` is locked.
pub const SET_UP_COMMANDS: [&str; 7] = [
    "user create bob",
    "user create watcher --role auditor",
    "user lock bob",
    "key create good",
    "key create victim",
    "key create held",
    "key suspend held",
];

impl Cell {
    /// Flips one bit. `key` is the text of the id that `ID` stands for.
    #[track_caller]
    pub fn flip(self, file: &Path, key: &str) {
        let (Cell { table, column, .. }, file) = (self, Connection::open(file).expect("the token's file"));
        let condition = self.condition.replace("ID", &format!("unhex('{key}', '-')"));
        let select = format!("SELECT {column} FROM {table} WHERE {condition}");
        let value: Value =
            file.query_row(&select, [], |row| row.get(0)).unwrap_or_else(|error| panic!("{self:?}: {error}"));
        // The flipped number may be another row's.
        let is_flipped = (0..32).any(|bit| {
            let flipped = match value.clone() {
                Value::Integer(number) => Value::Integer(number ^ (1 << bit)),
                Value::Blob(mut bytes) => {
                    let position = 20.min(bytes.len() - 1);
                    bytes[position] ^= 1;
                    Value::Blob(bytes)
                }
                other => panic!("{self:?} has {other:?}"),
            };
            let update = format!("UPDATE {table} SET {column} = ?1 WHERE {column} = ?2 AND {condition}");
            file.execute(&update, [&flipped, &value]) == Ok(1)
        });
        assert!(is_flipped, "{self:?}");
    }
}

/// Moves the WAL into the file, which no process may have open, and returns the number of its pages.
pub fn count_pages(file: &Path) -> u64 {
    Connection::open(file)
        .and_then(|file| file.execute_batch("PRAGMA wal_checkpoint(TRUNCATE)"))
        .expect("a checkpoint");
    std::fs::metadata(file).expect("the token's file").len() / PAGE_SIZE
}

/// The first page has the number 0.
pub fn overwrite_page(file: &Path, page: u64) {
    assert!(page < count_pages(file));
    let file = std::fs::File::options().write(true).open(file).expect("the token's file");
    file.write_all_at(&[0xa5; PAGE_SIZE as usize], page * PAGE_SIZE).expect("a write");
}

/// Returns what `verify` says about a damaged file, or `doctor` if `verify` refers to it. `run` runs one of the two.
pub fn diagnose(run: impl Fn(&str) -> Output) -> Option<String> {
    let verified = run("verify");
    let output = combined_output(&verified);
    if output.contains(" doctor` to check") {
        return Some(combined_output(&run("doctor")).replace("is lost for good: ", "What to do: "));
    }
    (!verified.status.success()).then_some(output)
}

/// Returns the commands that the advice of a failed command names, in their order.
pub fn list_advised_commands(output: &str) -> Vec<&str> {
    let (_, advice) = output.split_once("What to do: ").unwrap_or_else(|| panic!("no advice in {output}"));
    advice.split('`').skip(1).step_by(2).collect()
}
