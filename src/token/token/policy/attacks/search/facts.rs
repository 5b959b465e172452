//! The attacker's knowledge in the attack search: key handles, wrapped keys and key values. Each round adds everything
//! reachable with one more call, until a fixed point.
//!
//! `wrapping` has the deductions about wrapped keys. Part of a test (`#[cfg(test)]`).

mod wrapping;

use super::faults::{Fault, Faults};
use super::keys::{Shapes, Way};
use super::kinds::Kind;
use super::places::Places;
use cryptoki_sys::*;
use std::collections::HashMap;
use std::rc::Rc;
use strongroom_model::mechanism::strength;
use strongroom_model::object::Value;
use strongroom_model::object::template::{self, Asker, Origin};

/// The origin of a key value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// Generated in the token, with a first handle of this shape.
    Born(usize),
    /// Chosen by the attacker.
    Own,
    /// Sent by a partner, wrapped under another value.
    Sent,
    Derived(usize, Way),
}

/// How a value was wrapped: the shapes of the wrapping handle and of the wrapped one. `None` if a partner wrapped it.
pub type Wrapped = Option<(usize, usize)>;

/// How the attacker obtained a handle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Got {
    Generate,
    Create,
    /// By modifying or copying an existing handle.
    Change,
    /// By unwrapping under this value, using its handle of this shape.
    Unwrap(usize, usize, Wrapped),
    /// By deriving from this value, using its handle of this shape.
    Derive(usize, usize, Way),
}

/// How the attacker learns a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Learnt {
    Own,
    /// By brute force, because the key is short enough.
    Guess,
    /// By C_GetAttributeValue, with the handle of this shape.
    Read(usize),
    /// It was wrapped under this value, which the attacker knows, or can decrypt with.
    Open(usize, Wrapped),
    /// Another usage of its base key is an oracle for it. The fields are the base key's value and shape.
    Told(usize, usize),
    Follows(usize),
    /// A mechanism leaks it, using a handle of this value and shape.
    Fault(Fault, usize, usize),
    /// A mechanism leaks it after it was wrapped under this value.
    FaultOfWrap(Fault, usize, Wrapped),
}

pub struct Secret {
    pub kind: Kind,
    pub source: Source,
    pub learnt: Option<Learnt>,
    pub handles: Places,
    /// How the handles were obtained, in order.
    pub got: Vec<(Places, Got)>,
    /// The handles that the last round added.
    fresh: Places,
    derived: Vec<(Way, usize)>,
    wrapping: Places,
    unwrapping: Places,
    /// The shape of a handle that can decrypt what was wrapped under this value.
    pub opens: Option<usize>,
}

/// What the attacker can do with handles of a set of shapes. Cached, because many values have the same set.
#[derive(Default)]
struct Uses {
    becomes: Places,
    opens: Option<usize>,
    wrapping: Places,
    unwrapping: Places,
    reads: Option<usize>,
    signs: Option<usize>,
    enciphers: Option<usize>,
    deriving: Places,
    /// The shapes derivable from the handles in `deriving`, for each kind of derivation.
    derives: Vec<(Way, Places)>,
    faults: Vec<(Way, Fault, usize)>,
}

/// The usages of the trusted key that is available to every user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trusted {
    Wraps,
    WrapsAndUnwraps,
}

pub struct Search {
    pub shapes: Shapes,
    pub secrets: Vec<Secret>,
    /// Pairs of values that partners sent: the second one is wrapped under the first.
    sent: Vec<(usize, usize)>,
    faults: Faults,
    /// The largest key size in bits that the attacker can brute-force.
    power: u64,
    uses: HashMap<Places, Rc<Uses>>,
    /// For each wrapping shape: how many shapes have been tested against it, and which of them it can wrap.
    leaves: HashMap<usize, (usize, Places)>,
}

