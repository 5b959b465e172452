//! Determines which user runs a command, and reads passwords from options, the environment or the terminal.
//!
//! | password | option | variable |
//! |---|---|---|
//! | any user's, with the name | | `STRONGROOM_PIN` (`name:password`), `STRONGROOM_ROLE` (`CU`, `CO`) |
//! | an officer's | `--officer-password-file`, `--officer-password-fd` | `STRONGROOM_OFFICER_PASSWORD` |
//! | a crypto user's | `--password-file`, `--password-fd` | `STRONGROOM_PASSWORD` |
//! | a new one that an officer assigns | `--password-file`, `--password-fd` | `STRONGROOM_PASSWORD` |
//! | the user's own new one | `--new-password-file` | `STRONGROOM_NEW_PASSWORD` |
//! | for the destination token of `replicate` | `--to-password-file` | `STRONGROOM_DESTINATION_PIN` |
//! | for the source token of `key import pkcs11` | | `STRONGROOM_FROM_PIN` |
//! | of a key file | `--key-password-file`, `--key-password-fd` | `STRONGROOM_KEY_PASSWORD` |
//!
//! Otherwise the password comes from `strongroom login` or a prompt. The user's name determines the role.

mod user_lookup;

#[cfg(unix)]
use crate::context::LocalLogin;
use crate::context::{Context, LoggedIn};
#[cfg(unix)]
use crate::output::print_stderr;
use crate::output::{Failure, queue_notice};
use cryptoki_sys::CKF_WRITE_PROTECTED;
#[cfg(unix)]
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use strongroom_base::error::Error;
use strongroom_base::text::read_small;
use strongroom_client::admin::Session;
use strongroom_crypto::Secret;
use strongroom_model::config;
#[cfg(unix)]
use strongroom_model::config::SlotConfig;
use strongroom_model::token::{APPLIANCE_NAME, Role, User};
#[cfg(unix)]
use strongroom_token::MAX_PIN_LENGTH;
use user_lookup::UserLookup;

#[derive(clap::Args, Clone, Default)]
#[command(next_help_heading = "Who acts")]
pub(crate) struct IdentityOptions {
    /// Who runs the command [default: the slot's default officer or user, as the command needs].
    #[arg(long, alias = "officer", global = true, value_name = "NAME")]
    pub(crate) user: Option<String>,
    /// The role of the user who runs the command. Must precede the subcommand; not needed with --user.
    #[arg(long, value_enum, value_name = "CU|CO")]
    pub(crate) role: Option<RoleName>,
    /// A file with the password of the user who runs the command, or with the new password when an officer assigns one.
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) password_file: Option<PathBuf>,
    /// Like --password-file, but reads from an open file descriptor.
    #[arg(long, global = true, value_name = "NUMBER", conflicts_with = "password_file", hide = cfg!(windows))]
    pub(crate) password_fd: Option<u32>,
    /// A file with the officer's password.
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) officer_password_file: Option<PathBuf>,
    /// An open file descriptor with the officer's password.
    #[arg(long, global = true, value_name = "NUMBER", conflicts_with = "officer_password_file", hide = cfg!(windows))]
    pub(crate) officer_password_fd: Option<u32>,
    /// The contents of the user's and the officer's password file, if they were read ahead.
    #[arg(skip)]
    pub(crate) read_ahead: (Option<Secret>, Option<Secret>),
}

#[derive(Clone, Copy, clap::ValueEnum)]
#[value(rename_all = "UPPER")]
pub(crate) enum RoleName {
    /// Crypto user: owns and uses keys.
    #[value(name = "CU", aliases = ["cu", "user", "crypto-user"])]
    Cu,
    /// Crypto officer: manages users, uses no key.
    #[value(name = "CO", aliases = ["co", "so", "officer", "admin"])]
    Co,
}

impl From<RoleName> for Role {
    fn from(name: RoleName) -> Role {
        match name {
            RoleName::Cu => Role::User,
            RoleName::Co => Role::Officer,
        }
    }
}

/// The credentials that `strongroom login` stored for this terminal.
pub(crate) struct TerminalLogin {
    pub(crate) name: String,
    pub(crate) password: Secret,
}

