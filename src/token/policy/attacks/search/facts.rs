//! The attacker's knowledge in the attack search: key handles, wrapped keys and key values. Each round adds everything
//! reachable with one more call, until a fixed point.
//!
//! `wrapping` has the deductions about wrapped keys. Part of a test (`#[cfg(test)]`).

mod wrapping;

use super::keys::{AttributeSetTable, Derivation};
use super::kinds::KeyKind;
use super::leaks::{MechanismLeak, MechanismLeaks};
use super::shape_set::ShapeSet;
use cryptoki_sys::*;
use std::collections::HashMap;
use std::rc::Rc;
use strongroom_model::mechanism::strength;
use strongroom_model::object::template::{self, CallerRole, Origin};
use strongroom_model::object::{Template, Value};

/// The origin of a key value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueOrigin {
    /// The key was generated in the token. The field is the index of the `KeyAttributeSet` that it was generated with.
    Generated(usize),
    /// The attacker chose the key value.
    Own,
    /// An external partner sent the key, wrapped under another key.
    Sent,
    Derived(usize, Derivation),
}

/// Records how a key was wrapped, as the `KeyAttributeSet` indices of the wrapping key and of the wrapped key. It is `None` if
/// an external partner did the wrapping.
pub(crate) type WrapShapes = Option<(usize, usize)>;

/// How the attacker obtained a handle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HandleOrigin {
    Generate,
    Create,
    /// The attacker obtained the handle by modifying or copying a key that they already had a handle to.
    Change,
    /// The attacker obtained the handle by unwrapping. The fields are the index of the unwrapping key's value, the
    /// index of its attribute set, and how the key was wrapped.
    Unwrap(usize, usize, WrapShapes),
    /// The attacker obtained the handle by derivation. The fields are the index of the base key's value, the index of
    /// its attribute set, and the kind of derivation.
    Derive(usize, usize, Derivation),
}

/// How the attacker learns a key's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disclosure {
    Own,
    /// The attacker learns the key by brute force, because it is short enough.
    BruteForce,
    /// The attacker reads CKA_VALUE with C_GetAttributeValue. The field is the index of the attribute set of the handle
    /// used.
    Read(usize),
    /// The attacker decrypts the wrapped key. The first field is the index of the wrapping key, which the attacker
    /// either knows or can use for decryption.
    Open(usize, WrapShapes),
    /// The attacker computes a derived key through another usage of its base key, such as signing. The fields are the
    /// indices of the base key's value and of its attribute set.
    Oracle(usize, usize),
    DerivedOffline(usize),
    /// The attacker learns the key through a leak in a mechanism. The numbers are the indices of the value and of the
    /// attribute set of the key passed to the mechanism.
    Leak(MechanismLeak, usize, usize),
    /// The attacker learns the key through a leak in a wrapping mechanism. The number is the index of the wrapping
    /// key's value.
    WrapLeak(MechanismLeak, usize, WrapShapes),
}

pub(crate) struct ModelledKeyValue {
    pub kind: KeyKind,
    pub source: ValueOrigin,
    pub(crate) disclosure: Option<Disclosure>,
    pub handles: ShapeSet,
    /// How the attacker obtained each group of handles to this key, in order.
    pub(crate) origins: Vec<(ShapeSet, HandleOrigin)>,
    /// The handles to this key that the attacker gained in the last round of the search.
    new_handles: ShapeSet,
    pub(super) derived_values: Vec<(Derivation, usize)>,
    wrapping: ShapeSet,
    unwrapping: ShapeSet,
    /// The `KeyAttributeSet` index of a handle to this key that can decrypt the keys wrapped under it, if the attacker has
    /// such a handle.
    pub(crate) decrypting_shape: Option<usize>,
}

/// What the attacker can do with a set of handles to one key. This depends only on the handles' attributes, so it is
/// cached for the many keys that have the same set.
#[derive(Default)]
struct HandleCapabilities {
    reachable_shapes: ShapeSet,
    decrypting_shape: Option<usize>,
    wrapping: ShapeSet,
    unwrapping: ShapeSet,
    readable_shape: Option<usize>,
    signing_shape: Option<usize>,
    encrypting_shape: Option<usize>,
    deriving: ShapeSet,
    /// For each kind of derivation, the attribute sets that a key derived from a handle in `deriving` can have.
    derives: Vec<(Derivation, ShapeSet)>,
    leaks: Vec<(Derivation, MechanismLeak, usize)>,
}

