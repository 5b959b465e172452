//! `key create`: generates a key from just a label and a type.

use super::algorithm::HMAC_KEY_BYTES;
use super::approvers::ApproverOptions;
use super::generate::{
    CurveName, KeyPairCommand, KeyPairOptions, MlDsaSet, MlKemSet, SecretKeyOptions, SymmetricKeyCommand,
};
use super::list::describe_key;
use super::purpose::{DEFAULT_TYPES, PurposeOptions, RequestedParent};
use crate::context::{Context, LoggedIn, Run};
use crate::output::{CommandResult, Failure, Output, failure, usage};
use crate::prompt;
use clap::ValueEnum;
use cryptoki_sys::*;
use serde_json::json;
use strongroom_base::format;
use strongroom_client::admin::Session;
use strongroom_crypto::slh_dsa;
use strongroom_keyfile::names::slh_dsa_name;
use strongroom_model::flows::MIN_HIDDEN_LENGTH;
use strongroom_model::object::attribute::CKA_STRONGROOM_AUDIT_USE;
use strongroom_model::object::{Value, text};
use strongroom_model::token::Role;
use strongroom_operations::key::find::{build_ambiguous_name_error, find_by_name};
use strongroom_operations::key::names::argument;
use strongroom_operations::key::namesakes::require_own;
use strongroom_operations::key::state::AttributeReader;
use strongroom_operations::parameters::{Bytes, hex};

#[derive(clap::Args)]
pub(crate) struct KeyCreate {
    /// The key's label. Both keys of a pair get it.
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    label: String,
    /// The key type, such as P-256, RSA-3072, Ed25519, ML-DSA-65, AES-256 or HMAC.
    #[arg(long = "type", short, value_name = "TYPE", default_value = "P-256", value_parser = parse_key_type)]
    #[arg(default_value_ifs = DEFAULT_TYPES)]
    kind: KeyType,
    #[command(flatten)]
    purpose: PurposeOptions,
    /// CKA_ID in hex [default: a random one for a pair].
    #[arg(long, value_name = "HEX", value_parser = hex)]
    id: Option<Bytes>,
    /// Users (CU) who may use the key.
    #[arg(long, num_args = 1.., value_name = "NAME")]
    share_with: Vec<String>,
    /// Record each use of the key in the audit log, so that `audit reconcile` can account for its signatures.
    #[arg(long)]
    audit_use: bool,
    #[command(flatten)]
    closing: ApproverOptions,
    /// If you already have this key, succeed without creating another. Without this option, rerunning a script creates
    /// a second key with the same label.
    #[arg(long)]
    skip_existing: bool,
}

#[derive(Clone, Copy)]
enum KeyAlgorithm {
    /// The modulus size in bits.
    Rsa(u64),
    Curve(CurveName),
    Ed25519,
    Ed448,
    MlDsa(MlDsaSet),
    MlKem(MlKemSet),
    SlhDsa(slh_dsa::Set),
    /// The key length in bytes.
    Aes(u64),
    /// The key length in bytes.
    GenericSecret(u64),
}

impl KeyAlgorithm {
    fn key_type(self) -> u64 {
        match self {
            KeyAlgorithm::Rsa(_) => CKK_RSA,
            KeyAlgorithm::Curve(CurveName::X25519 | CurveName::X448) => CKK_EC_MONTGOMERY,
            KeyAlgorithm::Curve(_) => CKK_EC,
            KeyAlgorithm::Ed25519 | KeyAlgorithm::Ed448 => CKK_EC_EDWARDS,
            KeyAlgorithm::MlDsa(_) => CKK_ML_DSA,
            KeyAlgorithm::MlKem(_) => CKK_ML_KEM,
            KeyAlgorithm::SlhDsa(_) => CKK_SLH_DSA,
            KeyAlgorithm::Aes(_) => CKK_AES,
            KeyAlgorithm::GenericSecret(_) => CKK_GENERIC_SECRET,
        }
    }
}

/// The parsed value of `key create --type`, such as `P-256`.
#[derive(Clone)]
struct KeyType {
    /// The type name, normalised by [`normalize_type_name`].
    name: String,
    kind: KeyAlgorithm,
}

/// Normalises the different spellings of a key type, such as `P-256`, `p256` and `EC:secp256r1`.
fn normalize_type_name(text: &str) -> String {
    let word = text.to_ascii_lowercase().replace(['-', '_', ' '], "");
    match word.strip_prefix("ec:").unwrap_or(&word).replace(':', "").as_str() {
        "rsa" => "rsa3072",
        "ec" | "ecdsa" | "prime256v1" | "secp256r1" => "p256",
        "secp384r1" => "p384",
        "secp521r1" => "p521",
        "eddsa" => "ed25519",
        "mldsa" => "mldsa65",
        "mlkem" => "mlkem768",
        "slhdsa" => "slhdsasha2128s",
        "aes" => "aes256",
        "genericsecret" | "genericsecret256" => "hmac",
        other => other,
    }
    .to_owned()
}