impl Search {
    pub fn new(shapes: Shapes, power: u64, trusted: Trusted) -> Search {
        let mut search = Search {
            faults: Faults::of(shapes.allowed, &shapes.rows),
            shapes,
            secrets: vec![],
            sent: vec![],
            power,
            uses: HashMap::new(),
            leaves: HashMap::new(),
        };
        for kind in Kind::SECRET {
            let born = search.shapes.makes(kind, Origin::Generated);
            assert!(!born.is_empty(), "the search generates no {kind:?}: it would be blind");
            for shape in born.iter() {
                search.born(kind, shape);
            }
            let own = search.secret(kind, Source::Own);
            search.secrets[own].learnt = Some(Learnt::Own);
            let created = search.shapes.makes(kind, Origin::Created);
            search.get(own, &created, Got::Create);
        }
        search.trusted_key(trusted);
        search.halves_and_guesses();
        search.partners();
        search.derivations();
        search
    }

    fn secret(&mut self, kind: Kind, source: Source) -> usize {
        self.secrets.push(Secret {
            kind,
            source,
            learnt: None,
            handles: Places::default(),
            got: vec![],
            fresh: Places::default(),
            derived: vec![],
            wrapping: Places::default(),
            unwrapping: Places::default(),
            opens: None,
        });
        self.secrets.len() - 1
    }

    fn born(&mut self, kind: Kind, shape: usize) -> usize {
        let value = self.secret(kind, Source::Born(shape));
        self.get(value, &[shape].into_iter().collect(), Got::Generate);
        value
    }

    fn trusted_key(&mut self, which: Trusted) {
        let yes = |kind| (kind, Value::Bool(true));
        let mut uses = vec![yes(CKA_WRAP)];
        if which == Trusted::WrapsAndUnwraps {
            uses.push(yes(CKA_UNWRAP));
        }
        let key = self.shapes.make(Kind::Aes256, Origin::Generated, uses).expect("an officer's key");
        let trusted = vec![(CKA_TRUSTED, Value::Bool(true))];
        let object =
            template::modify(self.shapes.all[key].key.object(), trusted, Asker::Officer).expect("trust");
        let shape = self.shapes.place(Kind::Aes256, object);
        self.born(Kind::Aes256, shape);
    }

    /// Adds each pair's public key, both generated and imported, and marks brute-forceable keys as known.
    fn halves_and_guesses(&mut self) {
        for value in 0..self.secrets.len() {
            if let Some(half) = self.secrets[value].kind.public_half() {
                for (origin, got) in [(Origin::Generated, Got::Generate), (Origin::Created, Got::Create)] {
                    let halves = self.shapes.makes(half, origin);
                    self.get(value, &halves, got);
                }
            }
            if let Source::Born(shape) = self.secrets[value].source
                && strength::bits(&self.shapes.all[shape].key) <= self.power
            {
                self.learn(value, Learnt::Guess);
            }
        }
    }

    /// A partner sends a secret under each key that only unwraps, and another one under that secret.
    fn partners(&mut self) {
        for above in 0..self.secrets.len() {
            let Source::Born(shape) = self.secrets[above].source else { continue };
            let shape = &self.shapes.all[shape];
            let only_unwraps = shape.unwraps && !shape.opens() && shape.key.object().is_hidden();
            let ours = only_unwraps && self.secrets[above].learnt.is_none() && !shape.is(CKA_TRUSTED);
            if !ours || shape.kind == Kind::Ec {
                continue;
            }
            let sent = self.secret(Kind::Aes256, Source::Sent);
            self.sent.push((above, sent));
            let below = self.secret(Kind::Aes256, Source::Sent);
            self.sent.push((sent, below));
        }
    }

