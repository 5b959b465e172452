//! The attack search's model of keys. A *shape* is a key's attributes without its value. Each call that creates or
//! changes a key is tried with every template from the `kinds` module, and the product's real rules decide which ones
//! succeed.
//!
//! Part of a test (`#[cfg(test)]`). To add a kind of derivation, add a variant to [`Derivation`], and its calls to
//! [`derivation_calls`].

use super::kinds::KeyKind::*;
use super::kinds::{self, KeyKind, SearchGranularity};
use super::leaks::MechanismLeak;
use super::memo::{self, RuleMemo};
use super::shape_set::ShapeSet;
use crate::policy::attacks::{self, DerivationSources};
use cryptoki_sys::*;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use strongroom_crypto::Hash;
use strongroom_crypto::sp800_108::IntegerFormat;
use strongroom_model::config::AllowedSwitches;
use strongroom_model::mechanism::params::{BytesOrKey, Ike, Kdf, KdfField, Prf};
use strongroom_model::mechanism::{self, Key, KeyMaterial, Mechanism, Params};
use strongroom_model::object::template::{self, CallerRole, ObjectBuilder, Origin};
use strongroom_model::object::{Object, Template, Value, version};

/// The boolean attributes that distinguish one `KeyAttributeSet` from another, with their names in an attack trace.
const SHAPE_FLAGS: [(u64, &str); 14] = [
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
const CONSTRAINT_ATTRIBUTES: [(u64, &str); 4] = [
    (CKA_WRAP_TEMPLATE, " with CKA_WRAP_TEMPLATE"),
    (CKA_UNWRAP_TEMPLATE, " with CKA_UNWRAP_TEMPLATE"),
    (CKA_DERIVE_TEMPLATE, " with CKA_DERIVE_TEMPLATE"),
    (CKA_ALLOWED_MECHANISMS, " for HKDF alone"),
];

pub(crate) struct KeyAttributeSet {
    pub kind: KeyKind,
    pub key: Arc<Key>,
    /// Whether some mechanism can wrap with this key. `unwraps` is the same for unwrapping.
    pub wraps: bool,
    pub(crate) unwraps: bool,
}

impl KeyAttributeSet {
    pub(crate) fn has_flag(&self, flag: u64) -> bool {
        self.key.object().flag(flag)
    }

    /// Returns whether the key may be used for `usage` with `mechanism`.
    pub(crate) fn allows_usage(&self, mechanism: u64, usage: u64) -> bool {
        attacks::check_key_permits_use(&self.key, find_mechanism(mechanism), usage).is_ok()
    }

    /// Returns whether this handle can decrypt what was wrapped under its key: directly, or through GMAC, raw
    /// signatures or key agreement.
    pub(crate) fn can_decrypt_wrapped(&self) -> bool {
        match self.kind {
            Aes256 | Aes128 => {
                [CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN, CKA_VERIFY].iter().any(|one| self.has_flag(*one))
            }
            Rsa => self.has_flag(CKA_DECRYPT) || self.has_flag(CKA_SIGN),
            Ec => self.has_flag(CKA_DERIVE),
            _ => false,
        }
    }

    /// Describes the key's kind and attributes for an attack trace, as in `Aes256 [SENSITIVE WRAP]`.
    pub(crate) fn describe(&self) -> String {
        let flags: Vec<_> =
            SHAPE_FLAGS.iter().filter(|(flag, _)| self.has_flag(*flag)).map(|(_, name)| *name).collect();
        let mut all = format!("{:?} [{}]", self.kind, flags.join(" "));
        for (kind, text) in CONSTRAINT_ATTRIBUTES {
            if self.key.object().get(kind).is_some() {
                all.push_str(text);
            }
        }
        all
    }
}

pub(crate) fn find_mechanism(mechanism: u64) -> &'static Mechanism {
    mechanism::find(mechanism).unwrap()
}

/// The ways in which one value can be derived from another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Derivation {
    /// The derived key is the HMAC of caller-chosen data, as in HKDF-Expand.
    Expand,
    /// HKDF-Extract, or another function that computes the same from a key alone.
    Extract,
    /// The derived key is the encryption of caller-chosen data.
    Cipher,
    /// The derived key is a copy of the base key's bytes.
    Copy,
    /// The digest that HMAC substitutes for a long key.
    Digest,
    /// Key agreement with the attacker's public key.
    Agree,
}

