//! Probes the token's mechanisms for leaks of key material, by calling them. If a mechanism's table row omits a switch
//! that it needs, the leak appears here and the search finds the resulting attack.
//!
//! Part of a test (`#[cfg(test)]`).

use crate::policy::attacks;
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_crypto::Hash;
use strongroom_crypto::sp800_108::IntegerFormat;
use strongroom_model::config::AllowedSwitches;
use strongroom_model::mechanism::params::{BytesOrKey, Ike, Kdf, KdfField, Prf};
use strongroom_model::mechanism::sample_params::{derive_bytes, sample_params_for};
use strongroom_model::mechanism::{self, Key, Mechanism, ParamShape, Params};
use strongroom_model::object::{Object, Value};

/// A mechanism that leaks key material, and how an attacker exploits it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MechanismLeak {
    pub mechanism: &'static str,
    pub(crate) exploit: &'static str,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MechanismLeaks {
    /// A mechanism that unwraps a tampered wrapped key.
    pub(crate) malleable_wrap: Option<MechanismLeak>,
    /// A mechanism that unwraps a tampered RSA-wrapped key.
    pub(crate) malleable_rsa_wrap: Option<MechanismLeak>,
    /// A mechanism that wraps two keys under the same nonce.
    pub(crate) nonce_reuse: Option<MechanismLeak>,
    /// A mechanism that derives a key containing bits of its base key.
    pub copies: Option<MechanismLeak>,
    /// A mechanism that returns part of its derived output as IVs.
    pub(crate) exposes_ivs: Option<MechanismLeak>,
}

const PLAINTEXT: [u8; 32] = [7; 32];
const OTHER_PLAINTEXT: [u8; 32] = [0x2b; 32];

fn create_secret_key(key_type: u64, value: &[u8]) -> Arc<Key> {
    let attributes = [(CKA_CLASS, CKO_SECRET_KEY), (CKA_KEY_TYPE, key_type)];
    let mut attributes: Vec<_> = attributes.map(|(kind, number)| (kind, Value::Ulong(number))).into();
    attributes.push((CKA_VALUE, Value::Secret(value.to_vec().into())));
    Arc::new(Key::new(Object::new(attributes)))
}

fn unwraps_tampered_key(row: &Mechanism, under: &Arc<Key>) -> Option<bool> {
    let (wrap, unwrap) = (row.wrap?, row.unwrap?);
    let wrapped = wrap(under, sample_params_for(row, PLAINTEXT.len()), &PLAINTEXT).ok()?.to_vec();
    let changed = |position: usize| {
        let mut changed = wrapped.clone();
        changed[position] ^= 1;
        unwrap(under, sample_params_for(row, PLAINTEXT.len()), &changed).is_ok()
    };
    Some(changed(0) || changed(wrapped.len() - 1))
}

fn reuses_keystream(row: &Mechanism, under: &Arc<Key>) -> Option<bool> {
    let wrapped = |plain: &[u8]| row.wrap?(under, sample_params_for(row, plain.len()), plain).ok();
    let (one, other) = (wrapped(&PLAINTEXT)?, wrapped(&OTHER_PLAINTEXT)?);
    Some(
        one.iter()
            .zip(&other[..])
            .take(PLAINTEXT.len())
            .all(|(one, other)| one ^ other == PLAINTEXT[0] ^ OTHER_PLAINTEXT[0]),
    )
}

/// Tries a derivation with various parameters. For each accepted call, reports whether the output contains bits of the
/// base key verbatim, which shows when flipping one input bit changes only a few output bits.
fn probe_derivation(row: &Mechanism, key_type: u64) -> impl Iterator<Item = (Params, Option<usize>, bool)> {
    let mut flipped = PLAINTEXT;
    flipped[3] ^= 1;
    let counter = KdfField::Iteration(Some(IntegerFormat { little_endian: false, bytes: 4 }));
    let counted = Params::Kdf(Kdf {
        prf: Prf::Hmac(Hash::Sha256),
        fields: vec![counter],
        initial: vec![],
        additional_keys: vec![],
        lengths: vec![],
    });
    let mut texts = vec![sample_params_for(row, 0), Params::Other(BytesOrKey::Bytes(vec![5; 32])), counted];
    if let Params::Ike(ike) = &texts[0] {
        texts.push(Params::Ike(Ike { data: vec![], ..ike.clone() }));
    }
    let lengths = [Some(16), Some(4), None];
    let calls = texts.into_iter().flat_map(move |text| lengths.map(|length| (text.clone(), length)));
    calls.filter_map(move |(text, length)| {
        let made = |value: &[u8]| derive_bytes(row, &create_secret_key(key_type, value), &text, length).ok();
        let (one, other) = (made(&PLAINTEXT)?, made(&flipped)?);
        let differ: u32 = one.iter().zip(&other[..]).map(|(one, other)| (one ^ other).count_ones()).sum();
        Some((text, length, (1..=4).contains(&differ)))
    })
}

