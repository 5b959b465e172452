//! Words the rights that a restore or a replication has brought back.

use crate::wording::format_count;
use std::collections::{BTreeMap, BTreeSet};
use strongroom_base::error::printable;
use strongroom_token::rights::{RegainedRight, RightKind};

/// How many rights of one kind the terminal shows. Each kind has its own limit, so that 10,000 keys cannot hide one officer.
const MAX_LISTED_PER_KIND: usize = 20;
const MAX_REVISIONS_IN_LINE: usize = 5;
const FULL_LIST_HINT: &str = "--json and the audit entry list them all.";

/// Returns `heading` and a line for each right, or nothing if there are no rights. They are sorted by kind.
pub(crate) fn format_rights(heading: &str, regained: &[RegainedRight]) -> Option<String> {
    let mut lines = vec![heading.to_owned()];
    // A new password can re-encrypt all objects of its user, which an officer cannot tell from other changes.
    let with_password = regained.iter().filter(|one| one.right == RightKind::Password);
    let with_password: BTreeSet<_> = with_password.filter_map(|one| one.user.as_deref()).collect();
    let mut reencrypted = BTreeMap::<&str, Vec<&RegainedRight>>::new();
    let mut listed = Vec::new();
    for one in regained {
        let user = one
            .user
            .as_deref()
            .filter(|user| one.right == RightKind::Revision && with_password.contains(user));
        match user {
            Some(user) => reencrypted.entry(user).or_default().push(one),
            None => listed.push(one),
        }
    }
    for kind in listed.chunk_by(|one, next| one.right == next.right) {
        lines.extend(abridge(kind.iter().map(|one| describe(one))));
    }
    lines.extend(abridge(reencrypted.iter().map(|(user, revisions)| describe_revisions(user, revisions))));
    (!regained.is_empty()).then(|| lines.join("\n"))
}

fn abridge(descriptions: impl ExactSizeIterator<Item = String>) -> impl Iterator<Item = String> {
    let omitted = descriptions.len().saturating_sub(MAX_LISTED_PER_KIND);
    let rest = (omitted > 0).then(|| format!("… and {omitted} more of this kind: {FULL_LIST_HINT}"));
    descriptions.take(MAX_LISTED_PER_KIND).chain(rest).map(|line| format!("  {line}"))
}

/// Describes the revisions of a user whose password changes too.
fn describe_revisions(user: &str, revisions: &[&RegainedRight]) -> String {
    let (objects, user) = (format_count(revisions.len(), "object"), printable(user));
    let which = match revisions.len() <= MAX_REVISIONS_IN_LINE {
        true => revisions.iter().map(|one| one.id.as_str()).collect::<Vec<_>>().join(", "),
        false => FULL_LIST_HINT.to_owned(),
    };
    format!(
        "another revision of {objects}, perhaps only because of the password; {user} can check their usages and dates: {which}"
    )
}

fn describe(RegainedRight { right, id, user, attribute }: &RegainedRight) -> String {
    let user = user.as_deref().map_or_else(|| "nobody".into(), |name| printable(name).to_string());
    let attribute = attribute.unwrap_or_default();
    match right {
        RightKind::Officer => format!("the account of the officer {user}"),
        RightKind::Auditor => format!("the account of the auditor {user}"),
        RightKind::User => format!("the account of the crypto user {user}"),
        RightKind::Unlock => format!("the login of {user}, whom an officer had locked"),
        RightKind::Password => format!("the login of {user} with another password than the last one"),
        RightKind::SecondFactor => format!("the login of {user} without the last second factor"),
        RightKind::Owner => format!("{user}'s ownership of {id}, which somebody else had"),
        RightKind::Share => format!("{user}'s share of {id}"),
        RightKind::Trust => format!("an officer's trust in {id}"),
        RightKind::Usage => format!("the usage {attribute} of {id}"),
        RightKind::Restriction => format!("the use of {id} without its last {attribute}"),
        RightKind::Retirement => format!("the use of {id} as before it was retired"),
        RightKind::Revision => {
            format!("another revision of {id}, which only {user} can check for usages and dates")
        }
        RightKind::Object => format!("the object {id} of {user}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ten_thousand_rights_are_summarised_without_hiding_a_rarer_kind() {
        let right = |right, id: u32| RegainedRight {
            right,
            id: id.to_string(),
            user: Some("bob".into()),
            attribute: None,
        };
        let mut regained: Vec<_> = (0..10_000).map(|id| right(RightKind::Share, id)).collect();
        regained.push(right(RightKind::Trust, 7));
        let text = format_rights("Heading:", &regained).unwrap();
        let lines: Vec<_> = text.lines().collect();
        assert_eq!(lines.len(), 23);
        assert!(lines[21].contains("9980 more") && lines[22].ends_with("trust in 7"), "{text}");
        assert_eq!(format_rights("Heading:", &[]), None);
    }

    #[test]
    fn revisions_that_a_new_password_explains_take_one_line() {
        let right = |right, user: &str| RegainedRight {
            right,
            id: "7".into(),
            user: Some(user.into()),
            attribute: None,
        };
        let mut regained = vec![right(RightKind::Password, "alice")];
        regained.extend(vec![right(RightKind::Revision, "alice"); 30]);
        regained.push(right(RightKind::Revision, "bob"));
        let text = format_rights("Heading:", &regained).unwrap();
        assert!(
            text.lines().count() == 4 && text.contains("only bob") && text.contains("30 objects"),
            "{text}"
        );
        assert!(text.ends_with(FULL_LIST_HINT), "{text}");
        let text = format_rights("Heading:", &regained[..2]).unwrap();
        assert!(text.ends_with("dates: 7"), "{text}");
    }
}
