//! Probes the token's mechanisms for leaks of key material, by calling them. If a mechanism's table row omits a switch
//! that it needs, the leak appears here and the search finds the resulting attack.
//!
//! Part of a test (`#[cfg(test)]`).

use crate::token::policy::attacks;
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_crypto::Hash;
use strongroom_crypto::sp800_108::Number;
use strongroom_model::config::Allowed;
use strongroom_model::mechanism::params::{Ike, Input, Kdf, KdfField, Prf};
use strongroom_model::mechanism::sample_params::params_for;
use strongroom_model::mechanism::{self, Key, Mechanism, Params, Shape};
use strongroom_model::object::{Object, Value};

/// A mechanism that leaks key material, and how an attacker exploits it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    pub mechanism: &'static str,
    pub lets: &'static str,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// A mechanism that unwraps a tampered wrapped key.
    pub wraps: Option<Fault>,
    /// A mechanism that unwraps a tampered RSA-wrapped key.
    pub rsa_wraps: Option<Fault>,
    /// A mechanism that wraps two keys under the same nonce.
    pub nonces: Option<Fault>,
    /// A mechanism that derives a key containing bits of its base key.
    pub copies: Option<Fault>,
    /// A mechanism that returns part of its derived output as IVs.
    pub vectors: Option<Fault>,
}

const PLAIN: [u8; 32] = [7; 32];
const OTHER: [u8; 32] = [0x2b; 32];

fn key(key_type: u64, value: &[u8]) -> Arc<Key> {
    let attributes = [(CKA_CLASS, CKO_SECRET_KEY), (CKA_KEY_TYPE, key_type)];
    let mut attributes: Vec<_> = attributes.map(|(kind, number)| (kind, Value::Ulong(number))).into();
    attributes.push((CKA_VALUE, Value::Secret(value.to_vec().into())));
    Arc::new(Key::new(Object::new(attributes)))
}

fn unwraps_changed(row: &Mechanism, under: &Arc<Key>) -> Option<bool> {
    let (wrap, unwrap) = (row.wrap?, row.unwrap?);
    let wrapped = wrap(under, params_for(row, PLAIN.len()), &PLAIN).ok()?.to_vec();
    let changed = |place: usize| {
        let mut changed = wrapped.clone();
        changed[place] ^= 1;
        unwrap(under, params_for(row, PLAIN.len()), &changed).is_ok()
    };
    Some(changed(0) || changed(wrapped.len() - 1))
}

fn repeats_its_stream(row: &Mechanism, under: &Arc<Key>) -> Option<bool> {
    let wrapped = |plain: &[u8]| row.wrap?(under, params_for(row, plain.len()), plain).ok();
    let (one, other) = (wrapped(&PLAIN)?, wrapped(&OTHER)?);
    Some(one.iter().zip(&other[..]).take(PLAIN.len()).all(|(one, other)| one ^ other == PLAIN[0] ^ OTHER[0]))
}

/// Tries a derivation with various parameters. For each accepted call, reports whether the output contains bits of the
/// base key verbatim, which shows when flipping one input bit changes only a few output bits.
fn calls(row: &Mechanism, key_type: u64) -> impl Iterator<Item = (Params, Option<usize>, bool)> {
    let derive = row.derive;
    let mut twin = PLAIN;
    twin[3] ^= 1;
    let counter = KdfField::Iteration(Some(Number { little: false, bytes: 4 }));
    let counted = Params::Kdf(Kdf {
        prf: Prf::Hmac(Hash::Sha256),
        fields: vec![counter],
        initial: vec![],
        more: vec![],
        lengths: vec![],
    });
    let mut texts = vec![params_for(row, 0), Params::Other(Input::Bytes(vec![5; 32])), counted];
    if let Params::Ike(ike) = &texts[0] {
        texts.push(Params::Ike(Ike { data: vec![], ..ike.clone() }));
    }
    let lengths = [Some(16), Some(4), None];
    let calls = texts.into_iter().flat_map(move |text| lengths.map(|length| (text.clone(), length)));
    calls.filter_map(move |(text, length)| {
        let made = |value: &[u8]| derive?(&key(key_type, value), text.clone(), length).ok();
        let (one, other) = (made(&PLAIN)?, made(&twin)?);
        let differ: u32 = one.iter().zip(&other[..]).map(|(one, other)| (one ^ other).count_ones()).sum();
        Some((text, length, (1..=4).contains(&differ)))
    })
}

