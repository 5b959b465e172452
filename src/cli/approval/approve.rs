//! `strongroom approval sign`: shows an approver what they sign, and sends the signature.
//!
//! The statement is rendered here, from this build's table of acts, so a host cannot choose its words.
//!
//! A request may also collect shares of a closed key.
//!
//! A host chooses the statement and the dealing that it sends, but cannot alter a share. So the approver is shown what
//! their share says about its key.

use super::accepted_hosts::{AcceptedHosts, KeyToApprove, parse_host};
use super::accepted_people::{accept_approvers, parse_approver};
use super::hosts::{HeldRequest, HostRequests, find_request, requests_of_all_hosts};
use crate::approval::approve;
use crate::approver::Signer;
use crate::context::Context;
use crate::identity::second_factor_of_login;
use crate::ignored::warn_unless_used;
use crate::output::{CommandResult, Failure, Output, failure};
use crate::prompt;
use strongroom_base::error::{Error, printable};
use strongroom_base::notices::queue_notice;
use strongroom_base::warning::print_stderr;
use strongroom_model::Id;
use strongroom_model::approval::{Act, ActKind, Fingerprint, Named, Statement, acts};
use strongroom_model::object::closed::{Dealing, DealingSummary, Share};
use strongroom_model::object::version;
use strongroom_model::token::member_id_of_key;
use strongroom_protocol::admin::requests::approvals::{ApproveRequest, RequestView};
use strongroom_protocol::admin::requests::openings::encrypt_share;

/// One approver's approval of a request at one host, before it is signed.
struct Task<'a> {
    signer: &'a Signer,
    held: HeldRequest<'a>,
    attachment: Vec<u8>,
}

/// The options of the commands that send approvers' shares.
#[derive(clap::Args, Clone, Default)]
pub(crate) struct ShareOptions {
    /// Trust a host that is newer than the key with your closed keys, now and later. `host key` on that host prints
    /// its fingerprint. May be repeated.
    #[arg(long, value_name = "FINGERPRINT", value_parser = parse_host)]
    accept_host: Vec<Id>,
    /// Let the key file with this fingerprint become an approver of the key. May be repeated.
    #[arg(long, value_name = "FINGERPRINT", value_parser = parse_approver)]
    accept_approver: Vec<Fingerprint>,
    /// Send a share only if it belongs to the key with this public key's SHA-256, or for a secret key this ID of its shares.
    #[arg(long, value_name = "HEX")]
    expect_key: Option<String>,
}

/// Warns of options that have no effect, because this command sends no share.
pub(crate) fn warn_of_unused_share_options() {
    for option in ["--accept-host", "--accept-approver", "--expect-key"] {
        warn_unless_used(false, option, "no share is sent without --approver-key");
    }
}

/// What the approvers have agreed to before they see the request.
pub(crate) struct Consent<'a> {
    /// Whether they sign without being asked. That never accepts a host or an approver.
    pub(crate) is_given: bool,
    /// The act and the key that the command has just requested, so that a host cannot have others signed in their place.
    pub(crate) act: Option<&'static ActKind>,
    pub(crate) key: Option<ExpectedKey>,
    /// The name by which a script has asked for the key. Without `--expect-key`, the shares must bear it out.
    pub(crate) name: Option<&'a str>,
    pub(crate) options: &'a ShareOptions,
}

/// A request after the approvers have signed it.
pub(crate) struct SignedRequest {
    pub(crate) request: RequestView,
    /// The ids of the hosts that hold it, but that the approvers have not accepted.
    pub(crate) rejected_hosts: Vec<Id>,
}

/// Approves a request with every key of `--approver-key`, at every host that holds it.
pub(crate) fn approve(context: &mut Context, id: &str, yes: bool, options: &ShareOptions) -> CommandResult {
    let consent = Consent { is_given: yes, act: None, key: None, name: None, options };
    sign_request(context, id, &consent).map(|signed| describe_progress(&signed.request))
}

