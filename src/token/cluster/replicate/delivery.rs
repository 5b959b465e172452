//! Decides what a replication of keys stores at the destination, and stores it.

use super::{CloneTransfer, PreparedCopy, build_prohibited_error};
use crate::Login;
use crate::audit::{Event, PendingAuditEntry};
use crate::objects::{closed, restrictions, trusted};
use crate::record_import::{ImportOutcome, ImportSource, RecordImporter};
use crate::records::login::check_login_valid;
use crate::rights::{RegainedRight, RightKind, RightsWatch, audit_with_rights};
use std::sync::Arc;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_model::object::restrictions::MergeAuthority;
use strongroom_model::token::Role;
use strongroom_store::{ReadRecords, RecordKind, RecordRow, WriteTransaction};

pub(super) struct KeyDelivery<'a> {
    pub copied: Vec<&'a PreparedCopy>,
    /// If nothing is copied: the keys that get new restrictions.
    pub restricted: Vec<Id>,
    restriction_rows: Vec<&'a RecordRow>,
    authority: MergeAuthority,
}

impl CloneTransfer<'_> {
    /// `restriction_rows` are all restrictions records of the source.
    pub(super) fn plan_delivery<'a>(
        &self,
        copies: &'a [PreparedCopy],
        restriction_rows: &'a [RecordRow],
    ) -> Result<KeyDelivery<'a>> {
        let store = &*self.destination.store;
        let copied: Vec<_> = copies.iter().filter(|copy| copy.result == ImportOutcome::Imported).collect();
        let authority = match self.destination.login.role {
            _ if copied.is_empty() => MergeAuthority::MayOnlyRestrict,
            Role::User => MergeAuthority::MayLift,
            _ => MergeAuthority::MayNotLift,
        };
        let mut delivery =
            KeyDelivery { copied, restricted: Vec::new(), restriction_rows: Vec::new(), authority };
        let keys = copies.iter().map(|copy| &copy.row);
        for (key, row) in restrictions::select_for_keys(store, restriction_rows, keys)? {
            if !delivery.copied.is_empty() {
                delivery.restriction_rows.push(row);
            } else if self.accepts_restrictions(key)?
                && restrictions::find_changed_key(store, row, authority)?.is_some()
            {
                delivery.restriction_rows.push(row);
                delivery.restricted.push(key);
            }
        }
        if !delivery.copied.is_empty() {
            for kept in copies.iter().filter(|copy| copy.result == ImportOutcome::LocalIsNewer) {
                self.check_no_activation_is_lost(kept)?;
            }
        }
        Ok(delivery)
    }

    /// A key that is closed at the destination obeys only its approvers there. One that was destroyed there has no owner whose
    /// right could be checked.
    fn accepts_restrictions(&self, key: Id) -> Result<bool> {
        let store = &*self.destination.store;
        let present = store.full_record(key)?.filter(|row| row.record.header.kind == RecordKind::Object);
        Ok(present.is_some_and(|row| !closed::is_closed(store, &row)))
    }
}

impl KeyDelivery<'_> {
    /// Returns one entry of the kind `event` for each key, with that key's ID.
    pub(super) fn audit_entries(&self, event: Event) -> impl Iterator<Item = (Id, PendingAuditEntry)> {
        let entry = move |id: Id| PendingAuditEntry::of(event).object(id);
        let copied = self.copied.iter().map(|copy| copy.row.record.header.id).map(move |id| (id, entry(id)));
        copied.chain(self.restricted.iter().map(move |id| (*id, entry(*id).detail("what", "restrictions"))))
    }

    /// Writes to the destination. `origin` is the source's name in the audit log.
    pub(super) fn store(
        &self,
        change: &mut WriteTransaction<'_>,
        login: &Arc<Login>,
        origin: &str,
    ) -> Result<Vec<RegainedRight>> {
        check_login_valid(change, login)?;
        let watch = RightsWatch::begin(change, login)?;
        restrictions::absorb(change, self.restriction_rows.iter().copied(), self.authority)?;
        let users = self.copied.iter().flat_map(|copy| &copy.grantees);
        let users = users.map(|user| (user.header.id, user.clone())).collect();
        let mut importer = RecordImporter::new(change, login, ImportSource::Clone(&users, None))?;
        for copy in &self.copied {
            if let ImportOutcome::Rejected(_) = importer.import(change, &copy.row, false)? {
                return Err(build_prohibited_error(
                    "a user with access to the key was changed at the destination in the meantime: try again",
                ));
            }
            if copy.is_distrusted {
                let header = copy.row.record.header;
                trusted::withdraw_trust(change, header.id, header.owner)?;
            }
        }
        let mut regained = watch.finish(change)?;
        regained.retain(|one| one.right != RightKind::Object);
        // The restrictions may also have affected a version that was not copied. The last entry takes such rights.
        let mut unaudited = regained.clone();
        let mut entries = self.audit_entries(Event::ReplicatedIn).peekable();
        while let Some((id, entry)) = entries.next() {
            let (id, is_last) = (id.to_string(), entries.peek().is_none());
            let own: Vec<_> = unaudited.extract_if(.., |one| is_last || one.id == id).collect();
            audit_with_rights(change, login, entry.detail("from", origin), &own)?;
        }
        Ok(regained)
    }
}