/// Returns a role's name for use in messages.
pub(crate) fn role_description(role: Role) -> &'static str {
    match role {
        Role::User => "a crypto user (CU)",
        Role::Officer => "an officer (CO)",
        Role::Appliance => "this host (AU)",
    }
}

pub(crate) fn secret_from_env(name: &str) -> Option<Secret> {
    std::env::var_os(name)
        .filter(|value| !value.is_empty())
        .map(|value| Secret::from(value.into_encoded_bytes()))
}

/// Reads the optional user name and the password from `STRONGROOM_PIN`.
fn read_default_pin_variable() -> Option<(Option<String>, Secret)> {
    pin_from_env("STRONGROOM_PIN")
}

/// Reads an environment variable that holds `name:password` or only a password.
pub(crate) fn pin_from_env(variable_name: &str) -> Option<(Option<String>, Secret)> {
    let pin = secret_from_env(variable_name)?;
    match pin.iter().position(|byte| *byte == b':') {
        Some(colon) => {
            let name = String::from_utf8_lossy(&pin[..colon]).into_owned();
            Some((Some(name), Secret::from(&pin[colon + 1..])))
        }
        None => Some((None, pin)),
    }
}

fn role_of_environment() -> Result<Option<Role>, Failure> {
    let Some(value) = std::env::var_os("STRONGROOM_ROLE") else { return Ok(None) };
    let role = value.to_str().and_then(|value| <RoleName as clap::ValueEnum>::from_str(value, true).ok());
    role.map(|role| Some(role.into())).ok_or_else(|| {
        Failure::usage(format!("STRONGROOM_ROLE is {value:?}, which is not a role."))
            .next("set STRONGROOM_ROLE to CU or CO.")
    })
}

/// Reads a password from a file, which may be a pipe. An empty file is an error: it is usually a secret that failed to mount.
pub(crate) fn password_from_file(path: &Path) -> Result<Secret, Failure> {
    let password = read_password(path)?;
    if password.is_empty() {
        return Err(Failure::new(format!(
            "{} is empty: no password was tried, and nothing was changed.",
            path.display()
        ))
        .next("check that the file, or the secret mounted there, contains the password."));
    }
    Ok(password)
}

fn read_password(path: &Path) -> Result<Secret, Failure> {
    let bytes = read_small(path).map_err(|e| {
        Failure::new(format!("The password file {} cannot be read: {e}.", path.display()))
            .next("specify a readable file.")
    })?;
    let password = Secret::from(config::parse_password_file(bytes));
    if password.trim_ascii().len() != password.len() {
        let file = path.display();
        queue_notice(format!(
            "The text in {file} begins or ends with white space, which counts as part of the password."
        ));
    }
    Ok(password)
}

/// Returns the path of a password file that was specified either by name or as a file descriptor.
fn password_file_path(file: Option<&Path>, descriptor: Option<u32>) -> Option<Result<PathBuf, Failure>> {
    match (file, descriptor) {
        (Some(path), _) => Some(Ok(path.into())),
        (None, Some(_)) if cfg!(windows) => {
            Some(Err(Failure::usage("Windows has no file descriptors.")
                .next("pass the password in a file instead.")))
        }
        (None, Some(number)) => Some(Ok(format!("/dev/fd/{number}").into())),
        (None, None) => None,
    }
}

fn password_from_option(file: Option<&Path>, descriptor: Option<u32>) -> Option<Result<Secret, Failure>> {
    password_file_path(file, descriptor).map(|path| password_from_file(&path?))
}

/// Whether password prompts are disabled, as during shell completion.
static PROMPTS_DISABLED: AtomicBool = AtomicBool::new(false);

/// Disables prompts, so that a missing password is an error.
#[cfg(unix)]
pub(crate) fn disable_prompts() {
    PROMPTS_DISABLED.store(true, Ordering::Relaxed);
}

pub(crate) fn prompt_password(prompt: &str, alternatives: &str) -> Result<Secret, Failure> {
    if PROMPTS_DISABLED.load(Ordering::Relaxed) {
        return Err(Failure::new("Password prompts are disabled here."));
    }
    let typed = rpassword::prompt_password(format!("{prompt}: "));
    typed.map(|typed| Secret::from(typed.into_bytes())).map_err(|e| {
        Failure::new(format!("There is no terminal for this prompt: {prompt} ({e})."))
            .next(format!("set {alternatives}."))
    })
}

