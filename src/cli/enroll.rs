//! `strongroom client join`, `update` and `trust`: make and keep this machine a client of a token on other hosts. All three
//! are forms of `enroll`, which the lines for other machines still name.

pub(crate) mod files;
mod service_list;
mod update;

use crate::context::{Context, Options, Run};
use crate::output::{CommandResult, Failure, Output, failure, quoted, usage};
use files::EnrolmentPlan;
use serde::Serialize;
use serde_json::json;
use std::fmt;
use std::io::{IsTerminal, Read};
use std::path::{Path, PathBuf};
use strongroom_base::error::Error;
use strongroom_base::hint::hint;
use strongroom_base::notices::queue_notice;
use strongroom_base::pasted::decode_pasted_bytes;
use strongroom_base::warning::print_stderr;
use strongroom_client::admin::ConnectError;
use strongroom_client::cluster::LearnedMembers;
use strongroom_client::transport::enrolment::InvitingHost;
use strongroom_client::transport::identity::ClientIdentity;
use strongroom_client::transport::tls::TlsAuthError;
use strongroom_files::system::{END_OF_INPUT, default_config_path};
use strongroom_model::config::{Address, Config, RemoteSlot};
use strongroom_operations::connection::build_connection_error;
use strongroom_protocol::admin::requests::service::check_host_list;
use strongroom_protocol::enrolment::checksum::ChecksumVerdict;
use strongroom_protocol::enrolment::line_parser::{self, EnrolmentLine};

/// Make this machine a client of a token on other hosts.
///
/// Generates a client key, obtains a certificate for it, and adds the slot to the configuration file. That file is the
/// one named by --config or found by the library. If there is none, it is /etc/strongroom/config.toml for root and
/// ~/.config/strongroom/config.toml for other users. If a slot is already a client of this token, it gets the new key and
/// the line's hosts. For a second identity, name another --slot or --config.
#[derive(clap::Args)]
pub(crate) struct JoinAsClient {
    /// The line that `strongroom client invite` printed, or - to read it from standard input. It may be
    /// wrapped, quoted, or surrounded by other text.
    #[arg(required = true)]
    line: Vec<String>,
    #[command(flatten)]
    addresses: AddressesOption,
    #[command(flatten)]
    scope: MachineOption,
}

/// On a client, save the cluster's current members and their addresses in the identity file.
#[derive(clap::Args)]
pub(crate) struct UpdateHosts {
    /// For a timer: update every enrolled slot, accept only signed member lists, and print only changes.
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    scope: MachineOption,
}

/// On a client, replace the trusted hosts and their addresses, after a restore or the renewal of a host's key.
#[derive(clap::Args)]
pub(crate) struct TrustHosts {
    /// The line that `strongroom host key` printed, or - to read it from standard input.
    #[arg(required = true)]
    line: Vec<String>,
    /// Accept the line even if none of its hosts currently responds.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    addresses: AddressesOption,
    #[command(flatten)]
    scope: MachineOption,
}

#[derive(clap::Args, Clone, Default)]
struct AddressesOption {
    /// Reach the hosts at these addresses instead of those in the line, such as behind NAT.
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',', value_parser = parse_host_address)]
    hosts: Vec<Address>,
}

#[derive(clap::Args, Clone, Copy, Default)]
struct MachineOption {
    /// Use the machine's configuration, which services read, even if this account has its own: /etc/strongroom/config.toml, or
    /// on Windows %ProgramData%\Strongroom\config.toml.
    #[arg(long)]
    machine: bool,
}

#[derive(clap::Args, Default)]
#[group(skip)]
#[command(group = clap::ArgGroup::new("what").required(true).args(["line", "update", "trust"]))]
pub(crate) struct Enroll {
    /// The same as `client join LINE`.
    line: Vec<String>,
    #[command(flatten)]
    addresses: AddressesOption,
    /// The same as `client update`.
    #[arg(long, conflicts_with = "hosts")]
    update: bool,
    /// The same as `client update --all`.
    #[arg(long, conflicts_with_all = ["line", "trust"])]
    all: bool,
    /// The same as `client trust LINE`.
    #[arg(long, value_name = "LINE", num_args = 1..)]
    trust: Vec<String>,
    /// The same as `client trust LINE --force`.
    #[arg(long, conflicts_with_all = ["line", "update"])]
    force: bool,
    #[command(flatten)]
    scope: MachineOption,
}

impl Run for JoinAsClient {
    fn run(&self, context: &mut Context) -> CommandResult {
        let (line, addresses) = (self.line.clone(), self.addresses.clone());
        Enroll { line, addresses, scope: self.scope, ..Enroll::default() }.run(context)
    }
}

impl Run for UpdateHosts {
    fn run(&self, context: &mut Context) -> CommandResult {
        Enroll { update: true, all: self.all, scope: self.scope, ..Enroll::default() }.run(context)
    }
}

impl Run for TrustHosts {
    fn run(&self, context: &mut Context) -> CommandResult {
        let (trust, addresses) = (self.line.clone(), self.addresses.clone());
        Enroll { trust, addresses, force: self.force, scope: self.scope, ..Enroll::default() }.run(context)
    }
}

