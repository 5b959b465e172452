//! Mechanisms, hashes and parameters, as people name them.

use strongroom_base::format::parse_hex;
use strongroom_crypto::Hash;
use strongroom_model::mechanism::{Mechanism, Params, all};
use strongroom_protocol::admin::report::{Failure, failure};

/// The value of a command-line option that is written in hex.
#[derive(Clone)]
pub struct Bytes(pub Vec<u8>);

/// Parses a hex string, which may contain colons and begin with `0x`.
pub fn hex(text: &str) -> Result<Bytes, String> {
    parse_hex(text).map(Bytes).ok_or_else(|| "this is not hex with an even number of digits".into())
}

fn normalize_name(name: &str) -> String {
    name.to_ascii_lowercase().replace(['-', '_'], "")
}

/// Returns the name of a hash function for `--hash`.
pub fn hash_name(hash: Hash) -> String {
    format!("{hash:?}").to_lowercase()
}

/// Parses the name of a hash function, ignoring case, dashes and underscores.
pub fn hash(name: &str) -> Result<Hash, String> {
    let name = normalize_name(name);
    let found = Hash::ALL.into_iter().find(|hash| hash_name(*hash).replace('_', "") == name);
    found.ok_or_else(|| format!("hashes: {}", Hash::ALL.map(hash_name).join(", ")))
}

/// Returns the hash function in a mechanism name such as CKM_SHA3_256_RSA_PKCS_PSS or CKM_ECDSA_SHA256.
pub fn hash_in_mechanism_name(mechanism: &Mechanism) -> Option<Hash> {
    let name = normalize_name(mechanism.name.trim_start_matches("CKM_").trim_start_matches("ECDSA_"));
    // The longest name wins: SHA512_256 begins with SHA512.
    let is_prefix = |hash: &Hash| name.starts_with(&normalize_name(&format!("{hash:?}")));
    Hash::ALL.into_iter().filter(is_prefix).max_by_key(|hash| format!("{hash:?}").len())
}

/// A mechanism's parameters, with its IV.
pub struct PreparedParams {
    pub params: Params,
    /// A new IV to prepend to the ciphertext. If it is all zeros, the token generates the IV.
    pub fresh_iv: Vec<u8>,
}

/// Returns the mechanism with this name or number, such as `CKM_SHA256`, `sha256`, `rsa-pkcs-pss` or `0x250`.
pub fn find_mechanism(name: &str) -> Result<&'static Mechanism, Failure> {
    let normalize =
        |name: &str| name.to_ascii_lowercase().replace('-', "_").trim_start_matches("ckm_").to_owned();
    let number = name.strip_prefix("0x").and_then(|digits| u64::from_str_radix(digits, 16).ok());
    let found = all().find(|row| normalize(row.name) == normalize(name) || Some(row.id) == number);
    found.ok_or_else(|| {
        failure!("There is no mechanism {name}.")
            .hint("run `strongroom mechanism list` to see the supported mechanisms.")
    })
}
