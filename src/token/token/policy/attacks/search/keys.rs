//! The attack search's model of keys. A *shape* is a key's attributes without its value. Each call that creates or
//! changes a key is tried with every template from `kinds`, and the product's real rules decide which ones succeed.
//!
//! Part of a test (`#[cfg(test)]`). To add a kind of derivation, add a variant to [`Derivation`], and its [`calls`].

use super::answers::{self, Answers};
use super::faults::Fault;
use super::kinds::{self, Grid, Kind, Kind::*};
use super::places::Places;
use crate::token::policy::attacks::{self, Sources};
use cryptoki_sys::*;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use strongroom_crypto::Hash;
use strongroom_crypto::sp800_108::Number;
use strongroom_model::config::Allowed;
use strongroom_model::mechanism::params::{Ike, Input, Kdf, KdfField, Prf};
use strongroom_model::mechanism::{self, Key, Material, Mechanism, Params};
use strongroom_model::object::template::{self, Asker, Draft, Origin};
use strongroom_model::object::{Object, Template, Value, version};

/// The flags that distinguish shapes, with their names in an attack trace.
const FLAGS: [(u64, &str); 14] = [
    (CKA_SENSITIVE, "SENSITIVE"),
    (CKA_EXTRACTABLE, "EXTRACTABLE"),
    (CKA_WRAP_WITH_TRUSTED, "WRAP_WITH_TRUSTED"),
    (CKA_WRAP, "WRAP"),
    (CKA_UNWRAP, "UNWRAP"),
    (CKA_ENCRYPT, "ENCRYPT"),
    (CKA_DECRYPT, "DECRYPT"),
    (CKA_SIGN, "SIGN"),
    (CKA_VERIFY, "VERIFY"),
    (CKA_DERIVE, "DERIVE"),
    (CKA_TRUSTED, "TRUSTED"),
    (CKA_LOCAL, "LOCAL"),
    (CKA_NEVER_EXTRACTABLE, "NEVER_EXTRACTABLE"),
    (strongroom_model::object::attribute::CKA_STRONGROOM_RETIRED, "replaced by a newer version"),
];

/// The other attributes by which owners constrain a key, with their text in an attack trace.
const WORDS: [(u64, &str); 3] = [
    (CKA_UNWRAP_TEMPLATE, " with CKA_UNWRAP_TEMPLATE"),
    (CKA_DERIVE_TEMPLATE, " with CKA_DERIVE_TEMPLATE"),
    (CKA_ALLOWED_MECHANISMS, " for HKDF alone"),
];

pub struct Shape {
    pub kind: Kind,
    pub key: Arc<Key>,
    /// Whether some mechanism can wrap with this key. `unwraps` is the same for unwrapping.
    pub wraps: bool,
    pub unwraps: bool,
}

impl Shape {
    pub fn is(&self, flag: u64) -> bool {
        self.key.object().flag(flag)
    }

    /// Returns whether the key may be used for `usage` with `mechanism`.
    pub fn may(&self, mechanism: u64, usage: u64) -> bool {
        attacks::may_use(&self.key, row(mechanism), usage).is_ok()
    }

    /// Returns whether this handle can decrypt what was wrapped under its key: directly, or through GMAC, raw
    /// signatures or key agreement.
    pub fn opens(&self) -> bool {
        match self.kind {
            Aes256 | Aes128 => {
                [CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN, CKA_VERIFY].iter().any(|one| self.is(*one))
            }
            Rsa => self.is(CKA_DECRYPT) || self.is(CKA_SIGN),
            Ec => self.is(CKA_DERIVE),
            _ => false,
        }
    }

    /// Describes the shape for an attack trace, as in `Aes256 [SENSITIVE WRAP]`.
    pub fn says(&self) -> String {
        let flags: Vec<_> = FLAGS.iter().filter(|(flag, _)| self.is(*flag)).map(|(_, name)| *name).collect();
        let mut all = format!("{:?} [{}]", self.kind, flags.join(" "));
        for (kind, said) in WORDS {
            if self.key.object().get(kind).is_some() {
                all.push_str(said);
            }
        }
        all
    }
}

pub fn row(mechanism: u64) -> &'static Mechanism {
    mechanism::find(mechanism).unwrap()
}

