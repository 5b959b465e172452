//! The 16-byte ID of a stored record, such as an object or an account.

use crate::object::unique_id;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use strongroom_base::error::{Error, Result};

/// The indexes of the ID bytes that are preceded by a dash in the UUID-style text form.
const DASH_POSITIONS: [usize; 4] = [4, 6, 8, 10];

/// The permanent 16-byte random identifier of a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Id(pub [u8; 16]);

/// The per-process random prefix of [`Id::generate_for_memory_object`]; 0 until first used.
static PROCESS_ID_PREFIX: AtomicU64 = AtomicU64::new(0);

impl Id {
    /// The all-zero ID, used as the owner of public records, which belong to no user.
    pub const NONE: Id = Id([0; 16]);

    /// Reads an ID from stored data.
    pub fn from_bytes(bytes: &[u8]) -> Result<Id> {
        bytes
            .try_into()
            .map(Id)
            .map_err(|_| Error::DeviceError.because("a record ID in the token file is not 16 bytes long"))
    }

    pub fn random() -> Result<Id> {
        let mut id = [0; 16];
        strongroom_crypto::random::fill(&mut id)?;
        Ok(Id(id))
    }

    /// Generates an ID for an object that exists only in this process's memory, from a random per-process prefix and a
    /// counter. This avoids drawing 16 random bytes, which would take longer than the rest of creating a session key.
    pub fn generate_for_memory_object() -> Result<Id> {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let mut own = PROCESS_ID_PREFIX.load(Ordering::Relaxed);
        if own == 0 {
            let fresh = Id::random()?.0;
            let fresh =
                u64::from_be_bytes([fresh[0], fresh[1], fresh[2], fresh[3], fresh[4], fresh[5], fresh[6], 1]);
            own = PROCESS_ID_PREFIX
                .compare_exchange(0, fresh, Ordering::Relaxed, Ordering::Relaxed)
                .map_or_else(|other| other, |_| fresh);
        }
        let mut id = [0; 16];
        id[..8].copy_from_slice(&own.to_be_bytes());
        id[8..].copy_from_slice(&COUNT.fetch_add(1, Ordering::Relaxed).to_be_bytes());
        Ok(Id(id))
    }

    /// Resets the per-process random ID prefix, so that a forked child does not generate the same IDs as its parent.
    pub fn reset_prefix_after_fork() {
        PROCESS_ID_PREFIX.store(0, Ordering::Relaxed);
    }

    /// Generates a random ID with storage locality: up to 32 consecutive IDs of a process share their first two bytes.
    /// Their records then touch the same database pages, so a shared commit writes fewer pages. With fully random IDs,
    /// each record would touch ten separate pages.
    pub fn random_clustered() -> Result<Id> {
        const IDS_PER_PREFIX: u32 = 32;
        /// The upper 16 bits hold the current two-byte ID prefix. The lower 16 bits count how many more IDs may use
        /// that prefix.
        static CURRENT_PREFIX: AtomicU32 = AtomicU32::new(0);
        let mut id = Id::random()?;
        let own = u32::from(u16::from_be_bytes([id.0[0], id.0[1]]));
        let next = |shared: u32| match shared as u16 {
            0 => own << 16 | (IDS_PER_PREFIX - 1),
            _ => shared - 1,
        };
        let before =
            CURRENT_PREFIX.try_update(Ordering::Relaxed, Ordering::Relaxed, |shared| Some(next(shared)));
        id.0[..2].copy_from_slice(&next(before.unwrap_or(0)).to_be_bytes()[..2]);
        Ok(id)
    }

    /// Parses an ID in lower-case UUID-style text, as `Display` writes it. Returns `None` for any other format.
    pub fn parse(name: &[u8]) -> Option<Id> {
        let digit = |byte: u8| match byte {
            b'0'..=b'9' => Some(byte - b'0'),
            b'a'..=b'f' => Some(byte - b'a' + 10),
            _ => None,
        };
        let (mut id, mut rest) = ([0; 16], name);
        for (position, byte) in id.iter_mut().enumerate() {
            if DASH_POSITIONS.contains(&position) {
                rest = rest.strip_prefix(b"-")?;
            }
            let ([high, low], after) = rest.split_first_chunk()?;
            *byte = digit(*high)? << 4 | digit(*low)?;
            rest = after;
        }
        rest.is_empty().then_some(Id(id))
    }
}

/// The text form of an ID is lower-case hex, grouped like a UUID.
impl Id {
    /// Returns the ID as ASCII text, in the same format as `Display`.
    pub fn text(&self) -> [u8; 36] {
        unique_id::text(&self.0)
    }
}

impl std::fmt::Display for Id {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(str::from_utf8(&self.text()).unwrap_or_default())
    }
}
