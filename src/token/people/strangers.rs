//! Logins with names that nobody has: of a user who was deleted or renamed, or whom this host does not know yet.

use crate::audit::Note;
use crate::error::{Error, Result};
use crate::store::{Id, ReadRecords, Store};
use crate::token::Token;
use crate::token::people::officers::check_name;
use crate::token::people::passwords::refusal;
use crate::token::records::user::User;
use crate::token::records::user_keys::UserKeys;
use crate::token::transaction::Durable;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// The row of `meta` that counts wrong PINs with an unknown name, which were taken for this user's.
pub fn unknown_names(user: Id) -> String {
    format!("unknown-names-{user}")
}

/// The audit log gets an entry each second for names that nobody has, and so many at once: whoever may connect to a service
/// could fill the disk with them.
const AT_ONCE: u64 = 50;

/// The entry for such a login, with the number of those before it that got none. `None` if there are too many.
pub fn note(note: Note) -> Option<Note> {
    const SECOND: u64 = 1_000;
    static BEGAN: OnceLock<Instant> = OnceLock::new();
    static NEXT: AtomicU64 = AtomicU64::new(0);
    static LEFT_OUT: AtomicU64 = AtomicU64::new(0);
    let now = BEGAN.get_or_init(Instant::now).elapsed().as_millis() as u64 + AT_ONCE * SECOND;
    let next = NEXT.load(Ordering::Relaxed).max(now - AT_ONCE * SECOND);
    if next > now {
        LEFT_OUT.fetch_add(1, Ordering::Relaxed);
        return None;
    }
    NEXT.store(next + SECOND, Ordering::Relaxed);
    match LEFT_OUT.swap(0, Ordering::Relaxed) {
        0 => Some(note),
        more => Some(note.detail("more", more)),
    }
}

impl Token {
    /// Whether a PIN is the password of the slot's usual user. One such as `web:secret` may be that of a user `web` who
    /// was deleted or renamed, or whom this host does not know yet. Then a wrong one locks nobody: after `max_failures`,
    /// only PINs with an unknown name are refused here, until an officer unlocks the user.
    pub(super) fn is_his(&self, store: &Store, user: &User, pin: &[u8]) -> Result<()> {
        let name = pin.iter().position(|byte| *byte == b':').map(|colon| &pin[..colon]);
        let name = name.and_then(|name| std::str::from_utf8(name).ok());
        if name.is_none_or(|name| check_name(name).is_err()) {
            return Ok(());
        }
        let row = unknown_names(user.header.id);
        let count = |bytes: Option<Vec<u8>>| bytes.map_or(0, |bytes| bytes.len() as u32);
        let few = count(store.local(&row)?) < self.config.max_failures;
        if few && UserKeys::unwrap(&self.try_password(store, user, pin)?.kek, &user.keys).is_ok() {
            return Ok(());
        }
        // The name may be the beginning of a password, so it is recorded nowhere.
        let why = Error::PinIncorrect.because(match name.is_some_and(|name| self.admits(name)) {
            true => "nobody has the name before the colon",
            false => "this client may not log in by the name before the colon: see [[service.client]]",
        });
        if store.read_only() || !few {
            return Err(why);
        }
        self.write(store, Durable::OnDisk, |change| {
            // One byte for each wrong PIN.
            let wrong = [change.local(&row)?.unwrap_or_default(), vec![0]].concat();
            change.set_local(&row, &wrong)?;
            change.enter(refusal(user.person(), Error::PinIncorrect).detail("counted", false))
        })?;
        Err(why)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::audit::Event;

    #[test]
    fn a_flood_leaves_few_entries() {
        let told = (0..10_000).filter(|_| note(Note::of(Event::LoginFailed)).is_some()).count() as u64;
        assert!((1..=AT_ONCE + 10).contains(&told), "{told}");
    }
}
