//! Write transactions on the token file: their audit entries, and the durability that they wait for.

use crate::MAX_WRITE_ATTEMPTS;
use crate::audit::syslog;
use crate::audit_log::WriteAuditLog;
use crate::cluster::capacity::is_urgent_record;
use crate::records::client::parse_logout_counter;
use crate::replica::majority::{PendingWrite, QuorumReachability, quorum_reachability};
use crate::replica::write_fence::check_not_fenced;
use crate::{Token, write_tokens};
use std::time::{Duration, Instant};
use strongroom_base::error::{Cause, Code, Error, Result};
use strongroom_model::config::{ClusterConfig, Durability};
use strongroom_store::{
    CommitMode, RecordHeader, RecordKind, ReplicationOutcome, Store, WriteTransaction, sync_lock,
};

/// How long a revocation waits for this host to catch up with the cluster, before it is committed regardless.
const REVOCATION_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// How many records the majority must store within one quorum timeout, for the writes behind them to keep waiting.
const MIN_BACKLOG_PROGRESS: i64 = 500;

/// How durable a change must be before the call returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteDurability {
    /// Use the configured durability: the change is on this host's disk, or replicated to a majority of the cluster.
    AsConfigured,
    /// Use the configured durability, unless the given session opted for local durability
    /// ([`Token::use_local_durability`]).
    ForSession(u64),
    /// Like `ForSession`, for a change that only takes a right away. It is committed on this host even if the majority
    /// is unreachable, and then fails with `Pending`.
    Revocation(u64),
    /// In a cluster, replicated to a majority, whatever durability is configured.
    Majority,
    /// Synced to this host's disk.
    OnDisk,
    /// Written to the file, but not necessarily synced. A power failure may undo the change, together with all later
    /// ones.
    InOrder,
}

impl WriteDurability {
    /// Returns whether the state of the cluster may be a reason to refuse the change.
    fn is_refusable(self) -> bool {
        matches!(self, Self::AsConfigured | Self::ForSession(_) | Self::Majority)
    }
}

impl Token {
    /// Runs one write transaction. After the commit, its audit entries are sent to syslog, and the replication agent is
    /// woken if the change must be replicated.
    ///
    /// A change that waits for a quorum can also fail in these ways:
    /// * `TokenWriteProtected`: the majority is unreachable, and nothing was changed.
    /// * `Pending`: the change is committed locally, but the majority did not confirm it in time.
    /// * [`Cause::Conflict`]: another member changed the same record first.
    pub(crate) fn write<T>(
        &self,
        store: &Store,
        durable: WriteDurability,
        f: impl FnOnce(&mut WriteTransaction<'_>) -> Result<T>,
    ) -> Result<T> {
        let commit =
            if durable == WriteDurability::InOrder { CommitMode::Ordered } else { CommitMode::Durable };
        let refusing_cluster = self.config.cluster.as_ref().filter(|_| durable.is_refusable());
        let status = refusing_cluster.and_then(|_| sync_lock::read_status(self.path()));
        let is_etcd_full = status.is_some_and(|status| status.is_etcd_full);
        let f = |change: &mut WriteTransaction<'_>| {
            change.set_urgent_records(is_urgent_record);
            if let Some(limit) = refusing_cluster.and_then(ClusterConfig::max_request_bytes) {
                change.limit_record_size(limit, is_etcd_full);
            }
            let result = f(change)?;
            if durable.is_refusable() {
                check_not_fenced(change)?;
            }
            Ok(result)
        };
        let written = match self.cluster_requiring_quorum(store, durable) {
            Some(cluster) if matches!(durable, WriteDurability::Revocation(_)) => {
                self.write_revocation(store, cluster, f)
            }
            Some(cluster) => self.write_to_majority(store, cluster, f),
            None => self.commit(store, commit, f).map(|(result, _)| result),
        };
        if written.is_err() {
            self.audit_missing_approval();
        } else if matches!(durable, WriteDurability::Revocation(_)) {
            self.check_revocation_precedes_fence(store)?;
        }
        written
    }

    /// Returns the cluster whose majority must confirm the change, or `None` if local durability is enough.
    fn cluster_requiring_quorum(&self, store: &Store, durable: WriteDurability) -> Option<&ClusterConfig> {
        let cluster = self.config.cluster.as_ref()?;
        let needs_quorum = match durable {
            WriteDurability::AsConfigured | WriteDurability::Majority => true,
            WriteDurability::ForSession(session) | WriteDurability::Revocation(session) => {
                !self.index.read().is_local_commit(session)
            }
            WriteDurability::OnDisk | WriteDurability::InOrder => false,
        };
        let is_member = || store.member_id().inspect_err(Error::log).is_ok_and(|member| member.is_some());
        let is_required = cluster.durability == Durability::Quorum || durable == WriteDurability::Majority;
        (needs_quorum && is_required && is_member()).then_some(cluster)
    }

