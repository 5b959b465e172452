//! Records which rules against attacks this host loosens, and whether it serves only what FIPS 140-3 approves. This is
//! done at the first login after the configuration changed, because nothing else shows when the configuration file was
//! written.

use crate::audit::{Event, Note};
use crate::store::{Change, ReadRecords, Store};
use crate::token::records::user_keys;
use crate::token::transaction::{Durable, unless_full};
use crate::token::{Login, Token};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use strongroom_base::error::Result;
use strongroom_crypto::Secret;

const SECRET: &[u8] = b"rules against attacks";
/// The row of `meta` with the switches that were on, as text: nonce, AES-256-GCM ciphertext and tag, bound to the token's id.
const ROW: &str = "rules";

/// What was recorded last. If the row was altered, the switches are recorded again.
fn noted(secret: &Secret, token: &[u8], row: Option<Vec<u8>>) -> Option<Vec<u8>> {
    Some(user_keys::unwrap(secret, token, &row?).ok()?.to_vec())
}

impl Token {
    /// The settings of this host that should be the same on all hosts of a cluster.
    pub fn policy(&self) -> String {
        let (failures, length) = (self.config.max_failures, self.config.min_pin_length);
        let defaults = self.config.defaults.map(|token| format!("defaults={} ", token.name()));
        let (defaults, rules) = (defaults.unwrap_or_default(), self.allowed().rules());
        format!("max_failures={failures} min_pin_length={length} {defaults}{rules}").trim_end().to_owned()
    }

    /// Records a change of the switches since the last login, with the first user who logs in after it.
    pub(in crate::token) fn note_rules(&self, store: &Store, login: &Arc<Login>) -> Result<()> {
        if self.noted.load(Ordering::Relaxed) == u64::from(store.number()) {
            return Ok(());
        }
        let now = self.allowed().rules();
        let token = store.token_id();
        let same = |secret: &Secret, row| noted(secret, &token.0, row).unwrap_or_default() == now.as_bytes();
        if store.read_only() {
            return Ok(());
        }
        if same(&store.derived_secret(SECRET), store.local(ROW)?) {
            self.noted.store(store.number().into(), Ordering::Relaxed);
            return Ok(());
        }
        let written = self.write(store, Durable::OnDisk, |change: &mut Change<'_>| {
            let secret = change.derived_secret(SECRET);
            let before = noted(&secret, &token.0, change.local(ROW)?).unwrap_or_default();
            if before == now.as_bytes() {
                return Ok(());
            }
            change.set_local(ROW, &user_keys::wrap(&secret, &token.0, &Secret::from(now.as_bytes()))?)?;
            let note = Note::of(Event::RulesChanged).detail("allowed", &now);
            change.audit(Some(login), note.detail("before", String::from_utf8_lossy(&before)))
        });
        unless_full(written.map(drop))
    }
}