fn parse_key_algorithm(name: &str) -> Option<KeyAlgorithm> {
    let bits = |prefix| name.strip_prefix(prefix)?.parse::<u64>().ok();
    if let Some(bits) = bits("rsa") {
        return (2048..=8192).contains(&bits).then_some(KeyAlgorithm::Rsa(bits));
    }
    if let Some(bits) = bits("genericsecret") {
        return bits.is_multiple_of(8).then_some(KeyAlgorithm::GenericSecret(bits / 8));
    }
    if let Some(wanted) = name.strip_prefix("slhdsa") {
        return slh_dsa::Set::ALL
            .into_iter()
            .find(|set| normalize_type_name(slh_dsa_name(*set)) == wanted)
            .map(KeyAlgorithm::SlhDsa);
    }
    Some(match name {
        "ed25519" => KeyAlgorithm::Ed25519,
        "ed448" => KeyAlgorithm::Ed448,
        "mldsa44" => KeyAlgorithm::MlDsa(MlDsaSet::MlDsa44),
        "mldsa65" => KeyAlgorithm::MlDsa(MlDsaSet::MlDsa65),
        "mldsa87" => KeyAlgorithm::MlDsa(MlDsaSet::MlDsa87),
        "mlkem512" => KeyAlgorithm::MlKem(MlKemSet::MlKem512),
        "mlkem768" => KeyAlgorithm::MlKem(MlKemSet::MlKem768),
        "mlkem1024" => KeyAlgorithm::MlKem(MlKemSet::MlKem1024),
        "aes256" => KeyAlgorithm::Aes(32),
        "aes192" => KeyAlgorithm::Aes(24),
        "aes128" => KeyAlgorithm::Aes(16),
        "hmac" => KeyAlgorithm::GenericSecret(HMAC_KEY_BYTES),
        _ => {
            let is_named = |curve: &&CurveName| {
                let value = curve.to_possible_value();
                value.is_some_and(|value| {
                    value.get_name_and_aliases().any(|alias| normalize_type_name(alias) == name)
                })
            };
            KeyAlgorithm::Curve(*CurveName::value_variants().iter().find(is_named)?)
        }
    })
}

fn parse_key_type(text: &str) -> Result<KeyType, &'static str> {
    let name = normalize_type_name(text);
    let kind = parse_key_algorithm(&name).ok_or(
        "expected a key type such as P-256, P-384, RSA-3072, Ed25519, ML-DSA-65, AES-256 or HMAC; `key \
         generate-asymmetric-pair` supports more",
    )?;
    Ok(KeyType { name, kind })
}

/// Returns whether the key `id` was generated with the templates and mechanisms of this parent.
fn was_made_as(session: &Session, id: &str, parent: &RequestedParent) -> Result<bool, Failure> {
    let mut wanted = vec![
        text(CKA_UNIQUE_ID, id),
        (CKA_LOCAL, Value::Bool(true)),
        (CKA_NEVER_EXTRACTABLE, Value::Bool(true)),
    ];
    wanted.extend(parent.attributes.secret.iter().cloned());
    Ok(!session.find(wanted)?.is_empty())
}

impl KeyCreate {
    /// Implements `--skip-existing`. Returns a "nothing created" output if a matching key exists, and `None` if no key
    /// has the label. Fails if the existing key differs, for example in type or owner.
    fn check_existing(
        &self,
        context: &mut Context,
        parent: Option<&RequestedParent>,
    ) -> Result<Option<Output>, Failure> {
        let (LoggedIn { session, user, .. }, label) = (context.log_in(Some(Role::User))?, &self.label);
        let (handle, key) = match find_by_name(&session, label, &[CKO_PRIVATE_KEY, CKO_SECRET_KEY])?[..] {
            [] => return Ok(None),
            [key] => (key, describe_key(&session, key)?),
            ref keys => return Err(build_ambiguous_name_error(&session, "keys", label, keys)),
        };
        let other_id = self.id.as_ref().is_some_and(|Bytes(id)| key.key_id != Some(format::hex(id)));
        let difference = if key.owner != user.name {
            format!("it belongs to {}", key.owner)
        } else if normalize_type_name(&key.algorithm) != self.kind.name {
            format!("its type is {}", key.algorithm)
        } else if other_id {
            "it has a different CKA_ID".to_owned()
        } else if let Some(parent) = parent
            && !was_made_as(&session, &key.id, parent)?
        {
            format!("it lacks the attributes of --for {} and these --children", parent.purpose.name())
        } else if self.audit_use
            && (AttributeReader { session: &session, key: handle }).value(CKA_STRONGROOM_AUDIT_USE)
                != Some(Value::Bool(true))
        {
            "its uses are not audited".to_owned()
        } else if let Some(name) =
            self.share_with.iter().find(|name| **name != key.owner && !key.shared_with.contains(name))
        {
            format!("it is not shared with {name}")
        } else {
            require_own(&session, label, handle)?;
            self.closing.choice().check_existing_key(&session, label)?;
            let data = json!({ "label": label, "id": key.id, "skipped": true });
            return Ok(Some(Output::message(format!("{label} already exists; no key was created."), data)));
        };
        Err(failure!("A key {label} already exists, but {difference}; no key was created.")
            .hint("choose another label, or use options that match the existing key."))
    }

