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
//! | for the source token of an import or a conversion | | `STRONGROOM_FROM_PIN`, `STRONGROOM_FROM_SO_PIN` |
//! | of a key file | `--key-password-file`, `--key-password-fd` | `STRONGROOM_KEY_PASSWORD` |
//! | the passphrase of an approver's key | `--approver-passphrase-file` | `STRONGROOM_APPROVER_PASSPHRASE` |
//! | its new one | `--new-passphrase-file` | `STRONGROOM_APPROVER_NEW_PASSPHRASE` |
//!
//! Otherwise the password comes from `strongroom login` or a prompt. The user's name determines the role.

mod login;

#[cfg(unix)]
use crate::context::LocalLogin;
use crate::context::LoggedIn;
use crate::output::{Failure, failure, usage};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use strongroom_base::hint::hint;
use strongroom_base::notices::queue_notice;
use strongroom_base::text::read_small;
use strongroom_base::warning::print_stderr;
use strongroom_crypto::Secret;
use strongroom_model::config;
#[cfg(unix)]
use strongroom_model::config::SlotConfig;
use strongroom_model::generated_password;
use strongroom_model::token::Role;
#[cfg(unix)]
use strongroom_token::MAX_PIN_LENGTH;

pub(crate) use crate::identity::login::{derive_factor, second_factor_of_login};
pub(crate) use login::log_in;
#[cfg(unix)]
pub(crate) use login::read_officer_credential;
pub(crate) use strongroom_protocol::admin::wording::role_description;

#[derive(clap::Args, Clone, Default)]
#[command(next_help_heading = "Who acts")]
pub(crate) struct IdentityOptions {
    /// Who runs the command [default: the slot's default officer or user, as the command needs].
    #[arg(long, alias = "officer", global = true, value_name = "NAME")]
    pub(crate) user: Option<String>,
    /// The role of the user who runs the command. Must precede the subcommand; not needed with --user.
    #[arg(long, value_enum, value_name = "CU|CO|AUD")]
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
    /// An approver's key, to approve a request or as the second factor of a login. May be repeated [default:
    /// STRONGROOM_APPROVER_KEY].
    #[arg(long, global = true, value_name = "FILE", hide_short_help = true)]
    pub(crate) approver_key: Vec<PathBuf>,
    /// A file with the passphrase of the approver's key: one for all keys, or one for each.
    #[arg(long, global = true, value_name = "FILE", hide_short_help = true)]
    pub(crate) approver_passphrase_file: Vec<PathBuf>,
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
    /// Auditor: reads and verifies the audit log and the token's state, and changes nothing.
    #[value(name = "AUD", aliases = ["aud", "auditor"])]
    Auditor,
}

impl From<RoleName> for Role {
    fn from(name: RoleName) -> Role {
        match name {
            RoleName::Cu => Role::User,
            RoleName::Co => Role::Officer,
            RoleName::Auditor => Role::Auditor,
        }
    }
}

/// The credentials that `strongroom login` stored for this terminal.
pub(crate) struct TerminalLogin {
    pub(crate) name: String,
    pub(crate) password: Secret,
}

/// Returns whether a user with this role may run a command that needs the role `needed`. An officer may do everything
/// that an auditor may.
fn has_needed_role(role: Role, needed: Option<Role>) -> bool {
    needed.is_none_or(|needed| needed == role || (needed, role) == (Role::Auditor, Role::Officer))
}

#[cfg(unix)]
pub(crate) const SOURCE_PIN_VARIABLE: &str = "STRONGROOM_FROM_PIN";

/// Reads a PIN of the token that keys are taken from.
#[cfg(unix)]
pub(crate) fn read_source_pin(role: Role, token: &str) -> Result<Secret, Failure> {
    let (name, variable) = if role == Role::Officer {
        ("SO PIN", "STRONGROOM_FROM_SO_PIN")
    } else {
        ("PIN", SOURCE_PIN_VARIABLE)
    };
    let prompt = format!("{name} of the token {}", strongroom_base::text::printable(token));
    secret_from_env(variable).map_or_else(|| prompt_password(&prompt, variable), Ok)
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
        usage!("STRONGROOM_ROLE is {value:?}, which is not a role.")
            .hint("set STRONGROOM_ROLE to CU, CO or AUD.")
    })
}

/// Reads a password from a file, which may be a pipe. An empty file is an error: it is usually a secret that failed to mount.
pub(crate) fn password_from_file(path: &Path) -> Result<Secret, Failure> {
    let password = read_password(path)?;
    if password.is_empty() {
        return Err(failure!("{} is empty: no password was tried, and nothing was changed.", path.display())
            .hint("check that the file, or the secret mounted there, contains the password."));
    }
    Ok(password)
}

/// Takes the name off a line that `user change-password --generate` has written. Fails if it is not `user`, whose login would
/// count as a wrong password.
pub(crate) fn strip_generated_user(password: Secret, user: &str) -> Result<Secret, Failure> {
    match generated_password::split_user(&password) {
        None => Ok(password),
        Some((named, generated)) if named == user.as_bytes() => Ok(Secret::from(generated)),
        Some((named, _)) => {
            let named = String::from_utf8_lossy(named);
            Err(failure!(
                "The password's line names {named}, and not {user}; it was neither tried nor stored."
            )
            .hint("specify that user, or correct the name in the line."))
        }
    }
}