impl Derivation {
    const ALL: [Derivation; 6] = [
        Derivation::Expand,
        Derivation::Extract,
        Derivation::Cipher,
        Derivation::Copy,
        Derivation::Digest,
        Derivation::Agree,
    ];

    /// Returns the derivations available to keys of this kind.
    pub(super) fn of(kind: KeyKind) -> &'static [Derivation] {
        match kind {
            Aes256 | Aes128 | Generic => {
                &[Derivation::Expand, Derivation::Extract, Derivation::Cipher, Derivation::Copy]
            }
            LongGeneric => &[Derivation::Expand, Derivation::Digest],
            Ec => &[Derivation::Agree],
            _ => &[],
        }
    }
}

pub(crate) struct DerivationCall {
    mechanism: u64,
    params: Params,
    /// The call's text in an attack trace, with `{}` for the key. If the key is passed as a parameter, the base key is
    /// the attacker's.
    pub description: &'static str,
}

impl DerivationCall {
    fn has_key_in_parameter(&self) -> bool {
        self.description.starts_with("from a key of your own")
    }
}

/// Returns the PKCS#11 calls that perform this kind of derivation. The fast (coarse) attack search uses only the first.
fn derivation_calls(derivation: Derivation) -> Vec<DerivationCall> {
    let call = |mechanism, params, description| DerivationCall { mechanism, params, description };
    let hkdf = |extract, expand, salt| {
        let (hash, info) = (Hash::Sha256, vec![]);
        Params::Hkdf { extract, expand, hash, salt, info }
    };
    let ike = |keys| {
        let prf = Prf::Hmac(Hash::Sha256);
        Params::Ike(Ike { prf, keys, data: vec![], data_as_key: false, default_template: vec![] })
    };
    let kdf = |prf, counter, data| {
        let fields = vec![KdfField::Iteration(counter), KdfField::Data(data)];
        Params::Kdf(Kdf { prf, fields, initial: vec![], additional_keys: vec![], lengths: vec![] })
    };
    let (hmac, counter) = (Prf::Hmac(Hash::Sha256), Some(IntegerFormat { little_endian: false, bytes: 4 }));
    let (chosen, hidden) = (|| BytesOrKey::Bytes(vec![5; 32]), || BytesOrKey::Input(0));
    let counted = |prf| kdf(prf, counter, chosen());
    match derivation {
        Derivation::Expand => vec![
            call(CKM_HKDF_DERIVE, hkdf(false, true, None), "from {} by HKDF without its first half"),
            call(
                CKM_HKDF_DERIVE,
                hkdf(true, false, Some(hidden())),
                "from a key of your own by HKDF's first half, with {} as the salt",
            ),
            call(CKM_SP800_108_COUNTER_KDF, counted(hmac), "from {} by CKM_SP800_108_COUNTER_KDF"),
        ],
        Derivation::Extract => vec![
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
        Derivation::Cipher => vec![
            call(CKM_AES_ECB_ENCRYPT_DATA, Params::Other(chosen()), "from {} by CKM_AES_ECB_ENCRYPT_DATA"),
            call(
                CKM_SP800_108_COUNTER_KDF,
                counted(Prf::AesCmac),
                "from {} by CKM_SP800_108_COUNTER_KDF with AES-CMAC",
            ),
        ],
        Derivation::Copy => {
            vec![call(CKM_IKE1_EXTENDED_DERIVE, ike(vec![]), "from {} by IKE version 1 without a seed")]
        }
        Derivation::Digest => {
            vec![call(CKM_SHA256_KEY_DERIVATION, Params::None, "from {} by CKM_SHA256_KEY_DERIVATION")]
        }
        Derivation::Agree => {
            let params = Params::Ecdh { kdf: None, shared: vec![], public: vec![4; 133] };
            vec![call(CKM_ECDH1_DERIVE, params, "from {} by CKM_ECDH1_DERIVE")]
        }
    }
}

/// A query to the key-protection rules: which attribute sets can a call produce from a given key, with any template?
/// Keys are identified by their `KeyAttributeSet` index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum ShapeQuery {
    /// The results of C_SetAttributeValue and C_CopyObject.
    Change(usize),
    /// The results of unwrapping. The fields are the unwrapping key, and the kind of the wrapped key (the first of its
    /// compatible kinds).
    Unwrap(usize, KeyKind),
    /// The results of a derivation. The fields are the base key, the kind of derivation, and an index into the list
    /// from `derivation_calls`.
    Derive(usize, Derivation, usize),
}

