//! `strongroom crypto`: signs, verifies, encrypts, decrypts and hashes text or files. It uses PKCS#11 sessions, as an
//! application would.

mod batch;
mod key_choice;
mod streams;

use crate::context::{Context, Run};
use crate::ignored;
use crate::output::{CommandResult, Failure, Output, failure};
use crate::parameters::Parameters;
use batch::ListOptions;
#[cfg(feature = "fuzzing")]
pub(crate) use batch::fuzzing;
use key_choice::KeyChoice;
use serde_json::{Value as Json, json};
use std::path::PathBuf;
use std::rc::Rc;
use streams::{InputOptions, OutputSink, decode_base64_argument, read_input_file};
use strongroom_base::error::{Code, Error};
use strongroom_base::format;
use strongroom_base::hint::hint;
use strongroom_base::notices::queue_notice;
use strongroom_client::admin::Session;
use strongroom_crypto::Secret;
use strongroom_files::output::FileSensitivity;
use strongroom_model::Purpose;
use strongroom_model::mechanism::{Mechanism, ParamShape, Params};
use strongroom_model::token::Role;
use strongroom_operations::crypto::default_mechanism::{FoundKey, InputKind, MechanismChoice, can_decrypt};
use strongroom_operations::crypto::input::InputSource;
use strongroom_operations::crypto::signature::{self, SignatureFormat};
use strongroom_operations::crypto::task::{self, CryptoTask, KeyUser, append_to_buffer};
use strongroom_operations::crypto::{base64_text, versions};
use strongroom_operations::key::names::argument;
use strongroom_operations::parameters::find_mechanism;

/// The arguments of `crypto verify` that give a single signature.
const SIGNATURE_ARGUMENTS: [&str; 3] = ["signature", "signature_file", "signature_path"];

#[derive(clap::Subcommand)]
pub(crate) enum CryptoCommand {
    /// Sign a file, or make a MAC of it. Several files, or a list of files or digests, are signed as a batch.
    Sign {
        #[command(flatten)]
        work: OperationOptions,
        /// More files. A batch prints one line for each input: the signature in base64, and the input's name.
        #[arg(value_name = "FILE", conflicts_with = "iv")]
        more_files: Vec<PathBuf>,
        #[command(flatten)]
        lists: ListOptions,
        /// How an ECDSA signature is written.
        #[arg(long, value_enum, default_value = "raw")]
        signature_format: FormatArgument,
    },
    /// Verify a signature or a MAC, or the list that a batch of `crypto sign` printed.
    #[command(mut_arg("digests", |digests| digests.help(batch::VERIFY_DIGESTS_HELP).conflicts_with_all(SIGNATURE_ARGUMENTS)))]
    #[command(mut_arg("files_from", |files| files.help(batch::VERIFY_FILES_HELP).conflicts_with_all(SIGNATURE_ARGUMENTS)))]
    Verify {
        #[command(flatten)]
        work: OperationOptions,
        #[command(flatten)]
        lists: ListOptions,
        /// Accept an ECDSA signature only in this format [default: either].
        #[arg(long, value_enum)]
        signature_format: Option<FormatArgument>,
        /// A file with the signature, as `crypto sign` writes or prints it.
        #[arg(value_name = "SIGNATURE", conflicts_with_all = ["signature", "signature_path"])]
        signature_file: Option<PathBuf>,
        /// The signature in base64.
        #[arg(long, value_name = "BASE64", required_unless_present_any = ["signature_path", "signature_file", "digests", "files_from"])]
        signature: Option<String>,
        /// A file with the signature, as an option instead of SIGNATURE.
        #[arg(long, value_name = "FILE", conflicts_with = "signature")]
        signature_path: Option<PathBuf>,
    },
    /// Encrypt a file. If the mechanism needs an IV, a random one is prepended to the ciphertext.
    Encrypt(OperationOptions),
    /// Decrypt the output of `crypto encrypt`, including that of earlier versions of the key.
    ///
    /// The ciphertext may be binary, or base64 as it was printed. A mode without authentication, such as aes-ctr, cannot
    /// tell which it is, and needs --base64 for the latter.
    ///
    /// Only its owner can read the --out file. To let a group read it, create the file first, with mode 640. On Windows,
    /// the file has the permissions of its folder.
    #[command(mut_arg("base64", |option| option.help("Decode the ciphertext from base64").requires(clap::builder::Resettable::Reset)))]
    Decrypt(OperationOptions),
    /// Hash a file. Needs no login and no key.
    #[command(alias = "digest")]
    Hash {
        /// The hash, such as sha512 or CKM_SHA3_512.
        #[arg(long, short, default_value = "sha256")]
        mechanism: String,
        #[command(flatten)]
        data: InputOptions,
    },
}

