//! `strongroom cluster`: activates and describes the token, and dispatches the cloning and membership commands.

use crate::cluster::clone;
use crate::cluster::membership::{self, etcd_config};
use crate::context::{Context, Run};
use crate::output::{CommandResult, Failure, Output};
use crate::progress::Progress;
use crate::status::local::show_local_status;
use crate::wording;
use serde_json::json;
use strongroom_admin::cluster::managed_etcd::build_control_error;
use strongroom_admin::cluster::{build_replication_error, map_not_a_member_error};
use strongroom_base::error::{Code, Error};
use strongroom_base::hint::hint;
use strongroom_base::notices::queue_notice;
use strongroom_crypto::Secret;
use strongroom_daemon::setup::parse_advertised_address;
use strongroom_managed::control::{ControlClient, ControlError};
use strongroom_model::config::{Address, ResetPolicy};
use strongroom_replication::ReplicationError;
use strongroom_replication::compare::{ResyncError, resync};
use strongroom_token::Token;

#[derive(clap::Subcommand)]
pub(crate) enum ClusterCommand {
    /// Make a token with an officer and no user. Needs no login; works once.
    Activate {
        /// The token's label, which programs show; at most 32 bytes.
        #[arg(long, default_value = "strongroom", value_parser = parse_token_label)]
        label: String,
        /// What a password reset does to the user's keys. Cannot be changed later [default: `reset_policy` in the
        /// configuration, or `keeps`].
        #[arg(long, value_enum, value_name = "POLICY")]
        reset_policy: Option<ResetPolicyOption>,
        /// With `quorum`: the number of officers needed to reset a password [default: 2].
        #[arg(long, value_name = "NUMBER", requires = "reset_policy", value_parser = build_threshold_parser())]
        reset_threshold: Option<u32>,
    },
    /// Show information about the token. Needs no login.
    Info,
    Clone(clone::Clone),
    #[command(flatten)]
    Members(membership::MembershipCommand),
}

#[derive(Clone, Copy, clap::ValueEnum)]
pub(crate) enum ResetPolicyOption {
    /// Any officer can reset a password; the keys are kept.
    Keeps,
    /// Several officers reset a password together; the keys are kept.
    Quorum,
    /// Any officer can reset a password; the user's private keys are destroyed.
    Destroys,
}

pub(crate) fn build_threshold_parser() -> clap::builder::RangedI64ValueParser<u32> {
    let (min, max) = ResetPolicy::QUORUM_THRESHOLD_RANGE.into_inner();
    clap::value_parser!(u32).range(i64::from(min)..=i64::from(max))
}

/// Builds the password reset policy from `--reset-policy` and `--reset-threshold`. Returns `None` if neither was
/// specified.
pub(crate) fn build_reset_policy(
    name: Option<ResetPolicyOption>,
    threshold: Option<u32>,
) -> Result<Option<ResetPolicy>, Failure> {
    match (name, threshold) {
        (Some(ResetPolicyOption::Quorum), number) => {
            let threshold = number.unwrap_or(*ResetPolicy::QUORUM_THRESHOLD_RANGE.start());
            Ok(Some(ResetPolicy::Quorum { threshold }))
        }
        (_, Some(_)) => Err(Failure::usage("--reset-threshold applies only to --reset-policy quorum.")
            .hint("omit --reset-threshold, or use --reset-policy quorum.")),
        (Some(ResetPolicyOption::Keeps), None) => Ok(Some(ResetPolicy::Keeps)),
        (Some(ResetPolicyOption::Destroys), None) => Ok(Some(ResetPolicy::Destroys)),
        (None, None) => Ok(None),
    }
}

/// Validates a token label: `C_GetTokenInfo` allows 32 bytes.
pub(crate) fn parse_token_label(text: &str) -> Result<String, String> {
    if text.len() <= 32 { Ok(text.to_owned()) } else { Err("a label must be at most 32 bytes long".into()) }
}

/// Warns if the label contains a colon, which NSS treats as a separator.
pub(crate) fn warn_about_colon(label: &str) {
    if label.contains(':') {
        let sentence = "Firefox and other NSS programs cannot find certificates by name in a token whose label contains a colon.";
        queue_notice(sentence.to_owned());
    }
}

impl Run for ClusterCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            ClusterCommand::Activate { label, reset_policy, reset_threshold } => {
                activate(context, label, build_reset_policy(*reset_policy, *reset_threshold)?)
            }
            ClusterCommand::Info => show_local_status(context),
            ClusterCommand::Clone(command) => command.run(context),
            ClusterCommand::Members(command) => command.run(context),
        }
    }
}

/// Initialises the token with its first officer's password.
pub(crate) fn initialize_token(
    context: &mut Context,
    label: &str,
    policy: ResetPolicy,
    password: &Secret,
) -> Result<&'static Token, Failure> {
    let (slot, token) = (context.slot()?, context.token()?);
    token.initialize_with_policy(password, label, policy).map_err(|error| {
        error.explain(|code| match code {
            Code::PinLenRange => wording::build_password_length_error(slot.min_pin_length),
            _ => code.into(),
        })
    })?;
    warn_about_colon(label);
    Ok(token)
}

fn activate(context: &mut Context, label: &str, policy: Option<ResetPolicy>) -> CommandResult {
    let slot = context.slot()?;
    context.ensure_no_token()?;
    let password = context.options.identity.read_activation_password(&slot)?;
    let policy = policy.unwrap_or(slot.reset_policy);
    activate_without_user(context, label, policy, &password)
}

