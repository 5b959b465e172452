//! The table of what a restore decides about a key's versions.

use super::*;
use strongroom_model::object::restrictions::ListedVersion;

fn id(number: u64) -> Id {
    Id([number as u8; 16])
}

/// Builds a key's state from the steps after its creation: `r` is a routine rotation, `s` one after a theft, `p` adds a pending
/// version, and `d` deletes the newest version.
fn build_state(steps: &str) -> KeyRotationState {
    let author = StatementAuthor { host: [9; 16], now: 0 };
    let mut key = KeyRotationState { versions: [(id(1), false)].into(), ..KeyRotationState::default() };
    key.active = Some(ActiveVersion { number: 1, id: id(1).0 });
    let mut number = 1;
    for step in steps.chars() {
        if step == 'd' {
            key.versions.remove(&id(number));
            continue;
        }
        number += 1;
        let (version, was_activated) = (ActiveVersion { number, id: id(number).0 }, step != 'p');
        if was_activated {
            key.versions.values_mut().for_each(|is_retired| *is_retired = true);
            key.restrictions.rotate_immediately(author, version, step == 's');
            key.active = Some(version);
        }
        key.restrictions.list_version(author, ListedVersion { number, id: version.id, was_activated });
        key.versions.insert(id(number), false);
    }
    key
}

#[derive(Clone, Copy, Default)]
struct Case {
    name: &'static str,
    in_backup: &'static str,
    in_token: &'static str,
    /// The versions that the restore writes.
    restored: &'static [u64],
    /// Whether it drops all others.
    is_whole: bool,
    active: u64,
    current: &'static [u64],
    marked_retired: &'static [u64],
    suspended: &'static [u64],
}

#[test]
fn each_restore_of_a_key_has_its_plan() {
    let whole = Case { restored: &[1], is_whole: true, active: 1, current: &[1], ..Case::default() };
    let part = Case { is_whole: false, ..whole };
    for case in [
        Case { name: "a key that was never rotated", ..whole },
        Case { name: "a routine rotation is undone", in_token: "r", ..whole },
        Case { name: "a stolen version returns suspended", in_token: "s", suspended: &[1], ..whole },
        Case { name: "a later rotation does not hide the theft", in_token: "sr", suspended: &[1], ..whole },
        Case {
            name: "an old version returns beside the active one",
            in_token: "s",
            active: 2,
            current: &[2],
            ..part
        },
        Case { name: "it replaces an active one that was deleted", in_token: "rd", ..part },
        Case { name: "but suspended if it was stolen", in_token: "sd", suspended: &[1], ..part },
        Case { name: "a pending version stays pending", in_token: "p", current: &[1, 2], ..part },
        Case {
            name: "so does the backup's",
            in_backup: "p",
            in_token: "p",
            restored: &[1, 2],
            current: &[1, 2],
            ..whole
        },
        Case {
            name: "an activation is undone",
            in_token: "r",
            restored: &[1, 2],
            in_backup: "p",
            current: &[1, 2],
            ..whole
        },
        Case {
            name: "a newer backup wins",
            in_backup: "s",
            restored: &[1, 2],
            active: 2,
            current: &[2],
            ..whole
        },
        Case {
            name: "a superseded pending version stays superseded",
            in_token: "pr",
            in_backup: "p",
            restored: &[2],
            active: 3,
            current: &[3],
            ..part
        },
        Case {
            name: "the backup's version replaces a later one that was deleted",
            in_backup: "r",
            in_token: "rrrd",
            restored: &[2],
            active: 2,
            current: &[2],
            ..part
        },
    ] {
        let (before, backup) = (build_state(case.in_token), build_state(case.in_backup));
        let ids = |numbers: &[u64]| numbers.iter().copied().map(id).collect::<Vec<_>>();
        let restored = BTreeSet::from_iter(ids(case.restored));
        let mut after = if case.is_whole { BTreeMap::new() } else { before.versions.clone() };
        after.extend(restored.iter().map(|id| (*id, backup.versions[id])));

        let plan = RotationStateComparison::new(id(1), &before, backup).plan(&restored, &after);
        let marked: Vec<_> =
            plan.retired_marks.iter().filter(|(_, is_retired)| **is_retired).map(|(id, _)| *id).collect();
        let active = Some(ActiveVersion { number: case.active, id: id(case.active).0 });
        assert_eq!(
            (plan.active, plan.is_changed, plan.current, marked, plan.suspended),
            (
                active,
                active != before.active,
                ids(case.current),
                ids(case.marked_retired),
                ids(case.suspended)
            ),
            "{}",
            case.name
        );
    }
}
