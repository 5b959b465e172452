//! Writes audit entries, in the same transaction as the action that they record, and signs checkpoints.
//!
//! To record an event, call `change.audit(access.login, PendingAuditEntry::of(Event::…).object(id))` inside the write
//! that performs it. Always write through [`Token::write`], never directly to the store: `Token::write` adds this
//! process's aggregated login events, and forwards the entries to syslog after the commit.
//!
//! Logouts, and logins with a cached password, are only counted in memory, because a durable write would cost more than
//! the login itself. The counts are added with the next write, or when the library is finalised.
//!
//! Two settings are audited too: which key-protection rules this host relaxes, and whether FIPS 140-3
//! approved-only mode is on. A change is recorded at the first login after it, because nothing else reveals when the
//! configuration file was edited.

use crate::audit::{AuditPrincipal, Event, PendingAuditEntry, format_audit_timestamp};
use crate::policy::{Operation, may_manage};
use crate::records::token::ReadTokenRecord;
use crate::records::user::AUDIT_KEY_FIELD;
use crate::records::user_keys;
use crate::transaction::{WriteDurability, ignore_disk_full};
use crate::{Access, Login, Token};
use cryptoki_sys::{CKA_LOCAL, CKA_TRUSTED, CKO_PRIVATE_KEY, CKO_PUBLIC_KEY};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::SystemTime;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::Id;
use strongroom_model::audit::details;
use strongroom_model::mechanism::Key;
use strongroom_model::object::Object;
use strongroom_store::{ReadRecords, RecordKind, Store, WriteTransaction};

pub(crate) mod entries;
mod key_details;
pub(crate) mod logins;
pub(crate) mod read;

pub use crate::audit_log::read::{RecentRequests, RequestTrace};
pub(crate) use entries::{for_each_entry, for_each_line, removed_approver};
pub use read::{AuditFilter, AuditUserFilter};

/// A signed checkpoint is written at every sequence number that is a multiple of this interval.
const CHECKPOINT_INTERVAL: u64 = 256;

/// Appends to the audit log in a transaction.
pub trait WriteAuditLog {
    /// Appends an audit entry to this transaction, with `actor` as its actor.
    fn audit(&mut self, actor: Option<&Arc<Login>>, entry: PendingAuditEntry) -> Result<()>;

    /// Appends an audit entry whose actor is already set.
    fn append_audit_entry(&mut self, entry: PendingAuditEntry) -> Result<()>;

    /// Appends a checkpoint, which signs all entries so far.
    fn append_checkpoint(&mut self, actor: Option<&Arc<Login>>) -> Result<()>;
}

impl WriteAuditLog for WriteTransaction<'_> {
    fn audit(&mut self, actor: Option<&Arc<Login>>, entry: PendingAuditEntry) -> Result<()> {
        self.append_audit_entry(entry.with_actor(actor.map(|login| login.audit_principal())))
    }

    fn append_audit_entry(&mut self, entry: PendingAuditEntry) -> Result<()> {
        self.has_act |= !entry.is_incidental();
        if self.is_using_reserve() {
            return Ok(());
        }
        append_without_checkpoint(self, entry)?;
        if (self.audit_tip().sequence + 1).is_multiple_of(CHECKPOINT_INTERVAL) {
            self.append_checkpoint(None)
        } else {
            Ok(())
        }
    }

    fn append_checkpoint(&mut self, actor: Option<&Arc<Login>>) -> Result<()> {
        let seed = audit_key_seed(&self.token_record()?.1)?;
        let entry = PendingAuditEntry::checkpoint(&seed, &self.token_id().to_string(), &self.audit_tip())?;
        // Somebody's checkpoint ends an export, whose reader must know which other logs exist.
        let is_of_cluster = actor.is_some() && self.member_id().is_some();
        let entry = if is_of_cluster { with_membership(self, entry)? } else { entry };
        append_without_checkpoint(self, entry.with_actor(actor.map(|login| login.audit_principal())))
    }
}

