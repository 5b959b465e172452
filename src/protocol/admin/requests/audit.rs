//! The requests of `strongroom audit`.
//!
//! The chunks of a listing or an export, concatenated, are stored audit lines that each end with a newline. A chunk may
//! end in the middle of a line.

use crate::admin::report::Output;
use strongroom_base::codec::{DecodeResult, Field, Fields, Reader, Writer};
use strongroom_model::audit::chain::AuditChainReport;

requests! {
    /// Sends the selected entries, oldest first.
    ListAuditEntries as "list_audit_entries" {
        selection as "selection": AuditSelection,
        /// Sends only this many of the newest.
        last as "last": Option<usize>,
    } -> (), "audit list", ReadLog, Reads;

    /// Sends the selected entries as they are recorded, until the client disconnects. Earlier entries are sent only if the
    /// selection has `since`.
    FollowAuditLog as "follow_audit_log" {
        selection as "selection": AuditSelection,
    } -> (), "audit follow", ReadLog, Reads;

    /// Appends a checkpoint, and sends the entries from the number `from` up to that checkpoint.
    ExportAuditLog as "export_audit_log" {
        from as "from": u64,
        /// Whether unreadable entries are skipped.
        partial as "partial": Option<bool>,
    } -> ExportedEntries, "audit export", ReadLog, Reads;

    /// Verifies the host's audit log.
    VerifyAuditLog as "verify_audit_log" {
        /// The sequence number and hash of an entry that the log should contain.
        against as "against": Option<(u64, [u8; 32])>,
    } -> AuditVerdict, "audit verify", ReadLog, Reads, NoLoginOnHost;

    /// Returns what a client needs to verify an export.
    DescribeAuditLog as "describe_audit_log" {} -> AuditLogInfo, "audit key", ReadLog, Reads, NoLoginOnHost;

    /// Removes old entries. The other arguments are the fields of a [`strongroom_model::audit::ExportProof`].
    PruneAuditLog as "prune_audit_log" {
        /// A time in the format of audit entries.
        before as "before": String,
        first as "first": u64,
        tip as "tip": (u64, [u8; 32]),
        digest as "digest": [u8; 32],
        /// Whether the log is damaged, and is removed up to the export's end. `before` is then ignored.
        damaged as "damaged": Option<bool>,
    } -> Output, "audit prune", PruneLog, Changes;
}

strongroom_base::records! {
    AuditLogInfo {
        /// The Ed25519 public key that verifies checkpoints.
        key as "key": [u8; 32],
        /// The sequence number of the first entry that has not been pruned.
        first as "first": u64,
    }

    #[derive(Default)]
    ExportedEntries {
        entries as "entries": u64,
        /// The sequence numbers of the first and the last entry, or 0 if there are none.
        first as "first": u64,
        last as "last": u64,
    }

    /// The fields of an [`AuditChainReport`].
    AuditVerdict {
        entries as "entries": u64,
        first as "first": u64,
        last as "last": u64,
        checkpoints as "checkpoints": u64,
        signed as "signed": u64,
        /// `None` if there are none.
        approved_acts as "approved_acts": Option<u64>,
        faults as "faults": Vec<String>,
        /// Whether the log contains the entry `against`. `None` if the request named none.
        continues as "continues": Option<bool>,
    }
}

impl From<AuditChainReport> for AuditVerdict {
    fn from(report: AuditChainReport) -> AuditVerdict {
        let AuditChainReport {
            entries,
            first,
            tip,
            checkpoints,
            signed,
            approved_acts,
            faults,
            reused_approvals,
        } = report;
        let approved_acts = Some(approved_acts).filter(|count| *count > 0);
        AuditVerdict {
            entries,
            first,
            last: tip.sequence,
            checkpoints,
            signed,
            approved_acts,
            faults: [faults, reused_approvals].concat(),
            continues: None,
        }
    }
}

/// The criteria that a host applies to its entries. A field that is `None` matches everything.
#[derive(Clone, Default)]
pub struct AuditSelection {
    /// The earliest time, in the format of audit entries.
    pub since: Option<String>,
    pub event: Option<String>,
    /// A user's name or id.
    pub about: Option<String>,
    pub object: Option<String>,
    /// The id of an administrative request.
    pub request: Option<String>,
}

/// Unlike a record, a selection rejects unknown fields: a host must not ignore a criterion.
impl Field for AuditSelection {
    fn write(&self, to: &mut Writer) {
        let AuditSelection { since, event, about, object, request } = self;
        super::write_arguments(
            to,
            &[("since", since), ("event", event), ("about", about), ("object", object), ("request", request)],
        );
    }

    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        let mut fields = Fields::read(from)?;
        let selection = AuditSelection {
            since: fields.take("since")?,
            event: fields.take("event")?,
            about: fields.take("about")?,
            object: fields.take("object")?,
            request: fields.take("request")?,
        };
        fields.check_fully_consumed().map(|()| selection)
    }
}
