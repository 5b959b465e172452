//! Warns about command-line options that have no effect.
//!
//! Such options are not rejected, because scripts written for earlier releases pass them. [`IGNORED_OPTION_RULES`]
//! lists the cases that can be detected from the command line alone. For cases that are detected only at run time, the
//! command calls [`warn_unless_used`]. An unused global option causes no warning if it is harmless, such as
//! `--password-file` on a command that needs no login.

use crate::command_tree::released_name;
use clap::parser::ValueSource;
use clap::{ArgAction, ArgMatches, Command};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use strongroom_base::lock::locked;
use strongroom_base::notices::queue_notice;
use strongroom_base::path::{STANDARD_STREAM, is_standard_stream};
use strongroom_base::warning::print_stderr;

/// A parsed command line: the subcommand's name, and the arguments that the user typed. Default values are not
/// included.
#[derive(Clone, Default)]
pub(crate) struct CommandLine {
    /// The command's full released name, such as `key suspend`, however it was typed.
    pub(crate) command: String,
    /// The values of each argument. The key is an option's long name (`--label`) or a positional argument's clap ID.
    arguments: BTreeMap<String, Vec<OsString>>,
    /// Options that the user typed before a subcommand that also accepts them, formatted as `--name=value`. They are
    /// collected because clap does not pass them on to the subcommand.
    pub(crate) misplaced: Vec<OsString>,
    /// The arguments whose values are paths, except for `--out`.
    path_arguments: Vec<String>,
    /// The files behind options such as `--password-fd`.
    descriptors: Vec<PathBuf>,
}

impl CommandLine {
    /// Extracts the explicitly passed arguments. `root` must be the command that produced `matches`.
    pub(crate) fn new(root: &Command, matches: &ArgMatches) -> CommandLine {
        let (mut line, mut names) = (CommandLine::default(), Vec::new());
        let (mut command, mut matches) = (root, matches);
        let mut inherited = Vec::new();
        loop {
            let subcommand =
                matches.subcommand().and_then(|(name, below)| Some((command.find_subcommand(name)?, below)));
            for argument in command.get_arguments() {
                let id = argument.get_id().as_str();
                if matches.value_source(id) != Some(ValueSource::CommandLine) {
                    continue;
                }
                let name = argument.get_long().map_or_else(|| id.to_owned(), |long| format!("--{long}"));
                let raw = matches.get_raw(id).filter(|_| argument.get_action().takes_values());
                let values: Vec<OsString> = raw.into_iter().flatten().map(Into::into).collect();
                if subcommand.is_some() && !names.is_empty() && !argument.is_global_set() {
                    inherited.extend(argument.get_long().map(|long| (long, values.clone())));
                }
                if name.ends_with("-fd") {
                    line.descriptors.extend(values.iter().map(|number| Path::new("/dev/fd").join(number)));
                } else if name != "--out" && matches.try_get_one::<PathBuf>(id).is_ok() {
                    line.path_arguments.push(name.clone());
                }
                line.arguments.insert(name, values);
            }
            let Some(below) = subcommand else { break };
            (command, matches) = below;
            names.push(command.get_name());
        }
        for (long, values) in inherited {
            let Some(argument) = command.get_arguments().find(|argument| argument.get_long() == Some(long))
            else {
                continue;
            };
            let is_repeated =
                matches.value_source(argument.get_id().as_str()) == Some(ValueSource::CommandLine);
            if !is_repeated || matches!(argument.get_action(), ArgAction::Append) {
                line.misplaced.extend(format_option_arguments(long, &values));
            }
        }
        CommandLine { command: released_name(&names.join(" ")), ..line }
    }

    /// Returns the global options that were given, formatted as `--name=value`.
    pub(crate) fn global_options(&self, root: &Command) -> Vec<OsString> {
        let names =
            root.get_arguments().filter(|argument| argument.is_global_set()).filter_map(clap::Arg::get_long);
        let given = names.filter_map(|long| Some((long, self.arguments.get(&format!("--{long}"))?)));
        given.flat_map(|(long, values)| format_option_arguments(long, values)).collect()
    }