/// Says whose log this is, and which other logs exist, because the entries that did may be pruned, or be in a removed member's log.
pub(crate) fn with_membership(
    change: &WriteTransaction<'_>,
    entry: PendingAuditEntry,
) -> Result<PendingAuditEntry> {
    let members: Vec<_> =
        change.list(RecordKind::Member)?.iter().map(|member| member.id.to_string()).collect();
    let entry = entry.detail(details::MEMBERS, details::format_list(&members));
    Ok(change.member_id().into_iter().fold(entry, |entry, own| entry.detail(details::MEMBER, own)))
}

fn append_without_checkpoint(change: &mut WriteTransaction<'_>, entry: PendingAuditEntry) -> Result<()> {
    let line = entry.into_entry(change.audit_tip(), SystemTime::now()).to_json_line()?;
    change.append_audit_line(line)
}

/// Returns the name of the rate-limit bucket for an audit event about `key`. Each persistent (token) key has its own
/// bucket. Session keys share one, because a caller can create any number of them.
fn rate_limit_bucket(event: Event, key: &Key) -> String {
    if key.is_token() || key.is_session_copy() {
        format!("{} {}", event.name(), key.audit_id())
    } else {
        event.name().to_owned()
    }
}

/// Returns the seed of the audit signing key from the token's metadata record.
pub(crate) fn audit_key_seed(fields: &Object) -> Result<Secret> {
    let seed = Some(fields.bytes(AUDIT_KEY_FIELD)).filter(|seed| !seed.is_empty()).map(Secret::from);
    seed.ok_or_else(|| {
        Error::DeviceError.because("the token's metadata record has no audit key for signing the log")
    })
}

impl Token {
    /// Writes an audit entry for an action that changes nothing else. Does nothing if the token file is read-only. This
    /// does not weaken auditing: anyone who can write-protect the file could also use a copy of it.
    pub(crate) fn record_audit_event(&self, access: Access<'_>, entry: PendingAuditEntry) -> Result<()> {
        self.record_audit_entry(entry.with_actor(access.login.map(|login| login.audit_principal())))
    }

    /// Like [`Token::record_audit_event`], for an entry whose actor is already set. If the entry exceeds its rate limit, it is
    /// counted instead of being written.
    pub fn record_audit_entry(&self, mut entry: PendingAuditEntry) -> Result<()> {
        let store = self.store()?;
        if store.read_only() {
            return Ok(());
        }
        let admitted = match entry.limit_subject.take() {
            Some(subject) => self.throttle_audit_entry(subject, entry)?,
            None => Some(entry),
        };
        admitted.map_or(Ok(()), |entry| {
            self.write(&store, WriteDurability::OnDisk, |change| change.append_audit_entry(entry))
        })
    }

    /// Builds the audit entry for a use of a key. Without a login the entry is rate-limited, because anyone can use
    /// public keys and create session keys, and so could flood the log. Secret and private token keys are exempt from
    /// the limit: their owner asked to audit every use, and chose not to require a login.
    pub(crate) fn build_key_use_entry(&self, access: Access<'_>, key: &Key) -> PendingAuditEntry {
        let mut entry = PendingAuditEntry::of(Event::Use)
            .with_actor(access.login.map(|login| login.audit_principal()))
            .object(key.audit_id());
        if key.class() == CKO_PRIVATE_KEY {
            entry = entry.with_private_key_in_use(key);
        }
        if access.login.is_none()
            && (key.class() == CKO_PUBLIC_KEY || !key.is_token() && !key.is_session_copy())
        {
            entry.limit_subject = Some(rate_limit_bucket(Event::Use, key));
        }
        entry
    }

