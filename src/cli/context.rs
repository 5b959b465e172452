//! The state shared by commands: global options, configuration, the library, sessions and the logged-in user.
//!
//! An administrative request is executed where the slot's token is: in this process, or at a service.

#[cfg(unix)]
mod between_commands;
#[cfg(unix)]
mod local;
mod members;
mod requesting;
#[cfg(windows)]
mod windows;

use crate::identity::{self, IdentityOptions};
use crate::ignored::{self, CommandLine};
use crate::output::CommandResult;
#[cfg(unix)]
pub(crate) use local::{LocalLogin, build_unusable_token_error};
pub(crate) use members::{MemberHost, TargetHost};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use strongroom_base::codec::Field;
use strongroom_base::error::Error;
use strongroom_base::notices::queue_token_notice;
use strongroom_client::admin::{Session, retry_while_hung};
use strongroom_crypto::Secret;
use strongroom_model::config::{Config, Durability, RemoteSlot};
use strongroom_model::second_factor::Credential;
use strongroom_model::token::{Role, UserListing};
use strongroom_operations::connection::build_connection_error;
use strongroom_protocol::admin::envelope::Sink;
use strongroom_protocol::admin::report::{Failure, Report};
use strongroom_protocol::admin::requests::{self, AdminRequest, Effect, RequestKind, Right};
#[cfg(windows)]
use windows as local;

/// Options of every command.
#[derive(clap::Args, Clone, Default)]
#[command(next_help_heading = "Every command")]
pub(crate) struct Options {
    /// The configuration file (default: as the library finds it).
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Use a token of the drop-in for SoftHSM2: its label, serial number or directory.
    #[cfg_attr(
        unix,
        arg(long, global = true, value_name = "TOKEN", conflicts_with = "config", hide_short_help = true)
    )]
    #[cfg_attr(windows, arg(skip))]
    pub(crate) softhsm2_token: Option<PathBuf>,
    /// The slot's number [default: 0].
    #[arg(long, global = true, value_name = "NUMBER")]
    pub(crate) slot: Option<u64>,
    /// Print the output as JSON: {"error_code":0,"data":...}.
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// In a cluster, where a change must be stored before this command ends: in this host's file, or also in etcd
    /// (`quorum`) [default: as the configuration says].
    #[arg(long, global = true, value_name = "WHERE", value_parser = ["local", "quorum"], hide_short_help = true)]
    pub(crate) durability: Option<String>,
    /// On a client, use only the host with this name or address, even if it is draining or out of sync [default: the
    /// best host].
    #[arg(long = "member", global = true, value_name = "HOST", hide_short_help = true)]
    pub(crate) at_member: Option<String>,
    #[command(flatten)]
    pub(crate) identity: IdentityOptions,
}

/// The state shared by commands. It lives as long as the process, so in interactive mode a login persists between
/// commands.
pub(crate) struct Context {
    pub(crate) options: Options,
    pub(crate) interactive: bool,
    /// The running command and its arguments.
    pub(crate) line: Arc<CommandLine>,
    /// Whether the command's result goes to standard output, so that a report would become part of it.
    pub(crate) omits_report: bool,
    /// Whether the command runs under `approval request`. It must then write no file, and ask for no new secret.
    pub(crate) is_requesting: bool,
    /// The remote sessions whose hosts know of that.
    requesting_sessions: Vec<Rc<Session>>,
    config: Option<Config>,
    /// The `--durability` value that was applied when the configuration was loaded. It cannot change afterwards, even
    /// in interactive mode.
    durability: Option<String>,
    local_state: local::LocalState,
    /// The open sessions. Each has a separate login.
    sessions: Vec<(SessionKey, Rc<Session>)>,
    /// The login that the current command's administrative requests use.
    administrator: Option<LoggedIn>,
    /// The user who is logged in on each remote slot between the commands of interactive mode.
    #[cfg(unix)]
    remote_logins: std::collections::BTreeMap<u64, String>,
    /// The slots and names of the users who have changed their own password in interactive mode.
    #[cfg(unix)]
    changed_passwords: std::collections::BTreeSet<(u64, String)>,
    /// The login password supplied for the current command. Always `None` in interactive mode, which does not retain
    /// passwords.
    pub(crate) password: Option<Secret>,
}

/// A slot ID, and the host that `--member` names.
type SessionKey = (u64, Option<String>);

