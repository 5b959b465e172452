//! `key generate-symmetric` and `key generate-asymmetric-pair`, with the same command names and options as the AWS
//! CloudHSM CLI. The generated keys are persistent. Attributes that the user omits get the token's defaults.

use super::approvers::ApproverOptions;
use super::attributes::{AttributeEntry, assignment};
use crate::context::{Context, Run};
use crate::output::{CommandResult, Failure, Output};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use cryptoki_sys::*;
use serde_json::json;
use std::collections::BTreeSet;
use strongroom_base::error::{Code, Error};
use strongroom_client::admin::Session;
use strongroom_crypto::{Curve, Edwards, Montgomery, random, slh_dsa};
use strongroom_keyfile::names::slh_dsa_name;
use strongroom_model::mechanism;
use strongroom_model::object::{Template, Value, text};
use strongroom_model::parent::ParentAttributes;
use strongroom_model::token::Handle;
use strongroom_operations::key::find::warn_duplicate_id;
use strongroom_operations::key::find::warn_duplicate_label;
use strongroom_operations::key::template;
use strongroom_operations::parameters::{Bytes, find_mechanism, hex};

#[derive(clap::Subcommand)]
pub(crate) enum SymmetricKeyCommand {
    /// An AES key.
    Aes {
        /// The key's length: 16, 24 or 32 bytes.
        #[arg(long, value_name = "BYTES")]
        key_length_bytes: u64,
        #[command(flatten)]
        secret: SecretKeyOptions,
    },
    /// A secret for MACs and derivation.
    GenericSecret {
        /// The secret's length in bytes.
        #[arg(long, value_name = "BYTES")]
        key_length_bytes: u64,
        #[command(flatten)]
        secret: SecretKeyOptions,
    },
}

#[derive(clap::Args)]
pub(crate) struct SecretKeyOptions {
    /// The key's label.
    #[arg(long)]
    label: String,
    /// CKA_ID in hex.
    #[arg(long, value_name = "HEX", value_parser = hex)]
    id: Option<Bytes>,
    /// Key attributes, such as extractable=true or sign=false.
    #[arg(long, num_args = 1.., value_name = "NAME=VALUE", value_parser = assignment)]
    attributes: Vec<AttributeEntry>,
    /// Users (CU) who may use the key.
    #[arg(long, num_args = 1.., value_name = "NAME", alias = "share-crypto-users")]
    share_with: Vec<String>,
    #[command(flatten)]
    closing: ApproverOptions,
}

impl SecretKeyOptions {
    /// Returns options with this label. The token's defaults apply to the attributes that `parent` does not set.
    pub(crate) fn with_label(
        label: &str,
        id: Option<Bytes>,
        share_with: &[String],
        closing: &ApproverOptions,
        attributes: ParentAttributes,
    ) -> SecretKeyOptions {
        SecretKeyOptions {
            label: label.into(),
            id,
            attributes: attributes.secret,
            share_with: share_with.into(),
            closing: closing.clone(),
        }
    }
}

#[derive(clap::Subcommand)]
pub(crate) enum KeyPairCommand {
    /// An RSA key pair.
    Rsa {
        /// The length of the modulus: 2048 to 8192 bits.
        #[arg(long, value_name = "BITS")]
        modulus_size_bits: u64,
        /// The public exponent; programs expect the default.
        #[arg(long, value_name = "NUMBER", default_value_t = 65537)]
        public_exponent: u32,
        #[command(flatten)]
        halves: KeyPairOptions,
    },
    /// An elliptic-curve key pair, for ECDSA and ECDH; x25519 and x448 are for ECDH only.
    Ec {
        /// The curve.
        #[arg(long, value_enum, ignore_case = true)]
        curve: CurveName,
        #[command(flatten)]
        halves: KeyPairOptions,
    },
    /// An Ed25519 key pair.
    Ed25519 {
        #[command(flatten)]
        halves: KeyPairOptions,
    },
    /// An Ed448 key pair.
    Ed448 {
        #[command(flatten)]
        halves: KeyPairOptions,
    },
    /// An ML-DSA key pair.
    MlDsa {
        /// The parameter set, as in ML-DSA-65: larger ones are stronger and slower.
        #[arg(long, value_enum, ignore_case = true)]
        parameter_set: MlDsaSet,
        #[command(flatten)]
        halves: KeyPairOptions,
    },
    /// An SLH-DSA key pair (hash-based). The s sets are slow with small signatures, the f sets fast with large ones.
    SlhDsa {
        /// The parameter set, as in SLH-DSA-SHA2-128s.
        #[arg(long, value_parser = build_slh_dsa_set_parser(), ignore_case = true)]
        parameter_set: slh_dsa::Set,
        #[command(flatten)]
        halves: KeyPairOptions,
    },
    /// An ML-KEM key pair.
    MlKem {
        /// The parameter set, as in ML-KEM-768: larger ones are stronger and slower.
        #[arg(long, value_enum, ignore_case = true)]
        parameter_set: MlKemSet,
        #[command(flatten)]
        halves: KeyPairOptions,
    },
}