    /// Records that a key was wrapped. An entry costs 150 times as much as a wrap, so a session key gets one only if it is a copy
    /// of a token key, if its use is audited, or if it is hidden and leaves under a trusted key. Of the last kind, one that was
    /// generated is exempt: it is the data key of envelope encryption, and no other key has its value.
    pub fn record_wrap(&self, access: Access<'_>, key: &Key, wrapping: &Key, mechanism: &str) -> Result<()> {
        let is_known_to_log = key.is_token() || key.is_session_copy();
        let may_exist_twice = || wrapping.flag(CKA_TRUSTED) && key.is_hidden() && !key.flag(CKA_LOCAL);
        if !is_known_to_log && !key.audits_use() && !may_exist_twice() {
            return Ok(());
        }
        let mut entry = PendingAuditEntry::of(Event::Wrap).object(key.audit_id());
        if !is_known_to_log {
            entry = entry.with_public_key_hashes([key.object()]);
        }
        entry.limit_subject = access.login.is_none().then(|| rate_limit_bucket(Event::Wrap, key));
        self.record_audit_event(
            access,
            entry.detail("under", wrapping.audit_id()).detail("mechanism", mechanism),
        )
    }

    /// Counts a logout in memory. The count is added to the audit log with the next write to the token.
    pub(crate) fn record_logout(&self, login: &Login) {
        let same = self.store.read().as_ref().is_some_and(|store| store.token_id() == login.token);
        // Do not count the logout in a forked child: it only ends its inherited copy of the login, and the parent stays
        // logged in.
        if same && login.process == std::process::id() && self.config.audits_logins() {
            self.pending_login_counts.write().record_event(login.user, login.audit_principal(), false);
        }
    }

    /// Writes the aggregated logins and logouts when the library is finalised. Errors are ignored.
    pub(crate) fn flush_login_counts(&self) {
        let store = self.store.read().clone();
        let has_counts = !self.pending_login_counts.read().audit_entries().is_empty();
        if let Some(store) = store.filter(|store| has_counts && !store.read_only()) {
            let _ = self.write(&store, WriteDurability::OnDisk, |_| Ok(())).inspect_err(Error::log);
        }
    }

    /// Records that an officer begins or ends a drain of this host.
    pub fn audit_drain(&self, access: Access<'_>, is_draining: bool) -> Result<()> {
        may_manage(access, Operation::ControlService)?;
        self.write_drain_entry(access.login, is_draining)
    }

    /// Like [`Token::audit_drain`], for root or the service's account, who need no login at the socket.
    pub fn audit_drain_at_socket(&self, is_draining: bool) -> Result<()> {
        self.write_drain_entry(None, is_draining)
    }

    fn write_drain_entry(&self, officer: Option<&Arc<Login>>, is_draining: bool) -> Result<()> {
        let entry = PendingAuditEntry::of(Event::Drain).detail("draining", is_draining);
        self.write(&*self.store()?, WriteDurability::OnDisk, |change| change.audit(officer, entry))
    }

    /// Formats this host's lockout, PIN and key-protection settings as one line. They should be the same on all hosts
    /// of a cluster.
    pub fn format_policy_settings(&self) -> String {
        let (failures, length) = (self.config.max_failures, self.config.min_pin_length);
        let defaults = self.config.defaults.map(|token| format!("defaults={} ", token.name()));
        let (defaults, rules) = (defaults.unwrap_or_default(), self.relaxed_rules().names_for_audit_log());
        format!("max_failures={failures} min_pin_length={length} {defaults}{rules}").trim_end().to_owned()
    }

    /// Writes an audit entry if the set of relaxed key-protection rules has changed since the last login. The entry is
    /// attributed to the user who is now logging in.
    pub(crate) fn audit_rule_changes(&self, store: &Store, login: &Arc<Login>) -> Result<()> {
        if self.rules_logged_for.load(Ordering::Relaxed) == u64::from(store.instance_id()) {
            return Ok(());
        }
        let now = self.relaxed_rules().names_for_audit_log();
        let token = store.token_id();
        let same = |secret: &Secret, row| {
            decrypt_recorded_rules(secret, &token.0, row).unwrap_or_default() == now.as_bytes()
        };
        if store.read_only() {
            return Ok(());
        }
        if same(&store.derived_secret(RULES_KEY_DERIVATION_LABEL), store.local_value(AUDITED_RULES_ROW_NAME)?)
        {
            self.rules_logged_for.store(store.instance_id().into(), Ordering::Relaxed);
            return Ok(());
        }
        let written = self.write(store, WriteDurability::OnDisk, |change: &mut WriteTransaction<'_>| {
            let secret = change.derived_secret(RULES_KEY_DERIVATION_LABEL);
            let before =
                decrypt_recorded_rules(&secret, &token.0, change.local_value(AUDITED_RULES_ROW_NAME)?)
                    .unwrap_or_default();
            if before == now.as_bytes() {
                return Ok(());
            }
            change.set_local_value(
                AUDITED_RULES_ROW_NAME,
                &user_keys::wrap(&secret, &token.0, &Secret::from(now.as_bytes()))?,
            )?;
            let audit_entry = PendingAuditEntry::of(Event::RulesChanged).detail("allowed", &now);
            change.audit(Some(login), audit_entry.detail("before", String::from_utf8_lossy(&before)))
        });
        ignore_disk_full(written.map(drop))
    }
}