/// Prompts for a new password with a length in `lengths` bytes, and for its confirmation. Retries after a mistake.
/// `alternatives` names the non-interactive alternatives.
#[cfg(unix)]
pub(crate) fn prompt_new_password(
    prompt: &str,
    alternatives: &str,
    lengths: RangeInclusive<usize>,
) -> Result<Secret, Failure> {
    const MAX_ATTEMPTS: usize = 3;
    let mut attempt = 1;
    loop {
        let password = prompt_password(prompt, alternatives)?;
        let mistake = if password.len() < *lengths.start() {
            format!("The password is too short: it needs at least {} bytes", lengths.start())
        } else if password.len() > *lengths.end() {
            format!("The password is too long: it may have at most {} bytes", lengths.end())
        } else if prompt_password(&format!("{prompt}, again"), alternatives)? != password {
            "The two entries do not match".to_owned()
        } else {
            return Ok(password);
        };
        if attempt == MAX_ATTEMPTS {
            return Err(Failure::new(format!("{mistake}; nothing was changed.")));
        }
        print_stderr(format_args!("{mistake}. Try again.\n"));
        attempt += 1;
    }
}

/// Returns the range of password lengths that the slot allows, in bytes.
#[cfg(unix)]
pub(crate) fn password_length_range(slot: &SlotConfig) -> RangeInclusive<usize> {
    slot.min_pin_length..=MAX_PIN_LENGTH
}

/// Returns the password of a key file, and whether it was typed at a prompt.
pub(crate) fn read_key_file_password(
    file: Option<&Path>,
    descriptor: Option<u32>,
    keys: &Path,
) -> Result<(Secret, bool), Failure> {
    // An empty password is valid for a key file.
    if let Some(path) = password_file_path(file, descriptor) {
        return Ok((read_password(&path?)?, false));
    }
    let name = "STRONGROOM_KEY_PASSWORD";
    match std::env::var_os(name) {
        Some(value) => Ok((Secret::from(value.into_encoded_bytes()), false)),
        None => {
            let alternatives = format!("{name}, or use --key-password-file");
            Ok((prompt_password(&format!("Password of {}", keys.display()), &alternatives)?, true))
        }
    }
}

impl IdentityOptions {
    fn read_user_password_option(&self) -> Option<Result<Secret, Failure>> {
        let read = || password_from_option(self.password_file.as_deref(), self.password_fd);
        self.read_ahead.0.clone().map(Ok).or_else(read)
    }

    fn read_officer_password_option(&self) -> Option<Result<Secret, Failure>> {
        let read = || password_from_option(self.officer_password_file.as_deref(), self.officer_password_fd);
        self.read_ahead.1.clone().map(Ok).or_else(read)
    }

    /// Reads the password files, for a command that is about to give up the right to read them.
    #[cfg(unix)]
    pub(crate) fn read_password_files_now(&mut self) -> Result<(), Failure> {
        self.read_ahead =
            (self.read_user_password_option().transpose()?, self.read_officer_password_option().transpose()?);
        Ok(())
    }

    /// Reads the acting user's password from an option, an environment variable or a prompt. `STRONGROOM_PIN` is not
    /// consulted here.
    fn password(&self, role: Role, name: &str, new_password: bool) -> Result<Secret, Failure> {
        let own = || if new_password { None } else { self.read_user_password_option() };
        let (supplied, variable_name, option) = match role {
            Role::Officer => (
                self.read_officer_password_option().or_else(own),
                "STRONGROOM_OFFICER_PASSWORD",
                "--officer-password-file",
            ),
            _ => (own(), "STRONGROOM_PASSWORD", "--password-file"),
        };
        if let Some(supplied) = supplied {
            return supplied;
        }
        match secret_from_env(variable_name) {
            Some(password) => Ok(password),
            None => {
                prompt_password(&format!("Password of {name}"), &format!("{variable_name}, or use {option}"))
            }
        }
    }