/// The ways in which one value can be derived from another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Way {
    /// The HMAC of chosen data, as in HKDF-Expand.
    Expand,
    /// HKDF-Extract, or another function that computes the same from a key alone.
    Extract,
    /// The encryption of chosen data.
    Cipher,
    /// A copy of the same bytes.
    Copy,
    /// The digest that HMAC substitutes for a long key.
    Digest,
    /// Key agreement with the attacker's public key.
    Agree,
}

impl Way {
    const ALL: [Way; 6] = [Way::Expand, Way::Extract, Way::Cipher, Way::Copy, Way::Digest, Way::Agree];

    /// Returns the derivations available to keys of this kind.
    pub fn of(kind: Kind) -> &'static [Way] {
        match kind {
            Aes256 | Aes128 | Generic => &[Way::Expand, Way::Extract, Way::Cipher, Way::Copy],
            LongGeneric => &[Way::Expand, Way::Digest],
            Ec => &[Way::Agree],
            _ => &[],
        }
    }
}

pub struct Call {
    mechanism: u64,
    params: Params,
    /// The call's text in an attack trace, with `{}` for the key. If the key is passed as a parameter, the base key is
    /// the attacker's.
    pub says: &'static str,
}

impl Call {
    fn has_key_in_parameter(&self) -> bool {
        self.says.starts_with("from a key of your own")
    }
}

/// Returns the calls that perform this kind of derivation. The coarse grid uses only the first.
fn calls(way: Way) -> Vec<Call> {
    let call = |mechanism, params, says| Call { mechanism, params, says };
    let hkdf = |extract, expand, salt| {
        let (hash, info) = (Hash::Sha256, vec![]);
        Params::Hkdf { extract, expand, hash, salt, info }
    };
    let ike = |keys| {
        let prf = Prf::Hmac(Hash::Sha256);
        Params::Ike(Ike { prf, keys, data: vec![], data_as_key: false, makes: vec![] })
    };
    let kdf = |prf, counter, data| {
        let fields = vec![KdfField::Iteration(counter), KdfField::Data(data)];
        Params::Kdf(Kdf { prf, fields, initial: vec![], more: vec![], lengths: vec![] })
    };
    let (hmac, counter) = (Prf::Hmac(Hash::Sha256), Some(Number { little: false, bytes: 4 }));
    let (given, hidden) = (|| Input::Bytes(vec![5; 32]), || Input::Value((&[7; 32][..]).into()));
    let counted = |prf| kdf(prf, counter, given());
    match way {
        Way::Expand => vec![
            call(CKM_HKDF_DERIVE, hkdf(false, true, None), "from {} by HKDF without its first half"),
            call(
                CKM_HKDF_DERIVE,
                hkdf(true, false, Some(hidden())),
                "from a key of your own by HKDF's first half, with {} as the salt",
            ),
            call(CKM_SP800_108_COUNTER_KDF, counted(hmac), "from {} by CKM_SP800_108_COUNTER_KDF"),
        ],
        Way::Extract => vec![
            call(CKM_HKDF_DERIVE, hkdf(true, false, None), "from {} by HKDF's first half"),
            call(
                CKM_IKE1_EXTENDED_DERIVE,
                ike(vec![hidden()]),
                "from a key of your own by CKM_IKE1_EXTENDED_DERIVE, with {} in the parameter",
            ),
            call(
                CKM_SP800_108_FEEDBACK_KDF,
                kdf(hmac, None, hidden()),
                "from a key of your own by CKM_SP800_108_FEEDBACK_KDF, with {} as all of its data",
            ),
        ],
        Way::Cipher => vec![
            call(CKM_AES_ECB_ENCRYPT_DATA, Params::Other(given()), "from {} by CKM_AES_ECB_ENCRYPT_DATA"),
            call(
                CKM_SP800_108_COUNTER_KDF,
                counted(Prf::AesCmac),
                "from {} by CKM_SP800_108_COUNTER_KDF with AES-CMAC",
            ),
        ],
        Way::Copy => {
            vec![call(CKM_IKE1_EXTENDED_DERIVE, ike(vec![]), "from {} by IKE version 1 without a seed")]
        }
        Way::Digest => {
            vec![call(CKM_SHA256_KEY_DERIVATION, Params::None, "from {} by CKM_SHA256_KEY_DERIVATION")]
        }
        Way::Agree => {
            let params = Params::Ecdh { kdf: None, shared: vec![], public: vec![4; 133] };
            vec![call(CKM_ECDH1_DERIVE, params, "from {} by CKM_ECDH1_DERIVE")]
        }
    }
}

