//! Looks for damage in the token file, and repairs what can be repaired without a person.
//!
//! A member takes copies from etcd, which `replication` fetches. A single host can only write again the records whose
//! authenticated header says everything. Nothing here changes an entry of the audit log.

use crate::Token;
use crate::accounts::reconciliation::may_hold_unique_data;
use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::objects::restrictions::find_unreadable;
use crate::records::class::RecordClass;
use crate::records::{client, host};
use crate::transaction::WriteDurability;
use std::collections::BTreeSet;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_store::sync_lock::{MemberSyncState, MemberSyncStatus, read_status};
use strongroom_store::{
    BodyKey, BucketFindings, BucketRepair, DamagedRecord, KnownDamage, RecordHeader, RecordRow, Store,
    WriteTransaction,
};

/// What is still damaged after a check.
#[derive(Default)]
pub struct RemainingDamage {
    pub records: Vec<DamagedRecord>,
    /// Whether a bucket has no list, so that it is unknown what is missing from it.
    pub has_unproven_bucket: bool,
    /// Whether a key has the restrictions that stand in for unreadable ones.
    pub has_stand_ins: bool,
    /// The faults of the file's pages, of its own rows and of the audit log.
    pub faults: Vec<String>,
    pub known: KnownDamage,
}

impl Token {
    /// Returns the damage that any process has met. It reads one small file.
    pub fn known_damage(&self) -> KnownDamage {
        KnownDamage::read(self.path())
    }

    /// Returns whether this host should leave its clients to another member, which is up to date and reports no damage.
    pub fn yields_to_sound_member(&self) -> bool {
        let is_sound = |peer: &MemberSyncStatus| {
            matches!(peer.standing, MemberSyncState::InSync | MemberSyncState::Differs) && !peer.is_damaged
        };
        self.known_damage().fails_calls()
            && read_status(self.path()).is_some_and(|status| status.members.iter().any(is_sound))
    }

    /// Call this after [`Token::verify`] has found no fault. Forgets the known damage, and writes the missing lists.
    pub fn record_sound_file(&self) -> Result<()> {
        KnownDamage::update(self.path(), |known| *known = KnownDamage::default());
        let store = self.store()?;
        if store.read_only() {
            return Ok(());
        }
        check_buckets(&store, &store.list_buckets_without_list()?, &mut || {}).map(drop)
    }

    /// Reads the whole file, updates the known damage, and makes the repairs that need no other host. It calls `pause`
    /// between its transactions, which are short except for SQLite's check of the pages.
    pub fn check_for_damage(&self, pause: &mut dyn FnMut()) -> Result<RemainingDamage> {
        let store = self.store()?;
        let findings = self.check_and_rewrite(&store, &store.list_used_buckets()?, pause)?;
        let mut faults = self.check_file(&store)?;
        pause();
        // The token's record has the key of the log.
        if let Ok(log) = self.verify_audit_log_with_pauses(None, pause).inspect_err(Error::log) {
            KnownDamage::update(self.path(), |known| known.audit_log = !log.chain_report.faults.is_empty());
            faults.extend(log.chain_report.faults.iter().map(|fault| format!("audit log: {fault}")));
        }
        Ok(RemainingDamage {
            has_unproven_bucket: findings.iter().any(|one| !one.is_proven()),
            has_stand_ins: find_unreadable(&*store)
                .inspect_err(Error::log)
                .is_ok_and(|keys| !keys.is_empty()),
            records: findings.into_iter().flat_map(|one| one.damaged).collect(),
            faults,
            known: self.known_damage(),
        })
    }

    /// Like [`Token::check_for_damage`], but reads only what is known as damaged, and not the audit log.
    pub fn recheck_known_damage(&self) -> Result<()> {
        let (store, known) = (self.store()?, self.known_damage());
        self.check_and_rewrite(&store, &known.buckets, &mut || {})?;
        if known.file { self.check_file(&store).map(drop) } else { Ok(()) }
    }

    fn check_file(&self, store: &Store) -> Result<Vec<String>> {
        let mut faults = store.check_pages()?;
        faults.extend(host::load_host_identity(store).err().map(|error| error.to_line()));
        KnownDamage::update(self.path(), |known| known.file = !faults.is_empty());
        Ok(faults)
    }

    fn check_and_rewrite(
        &self,
        store: &Store,
        buckets: &BTreeSet<u16>,
        pause: &mut dyn FnMut(),
    ) -> Result<Vec<BucketFindings>> {
        let mut findings = check_buckets(store, buckets, pause)?;
        let damaged = findings.iter().flat_map(|one| &one.damaged);
        let is_empty = |one: &&DamagedRecord| one.is_listed && has_no_content(&one.header);
        let empty: Vec<_> = damaged.filter(is_empty).map(|one| one.header).collect();
        if !empty.is_empty() && !store.read_only() && store.member_id()?.is_none() {
            self.write(store, WriteDurability::OnDisk, |change| {
                empty.iter().try_for_each(|header| rewrite(change, header))
            })?;
            findings = check_buckets(store, &findings.iter().map(|one| one.bucket).collect(), pause)?;
        }
        Ok(findings)
    }
}

fn has_no_content(header: &RecordHeader) -> bool {
    matches!(RecordClass::of(header), RecordClass::LogoutCounter | RecordClass::Mark | RecordClass::Tombstone)
}

fn rewrite(change: &mut WriteTransaction<'_>, header: &RecordHeader) -> Result<()> {
    match RecordClass::of(header) {
        RecordClass::Tombstone => {
            change.rewrite_damaged_record(header.kind, header.id, BodyKey::Seal, b"")?
        }
        _ => client::rewrite_damaged_counter(change, header.id)?,
    }
    audit_repair(change, header.id, "header")
}

/// Replaces a bucket's damaged records by other members' `copies`, as far as that can lose no withdrawal. Returns the ids
/// of the repaired records.
pub fn repair_from_copies(
    change: &mut WriteTransaction<'_>,
    bucket: u16,
    copies: &[RecordRow],
) -> Result<Vec<Id>> {
    let BucketRepair { repaired, had_strays } = change.repair_bucket(bucket, copies, may_hold_unique_data)?;
    if had_strays {
        audit_rebuilt_bucket(change, bucket)?;
    }
    repaired.iter().try_for_each(|id| audit_repair(change, *id, "cluster"))?;
    Ok(repaired)
}

fn audit_repair(change: &mut WriteTransaction<'_>, id: Id, source: &str) -> Result<()> {
    change.append_audit_entry(PendingAuditEntry::of(Event::Repaired).object(id).detail("from", source))
}

/// Like [`Store::check_buckets`]. Whatever it rebuilds because it was altered, it logs and audits.
pub fn check_buckets(
    store: &Store,
    buckets: &BTreeSet<u16>,
    pause: &mut dyn FnMut(),
) -> Result<Vec<BucketFindings>> {
    store.check_buckets(buckets, audit_rebuilt_bucket, pause)
}

fn audit_rebuilt_bucket(change: &mut WriteTransaction<'_>, bucket: u16) -> Result<()> {
    log::warn!(
        "digest bucket {bucket} of the token file was altered, and is rebuilt from authenticated data"
    );
    change.append_audit_entry(
        PendingAuditEntry::of(Event::Repaired).detail("bucket", bucket).detail("from", "digest"),
    )
}
