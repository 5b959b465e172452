//! Tests the mechanisms through their table rows, as `session` uses them: known answers, bad input, and properties of
//! every mechanism (`matrix`). To test a new family, add a file here; `matrix` picks up its rows automatically.

mod aes;
mod dh;
mod ec;
mod ecdh_aes;
mod hss;
mod import;
mod macs;
mod matrix;
mod ml_dsa;
mod ml_kem;
mod rsa;
mod slh_dsa;
mod tls12;
mod wycheproof;

use super::import::validate_import;
use super::sample_params::{derive_bytes, gcm};
use super::*;
use crate::flows::payload::encode_for_test;
use crate::object::{AttributeShape, attribute};
use std::sync::LazyLock;

impl Key {
    fn value(&self) -> &[u8] {
        self.object().material_for_test(CKA_VALUE)
    }
}

/// Decodes a hexadecimal string, ignoring white space.
fn hex(text: &str) -> Vec<u8> {
    let digits: Vec<u8> = text.bytes().filter(|b| !b.is_ascii_whitespace()).collect();
    base16ct::mixed::decode_vec(digits).unwrap()
}

/// Returns deterministic pseudorandom bytes.
fn seeded_bytes(length: usize, seed: u64) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 32) as u8
    };
    (0..length).map(|_| next()).collect()
}

/// Splits `data` at positions that depend on the seed. Some pieces are empty.
fn split_into_random_chunks(data: &[u8], seed: u64) -> Vec<&[u8]> {
    let mut rest = data;
    let mut out = vec![];
    for length in seeded_bytes(64, seed).into_iter().map(|byte| usize::from(byte % 37)) {
        let (piece, after) = rest.split_at(length.min(rest.len()));
        out.push(piece);
        rest = after;
    }
    out.push(rest);
    out
}

/// Builds a key object from attributes given as bytes. Key material attributes are stored as `Value::Secret`.
fn object(class: u64, key_type: u64, parts: &[(u64, &[u8])]) -> Object {
    let mut object =
        Object::new(vec![(CKA_CLASS, Value::Ulong(class)), (CKA_KEY_TYPE, Value::Ulong(key_type))]);
    for (kind, bytes) in parts {
        let value = match attribute::shape(*kind) {
            Some(AttributeShape::Secret) => Value::Secret(Secret::from(*bytes)),
            _ => Value::Bytes(bytes.to_vec()),
        };
        object.set(*kind, value);
    }
    object
}

fn key_with_material(mut object: Object, material: KeyMaterial) -> Arc<Key> {
    material.into_iter().for_each(|(kind, value)| object.set(kind, value));
    Arc::new(Key::new(object))
}

/// Imports a key with the same validation as C_CreateObject.
fn import_key(class: u64, key_type: u64, parts: &[(u64, &[u8])]) -> Result<Arc<Key>> {
    let object = object(class, key_type, parts);
    let material = validate_import(&object)?;
    Ok(key_with_material(object, material))
}

fn secret_key(key_type: u64, value: &[u8]) -> Arc<Key> {
    import_key(CKO_SECRET_KEY, key_type, &[(CKA_VALUE, value)]).unwrap()
}

fn aes_key(value: &[u8]) -> Arc<Key> {
    secret_key(CKK_AES, value)
}

/// Generates a key pair with the mechanism `id`, and returns (public, private).
fn generate_pair(id: u64, template: Object) -> Result<(Arc<Key>, Arc<Key>)> {
    let row = find(id)?;
    let nothing = object(CKO_PRIVATE_KEY, row.keys[0], &[]);
    let (public, private) = row.generate_pair.unwrap()(Params::None, &template, &nothing)?;
    Ok((key_with_material(template, public), key_with_material(nothing, private)))
}

fn generate_ec_pair(curve: strongroom_crypto::Curve) -> (Arc<Key>, Arc<Key>) {
    let template = object(CKO_PUBLIC_KEY, CKK_EC, &[(CKA_EC_PARAMS, curve.oid_der())]);
    generate_pair(CKM_EC_KEY_PAIR_GEN, template).unwrap()
}

