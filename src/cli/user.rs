//! `strongroom user`: manages the token's accounts.

mod generated;

use crate::approver::Signer;
use crate::context::{Context, LoggedIn, Run};
use crate::host::Logout;
use crate::identity::{RoleName, derive_factor, password_from_file, prompt_password, strip_generated_user};
use crate::output::{CommandResult, Failure, Output, failure};
use crate::protected_files::reject_protected_file;
#[cfg(unix)]
use crate::replicate;
use crate::reset::ResetCommand;
use crate::{ignored, prompt};
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use strongroom_base::error::Error;
use strongroom_crypto::Secret;
use strongroom_model::approval::acts::build_no_approval_needed_error;
use strongroom_model::second_factor::Credential;
use strongroom_model::token::Role;
use strongroom_protocol::admin::requests::users::{
    ChangePassword, CreateUser, DeleteUser, DisableSecondFactor, EnableSecondFactor, ListUsers, LockUser,
    PasswordChangePreview, PreviewChangePassword, PreviewSetPassword, RenameUser, SetLockByApprovers,
    SetPassword, UnlockUser, UseFormerPassword,
};

#[derive(clap::Subcommand)]
pub(crate) enum UserCommand {
    /// List all users, including this host's appliance user (AU).
    ///
    /// On the token's file this needs no login. Through a service it needs an officer or auditor.
    ///
    /// PASSWORD is `temporary` (for scripts `given`) if an officer or `strongroom init` set it, and `own` once the
    /// user has changed it.
    List,
    /// Create a crypto user, an officer or an auditor. Needs an officer.
    ///
    /// The officer's password comes from STRONGROOM_OFFICER_PASSWORD or --officer-password-file. The new user's
    /// password comes from --new-password-file, --password-file, STRONGROOM_NEW_PASSWORD or STRONGROOM_PASSWORD, in
    /// this order. The command prompts for a password that is not supplied.
    Create {
        /// The user's name: 1 to 64 letters, digits and . _ - @
        name: String,
        /// What the user may do.
        #[arg(long, value_enum, ignore_case = true, default_value = "CU")]
        role: RoleName,
        /// A file with the new user's password.
        #[arg(long, value_name = "FILE")]
        new_password_file: Option<PathBuf>,
    },
    /// Delete a user. Needs an officer. All programs that are logged in as the user are logged out.
    Delete {
        /// The user's name or id.
        name: String,
        /// Also destroy the user's private objects, which nobody can decrypt without the user.
        #[arg(long)]
        destroy_objects: bool,
    },
    /// Give a user another name; password and keys stay. Needs an officer.
    ///
    /// Partitioned hosts of a cluster may each have created a user with the same name. `user list` reports this, and
    /// shows the ids that identify them, here and for `user delete`.
    Rename {
        /// The present name, or the id.
        #[arg(value_name = "USER")]
        who: String,
        /// The new name: 1 to 64 letters, digits and . _ - @
        name: String,
    },
    /// Lock a user and end all their logins, for example if the password was stolen. Needs an officer.
    ///
    /// The user's password and keys are kept, and other users can still use the keys that are shared with them. `user
    /// unlock` or a new password ends the lock.
    Lock(Lock),
    /// End a user's lock; the password stays. Needs an officer.
    Unlock(Lock),
    /// Copy a user, with their password, to a clone of this token: a cluster that was created as a copy of this one.
    /// Needs an officer on both.
    #[cfg(unix)]
    Replicate {
        /// The user's name.
        name: String,
        #[command(flatten)]
        to: replicate::ReplicationDestination,
    },
    /// Regain access to what was encrypted under a former password of yours: in a backup, or on a host that was
    /// partitioned.
    ///
    /// If that password had a second factor, pass its key file as the last --approver-key.
    FormerPassword {
        /// A file with the former password.
        #[arg(long, value_name = "FILE")]
        former_password_file: Option<PathBuf>,
    },
    /// Change your own password, or as an officer set another user's password, which also unlocks that user.
    #[command(visible_alias = "set-password")]
    ChangePassword(PasswordChange),
    /// Make your own logins need a key file as well as the password, or undo that.
    #[command(subcommand)]
    SecondFactor(SecondFactorCommand),
    Logout(Logout),
    /// Request and approve password resets that need several officers (reset policy `quorum`).
    ///
    /// With the other policies, one officer resets a password with `user set-password`.
    #[command(subcommand)]
    Reset(ResetCommand),
}

