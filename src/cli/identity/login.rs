//! Determines which user runs a command, and logs that user in.

use super::{
    IdentityOptions, TerminalLogin, has_needed_role, read_default_pin_variable, role_description,
    role_of_environment,
};
use crate::approver::Signer;
use crate::context::{Context, LoggedIn, accept_report};
use crate::output::{Failure, failure};
use cryptoki_sys::CKF_WRITE_PROTECTED;
use strongroom_base::error::{Code, Error};
use strongroom_base::hint::hint;
use strongroom_client::admin::Session;
use strongroom_crypto::Secret;
use strongroom_model::Id;
use strongroom_model::approval::Fingerprint;
use strongroom_model::second_factor::{Credential, SecondFactorStatus};
use strongroom_model::token::{APPLIANCE_NAME, Role, UserListing};
use strongroom_protocol::admin::requests::RequestKind;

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
    let fits = |role: Role| has_needed_role(role, needed);
    let (mut name, mut password, mut wrong_role_user) = (identity.user.clone(), None, None);
    let of_terminal = || {
        terminal_login
            .map(|terminal_login| (Some(terminal_login.name.clone()), terminal_login.password.clone()))
    };
    if let Some((pin_name, pin_password)) = read_default_pin_variable().or_else(of_terminal) {
        let pin_name = match pin_name {
            Some(name) => name,
            None => {
                users.default_name_for(requested_role.or(needed).unwrap_or(Role::User), requested_role)?
            }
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
        None => users.default_name_for(needed.or(requested_role).unwrap_or(Role::User), requested_role)?,
    };
    if name == APPLIANCE_NAME {
        return Err(Failure::new("appliance is this host's own account (AU): nobody can log in as it.")
            .hint("specify the user with --user NAME."));
    }
    let wrong_role = |name: &str, role, wanted| {
        let or_officer = if needed == Some(Role::Auditor) { "an officer (CO) or " } else { "" };
        failure!(
            "{name} is {}, but this command needs {or_officer}{}.",
            role_description(role),
            role_description(wanted)
        )
        .hint("specify the user with --user NAME.")
    };
    let user = users.find(&name)?.ok_or_else(|| match (wrong_role_user, needed) {
        (Some((pin_name, role)), Some(needed)) if !fits(role) => wrong_role(&pin_name, role, needed),
        _ => failure!("There is no user {name}.")
            .hint("run `strongroom user list` to see the users, and specify one with --user NAME."),
    })?;
    let unmet = match needed {
        Some(_) => needed.filter(|_| !fits(user.role)),
        None => identity.role.map(Role::from).filter(|role| *role != user.role),
    };
    if let Some(wanted) = unmet {
        return Err(wrong_role(&name, user.role, wanted));
    }
    Ok(Actor { name, role: user.role, password })
}

/// Asks a service whether this client may send `request` for the actor, before any password is read. It also asks if there
/// is no such actor, so that the service records the refusal.
fn check_right(
    identity: &IdentityOptions,
    session: &Session,
    request: &RequestKind,
    actor: Result<Actor, Failure>,
) -> Result<Actor, Failure> {
    let Some(connection) = session.connection().filter(|connection| !connection.is_closed()) else {
        return actor;
    };
    let name =
        actor.as_ref().map_or_else(|_| identity.explicit_user_name(), |actor| Some(actor.name.clone()));
    accept_report(connection.check_right(request, name)).and(actor)
}