#[derive(clap::Args)]
pub(crate) struct OperationOptions {
    /// The algorithm, such as ecdsa-sha256; `strongroom mechanism list` shows all [default: depends on the key].
    #[arg(long, short)]
    mechanism: Option<String>,
    #[command(flatten)]
    key: KeyChoice,
    #[command(flatten)]
    data: InputOptions,
    #[command(flatten)]
    parameters: Parameters,
    /// Write the result in binary into this file, or with - to standard output [default: standard output, with signatures and ciphertexts in base64].
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

impl OperationOptions {
    /// Returns the mechanism named by `--mechanism`, or else the key's default mechanism. The second tuple field is the
    /// key, if it had to be looked up to find its default mechanism.
    fn choose_mechanism(
        &self,
        context: &mut Context,
        purpose: Purpose,
    ) -> Result<(MechanismChoice, Option<FoundKey>), Failure> {
        if let Some(name) = &self.mechanism {
            return Ok((MechanismChoice::without_prehash(find_mechanism(name)?), None));
        }
        let found = self.key(context, purpose)?;
        Ok((
            found.default_mechanism(purpose, InputKind::Message)?.with_pss_hash(self.parameters.hash()),
            Some(found),
        ))
    }

    /// Finds the key that the command-line options select. Logs in first, except for verification, which can use a
    /// public key without a login.
    fn key(&self, context: &mut Context, purpose: Purpose) -> Result<FoundKey, Failure> {
        let find = |session: &Session| self.key.find(session, purpose);
        if purpose == Purpose::Verify {
            let (session, key) = context.find(find)?;
            self.key.warn_of_other_users_key(&session, key)?;
            return FoundKey::new(session, key);
        }
        let session = context.user_session()?;
        let key = find(&session)?;
        FoundKey::new(session, key)
    }

    /// Prepares a cryptographic operation: builds the mechanism parameters. If `found` is `None`,
    /// also logs in and looks up the key.
    fn prepare_task(
        &self,
        context: &mut Context,
        purpose: Purpose,
        (usage, found): (MechanismChoice, Option<FoundKey>),
        source: InputSource,
    ) -> Result<CryptoTask, Failure> {
        let mechanism = usage.mechanism;
        let mut source = usage.prehash_input(source)?;
        signature::check_digest_input(mechanism, purpose, &mut source)?;
        let session = context.session()?;
        let token_ivs = purpose == Purpose::Encrypt && session.rules()?.token_ivs;
        let started = self.parameters.prepare_for_mechanism(mechanism, purpose, &mut source, token_ivs)?;
        let FoundKey { session, key, profile } = found.map_or_else(|| self.key(context, purpose), Ok)?;
        Ok(CryptoTask { purpose, mechanism, session, key, profile, source, started })
    }

    fn encrypt(&self, context: &mut Context) -> CommandResult {
        let usage = self.choose_mechanism(context, Purpose::Encrypt)?;
        let mechanism = usage.0.mechanism;
        let task = self.prepare_task(context, Purpose::Encrypt, usage, self.data.open()?)?;
        let mut sink = OutputSink::new(self, FileSensitivity::Public, true, context)?;
        if sink.replaces_input && !can_decrypt(&task.session, task.key, mechanism)? {
            queue_notice(
                "Warning: the ciphertext replaces the input, and you have no key that decrypts it. If that key \
                 was deleted, restore it from a backup."
                    .into(),
            );
        }
        task.run(context, &mut |part| sink.write(part))?;
        sink.finish("ciphertext", self.build_json_fields(mechanism, "ciphertext"), "")
    }