/// The arguments of `user lock` and `user unlock`.
#[derive(clap::Args)]
pub(crate) struct Lock {
    /// The user's name or id.
    name: String,
    /// Log nobody in, and rely on a request that the officers' quorum has approved: for when one officer has locked the
    /// others. The user must be an officer.
    #[arg(long)]
    by_approvers: bool,
}

impl Run for UserCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            UserCommand::Logout(logout) => logout.run(context),
            UserCommand::Reset(reset) => reset.run(context),
            UserCommand::List => {
                let explains = !context.options.json && std::io::stdout().is_terminal();
                context.administer(ListUsers { explains })
            }
            UserCommand::Create { name, role, new_password_file } => {
                create_user(context, name, (*role).into(), new_password_file.as_deref())
            }
            UserCommand::Delete { name, destroy_objects } => {
                context.administer(DeleteUser { user: name.clone(), destroy_objects: *destroy_objects })
            }
            UserCommand::Rename { who, name } => {
                context.administer(RenameUser { user: who.clone(), name: name.clone() })
            }
            UserCommand::Lock(Lock { name, by_approvers: true })
            | UserCommand::Unlock(Lock { name, by_approvers: true }) => {
                let is_locked = matches!(self, UserCommand::Lock(_));
                context.administer(SetLockByApprovers { officer: name.clone(), is_locked })
            }
            UserCommand::Lock(Lock { name, .. }) => context.administer(LockUser { user: name.clone() }),
            UserCommand::Unlock(Lock { name, .. }) => context.administer(UnlockUser { user: name.clone() }),
            UserCommand::FormerPassword { former_password_file } => {
                use_former_password(context, former_password_file.as_deref())
            }
            #[cfg(unix)]
            UserCommand::Replicate { name, to } => replicate::replicate_user(context, name, to),
            UserCommand::ChangePassword(change) => change.run(context),
            UserCommand::SecondFactor(command) => command.run(context),
        }
    }
}

/// The arguments of `user change-password`.
#[derive(clap::Args)]
pub(crate) struct PasswordChange {
    /// The user who gets the new password [default: yourself].
    name: Option<String>,
    /// A file with the new password.
    #[arg(long, value_name = "FILE")]
    new_password_file: Option<PathBuf>,
    /// Generate the new password, for a program, and write it to this file, which suits a slot's `password_file`.
    ///
    /// A crypto user's login with such a password needs no slow hash.
    #[arg(long, value_name = "FILE", conflicts_with = "new_password_file")]
    generate: Option<PathBuf>,
    /// With reset policy `destroys`: confirm that setting the password destroys the user's private objects.
    #[arg(long)]
    destroy_objects: bool,
    /// Log the user out of all programs, on all hosts: for a password that somebody else may know.
    #[arg(long)]
    end_logins: bool,
}

impl PasswordChange {
    fn run(&self, context: &mut Context) -> CommandResult {
        match &self.name {
            Some(name) if acting_user_name(context)?.as_ref() != Some(name) => {
                self.set_as_officer(context, name)
            }
            _ => self.change_own(context),
        }
    }

    fn set_as_officer(&self, context: &mut Context, name: &str) -> CommandResult {
        let PasswordChange { destroy_objects, end_logins, .. } = *self;
        let lacks_file = self.new_password_file.is_none() && self.generate.is_none();
        // On the token's file, the refusal to destroy objects comes before any password is read. A service answers only
        // after a login, which must not take the new password for the officer's.
        if context.remote_slot()?.is_some() {
            context.authorize::<SetPassword>(lacks_file)?;
        }
        ignored::warn_unless_used(
            context.administer(PreviewSetPassword { user: name.to_owned(), destroy_objects })?,
            "--destroy-objects",
            "only the reset policy \"destroys\" removes a crypto user's objects",
        );
        let officer = context.authorize::<SetPassword>(lacks_file)?;
        let current = officer.password.clone().filter(|_| officer.user.name == name);
        self.with_new_password(context, &officer, name, current, |context, password| {
            context.administer(SetPassword { user: name.to_owned(), password, destroy_objects, end_logins })
        })
    }

