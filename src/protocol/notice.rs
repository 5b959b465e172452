//! What a host tells a client about its own state. A notice travels with responses, so a running program learns of a
//! change with its next call.

use crate::sync_progress::SyncProgress;

/// Whether a host should get calls. The order is the client's preference, the best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Availability {
    /// The host is in sync with its cluster, or belongs to none.
    Fresh = 1,
    /// The host is in sync, but its operator has asked clients to leave.
    Draining = 2,
    /// The host may have missed changes, such as a suspension, or has damage that another member lacks.
    Stale = 3,
    /// The host refuses calls, for one of the [`REFUSAL_CAUSES`].
    Refusing = 4,
}

/// Why a host is [`Availability::Refusing`], as a clause. A notice does not say which.
pub const REFUSAL_CAUSES: &str = "it was reverted, its disk hangs, or it has been out of sync with its cluster for longer than its max_staleness";

impl Availability {
    /// Decodes the wire value. A state that a later release added counts as `Stale`.
    pub fn from_byte(byte: u8) -> Availability {
        match byte {
            1 => Availability::Fresh,
            2 => Availability::Draining,
            4 => Availability::Refusing,
            _ => Availability::Stale,
        }
    }
}

/// A host's state at the time of one response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostNotice {
    pub availability: Availability,
    /// The digest of the host's whole directory. When it changes, the client
    /// requests the directory again.
    pub directory_digest: u64,
    /// How much a stale host knows. Other hosts, and those before release 0.7.0, do not say.
    pub progress: Option<SyncProgress>,
}

impl HostNotice {
    /// The digest of a host that seems to have lost its directory. Clients before 0.6.0 take no notice of the digest 0,
    /// but ask for this directory, and so find that the host is behind.
    pub const LOST_DIRECTORY_DIGEST: u64 = 1;

    pub fn has_directory(&self) -> bool {
        self.directory_digest > HostNotice::LOST_DIRECTORY_DIGEST
    }

    /// Encodes the availability as one byte, the digest as a little-endian word, and then any progress.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![self.availability as u8];
        bytes.extend_from_slice(&self.directory_digest.to_le_bytes());
        bytes.extend(self.progress.iter().flat_map(SyncProgress::encode));
        bytes
    }

    /// Decodes a notice, and ignores any bytes that a later release has appended.
    pub fn decode(bytes: &[u8]) -> Option<HostNotice> {
        let (availability, rest) = bytes.split_first()?;
        let (digest, progress) = rest.split_first_chunk()?;
        Some(HostNotice {
            availability: Availability::from_byte(*availability),
            directory_digest: u64::from_le_bytes(*digest),
            progress: SyncProgress::decode(progress),
        })
    }
}