/// The usages of the trusted key that is available to every user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TrustedKeyUsage {
    Wraps,
    WrapsAndUnwraps,
}

pub(crate) struct AttackSearch {
    pub shapes: AttributeSetTable,
    pub secrets: Vec<ModelledKeyValue>,
    /// The keys that external partners sent, as pairs of value indices (wrapping key, wrapped key).
    pub(super) partner_keys: Vec<(usize, usize)>,
    leaks: MechanismLeaks,
    /// The largest key size in bits that the attacker can brute-force.
    brute_force_bits: u64,
    capability_cache: HashMap<ShapeSet, Rc<HandleCapabilities>>,
    /// A cache, by the `KeyAttributeSet` index of a wrapping key: how many `KeyAttributeSet`s have been tested so far, and which of
    /// them that key can wrap.
    wrappable_by: HashMap<usize, (usize, ShapeSet)>,
}

impl AttackSearch {
    pub(super) fn new(
        shapes: AttributeSetTable,
        brute_force_bits: u64,
        trusted: TrustedKeyUsage,
    ) -> AttackSearch {
        AttackSearch::with_keys(shapes, brute_force_bits, |search| {
            let yes = |kind| (kind, Value::Bool(true));
            let mut uses = vec![yes(CKA_WRAP)];
            if trusted == TrustedKeyUsage::WrapsAndUnwraps {
                uses.push(yes(CKA_UNWRAP));
            }
            search.add_trusted_key(uses);
        })
    }

    /// Begins with every key that a caller can generate or import, and with those that `add_keys` adds.
    pub(super) fn with_keys(
        shapes: AttributeSetTable,
        brute_force_bits: u64,
        add_keys: impl FnOnce(&mut AttackSearch),
    ) -> AttackSearch {
        let mut search = AttackSearch {
            leaks: MechanismLeaks::probe(shapes.allowed, &shapes.rows),
            shapes,
            secrets: vec![],
            partner_keys: vec![],
            brute_force_bits,
            capability_cache: HashMap::new(),
            wrappable_by: HashMap::new(),
        };
        for kind in KeyKind::SECRET {
            let generated = search.shapes.creatable_shapes(kind, Origin::Generated);
            assert!(!generated.is_empty(), "the search generates no {kind:?}: it would be blind");
            for shape in generated.iter() {
                search.add_generated_key(kind, shape);
            }
            let own = search.add_value(kind, ValueOrigin::Own);
            search.secrets[own].disclosure = Some(Disclosure::Own);
            let created = search.shapes.creatable_shapes(kind, Origin::Created);
            search.add_handles(own, &created, HandleOrigin::Create);
        }
        add_keys(&mut search);
        search.add_public_and_weak_keys();
        search.add_partner_keys();
        search.add_derived_values();
        search
    }

    fn add_value(&mut self, kind: KeyKind, source: ValueOrigin) -> usize {
        self.secrets.push(ModelledKeyValue {
            kind,
            source,
            disclosure: None,
            handles: ShapeSet::default(),
            origins: vec![],
            new_handles: ShapeSet::default(),
            derived_values: vec![],
            wrapping: ShapeSet::default(),
            unwrapping: ShapeSet::default(),
            decrypting_shape: None,
        });
        self.secrets.len() - 1
    }

    pub(super) fn add_generated_key(&mut self, kind: KeyKind, shape: usize) -> usize {
        let value = self.add_value(kind, ValueOrigin::Generated(shape));
        self.add_handles(value, &[shape].into_iter().collect(), HandleOrigin::Generate);
        value
    }

