//! `strongroom doctor`: checks the installation, its files and its clients, and reports problems with their remedies.
//! To add a check, write a function that returns [`Finding`]s and call it from `findings`.

#[cfg(unix)]
mod clients;
#[cfg(unix)]
mod cluster;
#[cfg(unix)]
mod files;
#[cfg(unix)]
mod log;
#[cfg(unix)]
mod password_files;
#[cfg(unix)]
mod records;
mod services;
#[cfg(unix)]
mod two_person;

use crate::context::{Context, Run};
#[cfg(windows)]
use crate::output::FailureText;
use crate::output::{self, CommandResult, Failure, Output, failure};
use serde::Serialize;
use serde_json::json;
#[cfg(unix)]
use std::fs::File;
#[cfg(unix)]
use std::io::Write;
#[cfg(unix)]
use std::path::Path;
use strongroom_base::error::printable;
use strongroom_base::hint::Hint;
use strongroom_files::system;
use strongroom_model::config::Config;

#[derive(clap::Args)]
pub(crate) struct Doctor {
    /// Do not read every record of the tokens' files, which takes as long as `verify`.
    #[arg(long)]
    #[cfg(unix)]
    quick: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Severity {
    Ok,
    /// The checked item is absent, but it is optional.
    None,
    Look,
    Wrong,
}

/// The result of one `strongroom doctor` check.
#[derive(Clone, Serialize)]
pub(crate) struct Finding {
    check: String,
    state: Severity,
    found: String,
    what_to_do: String,
}

impl Finding {
    fn new(check: impl Into<String>, state: Severity, found: impl Into<String>) -> Finding {
        Finding { check: check.into(), state, found: found.into(), what_to_do: String::new() }
    }

    pub(crate) fn ok(check: impl Into<String>, found: impl Into<String>) -> Finding {
        Finding::new(check, Severity::Ok, found)
    }

    pub(crate) fn none(check: impl Into<String>, found: impl Into<String>) -> Finding {
        Finding::new(check, Severity::None, found)
    }

    /// Creates a warning: something works but needs attention.
    pub(crate) fn warning(
        check: impl Into<String>,
        found: impl Into<String>,
        what_to_do: impl Into<String>,
    ) -> Finding {
        Finding { what_to_do: what_to_do.into(), ..Finding::new(check, Severity::Look, found) }
    }

    pub(crate) fn error(
        check: impl Into<String>,
        found: impl Into<String>,
        what_to_do: impl Into<String>,
    ) -> Finding {
        Finding { what_to_do: what_to_do.into(), ..Finding::new(check, Severity::Wrong, found) }
    }

    #[cfg(unix)]
    fn is_error(&self) -> bool {
        self.state == Severity::Wrong
    }
}

impl Doctor {
    #[cfg(unix)]
    fn findings(&self, context: &mut Context) -> Result<Vec<Finding>, Failure> {
        let failure = context.config().err();
        let usable = failure.is_none();
        // With --softhsm2-token, the configuration may be sound, and the token be what is wrong.
        let is_about_token = context.options.softhsm2_token.is_some()
            && strongroom_softhsm2::configuration::DropInConfig::load().is_ok();
        failure.iter().filter(|_| !is_about_token).for_each(Failure::log);
        let token_failure = failure.filter(|_| is_about_token);
        let configuration = check_configuration(context, usable || token_failure.is_some());
        let mut findings = vec![files::check_module_installed(), configuration];
        findings.extend(
            token_failure.map(|failure| Finding::error("token", "it cannot be selected", failure.to_line())),
        );
        if usable {
            files::check_slots(context, self.quick, &mut findings)?;
            findings.extend(password_files::check_password_files(context.config()?));
            findings.extend(log::check_recent_errors(context)?);
            findings.extend(context.config()?.remote.iter().flat_map(services::check_service));
            findings.extend(services::check_isolation(context.config()?));
        }
        let drop_in = crate::softhsm2::point_to_drop_in_tokens(context);
        findings.extend(drop_in.map(|tokens| Finding::none("drop-in", tokens)));
        findings.extend(clients::check_client_programs());
        Ok(findings)
    }

