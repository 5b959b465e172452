//! The attack search's deductions from wrapping and unwrapping keys.
//!
//! Part of a test (`#[cfg(test)]`).

use super::{AttackSearch, Disclosure, HandleOrigin, WrapShapes};
use crate::policy::attacks::search::kinds::KeyKind;
use crate::policy::attacks::search::shape_set::ShapeSet;
use std::collections::BTreeMap;

/// The indices of key values, grouped by key kind and by the handles that the attacker has to them.
pub(super) type WrappableValues = BTreeMap<(KeyKind, ShapeSet), Vec<usize>>;

/// How a key behaves when it is used for wrapping. Of several keys that behave alike, the attack search explores only
/// one.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct WrappingBehavior {
    /// The attribute sets of the keys that this key can wrap.
    wrappable_shapes: ShapeSet,
    /// For each kind in [`KeyKind::SECRET`], the attribute sets that a key can get when it is unwrapped under this key.
    unwrapped_shapes: Vec<ShapeSet>,
    can_decrypt: bool,
    kind: KeyKind,
}

impl AttackSearch {
    /// Returns the attribute sets of all keys that can be wrapped by a key with the `KeyAttributeSet` index `by`.
    fn shapes_wrappable_by(&mut self, by: usize) -> &ShapeSet {
        let (from, mut all) = self.wrappable_by.remove(&by).unwrap_or_default();
        for shape in from..self.shapes.all.len() {
            if self.shapes.can_wrap(by, shape) {
                all.insert(shape);
            }
        }
        &self.wrappable_by.entry(by).or_insert((self.shapes.all.len(), all)).1
    }

    fn wrapping_behavior(&mut self, value: usize, is_known: bool) -> WrappingBehavior {
        let secret = &self.secrets[value];
        let (wrapping, unwrapping) = (secret.wrapping.clone(), secret.unwrapping.clone());
        let mut above = WrappingBehavior {
            wrappable_shapes: ShapeSet::default(),
            unwrapped_shapes: vec![ShapeSet::default(); KeyKind::SECRET.len()],
            can_decrypt: is_known || secret.decrypting_shape.is_some(),
            kind: secret.kind,
        };
        wrapping.iter().for_each(|by| above.wrappable_shapes.union_with(self.shapes_wrappable_by(by)));
        for (unwrapped_shapes, kind) in above.unwrapped_shapes.iter_mut().zip(KeyKind::SECRET) {
            unwrapping
                .iter()
                .for_each(|by| unwrapped_shapes.union_with(&self.shapes.shapes_after_unwrap(by, kind)));
        }
        above
    }

    /// Returns the keys that the attacker has a handle to but does not know yet, grouped by their handles.
    pub(super) fn wrappable_values(&self, known: &[bool]) -> WrappableValues {
        let mut values = WrappableValues::new();
        for (value, secret) in self.secrets.iter().enumerate() {
            if !known[value] && !secret.handles.is_empty() {
                values.entry((secret.kind, secret.handles.clone())).or_default().push(value);
            }
        }
        values
    }

    /// Tries to wrap each of `values` under each available wrapping key, and to unwrap the result. Returns whether the
    /// attacker gained anything new.
    pub(super) fn wrap_and_unwrap(&mut self, values: &WrappableValues, known: &[bool]) -> bool {
        let mut keys: BTreeMap<(ShapeSet, ShapeSet, bool), usize> = BTreeMap::new();
        for (value, secret) in self.secrets.iter().enumerate() {
            if !secret.wrapping.is_empty() {
                let can_decrypt = known[value] || secret.decrypting_shape.is_some();
                keys.entry((secret.wrapping.clone(), secret.unwrapping.clone(), can_decrypt))
                    .or_insert(value);
            }
        }
        let mut behaviors: BTreeMap<WrappingBehavior, usize> = BTreeMap::new();
        for value in keys.into_values() {
            let first = behaviors.entry(self.wrapping_behavior(value, known[value])).or_insert(value);
            *first = value.min(*first);
        }
        let mut behaviors: Vec<_> =
            behaviors.into_iter().map(|(wrapping_value, value)| (value, wrapping_value)).collect();
        behaviors.sort_unstable_by_key(|(value, _)| *value);
        let mut new = false;
        for (wrapping_value, behavior) in &behaviors {
            for ((_, handles), values) in values {
                if behavior.wrappable_shapes.first_common(handles).is_some() {
                    let how = self.find_wrap_shapes(*wrapping_value, handles);
                    for value in values {
                        new |= self.deduce_from_wrapped(*wrapping_value, *value, how, known);
                    }
                }
            }
        }
        for (wrapping_value, value) in self.partner_keys.clone() {
            new |= !known[value] && self.deduce_from_wrapped(wrapping_value, value, None, known);
        }
        new
    }

    /// Finds a handle of `wrapping_value` and one of `handles` such that the first can wrap the second.
    fn find_wrap_shapes(&mut self, wrapping_value: usize, handles: &ShapeSet) -> WrapShapes {
        let wrapping = self.secrets[wrapping_value].wrapping.clone();
        wrapping
            .iter()
            .find_map(|by| self.shapes_wrappable_by(by).first_common(handles).map(|shape| (by, shape)))
    }

    /// Records what the attacker gains once `value` has been wrapped under `wrapping_value`. Returns whether any of it
    /// is new.
    fn deduce_from_wrapped(
        &mut self,
        wrapping_value: usize,
        value: usize,
        how: WrapShapes,
        known: &[bool],
    ) -> bool {
        let mut new = false;
        let secret = &self.secrets[wrapping_value];
        let is_rsa = secret.kind == KeyKind::Rsa;
        let (unwrapping, kind) = (secret.unwrapping.clone(), self.secrets[value].kind);
        if known[wrapping_value] || secret.decrypting_shape.is_some() {
            new |= self.mark_disclosed(value, Disclosure::Open(wrapping_value, how));
        }
        let nonces = self.leaks.nonce_reuse.filter(|_| how.is_some() && !is_rsa);
        let changed = if is_rsa { self.leaks.malleable_rsa_wrap } else { self.leaks.malleable_wrap };
        if let Some(fault) = nonces.or(changed.filter(|_| !unwrapping.is_empty())) {
            new |= self.mark_disclosed(value, Disclosure::WrapLeak(fault, wrapping_value, how));
        }
        for by in unwrapping.iter() {
            let unwrapped_shapes = self.shapes.shapes_after_unwrap(by, kind);
            new |= self.add_handles(value, &unwrapped_shapes, HandleOrigin::Unwrap(wrapping_value, by, how));
        }
        new
    }
}
