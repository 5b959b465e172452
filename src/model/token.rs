//! The types and names that a token shares with its clients.

use crate::Id;
use crate::object::Value;
use strongroom_base::error::Result;

/// A CK_OBJECT_HANDLE. It is the same in all sessions of a process, and is never used again for another object while
/// the library is initialised.
pub type Handle = u64;

/// How long after its last check for changes a program may still use a cached key or login, in milliseconds.
pub const MAX_CACHE_AGE_MS: u64 = 50;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The crypto officer (CO), which is CKU_SO in PKCS#11.
    Officer,
    /// A crypto user (CU), which is CKU_USER in PKCS#11.
    User,
    /// An auditor (AUD), who reads and verifies the audit log and the token's state. PKCS#11 has no such user type.
    Auditor,
    /// The appliance user (AU), which represents the host itself. Nobody can log in with this role through PKCS#11.
    Appliance,
}

impl Role {
    /// Returns the role's abbreviation: `CO` (crypto officer), `CU` (crypto user), `AUD` (auditor) or `AU` (appliance
    /// user).
    pub fn abbreviation(self) -> &'static str {
        match self {
            Role::Officer => "CO",
            Role::User => "CU",
            Role::Auditor => "AUD",
            Role::Appliance => "AU",
        }
    }
}

/// The token information that C_GetTokenInfo reports: label, serial number, flags and PIN lengths.
#[derive(Clone, Debug, Default)]
pub struct TokenDetails {
    pub label: String,
    /// The serial number: 16 characters derived from the token's ID.
    pub serial: String,
    /// CKF_TOKEN_INITIALIZED, and the PIN flags (such as CKF_USER_PIN_COUNT_LOW), which always describe the default
    /// user and the default officer.
    pub flags: u64,
    pub min_pin_length: usize,
    pub max_pin_length: usize,
}

/// The attribute values of one object, in the order requested.
pub type AttributeResults = Vec<Result<Value>>;

/// One page of an object listing.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ObjectPage {
    pub rows: Vec<AttributeResults>,
    /// The number of objects that were scanned for this page. The field `last` holds the ID of the last one.
    pub scanned: usize,
    pub last: Id,
    /// An upper bound on the number of remaining objects.
    pub remaining: usize,
}

/// The object handles and version number of the key version that a rotation created.
pub struct RotatedKey {
    /// The private or secret key.
    pub key: Handle,
    /// The matching public key, if there is one.
    pub public: Option<Handle>,
    pub version: u64,
}

/// The application (CKA_APPLICATION) of the objects in which `strongroom kms` keeps the settings of its key stores.
pub const KMS_STORE_APPLICATION: &str = "AWS KMS key store";

/// The reserved user name of the appliance user, the built-in account that represents the host itself.
pub const APPLIANCE_NAME: &str = "appliance";

/// A user's name and role, as the CLI can see them before a login.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UserListing {
    pub name: String,
    pub role: Role,
}

/// The settings of a slot that the CLI needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotSettings {
    /// The number of wrong passwords after which a user is locked out.
    pub max_failures: u32,
    /// Whether the token replaces an all-zero IV with a generated one.
    pub token_ivs: bool,
}

/// The dates of an enrolled client. Times are Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Enrolment {
    /// When the client's access ends, or `None` if it never does.
    pub valid_until: Option<u64>,
    /// How many seconds of access each automatic renewal grants. `None` if the client does not renew itself.
    pub renewal_period: Option<u64>,
}

impl Enrolment {
    /// Returns when the client's access ends, as seen at `now`. Returns `None` if it never does, or if the client is
    /// renewing itself: in use, it always has more than a third of its period left.
    pub fn end_of_access(self, now: u64) -> Option<u64> {
        let left = self.valid_until?.saturating_sub(now);
        self.valid_until.filter(|_| self.renewal_period.is_none_or(|period| left <= period / 3))
    }
}

/// What one server host reports about itself and about the other hosts that serve the same token.
pub struct HostsInfo {
    /// This host's name in its cluster. Empty if it is not in a cluster.
    pub name: String,
    /// Whether this host is partitioned from the majority of its cluster, or receives no changes for another reason.
    pub is_partitioned: bool,
    /// Why the host receives no changes, or else why it prefers that clients use another. Build 02bb76b does not say.
    pub stale_reason: Option<String>,
    /// The public signing keys of all hosts that serve the token, starting with this host's.
    pub keys: Vec<[u8; 32]>,
    /// The names of the members, in the order of `keys`. Build 02bb76b does not say.
    pub names: Option<Vec<String>>,
}

/// Returns the id of the host that has this public signing key.
pub fn member_id_of_key(key: &[u8; 32]) -> Id {
    Id(strongroom_crypto::Hash::Sha256.digest(key).first_chunk().copied().unwrap_or_default())
}

/// Formats the fingerprint of a host's public signing key, or of an audit key.
pub fn format_fingerprint(key: &[u8; 32]) -> String {
    format!("SHA256:{}", strongroom_base::format::hex(&strongroom_crypto::Hash::Sha256.digest(key)))
}