/// Logs in the acting user, for the administrative `request` if there is one. In interactive mode, an existing login is reused.
pub(crate) fn log_in(
    context: &mut Context,
    needed: Option<Role>,
    new_password: bool,
    request: Option<&RequestKind>,
) -> Result<LoggedIn, Failure> {
    let session = context.session()?;
    if let Some(user) = session.current_user()? {
        let named = &context.options.identity.user;
        let fits = has_needed_role(user.role, needed) && named.as_ref().is_none_or(|name| *name == user.name);
        return match fits {
            true => Ok(LoggedIn { session, user, password: context.password.clone() }),
            false => Err(failure!("You are logged in as {} ({}).", user.name, user.role.abbreviation())
                .hint("`logout`, then `login NAME` as a user who may do this.")),
        };
    }
    let identity = context.options.identity.clone();
    let terminal_login = if identity.has_password(needed, new_password) { None } else { context.terminal() };
    let mut actor = resolve_actor(&identity, &session, needed, terminal_login.as_deref());
    if let Some(request) = request {
        actor = check_right(&identity, &session, request, actor);
    }
    let Actor { name, role, password } = actor?;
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
        return Err(failure!("The password of {name} is empty, so it was not tried."));
    }
    let password = identity.add_second_factor(&session, &name, password)?;
    session.login(role, &*name, password.clone()).map_err(|mut error| {
        let failure = match error.code() {
            Code::PinIncorrect if is_terminal_login => {
                // The password stored by `strongroom login` is out of date. Discard it, so that later commands do not add
                // more failed attempts.
                context.end_terminal_login();
                failure!("The password or second factor of {name} has changed since `strongroom login`. This terminal is logged out.")
                    .hint("run `strongroom login` with the new password.")
            }
            Code::PinIncorrect => explain_missing_factor(&session, &name, &password).unwrap_or_else(|| {
                if session.connection().is_some() {
                    // A service gives no reasons before a login. Add the usual one, which also names the error in JSON.
                    error = Error::PinIncorrect.because(format_args!("user {name}"));
                }
                let is_named = identity.explicit_user_name().is_some();
                build_wrong_password_error(&session, &name, role, is_named, source).unwrap_or_else(Failure::from)
            }),
            Code::PinLocked if role == Role::Officer => build_locked_officer_error(&name),
            Code::PinLocked => failure!("{name} is locked, by too many wrong passwords or by an officer.")
                .hint(hint!("an officer can unlock the user: `strongroom user unlock {name}`; or set a new password: `strongroom \
                     user set-password {name}`.", name)),
            _ => return error.into(),
        };
        failure.caused_by(error)
    })?;
    let password = (!is_terminal_login).then_some(password);
    if !context.interactive {
        context.password = password.clone();
    }
    Ok(LoggedIn { session, user: UserListing { name, role }, password })
}

/// Returns the acting officer's name and credential, without a login.
#[cfg(unix)]
pub(crate) fn read_officer_credential(context: &mut Context) -> Result<(String, Secret), Failure> {
    let (session, identity) = (context.session()?, &context.options.identity);
    let Actor { name, role, password } = resolve_actor(identity, &session, Some(Role::Officer), None)?;
    let password = password.map_or_else(|| identity.password(role, &name, false), Ok)?;
    identity.add_second_factor(&session, &name, password).map(|credential| (name, credential))
}

/// Builds the failure for a locked officer, with a recovery procedure that needs no other officer.
fn build_locked_officer_error(name: &str) -> Failure {
    failure!(
        "{name} is locked, by too many wrong passwords or by an officer. If you connect through a service, wrong \
         passwords may have locked out only this client or account."
    )
    .hint(hint!(
        "another officer can clear either lockout: `strongroom user unlock {name} --user OFFICER`. On a host, \
         {name} can clear that of a client with the same command. `strongroom emergency unlock` clears any.",
        name
    ))
}

/// Builds the error for a wrong password. `source` is the environment variable that supplied the password, if any.
///
/// `is_named` is false if the default user was assumed. The error then suggests `--user`, because the password may be
/// another user's, and retrying could lock out the default user.
fn build_wrong_password_error(
    session: &Session,
    name: &str,
    role: Role,
    is_named: bool,
    source: Option<&str>,
) -> Result<Failure, Error> {
    if session.info().is_ok_and(|info| info.flags & CKF_WRITE_PROTECTED != 0) {
        let reason = "the attempt was not counted, because the token's file cannot be written";
        return Ok(failure!("The password of {name} is wrong; {reason}.").hint("try again."));
    }
    let max_failures = session.rules()?.max_failures;
    let is_named = is_named || !session.has_other_users(name, role).unwrap_or(false);
    Ok(failure!("The password of {name} is wrong; the attempt was counted.").hint(match (is_named, source) {
        (true, Some(source)) => hint!(
            "the password came from {source}: unset that variable to be prompted; after {max_failures} \
                 different wrong passwords the user is locked.",
            source,
            max_failures
        ),
        (true, None) => {
            hint!(
                "try again; after {max_failures} different wrong passwords the user is locked.",
                max_failures
            )
        }
        (false, _) => hint!(
            "if this is another user's password, specify that user with --user NAME; after {max_failures} \
                 different wrong passwords {name} is locked.",
            max_failures,
            name
        ),
    }))
}

pub(super) struct UserLookup<'a> {
    session: &'a Session,
    last_found: Option<UserListing>,
}