/// Initialises the token with one officer and no crypto user. The returned output tells the operator which users to
/// create next.
pub(crate) fn activate_without_user(
    context: &mut Context,
    label: &str,
    policy: ResetPolicy,
    password: &Secret,
) -> CommandResult {
    let slot = context.slot()?;
    let token = initialize_token(context, label, policy, password)?;
    let officer = slot.default_officer;
    let first = match policy {
        ResetPolicy::Quorum { threshold } => format!(
            "add officers until there are {threshold} (preferably {}, in case one is lost), then the first crypto \
             user",
            threshold + 1
        ),
        _ => "a second officer and the first crypto user".to_owned(),
    };
    let sentence = hint!(
        "The token {label} is active; its first officer is {officer}.\nNext: {first} \
         (`strongroom user create NAME --role CO|CU`).\n{seal_advice}",
        label,
        officer,
        first,
        seal_advice = wording::format_seal_advice(&slot.seal)
    );
    let data = json!({
        "label": label, "officer": officer, "serial": token.info()?.serial, "reset_policy": wording::describe_reset_policy(policy)
    });
    Ok(Output::message(sentence, data))
}

/// Read all records from etcd again, and send the records that etcd lacks.
#[derive(clap::Args)]
pub(crate) struct Resync {}

impl Run for Resync {
    fn run(&self, context: &mut Context) -> CommandResult {
        let etcd = etcd_config(context)?;
        let token = context.require_ready_token()?;
        let mut progress = Progress::new("records");
        let done = resync(token, &etcd, &mut |done, all| progress.update(done, all));
        progress.finish();
        let done = done.map_err(|unread| match unread {
            ResyncError::Stop(ReplicationError::Local(error)) if error == Error::ActionProhibited => {
                map_not_a_member_error(error)
            }
            ResyncError::Stop(stop) => build_replication_error("The resync did not read all records.", stop),
            ResyncError::Postponed(why) => {
                Failure::new("This host will resync when etcd is reachable again.").because(why).hint(
                    "no action is needed; `strongroom cluster status` shows when etcd is reachable again.",
                )
            }
        })?;
        let by = if done.by_agent { "this host's replication process" } else { "this command" };
        let mut sentence = format!("All records were read again by {by}.");
        if let (Some(taken), Some(sent)) = (done.received, done.sent) {
            sentence += &format!(" Taken: {taken} records. Sent: {sent}.");
        }
        let data = json!({
            "by_agent": done.by_agent, "taken": done.received, "sent": done.sent, "pending": done.pending
        });
        if done.pending > 0 {
            sentence += &format!(" etcd still lacks {} records.", done.pending);
            return Err(Failure::new(sentence)
                .hint("run `strongroom cluster status`, and read this host's last error.")
                .with_output(Output::bytes(Vec::new(), data)));
        }
        Ok(Output::message(sentence, data))
    }
}

/// Reunite hosts that have all moved to new addresses. Needs no login.
///
/// First give each host its new address with `cluster create --advertise`. Then run this on one of them. The hosts prove
/// their keys and sign their own addresses, so a wrong address changes nothing.
#[derive(clap::Args)]
pub(crate) struct Reconnect {
    /// Where the other hosts are now. One address is enough for hosts that already reach each other.
    #[arg(required = true, value_name = "HOST:PORT", value_parser = parse_advertised_address)]
    addresses: Vec<Address>,
}

impl Run for Reconnect {
    fn run(&self, context: &mut Context) -> CommandResult {
        let etcd = etcd_config(context)?;
        let managed = etcd.managed().ok_or_else(|| {
            Failure::new("This cluster has an external etcd, so its hosts do not connect to each other.")
                .hint("if etcd has moved, correct `endpoints` in [slot.cluster], and restart the agent.")
        })?;
        let control = ControlClient::of_token(&managed.token);
        let (mut lines, mut connected, mut errors) = (Vec::new(), Vec::new(), Vec::new());
        for address in &self.addresses {
            match control.reconnect(&address.to_string()) {
                Ok(host) if host.responds && host.error.is_none() => {
                    lines.push(format!("Connected to {} at {address}.", host.name));
                    connected.push(host.name);
                }
                Ok(host) => errors.push(format!(
                    "{} answers at {address}, but not at the address that it publishes, {}.",
                    host.name,
                    host.address.as_deref().unwrap_or("which is not known")
                )),
                Err(ControlError::Failed(reason)) => {
                    errors.push(format!("No member was found at {address}: {reason}."))
                }
                Err(error) => return Err(build_control_error(error)),
            }
        }
        let peers = control.view().map_err(build_control_error)?.peers.into_iter();
        let silent: Vec<String> = peers.filter(|peer| !peer.responds).map(|peer| peer.name).collect();
        if !silent.is_empty() {
            lines.push(format!(
                "No response yet from {}. Name the address of each host that has moved.",
                silent.join(", ")
            ));
        }
        let output =
            Output::message(lines.join("\n"), json!({ "connected": connected, "not_responding": silent }));
        if errors.is_empty() {
            return Ok(output);
        }
        Err(Failure::new(errors.join(" "))
            .hint(
                "check the address, and that the service runs there. On that host, `strongroom cluster create \
                 --advertise ADDRESS` changes the address that it publishes.",
            )
            .with_output(output))
    }
}
