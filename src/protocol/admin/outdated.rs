//! The warning that some cluster members run a release too old to enforce a revocation, such as `key suspend` or `user lock`.

use super::report::Output;
use serde_json::json;

/// The advice shown when a cluster member runs an outdated release.
pub const OUTDATED_MEMBER_ADVICE: &str =
    "Update Strongroom on those members, and restart their agents, services and programs.";

/// What may still work on a member that runs an older release.
#[derive(Clone, Copy)]
pub enum Risk {
    RetiredVersions,
    ActiveLogins,
    WithdrawnUsages,
}

/// The names of the other members that may be too old.
#[derive(Default)]
pub struct OutdatedMembers {
    /// Those whose last status had the feature level 0.
    pub older: Vec<String>,
    /// Those whose status the host has never seen.
    pub unknown: Vec<String>,
    /// Those whose last status had a feature level below 3.
    pub ignoring_usages: Vec<String>,
}

impl OutdatedMembers {
    /// Passes each warning to `notice`, and lists the older members in the JSON field `outdated_members`.
    pub fn warn(&self, risk: Risk, mut output: Output, notice: impl Fn(String)) -> Output {
        let (older, risk) = match risk {
            Risk::RetiredVersions => {
                (&self.older, "a key's retired versions may stay usable on those members")
            }
            Risk::ActiveLogins => {
                (&self.older, "programs that are logged in on those members may stay logged in")
            }
            Risk::WithdrawnUsages => (
                &self.ignoring_usages,
                "a restore or a conflict can turn the usage on again on those members",
            ),
        };
        if !older.is_empty() {
            let names = older.join(", ");
            notice(format!("Members too old to enforce this: {names}; {risk}. {OUTDATED_MEMBER_ADVICE}"));
            output = output.with("outdated_members", json!(older));
        }
        if !self.unknown.is_empty() {
            notice(format!(
                "Members whose version this host has not seen yet: {}. `strongroom cluster status` shows whether they are too old to enforce this.",
                self.unknown.join(", ")
            ));
        }
        output
    }
}

strongroom_base::records! {
    OutdatedMembers { older as "older", unknown as "unknown", ignoring_usages as "ignoring_usages" or Vec::new() }
}
