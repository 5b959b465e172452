//! Checks two rules for every command that `--help` lists: no option is silently ignored, and printed values are valid
//! input.
//!
//! `options/cases.txt` has a case for each command and option, and explains its notation. A new command or option
//! without a case fails [`every_command_and_option_has_a_case`].

pub mod advice;
pub mod cases;
mod round_trips;
pub mod sandbox;
pub mod tree;

use cases::{Case, CommandRequirement, ExpectedOptionEffect, OptionTrial};
use sandbox::{Sandbox, ScriptOutput};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Mutex;

/// The global options, which every command accepts. [`CaseChecker::check_global_options`] tests them, except for
/// `--member`, which needs a client and is tested in `service/admin_transport.rs`. The approvers' options have cases.
const GLOBAL_OPTIONS: [&str; 14] = [
    "--approver-key",
    "--approver-passphrase-file",
    "--config",
    "--durability",
    "--json",
    "--member",
    "--officer-password-fd",
    "--officer-password-file",
    "--password-fd",
    "--password-file",
    "--role",
    "--slot",
    "--softhsm2-token",
    "--user",
];

fn assert_no_failures(failures: &[String]) {
    assert!(failures.is_empty(), "{} faults:\n\n{}", failures.len(), failures.join("\n\n"));
}

#[test]
fn the_reference_lists_every_command() {
    let mut page = String::from(
        "# Commands\n\nThis page lists the commands of `strongroom` on Linux. `strongroom COMMAND --help` and the manual pages have \
         their\noptions. Other pages have [exit codes and passwords](scripting.md), and\n\
         [former names](../how-to/upgrade.md#former-names-of-commands).\n\n| Command | Purpose |\n|---|---|\n",
    );
    for command in tree::tree().runnable.keys() {
        let purpose = tree::tree().help[command].lines().next().expect("a summary");
        page += &format!("| `{command}` | {}. |\n", purpose.trim_end_matches('.'));
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/commands.md");
    snapbox::Assert::new().action_env("SNAPSHOTS").eq(page, snapbox::Data::read_from(&path, None).raw());
}

#[test]
fn every_command_and_option_has_a_case() {
    let (tree, cases) = (tree::tree(), cases::load_cases());
    assert_eq!(tree.global_options, GLOBAL_OPTIONS.map(String::from).into());
    let mut failures = Vec::new();
    for (command, options) in &tree.runnable {
        let own: Vec<_> = cases.iter().filter(|case| case.command() == *command).collect();
        if own.is_empty() {
            failures.push(format!("`{command}` has no case in options/cases.txt"));
        }
        let tried: BTreeSet<_> = own.iter().flat_map(|case| &case.trials).map(OptionTrial::option).collect();
        let untried = options.iter().filter(|option| !tried.contains(option.as_str()));
        failures
            .extend(untried.map(|option| format!("`{command} {option}` has no case in options/cases.txt")));
    }
    assert_no_failures(&failures);
}

#[test]
fn no_option_is_ignored_and_suggested_commands_parse() {
    let mut commands = BTreeSet::new();
    let cases = cases::load_cases().into_iter().map(|case| (commands.insert(case.command()), case));
    let only = std::env::var("OPTIONS_CASES").unwrap_or_default();
    let cases: Vec<_> = cases.filter(|(_, case)| case.line.starts_with(&only)).collect();
    let (queue, results) = (Mutex::new(cases.iter()), Mutex::new((Vec::new(), BTreeSet::new())));
    let next = || queue.lock().expect("queue").next();
    std::thread::scope(|scope| {
        // Use six threads, because the commands spend about half of their time waiting for the disk.
        for _ in 0..6 {
            scope.spawn(|| {
                while let Some((is_first, case)) = next() {
                    let mut checker = CaseChecker::new(case);
                    checker.check(*is_first);
                    let (failures, advice) = &mut *results.lock().expect("results");
                    failures.append(&mut checker.failures);
                    advice.append(&mut checker.advice);
                }
            });
        }
    });
    let (mut failures, advice) = results.into_inner().expect("results");
    assert!(advice.len() > 20 || !only.is_empty(), "too few suggested commands were found: {advice:?}");
    failures.extend(advice::collect_parse_failures(&advice));
    assert_no_failures(&failures);
}

/// Checks one CLI test case from `cases.txt`. Each command runs in a fresh copy of the same temporary directory and
/// token.
struct CaseChecker<'a> {
    case: &'a Case,
    start: Sandbox,
    failures: Vec<String>,
    /// The `strongroom` command lines that the tested commands suggested in their output.
    advice: BTreeSet<String>,
}

