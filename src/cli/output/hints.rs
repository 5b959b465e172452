//! Adapts the commands that a message suggests to the place where it is printed.

use crate::command_tree::{current_name, strip_command};
use crate::context::Options;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use strongroom_base::hint::{CommandForm, Hint, HintPart};
use strongroom_base::lock::locked;
use strongroom_base::path::quoted;

/// The `--config`, `--slot` and `--member` options of this invocation. They are inserted into the commands that messages suggest,
/// so that those commands act on the same token.
static TOKEN_OPTIONS: Mutex<Vec<(&str, String)>> = Mutex::new(Vec::new());

/// Subcommands that messages suggest without adding this invocation's `--config` and `--slot`, because they must be run
/// for another slot or host.
const OTHER_TOKEN_COMMANDS: [&str; 3] = ["cluster join", "cluster clone", "slot convert-softhsm2"];

/// The beginnings of the commands that need the token's file. `cluster create`, `join`, `start` and `clone` are left out:
/// they run on a machine that is not a host yet, and the messages that suggest them say which.
const HOST_COMMANDS: &[&str] = &[
    "agent",
    "backup create --scheduled",
    "backup prune",
    "backup restore",
    "backup schedule",
    "bench",
    "cluster activate",
    "cluster approve",
    "cluster info",
    "cluster init",
    "cluster migrate",
    "cluster reconnect",
    "cluster resync",
    "emergency",
    "host key",
    "init",
    "key replicate",
    "kms",
    "seal",
    "slot info",
    "slot rename",
    "slot resolve-wal",
    "slot share",
    "user replicate",
];

static IS_SLOT_REMOTE: AtomicBool = AtomicBool::new(false);

/// Sets whether the messages from now on are about a slot that is reached through a service.
pub(crate) fn set_slot_is_remote(is_remote: bool) {
    IS_SLOT_REMOTE.store(is_remote, Ordering::Relaxed);
}

/// Sets the configuration and slot that suggested commands refer to from now on.
pub(crate) fn set_token_options(options: &Options) {
    let config = options.config.as_deref().map(|path| ("--config", quoted(path)));
    let drop_in = options.softhsm2_token.as_deref().map(|token| ("--softhsm2-token", quoted(token)));
    let slot = options.slot.map(|slot| ("--slot", slot.to_string()));
    let member = options.at_member.as_ref().map(|member| ("--member", quoted(Path::new(member))));
    *locked(&TOKEN_OPTIONS) = [config, drop_in, slot, member].into_iter().flatten().collect();
}

/// Renders a hint whose commands act on this invocation's token.
pub(crate) fn render_hint(hint: Hint) -> String {
    adapt(hint, IS_SLOT_REMOTE.load(Ordering::Relaxed), &locked(&TOKEN_OPTIONS)).to_string()
}

/// Renders a host's cause or notice. It may be about any slot, so its commands get no options.
pub(super) fn render_cause(cause: impl AsRef<str>) -> String {
    let is_remote = IS_SLOT_REMOTE.load(Ordering::Relaxed);
    let mut hint = Hint::parse(cause.as_ref());
    for part in &mut hint.0 {
        let text = Hint(vec![part.clone()]).to_string();
        // A local token writes its commands in full.
        let is_value = !is_remote && matches!(part, HintPart::Command { form: CommandForm::Short, .. });
        if is_value || super::is_within_typed_word(&text) {
            *part = HintPart::Text(text);
        }
    }
    adapt(hint, is_remote, &[]).to_string()
}

/// Gives commands their current names, marks those that must be typed on a host, and gives `options` to the others.
fn adapt(mut hint: Hint, is_remote: bool, options: &[(&str, String)]) -> Hint {
    for part in &mut hint.0 {
        let HintPart::Command { arguments, form, is_on_host } = part else { continue };
        let is_short = *form == CommandForm::Short;
        // A single word may be an option of the configuration.
        let is_command = !is_short || arguments.contains(' ');
        if is_command && !is_for_another_machine(arguments, *form) {
            *arguments = current_name(arguments);
        }
        *is_on_host |= is_remote && is_command && needs_token_file(arguments);
        if is_short || *is_on_host || OTHER_TOKEN_COMMANDS.iter().any(|other| arguments.starts_with(other)) {
            continue;
        }
        let words = shlex::split(arguments).unwrap_or_default();
        for (name, value) in options.iter().rev() {
            if !words.iter().any(|word| word.split('=').next() == Some(name)) {
                *arguments = format!("{name} {value} {arguments}");
            }
        }
    }
    hint
}

/// Such a line keeps its released name, because that machine may be older. Approvers need 0.5.0, so their line keeps it
/// only for the scripts that look for it.
fn is_for_another_machine(arguments: &str, form: CommandForm) -> bool {
    let begins_with = |name| strip_command(arguments, name).is_some();
    form != CommandForm::Short
        && (begins_with("enroll")
            || begins_with("quorum approve") && !super::standard_words::is_read_by_person())
}

fn needs_token_file(arguments: &str) -> bool {
    let begins_with = |command: &str| strip_command(arguments, command).is_some();
    // `serve` without a subcommand starts the service.
    arguments == "serve" || arguments.starts_with("serve -") || HOST_COMMANDS.iter().copied().any(begins_with)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_that_need_the_token_file_are_marked_once() {
        let mark_lines = |text| adapt(Hint::parse(text), true, &[]).to_string();
        for (text, expected) in [
            ("run `strongroom seal rotate`.", "run `strongroom seal rotate` (on a host)."),
            ("`user list`, then `cluster resync`", "`user list`, then `cluster resync` (on a host)"),
            ("`strongroom serve` or `serve clients`", "`strongroom serve` (on a host) or `client list`"),
            ("`quorum request serve enroll …`, `quorum`", "`approval request client invite …`, `quorum`"),
            ("`strongroom quorum approve 1`", "`strongroom quorum approve 1`"),
            ("Next:\n  strongroom init\n", "Next:\n  strongroom init  # on a host\n"),
            ("`seal add` (on a host). Or `seal add`.", "`seal add` (on a host). Or `seal add` (on a host)."),
            ("`backup create FILE`, `seal`, `seal add", "`backup create FILE`, `seal`, `seal add"),
        ] {
            assert_eq!(mark_lines(text), expected);
            assert_eq!(mark_lines(expected), expected);
        }
    }

    #[cfg(unix)]
    #[test]
    fn host_commands_exist() {
        use clap::CommandFactory;
        let root = crate::Arguments::command();
        for line in HOST_COMMANDS {
            let mut words = line.split(' ').filter(|word| !word.starts_with('-'));
            assert!(words.try_fold(&root, |command, word| command.find_subcommand(word)).is_some(), "{line}");
        }
    }
}