    /// Adds the values derivable from each value in one call, or by HKDF-Extract followed by HKDF-Expand.
    fn derivations(&mut self) {
        let is_own = |one: &Secret| one.kind == Kind::Aes256 && one.source == Source::Own;
        let own = self.secrets.iter().position(is_own).expect("a key of the attacker's own");
        for base in 0..self.secrets.len() {
            match self.secrets[base].kind {
                Kind::Aes256 | Kind::Generic => {
                    self.derived(base, Way::Expand);
                    self.derived(base, Way::Cipher);
                    let half = self.derived(base, Way::Extract);
                    self.derived(half, Way::Expand);
                }
                Kind::LongGeneric => {
                    let (digest, expanded) =
                        (self.derived(base, Way::Digest), self.derived(base, Way::Expand));
                    self.secrets[digest].derived.push((Way::Expand, expanded));
                }
                Kind::Ec => self.secrets[base].derived.push((Way::Agree, own)),
                _ => {}
            }
        }
    }

    fn derived(&mut self, base: usize, way: Way) -> usize {
        let value = self.secret(Kind::Generic, Source::Derived(base, way));
        self.secrets[base].derived.push((way, value));
        value
    }

    /// Adds handles to a value. Returns false if none is new.
    fn get(&mut self, value: usize, more: &Places, got: Got) -> bool {
        let secret = &mut self.secrets[value];
        if more.is_within(&secret.handles) {
            return false;
        }
        let new = more.but(&secret.handles);
        secret.handles.join(&new);
        secret.fresh.join(&new);
        secret.got.push((new, got));
        true
    }

    fn learn(&mut self, value: usize, how: Learnt) -> bool {
        let new = self.secrets[value].learnt.is_none();
        if new {
            self.secrets[value].learnt = Some(how);
        }
        new
    }

    /// Adds everything reachable with one more call. Returns false if nothing is new.
    pub fn round(&mut self) -> bool {
        let fresh: Vec<_> = self.secrets.iter_mut().map(|one| std::mem::take(&mut one.fresh)).collect();
        let known: Vec<_> = self.secrets.iter().map(|one| one.learnt.is_some()).collect();
        let wrapped = self.wrapped(&known);
        let mut new = false;
        for (value, fresh) in fresh.iter().enumerate() {
            if !fresh.is_empty() {
                let uses = self.uses_of(fresh);
                new |= self.use_handles(value, &uses);
            }
            if known[value] {
                for (_, derived) in self.secrets[value].derived.clone() {
                    new |= self.learn(derived, Learnt::Follows(value));
                }
            }
        }
        new | self.wrap_and_unwrap(&wrapped, &known)
    }

    fn uses_of(&mut self, fresh: &Places) -> Rc<Uses> {
        if let Some(found) = self.uses.get(fresh) {
            return Rc::clone(found);
        }
        let mut uses = Uses::default();
        for shape in fresh.iter() {
            uses.becomes.join(&self.shapes.becomes(shape));
            self.uses_of_one(shape, &mut uses);
        }
        let uses = Rc::new(uses);
        self.uses.insert(fresh.clone(), Rc::clone(&uses));
        uses
    }

    fn uses_of_one(&mut self, shape: usize, uses: &mut Uses) {
        let seen = &self.shapes.all[shape];
        let is_public = seen.key.class() == CKO_PUBLIC_KEY;
        let first = |which: &mut Option<usize>, is: bool| {
            if is {
                which.get_or_insert(shape);
            }
        };
        first(&mut uses.opens, seen.opens());
        first(&mut uses.reads, !is_public && !seen.key.object().is_hidden());
        first(&mut uses.signs, [CKA_SIGN, CKA_VERIFY].iter().any(|usage| seen.may(CKM_SHA256_HMAC, *usage)));
        let enciphers = seen.kind == Kind::Aes256 && (seen.opens() || seen.wraps || seen.unwraps);
        first(&mut uses.enciphers, enciphers);
        if seen.wraps {
            uses.wrapping.add(shape);
        }
        if seen.unwraps {
            uses.unwrapping.add(shape);
        }
        if seen.is(CKA_DERIVE) {
            uses.deriving.add(shape);
            self.derivations_of(shape, uses);
        }
    }

