//! What a command works with: the options, the configuration, the library, and the user who is logged in.

use crate::closed;
use crate::identity::{self, Identity};
use crate::login::terminal::{self, Held};
use crate::output::Failure;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use strongroom::config::{Config, Durability, RemoteSlot, SlotConfig};
use strongroom::crypto::Secret;
use strongroom::error::Error;
use strongroom::service::command::{Session, Unreached, User};
use strongroom::session::Library;
use strongroom::store::real_path;
use strongroom::token::{Access, Login, Role, Token};
use strongroom_client::tls::Distrust;

/// Options of every command.
#[derive(clap::Args, Clone, Default)]
#[command(next_help_heading = "Every command")]
pub struct Options {
    /// The configuration file (default: as the library finds it).
    #[arg(long, global = true, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// The slot's number [default: 0].
    #[arg(long, global = true, value_name = "NUMBER")]
    pub slot: Option<u64>,
    /// Answer in JSON: {"error_code":0,"data":...}.
    #[arg(long, global = true)]
    pub json: bool,
    /// In a cluster, where a change must be stored before this command ends: in this host's file, or also in etcd
    /// (`quorum`) [default: as the configuration says].
    #[arg(long, global = true, value_name = "WHERE", value_parser = ["local", "quorum"], hide_short_help = true)]
    pub durability: Option<String>,
    #[command(flatten)]
    pub identity: Identity,
}

/// Lives as long as the process; in the interactive mode a login stays from one command to the next.
pub struct Context {
    pub options: Options,
    pub interactive: bool,
    config: Option<Config>,
    library: Option<&'static Library>,
    /// The sessions that were opened, by the numbers of their slots. Each has a login of its own.
    sessions: Vec<(u64, Rc<Session>)>,
    /// The password that was given for this command. The interactive mode keeps none.
    pub password: Option<Secret>,
    /// The login that this terminal has, once it was looked for.
    terminal: Option<Option<Rc<Held>>>,
}

/// Someone who is logged in on a slot, wherever its token is.
pub struct LoggedIn {
    pub session: Rc<Session>,
    pub user: User,
    /// The password that was given for this command. `None` if the login is from an earlier command: whoever needs the
    /// password itself asks for it.
    pub password: Option<Secret>,
}

/// Someone who is logged in at a token of this process, for commands that need its file.
pub struct Person {
    pub login: Arc<Login>,
    pub session: u64,
    /// As for [`LoggedIn`].
    pub password: Option<Secret>,
}

impl Person {
    /// The login as the token's own functions take it.
    pub fn access(&self) -> Access<'_> {
        Access { login: Some(&self.login), write: true, session: self.session }
    }
}

impl Context {
    pub fn new(options: Options) -> Context {
        Context {
            options,
            interactive: false,
            config: None,
            library: None,
            sessions: Vec::new(),
            password: None,
            terminal: None,
        }
    }

    /// What tells the slot's token from others on this machine.
    pub fn token_name(&mut self) -> Result<String, Failure> {
        if let Some(remote) = self.remote_slot()? {
            return Ok(format!("{}:{}", remote.place(), remote.theirs));
        }
        let path = self.slot()?.path;
        Ok(real_path(&path).unwrap_or(path).display().to_string())
    }

    /// The login that `strongroom login` took for this terminal. The interactive mode has its own.
    pub fn terminal(&mut self) -> Option<Rc<Held>> {
        if self.terminal.is_none() {
            let token = self.token_name().ok().filter(|_| !self.interactive);
            self.terminal = Some(token.and_then(|token| terminal::held(&token)).map(Rc::new));
        }
        self.terminal.clone().flatten()
    }

    /// From now on, only the options, the environment and the person say who acts.
    pub fn ignore_terminal(&mut self) {
        self.terminal = Some(None);
    }

    pub fn config(&mut self) -> Result<&Config, Failure> {
        if self.config.is_none() {
            let config = match &self.options.config {
                Some(path) => Config::read(path),
                None => Config::load(None),
            };
            let mut config = config.map_err(|_| {
                Failure::new("The configuration cannot be used.").next(
                    "correct it, or name another with --config; `strongroom doctor` says which is read.",
                )
            })?;
            for cluster in config.slots.iter_mut().filter_map(|slot| slot.cluster.as_mut()) {
                match self.options.durability.as_deref() {
                    Some("local") => cluster.durability = Durability::Local,
                    Some(_) => cluster.durability = Durability::Quorum,
                    None => {}
                }
            }
            self.config = Some(config);
        }
        self.config.as_ref().ok_or_else(|| Error::GeneralError.into())
    }

    /// The number of the slot that --slot names, or 0.
    pub fn slot_id(&self) -> u64 {
        self.options.slot.unwrap_or(0)
    }

