//! `strongroom approval`: the officers' quorum, and the requests that approvers sign.

mod accepted_hosts;
mod accepted_people;
pub(crate) mod approve;
pub(crate) mod hosts;
pub(crate) mod request;

use crate::context::{Context, Run};
use crate::output::{CommandResult, Failure, Output};
use hosts::{HeldRequest, find_request, requests_of_all_hosts};
use serde_json::json;
use strongroom_model::approval::{Act, acts};
use strongroom_model::token::Role;
use strongroom_protocol::admin::requests::approvals::{CancelRequest, RequestView, SetQuorum, ShowQuorum};

#[derive(clap::Subcommand)]
pub(crate) enum ApprovalCommand {
    /// Make officers' acts need the approval of several approvers, or turn that off. Needs an officer.
    ///
    /// The first run makes a request. It needs approval under the present policy, and from each approver who is new to
    /// it. The same command then takes effect.
    ///
    /// Once a token has had such a policy, releases before 0.4.0 cannot open it.
    #[command(name = "set-policy", alias = "set", display_order = 11)]
    Set {
        /// How many approvers must sign, at least 2; or `off`.
        #[arg(value_name = "NUMBER|off", value_parser = parse_needs)]
        needs: Needs,
        /// The approvers' names, separated by commas. Name more than are needed, in case one loses their key.
        #[arg(long, value_name = "NAMES", value_delimiter = ',')]
        approvers: Vec<String>,
    },
    /// Show how many approvers, and which, must approve officers' acts. Needs no login.
    #[command(name = "policy", alias = "show", display_order = 10)]
    Show,
    Request(request::AskApproval),
    /// List the requests that wait for approvers, or to be carried out. Needs no login.
    ///
    /// A request is kept by the host that will carry it out. On a client, this command asks every host.
    List,
    /// Read a request and sign it, with the key that --approver-key names. Needs no login.
    #[command(name = "sign", alias = "approve")]
    Approve {
        /// The request's ID, or at least its first 8 characters.
        id: String,
        /// Sign without asking for confirmation. This never accepts a new host.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        shares: approve::ShareOptions,
    },
    /// Withdraw a request, with its approvals. Needs its requester or an officer.
    Cancel {
        /// The request's ID, or at least its first 8 characters.
        id: String,
    },
}

/// The number of approvers that a quorum needs. `None` turns it off.
#[derive(Clone, Copy)]
pub(crate) struct Needs(Option<usize>);

fn parse_needs(text: &str) -> Result<Needs, &'static str> {
    match text {
        "off" => Ok(Needs(None)),
        _ => text.parse().map(|needs| Needs(Some(needs))).map_err(|_| "expected a number, or `off`"),
    }
}

impl Run for ApprovalCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            ApprovalCommand::Set { needs: Needs(needs), approvers } => set(context, *needs, approvers),
            ApprovalCommand::Show => context.administer(ShowQuorum {}),
            ApprovalCommand::Request(request) => request.run(context),
            ApprovalCommand::List => list(context),
            ApprovalCommand::Approve { id, yes, shares } => approve::approve(context, id, *yes, shares),
            ApprovalCommand::Cancel { id } => cancel(context, id),
        }
    }
}

fn set(context: &mut Context, needs: Option<usize>, approvers: &[String]) -> CommandResult {
    match (needs, approvers) {
        (Some(_), []) => {
            return Err(Failure::usage("A quorum needs approvers.").hint(
                "name them with --approvers; `strongroom approver list` shows those who are registered.",
            ));
        }
        (None, [_, ..]) => return Err(Failure::usage("`approval set-policy off` takes no --approvers.")),
        _ => {}
    }
    let hosts = requests_of_all_hosts(context)?;
    let officer = context.authorize::<SetQuorum>(false)?.user.name;
    let send = |context: &mut Context| context.administer(SetQuorum { needs, approvers: approvers.to_vec() });
    // A host that does not hold the request would make a second one.
    let is_this_change = |request: &RequestView| {
        request.statement.requester.as_ref().is_some_and(|requester| requester.name == officer)
            && sets_quorum(&request.statement.act, needs, approvers)
    };
    let holders = hosts
        .iter()
        .filter_map(|host| Some((host, host.list.requests.iter().find(|one| is_this_change(one))?)));
    match holders.max_by_key(|(_, request)| request.is_approved) {
        Some((host, _)) => host.target.ask(context, send),
        None => send(context),
    }
}

fn sets_quorum(act: &Act, needs: Option<usize>, approvers: &[String]) -> bool {
    let Some(needs) = needs else { return *act.kind() == acts::QUORUM_OFF };
    let is_wanted = |approver: &str| approvers.iter().any(|name| approver.split(' ').next() == Some(name));
    *act.kind() == acts::QUORUM_SET
        && act.value("needs") == Some(&needs.to_string())
        && act.values("approvers").map(is_wanted).eq(approvers.iter().map(|_| true))
}

fn list(context: &mut Context) -> CommandResult {
    let hosts = requests_of_all_hosts(context)?;
    let requests = hosts.iter().flat_map(|host| &host.list.requests);
    let summarize = |request: &RequestView| {
        let row = request.to_json();
        json!({
            "id": row["id"],
            "host": row["host"],
            "requester": row["requester"],
            "expires": row["expires"],
            "approved_by": row["approved_by"],
            "state": if request.is_approved { "approved" } else { "waiting" },
            "act": row["description"],
        })
    };
    let table = requests.clone().map(summarize).collect();
    Ok(Output::rows_with_table("requests", requests.map(RequestView::to_json).collect(), table))
}

fn cancel(context: &mut Context, id: &str) -> CommandResult {
    let hosts = requests_of_all_hosts(context)?;
    let (id, holders) = find_request(&hosts, id)?;
    // Crypto users request only acts on keys. For any other act, the default user is the officer.
    let concerns_key = |(_, request): &HeldRequest<'_>| request.statement.act.kind().name.starts_with("key-");
    if !holders.iter().any(concerns_key) && context.options.identity.explicit_user_name().is_none() {
        context.log_in(Some(Role::Officer))?;
    }
    context.authorize::<CancelRequest>(false)?;
    for (host, _) in holders {
        host.target.ask(context, |context| context.administer(CancelRequest { id }))?;
    }
    Ok(Output::message(format!("Request {id} is cancelled."), json!({ "id": id.to_string() })))
}