/// A logged-in user on a local or remote slot.
#[derive(Clone)]
pub(crate) struct LoggedIn {
    pub(crate) session: Rc<Session>,
    pub(crate) user: UserListing,
    /// The password supplied for this command, with the user's second factor if there is one. `None` if the login is from
    /// an earlier command; callers that need the password must then prompt for it.
    pub(crate) password: Option<Secret>,
}

impl Context {
    pub(crate) fn new(options: Options) -> Context {
        Context {
            durability: options.durability.clone(),
            options,
            interactive: false,
            line: Arc::default(),
            omits_report: false,
            is_requesting: false,
            requesting_sessions: Vec::new(),
            config: None,
            local_state: local::LocalState::default(),
            sessions: Vec::new(),
            administrator: None,
            #[cfg(unix)]
            remote_logins: Default::default(),
            #[cfg(unix)]
            changed_passwords: Default::default(),
            password: None,
        }
    }

    pub(crate) fn config(&mut self) -> Result<&Config, Failure> {
        #[cfg(unix)]
        if let (None, Some(token)) = (&self.config, &self.options.softhsm2_token) {
            self.set_config(crate::softhsm2::configure_token(token)?);
        }
        if self.config.is_none() {
            let config = match &self.options.config {
                Some(path) => Config::read(path),
                None => Config::load(None),
            };
            let config = config.map_err(|error| {
                Failure::new("The configuration cannot be used.").caused_by(error).hint(
                    "correct the configuration, or specify another with --config; `strongroom doctor` shows which \
                     file is read.",
                )
            })?;
            self.set_config(config);
        }
        self.config.as_ref().ok_or_else(|| Error::GeneralError.into())
    }

    /// Uses this configuration instead of reading the file. No token may have been opened yet.
    pub(crate) fn set_config(&mut self, mut config: Config) {
        self.durability = self.options.durability.clone().or(self.durability.take());
        for cluster in config.slots.iter_mut().filter_map(|slot| slot.cluster.as_mut()) {
            match self.durability.as_deref() {
                Some("local") => cluster.durability = Durability::Local,
                Some(_) => cluster.durability = Durability::Quorum,
                None => {}
            }
        }
        self.config = Some(config);
    }

    /// Discards the command's password, and queues a warning for each global option that had no effect.
    pub(crate) fn end_command(&mut self) {
        self.administrator = None;
        let is_used = self.sessions.iter().any(|(key, _)| *key == self.session_key());
        ignored::warn_unless_used(is_used, "--member", "this command has not asked a single host");
        self.check_durability();
    }

    /// Queues a warning if the user passed `--durability` but it had no effect on the command.
    fn check_durability(&self) {
        let (Some(wanted), Some(config)) = (&self.options.durability, &self.config) else { return };
        let is_clustered =
            config.slots.iter().any(|slot| slot.id == self.slot_id() && slot.cluster.is_some());
        let (is_used, reason) = match is_clustered {
            true => (
                self.durability.as_ref() == Some(wanted),
                "durability can only be set when interactive mode starts",
            ),
            false => {
                (wanted == "local", "this slot has no [slot.cluster], so changes are stored on one host only")
            }
        };
        ignored::warn_unless_used(is_used, "--durability", reason);
    }

    /// Returns the slot ID from `--slot`, which defaults to 0.
    pub(crate) fn slot_id(&self) -> u64 {
        self.options.slot.unwrap_or(0)
    }

    /// Returns the slot's configuration if it is a remote slot.
    pub(crate) fn remote_slot(&mut self) -> Result<Option<RemoteSlot>, Failure> {
        let id = self.slot_id();
        Ok(self.config()?.remote.iter().find(|slot| slot.id == id).cloned())
    }

    /// Returns whether the configuration has been read, and the slot is remote.
    pub(crate) fn has_loaded_remote_slot(&self) -> bool {
        self.config.iter().flat_map(|config| &config.remote).any(|slot| slot.id == self.slot_id())
    }

    /// Finalizes the library, which first flushes aggregated login events to the audit log.
    pub(crate) fn close(&mut self) {
        self.administrator = None;
        self.sessions.clear();
        self.password = None;
        self.local_state.close();
    }

    /// Returns a read-write session on the slot, whether local or remote.
    pub(crate) fn session(&mut self) -> Result<Rc<Session>, Failure> {
        let session = self.find_or_open_session()?;
        self.extend_requesting_to(&session).map(|()| session)
    }

