//! Adapts the commands that a message suggests to the place where it is printed.

use super::host_commands::{mark_host_commands, runs_on_host};
use crate::context::Options;
use std::path::Path;
use std::sync::Mutex;
use strongroom_base::lock::locked;
use strongroom_base::path::quoted;

/// The `--config`, `--slot` and `--member` options of this invocation. They are inserted into the commands that messages suggest,
/// so that those commands act on the same token.
static TOKEN_OPTIONS: Mutex<Vec<(&str, String)>> = Mutex::new(Vec::new());

/// Subcommands that messages suggest without adding this invocation's `--config` and `--slot`, because they must be run
/// for another slot or host.
const OTHER_TOKEN_COMMANDS: [&str; 2] = ["cluster join", "cluster clone"];

/// Sets the configuration and slot that suggested commands refer to from now on.
pub(crate) fn set_token_options(options: &Options) {
    let config = options.config.as_deref().map(|path| ("--config", quoted(path)));
    let slot = options.slot.map(|slot| ("--slot", slot.to_string()));
    let member = options.at_member.as_ref().map(|member| ("--member", quoted(Path::new(member))));
    *locked(&TOKEN_OPTIONS) = [config, slot, member].into_iter().flatten().collect();
}

/// Inserts this invocation's `--config` and `--slot` into each `strongroom` command that `text` suggests, whether in
/// backticks or on an indented line. A command that must be typed on a host is marked instead.
pub(super) fn add_token_options(text: String) -> String {
    let text = mark_host_commands(&text);
    let options = locked(&TOKEN_OPTIONS);
    let begins = ["`strongroom", "\n  strongroom"];
    begins.iter().fold(text, |text, begins| {
        let command = format!("{begins} ");
        let mut parts = text.split(&command);
        let first = parts.next().unwrap_or_default().to_owned();
        parts.fold(first, |text, part| {
            let arguments = part.split(['`', '\n']).next().unwrap_or_default();
            let is_other =
                runs_on_host(arguments) || OTHER_TOKEN_COMMANDS.iter().any(|other| part.starts_with(other));
            let is_missing = |name: &str| !is_other && !arguments.split([' ', '=']).any(|word| word == name);
            let missing = options.iter().filter(|(name, _)| is_missing(name));
            let added = missing.fold(String::new(), |added, (name, value)| format!("{added} {name} {value}"));
            format!("{text}{begins}{added} {part}")
        })
    })
}
