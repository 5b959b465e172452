//! Builds the attribute rule table of each object class and key type at compile time, by merging the rule lists in
//! `rows.rs`.

use super::{AttributeRule, COMPUTED_BY_TOKEN, Default, REQUIRED_ON_CREATE, REQUIRED_ON_GENERATE, bytes};
use crate::object::AttributeType;

/// The rules of a class and key type, sorted by attribute and without duplicates, plus precomputed defaults for new
/// objects.
#[derive(Debug)]
pub(crate) struct RuleTable {
    pub rows: &'static [AttributeRule],
    /// Two bit masks (see `attribute::bit`): the CK_BBOOL attributes that have a fixed default, and those whose
    /// default is true.
    pub flags: (u32, u32),
    /// The rules that must be evaluated for each new object: required attributes, numeric defaults, and defaults that
    /// depend on other attributes.
    pub(crate) evaluated_rows: &'static [AttributeRule],
}

/// Counts the distinct attribute types in the rule lists `parts`.
pub(crate) const fn count(parts: &[&[AttributeRule]]) -> usize {
    let (mut part, mut count) = (0, 0);
    while part < parts.len() {
        let mut row = 0;
        while row < parts[part].len() {
            if !occurs_in_earlier_part(parts, part, parts[part][row].kind) {
                count += 1;
            }
            row += 1;
        }
        part += 1;
    }
    count
}

const fn occurs_in_earlier_part(parts: &[&[AttributeRule]], end: usize, kind: AttributeType) -> bool {
    let mut part = 0;
    while part < end {
        let mut row = 0;
        while row < parts[part].len() {
            if parts[part][row].kind == kind {
                return true;
            }
            row += 1;
        }
        part += 1;
    }
    false
}

/// Merges the rule lists `parts` into one table, sorted by attribute type. If an attribute occurs in several lists, the
/// first (most specific) rule wins. This runs at compile time, so there is no start-up cost and no lock that a fork
/// could leave held.
pub(crate) const fn merge<const COUNT: usize>(parts: &[&[AttributeRule]]) -> [AttributeRule; COUNT] {
    let mut table = [bytes(0, 0); COUNT];
    let (mut part, mut count) = (0, 0);
    while part < parts.len() {
        let mut row = 0;
        while row < parts[part].len() {
            let rule = parts[part][row];
            if !occurs_in_earlier_part(parts, part, rule.kind) {
                let mut index = count;
                while index > 0 && table[index - 1].kind > rule.kind {
                    table[index] = table[index - 1];
                    index -= 1;
                }
                table[index] = rule;
                count += 1;
            }
            row += 1;
        }
        part += 1;
    }
    table
}

/// Returns whether a rule must be evaluated for each new object: its attribute is required, or has a numeric default or
/// one that depends on other attributes. Fixed boolean defaults are applied through the masks in `RuleTable::flags`
/// instead. A number that the token computes is not stored until it differs from its default.
const fn needs_evaluation(rule: &AttributeRule) -> bool {
    let plain = match rule.default {
        Default::Flag(_) | Default::Absent => true,
        Default::Number(_) => rule.has(COMPUTED_BY_TOKEN),
        Default::Follows(_) | Default::Unless(_) => false,
    };
    !plain || rule.has(REQUIRED_ON_CREATE) || rule.has(REQUIRED_ON_GENERATE)
}

pub(crate) const fn count_evaluated_rules(rows: &[AttributeRule]) -> usize {
    let (mut row, mut count) = (0, 0);
    while row < rows.len() {
        count += needs_evaluation(&rows[row]) as usize;
        row += 1;
    }
    count
}

pub(crate) const fn collect_evaluated_rules<const COUNT: usize>(
    rows: &[AttributeRule],
) -> [AttributeRule; COUNT] {
    let mut table = [bytes(0, 0); COUNT];
    let (mut row, mut count) = (0, 0);
    while row < rows.len() {
        if needs_evaluation(&rows[row]) {
            table[count] = rows[row];
            count += 1;
        }
        row += 1;
    }
    table
}

/// Returns two bit masks: the CK_BBOOL attributes that have a fixed default, and those whose default is true.
pub(crate) const fn flags(rows: &[AttributeRule]) -> (u32, u32) {
    let (mut row, mut all, mut set) = (0, 0, 0);
    while row < rows.len() {
        if let Default::Flag(flag) = rows[row].default {
            all |= rows[row].bit;
            set |= if flag { rows[row].bit } else { 0 };
        }
        row += 1;
    }
    (all, set)
}

macro_rules! tables {
    ($($name:ident: $($part:ident),+;)*) => {
        $(static $name: RuleTable = {
            use $crate::object::rules::table::{count, count_evaluated_rules, flags, merge, collect_evaluated_rules};
            const ROWS: [AttributeRule; count(&[$($part),+])] = merge(&[$($part),+]);
            const MORE: [AttributeRule; count_evaluated_rules(&ROWS)] = collect_evaluated_rules(&ROWS);
            RuleTable { rows: &ROWS, flags: flags(&ROWS), evaluated_rows: &MORE }
        };)*
    };
}
pub(super) use tables;
