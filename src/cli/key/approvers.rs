//! The approvers of closed keys: the options that choose them, how they are shown, and `key set-approvers`.

use super::find::{find_by_name, find_private_or_secret};
use super::names::argument;
use super::state::read_text_attribute;
use crate::Run;
use crate::context::Context;
use crate::output::{CommandResult, Failure, Output};
use crate::quorum::approve::{Consent, ShareOptions, sign_request};
use crate::quorum::shares::ExpectedKey;
use cryptoki_sys::{CKA_LABEL, CKA_PUBLIC_KEY_INFO, CKA_UNIQUE_ID, CKO_PRIVATE_KEY, CKO_SECRET_KEY};
use serde_json::{Value as Json, json};
use std::collections::BTreeSet;
use strongroom_base::error::Error;
use strongroom_base::notices::queue_notice;
use strongroom_client::admin::Session;
use strongroom_model::approval::{Approver, ApproverKey, acts};
use strongroom_model::object::attribute::{
    CKA_STRONGROOM_APPROVALS_NEEDED, CKA_STRONGROOM_APPROVERS, CKA_STRONGROOM_VERSION,
};
use strongroom_model::object::closed::{KeyApprovers, public_key_hash};
use strongroom_model::object::{Object, Template, version};
use strongroom_model::token::Handle;

/// The options that make a new key a closed key.
#[derive(Clone, clap::Args)]
pub(crate) struct ApproverOptions {
    /// Close the key: it works only while some of these approvers have opened it. This cannot be added or removed later.
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', requires = "needs")]
    approvers: Vec<String>,
    /// How many of the approvers the key needs, at least 2.
    #[arg(long, value_name = "NUMBER", requires = "approvers")]
    needs: Option<usize>,
}

impl ApproverOptions {
    pub(crate) fn choice(&self) -> ApproverChoice<'_> {
        ApproverChoice { approvers: &self.approvers, needs: self.needs }
    }
}

/// The approvers that a new key is to have, by name. Without `needs`, the key is not closed.
pub(crate) struct ApproverChoice<'a> {
    pub(crate) approvers: &'a [String],
    pub(crate) needs: Option<usize>,
}

impl ApproverChoice<'_> {
    /// Looks the names up. Returns `None` without the options.
    pub(crate) fn resolve(&self, session: &Session) -> Result<Option<NamedApprovers>, Failure> {
        self.needs.map(|needs| NamedApprovers::choose(session, needs, self.approvers)).transpose()
    }

    /// Returns the attributes for a new private or secret key.
    pub(crate) fn attributes(&self, session: &Session) -> Result<Template, Failure> {
        Ok(self.resolve(session)?.map(|chosen| chosen.approvers.to_attributes()).unwrap_or_default())
    }

    /// Fails if approvers were asked for, and the key `label`, which stands in for a new one, does not have exactly those.
    pub(crate) fn check_existing_key(&self, session: &Session, label: &str) -> Result<(), Failure> {
        let Some(chosen) = self.resolve(session)? else { return Ok(()) };
        let keys = find_by_name(session, label, &[CKO_PRIVATE_KEY, CKO_SECRET_KEY])?;
        let found =
            keys.into_iter().map(|key| read_approvers(session, key)).collect::<Result<Vec<_>, _>>()?;
        if !found.is_empty() && found.iter().all(|found| chosen.are_same_as(found.as_ref())) {
            return Ok(());
        }
        Err(Failure::new(format!("The key is there already, as {label}, but not with these approvers."))
            .next("a key gets approvers only when it is created: delete that key first, or choose another."))
    }

    /// Adds to the output of a command that has stored a key who its approvers are.
    pub(crate) fn add_to_output(&self, session: &Session, output: Output) -> CommandResult {
        Ok(self.resolve(session)?.into_iter().fold(output, |output, chosen| chosen.add_to_output(output)))
    }
}