    /// The slot, if its token is at a service.
    pub fn remote_slot(&mut self) -> Result<Option<RemoteSlot>, Failure> {
        let id = self.slot_id();
        Ok(self.config()?.remote.iter().find(|slot| slot.id == id).cloned())
    }

    /// The slot's configuration. Fails if its token is at a service: then only a [`Session`] reaches it.
    pub fn slot(&mut self) -> Result<SlotConfig, Failure> {
        let id = self.slot_id();
        if let Some(remote) = self.remote_slot()? {
            let place = remote.place();
            return Err(Failure::new(format!("The token of slot {id} is at the service {place}.")).next(
                "run this command as the service's account with the service's configuration. Programs use the slot here, \
                 and so do `strongroom key`, `certificate`, `crypto` and `status`.",
            ));
        }
        let config = self.config()?;
        let found = config.slots.iter().find(|slot| slot.id == id).cloned();
        found.ok_or_else(|| {
            Failure::new(format!("There is no slot {id} in the configuration."))
                .next("`strongroom slot list` shows them.")
        })
    }

    /// The initialised library. It ignores the slot's `defaults`, which are for programs: what a command makes is
    /// the same in every slot.
    pub fn library(&mut self) -> Result<&'static Library, Failure> {
        if self.library.is_none() {
            let mut config = self.config()?.clone();
            config.slots.iter_mut().for_each(|slot| slot.defaults = None);
            Library::initialize_with(config)?;
            self.library = Some(Library::current()?);
        }
        self.library.ok_or_else(|| Error::GeneralError.into())
    }

    /// Finalizes the library, which first writes the repeated logins that it only counted so far into the audit log.
    pub fn close(&mut self) {
        self.sessions.clear();
        self.password = None;
        if self.library.take().is_some() {
            let _ = Library::finalize();
        }
    }

    /// The slot's token, initialised or not.
    pub fn token(&mut self) -> Result<&'static Token, Failure> {
        let id = self.slot()?.id;
        Ok(self.library()?.token(id)?)
    }

    /// The slot's token, which is initialised but may be damaged.
    pub fn present_token(&mut self) -> Result<&'static Token, Failure> {
        let token = self.token()?;
        if token.is_made() {
            return Ok(token);
        }
        Err(Failure::new(format!("There is no token yet at {}.", token.path().display()))
            .next(
            "`strongroom init` makes it with an officer and a user, `strongroom cluster activate` with an officer alone. If \
             the token lies elsewhere, bring its folder back instead.",
        ))
    }

    /// Fails if the slot has a token already, or one that cannot be read.
    pub fn must_be_absent(&mut self) -> Result<(), Failure> {
        let token = self.token()?;
        let unusable = |_| {
            Failure::new("There is a token already, and it cannot be used.")
                .next("`strongroom doctor` says why.")
        };
        if token.info().map_err(unusable)?.serial.is_empty() {
            return Ok(());
        }
        Err(Failure::new(format!("The token {} is active already.", token.path().display())).next(
            "nothing. To throw it away with all its keys, use C_InitToken (pkcs11-tool --init-token) and the officer's PIN.",
        ))
    }

    /// The slot's token, which is initialised and can be used.
    pub fn ready_token(&mut self) -> Result<&'static Token, Failure> {
        let token = self.present_token()?;
        token.ready().map_err(|error| unusable(token, error))?;
        Ok(token)
    }

    /// A read-write session on the slot, wherever its token is.
    pub fn session(&mut self) -> Result<Rc<Session>, Failure> {
        let (id, remote) = (self.slot_id(), self.remote_slot()?);
        if remote.is_none() {
            self.ready_token()?;
        }
        self.sessions.retain(|(_, session)| !session.is_over());
        if let Some((_, session)) = self.sessions.iter().find(|(slot, _)| *slot == id) {
            return Ok(Rc::clone(session));
        }
        let session = match remote {
            Some(_) if self.options.durability.is_some() => {
                return Err(Failure::usage("--durability is for a token of this configuration.")
                    .next("leave it out: the service's configuration says when a change is done."));
            }
            Some(remote) => Session::far(&remote).map_err(|why| unreached(&remote, &why))?,
            None => Session::near(self.library()?, id),
        };
        let session = Rc::new(session);
        self.sessions.push((id, Rc::clone(&session)));
        Ok(session)
    }

    /// The user who logged in earlier in the interactive mode.
    pub fn logged_in(&mut self) -> Result<Option<User>, Failure> {
        let id = self.slot_id();
        match self.sessions.iter().find(|(slot, session)| *slot == id && !session.is_over()) {
            Some((_, session)) => Ok(session.logged_in()?),
            None => Ok(None),
        }
    }

    /// Logs in the user whom the options name, who has to be of the role that is needed.
    pub fn log_in(&mut self, needed: Option<Role>) -> Result<LoggedIn, Failure> {
        identity::log_in(self, needed, false)
    }

    /// Finds what everybody may see. Somebody logs in if their password is at hand, or if nobody else sees it.
    pub fn find<T>(
        &mut self,
        find: impl Fn(&Session) -> Result<T, Failure>,
    ) -> Result<(Rc<Session>, T), Failure> {
        let session = self.session()?;
        if session.logged_in()?.is_none()
            && !self.options.identity.is_at_hand()
            && self.terminal().is_none()
            && let Ok(found) = find(&session)
        {
            return Ok((session, found));
        }
        let session = self.log_in(None)?.session;
        let found = find(&session)?;
        Ok((session, found))
    }

    /// The session of a crypto user, who is logged in.
    pub fn user_session(&mut self) -> Result<Rc<Session>, Failure> {
        Ok(self.log_in(Some(Role::User))?.session)
    }

    /// Logs in at a token of this process.
    fn person(&mut self, needed: Option<Role>, new_password: bool) -> Result<Person, Failure> {
        let id = self.slot()?.id;
        let LoggedIn { session, password, .. } = identity::log_in(self, needed, new_password)?;
        let login = self.library()?.logged_in(id)?.ok_or(Error::UserNotLoggedIn)?;
        Ok(Person { login, session: session.handle()?, password })
    }

    /// Logs in an officer. With `new_password`, --password-file and --password-fd hold the password that the
    /// command gives to another user, not the officer's own.
    pub fn officer(&mut self, new_password: bool) -> Result<Person, Failure> {
        self.person(Some(Role::Officer), new_password)
    }

    /// Logs in a crypto user.
    pub fn crypto_user(&mut self) -> Result<Person, Failure> {
        self.person(Some(Role::User), false)
    }

    /// Logs in the user whom the options name, of either role.
    pub fn anyone(&mut self) -> Result<Person, Failure> {
        self.person(None, false)
    }
}

