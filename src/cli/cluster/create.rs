//! `strongroom cluster create`: sets this host up as the first member of a cluster with a managed etcd.
//!
//! The steps are the configuration, the token, its first user, its membership, etcd's first generation, and the service.
//! Each is skipped if it is done, so the command can be interrupted and run again.

use super::new_host::{self, HostArguments};
use crate::context::{Context, LocalLogin, Run};
use crate::init::{self, NewToken, TokenOptions};
use crate::output::{CommandResult, Failure, Output, failure};
use crate::{ignored, wording};
use serde_json::json;
use strongroom_admin::cluster::name_or_hostname;
use strongroom_base::error::Error;
use strongroom_base::hint::Hint;
use strongroom_crypto::Secret;
use strongroom_daemon::setup::{HostSetup, map_invalid_name_error};
use strongroom_managed::layout::EtcdLayout;
use strongroom_model::Id;
use strongroom_model::config::{ResetPolicy, is_same_host};
use strongroom_model::token::Role;
use strongroom_token::{Access, Member, Token};

/// Start a cluster on this host: create its token and configuration, and start the service, which runs etcd.
///
/// A new token is created as by `strongroom init`. If the slot has a token, an officer logs in, and its users and keys
/// become those of the cluster. An interrupted command can be run again.
#[derive(clap::Args)]
#[group(skip)]
pub(crate) struct ClusterCreate {
    /// This host's name among the members [default: the host's].
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    host: HostArguments,
    #[command(flatten)]
    token: TokenOptions,
}

/// The credentials with which a token becomes a member. They are all read before anything changes.
pub(super) enum Founder {
    New(NewToken),
    Existing {
        officer: LocalLogin,
        /// The first user's password, if an interrupted run has created only the officer.
        user_password: Option<Secret>,
    },
}

impl Run for ClusterCreate {
    fn run(&self, context: &mut Context) -> CommandResult {
        let mut host = new_host::prepare(context, &self.host.options())?;
        host.refuse_external_etcd()?;
        let token = context.token()?;
        let has_token = token.file_exists();
        let member = if has_token { self.find_own_member(context, &host)? } else { None };
        let name =
            member.as_ref().map_or_else(|| name_or_hostname(self.name.clone()), |own| own.name.clone());
        let address = host.check_address(&name)?;
        let founder = member.is_none().then(|| read_credentials(&self.token, context, &host)).transpose()?;
        for option in ["--label", "--reset-policy", "--reset-threshold"] {
            ignored::warn_unless_used(!has_token, option, "the token exists already");
        }

        host.write_configuration()?;
        founder.iter().try_for_each(|founder| {
            found_cluster(context, founder, &|access| token.create_cluster(access, &name))
        })?;
        let own = found_first_generation(token, &host)?;
        let started = new_host::start(context, &mut host)?;

        let (info, next) = (token.info()?, list_next_commands(token)?);
        let mut lines = vec![match founder {
            Some(_) => {
                format!("{name} is the first host of the cluster of token {}, at {address}.", info.label)
            }
            None => format!("{name} is a host of the cluster of token {}, at {address}.", info.label),
        }];
        if !has_token {
            lines.extend([describe_users(token, &host)?, wording::format_seal_advice(&host.slot.seal)]);
        }
        lines.push(format!("The configuration is {}.", host.config_path().display()));
        let mut message = Hint::from_lines([lines.join("\n").into(), started.describe(), "Next:".into()]);
        for (command, purpose) in next {
            message += Hint::indented(command) + format!("  # {purpose}");
        }
        let data = json!({
            "name": name, "peer": own.to_string(), "address": address.to_string(), "label": info.label,
            "serial": info.serial, "config": host.config_path().to_string_lossy(), "service": started.to_json(),
            "next": next.iter().map(|(command, _)| command).collect::<Vec<_>>(),
        });
        Ok(Output::message(message, data))
    }
}

