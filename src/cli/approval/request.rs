//! `strongroom approval request COMMAND`, and what a covered command says if it lacks approval.
//!
//! The ordinary command runs while the token is in a mode in which it turns the act into a request. So no command describes
//! its act a second time.

use crate::Arguments;
use crate::command_tree::current_name;
use crate::context::{Context, Run};
use crate::output::{CommandResult, Failure, failure, quoted, usage};
use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;
use strongroom_base::error::Cause;
use strongroom_base::hint::hint;
use strongroom_model::approval::acts;
use strongroom_protocol::admin::requests::approvals::MAX_REQUEST_LIFETIME;

/// The commands of the table of acts that make their own requests.
const SELF_REQUESTING_COMMANDS: [&str; 2] = ["quorum set", "key open"];

/// Ask the approvers to approve a command. Needs the login that the command needs.
///
/// This checks the command, and changes nothing. Once the request is approved, the same person runs the command with the
/// same arguments. For C_InitToken request `init --label LABEL`, and for C_InitPIN `user create` or `user set-password`.
#[derive(clap::Args, Clone)]
pub(crate) struct AskApproval {
    /// How long the request is valid, up to 30d [default: 24h].
    #[arg(long = "for", value_name = "TIME", value_parser = parse_lifetime)]
    lifetime: Option<Duration>,
    /// The command with its arguments, such as: user delete bob
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true, value_name = "COMMAND")]
    words: Vec<OsString>,
}

fn parse_lifetime(text: &str) -> Result<Duration, String> {
    let lifetime = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    let is_valid = (Duration::from_secs(1)..=MAX_REQUEST_LIFETIME).contains(&lifetime);
    if is_valid { Ok(lifetime) } else { Err("the time must be between 1s and 30d".into()) }
}

/// Parsing replaces a request by the command that it names, so this runs only for a request within a request.
impl Run for AskApproval {
    fn run(&self, _: &mut Context) -> CommandResult {
        Err(build_not_covered_error("quorum request"))
    }
}

impl AskApproval {
    /// The command to request, without the program's name.
    pub(crate) fn words(&self) -> impl Iterator<Item = OsString> {
        self.words.iter().skip_while(|word| *word == "strongroom").cloned()
    }

    /// Makes a request for the command in `arguments`.
    pub(crate) fn record(&self, arguments: &Arguments, context: &mut Context) -> CommandResult {
        let command = &*arguments.line.command;
        if SELF_REQUESTING_COMMANDS.contains(&command) {
            return Err(usage!("`{}` makes its own request.", current_name(command))
                .hint("run it without `approval request`."));
        }
        if !acts::is_requestable(command) {
            return Err(build_not_covered_error(command));
        }
        context.begin_requesting()?;
        let outcome = arguments.command.run(context);
        let needs_no_approval =
            outcome.as_ref().err().is_none_or(|failure| failure.is(Cause::NoApprovalNeeded));
        match context.finish_requesting(self.lifetime)? {
            Some(request) if command == "init" => {
                Ok(request.describe_as_new().append_line("That command is the program that calls C_InitToken."))
            }
            Some(request) => Ok(request.describe_as_new()),
            None if needs_no_approval => Err(failure!(
                "This `{}` needs no approval, so no request was made; nothing was changed.", current_name(&name_as_typed(arguments))
            )
            .hint("run it without `approval request`. `strongroom approval policy` shows whether the officers have a quorum.")),
            None => outcome,
        }
    }
}

/// Returns the command's name. The parser resolves aliases, but the manual presents this one as a command of its own.
fn name_as_typed(arguments: &Arguments) -> String {
    match &*arguments.line.command {
        "user change-password" if arguments.words.iter().any(|word| word == "set-password") => {
            "user set-password".into()
        }
        command => current_name(command),
    }
}

fn build_not_covered_error(command: &str) -> Failure {
    let failure = usage!("`{}` never needs approval; it was not run.", current_name(command));
    acts::find_exemption(command)
        .into_iter()
        .fold(failure, Failure::because)
        .hint("run it without `approval request`.")
}

/// Returns whether a command has failed because the token has no approved request for it.
pub(crate) fn lacks_approval<T>(outcome: &Result<T, Failure>) -> bool {
    outcome.as_ref().is_err_and(|failure| failure.is(Cause::ApprovalNeeded))
}