    /// Returns the name of the environment variable that supplies the login password. Returns `None` if a command-line
    /// option supplies it, or if the variable is not set.
    fn password_variable_name(&self, role: Role, new_password: bool) -> Option<&'static str> {
        let own = !new_password && (self.password_file.is_some() || self.password_fd.is_some());
        let officers = self.officer_password_file.is_some() || self.officer_password_fd.is_some();
        let (supplied, name) = match role {
            Role::Officer => (own || officers, "STRONGROOM_OFFICER_PASSWORD"),
            _ => (own, "STRONGROOM_PASSWORD"),
        };
        Some(name).filter(|name| !supplied && secret_from_env(name).is_some())
    }

    /// Returns whether a command-line option or an environment variable supplies the login password.
    pub(crate) fn has_password(&self, needed: Option<Role>, new_password: bool) -> bool {
        let own = !new_password && (self.password_file.is_some() || self.password_fd.is_some());
        let officers = self.officer_password_file.is_some()
            || self.officer_password_fd.is_some()
            || secret_from_env("STRONGROOM_OFFICER_PASSWORD").is_some();
        let users = secret_from_env("STRONGROOM_PASSWORD").is_some();
        let of_role = match needed {
            Some(Role::Officer) => officers,
            Some(_) => users,
            None => officers || users,
        };
        own || of_role || read_default_pin_variable().is_some()
    }

    /// Returns whether the options or the environment name a user, or supply the default user's password. The default
    /// user is a crypto user unless a role is specified, so `STRONGROOM_OFFICER_PASSWORD` alone does not count.
    pub(crate) fn has_credentials(&self) -> bool {
        let role = self.role.map(Role::from).or_else(|| role_of_environment().ok().flatten());
        self.user.is_some() || self.has_password(role.or(Some(Role::User)), false)
    }

    /// Returns the user name from `--user` or `STRONGROOM_PIN`, or `None` if neither names a user.
    pub(crate) fn explicit_user_name(&self) -> Option<String> {
        self.user.clone().or_else(|| read_default_pin_variable()?.0)
    }

    /// Returns the logged-in user's current password, prompting for it if necessary.
    #[cfg(unix)]
    pub(crate) fn current_password(&self, person: &LocalLogin) -> Result<Secret, Failure> {
        self.reuse_or_read_password(&person.password, person.login.role, &person.login.name)
    }

    /// Returns a logged-in user's password: `supplied` if this command already read it, else from an option, variable
    /// or prompt.
    pub(crate) fn reuse_or_read_password(
        &self,
        supplied: &Option<Secret>,
        role: Role,
        name: &str,
    ) -> Result<Secret, Failure> {
        supplied.clone().map_or_else(|| self.password(role, name, false), Ok)
    }

    /// Reads the initial password of a token's first officer.
    #[cfg(unix)]
    pub(crate) fn read_activation_password(&self, slot: &SlotConfig) -> Result<Secret, Failure> {
        // Read each password option at most once, because a file descriptor is empty after the first read.
        let supplied = self.read_officer_password_option().or_else(|| self.read_user_password_option());
        supplied.unwrap_or_else(|| self.read_first_officer_password(slot))
    }

    /// Reads the first officer's password for `strongroom init`. `--password-file` is not used, because in that command
    /// it holds the first crypto user's password.
    #[cfg(unix)]
    pub(crate) fn read_first_officer_password(&self, slot: &SlotConfig) -> Result<Secret, Failure> {
        if let Some(supplied) = self.read_officer_password_option() {
            return supplied;
        }
        if let Some(password) = secret_from_env("STRONGROOM_OFFICER_PASSWORD") {
            return Ok(password);
        }
        let name = &slot.default_officer;
        if crate::prompt::is_interactive() {
            print_stderr(format_args!(
                "The token gets an administrator, the officer \"{name}\", who manages users, backups and the audit log, and \
                 uses no keys.\n"
            ));
        }
        let alternatives = "STRONGROOM_OFFICER_PASSWORD, or use --officer-password-file";
        prompt_new_password(
            &format!("Password for the officer {name}"),
            alternatives,
            password_length_range(slot),
        )
    }

    /// Reads a new password. Set `own` when users change their own password. In that case `--password-file`,
    /// `--password-fd` and `STRONGROOM_PASSWORD` hold the current password, so they are not used for the new one.
    #[cfg(unix)]
    pub(crate) fn new_password(
        &self,
        slot: &SlotConfig,
        file: Option<&Path>,
        name: &str,
        own: bool,
    ) -> Result<Secret, Failure> {
        if let Some(path) = file {
            return password_from_file(path);
        }
        if let Some(supplied) = self.read_user_password_option().filter(|_| !own) {
            return supplied;
        }
        let present = || {
            let password = secret_from_env("STRONGROOM_PASSWORD").filter(|_| !own)?;
            queue_notice(format!("Using the password in STRONGROOM_PASSWORD for {name}."));
            Some(password)
        };
        let of_variable = secret_from_env("STRONGROOM_NEW_PASSWORD").or_else(present);
        let alternatives = "STRONGROOM_NEW_PASSWORD, or use --new-password-file";
        of_variable.map_or_else(
            || {
                prompt_new_password(
                    &format!("New password for {name}"),
                    alternatives,
                    password_length_range(slot),
                )
            },
            Ok,
        )
    }
}

