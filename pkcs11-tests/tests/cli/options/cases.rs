//! Parser for the CLI option test cases in `cases.txt`. That file explains its own notation.

use super::tree::tree;

/// What a command needs to run, which determines the global options that it uses.
#[derive(Clone, Copy, Default, PartialEq, PartialOrd)]
pub enum CommandRequirement {
    Nothing,
    Configuration,
    Slot,
    /// The command needs a slot and an external resource that the test lacks, such as etcd. It fails before logging in.
    ExternalResource,
    #[default]
    Login,
}

#[derive(Clone)]
pub enum ExpectedOptionEffect {
    Effect,
    Refusal,
    OtherFailure,
    Warning,
    Exception,
    TestedIn(String),
}

/// An option to add to a case's command line, with the expected effect.
#[derive(Clone)]
pub struct OptionTrial {
    /// The command-line text to add: the option under test, its values, and any options that it requires.
    pub words: String,
    pub expectation: ExpectedOptionEffect,
}

impl OptionTrial {
    pub fn option(&self) -> &str {
        self.words.split(' ').next().unwrap_or_default()
    }

    /// Returns the case's command line with this option added. If the line already has the option, it is replaced.
    pub fn applied_to(&self, case: &Case) -> String {
        let mut words: Vec<_> = case.line.split(' ').collect();
        // The global `--role` is accepted only before the command.
        if self.option() == "--role" && !tree().runnable[&case.command()].contains("--role") {
            return format!("{} {}", self.words, case.line);
        }
        match words.iter().position(|word| *word == self.option()) {
            Some(at) => drop(words.splice(at..at + 2, [self.words.as_str()])),
            None => words.push(&self.words),
        }
        words.join(" ")
    }
}

#[derive(Clone, Default)]
pub struct Case {
    /// The command line after `strongroom`.
    pub line: String,
    pub before: Option<String>,
    pub prefix: String,
    pub then: Option<String>,
    pub needs: CommandRequirement,
    pub has_no_json: bool,
    pub fails: bool,
    pub trials: Vec<OptionTrial>,
}

impl Case {
    pub fn command(&self) -> String {
        tree().command_of(&self.line)
    }

    fn parse_row(&mut self, row: &str) {
        let (row, reason) = row.split_once("  # ").unwrap_or((row, ""));
        let (keyword, rest) = row.trim().split_once(' ').unwrap_or((row.trim(), ""));
        let mut add =
            |words: &str, expectation| self.trials.push(OptionTrial { words: words.into(), expectation });
        match (keyword, rest) {
            ("+", _) => add(rest, ExpectedOptionEffect::Effect),
            ("!", _) => add(rest, ExpectedOptionEffect::Refusal),
            ("~", _) => add(rest, ExpectedOptionEffect::OtherFailure),
            ("?", _) => add(rest, ExpectedOptionEffect::Warning),
            ("=", _) if !reason.is_empty() => add(rest, ExpectedOptionEffect::Exception),
            (">", _) => {
                let (option, file) = rest.split_once(' ').expect("an option and a file");
                add(option, ExpectedOptionEffect::TestedIn(file.into()));
            }
            ("before", _) => self.before = Some(rest.into()),
            ("prefix", _) => self.prefix = rest.into(),
            ("then", _) => self.then = Some(rest.into()),
            ("needs", "nothing") => self.needs = CommandRequirement::Nothing,
            ("needs", "configuration") => self.needs = CommandRequirement::Configuration,
            ("needs", "slot") => self.needs = CommandRequirement::Slot,
            ("needs", "more") => self.needs = CommandRequirement::ExternalResource,
            ("fails", "") if !reason.is_empty() => self.fails = true,
            ("no-json", "") if !reason.is_empty() => self.has_no_json = true,
            _ => panic!("cases.txt: unknown row, or an exception without a reason: {row}"),
        }
    }
}

pub fn load_cases() -> Vec<Case> {
    let mut cases = Vec::new();
    let table = super::sandbox::read_data_file("cases.txt");
    for block in table.split("\n\n") {
        let rows = block.lines().filter(|row| !row.starts_with('#'));
        let (lines, details): (Vec<_>, Vec<_>) = rows.partition(|row| row.starts_with("$ "));
        let mut shared = Case::default();
        details.iter().for_each(|row| shared.parse_row(row));
        cases.extend(lines.iter().map(|line| Case { line: line[2..].into(), ..shared.clone() }));
    }
    cases
}