    /// Adds an AES-256 key that was generated with `attributes`, and that an officer trusts.
    pub(super) fn add_trusted_key(&mut self, attributes: Template) -> usize {
        let key = self
            .shapes
            .create_shape(KeyKind::Aes256, Origin::Generated, attributes)
            .expect("an officer's key");
        let trusted = vec![(CKA_TRUSTED, Value::Bool(true))];
        let object =
            template::modify(self.shapes.all[key].key.object(), trusted, CallerRole::Officer).expect("trust");
        let shape = self.shapes.intern(KeyKind::Aes256, object);
        self.add_generated_key(KeyKind::Aes256, shape)
    }

    /// Adds each key pair's public key to the attack search, both generated and imported. Marks keys that are short
    /// enough to brute-force as known to the attacker.
    fn add_public_and_weak_keys(&mut self) {
        for value in 0..self.secrets.len() {
            if let Some(public_kind) = self.secrets[value].kind.public_kind() {
                for (origin, origins) in
                    [(Origin::Generated, HandleOrigin::Generate), (Origin::Created, HandleOrigin::Create)]
                {
                    let public_shapes = self.shapes.creatable_shapes(public_kind, origin);
                    self.add_handles(value, &public_shapes, origins);
                }
            }
            if let ValueOrigin::Generated(shape) = self.secrets[value].source
                && strength::key_strength(&self.shapes.all[shape].key) <= self.brute_force_bits
            {
                self.mark_disclosed(value, Disclosure::BruteForce);
            }
        }
    }

    /// Models keys received from an external partner. For each unwrap-only key, the partner sends one key wrapped under
    /// it, and a second key wrapped under the first.
    fn add_partner_keys(&mut self) {
        for parent in 0..self.secrets.len() {
            let ValueOrigin::Generated(shape) = self.secrets[parent].source else { continue };
            let shape = &self.shapes.all[shape];
            let only_unwraps = shape.unwraps && !shape.can_decrypt_wrapped() && shape.key.is_hidden();
            let ours =
                only_unwraps && self.secrets[parent].disclosure.is_none() && !shape.has_flag(CKA_TRUSTED);
            if !ours || shape.kind == KeyKind::Ec {
                continue;
            }
            let sent = self.add_value(KeyKind::Aes256, ValueOrigin::Sent);
            self.partner_keys.push((parent, sent));
            let child = self.add_value(KeyKind::Aes256, ValueOrigin::Sent);
            self.partner_keys.push((sent, child));
        }
    }

    /// Adds the values derivable from each value in one call, or by HKDF-Extract followed by HKDF-Expand.
    fn add_derived_values(&mut self) {
        let is_own = |one: &ModelledKeyValue| one.kind == KeyKind::Aes256 && one.source == ValueOrigin::Own;
        let own = self.secrets.iter().position(is_own).expect("a key of the attacker's own");
        for base in 0..self.secrets.len() {
            match self.secrets[base].kind {
                KeyKind::Aes256 | KeyKind::Generic => {
                    self.add_derived_value(base, Derivation::Expand);
                    self.add_derived_value(base, Derivation::Cipher);
                    let extracted = self.add_derived_value(base, Derivation::Extract);
                    self.add_derived_value(extracted, Derivation::Expand);
                }
                KeyKind::LongGeneric => {
                    let (digest, expanded) = (
                        self.add_derived_value(base, Derivation::Digest),
                        self.add_derived_value(base, Derivation::Expand),
                    );
                    self.secrets[digest].derived_values.push((Derivation::Expand, expanded));
                }
                KeyKind::Ec => self.secrets[base].derived_values.push((Derivation::Agree, own)),
                _ => {}
            }
        }
    }

    pub(super) fn add_derived_value(&mut self, base: usize, derivation: Derivation) -> usize {
        let value = self.add_value(KeyKind::Generic, ValueOrigin::Derived(base, derivation));
        self.secrets[base].derived_values.push((derivation, value));
        value
    }

    /// Gives the attacker more handles to the key with index `value`. Returns false if the attacker already had them
    /// all.
    fn add_handles(&mut self, value: usize, more: &ShapeSet, origins: HandleOrigin) -> bool {
        let secret = &mut self.secrets[value];
        if more.is_subset(&secret.handles) {
            return false;
        }
        let new = more.difference(&secret.handles);
        secret.handles.union_with(&new);
        secret.new_handles.union_with(&new);
        secret.origins.push((new, origins));
        true
    }

