//! Checks that every command line suggested in help texts and messages parses, and repeats no option other than
//! `--approver-key`.

use super::sandbox::{Sandbox, shell_quote};
use super::tree::tree;
use regex::Regex;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::LazyLock;

/// The error message that proves a command line parsed. The test adds `--config` to each line; interactive mode rejects
/// that option only after parsing the whole line, and executes nothing.
const PARSED_MARKER: &str = "The configuration can only be selected when interactive mode starts";

/// Valid sample values for placeholders such as `DATE` in suggested command lines.
const PLACEHOLDER_VALUES: [(&str, &str); 7] = [
    ("ADDRESS", "127.0.0.1:1"),
    ("DATE", "2030-01-01"),
    ("TIME", "1h"),
    ("ID", "00000000-0000-0000-0000-000000000001"),
    ("NUMBER", "1"),
    ("N", "1"),
    ("CO|CU", "CO"),
];

/// Extracts the `strongroom` command lines from a text, without the program name. It finds those in backticks, and
/// those indented on a separate line.
pub fn extract_command_lines(text: &str) -> Vec<String> {
    static LINE: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"(?m)`strongroom ([^`]+)`|^  strongroom (.+)$").expect("pattern"));
    let lines = LINE.captures_iter(text).filter_map(|found| found.get(1).or(found.get(2)));
    lines.map(|line| line.as_str().replace('\n', " ")).collect()
}

/// Splits a command line into words up to the first pipe or redirection, and replaces placeholders with sample values.
fn split_words(line: &str) -> Vec<&str> {
    let sample =
        |word| PLACEHOLDER_VALUES.iter().find(|(name, _)| *name == word).map_or(word, |(_, sample)| *sample);
    let words = line.split_whitespace().take_while(|word| !word.starts_with(['|', '>', '<', '&']));
    words.filter(|word| !matches!(*word, "…" | "...")).map(sample).collect()
}

/// Returns whether `words` merely mention a command, perhaps with options. Such a mention may omit required arguments.
fn is_bare_command_reference(mut words: &[&str]) -> bool {
    while let ["--config" | "--slot", _, rest @ ..] | ["quorum" | "approval", "request", rest @ ..] = words {
        words = rest;
    }
    let command = tree().command_of(&words.join(" "));
    let rest = &words[command.split_whitespace().count()..];
    let is_alias = matches!(words, ["user", "set-password"] | ["key", "generate"]);
    // The hints that a host sends have released names, which the help does not list.
    let is_released = matches!(words, ["enroll"] | ["serve" | "quorum" | "reset", _]);
    is_alias || is_released || rest.first().is_none_or(|word| word.starts_with("--"))
}

pub fn collect_parse_failures(lines: &BTreeSet<String>) -> Vec<String> {
    // Skip help, which prints no JSON, and the Windows-only commands.
    let is_checked = |words: &Vec<&str>| {
        !words.iter().any(|word| ["--help", "help", "--version", "windows"].contains(word))
    };
    let lines: Vec<_> = lines.iter().map(|line| split_words(line)).filter(is_checked).collect();
    let with_config = |words: &Vec<&str>| {
        let config = if words.first() == Some(&"--config") { "" } else { "--config absent.toml" };
        format!("{config} {}\n", words.join(" "))
    };
    let input = shell_quote(&lines.iter().map(with_config).collect::<String>());
    let run =
        Sandbox::empty().run(&format!("printf %s {input} | strongroom --json interactive --no-history"));
    let responses: Vec<_> = run.stdout.lines().filter(|line| line.starts_with('{')).collect();
    assert_eq!(responses.len(), lines.len(), "{}", run.text());
    let mut failures = Vec::new();
    for (words, response) in lines.iter().zip(responses) {
        let is_incomplete = ["required arguments", "requires a subcommand", "a value is required"];
        let is_incomplete = is_incomplete.iter().any(|error| response.contains(error));
        let names_group = tree().help.contains_key(&words.join(" "));
        if !(response.contains(PARSED_MARKER)
            || names_group
            || is_incomplete && is_bare_command_reference(words))
        {
            failures.push(format!("`strongroom {}` does not parse: {response}", words.join(" ")));
        }
        let mut seen = BTreeSet::new();
        let mut options = words.iter().filter(|word| word.starts_with("--") && **word != "--approver-key");
        if let Some(option) = options.find(|word| !seen.insert(**word)) {
            failures.push(format!("`strongroom {}` repeats {option}", words.join(" ")));
        }
    }
    failures
}

/// Appends the Rust source files under `directory` to `text`, without their unit tests.
fn append_sources(directory: &Path, text: &mut String) {
    for path in std::fs::read_dir(directory).expect("read the directory").flatten().map(|entry| entry.path())
    {
        if path.is_dir() {
            append_sources(&path, text);
        } else if path.extension().is_some_and(|extension| extension == "rs") && !path.ends_with("tests.rs") {
            let source = std::fs::read_to_string(&path).expect("source");
            text.push_str(source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default());
        }
    }
}

#[test]
fn command_lines_in_the_source_and_the_help_parse() {
    let mut text = String::new();
    append_sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../src"), &mut text);
    let replace = |text: &str, pattern: &str, by: &str| {
        Regex::new(pattern).expect("pattern").replace_all(text, by).into_owned()
    };
    // Remove comments. Doc comments that clap turns into help text are checked through `--help` below.
    let text = replace(&text, r"(?m)^ *//.*\n", "");
    let text = replace(&text, r"\\\n *", "").replace("\\\"", "\"");
    let text = text.replace("{key_id}", "00000000-0000-4000-8000-000000000000");
    let mut lines = BTreeSet::new();
    for line in extract_command_lines(&text) {
        // Handle `{…}` format placeholders: drop those attached to a word (extra options), and replace the others with
        // `1`. Then skip lines whose command name was itself a placeholder.
        let line = replace(&replace(&line, r"([a-z}])\{\w*\}", "$1"), r"\{\w*\}", "1");
        lines.extend(Some(line).filter(|line| {
            !line.starts_with('1')
                && !line.contains("quorum request 1")
                && !line.contains("approval request 1")
        }));
    }
    // Help texts may mention a subcommand without the leading `strongroom`, as in `key list`.
    let mention = Regex::new(r"`(?:strongroom )?([a-z-]+) ([^`]+)`").expect("pattern");
    for found in tree().help.values().flat_map(|help| mention.captures_iter(help)) {
        if tree().help.contains_key(&found[1]) {
            lines.insert(format!("{} {}", &found[1], found[2].replace('\n', " ")));
        }
    }
    assert!(lines.len() > 80, "too few lines were found: {lines:?}");
    super::assert_no_failures(&collect_parse_failures(&lines));
}

#[test]
fn invalid_command_lines_are_detected() {
    let wrong =
        ["key lst", "key list --all", "key resume my key", "key set-validity a", "--slot 1 status --slot 1"];
    let right = ["key list", "key resume 'my key'", "key set-validity"];
    assert_eq!(collect_parse_failures(&wrong.map(String::from).into()).len(), wrong.len());
    assert_eq!(collect_parse_failures(&right.map(String::from).into()), Vec::<String>::new());
}
