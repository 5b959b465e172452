//! `key import`: imports keys that were generated elsewhere.
//!
//! Each file, or each object from another token, is imported in its own transaction. Once a file is reported as
//! imported, all its contents are stored, even if a later file fails. `CKA_LOCAL`, `CKA_ALWAYS_SENSITIVE` and
//! `CKA_NEVER_EXTRACTABLE` are always false for imported keys.
//!
//! `key import wrapped` validates its transport key, and deletes it after use. A transport key is an expiring RSA
//! key pair that only receives wrapped keys (BYOK).

pub(crate) mod options;
#[cfg(unix)]
mod pkcs11;
#[cfg(unix)]
mod softhsm2;
pub(crate) mod wrapped;

use super::method::{OaepHashes, WrapMethod};
use crate::context::{Context, Run};
use crate::key::attributes;
use crate::key::import::options::{EncodingOption, ImportOptions, KeyPassword};
use crate::output::{CommandResult, Failure, FailureText, Output, failure, usage};
use crate::progress::Progress;
use cryptoki_sys::*;
use serde_json::{Value as Json, json};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use strongroom_base::error::{Code, Error};
use strongroom_base::format::hex;
use strongroom_base::notices::{note_skipped, queue_notice};
use strongroom_base::path::is_standard_stream;
use strongroom_client::admin::Session;
use strongroom_keyfile::read::{self, KeyFileContent, KeyFileItem};
use strongroom_model::object::Value;
use strongroom_model::token::Handle;
use strongroom_operations::import::import_items;
use strongroom_operations::import::repeats::FileContents;
use strongroom_operations::import::{ImportError, ImportResult};
use strongroom_operations::key::find::{self, find_unique_key};
use strongroom_operations::key::state::date_days_from_now;
use strongroom_operations::key::transport::{TransportKeyMatch, recognize_transport_key};
use wrapped::{KeyTypeClass, WrappedKeyImport};

/// Import keys that were generated elsewhere. `key import FILE` detects the file's format.
///
/// A file may contain one or more private keys, public keys and certificates, and may be encrypted. The supported
/// formats are PEM and DER (PKCS#8, PKCS#1, SEC 1, X.509, PKCS#7), PKCS#12, JSON Web Keys, Kubernetes TLS secrets, and
/// OpenSSH and PuTTY keys. Each subcommand below imports one specific kind of input.
#[derive(clap::Args)]
#[command(
    subcommand_negates_reqs = true,
    arg_required_else_help = true,
    override_usage = "strongroom key import <FILE>... [OPTIONS]\n       strongroom key import <COMMAND>"
)]
pub(crate) struct Import {
    /// Files, or directories that contain files with the usual key extensions.
    #[arg(required = true)]
    files: Vec<PathBuf>,
    #[command(flatten)]
    password: KeyPassword,
    #[command(flatten)]
    placing: ImportOptions,
    #[command(subcommand)]
    command: Option<ImportCommand>,
}

