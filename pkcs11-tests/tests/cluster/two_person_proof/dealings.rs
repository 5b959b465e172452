//! The part of the independent reader that opens closed keys with approvers' key files (docs/specification/file-format.md).

use super::reader::{Bytes, Fields, argon2, hkdf, open_gcm, open_hpke};
use pkcs11_tests::approvers::PASSPHRASE;
use std::collections::BTreeSet;
use strongroom_base::format::from_hex;
use strongroom_crypto::{Hash, Secret, hpke};

const DEALING: u64 = 0xd352_0023;
const CLOSED_VALUE: u64 = 0xd352_0024;

/// One encryption of a closed key under a Q, with the encrypted shares of that Q.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Dealing {
    summary: Bytes,
    shares: Vec<Bytes>,
    encrypted_key: Bytes,
}

impl Dealing {
    /// Returns `None` for an ordinary object.
    pub fn of(object: &Fields) -> Option<Dealing> {
        let dealing = Fields::parse(Some(object.bytes(DEALING)).filter(|bytes| !bytes.is_empty())?);
        let (summary, encrypted_key) = (dealing.bytes(7).to_vec(), object.bytes(CLOSED_VALUE).to_vec());
        Some(Dealing { summary, shares: dealing.list(10), encrypted_key })
    }

    /// Returns the key's label and version when it was dealt, and the number of its approvers.
    pub fn describe(&self) -> String {
        let summary = Fields::parse(&self.summary);
        let label = String::from_utf8_lossy(summary.bytes(2));
        format!(
            "{} {} for {}",
            label.split('.').next().unwrap_or_default(),
            summary.number(3),
            self.shares.len()
        )
    }

    /// Returns the shares that an approver's private key decrypts: x, and then the y of each byte of Q.
    pub fn decrypt_shares(&self, private_key: &[u8]) -> Vec<Bytes> {
        let plain = self
            .shares
            .iter()
            .filter_map(|share| open_hpke(private_key, "strongroom closed key share", &[], share));
        plain.map(|share| Fields::parse(&share).bytes(8).to_vec()).collect()
    }

    /// Tries each candidate as Q. Returns the right one, and the key's secret attributes.
    pub fn open(&self, candidates: &BTreeSet<Bytes>) -> Option<(Bytes, Fields)> {
        let digest = Hash::Sha256.digest(&self.summary);
        let open = |q: &Bytes| {
            Some((q.clone(), Fields::parse(&open_gcm(q, &[0; 12], &digest, &self.encrypted_key)?)))
        };
        candidates.iter().find_map(open)
    }
}

/// Decrypts an approver's key file, and returns its X25519 private key.
pub fn read_approver_key(path: &str) -> Bytes {
    let text = std::fs::read_to_string(path).expect("a key file");
    let (header, seed) = text.split_once("seed: ").expect("a seed");
    let parameter = |name| header.split_whitespace().find_map(|word| word.strip_prefix(name)).expect(name);
    let [memory_kib, passes] = ["m=", "t="].map(|name| parameter(name).parse().expect("a number"));
    let key =
        argon2(PASSPHRASE.as_bytes(), &from_hex(parameter("salt=")).expect("a salt"), memory_kib, passes);
    let seed = open_gcm(&key, &[0; 12], header.as_bytes(), &from_hex(seed.trim()).expect("hex digits"));
    let seed = hkdf(&seed.expect("the passphrase"), b"strongroom approver key 1", "encryption");
    hpke::key_pair_from_seed(&Secret::from(&seed[..])).0.to_vec()
}

/// Returns the secret of every combination of up to three shares, whichever dealings they come from.
pub fn combine_all(shares: &[Bytes]) -> BTreeSet<Bytes> {
    let mut combinations: Vec<Vec<&[u8]>> = vec![Vec::new()];
    for share in shares {
        let fits = |some: &&Vec<&[u8]>| some.len() < 3 && some.iter().all(|other| other[0] != share[0]);
        let longer: Vec<_> =
            combinations.iter().filter(fits).map(|some| [&some[..], &[&share[..]]].concat()).collect();
        combinations.extend(longer);
    }
    combinations.iter().map(|some| interpolate(some)).collect()
}

/// Lagrange interpolation at x = 0, in GF(2^8).
fn interpolate(shares: &[&[u8]]) -> Bytes {
    let mut secret = vec![0; 32];
    for share in shares {
        let others = shares.iter().filter(|other| other[0] != share[0]);
        let weight = others.fold(1, |weight, other| multiply(weight, divide(other[0], other[0] ^ share[0])));
        secret.iter_mut().zip(&share[1..]).for_each(|(byte, y)| *byte ^= multiply(weight, *y));
    }
    secret
}

/// Multiplies modulo the polynomial of AES.
fn multiply(a: u8, b: u8) -> u8 {
    let double = |value: u8| (value << 1) ^ ((value >> 7) * 0x1b);
    (0..8).rev().fold(0, |product, bit| double(product) ^ (((b >> bit) & 1) * a))
}

fn divide(a: u8, b: u8) -> u8 {
    // The inverse is b^254, which is b^2 · b^4 · … · b^128.
    let squares = std::iter::successors(Some(b), |power| Some(multiply(*power, *power)));
    squares.skip(1).take(7).fold(a, multiply)
}
