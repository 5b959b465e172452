//! The types and names that a token shares with its clients.

use crate::Id;
use crate::object::Value;
use strongroom_base::error::Result;

/// A CK_OBJECT_HANDLE. It is the same in all sessions of a process, and is never used again for another object while
/// the library is initialised.
pub type Handle = u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// CO: CKU_SO.
    Officer,
    /// CU: CKU_USER.
    User,
    /// AU: this host. Nobody logs in as it through PKCS#11.
    Appliance,
}

impl Role {
    /// `CO`, `CU` or `AU`.
    pub fn short(self) -> &'static str {
        match self {
            Role::Officer => "CO",
            Role::User => "CU",
            Role::Appliance => "AU",
        }
    }
}

/// What C_GetTokenInfo reports about the token itself.
#[derive(Clone, Debug, Default)]
pub struct Info {
    pub label: String,
    /// 16 characters, from the token's id.
    pub serial: String,
    /// CKF_TOKEN_INITIALIZED, and the flags about PINs (CKF_USER_PIN_COUNT_LOW and its like), which always say how it
    /// is with the default user and the default officer.
    pub flags: u64,
    pub min_pin_length: usize,
    pub max_pin_length: usize,
}

/// The attributes of one object, in the order in which they were asked for.
pub type Answers = Vec<Result<Value>>;

/// A part of a long list.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Page {
    pub rows: Vec<Answers>,
    /// How many objects were looked at, of which the last one has this id.
    pub looked: usize,
    pub last: Id,
    /// How many more there may be.
    pub more: usize,
}

/// A new version of a key.
pub struct Rotated {
    /// The private or secret key.
    pub key: Handle,
    /// Its public half.
    pub public: Option<Handle>,
    pub version: u64,
}

/// The application (CKA_APPLICATION) of the objects in which `strongroom kms` keeps the settings of its key stores.
pub const KMS_STORE: &str = "AWS KMS key store";

/// The name of the appliance user, which no other user may have.
pub const APPLIANCE_NAME: &str = "appliance";

/// A user as the command knows them before a login.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    pub name: String,
    pub role: Role,
}

/// What a command has to know of a slot's configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rules {
    /// After so many wrong passwords a user is locked.
    pub max_failures: u32,
    /// The token makes an IV in place of zeros.
    pub token_ivs: bool,
}

/// The hosts that have a token, as one of them knows them.
pub struct Hosts {
    /// This one's name in its cluster. Empty if it is in none.
    pub name: String,
    /// It does not reach its cluster's majority: it hears of no changes, and takes none.
    pub is_cut_off: bool,
    /// The public keys of all, this one included.
    pub keys: Vec<[u8; 32]>,
}
