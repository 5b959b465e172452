//! Writes a snapshot of the token into a backup's stream, and checks its audit log as a restore will.

use super::stream::{HashingFile, StreamEncryptor};
use super::{gaps, rows};
use crate::audit::chain::ChainVerifier;
use strongroom_base::error::{Error, Result};
use strongroom_base::format::hex;
use strongroom_crypto::Secret;
use strongroom_model::Id;
use strongroom_model::backup::{BackupFormat, BackupGaps, BackupHeader};
use strongroom_store::{
    ExportGaps, ExportVerifier, ExportedRow, PartialExportVisitor, RecordRow, Store, TokenIdentity,
};

/// A backup that has been written and synced, but is not in the audit log yet.
pub(super) struct WrittenBackup {
    pub header: BackupHeader,
    pub bytes: u64,
    pub records: u64,
}

pub(super) struct BackupWriter<'a> {
    store: &'a Store,
    /// It gets its audit tip and its gaps from the snapshot.
    header: BackupHeader,
    gaps: BackupGaps,
    backup_key: &'a Secret,
    chain: ChainVerifier,
    /// The file until the header is written, and the stream afterwards.
    out: Option<HashingFile>,
    stream: Option<(StreamEncryptor, ExportVerifier)>,
    records: u64,
    lines: u64,
    progress: &'a mut dyn FnMut(u64, u64),
}

impl<'a> BackupWriter<'a> {
    pub(super) fn new(
        store: &'a Store,
        header: BackupHeader,
        backup_key: &'a Secret,
        audit_key: Option<[u8; 32]>,
        out: HashingFile,
        progress: &'a mut dyn FnMut(u64, u64),
    ) -> BackupWriter<'a> {
        let chain = ChainVerifier::for_complete_log(header.token.clone(), audit_key);
        BackupWriter {
            store,
            header,
            gaps: BackupGaps::default(),
            backup_key,
            chain,
            out: Some(out),
            stream: None,
            records: 0,
            lines: 0,
            progress,
        }
    }

    /// Fails with `DeviceError` if anything is damaged.
    pub(super) fn write_complete(mut self) -> Result<WrittenBackup> {
        let store = self.store;
        store.export(&mut |row| self.visit(row))?;
        self.finish()
    }

    /// Leaves out what is damaged. `log_faults` are those that the audit log is known to have.
    pub(super) fn write_intact(mut self, log_faults: Vec<String>) -> Result<WrittenBackup> {
        let store = self.store;
        self.gaps.audit_log = log_faults;
        store.export_intact(&mut self)?;
        self.finish()
    }

    fn begin(&mut self, identity: &TokenIdentity) -> Result<()> {
        let mut check = ExportVerifier::new(identity)?;
        let tip = check.expected_audit_tip();
        (self.header.sequence, self.header.hash) = (tip.sequence, hex(&tip.hash));
        if self.gaps != BackupGaps::default() {
            (self.header.format, self.header.lacks) = (BackupFormat::Partial, Some(self.gaps.clone()));
        }
        if self.header.has_damaged_log() {
            check.allow_audit_gaps();
        }
        let mut out = self.out.take().ok_or(Error::GeneralError)?;
        out.write(&self.header.encode()?)?;
        self.stream = Some((StreamEncryptor::new(out, self.backup_key)?, check));
        Ok(())
    }

    fn finish(self) -> Result<WrittenBackup> {
        let (stream, check) = self.stream.ok_or(Error::GeneralError)?;
        let faults = self.chain.finish(Some(check.expected_audit_tip())).faults;
        if let Some(fault) = faults.first().filter(|_| !self.header.has_damaged_log()) {
            return Err(
                Error::DeviceError.because(format_args!("the audit log failed verification: {fault}"))
            );
        }
        Ok(WrittenBackup { header: self.header, bytes: stream.finish()?, records: self.records })
    }
}

impl PartialExportVisitor for BackupWriter<'_> {
    fn fill_gaps(&mut self, found: &ExportGaps, ids: &[Id]) -> Result<Vec<RecordRow>> {
        let (stand_ins, gaps) = gaps::fill_gaps(self.store, found, ids)?;
        self.gaps = BackupGaps { audit_log: std::mem::take(&mut self.gaps.audit_log), ..gaps };
        Ok(stand_ins)
    }

    fn visit(&mut self, row: ExportedRow) -> Result<()> {
        if let ExportedRow::TokenIdentity(identity) = &row {
            self.begin(identity)?;
        }
        let (stream, check) = self.stream.as_mut().ok_or(Error::GeneralError)?;
        rows::write_row(stream, &row)?;
        match row {
            ExportedRow::TokenIdentity(_) => return Ok(()),
            ExportedRow::Record(_) => self.records += 1,
            ExportedRow::Line(sequence, body) => {
                self.chain.verify_line(&check.verified_audit_line(sequence, &body)?);
                self.lines += 1;
            }
        }
        (self.progress)(
            self.records + self.lines,
            check.expected_record_count() + check.expected_audit_tip().sequence,
        );
        Ok(())
    }
}