    /// Returns the files that the arguments name, except for those of `--out` and of the arguments in `except`.
    pub(crate) fn input_files(&self, except: &[&str]) -> impl Iterator<Item = &Path> {
        let names = self.path_arguments.iter().filter(|name| !except.contains(&name.as_str()));
        let paths = names.flat_map(|name| &self.arguments[name]).map(Path::new);
        let paths = paths.map(|path| if is_standard_stream(path) { Path::new("/dev/stdin") } else { path });
        paths.chain(self.descriptors.iter().map(PathBuf::as_path))
    }

    /// Returns each argument that names a file, or is among `others`, as often as it has the value `-`.
    pub(crate) fn arguments_with_dash(&self, others: &[&str]) -> Vec<&str> {
        let is_path = |name: &String| self.path_arguments.contains(name) || others.contains(&name.as_str());
        let paths = self.arguments.iter().filter(|(name, _)| is_path(name));
        let values = paths.flat_map(|(name, values)| values.iter().map(move |value| (name, value)));
        values.filter(|(_, value)| *value == STANDARD_STREAM).map(|(name, _)| name.as_str()).collect()
    }

    pub(crate) fn has_argument(&self, name: &str) -> bool {
        self.arguments.contains_key(name)
    }

    pub(crate) fn has_value(&self, name: &str, matches: impl Fn(&str) -> bool) -> bool {
        self.arguments.get(name).into_iter().flatten().any(|value| matches(&value.to_string_lossy()))
    }

    /// Warns of an empty label, which usually comes from a variable that is not set.
    pub(crate) fn warn_of_empty_label(&self) {
        let is_empty = |name: &&str| self.has_value(name, |label| label.trim().is_empty());
        if ["label", "--label", "--private-label", "--public-label"].iter().any(is_empty) {
            queue_notice("Warning: the label is empty.".into());
        }
    }

    /// Whether both arguments were given, with different values.
    fn arguments_differ(&self, one: &str, other: &str) -> bool {
        self.has_argument(one)
            && self.has_argument(other)
            && self.arguments.get(one) != self.arguments.get(other)
    }

    /// Returns whether `option` has a `NAME=VALUE` argument that sets this attribute.
    fn assigns_attribute(&self, option: &str, attribute: &str) -> bool {
        self.has_value(option, |assignment| {
            let name = assignment.split('=').next().unwrap_or_default().to_ascii_lowercase();
            name.replace('-', "_").trim_start_matches("cka_") == attribute
        })
    }
}

fn format_option_arguments(long: &str, values: &[OsString]) -> Vec<OsString> {
    let with_value =
        |value: &OsString| OsString::from_iter([format!("--{long}=").as_ref(), value.as_os_str()]);
    if values.is_empty() { vec![format!("--{long}").into()] } else { values.iter().map(with_value).collect() }
}

/// Options that have no effect on some commands.
struct IgnoredOptionRule {
    /// The full names of the commands that the rule covers. An empty list means every command that has these options.
    commands: &'static [&'static str],
    options: &'static [&'static str],
    applies: fn(&CommandLine) -> bool,
    reason: &'static str,
}

const KEY_PASSWORD_OPTIONS: &[&str] = &["--key-password-file", "--key-password-fd"];

