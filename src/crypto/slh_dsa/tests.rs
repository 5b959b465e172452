//! Tests SLH-DSA against a NIST vector whose randomness cannot be set through PKCS#11, and against another
//! implementation (`fips205`). In pkcs11-tests, `slh_dsa.rs` covers every parameter set, and `vectors/` all other
//! vectors.

use super::*;
use crate::Hash;
use fips205::pre_hash;
use fips205::traits::{KeyGen, Signer, Verifier};
use serde_json::Value;

fn vectors() -> Value {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../pkcs11-tests/vectors/acvp/slh-dsa.json");
    serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap()
}

fn bytes(vector: &Value, name: &str) -> Vec<u8> {
    let digits = vector[name].as_str().unwrap();
    let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
    (0..digits.len()).step_by(2).map(byte).collect()
}

/// Checks a hedged signature against a NIST ACVP vector. This is tested here because PKCS#11 offers no way to supply
/// the vector's random bytes.
#[test]
fn acvp_signature() {
    let vectors = vectors();
    let wanted = |vector: &&Value| vector["preHash"] == "pure" && vector["additionalRandomness"].is_string();
    let [vector] = &vectors["sigGen"].as_array().unwrap().iter().filter(wanted).collect::<Vec<_>>()[..]
    else {
        panic!("one vector");
    };
    let (message, random) = (bytes(vector, "message"), bytes(vector, "additionalRandomness"));
    let private = PrivateKey::new(Set::Shake128f, &bytes(vector, "sk")).unwrap();
    let before = pure_prefix(&bytes(vector, "context")).unwrap();
    assert_eq!(private.key.sign(&[&before, &message], Some(&random)), bytes(vector, "signature"));
}

#[test]
fn agrees_with_the_fips205_crate() {
    use fips205::slh_dsa_sha2_128f as theirs;
    let ours = PrivateKey::generate(Set::Sha2_128f).unwrap();
    let seed = |number: usize| ours.bytes[16 * number..][..16].try_into().unwrap();
    let (their_public, theirs) = theirs::KG::keygen_from_seed::<16>(seed(0), seed(1), seed(2));
    let (public, message) = (PublicKey::new(Set::Sha2_128f, ours.public()).unwrap(), b"a message");
    let hedged = theirs.try_sign(message, b"context", true).unwrap();
    assert_eq!(public.verify((&pure_prefix(b"context").unwrap(), message), &hedged), Ok(()));
    let mut signature = [0; 17088];
    ours.sign((&pure_prefix(b"").unwrap(), message), true, &mut signature).unwrap();
    assert_eq!(theirs.try_sign(message, b"", false).unwrap(), signature);
    let (before, digest) =
        (prehash_prefix(b"c", PreHash::Plain(Hash::Sha256)).unwrap(), Hash::Sha256.digest(message));
    ours.sign((&before, &digest), true, &mut signature).unwrap();
    assert!(their_public.hash_verify(&digest, &signature, b"c", &pre_hash::SHA2_256));
}