#[derive(clap::Subcommand)]
pub(crate) enum ImportCommand {
    /// Import keys and certificates from PEM or DER files: PKCS#8 (encrypted or not), SEC1, PKCS#1, X.509.
    #[command(override_usage = "strongroom key import pem <FILE>... [OPTIONS]")]
    Pem {
        /// Files, or directories with .pem, .key, .der, .crt or .cer files.
        #[arg(required = true)]
        files: Vec<PathBuf>,
        #[command(flatten)]
        password: KeyPassword,
        #[command(flatten)]
        placing: ImportOptions,
    },
    /// Import keys and their certificates from PKCS#12 files.
    #[command(override_usage = "strongroom key import pkcs12 <FILE>... [OPTIONS]")]
    Pkcs12 {
        /// Files, or directories with .p12 or .pfx files.
        #[arg(required = true)]
        files: Vec<PathBuf>,
        #[command(flatten)]
        password: KeyPassword,
        #[command(flatten)]
        placing: ImportOptions,
    },
    /// Import keys and certificates from another token through its PKCS#11 library.
    #[command(override_usage = "strongroom key import pkcs11 <MODULE> [OPTIONS]")]
    #[cfg(unix)]
    Pkcs11(pkcs11::Pkcs11),
    /// Import all objects of a SoftHSM2 token from its files, even keys that are not extractable.
    #[command(override_usage = "strongroom key import softhsm2 <DIRECTORY> [OPTIONS]")]
    #[cfg(unix)]
    Softhsm2(softhsm2::Softhsm2Import),
    /// Import secret keys, one from each file.
    #[command(
        visible_alias = "raw",
        override_usage = "strongroom key import secret <FILE>... --key-type <KEY_TYPE> [OPTIONS]"
    )]
    Secret {
        /// Files, or directories with .bin, .key or .hex files.
        #[arg(required = true)]
        files: Vec<PathBuf>,
        /// What the keys are for: AES, or MACs and derivation (generic-secret).
        #[arg(long, value_enum)]
        key_type: SecretType,
        /// How the key is encoded in its file [default: binary, unless it looks like text].
        #[arg(long, value_enum)]
        encoding: Option<EncodingOption>,
        #[command(flatten)]
        placing: ImportOptions,
    },
    /// Import a key that was wrapped with the public key of a transport key pair (CKM_RSA_AES_KEY_WRAP).
    #[command(
        override_usage = "strongroom key import wrapped <FILE> --transport <KEY> --key-type-class <CLASS> [OPTIONS]"
    )]
    Wrapped {
        /// The file with the wrapped key.
        file: PathBuf,
        /// The transport key, by its label or id.
        #[arg(long, value_name = "KEY")]
        transport: String,
        /// The type and class of the wrapped key.
        #[arg(long, value_enum, value_name = "CLASS")]
        key_type_class: KeyTypeClass,
        #[command(flatten)]
        hashes: OaepHashes,
        /// Delete the transport key afterwards.
        #[arg(long)]
        delete_transport: bool,
        #[command(flatten)]
        placing: ImportOptions,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum SecretType {
    Aes,
    GenericSecret,
}

/// Extensions of files that hold keys or certificates.
const KEY_FILE_EXTENSIONS: [&str; 13] =
    ["pem", "key", "der", "crt", "cer", "p12", "pfx", "p7b", "p7c", "p8", "ppk", "pub", "jwk"];

#[derive(Default, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
enum RowOutcome {
    Imported,
    #[serde(rename = "would be imported")]
    WouldBeImported,
    #[serde(rename = "there already")]
    Present,
    #[serde(rename = "not extractable")]
    NotExtractable,
    Failed,
    #[default]
    #[serde(rename = "not tried")]
    NotTried,
}

#[derive(Default)]
struct ImportRow {
    source: String,
    outcome: RowOutcome,
    label: String,
    objects: Vec<String>,
    has_new_key: bool,
    key_id: Vec<u8>,
    dates: Option<[String; 2]>,
    finished: Vec<Json>,
    notes: Vec<String>,
}

impl ImportRow {
    fn from_result(source: &str, import_result: ImportResult, is_dry_run: bool) -> ImportRow {
        let imported = if is_dry_run { RowOutcome::WouldBeImported } else { RowOutcome::Imported };
        ImportRow {
            source: source.into(),
            outcome: if import_result.present { RowOutcome::Present } else { imported },
            label: import_result.label,
            objects: import_result.created,
            has_new_key: import_result.has_new_key,
            key_id: import_result.id,
            dates: import_result.dates,
            finished: import_result.finished.iter().map(|rotation| json!(rotation)).collect(),
            notes: import_result.notes,
        }
    }

    /// Converts the row to JSON. `noun` is the field name for its source: `file` or `object`. `with_dates` is set if
    /// any row has a certificate.
    fn into_json(self, noun: &str, with_dates: bool) -> Json {
        let ImportRow { source, outcome, label, objects, key_id, dates, .. } = self;
        let mut row = json!({ noun: source, "outcome": outcome, "label": label, "objects": objects, "key_id": hex(&key_id) });
        if with_dates {
            let [from, until] = dates.unwrap_or_default();
            (row["valid_from"], row["valid_until"]) = (from.into(), until.into());
        }
        row
    }
}

/// Expands each directory to its files with these extensions, sorted by name.
fn expand_directories(paths: &[PathBuf], extensions: &[&str]) -> Result<Vec<PathBuf>, Failure> {
    let mut files = Vec::new();
    for path in paths {
        if is_standard_stream(path) || !path.is_dir() {
            files.push(path.clone());
            continue;
        }
        let unreadable = |e: std::io::Error| failure!("{}: {e}.", path.display());
        let entries = std::fs::read_dir(path)
            .map_err(unreadable)?
            .collect::<Result<Vec<_>, _>>()
            .map_err(unreadable)?;
        let mut found: Vec<PathBuf> = entries.into_iter().map(|entry| entry.path()).collect();
        let fits = |file: &PathBuf| {
            let extension = file.extension().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
            extensions.contains(&&*extension) && !file.is_dir()
        };
        found.sort();
        for skipped in found.extract_if(.., |file| !fits(file)) {
            let what = match skipped.is_dir() {
                true => "this subdirectory; name it to import its files",
                false => "this file, because of its extension; name it to import it",
            };
            note_skipped(skipped.display(), what);
        }
        if found.is_empty() {
            return Err(failure!(
                "{}: the directory has no file with one of the extensions {}.",
                path.display(),
                extensions.join(", ")
            )
            .hint("specify the files individually."));
        }
        files.extend(found);
    }
    Ok(files)
}

/// Returns whether this error would make the remaining imports fail too, such as a full disk or a lost login.
fn is_fatal_to_all_imports(error: &Error) -> bool {
    matches!(
        error.code(),
        Code::DeviceMemory
            | Code::DeviceError
            | Code::DeviceRemoved
            | Code::UserNotLoggedIn
            | Code::TokenWriteProtected
    )
}

/// Imports each file independently, and reports the result for each.
pub(crate) fn files(
    context: &mut Context,
    paths: &[PathBuf],
    extensions: &[&str],
    placing: &ImportOptions,
    mut read: impl FnMut(&Path) -> Result<Vec<KeyFileItem>, Failure>,
) -> CommandResult {
    let typed: Vec<_> = paths.iter().map(|path| path.display().to_string()).collect();
    let paths = expand_directories(paths, extensions)?;
    if paths.len() > 1 && (placing.label.is_some() || placing.id.is_some()) {
        return import_as_one_key(context, typed.join(" "), &paths, placing, read);
    }
    let files: Vec<_> = paths.iter().map(|path| (path.display().to_string(), path)).collect();
    let mut imported = FileContents::default();
    import_each(context, "file", &files, placing, false, |path, session| {
        let items = read(path)?;
        let contents = FileContents::of(&items);
        let mut settings = placing.settings();
        settings.skip_existing |= contents.repeats(&imported);
        imported.add(contents);
        import_items(session, &settings, &items, &read::default_label_from_path(path))
    })
}

/// Imports several files together, under one label or ID. They must hold one private key, beside any certificates.
fn import_as_one_key(
    context: &mut Context,
    name: String,
    paths: &[PathBuf],
    placing: &ImportOptions,
    mut read: impl FnMut(&Path) -> Result<Vec<KeyFileItem>, Failure>,
) -> CommandResult {
    let mut items = Vec::new();
    let mut default_label = String::new();
    for path in paths {
        let found = read(path)?;
        if FileContents::of(&found).is_one_key() {
            default_label = read::default_label_from_path(path);
        }
        items.extend(found);
    }
    let contents = FileContents::of(&items);
    if !contents.is_one_key() {
        return Err(usage!(
            "--label and --id take a single file, or files that together hold one private key."
        ));
    }
    if contents.has_only_other_keys_certificates() {
        queue_notice("Warning: none of the certificates in these files is for their private key.".into());
    }
    import_each(context, "file", &[(name, items)], placing, false, |items, session| {
        import_items(session, &placing.settings(), items, &default_label)
    })
}

/// Imports each source (a file, or an object of another token) independently, and reports the result for each. `noun`
/// is the word for a source in messages: "file" or "object".
fn import_each<T>(
    context: &mut Context,
    noun: &str,
    sources: &[(String, T)],
    placing: &ImportOptions,
    is_dry_run: bool,
    mut import: impl FnMut(&T, &Session) -> Result<ImportResult, ImportError>,
) -> CommandResult {
    if sources.len() > 1 && (placing.label.is_some() || placing.id.is_some()) {
        return Err(usage!("--label and --id can only be used when importing a single {noun}."));
    }
    let session = context.user_session()?;
    // Fail once, and not for each source.
    placing.closing.choice().resolve(&session)?;
    let has_key = |row: &ImportRow| row.has_new_key;
    let with_approvers = |has_key: bool, output| match has_key && !is_dry_run {
        true => placing.closing.choice().add_to_output(&session, output),
        false => Ok(output),
    };
    if let [(name, source)] = sources {
        return match import(source, &session) {
            Ok(import_result) => {
                let rows = vec![ImportRow::from_result(name, import_result, is_dry_run)];
                warn_duplicate_names(&session, &rows);
                with_approvers(rows.iter().any(has_key), output(noun, rows))
            }
            Err(ImportError::Source(failure) | ImportError::NotExtractable(failure)) => {
                Err(failure.about(name))
            }
            Err(ImportError::Token(error)) => Err(error.into()),
        };
    }
    let mut progress = Progress::new(format!("{noun}s"));
    let (mut rows, mut reasons, mut stopped) = (Vec::new(), Vec::new(), false);
    for (index, (name, source)) in sources.iter().enumerate() {
        let mut failed = |outcome, failure: Failure| {
            reasons.push(failure.about(name).to_single_line());
            ImportRow { source: name.clone(), outcome, ..ImportRow::default() }
        };
        rows.push(match stopped {
            true => ImportRow { source: name.clone(), outcome: RowOutcome::NotTried, ..ImportRow::default() },
            false => match import(source, &session) {
                Ok(import_result) => ImportRow::from_result(name, import_result, is_dry_run),
                Err(ImportError::Source(failure)) => failed(RowOutcome::Failed, failure),
                Err(ImportError::NotExtractable(failure)) => failed(RowOutcome::NotExtractable, failure),
                Err(ImportError::Token(error)) => {
                    stopped = is_fatal_to_all_imports(&error);
                    failed(RowOutcome::Failed, error.into())
                }
            },
        });
        progress.update(index as u64 + 1, sources.len() as u64);
    }
    progress.finish();
    if !stopped {
        warn_duplicate_names(&session, &rows);
    }
    let has_new_key = rows.iter().any(has_key);
    let summary = summarize_imports(noun, rows, &reasons, placing, is_dry_run).inspect_err(|_| {
        // The keys that have arrived still need the notices about their approvers.
        let _ = with_approvers(has_new_key && !stopped, output(noun, Vec::new()));
    });
    with_approvers(has_new_key, summary?)
}

fn output(noun: &str, rows: Vec<ImportRow>) -> Output {
    rows.iter().flat_map(|row| row.notes.clone()).for_each(queue_notice);
    let finished: Vec<Json> = rows.iter().flat_map(|row| row.finished.clone()).collect();
    let with_dates = rows.iter().any(|row| row.dates.is_some());
    let rows = rows.into_iter().map(|row| row.into_json(noun, with_dates)).collect();
    let output = Output::rows(&format!("{noun}s"), rows);
    if finished.is_empty() { output } else { output.with("finished_rotations", finished.into()) }
}

/// Warns if an imported key now shares its label or CKA_ID with another key. Call it only after the failed imports have been
/// reported.
fn warn_duplicate_names(session: &Session, rows: &[ImportRow]) {
    let labels: BTreeSet<_> =
        rows.iter().filter(|row| row.outcome == RowOutcome::Imported).map(|row| &row.label).collect();
    labels
        .into_iter()
        .filter(|label| !label.is_empty())
        .for_each(|label| find::warn_duplicate_label(session, label));
    let new_keys = rows.iter().filter(|row| row.outcome == RowOutcome::Imported && row.has_new_key);
    let ids: BTreeSet<_> = new_keys.map(|row| &row.key_id).collect();
    ids.into_iter().for_each(|id| find::warn_duplicate_id(session, id));
}

fn summarize_imports(
    noun: &str,
    rows: Vec<ImportRow>,
    reasons: &[String],
    placing: &ImportOptions,
    is_dry_run: bool,
) -> CommandResult {
    let all = rows.len();
    let fixable =
        rows.iter().filter(|row| matches!(row.outcome, RowOutcome::Failed | RowOutcome::NotTried)).count();
    let failed = fixable + rows.iter().filter(|row| row.outcome == RowOutcome::NotExtractable).count();
    let output = output(noun, rows);
    if failed == 0 {
        return Ok(output);
    }
    let next = match failed == all {
        _ if fixable == 0 => {
            "keep using these keys in the source token until they are imported or replaced by new keys."
        }
        _ if is_dry_run => "fix the errors, and run the command without --dry-run.",
        true => "fix the errors, and run the command again.",
        false if placing.skip_existing => {
            "the others were imported; fix the failed ones, and run the command again."
        }
        false => {
            "the others were imported; fix the failed ones, and run the command again with --skip-existing."
        }
    };
    let verb = if is_dry_run { "would not be" } else { "were not" };
    let failure = failure!("{failed} of {all} {noun}s {verb} imported.").hint(next);
    Err(reasons.iter().fold(failure, Failure::because).with_output(output))
}

impl Run for Import {
    fn run(&self, context: &mut Context) -> CommandResult {
        let Import { files: paths, password, placing, command } = self;
        if let Some(command) = command {
            return match paths.is_empty() {
                true => command.run(context),
                false => Err(Failure::usage("File names must come after the format subcommand.")
                    .hint("omit the subcommand; if a file has the same name as a subcommand, write ./NAME.")),
            };
        }
        let mut passwords = password.password_source();
        files(context, paths, &KEY_FILE_EXTENSIONS, placing, |path| read::keys(path, &mut passwords))
    }
}

impl Run for ImportCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            ImportCommand::Pem { files: paths, password, placing } => {
                let mut passwords = password.password_source();
                let extensions = ["pem", "key", "der", "crt", "cer"];
                files(context, paths, &extensions, placing, |path| read::keys(path, &mut passwords))
            }
            ImportCommand::Pkcs12 { files: paths, password, placing } => {
                let mut passwords = password.password_source();
                files(context, paths, &["p12", "pfx"], placing, |path| {
                    read::read_pkcs12_file(path, &mut passwords)
                })
            }
            #[cfg(unix)]
            ImportCommand::Pkcs11(other) => other.run(context),
            #[cfg(unix)]
            ImportCommand::Softhsm2(files) => files.run(context),
            ImportCommand::Secret { files: paths, key_type, encoding, placing } => {
                let number = match key_type {
                    SecretType::Aes => CKK_AES,
                    SecretType::GenericSecret => CKK_GENERIC_SECRET,
                };
                files(context, paths, &["bin", "key", "hex"], placing, |path| {
                    let value = read::read_raw_secret_key(path, encoding.map(Into::into))?;
                    Ok(vec![KeyFileItem { kind: KeyFileContent::Secret(number, value), name: None }])
                })
            }
            ImportCommand::Wrapped { file, transport, key_type_class, hashes, delete_transport, placing } => {
                let blob = read::file(file)?;
                let session = context.user_session()?;
                let unwrapping = find_unique_key(&session, transport, &[CKO_PRIVATE_KEY])?;
                require_unexpired(&session, unwrapping, transport)?;
                if *delete_transport {
                    require_transport_key(&session, unwrapping, transport)?;
                }
                let (method, kind) = (WrapMethod::RsaAes, *key_type_class);
                let name = transport;
                let wrapped =
                    WrappedKeyImport { method, kind, hashes, unwrapping, name, blob: &blob, placing };
                let output = wrapped.import(&session, &read::default_label_from_path(file))?;
                if *delete_transport {
                    delete_transport_pair(&session, unwrapping)?;
                } else {
                    wrapped.warn_of_second_import(&session)?;
                }
                Ok(output)
            }
        }
    }
}