    fn derivations_of(&mut self, shape: usize, uses: &mut Uses) {
        let (kind, faults) = (self.shapes.all[shape].kind, self.faults);
        let told = self.shapes.derives_pieces(shape).or(faults.vectors);
        for (way, fault) in [(Way::Copy, faults.copies), (Way::Expand, told)] {
            let is_new = kind != Kind::Ec && uses.faults.iter().all(|(known, ..)| *known != way);
            uses.faults.extend(fault.filter(|_| is_new).map(|fault| (way, fault, shape)));
        }
        for way in Way::of(kind) {
            let more = self.shapes.derives(shape, *way);
            match uses.derives.iter_mut().find(|(known, _)| known == way) {
                Some((_, all)) => all.join(&more),
                None => uses.derives.push((*way, more)),
            }
        }
    }

    /// Adds everything that a value's handles allow, except wrapping and unwrapping.
    fn use_handles(&mut self, value: usize, uses: &Uses) -> bool {
        let mut new = self.get(value, &uses.becomes, Got::Change);
        let secret = &mut self.secrets[value];
        secret.opens = secret.opens.or(uses.opens);
        secret.wrapping.join(&uses.wrapping);
        secret.unwrapping.join(&uses.unwrapping);
        let ways: Vec<_> = secret.derived.iter().copied().chain([(Way::Copy, value)]).collect();
        if let Some(shape) = uses.reads {
            new |= self.learn(value, Learnt::Read(shape));
        }
        for (way, derived) in ways {
            let told = match way {
                Way::Expand => uses.signs,
                Way::Cipher => uses.enciphers,
                _ => None,
            };
            if let Some(shape) = told {
                new |= self.learn(derived, Learnt::Told(value, shape));
            }
            for (_, fault, shape) in uses.faults.iter().filter(|(of, ..)| *of == way) {
                new |= self.learn(derived, Learnt::Fault(*fault, value, *shape));
            }
            let all = uses.derives.iter().find(|(by, _)| *by == way);
            if all.is_some_and(|(_, all)| !all.is_within(&self.secrets[derived].handles)) {
                for shape in uses.deriving.iter() {
                    let more = self.shapes.derives(shape, way);
                    new |= self.get(derived, &more, Got::Derive(value, shape, way));
                }
            }
        }
        new
    }

    /// Returns the values that must stay secret but that the attacker knows.
    pub fn lost(&self) -> Vec<usize> {
        (0..self.secrets.len())
            .filter(|value| self.secrets[*value].learnt.is_some() && self.is_promised(*value))
            .collect()
    }

    /// Returns whether the rules must keep a value secret. This covers hidden keys, keys from a partner once unwrapped,
    /// and keys derived from a hidden key that the attacker does not know.
    fn is_promised(&self, value: usize) -> bool {
        let (mut root, mut direct) = (value, None);
        while let Source::Derived(base, way) = self.secrets[root].source {
            (root, direct) = (base, Some(way));
        }
        let secret = &self.secrets[root];
        if direct.is_some() && (secret.learnt.is_some() || self.secrets[value].handles.is_empty()) {
            return false;
        }
        match secret.source {
            Source::Born(shape) => {
                let key = &self.shapes.all[shape].key;
                key.object().is_hidden() && strength::bits(key) > self.power
            }
            Source::Sent => !secret.handles.is_empty(),
            _ => false,
        }
    }

    /// Counts how often each kind of step succeeded. A count of 0 means that the search does not exercise that step.
    pub fn successes(&self) -> [(&'static str, usize); 5] {
        let got = || self.secrets.iter().flat_map(|one| &one.got).map(|(_, got)| got);
        let count = |which: fn(&Got) -> bool| got().filter(|got| which(got)).count();
        [
            ("change or copy", count(|got| matches!(got, Got::Change))),
            ("wrap and unwrap", count(|got| matches!(got, Got::Unwrap(_, _, Some(_))))),
            ("unwrap what a partner sent", count(|got| matches!(got, Got::Unwrap(_, _, None)))),
            ("derive", count(|got| matches!(got, Got::Derive(..)))),
            ("read", self.secrets.iter().filter(|one| matches!(one.learnt, Some(Learnt::Read(_)))).count()),
        ]
    }
}
