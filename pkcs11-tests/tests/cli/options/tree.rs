//! Builds the tree of CLI subcommands and their options by parsing the output of `strongroom --help`.

use pkcs11_tests::cli;
use regex::Regex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

#[derive(Default)]
pub struct CommandTree {
    /// Maps each runnable command, such as `key list` or `serve`, to its non-global options.
    pub runnable: BTreeMap<String, BTreeSet<String>>,
    pub global_options: BTreeSet<String>,
    /// The help text of every command and group.
    pub help: BTreeMap<String, String>,
}

pub fn tree() -> &'static CommandTree {
    static TREE: OnceLock<CommandTree> = OnceLock::new();
    TREE.get_or_init(|| {
        let mut tree = CommandTree::default();
        tree.add_command("", &Regex::new(r"(?m)^  (?:-\w, |    )(--[a-z0-9-]+)").expect("pattern"));
        assert!(tree.runnable.len() > 100, "the help's layout has changed");
        tree
    })
}

impl CommandTree {
    fn add_command(&mut self, command: &str, option: &Regex) {
        let output = cli::program().args(command.split_whitespace()).arg("--help").output();
        let help =
            String::from_utf8(output.expect("the strongroom command: build it first").stdout).expect("text");
        let options = |text: &str| -> BTreeSet<String> {
            let names = option.captures_iter(text).map(|found| found[1].to_owned());
            names.filter(|name| name != "--help" && name != "--version").collect()
        };
        let subcommands = cli::list_subcommands(&help);
        let mut own = options(&help);
        if command.is_empty() {
            self.global_options = own;
        } else {
            // Drop the global options. Keep `--role`: subcommands do not inherit it, so one that lists it has its own
            // option of that name.
            own.retain(|name| name == "--role" || !self.global_options.contains(name));
            if subcommands.is_empty() || !own.is_empty() {
                self.runnable.insert(command.to_owned(), own);
            }
        }
        subcommands.iter().for_each(|name| self.add_command(format!("{command} {name}").trim(), option));
        self.help.insert(command.to_owned(), help);
    }

    /// Returns the longest prefix of `line` that names a command or a command group.
    pub fn command_of(&self, line: &str) -> String {
        let words: Vec<_> = line.split_whitespace().collect();
        let mut candidates = (0..=words.len()).rev().map(|count| words[..count].join(" "));
        candidates.find(|name| self.help.contains_key(name)).unwrap_or_default()
    }
}
