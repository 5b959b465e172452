//! The problems of members that are in sync: a damaged token file, and a wrong clock.

use super::report::AlertLevel;
use strongroom_replication::status::ClusterOverview;
use strongroom_store::KnownDamage;
use strongroom_token::replica::clock::{CLOCK_TOLERANCE_SECONDS, clock_offset};

/// `parts` are those that the member's status names.
pub(super) fn describe_damage(member: &str, parts: &[String]) -> Option<(AlertLevel, String)> {
    let has = |part| parts.iter().any(|named| named == part);
    let (level, what) = match parts {
        [] => return None,
        _ if has(KnownDamage::FILE) => (AlertLevel::Critical, "a damaged token file"),
        _ if has(KnownDamage::RECORDS) => (AlertLevel::Warning, "a damaged record that is not repaired yet"),
        _ => (AlertLevel::Warning, "a damaged audit log"),
    };
    Some((level, format!("{member} has {what}: run `strongroom verify` on that host")))
}

/// Names this host if its clock differs from all others that it knows, and otherwise the members whose clocks differ from it.
pub(super) fn find_wrong_clocks(overview: &ClusterOverview) -> Vec<(AlertLevel, String)> {
    let running = overview.members.iter().filter_map(|row| Some((&row.member.name, row.seen.as_ref()?)));
    let running = running.filter(|(_, seen)| seen.standing.is_alive());
    let offsets: Vec<_> =
        running.filter_map(|(name, seen)| Some((name.as_str(), clock_offset(seen)?))).collect();
    describe_clocks(&offsets).into_iter().map(|what| (AlertLevel::Warning, what)).collect()
}

fn describe_clocks(offsets: &[(&str, i64)]) -> Vec<String> {
    let differences = offsets.iter().map(|(name, offset)| (name, offset.unsigned_abs()));
    let wrong: Vec<_> = differences.filter(|(_, seconds)| *seconds > CLOCK_TOLERANCE_SECONDS).collect();
    match wrong[..] {
        [(_, seconds), _, ..] if wrong.len() == offsets.len() => {
            vec![format!("this host's clock differs from those of the other members by {seconds} s")]
        }
        _ => wrong
            .iter()
            .map(|(name, seconds)| format!("the clock of {name} differs from this host's by {seconds} s"))
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_that_differs_from_the_others_is_named() {
        assert!(describe_clocks(&[("b", 30), ("c", -30)]).is_empty());
        assert_eq!(
            describe_clocks(&[("b", 1), ("c", -600)]),
            ["the clock of c differs from this host's by 600 s"]
        );
        assert_eq!(describe_clocks(&[("b", 600)]), ["the clock of b differs from this host's by 600 s"]);
        assert_eq!(
            describe_clocks(&[("b", 600), ("c", 601)]),
            ["this host's clock differs from those of the other members by 600 s"]
        );
    }
}