/// Returns whether a derivation copies bits of its base key when called with the first accepted test parameters. The
/// key-protection rules handle copying with other parameters.
fn copies_base_key_bits(row: &Mechanism) -> Option<bool> {
    probe_derivation(row, CKK_GENERIC_SECRET).next().map(|(.., copies_bits)| copies_bits)
}

/// Returns the first mechanism for which `is_leaky` is true. Panics if a mechanism cannot be called, since it would go
/// untested.
fn find_leak(
    rows: &[&'static Mechanism],
    exploit: &'static str,
    is_leaky: impl Fn(&Mechanism) -> Option<bool>,
) -> Option<MechanismLeak> {
    let has_leak = |row: &&&'static Mechanism| {
        is_leaky(row).unwrap_or_else(|| panic!("{}: the search does not know how to call it", row.name))
    };
    rows.iter().find(has_leak).map(|row| MechanismLeak { mechanism: row.name, exploit })
}

impl MechanismLeaks {
    /// Probes the mechanisms in `rows` that this configuration enables.
    pub(crate) fn probe(allowed: AllowedSwitches, rows: &[&'static Mechanism]) -> MechanismLeaks {
        let on = |flag, key_type: u64| -> Vec<&'static Mechanism> {
            let takes = |row: &&Mechanism| row.flags() & flag != 0 && row.keys.contains(&key_type);
            rows.iter()
                .copied()
                .filter(takes)
                .filter(|row| row.check_enabled(allowed, flag).is_ok())
                .collect()
        };
        let under = create_secret_key(CKK_AES, &[9; 32]);
        let short = Params::Gcm { iv: [3; 12][..].into(), aad: vec![], tag_bits: 32 };
        let guessed = attacks::check_wrap_params(allowed, &short).is_ok();
        let guessed = guessed.then_some(MechanismLeak {
            mechanism: "CKM_AES_GCM",
            exploit: "unwrap changed copies of it until a tag of 32 bits is right",
        });
        let derive: Vec<_> =
            on(CKF_DERIVE, CKK_GENERIC_SECRET).into_iter().filter(|row| row.derive.is_some()).collect();
        let exposes_ivs = derive.iter().find(|row| row.params == ParamShape::TlsKeys);
        MechanismLeaks {
            malleable_wrap: find_leak(
                &on(CKF_UNWRAP, CKK_AES),
                "unwrap changed copies of it, and see which are refused",
                |row| unwraps_tampered_key(row, &under),
            )
            .or(guessed),
            nonce_reuse: find_leak(
                &on(CKF_WRAP, CKK_AES),
                "wrap a key of your own under the same nonce, and XOR",
                |row| reuses_keystream(row, &under),
            ),
            malleable_rsa_wrap: find_leak(
                &on(CKF_UNWRAP, CKK_RSA),
                "unwrap changed copies of it, and see which give another key",
                |row| Some(row.unwrap_implicit_reject.is_some()),
            ),
            copies: find_leak(
                &derive,
                "derive keys that are pieces of it, and compare CKA_CHECK_VALUE",
                copies_base_key_bits,
            ),
            exposes_ivs: exposes_ivs.map(|row| MechanismLeak {
                mechanism: row.name,
                exploit: "ask for shorter keys, and read the rest as vectors",
            }),
        }
    }
}

/// A user with whom a key is shared may derive from it but not copy it, even if its owner can read it.
#[test]
fn derivation_that_copies_base_key_counts_as_copy() {
    let mut copied = 0;
    for row in mechanism::all().filter(|row| row.derive.is_some() && row.keys.contains(&CKK_GENERIC_SECRET)) {
        for (params, length, _) in probe_derivation(row, CKK_GENERIC_SECRET).filter(|(.., copies)| *copies) {
            let length = length.map(|length| length as u64);
            assert!(attacks::reveals_sources(row, &params, length), "{} by {params:?}: {length:?}", row.name);
            copied += 1;
        }
    }
    assert!(copied > 0, "the test is blind");
}

/// The attack search omits KEMs because, like ECDH, they only produce a key shared between two parties. This test
/// checks that assumption.
#[test]
fn kem_keys_neither_wrap_nor_derive() {
    for kem in mechanism::all().filter(|row| row.encapsulate.is_some()) {
        let works = |row: &&Mechanism| row.wrap.is_some() || row.unwrap.is_some() || row.derive.is_some();
        let other =
            mechanism::all().filter(works).find(|row| row.keys.iter().any(|key| kem.keys.contains(key)));
        assert_eq!(
            other.map(|row| row.name),
            None,
            "{} has its keys: a kind that the search lacks",
            kem.name
        );
    }
}