#[derive(Clone, Copy, clap::ValueEnum)]
pub(crate) enum CurveName {
    // Hidden from the help because P-224 is too weak to recommend. It is accepted because `key info` prints this name
    // for imported keys.
    #[value(name = "p224", aliases = ["p-224", "secp224r1"], hide = true)]
    P224,
    #[value(name = "p256", aliases = ["p-256", "prime256v1", "secp256r1"])]
    P256,
    #[value(name = "p384", aliases = ["p-384", "secp384r1"])]
    P384,
    #[value(name = "p521", aliases = ["p-521", "secp521r1"])]
    P521,
    #[value(name = "secp256k1")]
    Secp256k1,
    #[value(name = "brainpool-p256r1", alias = "brainpoolP256r1")]
    BrainpoolP256,
    #[value(name = "brainpool-p320r1", alias = "brainpoolP320r1")]
    BrainpoolP320,
    #[value(name = "brainpool-p384r1", alias = "brainpoolP384r1")]
    BrainpoolP384,
    #[value(name = "brainpool-p512r1", alias = "brainpoolP512r1")]
    BrainpoolP512,
    #[value(name = "x25519", alias = "curve25519")]
    X25519,
    #[value(name = "x448", alias = "curve448")]
    X448,
}

impl CurveName {
    /// Returns the key generation mechanism and the CKA_EC_PARAMS for this curve.
    fn generation_mechanism_and_params(self) -> (&'static str, &'static [u8]) {
        let montgomery = |curve: Montgomery| ("ec-montgomery-key-pair-gen", curve.oid_der());
        let curve = match self {
            CurveName::P224 => Curve::P224,
            CurveName::P256 => Curve::P256,
            CurveName::P384 => Curve::P384,
            CurveName::P521 => Curve::P521,
            CurveName::Secp256k1 => Curve::Secp256k1,
            CurveName::BrainpoolP256 => Curve::BrainpoolP256,
            CurveName::BrainpoolP320 => Curve::BrainpoolP320,
            CurveName::BrainpoolP384 => Curve::BrainpoolP384,
            CurveName::BrainpoolP512 => Curve::BrainpoolP512,
            CurveName::X25519 => return montgomery(Montgomery::X25519),
            CurveName::X448 => return montgomery(Montgomery::X448),
        };
        ("ec-key-pair-gen", curve.oid_der())
    }
}

#[derive(Clone, Copy, clap::ValueEnum)]
pub(crate) enum MlDsaSet {
    #[value(name = "44", alias = "ML-DSA-44")]
    MlDsa44,
    #[value(name = "65", alias = "ML-DSA-65")]
    MlDsa65,
    #[value(name = "87", alias = "ML-DSA-87")]
    MlDsa87,
}

fn build_slh_dsa_set_parser() -> impl TypedValueParser<Value = slh_dsa::Set> {
    let named = |name: String| {
        slh_dsa::Set::ALL.into_iter().find(|set| slh_dsa_name(*set).eq_ignore_ascii_case(&name))
    };
    PossibleValuesParser::new(slh_dsa::Set::ALL.map(slh_dsa_name))
        .try_map(move |name| named(name).ok_or("no such parameter set"))
}

#[derive(Clone, Copy, clap::ValueEnum)]
pub(crate) enum MlKemSet {
    #[value(name = "512", alias = "ML-KEM-512")]
    MlKem512,
    #[value(name = "768", alias = "ML-KEM-768")]
    MlKem768,
    #[value(name = "1024", alias = "ML-KEM-1024")]
    MlKem1024,
}

#[derive(clap::Args)]
pub(crate) struct KeyPairOptions {
    /// The public key's label.
    #[arg(long)]
    public_label: String,
    /// The private key's label.
    #[arg(long)]
    private_label: String,
    /// CKA_ID of both keys in hex [default: a random one].
    #[arg(long, value_name = "HEX", value_parser = hex)]
    id: Option<Bytes>,
    /// Attributes of the public key, such as wrap=true.
    #[arg(long, num_args = 1.., value_name = "NAME=VALUE", value_parser = assignment)]
    public_attributes: Vec<AttributeEntry>,
    /// Attributes of the private key, such as extractable=true or sign=false.
    #[arg(long, num_args = 1.., value_name = "NAME=VALUE", value_parser = assignment)]
    private_attributes: Vec<AttributeEntry>,
    /// Users (CU) who may use the private key.
    #[arg(long, num_args = 1.., value_name = "NAME", alias = "share-crypto-users")]
    share_with: Vec<String>,
    #[command(flatten)]
    closing: ApproverOptions,
}