/// What makes a `KeyAttributeSet` unique: the key kind, the boolean attributes, and the encoded constraint attributes.
type ShapeIdentity = (KeyKind, u32, Vec<u8>);

/// Every `KeyAttributeSet` (a key's attributes without its value) seen so far, with memoised results of the rules.
pub(crate) struct AttributeSetTable {
    pub allowed: AllowedSwitches,
    /// The token's mechanisms.
    pub rows: Vec<&'static Mechanism>,
    grid: SearchGranularity,
    material: HashMap<KeyKind, KeyMaterial>,
    pub all: Vec<KeyAttributeSet>,
    indices: HashMap<ShapeIdentity, usize>,
    /// The templates to try for each kind of key. Each begins with CKA_CLASS and CKA_KEY_TYPE.
    templates: HashMap<KeyKind, Rc<Vec<Template>>>,
    calls: HashMap<Derivation, Rc<Vec<DerivationCall>>>,
    memo: RuleMemo<ShapeQuery, Rc<ShapeSet>>,
    piecewise_leaks: RuleMemo<usize, Option<MechanismLeak>>,
}

/// All kinds, including those of public keys.
const ALL_KEY_KINDS: [KeyKind; 9] = [Aes256, Aes128, Generic, LongGeneric, Xts, Rsa, RsaPublic, Ec, EcPublic];

impl AttributeSetTable {
    pub(super) fn new(allowed: AllowedSwitches, grid: SearchGranularity) -> AttributeSetTable {
        let whole = |kind: KeyKind, template: Template| {
            let (class, key_type) = kind.class_and_type();
            [vec![(CKA_CLASS, Value::Ulong(class)), (CKA_KEY_TYPE, Value::Ulong(key_type))], template]
                .concat()
        };
        let templates =
            |kind| kinds::enumerate_templates(kind, grid).into_iter().map(|one| whole(kind, one)).collect();
        let calls = |derivation| {
            derivation_calls(derivation).into_iter().take(if grid == SearchGranularity::Fine {
                usize::MAX
            } else {
                1
            })
        };
        AttributeSetTable {
            allowed,
            rows: mechanism::all().collect(),
            grid,
            material: ALL_KEY_KINDS.map(|kind| (kind, kinds::dummy_key_material(kind))).into(),
            all: vec![],
            indices: HashMap::new(),
            templates: ALL_KEY_KINDS.map(|kind| (kind, Rc::new(templates(kind)))).into(),
            calls: Derivation::ALL
                .map(|derivation| (derivation, Rc::new(calls(derivation).collect())))
                .into(),
            memo: RuleMemo::new(),
            piecewise_leaks: RuleMemo::new(),
        }
    }

    /// Also tries the calls that a parent's constraints may leave as the only ones: each mechanism of a derivation, and a
    /// template that asks for nothing.
    pub(super) fn for_constrained_parents(mut self) -> AttributeSetTable {
        for derivation in Derivation::ALL {
            let mut calls = derivation_calls(derivation);
            // Without `keys_as_data`, `flows.rs` refuses a hidden key in these, which the search would not notice.
            calls.retain(|call| {
                !matches!(call.mechanism, CKM_IKE1_EXTENDED_DERIVE | CKM_SP800_108_FEEDBACK_KDF)
            });
            self.calls.insert(derivation, Rc::new(calls));
        }
        for kind in KeyKind::SECRET {
            let mut templates = self.templates[&kind].to_vec();
            templates.push(templates[0][..2].to_vec());
            self.templates.insert(kind, Rc::new(templates));
        }
        self
    }

