//! `strongroom approver`: approvers' key files, which need no token, and the token's registry of approvers.

mod key_source;
mod signer;

pub(crate) use key_source::read_public_key;
pub(crate) use signer::Signer;

use crate::context::{Context, Run};
use crate::identity::{IdentityOptions, password_from_file, prompt_new_password, secret_from_env};
use crate::output::{CommandResult, Failure, Output, failure};
use clap::builder::RangedU64ValueParser;
use key_source::KeySource;
use serde_json::json;
use signer::{PASSPHRASE_ALTERNATIVES, PASSPHRASE_VARIABLE};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use strongroom_base::error::Error;
use strongroom_crypto::Secret;
use strongroom_files::output::{FileSensitivity, replace_atomically, write_new};
use strongroom_model::approval::{ApproverKey, ApproverKeyFile, ApproverSecret, PassphraseCost};
use strongroom_model::backup::MIN_PASSPHRASE_LENGTH;
use strongroom_protocol::admin::requests::approvals::{
    AddApprover, ListApprovers, RemoveApprover, ReplaceApprover,
};

const NEW_PASSPHRASE_VARIABLE: &str = "STRONGROOM_APPROVER_NEW_PASSPHRASE";

#[derive(clap::Subcommand)]
pub(crate) enum ApproverCommand {
    /// Create an approver's key file, protected by a passphrase, and print its public key. Needs no token.
    Keygen(Keygen),
    /// Print the public key and the fingerprint of a key file or an SSH key. Needs no token.
    Show {
        /// An approver's key file, a file with its public key, or an SSH key.
        file: PathBuf,
        /// Also check that the passphrase opens the key file.
        #[arg(long)]
        check: bool,
    },
    /// Change the passphrase of a key file. Needs no token.
    ///
    /// The key stays the same, so copies of the file still open with the former passphrase. If one may be stolen, make a
    /// new key and run `approver replace`.
    ChangePassphrase {
        /// An approver's key file.
        file: PathBuf,
        /// A file with the new passphrase [default: STRONGROOM_APPROVER_NEW_PASSPHRASE, or a prompt].
        #[arg(long, value_name = "FILE")]
        new_passphrase_file: Option<PathBuf>,
    },
    #[command(flatten)]
    Registry(RegistryCommand),
}

#[derive(clap::Args)]
pub(crate) struct Keygen {
    /// A new file for the key.
    file: PathBuf,
    /// The memory that Argon2id needs to try one passphrase.
    #[arg(long, value_name = "KIB", default_value_t = PassphraseCost::DEFAULT.memory_kib)]
    #[arg(value_parser = within(PassphraseCost::MEMORY_KIB))]
    memory_kib: u32,
    /// The number of passes of Argon2id over that memory.
    #[arg(long, value_name = "NUMBER", default_value_t = PassphraseCost::DEFAULT.passes)]
    #[arg(value_parser = within(PassphraseCost::PASSES))]
    passes: u32,
}

fn within(range: RangeInclusive<u32>) -> RangedU64ValueParser<u32> {
    RangedU64ValueParser::new().range(u64::from(*range.start())..=u64::from(*range.end()))
}

impl Run for ApproverCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            ApproverCommand::Keygen(keygen) => keygen.run(context),
            ApproverCommand::Show { file, check: false } => {
                Ok(describe_key(file, KeySource::read(file)?.public()))
            }
            ApproverCommand::Show { file, check: true } => {
                let signer = Signer::load_one(file, &context.options.identity)?;
                Ok(describe_key(file, signer.secret()?.public()).append_line("The passphrase is correct."))
            }
            ApproverCommand::ChangePassphrase { file, new_passphrase_file } => {
                change_passphrase(file, new_passphrase_file.as_slice(), &context.options.identity)
            }
            ApproverCommand::Registry(command) => command.run(context),
        }
    }
}

impl Run for Keygen {
    fn run(&self, context: &mut Context) -> CommandResult {
        let Keygen { file, memory_kib, passes } = self;
        if file.symlink_metadata().is_ok() {
            return Err(failure!("{} already exists, and was not overwritten.", file.display())
                .hint("specify another file."));
        }
        let passphrase = read_new_passphrase(
            file,
            &context.options.identity.approver_passphrase_file,
            PASSPHRASE_VARIABLE,
            PASSPHRASE_ALTERNATIVES,
        )?;
        let cost = PassphraseCost { memory_kib: *memory_kib, passes: *passes };
        let contents = ApproverKeyFile::encrypt(&ApproverSecret::generate()?, &passphrase, cost)?;
        write_new(file, FileSensitivity::Secret, contents.to_string().as_bytes())?;
        Ok(describe_key(file, contents.public()).append_line(format!(
            "Give the first line to an officer, for `approver add`. Keep a copy of {} in a safe place: neither the \
             file nor its passphrase can be recovered.",
            file.display()
        )))
    }
}