impl KeyPairOptions {
    /// Returns options with this label for both keys. The token's defaults apply to the attributes that `parent` does not set.
    pub(crate) fn with_label(
        label: &str,
        id: Option<Bytes>,
        share_with: &[String],
        closing: &ApproverOptions,
        attributes: ParentAttributes,
    ) -> KeyPairOptions {
        KeyPairOptions {
            public_label: label.into(),
            private_label: label.into(),
            id,
            public_attributes: attributes.public,
            private_attributes: attributes.secret,
            share_with: share_with.into(),
            closing: closing.clone(),
        }
    }
}

/// Adds advice to the key generation errors that the user can fix.
fn build_generation_error(error: Error) -> Failure {
    error.explain(|code| match code {
        Code::KeySizeRange => Failure::new("That key length is not supported; no key was created.")
            .hint("supported lengths are 16, 24 or 32 bytes for AES; 2048 to 8192 bits in steps of 128 for RSA; and up \
             to 64 KiB for a generic secret."),
        Code::FunctionNotSupported => Failure::new("The service is too old for this kind of key; no key was created.")
            .hint("upgrade the service: --for needs 0.7.0."),
        Code::ArgumentsBad => Failure::new("No key was created.")
            .hint("keys can be shared only with crypto users (CU); `strongroom user list` shows them."),
        Code::AttributeValueInvalid => Failure::from(code)
            .hint("correct the attribute named above; `strongroom user list` shows the users that a key can be shared \
             with."),
        Code::AttributeTypeInvalid | Code::AttributeReadOnly | Code::TemplateInconsistent => {
            Failure::from(code)
                .hint("omit the attribute that this key type does not have, or that cannot be set.")
        }
        _ => code.into(),
    })
}

/// Returns the `CKA_UNIQUE_ID` of a newly generated key.
fn read_unique_id(session: &Session, key: Handle) -> Result<String, Failure> {
    let values = session.attributes(key, [CKA_UNIQUE_ID])?;
    match values.into_iter().next() {
        Some(Ok(Value::Bytes(id))) => Ok(String::from_utf8_lossy(&id).into_owned()),
        _ => Err(Error::GeneralError.into()),
    }
}

fn find_key_id(template: &Template) -> Vec<u8> {
    let id = template.iter().find(|(kind, _)| *kind == CKA_ID);
    id.and_then(|(_, id)| id.bytes()).unwrap_or_default().to_vec()
}

fn generate_symmetric(
    context: &mut Context,
    mechanism: &str,
    length: u64,
    secret: &SecretKeyOptions,
) -> CommandResult {
    let session = context.user_session()?;
    let mut base = vec![text(CKA_LABEL, &secret.label), (CKA_VALUE_LEN, Value::Ulong(length))];
    base.extend(secret.id.clone().map(|Bytes(id)| (CKA_ID, Value::Bytes(id))));
    base.extend(secret.closing.choice().attributes(&session)?);
    let template = template(base, &secret.attributes, &secret.share_with);
    let key_id = find_key_id(&template);
    let generated = session.generate_key(find_mechanism(mechanism)?, template);
    let id = read_unique_id(&session, generated.map_err(build_generation_error)?)?;
    let label = &secret.label;
    warn_duplicate_label(&session, label);
    warn_duplicate_id(&session, &key_id);
    let output = Output::message(
        format!("Created {label} ({} bits).", length * 8),
        json!({ "label": label, "id": id }),
    );
    secret.closing.choice().add_to_output(&session, output)
}

/// Generates a key pair, and returns the CKA_UNIQUE_ID of the public and of the private key.
pub(crate) fn generate_pair(
    context: &mut Context,
    mechanism: &str,
    public: Template,
    private: Template,
) -> Result<(String, String), Failure> {
    let label = |template: &Template| match template.iter().find(|(kind, _)| *kind == CKA_LABEL) {
        Some((_, label)) => String::from_utf8_lossy(label.bytes().unwrap_or_default()).into_owned(),
        None => String::new(),
    };
    let labels = BTreeSet::from([label(&public), label(&private)]);
    let key_id = find_key_id(&private);
    let session = context.user_session()?;
    let generated = session.generate_key_pair(find_mechanism(mechanism)?, public, private);
    let (public, private) = generated.map_err(build_generation_error)?;
    labels.iter().for_each(|label| warn_duplicate_label(&session, label));
    warn_duplicate_id(&session, &key_id);
    Ok((read_unique_id(&session, public)?, read_unique_id(&session, private)?))
}