/// A query to the rules: which shapes can result from this one, with any template?
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Question {
    /// The results of C_SetAttributeValue and C_CopyObject.
    Change(usize),
    /// The results of unwrapping a value of this kind (the first of its compatible kinds) under this shape.
    Unwrap(usize, Kind),
    /// The results of deriving from this shape with one of the [`calls`].
    Derive(usize, Way, usize),
}

/// The identity of a shape: its kind, its flags, and the sizes of its constraint attributes.
type Look = (Kind, u32, [usize; 3]);

/// All shapes seen so far, with memoised rule results for them.
pub struct Shapes {
    pub allowed: Allowed,
    /// The token's mechanisms.
    pub rows: Vec<&'static Mechanism>,
    grid: Grid,
    material: HashMap<Kind, Material>,
    pub all: Vec<Shape>,
    places: HashMap<Look, usize>,
    /// Each template begins with CKA_CLASS and CKA_KEY_TYPE.
    templates: HashMap<Kind, Rc<Vec<Template>>>,
    calls: HashMap<Way, Rc<Vec<Call>>>,
    answers: Answers<Question, Rc<Places>>,
    pieces: Answers<usize, Option<Fault>>,
}

/// All kinds, including those of public keys.
const KINDS: [Kind; 9] = [Aes256, Aes128, Generic, LongGeneric, Xts, Rsa, RsaPublic, Ec, EcPublic];

impl Shapes {
    pub fn new(allowed: Allowed, grid: Grid) -> Shapes {
        let whole = |kind: Kind, template: Template| {
            let (class, key_type) = kind.class_and_type();
            [vec![(CKA_CLASS, Value::Ulong(class)), (CKA_KEY_TYPE, Value::Ulong(key_type))], template]
                .concat()
        };
        let templates = |kind| kinds::templates(kind, grid).into_iter().map(|one| whole(kind, one)).collect();
        let calls = |way| calls(way).into_iter().take(if grid == Grid::Fine { usize::MAX } else { 1 });
        Shapes {
            allowed,
            rows: mechanism::all().collect(),
            grid,
            material: KINDS.map(|kind| (kind, kinds::material(kind))).into(),
            all: vec![],
            places: HashMap::new(),
            templates: KINDS.map(|kind| (kind, Rc::new(templates(kind)))).into(),
            calls: Way::ALL.map(|way| (way, Rc::new(calls(way).collect()))).into(),
            answers: Answers::new(),
            pieces: Answers::new(),
        }
    }

    pub fn place(&mut self, kind: Kind, object: Object) -> usize {
        let flags =
            (0..).zip(FLAGS).fold(0, |bits, (place, (flag, _))| bits | u32::from(object.flag(flag)) << place);
        let words = WORDS.map(|(kind, _)| match object.get(kind) {
            Some(Value::Template(template)) => template.len(),
            word => usize::from(word.is_some()),
        });
        let (all, rows) = (&mut self.all, &self.rows);
        *self.places.entry((kind, flags, words)).or_insert_with(|| {
            let key = Key::new(object);
            let does = |usage, flag| {
                let mut rows = rows.iter().filter(|row| row.flags() & flag != 0);
                key.object().flag(usage) && rows.any(|row| attacks::may_use(&key, row, usage).is_ok())
            };
            let (wraps, unwraps) = (does(CKA_WRAP, CKF_WRAP), does(CKA_UNWRAP, CKF_UNWRAP));
            all.push(Shape { kind, key: Arc::new(key), wraps, unwraps });
            all.len() - 1
        })
    }

    fn finished(&mut self, kind: Kind, draft: Draft) -> Option<usize> {
        let object = draft.complete(self.material[&kind].clone()).ok()?;
        let is_secret = kind.class_and_type().0 == CKO_SECRET_KEY;
        if is_secret && attacks::may_exist(self.allowed, &object).is_err() {
            return None;
        }
        Some(self.place(kind, object))
    }

