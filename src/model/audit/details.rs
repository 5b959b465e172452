//! The names of the details that the token writes, and that `audit reconcile` reads. Lists are separated by spaces.

/// The SHA-256 of the SubjectPublicKeyInfo of each key pair that an entry is about.
pub const PUBLIC_KEY_HASHES: &str = "public_key_sha256";
/// `ID=HASH` for each private key among an entry's new objects, or [`NONE`]. Entries of 0.6.0 and earlier lack it.
pub const PRIVATE_KEYS: &str = "private_keys";
/// The ids of the new private keys whose uses are audited.
pub const AUDITED: &str = "audited";
/// The ids of the private keys whose values can be read, or once could be. Reading a value gets no entry.
pub const READABLE: &str = "readable";
/// The SHA-256 of a signature's input.
pub const DATA_HASH: &str = "data_sha256";
/// The digest that a caller has had signed.
pub const DIGEST: &str = "digest";
/// In `audit-pruned`: the id of the member whose log it is. The entries that record this may be among the removed ones.
pub const MEMBER: &str = "member";
/// In `audit-pruned`: the ids of all members, or [`NONE`] outside a cluster. Entries of 0.6.0 and earlier lack it.
pub const MEMBERS: &str = "members";

/// Stands for an empty list.
pub const NONE: &str = "none";

pub fn format_list(items: &[String]) -> String {
    if items.is_empty() { NONE.to_owned() } else { items.join(" ") }
}
