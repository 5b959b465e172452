//! The kinds of key that the attack search models, and the templates that a caller can request for each. Every call
//! that creates or changes a key is tried with all of these templates.
//!
//! Part of a test (`#[cfg(test)]`). To add a kind, add a variant to [`KeyKind`], and an arm to each of its methods and
//! to [`dummy_key_material`].

use KeyKind::*;
use cryptoki_sys::*;
use strongroom_model::mechanism::KeyMaterial;
use strongroom_model::object::{Template, Value};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum KeyKind {
    Aes256,
    Aes128,
    Generic,
    /// A generic secret of 96 bytes, long enough that HMAC replaces the key with its digest.
    LongGeneric,
    /// An AES-XTS key of 32 bytes, which consists of two 128-bit keys.
    Xts,
    Rsa,
    RsaPublic,
    Ec,
    EcPublic,
}

/// How finely the search enumerates templates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SearchGranularity {
    /// Tries related usage flags only together, as whole groups.
    Coarse,
    /// Tries each usage flag alone, each pair of flags, one flag from each group, and whole groups. Also covers retired
    /// keys, keys passed as parameters, and templates without protection attributes.
    Fine,
}

impl KeyKind {
    /// The kinds whose values are secret.
    pub(crate) const SECRET: [KeyKind; 7] = [Aes256, Aes128, Generic, LongGeneric, Xts, Rsa, Ec];

    pub(crate) fn class_and_type(self) -> (u64, u64) {
        match self {
            Aes256 | Aes128 => (CKO_SECRET_KEY, CKK_AES),
            Generic | LongGeneric => (CKO_SECRET_KEY, CKK_GENERIC_SECRET),
            Xts => (CKO_SECRET_KEY, CKK_AES_XTS),
            Rsa => (CKO_PRIVATE_KEY, CKK_RSA),
            RsaPublic => (CKO_PUBLIC_KEY, CKK_RSA),
            Ec => (CKO_PRIVATE_KEY, CKK_EC),
            EcPublic => (CKO_PUBLIC_KEY, CKK_EC),
        }
    }

    /// Returns the kinds of key that the bytes of a key of this kind can be unwrapped or derived as.
    pub(crate) fn compatible_kinds(self) -> &'static [KeyKind] {
        match self {
            Aes256 | Generic | Xts => &[Aes256, Generic, Xts],
            Aes128 => &[Aes128],
            LongGeneric => &[LongGeneric],
            Rsa => &[Rsa],
            Ec => &[Ec],
            RsaPublic | EcPublic => &[],
        }
    }

    pub(crate) fn public_kind(self) -> Option<KeyKind> {
        match self {
            Rsa => Some(RsaPublic),
            Ec => Some(EcPublic),
            _ => None,
        }
    }

    fn is_public(self) -> bool {
        matches!(self, RsaPublic | EcPublic)
    }

    /// Returns the usages that a caller can choose, in groups of related ones.
    fn usage_groups(self, grid: SearchGranularity) -> &'static [&'static [u64]] {
        const DATA: &[u64] = &[CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN, CKA_VERIFY];
        const KEYS: &[u64] = &[CKA_WRAP, CKA_UNWRAP];
        match self {
            Aes128 => &[KEYS, DATA],
            Aes256 => &[KEYS, DATA, &[CKA_DERIVE]],
            // No mechanism encrypts with a generic secret, but the rules read the flag.
            Generic if grid == SearchGranularity::Fine => {
                &[&[CKA_SIGN, CKA_VERIFY], &[CKA_DERIVE], &[CKA_ENCRYPT]]
            }
            Generic | LongGeneric => &[&[CKA_SIGN, CKA_VERIFY], &[CKA_DERIVE]],
            Xts => &[&[CKA_ENCRYPT, CKA_DECRYPT]],
            Rsa => &[&[CKA_DECRYPT], &[CKA_SIGN], &[CKA_UNWRAP]],
            Ec => &[&[CKA_DERIVE], &[CKA_UNWRAP]],
            RsaPublic | EcPublic => &[&[CKA_WRAP]],
        }
    }

    /// Returns the combinations of usage flags that the search tries for this kind of key.
    fn usage_combinations(self, grid: SearchGranularity) -> Vec<Vec<(u64, bool)>> {
        let groups = self.usage_groups(grid);
        let all = groups.concat();
        let has = |chosen: u32, usage: &u64| {
            all.iter().position(|one| one == usage).is_some_and(|position| chosen >> position & 1 == 1)
        };
        let is_tried = |chosen: &u32| {
            let of = |group: &&[u64]| group.iter().filter(|usage| has(*chosen, usage)).count();
            let whole = groups.iter().all(|group| of(group) == 0 || of(group) == group.len());
            let single = grid == SearchGranularity::Fine && matches!(self, Aes256 | Generic);
            whole || single && (chosen.count_ones() <= 2 || groups.iter().all(|group| of(group) <= 1))
        };
        let choice = |chosen| all.iter().map(|usage| (*usage, has(chosen, usage))).collect();
        (0..1 << all.len()).filter(is_tried).map(choice).collect()
    }
}

