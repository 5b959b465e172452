//! `strongroom interactive`: runs the CLI's commands at a prompt, with history and completion. A login lasts until
//! logout. No command takes a password as an argument, so the history never contains passwords.

use crate::context::{Context, Options, Run};
use crate::output::{self, CommandResult, Failure, Output, failure};
use crate::{Arguments, prompt};
use clap::CommandFactory;
use rustyline::completion::{Completer, Pair};
use rustyline::error::ReadlineError;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::history::FileHistory;
use rustyline::validate::Validator;
use rustyline::{Config, Editor, Helper};
use std::path::PathBuf;
use std::process::ExitCode;
use strongroom_model::config;

#[derive(clap::Args)]
#[command(
    after_help = "With commands from a pipe or a file, all lines run, and the exit code is 1 if any of them failed."
)]
pub(crate) struct Interactive {
    /// Keep no history.
    #[arg(long)]
    no_history: bool,
}

struct CommandCompleter {
    command: clap::Command,
}

impl Helper for CommandCompleter {}
impl Highlighter for CommandCompleter {}
impl Validator for CommandCompleter {}

impl Hinter for CommandCompleter {
    type Hint = String;
}

impl Completer for CommandCompleter {
    type Candidate = Pair;

    fn complete(
        &self,
        line: &str,
        position: usize,
        _: &rustyline::Context<'_>,
    ) -> rustyline::Result<(usize, Vec<Pair>)> {
        let before = &line[..position];
        let start = before.trim_end_matches(|c: char| !c.is_whitespace()).len();
        Ok((start, list_completion_candidates(&self.command, &before[..start], &before[start..])))
    }
}

/// Returns the subcommands, options or values that can follow the text `before` and that start with `prefix`.
fn list_completion_candidates(root: &clap::Command, before: &str, prefix: &str) -> Vec<Pair> {
    let mut command = root;
    let mut last = None;
    for word in before.split_whitespace() {
        command = command.find_subcommand(word).unwrap_or(command);
        last = word.strip_prefix("--");
    }
    let long = |argument: &&clap::Arg| argument.get_long().is_some() && !argument.is_hide_set();
    let options =
        || command.get_arguments().chain(root.get_arguments().filter(|a| a.is_global_set())).filter(long);
    let valued =
        options().find(|argument| argument.get_long() == last && argument.get_action().takes_values());
    let values = |argument: &clap::Arg| {
        let values = argument.get_possible_values();
        values.iter().map(|value| value.get_name().to_owned()).collect::<Vec<_>>()
    };
    let mut words: Vec<String> = match valued {
        Some(argument) => values(argument),
        None if prefix.starts_with('-') => {
            options().filter_map(|argument| Some(format!("--{}", argument.get_long()?))).collect()
        }
        None => {
            let current = command.get_subcommands().filter(|command| !command.is_hide_set());
            let names = current.map(|command| command.get_name().to_owned());
            names.chain(command.get_positionals().flat_map(values)).collect()
        }
    };
    words.retain(|word| word.starts_with(prefix));
    words.sort();
    words.dedup();
    words.into_iter().map(|word| Pair { display: word.clone(), replacement: word + " " }).collect()
}

/// Returns the path of the history file, `$XDG_STATE_HOME/strongroom/history`.
fn history_path() -> Option<PathBuf> {
    let home = || config::variable("HOME").map(|home| PathBuf::from(home).join(".local/state"));
    let folder = config::variable("XDG_STATE_HOME").map(PathBuf::from).or_else(home)?.join("strongroom");
    std::fs::create_dir_all(&folder).ok()?;
    Some(folder.join("history"))
}

/// Returns whether a line may be saved in the history. Lines with `--data` are excluded, because the data to sign or
/// encrypt may be secret.
fn is_safe_for_history(words: &[String]) -> bool {
    !words.iter().any(|word| word == "--data" || word.starts_with("--data="))
}

fn format_prompt(context: &mut Context) -> String {
    match context.logged_in_user() {
        Ok(Some(login)) => format!("{} ({})> ", login.name, login.role.abbreviation()),
        _ => "strongroom> ".into(),
    }
}

