//! `strongroom user logout` and `host drain`, which act on a running service. Root and the service's account send them
//! to its socket without a login, and the command then uses this module's text.

pub mod drain;

use crate::{CommandResult, Execute, Failure, Host, Output, failure};
use serde_json::json;
use strongroom_base::error::{Code, Error};
use strongroom_client::pkcs11::IDLE_LOGIN_CHECK_INTERVAL;
use strongroom_protocol::admin::confirmation::Confirmation;
use strongroom_protocol::admin::requests::service::LogOutUser;
use strongroom_server::administration::ServiceConnection;

impl<'a> Host<'a> {
    fn require_service(&self) -> Result<&'a ServiceConnection<'a>, Failure> {
        Ok(self
            .connection
            .ok_or_else(|| Error::FunctionNotSupported.because("only a service can do this"))?)
    }
}

impl Execute<LogOutUser> for Host<'_> {
    fn execute(&mut self, request: LogOutUser) -> CommandResult {
        let (server, token, name) = (self.require_service()?.server, self.token, &request.name);
        if token.user(name)?.is_none() {
            return report_unknown_user(name);
        }
        let count = server
            .log_out_of_slot(token.config().id, name)
            .map_err(|error| build_unstored_logout_error(error.name()).caused_by(error))?;
        let output = report_logout(name, count as u64, || token.unconfirmed_members())?;
        Ok(self.warn_about_outdated_members(output))
    }
}

/// `code` is the name of the PKCS#11 error.
pub fn build_unstored_logout_error(code: &str) -> Failure {
    let advice = match code == Code::Pending.name() {
        true => "this host is being removed from its cluster: repeat the command on another.",
        false => "run `strongroom doctor` on the host to find out why the token cannot be written.",
    };
    failure!("The logins ended on this host, but remote clients can still resume them ({code}).").hint(advice)
}

/// Fails unless the name is empty, with which the package's scripts test whether the service knows this request.
pub fn report_unknown_user(name: &str) -> CommandResult {
    let sentence = format!("There is no user {name}, so nobody was logged out.");
    match name.is_empty() {
        true => Ok(Output::message(sentence, json!({ "username": name, "logins": 0 }))),
        false => Err(Failure::new(sentence).hint("run `strongroom user list` to see the users.")),
    }
}

/// Waits until a logout has reached idle programs and the other members, and describes it. `count` is the number of logins
/// that the service has ended.
pub fn report_logout(
    name: &str,
    count: u64,
    unconfirmed_members: impl FnOnce() -> Result<Option<Vec<String>>, Error>,
) -> CommandResult {
    // Idle programs cache their session state for `IDLE_LOGIN_CHECK_INTERVAL`. Wait that long, so that C_GetSessionInfo
    // reports the logout once this command has ended.
    std::thread::sleep(IDLE_LOGIN_CHECK_INTERVAL);
    let confirmation = Confirmation::wait(&Ok(()), unconfirmed_members)?;
    let next = "Restart or reload programs that do not log in again automatically, such as web servers.";
    let sentence = match count {
        0 if !confirmation.is_complete() => {
            format!("{name} is logged out on this host. No program was connected to this service as {name}.")
        }
        0 => format!("{name} is logged out of all programs. None of them was connected to this service."),
        1 => format!("The login of {name} ended in 1 program.\n{next}"),
        _ => format!("The logins of {name} ended in {count} programs.\n{next}"),
    };
    Ok(confirmation.message(sentence, json!({ "username": name, "logins": count })))
}