/// A key's approvers, with the names that the token has for them.
pub(crate) struct NamedApprovers {
    approvers: KeyApprovers,
    registered: Vec<Approver>,
}

/// Returns `None` for a key that is not closed. An older service knows neither attribute.
pub(super) fn read_approvers(session: &Session, key: Handle) -> Result<Option<KeyApprovers>, Failure> {
    let kinds = [CKA_STRONGROOM_APPROVERS, CKA_STRONGROOM_APPROVALS_NEEDED];
    let values = kinds.into_iter().zip(session.attributes(key, kinds)?);
    let key = Object::new(values.filter_map(|(kind, value)| Some((kind, value.ok()?))).collect());
    Ok((!key.bytes(CKA_STRONGROOM_APPROVERS).is_empty()).then(|| KeyApprovers::of(&key)).transpose()?)
}

/// Reads what the shares of a key must say about it.
pub(super) fn identify_key(session: &Session, key: Handle) -> Result<ExpectedKey, Failure> {
    let kinds = [CKA_PUBLIC_KEY_INFO, CKA_STRONGROOM_VERSION];
    let values = kinds.into_iter().zip(session.attributes(key, kinds)?);
    let key = Object::new(values.filter_map(|(kind, value)| Some((kind, value.ok()?))).collect());
    Ok(ExpectedKey { version: version::number(&key), public_key_hash: public_key_hash(&key) })
}

impl NamedApprovers {
    fn choose(session: &Session, needs: usize, names: &[String]) -> Result<NamedApprovers, Failure> {
        let registered = session.approvers().map_err(|error| match error {
            Error::FunctionNotSupported => {
                Failure::new("The service is too old for closed keys; nothing was changed.")
                    .next("upgrade Strongroom on that host, and restart its service.")
            }
            other => other.into(),
        })?;
        let find = |name: &String| {
            let found = registered.iter().find(|approver| approver.name == *name);
            found.map(|approver| approver.key.clone()).ok_or_else(|| {
                Failure::new(format!("There is no approver {name}; nothing was changed.")).next(
                    "`strongroom approver list` shows the approvers, and `strongroom approver add` adds one.",
                )
            })
        };
        // Sorted, so that the order on the command line does not make a different request.
        let mut names = names.to_vec();
        names.sort_unstable();
        let approvers =
            KeyApprovers::new(needs, names.iter().map(find).collect::<Result<_, _>>()?).map_err(|_| {
                Failure::new("These approvers could not open the key; nothing was changed.")
                    .next("change --approvers or --needs.")
            })?;
        Ok(NamedApprovers { approvers, registered })
    }

    /// Returns `None` for a key that is not closed.
    pub(crate) fn of_key(session: &Session, key: Handle) -> Result<Option<NamedApprovers>, Failure> {
        let Some(approvers) = read_approvers(session, key)? else { return Ok(None) };
        Ok(Some(NamedApprovers { approvers, registered: session.approvers()? }))
    }