    fn write_to_majority<T>(
        &self,
        store: &Store,
        cluster: &ClusterConfig,
        f: impl FnOnce(&mut WriteTransaction<'_>) -> Result<T>,
    ) -> Result<T> {
        let timeout = Duration::from_millis(cluster.quorum_timeout_ms);
        let mut until = Instant::now() + timeout;
        let mut pending_write = self.majority_writer.prepare_write(self, cluster, until);
        let prepared_at = Instant::now();
        let (result, pending) = self.commit(store, CommitMode::Durable, |change| {
            let result = f(change)?;
            // A change that is not replicated needs no quorum.
            if change.has_outgoing_changes() {
                pending_write.as_ref().map_err(Error::clone)?;
            }
            Ok(result)
        })?;
        if let (Ok(pending_write), false) = (&mut pending_write, pending.is_empty()) {
            // Waiting for another writer of this file says nothing about the majority.
            until += prepared_at.elapsed();
            let mut outcome = await_backlog(pending_write.as_mut(), store, &pending, until, timeout)?;
            // A new password stands even if one of the objects that were re-encrypted for it loses a conflict.
            if outcome == ReplicationOutcome::Overruled
                && let Some(user) = find_renewed_user(&pending)
            {
                outcome = pending_write.await_outcome(store, &[user], Instant::now() + timeout)?;
            }
            check_replicated(outcome)?;
        }
        Ok(result)
    }

    fn write_revocation<T>(
        &self,
        store: &Store,
        cluster: &ClusterConfig,
        f: impl FnOnce(&mut WriteTransaction<'_>) -> Result<T>,
    ) -> Result<T> {
        let started = Instant::now();
        let timeout = Duration::from_millis(cluster.quorum_timeout_ms);
        let until = started + timeout;
        // The errors of `prepare_write` say that nothing was changed, which is not so here. They are dropped.
        let prepare = |until| self.majority_writer.prepare_write(self, cluster, until);
        // A host without an agent catches up here, so that it revokes the current version of a record.
        let prepared = prepare(until.min(started + REVOCATION_CATCH_UP_TIMEOUT));
        let prepared_at = Instant::now();
        let (result, pending) = self.commit(store, CommitMode::Durable, f)?;
        let until = until + prepared_at.elapsed();
        // Apply the change to this process before waiting. If that fails, the next poll of the token file does it.
        let _ = self.refresh_cache(store).inspect_err(Error::log);
        if !pending.is_empty() {
            let mut pending_write =
                prepared.or_else(|_| prepare(until)).map_err(|_| self.build_unsent_error())?;
            check_replicated(await_backlog(pending_write.as_mut(), store, &pending, until, timeout)?)?;
        }
        Ok(result)
    }

    fn build_unsent_error(&self) -> Error {
        let reason = match quorum_reachability(self.path()) {
            _ if self.was_removed_from_cluster().unwrap_or(false) => {
                "is never replicated, because this host was removed from its cluster".to_owned()
            }
            QuorumReachability::Unreachable(reason) => format!("will be replicated later: {reason}"),
            _ => "will be replicated when this host reaches etcd".to_owned(),
        };
        Error::Pending.because(format_args!("the change is in effect on this host, and {reason}"))
    }

    /// Makes this session's later changes complete once this host has stored them, regardless of the configured
    /// durability.
    pub fn use_local_durability(&self, session: u64) {
        self.index.write().set_local_commit(session);
    }

    /// Commits locally. Returns the result of `f`, and the headers of the records to replicate.
    fn commit<T>(
        &self,
        store: &Store,
        commit: CommitMode,
        f: impl FnOnce(&mut WriteTransaction<'_>) -> Result<T>,
    ) -> Result<(T, Vec<RecordHeader>)> {
        let repeats = std::mem::take(&mut *self.pending_login_counts.write());
        let mut lines = Vec::new();
        let result = store.write_with_durability(commit, |change| {
            repeats.audit_entries().into_iter().try_for_each(|note| change.append_audit_entry(note))?;
            let result = f(change)?;
            // Ordered commits store what other members have done.
            if commit != CommitMode::Ordered {
                self.check_may_commit(change)?;
            }
            if self.config.audit_syslog.is_some() {
                lines = change.audit_lines().to_vec();
            }
            Ok(result)
        });
        if let Ok((_, done)) = &result {
            write_tokens::record_change(done);
            if !done.pending.is_empty() {
                sync_lock::notify_changes(&self.config.path);
            }
        }
        match (&result, &self.config.audit_syslog) {
            (Err(_), _) => self.pending_login_counts.write().add(repeats),
            (Ok(_), Some(socket)) if !lines.is_empty() => syslog::send_audit_lines(socket, &lines),
            _ => {}
        }
        result.map(|(result, done)| (result, done.pending))
    }
}

/// Runs `attempt`, which reads records and then writes, again if another process or host has changed them in between.
/// Any other failure is final. In particular, a write that has timed out behind a stuck writer is not repeated.
pub(crate) fn retry_on_conflict<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    for _ in 1..MAX_WRITE_ATTEMPTS {
        match attempt() {
            Err(error) if error.is(Cause::Conflict) => {}
            result => return result,
        }
    }
    attempt()
}

/// Waits for the outcome of the `pending` records. Records are sent in order, so the deadline moves by `timeout` whenever
/// the majority has meanwhile stored many that were ahead.
fn await_backlog(
    write: &mut (dyn PendingWrite + '_),
    store: &Store,
    pending: &[RecordHeader],
    mut until: Instant,
    timeout: Duration,
) -> Result<ReplicationOutcome> {
    let Some(mut queued) = store.outbox_range()? else { return write.await_outcome(store, pending, until) };
    loop {
        let outcome = write.await_outcome(store, pending, until)?;
        if outcome != ReplicationOutcome::Pending {
            return Ok(outcome);
        }
        let sent_up_to = store.outbox_range()?.map_or(queued.end, |now| now.start.min(queued.end));
        if sent_up_to - queued.start < MIN_BACKLOG_PROGRESS {
            return Ok(outcome);
        }
        (queued.start, until) = (sent_up_to, Instant::now() + timeout);
    }
}

/// Returns the user whose keys a transaction has renewed. It begins by ending that user's logins.
fn find_renewed_user(pending: &[RecordHeader]) -> Option<RecordHeader> {
    let logged_out: Vec<_> = pending.iter().filter_map(parse_logout_counter).map(|(user, _)| user).collect();
    pending.iter().copied().find(|header| header.kind == RecordKind::User && logged_out.contains(&header.id))
}

/// Fails as [`Token::write`] describes.
fn check_replicated(outcome: ReplicationOutcome) -> Result<()> {
    match outcome {
        ReplicationOutcome::Replicated => Ok(()),
        ReplicationOutcome::Overruled => {
            Err(Error::FunctionFailed
                .caused_by(Cause::Conflict, "another host made a conflicting change first"))
        }
        ReplicationOutcome::Pending => Err(Error::Pending
            .because("the change is stored on this host, but the cluster's majority has not confirmed it")),
    }
}

/// Ignores a disk-full error, so that a full disk does not block logins. Use this only for writes that the next login
/// will attempt again.
pub(crate) fn ignore_disk_full(written: Result<()>) -> Result<()> {
    match written {
        Err(error) if error == Error::DeviceMemory => {
            error.log();
            log::warn!("the disk is full, so a non-essential write was postponed until the next login");
            Ok(())
        }
        other => other,
    }
}

/// Returns whether a write error is transient: another process has the file locked, the disk is full, or it became
/// read-only.
pub(crate) fn is_transient_write_error(error: &Error) -> bool {
    matches!(error.code(), Code::FunctionFailed | Code::DeviceMemory | Code::TokenWriteProtected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_conflicts_are_retried() {
        let count_attempts = |error: Error| {
            let mut attempts = 0;
            let result = retry_on_conflict::<()>(|| {
                attempts += 1;
                Err(error.clone())
            });
            assert_eq!(result.unwrap_err().reasons().len(), error.reasons().len());
            attempts
        };
        let overruled = check_replicated(ReplicationOutcome::Overruled).unwrap_err();
        assert_eq!(count_attempts(overruled), MAX_WRITE_ATTEMPTS);
        assert_eq!(count_attempts(Error::FunctionFailed.caused_by(Cause::Busy, "a stuck writer")), 1);
        assert_eq!(count_attempts(Error::FunctionFailed), 1);
    }
}
