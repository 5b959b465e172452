//! `strongroom crypto`: signs, verifies, encrypts, decrypts and hashes text or files. It uses PKCS#11 sessions, as an
//! application would.

mod batch;
mod key_choice;

use crate::context::{Context, Run};
use crate::output::{self, CommandResult, Failure, Output, failure, reasons, usage};
use crate::parameters::Parameters;
use crate::protected_files::open_output;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use batch::ListOptions;
#[cfg(feature = "fuzzing")]
pub(crate) use batch::fuzzing;
use key_choice::KeyChoice;
use serde_json::{Value as Json, json};
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use strongroom_base::error::Error;
use strongroom_base::format;
use strongroom_base::warning::print_stderr;
use strongroom_client::admin::Session;
use strongroom_crypto::Secret;
use strongroom_files::output::{FileSensitivity, PendingFile, build_write_error, is_same_file};
use strongroom_files::system::{self, END_OF_INPUT};
use strongroom_model::Purpose;
use strongroom_model::mechanism::{Mechanism, Params};
use strongroom_model::token::Role;
use strongroom_operations::crypto::default_mechanism::{FoundKey, InputKind, MechanismChoice};
use strongroom_operations::crypto::input::{InputSource, build_input_read_error};
use strongroom_operations::crypto::signature::{self, SignatureFormat};
use strongroom_operations::crypto::task::{self, CryptoTask, KeyUser, append_to_buffer};
use strongroom_operations::crypto::versions;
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
        /// A file with the signature, as `crypto sign --out` writes it.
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
    /// Only its owner can read the --out file. To let a group read it, create the file first, with mode 640. On Windows,
    /// the file has the permissions of its folder.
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
    /// Write the result into this file [default: standard output].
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

    /// Prepares a cryptographic operation: opens the input and builds the mechanism parameters. If `found` is `None`,
    /// also logs in and looks up the key.
    fn prepare_task(
        &self,
        context: &mut Context,
        purpose: Purpose,
        (usage, found): (MechanismChoice, Option<FoundKey>),
    ) -> Result<CryptoTask, Failure> {
        let (mechanism, mut source) = (usage.mechanism, usage.prehash_input(self.data.open()?)?);
        signature::check_digest_length(mechanism, source.length())?;
        let session = context.session()?;
        let token_ivs = purpose == Purpose::Encrypt && session.rules()?.token_ivs;
        let started = self.parameters.prepare_for_mechanism(mechanism, purpose, &mut source, token_ivs)?;
        let FoundKey { session, key, profile } = found.map_or_else(|| self.key(context, purpose), Ok)?;
        Ok(CryptoTask { purpose, mechanism, session, key, profile, source, started })
    }

    fn encrypt(&self, context: &mut Context) -> CommandResult {
        let usage = self.choose_mechanism(context, Purpose::Encrypt)?;
        let mechanism = usage.0.mechanism;
        let task = self.prepare_task(context, Purpose::Encrypt, usage)?;
        let mut sink = OutputSink::new(self, FileSensitivity::Public, context)?;
        task.run(context, &mut |part| sink.write(part))?;
        sink.finish("ciphertext", self.build_json_fields(mechanism, "ciphertext"), "")
    }

    fn decrypt(&self, context: &mut Context) -> CommandResult {
        let usage = self.choose_mechanism(context, Purpose::Decrypt)?;
        let mechanism = usage.0.mechanism;
        let task = self.prepare_task(context, Purpose::Decrypt, usage)?;
        let mut sink = OutputSink::new(self, FileSensitivity::Plaintext, context)?;
        let version = task.decrypt_with_any_version(context, &mut |part| sink.write(part))?;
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
        self.prepare_task(context, Purpose::Sign, usage)?.run(context, &mut append_to_buffer(&mut raw))?;
        let (result, remark) = match (format, signature::is_ecdsa(mechanism)) {
            (SignatureFormat::Der, _) => (signature::to_der(&raw), ""),
            (SignatureFormat::Raw, true) => (
                raw,
                ": raw ECDSA format (r and s concatenated), as in PKCS#11; for OpenSSL use --signature-format der",
            ),
            (SignatureFormat::Raw, false) => (raw, ""),
        };
        let mut sink = OutputSink::new(self, FileSensitivity::Public, context)?;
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
    let mut task = work.prepare_task(context, Purpose::Verify, usage)?;
    let (session, is_pipe) = (Rc::clone(&task.session), task.source.length().is_none());
    let decoded = signature::decode(supplied, format, mechanism, task.profile.curve)?;
    let signature = &decoded.raw;
    match task.verify(context, task.key, signature)? {
        Err(Error::SignatureLenRange) if decoded.may_be_der => {
            Err(Failure::new("This signature is in DER, not in the raw PKCS#11 format.")
                .hint("use --signature-format der, or leave the option out."))
        }
        Ok(()) => Ok(Output::message(
            "The signature is valid.",
            json!({ "key": work.key.to_json(), "mechanism": mechanism.name, "valid": true }),
        )),
        Err(error @ Error::SignatureInvalid) if session.current_user()?.is_none() => {
            let next =
                "if the key has earlier versions, or uses a non-default mechanism, log in with --user NAME.";
            Err(Failure::from(error).hint(next))
        }
        // Check whether another version of the rotated key created the signature. Skip this for long piped input, which
        // cannot be read a second time.
        Err(error @ Error::SignatureInvalid) if !is_pipe => {
            for other in versions::list_other_versions(&session, task.key)? {
                if matches!(task.verify(context, other, signature), Ok(Ok(()))) {
                    reasons();
                    let (name, code) = (versions::version_label_or_id(&session, other)?, error.name());
                    return Err(failure!(
                        "The signature was created by {name}, another version of this key. ({code})"
                    )
                    .hint(format!(
                        "`strongroom crypto verify {} FILE SIGNATURE` verifies it with that version. Do not trust \
                         the signature if that version was stolen.", argument(&name)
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

#[derive(clap::Args)]
pub(crate) struct InputOptions {
    /// The input file [default: standard input].
    #[arg(value_name = "FILE", conflicts_with_all = ["data", "data_path"])]
    file: Option<PathBuf>,
    /// The data as text.
    #[arg(long, value_name = "TEXT")]
    data: Option<String>,
    /// A file with the data, as an option instead of FILE.
    #[arg(long, value_name = "FILE", conflicts_with = "data")]
    data_path: Option<PathBuf>,
    /// Decode the value of --data, or each digest of --digests, from base64.
    #[arg(long, requires = "data")]
    base64: bool,
}

pub(crate) fn decode_base64_argument(text: &str) -> Result<Vec<u8>, Failure> {
    STANDARD.decode(text.trim()).map_err(|e| usage!("The input is not valid base64: {e}."))
}

pub(crate) fn read_input_file(path: &Path) -> Result<Vec<u8>, Failure> {
    std::fs::read(path).map_err(|error| build_input_read_error(&path.display().to_string(), &error))
}

impl InputOptions {
    /// Returns whether the input comes from this file.
    fn reads(&self, file: &Path) -> bool {
        let input = self.file.as_deref().or(self.data_path.as_deref()).unwrap_or(Path::new("/dev/stdin"));
        self.data.is_none() && is_same_file(input, file)
    }

    pub(crate) fn open(&self) -> Result<InputSource, Failure> {
        match (&self.data, self.file.as_ref().or(self.data_path.as_ref())) {
            (Some(text), _) if self.base64 => decode_base64_argument(text).map(InputSource::from),
            (Some(text), _) => Ok(InputSource::from(text.clone().into_bytes())),
            (None, Some(path)) => InputSource::open_file(path),
            (None, None) => {
                if io::stdin().is_terminal() {
                    print_stderr(format!(
                        "Type the data, and end it with {END_OF_INPUT} on a line of its own.\n"
                    ));
                }
                InputSource::new("Standard input".to_owned(), system::standard_input())
            }
        }
    }
}

/// The maximum number of bytes buffered before output is streamed.
const MAX_BUFFERED_OUTPUT_BYTES: usize = 12 << 20;

pub(crate) struct OutputSink<'a> {
    file: Option<(&'a Path, PendingFile)>,
    /// Output that has not been printed yet. When base64 is streamed, it starts with the bytes that did not fill a
    /// 3-byte group.
    buffer: Vec<u8>,
    /// Whether standard output is base64-encoded.
    as_text: bool,
    /// Whether `--json` is set. The result is then buffered completely instead of streamed.
    as_json: bool,
    /// Whether a non-empty file is being overwritten.
    overwrites_file: bool,
    length: u64,
}

impl<'a> OutputSink<'a> {
    pub(crate) fn new(
        work: &'a OperationOptions,
        contents: FileSensitivity,
        context: &mut Context,
    ) -> Result<OutputSink<'a>, Failure> {
        let (out, as_json) = (work.out.as_deref(), context.options.json);
        let open =
            |path| open_output(context, path, contents, work.data.reads(path)).map(|draft| (path, draft));
        // Print public results (signatures and ciphertexts) in base64, and secret results (plaintexts) as raw bytes.
        let as_text = matches!(contents, FileSensitivity::Public);
        // Do not report overwriting an empty file, such as one created by `mktemp`, because no data is lost.
        let before = out.and_then(|path| path.metadata().ok());
        let overwrites_file = before.is_some_and(|before| before.is_file() && before.len() > 0);
        let file = out.map(open).transpose()?;
        Ok(OutputSink { file, buffer: Vec::new(), as_text, as_json, overwrites_file, length: 0 })
    }

    pub(crate) fn write(&mut self, part: &[u8]) -> Result<(), Failure> {
        self.length += part.len() as u64;
        if let Some((path, file)) = &mut self.file {
            return file.write_all(part).map_err(|error| build_write_error(path, &error));
        }
        self.buffer.extend_from_slice(part);
        if self.as_json || self.buffer.len() <= MAX_BUFFERED_OUTPUT_BYTES {
            return Ok(());
        }
        // Chunks can be base64-encoded separately if each is a multiple of 3 bytes.
        let rest = if self.as_text { self.buffer.len() / 3 * 3 } else { self.buffer.len() };
        let rest = self.buffer.split_off(rest);
        let ready = std::mem::replace(&mut self.buffer, rest);
        output::print_part(&if self.as_text { STANDARD.encode(ready).into_bytes() } else { ready })
    }

    /// Finishes writing the result and returns the command's output. `name` is the kind of result, such as `signature`;
    /// it is also the result's key in the JSON `fields`. `remark` is appended to the message "… was written to FILE".
    pub(crate) fn finish(self, name: &str, mut fields: Json, remark: &str) -> CommandResult {
        let length = self.length;
        if let Some((path, file)) = self.file {
            file.commit().map_err(|error| build_write_error(path, &error))?;
            let path = path.display().to_string();
            let sentence = format!("The {name} was written to {path}{remark}.");
            let finish = Output::message(sentence, json!({ "file": path, "bytes": length }));
            return Ok(match self.overwrites_file {
                true => {
                    finish.append_line("The existing file was overwritten.").with("overwritten", true.into())
                }
                false => finish,
            });
        }
        if self.as_json {
            fields[name] = STANDARD.encode(&self.buffer).into();
        }
        Ok(match self.as_text {
            true => Output::message(STANDARD.encode(self.buffer), fields),
            false => Output::bytes(self.buffer, fields),
        })
    }
}
