//! Reports how far a command that revokes access has got in a cluster: whether it has reached the configured
//! durability, and which members have not confirmed it.

use super::report::{CommandResult, Failure, Output};
use serde_json::{Value, json};
use strongroom_base::error::{Error, printable};
use strongroom_base::hint::Hint;

/// The state of a change that is in effect on the host that made it.
pub struct Confirmation {
    /// The change's error, if the configured durability has not been reached.
    pending: Option<Error>,
    /// The members that have not confirmed. `None` for a standalone token, and if the host could not be asked.
    unconfirmed: Option<Vec<String>>,
    /// Whether the host could not be asked.
    is_unknown: bool,
}

impl Confirmation {
    /// Takes the result of a change. If it took effect, calls `unconfirmed_members`, which waits briefly for the other
    /// members. Otherwise returns the change's error.
    pub fn wait<T>(
        changed: &Result<T, Error>,
        unconfirmed_members: impl FnOnce() -> Result<Option<Vec<String>>, Error>,
    ) -> Result<Confirmation, Error> {
        let pending = match changed {
            Ok(_) => None,
            Err(error) if *error == Error::Pending => Some(error.clone()),
            Err(error) => return Err(error.clone()),
        };
        let answer = unconfirmed_members().inspect_err(Error::log);
        Ok(Confirmation { pending, is_unknown: answer.is_err(), unconfirmed: answer.ok().flatten() })
    }

    /// Returns whether the change is in effect on every host.
    pub fn is_complete(&self) -> bool {
        self.pending.is_none() && !self.is_unknown && self.unconfirmed.as_ref().is_none_or(Vec::is_empty)
    }

    pub fn is_standalone(&self) -> bool {
        self.pending.is_none() && !self.is_unknown && self.unconfirmed.is_none()
    }

    /// Like [`Output::message`], but names the unconfirmed members at the end of the first line, and in the JSON field
    /// `unconfirmed_members`.
    pub fn message(&self, text: impl Into<Hint>, data: Value) -> Output {
        let mut text = text.into();
        if self.is_unknown {
            text.append_to_first_line(" It is not known whether other hosts have confirmed this.");
        }
        let Some(names) = &self.unconfirmed else { return Output::message(text, data) };
        if !names.is_empty() {
            let remark = format!(" Not yet confirmed by: {}.", printable(&names.join(", ")));
            text.append_to_first_line(&remark);
        }
        Output::message(text, data).with("unconfirmed_members", json!(names))
    }

    /// Returns the command's result. While the change is pending, that is an error which shows `output` too.
    pub fn finish(self, output: Output) -> CommandResult {
        let Some(error) = self.pending else { return Ok(output) };
        Err(Failure::new(
            "The change is in effect on one host, but the cluster's majority has not stored it.",
        )
        .hint(
            "run this command on the other hosts too. That host replicates the change when it reaches etcd again, unless \
             it is being removed.",
        )
        .caused_by(error).with_output(output))
    }
}