    #[cfg(windows)]
    fn findings(&self, context: &mut Context) -> Result<Vec<Finding>, Failure> {
        let usable = context.config().inspect_err(Failure::log).is_ok();
        let mut findings = vec![check_configuration(context, usable)];
        if usable {
            findings.extend(context.config()?.remote.iter().flat_map(services::check_service));
            if context.config()?.remote.is_empty() {
                let (found, next) = context.not_enrolled().message_and_advice();
                findings.push(Finding::error("slots", found, next));
            }
        }
        findings.extend(crate::windows::findings());
        Ok(findings)
    }
}

impl Run for Doctor {
    fn run(&self, context: &mut Context) -> CommandResult {
        let mut findings = self.findings(context)?;
        // Otherwise the findings are about several slots.
        for finding in findings.iter_mut().filter(|_| context.options.softhsm2_token.is_some()) {
            finding.what_to_do = output::render_hint(Hint::parse(&finding.what_to_do));
        }
        let wrong: Vec<Finding> = findings.iter().filter(|f| f.state == Severity::Wrong).cloned().collect();
        let all = findings.len();
        let table_rows: Vec<TableRow> = findings.iter().flat_map(build_table_rows).collect();
        let output = match output::supports_colour() {
            true => Output::bytes(render_coloured_table(&table_rows), json!({ "findings": findings })),
            false => Output::rows_with_table("findings", findings, table_rows),
        };
        if wrong.is_empty() {
            return Ok(output);
        }
        let failure = failure!("{} of {all} checks found a problem.", wrong.len());
        let reasons = wrong.iter().map(|f| format!("{}: {}. {}", f.check, f.found, f.what_to_do));
        Err(reasons.fold(failure, Failure::because).with_output(output))
    }
}

/// Tests whether this user can create a file beside this path. The test file is removed.
#[cfg(unix)]
fn probe_write(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let path = path.with_extension(format!("{}.probe", std::process::id()));
    let written = File::create_new(&path).and_then(|mut file| file.write_all(bytes));
    let removed = std::fs::remove_file(path);
    written.and(removed)
}

/// A row of the `strongroom doctor` table. A warning takes two rows: the finding and its remedy. An error takes one,
/// because its remedy is printed after the table.
#[derive(Serialize)]
struct TableRow {
    check: String,
    state: Option<Severity>,
    found: String,
}

/// Renders the findings table with errors in red and warnings in yellow. The colours are added after
/// rendering, because the table renderer would escape their control characters.
fn render_coloured_table(table_lines: &[TableRow]) -> Vec<u8> {
    let table = crate::output::render_for_terminal(&Output::rows("findings", table_lines.iter().collect()));
    let mut rows: Vec<String> =
        String::from_utf8_lossy(&table).lines().map(|row| format!("{row}\n")).collect();
    for (row, line) in rows.iter_mut().skip(1).zip(table_lines) {
        let (word, colour) = match line.state {
            Some(Severity::Wrong) => ("error", "1;31"),
            Some(Severity::Look) => ("warning", "1;33"),
            _ => continue,
        };
        if let Some((check, rest)) = row.split_at_checked(printable(&line.check).len()) {
            *row = format!("{check}{}", rest.replacen(word, &format!("\x1b[{colour}m{word}\x1b[0m"), 1));
        }
    }
    rows.concat().into_bytes()
}

fn build_table_rows(finding: &Finding) -> Vec<TableRow> {
    let Finding { check, state, found, what_to_do } = finding.clone();
    let mut lines = vec![TableRow { check, state: Some(state), found }];
    if state == Severity::Look {
        lines.push(TableRow { check: String::new(), state: None, found: format!("-> {what_to_do}") });
    }
    lines
}

pub(crate) fn check_configuration(context: &Context, usable: bool) -> Finding {
    let path = context.options.config.clone().or_else(Config::default_path);
    #[cfg(unix)]
    let path = if context.options.softhsm2_token.is_some() {
        strongroom_softhsm2::configuration::find()
    } else {
        path
    };
    let found = match &path {
        Some(path) => path.display().to_string(),
        None => "no file: built-in defaults".into(),
    };
    if !usable {
        return Finding::error(
            "configuration",
            format!("{found} cannot be used"),
            "Fix the error shown below.",
        );
    }
    match path.as_deref().map(std::fs::metadata) {
        Some(Ok(file)) if system::others_can_write(&file) => Finding::error(
            "configuration",
            format!("{found} can be written by others"),
            "Run chmod go-w on the file: anyone who can write to it controls which token programs see.",
        ),
        Some(Ok(file)) if file.len() == 0 => {
            Finding::ok("configuration", format!("{found}: empty, so built-in defaults apply"))
        }
        _ => Finding::ok("configuration", found),
    }
}
