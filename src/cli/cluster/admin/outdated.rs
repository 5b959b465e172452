//! Warns after a command that restricts a key, if some cluster members run a release too old to enforce that. The reports
//! of administrative requests already contain the warning.

use crate::context::Context;
use crate::output::Output;
use strongroom_base::notices::queue_notice;
use strongroom_protocol::admin::outdated::{OutdatedMembers, Risk};
use strongroom_protocol::admin::requests::cluster::ListOutdatedMembers;
use strongroom_protocol::admin::requests::{AdminRequest, encode};

const RESTRICTING_COMMANDS: [&str; 3] = ["key suspend", "key set-validity", "key unshare"];

pub(crate) fn warn_after_command(command: &str, context: &mut Context, output: Output) -> Output {
    match RESTRICTING_COMMANDS.contains(&command) {
        true => warn_about_outdated_members(context, Risk::RetiredVersions, output),
        false => output,
    }
}

pub(crate) fn warn_about_outdated_members(context: &mut Context, risk: Risk, output: Output) -> Output {
    let outdated = find_outdated_members(context);
    outdated.unwrap_or_default().warn(risk, output, queue_notice)
}

/// Never logs in. Returns `None` if the host cannot tell, for example because it is of an older release itself.
fn find_outdated_members(context: &mut Context) -> Option<OutdatedMembers> {
    #[cfg(unix)]
    if context.remote_slot().ok()?.is_none() {
        context.slot().ok()?.cluster?;
        return context.administer(ListOutdatedMembers {}).ok();
    }
    let session = context.open_session()?;
    let connection = session.connection()?;
    // A client of a standalone token saves the round trip.
    let trusted = connection.selector().membership().map(|membership| membership.trusted);
    if trusted.is_some_and(|trusted| trusted.number == 0 && trusted.keys.len() == 1) {
        return None;
    }
    let arguments = encode(&ListOutdatedMembers {});
    connection.administer(ListOutdatedMembers::KIND, arguments, &mut |_| Ok(())).result.ok()
}
