//! Warns when some cluster members run a release too old to enforce a revocation, such as `key suspend` or `user lock`.
//! Never waits for etcd.

use crate::context::Context;
use crate::output::{Output, queue_notice};
use serde_json::json;
use strongroom_base::error::without_error_logging;
use strongroom_replication::versions::{OutdatedMembers, outdated};

const RETIRED_VERSIONS_WARNING: &str = "a key's retired versions may stay usable on those members";
const ACTIVE_LOGINS_WARNING: &str = "programs that are logged in on those members may stay logged in";

/// The commands that revoke access, each with a warning about what may still work on cluster members that run an older
/// release.
const RESTRICTING_COMMANDS: [(&str, &str); 6] = [
    ("key suspend", RETIRED_VERSIONS_WARNING),
    ("key set-validity", RETIRED_VERSIONS_WARNING),
    ("key unshare", RETIRED_VERSIONS_WARNING),
    ("user lock", ACTIVE_LOGINS_WARNING),
    ("serve logout", ACTIVE_LOGINS_WARNING),
    ("serve revoke", ACTIVE_LOGINS_WARNING),
];

/// The advice shown when a cluster member runs an outdated release.
pub(crate) const OUTDATED_MEMBER_ADVICE: &str =
    "Update Strongroom on those members, and restart their agents, services and programs.";

/// If `command` revokes access, lists outdated members in a warning and in the JSON field `outdated_members`.
pub(crate) fn warn_about_outdated_members(
    command: &str,
    context: &mut Context,
    mut output: Output,
) -> Output {
    let Some((_, risk)) = RESTRICTING_COMMANDS.iter().find(|(name, _)| *name == command) else {
        return output;
    };
    let Some(OutdatedMembers { older, unknown }) = without_error_logging(|| find_outdated_members(context))
    else {
        return output;
    };
    if !older.is_empty() {
        queue_notice(format!(
            "Members too old to enforce this: {}; {risk}. {OUTDATED_MEMBER_ADVICE}",
            older.join(", ")
        ));
        output = output.with("outdated_members", json!(older));
    }
    if !unknown.is_empty() {
        queue_notice(format!(
            "Members whose version this host has not seen yet: {}. `strongroom cluster status` shows whether they are too old to enforce this.",
            unknown.join(", ")
        ));
    }
    output
}

/// Returns the cluster members that run an outdated release. Returns `None` if the slot's token is remote, not in a
/// cluster, or unreadable.
fn find_outdated_members(context: &mut Context) -> Option<OutdatedMembers> {
    context.slot().ok()?.cluster?;
    outdated(context.require_ready_token().ok()?).ok()
}
