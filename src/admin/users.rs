//! The requests of `strongroom user`.

mod configured;
mod list;
mod passwords;
mod programs;
mod second_factor;

use crate::{CommandResult, Execute, Failure, Host, Output};
use serde_json::json;
use strongroom_base::error::Error;
use strongroom_model::token::Role;
use strongroom_protocol::admin::requests::users::{
    CreateUser, DeleteUser, LockUser, RenameUser, SetLockByApprovers, UnlockUser,
};
use strongroom_protocol::admin::wording::role_description;
use strongroom_token::ShareholderStatus;

impl Execute<CreateUser> for Host<'_> {
    fn execute(&mut self, CreateUser { name, role, password }: CreateUser) -> CommandResult {
        if role == Role::Appliance {
            return Err(Failure::usage("Only the host itself has the role AU; nothing was changed."));
        }
        let id = self
            .token
            .create_user(self.access(), &name, role, &password)
            .map_err(|error| self.map_change_error(error, &format!("{name} was not created")))?;
        let data = json!({ "username": name, "role": role.abbreviation(), "id": id.to_string() });
        let mut sentence = format!("{name} can log in now: {}.", role_description(role));
        if self.token.user(&name)?.is_some_and(|user| user.part == Some(ShareholderStatus::TemporaryPassword))
        {
            sentence += "\nTo take part in resets, the officer must first change the password: `strongroom user change-password`.";
        }
        Ok(Output::message(sentence, data))
    }
}

impl Execute<DeleteUser> for Host<'_> {
    fn execute(&mut self, DeleteUser { user: name, destroy_objects }: DeleteUser) -> CommandResult {
        let user = self.token.user(&name)?;
        let owns = user.as_ref().is_some_and(|user| user.role == Role::User);
        let deleted = self.token.delete_user(self.access(), &name, destroy_objects);
        let confirmation = self.confirm(&deleted).map_err(|error| {
            let failure = self.map_change_error(error, &format!("{name} was not deleted"));
            match error {
                Error::ActionProhibited if owns => failure.hint(
                    "use --destroy-objects to permanently destroy the user's objects, or ask the user to transfer \
                     them first.",
                ),
                _ => failure,
            }
        })?;
        let (references, remark) = configured::find_stale_references(self, user);
        let data =
            json!({ "username": name, "destroyed_objects": deleted.ok(), "configuration": references });
        let objects =
            deleted.map(|count| format!(", along with {count} private objects")).unwrap_or_default();
        let output = confirmation.message(format!("{name} is deleted{objects}.{remark}"), data);
        confirmation.finish(output)
    }
}

impl Execute<RenameUser> for Host<'_> {
    fn execute(&mut self, RenameUser { user, name }: RenameUser) -> CommandResult {
        let former = self.token.user(&user)?;
        self.token
            .rename_user(self.access(), &user, &name)
            .map_err(|error| self.map_change_error(error, &format!("{user} was not renamed")))?;
        let (references, remark) = configured::find_stale_references(self, former);
        Ok(Output::message(
            format!("Renamed {user} to {name}, with the same password and keys.{remark}"),
            json!({ "username": name, "configuration": references }),
        ))
    }
}

impl Execute<LockUser> for Host<'_> {
    fn execute(&mut self, LockUser { user: name }: LockUser) -> CommandResult {
        let confirmation = self
            .confirm(&self.token.lock_user(self.access(), &name))
            .map_err(|error| self.map_change_error(error, &format!("{name} was not locked")))?;
        let scope = if confirmation.is_complete() { "everywhere" } else { "on this host" };
        let output = confirmation.message(
            format!(
                "{name} is locked, and logged out {scope}.\nAfter `strongroom user unlock {name}` the same \
                 password works again; `strongroom user set-password {name}` sets a new one. Either way, programs \
                 must log in again."
            ),
            json!({ "username": name }),
        );
        confirmation.finish(output).map(|output| self.warn_about_outdated_members(output))
    }
}

impl Execute<SetLockByApprovers> for Host<'_> {
    fn execute(
        &mut self,
        SetLockByApprovers { officer: name, is_locked }: SetLockByApprovers,
    ) -> CommandResult {
        let (changed, state) = match is_locked {
            true => (self.token.lock_officer_by_approvers(&name), "locked"),
            false => (self.token.unlock_officer_by_approvers(&name), "unlocked"),
        };
        changed.map_err(|error| self.map_change_error(error, &format!("{name} was not {state}")))?;
        Ok(Output::message(format!("{name} is {state}."), json!({ "username": name })))
    }
}

impl Execute<UnlockUser> for Host<'_> {
    fn execute(&mut self, UnlockUser { user: name }: UnlockUser) -> CommandResult {
        let was_locked = self.token.user(&name)?.is_some_and(|user| user.locked);
        self.token
            .unlock_user(self.access(), &name)
            .map_err(|error| self.map_change_error(error, &format!("{name} was not unlocked")))?;
        let sentence = match was_locked {
            true => format!("{name} is unlocked."),
            false => format!("{name} was not locked; the count of failed logins was reset."),
        };
        Ok(Output::message(sentence, json!({ "username": name })))
    }
}