/// Runs a command that is not being requested. If it lacks approval, says how to get it.
///
/// A command that has done part of its work shows that part with [`Failure::with_output`], and keeps its own message.
pub(crate) fn run_command(arguments: &Arguments, context: &mut Context) -> CommandResult {
    let command = &*arguments.line.command;
    // The other commands send an administrative request, which looks for its host by itself.
    let outcome = match command.starts_with("key ") {
        true => context.run_where_requested(|context| arguments.command.run(context)),
        false => arguments.command.run(context),
    };
    if SELF_REQUESTING_COMMANDS.contains(&command) || !lacks_approval(&outcome) {
        return outcome;
    }
    outcome.map_err(|refusal| match refusal.output.as_deref() {
        Some(_) => refusal,
        None => explain_missing_approval(arguments, refusal),
    })
}

fn explain_missing_approval(arguments: &Arguments, refusal: Failure) -> Failure {
    let command = &*arguments.line.command;
    let failure = if acts::is_requestable(command) {
        let line: Vec<_> = arguments.words.iter().map(|word| quoted(Path::new(word))).collect();
        let command = current_name(&name_as_typed(arguments));
        failure!("`{command}` needs approval, and was not carried out.").hint(hint!(
            "unless you have done so, run `strongroom approval request {line}`. Repeat this command when the request is \
             approved.",
            line = line.join(" ")
        ))
    } else {
        // The act is only one step of this command, so earlier steps may have taken effect.
        failure!("`{}` stopped at a step that needs approval.", current_name(command))
            .because(&refusal.message)
            .hint("carry out that step by itself, with the command that the reason names.")
    };
    failure.after(refusal)
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;
    use crate::command_tree::released_name;
    use crate::command_tree::tests::find_command;
    use clap::CommandFactory;
    use strongroom_protocol::admin::requests::{self, Effect};

    /// The commands that change neither a token nor its service. A name also stands for its subcommands.
    const READING_COMMANDS: &str = "agent, approver change-passphrase, approver keygen, approver list, approver show, audit export, audit follow, \
        audit key, audit list, audit reconcile, audit verify, backup list, backup recovery-key, backup schedule show, backup verify, bench, \
        cluster check-rollout, cluster info, cluster list, cluster status, cluster verify, completions, crypto, doctor, \
        expiring, explain, install-library, interactive, key generate-file, key info, key list, key versions, key wrap, \
        key wrap-for, man, mechanism, quorum list, quorum show, reset list, seal status, serve clients, serve status, \
        slot info, slot list, status, user list, verify";

    fn is_classified(command: &str) -> bool {
        acts::is_requestable(command) || acts::find_exemption(command).is_some()
    }

    fn collect_unclassified(parent: &clap::Command, path: &str, found: &mut Vec<String>) {
        for command in parent.get_subcommands() {
            let path = format!("{path} {}", command.get_name()).trim_start().to_owned();
            let released = released_name(&path);
            let name = released.split(" --").next().unwrap_or_default();
            if !READING_COMMANDS.split(", ").any(|reading| reading == name) {
                found.extend((!command.has_subcommands() && !is_classified(name)).then(|| path.clone()));
                collect_unclassified(command, &path, found);
            }
        }
    }

    #[test]
    fn every_changing_command_is_covered_or_exempt() {
        let mut found = Vec::new();
        collect_unclassified(&Arguments::command(), "", &mut found);
        assert!(found.is_empty(), "add these commands to model/approval/acts.rs: {found:?}");
    }

    #[test]
    fn every_changing_request_is_covered_or_exempt() {
        for kind in requests::all().filter(|kind| kind.effect == Effect::Changes) {
            let command = kind.command;
            assert!(is_classified(command), "add `{command}` to model/approval/acts.rs");
        }
    }

    #[test]
    fn table_names_only_commands_that_exist() {
        let root = Arguments::command();
        let exempt = acts::NEVER_COVERED.iter().flat_map(|(commands, _)| commands.iter());
        for line in acts::all().flat_map(|kind| kind.commands).chain(exempt) {
            let line = &current_name(line);
            let name = find_command(&root, line).map(clap::Command::get_name);
            assert_eq!(name, line.replace("set-password", "change-password").rsplit(' ').next(), "{line}");
        }
    }
}