    /// Reads or generates the new password of the user `name`, and passes it to `change`. `current` is that user's
    /// credential so far, if the command knows it.
    fn with_new_password(
        &self,
        context: &mut Context,
        login: &LoggedIn,
        name: &str,
        current: Option<Secret>,
        change: impl FnOnce(&mut Context, Secret) -> CommandResult,
    ) -> CommandResult {
        let is_own = login.user.name == name;
        if let Some(file) = self.generate.as_ref().filter(|_| !context.is_requesting) {
            reject_protected_file(context, file)?;
            // A refusal of the change itself would leave a draft behind.
            if !is_own && login.session.user(name)?.is_none() {
                return Err(failure!("There is no user {name}; nothing was changed.")
                    .hint("run `strongroom user list` to see the users."));
            }
            let current = current.as_ref().map(|current| Credential::parse(current).password);
            // A PIN of the drop-in never names a user.
            let prefix =
                if context.options.softhsm2_token.is_some() { String::new() } else { format!("{name}:") };
            let target = generated::PasswordFile { path: file, user: name, prefix, current };
            return target.change_password(|password| change(context, password));
        }
        let password = read_new_password(context, login, self.new_password_file.as_deref(), name, is_own)?;
        change(context, password)
    }

    /// Changes the user's own password, as C_SetPIN does. This needs the current password, but no officer.
    fn change_own(&self, context: &mut Context) -> CommandResult {
        if context.is_requesting {
            return Err(build_no_approval_needed_error().into());
        }
        let login = context.authorize::<ChangePassword>(false)?;
        let (name, end_logins) = (&login.user.name, self.end_logins);
        ignored::warn_unless_used(
            false,
            "--destroy-objects",
            "changing your own password keeps your objects",
        );
        let current = context.options.identity.reuse_or_read_credential(&login)?;
        if !end_logins && prompt::is_interactive() {
            confirm_logout(name, context.administer(PreviewChangePassword {})?)?;
        }
        self.with_new_password(context, &login, name, Some(current.clone()), |context, password| {
            let output =
                context.administer(ChangePassword { current, password: password.clone(), end_logins });
            // Even a failure may leave the password changed, so the session must not repeat its login at another host.
            if let Some(connection) = login.session.connection() {
                connection.forget_password();
            }
            Ok(context.retire_stored_password(&login.user, &password, output?))
        })
    }
}

fn create_user(context: &mut Context, name: &str, role: Role, file: Option<&Path>) -> CommandResult {
    let officer = context.authorize::<CreateUser>(file.is_none())?;
    let password = read_new_password(context, &officer, file, name, false)?;
    context.administer(CreateUser { name: name.to_owned(), role, password })
}

fn use_former_password(context: &mut Context, file: Option<&Path>) -> CommandResult {
    let login = context.authorize::<UseFormerPassword>(false)?;
    let name = &login.user.name;
    let former = match file {
        Some(file) => password_from_file(file)?,
        None => prompt_password(&format!("Former password of {name}"), "--former-password-file")?,
    };
    let former = strip_generated_user(former, name)?;
    let factor = derive_former_factor(context, &login)?;
    let factor = factor.as_ref().and_then(|factor| factor.first_chunk());
    context.administer(UseFormerPassword { former: Credential { password: &former, factor }.encode() })
}

/// Derives the second factor that a former password may have had, from the last `--approver-key`.
fn derive_former_factor(context: &Context, login: &LoggedIn) -> Result<Option<Secret>, Failure> {
    let identity = &context.options.identity;
    if identity.approver_key_files().is_empty() {
        return Ok(None);
    }
    let key_file =
        Signer::load_all(identity)?.pop().filter(|signer| signer.public().encryption_key().is_some());
    let status = login.session.second_factor(&*login.user.name)?;
    key_file.zip(status).map(|(signer, status)| derive_factor(&signer, status.user)).transpose()
}

