//! Bring your own key (BYOK). A transport key pair is generated in the token, and its public key is sent to the
//! customer. The customer wraps their key with it (`openssl`, or `key wrap-for`, which needs no token), and `key import
//! wrapped` imports the result.

use super::attributes;
use super::export::{FileEncoding, export_public_key};
use super::generate::{generate_pair, generate_random_key_id};
use super::method::{OaepHashes, WrapMethod};
use super::result::write_wrapped_key;
use crate::context::{Context, Run};
use crate::key::import::options::{EncodingOption, KeyPassword};
use crate::output::{CommandResult, Failure, Output, failure};
use cryptoki_sys::*;
use serde_json::json;
use std::path::PathBuf;
use std::sync::Arc;
use strongroom_base::error::Code;
use strongroom_base::format::hex;
use strongroom_base::hint::hint;
use strongroom_base::notices::{note_skipped, queue_notice};
use strongroom_crypto::Secret;
use strongroom_crypto::pkcs8::{self, PublicKey};
use strongroom_keyfile::read::{self, KeyFileContent, KeyFileItem};
use strongroom_model::mechanism::{Key, rsa_weakness};
use strongroom_model::object::attribute::{CKA_STRONGROOM_AUDIT_USE, CKA_STRONGROOM_TRANSPORT};
use strongroom_model::object::{Object, Template, Value, text, transport};
use strongroom_operations::key::names::argument;
use strongroom_operations::key::state::date_days_from_now;
use strongroom_operations::key::template;

#[derive(clap::Subcommand)]
pub(crate) enum TransportCommand {
    /// Create a key pair that can only receive wrapped keys. Delete it after the import.
    Create {
        /// The transport key's label.
        #[arg(long)]
        label: String,
        /// The length of its modulus: 3072 or 4096.
        #[arg(long, value_name = "BITS", default_value_t = 3072, value_parser = clap::value_parser!(u64).range(3072..=4096))]
        modulus_size_bits: u64,
        /// How many days from today it may be used. That date cannot be extended.
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(0..=366))]
        days: u32,
    },
    /// Write its public key as PEM, for the sender of a key.
    Export {
        /// The transport key's label or its id.
        transport: String,
        /// The file to write [default: standard output].
        #[arg(long = "out", alias = "path", value_name = "FILE")]
        path: Option<PathBuf>,
    },
}

#[derive(clap::Args)]
pub(crate) struct WrapFor {
    /// A file with the public transport key.
    transport: PathBuf,
    /// A file with the key to wrap: PEM or DER of a private key, or with --secret the key's bytes.
    key: PathBuf,
    /// The file is a secret key.
    #[arg(long)]
    secret: bool,
    /// How the secret key is encoded in its file [default: binary, unless it looks like text].
    #[arg(long, value_enum, requires = "secret")]
    encoding: Option<EncodingOption>,
    #[command(flatten)]
    password: KeyPassword,
    #[command(flatten)]
    hashes: OaepHashes,
    /// The file to write [default: standard output].
    #[arg(long = "out", alias = "path", value_name = "FILE")]
    path: Option<PathBuf>,
}

impl Run for TransportCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        let (label, bits, days) = match self {
            TransportCommand::Create { label, modulus_size_bits, days } => (label, *modulus_size_bits, *days),
            TransportCommand::Export { transport, path } => {
                return export_public_key(context, transport, FileEncoding::Pem, path.as_deref());
            }
        };
        let (id, last) = (generate_random_key_id()?, date_days_from_now(days));
        let not = |kinds: &[u64]| kinds.iter().map(|kind| (*kind, Value::Bool(false))).collect::<Vec<_>>();
        let dates = [
            (CKA_START_DATE, Value::Date(Some(date_days_from_now(0)))),
            (CKA_END_DATE, Value::Date(Some(last))),
        ];
        let both =
            [vec![text(CKA_LABEL, label), (CKA_ID, id), transport::allowed_mechanisms()], dates.to_vec()]
                .concat();
        let mut public = [both.clone(), not(&[CKA_ENCRYPT, CKA_VERIFY, CKA_VERIFY_RECOVER])].concat();
        public.extend([(CKA_WRAP, Value::Bool(true)), (CKA_MODULUS_BITS, Value::Ulong(bits))]);
        let mut private = [both, not(&[CKA_DECRYPT, CKA_SIGN, CKA_EXTRACTABLE])].concat();
        private.extend([CKA_UNWRAP, CKA_STRONGROOM_AUDIT_USE].map(|kind| (kind, Value::Bool(true))));
        let (public, private) = (template(public, &[], &[]), template(private, &[], &[]));
        let id = generate_marked_pair(context, public, private)?;
        let last = attributes::format_value(&Value::Date(Some(last)));
        Ok(Output::message(
            hint!(
                "Created {label}; it is valid through {last} (UTC).\nNext: run `strongroom key transport export \
                 {quoted_label}`, and have the sender wrap the key with it.",
                label,
                last,
                quoted_label = argument(label)
            ),
            json!({ "label": label, "id": id, "end_date": last }),
        ))
    }
}

