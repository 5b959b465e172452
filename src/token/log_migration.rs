//! Turns into records what releases up to 0.4.0 keep only in the audit log, which is local to a host and can be pruned.
//!
//! An older build may write to the token at any time, so the migration runs before each act that depends on these
//! records, before a pruning, and when a member starts. It only ever takes rights away.

use crate::Token;
use crate::approvals::record_earlier_removal;
use crate::audit::{AuditEntry, Event, MARKED_DETAIL, hash_line};
use crate::audit_log::{for_each_line, removed_approver};
use crate::objects::rotation::undecrypted::find_first_version_id;
use crate::objects::{restrictions, trusted};
use crate::records::marks::Mark;
use crate::transaction::WriteDurability;
use std::collections::{BTreeMap, BTreeSet};
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_model::approval::Fingerprint;
use strongroom_model::object::restrictions::ListedVersion;
use strongroom_store::{ReadRecords, Store, WriteTransaction, skip_if_tampered};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Withdrawal {
    Lock(Id),
    Distrust(Id),
    Client(Id),
    Approver(Fingerprint),
}

impl Withdrawal {
    /// Returns the withdrawal that an entry is about, and whether it makes it rather than ends it.
    fn of(entry: &AuditEntry) -> Option<(Withdrawal, bool)> {
        let is = |event: Event| entry.event == event.name();
        let object = || Id::parse(entry.objects.first()?.as_bytes());
        // The entry of an automatic lockout has no actor.
        if is(Event::Locked) && entry.actor.is_some() || is(Event::Unlocked) {
            Some((Withdrawal::Lock(Id::parse(entry.user.as_ref()?.id.as_bytes())?), is(Event::Locked)))
        } else if is(Event::ClientRevoked) {
            Some((Withdrawal::Client(object()?), true))
        } else if let Some(trusted) = entry.details.get("trusted") {
            Some((Withdrawal::Distrust(object()?), trusted == "false"))
        } else {
            Some((Withdrawal::Approver(removed_approver(entry)?), true))
        }
    }

    /// Returns the mark that exists once the entry with this hash needs no migration.
    fn proof<'a>(&'a self, entry: &'a [u8; 32]) -> Mark<'a> {
        match self {
            Withdrawal::Lock(_) | Withdrawal::Distrust(_) => Mark::Migrated(entry),
            Withdrawal::Client(id) => Mark::RevokedClient(*id),
            Withdrawal::Approver(key) => Mark::RemovedApprover(&key.0),
        }
    }

    fn record(self, change: &mut WriteTransaction<'_>, entry: &[u8; 32]) -> Result<()> {
        match self {
            _ if self.proof(entry).read(change)? > 0 => {}
            Withdrawal::Lock(user) => Mark::Lock(user).switch(change, true)?,
            // An officer may have trusted it again at another host.
            Withdrawal::Distrust(object) if trusted::is_stored_as_trusted(change, object) => {}
            Withdrawal::Distrust(object) => Mark::Distrust(object).switch(change, true)?,
            Withdrawal::Client(_) => {}
            Withdrawal::Approver(key) => return record_earlier_removal(change, key),
        }
        self.proof(entry).raise(change, 1)
    }
}

/// The logged versions of each key, under the id of its earliest version that the log names.
#[derive(Default)]
struct Rotations {
    keys: BTreeMap<Id, BTreeSet<ListedVersion>>,
    earliest: BTreeMap<Id, Id>,
}

impl Rotations {
    fn add(&mut self, entry: &AuditEntry) -> Option<()> {
        let from = Id::parse(entry.details.get("from")?.as_bytes())?;
        let (id, number) =
            (Id::parse(entry.objects.first()?.as_bytes())?, entry.details.get("version")?.parse().ok()?);
        let earliest = *self.earliest.get(&from).unwrap_or(&from);
        self.earliest.insert(id, earliest);
        let was_activated = !entry.details.contains_key("begins");
        self.keys.entry(earliest).or_default().insert(ListedVersion { number, id: id.0, was_activated });
        Some(())
    }