fn read_password(path: &Path) -> Result<Secret, Failure> {
    let bytes = read_small(path).map_err(|e| {
        failure!("The password file {} cannot be read: {e}.", path.display()).hint("specify a readable file.")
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
                .hint("pass the password in a file instead.")))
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
        if e.kind() == std::io::ErrorKind::UnexpectedEof {
            return failure!("Nothing was entered at this prompt: {prompt}.")
                .hint(hint!("type it, or set {alternatives}.", alternatives));
        }
        failure!("There is no terminal for this prompt: {prompt} ({e}).")
            .hint(hint!("set {alternatives}.", alternatives))
    })
}

/// Prompts for a new password with a length in `lengths` bytes, and for its confirmation. Retries after a mistake.
/// `alternatives` names the non-interactive alternatives.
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
            return Err(failure!("{mistake}; nothing was changed."));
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
    /// Returns the files of `--approver-key`, or else that of `STRONGROOM_APPROVER_KEY`.
    pub(crate) fn approver_key_files(&self) -> Vec<PathBuf> {
        if !self.approver_key.is_empty() {
            return self.approver_key.clone();
        }
        std::env::var_os("STRONGROOM_APPROVER_KEY")
            .filter(|path| !path.is_empty())
            .map(PathBuf::from)
            .into_iter()
            .collect()
    }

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
            return strip_generated_user(supplied?, name);
        }
        let prompt =
            || prompt_password(&format!("Password of {name}"), &format!("{variable_name}, or use {option}"));
        strip_generated_user(secret_from_env(variable_name).map_or_else(prompt, Ok)?, name)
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
            // A command for auditors runs as the default officer unless it names somebody.
            Some(Role::Auditor) if self.user.is_none() && !matches!(self.role, Some(RoleName::Auditor)) => {
                officers
            }
            Some(Role::Auditor) => officers || users,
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
        person
            .password
            .clone()
            .map_or_else(|| self.password(person.login.role, &person.login.name, false), Ok)
    }

    /// Returns a logged-in user's password, with the second factor if there is one. Unless this command has read them
    /// already, they come from an option, variable or prompt.
    pub(crate) fn reuse_or_read_credential(&self, login: &LoggedIn) -> Result<Secret, Failure> {
        let LoggedIn { session, user, password } = login;
        let read =
            || self.add_second_factor(session, &user.name, self.password(user.role, &user.name, false)?);
        password.clone().map_or_else(read, Ok)
    }

    /// Reads the initial password of a token's first officer.
    #[cfg(unix)]
    pub(crate) fn read_activation_password(&self, slot: &SlotConfig) -> Result<Secret, Failure> {
        // Read each password option at most once, because a file descriptor is empty after the first read.
        let supplied = self.read_officer_password_option().or_else(|| self.read_user_password_option());
        let password = supplied.unwrap_or_else(|| self.read_first_officer_password(slot))?;
        strip_generated_user(password, &slot.default_officer)
    }

    /// Reads the first officer's password for `strongroom init`. `--password-file` is not used, because in that command
    /// it holds the first crypto user's password.
    #[cfg(unix)]
    pub(crate) fn read_first_officer_password(&self, slot: &SlotConfig) -> Result<Secret, Failure> {
        let name = &slot.default_officer;
        let of_variable = || secret_from_env("STRONGROOM_OFFICER_PASSWORD").map(Ok);
        if let Some(supplied) = self.read_officer_password_option().or_else(of_variable) {
            return strip_generated_user(supplied?, name);
        }
        if crate::prompt::is_interactive() {
            print_stderr(format_args!(
                "The token gets an administrator, the officer \"{name}\", who manages users, backups and the audit log, and \
                 uses no keys.\n"
            ));
        }
        let alternatives = "STRONGROOM_OFFICER_PASSWORD, or use --officer-password-file";
        let prompt = format!("Password for the officer {name}");
        strip_generated_user(prompt_new_password(&prompt, alternatives, password_length_range(slot))?, name)
    }

    /// Reads a new password. Set `own` when users change their own password. In that case `--password-file`,
    /// `--password-fd` and `STRONGROOM_PASSWORD` hold the current password, so they are not used for the new one.
    /// `lengths` returns the token's limits, and is called only before a prompt.
    pub(crate) fn new_password(
        &self,
        lengths: impl FnOnce() -> Result<RangeInclusive<usize>, Failure>,
        file: Option<&Path>,
        name: &str,
        own: bool,
    ) -> Result<Secret, Failure> {
        if let Some(path) = file {
            return strip_generated_user(password_from_file(path)?, name);
        }
        if let Some(supplied) = self.read_user_password_option().filter(|_| !own) {
            return strip_generated_user(supplied?, name);
        }
        let present = || {
            let password = secret_from_env("STRONGROOM_PASSWORD").filter(|_| !own)?;
            queue_notice(format!("Using the password in STRONGROOM_PASSWORD for {name}."));
            Some(password)
        };
        let of_variable = secret_from_env("STRONGROOM_NEW_PASSWORD").or_else(present);
        let alternatives = "STRONGROOM_NEW_PASSWORD, or use --new-password-file";
        let prompt = || prompt_new_password(&format!("New password for {name}"), alternatives, lengths()?);
        strip_generated_user(of_variable.map_or_else(prompt, Ok)?, name)
    }
}
