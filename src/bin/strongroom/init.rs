//! `strongroom init`: makes a token with an officer and a user in one step, and says what to do first.

use crate::Run;
use crate::cluster::{activated, label};
use crate::context::Context;
use crate::output::{Answer, Failure, Outcome};
use crate::wording::bad_length;
use cryptoki_sys::CKU_SO;
use serde_json::json;
use strongroom::config::ResetPolicy;
use strongroom::crypto::Secret;
use strongroom::error::Error;
use strongroom::token::{Access, MAX_PIN_LENGTH, Role};

/// The officer's password comes from STRONGROOM_OFFICER_PASSWORD or --officer-password-file, the user's from
/// STRONGROOM_PASSWORD or --password-file; what is not there is asked for.
#[derive(clap::Args)]
#[command(
    after_help = "One choice cannot be undone: `reset_policy` in the slot's configuration says whether an officer can \
                        give a user a new password and keep the user's keys (the default), so set it first."
)]
pub struct Init {
    /// The token's label, which programs show; at most 32 bytes.
    #[arg(long, default_value = "strongroom", value_parser = label)]
    label: String,
}

/// What a new user does first.
const NEXT: &str = "\
strongroom key create signing
strongroom crypto sign signing --data \"a contract\" --out contract.sig
strongroom crypto verify signing --data \"a contract\" --signature-path contract.sig";

impl Run for Init {
    fn run(&self, context: &mut Context) -> Outcome {
        let slot = context.slot()?;
        if let ResetPolicy::Quorum { threshold } = slot.reset_policy {
            return Err(Failure::new(format!(
                "A token with reset policy quorum needs {threshold} officers first."
            ))
            .next("`strongroom cluster activate`, then `strongroom user create NAME --role CO`."));
        }
        context.must_be_absent()?;
        let (officer, user) = (&slot.default_officer, &slot.default_user);
        let identity = context.options.identity.clone();
        // Each password is checked before the next one is asked for, and before anything is made.
        let fits = |password: Secret| match (slot.min_pin_length..=MAX_PIN_LENGTH).contains(&password.len()) {
            true => Ok(password),
            false => Err(bad_length(slot.min_pin_length)),
        };
        let officer_password = identity.officers_first_password(officer).and_then(fits)?;
        let password = identity.new_password(None, user, false).and_then(fits)?;
        activated(context, &self.label, slot.reset_policy, &officer_password)?;
        let session = context.session()?.handle()?;
        let (library, token) = (context.library()?, context.ready_token()?);
        library.login(session, CKU_SO, Some(officer), &officer_password)?;
        let login = library.logged_in(slot.id)?.ok_or(Error::UserNotLoggedIn)?;
        let access = Access { login: Some(&login), write: true, session };
        let made = token.create_user(access, user, Role::User, &password);
        library.logout(session)?;
        made?;
        let sentence = format!(
            "The token {} is ready: {user} owns and uses keys, the officer {officer} manages users. Keep a copy of its seal \
             key in a safe place.\nNext:\n{}",
            self.label,
            NEXT.lines().map(|line| format!("  {line}\n")).collect::<String>()
        );
        let next: Vec<_> = NEXT.lines().collect();
        let data = json!({
            "label": self.label, "officer": officer, "user": user, "serial": token.info()?.serial, "next": next
        });
        Ok(Answer::done(sentence, data))
    }
}
