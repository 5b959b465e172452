//! `strongroom user`: manages the token's accounts.

mod passwords;
mod second_factor;

use crate::Run;
use crate::context::Context;
use crate::identity::RoleName;
use crate::output::CommandResult;
#[cfg(unix)]
use crate::replicate;
use std::io::IsTerminal;
use std::path::PathBuf;
use strongroom_protocol::admin::requests::users::{
    DeleteUser, ListUsers, LockUser, RenameUser, SetLockByApprovers, UnlockUser,
};

#[derive(clap::Subcommand)]
pub(crate) enum UserCommand {
    /// List all users, including this host's appliance user (AU).
    ///
    /// On the token's file this needs no login. Through a service it needs an officer or auditor.
    ///
    /// PASSWORD is `given` if an officer or `strongroom init` set it, and `own` once the user has changed it.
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
    ChangePassword(passwords::PasswordChange),
    /// Make your own logins need a key file as well as the password, or undo that.
    #[command(subcommand)]
    SecondFactor(second_factor::SecondFactorCommand),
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
            UserCommand::List => {
                let explains = !context.options.json && std::io::stdout().is_terminal();
                context.administer(ListUsers { explains })
            }
            UserCommand::Create { name, role, new_password_file } => {
                passwords::create_user(context, name, (*role).into(), new_password_file.as_deref())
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
                passwords::use_former_password(context, former_password_file.as_deref())
            }
            #[cfg(unix)]
            UserCommand::Replicate { name, to } => replicate::replicate_user(context, name, to),
            UserCommand::ChangePassword(change) => change.run(context),
            UserCommand::SecondFactor(command) => command.run(context),
        }
    }
}
