//! Lists the programs that a password change may log out. The CLI cannot tell which user a program is logged in as, so
//! it lists every program that uses the token on this host, and every enrolled remote client.

use crate::context::Context;
use crate::output::Failure;
use crate::prompt;
use crate::serve::status;
use strongroom_token::store::other_processes_using;

/// The process name of the service, which is the same executable as this command.
const SERVICE_PROCESS_NAME: &str = "strongroom";

/// Lists the programs that use the token, such as `nginx (process 812)`: other processes that have its file open,
/// programs connected to the service, and enrolled remote clients. The list is empty if the token or the configuration
/// cannot be loaded.
pub(crate) fn list_programs_using_token(context: &mut Context) -> Vec<String> {
    let (Ok(token), Ok(config)) = (context.token(), context.config()) else { return Vec::new() };
    let named = |process: u32| {
        let name = std::fs::read_to_string(format!("/proc/{process}/comm")).unwrap_or_default();
        (name.trim_end().to_owned(), process)
    };
    let mut all: Vec<_> = other_processes_using(token.path()).into_iter().map(named).collect();
    if all.iter().any(|(name, _)| name == SERVICE_PROCESS_NAME) {
        let clients = status::fetch_connected_clients(&config.service.socket).unwrap_or_default();
        let here = clients.into_iter().filter(|client| !client.account.starts_with("client "));
        all.extend(here.map(|client| (client.program, client.process)));
    }
    // List every enrolled client, because its programs may be connected to another host, where we cannot see them.
    let clients =
        token.clients().unwrap_or_default().into_iter().map(|client| format!("programs on {}", client.name));
    all.into_iter().map(|(name, process)| format!("{name} (process {process})")).chain(clients).collect()
}

/// Asks the user to confirm that changing the password will log out these programs. Does not ask if there are none, or
/// if there is no terminal.
pub(crate) fn confirm_logout(name: &str, programs: &[String]) -> Result<(), Failure> {
    if programs.is_empty() || !prompt::is_interactive() {
        return Ok(());
    }
    let agrees = prompt::confirm(format_args!(
        "An officer set the current password of {name}, so changing it also replaces the user's account keys. It \
         logs {name} out of all running programs, which have to be restarted.\nThese use the token now: \
         {}.\nChange the password? [yes/no] ",
        programs.join(", ")
    ));
    match agrees {
        true => Ok(()),
        false => {
            Err(Failure::new(format!("The password of {name} is the same as before; nothing was changed.")))
        }
    }
}