impl UserLookup<'_> {
    pub(super) fn new(session: &Session) -> UserLookup<'_> {
        UserLookup { session, last_found: None }
    }

    /// Returns the name of the default user for a role. The slot may name a user who does not exist.
    pub(super) fn default_name(&mut self, role: Role) -> Result<String, Failure> {
        self.last_found = self.session.default_user_record(role)?;
        if let Some(user) = &self.last_found {
            return Ok(user.name.clone());
        }
        if role == Role::Auditor {
            return Err(Failure::new("There is no auditor who may log in here, or there are several.")
                .hint("specify the auditor with --user NAME."));
        }
        self.session.default_user(role)?.ok_or_else(|| {
            let (who, list) = match self.session.connection().is_some_and(|host| host.host_key().is_some()) {
                true => ("client", "the option --users of `client invite`"),
                false => ("account", "the service's [[service.client]] entry"),
            };
            failure!("The service does not let this {who} log in as {}.", role_description(role))
                .hint(hint!("{list} lists the allowed users; specify one with --user NAME.", list))
        })
    }

    /// Returns the name of the default user for a command that needs this role. A command for auditors runs as the
    /// default officer, unless the caller asks for an auditor or may log in as no officer.
    pub(super) fn default_name_for(
        &mut self,
        needed: Role,
        requested: Option<Role>,
    ) -> Result<String, Failure> {
        if needed != Role::Auditor || requested == Some(Role::Auditor) {
            return self.default_name(needed);
        }
        self.default_name(Role::Officer)
            .or_else(|failure| self.default_name(Role::Auditor).map_err(|_| failure))
    }

    pub(super) fn find(&mut self, name: &str) -> Result<Option<UserListing>, Failure> {
        if self.last_found.as_ref().is_none_or(|user| user.name != name) {
            self.last_found = self.session.user(name)?;
        }
        Ok(self.last_found.clone())
    }
}

/// Returns the second factor that a key file gives for the user with this id. May prompt for the file's passphrase.
pub(crate) fn derive_factor(signer: &Signer, user: Id) -> Result<Secret, Failure> {
    Ok(signer.secret()?.second_factor(&user.0))
}

/// Returns the key file that the logged-in user needs as a second factor, if any.
pub(crate) fn second_factor_of_login(context: &mut Context) -> Result<Option<Fingerprint>, Failure> {
    let Some(user) = context.logged_in_user()? else { return Ok(None) };
    Ok(context.session()?.second_factor(user.name)?.and_then(|status| status.key))
}

impl IdentityOptions {
    /// Adds the user's second factor to a password, if the user has one and the command was given key files. Without key
    /// files the token is not asked, so other logins take no extra round trip.
    pub(crate) fn add_second_factor(
        &self,
        session: &Session,
        name: &str,
        password: Secret,
    ) -> Result<Secret, Failure> {
        self.add_second_factor_from(|| Ok(session.second_factor(name)?), name, password)
    }

    /// Like [`IdentityOptions::add_second_factor`], for a token that `look_up` asks about the user.
    pub(crate) fn add_second_factor_from(
        &self,
        look_up: impl FnOnce() -> Result<Option<SecondFactorStatus>, Failure>,
        name: &str,
        password: Secret,
    ) -> Result<Secret, Failure> {
        if self.approver_key_files().is_empty() || Credential::parse(&password).factor.is_some() {
            return Ok(password);
        }
        let Some(SecondFactorStatus { user, key: Some(key) }) = look_up()? else { return Ok(password) };
        let signers = Signer::load_all(self)?;
        let signer = signers.iter().find(|signer| signer.public().fingerprint() == key);
        let factor = derive_factor(signer.ok_or_else(|| build_missing_factor_error(name, key))?, user)?;
        Ok(Credential { password: &password, factor: factor.first_chunk() }.encode())
    }
}

/// Explains a refused login, if the cause is that the credential had no second factor.
pub(super) fn explain_missing_factor(session: &Session, name: &str, credential: &[u8]) -> Option<Failure> {
    if Credential::parse(credential).factor.is_some() {
        return None;
    }
    Some(build_missing_factor_error(name, session.second_factor(name).ok()??.key?))
}

fn build_missing_factor_error(name: &str, key: Fingerprint) -> Failure {
    failure!(
        "{name} logs in with a second factor: the key file with the fingerprint {key}. The password was not tried, and \
         the attempt was not counted."
    )
    .hint(hint!(
        "pass that file with --approver-key. If it is lost, an officer can remove the second factor with `strongroom user \
         set-password {name}`. Under the reset policy \"destroys\", that destroys a crypto user's private keys: to keep \
         them, restore a backup from before the second factor on a host without a token.",
        name
    ))
}
