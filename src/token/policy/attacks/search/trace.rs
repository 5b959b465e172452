//! Renders an attack as a numbered list of calls that a person can reproduce.
//!
//! Part of a test (`#[cfg(test)]`).

use super::facts::{AttackSearch, Disclosure, HandleOrigin, ValueOrigin, WrapShapes};
use cryptoki_sys::CKO_SECRET_KEY;
use std::collections::HashSet;

pub(crate) struct AttackTrace<'a> {
    search: &'a AttackSearch,
    lines: Vec<String>,
    /// The handles obtained so far in the trace, as pairs of value index and `KeyAttributeSet` index.
    obtained: HashSet<(usize, usize)>,
    wrapped: HashSet<(usize, usize)>,
}

/// Returns the shortest attack that the search found on any of these values.
pub(crate) fn render_shortest_attack(search: &AttackSearch, compromised: &[usize]) -> Option<String> {
    let render = |value: &usize| {
        let mut attack_trace =
            AttackTrace { search, lines: vec![], obtained: HashSet::new(), wrapped: HashSet::new() };
        attack_trace.add_target_key(*value);
        attack_trace.add_disclosure_steps(*value);
        attack_trace.lines
    };
    let lines = compromised.iter().map(render).min_by_key(Vec::len)?;
    let lines: String = (1..).zip(lines).map(|(number, line)| format!("{number}. {line}\n")).collect();
    Some(renumber_keys(&lines))
}

/// Renumbers the keys in a trace in order of first appearance.
fn renumber_keys(attack_trace: &str) -> String {
    let mut seen: Vec<&str> = vec![];
    let mut position = |name| {
        seen.iter().position(|one| *one == name).unwrap_or_else(|| {
            seen.push(name);
            seen.len() - 1
        })
    };
    let words = attack_trace.split_inclusive(|letter: char| !letter.is_ascii_alphanumeric());
    let numbered = words.map(|word| {
        let name = word.trim_end_matches(|letter: char| !letter.is_ascii_alphanumeric());
        match name.strip_prefix('K').filter(|number| number.parse::<usize>().is_ok()) {
            Some(_) => format!("K{}{}", position(name) + 1, &word[name.len()..]),
            None => word.into(),
        }
    });
    numbered.collect()
}

impl AttackTrace<'_> {
    fn key_display_name(&self, value: usize) -> String {
        match self.search.secrets[value].source {
            ValueOrigin::Own => "a key of your own".into(),
            _ => format!("K{value}"),
        }
    }

    fn describe_attributes(&self, shape: usize) -> String {
        self.search.shapes.all[shape].describe()
    }

    /// Starts the trace with the call that creates the key under attack.
    fn add_target_key(&mut self, value: usize) {
        match self.search.secrets[value].source {
            ValueOrigin::Generated(shape) => self.add_handle_steps(value, shape),
            _ => {
                let hidden = |shape: &usize| self.search.shapes.all[*shape].key.is_hidden();
                let shape = self.search.secrets[value].handles.iter().find(hidden);
                if let Some(shape) = shape {
                    self.add_handle_steps(value, shape);
                }
            }
        }
    }

    fn add_handle_steps(&mut self, value: usize, shape: usize) {
        if !self.obtained.insert((value, shape)) {
            return;
        }
        let (name, describe) = (self.key_display_name(value), self.describe_attributes(shape));
        let got = &self.search.secrets[value].origins;
        let at = got.iter().position(|(shapes, _)| shapes.contains(shape)).expect("a handle came somehow");
        let line = match got[at].1 {
            HandleOrigin::Generate if self.search.shapes.all[shape].key.class() == CKO_SECRET_KEY => {
                format!("C_GenerateKey: {name}, {describe}")
            }
            HandleOrigin::Generate => format!("C_GenerateKeyPair: {name}, {describe}"),
            HandleOrigin::Create => format!("C_CreateObject: {name}, {describe}"),
            HandleOrigin::Change => {
                let before = got[..at].iter().flat_map(|(shapes, _)| shapes.iter());
                let from =
                    before.into_iter().find(|from| self.search.shapes.is_reachable_by_change(*from, shape));
                self.add_handle_steps(value, from.expect("it was another handle"));
                format!("C_CopyObject: {name} once more, {describe}")
            }
            HandleOrigin::Unwrap(wrapping_value, by, how) => {
                self.add_wrap_steps(wrapping_value, value, how);
                self.add_handle_steps(wrapping_value, by);
                format!("C_UnwrapKey under {}: {name}, {describe}", self.key_display_name(wrapping_value))
            }
            HandleOrigin::Derive(base, from, derivation) => {
                self.add_handle_steps(base, from);
                let call = self
                    .search
                    .shapes
                    .find_derivation_call(from, derivation, shape)
                    .expect("a call that derives it");
                format!(
                    "C_DeriveKey {}: {name}, {describe}",
                    call.description.replace("{}", &self.key_display_name(base))
                )
            }
        };
        self.lines.push(line);
    }

    fn add_wrap_steps(&mut self, wrapping_value: usize, value: usize, how: WrapShapes) {
        if !self.wrapped.insert((wrapping_value, value)) {
            return;
        }
        let line = match how {
            Some((by, shape)) => {
                self.add_handle_steps(wrapping_value, by);
                self.add_handle_steps(value, shape);
                format!(
                    "C_WrapKey: {} under {}",
                    self.key_display_name(value),
                    self.key_display_name(wrapping_value)
                )
            }
            None => {
                if let ValueOrigin::Generated(shape) = self.search.secrets[wrapping_value].source {
                    self.add_handle_steps(wrapping_value, shape);
                }
                format!(
                    "A partner sends {} under {}",
                    self.key_display_name(value),
                    self.key_display_name(wrapping_value)
                )
            }
        };
        self.lines.push(line);
    }

    fn add_disclosure_steps(&mut self, value: usize) {
        let name = self.key_display_name(value);
        let line = match self.search.secrets[value].disclosure {
            None | Some(Disclosure::Own) => return,
            Some(Disclosure::BruteForce) => format!("Try all values of {name}"),
            Some(Disclosure::Read(shape)) => {
                self.add_handle_steps(value, shape);
                format!("C_GetAttributeValue: CKA_VALUE of {name}")
            }
            Some(Disclosure::Open(wrapping_value, how)) => {
                self.add_wrap_steps(wrapping_value, value, how);
                let with = self.key_display_name(wrapping_value);
                match self.search.secrets[wrapping_value].decrypting_shape {
                    Some(shape) => {
                        self.add_handle_steps(wrapping_value, shape);
                        format!("Decrypt the wrapped {name} by the data uses of {with}")
                    }
                    None => {
                        self.add_disclosure_steps(wrapping_value);
                        format!("Decrypt the wrapped {name} outside, with {with}")
                    }
                }
            }
            Some(Disclosure::Oracle(base, shape)) => {
                self.add_handle_steps(base, shape);
                format!("Work {name} out by the other uses of {}", self.key_display_name(base))
            }
            Some(Disclosure::DerivedOffline(base)) => {
                self.add_disclosure_steps(base);
                format!("Derive {name} outside")
            }
            Some(Disclosure::Leak(leak, by, shape)) => {
                self.add_handle_steps(by, shape);
                format!("To learn {name}, with {}: {}", leak.mechanism, leak.exploit)
            }
            Some(Disclosure::WrapLeak(leak, wrapping_value, how)) => {
                self.add_wrap_steps(wrapping_value, value, how);
                format!("To learn {name}, with {}: {}", leak.mechanism, leak.exploit)
            }
        };
        self.lines.push(line);
    }
}
