//! Runs the example with which each command's help ends, and checks that its manual page has the same one.

use crate::options::advice::collect_parse_failures;
use crate::options::sandbox::{Sandbox, fixture, read_data_file};
use crate::options::tree::tree;
use std::collections::{BTreeMap, BTreeSet};

/// These need other machines or root, so their examples are only parsed.
const PARSED_ONLY: [&str; 20] = [
    "client trust",
    "client update",
    "cluster approve",
    "cluster check-rollout",
    "cluster clone",
    "cluster create",
    "cluster init",
    "cluster invite",
    "cluster join",
    "cluster list",
    "cluster migrate",
    "cluster reconnect",
    "cluster recover",
    "cluster remove",
    "cluster resync",
    "cluster rotate",
    "cluster start",
    "cluster status",
    "cluster verify",
    "slot share",
];

/// Returns the lines below the heading, which must be the last one of the help.
fn example_of(command: &str) -> Vec<&'static str> {
    let (_, example) = tree().help[command]
        .rsplit_once("\nExample:\n")
        .unwrap_or_else(|| panic!("`{command}` has no example"));
    example
        .lines()
        .map(|line| line.strip_prefix("  ").unwrap_or_else(|| panic!("`{command}`: {line}")))
        .collect()
}

/// Returns what follows `strongroom` in each line of an example.
fn command_lines(command: &str) -> impl Iterator<Item = &'static str> {
    let lines = example_of(command).into_iter().filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| Some(line.split_once("strongroom ")?.1.trim_end_matches(')')))
}

#[test]
fn each_help_and_manual_page_ends_with_an_example_of_its_command() {
    let pages = Sandbox::empty();
    pages.output("strongroom man --out .");
    for command in tree().help.keys() {
        assert!(
            command_lines(command).any(|line| line.starts_with(command)),
            "`{command}` has another's example"
        );
        let name = format!("strongroom {command}").trim_end().replace(' ', "-");
        let page = pages.output(&format!("groff -man -Tascii -P-cbou -rcR=1 {name}.1 | sed 's/^ *//'"));
        let expected = format!("\nEXAMPLE\n{}\n", example_of(command).join("\n"));
        assert!(page.contains(&expected), "{page}\n{expected}");
    }
}

#[test]
fn examples_run() {
    let start = fixture().copy();
    let script = read_data_file("examples.sh");
    start.output(&format!("{script}\nmake_files_and_keys"));
    // A group has the example of one of its commands.
    let examples: BTreeMap<_, _> =
        tree().runnable.keys().map(|command| (example_of(command), command)).collect();
    let examples = examples.iter().filter(|(_, command)| !PARSED_ONLY.contains(&command.as_str()));
    let run = |(lines, command): &(&Vec<&str>, &&String)| {
        let lines = lines.join("\n").replace(" ID", " $(<id)").replace("/var/lib/softhsm/tokens", "softhsm");
        let run = start.copy().run(&format!("set -eo pipefail\n{script}\nprepare '{command}'\n{lines}"));
        let is_clean = run.succeeded && !run.stderr.contains("has no effect");
        (!is_clean).then(|| format!("{lines}\n{}", run.text()))
    };
    let examples: Vec<_> = examples.collect();
    let failures: Vec<_> = std::thread::scope(|scope| {
        let parts = examples.chunks(examples.len().div_ceil(3));
        let threads: Vec<_> =
            parts.map(|part| scope.spawn(|| Vec::from_iter(part.iter().filter_map(run)))).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("a thread")).collect()
    });
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn examples_that_need_other_machines_parse() {
    let lines: BTreeSet<_> = PARSED_ONLY.into_iter().flat_map(command_lines).map(String::from).collect();
    assert!(lines.len() >= PARSED_ONLY.len());
    assert_eq!(collect_parse_failures(&lines), [""; 0]);
}