fn generate_edwards_pair(curve: strongroom_crypto::Edwards) -> (Arc<Key>, Arc<Key>) {
    let template = object(CKO_PUBLIC_KEY, CKK_EC_EDWARDS, &[(CKA_EC_PARAMS, curve.oid_der())]);
    generate_pair(CKM_EC_EDWARDS_KEY_PAIR_GEN, template).unwrap()
}

fn generate_montgomery_pair(curve: strongroom_crypto::Montgomery) -> (Arc<Key>, Arc<Key>) {
    let template = object(CKO_PUBLIC_KEY, CKK_EC_MONTGOMERY, &[(CKA_EC_PARAMS, curve.oid_der())]);
    generate_pair(CKM_EC_MONTGOMERY_KEY_PAIR_GEN, template).unwrap()
}

fn rsa_template(bits: u64, exponent: &[u8]) -> Object {
    let mut template = object(CKO_PUBLIC_KEY, CKK_RSA, &[(CKA_PUBLIC_EXPONENT, exponent)]);
    template.set(CKA_MODULUS_BITS, Value::Ulong(bits));
    template
}

/// Returns a 2048-bit RSA key pair that all tests share, because generating one is slow.
static RSA_TEST_KEY_PAIR: LazyLock<(Arc<Key>, Arc<Key>)> =
    LazyLock::new(|| generate_pair(CKM_RSA_PKCS_KEY_PAIR_GEN, rsa_template(2048, &[])).unwrap());

/// Runs a transform in one call, with an output buffer of exactly the requested size.
fn run_single_part(started: Result<Box<dyn Transform>>, input: &[u8]) -> Result<Vec<u8>> {
    let mut transform = started?;
    let mut out = vec![0; transform.one_shot_length(input.len())];
    let written = transform.one_shot(input, &mut out)?;
    out.truncate(written);
    Ok(out)
}

/// Runs a transform in parts, each with an output buffer of exactly the requested size.
fn run_multi_part(started: Result<Box<dyn Transform>>, input: &[u8], seed: u64) -> Result<Vec<u8>> {
    let mut transform = started?;
    let mut whole = vec![];
    for piece in split_into_random_chunks(input, seed) {
        let mut out = vec![0; transform.update_length(piece.len())];
        let written = transform.update(piece, &mut out)?;
        whole.extend_from_slice(&out[..written]);
    }
    let mut out = vec![0; transform.finish_length()];
    let written = transform.finish(&mut out)?;
    whole.extend_from_slice(&out[..written]);
    Ok(whole)
}

fn encrypt(id: u64, key: &Arc<Key>, params: Params, data: &[u8]) -> Result<Vec<u8>> {
    run_single_part(find(id)?.cipher.unwrap()(Arc::clone(key), params, Direction::Encrypt), data)
}

fn decrypt(id: u64, key: &Arc<Key>, params: Params, data: &[u8]) -> Result<Vec<u8>> {
    run_single_part(find(id)?.cipher.unwrap()(Arc::clone(key), params, Direction::Decrypt), data)
}

fn sign(id: u64, key: &Arc<Key>, params: Params, data: &[u8]) -> Result<Vec<u8>> {
    run_single_part(find(id)?.sign.unwrap()(Arc::clone(key), params), data)
}

fn verify(id: u64, key: &Arc<Key>, params: Params, data: &[u8], signature: &[u8]) -> Result<()> {
    find(id)?.verify.unwrap()(Arc::clone(key), params)?.one_shot(data, signature)
}

fn digest(id: u64, data: &[u8]) -> Vec<u8> {
    run_single_part(find(id).unwrap().digest.unwrap()(Params::None), data).unwrap()
}

#[test]
fn mechanism_ids_are_unique_and_can_be_looked_up() {
    let mut ids: Vec<u64> = all().map(|row| row.id).collect();
    for row in all() {
        assert!(std::ptr::eq(find(row.id).unwrap(), row), "{}", row.name);
        assert_ne!(row.flags() & (0xf_ffff | CKF_ENCAPSULATE), 0, "{} can do nothing", row.name);
    }
    ids.sort_unstable();
    ids.dedup();
    assert_eq!(ids.len(), all().count());
    assert_eq!(find(0xdead_beef).err(), Some(Error::MechanismInvalid));
}