    pub(crate) fn intern(&mut self, kind: KeyKind, object: Object) -> usize {
        let flags = (0..)
            .zip(SHAPE_FLAGS)
            .fold(0, |bits, (intern, (flag, _))| bits | u32::from(object.flag(flag)) << intern);
        let constraints: Template = CONSTRAINT_ATTRIBUTES
            .iter()
            .filter_map(|(kind, _)| Some((*kind, object.get(*kind)?.clone())))
            .collect();
        let constraints =
            if constraints.is_empty() { Vec::new() } else { Object::new(constraints).encode().to_vec() };
        let (all, rows) = (&mut self.all, &self.rows);
        *self.indices.entry((kind, flags, constraints)).or_insert_with(|| {
            let key = Key::new(object);
            let does = |usage, flag| {
                let mut rows = rows.iter().filter(|row| row.flags() & flag != 0);
                key.object().flag(usage)
                    && rows.any(|row| attacks::check_key_permits_use(&key, row, usage).is_ok())
            };
            let (wraps, unwraps) = (does(CKA_WRAP, CKF_WRAP), does(CKA_UNWRAP, CKF_UNWRAP));
            all.push(KeyAttributeSet { kind, key: Arc::new(key), wraps, unwraps });
            all.len() - 1
        })
    }

    fn complete_and_intern(&mut self, kind: KeyKind, draft: ObjectBuilder) -> Option<usize> {
        let object = draft.complete(self.material[&kind].clone()).ok()?;
        let is_secret = kind.class_and_type().0 == CKO_SECRET_KEY;
        if is_secret && attacks::check_new_object(self.allowed, &object).is_err() {
            return None;
        }
        Some(self.intern(kind, object))
    }

    /// Returns the index of the `KeyAttributeSet` that C_GenerateKey, C_GenerateKeyPair or C_CreateObject creates from a
    /// template, if the rules accept the template.
    pub(crate) fn create_shape(
        &mut self,
        kind: KeyKind,
        origin: Origin,
        mut template: Template,
    ) -> Option<usize> {
        let (class, key_type) = kind.class_and_type();
        match (origin, kind) {
            (Origin::Created, _) => template.extend(self.material[&kind].clone()),
            (_, RsaPublic) => template.push((CKA_MODULUS_BITS, Value::Ulong(3072))),
            (_, EcPublic) => template.push(self.material[&kind][0].clone()),
            _ => {}
        }
        let draft =
            ObjectBuilder::new(origin, Some(class), Some(key_type), template, CallerRole::User).ok()?;
        self.complete_and_intern(kind, draft)
    }

    pub(crate) fn creatable_shapes(&mut self, kind: KeyKind, origin: Origin) -> ShapeSet {
        let templates = Rc::clone(&self.templates[&kind]);
        templates.iter().filter_map(|template| self.create_shape(kind, origin, template.clone())).collect()
    }

    /// Returns an attacker-chosen base key for derivations.
    fn create_attacker_key(&mut self) -> Arc<Key> {
        let open = [(CKA_SENSITIVE, false), (CKA_EXTRACTABLE, true), (CKA_DERIVE, true)];
        let open = open.map(|(kind, flag)| (kind, Value::Bool(flag))).into();
        let attacker_key =
            self.create_shape(Generic, Origin::Created, open).expect("a key of the attacker's own");
        Arc::clone(&self.all[attacker_key].key)
    }

    fn run_cached_query(&mut self, query: ShapeQuery) -> Rc<ShapeSet> {
        if let Some(known) = self.memo.get(query) {
            return known;
        }
        memo::begin_query();
        let response = match query {
            ShapeQuery::Change(shape_index) => self.evaluate_change(shape_index),
            ShapeQuery::Unwrap(by, kind) => self.evaluate_unwrap(by, kind),
            ShapeQuery::Derive(base, derivation, call) => self.evaluate_derive(base, derivation, call),
        };
        self.memo.insert(query, Rc::new(response))
    }