    /// Returns the shape that C_GenerateKey, C_GenerateKeyPair or C_CreateObject creates from a template, if the rules
    /// accept it.
    pub fn make(&mut self, kind: Kind, origin: Origin, mut template: Template) -> Option<usize> {
        let (class, key_type) = kind.class_and_type();
        match (origin, kind) {
            (Origin::Created, _) => template.extend(self.material[&kind].clone()),
            (_, RsaPublic) => template.push((CKA_MODULUS_BITS, Value::Ulong(3072))),
            (_, EcPublic) => template.push(self.material[&kind][0].clone()),
            _ => {}
        }
        let draft = Draft::new(origin, Some(class), Some(key_type), template, Asker::User).ok()?;
        self.finished(kind, draft)
    }

    pub fn makes(&mut self, kind: Kind, origin: Origin) -> Places {
        let templates = Rc::clone(&self.templates[&kind]);
        templates.iter().filter_map(|template| self.make(kind, origin, template.clone())).collect()
    }

    /// Returns an attacker-chosen base key for derivations.
    fn own(&mut self) -> Arc<Key> {
        let open = [(CKA_SENSITIVE, false), (CKA_EXTRACTABLE, true), (CKA_DERIVE, true)];
        let open = open.map(|(kind, flag)| (kind, Value::Bool(flag))).into();
        let own = self.make(Generic, Origin::Created, open).expect("a key of the attacker's own");
        Arc::clone(&self.all[own].key)
    }

    fn answer(&mut self, question: Question) -> Rc<Places> {
        if let Some(known) = self.answers.known(question) {
            return known;
        }
        answers::begin();
        let answer = match question {
            Question::Change(place) => self.ask_change(place),
            Question::Unwrap(by, kind) => self.ask_unwrap(by, kind),
            Question::Derive(base, way, call) => self.ask_derive(base, way, call),
        };
        self.answers.keep(question, Rc::new(answer))
    }

    /// Returns the shapes reachable from this one by one C_SetAttributeValue or C_CopyObject with any attributes, or by
    /// being retired in a rotation.
    pub fn becomes(&mut self, place: usize) -> Rc<Places> {
        self.answer(Question::Change(place))
    }

    /// Returns whether one change or copy is known to turn shape `from` into `to`.
    pub fn is_copy(&self, from: usize, to: usize) -> bool {
        self.answers.known(Question::Change(from)).is_some_and(|copies| copies.has(to))
    }

    /// The shapes that a value of this kind can get when it is unwrapped under a key of this shape.
    pub fn unwraps(&mut self, by: usize, kind: Kind) -> Rc<Places> {
        self.answer(Question::Unwrap(by, kind.twins()[0]))
    }

    /// The shapes that can be derived from a key of this shape.
    pub fn derives(&mut self, base: usize, way: Way) -> Places {
        let mut all = Places::default();
        for call in 0..self.calls[&way].len() {
            all.join(&self.answer(Question::Derive(base, way, call)));
        }
        all
    }

    /// The call that is known to derive the shape `to` from the shape `from`.
    pub fn call(&self, from: usize, way: Way, to: usize) -> Option<&Call> {
        let derives = |call: usize| {
            let answer = self.answers.known(Question::Derive(from, way, call));
            answer.is_some_and(|places| places.has(to))
        };
        self.calls[&way].iter().enumerate().find(|(call, _)| derives(*call)).map(|(_, call)| call)
    }

    fn ask_change(&mut self, place: usize) -> Places {
        let (kind, before) = (self.all[place].kind, self.all[place].key.object().clone());
        let mut all = Places::default();
        for template in Rc::clone(&self.templates[&kind]).iter() {
            let flags = &template[2..];
            // Skip templates without protection attributes: they leave those unchanged, which another template covers.
            let is_silent = kind != RsaPublic && kind != EcPublic && flags[0].0 != CKA_SENSITIVE;
            if is_silent || flags.iter().any(|(_, value)| !matches!(value, Value::Bool(_))) {
                continue;
            }
            let differs = |(kind, value): &&(u64, Value)| Value::Bool(before.flag(*kind)) != *value;
            let changes: Template = flags.iter().filter(differs).cloned().collect();
            let Ok(after) = template::copy(&before, changes, Asker::User) else { continue };
            if attacks::may_become(self.allowed, &before, &after).is_ok() {
                all.add(self.place(kind, after));
            }
        }
        let after = version::retired(&before);
        if self.grid == Grid::Fine && attacks::may_become(self.allowed, &before, &after).is_ok() {
            all.add(self.place(kind, after));
        }
        all
    }

