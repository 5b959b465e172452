//! The commands as people see them: their current names, the headings of the help, and what it leaves out.
//!
//! Every released name still parses. Those names also identify commands in the tables of acts and requests, and in the
//! hints that a host sends, because its client may be older. They are translated when they are printed.

use crate::output::Failure;
use crate::{Arguments, examples};
use clap::builder::StyledStr;
use clap::{Command, CommandFactory};
use std::ffi::OsString;
use std::fmt::Write;

/// Each released name with its current one. In both directions, the first row that matches applies.
const RENAMED: &[(&str, &str)] = &[
    ("enroll --trust", "client trust"),
    ("enroll --update", "client update"),
    ("enroll", "client join"),
    ("key generate-file", "key export"),
    ("quorum approve", "approval sign"),
    ("quorum set", "approval set-policy"),
    ("quorum show", "approval policy"),
    ("quorum", "approval"),
    ("reset", "user reset"),
    ("serve clients", "client list"),
    ("serve drain", "host drain"),
    ("serve enroll", "client invite"),
    ("serve host-key", "host key"),
    ("serve logout", "user logout"),
    ("serve renew", "client renew"),
    ("serve revoke", "client revoke"),
    ("serve status", "host status"),
    ("serve status", "client status"),
];

const HEADINGS: &[(&str, &[&str])] = &[
    ("Daily work", &["init", "status", "key", "certificate", "crypto", "login", "logout"]),
    ("People", &["user", "approval", "approver", "emergency"]),
    ("Hosts and clients", &["serve", "client", "host", "cluster", "slot", "kms", "windows"]),
    ("Data protection", &["backup", "seal", "audit", "verify"]),
    ("Diagnosis", &["doctor", "expiring", "explain", "mechanism", "bench"]),
    ("Other", &["interactive", "completions", "man", "install-library"]),
];

/// The commands that only scripts and external etcds need. The help mentions them in one line.
const SPECIALISED: &[&str] = &[
    "agent",
    "cluster activate",
    "cluster approve",
    "cluster check-rollout",
    "cluster clone",
    "cluster info",
    "cluster init",
    "cluster migrate",
    "cluster start",
    "key generate-asymmetric-pair",
    "key generate-symmetric",
];

/// Returns the rest of a command line that begins with these words.
pub(crate) fn strip_command<'a>(line: &'a str, command: &str) -> Option<&'a str> {
    line.strip_prefix(command).filter(|rest| rest.is_empty() || rest.starts_with(' '))
}

fn translate<'a>(line: &str, mut names: impl Iterator<Item = (&'a str, &'a str)>) -> String {
    names
        .find_map(|(from, to)| Some([to, strip_command(line, from)?].concat()))
        .unwrap_or_else(|| line.into())
}

/// Gives a command line its current name, and also the command that it requests.
pub(crate) fn current_name(line: &str) -> String {
    let rename = |line: &str| translate(line, RENAMED.iter().copied());
    match rename(line).strip_prefix("approval request ") {
        Some(requested) => format!("approval request {}", rename(requested)),
        None => rename(line),
    }
}

/// Gives the command that has failed its current name in a host's message.
pub(crate) fn rename_in(failure: Failure, command: &str) -> Failure {
    if !failure.is_from_host {
        return failure;
    }
    let message = failure.message.replace(&format!("`{command}`"), &format!("`{}`", current_name(command)));
    Failure { message, ..failure }
}

pub(crate) fn released_name(command: &str) -> String {
    translate(command, RENAMED.iter().map(|&(released, current)| (current, released)))
}

/// Applies `edit` to every command below `parent`, with its full name, from the leaves upwards.
fn edit_subcommands(parent: Command, path: &str, edit: &dyn Fn(Command, &str) -> Command) -> Command {
    parent.mut_subcommands(|command| {
        let path = format!("{path} {}", command.get_name());
        edit(edit_subcommands(command, &path, edit), path.trim_start())
    })
}

/// Positional arguments that an option can replace: the commands, the argument's ID, and those options.
const REPLACEABLE_POSITIONALS: &[(&str, &str, &[&str])] = &[
    ("crypto", "name", &["--key-label", "--key-id"]),
    ("crypto verify", "file", &["--data", "--data-path"]),
];

/// Returns the tree that `build` makes, without the positional arguments that options in `args` replace, so that the next
/// ones move up. Returns `None` if there are no such options.
pub(crate) fn without_replaced_positionals(build: fn() -> Command, args: &[OsString]) -> Option<Command> {
    let args = args.split(|word| word == "--").next().unwrap_or_default();
    let is_given =
        |option: &&str| args.iter().any(|word| word.to_string_lossy().split('=').next() == Some(option));
    let replaced: Vec<_> =
        REPLACEABLE_POSITIONALS.iter().filter(|(.., options)| options.iter().any(is_given)).collect();
    let edit = |mut command: Command, name: &str| {
        for (group, id, _) in &replaced {
            if strip_command(name, group).is_some()
                && command.get_positionals().any(|argument| argument.get_id() == id)
            {
                // clap cannot remove an argument, but one with a long name has no position.
                command = command.mut_arg(id, |argument| argument.long(id).hide(true));
            }
        }
        command
    };
    (!replaced.is_empty()).then(|| edit_subcommands(build(), "", &edit))
}

