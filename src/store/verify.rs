//! Full integrity check of a token file.

use super::connection::sql_error;
use super::digest::{self, DigestSum, StateRow};
use super::encryption::StoreKeys;
use super::verified_digest::VerifiedDigest;
use super::{IntegrityReport, RecordKind, key_slot, search, select_record};
use rusqlite::Connection;
use std::collections::BTreeMap;
use strongroom_base::error::{Error, Result};

/// Checks the whole token file: SQLite's own structure, each record's HMAC, and the digest over all records. Calls
/// `progress` with the number of records verified and the total.
pub(crate) fn verify(
    connection: &Connection,
    keys: &StoreKeys,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<IntegrityReport> {
    let mut report = IntegrityReport { faults: check_pages(connection, keys)?, ..IntegrityReport::default() };
    let mut sums: BTreeMap<i64, DigestSum> = BTreeMap::new();
    let lists =
        RecordKind::ALL.map(|kind| search::list_headers(connection, kind).map(|headers| (kind, headers)));
    let lists = lists.into_iter().collect::<Result<Vec<_>>>()?;
    let total = lists.iter().map(|(_, headers)| headers.len() as u64).sum();
    for (kind, headers) in lists {
        for header in headers {
            report.records += 1;
            progress(report.records, total);
            let Some((record, stored)) = select_record(connection, kind, header.id)? else { continue };
            let computed = digest::compute_element(connection, keys, &record)?;
            if stored != computed {
                report.faults.push(format!("{kind:?} {} was altered", header.id));
            }
            let sum = sums.entry(digest::bucket_number_of(header.id).into()).or_default();
            *sum = sum.plus(computed);
        }
    }
    let mut statement = connection.prepare("SELECT bucket, sum FROM digest").map_err(sql_error)?;
    let mut rows = statement.query([]).map_err(sql_error)?;
    while let Some(row) = rows.next().map_err(sql_error)? {
        let bucket: i64 = row.get(0).map_err(sql_error)?;
        if row.get(1).ok() != Some(sums.remove(&bucket).unwrap_or_default()) {
            report
                .faults
                .push(format!("digest bucket {bucket}: a record was altered, deleted, added or rolled back"));
        }
    }
    for bucket in sums.keys() {
        report.faults.push(format!(
            "digest bucket {bucket} of the token file has records but no stored digest to verify them against"
        ));
    }
    if let Some(state) = StateRow::read(connection, keys)? {
        if VerifiedDigest::read(connection, keys)?.root() != state.root {
            report
                .faults
                .push("the root of the state digest does not match the stored bucket digests".into());
        }
        if state.records != report.records {
            report.faults.push(format!(
                "found {} records in the token file, expected {}",
                report.records, state.records
            ));
        }
    }
    Ok(report)
}

/// Returns the faults of SQLite's structure, the key slots, the key ring and the state row.
pub(crate) fn check_pages(connection: &Connection, keys: &StoreKeys) -> Result<Vec<String>> {
    let mut faults = Vec::new();
    let pages: String =
        connection.query_row("PRAGMA integrity_check(1)", [], |row| row.get(0)).map_err(sql_error)?;
    if pages != "ok" {
        faults.push(format!("SQLite's integrity check found damaged pages in the token file: {pages}"));
    }
    faults.extend(key_slot::describe_tampered_slots(connection, keys)?);
    if keys.read_ring(connection).is_err() {
        faults.push("the token's key ring (its encrypted master secrets) was altered".into());
    }
    if StateRow::load(connection, keys).inspect_err(Error::log).is_err() {
        faults.push("the token file's state row was altered (it holds the file's integrity data)".into());
    }
    Ok(faults)
}
