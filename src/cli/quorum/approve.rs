//! `strongroom quorum approve`: shows an approver what they sign, and sends the signature.
//!
//! The statement is rendered here, from this build's table of acts, so a host cannot choose its words.

use super::hosts::{HeldRequest, at_host, find_request, requests_of_all_hosts};
use super::shares;
use crate::approver::Signer;
use crate::context::Context;
use crate::identity::second_factor_of_login;
use crate::output::{CommandResult, Failure, Output, print_stderr, queue_notice};
use crate::prompt;
use strongroom_client::admin::requests::approvals::{ApproveRequest, RequestView};
use strongroom_model::approval::{ActKind, Statement, acts};
use strongroom_model::object::closed::Dealing;

/// One approver's approval of a request at one host, before it is signed.
struct Task<'a> {
    signer: &'a Signer,
    held: HeldRequest<'a>,
    attachment: Vec<u8>,
}

/// How the approvers agree to what is signed.
#[derive(Clone, Copy)]
pub(crate) enum Consent<'a> {
    /// They are asked at the terminal.
    Prompt,
    /// They have agreed in advance.
    Given,
    /// They have agreed to open the key with this label. Only the share can prove that a host has not substituted another.
    ForKey(&'a str),
}

impl Consent<'_> {
    pub(crate) fn from_yes_option(yes: bool) -> Self {
        if yes { Consent::Given } else { Consent::Prompt }
    }

    fn obtain(self, dealing: Option<&Dealing>) -> Result<(), Failure> {
        match self {
            Consent::Prompt => ask_for_confirmation(),
            Consent::ForKey(label) if dealing.is_none_or(|dealing| dealing.summary.label != label) => {
                Err(Failure::new(format!(
                    "The approvers' shares are not those of a key that was created as {label}; nothing was signed."
                ))
                .next("if the key was renamed or is named by its ID, run this at a terminal, or use `strongroom quorum approve`."))
            }
            Consent::ForKey(_) | Consent::Given => Ok(()),
        }
    }
}

/// Approves a request with every key of `--approver-key`, at every host that holds it.
pub(crate) fn approve(context: &mut Context, id: &str, yes: bool) -> CommandResult {
    sign_request(context, id, None, Consent::from_yes_option(yes)).map(|request| describe_progress(&request))
}

/// Like [`approve`], but returns the request. A command that has just made it names the act that it has asked for as
/// `expected`, so that a host cannot have another one signed in its place.
pub(crate) fn sign_request(
    context: &mut Context,
    id: &str,
    expected: Option<&ActKind>,
    consent: Consent<'_>,
) -> Result<RequestView, Failure> {
    let mut signers = Signer::load_all(&context.options.identity)?;
    let second_factor = if expected.is_some() { second_factor_of_login(context)? } else { None };
    let hosts = requests_of_all_hosts(context)?;
    let (id, holders) = find_request(&hosts, id)?;
    if holders.iter().any(|(_, request)| expected.is_some_and(|kind| kind != request.statement.act.kind())) {
        return Err(Failure::new(
            "The host has recorded another act than was requested; nothing was signed.",
        ));
    }
    let dealing = shares::read_dealing(&holders)?;
    if let Some(dealing) = &dealing {
        // The requester may have passed a key file only to log in.
        signers.retain(|signer| {
            Some(signer.public().fingerprint()) != second_factor
                || dealing.approvers.keys().contains(signer.public())
        });
    }
    if let Some((_, request)) = holders.first().filter(|_| signers.is_empty()) {
        return Ok((*request).clone());
    }
    print_stderr(describe_statements(&holders)?);
    let holders = shares::without_restarted_hosts(holders);
    let tasks = prepare_tasks(&signers, &holders, dealing.as_ref())?;
    consent.obtain(dealing.as_ref())?;
    let (mut latest, mut failure, mut opened_at) = (None, None, Vec::new());
    for Task { signer, held: (host, request), attachment } in tasks {
        if opened_at.contains(&request.statement.host.id) {
            continue;
        }
        let approval = signer.sign(&request.statement)?;
        match at_host(context, host, |context| {
            context.administer(ApproveRequest { id, approval, attachment })
        }) {
            Ok(approved) => {
                opened_at.extend(has_opened_key(&approved).then_some(request.statement.host.id));
                latest = Some(approved);
            }
            // One host must not keep the approval from the others.
            Err(refusal) => {
                if holders.len() > 1 {
                    queue_notice(format!(
                        "The host {} has not accepted the approval.",
                        request.statement.host.name
                    ));
                }
                failure.get_or_insert(refusal);
            }
        }
    }
    match (latest, failure) {
        (Some(request), None) => Ok(request),
        (Some(request), Some(failure)) => Err(failure.with_output(describe_progress(&request))),
        (None, failure) => Err(failure.unwrap_or_else(Failure::reported)),
    }
}