    /// Opens the ciphertext. Also returns its reading as base64, if that is to be tried after the raw bytes.
    fn open_ciphertext(&self, mechanism: &Mechanism) -> Result<(InputSource, Option<InputSource>), Failure> {
        let mut source = self.data.open()?;
        if self.data.base64 && self.data.data.is_some() {
            return Ok((source, None));
        }
        if !source.looks_like_base64() {
            ignored::warn_unless_used(false, "--base64", "the input is binary");
            return Ok((source, None));
        }
        if !self.data.base64 && !versions::is_authenticated(mechanism) {
            queue_notice(format!(
                "Warning: the input looks like base64, but was taken as binary, because {} cannot tell which is \
                 right. If `crypto encrypt` printed it, add --base64.",
                mechanism.name
            ));
            return Ok((source, None));
        }
        let damaged = "The input is not valid base64: it may be truncated, or contain other text.";
        match source.decode_base64()? {
            // No RSA ciphertext is base64 by chance, and trying it would spend a use of a closed key.
            Some(decoded) if self.data.base64 || mechanism.params == ParamShape::Oaep => Ok((decoded, None)),
            Some(decoded) => Ok((source, Some(decoded))),
            None if self.data.base64 => Err(Failure::new(damaged).hint("copy the whole ciphertext again.")),
            None => {
                queue_notice(damaged.into());
                Ok((source, None))
            }
        }
    }

    fn decrypt(&self, context: &mut Context) -> CommandResult {
        let (usage, found) = self.choose_mechanism(context, Purpose::Decrypt)?;
        let mechanism = usage.mechanism;
        let (source, decoded) = self.open_ciphertext(mechanism)?;
        let task = self.prepare_task(context, Purpose::Decrypt, (usage, found), source)?;
        let mut sink = OutputSink::new(
            self,
            FileSensitivity::Plaintext,
            versions::is_authenticated(mechanism),
            context,
        )?;
        let version = match (task.decrypt_with_any_version(context, &mut |part| sink.write(part)), decoded) {
            (Err(failure), Some(decoded))
                if sink.length == 0 && failure.pkcs11_error != Some(Code::PinIncorrect) =>
            {
                let task = self.prepare_task(context, Purpose::Decrypt, (usage, None), decoded)?;
                task.decrypt_with_any_version(context, &mut |part| sink.write(part))?
            }
            (decrypted, _) => decrypted?,
        };
        let mut fields = self.build_json_fields(mechanism, "plaintext");
        if let Some(version) = version {
            fields["version"] = version.into();
        }
        sink.finish("plaintext", fields, "")
    }

    fn sign(&self, context: &mut Context, format: SignatureFormat) -> CommandResult {
        let usage = self.choose_mechanism(context, Purpose::Sign)?;
        let mechanism = usage.0.mechanism;
        format.check_applies_to(mechanism)?;
        let mut raw = Vec::new();
        let task = self.prepare_task(context, Purpose::Sign, usage, self.data.open()?)?;
        let mut sink = OutputSink::new(self, FileSensitivity::Public, false, context)?;
        task.run(context, &mut append_to_buffer(&mut raw))?;
        let (result, remark) = match (format, signature::is_ecdsa(mechanism)) {
            (SignatureFormat::Der, _) => (signature::to_der(&raw), ""),
            (SignatureFormat::Raw, true) => (
                raw,
                ": raw ECDSA format (r and s concatenated), as in PKCS#11; for OpenSSL use --signature-format der",
            ),
            (SignatureFormat::Raw, false) => (raw, ""),
        };
        sink.write(&result)?;
        sink.finish("signature", self.build_json_fields(mechanism, "signature"), remark)
    }