/// Returns whether the first probe copies the base key. The rules cover the other probes.
fn copies(row: &Mechanism) -> Option<bool> {
    calls(row, CKK_GENERIC_SECRET).next().map(|(.., copies)| copies)
}

/// Returns the first mechanism for which `is_leaky` is true. Panics if a mechanism cannot be called, since it would go
/// untested.
fn first(
    rows: &[&'static Mechanism],
    lets: &'static str,
    is_so: impl Fn(&Mechanism) -> Option<bool>,
) -> Option<Fault> {
    let judged = |row: &&&'static Mechanism| {
        is_so(row).unwrap_or_else(|| panic!("{}: the search does not know how to call it", row.name))
    };
    rows.iter().find(judged).map(|row| Fault { mechanism: row.name, lets })
}

impl Faults {
    /// Probes the mechanisms in `rows` that this configuration enables.
    pub fn of(allowed: Allowed, rows: &[&'static Mechanism]) -> Faults {
        let on = |flag, key_type: u64| -> Vec<&'static Mechanism> {
            let takes = |row: &&Mechanism| row.flags() & flag != 0 && row.keys.contains(&key_type);
            rows.iter().copied().filter(takes).filter(|row| row.check_on(allowed, flag).is_ok()).collect()
        };
        let under = key(CKK_AES, &[9; 32]);
        let short = Params::Gcm { iv: [3; 12][..].into(), aad: vec![], tag_bits: 32 };
        let guessed = attacks::may_wrap_by(allowed, &short).is_ok();
        let guessed = guessed.then_some(Fault {
            mechanism: "CKM_AES_GCM",
            lets: "unwrap changed copies of it until a tag of 32 bits is right",
        });
        let derive: Vec<_> =
            on(CKF_DERIVE, CKK_GENERIC_SECRET).into_iter().filter(|row| row.derive.is_some()).collect();
        let vectors = derive.iter().find(|row| row.params == Shape::TlsKeys);
        Faults {
            wraps: first(
                &on(CKF_UNWRAP, CKK_AES),
                "unwrap changed copies of it, and see which are refused",
                |row| unwraps_changed(row, &under),
            )
            .or(guessed),
            nonces: first(
                &on(CKF_WRAP, CKK_AES),
                "wrap a key of your own under the same nonce, and XOR",
                |row| repeats_its_stream(row, &under),
            ),
            rsa_wraps: first(
                &on(CKF_UNWRAP, CKK_RSA),
                "unwrap changed copies of it, and see which give another key",
                |row| Some(row.unwrap_silently.is_some()),
            ),
            copies: first(&derive, "derive keys that are pieces of it, and compare CKA_CHECK_VALUE", copies),
            vectors: vectors.map(|row| Fault {
                mechanism: row.name,
                lets: "ask for shorter keys, and read the rest as vectors",
            }),
        }
    }
}

/// Grantees may derive from a key but not copy it, even if its owner can read it.
#[test]
fn a_derivation_that_copies_its_base_counts_as_a_copy() {
    let mut copied = 0;
    for row in mechanism::all().filter(|row| row.derive.is_some() && row.keys.contains(&CKK_GENERIC_SECRET)) {
        for (params, length, _) in calls(row, CKK_GENERIC_SECRET).filter(|(.., copies)| *copies) {
            let length = length.map(|length| length as u64);
            assert!(attacks::copies(row, &params, length), "{} by {params:?}: {length:?}", row.name);
            copied += 1;
        }
    }
    assert!(copied > 0, "the test is blind");
}

/// This is why the search omits KEMs: like ECDH, they only produce a key shared between two parties.
#[test]
fn keys_of_a_kem_neither_wrap_nor_derive() {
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