impl Run for Enroll {
    fn run(&self, context: &mut Context) -> CommandResult {
        if !self.scope.machine {
            return self.run_in_context(context);
        }
        if context.options.config.is_some() {
            return Err(Failure::usage(
                "--machine and --config cannot be combined: both select a configuration file.",
            )
            .hint("omit one of the two options."));
        }
        let config = Some(machine_configuration()?);
        self.run_in_context(&mut Context::new(Options { config, ..context.options.clone() }))
    }
}

#[cfg(unix)]
fn machine_configuration() -> Result<PathBuf, Failure> {
    Ok("/etc/strongroom/config.toml".into())
}

#[cfg(windows)]
fn machine_configuration() -> Result<PathBuf, Failure> {
    crate::windows::machine::prepare()
}

pub(crate) fn parse_host_address(text: &str) -> Result<Address, &'static str> {
    Address::from_typed(text).ok_or("expected HOST:PORT, such as hsm-a:9466")
}

const HOST_LIST_ADVICE: &str = "copy the whole enrolment line again, or specify the addresses with --hosts. The invitation is still valid.";

impl Enroll {
    fn run_in_context(&self, context: &mut Context) -> CommandResult {
        if !self.trust.is_empty() {
            check_host_list(&self.addresses.hosts)?;
            let line = line_parser::parse_trust_line(&read_pasted_text(&self.trust)?)?;
            return crate::enroll::update::trust(context, line, &self.addresses.hosts, self.force);
        }
        if self.all && context.options.slot.is_some() {
            return Err(
                Failure::usage("--all and --slot cannot be combined.").hint("omit one of the two options.")
            );
        }
        if self.update {
            return if self.all {
                update::update_all_slots(context)
            } else {
                update::update_selected_slot(context)
            };
        }
        let mut line = line_parser::parse_enrolment_line(&read_pasted_text(&self.line)?)?;
        let unconfirmed = match self.addresses.hosts.is_empty() {
            true => count_unconfirmed_hosts(&line)?,
            false => {
                line.invitation.hosts.clone_from(&self.addresses.hosts);
                0
            }
        };
        check_host_list(&line.invitation.hosts)?;
        let file = config_path(context);
        let plan = EnrolmentPlan::prepare(&file, context.options.slot, &line.invitation)?;
        for host in &line.invitation.hosts[..unconfirmed] {
            InvitingHost(&line.invitation).probe(host).map_err(|error| {
                failure!(
                    "No host responds at {host}, so this address may have a typo, or it was truncated: {error}."
                )
                .hint(HOST_LIST_ADVICE)
            })?;
        }
        let mut identity = redeem_invitation(&line, &plan.slot)?;
        identity.resolve_names(&plan.slot);
        let written = plan.write(&identity)?;
        Ok(self.build_success_output(context, &file, &written))
    }

    fn build_success_output(&self, context: &Context, file: &Path, written: &files::WrittenFiles) -> Output {
        let slot = &written.slot;
        let (id, config, key) = (slot.id, file.display().to_string(), written.key.display().to_string());
        // Build the `--config` and `--slot` options for the suggested `strongroom client status` command. Omit options
        // that the user typed, because the output code adds those to suggested commands automatically.
        let mut options = String::new();
        if self.scope.machine && Config::default_path().as_deref() != Some(file) {
            options += &format!(" --config {}", quoted(file));
        }
        if id != 0 && context.options.slot.is_none() {
            options += &format!(" --slot {id}");
        }
        let sentence = hint!(
            "This machine is a client of the token at {hosts}: slot {id} in {config}.\nIts key is in {key}. Programs must be able \
             to read that file when they start.\nNext: `strongroom client status{options}` shows the hosts.",
            id,
            config,
            key,
            options,
            hosts = slot.display_addresses()
        );
        let hosts: Vec<String> = slot.service.iter().map(ToString::to_string).collect();
        let response = Output::message(
            sentence,
            json!({ "slot": id, "configuration": config, "identity": key, "hosts": hosts }),
        );
        let Some(previous) = written.previous_key.as_ref().map(|path| path.display().to_string()) else {
            return response;
        };
        queue_notice(format!(
            "Warning: slot {id} was already enrolled, and its programs now use the new client identity. The \
             previous key is in {previous}: delete it if you do not need it. To keep both identities, use another \
             --slot or --config."
        ));
        response.with("previous_identity", previous.into())
    }
}

/// Returns how many of the first host addresses in the enrolment line (the pasted invitation) must be probed, because
/// the line's checksum does not confirm them.
///
/// A checksum mismatch may be a typo, or a script may have replaced the addresses on purpose. Probing distinguishes the
/// two cases, because a mistyped address does not respond.
fn count_unconfirmed_hosts(line: &EnrolmentLine) -> Result<usize, Failure> {
    let count = line.invitation.hosts.len();
    match line.verdict {
        ChecksumVerdict::AddressesChanged(printed) if count < printed => Err(usage!(
            "This enrolment line has only {count} of the {printed} hosts that it was printed with, so it was \
             truncated."
        )
        .hint(HOST_LIST_ADVICE)),
        ChecksumVerdict::AddressesChanged(_) => {
            print_stderr(
                "strongroom: Warning: the addresses do not match the line's checksum. They were replaced, or have \
                 a typo, so each must be reachable.\n",
            );
            Ok(count)
        }
        _ => Ok(line.has_uncertain_start.into()),
    }
}