fn change_passphrase(
    file: &Path,
    new_passphrase_files: &[PathBuf],
    options: &IdentityOptions,
) -> CommandResult {
    let signer = Signer::load_one(file, options)?;
    let (secret, cost) = (signer.secret()?, signer.passphrase_cost().ok_or(Error::GeneralError)?);
    let alternatives = format!("{NEW_PASSPHRASE_VARIABLE}, or use --new-passphrase-file");
    let passphrase = read_new_passphrase(file, new_passphrase_files, NEW_PASSPHRASE_VARIABLE, &alternatives)?;
    let contents = ApproverKeyFile::encrypt(secret, &passphrase, cost)?.to_string();
    replace_atomically(file, contents.as_bytes()).map_err(|error| {
        failure!("{} was not changed: {error}.", file.display())
            .hint("copy the file into a directory that you can write, and change the copy.")
    })?;
    let text =
        "The passphrase is changed. Copies of the file still open with the former one, so replace them.";
    Ok(describe_key(file, secret.public()).append_line(text))
}

/// `variable` is the environment variable, and `alternatives` says how to do without the prompt.
fn read_new_passphrase(
    key_file: &Path,
    passphrase_files: &[PathBuf],
    variable: &str,
    alternatives: &str,
) -> Result<Secret, Failure> {
    let prompt = || {
        let prompt = format!("Passphrase for {}", key_file.display());
        prompt_new_password(&prompt, alternatives, MIN_PASSPHRASE_LENGTH..=usize::MAX)
    };
    let passphrase = match passphrase_files {
        [] => secret_from_env(variable).map_or_else(prompt, Ok)?,
        [path] => password_from_file(path)?,
        _ => {
            return Err(Failure::usage("A key file has only one passphrase.")
                .hint("give --approver-passphrase-file once."));
        }
    };
    if passphrase.len() < MIN_PASSPHRASE_LENGTH {
        return Err(failure!(
            "An approver's passphrase must be at least {MIN_PASSPHRASE_LENGTH} bytes long; no file was written."
        )
        .hint("choose a longer passphrase: anyone who has the key file can guess passphrases offline."));
    }
    Ok(passphrase)
}

fn describe_key(file: &Path, key: &ApproverKey) -> Output {
    let fingerprint = key.fingerprint().to_string();
    let data = json!({
        "file": file.to_string_lossy(),
        "kind": key.kind_name(),
        "public_key": key.to_string(),
        "fingerprint": fingerprint,
    });
    Output::message(format!("{key}\nFingerprint: {fingerprint}"), data)
}

#[derive(clap::Subcommand)]
pub(crate) enum RegistryCommand {
    /// Register an approver's public key with the token. Needs an officer.
    ///
    /// An approver is not a user, and has no password. `approval set-policy` and `key create --approvers` give approvers their
    /// tasks.
    Add(NameAndKey),
    /// Give an approver another key, for example after they have lost theirs. Needs an officer.
    ///
    /// If the approver belongs to the officers' quorum, the request also needs a signature by the new key.
    Replace(NameAndKey),
    /// Remove an approver and revoke their key for good, unless the quorum would have too few. Needs an officer.
    Remove {
        /// The approver's name.
        name: String,
    },
    /// List the token's approvers. Needs no login.
    List,
}

#[derive(clap::Args)]
pub(crate) struct NameAndKey {
    /// The approver's name: 1 to 64 letters, digits and . _ - @
    name: String,
    /// The line that `approver keygen` has printed, a public key of OpenSSH, or a file with either.
    #[arg(long, value_name = "LINE|FILE")]
    public_key: String,
}

impl Run for RegistryCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            RegistryCommand::Add(NameAndKey { name, public_key }) => {
                context.administer(AddApprover { name: name.clone(), key: read_public_key(public_key)? })
            }
            RegistryCommand::Replace(NameAndKey { name, public_key }) => {
                context.administer(ReplaceApprover { name: name.clone(), key: read_public_key(public_key)? })
            }
            RegistryCommand::Remove { name } => context.administer(RemoveApprover { name: name.clone() }),
            RegistryCommand::List => context.administer(ListApprovers {}),
        }
    }
}
