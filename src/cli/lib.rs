//! The arguments, prompts and output of the `strongroom` command. Each command group has one file, and uses the session
//! and token layers directly, never the C interface.
//!
//! To add a group, write a file with its commands and `impl Run`, and add a `mod` line and a row in `commands!` below,
//! its name to a heading in `command_tree.rs`, and an example for each command to `examples.txt`.
//! A command returns an `output::Output`, which is shown as a table or as JSON, or an `output::Failure`, which says
//! what to do next. It gets the token and the acting user from its `Context`, and prints nothing itself.
//!
//! On Windows the tool is only a client of a remote token. Code that needs a token file has `#[cfg(unix)]`, and
//! `windows/` holds the Windows-specific code.

#[cfg(unix)]
mod agent;
mod approval;
mod approver;
mod audit;
mod backup;
#[cfg(unix)]
mod bench;
mod certificate;
mod client;
mod cluster;
mod command_tree;
#[cfg(unix)]
mod completion;
mod context;
mod crypto;
mod doctor;
#[cfg(unix)]
mod emergency;
mod enroll;
mod examples;
mod expiring;
mod explain;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
#[cfg(unix)]
mod generate;
mod host;
mod hosts;
mod identity;
mod ignored;
#[cfg(unix)]
mod init;
#[cfg(unix)]
mod install_library;
#[cfg(unix)]
mod interactive;
mod key;
#[cfg(unix)]
mod kms;
#[cfg(unix)]
mod login;
mod mechanism;
#[cfg(unix)]
mod metrics_options;
#[cfg(unix)]
mod module;
mod output;
mod parameters;
#[cfg(unix)]
mod permission_denied;
mod progress;
mod prompt;
pub(crate) mod protected_files;
#[cfg(unix)]
mod replicate;
mod reset;
#[cfg(unix)]
mod rights;
mod running_programs;
#[cfg(unix)]
mod seal;
mod serve;
mod slot;
#[cfg(unix)]
mod softhsm2;
mod standard_streams;
mod status;
mod suggestions;
#[cfg(unix)]
mod unit_command;
mod user;
mod verify;
#[cfg(windows)]
mod windows;
mod wording;

use crate::context::Run;
use clap::{CommandFactory, FromArgMatches, Parser};
use context::{Context, Options};
use ignored::CommandLine;
use output::{CommandResult, Output};
use std::ffi::OsString;
use std::mem::ManuallyDrop;
use std::process::ExitCode;
use std::sync::{Arc, LazyLock, OnceLock};
use strongroom_protocol::admin::confirmation;
#[cfg(unix)]
use strongroom_store::with_one_busy_timeout;

#[cfg(unix)]
pub use strongroom_softhsm2::mark;

/// What the `strongroom` executable knows about its own file.
pub struct BuildInfo {
    /// The abbreviated Git commit that was built, if it is known.
    pub commit: Option<&'static str>,
    /// The contents of `libstrongroom.so`, if the executable embeds it.
    pub library: Option<&'static [u8]>,
    /// The executable's mark, as it is in its file.
    #[cfg(unix)]
    pub mark: mark::FileMark,
}

static BUILD_INFO: OnceLock<BuildInfo> = OnceLock::new();

/// Returns the text of `--version`, such as `0.4.0 (1a2b3c4d5e6f)`.
fn long_version() -> &'static str {
    static TEXT: LazyLock<String> = LazyLock::new(|| {
        let commit = BUILD_INFO.get().and_then(|build| build.commit);
        let suffix = commit.map(|commit| format!(" ({commit})")).unwrap_or_default();
        format!("{}{suffix}", env!("CARGO_PKG_VERSION"))
    });
    &TEXT
}