    pub(super) fn mark_disclosed(&mut self, value: usize, how: Disclosure) -> bool {
        let new = self.secrets[value].disclosure.is_none();
        if new {
            self.secrets[value].disclosure = Some(how);
        }
        new
    }

    /// Runs one round of the attack search: adds everything that the attacker can obtain with one more PKCS#11 call.
    /// Returns false if nothing is new.
    pub(crate) fn run_round(&mut self) -> bool {
        let fresh: Vec<_> = self.secrets.iter_mut().map(|one| std::mem::take(&mut one.new_handles)).collect();
        let known: Vec<_> = self.secrets.iter().map(|one| one.disclosure.is_some()).collect();
        let wrapped = self.wrappable_values(&known);
        let mut new = false;
        for (value, fresh) in fresh.iter().enumerate() {
            if !fresh.is_empty() {
                let uses = self.capabilities_of(fresh);
                new |= self.apply_handle_capabilities(value, &uses);
            }
            if known[value] {
                for (_, derived) in self.secrets[value].derived_values.clone() {
                    new |= self.mark_disclosed(derived, Disclosure::DerivedOffline(value));
                }
            }
        }
        new | self.wrap_and_unwrap(&wrapped, &known)
    }

    fn capabilities_of(&mut self, fresh: &ShapeSet) -> Rc<HandleCapabilities> {
        if let Some(found) = self.capability_cache.get(fresh) {
            return Rc::clone(found);
        }
        let mut uses = HandleCapabilities::default();
        for shape in fresh.iter() {
            uses.reachable_shapes.union_with(&self.shapes.shapes_after_change(shape));
            self.add_shape_capabilities(shape, &mut uses);
        }
        let uses = Rc::new(uses);
        self.capability_cache.insert(fresh.clone(), Rc::clone(&uses));
        uses
    }

    fn add_shape_capabilities(&mut self, shape: usize, uses: &mut HandleCapabilities) {
        let seen = &self.shapes.all[shape];
        let is_public = seen.key.class() == CKO_PUBLIC_KEY;
        let first = |which: &mut Option<usize>, is: bool| {
            if is {
                which.get_or_insert(shape);
            }
        };
        first(&mut uses.decrypting_shape, seen.can_decrypt_wrapped());
        first(&mut uses.readable_shape, !is_public && !seen.key.is_hidden());
        first(
            &mut uses.signing_shape,
            [CKA_SIGN, CKA_VERIFY].iter().any(|usage| seen.allows_usage(CKM_SHA256_HMAC, *usage)),
        );
        let enciphers =
            seen.kind == KeyKind::Aes256 && (seen.can_decrypt_wrapped() || seen.wraps || seen.unwraps);
        first(&mut uses.encrypting_shape, enciphers);
        if seen.wraps {
            uses.wrapping.insert(shape);
        }
        if seen.unwraps {
            uses.unwrapping.insert(shape);
        }
        if seen.has_flag(CKA_DERIVE) {
            uses.deriving.insert(shape);
            self.add_shape_derivations(shape, uses);
        }
    }

    fn add_shape_derivations(&mut self, shape: usize, uses: &mut HandleCapabilities) {
        let (kind, leaks) = (self.shapes.all[shape].kind, self.leaks);
        let revealed_by = self.shapes.find_piecewise_leak(shape).or(leaks.exposes_ivs);
        for (derivation, leak) in [(Derivation::Copy, leaks.copies), (Derivation::Expand, revealed_by)] {
            let is_new = kind != KeyKind::Ec && uses.leaks.iter().all(|(known, ..)| *known != derivation);
            uses.leaks.extend(leak.filter(|_| is_new).map(|leak| (derivation, leak, shape)));
        }
        for derivation in Derivation::of(kind) {
            let more = self.shapes.shapes_after_derive(shape, *derivation);
            match uses.derives.iter_mut().find(|(known, _)| known == derivation) {
                Some((_, all)) => all.union_with(&more),
                None => uses.derives.push((*derivation, more)),
            }
        }
    }

