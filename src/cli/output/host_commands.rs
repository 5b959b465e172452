//! Marks the suggested commands that only a host can run, when the message is read on a client.

use std::sync::atomic::{AtomicBool, Ordering};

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
    "init",
    "key replicate",
    "kms",
    "seal",
    "serve host-key",
    "slot info",
    "slot rename",
    "slot share",
    "user replicate",
];

const MARK: &str = "on a host";

/// A sentence with one of these phrases already says where its commands run.
const PLACES: [&str; 6] =
    [MARK, "on that host", "on the host", "on its host", "on each host", "of the hosts"];

static IS_SLOT_REMOTE: AtomicBool = AtomicBool::new(false);

/// Sets whether the messages from now on are about a slot that is reached through a service.
pub(crate) fn set_slot_is_remote(is_remote: bool) {
    IS_SLOT_REMOTE.store(is_remote, Ordering::Relaxed);
}

/// Returns whether the command with these arguments must be typed somewhere else than the current one.
pub(super) fn runs_on_host(arguments: &str) -> bool {
    IS_SLOT_REMOTE.load(Ordering::Relaxed) && needs_token_file(arguments)
}

fn needs_token_file(arguments: &str) -> bool {
    let begins_with = |command: &str| {
        arguments.strip_prefix(command).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
    };
    // `serve` without a subcommand starts the service.
    arguments == "serve" || arguments.starts_with("serve -") || HOST_COMMANDS.iter().copied().any(begins_with)
}

/// On a remote slot, adds "on a host" to each suggested command that needs the token's file, whether it is in backticks
/// or on an indented line.
pub(super) fn mark_host_commands(text: &str) -> String {
    if IS_SLOT_REMOTE.load(Ordering::Relaxed) { mark_lines(text) } else { text.to_owned() }
}

fn mark_lines(text: &str) -> String {
    let mark_line = |line: &str| match line.strip_prefix("  strongroom ") {
        Some(arguments) if needs_token_file(arguments) && !line.ends_with(MARK) => {
            format!("{line}  # {MARK}")
        }
        _ => line.split_inclusive(". ").map(mark_sentence).collect(),
    };
    text.split('\n').map(mark_line).collect::<Vec<_>>().join("\n")
}

fn mark_sentence(sentence: &str) -> String {
    let lowercase = sentence.to_lowercase();
    if PLACES.iter().any(|place| lowercase.contains(place)) {
        return sentence.to_owned();
    }
    let mut marked = String::new();
    let mut rest = sentence;
    while let Some((before, quoted)) = rest.split_once('`')
        && let Some((command, after)) = quoted.split_once('`')
    {
        marked += &format!("{before}`{command}`");
        // A single word without `strongroom` may be an option of the configuration.
        if command.contains(' ') && needs_token_file(command.strip_prefix("strongroom ").unwrap_or(command)) {
            marked += &format!(" ({MARK})");
        }
        rest = after;
    }
    marked + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_that_need_the_token_file_are_marked_once() {
        for (text, expected) in [
            ("run `strongroom seal rotate`.", "run `strongroom seal rotate` (on a host)."),
            ("`user list`, then `cluster resync`", "`user list`, then `cluster resync` (on a host)"),
            ("`strongroom serve` or `serve clients`", "`strongroom serve` (on a host) or `serve clients`"),
            ("Next:\n  strongroom init\n", "Next:\n  strongroom init  # on a host\n"),
            (
                "On the host, `seal add`. Or `seal add`.",
                "On the host, `seal add`. Or `seal add` (on a host).",
            ),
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
