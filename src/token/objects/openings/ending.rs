//! Ends openings, wipes their keys, and audits each end with its number of uses.

use super::build_audit_entry;
use super::grounds::record_closing;
use super::opening::{EndReason, Opening};
use crate::approvals::remove_request;
use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::objects::restrictions::{first_version_id, load_for_series};
use crate::records::object::{DecryptedObject, load_version_headers};
use crate::transaction::WriteDurability;
use crate::{Access, Login, Token};
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::approval::acts;
use strongroom_model::token::Handle;
use strongroom_protocol::admin::requests::openings::ClosedOpenings;
use strongroom_store::{ReadRecords, Store};

impl Token {
    /// Closes a key at this host for all clients, and withdraws the requests to open it. The active version stands for all
    /// those that the caller can see. With `only`, that concerns just
    /// the opening or request with this id. Anybody who can see the key may do so. The key is closed even if the audit
    /// log cannot be written.
    pub fn close_key(&self, access: Access<'_>, handle: Handle, only: Option<Id>) -> Result<ClosedOpenings> {
        let found = self.resolve_stored_key(access, handle)?;
        let versions = list_named_versions(&*self.store()?, access, &found)?;
        let closed = self.end_openings(access.login, EndReason::Closed, |opened, id| {
            versions.contains(&opened) && only.is_none_or(|only| only == id)
        })?;
        if only.is_none() {
            self.write(&*self.store()?, WriteDurability::OnDisk, |change| {
                versions.iter().try_for_each(|key| record_closing(change, *key))
            })?;
        }
        Ok(closed)
    }

    /// Ends the openings that this application has requested for a command, because its connection has ended.
    pub(crate) fn end_own_openings(&self) {
        let own = std::mem::take(&mut *self.own_openings.write());
        if !own.is_empty() {
            warn_if_unaudited(
                self.end_openings(None, EndReason::CommandEnded, |key, id| own.contains(&(key, id))),
            );
        }
    }

    /// Ends all openings, because the service stops. Their requests stay, so that an approver learns of the restart.
    pub fn end_all_openings(&self) {
        self.openings.read().open.iter().for_each(|opening| opening.end(EndReason::ServiceStopped));
        self.remove_ended_openings();
    }

    /// Ends the openings and requests for which `is_wanted` is true, given the ids of the key and of the request.
    fn end_openings(
        &self,
        actor: Option<&Arc<Login>>,
        reason: EndReason,
        is_wanted: impl Fn(Id, Id) -> bool,
    ) -> Result<ClosedOpenings> {
        let (ended, requests) = {
            let mut openings = self.openings.write();
            let requested = openings.requested.iter().map(|one| (one.revision.key_id(), one.statement.nonce));
            let requests: Vec<_> =
                requested.filter(|(key, id)| is_wanted(*key, *id)).map(|(_, id)| id).collect();
            requests.iter().for_each(|id| openings.forget_request(*id));
            let ended =
                openings.open.extract_if(.., |opening| is_wanted(opening.revision.key_id(), opening.id));
            (ended.collect::<Vec<_>>(), requests)
        };
        let openings = ended.iter().filter(|opening| opening.end_reason().is_none()).count();
        ended.iter().for_each(|opening| opening.end(reason));
        self.audit_ended_openings(actor, &ended)?;
        if !requests.is_empty() {
            self.write(&*self.store()?, WriteDurability::OnDisk, |change| {
                for id in &requests {
                    if remove_request(change, *id)? {
                        let entry = PendingAuditEntry::of(Event::ApprovalCanceled).detail("id", id);
                        change.audit(actor, entry.detail("act", acts::KEY_OPEN.name))?;
                    }
                }
                Ok(())
            })?;
        }
        Ok(ClosedOpenings { openings, requests: requests.len() })
    }

    /// Wipes the keys whose opening has ended, and the recipient keys of expired requests. A service calls this every
    /// second. The limits of an opening do not depend on that: each use checks them.
    pub fn remove_ended_openings(&self) {
        let open = {
            let mut openings = self.openings.write();
            openings.forget_expired_requests();
            openings.open.clone()
        };
        if open.is_empty() {
            return;
        }
        if let Ok(store) = self.store().inspect_err(Error::log) {
            // An unreadable file also fails the key's next use.
            for opening in &open {
                let _ = opening.confirm_revision(&store, None).inspect_err(Error::log);
            }
        }
        let has_ended = |opening: &mut Arc<Opening>| opening.end_reason().is_some();
        let ended: Vec<_> = self.openings.write().open.extract_if(.., has_ended).collect();
        warn_if_unaudited(self.audit_ended_openings(None, &ended));
    }

    fn audit_ended_openings(&self, actor: Option<&Arc<Login>>, ended: &[Arc<Opening>]) -> Result<()> {
        ended.iter().try_for_each(|opening| {
            let reason = opening.end_reason().unwrap_or(EndReason::Closed).name();
            let entry = build_audit_entry(Event::KeyClosed, opening).detail("reason", reason);
            let entry = entry.detail("uses", opening.counted_uses());
            self.record_audit_entry(entry.with_actor(actor.map(|login| login.audit_principal())))
        })
    }
}

/// Returns the id of `key`, and if it is the active version, those of the other versions that the caller can see.
fn list_named_versions(store: &Store, access: Access<'_>, key: &DecryptedObject) -> Result<Vec<Id>> {
    let id = key.header.id;
    let series = first_version_id(key.key.object(), id).unwrap_or(id);
    let active = load_for_series(store, series)?.and_then(|record| record.active_for(id.0));
    let mut versions = vec![id];
    if let Some(login) = access.login.filter(|_| active.map_or(series, |active| Id(active.id)) == id) {
        for header in load_version_headers(store, &[key.header.owner], series)? {
            versions.extend(store.load_key(header.id, login.user)?.map(|_| header.id));
        }
    }
    Ok(versions)
}

fn warn_if_unaudited<T>(result: Result<T>) {
    if let Err(error) = result {
        error.log();
        log::warn!("a key was closed, but the audit log could not record that: {error}");
    }
}