    /// Builds the fields of the `--json` output. The field called `name` is null; the caller fills it with the result.
    fn build_json_fields(&self, mechanism: &Mechanism, name: &str) -> Json {
        json!({ "key": self.key.to_json(), "mechanism": mechanism.name, name: Json::Null })
    }
}

fn verify(
    context: &mut Context,
    work: &OperationOptions,
    supplied: &[u8],
    format: Option<SignatureFormat>,
) -> CommandResult {
    let usage = work.choose_mechanism(context, Purpose::Verify)?;
    let mechanism = usage.0.mechanism;
    format.map(|format| format.check_applies_to(mechanism)).transpose()?;
    let mut task = work.prepare_task(context, Purpose::Verify, usage, work.data.open()?)?;
    let Some(decoded) = base64_text::decode(supplied) else {
        return verify_signature(context, work, &mut task, supplied, format);
    };
    // A long pipe can be read only once, and no signature of this length is base64 by chance.
    if task.source.length().is_none() && supplied.len() >= 40 {
        return verify_signature(context, work, &mut task, &decoded, format);
    }
    task.source.spool_to_temporary_file()?;
    verify_signature(context, work, &mut task, supplied, format)
        .or_else(|_| verify_signature(context, work, &mut task, &decoded, format))
}

fn verify_signature(
    context: &mut Context,
    work: &OperationOptions,
    task: &mut CryptoTask,
    supplied: &[u8],
    format: Option<SignatureFormat>,
) -> CommandResult {
    let mechanism = task.mechanism;
    let session = Rc::clone(&task.session);
    let is_pipe = task.source.length().is_none();
    let decoded = signature::decode(supplied, format, mechanism, task.profile.curve)?;
    let signature = &decoded.raw;
    match task.verify(context, task.key, signature)? {
        Err(error) if error == Error::SignatureLenRange && decoded.may_be_der => {
            Err(Failure::new("This signature is in DER, not in the raw PKCS#11 format.")
                .hint("use --signature-format der, or leave the option out."))
        }
        Ok(()) => Ok(Output::message(
            "The signature is valid.",
            json!({ "key": work.key.to_json(), "mechanism": mechanism.name, "valid": true }),
        )),
        Err(error) if error == Error::SignatureInvalid && session.current_user()?.is_none() => {
            let next =
                "if the key has earlier versions, or uses a non-default mechanism, log in with --user NAME.";
            Err(Failure::from(error).hint(next))
        }
        // Check whether another version of the rotated key created the signature. Skip this for long piped input, which
        // cannot be read a second time.
        Err(error) if error == Error::SignatureInvalid && !is_pipe => {
            for other in versions::list_other_versions(&session, task.key)? {
                if matches!(task.verify(context, other, signature), Ok(Ok(()))) {
                    let (name, code) = (versions::version_label_or_id(&session, other)?, error.name());
                    return Err(failure!(
                        "The signature was created by {name}, another version of this key. ({code})"
                    )
                    .hint(hint!(
                        "`strongroom crypto verify {name} FILE SIGNATURE` verifies it with that version. Do not trust \
                         the signature if that version was stolen.",
                        name = argument(&name)
                    )));
                }
            }
            Err(error.into())
        }
        Err(error) => Err(error.into()),
    }
}

fn hash_input(context: &mut Context, mechanism: &str, data: &InputOptions) -> CommandResult {
    let mechanism = find_mechanism(mechanism)?;
    let (mut source, mut digest) = (data.open()?, Vec::new());
    let session = context.session()?;
    session.start(Purpose::Digest, mechanism, Params::None, None)?;
    task::run(&session, Purpose::Digest, &mut source, &mut append_to_buffer(&mut digest))?;
    let digest = format::hex(&digest);
    Ok(Output::message(digest.clone(), json!({ "mechanism": mechanism.name, "digest": digest })))
}

impl Run for CryptoCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            CryptoCommand::Sign { work, more_files, lists, signature_format } => {
                match lists.select(work, more_files) {
                    Some(inputs) => {
                        batch::run(context, work, Purpose::Sign, inputs, Some(signature_format.get()))
                    }
                    None => work.sign(context, signature_format.get()),
                }
            }
            CryptoCommand::Encrypt(work) => work.encrypt(context),
            CryptoCommand::Decrypt(work) => work.decrypt(context),
            CryptoCommand::Hash { mechanism, data } => hash_input(context, mechanism, data),
            CryptoCommand::Verify {
                work,
                signature_file,
                signature,
                signature_path,
                signature_format,
                lists,
            } => {
                if let Some(inputs) = lists.select(work, &[]) {
                    return batch::run(
                        context,
                        work,
                        Purpose::Verify,
                        inputs,
                        signature_format.map(FormatArgument::get),
                    );
                }
                let signature = match (signature, signature_file.as_ref().or(signature_path.as_ref())) {
                    (Some(text), _) => decode_base64_argument(text)?,
                    (None, Some(path)) => read_input_file(path)?,
                    (None, None) => return Err(Failure::usage("No signature was given.")),
                };
                verify(context, work, &signature, signature_format.map(FormatArgument::get))
            }
        }
    }
}

impl KeyUser for Context {
    fn password(&mut self) -> Result<Secret, Failure> {
        let login = self.log_in(Some(Role::User))?;
        self.options.identity.reuse_or_read_credential(&login)
    }
}

#[derive(Clone, Copy, clap::ValueEnum)]
pub(crate) enum FormatArgument {
    /// The PKCS#11 format: r and s concatenated, each as long as the curve's field.
    Raw,
    /// r and s in DER, as used by OpenSSL, Java and X.509.
    Der,
}

impl FormatArgument {
    fn get(self) -> SignatureFormat {
        match self {
            FormatArgument::Raw => SignatureFormat::Raw,
            FormatArgument::Der => SignatureFormat::Der,
        }
    }
}
