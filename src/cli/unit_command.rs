//! Builds the command line for a systemd unit or a crontab entry, by repeating the options of the current invocation.
//!
//! A subcommand's own options are copied from clap's matches, so adding one needs no change here. The global options
//! are destructured without `..`, so adding one fails to compile until it is handled here.

use crate::Arguments;
use crate::context::{Context, Options};
use crate::identity::IdentityOptions;
use crate::output::{Failure, failure};
use clap::parser::ValueSource;
use clap::{ArgMatches, CommandFactory, ValueEnum};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use strongroom_base::hint::hint;
use strongroom_daemon::systemd::{UnitSource, reject_control_characters};
use strongroom_model::config::Config;

/// A copy of a subcommand's clap matches, used to repeat its options in a systemd unit. It must be the first field of
/// the arguments struct, because clap removes each value from the matches as it fills the other fields.
pub(crate) struct RawOptions(ArgMatches);

impl clap::FromArgMatches for RawOptions {
    fn from_arg_matches(matches: &ArgMatches) -> Result<RawOptions, clap::Error> {
        Ok(RawOptions(matches.clone()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.clone_from(matches);
        Ok(())
    }
}

impl clap::Args for RawOptions {
    fn augment_args(command: clap::Command) -> clap::Command {
        command
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        command
    }
}

/// The command line for a systemd unit or a crontab entry. It does not depend on the working directory or the
/// environment.
pub(crate) struct UnitCommand(Vec<String>);

impl UnitCommand {
    /// Builds a command line that repeats the current command, such as `kms serve`, with all its options except
    /// `--print-unit`.
    pub(crate) fn from_current_command(
        context: &mut Context,
        command: &[&str],
        typed: &RawOptions,
    ) -> Result<Self, Failure> {
        let mut line = UnitCommand::for_token(context)?;
        line.add_identity(&context.options.identity)?;
        line.add_words(command);
        line.add_explicit_options(command, &typed.0)?;
        Ok(line)
    }

    /// Builds a command line that runs the subcommand `command` on the current token. It omits the user and password
    /// options, so the subcommand must not need a login.
    pub(crate) fn without_login(context: &mut Context, command: &[&str]) -> Result<Self, Failure> {
        let mut line = UnitCommand::for_token(context)?;
        line.add_words(command);
        Ok(line)
    }

    pub(crate) fn into_source(self, context: &mut Context) -> Result<UnitSource, Failure> {
        let (config, config_path) = (context.config()?.clone(), context.options.config.clone());
        Ok(UnitSource { config, config_path, slot: context.slot()?, command: self.0 })
    }

    pub(crate) fn words(&self) -> &[String] {
        &self.0
    }

    /// Starts a command line with the program's path and the options that select the token.
    fn for_token(context: &mut Context) -> Result<Self, Failure> {
        // --json is not copied: it only selects how the unit itself is printed.
        let Options { config, softhsm2_token: _, slot, durability, at_member, json: _, identity: _ } =
            context.options.clone();
        if at_member.is_some() {
            return Err(Failure::usage("--member cannot be used in a unit.").hint("omit --member."));
        }
        let mut line = UnitCommand(Vec::new());
        if let Some(directory) = find_token_data_home(context) {
            reject_control_characters(&directory)?;
            line.add_words(&["/usr/bin/env", &format!("XDG_DATA_HOME={directory}")]);
        }
        let program = std::env::current_exe().unwrap_or_else(|_| "strongroom".into());
        let program = program.to_string_lossy();
        reject_control_characters(&program)?;
        line.add_words(&[&program]);
        config.or_else(Config::default_path).iter().try_for_each(|path| line.add_path("config", path))?;
        slot.iter().try_for_each(|slot| line.add_value("slot", slot.to_string()))?;
        durability.iter().try_for_each(|durability| line.add_value("durability", durability))?;
        Ok(line)
    }

    fn add_identity(&mut self, identity: &IdentityOptions) -> Result<(), Failure> {
        let IdentityOptions {
            user,
            role,
            password_file,
            password_fd,
            officer_password_file,
            officer_password_fd,
            approver_key,
            approver_passphrase_file,
            read_ahead: _,
        } = identity;
        for (descriptor, name) in [(password_fd, "password"), (officer_password_fd, "officer-password")] {
            if descriptor.is_some() {
                let what = format!(
                    "--{name}-fd cannot be used in a unit: the service will not have that descriptor."
                );
                return Err(Failure::usage(what).hint(hint!("use --{name}-file.", name)));
            }
        }
        user.iter().try_for_each(|user| self.add_value("user", user))?;
        let role = role.and_then(|role| role.to_possible_value());
        role.iter().try_for_each(|role| self.add_value("role", role.get_name()))?;
        approver_key.iter().try_for_each(|path| self.add_path("approver-key", path))?;
        approver_passphrase_file
            .iter()
            .try_for_each(|path| self.add_path("approver-passphrase-file", path))?;
        password_file.iter().try_for_each(|path| self.add_path("password-file", path))?;
        officer_password_file.iter().try_for_each(|path| self.add_path("officer-password-file", path))
    }

    fn add_explicit_options(&mut self, command: &[&str], matches: &ArgMatches) -> Result<(), Failure> {
        // Use a fresh clap command without calling `build`, so that global options are not propagated and each
        // subcommand lists only its own.
        let root = Arguments::command();
        let description = command.iter().try_fold(&root, |parent, name| parent.find_subcommand(name));
        for option in description.into_iter().flat_map(clap::Command::get_arguments) {
            let id = option.get_id().as_str();
            let Some(name) = option.get_long().filter(|name| *name != "print-unit") else { continue };
            if matches.value_source(id) != Some(ValueSource::CommandLine) {
                continue;
            }
            if !option.get_action().takes_values() {
                self.0.push(format!("--{name}"));
            } else if let Ok(Some(mut paths)) = matches.try_get_many::<PathBuf>(id) {
                paths.try_for_each(|path| self.add_path(name, path))?;
            } else {
                matches
                    .get_raw(id)
                    .into_iter()
                    .flatten()
                    .try_for_each(|value| self.add_value(name, value))?;
            }
        }
        Ok(())
    }

    fn add_words(&mut self, words: &[&str]) {
        self.0.extend(words.iter().map(|word| (*word).to_owned()));
    }

    fn add_path(&mut self, option: &str, path: &Path) -> Result<(), Failure> {
        let path = std::path::absolute(path).map_err(|error| failure!("--{option}: {error}."))?;
        if ["/dev/fd", "/dev/stdin", "/proc/self"].iter().any(|own| path.starts_with(own)) {
            let path = path.display();
            let what = format!(
                "--{option} {path} cannot be used in a unit: the service will not have that descriptor."
            );
            return Err(Failure::usage(what).hint("specify a regular file."));
        }
        self.add_value(option, path)
    }

    fn add_value(&mut self, option: &str, value: impl AsRef<OsStr>) -> Result<(), Failure> {
        let option = format!("--{option}");
        let value = value.as_ref().to_str().ok_or_else(|| {
            failure!("The value of {option} is not UTF-8, which a unit file cannot hold.")
                .hint("rename the file or directory, or use a symbolic link to it.")
        })?;
        reject_control_characters(value).map_err(|failure| failure.about(&option))?;
        match value.starts_with('-') {
            true => self.0.push(format!("{option}={value}")),
            false => self.add_words(&[&option, value]),
        }
        Ok(())
    }
}

/// Returns the value of XDG_DATA_HOME if a token is stored below that directory.
///
/// A slot without `path` keeps its token below XDG_DATA_HOME or HOME. Services and cron do not set these variables, so
/// the command line has to. This is the common case, because the configuration that packages install defines no slot.
fn find_token_data_home(context: &mut Context) -> Option<String> {
    let directory =
        std::path::absolute(strongroom_model::config::base_directory("XDG_DATA_HOME", ".local/share")?)
            .ok()?;
    let mut tokens =
        context.config().ok()?.slots.iter().filter_map(|slot| std::path::absolute(&slot.path).ok());
    tokens.any(|token| token.starts_with(&directory)).then(|| directory.display().to_string())
}
