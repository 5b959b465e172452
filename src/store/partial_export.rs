//! Exports what is intact of a damaged token, which is the content of a partial backup.
//!
//! The export gets a `state` row of its own, over exactly the rows that it has. So the caller must record what it lacks:
//! nothing in the rows shows that.

use super::bucket_check::{self, DamagedRecord, tolerate_damage};
use super::digest::{self, BUCKET_COUNT, DigestSum, StateRow, bucket_number_of};
use super::encryption::decrypt_audit_line;
use super::export::{read_search_terms, read_wrapped_keys};
use super::{
    ExportedRow, Id, RecordHeader, RecordKind, RecordRow, RowId, Store, TokenIdentity, audit_table,
    select_record,
};
use rusqlite::Connection;
use strongroom_base::error::{Error, Result};

/// The damage in the snapshot that is exported.
#[derive(Clone, Debug, Default)]
pub struct ExportGaps {
    /// The records that are left out.
    pub damaged: Vec<DamagedRecord>,
    /// The buckets that have no list, and do not give their sum. Unknown records may be missing from them.
    pub unproven_buckets: Vec<u16>,
    /// The exported records of those buckets. Each is genuine, but may be outdated.
    pub unproven: Vec<RecordHeader>,
}

/// What an export leaves to its caller.
pub trait PartialExportVisitor {
    /// Is called first, with the ids of the intact records. Returns the rows that stand in for some of the damaged ones.
    fn fill_gaps(&mut self, gaps: &ExportGaps, ids: &[Id]) -> Result<Vec<RecordRow>>;
    fn visit(&mut self, row: ExportedRow) -> Result<()>;
}

/// The records and the state row of an export, before their content is read.
struct ExportPlan {
    records: Vec<(RowId, RecordKind, Id)>,
    /// Indexed by bucket number.
    sums: Vec<DigestSum>,
    gaps: ExportGaps,
}

impl Store {
    /// Like [`Store::export`], but leaves out damaged records and the audit lines that do not decrypt. It still fails if
    /// the `state` row or the root cannot be authenticated.
    pub fn export_intact(&self, visitor: &mut dyn PartialExportVisitor) -> Result<()> {
        let _gate = super::FORK_LOCK.read();
        self.connector.check_not_moved()?;
        let exported =
            self.connector.reader()?.read(|connection| self.export_intact_from(connection, visitor));
        exported.unwrap_or_else(|| Err(self.connector.build_too_many_retries_error()))
    }

    fn export_intact_from(
        &self,
        connection: &Connection,
        visitor: &mut dyn PartialExportVisitor,
    ) -> Result<()> {
        self.keys.refresh(connection)?;
        let state = StateRow::load(connection, &self.keys)?;
        let ExportPlan { records, mut sums, gaps } = self.plan_export(connection)?;
        let stand_ins = visitor.fill_gaps(&gaps, &records.iter().map(|(.., id)| *id).collect::<Vec<_>>())?;
        for row in &stand_ins {
            let sum = &mut sums[usize::from(bucket_number_of(row.record.header.id))];
            *sum = sum.plus(digest::compute_row_element(&self.keys, row)?);
        }
        let root = digest::compute_root(&self.keys, (0..).zip(sums));
        let state = StateRow { root, records: (records.len() + stand_ins.len()) as u64, log: state.log };
        let (token, ring) = (self.keys.token, self.keys.ring().clone());
        visitor.visit(ExportedRow::TokenIdentity(TokenIdentity {
            token,
            ring,
            state: state.encode(&self.keys),
        }))?;
        for (_, kind, id) in records {
            let (record, _) = select_record(connection, kind, id)?.ok_or(Error::DeviceError)?;
            let (keys, terms) = (read_wrapped_keys(connection, id)?, read_search_terms(connection, id)?);
            visitor.visit(ExportedRow::Record(RecordRow { record, keys, terms }))?;
        }
        stand_ins.into_iter().try_for_each(|row| visitor.visit(ExportedRow::Record(row)))?;
        let lines = audit_table::export_audit_lines(connection, &mut |sequence, body| {
            let is_intact =
                sequence <= state.log.sequence && decrypt_audit_line(&self.keys, sequence, &body).is_some();
            if is_intact { visitor.visit(ExportedRow::Line(sequence, body)) } else { Ok(()) }
        });
        tolerate_damage(&self.keys, lines).map(drop)
    }

    fn plan_export(&self, connection: &Connection) -> Result<ExportPlan> {
        let verified = self.read_digest(connection)?;
        let mut plan = ExportPlan { records: Vec::new(), sums: Vec::new(), gaps: ExportGaps::default() };
        for bucket in 0..BUCKET_COUNT {
            let findings = bucket_check::examine(connection, &self.keys, bucket, verified.sum_of(bucket))?;
            let mut sum = DigestSum::default();
            for (row, entry) in &findings.intact {
                let header = entry.header()?;
                sum = sum.plus(entry.element());
                plan.records.push((*row, header.kind, header.id));
                plan.gaps.unproven.extend((!findings.is_proven()).then_some(header));
            }
            plan.sums.push(sum);
            plan.gaps.unproven_buckets.extend((!findings.is_proven()).then_some(bucket));
            plan.gaps.damaged.extend(findings.damaged);
        }
        // As in a complete export, the token's record comes first, and objects keep the order of search results.
        plan.records.sort_unstable_by_key(|(row, kind, _)| (*kind as u8, *row));
        Ok(plan)
    }
}
