//! What limits one version of a key, in a form that can be compared before and after a restore or a replication.

use super::{RESTRICTION_RULES, RawId, Restrictions, bytes};
use crate::object::attribute::{CKA_STRONGROOM_SUSPENDED, USAGES};
use crate::object::{AttributeType, Object, version};

/// How far a version is retired, from the least to the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Current,
    /// It may be in its grace period.
    Retired,
    Ended,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The value of each restriction that is known.
    values: Vec<(AttributeType, Vec<u8>)>,
    missing_usages: Vec<AttributeType>,
    stage: Stage,
}

/// One way in which a version has become less limited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relaxation {
    Usage(AttributeType),
    Restriction(AttributeType),
    /// A retired version is current again, or has a grace period again.
    Retirement,
    /// The record now has a value for a restriction, which may be laxer than an attribute that could not be read.
    Possible,
}

impl Limits {
    /// Returns the limits of an object to which its restrictions were applied.
    pub fn of(object: &Object) -> Limits {
        let stage = match version::is_retired(object) {
            false => Stage::Current,
            true if version::is_retired_key_in_grace_period(object) => Stage::Retired,
            true => Stage::Ended,
        };
        Limits {
            values: RESTRICTION_RULES.iter().map(|rule| (rule.kind, bytes(object, rule.kind))).collect(),
            missing_usages: USAGES.into_iter().filter(|usage| !object.has_usage(*usage)).collect(),
            stage,
        }
    }

    /// Returns the limits that are known of the version `id` without decrypting it. `series` is the key's first version, and
    /// `is_retired` is what the header of the version's record says, if the token has that record.
    pub fn recorded(
        restrictions: &Restrictions,
        id: RawId,
        series: RawId,
        is_retired: Option<bool>,
    ) -> Limits {
        let active = restrictions.active_record_for(id);
        let number = (id == series)
            .then_some(1)
            .or(active.filter(|active| active.version == id).map(|active| active.number))
            .or_else(|| Some(restrictions.listed_version(id)?.number));
        // A version that exists and is not listed is an old one. One that the token has never received is new.
        let position = number.unwrap_or(if is_retired.is_some() { 0 } else { u64::MAX });
        let stage = match active.filter(|active| active.version != id) {
            Some(active) if position < active.ended_below => Stage::Ended,
            Some(active) if position <= active.number => Stage::Retired,
            _ if is_retired == Some(true) || restrictions.is_marked_retired(id) => Stage::Retired,
            _ => Stage::Current,
        };
        let value = |rule| Some(restrictions.value(rule, id)?.to_vec());
        let mut missing_usages: Vec<_> =
            restrictions.withdrawn_usages(id, number.unwrap_or(u64::MAX)).collect();
        missing_usages.dedup();
        Limits {
            values: RESTRICTION_RULES.iter().filter_map(|rule| Some((rule.kind, value(rule)?))).collect(),
            missing_usages,
            stage,
        }
    }

    fn value(&self, kind: AttributeType) -> Option<&[u8]> {
        self.values.iter().find(|(other, _)| *other == kind).map(|(_, value)| &value[..])
    }

    /// Returns what these limits allow, and `before` did not.
    pub fn find_relaxations(&self, before: &Limits) -> Vec<Relaxation> {
        let mut found = Vec::new();
        // A restore suspends a version that was retired as stolen, and says so.
        if self.stage < before.stage && self.value(CKA_STRONGROOM_SUSPENDED) != Some(&[1]) {
            found.push(Relaxation::Retirement);
        }
        let usages = before.missing_usages.iter().filter(|usage| !self.missing_usages.contains(usage));
        found.extend(usages.copied().map(Relaxation::Usage));
        let mut is_possible = false;
        for rule in RESTRICTION_RULES {
            match (before.value(rule.kind), self.value(rule.kind)) {
                (Some(old), new) if rule.stricter.restricts(old) => {
                    let is_kept = new.is_some_and(|new| rule.stricter.pick_stricter(old, new) == new);
                    found.extend((!is_kept).then_some(Relaxation::Restriction(rule.kind)));
                }
                // A flag's stricter value is as strict as any.
                (None, Some(new)) => is_possible |= new.len() != 1 || !rule.stricter.restricts(new),
                _ => {}
            }
        }
        found.extend(is_possible.then_some(Relaxation::Possible));
        found
    }
}
