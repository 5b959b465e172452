//! The two formats of a token file, and the schema of a new one.
//!
//! A file has format 4 until it gets the record [`FORMAT_MARKER_ID`], by whatever way: a local change, replication, a
//! restore or a join. The same transaction raises it to format 5, which older builds refuse. A new format is described
//! in docs/specification/file-format.md, and a new table is added to [`TABLES_CLEARED_ON_INIT`].

use super::Id;
use super::connection::sql_error;
use super::lineage::LineageUpdate;
use super::replica::load_header_by_id;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, ErrorCode, Transaction, TransactionBehavior};
use std::path::Path;
use strongroom_base::error::{Error, Result};

/// ASCII "Strg". Distinguishes token files from other SQLite databases.
const APPLICATION_ID: i64 = 0x5374_7267;
/// The format version of the first release, which [`SCHEMA`] creates.
const FIRST_FORMAT_VERSION: i64 = 4;
/// The format version of a token that uses two-person control.
const RAISED_FORMAT_VERSION: i64 = 5;

/// The id of the record whose presence says that the token has rules that older builds would ignore.
pub const FORMAT_MARKER_ID: Id = Id(*b"strongroom fmt 5");

/// The tables that are emptied when a token is reinitialised.
pub(crate) const TABLES_CLEARED_ON_INIT: &[&str] =
    &["records", "keys", "terms", "digest", "lists", "changes", "audit", "meta", "outbox", "overruled"];

/// Older builds check the format version only when they open a file. This trigger stops those that have it open already,
/// because each of their transactions replaces the `state` row. This build does not run triggers.
const CREATE_WRITE_GUARD: &str = "
CREATE TRIGGER IF NOT EXISTS older_builds BEFORE INSERT ON meta BEGIN
    SELECT RAISE(ABORT, 'the token now needs a newer Strongroom version: restart this program with it');
END;
";

const SCHEMA: &str = "
CREATE TABLE meta (name TEXT PRIMARY KEY, value BLOB NOT NULL) STRICT, WITHOUT ROWID;
CREATE TABLE records (
    kind INTEGER NOT NULL, id BLOB NOT NULL, version INTEGER NOT NULL, epoch INTEGER NOT NULL,
    author BLOB NOT NULL, owner BLOB NOT NULL, flags INTEGER NOT NULL,
    bucket INTEGER NOT NULL, element BLOB NOT NULL, body BLOB NOT NULL,
    PRIMARY KEY (kind, id)) STRICT;
CREATE INDEX records_by_bucket ON records (bucket, element);
CREATE INDEX records_by_owner ON records (kind, owner);
CREATE TABLE keys (object BLOB NOT NULL, holder BLOB NOT NULL, wrapped BLOB NOT NULL,
    PRIMARY KEY (object, holder)) STRICT, WITHOUT ROWID;
CREATE TABLE terms (term BLOB NOT NULL, object BLOB NOT NULL, PRIMARY KEY (term, object)) STRICT, WITHOUT ROWID;
CREATE INDEX terms_by_object ON terms (object);
CREATE TABLE digest (bucket INTEGER PRIMARY KEY, sum BLOB NOT NULL) STRICT;
CREATE TABLE changes (seq INTEGER PRIMARY KEY AUTOINCREMENT, kind INTEGER NOT NULL, id BLOB NOT NULL) STRICT;
CREATE TABLE audit (sequence INTEGER PRIMARY KEY, body BLOB NOT NULL) STRICT;
CREATE TABLE outbox (number INTEGER PRIMARY KEY AUTOINCREMENT, id BLOB NOT NULL UNIQUE) STRICT;
CREATE TABLE overruled (number INTEGER PRIMARY KEY AUTOINCREMENT, id BLOB NOT NULL UNIQUE,
    version INTEGER NOT NULL) STRICT;
";

/// Adds the table of the buckets' lists, which a file of a release before 0.7.0 lacks. Those releases ignore it.
pub(super) fn create_list_table(connection: &Connection) -> Result<()> {
    let create = "CREATE TABLE IF NOT EXISTS lists (bucket INTEGER PRIMARY KEY, list BLOB NOT NULL) STRICT";
    connection.execute_batch(create).map_err(sql_error)
}

/// Creates the tables of a new file.
pub(crate) fn create_schema(connection: &Connection) -> Result<()> {
    disable_triggers(connection)?;
    connection.execute_batch(SCHEMA).map_err(sql_error)?;
    connection.pragma_update(None, "application_id", APPLICATION_ID).map_err(sql_error)?;
    write_version(connection, FIRST_FORMAT_VERSION)
}

fn read_version(connection: &Connection) -> Result<i64> {
    connection.pragma_query_value(None, "user_version", |row| row.get(0)).map_err(sql_error)
}

fn write_version(connection: &Connection, version: i64) -> Result<()> {
    connection.pragma_update(None, "user_version", version).map_err(sql_error)
}

/// Foreign keys count as triggers: one that somebody added to the file could delete rows just before they are authenticated.
fn disable_triggers(connection: &Connection) -> Result<()> {
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, false).map_err(sql_error)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false).map(drop).map_err(sql_error)
}

