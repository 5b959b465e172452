//! `strongroom emergency`: the remedies for lost key files, a damaged key, an invented quorum, and an officer who locks
//! all others or removes the approvers whom a key needs.
//!
//! They are for whoever has the token file and the seal key, and so could ignore the token's rules anyway. A service
//! never carries them out. None reveals a key, and each is audited and counted.

use crate::accounts::locks;
use crate::approvals::{Registry, limit_readmission};
use crate::audit::{AuditPrincipal, Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::objects::closed;
use crate::policy::Operation;
use crate::records::class::is_restrictions_record;
use crate::records::login::check_login_valid;
use crate::records::marks::Mark;
use crate::records::object::list_index_scopes;
use crate::records::user::{ReadUsers, build_no_such_user_error};
use crate::transaction::WriteDurability;
use crate::{Access, Token};
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_store::{DamagedRecord, ReadRecords, RecordHeader, RecordKind, WriteTransaction};

fn load_closed_key(records: &impl ReadRecords, id: Id) -> Result<RecordHeader> {
    let key = records.full_record(id)?.filter(|row| closed::is_closed(records, row));
    Ok(key
        .ok_or_else(|| Error::ArgumentsBad.because(format_args!("there is no closed key {id}")))?
        .record
        .header)
}

impl Token {
    /// Turns the officers' quorum off without its approval. Requires an officer. Fails with `ArgumentsBad` if there is
    /// none. On a single host, it also replaces a damaged record of the approvers by an empty one.
    ///
    /// In a cluster, this and the other remedies take effect here even without the majority, and then fail with `Pending`.
    pub fn force_quorum_off(&self, access: Access<'_>) -> Result<()> {
        self.write_remedy_as_officer("quorum-off", access, |change| {
            // A member repairs the record from its cluster.
            let was_damaged = change.member_id().is_none() && Registry::clear_if_damaged(change)?;
            let mut registry = Registry::load(change)?;
            if registry.quorum.take().is_none() && !was_damaged {
                return Err(Error::ArgumentsBad.because("the token has no officers' quorum"));
            }
            registry.generation += 1;
            registry.save(change)?;
            Ok(PendingAuditEntry::of(Event::QuorumChanged).detail("needs", "off"))
        })
    }

    /// Destroys one version of a closed key without its approvers. Requires an officer. Fails with `ArgumentsBad` if no
    /// closed key has this id.
    pub fn force_destruction(&self, access: Access<'_>, id: Id) -> Result<()> {
        self.write_remedy_as_officer("destroy-key", access, |change| {
            closed::record_generation(change, &load_closed_key(change, id)?)?;
            change.remove(RecordKind::Object, id)?;
            Ok(PendingAuditEntry::of(Event::Destroy).object(id))
        })
    }

    /// Returns whether a user's or a public object has this id, and is damaged. Restrictions and the other records that
    /// take a right away do not count: dropping one would give it back.
    fn has_damaged_object(&self, id: Id) -> Result<bool> {
        let store = self.store()?;
        let Some(DamagedRecord { header, .. }) = store.find_damaged_record(RecordKind::Object, id)? else {
            return Ok(false);
        };
        Ok(!is_restrictions_record(id) && list_index_scopes(&*store)?.contains(&header.owner))
    }

    /// Removes such an object from this host, so that it can be restored, and the token is sound again. Requires an officer.
    pub fn discard_damaged_object(&self, access: Access<'_>, id: Id) -> Result<()> {
        if !self.has_damaged_object(id)? {
            return Err(
                Error::ArgumentsBad.because(format_args!("{id} is intact, absent, or no user's object"))
            );
        }
        self.write_remedy_as_officer("destroy-key", access, |change| {
            change.discard_damaged_object(id)?;
            Ok(PendingAuditEntry::of(Event::Destroy).object(id).detail("damaged", "true"))
        })
    }

    /// Lets one version of a closed key accept the approvers who were removed so far, until its approvers next change. Requires an
    /// officer, and fails like [`Token::force_destruction`].
    pub fn force_readmission(&self, access: Access<'_>, id: Id) -> Result<()> {
        self.write_remedy_as_officer("readmit", access, |change| {
            let generation = closed::generation(&load_closed_key(change, id)?);
            Mark::Readmitted(id).raise(change, u64::from(generation) + 1)?;
            limit_readmission(change, id)?;
            Ok(PendingAuditEntry::of(Event::Modify).object(id).detail("removed_approvers", "readmitted"))
        })
    }

    /// Unlocks an officer by their own password, which is an encoded credential. Fails with `PinIncorrect`, and with
    /// `ArgumentsBad` unless `name` is a locked officer.
    pub fn force_unlock(&self, name: &str, password: &[u8]) -> Result<()> {
        self.check_opens_file_itself()?;
        let officer = self.verify_locked_officer(name, password)?;
        self.write_remedy("unlock", officer.audit_principal(), |change| {
            let user = change.user(officer.header.id)?.ok_or_else(|| build_no_such_user_error(name))?;
            if user.credential_version != officer.credential_version {
                return Err(Error::PinIncorrect);
            }
            locks::unlock(change, user)?;
            Ok(PendingAuditEntry::of(Event::Unlocked).user(officer.audit_principal()))
        })
    }

    /// Returns how often a remedy was used, at any host.
    pub fn emergency_count(&self) -> Result<u64> {
        Mark::Emergencies.read(&*self.store()?)
    }

    fn check_opens_file_itself(&self) -> Result<()> {
        match self.is_application {
            true => Err(Error::ActionProhibited.because("a service never carries out an emergency command")),
            false => Ok(()),
        }
    }

    fn write_remedy_as_officer(
        &self,
        name: &str,
        access: Access<'_>,
        remedy: impl FnOnce(&mut WriteTransaction<'_>) -> Result<PendingAuditEntry>,
    ) -> Result<()> {
        let officer = Self::require_officer(access, Operation::ManageUsers)?;
        self.write_remedy(name, officer.audit_principal(), |change| {
            check_login_valid(change, officer)?;
            remedy(change)
        })
    }

    /// Runs `remedy`, which returns the entry that describes its change.
    fn write_remedy(
        &self,
        name: &str,
        officer: AuditPrincipal,
        remedy: impl FnOnce(&mut WriteTransaction<'_>) -> Result<PendingAuditEntry>,
    ) -> Result<()> {
        self.check_opens_file_itself()?;
        // The approvers' files and the cluster's majority can be lost together, and `cluster recover` needs approval.
        self.write(&*self.store()?, WriteDurability::Revocation(0), |change| {
            let entry = remedy(change)?;
            Mark::Emergencies.increment(change)?;
            let emergency = PendingAuditEntry::of(Event::Emergency).detail("act", name);
            [emergency, entry]
                .into_iter()
                .try_for_each(|entry| change.append_audit_entry(entry.with_actor(Some(officer.clone()))))
        })
    }
}