    fn are_same_as(&self, other: Option<&KeyApprovers>) -> bool {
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

    /// Returns each approver as `NAME (FINGERPRINT)`.
    pub(crate) fn describe_each(&self) -> Vec<String> {
        let describe =
            |key| format!("{} ({})", self.name_of(key).unwrap_or("no longer an approver"), key.fingerprint());
        self.approvers.keys().iter().map(describe).collect()
    }

    /// Returns each approver's name and fingerprint. The name is null for a key that is no longer an approver's.
    pub(crate) fn to_json(&self) -> Json {
        let describe =
            |key| json!({ "name": self.name_of(key), "fingerprint": key.fingerprint().to_string() });
        self.approvers.keys().iter().map(describe).collect()
    }

    fn add_to_output(&self, output: Output) -> Output {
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

/// Change who opens a closed key of yours. Its present approvers must approve.
///
/// Through a service, request this with `strongroom quorum request`. On a local token, the approvers must be present: pass
/// each one's key with --approver-key. The command changes one version of the key.
#[derive(clap::Args)]
pub(crate) struct SetApprovers {
    /// The key's label or its id.
    key: String,
    /// The approvers from now on.
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', required = true)]
    approvers: Vec<String>,
    /// How many of them the key needs, at least 2.
    #[arg(long, value_name = "NUMBER")]
    needs: usize,
    /// Do not ask the approvers who are present for confirmation.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    shares: ShareOptions,
}

impl Run for SetApprovers {
    fn run(&self, context: &mut Context) -> CommandResult {
        let session = context.user_session()?;
        let key = find_private_or_secret(&session, &self.key)?;
        if read_approvers(&session, key)?.is_none() {
            return Err(Failure::new(format!("{} has no approvers; nothing was changed.", self.key))
                .next("a key gets approvers only when it is created: `strongroom key create --approvers`."));
        }
        let chosen = NamedApprovers::choose(&session, self.needs, &self.approvers)?;
        let change = |session: &Session| session.set_key_approvers(key, self.needs, chosen.approvers.keys());
        // One key file alone can only be the caller's second factor.
        if !context.is_requesting && context.options.identity.approver_key_files().len() > 1 {
            self.collect_approvals(context, key, change)?;
        } else if session.connection().is_none() {
            return Err(Failure::usage("On a local token, the key's approvers must be present; nothing was changed.")
                .because("their shares exist only in the memory of this command")
                .next("run `strongroom key set-approvers` with --approver-key FILE for each approver that the key needs."));
        }
        change(&session).map_err(|error| self.explain_error(error))?;
        let output = Output::message(format!("{} has new approvers.", self.key), json!({ "key": self.key }));
        let output = chosen
            .add_to_output(output)
            .append_line("Earlier backups still hold it for the former approvers.");
        self.name_other_versions(&session, key, &chosen, output)
    }
}

impl SetApprovers {
    /// Makes the request, and has the approvers who are present sign it.
    fn collect_approvals(
        &self,
        context: &mut Context,
        key: Handle,
        change: impl Fn(&Session) -> Result<(), Error>,
    ) -> Result<(), Failure> {
        context.begin_requesting()?;
        let intercepted = change(&*context.session()?);
        let Some(request) = context.finish_requesting(None)? else {
            return Err(self.explain_error(intercepted.err().unwrap_or(Error::GeneralError)));
        };
        let act = Some(&acts::KEY_SET_APPROVERS);
        let consent = Consent {
            is_given: self.yes,
            act,
            key: Some(identify_key(&*context.session()?, key)?),
            options: &self.shares,
        };
        sign_request(context, &request.id().to_string(), &consent).map(drop)
    }

    fn explain_error(&self, error: Error) -> Failure {
        match error {
            Error::ActionProhibited => {
                Failure::new(format!("The approvers of {} were not changed.", self.key))
                    .next("only the key's owner can change them, with the approval of the present ones.")
            }
            other => other.into(),
        }
    }

    /// Lists the versions of the key that still have other approvers.
    fn name_other_versions(
        &self,
        session: &Session,
        key: Handle,
        chosen: &NamedApprovers,
        output: Output,
    ) -> CommandResult {
        let mut unchanged = Vec::new();
        for version in session.versions(key)? {
            if !chosen.are_same_as(read_approvers(session, version)?.as_ref()) {
                let label = read_text_attribute(session, version, CKA_LABEL)?;
                unchanged.push(if label.is_empty() {
                    read_text_attribute(session, version, CKA_UNIQUE_ID)?
                } else {
                    label
                });
            }
        }
        let (names, needs) = (self.approvers.join(","), self.needs);
        let advice = |name: &String| {
            let name = argument(name);
            format!(
                "The version {name} keeps its approvers: `strongroom key set-approvers {name} --approvers {names} \
                 --needs {needs}`."
            )
        };
        Ok(unchanged
            .iter()
            .map(advice)
            .fold(output, Output::append_line)
            .with("unchanged_versions", json!(unchanged)))
    }
}