    /// Asks for confirmation if the label is in use, because a duplicate label is ambiguous and rarely intended.
    /// Without a terminal, a warning is printed after the key is generated instead.
    fn confirm_duplicate_label(&self, context: &mut Context) -> Result<(), Failure> {
        if !prompt::is_interactive() {
            return Ok(());
        }
        let (session, label) = (context.user_session()?, &self.label);
        if find_by_name(&session, label, &[CKO_PRIVATE_KEY, CKO_SECRET_KEY])?.is_empty() {
            return Ok(());
        }
        let question = format!(
            "A key {label} already exists; `strongroom key rotate {}` creates its next version.\nCreate another \
             key with the same name? [yes/no] ",
            argument(label)
        );
        match prompt::confirm(question) {
            true => Ok(()),
            false => Err(Failure::new("No key was created.")),
        }
    }
}

impl Run for KeyCreate {
    fn run(&self, context: &mut Context) -> CommandResult {
        let parent = self.purpose.resolve(self.kind.kind.key_type())?;
        if parent.is_some()
            && matches!(self.kind.kind, KeyAlgorithm::GenericSecret(length) if length < MIN_HIDDEN_LENGTH as u64)
        {
            return Err(usage!(
                "No key was created: one of fewer than {MIN_HIDDEN_LENGTH} bytes can be guessed."
            ));
        }
        if parent.as_ref().is_some_and(RequestedParent::derives)
            && !self.closing.choice().approvers.is_empty()
        {
            return Err(usage!("No key was created: a key with approvers can neither derive nor use ECDH."));
        }
        if !self.skip_existing {
            self.confirm_duplicate_label(context)?;
        } else if let Some(output) = self.check_existing(context, parent.as_ref())? {
            return Ok(output);
        }
        let output = self.generate(context, parent.as_ref())?;
        Ok(match parent {
            Some(parent) => parent.add_to_output(&self.label, output),
            None => output,
        })
    }
}

impl KeyCreate {
    fn generate(&self, context: &mut Context, parent: Option<&RequestedParent>) -> CommandResult {
        let KeyCreate { label, id, share_with, closing, .. } = self;
        let mut attributes = parent.map(|parent| parent.attributes.clone()).unwrap_or_default();
        attributes.secret.extend(self.audit_use.then_some((CKA_STRONGROOM_AUDIT_USE, Value::Bool(true))));
        let halves =
            || KeyPairOptions::with_label(label, id.clone(), share_with, closing, attributes.clone());
        let secret =
            || SecretKeyOptions::with_label(label, id.clone(), share_with, closing, attributes.clone());
        match self.kind.kind {
            KeyAlgorithm::Rsa(modulus_size_bits) => {
                KeyPairCommand::Rsa { modulus_size_bits, public_exponent: 65537, halves: halves() }
                    .run(context)
            }
            KeyAlgorithm::Curve(curve) => KeyPairCommand::Ec { curve, halves: halves() }.run(context),
            KeyAlgorithm::Ed25519 => KeyPairCommand::Ed25519 { halves: halves() }.run(context),
            KeyAlgorithm::Ed448 => KeyPairCommand::Ed448 { halves: halves() }.run(context),
            KeyAlgorithm::MlDsa(parameter_set) => {
                KeyPairCommand::MlDsa { parameter_set, halves: halves() }.run(context)
            }
            KeyAlgorithm::MlKem(parameter_set) => {
                KeyPairCommand::MlKem { parameter_set, halves: halves() }.run(context)
            }
            KeyAlgorithm::Aes(key_length_bytes) => {
                SymmetricKeyCommand::Aes { key_length_bytes, secret: secret() }.run(context)
            }
            KeyAlgorithm::SlhDsa(parameter_set) => {
                KeyPairCommand::SlhDsa { parameter_set, halves: halves() }.run(context)
            }
            KeyAlgorithm::GenericSecret(key_length_bytes) => {
                SymmetricKeyCommand::GenericSecret { key_length_bytes, secret: secret() }.run(context)
            }
        }
    }
}