/// Generates a transport key, and returns the ID of its private key. A service that does not know the mark gets a key without it.
fn generate_marked_pair(
    context: &mut Context,
    public: Template,
    private: Template,
) -> Result<String, Failure> {
    let mut generate = |public, private| generate_pair(context, "rsa-pkcs-key-pair-gen", public, private);
    let marked =
        |template: &Template| [&template[..], &[(CKA_STRONGROOM_TRANSPORT, Value::Bool(true))]].concat();
    let (_, id) = match generate(marked(&public), marked(&private)) {
        Err(failure) if failure.pkcs11_error == Some(Code::AttributeTypeInvalid) => {
            let ids = generate(public, private)?;
            queue_notice(
                "The service is older than 0.7.0, so programs can still unwrap with this key after its date. Delete it after the \
                 import."
                    .into(),
            );
            ids
        }
        generated => generated?,
    };
    Ok(id)
}

impl WrapFor {
    /// Reads the public transport key from its PEM file, in the form that the token's mechanisms take.
    fn read_transport_key(&self) -> Result<Arc<Key>, Failure> {
        let path = self.transport.display();
        let found = read::keys(&self.transport, &mut self.password.password_source())?;
        let [KeyFileItem { kind: KeyFileContent::Public(info), .. }] = &found[..] else {
            return Err(failure!("{path}: expected exactly one public key.")
                .hint("use the file that `strongroom key transport export` writes."));
        };
        let Some(PublicKey::Rsa(rsa)) = pkcs8::decode_public(info) else {
            return Err(failure!("{path}: a transport key must be an RSA key."));
        };
        let object = Object::new(vec![
            (CKA_CLASS, Value::Ulong(CKO_PUBLIC_KEY)),
            (CKA_KEY_TYPE, Value::Ulong(CKK_RSA)),
            (CKA_MODULUS, Value::Bytes(rsa.modulus)),
            (CKA_PUBLIC_EXPONENT, Value::Bytes(rsa.public_exponent)),
        ]);
        if let Some(weakness) = rsa_weakness::find_rsa_key_weakness(&object) {
            return Err(failure!("{path} is too weak for a transport key: {weakness}."));
        }
        let key = Arc::new(Key::new(object));
        match key.size() {
            2048.. => Ok(key),
            bits => Err(failure!("{path}: {bits} bits are too few for a transport key.")),
        }
    }

    /// Reads the key to wrap. Returns PKCS#8 for a private key, and the raw bytes for a secret key.
    fn read_key_to_wrap(&self) -> Result<Secret, Failure> {
        if self.secret {
            return read::read_raw_secret_key(&self.key, self.encoding.map(Into::into));
        }
        let found = read::keys(&self.key, &mut self.password.password_source())?;
        let mut private = found.into_iter().filter_map(|item| match item.kind {
            KeyFileContent::Private(key) => Some(key),
            other => {
                let what = if matches!(other, KeyFileContent::Certificate(_)) {
                    "a certificate"
                } else {
                    "another kind of key"
                };
                note_skipped(self.key.display(), what);
                None
            }
        });
        match (private.next(), private.next()) {
            (Some(key), None) => Ok(pkcs8::encode(&key)?),
            _ => Err(failure!("{}: expected exactly one private key.", self.key.display())
                .hint("give a file with one private key that is not restricted to RSA-PSS.")),
        }
    }
}

impl Run for WrapFor {
    fn run(&self, _: &mut Context) -> CommandResult {
        let (transport, payload) = (self.read_transport_key()?, self.read_key_to_wrap()?);
        let wrap =
            WrapMethod::RsaAes.mechanism()?.wrap.ok_or_else(|| Failure::new("The key cannot be wrapped."))?;
        let params = WrapMethod::RsaAes.params(self.hashes.hash, self.hashes.mgf);
        let wrapped = wrap(&transport, params, &payload)?.to_vec();
        write_wrapped_key(self.path.as_deref(), wrapped, |wrapped| json!({ "wrapped": hex(wrapped) }))
    }
}
