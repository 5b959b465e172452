//! Entries of the audit log, written in the transaction that does what they record, and the token's signatures over
//! them.
//!
//! To record something: `change.audit(access.login, Note::of(Event::…).object(id))` inside the write that does it.
//! Write through [`Token::write`], never to the store alone. It adds the repeated logins that this process has counted,
//! and sends the entries to the system's logger after the commit.

use crate::audit::{self, Entry, Event, Note, chain};
use crate::store::{Change, ReadRecords};
use crate::token::records::token::ReadOwnRecord;
use crate::token::records::user::AUDIT_KEY;
use crate::token::transaction::Durable;
use crate::token::{Access, Login, Token};
use cryptoki_sys::{CKA_PUBLIC_KEY_INFO, CKO_PRIVATE_KEY, CKO_PUBLIC_KEY};
use std::sync::Arc;
use std::time::SystemTime;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::mechanism::Key;
use strongroom_model::object::Object;

mod entries;
mod prune;
mod read;
mod repeats;
mod switches;

pub(in crate::token) use entries::entries;
pub use prune::Pruned;
pub use read::{Filter, Named, Verification};
pub(in crate::token) use repeats::Repeats;

/// Each entry whose number is a multiple of this is a checkpoint.
const EVERY: u64 = 256;

impl Change<'_> {
    /// Records in this transaction what `who` does.
    pub(in crate::token) fn audit(&mut self, who: Option<&Arc<Login>>, note: Note) -> Result<()> {
        self.enter(note.by(who.map(|login| login.person())))
    }

    /// Records a note that names its actor already.
    pub fn enter(&mut self, note: Note) -> Result<()> {
        if self.is_room_scarce() {
            return Ok(());
        }
        self.append_note(note)?;
        if (self.tip().sequence + 1).is_multiple_of(EVERY) { self.checkpoint(None) } else { Ok(()) }
    }

    fn append_note(&mut self, note: Note) -> Result<()> {
        let line = Entry::new(note, self.tip(), SystemTime::now()).line()?;
        self.append(line)
    }

    /// Signs everything that was recorded so far.
    pub(in crate::token) fn checkpoint(&mut self, who: Option<&Arc<Login>>) -> Result<()> {
        let seed = seed_in(&self.own_record()?.1)?;
        let note = chain::checkpoint(&seed, &self.token_id().to_string(), &self.tip())?;
        self.append_note(note.by(who.map(|login| login.person())))
    }
}

impl Note {
    /// Adds the SHA-256 of the SubjectPublicKeyInfo of the public and private keys among these new objects. The two halves of
    /// a pair share one hash. Those of several keys are separated by spaces.
    pub(in crate::token) fn public_keys<'a>(self, objects: impl IntoIterator<Item = &'a Object>) -> Note {
        let keys =
            objects.into_iter().filter(|object| matches!(object.class(), CKO_PUBLIC_KEY | CKO_PRIVATE_KEY));
        let mut hashes = Vec::new();
        for info in keys.map(|key| key.bytes(CKA_PUBLIC_KEY_INFO)).filter(|info| !info.is_empty()) {
            let hash = strongroom_base::format::hex(&audit::hash(info));
            if !hashes.contains(&hash) {
                hashes.push(hash);
            }
        }
        if hashes.is_empty() { self } else { self.detail("public_key_sha256", hashes.join(" ")) }
    }
}

/// Each key of the token has its own rate limit. Session keys share one, because a caller can create any number of them.
fn limit_subject(event: Event, key: &Key) -> String {
    if key.is_token() { format!("{} {}", event.name(), key.id()) } else { event.name().to_owned() }
}

/// The seed of the key that signs the log, from the fields of the token's own record.
pub(in crate::token) fn seed_in(fields: &Object) -> Result<Secret> {
    let seed = Some(fields.bytes(AUDIT_KEY)).filter(|seed| !seed.is_empty()).map(Secret::from);
    seed.ok_or_else(|| Error::DeviceError.because("the token's own record has no audit key"))
}

impl Token {
    /// Records something that changes nothing else. Nothing is recorded in a file that cannot be written: whoever can
    /// write-protect it can also copy it.
    pub fn record(&self, access: Access<'_>, note: Note) -> Result<()> {
        self.record_note(note.by(access.login.map(|login| login.person())))
    }

    /// As [`Token::record`], for a note that names its actor already. A rate-limited note may be only counted.
    pub fn record_note(&self, mut note: Note) -> Result<()> {
        let store = self.store()?;
        if store.read_only() {
            return Ok(());
        }
        let admitted = match note.limit_subject.take() {
            Some(subject) => self.throttled(subject, note)?,
            None => Some(note),
        };
        admitted.map_or(Ok(()), |note| self.write(&store, Durable::OnDisk, |change| change.enter(note)))
    }

    /// The note of a key's use. Without a login it is rate-limited, because anybody can use public keys and create session
    /// keys. A secret or private key of the token is exempt: its owner asked for each use, and chose to require no login.
    pub(in crate::token) fn use_note(&self, access: Access<'_>, key: &Key) -> Note {
        let mut note = Note::of(Event::Use).by(access.login.map(|login| login.person())).object(key.id());
        if access.login.is_none() && (key.class() == CKO_PUBLIC_KEY || !self.is_stored_or_copy(key)) {
            note.limit_subject = Some(limit_subject(Event::Use, key));
        }
        note
    }

    /// Records that a key left the token under another one. Session keys are recorded only if they ask for it.
    pub fn record_wrap(&self, access: Access<'_>, key: &Key, wrapping: &Key, mechanism: &str) -> Result<()> {
        if !key.is_token() && !key.audits_use() {
            return Ok(());
        }
        let mut note = Note::of(Event::Wrap).object(key.id());
        note.limit_subject = access.login.is_none().then(|| limit_subject(Event::Wrap, key));
        self.record(access, note.detail("under", wrapping.id()).detail("mechanism", mechanism))
    }

    fn is_stored_or_copy(&self, key: &Key) -> bool {
        key.is_token() || self.index.read().is_copy(key)
    }

    /// Counts a logout, which is recorded later.
    pub(in crate::token) fn record_logout(&self, login: &Login) {
        let same = self.store.read().as_ref().is_some_and(|store| store.token_id() == login.token);
        // A forked child may end its copy of a login that its parent still has.
        if same && login.process == std::process::id() {
            self.repeats.write().count(login.user, login.person(), false);
        }
    }

    /// Records what was counted, when the library ends. If this fails, nothing can be done.
    pub(in crate::token) fn write_repeats(&self) {
        let store = self.store.read().clone();
        let anything = !self.repeats.read().notes().is_empty();
        if let Some(store) = store.filter(|store| anything && !store.read_only()) {
            let _ = self.write(&store, Durable::OnDisk, |_| Ok(()));
        }
    }
}

#[cfg(test)]
mod tests;