/// Returns the tree in which former names are hidden, for completions and manual pages.
pub(crate) fn with_current_names() -> Command {
    edit_subcommands(Arguments::command(), "", &|command, name| match name {
        "serve" if cfg!(windows) => command.hide(true).mut_subcommands(|former| former.hide(false)),
        "serve" => command.override_usage("strongroom serve [OPTIONS]"),
        // Only a group is hidden, so that its own help still lists its commands.
        _ => command.hide(RENAMED.iter().any(|(released, _)| *released == name)),
    })
}

/// Returns the tree whose help has headings, and lists the global options only at the top.
pub(crate) fn for_help() -> Command {
    let root = edit_subcommands(with_current_names(), "", &|command, name| {
        let notes = [
            command.get_after_help().map(ToString::to_string),
            list_specialised(&command, name),
            Some("`strongroom --help` has the options of every command, such as --json and --user.".into()),
            format_example(&command, name),
        ];
        let is_hidden = command.is_hide_set() || SPECIALISED.contains(&name);
        command.hide(is_hidden).after_help(notes.into_iter().flatten().collect::<Vec<_>>().join("\n\n"))
    });
    let help = render_top_level_help(&root);
    root.override_help(help).mut_args(|option| option.hide_short_help(true).hide_long_help(true))
}

fn format_example(command: &Command, name: &str) -> Option<String> {
    let header = command.get_styles().get_header();
    let lines: String = examples::find(command, name).iter().map(|line| format!("\n  {line}")).collect();
    (!lines.is_empty()).then(|| format!("{header}Example:{header:#}{lines}"))
}

fn list_specialised(parent: &Command, path: &str) -> Option<String> {
    let names = parent.get_subcommands().map(Command::get_name);
    let names: Vec<_> =
        names.filter(|name| SPECIALISED.contains(&format!("{path} {name}").trim_start())).collect();
    (!names.is_empty()).then(|| format!("For scripts and special set-ups: {}", names.join(", ")))
}

fn render_top_level_help(root: &Command) -> StyledStr {
    let (header, literal) = (root.get_styles().get_header(), root.get_styles().get_literal());
    let mut template = String::from("{about}\n\n{usage-heading} strongroom [OPTIONS] <COMMAND>\n");
    for (heading, names) in HEADINGS {
        let mut rows = String::new();
        for command in names.iter().filter_map(|name| root.find_subcommand(name)).filter(|c| !c.is_hide_set())
        {
            let about = command.get_about().cloned().unwrap_or_default();
            let _ = writeln!(rows, "  {literal}{:17}{literal:#}{about}", command.get_name());
        }
        if !rows.is_empty() {
            let _ = write!(template, "\n{header}{heading}:{header:#}\n{rows}");
        }
    }
    template.extend(list_specialised(root, "").map(|line| format!("\n{line}\n")));
    let options = root.clone().mut_subcommands(|command| command.hide(true));
    let options = options.mut_args(|option| option.hide_short_help(false));
    // clap's own row would promise more from `--help` than from `-h`.
    let help = clap::arg!(-h --help "Print help").help_heading(None);
    let example = format_example(root, "").unwrap_or_default();
    let template = format!("{template}\n{{all-args}}\n\n{example}");
    options.disable_help_flag(true).arg(help).help_template(template).render_help()
}

#[cfg(all(test, unix))]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn find_command<'a>(root: &'a Command, line: &str) -> Option<&'a Command> {
        line.split(' ').take_while(|word| !word.starts_with('-')).try_fold(root, Command::find_subcommand)
    }

    #[test]
    fn every_listed_command_stands_under_one_heading() {
        for command in for_help().get_subcommands() {
            let headings = HEADINGS.iter().filter(|(_, names)| names.contains(&command.get_name())).count();
            assert_eq!(headings, usize::from(!command.is_hide_set()), "{}", command.get_name());
        }
        assert!(SPECIALISED.iter().all(|name| find_command(&Arguments::command(), name).is_some()));
    }

    #[test]
    fn released_and_current_names_have_the_same_arguments() {
        let root = Arguments::command();
        let arguments = |name| {
            let all = find_command(&root, name).expect(name).get_arguments();
            all.map(|argument| (argument.get_id(), argument.get_long())).collect::<Vec<_>>()
        };
        for (released, current) in RENAMED {
            assert_eq!(released_name(current), *released);
            let (old, new) = (arguments(released), arguments(current));
            match released.starts_with("enroll") {
                true => assert!(new.iter().all(|argument| old.contains(argument)), "{current}"),
                false => assert_eq!(old, new),
            }
        }
    }
}
