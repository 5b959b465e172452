//! User deletion: an officer deletes a user and their objects, and every process ends that user's logins.

use crate::audit::{Event, Note};
use crate::store::Kind;
use crate::token::objects::sharing::take_all;
use crate::token::policy::Operation;
use crate::token::records::client;
use crate::token::records::login::still_good;
use crate::token::records::token::ReadOwnRecord;
use crate::token::records::user::{ReadUsers, nobody};
use crate::token::resets::reset_key::part_with;
use crate::token::transaction::Durable;
use crate::token::{Access, Token};
use strongroom_base::error::{Error, Result};
use strongroom_model::token::Role;

impl Token {
    /// Deletes a user, and returns the number of private objects destroyed with them. Requires an officer.
    ///
    /// Without `destroy`, fails with `ActionProhibited` if the user owns private objects, because nobody else could
    /// ever decrypt them. Officers cannot delete themselves, so at least one always remains. Fails with `ArgumentsBad`
    /// if there is no such user.
    pub fn delete_user(&self, access: Access<'_>, name: &str, destroy: bool) -> Result<usize> {
        let officer = Self::officer(access, Operation::ManageUsers)?;
        let store = self.store()?;
        let policy = store.reset_policy()?;
        let destroyed = self.write(&store, Durable::AsConfigured, |change| {
            still_good(change, officer)?;
            let user = change.user_named(name)?.ok_or_else(|| nobody(name))?;
            let id = user.header.id;
            if id == officer.user {
                return Err(Error::ActionProhibited.because("an officer can only be deleted by another officer"));
            }
            let gone = take_all(change, id)?;
            let many = gone.len();
            if many > 0 && !destroy {
                return Err(
                    Error::ActionProhibited.because(format_args!("{name} owns {many} private objects"))
                );
            }
            let note = Note::of(Event::UserDeleted).user(user.person());
            let note = gone.iter().fold(note, |note, id| note.object(id));
            if user.role == Role::Officer {
                part_with(change, officer, &user, policy)?;
            }
            // The logout counter outlives the user, because a restore may bring the user back.
            client::count_logout(change, id)?;
            change.remove(Kind::User, id)?;
            change.audit(access.login, note)?;
            Ok(many)
        })?;
        // The deletion is committed even if this refresh fails; the next poll of the file picks it up.
        let _ = self.look(&store);
        Ok(destroyed)
    }
}
