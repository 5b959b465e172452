//! `strongroom key`: creates, imports, wraps, lists and shares keys.

mod algorithm;
mod approvers;
pub(crate) mod attributes;
mod create;
mod describe;
mod export;
pub(crate) mod generate;
pub(crate) mod import;
mod lifecycle;
mod list;
mod method;
mod open;
mod openings;
mod purpose;
mod refusal;
#[cfg(unix)]
mod replicate;
mod result;
mod rotate;
mod transport;
mod versions;
mod warnings;
mod wrap;

pub(crate) use result::write_public_data;

use crate::context::{Context, Run};
use crate::output::{CommandResult, Failure, Output, failure};
use cryptoki_sys::{CKO_PRIVATE_KEY, CKO_SECRET_KEY};
use list::list_keys;
use refusal::explain_sharing_error;
use serde_json::json;
use std::io::IsTerminal;
use std::path::PathBuf;
use strongroom_base::error::Error;
use strongroom_model::key_change::KeyChange;
use strongroom_operations::key::find::{find_key_to_give_up, find_private_or_secret, find_unique_key};
use strongroom_operations::key::state::warn_of_remaining_limit;
use versions::VersionScope;

#[derive(clap::Subcommand)]
pub(crate) enum KeyCommand {
    /// List the keys you own, those shared with you, and public keys.
    ///
    /// The ID column is CKA_UNIQUE_ID. On a terminal there is also a KEY ID column: the CKA_ID that pkcs11-tool and
    /// PKCS#11 URIs use. Commands accept either ID in place of a label. On a terminal, a key pair is shown in one row.
    /// In piped output and with --json, the public and private keys have separate rows.
    List {
        /// Only keys whose label contains this text, in upper or lower case.
        #[arg(value_name = "TEXT")]
        search: Option<String>,
        /// Only keys with this attribute or id: attr.NAME=VALUE or key-reference=ID.
        #[arg(long, num_args = 1.., value_name = "FILTER", value_parser = attributes::parse_filter)]
        filter: Vec<attributes::AttributeEntry>,
    },
    /// Make a key or a key pair.
    #[command(visible_alias = "generate", override_usage = "strongroom key create <LABEL> [OPTIONS]")]
    Create(create::KeyCreate),
    /// Generate a secret key, with the full set of options.
    #[command(subcommand)]
    GenerateSymmetric(generate::SymmetricKeyCommand),
    /// Generate a key pair, with the full set of options.
    #[command(subcommand)]
    GenerateAsymmetricPair(generate::KeyPairCommand),
    Import(Box<import::Import>),
    /// Receive keys that others wrap for this token.
    #[command(subcommand)]
    Transport(transport::TransportCommand),
    /// Wrap a key file for someone's transport key; needs no token.
    WrapFor(transport::WrapFor),
    /// Export a key of yours, wrapped (encrypted) by another key.
    Wrap(wrap::Wrap),
    /// Import a wrapped key by unwrapping it with a key in the token.
    Unwrap(wrap::Unwrap),
    /// Change an attribute of one of your keys. Only an officer can mark a key as trusted.
    SetAttribute(attributes::SetAttribute),
    SetApprovers(approvers::SetApprovers),
    /// Write the public key of a key pair, as PEM, DER, an SSH line or a JWK.
    #[command(name = "export", alias = "generate-file")]
    GenerateFile {
        /// The key's label or its id.
        key: String,
        /// The file format.
        #[arg(long, value_enum, default_value = "pem")]
        encoding: export::FileEncoding,
        /// The file to write [default: standard output].
        #[arg(long = "out", alias = "path", value_name = "FILE")]
        path: Option<PathBuf>,
    },
    /// Show a key's attributes, its owner, and who may use it.
    Info {
        /// The key's label or its id (CKA_UNIQUE_ID).
        key: String,
        /// The key class, if several keys have that name [default: private or secret].
        #[arg(long, value_parser = attributes::class)]
        class: Option<u64>,
    },
    /// Let other users use a key of yours, with all its versions; they can do nothing else with it.
    #[command(override_usage = "strongroom key share [OPTIONS] <KEY> <NAME>...")]
    Share(SharingOptions),
    /// Revoke other users' access to a key of yours.
    #[command(override_usage = "strongroom key unshare [OPTIONS] <KEY> <NAME>...")]
    Unshare(SharingOptions),
    /// Give a key of yours to another owner, with all its versions, public keys and certificates.
    Transfer {
        /// The key's label or its id.
        key: String,
        /// The new owner, a crypto user (CU).
        #[arg(long, value_name = "NAME")]
        to: String,
        #[command(flatten)]
        only: VersionScope,
    },
    /// Copy a key to a clone of this token, a cluster that was made as a copy of this one.
    ///
    /// All versions are copied, with their public keys and certificates.
    ///
    /// Run it as the key's owner, or as an officer, who names the key by its id. The owner and the users it is shared
    /// with must exist in the clone.
    #[cfg(unix)]
    Replicate {
        /// The key's label or its id.
        key: String,
        #[command(flatten)]
        to: replicate::ReplicateKeyOptions,
    },
    Open(open::Open),
    Close(open::Close),
    #[command(flatten)]
    Lifecycle(lifecycle::LifecycleCommand),
}

