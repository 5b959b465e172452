//! Failed-login counting. Each distinct wrong password counts once: repeating a guess reveals nothing, and a server
//! with a stale PIN must not lock its user out.
//!
//! Most failures are counted in the user record, and lock the user on all hosts. Two kinds are counted in this host's
//! `meta` table instead, and block only their [`FailureSource`].
//!
//! An unknown user name can belong to a user who was deleted or renamed, or has not been replicated to this host
//! yet.

use crate::Token;
use crate::accounts::officers::validate_user_name;
use crate::audit::failure_source::{FAILURE_SOURCE_LENGTH, FailureSource};
use crate::audit_log::WriteAuditLog;
use crate::audit_log::logins::build_login_failed_entry;
use crate::records::user::{FailureTag, ReadUsers, User};
use crate::records::user_keys::UserKeys;
use crate::transaction::WriteDurability;
use strongroom_base::error::{Code, Error, Result};
use strongroom_crypto::Secret;
use strongroom_crypto::hash::Hmac;
use strongroom_model::Id;
use strongroom_model::second_factor::Credential;
use strongroom_store::{ReadRecords, Store, WriteTransaction};

/// Limits the total number of guesses at an officer's password, across all callers, to this multiple of `max_failures`.
/// A per-caller limit is not enough, because one attacker may control many accounts.
const ALL_SOURCES_FAILURE_LIMIT_FACTOR: u32 = 20;

const FAILURE_ENTRY_LENGTH: usize = FAILURE_SOURCE_LENGTH + size_of::<FailureTag>();

/// Returns a tag that identifies a wrong password. It is derived from the Argon2id output, so a stored tag is not a
/// fast hash of a password that may be one typo away from the correct one.
pub(super) fn derive_wrong_password_tag(kek: &Secret) -> FailureTag {
    Hmac::sha256(kek, &[b"failed password"]).first_chunk().copied().unwrap_or_default()
}

/// One user's failed logins, as counted on this host for each source (client or Unix account).
///
/// They are stored in a row of the `meta` table. The row starts with the `strictness` value from the header of the
/// user's record (u32, big-endian), followed by a source and a password tag for each failure. An unlock or a password
/// change on any host changes `strictness`, which invalidates the row and so resets the counts.
#[derive(Clone, Default)]
pub(crate) struct LocalFailures(Vec<(FailureSource, FailureTag)>);

fn failures_row_name(user: Id) -> String {
    format!("failures-{user}")
}

impl LocalFailures {
    pub(crate) fn load(records: &impl ReadRecords, user: &User) -> Result<LocalFailures> {
        let row = records.local_value(&failures_row_name(user.header.id))?.unwrap_or_default();
        let entries = row.strip_prefix(&user.header.strictness().to_be_bytes()).unwrap_or_default();
        let decode = |entry: &[u8; FAILURE_ENTRY_LENGTH]| {
            Some((FailureSource(*entry.first_chunk()?), *entry.last_chunk()?))
        };
        Ok(LocalFailures(entries.as_chunks().0.iter().filter_map(decode).collect()))
    }

    fn save(&self, change: &mut WriteTransaction<'_>, user: &User) -> Result<()> {
        let mut row = user.header.strictness().to_be_bytes().to_vec();
        for (source, tag) in &self.0 {
            row.extend(source.0.iter().chain(tag));
        }
        change.set_local_value(&failures_row_name(user.header.id), &row)
    }

    pub(crate) fn clear(change: &mut WriteTransaction<'_>, user: Id) -> Result<()> {
        change.set_local_value(&failures_row_name(user), &[])
    }

    /// Returns the number of failed logins from one source. Returns `max_failures` instead if the total across all
    /// sources has reached its limit.
    pub(crate) fn count(&self, source: FailureSource, max_failures: u32) -> u32 {
        if self.0.len() >= (ALL_SOURCES_FAILURE_LIMIT_FACTOR * max_failures) as usize {
            return max_failures;
        }
        self.0.iter().filter(|(from, _)| *from == source).count() as u32
    }
}

/// A user record together with the failure count that applies to a login attempt.
pub(super) struct FailureCounter {
    pub user: User,
    /// The caller's source and this host's per-source failures, or `None` if the attempt is counted in the user's
    /// record instead.
    local: Option<(FailureSource, LocalFailures)>,
    max_failures: u32,
}

impl FailureCounter {
    pub(super) fn new(
        records: &impl ReadRecords,
        user: User,
        source: Option<FailureSource>,
        max_failures: u32,
    ) -> Result<FailureCounter> {
        let load = |source| LocalFailures::load(records, &user).map(|failures| (source, failures));
        Ok(FailureCounter { local: source.map(load).transpose()?, user, max_failures })
    }

    pub(crate) fn source(&self) -> Option<FailureSource> {
        self.local.as_ref().map(|(source, _)| *source)
    }

