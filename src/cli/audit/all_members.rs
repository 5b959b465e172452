//! `--all-members`: logs in at each member of a cluster in turn, and accounts for every member that is left out.

use crate::context::{Context, MemberHost};
use crate::output::{CommandResult, Failure, FailureText, Output, failure, take_rendered_notices};
use serde::Serialize;
use serde_json::json;
use std::path::{Path, PathBuf};
use strongroom_base::error::{Code, printable};
use strongroom_base::notices::queue_token_notice;
use strongroom_protocol::admin::requests::AdminRequest;

/// What the members have answered.
pub(super) struct MemberAnswers<T> {
    answers: Vec<T>,
    failed: Vec<FailedMember>,
    /// The notices of the members that have answered.
    notices: Vec<String>,
}

#[derive(Serialize)]
struct FailedMember {
    /// The member's name, or an address if no member has answered.
    member: String,
    state: MemberOutcome,
    error: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum MemberOutcome {
    Unreachable,
    /// The member was reached, but the login or the request failed.
    Failed,
    /// The member was not asked, because a login had failed at another one.
    Skipped,
}

/// Calls `ask` for each member with its name, after a login there that permits the request `R`. Stops at a wrong password,
/// which every further member would count again.
pub(super) fn ask_all_members<R: AdminRequest, T>(
    context: &mut Context,
    mut ask: impl FnMut(&mut Context, &str) -> Result<T, Failure>,
) -> Result<MemberAnswers<T>, Failure> {
    check_slot_has_members(context)?;
    let (reached, silent): (Vec<_>, Vec<_>) =
        context.members()?.into_iter().partition(|host| host.key.is_some());
    let mut survey = MemberAnswers { answers: Vec::new(), failed: Vec::new(), notices: Vec::new() };
    let mut is_stopped = false;
    for (position, host) in reached.iter().enumerate() {
        let member = host.label();
        if is_stopped {
            survey.add_failure(member, MemberOutcome::Skipped, "Not asked, because a login failed.".into());
            continue;
        }
        let answer = context.at_member(host, |context| {
            // A lost connection says nothing about the password.
            context.authorize::<R>(false).inspect_err(|_| is_stopped = context.open_session().is_some())?;
            ask(context, &member)
        });
        match answer {
            Ok(answer) => {
                survey.answers.push(answer);
                survey
                    .notices
                    .extend(take_rendered_notices().iter().map(|notice| format!("{member}: {notice}")));
            }
            Err(failure) if is_stopped && position == 0 => return Err(failure),
            Err(failure) => {
                is_stopped |= failure.pkcs11_error == Some(Code::PinIncorrect);
                survey.add_failure(member, MemberOutcome::Failed, failure.to_single_line());
            }
        }
    }
    survey.add_unreachable(context, &reached, &silent);
    Ok(survey)
}

/// Returns the path of a member's export. A name can contain any character, so unusual ones are percent-encoded.
pub(super) fn export_path(directory: &Path, member: &str) -> PathBuf {
    let encode = |byte: u8| match byte.is_ascii_alphanumeric() || b"-_.".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    directory.join(member.bytes().map(encode).collect::<String>() + ".jsonl")
}

fn check_slot_has_members(context: &mut Context) -> Result<(), Failure> {
    if context.options.at_member.is_some() {
        return Err(Failure::usage("--all-members cannot be used with --member.").hint("omit one of them."));
    }
    if context.remote_slot()?.is_some_and(|slot| slot.uses_tls()) {
        return Ok(());
    }
    Err(Failure::usage("--all-members needs a client of the cluster, but this slot is one host's own token.").hint(
        "omit --all-members to use this host's log, or run the command on a client whose --users names you. \
         `strongroom client invite NAME --users OFFICER` invites a machine, which may also be this one.",
    ))
}

impl<T> MemberAnswers<T> {
    fn add_failure(&mut self, member: String, state: MemberOutcome, error: String) {
        self.failed.push(FailedMember { member, state, error });
    }

    /// Adds the members that some host knows, but that have not answered. A silent address alone is no failure: it may be
    /// that of a removed host, or a second address of a member that has answered.
    fn add_unreachable(&mut self, context: &mut Context, reached: &[MemberHost], silent: &[MemberHost]) {
        let mut describe = |host: &MemberHost| {
            let failure = context.at_member(host, |_| Ok(())).err();
            failure.map(|failure| failure.to_single_line()).unwrap_or_default()
        };
        let Some(first) = reached.first() else {
            silent
                .iter()
                .for_each(|host| self.add_failure(host.label(), MemberOutcome::Unreachable, describe(host)));
            return;
        };
        let is_missing = |key| reached.iter().all(|host| host.key != Some(key));
        for (_, name) in first.known_members.iter().filter(|(key, _)| is_missing(**key)) {
            // If the member has not published its address, it may be any of those that have no name.
            let own: Vec<_> = silent.iter().filter(|host| host.name.as_ref() == Some(name)).collect();
            let unnamed = silent.iter().filter(|host| own.is_empty() && host.name.is_none());
            let mut causes = vec!["It does not answer at any known address.".to_owned()];
            causes.extend(own.iter().copied().chain(unnamed).map(&mut describe));
            self.add_failure(printable(name), MemberOutcome::Unreachable, causes.join(" "));
        }
    }

    /// Returns `output`, or a failure that names the members that it lacks. `shown` is the failure's output.
    fn finish(self, output: Output, shown: impl FnOnce(Output) -> Output) -> CommandResult {
        self.notices.into_iter().for_each(|notice| queue_token_notice(notice, None));
        if self.failed.is_empty() {
            return Ok(output.with("failed", json!([])));
        }
        let names: Vec<_> = self.failed.iter().map(|failed| &*failed.member).collect();
        let failure = failure!("The command failed for these members: {}.", names.join(", "))
            .hint("`strongroom client status` shows which hosts answer. --member repeats the command for one of them.")
            .with_output(shown(output).with("failed", json!(self.failed)));
        let add_cause = |failure: Failure, failed: &FailedMember| {
            failure.because(format_args!("{}: {}", failed.member, failed.error))
        };
        Err(self.failed.iter().fold(failure, add_cause))
    }

    /// Returns the name and the error of each member that is left out.
    pub(super) fn failures(&self) -> impl Iterator<Item = (&str, &str)> {
        self.failed.iter().map(|failed| (&*failed.member, &*failed.error))
    }

    /// Ends a command that has printed the answers itself.
    pub(super) fn conclude_silently(self) -> CommandResult {
        self.finish(Output::silent(), |_| Output::bytes(Vec::new(), json!({})))
    }

    /// Ends a command whose answers are the rows of a table.
    pub(super) fn conclude(mut self) -> CommandResult
    where
        T: Serialize,
    {
        let rows = Output::rows("members", std::mem::take(&mut self.answers));
        let is_empty = rows.data()["members"] == json!([]);
        self.finish(rows, |rows| if is_empty { Output::bytes(Vec::new(), rows.data()) } else { rows })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn export_stays_in_its_directory() {
        let names = [
            ("hsm-a.example", "hsm-a.example"),
            ("../a", "..%2Fa"),
            ("/a", "%2Fa"),
            ("C:\\a%", "C%3A%5Ca%25"),
        ];
        for (member, file) in names {
            assert_eq!(
                export_path(Path::new("logs"), member),
                Path::new("logs").join(format!("{file}.jsonl"))
            );
        }
    }
}
