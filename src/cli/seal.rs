//! `strongroom seal`: manages the seals, which are the key files, credentials and passphrases that unlock the token
//! file.

use crate::context::{Context, Run};
use crate::identity::password_from_file;
use crate::output::{CommandResult, Failure, Output, format_timestamp, usage};
use crate::wording::{describe_seal as described, map_user_change_error};
use serde::Serialize;
use serde_json::json;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use strongroom_base::error::{Code, Error};
use strongroom_base::notices::queue_notice;
use strongroom_crypto::Secret;
use strongroom_model::config::{PassphraseSource, SealConfig};
use strongroom_token::SealState;

#[derive(clap::Subcommand)]
pub(crate) enum SealCommand {
    /// List all seals, and which of them this configuration opens the token with. Needs no login.
    Status,
    /// Add a key file, passphrase or credential that opens the token. Needs an officer.
    Add(SealSource),
    /// Remove a seal: its key file, passphrase or credential no longer opens the token. Needs an officer.
    Remove {
        /// The seal's number in `seal status`.
        number: u32,
        /// Remove the seal even if this configuration uses it to open the token.
        #[arg(long)]
        force: bool,
    },
    /// Replace what opens the token: a key file gets a new key. Needs an officer.
    ///
    /// Programs that have the token open keep working, and others can open it at any time. The file key stays the same,
    /// so anyone with the old key file and a copy of the token file from that time still knows it.
    Rotate {
        /// A file with the new passphrase, for a token that a passphrase file opens; without it the passphrase
        /// stays and gets a fresh salt.
        #[arg(long, value_name = "FILE")]
        new_passphrase_file: Option<PathBuf>,
    },
}

#[derive(clap::Args)]
#[group(required = true, multiple = false)]
pub(crate) struct SealSource {
    /// A key file. It is created with mode 0600 if it does not exist.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// A file with a passphrase.
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
    /// A systemd credential of this process, with the same contents as a key file.
    #[arg(long, value_name = "NAME")]
    credential: Option<String>,
}

impl SealSource {
    fn config(&self) -> Result<SealConfig, Failure> {
        match (&self.key_file, &self.passphrase_file, &self.credential) {
            (Some(path), ..) => Ok(SealConfig::KeyFile(path.clone())),
            (_, Some(path), _) => Ok(SealConfig::Passphrase(PassphraseSource::File(path.clone()))),
            (.., Some(name)) => SealConfig::credential(name).map_err(|reason| usage!("{reason}.")),
            // Unreachable: clap requires one of `--key-file`, `--passphrase-file` and `--credential`.
            (None, None, None) => Err(Error::ArgumentsBad.into()),
        }
    }
}

impl Run for SealCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            SealCommand::Status => list_seals(context),
            SealCommand::Add(source) => add_seal(context, &source.config()?),
            SealCommand::Remove { number, force } => remove_seal(context, *number, *force),
            SealCommand::Rotate { new_passphrase_file } => {
                rotate_seal(context, new_passphrase_file.as_deref())
            }
        }
    }
}

#[derive(Serialize)]
struct SealRow {
    number: u32,
    provider: &'static str,
    /// When the seal was created, in RFC 3339 format and UTC.
    made: String,
    state: &'static str,
    /// Where the seal's key file or passphrase is stored. Empty except for the seal that this configuration uses.
    key: String,
}

fn seal_state_name(state: SealState) -> &'static str {
    match state {
        SealState::InUse => "in use",
        SealState::Intact => "intact",
        SealState::Altered => "altered",
        SealState::LeftOver => "left over",
    }
}

/// Returns the path and permission bits of the key file or passphrase file that unlocks the token, or the name of the
/// environment variable that holds the passphrase.
fn describe_key_location(config: &SealConfig) -> String {
    let path = match config {
        SealConfig::KeyFile(path)
        | SealConfig::DropInKeyFile(path)
        | SealConfig::Passphrase(PassphraseSource::File(path)) => path.clone(),
        SealConfig::Credential { name, directory: folder } => {
            folder.as_deref().unwrap_or(Path::new("")).join(name)
        }
        SealConfig::Passphrase(PassphraseSource::Environment) => return "STRONGROOM_SEAL_PASSPHRASE".into(),
    };
    let mode =
        std::fs::metadata(&path).map_or(String::new(), |file| format!(" (mode {:o})", file.mode() & 0o777));
    format!("{}{mode}", path.display())
}

fn list_seals(context: &mut Context) -> CommandResult {
    let config = context.slot()?.seal;
    let rows = context.require_ready_token()?.seals()?.into_iter().map(|seal| SealRow {
        number: seal.number,
        provider: seal.provider.map_or("", |provider| provider.name()),
        made: seal.created_at.map_or(String::new(), format_timestamp),
        state: seal_state_name(seal.state),
        key: if seal.state == SealState::InUse { describe_key_location(&config) } else { String::new() },
    });
    Ok(Output::rows("seals", rows.collect()))
}