/// The known cases of command-line options that have no effect. Some rules repeat a clap `requires` constraint, because
/// clap skips that constraint when a conflicting argument is present.
const IGNORED_OPTION_RULES: &[IgnoredOptionRule] = &[
    IgnoredOptionRule {
        commands: &["init", "cluster activate"],
        options: &["--user", "--role"],
        applies: |_| true,
        reason: "the names of the first users come from default_officer and default_user in the slot's configuration",
    },
    IgnoredOptionRule {
        commands: &["init"],
        options: &["--password-file", "--password-fd"],
        applies: |line| line.has_value("--reset-policy", |policy| policy == "quorum"),
        reason: "with reset policy quorum, only the officer is created; pass the officer's password with \
         --officer-password-file",
    },
    IgnoredOptionRule {
        commands: &["serve", "agent"],
        options: &["--user"],
        applies: |_| true,
        reason: "the option selects a token user, not a Unix account, and this command does not log in",
    },
    IgnoredOptionRule {
        commands: &["serve"],
        options: &["--slot"],
        applies: |line| !line.has_argument("--print-unit"),
        reason: "the service serves every slot of its configuration",
    },
    IgnoredOptionRule {
        commands: &["login"],
        options: &["--user"],
        applies: |line| line.arguments_differ("name", "--user"),
        reason: "the name after `login` takes precedence",
    },
    IgnoredOptionRule {
        commands: &["logout"],
        options: &["--user"],
        applies: |_| true,
        reason: "this ends the terminal's own login; `strongroom user logout NAME` ends a user's logins in programs",
    },
    IgnoredOptionRule {
        commands: &["slot info"],
        options: &["--slot"],
        applies: |line| line.arguments_differ("number", "--slot"),
        reason: "the number after `slot info` takes precedence",
    },
    IgnoredOptionRule {
        commands: &["cluster clone"],
        options: &["--passphrase-file", "--recovery-key", "--audit-key"],
        applies: |line| !line.has_argument("--from-backup"),
        reason: "it applies only with --from-backup",
    },
    IgnoredOptionRule {
        commands: &["cluster clone"],
        options: &["--wait"],
        applies: |line| line.has_argument("--from-backup"),
        reason: "a clone from a backup needs no approval",
    },
    IgnoredOptionRule {
        commands: &["audit verify"],
        options: &["--audit-key"],
        applies: |line| !line.has_argument("export"),
        reason: "it verifies an exported file; the token's own log is verified with the token's key",
    },
    IgnoredOptionRule {
        commands: &["backup restore"],
        options: &["--force"],
        applies: |line| {
            line.has_argument("--merge")
                && !["--only-user", "--only-key", "--only-version"].iter().any(|only| line.has_argument(only))
        },
        reason: "a merge keeps newer records; to replace one, name it with --only-user or --only-key",
    },
    IgnoredOptionRule {
        commands: &["backup restore"],
        options: &["--with-unknown"],
        applies: |line| !line.has_argument("--merge"),
        reason: "it applies only with --merge",
    },
    IgnoredOptionRule {
        commands: &["crypto sign", "crypto verify", "crypto encrypt", "crypto hash"],
        options: &["--base64"],
        applies: |line| {
            let may_have_digests = line.command == "crypto verify" && line.has_argument("--files-from");
            !line.has_argument("--data") && !line.has_argument("--digests") && !may_have_digests
        },
        reason: "it applies only to --data and --digests; a file is read as it is",
    },
    IgnoredOptionRule {
        commands: &["crypto verify"],
        options: &["--out"],
        applies: |_| true,
        reason: "verifying writes no file; the exit code is the result",
    },
    IgnoredOptionRule {
        commands: &["key wrap", "key unwrap"],
        options: &["--hash", "--mgf"],
        applies: |line| line.has_value("method", |method| method.starts_with("aes-")),
        reason: "AES key wrap uses no hash",
    },
    IgnoredOptionRule {
        commands: &["key wrap-for"],
        options: KEY_PASSWORD_OPTIONS,
        applies: |line| line.has_argument("--secret"),
        reason: "with --secret the file is taken as the key itself, and is not decrypted",
    },
    IgnoredOptionRule {
        commands: &["key import softhsm2"],
        options: &["--beside"],
        applies: |_| true,
        reason: "this command never replaces a certificate",
    },
    IgnoredOptionRule {
        commands: &["key import secret", "key import wrapped", "key import pkcs11", "key import softhsm2"],
        options: KEY_PASSWORD_OPTIONS,
        applies: |_| true,
        reason: "this command reads no password-protected file",
    },
    IgnoredOptionRule {
        commands: &["key import secret", "key import wrapped", "key unwrap"],
        options: &["--beside"],
        applies: |_| true,
        reason: "this command imports no certificate",
    },
    IgnoredOptionRule {
        commands: &["certificate import"],
        options: &["--attributes", "--share-with", "--approvers", "--needs"],
        applies: |_| true,
        reason: "it applies to keys, and this command imports only certificates",
    },
    IgnoredOptionRule {
        commands: &[],
        options: &["--label"],
        applies: |line| line.assigns_attribute("--attributes", "label"),
        reason: "the label in --attributes takes precedence",
    },
    IgnoredOptionRule {
        commands: &[],
        options: &["--private-label"],
        applies: |line| line.assigns_attribute("--private-attributes", "label"),
        reason: "the label in --private-attributes takes precedence",
    },
    IgnoredOptionRule {
        commands: &[],
        options: &["--public-label"],
        applies: |line| line.assigns_attribute("--public-attributes", "label"),
        reason: "the label in --public-attributes takes precedence",
    },
    IgnoredOptionRule {
        commands: &[],
        options: &["--id"],
        applies: |line| {
            line.assigns_attribute("--attributes", "id")
                || line.assigns_attribute("--private-attributes", "id")
                    && line.assigns_attribute("--public-attributes", "id")
        },
        reason: "the id given in the attribute options takes precedence",
    },
];