impl<'a> CaseChecker<'a> {
    fn new(case: &'a Case) -> CaseChecker<'a> {
        let (start, mut failures) = (sandbox::fixture().copy(), Vec::new());
        if let Some(run) = case.before.as_ref().map(|script| start.run(script)).filter(|run| !run.succeeded) {
            failures.push(format!("`{}`: its preparation failed\n{}", case.line, run.text()));
        }
        CaseChecker { case, start, failures, advice: BTreeSet::new() }
    }

    /// Runs `strongroom GLOBAL LINE` in a fresh copy of the test directory, followed by the optional shell script
    /// `then`.
    fn run(&mut self, global: &str, line: &str, then: Option<&str>) -> ScriptOutput {
        let command = format!("{} strongroom {global} {line}", self.case.prefix);
        let script = match then {
            Some(then) => format!("{command}\nstatus=$?\n{{ {then}\n}} 2>&1\nexit $status"),
            None => command,
        };
        let run = self.start.copy().run(&script);
        self.advice.extend(advice::extract_command_lines(&run.text()));
        run
    }

    fn expect(&mut self, holds: bool, options: &str, expectation: &str, run: &ScriptOutput) {
        if !holds {
            let text: String = run.text().chars().take(600).collect();
            self.failures.push(format!("`{}` with `{options}` must {expectation}\n{text}", self.case.line));
        }
    }

    fn check(&mut self, is_first_of_command: bool) {
        let Case { line, then, trials, needs, .. } = self.case;
        let baseline = self.run("", line, then.as_deref());
        self.expect(self.case.fails || !baseline.is_usage_error(), "", "parse", &baseline);
        if trials.iter().any(|trial| {
            matches!(trial.expectation, ExpectedOptionEffect::Effect | ExpectedOptionEffect::OtherFailure)
        }) {
            // Run the command again without the option under test. If its output varied between runs, every option
            // would appear to have an effect.
            let again = self.run("", line, then.as_deref());
            let expectation =
                format!("give the same result twice, and first gave\n{}\n", baseline.normalized());
            self.expect(again.normalized() == baseline.normalized(), "", &expectation, &again);
        }
        trials.iter().for_each(|trial| self.check_trial(trial, &baseline));
        if is_first_of_command {
            self.expect(
                baseline.succeeded || self.case.fails || *needs == CommandRequirement::ExternalResource,
                "",
                "succeed",
                &baseline,
            );
            self.check_global_options(&baseline);
        }
    }

    fn check_trial(&mut self, trial: &OptionTrial, baseline: &ScriptOutput) {
        let (option, words) = (trial.option(), &trial.words);
        if let ExpectedOptionEffect::TestedIn(file) = &trial.expectation {
            let source =
                std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests").join(file));
            return self.expect(
                source.is_ok_and(|text| text.contains(option)),
                words,
                "be in that file",
                baseline,
            );
        }
        let then = self.case.then.as_deref();
        let run = self.run("", &trial.applied_to(self.case), then);
        let (is_same, warns) = (run.normalized() == baseline.normalized(), run.warns_of(option));
        let (holds, expectation) = match trial.expectation {
            ExpectedOptionEffect::Effect => {
                (run.succeeded && !is_same && !warns, "succeed with another result")
            }
            ExpectedOptionEffect::Refusal => {
                (baseline.succeeded && !run.succeeded, "fail, and succeed without it")
            }
            ExpectedOptionEffect::OtherFailure => (!run.succeeded && !is_same, "fail in another way"),
            ExpectedOptionEffect::Warning => {
                (run.succeeded == baseline.succeeded && warns, "warn, and not fail")
            }
            _ => (run.succeeded && is_same, "make no difference, as its exception says"),
        };
        let is_mistyped = run.stderr.contains("unexpected argument");
        self.expect(holds && !is_mistyped, words, expectation, &run);
    }

    /// Each global option must take effect where the command uses it, and be harmless elsewhere, because wrapper
    /// scripts pass the same options to every command. `--role` and the file descriptor options share their code with
    /// `--user` and the password files, and have separate cases.
    fn check_global_options(&mut self, baseline: &ScriptOutput) {
        let Case { line, prefix, needs, has_no_json, .. } = self.case;
        let mut harmless = String::new();
        // The commands below fail before they change anything, so they can share one copy of the test directory.
        let copy = self.start.copy();
        for (options, is_needed, evidence) in [
            ("--config absent.toml", *needs != CommandRequirement::Nothing, "absent.toml"),
            ("--slot 77", *needs >= CommandRequirement::Slot, "77"),
            ("--user nobody-here", *needs == CommandRequirement::Login, "nobody-here"),
            (
                "--password-file absent.pw --officer-password-file absent.pw",
                *needs == CommandRequirement::Login,
                "absent.pw",
            ),
        ] {
            if is_needed {
                let run = copy.run(&format!("{prefix} strongroom {options} {line}"));
                self.advice.extend(advice::extract_command_lines(&run.text()));
                self.expect(
                    !run.succeeded && run.text().contains(evidence),
                    options,
                    "fail, and name the value",
                    &run,
                );
            } else if *needs != CommandRequirement::ExternalResource {
                harmless += &format!(" {options}");
            }
        }
        let options = match needs {
            CommandRequirement::Login => {
                "--json --config config.toml --slot 0 --durability quorum".to_owned()
            }
            _ => format!("--json{harmless}"),
        };
        let run = self.run(&options, line, None);
        self.expect(run.succeeded == baseline.succeeded, &options, "end as without them", &run);
        if !has_no_json {
            let is_json = |line: &str| serde_json::from_str::<serde_json::Value>(line).is_ok();
            self.expect(
                !run.stdout.is_empty() && run.stdout.lines().all(is_json),
                &options,
                "print JSON",
                &run,
            );
            self.expect(
                *needs != CommandRequirement::Login || run.warns_of("--durability"),
                &options,
                "warn outside a cluster",
                &run,
            );
        }
    }
}
