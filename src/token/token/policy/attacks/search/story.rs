//! Renders an attack as a numbered list of calls that a person can reproduce.
//!
//! Part of a test (`#[cfg(test)]`).

use super::facts::{Got, Learnt, Search, Source, Wrapped};
use cryptoki_sys::CKO_SECRET_KEY;
use std::collections::HashSet;

pub struct Story<'a> {
    search: &'a Search,
    lines: Vec<String>,
    /// The handles obtained so far in the trace, as (value, shape).
    has: HashSet<(usize, usize)>,
    wrapped: HashSet<(usize, usize)>,
}

/// Returns the shortest attack that the search found on any of these values.
pub fn shortest(search: &Search, lost: &[usize]) -> Option<String> {
    let tell = |value: &usize| {
        let mut story = Story { search, lines: vec![], has: HashSet::new(), wrapped: HashSet::new() };
        story.protect(*value);
        story.learn(*value);
        story.lines
    };
    let lines = lost.iter().map(tell).min_by_key(Vec::len)?;
    let lines: String = (1..).zip(lines).map(|(number, line)| format!("{number}. {line}\n")).collect();
    Some(numbered(&lines))
}

/// Renumbers the keys in a trace in order of first appearance.
fn numbered(story: &str) -> String {
    let mut seen: Vec<&str> = vec![];
    let mut place = |name| {
        seen.iter().position(|one| *one == name).unwrap_or_else(|| {
            seen.push(name);
            seen.len() - 1
        })
    };
    let words = story.split_inclusive(|letter: char| !letter.is_ascii_alphanumeric());
    let numbered = words.map(|word| {
        let name = word.trim_end_matches(|letter: char| !letter.is_ascii_alphanumeric());
        match name.strip_prefix('K').filter(|number| number.parse::<usize>().is_ok()) {
            Some(_) => format!("K{}{}", place(name) + 1, &word[name.len()..]),
            None => word.into(),
        }
    });
    numbered.collect()
}

impl Story<'_> {
    fn name(&self, value: usize) -> String {
        match self.search.secrets[value].source {
            Source::Own => "a key of your own".into(),
            _ => format!("K{value}"),
        }
    }

    fn says(&self, shape: usize) -> String {
        self.search.shapes.all[shape].says()
    }

    /// Starts the trace with the handle that should have been protected: the one with which the value was created.
    fn protect(&mut self, value: usize) {
        match self.search.secrets[value].source {
            Source::Born(shape) => self.get(value, shape),
            _ => {
                let hidden = |shape: &usize| self.search.shapes.all[*shape].key.object().is_hidden();
                let shape = self.search.secrets[value].handles.iter().find(hidden);
                if let Some(shape) = shape {
                    self.get(value, shape);
                }
            }
        }
    }

    fn get(&mut self, value: usize, shape: usize) {
        if !self.has.insert((value, shape)) {
            return;
        }
        let (name, says) = (self.name(value), self.says(shape));
        let got = &self.search.secrets[value].got;
        let at = got.iter().position(|(places, _)| places.has(shape)).expect("a handle came somehow");
        let line = match got[at].1 {
            Got::Generate if self.search.shapes.all[shape].key.class() == CKO_SECRET_KEY => {
                format!("C_GenerateKey: {name}, {says}")
            }
            Got::Generate => format!("C_GenerateKeyPair: {name}, {says}"),
            Got::Create => format!("C_CreateObject: {name}, {says}"),
            Got::Change => {
                let before = got[..at].iter().flat_map(|(places, _)| places.iter());
                let from = before.into_iter().find(|from| self.search.shapes.is_copy(*from, shape));
                self.get(value, from.expect("it was another handle"));
                format!("C_CopyObject: {name} once more, {says}")
            }
            Got::Unwrap(above, by, how) => {
                self.wrap(above, value, how);
                self.get(above, by);
                format!("C_UnwrapKey under {}: {name}, {says}", self.name(above))
            }
            Got::Derive(base, from, way) => {
                self.get(base, from);
                let call = self.search.shapes.call(from, way, shape).expect("a call that derives it");
                format!("C_DeriveKey {}: {name}, {says}", call.says.replace("{}", &self.name(base)))
            }
        };
        self.lines.push(line);
    }

    fn wrap(&mut self, above: usize, value: usize, how: Wrapped) {
        if !self.wrapped.insert((above, value)) {
            return;
        }
        let line = match how {
            Some((by, shape)) => {
                self.get(above, by);
                self.get(value, shape);
                format!("C_WrapKey: {} under {}", self.name(value), self.name(above))
            }
            None => {
                if let Source::Born(shape) = self.search.secrets[above].source {
                    self.get(above, shape);
                }
                format!("A partner sends {} under {}", self.name(value), self.name(above))
            }
        };
        self.lines.push(line);
    }

    fn learn(&mut self, value: usize) {
        let name = self.name(value);
        let line = match self.search.secrets[value].learnt {
            None | Some(Learnt::Own) => return,
            Some(Learnt::Guess) => format!("Try all values of {name}"),
            Some(Learnt::Read(shape)) => {
                self.get(value, shape);
                format!("C_GetAttributeValue: CKA_VALUE of {name}")
            }
            Some(Learnt::Open(above, how)) => {
                self.wrap(above, value, how);
                let with = self.name(above);
                match self.search.secrets[above].opens {
                    Some(shape) => {
                        self.get(above, shape);
                        format!("Decrypt the wrapped {name} by the data uses of {with}")
                    }
                    None => {
                        self.learn(above);
                        format!("Decrypt the wrapped {name} outside, with {with}")
                    }
                }
            }
            Some(Learnt::Told(base, shape)) => {
                self.get(base, shape);
                format!("Work {name} out by the other uses of {}", self.name(base))
            }
            Some(Learnt::Follows(base)) => {
                self.learn(base);
                format!("Derive {name} outside")
            }
            Some(Learnt::Fault(fault, by, shape)) => {
                self.get(by, shape);
                format!("To learn {name}, with {}: {}", fault.mechanism, fault.lets)
            }
            Some(Learnt::FaultOfWrap(fault, above, how)) => {
                self.wrap(above, value, how);
                format!("To learn {name}, with {}: {}", fault.mechanism, fault.lets)
            }
        };
        self.lines.push(line);
    }
}