/// Manage a Strongroom token: its users, keys, certificates and backups.
#[derive(Parser)]
#[command(version, long_version = long_version(), name = "strongroom", arg_required_else_help = true)]
#[cfg_attr(
    windows,
    command(bin_name = "strongroom", about = "Use and administer a Strongroom token on other hosts.")
)]
struct Arguments {
    #[command(flatten)]
    options: Options,
    #[command(subcommand)]
    command: Command,
    #[arg(skip)]
    line: Arc<CommandLine>,
    /// The arguments as they were typed, without the program's name.
    #[arg(skip)]
    words: Vec<OsString>,
    /// Set if `command` is not to be carried out, because it was typed after `approval request`.
    #[arg(skip)]
    request: Option<crate::approval::request::AskApproval>,
}

impl Arguments {
    /// Parses a command line that begins with the program's name.
    fn parse_args(
        description: &mut clap::Command,
        args: impl IntoIterator<Item = impl Into<OsString>>,
    ) -> Result<Arguments, clap::Error> {
        let parsed = Arguments::parse_words(description, args.into_iter().map(Into::into).collect())?;
        let Command::Approval(crate::approval::ApprovalCommand::Request(request)) = &parsed.command else {
            return Ok(parsed);
        };
        let mut args = vec![description.get_name().into()];
        args.extend(parsed.line.global_options(description).into_iter().chain(request.words()));
        Ok(Arguments { request: Some(request.clone()), ..Arguments::parse_words(description, args)? })
    }

    fn parse_words(
        description: &mut clap::Command,
        mut args: Vec<OsString>,
    ) -> Result<Arguments, clap::Error> {
        let words = args.iter().skip(1).cloned().collect();
        let mut shifted = command_tree::without_replaced_positionals(Arguments::command, &args);
        let description = shifted.as_mut().unwrap_or(description);
        let parsed = description.try_get_matches_from_mut(&args).and_then(|mut matches| {
            let line = Arc::new(CommandLine::new(description, &matches));
            if !line.misplaced.is_empty() {
                // Move options that were typed before a subcommand to the end, and parse again: `key import --label a
                // pem FILE` becomes `key import pem FILE --label a`.
                let end = args.iter().position(|word| word == "--").unwrap_or(args.len());
                args.splice(end..end, line.misplaced.iter().cloned());
                matches = description.try_get_matches_from_mut(&args)?;
            }
            Ok(Arguments { line, words, ..Arguments::from_arg_matches_mut(&mut matches)? })
        });
        // Help and errors come from the tree that people see, which takes too long to build for every command.
        parsed.map_err(|error| {
            command_tree::without_replaced_positionals(command_tree::for_help, &args)
                .unwrap_or_else(command_tree::for_help)
                .try_get_matches_from(&args)
                .err()
                .unwrap_or_else(|| error.format(description))
        })
    }

    /// Runs the command, then warns about options that had no effect and about outdated cluster members.
    fn execute(&self, context: &mut Context) -> CommandResult {
        ignored::begin_command(&self.line);
        output::set_typed_words(&self.words);
        output::standard_words::begin_command(&self.line.command);
        context.check_member_option()?;
        standard_streams::check(&self.line, context.options.json)?;
        context.line = Arc::clone(&self.line);
        context.omits_report = false;
        #[cfg(unix)]
        softhsm2::check_token_option(context)?;
        let outcome = match &self.request {
            Some(request) => request.record(self, context),
            None => crate::approval::request::run_command(self, context),
        };
        #[cfg(unix)]
        let outcome = outcome.map_err(|failure| context.correct_report_of_damage(failure));
        let outcome = outcome.map_err(|failure| command_tree::rename_in(failure, &self.line.command));
        let outcome = outcome.map(|report| if context.omits_report { Output::silent() } else { report });
        output::set_slot_is_remote(context.has_loaded_remote_slot());
        context.end_command();
        ignored::print_pending_warnings();
        if self.request.is_some() {
            return outcome;
        }
        if outcome.is_ok() {
            self.line.warn_of_empty_label();
        }
        running_programs::wait_until_obeyed(&self.line.command);
        outcome
            .map(|output| cluster::admin::outdated::warn_after_command(&self.line.command, context, output))
    }
}