    fn find_or_open_session(&mut self) -> Result<Rc<Session>, Failure> {
        let remote = self.remote_slot()?;
        // For a local slot, call `open_local_session` even if a session is cached, because it checks that the token is
        // still usable. The call does not open a PKCS#11 session.
        let local_session = remote.is_none().then(|| self.open_local_session()).transpose()?;
        self.sessions.retain(|(_, session)| !session.is_closed());
        if let Some(session) = self.open_session() {
            return Ok(session);
        }
        let session = match remote {
            Some(_) if self.options.durability.is_some() => {
                return Err(Failure::usage("--durability applies only to a local token.")
                    .hint("omit --durability: the service's configuration determines durability."));
            }
            Some(remote) => match &self.options.at_member {
                Some(member) => members::connect_to_member(&remote, member)?,
                None => retry_while_hung(|| Session::connect(&remote))
                    .map_err(|cause| build_connection_error(&remote, &cause))?
                    .into(),
            },
            None => local_session.ok_or(Error::GeneralError)?.into(),
        };
        self.sessions.push((self.session_key(), Rc::clone(&session)));
        Ok(session)
    }

    fn session_key(&self) -> SessionKey {
        (self.slot_id(), self.options.at_member.clone())
    }

    /// Returns the slot's session if it is open already.
    pub(crate) fn open_session(&self) -> Option<Rc<Session>> {
        let open =
            self.sessions.iter().find(|(key, session)| *key == self.session_key() && !session.is_closed());
        open.map(|(_, session)| Rc::clone(session))
    }

    /// Returns the user who is already logged in, from an earlier command in interactive mode.
    pub(crate) fn logged_in_user(&mut self) -> Result<Option<UserListing>, Failure> {
        Ok(self.open_session().map(|session| session.current_user()).transpose()?.flatten())
    }

    /// Logs in the user named by the command-line options. If `needed` is set, the user must have that role.
    pub(crate) fn log_in(&mut self, needed: Option<Role>) -> Result<LoggedIn, Failure> {
        self.log_in_and_check_options(needed, false, None)
    }

    /// Logs in, and queues a warning for each login option that had no effect.
    ///
    /// Set `new_password` if the command assigns a password to another user. `--password-file` and `--password-fd` then
    /// supply that new password, not the login password. `request` is the administrative request that the login is for.
    fn log_in_and_check_options(
        &mut self,
        needed: Option<Role>,
        new_password: bool,
        request: Option<&RequestKind>,
    ) -> Result<LoggedIn, Failure> {
        let login = identity::log_in(self, needed, new_password, request)?;
        let UserListing { name, role } = &login.user;
        // Check the parsed global `--role` here. `user create` has a different option with the same name, so the raw
        // command line does not show which of the two was passed.
        if self.options.identity.role.is_some_and(|given| Role::from(given) != *role) {
            ignored::warn_unless_used(
                false,
                "--role",
                &format!("this command runs as {name}, who is {}", identity::role_description(*role)),
            );
        }
        let is_from_pin = identity::pin_from_env("STRONGROOM_PIN").is_some_and(|(pin_name, password)| {
            let used = login.password.as_ref().map(|used| Secret::from(Credential::parse(used).password));
            pin_name.is_none_or(|pin_name| pin_name == *name) && used == Some(password)
        });
        for (option, is_for_login) in [
            ("--password-file", !new_password),
            ("--password-fd", !new_password),
            ("--officer-password-file", *role == Role::Officer),
            ("--officer-password-fd", *role == Role::Officer),
        ] {
            ignored::warn_unless_used(
                !(is_from_pin && is_for_login),
                option,
                "STRONGROOM_PIN takes precedence",
            );
        }
        Ok(login)
    }

    /// Calls `find` to search for objects, and returns the session with the result. If no credentials are available,
    /// tries without a login first, and logs in only if that search fails.
    pub(crate) fn find<T>(
        &mut self,
        find: impl Fn(&Session) -> Result<T, Failure>,
    ) -> Result<(Rc<Session>, T), Failure> {
        let session = self.session()?;
        if session.current_user()?.is_none()
            && !self.options.identity.has_credentials()
            && self.terminal().is_none()
            && let Ok(found) = find(&session)
        {
            return Ok((session, found));
        }
        let session = self.log_in(None)?.session;
        let found = find(&session)?;
        Ok((session, found))
    }

    /// Logs in a crypto user and returns the session.
    pub(crate) fn user_session(&mut self) -> Result<Rc<Session>, Failure> {
        Ok(self.log_in(Some(Role::User))?.session)
    }

