//! The commands that take a new or a former password: they read it here, and send it to the token.

use crate::approver::Signer;
use crate::context::{Context, LoggedIn};
use crate::identity::{derive_factor, password_from_file, prompt_password};
use crate::output::{CommandResult, Failure, failure};
use crate::{ignored, prompt};
use std::path::{Path, PathBuf};
use strongroom_base::error::Error;
use strongroom_crypto::Secret;
use strongroom_model::approval::acts::NO_APPROVAL_NEEDED;
use strongroom_model::second_factor::Credential;
use strongroom_model::token::Role;
use strongroom_protocol::admin::requests::users::{
    ChangePassword, CreateUser, PasswordChangePreview, PreviewChangePassword, PreviewSetPassword,
    SetPassword, UseFormerPassword,
};

/// The arguments of `user change-password`.
#[derive(clap::Args)]
pub(crate) struct PasswordChange {
    /// The user who gets the new password [default: yourself].
    name: Option<String>,
    /// A file with the new password.
    #[arg(long, value_name = "FILE")]
    new_password_file: Option<PathBuf>,
    /// With reset policy `destroys`: confirm that setting the password destroys the user's private objects.
    #[arg(long)]
    destroy_objects: bool,
    /// Log the user out of all programs, on all hosts: for a password that somebody else may know.
    #[arg(long)]
    end_logins: bool,
}

impl PasswordChange {
    pub(super) fn run(&self, context: &mut Context) -> CommandResult {
        match &self.name {
            Some(name) if acting_user_name(context)?.as_ref() != Some(name) => {
                self.set_as_officer(context, name)
            }
            _ => self.change_own(context),
        }
    }

    fn set_as_officer(&self, context: &mut Context, name: &str) -> CommandResult {
        let PasswordChange { destroy_objects, end_logins, .. } = *self;
        let file = self.new_password_file.as_deref();
        // On the token's file, the refusal to destroy objects comes before any password is read. A service answers only
        // after a login, which must not take the new password for the officer's.
        if context.remote_slot()?.is_some() {
            context.authorize::<SetPassword>(file.is_none())?;
        }
        ignored::warn_unless_used(
            context.administer(PreviewSetPassword { user: name.to_owned(), destroy_objects })?,
            "--destroy-objects",
            "only the reset policy \"destroys\" removes a crypto user's objects",
        );
        let officer = context.authorize::<SetPassword>(file.is_none())?;
        let password = read_new_password(context, &officer, file, name, false)?;
        context.administer(SetPassword { user: name.to_owned(), password, destroy_objects, end_logins })
    }

    /// Changes the user's own password, as C_SetPIN does. This needs the current password, but no officer.
    fn change_own(&self, context: &mut Context) -> CommandResult {
        if context.is_requesting {
            return Err(Error::ActionProhibited.because(NO_APPROVAL_NEEDED).into());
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
        let password = read_new_password(context, &login, self.new_password_file.as_deref(), name, true)?;
        let output = context.administer(ChangePassword { current, password: password.clone(), end_logins });
        // Even a failure may leave the password changed, so the session must not repeat its login at another host.
        if let Some(connection) = login.session.connection() {
            connection.forget_password();
        }
        Ok(context.retire_stored_password(&login.user, &password, output?))
    }
}

pub(super) fn create_user(
    context: &mut Context,
    name: &str,
    role: Role,
    file: Option<&Path>,
) -> CommandResult {
    let officer = context.authorize::<CreateUser>(file.is_none())?;
    let password = read_new_password(context, &officer, file, name, false)?;
    context.administer(CreateUser { name: name.to_owned(), role, password })
}

pub(super) fn use_former_password(context: &mut Context, file: Option<&Path>) -> CommandResult {
    let login = context.authorize::<UseFormerPassword>(false)?;
    let name = &login.user.name;
    let former = match file {
        Some(file) => password_from_file(file)?,
        None => prompt_password(&format!("Former password of {name}"), "--former-password-file")?,
    };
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
