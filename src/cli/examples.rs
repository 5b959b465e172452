//! The examples with which each command's help and manual page end.
//!
//! `examples.txt` has a block for each command: its name in brackets, and the lines to show. `cli::examples` in
//! `pkcs11-tests` runs them.

use crate::command_tree::{current_name, strip_command};

const EXAMPLES: &str = include_str!("examples.txt");

/// Returns the lines of a command's example. A group without one of its own has that of its first command in the file
/// that exists on this system.
pub(crate) fn find(command: &clap::Command, name: &str) -> Vec<&'static str> {
    let name = current_name(name);
    let is_available =
        |rest: &str| rest.split_whitespace().try_fold(command, clap::Command::find_subcommand).is_some();
    let mut blocks = Vec::new();
    for line in EXAMPLES.lines().filter(|line| !line.is_empty()) {
        match line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
            Some(header) => blocks.push((header, Vec::new())),
            None => blocks.last_mut().into_iter().for_each(|(_, lines)| lines.push(line)),
        }
    }
    let is_below = |header: &str| {
        if name.is_empty() {
            is_available(header)
        } else {
            strip_command(header, &name).is_some_and(is_available)
        }
    };
    let own = blocks.iter().find(|(header, _)| *header == name);
    own.or_else(|| blocks.iter().find(|(header, _)| is_below(header)))
        .map(|(_, lines)| lines.clone())
        .unwrap_or_default()
}