    /// Like [`Context::user_session`], but also accepts an officer who is logged in, or whom an option names.
    pub(crate) fn user_or_officer_session(&mut self) -> Result<Rc<Session>, Failure> {
        let named = match self.options.identity.user.clone() {
            Some(name) => self.session()?.user(name).ok().flatten().map(|user| user.role),
            None => self.options.identity.role.map(Role::from),
        };
        match self.logged_in_user()?.map(|user| user.role).or(named) {
            Some(Role::Officer) => Ok(self.log_in(Some(Role::Officer))?.session),
            _ => self.user_session(),
        }
    }
}

impl Context {
    /// Executes a request, after a login if it needs one, and queues its notices.
    pub(crate) fn administer<R: AdminRequest>(&mut self, request: R) -> Result<R::Reply, Failure> {
        self.administer_streaming(request, &mut |_| Ok(()))
    }

    /// Like [`Context::administer`], and passes the request's chunks to `sink`. They come from the host, so they must be
    /// escaped before they are printed. An error of `sink` ends the request, unless that is a change.
    pub(crate) fn administer_streaming<R: AdminRequest>(
        &mut self,
        request: R,
        sink: Sink<'_>,
    ) -> Result<R::Reply, Failure> {
        #[cfg(unix)]
        if self.remote_slot()?.is_none() {
            self.require_ready_token()?;
        }
        self.administer_damaged(request, sink)
    }

    /// Like [`Context::administer_streaming`], but a local token may be damaged.
    pub(crate) fn administer_damaged<R: AdminRequest>(
        &mut self,
        request: R,
        sink: Sink<'_>,
    ) -> Result<R::Reply, Failure> {
        let arguments = requests::encode(&request);
        self.run_where_requested(|context| context.administer_encoded(R::KIND, arguments.clone(), &mut *sink))
    }

    fn administer_encoded<T: Field>(
        &mut self,
        kind: &'static RequestKind,
        arguments: Vec<u8>,
        sink: Sink<'_>,
    ) -> Result<T, Failure> {
        let is_remote = self.remote_slot()?.is_some();
        let session = match kind.right {
            Right::Anybody if is_remote => Some(self.session()?),
            _ if is_remote || kind.needs_local_login => Some(self.authorize_request(kind, false)?.session),
            _ => self.open_session(),
        };
        let mut sink_failure = None;
        let mut sink = |chunk: &[u8]| match sink(chunk) {
            Err(failure) if kind.effect == Effect::Reads => {
                sink_failure = Some(failure);
                Err(Failure::reported())
            }
            _ => Ok(()),
        };
        let result = match session.as_ref().and_then(|session| session.connection()) {
            Some(connection) => accept_report(connection.administer(kind, arguments, &mut sink)),
            None => self.administer_locally(kind, &arguments, session.as_deref(), &mut sink),
        };
        sink_failure.map_or(result, Err)
    }

    /// Logs in whoever may send the request `R`, for a command that must do so before it prompts. The command's later
    /// requests use the same login. If `new_password` is set, `--password-file` and `--password-fd` supply the new password
    /// of another user, not that of the login.
    pub(crate) fn authorize<R: AdminRequest>(&mut self, new_password: bool) -> Result<LoggedIn, Failure> {
        self.authorize_request(R::KIND, new_password)
    }

    fn authorize_request(
        &mut self,
        kind: &'static RequestKind,
        new_password: bool,
    ) -> Result<LoggedIn, Failure> {
        let session = self.session()?;
        if let Some(login) = self.administrator.as_ref().filter(|login| Rc::ptr_eq(&login.session, &session))
        {
            return Ok(login.clone());
        }
        let needed = match kind.right {
            Right::OwnAccount => None,
            Right::ReadStatus | Right::ReadLog => Some(Role::Auditor),
            _ => Some(Role::Officer),
        };
        let login = self.log_in_and_check_options(needed, new_password, Some(kind))?;
        Ok(self.administrator.insert(login).clone())
    }
}

/// Queues the notices of a report, and returns its result.
pub(crate) fn accept_report<T>(report: Report<T>) -> Result<T, Failure> {
    report.notices.into_iter().for_each(|notice| queue_token_notice(notice, None));
    report.result
}

/// The interface that every command implements.
pub(crate) trait Run {
    fn run(&self, context: &mut Context) -> CommandResult;
}