/// Whether an option of the running command had an effect, and whether a warning about it is pending.
enum OptionStatus {
    Given,
    Ignored(String),
    /// No warning is pending: the option had an effect, or its warning has been printed.
    Settled,
}

static OPTION_STATUSES: Mutex<BTreeMap<String, OptionStatus>> = Mutex::new(BTreeMap::new());

/// Resets the ignored-option tracking for a new command, and prints a warning for each matching rule in
/// [`IGNORED_OPTION_RULES`]. It warns before the command runs, because daemons such as `serve` never finish.
pub(crate) fn begin_command(line: &CommandLine) {
    *locked(&OPTION_STATUSES) =
        line.arguments.keys().map(|name| (name.clone(), OptionStatus::Given)).collect();
    for rule in IGNORED_OPTION_RULES {
        if (rule.commands.is_empty() || rule.commands.contains(&&*line.command)) && (rule.applies)(line) {
            rule.options.iter().for_each(|option| warn_unless_used(false, option, rule.reason));
        }
    }
    print_pending_warnings();
}

/// Returns whether the running command was given this option.
pub(crate) fn was_given(option: &str) -> bool {
    locked(&OPTION_STATUSES).contains_key(option)
}

/// Records whether a command-line option such as `--aad` had an effect. [`print_pending_warnings`] later warns about an
/// option that was passed but that no call marked as used. An option that affects only one of several files therefore
/// causes no warning.
pub(crate) fn warn_unless_used(is_used: bool, option: &str, reason: &str) {
    match locked(&OPTION_STATUSES).get_mut(option) {
        Some(status) if is_used => *status = OptionStatus::Settled,
        Some(status @ OptionStatus::Given) => *status = OptionStatus::Ignored(reason.to_owned()),
        _ => {}
    }
}

/// Prints a warning to standard error for each command-line option that had no effect and has not been reported yet.
pub(crate) fn print_pending_warnings() {
    for (option, status) in locked(&OPTION_STATUSES).iter_mut() {
        if let OptionStatus::Ignored(reason) = status {
            print_stderr(format_args!("strongroom: {option} has no effect: {reason}.\n"));
            *status = OptionStatus::Settled;
        }
    }
}
