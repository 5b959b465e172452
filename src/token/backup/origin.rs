//! Determines which host created a backup. The token id is not enough: clones (independent copies) of a token share it,
//! and may write their backups to the same directory.
//!
//! The backup's header names the creating host by its host identity, which clones do not share. Members of a cluster
//! have the same contents, so each treats the others' backups as its own. Older Strongroom versions did not name the
//! host; for their backups the audit log decides. When in doubt, a backup is attributed to another host, and so is not
//! pruned.

use crate::Token;
use crate::audit::{AuditEntry, Event, hash_line};
use crate::audit_log::for_each_entry;
use crate::records::host::{self, HostIdentity};
use std::cell::OnceCell;
use std::collections::BTreeSet;
use strongroom_base::error::Result;
use strongroom_base::format::hex;
use strongroom_model::Id;
use strongroom_model::backup::{BackupOrigin, BackupSource};
use strongroom_store::{ReadRecords, RecordKind, Store};

impl Token {
    /// Returns the origin of each backup. If this host has no token, all belong to another one.
    pub fn classify_backups(&self, sources: &[BackupSource]) -> Result<Vec<BackupOrigin>> {
        if !self.file_exists() {
            return Ok(vec![BackupOrigin::OtherToken; sources.len()]);
        }
        let store = self.store()?;
        let classifier = BackupOriginClassifier::new(self, &store)?;
        sources.iter().map(|source| classifier.classify(source)).collect()
    }
}

/// Classifies backups by their origin.
pub(super) struct BackupOriginClassifier<'a> {
    store: &'a Store,
    own: Option<HostIdentity>,
    /// The ids of this host and of the other members of its cluster.
    hosts: BTreeSet<String>,
    is_member: bool,
    /// Cached sequence number of the audit entry that created this host's identity.
    identity_start: OnceCell<Option<u64>>,
}

impl<'a> BackupOriginClassifier<'a> {
    pub(super) fn new(token: &Token, store: &'a Store) -> Result<BackupOriginClassifier<'a>> {
        let own = host::load_host_identity(store).ok().flatten();
        let is_member = store.member_id()?.is_some() && !token.was_removed_from_cluster()?;
        let members = if is_member { store.list(RecordKind::Member)? } else { Vec::new() };
        let ids = members.iter().map(|member| member.id).chain(own.map(|host| host.id));
        // A removed host has a new identity, but its earlier backups are still its own.
        let ids = ids.chain(store.member_id()?);
        let hosts = ids.map(|id: Id| id.to_string()).collect();
        Ok(BackupOriginClassifier { store, own, hosts, is_member, identity_start: OnceCell::new() })
    }

    pub(crate) fn classify(&self, source: &BackupSource) -> Result<BackupOrigin> {
        if source.token != self.store.token_id().to_string() {
            return Ok(BackupOrigin::OtherToken);
        }
        if let Some(host) = &source.host
            && self.hosts.contains(host)
        {
            return Ok(BackupOrigin::Own);
        }
        // Whether the local log contains the backup's last entry. `None` if it has no entry with that sequence number.
        let line = self.store.audit_lines(source.sequence, 1)?.pop().filter(|(at, _)| *at == source.sequence);
        let same = line.map(|(_, line)| line.is_some_and(|line| hex(&hash_line(&line)) == source.hash));
        Ok(match (&source.host, same) {
            (None, Some(true)) if self.host_creation_sequence()?.is_some_and(|at| at <= source.sequence) => {
                BackupOrigin::Own
            }
            (_, Some(true)) => BackupOrigin::Ancestor,
            // Each cluster member has a separate audit log. So on a member, a backup whose log does not match may still
            // come from this cluster, and not from a diverged copy of the token.
            (None, same) if self.is_member || same.is_none() => BackupOrigin::Ancestor,
            _ => BackupOrigin::Clone,
        })
    }

    /// Returns the sequence number of the audit entry that created this host's identity, or `None` if the log has no
    /// such entry. Entries from that point on exist only on this host.
    fn host_creation_sequence(&self) -> Result<Option<u64>> {
        if let Some(known) = self.identity_start.get() {
            return Ok(*known);
        }
        let found = self.own.map_or(Ok(None), |own| self.find_host_creation_entry(own))?;
        Ok(*self.identity_start.get_or_init(|| found))
    }

    fn find_host_creation_entry(&self, own: HostIdentity) -> Result<Option<u64>> {
        let (fingerprint, id) = (own.fingerprint(), own.id.to_string());
        let identity_start = |entry: &AuditEntry| {
            entry.details.get("appliance") == Some(&fingerprint)
                || entry.event == Event::ClusterJoined.name() && entry.objects.contains(&id)
        };
        let mut found = None;
        for_each_entry(self.store, 1, &mut |at, entry| {
            found = identity_start(entry).then_some(at);
            found.is_none()
        })?;
        Ok(found)
    }
}
