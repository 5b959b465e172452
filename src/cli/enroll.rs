//! `strongroom enroll`: makes this machine a client of a token on other hosts.

mod files;

use crate::context::{Context, Options, build_connection_error};
use crate::output::{CommandResult, Failure, Output, print_stderr, queue_notice, quoted};
use crate::system::{END_OF_INPUT, default_config_path};
use crate::{Run, hosts};
use files::{EnrolmentPlan, map_write_error, write_identity_file};
use serde_json::json;
use std::io::{IsTerminal, Read, Write};
use std::path::{Path, PathBuf};
use strongroom_base::error::Error;
use strongroom_base::path::parent_directory;
use strongroom_client::admin::ConnectError;
use strongroom_client::transport::enrolment::checksum::ChecksumVerdict;
use strongroom_client::transport::enrolment::line_parser::{self, EnrolmentLine};
use strongroom_client::transport::identity::ClientIdentity;
use strongroom_client::transport::tls::{PublicKey, TlsAuthError};
use strongroom_model::config::{Address, Config, MAX_HOSTS, RemoteSlot};

/// Make this machine a client of a token on other hosts.
///
/// Generates a client key, obtains a certificate for it, and adds the slot to the configuration file. That file is the
/// one named by --config or found by the library. If there is none, it is /etc/strongroom/config.toml for root and
/// ~/.config/strongroom/config.toml for other users.
#[derive(clap::Args)]
#[group(skip)]
#[command(group = clap::ArgGroup::new("what").required(true).args(["line", "update", "trust"]))]
pub(crate) struct Enroll {
    /// The line that `strongroom serve enroll` printed on one of the hosts, or - to read it from standard input. It may be
    /// wrapped, quoted, or surrounded by other text.
    line: Vec<String>,
    /// Reach the hosts at these addresses instead of those in the line, such as behind NAT.
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',', value_parser = parse_host_address, conflicts_with_all = ["update", "trust"])]
    hosts: Vec<Address>,
    /// Instead of enrolling, refresh the pinned host keys from the cluster, after a host was added or removed.
    #[arg(long)]
    update: bool,
    /// Instead of enrolling, replace the pinned host keys with those in this line, which `strongroom serve host-key`
    /// prints. Use it after a host's key was renewed. Pass - to read the line from standard input.
    #[arg(long, value_name = "LINE", num_args = 1..)]
    trust: Vec<String>,
    /// With --trust: pin the keys even if no host currently responds with one of them.
    #[arg(long, conflicts_with_all = ["line", "update"])]
    force: bool,
    /// Use the machine's configuration, which services read, even if this account has its own: /etc/strongroom/config.toml, or
    /// on Windows %ProgramData%\Strongroom\config.toml.
    #[arg(long)]
    machine: bool,
}

