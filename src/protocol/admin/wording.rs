//! Descriptions that both the command and the host put into messages.

use std::time::{Duration, UNIX_EPOCH};
use strongroom_base::time::clamp_to_printable_time;
use strongroom_model::config::ResetPolicy;
use strongroom_model::token::Role;

/// Formats a Unix timestamp in seconds as RFC 3339, UTC.
pub fn format_timestamp(seconds: u64) -> String {
    let at = UNIX_EPOCH.checked_add(Duration::from_secs(seconds)).unwrap_or(UNIX_EPOCH);
    humantime::format_rfc3339_seconds(clamp_to_printable_time(at)).to_string()
}

/// Formats a count with its noun, such as "1 user" or "2 entries".
pub fn format_count(count: impl std::fmt::Display, noun: &str) -> String {
    let count = count.to_string();
    match noun.strip_suffix('y').filter(|stem| !stem.ends_with(['a', 'e', 'o', 'u'])) {
        _ if count == "1" => format!("1 {noun}"),
        Some(stem) => format!("{count} {stem}ies"),
        None => format!("{count} {noun}s"),
    }
}

/// Returns the short name of a password reset policy, such as `keeps` or `quorum of 2`.
pub fn describe_reset_policy(policy: ResetPolicy) -> String {
    match policy {
        ResetPolicy::Keeps => "keeps".into(),
        ResetPolicy::Quorum { threshold } => format!("quorum of {threshold}"),
        ResetPolicy::Destroys => "destroys".into(),
    }
}

/// Returns a role's name for use in messages.
pub fn role_description(role: Role) -> &'static str {
    match role {
        Role::User => "a crypto user (CU)",
        Role::Officer => "an officer (CO)",
        Role::Auditor => "an auditor (AUD)",
        Role::Appliance => "this host (AU)",
    }
}

#[cfg(test)]
mod tests {
    use super::format_count;

    #[test]
    fn nouns_agree_with_their_count() {
        let counts = [(1, "entry"), (2, "entry"), (0, "day"), (11, "checkpoint")];
        assert_eq!(
            counts.map(|(count, noun)| format_count(count, noun)),
            ["1 entry", "2 entries", "0 days", "11 checkpoints"]
        );
    }
}