    /// Returns the versions that the records lack, with the id of their key's first version.
    fn find_unlisted(
        self,
        store: &Store,
        migration: Migration,
    ) -> Result<Vec<(Id, BTreeSet<ListedVersion>)>> {
        if self.keys.is_empty() {
            return Ok(Vec::new());
        }
        let Some(records) = migration.tolerate(restrictions::load_all(store).map(Some))? else {
            return Ok(Vec::new());
        };
        let mut series_of = BTreeMap::new();
        for (series, record) in &records {
            let ids = record.listed_versions().map(|listed| listed.id).chain(record.active_version_id());
            series_of.extend(ids.chain([series.0]).map(|id| (Id(id), *series)));
        }
        let mut unlisted = Vec::new();
        for (earliest, mut versions) in self.keys {
            let ids = || versions.iter().map(|version| Id(version.id)).chain([earliest]);
            let mut series = ids()
                .find_map(|id| series_of.get(&id).copied())
                .or(versions.first().filter(|version| version.number == 2).map(|_| earliest));
            let mut rows = ids().filter_map(|id| migration.tolerate(store.full_record(id)).transpose());
            if series.is_none()
                && let Some(row) = rows.next()
            {
                series = migration.tolerate(find_first_version_id(store, &row?))?;
            }
            let Some(series) = series else { continue };
            versions.retain(|version| records.get(&series).is_none_or(|record| record.lacks(*version)));
            unlisted.extend((!versions.is_empty()).then_some((series, versions)));
        }
        Ok(unlisted)
    }
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Migration {
    /// Passes over rotations if a record is damaged, which must not prevent a restore or the removal of an approver.
    /// A damaged key affects only itself, but a damaged restrictions record affects all keys. The store reports a
    /// failed read of the disk as damage too.
    Usual,
    /// Fails instead, because the entries are about to be deleted.
    Complete,
    /// For a log that came from a backup, whose marks a restore does not take.
    AdoptedLog,
}

impl Migration {
    fn tolerate<T>(self, read: Result<Option<T>>) -> Result<Option<T>> {
        if self == Migration::Complete { read } else { skip_if_tampered(read) }
    }
}

impl Token {
    /// Reads the whole log, and writes the records that are missing, if there are any.
    pub fn migrate_audit_log(&self) -> Result<()> {
        self.migrate_entries(Migration::Usual)
    }

    pub(crate) fn migrate_entries(&self, migration: Migration) -> Result<()> {
        let store = self.store()?;
        let (mut withdrawals, mut rotations) = (BTreeMap::new(), Rotations::default());
        for_each_line(&store, 1, |_, line| {
            let Some((line, entry)) = line.zip(line.and_then(AuditEntry::parse)) else { return Ok(true) };
            match Withdrawal::of(&entry) {
                Some((withdrawal, false)) => drop(withdrawals.remove(&withdrawal)),
                Some(_)
                    if migration != Migration::AdoptedLog && entry.details.contains_key(MARKED_DETAIL) => {}
                Some((withdrawal, true)) => drop(withdrawals.insert(withdrawal, hash_line(line))),
                None if entry.event == Event::Rotate.name() => drop(rotations.add(&entry)),
                None => {}
            }
            Ok(true)
        })?;
        withdrawals.retain(|withdrawal, entry| !matches!(withdrawal.proof(entry).read(&*store), Ok(1..)));
        let unlisted = rotations.find_unlisted(&store, migration)?;
        if withdrawals.is_empty() && unlisted.is_empty() {
            return Ok(());
        }
        self.write(&store, WriteDurability::OnDisk, |change| {
            withdrawals.iter().try_for_each(|(withdrawal, entry)| withdrawal.record(change, entry))?;
            unlisted.iter().try_for_each(|(series, versions)| {
                restrictions::update(change, *series, |record, author| {
                    versions.iter().rev().for_each(|version| record.list_version(author, *version));
                })
            })
        })?;
        self.refresh_cache(&store)
    }
}