struct UserLoginCounts {
    principal: AuditPrincipal,
    logins: u64,
    logouts: u64,
    first: SystemTime,
    last: SystemTime,
}

/// Per-user login and logout counts that have not been written to the audit log yet.
#[derive(Default)]
pub(crate) struct PendingLoginCounts {
    /// The id of the process that collected the counts. A forked child must not log the counts that it inherited.
    process: u32,
    users: BTreeMap<Id, UserLoginCounts>,
}

impl PendingLoginCounts {
    pub(crate) fn record_event(&mut self, user: Id, principal: AuditPrincipal, is_login: bool) {
        let process = std::process::id();
        if self.process != process {
            *self = PendingLoginCounts { process, users: BTreeMap::new() };
        }
        let now = SystemTime::now();
        let fresh = || UserLoginCounts { principal, logins: 0, logouts: 0, first: now, last: now };
        let counts = self.users.entry(user).or_insert_with(fresh);
        counts.logins += u64::from(is_login);
        counts.logouts += u64::from(!is_login);
        counts.last = now;
    }

    /// Adds back counts that were taken for an audit write that then failed.
    pub(crate) fn add(&mut self, earlier: PendingLoginCounts) {
        if self.process != earlier.process {
            if self.users.is_empty() {
                *self = earlier;
            }
            return;
        }
        for (user, count) in earlier.users {
            match self.users.get_mut(&user) {
                Some(existing) => {
                    existing.logins += count.logins;
                    existing.logouts += count.logouts;
                    existing.first = count.first;
                }
                None => drop(self.users.insert(user, count)),
            }
        }
    }

    /// Returns one audit entry per user: a single logout, or the aggregated counts.
    pub(crate) fn audit_entries(&self) -> Vec<PendingAuditEntry> {
        if self.process != std::process::id() {
            return Vec::new();
        }
        let note = |count: &UserLoginCounts| {
            let note = match (count.logins, count.logouts) {
                (0, 1) => {
                    return PendingAuditEntry::of(Event::Logout)
                        .with_actor(Some(count.principal.clone()))
                        .detail("at", format_audit_timestamp(count.last));
                }
                (logins, logouts) => PendingAuditEntry::of(Event::LoginsRepeated)
                    .detail("logins", logins)
                    .detail("logouts", logouts),
            };
            let note = note.with_actor(Some(count.principal.clone()));
            note.detail("first", format_audit_timestamp(count.first))
                .detail("last", format_audit_timestamp(count.last))
        };
        self.users.values().map(note).collect()
    }
}

const RULES_KEY_DERIVATION_LABEL: &[u8] = b"rules against attacks";
/// The name of the row in the `meta` table that stores the relaxed key-protection rules as they were last audited. The
/// value is text, encrypted with AES-256-GCM (nonce, ciphertext, tag) and bound to the token id.
const AUDITED_RULES_ROW_NAME: &str = "rules";

/// Decrypts the row that lists the relaxed key-protection rules as they were last audited. Returns `None` if the row is
/// missing or was tampered with, so that the rules are audited again.
fn decrypt_recorded_rules(secret: &Secret, token: &[u8], row: Option<Vec<u8>>) -> Option<Vec<u8>> {
    Some(user_keys::unwrap(secret, token, &row?).ok()?.to_vec())
}

#[cfg(test)]
mod tests;