/// Prepares a connection for writing. Also raises a file into which an older build has replicated the marker.
pub(super) fn prepare_writer(connection: &Connection) -> Result<()> {
    disable_triggers(connection)?;
    let is_due = |connection: &Connection| -> Result<bool> {
        Ok(read_version(connection)? == FIRST_FORMAT_VERSION
            && load_header_by_id(connection, FORMAT_MARKER_ID)?.is_some())
    };
    if !is_due(connection)? {
        return Ok(());
    }
    let transaction =
        Transaction::new_unchecked(connection, TransactionBehavior::Immediate).map_err(sql_error)?;
    // Another process may have reinitialised the token in the meantime.
    if is_due(&transaction)? {
        LineageUpdate::begin(&transaction)?.write(&transaction)?;
        raise(&transaction)?;
    }
    transaction.commit().map_err(sql_error)
}

/// Gives the file format 5, as part of the open transaction.
pub(super) fn raise(connection: &Connection) -> Result<()> {
    connection.execute_batch(CREATE_WRITE_GUARD).map_err(sql_error)?;
    write_version(connection, RAISED_FORMAT_VERSION)
}

/// Returns an emptied file to format 4, as part of the open transaction.
pub(super) fn reset(connection: &Connection) -> Result<()> {
    if read_version(connection)? == FIRST_FORMAT_VERSION {
        return Ok(());
    }
    connection.execute_batch("DROP TRIGGER IF EXISTS older_builds").map_err(sql_error)?;
    write_version(connection, FIRST_FORMAT_VERSION)
}

/// Returns `TokenNotRecognized` if the file is not a token file, or has an unsupported format version.
pub(crate) fn check_format_supported(connection: &Connection, path: &Path) -> Result<()> {
    let pragma = |name: &str| connection.pragma_query_value(None, name, |row| row.get::<_, i64>(0));
    let unrecognized =
        |reason: &str| Error::TokenNotRecognized.because(format_args!("{}: {reason}", path.display()));
    let application = pragma("application_id").map_err(|error| match error.sqlite_error_code() {
        Some(ErrorCode::NotADatabase) => unrecognized("not a token file"),
        _ => sql_error(error),
    })?;
    if application != APPLICATION_ID {
        return Err(unrecognized("not a Strongroom token file"));
    }
    // Reject files that use `auto_vacuum`. It adds pointer-map pages, which our SQLite VFS would mistake for B-tree
    // pages.
    if pragma("auto_vacuum").map_err(sql_error)? != 0 {
        return Err(unrecognized(
            "the file was rewritten by SQLite with auto_vacuum, which token files do not support: set auto_vacuum \
             to 0 and run VACUUM",
        ));
    }
    match pragma("user_version").map_err(sql_error)? {
        FIRST_FORMAT_VERSION..=RAISED_FORMAT_VERSION => Ok(()),
        newer if newer > RAISED_FORMAT_VERSION => {
            Err(unrecognized("the file was created by a newer Strongroom version"))
        }
        old @ 1..FIRST_FORMAT_VERSION => {
            Err(unrecognized(&format!("the file has format {old}, which only pre-release builds created")))
        }
        _ => Err(unrecognized("the file has an unknown format version")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create_in_memory_database() -> Connection {
        let file = Connection::open_in_memory().unwrap();
        create_schema(&file).unwrap();
        file
    }

    /// Returns the file's schema and format version.
    fn schema_and_version(file: &Connection) -> (Vec<(String, Option<String>)>, i64) {
        let mut statement = file.prepare("SELECT name, sql FROM sqlite_master ORDER BY name").unwrap();
        let rows = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?))).unwrap();
        (rows.map(|row| row.unwrap()).collect(), read_version(file).unwrap())
    }

    #[test]
    fn rollback_and_reset_leave_no_trace_of_format_5() {
        let (file, new) = (create_in_memory_database(), schema_and_version(&create_in_memory_database()));
        let transaction = file.unchecked_transaction().unwrap();
        raise(&transaction).unwrap();
        assert_eq!(read_version(&transaction), Ok(5));
        transaction.rollback().unwrap();
        assert_eq!(schema_and_version(&file), new);
        raise(&file).unwrap();
        reset(&file).unwrap();
        assert_eq!(schema_and_version(&file), new);
    }

    #[test]
    fn connections_of_older_builds_cannot_write_to_a_raised_file() {
        let file = create_in_memory_database();
        let write_state = || file.execute("INSERT OR REPLACE INTO meta VALUES ('state', x'00')", []);
        raise(&file).unwrap();
        file.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, true).unwrap();
        assert!(write_state().unwrap_err().to_string().contains("needs a newer Strongroom"));
        prepare_writer(&file).unwrap();
        assert_eq!(write_state(), Ok(1));
    }

    #[test]
    fn marker_that_an_older_build_stored_raises_the_file_at_the_next_write() {
        let file = create_in_memory_database();
        prepare_writer(&file).unwrap();
        assert_eq!(read_version(&file), Ok(4));
        let insert = "INSERT INTO records VALUES (3, ?1, 1, 1, ?1, ?1, 0, 0, x'', x'')";
        file.execute(insert, [FORMAT_MARKER_ID.0]).unwrap();
        prepare_writer(&file).unwrap();
        assert_eq!(read_version(&file), Ok(5));
    }

    #[test]
    fn files_of_other_formats_are_refused() {
        let opens = |format: i64| {
            let file = create_in_memory_database();
            write_version(&file, format).unwrap();
            check_format_supported(&file, Path::new("token.db")).is_ok()
        };
        assert_eq!((-1..=7).filter(|format| opens(*format)).collect::<Vec<_>>(), [4, 5]);
    }
}