/// Like [`approve()`], but returns the request.
pub(crate) fn sign_request(
    context: &mut Context,
    id: &str,
    consent: &Consent<'_>,
) -> Result<SignedRequest, Failure> {
    let expected = consent.act;
    let mut signers = Signer::load_all(&context.options.identity)?;
    let second_factor = if expected.is_some() { second_factor_of_login(context)? } else { None };
    let hosts = requests_of_all_hosts(context)?;
    let (id, holders) = find_request(&hosts, id)?;
    if holders.iter().any(|(_, request)| expected.is_some_and(|kind| kind != request.statement.act.kind())) {
        return Err(Failure::new(
            "The host has recorded another act than was requested; nothing was signed.",
        ));
    }
    let dealing = approve::read_dealing(&holders)?;
    if let Some(dealing) = &dealing {
        // The requester may have passed a key file only to log in.
        signers.retain(|signer| {
            Some(signer.public().fingerprint()) != second_factor
                || dealing.approvers.keys().contains(signer.public())
        });
    }
    if let Some((_, request)) = holders.first().filter(|_| signers.is_empty()) {
        return Ok(SignedRequest { request: (*request).clone(), rejected_hosts: Vec::new() });
    }
    print_stderr(describe_statements(&holders)?);
    if dealing.is_some() {
        warn_of_unregistered_files(context, &signers);
    }
    let holders = approve::without_restarted_hosts(holders);
    let mut tasks = prepare_tasks(&signers, &holders, dealing.as_ref())?;
    let summary = dealing.as_ref().map(|dealing| &dealing.summary);
    match (summary, consent.options.expect_key.as_deref()) {
        (Some(summary), named) => approve::check_key(summary, consent.key, named)?,
        (None, Some(_)) => {
            return Err(Failure::new(
                "This request takes no shares, so --expect-key cannot be checked; nothing was signed.",
            ));
        }
        (None, None) => {}
    }
    if let Some((summary, name)) = summary.zip(consent.name).filter(|_| consent.options.expect_key.is_none())
    {
        check_key_name(summary, name)?;
    }
    check_new_approvers(&holders, &signers, summary, consent)?;
    let (accepted, rejected_hosts) = choose_hosts(context, &hosts, &holders, &signers, summary, consent)?;
    tasks.retain(|task| !rejected_hosts.contains(&task.held.1.statement.host.id));
    if tasks.is_empty() {
        return Err(Failure::new(
            "No host that still needs this approval is one that you have accepted; nothing was signed.",
        )
        .hint(
            "have the request made at a host that you trust, or accept one with --accept-host FINGERPRINT.",
        ));
    }
    if !consent.is_given {
        ask_for_confirmation()?;
    }
    accepted.into_iter().for_each(AcceptedHosts::remember);
    let request = send_approvals(context, id, tasks, holders.len() > 1)?;
    Ok(SignedRequest { request, rejected_hosts })
}

/// A removed key file keeps working for a key that cannot spare it, so its holder may not notice the removal.
fn warn_of_unregistered_files(context: &mut Context, signers: &[Signer]) {
    let Ok(registered) = context.session().and_then(|session| Ok(session.approvers()?)) else { return };
    for key in signers.iter().map(Signer::public).filter(|key| registered.iter().all(|one| one.key != **key))
    {
        print_stderr(format!(
            "Warning: an officer has removed or replaced your key file {}. Unless you know why, do not approve.\n",
            key.fingerprint()
        ));
    }
}