/// The failure for a token that cannot be opened or read. The library's log has the reasons.
pub fn unusable(token: &Token, error: Error) -> Failure {
    if let Some((found, next)) = closed::refused(token.path()) {
        return Failure::new(format!("{found}.")).next(next);
    }
    let next = match error {
        Error::DeviceError => error.remedy(),
        _ => "`strongroom doctor` looks at its file and its seal key.",
    };
    Failure::new(format!("The token {} cannot be used.", token.path().display())).next(next)
}

/// The failure for a service that gives no session.
pub fn unreached(slot: &RemoteSlot, why: &Unreached) -> Failure {
    let (id, place) = (slot.id, slot.place());
    match why {
        Unreached::NoService(error) if slot.is_at_hosts() => {
            let next = match (Distrust::of(error), error.kind()) {
                (Some(Distrust::UnknownHost), _) => {
                    "if it is new in the cluster, `strongroom enroll --update`; else look at who has this address."
                }
                (Some(Distrust::NoToken), _) => "correct `service` and `service_slot` in the configuration.",
                (Some(_), _) => "enrol it anew: `strongroom serve enroll` on one of the hosts.",
                (None, ErrorKind::InvalidInput) => "let this account read the file, or enrol this machine anew.",
                (None, _) => "look at the way there, and whether `strongroom serve` runs with `listen` in [service].",
            };
            Failure::new(format!("The token of slot {id} cannot be reached at {place}: {error}.")).next(next)
        }
        Unreached::TurnedAway if slot.is_at_hosts() => Failure::new(format!("The service at {place} hung up."))
            .next("its log says why: there may be too many connections."),
        Unreached::NoService(error) if error.kind() == ErrorKind::PermissionDenied => Failure::new(format!(
            "This account may not connect to the service {place}, which has the token of slot {id}."
        ))
        .next(
            "put the account into the socket's group (packages: strongroom-clients), and log in to the system again.",
        ),
        Unreached::NoService(error) if error.kind() == ErrorKind::Other => Failure::new(format!(
            "The service {place}, which has the token of slot {id}, is not believed: {error}."
        ))
        .next("look at who may write to the socket's folder, or correct service_account."),
        Unreached::NoService(error) => Failure::new(format!(
            "There is no service at {place}, which has the token of slot {id}: {error}."
        ))
        .next("start it there: `systemctl enable --now strongroom-serve.socket`, or `strongroom serve`."),
        Unreached::TurnedAway => Failure::new(format!("The service {place} turned this account away.")).next(
            "its log says why: the account is in no [[service.client]], or there are too many connections.",
        ),
        Unreached::Older => Failure::new(format!("The service {place} is older than this command."))
            .next("restart it with the installed version, or run the command as the service's account."),
        Unreached::Refused(Error::SlotIdInvalid) => {
            Failure::new(format!("The service {place} has no slot {}.", slot.theirs))
                .next("correct service_slot in the configuration.")
        }
        Unreached::Refused(error) => (*error).into(),
    }
}