/// Returns everything that will be signed. Statements for further hosts may differ only in the host and the expiry.
fn describe_statements(holders: &[HeldRequest<'_>]) -> Result<String, Failure> {
    let mut statements = holders.iter().map(|(_, request)| &request.statement);
    let Some(first) = statements.next() else { return Ok(String::new()) };
    let mut text = format!("{}\n", first.text());
    for other in statements {
        if (Statement { host: first.host.clone(), expires: first.expires, ..other.clone() }) != *first {
            return Err(Failure::new(format!(
                "The hosts {} and {} hold different requests with the same ID; nothing was signed.",
                first.host.name, other.host.name
            ))
            .next("ask the requester to cancel the request, and to make a new one."));
        }
        text += &format!("The same at the host {}, until {}.\n", other.host, other.format_expiry());
    }
    Ok(text)
}

/// Leaves out the hosts that have an approver's signature already, so that a partial approval can be completed. If all have
/// it, they are asked all the same, and refuse with the reason.
fn prepare_tasks<'a>(
    signers: &'a [Signer],
    holders: &[HeldRequest<'a>],
    dealing: Option<&Dealing>,
) -> Result<Vec<Task<'a>>, Failure> {
    let mut tasks = Vec::new();
    for signer in signers {
        let share = dealing.map(|dealing| shares::decrypt_share(signer, dealing)).transpose()?;
        if let Some((share, (_, request))) = share.as_ref().zip(holders.first()).filter(|_| tasks.is_empty())
        {
            print_stderr(shares::describe_key(&share.summary, &request.statement.act));
        }
        let has_signed =
            |(_, request): &HeldRequest<'_>| request.signed_with.contains(&signer.public().fingerprint());
        for held in holders.iter().filter(|held| !has_signed(held) || holders.iter().all(has_signed)) {
            let attachment =
                share.as_ref().map(|share| shares::encrypt_for_host(share, held.1)).transpose()?;
            tasks.push(Task { signer, held: *held, attachment: attachment.unwrap_or_default() });
        }
    }
    Ok(tasks)
}

fn ask_for_confirmation() -> Result<(), Failure> {
    if !prompt::is_interactive() {
        return Err(Failure::usage("There is no terminal to confirm on; nothing was signed.")
            .next("read the request, and run the command again with --yes."));
    }
    match prompt::confirm("Approve this? [yes/no] ") {
        true => Ok(()),
        false => Err(Failure::new("Nothing was signed.")),
    }
}

/// Returns whether this reply to an approval means that a key was opened, which has spent the request.
fn has_opened_key(reply: &RequestView) -> bool {
    reply.is_approved && *reply.statement.act.kind() == acts::KEY_OPEN
}

fn describe_progress(request: &RequestView) -> Output {
    let state = match request.is_approved {
        true if has_opened_key(request) => "The key is open.".to_owned(),
        true => "It needs no further approval.".to_owned(),
        false => format!("It waits for {}.", request.missing.join(", and for ")),
    };
    let text = format!("Request {} is signed by {}. {state}", request.id(), request.approved_by.join(", "));
    Output::message(text, request.to_json())
}