/// The combinations of CKA_SENSITIVE, CKA_EXTRACTABLE and CKA_WRAP_WITH_TRUSTED to try. Only the fine grid uses the
/// last two rows.
const PROTECTION_COMBINATIONS: [[bool; 3]; 6] = [
    [true, false, false],
    [true, true, false],
    [true, true, true],
    [false, true, false],
    [false, false, false],
    [false, true, true],
];

fn protection_templates(kind: KeyKind, grid: SearchGranularity) -> Vec<Template> {
    let to_template = |values: &[bool; 3]| {
        let kinds = [CKA_SENSITIVE, CKA_EXTRACTABLE, CKA_WRAP_WITH_TRUSTED];
        kinds.into_iter().zip(values.map(Value::Bool)).collect()
    };
    match grid {
        _ if kind.is_public() => vec![vec![]],
        SearchGranularity::Coarse => PROTECTION_COMBINATIONS[..4].iter().map(to_template).collect(),
        SearchGranularity::Fine => PROTECTION_COMBINATIONS.iter().map(to_template).chain([vec![]]).collect(),
    }
}

/// Returns the extra constraints to try: an unwrap template that makes keys derive-only and non-extractable, or
/// readable; a derive template that makes keys readable; and a mechanism list with only HKDF.
fn constraint_templates(kind: KeyKind, uses: &[u64], grid: SearchGranularity) -> Vec<Template> {
    let mut constraints = vec![vec![]];
    let flags = |flags: &[(u64, bool)]| {
        Value::Template(flags.iter().map(|(kind, flag)| (*kind, Value::Bool(*flag))).collect())
    };
    let open = || flags(&[(CKA_SENSITIVE, false), (CKA_EXTRACTABLE, true)]);
    if kind == Aes256 && uses == [CKA_WRAP, CKA_UNWRAP] {
        let ruled_out =
            [CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN, CKA_VERIFY, CKA_WRAP, CKA_UNWRAP, CKA_EXTRACTABLE];
        constraints.push(vec![(CKA_UNWRAP_TEMPLATE, flags(&ruled_out.map(|usage| (usage, false))))]);
        if grid == SearchGranularity::Fine {
            constraints.push(vec![(CKA_UNWRAP_TEMPLATE, open())]);
        }
    }
    if kind == Aes256 && uses == [CKA_DERIVE] && grid == SearchGranularity::Fine {
        constraints.push(vec![(CKA_DERIVE_TEMPLATE, open())]);
    }
    if uses == [CKA_SIGN, CKA_VERIFY, CKA_DERIVE] {
        constraints.push(vec![(CKA_ALLOWED_MECHANISMS, Value::Mechanisms(vec![CKM_HKDF_DERIVE]))]);
    }
    constraints
}

/// All templates that a caller can use for a key of this kind.
pub(crate) fn enumerate_templates(kind: KeyKind, grid: SearchGranularity) -> Vec<Template> {
    let mut all = Vec::new();
    for protection in protection_templates(kind, grid) {
        for choice in kind.usage_combinations(grid) {
            let uses: Vec<_> = choice.iter().filter(|(_, has)| *has).map(|(usage, _)| *usage).collect();
            let flags = choice.iter().map(|(usage, has)| (*usage, Value::Bool(*has)));
            let one: Template = protection.iter().cloned().chain(flags).collect();
            all.extend(
                constraint_templates(kind, &uses, grid)
                    .into_iter()
                    .map(|constraints| [one.clone(), constraints].concat()),
            );
        }
    }
    all
}

/// Returns dummy key material (the value or key components) for a key of this kind.
pub(crate) fn dummy_key_material(kind: KeyKind) -> KeyMaterial {
    let secret = |length: usize| {
        vec![(CKA_VALUE, Value::Secret(vec![7; length].into())), (CKA_VALUE_LEN, Value::Ulong(length as u64))]
    };
    let (modulus, exponent) =
        ((CKA_MODULUS, Value::Bytes(vec![0xc5; 384])), (CKA_PUBLIC_EXPONENT, Value::Bytes(vec![1, 0, 1])));
    let curve = (CKA_EC_PARAMS, Value::Bytes(vec![6, 5, 0x2b, 0x81, 4, 0, 0x23]));
    match kind {
        Aes256 | Generic | Xts => secret(32),
        Aes128 => secret(16),
        LongGeneric => secret(96),
        Rsa => vec![modulus, exponent, (CKA_PRIVATE_EXPONENT, Value::Secret(vec![0x77; 384].into()))],
        RsaPublic => vec![modulus, exponent],
        Ec => vec![curve, (CKA_VALUE, Value::Secret(vec![7; 66].into()))],
        EcPublic => vec![curve, (CKA_EC_POINT, Value::Bytes(vec![4; 133]))],
    }
}
