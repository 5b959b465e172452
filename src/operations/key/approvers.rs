//! A closed key's approvers, by the names that the token has for them.

use crate::key::find::find_by_name;
use cryptoki_sys::{CKO_PRIVATE_KEY, CKO_SECRET_KEY};
use serde_json::{Value as Json, json};
use std::collections::BTreeSet;
use strongroom_base::error::Code;
use strongroom_base::notices::queue_notice;
use strongroom_client::admin::Session;
use strongroom_model::approval::{Approver, ApproverKey};
use strongroom_model::object::attribute::{CKA_STRONGROOM_APPROVALS_NEEDED, CKA_STRONGROOM_APPROVERS};
use strongroom_model::object::closed::KeyApprovers;
use strongroom_model::object::{Object, Template};
use strongroom_model::token::Handle;
use strongroom_protocol::admin::report::{CommandResult, Failure, Output, failure};

/// The approvers that a new key is to have, by name. Without `needs`, the key is not closed.
pub struct ApproverChoice<'a> {
    pub approvers: &'a [String],
    pub needs: Option<usize>,
}

impl ApproverChoice<'_> {
    /// Looks the names up. Returns `None` without the options.
    pub fn resolve(&self, session: &Session) -> Result<Option<NamedApprovers>, Failure> {
        self.needs.map(|needs| NamedApprovers::choose(session, needs, self.approvers)).transpose()
    }

    /// Returns the attributes for a new private or secret key.
    pub fn attributes(&self, session: &Session) -> Result<Template, Failure> {
        Ok(self.resolve(session)?.map(|chosen| chosen.approvers.to_attributes()).unwrap_or_default())
    }

    /// Fails if approvers were asked for, and the key `label`, which stands in for a new one, does not have exactly those.
    pub fn check_existing_key(&self, session: &Session, label: &str) -> Result<(), Failure> {
        let Some(chosen) = self.resolve(session)? else { return Ok(()) };
        let keys = find_by_name(session, label, &[CKO_PRIVATE_KEY, CKO_SECRET_KEY])?;
        let found =
            keys.into_iter().map(|key| read_approvers(session, key)).collect::<Result<Vec<_>, _>>()?;
        if !found.is_empty() && found.iter().all(|found| chosen.are_same_as(found.as_ref())) {
            return Ok(());
        }
        Err(failure!("The key is there already, as {label}, but not with these approvers.")
            .hint("a key gets approvers only when it is created: delete that key first, or choose another."))
    }

    /// Adds to the output of a command that has stored a key who its approvers are.
    pub fn add_to_output(&self, session: &Session, output: Output) -> CommandResult {
        Ok(self.resolve(session)?.into_iter().fold(output, |output, chosen| chosen.add_to_output(output)))
    }
}

/// A key's approvers, with the names that the token has for them.
pub struct NamedApprovers {
    pub approvers: KeyApprovers,
    registered: Vec<Approver>,
}

/// Returns `None` for a key that is not closed. An older service knows neither attribute.
pub fn read_approvers(session: &Session, key: Handle) -> Result<Option<KeyApprovers>, Failure> {
    let kinds = [CKA_STRONGROOM_APPROVERS, CKA_STRONGROOM_APPROVALS_NEEDED];
    let values = kinds.into_iter().zip(session.attributes(key, kinds)?);
    let key = Object::new(values.filter_map(|(kind, value)| Some((kind, value.ok()?))).collect());
    Ok((!key.bytes(CKA_STRONGROOM_APPROVERS).is_empty()).then(|| KeyApprovers::of(&key)).transpose()?)
}

impl NamedApprovers {
    pub fn choose(session: &Session, needs: usize, names: &[String]) -> Result<NamedApprovers, Failure> {
        let registered = session.approvers().map_err(|error| {
            error.explain(|code| match code {
                Code::FunctionNotSupported => {
                    Failure::new("The service is too old for closed keys; nothing was changed.")
                        .hint("upgrade Strongroom on that host, and restart its service.")
                }
                _ => code.into(),
            })
        })?;
        let find = |name: &String| {
            let found = registered.iter().find(|approver| approver.name == *name);
            found.map(|approver| approver.key.clone()).ok_or_else(|| {
                failure!("There is no approver {name}; nothing was changed.").hint(
                    "`strongroom approver list` shows the approvers, and `strongroom approver add` adds one.",
                )
            })
        };
        // Sorted, so that the order on the command line does not make a different request.
        let mut names = names.to_vec();
        names.sort_unstable();
        let approvers =
            KeyApprovers::new(needs, names.iter().map(find).collect::<Result<_, _>>()?).map_err(|error| {
                Failure::new("These approvers could not open the key; nothing was changed.")
                    .caused_by(error)
                    .hint("change --approvers or --needs.")
            })?;
        Ok(NamedApprovers { approvers, registered })
    }

    /// Returns `None` for a key that is not closed.
    pub fn of_key(session: &Session, key: Handle) -> Result<Option<NamedApprovers>, Failure> {
        let Some(approvers) = read_approvers(session, key)? else { return Ok(None) };
        Ok(Some(NamedApprovers { approvers, registered: session.approvers()? }))
    }

    pub fn are_same_as(&self, other: Option<&KeyApprovers>) -> bool {
        let describe = |approvers: &KeyApprovers| {
            (
                approvers.needs(),
                approvers.keys().iter().map(ApproverKey::fingerprint).collect::<BTreeSet<_>>(),
            )
        };
        other.map(describe) == Some(describe(&self.approvers))
    }

    /// Returns `None` for an approver who was removed, or has another key now.
    fn name_of(&self, key: &ApproverKey) -> Option<&str> {
        self.registered.iter().find(|approver| approver.key == *key).map(|approver| approver.name.as_str())
    }

    /// Returns a text such as `2 of ann, ben, cy`. A former approver appears by their fingerprint.
    pub fn summarize(&self) -> String {
        let describe = |key| self.name_of(key).map_or_else(|| key.fingerprint().to_string(), String::from);
        let names: Vec<_> = self.approvers.keys().iter().map(describe).collect();
        format!("{} of {}", self.approvers.needs(), names.join(", "))
    }

    /// Returns each approver as `NAME (FINGERPRINT)`.
    pub fn describe_each(&self) -> Vec<String> {
        let describe =
            |key| format!("{} ({})", self.name_of(key).unwrap_or("no longer an approver"), key.fingerprint());
        self.approvers.keys().iter().map(describe).collect()
    }

    /// Returns each approver's name and fingerprint. The name is null for a key that is no longer an approver's.
    pub fn to_json(&self) -> Json {
        let describe =
            |key| json!({ "name": self.name_of(key), "fingerprint": key.fingerprint().to_string() });
        self.approvers.keys().iter().map(describe).collect()
    }

    pub fn add_to_output(&self, output: Output) -> Output {
        let (needs, keys) = (self.approvers.needs(), self.approvers.keys());
        if needs == keys.len() {
            queue_notice(
                "Warning: the key needs all its approvers. If one loses their key file or passphrase, it is lost for good.".into(),
            );
        }
        let lines: String = self.describe_each().iter().map(|approver| format!("\n  {approver}")).collect();
        let text = format!(
            "It is closed, and needs {needs} of these approvers. Have each check their fingerprint.{lines}"
        );
        let output = output.with("needs", needs.into()).with("approvers", self.to_json());
        match output.is_message() {
            true => output.append_line(text),
            false => {
                queue_notice(text);
                output
            }
        }
    }
}