/// Only Unix has local tokens.
#[cfg(not(unix))]
fn with_one_busy_timeout<T>(command: impl FnOnce() -> T) -> T {
    command()
}

macro_rules! commands {
    ($($(#[$meta:meta])* $name:ident($group:ty) $(if $system:ident)?,)*) => {
        // There is only one value of this type, so its size does not matter.
        #[allow(clippy::large_enum_variant)]
        #[derive(clap::Subcommand)]
        enum Command { $($(#[cfg($system)])? $(#[$meta])* $name($group),)* }

        impl Run for Command {
            fn run(&self, context: &mut Context) -> CommandResult {
                match self { $($(#[cfg($system)])? Command::$name(group) => group.run(context),)* }
            }
        }
    };
}

commands! {
    /// Create a token with an officer and a user, and show the next steps.
    Init(init::Init) if unix,
    /// Show the token's identity and status.
    Status(status::Status),
    /// Check every record of the token's file.
    Verify(verify::Verify),
    /// Replicate a token across several hosts.
    #[command(subcommand)]
    Cluster(cluster::command::ClusterCommand) if unix,
    /// Show the token's cluster, and invite and remove hosts.
    #[command(subcommand)]
    Cluster(cluster::admin::ClusterAdminCommand) if windows,
    /// Synchronise this host's token with the cluster's other members.
    Agent(agent::Agent) if unix,
    /// Run the service, which keeps keys out of the programs that use them.
    Serve(serve::command::Serve) if unix,
    /// The former names of `client` and `host`.
    #[command(subcommand)]
    Serve(serve::ServeCommand) if windows,
    /// Invite, join, list and revoke the machines that use the token over the network.
    #[command(subcommand)]
    Client(client::ClientCommand),
    /// Show or drain a running service, and print its host's key.
    #[command(subcommand)]
    Host(host::HostCommand),
    /// The name that every release knows for `client join`, `update` and `trust`.
    Enroll(enroll::Enroll),
    /// Let AWS KMS use keys of the token.
    #[command(subcommand)]
    Kms(kms::KmsCommand) if unix,
    /// Manage users and officers, their passwords and locks.
    #[command(subcommand)]
    User(user::UserCommand),
    /// Create, import, share, rotate and delete keys.
    #[command(subcommand)]
    Key(key::KeyCommand),
    /// Request, sign, import and show certificates.
    #[command(subcommand)]
    Certificate(certificate::CertificateCommand),
    /// Create approvers' keys, and register them with the token.
    #[command(subcommand)]
    Approver(approver::ApproverCommand),
    /// Reset a user's password with the approval of several officers (reset policy `quorum`).
    #[command(subcommand)]
    Reset(reset::ResetCommand),
    /// Request and approve acts that need several people.
    #[command(subcommand, alias = "quorum")]
    Approval(crate::approval::ApprovalCommand),
    /// On a host, regain control after key files were lost or an officer turned hostile.
    Emergency(emergency::Emergency) if unix,
    /// Manage the key files, credentials and passphrases that unlock the token's file.
    #[command(subcommand)]
    Seal(seal::SealCommand) if unix,
    /// Log in for a limited time, so that commands in this terminal need no password.
    Login(login::LogIn) if unix,
    /// End the login of this terminal, or of the interactive mode.
    Logout(login::LogOut) if unix,
    /// Sign, verify, encrypt, decrypt and hash.
    #[command(subcommand)]
    Crypto(crypto::CryptoCommand),
    /// Read, export and verify the audit log.
    #[command(subcommand)]
    Audit(audit::AuditCommand),
    /// Create encrypted backups of the token, and restore them.
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// List, rename and share the configured tokens.
    #[command(subcommand)]
    Slot(slot::SlotCommand) if unix,
    /// List the configured tokens.
    #[command(subcommand)]
    Slot(slot::SlotCommand) if windows,
    /// List the algorithms that the token has (PKCS#11 mechanisms).
    #[command(subcommand)]
    Mechanism(mechanism::MechanismCommand),
    /// Diagnose problems with the installation, its files and its programs.
    Doctor(doctor::Doctor),
    /// List the certificates, keys and clients that expire soon; exits with 3 if any needs renewing.
    Expiring(expiring::Expiring),
    /// Measure the token's operations per second, with temporary keys.
    Bench(bench::Bench) if unix,
    /// Explain a PKCS#11 error, and what to do about it.
    Explain(explain::Explain),
    /// Open a prompt with history and completion; a login lasts until logout.
    Interactive(interactive::Interactive) if unix,
    /// Print the completions for a shell.
    Completions(generate::Completions) if unix,
    /// Print the manual page, or write all of them into a directory.
    Man(generate::Man) if unix,
    /// Install the PKCS#11 library where programs find it, after `cargo install`.
    InstallLibrary(install_library::InstallLibrary) if unix,
    /// Let Windows' programs use keys of the token: the provider, certificates, the password.
    #[command(subcommand)]
    Windows(windows::WindowsCommand) if windows,
}

/// Runs the command that the process's arguments name, and returns its exit code.
pub fn run(build: BuildInfo) -> ExitCode {
    #[cfg(unix)]
    mark::obey(&build.mark);
    BUILD_INFO.get_or_init(|| build);
    #[cfg(unix)]
    strongroom_replication::register();
    #[cfg(unix)]
    strongroom_files::system::keep_own_permissions();
    #[cfg(unix)]
    strongroom_store::assume_descriptors_stay_open();
    #[cfg(unix)]
    if softhsm2::tool::is_invoked() {
        return softhsm2::tool::run();
    }
    output::install_collecting_logger();
    #[cfg(unix)]
    completion::complete_if_requested();
    // Detect `--json` before clap parses the arguments, so that a parsing error can be printed as JSON too.
    let json = std::env::args_os().any(|word| word == "--json");
    // The clap command tree is never freed: the allocator wipes freed memory, and wiping the tree would take as long as
    // running a short command.
    let mut description = ManuallyDrop::new(Arguments::command());
    match Arguments::parse_args(&mut description, std::env::args_os()) {
        Ok(arguments) => {
            output::set_token_options(&arguments.options);
            // Closing the token empties the WAL. Only interactive mode is likely to be killed long before that.
            #[cfg(unix)]
            if !matches!(arguments.command, Command::Interactive(..)) {
                strongroom_store::keep_wal_until_close();
            }
            let mut context = Context::new(arguments.options.clone());
            let outcome = with_one_busy_timeout(|| {
                let outcome = arguments.execute(&mut context);
                context.close();
                outcome
            });
            let would_damage_input = outcome.is_err() && protected_files::prints_into_input(&context);
            output::print_command_result(&outcome, context.options.json && !would_damage_input)
        }
        Err(error) => {
            let line = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned());
            output::print_usage_error(error, &line.collect::<Vec<_>>(), json)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Recursively adds to `found` each subcommand and argument of `command` that has no help text.
    fn collect_missing_help(command: &clap::Command, path: &str, found: &mut Vec<String>) {
        let path = format!("{path} {}", command.get_name());
        if command.get_about().is_none() {
            found.push(path.clone());
        }
        let lacks_help =
            |argument: &&clap::Arg| argument.get_help().is_none_or(|help| help.to_string().starts_with('['));
        found.extend(
            command
                .get_arguments()
                .filter(lacks_help)
                .map(|argument| format!("{path}: {}", argument.get_id())),
        );
        command.get_subcommands().for_each(|command| collect_missing_help(command, &path, found));
    }

    #[test]
    fn every_command_and_argument_has_help() {
        let mut found = Vec::new();
        collect_missing_help(&Arguments::command(), "", &mut found);
        assert!(found.is_empty(), "{}", found.join("\n"));
    }
}