impl Run for Interactive {
    fn run(&self, context: &mut Context) -> CommandResult {
        if context.interactive {
            return Err(Failure::usage("You are already in interactive mode."));
        }
        context.interactive = true;
        let failed = |e: ReadlineError| failure!("Cannot read from the terminal: {e}.");
        let config = Config::builder().history_ignore_space(true).auto_add_history(false).build();
        let mut editor = Editor::<CommandCompleter, FileHistory>::with_config(config).map_err(failed)?;
        editor.set_helper(Some(CommandCompleter { command: build_command_tree() }));
        let history = history_path().filter(|_| !self.no_history);
        if let Some(path) = &history {
            // Ignore errors: on the first run, the history file does not exist yet.
            let _ = editor.load_history(path);
        }
        let base = context.options.clone();
        let mut any_failed = false;
        loop {
            match editor.readline(&format_prompt(context)) {
                Ok(line) => {
                    let words = shlex::split(&line);
                    if words.as_ref().is_some_and(|words| is_safe_for_history(words)) {
                        let _ = editor.add_history_entry(&line);
                    }
                    let Some(code) = run_line(context, &base, words) else { break };
                    any_failed |= code != ExitCode::SUCCESS;
                }
                // Control-C discards the line, control-D ends the program.
                Err(ReadlineError::Interrupted) => {}
                Err(ReadlineError::Eof) => break,
                Err(error) => return Err(failed(error)),
            }
        }
        if let Some(path) = &history {
            // Failing to save the history is not an error.
            let _ = editor.save_history(path);
        }
        // Exit with an error if any command failed, but only when the commands come from a script. An interactive user
        // has already seen each failure.
        if any_failed && !prompt::is_interactive() { Err(Failure::reported()) } else { Ok(Output::silent()) }
    }
}

/// Builds the clap command tree, for completion.
fn build_command_tree() -> clap::Command {
    let mut command = crate::command_tree::with_current_names();
    command.build();
    command
}

/// Runs one command line of the interactive mode. Returns its exit code, or `None` if the line is `exit` or `quit`.
fn run_line(context: &mut Context, base: &Options, words: Option<Vec<String>>) -> Option<ExitCode> {
    let Some(words) = words else {
        return Some(output::print_command_result(
            &Err(Failure::usage("A quotation mark is not closed.")),
            base.json,
        ));
    };
    match words.first().map(String::as_str) {
        None => return Some(ExitCode::SUCCESS),
        Some("exit" | "quit") => return None,
        Some(_) => {}
    }
    let words: Vec<_> = words.into_iter().skip_while(|word| word == "strongroom").collect();
    match Arguments::parse_args(&mut Arguments::command(), ["strongroom".to_owned()].iter().chain(&words)) {
        Ok(arguments) => {
            context.options = merge_options(base, arguments.options.clone());
            output::set_token_options(&context.options);
            Some(output::print_command_result(
                &execute_command(&arguments, context, base),
                context.options.json,
            ))
        }
        Err(error) => Some(output::print_usage_error(error, &words, base.json)),
    }
}

fn execute_command(arguments: &Arguments, context: &mut Context, base: &Options) -> CommandResult {
    if context.options.config != base.config || context.options.softhsm2_token != base.softhsm2_token {
        return Err(Failure::usage("The configuration can only be selected when interactive mode starts."));
    }
    let execute = || context.begin_interactive_command().and_then(|()| arguments.execute(context));
    let result = crate::with_one_busy_timeout(execute);
    context.end_interactive_command();
    result
}

/// Merges the global options of one command line with those that `strongroom interactive` was started with. The command
/// line's options take precedence.
fn merge_options(base: &Options, mut line: Options) -> Options {
    line.config = line.config.or_else(|| base.config.clone());
    line.softhsm2_token = line.softhsm2_token.or_else(|| base.softhsm2_token.clone());
    line.slot = line.slot.or(base.slot);
    line.at_member = line.at_member.or_else(|| base.at_member.clone());
    line.json |= base.json;
    let (own, initial) = (&mut line.identity, base.identity.clone());
    own.user = own.user.take().or(initial.user);
    own.role = own.role.or(initial.role);
    if own.password_file.is_none() && own.password_fd.is_none() {
        (own.password_file, own.password_fd) = (initial.password_file, initial.password_fd);
    }
    if own.officer_password_file.is_none() && own.officer_password_fd.is_none() {
        own.officer_password_file = initial.officer_password_file;
        own.officer_password_fd = initial.officer_password_fd;
    }
    if own.approver_key.is_empty() {
        own.approver_key = initial.approver_key;
    }
    if own.approver_passphrase_file.is_empty() {
        own.approver_passphrase_file = initial.approver_passphrase_file;
    }
    line
}
