//! The options of `key create` that make a parent: a key that wraps, unwraps, derives or agrees on other keys.

use crate::output::{Failure, Output, usage};
use clap::ValueEnum;
use cryptoki_sys::{CKA_DERIVE, CKK_RSA};
use serde_json::json;
use strongroom_base::hint::{Hint, hint};
use strongroom_model::object::Value;
use strongroom_model::parent::{ChildUsage, ParentAttributes, ParentPurpose};
use strongroom_operations::key::names::argument;

#[derive(clap::Args)]
pub(super) struct PurposeOptions {
    /// Make a key that protects other keys, and can do nothing else.
    #[arg(id = "for", long = "for", value_enum, value_name = "PURPOSE")]
    purpose: Option<PurposeName>,
    /// What the keys that it derives or agrees on may do, for each level: `derive,sign` makes a root whose children derive
    /// keys that sign [default: encrypt]. With --for wrap, what the keys that it wraps must be able to do [default: sign].
    #[arg(long, value_enum, value_name = "USAGE,…", value_delimiter = ',', requires = "for")]
    children: Vec<ChildUsageName>,
}

#[derive(Clone, Copy, ValueEnum)]
enum PurposeName {
    /// Wraps and unwraps the token's extractable keys, and is fit to be trusted [type: AES-256].
    Wrap,
    /// Receives keys that others have wrapped for its public key [type: RSA-3072].
    Unwrap,
    /// Derives keys that nobody can read [type: HMAC].
    Derive,
    /// Agrees on secrets that nobody can read, by ECDH or ML-KEM [type: P-256].
    Agree,
}

#[derive(Clone, Copy, ValueEnum)]
enum ChildUsageName {
    Encrypt,
    Sign,
    Wrap,
    Derive,
}

/// The defaults of `--type` that depend on `--for`.
pub(super) const DEFAULT_TYPES: [(&str, &str, &str); 3] =
    [("for", "wrap", "AES-256"), ("for", "unwrap", "RSA-3072"), ("for", "derive", "HMAC")];

/// A parent that the user has asked for.
pub(super) struct RequestedParent {
    pub(super) purpose: ParentPurpose,
    pub(super) attributes: ParentAttributes,
    key_type: u64,
    first_level: Option<ChildUsage>,
}

impl PurposeOptions {
    /// Returns `None` without `--for`. Fails if a key of this type cannot serve.
    pub(super) fn resolve(&self, key_type: u64) -> Result<Option<RequestedParent>, Failure> {
        let purpose = match self.purpose {
            None => return Ok(None),
            Some(PurposeName::Wrap) => ParentPurpose::Wrap,
            Some(PurposeName::Unwrap) => ParentPurpose::Unwrap,
            Some(PurposeName::Derive) => ParentPurpose::Derive,
            Some(PurposeName::Agree) => ParentPurpose::Agree,
        };
        let to_usage = |name: &ChildUsageName| match name {
            ChildUsageName::Encrypt => ChildUsage::Encrypt,
            ChildUsageName::Sign => ChildUsage::Sign,
            ChildUsageName::Wrap => ChildUsage::Wrap,
            ChildUsageName::Derive => ChildUsage::Derive,
        };
        let children: Vec<_> = self.children.iter().map(to_usage).collect();
        let attributes = purpose
            .attributes(key_type, &children)
            .map_err(|reason| usage!("No key was created for `{}`: {reason}.", purpose.name()))?;
        Ok(Some(RequestedParent { purpose, attributes, key_type, first_level: children.first().copied() }))
    }
}

impl RequestedParent {
    pub(super) fn derives(&self) -> bool {
        self.attributes.secret.contains(&(CKA_DERIVE, Value::Bool(true)))
    }

    /// Says what the new key can do, because its templates make some calls fail that other keys allow.
    pub(super) fn add_to_output(&self, label: &str, output: Output) -> Output {
        let line: Hint = match (self.purpose, self.first_level) {
            (ParentPurpose::Wrap, Some(ChildUsage::Encrypt)) => {
                "It wraps extractable AES keys that can decrypt. Once unwrapped, they are non-extractable, and without the usages unwrap \
                 and derive."
                    .into()
            }
            (ParentPurpose::Wrap, _) => {
                "It wraps extractable keys that can sign, as AES, HMAC and signing keys can by default. Once unwrapped, they are \
                 non-extractable, and without the usages unwrap and derive."
                    .into()
            }
            (ParentPurpose::Unwrap, _) => hint!(
                "It receives non-extractable keys by {mechanism} alone. `strongroom key export {label}` writes the public key \
                 for their sender.",
                mechanism = if self.key_type == CKK_RSA { "CKM_RSA_AES_KEY_WRAP" } else { "CKM_ECDH_AES_KEY_WRAP" },
                label = argument(label)
            ),
            (ParentPurpose::Derive, Some(ChildUsage::Derive)) => {
                "It derives by SP 800-108 alone. The keys below it are sensitive and non-extractable, and have the usages of \
                 --children."
                    .into()
            }
            (ParentPurpose::Derive, level) => {
                format!("The keys that it derives are sensitive and non-extractable, and can only {}.", describe(level)).into()
            }
            (ParentPurpose::Agree, level) => format!(
                "The secrets that it agrees on have 32 bytes, are sensitive and non-extractable, and can only {}.",
                describe(level)
            )
            .into(),
        };
        output.append_line(line).with("for", json!(self.purpose.name()))
    }
}

fn describe(level: Option<ChildUsage>) -> &'static str {
    match level {
        None | Some(ChildUsage::Encrypt) => "encrypt and decrypt",
        Some(ChildUsage::Sign) => "sign and verify",
        Some(ChildUsage::Wrap) => "wrap and unwrap",
        Some(ChildUsage::Derive) => "derive",
    }
}