/// The user who runs the command.
struct Actor {
    name: String,
    role: Role,
    /// The password, if it came from `STRONGROOM_PIN` or was stored by `strongroom login`.
    password: Option<Secret>,
}

/// Determines which user runs the command, from the options, the environment or the login stored by `strongroom login`.
/// `needed` is the role that the command requires, if any.
fn resolve_actor(
    identity: &IdentityOptions,
    session: &Session,
    needed: Option<Role>,
    terminal_login: Option<&TerminalLogin>,
) -> Result<Actor, Failure> {
    let requested_role = match identity.role {
        Some(role) => Some(Role::from(role)),
        None => role_of_environment()?,
    };
    let mut users = UserLookup::new(session);
    // Ignore `STRONGROOM_PIN` if its user has the wrong role for this command, because the variable may have been set
    // for other commands.
    let fits = |role: Role| needed.is_none_or(|needed| needed == role);
    let (mut name, mut password, mut wrong_role_user) = (identity.user.clone(), None, None);
    let of_terminal = || {
        terminal_login
            .map(|terminal_login| (Some(terminal_login.name.clone()), terminal_login.password.clone()))
    };
    if let Some((pin_name, pin_password)) = read_default_pin_variable().or_else(of_terminal) {
        let pin_name = match pin_name {
            Some(name) => name,
            None => users.default_name(requested_role.or(needed).unwrap_or(Role::User))?,
        };
        let role = users.find(&pin_name)?.map(|user| user.role);
        if name.as_ref().is_none_or(|name| *name == pin_name) && role.is_none_or(fits) {
            (name, password) = (Some(pin_name), Some(pin_password));
        } else {
            wrong_role_user = role.map(|role| (pin_name, role));
        }
    }
    let name = match name {
        Some(name) => name,
        None => users.default_name(needed.or(requested_role).unwrap_or(Role::User))?,
    };
    if name == APPLIANCE_NAME {
        return Err(Failure::new("appliance is this host's own account (AU): nobody can log in as it.")
            .next("specify the user with --user NAME."));
    }
    let wrong_role = |name: &str, role, needed| {
        Failure::new(format!(
            "{name} is {}, but this command needs {}.",
            role_description(role),
            role_description(needed)
        ))
        .next("specify the user with --user NAME.")
    };
    let user = users.find(&name)?.ok_or_else(|| match (wrong_role_user, needed) {
        (Some((pin_name, role)), Some(needed)) if role != needed => wrong_role(&pin_name, role, needed),
        _ => Failure::new(format!("There is no user {name}."))
            .next("run `strongroom user list` to see the users, and specify one with --user NAME."),
    })?;
    if let Some(needed) = needed.or(identity.role.map(Role::from)).filter(|needed| *needed != user.role) {
        return Err(wrong_role(&name, user.role, needed));
    }
    Ok(Actor { name, role: user.role, password })
}