impl ClusterCreate {
    /// Returns this host's member if the token is in a cluster already. Fails unless this command may go on with it.
    fn find_own_member(&self, context: &mut Context, host: &HostSetup) -> Result<Option<Member>, Failure> {
        let token = context.require_ready_token()?;
        let Some(own) = strongroom_daemon::setup::find_own_member(token)? else { return Ok(None) };
        if host.cluster_before().is_none() && !EtcdLayout::of_token(token.path()).directory().exists() {
            return Err(failure!(
                "The token {} is a member of a cluster, but its slot has no [slot.cluster]; nothing was changed.",
                token.path().display()
            )
            .hint("put that section back. `strongroom cluster migrate` then moves the host to the managed etcd."));
        }
        match &self.name {
            Some(name) if !is_same_host(name, &own.name) => {
                Err(failure!("This host is a member already, as {}; nothing was changed.", own.name)
                    .hint("omit --name: a member cannot be renamed. --advertise changes its address."))
            }
            _ => Ok(Some(own)),
        }
    }
}

pub(super) fn read_credentials(
    options: &TokenOptions,
    context: &mut Context,
    host: &HostSetup,
) -> Result<Founder, Failure> {
    let token = context.token()?;
    if !token.file_exists() {
        return options.read_passwords(context).map(Founder::New);
    }
    let lacks_user = host.is_configured()
        && token.users()?.len() == 1
        && !matches!(token.reset_policy()?, ResetPolicy::Quorum { .. })
        && init::can_read_user_password(&context.options.identity);
    let officer = context.log_in_officer(lacks_user)?;
    let user_password = lacks_user.then(|| init::read_user_password(context)).transpose()?;
    Ok(Founder::Existing { officer, user_password })
}

/// Creates what the token lacks, and calls `create_cluster` with the officer's login.
pub(super) fn found_cluster(
    context: &mut Context,
    founder: &Founder,
    create_cluster: &dyn Fn(Access<'_>) -> Result<(), Error>,
) -> Result<(), Failure> {
    let token = context.token()?;
    let become_member = |access: Access<'_>| create_cluster(access).map_err(map_invalid_name_error);
    match founder {
        Founder::New(new) => new.create(context, become_member),
        Founder::Existing { officer, user_password } => {
            if let Some(password) = user_password {
                token.create_user(officer.access(), &context.slot()?.default_user, Role::User, password)?;
            }
            become_member(officer.access())
        }
    }
}

/// Founds etcd if this host is the only member, and has none. Returns the member's id.
pub(super) fn found_first_generation(token: &Token, host: &HostSetup) -> Result<Id, Failure> {
    // A host with other members may have lost its state, and must wait until they add it to their etcd again.
    let own = token.member_id()?.ok_or(Error::GeneralError)?;
    if !host.has_generation(own)? && token.members()?.len() == 1 {
        host.found(own)?;
    }
    Ok(own)
}

fn describe_users(token: &Token, host: &HostSetup) -> Result<String, Failure> {
    let (officer, user) = (&host.slot.default_officer, &host.slot.default_user);
    Ok(match token.user(user)? {
        Some(_) => format!("The user {user} owns and uses keys, and the officer {officer} manages users."),
        None => format!(
            "The first officer is {officer}. With reset policy quorum, the officers come before the first user."
        ),
    })
}

/// Returns the commands to suggest, each with its purpose.
fn list_next_commands(token: &Token) -> Result<[(&'static str, &'static str); 3], Failure> {
    let first = match token.users()?.iter().any(|user| user.role == Role::User) {
        true => ("strongroom key create signing", "creates a key"),
        false => ("strongroom user create NAME --role CO", "adds an officer; --role CU adds a user"),
    };
    Ok([
        first,
        ("strongroom cluster invite NAME", "adds a host; three hosts tolerate one failure"),
        ("strongroom client invite NAME", "adds a client"),
    ])
}
