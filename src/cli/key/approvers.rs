//! The approvers of closed keys: the options that choose them, how they are shown, and `key set-approvers`.

use crate::approval::approve::{Consent, ExpectedKey, ShareOptions, sign_request};
use crate::context::{Context, Run};
use crate::output::{CommandResult, Failure, Output, failure};
use cryptoki_sys::{CKA_LABEL, CKA_PUBLIC_KEY_INFO, CKA_UNIQUE_ID};
use serde_json::json;
use strongroom_base::error::{Code, Error};
use strongroom_base::hint::hint;
use strongroom_base::notices::note_change;
use strongroom_client::admin::Session;
use strongroom_model::approval::acts;
use strongroom_model::object::attribute::CKA_STRONGROOM_VERSION;
use strongroom_model::object::closed::public_key_hash;
use strongroom_model::object::{Object, version};
use strongroom_model::token::Handle;
use strongroom_operations::key::approvers::{ApproverChoice, NamedApprovers, read_approvers};
use strongroom_operations::key::find::find_private_or_secret;
use strongroom_operations::key::names::argument;
use strongroom_operations::key::state::read_text_attribute;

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

/// Reads what the shares of a key must say about it.
pub(super) fn identify_key(session: &Session, key: Handle) -> Result<ExpectedKey, Failure> {
    let kinds = [CKA_PUBLIC_KEY_INFO, CKA_STRONGROOM_VERSION];
    let values = kinds.into_iter().zip(session.attributes(key, kinds)?);
    let key = Object::new(values.filter_map(|(kind, value)| Some((kind, value.ok()?))).collect());
    Ok(ExpectedKey { version: version::number(&key), public_key_hash: public_key_hash(&key) })
}

/// Change who opens a closed key of yours. Its present approvers must approve.
///
/// Through a service, request this with `strongroom approval request`. On a local token, the approvers must be present: pass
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
        let Some(before) = NamedApprovers::of_key(&session, key)? else {
            return Err(failure!("{} has no approvers; nothing was changed.", self.key)
                .hint("a key gets approvers only when it is created: `strongroom key create --approvers`."));
        };
        let chosen = NamedApprovers::choose(&session, self.needs, &self.approvers)?;
        let change = |session: &Session| session.set_key_approvers(key, self.needs, chosen.approvers.keys());
        // One key file alone can only be the caller's second factor.
        if !context.is_requesting && context.options.identity.approver_key_files().len() > 1 {
            self.collect_approvals(context, key, change)?;
        } else if session.connection().is_none() {
            return Err(Failure::usage("On a local token, the key's approvers must be present; nothing was changed.")
                .because("their shares exist only in the memory of this command")
                .hint("run `strongroom key set-approvers` with --approver-key FILE for each approver that the key needs."));
        }
        change(&session).map_err(|error| self.explain_error(error))?;
        note_change("the approvers", before.summarize(), chosen.summarize());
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
            name: None,
            options: &self.shares,
        };
        sign_request(context, &request.id().to_string(), &consent).map(drop)
    }

    fn explain_error(&self, error: Error) -> Failure {
        error.explain(|code| match code {
            Code::ActionProhibited => failure!("The approvers of {} were not changed.", self.key)
                .hint("only the key's owner can change them, with the approval of the present ones."),
            _ => code.into(),
        })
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
            hint!(
                "The version {name} keeps its approvers: `strongroom key set-approvers {name} --approvers {names} \
                 --needs {needs}`.",
                name,
                names,
                needs
            )
        };
        Ok(unchanged
            .iter()
            .map(advice)
            .fold(output, Output::append_line)
            .with("unchanged_versions", json!(unchanged)))
    }
}
