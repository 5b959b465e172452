//! Derives a user's second factor from an approver's key file, and adds it to the password.

use super::IdentityOptions;
use crate::approver::Signer;
use crate::context::Context;
use crate::output::{Failure, failure};
use strongroom_client::admin::Session;
use strongroom_crypto::Secret;
use strongroom_model::Id;
use strongroom_model::approval::Fingerprint;
use strongroom_model::second_factor::{Credential, SecondFactorStatus};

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
    .hint(format!(
        "pass that file with --approver-key. If it is lost, an officer can remove the second factor with `strongroom user \
         set-password {name}`. Under the reset policy \"destroys\", that destroys a crypto user's private keys: to keep \
         them, restore a backup from before the second factor on a host without a token."
    ))
}