/// Generates a random CKA_ID, to be shared by both keys of a pair.
pub(crate) fn generate_random_key_id() -> Result<Value, Failure> {
    let mut id = vec![0; 20];
    random::fill(&mut id)?;
    Ok(Value::Bytes(id))
}

fn generate_asymmetric(
    context: &mut Context,
    mechanism: &str,
    kind: Vec<AttributeEntry>,
    halves: &KeyPairOptions,
) -> CommandResult {
    let id = match &halves.id {
        Some(Bytes(id)) => Value::Bytes(id.clone()),
        None => generate_random_key_id()?,
    };
    let mut public = vec![text(CKA_LABEL, &halves.public_label), (CKA_ID, id.clone())];
    public.extend(kind);
    let mut private = vec![text(CKA_LABEL, &halves.private_label), (CKA_ID, id)];
    let session = context.user_session()?;
    private.extend(halves.closing.choice().attributes(&session)?);
    let public = template(public, &halves.public_attributes, &[]);
    let private = template(private, &halves.private_attributes, &halves.share_with);
    let (public, private) = generate_pair(context, mechanism, public, private)?;
    let (public_label, private_label) = (&halves.public_label, &halves.private_label);
    let output = Output::message(
        format!("Created {private_label} (private) and {public_label} (public)."),
        json!({
            "public": { "label": public_label, "id": public },
            "private": { "label": private_label, "id": private },
        }),
    );
    halves.closing.choice().add_to_output(&session, output)
}

fn generate_edwards(context: &mut Context, curve: Edwards, halves: &KeyPairOptions) -> CommandResult {
    let kind = vec![(CKA_EC_PARAMS, Value::Bytes(curve.oid_der().to_vec()))];
    generate_asymmetric(context, "ec-edwards-key-pair-gen", kind, halves)
}

impl Run for SymmetricKeyCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            SymmetricKeyCommand::Aes { key_length_bytes, secret } => {
                generate_symmetric(context, "aes-key-gen", *key_length_bytes, secret)
            }
            SymmetricKeyCommand::GenericSecret { key_length_bytes, secret } => {
                generate_symmetric(context, "generic-secret-key-gen", *key_length_bytes, secret)
            }
        }
    }
}

impl Run for KeyPairCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            KeyPairCommand::Rsa { modulus_size_bits, public_exponent, halves } => {
                let exponent = public_exponent.to_be_bytes();
                let zeros = exponent.iter().take_while(|byte| **byte == 0).count();
                let kind = vec![
                    (CKA_MODULUS_BITS, Value::Ulong(*modulus_size_bits)),
                    (CKA_PUBLIC_EXPONENT, Value::Bytes(exponent[zeros..].to_vec())),
                ];
                generate_asymmetric(context, "rsa-pkcs-key-pair-gen", kind, halves)
            }
            KeyPairCommand::Ec { curve, halves } => {
                let (mechanism, params) = curve.generation_mechanism_and_params();
                let kind = vec![(CKA_EC_PARAMS, Value::Bytes(params.to_vec()))];
                generate_asymmetric(context, mechanism, kind, halves)
            }
            KeyPairCommand::Ed25519 { halves } => generate_edwards(context, Edwards::Ed25519, halves),
            KeyPairCommand::Ed448 { halves } => generate_edwards(context, Edwards::Ed448, halves),
            KeyPairCommand::MlDsa { parameter_set, halves } => {
                let set = match parameter_set {
                    MlDsaSet::MlDsa44 => CKP_ML_DSA_44,
                    MlDsaSet::MlDsa65 => CKP_ML_DSA_65,
                    MlDsaSet::MlDsa87 => CKP_ML_DSA_87,
                };
                let kind = vec![(CKA_PARAMETER_SET, Value::Ulong(set))];
                generate_asymmetric(context, "ml-dsa-key-pair-gen", kind, halves)
            }
            KeyPairCommand::SlhDsa { parameter_set, halves } => {
                let set = Value::Ulong(mechanism::slh_dsa::parameter_set_constant(*parameter_set));
                generate_asymmetric(context, "slh-dsa-key-pair-gen", vec![(CKA_PARAMETER_SET, set)], halves)
            }
            KeyPairCommand::MlKem { parameter_set, halves } => {
                let set = match parameter_set {
                    MlKemSet::MlKem512 => CKP_ML_KEM_512,
                    MlKemSet::MlKem768 => CKP_ML_KEM_768,
                    MlKemSet::MlKem1024 => CKP_ML_KEM_1024,
                };
                let kind = vec![(CKA_PARAMETER_SET, Value::Ulong(set))];
                generate_asymmetric(context, "ml-kem-key-pair-gen", kind, halves)
            }
        }
    }
}
