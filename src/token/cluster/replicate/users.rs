//! Copies a user to a clone, without their objects.

use super::{CloneTransfer, Replication, build_other_quorum_error, build_prohibited_error};
use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::policy::Operation;
use crate::record_import::{ImportOutcome, ImportSource, RecordImporter};
use crate::records::login::check_login_valid;
use crate::records::token::ReadTokenRecord;
use crate::records::user::{ReadUsers, User, build_no_such_user_error};
use crate::resets::reset_key::{ResetKey, load_reset_key};
use crate::rights::{RightsWatch, audit_with_rights};
use crate::transaction::WriteDurability;
use crate::{Access, Login, Token};
use std::collections::BTreeMap;
use std::sync::Arc;
use strongroom_base::error::Result;
use strongroom_model::approval::acts;
use strongroom_model::config::ResetPolicy;
use strongroom_model::token::Role;
use strongroom_store::{ReadRecords, WriteTransaction};

impl Token {
    /// Copies a user, including the password but not the objects, to another token. The caller must be an officer
    /// logged in at both tokens.
    ///
    /// Fails with `ArgumentsBad` if there is no such user. Fails with `ActionProhibited` as for objects, if the name is
    /// taken at the destination, or if the user has different keys there that still protect objects.
    pub fn replicate_user(
        &self,
        access: Access<'_>,
        name: &str,
        to: &Token,
        destination: Access<'_>,
    ) -> Result<Replication> {
        let officer = Self::require_officer(access, Operation::ManageUsers)?;
        Self::require_officer(destination, Operation::ManageUsers)?;
        let transfer = self.begin_transfer(access, to, destination)?;
        let user = transfer.source.store.user_named(name)?.ok_or_else(|| build_no_such_user_error(name))?;
        let id = user.header.id;
        let row = transfer.reencrypt_for_destination(
            &transfer.source.store.full_record(id)?.ok_or_else(|| build_no_such_user_error(name))?,
        )?;
        let present = transfer.destination.store.full_record(id)?;
        // The destination's user record may differ from the source's, because the record was adapted to the destination
        // when it was first copied.
        let import_outcome = transfer.decide_import_outcome(present.as_ref(), &row)?;
        if let Some(refusal) = import_outcome.to_error() {
            return Err(refusal);
        }
        if import_outcome == ImportOutcome::Unchanged {
            return Ok(Replication { outcomes: vec![import_outcome], ..Replication::default() });
        }
        let policy = transfer.source.store.reset_policy()?;
        if transfer.destination.store.reset_policy()? != policy {
            return Err(build_prohibited_error("the tokens have different reset policies"));
        }
        if transfer.bypasses_quorum()? {
            return Err(build_other_quorum_error("users"));
        }
        let build_name_error =
            || build_prohibited_error(format_args!("the destination has another user named {}", user.name));
        // Check this before the approval is spent.
        if transfer.destination.store.user_named(&user.name)?.is_some_and(|other| other.header.id != id) {
            return Err(build_name_error());
        }
        let import_note = PendingAuditEntry::of(Event::ReplicatedIn)
            .user(user.audit_principal())
            .detail("from", self.audit_origin_name(&transfer.source.store)?);
        let reset = self.audit_user_export(&transfer, officer, policy, &user)?;
        let regained = to.write(&transfer.destination.store, WriteDurability::AsConfigured, |change| {
            check_login_valid(change, transfer.destination.login)?;
            let (before, watch) = (change.user(id)?, RightsWatch::begin(change, transfer.destination.login)?);
            let users = BTreeMap::new();
            let origin = ImportSource::Clone(&users, reset);
            match RecordImporter::new(change, transfer.destination.login, origin)?
                .import(change, &row, false)?
            {
                ImportOutcome::Imported => {
                    before.map_or(Ok(()), |before| check_objects_stay_readable(change, &before))?;
                    let regained = watch.finish(change)?;
                    audit_with_rights(change, transfer.destination.login, import_note, &regained)?;
                    Ok(regained)
                }
                ImportOutcome::Rejected(_) => Err(build_name_error()),
                ImportOutcome::Unchanged | ImportOutcome::LocalIsNewer | ImportOutcome::Destroyed => {
                    Ok(Vec::new())
                }
            }
        })?;
        to.verifiers.write().clear_passwords();
        Ok(Replication { outcomes: vec![ImportOutcome::Imported], regained, ..Replication::default() })
    }

    /// Writes the source's audit entry for copying a user. With reset policy `keeps`, returns the source's reset key,
    /// under which the user's keys are escrowed.
    fn audit_user_export(
        &self,
        transfer: &CloneTransfer<'_>,
        officer: &Arc<Login>,
        policy: ResetPolicy,
        user: &User,
    ) -> Result<Option<ResetKey>> {
        let to = transfer.to.audit_origin_name(&transfer.destination.store)?;
        let note = PendingAuditEntry::of(Event::ReplicatedOut).user(user.audit_principal()).detail("to", &to);
        self.write_act(&transfer.source.store, WriteDurability::AsConfigured, |change| {
            check_login_valid(change, officer)?;
            self.require_officers_approval(change, Some(officer), || {
                acts::USER_REPLICATE.with(&[
                    &user.name_and_id(),
                    &user.role_name(),
                    &transfer.describe_destination(&to),
                ])
            })?;
            change.audit(Some(officer), note)?;
            match policy {
                ResetPolicy::Keeps => load_reset_key(change, officer).map(Some),
                _ => Ok(None),
            }
        })
    }
}

/// Fails with `ActionProhibited` if the user's new keys cannot decrypt the objects encrypted for the previous keys.
fn check_objects_stay_readable(change: &WriteTransaction<'_>, before: &User) -> Result<()> {
    let id = before.header.id;
    let Some(user) = change.user(id)?.filter(|user| user.role == Role::User) else { return Ok(()) };
    if user.earlier_keys.can_decrypt(&user.public, &before.public)
        || change.objects_granted_to(id)?.is_empty()
    {
        return Ok(());
    }
    Err(build_prohibited_error(format_args!(
        "cannot replace user {0}: the user has different keys at the destination, and some objects there can only \
         be decrypted with those keys. {0} can still copy keys to the destination with `strongroom key replicate`",
        user.name
    )))
}