    /// Returns the attribute sets that a key can have after one C_SetAttributeValue or C_CopyObject call, or after it
    /// is retired by a rotation.
    pub(crate) fn shapes_after_change(&mut self, shape_index: usize) -> Rc<ShapeSet> {
        self.run_cached_query(ShapeQuery::Change(shape_index))
    }

    /// Returns whether a single C_SetAttributeValue or C_CopyObject call is known to turn the `KeyAttributeSet` at index
    /// `from` into the one at `to`.
    pub(crate) fn is_reachable_by_change(&self, from: usize, to: usize) -> bool {
        self.memo.get(ShapeQuery::Change(from)).is_some_and(|copies| copies.contains(to))
    }

    /// Returns the attribute sets that a key of this kind can get when it is unwrapped under a key with the `KeyAttributeSet`
    /// index `by`.
    pub(crate) fn shapes_after_unwrap(&mut self, by: usize, kind: KeyKind) -> Rc<ShapeSet> {
        self.run_cached_query(ShapeQuery::Unwrap(by, kind.compatible_kinds()[0]))
    }

    /// Returns the attribute sets that a key can get when it is derived from a key with the `KeyAttributeSet` index `base`.
    pub(crate) fn shapes_after_derive(&mut self, base: usize, derivation: Derivation) -> ShapeSet {
        let mut all = ShapeSet::default();
        for call in 0..self.calls[&derivation].len() {
            all.union_with(&self.run_cached_query(ShapeQuery::Derive(base, derivation, call)));
        }
        all
    }

    /// Returns the call that is known to derive a key with the `KeyAttributeSet` index `to` from one with the index `from`.
    pub(crate) fn find_derivation_call(
        &self,
        from: usize,
        derivation: Derivation,
        to: usize,
    ) -> Option<&DerivationCall> {
        let derives = |derivation_call: usize| {
            let answer = self.memo.get(ShapeQuery::Derive(from, derivation, derivation_call));
            answer.is_some_and(|shapes| shapes.contains(to))
        };
        self.calls[&derivation]
            .iter()
            .enumerate()
            .find(|(derivation_call, _)| derives(*derivation_call))
            .map(|(_, derivation_call)| derivation_call)
    }

    fn evaluate_change(&mut self, shape_index: usize) -> ShapeSet {
        let (kind, before) = (self.all[shape_index].kind, self.all[shape_index].key.object().clone());
        let mut all = ShapeSet::default();
        for template in Rc::clone(&self.templates[&kind]).iter() {
            let flags = &template[2..];
            // Skip templates that omit the protection attributes. They leave the protection unchanged, and so does the
            // template that repeats the current values.
            let lacks_protection = kind != RsaPublic
                && kind != EcPublic
                && flags.first().is_none_or(|(first, _)| *first != CKA_SENSITIVE);
            if lacks_protection || flags.iter().any(|(_, value)| !matches!(value, Value::Bool(_))) {
                continue;
            }
            let differs = |(kind, value): &&(u64, Value)| Value::Bool(before.flag(*kind)) != *value;
            let changes: Template = flags.iter().filter(differs).cloned().collect();
            let Ok(after) = template::copy(&before, changes, CallerRole::User) else { continue };
            if attacks::check_attribute_change(self.allowed, &before, &after).is_ok() {
                all.insert(self.intern(kind, after));
            }
        }
        let after = version::retire(&before);
        if self.grid == SearchGranularity::Fine
            && attacks::check_attribute_change(self.allowed, &before, &after).is_ok()
        {
            all.insert(self.intern(kind, after));
        }
        all
    }

    /// Returns whether one key can wrap another. `by` and `shape_index` are the `KeyAttributeSet` indices of the wrapping key
    /// and the wrapped key.
    pub(crate) fn can_wrap(&self, by: usize, shape_index: usize) -> bool {
        let (by, key) = (&self.all[by], &self.all[shape_index]);
        by.wraps
            && attacks::check_extractable(&key.key).is_ok()
            && attacks::check_wrap_allowed(self.allowed, &by.key, None, &key.key).is_ok()
    }