/// Redeems the single-use invitation at one of the hosts, and returns this client's new TLS identity.
fn redeem_invitation(line: &EnrolmentLine, slot: &RemoteSlot) -> Result<ClientIdentity, Failure> {
    let another = "get a new enrolment line: ask an officer to run `client invite`.";
    let or_typo = if line.verdict == ChecksumVerdict::Unchecked {
        " The enrolment line may also have a typo."
    } else {
        ""
    };
    let slot = RemoteSlot { service: line.invitation.hosts.clone(), ..slot.clone() };
    InvitingHost(&line.invitation).accept().map_err(|cause| match cause {
        ConnectError::Refused(error) if error == Error::PinIncorrect => failure!(
            "This enrolment line was already used, was cancelled, or was replaced by a newer one.{or_typo}"
        )
        .hint(another),
        ConnectError::Refused(error) if error == Error::PinExpired => {
            Failure::new("This enrolment line has expired.").hint(another)
        }
        _ if cause.tls_auth_error() == Some(TlsAuthError::UnknownHost) => {
            build_connection_error(&slot, &cause).hint(hint!(
                "include the address of the host that printed the enrolment line. If its key was renewed, \
             {another}{or_typo}",
                another,
                or_typo
            ))
        }
        cause => build_connection_error(&slot, &cause),
    })
}

/// How the trusted hosts of an identity file have changed.
#[derive(Serialize)]
struct HostChanges {
    hosts: usize,
    added: usize,
    removed: usize,
    /// The number of the member list, or 0 if the hosts have signed none.
    member_list: u64,
    #[serde(rename = "saved")]
    is_saved: bool,
    /// Whether a new host has published no address.
    #[serde(skip)]
    lacks_addresses: bool,
}

impl HostChanges {
    fn between(before: &ClientIdentity, after: &ClientIdentity) -> HostChanges {
        let (old, new) = (&before.hosts.keys, &after.hosts.keys);
        let added = || new.iter().filter(|key| !old.contains(key));
        HostChanges {
            hosts: new.len(),
            added: added().count(),
            removed: old.iter().filter(|key| !new.contains(key)).count(),
            member_list: after.hosts.number,
            is_saved: false,
            lacks_addresses: added().any(|key| !after.addresses.iter().any(|address| address.host == *key)),
        }
    }
}

impl fmt::Display for HostChanges {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "{} in all, {} new, {} removed", self.hosts, self.added, self.removed)
    }
}

/// Copies what the client has learned from its hosts into its identity. A different order is not a change.
fn adopt_membership(
    identity: &mut ClientIdentity,
    LearnedMembers { trusted, token, addresses }: LearnedMembers,
) {
    identity.token = identity.token.or(token);
    if trusted.number != identity.hosts.number {
        identity.hosts = trusted;
    }
    if addresses.len() != identity.addresses.len()
        || addresses.iter().any(|one| !identity.addresses.contains(one))
    {
        identity.addresses = addresses;
    }
}

/// The configuration file that `enroll` changes.
fn config_path(context: &Context) -> PathBuf {
    context.options.config.clone().unwrap_or_else(default_config_path)
}

/// Returns the selected remote slot and the path of its client identity file.
fn enrolled_slot(context: &mut Context) -> Result<(RemoteSlot, PathBuf), Failure> {
    let slot = context.remote_slot()?.and_then(|slot| slot.identity.clone().map(|path| (slot, path)));
    slot.ok_or_else(|| {
        failure!("Slot {} is not configured with remote hosts.", context.slot_id())
            .hint("select a slot with --slot; `strongroom slot list` shows the configured slots.")
    })
}

const MAX_INPUT_BYTES: usize = 1 << 20;

/// Returns the text that the user pasted: the arguments joined by spaces, or standard input if the only argument is `-`.
pub(crate) fn read_pasted_text(arguments: &[String]) -> Result<String, Failure> {
    if arguments != ["-"] {
        return Ok(arguments.join(" "));
    }
    if std::io::stdin().is_terminal() {
        print_stderr(format_args!(
            "Paste the line that the host printed, then press Enter and {END_OF_INPUT}.\n"
        ));
    }
    let mut bytes = Vec::new();
    let read = std::io::stdin().take(MAX_INPUT_BYTES as u64 + 1).read_to_end(&mut bytes);
    let problem = match read {
        Err(error) => format!("cannot be read: {error}"),
        Ok(0) => "is empty".into(),
        Ok(length) if length > MAX_INPUT_BYTES => "is longer than 1 MiB".into(),
        Ok(_) => return Ok(decode_pasted_bytes(&bytes)),
    };
    Err(usage!("Standard input {problem}.")
        .hint("pass the line that the host printed on standard input, or as an argument."))
}
