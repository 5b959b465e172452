//! File format versions: the schema of a new token file, and the migrations between versions.
//!
//! A file in an older format is read as it is, and migrated on its first write. To change the format, append a
//! migration to [`MIGRATIONS`], add any new table to [`TABLES_CLEARED_ON_INIT`], and describe the change in
//! docs/file-format.md.

use super::connection::sql_error;
use rusqlite::{Connection, ErrorCode, Transaction, TransactionBehavior};
use std::path::Path;
use strongroom_base::error::{Error, Result};

/// ASCII "Strg". Distinguishes token files from other SQLite databases.
const APPLICATION_ID: i64 = 0x5374_7267;
/// The format version of the first release, which [`SCHEMA`] creates.
const FIRST_FORMAT_VERSION: i64 = 4;
/// The format version that this build writes.
const CURRENT_FORMAT_VERSION: i64 = version_after_migrations(MIGRATIONS);

/// The tables that are emptied when a token is reinitialised.
pub(crate) const TABLES_CLEARED_ON_INIT: &[&str] =
    &["records", "keys", "terms", "digest", "changes", "audit", "meta", "outbox", "overruled"];

/// The SQL scripts that each upgrade a token file by one format version. The first one would upgrade version 4 to 5.
const MIGRATIONS: &[&str] = &[];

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

/// Returns the format version after these migrations.
const fn version_after_migrations(migrations: &[&str]) -> i64 {
    FIRST_FORMAT_VERSION + migrations.len() as i64
}

/// Creates the tables of a new file.
pub(crate) fn create_schema(connection: &Connection) -> Result<()> {
    create_schema_with(connection, MIGRATIONS)
}

fn create_schema_with(connection: &Connection, migrations: &[&str]) -> Result<()> {
    connection.execute_batch(SCHEMA).map_err(sql_error)?;
    for migration in migrations {
        connection.execute_batch(migration).map_err(sql_error)?;
    }
    connection.pragma_update(None, "application_id", APPLICATION_ID).map_err(sql_error)?;
    connection.pragma_update(None, "user_version", version_after_migrations(migrations)).map_err(sql_error)
}

/// Reads a file's format version.
fn read_version(connection: &Connection) -> Result<i64> {
    connection.pragma_query_value(None, "user_version", |row| row.get(0)).map_err(sql_error)
}

/// Atomically migrates a file to the current format. Builds that support only the older format reject the file
/// afterwards.
pub(crate) fn migrate(connection: &Connection) -> Result<()> {
    migrate_with(connection, MIGRATIONS)
}

fn migrate_with(connection: &Connection, migrations: &[&str]) -> Result<()> {
    if read_version(connection)? == version_after_migrations(migrations) {
        return Ok(());
    }
    let transaction =
        Transaction::new_unchecked(connection, TransactionBehavior::Immediate).map_err(sql_error)?;
    // Read the format version again inside the transaction, because another process may have migrated the file in the
    // meantime.
    let applied = usize::try_from(read_version(&transaction)? - FIRST_FORMAT_VERSION).unwrap_or(usize::MAX);
    for migration in migrations.get(applied..).unwrap_or_default() {
        transaction.execute_batch(migration).map_err(sql_error)?;
    }
    if applied < migrations.len() {
        transaction
            .pragma_update(None, "user_version", version_after_migrations(migrations))
            .map_err(sql_error)?;
    }
    transaction.commit().map_err(sql_error)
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
        FIRST_FORMAT_VERSION..=CURRENT_FORMAT_VERSION => Ok(()),
        newer if newer > CURRENT_FORMAT_VERSION => {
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

    /// Migrations to two hypothetical future formats.
    const FUTURE_MIGRATIONS: &[&str] =
        &["CREATE TABLE notes (text TEXT) STRICT;", "ALTER TABLE notes ADD COLUMN author BLOB;"];

    fn create_in_memory_database(migrations: &[&str]) -> Connection {
        let file = Connection::open_in_memory().unwrap();
        create_schema_with(&file, migrations).unwrap();
        file
    }

    /// Returns the file's schema and format version.
    fn schema_and_version(file: &Connection) -> (Vec<(String, Option<String>)>, i64) {
        let mut statement = file.prepare("SELECT name, sql FROM sqlite_master ORDER BY name").unwrap();
        let rows = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?))).unwrap();
        (rows.map(|row| row.unwrap()).collect(), read_version(file).unwrap())
    }

    #[test]
    fn migrated_schema_matches_new_schema() {
        for applied in 0..=FUTURE_MIGRATIONS.len() {
            let file = create_in_memory_database(&FUTURE_MIGRATIONS[..applied]);
            migrate_with(&file, FUTURE_MIGRATIONS).unwrap();
            assert_eq!(
                schema_and_version(&file),
                schema_and_version(&create_in_memory_database(FUTURE_MIGRATIONS)),
                "{applied} migrations were done"
            );
        }
    }

    #[test]
    fn a_migration_that_fails_changes_nothing() {
        let file = create_in_memory_database(&[]);
        assert!(migrate_with(&file, &[FUTURE_MIGRATIONS[0], "no SQL"]).is_err());
        assert_eq!(schema_and_version(&file), schema_and_version(&create_in_memory_database(&[])));
    }

    #[test]
    fn files_of_other_formats_are_refused() {
        let opens = |format: i64| {
            let file = create_in_memory_database(&[]);
            file.pragma_update(None, "user_version", format).unwrap();
            check_format_supported(&file, Path::new("token.db")).is_ok()
        };
        assert_eq!((-1..=6).filter(|format| opens(*format)).collect::<Vec<_>>(), [4]);
    }
}