    /// Records everything that the attacker can do with their handles to the key `value`, except wrapping and
    /// unwrapping. Returns whether the attacker gained anything new.
    fn apply_handle_capabilities(&mut self, value: usize, uses: &HandleCapabilities) -> bool {
        let mut new = self.add_handles(value, &uses.reachable_shapes, HandleOrigin::Change);
        let secret = &mut self.secrets[value];
        secret.decrypting_shape = secret.decrypting_shape.or(uses.decrypting_shape);
        secret.wrapping.union_with(&uses.wrapping);
        secret.unwrapping.union_with(&uses.unwrapping);
        let derivations: Vec<_> =
            secret.derived_values.iter().copied().chain([(Derivation::Copy, value)]).collect();
        if let Some(shape) = uses.readable_shape {
            new |= self.mark_disclosed(value, Disclosure::Read(shape));
        }
        for (derivation, derived) in derivations {
            let revealed_by = match derivation {
                Derivation::Expand => uses.signing_shape,
                Derivation::Cipher => uses.encrypting_shape,
                _ => None,
            };
            if let Some(shape) = revealed_by {
                new |= self.mark_disclosed(derived, Disclosure::Oracle(value, shape));
            }
            for (_, leak, shape) in uses.leaks.iter().filter(|(of, ..)| *of == derivation) {
                new |= self.mark_disclosed(derived, Disclosure::Leak(*leak, value, *shape));
            }
            let all = uses.derives.iter().find(|(by, _)| *by == derivation);
            if all.is_some_and(|(_, all)| !all.is_subset(&self.secrets[derived].handles)) {
                for shape in uses.deriving.iter() {
                    let more = self.shapes.shapes_after_derive(shape, derivation);
                    new |= self.add_handles(derived, &more, HandleOrigin::Derive(value, shape, derivation));
                }
            }
        }
        new
    }

    /// Returns the values that must stay secret but that the attacker knows.
    pub(crate) fn compromised_values(&self) -> Vec<usize> {
        (0..self.secrets.len())
            .filter(|value| self.secrets[*value].disclosure.is_some() && self.must_stay_secret(*value))
            .collect()
    }

    /// Returns whether the rules must keep a key value secret. This covers sensitive or non-extractable keys, a
    /// partner's keys once they are unwrapped, and keys derived from such a key if the attacker does not know it.
    pub(super) fn must_stay_secret(&self, value: usize) -> bool {
        let (mut root, mut direct) = (value, None);
        while let ValueOrigin::Derived(base, derivation) = self.secrets[root].source {
            (root, direct) = (base, Some(derivation));
        }
        let secret = &self.secrets[root];
        if direct.is_some() && (secret.disclosure.is_some() || self.secrets[value].handles.is_empty()) {
            return false;
        }
        match secret.source {
            ValueOrigin::Generated(shape) => {
                let key = &self.shapes.all[shape].key;
                key.is_hidden() && strength::key_strength(key) > self.brute_force_bits
            }
            ValueOrigin::Sent => !secret.handles.is_empty(),
            _ => false,
        }
    }

    /// Counts how often each kind of step succeeded. A count of 0 means that the search does not exercise that step.
    pub(crate) fn step_counts(&self) -> [(&'static str, usize); 5] {
        let origins = || self.secrets.iter().flat_map(|one| &one.origins).map(|(_, origins)| origins);
        let count = |which: fn(&HandleOrigin) -> bool| origins().filter(|origins| which(origins)).count();
        [
            ("change or copy", count(|origins| matches!(origins, HandleOrigin::Change))),
            ("wrap and unwrap", count(|origins| matches!(origins, HandleOrigin::Unwrap(_, _, Some(_))))),
            (
                "unwrap what a partner sent",
                count(|origins| matches!(origins, HandleOrigin::Unwrap(_, _, None))),
            ),
            ("derive", count(|origins| matches!(origins, HandleOrigin::Derive(..)))),
            (
                "read",
                self.secrets.iter().filter(|one| matches!(one.disclosure, Some(Disclosure::Read(_)))).count(),
            ),
        ]
    }
}
