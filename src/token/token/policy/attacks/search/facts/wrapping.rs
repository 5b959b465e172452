//! The attack search's deductions from wrapping and unwrapping keys.
//!
//! Part of a test (`#[cfg(test)]`).

use super::{Got, Learnt, Search, Wrapped};
use crate::token::policy::attacks::search::kinds::Kind;
use crate::token::policy::attacks::search::places::Places;
use std::collections::BTreeMap;

/// Values, grouped by their kind and handles.
pub(super) type Wrappable = BTreeMap<(Kind, Places), Vec<usize>>;

/// How a value behaves as a wrapping key. Of several values that behave alike, only one needs to be explored.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Above {
    /// The shapes of handles that can be wrapped under the value.
    leaves: Places,
    /// The shapes that a key can get when unwrapped under the value, for each of [`Kind::SECRET`].
    comes: Vec<Places>,
    opens: bool,
    kind: Kind,
}

impl Search {
    /// The shapes that a handle of the shape `by` can wrap.
    fn leaves_under(&mut self, by: usize) -> &Places {
        let (from, mut all) = self.leaves.remove(&by).unwrap_or_default();
        for place in from..self.shapes.all.len() {
            if self.shapes.wraps(by, place) {
                all.add(place);
            }
        }
        &self.leaves.entry(by).or_insert((self.shapes.all.len(), all)).1
    }

    fn above(&mut self, value: usize, is_known: bool) -> Above {
        let secret = &self.secrets[value];
        let (wrapping, unwrapping) = (secret.wrapping.clone(), secret.unwrapping.clone());
        let mut above = Above {
            leaves: Places::default(),
            comes: vec![Places::default(); Kind::SECRET.len()],
            opens: is_known || secret.opens.is_some(),
            kind: secret.kind,
        };
        wrapping.iter().for_each(|by| above.leaves.join(self.leaves_under(by)));
        for (comes, kind) in above.comes.iter_mut().zip(Kind::SECRET) {
            unwrapping.iter().for_each(|by| comes.join(&self.shapes.unwraps(by, kind)));
        }
        above
    }

    /// Returns the values worth wrapping, grouped by their handles.
    pub(super) fn wrapped(&self, known: &[bool]) -> Wrappable {
        let mut values = Wrappable::new();
        for (value, secret) in self.secrets.iter().enumerate() {
            if !known[value] && !secret.handles.is_empty() {
                values.entry((secret.kind, secret.handles.clone())).or_default().push(value);
            }
        }
        values
    }

    /// Wraps these values under each value that wraps, and unwraps them.
    pub(super) fn wrap_and_unwrap(&mut self, values: &Wrappable, known: &[bool]) -> bool {
        let mut keys: BTreeMap<(Places, Places, bool), usize> = BTreeMap::new();
        for (value, secret) in self.secrets.iter().enumerate() {
            if !secret.wrapping.is_empty() {
                let opens = known[value] || secret.opens.is_some();
                keys.entry((secret.wrapping.clone(), secret.unwrapping.clone(), opens)).or_insert(value);
            }
        }
        let mut aboves: BTreeMap<Above, usize> = BTreeMap::new();
        for value in keys.into_values() {
            let first = aboves.entry(self.above(value, known[value])).or_insert(value);
            *first = value.min(*first);
        }
        let mut aboves: Vec<_> = aboves.into_iter().map(|(above, value)| (value, above)).collect();
        aboves.sort_unstable_by_key(|(value, _)| *value);
        let mut new = false;
        for (above, does) in &aboves {
            for ((_, handles), values) in values {
                if does.leaves.meet(handles).is_some() {
                    let how = self.way_out(*above, handles);
                    for value in values {
                        new |= self.come_back(*above, *value, how, known);
                    }
                }
            }
        }
        for (above, value) in self.sent.clone() {
            new |= !known[value] && self.come_back(above, value, None, known);
        }
        new
    }

    /// Finds a handle of `wrapping_value` and one of `handles` such that the first can wrap the second.
    fn way_out(&mut self, above: usize, handles: &Places) -> Wrapped {
        let wrapping = self.secrets[above].wrapping.clone();
        wrapping.iter().find_map(|by| self.leaves_under(by).meet(handles).map(|shape| (by, shape)))
    }

    /// Applies the consequences of `value` having been wrapped under `wrapping_value`.
    fn come_back(&mut self, above: usize, value: usize, how: Wrapped, known: &[bool]) -> bool {
        let mut new = false;
        let secret = &self.secrets[above];
        let is_rsa = secret.kind == Kind::Rsa;
        let (unwrapping, kind) = (secret.unwrapping.clone(), self.secrets[value].kind);
        if known[above] || secret.opens.is_some() {
            new |= self.learn(value, Learnt::Open(above, how));
        }
        let nonces = self.faults.nonces.filter(|_| how.is_some() && !is_rsa);
        let changed = if is_rsa { self.faults.rsa_wraps } else { self.faults.wraps };
        if let Some(fault) = nonces.or(changed.filter(|_| !unwrapping.is_empty())) {
            new |= self.learn(value, Learnt::FaultOfWrap(fault, above, how));
        }
        for by in unwrapping.iter() {
            let comes = self.shapes.unwraps(by, kind);
            new |= self.get(value, &comes, Got::Unwrap(above, by, how));
        }
        new
    }
}