fn check_new_approvers(
    holders: &[HeldRequest<'_>],
    signers: &[Signer],
    summary: Option<&DealingSummary>,
    consent: &Consent<'_>,
) -> Result<(), Failure> {
    let act = &holders.first().ok_or(Error::GeneralError)?.1.statement.act;
    let share = summary.filter(|_| *act.kind() == acts::KEY_SET_APPROVERS);
    warn_unless_used(share.is_some(), "--accept-approver", "this request changes no key's approvers");
    let Some(share) = share else { return Ok(()) };
    let signers: Vec<_> = signers.iter().map(|signer| signer.public().fingerprint()).collect();
    let may_ask = !consent.is_given && prompt::is_interactive();
    accept_approvers(act, share, &signers, &consent.options.accept_approver, may_ask)
}

/// Decides which of the `holders` may get the approval, if it gives them a closed key: through shares, or because they
/// generate its next version. Returns the decision to remember, and the ids of the other holders.
///
/// A local token or a socket is on the approver's own machine, which sees their key file anyway.
fn choose_hosts(
    context: &mut Context,
    hosts: &[HostRequests],
    holders: &[HeldRequest<'_>],
    signers: &[Signer],
    summary: Option<&DealingSummary>,
    consent: &Consent<'_>,
) -> Result<(Option<AcceptedHosts>, Vec<Id>), Failure> {
    let act = &holders.first().ok_or(Error::GeneralError)?.1.statement.act;
    let gives_key = summary.is_some() || *act.kind() == acts::KEY_ROTATE;
    let has_choice = gives_key && context.remote_slot()?.is_some_and(|slot| slot.uses_tls());
    warn_unless_used(has_choice, "--accept-host", "this approval gives no key to another machine");
    if !has_choice {
        return Ok((None, Vec::new()));
    }
    let key = act
        .value("key")
        .and_then(Named::parse)
        .ok_or_else(|| Failure::new("The request names no key; nothing was signed."))?;
    let approvers: Vec<_> = signers.iter().map(|signer| signer.public().fingerprint()).collect();
    let key = KeyToApprove { named: key, summary };
    let mut accepted = AcceptedHosts::load(context, hosts, &approvers, &key, &consent.options.accept_host)?;
    let (may_ask, mut rejected) = (!consent.is_given && prompt::is_interactive(), Vec::new());
    for (host, request) in holders {
        let Named { name, id } = &request.statement.host;
        // A statement names its host by the host's own word, so that must agree with the key that it has proved.
        let key = host.key.filter(|key| member_id_of_key(key) == *id).ok_or_else(|| {
            failure!("A host has sent a request in the name of another, {name}; nothing was signed.")
                .hint(approve::DISAGREEMENT_ADVICE)
        })?;
        rejected.extend((!accepted.accept(name, &key, may_ask)).then_some(*id));
    }
    Ok((Some(accepted), rejected))
}

/// Signs and sends each approval, and returns the request as the last host reports it.
fn send_approvals(
    context: &mut Context,
    id: Id,
    tasks: Vec<Task<'_>>,
    has_several_hosts: bool,
) -> Result<RequestView, Failure> {
    let (mut latest, mut failure, mut opened_at) = (None, None, Vec::new());
    for Task { signer, held: (host, request), attachment } in tasks {
        if opened_at.contains(&request.statement.host.id) {
            continue;
        }
        let approval = signer.sign(&request.statement)?;
        match host
            .target
            .ask(context, |context| context.administer(ApproveRequest { id, approval, attachment }))
        {
            Ok(approved) => {
                opened_at.extend(has_opened_key(&approved).then_some(request.statement.host.id));
                latest = Some(approved);
            }
            // One host must not keep the approval from the others.
            Err(refusal) => {
                if has_several_hosts {
                    queue_notice(format!(
                        "The host {} has not accepted the approval.",
                        request.statement.host.name
                    ));
                }
                failure = Some(match failure.take() {
                    Some(first) => Failure::after(first, refusal),
                    None => refusal,
                });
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
            return Err(failure!(
                "The hosts {} and {} hold different requests with the same ID; nothing was signed.",
                first.host.name,
                other.host.name
            )
            .hint(approve::DISAGREEMENT_ADVICE));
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
        let share = dealing.map(|dealing| approve::decrypt_share(signer, dealing)).transpose()?;
        if let Some(share) = share.as_ref().filter(|_| tasks.is_empty()) {
            print_stderr(approve::describe_key(&share.summary));
        }
        let has_signed =
            |(_, request): &HeldRequest<'_>| request.signed_with.contains(&signer.public().fingerprint());
        for held in holders.iter().filter(|held| !has_signed(held) || holders.iter().all(has_signed)) {
            let attachment =
                share.as_ref().map(|share| approve::encrypt_for_host(share, held.1)).transpose()?;
            tasks.push(Task { signer, held: *held, attachment: attachment.unwrap_or_default() });
        }
    }
    Ok(tasks)
}

fn ask_for_confirmation() -> Result<(), Failure> {
    if !prompt::is_interactive() {
        return Err(Failure::usage("There is no terminal to confirm on; nothing was signed.")
            .hint("read the request, and run the command again with --yes."));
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

pub(super) const DISAGREEMENT_ADVICE: &str = "ask the requester to cancel the request, and to make a new one. If this \
    happens again, a host is lying: name one that you trust with --member, and have an officer remove the other.";

/// Returns whether approving this act gives a host the approver's share. For any other act, no share is ever sent.
fn collects_shares(act: &Act) -> bool {
    [&acts::KEY_OPEN, &acts::KEY_SET_APPROVERS].contains(&act.kind())
}

/// Leaves out the hosts that can no longer receive shares for a request, unless that is true of all.
pub(super) fn without_restarted_hosts(holders: Vec<HeldRequest<'_>>) -> Vec<HeldRequest<'_>> {
    let (able, unable): (Vec<_>, Vec<_>) =
        holders.into_iter().partition(|(_, request)| request.share_recipient.is_some());
    if able.is_empty() {
        return unable;
    }
    for (_, request) in unable {
        let host = &request.statement.host.name;
        queue_notice(format!(
            "The key stays closed at the host {host}, which has restarted since the request."
        ));
    }
    able
}

/// Returns the dealing, if the request collects shares. All hosts must have sent the same.
pub(super) fn read_dealing(holders: &[HeldRequest<'_>]) -> Result<Option<Dealing>, Failure> {
    let Some((_, first)) = holders.first().filter(|(_, first)| collects_shares(&first.statement.act)) else {
        return Ok(None);
    };
    let act = &first.statement.act;
    let objection = if holders.iter().any(|(_, other)| other.attachment != first.attachment) {
        "The hosts disagree about the key of this request"
    } else if holders.len() > 1 && act.value("uses").is_some() {
        "Several hosts hold this request, and each would allow all of its uses"
    } else {
        return Ok(Some(Dealing::decode(&first.attachment)?));
    };
    Err(failure!("{objection}; nothing was signed.").hint(DISAGREEMENT_ADVICE))
}

/// Decrypts an approver's share, and checks that it belongs to `dealing`.
pub(super) fn decrypt_share(signer: &Signer, dealing: &Dealing) -> Result<Share, Failure> {
    if !dealing.approvers.keys().contains(signer.public()) {
        return Err(failure!(
            "{} is not among the approvers of this key; nothing was signed.",
            signer.path().display()
        )
        .hint("use the key file of one of the approvers that `strongroom key info` names."));
    }
    Ok(dealing.decrypt_share(signer.secret()?)?)
}

/// Describes the key that the shares open.
pub(super) fn describe_key(summary: &DealingSummary) -> String {
    let DealingSummary { label, version, needs, approvers, .. } = summary;
    let mut text = format!(
        "Approving gives the host your share of this key, as the share itself describes it:\n    \
         label at its creation: {}\n    version: {version}\n",
        printable(label)
    );
    let what =
        if summary.public_key_hash.is_some() { "SHA-256 of its public key" } else { "ID of its shares" };
    text += &format!("    {what}: {}\n", summary.key_identity());
    text += &format!("    needs {needs} of:\n");
    text.extend(approvers.iter().map(|fingerprint| format!("        {fingerprint}\n")));
    text + "\n"
}

/// What a command that has looked a key up knows about it. Labels can change, and these cannot.
#[derive(Clone, Copy)]
pub(crate) struct ExpectedKey {
    pub(crate) version: u64,
    pub(crate) public_key_hash: Option<[u8; 32]>,
}

/// Fails unless the shares are those of the key that the command has found, and of the one that `--expect-key` names.
pub(super) fn check_key(
    summary: &DealingSummary,
    found: Option<ExpectedKey>,
    named: Option<&str>,
) -> Result<(), Failure> {
    let is_found =
        |key: ExpectedKey| (key.version, key.public_key_hash) == (summary.version, summary.public_key_hash);
    if found.is_none_or(is_found)
        && named.is_none_or(|named| named.trim().eq_ignore_ascii_case(&summary.key_identity()))
    {
        return Ok(());
    }
    Err(Failure::new("The approvers' shares belong to another key than the expected one; nothing was signed.")
        .hint("after a rotation, update --expect-key. Otherwise the host has substituted a key, so do not trust it."))
}

/// Returns a label without the suffixes that rotations add: `.next`, `.next-N` and `.vN`.
fn strip_rotation_suffixes(mut label: &[u8]) -> &[u8] {
    while let Some(shorter) =
        version::strip_pending_suffix(label).or_else(|| version::strip_version_suffix(label))
    {
        label = shorter;
    }
    label
}

/// Fails unless the shares are those of a key that was created under this name, or of a version of it.
fn check_key_name(summary: &DealingSummary, name: &str) -> Result<(), Failure> {
    // A share keeps only the first 128 characters of a label, which may end within a suffix.
    const COMPARED_CHARS: usize = 112;
    let start = |label: &str| -> String {
        String::from_utf8_lossy(strip_rotation_suffixes(label.as_bytes()))
            .chars()
            .take(COMPARED_CHARS)
            .collect()
    };
    if start(&summary.label) == start(name) {
        return Ok(());
    }
    Err(failure!(
        "The approvers' shares are not those of a key that was created as {name}; nothing was signed."
    )
    .hint("if the key was renamed or is named by its ID, add --expect-key, or run this at a terminal."))
}

/// Encrypts a share for one host's request.
pub(super) fn encrypt_for_host(share: &Share, request: &RequestView) -> Result<Vec<u8>, Failure> {
    let recipient = request.share_recipient.ok_or_else(|| {
        failure!(
            "The host {} cannot receive shares for this request: its service has restarted, or the request was made in \
             another process.",
            request.statement.host.name
        )
        .hint("approve it through the service; after a restart, the requester makes a new request.")
    })?;
    Ok(encrypt_share(&recipient, &request.statement, share)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use strongroom_model::Id;

    #[test]
    fn a_name_matches_the_shares_of_each_version_but_of_no_other_key() {
        let matches = |label: &str, name: &str| {
            let (id, label, approvers) = (Id([1; 16]), label.to_owned(), Vec::new());
            check_key_name(
                &DealingSummary { id, label, version: 2, public_key_hash: None, needs: 2, approvers },
                name,
            )
        };
        for (label, name) in
            [("root", "root"), ("root.next", "root"), ("root", "root.v1"), ("root.next-2", "root.v2")]
        {
            assert!(matches(label, name).is_ok(), "{label} {name}");
        }
        assert!(matches(&"k".repeat(128), &"k".repeat(300)).is_ok());
        for (label, name) in [("root", "other"), ("root.next", "roots"), ("root.very", "root"), ("", "root")]
        {
            assert!(matches(label, name).is_err(), "{label} {name}");
        }
    }

    #[test]
    fn shares_of_another_key_or_version_are_refused_whatever_their_label() {
        let (id, label, public_key_hash) = (Id([1; 16]), "root.next".to_owned(), Some([0xab; 32]));
        let summary =
            DealingSummary { id, label, version: 2, public_key_hash, needs: 2, approvers: Vec::new() };
        let key = ExpectedKey { version: 2, public_key_hash };
        assert!(check_key(&summary, Some(key), Some(&"AB".repeat(32))).is_ok());
        assert!(check_key(&summary, Some(ExpectedKey { version: 1, ..key }), None).is_err());
        assert!(
            check_key(&summary, Some(ExpectedKey { public_key_hash: Some([2; 32]), ..key }), None).is_err()
        );
        assert!(check_key(&summary, None, Some("ab")).is_err());
    }
}
