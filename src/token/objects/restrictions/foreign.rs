//! The one way in which a restrictions record from another host, a backup or a clone enters this token.

use super::lookup::SeriesIndex;
use super::{RestrictionsRecord, load_for_series, update};
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_model::object::restrictions::{MergeAuthority, StatementAuthor};
use strongroom_store::{ReadRecords, RecordRow, WriteTransaction};

/// Merges restrictions records into this token's. Returns whether any of those has changed.
///
/// Call it before the keys' own records are compared, and whichever revision of them wins.
pub(crate) fn absorb<'a>(
    change: &mut WriteTransaction<'_>,
    rows: impl IntoIterator<Item = &'a RecordRow>,
    authority: MergeAuthority,
) -> Result<bool> {
    let mut is_changed = false;
    for row in rows {
        let RestrictionsRecord { series, restrictions: foreign } =
            RestrictionsRecord::decrypt(change, &row.record)?;
        if authority != MergeAuthority::MayOnlyRestrict && load_for_series(change, series)?.is_none() {
            // The record keeps its header, so that both tokens have the same revision.
            change.apply_remote(row)?;
            is_changed = true;
            continue;
        }
        update(change, series, |local, writer| {
            let before = local.clone();
            local.absorb(writer, &foreign, series.0, authority);
            is_changed |= *local != before;
        })?;
    }
    Ok(is_changed)
}

/// Returns the id of the key's first version, if [`absorb`] would change its restrictions.
pub(crate) fn find_changed_key(
    records: &impl ReadRecords,
    row: &RecordRow,
    authority: MergeAuthority,
) -> Result<Option<Id>> {
    let RestrictionsRecord { series, restrictions: foreign } =
        RestrictionsRecord::decrypt(records, &row.record)?;
    let local = load_for_series(records, series)?.unwrap_or_default();
    let mut merged = local.clone();
    merged.absorb(StatementAuthor { host: Id::NONE.0, now: 0 }, &foreign, series.0, authority);
    Ok((merged != local).then_some(series))
}

/// Returns each of `keys` that has a restrictions record among `rows`, with that record.
pub(crate) fn select_for_keys<'a>(
    records: &impl ReadRecords,
    rows: &'a [RecordRow],
    keys: impl IntoIterator<Item = &'a RecordRow>,
) -> Result<Vec<(Id, &'a RecordRow)>> {
    let with_series =
        |row: &'a RecordRow| Ok((RestrictionsRecord::decrypt(records, &row.record)?.series, row));
    let rows = SeriesIndex::new(rows.iter().map(with_series).collect::<Result<_>>()?);
    Ok(keys.into_iter().filter_map(|key| Some((key.record.header.id, *rows.find(records, key)?.1))).collect())
}
