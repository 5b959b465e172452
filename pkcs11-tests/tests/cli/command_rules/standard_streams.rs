//! The argument `-` means standard input or output, or is refused. It never names a file.

use super::{fixture, load_cases};
use crate::options::cases::{Case, ExpectedOptionEffect};
use crate::options::sandbox::Sandbox;
use std::collections::BTreeSet;

const REFUSAL: &str = "so - is refused";

/// Returns the line of each case that should succeed, also with each option that has an effect.
fn lines_of_cases() -> Vec<(Case, String)> {
    let mut lines = Vec::new();
    for case in load_cases().into_iter().filter(|case| !case.fails) {
        let effective =
            case.trials.iter().filter(|trial| matches!(trial.expectation, ExpectedOptionEffect::Effect));
        let with_options = effective.map(|trial| trial.applied_to(&case));
        lines.extend([case.line.clone()].into_iter().chain(with_options).map(|line| (case.clone(), line)));
    }
    lines
}

fn prepare(case: &Case) -> Sandbox {
    let sandbox = fixture().copy();
    sandbox.output(case.before.as_deref().unwrap_or_default());
    sandbox
}

#[test]
fn a_dash_for_any_input_reads_standard_input_or_is_refused() {
    let files = fixture().output("ls -p | grep -v /");
    let mut seen = BTreeSet::new();
    let mut accepted = 0;
    for (case, line) in lines_of_cases() {
        let words: Vec<_> = line.split(' ').collect();
        for at in case.command().split(' ').count()..words.len() {
            let file = words[at];
            let option = Some(words[at - 1]).filter(|word| word.starts_with("--"));
            let is_file =
                files.lines().any(|name| name == file) && !matches!(option, Some("--out" | "--data"));
            if !is_file || !seen.insert((case.command(), option.map_or(at.to_string(), String::from))) {
                continue;
            }
            let with_dash = [&words[..at], &["-"], &words[at + 1..]].concat().join(" ");
            let (start, prefix) = (prepare(&case), &case.prefix);
            let piped = start.copy().run(&format!("mkdir ./-; cat {file} | {prefix} strongroom {with_dash}"));
            if !piped.stderr.contains(REFUSAL) {
                let named = start.run(&format!("{prefix} strongroom {line}"));
                assert_eq!(piped.succeeded, named.succeeded, "{with_dash}\n{}", piped.text());
                accepted += usize::from(piped.succeeded);
            }
        }
    }
    assert!(accepted > 12 && seen.len() > 30, "{accepted} of {}", seen.len());
}

#[test]
fn a_dash_for_any_output_writes_standard_output_or_is_refused() {
    let mut commands = BTreeSet::new();
    let mut accepted = 0;
    for (case, line) in lines_of_cases() {
        let mut words: Vec<_> = line.split(' ').collect();
        let Some(at) = words.iter().position(|word| *word == "--out") else { continue };
        if !commands.insert(case.command()) {
            continue;
        }
        words[at + 1] = "-";
        let sandbox = prepare(&case);
        let run = sandbox.run(&format!(
            "set -o pipefail; {} strongroom {} | cat >piped",
            case.prefix,
            words.join(" ")
        ));
        assert!(!sandbox.run("test -e ./-").succeeded, "{line}");
        assert!(run.succeeded || run.stderr.contains(REFUSAL), "{line}\n{}", run.text());
        if run.succeeded {
            sandbox.output("test -s piped && ! grep -a 'was written' piped");
            accepted += 1;
        }
    }
    assert!(accepted > 10, "{accepted}");
}

#[test]
fn a_backup_and_a_plaintext_pass_through_pipes() {
    fixture().copy().output(
        "strongroom backup create --recipient \"$(cat recipient)\" --out - | cat >offsite
        strongroom backup verify offsite --recovery-key recovery.key
        strongroom --config empty.toml backup restore offsite --recovery-key recovery.key
        cat data | strongroom crypto encrypt aes - --out - | strongroom --config empty.toml crypto decrypt aes - --out - | cmp - data
        test ! -e ./-",
    );
}

#[test]
fn one_stream_serves_one_purpose() {
    for (line, message) in [
        ("crypto verify site - -", "Two inputs"),
        ("crypto verify site --signature-path -", "Two inputs"),
        ("crypto sign site - --password-fd 0", "Two inputs"),
        ("crypto sign site - data", REFUSAL),
        ("crypto sign site data --out - --json", "cannot both"),
        ("crypto encrypt aes data --out - >>data", "also an input"),
        ("audit export --all-members --out -", REFUSAL),
    ] {
        let sandbox = fixture().copy();
        let run = sandbox.run(&format!("echo text | strongroom {line}"));
        assert!(!run.succeeded && run.text().contains(message), "{line}\n{}", run.text());
        assert_eq!(sandbox.output("cat data"), "data");
    }
}
