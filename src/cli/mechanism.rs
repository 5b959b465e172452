//! `strongroom mechanism`: lists and describes the supported PKCS#11 mechanisms.

use crate::context::{Context, Run};
use crate::output::{CommandResult, Output};
use cryptoki_sys::*;
use serde::Serialize;
use strongroom_model::mechanism::{Mechanism, all, table};
use strongroom_operations::parameters::find_mechanism;

#[derive(clap::Subcommand)]
pub(crate) enum MechanismCommand {
    /// List every mechanism and the operations that it supports.
    List {
        /// Print the Markdown table of docs/reference/mechanisms.md.
        #[arg(long)]
        markdown: bool,
    },
    /// Show the details of one mechanism.
    Info {
        /// Its name, with or without CKM_.
        name: String,
    },
}

#[derive(Serialize)]
struct MechanismRow {
    mechanism: &'static str,
    number: String,
    can: String,
    key_sizes: String,
    fips_approved: bool,
    /// The `[slot.allow]` setting that must be enabled to use the mechanism, or to wrap keys with it. Empty if none is
    /// needed.
    needs: String,
}

#[derive(Serialize)]
struct MechanismDetails {
    #[serde(flatten)]
    row: MechanismRow,
    /// Types of the keys that the mechanism uses or makes.
    key_types: Vec<&'static str>,
}

impl From<&'static Mechanism> for MechanismRow {
    fn from(row: &'static Mechanism) -> MechanismRow {
        MechanismRow {
            mechanism: row.name,
            number: format!("{:#x}", row.id),
            can: table::format_operations(row),
            key_sizes: table::format_key_sizes(row),
            fips_approved: row.approved,
            needs: table::format_required_switch(row),
        }
    }
}

/// The names of key types in `key list --filter` and `key info`.
const KEY_TYPE_NAMES: [(&str, u64); 31] = [
    ("rsa", CKK_RSA),
    ("ec", CKK_EC),
    ("ed25519", CKK_EC_EDWARDS),
    ("x25519", CKK_EC_MONTGOMERY),
    ("dh", CKK_DH),
    ("ml-dsa", CKK_ML_DSA),
    ("slh-dsa", CKK_SLH_DSA),
    ("ml-kem", CKK_ML_KEM),
    ("hss", CKK_HSS),
    ("aes", CKK_AES),
    ("aes-xts", CKK_AES_XTS),
    ("des3", CKK_DES3),
    ("chacha20", CKK_CHACHA20),
    ("generic-secret", CKK_GENERIC_SECRET),
    ("hkdf", CKK_HKDF),
    ("sha1-hmac", CKK_SHA_1_HMAC),
    ("sha224-hmac", CKK_SHA224_HMAC),
    ("sha256-hmac", CKK_SHA256_HMAC),
    ("sha384-hmac", CKK_SHA384_HMAC),
    ("sha512-hmac", CKK_SHA512_HMAC),
    ("sha512-224-hmac", CKK_SHA512_224_HMAC),
    ("sha512-256-hmac", CKK_SHA512_256_HMAC),
    ("sha512-t-hmac", CKK_SHA512_T_HMAC),
    ("sha3-224-hmac", CKK_SHA3_224_HMAC),
    ("sha3-256-hmac", CKK_SHA3_256_HMAC),
    ("sha3-384-hmac", CKK_SHA3_384_HMAC),
    ("sha3-512-hmac", CKK_SHA3_512_HMAC),
    ("blake2b-160-hmac", CKK_BLAKE2B_160_HMAC),
    ("blake2b-256-hmac", CKK_BLAKE2B_256_HMAC),
    ("blake2b-384-hmac", CKK_BLAKE2B_384_HMAC),
    ("blake2b-512-hmac", CKK_BLAKE2B_512_HMAC),
];

/// Additional key type names. The Edwards and Montgomery key types each cover two curves, and these are the names of
/// the 448-bit curves.
const CURVE_448_KEY_TYPE_NAMES: [(&str, u64); 2] = [("ed448", CKK_EC_EDWARDS), ("x448", CKK_EC_MONTGOMERY)];

/// Returns the names of a key type. If the type covers two curves, the name of the larger curve comes last.
pub(crate) fn key_type_names(number: u64) -> impl DoubleEndedIterator<Item = &'static str> {
    let words =
        KEY_TYPE_NAMES.iter().chain(&CURVE_448_KEY_TYPE_NAMES).filter(move |(_, known)| *known == number);
    words.map(|(word, _)| *word)
}

/// Parses a name from [`key_type_names`], ignoring case.
pub(crate) fn parse_key_type_name(word: &str) -> Option<u64> {
    let found = KEY_TYPE_NAMES
        .iter()
        .chain(&CURVE_448_KEY_TYPE_NAMES)
        .find(|(known, _)| known.eq_ignore_ascii_case(word));
    found.map(|(_, number)| *number)
}

impl Run for MechanismCommand {
    fn run(&self, _: &mut Context) -> CommandResult {
        match self {
            MechanismCommand::List { markdown: true } => Ok(Output::text(table::render_markdown_tables())),
            MechanismCommand::List { markdown: false } => {
                Ok(Output::rows("mechanisms", all().map(MechanismRow::from).collect()))
            }
            MechanismCommand::Info { name } => {
                let found = find_mechanism(name)?;
                let key_types = found.keys.iter().flat_map(|number| key_type_names(*number)).collect();
                Ok(Output::record(MechanismDetails { row: found.into(), key_types }))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_type_has_a_name() {
        for number in all().flat_map(|row| row.keys) {
            assert!(key_type_names(*number).next().is_some(), "{number:#x}");
        }
    }
}