    pub(super) fn count(&self) -> u32 {
        self.source_failure_count().max(self.user.failures)
    }

    pub(crate) fn source_failure_count(&self) -> u32 {
        self.local.as_ref().map_or(0, |(source, all)| all.count(*source, self.max_failures))
    }

    /// Returns whether further attempts are rejected, because the user is locked or the source is blocked.
    pub(crate) fn is_limit_reached(&self) -> bool {
        self.count() >= self.max_failures
    }

    pub(crate) fn is_user_locked(&self) -> bool {
        self.user.is_locked(self.max_failures)
    }

    pub(crate) fn is_already_counted(&self, tag: FailureTag) -> bool {
        match &self.local {
            Some((source, all)) => all.0.contains(&(*source, tag)),
            None => self.user.failure_tags.contains(&tag),
        }
    }

    /// Counts a wrong password, unless the same password has already been counted. Returns whether the count increased.
    pub(crate) fn add(&mut self, tag: FailureTag) -> bool {
        if self.is_already_counted(tag) {
            return false;
        }
        match &mut self.local {
            Some((source, all)) => all.0.push((*source, tag)),
            None => {
                self.user.failure_tags.push(tag);
                self.user.failures = self.user.failures.saturating_add(1);
            }
        }
        true
    }

    /// Resets the count after a correct password.
    pub(crate) fn reset(&mut self) {
        self.user.clear_failures();
        if let Some((source, all)) = &mut self.local {
            all.0.retain(|(from, _)| from != source);
        }
    }

    /// Saves this host's per-source failure counts. Does not save the user's record.
    pub(crate) fn save_local_failures(&self, change: &mut WriteTransaction<'_>) -> Result<()> {
        self.local.iter().try_for_each(|(_, all)| all.save(change, &self.user))
    }
}

impl Token {
    /// Handles a PIN of the form `name:password` in which `name` matches no user: the whole PIN is tried as the default
    /// user's password.
    ///
    /// A failure locks no user, because a PIN such as `web:secret` may be meant for a user `web` who was deleted,
    /// renamed or not yet replicated. After `max_failures` failures, all such PINs from this caller are rejected, until
    /// an officer unlocks the default user.
    pub(super) fn check_pin_with_unknown_name(&self, store: &Store, user: &User, pin: &[u8]) -> Result<()> {
        // No PIN is tried as the password of such a user, so there is nothing to count.
        if user.kdf_params.second_factor.is_some() && Credential::parse(pin).factor.is_none() {
            return Ok(());
        }
        let name = self.split_at_colon(pin).map(|(name, _)| name);
        let name = name.and_then(|name| std::str::from_utf8(name).ok());
        let Some(name) = name.filter(|name| validate_user_name(name).is_ok()) else { return Ok(()) };
        let (source, max_failures) =
            (Some(FailureSource::for_unknown_user_names()), self.config.max_failures);
        let counter = FailureCounter::new(store, user.clone(), source, max_failures)?;
        let mut new_failure = None;
        let unwritten = self.verifiers.read().count_unwritten_failures(&counter);
        if counter.source_failure_count() as usize + unwritten < max_failures as usize {
            let kek = self.derive_password_kek(store, user, pin)?.kek;
            if UserKeys::can_unwrap(&kek, &user.wrapped_keys) {
                if counter.source_failure_count() > 0 && !store.read_only() {
                    // Failure to reset the count must not block the login.
                    let _ = self
                        .write(store, WriteDurability::OnDisk, |change| {
                            let mut counter =
                                FailureCounter::new(change, user.clone(), source, max_failures)?;
                            counter.reset();
                            counter.save_local_failures(change)
                        })
                        .inspect_err(Error::log);
                }
                return Ok(());
            }
            new_failure =
                Some(derive_wrong_password_tag(&kek)).filter(|tag| !counter.is_already_counted(*tag));
        }
        // The text before the colon may be the start of a password, so it is logged only if it is an existing user's
        // name.
        let error = Error::PinIncorrect.because(match self.is_user_allowed(name) {
            true => "the name before the colon in the PIN matches no user",
            false => "this client may not log in as the user named in the PIN: see [[service.client]]",
        });
        let named = store.user_named(name)?;
        let target = named.as_ref().unwrap_or(user);
        let Some(tag) = new_failure.filter(|_| !store.read_only()) else {
            return self.reject_login(store, target, error);
        };
        let written = self.write_failure_count(store, |change| {
            let mut counter = FailureCounter::new(change, user.clone(), source, max_failures)?;
            counter.add(tag);
            counter.save_local_failures(change)?;
            change.append_audit_entry(
                build_login_failed_entry(target.audit_principal(), Code::PinIncorrect)
                    .detail("counted", false),
            )
        });
        written.inspect_err(|_| self.verifiers.write().add_unwritten_failures(&counter, [tag]))?;
        Err(error)
    }
}