/// The arguments of `key share` and `key unshare`: a key, and the users whose access changes.
#[derive(clap::Args)]
pub(crate) struct SharingOptions {
    /// The key's label or its id.
    key: String,
    /// The users (CU).
    #[arg(value_name = "NAME", required_unless_present = "with")]
    names: Vec<String>,
    /// The user names, as an option instead of positional arguments.
    #[arg(long, hide = true, num_args = 1.., value_name = "NAME")]
    with: Vec<String>,
    #[command(flatten)]
    only: VersionScope,
}

impl SharingOptions {
    fn names(&self) -> Vec<String> {
        [&self.names[..], &self.with].concat()
    }
}

impl Run for KeyCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            KeyCommand::Create(command) => command.run(context),
            KeyCommand::GenerateSymmetric(command) => command.run(context),
            KeyCommand::GenerateAsymmetricPair(command) => command.run(context),
            KeyCommand::Import(command) => command.run(context),
            KeyCommand::Transport(command) => command.run(context),
            KeyCommand::WrapFor(command) => command.run(context),
            KeyCommand::Open(command) => command.run(context),
            KeyCommand::Close(command) => command.run(context),
            KeyCommand::Wrap(command) => command.run(context),
            KeyCommand::Unwrap(command) => command.run(context),
            KeyCommand::SetAttribute(command) => command.run(context),
            KeyCommand::SetApprovers(command) => command.run(context),
            #[cfg(unix)]
            KeyCommand::Replicate { key, to } => replicate::key(context, key, to),
            KeyCommand::GenerateFile { key, path, encoding } => {
                export::export_public_key(context, key, *encoding, path.as_deref())
            }
            other => other.run_as_user(context),
        }
    }
}

impl KeyCommand {
    /// Runs the subcommands that need a crypto user's session.
    fn run_as_user(&self, context: &mut Context) -> CommandResult {
        let session = match self {
            // An officer sees only public objects, and may destroy them.
            KeyCommand::Lifecycle(lifecycle::LifecycleCommand::Delete { .. }) => {
                context.user_or_officer_session()?
            }
            _ => context.user_session()?,
        };
        let is_for_terminal = !context.options.json && std::io::stdout().is_terminal();
        match self {
            KeyCommand::Lifecycle(command) => command.run(&session, context.is_requesting),
            KeyCommand::List { search, filter } => {
                list_keys(&session, filter, search.as_deref(), is_for_terminal)
            }
            KeyCommand::Info { key, class } => {
                let found = match class {
                    Some(class) => find_unique_key(&session, key, &[*class])?,
                    None => find_private_or_secret(&session, key)?,
                };
                describe::show_key_info(context, &session, found)
            }
            KeyCommand::Share(sharing) => {
                let (key, names) = (&sharing.key, sharing.names());
                let found = find_private_or_secret(&session, key)?;
                let selection = sharing.only.select(&session, key, found)?;
                let owner = selection.owner.clone();
                if names.iter().all(|name| *name == owner) {
                    return Ok(build_sharing_output(
                        format!("{key} already belongs to {owner}."),
                        key,
                        &names,
                    ));
                }
                selection
                    .change(&session, KeyChange::Share(names.clone()))
                    .map_err(|error| explain_sharing_error(&session, found, error, key))?;
                warn_of_remaining_limit(&session, found, key);
                Ok(selection.add_versions_to_output(build_sharing_output(
                    format!("{key} may be used by {}.", names.join(", ")),
                    key,
                    &names,
                )))
            }
            KeyCommand::Unshare(sharing) => {
                let (key, names) = (&sharing.key, sharing.names());
                let found = find_private_or_secret(&session, key)?;
                let selection = sharing.only.select(&session, key, found)?;
                selection
                    .change(&session, KeyChange::Unshare(names.clone()))
                    .map_err(|error| explain_sharing_error(&session, found, error, key))?;
                refuse_unsharing_owner(&selection.owner, &names)?;
                Ok(selection.add_versions_to_output(build_sharing_output(
                    format!("{key} can no longer be used by {}.", names.join(", ")),
                    key,
                    &names,
                )))
            }
            KeyCommand::Transfer { key, to, only } => {
                let found = find_key_to_give_up(&session, key, &[CKO_PRIVATE_KEY, CKO_SECRET_KEY])?;
                let selection = only.select(&session, key, found)?;
                selection
                    .change(&session, KeyChange::Transfer(to.clone()))
                    .map_err(|error| explain_sharing_error(&session, found, error, key))?;
                Ok(selection.add_versions_to_output(build_sharing_output(
                    format!("{key} now belongs to {to}."),
                    key,
                    std::slice::from_ref(to),
                )))
            }
            _ => Err(Error::GeneralError.into()),
        }
    }
}

fn build_sharing_output(sentence: String, key: &str, names: &[String]) -> Output {
    Output::message(sentence, json!({ "key": key, "usernames": names }))
}

/// Fails if the key's owner is among the users who were to lose access.
fn refuse_unsharing_owner(owner: &str, names: &[String]) -> Result<(), Failure> {
    if names.iter().all(|name| name != owner) {
        return Ok(());
    }
    let others = if names.len() > 1 { " The other users have lost their access." } else { "" };
    Err(failure!("{owner} owns the key, and can still use it.{others}")
        .hint("run `strongroom key transfer KEY --to NAME`, or `strongroom key suspend KEY`."))
}