impl Run for Enroll {
    fn run(&self, context: &mut Context) -> CommandResult {
        if !self.machine {
            return self.run_in_context(context);
        }
        if context.options.config.is_some() {
            return Err(Failure::usage(
                "--machine and --config cannot be combined: both select a configuration file.",
            )
            .next("omit one of the two options."));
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
    Address::tls(text.strip_prefix("tls:").unwrap_or(text)).ok_or("expected HOST:PORT, such as hsm-a:9466")
}

/// Checks that a host list has no duplicates and no more than `MAX_HOSTS` entries.
pub(crate) fn check_host_list(hosts: &[Address]) -> Result<(), Failure> {
    if hosts.len() > MAX_HOSTS || (1..hosts.len()).any(|index| hosts[..index].contains(&hosts[index])) {
        return Err(Failure::usage(format!(
            "A client can have at most {MAX_HOSTS} hosts, with no duplicates."
        ))
        .next("specify the hosts with --hosts."));
    }
    Ok(())
}

const HOST_LIST_ADVICE: &str = "copy the whole enrolment line again, or specify the addresses with --hosts. The invitation is still valid.";

impl Enroll {
    fn run_in_context(&self, context: &mut Context) -> CommandResult {
        if !self.trust.is_empty() {
            return pin_host_keys(
                context,
                line_parser::parse_host_keys(&read_pasted_text(&self.trust)?)?,
                self.force,
            );
        }
        if self.update {
            return update_pinned_hosts(context);
        }
        let mut line = line_parser::parse_enrolment_line(&read_pasted_text(&self.line)?)?;
        let unconfirmed = match self.hosts.is_empty() {
            true => count_unconfirmed_hosts(&line)?,
            false => {
                line.invitation.hosts.clone_from(&self.hosts);
                0
            }
        };
        check_host_list(&line.invitation.hosts)?;
        let file = context.options.config.clone().unwrap_or_else(default_config_path);
        let plan = EnrolmentPlan::prepare(&file, context.options.slot, &line.invitation)?;
        for host in &line.invitation.hosts[..unconfirmed] {
            line.invitation.probe(host).map_err(|error| {
                Failure::new(format!(
                    "No host responds at {host}, so this address may have a typo, or it was truncated: {error}."
                ))
                .next(HOST_LIST_ADVICE)
            })?;
        }
        let (slot, identity) = (plan.slot.clone(), redeem_invitation(&line, &plan.slot)?);
        let written = plan.write(&identity)?;
        for host in line.invitation.hosts.iter().filter(|host| !slot.service.contains(host)) {
            queue_notice(format!(
                "Warning: slot {} does not use {host}. Add it to `service` in {}.",
                slot.id,
                file.display()
            ));
        }
        Ok(self.build_success_output(context, &file, &slot, &written))
    }

    fn build_success_output(
        &self,
        context: &Context,
        file: &Path,
        slot: &RemoteSlot,
        written: &files::WrittenFiles,
    ) -> Output {
        let (id, config, key) = (slot.id, file.display().to_string(), written.key.display().to_string());
        // Build the `--config` and `--slot` options for the suggested `strongroom serve status` command. Omit options
        // that the user typed, because the output code adds those to suggested commands automatically.
        let mut options = String::new();
        if self.machine && Config::default_path().as_deref() != Some(file) {
            options += &format!(" --config {}", quoted(file));
        }
        if id != 0 && context.options.slot.is_none() {
            options += &format!(" --slot {id}");
        }
        let sentence = format!(
            "This machine is a client of the token at {}: slot {id} in {config}.\nIts key is in {key}. Programs must be able \
             to read that file when they start.\nNext: `strongroom serve status{options}` shows the hosts.",
            slot.display_addresses()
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
        ChecksumVerdict::AddressesChanged(printed) if count < printed => Err(Failure::usage(format!(
            "This enrolment line has only {count} of the {printed} hosts that it was printed with, so it was \
             truncated."
        ))
        .next(HOST_LIST_ADVICE)),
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
    let another = "get a new enrolment line: run `strongroom serve enroll` on one of the hosts.";
    let or_typo = if line.verdict == ChecksumVerdict::Unchecked {
        " The enrolment line may also have a typo."
    } else {
        ""
    };
    let slot = RemoteSlot { service: line.invitation.hosts.clone(), ..slot.clone() };
    line.invitation.accept().map_err(|cause| match cause {
        ConnectError::Refused(Error::PinIncorrect) => Failure::new(format!(
            "This enrolment line was already used, or was replaced by a newer one.{or_typo}"
        ))
        .next(another),
        ConnectError::Refused(Error::PinExpired) => {
            Failure::new("This enrolment line has expired.").next(another)
        }
        ConnectError::NoService(ref error)
            if matches!(TlsAuthError::from_io_error(error), Some(TlsAuthError::UnknownHost)) =>
        {
            build_connection_error(&slot, &cause).next(format!(
                "include the address of the host that printed the enrolment line. If its key was renewed, \
             {another}{or_typo}"
            ))
        }
        cause => build_connection_error(&slot, &cause),
    })
}

/// Replaces the client's pinned TLS host keys with the current cluster members' keys. A key is kept only if every
/// responding host lists it, so a removed host cannot keep itself trusted while another host responds.
fn update_pinned_hosts(context: &mut Context) -> CommandResult {
    let (slot, path) = &enrolled_slot(context)?;
    let (mut lists, mut failure, mut is_current) = (Vec::new(), None, false);
    for (_, answer) in hosts::probe_all_hosts(slot) {
        let problem = match answer {
            // Use the member list of a partitioned host too. The list may be stale, but it can still exclude a removed
            // host.
            Ok(answer) => {
                let problem = answer.problem();
                lists.push(answer.hosts.keys);
                problem
            }
            Err(cause) => Some(cause),
        };
        is_current |= problem.is_none();
        failure = failure.or(problem);
    }
    let named = lists.first().into_iter().flatten().filter(|key| lists.iter().all(|list| list.contains(key)));
    let hosts: Vec<_> = named.copied().collect();
    if hosts.is_empty() || !is_current {
        let apart = Failure::new(
            "The slot's hosts disagree about the cluster's members: no member is listed by all of them.",
        );
        return Err(failure.unwrap_or(apart.next("first delete any removed host from `service`.")));
    }
    let (count, added, removed) = replace_pinned_hosts(path, hosts)?;
    let sentence = format!(
        "This client trusts the cluster's current hosts: {count} in all, {added} new, {removed} removed.\nNext: \
         list them in `service` of slot {}, and restart the programs.",
        slot.id
    );
    Ok(Output::message(sentence, json!({ "hosts": count, "added": added, "removed": removed })))
}

/// Pins TLS host keys that an operator supplied out of band. After a host key is renewed, the new key cannot be fetched
/// from the host: a thief of the old key could impersonate the host and supply a different one.
fn pin_host_keys(context: &mut Context, hosts: Vec<PublicKey>, force: bool) -> CommandResult {
    let (slot, path) = &enrolled_slot(context)?;
    if !force && !is_client_accepted_by_any_host(slot, path, &hosts)? {
        return Err(Failure::new(format!(
            "No host at {} both has one of these keys and accepts this client. Nothing was changed.",
            slot.display_addresses()
        ))
        .next("check the value of --trust, and --slot. If the host is down, or another machine responds at its address, \
         add --force."));
    }
    let (count, added, removed) = replace_pinned_hosts(path, hosts)?;
    let sentence = format!(
        "This client trusts {count} host key(s): {added} new, {removed} removed.\nNext: restart the programs that use slot {}.",
        slot.id
    );
    Ok(Output::message(sentence, json!({ "hosts": count, "added": added, "removed": removed })))
}

/// Returns whether one of the slot's hosts presents one of these TLS keys and accepts this client. This guards against
/// pinning another token's keys, which would lock the client out.
fn is_client_accepted_by_any_host(
    slot: &RemoteSlot,
    path: &Path,
    hosts: &[PublicKey],
) -> Result<bool, Failure> {
    let mut identity = read_client_identity(path)?;
    identity.hosts = hosts.to_vec();
    let mut trial = tempfile::NamedTempFile::new_in(parent_directory(path)).map_err(map_write_error(path))?;
    trial.write_all(identity.pem().as_bytes()).map_err(map_write_error(path))?;
    let slot = RemoteSlot { identity: Some(trial.path().to_owned()), ..slot.clone() };
    Ok(hosts::probe_all_hosts(&slot).into_iter().any(|(_, answer)| answer.is_ok()))
}

/// Returns the selected remote slot and the path of its client identity file.
fn enrolled_slot(context: &mut Context) -> Result<(RemoteSlot, PathBuf), Failure> {
    let slot = context.remote_slot()?.and_then(|slot| slot.identity.clone().map(|path| (slot, path)));
    slot.ok_or_else(|| {
        Failure::new(format!("Slot {} is not configured with remote hosts.", context.slot_id()))
            .next("select a slot with --slot; `strongroom slot list` shows the configured slots.")
    })
}

fn read_client_identity(path: &Path) -> Result<ClientIdentity, Failure> {
    ClientIdentity::read(path).map_err(|error| Failure::new(format!("{error}.")))
}

/// Replaces the pinned host keys in the identity file. Returns the total, added and removed counts.
fn replace_pinned_hosts(path: &Path, hosts: Vec<PublicKey>) -> Result<(usize, usize, usize), Failure> {
    let mut identity = read_client_identity(path)?;
    let added = hosts.iter().filter(|key| !identity.hosts.contains(key)).count();
    let removed = identity.hosts.iter().filter(|key| !hosts.contains(key)).count();
    identity.hosts = hosts;
    write_identity_file(path, &identity)?;
    Ok((identity.hosts.len(), added, removed))
}

const MAX_INPUT_BYTES: usize = 1 << 20;

/// Returns the enrolment line or host key line that the user pasted: the arguments joined by spaces, or standard input
/// if the only argument is `-`.
fn read_pasted_text(arguments: &[String]) -> Result<String, Failure> {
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
        // The enrolment line itself is ASCII, so lossy decoding of the surrounding text is harmless.
        Ok(_) => {
            return Ok(strongroom_base::text::text(&bytes)
                .unwrap_or_else(|_| String::from_utf8_lossy(&bytes).replace('\0', "")));
        }
    };
    Err(Failure::usage(format!("Standard input {problem}."))
        .next("pass the line that the host printed on standard input, or as an argument."))
}