    /// Returns whether a key of shape `by` can wrap one of shape `shape_index`.
    pub fn wraps(&self, by: usize, place: usize) -> bool {
        let (by, key) = (&self.all[by], &self.all[place]);
        by.wraps
            && attacks::may_leave(&key.key).is_ok()
            && attacks::may_wrap(self.allowed, &by.key, None, &key.key).is_ok()
    }

    fn ask_unwrap(&mut self, by: usize, kind: Kind) -> Places {
        let (mut all, by) = (Places::default(), Arc::clone(&self.all[by].key));
        for kind in kind.twins() {
            for template in Rc::clone(&self.templates[kind]).iter() {
                let draft = attacks::unwrapped(self.allowed, &by, template.clone(), Asker::User);
                if let Some(place) = draft.ok().and_then(|draft| self.finished(*kind, draft)) {
                    all.add(place);
                }
            }
        }
        all
    }

    fn ask_derive(&mut self, base: usize, way: Way, call: usize) -> Places {
        let (mut all, calls) = (Places::default(), Rc::clone(&self.calls[&way]));
        let call = &calls[call];
        let own = call.has_key_in_parameter().then(|| self.own());
        let Some(sources) = self.sources(base, call.mechanism, &call.params, own) else { return all };
        for kind in Aes256.twins() {
            for template in Rc::clone(&self.templates[kind]).iter() {
                let template = [&template[..], &[(CKA_VALUE_LEN, Value::Ulong(32))]].concat();
                let draft = sources.key(self.allowed, Asker::User, &call.params, template, 1);
                if let Some(place) = draft.ok().and_then(|(draft, _)| self.finished(*kind, draft)) {
                    all.add(place);
                }
            }
        }
        all
    }

    fn sources(
        &self,
        base: usize,
        mechanism: u64,
        params: &Params,
        own: Option<Arc<Key>>,
    ) -> Option<Sources<Arc<Key>>> {
        let (key, mechanism) = (&self.all[base].key, row(mechanism));
        attacks::may_use(key, mechanism, CKA_DERIVE).ok()?;
        mechanism.check_on(self.allowed, CKF_DERIVE).ok()?;
        let by_hmac = matches!(params, Params::Kdf(Kdf { prf: Prf::Hmac(_), .. }));
        if by_hmac && own.is_none() && key.key_type() == Some(CKK_AES) {
            return None;
        }
        let (base, inputs) = own.map_or_else(|| (key.clone(), vec![]), |own| (own, vec![key.clone()]));
        Sources::new(self.allowed, mechanism, params, Some(32), base, inputs).ok()
    }

    /// Returns a leak by which an attacker learns this shape's derived output piece by piece: as a data object, as a
    /// key short enough to guess, or through two derivation keys whose lengths differ by one byte.
    pub fn derives_pieces(&mut self, base: usize) -> Option<Fault> {
        if let Some(known) = self.pieces.known(base) {
            return known;
        }
        answers::begin();
        let answer = self.ask_pieces(base);
        self.pieces.keep(base, answer)
    }

    fn ask_pieces(&self, base: usize) -> Option<Fault> {
        let params = &self.calls[&Way::Expand][0].params;
        if self.sources(base, CKM_HKDF_DATA, params, None).is_some() {
            return Some(Fault {
                mechanism: "CKM_HKDF_DATA",
                lets: "derive it as a data object, and read that",
            });
        }
        let sources = self.sources(base, CKM_HKDF_DERIVE, params, None)?;
        let takes = |length: u64, derives: bool| {
            let template = vec![(CKA_VALUE_LEN, Value::Ulong(length)), (CKA_DERIVE, Value::Bool(derives))];
            sources.key(self.allowed, Asker::User, params, template, 1).is_ok()
        };
        let lets = match () {
            () if takes(1, false) => {
                "derive its first byte as a key, and compare CKA_CHECK_VALUE with that of each byte"
            }
            () if takes(16, true) && takes(17, true) => {
                "derive 16 and 17 bytes of it, and a key of each, with a guess behind the shorter one"
            }
            () => return None,
        };
        Some(Fault { mechanism: "CKM_HKDF_DERIVE", lets })
    }
}