/// Returns the name of the user who runs the command, unless that is the default user.
fn acting_user_name(context: &mut Context) -> Result<Option<String>, Failure> {
    let logged_in = context.logged_in_user()?.map(|login| login.name);
    let acting = logged_in.or_else(|| context.options.identity.explicit_user_name());
    // If an option or environment variable supplies a password, ignore the login stored by `strongroom login`. That
    // login needs no password, so the supplied password must be for a different user.
    let is_given = context.options.identity.has_password(None, false);
    let held = if is_given { None } else { context.terminal() };
    Ok(acting.or_else(|| Some(held?.name.clone())))
}

fn read_new_password(
    context: &Context,
    login: &LoggedIn,
    file: Option<&Path>,
    name: &str,
    own: bool,
) -> Result<Secret, Failure> {
    if context.is_requesting {
        // The password is no part of a request, and the token stores nothing.
        return Ok(Secret::random(login.session.info()?.max_pin_length)?);
    }
    let lengths = || Ok(login.session.info().map(|info| info.min_pin_length..=info.max_pin_length)?);
    context.options.identity.new_password(lengths, file, name, own)
}

/// Asks the user to confirm a change that ends their other logins, unless the host says that no program uses the token.
fn confirm_logout(name: &str, preview: PasswordChangePreview) -> Result<(), Failure> {
    let programs = match preview.programs {
        _ if !preview.ends_logins => return Ok(()),
        Some(programs) if programs.is_empty() => return Ok(()),
        Some(programs) => format!("These use the token now: {}.\n", programs.join(", ")),
        None => String::new(),
    };
    let agrees = prompt::confirm(format_args!(
        "An officer set the current password of {name}, so changing it also replaces the user's account keys. It \
         logs {name} out of all running programs, which have to be restarted.\n{programs}Change the password? \
         [yes/no] "
    ));
    match agrees {
        true => Ok(()),
        false => Err(failure!("The password of {name} is the same as before; nothing was changed.")),
    }
}

#[derive(clap::Subcommand)]
pub(crate) enum SecondFactorCommand {
    /// Make your logins need the key file in --approver-key as well as your password.
    ///
    /// `strongroom approver keygen` makes the file. This logs you out everywhere, and PKCS#11 programs can then no longer
    /// log in as you. To replace the file, pass the present one first and the new one last.
    Enable,
    /// Log in with your password alone again. Needs the password and --approver-key once more.
    Disable,
}

impl Run for SecondFactorCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            SecondFactorCommand::Enable => enable_second_factor(context),
            SecondFactorCommand::Disable => {
                let login = context.authorize::<DisableSecondFactor>(false)?;
                let current = context.options.identity.reuse_or_read_credential(&login)?;
                let output = context.administer(DisableSecondFactor { current });
                end_former_login(context, &login, output)
            }
        }
    }
}

fn enable_second_factor(context: &mut Context) -> CommandResult {
    let signer = Signer::load_all(&context.options.identity)?.pop().ok_or(Error::GeneralError)?;
    let key = signer.public().fingerprint();
    let login = context.authorize::<EnableSecondFactor>(false)?;
    let current = context.options.identity.reuse_or_read_credential(&login)?;
    let status = login.session.second_factor(&*login.user.name)?.ok_or_else(|| {
        Failure::new("The service is too old for a second factor.").hint("upgrade it, and restart it.")
    })?;
    let secret = match Credential::parse(&current).factor {
        // The login has opened this file already, so do not ask for its passphrase again.
        Some(factor) if status.key == Some(key) => Secret::from(&factor[..]),
        _ => derive_factor(&signer, status.user)?,
    };
    let output = context.administer(EnableSecondFactor { current, key, secret });
    end_former_login(context, &login, output)
}

/// Discards the copies of the former credential that the connection and this terminal keep.
fn end_former_login(
    context: &mut Context,
    login: &LoggedIn,
    output: Result<Output, Failure>,
) -> CommandResult {
    // Even a failure may leave the credential changed, so the session must not repeat its login at another host.
    if let Some(connection) = login.session.connection() {
        connection.forget_password();
    }
    // Windows has no terminal login, and stores only the password, which has not changed.
    if cfg!(windows) {
        return output;
    }
    Ok(context.retire_stored_password(&login.user, &Secret::default(), output?))
}
