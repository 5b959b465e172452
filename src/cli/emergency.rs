//! `strongroom emergency`: regains control of a token without approval. It opens the token's file itself, and there is
//! no administrative request for it.

use crate::context::{Context, Run};
use crate::identity::read_officer_credential;
use crate::output::{CommandResult, Failure, Output, failure, usage};
use crate::prompt;
use serde_json::json;
use strongroom_base::error::{Code, Error, printable};
use strongroom_base::hint::{Hint, hint};
use strongroom_base::warning::print_stderr;
use strongroom_model::Id;
use strongroom_protocol::admin::confirmation::Confirmation;
use strongroom_token::Token;

#[derive(clap::Args)]
pub(crate) struct Emergency {
    #[command(subcommand)]
    remedy: Remedy,
    /// The confirmation, instead of a prompt: the key's ID if the command takes one, and otherwise the token's label.
    #[arg(long, global = true, value_name = "TEXT")]
    confirm: Option<String>,
}

#[derive(clap::Subcommand)]
enum Remedy {
    /// Turn off an officers' quorum whose key files are lost, or that one officer has invented.
    QuorumOff,
    /// Destroy one version of a closed key without its approvers, or this host's damaged record of any key.
    DestroyKey {
        /// The key's ID, as `key info` or `doctor` shows it.
        #[arg(value_parser = parse_id)]
        id: Id,
        /// Remove only this host's record of the object, and only if `verify` reports it as altered.
        #[arg(long)]
        damaged: bool,
    },
    /// Let one version of a closed key accept its removed approvers again, until `key set-approvers`.
    Readmit {
        /// The key's ID, as `key info` or `doctor` shows it.
        #[arg(value_parser = parse_id)]
        id: Id,
    },
    /// Unlock your own account, after another officer has locked you out.
    Unlock,
}

fn parse_id(text: &str) -> Result<Id, &'static str> {
    Id::parse(text.trim().as_bytes()).ok_or("expected the key's ID; officers cannot see labels")
}

impl Run for Emergency {
    fn run(&self, context: &mut Context) -> CommandResult {
        let token = context.require_ready_token()?;
        let label = token.info()?.label;
        let (changed, act, done) = match self.remedy {
            Remedy::QuorumOff => {
                let officer = context.log_in_officer(false)?;
                self.confirm(
                    "One officer will be able to do everything alone.",
                    "the token's label",
                    &label,
                )?;
                let done = "The quorum is off. Remove the approvers that you do not trust, and set it again.";
                (token.force_quorum_off(officer.access()), "quorum-off", Hint::from(done))
            }
            Remedy::DestroyKey { id, damaged: true } => return self.remove_damaged_record(context, id),
            Remedy::DestroyKey { id, damaged: false } => {
                let officer = context.log_in_officer(false)?;
                let effect = format!("This destroys a closed key of {} for good.", find_owner(token, id)?);
                self.confirm(&effect, "its ID", &id.to_string())?;
                (
                    token.force_destruction(officer.access(), id),
                    "destroy-key",
                    format!("Destroyed the closed key {id}.").into(),
                )
            }
            Remedy::Readmit { id } => {
                let officer = context.log_in_officer(false)?;
                let effect = format!(
                    "Every key file that was removed so far, even a stolen one, will count again for a closed key of {}.",
                    find_owner(token, id)?
                );
                self.confirm(&effect, "its ID", &id.to_string())?;
                let done = "The key accepts the approvers who were removed so far. Have its owner run `strongroom key set-approvers` now.";
                (token.force_readmission(officer.access(), id), "readmit", Hint::from(done))
            }
            Remedy::Unlock => {
                let (name, credential) = read_officer_credential(context)?;
                self.confirm(&format!("This overrides the lock of {name}."), "the token's label", &label)?;
                (token.force_unlock(&name, &credential), "unlock", format!("{name} is unlocked.").into())
            }
        };
        let confirmation = Confirmation::wait(&changed, || token.unconfirmed_members()).map_err(|error| {
            error.explain(|code| match code {
                Code::ArgumentsBad => Failure::new("There is nothing to remedy; nothing was changed."),
                Code::PinIncorrect => {
                    Failure::new("The password is wrong; nothing was changed.").hint("try again.")
                }
                _ => code.into(),
            })
        })?;
        let output = confirmation.message(done, json!({ "act": act }));
        confirmation.finish(output)
    }
}

fn find_owner(token: &Token, id: Id) -> Result<String, Failure> {
    let key = token.closed_key_margins()?.into_iter().find(|key| key.id == id).ok_or_else(|| {
        failure!("There is no closed key {id}; nothing was changed.").hint(
            "ask its owner for the ID that `strongroom key info` shows. For a damaged record, add --damaged.",
        )
    })?;
    Ok(key.owner)
}

impl Emergency {
    /// This concerns no other host, so it waits for no confirmation.
    fn remove_damaged_record(&self, context: &mut Context, id: Id) -> CommandResult {
        let token = context.require_ready_token()?;
        let officer = context.log_in_officer(false)?;
        let effect = "This removes a damaged record from this host. If somebody has edited the file, that can bring back \
                      keys that were suspended, unshared or deleted.";
        self.confirm(effect, "its ID", &id.to_string())?;
        match token.discard_damaged_object(officer.access(), id) {
            Ok(()) => {}
            Err(error) if error == Error::Pending => error.log(),
            Err(error) if matches!(error.code(), Code::ArgumentsBad | Code::DeviceError) => {
                return Err(failure!("{id} is not a damaged record that can be removed by itself; nothing was changed.")
                    .caused_by(error).hint("if `strongroom verify` names it, restore a backup to a new location, or replace this host of the cluster."));
            }
            Err(other) => return Err(other.into()),
        }
        let next = match token.member_id()? {
            Some(_) => "`strongroom cluster resync`".into(),
            None => hint!("`strongroom backup restore FILE --only-version {id}`", id),
        };
        let done = hint!("Removed the damaged record {id}. To get its object back, run ", id) + next + ".";
        Ok(Output::message(done, json!({ "act": "destroy-key" })))
    }

    /// Fails unless the officer types `expected`, which `what` names.
    fn confirm(&self, effect: &str, what: &str, expected: &str) -> Result<(), Failure> {
        let expected = printable(expected.trim());
        let typed = match &self.confirm {
            Some(typed) => typed.clone(),
            None if prompt::is_interactive() => {
                print_stderr(format_args!("{effect} The audit log, `doctor` and a metric will show that.\n"));
                prompt::prompt_line(format_args!("To continue, type {what} ({expected}): "))
            }
            None => {
                return Err(usage!("{effect} There is no terminal to confirm on; nothing was changed.")
                    .hint(hint!(
                        "run the command again with --confirm and {what}, {expected}.",
                        what,
                        expected
                    )));
            }
        };
        match typed.trim() == expected {
            true => Ok(()),
            false => Err(failure!("The confirmation is not {what}, {expected}; nothing was changed.")),
        }
    }
}