/// Fails if the transport key, which the user has called `name`, has expired.
pub(super) fn require_unexpired(session: &Session, key: Handle, name: &str) -> Result<(), Failure> {
    let values = session.attributes(key, [CKA_END_DATE])?;
    match values.first() {
        Some(Ok(Value::Date(Some(last)))) if *last < date_days_from_now(0) => {
            let last = attributes::format_value(&Value::Date(Some(*last)));
            Err(failure!("{name} expired after {last}; nothing was imported.").hint(
                "create a new transport key with `strongroom key transport create`, and ask the sender to wrap \
                 the key again.",
            ))
        }
        _ => Ok(()),
    }
}

/// Stops `--delete-transport` from deleting any other key.
fn require_transport_key(session: &Session, key: Handle, name: &str) -> Result<(), Failure> {
    match recognize_transport_key(session, key)? != TransportKeyMatch::No {
        true => Ok(()),
        false => Err(failure!(
            "{name} is not a transport key: it allows more than unwrapping, or has no end date; nothing was \
             imported."
        )
        .hint("leave out --delete-transport; `strongroom key delete` deletes other keys.")),
    }
}

/// Deletes the transport key pair after use.
pub(crate) fn delete_transport_pair(session: &Session, private: Handle) -> Result<(), Failure> {
    let mut keys = session.public_keys_of(private)?;
    keys.push(private);
    session.destroy(keys).map_err(|error| {
        Failure::from(error).hint(
            "the key is imported; delete its transport key yourself: `strongroom key delete NAME --with-public`.",
        )
    })
}
