//! Builds the rule table of a class and key type at compile time, from the parts in `rows.rs`.

use super::{COMPUTED, CREATE, Default, GENERATE, Rule, bytes};
use crate::object::AttributeType;

/// The rules of a class and key type, sorted by attribute and without duplicates, plus precomputed defaults for new
/// objects.
#[derive(Debug)]
pub struct Table {
    pub rows: &'static [Rule],
    /// The CK_BBOOL attributes with a fixed default, by [`attribute::bit`], and those of them that are true.
    pub flags: (u32, u32),
    /// The rows whose default depends on other attributes, or is a number, or that a template may have to name.
    pub more: &'static [Rule],
}

/// Counts the distinct attributes in all parts.
pub const fn count(parts: &[&[Rule]]) -> usize {
    let (mut part, mut count) = (0, 0);
    while part < parts.len() {
        let mut row = 0;
        while row < parts[part].len() {
            if !known_before(parts, part, parts[part][row].kind) {
                count += 1;
            }
            row += 1;
        }
        part += 1;
    }
    count
}

const fn known_before(parts: &[&[Rule]], end: usize, kind: AttributeType) -> bool {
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

/// Joins the parts into one table, sorted by attribute. The most specific part comes first, and its rows replace
/// those of later parts. The compiler does this: there is no work at start-up, and no lock that a fork could leave
/// held.
pub const fn merge<const COUNT: usize>(parts: &[&[Rule]]) -> [Rule; COUNT] {
    let mut table = [bytes(0, 0); COUNT];
    let (mut part, mut count) = (0, 0);
    while part < parts.len() {
        let mut row = 0;
        while row < parts[part].len() {
            let rule = parts[part][row];
            if !known_before(parts, part, rule.kind) {
                let mut place = count;
                while place > 0 && table[place - 1].kind > rule.kind {
                    table[place] = table[place - 1];
                    place -= 1;
                }
                table[place] = rule;
                count += 1;
            }
            row += 1;
        }
        part += 1;
    }
    table
}

/// Whether a rule must be evaluated for each new object. The others are covered by [`Table::flags`], or leave the
/// attribute unset. A number that the token computes is stored only once it differs from its default.
const fn asks_more(rule: &Rule) -> bool {
    let plain = match rule.default {
        Default::Flag(_) | Default::Absent => true,
        Default::Number(_) => rule.has(COMPUTED),
        Default::Follows(_) | Default::Unless(_) => false,
    };
    !plain || rule.has(CREATE) || rule.has(GENERATE)
}

pub const fn count_more(rows: &[Rule]) -> usize {
    let (mut row, mut count) = (0, 0);
    while row < rows.len() {
        count += asks_more(&rows[row]) as usize;
        row += 1;
    }
    count
}

pub const fn more<const COUNT: usize>(rows: &[Rule]) -> [Rule; COUNT] {
    let mut table = [bytes(0, 0); COUNT];
    let (mut row, mut count) = (0, 0);
    while row < rows.len() {
        if asks_more(&rows[row]) {
            table[count] = rows[row];
            count += 1;
        }
        row += 1;
    }
    table
}

/// The bits of the CK_BBOOL attributes with a fixed default: of all, and of those that are true.
pub const fn flags(rows: &[Rule]) -> (u32, u32) {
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
        $(static $name: Table = {
            use $crate::object::rules::table::{count, count_more, flags, merge, more};
            const ROWS: [Rule; count(&[$($part),+])] = merge(&[$($part),+]);
            const MORE: [Rule; count_more(&ROWS)] = more(&ROWS);
            Table { rows: &ROWS, flags: flags(&ROWS), more: &MORE }
        };)*
    };
}
pub(super) use tables;