    fn evaluate_unwrap(&mut self, by: usize, kind: KeyKind) -> ShapeSet {
        let (mut all, by) = (ShapeSet::default(), Arc::clone(&self.all[by].key));
        for kind in kind.compatible_kinds() {
            for template in Rc::clone(&self.templates[kind]).iter() {
                let draft =
                    attacks::prepare_unwrapped_key(self.allowed, &by, template.clone(), CallerRole::User);
                if let Some(shape_index) = draft.ok().and_then(|draft| self.complete_and_intern(*kind, draft))
                {
                    all.insert(shape_index);
                }
            }
        }
        all
    }

    fn evaluate_derive(&mut self, base: usize, derivation: Derivation, call: usize) -> ShapeSet {
        let (mut all, calls) = (ShapeSet::default(), Rc::clone(&self.calls[&derivation]));
        let call = &calls[call];
        let own = call.has_key_in_parameter().then(|| self.create_attacker_key());
        let Some(sources) = self.build_derivation_sources(base, call.mechanism, &call.params, own) else {
            return all;
        };
        for kind in Aes256.compatible_kinds() {
            for template in Rc::clone(&self.templates[kind]).iter() {
                let template = [&template[..], &[(CKA_VALUE_LEN, Value::Ulong(32))]].concat();
                let draft =
                    sources.prepare_derived_key(self.allowed, CallerRole::User, &call.params, template, 1);
                if let Some(shape_index) =
                    draft.ok().and_then(|(draft, _)| self.complete_and_intern(*kind, draft))
                {
                    all.insert(shape_index);
                }
            }
        }
        all
    }

    fn build_derivation_sources(
        &self,
        base: usize,
        mechanism: u64,
        params: &Params,
        own: Option<Arc<Key>>,
    ) -> Option<DerivationSources<Arc<Key>>> {
        let (key, mechanism) = (&self.all[base].key, find_mechanism(mechanism));
        attacks::check_key_permits_use(key, mechanism, CKA_DERIVE).ok()?;
        mechanism.check_enabled(self.allowed, CKF_DERIVE).ok()?;
        let by_hmac = matches!(params, Params::Kdf(Kdf { prf: Prf::Hmac(_), .. }));
        if by_hmac && own.is_none() && key.key_type() == Some(CKK_AES) {
            return None;
        }
        let (base, inputs) = own.map_or_else(|| (key.clone(), vec![]), |own| (own, vec![key.clone()]));
        DerivationSources::new(self.allowed, mechanism, params, Some(32), base, inputs).ok()
    }

    /// Returns a leak by which an attacker can learn, piece by piece, a value derived from the key `base`. The attacker
    /// may derive a data object, a key short enough to guess, or two derivation keys whose lengths differ by one byte.
    pub(crate) fn find_piecewise_leak(&mut self, base: usize) -> Option<MechanismLeak> {
        if let Some(known) = self.piecewise_leaks.get(base) {
            return known;
        }
        memo::begin_query();
        let answer = self.evaluate_piecewise_leak(base);
        self.piecewise_leaks.insert(base, answer)
    }

    fn evaluate_piecewise_leak(&self, base: usize) -> Option<MechanismLeak> {
        let params = &self.calls[&Derivation::Expand][0].params;
        if self.build_derivation_sources(base, CKM_HKDF_DATA, params, None).is_some() {
            return Some(MechanismLeak {
                mechanism: "CKM_HKDF_DATA",
                exploit: "derive it as a data object, and read that",
            });
        }
        let sources = self.build_derivation_sources(base, CKM_HKDF_DERIVE, params, None)?;
        let takes = |length: u64, derives: bool| {
            let template = vec![(CKA_VALUE_LEN, Value::Ulong(length)), (CKA_DERIVE, Value::Bool(derives))];
            sources.prepare_derived_key(self.allowed, CallerRole::User, params, template, 1).is_ok()
        };
        let exploit = match () {
            () if takes(1, false) => {
                "derive its first byte as a key, and compare CKA_CHECK_VALUE with that of each byte"
            }
            () if takes(16, true) && takes(17, true) => {
                "derive 16 and 17 bytes of it, and a key of each, with a guess behind the shorter one"
            }
            () => return None,
        };
        Some(MechanismLeak { mechanism: "CKM_HKDF_DERIVE", exploit })
    }
}
