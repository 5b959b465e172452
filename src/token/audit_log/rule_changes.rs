//! Audits two kinds of configuration change: which key-protection rules this host relaxes, and whether FIPS 140-3
//! approved-only mode is on. A change is recorded at the first login after it, because nothing else reveals when the
//! configuration file was edited.

use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::records::user_keys;
use crate::transaction::{WriteDurability, ignore_disk_full};
use crate::{Login, Token};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use strongroom_base::error::Result;
use strongroom_crypto::Secret;
use strongroom_store::{ReadRecords, Store, WriteTransaction};

const RULES_KEY_DERIVATION_LABEL: &[u8] = b"rules against attacks";
/// The name of the row in the `meta` table that stores the relaxed key-protection rules as they were last audited. The
/// value is text, encrypted with AES-256-GCM (nonce, ciphertext, tag) and bound to the token id.
const AUDITED_RULES_ROW_NAME: &str = "rules";

/// Decrypts the row that lists the relaxed key-protection rules as they were last audited. Returns `None` if the row is
/// missing or was tampered with, so that the rules are audited again.
fn decrypt_recorded_rules(secret: &Secret, token: &[u8], row: Option<Vec<u8>>) -> Option<Vec<u8>> {
    Some(user_keys::unwrap(secret, token, &row?).ok()?.to_vec())
}

impl Token {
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