/// Logs in the acting user. In interactive mode, an existing login is reused.
pub(crate) fn log_in(
    context: &mut Context,
    needed: Option<Role>,
    new_password: bool,
) -> Result<LoggedIn, Failure> {
    let session = context.session()?;
    if let Some(user) = session.current_user()? {
        let named = &context.options.identity.user;
        let fits = needed.is_none_or(|needed| needed == user.role)
            && named.as_ref().is_none_or(|name| *name == user.name);
        return match fits {
            true => Ok(LoggedIn { session, user, password: context.password.clone() }),
            false => Err(Failure::new(format!(
                "You are logged in as {} ({}).",
                user.name,
                user.role.abbreviation()
            ))
            .next("`logout`, then `login NAME` as a user who may do this.")),
        };
    }
    let identity = context.options.identity.clone();
    let terminal_login = if identity.has_password(needed, new_password) { None } else { context.terminal() };
    let Actor { name, role, password } =
        resolve_actor(&identity, &session, needed, terminal_login.as_deref())?;
    let is_terminal_login = terminal_login.is_some() && password.is_some();
    let source = match password {
        Some(_) => Some("STRONGROOM_PIN"),
        None => identity.password_variable_name(role, new_password),
    };
    let password = match password {
        Some(password) => password,
        None => identity.password(role, &name, new_password)?,
    };
    if password.is_empty() {
        return Err(Failure::new(format!("The password of {name} is empty, so it was not tried.")));
    }
    session.login(role, &*name, password.clone()).map_err(|error| match error {
        Error::PinIncorrect if is_terminal_login => {
            // The password stored by `strongroom login` is out of date. Discard it, so that later commands do not add
            // more failed attempts.
            context.end_terminal_login();
            Failure::new(format!("The password of {name} has changed since `strongroom login`. This terminal is logged out."))
                .next("run `strongroom login` with the new password.")
        }
        Error::PinIncorrect => {
            let is_named = identity.explicit_user_name().is_some();
            build_wrong_password_error(&session, (&name, role), (is_named, source)).unwrap_or_else(Failure::from)
        }
        Error::PinLocked if role == Role::Officer => build_locked_officer_error(&session, &name),
        Error::PinLocked => Failure::new(format!("{name} is locked, by too many wrong passwords or by an officer."))
            .next(format!("an officer can unlock the user: `strongroom user unlock {name}`; or set a new password: `strongroom \
             user set-password {name}`.")),
        other => other.into(),
    })?;
    let password = Some(password).filter(|_| !is_terminal_login);
    if !context.interactive {
        context.password = password.clone();
    }
    Ok(LoggedIn { session, user: User { name, role }, password })
}

/// Builds the failure for a locked officer, with a recovery procedure that needs no other officer.
fn build_locked_officer_error(session: &Session, name: &str) -> Failure {
    let limit = session.rules().map_or(1, |rules| rules.max_failures + 1);
    Failure::new(format!(
        "{name} is locked, by too many wrong passwords or by an officer. If you connect through a service, wrong \
         passwords may have locked out only this client or account."
    ))
    .next(format!(
        "on the host, an officer can clear either lockout: `strongroom user unlock {name} --user OFFICER`. If \
         wrong passwords have locked every officer, set max_failures = {limit} in the host's [[slot]], run that \
         command with the right password, and restore the setting."
    ))
}

/// Builds the error for a wrong password. `source` is the environment variable that supplied the password, if any.
///
/// `is_named` is false if the default user was assumed. The error then suggests `--user`, because the password may be
/// another user's, and retrying could lock out the default user.
fn build_wrong_password_error(
    session: &Session,
    (name, role): (&str, Role),
    (is_named, source): (bool, Option<&str>),
) -> Result<Failure, Error> {
    if session.info().is_ok_and(|info| info.flags & CKF_WRITE_PROTECTED != 0) {
        let reason = "the attempt was not counted, because the token's file cannot be written";
        return Ok(Failure::new(format!("The password of {name} is wrong; {reason}.")).next("try again."));
    }
    let max_failures = session.rules()?.max_failures;
    let is_named = is_named || !session.has_other_users(name, role).unwrap_or(false);
    Ok(Failure::new(format!("The password of {name} is wrong; the attempt was counted."))
        .next(match (is_named, source) {
            (true, Some(source)) => format!(
                "the password came from {source}: unset that variable to be prompted; after {max_failures} \
                 different wrong passwords the user is locked."
            ),
            (true, None) => format!("try again; after {max_failures} different wrong passwords the user is locked."),
            (false, _) => format!(
                "if this is another user's password, specify that user with --user NAME; after {max_failures} \
                 different wrong passwords {name} is locked."
            ),
        }))
}