fn add_seal(context: &mut Context, config: &SealConfig) -> CommandResult {
    // The token layer reads the passphrase file itself. Read it here too, to reject an empty passphrase and warn about
    // white space. Skip pipes, which can be read only once.
    if let SealConfig::Passphrase(PassphraseSource::File(path)) = config
        && path.is_file()
        && !context.is_requesting
    {
        password_from_file(path)?;
    }
    let officer = context.log_in_officer(false)?;
    let number = context.require_ready_token()?.add_seal(officer.access(), config).map_err(|error| {
        let code = error.code();
        let failure = map_user_change_error(context, error, "No seal was added");
        match code {
            Code::ActionProhibited | Code::ArgumentsBad => {
                failure.hint("run `strongroom seal status` to see the existing seals.")
            }
            // The token has already been unlocked, so `TokenNotRecognized` here refers to the file or credential being
            // added.
            Code::TokenNotRecognized => Failure::new("No seal was added; nothing was changed.")
                .after(failure)
                .hint("specify a passphrase file, key file or credential that you can read."),
            _ => failure,
        }
    })?;
    let sentence = format!(
        "Added seal {number}: {}. Programs use this seal if their configuration refers to it.",
        described(config)
    );
    Ok(Output::message(sentence, json!({ "number": number })))
}

fn remove_seal(context: &mut Context, number: u32, force: bool) -> CommandResult {
    let officer = context.log_in_officer(false)?;
    context.require_ready_token()?.remove_seal(officer.access(), number, force).map_err(|error| {
        let code = error.code();
        let failure = map_user_change_error(context, error, &format!("Seal {number} was not removed"));
        match code {
            Code::ActionProhibited => failure.hint(
                "add another seal, and name it in the configuration of every program first. Unless it is the last intact \
                 one, --force removes the seal in use anyway, and the token is then lost if you have no other seal's secret.",
            ),
            Code::ArgumentsBad => failure.hint("run `strongroom seal status` to see the existing seals."),
            _ => failure,
        }
    })?;
    warn_of_hard_links(context);
    let sentence = format!("Removed seal {number}; its secret now opens only earlier copies of the file.");
    Ok(Output::message(sentence, json!({ "number": number })))
}

/// A seal is removed for every name of the token file, but each directory may have its own file with the old secret.
fn warn_of_hard_links(context: &mut Context) {
    if context.slot().is_ok_and(|slot| slot.path.metadata().is_ok_and(|file| file.nlink() > 1)) {
        queue_notice(
            "Warning: the token file has other hard links, as `cp -al` makes them. The old secret no longer opens those \
             either, so give them a valid one before you delete this directory."
                .into(),
        );
    }
}

fn rotate_seal(context: &mut Context, new: Option<&Path>) -> CommandResult {
    let config = context.slot()?.seal;
    if new.is_some() && !matches!(config, SealConfig::Passphrase(_)) {
        return Err(usage!("This token is not sealed with a passphrase, but with a {}.", described(&config))
            .hint("omit --new-passphrase-file."));
    }
    // The passphrase is no part of a request.
    let read = |file| if context.is_requesting { Ok(Secret::random(32)?) } else { password_from_file(file) };
    let new = new.map(read).transpose()?;
    let officer = context.log_in_officer(false)?;
    let rotated = context.require_ready_token()?.rotate_seal(officer.access(), new).map_err(|error| {
        let code = error.code();
        let failure = map_user_change_error(context, error, "The seal was not rotated");
        match code {
            Code::ActionProhibited => failure.hint(
                "add a new seal with `strongroom seal add`, switch every program's configuration to it, and then \
                 remove this seal with `strongroom seal remove`.",
            ),
            Code::DeviceError => failure.hint("the seal's file may have a new key already: repeat the command, and keep a copy of the file."),
            Code::DeviceMemory => Failure::new("The disk is full. The old seal still works, but its file may have a new key already.")
                .after(failure)
                .hint("free some space, repeat the command, and keep a copy of the file."),
            _ => failure,
        }
    })?;
    if let Some(file) = &rotated.set_aside {
        queue_notice(format!(
            "The old secret is kept in {}. It opens earlier copies of this token, so guard it like the new one. Any other \
             token that used the same file no longer opens: name the kept file in its configuration. Delete the file when \
             nothing needs it.",
            file.display()
        ));
        warn_of_hard_links(context);
    }
    let gone = rotated.removed.iter().map(u32::to_string).collect::<Vec<_>>().join(", ");
    let has_new_key = rotated.set_aside.is_some();
    let what = match (&config, has_new_key) {
        (_, false) => {
            "the passphrase is the same, the salt is new (to change the passphrase: --new-passphrase-file)"
                .into()
        }
        (SealConfig::Passphrase(_), true) => {
            format!("{} has the new passphrase", describe_key_location(&config))
        }
        _ => format!("{} has a new key. Keep a copy of it", describe_key_location(&config)),
    };
    let sentence = format!("Seal {} replaces {gone}: {what}.", rotated.number);
    let data = json!({ "number": rotated.number, "removed": rotated.removed, "new_key": has_new_key });
    let output = Output::message(sentence, data);
    let kept = rotated.set_aside.iter().map(|file| file.display().to_string());
    Ok(kept.fold(output, |output, file| output.with("set_aside", file.into())))
}
